//! The document changes that encrypt secrets for other recipients: for new members without the evicted ones,
//! or for a new recovery key.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::DocumentChange;
use raptor_model::{
    FieldChange, FieldPath, Name, NodeId, SecretExposure, SecretRecord, SecretRecords, Timestamp,
};
use raptor_planner::machines::Rewrap;
use raptor_store::document::SECRETS;
use raptor_store::secrets::envelope_encryption::seal_key;
use raptor_store::secrets::{AgeRecipient, Decryptor, PROOF_SECRET};
use raptor_sys::clock;
use serde_json::json;
use zeroize::Zeroizing;

/// A value's key, encrypted for each new recipient.
#[derive(Debug, Clone, Default)]
pub struct RewrappedKeys {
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

/// The secrets that nobody could read with a new recovery key: neither one of `openers` nor a running member
/// can decrypt them.
pub fn unreadable<'s>(
    secrets: &'s SecretRecords,
    openers: &[Decryptor],
    running: &BTreeSet<NodeId>,
) -> Vec<&'s Name> {
    let is_lost = |(name, record): &(&Name, &SecretRecord)| {
        // The signing key of backups is derived from the recovery key.
        name.as_str() != PROOF_SECRET
            && record.current().is_some_and(|(_, value)| {
                !value.keys.keys().any(|node| running.contains(node))
                    && !openers.iter().any(|opener| opener.value_key(value).is_ok())
            })
    };
    secrets.iter().filter(is_lost).map(|(name, _)| name).collect()
}

/// The changes that let the recovery key `to` read every secret that one of `openers` can read.
pub fn for_recovery_key(
    secrets: &SecretRecords,
    openers: &[Decryptor],
    to: AgeRecipient,
) -> Result<Vec<DocumentChange>, Box<dyn std::error::Error + Send + Sync>> {
    let mut changes = Vec::new();
    for (name, record) in secrets.iter().filter(|(name, _)| name.as_str() != PROOF_SECRET) {
        let Some((id, value)) = record.current() else { continue };
        let key = openers.iter().find_map(|opener| opener.value_key(value).ok());
        let Some(key) = key else { continue };
        let seed = Zeroizing::new(clock::random::<32>()?);
        let value = json!(seal_key(&key, to, &seed)?);
        let values = FieldPath::root().join(SECRETS).join(name.as_str()).join("values");
        let path = values.join(id).join("recovery").join(to.to_string()).to_string();
        changes.push(DocumentChange::Set { path, value });
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use raptor_model::Timestamp;
    use raptor_model::identity::testing::key;
    use raptor_planner::machines::EVICTED;
    use raptor_store::document::Document;
    use raptor_store::document::testing::{admission, genesis, set, sync, write};
    use raptor_store::secrets::AgeIdentity;
    use raptor_store::secrets::envelope_encryption::seal;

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

    #[test]
    fn secret_without_a_running_reader_moves_to_the_new_recovery_key() {
        let [old, new] = [1, 2].map(|seed| AgeIdentity::from_seed(&[seed; 32]));
        let member = key(1);
        let now = Timestamp::from_millis(1);
        let sealed = |readers: Vec<NodeId>| {
            let value = seal("x", readers, &[old.recipient()], now, &[3; 32]).unwrap();
            SecretRecord { values: [("v".to_owned(), value)].into(), ..SecretRecord::default() }
        };
        let secrets: SecretRecords = [
            ("held".parse().unwrap(), sealed(vec![member.node_id()])),
            ("unheld".parse().unwrap(), sealed(Vec::new())),
        ]
        .into();
        let running = [member.node_id()].into();
        let lost = |openers: &[Decryptor], running: &BTreeSet<NodeId>| {
            let lost = unreadable(&secrets, openers, running);
            lost.into_iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(lost(&[], &running), ["unheld"]);
        assert_eq!(lost(&[], &BTreeSet::new()), ["held", "unheld"]);
        let openers = [Decryptor::Recovery(old)];
        assert_eq!(lost(&openers, &BTreeSet::new()), [""; 0]);

        let changes = for_recovery_key(&secrets, &openers, new.recipient()).unwrap();
        assert_eq!(changes.len(), 2);
        let DocumentChange::Set { path, value } = &changes[1] else { panic!("{changes:?}") };
        assert_eq!(*path, format!("secrets.unheld.values.v.recovery.{}", new.recipient()));
        let (_, mut moved) = secrets.into_iter().next_back().unwrap();
        let moved = moved.values.get_mut("v").unwrap();
        moved.recovery = [(new.recipient().to_string(), value.as_str().unwrap().to_owned())].into();
        assert_eq!(Decryptor::Recovery(new).open(moved).unwrap().as_str(), "x");
    }
}
