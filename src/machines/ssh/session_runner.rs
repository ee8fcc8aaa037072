//! Implements [`Host`] on top of any transport: runs commands and scripts, and connects streams.
//! Also limits the number of simultaneous handshakes and sessions.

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
    BoxedStream, Command, CommandOutput, Host, LineObserver, Script, SessionInput, Transport,
    Upload, UploadOutcome,
};
use crate::ssh::session::Session;
use crate::ssh::shell::{
    Elevation, OutputMark, RemoteShellCommand, agent_bridge, bridge_program, guarded_program,
    program_of_command, program_of_script,
};
use crate::ssh::sudo::{SudoAttempt, SudoAuth};
use crate::ssh::upload::upload;

/// The maximum number of simultaneous SSH handshakes. Each takes about 65 ms of CPU time with the
/// default key exchange of OpenSSH 9.2, so more would only slow each other down.
pub(crate) const HANDSHAKES_MAX: usize = 32;

/// The maximum number of simultaneous sessions on one connection. This is below sshd's default
/// `MaxSessions` of 10.
pub(crate) const SESSIONS_MAX: usize = 8;

static HANDSHAKES: Semaphore = Semaphore::const_new(HANDSHAKES_MAX);

/// The maximum number of simultaneous handshakes through one jump host. With the default
/// `MaxStartups`, sshd randomly drops connections from the tenth on, and other users log in there
/// too.
pub(crate) const JUMP_HANDSHAKES_MAX: usize = 4;

/// The semaphores that limit handshakes, keyed by jump host. Entries are never removed, because a
/// process uses few jump hosts.
static JUMP_SEMAPHORES: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// A view of a host with everything needed to run commands on it.
#[derive(Clone, Copy)]
pub(crate) struct SessionRunner<'a> {
    pub(crate) machine: &'a str,
    pub(crate) transport: &'a dyn Transport,
    /// The name under which [`Self::sudo`] keeps this login's password.
    pub(crate) login: &'a str,
    pub(crate) sudo: &'a SudoAuth,
    pub(crate) login_timeout: Duration,
}

/// A host that provides a [`SessionRunner`], and thereby implements [`Host`].
#[async_trait]
pub(crate) trait SessionHost: Send + Sync {
    fn runner(&self) -> SessionRunner<'_>;

    /// Implements [`Host::reconnect`]. The default does nothing, which suits a host without a
    /// connection.
    async fn test_new_connection(&self) -> Result<(), HostError> {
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
        self.test_new_connection().await
    }

    async fn upload(&self, file: Upload) -> Result<UploadOutcome, HostError> {
        upload(self.runner(), file).await
    }

    async fn bridge(&self, argv: Vec<String>, sudo: bool) -> Result<BoxedStream, HostError> {
        self.runner().bridge(argv, sudo).await
    }

    async fn connect_to_agent(&self, sudo: bool) -> Result<BoxedStream, SshCause> {
        let runner = self.runner();

        // Try without the password of `--ask-sudo-pass` first. It may be meant for other hosts,
        // while this login can reach the agent without a password.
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

    /// Starts a command, and returns its standard input and output as one stream.
    pub(crate) async fn bridge(
        self,
        argv: Vec<String>,
        sudo: bool,
    ) -> Result<BoxedStream, HostError> {
        let step = format!("running {}", argv.first().map_or("nothing", String::as_str));
        let work = async {
            let session = self.start_session(&bridge_program(&argv)?, sudo).await?;
            Ok(Box::new(SessionStream { session, has_ended: false }) as BoxedStream)
        };
        work.await.map_err(|cause| HostError::new(self.machine, step, cause))
    }

    async fn connect_to_agent(self, sudo: bool) -> Result<BoxedStream, SshCause> {
        let mut session = self.start_session(&agent_bridge(), sudo).await?;
        session.wait_until_started().await?;
        Ok(Box::new(SessionStream { session, has_ended: false }))
    }

    /// Starts a command. On a terminal, this asks for the sudo password if the host needs one.
    pub(crate) async fn start_session(
        self,
        program: &RemoteShellCommand,
        sudo: bool,
    ) -> Result<Session, SshCause> {
        if !sudo {
            return self.start(program, None).await;
        }

        loop {
            let attempt = self.sudo.password_to_try(self.login);
            let cause = match self.start(program, Some(&attempt)).await {
                Ok(session) => return Ok(session),
                Err(cause) => cause,
            };
            if !cause.needs_sudo_password()
                || !self.sudo.ask_for_another_password(self.login, &attempt)
            {
                return Err(cause);
            }
        }
    }

    /// Starts a command once. A sudo password is sent twice ahead of the command's input: once to
    /// test it, and once for the real sudo.
    async fn start(
        self,
        program: &RemoteShellCommand,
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
            let mut lines = Zeroizing::new(Vec::with_capacity(2 * password.line().len()));
            lines.extend_from_slice(&password.line());
            lines.extend_from_slice(&password.line());
            // Ignore errors, because a session that exits before it has read the lines reports the
            // reason itself.
            let _ = session.stdin.write_all(&lines).await;
            let _ = session.stdin.flush().await;

            // sudo-rs 0.2.8 and earlier read ahead, and would swallow any further input.
            session.wait_until_started().await?;
            let _ = session.stdin.write_all(mark.line().as_bytes()).await;
            let _ = session.stdin.flush().await;
        } else if sudo.is_some() && self.sudo.has_prompt() {
            // Without a prompt, do not wait for the start. That costs a round trip, and the caller
            // gets the same error when it reads.
            session.wait_until_started().await?;
        }
        Ok(session)
    }

