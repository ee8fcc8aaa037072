//! Runs the final phase of every history: the faults heal, the cluster must converge, and an
//! operator follows the remedies that `status` prints.

use std::time::Duration;

use raptor_model::{ClusterRecords, Problem, ProblemKind, Reason, Subject, SubjectKind};
use serde_json::Value;

use super::commands::{REJECTED, describe};
use super::data::{copy_by_hand, is_copied};
use super::fleet::{check_secret, fleet_discrepancy};
use super::routes::check_routes;
use super::tasks::Wish;
use super::{Invariant, Verdict};
use crate::history::Fault;
use crate::workload::{App, Operation, Removal, version_of};
use crate::world::{Command, World};

/// After the loss of a member, the coordinator waits for a minute before it lets a deploy fail.
const CONVERGENCE_TIME: Duration = Duration::from_secs(90);
/// A rule waits for ten minutes for a member that has announced a reboot, or for the machine of a
/// killed `spawn`.
const FLEET_CONVERGENCE_TIME: Duration = Duration::from_mins(15);
/// The coordinator replaces a standby that has been unreachable for this long.
const STANDBY_REPLACEMENT_TIME: Duration = Duration::from_mins(10);
/// The cluster has converged if all is well and nobody writes for this long.
const QUIET_TIME: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// One remedy can uncover another problem, and some problems pass by themselves.
const REMEDY_ROUNDS_MAX: u32 = 8;

pub fn check_recovery(world: &mut World) -> Verdict {
    world.timeline.record(None, "the steps are over, and all temporary faults heal");
    world.heal();
    // The cluster may destroy a machine while the operator is using it.
    world.allows_misses = true;
    // A stall cannot be healed early.
    let stalls =
        world.faults_since(world.now).filter(|injected| injected.fault == Fault::StallAgent);
    let healed_at = stalls.map(|injected| injected.time.end).max().unwrap_or(world.now);
    world.wait(POLL_INTERVAL.max(healed_at.saturating_sub(world.now)))?;
    world.await_commands()?;

    if have_evicted_each_other(world) {
        // A third member may still tell one of them.
        world.wait(CONVERGENCE_TIME)?;
        if have_evicted_each_other(world) {
            return world.checker.writes.check_kept(world, &world.survivors());
        }
    }

    let mut problems = Vec::new();
    let mut has_applied_remedy = false;
    for _ in 0..REMEDY_ROUNDS_MAX {
        let document = converge(world)?;
        let members = world.survivors();
        let Some(&operator) = members.first() else { return Ok(()) };
        world.checker.writes.check_kept(world, &members)?;

        check_apps_are_whole(&document)?;
        problems = status(world, operator)?;
        if !has_applied_remedy {
            check_commands_last(world, &document)?;
            check_gaps_are_announced(world, &problems)?;
            check_secret(world, &document)?;
        }

        problems.retain(|problem| !problem.is_warning() && !is_expected_to_remain(world, problem));
        if problems.is_empty() {
            return check_routes(world);
        }

        // Data comes first, because a member with data cannot be removed.
        problems.sort_by_key(|problem| {
            problem.iter_with_consequences().all(|part| part.kind != ProblemKind::Volume)
        });
        let mut remedies = problems.iter().map(|problem| remedy(world, problem));
        let operations = remedies.find(|operations| !operations.is_empty()).unwrap_or_default();
        if operations.is_empty() && world.has_rule() {
            world.wait(FLEET_CONVERGENCE_TIME / REMEDY_ROUNDS_MAX)?;
        }
        for operation in operations {
            has_applied_remedy = true;
            world.start_command(operator, operation);
            world.perform("await-commands")?;
            if !world.commands.last().is_some_and(Command::has_succeeded) {
                break;
            }
        }
    }
    Invariant::RemediesWork.violated(format!("this problem stays: {}", problems[0]))
}

/// Returns whether two running members have evicted each other. They are separate clusters from
/// then on.
fn have_evicted_each_other(world: &World) -> bool {
    let has_evicted = |operator: usize, victim: usize| {
        world.commands.iter().any(|command| {
            command.machine == operator
                && command.has_succeeded()
                && matches!(command.operation, Operation::Evict(target, _) if target == victim)
        })
    };

    let members = world.survivors();
    members.iter().any(|&left| {
        members
            .iter()
            .any(|&right| left != right && has_evicted(left, right) && has_evicted(right, left))
    })
}

/// A reason why the cluster has not converged yet.
enum Discrepancy {
    NotCopied(App),
    Other(String),
}

impl Discrepancy {
    fn describe(self) -> String {
        match self {
            Self::NotCopied(app) => format!("{} is not copied", app.volume()),
            Self::Other(description) => description,
        }
    }
}

