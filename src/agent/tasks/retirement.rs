//! Removes the tasks of an evicted member. Volumes and snapshots stay.
//!
//! This needs only the home directory. The eviction may arrive before the task manager has started,
//! and the next agent must finish the work after a crash or a reboot.

use std::fs;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::error::format_error_chain;
use raptor_machines::config::Home;
use raptor_model::{ClusterId, NodeId};
use raptor_runtime::saved_listing::listing_file;
use raptor_runtime::{DEFAULT_STOP_GRACE, DockerRuntime, RuntimeKind, TaskError, TaskRuntime};
use raptor_sys::pinned_mounts::MountPins;
use tokio::time::{sleep, timeout};

use crate::host::Host;
use crate::host::gateway::GatewayTable;
use crate::tasks::nested_mounts;
use crate::tasks::nested_mounts::claims::MountClaims;
use crate::tasks::runtime_watch::had_tasks;

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why an evicted member could not remove all its tasks.
#[derive(Debug, thiserror::Error)]
pub enum RetirementError {
    #[error(transparent)]
    Runtime(#[from] TaskError),
    #[error("the {0:?} runtime did not remove them in time")]
    Timeout(RuntimeKind),
}

/// Closes the member's published ports, and removes its tasks. Repeating it is harmless.
///
/// # Errors
///
/// Fails if tasks may remain, for example because Docker hangs or has not started yet.
pub(crate) async fn retire_tasks(
    host: &dyn Host,
    home: &Home,
    cluster: ClusterId,
    me: NodeId,
) -> Result<(), RetirementError> {
    let services = home.services_directory();
    if !services.exists() {
        return Ok(());
    }

    if let Err(error) = host.gateway(home, cluster, me).put(&GatewayTable::default()).await {
        tracing::warn!(error = %format_error_chain(&error), "the published ports could not be closed");
    }

    let docker = DockerRuntime::new(&home.docker_settings(host.docker_binary(), me));
    let (processes, containers) = tokio::join!(
        async {
            remove_all_tasks(&*host.open_process_runtime(home)?, RuntimeKind::Process, &services)
                .await
        },
        remove_all_tasks(&docker, RuntimeKind::Docker, &services)
    );
    for pins in MountPins::of_home(home.root()) {
        nested_mounts::unpin_mounts(pins).await;
    }
    processes.and(containers)?;

    for kind in RuntimeKind::ALL {
        MountClaims::of(home).retain(kind, |_| false);
    }
    Ok(())
}

/// Stops and removes all tasks of one runtime.
async fn remove_all_tasks(
    runtime: &dyn TaskRuntime,
    kind: RuntimeKind,
    services: &Path,
) -> Result<(), RetirementError> {
    let listing = listing_file(services, kind);
    let mut has_tasks = had_tasks(&listing);

    let remove_all = async {
        // List again after each round, because the engine finishes a start whose caller has gone.
        loop {
            let tasks = runtime.list().await?;
            if tasks.is_empty() {
                return Ok(());
            }
            has_tasks = true;

            let removals = tasks.iter().map(|task| async {
                // The removal kills a task that does not stop.
                let _ = runtime.stop(&task.id, DEFAULT_STOP_GRACE).await;
                runtime.remove(&task.id).await
            });
            for removal in join_all(removals).await {
                removal?;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = timeout(TIMEOUT, remove_all).await.unwrap_or(Err(RetirementError::Timeout(kind)));

    // Many members have no Docker, so a failure matters only if the runtime is known to have tasks.
    if has_tasks {
        result?;
    }
    let _ = fs::remove_file(listing);
    Ok(())
}

#[cfg(test)]
mod tests {
    use raptor_model::TaskPhase;
    use serde_json::json;

    use super::*;
    use crate::scheduler::testing::{Call, FakeRuntime};
    use crate::tasks::known_task::tests::status;

    #[tokio::test(start_paused = true)]
    async fn retirement_fails_until_an_engine_with_tasks_has_removed_them() {
        let services = tempfile::tempdir().unwrap();
        let docker = FakeRuntime::default();
        let retire = || remove_all_tasks(&docker, RuntimeKind::Docker, services.path());

        docker.set_down(true);
        retire().await.unwrap();

        let task = status(0, TaskPhase::Running);
        let listing = json!(["an earlier boot", [task]]).to_string();
        fs::write(listing_file(services.path(), RuntimeKind::Docker), listing).unwrap();
        docker.change_tasks(|tasks| drop(tasks.insert(task.id.clone(), task)));
        assert!(matches!(retire().await, Err(RetirementError::Runtime(_))));

        docker.set_down(false);
        docker.hang(&[Call::Stop]);
        assert!(matches!(retire().await, Err(RetirementError::Timeout(_))));

        docker.hang(&[]);
        retire().await.unwrap();
        assert!(docker.tasks().is_empty());
    }
}
