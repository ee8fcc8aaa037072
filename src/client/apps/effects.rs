//! Tracks the side effects of a deploy, as far as the waiting command can see them: downtime, and
//! tasks that may have written data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{Revision, ServiceName};
use raptor_planner::services::status::{AppStatus, ServiceKind, TaskReport};
use tokio::time::Instant;

/// The downtime and the possible writes that were observed during a deploy.
#[derive(Debug, Default)]
pub struct ObservedEffects {
    /// When each service lost its last ready task, or `None` while it has a ready task. A service
    /// gets an entry once it is seen with a ready task or a task of an older revision.
    down_since: BTreeMap<ServiceName, Option<Instant>>,
    /// The accumulated time without a ready task, keyed by service name.
    downtime: BTreeMap<ServiceName, Duration>,
    writers: BTreeSet<ServiceName>,
}

impl ObservedEffects {
    /// Records the `status` of the app at the time `now`, during the deploy of `revision`.
    pub fn observe(&mut self, now: Instant, status: &AppStatus, revision: &Revision) {
        for service in &status.services {
            let name = &service.service;
            let has_run =
                |task: &TaskReport| task.revision == *revision && task.started_at.is_some();
            if (service.kind == ServiceKind::Pinned || service.job.is_some())
                && service.tasks.iter().any(has_run)
            {
                self.writers.insert(name.clone());
            }
            if service.job.is_some() || !service.wants_tasks() {
                continue;
            }
            // The first status may already show the old task shutting down.
            let is_old = |task: &TaskReport| task.revision != *revision;
            let is_up = service.serving_count() > 0;
            if !is_up && !self.down_since.contains_key(name) && !service.tasks.iter().any(is_old) {
                continue;
            }

            let down_now = if is_up { None } else { Some(now) };
            if let Some(Some(since)) = self.down_since.insert(name.clone(), down_now) {
                *self.downtime.entry(name.clone()).or_default() += now - since;
            }
        }
    }

    pub fn downtime_seconds(&self) -> BTreeMap<ServiceName, f64> {
        self.downtime.iter().map(|(name, time)| (name.clone(), time.as_secs_f64())).collect()
    }

    /// Returns the jobs and stateful services that have started a task of the new revision.
    pub fn possible_data_writers(&self) -> Vec<ServiceName> {
        self.writers.iter().cloned().collect()
    }
}
