//! Brings the tasks of one service to what its revision says.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::service::FailureAction;
use raptor_model::{Fingerprint, NodeId, Revision};

use crate::services::plan::placement::{MemberView, MemberViews, Placer, member_of};
use crate::services::plan::view::{AppView, ServiceTarget, TaskState, TaskView, Traffic};
use crate::services::plan::{ServicePlan, Step, Waiting};

/// A task that was ready and has been unhealthy for so long is replaced.
const UNHEALTHY_MAX: Duration = Duration::from_secs(30);

/// One service and its tasks.
pub(super) struct Rollout<'a> {
    pub(super) name: &'a str,
    pub(super) revision: &'a Revision,
    pub(super) target: &'a ServiceTarget,
    /// The fingerprint in the last good revision.
    pub(super) good: Option<&'a Fingerprint>,
    /// All tasks of the service.
    pub(super) tasks: Vec<&'a TaskView>,
    /// Tasks of other services that must end before a task of this one starts.
    pub(super) foreign: Vec<&'a TaskView>,
    /// True if all dependencies are there.
    pub(super) can_start: bool,
    pub(super) view: &'a AppView,
    pub(super) members: &'a MemberViews,
}

/// A task that the service must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    slot: u32,
    /// Its member, if the service is global.
    node: Option<NodeId>,
}

impl Place {
    fn has(&self, task: &TaskView) -> bool {
        self.node.map_or(task.slot == self.slot, |node| task.node == node)
    }
}

/// The next step to end a task; none while it is being done.
pub(super) fn retire(task: &TaskView) -> Option<Step> {
    let (id, node) = (task.id.clone(), task.node);
    match (task.state, task.traffic) {
        (TaskState::Stopping, _) | (TaskState::Ready { .. }, Traffic::Draining) => None,
        (TaskState::Ready { .. }, Traffic::Open) => Some(Step::Drain { task: id, node }),
        _ => Some(Step::Stop { task: id, node }),
    }
}

impl<'a> Rollout<'a> {
    /// Adds the steps that are due. Returns true if all tasks are there and no other one takes requests.
    pub(super) fn plan(&self, placer: &mut Placer<'a>, plan: &mut ServicePlan) -> bool {
        let wanted = self.places();
        let replicas = u32::try_from(wanted.len()).unwrap_or(u32::MAX);
        plan.replicas.insert(self.name.to_owned(), replicas);
        let current: Vec<&TaskView> =
            wanted.iter().filter_map(|place| self.current_in(*place)).collect();
        let others: Vec<&TaskView> =
            self.tasks.iter().copied().filter(|task| !is_among(task, &current)).collect();
        let missing: Vec<Place> = wanted
            .iter()
            .copied()
            .filter(|place| !current.iter().any(|task| place.has(task)))
            .collect();
        let work = Work { places: wanted.len(), current: &current, others: &others, missing };
        let mut ends = Vec::new();
        let starts = if self.target.is_stop_first || !self.foreign.is_empty() {
            self.stop_first(&work, &mut ends)
        } else {
            self.start_first(&work, &mut ends)
        };
        let has_place = self.start(&starts, &others, placer, plan);
        plan.steps.extend(ends);
        let is_unhealthy = |task: &&&TaskView| match task.state {
            TaskState::Unready { lasted, was_ready, has_failed } => {
                was_ready && (has_failed || lasted >= UNHEALTHY_MAX)
            }
            _ => false,
        };
        let is_accepted = self.good == Some(&self.target.fingerprint);
        let unhealthy = current.iter().filter(is_unhealthy).filter(|_| is_accepted);
        plan.steps
            .extend(unhealthy.map(|task| Step::Stop { task: task.id.clone(), node: task.node }));
        has_place
            && work.missing.is_empty()
            && self.in_place(&current) == current.len()
            && others.iter().all(|task| !task.is_alive() || task.traffic != Traffic::Open)
    }

    /// The tasks that the service must have: a number, or one on each member that may run it.
    fn places(&self) -> Vec<Place> {
        if self.view.is_past_job(self.name) {
            return Vec::new();
        }
        if !self.target.is_global || self.target.replicas == 0 {
            return (1..=self.target.replicas).map(|slot| Place { slot, node: None }).collect();
        }
        let fits = |(node, member): &(&NodeId, &MemberView)| {
            member.is_open() && member.may_run(**node, self.target)
        };
        let mut taken: BTreeSet<u32> = self.tasks.iter().map(|task| task.slot).collect();
        let place = |(node, _): (&NodeId, &MemberView)| {
            let known = self.tasks.iter().find(|task| task.node == *node).map(|task| task.slot);
            let free = || (1..=u32::MAX).find(|slot| !taken.contains(slot));
            let slot = known.or_else(free).unwrap_or(1);
            taken.insert(slot);
            Place { slot, node: Some(*node) }
        };
        self.members.iter().filter(fits).map(place).collect()
    }

