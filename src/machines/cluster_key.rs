//! Manages the cluster's own SSH key, which can log in to every machine that raptor has created.
//!
//! The private half is a cluster secret that is encrypted for the full members and the recovery
//! key, so any full member can reach those machines. See `docs/internals/security.md`.

use std::time::Duration;

use raptor_model::{
    ClusterRecords, EncryptedValue, FieldChange, NodeId, Purpose, SecretOwner, SecretRecord,
    SshKey, Timestamp,
};
use raptor_planner::fields;
use raptor_store::secrets::{AgeRecipient, SealError, seal};
use raptor_sys::clock::{self, RandomError};
use zeroize::Zeroizing;

use crate::recovery_key;

pub use raptor_model::secret::CLUSTER_SSH_KEY_SECRET;

/// The description of the key that `raptor secret ls` shows.
const NOTE: &str = "logs in to all machines that raptor created; managed by the members";

/// The minimum age at which a key is replaced because an evicted member knows it. Without this
/// limit, a cluster that often loses machines would create keys all the time.
const REPLACE_AFTER: Duration = Duration::from_secs(3600);

/// The reason why the cluster's SSH key could not be created.
#[derive(Debug, thiserror::Error)]
pub enum ClusterKeyError {
    /// The private key could not be encrypted.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The system provided no random numbers.
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// Generates an SSH key pair, and encrypts its private half for the members in `recipients` and for
/// the `recovery` keys. Returns a new value id and the encrypted value.
///
/// # Errors
///
/// Fails if the system provides no random numbers, or if the encryption fails.
pub fn generate_encrypted(
    recipients: impl IntoIterator<Item = NodeId>,
    recovery: &[AgeRecipient],
    now: Timestamp,
) -> Result<(String, EncryptedValue), ClusterKeyError> {
    let key = SshKey::from_seed(&Zeroizing::new(clock::random_bytes()?));
    let seed = Zeroizing::new(clock::random_bytes()?);
    let mut value = seal(&key.secret_file, recipients, recovery, now, &seed)?;
    value.public = Some(format!("{} {CLUSTER_SSH_KEY_SECRET}", key.public_line()));
    Ok((clock::random_id()?, value))
}

/// Returns the secret's record for the document, with the value id and the value from
/// [`generate_encrypted`] as its only value.
pub fn secret_record((id, value): (String, EncryptedValue)) -> SecretRecord {
    let values = [(id, value)].into();
    SecretRecord {
        owner: SecretOwner::Members,
        note: NOTE.to_owned(),
        values,
        ..SecretRecord::default()
    }
}

/// Returns whether the cluster needs a new SSH key: either it has none, or an evicted member knows
/// the key and the key is old enough.
pub(crate) fn is_renewal_due(record: Option<&SecretRecord>, now: Timestamp) -> bool {
    let Some((_, value)) = record.and_then(SecretRecord::current) else { return true };
    let is_exposed = record.is_some_and(|record| !record.current_value_exposures().is_empty());
    is_exposed && now.since(value.set_at) >= REPLACE_AFTER
}

/// Returns the public half of the current key as a line of `authorized_keys`, or `None` if it is
/// missing or malformed.
pub fn public_key_in_record(record: &SecretRecord) -> Option<&str> {
    let (_, value) = record.current()?;
    value.public.as_deref().filter(|line| is_valid_public_key(line))
}

/// Returns the public half of the cluster's SSH key in `document`, or `None` if there is no valid
/// one.
pub(crate) fn public_key_in_document(document: &ClusterRecords) -> Option<String> {
    let record = fields::secret(CLUSTER_SSH_KEY_SECRET).get(document)?;
    public_key_in_record(&record).map(str::to_owned)
}

/// Returns the document change that stores a new SSH key, or `None` if no new key is due. If two
/// members do this at the same time, one of the keys wins.
///
/// # Errors
///
/// Fails if the system provides no random numbers, or if the encryption fails.
pub fn renewal_change_if_due(
    document: &ClusterRecords,
    now: Timestamp,
) -> Result<Option<FieldChange>, ClusterKeyError> {
    let known = fields::secret(CLUSTER_SSH_KEY_SECRET).json(document);
    let known = known.map(|record| serde_json::from_value::<SecretRecord>(record.clone()));
    // An unknown format comes from a newer version, whose members will handle it.
    let Ok(known) = known.transpose() else { return Ok(None) };
    if is_renewal_due(known.as_ref(), now) {
        new_key_change(document, now).map(Some)
    } else {
        Ok(None)
    }
}

/// Returns the document change that stores a new SSH key, even if none is due. The key is encrypted
/// for all full members and the recovery keys.
///
/// # Errors
///
/// Fails if the system provides no random numbers, or if the encryption fails.
pub fn new_key_change(
    document: &ClusterRecords,
    now: Timestamp,
) -> Result<FieldChange, ClusterKeyError> {
    let secret = fields::secret(CLUSTER_SSH_KEY_SECRET);
    let recovery = recovery_key::recipients(document).unwrap_or_default();
    let (id, value) = generate_encrypted(full_members(document), &recovery, now)?;
    Ok(if secret.values().exists(document) {
        secret.values().entry(&id).set(&value)
    } else {
        secret.set(&secret_record((id, value)))
    })
}

/// Returns the members in `document` that have the role `full` and are not evicted.
pub fn full_members(document: &ClusterRecords) -> Vec<NodeId> {
    let mut nodes = fields::members().keys(document);
    nodes.retain(|node| {
        let member = fields::member(*node);
        member.role().get(document).unwrap_or_default().may(Purpose::HoldClusterKeys)
            && !member.evicted().is_true(document)
    });
    nodes
}

/// The maximum length of a public key line, in bytes.
const KEY_LENGTH_MAX: usize = 512;

/// Returns whether `line` is a public key as `ssh-keygen -t ed25519` writes it, without options.
/// Nothing else may be written to `authorized_keys`.
pub fn is_valid_public_key(line: &str) -> bool {
    let mut words = line.split(' ');
    let is_base64 = |word: &str| {
        word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
    };
    line.len() <= KEY_LENGTH_MAX
        && !line.chars().any(char::is_control)
        && words.next() == Some("ssh-ed25519")
        && words.next().is_some_and(|word| word.len() >= 64 && is_base64(word))
}

#[cfg(test)]
mod tests {
    use raptor_model::SecretExposure;
    use raptor_model::identity::testing::key;
    use raptor_store::secrets::Decryptor;
    use serde_json::json;

