//! Finds out where the machines of a rule can come from, and which members can create them.
//!
//! Scaling and the forecasts both use [`RankedSources`], so raptor promises only what it would do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::pool::{POOL_COMPUTE_TYPE, SpareHosts, SpareState};
use raptor_model::time::backoff;
use raptor_model::{
    MachineCapabilities, MachineCapability, NodeId, Purpose, RequestId, Role, ScalingRule,
    Selectable, Tombstone,
};
use serde::{Deserialize, Serialize};

use crate::machines::fleet::assign::choose_staying;
use crate::machines::fleet::plan::PlanBuilder;
use crate::machines::fleet::succession::Equipment;
use crate::machines::fleet::view::{FleetView, MachinePhase};
use crate::services::plan::ZONE_LABEL;

/// After this many failures, a rule moves on to its next compute type.
const FAILURES_MAX: usize = 3;

/// How long a failed creation counts against a compute type or pool host.
const FAILURES_COUNT_FOR: Duration = Duration::from_secs(1_800);

/// The delay before the first retry of a failed compute type or pool host.
const BACK_OFF_MIN: Duration = Duration::from_secs(2);
/// The longest delay between two retries of a failed compute type or pool host.
const BACK_OFF_MAX: Duration = Duration::from_secs(300);

/// For this long after a pool host has failed, no rule tries to wake an unreachable pool host that
/// is likely to fail too.
///
/// Waking a host takes minutes to fail. Without this pause, two dead hosts would take turns for
/// ever, and the rule would never get to its next compute type.
const WAKE_PAUSE: Duration = Duration::from_secs(120);

const LOCAL: &str = "local";

/// The built-in server type with Docker. A stand-in gets it if its rule allows privileged
/// containers, and the default server type would not let it run containers.
const DOCKER_SERVER_TYPE: &str = "docker";
/// The built-in server type without Docker. A stand-in gets it if it cannot run the default server
/// type, and its rule allows no privileged containers.
pub(super) const PLAIN_SERVER_TYPE: &str = "headless";

/// The parts of the configuration that decide where machines can come from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceSettings {
    /// The compute types whose machines run inside the member that creates them.
    pub guest_kinds: BTreeMap<String, GuestKind>,
    /// The system features that each server type's modules need, by the name of the server type.
    pub server_needs: BTreeMap<String, MachineCapabilities>,
    /// For each compute type, the server types that its machines cannot be set up as.
    pub unsupported: BTreeMap<String, BTreeSet<String>>,
    /// The pool hosts that rules may use, by name.
    pub spare_hosts: SpareHosts,
}

/// The kind of a machine that runs inside another member's machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestKind {
    /// A container, created by the `docker` driver.
    Container,
    /// A virtual machine, created by the `vagrant` driver.
    VirtualMachine,
}

impl GuestKind {
    /// Returns the kind of machine that `driver` creates, or `None` if its machines do not run
    /// inside a member.
    pub fn of_driver(driver: &str) -> Option<Self> {
        match driver {
            "docker" => Some(Self::Container),
            "vagrant" => Some(Self::VirtualMachine),
            _ => None,
        }
    }

    /// Returns the estimated memory use of an idle guest. A container runs an agent, sshd and
    /// perhaps a Docker engine.
    fn memory_bytes(self) -> u64 {
        match self {
            Self::Container => 200_000_000,
            Self::VirtualMachine => 1_100_000_000,
        }
    }
}

/// The resources that a member has for creating machines. Each member publishes this beside its
/// compute types.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineHostingCapacity {
    /// The total memory that the machines inside this member may use.
    pub guest_memory_bytes: u64,
    /// Whether some of the member's drivers have not responded yet.
    pub is_checking_drivers: bool,
    /// The compute types whose containers must not be privileged on this member, because its owner
    /// has not agreed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unprivileged_types: BTreeSet<String>,
    /// The state of each unused pool host, by name.
    pub spare_hosts: BTreeMap<String, SpareState>,
}

/// A compute type that a rule can use now.
#[derive(Debug, Clone)]
pub(super) struct Source<'v> {
    pub(super) compute_type: &'v str,
    pub(super) server_type: &'v str,
    /// Whether the machines get a Docker engine in addition to their server type.
    pub(super) needs_engine: bool,
    pub(super) is_stand_in: bool,
    /// Whether the rule prefers machines of this compute type to stand-ins, and so replaces its
    /// stand-ins with them.
    pub(super) replaces_stand_ins: bool,
    pub(super) backends: Vec<Backend<'v>>,
}

