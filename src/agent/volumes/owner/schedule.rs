//! Takes the regular snapshots of the volumes that this member owns.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use raptor_model::snapshot::{OmissionReason, OwnerReplicationReport};
use raptor_model::time::backoff;
use raptor_model::{AppName, AppRecord, AppRecords, NodeId};
use raptor_planner::services::replication::{
    VolumeGroup, current_epoch, first_copy_size_max, volume_group,
};
use raptor_sys::clock::wall_clock;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::volumes::omissions::Omissions;
use crate::volumes::owner::{SnapshotPlan, standbys};
use crate::volumes::restore::staging::{remove_staged_volumes, staged_list_path};
use crate::volumes::session::resume_writers;
use crate::volumes::{VolumeContext, forks, run_blocking_io};

/// The delay of the first snapshot after a deploy, a restore or the agent's start, which lets the
/// tasks settle.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// The delay after the first failed snapshot. It doubles with each failure, up to the snapshot
/// interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How many snapshots in a row must fail before the error is reported. A single failure is usually
/// caused by a task that has restarted.
const FAILURES_BEFORE_REPORT: u32 = 2;

/// Cleans up after the previous agent, and then takes snapshots for as long as the agent runs.
pub(crate) async fn run(agent: &VolumeContext) {
    join_all(apps_with_scratch(agent).iter().map(|app| resume_writers(agent, app))).await;
    agent.cluster.view().wait_for(|view| view.has_document).await;

    let cleanups = apps_with_scratch(agent)
        .into_iter()
        .map(|app| remove_staged_volumes(agent.clone(), app).boxed());
    let scheduler = SnapshotScheduler {
        agent: agent.clone(),
        schedules: BTreeMap::new(),
        tasks: cleanups.collect(),
    };
    agent.driver.run(scheduler).await;
}

/// Returns the apps that have a scratch directory on this member.
fn apps_with_scratch(agent: &VolumeContext) -> Vec<AppName> {
    let entries = fs::read_dir(agent.copies.scratch(&"".into())).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned().into()).collect()
}

/// Runs a [`AppSnapshotSchedule`] for each app that has or has had data here.
struct SnapshotScheduler {
    agent: VolumeContext,
    /// The task of each app's schedule.
    schedules: BTreeMap<AppName, AbortHandle>,
    tasks: JoinSet<()>,
}

impl Controller for SnapshotScheduler {
    const NAME: &'static str = "snapshots";
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, apps: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let me = agent.cluster.me();
        let is_concerned = |app: &AppName| {
            apps.get(app).is_some_and(|record| {
                record.owners.values().any(|node| *node == me)
                    || !forks::own_leftovers(app, record, me).is_empty()
            })
        };
        while self.tasks.try_join_next().is_some() {}
        for (app, schedule) in self.schedules.extract_if(.., |app, _| !is_concerned(app)) {
            schedule.abort();
            agent.tasks.copies.send_modify(|report| drop(report.owned.remove(&app)));
        }
        for app in apps.keys().filter(|app| is_concerned(app)) {
            let start = || self.tasks.spawn(AppSnapshotSchedule::new(agent, app).run().boxed());
            self.schedules.entry(app.clone()).or_insert_with(start);
        }

        // Removed apps need no scratch directories.
        for app in apps_with_scratch(agent).into_iter().filter(|app| !apps.contains_key(app)) {
            // A snapshot or a restore of a kept volume may be using the directory.
            let Some(_app_lock) = agent.copies.work.try_lock(&app) else { continue };
            if staged_list_path(agent, &app).exists() {
                continue;
            }

            let scratch = agent.copies.scratch(&app);
            resume_writers(agent, &app).await;
            // If the removal fails, the next reconciliation tries again.
            let _ = run_blocking_io(move || fs::remove_dir_all(scratch)).await;
        }
        Ok(Requeue::OnChange)
    }
}

/// The facts on which an app's snapshot schedule is based. When one of them changes, a snapshot is
/// due soon.
#[derive(PartialEq)]
struct ScheduleBasis {
    /// The name and the epoch of each volume.
    epochs: Vec<(String, u64)>,
    interval: Duration,
    has_been_ready: bool,
    /// The number of volumes whose first copy needs no consent, whatever their size.
    unlimited: usize,
}

/// The next attempt at a snapshot.
#[derive(Clone, Copy)]
struct NextAttempt {
    due_at: Instant,
    /// How many attempts in a row have failed.
    failures: u32,
}

