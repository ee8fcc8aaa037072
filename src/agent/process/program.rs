//! Runs a program on this machine for another member or the API, and streams its output.
//!
//! If systemd sandboxes the agent, programs of users run in units of their own, outside that sandbox.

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
use raptor_machines::config::Home;
use raptor_machines::ssh::InstallPaths;
use raptor_sys::clock;
use raptor_sys::files::{OWN_PROGRAM, installed_program};
use raptor_sys::process::ProcessGroup;
use raptor_sys::systemd::{SystemdRun, UnitRole};
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Limit of output in one event, in bytes.
const CHUNK_SIZE: usize = 16 * 1024;

/// Limit of queued events. When a slow reader fills the queue, the program has to wait.
pub const EVENT_QUEUE: usize = 32;

/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessEvent {
    /// The machine has accepted the program.
    Started,
    Output(ExecStream, Bytes),
    /// The exit status, or 128 + N after signal N.
    Exited(i32),
    /// Why it never ran or was stopped.
    Failed(String),
}

/// Why a program has no exit status.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error("no program was given")]
    NoProgram,
    #[error("cannot write its standard input: {0}")]
    Input(std::io::Error),
    #[error("{program}: {error}")]
    NotStarted { program: String, error: std::io::Error },
    #[error("cannot wait for it: {0}")]
    Wait(std::io::Error),
    #[error("the caller is gone")]
    CallerGone,
    #[error("did not end within {} and was stopped", humantime::format_duration(*.0))]
    TimedOut(Duration),
}

pub(crate) struct ProgramOutput {
    /// The exit status, or 128 + N after signal N.
    pub(crate) status: i32,
    /// The beginning of its standard output and standard error, in the order of their arrival.
    pub(crate) text: String,
}

/// How long to wait for more output after the program has ended, if a background process still has its output
/// open.
const LINGER: Duration = Duration::from_millis(500);

/// Runs `argv` in its own process group with `input` on standard input, and sends its events to `events`. The
/// whole group is killed after `limit`, when nobody receives the events, and when this future is dropped.
///
/// A `raptor` command in the program finds the member in `home`.
pub async fn run(
    home: &Home,
    argv: &[String],
    input: &[u8],
    limit: Duration,
    events: mpsc::Sender<ProcessEvent>,
) {
    let result = match readable(input) {
        Ok(input) => run_with(argv, input, member_variables(home), limit, &events).await,
        Err(error) => Err(ProgramError::Input(error)),
    };
    let last = match result {
        Ok(status) => ProcessEvent::Exited(status),
        Err(error) => ProcessEvent::Failed(error.to_string()),
    };
    let _ = events.send(last).await;
}

/// Standard input with the content `bytes`. It is a file in memory, so a program that does not read it causes
/// no waiting.
pub fn readable(bytes: &[u8]) -> std::io::Result<Stdio> {
    if bytes.is_empty() {
        return Ok(Stdio::null());
    }
    let mut file = raptor_sys::os::anonymous_file()?;
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(Stdio::from(file))
}

/// Like [`run`], with an open file or pipe as input. Returns the exit status instead of sending it.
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
        status = converse(&mut group, events) => status.map(exit_code).map_err(ProgramError::Wait),
        () = events.closed() => Err(ProgramError::CallerGone),
        () = deadline => Err(ProgramError::TimedOut(limit)),
    };

    if result.is_ok() {
        // Background processes of the program keep running.
        group.release();
    } else {
        group.end().await;
    }
    result
}