/// One cloud account, Docker engine, hypervisor or pool host.
#[derive(Debug, Clone)]
pub(super) struct Backend<'v> {
    pub(super) scope: &'v str,
    pub(super) spare_host: Option<&'v str>,
    /// The members that can create a machine on this backend. This is never empty.
    pub(super) creators: Vec<NodeId>,
    /// The number of additional machines that fit. `usize::MAX` means no known limit.
    pub(super) free_slots: usize,
}

/// The place where one machine is created, and the member that creates it.
pub(super) struct Slot<'v> {
    pub(super) creator: NodeId,
    pub(super) scope: &'v str,
    pub(super) spare_host: Option<&'v str>,
}

impl<'v> Source<'v> {
    pub(super) fn free_slots(&self) -> usize {
        self.backends.iter().map(|backend| backend.free_slots).fold(0, usize::saturating_add)
    }

    /// Returns this source, limited to the members that can create a machine with `equipment`.
    /// Returns `None` if there is no free capacity for such a machine.
    fn equipped(
        &self,
        view: &FleetView,
        rule: &ScalingRule,
        equipment: Equipment<'v>,
    ) -> Option<Self> {
        let compute_type = self.compute_type;
        let server_type = equipment.server_type.unwrap_or(self.server_type);
        let needs = view.sources.server_needs.get(server_type)?;
        if !is_usable(view, rule, compute_type, server_type)
            || (self.is_stand_in && !fits_stand_in(needs, rule))
        {
            return None;
        }

        let brings_engine = needs.contains(&MachineCapability::Nesting);
        let lacks_engine = equipment.has_engine && !brings_engine;
        // Machines that are never provisioned use the engine of the member that creates them.
        let can_install = is_supported(view, compute_type, DOCKER_SERVER_TYPE);
        let needs_engine = lacks_engine && can_install;
        if needs_engine && self.is_stand_in && !rule.allows_privileged() {
            return None;
        }

        let mut source = Self { server_type, needs_engine, ..self.clone() };
        if lacks_engine && !can_install {
            retain_creators(&mut source.backends, |node| view.members[node].has_engine);
        }
        if brings_engine || needs_engine {
            retain_consenting(&mut source.backends, view, rule, compute_type);
        }
        if source.free_slots() > 0 { Some(source) } else { None }
    }

    /// Reserves capacity for one machine, and returns where it is created and by which member.
    /// Returns `None` if no capacity is left. The member is chosen by hashing `subject`, preferably
    /// among those for which `stays` is true.
    pub(super) fn take_slot(
        &mut self,
        subject: &str,
        stays: impl Fn(&NodeId) -> bool,
    ) -> Option<Slot<'v>> {
        self.backends.retain(|backend| backend.free_slots > 0);

        // Pool hosts are sorted, and the best one is first.
        let candidates =
            if self.compute_type == POOL_COMPUTE_TYPE { 1 } else { self.backends.len() };
        let backends = self.backends.iter().take(candidates);
        let creators: Vec<NodeId> =
            backends.flat_map(|backend| &backend.creators).copied().collect();
        let creator = choose_staying(subject, &creators, None, stays)?;

        let backend =
            self.backends.iter_mut().find(|backend| backend.creators.contains(&creator))?;
        backend.free_slots -= 1;
        Some(Slot { creator, scope: backend.scope, spare_host: backend.spare_host })
    }
}

/// The reason why an otherwise usable compute type cannot provide a machine now.
pub(super) enum Obstacle<'v> {
    BackOff {
        compute_type: &'v str,
        left: Duration,
    },
    /// Too many machines whose creation failed still exist. These are their names.
    FailedMachines(Vec<String>),
    /// The machines would be privileged containers, and nobody has agreed to that.
    NoConsent,
}

/// The sources of one rule, best first.
pub(super) struct RankedSources<'v> {
    pub(super) sources: Vec<Source<'v>>,
    pub(super) obstacle: Option<Obstacle<'v>>,
}

