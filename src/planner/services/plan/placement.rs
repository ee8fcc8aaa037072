//! Chooses the member for a new task.

mod error;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{
    AttemptFailure, DataKey, Labels, MemberAttributes, Name, NodeId, Purpose, Role, ServiceName,
};

use crate::services::desired::owning_service;
use crate::services::plan::view::{
    AppView, DrainState, FetchState, HostResource, ServiceTarget, TaskView,
};
use crate::services::trust::ReportTrust;

pub use error::PlacementError;
use error::{DataPlace, ExcludedMembers, FORMER_MEMBER, SuggestedMove};
use raptor_model::service::is_architecture_compatible;

/// The properties of a member that decide which tasks it can get.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub struct MemberView {
    /// The member's name, which placement rules may refer to.
    pub name: Name,
    /// The member's labels, for placement constraints and for spreading replicas.
    pub labels: Labels,
    /// Whether this is a full member or a worker.
    pub role: Role,
    /// An id that is equal for all members on one host. See
    /// [`crate::host_groups::HostGroups::representative`].
    pub host: NodeId,
    /// Whether a rule has created this member inside another member, for lack of a better compute
    /// type. See [`raptor_model::Lifecycle::stand_in`].
    pub is_stand_in: bool,
    /// Whether the member's own configuration sets `accept.tasks` to false.
    pub rejects_tasks: bool,
    /// Whether the member counts as reachable. This may still be true while it is suspected.
    pub is_alive: bool,
    /// Whether the member has not responded for a moment, and may be dead.
    pub is_suspect: bool,
    /// How far the member's report of its tasks can be trusted.
    pub trust: ReportTrust,
    /// Whether the member's Docker engine hangs, so that it may yet turn out to run containers.
    pub has_hanging_engine: bool,
    /// Whether the member has repeatedly been unreachable in the last few minutes.
    pub is_flapping: bool,
    /// Whether the member's tasks must move to other members.
    pub is_drained: bool,
    /// Whether the member has a Docker engine that responds.
    pub has_docker: bool,
    /// Why the member's Docker engine cannot be used, if the member has said so.
    pub docker_problem: Option<String>,
    /// The member's runtime plug-ins. This is empty until the member has reported.
    pub plugins: BTreeSet<Name>,
    /// Whether the member's disk is full. It keeps its tasks, and gets only those that no other
    /// member can take.
    pub is_disk_full: bool,
    /// The member's architecture as Docker names it, such as `amd64`. This is empty until the
    /// member has reported.
    pub architecture: String,
    /// The member's total memory, or 0 if that is unknown.
    pub memory_bytes: u64,
    /// The memory that the tasks of other apps have reserved on the member.
    pub reserved_bytes: u64,
    /// The number of tasks that other apps run on the member.
    pub tasks: u32,
}

/// The members of the cluster as candidates for tasks, by id.
pub type MemberViews = BTreeMap<NodeId, MemberView>;

impl MemberView {
    /// Returns whether the placement rules allow the service here, and the member has the runtime
    /// and paths it needs.
    pub(super) fn may_run(&self, node: NodeId, target: &ServiceTarget) -> bool {
        (self.has_docker || !target.needs_docker)
            && self.has_plugin_for(target)
            && self.supports_image_architecture(target)
            && !target.members_lacking_paths.contains(&node)
            && self.meets_placement_rules(node, target)
    }

    /// Returns why the member cannot run the containers of a service, as a phrase that follows the
    /// member's name. Returns `None` if it can, or if the service has no containers.
    pub(super) fn lack_of_docker(&self, target: &ServiceTarget) -> Option<String> {
        if self.has_docker || !target.needs_docker {
            return None;
        }
        Some(match &self.docker_problem {
            Some(cause) => format!("has no usable Docker engine: {cause}"),
            None => "has no reachable Docker engine".to_owned(),
        })
    }

    pub(super) fn has_plugin_for(&self, target: &ServiceTarget) -> bool {
        target.plugin.as_ref().is_none_or(|plugin| self.plugins.contains(plugin))
    }

    /// Returns whether the member accepts tasks and matches the placement rules of the service.
    pub(super) fn meets_placement_rules(&self, node: NodeId, target: &ServiceTarget) -> bool {
        let member = MemberAttributes {
            id: node,
            name: self.name.clone(),
            role: self.role,
            labels: self.labels.clone(),
        };
        !self.rejects_tasks && target.placement.allows(&member, &self.architecture)
    }

