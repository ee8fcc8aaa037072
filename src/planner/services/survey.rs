//! The survey before a deploy: which of the app's data the members have already, and what follows from it.
//!
//! A member that does not answer is unknown. It never counts as one that has nothing.

mod continuity;
mod host;
mod places;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::manifest::{ProjectPath, project_paths};
use raptor_model::service::{Mount, MountSource, Replicas, Runtime, paths_overlap};
use raptor_model::{
    AppRecord, AppRecords, AppSpec, HostPathRecord, Labels, MemberAttributes, Name, NodeId, Role,
    ServiceSpec, Takeover, UnnamedVolume,
};
use serde::{Deserialize, Serialize};

use crate::services::desired::{mounted_data, written_keys};

pub use host::{HostFirewall, PortBinding};
pub use takeover::{TakeoverError, find_takeover, use_in_place};

/// `POST /v1/survey`: what every member is asked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    pub app: String,
    /// By their keys in [`raptor_model::DataOwnership::volumes`].
    pub data: BTreeMap<String, DataKind>,
    /// Whether a decision depends on the answers. Otherwise a slow member is not waited for.
    pub is_needed: bool,
    /// Whether to look at the volumes and containers of the Docker engines.
    pub asks_engines: bool,
    /// The identity of the deploy's folder: boot id, device and inode.
    pub folder_id: Option<String>,
    /// The SHA-256 of its first Compose file.
    pub file_digest: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataKind {
    DockerVolume,
    FolderVolume,
    HostPath,
    /// A written path of the project folder.
    ProjectPath,
}

