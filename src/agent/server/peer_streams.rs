//! The server side of streams between members: gossip, document sync, the journal, gateway
//! connections and the API.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream};
use raptor_api::AgentError;
use raptor_gateway::client::GatewayClient;
use raptor_machines::config::Home;
use raptor_mesh::StreamEndpoint;
use raptor_mesh::stream::endpoint::allow_service_streams;
use raptor_mesh::stream::frame::read_frame;
use raptor_model::{NodeId, Purpose};
use raptor_store::document::Batch;
use raptor_store::journal::EventError;
use raptor_sys::task::spawn;
use tokio::io::join;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::cluster::handle::{Command, EventLoopHandle};
use crate::journal::JournalHandle;
use crate::journal::replication::{MESSAGE_SIZE_MAX, PULL_TIMEOUT};
use crate::net::tcp_forward::copy_bidirectional;
use crate::peers::caller::Caller;
use crate::peers::client::{
    read_batches, send_batches, unavailable, with_timeout, write_body_frame,
};
use crate::peers::guarded_stream::GuardedStream;
use crate::peers::table::PeerTable;
use crate::peers::{BODY_SIZE_MAX, HEADER_SIZE_MAX, PeerRequest};
use crate::server::context::AgentContext;
use crate::server::peer_limit::{PeerLimit, PeerPermit};
use crate::server::{access, migration, routes};

/// The maximum number of concurrent requests from all members together.
const REQUESTS_MAX: usize = 512;

const ROLE_TIMEOUT: Duration = Duration::from_secs(5);
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of concurrent requests from one member, so that it cannot block the others.
const REQUESTS_PER_PEER_MAX: usize = 128;

/// The maximum number of concurrent journal pulls by one member. Each pull keeps a list of events
/// in memory.
const PULLS_PER_PEER_MAX: usize = 2;

/// The timeout for receiving a request's header.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a whole gossip exchange or push, and for one message of a document sync.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a pull of the document waits for earlier pulls, whose sources may be slow or dead.
const PULL_TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// Accepts the streams that other members open, and serves the request on each.
#[derive(Clone)]
pub(crate) struct PeerServer {
    me: NodeId,
    handle: EventLoopHandle,
    peer_table: Arc<PeerTable>,
    agent: AgentContext,
    requests: Arc<Semaphore>,
    requests_by_peer: PeerLimit,
    gateway: GatewayClient,
    journal: JournalHandle,
    pulls_by_peer: PeerLimit,
    /// Held during a pull of the document. See [`Self::pull_document`].
    pull_lock: Arc<Mutex<()>>,
}

/// Counts one request against [`REQUESTS_PER_PEER_MAX`] and [`REQUESTS_MAX`] until it is dropped.
struct RequestPermits {
    _of_peer: PeerPermit,
    _of_all: OwnedSemaphorePermit,
}

impl PeerServer {
    /// Creates a server that serves only the members in `peer_table`.
    pub fn new(agent: AgentContext, peer_table: Arc<PeerTable>, home: &Home) -> Self {
        Self {
            me: agent.me(),
            handle: agent.event_loop().clone(),
            journal: agent.journal().clone(),
            agent,
            peer_table,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            requests_by_peer: PeerLimit::new(REQUESTS_PER_PEER_MAX),
            gateway: GatewayClient::new(&home.gateway_directory()),
            pulls_by_peer: PeerLimit::new(PULLS_PER_PEER_MAX),
            pull_lock: Arc::default(),
        }
    }

    pub async fn serve(self, endpoint: StreamEndpoint) {
        while let Some((node, connection)) = endpoint.accept().await {
            spawn(self.clone().serve_connection(node, connection));
        }
    }

    async fn serve_connection(self, node: NodeId, connection: Connection) {
        while let Ok((send, receive)) = connection.accept_bi().await {
            // Let earlier requests proceed first, so that a burst of gateway streams does not use
            // up the permits.
            tokio::task::yield_now().await;
            // Without a permit, the stream is dropped, which rejects the request.
            let Some(of_peer) = self.requests_by_peer.try_acquire(node) else { continue };
            // The semaphore is never closed.
            let Ok(of_all) = Arc::clone(&self.requests).acquire_owned().await else { return };
            let permits = RequestPermits { _of_peer: of_peer, _of_all: of_all };

            let server = self.clone();
            let connection = connection.clone();
            spawn(async move {
                let result = server.serve_request(node, &connection, send, receive, permits).await;
                if let Err(error) = result {
                    tracing::debug!(node = %node.short(), %error, "a request failed");
                }
            });
        }
    }