    /// Returns whether the service's image exists for the member's architecture. An unknown
    /// architecture matches.
    pub(super) fn supports_image_architecture(&self, target: &ServiceTarget) -> bool {
        let own = self.architecture.as_str();
        let wanted = &target.placement.architectures;
        own.is_empty()
            || wanted.is_empty()
            || wanted.iter().any(|image| is_architecture_compatible(own, image))
    }

    /// Returns whether the member would have the memory that a task reserves if nothing else ran
    /// there.
    fn is_large_enough(&self, target: &ServiceTarget) -> bool {
        self.memory_bytes == 0 || target.reserved_memory_bytes <= self.memory_bytes
    }

    pub(super) fn is_schedulable(&self) -> bool {
        self.is_alive && !self.is_drained
    }
}

/// The number of a service's other replicas that would fail together with one replica. Lower is
/// better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ColocatedReplicas {
    pub(super) on_host: usize,
    pub(super) on_member: usize,
}

pub(super) fn are_on_same_host(members: &MemberViews, one: NodeId, other: NodeId) -> bool {
    let host_of = |node| members.get(&node).map_or(node, |member| member.host);
    host_of(one) == host_of(other)
}

/// The number of one app's tasks on a member at which new tasks prefer another member. Below this
/// number, an app's tasks stay together, because they talk to each other.
const NEIGHBOURS_MAX: usize = 20;

/// The members that are still eligible for a task, while the conditions are checked one after the
/// other.
type Candidates<'a> = Vec<(NodeId, &'a MemberView)>;

/// Keeps the candidates that meet a condition. Returns `error` if no candidate is left.
fn retain_or_fail(
    candidates: &mut Candidates<'_>,
    is_met: impl Fn(NodeId, &MemberView) -> bool,
    error: PlacementError,
) -> Result<(), PlacementError> {
    candidates.retain(|(node, member)| is_met(*node, member));
    if candidates.is_empty() { Err(error) } else { Ok(()) }
}

/// Returns the reachable members that could run a service if nothing else ran there.
pub(super) fn able_members<'a>(
    members: &'a MemberViews,
    target: &ServiceTarget,
) -> Result<Candidates<'a>, PlacementError> {
    let mut able: Candidates<'_> = members.iter().map(|(node, member)| (*node, member)).collect();
    retain_or_fail(&mut able, |_, member| member.is_alive, PlacementError::NoReachableMember)?;

    let excluded = if let Some((_, member)) = able.iter().find(|(_, member)| member.rejects_tasks) {
        ExcludedMembers::RejectsTasks(member.name.clone())
    } else if able.iter().any(|(_, member)| !member.role.may(Purpose::RunTasks)) {
        ExcludedMembers::Workers
    } else {
        ExcludedMembers::Nobody
    };
    retain_or_fail(&mut able, |_, member| !member.rejects_tasks, PlacementError::AllRejectTasks)?;

    if target.needs_docker && !able.iter().any(|(_, member)| member.has_docker) {
        let only_member = match able.as_slice() {
            [(_, only)] => Some(only.name.clone()),
            _ => None,
        };
        return Err(PlacementError::NoDocker { only_member });
    }

    let image_architectures = target.placement.architectures.clone();
    retain_or_fail(
        &mut able,
        |_, member| member.supports_image_architecture(target),
        PlacementError::WrongArchitecture { image_architectures },
    )?;
    retain_or_fail(
        &mut able,
        |node, member| member.meets_placement_rules(node, target),
        PlacementError::NotAllowed(excluded.clone()),
    )?;
    retain_or_fail(
        &mut able,
        |_, member| member.has_docker || !target.needs_docker,
        PlacementError::NoDockerWhereAllowed(excluded.clone()),
    )?;
    if let Some(plugin) = &target.plugin {
        retain_or_fail(
            &mut able,
            |_, member| member.plugins.contains(plugin),
            PlacementError::NoPlugin { plugin: plugin.clone(), excluded },
        )?;
    }
    retain_or_fail(
        &mut able,
        |node, _| !target.members_lacking_paths.contains(&node),
        PlacementError::MissingPaths,
    )?;

    let bytes = target.reserved_memory_bytes;
    retain_or_fail(
        &mut able,
        |_, member| member.is_large_enough(target),
        PlacementError::TooLarge { bytes },
    )?;
    Ok(able)
}

