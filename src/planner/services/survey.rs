//! Finds out before a deploy which of the app's data the members already have, and decides what
//! follows from that.
//!
//! The data of an unreachable member is unknown. Such a member is never treated as having no data.

mod continuity;
mod host;
mod places;
mod renaming;
mod takeover;
mod writers;

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::display::format_bytes;
use raptor_model::host_directory::is_named_like_socket;
use raptor_model::manifest::{ProjectPath, project_paths};
use raptor_model::service::{Mount, MountSource, Replicas, Runtime, paths_overlap};
use raptor_model::{
    AppName, AppRecord, AppRecords, AppSpec, DataKey, HostPathRecord, Labels, MemberAttributes,
    Name, NodeId, Purpose, Role, ServiceName, ServiceSpec, Takeover, UnnamedVolume,
};
use serde::{Deserialize, Serialize};

use crate::services::desired::{mounted_data, written_ownership_keys};
use crate::services::failover::configured_failover_ms;

pub use continuity::missing_data_after_rollback;
pub use host::{HostFirewall, PortBinding};
pub use renaming::{FormerApp, FormerVolume, volumes_under_former_name};
pub use takeover::{TakeoverError, find_takeover, mount_existing_data};
pub use writers::{SharedWrites, shared_writes_after_scaling, shared_writes_of_revision};

/// The request that every member gets before a deploy, as the body of `POST /v1/survey`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// The name of the app to deploy.
    pub app: AppName,
    /// The volumes and paths to look for, by their keys in
    /// [`raptor_model::AppRecord::owners`].
    pub data: BTreeMap<String, DataKind>,
    /// Whether a decision depends on the responses. If not, the deploy does not wait for a slow
    /// member.
    pub is_needed: bool,
    /// Whether the members must inspect the volumes and containers of their Docker engines.
    pub asks_engines: bool,
    /// The identity of the deploy's project directory, made of the boot id, the device and the
    /// inode.
    pub directory_id: Option<String>,
    /// The SHA-256 hash of the deploy's first Compose file.
    pub file_digest: Option<String>,
    /// The project directories in which the members look for writes of services. See
    /// [`Inventory::written_directories`].
    pub compared_paths: BTreeSet<String>,
    /// The entries of `data` whose size the plan needs.
    pub measured: BTreeSet<String>,
}

/// The kind of storage behind a mount, which tells a member where to look for the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataKind {
    /// A named volume of a container, which the Docker engine keeps.
    DockerVolume,
    /// A named volume of a process, which is a directory that raptor manages.
    DirectoryVolume,
    /// An absolute path on the member.
    HostPath,
    /// A path in the project directory that a service writes.
    ProjectPath,
}

impl DataKind {
    fn is_volume(self) -> bool {
        matches!(self, Self::DockerVolume | Self::DirectoryVolume)
    }
}

/// A member, together with its response to a [`Survey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInventory {
    /// The id of the member.
    pub node: NodeId,
    /// The member's name, for messages and placement rules.
    pub name: Name,
    /// The member's labels, for placement rules.
    pub labels: Labels,
    /// Whether this is a full member or a worker, whose response is not always trusted.
    #[serde(default)]
    pub role: Role,
    /// Whether the cluster considers the member reachable, even if it has not responded to the
    /// survey in time.
    pub is_alive: bool,
    /// The member's response, or `None` if it has not responded.
    pub inventory: Option<Inventory>,
}