/// Waits until the cluster has converged, and returns its document.
fn converge(world: &mut World) -> Verdict<ClusterRecords> {
    let start = world.now;
    let mut deadline =
        start + if world.has_rule() { FLEET_CONVERGENCE_TIME } else { CONVERGENCE_TIME };
    let mut last = ClusterRecords::default();
    let mut quiet_since = world.now;

    while world.now < quiet_since + QUIET_TIME {
        let members = world.survivors();
        let mut documents = Vec::new();
        for &index in &members {
            documents.push(world.ask(index, async |api| api.document().await)?.ok());
        }

        if world.now > start + CONVERGENCE_TIME {
            retire_unadmitted(world, &members, &documents);
        }

        let mismatch = match documents.first() {
            None => None,
            Some(Some(document))
                if documents.iter().all(|other| other.as_ref() == Some(document)) =>
            {
                let has_changed = std::mem::replace(&mut last, document.clone()) != *document;
                fleet_discrepancy(world, document)
                    .map(Discrepancy::Other)
                    .or_else(|| discrepancy(world, document))
                    .or(has_changed
                        .then(|| Discrepancy::Other("the document keeps changing".to_owned())))
            }
            Some(_) => Some(Discrepancy::Other(
                "the documents differ, or an agent is unreachable".to_owned(),
            )),
        };
        if let Some(mismatch) = mismatch {
            if matches!(mismatch, Discrepancy::NotCopied(_)) && has_dead_standby(world, &last) {
                deadline = deadline.max(start + STANDBY_REPLACEMENT_TIME + CONVERGENCE_TIME);
            }
            if world.now > deadline {
                world.perform(&format!(
                    "on m{} raptor status",
                    world.survivors().first().unwrap_or(&0) + 1
                ))?;
                world.await_commands()?;
                return Invariant::Convergence.violated(mismatch.describe());
            }
            quiet_since = world.now;
        }
        world.wait(POLL_INTERVAL)?;
    }
    Ok(last)
}

/// Stops counting the machines that never became members, because the member that admitted them had
/// been evicted. They have no document, and no document lists them. `documents` has one entry for
/// each of `members`.
fn retire_unadmitted(world: &mut World, members: &[usize], documents: &[Option<ClusterRecords>]) {
    let is_empty = |document: &ClusterRecords| document.raw()["members"].is_null();
    let received: Vec<&ClusterRecords> =
        documents.iter().flatten().filter(|document| !is_empty(document)).collect();
    let mut entries =
        received.iter().filter_map(|document| document.raw()["members"].as_object()).flatten();
    if !entries.any(|(_, member)| member["evicted"] == true) {
        return;
    }

    for (&index, own_document) in members.iter().zip(documents) {
        let id = world.id(index).to_string();
        let is_listed = received.iter().any(|document| !document.raw()["members"][&id].is_null());
        if own_document.as_ref().is_none_or(is_empty) && !is_listed {
            world.timeline.record(Some(index), "was never admitted");
            world.members[index].has_retired = true;
        }
    }
}

fn has_dead_standby(world: &World, document: &ClusterRecords) -> bool {
    let members: Vec<_> = world.survivors().into_iter().map(|index| world.id(index)).collect();
    let records = document.deployed_apps();
    let mut standbys =
        records.values().flat_map(|record| record.ownership.standbys.values().flatten());
    standbys.any(|standby| !members.contains(standby))
}

/// Describes how the machines differ from `document`.
fn discrepancy(world: &World, document: &ClusterRecords) -> Option<Discrepancy> {
    let records = document.deployed_apps();
    let coordinators = world.coordinators().len();
    if coordinators != 1 && !records.is_empty() {
        return Some(Discrepancy::Other(format!("{coordinators} members coordinate")));
    }

    let members: Vec<_> = world.survivors().into_iter().map(|index| world.id(index)).collect();
    let undrained: Vec<_> =
        members.iter().filter(|id| document.raw()["drained"][id.to_string()].is_null()).collect();
    for app in App::ALL {
        let record = records.get(app.name());
        let wish = Wish::of(app, record.map(AsRef::as_ref));
        let servers = world.servers(app);

        // Only an operator can help in these cases. `status` must say so.
        let is_stranded = record
            .is_some_and(|record| record.owners.values().any(|owner| !members.contains(owner)));
        let has_never_worked =
            record.is_some_and(|record| record.last_good.is_none() && !record.failed.is_empty());
        let may_lack_lease = app == App::Queue && members.len() == 1;
        let lacks_member =
            undrained.is_empty() || (app == App::Tool && !undrained.contains(&&world.id(0)));
        if has_never_worked
            || lacks_member
            || ((is_stranded || may_lack_lease) && servers.is_empty())
            || runs_crashing_version(world, app, &wish)
        {
            continue;
        }

        let are_right = servers.iter().all(|server| {
            wish.revision.as_ref() == Some(&server.spec.revision)
                && world.machines[server.machine].routes_to(&server.spec.id)
        });
        if servers.len() != wish.replicas || !are_right {
            return Some(Discrepancy::Other(format!(
                "{} should have {wish:?}, but has {}",
                app.name(),
                describe(&servers)
            )));
        }

        for server in servers.iter().filter(|_| app.has_volume()) {
            let host = world.id(server.machine);
            if wish.owner != Some(host) {
                return Some(Discrepancy::Other(format!(
                    "{} does not run on the owner of its volume",
                    app.name()
                )));
            }
            if undrained.iter().any(|id| **id != host)
                && !world.has_patched(app)
                && !is_copied(world, app, server.machine)
            {
                return Some(Discrepancy::NotCopied(app));
            }
        }
    }
    None
}

