//! A unix socket on this computer that leads to an agent on another machine, over SSH.
//!
//! The socket is temporary and lies in a private folder. Each connection to it goes to a session of
//! `raptor agent connect` on the other machine, so the API's client pools sessions as it pools connections.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use raptor_api::error::chain;
use raptor_api::{ApiClient, ClientError, Duplex};
use raptor_sys::files::SocketPath;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tempfile::TempDir;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::ssh::host::BoxedStream;
use crate::ssh::{Host, SshCause};

/// Parallel sessions on one SSH connection: `sshd` refuses the 11th (`MaxSessions`).
const SESSIONS_MAX: usize = 8;

/// The temporary socket. It closes when this value and its clients are dropped.
pub struct SshTunnel {
    _folder: TempDir,
    socket: PathBuf,
    failure: Arc<Mutex<Option<SessionError>>>,
    task: tokio::task::JoinHandle<()>,
    /// How long the first session took to start.
    session_delay: Duration,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot open a temporary socket in {}: {cause}", parent.display())]
pub struct TunnelError {
    parent: PathBuf,
    cause: io::Error,
}

impl TunnelError {
    pub const HINT: &str = "check that you can write to this folder and that its disk is not full";
}

/// Why a session did not reach the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionError {
    /// The cause and what helps. The caller names the machine.
    pub why: String,
    /// The machine's shell did not find raptor.
    pub is_program_missing: bool,
    pub needs_sudo_password: bool,
    /// Another session would fail, too.
    is_permanent: bool,
}

impl SessionError {
    fn new(cause: &SshCause, machine: &str) -> Self {
        let (why, hint) = (chain(cause), cause.hint(machine));
        Self {
            why: if hint.is_empty() { why } else { format!("{why}; {hint}") },
            // POSIX shells end with this status for a program that does not exist.
            is_program_missing: matches!(cause, SshCause::Ended { status: 127, .. }),
            needs_sudo_password: cause.needs_sudo_password(),
            is_permanent: cause.is_permanent(),
        }
    }
}

impl SshTunnel {
    /// Opens the socket for an existing login. `sudo`: the agent runs as root, and the login is not root's.
    ///
    /// # Errors
    /// Fails if the socket cannot be created. A failed session is reported by [`Self::failure`] instead.
    pub async fn open(host: Arc<dyn Host>, sudo: bool) -> Result<Arc<Self>, TunnelError> {
        // The first session starts here, where no request's timeout limits a slow shell or a password prompt.
        let started_at = Instant::now();
        let first = Mutex::new(Some(host.connect_to_agent(sudo).await));

        let parent = runtime_folder();
        let tunnel = Self::listen(&parent, Box::new(Login { host, sudo, first }));
        let mut tunnel = tunnel.map_err(|cause| TunnelError { parent, cause })?;
        tunnel.session_delay = started_at.elapsed();
        Ok(Arc::new(tunnel))
    }

