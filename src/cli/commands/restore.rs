//! `raptor restore`, and its drill, which tests a backup in a cluster that does nothing by itself.

mod destination;
mod find_backup;

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use raptor_agent::backups::{install_modules, restore};
use raptor_api::WriteRequest;
use raptor_machines::config::Home;
use raptor_machines::executor::PendingCluster;
use raptor_machines::recovery_key;
use raptor_machines::ssh::quote::quote;
use raptor_model::{ClusterId, Name, Timestamp};
use raptor_store::backup::Archive;
use raptor_store::document::CONFIG;
use raptor_sys::clock::wall_clock;
use raptor_sys::file_lock::FileLock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::commands::restore::destination::RestoreDestination;
use crate::cli::commands::restore::find_backup::Backup;
use crate::cli::configuration;
use crate::cli::connect::{Connection, agent};
use crate::cli::error::{CliError, ErrorKind, ExitStatus};
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::addition::{Addition, lock_folder};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::members::Members;
use crate::cli::output::{Report, Text, print_report};

/// Create a cluster again from a backup and the recovery key
///
/// raptor creates one machine with the backup's configuration and secrets. The cluster's rules create
/// the others. First, raptor looks for machines of the old cluster. If it finds any, it does nothing.
/// The new cluster has an id of its own, and never touches machines of the old one. To test a backup,
/// use --drill: rules, hooks and scheduled backups are off.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor restore /mnt/backups --key recovery.key
  raptor restore s3://my-backups/raptor?region=eu-central-1 --key k --credentials-file c
  raptor restore /mnt/backups/default-20261121T180000.000Z.raptor --dry-run
  raptor restore /mnt/backups --key recovery.key --drill      test it beside the running cluster")]
#[allow(clippy::struct_excessive_bools)] // Each is a flag of the command line.
pub struct RestoreArguments {
    /// Folder or URL with backups, of which the latest is used, or a single backup
    pub target: String,

    /// Recovery key [default: the one in this home]
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// Compute type of the first machine [default: from the backup; with --drill `local`]
    #[arg(long, value_name = "TYPE")]
    pub compute_type: Option<String>,

    /// File with the credentials for TARGET, mode 0600
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,

    /// Private SSH key for sftp
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,

    /// Restore a backup even if nothing proves that a member of the cluster made it
    #[arg(long)]
    pub allow_unverified: bool,

    /// Restore even if the old cluster still exists; changes after the backup are lost
    ///
    /// If this home reaches a member, raptor replaces the document of the running cluster with the
    /// backup's. Otherwise raptor creates a new cluster, and leaves the old machines as they are.
    #[arg(long)]
    pub force: bool,

    /// Destroy the old machines that the compute types still list, after the new cluster is created
    #[arg(long, requires = "force")]
    pub destroy_old: bool,

    /// Test the backup: create a separate cluster named CLUSTER-drill that does nothing by itself
    #[arg(long, conflicts_with = "force")]
    pub drill: bool,
}

#[derive(Debug, Serialize)]
struct RestorePlan {
    cluster: Name,
    document_updates: u64,
    from: String,
    made_at: Timestamp,
    restore: RestoreKind,
    restored_from: ClusterId,
    #[serde(skip)]
    summary: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum RestoreKind {
    WriteDocument,
    CreateCluster,
}

impl Report for RestorePlan {
    fn text(&self, text: &mut Text) {
        text.line(match self.restore {
            RestoreKind::WriteDocument => format!("write the document of {}", self.summary),
            RestoreKind::CreateCluster => format!("create {}", self.summary),
        });
    }
}

#[derive(Debug, Serialize)]
struct Restored {
    members: Members,
    /// Machines of the old cluster that could not be destroyed.
    left: usize,
    /// What to do next with a drill.
    drill: Option<String>,
}

impl Report for Restored {
    // Programs have got the outcome of the first machine.
    const HAS_JSON: bool = false;

    fn text(&self, text: &mut Text) {
        self.members.text(text);
    }

