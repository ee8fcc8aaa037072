//! Computes the document changes that deploy or remove an app, and derives a deploy's outcome from
//! the app's status. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::gateway::ListenerError;
use raptor_model::limits::{self, ReplicaLimitError};
use raptor_model::service::{Mount, Replicas};
use raptor_model::{
    AppRecord, AppRecords, AppSpec, Attempt, DeployRecord, FieldChange, MachineRecords, Name,
    NodeId, Revision, RevisionAcceptance, StoredSpec, Timestamp,
};
use raptor_planner::services::survey::DataPlan;
use raptor_planner::services::volumes::{data_name, outlives_app};
use raptor_store::document::{APPS_SECTION, VOLUME_HISTORIES_SECTION};
use raptor_store::secrets::AppKey;
use serde::Serialize;
use serde_json::Value;

use crate::app_fields::{IntentFields, ObservedFields, OwnershipFields, app_record};
use crate::volume_history::HistoryChangeBuilder;
use crate::{AppState, AppStatus, UnpublishedPort, VolumeReport, fields};

/// The number of revisions that are kept for a rollback.
const REVISIONS_MAX: usize = 5;

/// The size in bytes of the id of an encrypted value, and of the id at the end of a secret's name.
pub const SECRET_ID_SIZE: usize = 8;

/// How many of the 63 characters of a secret's name remain for the part before the id.
const SECRET_STEM_LENGTH_MAX: usize = 46;

/// Returns the records of the deployed apps in `document`.
pub fn deployed_app_records(document: &Value) -> AppRecords {
    let mut apps = all_app_records(document);
    apps.retain(|_, record| !record.is_removed());
    apps
}

/// Returns the records of the deployed apps in `document`, and those of
/// [removed](AppRecord::is_removed) apps, which still have the histories of their volumes.
pub fn all_app_records(document: &Value) -> AppRecords {
    let objects_in = |section: &str| {
        let entries = document.get(section).and_then(Value::as_object).into_iter().flatten();
        let objects = entries.filter(|(_, value)| value.is_object());
        objects.map(|(name, value)| (name.clone(), value.to_string()))
    };
    AppRecord::read_all(objects_in(APPS_SECTION), objects_in(VOLUME_HISTORIES_SECTION))
}

/// Returns the name for a new attempt to deploy `revision`: the revision itself, or `REVISION.N` if
/// earlier attempts have failed.
pub fn attempt_name(record: Option<&AppRecord>, revision: &Revision) -> Attempt {
    let has_failed =
        |name: &Attempt| record.is_some_and(|record| record.observed.failed.contains_key(name));
    let mut names = (1..=1_000).map(|number| Attempt::new(revision, number));
    names.find(|name| !has_failed(name)).unwrap_or_else(|| Attempt::new(revision, 1))
}

/// Returns `STEM-ID`, the name of a secret that a deploy stores. A long `stem` is truncated.
pub fn secret_name_with_id(stem: &str, id: &str) -> Name {
    let stem: String = stem.replace('.', "-").chars().take(SECRET_STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}-{id}"))
}

/// Returns the name under which a deploy stores `value` for the Compose secret `stem`. `stored`
/// maps the names of the app's existing secrets to their values.
///
/// The name ends with a keyed hash of the value. Concurrent deploys therefore never write different
/// values to one name, and the revision that wins the merge finds its own values.
pub fn compose_secret_name(
    key: &AppKey,
    stem: &str,
    value: &str,
    stored: &BTreeMap<&str, &str>,
) -> Name {
    // An unchanged value keeps its name even if the key has changed, so that its tasks keep
    // running.
    for (known_name, known_value) in stored {
        let Some((_, id)) = known_name.rsplit_once('-') else { continue };
        let name = secret_name_with_id(stem, id);
        if name.as_str() == *known_name && *known_value == value {
            return name;
        }
    }

    // `secret rotate` may have put another value under the name, and a rollback needs that value.
    let mut key = key.derive("compose secret");
    loop {
        let id = key
            .derive(secret_name_with_id(stem, "").as_str())
            .keyed_hash::<SECRET_ID_SIZE>(value.as_bytes());
        let name = secret_name_with_id(stem, &id);
        if !stored.contains_key(name.as_str()) {
            return name;
        }
        key = key.derive("next name");
    }
}

