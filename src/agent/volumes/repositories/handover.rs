//! Copies the snapshots of a repository to another member, so that a volume's history outlives this
//! member.
//!
//! A removal requests such a copy. A member also makes a copy by itself if it is drained, or if it
//! has become the owner of the volumes, because one disk would then hold both them and their
//! history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::{ListOwnSnapshots, SessionOutcome};
use raptor_model::snapshot::{RepositoryId, Snapshot, SnapshotKind};
use raptor_model::{AppName, EventKind, NodeId, Purpose, Status, Timestamp};
use raptor_planner::services::evacuation::HistoryCopy;
use raptor_planner::services::forks::ForkedUntil;
use raptor_planner::services::replication::{
    history_destinations, merge_history, missing_snapshots,
};
use tokio::time::timeout;

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::host::copier::TransferJob;
use crate::volumes::VolumeContext;
use crate::volumes::repositories::Repositories;
use crate::volumes::repositories::catalog::Catalog;
use crate::volumes::repositories::isolation::{author_role, job_timeout};
use crate::volumes::repositories::upkeep::UPKEEP_INTERVAL;
use crate::volumes::session::Session;

/// The longest delay before a failed copy is tried again.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(1800);

/// How long the target may take to list its snapshots.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// Which snapshots of a repository are offered to another member.
#[derive(Clone, Copy)]
enum Selection {
    All,
    /// Only the snapshots that the member has not received before, because a user may have deleted
    /// those there. Forks are left out, because they only wait for a user's decision.
    New,
}

impl Catalog {
    fn offered_snapshots(&self, target: NodeId, selection: Selection) -> Vec<Snapshot> {
        let mut offered = self.snapshots.clone();
        if let Selection::New = selection {
            let sent = self.handed_over.get(&target).cloned().unwrap_or_default();
            offered.retain(|snapshot| {
                snapshot.kind != SnapshotKind::Fork && !sent.contains(&snapshot.id)
            });
        }
        offered
    }

    /// Adds the snapshots that another member has copied into the repository.
    pub(super) fn add_copies(
        &mut self,
        mut copies: Vec<Snapshot>,
        forked_until: ForkedUntil,
        now: Timestamp,
    ) -> Result<(), AgentError> {
        let count = copies.len();
        for copy in &mut copies {
            self.check_addition(copy, count)?;
            // The other member's clock may be ahead.
            copy.at = copy.at.min(now);
            copy.current_at = copy.current_at.min(now);
        }
        merge_history(&mut self.snapshots, &copies);

        for (volume, epochs) in forked_until {
            let known = self.forked_until.entry(volume).or_default();
            for (epoch, time) in epochs {
                let latest = known.entry(epoch).or_insert(time);
                *latest = time.max(*latest);
            }
        }
        Ok(())
    }
}

