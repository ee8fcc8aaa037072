//! The volumes of apps: their names, and the members that have them.

use raptor_model::service::{MountSource, Runtime};
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId};

use crate::services::desired::volume_name;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppVolume {
    pub app: String,
    pub services: Vec<String>,
    /// The volume's key in the Compose file.
    pub key: String,
    /// The volume's name on its member.
    pub name: String,
    /// Whether the Docker engine keeps it; otherwise it is a folder of raptor.
    pub is_container: bool,
    /// Whether it existed before the app, and outlives it.
    pub is_external: bool,
    pub node: Option<NodeId>,
}

/// The volumes of all apps, in the revisions that run or must run.
pub fn app_volumes(apps: &AppRecords) -> Vec<AppVolume> {
    let mut found: Vec<AppVolume> = Vec::new();
    for (app, record) in apps {
        for (service, mount_key, spec) in mounts(record) {
            let name = volume_name(spec, &mount_key);
            let volume = AppVolume {
                app: app.clone(),
                services: vec![service.clone()],
                node: record.volumes.get(&name).copied(),
                name,
                is_container: spec.services[&service].runtime != Runtime::Process,
                is_external: spec.volumes.get(&mount_key).is_some_and(|volume| volume.external),
                key: mount_key,
            };
            let is_same = |known: &&mut AppVolume| {
                (&known.app, &known.name, known.is_container)
                    == (&volume.app, &volume.name, volume.is_container)
            };
            match found.iter_mut().find(is_same) {
                Some(known) if known.services.contains(&service) => {}
                Some(known) => known.services.push(service),
                None => found.push(volume),
            }
        }
    }
    found
}

/// Service and key of each volume that is mounted, with the revision.
fn mounts(record: &AppRecord) -> Vec<(String, String, &AppSpec)> {
    let mut found = Vec::new();
    for spec in record.current_specs() {
        for (name, service) in &spec.services {
            for mount in &service.mounts {
                let MountSource::Volume { name: key, .. } = &mount.source else { continue };
                if !key.is_empty() {
                    found.push((name.clone(), key.clone(), spec));
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use raptor_model::ServiceSpec;
    use raptor_model::identity::testing::key;
    use raptor_model::service::{Mount, VolumeSpec};

    use super::*;

    #[test]
    fn volumes_are_found_with_their_names_services_and_members() {
        let mount = |name: &str| Mount {
            target: format!("/{name}"),
            source: MountSource::Volume { name: name.to_owned(), subpath: None },
            read_only: false,
            options: Vec::new(),
        };
        let mut spec = AppSpec { name: "shop".to_owned(), ..AppSpec::default() };
        let db = ServiceSpec { mounts: vec![mount("db"), mount("")], ..ServiceSpec::default() };
        spec.services.insert("db".to_owned(), db);
        let web = ServiceSpec { mounts: vec![mount("media")], ..ServiceSpec::default() };
        spec.services.insert("web".to_owned(), web.clone());
        spec.services.insert("worker".to_owned(), web);
        let media =
            VolumeSpec { name: Some("photos".to_owned()), external: true, ..VolumeSpec::default() };
        spec.volumes.insert("media".to_owned(), media);
        let (one, other) = (key(1).node_id(), key(2).node_id());
        let record = AppRecord {
            desired: "a.2".into(),
            last_good: Some("a".into()),
            volumes: [("shop_db".to_owned(), other), ("photos".to_owned(), one)].into(),
            revisions: [("a".into(), spec.to_canonical_json().into())].into(),
            ..AppRecord::default()
        };
        let found = app_volumes(&[("shop".to_owned(), record)].into());
        let found: Vec<_> = found
            .iter()
            .map(|volume| (volume.name.as_str(), volume.services.join(" "), volume.node))
            .collect();
        let expected = [
            ("shop_db", "db".to_owned(), Some(other)),
            ("photos", "web worker".to_owned(), Some(one)),
        ];
        assert_eq!(found, expected);
    }
}
