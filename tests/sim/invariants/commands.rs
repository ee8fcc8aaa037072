//! Checks what a command has promised, at the moment when it exits.

use std::time::Duration;

use super::tasks::{DETECTION_TIME, TaskLog};
use super::{Invariant, Verdict};
use crate::history::{FOREVER, Fault};
use crate::machine::engine::TaskEventKind;
use crate::workload::{App, Operation, version_of};
use crate::world::{Command, InjectedFault, Server, World};

/// The message with which an agent reports that it could not write a change to its disk.
pub const REJECTED: &str = "cannot save the change";
/// How long a new agent may take to find the other members.
const RECONNECT_TIME: Duration = Duration::from_secs(3);

pub fn check_exit(world: &World, tasks: &TaskLog, command: &Command) -> Verdict {
    if command.operation == Operation::Status && command.has_succeeded() {
        return check_healthy(world, tasks, command);
    }

    check_reachability(world, command)?;

    for app in App::ALL {
        if !command.operation.affects(app) || has_rival(world, command, app) {
            continue;
        }
        if command.has_succeeded() {
            check_promise(world, tasks, command, app)?;
        } else if command.has_printed(REJECTED) {
            check_no_effect(tasks, command, app)?;
        }
    }
    Ok(())
}

/// A command must reach a member whose agent has been back for some seconds, even through a relay.
fn check_reachability(world: &World, command: &Command) -> Verdict {
    let is_recent = |injected: &InjectedFault| match injected.fault {
        Fault::CutLinkTo(_) if injected.time.end >= FOREVER => {
            injected.time.start + DETECTION_TIME > command.time.start
        }
        Fault::KillAgent | Fault::RestartAgent => {
            injected.time.end + RECONNECT_TIME > command.time.start
        }
        fault => {
            fault.may_delay_writes() && injected.time.end + 2 * DETECTION_TIME > command.time.start
        }
    };
    let may_have_left = (0..world.machines.len()).any(|machine| world.may_be_evicted(machine));
    let has_missed_member = match command.operation {
        Operation::Reach(_) => !command.has_succeeded(),
        _ => command.has_printed("raptor cannot reach"),
    };

    if has_missed_member && !may_have_left && !world.faults.iter().any(is_recent) {
        return Invariant::Responsiveness.violated("a healthy member was unreachable");
    }
    Ok(())
}

/// Whether another command may have changed `app` while `command` was running.
fn has_rival(world: &World, command: &Command, app: App) -> bool {
    let others = world.commands.iter().filter(|other| !std::ptr::eq(*other, command));
    others.filter(|other| other.operation.affects(app)).any(|other| {
        // A fault can hold back the write of an earlier command.
        let mut visible_at = other.time.end;
        if other.machine == command.machine
            && other.has_succeeded()
            && visible_at <= command.time.start
        {
            return false;
        }
        for injected in &world.faults {
            // The mesh routes around a link that stays cut, and a dead machine never delivers its
            // write.
            let end =
                if injected.time.end < FOREVER { injected.time.end } else { injected.time.start };
            if injected.fault.may_delay_writes()
                && injected.time.start <= visible_at + Duration::from_secs(1)
            {
                visible_at = visible_at.max(end + DETECTION_TIME);
            }
        }
        visible_at > command.time.start
    })
}

fn has_evicted(world: &World, command: &Command, machine: usize) -> bool {
    match command.operation {
        Operation::Evict(target, _) => {
            target == machine && (command.has_succeeded() || command.has_printed("it is evicted"))
        }
        Operation::Prune => {
            let evicted = &world.machines[command.machine].state().evicted_members;
            world.members[machine].id.is_some_and(|id| evicted.contains(&id))
        }
        _ => false,
    }
}

