//! Keeps commands from speaking for members that they cannot reach.
//!
//! The state of an app lists only the tasks of reachable members. Tasks outlive their agent, so a task that is missing
//! from that list may well be running.

use std::collections::BTreeSet;

use raptor_api::{ApiClient, ServiceReport};
use raptor_model::{Member, Name, Status};
use serde::Serialize;

use crate::cli::error::{CliError, ExitStatus};
use crate::cli::output::Text;

/// The members that have not confirmed a change.
#[derive(Debug, Default, Serialize)]
pub struct Unconfirmed {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    unreachable: BTreeSet<Name>,
    /// The unreachable members on which a service that should have stopped was last seen.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    may_still_run_on: BTreeSet<Name>,
}

impl Unconfirmed {
    /// `stopped` are reports of the services that must not run any more, from before or after the change.
    pub fn new(members: &[Member], stopped: &[ServiceReport]) -> Self {
        let mut unconfirmed = Self::default();
        for member in members {
            if matches!(member.status, Status::Failed | Status::Left) {
                unconfirmed.unreachable.insert(member.name.clone());
            }

            // Stopping a job is how an operator gives up a run on an unreachable member.
            let mut servers = stopped.iter().filter(|service| service.job.is_none());
            if servers.any(|service| may_still_run(service, member)) {
                unconfirmed.unreachable.insert(member.name.clone());
                unconfirmed.may_still_run_on.insert(member.name.clone());
            }
        }
        unconfirmed
    }

    /// Like [`Self::new`], with the members as they are now.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable.
    pub async fn find(client: &ApiClient, stopped: &[ServiceReport]) -> Result<Self, CliError> {
        Ok(Self::new(&client.members().await?, stopped))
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

fn may_still_run(service: &ServiceReport, member: &Member) -> bool {
    let had_task = service.tasks.iter().any(|task| task.node.as_ref() == Some(&member.name));
    service.unreachable_nodes.contains(&member.name) || (had_task && member.status != Status::Alive)
}

fn list(names: &BTreeSet<Name>) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}
