//! The backup target on an SFTP server. It runs OpenSSH's `sftp`, so the user's keys, SSH agent and
//! `ssh_config` apply.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Output, Stdio};
use std::time::Duration;

use async_trait::async_trait;
use raptor_sys::files;
use reqwest::Url;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{Instant, timeout};

use crate::backup::BackupTargetError;
use crate::backup::backend::{BackupBackend, BackupTargetAccess};
use crate::backup::catalog::ARCHIVE_SIZE_MAX;

/// How long the server may send no response. ssh notices only a dead connection, not a hanging server.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// ssh gives up after three unanswered probes.
const PROBE_INTERVAL_S: u32 = 20;

const CONNECT_TIMEOUT_S: u32 = 15;

const MESSAGE_LENGTH_MAX: usize = 300;

pub(super) struct Sftp {
    /// The target's address, for error messages.
    place: String,
    host: String,
    options: Vec<String>,
    identity_file: Option<PathBuf>,
    /// The remote directory, either absolute or relative to the remote user's home directory.
    directory: String,
}

impl Sftp {
    /// Opens the target at `sftp://USER@HOST:PORT/DIRECTORY`. A path that starts with `/~/` is
    /// relative to the remote user's home directory.
    pub(super) fn open(url: &Url, access: BackupTargetAccess) -> Result<Self, BackupTargetError> {
        let reject = |why: &str| BackupTargetError::new(url.as_str(), "use this address", why);
        // An IPv6 address keeps its brackets, or sftp would end the host at the first colon.
        let host = url.host_str().unwrap_or_default().to_owned();
        let is_word = |text: &str| {
            !text.starts_with('-')
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte))
        };
        if host.is_empty() || !is_word(host.trim_matches(['[', ']'])) || !is_word(url.username()) {
            return Err(reject("expected sftp://USER@HOST:PORT/DIRECTORY"));
        }

        let path = url.path();
        let directory = path.strip_prefix("/~/").unwrap_or(path).trim_end_matches('/').to_owned();
        // The directory appears unquoted in sftp commands, so allow only characters that need no
        // quotes.
        if !directory.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
            return Err(reject("the directory may contain only letters, digits and / . _ -"));
        }

        let known_hosts = access.known_hosts.display();
        let mut options = vec![
            "BatchMode=yes".to_owned(),
            "ForwardAgent=no".to_owned(),
            // Banners and warnings, such as about the key exchange, would bury the cause of a failure.
            "LogLevel=ERROR".to_owned(),
            // A `RemoteCommand` in ssh_config is meant for shells.
            "RemoteCommand=none".to_owned(),
            "RequestTTY=no".to_owned(),
            "StrictHostKeyChecking=accept-new".to_owned(),
            format!("ConnectTimeout={CONNECT_TIMEOUT_S}"),
            format!("ServerAliveInterval={PROBE_INTERVAL_S}"),
            format!("UserKnownHostsFile=\"{known_hosts}\" ~/.ssh/known_hosts"),
        ];
        if let Some(port) = url.port() {
            options.push(format!("Port={port}"));
        }
        if !url.username().is_empty() {
            options.push(format!("User={}", url.username()));
        }

        let identity_file = access.identity_file;
        Ok(Self { place: url.to_string(), host, options, identity_file, directory })
    }

    fn fail(&self, step: &str, why: impl Into<String>) -> BackupTargetError {
        BackupTargetError::new(&self.place, step, why)
    }

    fn path(&self, name: &str) -> String {
        if self.directory.is_empty() {
            name.to_owned()
        } else {
            format!("{}/{name}", self.directory)
        }
    }

    /// Runs a batch of sftp commands and returns their output. Fails if a command fails, unless
    /// that command starts with `-`.
    async fn batch(&self, step: &str, commands: &str) -> Result<Vec<u8>, BackupTargetError> {
        let output = self.run(step, commands).await?;
        if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(self.failed_run(step, &output))
        }
    }

    /// Runs `sftp`, and returns its output whatever its exit status is.
    async fn run(&self, step: &str, commands: &str) -> Result<Output, BackupTargetError> {
        let failed = |error: std::io::Error| self.fail(step, format!("sftp: {error}"));
        let mut command = Command::new("sftp");
        command.args(["-b", "-"]);
        for option in &self.options {
            command.args(["-o", option]);
        }
        if let Some(file) = &self.identity_file {
            command.arg("-i").arg(file);
        }
        command.arg(&self.host).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut child = command.kill_on_drop(true).spawn().map_err(failed)?;
        if let Some(mut stdin) = child.stdin.take() {
            // If sftp exits before it has read its commands, its output says why.
            let _ = stdin.write_all(commands.as_bytes()).await;
        }
        let pid = child.id();
        let finished = unless_stalled(child.wait_with_output(), || count_wakeups(pid?)).await;
        finished.ok_or_else(|| self.fail(step, "the server makes no progress"))?.map_err(failed)
    }

    fn failed_run(&self, step: &str, output: &Output) -> BackupTargetError {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> =
            stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        self.fail(step, lines.join("; ").chars().take(MESSAGE_LENGTH_MAX).collect::<String>())
    }

    /// Creates a private temporary directory for one transfer.
    fn scratch(&self, step: &str) -> Result<TemporaryDirectory, BackupTargetError> {
        let name = format!("raptor-sftp-{}-{}", std::process::id(), next_unique_number());
        let path = std::env::temp_dir().join(name);
        files::create_directory(&path).map_err(|error| self.fail(step, error.to_string()))?;
        Ok(TemporaryDirectory(path))
    }
}

