//! Checks the key that a machine claims when it is added. No I/O.

use anyhow::{Result, anyhow};
use raptor_api::member_overview;
use raptor_model::{Challenge, Member, Name, NodeId};

use crate::executor::failure::WithHint;
use crate::provision::InitResponse;

const STEP: &str = "join the cluster";

/// Refuses a machine that cannot prove that it has the key it claims: it could claim a member's key.
pub(super) fn check_proof(challenge: &Challenge, reply: &InitResponse) -> Result<()> {
    let proof = reply.proof.as_deref().unwrap_or_default();
    if challenge.is_met(reply.node_id, proof) {
        return Ok(());
    }
    let why = format!("it cannot prove that it has the key {}", reply.node_id.short());
    Err(anyhow!(why).context(STEP).with_hint(
        "another program answers instead of raptor; inspect the machine before you trust it",
    ))
}

/// Refuses the key of a `member` under another machine's `name`: one of the two is a copy. `recorded` is the
/// key with which this machine joined before.
pub(super) fn check_member(
    member: &Member,
    name: &Name,
    recorded: Option<NodeId>,
    force: bool,
) -> Result<()> {
    let is_same = recorded == Some(member.id) || member_overview::is_name_of(&member.name, name);
    if is_same || force {
        return Ok(());
    }
    let why = format!("{name} has the key of the member {}", member.name);
    Err(anyhow!(why).context(STEP).with_hint(
        "if its disk was copied, run `raptor clean` on it and add it again; if it is that member \
         under a new name, pass --force",
    ))
}

/// Refuses a machine that has the key of a running `member`.
pub(super) fn copied(member: &Member, machine: &str, needs_sudo: bool) -> anyhow::Error {
    let (name, sudo) = (&member.name, if needs_sudo { "sudo " } else { "" });
    let why = format!("it is a copy of the member {name}, which runs elsewhere with the same key");
    anyhow!(why).context(STEP).with_hint(format!(
        "`ssh {machine} {sudo}raptor clean --yes` removes the copied key; then run `raptor slave \
         {machine}` to add it as a separate member"
    ))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{ClusterId, Status, Timestamp};

    use super::*;
    use crate::executor::failure::cause;

    fn reply(number: u64, proof: Option<String>) -> InitResponse {
        InitResponse {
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
        let proof = Some(challenge.answer(&key(1)));
        assert!(check_proof(&challenge, &reply(1, proof.clone())).is_ok());
        for claimed in [reply(2, proof), reply(1, None)] {
            let failure = check_proof(&challenge, &claimed).unwrap_err();
            assert!(cause(&failure).starts_with("it cannot prove"), "{failure:?}");
        }
    }

    #[test]
    fn a_members_key_is_refused_under_another_name() {
        let name = |text: &str| text.parse::<Name>().unwrap();
        let id = key(1).node_id();
        let member = Member {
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
        };
        // The second of two hosts that are both called "web".
        for own in ["web-2", "web"] {
            assert!(check_member(&member, &name(own), None, false).is_ok(), "{own}");
        }
        for other in ["db", "web-3", "we"] {
            let failure = check_member(&member, &name(other), None, false).unwrap_err();
            assert_eq!(cause(&failure), format!("{other} has the key of the member web-2"));
            assert!(check_member(&member, &name(other), None, true).is_ok());
        }
        assert!(check_member(&member, &name("db"), Some(id), false).is_ok());
    }
}
