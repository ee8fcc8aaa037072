//! Backups on an SFTP server. It uses OpenSSH's `sftp`, so the user's keys, agent and `ssh_config` apply.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use async_trait::async_trait;
use raptor_sys::files;
use reqwest::Url;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::backup::BackupStoreError;
use crate::backup::catalog::ARCHIVE_SIZE_MAX;
use crate::backup::store::{BackupStore, StoreAccess};

const TIMEOUT: Duration = Duration::from_secs(600);

const CONNECT_TIMEOUT_S: u32 = 15;

const MESSAGE_LENGTH_MAX: usize = 300;

pub(super) struct Sftp {
    place: String,
    host: String,
    options: Vec<String>,
    identity_file: Option<PathBuf>,
    /// Absolute, or relative to the login's home folder.
    folder: String,
}

impl Sftp {
    /// `sftp://USER@HOST:PORT/FOLDER`; `/~/FOLDER` is relative to the login's home folder.
    pub(super) fn open(url: &Url, access: StoreAccess) -> Result<Self, BackupStoreError> {
        let refuse = |why: &str| BackupStoreError::new(url.as_str(), "use this address", why);
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let is_word = |text: &str| {
            !text.starts_with('-')
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte))
        };
        if host.is_empty() || !is_word(&host) || !is_word(url.username()) {
            return Err(refuse("expected sftp://USER@HOST:PORT/FOLDER"));
        }
        let path = url.path();
        let folder = path.strip_prefix("/~/").unwrap_or(path).trim_end_matches('/').to_owned();
        // Folders are words in sftp commands, where these characters need no quotes.
        if !folder.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
            return Err(refuse("the folder may contain only letters, digits and / . _ -"));
        }
        let known_hosts = access.known_hosts.display();
        let mut options = vec![
            "BatchMode=yes".to_owned(),
            "ForwardAgent=no".to_owned(),
            // A `RemoteCommand` in ssh_config is meant for shells.
            "RemoteCommand=none".to_owned(),
            "RequestTTY=no".to_owned(),
            "StrictHostKeyChecking=accept-new".to_owned(),
            format!("ConnectTimeout={CONNECT_TIMEOUT_S}"),
            format!("UserKnownHostsFile=\"{known_hosts}\" ~/.ssh/known_hosts"),
        ];
        options.extend(url.port().map(|port| format!("Port={port}")));
        if !url.username().is_empty() {
            options.push(format!("User={}", url.username()));
        }
        let identity_file = access.identity_file;
        Ok(Self { place: url.to_string(), host, options, identity_file, folder })
    }

    fn fail(&self, step: &str, why: impl Into<String>) -> BackupStoreError {
        BackupStoreError::new(&self.place, step, why)
    }

    fn path(&self, name: &str) -> String {
        if self.folder.is_empty() { name.to_owned() } else { format!("{}/{name}", self.folder) }
    }

    /// Runs a batch of commands and returns their output. Those that begin with `-` may fail.
    async fn batch(&self, step: &str, commands: &str) -> Result<Vec<u8>, BackupStoreError> {
        let output = self.run(step, commands).await?;
        if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(self.failed_run(step, &output))
        }
    }

    /// Runs `sftp`, and returns its output whatever its exit status is.
    async fn run(&self, step: &str, commands: &str) -> Result<Output, BackupStoreError> {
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
            // If sftp ends before it has read its commands, its output says why.
            let _ = stdin.write_all(commands.as_bytes()).await;
        }
        let ended = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await;
        ended.map_err(|_| self.fail(step, "it took longer than 10 min"))?.map_err(failed)
    }

    fn failed_run(&self, step: &str, output: &Output) -> BackupStoreError {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> =
            stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        self.fail(step, lines.join("; ").chars().take(MESSAGE_LENGTH_MAX).collect::<String>())
    }

    /// Creates a private folder for one transfer.
    fn scratch(&self, step: &str) -> Result<TemporaryFolder, BackupStoreError> {
        let name = format!("raptor-sftp-{}-{}", std::process::id(), fresh());
        let path = std::env::temp_dir().join(name);
        files::create_folder(&path).map_err(|error| self.fail(step, error.to_string()))?;
        Ok(TemporaryFolder(path))
    }
}

fn fresh() -> u64 {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Removed when dropped.
struct TemporaryFolder(PathBuf);

impl TemporaryFolder {
    fn file(&self) -> PathBuf {
        self.0.join("f")
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.display().to_string().replace('\\', "\\\\").replace('"', "\\\""))
}

#[async_trait]
impl BackupStore for Sftp {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupStoreError> {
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

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupStoreError> {
        let step = format!("write {name}");
        let scratch = self.scratch(&step)?;
        let file = scratch.file();
        let written = files::write_atomic(&file, bytes);
        written.map_err(|error| self.fail(&step, error.to_string()))?;
        let path = self.path(name);
        let mut batch = String::new();
        let mut above = String::new();
        for part in path.split_inclusive('/').filter(|part| part.ends_with('/')) {
            above.push_str(part);
            let made = above.trim_end_matches('/');
            if !made.is_empty() {
                batch.extend(["-mkdir ", made, "\n"]);
            }
        }
        // Upload under another name, then rename, so that a file is always complete. A plain rename does
        // not replace.
        let file = quoted(&file);
        let put = ["put ", &file, " ", &path, ".new\n-rm ", &path, "\n"];
        batch.extend(put.into_iter().chain(["rename ", &path, ".new ", &path, "\n"]));
        self.batch(&step, &batch).await.map(drop)
    }

    async fn listing(&self) -> Result<Vec<u8>, BackupStoreError> {
        let folder = if self.folder.is_empty() { "." } else { &self.folder };
        self.batch("list the backups", &format!("ls -1 {folder}\n")).await
    }

    async fn delete(&self, name: &str) -> Result<(), BackupStoreError> {
        let step = format!("remove {name}");
        self.batch(&step, &format!("-rm {}\n", self.path(name))).await.map(drop)
    }
}
