//! Tests services on several members: where their tasks run, and what happens when a member dies or
//! is drained.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::e2e::fleet::wait_for_rule;
use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::load::{Load, get};
use crate::support::sandbox::Sandbox;
use crate::support::status::wait_until_mended;
use crate::support::wait::{check_duration, stays, wait_until};

const LIMIT: Duration = Duration::from_secs(60);

/// The longest time until a stateless service responds again after its member has died.
const FAILOVER_MAX: Duration = Duration::from_secs(12);

/// The longest time until a new member runs the global services. In a cluster that was just
/// created, the new member may become the coordinator itself, and a new coordinator first listens
/// for 3 seconds.
const NEWCOMER_MAX: Duration = Duration::from_secs(5);

/// Kills the agent of a member and all its tasks, as a power cut does. The gateway keeps running,
/// because all members on the host share it.
fn power_off(sandbox: &Sandbox, name: &str) {
    let home = sandbox.machine(name);
    let is_of_member = |process: &crate::support::process::Process| {
        let directory = fs::read_link(format!("/proc/{}/cwd", process.pid)).unwrap_or_default();
        let is_inside = directory.starts_with(&home)
            || process.command_line.contains(&home.display().to_string());
        is_inside && !process.command_line.contains("agent gateway")
    };
    wait_until(LIMIT, "no process of the member", || {
        let found: Vec<_> =
            sandbox.processes().into_iter().filter(|process| is_of_member(process)).collect();
        found.iter().for_each(crate::support::process::Process::kill);
        if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

/// Returns the members that run tasks of `service`.
fn nodes(shop: &Shop, service: &str) -> BTreeSet<String> {
    shop.service(service)["nodes"].as_array().unwrap().iter().map(text).collect()
}

fn wait_for_response(shop: &Shop) {
    let status = || shop.sandbox.raptor(["status", "-o", "json"]);
    wait_until_mended(LIMIT, "a response", status, || get(shop.port));
}

fn wait_for_ready(shop: &Shop, service: &str, count: u64, within: Duration) -> Value {
    wait_until(within, &format!("{count} ready"), || {
        let found = shop.service(service);
        let is_ready = found["ready"] == count && found["replicas"] == count;
        if is_ready { Ok(found) } else { Err(found.to_string()) }
    })
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn replicas_are_spread_and_a_lost_one_is_replaced_without_a_failed_request() {
    let shop = Shop::new(3);
    shop.write_web("one", 3, "");
    shop.declare_http();
    shop.deploy(&[]).success();
    assert_eq!(nodes(&shop, "web").len(), 3);
    let load = Load::start(shop.port, 4);
    let killed = Instant::now();
    power_off(&shop.sandbox, "local-2");
    wait_until(LIMIT, "three ready on the other members", || {
        let found = shop.service("web");
        let is_elsewhere = !nodes(&shop, "web").contains("local-2");
        if found["ready"] == 3 && is_elsewhere { Ok(()) } else { Err(found.to_string()) }
    });
    check_duration("the failover", killed.elapsed(), FAILOVER_MAX);
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);

    // When the member returns, the surplus task stops without a failed request.
    let load = Load::start(shop.port, 4);
    shop.sandbox.raptor(["agent", "start"]).success();
    shop.sandbox.wait_for_alive(3);
    wait_for_ready(&shop, "web", 3, LIMIT);
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn only_replica_starts_elsewhere_and_a_service_with_data_waits_for_its_member() {
    let shop = Shop::new(3);
    let data = "  store:
    provider: {type: process, options: {command: 'sh -c \"date >>store/log; sleep 1000\"'}}
    volumes: ['store:store']
    environment: [RAPTOR_TEST_SANDBOX]
volumes: {store: {}}
";
    shop.write_web("one", 1, data);
    shop.deploy(&[]).success();
    let owner = nodes(&shop, "web").first().unwrap().clone();
    assert_eq!(nodes(&shop, "store"), BTreeSet::from([owner.clone()]), "an app stays together");
    let killed = Instant::now();
    power_off(&shop.sandbox, &owner);
    wait_for_response(&shop);
    check_duration("the failover", killed.elapsed(), FAILOVER_MAX);
    let store = wait_until(LIMIT, "the reason", || {
        let store = shop.service("store");
        let note = text(&store["note"]);
        let parts = [&format!("{owner}, which is unreachable"), "(shop_store)"];
        let is_explained = parts.iter().all(|part| note.contains(*part));
        if is_explained { Ok(store) } else { Err(store.to_string()) }
    });
    assert_eq!((&store["ready"], &store["kind"]), (&0.into(), &"pinned".into()));
    shop.sandbox
        .raptor(["status"])
        .run()
        .status(1)
        .stdout_contains("problem: the state of shop/store is unknown: ")
        .stdout_contains(&format!("if {owner} will not return, run `raptor volume "));
    shop.sandbox.raptor(["services"]).success().stderr_contains("`raptor status` to see how");
    stays(Duration::from_secs(2), "it starts nowhere else", || {
        let nodes = nodes(&shop, "store");
        if nodes.is_empty() { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
    shop.sandbox.raptor(["agent", "start"]).success();
    wait_for_ready(&shop, "store", 1, LIMIT);
    assert_eq!(nodes(&shop, "store"), BTreeSet::from([owner]));
    let count = ["service", "exec", "shop/store", "--", "sh", "-c", "wc -l <store/log"];
    shop.sandbox.raptor(count).success().stdout_is("2\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn global_service_runs_on_each_member_including_a_new_one() {
    let shop = Shop::new(2);
    let agent = "  probe:
    provider: {type: process, options: {command: sleep 1000}}
    environment: [RAPTOR_TEST_SANDBOX]
    deploy: {mode: global}
";
    shop.write_web("one", 1, agent);
    shop.deploy(&[]).success();
    assert_eq!(nodes(&shop, "probe").len(), 2);
    shop.sandbox.raptor(["spawn"]).success();
    shop.sandbox.wait_for_alive(3);
    let joined = Instant::now();
    wait_for_ready(&shop, "probe", 3, LIMIT);
    check_duration("the start on the new member", joined.elapsed(), NEWCOMER_MAX);
    assert_eq!(nodes(&shop, "probe").len(), 3);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn drained_member_is_left_without_a_failed_request() {
    let shop = Shop::new(2);
    let store = "  store:
    provider: {type: process, options: {command: sleep 1000}}
    volumes: ['store:store']
    environment: [RAPTOR_TEST_SANDBOX]
    x-machines: [local-1]
volumes: {store: {}}
";
    shop.write_web("one", 2, store);
    shop.deploy(&[]).success();
    assert_eq!(nodes(&shop, "web").len(), 2);
    let load = Load::start(shop.port, 4);
    let drain = shop.sandbox.raptor(["drain", "local-1", "-o", "json"]).success().stdout_json();
    assert_eq!(drain["staying"], serde_json::json!(["shop/store"]));
    assert_eq!(nodes(&shop, "store"), BTreeSet::from(["local-1".to_owned()]));
    assert_eq!(nodes(&shop, "web"), BTreeSet::from(["local-2".to_owned()]));
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
    shop.sandbox.raptor(["drain", "local-1", "--undo"]).success();
    stays(Duration::from_secs(2), "nothing moves back", || {
        let nodes = nodes(&shop, "web");
        if nodes.len() == 1 { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
    // Only new tasks are placed on the member that is no longer drained.
    shop.sandbox.raptor(["service", "scale", "shop/web=3"]).success();
    assert_eq!(nodes(&shop, "web").len(), 2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn logs_and_exec_reach_the_tasks_of_all_members() {
    let shop = Shop::new(3);
    shop.write_web("one", 3, "");
    shop.deploy(&[]).success();
    let log = shop.sandbox.raptor(["logs", "shop/web"]).success().stdout;
    assert_eq!(log.lines().filter(|line| line.ends_with("one listens")).count(), 3, "{log}");
    let lines = shop.sandbox.raptor(["logs", "shop/web", "-o", "json"]).success();
    assert!(lines.stdout_json_lines().is_sorted_by_key(|line| text(&line["at"])), "{lines:?}");
    for task in shop.service("web")["tasks"].as_array().unwrap() {
        assert!(nodes(&shop, "web").contains(&text(&task["node"])), "{task}");
    }
    shop.sandbox.raptor(["service", "scale", "shop/web=1"]).success();
    // `exec` must work on whichever member runs the remaining task.
    let exec = shop.sandbox.raptor(["service", "exec", "shop/web", "--", "sh", "-c", "echo $WORD"]);
    exec.success().stdout_contains("one");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn deploy_fails_if_another_process_uses_its_port() {
    let shop = Shop::new(1);
    let taken = std::net::TcpListener::bind(("0.0.0.0", shop.port)).unwrap();
    shop.write_web("one", 1, "");
    let failed = shop.deploy(&["-o", "json"]).run().status(1).stdout_json();
    assert_eq!(failed["error"]["kind"], "port_taken", "{failed}");
    shop.sandbox.raptor(["status"]).run().status(1).stdout_contains("is taken");
    drop(taken);
    wait_until(LIMIT, "the port", || {
        let status = shop.sandbox.raptor(["status"]).run().stdout;
        if status.contains("is taken") { Err(status) } else { get(shop.port) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn last_of_five_members_serves_and_makes_the_others_again() {
    let shop = Shop::new(5);
    let more = "  jobs:
    provider: {type: process, options: {command: sleep 1000}}
    environment: [RAPTOR_TEST_SANDBOX]
    deploy: {replicas: 5}
";
    shop.write_web("one", 1, more);
    shop.deploy(&[]).success();
    shop.sandbox.raptor(["scale", "5"]).success();
    wait_for_rule(&shop.sandbox, "local-1", 5);
    let killed = Instant::now();
    let lost = shop.sandbox.members().split_off(1);
    for member in &lost {
        power_off(&shop.sandbox, &text(&member["name"]));
    }
    wait_for_response(&shop);
    let status = || shop.sandbox.raptor(["status", "-o", "json"]);
    wait_until_mended(LIMIT * 2, "five agents", status, || {
        match shop.sandbox.processes_with(&["agent run"]).len() {
            5.. => Ok(()),
            agents => Err(format!("only {agents} agents run")),
        }
    });
    wait_until(LIMIT * 2, "five members with all services", || {
        let run = shop.sandbox.raptor(["members", "-o", "json"]).run();
        let found: Vec<Value> = serde_json::from_str(&run.stdout).unwrap_or_default();
        let is_lost = |member: &Value| lost.iter().any(|lost| lost["id"] == member["id"]);
        let alive =
            found.iter().filter(|member| member["status"] == "alive" && !is_lost(member)).count();
        let run = shop.sandbox.raptor(["services", "-o", "json"]).run();
        let rows: Vec<Value> = serde_json::from_str(&run.stdout).unwrap_or_default();
        let is_ready = |row: &Value| row["ready"] == row["replicas"];
        let is_recovered = alive == 5 && rows.len() == 2 && rows.iter().all(is_ready);
        if is_recovered { Ok(()) } else { Err(format!("{found:?} {rows:?}")) }
    });
    eprintln!("five members with all services after {:?}", killed.elapsed());
    assert!(get(shop.port).unwrap().starts_with("one "));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn service_moves_to_another_member_without_a_failed_request() {
    let shop = Shop::new(2);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    let home = nodes(&shop, "web");
    let other = if home.contains("local-1") { "local-2" } else { "local-1" };
    let load = Load::start(shop.port, 4);
    shop.sandbox.raptor(["service", "move", "shop/web", other]).success();
    assert_eq!(nodes(&shop, "web"), BTreeSet::from([other.to_owned()]));
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_gateway_is_started_again() {
    let shop = Shop::new(1);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    let before = get(shop.port).unwrap();
    shop.sandbox.processes_with(&["agent gateway"]).pop().unwrap().kill();
    assert_eq!(wait_until(FAILOVER_MAX, "a response", || get(shop.port)), before);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn port_passes_from_the_gateway_to_the_task_and_back() {
    let shop = Shop::new(1);
    let path = shop.sandbox.path().join("shop/compose.yaml");
    let port = shop.port.to_string();
    for (word, name, task_binds_port) in [
        ("one", "web", false),
        ("two", "web", true),
        ("three", "web", false),
        ("four", "renamed", true),
        ("five", "web", false),
    ] {
        shop.write_web(word, 1, "");
        let mut file = std::fs::read_to_string(&path).unwrap().replace("web:", &format!("{name}:"));
        if task_binds_port {
            file = file.replace("$$PORT", &port).replace(":8000", &format!(":{port}"));
            file += "    pre_stop: [{command: sleep 1}]\n";
        }
        shop.write("compose.yaml", &file);
        shop.deploy(&[]).success();
        let response = get(shop.port).unwrap();
        assert!(response.contains(word), "{response}");
    }
    let refusal = |owner| format!("web: port {port}/tcp is already used by {owner}/web");
    shop.deploy(&["--app", "blog"]).run().status(1).stderr_contains(&refusal("shop"));
    let file = std::fs::read_to_string(&path).unwrap();
    shop.write("compose.yaml", &file.replace(&format!("'{port}:8000'"), "'8000'"));
    shop.deploy(&[]).success();
    shop.write("compose.yaml", &file);
    shop.deploy(&["--app", "blog"]).success();
    let rollback = shop.sandbox.raptor(["service", "rollback", "shop"]);
    rollback.run().status(1).stderr_contains(&refusal("blog"));
}
