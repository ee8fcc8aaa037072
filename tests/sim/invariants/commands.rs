//! Checks what a command has promised, at the moment when it exits.

use std::time::Duration;

use super::tasks::{DETECTION_TIME, TaskLog};
use super::{Invariant, Verdict};
use crate::history::Fault;
use crate::machine::engine::TaskEventKind;
use crate::workload::{App, Operation, version_of};
use crate::world::{Command, Server, World};

/// How an agent says that its disk has rejected a write.
pub const REJECTED: &str = "cannot save the change";

pub fn check_exit(world: &World, tasks: &TaskLog, command: &Command) -> Verdict {
    if command.operation == Operation::Status && command.has_succeeded() {
        return check_healthy(world, tasks, command);
    }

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

/// Whether another command may have changed `app` while `command` was running.
fn has_rival(world: &World, command: &Command, app: App) -> bool {
    let others = world.commands.iter().filter(|other| !std::ptr::eq(*other, command));
    others.filter(|other| other.operation.affects(app)).any(|other| {
        // A fault can hold back the write of an earlier command.
        let mut visible_at = other.time.end;
        for injected in &world.faults {
            let is_local = matches!(
                injected.fault,
                Fault::HangEngine | Fault::HangGateway | Fault::KillCopiers
            );
            if !is_local && injected.time.start <= visible_at + Duration::from_secs(1) {
                visible_at = visible_at.max(injected.time.end + DETECTION_TIME);
            }
        }
        visible_at >= command.time.start
    })
}

fn check_promise(world: &World, tasks: &TaskLog, command: &Command, app: App) -> Verdict {
    // A command may succeed without a member if it says so.
    let is_vouched_for = |server: &&Server| {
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
        // Only an update is watched after it has become ready, and a deploy after a removal is no update.
        Operation::Deploy { crashes: true, .. } => {
            is_stopped || world.has_run(&Operation::Remove(app))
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

/// `status` has said "no problems", so nothing may have been wrong for longer than it takes to notice.
fn check_healthy(world: &World, tasks: &TaskLog, command: &Command) -> Verdict {
    let since = command.time.start.saturating_sub(DETECTION_TIME);

    let may_have_evicted = world
        .commands
        .iter()
        .any(|other| matches!(other.operation, Operation::Evict(_) | Operation::Other(_)));
    for injected in world.faults_since(world.now) {
        let is_problem = matches!(
            injected.fault,
            Fault::PowerCut | Fault::KillAgent | Fault::SuspendAgent | Fault::FullDisk
        );
        if is_problem && injected.time.start < since && !may_have_evicted {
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
