//! Stops the tasks that a [`FenceNotice`] covers. This needs no agent.
//!
//! Closing the gateway's routes is not enough. A process, or a container in the host's network, may
//! listen on the host itself, and other tasks on the host reach a container directly.

use std::time::Duration;

use futures_util::future::try_join_all;
use raptor_runtime::process::stop_tasks;
use raptor_runtime::saved_listing::{listing_file, load_listing};
use raptor_runtime::{DockerRuntime, RuntimeKind, TaskError, TaskRuntime};
use tokio::time::{sleep, timeout};

use crate::config::Home;
use crate::fence_notice::{FenceError, FenceNotice};

/// How long a task may take to exit. Whatever it still writes is lost, so this is short.
const GRACE: Duration = Duration::from_secs(3);

/// How long a runtime may take to stop all tasks. The operator's command waits for 15 s in total.
const TIMEOUT: Duration = Duration::from_secs(9);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why a member may still serve outdated data.
#[derive(Debug, thiserror::Error)]
pub enum FencingError {
    /// The notice has not reached the disk or the gateway.
    #[error(transparent)]
    Notice(#[from] FenceError),
    /// A runtime has failed to stop a task.
    #[error(transparent)]
    Runtime(#[from] TaskError),
    /// A runtime hangs.
    #[error("the {0:?} runtime did not stop its tasks in time")]
    Timeout(RuntimeKind),
}

/// Delivers `notice` to the member in `home`, and stops the tasks that it covers. Volumes stay.
///
/// # Errors
///
/// Fails if a covered task may still run or come back. The other steps are still attempted.
pub async fn fence(home: &Home, notice: &FenceNotice) -> Result<(), FencingError> {
    // The stored notice comes first, because it keeps a running agent from replacing the tasks.
    let delivered = notice.clone().deliver(home).await;

    let services = home.services_directory();
    let processes = async {
        let tasks = services.join("tasks");
        let stop = stop_tasks(&tasks, |task| notice.covers(task), GRACE);
        Ok::<_, FencingError>(
            timeout(TIMEOUT, stop).await.or(Err(FencingError::Timeout(RuntimeKind::Process)))??,
        )
    };
    let containers = async {
        // Only a member that has had containers has this file.
        let listing = listing_file(&services, RuntimeKind::Docker);
        if !listing.exists() {
            return Ok(());
        }

        let has_containers = load_listing(&listing).iter().any(|task| notice.covers(&task.id));
        let docker = DockerRuntime::new(&home.docker_settings("docker", notice.member));
        remove_containers(&docker, notice, has_containers).await
    };

    let (processes, containers) = tokio::join!(processes, containers);
    delivered?;
    processes.and(containers)
}

/// Removes the containers that `notice` covers. The engine or the agent would restart a container
/// that was only stopped. `has_containers` tells whether the agent last saw such a container.
///
/// # Errors
///
/// Fails if such a container is known, and the engine does not remove it in time.
pub async fn remove_containers(
    docker: &dyn TaskRuntime,
    notice: &FenceNotice,
    mut has_containers: bool,
) -> Result<(), FencingError> {
    let remove_all = async {
        // List again after each round, because the agent may just have created a container.
        loop {
            let mut tasks = docker.list().await?;
            tasks.retain(|task| notice.covers(&task.id));
            if tasks.is_empty() {
                return Ok(());
            }
            has_containers = true;

            let removals = tasks.iter().map(|task| async {
                // The removal kills a task that does not stop.
                let _ = docker.stop(&task.id, GRACE).await;
                docker.remove(&task.id).await
            });
            try_join_all(removals).await?;
            sleep(POLL_INTERVAL).await;
        }
    };

    let result = timeout(TIMEOUT, remove_all).await;
    let result = result.unwrap_or(Err(FencingError::Timeout(RuntimeKind::Docker)));
    if has_containers { result } else { Ok(()) }
}