impl DataKind {
    fn is_volume(self) -> bool {
        matches!(self, Self::DockerVolume | Self::FolderVolume)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInventory {
    pub node: NodeId,
    pub name: Name,
    pub labels: Labels,
    #[serde(default)]
    pub role: Role,
    pub is_alive: bool,
    /// None if it does not answer.
    pub inventory: Option<Inventory>,
}

/// One member's answer to a [`Survey`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The same for members that share their files and their engine.
    pub computer: String,
    pub engine: EngineState,
    /// Why its engine cannot run tasks, with the remedy.
    pub unsupported_engine: Option<String>,
    /// Only read if there are `projects` to take over.
    pub firewall: HostFirewall,
    /// Its processor, as Docker names it; none without Docker.
    pub docker_architecture: Option<String>,
    /// The data that is there: what was asked for, and all project paths that services have written.
    pub found: BTreeMap<String, Found>,
    /// Of that, the volumes that Compose has made.
    pub compose_volumes: BTreeSet<String>,
    /// The volumes in [`Self::found`] that somebody has deleted and created again since an app used them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_volumes: BTreeSet<String>,
    /// The running containers that write some of it, and are no tasks of this cluster.
    pub writers: Vec<Container>,
    /// Those with the app's name or the deploy's folder, and the one that it has taken over before.
    pub projects: Vec<ComposeProject>,
    /// True while Compose's containers are stopped for a takeover that is neither accepted nor undone.
    pub is_taking_over: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineState {
    #[default]
    NotAsked,
    Answered,
    NotInstalled,
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Found {
    Empty,
    /// Also what cannot be looked into.
    Data,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeProject {
    pub name: String,
    pub folder: String,
    pub is_same_folder: bool,
    pub has_same_file: bool,
    pub was_taken_over: bool,
    /// Running or stopped; without those of `docker compose run`.
    pub containers: Vec<Container>,
    /// The ports that these containers publish. `None` if the project has no containers.
    #[serde(default)]
    pub ports: Option<BTreeSet<PortBinding>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub image: String,
    pub is_running: bool,
    /// Compose's service and number; empty and 0 for other containers.
    pub service: String,
    pub number: u32,
    pub mounts: Vec<ContainerMount>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMount {
    /// The name of a volume, or an absolute path.
    pub source: String,
    pub target: String,
    pub is_written: bool,
}

impl Container {
    /// Whether it runs and can write this volume or absolute path. Tools that mount all of `/` do not count.
    pub fn writes(&self, key: &str) -> bool {
        let is_it = |mount: &ContainerMount| {
            mount.is_written && mount.source != "/" && paths_overlap(&mount.source, key)
        };
        self.is_running && key != "/" && self.mounts.iter().any(is_it)
    }
}

impl Survey {
    /// The questions before `spec` is deployed. It has no evidence for a takeover yet.
    pub fn new(spec: &AppSpec, record: &AppRecord) -> Self {
        let mut claims = claims(spec, record);
        claims.retain(|_, claim| claim.is_new || claim.kind == DataKind::HostPath);
        let has_containers = spec.services.values().any(is_container);
        let is_needed = claims.values().any(|claim| claim.is_new)
            || (has_containers && record.observed.last_good.is_none());
        let good = record.observed.last_good.as_ref().and_then(|good| record.spec(good));
        let reads_new_path = read_paths(spec).any(|(_, new)| {
            good.into_iter().flat_map(read_paths).all(|(_, old)| old.path != new.path)
        });
        Self {
            app: spec.name.clone(),
            data: claims.into_iter().map(|(key, claim)| (key, claim.kind)).collect(),
            is_needed: is_needed || reads_new_path,
            asks_engines: is_needed && has_containers,
            ..Self::default()
        }
    }
}

impl MemberInventory {
    fn found(&self, key: &str) -> Option<Found> {
        self.inventory.as_ref()?.found.get(key).copied()
    }

    fn has_replaced(&self, key: &str) -> bool {
        self.inventory.as_ref().is_some_and(|inventory| inventory.replaced_volumes.contains(key))
    }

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

    fn shares_computer(&self, other: &Self) -> bool {
        let both = self.inventory.as_ref().zip(other.inventory.as_ref());
        both.is_some_and(|(one, other)| one.computer == other.computer)
    }

    pub(super) fn attributes(&self) -> MemberAttributes {
        let (name, labels) = (self.name.clone(), self.labels.clone());
        MemberAttributes { id: self.node, name, role: self.role, labels }
    }

    /// Whether its answer counts for `spec`. A worker could claim to have the data of any app, and so get
    /// the app.
    pub fn has_say(&self, spec: &AppSpec) -> bool {
        let member = self.attributes();
        !self.role.is_worker() || spec.services.values().any(|it| it.placement.allows(&member, ""))
    }

    /// Its processor is not known here, and is taken to fit.
    fn may_run(&self, service: &ServiceSpec) -> bool {
        service.placement.allows(&self.attributes(), "")
            && (self.engine() != EngineState::NotInstalled || !is_container(service))
    }
}

/// What a deploy knows.
pub struct Situation<'a> {
    pub spec: &'a AppSpec,
    /// For a new app, only the data that an earlier app of the same name has left.
    pub record: &'a AppRecord,
    /// All apps, including removed apps.
    pub apps: &'a AppRecords,
    /// The result of [`crate::services::volumes::other_data`].
    pub other_data: &'a BTreeSet<(NodeId, String)>,
    /// Of several that share a computer, the first is chosen.
    pub members: &'a [MemberInventory],
    pub takeover: Option<&'a Takeover>,
    /// The result of [`use_in_place`].
    pub in_place: &'a BTreeSet<String>,
    /// The project's folder on the person's computer.
    pub folder: &'a str,
}

impl Situation<'_> {
    fn pending_takeover(&self) -> Option<&Takeover> {
        self.takeover.filter(|_| self.record.observed.last_good.is_none())
    }
}

/// The entries for the app's record, and what the person must know.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataPlan {
    pub volumes: BTreeMap<String, NodeId>,
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    pub host_paths: BTreeMap<String, HostPathRecord>,
    /// Set if this deploy stops Compose's containers.
    pub takeover: Option<Takeover>,
    /// What the app finds and uses, as lines of the plan.
    pub findings: Vec<String>,
    /// What needs an explicit yes.
    pub question: Option<String>,
    pub warnings: Vec<String>,
    pub refusals: Vec<String>,
}

impl DataPlan {
    /// Makes `record` what it is after the deploy has written its entries.
    pub fn add_to(&self, record: &mut AppRecord) {
        record.ownership.volumes.extend(self.volumes.clone());
        record
            .ownership
            .unnamed_volumes
            .retain(|_, old| self.unnamed_volumes.values().all(|new| *new != *old));
        record.ownership.unnamed_volumes.extend(self.unnamed_volumes.clone());
        record.ownership.host_paths.extend(self.host_paths.clone());
        record.intent.takeover = self.takeover.clone().or(record.intent.takeover.take());
    }
}

pub fn plan_data(situation: &Situation<'_>) -> DataPlan {
    let (mut claims, mut plan) = (claims(situation.spec, situation.record), DataPlan::default());
    claim_read_data(situation, &mut claims);
    let taken =
        situation.pending_takeover().and_then(|it| takeover::plan(situation, it, &mut plan));
    if situation.record.observed.last_good.is_none() {
        takeover::check_namesakes(situation, taken, &claims, &mut plan);
    }
    continuity::check(situation, &claims, &mut plan);

    // The first decides the member for those that are mounted with it.
    let mut claims: Vec<(&String, &Claim<'_>)> = claims.iter().collect();
    claims.sort_by_key(|(key, claim)| {
        (situation.members.iter().all(|member| member.found(key) != Some(Found::Data)), claim.kind)
    });
    for (key, claim) in claims {
        places::plan(situation, (key.as_str(), claim), taken, &mut plan);
    }
    host::check_engines(situation, &mut plan);
    plan
}

/// The volumes and absolute paths that the tasks of a service write.
pub fn written_data(spec: &AppSpec, record: &AppRecord, service: &str) -> Vec<String> {
    let Some(own) = spec.services.get(service) else { return Vec::new() };
    let unnamed =
        record.ownership.unnamed_volumes.iter().filter(|(_, volume)| volume.service == service);
    written_keys(spec, own).into_iter().chain(unnamed.map(|(name, _)| name.clone())).collect()
}

/// A volume or path that services mount.
struct Claim<'a> {
    kind: DataKind,
    services: Vec<&'a ServiceSpec>,
    /// The services that must run on the one member which has it.
    pinned: Vec<&'a ServiceSpec>,
    is_written: bool,
    /// An external volume, or a path that nobody may create.
    must_exist: bool,
    /// True unless the last good revision uses it in the same way.
    is_new: bool,
}

type Claims<'a> = BTreeMap<String, Claim<'a>>;

fn claims<'a>(spec: &'a AppSpec, record: &AppRecord) -> Claims<'a> {
    let good = record.observed.last_good.as_ref().and_then(|good| record.spec(good));
    let (old, mut claims) = (good.map(mounted).unwrap_or_default(), mounted(spec));
    for (key, claim) in &mut claims {
        claim.is_new = old.get(key).is_none_or(|old| claim.is_written && !old.is_written);
    }
    claims
}