    async fn serve_request(
        &self,
        node: NodeId,
        connection: &Connection,
        mut send: SendStream,
        mut receive: RecvStream,
        permits: RequestPermits,
    ) -> Result<(), AgentError> {
        let header = with_timeout(HEADER_TIMEOUT, read(&mut receive, HEADER_SIZE_MAX)).await?;
        let request: PeerRequest = serde_json::from_slice(&header)
            .map_err(|error| AgentError::Invalid(format!("an unknown request: {error}")))?;
        self.wait_for_role(node, &request).await;

        let caller = access::caller_of(node, self.peer_table.role(node), self.agent.tasks().accept);
        let Some(caller) = caller.filter(|caller| access::may_open_stream(*caller, &request))
        else {
            if request == PeerRequest::PushEvents {
                return Err(self.journal.reject_event(EventError::Unauthorized));
            }
            let reason = format!("{}: only full members may do that", node.short());
            return Err(AgentError::Forbidden(reason));
        };

        match request {
            PeerRequest::Exchange => {
                with_timeout(BODY_TIMEOUT, self.exchange(node, &mut send, &mut receive)).await
            }
            PeerRequest::Sync { journal } => self.sync(node, journal, send, receive).await,
            PeerRequest::PushEvents => self.push_events(node, send, receive).await,
            PeerRequest::PullEvents { digest } => {
                self.pull_events(node, digest, send, receive).await
            }
            PeerRequest::Push => {
                with_timeout(BODY_TIMEOUT, self.push(node, &mut send, &mut receive)).await
            }
            PeerRequest::Notify => {
                self.pull_document(node, caller).await?;
                write_body_frame(&mut send, &[]).await
            }
            PeerRequest::Api => {
                // A terminal or a forwarded port outlives its HTTP request, and must still be
                // counted.
                let stream = GuardedStream::new(join(receive, send), permits);
                let served = routes::serve_peer(self.agent.with_caller(node, caller), stream).await;
                served.map_err(|error| unavailable(&error))
            }
            PeerRequest::Gateway => {
                allow_service_streams(connection);
                let worker = if let Caller::Worker(worker) = caller { Some(worker) } else { None };
                self.serve_gateway(worker, send, receive).await
            }
            PeerRequest::Artefact { sha256, offset } => {
                migration::send_upgrade_binary(&self.agent, &sha256, offset, &mut send).await
            }
        }
    }

    /// Waits up to [`ROLE_TIMEOUT`] until the role of `node` is known, unless `request` is allowed
    /// for every role.
    ///
    /// A member that has just joined treats its peers as workers until it has received the
    /// document.
    async fn wait_for_role(&self, node: NodeId, request: &PeerRequest) {
        use PeerRequest::{Exchange, Notify, PullEvents, Push, Sync};
        let is_provisional = || {
            self.peer_table.role(node).is_some_and(|role| !role.may(Purpose::WriteDocument))
                && !self.agent.cluster().document().grants.contains_key(&node)
        };
        let deadline = tokio::time::Instant::now() + ROLE_TIMEOUT;
        while !matches!(request, Exchange | Sync { .. } | Push | Notify | PullEvents { .. })
            && is_provisional()
            && tokio::time::Instant::now() < deadline
        {
            tokio::time::sleep(ROLE_POLL_INTERVAL).await;
        }
    }

    /// Connects a stream to the local gateway, and copies its bytes in the background. Returning
    /// early frees the request's permits, because the gateway limits its connections itself.
    async fn serve_gateway(
        &self,
        worker: Option<NodeId>,
        send: SendStream,
        receive: RecvStream,
    ) -> Result<(), AgentError> {
        let gateway = self.gateway.connect_peer(self.me.to_string(), worker).await;
        let gateway = gateway.map_err(|error| unavailable(&error))?;
        // Either end may close at any time.
        spawn(async move { copy_bidirectional(join(receive, send), gateway).await.ok() });
        Ok(())
    }

