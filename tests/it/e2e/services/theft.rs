//! Tests `evict --stolen`. The replacement of SSH keys and of the ACME account is covered by the
//! tests that have an sshd and an ACME server.

use std::fs;

use raptor_store::secrets::AgeIdentity;
use serde_json::{Value, json};

use crate::e2e::removal::request_document;
use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::e2e::tickets::{join, newcomer};
use crate::support::load::free_port;
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// Prepares a command that runs on `local-2`, the stolen member.
fn as_thief(sandbox: &Sandbox, words: &[&str]) -> Invocation {
    sandbox.raptor(["--home", sandbox.machine("local-2").to_str().unwrap()]).args(words)
}

/// Creates a cluster with `local-1` as its founder, and adds `count` members. The stolen member
/// must not be the founder, because any change by the founder may come from the legitimate owner.
fn found_and_add(sandbox: &Sandbox, count: usize) {
    sandbox.spawn(1);
    sandbox.raptor(["spawn", "--count", &count.to_string()]).success();
    sandbox.wait_for_alive(1 + count);
}

/// Waits until the problems about stolen members that `member` reports are exactly those in
/// `expected`, which holds a part of each message.
fn wait_for_thefts(sandbox: &Sandbox, member: &str, expected: &[&str]) {
    wait_until(LIMIT, &format!("{expected:?}"), || {
        let status = sandbox.raptor_at(member, ["status", "-o", "json"]).run().stdout_json();
        let mut problems: Vec<String> =
            status["problems"].as_array().unwrap().iter().map(text).collect();
        problems.retain(|problem| problem.contains("stolen"));
        let has_all =
            expected.iter().all(|part| problems.iter().any(|problem| problem.contains(part)));
        if has_all && problems.len() == expected.len() {
            Ok(())
        } else {
            Err(format!("{problems:#?}"))
        }
    });
}

/// Waits until all the secrets that raptor creates for itself exist, and returns their values.
fn own_keys(sandbox: &Sandbox) -> [String; 4] {
    ["backup-proof", "cluster-ssh", "tls-authority", "tls-shop-test"].map(|name| {
        wait_until(LIMIT, name, || {
            let run = sandbox.raptor(["secret", "get", name]).run();
            if run.code() == 0 { Ok(run.stdout) } else { Err(format!("{run:?}")) }
        })
    })
}

/// Makes the changes that a thief might make: deploys apps, admits other machines, adds a hook, a
/// backup target and a recovery key, and tampers with the document.
fn plant_backdoors(shop: &Shop, more: &str) {
    let sandbox = &shop.sandbox;
    let file = shop.sandbox.path().join("shop/compose.yaml");
    let file = file.to_str().unwrap();
    shop.write_web("planted", 1, more);
    as_thief(sandbox, &["deploy", file]).success();
    let mut admitter = sandbox.machine("local-2");
    for name in ["friend", "far-friend"] {
        let ticket = sandbox
            .raptor(["--home", admitter.to_str().unwrap(), "ticket", "create"])
            .success()
            .stdout;
        admitter = newcomer(sandbox, name);
        join(sandbox, &admitter, ticket.trim()).success();
    }
    let hook = json!({"event": "cluster_change", "command": "true"}).to_string();
    sandbox
        .raptor(["--home", admitter.to_str().unwrap(), "config", "set", "hooks.back", &hook])
        .success();
    let target = json!({"url": sandbox.path().join("loot")}).to_string();
    for (path, value) in
        [("user.word", "first"), ("user.word", "second"), ("backup.targets.loot", &target)]
    {
        as_thief(sandbox, &["config", "set", path, value]).success();
    }
    shop.write(
        "door.yaml",
        "name: door\nservices: {a: {provider: {type: process, options: {command: sleep 999}}}}",
    );
    as_thief(sandbox, &["deploy"]).arg(sandbox.path().join("shop/door.yaml")).success();
    as_thief(sandbox, &["secret", "recovery", "--new"]).success();
    as_thief(sandbox, &["secret", "rm", "gone"]).success();
    // The thief marks these writes as reviewed.
    let log = as_thief(sandbox, &["config", "log", "--all", "-o", "json"]).success().stdout_json();
    let ids: Vec<&Value> = log.as_array().unwrap().iter().map(|line| &line["id"]).collect();
    let thief = text(&as_thief(sandbox, &["status", "-o", "json"]).run().stdout_json()["node"]);
    let mark = json!({"change": "set", "path": format!("members.{thief}.reviewed"), "value": ids});
    let document: Value =
        serde_json::from_str(&request_document(sandbox, "local-2", "GET", "").unwrap()).unwrap();
    let mut machines = document["machines"].as_object().unwrap().iter();
    let (machine, _) = machines.find(|(_, record)| record["name"] == "local-1").unwrap();
    let [expiry, label] = [("expires_at", "2999-01-01T00:00:00Z"), ("labels.zone", "planted")]
        .map(|(field, value)| json!({"change": "set", "path": format!("machines.{machine}.{field}"), "value": value}));
    request_document(
        sandbox,
        "local-2",
        "POST",
        &json!({"note": "", "changes": [mark, expiry, label]}).to_string(),
    )
    .unwrap();
    as_thief(sandbox, &["config", "set", "user.last", "1"]).success();
    sandbox.wait_for_value("local-1", "user.last", &json!(1));
}

