//! The handle of a running agent: the requests that its API and its own tasks send to the event loop.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raptor_api::request::DeliverEviction;
use raptor_api::{
    AdmitRequest, AgentError, AgentStatus, BootstrapInfo, DocumentLogLine, EchoReport, EchoRequest,
    IssuedTicket, MeshGraph, MeshView, MetricFamily, SshInfo, TicketRequest, TicketRow,
    WriteRequest,
};
use raptor_model::{AppRecords, Json, Member, NodeId, Stamp};
use raptor_store::document::{Authorship, Batch, HistoryEntry, SyncRequest, SyncResponse};
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use crate::cluster::facts::Fact;
use crate::cluster::observations::{BanView, FleetObservation, JournalView, UpgradeObservation};

/// Limit of queued requests. Further senders wait.
pub const COMMAND_QUEUE: usize = 256;

pub type ReplySender<T> = oneshot::Sender<Result<T, AgentError>>;

#[derive(Debug)]
pub enum Command {
    Status(ReplySender<AgentStatus>),
    Members(ReplySender<Vec<Member>>),
    Admit(AdmitRequest, ReplySender<BootstrapInfo>),
    Introduce(BootstrapInfo, ReplySender<()>),
    Evict(String, ReplySender<Member>),
    DeliverEviction(DeliverEviction, ReplySender<bool>),
    Rejoin(ReplySender<()>),
    Document(ReplySender<Value>),
    /// The named sections or the whole document, with all digits of its numbers. Answered when all of it is
    /// on disk.
    DocumentText(Option<BTreeSet<String>>, ReplySender<Json>),
    /// Changes the document. Answered when the change is on disk and in the view.
    Write(WriteRequest, ReplySender<()>),
    /// Like [`Command::Write`], but only if the document still has the stamp `expected`.
    WriteIfCurrent {
        request: WriteRequest,
        expected: Stamp,
        /// The stamp directly after the write, or `None` if the document had changed.
        reply: ReplySender<Option<Stamp>>,
    },
    /// Answered when all earlier writes are on disk and in the view.
    Flush(ReplySender<()>),
    /// What is known about the fleet, for the controller.
    Fleet(ReplySender<FleetObservation>),
    Journal(ReplySender<JournalView>),
    /// The deployed apps, including the writes that wait for the disk.
    StagedApps(ReplySender<Arc<AppRecords>>),
    SetFact(Fact, ReplySender<()>),
    BanView(ReplySender<BanView>),
    /// The document's latest changes, newest first.
    Log {
        limit: usize,
        only_config: bool,
        reply: ReplySender<Vec<DocumentLogLine>>,
    },
    /// One change of the document, by its id or the unique start of it.
    Entry(String, ReplySender<HistoryEntry>),
    Authorship(ReplySender<Authorship>),
    Tickets(ReplySender<Vec<TicketRow>>),
    CreateTicket(TicketRequest, ReplySender<IssuedTicket>),
    RevokeTicket(String, ReplySender<()>),
    /// How to reach a member's `sshd`.
    SshInfo(String, ReplySender<SshInfo>),
    Find(String, ReplySender<Member>),
    Mesh(ReplySender<MeshView>),
    Graph(ReplySender<MeshGraph>),
    Metrics(ReplySender<Vec<MetricFamily>>),
    /// Pings a member. Only answered if the member answers.
    Echo(EchoRequest, ReplySender<EchoReport>),
    Upgrade(ReplySender<UpgradeObservation>),
    /// Stops the agent, so that another program takes its place.
    Restart(ReplySender<()>),
    Stop {
        /// True to announce that it will not come back by itself.
        leave: bool,
        /// Answered before the agent stops.
        reply: ReplySender<()>,
    },
    Exchange {
        source: NodeId,
        request: Bytes,
        reply: ReplySender<Vec<u8>>,
    },
    /// The answer in a gossip exchange that this agent started.
    ExchangeAnswer {
        source: NodeId,
        answer: Bytes,
        /// The next message to send, if any.
        reply: ReplySender<Option<Vec<u8>>>,
    },
    /// The first message of a comparison with another member's document.
    Offer(ReplySender<Vec<u8>>),
    Summarise {
        offer: Bytes,
        /// The answer; empty if both have the same.
        reply: ReplySender<Vec<u8>>,
    },
    Compare {
        summary: Bytes,
        reply: ReplySender<SyncRequest>,
    },
    /// Answers a request of another member.
    Answer {
        request: Bytes,
        /// What it lacks, and what this member lacks.
        reply: ReplySender<SyncResponse>,
    },
    /// Finds the updates that another member wants.
    Wanted {
        wanted: Bytes,
        reply: ReplySender<Vec<Batch>>,
    },
    /// New updates that another member sends by itself. Answered as [`Command::Apply`].
    Push {
        source: NodeId,
        batches: Vec<Batch>,
        /// How many are too far ahead of this machine's clock.
        reply: ReplySender<usize>,
    },
    /// Updates from another member. Answered when they are on disk.
    Apply {
        source: NodeId,
        batches: Vec<Batch>,
        /// How many are too far ahead of this machine's clock.
        reply: ReplySender<usize>,
    },
}

#[derive(Debug, Clone)]
pub struct AgentHandle {
    commands: mpsc::Sender<Command>,
}

impl AgentHandle {
    pub fn new() -> (Self, mpsc::Receiver<Command>) {
        let (commands, queue) = mpsc::channel(COMMAND_QUEUE);
        (Self { commands }, queue)
    }

    /// Waits until the event loop has ended.
    pub async fn stopped(&self) {
        self.commands.closed().await;
    }

    /// Sends a request and waits for the answer.
    pub async fn ask<T>(
        &self,
        make: impl FnOnce(ReplySender<T>) -> Command,
    ) -> Result<T, AgentError> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(make(reply)).await.map_err(|_| AgentError::stopping())?;
        answer.await.map_err(|_| AgentError::stopping())?
    }
}
