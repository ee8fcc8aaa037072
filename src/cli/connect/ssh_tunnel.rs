//! A unix socket on this machine that leads to an agent on another machine, over SSH.
//!
//! The API client can only use sockets. This module opens a temporary one in a private folder. Each
//! connection to it goes to a session of `raptor agent connect` on the other machine.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use futures_util::future::BoxFuture;
use raptor_api::error::chain;
use raptor_machines::config::Home;
use raptor_machines::executor::spawned_key_file;
use raptor_machines::ssh::{Host, HostError, InstallPaths, OpenSshHost, SshCause, SshTarget};
use raptor_model::{RequestId, SshDestination};
use raptor_sys::files::SocketPath;
use raptor_sys::sync::lock;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::cli::connect::contexts::Context;
use crate::cli::connect::endpoint::SshEndpoint;
use crate::cli::connect::endpoint_cache;
use crate::cli::connect::failure::FailureCause;
use crate::cli::global_options::GlobalOptions;
use crate::cli::{configuration, private_folder};

/// Parallel sessions on one SSH connection: `sshd` refuses the 11th (`MaxSessions`).
const SESSIONS_MAX: usize = 8;

/// A byte stream in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<Any: AsyncRead + AsyncWrite + Send + Unpin> Stream for Any {}

/// Opens sessions to the socket of a remote agent.
pub trait SessionOpener: Send + Sync {
    /// The name by which the user knows the machine, if any.
    fn machine(&self) -> Option<&str> {
        None
    }

    /// Opens a session. The error names the machine and the cause.
    fn open(&self) -> BoxFuture<'_, Result<Box<dyn Stream>, String>>;
}

/// Logs in to a machine. Returns the host, and whether root commands need sudo there.
///
/// # Errors
/// The reason, as text for people.
pub async fn host(
    globals: &GlobalOptions,
    way: &SshEndpoint,
) -> Result<(Arc<dyn Host>, bool), String> {
    let logged_in = log_in(globals, target(globals, way), None).await;
    logged_in.map_err(|unreached| unreached.why)
}

fn target(globals: &GlobalOptions, way: &SshEndpoint) -> SshTarget {
    let mut target = SshTarget::new(way.destination.clone(), globals.known_hosts());
    target.via = way.via.as_ref().map(|via| via.hosts().to_vec()).unwrap_or_default();
    target.identity_file.clone_from(&way.identity_file);
    target
}

async fn log_in(
    globals: &GlobalOptions,
    mut target: SshTarget,
    members: Option<&Context>,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    let config = configuration::loaded(globals, None).map_err(|error| error.render(false))?;
    let ssh = config.config.ssh;
    target.connect_timeout = ssh.connect_timeout();
    if target.identity_file.is_none() {
        target.identity_file = ssh.identity_file;
    }
    target.config_file = ssh.config_file;
    target.options =
        ssh.options.iter().map(|(option, value)| format!("{option}={value}")).collect();
    target.sudo_password.clone_from(&globals.sudo_password);
    let sudo = !target.destination.is_root();
    let mut host = OpenSshHost::connect(target.clone()).await;
    // The address may belong to another member in the meantime. Then its key is known, too.
    let is_another = |error: &HostError| {
        matches!(error.cause, SshCause::HostKeyChanged { .. } | SshCause::HostKeyNotRecorded)
    };
    if host.as_ref().is_err_and(is_another)
        && let Some(keys) =
            members.and_then(|context| endpoint_cache::member_keys(globals, context))
    {
        target.host_key_alias = Some(keys.name);
        target.host_keys = keys.keys;
        host = OpenSshHost::connect(target).await.or(host);
    }
    Ok((Arc::new(host?), sudo))
}

/// Opens sessions over an existing login.
pub struct SshTunnel {
    pub host: Arc<dyn Host>,
    /// True if the agent runs as root and the login is not root's.
    pub sudo: bool,
}

impl SessionOpener for SshTunnel {
    fn machine(&self) -> Option<&str> {
        Some(self.host.name())
    }