/// One member's response to a [`Survey`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// An id of the member's host. It is equal for members that share their files and their Docker
    /// engine.
    pub computer: String,
    /// Whether the member has inspected its Docker engine.
    pub engine: EngineState,
    /// The reason why the member's engine cannot run tasks, with the remedy, or `None` if it has no
    /// such problem.
    pub unsupported_engine: Option<String>,
    /// The kinds of firewall rules on the host. The member reads them only if there are `projects`
    /// to take over.
    pub firewall: HostFirewall,
    /// The member's architecture as Docker names it, or `None` if it has no Docker engine.
    pub docker_architecture: Option<String>,
    /// The data on the member, by ownership key. It covers the requested data and all written
    /// project paths.
    pub found: BTreeMap<String, FoundContents>,
    /// Those of [`Survey::compared_paths`] in which a service has added, changed or deleted a file.
    /// The value is the [`raptor_model::manifest::subtree_digest`] of the files that deploys have
    /// put there.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub written_directories: BTreeMap<String, String>,
    /// The volumes in [`Self::found`] that Docker Compose has created.
    pub compose_volumes: BTreeSet<String>,
    /// The volumes in [`Self::found`] that somebody has deleted and created again since an app used
    /// them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_volumes: BTreeSet<String>,
    /// The running containers that write some of the requested data, and are not tasks of this
    /// cluster.
    pub writers: Vec<Container>,
    /// The Compose projects with the app's name or project directory, and any project that the app
    /// took over before.
    pub projects: Vec<ComposeProject>,
    /// True while Compose's containers are stopped for a takeover that is neither accepted nor
    /// undone.
    pub is_taking_over: bool,
    /// The sizes of those of [`Survey::measured`] that the member has.
    pub sizes: BTreeMap<String, DataSize>,
    /// The host paths in [`Self::found`] that are on a network file system, or are sockets or devices.
    pub foreign_paths: BTreeSet<String>,
    /// The bytes that snapshots may still use on the member, or `None` if that is unknown.
    pub snapshot_space: Option<u64>,
    /// The bytes that unpacked copies of volumes may still use, or `None` if that is unknown.
    pub volume_space: Option<u64>,
}

/// The size of a volume or path, as far as a member could measure it in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSize {
    /// The total size of the files that were counted.
    pub bytes: u64,
    /// Whether some files were not counted.
    pub is_lower_bound: bool,
}

impl std::fmt::Display for DataSize {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bound = if self.is_lower_bound { "at least " } else { "" };
        write!(formatter, "{bound}{}", format_bytes(self.bytes))
    }
}

/// The outcome of a member's attempt to inspect its Docker engine for a survey.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineState {
    /// The survey did not ask about the engine.
    #[default]
    NotAsked,
    /// The engine has responded, so the inventory includes its volumes and containers.
    Answered,
    /// The member has no engine, and therefore no Docker volumes.
    NotInstalled,
    /// The engine or its member did not respond, so it may have any volume.
    Unknown,
}

/// The contents of a volume or path that exists on a member. `Data` is greater than `Empty`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FoundContents {
    /// The volume or directory exists, but has no files.
    Empty,
    /// The volume or path has data, or cannot be inspected.
    Data,
}

/// A Docker Compose project on a member, which a deploy may take over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeProject {
    /// The name of the project in Compose.
    pub name: String,
    /// The project directory on the member.
    pub directory: String,
    /// Whether `directory` is the very directory from which the user deploys. See
    /// [`Survey::directory_id`].
    pub is_same_directory: bool,
    /// Whether the project's Compose file has the same content as the deploy's. See
    /// [`Survey::file_digest`].
    pub has_same_file: bool,
    /// Whether an earlier deploy of this app has taken over the project.
    pub was_taken_over: bool,
    /// The project's running and stopped containers, except those of `docker compose run`.
    pub containers: Vec<Container>,
    /// The ports that these containers publish. `None` if the project has no containers.
    #[serde(default)]
    pub ports: Option<BTreeSet<PortBinding>>,
}

/// A container on a member that is not a task of this cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The container's id in the Docker engine.
    pub id: String,
    /// The container's name, for messages.
    pub name: String,
    /// The reference of the image from which the container was created.
    pub image: String,
    /// Whether the container runs now, as opposed to being stopped.
    pub is_running: bool,
    /// The container's Compose service, or an empty string if Compose did not create it.
    pub service: ServiceName,
    /// The replica number that Compose gave the container, or 0 if Compose did not create it.
    pub number: u32,
    /// The volumes and host paths that the container mounts.
    pub mounts: Vec<ContainerMount>,
}

