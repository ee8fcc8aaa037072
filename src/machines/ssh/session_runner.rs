//! Implements [`Host`] for any transport: runs programs and scripts, and connects streams. It also has the
//! limits for simultaneous handshakes and sessions.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::SshDestination;
use raptor_sys::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{
    BoxedStream, Command, CommandOutput, Host, Input, LineObserver, Script, Transport, Upload,
    Uploaded,
};
use crate::ssh::session::Session;
use crate::ssh::shell::{
    Elevation, MarkedProgram, OutputMark, agent_bridge, bridged, guarded, program_of_command,
    program_of_script,
};
use crate::ssh::sudo::{SudoAttempt, SudoAuth};
use crate::ssh::upload::upload;

/// Simultaneous handshakes. Each takes about 65 ms of processor time (OpenSSH 9.2's default key exchange),
/// and more at once only slow each other down.
pub const HANDSHAKES_MAX: usize = 32;

/// Simultaneous sessions on one connection: below sshd's default `MaxSessions` of 10, which refuses the
/// eleventh.
pub const SESSIONS_MAX: usize = 8;

static HANDSHAKES: Semaphore = Semaphore::const_new(HANDSHAKES_MAX);

/// Simultaneous handshakes through one jump host. With the default `MaxStartups`, sshd randomly drops
/// connections from the tenth on, and others log in there, too.
pub(crate) const JUMPS_MAX: usize = 4;

/// The semaphores of the jump hosts, by name. A program uses few of them.
static JUMPS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy)]
pub(crate) struct SessionRunner<'a> {
    pub(crate) machine: &'a str,
    pub(crate) transport: &'a dyn Transport,
    /// The name under which [`Self::sudo`] keeps this login's password.
    pub(crate) login: &'a str,
    pub(crate) sudo: &'a SudoAuth,
    pub(crate) login_timeout: Duration,
}

/// Everything with a runner is a [`Host`].
#[async_trait]
pub(crate) trait SessionHost: Send + Sync {
    fn runner(&self) -> SessionRunner<'_>;

    /// See [`Host::reconnect`]; without a connection there is nothing to do.
    async fn connect_anew(&self) -> Result<(), HostError> {
        Ok(())
    }
}

#[async_trait]
impl<T: SessionHost> Host for T {
    fn name(&self) -> &str {
        self.runner().machine
    }

    async fn run(&self, command: Command) -> Result<CommandOutput, HostError> {
        self.runner().run(command).await
    }

    async fn script(&self, script: Script) -> Result<CommandOutput, HostError> {
        self.runner().script(script).await
    }

    fn prewarm(&self, sessions: usize) {
        self.runner().transport.prewarm(sessions);
    }

    async fn reconnect(&self) -> Result<(), HostError> {
        self.connect_anew().await
    }

    async fn upload(&self, file: Upload) -> Result<Uploaded, HostError> {
        upload(self.runner(), file).await
    }

    async fn bridge(&self, argv: Vec<String>, sudo: bool) -> Result<BoxedStream, HostError> {
        self.runner().bridge(argv, sudo).await
    }

    async fn connect_to_agent(&self, sudo: bool) -> Result<BoxedStream, SshCause> {
        let runner = self.runner();

        // The password of `--ask-sudo-pass` may be meant for other hosts, while this login has agent access.
        if runner.sudo.has_password_for_all() {
            let passwordless = SudoAuth::default();
            let result =
                SessionRunner { sudo: &passwordless, ..runner }.connect_to_agent(sudo).await;
            if !result.as_ref().is_err_and(SshCause::needs_sudo_password) {
                return result;
            }
        }
        runner.connect_to_agent(sudo).await
    }
}

