//! Finds the changes of a Compose file that separate a service from the data that it has had.

use raptor_model::service::{Mount, MountSource, Replicas, Runtime, paths_overlap};
use raptor_model::{AppRecord, AppSpec, DataKey, ServiceName, ServiceSpec};

use crate::services::survey::renaming::program;
use crate::services::survey::{
    DataKind, DataPlan, DataPlanInput, DataUses, FoundContents, data_of, is_container, mounted,
};
use crate::services::volumes::{driver_change_error, is_generated_name};

/// Gives the services that a deploy adds the anonymous volumes which `service rm` has kept for them.
pub(super) fn reuse_unnamed_volumes(input: &DataPlanInput<'_>, plan: &mut DataPlan) {
    let record = input.record;
    for (name, volume) in &record.data.kept_unnamed_volumes {
        let Some(service) = input.spec.services.get(&volume.service) else { continue };
        let is_added =
            record.current_specs().all(|spec| !spec.services.contains_key(&volume.service));
        let is_taken_over = plan.unnamed_volumes.values().any(|other| other == volume);

        // A global service has such a volume on each member, and the document records no owner.
        let is_usable = if service.replicas == Replicas::Global {
            volume.slot == 0
        } else {
            has_owner(record, &DataKey::Volume(name.clone()))
        };
        if is_added && is_usable && !is_taken_over && !hides_unnamed_volume(service, &volume.target)
        {
            plan.unnamed_volumes.insert(name.clone(), volume.clone());
            plan.findings.push(format!("uses {name} for {} of {}", volume.target, volume.service));
            plan.refusals.extend(unavailable_owner_refusal(input, name));
        }
    }
}

/// Returns the reason to reject the deploy if the survey shows that the owner of the kept volume
/// `name` has left or is unreachable. Its service would wait for that member.
fn unavailable_owner_refusal(input: &DataPlanInput<'_>, name: &str) -> Option<String> {
    let owner = *input.record.owners.get(name)?;
    let place = match input.members.iter().find(|member| member.node == owner) {
        Some(member) if !member.is_alive => format!("{}, which is unreachable", member.name),
        None if !input.members.is_empty() => "a member that has left".to_owned(),
        _ => return None,
    };
    Some(format!(
        "{name} is on {place}: run `raptor volume restore {name} --at latest --node NAME` to \
         continue from its last snapshot, or `raptor volume create {name} --node NAME` to start empty"
    ))
}

/// Checks that a deploy keeps using the app's existing data. Rejects a change of a volume's driver,
/// and asks the user to confirm if a service would start without its data.
pub(super) fn check(input: &DataPlanInput<'_>, data_uses: &DataUses<'_>, plan: &mut DataPlan) {
    let record = input.record;
    let good = record.last_good.as_ref().and_then(|good| record.spec(good));
    check_drivers(record, good, data_uses, plan);

    let abandoned = match good {
        Some(good) => replaced_data(record, good, input.spec, |key| is_found(input, key)),
        None => unmounted_kept_data(input, data_uses, plan),
    };
    for key in &abandoned {
        plan.warnings.push(format!(
            "{key} is no longer mounted as before, so its service starts without that data; the \
             data stays on its member"
        ));
    }
    plan.missing_data.extend(missing_data_action(&abandoned));
}

/// Returns the action that the user must confirm if a return to the stored revision `spec` starts a
/// service without the data that it has now.
pub fn missing_data_after_rollback(record: &AppRecord, spec: &AppSpec) -> Option<String> {
    let good = record.spec(record.last_good.as_ref()?)?;
    missing_data_action(&replaced_data(record, good, spec, |_| false))
}

fn missing_data_action(keys: &[String]) -> Option<String> {
    if keys.is_empty() {
        return None;
    }
    Some(format!("start without the data in {}", keys.join(", ")))
}

