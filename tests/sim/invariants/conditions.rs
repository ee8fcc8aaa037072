//! Evaluates the conditions of `expect` and `await` steps, with which a handwritten history checks
//! more than the invariants.

use std::time::Duration;

use raptor_machines::initialise::load_key_and_machine_file;

use super::commands::describe;
use super::notifications::{check_all_resolved, check_messages};
use crate::history::{parse_number, reject};
use crate::machine::engine::TaskEventKind;
use crate::workload::{App, JOB, SERVER, version_of};
use crate::world::World;

/// Checks `condition`. The error describes what was found instead.
pub fn check_condition(world: &World, condition: &str) -> Result<(), String> {
    let words: Vec<&str> = condition.split_whitespace().collect();
    let last_command = || world.commands.last().unwrap_or_else(|| reject("no command has run"));
    let count_is = |found: usize, expected: &str| {
        require(found == parse_number::<usize>(expected), found.to_string())
    };

    match words[..] {
        ["success"] => require(last_command().has_succeeded(), "no success"),
        ["failure"] => require(
            last_command().output.as_ref().is_some_and(|output| !output.is_success),
            "no failure",
        ),
        [verb @ ("output" | "no-output"), ref text @ ..] => {
            let is_printed = last_command().has_printed(&world.with_names(&text.join(" ")));
            require(
                last_command().output.is_some() && is_printed == (verb == "output"),
                "another output",
            )
        }
        ["messages", count] => count_is(world.checker.messages.len(), count),
        [verb @ ("message" | "no-message"), ref text @ ..] => {
            let last = world.checker.messages.last().map_or("", |last| &last.notification.text);
            let is_sent = last.contains(&world.with_names(&text.join(" ")));
            require(is_sent == (verb == "message"), format!("{last:?}"))
        }
        ["all-resolved"] => check_all_resolved(world),
        ["messages-match-faults"] => check_messages(world),
        ["members", count] => count_is(world.survivors().len(), count),
        [verb @ ("is" | "is-not"), left, right] => {
            require((world.find(left) == world.find(right)) == (verb == "is"), "the opposite")
        }
        ["equipped", count, equipment] => {
            let survivors = world.survivors().into_iter();
            let found: Vec<String> = survivors.map(|index| equipment_of(world, index)).collect();
            let matching = found.iter().filter(|found| *found == equipment).count();
            require(matching == parse_number::<usize>(count), format!("{found:?}"))
        }
        ["rented", count] => count_is(world.cloud.instances().len(), count),
        ["created", count] => count_is(world.machines.len(), count),
        ["servers", app, count] => count_is(world.servers(App::parse(app)).len(), count),
        ["servers", app, count, "on", machine] => {
            let servers = world.servers(App::parse(app));
            count_is(
                servers.iter().filter(|server| server.machine == world.find(machine)).count(),
                count,
            )
        }
        ["version", app, version] => {
            let servers = world.servers(App::parse(app));
            require(
                !servers.is_empty()
                    && servers.iter().all(|server| version_of(&server.spec) == version),
                describe(&servers),
            )
        }
        ["starts", app, service, count] => {
            if ![JOB, SERVER].contains(&service) && !world.has_patched(App::parse(app)) {
                reject(format!("unknown service: {service}"));
            }

            let events = world
                .checker
                .tasks
                .events_since(Duration::ZERO, App::parse(app))
                .map(|logged| &logged.event);
            count_is(
                events
                    .filter(|event| {
                        event.kind == TaskEventKind::Started && event.spec.id.service() == service
                    })
                    .count(),
                count,
            )
        }
        [verb @ ("all-writes" | "missing-writes"), app] => {
            let app = App::parse(app);
            require(world.servers(app).len() == 1, describe(&world.servers(app)))?;
            let missing = world.checker.writes.missing_from_server(world, app);
            require(
                missing.is_empty() == (verb == "all-writes"),
                format!("the missing writes {missing:?}"),
            )
        }
        _ => reject("unknown condition"),
    }
}

/// Returns the server type of a machine, followed by `+engine` if it has a container engine.
fn equipment_of(world: &World, index: usize) -> String {
    let machine = &world.machines[index];
    let (_, file) = load_key_and_machine_file(&machine.home).unwrap();
    let engine = if machine.state().has_engine { "+engine" } else { "" };
    format!("{}{engine}", file.description.server_type)
}

fn require(holds: bool, otherwise: impl Into<String>) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}