/// The read-only mounts of the project folder.
fn read_paths(spec: &AppSpec) -> impl Iterator<Item = (&ServiceSpec, ProjectPath<'_>)> {
    spec.services.values().flat_map(|service| {
        project_paths(service).filter(|it| it.read_only).map(move |mount| (service, mount))
    })
}

/// Adds the written project paths that are only read now. The key is the path that was written: a folder
/// above it would make all else in that folder written, too.
fn claim_read_data<'a>(situation: &Situation<'a>, claims: &mut Claims<'a>) {
    let (spec, recorded) = (situation.spec, &situation.record.ownership.volumes);
    let found =
        situation.members.iter().flat_map(|it| &it.inventory).flat_map(|it| it.found.keys());
    let mut keys: Vec<String> = found.filter(|key| key.starts_with('.')).cloned().collect();
    // A member that does not answer may have what the file's other services write.
    for (_, mount) in read_paths(spec).filter(|(_, mount)| mount.is_written) {
        if !keys
            .iter()
            .chain(claims.keys())
            .chain(recorded.keys())
            .any(|it| paths_overlap(it, mount.path))
        {
            keys.push(mount.path.to_owned());
        }
    }
    for key in keys.into_iter().filter(|key| !recorded.contains_key(key)) {
        let readers = read_paths(spec).filter(|(_, mount)| paths_overlap(mount.path, &key));
        let pinned: Vec<&ServiceSpec> = readers.map(|(service, _)| service).collect();
        if !pinned.is_empty() {
            claims.entry(key).or_insert(Claim {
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

fn mounted(spec: &AppSpec) -> Claims<'_> {
    let mut claims = Claims::new();
    for service in spec.services.values() {
        for mount in &service.mounts {
            let Some((key, kind)) = data_of(spec, service, mount) else { continue };
            let volume = mount.volume().and_then(|name| spec.volumes.get(name));
            let must_exist = volume.is_some_and(|volume| volume.external)
                || mount.options.iter().any(|option| option == "nocreate")
                || (kind == DataKind::HostPath && is_socket_or_device(&key));
            let claim = claims.entry(key).or_insert_with(|| Claim {
                kind,
                services: Vec::new(),
                pinned: Vec::new(),
                is_written: false,
                must_exist: false,
                is_new: true,
            });
            let is_written = mount.is_local_data();
            claim.services.push(service);
            if service.replicas != Replicas::Global && (is_written || kind != DataKind::HostPath) {
                claim.pinned.push(service);
            }
            claim.is_written |= is_written;
            claim.must_exist |= must_exist;
        }
    }
    claims
}

fn data_of(spec: &AppSpec, service: &ServiceSpec, mount: &Mount) -> Option<(String, DataKind)> {
    let kind = match mount.source {
        MountSource::HostPath { .. } => DataKind::HostPath,
        MountSource::Project { .. } if mount.read_only => return None,
        MountSource::Project { .. } => DataKind::ProjectPath,
        _ if is_container(service) => DataKind::DockerVolume,
        _ => DataKind::FolderVolume,
    };
    Some((mounted_data(spec, mount)?.key(), kind))
}

fn is_container(service: &ServiceSpec) -> bool {
    service.runtime != Runtime::Process
}

/// A folder in its place would keep the real one from appearing.
fn is_socket_or_device(path: &str) -> bool {
    let is_of_kernel = ["/dev/", "/proc/", "/sys/"].iter().any(|prefix| path.starts_with(prefix));
    (is_of_kernel && !path.starts_with("/dev/shm/"))
        || matches!(path.rsplit(['.', '_']).next(), Some("sock" | "socket"))
}

/// The first member of each computer.
fn one_per_computer<'a>(
    members: impl IntoIterator<Item = &'a MemberInventory>,
) -> Vec<&'a MemberInventory> {
    let mut distinct: Vec<&MemberInventory> = Vec::new();
    for member in members {
        if !distinct.iter().any(|other| other.shares_computer(member)) {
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