impl<'v> RankedSources<'v> {
    /// Finds the compute types from which `rule` can get machines. Capacity that the plan in
    /// `builder` has already reserved does not count.
    pub(super) fn of(builder: &PlanBuilder<'v>, name: &str, rule: &'v ScalingRule) -> Self {
        let view = builder.view;
        let mut supply = Self { sources: Vec::new(), obstacle: None };
        let mut replaces_stand_ins = true;

        for (rank, compute_type) in
            rule.candidate_compute_types(&view.default_compute_type).into_iter().enumerate()
        {
            let is_stand_in = rank > 0 && view.sources.guest_kinds.contains_key(compute_type);
            replaces_stand_ins &= !is_stand_in;

            let Some(server_type) = server_type(view, rule, is_stand_in) else { continue };
            if !is_usable(view, rule, compute_type, server_type) {
                continue;
            }

            let mut backends = if compute_type == POOL_COMPUTE_TYPE {
                spare_hosts(builder, rule)
            } else {
                driver_scopes(builder, rule, compute_type, is_stand_in)
            };
            if backends.is_empty() {
                continue;
            }

            let needs = view.sources.server_needs.get(server_type);
            if needs.is_some_and(|needs| needs.contains(&MachineCapability::Nesting)) {
                retain_consenting(&mut backends, view, rule, compute_type);
                if backends.is_empty() {
                    supply.obstacle = Some(Obstacle::NoConsent);
                    continue;
                }
            }

            // Each pool host has a backoff of its own, and costs nothing after a failure.
            if compute_type != POOL_COMPUTE_TYPE {
                // A machine that may have data is kept. Without this limit, a failing rule would
                // rent more and more.
                let failed = failed_machines(view, name, compute_type);
                if failed.len() >= FAILURES_MAX {
                    supply.obstacle = Some(Obstacle::FailedMachines(failed));
                    continue;
                }

                let failures = CreationFailures::of(view, compute_type, |_, tombstone| {
                    tombstone.rule.as_deref() == Some(name)
                });
                if !failures.retry_in.is_zero() {
                    supply.obstacle =
                        Some(Obstacle::BackOff { compute_type, left: failures.retry_in });
                    if failures.count < FAILURES_MAX {
                        break;
                    }
                    continue;
                }
            }

            supply.sources.push(Source {
                compute_type,
                server_type,
                needs_engine: false,
                is_stand_in,
                replaces_stand_ins,
                backends,
            });
        }
        supply
    }

    /// Returns the best source for a machine with `equipment`. If no real machine can have all of
    /// it, the best source provides as much as it can, because the rule still needs a member.
    pub(super) fn best_for(
        &self,
        view: &FleetView,
        rule: &ScalingRule,
        equipment: Equipment<'v>,
    ) -> Option<Source<'v>> {
        let available = || self.sources.iter().filter(|source| source.free_slots() > 0);
        let best = available().next()?;

        let mut real = available().filter(|source| !source.is_stand_in);
        let complete = if best.is_stand_in {
            None
        } else {
            real.find_map(|source| source.equipped(view, rule, equipment))
        };
        let partial = || {
            let mut parts = equipment.with_fallbacks().into_iter();
            parts.find_map(|part| best.equipped(view, rule, part))
        };
        Some(complete.or_else(partial).unwrap_or_else(|| best.clone()))
    }
}

/// Returns whether `compute_type` can provide a machine of `server_type` that counts for `rule`.
fn is_usable(view: &FleetView, rule: &ScalingRule, compute_type: &str, server_type: &str) -> bool {
    is_supported(view, compute_type, server_type)
        && rule.counts(&CandidateMachine { rule, compute_type, server_type })
}

fn is_supported(view: &FleetView, compute_type: &str, server_type: &str) -> bool {
    view.sources.unsupported.get(compute_type).is_none_or(|types| !types.contains(server_type))
}

/// Returns whether a stand-in of `rule` can have modules with these `needs`.
fn fits_stand_in(needs: &MachineCapabilities, rule: &ScalingRule) -> bool {
    !needs.contains(&MachineCapability::Init)
        && !needs.contains(&MachineCapability::Kernel)
        && (!needs.contains(&MachineCapability::Nesting) || rule.allows_privileged())
}

