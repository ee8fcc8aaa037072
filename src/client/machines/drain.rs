//! Moves the services of a member to other members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::request::GetSshInfo;
use raptor_api::snapshots::{DrainMember, GetHosts, PlanMoves, VolumeMoveResult};
use raptor_api::{AgentError, ApiClient, WriteRequest};
use raptor_model::display::printable;
use raptor_model::{Name, NodeId, Status};
use raptor_planner::fields;
use raptor_planner::fields::Drain;
use raptor_planner::services::status::{
    AppStatus, ServiceKind, ServiceReport, TaskReport, TaskStateSummary,
};
use raptor_sys::clock::wall_clock;
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::apps::check_tasks_known;
use crate::apps::moves::{DataMoves, SizedMove, join_with_commas};
use crate::apps::readiness::keeps_crashing;
use crate::apps::unreachable::await_stop;
use crate::apps::waiting::{CHANGE_TIMEOUT, WaitOutcome, wait_until};
use crate::change::PlannedChange;
use crate::connect::agent;
use crate::error::{CommandError, ExitStatus};
use crate::interrupt::Interrupt;
use crate::journal::operator_name;
use crate::session::Session;

/// How often a drain asks whether the remaining services can still move.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The options of `raptor drain`.
#[derive(Debug, Clone)]
pub struct DrainOptions {
    /// The member to drain: its name, its id or a unique prefix of the id.
    pub node: String,

    /// Whether to end the drain, so that services may run on the member again.
    pub undo: bool,

    /// Whether the services with data stay on the member.
    pub leave_data: bool,
}

/// A description of what a drain will do. Services are named `APP/SERVICE`.
#[derive(Debug, Serialize)]
pub struct DrainPlan {
    /// The write that sets or removes the drain mark.
    #[serde(flatten)]
    pub request: WriteRequest,
    /// The services without data that will move to other members.
    pub moving: BTreeSet<String>,
    /// The services that stay on the member with their data.
    pub staying: BTreeSet<String>,
    /// The moves of data that the drain needs.
    #[serde(flatten)]
    pub data: DataMoves,
}

/// The result of a drain. Services are named `APP/SERVICE`.
#[derive(Debug, Clone, Serialize)]
pub struct Drained {
    /// The services that have moved to other members.
    pub moved: BTreeSet<String>,
    /// The drained member.
    pub node: Name,
    /// The services that stay on the member with their data.
    pub staying: BTreeSet<String>,
    /// The moves of data, with their results.
    #[serde(flatten)]
    pub data: DataMoves,
    /// Whether the command ended a drain (`--undo`) instead of starting one.
    #[serde(skip)]
    pub is_undone: bool,
    /// Whether the member's agent is unreachable. That is not a failure: the drain is stored, and
    /// applies when the agent is back.
    #[serde(skip)]
    pub is_silent: bool,
}

impl Drained {
    /// Describes the result in one sentence.
    pub fn summary(&self) -> String {
        let node = &self.node;
        if self.is_undone {
            format!(
                "{node} may run services again; replicas will be rebalanced onto it in a minute"
            )
        } else if self.is_silent {
            format!("{node} gets no new services; its tasks keep running until its agent is back")
        } else if self.moved.is_empty() {
            format!("{node} has no services that could move")
        } else {
            format!("{node} is drained: {} moved to other members", join_with_commas(&self.moved))
        }
    }
}

/// The members and services that a drain affects. Services are named `APP/SERVICE`.
#[derive(Default)]
struct DrainScope {
    /// The member that the operator has named, and the members inside its machine.
    members: BTreeMap<NodeId, Name>,
    /// The services that have data on those members.
    bound: BTreeSet<String>,
}

/// The services that have tasks on the drained members.
#[derive(Default)]
struct RemainingServices {
    /// The services that the coordinator moves by itself, each with its number of ready tasks on
    /// all members.
    movable: BTreeMap<String, u32>,
    /// The services that are bound to the drained members by their data.
    with_data: BTreeSet<String>,
}

impl DrainScope {
    fn request(&self, leaves_data: bool) -> PlanMoves {
        PlanMoves::Drain { sources: self.members.keys().copied().collect(), leaves_data }
    }

