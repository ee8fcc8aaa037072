//! A local TCP port. Each connection to it gets its own task.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raptor_agent::net::tcp_forward::carry;
use raptor_api::ClientError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::cli::error::{CliError, with_causes};
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::print_message;

/// Maximum number of parallel connections to one port; further ones wait.
const CONNECTIONS_MAX: usize = 512;

/// Pause after a connection could not be accepted: too many files are open, and some may close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct LocalListener {
    listener: TcpListener,
    /// Its address, with the port that the system chose.
    pub local: SocketAddr,
}

impl LocalListener {
    /// Opens the port, and warns if other computers can reach it.
    pub async fn open(globals: &GlobalOptions, wanted: SocketAddr) -> Result<Self, CliError> {
        let listener = TcpListener::bind(wanted).await.map_err(|error| refusal(wanted, &error))?;
        let local = listener.local_addr().map_err(|error| refusal(wanted, &error))?;
        if !local.ip().is_loopback() {
            globals.note(&format!("{local} is open to everybody who can reach this computer"));
        }
        Ok(Self { listener, local })
    }

    /// Calls `serve` for each connection, until the program ends.
    pub async fn serve<F>(self, serve: impl Fn(TcpStream) -> F) -> !
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await;
            match self.listener.accept().await {
                Ok((socket, _)) => {
                    // Send small packets at once: somebody may be typing.
                    let _ = socket.set_nodelay(true);
                    let serving = serve(socket);
                    tokio::spawn(async move {
                        serving.await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    print_message(&format!("{}: cannot accept a connection: {error}", self.local));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

fn refusal(wanted: SocketAddr, error: &io::Error) -> CliError {
    match error.kind() {
        ErrorKind::AddrInUse => CliError::user(format!("port {wanted} is in use"))
            .with_hint("choose another port, or 0 for any free port"),
        ErrorKind::PermissionDenied => {
            CliError::user(format!("this user may not listen on port {}", wanted.port()))
                .with_hint("choose one above 1023")
        }
        ErrorKind::AddrNotAvailable => {
            CliError::user(format!("this computer has no address {}", wanted.ip()))
        }
        _ => CliError::user(format!("cannot listen on {wanted}: {error}")),
    }
}

/// Copies bytes between both sides until both are done.
pub async fn join(local: TcpStream, far: impl AsyncRead + AsyncWrite + Unpin) {
    // Either side may close the connection at any time: that is no error.
    let _ = carry(local, far).await;
}

/// Closes a connection that cannot be forwarded. The client sees a reset, not an empty answer.
pub fn turn_away(local: &TcpStream, error: &ClientError) {
    let _ = local.set_zero_linger();
    print_message(&with_causes(error));
}