/// Like [`run_with`], but keeps the first `length_max` bytes of the output.
///
/// # Errors
///
/// Fails if the program cannot be started, or does not exit within `limit`.
pub(crate) async fn output(
    argv: &[String],
    input: Stdio,
    limit: Duration,
    length_max: usize,
) -> Result<ProgramOutput, ProgramError> {
    let (sender, mut events) = mpsc::channel(EVENT_QUEUE);
    let run = async move { run_with(argv, input, Variables::new(), limit, &sender).await };

    let mut output = Vec::new();
    let collect = async {
        while let Some(event) = events.recv().await {
            if let ProcessEvent::Output(_, bytes) = event {
                let room = length_max.saturating_sub(output.len());
                output.extend_from_slice(&bytes[..bytes.len().min(room)]);
            }
        }
    };

    let (status, ()) = tokio::join!(run, collect);
    Ok(ProgramOutput { status: status?, text: String::from_utf8_lossy(&output).into_owned() })
}

fn spawn(
    argv: &[String],
    input: Stdio,
    variables: Variables,
) -> Result<RunningProgram, ProgramError> {
    let program = argv.first().ok_or(ProgramError::NoProgram)?;
    RunningProgram::spawn(argv, |command| {
        command.envs(variables).stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    })
    .map_err(|error| ProgramError::NotStarted { program: program.clone(), error })
}

/// Sends events until the program and its output have ended.
async fn converse(
    group: &mut RunningProgram,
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
    while let Some(length) = read_until_gone(&mut reader, &mut buffer, exited).await {
        let chunk = Bytes::copy_from_slice(&buffer[..length]);
        if events.send(ProcessEvent::Output(stream, chunk)).await.is_err() {
            break;
        }
    }
}

/// Reads output. Returns `None` at its end, or when the program has ended and its background processes write
/// nothing.
pub(super) async fn read_until_gone(
    reader: &mut (impl AsyncRead + Unpin),
    buffer: &mut [u8],
    exited: &CancellationToken,
) -> Option<usize> {
    let silence = async {
        exited.cancelled().await;
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        biased;
        read = reader.read(buffer) => read.ok().filter(|length| *length > 0),
        () = silence => None,
    }
}

/// A program and everything it starts: a process group, which is killed when this is dropped.
#[derive(Debug)]
pub(crate) struct RunningProgram {
    pub(crate) child: Child,
    id: Option<ProcessGroup>,
    /// The program's unit, if it is not a child of the agent.
    unit: Option<String>,
}

impl RunningProgram {
    /// Starts `argv` as the leader of a group, with the pipes from `connect`. The agent's own environment
    /// variables are removed.
    pub(crate) fn spawn(
        argv: &[String],
        connect: impl FnOnce(&mut Command),
    ) -> std::io::Result<Self> {
        let outside = user_program(argv, UnitStdio::Pipes)?;
        let (program, arguments) =
            outside.argv.split_first().ok_or(std::io::ErrorKind::InvalidInput)?;
        let mut command = Command::new(program);
        command.args(arguments);
        for name in own_settings() {
            command.env_remove(name);
        }
        connect(&mut command);
        let child = command.process_group(0).kill_on_drop(true).spawn()?;
        Ok(Self::of(child, outside.unit))
    }

    pub(crate) fn of(child: Child, unit: Option<String>) -> Self {
        let id = ProcessGroup::of(&child);
        Self { child, id, unit }
    }

    fn signal(&self, signal: Signal) {
        let Some(group) = self.id else { return };
        // The process that started a unit ends with it. It is signalled first, because its last request to
        // systemd must arrive before the unit is killed.
        if self.unit.is_none() || signal == Signal::KILL {
            group.signal(signal);
        }
        if let Some(unit) = &self.unit {
            signal_unit(unit, signal);
        }
    }

    /// Ends the whole group, first with SIGTERM, then with SIGKILL.
    pub(super) async fn end(mut self) {
        self.signal(Signal::TERM);
        let _ = timeout(GRACE, self.child.wait()).await;
        // Also if the leader has ended: others may remain in its group.
        self.signal(Signal::KILL);
        let _ = self.child.wait().await;
        self.release();
    }

    /// The program has ended; its background processes keep running.
    pub(crate) fn release(mut self) {
        self.id = None;
    }
}

