//! The document changes after a secret was encrypted for new members and evicted ones were removed.

use std::collections::BTreeMap;

use raptor_model::{FieldChange, FieldPath, NodeId, SecretExposure, Timestamp};
use raptor_planner::machines::Rewrap;
use raptor_store::document::SECRETS;
use serde_json::json;

/// A value's key, encrypted for each new recipient.
#[derive(Debug, Clone, Default)]
pub struct RewrappedKeys {
    /// By member.
    pub members: BTreeMap<NodeId, String>,
    /// By public half of the recovery key.
    pub recovery: BTreeMap<String, String>,
}

/// The changes for `rewrap`.
///
/// An evicted member is recorded with the value that it knows. In a split network, both parts may evict a
/// member that knows different values. Both records then stay true when the parts merge.
pub fn changes(rewrap: &Rewrap, rewrapped: RewrappedKeys, now: Timestamp) -> Vec<FieldChange> {
    let values = FieldPath::root().join(SECRETS).join(rewrap.secret.as_str()).join("values");
    let value = values.join(&rewrap.value);
    let (keys, recovery) = (value.join("keys"), value.join("recovery"));
    let set = |path: FieldPath, value| FieldChange::Set { path, value };
    let unset = |path: FieldPath| FieldChange::Unset { path };
    let mut changes = Vec::new();
    for (node, sealed) in rewrapped.members {
        changes.push(set(keys.join(node.to_string()), json!(sealed)));
    }
    for (public, sealed) in rewrapped.recovery {
        changes.push(set(recovery.join(public), json!(sealed)));
    }
    for (node, (name, reason)) in &rewrap.remove {
        let exposure = SecretExposure {
            name: name.clone(),
            value: rewrap.value.clone(),
            reason: (*reason).to_owned(),
            at: now,
        };
        changes.push(unset(keys.join(node.to_string())));
        changes.push(set(value.join("exposed").join(node.to_string()), json!(exposure)));
    }
    changes.extend(rewrap.remove_recovery.iter().map(|public| unset(recovery.join(public))));
    changes.extend(rewrap.forget.iter().map(|id| unset(values.join(id))));
    changes
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_planner::machines::EVICTED;
    use raptor_store::document::Document;
    use raptor_store::document::testing::{admission, genesis, set, sync, write};

    use super::*;

    const AT: Timestamp = Timestamp::from_millis(5);

    fn value(id: &str, set_at: u64, holder: NodeId) -> serde_json::Value {
        let set_at = Timestamp::from_millis(set_at);
        json!({"values": {id: {"set_at": set_at, "sealed": "", "keys": {holder.to_string(): ""}}}})
    }

    fn evicted_for(node: NodeId, value: &str) -> Vec<FieldChange> {
        let rewrap = Rewrap {
            secret: "token".parse().unwrap(),
            value: value.to_owned(),
            add: Vec::new(),
            add_recovery: Vec::new(),
            remove: [(node, ("m".parse().unwrap(), EVICTED))].into(),
            remove_recovery: Vec::new(),
            forget: Vec::new(),
        };
        changes(&rewrap, RewrappedKeys::default(), AT)
    }

    /// Both parts of a split network evict the same member, and one of them has set a new value. The other
    /// made `noise` more writes, so it wins where both wrote.
    #[test]
    fn evicted_member_is_listed_as_knowing_a_secret_after_a_partition() {
        for noise in [0, 20] {
            let (first, second, gone) = (key(1), key(2), key(3).node_id());
            let mut here = Document::new(genesis(&first), first.node_id());
            let founding = [
                admission(first.node_id()),
                admission(second.node_id()),
                set("secrets.token", value("old", 1, gone)),
            ];
            write(&mut here, &first, &founding);
            let mut there = Document::new(genesis(&first), second.node_id());
            sync(&here, &mut there);
            for number in 0..noise {
                write(&mut here, &first, &[set("config.noise", number)]);
            }
            write(&mut here, &first, &evicted_for(gone, "old"));
            write(&mut there, &second, &[set("secrets.token", value("new", 2, gone))]);
            write(&mut there, &second, &evicted_for(gone, "new"));
            sync(&here, &mut there);
            sync(&there, &mut here);
            let secrets = here.secrets();
            let record = &secrets[&"token".parse().unwrap()];
            let (id, value) = record.current().unwrap();
            assert_eq!((id, value.keys.len()), ("new", 0));
            let listed = record.to_rotate();
            assert_eq!(listed.get(&gone).map(|known| known.value.as_str()), Some("new"), "{noise}");
        }
    }
}
