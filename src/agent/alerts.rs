//! Records problems in the journal, and notifies operators about them
//! (`docs/internals/journal.md`).
//!
//! Every agent runs the [`AlertController`], but it acts only on the coordinator.
//! [`raptor_planner::alerts`] makes the decisions.

pub(crate) mod delivery;
mod event_log;
mod formats;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::notify::{DeliveryError, DeliveryResult};
use raptor_api::request::{GetFleetPlan, ListApps};
use raptor_machines::config::{NotifyConfig, NotifyTarget};
use raptor_model::notification::{Notification, NotifyFormat};
use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_model::{AppRecords, NewEvent, Purpose};
use raptor_planner::alerts::{ObservedProblems, Outbox, ProblemTracker, Recipient};
use raptor_planner::problems::cluster_problems;
use raptor_planner::services::status::{AppState, AppStatus};
use raptor_sys::clock::wall_clock;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::alerts::delivery::Notifier;
use crate::alerts::event_log::EventLog;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::journal::JournalHandle;

/// The interval between two checks of the cluster's problems.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum interval between two messages to one target. Events in between are batched into the
/// next message.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

const RETRY: Backoff = Backoff { first: Duration::from_secs(5), max: Duration::from_secs(120) };

/// The longest pause that a target can ask for with `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// Tracks the cluster's problems and sends notifications, while this member is the coordinator.
pub(crate) struct AlertController {
    notifier: Notifier,
    log: EventLog,
    tracker: ProblemTracker,
    /// The delivery state of each notification target, keyed by the target's name.
    targets: BTreeMap<String, TargetState>,
    /// The deliveries in flight. Each target has at most one.
    requests: JoinSet<FinishedRequest>,
}

/// The rate limit and retry state of one notification target.
#[derive(Default)]
struct TargetState {
    /// The version of the secret that holds the target's URL. The rate limit and retry state are
    /// reset when this version changes.
    url_version: Option<String>,
    is_busy: bool,
    consecutive_failures: u32,
    not_before: Option<Instant>,
}

struct FinishedRequest {
    target: String,
    result: DeliveryResult,
    /// The pause before the next request, if this request was accepted.
    interval: Duration,
    /// The events that record the delivery. They are added to the log only if the target accepted
    /// the request.
    receipts: Vec<NewEvent>,
}

impl Controller for AlertController {
    const NAME: &'static str = "alerts";
    type Input = Arc<NotifyConfig>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.notify)
    }

    async fn reconcile(&mut self, config: &Self::Input) -> ReconcileResult {
        if self.notifier.sending_member().await? == Some(self.notifier.cluster.me()) {
            self.check_problems(config).await?;
            self.notifier
                .forget_failures_unless(|target| config.targets.contains_key(target))
                .await;
        } else {
            // The new coordinator finds out for itself which targets fail.
            self.tracker = ProblemTracker::default();
            self.targets.retain(|_, state| state.is_busy);
            self.log.forget_saved();
            self.notifier.forget_failures_unless(|_| false).await;
        }

        self.log.save().await;
        Ok(Requeue::After(CHECK_INTERVAL))
    }

    async fn next_event(&mut self) {
        match self.requests.join_next().await {
            Some(Ok(finished)) => self.finish_request(finished),
            // A panic restarts the agent.
            Some(Err(_)) | None => std::future::pending().await,
        }
    }
}

impl AlertController {
    pub(crate) fn new(notifier: Notifier, journal: JournalHandle) -> Self {
        Self {
            log: EventLog::new(journal, notifier.cluster.clone()),
            notifier,
            tracker: ProblemTracker::default(),
            targets: BTreeMap::new(),
            requests: JoinSet::new(),
        }
    }

    /// Records the problems that have begun or ended, and starts the requests that are due.
    async fn check_problems(&mut self, config: &NotifyConfig) -> Result<(), AgentError> {
        // A receipt must be saved before anything that can take long, in case this member dies.
        self.log.save().await;

        let observation = self.observe().await?;
        self.log.refresh().await;
        let events = self.tracker.update(&observation, self.log.history());
        self.log.add(events);

        self.targets.retain(|name, state| state.is_busy || config.targets.contains_key(name));
        for (name, target) in &config.targets {
            self.serve_target(name, target, config, &observation);
        }
        Ok(())
    }

    /// Collects the same problems as `raptor status`.
    async fn observe(&self) -> Result<ObservedProblems, AgentError> {
        let Notifier { cluster, api, .. } = &self.notifier;
        let (fleet, apps) = tokio::join!(
            api.call_with_timeout(MEMBER_RESPONSE_TIMEOUT, cluster.me(), &GetFleetPlan),
            api.call_with_timeout(MEMBER_RESPONSE_TIMEOUT, cluster.me(), &ListApps),
        );
        let agent = cluster.agent_status().await?;
        let deploying = apps.iter().flatten().filter(|app| app.state == AppState::Deploying);
        let deploying_apps = deploying.map(|app| app.app.clone()).collect();
        let apps = apps.ok().map(|apps| without_new_services(apps, &cluster.apps()));

        let members = cluster.members().await?;
        let workers = members.iter().filter(|member| !member.role.may(Purpose::AdviseOperator));
        let workers = workers.map(|worker| worker.name.to_string()).collect();

        Ok(ObservedProblems {
            now: wall_clock(),
            problems: cluster_problems(
                &agent.name,
                &agent.details,
                fleet.ok().as_ref(),
                apps.as_deref(),
            ),
            deploying_apps,
            isolated_observer: agent.may_be_cut_off().then_some(agent.name),
            workers,
        })
    }

