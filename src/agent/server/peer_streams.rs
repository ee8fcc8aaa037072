//! Answers requests of other members, and connects their gateways with the tasks of this member.

use std::collections::BTreeMap;
use std::io::SeekFrom;
use std::net::Ipv6Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream};
use raptor_api::AgentError;
use raptor_api::compression::compress_next;
use raptor_api::error::chain;
use raptor_gateway::client::GatewayClient;
use raptor_machines::config::Home;
use raptor_mesh::StreamEndpoint;
use raptor_mesh::stream::endpoint::allow_service_streams;
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_model::{NodeId, Role};
use raptor_store::document::Batch;
use raptor_store::journal::EventError;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt, join};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use crate::cluster::handle::{AgentHandle, Command};
use crate::journal::JournalHandle;
use crate::journal::replication::{MESSAGE_SIZE_MAX, PULL_TIMEOUT};
use crate::net::tcp_forward::{DialError, carry, dial};
use crate::peers::caller::Caller;
use crate::peers::client::{read_batches, send_batches, unavailable, write};
use crate::peers::table::PeerTable;
use crate::peers::{
    ARTEFACT_FRAME_SIZE, BODY_SIZE_MAX, COMPRESSED, ConnectResult, HEADER_SIZE_MAX, PeerRequest,
    encode_event,
};
use crate::process::program::{self, ProcessEvent};
use crate::process::terminal;
use crate::server::context::AgentContext;
use crate::server::{self, access};

const REQUESTS_MAX: usize = 512;

const ROLE_TIMEOUT: Duration = Duration::from_secs(5);
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Limit of parallel requests of one member, so that it cannot block the others.
const REQUESTS_OF_ONE_MAX: usize = 128;

/// Limit of open connections to services for one member. They last long and must leave room for its other
/// requests.
const CONNECTS_OF_ONE_MAX: usize = 96;

/// Limit of parallel pulls of events by one member. Each has a list of them in memory.
const PULLS_OF_ONE_MAX: usize = 2;

/// Time limit for a request's header, and for a whole exchange, sync or push.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct PeerServer {
    me: NodeId,
    handle: AgentHandle,
    directory: Arc<PeerTable>,
    agent: AgentContext,
    requests: Arc<Semaphore>,
    /// Number of open requests, by member.
    counts: Arc<Mutex<BTreeMap<NodeId, usize>>>,
    /// Number of open connections to services, by member.
    connects: Arc<Mutex<BTreeMap<NodeId, usize>>>,
    gateway: GatewayClient,
    journal: JournalHandle,
    /// Number of open pulls of events, by member.
    pulls: Arc<Mutex<BTreeMap<NodeId, usize>>>,
}

/// Counts one request of a member until it is dropped.
struct RequestPermit {
    node: NodeId,
    counts: Arc<Mutex<BTreeMap<NodeId, usize>>>,
}

impl RequestPermit {
    /// `None` if the member has reached its `limit`.
    fn take(
        counts: &Arc<Mutex<BTreeMap<NodeId, usize>>>,
        node: NodeId,
        limit: usize,
    ) -> Option<Self> {
        let mut held = lock(counts);
        let count = held.entry(node).or_default();
        if *count >= limit {
            return None;
        }
        *count += 1;
        Some(Self { node, counts: Arc::clone(counts) })
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let mut held = lock(&self.counts);
        if let Some(count) = held.get_mut(&self.node) {
            *count -= 1;
            if *count == 0 {
                held.remove(&self.node);
            }
        }
    }
}

impl PeerServer {
    /// It only answers members in `directory`.
    pub fn new(agent: AgentContext, directory: Arc<PeerTable>, home: &Home) -> Self {
        Self {
            me: agent.me(),
            handle: agent.handle().clone(),
            journal: agent.journal().clone(),
            agent,
            directory,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            counts: Arc::default(),
            connects: Arc::default(),
            gateway: GatewayClient::new(&home.gateway_folder()),
            pulls: Arc::default(),
        }
    }

    pub async fn serve(self, endpoint: StreamEndpoint) {
        while let Some((node, connection)) = endpoint.accept().await {
            spawn(self.clone().serve_connection(node, connection));
        }
    }