/// Returns why no member could run a service, or `None` if one could. This is a faster form of
/// [`able_members`].
pub(super) fn why_no_member_is_able(
    members: &MemberViews,
    target: &ServiceTarget,
) -> Option<PlacementError> {
    let is_able = |(node, member): (&NodeId, &MemberView)| {
        member.is_alive && member.may_run(*node, target) && member.is_large_enough(target)
    };
    if members.iter().any(is_able) {
        return None;
    }
    able_members(members, target).err()
}

/// Returns the member of the first task of `service` that is neither finished nor draining.
pub(super) fn first_active_task_member(view: &AppView, service: &ServiceName) -> Option<NodeId> {
    let mut tasks = view.tasks.iter().filter(|task| task.service == *service && task.is_alive());
    tasks.find(|task| task.traffic == DrainState::Open).map(|task| task.node)
}

/// Returns the member that would run a service if all its current members died.
///
/// Returns `None` if the service is global, is tied to its data or to another service, or fits on
/// no other member.
pub fn fallback_member(
    view: &AppView,
    members: &MemberViews,
    service: &ServiceName,
) -> Option<NodeId> {
    let target = view.service(service)?;
    if target.is_pinned_to_member() || target.is_global || target.network_of.is_some() {
        return None;
    }
    let mut others = members.clone();
    for task in view.tasks.iter().filter(|task| task.service == *service) {
        others.remove(&task.node);
    }
    Placer::new(view, &others).best(service, target, &[]).ok()
}

/// Returns the members that could run `service`, if only its image existed for their architecture.
pub fn members_without_image<'a>(
    view: &AppView,
    members: &'a MemberViews,
    service: &ServiceName,
) -> Vec<&'a MemberView> {
    let Some(target) = view.service(service) else { return Vec::new() };
    let lacking = members.iter().filter(|(node, member)| {
        member.has_docker
            && !member.is_drained
            && !target.members_lacking_paths.contains(node)
            && member.meets_placement_rules(**node, target)
            && !member.supports_image_architecture(target)
    });
    lacking.map(|(_, member)| member).collect()
}

/// Returns the member of each replica of an app, by service and slot.
///
/// A task and its successor count as one replica, so that an update needs no spare capacity. Tasks
/// for which the revision has no slot are about to stop, and do not count.
pub(super) fn replica_members(view: &AppView) -> BTreeMap<(&ServiceName, u32), NodeId> {
    let mut replicas = BTreeMap::new();
    for task in view.tasks.iter().filter(|task| task.is_alive() && task.traffic == DrainState::Open)
    {
        let has_place = |target: &&ServiceTarget| target.is_global || task.slot <= target.replicas;
        let Some(target) = view.service(&task.service).filter(has_place) else { continue };
        let node = replicas.entry((&task.service, task.slot)).or_insert(task.node);
        if task.fingerprint == target.fingerprint {
            *node = task.node;
        }
    }
    replicas
}