    /// Starts the next notification or heartbeat for a target, if one is due.
    fn serve_target(
        &mut self,
        name: &str,
        target: &NotifyTarget,
        config: &NotifyConfig,
        observation: &ObservedProblems,
    ) {
        let recipient = self.recipient(name, target);
        let state = self.targets.entry(name.to_owned()).or_default();
        let url_version = recipient.as_ref().map(|recipient| recipient.url_version.clone());
        if state.url_version != url_version {
            *state = TargetState { url_version, is_busy: state.is_busy, ..TargetState::default() };
        }
        if state.is_busy || state.not_before.is_some_and(|time| Instant::now() < time) {
            return;
        }

        if target.format == NotifyFormat::Heartbeat {
            return self.start_empty_request(name);
        }
        let Some(recipient) = recipient else {
            // Without its secret, the request fails at once. That makes `raptor status` warn before
            // a message is lost.
            return self.start_empty_request(name);
        };

        let outbox = Outbox {
            sender: &self.notifier.message_sender(),
            observation,
            tracker: &self.tracker,
            history: self.log.history(),
            muted_until: config.muted_until,
        };
        if let Some(message) = outbox.next_message(&recipient) {
            self.start_request(
                name,
                Some(message.notification),
                message.receipts,
                MESSAGE_INTERVAL,
            );
        }
    }

    /// Describes a target for the planner. Returns `None` if the secret with the target's URL does
    /// not exist.
    fn recipient(&self, name: &str, target: &NotifyTarget) -> Option<Recipient> {
        let document = self.notifier.cluster.document();
        let (version, value) = document.secrets.get(target.secret.as_str())?.current()?;
        Some(Recipient {
            name: name.to_owned(),
            // Two targets may share a secret.
            url_version: format!("{name}/{version}"),
            added_at: value.set_at,
        })
    }

    fn start_empty_request(&mut self, name: &str) {
        self.start_request(name, None, Vec::new(), HEARTBEAT_INTERVAL);
    }

    fn start_request(
        &mut self,
        name: &str,
        notification: Option<Notification>,
        receipts: Vec<NewEvent>,
        interval: Duration,
    ) {
        let state = self.targets.entry(name.to_owned()).or_default();
        state.is_busy = true;
        let attempt = state.consecutive_failures;

        let notifier = self.notifier.clone();
        let target = name.to_owned();
        self.requests.spawn(async move {
            let result = notifier.deliver(&target, notification, attempt).await;
            FinishedRequest { target, result, interval, receipts }
        });
    }

    fn finish_request(&mut self, finished: FinishedRequest) {
        let state = self.targets.entry(finished.target).or_default();
        state.is_busy = false;

        match finished.result {
            DeliveryResult::Accepted { .. } => {
                state.consecutive_failures = 0;
                state.not_before = Some(Instant::now() + finished.interval);
                self.log.add(finished.receipts);
            }
            DeliveryResult::Failed(error) => {
                let delay = retry_delay(&error, state.consecutive_failures);
                state.not_before = Some(Instant::now() + delay);
                state.consecutive_failures = state.consecutive_failures.saturating_add(1);
            }
        }
    }
}

/// Returns the pause after a request that has failed with `error`.
fn retry_delay(error: &DeliveryError, earlier_failures: u32) -> Duration {
    let backoff = RETRY.delay(earlier_failures);
    match *error {
        DeliveryError::Rejected { retry_after_ms: Some(requested), .. } => {
            Duration::from_millis(requested).min(RETRY_AFTER_MAX).max(backoff)
        }
        _ => backoff,
    }
}

/// Removes the services that a running deploy starts for the first time, because a slow image
/// download is not an outage. If the deploy fails, the failure is reported as a problem of the app.
fn without_new_services(mut apps: Vec<AppStatus>, records: &AppRecords) -> Vec<AppStatus> {
    for app in apps.iter_mut().filter(|app| app.state == AppState::Deploying) {
        let last_good =
            records.get(&app.app).and_then(|record| record.spec(record.last_good.as_ref()?));
        app.services.retain(|service| {
            last_good.as_ref().is_some_and(|spec| spec.services.contains_key(&service.service))
        });
    }
    apps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_can_ask_for_a_longer_pause_within_a_limit() {
        let delay = |retry_after_ms| {
            retry_delay(&DeliveryError::Rejected { status: 429, retry_after_ms }, 0).as_secs()
        };
        assert_eq!([None, Some(0), Some(90_000), Some(u64::MAX)].map(delay), [5, 5, 90, 3600]);
    }
}