/// A volume or host path that a [`Container`] mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMount {
    /// The name of a volume, or an absolute path on the host.
    pub source: String,
    /// The path inside the container.
    pub target: String,
    /// Whether the mount is writable.
    pub is_written: bool,
}

impl Container {
    /// Returns whether the container is running and can write the volume or absolute path `key`.
    ///
    /// A mount of all of `/`, as some tools have, does not count.
    pub fn writes(&self, key: &str) -> bool {
        let writes_key = |mount: &ContainerMount| {
            mount.is_written && mount.source != "/" && paths_overlap(&mount.source, key)
        };
        self.is_running && key != "/" && self.mounts.iter().any(writes_key)
    }
}

impl Survey {
    /// Creates the survey for a deploy of `spec`.
    ///
    /// The caller adds `directory_id` and `file_digest`, by which members recognise a Compose
    /// project to take over.
    pub fn new(spec: &AppSpec, record: &AppRecord) -> Self {
        let mut data_uses = data_uses(spec, record);
        let good = record.last_good.as_ref().and_then(|good| record.spec(good));
        // The standby then needs space for all data, and not only for new data.
        let begins_failover = configured_failover_ms(spec).is_some()
            && good.and_then(configured_failover_ms).is_none();
        let is_measured =
            |data_use: &DataUse<'_>| data_use.is_written && (data_use.is_new || begins_failover);
        data_uses.retain(|_, data_use| {
            data_use.is_new || data_use.kind == DataKind::HostPath || is_measured(data_use)
        });
        let measured = data_uses.iter().filter(|(_, data_use)| is_measured(data_use));
        let measured: BTreeSet<String> = measured.map(|(key, _)| key.to_string()).collect();

        let has_containers = spec.services.values().any(is_container);
        let is_needed = data_uses.values().any(|data_use| data_use.is_new)
            || !measured.is_empty()
            || (has_containers && record.last_good.is_none());
        let reads_new_path = read_paths(spec).any(|(_, new)| {
            good.into_iter().flat_map(read_paths).all(|(_, old)| old.path != new.path)
        });

        Self {
            app: spec.name.clone(),
            data: data_uses
                .into_iter()
                .map(|(key, data_use)| (key.into(), data_use.kind))
                .collect(),
            is_needed: is_needed || reads_new_path,
            asks_engines: is_needed && has_containers,
            measured,
            ..Self::default()
        }
    }
}

impl MemberInventory {
    fn found(&self, key: &DataKey) -> Option<FoundContents> {
        self.inventory.as_ref()?.found.get(key.as_str()).copied()
    }

    fn has_replaced(&self, key: &DataKey) -> bool {
        self.inventory
            .as_ref()
            .is_some_and(|inventory| inventory.replaced_volumes.contains(key.as_str()))
    }

    /// Returns whether it is unknown if the member has data of this kind, because it or its engine
    /// did not respond.
    fn is_silent(&self, kind: DataKind) -> bool {
        match kind {
            DataKind::DockerVolume => self.engine() == EngineState::Unknown,
            _ => self.inventory.is_none(),
        }
    }

    fn engine(&self) -> EngineState {
        self.inventory.as_ref().map_or(EngineState::Unknown, |inventory| inventory.engine)
    }

    fn projects(&self) -> &[ComposeProject] {
        self.inventory.as_ref().map_or(&[][..], |inventory| &inventory.projects)
    }

    fn shares_host(&self, other: &Self) -> bool {
        let both = self.inventory.as_ref().zip(other.inventory.as_ref());
        both.is_some_and(|(own, other)| own.computer == other.computer)
    }

    pub(super) fn attributes(&self) -> MemberAttributes {
        MemberAttributes {
            id: self.node,
            name: self.name.clone(),
            role: self.role,
            labels: self.labels.clone(),
        }
    }

    /// Returns whether the member's response may influence the deploy of `spec`.
    ///
    /// A worker counts only if the placement rules allow it. It could otherwise claim to have the
    /// data of any app, and so get that app's tasks.
    pub fn is_trusted_for(&self, spec: &AppSpec) -> bool {
        let member = self.attributes();
        self.role.may_with_grant(Purpose::ReportTasksAndData, || {
            spec.services.values().any(|service| service.placement.allows(&member, ""))
        })
    }