impl Repositories {
    /// Copies a repository to the first of the planned members that accepts it, and returns that
    /// member.
    pub(crate) async fn copy_history(
        &self,
        agent: &VolumeContext,
        planned: &HistoryCopy,
    ) -> Result<NodeId, AgentError> {
        let mut first_error = None;
        for target in &planned.targets {
            match self.hand_over(agent, &planned.repository, *target, Selection::All).await {
                Ok(()) => return Ok(*target),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or(AgentError::Invalid("the request names no target".to_owned())))
    }

    /// Copies the selected snapshots of `repository` to `target`, unless it has them already.
    async fn hand_over(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        target: NodeId,
        selection: Selection,
    ) -> Result<(), AgentError> {
        let _one_copy = agent.copies.work.lock(&format!("{repository}/history")).await;
        // Neither a prune nor a new key changes the repository while this session is open.
        let source = Session::open(agent, agent.cluster.me(), repository, false).await?;

        let offered = self.catalog(repository).await?.offered_snapshots(target, selection);
        let listed = agent.api.call_with_timeout(LIST_TIMEOUT, target, &ListOwnSnapshots).await?;
        let found = listed.into_iter().find(|report| report.id == *repository);
        let present = found.map_or_default(|report| report.snapshots);

        let missing = missing_snapshots(&offered, &present);
        if !missing.is_empty() {
            let ids = missing.iter().map(|snapshot| snapshot.id.clone()).collect();
            source.keep_open_during(self.transfer(agent, repository, target, ids)).await?;

            let member = agent.cluster.find_member(target.to_string()).await?;
            let text =
                format!("copied the snapshot history of {} to {}", repository.app, member.name);
            agent.journal.record_agent_action(EventKind::Volume, &repository.app, text, None);
        }

        self.change(repository, |catalog| {
            let sent = catalog.handed_over.entry(target).or_default();
            sent.extend(offered.into_iter().map(|snapshot| snapshot.id));
            Ok(())
        })
        .await
    }

    /// Sends the snapshots with these `ids` to `target`, and adds them to its catalog.
    async fn transfer(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        target: NodeId,
        ids: BTreeSet<String>,
    ) -> Result<(), AgentError> {
        let mut session = Session::open(agent, target, repository, true).await?;
        let size = self.size_of(repository).await?;

        // A history that does not fit would take the space that new snapshots need. A repository
        // that has snapshots already shares most of its data with the history.
        if session.repository.latest.is_none()
            && session.repository.space.is_some_and(|space| space.free_bytes < size)
        {
            let member = agent.cluster.find_member(target.to_string()).await?;
            return Err(AgentError::Unavailable(format!(
                "{} has too little free space for the snapshots; free up space there, or add a member",
                member.name
            )));
        }

        let is_untrusted = !author_role(agent, repository).may(Purpose::SendUnlimitedSnapshots);
        let job = TransferJob {
            password: self.password(repository).await?,
            directory: self.path(repository, "repository"),
            snapshots: ids,
            target_password: session.repository.password.clone(),
            is_untrusted,
        };
        let limit = if is_untrusted { job_timeout(size) } else { Duration::MAX };
        let late = |_| AgentError::Unavailable("copying the snapshots has timed out".to_owned());
        let new_ids = timeout(limit, session.run_copier_job(job)).await.map_err(late)??;

        // Read the catalog again, because a snapshot may have been forgotten during the copy.
        let catalog = self.catalog(repository).await?;
        let mut snapshots = Vec::new();
        for snapshot in catalog.snapshots {
            if let Some(id) = new_ids.get(&snapshot.id) {
                snapshots.push(Snapshot { id: id.clone(), ..snapshot });
            }
        }
        let outcome = SessionOutcome::Copied { snapshots, forked_until: catalog.forked_until };
        session.close(outcome).await.map(drop)
    }
}

/// The controller that hands snapshots over to the standbys of their volumes.
pub(crate) struct HistoryHandover {
    pub(crate) agent: VolumeContext,
}

/// The part of the document that decides where snapshots belong.
#[derive(PartialEq)]
pub(crate) struct HandoverInput {
    drained: BTreeSet<NodeId>,
    /// The standbys of each owner, keyed by app name.
    standbys: BTreeMap<AppName, BTreeMap<NodeId, BTreeSet<NodeId>>>,
}

impl Controller for HistoryHandover {
    const NAME: &'static str = "snapshot-handover";
    const BACKOFF: Backoff = Backoff::up_to(RETRY_INTERVAL_MAX);
    type Input = HandoverInput;

    fn input(view: &ClusterView) -> Self::Input {
        let apps = view.document.apps.iter();
        HandoverInput {
            drained: view.document.drained.iter().copied().collect(),
            standbys: apps
                .map(|(name, app)| (name.clone(), app.ownership.standbys.clone()))
                .collect(),
        }
    }

    async fn reconcile(&mut self, input: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let repositories = &agent.copies.repositories;
        let is_drained = input.drained.contains(&agent.cluster.me());
        let apps = agent.cluster.apps();

        let mut result = Ok(Requeue::After(UPKEEP_INTERVAL));
        for report in repositories.list(agent).await? {
            let Some(record) = apps.get(&report.id.app) else { continue };
            for target in history_destinations(record, &report, is_drained) {
                let catalog = repositories.catalog(&report.id).await?;
                if catalog.offered_snapshots(target, Selection::New).is_empty() {
                    continue;
                }
                let member = agent.cluster.find_member(target.to_string()).await;
                if !member.is_ok_and(|member| member.status == Status::Alive) {
                    continue;
                }

                let copied =
                    repositories.hand_over(agent, &report.id, target, Selection::New).await;
                if let Err(error) = copied {
                    result = Err(anyhow::Error::from(error).context(report.id.to_string()));
                }
            }
        }
        result
    }
}
