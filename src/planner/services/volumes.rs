//! Derives the volumes of apps from their records: the names of the volumes, and the members that
//! have them.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER;
use raptor_model::host_directory::storage_name;
use raptor_model::manifest::project_paths;
use raptor_model::service::{Mount, MountSource, Replicas, Runtime, VolumeSpec, paths_overlap};
use raptor_model::shell::quote_for_hint;
use raptor_model::volume_history::{DataOrigin, VolumeHistory};
use raptor_model::{
    AppName, AppRecord, AppRecords, AppSpec, Attempt, ClusterId, DataKey, MachineRecords, NodeId,
    Revision, ServiceName, ServiceSpec, TaskSpec, UnnamedVolume,
};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::services::desired::{mounted_data, owning_service};
use crate::services::host_directories::{
    binding_owners, directory_name, is_managed, is_original, written_host_paths,
};

/// The maximum length of the readable part of an unnamed volume's generated name.
const READABLE_LENGTH_MAX: usize = 80;

/// The length of the digest at the end of an unnamed volume's generated name.
const NAME_DIGEST_BYTES: usize = 6;

const STAGED_SUFFIX: &str = ".raptor-unpacking";

/// A volume that an app mounts, on one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppVolume {
    /// The name of the app.
    pub app: AppName,
    /// The services that mount the volume.
    pub services: Vec<ServiceName>,
    /// The volume's key in the Compose file, or an empty string for an unnamed volume, a host
    /// directory or the project directory.
    pub key: String,
    /// The volume's name on its member, or the path of a host directory.
    pub name: String,
    /// Whether this is a Docker volume, as opposed to a directory that raptor manages.
    pub is_docker_volume: bool,
    /// Whether the volume is declared `external`, so that it existed before the app and outlives
    /// it.
    pub is_external: bool,
    /// Whether the files are an original [host directory](raptor_model::host_directory), at the path
    /// in `name`.
    pub is_original: bool,
    /// The member that has the volume, or `None` if the volume has no owner yet.
    pub node: Option<NodeId>,
    /// The keys under which the app records the owner. The project
    /// directory has a key for each written path. The set is empty for a global service, which has
    /// a separate volume on each member.
    pub ownership_keys: BTreeSet<DataKey>,
}

/// Returns `APP.project`, the name of the volume with the paths of an app's project directory that
/// services write.
pub fn project_volume_name(app: &AppName) -> String {
    format!("{app}.project")
}

/// Returns whether `name` has the suffix of a volume that raptor creates for its own use.
///
/// Such a volume does not prevent the removal of its member, unless the document lists it as data.
pub fn is_internal_volume(name: &str) -> bool {
    [STAGED_SUFFIX, ".restoring", ".project"].iter().any(|suffix| name.ends_with(suffix))
}

/// Returns the name of the volume into which a snapshot of the volume `name` is unpacked.
pub fn staged_volume_name(name: &str) -> String {
    format!("{}{STAGED_SUFFIX}", storage_name(name))
}

/// Returns whether `name` comes from [`staged_volume_name`].
pub fn is_staged_volume(name: &str) -> bool {
    name.ends_with(STAGED_SUFFIX)
}

/// Returns the name of the marker volume that exists while a restore of the volume `name` is
/// incomplete.
pub fn restore_marker_name(name: &str) -> String {
    format!("{}.restoring", storage_name(name))
}

/// Returns the name of the volume or host directory that has the data of `key`.
pub fn data_name(app: &AppName, record: &AppRecord, key: &DataKey) -> String {
    match key {
        DataKey::ProjectPath(_) => project_volume_name(app),
        DataKey::HostPath(_) => directory_name(record, key),
        DataKey::Volume(_) | DataKey::ExclusiveService(_) => key.to_string(),
    }
}

/// Returns the ownership keys of the named volumes that a service mounts, and of the paths that it
/// writes.
pub fn data_keys(spec: &AppSpec, service: &ServiceSpec) -> Vec<DataKey> {
    let mounts =
        service.mounts.iter().filter(|mount| mount.is_local_data() || mount.volume().is_some());
    mounts.filter_map(|mount| mounted_data(spec, mount)).collect()
}

