//! Finds the changes that give a volume or directory a second writer.
//!
//! All replicas of a service mount the same named volumes and paths. Most databases corrupt their
//! files if two copies run on them, which is also why an update stops the old task first.

use std::collections::BTreeMap;
use std::fmt;

use raptor_model::service::Replicas;
use raptor_model::{AppRecord, AppSpec, DataKey, ServiceName};
use serde::{Deserialize, Serialize};

use crate::services::desired::written_ownership_keys;
use crate::services::survey::continuity::has_owner;

/// A service whose replicas begin to write to the same data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedWrites {
    service: ServiceName,
    replicas: u32,
    /// The ownership keys of the volumes and paths.
    keys: Vec<DataKey>,
}

/// Formats the action that the user must confirm.
impl fmt::Display for SharedWrites {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, replicas, keys } = self;
        let keys = keys.join(", ");
        write!(
            formatter,
            "let {replicas} tasks of {service} write to {keys} at the same time, which corrupts most databases"
        )
    }
}

/// Returns the data that gets a second writer if `service` is scaled to `replicas`.
pub fn shared_writes_after_scaling(
    record: &AppRecord,
    service: &ServiceName,
    replicas: u32,
) -> Option<SharedWrites> {
    // During a deploy, the number applies to both revisions.
    record.current_specs().find_map(|spec| new_shared_writes(record, spec, service, replicas))
}

/// Returns the existing data that gets a second writer if `spec` is deployed.
///
/// Data that the deploy creates is left out, because the file says how it is used from the start.
pub(super) fn shared_writes_after_deploy(record: &AppRecord, spec: &AppSpec) -> Vec<SharedWrites> {
    // A number in the file replaces the number from `service scale`.
    let mut scale = record.scale_of_last_good();
    scale.retain(|name, _| {
        spec.services.get(name).is_some_and(|service| service.replicas == Replicas::Unset)
    });
    shared_writes_of_revision(record, spec, &scale)
}

/// Returns the existing data that gets a second writer if the app runs `spec`. `scale` has the
/// numbers of replicas that replace those in `spec`.
pub fn shared_writes_of_revision(
    record: &AppRecord,
    spec: &AppSpec,
    scale: &BTreeMap<ServiceName, u32>,
) -> Vec<SharedWrites> {
    let mut found = Vec::new();
    for name in spec.services.keys() {
        let replicas = replica_count(spec, name, scale);
        let Some(mut shared) = new_shared_writes(record, spec, name, replicas) else { continue };
        shared.keys.retain(|key| has_owner(record, key));
        if !shared.keys.is_empty() {
            found.push(shared);
        }
    }
    found
}

/// Returns the data that `replicas` tasks of the service `name` in `spec` would share, and that its
/// running tasks do not share already.
fn new_shared_writes(
    record: &AppRecord,
    spec: &AppSpec,
    name: &ServiceName,
    replicas: u32,
) -> Option<SharedWrites> {
    let mut keys = shared_keys(spec, name, replicas);

    let revision = record.last_good.as_ref().unwrap_or(record.intent.desired.revision());
    if let Some(running) = record.spec(revision) {
        let running_replicas = replica_count(running, name, &record.scale_of_last_good());
        let shared_already = shared_keys(running, name, running_replicas);
        keys.retain(|key| !shared_already.contains(key));
    }

    if keys.is_empty() {
        return None;
    }
    Some(SharedWrites { service: name.to_owned(), replicas, keys })
}

/// Returns the keys of the data that several of `replicas` tasks write. An unnamed volume belongs to
/// one replica, and each task of a global service has the data of its own member.
fn shared_keys(spec: &AppSpec, name: &str, replicas: u32) -> Vec<DataKey> {
    let Some(service) = spec.services.get(name) else { return Vec::new() };
    if replicas < 2 || service.replicas == Replicas::Global {
        return Vec::new();
    }

    let mut keys = written_ownership_keys(spec, service);
    keys.sort();
    keys.dedup();
    keys
}

fn replica_count(spec: &AppSpec, name: &str, scale: &BTreeMap<ServiceName, u32>) -> u32 {
    let in_file = match spec.services.get(name).map(|service| service.replicas) {
        Some(Replicas::Count(count)) => count,
        Some(Replicas::Unset | Replicas::Global) => 1,
        None => 0,
    };
    scale.get(name).copied().unwrap_or(in_file)
}
