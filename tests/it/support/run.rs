//! Runs a command and checks its result.

use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use serde_json::Value;

use crate::support::wait::{try_wait_until, wait_until};

/// The default timeout of a command.
const DEFAULT_LIMIT: Duration = Duration::from_secs(60);
/// How long the output may stay open after the process has exited. If it stays open longer, a
/// leftover child process must be holding it.
const OUTPUT_LIMIT: Duration = Duration::from_secs(3);

/// A command to run.
pub struct Invocation {
    command: Command,
    stdin: Vec<u8>,
    limit: Duration,
}

impl Invocation {
    /// Creates a command that runs `program` with only the given environment.
    pub fn new(program: impl AsRef<OsStr>, environment: &[(OsString, OsString)]) -> Self {
        let mut command = Command::new(program);
        command.env_clear().envs(environment.iter().map(|(key, value)| (key, value)));
        Self { command, stdin: Vec::new(), limit: DEFAULT_LIMIT }
    }

    /// Adds one argument.
    pub fn arg(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.command.arg(argument);
        self
    }

    /// Adds arguments.
    pub fn args<S: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = S>) -> Self {
        self.command.args(arguments);
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, key: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(key, value);
        self
    }

    /// Sets the working directory.
    pub fn current_dir(mut self, directory: impl AsRef<std::path::Path>) -> Self {
        self.command.current_dir(directory);
        self
    }

    /// Sets the standard input.
    pub fn stdin(mut self, text: impl Into<Vec<u8>>) -> Self {
        self.stdin = text.into();
        self
    }

    /// Sets the timeout.
    pub fn limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Runs the command, and waits for it to exit.
    ///
    /// # Panics
    /// If the command times out, or if a leftover child process keeps its output open.
    pub fn run(self) -> Run {
        let limit = self.limit;
        self.start().finish(limit)
    }

    /// Runs the command, and expects exit status 0.
    pub fn success(self) -> Run {
        self.run().success()
    }

    /// Starts the command without waiting for it.
    pub fn start(mut self) -> Running {
        let text = std::mem::take(&mut self.stdin);
        let (running, mut stdin) = self.start_for_typing();
        // A process that does not read its input closes it, which is not an error.
        thread::spawn(move || drop(stdin.write_all(&text)));
        running
    }

    /// The same as [`Self::start`], but the test writes its standard input.
    pub fn start_for_typing(mut self) -> (Running, ChildStdin) {
        let line = command_line(&self.command);
        let started = Instant::now();
        let mut child = self
            .command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap_or_else(|why| panic!("{line}: {why}"));
        let stdin = child.stdin.take().unwrap();
        let stdout = collect(child.stdout.take().unwrap());
        let stderr = collect(child.stderr.take().unwrap());
        let seen = String::new();
        let seen_errors = String::new();
        (Running { child, line, started, stdout, stderr, seen, seen_errors }, stdin)
    }
}

fn command_line(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for argument in command.get_args() {
        write!(line, " {}", argument.to_string_lossy()).unwrap();
    }
    line
}

/// Reads `source` on a thread and forwards each chunk at once, so that the output of a hanging
/// process is available too.
fn collect(mut source: impl Read + Send + 'static) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; 8192];
        while let Ok(length @ 1..) = source.read(&mut buffer) {
            if sender.send(buffer[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Collects the output until the writer closes it. The flag is `false` if `deadline` passed first.
fn drain(pieces: &mpsc::Receiver<Vec<u8>>, deadline: Instant) -> (String, bool) {
    let mut bytes = Vec::new();
    let closed = loop {
        match pieces.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(piece) => bytes.extend(piece),
            Err(mpsc::RecvTimeoutError::Disconnected) => break true,
            Err(mpsc::RecvTimeoutError::Timeout) => break false,
        }
    };
    (String::from_utf8_lossy(&bytes).into_owned(), closed)
}

/// A running command. Dropping this kills it with its process group.
pub struct Running {
    child: Child,
    line: String,
    started: Instant,
    stdout: mpsc::Receiver<Vec<u8>>,
    stderr: mpsc::Receiver<Vec<u8>>,
    /// The standard output that has been received so far.
    seen: String,
    /// The standard error that has been received so far.
    seen_errors: String,
}

impl Running {
    /// Returns whether the process has written `part` to standard output.
    pub fn printed(&mut self, part: &str) -> bool {
        self.seen.extend(
            self.stdout.try_iter().map(|piece| String::from_utf8_lossy(&piece).into_owned()),
        );
        self.seen.contains(part)
    }

    /// Waits for the first `count` lines of its standard output.
    pub fn lines(&mut self, count: usize) -> Vec<String> {
        wait_until(DEFAULT_LIMIT, &format!("{count} lines of {}", self.line), || {
            self.printed("");
            let whole = self.seen.rfind('\n').map_or("", |end| &self.seen[..end]);
            let lines: Vec<String> = whole.lines().take(count).map(str::to_owned).collect();
            assert!(lines.len() == count || self.is_running(), "ended: {}", self.line);
            if lines.len() == count { Ok(lines) } else { Err(self.seen.clone()) }
        })
    }

    /// Returns as soon as the process has written `part` to standard error.
    pub fn wait_for_stderr(&mut self, part: &str) {
        while !self.seen_errors.contains(part) {
            let Ok(piece) = self.stderr.recv_timeout(DEFAULT_LIMIT) else {
                panic!("no {part:?} in the errors of {}:\n{}", self.line, self.seen_errors)
            };
            self.seen_errors.push_str(&String::from_utf8_lossy(&piece));
        }
    }

    /// Returns the process id.
    pub fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).unwrap()
    }

    /// Sends a signal only to this process.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid()) {
            let _gone_meanwhile = rustix::process::kill_process(pid, signal);
        }
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    /// In the same cases as [`Invocation::run`].
    pub fn finish(mut self, limit: Duration) -> Run {
        let exited = try_wait_until(limit, || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("still running".to_owned()),
            Err(why) => Err(why.to_string()),
        });
        let took = self.started.elapsed();
        if exited.is_err() {
            self.kill_group();
        }
        let deadline = Instant::now() + OUTPUT_LIMIT;
        let (rest, stdout_closed) = drain(&self.stdout, deadline);
        let stdout = std::mem::take(&mut self.seen) + &rest;
        let (rest, stderr_closed) = drain(&self.stderr, deadline);
        let stderr = std::mem::take(&mut self.seen_errors) + &rest;
        let line = std::mem::take(&mut self.line);
        let text = format!("{line}\n--- stdout\n{stdout}\n--- stderr\n{stderr}");
        match exited {
            Ok(_) if !(stdout_closed && stderr_closed) => {
                panic!("ended, and what it left behind holds its output open: {text}")
            }
            Ok(status) => Run { line, status, stdout, stderr, took },
            Err(why) => panic!("not done within {limit:?} ({why}): {text}"),
        }
    }

    fn kill_group(&mut self) {
        if let Some(pid) = Pid::from_raw(self.pid()) {
            let _gone_meanwhile = rustix::process::kill_process_group(pid, Signal::KILL);
        }
        let _already_waited_for = self.child.wait();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.is_running() {
            self.kill_group();
        }
    }
}