    /// Returns the write that begins the drain, or ends it if `is_undone` is set.
    fn mark(&self, is_undone: bool) -> WriteRequest {
        let names = join_with_commas(&self.members.values().map(Name::to_string).collect());
        let nodes = self.members.keys().copied();
        if is_undone {
            WriteRequest {
                note: format!("end the drain of {names}"),
                changes: nodes.map(|node| fields::drain(node).unset()).collect(),
            }
        } else {
            WriteRequest {
                note: format!("drain {names}"),
                changes: nodes
                    .map(|node| {
                        fields::drain(node).set(&Drain { at: wall_clock(), by: operator_name() })
                    })
                    .collect(),
            }
        }
    }

    fn remaining(&self, apps: &[AppStatus]) -> RemainingServices {
        let is_here = |task: &TaskReport| {
            task.state != TaskStateSummary::Ended
                && self.members.values().any(|name| task.node.as_ref() == Some(name))
        };

        let mut remaining = RemainingServices::default();
        for (name, service) in
            services(apps).filter(|(_, service)| service.tasks.iter().any(is_here))
        {
            // A running job is waited for, wherever its data is.
            if (service.kind == ServiceKind::Free && !self.bound.contains(&name))
                || service.job.is_some()
            {
                // If the count is unknown, the drain waits for all replicas.
                remaining
                    .movable
                    .insert(name, service.counts.map_or(u32::MAX, |counts| counts.ready));
            } else {
                remaining.with_data.insert(name);
            }
        }
        remaining
    }
}

/// Plans a drain. Performing it waits until the services have moved and are ready.
///
/// # Errors
///
/// Fails if there is no such member, or if the coordinator does not know the tasks.
pub async fn plan_drain(
    session: &Session,
    options: DrainOptions,
    interrupt: Interrupt,
) -> Result<PlannedChange<'_, DrainPlan, Drained>, CommandError> {
    let client = agent::open(session).await?.client;
    // The agent finds members by name, id or the beginning of an id.
    let node = client.call(&GetSshInfo { node: options.node.clone() }).await?.name;
    let members = client.members().await?;
    let Some(member) = members.iter().find(|member| member.name == node) else {
        return Err(CommandError::user(format!("{node} is not a member any more")));
    };
    let is_silent = member.status != Status::Alive;
    if is_silent && !options.undo {
        warn_of_unreachable(session, &node);
    }

    let mut scope = DrainScope::default();
    let affected = client.call(&GetHosts).await?.with_guests([member.id]);
    for member in members.iter().filter(|member| affected.contains(&member.id)) {
        scope.members.insert(member.id, member.name.clone());
    }
    let request = scope.mark(options.undo);
    let mut drained = Drained {
        moved: BTreeSet::new(),
        node,
        staying: BTreeSet::new(),
        data: DataMoves::default(),
        is_undone: options.undo,
        is_silent,
    };

    let mut ready_before = BTreeMap::new();
    if !options.undo {
        let mut data = DataMoves::plan(&client, &scope.request(options.leave_data)).await?;
        scope.bound.extend(data.moves.iter().flat_map(SizedMove::services));
        scope.bound.extend(data.staying.keys().cloned());

        let apps = client.apps().await?;
        apps.iter().try_for_each(check_tasks_known)?;
        let remaining = scope.remaining(&apps);
        drained.moved = remaining.movable.keys().cloned().collect();
        drained.staying = remaining.with_data;
        ready_before = remaining.movable;
        if options.leave_data {
            data.moves.clear();
        }
        drained.staying.retain(|service| {
            data.moves.iter().all(|planned| !planned.services().contains(service))
        });
        drained.data = data;
        drained.omit_global_services();
    }

    let Drained { moved: mut moving, staying, data, .. } = drained.clone();
    moving.retain(|service| !data.drain.immovable.contains_key(service));
    let failure = predicted_failure(&drained.node, &data.drain.immovable);
    // The command succeeds only if those services move after all.
    drained.data.drain.immovable.clear();

    Ok(PlannedChange::new(
        DrainPlan { request: request.clone(), moving, staying, data },
        async move {
            if drained.data.moves.is_empty() {
                client.write_document(&request).await?;
            } else {
                let results = drained.move_data(session, &client, request, &interrupt).await?;
                drained.finish_moves(session, &client, results, &interrupt).await?;
            }
            if !options.undo {
                drained.wait_for_stateless_services(&client, &scope, &interrupt).await?;
                wait_until_ready(&client, &drained.node, &ready_before, &interrupt).await?;
                drained.confirm(session, &client, &scope).await?;
            }
            drained.staying.retain(|service| !drained.moved.contains(service));
            drained.omit_global_services();
            Ok(drained)
        },
    )
    .with_predicted_failure(failure))
}

