//! Plans the rolling update of one service: starts the missing tasks, and retires the others before
//! or after that, depending on the update order.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::service::FailureAction;
use raptor_model::{Fingerprint, NodeId, Revision, ServiceName};

use crate::services::plan::fetches::{FetchGate, UnstartedTask};
use crate::services::plan::placement::{
    ColocatedReplicas, MemberViews, Placer, are_on_same_host, first_active_task_member,
};
use crate::services::plan::view::{
    AppView, DrainState, ProgramState, ServiceTarget, TaskState, TaskView,
};
use crate::services::plan::{BlockedService, ServicePlan, Step};

/// The time after which a task that was ready and has become unhealthy is replaced.
const UNHEALTHY_MAX: Duration = Duration::from_secs(30);

/// The desired state and the existing tasks of one service, from which its steps are planned.
pub(super) struct Rollout<'a> {
    pub(super) name: &'a ServiceName,
    pub(super) revision: &'a Revision,
    pub(super) target: &'a ServiceTarget,
    /// The service's fingerprint in the last good revision, or `None` if the service is new.
    pub(super) good_fingerprint: Option<&'a Fingerprint>,
    pub(super) tasks: Vec<&'a TaskView>,
    /// The tasks that occupy data or ports of this service, and must stop before it starts.
    pub(super) blocking_tasks: Vec<&'a TaskView>,
    /// Whether new tasks may start: the dependencies are met, and no takeover is waiting for a
    /// fetch.
    pub(super) can_start: bool,
    pub(super) view: &'a AppView,
    pub(super) members: &'a MemberViews,
}

/// A position that one task of the service must fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) slot: u32,
    /// The member that must run the task, as for a global service, or `None` if the placer chooses.
    pub(super) node: Option<NodeId>,
}

impl Place {
    fn has(&self, task: &TaskView) -> bool {
        self.node.map_or(task.slot == self.slot, |node| task.node == node)
    }
}

/// The tasks of a service, compared with the places that it must fill.
struct Inventory<'a> {
    /// The number of places.
    places: usize,
    /// One task of the target revision for each place that has such a task.
    current: Vec<&'a TaskView>,
    /// The number of `current` tasks that can be relied on.
    working: usize,
    /// The remaining tasks, which belong to another revision, run on the wrong member, or are
    /// surplus.
    outdated: Vec<&'a TaskView>,
    /// The places without a current task.
    missing: Vec<Place>,
}

/// The tasks of a service to start and to retire in one plan.
struct Replacements<'a> {
    starts: Vec<Place>,
    retired: Vec<&'a TaskView>,
}

/// Returns the next step towards removing `task`, or `None` while a drain or a stop is in progress.
///
/// Only a ready task has requests to drain. Any other task is stopped at once.
pub(super) fn next_retirement_step(task: &TaskView) -> Option<Step> {
    let id = task.id.clone();
    let node = task.node;
    match (task.state, task.traffic) {
        (TaskState::Stopping, _)
        | (TaskState::Ready { .. }, DrainState::DrainPending | DrainState::Draining) => None,
        (TaskState::Ready { .. }, DrainState::Open) => Some(Step::Drain { task: id, node }),
        _ => Some(Step::Stop { task: id, node }),
    }
}

