//! Runs a command on this machine for another member or the API, and streams its output.
//!
//! If systemd sandboxes the agent, each user command runs in its own transient unit, outside that
//! sandbox.

use std::ffi::OsString;
use std::io::{Seek as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use raptor_api::ExecStream;
use raptor_sys::clock;
use raptor_sys::files::{OWN_BINARY, installed_binary};
use raptor_sys::process::{ProcessGroup, is_installed};
use raptor_sys::systemd::{SystemdRun, UnitRole};
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::config::Home;
use crate::ssh::InstallPaths;

/// The most bytes of output in one event.
const CHUNK_SIZE: usize = 16 * 1024;

/// The capacity of a queue of [`ProcessEvent`]s. When a slow reader fills the queue, the command
/// has to wait.
pub const EVENT_QUEUE_CAPACITY: usize = 32;

/// How long a process has to exit after SIGTERM, before it gets SIGKILL.
const KILL_GRACE: Duration = Duration::from_secs(2);

/// An event in the life of a command that runs for `raptor exec`. The last event is `Exited` or
/// `Failed`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessEvent {
    /// The machine has accepted the command, and is about to start it.
    Started,
    /// The command has written these bytes to its standard output or standard error.
    Output(ExecStream, Bytes),
    /// The command has exited with this status, which is 128 + N if signal N killed it.
    Exited(i32),
    /// The command could not be started or was terminated, for this reason.
    Failed(String),
}

/// The reason why a command has no exit status.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// The command line is empty.
    #[error("no command was given")]
    NoProgram,
    /// The standard input cannot be prepared.
    #[error("cannot write its standard input: {0}")]
    Input(std::io::Error),
    /// The program is missing or cannot be executed.
    #[error("{program}: {error}")]
    NotStarted {
        /// The name of the program.
        program: String,
        /// The error of the operating system.
        error: std::io::Error,
    },
    /// Waiting for the process has failed.
    #[error("cannot wait for it: {0}")]
    Wait(std::io::Error),
    /// Nobody receives the output any more.
    #[error("the caller is gone")]
    CallerGone,
    /// The command was still running after this time.
    #[error("did not finish within {} and was stopped", humantime::format_duration(*.0))]
    TimedOut(Duration),
}

/// The exit status and the output of a command that has exited.
pub struct ProgramOutput {
    /// The exit status, or 128 + N after signal N.
    pub status: i32,
    /// The beginning of the command's standard output and standard error, interleaved in the order
    /// of arrival.
    pub text: String,
}

/// How long to wait for more output after a command has exited, if a background process still holds
/// its pipes open.
const OUTPUT_LINGER: Duration = Duration::from_millis(500);

/// Runs `argv` in its own process group with `input` on standard input, and sends its events to
/// `events`. The whole group is killed after `limit`, when nobody receives the events, and when
/// this future is dropped.
///
/// A `raptor` command that `argv` runs uses the member in `home`.
pub async fn run(
    home: &Home,
    argv: &[String],
    input: &[u8],
    limit: Duration,
    events: mpsc::Sender<ProcessEvent>,
) {
    let result = match stdin_from(input) {
        Ok(input) => run_with(argv, input, member_variables(home), limit, &events).await,
        Err(error) => Err(ProgramError::Input(error)),
    };
    let last = match result {
        Ok(status) => ProcessEvent::Exited(status),
        Err(error) => ProcessEvent::Failed(error.to_string()),
    };
    let _ = events.send(last).await;
}

/// Returns a standard input that provides `bytes`. It is an in-memory file rather than a pipe, so a
/// command that ignores its input blocks nobody.
///
/// # Errors
///
/// Fails if the file cannot be created or written.
pub fn stdin_from(bytes: &[u8]) -> std::io::Result<Stdio> {
    if bytes.is_empty() {
        return Ok(Stdio::null());
    }
    let mut file = raptor_sys::os::anonymous_file()?;
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(Stdio::from(file))
}

