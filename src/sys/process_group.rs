//! Runs a program and its children in one process group, and ends them together.

use std::future::ready;
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use crate::process::group_members;
use crate::retry::retry_until;

/// Time between `SIGTERM` and `SIGKILL`.
pub const GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the system may take to kill a group.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The id of a process group. It owns nothing, so it can name a group that an earlier process started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessGroup(Pid);

impl ProcessGroup {
    /// None for ids up to 1: kill(2) would signal this process's own group, or all processes.
    pub fn led_by(pid: i32) -> Option<Self> {
        if pid > 1 { Pid::from_raw(pid).map(Self) } else { None }
    }

    /// The group of a child that was started as a leader; none once it has been waited for.
    pub fn of(leader: &Child) -> Option<Self> {
        Self::led_by(i32::try_from(leader.id()?).ok()?)
    }

    pub fn signal(self, signal: Signal) {
        // It may have ended already.
        let _ = kill_process_group(self.0, signal);
    }

    pub fn is_empty(self) -> bool {
        group_members(self.0.as_raw_nonzero().get()).is_empty()
    }

    /// Sends `signal` and waits at most `timeout` until no process is left. Returns whether none is.
    pub async fn signal_and_wait(self, signal: Signal, timeout: Duration) -> bool {
        self.signal(signal);
        retry_until(timeout, POLL_INTERVAL, || ready(self.is_empty().then_some(()))).await.is_some()
    }

    /// Sends `signal`, gives the leader `grace` to end, and kills the rest.
    pub async fn end(self, leader: &mut Child, signal: Signal, grace: Duration) {
        self.signal(signal);
        let _ = tokio::time::timeout(grace, leader.wait()).await;
        // Even if the leader has ended: its children must end, too.
        self.signal(Signal::KILL);
        let _ = leader.wait().await;
    }
}

/// A running program that leads its own process group. Dropping it ends the whole group.
pub struct GroupLeader {
    child: Child,
    /// None once the program has ended by itself.
    group: Option<ProcessGroup>,
}

impl GroupLeader {
    /// Starts `command` in a process group of its own: raptor handles Ctrl-C at the terminal.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let child = command.process_group(0).spawn()?;
        Ok(Self { group: ProcessGroup::of(&child), child })
    }

    pub fn streams(&mut self) -> (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>) {
        (self.child.stdin.take(), self.child.stdout.take(), self.child.stderr.take())
    }

    /// Waits until the program ends. Its children keep running.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.group = None;
        Ok(status)
    }

    /// Ends the whole group: `SIGTERM`, then `SIGKILL` after [`GRACE`].
    pub async fn end(&mut self) {
        let Some(group) = self.group else { return };
        group.end(&mut self.child, Signal::TERM, GRACE).await;
        self.group = None;
    }
}

impl Drop for GroupLeader {
    fn drop(&mut self) {
        let Some(group) = self.group.take() else { return };
        group.signal(Signal::TERM);
        // A drop cannot wait, so a thread does.
        let _ = thread::Builder::new().name("end of a group".to_owned()).spawn(move || {
            let deadline = Instant::now() + GRACE;
            while Instant::now() < deadline {
                if test_kill_process_group(group.0).is_err() {
                    return;
                }
                thread::sleep(POLL_INTERVAL);
            }
            group.signal(Signal::KILL);
        });
    }
}
