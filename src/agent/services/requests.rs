//! What the API asks: the plan for a new revision, this member's tasks, and how to run a program in one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::error::chain;
use raptor_api::{AgentError, CommandRequest, MemberReport, PlanRequest, TaskAction};
use raptor_model::gateway::GatewayPart;
use raptor_model::{AppRecord, Attempt, NodeId, TaskId};
use raptor_planner::services::plan::{MemberViews, with_load};
use raptor_planner::services::{AppView, Step, TaskState, dry_run};
use raptor_runtime::{STOP_GRACE, TaskRuntime};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::controller::FleetObservation;
use crate::secrets::Vault;
use crate::services::app::KnownApp;
use crate::services::coordinator::possible_members;
use crate::services::{AppsHandle, record};

/// The apps and members as the planner saw them last.
pub(super) type AppViews = Arc<(BTreeMap<String, AppView>, MemberViews)>;

/// How long the answer with a member's tasks waits for a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(25);

impl AppsHandle {
    /// The steps that would follow if the revision of `request` were deployed now. Only the coordinator knows
    /// all tasks. `seen` are the members if it has not planned yet.
    ///
    /// # Errors
    /// The revision cannot be read.
    pub fn dry_run(
        &self,
        vault: &Vault,
        app: &str,
        record: Option<&AppRecord>,
        request: &PlanRequest,
        seen: &FleetObservation,
    ) -> Result<Vec<Step>, AgentError> {
        let mut record = record.cloned().unwrap_or_default();
        record.desired = Attempt::new(&request.revision, 1);
        record.failed.remove(&record.desired);
        record.revisions.insert(request.revision.clone(), request.json.as_str().into());
        let known = KnownApp::read(&record, &|name| vault.version(name).unwrap_or_default(), None);
        if !known.specs.contains_key(&request.revision) {
            return Err(AgentError::Invalid("this member cannot read the revision".to_owned()));
        }
        let views = self.views.borrow().clone();
        let (views, members) = views.as_ref();
        let mut view = known.view(app, &BTreeMap::new(), false);
        view.tasks = views.get(app).map(|view| view.tasks.clone()).unwrap_or_default();
        let possible = if members.is_empty() {
            possible_members(seen)
        } else {
            with_load(members, views.values().filter(|other| other.name != app))
        };
        Ok(dry_run(view, &possible))
    }

    /// What this member runs. Waits for a while if it is version `after`.
    pub async fn own_report(&self, after: u64) -> MemberReport {
        let mut own = self.own.subscribe();
        let _ = timeout(CHANGE_TIMEOUT, own.wait_for(|own| own.version != after)).await;
        own.borrow_and_update().report(self.clock.now())
    }

    /// Performs the orders of the coordinator, and returns what this member runs then.
    ///
    /// # Errors
    /// This member cannot run tasks.
    pub async fn act(&self, actions: Vec<TaskAction>) -> Result<MemberReport, AgentError> {
        let cannot = || AgentError::Unavailable("this member does not run services yet".to_owned());
        let orders = self.orders.get().ok_or_else(cannot)?;
        let (done, is_done) = oneshot::channel();
        orders.send((actions, done)).await.map_err(|_| AgentError::stopping())?;
        is_done.await.map_err(|_| AgentError::stopping())?;
        Ok(self.own.borrow().report(self.clock.now()))
    }

    /// The last lines that a task of this member wrote.
    pub async fn last_lines(&self, task: &str) -> Vec<String> {
        let (Ok(id), Some(runtimes)) = (task.parse(), self.runtimes()) else { return Vec::new() };
        let runtime: &dyn TaskRuntime =
            if self.is_container(&id) { &runtimes.docker } else { &runtimes.process };
        record::last_lines(runtime, &id).await
    }

    /// The command that runs a program in a task of this member.
    ///
    /// # Errors
    /// There is no such task, or it does not run.
    pub fn command(&self, app: &str, request: &CommandRequest) -> Result<Vec<String>, AgentError> {
        let (own, now) = (self.own.borrow().clone(), self.clock.now());
        let is_meant = |id: &&TaskId| {
            id.app() == app && (id.service() == request.target || id.to_string() == request.target)
        };
        let state = |id: &TaskId| own.tasks[id].state(now);
        let rank = |id: &&TaskId| match state(id) {
            TaskState::Ready { .. } => 0,
            TaskState::Unready { .. } => 1,
            _ => 2,
        };
        let best = own.tasks.keys().filter(is_meant).min_by_key(rank);
        let best = best.filter(|id| !matches!(state(id), TaskState::Ended { .. }));
        let id = best.ok_or_else(|| {
            AgentError::NotFound(format!("no task of {app}/{} is running", request.target))
        })?;
        let runtimes = self.runtimes().ok_or_else(AgentError::stopping)?;
        let runtime: &dyn TaskRuntime =
            if own.tasks[id].is_docker { &runtimes.docker } else { &runtimes.process };
        Ok(runtime.exec_command(id, &request.argv, request.has_terminal))
    }

    /// Ends all tasks and closes their ports: this machine has left the cluster.
    pub async fn retire(&self, me: NodeId) {
        let Some(runtimes) = self.runtimes() else { return };
        if let Some((cluster, gateway)) = self.gateway.get() {
            let part = GatewayPart { cluster: cluster.clone(), ..GatewayPart::default() };
            if let Err(error) = gateway.put(&me.to_string(), &part).await {
                tracing::debug!(error = %chain(&error), "no port is closed");
            }
        }
        let runtimes: [&dyn TaskRuntime; 2] = [&runtimes.process, &runtimes.docker];
        let ending = runtimes.map(|runtime| async move {
            let tasks = runtime.list().await.unwrap_or_default();
            let ending = tasks.iter().map(|task| async move {
                // One that does not end is killed with its record.
                let _ = runtime.stop(&task.id, STOP_GRACE).await;
                runtime.remove(&task.id).await
            });
            for error in join_all(ending).await.into_iter().filter_map(Result::err) {
                tracing::warn!(error = %chain(&error), "a task stays");
            }
        });
        join_all(ending).await;
    }

    fn is_container(&self, id: &TaskId) -> bool {
        self.own.borrow().tasks.get(id).is_some_and(|task| task.is_docker)
    }
}
