//! The coordinator's way to the members and the document.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::request::{GetLastLines, GetMemberReport, PerformActions};
use raptor_api::{AgentError, FetchOrder, MemberReport, PrefetchImage, TaskAction, WriteRequest};
use raptor_model::{EventKind, NodeId, Stamp};
use raptor_planner::services::plan::FetchState;
use tokio::time::{Instant, sleep};

use crate::blobs::images::Images;
use crate::cluster::Cluster;
use crate::journal::JournalHandle;
use crate::peers::api::MemberApi;
use crate::peers::client::PeerClient;
use crate::scheduler::membership::Membership;
use crate::tasks::handle::TasksHandle;

/// All that the coordinator asks and orders. `node` may be its own member. The calls have no time limits.
#[async_trait]
pub(crate) trait MemberLink: Send + Sync {
    async fn membership(&self) -> Result<Membership, AgentError>;

    /// See [`crate::cluster::Cluster::write_if_current`].
    async fn write_if_current(
        &self,
        request: WriteRequest,
        expected: Stamp,
    ) -> Result<Option<Stamp>, AgentError>;

    /// Returns when the view has all that the document of `node` had at the time of the call.
    async fn pull(&self, node: NodeId) -> Result<(), AgentError>;

    fn record(&self, kind: EventKind, app: &str, text: String, error: Option<String>);

    /// The first report that is not version `after`, or the same after some seconds.
    async fn next_report(&self, node: NodeId, after: u64) -> Result<MemberReport, AgentError>;

    /// The member answers without waiting for a runtime. Repeating an order is safe.
    async fn order(&self, node: NodeId, order: PerformActions) -> Result<MemberReport, AgentError>;

    async fn last_lines(&self, node: NodeId, task: &str) -> Result<Vec<String>, AgentError>;

    async fn prefetch(&self, node: NodeId, image: &str) -> Result<(), AgentError>;
}

/// The [`MemberLink`] of a real agent. Requests to the own member skip the API.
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
        Ok(Membership::of(&self.cluster.observe().await?))
    }

    async fn write_if_current(
        &self,
        request: WriteRequest,
        expected: Stamp,
    ) -> Result<Option<Stamp>, AgentError> {
        self.cluster.write_if_current(request, expected).await
    }

    async fn pull(&self, node: NodeId) -> Result<(), AgentError> {
        if node != self.cluster.me() {
            self.peers.pull(node).await?;
        }
        self.cluster.flush().await
    }

    fn record(&self, kind: EventKind, app: &str, text: String, error: Option<String>) {
        self.journal.record(kind, app, text, error);
    }

    async fn next_report(&self, node: NodeId, after: u64) -> Result<MemberReport, AgentError> {
        if node == self.cluster.me() {
            return Ok(self.tasks.own_report(after).await);
        }
        self.api.call(node, &GetMemberReport { after }).await
    }

    async fn order(&self, node: NodeId, order: PerformActions) -> Result<MemberReport, AgentError> {
        if node == self.cluster.me() {
            return self.tasks.obey(order).await;
        }
        self.api.call(node, &order).await
    }

    async fn last_lines(&self, node: NodeId, task: &str) -> Result<Vec<String>, AgentError> {
        if node == self.cluster.me() {
            return Ok(self.tasks.last_lines(task).await);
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

/// Orders a fetch on `node` and waits for it. This is for a move of data, which stops tasks without the planner.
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
