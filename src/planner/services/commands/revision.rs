//! The commands that choose an app's revision: a deploy, its repetition, and a rollback.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::PortConsent;
use raptor_model::secret::access_denial_reason;
use raptor_model::{
    AppName, AppRecord, AppSpec, DataKey, DeployRecord, EncryptedValue, FieldChange,
    HostPathRecord, Member, Name, NodeId, Purpose, Revision, SecretOwner, SecretRecord,
    ServiceName, Status, Takeover, UnnamedVolume, limits,
};
use serde::{Deserialize, Serialize};

use crate::app_fields::IntentFields;
use crate::fields;
use crate::services::commands::{
    AppCommand, CommandContext, CommandRejection, CommandWrites, check_own_secret,
};
use crate::services::deploy::jobs::{trigger_cancellation_changes, trigger_changes};
use crate::services::deploy::{
    attempt_name, data_location_changes, deploy_changes, desired_attempt_changes, home_member,
    repeated_deploy_changes, revision_pruning_changes,
};
use crate::services::exposure::conflicts::check_ports;
use crate::services::history_changes::adoption_changes;
use crate::services::survey::DataPlan;

/// A revision to roll out, with everything that is stored together with it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NewRevision {
    /// The app, with its images pinned and its sensitive values replaced by ids.
    pub spec: AppSpec,
    /// The encrypted values of the secrets that the cluster lacks, by the secret's name and the
    /// value's id.
    pub secrets: BTreeMap<Name, BTreeMap<String, EncryptedValue>>,
    /// The jobs that run once.
    pub jobs: BTreeSet<ServiceName>,
    /// Where the app's data is.
    pub data: FoundData,
    /// The user's decisions about ports on the internet, by service and member.
    pub public_ports: BTreeMap<ServiceName, BTreeMap<NodeId, PortConsent>>,
}

/// The part of a [`DataPlan`] that a deploy records in the document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundData {
    owners: BTreeMap<DataKey, NodeId>,
    /// The owners that the document had for those keys when the members were asked.
    former_owners: BTreeMap<DataKey, NodeId>,
    unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    host_paths: BTreeMap<String, HostPathRecord>,
    takeover: Option<Takeover>,
}

impl FoundData {
    /// Extracts what `plan` changes about `record`, for which it was made.
    pub fn new(plan: &DataPlan, record: &AppRecord) -> Self {
        let mut owners = plan.volumes.clone();
        owners.retain(|key, node| record.owners.get(key) != Some(node));
        let mut former_owners = record.owners.clone();
        former_owners.retain(|key, _| owners.contains_key(key));
        let mut host_paths = plan.host_paths.clone();
        host_paths.retain(|path, state| {
            record.ownership.host_paths.get(path).cloned().unwrap_or_default() != *state
        });

        Self {
            owners,
            former_owners,
            unnamed_volumes: plan.unnamed_volumes.clone(),
            host_paths,
            takeover: plan.takeover.clone(),
        }
    }

    fn changes(
        &self,
        app: &AppName,
        context: CommandContext<'_>,
    ) -> Result<Vec<FieldChange>, CommandRejection> {
        let record = context.apps.get(app).cloned().unwrap_or_default();
        // A prompt or an upload may take long. The new owner may have written since.
        for (key, found) in &self.owners {
            let owner = record.owners.get(key);
            if owner.is_some_and(|owner| owner != found) && owner != self.former_owners.get(key) {
                return Err(CommandRejection::DataMoved { key: key.clone() });
            }
        }

        let plan = DataPlan {
            volumes: self.owners.clone(),
            unnamed_volumes: self.unnamed_volumes.clone(),
            host_paths: self.host_paths.clone(),
            takeover: self.takeover.clone(),
            ..DataPlan::default()
        };
        let mut changes = data_location_changes(app, &record, &plan);
        changes.extend(adoption_changes(app, context.apps, &plan));
        Ok(changes)
    }
}

