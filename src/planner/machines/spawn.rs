//! Plans the commands that add machines.
//!
//! `spawn` creates machines, provisions them and lets them join. The first machine founds the
//! cluster. `slave` adds existing machines over SSH.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use raptor_model::{
    JumpHosts, Labels, MachineAccess, MachineRecord, Name, Plan, PlanAction, Purpose, RequestId,
    Role, SshDestination,
};

use crate::machines::cluster_state::ClusterState;

const WORKER_FOUNDS: &str = "there is no cluster yet, and a worker cannot create one; add a full member first, such as \
     this computer with `raptor spawn`";

/// The arguments and settings of `raptor spawn`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpawnRequest {
    /// The compute type that provides the machines.
    pub compute_type: String,
    /// The server type that the machines are provisioned as.
    pub server_type: String,
    /// The number of machines to create.
    pub count: usize,
    /// The maximum number of machines that one command may create.
    pub count_max: usize,
    /// The machine's name, or the prefix of the names of several machines. `None` derives the names
    /// from the compute type.
    pub name: Option<Name>,
    /// The labels that each new machine gets.
    pub labels: Labels,
    /// Whether the machines join as full members or as workers.
    pub role: Role,
    /// The lifetime of the machines in milliseconds. `None` keeps them until somebody destroys
    /// them.
    pub ttl_ms: Option<u64>,
    /// Whether to provision the machines after creating them.
    pub provision: bool,
    /// Whether the machines join the cluster.
    pub join: bool,
    /// The name of the cluster to found if there is none yet.
    pub cluster: Name,
}

/// The reason why a [`SpawnRequest`] is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpawnError {
    /// The requested count is zero.
    #[error("0 machines requested; request at least 1")]
    NoMachines,
    /// The requested count exceeds the limit.
    #[error("{count} machines requested; the limit is {count_max} at once")]
    TooMany {
        /// The number of requested machines.
        count: usize,
        /// The maximum number of machines that one command may create.
        count_max: usize,
    },
    /// A machine or member already has the requested name.
    #[error("the name {0} is taken; choose another name, or omit it")]
    NameTaken(Name),
    /// The caller passed too few request ids. Contains the number of missing ids.
    #[error("{0} machine request ids are missing")]
    RequestIdsMissing(usize),
    /// There is no cluster yet, and a worker cannot found one.
    #[error("{WORKER_FOUNDS}")]
    WorkerFounds,
}

/// Plans `raptor spawn`, taking one id from `request_ids` for each machine.
///
/// # Errors
///
/// Fails if the count is zero or above the limit, the name is taken, `request_ids` runs out, or a
/// worker would have to found the cluster.
pub fn plan_spawn(
    request: &SpawnRequest,
    cluster: &ClusterState,
    request_ids: &mut impl Iterator<Item = RequestId>,
) -> Result<Plan, SpawnError> {
    let SpawnRequest { count, count_max, .. } = *request;
    if count == 0 {
        return Err(SpawnError::NoMachines);
    }
    if count > count_max {
        return Err(SpawnError::TooMany { count, count_max });
    }

    let names = choose_names(request, cluster)?;
    let request_ids: Vec<RequestId> = request_ids.take(count).collect();
    if request_ids.len() < count {
        return Err(SpawnError::RequestIdsMissing(count - request_ids.len()));
    }

    let mut plan = Plan::default();
    if request.join && !cluster.is_founded {
        if !request.role.may(Purpose::WriteDocument) {
            return Err(SpawnError::WorkerFounds);
        }
        plan_founding(&mut plan, &request.cluster);
    }

    for (number, (name, request_id)) in names.into_iter().zip(request_ids).enumerate() {
        let reason = format!("machine {} of {count} requested", number + 1);
        plan.push(
            PlanAction::Create {
                request_id,
                name: name.clone(),
                compute_type: request.compute_type.clone(),
                server_type: request.server_type.clone(),
                labels: request.labels.clone(),
                ttl_ms: request.ttl_ms,
            },
            reason.clone(),
        );
        plan.push(
            PlanAction::Slave {
                request_id,
                name: Some(name),
                destination: None,
                via: None,
                server_type: request.server_type.clone(),
                labels: request.labels.clone(),
                role: request.role,
                provision: request.provision,
                join: request.join,
            },
            reason,
        );
    }
    Ok(plan)
}

