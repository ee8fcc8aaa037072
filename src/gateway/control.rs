//! The control socket. Only this user's programs reach it.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::gateway::{GatewayAnswer, GatewayRequest};
use raptor_sys::files::{FileError, SocketPath};
use tokio::io::BufReader;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use crate::client::{read_message, write_message};
use crate::running::Gateway;
use crate::takeover;

/// How long a newer gateway may take for each step before the older one goes on.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens the control socket in place of the one that may be there.
pub(crate) fn listen(path: &Path) -> Result<UnixListener, FileError> {
    // The folder is closed to others, so nobody connects before the mode is set.
    let staging = path.with_extension("sock.new");
    let bind = || -> io::Result<UnixListener> {
        let _ = std::fs::remove_file(&staging);
        let listener = UnixListener::bind(SocketPath::new(&staging)?.as_path())?;
        std::fs::set_permissions(&staging, Permissions::from_mode(0o600))?;
        std::fs::rename(&staging, path)?;
        Ok(listener)
    };
    bind().map_err(FileError::new("listen on", path))
}

/// Answers until it is cancelled.
pub(crate) async fn serve(listener: UnixListener, gateway: Arc<Gateway>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let gateway = Arc::clone(&gateway);
                tokio::spawn(async move {
                    if let Err(error) = answer_all(&gateway, stream).await {
                        tracing::debug!(%error, "a control connection failed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a control connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn answer_all(gateway: &Gateway, stream: UnixStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut is_successor = false;
    loop {
        let request = match read_message(&mut stream).await {
            Ok(Some(request)) => request,
            Ok(None) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let why = error.to_string();
                return write_message(&mut stream, GatewayAnswer::Refused { why }).await;
            }
            Err(error) => return Err(error),
        };
        if gateway.has_left() && !is_successor {
            return write_message(&mut stream, GatewayAnswer::Moved).await;
        }
        if request == GatewayRequest::TakeOver {
            hand_over(gateway, &mut stream).await?;
            is_successor = true;
            continue;
        }
        let answer = answer(gateway, request).await;
        write_message(&mut stream, answer).await?;
    }
}

async fn answer(gateway: &Gateway, request: GatewayRequest) -> GatewayAnswer {
    match request {
        GatewayRequest::Put { owner, part } => match gateway.put(owner, part).await {
            Ok(listeners) => GatewayAnswer::Held { listeners },
            Err(why) => GatewayAnswer::Refused { why },
        },
        GatewayRequest::PutTls { owner, tls } => match gateway.put_tls(owner, tls).await {
            Ok(listeners) => GatewayAnswer::Held { listeners },
            Err(why) => GatewayAnswer::Refused { why },
        },
        GatewayRequest::Status => GatewayAnswer::Status(gateway.status().await),
        GatewayRequest::TakeOver | GatewayRequest::Sockets | GatewayRequest::Leave => {
            GatewayAnswer::Refused { why: "nobody takes over".to_owned() }
        }
    }
}

/// Gives the listening sockets to a newer gateway. The table does not change meanwhile, so that the newer
/// one reads the last from disk. If that one fails, this one goes on as if nothing had happened.
async fn hand_over(gateway: &Gateway, stream: &mut BufReader<UnixStream>) -> io::Result<()> {
    let mut state = gateway.freeze().await;
    let sockets = state.sockets()?;
    let list = sockets.iter().map(|(handed, _)| handed.clone()).collect();
    let tls = state.tls.clone();
    write_message(stream, GatewayAnswer::HandOver { sockets: list, tls }).await?;
    expect(stream, &GatewayRequest::Sockets).await?;
    takeover::send(stream.get_ref(), &sockets).await?;
    drop(sockets);
    expect(stream, &GatewayRequest::Leave).await?;
    gateway.leave(&mut state);
    write_message(stream, GatewayAnswer::Held { listeners: Vec::new() }).await
}

async fn expect(stream: &mut BufReader<UnixStream>, wanted: &GatewayRequest) -> io::Result<()> {
    match timeout(STEP_TIMEOUT, read_message(stream)).await?? {
        Some(GatewayRequest::Put { .. } | GatewayRequest::PutTls { .. }) | None => {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
        Some(request) if request == *wanted => Ok(()),
        Some(_) => Err(io::ErrorKind::InvalidData.into()),
    }
}