    /// Runs the shell code in `program` until it exits or `limit` has passed, and returns its
    /// output.
    async fn execute(
        self,
        program: Zeroizing<String>,
        sudo: bool,
        limit: Duration,
        observer: Option<&LineObserver>,
    ) -> Result<CommandOutput, SshCause> {
        // The timeout starts after this, because the user may be typing a password.
        let mut session = self.start_session(&guarded_program(program.len()), sudo).await?;

        let work = async {
            // Ignore write errors, because the exit status explains an early exit better than a
            // broken pipe does. Keep standard input open, because closing it would terminate the
            // command.
            let _ = session.stdin.write_all(program.as_bytes()).await;
            let _ = session.stdin.flush().await;
            session.finish(observer).await
        };
        timeout(limit, work).await.map_err(|_| SshCause::CommandTimeout { after: limit })?
    }
}

/// The standard input and output of a session as one stream. Dropping it closes the command's
/// input.
struct SessionStream {
    session: Session,
    /// Whether the exit status has been read, which is possible only once.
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
    /// Polls for the exit status after the command has closed its output. A failure becomes an I/O
    /// error that wraps an [`SshCause`].
    fn poll_ending(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_ended {
            return Poll::Ready(Ok(()));
        }
        let ended = std::task::ready!(self.session.poll_exit(context));
        self.has_ended = true;
        let cause = match ended {
            Ok(output) if output.status == 0 => None,
            Ok(output) => {
                let message = output.stderr_summary();
                // If the shell cannot run a command, its message starts with the mark. Remove that
                // prefix.
                let message = message
                    .rsplit_once(": exec: ")
                    .map_or(message.as_str(), |(_, message)| message);
                Some(SshCause::CommandFailed { status: output.status, message: message.to_owned() })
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
            // The command has exited. Reading returns its last output and its status, which explain
            // more than the broken pipe does.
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
        // Replace the pipe, because it closes only when it is dropped. Shutting it down does
        // nothing.
        let flushed = std::task::ready!(Pin::new(&mut self.session.stdin).poll_shutdown(context));
        self.session.stdin = SessionInput::Other(Box::new(tokio::io::sink()));
        Poll::Ready(flushed)
    }
}

/// The permission to perform one SSH handshake. Dropping it lets the next handshake start.
pub(crate) struct HandshakePermit {
    _jump: Option<OwnedSemaphorePermit>,
    _own: Option<SemaphorePermit<'static>>,
}

/// Waits for permission to start a handshake through the hosts of `via`.
pub(crate) async fn acquire_handshake_permit(via: &[SshDestination]) -> HandshakePermit {
    // No semaphore is ever closed, so this always gets a permit.
    let jump = match via.first().map(|first| jump_semaphore(&first.to_string())) {
        Some(semaphore) => semaphore.acquire_owned().await.ok(),
        None => None,
    };
    HandshakePermit { _jump: jump, _own: HANDSHAKES.acquire().await.ok() }
}

fn jump_semaphore(jump: &str) -> Arc<Semaphore> {
    let mut jumps = lock(&JUMP_SEMAPHORES);
    let semaphore = jumps
        .entry(jump.to_owned())
        .or_insert_with(|| Arc::new(Semaphore::new(JUMP_HANDSHAKES_MAX)));
    Arc::clone(semaphore)
}

/// The limit on simultaneous sessions of one SSH connection.
#[derive(Debug, Clone)]
pub(crate) struct SessionLimit(Arc<Semaphore>);

impl SessionLimit {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(SESSIONS_MAX)))
    }

    /// Waits until another session may be opened. The permit must be held until that session
    /// closes.
    pub(crate) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).acquire_owned().await.ok()
    }
}
