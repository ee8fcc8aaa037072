//! A host through the system's `ssh`, with the user's configuration, keys, agent and jump hosts. One master
//! process keeps the connection open for all sessions.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once};
use std::time::Duration;

use async_trait::async_trait;
use openssh::Session;
use raptor_sys::clock;
use raptor_sys::retry::retry_until;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::Receiver;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{self, Channel, Input, Transport};
use crate::ssh::keys::{fault_of_key, unlock, unlocked};
use crate::ssh::known_hosts::{KnownHosts, configured_jumps, jumps_to_record, lookup};
use crate::ssh::parent_death::spawn_tied;
use crate::ssh::session::lost;
use crate::ssh::session_runner::{SessionHost, SessionLimit, SessionRunner, handshake};
use crate::ssh::shell::{line_for_waiting, waiting};
use crate::ssh::stderr_parser::{SshAttempt, classify, detail_of, names_the_pipe};
use crate::ssh::target::SshTarget;

const TRIES_MAX: u32 = 5;

/// The longest pause before the second try; it grows by this for each further one.
const PAUSE: Duration = Duration::from_millis(800);

const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// How long to wait for the last output of a process that has ended.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

const STDERR_BYTES_MAX: usize = 16 * 1024;

/// A connected host. Dropping it (and its streams) closes the connection and ends its commands.
pub struct OpenSshHost {
    target: SshTarget,
    /// The target's destination as text.
    login: String,
    connection: Connection,
}

impl OpenSshHost {
    /// Connects. Waits while too many connections are being made.
    pub async fn connect(mut target: SshTarget) -> Result<Self, HostError> {
        if target.secret_key.is_none() {
            target.secret_key = unlocked(target.identity_file.as_deref()).await;
        }
        loop {
            let cause = match Connection::open(&target).await {
                Ok(connection) => {
                    return Ok(Self { login: target.destination.to_string(), target, connection });
                }
                Err(cause) => cause,
            };
            match &cause {
                // ssh does not apply our options to the jump hosts in `ssh_config`.
                _ if cause.is_unknown_jump() && target.via.is_empty() => {
                    target.via = jumps_to_record(&target).await;
                    if target.via.is_empty() {
                        return Err(HostError::new(&target.name, "connecting", cause));
                    }
                }
                SshCause::KeyLocked { file } if target.secret_key.is_none() => {
                    target.secret_key = unlock(file).await;
                    if target.secret_key.is_none() {
                        return Err(HostError::new(&target.name, "connecting", cause));
                    }
                }
                _ => return Err(HostError::new(&target.name, "connecting", cause)),
            }
        }
    }

    /// The host's keys as ssh knows them, from raptor's file or the user's own. Empty if a certificate
    /// authority verifies the host.
    pub async fn host_keys(&self) -> Vec<String> {
        lookup(&self.target).await
    }
}

#[async_trait]
impl SessionHost for OpenSshHost {
    fn runner(&self) -> SessionRunner<'_> {
        SessionRunner {
            machine: &self.target.name,
            transport: &self.connection,
            login: &self.login,
            sudo: &self.target.sudo,
            login_timeout: self.target.login_timeout,
        }
    }

    async fn connect_anew(&self) -> Result<(), HostError> {
        Self::connect(self.target.clone()).await.map(drop)
    }
}

/// The pause before the next try. It is random, since other connections were refused at the same moment.
fn pause(tries: u32) -> Duration {
    let mut random = [0u8; 1];
    // Without randomness, all wait equally long.
    let _all_wait_equally = getrandom::fill(&mut random);
    (PAUSE * tries).mul_f64(0.25 + 0.75 * f64::from(random[0]) / 255.0)
}

/// A session that is being opened, or is ready.
type SpareSession = JoinHandle<Result<Channel, SshCause>>;

/// The master and its sessions. Dropping it closes the unused ones.
struct Connection {
    opener: SessionFactory,
    spares: Mutex<Vec<SpareSession>>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.spares().iter().for_each(JoinHandle::abort);
    }
}

