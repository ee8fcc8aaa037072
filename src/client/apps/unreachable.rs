//! Confirms changes with each member, so that a command makes no claims about members that it
//! cannot reach.
//!
//! The state of an app lists only the tasks of reachable members. Tasks outlive their agent, so a
//! task that is missing from that list may well be running.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::request::{PollTasks, PolledMember};
use raptor_api::snapshots::SuspendFailover;
use raptor_model::snapshot::RepositoryId;
use raptor_model::{AppName, Member, Name, NodeId, Purpose, Status};
use raptor_planner::services::status::{ServiceReport, TaskReport, TaskStateSummary};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::error::{CommandError, ExitStatus};
use crate::session::Session;

/// How long a member that has only just heard of a change may take to stop its tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Asks the members themselves until none has a task for which `must_stop` is true, or until a
/// timeout. Returns the members that still have such tasks, and those that do not respond.
///
/// # Errors
///
/// Fails if the agent is unreachable.
pub(crate) async fn await_stop(
    client: &ApiClient,
    must_stop: impl Fn(&Name, &TaskReport) -> bool,
) -> Result<Vec<PolledMember>, CommandError> {
    poll_tasks(client, |_, member, task| must_stop(member, task)).await
}

/// Polls the members like [`await_stop`], but also passes the responses of all members to
/// `must_stop`.
async fn poll_tasks(
    client: &ApiClient,
    must_stop: impl Fn(&[PolledMember], &Name, &TaskReport) -> bool,
) -> Result<Vec<PolledMember>, CommandError> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    loop {
        let all = client.call(&PollTasks).await?;
        let mut members = all.clone();
        members.retain(|member| {
            member.tasks.is_none()
                || live_tasks(member).any(|task| must_stop(&all, &member.name, task))
        });

        if members.iter().all(|member| member.tasks.is_none()) || Instant::now() >= deadline {
            return Ok(members);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Releases the failover leases of `app`, so that it cannot fail over during its removal.
///
/// The removal erases the record of which member may have the newest data, and a network partition
/// could hide the removal from the standby and the witness.
///
/// # Errors
///
/// Fails if neither the standby nor the witness releases the lease, or if the agent is unreachable.
pub(crate) async fn suspend_failover(
    client: &ApiClient,
    app: &AppName,
) -> Result<(), CommandError> {
    let record = client.app_sections().await?.deployed_app(app).unwrap_or_default();
    if record.possible_grantors().next().is_none() {
        return Ok(());
    }

    let members = client.members().await?;
    let polled = client.call(&PollTasks).await?;
    let name_of = |node| Some(members.iter().find(|member| member.id == node)?.name.clone());
    let responds = |node: &NodeId| {
        let name = name_of(*node);
        polled.iter().any(|member| Some(&member.name) == name.as_ref() && member.tasks.is_some())
    };

    for (owner, grantors) in record.possible_grantors() {
        let names: BTreeSet<Name> = grantors.members().filter_map(name_of).collect();
        if names.is_empty() {
            continue;
        }

        // Reaching the owner is not enough, because `volume recover` ends its lease without a
        // release.
        if !grantors.members().any(|node| responds(&node)) {
            let names = join_member_names(&names);
            let message = format!(
                "cannot remove {app}: raptor cannot reach {names}, so the app may have failed over"
            );
            let hint = format!(
                "to remove the app, bring back or evict {names}; \
                 to stop one of its services here, run `raptor service stop {app}/SERVICE`"
            );
            return Err(CommandError::remote(message).with_hint(hint));
        }

        let mut nodes = vec![owner];
        nodes.extend(grantors.witness.member());
        nodes.push(grantors.standby);
        nodes.retain(responds);
        release_lease(client, RepositoryId { app: app.to_owned(), owner }, nodes).await?;
    }
    Ok(())
}

/// Asks each of `nodes` in turn to release the volume lease, until one succeeds. Returns the last
/// error if none does.
async fn release_lease(
    client: &ApiClient,
    repository: RepositoryId,
    nodes: Vec<NodeId>,
) -> Result<(), CommandError> {
    let mut result = Ok(());
    for node in nodes {
        result = client.call(&SuspendFailover { repository: repository.clone(), node }).await;
        if result.is_ok() {
            break;
        }
    }

    result.map_err(|error| {
        CommandError::remote(format!(
            "cannot remove {}, because its lease was not released: {error}",
            repository.app
        ))
        .with_hint(
            "try again in a minute; if the app stays down, `raptor status` prints the command that recovers it",
        )
    })
}

/// The members that have not confirmed a change.
#[derive(Debug, Default, Serialize)]
pub struct UnconfirmedMembers {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    unreachable: BTreeSet<Name>,
    /// The members on which a service that should have stopped was last seen.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub may_still_run_on: BTreeSet<Name>,
    /// The reachable members that run more tasks than the change asks for.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    surplus_on: BTreeSet<Name>,
}

impl UnconfirmedMembers {
    /// Treats every member that has failed or left as unreachable, without contacting any member.
    pub fn new(members: &[Member]) -> Self {
        let unreachable =
            members.iter().filter(|member| matches!(member.status, Status::Failed | Status::Left));
        Self {
            unreachable: unreachable.map(|member| member.name.clone()).collect(),
            ..Self::default()
        }
    }

    /// Finds the members that are unreachable now, and warns of them. Every command that lists
    /// tasks calls this, because the list lacks the tasks of those members.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable.
    pub async fn find_and_warn(
        session: &Session,
        client: &ApiClient,
    ) -> Result<Self, CommandError> {
        let unconfirmed = Self::new(&client.members().await?);
        session.warn_all(unconfirmed.warning().as_slice());
        Ok(unconfirmed)
    }

    /// Confirms an update of `app` with each member, and waits until any surplus tasks have
    /// stopped. `services` are the reports that showed the update's success. They may omit the
    /// tasks of a member that has only just returned.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable.
    pub(crate) async fn after_update(
        client: &ApiClient,
        app: &AppName,
        services: &[ServiceReport],
    ) -> Result<Self, CommandError> {
        let is_surplus = |all: &[PolledMember], member: &Name, task: &TaskReport| {
            let Some(service) =
                services.iter().find(|service| service.service == *task.id.service())
            else {
                return false;
            };
            let is_replica = |other: &&TaskReport| {
                other.id.app() == app && other.id.service() == &service.service
            };
            let is_listed = service
                .tasks
                .iter()
                .any(|listed| listed.id == task.id && listed.node.as_ref() == Some(member));

            is_replica(&task)
                && !is_listed
                && service.job.is_none()
                && service.desired_replicas().is_some_and(|replicas| {
                    all.iter().flat_map(live_tasks).filter(is_replica).count() > replicas as usize
                })
        };

        let mut unconfirmed = Self::default();
        for member in poll_tasks(client, is_surplus).await? {
            if member.tasks.is_some() {
                unconfirmed.surplus_on.insert(member.name);
            } else {
                unconfirmed.unreachable.insert(member.name);
            }
        }
        Ok(unconfirmed)
    }

    /// Confirms with each member that services of `app` have stopped. `stopped` contains the
    /// reports of those services, from before or after the change.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable.
    pub(crate) async fn after_stop(
        client: &ApiClient,
        app: &AppName,
        stopped: &[ServiceReport],
    ) -> Result<Self, CommandError> {
        // A worker could invent tasks, so it is believed only about the services that it was known
        // to run.
        let members = client.members().await?;
        let is_believed = |name: &Name, service: &ServiceReport| {
            members.iter().filter(|member| member.name == *name).all(|member| {
                member
                    .role
                    .may_with_grant(Purpose::ReportTasksAndData, || was_seen_on(service, name))
            })
        };
        let must_stop = |member: &Name, task: &TaskReport| {
            let mut services =
                stopped.iter().filter(|service| service.service == *task.id.service());
            task.id.app() == app && services.any(|service| is_believed(member, service))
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

    /// Returns a warning that names the unreachable members and those with surplus tasks, or `None`
    /// if there are none.
    pub fn warning(&self) -> Option<String> {
        let mut parts = Vec::new();
        if !self.unreachable.is_empty() {
            parts.push(format!(
                "raptor cannot reach {}, so it cannot see or stop the tasks there",
                join_member_names(&self.unreachable)
            ));
        }
        if !self.surplus_on.is_empty() {
            parts.push(format!(
                "additional tasks still run on {}; `raptor status` shows whether they stop",
                join_member_names(&self.surplus_on)
            ));
        }
        if parts.is_empty() { None } else { Some(parts.join("; ")) }
    }

    /// Returns whether a reachable member has reported that a stopped service still has tasks.
    pub(crate) fn has_running_tasks(&self) -> bool {
        !self.may_still_run_on.is_subset(&self.unreachable)
    }

    /// Returns the exit status of the command: partial success if a stopped service may still be
    /// running.
    pub fn exit_status(&self) -> ExitStatus {
        if self.may_still_run_on.is_empty() { ExitStatus::DONE } else { ExitStatus::PARTIAL }
    }
}

fn live_tasks(member: &PolledMember) -> impl Iterator<Item = &TaskReport> {
    member.tasks.iter().flatten().filter(|task| task.state != TaskStateSummary::Ended)
}

fn was_seen_on(service: &ServiceReport, member: &Name) -> bool {
    service.unreachable_nodes.contains(member)
        || service.tasks.iter().any(|task| task.node.as_ref() == Some(member))
}

/// Joins the `names` of members with commas.
pub fn join_member_names(names: &BTreeSet<Name>) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}