    /// Returns whether the placement rules and the member's engine allow `service`. Any
    /// architecture is assumed to fit.
    fn may_run(&self, service: &ServiceSpec) -> bool {
        service.placement.allows(&self.attributes(), "")
            && (self.engine() != EngineState::NotInstalled || !is_container(service))
    }
}

/// The inputs from which [`plan_data`] decides where the data of a deploy is.
pub struct DataPlanInput<'a> {
    /// The revision to deploy.
    pub spec: &'a AppSpec,
    /// The app's record. For a new app, it has only the data that an earlier app of the same name
    /// has left.
    pub record: &'a AppRecord,
    /// All apps, including removed apps.
    pub apps: &'a AppRecords,
    /// The members and names of the data outside this app's record. See
    /// [`crate::services::volumes::other_apps_and_leftover_data`].
    pub other_data: &'a BTreeSet<(NodeId, String)>,
    /// The members with their responses. Of several members on one host, the first is chosen for
    /// that host's data.
    pub members: &'a [MemberInventory],
    /// The takeover that this deploy begins or continues, as [`find_takeover`] returns it.
    pub takeover: Option<&'a Takeover>,
    /// The absolute paths that replace project paths after a takeover, as [`mount_existing_data`]
    /// returns them.
    pub in_place: &'a BTreeSet<String>,
    /// The project directory on the user's machine.
    pub directory: &'a str,
}

impl DataPlanInput<'_> {
    fn pending_takeover(&self) -> Option<&Takeover> {
        if self.record.last_good.is_none() { self.takeover } else { None }
    }
}

/// The entries about data that a deploy adds to the app's record, and the messages that it shows to
/// the user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataPlan {
    /// The owners of existing volumes and paths, by their keys.
    pub volumes: BTreeMap<DataKey, NodeId>,
    /// The anonymous volumes that the app continues with, by volume name. They come from Compose's
    /// containers, or `service rm` has kept them.
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    /// For each absolute path that the app mounts, which members lack it and whether it may be
    /// created.
    pub host_paths: BTreeMap<String, HostPathRecord>,
    /// The takeover for which this deploy stops Compose's containers, if any.
    pub takeover: Option<Takeover>,
    /// The lines of the printed plan that describe which data the app uses or creates.
    pub findings: Vec<String>,
    /// An action that the user must confirm although it gives up nothing, such as
    /// `take over the Compose project shop on web-1`.
    pub question: Option<String>,
    /// The actions that separate a service from existing data, such as
    /// `start without the data in shop_db`.
    pub missing_data: Vec<String>,
    /// The action that may open ports which a firewall protects now, if there is one.
    pub firewall_bypass: Option<String>,
    /// The app of which this new app seems to be a renamed copy that starts with empty data.
    pub former_app: Option<FormerApp>,
    /// The services whose replicas begin to write to the same existing data.
    pub shared_writes: Vec<SharedWrites>,
    /// Messages about risks that do not prevent the deploy.
    pub warnings: Vec<String>,
    /// The reasons to reject the deploy. The deploy may only proceed if there are none.
    pub refusals: Vec<String>,
}

impl DataPlan {
    /// Applies the plan's entries to `record`, as the deploy will write them to the document.
    pub fn add_to(&self, record: &mut AppRecord) {
        record.owners.extend(self.volumes.clone());
        record
            .ownership
            .unnamed_volumes
            .retain(|_, old| self.unnamed_volumes.values().all(|new| *new != *old));
        record.ownership.unnamed_volumes.extend(self.unnamed_volumes.clone());
        record.ownership.host_paths.extend(self.host_paths.clone());
        record.intent.takeover = self.takeover.clone().or(record.intent.takeover.take());
    }
}

