//! Derives the outcome of a deploy from the app's status.

use raptor_model::gateway::ListenerError;
use raptor_model::{Attempt, ServiceName};
use serde::Serialize;

use crate::services::status::{AppState, AppStatus, UnpublishedPort};

/// The result of a deploy command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DeployResult {
    /// All tasks are ready.
    Deployed,
    /// The revision was already deployed before this command.
    AlreadyDeployed,
    /// The new revision did not become ready, and the previous revision runs again.
    RolledBack,
    /// The first revision did not become ready.
    NotReady,
    /// The app is unchanged, and a job that the user named has not succeeded.
    JobFailed,
    /// All tasks are ready, but a published port is open on no member, or may belong to an
    /// unprivileged process.
    PortTaken,
    /// The revision is deployed, but a service that was down before the deploy is still down.
    ServiceDown,
    /// Someone deployed another revision or removed the app in the meantime.
    Superseded,
    /// The deploy has started, and the command did not wait for it to finish.
    Started,
}

impl DeployResult {
    /// Returns whether the coordinator has given up on the revision because it did not become
    /// ready. The coordinator has then recorded that in the journal.
    pub fn is_given_up(self) -> bool {
        matches!(self, Self::NotReady | Self::RolledBack)
    }

    /// Returns whether the deploy command counts as successful.
    pub fn is_success(self) -> bool {
        matches!(self, Self::Deployed | Self::AlreadyDeployed | Self::Started)
    }
}

/// The result of a finished deploy, with the app's final status.
#[derive(Debug, Clone)]
pub struct DeployOutcome {
    /// Whether the deploy succeeded, and if not, how it failed.
    pub result: DeployResult,
    /// The last known status of the app, or `None` if there is none, as after the app's removal.
    pub status: Option<AppStatus>,
    /// Why the deploy failed or the app is not ready.
    pub error: Option<String>,
}

impl DeployOutcome {
    /// Derives the outcome of `attempt` from the app's `status`. Returns `None` while the deploy is
    /// in progress.
    pub fn of(status: Option<&AppStatus>, attempt: &Attempt) -> Option<Self> {
        let Some(status) = status.filter(|status| status.state != AppState::Removing) else {
            let error = Some("the app was removed meanwhile".to_owned());
            return Some(Self { result: DeployResult::Superseded, status: None, error });
        };

        if status.desired != *attempt {
            let by = status.by.as_deref().unwrap_or("somebody");
            let error = Some(format!("superseded by {} of {by}", status.desired.revision()));
            return Some(Self {
                result: DeployResult::Superseded,
                status: Some(status.clone()),
                error,
            });
        }

        let mut ports = status.services.iter().flat_map(|service| &service.unpublished);
        let result = match status.state {
            AppState::Ready | AppState::Degraded if ports.any(|port| port.awaits_old_task) => {
                return None;
            }
            AppState::Ready => DeployResult::Deployed,
            // A service that the deploy did not change is still failing, as it was before the
            // deploy.
            AppState::Degraded if status.is_settled => DeployResult::Deployed,
            AppState::RolledBack => DeployResult::RolledBack,
            AppState::Failed => DeployResult::NotReady,
            _ => return None,
        };
        Some(Self { result, status: Some(status.clone()), error: status.error.clone() })
    }

    /// Turns a successful outcome into [`DeployResult::ServiceDown`] if a service has no ready task.
    /// Only the services in `only` count, unless it is empty.
    pub fn fail_if_service_down(self, only: &[ServiceName]) -> Self {
        if self.result != DeployResult::Deployed {
            return self;
        }
        match self.status.as_ref().and_then(|status| status.describe_down_services(only)) {
            Some(error) => Self { result: DeployResult::ServiceDown, error: Some(error), ..self },
            None => self,
        }
    }

