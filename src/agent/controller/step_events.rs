//! Decides what the journal and `raptor status` say about the steps of the fleet controller.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{MachineRecord, Moment, RequestId};
use raptor_planner::machines::{FleetPlan, FleetStep, FleetView, OperationId, StepOutcome};

/// A step that keeps failing is written once in this time.
const FAILURE_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// A step that has failed so often in a row is a problem, until it succeeds or is not tried for a while.
const FAILING_MIN: u32 = 3;
const FAILING_KEPT: Duration = Duration::from_secs(10 * 60);

const CREATE: &str = "create";

/// As in "could not create", and as in "created". None: its success is not worth an event.
type Verbs = (&'static str, Option<&'static str>);

#[derive(Debug)]
struct StepSummary {
    machine: String,
    compute_type: String,
    verbs: Verbs,
    /// What follows the machine's name.
    details: String,
    /// The recorded machine that the step removes.
    removes: Option<RequestId>,
}

/// The failures in a row of one kind of step. The other fields describe the last failure.
#[derive(Debug)]
struct Streak {
    count: u32,
    at: Moment,
    reason: String,
    removes: Option<RequestId>,
}

/// The subject, text and error of an event.
pub(super) type StepEvent = (String, String, Option<String>);

#[derive(Debug, Default)]
pub(super) struct StepEvents {
    running: BTreeMap<OperationId, StepSummary>,
    /// When a failure was last written, by verb and compute type: each attempt may have another name.
    failures: BTreeMap<(&'static str, String), Moment>,
    /// The consecutive failures of each kind of step, for each compute type.
    streaks: BTreeMap<(Verbs, String), Streak>,
}

impl StepEvents {
    pub(super) fn started(&mut self, id: OperationId, step: &FleetStep, view: &FleetView) {
        self.running.extend(summarise(step, view).map(|summary| (id, summary)));
    }

    /// `was_needless`: somebody else had done it before.
    pub(super) fn finished(
        &mut self,
        now: Moment,
        id: OperationId,
        outcome: &StepOutcome,
        was_needless: bool,
    ) -> Option<StepEvent> {
        let StepSummary { machine, compute_type, verbs: (verb, done), details, removes } =
            self.running.remove(&id)?;
        self.streaks.retain(|_, streak| now.since(streak.at) < FAILING_KEPT);
        let step = ((verb, done), compute_type.clone());
        let count = self.streaks.remove(&step).map_or(1, |streak| streak.count.saturating_add(1));
        let StepOutcome::Failed(why) = outcome else {
            let text = format!("{} {machine}{details}", done.filter(|_| !was_needless)?);
            return Some((machine, text, None));
        };
        self.streaks.insert(step, Streak { count, at: now, reason: why.clone(), removes });
        self.failures.retain(|_, written| now.since(*written) < FAILURE_INTERVAL);
        let key = (verb, compute_type);
        if self.failures.contains_key(&key) {
            return None;
        }
        self.failures.insert(key, now);
        let text = format!("could not {verb} {machine}{details}");
        Some((machine, text, Some(why.clone())))
    }

    /// Forgets the failures of steps that are no longer needed. Their remedies could do harm, such as destroying a
    /// machine that has come back.
    pub(super) fn forget_obsolete(&mut self, view: &FleetView, plan: &FleetPlan) {
        let lacks_machine =
            plan.rules.iter().any(|rule| rule.alive < rule.min || rule.stand_ins > 0);
        let must_go = |id: RequestId| {
            view.machines.get(&id).is_some_and(|machine| {
                machine.lifecycle.ending().is_some() || view.tombstones.contains_key(&id)
            })
        };

        self.streaks.retain(|((verb, _), _), streak| {
            if *verb == CREATE { lacks_machine } else { streak.removes.is_none_or(must_go) }
        });
    }