    async fn serve_connection(self, node: NodeId, connection: Connection) {
        while let Ok((send, receive)) = connection.accept_bi().await {
            // A burst of streams for the gateway must not use up the share: those before go on first.
            tokio::task::yield_now().await;
            // Without a share the stream is dropped, which refuses it.
            let share = RequestPermit::take(&self.counts, node, REQUESTS_OF_ONE_MAX);
            let Some(share) = share else { continue };
            // The semaphore is never closed.
            let Ok(permit) = Arc::clone(&self.requests).acquire_owned().await else { return };
            let (server, connection) = (self.clone(), connection.clone());
            spawn(async move {
                if let Err(error) = server.serve_request(node, &connection, send, receive).await {
                    tracing::debug!(node = %node.short(), %error, "a request failed");
                }
                drop((share, permit));
            });
        }
    }

    async fn serve_request(
        &self,
        node: NodeId,
        connection: &Connection,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), AgentError> {
        let header = within(HEADER_TIMEOUT, read(&mut receive, HEADER_SIZE_MAX)).await?;
        let request: PeerRequest = serde_json::from_slice(&header)
            .map_err(|error| AgentError::Invalid(format!("an unknown request: {error}")))?;
        self.wait_for_role(node, &request).await;
        let caller = access::caller_of(node, self.directory.role(node), self.agent.tasks().accept);
        if let Some(reason) = access::stream_refusal(caller, &request) {
            self.refuse(&request, reason, send, receive).await?;
            return Err(AgentError::Forbidden(format!("{}: {reason}", node.short())));
        }
        let worker = matches!(caller, Some(Caller::Worker(_))).then_some(node);
        match request {
            PeerRequest::Exchange => {
                within(SHORT_TIMEOUT, self.exchange(node, &mut send, &mut receive)).await
            }
            PeerRequest::Sync { journal } => self.sync(node, journal, send, receive).await,
            PeerRequest::PushEvents => self.push_events(node, send, receive).await,
            PeerRequest::PullEvents { digest } => {
                self.pull_events(node, digest, send, receive).await
            }
            PeerRequest::Mesh => {
                let view = self.handle.ask(Command::Mesh).await?;
                let view = serde_json::to_vec(&view).map_err(|error| invalid(&error))?;
                write(&mut send, &view).await
            }
            PeerRequest::Push => {
                within(SHORT_TIMEOUT, self.push(node, &mut send, &mut receive)).await
            }
            PeerRequest::Exec { argv, timeout_ms, has_input } => {
                let input = if has_input {
                    within(SHORT_TIMEOUT, read(&mut receive, BODY_SIZE_MAX)).await?
                } else {
                    Bytes::new()
                };
                let limit = Duration::from_millis(timeout_ms);
                exec(self.agent.clone(), argv, input, limit, &mut send, &mut receive).await
            }
            PeerRequest::Terminal(request) => {
                terminal::serve(join(receive, send), request, self.agent.home().clone()).await;
                Ok(())
            }
            PeerRequest::Artefact { sha256, offset, compressed } => match worker {
                Some(node) if !access::may_download(&self.agent, node, &sha256).await => {
                    write(&mut send, &[]).await
                }
                _ => self.artefact(&sha256, offset, compressed, &mut send).await,
            },
            PeerRequest::Api => self.serve_api(worker, send, receive).await,
            PeerRequest::Connect { port } => {
                let stream = join(receive, send);
                match RequestPermit::take(&self.connects, node, CONNECTS_OF_ONE_MAX) {
                    Some(_share) => connect(self.me.address(), port, stream).await,
                    None => refuse_connect(stream, CONNECTS_OF_ONE_MAX).await,
                }
            }
            PeerRequest::Gateway => {
                allow_service_streams(connection);
                self.serve_gateway(worker, send, receive).await
            }
        }
    }

    /// A member that has just joined gives its peers the least rights, until it has read the document.
    async fn wait_for_role(&self, node: NodeId, request: &PeerRequest) {
        use PeerRequest::{Exchange, PullEvents, Push, Sync};
        let is_provisional = || {
            self.directory.role(node) == Some(Role::Worker)
                && !self.agent.cluster().document().grants.contains_key(&node)
        };
        let deadline = tokio::time::Instant::now() + ROLE_TIMEOUT;
        while !matches!(request, Exchange | Sync { .. } | Push | PullEvents { .. })
            && is_provisional()
            && tokio::time::Instant::now() < deadline
        {
            tokio::time::sleep(ROLE_POLL_INTERVAL).await;
        }
    }

