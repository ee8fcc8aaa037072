//! Runs a program and its children in one process group, and ends them together.

use std::process::ExitStatus;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

/// Time between `SIGTERM` and `SIGKILL`.
pub const GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running program that leads its own process group. Dropping it ends the whole group.
pub struct ProcessGroup {
    child: Child,
    /// None once the program has ended by itself.
    id: Option<Pid>,
}

impl ProcessGroup {
    /// Starts `command` in a process group of its own: raptor handles Ctrl-C at the terminal.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let child = command.process_group(0).spawn()?;
        let id = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        Ok(Self { child, id })
    }

    pub fn streams(&mut self) -> (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>) {
        (self.child.stdin.take(), self.child.stdout.take(), self.child.stderr.take())
    }

    /// Waits until the program ends. Its children keep running.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.id = None;
        Ok(status)
    }

    /// Ends the whole group: `SIGTERM`, then `SIGKILL` after [`GRACE`].
    pub async fn end(&mut self) {
        let Some(group) = self.id else { return };
        let _ = kill_process_group(group, Signal::TERM);
        let _ = tokio::time::timeout(GRACE, self.child.wait()).await;
        // Even if the leader has ended: its children must end, too.
        let _ = kill_process_group(group, Signal::KILL);
        let _ = self.child.wait().await;
        self.id = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let Some(group) = self.id.take() else { return };
        let _ = kill_process_group(group, Signal::TERM);
        // A drop cannot wait, so a thread does.
        let _ = thread::Builder::new().name("end of a group".to_owned()).spawn(move || {
            let deadline = Instant::now() + GRACE;
            while Instant::now() < deadline {
                if test_kill_process_group(group).is_err() {
                    return;
                }
                thread::sleep(POLL_INTERVAL);
            }
            let _ = kill_process_group(group, Signal::KILL);
        });
    }
}
