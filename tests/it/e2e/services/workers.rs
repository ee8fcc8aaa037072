//! Tests workers, and machines whose local `accept` settings refuse commands, hooks or tasks.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::e2e::services::routes::{wait_for_curl, write_certificate};
use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::e2e::tickets::{join, newcomer, ticket};
use crate::support::load::free_port;
use crate::support::process::Process;
use crate::support::wait::wait_until;

/// Returns the members that can decrypt `secret`.
fn holders(shop: &Shop, secret: &str) -> Value {
    let rows = shop.sandbox.raptor(["secret", "ls", "-o", "json"]).success().stdout_json();
    let row = rows.as_array().unwrap().iter().find(|row| row["name"] == secret);
    row.unwrap_or_else(|| panic!("no {secret} in {rows}"))["holders"].clone()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn worker_gets_only_its_secrets_and_restarts_its_tasks_while_no_full_member_lives() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    sandbox.raptor(["spawn", "--role", "worker", "--name", "vps"]).success();
    sandbox.wait_for_alive(2);
    sandbox.raptor(["members"]).success().stdout_contains("worker");
    let https = free_port();
    let ports = json!({"http_port": free_port(), "https_port": https, "issuer": "internal"});
    sandbox.raptor(["config", "set", "certificates", &ports.to_string()]).success();
    for name in ["word", "other"] {
        sandbox.raptor(["secret", "set", name]).stdin(format!("sealed-{name}")).success();
    }
    shop.write_web("'secret://word'", 2, "");
    shop.deploy(&[]).success();
    let tasks = shop.service("web")["tasks"].clone();
    assert!(tasks.as_array().unwrap().iter().all(|task| task["node"] == "local-1"), "{tasks}");
    assert_eq!(holders(&shop, "word"), json!(["local-1"]));
    let task =
        sandbox.machine("local-1").join("services/tasks").join(tasks[0]["id"].as_str().unwrap());
    assert!(!std::fs::read_to_string(task.join("task.json")).unwrap().contains("sealed-word"));

    write_certificate(&shop, &["shop.test"]);
    let more = "    x-machines: [vps]
    x-ports: [{route: 'shop.test:8000/https', certificate: cert, certificate_key: key}]
secrets: {cert: {file: cert.pem}, key: {file: key.pem}}
";
    shop.write_web("'secret://word'", 1, more);
    shop.deploy(&["--dry-run"]).success().stdout_contains("worker vps gets: tasks of shop/web");
    shop.deploy(&[]).success();
    assert_eq!(holders(&shop, "word"), json!(["local-1", "vps"]));
    assert_eq!(holders(&shop, "other"), json!(["local-1"]));
    for words in
        [&["config", "set", "user.a", "1"][..], &["ticket", "create"], &["evict", "vps", "-y"]]
    {
        sandbox.raptor_at("vps", words).run().status(1).stderr_contains("vps is a worker");
    }
    sandbox.raptor(["destroy", "local-1", "-y"]).run().status(1).stderr_contains("only workers");

    sandbox.kill_machine("local-1");
    sandbox.kill_machine("vps");
    for command in ["server.pl", "agent gateway"] {
        sandbox.processes_with(&[command]).iter().for_each(Process::kill);
    }
    let home = sandbox.machine("vps");
    // A reboot also removes the secrets from memory.
    raptor_sys::memory_directory::remove(&home.join("services/memory"));
    sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "start"]).success();
    let connect_to = format!("::127.0.0.1:{https}");
    wait_for_curl(&shop, &["--connect-to", &connect_to, "https://shop.test/"], "sealed-word");
    wait_until(LIMIT, "the problem", || {
        let run = sandbox.raptor_at("vps", ["status"]).run();
        if run.stdout.contains("no full member is reachable") {
            Ok(())
        } else {
            Err(format!("{run:?}"))
        }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn own_file_refuses_commands_hooks_and_tasks_and_a_ticket_gives_its_role() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    sandbox
        .raptor(["config", "set", "accept.tasks", "false"])
        .run()
        .status(1)
        .stderr_contains("per-machine");
    let marks = sandbox.path().join("marks");
    let hook = json!({"event": "cluster_change", "command": format!("echo $RAPTOR_HOME >>{}", marks.display())});
    sandbox.raptor(["config", "set", "hooks.mark", &hook.to_string()]).success();
    let laptop = newcomer(sandbox, "laptop");
    let accept = json!({"commands": false, "hooks": false, "tasks": false});
    let file = json!({"mesh": {"listen": "127.0.0.1:0"}, "accept": accept});
    fs::write(laptop.join("mutable_config.json"), file.to_string()).unwrap();
    join(sandbox, &laptop, &text(&ticket(sandbox, &[])["ticket"])).success();
    let for_worker = text(&ticket(sandbox, &["--role", "worker"])["ticket"]);
    let vps = newcomer(sandbox, "vps");
    join(sandbox, &vps, &for_worker).success();
    let name_of = |home: &Path| {
        text(
            &sandbox.raptor(["status", "-o", "json", "--home"]).arg(home).run().stdout_json()["name"],
        )
    };
    let laptop = name_of(&laptop);
    let vps = name_of(&vps);
    for member in sandbox.wait_for_alive(3) {
        assert_eq!(member["role"] == "worker", member["name"] == vps, "{member}");
    }

    for words in [["exec", "--on", &laptop, "--", "id"], ["ssh", &laptop, "--", "id", "-u"]] {
        let run = sandbox.raptor(words).run();
        assert!(run.code() != 0 && format!("{run:?}").contains("accept.commands"), "{run:?}");
    }
    let web = "{provider: {type: process, options: {command: sleep 999}}, scale: 3}";
    shop.write("compose.yaml", &format!("services: {{web: {web}}}"));
    shop.deploy(&[]).success();
    let tasks = shop.service("web")["tasks"].clone();
    assert!(tasks.as_array().unwrap().iter().all(|task| task["node"] == "local-1"), "{tasks}");
    let marks = wait_until(LIMIT, "the hook of the first member", || fs::read_to_string(&marks));
    assert!(marks.contains("local-1") && !marks.contains("laptop"), "{marks}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn local_members_follow_the_accept_settings_of_their_host() {
    let sandbox = Shop::new(2).sandbox;
    fs::write(sandbox.home().join("mutable_config.json"), r#"{"accept": {"commands": false}}"#)
        .unwrap();
    sandbox
        .raptor_at("local-1", ["status"])
        .run()
        .status(1)
        .stdout_contains("on local-1: the stricter `accept` settings");
    for verb in ["stop", "start"] {
        sandbox.raptor(["agent", verb, "--home"]).arg(sandbox.machine("local-1")).success();
    }
    wait_until(LIMIT, "the refusal", || {
        let run = format!(
            "{:?}",
            sandbox.raptor_at("local-2", ["exec", "--on", "local-1", "--", "id"]).run()
        );
        if run.contains("accept.commands") { Ok(()) } else { Err(run) }
    });
}