    async fn refuse(
        &self,
        request: &PeerRequest,
        reason: &str,
        mut send: SendStream,
        receive: RecvStream,
    ) -> Result<(), AgentError> {
        match request {
            PeerRequest::Exec { .. } => {
                write(&mut send, &encode_event(&ProcessEvent::Failed(reason.to_owned()))).await
            }
            PeerRequest::Connect { .. } => {
                write(&mut send, &ConnectResult::Failed { reason: reason.to_owned() }.encode())
                    .await
            }
            PeerRequest::Terminal(_) => {
                let _ = timeout(SHORT_TIMEOUT, terminal::refuse(join(receive, send), reason)).await;
                Ok(())
            }
            PeerRequest::PushEvents => Err(self.journal.refuse(EventError::Unauthorized)),
            _ => Ok(()),
        }
    }

    async fn serve_api(
        &self,
        worker: Option<NodeId>,
        send: SendStream,
        receive: RecvStream,
    ) -> Result<(), AgentError> {
        let caller = match worker {
            Some(node) => Caller::Worker(node),
            None if self.agent.tasks().accept.commands => Caller::Owner,
            None => Caller::FullMember,
        };
        let served =
            server::routes::serve_peer(self.agent.called_by(caller), join(receive, send)).await;
        served.map_err(|error| unavailable(&error))
    }

    /// Begins to carry a stream to the gateway. The request ends here, and leaves its place to others: the
    /// gateway limits its connections itself.
    async fn serve_gateway(
        &self,
        worker: Option<NodeId>,
        send: SendStream,
        receive: RecvStream,
    ) -> Result<(), AgentError> {
        let gateway = self.gateway.connect_peer(self.me.to_string(), worker).await;
        let gateway = gateway.map_err(|error| unavailable(&error))?;
        // Either end may close at any time.
        spawn(async move { carry(join(receive, send), gateway).await.ok() });
        Ok(())
    }

    async fn exchange(
        &self,
        node: NodeId,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        while let Some(request) = read_optional(receive, BODY_SIZE_MAX).await? {
            let answer =
                self.handle.ask(|reply| Command::Exchange { source: node, request, reply }).await?;
            write(send, &answer).await?;
        }
        Ok(())
    }

    async fn push_events(
        &self,
        node: NodeId,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), AgentError> {
        let events = within(SHORT_TIMEOUT, read(&mut receive, MESSAGE_SIZE_MAX)).await?;
        write(&mut send, self.journal.pushed(node, events).await?).await
    }

    async fn pull_events(
        &self,
        node: NodeId,
        digest: u64,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), AgentError> {
        let share = RequestPermit::take(&self.pulls, node, PULLS_OF_ONE_MAX);
        let _share = share.ok_or_else(|| unavailable(&"it pulls too often"))?;
        within(PULL_TIMEOUT, self.journal.serve_pull(digest, &mut send, &mut receive)).await
    }

    /// The journals are compared after the documents, which name the authors.
    async fn sync(
        &self,
        node: NodeId,
        journal: Option<u64>,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), AgentError> {
        self.sync_document(node, &mut send, &mut receive).await?;
        if let Some(digest) = journal {
            self.journal.compare(node, digest);
        }
        write(&mut send, &self.journal.digest().to_le_bytes()).await
    }

    async fn sync_document(
        &self,
        node: NodeId,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        let offer = within(HEADER_TIMEOUT, read(receive, HEADER_SIZE_MAX)).await?;
        let summary = self.handle.ask(|reply| Command::Summarise { offer, reply }).await?;
        write(send, &summary).await?;
        if summary.is_empty() {
            return Ok(());
        }
        let request = within(SHORT_TIMEOUT, read(receive, BODY_SIZE_MAX)).await?;
        let answer = self.handle.ask(|reply| Command::Answer { request, reply }).await?;
        write(send, &answer.wanted).await?;
        send_batches(send, &answer.batches).await?;
        self.apply(node, read_batches(receive).await?).await?;
        write(send, &[]).await
    }

