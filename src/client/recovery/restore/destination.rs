//! Chooses the cluster into which a backup is restored, and says what that would overwrite.

use std::sync::Arc;

use futures_util::StreamExt as _;
use raptor_machines::backups;
use raptor_machines::compute::Driver;
use raptor_model::{Machine, Name, Status};
use raptor_store::backup::Archive;

use crate::configuration::trust;
use crate::confirm::{Consent, Risk, confirm, confirm_risks, risk_question};
use crate::connect::agent;
use crate::connect::agent::Connection;
use crate::connect::contexts::read_contexts;
use crate::error::{CommandError, format_distinct_causes};
use crate::recovery::overwrite_data::reversions;
use crate::recovery::restore::drill::drill_removal_command;
use crate::recovery::restore::{Backup, RestoreOptions, find_unfinished};
use crate::recovery::restore_changes::UnfinishedRestore;
use crate::recovery::{overwrite, survivors};
use crate::session::Session;

/// The maximum number of machines that one message lists.
const MAX_LISTED_LINES: usize = 10;

/// The maximum number of old machines that are destroyed at the same time.
const MAX_CONCURRENT_DESTROYS: usize = 8;

/// Where a backup is restored to, and what remains of the old cluster.
#[derive(Default)]
pub(super) struct RestoreDestination {
    /// A connection to the running cluster, or `None` if a new cluster must be created.
    pub(super) running_cluster: Option<Connection>,
    /// The interrupted restore that created the running cluster, if this command continues it.
    pub(super) unfinished: Option<UnfinishedRestore>,
    /// What the backup replaces in the running cluster, unless this command continues a restore.
    pub(super) overwrite: Option<Overwrite>,
    /// The machines of the old cluster that drivers still list, each with its driver.
    pub(super) old: Vec<(Arc<dyn Driver>, Machine)>,
    /// Whether `contexts.json` lists the old cluster, which must then be forgotten.
    is_known: bool,
}

impl RestoreDestination {
    /// Forgets the old cluster. Asks for confirmation first if its machines are going to be
    /// destroyed.
    pub(super) async fn forget_old_cluster(
        &self,
        session: &Session,
        cluster: &Name,
        destroy_old: bool,
    ) -> Result<(), CommandError> {
        if destroy_old && !self.old.is_empty() {
            confirm(session, &format!("destroy {} machines of the old cluster", self.old.len()))
                .await?;
        }
        if self.is_known {
            let mut contexts = read_contexts(session)?;
            contexts.remove_cluster(cluster);
            contexts.save(&session.home)?;
        }
        Ok(())
    }
}

/// Decides where to restore the backup. Fails if the old cluster is unreachable but anything
/// remains of it, unless `--force` is given.
pub(super) async fn find_destination(
    session: &Session,
    backup: &Backup,
    options: &RestoreOptions,
) -> Result<RestoreDestination, CommandError> {
    let head = &backup.archive.head;
    let known = agent::open_if_known(session).await;
    if let Ok(Some(connection)) = &known
        && let Some(unfinished) = find_unfinished(connection, backup).await?
    {
        return Ok(RestoreDestination {
            running_cluster: known?,
            unfinished: Some(unfinished),
            ..RestoreDestination::default()
        });
    }
    if options.drill {
        return match known {
            Ok(None) => Ok(RestoreDestination::default()),
            _ => Err(CommandError::user("a drill of this cluster already exists")
                .with_hint(format!("`{}` removes it", drill_removal_command(session)))),
        };
    }
    if let Ok(Some(connection)) = known {
        return Ok(RestoreDestination {
            overwrite: Some(Overwrite::plan(session, &connection, &backup.archive).await?),
            running_cluster: Some(connection),
            ..RestoreDestination::default()
        });
    }

    let document = Some(&backup.archive.content.document);
    trust::confirm_and_load_config(session, document, |setting| {
        trust::is_for_drivers(setting) || setting.section() == "ssh"
    })
    .await?;
    session.detail("looking for machines of the old cluster");
    let survivors = survivors::find(session, &backup.archive, &backup.key).await;

    let cluster = &head.cluster;
    let made_at = head.created_at;
    if !options.force {
        for reason in truncate_list(&survivors.unchecked) {
            session.note(&format!("could not check {reason}"));
        }
        if !survivors.found.is_empty() {
            let count = survivors.found.len();
            let error =
                CommandError::user(format!("cluster {cluster} still exists: {count} found"));
            let found: Vec<String> =
                survivors.found.iter().map(|machine| machine.description.clone()).collect();
            let found = truncate_list(&found);
            let is_stopped = survivors.found.iter().any(|machine| machine.is_stopped);
            let start = if is_stopped { "`raptor agent start` may start it; " } else { "" };
            return Err(found.into_iter().fold(error, CommandError::with_detail).with_hint(format!(
                "{start}use --drill to test the backup without affecting the cluster, or --force to \
                 create a new cluster without these machines and without what they wrote after {made_at}"
            )));
        }
        if let Err(error) = known {
            return Err(error
                .with_detail(format!(
                    "cluster {cluster} is known in this home directory: members that are merely switched \
                     off may have newer data than the backup"
                ))
                .with_hint("add --force to restore anyway, without these members"));
        }
        return Ok(RestoreDestination::default());
    }

    if known.is_err() || !survivors.found.is_empty() || !survivors.unchecked.is_empty() {
        session.note(&format!("lost: everything that cluster {cluster} wrote after {made_at}"));
    }
    for machine in &survivors.found {
        let fate = if options.destroy_old && machine.is_listed {
            "to be destroyed"
        } else {
            "left as it is"
        };
        session.note(&format!("old machine, {fate}: {}", machine.description));
    }
    for reason in truncate_list(&survivors.unchecked) {
        session.note(&format!("ignored, because it could not be checked: {reason}"));
    }
    Ok(RestoreDestination {
        running_cluster: None,
        unfinished: None,
        overwrite: None,
        old: survivors.machines,
        is_known: known.is_err(),
    })
}

