//! Recognises a new app that is an existing app under another name.
//!
//! The name of a volume begins with the name of its app. After a change of `name:` or of the
//! project directory, the services would therefore start with empty volumes.

use std::collections::BTreeSet;

use raptor_model::service::Runtime;
use raptor_model::{
    AppName, AppRecord, AppSpec, DataKey, ImageReference, ServiceName, ServiceSpec,
};
use serde::{Deserialize, Serialize};

use crate::services::exposure::label;
use crate::services::survey::continuity::{has_owner, hides_unnamed_volume, is_found};
use crate::services::survey::{DataPlanInput, data_of, is_container};
use crate::services::volumes::data_name;

/// An app whose data a new app would have used if it had kept the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerApp {
    /// The name of that app.
    pub name: AppName,
    /// Whether `service rm` has removed that app, and has kept its data.
    pub is_removed: bool,
    /// The data of that app. It is never empty.
    pub volumes: Vec<FormerVolume>,
}

/// The existing counterpart of a volume or project path of a renamed app.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FormerVolume {
    /// The name of the existing volume, such as `shop_db` or `shop.project`.
    pub name: String,
    /// The volume's key in the Compose file, or `None` for the project directory and for an
    /// anonymous volume.
    pub key: Option<String>,
}

/// Finds the app that a first deploy seems to rename.
///
/// A deployed app matches if it has the same services. The services of a removed app are unknown,
/// so it matches if it has left a counterpart of all the data that the deploy creates.
pub(super) fn find_former_app(input: &DataPlanInput<'_>) -> Option<FormerApp> {
    let DataPlanInput { spec, record, .. } = *input;
    if record.last_good.is_some() || input.takeover.is_some() {
        return None;
    }

    let mut empty = written_data(spec);
    empty.retain(|data| !has_owner(record, &data.key) && !is_found(input, &data.key));

    for (name, other) in input.apps.iter().filter(|(name, _)| **name != spec.name) {
        let mut volumes: Vec<FormerVolume> =
            empty.iter().filter_map(|data| data.counterpart(name, other)).collect();
        let is_match = if other.is_removed() {
            volumes.len() == empty.len()
        } else {
            other.current_specs().any(|old| has_same_services(old, spec))
        };
        volumes.extend(unnamed_counterparts(spec, record, other));
        if is_match && !volumes.is_empty() {
            return Some(FormerApp { name: name.clone(), is_removed: other.is_removed(), volumes });
        }
    }
    None
}

/// Returns the anonymous volumes of the app `other` that `spec` would use if it had the name of that
/// app. The result is empty if `spec` lacks one of their services, or if its own `record` has kept
/// such volumes.
fn unnamed_counterparts(
    spec: &AppSpec,
    record: &AppRecord,
    other: &AppRecord,
) -> Vec<FormerVolume> {
    if record
        .data
        .kept_unnamed_volumes
        .keys()
        .any(|name| has_owner(record, &DataKey::Volume((*name).clone())))
    {
        return Vec::new();
    }
    let unnamed = if other.is_removed() {
        &other.data.kept_unnamed_volumes
    } else {
        &other.ownership.unnamed_volumes
    };

    let mut volumes = Vec::new();
    for (name, volume) in
        unnamed.iter().filter(|(name, _)| has_owner(other, &DataKey::Volume((*name).clone())))
    {
        let Some(service) = spec.services.get(&volume.service) else { return Vec::new() };
        // A container may get the volume from its image, but a process has to mount it.
        let may_use = is_container(service)
            || service.mounts.iter().any(|mount| mount.target == volume.target);
        if may_use && !hides_unnamed_volume(service, &volume.target) {
            volumes.push(FormerVolume { name: name.clone(), key: None });
        }
    }
    volumes
}

/// Returns the data of the app `name` that `spec` would mount if it had that name.
pub fn volumes_under_former_name(
    spec: &AppSpec,
    name: &AppName,
    record: &AppRecord,
) -> Vec<FormerVolume> {
    written_data(spec).iter().filter_map(|data| data.counterpart(name, record)).collect()
}

/// A written volume or project path whose identity depends on the name of its app.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WrittenData {
    /// The ownership key.
    key: DataKey,
    /// The volume's key in the Compose file, or `None` for a project path.
    volume: Option<String>,
}

impl WrittenData {
    fn counterpart(&self, app: &AppName, record: &AppRecord) -> Option<FormerVolume> {
        let key = self
            .volume
            .as_ref()
            .map_or(self.key.clone(), |key| DataKey::Volume(format!("{app}_{key}")));
        if !has_owner(record, &key) {
            return None;
        }
        Some(FormerVolume {
            name: data_name(app, &AppRecord::default(), &key),
            key: self.volume.clone(),
        })
    }
}

fn written_data(spec: &AppSpec) -> BTreeSet<WrittenData> {
    let mut written = BTreeSet::new();
    for service in spec.services.values() {
        for mount in service.mounts.iter().filter(|mount| mount.is_local_data()) {
            let Some((key, _)) = data_of(spec, service, mount) else { continue };
            let depends_on_app = match mount.volume() {
                Some(volume) => spec.volume_name(volume) == format!("{}_{volume}", spec.name),
                None => key.is_project_path(),
            };
            if depends_on_app {
                written.insert(WrittenData { key, volume: mount.volume().map(str::to_owned) });
            }
        }
    }
    written
}

/// Returns whether two revisions have the same services at the same addresses. A second instance of
/// an app needs other ports or host names.
fn has_same_services(old: &AppSpec, new: &AppSpec) -> bool {
    let is_same = |(name, service): (&ServiceName, &ServiceSpec)| {
        old.services.get(name).is_some_and(|other| {
            addresses(other) == addresses(service)
                && program(&old.name, other) == program(&new.name, service)
        })
    };
    old.services.len() == new.services.len() && new.services.iter().all(is_same)
}

/// Returns the ports and routes of `service` as its clients know them.
fn addresses(service: &ServiceSpec) -> Vec<String> {
    service.ports.iter().map(label).collect()
}

/// Returns the repository of the service's image, or `None` for a process. An image that a deploy
/// builds is named after its `app`, so that prefix is left out.
pub(super) fn program(app: &AppName, service: &ServiceSpec) -> Option<String> {
    let Runtime::Docker { image, .. } = &service.runtime else { return None };
    let repository = ImageReference::parse(image).repository;
    let name = repository.rsplit('/').next().unwrap_or(repository);
    Some(name.strip_prefix(&format!("{app}-")).unwrap_or(name).to_owned())
}