/// Returns whether a global service of the running or the desired revision uses the data `key`.
pub fn is_used_globally(record: &AppRecord, key: &DataKey) -> bool {
    let unnamed = record.ownership.unnamed_volumes.get(key.as_str());
    record.current_specs().any(|spec| {
        let mut global =
            spec.services.iter().filter(|(_, service)| service.replicas == Replicas::Global);
        global.any(|(name, service)| {
            unnamed.is_some_and(|volume| volume.service == *name)
                || data_keys(spec, service).iter().any(|used| used.overlaps(key))
        })
    })
}

/// Returns the volumes in the running and desired revisions of all apps, with one entry for each
/// app and member.
pub fn app_volumes(apps: &AppRecords) -> Vec<AppVolume> {
    apps.iter().flat_map(|(app, record)| volumes_of(app, record)).collect()
}

/// Returns the volumes in the running and desired revisions of one app, with one entry for each
/// member that has one.
pub fn volumes_of(app: &AppName, record: &AppRecord) -> Vec<AppVolume> {
    let mut found: Vec<AppVolume> = Vec::new();
    let of_app = record.current_specs().flat_map(|spec| {
        spec.services.keys().flat_map(move |name| service_volumes(app, record, spec, name))
    });
    for volume in of_app {
        let is_same = |known: &&mut AppVolume| {
            (&known.name, known.is_docker_volume, known.node)
                == (&volume.name, volume.is_docker_volume, volume.node)
        };
        match found.iter_mut().find(is_same) {
            Some(known) => {
                known.ownership_keys.extend(volume.ownership_keys);
                known.services.retain(|service| !volume.services.contains(service));
                known.services.extend(volume.services);
            }
            None => found.push(volume),
        }
    }
    found
}

fn service_volumes(
    app: &AppName,
    record: &AppRecord,
    spec: &AppSpec,
    name: &ServiceName,
) -> Vec<AppVolume> {
    let Some(service) = spec.services.get(name) else { return Vec::new() };
    let is_written = |key: &&DataKey| {
        project_paths(service)
            .any(|mount| mount.is_written && paths_overlap(mount.path, key.as_str()))
    };
    let written =
        record.owners.keys().chain(record.ownership.global_volumes.keys()).filter(is_written);
    let unnamed =
        record.ownership.unnamed_volumes.iter().filter(|(_, volume)| volume.service == *name);
    let unnamed = unnamed.map(|(name, _)| DataKey::Volume(name.clone()));
    let host_paths = host_path_keys(record, service);
    let keyless = unnamed.chain(written.cloned()).chain(host_paths).map(|key| ("", key));
    let named = service.mounts.iter().filter_map(Mount::volume);

    let mut found = Vec::new();
    for (key, recorded) in
        named.map(|key| (key, DataKey::Volume(spec.volume_name(key)))).chain(keyless)
    {
        let volume_name = data_name(app, record, &recorded);
        let volume = AppVolume {
            app: app.to_owned(),
            services: vec![name.to_owned()],
            key: key.to_owned(),
            is_original: is_original(record, &volume_name),
            name: volume_name,
            is_docker_volume: service.runtime != Runtime::Process
                && matches!(recorded, DataKey::Volume(_)),
            is_external: spec.volumes.get(key).is_some_and(|volume| volume.external),
            node: record.owners.get(&recorded).copied(),
            ownership_keys: BTreeSet::new(),
        };
        let nodes = record.ownership.global_volumes.get(&recorded);
        if service.replicas == Replicas::Global && (nodes.is_some() || recorded.is_host_path()) {
            for node in nodes.into_iter().flatten() {
                found.push(AppVolume { node: Some(*node), ..volume.clone() });
            }
        } else {
            found.push(AppVolume { ownership_keys: [recorded].into(), ..volume });
        }
    }
    found
}

/// Returns the recorded host paths that belong to the host directories which `service` writes, or
/// reads while another service writes them.
fn host_path_keys(record: &AppRecord, service: &ServiceSpec) -> Vec<DataKey> {
    if service.replicas == Replicas::Global {
        return written_host_paths(service).map(DataKey::from).collect();
    }

    let mut keys = Vec::new();
    for mount in &service.mounts {
        let MountSource::HostPath { path } = &mount.source else { continue };
        let owned = binding_owners(record).into_keys().filter(DataKey::is_host_path);
        keys.extend(owned.filter(|key| paths_overlap(&directory_name(record, key), path)));
    }
    keys
}

