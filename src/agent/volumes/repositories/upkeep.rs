//! Expires, prunes and checks the snapshots in the repositories of this member.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::mem::replace;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use raptor_api::AgentError;
use raptor_api::snapshots::RepositoryCheck;
use raptor_model::snapshot::{RepositoryId, RepositoryReport};
use raptor_model::volume_history::AppVolumeHistories;
use raptor_model::{AppName, EventKind, NodeId, Purpose, Status};
use raptor_planner::services::forks::ForkSearch;
use raptor_planner::services::replication::{
    RetentionInput, is_past_grace, unreplaced_copies, volume_group,
};
use raptor_planner::services::volumes::data_name;
use raptor_snapshots::is_low_on_space;
use raptor_sys::clock::wall_clock;
use raptor_sys::sync::lock;
use tokio::time::{Instant, sleep};

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::host::copier::{CheckSnapshotsJob, PruneJob};
use crate::volumes::recovery::list_all_repositories;
use crate::volumes::repositories::catalog::{Catalog, EXPIRED_MIN, Notice};
use crate::volumes::repositories::isolation::{WorkerUpkeep, author_role};
use crate::volumes::repositories::{
    BUSY_WARNING_AFTER, Repositories, SESSION_POLL_INTERVAL, SESSION_TIMEOUT,
};
use crate::volumes::{VolumeContext, holdings, run_blocking_io, unavailable};

pub(super) const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// How long a requested check waits for the open sessions to finish.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(600);

/// How long after the last prune a repository with fewer expired snapshots is pruned.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);

const CHECK_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The shortest time between two automatic checks of a repository, however often owners report
/// damage or a check fails.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(600);

/// Performs the upkeep of one repository. A failure becomes the repository's notice, and its entry
/// in `failures`.
async fn perform_upkeep_and_report(
    agent: VolumeContext,
    repository: RepositoryId,
    failures: UpkeepFailures,
) {
    let repositories = &agent.copies.repositories;
    if let Err(error) = repositories.perform_upkeep(&agent, &repository).await {
        tracing::warn!(store = %repository, %error, "cannot maintain a snapshot repository");
        lock(&failures).insert(repository.clone(), error.to_string());
        let notice = Some(Notice::new(wall_clock(), error.to_string()));
        // If the catalog cannot be changed because it is unreadable, the report of the repositories
        // says so.
        let _ = repositories
            .change(&repository, |catalog| Ok(replace(&mut catalog.notice, notice)))
            .await;
    } else {
        lock(&failures).remove(&repository);
    }
}

/// The error of each repository whose last upkeep has failed. It is shared, because the upkeep of a
/// worker's repository may continue in the background.
type UpkeepFailures = Arc<Mutex<BTreeMap<RepositoryId, String>>>;

/// The controller that expires snapshots, and checks and prunes all repositories on this member.
pub(crate) struct RepositoryUpkeep {
    agent: VolumeContext,
    worker_upkeep: WorkerUpkeep,
    failures: UpkeepFailures,
}

impl RepositoryUpkeep {
    pub(crate) fn new(agent: &VolumeContext) -> Self {
        Self {
            agent: agent.clone(),
            worker_upkeep: WorkerUpkeep::default(),
            failures: Arc::default(),
        }
    }
}

impl Controller for RepositoryUpkeep {
    const NAME: &'static str = "snapshot-repositories";
    const BACKOFF: Backoff = Backoff::constant(UPKEEP_INTERVAL);
    type Input = BTreeMap<AppName, AppVolumeHistories>;

    fn input(view: &ClusterView) -> Self::Input {
        view.document.apps.iter().map(|(name, app)| (name.clone(), app.data.clone())).collect()
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let repositories = &agent.copies.repositories;
        repositories.publish(agent).await;

        let ids = repositories.own_ids(agent).await;
        for repository in ids.iter().flatten() {
            // A record that this version cannot read may need any snapshot.
            let apps = agent.cluster.apps();
            if apps.get(&repository.app).is_some_and(|app| app.current_specs().next().is_none()) {
                continue;
            }

            let upkeep = perform_upkeep_and_report(
                agent.clone(),
                repository.clone(),
                Arc::clone(&self.failures),
            );
            if author_role(agent, repository).may(Purpose::SendUnlimitedSnapshots) {
                upkeep.await;
            } else {
                self.worker_upkeep.start_unless_busy(repository.owner, upkeep).await;
            }
        }
        repositories.publish(agent).await;
        holdings::record_guests_and_snapshots(agent).await;

        let ids = ids.context("cannot list the snapshot repositories")?;
        lock(&self.failures).retain(|repository, _| ids.contains(repository));
        Ok(Requeue::After(UPKEEP_INTERVAL))
    }

