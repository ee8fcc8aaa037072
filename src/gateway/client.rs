//! The client for the control socket of this host's gateway. Each request and each response is one
//! line of JSON on a Unix socket.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::NodeId;
use raptor_model::gateway::{
    GATEWAY_MESSAGE_MAX, GATEWAY_VERSION, GatewayMessage, GatewayRequest, GatewayResponse,
    GatewayStatus, GatewayTls, ListenerReport, RoutingTablePart,
};
use raptor_sys::files::SocketPath;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};

/// The name of the control socket in the gateway's directory.
pub(crate) const SOCKET_NAME: &str = "gateway.sock";

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request is retried while the gateway hands over to its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between two retries during a handover.
const HANDOVER_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The reason why a request to the gateway failed.
#[derive(Debug, thiserror::Error)]
pub enum GatewayClientError {
    /// No gateway is running, or its socket cannot be opened.
    #[error("cannot connect to the gateway at {}", socket.display())]
    Unreachable {
        /// The path of the control socket.
        socket: PathBuf,
        /// The error from connecting to the socket.
        #[source]
        source: io::Error,
    },
    /// The connection failed or timed out, or the response was invalid. The gateway may have
    /// applied the request.
    #[error("the gateway did not respond")]
    NoResponse(#[source] io::Error),
    /// The gateway rejected the request for this reason, and changed nothing.
    #[error("the gateway rejected the request: {0}")]
    Rejected(String),
}

/// Reads one message. Returns `None` if the other side has closed the connection.
pub(crate) async fn read_message<T: DeserializeOwned>(
    stream: &mut BufReader<UnixStream>,
) -> io::Result<Option<T>> {
    let mut line = Vec::new();
    stream.take(GATEWAY_MESSAGE_MAX as u64).read_until(b'\n', &mut line).await?;
    if line.is_empty() {
        return Ok(None);
    }
    if !line.ends_with(b"\n") {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the message is truncated or too long",
        ));
    }
    parse_message(&line).map(Some)
}