/// Decides which member's data each volume and path of a deploy uses, and rejects deploys that
/// would endanger data.
pub fn plan_data(input: &DataPlanInput<'_>) -> DataPlan {
    let mut data_uses = data_uses(input.spec, input.record);
    add_read_project_paths(input, &mut data_uses);

    let mut plan = DataPlan::default();
    let taken =
        input.pending_takeover().and_then(|pending| takeover::plan(input, pending, &mut plan));
    if input.record.last_good.is_none() {
        takeover::check_projects_with_same_name(input, taken, &data_uses, &mut plan);
    }
    continuity::reuse_unnamed_volumes(input, &mut plan);
    continuity::check(input, &data_uses, &mut plan);

    // Existing data is placed first, because it decides the member for everything that is mounted
    // together with it.
    let mut data_uses: Vec<(&DataKey, &DataUse<'_>)> = data_uses.iter().collect();
    data_uses.sort_by_key(|(key, data_use)| {
        (
            input.members.iter().all(|member| member.found(key) != Some(FoundContents::Data)),
            data_use.kind,
        )
    });
    for (key, data_use) in data_uses {
        places::plan_data_owner(input, key, data_use, taken, &mut plan);
    }
    host::check_engines(input, &mut plan);
    for path in
        input.spec.copy_policies.keys().filter(|key| DataKey::from(key.as_str()).is_project_path())
    {
        plan.refusals.push(format!(
            "{path} cannot have its own `x-raptor`, because all relative paths are in one volume: \
             use `x-raptor.volumes` at the top of the file"
        ));
    }
    plan.former_app = renaming::find_former_app(input);
    plan.shared_writes = writers::shared_writes_after_deploy(input.record, input.spec);
    plan
}

/// Returns the ownership keys of the volumes and paths that the tasks of `service` write, including
/// unnamed volumes.
pub fn written_data_keys(
    spec: &AppSpec,
    record: &AppRecord,
    service: &ServiceName,
) -> Vec<DataKey> {
    let Some(own) = spec.services.get(service) else { return Vec::new() };
    let unnamed =
        record.ownership.unnamed_volumes.iter().filter(|(_, volume)| volume.service == *service);
    written_ownership_keys(spec, own)
        .into_iter()
        .chain(unnamed.map(|(name, _)| DataKey::Volume(name.clone())))
        .collect()
}

/// A volume or path that the app mounts, and how its services use it.
struct DataUse<'a> {
    kind: DataKind,
    services: Vec<&'a ServiceSpec>,
    /// The services that must run on the single member which has this data.
    pinned: Vec<&'a ServiceSpec>,
    is_written: bool,
    /// Whether raptor must not create the data, as with an external volume, a socket or a device.
    must_exist: bool,
    /// Whether the last good revision does not mount the data, or only reads what is now written.
    is_new: bool,
}

type DataUses<'a> = BTreeMap<DataKey, DataUse<'a>>;

/// Returns the volumes and paths that `spec` mounts, and marks those that are new since the last
/// good revision.
fn data_uses<'a>(spec: &'a AppSpec, record: &AppRecord) -> DataUses<'a> {
    let good = record.last_good.as_ref().and_then(|good| record.spec(good));
    let old = good.map_or_default(mounted);
    let mut data_uses = mounted(spec);
    for (key, data_use) in &mut data_uses {
        data_use.is_new = old.get(key).is_none_or(|old| data_use.is_written && !old.is_written);
    }
    data_uses
}

/// Returns the read-only mounts from the project directory, each with its service.
fn read_paths(spec: &AppSpec) -> impl Iterator<Item = (&ServiceSpec, ProjectPath<'_>)> {
    spec.services.values().flat_map(|service| {
        project_paths(service).filter(|mount| mount.read_only).map(move |mount| (service, mount))
    })
}