/// Returns the changes that make `attempt` the app's desired attempt.
///
/// `json` is the specification of the attempt's revision. It is written even if the document has
/// it, because another member may have pruned it concurrently.
pub fn desired_attempt_changes(
    app: &str,
    record: Option<&AppRecord>,
    attempt: &Attempt,
    json: &str,
    deploy: &DeployRecord,
    now: Timestamp,
) -> Vec<FieldChange> {
    let replaces = deploy.replaces.clone().filter(|old| old != attempt.revision());
    let deploy = DeployRecord { replaces, ..deploy.clone() };
    let mut changes = vec![
        IntentFields(app)
            .revisions()
            .entry(attempt.revision())
            .set(&StoredSpec::from(json.to_owned())),
        IntentFields(app).deploys().entry(attempt).set(&deploy),
        ObservedFields(app).failed().entry(attempt).unset(),
        IntentFields(app).desired().set(attempt),
    ];

    let Some(record) = record else { return changes };
    changes.extend(reacceptance_change(app, record, attempt.revision(), now));

    // A rollback of the replaced attempt would have restored the replica counts that it discarded.
    // That can no longer happen, so restore them now.
    if let Some(replaced) = record.intent.deploys.get(&record.intent.desired) {
        for (service, count) in record.scale_of_last_good() {
            if replaced.discarded_scale.contains_key(&service)
                && !deploy.discarded_scale.contains_key(&service)
            {
                changes.push(IntentFields(app).scale().entry(&service).set(&count));
            }
        }
    }
    changes
}

/// Returns the name of a new deploy attempt, and the changes that make `spec` the desired revision.
/// `node` is recorded as the app's member.
pub fn deploy_changes(
    record: Option<&AppRecord>,
    spec: &AppSpec,
    node: NodeId,
    deploy: &DeployRecord,
) -> (Attempt, Vec<FieldChange>) {
    let app = spec.name.as_str();
    let revision = spec.revision();
    let attempt = attempt_name(record, &revision);
    let mut discarded_scale = record.map_or_default(AppRecord::scale_of_last_good);
    discarded_scale.retain(|service, _| resets_scale(spec, service));
    let deploy = DeployRecord { discarded_scale, ..deploy.clone() };

    let mut changes = desired_attempt_changes(
        app,
        record,
        &attempt,
        &spec.to_canonical_json(),
        &deploy,
        deploy.at,
    );
    if record.is_none_or(|record| record.intent.node != Some(node)) {
        changes.push(IntentFields(app).node().set(&node));
    }
    if record.is_none() {
        changes.push(IntentFields(app).created_at().set(&deploy.at));
    }
    if record
        .is_some_and(|record| !record.intent.moved.is_empty() && record.intent.desired != attempt)
    {
        changes.push(IntentFields(app).moved().unset());
    }
    changes.extend(scale_changes(record, spec));
    (attempt, changes)
}

/// Checks the number of replicas that `change` asks for, if it sets one revision or the scale of
/// one service.
///
/// A change that sets whole records is accepted, because that is how a backup is restored, with
/// whatever revisions it has. The planner starts no tasks beyond the limits for those either.
///
/// # Errors
///
/// Fails if the change asks for too many replicas.
pub fn check_replica_limits(change: &FieldChange) -> Result<(), ReplicaLimitError> {
    let [section, _app, field, key] = change.path().keys() else { return Ok(()) };
    if section != APPS_SECTION {
        return Ok(());
    }
    let Some(json) = change.new_value() else { return Ok(()) };

    // A value that cannot be parsed makes no tasks: its app counts as unreadable.
    if field == "scale"
        && let Ok(count) = serde_json::from_str(json.as_str())
    {
        return limits::check_replica_count(key, count);
    }
    if field == "revisions"
        && let Ok(stored) = serde_json::from_str::<StoredSpec>(json.as_str())
        && let Ok(spec) = stored.spec()
    {
        return limits::check_replicas(&spec.services);
    }
    Ok(())
}