    /// The task of this revision in a place. If there are two, the one that is ready or the older one stays.
    fn current_in(&self, place: Place) -> Option<&'a TaskView> {
        let fits = |task: &&TaskView| {
            place.has(task)
                && task.fingerprint == self.target.fingerprint
                && task.traffic == Traffic::Open
                && task.state != TaskState::Stopping
                && !self.must_move(task)
        };
        let rank = |task: &&TaskView| match task.state {
            TaskState::Ready { lasted } => (3, lasted),
            TaskState::Unready { lasted, .. } => (2, lasted),
            TaskState::Starting => (2, Duration::ZERO),
            _ => (1, Duration::ZERO),
        };
        // The first of equals, so that the choice does not change.
        self.tasks.iter().copied().filter(fits).rev().max_by_key(rank)
    }

    /// True if the task may not stay on its member, or cannot start there, and another member can take it.
    fn must_move(&self, task: &TaskView) -> bool {
        if let Some(other) = &self.target.beside {
            return member_of(self.view, other).is_some_and(|node| node != task.node);
        }
        if !self.target.binds.is_empty() {
            // Its data was restored elsewhere while its member was away.
            let mut places =
                self.target.binds.iter().filter_map(|it| self.view.volumes.get(&it.key()));
            return !self.target.is_global && places.any(|node| *node != task.node);
        }
        let moves_to = self.view.moves.get(self.name).filter(|node| **node != task.node);
        if moves_to.is_some_and(|node| self.members.get(node).is_some_and(MemberView::is_open)) {
            return true;
        }
        let may_stay = |node: &NodeId| {
            let member = self.members.get(node);
            member.is_some_and(|member| !member.is_drained && member.may_run(*node, self.target))
        };
        let is_accepted = self.good == Some(&self.target.fingerprint);
        let is_stuck = is_accepted && task.is_failing();
        let other = |(node, member): (&NodeId, &MemberView)| {
            *node != task.node && member.is_open() && member.may_run(*node, self.target)
        };
        (is_stuck || !may_stay(&task.node))
            && !self.target.is_global
            && self.members.iter().any(other)
    }

    /// True if the service cannot become ready now, and the deploy does not wait for it: the last good
    /// revision has the same service, or its file says `failure_action: continue`.
    pub(super) fn is_stuck(&self, waiting: &[Waiting]) -> bool {
        let is_current = |task: &&&TaskView| task.fingerprint == self.target.fingerprint;
        let has_failed = |task: &&TaskView| {
            task.is_failing()
                || match task.state {
                    TaskState::Unready { lasted, .. } => lasted >= self.target.ready_timeout,
                    _ => !task.is_alive(),
                }
        };
        let has_failed = self.tasks.iter().filter(is_current).any(has_failed);
        if self.good == Some(&self.target.fingerprint) {
            has_failed || waiting.iter().any(|waiting| waiting.service == self.name)
        } else {
            has_failed && self.target.on_failure == FailureAction::Continue
        }
    }

    /// How many tasks do their work: ready, and watched for a moment if no other proves the revision.
    fn in_place(&self, current: &[&TaskView]) -> usize {
        let is_proven = self.good.is_none_or(|good| *good == self.target.fingerprint)
            || current.iter().any(|task| {
                matches!(task.state, TaskState::Ready { lasted } if lasted >= self.target.monitor)
            });
        let works = |task: &&&TaskView| match task.state {
            // One that has ended meanwhile may end again.
            TaskState::Ready { lasted } => {
                is_proven && lasted >= self.target.delay && task.restarts == 0
            }
            TaskState::Ended { exit_code } => exit_code == 0 && !self.target.has_ports,
            _ => false,
        };
        current.iter().filter(works).count()
    }

    /// How many more tasks may be replaced now.
    fn room(&self, in_progress: usize) -> usize {
        let limit = match self.target.parallelism {
            0 => usize::MAX,
            some => some as usize,
        };
        limit.saturating_sub(in_progress)
    }

    /// Starts tasks in these places. False if one has no member.
    fn start(
        &self,
        missing: &[Place],
        others: &[&TaskView],
        placer: &mut Placer<'a>,
        plan: &mut ServicePlan,
    ) -> bool {
        for place in missing {
            let replaced: Vec<&TaskView> =
                others.iter().copied().filter(|task| place.has(task)).collect();
            let node = match place.node {
                Some(node) => {
                    placer.take((self.name, place.slot), self.target, node);
                    Ok(node)
                }
                None => placer.place((self.name, place.slot), self.target, &replaced),
            };
            match node {
                Ok(node) => plan.steps.push(Step::Start {
                    service: self.name.to_owned(),
                    slot: place.slot,
                    revision: self.revision.clone(),
                    node,
                }),
                Err(reason) => {
                    plan.waiting.push(Waiting { service: self.name.to_owned(), reason });
                    return false;
                }
            }
        }
        true
    }

    /// True for a job of the last good revision. It stays until the next one is accepted, so that a rollback
    /// does not run it again.
    fn is_finished_job(&self, task: &TaskView) -> bool {
        task.state == TaskState::Ended { exit_code: 0 }
            && self.good == Some(&task.fingerprint)
            && self.good != Some(&self.target.fingerprint)
    }

    /// True if nobody needs a task that is not ready: it belongs to neither revision.
    fn is_leftover(&self, task: &TaskView) -> bool {
        !matches!(task.state, TaskState::Ready { .. })
            && self.good.is_none_or(|good| *good != task.fingerprint)
    }

    /// New tasks first. An old one ends when its successor does its work. Returns where tasks must start.
    fn start_first(&self, work: &Work<'_>, steps: &mut Vec<Step>) -> Vec<Place> {
        let Work { places, current, others, missing } = work;
        let working = self.in_place(current);
        let serving = others.iter().filter(|task| task.is_serving()).count();
        let mut starts = Vec::new();
        if self.can_start {
            let room = if serving == 0 { usize::MAX } else { self.room(current.len() - working) };
            starts.extend(missing.iter().take(room));
        }
        let mut spare = (working + serving).saturating_sub(*places);
        // The old task of a slot whose new one works goes first.
        let has_successor =
            |task: &TaskView| current.iter().any(|new| new.slot == task.slot && new.is_serving());
        let mut old = others.to_vec();
        old.sort_by_key(|task| (!has_successor(task), std::cmp::Reverse(task.slot)));
        for task in old {
            let may_go = if self.is_finished_job(task) {
                false
            } else if task.is_serving() {
                let is_spare = spare > 0;
                spare = spare.saturating_sub(1);
                is_spare
            } else {
                let is_over = task.traffic != Traffic::Open || !task.is_alive();
                is_over || self.is_leftover(task) || working >= *places
            };
            if may_go {
                steps.extend(retire(task));
            }
        }
        starts
    }

    /// The old task of a slot ends before the new one starts, because both would use the same data or port.
    /// Returns where tasks must start.
    fn stop_first(&self, work: &Work<'_>, steps: &mut Vec<Step>) -> Vec<Place> {
        let Work { current, others, missing, .. } = work;
        let is_held = |place: &Place| others.iter().any(|task| place.has(task) && task.is_alive());
        let is_going = |place: &&Place| {
            let mut alive = others.iter().filter(|task| place.has(task) && task.is_alive());
            alive.all(|task| task.is_ending())
        };
        let in_progress =
            current.len() - self.in_place(current) + missing.iter().filter(is_going).count();
        let mut room = self.room(in_progress);
        let mut starts = Vec::new();
        if self.can_start {
            for task in &self.foreign {
                steps.extend(retire(task));
            }
            let free = missing.iter().filter(|place| self.foreign.is_empty() && !is_held(place));
            starts.extend(free);
        }
        for task in *others {
            let is_replaced = missing.iter().any(|place| place.has(task));
            let may_go = if self.is_finished_job(task) {
                false
            } else if !task.is_alive() || task.traffic != Traffic::Open || !is_replaced {
                true
            } else if self.can_start && (room > 0 || self.is_leftover(task)) {
                room = room.saturating_sub(1);
                true
            } else {
                false
            };
            if may_go {
                steps.extend(retire(task));
            }
        }
        starts
    }
}

/// The tasks of a service, sorted.
struct Work<'a> {
    /// Number of tasks that must be there.
    places: usize,
    /// Those of this revision.
    current: &'a [&'a TaskView],
    /// Those that must go.
    others: &'a [&'a TaskView],
    /// Where none of this revision is.
    missing: Vec<Place>,
}

fn is_among(task: &TaskView, tasks: &[&TaskView]) -> bool {
    tasks.iter().any(|other| other.id == task.id && other.node == task.node)
}