impl Connection {
    async fn open(target: &SshTarget) -> Result<Self, SshCause> {
        let known = KnownHosts::new(&target.known_hosts);
        let prepared = match target.host_keys.as_slice() {
            [] => known.prepare(),
            keys => known.set(&target.key_name(), keys),
        };
        prepared
            .map_err(|source| SshCause::LocalFile { path: target.known_hosts.clone(), source })?;
        let master = connected(target).await.map_err(|cause| match cause {
            // The line that ssh found was just written: there is no old key to remove.
            SshCause::HostKeyChanged { .. } | SshCause::HostKeyUnknown
                if !target.host_keys.is_empty() =>
            {
                SshCause::HostKeyNotRecorded
            }
            other => other,
        })?;
        let opener = SessionFactory::new(master, Arc::new(target.clone()));
        Ok(Self { opener, spares: Mutex::default() })
    }

    /// The streams of a session that is ready, or else of a new one.
    async fn any_session(&self) -> Result<Channel, SshCause> {
        let spare = self.spares().pop();
        if let Some(spare) = spare
            && let Ok(Ok(channel)) = spare.await
        {
            return Ok(channel);
        }
        self.opener.clone().open(waiting()).await
    }

    fn spares(&self) -> MutexGuard<'_, Vec<SpareSession>> {
        lock(&self.spares)
    }
}

/// Makes a connection, the first or a further one. A busy host drops some, and the next try may succeed.
async fn connected(target: &SshTarget) -> Result<Master, SshCause> {
    let (mut target, mut tries) = (target.clone(), 0);
    loop {
        let permit = handshake(&target.via).await;
        match Master::start(&target).await {
            // ssh has one timeout for a host that is off and for a slow one, so only its error tells them apart.
            Err(cause)
                if cause.may_be_slow_login() && target.stall_timeout() < target.login_timeout =>
            {
                target.is_slow = true;
                continue;
            }
            Err(cause) if cause.is_temporary() && tries < TRIES_MAX => tries += 1,
            started => return started,
        }
        drop(permit);
        target.is_verbose = true;
        sleep(pause(tries)).await;
    }
}

/// Opens sessions. `session` only talks to the master's socket.
#[derive(Clone)]
struct SessionFactory {
    session: Arc<Session>,
    sessions: SessionLimit,
    master: Arc<Master>,
    target: Arc<SshTarget>,
}

impl SessionFactory {
    fn new(master: Master, target: Arc<SshTarget>) -> Self {
        let socket: Box<Path> = master.socket().into();
        let session = Arc::new(Session::resume_mux(socket, None));
        Self { session, sessions: SessionLimit::new(), master: Arc::new(master), target }
    }

    /// Opens a session; on a new connection if the host allows no more on this one.
    async fn open(self, command_line: String) -> Result<Channel, SshCause> {
        let target = Arc::clone(&self.target);
        match self.open_here(command_line.clone()).await {
            Err(SshCause::SessionRefused) => {
                let further = Self::new(connected(&target).await?, target);
                further.open_here(command_line).await
            }
            opened => opened,
        }
    }

    async fn open_here(self, command_line: String) -> Result<Channel, SshCause> {
        let permit = self.sessions.acquire().await;
        let (pipe, reader) = host::input_pipe().map_err(lost)?;
        let mut command = Arc::clone(&self.session).arc_raw_command(command_line);
        command
            .stdin(openssh::Stdio::from(reader))
            .stdout(openssh::Stdio::piped())
            .stderr(openssh::Stdio::piped());
        let mut child = match command.spawn().await {
            Ok(child) => child,
            Err(error) => return Err(failure(&self.master, error).await),
        };
        let (Some(stdout), Some(stderr)) = (child.stdout().take(), child.stderr().take()) else {
            return Err(SshCause::Other { detail: "the session has no streams".to_owned() });
        };
        // The master must live as long as any stream of its sessions.
        let master = self.master;
        let status = async move {
            let _permit = permit;
            match child.wait().await {
                Ok(status) => Ok(status.code().unwrap_or(255)),
                // The crate's error for status 127.
                Err(openssh::Error::Remote(_)) => Ok(127),
                Err(error) => Err(failure(&master, error).await),
            }
        };
        Ok(Channel {
            stdin: Input::Pipe(pipe),
            stdout: Box::new(stdout),
            stderr: Box::new(stderr),
            status: Box::pin(status),
        })
    }
}

