//! Brings the tasks of one service to what its revision says: starts the missing ones, and retires the others
//! before or after that, as its update order says.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::service::FailureAction;
use raptor_model::{Fingerprint, NodeId, Revision};

use crate::services::plan::fetches::{FetchGate, Successor};
use crate::services::plan::placement::{Crowding, MemberViews, Placer, member_of, shares_computer};
use crate::services::plan::view::{
    AppView, ProgramState, ServiceTarget, TaskState, TaskView, Traffic,
};
use crate::services::plan::{ServicePlan, Step, Waiting};

/// A task that was ready and has been unhealthy for so long is replaced.
const UNHEALTHY_MAX: Duration = Duration::from_secs(30);

pub(super) struct Rollout<'a> {
    pub(super) name: &'a str,
    pub(super) revision: &'a Revision,
    pub(super) target: &'a ServiceTarget,
    /// The fingerprint in the last good revision.
    pub(super) good: Option<&'a Fingerprint>,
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
pub(super) struct Place {
    pub(super) slot: u32,
    /// Its member, if the service is global.
    pub(super) node: Option<NodeId>,
}

impl Place {
    fn has(&self, task: &TaskView) -> bool {
        self.node.map_or(task.slot == self.slot, |node| task.node == node)
    }
}

/// The tasks of a service, compared with its places.
struct Inventory<'a> {
    places: usize,
    /// One task of this revision for each place that has one.
    current: Vec<&'a TaskView>,
    /// How many of these do their work.
    working: usize,
    /// All others: of another revision, on the wrong member, or too many.
    outdated: Vec<&'a TaskView>,
    /// The places without a current task.
    missing: Vec<Place>,
}

/// The next step to end a task; none while it is being done. Only a ready task has requests to drain.
pub(super) fn retire(task: &TaskView) -> Option<Step> {
    let (id, node) = (task.id.clone(), task.node);
    match (task.state, task.traffic) {
        (TaskState::Stopping, _)
        | (TaskState::Ready { .. }, Traffic::DrainPending | Traffic::Draining) => None,
        (TaskState::Ready { .. }, Traffic::Open) => Some(Step::Drain { task: id, node }),
        _ => Some(Step::Stop { task: id, node }),
    }
}

impl<'a> Rollout<'a> {
    /// Adds the steps that are due. Returns true if all tasks are there and no other one takes requests.
    pub(super) fn plan(
        &self,
        placer: &mut Placer<'a>,
        gate: &mut FetchGate<'a>,
        plan: &mut ServicePlan,
    ) -> bool {
        let leaving = self.reserve_moves(placer);
        let tasks = self.inventory(&leaving);
        plan.replicas.insert(self.name.to_owned(), u32::try_from(tasks.places).unwrap_or(u32::MAX));

        // A renamed service must wait for the data of its old name, whatever order its file asks for.
        let (starts, mut retired) = if self.target.is_stop_first || !self.foreign.is_empty() {
            self.stop_first(&tasks, placer, gate)
        } else {
            self.start_first(&tasks)
        };

        // A task must not run on an outdated volume, even if its successor cannot start.
        for task in &tasks.outdated {
            if self.uses_outdated_data(task) && !retired.contains(task) {
                retired.push(*task);
            }
        }

        let is_placed = self.start(&starts, &tasks.outdated, placer, gate, plan);
        plan.steps.extend(retired.into_iter().filter_map(retire));
        self.spread(&tasks, placer, gate, plan);

        // During an update an unhealthy task makes the attempt fail. Afterwards it is stopped, and the next
        // plan finds its place empty. One that runs and has data stays: it may be repairing it.
        if self.is_accepted() {
            for task in &tasks.current {
                if let TaskState::Unready { lasted, was_ready: true, has_failed } = task.state
                    && (has_failed || lasted >= UNHEALTHY_MAX)
                    && !(self.target.has_data && task.program == ProgramState::Running)
                {
                    plan.steps.push(Step::Stop { task: task.id.clone(), node: task.node });
                }
            }
        }
        is_placed
            && tasks.missing.is_empty()
            && tasks.working == tasks.current.len()
            && !tasks
                .outdated
                .iter()
                .any(|task| is_open(task) || task.traffic == Traffic::DrainPending)
    }

