//! Tests `raptor config` on a cluster: a value set on one member reaches all members, and invalid
//! values are rejected.

use std::fs;

use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const MEMBERS: [&str; 3] = ["local-1", "local-2", "local-3"];

#[test]
fn setting_changed_on_one_member_reaches_all_members() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let path = "server_types.test.modules";
    let wait_for_all_members = |value: &Value| {
        for member in MEMBERS {
            sandbox.wait_for_value(member, path, value);
        }
    };
    for (writer, value) in MEMBERS.iter().zip([json!(["headless"]), json!([]), json!(["headless"])])
    {
        let set = ["config", "set", path, &value.to_string(), "--note", &format!("by {writer}")];
        sandbox.raptor_at(writer, set).success();
        wait_for_all_members(&value);
    }
    // Setting the same value again changes nothing and says so.
    let again = sandbox.raptor(["config", "set", path, "[\"headless\"]"]).success();
    assert_eq!(again.stderr, "no changes\n");

    sandbox.raptor_at("local-2", ["config", "unset", path]).success();
    wait_for_all_members(&Value::Null);
    let again = sandbox.raptor(["config", "unset", path]).success();
    assert_eq!(again.stderr, "no changes\n");

    // The history is written after the document.
    let log = wait_until(CONVERGENCE_LIMIT, "the last change in the log", || {
        let log = sandbox.raptor_at("local-3", ["config", "log", "-o", "json", "--limit", "4"]);
        let log = log.success().stdout_json();
        if log[0]["note"] == format!("unset {path}") { Ok(log) } else { Err(log) }
    });
    let changes: Vec<(String, String)> = log
        .as_array()
        .unwrap()
        .iter()
        .map(|line| (text(&line["name"]), text(&line["note"])))
        .collect();
    let expected = [
        ("local-2", "unset server_types.test.modules"),
        ("local-3", "by local-3"),
        ("local-2", "by local-2"),
        ("local-1", "by local-1"),
    ];
    assert_eq!(changes, expected.map(|(name, note)| (name.to_owned(), note.to_owned())));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn config_file_can_be_checked_applied_edited_and_exported() {
    let sandbox = Sandbox::new();
    // Without a cluster the user's own file is written.
    sandbox.raptor(["config", "set", "mesh.rings", "4"]).success();
    assert_eq!(
        sandbox.raptor(["config", "export"]).success().stdout_json(),
        json!({"mesh": {"rings": 4}})
    );
    sandbox.spawn(2);
    assert_eq!(sandbox.raptor(["config", "get", "mesh.rings"]).success().stdout, "4\n");
    let file = sandbox.path().join("site.json");
    let site = file.to_str().unwrap();
    fs::write(&file, "{\"mesh\": {\"rings\": 5}, \"membership\": {\"probe_period_ms\": 900}}")
        .unwrap();
    sandbox.raptor(["config", "check", site]).success();
    let dry_run = sandbox.raptor(["config", "apply", site, "--dry-run"]).success();
    dry_run.stdout_is("set membership.probe_period_ms to 900\nset mesh.rings to 5\n");
    assert_eq!(sandbox.raptor(["config", "get", "mesh.rings"]).success().stdout, "4\n");
    let content = fs::read_to_string(&file).unwrap();
    sandbox.raptor(["config", "apply", "-"]).stdin(content).success();
    let again = sandbox.raptor(["config", "apply", site]).success();
    assert_eq!(again.stderr, "no changes\n");
    sandbox.wait_for_value("local-2", "mesh.rings", &json!(5));
    let export = sandbox.raptor(["config", "export"]).success();
    assert_eq!(
        export.stdout_json(),
        serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap()
    );
    fs::write(&file, "{\"mesh\": {\"rings\": null}}").unwrap();
    sandbox.raptor(["config", "apply", site]).success();
    assert_eq!(
        sandbox.raptor(["config", "get", "mesh.rings"]).success().stdout,
        "3\n",
        "null deletes, and the value in the file is not in force"
    );

    let edit = |editor: &str| sandbox.raptor(["config", "edit"]).env("EDITOR", editor);
    edit("sed -i s/900/800/").success();
    assert_eq!(
        sandbox.raptor(["config", "get", "membership.probe_period_ms"]).success().stdout,
        "800\n"
    );
    assert_eq!(edit("true").success().stderr, "no changes\n");
    edit("false")
        .run()
        .status(1)
        .stderr_contains("error: false exited with exit status 1; nothing was changed\n");
    edit("sed -i s/probe_period_ms/probe_perod_ms/")
        .run()
        .status(1)
        .stderr_contains("did you mean \"probe_period_ms\"?");

    let schema = sandbox.raptor(["config", "schema"]).success().stdout_json();
    assert_eq!(schema["additionalProperties"], false);
    assert!(schema["properties"]["mesh"].is_object(), "{schema}");
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/mutable_config.example.json");
    sandbox.raptor(["config", "check", example]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn change_of_the_configuration_can_be_shown_and_reverted_by_its_id() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    sandbox.raptor(["config", "set", "mesh.rings", "3"]).success();
    sandbox.raptor(["config", "set", "mesh.rings", "5", "--note", "more links"]).success();
    // The history is written after the document.
    let id = wait_until(CONVERGENCE_LIMIT, "the change in the log", || {
        let log = sandbox.raptor(["config", "log"]).success().stdout;
        let line = log.lines().find(|line| line.contains("more links"));
        line.and_then(|line| line.split_whitespace().next().map(str::to_owned)).ok_or(log)
    });

    let diff = sandbox.raptor(["config", "diff", &id]).success();
    diff.stdout_contains(": more links\n- config.mesh.rings: 3\n+ config.mesh.rings: 5\n");
    let change = sandbox.raptor(["config", "diff", &id, "-o", "json"]).success().stdout_json();
    assert_eq!(change["changes"][0]["after"], 5, "{change}");
    // Without an ID, `diff` shows the last change, which the cluster itself may have made.
    sandbox.raptor(["config", "diff"]).success();
    let dry_run = sandbox.raptor(["config", "revert", &id, "--dry-run"]).success();
    dry_run.stdout_is("set mesh.rings to 3\n");
    let value = || sandbox.raptor(["config", "get", "mesh.rings"]).success().stdout;
    assert_eq!(value(), "5\n");
    sandbox.raptor(["config", "revert", &id]).success();
    assert_eq!(value(), "3\n");

    for command in ["diff", "revert"] {
        let unknown = sandbox.raptor(["config", command, "none"]).run().status(1);
        unknown.stderr_contains("run `raptor config log` to list the changes");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_cluster_is_founded_with_the_settings_that_were_made_before() {
    let sandbox = Sandbox::new();
    let hook = json!({"event": "cluster_change", "command": "true"}).to_string();
    sandbox.raptor(["config", "set", "user.motto", "\"one for all\""]).success();
    sandbox.raptor(["config", "set", "hooks.tell", &hook]).success();
    let run = sandbox.raptor(["spawn", "--count", "2"]).success();
    let path = sandbox.home().join("mutable_config.json");
    run.stderr_contains(&format!(
        "the new cluster copies your settings from {}: user\n",
        path.display()
    ))
    .stderr_contains("these settings stay on this computer: hooks\n");
    for member in ["local-1", "local-2"] {
        sandbox.wait_for_value(member, "user.motto", &json!("one for all"));
        sandbox.wait_for_value(member, "hooks", &Value::Null);
    }
    let again = sandbox.raptor(["spawn"]).success();
    assert!(!again.stderr.contains("copies your settings"), "{again:?}");
}
