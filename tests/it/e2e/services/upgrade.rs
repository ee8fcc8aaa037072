//! Tests `raptor upgrade` with `local` members that run an app.

use std::fs;

use rustix::process::Signal;
use serde_json::Value;

use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::support::binaries::NextBinary;
use crate::support::load::get;
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

fn upgrade(sandbox: &Sandbox, binary: &NextBinary) -> Invocation {
    sandbox.raptor(["upgrade", "--yes", "--to"]).arg(&binary.path).limit(LIMIT * 4)
}

fn status_text(sandbox: &Sandbox) -> String {
    sandbox.raptor(["status"]).run().stdout
}

fn wait_for_warning(sandbox: &Sandbox, part: &str, is_expected: bool) {
    wait_until(LIMIT * 2, &format!("{part:?} in the status: {is_expected}"), || {
        let status = status_text(sandbox);
        if !status.is_empty() && status.contains(part) == is_expected {
            Ok(())
        } else {
            Err(status)
        }
    });
}

/// Returns whether both the supervisor and the agent of the member `name` run `binary`.
fn runs_binary(sandbox: &Sandbox, name: &str, binary: &NextBinary) -> bool {
    ["supervise", "run"].iter().all(|verb| binary.is_run_by(sandbox.agent(name, verb).unwrap().pid))
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn member_rolls_back_by_itself_from_a_binary_that_crashes_exits_or_hangs() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    shop.write_web("one", 1, "    x-machines: [local-1]\n");
    shop.deploy(&[]).success();
    let task = shop.processes(1);
    let second = sandbox.agent("local-2", "run").unwrap();
    for (statements, why) in [
        ("fputs(\"error: no such instruction\\n\", stderr); abort();", "no such instruction"),
        ("return 0;", "the new binary exited (exit status: 0)"),
        ("pause();", "not healthy within 10 s: it is not responding"),
    ] {
        let broken = NextBinary::broken(sandbox.path(), statements);
        let unconfirmed = sandbox.raptor(["upgrade", "--to"]).arg(&broken.path).run();
        unconfirmed.status(1).stderr_contains(&broken.sha256).stderr_contains("add --yes");
        let run = upgrade(sandbox, &broken).args(["--timeout", "10s"]).run().status(1);
        run.stderr_contains("has stopped at local-1: it rolled back").stderr_contains(why);
        sandbox.wait_for_alive(2);
        wait_until(LIMIT, "a ready service", || {
            let service = shop.service("web");
            if service["ready"] == 1 { Ok(()) } else { Err(service) }
        });
    }
    assert_eq!(
        sandbox.agent("local-2", "run").unwrap(),
        second,
        "the upgrade continued after the failure"
    );
    assert_eq!(shop.processes(1), task);

    // The failure is recorded in the document, so the other members know of it even while local-1
    // is unreachable.
    wait_for_warning(sandbox, "(not upgraded: local-1, local-2)", true);
    wait_until(LIMIT, "the failure in the document", || {
        let upgrades = sandbox.document_at("local-2")["upgrades"].to_string();
        if upgrades.contains("not healthy within") { Ok(()) } else { Err(upgrades) }
    });
    sandbox.raptor(["upgrade", "--cancel"]).success();
    wait_for_warning(sandbox, "upgrade", false);
    sandbox
        .raptor(["events", "--kind", "upgrade"])
        .success()
        .stdout_contains("cancelled the upgrade");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn upgrade_survives_interruptions_keeps_the_tasks_and_reaches_a_member_that_was_away() {
    let shop = Shop::new(4);
    let sandbox = &shop.sandbox;
    let next = NextBinary::healthy(shop.sandbox.path());
    // The agent reads this file when the upgrade arrives, so it needs no restart.
    let own_file = sandbox.machine("local-4").join("mutable_config.json");
    fs::write(&own_file, r#"{"accept": {"upgrades": false}}"#).unwrap();
    sandbox.kill_machine("local-3");
    for name in ["local-1", "local-2", "local-4"] {
        sandbox.wait_for_status(name, "local-3", "failed");
    }
    shop.write_web("one", 3, "");
    shop.deploy(&[]).success();
    let tasks = shop.tasks("web");
    let processes = shop.processes(3);

    let plan = upgrade(sandbox, &next).args(["--dry-run", "-o", "json"]).success().stdout_json();
    assert_eq!(plan["batches"], serde_json::json!([["local-1"], ["local-2"], ["local-4"]]));
    assert!(text(&plan["others"]["local-3"]).contains("unreachable"), "{plan}");
    let mut first = upgrade(sandbox, &next).start();
    first.wait_for_stderr("checking the new agent");
    first.signal(Signal::INT);
    first.finish(LIMIT).status(130).stderr_contains("continues in the background");
    assert!(
        !runs_binary(sandbox, "local-2", &next),
        "the upgrade did not wait for the first member"
    );

    let mut resumed = sandbox.raptor(["upgrade", "-o", "json"]).start();
    wait_until(LIMIT * 4, "the end of the upgrade", || {
        for _ in 0..10 {
            get(shop.port).unwrap();
        }
        if resumed.is_running() { Err("it runs") } else { Ok(()) }
    });
    let result = resumed.finish(LIMIT).status(3).stdout_json();
    let results: Vec<&Value> =
        result["members"].as_array().unwrap().iter().map(|member| &member["result"]).collect();
    // The first member got the binary from the interrupted command. On a busy host, the second
    // member may have got it too.
    assert!(results[1] == "upgraded" || results[1] == "unchanged", "{result}");
    assert_eq!([results[0], results[2], results[3]], ["unchanged", "away", "skipped"], "{result}");
    assert_eq!(
        ["local-1", "local-2", "local-4"].map(|name| runs_binary(sandbox, name, &next)),
        [true, true, false]
    );
    let gateways = sandbox.processes_with(&["agent gateway"]);
    assert!(gateways.iter().any(|gateway| next.is_run_by(gateway.pid)), "{gateways:?}");
    assert_eq!((shop.tasks("web"), shop.processes(3)), (tasks, processes));
    wait_for_warning(
        sandbox,
        "not done on local-4: `accept` in its local configuration does not allow upgrades",
        true,
    );
    wait_for_warning(sandbox, "not done on local-3: unreachable", true);

    // The old binary starts both local-2 and local-3. Both must end up running the new binary.
    sandbox.kill_machine("local-2");
    sandbox.raptor(["agent", "start"]).success();
    assert!(runs_binary(sandbox, "local-2", &next));
    wait_until(LIMIT * 2, "that the member which was unreachable has caught up", || {
        let state = fs::read_to_string(sandbox.machine("local-3").join("agent/upgrade.json"));
        let state = state.map_err(|error| error.to_string())?;
        if state.contains("\"done\"") { Ok(()) } else { Err(state) }
    });
    assert!(runs_binary(sandbox, "local-3", &next));

    // Old and new members, and the old command, work together.
    sandbox.wait_for_alive(4);
    shop.write_web("two", 4, "");
    shop.deploy(&[]).success();
    sandbox.raptor_at("local-4", ["exec", "--", "true"]).success();
    sandbox.raptor_at("local-1", ["logs", "shop/web"]).success().stdout_contains("two listens");
    if std::env::var_os("RAPTOR_TEST_NEXT").is_some() {
        // See `tests/support/second-build.sh`.
        let refused = sandbox.raptor_at("local-1", ["config", "set", "user.flux", "1"]).run();
        refused.status(1).stderr_contains("`flux` needs a newer raptor than local-4");
    }
}