/// Returns the first [`MAX_LISTED_LINES`] of `lines`, followed by a count of the rest.
fn truncate_list(lines: &[String]) -> Vec<String> {
    let mut shown: Vec<String> = lines.iter().take(MAX_LISTED_LINES).cloned().collect();
    let more = lines.len().saturating_sub(MAX_LISTED_LINES);
    if more > 0 {
        shown.push(format!("{more} more"));
    }
    shown
}

/// The replacement of a running cluster's apps and settings with those of a backup.
pub(super) struct Overwrite {
    /// A sentence about the state of the running cluster.
    state: String,
    pub(super) differences: Vec<String>,
    risk: Risk,
    /// The effects on the apps' data that need their own consent.
    data_risks: Vec<Risk>,
}

impl Overwrite {
    pub(super) fn risks(&self) -> Vec<Risk> {
        [std::slice::from_ref(&self.risk), &self.data_risks].concat()
    }

    /// Compares the cluster of `connection` with `archive`. Fails if the two are unrelated.
    async fn plan(
        session: &Session,
        connection: &Connection,
        archive: &Archive,
    ) -> Result<Self, CommandError> {
        let Archive { head, content } = archive;
        let status = &connection.status;
        let document = connection.client.document().await?;
        let is_related = status.cluster_id == head.cluster_id
            || UnfinishedRestore::from_document(&document)
                .is_some_and(|unfinished| !unfinished.has_document)
            || head.ancestors.contains_key(&status.cluster_id)
            || backups::ancestor_clusters(&document).contains_key(&head.cluster_id);
        if !is_related {
            return Err(CommandError::user(format!(
                "this home directory already has another cluster named {} (id {})",
                status.cluster, status.cluster_id
            ))
            .with_hint("use another home directory: --home DIR"));
        }

        let members = connection.client.members().await?;
        let alive = members.iter().filter(|member| member.status == Status::Alive).count();
        let state = format!(
            "cluster {} is running: {alive} of {} members are reachable; its document has {} updates, the \
             backup has {}",
            status.cluster,
            members.len(),
            status.document_updates,
            content.document_updates,
        );
        let restored = overwrite::restorable_part(&content.document, &document);
        let reversions =
            reversions(session, &connection.client, &content.document, &document).await;
        let action =
            format!("replace the apps and settings of the running cluster {}", status.cluster);
        Ok(Self {
            state,
            differences: overwrite::describe_differences(&restored, &document),
            risk: Risk::new(Consent::Overwrite, action),
            data_risks: reversions.into_iter().flat_map(|reversion| reversion.risks).collect(),
        })
    }

    /// Shows the differences, and asks for the user's consent.
    pub(super) async fn confirm(&self, session: &Session) -> Result<(), CommandError> {
        let risks = std::slice::from_ref(&self.risk);
        if !session.ui.can_confirm() && risk_question(session, risks).is_some() {
            let error = CommandError::user(&self.state).with_hint(format!(
                "use --drill to test the backup without affecting the cluster, or {} to {}",
                self.risk.consent.flag(),
                self.risk.action
            ));
            return Err(self.differences.iter().fold(error, CommandError::with_detail));
        }

        session.alert(&self.state);
        for line in &self.differences {
            session.alert(&format!("  {line}"));
        }
        confirm_risks(session, &self.risks()).await
    }
}

/// Destroys the machines of the old cluster. Returns how many are left.
pub(super) async fn destroy_old_machines(
    session: &Session,
    old: Vec<(Arc<dyn Driver>, Machine)>,
) -> usize {
    let destroying = old.iter().map(|(driver, machine)| async {
        let failed = driver.destroy(machine).await.err()?;
        Some(format!("cannot destroy {}: {}", machine.name, format_distinct_causes(&failed)))
    });
    let left: Vec<_> = futures_util::stream::iter(destroying)
        .buffer_unordered(MAX_CONCURRENT_DESTROYS)
        .collect()
        .await;
    let left: Vec<String> = left.into_iter().flatten().collect();
    for message in &left {
        session.alert(message);
    }
    session.note(&format!("destroyed {} old machines", old.len() - left.len()));
    left.len()
}