/// Returns the host directories with an owner that `service` mounts, in whole or in part.
pub fn mounted_host_directories(
    app: &AppName,
    record: &AppRecord,
    service: &ServiceSpec,
) -> Vec<AppVolume> {
    let keys = host_path_keys(record, service);
    if keys.is_empty() {
        return Vec::new();
    }
    let mut volumes = volumes_of(app, record);
    volumes.retain(|volume| keys.iter().any(|key| volume.ownership_keys.contains(key)));
    volumes
}

/// Returns the histories of the volume `name`. A project directory has a history for each written
/// path.
pub fn histories_of<'a>(
    app: &'a AppName,
    record: &'a AppRecord,
    name: &'a str,
) -> impl Iterator<Item = &'a VolumeHistory> {
    let histories = record.data.histories.iter();
    histories
        .filter(move |(key, _)| data_name(app, record, key) == name)
        .map(|(_, history)| history)
}

/// The kind of data in a volume that no app uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum UnusedData {
    /// The current data, with which the next deploy continues.
    Kept,
    /// The files of a former owner.
    Outdated,
}

/// Returns whether the unused volume `name` on `node` has current or outdated data, or `None` if
/// the volume histories do not say. `apps` must include the removed apps.
pub fn classify_unused_volume(apps: &AppRecords, name: &str, node: NodeId) -> Option<UnusedData> {
    let mut found = None;
    for history in apps.iter().flat_map(|(app, record)| histories_of(app, record, name)) {
        if history.owner() == Some(node) {
            return Some(UnusedData::Kept);
        }

        // A former owner that shares its Docker engine with its successor may list the current
        // files.
        let Some(last) = history.last_generation_owned_by(node) else { continue };
        let shared = DataOrigin::SameVolume { parent: last.id() };
        if history.owner().is_some() && history.lineage().all(|later| later.origin != shared) {
            found = Some(UnusedData::Outdated);
        }
    }
    found
}

/// Returns whether the history of `key` is kept when the app is removed, so that the next app of
/// that name must continue with the data.
///
/// `is_empty` says that the owner has reported the volume as empty or missing.
pub fn outlives_app(apps: &AppRecords, app: &AppName, key: &DataKey, is_empty: bool) -> bool {
    let Some(record) = apps.get(app) else { return false };
    let Some(current) = record.volume_generation(key) else { return false };
    if !is_managed(record, key) {
        return false;
    }

    // The history of a shared volume continues with the app that stays.
    let is_shared = |other: &AppVolume| {
        let history = apps[&other.app].data.histories.get(key);
        other.app != *app
            && other.name == key.as_str()
            && history.is_some_and(|history| history.was_ever_owned_by(current.owner))
    };
    if app_volumes(apps).iter().any(is_shared) {
        return false;
    }
    if current.previous_owner.is_some()
        || key.is_host_path()
        || record.data.predates_app_removal(key)
    {
        return true;
    }

    // Users move such volumes themselves, so the next deploy looks for them again.
    let is_unmanaged = |volume: &VolumeSpec| {
        volume.external || volume.driver.is_some() || !volume.driver_options.is_empty()
    };
    if record.volume_declarations(key.as_str()).any(is_unmanaged) {
        return false;
    }

    // A deploy that never became ready may not even have created the volume.
    let mounts_key = |revision: &Revision| {
        record.spec(revision).is_some_and(|spec| {
            let mut keys = spec.services.values().flat_map(|service| data_keys(spec, service));
            keys.any(|mounted| mounted == *key)
        })
    };
    let mut tried = record.failed.keys().chain([&record.intent.desired]).map(Attempt::revision);
    let was_ready = record.last_good.iter().chain(&record.previous_good).any(mounts_key);
    !is_empty || was_ready || !tried.any(mounts_key)
}

/// Returns the member and the name of each volume and written path that an app has or once had.
pub fn app_data_locations(app: &AppName, record: &AppRecord) -> BTreeSet<(NodeId, String)> {
    let global = record.ownership.global_volumes.iter();
    let global = global.flat_map(|(key, nodes)| nodes.iter().map(move |node| (key, node)));
    let data = record.owners.iter().chain(global).filter(|(key, _)| key.can_have_snapshots());
    data.map(|(key, node)| (*node, data_name(app, record, key))).collect()
}

