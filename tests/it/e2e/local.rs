//! Tests a cluster of local members. Each agent is a process group with its own home directory.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::run::Running;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

fn names(members: &[Value]) -> BTreeSet<String> {
    members.iter().map(|member| text(&member["name"])).collect()
}

#[test]
fn spawn_creates_a_cluster_of_three_members() {
    let sandbox = Sandbox::new();
    let run = sandbox.raptor(["spawn", "--count", "3"]).success();
    let head = ["Node", "Address", "Status", "Type", "Build", "Protocol", "DC"];
    let table: Vec<Vec<&str>> =
        run.stdout.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(table.len(), 4, "{run:?}");
    assert_eq!(table[0], head);
    for row in &table[1..] {
        assert!(row[1].starts_with("fc"), "{row:?}");
        assert_eq!(row[2..], ["alive", "headless", env!("CARGO_PKG_VERSION"), "3", "default"]);
    }
    for name in ["local-1", "local-2", "local-3"] {
        assert!(run.stderr.contains(&format!("{name}: done: joined\n")), "{run:?}");
    }
    assert!(run.stderr.contains("try next:\n  raptor exec -- uname -a\n"), "{run:?}");

    let members = sandbox.members();
    for key in ["id", "name", "address"] {
        let distinct: BTreeSet<String> = members.iter().map(|member| text(&member[key])).collect();
        assert_eq!(distinct.len(), 3, "{key} of {members:?}");
    }
    let keys = [
        "id",
        "name",
        "address",
        "status",
        "type",
        "build",
        "protocol",
        "dc",
        "compute_type",
        "endpoints",
        "nat",
        "via",
        "role",
        "rtt_ms",
        "ipv4",
        "joined_at",
        "last_seen_at",
        "labels",
    ];
    for member in &members {
        let found: BTreeSet<&str> =
            member.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(found, BTreeSet::from(keys), "{member}");
        assert_eq!(member["compute_type"], "local");
        assert_eq!(member["labels"], json!({}));
        assert!(!member["endpoints"].as_array().unwrap().is_empty(), "{member}");
        assert!(text(&member["joined_at"]).ends_with('Z'), "{member}");
    }
    let wide = sandbox.raptor(["members", "-o", "wide"]).success();
    let columns: Vec<&str> = wide.stdout.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(columns[7..], ["Compute", "Via", "RTT", "Age", "SSH"]);
    sandbox.raptor(["status"]).success().stdout_contains("no problems");
    // A member can count as alive through the report of another member, before there is a direct
    // link to it.
    wait_until(CONVERGENCE_LIMIT, "links to both others", || {
        let status = sandbox.raptor(["status", "-o", "json"]).success().stdout_json();
        assert_eq!(status["problems"], json!([]), "{status}");
        if status["links"].as_array().unwrap().len() == 2 { Ok(()) } else { Err(status) }
    });
}

#[test]
fn agent_stop_says_that_local_members_keep_running() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);

    let remedy = format!("`raptor --home {} agent stop`", sandbox.machine("local-1").display());
    let run = sandbox.raptor(["agent", "stop"]).run().status(1);
    run.stderr_contains("nothing was stopped").stderr_contains(&remedy);
    sandbox.wait_for_alive(1);
}

