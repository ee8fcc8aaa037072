//! Holds the cluster's encrypted secrets, and decrypts them on demand.

use std::sync::Arc;

use raptor_model::secret::{SecretAccessError, access_denial_reason};
use raptor_model::{AppName, AppSpec, EncryptedValue, SecretRecords, ServiceName};
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::secrets::{Decryptor, SealError, SecretReadError, as_text};

/// Holds the cluster's encrypted secrets, and decrypts them on demand.
#[derive(Debug)]
pub struct Vault {
    decryptors: Vec<Decryptor>,
    records: watch::Sender<Arc<SecretRecords>>,
}

/// The reason why an app cannot read a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppSecretError {
    /// The secret belongs to another app, or to the members.
    #[error(transparent)]
    Refused(SecretAccessError),
    /// No secret has that name.
    #[error(
        "the secret {name} does not exist (if it is external, run `raptor secret set {name}`; otherwise deploy again)"
    )]
    Missing {
        /// The name of the secret.
        name: String,
    },
    /// This member cannot decrypt the secret, or the app needs text and the value is binary.
    #[error("secret {name}: {error}")]
    Unreadable {
        /// The name of the secret.
        name: String,
        /// The cause.
        error: SecretReadError,
    },
}

impl Vault {
    /// Creates an empty vault, which tries each of `decryptors` in turn to decrypt a secret.
    pub fn new(decryptors: Vec<Decryptor>) -> Self {
        Self { decryptors, records: watch::Sender::default() }
    }

    /// Replaces all encrypted secrets, and notifies the subscribers if they have changed.
    pub fn replace(&self, records: Arc<SecretRecords>) {
        self.records.send_if_modified(|known| {
            let is_new = *known != records;
            *known = records;
            is_new
        });
    }

