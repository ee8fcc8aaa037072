//! Tasks of the runtime `process`: real supervisors and programs, which are killed.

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

/// The home of the tasks. A supervisor that finds its folder gone ends its program.
struct Site {
    directory: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn agent(&self) -> TaskAgent<ProcessRuntime> {
        self.agent_with_binary(env!("CARGO_BIN_EXE_raptor").into())
    }

    /// Returns an agent that runs `program` as the supervisor of each task.
    fn agent_with_binary(&self, program: PathBuf) -> TaskAgent<ProcessRuntime> {
        let settings = ProcessSettings {
            tasks: self.path().join("tasks"),
            volumes: self.path().join("volumes"),
            binary: program,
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

    fn program(&self, spec: &TaskSpec) -> Process {
        let pid = self.state(spec)["program"]["pid"].as_i64().unwrap();
        Process::find(i32::try_from(pid).unwrap()).unwrap()
    }

    /// The process that supervises the task; none while there is none.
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

/// Runs for ever, and writes a line at each start.
fn server(id: &str) -> TaskSpec {
    task(id, &["/bin/sh", "-c", "echo started; exec sleep 1000"])
}

fn follow() -> LogQuery {
    LogQuery { follow: true, ..LogQuery::default() }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn task_outlives_the_agent_and_is_adopted_without_a_restart() {
    let site = Site::new();
    let spec = server("shop.web.1.1");
    let first = site.agent();
    first.start_task(&spec).unwrap();
    first.wait(&spec.id, "running", is_running);
    let (program, supervisor) = (site.program(&spec), site.supervisor(&spec).unwrap());
    drop(first);
    assert!(program.is_running() && supervisor.is_running());
    let second = site.agent();
    // Starting it once more changes nothing.
    second.start_task(&spec).unwrap();
    let status = second.wait(&spec.id, "running", is_running);
    assert_eq!((status.restarts, status.revision.as_str()), (0, "9f3c1a"));
    assert_eq!((site.program(&spec).pid, supervisor.is_running()), (program.pid, true));
    second.remove(&spec.id);
    assert!(!program.is_running() && second.list().is_empty());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn task_that_was_only_recorded_is_started_once() {
    let site = Site::new();
    let spec = server("shop.web.1.1");
    for _ in 0..3 {
        // The agent dies at once, sometimes before and sometimes after its supervisor has started.
        let _ = site.agent().start_task(&spec);
    }
    let agent = site.agent();
    agent.wait(&spec.id, "running", is_running);
    wait_for_line(&agent, &spec, "started");
    agent.stop(&spec.id, Duration::ZERO);
    assert_eq!(agent.logs(&spec.id, LogQuery::default()), ["started"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_supervisor_is_replaced_and_its_program_goes_on() {
    let site = Site::new();
    let agent = site.agent();
    let text = "trap 'echo again' USR1; echo started; while :; do sleep 0.1; done";
    let spec = task("shop.web.1.1", &["/bin/sh", "-c", text]);
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "running", is_running);
    wait_for_line(&agent, &spec, "started");
    let program = site.program(&spec);
    for has_record in [true, false] {
        let supervisor = site.supervisor(&spec).unwrap();
        if !has_record {
            // As if it had been killed between the start of the program and its record. It has no successor
            // yet, which would read the file meanwhile.
            supervisor.signal(Signal::STOP);
            let mut state = site.state(&spec);
            state["program"] = Value::Null;
            fs::write(site.file(&spec, "state.json"), state.to_string()).unwrap();
        }
        supervisor.kill();
        wait_until(LIMIT, "another supervisor", || site.supervisor(&spec).ok_or("none"));
        agent.wait(&spec.id, "running", is_running);
        wait_until(LIMIT, "the same program", || {
            let found = site.state(&spec)["program"]["pid"].clone();
            if found == program.pid { Ok(()) } else { Err(found.to_string()) }
        });
    }
    // Its output still arrives.
    program.signal(Signal::USR1);
    wait_until(LIMIT, "a line", || {
        let lines = agent.logs(&spec.id, LogQuery::default());
        if lines == ["started", "again"] { Ok(()) } else { Err(format!("{lines:?}")) }
    });
    // And its end is noticed.
    program.kill();
    agent.wait(&spec.id, "back", |status| is_running(status) && status.restarts == 1);
    assert_ne!(site.program(&spec).pid, program.pid);
    agent.remove(&spec.id);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_program_is_back_within_a_second() {
    let site = Site::new();
    let agent = site.agent();
    let spec = server("shop.web.1.1");
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "running", is_running);
    let killed = Instant::now();
    site.program(&spec).kill();
    agent.wait(&spec.id, "back", |status| is_running(status) && status.restarts == 1);
    check_duration("the restart", killed.elapsed(), Duration::from_secs(1));
    agent.remove(&spec.id);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restart_policy_holds_and_exit_codes_are_kept() {
    let site = Site::new();
    let agent = site.agent();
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
    // It may be installed later.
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
fn stop_asks_first_and_then_kills_the_whole_group() {
    let site = Site::new();
    let agent = site.agent();
    let polite = "trap 'echo bye; exit 5' INT; echo started; while :; do sleep 0.05; done";
    let mut spec = task("shop.polite.1.1", &["/bin/sh", "-c", polite]);
    spec.service.stop_signal = Some("SIGINT".to_owned());
    agent.start_task(&spec).unwrap();
    wait_for_line(&agent, &spec, "started");
    agent.stop(&spec.id, Duration::from_secs(20));
    assert_eq!(agent.wait_for_exit(&spec.id).code, Some(5));
    assert_eq!(agent.logs(&spec.id, follow()), ["started", "bye"]);

    let deaf = "trap '' TERM; sleep 1001 & echo $!; echo started; exec sleep 1000";
    let spec = task("shop.deaf.1.1", &["/bin/sh", "-c", deaf]);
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
    let site = Site::new();
    let wrapper = site.path().join("raptor");
    let raptor = env!("CARGO_BIN_EXE_raptor");
    write_script(
        &wrapper,
        &format!("#!/bin/sh\ntrap '' HUP INT QUIT USR1 USR2\nexec '{raptor}' \"$@\"\n"),
    );
    let agent = site.agent_with_binary(wrapper);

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
    let site = Site::new();
    let agent = site.agent();
    let script = "setsid sh -c 'echo $$; echo started; exec sleep 1001' & exec sleep 1000";
    let spec = task("shop.daemon.1.1", &["/bin/sh", "-c", script]);
    agent.start_task(&spec).unwrap();
    wait_for_line(&agent, &spec, "started");
    let child =
        Process::find(agent.logs(&spec.id, LogQuery::default())[0].parse().unwrap()).unwrap();
    agent.stop(&spec.id, Duration::ZERO);
    wait_until(LIMIT, "the child's end", || {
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
fn program_gets_a_free_port_or_is_found_at_its_own() {
    const SERVER: &str = "use IO::Socket::INET; \
        my $s = IO::Socket::INET->new(Listen => 5, LocalAddr => '127.0.0.1', LocalPort => $ARGV[0], \
        ReuseAddr => 1) or die $!; while (my $c = $s->accept) { print $c \"HTTP/1.1 200 OK\\r\\n\\r\\n\" }";
    let site = Site::new();
    let agent = site.agent();
    let own = free_port();
    for (id, argument) in [("shop.given.1.1", "$PORT"), ("shop.own.1.1", own.to_string().as_str())]
    {
        let mut spec = task(id, &["perl", "-e", SERVER, argument]);
        let port = PublishedPort {
            host_ip: None,
            published: None,
            target: own,
            protocol: PortProtocol::Tcp,
            ..PublishedPort::default()
        };
        spec.service.ports = vec![port];
        spec.service.healthcheck.test = HealthTest::Http("/".to_owned());
        agent.start_task(&spec).unwrap();
        let status = agent.wait(&spec.id, "healthy", |it| it.health == Health::Healthy);
        assert_eq!(status.addresses[&own].port() == own, argument != "$PORT", "{status:?}");
        std::net::TcpStream::connect(status.addresses[&own]).unwrap();
        agent.remove(&spec.id);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn secrets_of_a_task_are_neither_on_a_command_line_nor_readable_by_others() {
    let site = Site::new();
    let agent = site.agent();
    let mut spec = task("shop.web.1.1", &["/bin/sh", "-c", "echo \"$WORD\"; exec sleep 1000"]);
    spec.environment.insert("WORD".to_owned(), "hunter2".to_owned());
    agent.start_task(&spec).unwrap();
    wait_for_line(&agent, &spec, "hunter2");
    for process in [site.program(&spec), site.supervisor(&spec).unwrap()] {
        assert!(!process.command_line.contains("hunter2"), "{process}");
    }
    let mode = fs::metadata(site.path().join("tasks")).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
    let argv = ["/bin/sh", "-c", "echo \"$WORD\"; pwd"].map(str::to_owned);
    let argv = agent.runtime.exec_command(&spec.id, &argv, false);
    let output = std::process::Command::new(&argv[0]).args(&argv[1..]).output().unwrap();
    let work = site.file(&spec, "work");
    assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("hunter2\n{}\n", work.display()));
    agent.remove(&spec.id);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn tasks_end_with_the_home_of_their_machine() {
    let site = Site::new();
    let agent = site.agent();
    let spec = server("shop.web.1.1");
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "running", is_running);
    let processes = [site.program(&spec), site.supervisor(&spec).unwrap()];
    drop(agent);
    drop(site);
    for process in processes {
        wait_until(LIMIT, "the end", || if process.is_running() { Err("runs") } else { Ok(()) });
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn supervisor_needs_little_memory() {
    /// For heap and stacks. The program's own pages are shared with the agent, but for its relocations, whose
    /// size depends on the profile.
    const OWN_MEMORY_MAX: u64 = 5 * 512 * 1024;
    let site = Site::new();
    let agent = site.agent();
    let spec = server("shop.web.1.1");
    agent.start_task(&spec).unwrap();
    agent.wait(&spec.id, "healthy", |it| it.health == Health::Healthy);
    // Some checks of the folder later.
    pass(Duration::from_secs(3));
    let supervisor = site.supervisor(&spec).unwrap();
    let maps = fs::read_to_string(format!("/proc/{}/smaps", supervisor.pid)).unwrap();
    let (mut own, mut is_file) = (0, false);
    for line in maps.lines() {
        match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["Private_Dirty:", kib, _] if !is_file => own += kib.parse::<u64>().unwrap() * 1024,
            [range, _, _, _, inode, ..] if range.contains('-') => is_file = inode != "0",
            _ => {}
        }
    }
    assert!((1..OWN_MEMORY_MAX).contains(&own), "{own} bytes\n{maps}");
    agent.remove(&spec.id);
}
