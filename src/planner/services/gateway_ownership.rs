//! Derives from the document what the gateway needs to know about the owners of data, so that one
//! address never leads to two diverging copies of a volume.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::gateway::{Ownership, VolumeOwner};
use raptor_model::service::Replicas;
use raptor_model::{AppName, AppRecord, AppSpec, DataKey, NodeId, ServiceName, TaskId};

use crate::services::volumes::data_keys;

/// Returns the owner of each volume of an app, as in [`Ownership::volumes`].
pub fn volume_owners(app: &AppName, record: &AppRecord) -> BTreeMap<String, VolumeOwner> {
    let mut owners = BTreeMap::new();
    for (key, member) in &record.owners {
        let Some(generation) = record.volume_generation(key) else { continue };
        let owner = VolumeOwner {
            app_created_at: record.intent.created_at,
            epoch: generation.epoch,
            generation: generation.id(),
            member: *member,
        };
        owners.insert(format!("{app}/{key}"), owner);
    }
    owners
}

/// Records the owner of each volume of an app, and the former owners of each service in `spec`.
pub fn add_app(ownership: &mut Ownership, record: &AppRecord, spec: &AppSpec) {
    let app = &spec.name;
    ownership.volumes.extend(volume_owners(app, record));

    for service in spec.services.keys() {
        let members = former_owners_of_service(record, spec, service);
        if !members.is_empty() {
            ownership.former_owners.insert(format!("{app}/{service}"), members);
        }
    }
}

/// Records the volumes of a task on the member `me`. `spec` is the revision that the task runs.
///
/// Only volumes that `me` owns or has owned count. The task has no outdated copy of any other.
pub fn add_task(
    ownership: &mut Ownership,
    record: &AppRecord,
    spec: &AppSpec,
    task: &TaskId,
    me: NodeId,
) {
    let unnamed = record.ownership.unnamed_volumes.iter();
    let unnamed = unnamed
        .filter(|(_, volume)| volume.service == *task.service() && volume.slot == task.slot());
    let mut keys = shared_keys(record, spec, task.service());
    keys.extend(unnamed.map(|(name, _)| DataKey::Volume(name.clone())));

    for key in keys {
        if record.owners.get(&key) == Some(&me) || former_owners(record, &key).contains(&me) {
            let volumes = ownership.task_volumes.entry(task.to_string()).or_default();
            volumes.insert(format!("{}/{key}", task.app()));
        }
    }
}

/// Returns the ownership keys of the data that all replicas of `service` mount.
fn shared_keys(record: &AppRecord, spec: &AppSpec, service: &ServiceName) -> Vec<DataKey> {
    // A global service has separate data on each member.
    let service = spec.services.get(service).filter(|service| service.replicas != Replicas::Global);
    let mut keys = service.map_or_else(Vec::new, |service| data_keys(spec, service));
    keys.retain(|key| record.owners.contains_key(key));
    keys
}

/// Returns the members that have owned the volume `key` before its current owner.
fn former_owners(record: &AppRecord, key: &DataKey) -> BTreeSet<NodeId> {
    let Some(history) = record.data.histories.get(key) else { return BTreeSet::new() };
    let Some(owner) = history.owner() else { return BTreeSet::new() };
    let all = history.generations.values().map(|generation| generation.owner);
    all.filter(|member| *member != owner).collect()
}

/// Returns the members on which every task of `service` would use outdated data.
fn former_owners_of_service(
    record: &AppRecord,
    spec: &AppSpec,
    service: &ServiceName,
) -> BTreeSet<NodeId> {
    let unnamed = record.ownership.unnamed_volumes.iter();
    let unnamed = unnamed
        .filter(|(_, volume)| volume.service == *service)
        .map(|(name, _)| DataKey::Volume(name.clone()));
    let mut members: BTreeSet<NodeId> =
        unnamed.clone().flat_map(|key| former_owners(record, &key)).collect();

    // Each replica has its own anonymous volumes, so a member that has lost one replica may still
    // run another. Its own gateway tells them apart.
    for owner in unnamed.filter_map(|key| record.owners.get(&key)) {
        members.remove(owner);
    }

    for key in shared_keys(record, spec, service) {
        members.extend(former_owners(record, &key));
    }
    members
}

