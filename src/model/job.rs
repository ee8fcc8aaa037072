//! Jobs: services that are meant to exit.
//!
//! The document records when each job must run and how its last run went, so that this knowledge
//! outlives the container.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::app::Revision;
use crate::identity::NodeId;
use crate::schedule::Schedule;
use crate::time::Timestamp;

/// A request for one run of a job. A later trigger replaces an earlier trigger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTrigger {
    /// When the run was requested. This time also serves as the trigger's id.
    pub at: Timestamp,
    /// The revision to run. The trigger is valid only while this revision is desired, so a rollback
    /// starts no job.
    pub revision: Revision,
    /// Whether the job's schedule created the trigger. A scheduled trigger is valid for only one
    /// minute.
    // Both flags are always written, because the document merges a new trigger into the old one key
    // by key.
    #[serde(default)]
    pub is_scheduled: bool,
    /// Whether this trigger replaces a scheduled trigger whose run never began.
    #[serde(default)]
    pub follows_miss: bool,
}

impl JobTrigger {
    /// Returns a new trigger if a job with `schedule` is due at `now`, or `None` if it is not due
    /// or already triggered.
    ///
    /// `previous` is the job's stored trigger, which the new trigger replaces. `last_run_trigger`
    /// is the [`JobRun::trigger`] of the job's last run.
    pub fn next_scheduled(
        schedule: &Schedule,
        now: Timestamp,
        revision: &Revision,
        previous: Option<&Self>,
        last_run_trigger: Option<Timestamp>,
    ) -> Option<Self> {
        let waiting =
            previous.filter(|trigger| trigger.is_scheduled && last_run_trigger != Some(trigger.at));

        // A deploy has finished within the minute of a run that had to wait for that deploy.
        if let Some(waiting) = waiting
            && waiting.revision != *revision
            && schedule.due_minute(now, None) == Some(waiting.at)
        {
            return Some(Self { revision: revision.clone(), ..waiting.clone() });
        }

        // `raptor service stop` deletes the trigger, so the last run may be the only record of this
        // minute.
        let last = previous.map(|trigger| trigger.at).or(last_run_trigger);
        Some(Self {
            at: schedule.due_minute(now, last)?,
            revision: revision.clone(),
            is_scheduled: true,
            follows_miss: waiting.is_some(),
        })
    }

    /// Returns whether this trigger applies to `revision` and no run has started for it yet.
    /// `last_run_trigger` is the [`JobRun::trigger`] of the job's last run.
    pub fn awaits_run(&self, revision: &Revision, last_run_trigger: Option<Timestamp>) -> bool {
        self.revision == *revision && last_run_trigger != Some(self.at)
    }
}

/// The last run of one replica of a job. The record is written before the task starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    /// The [`JobTrigger::at`] of the trigger that started this run. `None` if the service was not
    /// known to be a job.
    pub trigger: Option<Timestamp>,
    /// The member that runs the task.
    pub node: NodeId,
    /// The progress or the outcome of the run.
    pub state: JobState,
}

/// The last run of one replica that each coordinator has recorded. The two sides of a network
/// partition have different coordinators, so they do not overwrite each other's runs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordedRuns(BTreeMap<NodeId, RecordedRun>);

/// One coordinator's entry in [`RecordedRuns`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedRun {
    /// A Lamport clock that orders the entries. It is greater than the `serial` of every entry that
    /// the coordinator knew when it wrote this entry.
    serial: u64,
    run: JobRun,
    /// Whether `run` is a retry: it has not finished yet, and the job's last finished run has
    /// failed. A new run replaces the entry of the failed run, so only this flag shows that the
    /// failure is not resolved yet.
    #[serde(default)]
    follows_failure: bool,
}

