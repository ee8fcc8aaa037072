//! Runs the user's `ssh` and finds out whether it could log in.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::MemfdFlags;
use rustix::process::{Pid, Signal};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::cli::error::ExitStatus;

/// The exit status of `ssh` after an error of its own. A remote command can end with it, too.
const FAILED: i32 = 255;

/// Time limit for a second connection that only checks the host key.
const HOST_KEY_LIMIT: Duration = Duration::from_secs(10);

/// The result of an `ssh`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshResult {
    /// It ended with the exit status of the shell or command, or the user stopped it.
    Ended(ExitStatus),
    /// It could not log in. Nothing ran on the machine.
    Refused,
}

/// A file in memory that `ssh` empties after the login.
struct LoginMarker(File);

impl LoginMarker {
    fn new() -> io::Result<Self> {
        let mut file = File::from(rustix::fs::memfd_create("raptor-login", MemfdFlags::CLOEXEC)?);
        file.write_all(b"not yet")?;
        Ok(Self(file))
    }

    /// `ssh` runs `LocalCommand` after the login and before the remote command (`ssh_config(5)`).
    fn options(&self) -> [String; 4] {
        let (process, file) = (std::process::id(), self.0.as_raw_fd());
        let command = format!("LocalCommand=cp /dev/null /proc/{process}/fd/{file}");
        ["-o", "PermitLocalCommand=yes", "-o", &command].map(str::to_owned)
    }

    fn is_logged_in(&self) -> bool {
        // If this is unknown, the command must not run a second time.
        self.0.metadata().map_or(true, |file| file.len() == 0)
    }
}

/// Runs the program `words[0]`, an `ssh`, with `options` before the other words.
pub async fn run(words: &[String], options: &[String]) -> io::Result<SshResult> {
    let (program, rest) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mark = LoginMarker::new()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut child = Command::new(program).args(mark.options()).args(options).args(rest).spawn()?;
    let process = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let pass_on = |signal| {
        // This fails if the process has just ended.
        let _ = process.map(|process| rustix::process::kill_process(process, signal));
    };
    let mut is_ended_by_user = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            _ = terminate.recv() => pass_on(Signal::TERM),
            _ = hang_up.recv() => pass_on(Signal::HUP),
            // The terminal sends Ctrl-C to `ssh` as well.
            _ = interrupt.recv() => {}
        }
        is_ended_by_user = true;
    };
    if status.code() == Some(FAILED) && !is_ended_by_user && !mark.is_logged_in() {
        return Ok(SshResult::Refused);
    }
    let ended = status.code().map(ExitStatus::of_program);
    Ok(SshResult::Ended(ended.unwrap_or(ExitStatus::INTERRUPTED)))
}

/// Whether `ssh` refuses the machine because of its host key, for the arguments of [`run`]. Runs nothing
/// on the machine.
pub async fn is_host_key_refused(words: &[String], options: &[String]) -> bool {
    let Some((program, rest)) = words.split_first() else { return false };
    let asked = Command::new(program)
        .args(["-N", "-o", "BatchMode=yes", "-o", "LogLevel=ERROR"])
        .args(options)
        .args(rest)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    match timeout(HOST_KEY_LIMIT, asked).await {
        Ok(Ok(output)) => {
            String::from_utf8_lossy(&output.stderr).contains("Host key verification failed")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test]
    async fn ssh_status_255_means_login_refused_only_before_the_login() {
        let folder = tempfile::tempdir().unwrap();
        let status = |code| SshResult::Ended(ExitStatus::of_program(code));
        for (number, (script, expected)) in [
            ("exit 255", SshResult::Refused),
            ("exit 7", status(7)),
            // What `ssh` does after the login.
            ("sh -c \"${4#LocalCommand=}\"; exit 255", status(255)),
            ("sh -c \"${4#LocalCommand=}\"; [ \"$5 $6\" = 'option host' ]", status(0)),
            ("kill -INT $$", SshResult::Ended(ExitStatus::INTERRUPTED)),
        ]
        .into_iter()
        .enumerate()
        {
            let file = folder.path().join(number.to_string());
            std::fs::write(&file, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o700)).unwrap();
            let words = [file.display().to_string(), "host".to_owned()];
            let login = run(&words, &["option".to_owned()]).await.unwrap();
            assert_eq!(login, expected, "{script}");
        }
    }
}