/// Waits for `transfer`. Returns `None` once the counter that `progress` reads has not changed for
/// [`STALL_TIMEOUT`]. While the counter is unknown, there is no limit.
async fn unless_stalled<T>(
    transfer: impl Future<Output = T>,
    progress: impl Fn() -> Option<u64>,
) -> Option<T> {
    let mut transfer = pin!(transfer);
    let mut last_count = progress();
    let mut changed_at = Instant::now();
    while changed_at.elapsed() < STALL_TIMEOUT {
        if let Ok(result) = timeout(PROGRESS_POLL_INTERVAL, &mut transfer).await {
            return Some(result);
        }
        let count = progress();
        if count.is_none() || count != last_count {
            last_count = count;
            changed_at = Instant::now();
        }
    }
    None
}

/// Returns how often the process `pid` has slept and woken up, which only Linux reports. sftp prints
/// no progress without a terminal, but it sleeps until each response of the server.
fn count_wakeups(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
    count.trim().parse().ok()
}

/// Returns a number that is unique within this process.
fn next_unique_number() -> u64 {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A temporary directory that is removed when this value is dropped.
struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    fn file(&self) -> PathBuf {
        self.0.join("f")
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.display().to_string().replace('\\', "\\\\").replace('"', "\\\""))
}

#[async_trait]
impl BackupBackend for Sftp {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError> {
        let step = format!("read {name}");
        let scratch = self.scratch(&step)?;
        let file = scratch.file();
        let batch = format!("get {} {}\n", self.path(name), quoted(&file));
        let output = self.run(&step, &batch).await?;
        if output.status.success() {
            let read = files::read_bounded(&file, ARCHIVE_SIZE_MAX);
            return read.map(Some).map_err(|error| self.fail(&step, error.to_string()));
        }

        // The exit status of sftp is the same for all failures.
        let stderr = String::from_utf8_lossy(&output.stderr);
        if stderr.contains("not found") || stderr.contains("No such") {
            return Ok(None);
        }
        Err(self.failed_run(&step, &output))
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError> {
        let step = format!("write {name}");
        let scratch = self.scratch(&step)?;
        let file = scratch.file();
        let written = files::write_atomic(&file, bytes);
        written.map_err(|error| self.fail(&step, error.to_string()))?;

        let path = self.path(name);
        let mut batch = String::new();
        let mut ancestor = String::new();
        for part in path.split_inclusive('/').filter(|part| part.ends_with('/')) {
            ancestor.push_str(part);
            let made = ancestor.trim_end_matches('/');
            if !made.is_empty() {
                batch.extend(["-mkdir ", made, "\n"]);
            }
        }
        // Upload under a temporary name and then rename, so that the file is never incomplete.
        // Remove the old file first, because a plain rename does not replace it.
        let local = quoted(&file);
        let put = ["put ", &local, " ", &path, ".new\n-rm ", &path, "\n"];
        batch.extend(put.into_iter().chain(["rename ", &path, ".new ", &path, "\n"]));
        self.batch(&step, &batch).await.map(drop)
    }

    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let directory = if self.directory.is_empty() { "." } else { &self.directory };
        self.batch("list the backups", &format!("ls -1 {directory}\n")).await
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        let step = format!("remove {name}");
        self.batch(&step, &format!("-rm {}\n", self.path(name))).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_transfer_finishes_and_a_stalled_one_fails() {
        let start = Instant::now();
        let minutes = || start.elapsed().as_secs() / 60;
        let two_hours = || tokio::time::sleep(Duration::from_hours(2));

        assert_eq!(unless_stalled(two_hours(), || Some(minutes().min(30))).await, None);
        assert_eq!(start.elapsed(), Duration::from_mins(30) + STALL_TIMEOUT);
        assert_eq!(unless_stalled(two_hours(), || Some(minutes())).await, Some(()));
        assert_eq!(unless_stalled(two_hours(), || None).await, Some(()));
    }

    #[tokio::test]
    async fn wakeups_grow_while_a_process_gets_responses() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "while read -r _; do sleep 0.01; echo; done"]);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let pid = child.id().unwrap();

        let before = count_wakeups(pid).unwrap();
        child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
        child.stdout.as_mut().unwrap().read_u8().await.unwrap();
        assert!(count_wakeups(pid).unwrap() > before);
    }

    /// `ProxyCommand` shows the host that ssh was given, and connects nowhere.
    #[tokio::test]
    #[ignore = "needs the OpenSSH client: run by ./runtests.sh"]
    async fn ipv6_address_reaches_ssh_whole() {
        let url = "sftp://root@[2001:db8::1]:2222/b".parse().unwrap();
        let access = BackupTargetAccess { known_hosts: "/dev/null".into(), ..Default::default() };
        let mut target = Sftp::open(&url, access).unwrap();
        target.options.push("ProxyCommand=sh -c 'echo to %h at %p >&2'".to_owned());

        let error = target.listing().await.unwrap_err();
        assert!(error.why.contains("to 2001:db8::1 at 2222"), "{error}");
    }
}