pub(super) fn plan_founding(plan: &mut Plan, cluster: &Name) {
    plan.push(PlanAction::Found { cluster: cluster.clone() }, "there is no cluster yet");
}

fn choose_names(request: &SpawnRequest, cluster: &ClusterState) -> Result<Vec<Name>, SpawnError> {
    let mut taken = cluster.names();
    match &request.name {
        Some(name) if request.count == 1 => {
            if taken.contains(name) {
                return Err(SpawnError::NameTaken(name.clone()));
            }
            Ok(vec![name.clone()])
        }
        given => {
            let stem = given.clone().unwrap_or_else(|| Name::from_hostname(&request.compute_type));
            Ok((0..request.count).map(|_| next_free_name(stem.as_str(), &mut taken)).collect())
        }
    }
}

/// The maximum length of a name's prefix. A DNS label has 63 characters, which must also fit a `-`
/// and a number.
const STEM_LENGTH_MAX: usize = 52;

/// Returns the name `STEM-SUFFIX`. The stem comes from a valid name, so the result is valid.
pub(super) fn with_suffix(stem: &str, suffix: &impl Display) -> Name {
    let stem: String = stem.chars().take(STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}-{suffix}"))
}

/// Returns the first of `STEM-1`, `STEM-2`, ... that is not in `taken`, and adds it to `taken`.
pub(super) fn next_free_name(stem: &str, taken: &mut BTreeSet<Name>) -> Name {
    let mut number = 1u64;
    loop {
        let name = with_suffix(stem, &number);
        if taken.insert(name.clone()) {
            return name;
        }
        number += 1;
    }
}

const SSH_PORT: u16 = 22;

/// An existing machine that `raptor slave` adds, from an argument or an inventory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveTarget {
    /// The user, host and port for the SSH login.
    pub destination: SshDestination,
    /// The jump hosts through which the machine is reached, if any.
    pub via: Option<JumpHosts>,
    /// The machine's name in the cluster. `None` keeps the name of a known machine, and otherwise
    /// uses the hostname.
    pub name: Option<Name>,
    /// The machine's server type. `None` keeps that of a known machine, and otherwise uses the
    /// request's.
    pub server_type: Option<String>,
    /// The labels to add to those that the machine already has.
    pub labels: Labels,
    /// The member's role. `None` keeps the role of a known machine, and makes any other machine a
    /// full member.
    pub role: Option<Role>,
}

/// The arguments and settings of `raptor slave`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveRequest {
    /// The machines to add or repair.
    pub targets: Vec<SlaveTarget>,
    /// The server type for new targets that name none.
    pub server_type: String,
    /// Whether to provision the machines.
    pub provision: bool,
    /// Whether the machines join the cluster.
    pub join: bool,
    /// The name of the cluster to found if there is none yet.
    pub cluster: Name,
}

/// The reason why a [`SlaveRequest`] is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SlavePlanError {
    /// The request has no targets.
    #[error("no machine was named; give at least one [USER@]HOST[:PORT], or an inventory")]
    NoMachines,
    /// The same machine is listed twice with different settings.
    #[error("{0} is named twice with different settings")]
    Contradiction(SshDestination),
    /// Another machine or member already has the requested name.
    #[error("the name {name} for {destination} is taken")]
    NameTaken {
        /// The requested name.
        name: Name,
        /// The machine for which the name was requested.
        destination: SshDestination,
    },
    /// The caller passed too few request ids, so this machine got none.
    #[error("a machine request id for {0} is missing")]
    RequestIdMissing(SshDestination),
    /// There is no cluster yet, and a worker cannot found one.
    #[error("{WORKER_FOUNDS}")]
    WorkerFounds,
}

