//! The `ssh` process that keeps one connection open for all sessions.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use raptor_sys::sync::lock;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::ssh::control_path::new_socket_path;
use crate::ssh::error::SshCause;
use crate::ssh::host_key_lookup::configured_jumps;
use crate::ssh::key_problems::fault_of_key;
use crate::ssh::parent_death::spawn_tied;
use crate::ssh::stderr_parser::{SshAttempt, classify, detail_of, names_the_pipe};
use crate::ssh::target::SshTarget;

/// How often to check for the socket while connecting.
const POLL: Duration = Duration::from_millis(4);

/// Time for the login, in addition to ssh's own limit for connecting.
const AUTHENTICATION: Duration = Duration::from_secs(30);

/// How long to wait for the last output of a process that has ended.
const LAST_WORDS: Duration = Duration::from_millis(500);

/// Most output to keep.
const WORDS_MAX: usize = 16 * 1024;

/// A running master process. Dropping it ends the process and every session.
pub(crate) struct Master {
    child: Mutex<Child>,
    socket: PathBuf,
    words: Arc<Mutex<Vec<u8>>>,
    listener: Mutex<Option<JoinHandle<()>>>,
}

impl Master {
    /// Connects and waits until sessions can be opened.
    pub(crate) async fn start(target: &SshTarget) -> Result<Self, SshCause> {
        let limit = target.connect_timeout + AUTHENTICATION;
        let started = Self::launch(target).await?;
        match timeout(limit, started.wait_for_socket()).await {
            Ok(true) => Ok(started),
            Ok(false) => Err(why(target, &started.last_words().await).await),
            Err(_) => Err(SshCause::ConnectTimeout { after: limit }),
        }
    }

    async fn launch(target: &SshTarget) -> Result<Self, SshCause> {
        let socket = new_socket_path()?;
        let mut command = Command::new("ssh");
        command
            .args(target.master_arguments(&socket))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let client = |error: std::io::Error| SshCause::Client { detail: error.to_string() };
        let mut child = spawn_tied(command).await.map_err(client)?;
        let words = Arc::new(Mutex::new(Vec::new()));
        let listener = child.stderr.take().map(|stderr| {
            let pipe = Receiver::from_owned_fd(OwnedFd::from(stderr));
            tokio::spawn(listen(pipe, Arc::clone(&words)))
        });
        let (child, listener) = (Mutex::new(child), Mutex::new(listener));
        Ok(Self { child, socket, words, listener })
    }

    /// The socket on which sessions are opened.
    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Whether the process runs.
    pub(crate) fn is_alive(&self) -> bool {
        matches!(locked(&self.child).try_wait(), Ok(None))
    }

    /// Whether the process runs and keeps running: when a connection breaks, its sessions end a moment before
    /// the process does.
    pub(crate) async fn stays_alive(&self) -> bool {
        let ended = async {
            while self.is_alive() {
                sleep(POLL).await;
            }
        };
        timeout(LAST_WORDS, ended).await.is_err()
    }

    /// Why the connection broke.
    pub(crate) async fn disconnected(&self) -> SshCause {
        SshCause::Disconnected { detail: detail_of(&self.last_words().await) }
    }

    /// Waits for the socket; false if the process ends first.
    async fn wait_for_socket(&self) -> bool {
        loop {
            if fs::symlink_metadata(&self.socket).is_ok() {
                return true;
            }
            if !self.is_alive() {
                return false;
            }
            sleep(POLL).await;
        }
    }

    async fn last_words(&self) -> String {
        let listener = locked(&self.listener).take();
        if let (Some(listener), false) = (listener, self.is_alive()) {
            let _too_late = timeout(LAST_WORDS, listener).await;
        }
        String::from_utf8_lossy(&locked(&self.words)).into_owned()
    }
}

/// Finds the cause from the output of an `ssh` that ended before it was connected.
async fn why(target: &SshTarget, words: &str) -> SshCause {
    let mut jumps: Vec<String> = target.via.iter().map(ToString::to_string).collect();
    if jumps.is_empty() && names_the_pipe(words) {
        jumps = configured_jumps(target).await;
    }
    let attempt = SshAttempt { jumps, connect_timeout: target.connect_timeout };
    match classify(words, &attempt) {
        // A key that was not offered is the more likely cause.
        cause if cause.is_refusal() && target.secret_key.is_none() => {
            fault_of_key(target).await.unwrap_or(cause)
        }
        cause => cause,
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        let mut child = locked(&self.child);
        let _ended_before = child.kill();
        // After SIGKILL, this only waits for the kernel.
        let _reaped = child.wait();
        let _never_made = fs::remove_file(&self.socket);
    }
}

async fn listen(pipe: std::io::Result<Receiver>, words: Arc<Mutex<Vec<u8>>>) {
    let Ok(mut pipe) = pipe else { return };
    let mut buffer = [0u8; 1024];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        let mut words = locked(&words);
        words.extend_from_slice(&buffer[..length]);
        let surplus = words.len().saturating_sub(WORDS_MAX);
        words.drain(..surplus);
    }
}

fn locked<Inner>(mutex: &Mutex<Inner>) -> MutexGuard<'_, Inner> {
    lock(&mutex)
}
