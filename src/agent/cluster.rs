//! How features read and write the state of the cluster (`docs/internals/design.md`).
//!
//! The event loop publishes a `ClusterView` after each write that reaches the disk. Features read
//! that view without waiting, and send their own writes through `Cluster`.

pub(crate) mod controller_driver;
pub(crate) mod document;
pub(crate) mod facts;
pub(crate) mod faults;
pub(crate) mod handle;
pub(crate) mod observations;
pub(crate) mod view;

use std::sync::Arc;

use raptor_api::{AgentError, AgentStatus, WriteRequest};
use raptor_model::{
    AppRecords, ClusterId, ClusterRecords, Genesis, Member, Name, NodeId, Purpose, SchedulingStamp,
};

use crate::cluster::document::DocumentView;
use crate::cluster::facts::Fact;
use crate::cluster::handle::{Command, EventLoopHandle};
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ViewReader;

/// A feature's access to the cluster. Clones are cheap.
///
/// The asynchronous methods are requests to the event loop. All of them fail with
/// [`AgentError::Stopping`] once the event loop has exited.
#[derive(Clone)]
pub(crate) struct Cluster {
    genesis: Arc<Genesis>,
    view: ViewReader,
    event_loop: EventLoopHandle,
}

impl Cluster {
    pub(crate) fn new(genesis: Genesis, view: ViewReader, event_loop: EventLoopHandle) -> Self {
        Self { genesis: Arc::new(genesis), view, event_loop }
    }

    pub(crate) fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    pub(crate) fn id(&self) -> ClusterId {
        self.genesis.cluster_id()
    }

    pub(crate) fn me(&self) -> NodeId {
        self.view.current().me
    }

    pub(crate) fn own_name(&self) -> Name {
        self.view.current().own_name.clone()
    }

    /// Returns the handle of the event loop, for commands that only one feature sends.
    pub(crate) fn event_loop(&self) -> &EventLoopHandle {
        &self.event_loop
    }

    pub(crate) fn view(&self) -> &ViewReader {
        &self.view
    }

    pub(crate) fn document(&self) -> Arc<DocumentView> {
        self.view.document()
    }

    /// Returns the deployed apps.
    pub(crate) fn apps(&self) -> Arc<AppRecords> {
        self.view.apps()
    }

    /// Returns the deployed apps, and the removed apps with the histories of their data.
    pub(crate) fn apps_with_removed(&self) -> Arc<AppRecords> {
        Arc::clone(&self.document().apps_with_removed)
    }

    /// Like [`Self::apps`], but includes the writes that wait for the disk. A caller that is about
    /// to write must check its preconditions against these.
    pub(crate) async fn staged_apps(&self) -> Result<Arc<AppRecords>, AgentError> {
        self.event_loop.ask(Command::StagedApps).await
    }

    /// Returns a copy of the whole document. This is expensive: prefer [`Self::document`].
    pub(crate) async fn export_document(&self) -> Result<ClusterRecords, AgentError> {
        Ok(self.event_loop.ask(Command::Document).await?.into())
    }

    /// Returns which members are reachable now, and for how long. This is not part of the view,
    /// because it changes with time alone: a copy would be wrong after a pause of the agent.
    pub(crate) async fn observe_fleet(&self) -> Result<FleetObservation, AgentError> {
        self.event_loop.ask(Command::Fleet).await
    }

    /// Returns the members as `raptor members` lists them.
    ///
    /// # Errors
    ///
    /// Fails until this member has received the document.
    pub(crate) async fn members(&self) -> Result<Vec<Member>, AgentError> {
        self.event_loop.ask(Command::Members).await
    }

    /// Returns the members that qualify for `purpose`, whether or not they are alive.
    ///
    /// # Errors
    ///
    /// Fails until this member has received the document.
    pub(crate) async fn members_for(&self, purpose: Purpose) -> Result<Vec<Member>, AgentError> {
        let mut members = self.members().await?;
        members.retain(|member| member.role.may(purpose));
        Ok(members)
    }

    pub(crate) async fn agent_status(&self) -> Result<AgentStatus, AgentError> {
        self.event_loop.ask(Command::Status).await
    }

    /// Finds a member by its name, its id, or a prefix of its id.
    ///
    /// # Errors
    ///
    /// Fails unless exactly one member matches.
    pub(crate) async fn find_member(&self, name_or_id: String) -> Result<Member, AgentError> {
        self.event_loop.ask(|reply| Command::FindMember(name_or_id, reply)).await
    }

    /// Changes the document. Returns when the change is on disk and in the view.
    ///
    /// # Errors
    ///
    /// Fails if this member is a worker, if the change is invalid, or if the disk rejects it.
    pub(crate) async fn write(&self, request: WriteRequest) -> Result<(), AgentError> {
        self.event_loop.ask(|reply| Command::Write(request, reply)).await
    }

    /// Like [`Self::write`], but only if the document's stamp (a hash of its scheduling-related
    /// writes) is still `expected`. Returns the stamp directly after the write, or `None` if the
    /// document had changed.
    pub(crate) async fn write_if_current(
        &self,
        request: WriteRequest,
        expected: SchedulingStamp,
    ) -> Result<Option<SchedulingStamp>, AgentError> {
        self.event_loop.ask(|reply| Command::WriteIfCurrent { request, expected, reply }).await
    }

    /// Waits until all writes that this member has received are in the view.
    ///
    /// # Errors
    ///
    /// Fails if the disk rejects one of them.
    pub(crate) async fn flush(&self) -> Result<(), AgentError> {
        self.event_loop.ask(Command::Flush).await
    }

    /// Publishes a fact about this member to all members. An agent that is stopping drops the fact.
    pub(crate) async fn announce_fact(&self, fact: Fact) {
        let _ = self.event_loop.ask(|reply| Command::SetFact(fact, reply)).await;
    }
}

/// Returns the error for a request that arrives before this member has received the document.
pub(crate) fn not_synced_error() -> AgentError {
    AgentError::Unavailable("this machine has not received the cluster's document yet".to_owned())
}