pub(super) fn deploy(
    command: &AppCommand,
    new: &NewRevision,
    context: CommandContext<'_>,
) -> Result<CommandWrites, CommandRejection> {
    let app = &command.app;
    let spec = &new.spec;
    check_revision(app, new, context)?;

    let mut changes = Vec::new();
    for (name, values) in &new.secrets {
        let record = SecretRecord {
            owner: SecretOwner::App(app.clone()),
            note: format!("of the app {app}"),
            values: values.clone(),
            ..SecretRecord::default()
        };
        changes.push(fields::secret(name.as_str()).set(&record));
    }

    let record = context.deployed(app).ok();
    let node = home_member(record, context.members).unwrap_or(context.me);
    let replaces = record.and_then(|record| record.last_good.clone());
    let by = DeployRecord::new(command.by.clone(), command.at, replaces);
    let (attempt, own) = deploy_changes(record, spec, node, &by);
    let revision = attempt.revision();
    for job in &new.jobs {
        changes.extend(trigger_changes(app, job, revision, command.at));
    }
    changes.extend(own);

    for (service, consents) in &new.public_ports {
        let field = IntentFields(app).public_ports().entry(service);
        changes.extend(consents.iter().map(|(node, consent)| field.entry(node).set(consent)));
    }
    changes.extend(new.data.changes(app, context)?);

    let mut pruning =
        record.map_or_default(|record| revision_pruning_changes(app, record, revision));
    pruning.extend(unused_secret_changes(spec, record, context));
    Ok(CommandWrites {
        pruning,
        note: format!("deploy {app} {revision}"),
        changes,
        attempt: Some(attempt),
    })
}

fn check_revision(
    app: &AppName,
    new: &NewRevision,
    context: CommandContext<'_>,
) -> Result<(), CommandRejection> {
    let spec = &new.spec;
    if spec.name != *app {
        return Err(CommandRejection::OtherApp { app: app.to_owned(), other: spec.name.clone() });
    }
    limits::check_replicas(&spec.services)?;
    check_ports(context.apps, spec)?;

    let provided = new.secrets.keys().map(Name::as_str);
    for name in spec.secrets().into_iter().chain(provided) {
        if let Some(reason) = access_denial_reason(context.secrets, name, app) {
            return Err(reason.into());
        }
    }
    new.secrets.keys().try_for_each(|name| check_own_secret(app, name, context.secrets))
}

/// Returns the changes that delete the app's secrets which neither `spec` nor a stored revision
/// uses.
fn unused_secret_changes(
    spec: &AppSpec,
    record: Option<&AppRecord>,
    context: CommandContext<'_>,
) -> Vec<FieldChange> {
    // A user on the other side of a network partition may deploy a revision that needs them.
    let is_absent =
        |member: &Member| member.role.may(Purpose::ServeOperator) && member.status != Status::Alive;
    // So may a revision that only a newer version can read.
    let is_partly_unknown = record.is_some_and(|record| !record.is_fully_readable());
    if is_partly_unknown || context.members.iter().any(is_absent) {
        return Vec::new();
    }

    let specs = record.into_iter().flat_map(AppRecord::all_specs).chain([spec]);
    let needed: BTreeSet<&str> = specs.flat_map(AppSpec::secrets).collect();
    let own = context.secrets.iter().filter(|(_, secret)| secret.app() == Some(&spec.name));
    let unused = own.filter(|(name, _)| !needed.contains(name.as_str()));
    unused.map(|(name, _)| fields::secret(name.as_str()).unset()).collect()
}

pub(super) fn repeat(
    command: &AppCommand,
    revision: &Revision,
    data: &FoundData,
    context: CommandContext<'_>,
) -> Result<CommandWrites, CommandRejection> {
    let app = &command.app;
    let record = context.deployed(app)?;
    let mut changes = data.changes(app, context)?;
    if let Some(spec) = record.spec(revision) {
        changes.extend(repeated_deploy_changes(record, spec, command.at));
    }
    Ok(CommandWrites::new(format!("deploy {app} {revision}"), changes))
}

pub(super) fn roll_back(
    command: &AppCommand,
    revision: &Revision,
    context: CommandContext<'_>,
) -> Result<CommandWrites, CommandRejection> {
    let app = &command.app;
    let record = context.deployed(app)?;
    let Some(json) = record.intent.revisions.get(revision) else {
        return Err(CommandRejection::UnknownRevision {
            app: app.clone(),
            revision: revision.clone(),
        });
    };
    if let Ok(spec) = json.spec() {
        check_ports(context.apps, spec)?;
    }

    let attempt = attempt_name(Some(record), revision);
    let by = DeployRecord::new(command.by.clone(), command.at, record.last_good.clone());
    let mut changes = desired_attempt_changes(app, Some(record), &attempt, json, &by, by.at);
    changes.extend(trigger_cancellation_changes(app, record));

    let note = format!("roll {app} back from {} to {revision}", record.intent.desired.revision());
    Ok(CommandWrites { attempt: Some(attempt), ..CommandWrites::new(note, changes) })
}
