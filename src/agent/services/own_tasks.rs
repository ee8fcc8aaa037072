//! The tasks of this member, as the coordinator and the API see them.

use std::collections::BTreeMap;

use raptor_api::{MemberReport, MemberTask, ReportedState, TaskReport};
use raptor_model::gateway::ListenerReport;
use raptor_model::{Moment, TaskId};
use raptor_sys::clock::wall_clock;

use crate::services::tasks::KnownTask;

/// What this member runs.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct OwnTasks {
    /// Grows with each change, also over restarts of the agent.
    pub(super) version: u64,
    pub(super) has_docker: bool,
    pub(super) tasks: BTreeMap<TaskId, KnownTask>,
    pub(super) listeners: Vec<ListenerReport>,
}

impl OwnTasks {
    /// Replaces everything. False if nothing differs.
    pub(super) fn replace(&mut self, next: Self) -> bool {
        let next = Self { version: self.version, ..next };
        let is_new = self.version == 0 || *self != next;
        if is_new {
            let version = wall_clock().as_millis().max(self.version + 1);
            *self = Self { version, ..next };
        }
        is_new
    }

    /// The report for the coordinator.
    pub(super) fn report(&self, now: Moment) -> MemberReport {
        MemberReport {
            version: self.version,
            has_docker: self.has_docker,
            architecture: architecture().to_owned(),
            memory_bytes: memory_bytes(),
            tasks: self.tasks.iter().map(|(id, task)| member_task(now, id, task)).collect(),
            listeners: self.listeners.clone(),
        }
    }
}

fn member_task(now: Moment, id: &TaskId, task: &KnownTask) -> MemberTask {
    let status = task.status.as_ref();
    MemberTask {
        report: TaskReport {
            id: id.clone(),
            node: None,
            state: ReportedState::of(task.state(now), task.traffic()),
            is_container: task.is_docker,
            revision: task.revision.clone(),
            restarts: status.map_or(0, |status| status.restarts),
            started_at: status.and_then(|status| status.started_at),
            problem: task.problem(),
        },
        fingerprint: task.fingerprint.clone(),
        condition: task.state(now),
        traffic: task.traffic(),
        failures: task.failures(),
        ports: status.into_iter().flat_map(|it| it.addresses.keys().copied()).collect(),
    }
}

/// The processor, as Docker names it.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The machine's memory; 0 if unknown.
fn memory_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kilobytes.unwrap_or_default() * 1024
}