impl RecordedRuns {
    /// Returns a run that `trigger` has started, preferably a successful run. Without such a run,
    /// returns the latest run.
    pub fn for_trigger_or_latest(&self, trigger: Option<&JobTrigger>) -> Option<JobRun> {
        let rank = |RecordedRun { serial, run, .. }: &RecordedRun| {
            let is_triggered = trigger.is_some_and(|trigger| run.trigger == Some(trigger.at));
            (is_triggered, is_triggered && run.state == JobState::Succeeded, *serial)
        };
        Some(self.0.values().copied().max_by_key(rank)?.run)
    }

    /// Returns the most recently recorded run, or `None` if the job has never run.
    pub fn latest(&self) -> Option<JobRun> {
        self.for_trigger_or_latest(None)
    }

    /// Returns the entry to store so that `run` becomes the latest run.
    pub fn next_entry(&self, run: JobRun) -> RecordedRun {
        let latest = self.0.values().map(|entry| entry.serial).max().unwrap_or(0);
        let has_failed = self.latest().is_some_and(|run| run.state == JobState::Failed);
        let follows_failure = run.state.is_active() && (has_failed || self.is_retry());
        RecordedRun { serial: latest.saturating_add(1), run, follows_failure }
    }

    /// Returns whether the latest run is a retry: it has not finished yet, and the last finished
    /// run has failed.
    pub fn is_retry(&self) -> bool {
        self.0.values().max_by_key(|entry| entry.serial).is_some_and(|entry| entry.follows_failure)
    }
}

/// The progress or the outcome of one run of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// The job's process has not started yet.
    Pending,
    /// The job's process is running.
    Running,
    /// The job has exited with status 0.
    Succeeded,
    /// The job has finished without success.
    Failed,
    /// A user has stopped the run, or has given up waiting for its outcome.
    Stopped,
    /// The run has started, but no member saw it finish.
    Unknown,
}

impl JobState {
    /// Returns whether the run is pending or running.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Pending | Self::Running)
    }

    /// Returns the name of the state as commands print it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
            Self::Unknown => "unknown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::testing::key;

    /// Returns the next trigger of a job that runs every minute.
    fn next(
        seconds: u64,
        revision: &str,
        previous: Option<&JobTrigger>,
        last_run_trigger: Option<Timestamp>,
    ) -> Option<JobTrigger> {
        let schedule = Schedule { cron: "* * * * *".to_owned(), timezone: None };
        let now = Timestamp::from_millis(seconds * 1000);
        JobTrigger::next_scheduled(&schedule, now, &revision.into(), previous, last_run_trigger)
    }

    #[test]
    fn scheduled_trigger_knows_that_the_previous_run_never_began() {
        let first = next(0, "a", None, None).unwrap();
        assert!(!first.follows_miss);
        assert!(!next(60, "a", Some(&first), Some(first.at)).unwrap().follows_miss);
        assert!(next(60, "a", Some(&first), None).unwrap().follows_miss);
        assert!(next(60, "b", Some(&first), None).unwrap().follows_miss);
    }

    #[test]
    fn deploy_or_rollback_within_the_minute_neither_drops_nor_repeats_a_scheduled_run() {
        let first = next(0, "a", None, None).unwrap();
        assert_eq!(next(30, "a", Some(&first), None), None);
        assert!(next(30, "b", Some(&first), None).unwrap().awaits_run(&"b".into(), None));

        assert_eq!(next(30, "b", Some(&first), Some(first.at)), None);
        assert_eq!(next(30, "b", None, Some(first.at)), None);
    }

    #[test]
    fn failure_is_remembered_until_the_next_run_has_finished() {
        use JobState::{Failed, Pending, Running, Succeeded};

        let node = key(1).node_id();
        let mut runs = RecordedRuns::default();
        let retries = [Running, Failed, Pending, Running, Succeeded, Running].map(|state| {
            let entry = runs.next_entry(JobRun { trigger: None, node, state });
            runs.0.insert(node, entry);
            runs.is_retry()
        });
        assert_eq!(retries, [false, false, true, true, false, false]);
    }
}
