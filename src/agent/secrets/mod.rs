//! The cluster's secrets as an agent holds them. The [`Vault`] decrypts them on demand; [`change`] writes
//! those that the members create themselves, such as the keys of certificates.

pub(crate) mod authorized_keys;
pub mod rewrap;

use std::sync::Arc;

use raptor_api::DocumentChange;
use raptor_machines::cluster_key::{ClusterKeyError, full_members};
use raptor_machines::compute::SecretLookup;
use raptor_machines::recovery_key;
use raptor_model::{SecretRecord, SecretRecords, Timestamp};
use raptor_store::document::SECRETS;
use raptor_store::secrets::envelope_encryption::seal;
use raptor_store::secrets::{Decryptor, SealError};
use raptor_sys::clock;
use serde_json::{Value, json};
use tokio::sync::watch;
use zeroize::Zeroizing;

pub use rewrap::RewrappedKeys;

/// Decryption keys and the encrypted secrets.
#[derive(Debug)]
pub struct Vault {
    openers: Vec<Decryptor>,
    records: watch::Sender<Arc<SecretRecords>>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VaultError {
    #[error("there is no secret with this name")]
    Unknown,
    /// It is encrypted for others.
    #[error("this machine has no key to decrypt it")]
    NotForUs,
    #[error("it cannot be decrypted: {0}")]
    Broken(SealError),
}

impl Vault {
    pub fn new(openers: Vec<Decryptor>) -> Self {
        Self { openers, records: watch::Sender::default() }
    }

    pub fn replace(&self, records: Arc<SecretRecords>) {
        self.records.send_if_modified(|known| {
            let is_new = *known != records;
            *known = records;
            is_new
        });
    }

    /// The encrypted secrets, and their changes.
    pub fn subscribe(&self) -> watch::Receiver<Arc<SecretRecords>> {
        self.records.subscribe()
    }

    pub fn open(&self, name: &str) -> Result<Zeroizing<String>, VaultError> {
        let records = self.records.borrow();
        let record = records.iter().find(|(known, _)| known.as_str() == name);
        let (_, value) =
            record.and_then(|(_, record)| record.current()).ok_or(VaultError::Unknown)?;
        let mut refused = VaultError::NotForUs;
        for opener in &self.openers {
            match opener.open(value) {
                Ok(text) => return Ok(text),
                Err(SealError::WrongKey) => {}
                Err(error) => refused = VaultError::Broken(error),
            }
        }
        Err(refused)
    }

    /// The id of a secret's current value; none if there is no such secret.
    pub fn version(&self, name: &str) -> Option<String> {
        let records = self.records.borrow();
        let (_, record) = records.iter().find(|(known, _)| known.as_str() == name)?;
        record.current().map(|(id, _)| id.to_owned())
    }

    /// The same as a function, for drivers.
    pub fn source(self: &Arc<Self>) -> SecretLookup {
        let vault = Arc::clone(self);
        Arc::new(move |name| vault.open(name).map_err(|error| error.to_string()))
    }
}

/// The change to `document` for a new value of the secret `name`. `public` is stored beside it in the clear.
pub fn change(
    document: &Value,
    name: &str,
    note: &str,
    text: &str,
    public: String,
    now: Timestamp,
) -> Result<DocumentChange, ClusterKeyError> {
    let recovery = recovery_key::recipients(document).unwrap_or_default();
    let seed = zeroize::Zeroizing::new(clock::random()?);
    let mut value = seal(text, full_members(document), &recovery, now, &seed)?;
    value.public = Some(public);
    let id = clock::value_id()?;
    let path = format!("{SECRETS}.{name}");
    let is_known = document.pointer(&format!("/{SECRETS}/{name}/values")).is_some();
    Ok(if is_known {
        DocumentChange::Set { path: format!("{path}.values.{id}"), value: json!(value) }
    } else {
        let values = [(id, value)].into();
        let record = SecretRecord { note: note.to_owned(), values, ..SecretRecord::default() };
        DocumentChange::Set { path, value: json!(record) }
    })
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{SecretRecord, Timestamp};
    use raptor_store::secrets::Decryptor;
    use raptor_store::secrets::envelope_encryption::seal;

    use super::*;

    #[test]
    fn only_recipients_can_decrypt_a_secret_and_get_its_latest_value() {
        let record = |holder: u64| {
            let value = |text: &str, at: u8| {
                let holders = [key(holder).node_id()];
                seal(text, holders, &[], Timestamp::from_millis(at.into()), &[at; 32]).unwrap()
            };
            let values =
                [("b".to_owned(), value("old", 1)), ("a".to_owned(), value("new", 2))].into();
            SecretRecord { values, ..SecretRecord::default() }
        };
        let name = |text: &str| text.parse().unwrap();
        let vault = Arc::new(Vault::new(vec![Decryptor::member(&key(1))]));
        assert_eq!(vault.open("mine"), Err(VaultError::Unknown));
        let mut broken = record(1);
        let value = broken.values.get_mut("a").unwrap();
        value.sealed = value.sealed.replacen(|character| character != 'A', "A", 200);
        let records =
            [(name("mine"), record(1)), (name("theirs"), record(2)), (name("broken"), broken)];
        vault.replace(Arc::new(records.into()));
        assert_eq!(vault.open("mine").unwrap().as_str(), "new");
        assert_eq!(vault.open("theirs"), Err(VaultError::NotForUs));
        assert!(matches!(vault.open("broken"), Err(VaultError::Broken(_))));
        assert_eq!(
            (vault.source())("theirs").unwrap_err(),
            "this machine has no key to decrypt it"
        );
    }

    #[test]
    fn full_members_read_the_secret_and_a_new_value_keeps_the_old_one() {
        let (full, worker) = (key(1), key(2));
        let mut document = json!({"members": {
            full.node_id().to_string(): {"role": "full"},
            worker.node_id().to_string(): {"role": "worker"},
        }});
        let now = Timestamp::from_millis(5);
        let made = change(&document, "tls-a", "note", "key", "chain".to_owned(), now).unwrap();
        let DocumentChange::Set { path, value } = made else { panic!("nothing is set") };
        assert_eq!(path, "secrets.tls-a");
        let record: SecretRecord = serde_json::from_value(value.clone()).unwrap();
        let (_, current) = record.current().unwrap();
        assert_eq!(current.public.as_deref(), Some("chain"));
        assert_eq!(Decryptor::member(&full).open(current).unwrap().as_str(), "key");
        assert!(Decryptor::member(&worker).open(current).is_err());
        document["secrets"] = json!({ "tls-a": value });
        let made = change(&document, "tls-a", "note", "new", String::new(), now).unwrap();
        let DocumentChange::Set { path, .. } = made else { panic!("nothing is set") };
        assert!(path.starts_with("secrets.tls-a.values."), "{path}");
    }
}
