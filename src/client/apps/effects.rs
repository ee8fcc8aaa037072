//! What a deploy has done to the app on its way, as far as the command that watched it saw.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::{AppStatus, ServiceKind, TaskReport};
use raptor_model::Revision;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub struct Effects {
    /// The services that have had a ready task, each with the time since when it has none.
    down_since: BTreeMap<String, Option<Instant>>,
    downtime: BTreeMap<String, Duration>,
    writers: BTreeSet<String>,
}

impl Effects {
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
            // The first state may already show the old task on its way out.
            let is_old = |task: &TaskReport| task.revision != *revision;
            let is_up = service.serving_count() > 0;
            if !is_up && !self.down_since.contains_key(name) && !service.tasks.iter().any(is_old) {
                continue;
            }
            if let Some(Some(since)) = self.down_since.insert(name.clone(), (!is_up).then_some(now))
            {
                *self.downtime.entry(name.clone()).or_default() += now - since;
            }
        }
    }

    pub fn downtime_seconds(&self) -> BTreeMap<String, f64> {
        self.downtime.iter().map(|(name, time)| (name.clone(), time.as_secs_f64())).collect()
    }

    /// The jobs, and the services with data, that have run in the new revision.
    pub fn writers(&self) -> Vec<String> {
        self.writers.iter().cloned().collect()
    }
}
