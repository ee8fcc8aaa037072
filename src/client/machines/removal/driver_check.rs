//! Asks the drivers whether the machines of unreachable members still exist.

use std::collections::{BTreeMap, BTreeSet};

use raptor_machines::compute::SecretLookup;
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{ClusterId, MachineRecord, NodeId, RequestId, Status};
use raptor_planner::machines::DirectCheckResult;

use crate::configuration;
use crate::connect::reconnect_members::connect_to_other_members;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::session::Session;

/// The machines of a cluster, as one driver lists them.
pub(super) struct DriverListing {
    /// The engine, account or host in which the driver looked.
    scope: String,
    existing: BTreeSet<RequestId>,
    running: BTreeSet<RequestId>,
}

/// Checks each member that has failed or left, and notes in `known` whether it is reachable after
/// all or its machine is not running.
pub(super) async fn check_missing_members(session: &Session, known: &mut ClusterSnapshot) {
    let is_gone = |node: &NodeId| {
        let member = known.state.members.get(node);
        member.is_some_and(|member| matches!(member.status, Status::Failed | Status::Left))
    };
    let gone: BTreeSet<NodeId> = known.state.members.keys().copied().filter(is_gone).collect();
    let Some(connection) = &known.connection else { return };
    if gone.is_empty() {
        return;
    }

    let reachable: BTreeSet<NodeId> = connect_to_other_members(session, connection)
        .await
        .iter()
        .map(|other| other.status.node)
        .collect();
    let stopped = ask_drivers(session, known, &gone, is_stopped).await;
    for (node, member) in known.state.members.iter_mut().filter(|(node, _)| gone.contains(node)) {
        if reachable.contains(node) {
            member.checked = DirectCheckResult::Reachable;
        } else if stopped.contains(node) {
            member.checked = DirectCheckResult::NotRunning;
        }
    }
}

/// Returns the members in `gone` whose machines meet `condition`, according to the listing of their
/// driver.
pub(super) async fn ask_drivers(
    session: &Session,
    known: &ClusterSnapshot,
    gone: &BTreeSet<NodeId>,
    condition: fn(&DriverListing, RequestId, &MachineRecord) -> bool,
) -> BTreeSet<NodeId> {
    let (Some(cluster), Ok(secrets)) = (known.cluster_id, known.secrets(session)) else {
        return BTreeSet::new();
    };
    let machines = &known.state.machines;
    let of_gone = || {
        machines.iter().filter(|(_, record)| record.node.is_some_and(|node| gone.contains(&node)))
    };
    let compute_types: BTreeSet<&str> =
        of_gone().map(|(_, record)| record.compute_type.as_str()).collect();

    let mut lists = BTreeMap::new();
    for compute_type in compute_types {
        let listed = list_running(session, known, compute_type, cluster, secrets.clone()).await;
        if let Some(listed) = listed {
            lists.insert(compute_type, listed);
        }
    }

    let matching = of_gone().filter(|(request_id, record)| {
        let listed = lists.get(record.compute_type.as_str());
        listed.is_some_and(|listed| condition(listed, **request_id, record))
    });
    matching.filter_map(|(_, record)| record.node).collect()
}

/// Returns whether the driver has looked in the scope where the machine was created, and found it
/// not running.
fn is_stopped(listed: &DriverListing, request_id: RequestId, record: &MachineRecord) -> bool {
    record.lifecycle.driver_scope.as_ref() == Some(&listed.scope)
        && !listed.running.contains(&request_id)
}

/// Returns whether the driver has looked in the scope where the machine was created, and found that
/// it no longer exists.
pub(super) fn has_vanished(
    listed: &DriverListing,
    request_id: RequestId,
    record: &MachineRecord,
) -> bool {
    is_stopped(listed, request_id, record) && !listed.existing.contains(&request_id)
}

async fn list_running(
    session: &Session,
    known: &ClusterSnapshot,
    compute_type: &str,
    cluster: ClusterId,
    secrets: SecretLookup,
) -> Option<DriverListing> {
    // The pool leaves out unreachable hosts, so its list does not prove that a machine has stopped.
    if compute_type == POOL_COMPUTE_TYPE {
        return None;
    }

    let driver = configuration::open_driver(session, &known.config, compute_type, secrets).ok()?;
    let scope = driver.scope().await.ok()?;
    let machines = driver.list(cluster).await.ok()?;
    let existing = machines.iter().map(|machine| machine.request_id).collect();
    let running = machines.into_iter().filter(|machine| machine.running);
    Some(DriverListing {
        scope,
        existing,
        running: running.map(|machine| machine.request_id).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_is_stopped_only_if_its_own_place_lists_no_running_one() {
        let request_id = RequestId::from_bytes([1; 10]);
        let record: MachineRecord = serde_json::from_value(serde_json::json!({
            "name": "a", "compute_type": "docker", "server_type": "headless",
            "created_at": "2026-11-21T07:30:00Z", "driver_scope": "here",
        }))
        .unwrap();
        let listed = |scope: &str, running: &[RequestId]| DriverListing {
            existing: running.iter().copied().collect(),
            scope: scope.to_owned(),
            running: running.iter().copied().collect(),
        };
        assert!(is_stopped(&listed("here", &[]), request_id, &record));
        assert!(!is_stopped(&listed("here", &[request_id]), request_id, &record));
        assert!(!is_stopped(&listed("elsewhere", &[]), request_id, &record));
    }
}