/// Runs `argv` in its own process group, sends its output to `events`, and returns its exit status.
async fn run_with(
    argv: &[String],
    input: Stdio,
    variables: Variables,
    limit: Duration,
    events: &mpsc::Sender<ProcessEvent>,
) -> Result<i32, ProgramError> {
    let _ = events.send(ProcessEvent::Started).await;
    let mut group = spawn(argv, input, variables)?;

    let deadline = tokio::time::sleep(limit);
    let result = tokio::select! {
        status = forward_until_exit(&mut group, events) => status.map(exit_code).map_err(ProgramError::Wait),
        () = events.closed() => Err(ProgramError::CallerGone),
        () = deadline => Err(ProgramError::TimedOut(limit)),
    };

    if result.is_ok() {
        // Background processes of the command keep running.
        group.detach();
    } else {
        group.terminate().await;
    }
    result
}

/// Runs `argv`, and returns its exit status and the first `length_max` bytes of its output.
///
/// # Errors
///
/// Fails if the command cannot be started, or does not exit within `limit`.
pub async fn run_and_capture(
    argv: &[String],
    input: Stdio,
    limit: Duration,
    length_max: usize,
) -> Result<ProgramOutput, ProgramError> {
    let (sender, mut events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let run = async move { run_with(argv, input, Variables::new(), limit, &sender).await };

    let mut output = Vec::new();
    let collect = async {
        while let Some(event) = events.recv().await {
            if let ProcessEvent::Output(_, bytes) = event {
                let space_left = length_max.saturating_sub(output.len());
                output.extend_from_slice(&bytes[..bytes.len().min(space_left)]);
            }
        }
    };

    let (status, ()) = tokio::join!(run, collect);
    Ok(ProgramOutput { status: status?, text: String::from_utf8_lossy(&output).into_owned() })
}

fn spawn(argv: &[String], input: Stdio, variables: Variables) -> Result<ChildGroup, ProgramError> {
    let program = argv.first().ok_or(ProgramError::NoProgram)?;
    ChildGroup::spawn(argv, |command| {
        command.envs(variables).stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    })
    .map_err(|error| ProgramError::NotStarted { program: program.clone(), error })
}

/// Sends the command's output to `events` until the command has exited and its output is exhausted.
async fn forward_until_exit(
    group: &mut ChildGroup,
    events: &mpsc::Sender<ProcessEvent>,
) -> std::io::Result<ExitStatus> {
    let stdout = group.child.stdout.take();
    let stderr = group.child.stderr.take();
    let exited = CancellationToken::new();
    let (status, (), ()) = tokio::join!(
        async {
            let status = group.child.wait().await;
            exited.cancel();
            status
        },
        forward(stdout, ExecStream::Stdout, &exited, events),
        forward(stderr, ExecStream::Stderr, &exited, events),
    );
    status
}

async fn forward(
    reader: Option<impl AsyncRead + Unpin>,
    stream: ExecStream,
    exited: &CancellationToken,
    events: &mpsc::Sender<ProcessEvent>,
) {
    let Some(mut reader) = reader else { return };
    let mut buffer = vec![0u8; CHUNK_SIZE];
    while let Some(length) = read_output(&mut reader, &mut buffer, exited).await {
        let chunk = Bytes::copy_from_slice(&buffer[..length]);
        if events.send(ProcessEvent::Output(stream, chunk)).await.is_err() {
            break;
        }
    }
}

/// Reads output into `buffer`, and returns its length. Returns `None` at the end of the output, or
/// if the command has exited and its background processes write nothing for [`OUTPUT_LINGER`].
pub async fn read_output(
    reader: &mut (impl AsyncRead + Unpin),
    buffer: &mut [u8],
    exited: &CancellationToken,
) -> Option<usize> {
    let silence = async {
        exited.cancelled().await;
        tokio::time::sleep(OUTPUT_LINGER).await;
    };
    tokio::select! {
        biased;
        read = reader.read(buffer) => read.ok().filter(|length| *length > 0),
        () = silence => None,
    }
}

/// A child process and everything that it starts. Dropping this kills the whole process group.
#[derive(Debug)]
pub struct ChildGroup {
    /// The leader of the group.
    pub child: Child,
    /// The process group, or `None` once the group has been released.
    id: Option<ProcessGroup>,
    /// The name of the command's systemd unit, or `None` if the command is a direct child of the
    /// agent.
    unit: Option<String>,
}

impl ChildGroup {
    /// Starts `argv` as the leader of a new process group, without the agent's `RAPTOR_*`
    /// environment variables. `configure` sets up the pipes.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be started.
    pub fn spawn(argv: &[String], configure: impl FnOnce(&mut Command)) -> std::io::Result<Self> {
        let launch = command_outside_sandbox(argv, UnitStdio::Pipes)?;
        let (program, arguments) =
            launch.argv.split_first().ok_or(std::io::ErrorKind::InvalidInput)?;
        let mut command = Command::new(program);
        command.args(arguments);
        for name in raptor_variable_names() {
            command.env_remove(name);
        }
        configure(&mut command);
        let child = command.process_group(0).kill_on_drop(true).spawn()?;
        Ok(Self::new(child, launch.unit))
    }

    /// Takes over `child`, which must lead a process group, and its systemd unit if it has one.
    pub fn new(child: Child, unit: Option<String>) -> Self {
        let id = ProcessGroup::of(&child);
        Self { child, id, unit }
    }

    fn signal(&self, signal: Signal) {
        let Some(group) = self.id else { return };
        // `systemd-run` exits together with its unit. It is killed first, because its last request
        // to systemd must arrive before the unit is killed.
        if self.unit.is_none() || signal == Signal::KILL {
            group.signal(signal);
        }
        if let Some(unit) = &self.unit {
            signal_unit(unit, signal);
        }
    }

    /// Terminates the whole process group, first with SIGTERM and then with SIGKILL.
    pub async fn terminate(mut self) {
        self.signal(Signal::TERM);
        let _ = timeout(KILL_GRACE, self.child.wait()).await;
        // Send SIGKILL even if the leader has exited, because other processes may remain in its
        // group.
        self.signal(Signal::KILL);
        let _ = self.child.wait().await;
        self.detach();
    }

    /// Gives up the process group without killing it, so that the command's background processes
    /// keep running.
    pub fn detach(mut self) {
        self.id = None;
    }
}

impl Drop for ChildGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Returns the names of the agent's `RAPTOR_*` environment variables. They belong to the user who
/// started the agent, so commands must not inherit them.
pub fn raptor_variable_names() -> impl Iterator<Item = OsString> {
    let names = std::env::vars_os().map(|(name, _)| name);
    names.filter(|name| name.to_str().is_some_and(|name| name.starts_with("RAPTOR_")))
}

type Variables = Vec<(&'static str, OsString)>;

/// Returns the environment variables with which a `raptor` command finds the member in `home`. An
/// installed member needs none, and they would mislead the commands of other users there.
pub fn member_variables(home: &Home) -> Variables {
    if home.root() == Path::new(&InstallPaths::default().home()) {
        return Variables::new();
    }

    let mut variables = vec![("RAPTOR_HOME", home.root().into())];
    if let Some(path) = path_with_raptor() {
        variables.push(("PATH", path));
    }
    variables
}

/// Returns `PATH` with the directory of this binary appended, which is needed after `cargo run`.
/// Returns `None` if `PATH` has raptor already, or if everybody may write to that directory.
pub fn path_with_raptor() -> Option<OsString> {
    let binary = installed_binary(Path::new(OWN_BINARY)).ok()?;
    let directory = binary.parent()?;
    if is_installed("raptor") || directory.metadata().ok()?.mode() & 0o002 != 0 {
        return None;
    }

    let path = std::env::var_os("PATH")?;
    std::env::join_paths(std::env::split_paths(&path).chain([directory.to_owned()])).ok()
}

/// Converts an exit status to the number that a shell reports: the exit code, or 128 + N after
/// signal N.
pub fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}

/// The environment variable that the agent's systemd unit sets to [`SYSTEMD`]; see
/// `provision::service`.
const RUN_THROUGH_VARIABLE: &str = "RAPTOR_RUN_THROUGH";

/// The environment variable that is set if systemd could set up only a part of the agent's sandbox.
pub const PARTIAL_SANDBOX_VARIABLE: &str = "RAPTOR_CONFINED";

/// The value of [`RUN_THROUGH_VARIABLE`] if user commands run in systemd units.
const SYSTEMD: &str = "systemd";

/// How a command in a systemd unit is connected to its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitStdio<'a> {
    /// Standard input, output and error are pipes.
    Pipes,
    /// A terminal, with the caller's `TERM`.
    Terminal(&'a str),
}

/// A shell script that runs a command and turns its death by a signal into an exit status, because
/// `systemd-run` does not report signals. The shell's own message about the signal is dropped.
const EXIT_STATUS_WRAPPER: &str = r#"{ (exec 2>&3 3>&-; exec "$@"); exit $?; } 3>&2 2>/dev/null"#;

/// The command line that starts a user's command, wrapped in `systemd-run` if necessary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchCommand {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// The name of the transient unit, or `None` if the command runs as a direct child of the
    /// agent.
    pub unit: Option<String>,
}

