//! Decides where to restore: into the running cluster, or into a new one if the old one is gone or given up.

use std::sync::Arc;

use futures_util::StreamExt;
use raptor_agent::backups;
use raptor_machines::compute::Driver;
use raptor_model::{Machine, Name, Status};
use raptor_store::backup::ArchiveHeader;

use crate::cli::commands::restore::RestoreArguments;
use crate::cli::commands::restore::find_backup::Backup;
use crate::cli::connect::{Connection, agent};
use crate::cli::error::{CliError, with_causes};
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::confirm::confirm;
use crate::cli::operations::survivors;
use crate::cli::output::print_message;

/// Maximum number of lines to print of each kind.
const LINES_MAX: usize = 10;

/// Old machines destroyed in parallel.
const DESTROYED_AT_ONCE: usize = 8;

#[derive(Default)]
pub(super) struct RestoreDestination {
    /// A member of the running cluster; none if a new cluster is to be created.
    pub(super) living: Option<Connection>,
    /// Machines of the old cluster that compute types still list.
    pub(super) old: Vec<(Arc<dyn Driver>, Machine)>,
    /// True if this home knows the old cluster, and must forget it.
    is_known: bool,
}

impl RestoreDestination {
    /// Gives the old cluster up, after a confirmation if its machines are to be destroyed.
    pub(super) async fn give_up_old(
        &self,
        globals: &GlobalOptions,
        cluster: &Name,
        destroys: bool,
    ) -> Result<(), CliError> {
        if destroys && !self.old.is_empty() {
            confirm(globals, &format!("destroy {} machines of the old cluster", self.old.len()))
                .await?;
        }
        if self.is_known {
            let mut contexts = agent::read_contexts(globals)?;
            contexts.remove(cluster);
            contexts.save(&globals.home)?;
        }
        Ok(())
    }
}

/// Looks for the old cluster. Refuses if anything is left of it, unless the user gives it up.
pub(super) async fn find(
    globals: &GlobalOptions,
    backup: &Backup,
    arguments: &RestoreArguments,
) -> Result<RestoreDestination, CliError> {
    let head = &backup.archive.head;
    let known = agent::open_if_known(globals).await;
    if let Ok(Some(connection)) = known {
        let updates = backup.archive.content.document_updates;
        check_living(&connection, head, updates, arguments.force).await?;
        return Ok(RestoreDestination {
            living: Some(connection),
            ..RestoreDestination::default()
        });
    }
    globals.detail("looking for machines of the old cluster");
    let survivors = survivors::find(globals, &backup.archive, &backup.key).await;
    let (cluster, made_at) = (&head.cluster, head.created_at);
    if !arguments.force {
        for why in shortened(&survivors.unchecked) {
            globals.note(&format!("could not check {why}"));
        }
        if !survivors.found.is_empty() {
            let count = survivors.found.len();
            let error = CliError::user(format!("cluster {cluster} still exists: {count} found"));
            let found = shortened(&survivors.found);
            let is_stopped = survivors.found.iter().any(|machine| machine.contains(" is stopped "));
            let start = if is_stopped { "`raptor agent start` may start it; " } else { "" };
            return Err(found.into_iter().fold(error, CliError::with_detail).with_hint(format!(
                "{start}--drill tries the backup and leaves the cluster alone; --force creates a new \
                 cluster without these machines and without what they wrote after {made_at}"
            )));
        }
        if let Err(error) = known {
            return Err(error
                .with_detail(format!(
                    "this home knows cluster {cluster}: members that are only switched off may have \
                     newer data than the backup"
                ))
                .with_hint("--force restores anyway, without these members"));
        }
        return Ok(RestoreDestination::default());
    }
    if known.is_err() || !survivors.found.is_empty() || !survivors.unchecked.is_empty() {
        globals.note(&format!("lost: what cluster {cluster} wrote after {made_at}"));
    }
    let fate = |machine: &String| {
        let is_listed = survivors.machines.iter().any(|(_, it)| machine.contains(&it.id));
        if arguments.destroy_old && is_listed { "to be destroyed" } else { "left as it is" }
    };
    for machine in &survivors.found {
        globals.note(&format!("old machine, {}: {machine}", fate(machine)));
    }
    for why in shortened(&survivors.unchecked) {
        globals.note(&format!("ignored, because it could not be checked: {why}"));
    }
    Ok(RestoreDestination { living: None, old: survivors.machines, is_known: known.is_err() })
}

/// The first lines, and the number of further ones.
fn shortened(lines: &[String]) -> Vec<String> {
    let mut shown: Vec<String> = lines.iter().take(LINES_MAX).cloned().collect();
    let more = lines.len().saturating_sub(LINES_MAX);
    if more > 0 {
        shown.push(format!("{more} more"));
    }
    shown
}

/// Refuses to overwrite a running cluster without --force.
async fn check_living(
    connection: &Connection,
    head: &ArchiveHeader,
    updates: u64,
    force: bool,
) -> Result<(), CliError> {
    let status = &connection.status;
    let document = connection.client.document().await?;
    let is_related = status.cluster_id == head.cluster_id
        || head.ancestors.contains_key(&status.cluster_id)
        || backups::ancestors(&document).contains_key(&head.cluster_id);
    if !is_related {
        return Err(CliError::user(format!(
            "this home folder already has another cluster named {} (id {})",
            status.cluster, status.cluster_id
        ))
        .with_hint("use another home folder: --home DIR"));
    }
    if force {
        return Ok(());
    }
    let members = connection.client.members().await?;
    let alive = members.iter().filter(|member| member.status == Status::Alive).count();
    Err(CliError::user(format!(
        "cluster {} is running: {alive} of {} members answer; its document has {} updates, \
         the backup has {updates}",
        status.cluster,
        members.len(),
        status.document_updates,
    ))
    .with_hint(
        "--drill tries the backup and leaves the cluster alone; --force replaces its document with the \
         backup's",
    ))
}

/// Destroys the machines of the old cluster. Returns how many are left.
pub(super) async fn destroy(
    globals: &GlobalOptions,
    old: Vec<(Arc<dyn Driver>, Machine)>,
) -> usize {
    let destroying = old.iter().map(|(driver, machine)| async {
        let failed = driver.destroy(machine).await.err()?;
        Some(format!("cannot destroy {}: {}", machine.name, with_causes(&failed)))
    });
    let left: Vec<_> =
        futures_util::stream::iter(destroying).buffer_unordered(DESTROYED_AT_ONCE).collect().await;
    let left: Vec<String> = left.into_iter().flatten().collect();
    for why in &left {
        print_message(why);
    }
    globals.note(&format!("destroyed {} old machines", old.len() - left.len()));
    left.len()
}
