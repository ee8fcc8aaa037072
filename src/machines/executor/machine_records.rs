//! The records of machines. A machine may be added again under another address: it is still one machine, with
//! one record. No I/O.

use raptor_api::DocumentChange;
use raptor_model::{MachineRecord, MachineRecords, RequestId};
use raptor_planner::machines::ADOPTED;
use serde_json::{Value, json};

use crate::executor::batch::request_changes;
use crate::executor::job::{MachineSource, MachineToAdd};

/// The machines in the document. Leaves out records that cannot be read.
pub fn machines(document: &Value) -> MachineRecords {
    let entries = document.get("machines").and_then(Value::as_object);
    entries
        .into_iter()
        .flatten()
        .filter_map(|(request_id, record)| {
            let record: MachineRecord = serde_json::from_value(record.clone()).ok()?;
            Some((request_id.parse().ok()?, record))
        })
        .collect()
}

/// The changes that record a machine that has joined. If it was requested before, only the new fields are
/// written, so that concurrent changes by others survive. `known` are the records of the cluster: others
/// that name the same member are merged into one.
pub(super) fn joined_changes(
    job: &MachineToAdd,
    record: &MachineRecord,
    known: &MachineRecords,
) -> Vec<DocumentChange> {
    let set = |request_id: RequestId, key: &str, value| DocumentChange::Set {
        path: format!("machines.{request_id}.{key}"),
        value,
    };
    if job.origin == MachineSource::Created {
        return vec![
            set(job.request_id, "name", json!(record.name)),
            set(job.request_id, "node", json!(record.node)),
            set(job.request_id, "machine", json!(record.machine)),
            set(job.request_id, "access", json!(record.access)),
        ];
    }
    let is_same = |id: RequestId, other: &MachineRecord| {
        id == job.request_id || (other.node.is_some() && other.node == record.node)
    };
    let same = || known.iter().filter(|(id, other)| is_same(**id, other));
    // A driver finds its machine by the id of the request, and must be able to destroy it.
    let created = same().find(|(_, other)| other.compute_type != ADOPTED);
    let kept = created.or_else(|| same().min_by_key(|(id, other)| (other.created_at, **id)));
    let kept_id = kept.map_or(job.request_id, |(id, _)| *id);
    let mut changes = match (created, kept) {
        (Some(_), _) => vec![
            set(kept_id, "name", json!(record.name)),
            set(kept_id, "node", json!(record.node)),
            set(kept_id, "server_type", json!(record.server_type)),
            set(kept_id, "labels", json!(record.labels)),
        ],
        (None, Some((_, earlier))) => {
            let created_at = earlier.created_at;
            vec![request_changes(kept_id, &MachineRecord { created_at, ..record.clone() })]
        }
        (None, None) => vec![request_changes(kept_id, record)],
    };
    let surplus = same().filter(|(id, other)| **id != kept_id && other.compute_type == ADOPTED);
    changes.extend(surplus.map(|(id, _)| DocumentChange::Unset { path: format!("machines.{id}") }));
    changes
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{NodeId, Plan, PlanAction, Timestamp};

    use super::*;
    use crate::executor::job::machine_jobs;

    fn id(number: u8) -> RequestId {
        RequestId::from_bytes([number; 10])
    }

    fn node(number: u8) -> NodeId {
        key(number.into()).node_id()
    }

    /// A machine at `address`, which was added at that time.
    fn record(name: &str, address: &str, member: u8, created_at: u64) -> MachineRecord {
        serde_json::from_value(json!({
            "name": name, "compute_type": ADOPTED, "server_type": "headless",
            "created_at": Timestamp::from_millis(created_at), "node": node(member),
            "access": { "kind": "ssh", "destination": address, "identity_file": null,
                "host_keys": [format!("ssh-ed25519 {name}")] },
        }))
        .unwrap()
    }

    fn added(number: u8, address: &str) -> MachineToAdd {
        let mut plan = Plan::default();
        let action = PlanAction::Slave {
            request_id: id(number),
            name: None,
            destination: Some(address.parse().unwrap()),
            via: None,
            server_type: "headless".to_owned(),
            labels: [].into(),
            provision: true,
            join: true,
        };
        plan.push(action, "test");
        let now = Timestamp::from_millis(9_000);
        machine_jobs(&plan, &MachineRecords::new(), now).pop().unwrap()
    }

    fn paths(changes: &[DocumentChange]) -> Vec<String> {
        let path = |change: &DocumentChange| match change {
            DocumentChange::Set { path, .. } | DocumentChange::SetExact { path, .. } => {
                format!("set {path}")
            }
            DocumentChange::Unset { path } => format!("unset {path}"),
        };
        changes.iter().map(path).collect()
    }

    #[test]
    fn member_added_under_another_address_keeps_its_only_record() {
        let known = MachineRecords::from([(id(1), record("a", "root@a", 1, 1_000))]);
        let again = record("a", "root@10.77.1.8", 1, 9_000);
        let changes = joined_changes(&added(2, "root@10.77.1.8"), &again, &known);
        let [DocumentChange::Set { path, value }] = changes.as_slice() else {
            panic!("{changes:?}")
        };
        assert_eq!(*path, format!("machines.{}", id(1)));
        assert_eq!(value["created_at"], json!(Timestamp::from_millis(1_000)));
        assert_eq!(value["access"]["destination"], "root@10.77.1.8");

        let twice = MachineRecords::from([(id(3), again.clone()), (id(1), known[&id(1)].clone())]);
        let changes = joined_changes(&added(3, "root@10.77.1.8"), &again, &twice);
        let expected = [format!("set machines.{}", id(1)), format!("unset machines.{}", id(3))];
        assert_eq!(paths(&changes), expected);
    }

    #[test]
    fn repaired_machine_still_belongs_to_the_driver_that_created_it() {
        let mut created = record("a", "root@a", 1, 1_000);
        created.compute_type = "docker".to_owned();
        let known = MachineRecords::from([(id(1), created)]);
        for (number, address) in [(1, "root@a"), (2, "root@10.77.1.8")] {
            let again = record("a", address, 1, 9_000);
            let changes = joined_changes(&added(number, address), &again, &known);
            let fields = ["name", "node", "server_type", "labels"];
            let expected = fields.map(|field| format!("set machines.{}.{field}", id(1)));
            assert_eq!(paths(&changes), expected);
        }
    }
}
