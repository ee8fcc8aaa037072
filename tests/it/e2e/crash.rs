//! Tests agents that crash, restart, or find damaged files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::run::Running;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::{pass, stays, wait_until};

/// Returns the name, the ID and the first endpoint of each member.
fn identities(members: &[Value]) -> BTreeSet<(String, String, String)> {
    let identity = |member: &Value| {
        (text(&member["name"]), text(&member["id"]), text(&member["endpoints"][0]))
    };
    members.iter().map(identity).collect()
}

/// Kills a machine's supervisor and agent, so that the test decides when the agent runs. Returns
/// the machine's home directory.
fn take_down(sandbox: &Sandbox, name: &str) -> PathBuf {
    sandbox.kill_machine(name);
    sandbox.machine(name)
}

/// Runs the machine's agent without a supervisor, and waits until it responds.
fn run_agent(sandbox: &Sandbox, home: &Path) -> Running {
    let home = home.to_str().unwrap();
    let mut agent = sandbox.raptor(["--home", home, "agent", "run"]).start();
    wait_until(CONVERGENCE_LIMIT, "the agent to respond", || {
        assert!(agent.is_running(), "the agent of {home} exited");
        let run = sandbox.raptor(["--home", home, "agent", "status"]).run();
        if run.code() == 0 { Ok(()) } else { Err(format!("{run:?}")) }
    });
    agent
}

fn problems(sandbox: &Sandbox, home: &Path) -> String {
    let status = ["--home", home.to_str().unwrap(), "status", "-o", "json"];
    let status = sandbox.raptor(status).run().stdout_json();
    status["problems"].to_string()
}

