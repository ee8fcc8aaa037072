//! Decrypts the cluster's secrets on demand.

use std::sync::Arc;

use raptor_machines::compute::SecretLookup;
use raptor_model::SecretRecords;
use raptor_store::secrets::{Decryptor, SealError};
use tokio::sync::watch;
use zeroize::Zeroizing;

/// Decryption keys and the encrypted secrets.
#[derive(Debug)]
pub struct Vault {
    openers: Vec<Decryptor>,
    records: watch::Sender<Arc<SecretRecords>>,
}

/// Why a secret cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VaultError {
    /// The secret does not exist.
    #[error("there is no secret with this name")]
    Unknown,
    /// It is encrypted for others.
    #[error("this machine has no key to decrypt it")]
    NotForUs,
    /// The encrypted data is damaged.
    #[error("it cannot be decrypted: {0}")]
    Broken(SealError),
}

impl Vault {
    /// A vault with these keys and no secrets.
    pub fn new(openers: Vec<Decryptor>) -> Self {
        Self { openers, records: watch::Sender::default() }
    }

    /// Replaces the secrets.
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

    /// Decrypts a secret.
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

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{SecretRecord, Timestamp};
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
        value.sealed = value.sealed.replacen(|letter| letter != 'A', "A", 200);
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
}