fn assert_only_ways_back_in_are_removed(sandbox: &Sandbox) {
    let document: Value =
        serde_json::from_str(&request_document(sandbox, "local-1", "GET", "").unwrap()).unwrap();
    let machines = document["machines"].to_string();
    assert!(!machines.contains("2999-") && machines.contains("planted"), "{machines}");
    let names: Vec<Value> = sandbox.members().iter().map(|member| member["name"].clone()).collect();
    assert_eq!(names, ["local-1"]);
    let settings = sandbox.raptor(["config", "get", "--layer", "document"]).success().stdout_json();
    assert_eq!(
        (&settings["user"], &settings["hooks"], &settings["backup"]),
        (&json!({"word": "second", "last": 1}), &Value::Null, &Value::Null)
    );
}

/// Replaces the secret, the variables and the project files that the thief knows, and checks that
/// this resolves the problems.
fn change_what_the_thief_knows(shop: &Shop, more: &str) {
    let owner = |words: &[&str]| shop.sandbox.raptor_at("local-1", words);
    owner(&["secret", "rotate", "token"])
        .stdin("first")
        .success()
        .stderr_contains("local-2 still knows");
    owner(&["status"]).run().stdout_contains("knows the secret token");
    owner(&["secret", "rotate", "token"]).stdin("second").success();
    shop.write_web("changed", 1, more);
    owner(&["deploy"]).arg(shop.sandbox.path().join("shop/compose.yaml")).success();
    wait_for_thefts(&shop.sandbox, "local-1", &["project files of shop"]);
    let status = owner(&["status"]).run().stdout;
    let key = status.split([' ', '`']).find(|word| word.starts_with("shop-files-")).unwrap();
    owner(&["secret", "rotate", key]).success();
    wait_for_thefts(&shop.sandbox, "local-1", &[]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn thief_loses_every_way_back_in_that_was_planted() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    sandbox.raptor(["spawn"]).success();
    sandbox.wait_for_alive(2);
    let owner = |words: &[&str]| sandbox.raptor_at("local-1", words);
    let ports = json!({"http_port": free_port(), "https_port": free_port(), "issuer": "internal"});
    owner(&["config", "set", "certificates", &ports.to_string()]).success();
    owner(&["config", "set", "user.word", "own"]).success();
    owner(&["secret", "rotate", "cluster-ssh"]).success();
    owner(&["secret", "set", "token", "--select", "local-1"]).stdin("first").success();
    owner(&["secret", "set", "gone"]).stdin("first").success();
    let file = sandbox.path().join("shop/compose.yaml");
    let more = "    x-ports: ['shop.test:8000/https']\n";
    let file = file.to_str().unwrap();
    shop.write_web("own", 1, more);
    owner(&["deploy", file]).success();
    let old_keys = own_keys(sandbox);
    let old_recovery = sandbox.raptor(["secret", "recovery", "-o", "json"]).success().stdout_json();
    let copied =
        text(&owner(&["ticket", "create", "-o", "json"]).success().stdout_json()["ticket"]);

    plant_backdoors(&shop, more);
    let plan = owner(&["evict", "--stolen", "local-2", "--dry-run"]).success();
    plan.stdout_contains(", which a stolen member admitted").stdout_contains("check the app door");
    let acknowledge = ["evict", "--stolen", "local-2", "--acknowledge", "--yes"];
    owner(&acknowledge).run().status(1).stderr_contains("not evicted as stolen yet");
    owner(&["evict", "--stolen", "local-2", "--yes"])
        .success()
        .stdout_contains("left to you: review the removal of the secret gone")
        .stderr_contains("only reinstalling");

    assert_only_ways_back_in_are_removed(sandbox);
    assert_ne!(join(sandbox, &newcomer(sandbox, "late"), &copied).limit(LIMIT).run().code(), 0);
    owner(&["status"]).run().status(1).stdout_contains("nobody has acknowledged");
    owner(&["service", "rm", "door", "--yes"]).success();
    owner(&["config", "set", "user.word", "own"]).success();
    owner(&["secret", "set", "gone"]).stdin("second").success();
    owner(&acknowledge).success().stdout_contains("acknowledged: apps.shop");
    wait_for_thefts(
        sandbox,
        "local-1",
        &["the secret token", "variables and commands of shop/web", "project files of shop"],
    );
    for (old, new) in old_keys.iter().zip(own_keys(sandbox)) {
        assert_ne!(*old, new);
    }
    assert_ne!(
        sandbox.raptor(["secret", "recovery", "-o", "json"]).success().stdout_json()["public"],
        old_recovery["public"]
    );
    assert_eq!(
        fs::read_dir(sandbox.home().join("recovery")).unwrap().count(),
        2,
        "the old key is kept"
    );
    sandbox.raptor(["secret", "get", "token"]).success().stdout_is("first");

    change_what_the_thief_knows(&shop, more);
    as_thief(sandbox, &["config", "set", "user.word", "third"]).run();
    as_thief(sandbox, &["secret", "get", "token"]).run().status(1);
    assert_ne!(as_thief(sandbox, &["exec", "--on", "local-1", "--", "true"]).run().code(), 0);
    sandbox.wait_for_value("local-1", "user.word", &json!("own"));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn change_of_a_thief_that_arrives_through_another_member_is_a_problem_until_acknowledged() {
    let sandbox = Sandbox::new();
    found_and_add(&sandbox, 2);
    let agent = |verb: &str, name: &str| {
        sandbox
            .raptor(["--home", sandbox.machine(name).to_str().unwrap(), "agent", verb])
            .success();
    };
    wait_until(LIMIT, "local-3 has saved where the others are", || {
        let peers = fs::read_to_string(sandbox.machine("local-3").join("agent/peers.json"))
            .unwrap_or_default();
        if peers.matches(r#""endpoints":[""#).count() == 3 { Ok(()) } else { Err(peers) }
    });
    agent("stop", "local-2");
    agent("stop", "local-3");
    let evict = ["evict", "--stolen", "local-2", "--yes"];
    sandbox.raptor_at("local-1", evict).success();
    wait_for_thefts(&sandbox, "local-1", &[]);
    agent("stop", "local-1");
    agent("start", "local-2");
    agent("start", "local-3");
    as_thief(&sandbox, &["config", "set", "user.late", "1"]).success();
    sandbox.wait_for_value("local-3", "user.late", &json!(1));
    agent("start", "local-1");
    for member in ["local-1", "local-3"] {
        wait_for_thefts(&sandbox, member, &["config.user.late"]);
    }
    sandbox
        .raptor_at("local-3", evict)
        .success()
        .stdout_contains("left to you: check config.user.late");
    wait_for_thefts(&sandbox, "local-3", &["config.user.late"]);
    sandbox.raptor_at("local-3", evict).arg("--acknowledge").success();
    wait_for_thefts(&sandbox, "local-1", &[]);
    sandbox.wait_for_value("local-1", "user.late", &json!(1));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn app_that_a_thief_has_removed_is_named() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    sandbox.raptor(["spawn"]).success();
    shop.write_web("own", 1, "");
    sandbox
        .raptor_at("local-1", ["deploy"])
        .arg(sandbox.path().join("shop/compose.yaml"))
        .success();
    sandbox.raptor_at("local-1", ["config", "set", "user.word", "own"]).success();
    sandbox.wait_for_value("local-2", "user.word", &json!("own"));
    as_thief(sandbox, &["service", "rm", "shop", "--yes"]).success();
    as_thief(sandbox, &["config", "set", "user.word", "gone"]).success();
    sandbox.wait_for_value("local-1", "user.word", &json!("gone"));
    let evict = sandbox.raptor_at("local-1", ["evict", "--stolen", "local-2", "--yes"]).success();
    evict.stdout_contains("left to you: review the removal of the app shop");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn rotation_does_not_hide_a_selector_that_a_thief_has_removed() {
    let sandbox = Sandbox::new();
    found_and_add(&sandbox, 1);
    let owner = |words: &[&str]| sandbox.raptor_at("local-1", words);
    owner(&["secret", "set", "token", "--select", "local-1"]).stdin("first").success();
    owner(&["config", "set", "user.word", "own"]).success();
    sandbox.wait_for_value("local-2", "user.word", &json!("own"));

    let changes = [("secrets.token.select", ""), ("config.user.word", "forged")]
        .map(|(path, value)| json!({"change": "set", "path": path, "value": value}));
    request_document(
        &sandbox,
        "local-2",
        "POST",
        &json!({"note": "", "changes": changes}).to_string(),
    )
    .unwrap();
    sandbox.wait_for_value("local-1", "user.word", &json!("forged"));

    owner(&["secret", "rotate", "token"]).stdin("second").success();
    let evict = owner(&["evict", "--stolen", "local-2", "--yes"]).success();
    evict.stdout_contains("left to you: check the secret token");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn thief_cannot_hide_behind_a_damaged_record() {
    let sandbox = Sandbox::new();
    found_and_add(&sandbox, 1);
    let thief = text(&as_thief(&sandbox, &["status", "-o", "json"]).run().stdout_json()["node"]);
    let changes = ["config.user.planted".to_owned(), format!("members.{thief}.role")]
        .map(|path| json!({"change": "set", "path": path, "value": 7}));
    request_document(
        &sandbox,
        "local-2",
        "POST",
        &json!({"note": "", "changes": changes}).to_string(),
    )
    .unwrap();
    wait_for_thefts(&sandbox, "local-1", &["is damaged"]);
    sandbox.raptor_at("local-1", ["evict", "--stolen", "local-2", "--yes"]).success();
    wait_for_thefts(&sandbox, "local-1", &["nobody has acknowledged"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn theft_of_the_founder_keeps_the_machines_and_settings_of_the_owner() {
    let sandbox = Sandbox::new();
    found_and_add(&sandbox, 2);
    sandbox.raptor_at("local-1", ["config", "set", "user.word", "own"]).success();
    sandbox.wait_for_value("local-2", "user.word", &json!("own"));
    let evict = || sandbox.raptor_at("local-2", ["evict", "--stolen", "local-1", "--yes"]);
    evict().success().stdout_contains("left to you: evict the member local-3");
    wait_for_thefts(&sandbox, "local-2", &["nobody has acknowledged"]);
    evict().args(["--since", "1ms"]).success();
    wait_for_thefts(&sandbox, "local-2", &[]);
    sandbox.raptor(["spawn"]).success();
    sandbox.wait_for_alive(3);
    sandbox.wait_for_value("local-3", "user.word", &json!("own"));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn recovery_key_that_this_host_lacks_is_a_warning() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let recovery = || sandbox.raptor(["secret", "recovery", "-o", "json"]).success().stdout_json();
    let own = text(&recovery()["public"]);
    let foreign = AgeIdentity::from_seed(&[7; 32]).recipient().to_string();
    let warning = format!("warning: this computer lacks the recovery key {foreign}");
    let write = |change: Value| {
        request_document(
            &sandbox,
            "local-1",
            "POST",
            &json!({"note": "", "changes": [change]}).to_string(),
        )
        .unwrap();
    };

    write(
        json!({"change": "set", "path": format!("recovery.{foreign}.added_at"), "value": "2026-01-01T00:00:00Z"}),
    );
    sandbox
        .raptor(["status"])
        .run()
        .stdout_contains(&warning)
        .stdout_contains("has 2 recovery keys");
    sandbox.raptor(["secret", "recovery"]).success().stderr_contains(&warning);
    assert_eq!(recovery()["public"], own);
    assert_eq!(recovery()["others"], json!([foreign]));

    write(json!({"change": "unset", "path": format!("recovery.{own}")}));
    sandbox.raptor(["status"]).run().stdout_contains(&warning);
}