/// Returns the file in `directory` that sorts last among those whose name starts with `prefix`.
fn last_file(directory: &Path, prefix: &str) -> PathBuf {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let has_prefix =
        |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with(prefix);
    entries
        .filter(has_prefix)
        .max()
        .unwrap_or_else(|| panic!("no {prefix} in {}", directory.display()))
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_agents_restart_with_the_same_identity() {
    let sandbox = Sandbox::new();
    let before = identities(&sandbox.spawn(3));
    let path = "server_types.kept.modules";
    sandbox.raptor(["config", "set", path, "[\"headless\"]"]).success();
    let agents = sandbox.processes_with(&["agent run"]);
    assert_eq!(agents.len(), 3, "{agents:?}");
    agents.iter().for_each(crate::support::process::Process::kill);
    wait_until(CONVERGENCE_LIMIT, "three other agents", || {
        let running = sandbox.processes_with(&["agent run"]);
        let fresh = running.iter().filter(|process| !agents.contains(process)).count();
        if fresh == 3 { Ok(()) } else { Err(format!("{running:?}")) }
    });
    let back = sandbox.wait_for_alive(3);
    assert_eq!(identities(&back), before, "an agent changed its identity or endpoint");
    for name in ["local-1", "local-2", "local-3"] {
        sandbox.wait_for_value(name, path, &json!(["headless"]));
    }
}

/// The minimum number of times that the next test kills the agent.
const ROUNDS: u64 = 20;

/// The longest time for which the agent runs in one round, in milliseconds. A debug build responds
/// after about 50 ms.
const LIFE_MS_MAX: u64 = 400;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn acknowledged_writes_survive_sigkill_at_any_time() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = take_down(&sandbox, "local-1");
    let at_home = ["--home", home.to_str().unwrap()];
    let mut acknowledged: BTreeSet<String> = BTreeSet::new();
    // The linear congruential generator from Numerical Recipes gives the same values in every run.
    let mut random = 1u64;
    // A busy host completes fewer writes in each round, so it needs more rounds.
    for round in 0..ROUNDS * 20 {
        if round >= ROUNDS && acknowledged.len() > 20 {
            break;
        }
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223) % (1 << 32);
        let agent = run_agent(&sandbox, &home);
        std::thread::scope(|scope| {
            let writers: Vec<_> = (0..2)
                .map(|writer| {
                    let sandbox = &sandbox;
                    let at_home = &at_home;
                    scope.spawn(move || {
                        let mut done = Vec::new();
                        for number in 0.. {
                            let key = format!("k{round}-{writer}-{number}");
                            let path = format!("server_types.{key}.modules");
                            let set = [&at_home[..], &["config", "set", &path, "[]"]].concat();
                            if sandbox.raptor(set).run().code() != 0 {
                                return done;
                            }
                            done.push(key);
                        }
                        done
                    })
                })
                .collect();
            pass(Duration::from_millis(random % LIFE_MS_MAX));
            agent.signal(Signal::KILL);
            for writer in writers {
                acknowledged.extend(writer.join().unwrap());
            }
        });
        agent.finish(Duration::from_secs(10)).status(-9);
    }
    assert!(acknowledged.len() > 20, "too little was written to prove anything: {acknowledged:?}");
    let _agent = run_agent(&sandbox, &home);
    let show = [&at_home[..], &["config", "get", "server_types"]].concat();
    let kept = sandbox.raptor(show).success().stdout_json();
    let lost: Vec<&String> =
        acknowledged.iter().filter(|key| kept.get(key.as_str()).is_none()).collect();
    assert!(
        lost.is_empty(),
        "of {} acknowledged writes these are lost: {lost:?}",
        acknowledged.len()
    );
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn start_command_restarts_all_agents_after_a_reboot() {
    let sandbox = Sandbox::new();
    let before = identities(&sandbox.spawn(3));
    for name in ["local-1", "local-2", "local-3"] {
        take_down(&sandbox, name);
    }
    let dead = sandbox.raptor(["members"]).run().status(1);
    dead.stderr_contains("run `raptor agent start` to start");
    let plan = sandbox.raptor(["agent", "start", "--dry-run"]).success();
    assert_eq!(plan.stdout.lines().count(), 3, "{plan:?}");
    sandbox.raptor(["agent", "start"]).success().stdout_contains("local-3");
    assert_eq!(identities(&sandbox.wait_for_alive(3)), before);
    let again = sandbox.raptor(["agent", "start"]).success();
    again.stderr_contains("all agents are running");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn second_agent_in_the_same_state_directory_is_refused() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = sandbox.machine("local-1");
    let at_home = ["--home", home.to_str().unwrap(), "agent"];
    let agent = sandbox.agent("local-1", "run").unwrap();
    let second = sandbox.raptor([&at_home[..], &["run"]].concat()).run().status(78);
    let directory = home.join("agent");
    second.stderr_contains(&format!(
        "error: an agent (process {}) is already running in {}\n",
        agent.pid,
        directory.display()
    ));
    assert!(agent.is_running());

    // SIGTERM to the supervisor stops both processes. The log is complete and the socket is
    // removed.
    sandbox.agent("local-1", "supervise").unwrap().signal(Signal::TERM);
    sandbox.wait_for_silence();
    assert!(!directory.join("agent.sock").exists());
    let log = fs::read_to_string(directory.join("agent.log")).unwrap();
    assert!(log.lines().last().unwrap().contains("the agent is stopping"), "{log}");
    // An agent in the foreground exits with status 0 after SIGTERM.
    let agent = run_agent(&sandbox, &home);
    agent.signal(Signal::TERM);
    agent.finish(Duration::from_secs(10)).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_start_waits_until_the_state_directory_is_unlocked() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = take_down(&sandbox, "local-1");
    // Hold the lock, as a process that writes to the home directory or a newly forked child would.
    let lock = fs::File::open(home.join("agent/agent.lock")).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();
    let supervise = ["--home", home.to_str().unwrap(), "agent", "supervise"];
    let mut first = sandbox.raptor(supervise).start();
    let agent = wait_until(CONVERGENCE_LIMIT, "an agent that starts", || {
        sandbox.agent("local-1", "run").ok_or("none")
    });
    let mut second = sandbox.raptor(supervise).start();
    stays(Duration::from_secs(1), "all processes wait for the lock", || {
        let all = first.is_running() && second.is_running() && agent.is_running();
        if all { Ok(()) } else { Err("a process has exited") }
    });
    drop(lock);
    // The second supervisor exits when the agent of the first supervisor is ready.
    let second = second.finish(CONVERGENCE_LIMIT).status(78);
    second.stderr_contains(&format!(
        "error: an agent (process {}) is already running in",
        first.pid()
    ));
    sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "status"]).success();
    assert!(agent.is_running() && first.is_running());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn supervisor_starts_the_agent_even_if_it_cannot_write_its_record() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = take_down(&sandbox, "local-1");
    let record = home.join("agent/supervisor.json");
    let staging = home.join("agent/supervisor.json.new");
    fs::remove_file(&record).unwrap();
    // Not even root can open a directory for writing.
    fs::create_dir(&staging).unwrap();

    sandbox.raptor(["agent", "start"]).success();
    sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "status"]).success();

    fs::remove_dir(&staging).unwrap();
    wait_until(CONVERGENCE_LIMIT, "the supervisor's record", || fs::metadata(&record));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_starts_as_soon_as_its_disk_is_writable_again() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = take_down(&sandbox, "local-1");
    let agent = ["--home", home.to_str().unwrap(), "agent"];
    let verb = |verb: &str| sandbox.raptor([&agent[..], &[verb]].concat());
    for lock_file in ["agent/agent.lock", "agent/supervisor.lock"] {
        let path = home.join(lock_file);
        fs::remove_file(&path).unwrap();
        // Not even root can open a directory for writing.
        fs::create_dir(&path).unwrap();
        let mut supervisor = verb("supervise").start();
        stays(Duration::from_secs(2), "the supervisor keeps retrying", || {
            if supervisor.is_running() { Ok(()) } else { Err("the supervisor exited") }
        });
        if lock_file == "agent/agent.lock" {
            let log = home.join("agent/agent.log");
            let hint = format!("the agent hangs or keeps failing; see {}", log.display());
            wait_until(CONVERGENCE_LIMIT, "the report of a failed start", || {
                let run = verb("status").run();
                let has_hint = run.stderr.contains(&hint);
                if has_hint { Ok(()) } else { Err(format!("{run:?}")) }
            });
        }
        fs::remove_dir(&path).unwrap();
        let status = wait_until(CONVERGENCE_LIMIT, "the agent to respond", || {
            let run = verb("status").run();
            if run.code() == 0 { Ok(run) } else { Err(format!("{run:?}")) }
        });
        status.stdout_contains("(the previous one was killed or crashed)");
        take_down(&sandbox, "local-1");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stopped_agent_leaves_no_process_and_is_not_restarted() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    for (name, dies_first) in [("local-1", false), ("local-2", true)] {
        let home = sandbox.machine(name).to_str().unwrap().to_owned();
        if dies_first {
            // The supervisor waits before it restarts the agent.
            sandbox.agent(name, "run").unwrap().kill();
        }
        sandbox.raptor(["--home", &home, "agent", "stop"]).success();
        let left = sandbox.processes_with(&[&home]);
        assert!(left.is_empty(), "{left:?}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn incomplete_log_entry_is_removed_and_reported() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let path = "server_types.torn.modules";
    sandbox.raptor_at("local-1", ["config", "set", path, "[]"]).success();
    sandbox.wait_for_value("local-2", path, &json!([]));
    let home = take_down(&sandbox, "local-2");
    let log = last_file(&home.join("agent/document"), "document-");
    let length = fs::metadata(&log).unwrap().len();
    fs::File::options().write(true).open(&log).unwrap().set_len(length - 3).unwrap();
    let agent = run_agent(&sandbox, &home);
    let problem = problems(&sandbox, &home);
    let cut = format!("{}: removed ", log.display());
    assert!(problem.contains(&cut) && problem.contains("of an interrupted write"), "{problem}");
    // The lost data comes back from the other member.
    sandbox.wait_for_value("local-2", path, &json!([]));
    agent.signal(Signal::TERM);
    agent.finish(Duration::from_secs(10)).success();
    let _agent = run_agent(&sandbox, &home);
    assert!(
        !problems(&sandbox, &home).contains("interrupted write"),
        "the problem was reported twice"
    );
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_uses_the_previous_snapshot_when_the_latest_is_damaged() {
    let sandbox = Sandbox::new();
    let before = sandbox.spawn(1);
    let path = "server_types.kept.modules";
    sandbox.raptor(["config", "set", path, "[]"]).success();
    let home = take_down(&sandbox, "local-1");
    let snapshot = last_file(&home.join("agent/document"), "document-");
    let mut bytes = fs::read(&snapshot).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&snapshot, bytes).unwrap();
    let _agent = run_agent(&sandbox, &home);
    let problem = problems(&sandbox, &home);
    assert!(problem.contains(snapshot.to_str().unwrap()), "{problem}");
    sandbox.wait_for_value("local-1", path, &json!([]));
    assert_eq!(identities(&sandbox.wait_for_alive(1)), identities(&before));
}
