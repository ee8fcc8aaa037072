//! Decides which host directories an app has, and where their files are.
//! [`raptor_model::host_directory`] explains the terms.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::host_directory::{is_system_path, path_below};
use raptor_model::service::{MountSource, Replicas};
use raptor_model::{AppName, AppRecord, DataKey, NodeId, Problem, ServiceSpec, Subject};

use crate::problems::volumes::VolumeCondition;

/// Returns the absolute paths to which `service` writes data.
pub fn written_host_paths(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    let written = service.mounts.iter().filter(|mount| mount.is_local_data());
    written.filter_map(|mount| match &mount.source {
        MountSource::HostPath { path } => Some(path.as_str()),
        _ => None,
    })
}

/// Returns whether a service of a current revision, other than a global service, writes `path`.
fn is_written(record: &AppRecord, path: &str) -> bool {
    let services = record.current_specs().flat_map(|spec| spec.services.values());
    services
        .filter(|service| service.replicas != Replicas::Global)
        .flat_map(written_host_paths)
        .any(|written| written == path)
}

/// Returns the host directory whose stored copy has the files of `key`, or `None` if `key` is not
/// stored by raptor.
pub fn stored_in<'a>(record: &'a AppRecord, key: &DataKey) -> Option<&'a str> {
    record.volume_generation(key)?.stored_in.as_deref()
}

/// Returns the name of the host directory that contains the written path `key`.
///
/// If services write both `/srv/cloud` and `/srv/cloud/data`, the outer path is the only volume.
/// Two copies of the inner path would diverge after a recovery.
pub(crate) fn directory_name(record: &AppRecord, key: &DataKey) -> String {
    if let Some(directory) = stored_in(record, key) {
        return directory.to_owned();
    }

    let owner = record.owners.get(key);
    // A path sorts before the paths inside it.
    let mut outer = record.owners.iter().filter(|(other, node)| {
        other.is_host_path()
            && Some(*node) == owner
            && path_below(other.as_str(), key.as_str()).is_some()
    });
    let name = outer.find_map(|(other, _)| {
        stored_in(record, other).or(is_written(record, other.as_str()).then_some(other.as_str()))
    });
    name.unwrap_or(key.as_str()).to_owned()
}

/// Returns whether the current files of the volume `name` are an original host directory, which
/// belongs to the user.
pub fn is_original(record: &AppRecord, name: &str) -> bool {
    let key = DataKey::from(name);
    key.is_host_path() && stored_in(record, &key).is_none()
}

/// Returns whether the files that `member` had last of the volume `name` are an original host
/// directory.
pub fn had_original(record: &AppRecord, name: &str, member: NodeId) -> bool {
    let Some((key, history)) = record.data.histories.get_key_value(name) else { return false };
    let last = history.last_generation_owned_by(member);
    key.is_host_path() && last.is_some_and(|generation| generation.stored_in.is_none())
}

/// Returns whether raptor is responsible for the files of `key`, even after the app has stopped
/// using them.
pub fn is_managed(record: &AppRecord, key: &DataKey) -> bool {
    match key {
        DataKey::Volume(_) | DataKey::ProjectPath(_) => true,
        DataKey::HostPath(_) => stored_in(record, key).is_some(),
        DataKey::ExclusiveService(_) => false,
    }
}

/// Returns the owners of the data that ties services to a member. That excludes the original host
/// directories which no service writes any more.
pub fn binding_owners(record: &AppRecord) -> BTreeMap<DataKey, NodeId> {
    let mut owners = record.owners.clone();
    owners.retain(|key, _| {
        !key.is_host_path() || is_managed(record, key) || is_written(record, key.as_str())
    });
    owners
}

/// Returns whether `path` is within a host directory that has an owner, and that the services
/// therefore follow to any member.
pub(crate) fn has_owner(record: &AppRecord, path: &str) -> bool {
    let mut directories = binding_owners(record).into_keys().filter(DataKey::is_host_path);
    directories.any(|directory| path_below(directory.as_str(), path).is_some())
}

/// Returns the host directory whose stored copy `member` must mount instead of `path`, or `None` if
/// it mounts `path` itself.
pub fn stored_directory_for<'a>(
    record: &'a AppRecord,
    member: NodeId,
    path: &str,
) -> Option<&'a str> {
    let own = record.owners.iter().filter(|(key, owner)| key.is_host_path() && **owner == member);
    let directories = own.filter_map(|(key, _)| stored_in(record, key));
    directories
        .filter(|directory| path_below(directory, path).is_some())
        .max_by_key(|name| name.len())
}

/// Finds one of the deployed `others` that continues with a stored copy of files at `path`, which the
/// app with `record` does not see. Returns that app and the name of its host directory.
pub(crate) fn stored_by_other_app<'a>(
    record: &AppRecord,
    path: &str,
    mut others: impl Iterator<Item = (&'a AppName, &'a AppRecord)>,
) -> Option<(&'a AppName, &'a str)> {
    if is_system_path(path) {
        return None;
    }

    others.find_map(|(app, other)| {
        let owners =
            other.owners.iter().filter(|(key, _)| key.is_host_path() && !other.is_removed());
        let mut stored = owners.filter_map(|(key, owner)| Some((stored_in(other, key)?, *owner)));
        let (directory, _) = stored.find(|(directory, owner)| {
            (path_below(directory, path).is_some() || path_below(path, directory).is_some())
                && stored_directory_for(record, *owner, path) != Some(directory)
        })?;
        Some((app, directory))
    })
}

/// Returns a warning for each host path of `app` whose files another app has taken into raptor's
/// storage, so that the two apps no longer share them.
pub fn assess_shared_paths<'a>(
    app: &AppName,
    record: &AppRecord,
    all: &(impl Iterator<Item = (&'a AppName, &'a AppRecord)> + Clone),
) -> Vec<Problem> {
    let services = record.current_specs().flat_map(|spec| spec.services.values());
    let mut paths = BTreeSet::new();
    for mount in services.flat_map(|service| &service.mounts) {
        if let MountSource::HostPath { path } = &mount.source {
            paths.insert(path.as_str());
        }
    }

    let warning = |path: &str| {
        let others = all.clone().filter(|(other, _)| *other != app);
        let (other, directory) = stored_by_other_app(record, path, others)?;
        let condition = VolumeCondition::HostDirectorySplit { app, path, other, directory };
        Some(condition.about([Subject::volume(path)]))
    };
    paths.into_iter().filter_map(warning).collect()
}

/// Returns whether a deploy has announced the copies of the host directory `name`, or the user has
/// allowed them. This is false for a directory that was deployed before raptor could copy it.
pub(crate) fn is_covered(record: &AppRecord, name: &str) -> bool {
    record.ownership.host_paths.get(name).is_some_and(|path| path.is_covered)
        || record.ownership.allowed_copies.contains_key(name)
        || !is_original(record, name)
}

/// Returns whether the history of `key` tells which writes its snapshots have. That is not so for an
/// original host directory that raptor does not copy, or that has left the app.
pub(crate) fn has_copies_in_history(record: &AppRecord, key: &DataKey) -> bool {
    if !key.is_host_path() {
        return key.can_have_snapshots();
    }
    is_managed(record, key)
        || (is_written(record, key.as_str()) && is_covered(record, &directory_name(record, key)))
}

#[cfg(test)]
mod tests;