    /// Moves one replica away from a member that has several, once nothing else goes on.
    fn spread(
        &self,
        tasks: &Inventory<'a>,
        placer: &mut Placer<'a>,
        gate: &mut FetchGate<'a>,
        plan: &mut ServicePlan,
    ) {
        let target = self.target;
        let is_free = !(target.is_global || target.is_bound() || target.moved_to.is_some());
        let is_at_rest = tasks.outdated.is_empty() && tasks.working == tasks.places;
        if !is_free || !is_at_rest || target.beside.is_some() || !self.is_accepted() {
            return;
        }
        let serving = tasks.current.iter().filter(|task| task.is_serving());
        let crowded = serving.max_by_key(|task| (self.crowding(task), task.slot));
        let Some(task) = crowded.filter(|task| self.crowding(task).on_computer > 0) else { return };
        let Some(node) = placer.emptier_member((self.name, task.slot), target, task.node) else {
            return;
        };
        plan.uneven.insert(self.name.to_owned());
        // Ordering the fetch has ended the quiet period, and must not postpone the rest of the move.
        let has_begun = self.view.fetch_state(self.name, task.slot, node).is_some();
        if !(self.view.is_quiet || has_begun) || !self.can_start || self.view.is_attempt() {
            return;
        }

        let place = Place { slot: task.slot, node: Some(node) };
        if !target.is_stop_first {
            // The next plan finds two tasks in the slot, and keeps the one that has more room.
            self.start(&[place], &[], placer, gate, plan);
        } else if self.may_make_way(task, place, placer, gate) {
            plan.steps.extend(retire(task));
        }
    }

    /// Returns true if `old` may stop now, although the task that will fill `place` has not started.
    pub(super) fn may_make_way(
        &self,
        old: &'a TaskView,
        place: Place,
        placer: &Placer<'a>,
        gate: &mut FetchGate<'a>,
    ) -> bool {
        let is_useless =
            old.is_ending() || old.state == TaskState::Starting || self.is_abandoned(old);
        // A second writer is worse than an outage.
        let is_second_writer = old.service == self.name && self.has_lost_data(old);
        if is_useless || is_second_writer {
            return true;
        }

        let node = place.node.or_else(|| placer.predict(self.name, place.slot)).unwrap_or(old.node);
        gate.may_stop(old, Successor { service: self.name, slot: place.slot, node }, placer)
    }

    /// True if the task's data has been restored elsewhere while its member was away. A global service has data
    /// of its own on each member.
    fn has_lost_data(&self, task: &TaskView) -> bool {
        self.is_data_elsewhere(self.target, task)
    }

    /// Like [`Self::has_lost_data`], but ignores data that only a later revision of the task mounts.
    fn uses_outdated_data(&self, task: &TaskView) -> bool {
        let revisions = self.view.revisions.values();
        let mut targets = revisions.filter_map(|services| services.get(self.name));
        let own = targets.find(|target| target.fingerprint == task.fingerprint);
        !self.target.is_global && self.is_data_elsewhere(own.unwrap_or(self.target), task)
    }

    fn is_data_elsewhere(&self, target: &ServiceTarget, task: &TaskView) -> bool {
        let mut owners =
            target.binds_of(task.slot).filter_map(|data| self.view.volumes.get(&data.key()));
        !target.is_global && owners.any(|node| *node != task.node)
    }

    /// False if the data of a slot is on an unreachable member, or on several members.
    fn is_data_usable(&self, placer: &Placer<'a>, slot: u32) -> bool {
        self.target.is_global || placer.place_of_data(self.name, self.target, slot).is_ok()
    }

    /// How many other replicas share the computer and the member of a task.
    fn crowding(&self, task: &TaskView) -> Crowding {
        let others = self.tasks.iter().filter(|other| other.slot != task.slot && is_open(other));
        let beside = others.filter(|other| shares_computer(self.members, task.node, other.node));
        Crowding {
            on_computer: beside.clone().count(),
            on_member: beside.filter(|other| other.node == task.node).count(),
        }
    }

    /// True if the service cannot become ready now, and the deploy does not wait for it.
    pub(super) fn is_stuck(&self, waiting: &[Waiting]) -> bool {
        let has_failed =
            self.view.current_tasks(self.name).any(|task| task.has_given_up(self.target));
        if self.is_accepted() {
            // This deploy does not change the service, and so is not to blame for it.
            has_failed || waiting.iter().any(|waiting| waiting.service == self.name)
        } else {
            has_failed && self.target.on_failure == FailureAction::Continue
        }
    }

    /// True if the last good revision runs the same: no update of this service is under way.
    fn is_accepted(&self) -> bool {
        self.good == Some(&self.target.fingerprint)
    }