/// A deploy cannot notice a crashing revision while its service is stopped, and does not watch a
/// first revision.
fn runs_crashing_version(world: &World, app: App, wish: &Wish) -> bool {
    let may_be_unwatched =
        world.has_run(&Operation::Stop(app)) || world.has_run(&Operation::Remove(app));
    may_be_unwatched
        && wish
            .revision
            .as_ref()
            .is_some_and(|revision| world.checker.tasks.has_crashed(app, revision))
}

/// A merge of a removal and a change must leave all of an app or nothing.
fn check_apps_are_whole(document: &ClusterRecords) -> Verdict {
    for (name, record) in document.deployed_apps() {
        if record.unreadable.is_some()
            || document.raw()["apps"][name.as_str()]["created_at"].is_null()
        {
            return Invariant::DurableDocument.violated(format!("only a part of {name} is left"));
        }
    }
    Ok(())
}

/// Checks that acknowledged writes have survived, and that the last command for each app has won.
fn check_commands_last(world: &World, document: &ClusterRecords) -> Verdict {
    let members = world.survivors();
    for command in &world.commands {
        // A member that evicts itself exits, so the eviction must not depend on that member.
        if command.operation == Operation::Evict(command.machine, Removal::Evict)
            && command.has_succeeded()
            && members.len() + 1 == world.members.len()
            && document.raw()["members"][world.id(command.machine).to_string()]["evicted"] != true
        {
            return Invariant::DurableDocument.violated("an acknowledged eviction is lost");
        }

        if let Operation::SetConfig { key } = &command.operation {
            let is_set = document.raw()["config"]["user"][key] == true;
            if !is_set && command.has_succeeded() && members.contains(&command.machine) {
                return Invariant::DurableDocument
                    .violated(format!("the acknowledged {key} is lost"));
            }
            if is_set && command.has_printed(REJECTED) {
                return Invariant::DurableDocument.violated(format!("the rejected {key} is set"));
            }
        }
    }

    // Without a connection, only their clocks tell members which command is later.
    if world.faults.iter().any(|injected| matches!(injected.fault, Fault::WrongClock(_))) {
        return Ok(());
    }
    for app in App::ALL {
        let mut earlier: Vec<_> =
            world.commands.iter().filter(|command| command.operation.app() == Some(app)).collect();
        // A crashing revision is rolled back, so the command before it still decides.
        while earlier.last().is_some_and(|command| is_rolled_back(command)) {
            earlier.pop();
        }
        let Some(last) = earlier.pop() else { continue };
        let is_contested = earlier.iter().any(|other| other.time.end > last.time.start);
        if is_contested || !last.has_succeeded() || !members.contains(&last.machine) {
            continue;
        }

        let replicas =
            Wish::of(app, document.deployed_apps().get(app.name()).map(AsRef::as_ref)).replicas;
        let servers = world.servers(app);
        let has_won = match &last.operation {
            Operation::Deploy { version, .. } => {
                !document.raw()["apps"][app.name()].is_null()
                    && servers.iter().all(|server| version_of(&server.spec) == version)
            }
            Operation::Scale { replicas: wanted, .. } => replicas == *wanted || replicas == 0,
            Operation::Start(_) => replicas > 0,
            Operation::Stop(_) | Operation::Remove(_) => servers.is_empty(),
            _ => true,
        };
        if !has_won {
            return Invariant::DurableDocument
                .violated(format!("`{}` was undone", last.operation.arguments()));
        }
    }
    Ok(())
}

fn is_rolled_back(command: &Command) -> bool {
    matches!(command.operation, Operation::Deploy { crashes: true, .. })
        && command.has_printed("runs as before")
}

fn check_gaps_are_announced(world: &World, problems: &[Problem]) -> Verdict {
    for app in App::ALL {
        let ledger = &world.checker.writes;
        let missing = &ledger.missing_from_server(world, app) & &ledger.expected(world, app);
        let is_announced =
            problems.iter().flat_map(Problem::iter_with_consequences).any(|problem| {
                !problem.is_warning() && problem.subjects.contains(&Subject::volume(app.volume()))
            });
        if !missing.is_empty() && !is_announced {
            return Invariant::HonestStatus.violated(format!(
                "nothing says that {} lacks the writes {missing:?}",
                app.name()
            ));
        }
    }
    Ok(())
}

