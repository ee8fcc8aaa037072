//! Tests the `process` runtime with real supervisors and processes, including what happens when
//! they are killed.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raptor_model::service::{
    HealthTest, PortProtocol, PublishedPort, RestartCondition, RestartPolicy,
};
use raptor_model::{Health, LogQuery, TaskPhase, TaskSpec, TaskStatus};
use raptor_runtime::{ProcessRuntime, ProcessSettings, TaskRuntime as _};
use raptor_sys::testing::write_script;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::load::free_port;
use crate::support::process::Process;
use crate::support::tasks::{TaskAgent, task};
use crate::support::wait::{check_duration, pass, wait_until};

const LIMIT: Duration = Duration::from_secs(30);

/// A temporary home directory for tasks. A supervisor terminates its process when it finds that its
/// directory is gone.
struct TaskHome {
    directory: tempfile::TempDir,
}

impl TaskHome {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn agent(&self) -> TaskAgent<ProcessRuntime> {
        self.agent_with_binary(env!("CARGO_BIN_EXE_raptor").into())
    }

    /// Returns an agent that runs `binary` as the supervisor of each task.
    fn agent_with_binary(&self, binary: PathBuf) -> TaskAgent<ProcessRuntime> {
        let settings = ProcessSettings {
            tasks: self.path().join("tasks"),
            volumes: self.path().join("volumes"),
            binary,
            through_systemd: false,
        };
        TaskAgent::start(|| ProcessRuntime::open(&settings).unwrap())
    }

    fn file(&self, spec: &TaskSpec, name: &str) -> PathBuf {
        self.path().join("tasks").join(spec.id.to_string()).join(name)
    }

    fn state(&self, spec: &TaskSpec) -> Value {
        serde_json::from_slice(&fs::read(self.file(spec, "state.json")).unwrap()).unwrap()
    }

    /// Returns the main process of the task.
    fn main_process(&self, spec: &TaskSpec) -> Process {
        let pid = self.state(spec)["program"]["pid"].as_i64().unwrap();
        Process::find(i32::try_from(pid).unwrap()).unwrap()
    }

    /// Returns the process that supervises the task, if one is running.
    fn supervisor(&self, spec: &TaskSpec) -> Option<Process> {
        let directory = self.file(spec, "");
        let directory = directory.to_str().unwrap().trim_end_matches('/');
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let mut found = ids.filter_map(Process::find);
        found.find(|process| process.command_line.ends_with(&format!("task supervise {directory}")))
    }
}

fn is_running(status: &TaskStatus) -> bool {
    status.phase == TaskPhase::Running
}

/// Returns a task that writes a line at each start, and then keeps running.
fn server(id: &str) -> TaskSpec {
    task(id, &["/bin/sh", "-c", "echo started; exec sleep 1000"])
}

