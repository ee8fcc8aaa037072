//! Implements [`Host`](crate::ssh::Host) with the system's `ssh`, so that the user's configuration,
//! keys, ssh-agent and jump hosts apply. One master process keeps the connection open for all
//! sessions.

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
use crate::ssh::host::{self, Channel, SessionInput, Transport};
use crate::ssh::keys::{locked_key_error, previously_unlocked, unlock};
use crate::ssh::known_hosts::{KnownHosts, configured_jumps, jumps_to_record, known_keys};
use crate::ssh::parent_death::spawn_tied;
use crate::ssh::session::stream_error;
use crate::ssh::session_runner::{
    SessionHost, SessionLimit, SessionRunner, acquire_handshake_permit,
};
use crate::ssh::shell::{spare_session_command, spare_session_input};
use crate::ssh::stderr_parser::{SshAttempt, classify, mentions_proxy_pipe, summarise_stderr};
use crate::ssh::target::SshTarget;

/// How often a connection is retried if sshd drops it before the login.
const RETRIES_MAX: u32 = 5;

/// The longest pause before the first retry. It grows by the same amount for each further retry.
const RETRY_PAUSE_STEP: Duration = Duration::from_millis(800);

const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// How long to wait for the last output of a process that has exited.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

const STDERR_BYTES_MAX: usize = 16 * 1024;

/// An open SSH connection to a host. Dropping it and its streams closes the connection and
/// terminates its commands.
pub struct OpenSshHost {
    target: SshTarget,
    /// The destination as `[USER@]HOST[:PORT]`, under which its sudo password is kept.
    login: String,
    connection: Connection,
}