/// Returns the changes that write the desired revision again, for a deploy that repeats it. Returns
/// no changes if `spec` is another revision.
///
/// The changes alter no value here. They matter after a network partition: as the later write, they
/// win the merge against an earlier deploy on the other side.
pub fn repeated_deploy_changes(
    record: &AppRecord,
    spec: &AppSpec,
    now: Timestamp,
) -> Vec<FieldChange> {
    let Some(deploy) = record.intent.deploys.get(&record.intent.desired) else { return Vec::new() };
    if *record.intent.desired.revision() != spec.revision() {
        return Vec::new();
    }

    let mut changes = desired_attempt_changes(
        &spec.name,
        Some(record),
        &record.intent.desired,
        &spec.to_canonical_json(),
        deploy,
        now,
    );
    changes.extend(scale_changes(Some(record), spec));
    changes
}

/// Returns the change that records that `revision` has become ready.
///
/// The entry's key is the time of the deploy command, not the time at which the revision became
/// ready. An old deploy that becomes ready late on an isolated member therefore does not displace
/// newer deploys.
pub fn acceptance_change(app: &str, record: &AppRecord, revision: &Revision) -> FieldChange {
    let asked_at =
        record.intent.deploys.get(&record.intent.desired).map_or_default(|deploy| deploy.at);
    ObservedFields(app).accepted().entry(&acceptance_time(record, asked_at)).set(revision)
}

/// Returns the change that records `revision` as ready again at `now`, if it is already the last
/// good revision. Returns `None` otherwise. The command must write this itself, because no
/// coordinator would record the same revision again.
fn reacceptance_change(
    app: &str,
    record: &AppRecord,
    revision: &Revision,
    now: Timestamp,
) -> Option<FieldChange> {
    if record.observed.last_good.as_ref() != Some(revision) {
        return None;
    }
    let acceptance =
        RevisionAcceptance { at: acceptance_time(record, now), revision: revision.clone() };
    Some(ObservedFields(app).reaccepted().set(&acceptance))
}

/// Returns the time under which a revision is recorded as ready. This is `asked_at`, the time of
/// the deploy command, or just after the latest recorded time if that is later. The command's clock
/// may be wrong.
fn acceptance_time(record: &AppRecord, asked_at: Timestamp) -> Timestamp {
    match record.observed.accepted.keys().next_back() {
        Some(latest) => asked_at.max(latest.after(Duration::from_millis(1))),
        None => asked_at,
    }
}

/// Returns whether a deploy of `spec` discards the number of replicas that a user has set for
/// `service`.
pub fn resets_scale(spec: &AppSpec, service: &str) -> bool {
    spec.services.get(service).is_none_or(|service| service.replicas != Replicas::Unset)
}

/// Returns the changes that delete the manually set replica counts which a deploy of `spec`
/// discards.
fn scale_changes(record: Option<&AppRecord>, spec: &AppSpec) -> Vec<FieldChange> {
    let mut services: BTreeSet<&String> = spec.services.keys().collect();
    services.extend(record.into_iter().flat_map(|record| record.intent.scale.keys()));
    services.retain(|service| resets_scale(spec, service));
    services
        .into_iter()
        .map(|service| IntentFields(&spec.name).scale().entry(service).unset())
        .collect()
}