#[async_trait]
impl Transport for Connection {
    async fn open(&self, command_line: String) -> Result<Channel, SshCause> {
        let Some(line) = line_for_waiting(&command_line) else {
            return self.opener.clone().open(command_line).await;
        };
        let mut channel = self.any_session().await?;
        // A shell that has ended already reports the reason on its outputs.
        let _ended = channel.stdin.write_all(line.as_bytes()).await;
        Ok(channel)
    }

    fn prewarm(&self, sessions: usize) {
        let opened = (0..sessions).map(|_| spawn(self.opener.clone().open(waiting())));
        self.spares().extend(opened);
    }
}

async fn failure(master: &Master, error: openssh::Error) -> SshCause {
    let reason = std::error::Error::source(&error).map(|source| format!(": {source}"));
    let detail = format!("{error}{}", reason.unwrap_or_default());
    // These are the words of ssh's master process: its protocol has no code for this failure.
    if detail.contains("Session open refused") {
        return SshCause::SessionRefused;
    }
    match error {
        openssh::Error::Disconnected => master.disconnected().await,
        _ if !master.stays_alive().await => master.disconnected().await,
        openssh::Error::RemoteProcessTerminated => {
            SshCause::Other { detail: "the host ended the session's shell".to_owned() }
        }
        openssh::Error::ChildIo(error) => lost(error),
        _ => SshCause::Other { detail },
    }
}

/// A running master process. Dropping it ends the process and every session.
struct Master {
    child: Mutex<Child>,
    socket: PathBuf,
    stderr: Arc<Mutex<Vec<u8>>>,
    collector: Mutex<Option<JoinHandle<()>>>,
}