/// Plans `raptor slave`. Each machine that the cluster does not know yet gets an id from
/// `request_ids`.
///
/// # Errors
///
/// Fails if there are no targets, two targets contradict each other, a name is taken, `request_ids`
/// runs out, or a worker would have to found the cluster.
pub fn plan_slave(
    request: &SlaveRequest,
    cluster: &ClusterState,
    request_ids: &mut impl Iterator<Item = RequestId>,
) -> Result<Plan, SlavePlanError> {
    let targets = deduplicate(&request.targets)?;
    if targets.is_empty() {
        return Err(SlavePlanError::NoMachines);
    }

    let mut plan = Plan::default();
    if request.join && !cluster.is_founded {
        if targets
            .iter()
            .any(|target| target.role.is_some_and(|role| !role.may(Purpose::WriteDocument)))
        {
            return Err(SlavePlanError::WorkerFounds);
        }
        plan_founding(&mut plan, &request.cluster);
    }

    let mut taken = cluster.reserved_names();
    for target in targets {
        let destination = &target.destination;
        let known = machine_at_address(cluster, destination, target.via.as_ref());
        let known_name = known.map(|(_, record)| &record.name);
        if let Some(name) = target.name.as_ref().filter(|name| known_name != Some(*name))
            && !taken.insert(name.clone())
        {
            return Err(SlavePlanError::NameTaken {
                name: name.clone(),
                destination: destination.clone(),
            });
        }

        let request_id = match known {
            Some((request_id, _)) => request_id,
            None => request_ids
                .next()
                .ok_or_else(|| SlavePlanError::RequestIdMissing(destination.clone()))?,
        };
        let known_via = known.and_then(|(_, record)| match &record.access {
            Some(MachineAccess::Ssh { via, .. }) => via.clone(),
            _ => None,
        });
        let reason = if known.is_some() {
            "already in the cluster: repair it"
        } else {
            "not yet in the cluster"
        };

        plan.push(
            PlanAction::Slave {
                request_id,
                name: target.name.clone().or_else(|| known_name.cloned()),
                destination: Some(destination.clone()),
                via: target.via.clone().or(known_via),
                server_type: target
                    .server_type
                    .clone()
                    .or_else(|| known.map(|(_, record)| record.server_type.clone()))
                    .unwrap_or_else(|| request.server_type.clone()),
                labels: labels(target, known.map(|(_, record)| record)),
                role: target.role.or(known.map(|(_, record)| record.role)).unwrap_or_default(),
                provision: request.provision,
                join: request.join,
            },
            reason,
        );
    }
    Ok(plan)
}

/// Removes duplicate targets and keeps their order. The same address and port behind different jump
/// hosts are different machines.
fn deduplicate(targets: &[SlaveTarget]) -> Result<Vec<&SlaveTarget>, SlavePlanError> {
    let mut seen: BTreeMap<_, &SlaveTarget> = BTreeMap::new();
    let mut merged = Vec::new();
    for target in targets {
        let address = (&target.destination.host, target.destination.port, &target.via);
        match seen.insert(address, target) {
            None => merged.push(target),
            Some(earlier) if earlier == target => {}
            Some(_) => return Err(SlavePlanError::Contradiction(target.destination.clone())),
        }
    }
    Ok(merged)
}

/// Returns the labels of the known machine, overridden and extended by those of `target`.
fn labels(target: &SlaveTarget, known: Option<&MachineRecord>) -> Labels {
    let mut labels = known.map_or_default(|record| record.labels.clone());
    labels.extend(target.labels.clone());
    labels
}

/// Returns the request id and record of the machine that was previously added or created at this
/// SSH address.
pub fn machine_at_address<'w>(
    cluster: &'w ClusterState,
    address: &SshDestination,
    jump_hosts: Option<&JumpHosts>,
) -> Option<(RequestId, &'w MachineRecord)> {
    let mut records = cluster.machines.iter();
    records.find_map(|(request_id, record)| match &record.access {
        // The same address behind different jump hosts is another machine. A different SSH user is
        // not.
        Some(MachineAccess::Ssh { destination, via, .. })
            if destination.host == address.host
                && destination.port.unwrap_or(SSH_PORT) == address.port.unwrap_or(SSH_PORT)
                && (via.is_none() || jump_hosts.is_none() || via.as_ref() == jump_hosts) =>
        {
            Some((*request_id, record))
        }
        _ => None,
    })
}