impl<'a> Rollout<'a> {
    /// Adds the steps that are due to `plan`. Returns true if all tasks work and no outdated task
    /// takes requests.
    pub(super) fn plan(
        &self,
        placer: &mut Placer<'a>,
        gate: &mut FetchGate<'a>,
        plan: &mut ServicePlan,
    ) -> bool {
        let leaving = self.reserve_moves(placer);
        let tasks = self.inventory(&leaving);
        plan.replicas.insert(self.name.to_owned(), u32::try_from(tasks.places).unwrap_or(u32::MAX));

        // A renamed service must wait for the data of its old name, whatever order its file asks
        // for.
        let Replacements { starts, mut retired } =
            if self.target.is_stop_first || !self.blocking_tasks.is_empty() {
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

        let is_placed = self.plan_starts(&starts, &tasks.outdated, placer, gate, plan);
        plan.steps.extend(retired.into_iter().filter_map(next_retirement_step));
        self.spread(&tasks, placer, gate, plan);

        // During an update, an unhealthy task makes the attempt fail. Afterwards, such a task is
        // stopped, and the next plan finds its place empty. A running task with data is kept,
        // because it may be repairing that data.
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
                .any(|task| is_open_to_traffic(task) || task.traffic == DrainState::DrainPending)
    }

    /// Moves one replica away from a host that has several, once the service has no other changes
    /// in progress.
    fn spread(
        &self,
        tasks: &Inventory<'a>,
        placer: &mut Placer<'a>,
        gate: &mut FetchGate<'a>,
        plan: &mut ServicePlan,
    ) {
        let target = self.target;
        let is_free =
            !(target.is_global || target.is_pinned_to_member() || target.moved_to.is_some());
        let is_at_rest = tasks.outdated.is_empty() && tasks.working == tasks.places;
        if !is_free || !is_at_rest || target.network_of.is_some() || !self.is_accepted() {
            return;
        }

        let serving = tasks.current.iter().filter(|task| task.is_serving());
        let movable = serving.filter(|task| !self.would_block_its_successor(task));
        let crowded = movable.max_by_key(|task| (self.crowding(task), task.slot));
        let Some(task) = crowded.filter(|task| self.crowding(task).on_host > 0) else { return };
        let Some(node) = placer.rebalance_destination((self.name, task.slot), target, task.node)
        else {
            return;
        };
        plan.uneven.insert(self.name.to_owned());

        // Ordering the fetch has ended the quiet period, and must not postpone the rest of the
        // move.
        let has_begun = self.view.fetch_state(self.name, task.slot, node).is_some();
        if !(self.view.is_quiet || has_begun) || !self.can_start || self.view.is_deploying() {
            return;
        }

        let place = Place { slot: task.slot, node: Some(node) };
        if !target.is_stop_first {
            // The next plan finds two tasks in the slot, and keeps the task with fewer replicas
            // beside it.
            self.plan_starts(&[place], &[], placer, gate, plan);
        } else if self.may_stop_before_successor(task, place, placer, gate)
            && let Some(step) = next_retirement_step(task)
        {
            plan.steps.push(step);
        }
    }

    /// Returns true if `old` may stop now, although the task that will fill `place` has not
    /// started.
    pub(super) fn may_stop_before_successor(
        &self,
        old: &'a TaskView,
        place: Place,
        placer: &Placer<'a>,
        gate: &mut FetchGate<'a>,
    ) -> bool {
        let is_useless = old.is_draining_or_stopping()
            || old.state == TaskState::Starting
            || self.is_abandoned(old);
        // A second writer is worse than an outage.
        let is_second_writer = old.service == *self.name && self.has_lost_data(old);
        if is_useless || is_second_writer {
            return true;
        }

        let node = place.node.or_else(|| placer.predict(self.name, place.slot)).unwrap_or(old.node);
        gate.may_stop(old, UnstartedTask { service: self.name, slot: place.slot, node }, placer)
    }

    /// Returns whether the data of `task` now belongs to another member, as after a recovery while
    /// its member was away.
    ///
    /// This is false for a global service, which has separate data on each member.
    fn has_lost_data(&self, task: &TaskView) -> bool {
        self.is_data_elsewhere(self.target, task)
    }

    /// Returns whether data that `task` really mounts now belongs to another member.
    ///
    /// Unlike [`Self::has_lost_data`], this ignores data that only a later revision mounts.
    fn uses_outdated_data(&self, task: &TaskView) -> bool {
        let revisions = self.view.revisions.values();
        let mut targets = revisions.filter_map(|services| services.get(self.name));
        let own = targets.find(|target| target.fingerprint == task.fingerprint);
        !self.target.is_global && self.is_data_elsewhere(own.unwrap_or(self.target), task)
    }

    fn is_data_elsewhere(&self, target: &ServiceTarget, task: &TaskView) -> bool {
        let mut owners =
            target.pinning_resources_of(task.slot).filter_map(|data| self.view.volumes.get(data));
        !target.is_global && owners.any(|node| *node != task.node)
    }

    /// Returns false if the data of `slot` is on an unreachable member, or on several members.
    fn is_data_usable(&self, placer: &Placer<'a>, slot: u32) -> bool {
        self.target.is_global || placer.member_with_data(self.name, self.target, slot).is_ok()
    }

    /// Counts the other replicas on the host and on the member of `task`.
    fn crowding(&self, task: &TaskView) -> ColocatedReplicas {
        let others =
            self.tasks.iter().filter(|other| other.slot != task.slot && is_open_to_traffic(other));
        let beside = others.filter(|other| are_on_same_host(self.members, task.node, other.node));
        ColocatedReplicas {
            on_host: beside.clone().count(),
            on_member: beside.filter(|other| other.node == task.node).count(),
        }
    }

    /// Returns whether the service cannot become ready now, and the deploy need not wait for it.
    pub(super) fn is_stuck(&self, waiting: &[BlockedService]) -> bool {
        let has_failed =
            self.view.current_tasks(self.name).any(|task| task.has_given_up(self.target));
        if self.is_accepted() {
            // The deploy does not change this service, so it has not caused the problem.
            has_failed || waiting.iter().any(|waiting| waiting.service == *self.name)
        } else {
            has_failed && self.target.on_failure == FailureAction::Continue
        }
    }

    /// Returns whether the service runs the same as in the last good revision, so that it is not
    /// being updated.
    fn is_accepted(&self) -> bool {
        self.good_fingerprint == Some(&self.target.fingerprint)
    }

    fn inventory(&self, leaving: &[&TaskView]) -> Inventory<'a> {
        let places = self.places();
        let mut current = Vec::new();
        let mut missing = Vec::new();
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

    /// Returns the places to fill: one for each replica, or one on each eligible member for a
    /// global service.
    pub(super) fn places(&self) -> Vec<Place> {
        // A global service that a user has stopped has no replicas.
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
            // A task keeps its place while the member's Docker engine does not respond.
            let stays = !member.has_docker
                && member.has_plugin_for(self.target)
                && self.tasks.iter().any(|task| task.node == *node);
            let fits = member.may_run(*node, self.target)
                && !self.view.would_pin_stand_in(self.name, *node, member);
            if !member.is_schedulable() || !(stays || fits) {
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

    /// Returns the task of the target revision that keeps `place`, or `None` if there is no such
    /// task.
    ///
    /// A place has two tasks while a replica moves, or after a network partition. The task that a
    /// user has moved is preferred, then the task with fewer replicas beside it, then the task
    /// whose member is not flapping, and finally the task that has been ready for longer.
    fn current_in(&self, place: Place, leaving: &[&TaskView]) -> Option<&'a TaskView> {
        let mut best = None;
        for task in &self.tasks {
            let is_current = place.has(task) && task.fingerprint == self.target.fingerprint;
            if !is_current
                || task.is_draining_or_stopping()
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
            // A member that was unreachable during a move returns with older tasks, which must not
            // undo the move.
            let has_arrived = self.target.moved_to == Some(task.node) && task.is_serving();
            let is_stable = self.members.get(&task.node).is_none_or(|member| !member.is_flapping);
            let placement =
                if may_work { Some((Reverse(self.crowding(task)), is_stable)) } else { None };
            let rank = (has_arrived, placement, progress);
            // The first of equal tasks wins, so that the next plan makes the same choice.
            if best.is_none_or(|(best, _)| rank > best) {
                best = Some((rank, *task));
            }
        }
        best.map(|(_, task)| task)
    }

    /// Returns whether `task` must be replaced by a task on another member.
    fn must_move(&self, task: &TaskView) -> bool {
        if let Some(other) = &self.target.network_of {
            // The task uses the network of another service, so it follows that service.
            return self.has_lost_data(task)
                || first_active_task_member(self.view, other)
                    .is_some_and(|node| node != task.node);
        }
        if self.target.pinning_resources_of(task.slot).next().is_some() {
            // A task stays with its data, even on a drained member.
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
            // The places of a global service already follow the members.
            return false;
        }
        if self.would_block_its_successor(task) {
            return false;
        }

        // If the same revision has worked before, the member may be at fault. During an update, the
        // revision is blamed.
        let fails_here = self.is_accepted() && task.is_failing();
        let may_stay = self
            .members
            .get(&task.node)
            .is_some_and(|member| member.may_run(task.node, self.target));
        // A task in a bad place is better than none.
        (fails_here || !may_stay)
            && self.members.keys().any(|node| self.is_alternative(*node, task))
    }

    /// Returns whether `task` still serves and must stop first, while its Docker engine cannot stop
    /// it. Moving it would cut off its traffic, and its successor could never start.
    fn would_block_its_successor(&self, task: &TaskView) -> bool {
        let member = self.members.get(&task.node);
        self.target.is_stop_first
            && task.is_serving()
            && member.is_some_and(|member| member.lack_of_docker(self.target).is_some())
    }

    /// Returns whether `node` could run the successor of `task` if it had the capacity.
    fn is_alternative(&self, node: NodeId, task: &TaskView) -> bool {
        node != task.node
            && self.members.get(&node).is_some_and(|member| {
                member.is_schedulable()
                    && member.may_run(node, self.target)
                    && !self.view.would_pin_stand_in(self.name, node, member)
            })
    }

    /// Returns the tasks that should leave their member, and for which another member has capacity.
    ///
    /// The capacity is reserved, because two tasks that stop first could otherwise count on the
    /// same memory or port.
    fn reserve_moves(&self, placer: &mut Placer<'a>) -> Vec<&'a TaskView> {
        let mut leaving = Vec::new();
        if !self.tasks.iter().any(|task| self.should_leave(task)) {
            return leaving;
        }

        // A replica that has already stopped gets its reservation before the next replica does.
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

    /// Returns whether `task` is free to move, and is on a drained member or would bring data to a
    /// stand-in.
    fn should_leave(&self, task: &TaskView) -> bool {
        let target = self.target;
        let is_wanted = task.fingerprint == target.fingerprint && task.slot <= target.replicas;
        let is_free = !target.is_global
            && target.network_of.is_none()
            && target.pinning_resources_of(task.slot).next().is_none();

        is_wanted
            && is_free
            && self.members.get(&task.node).is_some_and(|member| {
                member.is_drained || self.view.would_pin_stand_in(self.name, task.node, member)
            })
            && !self.view.has_data_on(self.name, task.node)
    }

    /// Counts the `current` tasks that can be relied on, so that their predecessors may stop.
    fn count_working(&self, current: &[&TaskView]) -> usize {
        // The first new task of an update must stay ready for `monitor`. A new service has no old
        // tasks to protect.
        let is_proven = self.good_fingerprint.is_none()
            || self.is_accepted()
            || current.iter().any(|task| match task.state {
                TaskState::Ready { lasted } => lasted >= self.target.monitor,
                _ => false,
            });
        let working = current.iter().filter(|task| match task.state {
            // A task that has restarted recently may exit again.
            TaskState::Ready { lasted } => {
                is_proven && lasted >= self.target.delay && task.restarts == 0
            }
            // A task without ports that exits successfully has done its work, unlike a server.
            TaskState::Ended { exit_code } => exit_code == 0 && !self.target.has_ports,
            _ => false,
        });
        working.count()
    }

    /// Plans the update order `start-first`, in which an old task is retired only once its
    /// successor works.
    fn start_first(&self, tasks: &Inventory<'a>) -> Replacements<'a> {
        let serving = tasks.outdated.iter().filter(|task| task.is_serving()).count();
        let mut starts = Vec::new();
        if self.can_start {
            // `parallelism` protects the serving tasks. If there are none, all new tasks start at
            // once.
            let budget = if serving == 0 {
                usize::MAX
            } else {
                self.budget(tasks.current.len() - tasks.working)
            };
            starts.extend(tasks.missing.iter().take(budget));
        }

        // Old tasks whose successor already serves are retired first, so that no slot is empty. The
        // highest slots come next, because scaling down removes those.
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
                // The number of serving tasks must never drop below the number of replicas.
                if surplus > 0 {
                    surplus -= 1;
                    retired.push(task);
                }
            } else if !is_open_to_traffic(task)
                || self.is_abandoned(task)
                || tasks.working >= tasks.places
            {
                // An unready task of the last good revision may recover, so it stays until it is
                // replaced.
                retired.push(task);
            }
        }
        Replacements { starts, retired }
    }

    /// Plans the update order `stop-first`, in which the old task of a place stops before the new
    /// task starts, because both would use the same data or port.
    fn stop_first(
        &self,
        tasks: &Inventory<'a>,
        placer: &Placer<'a>,
        gate: &mut FetchGate<'a>,
    ) -> Replacements<'a> {
        let mut starts = Vec::new();
        let mut retired = Vec::new();

        // A place is out of service from the drain of its old task until the new one works.
        let mut out_of_service = tasks.current.len() - tasks.working;
        for place in &tasks.missing {
            let holders: Vec<_> =
                tasks.outdated.iter().filter(|task| place.has(task) && task.is_alive()).collect();
            if holders.iter().all(|task| task.is_draining_or_stopping()) {
                out_of_service += 1;
            }
            // A stopping task still occupies its data. Its member reports it until none of its
            // processes can run.
            let is_free = holders.is_empty() && self.blocking_tasks.is_empty();
            // Without usable data, the attempt to start only reports why the service waits.
            if self.can_start && (is_free || !self.is_data_usable(placer, place.slot)) {
                starts.push(*place);
            }
        }

        // Nothing is stopped for a successor that would then wait for its dependencies.
        if self.can_start {
            for task in &self.blocking_tasks {
                let place =
                    tasks.missing.iter().find(|place| place.has(task)).or(tasks.missing.first());
                if place
                    .is_none_or(|place| self.may_stop_before_successor(task, *place, placer, gate))
                {
                    retired.push(*task);
                }
            }
        }

        let mut budget = self.budget(out_of_service);
        for task in &tasks.outdated {
            let place =
                tasks.missing.iter().find(|place| place.has(task) && is_open_to_traffic(task));
            let Some(place) = place else {
                // Retiring this task takes no further place out of service.
                retired.push(*task);
                continue;
            };
            if self.can_start
                && (budget > 0 || self.is_abandoned(task))
                && self.is_data_usable(placer, task.slot)
            {
                budget = budget.saturating_sub(1);
                if self.may_stop_before_successor(task, *place, placer, gate) {
                    retired.push(*task);
                }
            }
        }
        Replacements { starts, retired }
    }

    /// Returns how many more tasks `parallelism` allows to be replaced while `in_progress`
    /// replacements are running.
    fn budget(&self, in_progress: usize) -> usize {
        let limit = match self.target.parallelism {
            0 => usize::MAX,
            parallelism => parallelism as usize,
        };
        limit.saturating_sub(in_progress)
    }

    /// Returns whether an outdated task is neither ready nor needed for a rollback, like a task of
    /// a failed attempt.
    fn is_abandoned(&self, task: &TaskView) -> bool {
        !matches!(task.state, TaskState::Ready { .. })
            && self.good_fingerprint != Some(&task.fingerprint)
    }

    /// Adds a start to `plan` for each of the `missing` places. Returns false if a place gets no
    /// member, or has to wait for a fetch.
    pub(super) fn plan_starts(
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
            let service = self.name.to_owned();
            let node = if let Some(node) = place.node {
                placer.assign((self.name, place.slot), self.target, node);
                node
            } else {
                let replaced: Vec<&TaskView> =
                    outdated.iter().copied().filter(|task| place.has(task)).collect();
                match placer.place(self.name, place.slot, self.target, &replaced) {
                    Ok(node) => node,
                    Err(error) => {
                        if is_placed {
                            plan.waiting
                                .push(BlockedService { service, reason: error.to_string() });
                        }
                        is_placed = false;
                        // The data of other slots may be on reachable members.
                        continue;
                    }
                }
            };
            if !gate.may_start(UnstartedTask { service: self.name, slot: place.slot, node }) {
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

/// Returns whether `task` takes requests, or will take them when it is ready.
fn is_open_to_traffic(task: &TaskView) -> bool {
    task.is_alive() && task.traffic == DrainState::Open && !task.is_cancelled()
}