/// Returns an app other than `app` that has data in a volume called `name` on `node`.
///
/// A member has only one volume of each name, so no move or recovery may then bring the volume of
/// `app` there.
pub fn occupying_app<'a>(
    apps: &'a AppRecords,
    app: &AppName,
    name: &str,
    node: NodeId,
) -> Option<&'a AppName> {
    let data = (node, name.to_owned());
    apps.iter()
        .find(|(other, record)| *other != app && app_data_locations(other, record).contains(&data))
        .map(|(other, _)| other)
}

/// Explains that a container cannot use the volume of a process, or the reverse, and how to copy
/// the data.
pub fn driver_change_error(name: &str, wants_docker: bool) -> String {
    let name = quote_for_hint(name);
    let users = if wants_docker { "processes" } else { "containers" };
    let driver = if wants_docker { "docker" } else { "directory" };
    format!(
        "the volume {name} was created for {users}, and would be empty in the other runtime: mount \
         a volume with `name: NEW` instead. To keep the data, first stop the service, and run \
         `raptor volume snapshot {name}` and `raptor volume restore {name} --at latest --as NEW \
         --driver {driver}`; start it again after the deploy"
    )
}

/// Data that a removed app has left on a member, as the record of the member's machine lists it.
struct RemovedAppData<'a> {
    node: NodeId,
    name: &'a String,
    app: &'a AppName,
}

fn left_data(machines: &MachineRecords) -> impl Iterator<Item = RemovedAppData<'_>> {
    machines.values().flat_map(|machine| {
        let left = machine.lifecycle.left_data.iter();
        left.filter_map(move |(name, app)| Some(RemovedAppData { node: machine.node?, name, app }))
    })
}

/// Returns the member and the name of all data that the document lists outside the record of `app`.
pub fn other_apps_and_leftover_data(
    app: &AppName,
    apps: &AppRecords,
    machines: &MachineRecords,
) -> BTreeSet<(NodeId, String)> {
    let others = apps.iter().filter(|(name, _)| *name != app);
    let left = left_data(machines).map(|left| (left.node, left.name.clone()));
    others.flat_map(|(name, record)| app_data_locations(name, record)).chain(left).collect()
}

/// The key in a machine's record whose value names a module, such as `swarm`, that has data on the
/// machine.
pub const MODULE_DATA_KEY: &str = "module_data";

/// Describes the data on each member that has any, as a list for the user such as
/// `shop_db of shop, /srv of blog`.
pub fn describe_data_by_member(
    apps: &AppRecords,
    machines: &MachineRecords,
) -> BTreeMap<NodeId, String> {
    let mut data: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
    for (app, record) in apps {
        for (node, name) in app_data_locations(app, record) {
            data.entry(node).or_default().insert(format!("{name} of {app}"));
        }
    }
    for RemovedAppData { node, name, app } in left_data(machines) {
        data.entry(node).or_default().insert(format!("{name} of {app}"));
    }
    for machine in machines.values() {
        let module = machine.rest.get(MODULE_DATA_KEY).and_then(|module| module.as_str());
        if let Some((node, module)) = machine.node.zip(module) {
            data.entry(node).or_default().insert(format!("volumes of {module}"));
        }
    }

    let list = |names: BTreeSet<String>| names.into_iter().collect::<Vec<_>>().join(", ");
    data.into_iter().map(|(node, names)| (node, list(names))).collect()
}

/// Returns the mount target for the `path` in a `VOLUME` instruction, which may be relative.
pub fn image_volume_target(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
    format!("/{}", parts.join("/"))
}

/// Gives a name to each unnamed volume of a task, so that the volume outlives the task.
///
/// `image_volumes` are the paths in the `VOLUME` lines of the task's image. A one-off task keeps
/// its anonymous volumes, which are deleted together with it.
pub fn name_unnamed_volumes(spec: &mut TaskSpec, record: &AppRecord, image_volumes: &[String]) {
    if spec.id.slot() == 0 {
        return;
    }

    for path in image_volumes {
        let target = image_volume_target(path);
        if spec.service.mounts.iter().all(|mount| mount.target != target) {
            let source = MountSource::Volume { name: String::new(), subpath: None };
            spec.service.mounts.push(Mount {
                target,
                source,
                read_only: false,
                options: Vec::new(),
            });
        }
    }

    // A `pre_start` command works on the volumes of its service.
    let service = &owning_service(spec.id.service());
    let owner = record.spec(&spec.revision).and_then(|app| app.services.get(service));
    let is_global = owner.unwrap_or(&spec.service).replicas == Replicas::Global;
    let app = spec.id.app();
    let slot = if is_global { 0 } else { spec.id.slot() };
    for mount in &mut spec.service.mounts {
        let MountSource::Volume { name, .. } = &mut mount.source else { continue };
        if !name.is_empty() {
            continue;
        }
        let volume =
            UnnamedVolume { service: service.to_owned(), slot, target: mount.target.clone() };
        *name = unnamed_volume_name(spec.cluster, app, record, &volume);
        let named = VolumeSpec { name: Some(name.clone()), ..VolumeSpec::default() };
        spec.volumes.insert(name.clone(), named);
        spec.unnamed_volumes.insert(name.clone(), volume);
    }
}

