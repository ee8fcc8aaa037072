//! Identifies a machine that is added: verifies the key that it claims, and finds its record. This
//! module does no I/O.
//!
//! A machine that is added again under another address keeps its single record.

use anyhow::{Result, anyhow};
use raptor_model::shell::quote_for_hint;
use raptor_model::{
    Challenge, FieldChange, MachineRecord, MachineRecords, Member, Name, NodeId, RequestId,
};
use raptor_planner::machines::ADOPTED_COMPUTE_TYPE;
use raptor_planner::{fields, member_overview};

use crate::executor::WithHint;
use crate::executor::batch::job::{MachineSource, MachineToAdd};
use crate::executor::batch::record_change;
use crate::provision::RemoteAgentInitResponse;

/// Returns the document changes that record a machine that has joined.
///
/// For a created machine only the new fields are written, so that concurrent changes survive. For
/// an existing machine, all records in `known` that name the same member are merged into one.
pub(super) fn joined_changes(
    job: &MachineToAdd,
    record: &MachineRecord,
    known: &MachineRecords,
) -> Vec<FieldChange> {
    if job.origin == MachineSource::Created {
        let machine = fields::machine(job.request_id);
        return vec![
            machine.name().set(&record.name),
            machine.node().set(&record.node),
            machine.machine().set(&record.machine),
            machine.access().set(&record.access),
        ];
    }

    let is_same = |id: RequestId, other: &MachineRecord| {
        id == job.request_id || (other.node.is_some() && other.node == record.node)
    };
    let same = || known.iter().filter(|(id, other)| is_same(**id, other));

    // Prefer the record of a created machine, because its driver needs that request id to destroy
    // it.
    let created = same().find(|(_, other)| other.compute_type != ADOPTED_COMPUTE_TYPE);
    let kept = created.or_else(|| same().min_by_key(|(id, other)| (other.created_at, **id)));
    let kept_id = kept.map_or(job.request_id, |(id, _)| *id);

    let machine = fields::machine(kept_id);
    let mut changes = match (created, kept) {
        (Some(_), _) => vec![
            machine.name().set(&record.name),
            machine.node().set(&record.node),
            machine.server_type().set(&record.server_type),
            machine.labels().set(&record.labels),
            machine.role().set(&record.role),
        ],
        (None, Some((_, earlier))) => {
            let created_at = earlier.created_at;
            vec![record_change(kept_id, &MachineRecord { created_at, ..record.clone() })]
        }
        (None, None) => vec![record_change(kept_id, record)],
    };

    let duplicates =
        same().filter(|(id, other)| **id != kept_id && other.compute_type == ADOPTED_COMPUTE_TYPE);
    changes.extend(duplicates.map(|(id, _)| fields::machine(*id).unset()));
    changes
}

const STEP: &str = "join the cluster";

/// Checks that a machine has signed `challenge` with the key that it claims. Otherwise it could
/// claim a member's key.
pub(super) fn verify_key_ownership(
    challenge: &Challenge,
    response: &RemoteAgentInitResponse,
) -> Result<()> {
    let proof = response.proof.as_deref().unwrap_or_default();
    if challenge.verify(response.node_id, proof) {
        return Ok(());
    }
    let reason = format!("it cannot prove that it has the key {}", response.node_id.short());
    Err(anyhow!(reason).context(STEP).with_hint(
        "something other than raptor is responding; inspect the machine before you trust it",
    ))
}

/// Checks that a machine that has the key of `member` is that member, and not a copy of its disk.
///
/// Any one of these is enough: `name` matches the member's name, the member id in the machine's
/// record (`recorded`) is that of `member`, or `force` is set.
pub(super) fn check_not_disk_copy(
    member: &Member,
    name: &Name,
    recorded: Option<NodeId>,
    force: bool,
) -> Result<()> {
    let is_same = recorded == Some(member.id)
        || member_overview::is_same_or_numbered_name(&member.name, name);
    if is_same || force {
        return Ok(());
    }
    let reason = format!("{name} has the key of the member {}", member.name);
    Err(anyhow!(reason).context(STEP).with_hint(
        "if its disk was copied, run `raptor clean` on it and add it again; if it is that member \
         under a new name, pass --force",
    ))
}

