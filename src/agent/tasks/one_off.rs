//! Handles `service run`, which starts a one-off task, and `service exec`, which runs a command in
//! an existing task.

use std::sync::Arc;

use raptor_api::one_off::{CommandOptions, RunPlace, RunProgress, RunRequest, StartRun};
use raptor_api::{AgentError, CommandRequest};
use raptor_model::service::{HealthTest, Healthcheck, RestartCondition, RestartPolicy};
use raptor_model::timeouts::WRITE_ARRIVAL_TIMEOUT;
use raptor_model::{AppRecords, AppSpec, Revision, ServiceName, ServiceSpec};
use raptor_planner::services::desired;
use raptor_runtime::RuntimeKind;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::peers::caller::TASKS_REFUSED_MESSAGE;
use crate::tasks::handle::{Orders, TasksHandle};

/// An order to start a one-off task.
pub(crate) struct OneOffOrder {
    /// The app's definition, with the service modified for this run.
    pub(crate) app: Arc<AppSpec>,
    pub(crate) service: ServiceName,
    pub(crate) revision: Revision,
    /// Sends the task's progress to the client. The task is stopped when the last receiver is
    /// dropped.
    pub(crate) updates: watch::Sender<RunProgress>,
}

impl TasksHandle {
    /// Starts a one-off task, and returns a receiver of its progress. Dropping the receiver removes
    /// the task.
    ///
    /// # Errors
    ///
    /// Fails if this member does not accept tasks or does not receive the revision in time, if the
    /// service does not exist or does not support the options, or if the agent is stopping.
    pub async fn start_one_off(
        &self,
        StartRun { run, place }: StartRun,
    ) -> Result<watch::Receiver<RunProgress>, AgentError> {
        if !self.accept.tasks {
            return Err(AgentError::Forbidden(TASKS_REFUSED_MESSAGE.to_owned()));
        }

        let RunPlace { node, name, revision, volumes } = place;
        let CommandRequest { app, target, .. } = &run.command;
        let find_spec = |records: &AppRecords| {
            let record = records.get(app)?;
            let has_data = volumes.iter().all(|key| record.owners.get(key) == Some(&node));
            if !has_data {
                return None;
            }
            record.spec(&revision).map(desired::with_pre_start_jobs)
        };
        let _ = timeout(
            WRITE_ARRIVAL_TIMEOUT,
            self.view.wait_for_apps(|records| find_spec(records).is_some()),
        )
        .await;
        let found = find_spec(&self.view.apps());
        let (Some(mut spec), Some(local)) = (found, self.local.get()) else {
            let message = format!("{name} has not received the latest changes of {app}");
            return Err(AgentError::Unavailable(message));
        };

        let unknown = || AgentError::NotFound(format!("{app} has no service {target:?}"));
        make_one_off(spec.services.get_mut(target.as_str()).ok_or_else(unknown)?, &run)?;

        let (updates, receiver) = watch::channel(RunProgress::default());
        let (done, is_done) = oneshot::channel();
        let one_off =
            OneOffOrder { app: Arc::new(spec), service: target.as_str().into(), revision, updates };
        let orders = Orders { stamps: None, actions: Vec::new(), one_off: Some(one_off), done };
        local.orders.send(orders).await.map_err(|_| AgentError::stopping())?;
        is_done.await.map_err(|_| AgentError::stopping())?;
        Ok(receiver)
    }
}

/// Modifies `service` for a one-off task, in the same way as `docker compose run`.
fn make_one_off(service: &mut ServiceSpec, run: &RunRequest) -> Result<(), AgentError> {
    let CommandRequest { argv, has_terminal, options, .. } = &run.command;
    let kind = RuntimeKind::of(service);
    service.engine_options.extend(engine_options(kind, options)?);
    if kind == RuntimeKind::Docker {
        service
            .engine_options
            .extend(["--interactive".to_owned(), format!("--tty={has_terminal}")]);
    }
    if run.entrypoint.is_some() {
        service.entrypoint.clone_from(&run.entrypoint);
        service.command = None;
    }
    if !argv.is_empty() {
        service.command = Some(argv.clone());
    }

    service.environment.extend(options.environment.clone());
    service.ports.clear();
    service.expose.clear();
    service.post_start.clear();
    service.pre_stop.clear();
    service.healthcheck = Healthcheck { test: HealthTest::Disabled, ..Healthcheck::default() };
    service.restart =
        RestartPolicy { condition: RestartCondition::Never, ..RestartPolicy::default() };
    Ok(())
}

/// Returns the `--user` and `--workdir` flags for `docker create` or `docker exec`. Fails if they
/// are set for a process.
fn engine_options(
    kind: RuntimeKind,
    CommandOptions { user, workdir, .. }: &CommandOptions,
) -> Result<Vec<String>, AgentError> {
    let mut flags = Vec::new();
    if let Some(user) = user {
        flags.push(format!("--user={user}"));
    }
    if let Some(workdir) = workdir {
        flags.push(format!("--workdir={workdir}"));
    }

    if kind == RuntimeKind::Process && !flags.is_empty() {
        let message = "the service is a process: --user and --workdir are for containers";
        return Err(AgentError::Conflict(message.to_owned()));
    }
    Ok(flags)
}

/// Returns the command line for `service exec`, including its options. `exec` builds the runtime's
/// plain command line.
pub(super) fn exec_with_options(
    kind: RuntimeKind,
    CommandRequest { argv, options, .. }: &CommandRequest,
    exec: impl FnOnce(&[String]) -> Vec<String>,
) -> Result<Vec<String>, AgentError> {
    let mut flags = engine_options(kind, options)?;
    let pairs = options.environment.iter().map(|(name, value)| format!("{name}={value}"));
    if kind == RuntimeKind::Process {
        let mut command = Vec::new();
        if !options.environment.is_empty() {
            command.push("env".to_owned());
            command.extend(pairs);
        }
        command.extend_from_slice(argv);
        return Ok(exec(&command));
    }

    flags.extend(pairs.map(|pair| format!("--env={pair}")));
    let mut words = exec(argv);
    let rest = words.split_off(words.len().min(["docker", "exec"].len()));
    Ok([words, flags, rest].concat())
}

#[cfg(test)]
mod tests;
