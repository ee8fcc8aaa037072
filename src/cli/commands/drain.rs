//! `raptor drain`

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use raptor_api::request::GetSshInfo;
use raptor_api::snapshots::{DrainMember, Moved, PlanMoves};
use raptor_api::{
    AgentError, ApiClient, AppStatus, ReportedState, ServiceKind, TaskReport, WriteRequest,
};
use raptor_model::{Name, NodeId, Status};
use raptor_sys::wait::announced;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cli::connect::agent;
use crate::cli::error::{CliError, ExitStatus};
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::moves::{DataMoves, SizedMove, list};
use crate::cli::operations::apps::{CHANGE_TIMEOUT, Waited, wait_until};
use crate::cli::operations::cordon::{begin_drain, end_drain};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text, printable};

/// How often a drain asks whether the remaining services can still move.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Move the services of a member to others, such as before a reboot
///
/// A service without data must be ready elsewhere before it stops here. One with volumes takes them along,
/// stops for some seconds, and loses no write. Those whose data cannot move are listed. New services avoid
/// the member until `--undo`, which moves nothing back. The drain continues if you interrupt the command.
///
/// If no other member can run a service without data, that service keeps running and the command fails.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor drain web-1
  raptor ssh web-1 -- sudo reboot
  raptor drain web-1 --undo")]
pub struct DrainArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,

    /// Let services run there again
    #[arg(long)]
    pub undo: bool,

    /// Leave the services with data where they are
    #[arg(long, conflicts_with = "undo")]
    pub leave_data: bool,
}

#[derive(Debug, Serialize)]
struct DrainPlan {
    #[serde(flatten)]
    request: WriteRequest,
    moving: BTreeSet<String>,
    staying: BTreeSet<String>,
    #[serde(flatten)]
    data: DataMoves,
}

impl Report for DrainPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.line(&self.request.note);
        for service in &self.moving {
            text.line(format!("move {service} to another member"));
        }
        for (service, why) in &self.data.immovable {
            text.line(format!("cannot move {service}: {}", printable(why)));
        }
        self.data.text(text);
        for service in &self.staying {
            let why = self.data.staying.get(service).map(|why| format!(": {why}"));
            text.line(format!("leave {service} where its data is{}", why.unwrap_or_default()));
        }
    }
}

#[derive(Debug, Clone, Serialize)]
struct Drained {
    moved: BTreeSet<String>,
    node: Name,
    staying: BTreeSet<String>,
    #[serde(flatten)]
    data: DataMoves,
    #[serde(skip)]
    is_undone: bool,
    /// Its agent does not answer. That is no failure: the drain is stored, and holds when the agent is back.
    #[serde(skip)]
    is_silent: bool,
}

impl Drained {
    fn summary(&self) -> String {
        let node = &self.node;
        if self.is_undone {
            format!("{node} may run services again; replicas spread to it in a minute")
        } else if self.is_silent {
            format!("{node} gets no new services; what runs there goes on until its agent is back")
        } else if self.moved.is_empty() {
            format!("{node} has no services that could move")
        } else {
            format!("{node} is drained: {} moved to other members", list(&self.moved))
        }
    }
}

impl Report for Drained {
    fn text(&self, text: &mut Text) {
        self.data.text(text);
        text.note(self.summary());
        if !self.staying.is_empty() {
            let staying = list(&self.staying);
            text.note(format!("these stay with their data, and stop with the machine: {staying}"));
        }
        for (service, why) in &self.data.staying {
            text.note(format!("{service}: {why}"));
        }
    }
}

