//! Keeps the upkeep of a worker's repository from holding up other repositories.
//!
//! A worker can forge a repository whose prune, check or change of key never finishes.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::snapshot::RepositoryId;
use raptor_model::{NodeId, Purpose, Role};
use raptor_planner::workers::mark_worker_text;
use raptor_snapshots::SnapshotError;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::volumes::VolumeContext;
use crate::volumes::copier::CopyJob;
use crate::volumes::repositories::Repositories;

/// How long the other repositories wait for a repository that is busy.
pub(super) const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a job on a worker's repository may take, on top of the time to read it at
/// [`BYTES_PER_SECOND_MIN`].
const JOB_TIMEOUT_MIN: Duration = Duration::from_secs(600);
const BYTES_PER_SECOND_MIN: u64 = 1_000_000;

/// Returns the role of the member that has written `repository`. An unknown or stolen member counts
/// as a worker.
pub(super) fn author_role(agent: &VolumeContext, repository: &RepositoryId) -> Role {
    if repository.owner == agent.cluster.me()
        || agent.peers.table().is_trusted_author(repository.owner)
    {
        Role::Full
    } else {
        Role::Worker
    }
}

/// The upkeep that continues in the background, with at most one task per worker.
#[derive(Default)]
pub(crate) struct WorkerUpkeep(BTreeMap<NodeId, JoinHandle<()>>);

impl WorkerUpkeep {
    /// Starts `work` and waits briefly for it. Does nothing while earlier work for `worker` still
    /// runs.
    pub(crate) async fn start_unless_busy(
        &mut self,
        worker: NodeId,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.0.retain(|_, task| !task.is_finished());
        if self.0.contains_key(&worker) {
            return;
        }

        let task = self.0.entry(worker).or_insert(spawn(work));
        let _ = timeout(TURN_TIMEOUT, task).await;
    }
}

impl Drop for WorkerUpkeep {
    fn drop(&mut self) {
        self.0.values().for_each(JoinHandle::abort);
    }
}

impl Repositories {
    /// Runs a job that reads the content of `repository`. The caller must have exclusive use of it.
    pub(crate) async fn run_job<J: CopyJob>(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        job: J,
    ) -> Result<J::Output, SnapshotError> {
        let result = if author_role(agent, repository).may(Purpose::SendUnlimitedSnapshots) {
            job.run(&*agent.host, &mut ()).await
        } else {
            let size = self.size_of(repository).await;
            let bytes = size.map_err(|error| SnapshotError::Unavailable(error.to_string()))?;
            confine(bytes, job.run_with_memory_limit(&*agent.host)).await
        };

        lock(&self.shares).invalidate(repository);
        result
    }
}

/// Returns how long a job on a worker's repository of this size may take.
pub(super) fn job_timeout(repository_bytes: u64) -> Duration {
    JOB_TIMEOUT_MIN + Duration::from_secs(repository_bytes / BYTES_PER_SECOND_MIN)
}

/// Limits the duration of a job on a worker's repository, and marks the errors that may quote its
/// files as untrusted.
async fn confine<T>(
    repository_bytes: u64,
    job: impl Future<Output = Result<T, SnapshotError>>,
) -> Result<T, SnapshotError> {
    let limit = job_timeout(repository_bytes);
    match timeout(limit, job).await {
        Ok(Err(SnapshotError::Damaged(reason))) => {
            Err(SnapshotError::Damaged(mark_worker_text(&reason)))
        }
        Ok(result) => result,
        Err(_) => Err(SnapshotError::Unavailable(format!(
            "reading the repository timed out after {} minutes, so the disk is slow or its owner has forged it",
            limit.as_secs() / 60
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use raptor_model::identity::testing::key;
    use tokio::sync::oneshot;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn endless_upkeep_of_a_workers_store_holds_up_no_other_store() {
        let mut upkeep = WorkerUpkeep::default();
        let started = Instant::now();
        for _ in 0..3 {
            upkeep.start_unless_busy(key(1).node_id(), pending()).await;
        }

        let (sender, mut receiver) = oneshot::channel();
        upkeep.start_unless_busy(key(2).node_id(), async move { sender.send(()).unwrap() }).await;

        assert!(receiver.try_recv().is_ok());
        assert!(started.elapsed() < 2 * TURN_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn endless_job_on_a_workers_store_times_out() {
        let error = confine::<()>(60 * BYTES_PER_SECOND_MIN, pending()).await.unwrap_err();

        assert!(error.to_string().contains("after 11 minutes"), "{error}");
    }
}