fn status(world: &mut World, machine: usize) -> Verdict<Vec<Problem>> {
    world.start_command(machine, Operation::Status);
    world.await_commands()?;

    let output = world.commands.last().and_then(|command| command.output.as_ref());
    let Some(mut report) =
        output.and_then(|output| serde_json::from_str::<Value>(&output.stdout).ok())
    else {
        return Invariant::HonestStatus.violated("`status` has printed no report");
    };
    let problems: Vec<Problem> = serde_json::from_value(report["details"].take()).unwrap();
    for problem in &problems {
        world.timeline.record(Some(machine), format!("  | {:?}: {problem}", problem.severity));
    }
    Ok(problems)
}

/// Whether a problem is expected to remain, because its fault is permanent or because it reports on
/// the last few minutes.
fn is_expected_to_remain(world: &World, problem: &Problem) -> bool {
    // Only another Compose file helps if the only member that an app allows is gone.
    if says_app_is_down(problem, App::Tool) && !world.survivors().contains(&0) {
        return true;
    }

    if problem.kind == ProblemKind::Clock {
        return world.faults.iter().any(|injected| matches!(injected.fault, Fault::WrongClock(_)));
    }
    matches!(problem.reason, Reason::TaskRestarts | Reason::MemberFlapping)
}

fn says_app_is_down(problem: &Problem, app: App) -> bool {
    problem.subjects.iter().any(|subject| match subject.kind {
        SubjectKind::App => subject.name == app.name() && problem.reason == Reason::NeverReady,
        SubjectKind::Service => subject.name.split('/').next() == Some(app.name()),
        SubjectKind::Volume => subject.name == app.volume(),
        _ => false,
    })
}

/// Returns the commands that an operator would run after reading `problem`, if they want to keep
/// all data that still exists.
fn remedy(world: &World, problem: &Problem) -> Vec<Operation> {
    let serial = world.commands.len();
    let text = problem.to_string();
    let printed = commands_in(&text);
    let find = |part: &str| printed.iter().find(|command| command.contains(part));
    let paste = |command: &&str| {
        let member = &world.machines[world.survivors()[0]].name;
        Operation::Other(
            command
                .replace("NEW", &format!("kept{serial}"))
                .replace("NAME", member)
                .replace("NODE", member),
        )
    };

    let last_command =
        world.commands.iter().rfind(|command| command.operation != Operation::Status);
    let last_output = last_command.and_then(|command| command.output.as_ref());

    // `volume create` asks before it gives up a volume whose last copy is on a dead member.
    if let Some(creation) = find("volume create")
        && last_output.is_some_and(|output| output.stderr.contains("give up the volume"))
    {
        return vec![paste(&format!("{creation} --allow-missing-data").as_str())];
    }

    // `prune` names the data of a dead member that it would give up, and prints how to consent.
    if find("prune").is_some()
        && let Some(output) = last_output
        && let Some(consent) =
            commands_in(&output.stderr).iter().find(|command| command.starts_with("prune --force"))
    {
        return vec![paste(consent)];
    }
    if let Some(removal) = find("volume rm")
        && let [_, _, volume, "--node", member] = removal.split(' ').collect::<Vec<_>>()[..]
    {
        copy_by_hand(
            world.machines.iter().rfind(|machine| machine.name == member).unwrap(),
            volume,
        );
        return vec![paste(removal)];
    }
    if let Some(unpack) = find("--as NEW") {
        return [unpack].into_iter().chain(find("volume forget")).map(paste).collect();
    }

    // The log of a crashing task tells the operator to fix the app.
    let broken = App::ALL.into_iter().find(|app| find(&format!("logs {}", app.name())).is_some());
    let fix = broken.map(|app| Operation::Deploy {
        app,
        version: format!("fix{serial}"),
        crashes: false,
        patch: None,
    });
    if find("deploy").is_some() && fix.is_some() {
        return Vec::from_iter(fix);
    }

    if let Some(command) = [
        "volume recover",
        "volume create",
        "service restart",
        "--undo",
        "evict",
        "prune",
        "destroy --force",
    ]
    .into_iter()
    .find_map(find)
    {
        return vec![paste(command)];
    }

    // This remedy names no command. A rule would add the member by itself, or remove it again.
    if text.contains("add a full member") && world.survivors().len() == 1 && !world.has_rule() {
        return vec![Operation::Spawn];
    }
    Vec::from_iter(fix)
}

/// Returns the arguments of the commands that a message quotes.
fn commands_in(message: &str) -> Vec<&str> {
    message.split('`').filter_map(|part| part.strip_prefix("raptor ")).collect()
}