/// Keeps the creators that may create machines of `compute_type` which run containers themselves.
fn retain_consenting(
    backends: &mut Vec<Backend<'_>>,
    view: &FleetView,
    rule: &ScalingRule,
    compute_type: &str,
) {
    if !rule.allows_privileged() {
        retain_creators(backends, |node| {
            !view.members[node].capacity.unprivileged_types.contains(compute_type)
        });
    }
}

fn retain_creators(backends: &mut Vec<Backend<'_>>, is_able: impl Fn(&NodeId) -> bool) {
    backends.retain_mut(|backend| {
        backend.creators.retain(&is_able);
        !backend.creators.is_empty()
    });
}

/// A machine that a rule could request. A selector such as `compute_type!=docker` may exclude it.
struct CandidateMachine<'a> {
    rule: &'a ScalingRule,
    compute_type: &'a str,
    server_type: &'a str,
}

impl Selectable for CandidateMachine<'_> {
    fn attribute(&self, key: &str) -> Option<String> {
        match key {
            "compute_type" => Some(self.compute_type.to_owned()),
            "server_type" => Some(self.server_type.to_owned()),
            label => self.rule.required_labels().remove(label),
        }
    }

    fn role(&self) -> Role {
        self.rule.role
    }
}

/// Returns the server type for a new machine of `rule`, or `None` if a stand-in cannot have the
/// server type that the rule selects.
///
/// Vagrant may choose its Docker provider, so every stand-in is treated as a container.
fn server_type<'v>(
    view: &'v FleetView,
    rule: &'v ScalingRule,
    is_stand_in: bool,
) -> Option<&'v str> {
    let wanted = rule.server_type().unwrap_or(&view.default_server_type);
    if !is_stand_in {
        return Some(wanted);
    }

    let needs = view.sources.server_needs.get(wanted)?;
    let runs_containers = needs.contains(&MachineCapability::Nesting);
    let fits = fits_stand_in(needs, rule);

    if rule.server_type().is_some() {
        fits.then_some(wanted)
    } else if rule.allows_privileged() && !(fits && runs_containers) {
        Some(DOCKER_SERVER_TYPE)
    } else if fits {
        Some(wanted)
    } else {
        Some(PLAIN_SERVER_TYPE)
    }
}

/// Returns one backend for each scope in which a member can use `compute_type`.
fn driver_scopes<'v>(
    builder: &PlanBuilder<'v>,
    rule: &ScalingRule,
    compute_type: &'v str,
    is_stand_in: bool,
) -> Vec<Backend<'v>> {
    let view = builder.view;
    let guest_kind = view.sources.guest_kinds.get(compute_type);
    let uses_local = rule.compute_types.is_empty() && view.default_compute_type == LOCAL;
    let zone = rule.select.required_value(ZONE_LABEL);

    let mut backends = BTreeMap::new();
    for node in view.members_with_driver(compute_type, None) {
        let member = &view.members[&node];
        let Some(scope) = member.scope(compute_type) else { continue };
        // A guest would keep the stand-in around it from being removed.
        if guest_kind.is_some() && view.is_stand_in(member) {
            continue;
        }

        let mut free_slots = usize::MAX;
        if is_stand_in && let Some(kind) = guest_kind {
            let is_in_zone =
                zone.is_none() || member.labels.get(ZONE_LABEL).map(String::as_str) == zone;
            // Another process replaces a `local` member. A stand-in would only burden the same
            // host.
            let has_local = uses_local && member.scope(LOCAL).is_some();
            if has_local || !is_in_zone || !builder.stays(&node) {
                continue;
            }
            let slots = free_guest_memory(builder, node) / kind.memory_bytes();
            free_slots = usize::try_from(slots).unwrap_or(usize::MAX);
        }

        let backend = Backend { scope, spare_host: None, creators: Vec::new(), free_slots };
        backends.entry(scope).or_insert(backend).creators.push(node);
    }
    backends.into_values().collect()
}

/// Returns how many bytes of memory `host` has left for guests, after the existing and the planned
/// ones.
fn free_guest_memory(builder: &PlanBuilder<'_>, host: NodeId) -> u64 {
    let view = builder.view;
    let member = &view.members[&host];
    let memory_of = |compute_type: &str, scope: &str| {
        let kind = view.sources.guest_kinds.get(compute_type)?;
        if member.scope(compute_type) == Some(scope) { Some(kind.memory_bytes()) } else { None }
    };

    let existing = builder
        .inventory
        .iter()
        .filter(|machine| machine.phase != MachinePhase::Dead)
        .filter_map(|machine| machine.record)
        .filter_map(|record| {
            memory_of(&record.compute_type, record.lifecycle.driver_scope.as_ref()?)
        });
    let planned = builder
        .plan()
        .requests()
        .filter_map(|request| memory_of(&request.compute_type, &request.scope));
    member.capacity.guest_memory_bytes.saturating_sub(existing.chain(planned).sum())
}