impl OpenSshHost {
    /// Connects and logs in to `target`. Waits if too many handshakes are in progress, and asks for
    /// a key's passphrase if that is needed and allowed.
    ///
    /// # Errors
    ///
    /// Fails if the host is unreachable, if its host key is not accepted, or if it rejects the
    /// login.
    pub async fn connect(mut target: SshTarget) -> Result<Self, HostError> {
        if target.secret_key.is_none() {
            target.secret_key = previously_unlocked(target.identity_file.as_deref()).await;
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
                _ if cause.is_jump_host_key_unknown() && target.via.is_empty() => {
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

    /// Returns the host's keys from raptor's and the user's `known_hosts` files, each as
    /// `TYPE BASE64`. The list is empty if a certificate authority verifies the host.
    pub async fn host_keys(&self) -> Vec<String> {
        known_keys(&self.target).await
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

    async fn test_new_connection(&self) -> Result<(), HostError> {
        Self::connect(self.target.clone()).await.map(drop)
    }
}

/// Returns the pause before the next connection attempt. It is random, because other connections
/// were dropped at the same moment.
fn retry_pause(retries: u32) -> Duration {
    let mut random = [0u8; 1];
    // If this fails, all connections merely wait equally long.
    let _ = getrandom::fill(&mut random);
    (RETRY_PAUSE_STEP * retries).mul_f64(0.25 + 0.75 * f64::from(random[0]) / 255.0)
}

/// A session that was opened in advance. It may still be opening.
type SpareSession = JoinHandle<Result<Channel, SshCause>>;

/// An SSH master process, and the sessions that were opened on it in advance. Dropping it closes
/// those sessions.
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
            [] => known.create_if_missing(),
            keys => known.set(&target.known_hosts_name(), keys),
        };
        prepared
            .map_err(|source| SshCause::LocalFile { path: target.known_hosts.clone(), source })?;

        let master = start_master(target).await.map_err(|cause| match cause {
            // raptor has just written the conflicting line itself, so advising the user to remove
            // it would not help.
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

    /// Returns an SSH session that is waiting to be sent a command line. It takes a session that
    /// was opened in advance if there is one, and opens a new session otherwise.
    async fn any_session(&self) -> Result<Channel, SshCause> {
        let spare = self.spares().pop();
        if let Some(spare) = spare
            && let Ok(Ok(channel)) = spare.await
        {
            return Ok(channel);
        }
        self.opener.clone().open(spare_session_command()).await
    }

    fn spares(&self) -> MutexGuard<'_, Vec<SpareSession>> {
        lock(&self.spares)
    }
}

/// Starts a master process for `target`. Retries if a busy host drops the connection, and once with
/// a longer timeout if the host seems slow.
async fn start_master(target: &SshTarget) -> Result<MasterProcess, SshCause> {
    let mut target = target.clone();
    let mut retries = 0;
    loop {
        let permit = acquire_handshake_permit(&target.via).await;
        match MasterProcess::start(&target).await {
            // ssh has one timeout for a host that is off and for a slow one, so only its error
            // tells them apart.
            Err(cause)
                if cause.may_be_slow_login() && target.stall_timeout() < target.login_timeout =>
            {
                target.is_slow = true;
                continue;
            }
            Err(cause) if cause.is_temporary() && retries < RETRIES_MAX => retries += 1,
            started => return started,
        }
        drop(permit);
        target.is_verbose = true;
        sleep(retry_pause(retries)).await;
    }
}

/// A handle for opening sessions on one master process.
#[derive(Clone)]
struct SessionFactory {
    /// The client for the master's control socket. It has no connection of its own.
    session: Arc<Session>,
    sessions: SessionLimit,
    master: Arc<MasterProcess>,
    target: Arc<SshTarget>,
}

impl SessionFactory {
    fn new(master: MasterProcess, target: Arc<SshTarget>) -> Self {
        let socket: Box<Path> = master.socket().into();
        let session = Arc::new(Session::resume_mux(socket, None));
        Self { session, sessions: SessionLimit::new(), master: Arc::new(master), target }
    }

    /// Opens a session. If the host allows no more sessions on this connection, opens it on a new
    /// connection.
    async fn open(self, command_line: String) -> Result<Channel, SshCause> {
        let target = Arc::clone(&self.target);
        match self.open_on_this_connection(command_line.clone()).await {
            Err(SshCause::SessionRefused) => {
                let further = Self::new(start_master(&target).await?, target);
                further.open_on_this_connection(command_line).await
            }
            opened => opened,
        }
    }

    async fn open_on_this_connection(self, command_line: String) -> Result<Channel, SshCause> {
        let permit = self.sessions.acquire().await;
        let (pipe, reader) = host::input_pipe().map_err(stream_error)?;

        let mut command = Arc::clone(&self.session).arc_raw_command(command_line);
        command
            .stdin(openssh::Stdio::from(reader))
            .stdout(openssh::Stdio::piped())
            .stderr(openssh::Stdio::piped());
        let mut child = match command.spawn().await {
            Ok(child) => child,
            Err(error) => return Err(session_failure(&self.master, error).await),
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
                // The `openssh` crate reports status 127 as this error.
                Err(openssh::Error::Remote(_)) => Ok(127),
                Err(error) => Err(session_failure(&master, error).await),
            }
        };
        Ok(Channel {
            stdin: SessionInput::Pipe(pipe),
            stdout: Box::new(stdout),
            stderr: Box::new(stderr),
            status: Box::pin(status),
        })
    }
}

#[async_trait]
impl Transport for Connection {
    async fn open(&self, command_line: String) -> Result<Channel, SshCause> {
        let Some(line) = spare_session_input(&command_line) else {
            return self.opener.clone().open(command_line).await;
        };
        let mut channel = self.any_session().await?;
        // Ignore errors, because a shell that has already exited reports the reason on its outputs.
        let _ = channel.stdin.write_all(line.as_bytes()).await;
        Ok(channel)
    }

    fn prewarm(&self, sessions: usize) {
        let opened =
            (0..sessions).map(|_| spawn(self.opener.clone().open(spare_session_command())));
        self.spares().extend(opened);
    }
}

/// Converts the `error` of a session into its cause, and checks whether the whole connection is
/// lost.
async fn session_failure(master: &MasterProcess, error: openssh::Error) -> SshCause {
    let reason = std::error::Error::source(&error).map(|source| format!(": {source}"));
    let detail = format!("{error}{}", reason.unwrap_or_default());
    // Match the message of ssh's master process, because its protocol has no code for this failure.
    if detail.contains("Session open refused") {
        return SshCause::SessionRefused;
    }
    match error {
        openssh::Error::Disconnected => master.disconnected().await,
        _ if !master.stays_alive().await => master.disconnected().await,
        openssh::Error::RemoteProcessTerminated => {
            SshCause::Other { detail: "the host closed the session's shell".to_owned() }
        }
        openssh::Error::ChildIo(error) => stream_error(error),
        _ => SshCause::Other { detail },
    }
}

/// A running `ssh -M` process. Dropping it kills the process and all its sessions.
struct MasterProcess {
    child: Mutex<Child>,
    socket: PathBuf,
    stderr: Arc<Mutex<Vec<u8>>>,
    /// The task that copies the process's error output into `stderr`.
    collector: Mutex<Option<JoinHandle<()>>>,
}

impl MasterProcess {
    /// Connects and waits until sessions can be opened.
    async fn start(target: &SshTarget) -> Result<Self, SshCause> {
        let started = Self::launch(target).await?;
        // Wait a little longer than ssh's own timeout, because its error says which host has
        // stalled.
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
        Ok(Self { child: Mutex::new(child), socket, stderr, collector: Mutex::new(collector) })
    }

    fn socket(&self) -> &Path {
        &self.socket
    }

    fn is_alive(&self) -> bool {
        matches!(lock(&self.child).try_wait(), Ok(None))
    }

    /// Returns whether the process is still running after a short wait. When a connection breaks,
    /// its sessions fail a moment before the process exits.
    async fn stays_alive(&self) -> bool {
        let has_exited = || std::future::ready(if self.is_alive() { None } else { Some(()) });
        retry_until(EXIT_TIMEOUT, POLL_INTERVAL, has_exited).await.is_none()
    }

    async fn disconnected(&self) -> SshCause {
        SshCause::Disconnected { detail: summarise_stderr(&self.collected_stderr().await) }
    }

    /// Waits until the control socket exists. Returns `false` if the process exits first.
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
        if !self.is_alive()
            && let Some(collector) = collector
        {
            let _ = timeout(EXIT_TIMEOUT, collector).await;
        }
        String::from_utf8_lossy(&lock(&self.stderr)).into_owned()
    }
}

/// Determines the cause from the error output of an `ssh` that exited before it was connected.
async fn connect_failure(target: &SshTarget, stderr: &str) -> SshCause {
    let mut jumps: Vec<String> = target.via.iter().map(ToString::to_string).collect();
    if jumps.is_empty() && mentions_proxy_pipe(stderr) {
        jumps = configured_jumps(target).await;
    }
    let attempt = SshAttempt { jumps, connect_timeout: target.stall_timeout() };
    match classify(stderr, &attempt) {
        // A locked key that ssh could not offer is the more likely cause.
        cause if cause.is_key_rejected() && target.secret_key.is_none() => {
            locked_key_error(target).await.unwrap_or(cause)
        }
        cause => cause,
    }
}

impl Drop for MasterProcess {
    fn drop(&mut self) {
        let mut child = lock(&self.child);
        let _ = child.kill();
        // After SIGKILL, this only waits for the kernel.
        let _ = child.wait();
        let _ = fs::remove_file(&self.socket);
    }
}

/// Copies the error output of `ssh` into `stderr`, and keeps only its end.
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

/// The maximum length of the control directory's path, in bytes. A Unix socket's path has at most
/// 107 bytes on Linux and 103 elsewhere. ssh temporarily adds 17 bytes, and the socket's name has
/// at most 32.
const DIRECTORY_LENGTH_MAX: usize = 50;

/// Returns an unused path in the private directory for control sockets, and creates that directory
/// if necessary.
pub(crate) fn new_socket_path() -> Result<PathBuf, SshCause> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    static CLEANUP: Once = Once::new();
    let directory = control_directory(std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from));
    prepare(&directory)?;
    CLEANUP.call_once(|| remove_stale_sockets(&directory));
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    Ok(directory.join(format!("{}-{number}", std::process::id())))
}

