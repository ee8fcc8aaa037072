//! The client side of streams between members: gossip, document sync, gateway connections and API
//! requests.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::Limited;
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use quinn::{Connection, RecvStream, SendStream};
use raptor_api::blobs::GetBlob;
use raptor_api::error::UnreachableCause;
use raptor_api::one_off::StartRun;
use raptor_api::request::{GetOwnLogs, RunCommand};
use raptor_api::snapshots::{GetRepositoryFile, ListRepositoryFiles, RequestLease};
use raptor_api::transport::{Body, RawRequest, RawResponse};
use raptor_api::{AgentError, ApiClient, ClientError, Duplex, Transport};
use raptor_mesh::stream::endpoint::Lane;
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_mesh::{KeepAlive, StreamEndpoint, StreamError};
use raptor_model::root_cause::innermost_message;
use raptor_model::{NodeId, Purpose};
use raptor_planner::workers::mark_worker_text;
use raptor_snapshots::LocalRepository;
use raptor_store::document::{Batch, BatchReceiver, encode_batch_frames};
use raptor_sys::task::spawn;
use tokio::io::{AsyncRead, join};
use tokio::time::timeout;

use crate::cluster::handle::{Command, EventLoopHandle};
use crate::peers::guarded_stream::GuardedStream;
use crate::peers::table::PeerTable;
use crate::peers::worker_responses::ResponseFilter;
use crate::peers::{BODY_SIZE_MAX, PeerRequest};

/// The timeout for a gossip exchange, for a push, and for each message of a document sync.
pub(crate) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of a document sync with another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncResult {
    /// Whether both documents were already equal.
    pub is_equal: bool,
    /// The number of this member's updates whose timestamps are too far ahead of the other member's
    /// clock.
    pub ahead: usize,
    /// The digest of the other member's journal, or `None` if it did not arrive.
    pub journal: Option<u64>,
}

/// Opens streams to other members and runs the client side of each protocol. Clones are cheap.
#[derive(Clone)]
pub struct PeerClient {
    endpoint: StreamEndpoint,
    handle: EventLoopHandle,
    table: Arc<PeerTable>,
}

impl PeerClient {
    pub fn new(endpoint: StreamEndpoint, handle: EventLoopHandle, table: Arc<PeerTable>) -> Self {
        Self { endpoint, handle, table }
    }

    pub(crate) fn table(&self) -> &PeerTable {
        &self.table
    }

    /// Makes new requests to `node` use a new connection. See [`StreamEndpoint::force_reconnect`].
    pub fn replace_connection(&self, node: NodeId) {
        self.endpoint.force_reconnect(node);
    }

