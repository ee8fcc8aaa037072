//! Keeps the newest snapshot unpacked on the member to which an app would fail over. A failover or a
//! move then applies at most one difference to those staged volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_api::AgentError;
use raptor_model::display::format_bytes;
use raptor_model::snapshot::{MemberReplicationReport, RepositoryId};
use raptor_model::time::backoff;
use raptor_model::{AppName, AppRecords};
use raptor_planner::services::failover::warm::{
    WarmCopy, WarmVolume, owners_protected_by, warm_copies,
};
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::scheduler::membership::ClusterMember;
use crate::volumes::VolumeContext;
use crate::volumes::local::OwnVolumes;
use crate::volumes::rejection::check_accepts_data;
use crate::volumes::restore::staging::{StagedVolumes, is_move_staged, remove_staged_volumes};
use crate::volumes::restore::{driver, shared_volumes};

/// The delay after the first failure. It doubles up to [`RETRY_INTERVAL_MAX`], because each attempt
/// may write all data again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// How often the staged volumes are checked while no snapshot arrives. A failover that was abandoned
/// has used them up, and so has `docker volume prune`.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How many attempts in a row must fail before the error is reported.
const FAILURES_BEFORE_REPORT: u32 = 2;

/// Runs [`keep_warm`] for each app that would fail over to this member.
pub(crate) struct WarmStandbys {
    agent: VolumeContext,
    running: BTreeMap<AppName, AbortHandle>,
    tasks: JoinSet<()>,
}

impl WarmStandbys {
    pub(crate) fn new(agent: &VolumeContext) -> Self {
        Self { agent: agent.clone(), running: BTreeMap::new(), tasks: JoinSet::new() }
    }
}

impl Controller for WarmStandbys {
    const NAME: &'static str = "warm-standbys";
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, apps: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let is_standby = |app: &AppName| {
            let record = apps.get(app);
            record.is_some_and(|record| owners_protected_by(record, agent.cluster.me()).count() > 0)
        };

        while self.tasks.try_join_next().is_some() {}
        for (app, task) in self.running.extract_if(.., |app, _| !is_standby(app)) {
            task.abort();
            report(agent, &app, BTreeMap::new());
            self.tasks.spawn(remove_staged_volumes(agent.clone(), app).boxed());
        }
        for app in apps.keys().filter(|app| is_standby(app)) {
            let start = || self.tasks.spawn(keep_warm(agent.clone(), app.clone()).boxed());
            self.running.entry(app.clone()).or_insert_with(start);
        }
        Ok(Requeue::OnChange)
    }
}

/// Replaces the reasons why this member has no unpacked copies of `app`.
fn report(agent: &VolumeContext, app: &AppName, errors: BTreeMap<RepositoryId, String>) {
    agent.tasks.copies.send_if_modified(|report| {
        let before = report.cold_standbys.clone();
        report.cold_standbys.retain(|id, _| id.app != *app);
        report.cold_standbys.extend(errors);
        report.cold_standbys != before
    });
}

/// Unpacks each new snapshot of `app`, until the task is aborted.
async fn keep_warm(agent: VolumeContext, app: AppName) {
    let mut reports = agent.tasks.copies.subscribe();
    let wanted_for = |own: &MemberReplicationReport| {
        let record = agent.cluster.apps().get(&app).cloned().unwrap_or_default();
        (warm_copies(&app, &record, agent.cluster.me(), &own.repositories), own.is_short_of_room)
    };

    let mut failures = 0;
    loop {
        let wanted = wanted_for(&reports.borrow_and_update());
        let (copies, is_short_of_room) = &wanted;
        let errors = update(&agent, &app, copies, *is_short_of_room).await;
        if errors.is_empty() {
            failures = 0;
            report(&agent, &app, errors);
            let change = reports.wait_for(|own| wanted_for(own) != wanted).map(drop);
            let _ = timeout_at(Instant::now() + CHECK_INTERVAL, change).await;
            continue;
        }

        tracing::warn!(app = app.as_str(), ?errors, "a snapshot could not be unpacked in advance");
        if failures + 1 >= FAILURES_BEFORE_REPORT {
            report(&agent, &app, errors);
        }
        sleep(backoff(RETRY_INTERVAL, RETRY_INTERVAL_MAX, failures)).await;
        failures += 1;
    }
}

/// Brings the staged volumes of `app` up to date, and returns the error for each owner that failed.
async fn update(
    agent: &VolumeContext,
    app: &AppName,
    copies: &[WarmCopy],
    is_short_of_room: bool,
) -> BTreeMap<RepositoryId, String> {
    let _app_lock = agent.copies.work.lock(app).await;
    // The staged volumes of a move are newer than any snapshot.
    if is_move_staged(agent, app) || check_accepts_data(agent).is_err() {
        return BTreeMap::new();
    }

    let own = OwnVolumes::of(agent);
    let mut staged = StagedVolumes::read(agent, &own, app).await;
    // New snapshots matter more than a fast failover.
    if is_short_of_room {
        staged.remove_unless(|_| false).await;
        let error = |copy: &WarmCopy| (copy.id.clone(), "its disk is nearly full".to_owned());
        return copies.iter().map(error).collect();
    }

    let mut errors = BTreeMap::new();
    for copy in copies {
        if let Err(error) = unpack(agent, &own, &mut staged, copy).await {
            errors.insert(copy.id.clone(), error.to_string());
        }
    }
    staged.remove_unneeded().await;
    errors
}

async fn unpack(
    agent: &VolumeContext,
    own: &OwnVolumes,
    staged: &mut StagedVolumes<'_>,
    copy: &WarmCopy,
) -> Result<(), AgentError> {
    let request = RestoreSnapshots {
        node: own.me,
        app: copy.id.app.clone(),
        volumes: copy.volumes.iter().map(|volume| volume.restore.clone()).collect(),
        mode: RestoreMode::Stage,
        from: None,
    };
    let shared = shared_volumes(agent, own, &request).await?;
    let members = agent.link.membership().await?.members;
    let has_owner = members.get(&copy.id.owner).is_some_and(ClusterMember::is_reachable);

    for WarmVolume { restore: volume, size_bytes } in &copy.volumes {
        let driver = driver(volume);
        if shared.contains(&volume.name) {
            continue;
        }
        if own.are_open_to_tasks(driver) {
            let directory = own.directory.display();
            return Err(AgentError::Conflict(format!("other users can enter {directory}")));
        }

        match staged.snapshot_of(volume) {
            Some(id) if id == volume.snapshot && staged.exists(volume).await? => continue,
            Some(_) => {}
            // A failover may just have used the staged volume.
            None if !has_owner => continue,
            None => {
                if let Some(free) = own.space_for_copies(driver).await
                    && free < *size_bytes
                {
                    return Err(AgentError::Conflict(format!(
                        "{} needs {}, and {} are free",
                        volume.name,
                        format_bytes(*size_bytes),
                        format_bytes(free)
                    )));
                }
            }
        }
        staged.unpack(&request, volume, true).await?;
    }
    Ok(())
}