fn check_promise(world: &World, tasks: &TaskLog, command: &Command, app: App) -> Verdict {
    // A command may succeed without a member if it warns about that member. It promises nothing
    // about former members.
    let is_vouched_for = |server: &&Server| {
        if world.commands.iter().any(|other| has_evicted(world, other, server.machine)) {
            return false;
        }

        let name = &world.machines[server.machine].name;
        let stderr = command.output.iter().flat_map(|output| output.stderr.lines());
        !stderr.filter(|line| line.starts_with("warning")).any(|line| line.contains(name))
    };
    let all = world.servers(app);
    let mut vouched = all.iter().filter(is_vouched_for);
    let is_routed = |server: &Server| world.machines[server.machine].routes_to(&server.spec.id);
    let is_stopped = tasks
        .steady_wish(command.machine, app, Duration::MAX)
        .is_none_or(|wish| wish.replicas == 0);
    let may_lack_tasks = is_stopped || tasks.has_recent_kill(world, app);

    let holds = match &command.operation {
        // Only an update is watched after it has become ready, and a deploy after a removal is no
        // update.
        Operation::Deploy { crashes: true, .. } => {
            is_stopped || follows_removal(world, command, app)
        }
        Operation::Deploy { version, .. } => {
            let is_new = |server: &Server| version_of(&server.spec) == version;
            (may_lack_tasks || all.iter().any(|server| is_new(server) && is_routed(server)))
                && vouched.all(|server| is_new(server) || !is_routed(server))
        }
        Operation::Scale { replicas, .. } => {
            (may_lack_tasks || all.len() >= *replicas) && vouched.count() <= *replicas
        }
        Operation::Start(_) | Operation::Restart(_) => may_lack_tasks || !all.is_empty(),
        Operation::Stop(_) | Operation::Remove(_) => vouched.count() == 0,
        Operation::Move { target, .. } => {
            may_lack_tasks || all.iter().any(|server| server.machine == *target)
        }
        Operation::Drain(machine) => {
            (app.has_volume() && command.has_printed("stay with their data"))
                || vouched.all(|server| server.machine != *machine)
        }
        _ => true,
    };
    if holds {
        return Ok(());
    }

    let arguments = command.operation.arguments();
    Invariant::CommandKeepsPromise
        .violated(format!("`{arguments}` has succeeded, but these run: {}", describe(&all)))
}

/// Whether `app` was removed before `command`, and has had no working revision since.
fn follows_removal(world: &World, command: &Command, app: App) -> bool {
    let removal = Operation::Remove(app);
    let is_good_deploy = |other: &Command| {
        matches!(other.operation, Operation::Deploy { crashes: false, .. })
            && other.operation.app() == Some(app)
            && other.has_succeeded()
    };

    // In a partition, the member that took the command may not have known of a later deploy.
    let was_split = world.faults.iter().any(|injected| injected.fault.may_split_cluster());
    let earlier =
        world.commands.iter().rev().filter(|other| other.time.start <= command.time.start);
    earlier
        .take_while(|other| was_split || !is_good_deploy(other))
        .any(|other| other.operation == removal)
}

fn check_no_effect(tasks: &TaskLog, command: &Command, app: App) -> Verdict {
    let has_stopped = tasks.events_since(command.time.start, app).any(|logged| {
        logged.machine == command.machine && logged.event.kind == TaskEventKind::Stopping
    });
    if has_stopped && tasks.steady_wish(command.machine, app, command.time.start).is_none() {
        let arguments = command.operation.arguments();
        return Invariant::DurableDocument
            .violated(format!("`{arguments}` was rejected, but has stopped a task"));
    }
    Ok(())
}

/// How long raptor may take to notice a hanging runtime. An idle runtime is listed once a minute,
/// and gets 30 s to respond.
const HANG_DETECTION_TIME: Duration = Duration::from_secs(90);

/// Checks a `status` that has reported no problems. Nothing may have been wrong for longer than
/// raptor takes to notice.
fn check_healthy(world: &World, tasks: &TaskLog, command: &Command) -> Verdict {
    let since = command.time.start.saturating_sub(DETECTION_TIME);

    for injected in world.faults_since(world.now) {
        let is_problem = matches!(
            injected.fault,
            Fault::PowerCut | Fault::KillAgent | Fault::SuspendAgent | Fault::FullDisk
        );
        let hangs = matches!(injected.fault, Fault::HangEngine | Fault::HangGateway)
            && injected.time.start + HANG_DETECTION_TIME < since
            && world.machines[injected.machine].engine().running().next().is_some();
        if (hangs || (is_problem && injected.time.start < since))
            && !world.may_be_evicted(injected.machine)
        {
            return Invariant::HonestStatus
                .violated(format!("no problems despite {:?}", injected.fault));
        }
    }

    for app in App::ALL {
        let Some(wish) = tasks.steady_wish(command.machine, app, since) else { continue };
        let is_steady = wish.revision.is_some() && tasks.events_since(since, app).next().is_none();
        if is_steady && world.servers(app).len() < wish.replicas {
            return Invariant::HonestStatus
                .violated(format!("no problems although {} lacks tasks", app.name()));
        }
    }
    Ok(())
}

pub fn describe(servers: &[Server]) -> String {
    let describe = |server: &Server| {
        format!("{} ({}) on m{}", server.spec.id, version_of(&server.spec), server.machine + 1)
    };
    format!("[{}]", servers.iter().map(describe).collect::<Vec<_>>().join(", "))
}
