//! `raptor slave`, and its inventory: a file of machines in JSON or TOML.

use std::path::{Path, PathBuf};

use clap::Args;
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::addition::Addition;
use raptor_client::{configuration, machines};
use raptor_machines::ssh::{SshTarget, keys};
use raptor_model::text_decoding::decode_lines;
use raptor_model::{JumpHosts, Label, Labels, Name, Role, SshDestination};
use raptor_planner::machines::spawn::{SlaveRequest, SlaveTarget};
use serde::Deserialize;

use crate::cli::commands::spawn::MachineOptions;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;

/// Add existing machines to the cluster over SSH
///
/// Running it again on the same machine repairs it. raptor uses your normal SSH settings, keys and jump
/// hosts. For a machine with another processor, such as a Raspberry Pi, it offers to download its own
/// version from the signed release; without a terminal it does so without asking.
///
/// If sudo needs a password, raptor asks for it, and offers that login lasting access to the agent. Such access
/// equals root on every member. --yes accepts the offer.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor slave root@10.0.0.7
  raptor slave admin@[2001:db8::7]:2222 other-host -i ~/.ssh/id_ed25519
  raptor slave --role worker root@vps.example.org
  raptor slave --via jump.example.org root@10.0.0.7
  raptor slave --inventory hosts.toml --concurrent 32")]
pub struct SlaveArguments {
    /// Machines to add: [USER@]HOST[:PORT], or the name of a full member to repair
    #[arg(value_name = "HOST", required_unless_present = "inventory")]
    pub hosts: Vec<SshDestination>,

    /// Private SSH key to use
    #[arg(short, long, value_name = "KEY")]
    pub identity_file: Option<PathBuf>,

    /// Jump host, or several: HOST,HOST
    #[arg(long, value_name = "HOST")]
    pub via: Option<JumpHosts>,

    /// JSON or TOML file with more machines
    #[arg(long, value_name = "FILE")]
    pub inventory: Option<PathBuf>,

    /// Number of machines to set up in parallel
    #[arg(
        long,
        value_name = "N",
        default_value_t = 32,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub concurrent: u16,

    /// Name of the machine [default: its host name]
    #[arg(long)]
    pub name: Option<Name>,

    #[command(flatten)]
    pub options: MachineOptions,

    /// Also add machines that belong to another cluster, or have a newer raptor
    #[arg(long)]
    pub force: bool,
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: SlaveArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let mut targets = targets(&arguments)?;
    let identity_file = arguments.identity_file.as_deref().map(absolute_key_file).transpose()?;
    if let Some(first) = targets.first().filter(|_| !globals.dry_run) {
        unlock_key(globals, &first.destination, identity_file.clone()).await?;
    }
    let mut addition = Addition::for_slave(globals, &targets, identity_file).await?;
    for target in &mut targets {
        addition.use_recorded_login(globals, target);
    }
    remove_duplicates(&mut targets);

    addition.settings.concurrent = arguments.concurrent.into();
    addition.settings.force = arguments.force;
    let request = SlaveRequest {
        targets,
        server_type: addition.known.config.default_server_type.clone(),
        provision: !arguments.options.no_provision,
        join: !arguments.options.no_join,
        cluster: addition.known.cluster.clone(),
    };
    let plan = addition.plan_slave(globals, &request).await?;
    Ok(machines::change(globals, plan, async move |plan| {
        addition.perform(globals, &plan, request.join, interrupt).await
    })
    .into())
}

/// The path is stored for later commands, which may run in another directory.
pub(super) fn absolute_key_file(path: &Path) -> Result<PathBuf, CommandError> {
    let absolute = std::fs::File::open(path).and_then(|_| std::path::absolute(path));
    absolute.map_err(|error| CommandError::file("read", path, &error))
}

/// Asks for the passphrase of a locked key before progress is displayed.
async fn unlock_key(
    globals: &GlobalOptions,
    destination: &SshDestination,
    identity_file: Option<PathBuf>,
) -> Result<(), CommandError> {
    let ssh = configuration::loaded(globals, None)?.config.ssh;
    let mut target = SshTarget::new(destination.clone(), globals.known_hosts());
    target.identity_file = identity_file.or(ssh.identity_file);
    target.config_file = ssh.config_file;
    keys::unlock_before_connecting(&target).await;
    Ok(())
}