    async fn next_event(&mut self) {
        self.agent.copies.repositories.changed.notified().await;
    }

    fn lasting_failure(&self) -> Option<String> {
        lock(&self.failures)
            .first_key_value()
            .map(|(repository, error)| format!("{repository}: {error}"))
    }
}

impl Repositories {
    /// Fails if sessions have kept [`Self::exclusive`] from succeeding for longer than `limit`. The
    /// sessions stay open, because an honest transfer over a slow link can take days.
    pub(super) fn check_upkeep_not_blocked(
        &self,
        repository: &RepositoryId,
        limit: Duration,
    ) -> Result<(), AgentError> {
        let held_for =
            lock(&self.busy_since).get(repository).map_or(Duration::ZERO, Instant::elapsed);
        if held_for <= limit {
            return Ok(());
        }
        Err(AgentError::Unavailable(format!(
            "transfers have kept the repository open for more than {} minutes, which delays its pruning, \
             checks and key changes",
            limit.as_secs() / 60
        )))
    }

    /// Checks a repository once its sessions have closed, and returns its paths and its damaged
    /// snapshots. With `only_locates`, the check is skipped.
    pub(crate) async fn check_now(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        only_locates: bool,
    ) -> Result<RepositoryCheck, AgentError> {
        if !only_locates {
            let _exclusive_lock = loop {
                if let Some(exclusive_lock) = self.exclusive(repository).await {
                    break exclusive_lock;
                }
                self.check_upkeep_not_blocked(repository, CHECK_WAIT_MAX)?;
                sleep(SESSION_POLL_INTERVAL).await;
            };
            let checked = self.check(agent, repository).await;
            self.publish(agent).await;
            self.changed.notify_one();
            checked?;
        }

        let mut snapshots = self.catalog(repository).await?.snapshots;
        snapshots.retain(|snapshot| snapshot.is_damaged);
        Ok(RepositoryCheck {
            repository: self.path(repository, "repository").display().to_string(),
            password_file: self.path(repository, "password").display().to_string(),
            damaged: snapshots
                .iter()
                .map(|snapshot| snapshot.name_or_short_id().to_owned())
                .collect(),
        })
    }

