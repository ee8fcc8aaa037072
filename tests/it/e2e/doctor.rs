//! Tests `raptor doctor` and `raptor agent logs` with `local` members. The tests in `hosts/` cover
//! the other checks of `doctor`.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use crate::e2e::services::Shop;
use crate::support::doctor::{mend, wait_for_finding, wait_for_health};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

fn add_to_log(sandbox: &Sandbox, text: &str) {
    let path = sandbox.machine("local-1").join("agent/agent.log");
    let mut log = OpenOptions::new().append(true).open(path).unwrap();
    log.write_all(format!("{text}\n").as_bytes()).unwrap();
}

/// Creates a support bundle, and returns the names and contents of all its files.
fn bundle(sandbox: &Sandbox, name: &str) -> String {
    let path = sandbox.path().join(name);
    let doctor = sandbox.raptor(["doctor", &format!("--bundle={}", path.display())]);
    doctor.env("HCLOUD_TOKEN", "planted-variable").run().stdout_contains("wrote ");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let run = sandbox.program("tar").arg("-xzvOf").arg(&path).success();
    format!("{}{}", run.stderr, run.stdout)
}

/// Stores values that begin with `planted` wherever raptor accepts secrets. Returns the recovery
/// key, a ticket and the identity key of the member.
fn plant_secrets(shop: &Shop) -> Vec<String> {
    let sandbox = &shop.sandbox;
    sandbox.raptor(["secret", "set", "db"]).stdin("planted-secret").success();
    shop.write("key", "planted-file");
    let more = "    labels: {a: planted-label}\n    secrets: [key]\nsecrets: {key: {file: key}}\n";
    shop.write_web("planted-environment", 1, more);
    shop.deploy(&[]).success();
    let cloud = json!({"driver": "plugin", "plugin": "lab", "available": false,
                       "settings": {"api": "planted-cloud"}});
    for (path, value) in [
        ("compute_types.lab", cloud),
        ("user.name", json!("planted-setting")),
        ("hooks.tell", json!({"event": "user_event", "command": "true planted-hook"})),
        ("backup.targets.dav", json!({"url": "https://127.0.0.1:9/planted-path"})),
        ("user.url", json!("https://ann:planted-login@127.0.0.1:9/")),
    ] {
        sandbox.raptor(["config", "set", path, &value.to_string()]).success();
    }
    let own = json!({"version": 1, "user": {"a": "planted-own-file"}});
    fs::write(sandbox.home().join("mutable_config.json"), own.to_string()).unwrap();
    sandbox.raptor(["chat", "planted-note"]).success();
    sandbox.raptor(["events", "send", "it", "planted-payload"]).success();
    let recovery = sandbox.raptor(["secret", "recovery"]).success().stdout;
    let recovery = fs::read_to_string(recovery.trim()).unwrap();
    let identity =
        fs::read_to_string(sandbox.machine("local-1").join("agent/identity.key")).unwrap();
    let ticket = sandbox.raptor(["ticket", "create"]).success().stdout;
    let longest = |text: String| text.lines().max_by_key(|line| line.len()).unwrap().to_owned();
    let recovery = recovery.lines().find(|line| line.starts_with("AGE-")).unwrap().to_owned();
    vec![recovery, longest(ticket), longest(identity)]
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn bundle_has_logs_and_state_but_no_secret() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    let keys = plant_secrets(&shop);
    let assert_clean = |text: &str| {
        for part in ["machines/local-1/agent.log", "the agent is running", "=== system"] {
            assert!(text.contains(part), "{part} in {text}");
        }
        for secret in keys.iter().map(String::as_str).chain(["planted"]) {
            assert_eq!(text.lines().find(|line| line.contains(secret)), None);
        }
    };
    // The agent logs none of this, but a hook or a driver may print it.
    add_to_log(sandbox, &keys[..2].join(" "));
    add_to_log(sandbox, "https://a:planted-1@example.org/?b=planted-2 password=planted-3");
    add_to_log(sandbox, "-----BEGIN PRIVATE KEY-----\nplanted-4\n-----END PRIVATE KEY-----");
    add_to_log(sandbox, "planted-variable planted-own-file");
    sandbox.kill_machine("local-1");
    assert_clean(&bundle(sandbox, "without-agent.tar.gz"));

    sandbox.raptor(["agent", "start"]).success();
    for place in "secret file label environment cloud setting hook login".split(' ') {
        add_to_log(sandbox, &format!("it said planted-{place}."));
    }
    let text = bundle(sandbox, "whole.tar.gz");
    assert_clean(&text);
    assert!(text.contains("it said ***.") && text.contains("\"app\": \"shop\""), "{text}");
    let again = sandbox.raptor(["doctor", "--bundle=whole.tar.gz"]).current_dir(sandbox.path());
    again.run().status(1).stderr_contains("already exists");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn doctor_and_logs_work_with_and_without_agents() {
    let sandbox = &Sandbox::new();
    sandbox.spawn(2);
    wait_for_health(sandbox);
    let report = sandbox.raptor(["doctor", "-o", "json"]).success().stdout_json();
    let findings = report["findings"].as_array().unwrap();
    assert_eq!(findings.len(), 2, "{report}");
    for finding in findings {
        mend(sandbox, finding);
    }
    sandbox.raptor(["doctor"]).success().stdout_contains("no problems");
    sandbox.raptor(["doctor", "nobody"]).run().status(1);

    sandbox.raptor(["agent", "logs"]).run().status(2).stderr_contains("local-1, local-2");
    let mut following = sandbox.raptor(["agent", "logs", "-f", "local-1"]).start();
    following.lines(1);
    sandbox.kill_machine("local-1");
    sandbox.kill_machine("local-2");
    add_to_log(sandbox, "error: last words");
    wait_until(CONVERGENCE_LIMIT, "the new line", || {
        if following.printed("last words") { Ok(()) } else { Err(String::new()) }
    });
    let last = sandbox.raptor(["agent", "logs", "local-1", "-n", "1", "-o", "json"]).success();
    assert_eq!(last.stdout_json(), json!({"node": "local-1", "text": "error: last words"}));

    let report = sandbox.raptor(["doctor", "local-1", "-o", "json"]).run().status(1).stdout_json();
    assert_eq!(report["checks"]["udp"], "not_checked", "{report}");
    let finding = wait_for_finding(|| sandbox.raptor([""; 0]), "agent", "local-1");
    assert!(finding["message"].as_str().unwrap().ends_with("last words"), "{finding}");
    mend(sandbox, &finding);
    wait_for_health(sandbox);
}