/// Removes the directory for SSH control sockets, unless a running process has a socket there.
pub fn remove_unused_control_directory() {
    let directory = control_directory(std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from));
    if directory.is_dir() && prepare(&directory).is_ok() {
        remove_stale_sockets(&directory);
        let _ = fs::remove_dir(&directory);
    }
}

/// Returns the directory for control sockets: below the user's `runtime` directory if that is
/// usable, or else below `/run` or `/tmp`.
fn control_directory(runtime: Option<PathBuf>) -> PathBuf {
    let user = rustix::process::geteuid().as_raw();
    if let Some(runtime) = runtime {
        let directory = runtime.join("raptor");
        // `sudo` and `su` may keep another user's variable. That user could not use a directory
        // that this process creates there.
        let is_own = || {
            fs::metadata(&runtime).is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
        };
        if directory.is_absolute()
            && directory.as_os_str().len() <= DIRECTORY_LENGTH_MAX
            && is_own()
        {
            return directory;
        }
    }

    // The agent's sandbox cannot write to `/run`, but has a private `/tmp`.
    let may_write_run =
        user == 0 && rustix::fs::access("/run", rustix::fs::Access::WRITE_OK).is_ok();
    control_directory_in(Path::new(if may_write_run { "/run" } else { "/tmp" }), user)
}

