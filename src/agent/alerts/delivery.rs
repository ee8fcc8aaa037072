//! Delivers one message to one target, through another member if this member cannot reach the
//! target.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::notify::{CallTarget, DeliveryError, DeliveryResult, TestTarget};
use raptor_machines::config::NotifyTarget;
use raptor_model::notification::Notification;
use raptor_model::{NodeId, Purpose, Status};
use raptor_planner::alerts::{MessageSender, test_notification};
use raptor_planner::problems::faults::Fault;
use raptor_store::secrets::Vault;
use raptor_sys::clock::random_id;
use raptor_sys::sync::lock;

use crate::alerts::formats;
use crate::cluster::Cluster;
use crate::cluster::facts::Fact;
use crate::cluster::faults::Subsystem;
use crate::host::Host;
use crate::host::webhook::{RESPONSE_TIMEOUT, WebhookRequest};
use crate::peers::api::MemberApi;
use crate::scheduler::membership::elect_coordinator;

/// How many members try to reach the target in one attempt.
const MEMBERS_PER_ATTEMPT: usize = 3;

/// How long another member may take to make the request.
const MEMBER_TIMEOUT: Duration = RESPONSE_TIMEOUT.saturating_add(Duration::from_secs(2));

/// The cause of the last failure of each target whose last request has failed.
pub(crate) type FailureByTarget = Arc<Mutex<BTreeMap<String, String>>>;

/// Delivers notifications to their targets. Clones are cheap, and share the record of failed
/// deliveries.
#[derive(Clone)]
pub(crate) struct Notifier {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) cluster: Cluster,
    pub(crate) api: MemberApi,
    pub(crate) vault: Arc<Vault>,
    pub(crate) failures: FailureByTarget,
}

impl Notifier {
    /// Returns the member that sends notifications, or `None` while this member does not know who
    /// is reachable.
    pub(super) async fn sending_member(&self) -> Result<Option<NodeId>, AgentError> {
        let observation = self.cluster.observe_fleet().await?;
        if !observation.is_settled {
            return Ok(None);
        }
        Ok(elect_coordinator(&observation))
    }

    pub(super) fn message_sender(&self) -> MessageSender {
        MessageSender {
            cluster: self.cluster.genesis().name.clone(),
            member: self.cluster.own_name(),
        }
    }

    /// Sends `notification`, or a heartbeat, and tells all members whether the target works.
    ///
    /// `attempt` is the number of earlier failures. It selects which members try to reach the
    /// target.
    pub(super) async fn deliver(
        &self,
        target: &str,
        notification: Option<Notification>,
        attempt: u32,
    ) -> DeliveryResult {
        let request = CallTarget { target: target.to_owned(), notification };
        let result = self.try_members(&request, attempt).await;

        self.update_failures(|failures| match &result {
            DeliveryResult::Accepted { .. } => {
                failures.remove(target);
            }
            DeliveryResult::Failed(error) => {
                failures.insert(target.to_owned(), error.to_string());
            }
        })
        .await;
        result
    }

    /// Clears the recorded failure of every target for which `is_kept` returns `false`.
    pub(super) async fn forget_failures_unless(&self, is_kept: impl Fn(&str) -> bool) {
        self.update_failures(|failures| failures.retain(|target, _| is_kept(target))).await;
    }

    async fn update_failures(&self, change: impl FnOnce(&mut BTreeMap<String, String>)) {
        let faults = {
            let mut failures = lock(&self.failures);
            let before = failures.clone();
            change(&mut failures);
            if *failures == before {
                return;
            }

            let fault = |(target, cause)| Fault::NotificationFails { target, cause };
            failures.clone().into_iter().map(fault).collect()
        };
        self.cluster.announce_fact(Fact::Faults(Subsystem::Notify, faults)).await;
    }

