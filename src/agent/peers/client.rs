//! Requests to other members.

use std::io;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::Limited;
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use quinn::{Connection, RecvStream, SendStream};
use raptor_api::compression::{FRAME_SIZE_MAX, decompress};
use raptor_api::one_off::StartRun;
use raptor_api::request::GetOwnLogs;
use raptor_api::snapshots::{GetStoreFile, ListStoreFiles, RequestLease};
use raptor_api::transport::{Body, RawRequest, RawResponse};
use raptor_api::{
    AgentError, ApiClient, ClientError, Duplex, MeshView, TerminalRequest, Transport,
};
use raptor_machines::config::{Artefact, ArtefactStore};
use raptor_mesh::stream::endpoint::Lane;
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_mesh::{KeepAlive, StreamEndpoint};
use raptor_model::{NodeId, Role};
use raptor_planner::workers::mark_worker_text;
use raptor_snapshots::StoreFolder;
use raptor_store::document::{Batch, BatchReceiver, frames};
use raptor_sys::task::{spawn, spawn_blocking};
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf, join};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::cluster::handle::{AgentHandle, Command};
use crate::peers::table::PeerTable;
use crate::peers::worker_responses::{ResponseFilter, bind_mesh_view};
use crate::peers::{
    BODY_SIZE_MAX, COMPRESSED, ConnectResult, PROCESS_FRAME_SIZE_MAX, PeerRequest, decode_event,
};
use crate::process::program::ProcessEvent;

/// Time limit for a gossip exchange, a push, and each message of a sync.
pub(crate) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncResult {
    pub is_equal: bool,
    /// Own updates that are too far ahead of the other member's clock.
    pub ahead: usize,
    /// The digest of its journal.
    pub journal: Option<u64>,
}

#[derive(Clone)]
pub struct PeerClient {
    endpoint: StreamEndpoint,
    handle: AgentHandle,
    table: Arc<PeerTable>,
}

/// A stream that keeps its connection open.
struct KeepAliveStream {
    stream: Join<RecvStream, SendStream>,
    _alive: KeepAlive,
}

impl AsyncRead for KeepAliveStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for KeepAliveStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl PeerClient {
    pub fn new(endpoint: StreamEndpoint, handle: AgentHandle, table: Arc<PeerTable>) -> Self {
        Self { endpoint, handle, table }
    }

    pub(crate) fn table(&self) -> &PeerTable {
        &self.table
    }

    /// Marks advice in the reason for a failure, if a worker gave that reason.
    fn mark_reason(&self, node: NodeId, reason: &mut String) {
        if self.table.worker(node).is_some() {
            *reason = mark_worker_text(reason);
        }
    }

    /// Makes new requests to `node` use a new connection. See [`StreamEndpoint::replace`].
    pub fn replace_connection(&self, node: NodeId) {
        self.endpoint.replace(node);
    }

