//! The commands that request handlers and controllers send to the event loop, and the handle that
//! sends them.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raptor_api::request::DeliverEviction;
use raptor_api::{
    AdmitRequest, AgentError, AgentStatus, BootstrapInfo, DocumentLogLine, EchoReport, EchoRequest,
    IssuedTicket, MeshGraph, MeshView, MetricFamily, SshInfo, TicketRequest, TicketRow,
    WriteRequest,
};
use raptor_model::{AppRecords, Json, Member, NodeId, SchedulingStamp};
use raptor_store::document::{Authorship, Batch, HistoryEntry, SyncRequest, SyncResponse};
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use crate::cluster::facts::Fact;
use crate::cluster::observations::{BanView, FleetObservation, JournalView, UpgradeObservation};

/// The capacity of the event loop's command queue. Senders wait while the queue is full.
pub const COMMAND_QUEUE_CAPACITY: usize = 256;

pub type ReplySender<T> = oneshot::Sender<Result<T, AgentError>>;

/// A request to the event loop. Each variant carries the channel for its reply.
#[derive(Debug)]
pub enum Command {
    Status(ReplySender<AgentStatus>),
    Members(ReplySender<Vec<Member>>),
    Admit(AdmitRequest, ReplySender<BootstrapInfo>),
    AddBootstrapPeers(BootstrapInfo, ReplySender<()>),
    Evict(String, ReplySender<Member>),
    DeliverEviction(DeliverEviction, ReplySender<bool>),
    Rejoin(ReplySender<()>),
    Document(ReplySender<Value>),
    /// Returns the named sections, or the whole document for `None`, as JSON that preserves all
    /// digits of numbers. The reply is sent when all of that content is on disk.
    DocumentText(Option<BTreeSet<String>>, ReplySender<Json>),
    /// Changes the document. The reply is sent when the change is on disk and in the view.
    Write(WriteRequest, ReplySender<()>),
    /// Like [`Command::Write`], but only if the document still has the stamp `expected`.
    WriteIfCurrent {
        request: WriteRequest,
        expected: SchedulingStamp,
        /// The stamp directly after the write, or `None` if the document had changed.
        reply: ReplySender<Option<SchedulingStamp>>,
    },
    /// Waits until all earlier writes are on disk and in the view.
    Flush(ReplySender<()>),
    /// Returns the current state of all machines and members.
    Fleet(ReplySender<FleetObservation>),
    Journal(ReplySender<JournalView>),
    /// Returns the deployed apps, including the writes that are not on disk yet.
    StagedApps(ReplySender<Arc<AppRecords>>),
    SetFact(Fact, ReplySender<()>),
    BanView(ReplySender<BanView>),
    /// Returns the document's latest changes, newest first.
    Log {
        limit: usize,
        only_config: bool,
        reply: ReplySender<Vec<DocumentLogLine>>,
    },
    /// Returns one change of the document, given its id or a unique prefix of the id.
    DocumentEntry(String, ReplySender<HistoryEntry>),
    Authorship(ReplySender<Authorship>),
    Tickets(ReplySender<Vec<TicketRow>>),
    CreateTicket(TicketRequest, ReplySender<IssuedTicket>),
    RevokeTicket(String, ReplySender<()>),
    /// Returns how to reach the SSH server of the named member.
    SshInfo(String, ReplySender<SshInfo>),
    FindMember(String, ReplySender<Member>),
    Mesh(ReplySender<MeshView>),
    Graph(ReplySender<MeshGraph>),
    Metrics(ReplySender<Vec<MetricFamily>>),
    /// Pings a member. No reply is sent unless the member responds.
    Echo(EchoRequest, ReplySender<EchoReport>),
    Upgrade(ReplySender<UpgradeObservation>),
    /// Stops the agent, so that its supervisor starts another binary in its place.
    Restart(ReplySender<()>),
    Stop {
        /// Whether to tell the other members that this member is leaving and will not come back by
        /// itself.
        leave: bool,
        /// The reply, which is sent before the agent stops.
        reply: ReplySender<()>,
    },
    /// Handles a message of a gossip exchange that `source` started, and returns the response.
    Exchange {
        source: NodeId,
        request: Bytes,
        reply: ReplySender<Vec<u8>>,
    },
    /// Handles the response in a gossip exchange that this agent started.
    ExchangeResponse {
        source: NodeId,
        response: Bytes,
        /// The next message to send, if any.
        reply: ReplySender<Option<Vec<u8>>>,
    },
    /// Returns the offer, which is the first message of a document sync with another member.
    Offer(ReplySender<Vec<u8>>),
    /// Responds to another member's offer with a summary of this member's document.
    Summarise {
        offer: Bytes,
        /// The summary, which is empty if both documents are equal.
        reply: ReplySender<Vec<u8>>,
    },
    /// Compares another member's summary with this member's document, and returns the request for
    /// the differences.
    Compare {
        summary: Bytes,
        reply: ReplySender<SyncRequest>,
    },
    /// Responds to the request that another member built with [`Command::Compare`].
    HandlePeerRequest {
        request: Bytes,
        /// The updates that the other member lacks, and the list of updates that this member wants.
        reply: ReplySender<SyncResponse>,
    },
    /// Finds the updates that another member wants.
    FindWantedUpdates {
        wanted: Bytes,
        reply: ReplySender<Vec<Batch>>,
    },
    /// Like [`Command::Apply`], for new updates that another member has pushed without being asked.
    Push {
        source: NodeId,
        batches: Vec<Batch>,
        /// The number of batches whose timestamps are too far ahead of this machine's clock.
        reply: ReplySender<usize>,
    },
    /// Applies updates from another member. The reply is sent when they are on disk.
    Apply {
        source: NodeId,
        batches: Vec<Batch>,
        /// The number of batches whose timestamps are too far ahead of this machine's clock.
        reply: ReplySender<usize>,
    },
}

/// Sends commands to the event loop. Clones are cheap.
#[derive(Debug, Clone)]
pub struct EventLoopHandle {
    commands: mpsc::Sender<Command>,
}

impl EventLoopHandle {
    pub fn new() -> (Self, mpsc::Receiver<Command>) {
        let (commands, queue) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        (Self { commands }, queue)
    }

    /// Waits until the event loop has exited.
    pub async fn stopped(&self) {
        self.commands.closed().await;
    }

    /// Sends the command that `make_command` builds to the event loop, and waits for the reply.
    pub async fn ask<T>(
        &self,
        make_command: impl FnOnce(ReplySender<T>) -> Command,
    ) -> Result<T, AgentError> {
        let (reply, response) = oneshot::channel();
        self.commands.send(make_command(reply)).await.map_err(|_| AgentError::stopping())?;
        response.await.map_err(|_| AgentError::stopping())?
    }
}
