//! The commands that change an app, and the document changes that each one makes.
//!
//! A client says what it wants with an [`AppCommand`]. The agent that receives the command calls
//! [`plan_writes`] with its own document, so a command can change nothing but its own app.

mod revision;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::limits::{self, ReplicaLimitError};
use raptor_model::secret::SecretAccessError;
use raptor_model::volume_history::PendingDeletion;
use raptor_model::{AppName, ServiceName};
use raptor_model::{
    AppRecord, AppRecords, Attempt, DataKey, FieldChange, MachineRecords, Member, Name, NodeId,
    Revision, SecretRecords, Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::app_fields::{IntentFields, ObservedFields};
use crate::fields;
use crate::port_rules::{self, FormerRules};
use crate::services::deploy::jobs::trigger_changes;
use crate::services::deploy::{change_to_record_leftover_data, removal_changes};
use crate::services::desired::job_kind;
use crate::services::exposure::conflicts::PortConflict;
use crate::services::history_changes::HistoryChangeBuilder;
use crate::services::plan::JobKind;
use crate::services::volumes::app_data_locations;

pub use revision::{FoundData, NewRevision};

/// Asks an agent to change one app.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AppCommand {
    /// The name of the app.
    pub app: AppName,
    /// The user who runs the command, as `USER@HOST`.
    pub by: String,
    /// When the user ran the command. It also identifies the job runs that the command requests.
    pub at: Timestamp,
    /// What should change.
    pub change: AppChange,
}

/// What an [`AppCommand`] changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppChange {
    /// Rolls out a revision.
    Deploy(Box<NewRevision>),
    /// Repeats the deploy of a revision that already runs. That alters no value, but wins the merge
    /// against an earlier deploy on the other side of a network partition.
    RepeatDeploy {
        /// The revision that runs.
        revision: Revision,
        /// Where the app's data is now.
        data: FoundData,
    },
    /// Returns to a stored revision.
    Rollback(Revision),
    /// Changes one service.
    Service {
        /// The name of the service.
        service: ServiceName,
        /// What should happen to the service.
        action: ServiceAction,
    },
    /// Stops these services for the last snapshot before a removal.
    StopWriters(BTreeSet<ServiceName>),
    /// Starts these services again, because the removal has failed.
    ResumeWriters(BTreeSet<ServiceName>),
    /// Removes the app.
    Remove(AppRemoval),
    /// Frees the app's ports from the `DOCKER-USER` rules of former members.
    ReleaseFormerPortRules,
}

/// What a user can do to one service.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceAction {
    /// Replaces all tasks.
    Restart {
        /// A random text that tells this restart from earlier ones.
        token: String,
    },
    /// Stops all tasks, or pauses a scheduled job.
    Stop,
    /// Undoes [`Self::Stop`].
    Start,
    /// Runs a job once more.
    Run {
        /// The revision whose job runs.
        revision: Revision,
        /// Whether to stop waiting for a member that may still be running the previous run.
        abandons_last_run: bool,
    },
    /// Sets the number of tasks.
    Scale(u32),
    /// Moves the tasks of a service without data to this member.
    Move(NodeId),
}

/// What the user has agreed to when removing an app.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AppRemoval {
    /// Where the app's data was when the removal was planned.
    pub owners: BTreeMap<DataKey, NodeId>,
    /// The volumes that exist on some member and are not known to be empty.
    pub filled_volumes: BTreeSet<String>,
    /// The volumes that the command deletes next. An empty list cancels an earlier deletion.
    pub deletions: Vec<PendingDeletion>,
    /// The app's secrets that nothing else needs.
    pub secrets: Vec<Name>,
    /// The services of an earlier [`AppChange::StopWriters`], whose stop must not outlast the app.
    pub stopped_writers: BTreeSet<ServiceName>,
}

/// The state of the cluster against which a command is checked.
#[derive(Debug, Clone, Copy)]
pub struct CommandContext<'a> {
    /// The member that has received the command.
    pub me: NodeId,
    /// The deployed and the removed apps.
    pub apps: &'a AppRecords,
    /// The secrets of all owners.
    pub secrets: &'a SecretRecords,
    /// The records of all machines.
    pub machines: &'a MachineRecords,
    /// The current members.
    pub members: &'a [Member],
    /// The `DOCKER-USER` rules of former members.
    pub former_port_rules: &'a [FormerRules],
}