fn follow() -> LogQuery {
    LogQuery { follow: true, ..LogQuery::default() }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn task_outlives_the_agent_and_is_adopted_without_a_restart() {
    let home = TaskHome::new();
    let spec = server("shop.web.1.1");
    let first = home.agent();
    first.start_task(&spec).unwrap();
    first.wait(&spec.id, "running", is_running);
    let process = home.main_process(&spec);
    let supervisor = home.supervisor(&spec).unwrap();
    drop(first);
    assert!(process.is_running() && supervisor.is_running());
    let second = home.agent();
    // Starting the task again changes nothing.
    second.start_task(&spec).unwrap();
    let status = second.wait(&spec.id, "running", is_running);
    assert_eq!((status.restarts, status.revision.as_str()), (0, "9f3c1a"));
    assert_eq!((home.main_process(&spec).pid, supervisor.is_running()), (process.pid, true));
    second.remove(&spec.id);
    assert!(!process.is_running() && second.list().is_empty());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn task_that_was_only_recorded_is_started_once() {
    let home = TaskHome::new();
    let spec = server("shop.web.1.1");
    for _ in 0..3 {
        // The agent dies at once, sometimes before and sometimes after its supervisor has started.
        let _ = home.agent().start_task(&spec);
    }
    let agent = home.agent();
    agent.wait(&spec.id, "running", is_running);
    wait_for_line(&agent, &spec, "started");
    agent.stop(&spec.id, Duration::ZERO);
    assert_eq!(agent.logs(&spec.id, LogQuery::default()), ["started"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_supervisor_is_replaced_and_its_process_keeps_running() {
    let home = TaskHome::new();
    let agent = home.agent();
    let text = "trap 'echo again' USR1; echo started; while :; do sleep 0.1; done";
    let spec = task("shop.web.1.1", &["/bin/sh", "-c", text]);
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "running", is_running);
    wait_for_line(&agent, &spec, "started");
    let process = home.main_process(&spec);
    for has_record in [true, false] {
        let supervisor = home.supervisor(&spec).unwrap();
        if !has_record {
            // Simulate a supervisor that was killed after it started the process, but before it
            // recorded it. Stop the supervisor first, so that no successor reads the file during
            // the edit.
            supervisor.signal(Signal::STOP);
            let mut state = home.state(&spec);
            state["program"] = Value::Null;
            fs::write(home.file(&spec, "state.json"), state.to_string()).unwrap();
        }
        supervisor.kill();
        wait_until(LIMIT, "another supervisor", || home.supervisor(&spec).ok_or("none"));
        agent.wait(&spec.id, "running", is_running);
        wait_until(LIMIT, "the same process", || {
            let found = home.state(&spec)["program"]["pid"].clone();
            if found == process.pid { Ok(()) } else { Err(found.to_string()) }
        });
    }
    // The new supervisor still collects the process's output.
    process.signal(Signal::USR1);
    wait_until(LIMIT, "a line", || {
        let lines = agent.logs(&spec.id, LogQuery::default());
        if lines == ["started", "again"] { Ok(()) } else { Err(format!("{lines:?}")) }
    });
    // The new supervisor also notices when the process exits.
    process.kill();
    agent.wait(&spec.id, "back", |status| is_running(status) && status.restarts == 1);
    assert_ne!(home.main_process(&spec).pid, process.pid);
    agent.remove(&spec.id);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_program_is_back_within_a_second() {
    let home = TaskHome::new();
    let agent = home.agent();
    let spec = server("shop.web.1.1");
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "running", is_running);
    let killed = Instant::now();
    home.main_process(&spec).kill();
    agent.wait(&spec.id, "back", |status| is_running(status) && status.restarts == 1);
    check_duration("the restart", killed.elapsed(), Duration::from_secs(1));
    agent.remove(&spec.id);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restart_policy_holds_and_exit_codes_are_kept() {
    let home = TaskHome::new();
    let agent = home.agent();
    let policy = |condition, max_attempts| RestartPolicy {
        condition,
        max_attempts,
        delay_ms: Some(10),
        window_ms: None,
    };
    let cases = [
        ("a", "exit 3", policy(RestartCondition::Never, None), 3, 1),
        ("b", "exit 0", policy(RestartCondition::OnFailure, None), 0, 1),
        ("c", "exit 4", policy(RestartCondition::OnFailure, Some(2)), 4, 3),
        ("d", "kill -9 $$", policy(RestartCondition::Never, None), 137, 1),
    ];
    for (name, script, policy, code, runs) in cases {
        let script = format!("echo run; {script}");
        let mut spec = task(&format!("shop.{name}.1.1"), &["/bin/sh", "-c", &script]);
        spec.service.restart = policy;
        agent.start_task(&spec).unwrap();
        assert_eq!(agent.wait_for_exit(&spec.id).code, Some(code), "{name}");
        assert_eq!(agent.logs(&spec.id, follow()), vec!["run"; runs], "{name}");
    }
    // A missing binary is retried too, because it may be installed later.
    let mut spec = task("shop.e.1.1", &["/no/such/program"]);
    spec.service.restart = policy(RestartCondition::OnFailure, Some(2));
    agent.start_task(&spec).unwrap();
    let exit = agent.wait_for_exit(&spec.id);
    let reason = exit.reason.unwrap();
    assert!(reason.starts_with("cannot start /no/such/program: No such file"), "{reason}");
    assert_eq!(agent.logs(&spec.id, follow()), [reason]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stop_sends_the_stop_signal_first_and_then_kills_the_whole_group() {
    let home = TaskHome::new();
    let agent = home.agent();
    let handles_sigint = "trap 'echo bye; exit 5' INT; echo started; while :; do sleep 0.05; done";
    let mut spec = task("shop.polite.1.1", &["/bin/sh", "-c", handles_sigint]);
    spec.service.stop_signal = Some("SIGINT".to_owned());
    agent.start_task(&spec).unwrap();
    wait_for_line(&agent, &spec, "started");
    agent.stop(&spec.id, Duration::from_secs(20));
    assert_eq!(agent.wait_for_exit(&spec.id).code, Some(5));
    assert_eq!(agent.logs(&spec.id, follow()), ["started", "bye"]);

    let ignores_sigterm = "trap '' TERM; sleep 1001 & echo $!; echo started; exec sleep 1000";
    let spec = task("shop.deaf.1.1", &["/bin/sh", "-c", ignores_sigterm]);
    agent.start_task(&spec).unwrap();
    wait_for_line(&agent, &spec, "started");
    let child = agent.logs(&spec.id, LogQuery::default())[0].parse().unwrap();
    let child = Process::find(child).unwrap();
    let started = Instant::now();
    agent.stop(&spec.id, Duration::from_millis(300));
    assert!(started.elapsed() >= Duration::from_millis(300));
    assert_eq!(agent.wait_for_exit(&spec.id).code, Some(137));
    assert!(!child.is_running(), "{child} survived");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stop_signal_arrives_even_if_the_agent_ignores_that_signal() {
    let home = TaskHome::new();
    let wrapper = home.path().join("raptor");
    let raptor = env!("CARGO_BIN_EXE_raptor");
    write_script(
        &wrapper,
        &format!("#!/bin/sh\ntrap '' HUP INT QUIT USR1 USR2\nexec '{raptor}' \"$@\"\n"),
    );
    let agent = home.agent_with_binary(wrapper);

    for signal in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::USR1, Signal::USR2] {
        let number = signal.as_raw();
        // A shell cannot trap a signal that was ignored when the shell started.
        let script = format!("trap 'exit 5' {number}; echo started; while :; do sleep 0.05; done");
        let mut spec = task(&format!("shop.web.{number}.1"), &["/bin/sh", "-c", &script]);
        spec.service.stop_signal = Some(number.to_string());
        agent.start_task(&spec).unwrap();
        wait_for_line(&agent, &spec, "started");

        agent.stop(&spec.id, Duration::from_secs(20));
        assert_eq!(agent.wait_for_exit(&spec.id).code, Some(5), "{signal:?}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn child_that_leaves_the_group_ends_with_its_task() {
    let home = TaskHome::new();
    let agent = home.agent();
    let script = "setsid sh -c 'echo $$; echo started; exec sleep 1001' & exec sleep 1000";
    let spec = task("shop.daemon.1.1", &["/bin/sh", "-c", script]);
    agent.start_task(&spec).unwrap();
    wait_for_line(&agent, &spec, "started");
    let child =
        Process::find(agent.logs(&spec.id, LogQuery::default())[0].parse().unwrap()).unwrap();
    agent.stop(&spec.id, Duration::ZERO);
    wait_until(LIMIT, "the child to exit", || {
        if child.is_running() { Err(child.to_string()) } else { Ok(()) }
    });
}

fn wait_for_line(agent: &TaskAgent<ProcessRuntime>, spec: &TaskSpec, line: &str) {
    wait_until(LIMIT, line, || {
        let lines = agent.logs(&spec.id, LogQuery::default());
        if lines.iter().any(|found| found == line) { Ok(()) } else { Err(format!("{lines:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn process_gets_a_free_port_or_is_found_at_its_own_port() {
    const SERVER: &str = "use IO::Socket::INET; \
        my $s = IO::Socket::INET->new(Listen => 5, LocalAddr => '127.0.0.1', LocalPort => $ARGV[0], \
        ReuseAddr => 1) or die $!; while (my $c = $s->accept) { print $c \"HTTP/1.1 200 OK\\r\\n\\r\\n\" }";
    let home = TaskHome::new();
    let agent = home.agent();
    let own_port = free_port();
    for (id, argument) in
        [("shop.given.1.1", "$PORT"), ("shop.own.1.1", own_port.to_string().as_str())]
    {
        let mut spec = task(id, &["perl", "-e", SERVER, argument]);
        let port = PublishedPort {
            host_ip: None,
            published: None,
            target: own_port,
            protocol: PortProtocol::Tcp,
            ..PublishedPort::default()
        };
        spec.service.ports = vec![port];
        spec.service.healthcheck.test = HealthTest::Http("/".to_owned());
        agent.start_task(&spec).unwrap();
        let status = agent.wait(&spec.id, "healthy", |status| status.health == Health::Healthy);
        assert_eq!(
            status.addresses[&own_port].port() == own_port,
            argument != "$PORT",
            "{status:?}"
        );
        std::net::TcpStream::connect(status.addresses[&own_port]).unwrap();
        agent.remove(&spec.id);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn secrets_of_a_task_are_neither_on_a_command_line_nor_readable_by_others() {
    let home = TaskHome::new();
    let agent = home.agent();
    let mut spec = task("shop.web.1.1", &["/bin/sh", "-c", "echo \"$WORD\"; exec sleep 1000"]);
    spec.environment.insert("WORD".to_owned(), "hunter2".to_owned());
    agent.start_task(&spec).unwrap();
    wait_for_line(&agent, &spec, "hunter2");
    for process in [home.main_process(&spec), home.supervisor(&spec).unwrap()] {
        assert!(!process.command_line.contains("hunter2"), "{process}");
    }
    let mode = fs::metadata(home.path().join("tasks")).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
    let argv = ["/bin/sh", "-c", "echo \"$WORD\"; pwd"].map(str::to_owned);
    let argv = agent.runtime.exec_command(&spec.id, &argv, false);
    let output = std::process::Command::new(&argv[0]).args(&argv[1..]).output().unwrap();
    let work = home.file(&spec, "work");
    assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("hunter2\n{}\n", work.display()));
    agent.remove(&spec.id);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn tasks_stop_when_the_home_directory_is_deleted() {
    let home = TaskHome::new();
    let agent = home.agent();
    let spec = server("shop.web.1.1");
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "running", is_running);
    let processes = [home.main_process(&spec), home.supervisor(&spec).unwrap()];
    drop(agent);
    drop(home);
    for process in processes {
        wait_until(LIMIT, "the process to exit", || {
            if process.is_running() { Err("runs") } else { Ok(()) }
        });
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn supervisor_needs_little_memory() {
    /// The limit for the heap and the stacks, in bytes. The pages of the binary do not count. They
    /// are shared with the agent, except for the relocations, whose size depends on the build
    /// profile.
    const OWN_MEMORY_MAX: u64 = 5 * 512 * 1024;
    let home = TaskHome::new();
    let agent = home.agent();
    let spec = server("shop.web.1.1");
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "healthy", |status| status.health == Health::Healthy);
    // Let the supervisor check its directory a few times.
    pass(Duration::from_secs(3));
    let supervisor = home.supervisor(&spec).unwrap();
    let maps = fs::read_to_string(format!("/proc/{}/smaps", supervisor.pid)).unwrap();
    let mut own_bytes = 0;
    let mut is_file = false;
    for line in maps.lines() {
        match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["Private_Dirty:", kib, _] if !is_file => {
                own_bytes += kib.parse::<u64>().unwrap() * 1024;
            }
            [range, _, _, _, inode, ..] if range.contains('-') => is_file = inode != "0",
            _ => {}
        }
    }
    assert!((1..OWN_MEMORY_MAX).contains(&own_bytes), "{own_bytes} bytes\n{maps}");
    agent.remove(&spec.id);
}