#[cfg(test)]
mod tests {
    use raptor_model::UnnamedVolume;
    use raptor_model::identity::testing::key;
    use raptor_model::service::{Mount, MountSource, ServiceSpec, VolumeSpec};
    use raptor_model::volume_history::{AppVolumeHistories, DataOrigin, Generation};

    use super::*;

    fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    /// Returns a record in which each volume has had these owners, oldest first.
    fn record(volumes: &[(&str, &[u64])]) -> AppRecord {
        let mut data = AppVolumeHistories::default();
        for (name, owners) in volumes {
            for (epoch, owner) in (1..).zip(*owners) {
                let generation = Generation {
                    epoch,
                    owner: node(*owner),
                    previous_owner: None,
                    origin: DataOrigin::Unrelated,
                    app_removed_at: None,
                    stored_in: None,
                };
                let history = data.histories.entry((*name).into()).or_default();
                history.generations.insert(generation.id(), generation);
            }
        }
        AppRecord::default().with_volume_histories(data)
    }

    /// Returns an app in which `db` writes the volume `data`, `report` reads it, `agent` is global,
    /// and `web` mounts nothing.
    fn spec() -> AppSpec {
        let service = |read_only, replicas| {
            let source = MountSource::Volume { name: "data".to_owned(), subpath: None };
            let mount = Mount { target: "/data".to_owned(), source, read_only, options: vec![] };
            ServiceSpec { mounts: vec![mount], replicas, ..ServiceSpec::default() }
        };
        let services = [
            ("db".into(), service(false, Replicas::Count(1))),
            ("report".into(), service(true, Replicas::Count(1))),
            ("agent".into(), service(false, Replicas::Global)),
            ("web".into(), ServiceSpec::default()),
        ];
        AppSpec {
            name: "shop".into(),
            services: services.into(),
            volumes: [("data".to_owned(), VolumeSpec::default())].into(),
            ..AppSpec::default()
        }
    }

    /// Returns what member 1 tells its gateway if it runs `tasks`.
    fn ownership(record: &AppRecord, tasks: &[&str]) -> Ownership {
        let mut ownership = Ownership::default();
        add_app(&mut ownership, record, &spec());
        for task in tasks {
            add_task(&mut ownership, record, &spec(), &task.parse().unwrap(), node(1));
        }
        ownership
    }

    #[test]
    fn recovery_concerns_the_services_that_mount_the_volume() {
        let tasks = ["shop.db.1.1", "shop.report.1.1", "shop.agent.1.1", "shop.web.1.1"];
        let recovered = ownership(&record(&[("shop_data", &[1, 2])]), &tasks);
        assert_eq!(recovered.volumes["shop/shop_data"].member, node(2));
        assert_eq!(recovered.task_volumes.keys().collect::<Vec<_>>(), tasks[..2]);
        assert_eq!(recovered.former_owners.keys().collect::<Vec<_>>(), ["shop/db", "shop/report"]);
        assert_eq!(recovered.former_owners["shop/db"], [node(1)].into());

        let returned = ownership(&record(&[("shop_data", &[1, 2, 1])]), &tasks);
        assert_eq!(returned.former_owners["shop/db"], [node(2)].into());
    }

    #[test]
    fn anonymous_volume_concerns_only_its_replica() {
        let mut record = record(&[("first", &[1, 3]), ("second", &[1]), ("third", &[2, 3])]);
        for (slot, name) in (1..).zip(["first", "second", "third"]) {
            let volume = UnnamedVolume { service: "web".into(), slot, target: "/x".to_owned() };
            record.ownership.unnamed_volumes.insert(name.to_owned(), volume);
        }

        let ownership = ownership(&record, &["shop.web.1.1", "shop.web.2.1"]);
        assert_eq!(ownership.former_owners["shop/web"], [node(2)].into());
        assert_eq!(ownership.task_volumes["shop.web.1.1"], ["shop/first".to_owned()].into());
        assert_eq!(ownership.task_volumes["shop.web.2.1"], ["shop/second".to_owned()].into());
    }
}
