//! `raptor restore`

mod destination;
mod drill;
mod find_backup;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use clap::Args;
use raptor_agent::backups::{install_modules, restore};
use raptor_api::WriteRequest;
use raptor_machines::config::Home;
use raptor_machines::executor::PendingCluster;
use raptor_machines::recovery_key;
use raptor_model::Labels;
use raptor_store::backup::Archive;
use raptor_sys::clock::wall_clock;
use raptor_sys::file_lock::FileLock;
use serde_json::json;

use crate::cli::commands::restore::destination::RestoreDestination;
use crate::cli::commands::restore::find_backup::Backup;
use crate::cli::configuration;
use crate::cli::connect::{Connection, agent};
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::RunResult;
use crate::cli::operations::plan_execution::{self, Operation, SpawnRequest};
use crate::cli::output::members::print_members;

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

/// Restores a backup.
///
/// # Errors
/// The backup cannot be read or opened, the cluster still runs, or nothing could be started.
pub async fn run(
    globals: &GlobalOptions,
    arguments: RestoreArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let mut backup = find_backup::read(globals, &arguments).await?;
    let mut globals = globals.clone();
    let head = &backup.archive.head;
    let name = if arguments.drill { drill::name(&head.cluster) } else { head.cluster.clone() };
    globals.cluster = Some(name);
    // A second restore in the same home must see the cluster of the first.
    let _turn = if globals.dry_run { None } else { Some(RestoreLock::take(&globals).await?) };
    let summary = find_backup::summary(&backup);
    let place = if arguments.drill {
        drill::check_free(&globals).await?;
        RestoreDestination::default()
    } else {
        destination::find(&globals, &backup, &arguments).await?
    };
    if globals.dry_run {
        return dry_run(&globals, &backup, &summary, &place).map(|()| ExitStatus::DONE);
    }
    globals.note(&format!("restoring {summary}"));
    if arguments.drill {
        drill::calm(&globals, &mut backup.archive.content.document)?;
    }
    let home = Home::new(&globals.home);
    install_modules(&backup.archive.content.modules, &home)
        .map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    let is_founded = place.living.is_none();
    let connection = match place.living {
        Some(connection) => connection,
        None => match create_cluster(&mut globals, &arguments, &backup, interrupt).await? {
            Ok(connection) => connection,
            Err(status) => return Ok(status),
        },
    };
    write(&globals, &connection, &backup, is_founded).await?;
    let left =
        if arguments.destroy_old { destination::destroy(&globals, place.old).await } else { 0 };
    if !globals.format.is_json() {
        let members = connection.client.members().await?;
        print_members(globals.format, members, SystemTime::now().into())?;
    }
    if arguments.drill {
        drill::print_next_steps(&globals);
    }
    Ok(if left == 0 { ExitStatus::DONE } else { ExitStatus::PARTIAL })
}

/// Lock of a home: one restore at a time.
struct RestoreLock {
    _lock: FileLock,
    home: Home,
}

impl RestoreLock {
    async fn take(globals: &GlobalOptions) -> Result<Self, CliError> {
        let home = Home::new(&globals.home);
        let lock = plan_execution::lock_folder(home.recovery_folder()).await?;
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

fn dry_run(
    globals: &GlobalOptions,
    backup: &Backup,
    summary: &str,
    place: &RestoreDestination,
) -> Result<(), CliError> {
    let Archive { head, content } = &backup.archive;
    let (verb, does) = match place.living {
        Some(_) => ("write the document of", "write_document"),
        None => ("create", "create_cluster"),
    };
    let plan = json!({
        "restore": does, "cluster": globals.cluster, "restored_from": head.cluster_id,
        "from": backup.name, "made_at": head.created_at,
        "document_updates": content.document_updates,
    });
    globals.print_plan(&format!("{verb} {summary}\n"), &plan)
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
    let request = Operation::Spawn(SpawnRequest {
        compute_type: arguments
            .compute_type
            .clone()
            .or_else(|| arguments.drill.then(|| drill::COMPUTE_TYPE.to_owned())),
        server_type: None,
        count: 1,
        name: None,
        labels: Labels::new(),
        ttl: None,
        provision: true,
        join: true,
    });
    let status = match plan_execution::run(globals, &request, interrupt).await? {
        RunResult::Nothing => ExitStatus::FAILED,
        RunResult::Performed(done) => plan_execution::report(globals, &done.outcomes)?,
    };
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
