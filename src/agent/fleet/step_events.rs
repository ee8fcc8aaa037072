//! Decides what the journal and `raptor status` say about the steps of the fleet controller.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{EventDetail, EventKind, MachineRecord, Moment, NewEvent, RequestId};
use raptor_planner::machines::{FleetPlan, FleetStep, FleetView, OperationId, StepOutcome};
use raptor_planner::problems::faults::Fault;

/// The minimum interval between two journal events about a step that keeps failing.
const FAILURE_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// The number of consecutive failures after which a step is reported as a problem.
const FAILURE_THRESHOLD: u32 = 3;
/// How long consecutive failures are remembered if the step is not tried again.
const STREAK_TTL: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StepKind {
    Create,
    /// Sets up a machine that has been created.
    Enter,
    CheckDisk,
    Evict,
    Destroy,
    /// Destroys the remains of a machine whose creation has failed.
    CleanUp,
}

impl StepKind {
    /// Returns the verb for this step in a message such as "could not create web-1".
    fn verb(self) -> &'static str {
        match self {
            Self::Create | Self::Enter => "create",
            Self::CheckDisk => "remove",
            Self::Evict => "evict",
            Self::Destroy | Self::CleanUp => "destroy",
        }
    }

    /// Returns the verb for a message such as "created web-1", or `None` if success is not recorded
    /// in the journal.
    fn past_tense(self) -> Option<&'static str> {
        match self {
            Self::Enter => Some("created"),
            Self::Evict => Some("evicted"),
            Self::Destroy => Some("destroyed"),
            Self::Create | Self::CheckDisk | Self::CleanUp => None,
        }
    }

    /// Returns the event detail that triggers a notification when the step succeeds, or `None` if
    /// there is none.
    fn detail(self) -> Option<EventDetail> {
        match self {
            Self::Enter => Some(EventDetail::MachineCreated),
            Self::Destroy => Some(EventDetail::MachineDestroyed),
            Self::Create | Self::CheckDisk | Self::Evict | Self::CleanUp => None,
        }
    }
}

#[derive(Debug)]
struct StepSummary {
    machine: String,
    compute_type: String,
    kind: StepKind,
    /// The text after the machine's name in an event: its compute type, its rule and the reason for
    /// its removal.
    details: String,
    /// The machine that the step removes, if that machine has a record in the document.
    removes: Option<RequestId>,
}

/// The consecutive failures of one kind of step. All fields except `count` describe the last
/// failure.
#[derive(Debug)]
struct FailureStreak {
    count: u32,
    at: Moment,
    reason: String,
    removes: Option<RequestId>,
}

/// Turns the outcomes of fleet steps into journal events, and detects steps that keep failing.
#[derive(Debug, Default)]
pub(crate) struct StepEvents {
    running: BTreeMap<OperationId, StepSummary>,
    /// When a failure was last written to the journal, keyed by verb and compute type. The
    /// machine's name is not part of the key, because it may differ between attempts.
    failures: BTreeMap<(&'static str, String), Moment>,
    /// The consecutive failures of each kind of step, for each compute type.
    streaks: BTreeMap<(StepKind, String), FailureStreak>,
}

impl StepEvents {
    /// Notes a step, unless a command waits for it. That command reports the outcome itself.
    pub(crate) fn record_start(&mut self, id: OperationId, step: &FleetStep, view: &FleetView) {
        if !view.is_awaited_by_command(step)
            && let Some(summary) = summarise(step, view)
        {
            self.running.insert(id, summary);
        }
    }

    /// Records the outcome of a step, and returns the event for the journal, if any. `was_needless`
    /// is `true` if the machine or member that the step should remove was already gone.
    pub(crate) fn record_outcome(
        &mut self,
        now: Moment,
        id: OperationId,
        outcome: &StepOutcome,
        was_needless: bool,
    ) -> Option<NewEvent> {
        let StepSummary { machine, compute_type, kind, details, removes } =
            self.running.remove(&id)?;
        self.streaks.retain(|_, streak| now.since(streak.at) < STREAK_TTL);
        let step = (kind, compute_type.clone());
        let count = self.streaks.remove(&step).map_or(1, |streak| streak.count.saturating_add(1));
        let StepOutcome::Failed(error) = outcome else {
            if was_needless {
                return None;
            }
            let text = format!("{} {machine}{details}", kind.past_tense()?);
            return Some(NewEvent { detail: kind.detail(), ..machine_event(machine, text) });
        };

        self.streaks.insert(step, FailureStreak { count, at: now, reason: error.clone(), removes });
        self.failures.retain(|_, written| now.since(*written) < FAILURE_INTERVAL);
        let verb = kind.verb();
        let key = (verb, compute_type);
        if self.failures.contains_key(&key) {
            return None;
        }
        self.failures.insert(key, now);
        let text = format!("could not {verb} {machine}{details}");
        Some(NewEvent { error: Some(error.clone()), ..machine_event(machine, text) })
    }