/// Returns the error of a dry run if some services are `immovable`.
fn predicted_failure(node: &Name, immovable: &BTreeMap<String, String>) -> Option<CommandError> {
    if immovable.is_empty() {
        return None;
    }
    let services = join_with_commas(&immovable.keys().cloned().collect());
    let error = CommandError::user(format!("the drain would fail: {services} cannot leave {node}"));
    Some(error.with_hint("add a member that can run them, or stop them with `raptor service stop`"))
}

impl Drained {
    /// Removes global services from `moved` and `staying`. They stop instead, and have their own
    /// list.
    fn omit_global_services(&mut self) {
        for service in &self.data.drain.stopping {
            self.moved.remove(service);
            self.staying.remove(service);
        }
    }

    /// Waits until the coordinator has moved the services without data. Fails as soon as none of
    /// the remaining services can move.
    async fn wait_for_stateless_services(
        &mut self,
        client: &ApiClient,
        scope: &DrainScope,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        let node = &self.node;
        let remaining = watch::Sender::new(BTreeSet::new());
        let waiting = wait_until(client, interrupt, CHANGE_TIMEOUT, |apps| {
            let RemainingServices { movable, with_data } = scope.remaining(apps);
            self.staying = with_data;
            self.moved.extend(movable.keys().cloned());
            remaining.send_replace(movable.into_keys().collect());
            remaining.borrow().is_empty().then_some(())
        });

        let waited = tokio::select! {
            waited = waiting => waited?,
            reasons = wait_until_stuck(client, scope, remaining.subscribe()) => {
                return Err(stuck_error(node, &reasons));
            }
        };
        match waited {
            WaitOutcome::Done(()) => Ok(()),
            WaitOutcome::Interrupted => Err(interrupted(node)),
            WaitOutcome::TimedOut => Err(CommandError::user(format!(
                "{node} still runs {}",
                join_with_commas(&remaining.borrow())
            ))
            .with_hint("run `raptor services` to see what each service is waiting for")),
        }
    }

    /// Confirms with the drained members that their tasks have stopped. If the coordinator cannot
    /// reach a member, its tasks only seem to be gone.
    async fn confirm(
        &mut self,
        session: &Session,
        client: &ApiClient,
        scope: &DrainScope,
    ) -> Result<(), CommandError> {
        // Members do not report until the cluster has an app.
        if self.is_silent || client.apps().await?.is_empty() {
            return Ok(());
        }

        let is_drained = |name: &Name| scope.members.values().any(|member| member == name);
        let must_stop = |member: &Name, task: &TaskReport| {
            is_drained(member)
                && !self.staying.contains(&format!("{}/{}", task.id.app(), task.id.service()))
        };
        for member in await_stop(client, must_stop).await? {
            if member.tasks.is_some() {
                return Err(CommandError::user(format!("{} still runs tasks", member.name))
                    .with_hint(
                        "the drain remains in effect; run the command again to wait for it",
                    ));
            }
            if is_drained(&member.name) {
                warn_of_unreachable(session, &member.name);
                self.is_silent |= member.name == self.node;
            }
        }
        Ok(())
    }

    /// Asks the agent to write the drain `mark` and to move the data, and returns the result of
    /// each move. Both go in one request, so that a killed command leaves no half-drained member.
    async fn move_data(
        &self,
        session: &Session,
        client: &ApiClient,
        mark: WriteRequest,
        interrupt: &Interrupt,
    ) -> Result<Vec<Result<VolumeMoveResult, AgentError>>, CommandError> {
        let mut request = DrainMember { mark, moves: Vec::new() };
        for planned in &self.data.moves {
            session.note(&planned.describe());
            request.moves.push(planned.plan.clone());
        }

        let mut interrupt = interrupt.clone();
        tokio::select! {
            results = announce_if_slow("the data to move", client.call(&request)) => Ok(results?),
            () = interrupt.raised() => Err(interrupted(&self.node)),
        }
    }