/// Drains a member, and waits until its services have moved.
pub async fn run(
    globals: &GlobalOptions,
    arguments: DrainArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    // The agent finds members by name, id or the beginning of an id.
    let node = client.call(&GetSshInfo { node: arguments.node.clone() }).await?.name;
    let members = client.members().await?;
    let Some(member) = members.iter().find(|member| member.name == node) else {
        return Err(CliError::user(format!("{node} is not a member any more")));
    };
    let is_silent = member.status != Status::Alive;
    if is_silent && !arguments.undo {
        globals.note(&format!(
            "warning: the agent of {node} does not answer, so raptor can neither see nor stop what runs there"
        ));
    }

    let source = member.id;
    let request = if arguments.undo {
        WriteRequest { note: format!("end the drain of {node}"), changes: vec![end_drain(source)] }
    } else {
        WriteRequest { note: format!("drain {node}"), changes: vec![begin_drain(source)] }
    };
    let mut drained = Drained {
        moved: BTreeSet::new(),
        node,
        staying: BTreeSet::new(),
        data: DataMoves::default(),
        is_undone: arguments.undo,
        is_silent,
    };

    let mut bound = BTreeSet::new();
    if !arguments.undo {
        let leaves_data = arguments.leave_data;
        let mut data = DataMoves::plan(&client, &PlanMoves::Drain { source, leaves_data }).await?;
        bound.extend(data.moves.iter().flat_map(SizedMove::services));
        bound.extend(data.staying.keys().cloned());
        (drained.moved, drained.staying) =
            services_on(&client.apps().await?, &drained.node, &bound);
        if leaves_data {
            data.moves.clear();
        }
        drained
            .staying
            .retain(|service| data.moves.iter().all(|one| !one.services().contains(service)));
        drained.data = data;
    }

    let Drained { moved: mut moving, staying, data, .. } = drained.clone();
    moving.retain(|service| !data.immovable.contains_key(service));
    // The command succeeds only if those services move after all.
    drained.data.immovable.clear();

    Ok(Outcome::change(DrainPlan { request: request.clone(), moving, staying, data }, async move {
        if drained.data.moves.is_empty() {
            client.write(&request).await?;
        } else {
            let results = drained.move_data(globals, &client, request, &interrupt).await?;
            drained.finish_moves(globals, &client, results, &interrupt).await?;
        }
        if !arguments.undo {
            drained.wait_for_others(&client, source, &bound, &interrupt).await?;
            // The tasks of a member that has failed meanwhile are no longer listed, but have not stopped.
            let members = client.members().await?;
            drained.is_silent |= members.iter().any(|member| {
                member.name == drained.node
                    && matches!(member.status, Status::Failed | Status::Left)
            });
        }
        drained.staying.retain(|service| !drained.moved.contains(service));
        Ok(drained.into())
    }))
}

impl Drained {
    /// Waits until the coordinator has moved the services that are not `bound` by data. Fails as soon as none of
    /// the remaining services can move.
    async fn wait_for_others(
        &mut self,
        client: &ApiClient,
        source: NodeId,
        bound: &BTreeSet<String>,
        interrupt: &Interrupt,
    ) -> Result<(), CliError> {
        let node = &self.node;
        let remaining = watch::Sender::new(BTreeSet::new());
        let waiting = wait_until(client, interrupt, CHANGE_TIMEOUT, |apps| {
            let (movable, staying) = services_on(apps, node, bound);
            self.staying = staying;
            self.moved.extend(movable.iter().cloned());
            remaining.send_replace(movable);
            remaining.borrow().is_empty().then_some(())
        });

        let waited = tokio::select! {
            waited = waiting => waited?,
            reasons = wait_until_stuck(client, source, remaining.subscribe()) => {
                return Err(stuck(node, &reasons));
            }
        };
        match waited {
            Waited::Done(()) => Ok(()),
            Waited::Interrupted => Err(interrupted(node)),
            Waited::TimedOut => {
                Err(CliError::user(format!("{node} still runs {}", list(&remaining.borrow())))
                    .with_hint("`raptor services` shows what each service waits for"))
            }
        }
    }