    async fn push(
        &self,
        node: NodeId,
        send: &mut SendStream,
        receive: &mut RecvStream,
    ) -> Result<(), AgentError> {
        let (source, batches) = (node, read_batches(receive).await?);
        let ahead = self.handle.ask(|reply| Command::Push { source, batches, reply }).await?;
        let answer = (ahead as u64).to_le_bytes();
        write(send, if ahead > 0 { &answer } else { &[] }).await
    }

    async fn artefact(
        &self,
        sha256: &str,
        offset: u64,
        compressed: bool,
        send: &mut SendStream,
    ) -> Result<(), AgentError> {
        let stores =
            [self.agent.artefacts(), self.agent.images().store(), self.agent.project_files()];
        let path = stores.iter().find_map(|store| store.find(sha256));
        let Some(path) = path else { return write(send, &[]).await };
        let mut file = tokio::fs::File::open(path).await.map_err(|error| unavailable(&error))?;
        file.seek(SeekFrom::Start(offset)).await.map_err(|error| unavailable(&error))?;
        if compressed {
            write(send, COMPRESSED).await?;
            while let Some(frame) =
                compress_next(&mut file).await.map_err(|error| unavailable(&error))?
            {
                write(send, &frame).await?;
            }
            return Ok(());
        }
        write(send, b"here").await?;
        let mut piece = vec![0; ARTEFACT_FRAME_SIZE];
        loop {
            let length = file.read(&mut piece).await.map_err(|error| unavailable(&error))?;
            if length == 0 {
                return Ok(());
            }
            write(send, &piece[..length]).await?;
        }
    }

    /// Returns the number of updates that are too far ahead of this machine's clock.
    async fn apply(&self, source: NodeId, batches: Vec<Batch>) -> Result<usize, AgentError> {
        if batches.is_empty() {
            return Ok(0);
        }
        self.handle.ask(|reply| Command::Apply { source, batches, reply }).await
    }
}

fn invalid(error: &dyn std::fmt::Display) -> AgentError {
    AgentError::Invalid(error.to_string())
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, AgentError>>,
) -> Result<T, AgentError> {
    let late = |_| Err(AgentError::Unavailable("it took too long".to_owned()));
    timeout(limit, work).await.unwrap_or_else(late)
}

async fn exec(
    agent: AgentContext,
    argv: Vec<String>,
    input: Bytes,
    limit: Duration,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), AgentError> {
    let (sender, mut events) = mpsc::channel(program::EVENT_QUEUE);
    // A separate task, so that the program is stopped cleanly when the caller is gone.
    spawn(
        async move { agent.host().run_program(agent.home(), &argv, &input, limit, sender).await },
    );
    let forwarding = async {
        while let Some(event) = events.recv().await {
            write(send, &encode_event(&event)).await?;
        }
        Ok(())
    };
    let mut nothing = [0u8; 1];
    tokio::select! {
        result = forwarding => result,
        // The caller sends nothing more, so the end of its stream means that it hung up.
        _ = receive.read(&mut nothing) => {
            Err(AgentError::Unavailable("the caller hung up".to_owned()))
        }
    }
}

async fn refuse_connect(
    mut stream: impl AsyncWrite + Unpin,
    limit: usize,
) -> Result<(), AgentError> {
    let reason = format!("it already serves {limit} connections of this machine");
    let answer = ConnectResult::Failed { reason };
    write_frame(&mut stream, &answer.encode()).await.map_err(|error| unavailable(&error))?;
    stream.shutdown().await.map_err(|error| unavailable(&error))
}

async fn connect(
    own: Ipv6Addr,
    port: u16,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<(), AgentError> {
    let (answer, socket) = match dial(own, port).await {
        Ok(socket) => (ConnectResult::Open, Some(socket)),
        Err(DialError::Refused { .. }) => (ConnectResult::Refused, None),
        Err(error) => (ConnectResult::Failed { reason: chain(&error) }, None),
    };
    write_frame(&mut stream, &answer.encode()).await.map_err(|error| unavailable(&error))?;
    match socket {
        Some(socket) => carry(stream, socket).await.map_err(|error| unavailable(&error)),
        None => stream.shutdown().await.map_err(|error| unavailable(&error)),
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