/// Rejects a volume that processes and containers share, or that changes between the two.
///
/// Histories and snapshots identify a volume only by its name, so a name must stay with one driver.
fn check_drivers(
    record: &AppRecord,
    good: Option<&AppSpec>,
    data_uses: &DataUses<'_>,
    plan: &mut DataPlan,
) {
    for (key, data_use) in data_uses.iter().filter(|(_, data_use)| data_use.kind.is_volume()) {
        let wants_docker = data_use.kind == DataKind::DockerVolume;
        if data_use.services.iter().any(|service| is_container(service) != wants_docker) {
            plan.refusals.push(format!(
                "a process and a container cannot share the volume {key}: give each its own \
                 volume, or mount an absolute path in both"
            ));
            continue;
        }

        let kind_in = |spec: &AppSpec| mounted(spec).get(key).map(|earlier| earlier.kind);
        let earlier: Vec<DataKind> = match good.and_then(kind_in) {
            Some(kind) => vec![kind],
            None => record.all_specs().filter_map(kind_in).collect(),
        };
        if has_owner(record, key) && !earlier.is_empty() && !earlier.contains(&data_use.kind) {
            plan.refusals.push(driver_change_error(key.as_str(), wants_docker));
        }
    }
}

/// Returns the keys of the data that a service writes in the last `good` revision, and lacks in the
/// new revision `spec`. `is_replacement` says whether the user has provided the data under a key,
/// for example by restoring a volume.
fn replaced_data(
    record: &AppRecord,
    good: &AppSpec,
    spec: &AppSpec,
    is_replacement: impl Fn(&DataKey) -> bool,
) -> Vec<String> {
    let mounts_replacement = |service: &ServiceSpec, target: &str| {
        let data = mount_at(service, target).and_then(|mount| data_of(spec, service, mount));
        data.is_some_and(|(key, _)| is_replacement(&key))
    };
    let mut keys = Vec::new();

    for (name, old) in &good.services {
        for mount in old.mounts.iter().filter(|mount| mount.is_local_data()) {
            let Some((key, _)) = data_of(good, old, mount) else { continue };
            let Some(new) = successor(spec, good, name, &mount.target) else { continue };
            let is_kept = new.mounts.iter().any(|other| is_same_source(good, mount, spec, other));
            if has_owner(record, &key) && !is_kept && !mounts_replacement(new, &mount.target) {
                keys.push(key.into());
            }
        }
    }

    // An unnamed volume belongs to the name of its service, and any other mount hides it.
    for (key, volume) in &record.ownership.unnamed_volumes {
        let Some(old) = good.services.get(&volume.service) else { continue };
        let Some(new) = successor(spec, good, &volume.service, &volume.target) else { continue };
        let is_renamed = !spec.services.contains_key(&volume.service);
        if !hides_unnamed_volume(old, &volume.target)
            && (is_renamed || hides_unnamed_volume(new, &volume.target))
            && !mounts_replacement(new, &volume.target)
        {
            keys.push(key.clone());
        }
    }

    keys.sort();
    keys.dedup();
    keys
}

/// Returns the keys of the data that `service rm` has kept and the deploy does not mount.
///
/// The result is empty unless the deploy starts with some new, empty data.
fn unmounted_kept_data(
    input: &DataPlanInput<'_>,
    data_uses: &DataUses<'_>,
    plan: &DataPlan,
) -> Vec<String> {
    let record = input.record;
    let starts_empty = data_uses.iter().any(|(key, data_use)| {
        data_use.is_written && !has_owner(record, key) && !is_found(input, key)
    });
    if !starts_empty && !renames_unnamed_volume(input) && !has_unmatched_unnamed_volume(input) {
        return Vec::new();
    }

    let kept = record.owners.keys().filter(|key| record.data.predates_app_removal(key));
    let is_mounted = |key: &DataKey| {
        plan.unnamed_volumes.contains_key(key.as_str())
            || record.ownership.unnamed_volumes.contains_key(key.as_str())
            || data_uses.keys().any(|mounted_key| mounted_key.overlaps(key))
    };
    kept.filter(|key| !is_mounted(key)).map(ToString::to_string).collect()
}

