//! Tests that machines are not recreated after an operator has destroyed them or after they have
//! expired. The driver's directories and `/proc` show what exists, independently of raptor.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use crate::e2e::fleet::REPAIR_LIMIT;
use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::{stays, wait_until};

/// Fleet settings under which dead and surplus machines are destroyed quickly.
const SHORT_DELAYS: &str = r#"{"destroy_stopped_after_ms": 1000, "stabilization_window_ms": 2000}"#;

/// Returns the names of the members that are alive, according to the first agent that responds. The
/// function connects to each agent directly, because the command line does not know the machines
/// that members have created.
fn alive(sandbox: &Sandbox) -> BTreeSet<String> {
    let output = sandbox.directories().into_iter().find_map(|name| {
        // The directory may be deleted between two checks.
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
    wait_until(REPAIR_LIMIT, &format!("exactly {count}"), || {
        let machines = sandbox.directories();
        let alive = alive(sandbox);
        let agents = sandbox.processes_with(&["agent run"]).len();
        let is_settled = machines.len() == count && machines == alive && agents == count;
        if is_settled {
            Ok(machines)
        } else {
            Err(format!("{machines:?}, alive {alive:?}, {agents} agents"))
        }
    })
}

/// Creates a cluster of `count` machines, with a rule that maintains that number.
fn fleet_of(count: usize) -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.spawn(count);
    sandbox.raptor(["config", "set", "fleet", SHORT_DELAYS]).success();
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
    let tombstone = wait_until(REPAIR_LIMIT, "its tombstone", || {
        let document = sandbox.document_at("local-1");
        let retired = document["retired"].as_object().cloned().unwrap_or_default();
        let found = retired.into_iter().find(|(_, tombstone)| tombstone["name"] == "local-2");
        found.map(|(_, tombstone)| tombstone).ok_or("none")
    });
    // The tombstone keeps the time at which the machine was requested.
    assert!(tombstone["created_at"].as_str() < tombstone["at"].as_str(), "{tombstone}");
    sandbox.raptor(["scale", "2"]).success();
    let third = wait_for_exactly(&sandbox, 2);
    stays(Duration::from_secs(10), "the same machines exist", || {
        let machines = sandbox.directories();
        if machines == third { Ok(()) } else { Err(format!("{machines:?}")) }
    });
    // The rule must not recreate machines while `destroy --all` is in progress.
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
    wait_until(REPAIR_LIMIT, "`status` to announce the expiry", || {
        let run = sandbox.raptor(["status"]).run();
        let is_announced = run.stdout.contains("local-2 expires at");
        if is_announced { Ok(()) } else { Err(run.stdout) }
    });
    wait_until(REPAIR_LIMIT, "no machine left", || {
        let machines = sandbox.directories();
        if machines.is_empty() { Ok(()) } else { Err(format!("{machines:?}")) }
    });
    sandbox.wait_for_silence();
    sandbox.raptor(["members"]).run().stderr_contains("there is no cluster");
    assert!(!sandbox.home().join("recovery").exists(), "{:?}", sandbox.files());
}
