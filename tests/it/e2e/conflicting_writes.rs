//! Tests a document with valid writes that contradict each other, and with invalid values from an
//! older version. Such a document must not block commands or repairs, and every error must name the
//! command that fixes it.

use std::fs;

use serde_json::{Value, json};

use crate::e2e::fleet::{REPAIR_LIMIT, wait_for_rule};
use crate::e2e::removal::request_document;
use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// Writes values below `config` that no command would accept, but that can result from merging the
/// two sides of a network partition.
fn write_unchecked(sandbox: &Sandbox, member: &str, values: &[(&str, Value)]) {
    let set = |(path, value): &(&str, Value)| {
        let path = format!("config.{path}");
        json!({ "change": "set", "path": path, "value": value })
    };
    let changes: Vec<Value> = values.iter().map(set).collect();
    let body = json!({ "note": "from elsewhere", "changes": changes }).to_string();
    request_document(sandbox, member, "POST", &body).unwrap();
}

/// Returns the configuration errors that `status` reports.
fn config_errors(sandbox: &Sandbox) -> Vec<String> {
    let status = sandbox.raptor(["status", "-o", "json"]).run().stdout_json();
    let problems = status["problems"].as_array().unwrap().iter().map(text);
    problems.filter(|problem| problem.starts_with("configuration: ")).collect()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cluster_works_with_invalid_settings_and_reports_how_to_fix_them() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let limits = r#"{"destroy_stopped_after_ms": 1000, "stabilization_window_ms": 2000}"#;
    sandbox.raptor(["config", "set", "fleet", limits]).success();
    sandbox.raptor(["scale", "2"]).success();
    wait_for_rule(&sandbox, "local-1", 2);
    write_unchecked(
        &sandbox,
        "local-1",
        &[
            ("rules.default", json!({"min": 2, "max": 1})),
            ("rules.big", json!({"select": "zone=none", "min": 0, "max": 9, "ttl_ms": "soon"})),
            ("default_compute_type", json!("gone")),
            ("hooks", json!(5)),
            ("mesh", json!([])),
        ],
    );
    let problems = wait_until(REPAIR_LIMIT, "five configuration errors", || {
        let problems = config_errors(&sandbox);
        if problems.len() == 5 { Ok(problems) } else { Err(format!("{problems:?}")) }
    });

    // The valid parts of the configuration still apply, so a dead member is replaced.
    sandbox.kill_machine("local-2");
    wait_until(REPAIR_LIMIT, "another machine in the place of the dead one", || {
        let members = sandbox.members();
        let alive = members.iter().filter(|member| member["status"] == "alive").count();
        let is_gone = members.iter().all(|member| member["name"] != "local-2");
        if alive == 2 && is_gone { Ok(()) } else { Err(format!("{members:?}")) }
    });

    // Unrelated commands work, and writes that would add an error are rejected.
    let set = sandbox.raptor(["config", "set", "user.x", "1"]).success();
    assert!(set.stderr.contains("rules.default.max: 1 is less than min"), "{set:?}");
    sandbox.raptor(["config", "set", "rules.default.ttl_ms", "5"]).run().status(1);
    sandbox.raptor(["rule", "ls"]).success();
    sandbox.raptor(["config", "get"]).success();
    sandbox.raptor(["spawn", "--dry-run"]).success();
    sandbox.raptor(["destroy", "--all", "--dry-run"]).success();
    sandbox.raptor(["prune", "--dry-run"]).success();
    sandbox.raptor(["rule", "rm", "big"]).success();
    let site = sandbox.path().join("site.json");
    fs::write(&site, sandbox.raptor(["config", "export"]).success().stdout).unwrap();
    sandbox.raptor(["config", "check", site.to_str().unwrap()]).success();
    sandbox.raptor(["config", "apply", site.to_str().unwrap(), "--dry-run"]).success();

    // The suggested commands fix the errors.
    for problem in problems.iter().filter(|problem| !problem.contains("rules.big")) {
        let command = problem.split('`').nth(1).unwrap().strip_prefix("raptor ").unwrap();
        sandbox.raptor(command.split(' ')).success();
    }
    wait_until(REPAIR_LIMIT, "no configuration errors", || {
        let problems = config_errors(&sandbox);
        if problems.is_empty() { Ok(()) } else { Err(format!("{problems:?}")) }
    });
}