/// Returns the pool hosts that `rule` can use, best first. Hosts that have not failed come first,
/// and running hosts come before those that must be woken.
fn spare_hosts<'v>(builder: &PlanBuilder<'v>, rule: &ScalingRule) -> Vec<Backend<'v>> {
    let view = builder.view;
    if !rule.role.may(Purpose::UseSpareHost) {
        return Vec::new();
    }

    let of_all_hosts = CreationFailures::of(view, POOL_COMPUTE_TYPE, |_, _| true);
    let has_just_failed = of_all_hosts.latest.is_some_and(|age| age < WAKE_PAUSE);

    let mut ranked = BTreeMap::new();
    for (name, host) in view.unused_spare_hosts() {
        let is_planned =
            builder.plan().requests().any(|request| request.spare_host.as_ref() == Some(name));
        let failures = CreationFailures::of(view, POOL_COMPUTE_TYPE, |request_id, _| {
            request_id.is_bound_to(name)
        });
        if is_planned || !failures.retry_in.is_zero() {
            continue;
        }

        let state_at = |node: &NodeId| view.members[node].capacity.spare_hosts.get(name).copied();
        let mut creators: Vec<NodeId> = view.members_with_driver(POOL_COMPUTE_TYPE, None).collect();
        let Some(state) = creators.iter().filter_map(state_at).min() else { continue };
        let is_hopeless = state == SpareState::Unreachable
            && has_just_failed
            && (failures.count > 0 || of_all_hosts.count >= FAILURES_MAX);
        if state.allows_claim(host) && !is_hopeless {
            creators.retain(|node| state_at(node) == Some(state));
            let backend = Backend {
                scope: POOL_COMPUTE_TYPE,
                spare_host: Some(name),
                creators,
                free_slots: 1,
            };
            ranked.insert((failures.count, state, name), backend);
        }
    }
    ranked.into_values().collect()
}

/// Returns the names of the machines that `rule` has failed to create with `source`, and that are
/// not destroyed yet.
fn failed_machines(view: &FleetView, rule: &str, source: &str) -> Vec<String> {
    let mut names = Vec::new();
    for record in view.machines.values().filter(|record| record.compute_type == source) {
        let lifecycle = &record.lifecycle;
        let has_failed = lifecycle.pending_removal().is_some_and(|mark| mark.failed);
        // The machines on a dead host must not keep the survivors from replacing them.
        let is_driven =
            || view.members_with_driver(source, lifecycle.driver_scope.as_deref()).next().is_some();
        if has_failed && lifecycle.rule.as_deref() == Some(rule) && is_driven() {
            names.push(record.name.to_string());
        }
    }
    names
}

/// The recent attempts to create a machine that have failed.
struct CreationFailures {
    count: usize,
    /// The time since the last failure.
    latest: Option<Duration>,
    retry_in: Duration,
}

impl CreationFailures {
    fn of(
        view: &FleetView,
        compute_type: &str,
        counts: impl Fn(RequestId, &Tombstone) -> bool,
    ) -> Self {
        let ages: Vec<Duration> = view
            .tombstones
            .iter()
            .filter(|(_, tombstone)| tombstone.failed && tombstone.compute_type == compute_type)
            .filter(|(request_id, tombstone)| counts(**request_id, tombstone))
            .map(|(_, tombstone)| view.since(tombstone.at))
            .filter(|age| *age < FAILURES_COUNT_FOR)
            .collect();
        let Some(latest) = ages.iter().min() else {
            return Self { count: 0, latest: None, retry_in: Duration::ZERO };
        };

        let retries = u32::try_from(ages.len() - 1).unwrap_or(u32::MAX);
        let wait = backoff(BACK_OFF_MIN, BACK_OFF_MAX, retries);
        Self { count: ages.len(), latest: Some(*latest), retry_in: wait.saturating_sub(*latest) }
    }
}
