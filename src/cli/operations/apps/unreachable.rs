//! Keeps commands from speaking for members that they cannot reach.
//!
//! The state of an app lists only the tasks of reachable members. Tasks outlive their agent, so a task that is missing
//! from that list may well be running.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::request::{PollTasks, PolledMember};
use raptor_api::{ApiClient, ReportedState, ServiceReport, TaskReport};
use raptor_model::{Member, Name, Status};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::cli::error::{CliError, ExitStatus};
use crate::cli::output::Text;

/// How long a member that has only just heard of a change may take to stop its tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Asks the members themselves until none has a task for which `must_stop` is true, or until a timeout. Returns the
/// members that still have such tasks, and those that do not respond.
///
/// # Errors
///
/// Fails if the agent is unreachable.
pub async fn await_stop(
    client: &ApiClient,
    must_stop: impl Fn(&Name, &TaskReport) -> bool,
) -> Result<Vec<PolledMember>, CliError> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    loop {
        let mut members = client.call(&PollTasks).await?;
        members.retain(|member| {
            let remains = |task: &TaskReport| {
                task.state != ReportedState::Ended && must_stop(&member.name, task)
            };
            member.tasks.as_ref().is_none_or(|tasks| tasks.iter().any(remains))
        });

        if members.iter().all(|member| member.tasks.is_none()) || Instant::now() >= deadline {
            return Ok(members);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The members that have not confirmed a change.
#[derive(Debug, Default, Serialize)]
pub struct Unconfirmed {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    unreachable: BTreeSet<Name>,
    /// The members on which a service that should have stopped was last seen.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    may_still_run_on: BTreeSet<Name>,
}

impl Unconfirmed {
    pub fn new(members: &[Member]) -> Self {
        let unreachable =
            members.iter().filter(|member| matches!(member.status, Status::Failed | Status::Left));
        Self {
            unreachable: unreachable.map(|member| member.name.clone()).collect(),
            ..Self::default()
        }
    }

    /// Like [`Self::new`], with the members as they are now.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable.
    pub async fn find(client: &ApiClient) -> Result<Self, CliError> {
        Ok(Self::new(&client.members().await?))
    }

    /// Asks each member directly after a change of `app`. `stopped` are reports of the services that must not run any
    /// more, from before or after the change.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable.
    pub async fn after_change(
        client: &ApiClient,
        app: &str,
        stopped: &[ServiceReport],
    ) -> Result<Self, CliError> {
        // A worker could invent tasks, so it is believed only about the services that it was known to run.
        let members = client.members().await?;
        let is_worker = |name: &Name| {
            members.iter().any(|member| member.name == *name && member.role.is_worker())
        };
        let must_stop = |member: &Name, task: &TaskReport| {
            let mut services =
                stopped.iter().filter(|service| service.service == task.id.service());
            task.id.app() == app
                && services.any(|service| !is_worker(member) || was_seen_on(service, member))
        };

        let mut unconfirmed = Self::default();
        for member in await_stop(client, must_stop).await? {
            // Stopping a job is how an operator gives up a run on an unreachable member.
            let mut servers = stopped.iter().filter(|service| service.job.is_none());
            if member.tasks.is_some() || servers.any(|service| was_seen_on(service, &member.name)) {
                unconfirmed.may_still_run_on.insert(member.name.clone());
            }
            if member.tasks.is_none() {
                unconfirmed.unreachable.insert(member.name);
            }
        }
        Ok(unconfirmed)
    }

    /// Returns `None` if all members are reachable.
    pub fn warning(&self) -> Option<String> {
        if self.unreachable.is_empty() {
            return None;
        }
        Some(format!(
            "raptor cannot reach {}, so it can neither see nor stop what runs there",
            list(&self.unreachable)
        ))
    }

    /// Adds what the user must know about `subject`, which is an app or a service.
    pub fn describe(&self, subject: &str, text: &mut Text) {
        if let Some(warning) = self.warning() {
            text.note(format!("warning: {warning}"));
        }
        if !self.may_still_run_on.is_empty() {
            let error = CliError::remote(format!("{subject} may still run on {}", list(&self.may_still_run_on)))
                .with_hint("the change is stored, and the tasks stop as soon as their member is reachable again");
            text.message(error.render(false).trim_end());
        }
    }

    pub fn exit_status(&self) -> ExitStatus {
        if self.may_still_run_on.is_empty() { ExitStatus::DONE } else { ExitStatus::PARTIAL }
    }
}

fn was_seen_on(service: &ServiceReport, member: &Name) -> bool {
    service.unreachable_nodes.contains(member)
        || service.tasks.iter().any(|task| task.node.as_ref() == Some(member))
}

fn list(names: &BTreeSet<Name>) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}