    /// Sends the mark and the moves in one request, so that a killed command leaves no half-drained member.
    async fn move_data(
        &self,
        globals: &GlobalOptions,
        client: &ApiClient,
        mark: WriteRequest,
        interrupt: &Interrupt,
    ) -> Result<Vec<Result<Moved, AgentError>>, CliError> {
        let mut request = DrainMember { mark, moves: Vec::new() };
        for planned in &self.data.moves {
            globals.note(&planned.describe());
            request.moves.push(planned.plan.clone());
        }

        let mut interrupt = interrupt.clone();
        tokio::select! {
            results = announced("the data to move", client.call(&request)) => Ok(results?),
            () = interrupt.raised() => Err(interrupted(&self.node)),
        }
    }

    /// Reports every move, even if an earlier move has failed.
    async fn finish_moves(
        &mut self,
        globals: &GlobalOptions,
        client: &ApiClient,
        results: Vec<Result<Moved, AgentError>>,
        interrupt: &Interrupt,
    ) -> Result<(), CliError> {
        let mut failure = None;
        for (one, result) in self.data.moves.iter_mut().zip(results) {
            match one.finish(globals, client, result.map_err(Into::into), interrupt).await {
                Ok(()) => self.moved.extend(one.services()),
                Err(error) if error.exit_status() == ExitStatus::INTERRUPTED => return Err(error),
                Err(error) => {
                    if let Some(earlier) = failure.replace(error) {
                        globals.note(&earlier.render(false));
                    }
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

/// Returns once none of the `remaining` services can leave `source`, with the reason for each.
async fn wait_until_stuck(
    client: &ApiClient,
    source: NodeId,
    remaining: watch::Receiver<BTreeSet<String>>,
) -> BTreeMap<String, String> {
    loop {
        sleep(RECHECK_INTERVAL).await;
        // The coordinator may be changing. The caller notices if the agent itself is gone.
        let Ok(plan) = client.call(&PlanMoves::Drain { source, leaves_data: true }).await else {
            continue;
        };

        if !plan.immovable.is_empty()
            && remaining.borrow().iter().all(|service| plan.immovable.contains_key(service))
        {
            return plan.immovable;
        }
    }
}

fn stuck(node: &Name, reasons: &BTreeMap<String, String>) -> CliError {
    let services: Vec<String> =
        reasons.iter().map(|(service, why)| format!("{service} ({})", printable(why))).collect();
    CliError::user(format!("{node} still runs {}", services.join(", "))).with_hint(format!(
        "each service moves as soon as another member can run it; `raptor drain {node} --undo` ends the drain"
    ))
}

fn interrupted(node: &Name) -> CliError {
    CliError::interrupted().with_hint(format!(
        "the services continue to move; `raptor drain {node} --undo` ends the drain after the current move"
    ))
}

/// The services with tasks on a member: those that the coordinator moves, and those with data.
fn services_on(
    apps: &[AppStatus],
    node: &Name,
    bound: &BTreeSet<String>,
) -> (BTreeSet<String>, BTreeSet<String>) {
    let is_here =
        |task: &TaskReport| task.node.as_ref() == Some(node) && task.state != ReportedState::Ended;
    let (mut movable, mut staying) = (BTreeSet::new(), BTreeSet::new());
    for app in apps {
        for service in app.services.iter().filter(|service| service.tasks.iter().any(is_here)) {
            let name = format!("{}/{}", app.app, service.service);
            // A job that runs is waited for, wherever its data is.
            let is_free = (service.kind == ServiceKind::Free && !bound.contains(&name))
                || service.job.is_some();
            if is_free { &mut movable } else { &mut staying }.insert(name);
        }
    }
    (movable, staying)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_does_not_answer_is_not_called_empty() {
        let drained = Drained {
            moved: ["shop/web".to_owned()].into(),
            node: "web-1".parse().unwrap(),
            staying: BTreeSet::new(),
            data: DataMoves::default(),
            is_undone: false,
            is_silent: true,
        };
        assert!(drained.summary().ends_with("goes on until its agent is back"));
        assert_eq!(drained.exit_status(), ExitStatus::DONE);
    }
}