impl Drop for RunningProgram {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Environment variables for raptor itself. They are for the user who started the agent.
pub(super) fn own_settings() -> impl Iterator<Item = OsString> {
    let names = std::env::vars_os().map(|(name, _)| name);
    names.filter(|name| name.to_str().is_some_and(|name| name.starts_with("RAPTOR_")))
}

type Variables = Vec<(&'static str, OsString)>;

/// The environment variables with which a `raptor` command finds the member in `home`. An installed member needs
/// none, and they would mislead the commands of other users there.
pub(super) fn member_variables(home: &Home) -> Variables {
    if home.root() == Path::new(&InstallPaths::default().home()) {
        return Variables::new();
    }

    let mut variables = vec![("RAPTOR_HOME", home.root().into())];
    variables.extend(path_with_raptor().map(|path| ("PATH", path)));
    variables
}

/// Returns `PATH` with the directory of this binary appended, which is needed after `cargo run`.
/// Returns `None` if `PATH` has raptor already, or if everybody may write to that directory.
pub(super) fn path_with_raptor() -> Option<OsString> {
    let binary = installed_program(Path::new(OWN_PROGRAM)).ok()?;
    let directory = binary.parent()?;
    if is_installed("raptor") || directory.metadata().ok()?.mode() & 0o002 != 0 {
        return None;
    }

    let path = std::env::var_os("PATH")?;
    std::env::join_paths(std::env::split_paths(&path).chain([directory.to_owned()])).ok()
}

/// The exit status as shells report it.
pub fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}

/// The agent's unit sets this variable to [`SYSTEMD`]: see `provision::service`.
const RUN_THROUGH: &str = "RAPTOR_RUN_THROUGH";

/// This variable says that systemd could only set up a part of the sandbox.
pub const CONFINED: &str = "RAPTOR_CONFINED";

/// The value of [`RUN_THROUGH`] if systemd runs users' programs.
const SYSTEMD: &str = "systemd";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnitStdio<'a> {
    Pipes,
    /// A terminal, with the caller's `TERM`.
    Terminal(&'a str),
}

/// Wraps the program in a shell that turns a signal into an exit status, because systemd-run does not report
/// it. The shell's own message is dropped.
const COUNTING: &str = r#"{ (exec 2>&3 3>&-; exec "$@"); exit $?; } 3>&2 2>/dev/null"#;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransientUnit {
    pub(crate) argv: Vec<String>,
    /// Name of its unit; `None` if it is a child of the agent.
    pub(crate) unit: Option<String>,
}

/// True if systemd runs this agent. It restarts the agent after a crash and sandboxes it.
pub(crate) fn is_systemd_unit() -> bool {
    std::env::var_os(RUN_THROUGH).is_some_and(|through| through == SYSTEMD)
}

/// How to start `argv` here.
pub(super) fn user_program(
    argv: &[String],
    channel: UnitStdio<'_>,
) -> std::io::Result<TransientUnit> {
    if !is_systemd_unit() {
        return Ok(TransientUnit { argv: argv.to_vec(), unit: None });
    }
    if argv.first().is_some_and(|program| !is_installed(program)) {
        return Err(std::io::ErrorKind::NotFound.into());
    }
    let number = clock::random::<8>().map_err(std::io::Error::other)?;
    let unit = format!("raptor-run-{}.service", HEXLOWER.encode(&number));
    let mut argv = argv.to_vec();
    if let Some(program) = argv.first_mut().filter(|program| **program == OWN_PROGRAM) {
        *program = installed_program(Path::new(OWN_PROGRAM))?.display().to_string();
    }
    Ok(TransientUnit { argv: through_systemd(&argv, channel, &unit), unit: Some(unit) })
}

/// Whether a program is in one of the usual folders. Only a plain name can be checked here: a path may be
/// visible only outside the sandbox.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    program.contains('/')
        || std::env::split_paths(&path).any(|folder| folder.join(Path::new(program)).is_file())
}