/// Returns whether the service of a kept anonymous volume is gone, and a new service may have
/// an anonymous volume at the same path. That service would start empty. The volumes of its image are
/// not known before a member has the image.
fn renames_unnamed_volume(input: &DataPlanInput<'_>) -> bool {
    let kept = &input.record.data.kept_unnamed_volumes;
    let services = &input.spec.services;
    let is_new = |name: &ServiceName| kept.values().all(|volume| volume.service != *name);

    kept.values().filter(|volume| !services.contains_key(&volume.service)).any(|volume| {
        services.iter().any(|(name, service)| {
            is_new(name)
                && matches!(service.runtime, Runtime::Docker { .. })
                && !hides_unnamed_volume(service, &volume.target)
        })
    })
}

/// Returns whether a service has a kept anonymous volume whose path the volume histories do not
/// record, as after a removal by an earlier version. That service would start empty.
fn has_unmatched_unnamed_volume(input: &DataPlanInput<'_>) -> bool {
    let recorded = &input.record.data.kept_unnamed_volumes;
    let mut unrecorded = input
        .spec
        .services
        .keys()
        .filter(|service| recorded.values().all(|volume| volume.service != **service));

    unrecorded.any(|service| {
        input
            .record
            .owners
            .keys()
            .any(|key| is_generated_name(key.as_str(), &input.spec.name, service))
    })
}

/// Returns the service in `spec` that continues the service `name` of the last good revision.
///
/// If the name is gone, an added service with the same image, or with a mount at `target`, counts
/// as its renamed form.
fn successor<'a>(
    spec: &'a AppSpec,
    good: &AppSpec,
    name: &str,
    target: &str,
) -> Option<&'a ServiceSpec> {
    if let Some(same) = spec.services.get(name) {
        return Some(same);
    }

    let old = good.services.get(name)?;
    let added = spec.services.iter().filter(|(other, _)| !good.services.contains_key(*other));
    added.map(|(_, service)| service).find(|service| {
        // The new image is not pinned yet, so only the repositories can be compared.
        let has_same_image =
            is_container(old) && program(&spec.name, service) == program(&good.name, old);
        has_same_image || mount_at(service, target).is_some()
    })
}

fn is_same_source(old_spec: &AppSpec, old: &Mount, new_spec: &AppSpec, new: &Mount) -> bool {
    match (&old.source, &new.source) {
        (
            MountSource::Volume { name, subpath },
            MountSource::Volume { name: new_name, subpath: new_subpath },
        ) => old_spec.volume_name(name) == new_spec.volume_name(new_name) && subpath == new_subpath,
        (MountSource::HostPath { path }, MountSource::HostPath { path: new_path })
        | (MountSource::Project { path, .. }, MountSource::Project { path: new_path, .. }) => {
            // Another directory at the same target hides the files, even if it contains them.
            path == new_path || (old.target != new.target && paths_overlap(path, new_path))
        }
        _ => false,
    }
}

pub(super) fn hides_unnamed_volume(service: &ServiceSpec, target: &str) -> bool {
    mount_at(service, target).is_some_and(
        |mount| !matches!(&mount.source, MountSource::Volume { name, .. } if name.is_empty()),
    )
}

fn mount_at<'a>(service: &'a ServiceSpec, target: &str) -> Option<&'a Mount> {
    service.mounts.iter().find(|mount| mount.target == target)
}

pub(super) fn is_found(input: &DataPlanInput<'_>, key: &DataKey) -> bool {
    input.members.iter().any(|member| member.found(key) == Some(FoundContents::Data))
}

pub(super) fn has_owner(record: &AppRecord, key: &DataKey) -> bool {
    record.owners.contains_key(key)
        || record.ownership.global_volumes.get(key).is_some_and(|owners| !owners.is_empty())
}
