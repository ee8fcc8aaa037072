//! How the coordinator hears from the members and gives them orders, and what it writes into the document.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::request::{GetLastLines, GetMemberReport, PerformActions};
use raptor_api::{AgentError, MemberReport, TaskAction};
use raptor_model::{HookEvent, NodeId};
use raptor_planner::services::{AppView, ServicePlan, Step, TaskView, Traffic};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::AgentContext;
use crate::services::app::KnownApp;
use crate::services::app_report::{KnownReports, open_ports};
use crate::services::hooks::AppHooks;
use crate::services::{AppsHandle, record};

/// Longest time for an order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest time until a member answers with a new report, or with the same.
const WATCH_TIMEOUT: Duration = Duration::from_secs(40);

/// Pause after a member did not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Sends each new report of a member, until it is aborted.
pub(super) async fn watch_member(
    services: AgentContext,
    node: NodeId,
    reports: mpsc::Sender<(NodeId, MemberReport)>,
) {
    let mut version = 0;
    loop {
        let request = GetMemberReport { after: version };
        let answer = services.call(node, &request);
        match timeout(WATCH_TIMEOUT, answer).await {
            Ok(Ok(report)) => {
                version = report.version;
                if reports.send((node, report)).await.is_err() {
                    return;
                }
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "a member does not say what it runs");
                sleep(RETRY_INTERVAL).await;
            }
            Err(_) => {}
        }
    }
}

/// The highest serial of each slot, by app, service and slot.
pub(super) type Serials = BTreeMap<(String, String, u32), u64>;

/// The coordinator's way to the members and the document.
pub(super) struct MemberLink<'a> {
    pub(super) me: NodeId,
    pub(super) services: &'a AgentContext,
    pub(super) apps: &'a AppsHandle,
}

impl MemberLink<'_> {
    /// Writes into the document what the plans decide: where data is, and which revisions are ready. Returns
    /// the last lines of tasks that made an attempt fail, by app.
    pub(super) async fn record(
        &self,
        known: &BTreeMap<String, KnownApp>,
        views: &BTreeMap<String, AppView>,
        plans: &BTreeMap<String, ServicePlan>,
        reports: &KnownReports,
        hooks: &AppHooks,
    ) -> BTreeMap<String, Vec<String>> {
        let (mut changes, mut notes, mut logs) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (name, plan) in plans {
            let record = &known[name].record;
            let (members, ports) = (nodes(&views[name]), open_ports(name, reports));
            let placed = record::placed(name, record, &plan.volumes, &members, &ports);
            notes.extend((!placed.is_empty()).then(|| format!("place {name}")));
            changes.extend(placed);
            for step in &plan.steps {
                match step {
                    Step::Accept { revision } => {
                        logs.insert(name.clone(), Vec::new());
                        changes.extend(record::accepted(name, record, revision));
                        hooks.tell(HookEvent::Deployed, json!({"app": name, "revision": revision}));
                        notes.push(format!("{name} {revision} is ready"));
                    }
                    Step::Fail { attempt, task, reason } => {
                        // A member that does not answer has perhaps just died, and the revision is good.
                        let lines = match task {
                            Some((task, node)) => self.last_lines(*node, task).await,
                            None => Some(Vec::new()),
                        };
                        let Some(lines) = lines else { continue };
                        logs.insert(name.clone(), lines);
                        changes.extend(record::failed(name, attempt, reason));
                        let details = json!({"app": name, "revision": attempt, "reason": reason});
                        hooks.tell(HookEvent::DeployFailed, details);
                        notes.push(format!("{name} {attempt} is not ready"));
                    }
                    _ => {}
                }
            }
        }
        if !changes.is_empty() {
            record::write(self.services.handle(), self.apps, &notes.join("; "), changes).await;
        }
        logs
    }

    /// The last lines of a task; none if its member does not answer.
    async fn last_lines(&self, node: NodeId, task: &str) -> Option<Vec<String>> {
        if node == self.me {
            return Some(self.apps.last_lines(task).await);
        }
        let request = GetLastLines { task: task.to_owned() };
        let answer = self.services.call(node, &request);
        timeout(ORDER_TIMEOUT, answer).await.ok()?.ok()
    }

    /// Orders the steps of all plans, each member's at once. Returns what the members run then. A member that
    /// does not answer gets its orders again in the next round: repeating them is safe.
    pub(super) async fn perform(
        &self,
        known: &BTreeMap<String, KnownApp>,
        serials: &Serials,
        plans: &BTreeMap<String, ServicePlan>,
    ) -> Vec<(NodeId, MemberReport)> {
        let mut orders: BTreeMap<NodeId, Vec<TaskAction>> = BTreeMap::new();
        for (name, plan) in plans {
            for step in &plan.steps {
                if let Some((node, action)) = action(name, &known[name], serials, step) {
                    orders.entry(node).or_default().push(action);
                }
            }
        }
        let order = |(node, actions): (NodeId, Vec<TaskAction>)| async move {
            match timeout(ORDER_TIMEOUT, self.order(node, actions)).await {
                Ok(Ok(report)) => Some((node, report)),
                Ok(Err(error)) => {
                    tracing::warn!(%error, "a member does not take orders");
                    None
                }
                Err(_) => None,
            }
        };
        join_all(orders.into_iter().map(order)).await.into_iter().flatten().collect()
    }

    async fn order(
        &self,
        node: NodeId,
        actions: Vec<TaskAction>,
    ) -> Result<MemberReport, AgentError> {
        if node == self.me {
            return self.apps.act(actions).await;
        }
        self.services.call(node, &PerformActions(actions)).await
    }
}

/// What a step means for its member.
fn action(
    name: &str,
    app: &KnownApp,
    serials: &Serials,
    step: &Step,
) -> Option<(NodeId, TaskAction)> {
    match step {
        Step::Start { service, slot, revision, node } => {
            let key = (name.to_owned(), service.clone(), *slot);
            let action = TaskAction::Start {
                app: name.to_owned(),
                service: service.clone(),
                slot: *slot,
                last_serial: serials.get(&key).copied().unwrap_or_default(),
                revision: revision.clone(),
                fingerprint: app.fingerprint(revision, service),
            };
            Some((*node, action))
        }
        Step::Drain { task, node } => Some((*node, TaskAction::Drain { task: task.parse().ok()? })),
        Step::Stop { task, node } => Some((*node, TaskAction::Stop { task: task.parse().ok()? })),
        Step::Accept { .. } | Step::Fail { .. } => None,
    }
}

/// The members that take requests for each service.
fn nodes(view: &AppView) -> BTreeMap<String, BTreeSet<NodeId>> {
    let mut nodes: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    let serves = |task: &&TaskView| task.is_alive() && task.traffic == Traffic::Open;
    for task in view.tasks.iter().filter(serves) {
        nodes.entry(task.service.clone()).or_default().insert(task.node);
    }
    nodes
}