fn through_systemd(argv: &[String], channel: UnitStdio<'_>, unit: &str) -> Vec<String> {
    let run = SystemdRun::new(unit, UnitRole::Workload)
        .option("--wait")
        // By default systemd would write the command line to the journal.
        .option("--description=a program run by raptor")
        // Sets the variables of a login, such as HOME.
        .property("User=root")
        // Background processes of the program keep running.
        .property("KillMode=process");
    let mut words = match channel {
        UnitStdio::Pipes => run.option("--pipe").argv(),
        UnitStdio::Terminal(term) => {
            run.option("--pty").option(&format!("--setenv=TERM={term}")).argv()
        }
    };
    if channel == UnitStdio::Pipes {
        words.extend(["/bin/sh", "-c", COUNTING, "sh"].map(|word| word.replace('$', "$$")));
    }
    if let Some((program, arguments)) = argv.split_first() {
        words.push(program.clone());
        // systemd replaces `$NAME` by its own variables; `$$` stands for `$`.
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
        // The unit may have ended already.
        let _ = command.status().await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn collect(argv: &[&str], limit: Duration) -> Vec<ProcessEvent> {
        let argv: Vec<String> = argv.iter().map(|&word| word.to_owned()).collect();
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE);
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
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE);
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
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE);
        tokio::spawn(async move { run(&Home::new("/h"), &sleeper(), b"", LONG, sender).await });
        // The time is over as soon as it has its child, however slowly it starts.
        let child = printed(&mut receiver).await;
        tokio::time::pause();
        tokio::time::advance(LONG).await;
        tokio::time::resume();
        let last = receiver.recv().await;
        let Some(ProcessEvent::Failed(reason)) = &last else { panic!("{last:?}") };
        assert!(reason.contains("within 1m"), "{reason}");
        wait_until_gone(child).await;
    }

    /// The process id on the first line of a program's output.
    async fn printed(receiver: &mut mpsc::Receiver<ProcessEvent>) -> u32 {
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
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE);
        let running =
            tokio::spawn(async move { run(&Home::new("/h"), &sleeper(), b"", LONG, sender).await });
        let child = printed(&mut receiver).await;
        drop(receiver);
        wait_until_gone(child).await;
        running.await.unwrap();
    }

    #[tokio::test]
    async fn program_is_killed_with_its_children_when_its_run_is_cancelled() {
        let (sender, mut receiver) = mpsc::channel(EVENT_QUEUE);
        let running =
            tokio::spawn(async move { run(&Home::new("/h"), &sleeper(), b"", LONG, sender).await });
        let child = printed(&mut receiver).await;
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
        let words = through_systemd(&argv, UnitStdio::Pipes, "u.service");
        let sent = ["sh", "sh", "-c", "echo $$HOME $$$$"].map(str::to_owned);
        assert!(words.ends_with(&sent), "{words:?}");
        assert!(words.contains(&"--pipe".to_owned()));
        assert!(words.iter().any(|word| word.starts_with("--description=")));
        let words = through_systemd(&argv, UnitStdio::Terminal("xterm"), "u.service");
        assert!(
            words.contains(&"--setenv=TERM=xterm".to_owned())
                && !words.contains(&"--pipe".to_owned())
        );
    }

    #[test]
    fn program_names_are_looked_up_and_absolute_paths_are_not() {
        assert!(is_installed("sh") && is_installed("/tmp/only/it/sees/this"));
        assert!(!is_installed("no-such-program-anywhere"));
    }

    #[test]
    fn unconfined_agent_starts_programs_without_systemd() {
        let argv = ["no-such-program-anywhere".to_owned()];
        let outside = user_program(&argv, UnitStdio::Pipes).unwrap();
        assert_eq!(outside, TransientUnit { argv: argv.to_vec(), unit: None });
    }
}