impl Master {
    /// Connects and waits until sessions can be opened.
    async fn start(target: &SshTarget) -> Result<Self, SshCause> {
        let started = Self::launch(target).await?;
        // ssh gets a moment more, because its own error says which host has stalled.
        match timeout(target.login_timeout + EXIT_TIMEOUT, started.wait_for_socket()).await {
            Ok(true) => Ok(started),
            Ok(false) => Err(connect_failure(target, &started.collected_stderr().await).await),
            Err(_) => Err(SshCause::LoginTimeout { after: target.login_timeout }),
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
        let stderr = Arc::new(Mutex::new(Vec::new()));
        let collector = child.stderr.take().map(|pipe| {
            let pipe = Receiver::from_owned_fd(OwnedFd::from(pipe));
            spawn(collect_stderr(pipe, Arc::clone(&stderr)))
        });
        let (child, collector) = (Mutex::new(child), Mutex::new(collector));
        Ok(Self { child, socket, stderr, collector })
    }

    fn socket(&self) -> &Path {
        &self.socket
    }

    fn is_alive(&self) -> bool {
        matches!(lock(&self.child).try_wait(), Ok(None))
    }

    /// Whether the process runs and keeps running: when a connection breaks, its sessions end a moment before
    /// the process does.
    async fn stays_alive(&self) -> bool {
        let has_exited = || std::future::ready(if self.is_alive() { None } else { Some(()) });
        retry_until(EXIT_TIMEOUT, POLL_INTERVAL, has_exited).await.is_none()
    }

    async fn disconnected(&self) -> SshCause {
        SshCause::Disconnected { detail: detail_of(&self.collected_stderr().await) }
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
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn collected_stderr(&self) -> String {
        let collector = lock(&self.collector).take();
        if let (Some(collector), false) = (collector, self.is_alive()) {
            let _too_late = timeout(EXIT_TIMEOUT, collector).await;
        }
        String::from_utf8_lossy(&lock(&self.stderr)).into_owned()
    }
}

/// Finds the cause from the output of an `ssh` that ended before it was connected.
async fn connect_failure(target: &SshTarget, stderr: &str) -> SshCause {
    let mut jumps: Vec<String> = target.via.iter().map(ToString::to_string).collect();
    if jumps.is_empty() && names_the_pipe(stderr) {
        jumps = configured_jumps(target).await;
    }
    let attempt = SshAttempt { jumps, connect_timeout: target.stall_timeout() };
    match classify(stderr, &attempt) {
        // A key that was not offered is the more likely cause.
        cause if cause.is_refusal() && target.secret_key.is_none() => {
            fault_of_key(target).await.unwrap_or(cause)
        }
        cause => cause,
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        let mut child = lock(&self.child);
        let _ended_before = child.kill();
        // After SIGKILL, this only waits for the kernel.
        let _reaped = child.wait();
        let _never_made = fs::remove_file(&self.socket);
    }
}

async fn collect_stderr(pipe: std::io::Result<Receiver>, stderr: Arc<Mutex<Vec<u8>>>) {
    let Ok(mut pipe) = pipe else { return };
    let mut buffer = [0u8; 1024];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        let mut stderr = lock(&stderr);
        stderr.extend_from_slice(&buffer[..length]);
        let surplus = stderr.len().saturating_sub(STDERR_BYTES_MAX);
        stderr.drain(..surplus);
    }
}

/// Longest path of the folder: a Unix socket's path has at most 107 bytes (Linux; 103 elsewhere), ssh
/// temporarily adds 17, and our names have at most 32.
const FOLDER_LENGTH_MAX: usize = 50;

pub(crate) fn new_socket_path() -> Result<PathBuf, SshCause> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    static SWEEP: Once = Once::new();
    let folder = folder_for(std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from));
    prepare(&folder)?;
    SWEEP.call_once(|| sweep(&folder));
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    Ok(folder.join(format!("{}-{number}", std::process::id())))
}

/// Removes the folder, unless a running process has a socket there.
pub fn remove_unused() {
    let folder = folder_for(std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from));
    if folder.is_dir() && prepare(&folder).is_ok() {
        sweep(&folder);
        let _others_may_use_it = fs::remove_dir(&folder);
    }
}

fn folder_for(runtime: Option<PathBuf>) -> PathBuf {
    let user = rustix::process::geteuid().as_raw();
    runtime
        .map(|runtime| runtime.join("raptor"))
        .filter(|folder| folder.is_absolute() && folder.as_os_str().len() <= FOLDER_LENGTH_MAX)
        // `sudo` and `su` may keep another user's variable. That user could not use a folder that we create
        // there.
        .filter(|folder| {
            let runtime = folder.parent().and_then(|runtime| fs::metadata(runtime).ok());
            runtime.is_some_and(|runtime| runtime.is_dir() && runtime.uid() == user)
        })
        .unwrap_or_else(|| {
            // The agent's sandbox cannot write there, and has a `/tmp` of its own.
            let may_write_run =
                user == 0 && rustix::fs::access("/run", rustix::fs::Access::WRITE_OK).is_ok();
            folder_in(Path::new(if may_write_run { "/run" } else { "/tmp" }), user)
        })
}

