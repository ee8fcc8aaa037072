//! Decides which of an app's data raptor copies, and why it does not copy the rest.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::host_directory::{is_host_directory, path_below};
use raptor_model::service::{Mount, MountSource, Replicas};
use raptor_model::snapshot::{AUTO_COPY_SIZE_MAX, RepositoryReport, SnapshotPolicy};
use raptor_model::{AppName, AppRecord, AppSpec, ServiceName};

use crate::services::host_directories::{is_covered, written_host_paths};
use crate::services::volumes::{AppVolume, project_volume_name};

/// The reason why raptor does not copy a volume or a host directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Exclusion {
    /// The user has turned replication off.
    #[display("`copies: 0`")]
    SwitchedOff,
    /// The volume existed before the app, and others may use it.
    #[display("external")]
    External,
    /// The volume's driver options bind a directory of the host.
    #[display("it binds a directory with driver options")]
    BoundDirectory,
    /// A driver keeps the data, usually on another machine.
    #[display("it has a driver or driver options")]
    Driver,
    /// Each member has its own data of a global service.
    #[display("of a global service")]
    Global,
    /// See [`raptor_model::HostPathRecord::is_foreign`].
    #[display("a network file system, a socket or a device")]
    Foreign,
    /// The host directory was deployed before raptor could copy it.
    #[display("its first copy needs consent")]
    NeedsConsent,
}

impl Exclusion {
    /// Returns whether the data would be lost with its member, and the user has not accepted that.
    pub(crate) fn is_problem(self) -> bool {
        !matches!(self, Self::SwitchedOff | Self::Driver | Self::Foreign)
    }
}

/// Returns the copy policy of the volume or host directory `key`, completed with the app's defaults.
///
/// `key` is empty for a volume that the Compose file does not declare.
fn policy_in(spec: &AppSpec, key: &str) -> SnapshotPolicy {
    let declared = |key: &str| spec.copy_policies.get(key).copied().unwrap_or_default();
    declared(key).or(declared(""))
}

/// Returns the key of `volume` in [`AppSpec::copy_policies`].
fn policy_key(volume: &AppVolume) -> &str {
    if is_host_directory(&volume.name) { &volume.name } else { &volume.key }
}

/// Returns the first of the app's current revisions that declares `volume`. A volume that has no
/// key in the Compose file matches any revision.
fn declaring_spec<'a>(record: &'a AppRecord, volume: &AppVolume) -> Option<&'a AppSpec> {
    record
        .current_specs()
        .find(|spec| volume.key.is_empty() || spec.volumes.contains_key(&volume.key))
}

/// Returns the copy policy of `volume`, or the default policy if no current revision declares the
/// volume.
pub fn copy_policy(record: &AppRecord, volume: &AppVolume) -> SnapshotPolicy {
    declaring_spec(record, volume).map_or_default(|spec| policy_in(spec, policy_key(volume)))
}

/// Returns why the volume or host directory `key` is not replicated, or `None` if it is replicated.
fn exclusion(record: &AppRecord, spec: &AppSpec, key: &str) -> Option<Exclusion> {
    if let Some(volume) = spec.volumes.get(key) {
        if volume.external {
            return Some(Exclusion::External);
        } else if volume.bound_directory().is_some() {
            return Some(Exclusion::BoundDirectory);
        } else if volume.driver.is_some() || !volume.driver_options.is_empty() {
            return Some(Exclusion::Driver);
        }
    }
    if record.ownership.host_paths.get(key).is_some_and(|path| path.is_foreign) {
        return Some(Exclusion::Foreign);
    }
    if policy_in(spec, key).copies == Some(0) {
        return Some(Exclusion::SwitchedOff);
    }

    let is_asked = spec.copy_policies.get(key).is_some_and(|policy| policy.copies.is_some());
    if is_host_directory(key) && !is_asked && !is_covered(record, key) {
        return Some(Exclusion::NeedsConsent);
    }
    None
}

/// Returns why `volume` is not replicated, or `None` if it is replicated.
pub fn volume_exclusion(record: &AppRecord, volume: &AppVolume) -> Option<Exclusion> {
    exclusion(record, declaring_spec(record, volume)?, policy_key(volume))
}

pub(super) fn is_copied(record: &AppRecord, volume: &AppVolume) -> bool {
    !volume.ownership_keys.is_empty()
        && declaring_spec(record, volume).is_some()
        && volume_exclusion(record, volume).is_none()
}

