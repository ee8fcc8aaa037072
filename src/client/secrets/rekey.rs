//! Lets a new recovery key decrypt the existing secrets.

use std::collections::BTreeSet;
use std::sync::Arc;

use raptor_model::{FieldChange, Name, NodeId, SecretRecord, SecretRecords};
use raptor_planner::fields;
use raptor_store::secrets::{AgeRecipient, BACKUP_MAC_KEY_SECRET, Decryptor, seal_key};
use raptor_sys::clock;
use zeroize::Zeroizing;

/// Returns the secrets that could not be encrypted for a new recovery key, because neither
/// `decryptors` nor a `running` member can decrypt them.
pub(super) fn undecryptable_secrets<'s>(
    secrets: &'s SecretRecords,
    decryptors: &[Decryptor],
    running: &BTreeSet<NodeId>,
) -> Vec<&'s Name> {
    let is_lost = |(name, record): &(&Name, &Arc<SecretRecord>)| {
        // The signing key of backups is derived from the recovery key.
        name.as_str() != BACKUP_MAC_KEY_SECRET
            && record.current().is_some_and(|(_, value)| {
                !value.keys.keys().any(|node| running.contains(node))
                    && !decryptors
                        .iter()
                        .any(|decryptor| decryptor.decrypt_value_key(value).is_ok())
            })
    };
    secrets.iter().filter(is_lost).map(|(name, _)| name).collect()
}

/// Returns the document changes that let the recovery key `to` decrypt every secret that
/// `decryptors` can decrypt.
///
/// # Errors
///
/// Fails if the operating system provides no randomness, or if a key cannot be encrypted for `to`.
pub(super) fn recovery_key_changes(
    secrets: &SecretRecords,
    decryptors: &[Decryptor],
    to: AgeRecipient,
) -> Result<Vec<FieldChange>, Box<dyn std::error::Error + Send + Sync>> {
    let mut changes = Vec::new();
    for (name, record) in secrets.iter().filter(|(name, _)| name.as_str() != BACKUP_MAC_KEY_SECRET)
    {
        let Some((id, value)) = record.current() else { continue };
        let key = decryptors.iter().find_map(|decryptor| decryptor.decrypt_value_key(value).ok());
        let Some(key) = key else { continue };
        let seed = Zeroizing::new(clock::random_bytes::<32>()?);
        let recovery = fields::secret(name.as_str()).values().entry(id).recovery();
        changes.push(recovery.entry(&to.to_string()).set(&seal_key(&key, to, &seed)?));
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use raptor_model::Timestamp;
    use raptor_model::identity::testing::key;
    use raptor_store::secrets::{AgeIdentity, seal};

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
            ("held".parse().unwrap(), sealed(vec![member.node_id()]).into()),
            ("unheld".parse().unwrap(), sealed(Vec::new()).into()),
        ]
        .into();
        let running = [member.node_id()].into();
        let lost = |decryptors: &[Decryptor], running: &BTreeSet<NodeId>| {
            let lost = undecryptable_secrets(&secrets, decryptors, running);
            lost.into_iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(lost(&[], &running), ["unheld"]);
        assert_eq!(lost(&[], &BTreeSet::new()), ["held", "unheld"]);
        let decryptors = [Decryptor::Recovery(old)];
        assert_eq!(lost(&decryptors, &BTreeSet::new()), [""; 0]);

        let changes = recovery_key_changes(&secrets, &decryptors, new.recipient()).unwrap();
        assert_eq!(changes.len(), 2);
        let FieldChange::Set { path, value } = &changes[1] else { panic!("{changes:?}") };
        assert_eq!(
            path.to_string(),
            format!("secrets.unheld.values.v.recovery.{}", new.recipient())
        );
        let (_, mut moved) = secrets.into_iter().next_back().unwrap();
        let moved = Arc::make_mut(&mut moved).values.get_mut("v").unwrap();
        moved.recovery = [(new.recipient().to_string(), value.as_str().unwrap().to_owned())].into();
        assert_eq!(Decryptor::Recovery(new).open(moved).unwrap().as_str(), "x");
    }
}