/// Returns the recorded name of an unnamed volume, or generates a deterministic name if none is
/// recorded.
pub fn unnamed_volume_name(
    cluster: ClusterId,
    app: &AppName,
    record: &AppRecord,
    volume: &UnnamedVolume,
) -> String {
    let recorded = record.ownership.unnamed_volumes.iter().find(|(_, known)| *known == volume);
    if let Some((name, _)) = recorded {
        return name.clone();
    }

    let origin = json!([cluster, record.data.app_removed_at]).to_string();
    generate_name(app, volume, &origin)
}

/// Returns whether `name` has the form of a name that [`generate_name`] gives to an unnamed volume of
/// `service`.
pub(super) fn is_generated_name(name: &str, app: &AppName, service: &ServiceName) -> bool {
    let Some(rest) = name.strip_prefix(&format!("{app}_{service}_")) else { return false };
    let Some((_, digest)) = rest.rsplit_once('_') else { return false };
    rest.starts_with(|letter: char| letter.is_ascii_digit())
        && HEXLOWER.decode(digest.as_bytes()).is_ok_and(|bytes| bytes.len() == NAME_DIGEST_BYTES)
}

/// Generates a volume name such as `shop_db_1_data_5f0c9a3e12bd`. `origin` distinguishes apps of
/// the same name.
fn generate_name(app: &AppName, volume: &UnnamedVolume, origin: &str) -> String {
    let UnnamedVolume { service, slot, target } = volume;
    let last = target.rsplit('/').next().unwrap_or_default();
    let is_plain = |letter: &char| letter.is_ascii_alphanumeric() || "_.-".contains(*letter);
    let readable = format!("{app}_{service}_{slot}_{last}");
    let readable: String = readable.chars().filter(is_plain).take(READABLE_LENGTH_MAX).collect();
    let digest = Sha256::digest(json!([origin, app, service, slot, target]).to_string().as_bytes());
    format!("{readable}_{}", HEXLOWER.encode(&digest[..NAME_DIGEST_BYTES]))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{AppIntent, DataOwnership, Timestamp};

    use super::*;

    #[test]
    fn volumes_are_found_with_their_names_services_and_members() {
        let mount = |name: &str| Mount {
            target: format!("/{name}"),
            source: MountSource::Volume { name: name.to_owned(), subpath: None },
            read_only: false,
            options: Vec::new(),
        };
        let mut spec = AppSpec { name: "shop".into(), ..AppSpec::default() };
        let db = ServiceSpec { mounts: vec![mount("db"), mount("")], ..ServiceSpec::default() };
        spec.services.insert("db".into(), db);
        let web = ServiceSpec { mounts: vec![mount("media")], ..ServiceSpec::default() };
        spec.services.insert("web".into(), web.clone());
        spec.services.insert("worker".into(), web);
        let media =
            VolumeSpec { name: Some("photos".to_owned()), external: true, ..VolumeSpec::default() };
        spec.volumes.insert("media".to_owned(), media);
        let one = key(1).node_id();
        let other = key(2).node_id();
        let record = AppRecord {
            intent: AppIntent {
                desired: "a.2".into(),
                revisions: [("a".into(), spec.to_canonical_json().into())].into(),
                ..AppIntent::default()
            },
            last_good: Some("a".into()),
            owners: [("shop_db".into(), other), ("photos".into(), one)].into(),
            ..AppRecord::default()
        };
        let found = app_volumes(&[("shop".into(), record.into())].into());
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

    fn mount(target: &str, source: MountSource) -> Mount {
        Mount { target: target.to_owned(), source, read_only: false, options: Vec::new() }
    }

    fn task(id: &str, service: &ServiceSpec) -> TaskSpec {
        let cluster = ClusterId::derive(7, &"test".parse().unwrap());
        let spec = json!({"id": id, "cluster": cluster, "revision": "a", "service": service});
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn unnamed_volume_belongs_to_a_slot_of_one_life_of_an_app() {
        let unnamed = MountSource::Volume { name: String::new(), subpath: None };
        let tmpfs = MountSource::Tmpfs { size_bytes: 0, mode: 0 };
        let mounts = vec![mount("/cache", unnamed), mount("/tmp", tmpfs)];
        let service = ServiceSpec { mounts, ..ServiceSpec::default() };
        let names = |id: &str, service: &ServiceSpec, record: &AppRecord| {
            let mut spec = task(id, service);
            name_unnamed_volumes(&mut spec, record, &["/tmp/".to_owned(), "var/db".to_owned()]);
            let mounted = spec.service.mounts.iter().filter_map(Mount::volume);
            let mounted: Vec<String> = mounted.map(str::to_owned).collect();
            assert!(mounted.iter().all(|name| spec.unnamed_volumes.contains_key(name)));
            mounted
        };
        let mut record = AppRecord::default();
        let first = names("shop.db.1.1", &service, &record);
        assert_eq!(first.len(), 2);
        assert!(first[0].starts_with("shop_db_1_cache_") && first[1].starts_with("shop_db_1_db_"));
        assert_eq!(names("shop.db.1.2", &service, &record), first);
        assert_eq!(names("shop.db.pre-start-1.1.1", &service, &record), first);
        assert_ne!(names("shop.db.2.1", &service, &record), first);
        assert!(names("shop.db.0.1", &service, &record).is_empty());
        let global = ServiceSpec { replicas: Replicas::Global, ..service.clone() };
        assert_eq!(names("shop.db.1.1", &global, &record), names("shop.db.2.1", &global, &record));

        record.data.app_removed_at = Some(Timestamp::from_millis(1));
        let taken = UnnamedVolume { service: "db".into(), slot: 1, target: "/var/db".to_owned() };
        record.ownership.unnamed_volumes.insert("98b7c7".to_owned(), taken);
        let later = names("shop.db.1.1", &service, &record);
        assert_ne!(later[0], first[0]);
        assert_eq!(later[1], "98b7c7");
    }

    #[test]
    fn data_includes_paths_and_global_services_but_no_exclusive_service() {
        let [one, two, three] = [1, 2, 3].map(|number| key(number).node_id());
        let path = "./data".to_owned();
        let project = MountSource::Project { path, digest: String::new(), is_written: true };
        let logs = MountSource::Volume { name: "logs".to_owned(), subpath: None };
        let plain = ServiceSpec::default;
        let services = [
            ("db", ServiceSpec { mounts: vec![mount("/data", project)], ..plain() }),
            ("ledger", ServiceSpec { exclusive: true, ..plain() }),
            (
                "agent",
                ServiceSpec {
                    mounts: vec![mount("/logs", logs)],
                    replicas: Replicas::Global,
                    ..plain()
                },
            ),
        ];
        let services = services.map(|(name, service)| (name.into(), service)).into();
        let spec = AppSpec { name: "shop".into(), services, ..AppSpec::default() };
        let ledger = DataKey::ExclusiveService("ledger".to_owned());
        let owners = [("./data".into(), one), ("/srv".into(), one), (ledger, three)];
        let record = AppRecord {
            intent: AppIntent {
                desired: "a".into(),
                revisions: [("a".into(), spec.to_canonical_json().into())].into(),
                ..AppIntent::default()
            },
            ownership: DataOwnership {
                global_volumes: [("shop_logs".into(), [one, two].into())].into(),
                ..DataOwnership::default()
            },
            owners: owners.into(),
            ..AppRecord::default()
        };
        let apps: AppRecords = [("shop".into(), record.into())].into();
        let data = describe_data_by_member(&apps, &MachineRecords::new());
        assert_eq!(data[&one], "/srv of shop, shop.project of shop, shop_logs of shop");
        assert_eq!(data[&two], "shop_logs of shop");
        assert!(!data.contains_key(&three));
        let found = app_volumes(&apps);
        let found: Vec<_> = found
            .iter()
            .map(|volume| {
                (volume.name.as_str(), volume.is_docker_volume, volume.ownership_keys.len())
            })
            .collect();
        assert_eq!(
            found,
            [("shop_logs", true, 0), ("shop_logs", true, 0), ("shop.project", false, 1)]
        );
    }
}