pub(crate) fn parse_message<T: DeserializeOwned>(line: &[u8]) -> io::Result<T> {
    /// The envelope's version, which is checked first because the rest may have a different format
    /// in another version.
    #[derive(serde::Deserialize)]
    struct Version {
        version: u32,
    }
    let Version { version } = serde_json::from_slice(line)?;
    if version != GATEWAY_VERSION {
        let why = format!("unsupported message version {version}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let message: GatewayMessage<T> = serde_json::from_slice(line)?;
    Ok(message.message)
}

pub(crate) async fn write_message<T: Serialize>(
    stream: &mut BufReader<UnixStream>,
    message: T,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(&GatewayMessage::new(message))?;
    line.push(b'\n');
    stream.write_all(&line).await
}

/// One connection to a gateway's control socket.
#[derive(Debug)]
pub(crate) struct GatewayConnection {
    stream: BufReader<UnixStream>,
}

impl GatewayConnection {
    pub(crate) async fn open(socket: &Path) -> io::Result<Self> {
        let short = SocketPath::new(socket)?;
        Ok(Self { stream: BufReader::new(UnixStream::connect(short.as_path()).await?) })
    }

    /// Sends a request and waits up to [`RESPONSE_TIMEOUT`] for its response.
    pub(crate) async fn ask(&mut self, request: &GatewayRequest) -> io::Result<GatewayResponse> {
        let response = async {
            write_message(&mut self.stream, request).await?;
            read_message(&mut self.stream).await?.ok_or(io::ErrorKind::UnexpectedEof.into())
        };
        timeout(RESPONSE_TIMEOUT, response).await?
    }

    /// Sends a request for which the gateway sends no JSON response.
    pub(crate) async fn send_one_way(&mut self, request: &GatewayRequest) -> io::Result<()> {
        write_message(&mut self.stream, request).await
    }

    /// Returns the underlying socket, on which file descriptors can arrive between the messages.
    pub(crate) fn stream(&mut self) -> &mut BufReader<UnixStream> {
        &mut self.stream
    }
}

/// A client for this host's gateway. It connects anew for each request, so it keeps working across
/// a handover.
#[derive(Debug, Clone)]
pub struct GatewayClient {
    socket: PathBuf,
}

impl GatewayClient {
    /// Creates a client for the gateway whose directory is `directory`, without connecting yet.
    pub fn new(directory: &Path) -> Self {
        Self { socket: directory.join(SOCKET_NAME) }
    }

    /// Replaces the listeners and routes that the member `owner` publishes, and returns a report
    /// for each listener.
    ///
    /// The change is in effect when this returns, so draining backends get no new requests. A
    /// listener that cannot be opened has an error in its report, and the gateway retries it.
    ///
    /// # Errors
    ///
    /// Fails if no gateway is running or if it rejects `part` as invalid, in which case nothing has
    /// changed. After [`GatewayClientError::NoResponse`], the whole change may have been applied.
    pub async fn put_part(
        &self,
        owner: &str,
        part: &RoutingTablePart,
    ) -> Result<Vec<ListenerReport>, GatewayClientError> {
        let request = GatewayRequest::Put { owner: owner.to_owned(), part: Box::new(part.clone()) };
        match self.ask(&request).await? {
            GatewayResponse::Held { listeners } => Ok(listeners),
            other => Err(unexpected(&other)),
        }
    }

    /// Replaces the HTTPS hostnames and certificates of the member `owner`. Returns reports for the
    /// HTTP port and the HTTPS port.
    ///
    /// # Errors
    ///
    /// Fails if no gateway responds, or if `tls` has too many hostnames or certificates.
    pub async fn put_tls(
        &self,
        owner: &str,
        tls: &GatewayTls,
    ) -> Result<Vec<ListenerReport>, GatewayClientError> {
        let request = GatewayRequest::PutTls { owner: owner.to_owned(), tls: tls.clone() };
        match self.ask(&request).await? {
            GatewayResponse::Held { listeners } => Ok(listeners),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the gateway's version, its in-flight traffic for each backend, and the totals of
    /// each route.
    ///
    /// # Errors
    ///
    /// Fails if no gateway is running, or if it does not respond in time.
    pub async fn status(&self) -> Result<GatewayStatus, GatewayClientError> {
        match self.ask(&GatewayRequest::Status).await? {
            GatewayResponse::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// Opens a connection on which another member's gateway can reach the tasks of the member
    /// `owner`. `worker` is the calling member, if that is a worker.
    ///
    /// # Errors
    ///
    /// Fails if the control socket cannot be opened or written to.
    pub async fn connect_peer(
        &self,
        owner: String,
        worker: Option<NodeId>,
    ) -> io::Result<UnixStream> {
        let mut connection = GatewayConnection::open(&self.socket).await?;
        connection.send_one_way(&GatewayRequest::Peer { owner, worker }).await?;
        Ok(connection.stream.into_inner())
    }

    /// Waits until the running gateway exits. Returns at once if none is running.
    pub async fn wait_for_exit(&self) {
        if let Ok(mut connection) = GatewayConnection::open(&self.socket).await {
            // The gateway sends nothing without a request, so this read finishes only when the
            // gateway exits.
            let _ = connection.stream.read_u8().await;
        }
    }

    /// Sends a request on a new connection, and retries while the gateway is handing over.
    async fn ask(&self, request: &GatewayRequest) -> Result<GatewayResponse, GatewayClientError> {
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        loop {
            let mut connection = GatewayConnection::open(&self.socket).await.map_err(|source| {
                GatewayClientError::Unreachable { socket: self.socket.clone(), source }
            })?;
            match connection.ask(request).await {
                Ok(GatewayResponse::Refused { why }) => {
                    return Err(GatewayClientError::Rejected(why));
                }
                Ok(GatewayResponse::Moved) if Instant::now() < deadline => {}
                // The gateway exited between `connect` and the response. Every request is
                // idempotent, so retry.
                Err(error) if is_disconnect(&error) && Instant::now() < deadline => {}
                Ok(response) => return Ok(response),
                Err(error) => return Err(GatewayClientError::NoResponse(error)),
            }
            sleep(HANDOVER_RETRY_DELAY).await;
        }
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    [UnexpectedEof, ConnectionReset, BrokenPipe].contains(&error.kind())
}

fn unexpected(response: &GatewayResponse) -> GatewayClientError {
    let name = format!("{response:?}");
    let end = name.find([' ', '(']).unwrap_or(name.len());
    let why = format!("the response {} does not match the request", &name[..end]);
    GatewayClientError::NoResponse(io::Error::new(io::ErrorKind::InvalidData, why))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn message_of_another_version_is_named_before_its_content_is_read() {
        let line = br#"{"version": 9, "message": {"unheard": 1}}"#;
        let error = parse_message::<GatewayRequest>(line).unwrap_err();
        assert_eq!(error.to_string(), "unsupported message version 9");
    }

    proptest! {
        #[test]
        fn message_is_read_only_if_it_is_complete(why in any::<String>(), cut in any::<usize>()) {
            let response = GatewayResponse::Refused { why };
            let line = serde_json::to_vec(&GatewayMessage::new(&response)).unwrap();
            prop_assert_eq!(parse_message::<GatewayResponse>(&line).unwrap(), response);
            prop_assert!(parse_message::<GatewayResponse>(&line[..cut % line.len()]).is_err());
            prop_assert!(parse_message::<GatewayRequest>(&line).is_err());
        }

        #[test]
        fn damaged_requests_do_not_panic(place in 0usize..400, byte in any::<u8>()) {
            let request = serde_json::json!({"version": 1, "message": {"put": {
                "owner": "a", "part": {"cluster": "x", "listeners": [{
                    "name": "web:80", "address": "::", "port": 80, "protocol": "http",
                    "routes": [{"host": "a.b", "path": "/", "service": "web", "backends": [
                        {"task": "1", "address": "127.0.0.1:80", "state": "ready"}]}]}]}}}});
            let mut line = serde_json::to_vec(&request).unwrap();
            prop_assert!(parse_message::<GatewayRequest>(&line).is_ok());
            let place = place % line.len();
            line[place] = byte;
            let _ = parse_message::<GatewayRequest>(&line);
        }
    }
}
