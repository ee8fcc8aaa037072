//! Forwards a Unix socket on this host to the agent of another machine, over SSH.
//!
//! The socket is temporary, and is in a private directory. Each connection to it becomes a session
//! of `raptor agent connect` on the other machine. The API client's connection pool is therefore a
//! pool of SSH sessions.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use raptor_api::error::format_error_chain;
use raptor_api::{ApiClient, ClientError, Duplex};
use raptor_sys::files::SocketPath;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tempfile::TempDir;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::ssh::host::BoxedStream;
use crate::ssh::{Host, SshCause};

/// The maximum number of parallel sessions on one SSH connection. By default, sshd rejects the 11th
/// (`MaxSessions`).
const SESSIONS_MAX: usize = 8;

/// A temporary Unix socket that leads to a remote agent over SSH. The socket closes when this value
/// and all its clients are dropped.
pub struct SshTunnel {
    _directory: TempDir,
    socket: PathBuf,
    /// The error of the last session that failed.
    failure: Arc<Mutex<Option<SessionError>>>,
    task: tokio::task::JoinHandle<()>,
    /// How long the first session took to start.
    session_delay: Duration,
}

/// The error when the local socket of an [`SshTunnel`] cannot be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot open a temporary socket in {}: {cause}", parent.display())]
pub struct TunnelError {
    parent: PathBuf,
    cause: io::Error,
}

impl TunnelError {
    /// The advice to show to the user together with this error.
    pub const HINT: &str =
        "check that you can write to this directory and that its disk is not full";
}

/// The reason why an SSH session did not reach the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionError {
    /// The cause, followed by advice for the user. The caller adds the machine's name.
    pub why: String,
    /// Whether the machine's shell could not find the raptor binary.
    pub is_binary_missing: bool,
    /// Whether sudo needs a password, or has rejected the given one.
    pub needs_sudo_password: bool,
    /// Whether every other session would fail too.
    is_permanent: bool,
}

impl SessionError {
    fn new(cause: &SshCause, machine: &str) -> Self {
        let why = format_error_chain(cause);
        let hint = cause.hint(machine);
        Self {
            why: if hint.is_empty() { why } else { format!("{why}; {hint}") },
            // POSIX shells exit with status 127 for a command that does not exist.
            is_binary_missing: matches!(cause, SshCause::CommandFailed { status: 127, .. }),
            needs_sudo_password: cause.needs_sudo_password(),
            is_permanent: cause.is_permanent(),
        }
    }
}

impl SshTunnel {
    /// Opens a tunnel to the agent of a connected `host`. Set `sudo` if the agent runs as root and
    /// the login user is not root.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be created. A failed session is reported by
    /// [`Self::last_failure`] instead.
    pub async fn open(host: Arc<dyn Host>, sudo: bool) -> Result<Arc<Self>, TunnelError> {
        // The first session starts here, where no request's timeout limits a slow shell or a
        // password prompt.
        let started_at = Instant::now();
        let first = Mutex::new(Some(host.connect_to_agent(sudo).await));

        let parent = runtime_directory();
        let tunnel = Self::listen(&parent, Box::new(HostSessionOpener { host, sudo, first }));
        let mut tunnel = tunnel.map_err(|cause| TunnelError { parent, cause })?;
        tunnel.session_delay = started_at.elapsed();
        Ok(Arc::new(tunnel))
    }

    fn listen(parent: &Path, opener: Box<dyn SessionOpener>) -> io::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("raptor-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let socket = directory.path().join("agent.sock");
        let listener =
            SocketPath::new(&socket).and_then(|path| UnixListener::bind(path.as_path()))?;
        let failure = Arc::new(Mutex::new(None));
        let task = spawn(serve(listener, Arc::from(opener), failure.clone()));
        Ok(Self { _directory: directory, socket, failure, task, session_delay: Duration::ZERO })
    }

    /// Returns an API client for the remote agent. The client keeps the tunnel open.
    ///
    /// # Errors
    ///
    /// Fails if no HTTP client can be built for the socket's path.
    pub fn client(self: &Arc<Self>) -> Result<ApiClient, ClientError> {
        // Any request may need a new session, and the time for that varies.
        ApiClient::with_tunnel(&self.socket, Arc::clone(self), self.session_delay * 2)
    }

    /// Returns the error of the last failed SSH session, or `None` if none has failed.
    ///
    /// A client sees only a closed connection, so it should call this for the cause. The error is
    /// stored before the connection closes.
    pub fn last_failure(&self) -> Option<SessionError> {
        lock(&self.failure).clone()
    }

    /// Returns the message of the last failed session, but only if every other session would fail
    /// too.
    pub(super) fn permanent_failure(&self) -> Option<String> {
        self.last_failure().filter(|failure| failure.is_permanent).map(|failure| failure.why)
    }
}

impl Drop for SshTunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Opens sessions to the socket of a remote agent.
#[async_trait]
trait SessionOpener: Send + Sync {
    /// Returns the name by which the user knows the machine.
    #[allow(clippy::unnecessary_literal_bound, reason = "other implementations borrow the name")]
    fn machine(&self) -> &str {
        "the machine"
    }

    async fn open(&self) -> Result<Box<dyn Duplex>, SshCause>;
}

/// A [`SessionOpener`] that uses an existing SSH connection.
struct HostSessionOpener {
    host: Arc<dyn Host>,
    sudo: bool,
    /// The session that was opened during the login. The first connection takes it instead of
    /// opening another.
    first: Mutex<Option<Result<BoxedStream, SshCause>>>,
}

#[async_trait]
impl SessionOpener for HostSessionOpener {
    fn machine(&self) -> &str {
        self.host.name()
    }