impl<'a> CommandContext<'a> {
    fn deployed(self, app: &AppName) -> Result<&'a AppRecord, CommandRejection> {
        let record = self.apps.get(app).filter(|record| !record.is_removed());
        record.map(AsRef::as_ref).ok_or_else(|| CommandRejection::Removed { app: app.to_owned() })
    }
}

/// The writes that perform a command.
#[derive(Debug, Default)]
pub struct CommandWrites {
    /// The deletions of old revisions and their secrets, which need a write of their own first. See
    /// [`crate::services::deploy::revision_pruning_changes`].
    pub pruning: Vec<FieldChange>,
    /// The purpose of `changes`, for the document's log.
    pub note: String,
    /// The changes of the command itself. There are none if it has nothing to do.
    pub changes: Vec<FieldChange>,
    /// The rollout that a deploy or a rollback starts.
    pub attempt: Option<Attempt>,
}

impl CommandWrites {
    fn new(note: String, changes: Vec<FieldChange>) -> Self {
        Self { note, changes, ..Self::default() }
    }
}

/// Why a command is not performed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandRejection {
    /// The app is not deployed.
    #[error("{app} was removed")]
    Removed {
        /// The name of the app.
        app: AppName,
    },
    /// The revision belongs to another app than the command.
    #[error("a command for {app} cannot deploy a revision of {other}")]
    OtherApp {
        /// The app of the command.
        app: AppName,
        /// The app of the revision.
        other: AppName,
    },
    /// The target of a rollback has been pruned.
    #[error("{app} no longer has the revision {revision}")]
    UnknownRevision {
        /// The name of the app.
        app: AppName,
        /// The revision that the command names.
        revision: Revision,
    },
    /// The destination of a move has left.
    #[error("{} is not a member", .0.short())]
    UnknownMember(NodeId),
    /// The command was planned for data that is no longer there.
    #[error(
        "{key} has just moved to another member, so nothing was changed; run the command again"
    )]
    DataMoved {
        /// The volume or path that has moved.
        key: DataKey,
    },
    /// The command would replace or delete a secret that is not the app's own.
    #[error("the secret {name} does not belong to {app}")]
    ForeignSecret {
        /// The name of the app.
        app: AppName,
        /// The name of the secret.
        name: Name,
    },
    /// The revision needs a secret that the app may not use.
    #[error(transparent)]
    SecretAccess(#[from] SecretAccessError),
    /// The command asks for too many tasks.
    #[error(transparent)]
    Replicas(#[from] ReplicaLimitError),
    /// A port or a route of the revision is in use.
    #[error(transparent)]
    Port(#[from] PortConflict),
}

/// Checks `command`, and returns the writes that perform it.
///
/// # Errors
///
/// Fails if the command reaches beyond its app, exceeds a limit, or no longer fits the cluster.
pub fn plan_writes(
    command: &AppCommand,
    context: CommandContext<'_>,
) -> Result<CommandWrites, CommandRejection> {
    let app = &command.app;
    let stopped = IntentFields(app).stopped();
    match &command.change {
        AppChange::Deploy(new) => revision::deploy(command, new, context),
        AppChange::RepeatDeploy { revision, data } => {
            revision::repeat(command, revision, data, context)
        }
        AppChange::Rollback(revision) => revision::roll_back(command, revision, context),
        AppChange::Service { service, action } => change_service(command, service, action, context),
        AppChange::StopWriters(services) => Ok(CommandWrites::new(
            format!("stop the writers of {app} for its last snapshot"),
            services.iter().map(|service| stopped.entry(service).set(&true)).collect(),
        )),
        AppChange::ResumeWriters(services) => Ok(CommandWrites::new(
            format!("keep {app}, whose removal has failed"),
            services.iter().map(|service| stopped.entry(service).unset()).collect(),
        )),
        AppChange::Remove(removal) => remove(command, removal, context),
        AppChange::ReleaseFormerPortRules => Ok(CommandWrites::new(
            format!("drop the DOCKER-USER rules of former members for {app}"),
            port_rules::release_changes(context.former_port_rules, app),
        )),
    }
}

fn change_service(
    command: &AppCommand,
    service: &ServiceName,
    action: &ServiceAction,
    context: CommandContext<'_>,
) -> Result<CommandWrites, CommandRejection> {
    let app = &command.app;
    let record = context.deployed(app)?;
    let intent = IntentFields(app);
    let name = format!("{app}/{service}");

    let (note, changes) = match action {
        ServiceAction::Restart { token } => {
            (format!("restart {name}"), vec![intent.restarts().entry(service).set(token)])
        }
        ServiceAction::Stop => {
            let mut changes = vec![intent.stopped().entry(service).set(&true)];
            // Otherwise a run that was skipped before the pause would be reported as missed after
            // the pause.
            if record
                .current_specs()
                .any(|spec| job_kind(record, spec, service) == Some(JobKind::Scheduled))
            {
                changes.push(intent.job_triggers().entry(service).unset());
            }
            (format!("stop {name}"), changes)
        }
        ServiceAction::Start => {
            (format!("start {name}"), vec![intent.stopped().entry(service).unset()])
        }
        ServiceAction::Run { revision, abandons_last_run } => {
            let mut changes = Vec::from(trigger_changes(app, service, revision, command.at));
            if *abandons_last_run {
                changes.push(ObservedFields(app).recorded_runs().entry(service).unset());
            }
            (format!("run {name}"), changes)
        }
        ServiceAction::Scale(count) => {
            limits::check_replica_count(service, *count)?;
            let tasks = if *count == 1 { "task" } else { "tasks" };
            (
                format!("scale {name} to {count} {tasks}"),
                vec![intent.scale().entry(service).set(count)],
            )
        }
        ServiceAction::Move(node) => {
            let member = context.members.iter().find(|member| member.id == *node);
            let member = member.ok_or(CommandRejection::UnknownMember(*node))?;
            let changes = vec![
                intent.moves().entry(service).set(node),
                intent.moved().entry(service).set(node),
            ];
            (format!("move {name} to {}", member.name), changes)
        }
    };
    Ok(CommandWrites::new(note, changes))
}

fn remove(
    command: &AppCommand,
    removal: &AppRemoval,
    context: CommandContext<'_>,
) -> Result<CommandWrites, CommandRejection> {
    let app = &command.app;
    let note = format!("remove app {app}");
    let stopped = IntentFields(app).stopped();
    let mut changes: Vec<FieldChange> =
        removal.stopped_writers.iter().map(|service| stopped.entry(service).unset()).collect();

    if let Some(record) = context.apps.get(app) {
        // The deletions would name the former owner.
        for (key, owner) in &record.owners {
            if removal.owners.get(key).is_some_and(|planned| planned != owner) {
                return Err(CommandRejection::DataMoved { key: key.clone() });
            }
        }

        if !record.is_removed() {
            let mut deployed = context.apps.clone();
            deployed.retain(|_, other| !other.is_removed());
            changes.extend(removal_changes(app, &deployed, &removal.filled_volumes, command.at));
            for (node, name) in app_data_locations(app, record) {
                changes.extend(change_to_record_leftover_data(context.machines, node, &name, app));
            }
        }
        changes
            .push(HistoryChangeBuilder { app, record }.set_pending_deletions(&removal.deletions));
    }

    for name in &removal.secrets {
        check_own_secret(app, name, context.secrets)?;
        changes.push(fields::secret(name.as_str()).unset());
    }
    Ok(CommandWrites::new(note, changes))
}

/// Checks that `app` may replace or delete the secret `name`.
fn check_own_secret(
    app: &AppName,
    name: &Name,
    secrets: &SecretRecords,
) -> Result<(), CommandRejection> {
    if secrets.get(name).is_some_and(|record| record.app() != Some(app)) {
        return Err(CommandRejection::ForeignSecret { app: app.to_owned(), name: name.clone() });
    }
    Ok(())
}