    async fn exchange(
        &self,
        node: NodeId,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        while let Some(request) = read_optional(receive, BODY_SIZE_MAX).await? {
            let response =
                self.handle.ask(|reply| Command::Exchange { source: node, request, reply }).await?;
            write_body_frame(send, &response).await?;
        }
        Ok(())
    }

    async fn push_events(
        &self,
        node: NodeId,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), AgentError> {
        let events = with_timeout(BODY_TIMEOUT, read(&mut receive, MESSAGE_SIZE_MAX)).await?;
        write_body_frame(&mut send, self.journal.handle_pushed_events(node, events).await?).await
    }

    async fn pull_events(
        &self,
        node: NodeId,
        digest: u64,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), AgentError> {
        let permit = self.pulls_by_peer.try_acquire(node);
        let _permit = permit.ok_or_else(|| unavailable(&"it pulls too often"))?;
        with_timeout(PULL_TIMEOUT, self.journal.serve_pull(digest, &mut send, &mut receive)).await
    }

    /// Syncs the document and then compares the journals. The document comes first, because it
    /// lists the authors.
    async fn sync(
        &self,
        node: NodeId,
        journal: Option<u64>,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), AgentError> {
        self.sync_document(node, &mut send, &mut receive).await?;
        if let Some(digest) = journal {
            self.journal.pull_if_digest_differs(node, digest);
        }
        write_body_frame(&mut send, &self.journal.digest().to_le_bytes()).await
    }

    async fn sync_document(
        &self,
        node: NodeId,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        let offer = with_timeout(HEADER_TIMEOUT, read(receive, HEADER_SIZE_MAX)).await?;
        let summary = self.handle.ask(|reply| Command::Summarise { offer, reply }).await?;
        write_body_frame(send, &summary).await?;
        if summary.is_empty() {
            return Ok(());
        }
        let request = with_timeout(BODY_TIMEOUT, read(receive, BODY_SIZE_MAX)).await?;
        let response =
            self.handle.ask(|reply| Command::HandlePeerRequest { request, reply }).await?;
        write_body_frame(send, &response.wanted).await?;
        send_batches(send, &response.batches).await?;
        self.apply(node, read_batches(receive).await?).await?;
        write_body_frame(send, &[]).await
    }

    async fn push(
        &self,
        node: NodeId,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        let source = node;
        let batches = read_batches(receive).await?;
        let ahead = self.handle.ask(|reply| Command::Push { source, batches, reply }).await?;
        let response = (ahead as u64).to_le_bytes();
        write_body_frame(send, if ahead > 0 { &response } else { &[] }).await
    }

    /// Pulls the document from `node`, after earlier pulls have finished. All neighbours announce
    /// the same updates, so later pulls usually find nothing new.
    async fn pull_document(&self, node: NodeId, caller: Caller) -> Result<(), AgentError> {
        let mut turn = timeout(PULL_TURN_TIMEOUT, self.pull_lock.lock()).await.ok();

        // A worker could respond slowly on purpose, so no other pull waits for it.
        if matches!(caller, Caller::Worker(_)) {
            turn = None;
        }

        let result = self.agent.peers().pull(node).await;
        drop(turn);
        result
    }

    /// Applies updates from `source`. Returns the number of batches dated too far ahead of this
    /// machine's clock.
    async fn apply(&self, source: NodeId, batches: Vec<Batch>) -> Result<usize, AgentError> {
        if batches.is_empty() {
            return Ok(0);
        }
        self.handle.ask(|reply| Command::Apply { source, batches, reply }).await
    }
}

async fn read_optional(
    receive: &mut RecvStream,
    limit: usize,
) -> Result<Option<Bytes>, AgentError> {
    read_frame(receive, limit).await.map_err(|error| unavailable(&error))
}

async fn read(receive: &mut RecvStream, limit: usize) -> Result<Bytes, AgentError> {
    read_optional(receive, limit)
        .await?
        .ok_or_else(|| AgentError::Unavailable("the stream ended early".to_owned()))
}