#[test]
fn exec_output_has_the_format_of_consul_exec() {
    let sandbox = Sandbox::new();
    let names = names(&sandbox.spawn(3));

    let run = sandbox.raptor(["exec", "--", "echo", "hello world"]).success();
    let mut lines: Vec<&str> = run.stdout.lines().collect();
    assert_eq!(lines.pop(), Some("3 / 3 node(s) completed / acknowledged"), "{run:?}");
    let expected: BTreeSet<String> =
        names.iter().map(|name| format!("    {name}: hello world")).collect();
    assert_eq!(lines.iter().map(ToString::to_string).collect::<BTreeSet<_>>(), expected);

    let run = sandbox.raptor(["exec", "-o", "json", "--", "sh", "-c", "echo bad >&2; exit 7"]);
    let results = run.run().status(3).stdout_json_lines();
    assert_eq!(results.len(), 3, "{results:?}");
    for result in &results {
        assert!(names.contains(&text(&result["node"])), "{result}");
        assert_eq!(result["exit_status"], 7, "{result}");
        assert_eq!(result["stderr"], "bad\n", "{result}");
        assert_eq!(result["stdout"], "", "{result}");
        assert_eq!(result["error"], Value::Null, "{result}");
    }
    let assert_selects_second = |selector: &str| {
        sandbox
            .raptor(["exec", "--on", selector, "--", "echo", "a"])
            .success()
            .stdout_is("    local-2: a\n1 / 1 node(s) completed / acknowledged\n");
    };
    assert_selects_second("local-2");
    assert_selects_second("name=local-2");
    assert_selects_second("status=alive,name!=local-1,name!=local-3");

    let run =
        sandbox.raptor(["exec", "--on", "local-1", "--timeout", "200ms", "--", "sleep", "60"]);
    run.run()
        .status(3)
        .stdout_is("0 / 1 node(s) completed / acknowledged\n")
        .stderr_contains("    local-1: error: did not finish within 200ms and was stopped\n");
    let left = sandbox.processes_with(&["sleep 60"]);
    assert!(left.is_empty(), "the stopped command is still running: {left:?}");

    // `exec` reads standard input only on request, because the input may belong to a surrounding
    // shell loop.
    let run = sandbox.raptor(["exec", "--on", "local-1", "--", "cat"]).stdin("hello").success();
    run.stdout_is("1 / 1 node(s) completed / acknowledged\n").stderr_contains(
        "standard input is ignored; use `raptor exec -i` to pass it to the command",
    );
    let run = sandbox.raptor(["exec", "-i", "--on", "name!=local-3", "--", "cat"]).stdin("hello");
    let mut lines: Vec<String> = run.success().stdout.lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!(lines[..2], ["    local-1: hello", "    local-2: hello"]);

    let run = sandbox.raptor(["exec", "--on", "local-1,locla-2", "--", "true"]).run().status(1);
    run.stderr_contains("no member \"locla-2\"; did you mean \"local-2\"?").stdout_is("");

    let run = sandbox.raptor(["exec", "--on", "local-2", "--", "no-such-program"]).run().status(3);
    run.stderr_contains("    local-2: error: no-such-program: No such file or directory");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn spawn_accepts_a_name_and_labels_and_can_skip_joining() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    sandbox
        .raptor(["spawn", "--name", "web", "--label", "zone=home", "--label", "disk=fast"])
        .success();
    let members = sandbox.wait_for_alive(2);
    let web = members.iter().find(|member| member["name"] == "web").unwrap();
    assert_eq!(web["labels"], json!({"zone": "home", "disk": "fast"}));
    sandbox
        .raptor(["exec", "--on", "zone=home", "--", "echo", "a"])
        .success()
        .stdout_is("    web: a\n1 / 1 node(s) completed / acknowledged\n");
    sandbox
        .raptor(["spawn", "--name", "web"])
        .run()
        .status(1)
        .stderr_contains("error: the name web is taken; choose another name, or omit it\n");

    sandbox.raptor(["spawn", "--name", "loose", "--no-join"]).success();
    assert_eq!(names(&sandbox.members()), BTreeSet::from(["local-1".into(), "web".into()]));
    assert!(sandbox.machine("loose").is_dir());
    sandbox.raptor(["destroy", "loose", "--yes"]).success();
    sandbox.wait_for_alive(2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_dry_run_prints_the_plan_and_changes_nothing() {
    let sandbox = Sandbox::new();
    let plan = sandbox.raptor(["spawn", "--count", "2", "--dry-run", "-o", "json"]).success();
    let steps = plan.stdout_json()["steps"].as_array().unwrap().clone();
    let actions: Vec<&str> = steps.iter().map(|step| step["action"].as_str().unwrap()).collect();
    assert_eq!(actions, ["found", "create", "slave", "create", "slave"], "{plan:?}");
    assert!(sandbox.files().is_empty(), "{:?}", sandbox.files());

    sandbox.spawn(2);
    let documents = || sandbox.raptor(["config", "log", "--all", "-o", "json"]).success().stdout;
    let before = (documents(), sandbox.members().len());
    let assert_plan = |words: &[&str], expected: &str| {
        sandbox.raptor(words).arg("--dry-run").success().stdout_is(expected);
    };
    assert_plan(
        &["spawn"],
        "create machine local-3 on local as headless (machine 1 of 1 requested)\n\
         slave local-3: provision headless, join (machine 1 of 1 requested)\n",
    );
    assert_plan(&["evict", "local-2"], "evict local-2 from default\n");
    assert_plan(
        &["destroy", "local-2"],
        "evict local-2 (destroy requested)\ndestroy local-2 on local (destroy requested)\n",
    );
    assert_plan(&["config", "set", "mesh.rings", "4"], "set mesh.rings to 4\n");
    assert_plan(&["config", "unset", "mesh.rings"], "");
    assert_plan(&["ticket", "create"], "create a ticket for 1 machine, valid for 10m\n");
    assert_plan(&["prune"], "");
    sandbox
        .raptor(["destroy", "--all", "--dry-run"])
        .success()
        .stdout_contains("destroy local-1 on local (destroy requested)\n");
    sandbox.raptor(["clean", "--dry-run"]).success().stdout_contains("stop the agent at ");
    assert_eq!((documents(), sandbox.members().len()), before);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ctrl_c_during_spawn_leaves_no_incomplete_machine() {
    let sandbox = Sandbox::new();
    let run = sandbox.raptor(["spawn", "--count", "20"]).start();
    // The first machine exists, and the others are being created.
    wait_until(Duration::from_secs(20), "a first agent", || {
        sandbox.processes_with(&["agent run"]).pop().ok_or("none runs")
    });
    interrupt_spawn(&sandbox, run);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ctrl_c_keeps_the_first_machine_once_the_others_may_join_it() {
    let sandbox = Sandbox::new();
    let mut run = sandbox.raptor(["spawn", "--count", "20"]).start();
    run.wait_for_stderr("waiting for the members to see it");
    assert_ne!(interrupt_spawn(&sandbox, run), BTreeSet::new());
}

/// Presses Ctrl-C during a `spawn` of 20 machines. Returns the members that are left.
fn interrupt_spawn(sandbox: &Sandbox, run: Running) -> BTreeSet<String> {
    run.signal(Signal::INT);
    let run = run.finish(Duration::from_secs(60)).status(130);
    assert!(!run.stderr.contains("no agent is reachable"), "{run:?}");
    let members = sandbox.raptor(["members", "-o", "json"]).run();
    let members: Vec<Value> = serde_json::from_str(&members.stdout).unwrap_or_default();
    assert!(members.len() < 20, "nothing was interrupted: {run:?}");
    assert!(run.stderr.contains("interrupted and rolled back: local-"), "{run:?}");
    // All members are running, and machines that did not become members have neither processes nor
    // directories.
    let kept = names(&members);
    let homes: BTreeSet<String> = walkdir::WalkDir::new(sandbox.home().join("machines"))
        .min_depth(2)
        .max_depth(2)
        .into_iter()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .collect();
    assert_eq!(homes, kept, "{run:?}");
    let agents = sandbox.processes_with(&["agent run"]);
    assert_eq!(agents.len(), kept.len(), "{agents:?}");
    kept
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn two_clusters_can_share_one_home_directory() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    sandbox.raptor(["-c", "two", "spawn", "--name", "other"]).success();
    let list = |cluster: &str| {
        let run = sandbox.raptor(["-c", cluster, "members", "-o", "json"]).success();
        names(run.stdout_json().as_array().unwrap())
    };
    assert_eq!(list("two"), BTreeSet::from(["other".into()]));
    assert_eq!(list("default"), BTreeSet::from(["local-1".into(), "local-2".into()]));
    assert_eq!(names(&sandbox.members()), list("default"), "the first stays the current one");

    let contexts = sandbox.raptor(["context", "ls"]).success();
    let rows: Vec<Vec<&str>> =
        contexts.stdout.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(rows[0][..2], ["*", "default"], "{contexts:?}");
    assert_eq!(rows[1][..2], ["-", "two"], "{contexts:?}");
    sandbox.raptor(["context", "use", "two"]).success();
    assert_eq!(names(&sandbox.members()), list("two"));
    let shown = sandbox.raptor(["context", "show", "-o", "json"]).success().stdout_json();
    assert_eq!(shown["name"], "two");

    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.raptor(["members"]).run().status(1).stderr_contains("no cluster named two");
    // A script with a trap may run the command twice. The second run must not destroy the other
    // cluster.
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.raptor(["context", "use", "default"]).success();
    assert_eq!(names(&sandbox.members()).len(), 2);
    // The context cannot be removed, because raptor needs it to find the cluster's machines.
    let refused = sandbox.raptor(["context", "rm", "default"]).run().status(1);
    refused.stderr_contains("`raptor destroy --all -c default`");
    assert_eq!(names(&sandbox.members()), list("default"));
    sandbox.raptor(["clean", "--yes"]).success();
    sandbox.wait_for_silence();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_closed_pipe_is_no_error() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let raptor = env!("CARGO_BIN_EXE_raptor");
    for words in ["members", "completion bash", "config get", "exec -- seq 100000", "config schema"]
    {
        // `dash` has no PIPESTATUS, so a separate file descriptor returns the status.
        let script = format!("{{ {raptor} {words}; echo $? >&3; }} 3>&2 | true");
        let run = sandbox.program("sh").args(["-c", &script]).success();
        assert_eq!(run.stderr, "0\n", "{words}: {run:?}");
    }
    // A closed pipe does not hide that the remote command failed.
    let script = format!("{{ {raptor} exec -- false 2>/dev/null; echo $? >&3; }} 3>&2 | true");
    assert_eq!(sandbox.program("sh").args(["-c", &script]).success().stderr, "3\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn version_and_completion_write_no_files() {
    let sandbox = Sandbox::new();
    let version = sandbox.raptor(["version", "-o", "json"]).success().stdout_json();
    assert_eq!(version["name"], "raptor");
    assert_eq!(version["version"], env!("CARGO_PKG_VERSION"));
    for shell in ["bash", "zsh", "fish"] {
        sandbox.raptor(["completion", shell]).success().stdout_contains("members");
    }
    let script = sandbox.raptor(["completion", "bash"]).success().stdout;
    sandbox.program("bash").args(["-n"]).stdin(script).success();
    assert!(sandbox.files().is_empty(), "{:?}", sandbox.files());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn two_first_spawns_at_the_same_time_create_one_cluster() {
    let sandbox = Sandbox::new();
    let both = ["a", "b"].map(|name| sandbox.raptor(["spawn", "--name", name]).start());
    for running in both {
        running.finish(Duration::from_secs(120)).success();
    }
    let members = sandbox.wait_for_alive(2);
    assert_eq!(names(&members), BTreeSet::from(["a", "b"].map(str::to_owned)));
    assert_eq!(sandbox.directories().len(), 2);
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.wait_for_silence();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn dry_run_of_agent_commands_stops_and_starts_no_agent() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = sandbox.machine("local-1").display().to_string();
    let agent = |verb: &str| sandbox.raptor(["--home", &home, "agent", verb, "--dry-run"]);
    agent("stop").success().stdout_is(&format!("stop the agent of {home}\n"));
    agent("run").success().stdout_is(&format!("run the agent of {home}\n"));
    sandbox.raptor(["--home", &home, "agent", "status"]).success().stdout_contains("module-health");
    let output = sandbox.raptor(["plan"]).success();
    output.stdout_contains("nothing to do: there are no rules (`raptor scale 3` creates one)\n");

    // With `--connect`, the command applies only to that agent.
    let at =
        |address: &str, words: &[&str]| sandbox.raptor(["--connect", address]).args(words).run();
    at("unix:/nosuch", &["agent", "stop"]).status(1).stderr_contains("no agent is reachable");
    at("unix:/nosuch", &["clean", "--yes"]).status(2).stderr_contains("only acts on this computer");
    sandbox.raptor(["--home", &home, "agent", "status"]).success();
    let socket = format!("unix:{home}/agent/agent.sock");
    let stopped = at(&socket, &["agent", "stop", "-o", "json"]).status(0).stdout_json();
    assert_eq!(stopped["stopped"], socket);
    sandbox.raptor(["--home", &home, "agent", "status"]).run().status(1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_listen_only_on_the_configured_address() {
    let sandbox = Sandbox::new();
    sandbox.raptor(["config", "set", "mesh.listen", "127.0.0.1:4863"]).success();

    sandbox.spawn(2);

    for name in ["local-1", "local-2"] {
        let file = std::fs::read(sandbox.machine(name).join("agent/agent.json")).unwrap();
        let description: Value = serde_json::from_slice(&file).unwrap();
        assert_eq!(description["listen"], "127.0.0.1:0");
    }
}
