//! Keeps a claim on the paths of a task for as long as the task can run; see
//! [`crate::tasks::nested_mounts`].

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_model::AppSpec;
use raptor_model::service::{Mount, Runtime};
use raptor_sys::retry::{Backoff, retry_forever};
use tokio::time::{Instant, sleep};

use crate::tasks::host_directories::{find_stored_paths, redirect_mounts};
use crate::tasks::known_task::KnownTask;
use crate::tasks::nested_mounts::claims::MountClaims;
use crate::tasks::nested_mounts::request::ClaimRequest;
use crate::tasks::runner::TaskRunner;
use crate::tasks::runner::error::{StartError, StepAbort};

/// How long a task waits for a deploy to replace an old task whose mounts conflict with its own.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(45);
const CONFLICT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often [`TaskRunner::restore_claim`] tries again while the Docker engine is unavailable.
const ENGINE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl TaskRunner {
    /// Registers the host paths that the task mounts and writes. Fails if a task could use a
    /// symbolic link to redirect a mount of this task, or the reverse. A conflict that the current
    /// deploy may resolve is first waited out, for up to [`CONFLICT_TIMEOUT`].
    pub(crate) async fn claim_mounts(&self, revision: &Arc<AppSpec>) -> Result<(), StepAbort> {
        let Some(request) = self.unless_stopped(self.claim_request(revision)).await?? else {
            return Ok(());
        };

        let deadline = Instant::now() + CONFLICT_TIMEOUT;
        // A stop waits for each attempt, which would otherwise write its claim after the task is
        // gone.
        while let Some(conflict) = request.submit().await? {
            if !conflict.may_be_resolved_by_deploy(&self.id) || Instant::now() >= deadline {
                return Err(StartError::MountConflict(conflict).into());
            }
            self.update(|task| {
                "waiting for an old task that shares its paths".clone_into(&mut task.stage);
            });
            self.unless_stopped(sleep(CONFLICT_POLL_INTERVAL)).await?;
        }
        Ok(())
    }

    /// Builds the request to claim the task's mounts. Returns `None` if the task shares no path
    /// with other tasks.
    async fn claim_request(
        &self,
        revision: &Arc<AppSpec>,
    ) -> Result<Option<ClaimRequest>, StartError> {
        let service = revision.services.get(self.id.service());
        let Some(service) = service.filter(|service| !service.mounts.is_empty()) else {
            return Ok(None);
        };

        let preparer = &self.context.preparer;
        let runtime = &self.watch.runtime;
        let mut app = Arc::clone(revision);
        if app.volumes.values().any(|volume| !volume.driver_options.is_empty()) {
            app = preparer.vault.decrypt_all_services(&app);
        }

        // An existing volume keeps its `device`, whatever the Compose file says now.
        for key in service.mounts.iter().filter_map(Mount::volume) {
            if service.runtime != Runtime::Process
                && let Some(options) = runtime.volume_options(&revision.volume_name(key)).await?
            {
                Arc::make_mut(&mut app).volumes.entry(key.to_owned()).or_default().driver_options =
                    options;
            }
        }

        let volumes = preparer.home.volumes_directory();
        let record = self.record();
        let services = revision.services.values();
        let stored = find_stored_paths(&volumes, &record, self.context.me, services).await?;
        if !stored.is_empty() {
            for service in Arc::make_mut(&mut app).services.values_mut() {
                redirect_mounts(service, &stored);
            }
        }

        let Some(mut request) = ClaimRequest::new(&preparer.home, &self.id, &app) else {
            return Ok(None);
        };
        request.stored_sources = stored.into_values().map(|place| place.location).collect();
        request.is_read_only_recursive = runtime.is_read_only_recursive().await?;
        Ok(Some(request))
    }

    /// Releases the task's mount claim once the task has finished. The container of a finished job
    /// is kept for its logs, and must not prevent other tasks from starting.
    pub(crate) async fn release_mounts_when_finished(&self) {
        self.wait_for(|task| task.is_finished().then_some(())).await;
        MountClaims::of(&self.context.preparer.home).remove(&self.id);
    }

    /// Gives an adopted task a claim if it has none. If that fails, the task is stopped, so that
    /// the coordinator replaces it. Never returns.
    pub(crate) async fn restore_claim(&self) {
        let revision = self.wait_for(KnownTask::shared_app).await;
        if MountClaims::of(&self.context.preparer.home).is_missing(&self.id)
            && let Err(error) = self.claim_existing_mounts(&revision).await
        {
            tracing::warn!(task = %self.id, reason = format_error_chain(&error), "replacing a task whose mounts are not protected");
            self.update(KnownTask::stop);
        }
        pending::<()>().await;
    }

    async fn claim_existing_mounts(&self, revision: &Arc<AppSpec>) -> Result<(), StartError> {
        // An outage of the engine is no reason to replace a task.
        let backoff = Backoff::constant(ENGINE_RETRY_INTERVAL);
        let request = retry_forever(backoff, || self.claim_request(revision), |_, _| {}).await;
        let Some(mut request) = request else { return Ok(()) };
        if self.task.borrow().is_finished() {
            return Ok(());
        }

        request.may_pin = false;
        match request.submit().await? {
            Some(conflict) => Err(StartError::MountConflict(conflict)),
            None => Ok(()),
        }
    }
}
