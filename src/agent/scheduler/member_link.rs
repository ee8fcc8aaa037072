//! The interface through which the coordinator reaches the members and the document.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::request::{GetLastLines, GetMemberReport, PerformActions};
use raptor_api::{AgentError, PrefetchImage, WriteRequest};
use raptor_model::{AppName, EventKind, NodeId, SchedulingStamp};
use raptor_planner::services::member_report::{FetchOrder, MemberReport, TaskAction};
use raptor_planner::services::plan::FetchState;
use tokio::time::{Instant, sleep};

use crate::blobs::images::Images;
use crate::cluster::Cluster;
use crate::journal::JournalHandle;
use crate::peers::api::MemberApi;
use crate::peers::client::PeerClient;
use crate::scheduler::membership::Membership;
use crate::tasks::handle::TasksHandle;

/// All requests that the coordinator makes. The `node` of a request may be the coordinator's own
/// member. The methods have no timeouts.
#[async_trait]
pub(crate) trait MemberLink: Send + Sync {
    async fn membership(&self) -> Result<Membership, AgentError>;

    /// Writes to the document if that still has the stamp `expected`. Returns the new stamp, or
    /// `None` if the document has changed. See [`crate::cluster::Cluster::write_if_current`].
    async fn write_if_current(
        &self,
        request: WriteRequest,
        expected: SchedulingStamp,
    ) -> Result<Option<SchedulingStamp>, AgentError>;

    /// Pulls the document of `node`, and returns once the view has every write that `node` had at
    /// the time of the call.
    async fn pull(&self, node: NodeId) -> Result<(), AgentError>;

    /// Records an event in the journal.
    fn record(&self, kind: EventKind, app: &AppName, text: String, error: Option<String>);

    /// Waits until `node` has a report whose version is not `after`, and returns it. If nothing
    /// changes for some seconds, returns the unchanged report.
    async fn next_report(&self, node: NodeId, after: u64) -> Result<MemberReport, AgentError>;

    /// Sends orders to `node`, and returns its new report. The member responds without waiting for
    /// a runtime. Repeating an order is safe.
    async fn order(&self, node: NodeId, order: PerformActions) -> Result<MemberReport, AgentError>;

    /// Returns the last lines of the log of `task`.
    async fn last_lines(&self, node: NodeId, task: &str) -> Result<Vec<String>, AgentError>;

    /// Makes `node` download `image`, and waits until it has the image.
    async fn prefetch(&self, node: NodeId, image: &str) -> Result<(), AgentError>;
}

/// The [`MemberLink`] of a real agent. Requests to the agent's own member bypass the API.
pub(crate) struct AgentLink {
    pub(crate) cluster: Cluster,
    pub(crate) api: MemberApi,
    pub(crate) peers: PeerClient,
    pub(crate) journal: JournalHandle,
    pub(crate) tasks: TasksHandle,
    pub(crate) images: Images,
}

#[async_trait]
impl MemberLink for AgentLink {
    async fn membership(&self) -> Result<Membership, AgentError> {
        Ok(Membership::from_observation(&self.cluster.observe_fleet().await?))
    }

    async fn write_if_current(
        &self,
        request: WriteRequest,
        expected: SchedulingStamp,
    ) -> Result<Option<SchedulingStamp>, AgentError> {
        self.cluster.write_if_current(request, expected).await
    }

    async fn pull(&self, node: NodeId) -> Result<(), AgentError> {
        if node != self.cluster.me() {
            self.peers.pull(node).await?;
        }
        self.cluster.flush().await
    }

    fn record(&self, kind: EventKind, app: &AppName, text: String, error: Option<String>) {
        self.journal.record_agent_action(kind, app, text, error);
    }

    async fn next_report(&self, node: NodeId, after: u64) -> Result<MemberReport, AgentError> {
        if node == self.cluster.me() {
            return Ok(self.tasks.own_report(after).await);
        }
        self.api.call(node, &GetMemberReport { after }).await
    }

    async fn order(&self, node: NodeId, order: PerformActions) -> Result<MemberReport, AgentError> {
        if node == self.cluster.me() {
            return self.tasks.perform_coordinator_orders(order).await;
        }
        self.api.call(node, &order).await
    }

    async fn last_lines(&self, node: NodeId, task: &str) -> Result<Vec<String>, AgentError> {
        if node == self.cluster.me() {
            return Ok(self.tasks.last_log_lines(task).await);
        }
        self.api.call(node, &GetLastLines { task: task.to_owned() }).await
    }

    async fn prefetch(&self, node: NodeId, image: &str) -> Result<(), AgentError> {
        if node == self.cluster.me() {
            return self.images.prefetch(image).await;
        }
        self.api.call(node, &PrefetchImage { image: image.to_owned() }).await
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a member may ignore an order because the revision or a secret has not reached it.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(30);

/// Orders `node` to download the image and files of a task, and waits until it has them. A move of
/// data calls this, because a move stops tasks without the planner.
///
/// # Errors
///
/// Fails if the fetch fails, or if the member is unreachable or does not accept the order.
pub(crate) async fn fetch_on(
    link: &dyn MemberLink,
    node: NodeId,
    order: FetchOrder,
) -> Result<(), AgentError> {
    let mut last_progress = Instant::now();
    loop {
        let actions = vec![TaskAction::Fetch(order.clone())];
        let report = link.order(node, PerformActions { actions, stamps: BTreeSet::new() }).await?;
        // An earlier revision may have ordered the same fetch.
        let fetch = report.fetches.into_iter().find(|fetch| {
            FetchOrder { revision: order.revision.clone(), ..fetch.order.clone() } == order
        });

        match fetch.map(|fetch| fetch.state) {
            Some(FetchState::Done) => return Ok(()),
            Some(FetchState::Failed { reason }) => return Err(AgentError::Unavailable(reason)),
            Some(FetchState::Running { .. }) => last_progress = Instant::now(),
            None if last_progress.elapsed() >= ACCEPT_TIMEOUT => {
                let reason = "it has another revision of the service, or lacks one of its secrets";
                return Err(AgentError::Unavailable(reason.to_owned()));
            }
            None => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}