/// Returns the changes that delete an app's oldest revisions before the revision `new` is added.
///
/// Write them just before the deploy. The deploy that wins a merge is then later than every
/// deletion, so its revision exists.
///
/// Send them as a separate write. The document keeps a write that contains a deletion forever, and
/// would otherwise keep the deploy's data with it.
pub fn revision_pruning_changes(app: &str, record: &AppRecord, new: &Revision) -> Vec<FieldChange> {
    let mut kept: BTreeSet<&Revision> = record.current_revisions().collect();
    kept.extend(record.observed.previous_good.iter().chain([new]));

    let mut deploys = Vec::from_iter(&record.intent.deploys);
    deploys.sort_by_key(|(_, deploy)| deploy.at);
    for (attempt, _) in deploys.iter().rev() {
        if kept.len() < REVISIONS_MAX {
            kept.insert(attempt.revision());
        }
    }

    let mut changes = Vec::new();
    for revision in record.intent.revisions.keys().filter(|revision| !kept.contains(revision)) {
        changes.push(IntentFields(app).revisions().entry(revision).unset());
    }
    for (at, _) in record.observed.accepted.iter().filter(|(_, revision)| !kept.contains(revision))
    {
        changes.push(ObservedFields(app).accepted().entry(at).unset());
    }
    for attempt in record.intent.deploys.keys().filter(|attempt| !kept.contains(attempt.revision()))
    {
        changes.push(IntentFields(app).deploys().entry(attempt).unset());
        changes.push(ObservedFields(app).failed().entry(attempt).unset());
    }
    changes
}

/// Returns the changes that remove an app but keep the histories of its volumes. `volumes` lists
/// the volumes that exist on the members.
pub fn removal_changes(
    app: &str,
    apps: &AppRecords,
    volumes: &[VolumeReport],
    now: Timestamp,
) -> Vec<FieldChange> {
    let Some(record) = apps.get(app) else { return Vec::new() };
    let history = HistoryChangeBuilder { app, record };
    let mut changes = vec![app_record(app).unset(), history.set_removed_at(now)];
    changes.extend(history.preserve_snapshot_holders());
    changes.extend(history.preserve_unnamed_volumes());

    for key in record.ownership.volumes.keys() {
        let mut reports = volumes.iter().filter(|report| report.name == data_name(app, key));
        let is_empty = reports.all(|report| report.is_missing || report.is_empty);
        if !outlives_app(apps, app, key, is_empty) {
            changes.extend(history.end_ownership(key));
        }
    }
    changes
}

/// Returns the change that records that the machine of `node` has leftover data `name` from `app`,
/// so that no rule destroys the machine.
///
/// Returns `None` if the member has no machine record. Rules never destroy such a member.
pub fn change_to_record_leftover_data(
    machines: &MachineRecords,
    node: NodeId,
    name: &str,
    app: &str,
) -> Option<FieldChange> {
    let (request_id, _) = machines.iter().find(|(_, machine)| machine.node == Some(node))?;
    Some(fields::machine(*request_id).left_data().entry(name).set(app))
}

/// Returns the specification of the app's last good revision, or of its desired revision if none
/// has been good yet.
pub fn running_spec(record: &AppRecord) -> Option<&AppSpec> {
    record.spec(record.observed.last_good.as_ref().unwrap_or(record.intent.desired.revision()))
}

/// Returns `old` with the services in `only` replaced by their versions from `new`. If `only` is
/// empty, returns `new`.
///
/// # Errors
///
/// Returns the first name in `only` that is not a service of `new`.
pub fn merge_selected_services<'n>(
    old: Option<&AppSpec>,
    new: &AppSpec,
    only: &'n [String],
) -> Result<AppSpec, &'n str> {
    if only.is_empty() {
        return Ok(new.clone());
    }

    let mut spec =
        old.cloned().unwrap_or_else(|| AppSpec { name: new.name.clone(), ..AppSpec::default() });
    for name in only {
        let service = new.services.get(name).ok_or(name.as_str())?;
        spec.services.insert(name.clone(), service.clone());
    }

    spec.volumes.extend(new.volumes.clone());
    spec.copy_policies.retain(|key, _| !key.is_empty() && !new.volumes.contains_key(key));
    spec.copy_policies.extend(new.copy_policies.clone());
    spec.networks.extend(new.networks.clone());
    Ok(spec)
}