    fn remarks(&self, text: &mut Text) {
        if let Some(next_steps) = &self.drill {
            text.note(next_steps);
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.left == 0 { ExitStatus::DONE } else { ExitStatus::PARTIAL }
    }
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: RestoreArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let backup = find_backup::read(globals, &arguments).await?;
    let Archive { head, content } = &backup.archive;
    let cluster = if arguments.drill { drill_name(&head.cluster) } else { head.cluster.clone() };
    let globals = GlobalOptions { cluster: Some(cluster.clone()), ..globals.clone() };
    // A second restore in the same home must see the cluster of the first.
    let lock = if globals.dry_run { None } else { Some(RestoreLock::take(&globals).await?) };
    let place = if arguments.drill {
        check_no_drill(&globals).await?;
        RestoreDestination::default()
    } else {
        destination::find(&globals, &backup, &arguments).await?
    };
    let plan = RestorePlan {
        cluster,
        document_updates: content.document_updates,
        from: backup.name.clone(),
        made_at: head.created_at,
        restore: if place.living.is_some() {
            RestoreKind::WriteDocument
        } else {
            RestoreKind::CreateCluster
        },
        restored_from: head.cluster_id,
        summary: find_backup::summary(&backup),
    };
    Ok(Outcome::change(plan, async move {
        let _lock = lock;
        Box::pin(perform(globals, &arguments, backup, place, interrupt)).await
    }))
}

async fn perform<'a>(
    mut globals: GlobalOptions,
    arguments: &RestoreArguments,
    mut backup: Backup,
    place: RestoreDestination,
    interrupt: Interrupt,
) -> CommandResult<'a> {
    place.give_up_old(&globals, &backup.archive.head.cluster, arguments.destroy_old).await?;
    globals.note(&format!("restoring {}", find_backup::summary(&backup)));
    if arguments.drill {
        disable_automation(&globals, &mut backup.archive.content.document)?;
    }
    install_modules(&backup.archive.content.modules, &Home::new(&globals.home))
        .map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    let is_founded = place.living.is_none();
    let connection = match place.living {
        Some(connection) => connection,
        None => match create_cluster(&mut globals, arguments, &backup, interrupt).await? {
            Ok(connection) => connection,
            Err(status) => return Ok(Outcome::Ended(status)),
        },
    };
    write(&globals, &connection, &backup, is_founded).await?;
    let left =
        if arguments.destroy_old { destination::destroy(&globals, place.old).await } else { 0 };
    let members = Members::new(connection.client.members().await?);
    Ok(Restored { members, left, drill: arguments.drill.then(|| drill_next_steps(&globals)) }
        .into())
}

/// Lock of a home: one restore at a time.
struct RestoreLock {
    _lock: FileLock,
    home: Home,
}

impl RestoreLock {
    async fn take(globals: &GlobalOptions) -> Result<Self, CliError> {
        let home = Home::new(&globals.home);
        let lock = lock_folder(home.recovery_folder()).await?;
        Ok(Self { _lock: lock, home })
    }
}

impl Drop for RestoreLock {
    /// A refused restore leaves nothing behind. Folders with files stay.
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(self.home.recovery_folder());
        let _ = std::fs::remove_dir(self.home.root());
    }
}

/// Creates the first machine of the new cluster, which gets a new id.
async fn create_cluster(
    globals: &mut GlobalOptions,
    arguments: &RestoreArguments,
    backup: &Backup,
    interrupt: Interrupt,
) -> Result<Result<Connection, ExitStatus>, CliError> {
    let document = &backup.archive.content.document;
    globals.assumed_document = Some(Arc::new(document.clone()));
    // Check the configuration before anything is created: it may need what this computer lacks.
    configuration::loaded(globals, Some(document))?;
    let home = Home::new(&globals.home);
    let name = globals.cluster.clone().unwrap_or_else(|| backup.archive.head.cluster.clone());
    // Continue an interrupted restore: it may have created its machine.
    let earlier = PendingCluster::load(&home, &name)?;
    let mut founding = match earlier {
        Some(earlier) => earlier,
        None => PendingCluster::new(name.clone())?,
    };
    founding.recovery = Some(backup.key.recipient().to_string());
    founding.save(&home)?;
    recovery_key::keep(&home, founding.cluster_id(), &name, &backup.key)
        .map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    let for_drill = arguments.drill.then(|| DRILL_COMPUTE_TYPE.to_owned());
    let addition = Addition::for_spawn(globals).await?;
    let request = addition.spawn_request(arguments.compute_type.clone().or(for_drill), None);
    let plan = addition.plan_spawn(globals, &request)?;
    let report = addition.perform(globals, &plan, false, interrupt).await?;
    let status = print_report(&report, globals.style())?;
    if status == ExitStatus::DONE {
        return agent::open(globals).await.map(Ok);
    }
    if PendingCluster::load(&home, &name).is_ok_and(|left| left.is_none()) {
        recovery_key::forget_copy(&home, founding.cluster_id());
    }
    Ok(Err(status))
}