    fn listen(parent: &Path, opener: Box<dyn SessionOpener>) -> io::Result<Self> {
        let folder = tempfile::Builder::new()
            .prefix("raptor-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let socket = folder.path().join("agent.sock");
        let listener =
            SocketPath::new(&socket).and_then(|path| UnixListener::bind(path.as_path()))?;
        let failure = Arc::new(Mutex::new(None));
        let task = spawn(serve(listener, Arc::from(opener), failure.clone()));
        Ok(Self { _folder: folder, socket, failure, task, session_delay: Duration::ZERO })
    }

    pub fn client(self: &Arc<Self>) -> Result<ApiClient, ClientError> {
        // Any request may need a new session, and the time for that varies.
        ApiClient::through(&self.socket, Arc::clone(self), self.session_delay * 2)
    }

    /// Why the last session failed; the socket's own error does not say it. It is known before the client's
    /// connection closes.
    pub fn failure(&self) -> Option<SessionError> {
        lock(&self.failure).clone()
    }

    /// The same, but only if another session would fail, too.
    pub(super) fn permanent_failure(&self) -> Option<String> {
        self.failure().filter(|failure| failure.is_permanent).map(|failure| failure.why)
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
    /// The name by which the user knows the machine.
    #[allow(clippy::unnecessary_literal_bound, reason = "other implementations borrow the name")]
    fn machine(&self) -> &str {
        "the machine"
    }

    async fn open(&self) -> Result<Box<dyn Duplex>, SshCause>;
}

struct Login {
    host: Arc<dyn Host>,
    sudo: bool,
    /// The session that was opened during the login. The first connection takes it instead of opening another.
    first: Mutex<Option<Result<BoxedStream, SshCause>>>,
}

#[async_trait]
impl SessionOpener for Login {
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
    failure: Arc<Mutex<Option<SessionError>>>,
) {
    let sessions = Arc::new(Semaphore::new(SESSIONS_MAX));
    while let Ok((mut stream, _)) = listener.accept().await {
        let Ok(permit) = sessions.clone().acquire_owned().await else {
            return;
        };
        let (opener, failure) = (opener.clone(), failure.clone());
        spawn(async move {
            if let Err(cause) = join(&mut stream, opener.as_ref()).await {
                *lock(&failure) = Some(SessionError::new(&cause, opener.machine()));
            }
            // Only now: the client asks for the failure as soon as its connection closes.
            drop((stream, permit));
        });
    }
}

async fn join(near: &mut UnixStream, opener: &dyn SessionOpener) -> Result<(), SshCause> {
    let mut far = opener.open().await?;
    // Either side may close first. If no agent was reached, the remote side reports it. Other errors are
    // reported by the request in progress.
    let ended = tokio::io::copy_bidirectional(near, &mut far).await;
    ended.err().and_then(|error| error.downcast::<SshCause>().ok()).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    struct Echo;

    #[async_trait]
    impl SessionOpener for Echo {
        async fn open(&self) -> Result<Box<dyn Duplex>, SshCause> {
            let (near, far) = tokio::io::duplex(64);
            tokio::spawn(async move {
                let (mut reader, mut writer) = tokio::io::split(far);
                tokio::io::copy(&mut reader, &mut writer).await.unwrap();
                writer.shutdown().await.unwrap();
            });
            Ok(Box::new(near))
        }
    }

    struct Dead;

    #[async_trait]
    impl SessionOpener for Dead {
        async fn open(&self) -> Result<Box<dyn Duplex>, SshCause> {
            Err(SshCause::Ended { status: 127, message: "raptor: not found".to_owned() })
        }
    }

    #[tokio::test]
    async fn each_connection_gets_a_session_and_the_socket_folder_is_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let listener = SshTunnel::listen(parent.path(), Box::new(Echo)).unwrap();
        let folder = listener.socket.parent().unwrap().to_owned();
        assert_eq!(std::fs::metadata(&folder).unwrap().permissions().mode() & 0o777, 0o700);
        for _ in 0..20 {
            let mut stream = UnixStream::connect(&listener.socket).await.unwrap();
            stream.write_all(b"hello").await.unwrap();
            stream.shutdown().await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            assert_eq!(answer, "hello");
        }
        drop(listener);
        assert!(!folder.exists());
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
        let failure = tunnel.failure().unwrap();
        assert!(failure.is_program_missing && failure.is_permanent, "{failure:?}");
    }

    /// Answers HTTP requests with an empty list. The first answers wait until all sessions are in use.
    struct Busy(Arc<tokio::sync::Barrier>);

    #[async_trait]
    impl SessionOpener for Busy {
        async fn open(&self) -> Result<Box<dyn Duplex>, SshCause> {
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
            Ok(Box::new(near))
        }
    }

    #[tokio::test]
    async fn requests_over_the_session_limit_wait_for_a_free_session() {
        let parent = tempfile::tempdir().unwrap();
        let taken = Arc::new(tokio::sync::Barrier::new(SESSIONS_MAX));
        let listener = SshTunnel::listen(parent.path(), Box::new(Busy(taken))).unwrap();
        let client = ApiClient::new(&listener.socket).unwrap();
        let requests = (0..2 * SESSIONS_MAX).map(|_| client.members());
        for answer in futures_util::future::join_all(requests).await {
            assert_eq!(answer.unwrap(), []);
        }
    }
}