/// Adds to `data_uses` the project paths that were written before, and that services only read now.
///
/// The key is the path that was written. A parent directory as the key would make all its other
/// files count as written.
fn add_read_project_paths<'a>(input: &DataPlanInput<'a>, data_uses: &mut DataUses<'a>) {
    let spec = input.spec;
    let recorded = &input.record.owners;
    let inventories = input.members.iter().flat_map(|member| &member.inventory);
    let found = inventories.flat_map(|inventory| inventory.found.keys());
    let mut keys: Vec<DataKey> =
        found.map(|text| text.as_str().into()).filter(DataKey::is_project_path).collect();

    // An unreachable member may have a path that other services of the Compose file write.
    for (_, mount) in read_paths(spec).filter(|(_, mount)| mount.is_written) {
        let is_known = keys
            .iter()
            .chain(data_uses.keys())
            .chain(recorded.keys())
            .any(|key| paths_overlap(key.as_str(), mount.path));
        if !is_known {
            keys.push(DataKey::ProjectPath(mount.path.to_owned()));
        }
    }

    for key in keys.into_iter().filter(|key| !recorded.contains_key(key)) {
        let readers = read_paths(spec).filter(|(_, mount)| paths_overlap(mount.path, key.as_str()));
        let pinned: Vec<&ServiceSpec> = readers.map(|(service, _)| service).collect();
        if !pinned.is_empty() {
            data_uses.entry(key).or_insert(DataUse {
                kind: DataKind::ProjectPath,
                services: pinned.clone(),
                pinned,
                is_written: false,
                must_exist: false,
                is_new: true,
            });
        }
    }
}

/// Returns the volumes and paths that `spec` mounts, all marked as new.
fn mounted(spec: &AppSpec) -> DataUses<'_> {
    let mut data_uses = DataUses::new();
    for service in spec.services.values() {
        for mount in &service.mounts {
            let Some((key, kind)) = data_of(spec, service, mount) else { continue };
            let volume = mount.volume().and_then(|name| spec.volumes.get(name));
            let must_exist = volume.is_some_and(|volume| volume.external)
                || mount.options.iter().any(|option| option == "nocreate")
                || (kind == DataKind::HostPath && is_socket_or_device(key.as_str()));
            let data_use = data_uses.entry(key).or_insert_with(|| DataUse {
                kind,
                services: Vec::new(),
                pinned: Vec::new(),
                is_written: false,
                must_exist: false,
                is_new: true,
            });
            let is_written = mount.is_local_data();
            data_use.services.push(service);
            if service.replicas != Replicas::Global && (is_written || kind != DataKind::HostPath) {
                data_use.pinned.push(service);
            }
            data_use.is_written |= is_written;
            data_use.must_exist |= must_exist;
        }
    }
    data_uses
}

/// Returns the ownership key and the kind of the data behind `mount`, or `None` if it has no data
/// on a member.
fn data_of(spec: &AppSpec, service: &ServiceSpec, mount: &Mount) -> Option<(DataKey, DataKind)> {
    let kind = match mount.source {
        MountSource::HostPath { .. } => DataKind::HostPath,
        MountSource::Project { .. } if mount.read_only => return None,
        MountSource::Project { .. } => DataKind::ProjectPath,
        _ if is_container(service) => DataKind::DockerVolume,
        _ => DataKind::DirectoryVolume,
    };
    Some((mounted_data(spec, mount)?, kind))
}

fn is_container(service: &ServiceSpec) -> bool {
    service.runtime != Runtime::Process
}

/// Returns whether `path` looks like a socket or a kernel file.
///
/// Creating a directory at such a path would keep the real file from appearing.
fn is_socket_or_device(path: &str) -> bool {
    let is_of_kernel = ["/dev/", "/proc/", "/sys/"].iter().any(|prefix| path.starts_with(prefix));
    (is_of_kernel && !path.starts_with("/dev/shm/")) || is_named_like_socket(path)
}

/// Returns the first of the `members` on each host.
fn one_per_host<'a>(
    members: impl IntoIterator<Item = &'a MemberInventory>,
) -> Vec<&'a MemberInventory> {
    let mut distinct: Vec<&MemberInventory> = Vec::new();
    for member in members {
        if !distinct.iter().any(|other| other.shares_host(member)) {
            distinct.push(member);
        }
    }
    distinct
}

fn names(members: &[&MemberInventory]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