    /// Verifies the data of a repository, and marks or removes its damaged snapshots. The caller
    /// must have exclusive use of the repository.
    async fn check(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<(), AgentError> {
        let begin = |catalog: &mut Catalog| {
            catalog.checked_at = wall_clock();
            catalog.is_check_wanted = true;
            Ok(catalog.ids())
        };
        let kept = self.change(repository, begin).await?;
        let directory = self.path(repository, "repository");
        let job = CheckSnapshotsJob { password: self.password(repository).await?, directory, kept };
        let damaged =
            self.run_job(agent, repository, job).await.map_err(|error| unavailable(&error))?;

        let notice = format!("a check has found {} damaged snapshots", damaged.len());
        if !damaged.is_empty() {
            agent.journal.record_agent_action(
                EventKind::Volume,
                &repository.app,
                notice.clone(),
                None,
            );
        }

        self.change(repository, |catalog| {
            catalog.snapshots.retain_mut(|snapshot| {
                let Some(remainder) = damaged.get(&snapshot.id) else { return true };
                // A damaged snapshot stays only if the check could save a part of it under a new
                // id.
                let Some(new_id) = remainder else { return false };
                snapshot.is_damaged = true;
                snapshot.id.clone_from(new_id);
                true
            });
            catalog.expired += damaged.len() * EXPIRED_MIN;
            catalog.notice =
                if damaged.is_empty() { None } else { Some(Notice::new(wall_clock(), notice)) };
            catalog.is_check_wanted = false;
            Ok(())
        })
        .await
    }

    /// Marks a snapshot as a fork if it has writes that the current data lacks. Returns the names
    /// of the volumes whose latest copy may be in `repository` ([`RetentionInput::needed`]).
    ///
    /// Both steps use the same state of the document, so that no fork expires before it is
    /// recognised.
    async fn review(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<BTreeSet<String>, AgentError> {
        let members = agent.cluster.members().await?;
        let apps = agent.cluster.apps_with_removed();
        let Some(record) = apps.get(&repository.app) else { return Ok(BTreeSet::new()) };

        let alive = members.iter().filter(|member| member.status == Status::Alive);
        let reachable: BTreeSet<NodeId> = alive.map(|member| member.id).collect();
        let owner = members.iter().find(|member| member.id == repository.owner);
        let owner_name =
            owner.map_or_else(|| repository.owner.short(), |owner| owner.name.to_string());
        let review =
            ForkSearch { repository, owner_name: &owner_name, record, reachable: &reachable };
        let mark = |catalog: &mut Catalog| {
            Ok(review.mark_forks(&mut catalog.snapshots, &mut catalog.forked_until))
        };
        let mut needed = self.change(repository, mark).await?;

        // While an owner is unreachable, nobody knows whether its standby has a later copy.
        let stranded = record.owners.iter().filter(|(_, owner)| !reachable.contains(owner));
        needed.extend(stranded.map(|(key, _)| data_name(&repository.app, record, key)));

        if record
            .ownership
            .standbys
            .get(&repository.owner)
            .is_some_and(|standbys| standbys.contains(&agent.cluster.me()))
            && let Some(group) = volume_group(&repository.app, record, repository.owner)
        {
            needed.extend(group.volumes.into_iter().map(|volume| volume.name));
        }

        // A volume may not fit on its present standby. The other members are asked only once that
        // matters.
        let snapshots = self.catalog(repository).await?.snapshots;
        let own = RepositoryReport {
            id: repository.clone(),
            holder: agent.cluster.me(),
            snapshots,
            notice: None,
        };
        let mut unreplaced = unreplaced_copies(record, &own, &[]);
        let may_expire = own
            .snapshots
            .iter()
            .any(|snapshot| snapshot.kind.expires() && is_past_grace(snapshot, wall_clock()));
        if may_expire && !unreplaced.is_subset(&needed) {
            let known = list_all_repositories(agent).await?.repositories;
            unreplaced = unreplaced_copies(record, &own, &known);
        }
        needed.extend(unreplaced);
        Ok(needed)
    }

    /// Expires old snapshots, and then removes, checks or prunes the repository if that is due.
    async fn perform_upkeep(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<(), AgentError> {
        let needed = self.review(agent, repository).await?;
        let Some(_exclusive_lock) = self.exclusive(repository).await else {
            return self.check_upkeep_not_blocked(repository, BUSY_WARNING_AFTER);
        };

        let now = wall_clock();
        let directory = self.path(repository, "repository");
        let is_short_of_space = is_low_on_space(&directory);
        let retention = RetentionInput { now, needed };
        let catalog =
            self.change(repository, |catalog| Ok(catalog.expire(&retention).clone())).await?;
        let since_check = now.since(catalog.checked_at);
        let since_prune = now.since(catalog.pruned_at);

        if catalog.snapshots.is_empty()
            && retention.needed.is_empty()
            && since_prune > SESSION_TIMEOUT
        {
            let place = self.path(repository, "");
            let old = self.directory.join(format!(".new-{repository}"));
            let remove = move || fs::rename(place, &old).and_then(|()| fs::remove_dir_all(old));
            let removed = run_blocking_io(remove).await;
            lock(&self.shares).invalidate(repository);
            return removed;
        }

        if since_check > CHECK_INTERVAL
            || (catalog.is_check_wanted && since_check > CHECK_INTERVAL_MIN)
        {
            return self.check(agent, repository).await;
        }

        let needs_space = is_short_of_space || lock(&self.shares).has_overflowed(repository);
        // Without a snapshot, a prune would delete what an interrupted first upload continues from.
        let is_worth_it = catalog.expired >= EXPIRED_MIN
            || (catalog.expired > 0 && (since_prune > PRUNE_INTERVAL || needs_space))
            || (needs_space && since_prune > UPKEEP_INTERVAL);
        if !is_worth_it {
            return Ok(());
        }

        let password = self.password(repository).await?;
        let kept = catalog.ids();
        let job = PruneJob { password, directory, kept, has_room: !is_short_of_space };
        let pruned =
            self.run_job(agent, repository, job).await.map_err(|error| unavailable(&error));
        self.change(repository, |after| {
            after.expired = after.expired.saturating_sub(catalog.expired);
            after.pruned_at = now;
            after.is_check_wanted |= pruned.is_err();
            Ok(())
        })
        .await?;
        pruned
    }
}