/// Returns whether this agent runs as a systemd unit, which sandboxes it and restarts it after a
/// crash.
pub fn is_systemd_unit() -> bool {
    std::env::var_os(RUN_THROUGH_VARIABLE).is_some_and(|through| through == SYSTEMD)
}

/// Returns the command line that runs `argv` outside the agent's sandbox. Without a sandbox, this
/// is `argv` itself.
///
/// # Errors
///
/// Fails if the program is not installed.
pub fn command_outside_sandbox(
    argv: &[String],
    channel: UnitStdio<'_>,
) -> std::io::Result<LaunchCommand> {
    if !is_systemd_unit() {
        return Ok(LaunchCommand { argv: argv.to_vec(), unit: None });
    }
    if argv.first().is_some_and(|program| !is_installed(program)) {
        return Err(std::io::ErrorKind::NotFound.into());
    }

    let number = clock::random_bytes::<8>().map_err(std::io::Error::other)?;
    let unit = format!("raptor-run-{}.service", HEXLOWER.encode(&number));
    let mut argv = argv.to_vec();
    if let Some(program) = argv.first_mut().filter(|program| **program == OWN_BINARY) {
        *program = installed_binary(Path::new(OWN_BINARY))?.display().to_string();
    }
    Ok(LaunchCommand { argv: systemd_run_argv(&argv, channel, &unit), unit: Some(unit) })
}

