//! Computes the document changes that deploy or remove an app.

pub mod jobs;
pub mod outcome;

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::limits::ReplicaLimitError;
use raptor_model::sections::APPS_SECTION;
use raptor_model::service::{Mount, Replicas};
use raptor_model::{
    AppName, AppRecord, AppRecords, AppSpec, Attempt, DataKey, DeployRecord, FieldChange,
    MachineRecords, Member, NodeId, Revision, RevisionAcceptance, ServiceName, StoredSpec,
    Timestamp, limits,
};

use crate::app_fields::{IntentFields, ObservedFields, OwnershipFields, app_record};
use crate::fields;
use crate::services::history_changes::HistoryChangeBuilder;
use crate::services::survey::DataPlan;
use crate::services::volumes::{data_name, outlives_app};

/// The number of revisions that are kept for a rollback.
const REVISIONS_MAX: usize = 5;

/// Returns the name for a new attempt to deploy `revision`: the revision itself, or `REVISION.N` if
/// earlier attempts have failed.
pub fn attempt_name(record: Option<&AppRecord>, revision: &Revision) -> Attempt {
    let has_failed = |name: &Attempt| record.is_some_and(|record| record.failed.contains_key(name));
    let mut names = (1..=1_000).map(|number| Attempt::new(revision, number));
    names.find(|name| !has_failed(name)).unwrap_or_else(|| Attempt::new(revision, 1))
}