/// Chooses the members for the new tasks of one plan, and tracks the capacity that its choices use
/// up.
#[derive(Clone)]
pub(super) struct Placer<'a> {
    view: &'a AppView,
    members: &'a MemberViews,
    /// The member and the service of each task that this plan starts.
    added: Vec<(NodeId, &'a ServiceName)>,
    /// The service and slot of the replicas on each member, including those that this plan adds.
    replicas: BTreeMap<NodeId, Vec<(&'a ServiceName, u32)>>,
    /// For each service, the members that may have one of its replicas. This index saves a scan of
    /// all members.
    hosts: BTreeMap<&'a ServiceName, BTreeSet<NodeId>>,
    /// How many live tasks of the app each member has, including those in `added`.
    task_counts: BTreeMap<NodeId, usize>,
    /// The members that reserve memory and ports for replicas which are about to move, by service
    /// and slot.
    pub(super) reservations: BTreeMap<(&'a ServiceName, u32), NodeId>,
    /// The first changed service for which no member had capacity, with the reason.
    pub(super) shortage: Option<AttemptFailure>,
    /// The members on which this plan creates data.
    pub(super) volumes: BTreeMap<DataKey, NodeId>,
}

impl<'a> Placer<'a> {
    pub(super) fn new(view: &'a AppView, members: &'a MemberViews) -> Self {
        let mut placer = Self {
            view,
            members,
            added: Vec::new(),
            replicas: BTreeMap::new(),
            hosts: BTreeMap::new(),
            task_counts: BTreeMap::new(),
            reservations: BTreeMap::new(),
            shortage: None,
            volumes: BTreeMap::new(),
        };
        for (replica, node) in replica_members(view) {
            placer.add_replica(replica, node);
        }
        for task in view.tasks.iter().filter(|task| task.is_alive()) {
            *placer.task_counts.entry(task.node).or_default() += 1;
        }
        placer
    }

    fn add_replica(&mut self, replica: (&'a ServiceName, u32), node: NodeId) {
        let (service, _) = replica;
        self.hosts.entry(service).or_default().insert(node);
        self.replicas.entry(node).or_default().push(replica);
    }

    /// Chooses the member for a new task in `slot`, and counts the task towards that member's load.
    ///
    /// `replaced` are the old tasks that the new task replaces.
    pub(super) fn place(
        &mut self,
        service: &'a ServiceName,
        slot: u32,
        target: &ServiceTarget,
        replaced: &[&TaskView],
    ) -> Result<NodeId, PlacementError> {
        self.release((service, slot));
        let node = match (&target.network_of, self.member_with_data(service, target, slot)?) {
            (Some(leader), _) => self.place_beside(leader, target, slot)?,
            (None, Some(node)) => node,
            (None, None) => {
                self.best_for_slot(service, Some(slot), target, replaced).inspect_err(|error| {
                    if !self.view.has_identical_settings(service) {
                        self.shortage.get_or_insert_with(|| {
                            AttemptFailure::without_member(service, error.to_string())
                        });
                    }
                })?
            }
        };
        self.assign((service, slot), target, node);
        Ok(node)
    }

    /// Returns the member for a task that shares the network of the service `leader`, which is the
    /// member on which `leader` runs.
    ///
    /// Fails if the task's own data is on another member, because the task would start with an
    /// empty or older volume.
    fn place_beside(
        &self,
        leader: &ServiceName,
        target: &ServiceTarget,
        slot: u32,
    ) -> Result<NodeId, PlacementError> {
        let Some(node) = first_active_task_member(self.view, leader) else {
            return Err(PlacementError::LeaderNotStarted { leader: leader.to_owned() });
        };
        if let Some(member) = self.members.get(&node)
            && self.view.would_pin_stand_in(leader, node, member)
        {
            return Err(PlacementError::LeaderOnStandIn {
                leader: leader.to_owned(),
                member: member.name.clone(),
            });
        }

        for data in target.pinning_resources_of(slot) {
            if !data.is_exclusive_service()
                && let Some(owner) = self.owners(data).into_iter().find(|owner| *owner != node)
            {
                return Err(PlacementError::DataApartFromLeader {
                    data: DataPlace { key: data.clone(), member: self.name_of(owner) },
                    leader: leader.to_owned(),
                    leader_member: self.name_of(node),
                    remedy: Box::new(self.suggested_move(leader, owner)),
                });
            }
        }
        Ok(node)
    }

    fn name_of(&self, node: NodeId) -> String {
        self.members.get(&node).map_or(FORMER_MEMBER, |member| member.name.as_str()).to_owned()
    }

    fn suggested_move(&self, service: &ServiceName, destination: NodeId) -> SuggestedMove {
        let service = format!("{}/{}", self.view.name, owning_service(service));
        SuggestedMove { service, destination: self.name_of(destination) }
    }

    /// Returns the member that [`Self::place`] would choose for the next task in a slot, without
    /// recording the choice.
    ///
    /// Returns `None` for a global service, or if no member has capacity before other tasks have
    /// stopped.
    pub(super) fn predict(&self, service: &'a ServiceName, slot: u32) -> Option<NodeId> {
        let target = self.view.service(service).filter(|target| !target.is_global)?;
        let replaced: Vec<&TaskView> = self
            .view
            .tasks
            .iter()
            .filter(|task| task.service == *service && task.slot == slot)
            .collect();
        self.clone().place(service, slot, target, &replaced).ok()
    }

    /// Reserves memory and ports on `node` for a replica that is about to move there.
    pub(super) fn reserve(&mut self, replica: (&'a ServiceName, u32), node: NodeId) {
        self.release(replica);
        self.add_replica(replica, node);
        self.reservations.insert(replica, node);
    }

    /// Frees the capacity that a replica occupies or has reserved, before the replica gets a new
    /// task.
    fn release(&mut self, replica: (&'a ServiceName, u32)) {
        self.reservations.remove(&replica);
        for replicas in self.replicas.values_mut() {
            replicas.retain(|other| *other != replica);
        }
    }

    /// Records that a new task of `replica` starts on `node`, and that its data is created there.
    pub(super) fn assign(
        &mut self,
        replica: (&'a ServiceName, u32),
        target: &ServiceTarget,
        node: NodeId,
    ) {
        let (service, _) = replica;
        self.added.push((node, service));
        *self.task_counts.entry(node).or_default() += 1;
        if self.replicas.get(&node).is_none_or(|replicas| !replicas.contains(&replica)) {
            self.add_replica(replica, node);
        }

        // A global service has separate data on each member, so its data has no single owner.
        if target.is_global {
            return;
        }
        for key in &target.binds {
            if self.view.volumes.get(key) != Some(&node) {
                self.volumes.insert(key.clone(), node);
            }
        }
    }

    /// Returns the members that have `resource`, or get it in this plan.
    ///
    /// If the resource has no recorded owner itself, the owners of its parent and child directories
    /// count.
    fn owners(&self, key: &DataKey) -> Vec<NodeId> {
        if let Some(node) = self.view.volumes.get(key) {
            return vec![*node];
        }
        let known = self.view.volumes.iter().chain(&self.volumes);
        known.filter(|(other, _)| other.overlaps(key)).map(|(_, node)| *node).collect()
    }

    /// Returns the member on which `service` must create its data, because related data is already
    /// there.
    ///
    /// Data is related if one service mounts both, or if it belongs to a service that uses the
    /// network of `service`.
    fn place_of_related_data(
        &self,
        service: &ServiceName,
        target: &ServiceTarget,
    ) -> Option<NodeId> {
        let services = self.view.revisions.get(self.view.target_revision())?;
        let mut related: BTreeSet<&DataKey> = target.binds.iter().collect();
        if !self.view.moves.contains_key(service) {
            let followers =
                services.values().filter(|other| other.network_of.as_deref() == Some(service));
            related.extend(followers.flat_map(|follower| &follower.binds));
        }

        let mut others: Vec<&ServiceTarget> =
            services.values().filter(|other| !other.is_global).collect();
        while let Some(index) = others.iter().position(|other| {
            other.binds.iter().any(|resource| related.iter().any(|known| known.overlaps(resource)))
        }) {
            related.extend(&others.swap_remove(index).binds);
        }
        related.iter().find_map(|resource| self.owners(resource).first().copied())
    }

    /// Returns the member to which `replica` should move from `from`, if that would spread the
    /// service more evenly.
    pub(super) fn rebalance_destination(
        &self,
        replica: (&'a ServiceName, u32),
        target: &ServiceTarget,
        from: NodeId,
    ) -> Option<NodeId> {
        let (service, _) = replica;
        let mut without = self.clone();
        without.release(replica);

        let best = without.best(service, target, &[]).ok()?;
        if without.crowding(best, service) < without.crowding(from, service) {
            Some(best)
        } else {
            None
        }
    }

    /// Returns the member that has the data of a slot, or `None` if there is no data yet.
    ///
    /// Fails if that member is unavailable, or if the data is on several members.
    pub(super) fn member_with_data(
        &self,
        service: &ServiceName,
        target: &ServiceTarget,
        slot: u32,
    ) -> Result<Option<NodeId>, PlacementError> {
        let mut place: Option<(NodeId, DataKey)> = None;
        // Unavailable data is the better explanation, because it has a remedy.
        let mut data: Vec<&DataKey> = target.pinning_resources_of(slot).collect();
        data.sort_by_key(|key| key.is_exclusive_service());
        let locations = data
            .into_iter()
            .flat_map(|data| self.owners(data).into_iter().map(move |node| (data, node)));
        for (resource, node) in locations {
            let key = resource.clone();
            let member = self.members.get(&node);
            if !member.is_some_and(|member| member.is_alive) {
                let owner = member.map(|member| member.name.clone());
                return Err(match (resource, owner) {
                    // The member of the exclusive service was evicted, and has stopped the task.
                    (DataKey::ExclusiveService(_), None) => continue,
                    (DataKey::ExclusiveService(_), Some(owner)) => {
                        PlacementError::MayStillRun { owner }
                    }
                    (_, owner) => PlacementError::DataUnavailable { key, owner },
                });
            }

            if let Some((other, other_key)) = place.as_ref().filter(|(other, _)| *other != node) {
                // A deploy fails for this reason, and a move then takes only the data of the last
                // good revision along. The destination is therefore the member with the added data.
                let good = self.view.last_good_service(service);
                let is_movable = good.is_some_and(|good| {
                    good.pinning_resources_of(slot).any(|data| data == resource)
                });
                let destination = if is_movable { *other } else { node };
                return Err(PlacementError::DataApart {
                    first: DataPlace { key: other_key.clone(), member: self.name_of(*other) },
                    second: DataPlace { key, member: self.name_of(node) },
                    remedy: Box::new(self.suggested_move(service, destination)),
                });
            }
            place = Some((node, key));
        }
        Ok(place.map(|(node, _)| node))
    }

    /// Returns the best member for a new task of `service`, without recording the choice.
    pub(super) fn best(
        &self,
        service: &ServiceName,
        target: &ServiceTarget,
        replaced: &[&TaskView],
    ) -> Result<NodeId, PlacementError> {
        self.best_for_slot(service, None, target, replaced)
    }

    fn best_for_slot(
        &self,
        service: &ServiceName,
        slot: Option<u32>,
        target: &ServiceTarget,
        replaced: &[&TaskView],
    ) -> Result<NodeId, PlacementError> {
        let mut fit = able_members(self.members, target)?;
        retain_or_fail(
            &mut fit,
            |node, member| !self.view.would_pin_stand_in(service, node, member),
            PlacementError::OnlyStandIns,
        )?;
        retain_or_fail(&mut fit, |_, member| !member.is_drained, PlacementError::AllDrained)?;

        let bytes = target.reserved_memory_bytes;
        retain_or_fail(
            &mut fit,
            |node, member| self.has_free_memory(node, member, target),
            PlacementError::NoFreeMemory { bytes },
        )?;
        retain_or_fail(
            &mut fit,
            |node, _| self.is_port_free(node, target, replaced),
            PlacementError::PortInUse,
        )?;

        let max_per_member = target.placement.max_per_member;
        retain_or_fail(
            &mut fit,
            |node, _| max_per_member == 0 || self.replica_count(node, service) < max_per_member,
            PlacementError::ReplicaLimit { max_per_member },
        )?;

        // Compose's containers stop before a task starts on their member, but not before a task
        // starts elsewhere.
        let preferred = self.view.takeover.or_else(|| self.place_of_related_data(service, target));
        let rank = |(node, member): &(NodeId, &MemberView)| {
            (
                preferred != Some(*node),
                member.is_suspect,
                self.rank(*node, member, service, slot, target, replaced),
            )
        };
        let best = fit.iter().min_by_key(|candidate| rank(candidate)).map(|(node, _)| *node);
        best.ok_or(PlacementError::NoReachableMember)
    }

    fn has_free_memory(&self, node: NodeId, member: &MemberView, target: &ServiceTarget) -> bool {
        if target.reserved_memory_bytes == 0 || member.memory_bytes == 0 {
            return true;
        }
        let own = self.services_on(node).map(|service| self.view.reserved_bytes(service));
        let reserved = own.fold(member.reserved_bytes, u64::saturating_add);
        target.reserved_memory_bytes <= member.memory_bytes.saturating_sub(reserved)
    }

    /// Returns the service name of each replica on `node`.
    fn services_on(&self, node: NodeId) -> impl Iterator<Item = &'a ServiceName> {
        self.replicas.get(&node).into_iter().flatten().map(|(service, _)| *service)
    }

    fn is_port_free(&self, node: NodeId, target: &ServiceTarget, replaced: &[&TaskView]) -> bool {
        let ports: BTreeSet<&HostResource> = target
            .holds
            .iter()
            .filter(|resource| matches!(resource, HostResource::Port(_)))
            .collect();
        if ports.is_empty() {
            return true;
        }
        for task in self.view.tasks.iter().filter(|task| task.node == node && task.is_alive()) {
            // The task that is replaced frees its ports first.
            let is_replaced = replaced.iter().any(|old| old.id == task.id);
            if !is_replaced && task.holds.iter().any(|held| ports.contains(held)) {
                return false;
            }
        }

        let reserved = self.reservations.iter().map(|((service, _), other)| (*other, *service));
        let mut future = self.added.iter().copied().chain(reserved);
        !future.any(|(other, service)| other == node && self.uses_port(service, &ports))
    }

    fn uses_port(&self, service: &ServiceName, ports: &BTreeSet<&HostResource>) -> bool {
        let target = self.view.service(service);
        target.is_some_and(|target| target.holds.iter().any(|resource| ports.contains(resource)))
    }

    fn replica_count(&self, node: NodeId, service: &ServiceName) -> u32 {
        u32::try_from(self.services_on(node).filter(|other| *other == service).count())
            .unwrap_or(u32::MAX)
    }

    fn crowding(&self, node: NodeId, service: &ServiceName) -> ColocatedReplicas {
        let hosts = self.hosts.get(service).into_iter().flatten();
        let same = hosts.filter(|other| are_on_same_host(self.members, node, **other));
        ColocatedReplicas {
            on_host: same.map(|other| self.replica_count(*other, service) as usize).sum(),
            on_member: self.replica_count(node, service) as usize,
        }
    }

    /// Returns a sort key for `member` as the place of a new task. The lowest key wins.
    ///
    /// The main criteria, in order, prefer:
    /// 1. the destination of a `service move`;
    /// 2. a member with free disk space, on which the replaced task has not failed;
    /// 3. a member that has fetched the image for this slot;
    /// 4. the member of the replaced task;
    /// 5. the zone, then the host, then the member with the fewest tasks of the service;
    /// 6. a member that is not a stand-in;
    /// 7. a member with other tasks of the app;
    /// 8. the member with the least load.
    fn rank(
        &self,
        node: NodeId,
        member: &MemberView,
        service: &ServiceName,
        slot: Option<u32>,
        target: &ServiceTarget,
        replaced: &[&TaskView],
    ) -> impl Ord + use<> {
        let is_same_place = replaced.iter().any(|task| task.node == node && !task.is_failing());
        let has_failed = replaced.iter().any(|task| task.node == node && task.is_failing());
        let zones: Vec<u32> = target
            .placement
            .spread
            .iter()
            .map(|label| {
                let zone = member.labels.get(label);
                let same = self.members.iter().filter(|(_, other)| other.labels.get(label) == zone);
                same.map(|(other, _)| self.replica_count(*other, service)).sum()
            })
            .collect();
        let neighbours = self.task_counts.get(&node).copied().unwrap_or(0);
        let has_directory =
            target.binds.iter().any(|key| key.is_host_path() || key.is_project_path());
        let is_home = self.view.home == Some(node);
        let is_destination = self.view.moves.get(service) == Some(&node);
        let fetch = slot.and_then(|slot| self.view.fetch_state(service, slot, node));
        let has_fetched = fetch == Some(&FetchState::Done);
        let is_fetching = matches!(fetch, Some(FetchState::Running { .. }));
        // This ranks below `is_same_place`, so that an update with a bad image fails at once.
        let cannot_fetch = matches!(fetch, Some(FetchState::Failed { .. }));
        let load = (member.reserved_bytes, member.tasks);
        (
            (!is_destination, member.is_disk_full, has_failed),
            (!has_fetched, !is_fetching, !is_same_place, has_directory && !is_home, cannot_fetch),
            zones,
            self.crowding(node, service),
            member.is_stand_in,
            (neighbours / NEIGHBOURS_MAX, Reverse(neighbours)),
            (load, !is_home, node),
        )
    }
}

#[cfg(test)]
pub(super) mod testing {
    use raptor_model::identity::testing::key;

    use super::*;

    /// Returns the id of the member with this number in [`members`], counting from 1.
    pub(in crate::services) fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    pub(in crate::services) fn members(count: u64) -> MemberViews {
        let member = |number: u64| MemberView {
            name: format!("m{number}").parse().unwrap(),
            labels: Labels::new(),
            host: node(number),
            is_stand_in: false,
            is_alive: true,
            is_suspect: false,
            trust: ReportTrust::Current,
            has_hanging_engine: false,
            is_flapping: false,
            is_drained: false,
            has_docker: true,
            docker_problem: None,
            plugins: [].into(),
            is_disk_full: false,
            role: Role::Full,
            rejects_tasks: false,
            architecture: "amd64".to_owned(),
            memory_bytes: 8_000_000_000,
            reserved_bytes: 0,
            tasks: 0,
        };
        (1..=count).map(|number| (node(number), member(number))).collect()
    }
}

#[cfg(test)]
mod tests;