    use super::*;

    #[test]
    fn member_decrypts_the_cluster_ssh_key_and_finds_its_public_key() {
        let member = key(1);
        let now = Timestamp::from_millis(1);
        let created = secret_record(generate_encrypted([member.node_id()], &[], now).unwrap());
        let (_, value) = created.current().unwrap();
        let secret = Decryptor::member(&member).open(value).unwrap();
        assert!(secret.starts_with("-----BEGIN OPENSSH PRIVATE KEY-----\n"));
        let line = public_key_in_record(&created).unwrap();
        assert!(line.starts_with("ssh-ed25519 ") && line.ends_with(" cluster-ssh"), "{line}");
        assert!(!line.contains(secret.lines().nth(1).unwrap()));
        let document = json!({"secrets": {"cluster-ssh": created}});
        assert_eq!(public_key_in_document(&document.clone().into()).as_deref(), Some(line));
        // An invalid key of a member must not be used.
        let mut wrong = created.clone();
        let value = wrong.values.values_mut().next().unwrap();
        value.public = Some(format!("command=\"true\" {line}"));
        assert_eq!(public_key_in_record(&wrong), None);
    }

    #[test]
    fn cluster_ssh_key_is_created_for_full_members_and_replaced_when_exposed() {
        let full = key(1).node_id();
        let worker = key(2).node_id();
        let gone = key(3).node_id();
        let members = json!({
            full.to_string(): {"role": "full"}, worker.to_string(): {"role": "worker"},
            gone.to_string(): {"role": "full", "evicted": true},
        });
        let mut document = json!({"members": members});
        let now = Timestamp::from_millis(10_000_000);
        let created = renewal_change_if_due(&document.clone().into(), now).unwrap();
        let Some(FieldChange::Set { path, value }) = created else { panic!("none is made") };
        assert_eq!(path.to_string(), "secrets.cluster-ssh");
        let first: SecretRecord = serde_json::from_value(value.clone()).unwrap();
        let (id, recipients) =
            first.current().map(|(id, value)| (id.to_owned(), &value.keys)).unwrap();
        assert_eq!(recipients.keys().collect::<Vec<_>>(), [&full]);
        document["secrets"] = json!({ "cluster-ssh": value });
        let later = now.after(REPLACE_AFTER);
        assert!(renewal_change_if_due(&document.clone().into(), later).unwrap().is_none());
        document["secrets"]["cluster-ssh"]["values"][&id]["exposed"] =
            json!({gone.to_string(): {"name": "m", "value": id, "reason": "r", "at": now}});
        let created = renewal_change_if_due(&document.clone().into(), later).unwrap();
        let Some(FieldChange::Set { path, .. }) = created else { panic!("none is made") };
        let path = path.to_string();
        assert!(path.starts_with("secrets.cluster-ssh.values.") && !path.ends_with(&id), "{path}");
        document["secrets"]["cluster-ssh"] = json!({"values": 7});
        assert!(
            renewal_change_if_due(&document.clone().into(), later).unwrap().is_none(),
            "it is a later build's"
        );
    }

    #[test]
    fn exposed_cluster_ssh_key_is_replaced_after_a_minimum_interval() {
        let now = Timestamp::from_millis(10_000_000);
        assert!(is_renewal_due(None, now));
        let (id, value) = generate_encrypted([key(1).node_id()], &[], now).unwrap();
        let mut known = secret_record((id.clone(), value));
        let later = now.after(REPLACE_AFTER);
        assert!(!is_renewal_due(Some(&known), later), "nobody knows it");
        let reason = "evicted".to_owned();
        let exposure = SecretExposure { name: "m".parse().unwrap(), value: id, reason, at: now };
        let value = known.values.values_mut().next().unwrap();
        value.exposed.insert(key(2).node_id(), exposure);
        assert!(!is_renewal_due(Some(&known), now) && is_renewal_due(Some(&known), later));
        known.values.clear();
        assert!(is_renewal_due(Some(&known), now), "there is none");
    }
}