    /// Returns a receiver that is notified when the encrypted secrets change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<SecretRecords>> {
        self.records.subscribe()
    }

    /// Decrypts the current value of the secret `name`.
    ///
    /// # Errors
    ///
    /// Fails if the secret does not exist, if none of the vault's keys is a recipient, or if the
    /// value is damaged.
    pub fn decrypt(&self, name: &str) -> Result<Zeroizing<String>, SecretReadError> {
        self.decrypt_from_records(&self.records(), name)
    }

    /// Returns a snapshot of the encrypted secrets, which [`Self::decrypt_from_records`] can
    /// decrypt.
    pub fn records(&self) -> Arc<SecretRecords> {
        Arc::clone(&self.records.borrow())
    }

    /// Decrypts the secret `name` from a snapshot of the records. Use this instead of
    /// [`Self::decrypt`] to read a value together with its record, because the event loop may
    /// replace the vault's records between two reads.
    ///
    /// # Errors
    ///
    /// Fails if the secret does not exist, or if this member cannot decrypt it.
    pub fn decrypt_from_records(
        &self,
        records: &SecretRecords,
        name: &str,
    ) -> Result<Zeroizing<String>, SecretReadError> {
        let bytes = self.decrypt_bytes(records, name)?;
        let text = str::from_utf8(&bytes).map_err(|_| SecretReadError::Binary)?;
        Ok(Zeroizing::new(text.to_owned()))
    }

    /// Like [`Self::decrypt_from_records`], but also decrypts a binary value.
    ///
    /// # Errors
    ///
    /// Fails if the secret does not exist, or if this member cannot decrypt it.
    pub fn decrypt_bytes(
        &self,
        records: &SecretRecords,
        name: &str,
    ) -> Result<Zeroizing<Vec<u8>>, SecretReadError> {
        let record = records.get(name).ok_or(SecretReadError::Unknown)?;
        let (_, value) = record.current().ok_or(SecretReadError::Unknown)?;
        self.decrypt_value(value)
    }

    /// Decrypts `value` with the first of the vault's keys that is one of its recipients.
    ///
    /// # Errors
    ///
    /// Fails if none of the keys is a recipient, or if the value is damaged.
    pub fn decrypt_value(
        &self,
        value: &EncryptedValue,
    ) -> Result<Zeroizing<Vec<u8>>, SecretReadError> {
        let mut last_error = SecretReadError::NotForUs;
        for decryptor in &self.decryptors {
            match decryptor.open_bytes(value) {
                Ok(bytes) => return Ok(bytes),
                Err(SealError::WrongKey) => {}
                Err(error) => last_error = SecretReadError::Broken(error),
            }
        }
        Err(last_error)
    }

    /// Decrypts a secret for the tasks of `app`.
    ///
    /// # Errors
    ///
    /// Fails if `app` may not have the secret, if this member cannot decrypt it, or if it is
    /// binary.
    pub fn decrypt_for_app(
        &self,
        app: &AppName,
        name: &str,
    ) -> Result<Zeroizing<String>, AppSecretError> {
        let bytes = self.decrypt_bytes_for_app(app, name)?;
        let text = as_text(&bytes).ok_or_else(|| AppSecretError::Unreadable {
            name: name.to_owned(),
            error: SecretReadError::Binary,
        })?;
        Ok(Zeroizing::new(text.to_owned()))
    }

    /// Like [`Self::decrypt_for_app`], but also decrypts a binary value.
    ///
    /// # Errors
    ///
    /// Fails if `app` may not have the secret, or if this member cannot decrypt it.
    pub fn decrypt_bytes_for_app(
        &self,
        app: &AppName,
        name: &str,
    ) -> Result<Zeroizing<Vec<u8>>, AppSecretError> {
        let records = self.records();
        if let Some(reason) = access_denial_reason(&records, name, app) {
            return Err(AppSecretError::Refused(reason));
        }
        self.decrypt_bytes(&records, name).map_err(|error| match error {
            SecretReadError::Unknown => AppSecretError::Missing { name: name.to_owned() },
            error => AppSecretError::Unreadable { name: name.to_owned(), error },
        })
    }

    /// Returns `app` with the sealed (encrypted) values of `service` decrypted. If this member
    /// cannot decrypt them, `app` is returned unchanged.
    pub fn decrypt_service(&self, app: &Arc<AppSpec>, service: &ServiceName) -> Arc<AppSpec> {
        let secret = app.services.get(service).and_then(|spec| spec.sealed.as_ref());
        let mut app = Arc::clone(app);
        if let Some(secret) = secret
            && let Ok(text) = self.decrypt_for_app(&app.name, secret)
        {
            Arc::make_mut(&mut app).unseal(service, &text);
        }
        app
    }

    /// Returns `app` with the sealed values of all services decrypted. This includes the options of
    /// volumes, which are sealed with the services that use them.
    pub fn decrypt_all_services(&self, app: &Arc<AppSpec>) -> Arc<AppSpec> {
        app.services
            .keys()
            .fold(Arc::clone(app), |app, service| self.decrypt_service(&app, service))
    }

    /// Returns whether the secret `name` is meant for all members, but its key has not reached this
    /// member yet.
    ///
    /// A secret that `app` may not use is not awaited, because a worker never gets its key.
    pub fn is_key_pending(&self, app: &AppName, name: &str) -> bool {
        let records = self.records();
        let is_for_all = records.get(name).is_some_and(|record| record.select.is_empty());
        is_for_all
            && access_denial_reason(&records, name, app).is_none()
            && self.decrypt_from_records(&records, name) == Err(SecretReadError::NotForUs)
    }

    /// Returns the id of a secret's current value, or `None` if the secret does not exist.
    pub fn version(&self, name: &str) -> Option<String> {
        let records = self.records.borrow();
        records.get(name)?.current().map(|(id, _)| id.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{SecretOwner, SecretRecord, Timestamp};

    use super::*;

    const AT: Timestamp = Timestamp::from_millis(5);
    use crate::secrets::seal;

    #[test]
    fn only_recipients_can_decrypt_a_secret_and_get_its_latest_value() {
        let record = |recipient: u64| {
            let value = |text: &str, at: u8| {
                let recipients = [key(recipient).node_id()];
                seal(text, recipients, &[], Timestamp::from_millis(at.into()), &[at; 32]).unwrap()
            };
            let values =
                [("b".to_owned(), value("old", 1)), ("a".to_owned(), value("new", 2))].into();
            SecretRecord { values, ..SecretRecord::default() }
        };
        let name = |text: &str| text.parse().unwrap();
        let vault = Arc::new(Vault::new(vec![Decryptor::member(&key(1))]));
        assert_eq!(vault.decrypt("mine"), Err(SecretReadError::Unknown));
        let mut broken = record(1);
        let value = broken.values.get_mut("a").unwrap();
        value.sealed = value.sealed.replacen(|character| character != 'A', "A", 200);
        let records =
            [(name("mine"), record(1)), (name("theirs"), record(2)), (name("broken"), broken)];
        vault.replace(Arc::new(records.map(|(name, record)| (name, Arc::new(record))).into()));
        assert_eq!(vault.decrypt("mine").unwrap().as_str(), "new");
        assert_eq!(vault.decrypt("theirs"), Err(SecretReadError::NotForUs));
        assert!(matches!(vault.decrypt("broken"), Err(SecretReadError::Broken(_))));
        assert_eq!(
            vault.decrypt("theirs").unwrap_err().to_string(),
            "this machine has no key to decrypt it"
        );
    }

    #[test]
    fn binary_secret_is_decrypted_for_a_file_but_not_as_text() {
        let vault = Vault::new(vec![Decryptor::member(&key(1))]);
        for content in [&b"\xff\xfe\n"[..], b"a\0b"] {
            let value = seal(content, [key(1).node_id()], &[], AT, &[1; 32]).unwrap();
            let values = [("a".to_owned(), value)].into();
            let record = SecretRecord { values, ..SecretRecord::default() };
            vault.replace(Arc::new([("key".parse().unwrap(), Arc::new(record))].into()));

            assert_eq!(*vault.decrypt_bytes_for_app(&"shop".into(), "key").unwrap(), content);
            assert_eq!(
                vault.decrypt_for_app(&"shop".into(), "key").unwrap_err().to_string(),
                "secret key: it is binary data, which can only be mounted as a file"
            );
        }
    }

    #[test]
    fn secret_that_the_app_may_not_use_is_not_awaited() {
        let vault = Vault::new(vec![Decryptor::member(&key(1))]);
        let value = seal("text", [key(2).node_id()], &[], AT, &[1; 32]).unwrap();

        for (owner, is_awaited) in [
            (SecretOwner::User, true),
            (SecretOwner::App("shop".into()), true),
            (SecretOwner::App("blog".into()), false),
            (SecretOwner::Unknown, false),
        ] {
            let values = [("a".to_owned(), value.clone())].into();
            let record = SecretRecord { owner: owner.clone(), values, ..SecretRecord::default() };
            vault.replace(Arc::new([("token".parse().unwrap(), Arc::new(record))].into()));
            assert_eq!(vault.is_key_pending(&"shop".into(), "token"), is_awaited, "{owner:?}");
        }
    }
}