/// Returns the size in bytes above which `volume` gets no first copy, or `None` if it is copied
/// whatever its size.
pub fn first_copy_size_max(record: &AppRecord, volume: &AppVolume) -> Option<u64> {
    let is_allowed = copy_policy(record, volume).copies.is_some()
        || record.ownership.allowed_copies.contains_key(&volume.name);
    if is_allowed { None } else { Some(AUTO_COPY_SIZE_MAX) }
}

/// Returns whether the volume called `name` in `spec` needs no consent for a large first copy.
pub fn is_copied_at_any_size(record: &AppRecord, spec: &AppSpec, name: &str) -> bool {
    let declared = spec.volumes.keys().find(|key| spec.volume_name(key) == name);
    policy_in(spec, declared.map_or(name, String::as_str)).copies.is_some()
        || record.ownership.allowed_copies.contains_key(name)
}

/// Returns the volumes of `app` whose copies in `repositories` have grown beyond the limit for a
/// first copy, and that are not yet in [`raptor_model::DataOwnership::allowed_copies`].
pub fn grown_volumes<'a>(
    app: &AppName,
    record: &AppRecord,
    repositories: impl Iterator<Item = &'a RepositoryReport>,
) -> BTreeSet<String> {
    let snapshots = repositories
        .filter(|repository| repository.id.app == *app)
        .flat_map(|repository| &repository.snapshots);
    let mut names = BTreeSet::new();
    for (name, taken) in snapshots.flat_map(|snapshot| &snapshot.volumes) {
        if taken.size_bytes > AUTO_COPY_SIZE_MAX
            && !record.ownership.allowed_copies.contains_key(name)
            && (record.owners.contains_key(name.as_str()) || *name == project_volume_name(app))
        {
            names.insert(name.clone());
        }
    }
    names
}

/// Returns the name of the data behind a mount of `service`, and its key in
/// [`AppSpec::copy_policies`]. Returns `None` if the mount has no data.
fn name_and_key(spec: &AppSpec, service: &ServiceName, mount: &Mount) -> Option<(String, String)> {
    Some(match &mount.source {
        MountSource::Volume { name: key, .. } if !key.is_empty() => {
            (spec.volume_name(key), key.clone())
        }
        _ if !mount.is_local_data() => return None,
        MountSource::HostPath { path } => {
            let single = spec.services.values().filter(|other| other.replicas != Replicas::Global);
            let outer = single.flat_map(written_host_paths);
            let outermost = outer.filter(|outer| path_below(outer, path).is_some()).min();
            let name = outermost.unwrap_or(path);
            (name.to_owned(), name.to_owned())
        }
        MountSource::Project { .. } => (project_volume_name(&spec.name), String::new()),
        _ => (format!("{} of {service}", mount.target), String::new()),
    })
}

/// Lists the volumes and written paths of the revision `spec` by name.
///
/// The value is the reason why the data is not replicated, or `None` if it is replicated.
pub fn copy_exclusions_by_name(
    record: &AppRecord,
    spec: &AppSpec,
) -> BTreeMap<String, Option<Exclusion>> {
    copy_exclusions(record, spec, |_| true)
}

/// Like [`copy_exclusions_by_name`], but lists only the data of the mounts that `is_wanted` accepts.
/// Data with `copies: 0` always has the reason [`Exclusion::SwitchedOff`].
pub fn copy_exclusions(
    record: &AppRecord,
    spec: &AppSpec,
    is_wanted: impl Fn(&Mount) -> bool,
) -> BTreeMap<String, Option<Exclusion>> {
    let mut data = BTreeMap::new();
    for (service_name, service) in &spec.services {
        for mount in service.mounts.iter().filter(|mount| is_wanted(mount)) {
            let Some((name, key)) = name_and_key(spec, service_name, mount) else { continue };
            let reason = match exclusion(record, spec, &key) {
                _ if policy_in(spec, &key).copies == Some(0) => Some(Exclusion::SwitchedOff),
                None | Some(Exclusion::NeedsConsent) if service.replicas == Replicas::Global => {
                    Some(Exclusion::Global)
                }
                reason => reason,
            };

            // Data that a global service shares with another service is copied from its owner.
            let known = data.entry(name).or_insert(reason);
            if *known == Some(Exclusion::Global) {
                *known = reason;
            }
        }
    }
    data
}