/// Returns the error for a machine that has the key of a `member` that is running elsewhere.
pub(super) fn copied_member_error(
    member: &Member,
    machine: &str,
    needs_sudo: bool,
) -> anyhow::Error {
    let name = &member.name;
    let sudo = if needs_sudo { "sudo " } else { "" };
    let reason =
        format!("it is a copy of the member {name}, which runs elsewhere with the same key");
    let machine = quote_for_hint(machine);
    anyhow!(reason).context(STEP).with_hint(format!(
        "run `ssh {machine} {sudo}raptor clean --yes` to remove the copied key; then run `raptor slave \
         {machine}` to add it as a separate member"
    ))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{ClusterId, NodeId, Plan, PlanAction, Role, Status, Timestamp};
    use serde_json::json;

    use super::*;
    use crate::executor::batch::job::machine_jobs;
    use crate::executor::error_cause;

    fn id(number: u8) -> RequestId {
        RequestId::from_bytes([number; 10])
    }

    fn node(number: u8) -> NodeId {
        key(number.into()).node_id()
    }

    /// Returns the record of an existing machine at `address`. `created_at` is in milliseconds
    /// since the Unix epoch.
    fn record(name: &str, address: &str, member: u8, created_at: u64) -> MachineRecord {
        serde_json::from_value(json!({
            "name": name, "compute_type": ADOPTED_COMPUTE_TYPE, "server_type": "headless",
            "created_at": Timestamp::from_millis(created_at), "node": node(member),
            "access": { "kind": "ssh", "destination": address, "identity_file": null,
                "host_keys": [format!("ssh-ed25519 {name}")] },
        }))
        .unwrap()
    }

    fn added(number: u8, address: &str) -> MachineToAdd {
        let mut plan = Plan::default();
        let action = PlanAction::Slave {
            role: Role::Full,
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

    fn paths(changes: &[FieldChange]) -> Vec<String> {
        let path = |change: &FieldChange| match change {
            FieldChange::Set { path, .. } | FieldChange::SetExact { path, .. } => {
                format!("set {path}")
            }
            FieldChange::Unset { path } => format!("unset {path}"),
        };
        changes.iter().map(path).collect()
    }

    #[test]
    fn member_added_under_another_address_keeps_its_only_record() {
        let known = MachineRecords::from([(id(1), record("a", "root@a", 1, 1_000))]);
        let again = record("a", "root@10.77.1.8", 1, 9_000);
        let changes = joined_changes(&added(2, "root@10.77.1.8"), &again, &known);
        let [FieldChange::Set { path, value }] = changes.as_slice() else { panic!("{changes:?}") };
        assert_eq!(path.to_string(), format!("machines.{}", id(1)));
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
            let fields = ["name", "node", "server_type", "labels", "role"];
            let expected = fields.map(|field| format!("set machines.{}.{field}", id(1)));
            assert_eq!(paths(&changes), expected);
        }
    }

    fn response(number: u64, proof: Option<String>) -> RemoteAgentInitResponse {
        RemoteAgentInitResponse {
            node_id: key(number).node_id(),
            cluster_id: None,
            genesis: None,
            endpoints: Vec::new(),
            proof,
            rest: serde_json::Map::new(),
        }
    }

    #[test]
    fn machine_that_cannot_prove_its_key_is_refused() {
        let challenge = Challenge::new(ClusterId::derive(1, &"a".parse().unwrap()), &[7; 32]);
        let proof = Some(challenge.sign(&key(1)));
        assert!(verify_key_ownership(&challenge, &response(1, proof.clone())).is_ok());
        for claimed in [response(2, proof), response(1, None)] {
            let failure = verify_key_ownership(&challenge, &claimed).unwrap_err();
            assert!(error_cause(&failure).starts_with("it cannot prove"), "{failure:?}");
        }
    }

    #[test]
    fn a_members_key_is_refused_under_another_name() {
        let name = |text: &str| text.parse::<Name>().unwrap();
        let id = key(1).node_id();
        let member = Member {
            role: Role::Full,
            id,
            name: name("web-2"),
            address: id.address(),
            status: Status::Alive,
            server_type: String::new(),
            build: String::new(),
            protocol: 1,
            dc: name("default"),
            compute_type: String::new(),
            endpoints: Vec::new(),
            nat: raptor_model::NatKind::Unknown,
            via: None,
            rtt_ms: None,
            joined_at: Timestamp::from_millis(0),
            labels: std::collections::BTreeMap::new(),
            restarting_for_ms: None,
            last_seen_at: None,
            is_rootless: false,
            ipv4: None,
            inside: None,
            stand_in: false,
            drained: false,
        };
        // The second of two hosts that are both called "web".
        for own in ["web-2", "web"] {
            assert!(check_not_disk_copy(&member, &name(own), None, false).is_ok(), "{own}");
        }
        for other in ["db", "web-3", "we"] {
            let failure = check_not_disk_copy(&member, &name(other), None, false).unwrap_err();
            assert_eq!(error_cause(&failure), format!("{other} has the key of the member web-2"));
            assert!(check_not_disk_copy(&member, &name(other), None, true).is_ok());
        }
        assert!(check_not_disk_copy(&member, &name("db"), Some(id), false).is_ok());
    }
}
