//! Encrypts the secrets for a new recovery key. Members do this for the secrets that they can read; for the
//! others, only the old key can.

use std::collections::BTreeSet;

use raptor_api::DocumentChange;
use raptor_model::{FieldPath, Name, NodeId, SecretRecord, SecretRecords};
use raptor_store::document::SECRETS;
use raptor_store::secrets::envelope_encryption::seal_key;
use raptor_store::secrets::{AgeRecipient, Decryptor, PROOF_SECRET};
use raptor_sys::clock;
use serde_json::json;
use zeroize::Zeroizing;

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
///
/// # Errors
/// The system has no randomness, or the key is not valid.
pub fn rewrapped(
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
    use raptor_store::secrets::AgeIdentity;
    use raptor_store::secrets::envelope_encryption::seal;

    use super::*;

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

        let changes = rewrapped(&secrets, &openers, new.recipient()).unwrap();
        assert_eq!(changes.len(), 2);
        let DocumentChange::Set { path, value } = &changes[1] else { panic!("{changes:?}") };
        assert_eq!(*path, format!("secrets.unheld.values.v.recovery.{}", new.recipient()));
        let (_, mut moved) = secrets.into_iter().next_back().unwrap();
        let moved = moved.values.get_mut("v").unwrap();
        moved.recovery = [(new.recipient().to_string(), value.as_str().unwrap().to_owned())].into();
        assert_eq!(Decryptor::Recovery(new).open(moved).unwrap().as_str(), "x");
    }
}
