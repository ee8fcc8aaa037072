//! What people run by hand: one-off tasks, and programs in tasks that are there.

use std::sync::Arc;
use std::time::Duration;

use raptor_api::one_off::{CommandOptions, RunPlace, RunProgress, RunRequest, StartRun};
use raptor_api::{AgentError, CommandRequest};
use raptor_model::service::{HealthTest, Healthcheck, RestartCondition, RestartPolicy};
use raptor_model::{AppRecords, AppSpec, Revision, ServiceSpec};
use raptor_planner::services::desired;
use raptor_runtime::RuntimeKind;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::peers::caller::REFUSES_TASKS;
use crate::tasks::handle::{Orders, TasksHandle};

/// How long the coordinator's change of the document may take to this member.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// The order for a one-off task.
pub(crate) struct OneOff {
    /// The revision, in which the service is as this task runs it.
    pub(crate) app: Arc<AppSpec>,
    pub(crate) service: String,
    pub(crate) revision: Revision,
    /// The task ends when nobody receives them.
    pub(crate) updates: watch::Sender<RunProgress>,
}

impl TasksHandle {
    /// The task is stopped and removed when the receiver is dropped.
    pub async fn start_run(
        &self,
        StartRun { run, place }: StartRun,
    ) -> Result<watch::Receiver<RunProgress>, AgentError> {
        if !self.accept.tasks {
            return Err(AgentError::Forbidden(REFUSES_TASKS.to_owned()));
        }
        let RunPlace { node, name, revision, volumes } = place;
        let CommandRequest { app, target, .. } = &run.command;
        let find = |records: &AppRecords| {
            let record = records.get(app)?;
            let has_data =
                volumes.iter().all(|key| record.ownership.volumes.get(key) == Some(&node));
            record.spec(&revision).filter(|_| has_data).map(desired::with_jobs)
        };
        let _ =
            timeout(ARRIVAL_TIMEOUT, self.view.wait_for_apps(|records| find(records).is_some()))
                .await;
        let found = find(&self.view.apps());
        let (Some(mut spec), Some(local)) = (found, self.local.get()) else {
            let why = format!("{name} has not got the latest changes of {app}");
            return Err(AgentError::Unavailable(why));
        };
        let unknown = || AgentError::NotFound(format!("{app} has no service {target:?}"));
        make_one_off(spec.services.get_mut(target).ok_or_else(unknown)?, &run)?;
        let first = RunProgress::default();
        let ((updates, receiver), (done, is_done)) = (watch::channel(first), oneshot::channel());
        let one_off = OneOff { app: Arc::new(spec), service: target.clone(), revision, updates };
        let orders = Orders { stamps: None, actions: Vec::new(), one_off: Some(one_off), done };
        local.orders.send(orders).await.map_err(|_| AgentError::stopping())?;
        is_done.await.map_err(|_| AgentError::stopping())?;
        Ok(receiver)
    }
}

/// Changes a service as `docker compose run` does.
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
        (service.entrypoint, service.command) = (run.entrypoint.clone(), None);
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

/// The flags that `docker create` and `docker exec` have in common.
fn engine_options(
    kind: RuntimeKind,
    CommandOptions { user, workdir, .. }: &CommandOptions,
) -> Result<Vec<String>, AgentError> {
    let user = user.iter().map(|user| format!("--user={user}"));
    let flags: Vec<String> =
        user.chain(workdir.iter().map(|it| format!("--workdir={it}"))).collect();
    if kind == RuntimeKind::Process && !flags.is_empty() {
        let why = "the service is a process: --user and --workdir are for containers";
        return Err(AgentError::Conflict(why.to_owned()));
    }
    Ok(flags)
}

/// The command for `service exec`. `exec` makes the one without options.
pub(super) fn exec_with_options(
    kind: RuntimeKind,
    CommandRequest { argv, options, .. }: &CommandRequest,
    exec: impl FnOnce(&[String]) -> Vec<String>,
) -> Result<Vec<String>, AgentError> {
    let mut flags = engine_options(kind, options)?;
    let pairs = options.environment.iter().map(|(name, value)| format!("{name}={value}"));
    if kind == RuntimeKind::Process {
        let env = (!options.environment.is_empty()).then(|| "env".to_owned());
        return Ok(exec(&env.into_iter().chain(pairs).chain(argv.clone()).collect::<Vec<_>>()));
    }
    flags.extend(pairs.map(|pair| format!("--env={pair}")));
    let mut words = exec(argv);
    let rest = words.split_off(words.len().min(["docker", "exec"].len()));
    Ok([words, flags, rest].concat())
}

#[cfg(test)]
mod tests;