/// Adds to `spec` the services of `old` that are in `inactive`, with their volumes and networks.
/// Returns their names.
///
/// `inactive` names the services of the Compose file whose profile is not active. As in Compose,
/// they stay as they are until they leave the file.
pub fn keep_inactive_services(
    spec: &mut AppSpec,
    old: &AppSpec,
    inactive: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    for (name, service) in old.services.iter().filter(|(name, _)| inactive.contains(*name)) {
        for key in service.mounts.iter().filter_map(Mount::volume) {
            if let Some(volume) = old.volumes.get(key) {
                spec.volumes.entry(key.to_owned()).or_insert_with(|| volume.clone());
            }
        }
        for key in &service.networks {
            if let Some(network) = old.networks.get(key) {
                spec.networks.entry(key.clone()).or_insert_with(|| network.clone());
            }
        }
        spec.services.insert(name.clone(), service.clone());
        kept.insert(name.clone());
    }
    kept
}

/// Returns the changes that store `plan` in the app's record. The plan says on which members the
/// app's volumes and host paths were found before the deploy, and which Compose project the app
/// takes over.
pub fn data_location_changes(app: &str, record: &AppRecord, plan: &DataPlan) -> Vec<FieldChange> {
    let history = HistoryChangeBuilder { app, record };
    let mut changes = Vec::new();
    for (key, node) in &plan.volumes {
        changes.extend(history.set_owner(key, *node));
    }

    for (path, state) in &plan.host_paths {
        if record.ownership.host_paths.get(path).cloned().unwrap_or_default() != *state {
            changes.push(OwnershipFields(app).host_paths().entry(path).set_all(state));
        }
    }

    for (name, volume) in &plan.unnamed_volumes {
        // Compose may have created another volume for the same mount since the previous attempt.
        for (old_name, old_volume) in &record.ownership.unnamed_volumes {
            if old_name != name && old_volume == volume {
                changes.push(OwnershipFields(app).unnamed_volumes().entry(old_name).unset());
                changes.extend(history.end_ownership(old_name));
            }
        }
        changes.push(OwnershipFields(app).unnamed_volumes().entry(name).set(volume));
    }

    if let Some(takeover) = &plan.takeover {
        changes.push(IntentFields(app).takeover().set(takeover));
    }
    changes
}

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
    pub fn fail_if_service_down(self, only: &[String]) -> Self {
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
mod merge_tests;

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{AppIntent, AttemptFailure, DataOwnership, HostPathRecord};
    use serde_json::json;

    use super::*;

    #[test]
    fn services_that_are_not_chosen_stay_as_they_are() {
        let app = |count| {
            let service = raptor_model::ServiceSpec {
                replicas: Replicas::Count(count),
                ..Default::default()
            };
            let services = ["web", "db"].map(|name| (name.to_owned(), service.clone()));
            AppSpec { services: services.into(), ..AppSpec::default() }
        };
        let chosen = merge_selected_services(Some(&app(1)), &app(2), &["web".to_owned()]).unwrap();
        assert_eq!(chosen.services["web"].replicas, Replicas::Count(2));
        assert_eq!(chosen.services["db"].replicas, Replicas::Count(1));
        assert_eq!(merge_selected_services(None, &app(2), &["wbe".to_owned()]).err(), Some("wbe"));
    }

    #[test]
    fn only_what_differs_from_the_record_is_written() {
        let path = |is_new| {
            let state = raptor_model::HostPathRecord { is_new, ..Default::default() };
            [("/srv/a.b".to_owned(), state)].into()
        };
        let record = AppRecord {
            ownership: DataOwnership { host_paths: path(true), ..DataOwnership::default() },
            ..AppRecord::default()
        };
        let plan = |is_new| DataPlan { host_paths: path(is_new), ..DataPlan::default() };
        assert_eq!(data_location_changes("shop", &record, &plan(true)), []);
        let cleared = OwnershipFields("shop")
            .host_paths()
            .entry("/srv/a.b")
            .set_all(&HostPathRecord::default());
        assert_eq!(data_location_changes("shop", &record, &plan(false)), [cleared]);
    }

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
            let only = Vec::from_iter(only.map(str::to_owned));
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

    #[test]
    fn compose_secret_keeps_its_name_exactly_as_long_as_its_value() {
        let old_key = AppKey::new(b"old", "shop");
        let new_key = AppKey::new(b"new", "shop");
        for stem in ["shop-password".to_owned(), "x".repeat(63)] {
            let first = compose_secret_name(&old_key, &stem, "one", &BTreeMap::new());
            assert_ne!(compose_secret_name(&old_key, &stem, "two", &BTreeMap::new()), first);

            let stored = BTreeMap::from([(first.as_str(), "one")]);
            assert_eq!(compose_secret_name(&new_key, &stem, "one", &stored), first);
            assert_ne!(compose_secret_name(&old_key, "shop", "one", &stored), first);

            let rotated = BTreeMap::from([(first.as_str(), "two")]);
            assert_ne!(compose_secret_name(&old_key, &stem, "one", &rotated), first);
        }
    }

    #[test]
    fn failed_revision_gets_another_attempt() {
        let mut record = AppRecord::default();
        assert_eq!(attempt_name(Some(&record), &"a".into()).as_str(), "a");
        record.observed.failed =
            ["a", "a.2"].map(|attempt| (attempt.into(), AttemptFailure::default())).into();
        assert_eq!(attempt_name(Some(&record), &"a".into()).as_str(), "a.3");
        assert_eq!(attempt_name(None, &"a".into()).as_str(), "a");
    }

    #[test]
    fn number_in_the_file_replaces_the_one_set_by_hand() {
        let mut spec = AppSpec { name: "shop".to_owned(), ..AppSpec::default() };
        spec.services.insert("web".to_owned(), raptor_model::ServiceSpec::default());
        let node = key(1).node_id();
        let scale = [("web".to_owned(), 3)].into();
        let record = AppRecord {
            intent: AppIntent { node: Some(node), scale, ..AppIntent::default() },
            ..AppRecord::default()
        };
        let unset = |spec: &AppSpec| {
            let deploy = DeployRecord::new(String::new(), raptor_model::Timestamp::default(), None);
            let (_, changes) = deploy_changes(Some(&record), spec, node, &deploy);
            changes.contains(&IntentFields("shop").scale().entry("web").unset())
        };
        assert!(!unset(&spec));
        spec.services.get_mut("web").unwrap().replicas = Replicas::Count(2);
        assert!(unset(&spec));
    }

    #[test]
    fn service_of_an_inactive_profile_stays_until_it_leaves_the_file() {
        let app = |value| serde_json::from_value::<AppSpec>(value).unwrap();
        let mount = serde_json::json!({"target": "/m", "source": {"type": "volume", "name": "m"}});
        let old = app(serde_json::json!({
            "services": {"web": {}, "monitor": {"mounts": [mount], "networks": ["n"]}},
            "volumes": {"m": {"name": "metrics"}},
            "networks": {"n": {"internal": true}},
        }));
        let active = app(serde_json::json!({"services": {"web": {}}}));

        let mut spec = active.clone();
        let inactive = ["monitor", "never-deployed"].map(str::to_owned).into();
        assert_eq!(
            keep_inactive_services(&mut spec, &old, &inactive),
            ["monitor".to_owned()].into()
        );
        assert_eq!(spec, old);

        let mut spec = active.clone();
        keep_inactive_services(&mut spec, &old, &BTreeSet::new());
        assert_eq!(spec, active);
    }
}
