//! Machines that must not be recreated, because an operator has destroyed them or because they have expired. The
//! driver's folders and `/proc` show what exists, independently of raptor.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use crate::e2e::fleet::MENDED;
use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::{stays, wait_until};

/// Short times until dead machines and surplus ones are destroyed.
const IMPATIENCE: &str = r#"{"destroy_stopped_after_ms": 1000, "stabilization_window_ms": 2000}"#;

/// The living members according to the first agent that answers. The command line does not know the machines
/// that members have created.
fn alive(sandbox: &Sandbox) -> BTreeSet<String> {
    let output = sandbox.directories().into_iter().find_map(|name| {
        // The folder may be deleted between two checks.
        let socket = sandbox.socket(&name)?;
        let run = sandbox.raptor(["--connect", &socket, "members", "-o", "json"]).run();
        serde_json::from_str::<Vec<Value>>(&run.stdout).ok()
    });
    let members = output.unwrap_or_default();
    let living = members.iter().filter(|member| member["status"] == "alive");
    living.map(|member| text(&member["name"])).collect()
}

/// Waits until exactly `count` machines exist, all of them alive and each with one agent.
fn wait_for_exactly(sandbox: &Sandbox, count: usize) -> BTreeSet<String> {
    wait_until(MENDED, &format!("exactly {count}"), || {
        let (there, alive) = (sandbox.directories(), alive(sandbox));
        let agents = sandbox.processes_with(&["agent run"]).len();
        let is_so = there.len() == count && there == alive && agents == count;
        if is_so { Ok(there) } else { Err(format!("{there:?}, alive {alive:?}, {agents} agents")) }
    })
}

fn fleet_of(count: usize) -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.spawn(count);
    sandbox.raptor(["config", "set", "fleet", IMPATIENCE]).success();
    sandbox.raptor(["scale", &count.to_string()]).success();
    wait_for_exactly(&sandbox, count);
    sandbox
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_destroyed_by_a_user_is_not_restored() {
    let sandbox = fleet_of(3);
    let first = wait_for_exactly(&sandbox, 3);
    sandbox.raptor(["destroy", "local-2", "--yes"]).success();
    // The rule creates another machine and never restores the destroyed one.
    let second = wait_for_exactly(&sandbox, 3);
    assert_eq!(first.difference(&second).collect::<Vec<_>>(), ["local-2"]);
    let remains = wait_until(MENDED, "its tombstone", || {
        let document = sandbox.document_at("local-1");
        let retired = document["retired"].as_object().cloned().unwrap_or_default();
        let found = retired.into_iter().find(|(_, tombstone)| tombstone["name"] == "local-2");
        found.map(|(_, tombstone)| tombstone).ok_or("none")
    });
    // Its age still counts from when it was requested.
    assert!(remains["created_at"].as_str() < remains["at"].as_str(), "{remains}");
    sandbox.raptor(["scale", "2"]).success();
    let third = wait_for_exactly(&sandbox, 2);
    stays(Duration::from_secs(10), "nobody comes back, nobody else comes", || {
        let there = sandbox.directories();
        if there == third { Ok(()) } else { Err(format!("{there:?}")) }
    });
    // Nobody is left that could undo this, and nobody does so while it is in progress.
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    assert_eq!(sandbox.directories(), BTreeSet::new());
    sandbox.wait_for_silence();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cluster_with_a_ttl_destroys_itself_when_it_expires() {
    let sandbox = Sandbox::new();
    let run = sandbox.raptor(["spawn", "--count", "3", "--ttl", "20s"]).success();
    assert!(!run.stderr.contains("recovery key"), "{run:?}");
    wait_until(MENDED, "its end is announced", || {
        let run = sandbox.raptor(["status"]).run();
        let is_told = run.stdout.contains("local-2 expires at");
        if is_told { Ok(()) } else { Err(run.stdout) }
    });
    wait_until(MENDED, "no machine left", || {
        let there = sandbox.directories();
        if there.is_empty() { Ok(()) } else { Err(format!("{there:?}")) }
    });
    sandbox.wait_for_silence();
    sandbox.raptor(["members"]).run().stderr_contains("there is no cluster");
    assert!(!sandbox.home().join("recovery").exists(), "{:?}", sandbox.files());
}
