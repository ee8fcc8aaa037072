//! `raptor rule` and `raptor scale`, which set how many machines the cluster keeps running.

use std::time::Duration;

use clap::{Args, Subcommand};
use raptor_api::ApiClient;
use raptor_client::display;
use raptor_client::machines::replacements;
use raptor_client::settings::rules;
use raptor_client::settings::source::ConfigSource;
use raptor_client::settings::write::ConfigWrite;
use raptor_model::display::format_duration;
use raptor_model::scaling_rule::AUTO_COMPUTE_TYPE;
use raptor_model::{DEFAULT_RULE, Name, Role, ScalingRule, ScalingRules, Selector};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// Manage self-healing rules, which keep a number of machines running
///
/// A rule sets the minimum, and optionally the maximum, number of machines that match a selector.
/// The cluster creates and removes machines to satisfy its rules, and so replaces machines that
/// fail.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor rule add default --min 3 --max 5    Keep three to five machines running
  raptor rule ls                             List the rules
  raptor rule rm builders                    Remove a rule")]
pub enum RuleCommand {
    /// Add a rule, or replace the rule with the same name
    #[command(after_long_help = "Examples:
  # Keep three to five machines running
  raptor rule add default --min 3 --max 5

  # Keep two machines with a label, and prefer spare hosts to Docker
  raptor rule add home --select zone=home --min 2 --compute-type pool,docker

  # Run four build machines with a lifetime of two hours
  raptor rule add builders --select purpose=build --min 4 --ttl 2h --note 'for the release'")]
    Add(Box<RuleAddArguments>),
    /// List the rules
    #[command(after_long_help = "Examples:
  raptor rule ls")]
    Ls,
    /// Remove a rule, but keep its machines
    #[command(after_long_help = "Examples:
  raptor rule rm builders")]
    Rm {
        /// Name of the rule
        name: Name,
    },
}

#[derive(Debug, Args)]
pub struct RuleAddArguments {
    /// Name of the rule
    pub name: Name,

    /// Count only machines that match this comma-separated list of `KEY=VALUE` or `KEY!=VALUE`
    /// [default: all machines]
    #[arg(long, value_name = "SELECTOR")]
    pub select: Option<Selector>,

    /// Role of the machines that the rule counts and creates: `full` or `worker`
    #[arg(long, value_name = "ROLE", default_value = "full")]
    pub role: Role,

    /// Minimum number of running machines
    #[arg(long, value_name = "N")]
    pub min: u32,

    /// Maximum number of running machines (if there are more, the newest are removed first)
    #[arg(long, value_name = "N")]
    pub max: Option<u32>,

    /// Compute types for new machines, in order of preference [default: auto].
    ///
    /// `auto` tries the default compute type, then spare hosts, and finally Vagrant or Docker
    /// inside existing members.
    #[arg(long = "compute-type", value_name = "TYPE,...", value_delimiter = ',')]
    pub compute_types: Vec<String>,

    /// Minimum time between two decisions to create machines
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub cooldown: Option<Duration>,

    /// Maximum number of machines to create per hour
    #[arg(long, value_name = "N")]
    pub max_creates_per_hour: Option<u32>,

    /// Lifetime of each machine, such as `2h`
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub ttl: Option<Duration>,

    /// Description of the rule, such as what it costs and who pays
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub note: String,
}

impl From<RuleAddArguments> for ScalingRule {
    fn from(arguments: RuleAddArguments) -> Self {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let default = Self::default();
        Self {
            select: arguments.select.unwrap_or_default(),
            role: arguments.role,
            min: arguments.min,
            max: arguments.max,
            compute_types: arguments.compute_types,
            privileged: None,
            cooldown_ms: arguments.cooldown.map_or(default.cooldown_ms, millis),
            max_creates_per_hour: arguments
                .max_creates_per_hour
                .unwrap_or(default.max_creates_per_hour),
            ttl_ms: arguments.ttl.map(millis),
            expires_at: None,
            note: arguments.note,
        }
    }
}