    /// Reports the result of each move, and waits until its services are ready. A failed move does
    /// not stop the others from being reported; the last error is returned.
    async fn finish_moves(
        &mut self,
        session: &Session,
        client: &ApiClient,
        results: Vec<Result<VolumeMoveResult, AgentError>>,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        let mut failure = None;
        for (planned, result) in self.data.moves.iter_mut().zip(results) {
            match planned
                .report_and_await_services(session, client, result.map_err(Into::into), interrupt)
                .await
            {
                Ok(()) => self.moved.extend(planned.services()),
                Err(error) if error.exit_status() == ExitStatus::INTERRUPTED => return Err(error),
                Err(error) => {
                    if let Some(earlier) = failure.replace(error) {
                        session.note(&earlier.render(false));
                    }
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

/// Waits until none of the `remaining` services can move. Returns the reason for each, keyed by
/// `APP/SERVICE`.
async fn wait_until_stuck(
    client: &ApiClient,
    scope: &DrainScope,
    remaining: watch::Receiver<BTreeSet<String>>,
) -> BTreeMap<String, String> {
    loop {
        sleep(RECHECK_INTERVAL).await;
        // The coordinator may be changing. The caller notices if the agent itself is gone.
        let Ok(plan) = client.call(&scope.request(true)).await else {
            continue;
        };

        if !plan.drain.immovable.is_empty()
            && remaining.borrow().iter().all(|service| plan.drain.immovable.contains_key(service))
        {
            return plan.drain.immovable;
        }
    }
}

fn warn_of_unreachable(session: &Session, node: &Name) {
    session.note(&format!(
        "warning: the agent of {node} is unreachable, so raptor cannot see or stop the tasks there"
    ));
}

fn stuck_error(node: &Name, reasons: &BTreeMap<String, String>) -> CommandError {
    let services: Vec<String> = reasons
        .iter()
        .map(|(service, reason)| format!("{service} ({})", printable(reason)))
        .collect();
    CommandError::user(format!("{node} still runs {}", services.join(", "))).with_hint(format!(
        "each service moves as soon as another member can run it; run `raptor drain {node} --undo` to \
         cancel the drain"
    ))
}

fn interrupted(node: &Name) -> CommandError {
    CommandError::interrupted().with_hint(format!(
        "the services continue to move; run `raptor drain {node} --undo` to cancel the drain after the current move"
    ))
}

/// Waits until the moved services have as many ready tasks as before. This is needed because a task
/// that stops first is gone before its successor has started.
async fn wait_until_ready(
    client: &ApiClient,
    node: &Name,
    ready_before: &BTreeMap<String, u32>,
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    let mut unready = BTreeSet::new();
    let waiting = wait_until(client, interrupt, CHANGE_TIMEOUT, |apps| {
        unready.clear();
        let mut is_settled = true;
        for (name, service) in services(apps).filter(|(_, service)| service.job.is_none()) {
            let Some(before) = ready_before.get(&name) else { continue };
            if service.counts.is_none_or(|counts| counts.ready < counts.replicas.min(*before)) {
                unready.insert(format!("{name} ({})", printable(&service.note)));
                is_settled &= service.tasks.iter().any(keeps_crashing);
            }
        }
        is_settled.then_some(())
    });

    if matches!(waiting.await?, WaitOutcome::Interrupted) {
        return Err(interrupted(node));
    }
    if unready.is_empty() {
        return Ok(());
    }
    Err(CommandError::user(format!(
        "these services have left {node}, but are not ready: {}",
        join_with_commas(&unready)
    ))
    .with_hint(format!("run `raptor drain {node} --undo` to allow them there again")))
}

/// Returns the services of all `apps`, each with its qualified name `APP/SERVICE`.
fn services(apps: &[AppStatus]) -> impl Iterator<Item = (String, &ServiceReport)> {
    apps.iter().flat_map(|app| {
        app.services.iter().map(|service| (format!("{}/{}", app.app, service.service), service))
    })
}
