//! `raptor rule` and `scale`: how many machines the cluster keeps running.

use std::time::Duration;

use clap::{Args, Subcommand};
use raptor_client::configuration::{self, DOCUMENT_KEY};
use raptor_client::display;
use raptor_client::error::CommandError;
use raptor_client::machines::compute_types::check_available;
use raptor_client::machines::needs::check_pair;
use raptor_client::machines::replacements::{self, ask_for_privileges};
use raptor_machines::compute::cloud::DRIVERS as CLOUDS;
use raptor_machines::config::{Config, LoadedConfig};
use raptor_machines::executor::machine_records::machines;
use raptor_model::pool::{NO_WORKERS, POOL};
use raptor_model::scaling_rule::AUTO;
use raptor_model::{
    DEFAULT_RULE, FieldChange, FieldPath, Name, Role, ScalingRule, ScalingRules, Selector,
};
use raptor_sys::clock::wall_clock;
use serde_json::json;

use crate::cli::commands::config::{ConfigSource, write};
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
            compute_types: stored_list(arguments.compute_types),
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

/// An empty list means `auto` too, and also fits a rule that selects one compute type.
fn stored_list(compute_types: Vec<String>) -> Vec<String> {
    if compute_types == [AUTO] { Vec::new() } else { compute_types }
}

pub async fn run(globals: &GlobalOptions, command: RuleCommand) -> CommandResult<'_> {
    let sources = ConfigSource::of_cluster(globals).await?;
    let loaded = configuration::as_written(globals, sources.document.as_ref())?;
    let mut rules = loaded.config.rules.clone();
    match command {
        RuleCommand::Ls => {
            rules.retain(|_, rule| !rule.has_ended(wall_clock()));
            Ok(rules.into())
        }
        RuleCommand::Add(arguments) => {
            let name = arguments.name.clone();
            let mut rule = ScalingRule::from(*arguments);
            check_sources(globals, &loaded, &rule).await?;
            warn_of_unusable_clouds(globals, &loaded.config, &rule).await;
            rule.privileged =
                ask_for_privileges(globals, &sources.client()?, &loaded, &rule).await?;

            let value = json!(rule);
            let change = FieldChange::Set { path: path(&name), value: without_nulls(value) };
            save(globals, sources, &name, vec![change], format!("add rule {name}")).await
        }
        RuleCommand::Rm { name } => {
            // Invalid rules, which the cluster ignores, can be removed, too.
            let layer = sources.document.as_ref().and_then(|document| document.get(DOCUMENT_KEY));
            let is_written = layer.is_some_and(|layer| path(&name).find(layer).is_some());
            if !is_written && !rules.contains_key(name.as_str()) {
                let known = rules.keys().map(String::as_str);
                let hint = "`raptor rule ls` lists them";
                return Err(CommandError::unknown("rule", name.as_str(), known, hint));
            }
            let change = FieldChange::Unset { path: path(&name) };
            write::with(globals, sources, vec![change], Some(format!("remove rule {name}")))
        }
    }
}

/// Rejects a compute type that the rule names, and that cannot provide the rule's machines.
async fn check_sources(
    globals: &GlobalOptions,
    loaded: &LoadedConfig,
    rule: &ScalingRule,
) -> Result<(), CommandError> {
    let LoadedConfig { config, modules, .. } = loaded;
    let server_type = rule.server_type().unwrap_or(&config.default_server_type);
    for compute_type in rule.compute_types.iter().map(String::as_str).chain(rule.compute_type()) {
        if compute_type == POOL && rule.role.is_worker() {
            return Err(CommandError::usage(NO_WORKERS));
        }
        let checked = check_pair(globals, (config, modules), (compute_type, server_type)).await;
        checked.map_err(|error| {
            error.with_hint("choose another --compute-type, or `--select server_type=TYPE`")
        })?;
    }
    Ok(())
}

/// Writes the `changes` to the rule `name`, and then says who could replace its machines.
async fn save<'g>(
    globals: &'g GlobalOptions,
    sources: ConfigSource,
    name: &Name,
    changes: Vec<FieldChange>,
    note: String,
) -> CommandResult<'g> {
    let client = sources.client()?;
    let status = write::with(globals, sources, changes, Some(note))?.finish(globals).await?;
    if !globals.dry_run {
        replacements::report(globals, &client, name.as_str()).await;
    }
    Ok(Outcome::Ended(status))
}

/// It is only a warning, because the members create the machines, and may have a token that this computer
/// lacks. One that cannot use a compute type requests no machine of it.
async fn warn_of_unusable_clouds(globals: &GlobalOptions, config: &Config, rule: &ScalingRule) {
    for name in rule.sources(&config.default_compute_type) {
        if config.compute_types.get(name).is_some_and(|it| CLOUDS.contains(&it.driver.as_str()))
            && let Err(error) = check_available(globals, Some(name.to_owned())).await
        {
            let why = error.on_one_line();
            globals.note(&format!(
                "the rule gets no {name} machines unless a member can create them; here: {why}"
            ));
        }
    }
}

impl Report for ScalingRules {
    fn text(&self, text: &mut Text) {
        text.push(table(self));
    }
}

pub(super) fn path(name: &Name) -> FieldPath {
    FieldPath::root().join("rules").join(name.as_str())
}

/// Removes nulls: in the configuration, null deletes a key.
fn without_nulls(value: serde_json::Value) -> serde_json::Value {
    match value {
        serde_json::Value::Object(map) => {
            map.into_iter().filter(|(_, value)| !value.is_null()).collect()
        }
        other => other,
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
    let sources = ConfigSource::of_cluster(globals).await?;
    let name = arguments.rule.unwrap_or_else(|| Name::from_hostname(DEFAULT_RULE));
    let loaded = configuration::as_written(globals, sources.document.as_ref())?;
    let mut rule = loaded.config.rules.get(name.as_str()).cloned().unwrap_or_default();

    let set = |key: &str, value| FieldChange::Set { path: path(&name).join(key), value };
    let mut changes = vec![set("min", json!(arguments.count)), set("max", json!(arguments.count))];
    if !arguments.compute_types.is_empty() {
        rule.compute_types = stored_list(arguments.compute_types);
        check_sources(globals, &loaded, &rule).await?;
        changes.push(set("compute_types", json!(rule.compute_types)));
    }
    warn_of_unusable_clouds(globals, &loaded.config, &rule).await;
    if let Some(privileged) =
        ask_for_privileges(globals, &sources.client()?, &loaded, &rule).await?
    {
        changes.push(set("privileged", json!(privileged)));
    }

    let note = format!("keep the number of members at {} (rule {name})", arguments.count);
    // The members ignore a rule that has ended.
    let has_ended = rule.has_ended(wall_clock());
    if has_ended {
        changes.push(FieldChange::Unset { path: path(&name).join("expires_at") });
    }
    let records = sources.document.as_ref().map(machines).unwrap_or_default();
    let all_expire =
        !records.is_empty() && records.values().all(|it| it.lifecycle.expires_at.is_some());
    match rule.expires_at.filter(|_| !has_ended) {
        Some(end) => globals.note(&format!("rule {name} and the machines that it creates end at {end}")),
        None if all_expire => globals.note(&format!(
            "warning: all machines have a lifetime, but rule {name} has none: it replaces them, and the cluster \
             runs on. `raptor spawn --keep {} --ttl TIME` adds a rule that ends",
            arguments.count
        )),
        None => {}
    }
    save(globals, sources, &name, changes, note).await
}