pub async fn run(globals: &GlobalOptions, command: RuleCommand) -> CommandResult<'_> {
    match command {
        RuleCommand::Ls => Ok(rules::list(globals).await?.into()),
        RuleCommand::Add(arguments) => {
            let source = ConfigSource::open_requiring_cluster(globals).await?;
            let client = source.client()?;
            let name = arguments.name.clone();
            let write = rules::add(globals, source, &name, ScalingRule::from(*arguments)).await?;
            save(globals, &client, &name, write).await
        }
        RuleCommand::Rm { name } => Ok(rules::remove(globals, &name).await?.into()),
    }
}

/// Saves the rule `name`, and then reports which members would be able to replace its machines.
async fn save<'g>(
    globals: &'g GlobalOptions,
    client: &ApiClient,
    name: &Name,
    write: ConfigWrite<'g>,
) -> CommandResult<'g> {
    let status = Outcome::from(write).perform_and_print(globals).await?;
    if !globals.dry_run {
        replacements::report_replacement_sources(globals, client, name.as_str()).await;
    }
    Ok(Outcome::Ended(status))
}

impl Report for ScalingRules {
    fn text(&self, text: &mut ReportText) {
        text.push(table(self));
    }
}

fn table(rules: &ScalingRules) -> String {
    let mut table = Table::new(["Rule", "Select", "Min", "Max", "From", "TTL", "Note"]);
    for (name, rule) in rules {
        let ttl = rule.ttl_ms.map(|ttl| format_duration(Duration::from_millis(ttl)));
        table.push([
            name.clone(),
            match rule.role {
                Role::Full => rule.select.to_string(),
                Role::Worker => format!("workers {}", rule.select).trim_end().to_owned(),
            },
            rule.min.to_string(),
            rule.max.map_or_default(|max| max.to_string()),
            if rule.compute_types.is_empty() {
                rule.compute_type().unwrap_or(AUTO_COMPUTE_TYPE).to_owned()
            } else {
                rule.compute_types.join(",")
            },
            ttl.or(rule.expires_at.map(|end| format!("until {end}"))).unwrap_or_default(),
            rule.note.clone(),
        ]);
    }
    table.render()
}

/// Set the number of machines in the cluster
///
/// The cluster creates missing machines, replaces dead machines, and removes the newest machines if
/// there are too many. This command sets both the minimum and the maximum of a rule. To change the
/// number of replicas of a service, use `raptor service scale` instead.
///
/// New machines come from the default compute type if a member can use it, and otherwise from the
/// spare hosts in `raptor pool`. As a last resort, members that have Vagrant or Docker host the new
/// machines themselves.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor scale 5                                Keep five machines running
  raptor scale 3 --rule builders                Change the rule `builders`
  raptor scale 3 --compute-type pool,hetzner    Use spare hosts first, then Hetzner
  raptor plan                                   Show what the cluster will do next")]
pub struct ScaleArguments {
    /// Number of machines to keep running
    #[arg(value_parser = parse_count)]
    pub count: u32,

    /// Name of the rule to change [default: the rule named `default`]
    #[arg(long, value_name = "NAME")]
    pub rule: Option<Name>,

    /// Compute types for new machines, in order of preference
    /// [default: the rule's current types, or `auto`]
    #[arg(long = "compute-type", value_name = "TYPE,...", value_delimiter = ',')]
    pub compute_types: Vec<String>,
}

fn parse_count(text: &str) -> Result<u32, &'static str> {
    text.parse().map_err(
        |_| "expected a number of machines; to scale a service, use `raptor service scale APP/SERVICE=N`",
    )
}

pub async fn scale(globals: &GlobalOptions, arguments: ScaleArguments) -> CommandResult<'_> {
    // A cluster must exist, because otherwise no member would enforce the rule.
    let source = ConfigSource::open_requiring_cluster(globals).await?;
    let client = source.client()?;
    let name = arguments.rule.unwrap_or_else(|| Name::from_hostname(DEFAULT_RULE));
    let write =
        rules::scale(globals, source, &name, arguments.count, arguments.compute_types).await?;
    save(globals, &client, &name, write).await
}