    /// Turns a successful outcome into [`DeployResult::PortTaken`] in two cases. Either no member
    /// could open a service's ports, or another process has taken a port from 1024 up. In the
    /// second case, any user of that member could respond to the app's visitors.
    pub fn fail_if_port_taken(self) -> Self {
        if self.error.is_some() {
            return self;
        }

        let is_unprivileged_and_taken = |port: &UnpublishedPort| {
            matches!(port.cause, ListenerError::Taken { port: 1024.., .. })
        };
        let mut services = self.status.iter().flat_map(|status| &status.services);
        let Some(service) = services.find(|service| {
            // A missing forwarding is only a warning, because the gateway has opened its own port.
            let mut closed = service.unpublished.iter().filter(|port| port.forwarding.is_none());
            closed.any(|port| service.published.is_empty() || is_unprivileged_and_taken(port))
        }) else {
            return self;
        };

        let causes: Vec<&str> = service.unpublished.iter().map(|port| &*port.message).collect();
        let error = Some(format!("{}: {}", service.service, causes.join("; ")));
        Self { result: DeployResult::PortTaken, error, ..self }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deploy_waits_for_old_tasks_only_while_they_may_have_its_port() {
        for (awaits, desired, expected) in [
            (true, "b", None),
            (true, "c", Some(DeployResult::Superseded)),
            (false, "b", Some(DeployResult::PortTaken)),
        ] {
            let port =
                json!({"message": "", "cause": {"taken": {"port": 80}}, "awaits_old_task": awaits});
            let service = json!({
                "service": "web", "ready": 1, "replicas": 1, "kind": "free", "published": [], "note": "",
                "unpublished": [port], "tasks": [],
            });
            let status = json!({
                "app": "shop", "revision": "b", "desired": desired, "state": "ready", "nodes": [],
                "log": [], "services": [service],
            });
            let status = serde_json::from_value(status).unwrap();
            let outcome = DeployOutcome::of(Some(&status), &"b".into());
            let result = outcome.map(|outcome| outcome.fail_if_port_taken().result);
            assert_eq!(result, expected, "{awaits} {desired}");
        }
    }

    #[test]
    fn deploy_fails_if_a_service_that_it_covers_stays_down() {
        for (ready, replicas, only, expected) in [
            (0, 1, None, DeployResult::ServiceDown),
            (0, 1, Some("db"), DeployResult::ServiceDown),
            (0, 1, Some("web"), DeployResult::Deployed),
            (1, 2, None, DeployResult::Deployed),
            (0, 0, None, DeployResult::Deployed),
        ] {
            let service = json!({
                "service": "db", "ready": ready, "replicas": replicas, "kind": "free", "published": [],
                "note": "its data is on a", "unpublished": [], "tasks": [],
            });
            let status = json!({
                "app": "shop", "revision": "b", "desired": "b", "state": "degraded", "is_settled": true,
                "nodes": [], "log": [], "services": [service],
            });
            let status = serde_json::from_value(status).unwrap();
            let outcome = DeployOutcome::of(Some(&status), &"b".into()).unwrap();
            let only = Vec::from_iter(only.map(ServiceName::from));
            assert_eq!(outcome.fail_if_service_down(&only).result, expected, "{ready} {only:?}");
        }
    }

    #[test]
    fn deploy_fails_if_any_user_of_one_member_may_have_its_port() {
        for (port, expected) in [(80, DeployResult::Deployed), (1024, DeployResult::PortTaken)] {
            let service = json!({
                "service": "web", "ready": 1, "replicas": 1, "kind": "free", "published": ["a"], "note": "",
                "unpublished": [{"message": "", "cause": {"taken": {"port": port}}}], "tasks": [],
            });
            let status = json!({
                "app": "shop", "revision": "b", "desired": "b", "state": "ready", "nodes": [],
                "log": [], "services": [service],
            });
            let status = serde_json::from_value(status).unwrap();
            let outcome = DeployOutcome::of(Some(&status), &"b".into()).unwrap();
            assert_eq!(outcome.fail_if_port_taken().result, expected);
        }
    }
}
