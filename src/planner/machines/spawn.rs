//! Plans that add machines. `spawn` creates them, provisions them and lets them join; the first creates the
//! cluster. `slave` takes over existing ones through SSH.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use raptor_model::{
    JumpHosts, Labels, MachineAccess, MachineRecord, Name, Plan, PlanAction, RequestId, Role,
    SshDestination,
};

use crate::machines::cluster_state::ClusterState;

const WORKER_FOUNDS: &str = "there is no cluster yet, and a worker cannot create one; add a full member first, such as \
     this computer with `raptor spawn`";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpawnRequest {
    pub compute_type: String,
    pub server_type: String,
    pub count: usize,
    pub count_max: usize,
    /// The machine's name, or the stem of several names.
    pub name: Option<Name>,
    pub labels: Labels,
    pub role: Role,
    /// Lifetime in milliseconds; none keeps them until somebody destroys them.
    pub ttl_ms: Option<u64>,
    pub provision: bool,
    pub join: bool,
    /// Name of the cluster to create if there is none.
    pub cluster: Name,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpawnError {
    #[error("0 machines requested; request at least 1")]
    NoMachines,
    #[error("{count} machines requested; the limit is {count_max} at once")]
    TooMany { count: usize, count_max: usize },
    #[error("the name {0} is taken; choose another, or leave it out")]
    NameTaken(Name),
    /// The caller passed too few ids.
    #[error("{0} machine request ids are missing")]
    RequestIdsMissing(usize),
    #[error("{WORKER_FOUNDS}")]
    WorkerFounds,
}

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
        if request.role.is_worker() {
            return Err(SpawnError::WorkerFounds);
        }
        found(&mut plan, &request.cluster);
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

pub(super) fn found(plan: &mut Plan, cluster: &Name) {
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
            Ok((0..request.count).map(|_| next_free(stem.as_str(), &mut taken)).collect())
        }
    }
}

/// Longest stem: a DNS label has 63 characters, less `-` and the digits of any number of machines.
const STEM_LENGTH_MAX: usize = 52;

/// `STEM-SUFFIX`. The stem comes from a valid name, so the result is valid.
pub(super) fn with_suffix(stem: &str, suffix: &impl Display) -> Name {
    let stem: String = stem.chars().take(STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}-{suffix}"))
}

/// The lowest free name of `STEM-1`, `STEM-2`, ...; adds it to `taken`.
pub(super) fn next_free(stem: &str, taken: &mut BTreeSet<Name>) -> Name {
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

/// One machine to take over: an argument, or an entry of an inventory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveTarget {
    pub destination: SshDestination,
    pub via: Option<JumpHosts>,
    /// Its name; none keeps its host name.
    pub name: Option<Name>,
    /// Its server type; none for the request's.
    pub server_type: Option<String>,
    pub labels: Labels,
    /// None keeps that of a known machine, and makes any other a full member.
    pub role: Option<Role>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveRequest {
    pub targets: Vec<SlaveTarget>,
    /// Server type for machines without one.
    pub server_type: String,
    pub provision: bool,
    pub join: bool,
    /// Name of the cluster to create if there is none.
    pub cluster: Name,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SlavePlanError {
    #[error("no machine was named; give at least one [USER@]HOST[:PORT], or an inventory")]
    NoMachines,
    #[error("{0} is named twice with different settings")]
    Contradiction(SshDestination),
    #[error("the name {name} for {destination} is taken")]
    NameTaken { name: Name, destination: SshDestination },
    /// The caller passed too few ids.
    #[error("a machine request id for {0} is missing")]
    RequestIdMissing(SshDestination),
    #[error("{WORKER_FOUNDS}")]
    WorkerFounds,
}

/// Plans `request`. Each machine without a request id gets one of `request_ids`.
pub fn plan_slave(
    request: &SlaveRequest,
    cluster: &ClusterState,
    request_ids: &mut impl Iterator<Item = RequestId>,
) -> Result<Plan, SlavePlanError> {
    let targets = merge(&request.targets)?;
    if targets.is_empty() {
        return Err(SlavePlanError::NoMachines);
    }
    let mut plan = Plan::default();
    if request.join && !cluster.is_founded {
        if targets.iter().any(|target| target.role == Some(Role::Worker)) {
            return Err(SlavePlanError::WorkerFounds);
        }
        found(&mut plan, &request.cluster);
    }
    let mut taken = cluster.names_of_others();
    for target in targets {
        let destination = &target.destination;
        let known = taken_over_at(cluster, destination, target.via.as_ref());
        let known_name = known.map(|(_, record)| &record.name);
        if let Some(name) = target.name.as_ref().filter(|name| known_name != Some(*name))
            && !taken.insert(name.clone())
        {
            let (name, destination) = (name.clone(), destination.clone());
            return Err(SlavePlanError::NameTaken { name, destination });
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

/// Each machine once, in the order given. The same address and port behind different jump hosts are different
/// machines.
fn merge(targets: &[SlaveTarget]) -> Result<Vec<&SlaveTarget>, SlavePlanError> {
    let mut seen: BTreeMap<_, &SlaveTarget> = BTreeMap::new();
    let mut merged = Vec::new();
    for target in targets {
        let place = (&target.destination.host, target.destination.port, &target.via);
        match seen.insert(place, target) {
            None => merged.push(target),
            Some(earlier) if earlier == target => {}
            Some(_) => return Err(SlavePlanError::Contradiction(target.destination.clone())),
        }
    }
    Ok(merged)
}

/// The labels that the user gave, otherwise those that the machine has.
fn labels(target: &SlaveTarget, known: Option<&MachineRecord>) -> Labels {
    let mut labels = known.map(|record| record.labels.clone()).unwrap_or_default();
    labels.extend(target.labels.clone());
    labels
}

/// The machine that was added or created at this address before, with its request id.
pub fn taken_over_at<'w>(
    cluster: &'w ClusterState,
    place: &SshDestination,
    through: Option<&JumpHosts>,
) -> Option<(RequestId, &'w MachineRecord)> {
    let mut records = cluster.machines.iter();
    records.find_map(|(request_id, record)| match &record.access {
        // The same address behind different jump hosts is another machine; another login is not.
        Some(MachineAccess::Ssh { destination, via, .. })
            if destination.host == place.host
                && destination.port.unwrap_or(SSH_PORT) == place.port.unwrap_or(SSH_PORT)
                && (via.is_none() || through.is_none() || via.as_ref() == through) =>
        {
            Some((*request_id, record))
        }
        _ => None,
    })
}