impl NextAttempt {
    /// Returns an attempt that is due at `due_at` and follows no failure.
    fn at(due_at: Instant) -> Self {
        Self { due_at, failures: 0 }
    }

    /// Returns the attempt after a failure that followed `failures` earlier failures. The delay
    /// grows up to `delay_max`.
    fn retry(failures: u32, delay_max: Duration) -> Self {
        Self {
            due_at: Instant::now() + backoff(RETRY_INTERVAL, delay_max, failures),
            failures: failures + 1,
        }
    }
}

/// Takes the scheduled snapshots of one app's volumes on this member, and saves the forks of its
/// old volumes.
struct AppSnapshotSchedule {
    agent: VolumeContext,
    app: AppName,
    report: OwnerReplicationReport,
    omissions: Omissions,
    /// The next snapshot for each standby.
    due: BTreeMap<NodeId, NextAttempt>,
    /// The facts from which `due` was computed, or `None` if it must be computed again.
    basis: Option<ScheduleBasis>,
    /// The next attempt to save a fork, which is delayed after a failure.
    fork_due: NextAttempt,
}

impl AppSnapshotSchedule {
    fn new(agent: &VolumeContext, app: &AppName) -> Self {
        Self {
            agent: agent.clone(),
            app: app.to_owned(),
            report: OwnerReplicationReport::default(),
            omissions: Omissions::default(),
            due: BTreeMap::new(),
            basis: None,
            fork_due: NextAttempt::at(Instant::now()),
        }
    }

    async fn run(mut self) {
        let agent = self.agent.clone();
        let view = agent.cluster.view();
        let mut restored = agent.copies.restored.subscribe();
        loop {
            let apps = view.apps();
            let record = apps.get(&self.app).cloned().unwrap_or_default();
            let group = volume_group(&self.app, &record, agent.cluster.me());
            self.plan(&record, group.as_ref());
            let has_fork = self.save_forks(&record).await;
            self.publish();

            let next = self.due.iter().map(|(node, attempt)| (attempt.due_at, *node)).min();
            let app = self.app.clone();
            let is_restored = async {
                while restored.changed().await.is_ok() && *restored.borrow_and_update() != app {}
            };
            if let Some((due_at, standby)) = next
                && due_at <= Instant::now()
                && let Some(group) = group
            {
                let is_standby = |apps: &AppRecords| {
                    apps.get(&app).is_some_and(|record| standbys(&agent, record).contains(&standby))
                };
                tokio::select! {
                    () = self.copy(&record, &group, standby) => {}
                    () = is_restored => self.basis = None,
                    () = view.wait_for_apps(|apps| !is_standby(apps)) => {}
                }
                continue;
            }

            let mut wake = next.map(|(due_at, _)| due_at);
            if has_fork {
                let fork_due_at = self.fork_due.due_at;
                wake = Some(wake.map_or(fork_due_at, |due_at| due_at.min(fork_due_at)));
            }
            let change = async {
                tokio::select! {
                    () = view.apps_changed(&apps) => {}
                    () = is_restored => self.basis = None,
                }
            };
            let _ = timeout_at(wake.unwrap_or(Instant::now() + Duration::from_secs(3600)), change)
                .await;
        }
    }

    /// Schedules a snapshot for each new standby, and forgets former standbys. `group` is `None` if
    /// this member has no volumes of the app that are copied.
    fn plan(&mut self, record: &AppRecord, group: Option<&VolumeGroup>) {
        let standbys = if group.is_some() { standbys(&self.agent, record) } else { Vec::new() };
        self.due.retain(|node, _| standbys.contains(node));
        self.report.errors.retain(|node, _| standbys.contains(node));
        self.report.copied_at.retain(|node, _| standbys.contains(node));
        self.report.since.retain(|node, _| standbys.contains(node));

        let Some(group) = group else { return };
        let basis = Some(ScheduleBasis {
            epochs: group
                .volumes
                .iter()
                .map(|volume| (volume.name.clone(), current_epoch(record, volume)))
                .collect(),
            interval: group.interval(),
            has_been_ready: record.last_good.is_some(),
            unlimited: group
                .volumes
                .iter()
                .filter(|volume| first_copy_size_max(record, volume).is_none())
                .count(),
        });
        if self.basis != basis {
            self.basis = basis;
            self.due.clear();
        }

        // An app that has never been ready waits longer, because a half-initialised database cannot
        // start from a copy.
        let delay = if record.last_good.is_some() { FIRST_DELAY } else { group.interval() };
        for standby in standbys {
            self.report.since.entry(standby).or_insert_with(wall_clock);
            self.due.entry(standby).or_insert_with(|| NextAttempt::at(Instant::now() + delay));
        }
    }

