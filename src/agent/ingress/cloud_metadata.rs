//! Keeps the networks of apps closed to the cloud's metadata service, unless a task in them asks for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raptor_runtime::{TaskError, TaskRuntime};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::sleep;

use crate::cluster::view::ViewReader;
use crate::ingress::metadata_filter;

/// How often to look for tasks that have gone, and for rules that a firewall has flushed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Clones share everything.
#[derive(Clone)]
pub(crate) struct MetadataGuard {
    docker: Arc<dyn TaskRuntime>,
    view: ViewReader,
    /// The bridges of the last update. The lock keeps an older list from replacing a newer one.
    closed: Arc<Mutex<BTreeSet<String>>>,
    problem: watch::Sender<Option<String>>,
}

impl MetadataGuard {
    pub(crate) fn new(docker: Arc<dyn TaskRuntime>, view: ViewReader) -> Self {
        Self { docker, view, closed: Arc::default(), problem: watch::Sender::default() }
    }

    /// See [`raptor_api::MemberReport::metadata_problem`].
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }

    /// Call it between the creation of a container and its start.
    pub(crate) async fn update(&self) -> Result<(), TaskError> {
        if !self.view.current().machine.may_change_network {
            return Ok(());
        }
        let mut closed = self.closed.lock().await;
        let bridges = self.docker.bridges_without_metadata().await?;
        let is_kept = bridges == *closed && metadata_filter::is_intact(&bridges);
        let error = if is_kept { None } else { metadata_filter::close(&bridges).err() };
        self.problem.send_replace(error.filter(|_| !bridges.is_empty()).map(|it| it.to_string()));
        *closed = bridges;
        Ok(())
    }

    /// Updates for ever. A machine without containers is left alone: it may have no engine.
    pub(crate) async fn keep(self, has_containers: impl Fn() -> bool, wake: Arc<Notify>) {
        loop {
            let before = self.problem();
            if has_containers() || !self.closed.lock().await.is_empty() {
                // Others report an engine that does not answer.
                let _ = self.update().await;
            }
            if self.problem() != before {
                wake.notify_one();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