    async fn open(&self) -> Result<Box<dyn Duplex>, SshCause> {
        let first = lock(&self.first).take();
        let stream = match first {
            Some(first) => first?,
            None => self.host.connect_to_agent(self.sudo).await?,
        };
        Ok(Box::new(stream))
    }
}

/// Returns the user's runtime directory, which the system removes at logout, or else the temporary
/// directory.
fn runtime_directory() -> PathBuf {
    std::env::var_os("XDG_RUNTIME_DIR")
        .map(PathBuf::from)
        .filter(|path| path.is_dir())
        .unwrap_or_else(std::env::temp_dir)
}

/// Accepts connections on `listener`, and forwards each through its own session. Stores the last
/// error in `failure`.
async fn serve(
    listener: UnixListener,
    opener: Arc<dyn SessionOpener>,
    failure: Arc<Mutex<Option<SessionError>>>,
) {
    let sessions = Arc::new(Semaphore::new(SESSIONS_MAX));
    while let Ok((mut stream, _)) = listener.accept().await {
        let Ok(permit) = sessions.clone().acquire_owned().await else {
            return;
        };
        let opener = opener.clone();
        let failure = failure.clone();
        spawn(async move {
            if let Err(cause) = forward_connection(&mut stream, opener.as_ref()).await {
                *lock(&failure) = Some(SessionError::new(&cause, opener.machine()));
            }
            // Close the connection only now, because the client reads the failure as soon as it is
            // closed.
            drop((stream, permit));
        });
    }
}

/// Opens a session, and copies data between it and `local` until both sides have closed.
async fn forward_connection(
    local: &mut UnixStream,
    opener: &dyn SessionOpener,
) -> Result<(), SshCause> {
    let mut remote = opener.open().await?;
    // Either side may close first. If no agent was reached, the remote side reports it. Other
    // errors are reported by the request in progress.
    if let Err(error) = tokio::io::copy_bidirectional(local, &mut remote).await
        && let Ok(cause) = error.downcast::<SshCause>()
    {
        return Err(cause);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    struct Echo;

    #[async_trait]
    impl SessionOpener for Echo {
        async fn open(&self) -> Result<Box<dyn Duplex>, SshCause> {
            let (local, remote) = tokio::io::duplex(64);
            tokio::spawn(async move {
                let (mut reader, mut writer) = tokio::io::split(remote);
                tokio::io::copy(&mut reader, &mut writer).await.unwrap();
                writer.shutdown().await.unwrap();
            });
            Ok(Box::new(local))
        }
    }

    struct Dead;

    #[async_trait]
    impl SessionOpener for Dead {
        async fn open(&self) -> Result<Box<dyn Duplex>, SshCause> {
            Err(SshCause::CommandFailed { status: 127, message: "raptor: not found".to_owned() })
        }
    }

    #[tokio::test]
    async fn each_connection_gets_a_session_and_the_socket_directory_is_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let listener = SshTunnel::listen(parent.path(), Box::new(Echo)).unwrap();
        let directory = listener.socket.parent().unwrap().to_owned();
        assert_eq!(std::fs::metadata(&directory).unwrap().permissions().mode() & 0o777, 0o700);
        for _ in 0..20 {
            let mut stream = UnixStream::connect(&listener.socket).await.unwrap();
            stream.write_all(b"hello").await.unwrap();
            stream.shutdown().await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert_eq!(response, "hello");
        }
        drop(listener);
        assert!(!directory.exists());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn reason_of_a_failed_session_is_known_before_the_connection_closes() {
        let parent = tempfile::tempdir().unwrap();
        let tunnel = SshTunnel::listen(parent.path(), Box::new(Dead)).unwrap();
        // While the test holds the lock, the tunnel cannot store the reason.
        let held = lock(&tunnel.failure);
        let mut stream = std::os::unix::net::UnixStream::connect(&tunnel.socket).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let early = io::Read::read(&mut stream, &mut [0]).map_err(|error| error.kind());
        drop(held);
        assert_eq!(early, Err(io::ErrorKind::WouldBlock));

        stream.set_read_timeout(None).unwrap();
        assert_eq!(io::Read::read(&mut stream, &mut [0]).unwrap(), 0);
        let failure = tunnel.last_failure().unwrap();
        assert!(failure.is_binary_missing && failure.is_permanent, "{failure:?}");
    }

    /// A fake agent that responds to HTTP requests with an empty list. The first responses wait
    /// until all sessions are in use.
    struct Busy(Arc<tokio::sync::Barrier>);

    #[async_trait]
    impl SessionOpener for Busy {
        async fn open(&self) -> Result<Box<dyn Duplex>, SshCause> {
            let (local, mut remote) = tokio::io::duplex(4096);
            let taken = Arc::clone(&self.0);
            tokio::spawn(async move {
                let mut request = vec![0; 4096];
                while remote.read(&mut request).await.is_ok_and(|length| length > 0) {
                    // After this time, no waiting session is left to count.
                    let _ = tokio::time::timeout(Duration::from_millis(100), taken.wait()).await;
                    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]";
                    if remote.write_all(response).await.is_err() {
                        break;
                    }
                }
            });
            Ok(Box::new(local))
        }
    }

    #[tokio::test]
    async fn requests_over_the_session_limit_wait_for_a_free_session() {
        let parent = tempfile::tempdir().unwrap();
        let taken = Arc::new(tokio::sync::Barrier::new(SESSIONS_MAX));
        let listener = SshTunnel::listen(parent.path(), Box::new(Busy(taken))).unwrap();
        let client = ApiClient::new(&listener.socket).unwrap();
        let requests = (0..2 * SESSIONS_MAX).map(|_| client.members());
        for response in futures_util::future::join_all(requests).await {
            assert_eq!(response.unwrap(), []);
        }
    }
}