/// Returns the changes that make `attempt` the app's desired attempt.
///
/// `json` is the specification of the attempt's revision. It is written even if the document has
/// it, because another member may have pruned it concurrently.
pub fn desired_attempt_changes(
    app: &AppName,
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
    let app = &spec.name;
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
        return limits::check_replica_count(&key.as_str().into(), count);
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
pub fn acceptance_change(app: &AppName, record: &AppRecord, revision: &Revision) -> FieldChange {
    let asked_at =
        record.intent.deploys.get(&record.intent.desired).map_or_default(|deploy| deploy.at);
    ObservedFields(app).accepted().entry(&acceptance_time(record, asked_at)).set(revision)
}

/// Returns the change that records `revision` as ready again at `now`, if it is already the last
/// good revision. Returns `None` otherwise. The command must write this itself, because no
/// coordinator would record the same revision again.
fn reacceptance_change(
    app: &AppName,
    record: &AppRecord,
    revision: &Revision,
    now: Timestamp,
) -> Option<FieldChange> {
    if record.last_good.as_ref() != Some(revision) {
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
    match record.accepted.keys().next_back() {
        Some(latest) => asked_at.max(latest.after(Duration::from_millis(1))),
        None => asked_at,
    }
}

/// Returns whether a deploy of `spec` discards the number of replicas that a user has set for
/// `service`.
pub fn resets_scale(spec: &AppSpec, service: &ServiceName) -> bool {
    spec.services.get(service).is_none_or(|service| service.replicas != Replicas::Unset)
}

/// Returns the changes that delete the manually set replica counts which a deploy of `spec`
/// discards.
fn scale_changes(record: Option<&AppRecord>, spec: &AppSpec) -> Vec<FieldChange> {
    let mut services: BTreeSet<&ServiceName> = spec.services.keys().collect();
    services.extend(record.into_iter().flat_map(|record| record.scale.keys()));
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
pub fn revision_pruning_changes(
    app: &AppName,
    record: &AppRecord,
    new: &Revision,
) -> Vec<FieldChange> {
    let mut kept: BTreeSet<&Revision> = record.current_revisions().collect();
    kept.extend(record.previous_good.iter().chain([new]));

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
    for (at, _) in record.accepted.iter().filter(|(_, revision)| !kept.contains(revision)) {
        changes.push(ObservedFields(app).accepted().entry(at).unset());
    }
    for attempt in record.intent.deploys.keys().filter(|attempt| !kept.contains(attempt.revision()))
    {
        changes.push(IntentFields(app).deploys().entry(attempt).unset());
        changes.push(ObservedFields(app).failed().entry(attempt).unset());
    }
    changes
}

/// Returns the changes that remove an app but keep the histories of its volumes. `filled` names
/// the volumes that exist on some member and are not known to be empty.
pub fn removal_changes(
    app: &AppName,
    apps: &AppRecords,
    filled: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<FieldChange> {
    let Some(record) = apps.get(app) else { return Vec::new() };
    let history = HistoryChangeBuilder { app, record };
    let mut changes = vec![app_record(app).unset(), history.set_removed_at(now)];
    changes.extend(history.preserve_snapshot_holders());
    changes.extend(history.preserve_unnamed_volumes());

    for key in record.owners.keys() {
        let is_empty = !filled.contains(&data_name(app, record, key));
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
    app: &AppName,
) -> Option<FieldChange> {
    let (request_id, _) = machines.iter().find(|(_, machine)| machine.node == Some(node))?;
    Some(fields::machine(*request_id).left_data().entry(name).set(app))
}

/// Returns the specification of the app's last good revision, or of its desired revision if none
/// has been good yet.
pub fn running_spec(record: &AppRecord) -> Option<&AppSpec> {
    record.spec(record.last_good.as_ref().unwrap_or(record.intent.desired.revision()))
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
    only: &'n [ServiceName],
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
    inactive: &BTreeSet<ServiceName>,
) -> BTreeSet<ServiceName> {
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
pub fn data_location_changes(
    app: &AppName,
    record: &AppRecord,
    plan: &DataPlan,
) -> Vec<FieldChange> {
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
                changes.extend(history.end_ownership(&DataKey::Volume(old_name.clone())));
            }
        }
        changes.push(OwnershipFields(app).unnamed_volumes().entry(name).set(volume));
    }

    if let Some(takeover) = &plan.takeover {
        changes.push(IntentFields(app).takeover().set(takeover));
    }
    changes
}

#[cfg(test)]
mod merge_tests;

/// Returns the member that the app's first deploy was connected to, if it is still a member. The
/// host directories that the app mounts are on that member.
pub fn home_member(record: Option<&AppRecord>, members: &[Member]) -> Option<NodeId> {
    record?.intent.node.filter(|node| members.iter().any(|member| member.id == *node))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{AppIntent, AttemptFailure, DataOwnership, HostPathRecord};

    use super::*;

    #[test]
    fn services_that_are_not_chosen_stay_as_they_are() {
        let app = |count| {
            let service = raptor_model::ServiceSpec {
                replicas: Replicas::Count(count),
                ..Default::default()
            };
            let services = ["web", "db"].map(|name| (name.into(), service.clone()));
            AppSpec { services: services.into(), ..AppSpec::default() }
        };
        let chosen = merge_selected_services(Some(&app(1)), &app(2), &["web".into()]).unwrap();
        assert_eq!(chosen.services["web"].replicas, Replicas::Count(2));
        assert_eq!(chosen.services["db"].replicas, Replicas::Count(1));
        assert_eq!(merge_selected_services(None, &app(2), &["wbe".into()]).err(), Some("wbe"));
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
        assert_eq!(data_location_changes(&"shop".into(), &record, &plan(true)), []);
        let cleared = OwnershipFields(&"shop".into())
            .host_paths()
            .entry("/srv/a.b")
            .set_all(&HostPathRecord::default());
        assert_eq!(data_location_changes(&"shop".into(), &record, &plan(false)), [cleared]);
    }

    #[test]
    fn failed_revision_gets_another_attempt() {
        let mut record = AppRecord::default();
        assert_eq!(attempt_name(Some(&record), &"a".into()).as_str(), "a");
        record.failed =
            ["a", "a.2"].map(|attempt| (attempt.into(), AttemptFailure::default())).into();
        assert_eq!(attempt_name(Some(&record), &"a".into()).as_str(), "a.3");
        assert_eq!(attempt_name(None, &"a".into()).as_str(), "a");
    }

    #[test]
    fn number_in_the_file_replaces_the_one_set_by_hand() {
        let mut spec = AppSpec { name: "shop".into(), ..AppSpec::default() };
        spec.services.insert("web".into(), raptor_model::ServiceSpec::default());
        let node = key(1).node_id();
        let scale = [("web".into(), 3)].into();
        let record = AppRecord {
            intent: AppIntent { node: Some(node), ..AppIntent::default() },
            scale,
            ..AppRecord::default()
        };
        let unset = |spec: &AppSpec| {
            let deploy = DeployRecord::new(String::new(), raptor_model::Timestamp::default(), None);
            let (_, changes) = deploy_changes(Some(&record), spec, node, &deploy);
            changes.contains(&IntentFields(&"shop".into()).scale().entry("web").unset())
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
        let inactive = ["monitor", "never-deployed"].map(ServiceName::from).into();
        assert_eq!(keep_inactive_services(&mut spec, &old, &inactive), ["monitor".into()].into());
        assert_eq!(spec, old);

        let mut spec = active.clone();
        keep_inactive_services(&mut spec, &old, &BTreeSet::new());
        assert_eq!(spec, active);
    }
}