    fn publish(&self) {
        self.agent.tasks.copies.send_if_modified(|all| {
            all.owned.insert(self.app.clone(), self.report.clone()).as_ref() != Some(&self.report)
        });
    }

    /// Takes a scheduled snapshot for `standby`, updates the report, and schedules the next
    /// snapshot.
    async fn copy(&mut self, record: &AppRecord, group: &VolumeGroup, standby: NodeId) {
        let copies = &self.agent.copies;
        let _turn = (copies.copiers.acquire().await, copies.work.lock(&self.app).await);
        let plan = SnapshotPlan {
            pause_max: group.max_pause(),
            ..SnapshotPlan::new(&self.app, record, &group.volumes)
        };

        // The snapshot of a recovered volume may take minutes. `status` must not advise another
        // recovery meanwhile.
        if self.report.left_out.values().any(|reason| *reason == OmissionReason::Missing)
            && let Ok((_, left_out)) = plan.partition_copyable_volumes(&self.agent).await
        {
            self.report.left_out.retain(|name, reason| {
                *reason != OmissionReason::Missing || left_out.contains_key(name)
            });
            self.publish();
        }

        let started = Instant::now();
        let interval = group.interval();
        let due = match plan.take(&self.agent, standby).await {
            Ok(round) => {
                let report = &mut self.report;
                report.errors.remove(&standby);
                if let Some(age) = round.age_of_whole_copy() {
                    report.copied_at.insert(standby, wall_clock().before(age));
                }
                report.pause_ms = round.pause_ms;
                report.sent_bytes_per_day = round.sent_bytes_per_day;
                self.omissions.record(report, standby, round.left_out, wall_clock());

                // A missing volume is looked for more often, so that `status` soon shows when it is
                // back.
                let is_awaited = |reason: &OmissionReason| {
                    matches!(
                        reason,
                        OmissionReason::NotCreated
                            | OmissionReason::Missing
                            | OmissionReason::PathMissing
                    )
                };
                let wait = if report.left_out.values().any(is_awaited) {
                    interval.min(6 * RETRY_INTERVAL)
                } else {
                    interval
                };
                // A slow link gets a rest between two uploads.
                NextAttempt::at((started + wait).max(Instant::now() + wait / 10))
            }
            Err(error) => {
                tracing::warn!(app = self.app.as_str(), %error, "a snapshot has failed");
                if let Ok((_, left_out)) = plan.partition_copyable_volumes(&self.agent).await {
                    self.report.left_out.retain(|_, reason| *reason == OmissionReason::TooLarge);
                    self.report.left_out.extend(left_out);
                }

                let failures = self.due.get(&standby).map_or(0, |attempt| attempt.failures);
                if failures + 1 >= FAILURES_BEFORE_REPORT {
                    self.report.errors.insert(standby, error.to_string());
                }
                NextAttempt::retry(failures, interval)
            }
        };
        self.due.insert(standby, due);
    }

    /// Checks this member's old volumes of the app if that is due, and saves a fork if they have
    /// newer writes. Returns `true` if the check has failed or was postponed, and must be tried
    /// again.
    async fn save_forks(&mut self, record: &AppRecord) -> bool {
        let has_leftovers =
            !forks::own_leftovers(&self.app, record, self.agent.cluster.me()).is_empty();
        if !has_leftovers {
            self.report.fork_error = None;
        }
        if !has_leftovers || Instant::now() < self.fork_due.due_at {
            return has_leftovers;
        }

        match forks::check_leftovers(&self.agent, &self.app, record).await {
            Ok(checks) => {
                self.report.fork_checks = checks;
                self.report.fork_error = None;
                self.fork_due = NextAttempt::at(Instant::now());
                false
            }
            Err(error) => {
                self.report.fork_error = Some(error.to_string());
                self.fork_due = NextAttempt::retry(self.fork_due.failures, 60 * RETRY_INTERVAL);
                true
            }
        }
    }
}