fn systemd_run_argv(argv: &[String], channel: UnitStdio<'_>, unit: &str) -> Vec<String> {
    let is_helper = channel == UnitStdio::Pipes
        && argv.get(1..3).is_some_and(|words| words == ["agent", "task"]);
    let run = SystemdRun::new(unit, if is_helper { UnitRole::Helper } else { UnitRole::Workload })
        .option("--wait")
        // By default systemd would write the command line to the journal.
        .option("--description=a program run by raptor")
        // Sets the variables of a login, such as HOME.
        .property("User=root")
        // Background processes of the command keep running.
        .property("KillMode=process");
    let mut words = match channel {
        UnitStdio::Pipes => run.option("--pipe").argv(),
        UnitStdio::Terminal(term) => {
            run.option("--pty").option(&format!("--setenv=TERM={term}")).argv()
        }
    };
    if channel == UnitStdio::Pipes {
        words.extend(
            ["/bin/sh", "-c", EXIT_STATUS_WRAPPER, "sh"].map(|word| word.replace('$', "$$")),
        );
    }
    if let Some((program, arguments)) = argv.split_first() {
        words.push(program.clone());
        // systemd expands `$NAME` in arguments, so each `$` is escaped as `$$`.
        words.extend(arguments.iter().map(|argument| argument.replace('$', "$$")));
    }
    words
}