/// The result of a command. Its checks can be chained, and each prints the whole output if it
/// fails.
#[derive(Debug)]
pub struct Run {
    line: String,
    status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
    /// How long the command ran.
    pub took: Duration,
}

impl Run {
    fn describe(&self) -> String {
        let Self { line, status, stdout, stderr, .. } = self;
        format!("{line}: {status}\n--- stdout\n{stdout}\n--- stderr\n{stderr}")
    }

    /// Returns the exit status, or the negated signal number if a signal terminated the process.
    pub fn code(&self) -> i32 {
        self.status.code().unwrap_or_else(|| -self.status.signal().unwrap_or_default())
    }

    /// Expects exit status 0.
    #[track_caller]
    pub fn success(self) -> Self {
        self.status(0)
    }

    /// Expects this exit status.
    #[track_caller]
    pub fn status(self, expected: i32) -> Self {
        assert_eq!(self.code(), expected, "exit status of {}", self.describe());
        self
    }

    /// Expects `part` in standard error.
    #[track_caller]
    pub fn stderr_contains(self, part: &str) -> Self {
        assert!(self.stderr.contains(part), "no {part:?} in the errors of {}", self.describe());
        self
    }

    /// Expects `part` in standard output.
    #[track_caller]
    pub fn stdout_contains(self, part: &str) -> Self {
        assert!(self.stdout.contains(part), "no {part:?} in the output of {}", self.describe());
        self
    }

    /// Expects exactly `text` on standard output.
    #[track_caller]
    pub fn stdout_is(self, text: &str) -> Self {
        assert_eq!(self.stdout, text, "output of {}", self.describe());
        self
    }

    /// Parses standard output as one JSON document.
    #[track_caller]
    pub fn stdout_json(&self) -> Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|why| panic!("{why}: {}", self.describe()))
    }

    /// Parses each line of standard output as JSON.
    #[track_caller]
    pub fn stdout_json_lines(&self) -> Vec<Value> {
        let parse = |line| {
            serde_json::from_str(line).unwrap_or_else(|why| panic!("{why}: {}", self.describe()))
        };
        self.stdout.lines().map(parse).collect()
    }
}

fn shell(script: &str) -> Invocation {
    let path = (OsString::from("PATH"), std::env::var_os("PATH").unwrap());
    Invocation::new("sh", &[path]).args(["-c", script])
}

#[test]
fn program_output_and_exit_status_are_captured() {
    let run = shell("cat; echo bad >&2; exit 3").stdin("[1]").run();
    let run = run.status(3).stdout_is("[1]").stderr_contains("bad");
    assert_eq!(run.stdout_json(), serde_json::json!([1]));
    shell("kill -9 $$").run().status(-9);
}

#[test]
#[should_panic(
    expected = "still running): sh -c echo before; exec tail -f /dev/null\n--- stdout\nbefore"
)]
fn hanging_program_is_killed_and_its_output_reported() {
    shell("echo before; exec tail -f /dev/null").limit(Duration::from_millis(300)).run();
}

#[test]
#[should_panic(expected = "holds its output open")]
fn program_whose_child_keeps_the_output_open_fails() {
    shell("sleep 4 & echo done").run();
}
