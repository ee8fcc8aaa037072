//! Recognises a machine that was a member before and comes back with a new key.

use anyhow::{Context as _, Result};
use raptor_api::ApiClient;
use raptor_model::{MachineAccess, MachineRecords, Member, Name, NodeId, RequestId, Status};

use crate::executor::job::{MachineSource, MachineToAdd};
use crate::executor::machine_records::machines;

/// A machine that joins with a new key.
pub(super) struct NewKey<'a> {
    pub(super) node: NodeId,
    pub(super) name: &'a Name,
    pub(super) request_id: RequestId,
    pub(super) host_keys: &'a [String],
}

/// The member that the machine was before it lost its key, as after `raptor clean` or a new installation.
/// Nobody has that key any more. Copies of a disk share their host keys, so these only count together with
/// the name, and only for members that are off.
fn former_member<'m>(
    members: &'m [Member],
    known: &MachineRecords,
    machine: &NewKey<'_>,
) -> Option<&'m Member> {
    let is_off = |member: &&Member| {
        member.id != machine.node && !matches!(member.status, Status::Alive | Status::Suspect)
    };
    let is_it = |member: &&Member| {
        known.iter().filter(|(_, record)| record.node == Some(member.id)).any(|(id, record)| {
            let keys = match &record.access {
                Some(MachineAccess::Ssh { host_keys, .. }) => host_keys.as_slice(),
                _ => &[],
            };
            let shows_its_key = keys.iter().any(|key| machine.host_keys.contains(key));
            // The login to a recorded machine only accepts its recorded keys.
            *id == machine.request_id || (shows_its_key && member.name == *machine.name)
        })
    };
    members.iter().filter(is_off).find(is_it)
}

impl NewKey<'_> {
    /// The name for the machine: the one that it had before. If its old key is still a member, that member is
    /// evicted.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub(super) async fn former_name(&self, client: &ApiClient, job: &MachineToAdd) -> Result<Name> {
        if job.origin == MachineSource::Created {
            return Ok(self.name.clone());
        }
        let members = client.members().await.context("join the cluster")?;
        let known = machines(&client.document().await.context("join the cluster")?);
        let former = former_member(&members, &known, self);
        if let Some(former) = former {
            client.evict(&former.id.to_string()).await.context("join the cluster")?;
        }
        // An evicted machine may still have its key.
        let evicted = || known.values().find(|record| record.node == Some(self.node));
        let name = former.map(|former| &former.name).or_else(|| Some(&evicted()?.name));
        Ok(name.filter(|_| !job.is_named).unwrap_or(self.name).clone())
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{MachineRecord, Timestamp};
    use raptor_planner::machines::ADOPTED;
    use serde_json::json;

    use super::*;

    fn id(number: u8) -> RequestId {
        RequestId::from_bytes([number; 10])
    }

    fn node(number: u8) -> NodeId {
        key(number.into()).node_id()
    }

    fn member(number: u8, name: &str, status: Status) -> Member {
        serde_json::from_value(json!({
            "id": node(number), "name": name, "address": node(number).address(), "status": status,
            "type": "headless", "build": "", "protocol": 1, "dc": "default",
            "compute_type": ADOPTED, "endpoints": [], "via": null, "rtt_ms": null,
            "joined_at": Timestamp::from_millis(0), "labels": {},
        }))
        .unwrap()
    }

    #[test]
    fn machine_with_a_new_key_is_recognised_by_its_record_or_host_key() {
        let record: MachineRecord = serde_json::from_value(json!({
            "name": "c", "compute_type": ADOPTED, "server_type": "headless",
            "created_at": Timestamp::from_millis(1_000), "node": node(1),
            "access": { "kind": "ssh", "destination": "root@c", "identity_file": null,
                "host_keys": ["ssh-ed25519 c"] },
        }))
        .unwrap();
        let known = MachineRecords::from([(id(1), record)]);
        let name = "c".parse().unwrap();
        let host_keys = ["ssh-ed25519 c".to_owned()];
        let find = |status, number, name: &Name, host_keys: &[String]| {
            let machine = NewKey { node: node(2), name, request_id: id(number), host_keys };
            former_member(&[member(1, "c", status)], &known, &machine).map(|member| member.id)
        };
        assert_eq!(find(Status::Left, 1, &name, &[]), Some(node(1)));
        assert_eq!(find(Status::Left, 2, &name, &host_keys), Some(node(1)));
        assert_eq!(find(Status::Alive, 1, &name, &host_keys), None);
        // Another machine with the same name, and a copy of its disk.
        assert_eq!(find(Status::Left, 2, &name, &[]), None);
        assert_eq!(find(Status::Left, 2, &"d".parse().unwrap(), &host_keys), None);
    }
}
