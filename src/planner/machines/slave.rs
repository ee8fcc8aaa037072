//! `slave`: take over existing machines through SSH.

use std::collections::BTreeMap;

use raptor_model::{
    JumpHosts, Labels, MachineAccess, MachineRecord, Name, Plan, PlanAction, RequestId,
    SshDestination,
};

use crate::machines::cluster_state::ClusterState;
use crate::machines::spawn::found;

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
}

/// Which machines to take over, and how.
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
                via: target.via.clone(),
                server_type: target
                    .server_type
                    .clone()
                    .or_else(|| known.map(|(_, record)| record.server_type.clone()))
                    .unwrap_or_else(|| request.server_type.clone()),
                labels: labels(target, known.map(|(_, record)| record)),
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
