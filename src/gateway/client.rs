//! The client of this computer's gateway: a line of JSON for each request and answer, over a unix socket.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::NodeId;
use raptor_model::gateway::{
    GATEWAY_MESSAGE_MAX, GATEWAY_VERSION, GatewayAnswer, GatewayMessage, GatewayPart,
    GatewayRequest, GatewayStatus, GatewayTls, ListenerReport,
};
use raptor_sys::files::SocketPath;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};

pub const SOCKET_NAME: &str = "gateway.sock";

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a gateway may take to hand over to a newer one.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause before the next poll for the newer one.
const MOVE_INTERVAL: Duration = Duration::from_millis(20);

/// Why the gateway did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum GatewayClientError {
    /// No gateway runs, or it cannot be reached.
    #[error("no gateway answers at {}", socket.display())]
    Unreachable {
        socket: PathBuf,
        #[source]
        source: io::Error,
    },
    /// It did not answer, or not in time.
    #[error("the gateway did not answer")]
    BrokenOff(#[source] io::Error),
    #[error("the gateway refused: {0}")]
    Refused(String),
}

/// Reads a message. None: the other side has ended the connection.
pub async fn read_message<T: DeserializeOwned>(
    stream: &mut BufReader<UnixStream>,
) -> io::Result<Option<T>> {
    let mut line = Vec::new();
    stream.take(GATEWAY_MESSAGE_MAX as u64).read_until(b'\n', &mut line).await?;
    if line.is_empty() {
        return Ok(None);
    }
    if !line.ends_with(b"\n") {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the message has no end"));
    }
    parse_message(&line).map(Some)
}

pub fn parse_message<T: DeserializeOwned>(line: &[u8]) -> io::Result<T> {
    /// Checks the version before the rest, which may have another form.
    #[derive(serde::Deserialize)]
    struct Version {
        version: u32,
    }
    let Version { version } = serde_json::from_slice(line)?;
    if version != GATEWAY_VERSION {
        let why = format!("version {version} of the messages is unknown here");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let message: GatewayMessage<T> = serde_json::from_slice(line)?;
    Ok(message.message)
}

pub async fn write_message<T: Serialize>(
    stream: &mut BufReader<UnixStream>,
    message: T,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(&GatewayMessage::new(message))?;
    line.push(b'\n');
    stream.write_all(&line).await
}

#[derive(Debug)]
pub struct GatewayConnection {
    stream: BufReader<UnixStream>,
}

impl GatewayConnection {
    pub async fn open(socket: &Path) -> io::Result<Self> {
        let short = SocketPath::new(socket)?;
        Ok(Self { stream: BufReader::new(UnixStream::connect(short.as_path()).await?) })
    }

    pub async fn ask(&mut self, request: &GatewayRequest) -> io::Result<GatewayAnswer> {
        let answer = async {
            write_message(&mut self.stream, request).await?;
            read_message(&mut self.stream).await?.ok_or(io::ErrorKind::UnexpectedEof.into())
        };
        timeout(ANSWER_TIMEOUT, answer).await?
    }

    /// Sends a request that no line answers.
    pub async fn send(&mut self, request: &GatewayRequest) -> io::Result<()> {
        write_message(&mut self.stream, request).await
    }

    /// The socket, for descriptors that come beside the messages.
    pub fn stream(&mut self) -> &mut BufReader<UnixStream> {
        &mut self.stream
    }
}

/// Talks to the gateway of this computer, whichever program it is at the moment.
#[derive(Debug, Clone)]
pub struct GatewayClient {
    socket: PathBuf,
}

impl GatewayClient {
    pub fn new(folder: &Path) -> Self {
        Self { socket: folder.join(SOCKET_NAME) }
    }

    /// Replaces everything that `owner` publishes. When this returns, the change holds: backends that drain
    /// get no new request. Listeners that fail have an error in their report and are tried again. After an
    /// error nothing has changed; after `BrokenOff` perhaps all.
    pub async fn put(
        &self,
        owner: &str,
        part: &GatewayPart,
    ) -> Result<Vec<ListenerReport>, GatewayClientError> {
        let request = GatewayRequest::Put { owner: owner.to_owned(), part: part.clone() };
        match self.ask(&request).await? {
            GatewayAnswer::Held { listeners } => Ok(listeners),
            other => Err(unexpected(&other)),
        }
    }

    /// Replaces what `owner` knows about TLS. The reports are about the ports for HTTP and for HTTPS.
    pub async fn put_tls(
        &self,
        owner: &str,
        tls: &GatewayTls,
    ) -> Result<Vec<ListenerReport>, GatewayClientError> {
        let request = GatewayRequest::PutTls { owner: owner.to_owned(), tls: tls.clone() };
        match self.ask(&request).await? {
            GatewayAnswer::Held { listeners } => Ok(listeners),
            other => Err(unexpected(&other)),
        }
    }

    pub async fn status(&self) -> Result<GatewayStatus, GatewayClientError> {
        match self.ask(&GatewayRequest::Status).await? {
            GatewayAnswer::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// A connection on which another member's gateway talks to this one, about the tasks of `owner`. `worker`
    /// is that member, if it is one.
    pub async fn connect_peer(
        &self,
        owner: String,
        worker: Option<NodeId>,
    ) -> io::Result<UnixStream> {
        let mut connection = GatewayConnection::open(&self.socket).await?;
        connection.send(&GatewayRequest::Peer { owner, worker }).await?;
        Ok(connection.stream.into_inner())
    }

    pub async fn ended(&self) {
        if let Ok(mut connection) = GatewayConnection::open(&self.socket).await {
            // It says nothing unless it is asked, so only its end makes this return.
            let _ = connection.stream.read_u8().await;
        }
    }

    async fn ask(&self, request: &GatewayRequest) -> Result<GatewayAnswer, GatewayClientError> {
        let deadline = Instant::now() + MOVE_TIMEOUT;
        loop {
            let mut connection = GatewayConnection::open(&self.socket).await.map_err(|source| {
                GatewayClientError::Unreachable { socket: self.socket.clone(), source }
            })?;
            match connection.ask(request).await {
                Ok(GatewayAnswer::Refused { why }) => return Err(GatewayClientError::Refused(why)),
                Ok(GatewayAnswer::Moved) if Instant::now() < deadline => {}
                // It ended between `connect` and the answer. Every request can be repeated.
                Err(error) if is_end(&error) && Instant::now() < deadline => {}
                Ok(answer) => return Ok(answer),
                Err(error) => return Err(GatewayClientError::BrokenOff(error)),
            }
            sleep(MOVE_INTERVAL).await;
        }
    }
}

fn is_end(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    [UnexpectedEof, ConnectionReset, BrokenPipe].contains(&error.kind())
}

fn unexpected(answer: &GatewayAnswer) -> GatewayClientError {
    let name = format!("{answer:?}");
    let end = name.find([' ', '(']).unwrap_or(name.len());
    let why = format!("the answer {} does not fit the request", &name[..end]);
    GatewayClientError::BrokenOff(io::Error::new(io::ErrorKind::InvalidData, why))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn message_of_another_version_is_named_before_its_content_is_read() {
        let line = br#"{"version": 9, "message": {"unheard": 1}}"#;
        let error = parse_message::<GatewayRequest>(line).unwrap_err();
        assert_eq!(error.to_string(), "version 9 of the messages is unknown here");
    }

    proptest! {
        #[test]
        fn any_line_is_read_or_refused(line in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_message::<GatewayRequest>(&line);
            let _ = parse_message::<GatewayAnswer>(&line);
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
