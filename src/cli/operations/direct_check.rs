//! Checks members that the others miss, without the other members: `prune` must not remove a healthy one.

use std::collections::{BTreeMap, BTreeSet};

use raptor_machines::compute::SecretLookup;
use raptor_model::{ClusterId, MachineRecord, NodeId, RequestId, Status};
use raptor_planner::machines::Checked;

use crate::cli::configuration;
use crate::cli::connect::reconnect_members::others;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::cluster_snapshot::ClusterSnapshot;

/// What a compute type answered.
struct Listed {
    /// Where it looked.
    scope: String,
    /// The running machines.
    running: BTreeSet<RequestId>,
}

/// Sets the result for each member that failed or left.
pub(super) async fn check(globals: &GlobalOptions, known: &mut ClusterSnapshot) {
    let is_gone = |node: &NodeId| {
        let member = known.world.members.get(node);
        member.is_some_and(|member| matches!(member.status, Status::Failed | Status::Left))
    };
    let gone: BTreeSet<NodeId> = known.world.members.keys().copied().filter(is_gone).collect();
    let (Some(connection), false) = (&known.connection, gone.is_empty()) else { return };
    let answering: BTreeSet<NodeId> =
        others(globals, connection).await.iter().map(|other| other.status.node).collect();
    let stopped = stopped(globals, known, &gone).await;
    for (node, member) in known.world.members.iter_mut().filter(|(node, _)| gone.contains(node)) {
        if answering.contains(node) {
            member.checked = Checked::Answers;
        } else if stopped.contains(node) {
            member.checked = Checked::NotRunning;
        }
    }
}

/// The members of `gone` whose machines do not run, as their compute types say.
async fn stopped(
    globals: &GlobalOptions,
    known: &ClusterSnapshot,
    gone: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let (Some(cluster), Ok(secrets)) = (known.cluster_id, known.secrets(globals)) else {
        return BTreeSet::new();
    };
    let machines = &known.world.machines;
    let of_gone =
        || machines.iter().filter(|(_, it)| it.node.is_some_and(|node| gone.contains(&node)));
    let compute_types: BTreeSet<&str> =
        of_gone().map(|(_, record)| record.compute_type.as_str()).collect();
    let mut lists = BTreeMap::new();
    for compute_type in compute_types {
        let listed = list(globals, known, compute_type, cluster, secrets.clone()).await;
        lists.extend(listed.map(|listed| (compute_type, listed)));
    }
    let stopped = of_gone().filter(|(request_id, record)| {
        let listed = lists.get(record.compute_type.as_str());
        listed.is_some_and(|listed| is_stopped(listed, **request_id, record))
    });
    stopped.filter_map(|(_, record)| record.node).collect()
}

/// True if the compute type sees the machine's place, and no running machine there.
fn is_stopped(listed: &Listed, request_id: RequestId, record: &MachineRecord) -> bool {
    record.lifecycle.driver_scope.as_ref() == Some(&listed.scope)
        && !listed.running.contains(&request_id)
}

async fn list(
    globals: &GlobalOptions,
    known: &ClusterSnapshot,
    compute_type: &str,
    cluster: ClusterId,
    secrets: SecretLookup,
) -> Option<Listed> {
    let driver = configuration::open_driver(globals, &known.config, compute_type, secrets).ok()?;
    let (scope, machines) = (driver.scope().await.ok()?, driver.list(cluster).await.ok()?);
    let running = machines.into_iter().filter(|machine| machine.running);
    Some(Listed { scope, running: running.map(|machine| machine.request_id).collect() })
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
        let listed = |scope: &str, running: &[RequestId]| Listed {
            scope: scope.to_owned(),
            running: running.iter().copied().collect(),
        };
        assert!(is_stopped(&listed("here", &[]), request_id, &record));
        assert!(!is_stopped(&listed("here", &[request_id]), request_id, &record));
        assert!(!is_stopped(&listed("elsewhere", &[]), request_id, &record));
    }
}
