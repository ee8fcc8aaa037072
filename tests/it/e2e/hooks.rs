//! Tests hooks, which are commands that run after an event.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(30);

/// Returns the events that the hooks have received so far. Each hook appends one line of JSON.
fn received_events(sandbox: &Sandbox) -> Vec<Value> {
    let text = fs::read_to_string(sandbox.path().join("events")).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the settings of a hook that appends its input to the file `events`.
fn hook(sandbox: &Sandbox, event: &str, predicate: &str) -> String {
    let command = format!("cat >>'{}'", sandbox.path().join("events").display());
    json!({"event": event, "predicate": predicate, "command": command}).to_string()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn hooks_run_when_machines_join_and_leave() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    for (name, event, predicate) in [
        ("hears", "cluster_change", ""),
        ("deaf", "cluster_change", "false"),
        ("made", "after_assimilate", "grep -q local-2"),
    ] {
        let path = format!("hooks.{name}");
        sandbox.raptor(["config", "set", &path, &hook(&sandbox, event, predicate)]).success();
    }
    sandbox.raptor(["spawn"]).success();
    // The existing member runs its `cluster_change` hook for the new member. The `after_assimilate`
    // hook runs where `spawn` ran.
    wait_until(LIMIT, "both hooks", || {
        let events = received_events(&sandbox);
        let assimilated: Vec<&Value> =
            events.iter().filter(|event| event["event"] == "after_assimilate").collect();
        let saw_two_members = events.iter().any(|event| {
            let members = event["members"].as_array().map_or(0, Vec::len);
            event["event"] == "cluster_change" && members == 2
        });
        let is_complete = saw_two_members
            && assimilated.len() == 1
            && assimilated[0]["machine"]["name"] == "local-2";
        if is_complete { Ok(()) } else { Err(format!("{events:?}")) }
    });
    // The event contains the machine, how to reach it, and the other members.
    let event =
        received_events(&sandbox).into_iter().find(|event| event["event"] == "after_assimilate");
    let event = event.unwrap();
    let member = sandbox.members().into_iter().find(|member| member["name"] == "local-2").unwrap();
    let machine = &event["machine"];
    assert_eq!((&machine["node"], &machine["address"]), (&member["id"], &member["address"]));
    assert_eq!(
        (&machine["compute_type"], &machine["server_type"]),
        (&json!("local"), &json!("headless"))
    );
    assert_eq!(machine["access"]["kind"], "local");
    assert_eq!(event["members"].as_array().map(Vec::len), Some(2));
    let before = received_events(&sandbox).len();
    sandbox.raptor(["destroy", "local-2", "--yes"]).success();
    wait_until(LIMIT, "the hook for the removal", || {
        let events = received_events(&sandbox);
        let last = events.last().map_or_default(|event| event["members"].clone());
        let is_alone = last.as_array().is_some_and(|members| members.len() == 1);
        if events.len() > before && is_alone { Ok(()) } else { Err(format!("{events:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn hook_command_runs_the_hooks_of_an_event() {
    let sandbox = Sandbox::new();
    let hooks = json!({"version": 1, "hooks": {
        "echo": {"event": "after_mesh", "command": "cat"},
        "never": {"event": "after_slave", "predicate": "exit 1", "command": "echo never"},
        "bad": {"event": "after_slave", "command": "exit 4"},
    }});
    fs::write(sandbox.home().join("mutable_config.json"), hooks.to_string()).unwrap();
    let run = sandbox.raptor(["module", "hook", "after_mesh"]).stdin("{\"a\":1}").run();
    run.status(0).stdout_is("{\"a\":1}\necho: done\n");
    let run = sandbox.raptor(["module", "hook", "after_slave", "-o", "json"]).run().status(3);
    let runs = run.stdout_json();
    assert_eq!(
        (text(&runs[0]["hook"]), text(&runs[0]["outcome"])),
        ("bad".into(), "failed".into())
    );
    assert_eq!(text(&runs[0]["why"]), "it exited with status 4");
    assert_eq!(
        (text(&runs[1]["hook"]), text(&runs[1]["outcome"])),
        ("never".into(), "skipped".into())
    );
    let run = sandbox.raptor(["module", "hook", "after_mash"]).run().status(1);
    run.stderr_contains("no hook and no event named after_mash").stderr_contains("after_mesh");
}