/// The folder of `user` in one that all users share. If another has taken its name, it gets a random end.
fn folder_in(shared: &Path, user: u32) -> PathBuf {
    let usual = shared.join(format!("raptor-{user}"));
    let owner =
        |path: &Path| fs::symlink_metadata(path).ok().map(|found| (found.uid(), found.is_dir()));
    if owner(&usual).is_none_or(|found| found == (user, true)) {
        return usual;
    }
    let prefix = format!("raptor-{user}-");
    let mut entries = fs::read_dir(shared).into_iter().flatten().flatten();
    let earlier = entries.find(|entry| {
        entry.file_name().to_string_lossy().starts_with(&prefix)
            && owner(&entry.path()) == Some((user, true))
    });
    let random =
        || shared.join(format!("{prefix}{:x}", clock::random().map_or(0, u64::from_le_bytes)));
    earlier.map_or_else(random, |entry| entry.path())
}

/// Creates the folder, or checks that the existing one is private to this user.
fn prepare(folder: &Path) -> Result<(), SshCause> {
    let refuse = |detail: String| SshCause::ControlFolder { folder: folder.to_path_buf(), detail };
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(refuse(error.to_string()));
        }
        _ => {}
    }
    let metadata = fs::symlink_metadata(folder).map_err(|error| refuse(error.to_string()))?;
    if !metadata.is_dir() {
        return Err(refuse("it is not a folder".to_owned()));
    }
    if metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(refuse("it belongs to another user".to_owned()));
    }
    if metadata.mode() & 0o077 != 0 {
        return Err(refuse("other users have access to it".to_owned()));
    }
    Ok(())
}

/// Removes the sockets of killed processes.
fn sweep(folder: &Path) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.split_once('-')?.0.parse::<i32>().ok());
        let gone = owner.and_then(rustix::process::Pid::from_raw).is_some_and(|owner| {
            rustix::process::test_kill_process(owner) == Err(rustix::io::Errno::SRCH)
        });
        if gone {
            let _others_may_have = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn control_socket_path_is_short_and_its_folder_private() {
        let long = PathBuf::from("/tmp").join("x".repeat(60));
        assert!(folder_for(Some(long)).as_os_str().len() <= FOLDER_LENGTH_MAX);
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join("raptor");
        prepare(&own).unwrap();
        assert_eq!(fs::metadata(&own).unwrap().mode() & 0o777, 0o700);
        prepare(&own).unwrap();
    }

    #[test]
    fn control_folder_gets_another_name_if_its_own_is_taken() {
        let shared = tempfile::tempdir().unwrap();
        let (shared, user) = (shared.path(), rustix::process::geteuid().as_raw());
        let taken = shared.join(format!("raptor-{}", user + 1));
        fs::create_dir(&taken).unwrap();
        assert_ne!(folder_in(shared, user + 1), taken);
        std::os::unix::fs::symlink(&taken, folder_in(shared, user)).unwrap();
        let folder = folder_in(shared, user);
        prepare(&folder).unwrap();
        assert_eq!(folder_in(shared, user), folder);
    }

    #[test]
    fn other_users_cannot_take_the_control_folder_of_root() {
        let is_root = rustix::process::geteuid().is_root();
        assert_eq!(folder_for(None).starts_with("/run"), is_root && cfg!(target_os = "linux"));
    }

    #[test]
    fn control_folder_that_is_shared_or_a_symlink_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let open = folder.path().join("open");
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, fs::Permissions::from_mode(0o755)).unwrap();
        let text = prepare(&open).unwrap_err().to_string();
        assert!(text.contains("other users have access to it"), "{text}");
        let link = folder.path().join("link");
        std::os::unix::fs::symlink(folder.path(), &link).unwrap();
        assert!(prepare(&link).unwrap_err().to_string().contains("not a folder"));
    }

    #[test]
    fn only_control_sockets_of_dead_processes_are_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join(format!("{}-0", std::process::id()));
        let dead = folder.path().join(format!("{}-0", i32::MAX));
        let other = folder.path().join("notes");
        for file in [&own, &dead, &other] {
            fs::write(file, "").unwrap();
        }
        sweep(folder.path());
        assert!(own.exists() && other.exists() && !dead.exists());
    }
}