/// The machines of the command line and of the inventory. Options apply where an entry sets nothing.
fn targets(arguments: &SlaveArguments) -> Result<Vec<SlaveTarget>, CommandError> {
    let labels = arguments.options.labels();
    let mut targets: Vec<SlaveTarget> = arguments
        .hosts
        .iter()
        .map(|destination| SlaveTarget {
            destination: destination.clone(),
            via: None,
            server_type: None,
            name: None,
            labels: Labels::new(),
            role: None,
        })
        .collect();
    if let Some(path) = &arguments.inventory {
        targets.extend(read_inventory(path)?);
    }
    if arguments.name.is_some() && targets.len() > 1 {
        return Err(CommandError::usage("--name works for one machine only")
            .with_hint("for several machines, put their names into a file: --inventory FILE"));
    }
    for target in &mut targets {
        target.via = target.via.take().or_else(|| arguments.via.clone());
        target.server_type =
            target.server_type.take().or_else(|| arguments.options.server_type.clone());
        target.role = target.role.or(arguments.options.role);
        target.name = target.name.take().or_else(|| arguments.name.clone());
        for (key, value) in &labels {
            target.labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    remove_duplicates(&mut targets);
    Ok(targets)
}

fn remove_duplicates(targets: &mut Vec<SlaveTarget>) {
    let mut seen = std::collections::BTreeSet::new();
    targets.retain(|target| seen.insert(target.destination.clone()));
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct InventoryEntry {
    /// `[USER@]HOST[:PORT]`.
    dst: SshDestination,
    #[serde(default)]
    port: Option<u16>,
    #[serde(default)]
    via: Option<JumpHosts>,
    #[serde(default)]
    server_type: Option<String>,
    #[serde(default)]
    name: Option<Name>,
    #[serde(default)]
    labels: Labels,
    #[serde(default)]
    role: Option<Role>,
}

/// TOML has no list at the top level, so the list may also be in `hosts`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct InventoryFile {
    hosts: Vec<InventoryEntry>,
}

pub fn read_inventory(path: &Path) -> Result<Vec<SlaveTarget>, CommandError> {
    let bytes = std::fs::read(path).map_err(|error| CommandError::file("read", path, &error))?;
    let text = decode_lines(&bytes)
        .map_err(|error| CommandError::config(format!("{}: {error}", path.display())))?;
    let is_toml = path.extension().is_some_and(|extension| extension == "toml");
    parse_inventory(&text, is_toml).map_err(|why| {
        CommandError::config(format!("{}: {why}", path.display())).with_hint(
            "write JSON or TOML: a list of {dst, port?, via?, server_type?, name?, labels?, role?}, \
             in TOML below [[hosts]]",
        )
    })
}

fn parse_inventory(text: &str, is_toml: bool) -> Result<Vec<SlaveTarget>, String> {
    let entries = if is_toml {
        toml::from_str::<InventoryFile>(text).map_err(|error| error.to_string())?.hosts
    } else if text.trim_start().starts_with('{') {
        serde_json::from_str::<InventoryFile>(text).map_err(|error| error.to_string())?.hosts
    } else {
        serde_json::from_str(text).map_err(|error| error.to_string())?
    };
    if entries.is_empty() {
        return Err("it has no machines".to_owned());
    }
    entries.into_iter().map(inventory_target).collect()
}

fn inventory_target(entry: InventoryEntry) -> Result<SlaveTarget, String> {
    let mut destination = entry.dst;
    match (destination.port, entry.port) {
        (Some(one), Some(other)) if one != other => {
            return Err(format!("{destination} has a second port, {other}"));
        }
        (_, Some(0)) => return Err(format!("{destination} has port 0")),
        (known, port) => destination.port = port.or(known),
    }
    for (key, value) in &entry.labels {
        format!("{key}={value}").parse::<Label>().map_err(|error| error.to_string())?;
    }
    Ok(SlaveTarget {
        destination,
        via: entry.via,
        server_type: entry.server_type,
        name: entry.name,
        labels: entry.labels,
        role: entry.role,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use raptor_client::error::ExitStatus;

    #[derive(Parser)]
    struct TargetLine {
        #[command(flatten)]
        arguments: SlaveArguments,
    }

    fn parse(text: &str) -> SlaveArguments {
        TargetLine::parse_from(text.split_whitespace()).arguments
    }

    #[test]
    fn duplicate_targets_are_merged_and_options_apply_to_all_targets() {
        let targets = targets(&parse("slave a b a --via jump --label zone=home")).unwrap();
        assert_eq!(targets.len(), 2);
        assert!(targets.iter().all(|target| target.via.as_ref().unwrap().to_string() == "jump"));
        assert_eq!(targets[1].labels["zone"], "home");
    }

    #[test]
    fn name_option_is_refused_for_several_machines() {
        let error = targets(&parse("slave a b --name web-1")).unwrap_err();
        assert_eq!(error.exit_status(), ExitStatus::USAGE);
    }

    #[test]
    fn json_and_toml_inventories_give_the_same_targets() {
        let json = r#"[
            {"dst":"root@a","port":2222,"via":"jump","labels":{"zone":"home"}},
            {"dst":"b","name":"web-1"}
        ]"#;
        let wrapped = format!("{{\"hosts\":{json}}}");
        let toml = "[[hosts]]\ndst='root@a:2222'\nvia='jump'\nlabels={zone='home'}\n\
                    [[hosts]]\ndst='b'\nname='web-1'\n";
        let targets = parse_inventory(json, false).unwrap();
        assert_eq!(targets[0].destination.to_string(), "root@a:2222");
        assert_eq!(targets, parse_inventory(&wrapped, false).unwrap());
        assert_eq!(targets, parse_inventory(toml, true).unwrap());
    }

    #[test]
    fn error_for_an_invalid_inventory_names_the_problem() {
        for (text, words) in [
            ("[]", "it has no machines"),
            (r#"[{"dst":"a","host":"b"}]"#, "unknown field `host`"),
            (r#"[{"dst":"a:1","port":2}]"#, "second port"),
            (r#"[{"dst":"-oX"}]"#, "starts with '-'"),
            (r#"[{"dst":"a","labels":{"b":"c d"}}]"#, "at most 63 letters"),
        ] {
            let why = parse_inventory(text, false).unwrap_err();
            assert!(why.contains(words), "{text}: {why}");
        }
    }
}