    async fn try_members(&self, request: &CallTarget, attempt: u32) -> DeliveryResult {
        let members = match self.candidates(attempt).await {
            Ok(members) => members,
            Err(error) => return DeliveryResult::Failed(not_sent(&error)),
        };

        let mut first_error = None;
        for member in members {
            let error = match self.api.call_with_timeout(MEMBER_TIMEOUT, member, request).await {
                Ok(DeliveryResult::Failed(error @ DeliveryError::NotSent { .. })) => error,
                Ok(result) => return result,
                Err(error) => not_sent(&error),
            };
            first_error.get_or_insert(error);
        }

        let nobody = || not_sent(&"every reachable full member has `accept.commands: false`");
        DeliveryResult::Failed(first_error.unwrap_or_else(nobody))
    }

    /// Returns the members that try to reach the target. Each further attempt begins with another
    /// member.
    async fn candidates(&self, attempt: u32) -> Result<Vec<NodeId>, AgentError> {
        let observation = self.cluster.observe_fleet().await?;

        // A request to a URL of the cluster's choice could reach into the network of a member that
        // accepts no commands.
        let mut members = Vec::new();
        for (&node, member) in &observation.members {
            if member.role.may(Purpose::HoldClusterKeys)
                && member.status == Status::Alive
                && observation.accept_config_of(node).commands
            {
                members.push(node);
            }
        }

        members.sort_by_key(|node| *node != observation.me);
        let first = (attempt as usize).checked_rem(members.len()).unwrap_or(0);
        members.rotate_left(first);
        members.truncate(MEMBERS_PER_ATTEMPT);
        Ok(members)
    }

    fn target(&self, name: &str) -> Result<NotifyTarget, AgentError> {
        let target = self.cluster.document().notify.targets.get(name).cloned();
        target.ok_or_else(|| AgentError::NotFound(format!("no notification target {name:?}")))
    }

    fn webhook_request(
        &self,
        target: &NotifyTarget,
        notification: Option<&Notification>,
    ) -> Result<WebhookRequest, DeliveryError> {
        let secret = &target.secret;
        let url = self.vault.decrypt(secret);
        let url = url.map_err(|error| {
            not_sent(&format!("cannot read the target's URL from the secret {secret}: {error}"))
        })?;
        let url = raptor_sys::http::parse_url(&url);
        let url =
            url.map_err(|error| not_sent(&format!("the secret {secret} is not a URL: {error}")))?;

        formats::build_webhook_request(target.format, url, notification)
            .ok_or_else(|| not_sent(&"the target has just been changed"))
    }
}

fn not_sent(cause: &impl ToString) -> DeliveryError {
    DeliveryError::NotSent { cause: cause.to_string() }
}

/// Sends a notification or heartbeat to its target directly from this member.
///
/// # Errors
///
/// Fails if this member does not know the target.
pub(crate) async fn send_to_target(
    notifier: Notifier,
    request: CallTarget,
) -> Result<DeliveryResult, AgentError> {
    let target = notifier.target(&request.target)?;
    let result = match notifier.webhook_request(&target, request.notification.as_ref()) {
        Ok(webhook) => notifier.host.send_webhook(webhook).await,
        Err(error) => Err(error),
    };

    Ok(match result {
        Ok(()) => DeliveryResult::Accepted { member: notifier.cluster.own_name() },
        Err(error) => DeliveryResult::Failed(error),
    })
}

/// Sends a test message from the member that sends the real messages, even while notifications are
/// muted.
///
/// # Errors
///
/// Fails if there is no such target, or if the coordinator does not respond.
pub(crate) async fn send_test_message(
    notifier: Notifier,
    request: TestTarget,
) -> Result<DeliveryResult, AgentError> {
    notifier.target(&request.target)?;

    if !request.is_forwarded
        && let Some(sender) = notifier.sending_member().await?
        && sender != notifier.cluster.me()
    {
        let forwarded = TestTarget { is_forwarded: true, ..request.clone() };
        match notifier.api.call_member(sender, &forwarded).await {
            // The target was added a moment ago, and the coordinator has not received it yet.
            Err(AgentError::NotFound(_)) => {}
            response => return response,
        }
    }

    let id = random_id().map_err(|error| AgentError::Unavailable(error.to_string()))?;
    let notification = test_notification(id, &notifier.message_sender());
    Ok(notifier.deliver(&request.target, Some(notification), 0).await)
}