    fn open(&self) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        Box::pin(async {
            let argv = InstallPaths::default().agent_command("connect", self.sudo).argv;
            let stream = self.host.bridge(argv, self.sudo).await;
            let stream = stream.map_err(|error| describe(&error.cause, self.host.name()))?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

/// The cause and what helps. The caller names the machine.
fn describe(cause: &SshCause, machine: &str) -> String {
    let (why, hint) = (chain(cause), cause.hint(machine));
    if hint.is_empty() { why } else { format!("{why}; {hint}") }
}

/// Why a session failed.
#[derive(Debug, Clone)]
struct TunnelError {
    why: String,
    is_lasting: bool,
}

impl From<String> for TunnelError {
    fn from(why: String) -> Self {
        Self { why, is_lasting: false }
    }
}

/// The temporary socket. It closes when this value is dropped.
pub struct TunnelListener {
    /// The folder of the socket.
    _folder: TempDir,
    socket: PathBuf,
    failure: Arc<Mutex<Option<TunnelError>>>,
    task: tokio::task::JoinHandle<()>,
}

impl fmt::Debug for TunnelListener {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("TunnelListener")
            .field("socket", &self.socket)
            .finish_non_exhaustive()
    }
}

impl TunnelListener {
    /// Logs in and opens the socket. If the machine shows the host key of one of the `members`, it is
    /// that member, whichever key its address had before.
    ///
    /// # Errors
    /// The reason, as text for people: the login failed, or no temporary folder can be created.
    pub async fn open(
        globals: &GlobalOptions,
        way: &SshEndpoint,
        members: Option<&Context>,
    ) -> Result<Self, FailureCause> {
        let (host, sudo) = log_in(globals, target(globals, way), members).await?;
        Self::over(SshTunnel { host, sudo })
    }

    /// Like [`TunnelListener::open`], for a machine that a driver created for the machine request
    /// `request_id`.
    ///
    /// # Errors
    /// Like [`TunnelListener::open`].
    pub async fn open_spawned(
        globals: &GlobalOptions,
        request_id: RequestId,
        destination: &SshDestination,
        members: Option<&Context>,
    ) -> Result<Self, FailureCause> {
        let mut target = SshTarget::new(destination.clone(), globals.known_hosts());
        target.host_key_alias = Some(request_id.to_string());
        target.identity_file = Some(spawned_key_file(&Home::new(&globals.home)));
        let (host, sudo) = log_in(globals, target, members).await?;
        Self::over(SshTunnel { host, sudo })
    }

    /// Opens the socket for an existing login.
    ///
    /// # Errors
    /// No temporary folder can be created.
    pub fn over(tunnel: SshTunnel) -> Result<Self, FailureCause> {
        let parent = runtime_folder();
        Self::listen(&parent, Box::new(tunnel)).map_err(|error| FailureCause {
            why: format!("cannot open a temporary socket in {}: {error}", parent.display()),
            hint: Some(
                "check that you can write to this folder and that its disk is not full".to_owned(),
            ),
        })
    }

    fn listen(parent: &Path, opener: Box<dyn SessionOpener>) -> io::Result<Self> {
        let folder = private_folder::create(parent)?;
        let socket = folder.path().join("agent.sock");
        let listener =
            SocketPath::new(&socket).and_then(|path| UnixListener::bind(path.as_path()))?;
        let failure = Arc::new(Mutex::new(None));
        let task = tokio::spawn(serve(listener, Arc::from(opener), failure.clone()));
        Ok(Self { _folder: folder, socket, failure, task })
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Why the last session could not be opened; the socket's own error does not say it.
    pub fn failure(&self) -> Option<String> {
        self.broken().map(|broken| broken.why)
    }

    /// The same, but only if another session would fail, too.
    pub fn lasting_failure(&self) -> Option<String> {
        self.broken().filter(|broken| broken.is_lasting).map(|broken| broken.why)
    }

    fn broken(&self) -> Option<TunnelError> {
        lock(&self.failure).clone()
    }
}

impl Drop for TunnelListener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The user's runtime folder, if there is one; the system removes it at logout.
fn runtime_folder() -> PathBuf {
    std::env::var_os("XDG_RUNTIME_DIR")
        .map(PathBuf::from)
        .filter(|path| path.is_dir())
        .unwrap_or_else(std::env::temp_dir)
}

async fn serve(
    listener: UnixListener,
    opener: Arc<dyn SessionOpener>,
    failure: Arc<Mutex<Option<TunnelError>>>,
) {
    let sessions = Arc::new(Semaphore::new(SESSIONS_MAX));
    while let Ok((stream, _)) = listener.accept().await {
        let Ok(permit) = sessions.clone().acquire_owned().await else {
            return;
        };
        let (opener, failure) = (opener.clone(), failure.clone());
        tokio::spawn(async move {
            if let Err(why) = join(stream, opener.as_ref()).await {
                *lock(&failure) = Some(why);
            }
            drop(permit);
        });
    }
}

async fn join(mut near: UnixStream, opener: &dyn SessionOpener) -> Result<(), TunnelError> {
    let mut far = opener.open().await?;
    // Either side may close first. If no agent was reached, the remote side reports it. Other errors are
    // reported by the request in progress.
    let ended = tokio::io::copy_bidirectional(&mut near, &mut far).await;
    let cause = ended.err().and_then(|error| error.downcast::<SshCause>().ok());
    let Some(cause) = cause else { return Ok(()) };
    let machine = opener.machine().unwrap_or("the machine");
    Err(TunnelError { why: describe(&cause, machine), is_lasting: cause.is_permanent() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use raptor_api::ApiClient;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    struct Echo;

    impl SessionOpener for Echo {
        fn open(&self) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
            let (near, far) = tokio::io::duplex(64);
            tokio::spawn(async move {
                let (mut reader, mut writer) = tokio::io::split(far);
                tokio::io::copy(&mut reader, &mut writer).await.unwrap();
                writer.shutdown().await.unwrap();
            });
            Box::pin(async { Ok(Box::new(near) as Box<dyn Stream>) })
        }
    }

    struct Dead;

    impl SessionOpener for Dead {
        fn open(&self) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
            Box::pin(async { Err("box: raptor is not there".to_owned()) })
        }
    }

    #[tokio::test]
    async fn each_connection_gets_a_session_and_the_socket_folder_is_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let listener = TunnelListener::listen(parent.path(), Box::new(Echo)).unwrap();
        let folder = listener.socket().parent().unwrap().to_owned();
        assert_eq!(std::fs::metadata(&folder).unwrap().permissions().mode() & 0o777, 0o700);
        for _ in 0..20 {
            let mut stream = UnixStream::connect(listener.socket()).await.unwrap();
            stream.write_all(b"hello").await.unwrap();
            stream.shutdown().await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            assert_eq!(answer, "hello");
        }
        drop(listener);
        assert!(!folder.exists());
    }

    #[tokio::test]
    async fn reason_of_a_failed_ssh_session_is_kept() {
        let parent = tempfile::tempdir().unwrap();
        let listener = TunnelListener::listen(parent.path(), Box::new(Dead)).unwrap();
        let mut stream = UnixStream::connect(listener.socket()).await.unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        assert_eq!(listener.failure().as_deref(), Some("box: raptor is not there"));
    }

    /// Answers HTTP requests with an empty list. The first answers wait until all sessions are in use.
    struct Busy(Arc<tokio::sync::Barrier>);

    impl SessionOpener for Busy {
        fn open(&self) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
            let (near, mut far) = tokio::io::duplex(4096);
            let taken = Arc::clone(&self.0);
            tokio::spawn(async move {
                let mut request = vec![0; 4096];
                while far.read(&mut request).await.is_ok_and(|length| length > 0) {
                    // After this time, no waiting session is left to count.
                    let _ = tokio::time::timeout(Duration::from_millis(100), taken.wait()).await;
                    let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]";
                    if far.write_all(answer).await.is_err() {
                        break;
                    }
                }
            });
            Box::pin(async { Ok(Box::new(near) as Box<dyn Stream>) })
        }
    }

    #[tokio::test]
    async fn requests_over_the_session_limit_wait_for_a_free_session() {
        let parent = tempfile::tempdir().unwrap();
        let taken = Arc::new(tokio::sync::Barrier::new(SESSIONS_MAX));
        let listener = TunnelListener::listen(parent.path(), Box::new(Busy(taken))).unwrap();
        let client = ApiClient::new(listener.socket()).unwrap();
        let requests = (0..2 * SESSIONS_MAX).map(|_| client.members());
        for answer in futures_util::future::join_all(requests).await {
            assert_eq!(answer.unwrap(), []);
        }
    }
}