impl SessionRunner<'_> {
    pub(crate) async fn run(self, command: Command) -> Result<CommandOutput, HostError> {
        let step = format!("running {}", command.argv.first().map_or("nothing", String::as_str));
        let work = async {
            let program = program_of_command(&command.argv, &command.stdin)?;
            self.execute(Zeroizing::new(program), command.sudo, command.timeout, None).await
        };
        work.await.map_err(|cause| HostError::new(self.machine, step, cause))
    }

    pub(crate) async fn script(self, script: Script) -> Result<CommandOutput, HostError> {
        let work = async {
            let program = Zeroizing::new(program_of_script(&script.text)?);
            self.execute(program, script.sudo, script.timeout, script.observer.as_ref()).await
        };
        work.await.map_err(|cause| HostError::new(self.machine, script.name.clone(), cause))
    }

    /// Connects to a program's input and output.
    pub(crate) async fn bridge(
        self,
        argv: Vec<String>,
        sudo: bool,
    ) -> Result<BoxedStream, HostError> {
        let step = format!("running {}", argv.first().map_or("nothing", String::as_str));
        let work = async {
            let session = self.open(&bridged(&argv)?, sudo).await?;
            Ok(Box::new(SessionStream { session, has_ended: false }) as BoxedStream)
        };
        work.await.map_err(|cause| HostError::new(self.machine, step, cause))
    }

    async fn connect_to_agent(self, sudo: bool) -> Result<BoxedStream, SshCause> {
        let mut session = self.open(&agent_bridge(), sudo).await?;
        session.started().await?;
        Ok(Box::new(SessionStream { session, has_ended: false }))
    }

    /// Starts a command. On a terminal, this asks for the sudo password if the host needs one.
    pub(crate) async fn open(
        self,
        program: &MarkedProgram,
        sudo: bool,
    ) -> Result<Session, SshCause> {
        if !sudo {
            return self.start(program, None).await;
        }

        loop {
            let attempt = self.sudo.attempt(self.login);
            let mut session = self.start(program, Some(&attempt)).await?;
            // Waiting costs a round trip, and the caller gets the same error when it reads.
            if !self.sudo.has_prompt() {
                return Ok(session);
            }

            let Err(cause) = session.started().await else { return Ok(session) };
            if !cause.needs_sudo_password() || !self.sudo.ask(self.login, &attempt) {
                return Err(cause);
            }
        }
    }

    /// Starts a command, with the password's lines before its input: one to test it, one for sudo.
    async fn start(
        self,
        program: &MarkedProgram,
        sudo: Option<&SudoAttempt>,
    ) -> Result<Session, SshCause> {
        let password = sudo.and_then(|attempt| attempt.password.as_ref());
        let elevation = match (sudo, password) {
            (None, _) => Elevation::None,
            (Some(_), None) => Elevation::Sudo,
            (Some(_), Some(_)) => Elevation::SudoWithPassword,
        };

        let mut random = [0u8; 8];
        getrandom::fill(&mut random)
            .map_err(|error| SshCause::Other { detail: error.to_string() })?;
        let mark = OutputMark::new(random);

        // A host that allows no further session needs a new login, which may take two attempts.
        let limit = self.login_timeout * 2;
        let opening = self.transport.open(program.command_line(&mark, elevation));
        let channel = timeout(limit, opening)
            .await
            .map_err(|_| SshCause::LoginTimeout { after: limit })??;
        let mut session = Session::new(channel, &mark, elevation, self.login_timeout);

        if let Some(password) = password {
            let mut lines = Zeroizing::new(Vec::with_capacity(2 * password.line().len() + 64));
            lines.extend_from_slice(&password.line());
            lines.extend_from_slice(&password.line());
            lines.extend_from_slice(mark.line().as_bytes());
            // A host that ends before it has read them reports the reason itself.
            let _refused = session.stdin.write_all(&lines).await;
            let _refused = session.stdin.flush().await;
        }
        Ok(session)
    }

    async fn execute(
        self,
        program: Zeroizing<String>,
        sudo: bool,
        limit: Duration,
        observer: Option<&LineObserver>,
    ) -> Result<CommandOutput, SshCause> {
        // The limit starts afterwards, because the operator may be typing a password.
        let mut session = self.open(&guarded(program.len()), sudo).await?;

        let work = async {
            // The host may end before it has read everything; its status says more than the broken pipe.
            // Standard input stays open: closing it would end the program.
            let _refused = session.stdin.write_all(program.as_bytes()).await;
            let _refused = session.stdin.flush().await;
            session.finish(observer).await
        };
        timeout(limit, work).await.map_err(|_| SshCause::CommandTimeout { after: limit })?
    }
}

/// The streams of a session as one. Dropping it closes the program's input.
struct SessionStream {
    session: Session,
    /// Whether its status was read: that works only once.
    has_ended: bool,
}

impl AsyncRead for SessionStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.session.stdout).poll_read(context, buffer);
        let ended = matches!(read, Poll::Ready(Ok(()))) && buffer.filled().len() == before;
        if !ended || buffer.remaining() == 0 {
            return read;
        }
        self.poll_ending(context)
    }
}

impl SessionStream {
    /// The program closed its output. Its status decides between a normal end and an error with a
    /// [`SshCause`].
    fn poll_ending(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_ended {
            return Poll::Ready(Ok(()));
        }
        let ended = std::task::ready!(self.session.poll_end(context));
        self.has_ended = true;
        let cause = match ended {
            Ok(output) if output.status == 0 => None,
            Ok(output) => {
                let message = output.stderr_summary();
                // When the shell cannot run a program, its message begins with the mark.
                let message = message
                    .rsplit_once(": exec: ")
                    .map_or(message.as_str(), |(_, message)| message);
                Some(SshCause::Ended { status: output.status, message: message.to_owned() })
            }
            Err(cause) => Some(cause),
        };
        Poll::Ready(cause.map_or(Ok(()), |cause| Err(io::Error::other(cause))))
    }
}

impl AsyncWrite for SessionStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.session.stdin).poll_write(context, bytes) {
            // The program has ended. Reading gives its last output and its status, which say more than the
            // broken pipe.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                Poll::Ready(Ok(bytes.len()))
            }
            written => written,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.session.stdin).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The pipe ends when it is dropped; shutting it down does nothing.
        let flushed = std::task::ready!(Pin::new(&mut self.session.stdin).poll_shutdown(context));
        self.session.stdin = Input::Other(Box::new(tokio::io::sink()));
        Poll::Ready(flushed)
    }
}

/// Permission for a handshake; dropping it frees the slot.
pub(crate) struct HandshakePermit {
    _jump: Option<OwnedSemaphorePermit>,
    _own: Option<SemaphorePermit<'static>>,
}

/// Waits for permission to start a handshake through the hosts of `via`.
pub(crate) async fn handshake(via: &[SshDestination]) -> HandshakePermit {
    // No semaphore is ever closed, so this always gets a permit.
    let jump = match via.first().map(|first| semaphore_of(&first.to_string())) {
        Some(semaphore) => semaphore.acquire_owned().await.ok(),
        None => None,
    };
    HandshakePermit { _jump: jump, _own: HANDSHAKES.acquire().await.ok() }
}

fn semaphore_of(jump: &str) -> Arc<Semaphore> {
    let mut jumps = lock(&JUMPS);
    let semaphore =
        jumps.entry(jump.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(JUMPS_MAX)));
    Arc::clone(semaphore)
}

#[derive(Debug, Clone)]
pub(crate) struct SessionLimit(Arc<Semaphore>);

impl SessionLimit {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(SESSIONS_MAX)))
    }

    /// Waits for a free session; dropping the permit frees it.
    pub(crate) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).acquire_owned().await.ok()
    }
}
