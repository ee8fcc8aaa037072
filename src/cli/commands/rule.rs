//! `raptor rule` and `scale`: how many machines the cluster keeps running.

use std::time::Duration;

use clap::{Args, Subcommand};
use raptor_api::ApiClient;
use raptor_client::display;
use raptor_client::machines::replacements;
use raptor_client::settings::rules;
use raptor_client::settings::source::ConfigSource;
use raptor_client::settings::write::ConfigWrite;
use raptor_model::scaling_rule::AUTO;
use raptor_model::{DEFAULT_RULE, Name, Role, ScalingRule, ScalingRules, Selector};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

/// Manage rules: how many machines the cluster keeps running
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor rule add default --min 3 --max 5
  raptor rule add home --select zone=home --min 2 --compute-type pool,docker
  raptor rule add builders --select purpose=build --min 4 --ttl 2h --note 'removed after 2 hours'
  raptor rule ls
  raptor rule rm builders")]
pub enum RuleCommand {
    /// Add a rule, or replace the rule with the same name
    #[command(after_long_help = "Examples:
  raptor rule add default --min 3 --max 5
  raptor rule add home --select zone=home --min 2 --compute-type docker")]
    Add(Box<RuleAddArguments>),
    /// List the rules
    #[command(after_long_help = "Examples:
  raptor rule ls")]
    Ls,
    /// Remove a rule; its machines stay
    #[command(after_long_help = "Examples:
  raptor rule rm builders")]
    Rm {
        /// Rule
        name: Name,
    },
}

#[derive(Debug, Args)]
pub struct RuleAddArguments {
    /// Name of the rule
    pub name: Name,

    /// Machines that count: KEY=VALUE and KEY!=VALUE joined by commas [default: all]
    #[arg(long, value_name = "SELECTOR")]
    pub select: Option<Selector>,

    /// Role of the machines that count, and of new ones: `full` or `worker`
    #[arg(long, value_name = "ROLE", default_value = "full")]
    pub role: Role,

    /// Minimum number of running machines
    #[arg(long, value_name = "N")]
    pub min: u32,

    /// Maximum number of running machines; the newest are removed first
    #[arg(long, value_name = "N")]
    pub max: Option<u32>,

    /// Compute types for new machines, best first. `auto` is the default compute type, then spare hosts, then
    /// Vagrant or Docker inside members [default: auto]
    #[arg(long = "compute-type", value_name = "TYPE,...", value_delimiter = ',')]
    pub compute_types: Vec<String>,

    /// Minimum time between two decisions to create machines
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub cooldown: Option<Duration>,

    /// Maximum number of machines to create per hour
    #[arg(long, value_name = "N")]
    pub max_creates_per_hour: Option<u32>,

    /// Lifetime of each machine
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub ttl: Option<Duration>,

    /// Note for people, such as the cost and who pays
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
            let source = ConfigSource::of_cluster(globals).await?;
            let client = source.client()?;
            let name = arguments.name.clone();
            let write = rules::add(globals, source, &name, ScalingRule::from(*arguments)).await?;
            save(globals, &client, &name, write).await
        }
        RuleCommand::Rm { name } => Ok(rules::remove(globals, &name).await?.into()),
    }
}

/// Writes the rule `name`, and then says who could replace its machines.
async fn save<'g>(
    globals: &'g GlobalOptions,
    client: &ApiClient,
    name: &Name,
    write: ConfigWrite<'g>,
) -> CommandResult<'g> {
    let status = Outcome::from(write).finish(globals).await?;
    if !globals.dry_run {
        replacements::report(globals, client, name.as_str()).await;
    }
    Ok(Outcome::Ended(status))
}

impl Report for ScalingRules {
    fn text(&self, text: &mut Text) {
        text.push(table(self));
    }
}

fn table(rules: &ScalingRules) -> String {
    let mut table = Table::new(["Rule", "Select", "Min", "Max", "From", "TTL", "Note"]);
    for (name, rule) in rules {
        let ttl = rule.ttl_ms.map(|ttl| display::format_duration(Duration::from_millis(ttl)));
        table.push([
            name.clone(),
            match rule.role {
                Role::Full => rule.select.to_string(),
                Role::Worker => format!("workers {}", rule.select).trim_end().to_owned(),
            },
            rule.min.to_string(),
            rule.max.map(|max| max.to_string()).unwrap_or_default(),
            if rule.compute_types.is_empty() {
                rule.compute_type().unwrap_or(AUTO).to_owned()
            } else {
                rule.compute_types.join(",")
            },
            ttl.or(rule.expires_at.map(|end| format!("until {end}"))).unwrap_or_default(),
            rule.note.clone(),
        ]);
    }
    table.render()
}

/// Set the number of members
///
/// The cluster creates missing members, removes the newest if there are too many, and replaces dead
/// ones. `raptor scale` sets the minimum and the maximum of the rule `default`.
///
/// New machines come from the default compute type if a member can create it, then from the spare hosts of
/// `raptor pool`. As a last resort, members that have Vagrant or Docker run stand-ins inside themselves.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor scale 5
  raptor scale 3 --rule builders
  raptor scale 3 --compute-type pool,hetzner
  raptor plan                         what the cluster will do")]
pub struct ScaleArguments {
    /// Number of members
    #[arg(value_parser = parse_count)]
    pub count: u32,

    /// Rule to change [default: default]
    #[arg(long, value_name = "NAME")]
    pub rule: Option<Name>,

    /// Compute types for new machines, best first [default: those that the rule has, or auto]
    #[arg(long = "compute-type", value_name = "TYPE,...", value_delimiter = ',')]
    pub compute_types: Vec<String>,
}

fn parse_count(text: &str) -> Result<u32, &'static str> {
    text.parse().map_err(
        |_| "expected a number of machines; `raptor service scale APP/SERVICE=N` scales a service",
    )
}

pub async fn scale(globals: &GlobalOptions, arguments: ScaleArguments) -> CommandResult<'_> {
    // Without a cluster, no member would follow the rule.
    let source = ConfigSource::of_cluster(globals).await?;
    let client = source.client()?;
    let name = arguments.rule.unwrap_or_else(|| Name::from_hostname(DEFAULT_RULE));
    let write =
        rules::scale(globals, source, &name, arguments.count, arguments.compute_types).await?;
    save(globals, &client, &name, write).await
}