    /// Forgets the failures of steps that are no longer needed. Their remedies could do harm, such
    /// as destroying a machine that has come back.
    pub(crate) fn forget_obsolete(&mut self, view: &FleetView, plan: &FleetPlan) {
        let lacks_machine =
            plan.rules.iter().any(|rule| rule.alive < rule.min || rule.stand_ins > 0);
        let must_go = |id: RequestId| {
            view.machines.get(&id).is_some_and(|machine| {
                machine.lifecycle.pending_removal().is_some() || view.tombstones.contains_key(&id)
            })
        };

        self.streaks.retain(|(kind, _), streak| match kind {
            StepKind::Create | StepKind::Enter => lacks_machine,
            _ => streak.removes.is_none_or(must_go),
        });
    }

    /// Returns a fault for the first step that keeps failing, if there is one.
    pub(crate) fn repeated_failure_fault(&self, now: Moment) -> Option<Fault> {
        let ((kind, compute_type), streak) = self.streaks.iter().find(|(_, streak)| {
            streak.count >= FAILURE_THRESHOLD && now.since(streak.at) < STREAK_TTL
        })?;
        Some(Fault::FleetStepFails {
            action: kind.verb().to_owned(),
            compute_type: compute_type.clone(),
            cause: streak.reason.clone(),
        })
    }
}

/// Builds an event about a machine. The ID is left empty, because the journal assigns it.
fn machine_event(machine: String, text: String) -> NewEvent {
    NewEvent::new(String::new(), EventKind::Machine, machine, text)
}

fn summarise_record(
    record: &MachineRecord,
    kind: StepKind,
    removes: Option<RequestId>,
) -> StepSummary {
    let compute_type = record.compute_type.clone();
    let lifecycle = &record.lifecycle;
    let rule = lifecycle.rule.as_ref().map_or_default(|rule| format!(", rule {rule}"));
    let reason = lifecycle.pending_removal().map_or_default(|mark| format!(": {}", mark.reason));
    let details = format!(" ({compute_type}{rule}){reason}");
    StepSummary { machine: record.name.to_string(), compute_type, kind, details, removes }
}

/// Describes a step for the journal. Returns `None` if the step is not recorded there.
fn summarise(step: &FleetStep, view: &FleetView) -> Option<StepSummary> {
    let unrecorded = |machine: String, compute_type: &str, kind| StepSummary {
        machine,
        compute_type: compute_type.to_owned(),
        kind,
        details: format!(" ({compute_type})"),
        removes: None,
    };
    Some(match step {
        FleetStep::Create { record, .. } => summarise_record(record, StepKind::Create, None),
        FleetStep::Enter { record, .. } => summarise_record(record, StepKind::Enter, None),
        FleetStep::CheckDisk { record, request_id, .. } => {
            summarise_record(record, StepKind::CheckDisk, Some(*request_id))
        }
        FleetStep::Evict { node, .. } => {
            let member = view.members.get(node)?;
            match view.machines.iter().find(|(_, record)| record.node == Some(*node)) {
                Some((request_id, record)) => {
                    summarise_record(record, StepKind::Evict, Some(*request_id))
                }
                None => unrecorded(member.name.to_string(), &member.compute_type, StepKind::Evict),
            }
        }
        FleetStep::Destroy { request_id, compute_type, .. } => {
            let Some(record) = view.machines.get(request_id) else {
                let name =
                    view.tombstones.get(request_id).map(|tombstone| tombstone.name.to_string());
                let name = name.unwrap_or_else(|| request_id.to_string());
                return Some(unrecorded(name, compute_type, StepKind::Destroy));
            };
            let has_existed = record.node.is_some()
                || record.lifecycle.pending_removal().is_some_and(|mark| !mark.failed);
            let kind = if has_existed { StepKind::Destroy } else { StepKind::CleanUp };
            summarise_record(record, kind, Some(*request_id))
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(events: &mut StepEvents, minute: u64, outcome: &StepOutcome) -> Option<NewEvent> {
        let machine = format!("web-{minute}");
        let compute_type = "hetzner".to_owned();
        let kind = StepKind::Enter;
        events.running.insert(
            1,
            StepSummary { machine, compute_type, kind, details: String::new(), removes: None },
        );
        events.record_outcome(Moment::at(Duration::from_secs(minute * 60)), 1, outcome, false)
    }

    #[test]
    fn step_that_keeps_failing_is_written_once_in_a_while_and_each_success_at_once() {
        let mut events = StepEvents::default();
        let failed = StepOutcome::Failed("no quota".to_owned());
        let written: Vec<NewEvent> =
            (0..20).filter_map(|minute| finish(&mut events, minute, &failed)).collect();
        let texts: Vec<&str> = written.iter().map(|event| event.text.as_str()).collect();
        assert_eq!(texts, ["could not create web-0", "could not create web-15"]);
        assert_eq!(written[0].error.as_deref(), Some("no quota"));
        let at = |minute: u64| Moment::at(Duration::from_secs(minute * 60));
        let failing = "every attempt to create a machine of compute type hetzner fails: no quota";
        assert_eq!(events.repeated_failure_fault(at(20)).unwrap().to_string(), failing);
        assert_eq!(events.repeated_failure_fault(at(30)), None);
        let done = finish(&mut events, 20, &StepOutcome::Done);
        assert_eq!(events.repeated_failure_fault(at(20)), None);
        let created = machine_event("web-20".to_owned(), "created web-20".to_owned());
        assert_eq!(done, Some(NewEvent { detail: Some(EventDetail::MachineCreated), ..created }));
    }
}