/// Writes the backup's document. The parts that create machines come last.
async fn write(
    globals: &GlobalOptions,
    connection: &Connection,
    backup: &Backup,
    is_founded: bool,
) -> Result<(), CliError> {
    let (head, now) = (&backup.archive.head, wall_clock());
    let writer = connection.status.node;
    let members = connection.client.members().await?;
    let ancestors = is_founded.then(|| {
        let mut ancestors = head.ancestors.clone();
        ancestors.insert(head.cluster_id, now);
        ancestors
    });
    let members = members.into_iter().map(|member| member.id).chain([writer]).collect();
    let place = restore::RestoreTarget { writer, members, ancestors };
    let restored = restore::restored(&backup.archive.content.document, &backup.key, &place, now)
        .map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    for changes in restored.batches {
        let note = format!("restore the backup of {}", head.created_at);
        connection.client.write(&WriteRequest { note, changes }).await?;
    }
    for name in restored.lost {
        globals.note(&format!("the secret {name} is encrypted for another key: set it again"));
    }
    Ok(())
}

/// Default compute type of a drill: it costs nothing.
const DRILL_COMPUTE_TYPE: &str = "local";

/// Suffix of the cluster's name.
const DRILL_SUFFIX: &str = "-drill";

/// Longest part of the original name that leaves room for the suffix.
const STEM_LENGTH_MAX: usize = 57;

/// Name of the cluster for a drill.
fn drill_name(cluster: &Name) -> Name {
    let stem: String = cluster.as_str().chars().take(STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}{DRILL_SUFFIX}"))
}

/// Refuses if an earlier drill still exists.
async fn check_no_drill(globals: &GlobalOptions) -> Result<(), CliError> {
    match agent::open_if_known(globals).await {
        Ok(None) => Ok(()),
        _ => Err(CliError::user("there is a drill of this cluster already")
            .with_hint(format!("`{}` removes it", drill_removal(globals)))),
    }
}

/// Turns off in `document` everything that members do by themselves: pauses the rules, removes hooks
/// and backup targets, and orders no certificates from others.
fn disable_automation(globals: &GlobalOptions, document: &mut Value) -> Result<(), CliError> {
    // Hooks in this home's own file would run, too.
    let own = configuration::loaded(globals, None)?.config.hooks;
    disable_in_document(document, own.keys());
    Ok(())
}

fn disable_in_document<'h>(document: &mut Value, own_hooks: impl Iterator<Item = &'h String>) {
    let config = object(document, CONFIG);
    if let Some(config) = config.as_object_mut() {
        config.remove("backup");
    }
    // The real cluster orders the certificates of public names.
    object(config, "certificates")["issuer"] = json!("internal");
    config["hooks"] = own_hooks.map(|name| (name.clone(), Value::Null)).collect();
    object(config, "fleet")["paused"] = json!(true);
}

/// The object at `key`; replaces any other value there.
fn object<'v>(value: &'v mut Value, key: &str) -> &'v mut Value {
    let slot = &mut value[key];
    if !slot.is_object() {
        *slot = json!({});
    }
    slot
}

/// Explains the drill, and how to remove it.
fn drill_next_steps(globals: &GlobalOptions) -> String {
    let command = drill_command(globals);
    format!(
        "this is a drill: its rules are paused, its hooks and scheduled backups are off\n\
         `{command} status` shows its status\n`{}` removes it",
        drill_removal(globals)
    )
}

fn drill_removal(globals: &GlobalOptions) -> String {
    format!("{} destroy --all --yes", drill_command(globals))
}

/// Start of a command for the drill.
fn drill_command(globals: &GlobalOptions) -> String {
    let home = quote(&globals.home.display().to_string());
    let cluster = globals.cluster.as_ref().map(Name::as_str).unwrap_or_default();
    format!("raptor --home {home} -c {cluster}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_drill_pauses_the_fleet_and_disables_hooks_and_backups() {
        let mut document = json!({"later": 1, "config": {
            "hooks": {"dns": {"command": "x"}}, "backup": {"every_ms": 5}, "rules": {"r": {"min": 3}},
            "fleet": {"max": 9},
        }});
        disable_in_document(&mut document, ["mine".to_owned()].iter());
        let expected = json!({"later": 1, "config": {
            "hooks": {"mine": null}, "rules": {"r": {"min": 3}}, "fleet": {"max": 9, "paused": true},
            "certificates": {"issuer": "internal"},
        }});
        assert_eq!(document, expected);
        let mut bare = json!({});
        disable_in_document(&mut bare, [].iter());
        assert_eq!(bare["config"]["fleet"]["paused"], true);
    }

    #[test]
    fn restore_drill_uses_another_cluster_name() {
        let name = |text: &str| drill_name(&text.parse().unwrap()).to_string();
        assert_eq!(name("default"), "default-drill");
        assert!(name(&"a".repeat(63)).ends_with("a-drill"));
    }
}
