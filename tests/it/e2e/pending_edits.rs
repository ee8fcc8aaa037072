//! Tests edits of `mutable_config.json` while a cluster is running.

use std::fs;

use serde_json::{Value, json};

use crate::e2e::terminal::on_a_terminal;
use crate::support::sandbox::Sandbox;

fn write_file(sandbox: &Sandbox, content: &Value) {
    fs::write(sandbox.home().join("mutable_config.json"), content.to_string()).unwrap();
}

/// Returns the settings in the cluster's document.
fn cluster_settings(sandbox: &Sandbox) -> Value {
    sandbox.raptor(["config", "export"]).success().stdout_json()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn edits_are_pending_until_applied_and_overwrite_nothing_unasked() {
    let sandbox = Sandbox::new();
    let raptor = |line: &str| sandbox.raptor(line.split(' '));
    write_file(&sandbox, &json!({"fleet": {"max": 7}, "user": {"old": 1}}));
    sandbox.spawn(1);
    raptor("config set fleet.max=8").success();
    assert_eq!(raptor("members").success().stderr, "");

    let mut file = json!({
        "fleet": {"max": 7, "replace_after_ms": "45s"},
        "rules": {"web": {"min": 0}},
        "ssh": {"connect_timeout_ms": "1m"},
    });
    write_file(&sandbox, &file);
    raptor("config get fleet.replace_after_ms")
        .success()
        .stdout_is("30000\n")
        .stderr_contains("raptor config apply");
    raptor("config get ssh.connect_timeout_ms").success().stdout_is("60000\n");
    assert_eq!(raptor("rule ls -o json").success().stdout_json(), json!({}));

    raptor("config apply").success();
    let applied =
        json!({"fleet": {"max": 8, "replace_after_ms": 45_000}, "rules": {"web": {"min": 0}}});
    assert_eq!(cluster_settings(&sandbox), applied);
    assert_eq!(raptor("members").success().stderr, "");

    let path = sandbox.home().join("mutable_config.json");
    fs::write(&path, "{").unwrap();
    raptor("config apply").run().status(1);
    fs::remove_file(&path).unwrap();
    raptor("config apply").success();
    file["fleet"]["max"] = json!(9);
    write_file(&sandbox, &file);
    raptor("config apply --yes").run().status(1).stderr_contains("fleet.max: 8 -> 9 (conflict");
    assert_eq!(cluster_settings(&sandbox), applied);

    raptor("config apply --force").success();
    assert_eq!(cluster_settings(&sandbox)["fleet"]["max"], 9);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn changing_command_offers_the_edits_only_on_a_terminal_and_without_yes() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    write_file(&sandbox, &json!({"fleet": {"max": 7}}));
    let on_terminal = |arguments: &str| on_a_terminal(&sandbox, arguments).stdin("y\n").success();

    sandbox.raptor(["config", "set", "user.a", "1"]).success().stderr_contains("pending edits");
    on_terminal("config set user.a 2 --yes").stdout_contains("pending edits");
    assert!(cluster_settings(&sandbox)["fleet"].is_null());

    on_terminal("config set fleet.claim_ms 2m").stdout_contains("fleet.max: (not set) -> 7");
    assert_eq!(cluster_settings(&sandbox)["fleet"], json!({"max": 7, "claim_ms": 120_000}));
}