/// Sends a signal to all processes of a unit, without waiting.
fn signal_unit(unit: &str, signal: Signal) {
    // Without a runtime the agent is stopping, and nobody can wait for the result.
    let Ok(runtime) = Handle::try_current() else { return };
    let mut command = Command::new("systemctl");
    command
        .args(["kill", "--quiet", &format!("--signal={}", signal.as_raw()), "--", unit])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    runtime.spawn(async move {
        // The unit may have exited already.
        let _ = command.status().await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn collect(argv: &[&str], limit: Duration) -> Vec<ProcessEvent> {
        let argv: Vec<String> = argv.iter().map(|&word| word.to_owned()).collect();
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let running =
            tokio::spawn(async move { run(&Home::new("/h"), &argv, b"", limit, sender).await });
        let mut events = Vec::new();
        while let Some(event) = receiver.recv().await {
            events.push(event);
        }
        running.await.unwrap();
        events
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn output_and_exit_status_of_a_program_are_reported() {
        let events = collect(&["sh", "-c", "echo out; echo err >&2; exit 3"], LONG).await;
        assert_eq!(events.first(), Some(&ProcessEvent::Started));
        assert!(events.contains(&ProcessEvent::Output(ExecStream::Stdout, "out\n".into())));
        assert!(events.contains(&ProcessEvent::Output(ExecStream::Stderr, "err\n".into())));
        assert_eq!(events.last(), Some(&ProcessEvent::Exited(3)));
    }

    #[tokio::test]
    async fn program_receives_all_of_its_input() {
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let argv = ["cat".to_owned()];
        tokio::spawn(async move { run(&Home::new("/h"), &argv, b"hello", LONG, sender).await });
        assert_eq!(receiver.recv().await, Some(ProcessEvent::Started));
        let read = ProcessEvent::Output(ExecStream::Stdout, "hello".into());
        assert_eq!(receiver.recv().await, Some(read));
        assert_eq!(receiver.recv().await, Some(ProcessEvent::Exited(0)));
    }

    #[tokio::test]
    async fn program_killed_by_a_signal_exits_with_128_plus_its_number() {
        let events = collect(&["sh", "-c", "kill -9 $$"], LONG).await;
        assert_eq!(events.last(), Some(&ProcessEvent::Exited(137)));
    }

    #[tokio::test]
    async fn error_for_a_missing_program_names_it() {
        let events = collect(&["/nonexistent/program"], LONG).await;
        let [ProcessEvent::Started, ProcessEvent::Failed(reason)] = events.as_slice() else {
            panic!("{events:?}")
        };
        assert!(reason.starts_with("/nonexistent/program: "), "{reason}");
    }

    #[tokio::test]
    async fn program_that_exceeds_its_time_limit_is_killed_with_its_children() {
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        tokio::spawn(async move { run(&Home::new("/h"), &sleeper(), b"", LONG, sender).await });
        // Let the timeout expire only once the command has started its child, however long that
        // takes.
        let child = read_printed_pid(&mut receiver).await;
        tokio::time::pause();
        tokio::time::advance(LONG).await;
        tokio::time::resume();
        let last = receiver.recv().await;
        let Some(ProcessEvent::Failed(reason)) = &last else { panic!("{last:?}") };
        assert!(reason.contains("within 1m"), "{reason}");
        wait_until_gone(child).await;
    }

    /// Waits for the first output of a command, and parses it as a process id.
    async fn read_printed_pid(receiver: &mut mpsc::Receiver<ProcessEvent>) -> u32 {
        loop {
            if let ProcessEvent::Output(_, bytes) = receiver.recv().await.unwrap() {
                return String::from_utf8_lossy(&bytes).trim().parse().unwrap();
            }
        }
    }

    async fn wait_until_gone(process: u32) {
        let is_gone = || {
            let stat = std::fs::read_to_string(format!("/proc/{process}/stat"));
            stat.map_or(true, |text| text.contains(") Z "))
        };
        let gone = async {
            while !is_gone() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(20), gone).await.expect("it survived");
    }

    fn sleeper() -> Vec<String> {
        ["sh", "-c", "sleep 1000 & echo $!; wait"].map(str::to_owned).to_vec()
    }

    #[tokio::test]
    async fn program_is_killed_with_its_children_when_nobody_reads_its_output() {
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let running =
            tokio::spawn(async move { run(&Home::new("/h"), &sleeper(), b"", LONG, sender).await });
        let child = read_printed_pid(&mut receiver).await;
        drop(receiver);
        wait_until_gone(child).await;
        running.await.unwrap();
    }

    #[tokio::test]
    async fn program_is_killed_with_its_children_when_its_run_is_cancelled() {
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let running =
            tokio::spawn(async move { run(&Home::new("/h"), &sleeper(), b"", LONG, sender).await });
        let child = read_printed_pid(&mut receiver).await;
        running.abort();
        wait_until_gone(child).await;
    }

    #[tokio::test]
    async fn background_processes_keep_running_and_are_not_waited_for() {
        let events = collect(&["sh", "-c", "sleep 1000 & echo $!"], LONG).await;
        assert_eq!(events.last(), Some(&ProcessEvent::Exited(0)));
        let Some(ProcessEvent::Output(_, bytes)) = events.get(1) else { panic!("{events:?}") };
        let child: i32 = String::from_utf8_lossy(bytes).trim().parse().unwrap();
        let child = rustix::process::Pid::from_raw(child).unwrap();
        rustix::process::kill_process(child, Signal::KILL).expect("it was ended");
    }

    #[tokio::test]
    async fn large_output_waits_for_a_slow_reader_and_arrives_complete() {
        let script = "head -c 3000000 /dev/zero";
        let argv = ["sh", "-c", script].map(str::to_owned).to_vec();
        let (sender, mut receiver) = mpsc::channel(1);
        let running =
            tokio::spawn(async move { run(&Home::new("/h"), &argv, b"", LONG, sender).await });
        let mut bytes = 0;
        while let Some(event) = receiver.recv().await {
            if let ProcessEvent::Output(_, chunk) = event {
                bytes += chunk.len();
                tokio::task::yield_now().await;
            }
        }
        running.await.unwrap();
        assert_eq!(bytes, 3_000_000);
    }

    #[test]
    fn program_in_its_own_unit_keeps_its_arguments_out_of_the_journal() {
        let argv = ["sh", "-c", "echo $HOME $$"].map(str::to_owned);
        let words = systemd_run_argv(&argv, UnitStdio::Pipes, "u.service");
        let sent = ["sh", "sh", "-c", "echo $$HOME $$$$"].map(str::to_owned);
        assert!(words.ends_with(&sent), "{words:?}");
        assert!(words.contains(&"--pipe".to_owned()));
        assert!(words.iter().any(|word| word.starts_with("--description=")));
        let words = systemd_run_argv(&argv, UnitStdio::Terminal("xterm"), "u.service");
        assert!(
            words.contains(&"--setenv=TERM=xterm".to_owned())
                && !words.contains(&"--pipe".to_owned())
        );
    }

    #[test]
    fn unconfined_agent_starts_programs_without_systemd() {
        let argv = ["no-such-program-anywhere".to_owned()];
        let launch = command_outside_sandbox(&argv, UnitStdio::Pipes).unwrap();
        assert_eq!(launch, LaunchCommand { argv: argv.to_vec(), unit: None });
    }
}
