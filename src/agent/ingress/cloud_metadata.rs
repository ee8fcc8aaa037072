//! Blocks access to the cloud's metadata service from the networks of apps and from the users of
//! process tasks, unless a task opts in.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_runtime::process::metadata;
use raptor_runtime::{TaskError, TaskRuntime};
use raptor_sys::task::spawn_blocking;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::sleep;

use crate::cluster::view::ViewReader;
use crate::ingress::metadata_filter;

/// How often to check for removed tasks, and for rules that a firewall has flushed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Maintains the rules that block the metadata service for tasks. Clones share their state.
#[derive(Clone)]
pub(crate) struct MetadataGuard {
    docker: Arc<dyn TaskRuntime>,
    view: ViewReader,
    /// The bridges that the last update blocked. The lock keeps an older list from replacing a
    /// newer one.
    blocked_bridges: Arc<Mutex<BTreeSet<String>>>,
    problem: watch::Sender<Option<String>>,
    /// The directory of the process tasks.
    process_tasks: PathBuf,
    process_problem: watch::Sender<Option<String>>,
}

impl MetadataGuard {
    pub(crate) fn new(
        docker: Arc<dyn TaskRuntime>,
        view: ViewReader,
        process_tasks: PathBuf,
    ) -> Self {
        Self {
            docker,
            view,
            blocked_bridges: Arc::default(),
            problem: watch::Sender::default(),
            process_tasks,
            process_problem: watch::Sender::default(),
        }
    }

    /// Returns the error from installing the rules, if any. See
    /// [`raptor_planner::services::member_report::MemberReport::metadata_problem`].
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone().or_else(|| self.process_problem.borrow().clone())
    }

    /// Updates the rules to match the current container networks.
    /// Call this after creating a container and before starting it.
    pub(crate) async fn update(&self) -> Result<(), TaskError> {
        if !self.view.current().machine.may_change_network {
            return Ok(());
        }

        let mut blocked_bridges = self.blocked_bridges.lock().await;
        let bridges = self.docker.bridges_without_metadata().await?;
        let is_current = bridges == *blocked_bridges && metadata_filter::is_intact(&bridges);
        let result = if is_current { Ok(()) } else { metadata_filter::block(&bridges) };
        let problem = match result {
            Err(error) if !bridges.is_empty() => Some(error.to_string()),
            _ => None,
        };
        self.problem.send_replace(problem);
        *blocked_bridges = bridges;
        Ok(())
    }

    /// Updates the rules for process tasks. Their supervisors do the same before each start.
    async fn update_processes(&self) {
        // Without the directory, this member cannot run processes.
        if !self.view.current().machine.may_change_network || !self.process_tasks.exists() {
            return;
        }

        let tasks = self.process_tasks.clone();
        if let Ok(result) = spawn_blocking(move || metadata::enable(&tasks)).await {
            self.process_problem.send_replace(result.err().map(|error| error.to_string()));
        }
    }

    /// Updates the rules periodically, and notifies `wake` when [`Self::problem`] changes. Never
    /// returns. A machine without containers is skipped, because it may have no container engine.
    pub(crate) async fn run(self, has_containers: impl Fn() -> bool, wake: Arc<Notify>) {
        loop {
            let before = self.problem();
            self.update_processes().await;
            if has_containers() || !self.blocked_bridges.lock().await.is_empty() {
                // An unreachable container engine is reported elsewhere.
                let _ = self.update().await;
            }
            if self.problem() != before {
                wake.notify_one();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