    pub(crate) async fn open(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<(SendStream, RecvStream), AgentError> {
        let (send, receive, _) = self.open_on(node, request).await?;
        Ok((send, receive))
    }

    /// Opens a stream on which both sides may be silent for a long time.
    async fn open_long(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<(SendStream, RecvStream, KeepAlive), AgentError> {
        let (send, receive, connection) = self.open_on(node, request).await?;
        Ok((send, receive, KeepAlive::new(&connection)))
    }

    async fn open_duplex(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<Box<dyn Duplex>, AgentError> {
        let (send, receive, alive) = self.open_long(node, request).await?;
        Ok(Box::new(KeepAliveStream { stream: join(receive, send), _alive: alive }))
    }

    async fn open_on(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<(SendStream, RecvStream, Connection), AgentError> {
        let header = serde_json::to_vec(request)
            .map_err(|error| AgentError::Bug(format!("a request cannot be encoded: {error}")))?;
        let lane = if *request == PeerRequest::Gateway { Lane::Services } else { Lane::Cluster };
        let connection =
            self.endpoint.connect_on(node, lane).await.map_err(|error| unavailable(&error))?;
        // The connection may belong to the member's previous run, so try once more.
        let (mut send, receive, connection) = if let Ok((send, receive)) =
            connection.open_bi().await
        {
            (send, receive, connection)
        } else {
            let again =
                self.endpoint.connect_on(node, lane).await.map_err(|error| unavailable(&error))?;
            let (send, receive) = again.open_bi().await.map_err(|error| unavailable(&error))?;
            (send, receive, again)
        };
        write(&mut send, &header).await?;
        Ok((send, receive, connection))
    }

    /// One gossip push-pull with `node`.
    pub async fn exchange(&self, node: NodeId, request: Vec<u8>) -> Result<(), AgentError> {
        within(EXCHANGE_TIMEOUT, async {
            let (mut send, mut receive) = self.open(node, &PeerRequest::Exchange).await?;
            let mut next = Some(request);
            while let Some(request) = next {
                write(&mut send, &request).await?;
                let answer = read(&mut receive).await?;
                next = self
                    .handle
                    .ask(|reply| Command::ExchangeAnswer { source: node, answer, reply })
                    .await?;
            }
            Ok(())
        })
        .await
    }

    /// Compares both documents and exchanges what either lacks. After an error neither side has applied a
    /// part of the updates.
    pub async fn sync(&self, node: NodeId, journal: u64) -> Result<SyncResult, AgentError> {
        let (result, mut receive) = self.exchange_batches(node, Some(journal)).await?;
        if !result.is_equal {
            within(EXCHANGE_TIMEOUT, read(&mut receive)).await?;
        }
        Ok(SyncResult { journal: read_digest(&mut receive).await, ..result })
    }

    /// Like [`Self::sync`], but succeeds as soon as this member has stored what it lacked. The disk of `node` may be
    /// full.
    pub async fn pull(&self, node: NodeId) -> Result<(), AgentError> {
        self.exchange_batches(node, None).await.map(drop)
    }

    /// Also returns the stream, on which the other member confirms the batches that it has received.
    async fn exchange_batches(
        &self,
        node: NodeId,
        journal: Option<u64>,
    ) -> Result<(SyncResult, RecvStream), AgentError> {
        let offer = self.handle.ask(Command::Offer).await?;
        let request = PeerRequest::Sync { journal };
        let (mut send, mut receive) = within(EXCHANGE_TIMEOUT, self.open(node, &request)).await?;
        write(&mut send, &offer).await?;
        let summary = within(EXCHANGE_TIMEOUT, read(&mut receive)).await?;
        if summary.is_empty() {
            return Ok((SyncResult { is_equal: true, ahead: 0, journal: None }, receive));
        }
        let request = self.handle.ask(|reply| Command::Compare { summary, reply }).await?;
        write(&mut send, &request.message).await?;
        let wanted = within(EXCHANGE_TIMEOUT, read(&mut receive)).await?;
        let theirs = read_batches(&mut receive).await?;
        let ours = self.handle.ask(|reply| Command::Wanted { wanted, reply }).await?;
        send_batches(&mut send, &ours).await?;
        if !theirs.is_empty() {
            let apply = |reply| Command::Apply { source: node, batches: theirs, reply };
            self.handle.ask(apply).await?;
        }
        Ok((SyncResult { is_equal: false, ahead: request.ahead, journal: None }, receive))
    }

    /// Sends new updates to `node` and waits until they are on its disk. Returns how many are too far ahead
    /// of its clock.
    pub async fn push(&self, node: NodeId, batches: &[Batch]) -> Result<usize, AgentError> {
        within(EXCHANGE_TIMEOUT, async {
            let (mut send, mut receive) = self.open(node, &PeerRequest::Push).await?;
            send_batches(&mut send, batches).await?;
            let answer = read(&mut receive).await?;
            let ahead = answer.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
            Ok(usize::try_from(ahead).unwrap_or(usize::MAX))
        })
        .await
    }

    pub async fn exec(
        &self,
        node: NodeId,
        argv: Vec<String>,
        timeout_ms: u64,
        input: Bytes,
        events: mpsc::Sender<ProcessEvent>,
    ) {
        let run = async {
            let request = PeerRequest::Exec { argv, timeout_ms, has_input: !input.is_empty() };
            let (mut send, mut receive, _alive) = self.open_long(node, &request).await?;
            if !input.is_empty() {
                write_frame(&mut send, &input).await.map_err(|error| unavailable(&error))?;
            }
            while let Some(payload) = read_frame(&mut receive, PROCESS_FRAME_SIZE_MAX)
                .await
                .map_err(|error| unavailable(&error))?
            {
                let Some(mut event) = decode_event(&payload) else { continue };
                if let ProcessEvent::Failed(reason) = &mut event {
                    self.mark_reason(node, reason);
                }
                let last = matches!(event, ProcessEvent::Exited(_) | ProcessEvent::Failed(_));
                if events.send(event).await.is_err() || last {
                    return Ok(());
                }
            }
            Err(AgentError::Unavailable("the connection to it was lost".to_owned()))
        };
        if let Err(error) = run.await {
            let _ = events.send(ProcessEvent::Failed(error.to_string())).await;
        }
    }

    /// Downloads an artefact from `node` into `store`, continuing an earlier attempt. Returns false if `node`
    /// does not have it.
    pub async fn artefact(
        &self,
        node: NodeId,
        store: &ArtefactStore,
        wanted: &Artefact,
    ) -> Result<bool, AgentError> {
        self.download(node, store, &wanted.sha256, wanted.bytes..=wanted.bytes).await
    }

    /// The same for a file whose size is within `size`.
    pub async fn download(
        &self,
        node: NodeId,
        store: &ArtefactStore,
        sha256: &str,
        size: RangeInclusive<u64>,
    ) -> Result<bool, AgentError> {
        let mut incoming = store.resume(sha256).map_err(|error| unavailable(&error))?;
        let request = PeerRequest::Artefact {
            sha256: sha256.to_owned(),
            offset: incoming.length(),
            compressed: true,
        };
        let (_send, mut receive) = within(EXCHANGE_TIMEOUT, self.open(node, &request)).await?;
        let first = within(EXCHANGE_TIMEOUT, read(&mut receive)).await?;
        if first.is_empty() {
            return Ok(false);
        }
        while let Some(mut piece) = within(EXCHANGE_TIMEOUT, read_piece(&mut receive)).await? {
            if first[..] == *COMPRESSED {
                piece = decompress(piece).await.map_err(|error| unavailable(&error))?;
            }
            if incoming.length() + piece.len() as u64 > *size.end() {
                incoming.discard();
                return Err(AgentError::Invalid("it is longer than it should be".to_owned()));
            }
            incoming.write(&piece).map_err(|error| unavailable(&error))?;
        }
        if incoming.length() < *size.start() {
            return Err(AgentError::Unavailable("the download was interrupted".to_owned()));
        }
        let finished = spawn_blocking(|| incoming.finish()).await;
        let finished = finished.map_err(|error| unavailable(&error))?;
        finished.map_err(|error| unavailable(&error))?;
        Ok(true)
    }

    pub async fn mesh(&self, node: NodeId) -> Result<MeshView, AgentError> {
        within(EXCHANGE_TIMEOUT, async {
            let (_send, mut receive) = self.open(node, &PeerRequest::Mesh).await?;
            let answer = read(&mut receive).await?;
            let mut view = serde_json::from_slice(&answer).map_err(|error| unavailable(&error))?;
            if let Some(worker) = self.table.worker(node) {
                bind_mesh_view(&worker, &mut view);
            }
            Ok(view)
        })
        .await
    }

    pub async fn terminal(
        &self,
        node: NodeId,
        request: TerminalRequest,
    ) -> Result<Box<dyn Duplex>, AgentError> {
        self.open_duplex(node, &PeerRequest::Terminal(request)).await
    }

    /// Opens a stream to the gateway of `node`. It ends at once if there is none.
    pub async fn gateway(&self, node: NodeId) -> Result<Box<dyn Duplex>, AgentError> {
        within(EXCHANGE_TIMEOUT, self.open_duplex(node, &PeerRequest::Gateway)).await
    }

    pub fn api(&self, node: NodeId) -> ApiClient {
        ApiClient::over(Arc::new(MeshTransport { client: self.clone(), node }))
    }

    /// Opens a TCP connection to a port of `node`. The stream is only there for [`ConnectResult::Open`].
    pub async fn connect(
        &self,
        node: NodeId,
        port: u16,
    ) -> Result<(ConnectResult, Box<dyn Duplex>), AgentError> {
        within(EXCHANGE_TIMEOUT, async {
            let mut stream = self.open_duplex(node, &PeerRequest::Connect { port }).await?;
            let answer = read(&mut stream).await?;
            let mut answer =
                serde_json::from_slice(&answer).map_err(|error| unavailable(&error))?;
            if let ConnectResult::Failed { reason } = &mut answer {
                self.mark_reason(node, reason);
            }
            Ok((answer, stream))
        })
        .await
    }
}

/// HTTP with another member's agent. Each request has its own stream, so there is nothing to pool.
struct MeshTransport {
    client: PeerClient,
    node: NodeId,
}

impl MeshTransport {
    /// Returns `None` only for a full member, whose responses are trusted.
    fn filter_for(&self, request: &RawRequest) -> Result<Option<ResponseFilter>, AgentError> {
        let table = &self.client.table;
        if table.role(self.node) == Some(Role::Full) {
            return Ok(None);
        }

        let Some(worker) = table.worker(self.node) else {
            // Only full members grant leases. An evicted grantor may release its lease during its grace
            // period, which a stolen member does not get.
            if request.is::<RequestLease>() && table.role(self.node).is_some() {
                return Ok(None);
            }
            return Err(unavailable(&format!("machine {} is not known as a member", self.node)));
        };
        ResponseFilter::new(worker, request).map(Some)
    }
}

#[async_trait]
impl Transport for MeshTransport {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let filter = self.filter_for(&request)?;
        let is_stream = has_streamed_response(&request);

        let opening = self.client.open_duplex(self.node, &PeerRequest::Api);
        let stream = within(EXCHANGE_TIMEOUT, opening).await?;
        let response = send_over(stream, self.node, request).await?;
        match filter {
            Some(filter) => filter.apply(response, is_stream).await,
            None => Ok(response),
        }
    }
}

fn has_streamed_response(request: &RawRequest) -> bool {
    request.is::<GetOwnLogs>() || request.is::<StartRun>()
}

/// One HTTP request on a stream to `node`.
async fn send_over(
    stream: Box<dyn Duplex>,
    node: NodeId,
    request: RawRequest,
) -> Result<RawResponse, ClientError> {
    let failed = |error| AgentError::Unavailable(format!("{}: {error}", node.short()));
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await.map_err(failed)?;
    spawn(connection.with_upgrades());
    let is_stream = has_streamed_response(&request);
    // Whatever a store has accepted must be readable again.
    let is_of_store = request.is::<GetStoreFile>() || request.is::<ListStoreFiles>();
    let size_max = if is_of_store { StoreFolder::FILE_SIZE_MAX } else { BODY_SIZE_MAX };
    let response = sender.send_request(request.into_http()?).await.map_err(failed)?;
    // A faulty member must not fill this one's memory. Only these are passed on as they come.
    let is_unlimited = is_stream && response.status().is_success();
    let limit = if is_unlimited { usize::MAX } else { size_max };
    Ok(response.map(|body| Body::wrap(Limited::new(body, limit))))
}

pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, AgentError>>,
) -> Result<T, AgentError> {
    timeout(limit, work).await.unwrap_or_else(|_| {
        let limit = humantime::format_duration(limit);
        Err(AgentError::Unavailable(format!("no answer within {limit}")))
    })
}

pub(crate) fn unavailable(error: &dyn std::fmt::Display) -> AgentError {
    AgentError::Unavailable(error.to_string())
}

pub(crate) async fn read(receive: &mut (impl AsyncRead + Unpin)) -> Result<Bytes, AgentError> {
    read_frame(receive, BODY_SIZE_MAX)
        .await
        .map_err(|error| unavailable(&error))?
        .ok_or_else(|| AgentError::Unavailable("the stream ended early".to_owned()))
}

async fn read_digest(receive: &mut RecvStream) -> Option<u64> {
    let frame = within(EXCHANGE_TIMEOUT, read(receive)).await.ok()?;
    frame.first_chunk().map(|digest| u64::from_le_bytes(*digest))
}

async fn read_piece(receive: &mut RecvStream) -> Result<Option<Bytes>, AgentError> {
    read_frame(receive, FRAME_SIZE_MAX).await.map_err(|error| unavailable(&error))
}

pub(crate) async fn write(send: &mut SendStream, bytes: &[u8]) -> Result<(), AgentError> {
    write_frame(send, bytes).await.map_err(|error| unavailable(&error))
}

/// Sends updates in as many messages as needed. Each makes progress within the time limit.
pub(crate) async fn send_batches(
    send: &mut SendStream,
    batches: &[Batch],
) -> Result<(), AgentError> {
    for frame in frames(batches) {
        within(EXCHANGE_TIMEOUT, write(send, &frame)).await?;
    }
    Ok(())
}

pub(crate) async fn read_batches(receive: &mut RecvStream) -> Result<Vec<Batch>, AgentError> {
    let mut incoming = BatchReceiver::default();
    loop {
        let frame = within(EXCHANGE_TIMEOUT, read(receive)).await?;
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
    use raptor_model::identity::testing::key;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Whether an answer with this status and size is read to its end.
    async fn is_read(request: &impl Request, status: &str, size: usize) -> bool {
        let (near, mut far) = duplex(64 * 1024);
        let mut answer =
            format!("HTTP/1.1 {status}\r\ncontent-length: {size}\r\n\r\n").into_bytes();
        answer.extend_from_slice(&vec![0; size]);
        let _member = tokio::spawn(async move {
            far.read_u8().await.unwrap();
            // The caller hangs up at the limit.
            let _ = far.write_all(&answer).await;
            far
        });
        let request = RawRequest::new(request).unwrap();
        let response = send_over(Box::new(near), key(1).node_id(), request).await.unwrap();
        response.into_body().collect().await.is_ok()
    }

    #[tokio::test]
    async fn large_file_of_a_store_can_be_read_back() {
        let file = GetStoreFile { session: "a".into(), kind: "pack".into(), id: "b".into() };
        assert!(is_read(&file, "200 OK", BODY_SIZE_MAX + 1).await);
    }

    #[tokio::test]
    async fn only_a_log_may_be_longer_than_the_limit() {
        let logs = GetOwnLogs(LogsRequest { app: "shop".to_owned(), ..LogsRequest::default() });
        assert!(is_read(&ListApps, "200 OK", BODY_SIZE_MAX).await);
        assert!(!is_read(&ListApps, "200 OK", BODY_SIZE_MAX + 1).await);
        assert!(is_read(&logs, "200 OK", BODY_SIZE_MAX + 1).await);
        assert!(!is_read(&logs, "404 Not Found", BODY_SIZE_MAX + 1).await);
    }
}