    /// Describes a step that keeps failing.
    pub(super) fn failing(&self, now: Moment) -> Option<String> {
        let (((verb, _), compute_type), streak) = self.streaks.iter().find(|(_, streak)| {
            streak.count >= FAILING_MIN && now.since(streak.at) < FAILING_KEPT
        })?;
        Some(format!(
            "every attempt to {verb} a machine of {compute_type} fails: {}",
            streak.reason
        ))
    }
}

fn summarise(step: &FleetStep, view: &FleetView) -> Option<StepSummary> {
    let of = |record: &MachineRecord, verbs, removes| {
        let (compute_type, lifecycle) = (record.compute_type.clone(), &record.lifecycle);
        let rule = lifecycle.rule.as_ref().map(|rule| format!(", rule {rule}")).unwrap_or_default();
        let reason = lifecycle.ending().map(|it| format!(": {}", it.reason)).unwrap_or_default();
        let details = format!(" ({compute_type}{rule}){reason}");
        StepSummary { machine: record.name.to_string(), compute_type, verbs, details, removes }
    };
    let unrecorded = |machine: String, compute_type: &str, verbs| StepSummary {
        machine,
        compute_type: compute_type.to_owned(),
        verbs,
        details: format!(" ({compute_type})"),
        removes: None,
    };
    Some(match step {
        FleetStep::Create { record, .. } => of(record, (CREATE, None), None),
        FleetStep::Enter { record, .. } => of(record, (CREATE, Some("created")), None),
        FleetStep::CheckDisk { record, request_id, .. } => {
            of(record, ("remove", None), Some(*request_id))
        }
        FleetStep::Evict { node, .. } => {
            let (member, verbs) = (view.members.get(node)?, ("evict", Some("evicted")));
            match view.machines.iter().find(|(_, record)| record.node == Some(*node)) {
                Some((request_id, record)) => of(record, verbs, Some(*request_id)),
                None => unrecorded(member.name.to_string(), &member.compute_type, verbs),
            }
        }
        FleetStep::Destroy { request_id, compute_type } => {
            let Some(record) = view.machines.get(request_id) else {
                let name = view.tombstones.get(request_id).map(|it| it.name.to_string());
                let name = name.unwrap_or_else(|| request_id.to_string());
                return Some(unrecorded(name, compute_type, ("destroy", Some("destroyed"))));
            };
            // What a failed creation leaves is part of that failure.
            let has_existed =
                record.node.is_some() || record.lifecycle.ending().is_some_and(|it| !it.failed);
            of(record, ("destroy", has_existed.then_some("destroyed")), Some(*request_id))
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(events: &mut StepEvents, minute: u64, outcome: &StepOutcome) -> Option<StepEvent> {
        let (machine, compute_type) = (format!("web-{minute}"), "hetzner".to_owned());
        let verbs = ("create", Some("created"));
        events.running.insert(
            1,
            StepSummary { machine, compute_type, verbs, details: String::new(), removes: None },
        );
        events.finished(Moment::at(Duration::from_secs(minute * 60)), 1, outcome, false)
    }

    #[test]
    fn step_that_keeps_failing_is_written_once_in_a_while_and_each_success_at_once() {
        let (mut events, failed) =
            (StepEvents::default(), StepOutcome::Failed("no quota".to_owned()));
        let written: Vec<StepEvent> =
            (0..20).filter_map(|minute| finish(&mut events, minute, &failed)).collect();
        let texts: Vec<&str> = written.iter().map(|(_, text, _)| text.as_str()).collect();
        assert_eq!(texts, ["could not create web-0", "could not create web-15"]);
        assert_eq!(written[0].2.as_deref(), Some("no quota"));
        let at = |minute: u64| Moment::at(Duration::from_secs(minute * 60));
        let failing = "every attempt to create a machine of hetzner fails: no quota";
        assert_eq!(events.failing(at(20)).as_deref(), Some(failing));
        assert_eq!(events.failing(at(30)), None);
        let done = finish(&mut events, 20, &StepOutcome::Done);
        assert_eq!(events.failing(at(20)), None);
        assert_eq!(done, Some(("web-20".to_owned(), "created web-20".to_owned(), None)));
    }
}
