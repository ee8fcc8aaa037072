//! `spawn`: create machines, provision them and let them join; the first creates the cluster.

use std::collections::BTreeSet;
use std::fmt::Display;

use raptor_model::{Labels, Name, Plan, PlanAction, RequestId};

use crate::machines::cluster_state::ClusterState;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpawnRequest {
    pub compute_type: String,
    pub server_type: String,
    pub count: usize,
    /// Most machines in one request.
    pub count_max: usize,
    /// The machine's name, or the stem of several names.
    pub name: Option<Name>,
    pub labels: Labels,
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
}

/// Plans `request`; each machine gets one of `request_ids`.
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
                provision: request.provision,
                join: request.join,
            },
            reason,
        );
    }
    Ok(plan)
}

/// Creates the cluster if it does not exist yet.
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