    fn inventory(&self, leaving: &[&TaskView]) -> Inventory<'a> {
        let places = self.places();
        let (mut current, mut missing) = (Vec::new(), Vec::new());
        for place in &places {
            match self.current_in(*place, leaving) {
                Some(task) => current.push(task),
                None => missing.push(*place),
            }
        }
        let mut outdated = self.tasks.clone();
        // Two members that could not reach each other may have used the same id.
        outdated.retain(|task| {
            !current.iter().any(|kept| kept.id == task.id && kept.node == task.node)
        });
        Inventory {
            places: places.len(),
            working: self.count_working(&current),
            current,
            outdated,
            missing,
        }
    }

    /// The tasks that the service must have: a number, or one on each member that may run it.
    pub(super) fn places(&self) -> Vec<Place> {
        // A global service that a person has stopped has no replicas.
        if !self.target.is_global || self.target.replicas == 0 {
            return (1..=self.target.replicas).map(|slot| Place { slot, node: None }).collect();
        }
        let mut places = Vec::new();
        let runs = self.view.job_runs.iter().filter(|((service, _), _)| service == self.name);
        let runs = runs.map(|((_, slot), run)| (*slot, run.node));
        let known: Vec<_> =
            runs.chain(self.tasks.iter().map(|task| (task.slot, task.node))).collect();
        let mut taken: BTreeSet<u32> = known.iter().map(|(slot, _)| *slot).collect();
        for (node, member) in self.members {
            // A task outlasts a pause of its engine.
            let stays = !member.has_docker
                && member.has_plugin_for(self.target)
                && self.tasks.iter().any(|task| task.node == *node);
            let fits = member.may_run(*node, self.target)
                && !self.view.would_pin_stand_in(self.name, *node, member);
            if !member.is_open() || !(stays || fits) {
                continue;
            }
            // A member keeps its slot when others come and go.
            let slot = match known.iter().find(|(_, other)| other == node) {
                Some((slot, _)) => *slot,
                None => (1..=u32::MAX).find(|slot| !taken.contains(slot)).unwrap_or(1),
            };
            taken.insert(slot);
            places.push(Place { slot, node: Some(*node) });
        }
        places
    }

    /// The task of this revision in a place. There are two while a replica moves, or after a network was
    /// split. The one that a user has moved stays, else the one with fewer replicas beside it, else the one whose
    /// member does not flap, else the one that has been ready for longer.
    fn current_in(&self, place: Place, leaving: &[&TaskView]) -> Option<&'a TaskView> {
        let mut best = None;
        for task in &self.tasks {
            let is_current = place.has(task) && task.fingerprint == self.target.fingerprint;
            if !is_current
                || task.is_ending()
                || task.is_cancelled()
                || leaving.contains(task)
                || self.must_move(task)
            {
                continue;
            }
            let progress = match task.state {
                TaskState::Ready { lasted } => (3, lasted),
                TaskState::Unready { lasted, .. } => (2, lasted),
                TaskState::Starting | TaskState::Held => (2, Duration::ZERO),
                TaskState::Ended { .. } | TaskState::Stopping => (1, Duration::ZERO),
            };
            let may_work = !self.target.is_stop_first
                && task.state != TaskState::Held
                && !task.has_given_up(self.target);
            // A member that was unreachable during a move returns with older tasks, which must not undo the move.
            let has_arrived = self.target.moved_to == Some(task.node) && task.is_serving();
            let is_stable = self.members.get(&task.node).is_none_or(|member| !member.is_flapping);
            let rank = (
                has_arrived,
                may_work.then(|| (Reverse(self.crowding(task)), is_stable)),
                progress,
            );
            // The first of equals, so that the next plan makes the same choice.
            if best.is_none_or(|(best, _)| rank > best) {
                best = Some((rank, *task));
            }
        }
        best.map(|(_, task)| task)
    }

    /// True if the task must be replaced by one on another member.
    fn must_move(&self, task: &TaskView) -> bool {
        if let Some(other) = &self.target.beside {
            // It uses the network of the other, and follows it.
            return self.has_lost_data(task)
                || member_of(self.view, other).is_some_and(|node| node != task.node);
        }
        if self.target.binds_of(task.slot).next().is_some() {
            // It stays with its data, even on a drained member.
            return self.has_lost_data(task);
        }
        // A suspected destination gets no tasks, so the move waits for it.
        if let Some(node) = self.view.moves.get(self.name)
            && *node != task.node
            && self.members.get(node).is_some_and(|member| !member.is_suspect)
        {
            return true;
        }
        if self.target.is_global {
            // Its places follow the members.
            return false;
        }

        // If the same has worked before, the member may be at fault. During an update, the revision is.
        let fails_here = self.is_accepted() && task.is_failing();
        let may_stay = self
            .members
            .get(&task.node)
            .is_some_and(|member| member.may_run(task.node, self.target));
        // A task in a bad place is better than none.
        (fails_here || !may_stay)
            && self.members.keys().any(|node| self.is_alternative(*node, task))
    }

    /// Whether `node` could run the successor of `task`, if it had room.
    fn is_alternative(&self, node: NodeId, task: &TaskView) -> bool {
        node != task.node
            && self.members.get(&node).is_some_and(|member| {
                member.is_open()
                    && member.may_run(node, self.target)
                    && !self.view.would_pin_stand_in(self.name, node, member)
            })
    }

    /// Returns the tasks that should leave their member, and for which another member has room. The room is
    /// reserved, because two tasks that stop first could otherwise count on the same memory or port.
    fn reserve_moves(&self, placer: &mut Placer<'a>) -> Vec<&'a TaskView> {
        let mut leaving = Vec::new();
        if !self.tasks.iter().any(|task| self.should_leave(task)) {
            return leaving;
        }

        // A replica that has stopped already gets its room before the next one does.
        for slot in 1..=self.target.replicas {
            if self.tasks.iter().all(|task| task.slot != slot)
                && let Some(node) = placer.predict(self.name, slot)
            {
                placer.reserve((self.name, slot), node);
            }
        }

        for task in self.tasks.iter().filter(|task| self.should_leave(task)) {
            let successor = self
                .tasks
                .iter()
                .find(|other| other.slot == task.slot && self.is_alternative(other.node, task));
            let destination = match successor {
                Some(successor) => Some(successor.node),
                None => placer.predict(self.name, task.slot),
            };

            if let Some(node) = destination {
                placer.reserve((self.name, task.slot), node);
                leaving.push(*task);
            }
        }
        leaving
    }

    /// Whether `task` is free to move, and is on a drained member or would bring data to a stand-in.
    fn should_leave(&self, task: &TaskView) -> bool {
        let target = self.target;
        let is_wanted = task.fingerprint == target.fingerprint && task.slot <= target.replicas;
        let is_free = !target.is_global
            && target.beside.is_none()
            && target.binds_of(task.slot).next().is_none();

        is_wanted
            && is_free
            && self.members.get(&task.node).is_some_and(|member| {
                member.is_drained || self.view.would_pin_stand_in(self.name, task.node, member)
            })
            && !self.view.has_data_on(self.name, task.node)
    }

    /// How many of the current tasks can be relied on, so that their predecessors may go.
    fn count_working(&self, current: &[&TaskView]) -> usize {
        // The first new task of an update is watched for `monitor`. A first revision has nothing to lose.
        let is_proven = self.good.is_none()
            || self.is_accepted()
            || current.iter().any(|task| match task.state {
                TaskState::Ready { lasted } => lasted >= self.target.monitor,
                _ => false,
            });
        let working = current.iter().filter(|task| match task.state {
            // One that has ended meanwhile may end again.
            TaskState::Ready { lasted } => {
                is_proven && lasted >= self.target.delay && task.restarts == 0
            }
            // A job has done its work. A server has not.
            TaskState::Ended { exit_code } => exit_code == 0 && !self.target.has_ports,
            _ => false,
        });
        working.count()
    }

    /// New tasks first; an old one ends when its successor works. Returns the places to fill and the tasks to
    /// retire.
    fn start_first(&self, tasks: &Inventory<'a>) -> (Vec<Place>, Vec<&'a TaskView>) {
        let serving = tasks.outdated.iter().filter(|task| task.is_serving()).count();
        let mut starts = Vec::new();
        if self.can_start {
            // `parallelism` protects the tasks that serve. Without any, all start at once.
            let budget = if serving == 0 {
                usize::MAX
            } else {
                self.budget(tasks.current.len() - tasks.working)
            };
            starts.extend(tasks.missing.iter().take(budget));
        }

        // The old task of a slot whose new one serves goes first, so that no slot is empty. Then the highest
        // slots, which are those that scaling down removes.
        let mut outdated = tasks.outdated.clone();
        outdated.sort_by_key(|old| {
            let has_successor =
                tasks.current.iter().any(|new| new.slot == old.slot && new.is_serving());
            // A member that returns may bring a task of a revision that has been replaced.
            let is_obsolete = self.is_accepted() && old.fingerprint != self.target.fingerprint;
            (!has_successor, !is_obsolete, Reverse(old.slot))
        });
        let mut surplus = (tasks.working + serving).saturating_sub(tasks.places);
        let mut retired = Vec::new();
        for task in outdated {
            if task.is_serving() {
                // Never fewer tasks serve than the service asks for.
                if surplus > 0 {
                    surplus -= 1;
                    retired.push(task);
                }
            } else if !is_open(task) || self.is_abandoned(task) || tasks.working >= tasks.places {
                // One of the last good revision that is not ready may recover, and stays until it is
                // replaced.
                retired.push(task);
            }
        }
        (starts, retired)
    }

    /// The old task of a place ends before the new one starts, because both would use the same data or port.
    /// Returns the places to fill and the tasks to retire.
    fn stop_first(
        &self,
        tasks: &Inventory<'a>,
        placer: &Placer<'a>,
        gate: &mut FetchGate<'a>,
    ) -> (Vec<Place>, Vec<&'a TaskView>) {
        let (mut starts, mut retired) = (Vec::new(), Vec::new());
        // A place is out of service from the drain of its old task until the new one works.
        let mut out_of_service = tasks.current.len() - tasks.working;
        for place in &tasks.missing {
            let holders: Vec<_> =
                tasks.outdated.iter().filter(|task| place.has(task) && task.is_alive()).collect();
            if holders.iter().all(|task| task.is_ending()) {
                out_of_service += 1;
            }
            // A task that is stopping still holds its data: its member reports it until nothing of it can
            // run.
            let is_free = holders.is_empty() && self.foreign.is_empty();
            // Without usable data, the attempt to start only reports why the service waits.
            if self.can_start && (is_free || !self.is_data_usable(placer, place.slot)) {
                starts.push(*place);
            }
        }
        // Nothing is stopped for a successor that would then wait for its dependencies.
        if self.can_start {
            for task in &self.foreign {
                let place =
                    tasks.missing.iter().find(|place| place.has(task)).or(tasks.missing.first());
                if place.is_none_or(|place| self.may_make_way(task, *place, placer, gate)) {
                    retired.push(*task);
                }
            }
        }
        let mut budget = self.budget(out_of_service);
        for task in &tasks.outdated {
            let place = tasks.missing.iter().find(|place| place.has(task) && is_open(task));
            let Some(place) = place else {
                // Its end takes no further place out of service.
                retired.push(*task);
                continue;
            };
            if self.can_start
                && (budget > 0 || self.is_abandoned(task))
                && self.is_data_usable(placer, task.slot)
            {
                budget = budget.saturating_sub(1);
                if self.may_make_way(task, *place, placer, gate) {
                    retired.push(*task);
                }
            }
        }
        (starts, retired)
    }

    /// How many more tasks may be replaced now.
    fn budget(&self, in_progress: usize) -> usize {
        let limit = match self.target.parallelism {
            0 => usize::MAX,
            some => some as usize,
        };
        limit.saturating_sub(in_progress)
    }

    /// True for an outdated task that is not ready and that no rollback needs, such as one of a failed
    /// attempt.
    fn is_abandoned(&self, task: &TaskView) -> bool {
        !matches!(task.state, TaskState::Ready { .. }) && self.good != Some(&task.fingerprint)
    }

    /// Starts tasks in these places. Returns false if one has no member, or waits for a fetch.
    pub(super) fn start(
        &self,
        missing: &[Place],
        outdated: &[&TaskView],
        placer: &mut Placer<'a>,
        gate: &mut FetchGate<'a>,
        plan: &mut ServicePlan,
    ) -> bool {
        let mut is_placed = true;
        let mut awaits_fetch = false;
        for place in missing {
            let (service, replica) = (self.name.to_owned(), (self.name, place.slot));
            let node = if let Some(node) = place.node {
                placer.take(replica, self.target, node);
                node
            } else {
                let replaced: Vec<&TaskView> =
                    outdated.iter().copied().filter(|task| place.has(task)).collect();
                match placer.place(replica, self.target, &replaced) {
                    Ok(node) => node,
                    Err(error) => {
                        // The data of other slots may be on members that answer.
                        if std::mem::replace(&mut is_placed, false) {
                            plan.waiting.push(Waiting { service, reason: error.to_string() });
                        }
                        continue;
                    }
                }
            };
            if !gate.may_start(Successor { service: self.name, slot: place.slot, node }) {
                awaits_fetch = true;
                continue;
            }

            plan.steps.push(Step::Start {
                service,
                slot: place.slot,
                revision: self.revision.clone(),
                node,
            });
        }
        is_placed && !awaits_fetch
    }
}

/// True if a task takes requests, or will when it is ready.
fn is_open(task: &TaskView) -> bool {
    task.is_alive() && task.traffic == Traffic::Open && !task.is_cancelled()
}