/// Returns the control directory of `user` within a directory that all users share. If someone else
/// has taken the usual name, a name with a random suffix is used.
fn control_directory_in(shared: &Path, user: u32) -> PathBuf {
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
    let random = || {
        shared.join(format!("{prefix}{:x}", clock::random_bytes().map_or(0, u64::from_le_bytes)))
    };
    earlier.map_or_else(random, |entry| entry.path())
}

/// Creates the control directory, or checks that the existing one is private to this user.
fn prepare(directory: &Path) -> Result<(), SshCause> {
    let reject =
        |detail: String| SshCause::ControlDirectory { directory: directory.to_path_buf(), detail };
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(reject(error.to_string()));
        }
        _ => {}
    }

    let metadata = fs::symlink_metadata(directory).map_err(|error| reject(error.to_string()))?;
    if !metadata.is_dir() {
        return Err(reject("it is not a directory".to_owned()));
    }
    if metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(reject("it belongs to another user".to_owned()));
    }
    if metadata.mode() & 0o077 != 0 {
        return Err(reject("other users have access to it".to_owned()));
    }
    Ok(())
}

/// Removes the control sockets of processes that no longer exist.
fn remove_stale_sockets(directory: &Path) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.split_once('-')?.0.parse::<i32>().ok());
        if owner.is_some_and(raptor_sys::process::is_gone) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn control_socket_path_is_short_and_its_directory_private() {
        let long = PathBuf::from("/tmp").join("x".repeat(60));
        assert!(control_directory(Some(long)).as_os_str().len() <= DIRECTORY_LENGTH_MAX);
        let directory = tempfile::tempdir().unwrap();
        let own = directory.path().join("raptor");
        prepare(&own).unwrap();
        assert_eq!(fs::metadata(&own).unwrap().mode() & 0o777, 0o700);
        prepare(&own).unwrap();
    }

    #[test]
    fn control_directory_gets_another_name_if_its_own_is_taken() {
        let shared = tempfile::tempdir().unwrap();
        let shared = shared.path();
        let user = rustix::process::geteuid().as_raw();
        let taken = shared.join(format!("raptor-{}", user + 1));
        fs::create_dir(&taken).unwrap();
        assert_ne!(control_directory_in(shared, user + 1), taken);
        std::os::unix::fs::symlink(&taken, control_directory_in(shared, user)).unwrap();
        let directory = control_directory_in(shared, user);
        prepare(&directory).unwrap();
        assert_eq!(control_directory_in(shared, user), directory);
    }

    #[test]
    fn other_users_cannot_take_the_control_directory_of_root() {
        let is_root = rustix::process::geteuid().is_root();
        assert_eq!(
            control_directory(None).starts_with("/run"),
            is_root && cfg!(target_os = "linux")
        );
    }

    #[test]
    fn control_directory_that_is_shared_or_a_symlink_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let open = directory.path().join("open");
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, fs::Permissions::from_mode(0o755)).unwrap();
        let text = prepare(&open).unwrap_err().to_string();
        assert!(text.contains("other users have access to it"), "{text}");
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(directory.path(), &link).unwrap();
        assert!(prepare(&link).unwrap_err().to_string().contains("not a directory"));
    }

    #[test]
    fn only_control_sockets_of_dead_processes_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let own = directory.path().join(format!("{}-0", std::process::id()));
        let dead = directory.path().join(format!("{}-0", i32::MAX));
        let other = directory.path().join("notes");
        for file in [&own, &dead, &other] {
            fs::write(file, "").unwrap();
        }
        remove_stale_sockets(directory.path());
        assert!(own.exists() && other.exists() && !dead.exists());
    }
}