    pub(crate) async fn open_stream(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<(SendStream, RecvStream), AgentError> {
        let (send, receive, _) = self.open_on(node, request).await?;
        Ok((send, receive))
    }

    /// Opens a stream with keep-alives, so that it may stay idle for a long time.
    async fn open_duplex(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<Box<dyn Duplex>, ClientError> {
        let opened = timeout(EXCHANGE_TIMEOUT, self.open_on(node, request)).await;
        let (send, receive, connection) =
            opened.map_err(|_| no_response_error(self.table.name_of(node)))??;
        Ok(Box::new(GuardedStream::new(join(receive, send), KeepAlive::new(&connection))))
    }

    async fn open_on(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<(SendStream, RecvStream, Connection), ClientError> {
        let header = serde_json::to_vec(request)
            .map_err(|error| AgentError::Bug(format!("a request cannot be encoded: {error}")))?;
        let lane = if *request == PeerRequest::Gateway { Lane::Services } else { Lane::Cluster };

        let mut connection = self.connect(node, lane).await?;
        let mut opened = connection.open_bi().await;
        if opened.is_err() {
            // The connection may belong to the member's previous run, so try once more.
            connection = self.connect(node, lane).await?;
            opened = connection.open_bi().await;
        }

        let (mut send, receive) =
            opened.map_err(|error| connection_failed(self.table.name_of(node), &error))?;
        write_frame(&mut send, &header)
            .await
            .map_err(|error| connection_failed(self.table.name_of(node), &error))?;
        Ok((send, receive, connection))
    }

    async fn connect(&self, node: NodeId, lane: Lane) -> Result<Connection, ClientError> {
        self.endpoint.connect_on(node, lane).await.map_err(|error| {
            let cause = match error {
                StreamError::Untrusted(_) => UnreachableCause::NotAMember,
                StreamError::Refused(_) => UnreachableCause::Rejected,
                StreamError::WrongKey(_) => UnreachableCause::WrongKey,
                StreamError::Timeout { limit, .. } => UnreachableCause::Timeout { limit },
                other => return connection_failed(self.table.name_of(node), &other),
            };
            ClientError::MemberUnreachable { member: self.table.name_of(node), cause }
        })
    }

    /// Performs one gossip push-pull with `node`. `request` is the first message.
    pub async fn exchange_gossip(&self, node: NodeId, request: Vec<u8>) -> Result<(), AgentError> {
        with_timeout(EXCHANGE_TIMEOUT, async {
            let (mut send, mut receive) = self.open_stream(node, &PeerRequest::Exchange).await?;
            let mut next = Some(request);
            while let Some(request) = next {
                write_body_frame(&mut send, &request).await?;
                let response = read_body_frame(&mut receive).await?;
                next = self
                    .handle
                    .ask(|reply| Command::ExchangeResponse { source: node, response, reply })
                    .await?;
            }
            Ok(())
        })
        .await
    }

    /// Compares this member's document with that of `node`, and exchanges the updates that either
    /// lacks. `journal` is the digest of this member's journal. An error never leaves the updates
    /// partly applied on either side.
    pub async fn sync(&self, node: NodeId, journal: u64) -> Result<SyncResult, AgentError> {
        let (result, mut receive) = self.exchange_batches(node, Some(journal)).await?;
        if !result.is_equal {
            with_timeout(EXCHANGE_TIMEOUT, read_body_frame(&mut receive)).await?;
        }
        Ok(SyncResult { journal: read_digest(&mut receive).await, ..result })
    }

    /// Like [`Self::sync`], but succeeds as soon as this member has stored the updates that it
    /// lacked, even if the disk of `node` is full.
    pub async fn pull(&self, node: NodeId) -> Result<(), AgentError> {
        self.exchange_batches(node, None).await.map(drop)
    }

    /// Exchanges the missing updates with `node`. Also returns the stream on which `node` will
    /// confirm that it has stored them.
    async fn exchange_batches(
        &self,
        node: NodeId,
        journal: Option<u64>,
    ) -> Result<(SyncResult, RecvStream), AgentError> {
        let offer = self.handle.ask(Command::Offer).await?;
        let request = PeerRequest::Sync { journal };
        let (mut send, mut receive) =
            with_timeout(EXCHANGE_TIMEOUT, self.open_stream(node, &request)).await?;
        write_body_frame(&mut send, &offer).await?;
        let summary = with_timeout(EXCHANGE_TIMEOUT, read_body_frame(&mut receive)).await?;
        if summary.is_empty() {
            return Ok((SyncResult { is_equal: true, ahead: 0, journal: None }, receive));
        }

        let request = self.handle.ask(|reply| Command::Compare { summary, reply }).await?;
        write_body_frame(&mut send, &request.message).await?;
        let wanted = with_timeout(EXCHANGE_TIMEOUT, read_body_frame(&mut receive)).await?;
        let theirs = read_batches(&mut receive).await?;

        let ours = self.handle.ask(|reply| Command::FindWantedUpdates { wanted, reply }).await?;
        send_batches(&mut send, &ours).await?;
        if !theirs.is_empty() {
            let apply = |reply| Command::Apply { source: node, batches: theirs, reply };
            self.handle.ask(apply).await?;
        }
        Ok((SyncResult { is_equal: false, ahead: request.ahead, journal: None }, receive))
    }

    /// Sends new updates to `node` and waits until they are on its disk. Returns the number of
    /// batches whose timestamps are too far ahead of its clock.
    pub async fn push(&self, node: NodeId, batches: &[Batch]) -> Result<usize, AgentError> {
        with_timeout(EXCHANGE_TIMEOUT, async {
            let (mut send, mut receive) = self.open_stream(node, &PeerRequest::Push).await?;
            send_batches(&mut send, batches).await?;
            let response = read_body_frame(&mut receive).await?;
            let ahead = response.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
            Ok(usize::try_from(ahead).unwrap_or(usize::MAX))
        })
        .await
    }

    /// Asks `node` to pull this member's updates, and waits until it has done so. A pull over a
    /// slow link may take minutes, so only its steps have timeouts.
    pub async fn request_pull(&self, node: NodeId) -> Result<(), AgentError> {
        let mut stream = self.open_duplex(node, &PeerRequest::Notify).await?;
        read_body_frame(&mut stream).await.map(drop)
    }

    /// Opens a stream to the gateway of `node`. The stream closes at once if `node` runs no
    /// gateway.
    pub async fn open_gateway_stream(&self, node: NodeId) -> Result<Box<dyn Duplex>, AgentError> {
        Ok(self.open_duplex(node, &PeerRequest::Gateway).await?)
    }

    pub fn api(&self, node: NodeId) -> ApiClient {
        ApiClient::with_transport(Arc::new(MeshTransport { client: self.clone(), node }))
    }
}

/// Carries HTTP requests to another member's agent. Each request has its own stream, so there is
/// nothing to pool.
struct MeshTransport {
    client: PeerClient,
    node: NodeId,
}

impl MeshTransport {
    /// Returns the filter for the response to `request`, or `None` for a full member, whose
    /// responses are trusted.
    fn filter_for(&self, request: &RawRequest) -> Result<Option<ResponseFilter>, ClientError> {
        let table = &self.client.table;
        if table.role(self.node).is_some_and(|role| role.may(Purpose::ReportTasksAndData)) {
            return Ok(None);
        }

        let Some(worker) = table.worker_record(self.node) else {
            // Only full members grant leases. An evicted grantor may release its lease during its
            // grace period, which a stolen member does not get.
            if request.is::<RequestLease>() && table.role(self.node).is_some() {
                return Ok(None);
            }
            let cause = UnreachableCause::NotAMember;
            return Err(ClientError::MemberUnreachable { member: table.name_of(self.node), cause });
        };
        Ok(Some(ResponseFilter::new(worker, request)?))
    }
}

#[async_trait]
impl Transport for MeshTransport {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let filter = self.filter_for(&request)?;
        let is_stream = has_streamed_response(&request);

        let stream = self.client.open_duplex(self.node, &PeerRequest::Api).await?;
        let response = send_over(stream, &self.client.table.name_of(self.node), request).await?;
        match filter {
            Some(filter) => filter.apply(response, is_stream).await,
            None => Ok(response),
        }
    }
}

/// Returns whether the caller consumes the response piece by piece, and limits the size of each
/// piece itself.
fn has_streamed_response(request: &RawRequest) -> bool {
    request.is::<GetOwnLogs>()
        || request.is::<StartRun>()
        || request.is::<RunCommand>()
        || request.is::<GetBlob>()
}

/// Sends one HTTP request to `member` over `stream`, and limits the size of the response.
async fn send_over(
    stream: Box<dyn Duplex>,
    member: &str,
    request: RawRequest,
) -> Result<RawResponse, ClientError> {
    let failed = |error: hyper::Error| connection_failed(member.to_owned(), &error);
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await.map_err(failed)?;
    spawn(connection.with_upgrades());

    let is_stream = has_streamed_response(&request);
    // Every file that a repository has accepted must be readable again.
    let reads_repository = request.is::<GetRepositoryFile>() || request.is::<ListRepositoryFiles>();
    let size_max = if reads_repository { LocalRepository::FILE_SIZE_MAX } else { BODY_SIZE_MAX };
    let response = sender.send_request(request.into_http()?).await.map_err(failed)?;

    // A faulty member must not exhaust this member's memory. Only streamed responses are never
    // buffered.
    let is_unlimited = is_stream && response.status().is_success();
    let limit = if is_unlimited { usize::MAX } else { size_max };
    Ok(response.map(|body| Body::wrap(Limited::new(body, limit))))
}

/// Returns the error for a member that has not responded within [`EXCHANGE_TIMEOUT`].
pub(crate) fn no_response_error(member: String) -> ClientError {
    let cause = UnreachableCause::Timeout { limit: EXCHANGE_TIMEOUT };
    ClientError::MemberUnreachable { member, cause }
}

fn connection_failed(member: String, error: &dyn std::error::Error) -> ClientError {
    // The error may quote the reason with which a worker has closed the connection.
    let why = mark_worker_text(&innermost_message(error));
    ClientError::MemberUnreachable { member, cause: UnreachableCause::ConnectionFailed { why } }
}

/// Runs one step of an exchange with another member, with the timeout `limit`.
///
/// # Errors
///
/// Fails with the error of `work`, or with [`AgentError::Unavailable`] after `limit`.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, AgentError>>,
) -> Result<T, AgentError> {
    timeout(limit, work).await.unwrap_or_else(|_| {
        let limit = humantime::format_duration(limit);
        Err(AgentError::Unavailable(format!("no response within {limit}")))
    })
}

pub(crate) fn unavailable(error: &dyn std::fmt::Display) -> AgentError {
    AgentError::Unavailable(error.to_string())
}

pub(crate) async fn read_body_frame(
    receive: &mut (impl AsyncRead + Unpin),
) -> Result<Bytes, AgentError> {
    read_frame(receive, BODY_SIZE_MAX)
        .await
        .map_err(|error| unavailable(&error))?
        .ok_or_else(|| AgentError::Unavailable("the stream ended early".to_owned()))
}

async fn read_digest(receive: &mut RecvStream) -> Option<u64> {
    let frame = with_timeout(EXCHANGE_TIMEOUT, read_body_frame(receive)).await.ok()?;
    frame.first_chunk().map(|digest| u64::from_le_bytes(*digest))
}

pub(crate) async fn write_body_frame(
    send: &mut SendStream,
    bytes: &[u8],
) -> Result<(), AgentError> {
    write_frame(send, bytes).await.map_err(|error| unavailable(&error))
}

/// Sends updates in as many frames as needed. The timeout applies to each frame.
pub(crate) async fn send_batches(
    send: &mut SendStream,
    batches: &[Batch],
) -> Result<(), AgentError> {
    for frame in encode_batch_frames(batches) {
        with_timeout(EXCHANGE_TIMEOUT, write_body_frame(send, &frame)).await?;
    }
    Ok(())
}

pub(crate) async fn read_batches(receive: &mut RecvStream) -> Result<Vec<Batch>, AgentError> {
    let mut incoming = BatchReceiver::default();
    loop {
        let frame = with_timeout(EXCHANGE_TIMEOUT, read_body_frame(receive)).await?;
        if !incoming.add(&frame).map_err(|error| unavailable(&error))? {
            return Ok(incoming.into_batches());
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use raptor_api::request::ListApps;
    use raptor_api::{LogsRequest, Request};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Returns whether a response with this status and body size can be read completely.
    async fn is_read(request: &impl Request, status: &str, size: usize) -> bool {
        let (near, mut far) = duplex(64 * 1024);
        let mut response =
            format!("HTTP/1.1 {status}\r\ncontent-length: {size}\r\n\r\n").into_bytes();
        response.extend_from_slice(&vec![0; size]);
        let _member = tokio::spawn(async move {
            far.read_u8().await.unwrap();
            // The caller hangs up at the limit.
            let _ = far.write_all(&response).await;
            far
        });
        let request = RawRequest::new(request).unwrap();
        let response = send_over(Box::new(near), "b", request).await.unwrap();
        response.into_body().collect().await.is_ok()
    }

    #[tokio::test]
    async fn large_file_of_a_store_can_be_read_back() {
        let file = GetRepositoryFile { session: "a".into(), kind: "pack".into(), id: "b".into() };
        assert!(is_read(&file, "200 OK", BODY_SIZE_MAX + 1).await);
    }

    #[tokio::test]
    async fn only_a_log_may_be_longer_than_the_limit() {
        let logs = GetOwnLogs(LogsRequest { app: "shop".into(), ..LogsRequest::default() });
        assert!(is_read(&ListApps, "200 OK", BODY_SIZE_MAX).await);
        assert!(!is_read(&ListApps, "200 OK", BODY_SIZE_MAX + 1).await);
        assert!(is_read(&logs, "200 OK", BODY_SIZE_MAX + 1).await);
        assert!(!is_read(&logs, "404 Not Found", BODY_SIZE_MAX + 1).await);
    }
}
