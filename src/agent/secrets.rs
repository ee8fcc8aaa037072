//! Reads and writes the cluster's encrypted secrets. The [`Vault`] decrypts them on demand.
//! `changes` writes the secrets that the members create themselves, such as the keys of
//! certificates.
//!
//! The key of a secret is encrypted again when its recipients change: when a member joins or is
//! evicted, or when the recovery key is replaced.
//!
//! This module also keeps the cluster's SSH key in `authorized_keys` on a machine that raptor has
//! created.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::request::StoredSecrets;
use raptor_machines::cluster_key::{ClusterKeyError, full_members};
use raptor_machines::compute::SecretLookup;
use raptor_machines::recovery_key;
use raptor_model::secret::{SecretAccessError, access_denial_reason};
use raptor_model::{
    AppSpec, EncryptedValue, FieldChange, Name, NodeId, SecretExposure, SecretOwner, SecretRecord,
    SecretRecords, Selector, Timestamp,
};
use raptor_planner::fields;
use raptor_planner::machines::Rewrap;
pub use raptor_store::secrets::SecretReadError;
use raptor_store::secrets::{
    AgeRecipient, AppKey, BACKUP_MAC_KEY_SECRET, Decryptor, SealError, as_text, seal, seal_key,
};
use raptor_sys::clock;
use serde_json::Value;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::process::program;

/// How long to wait for the keys of secrets to reach a member that has just joined.
const KEY_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds the cluster's encrypted secrets, and decrypts them on demand.
#[derive(Debug)]
pub struct Vault {
    decryptors: Vec<Decryptor>,
    records: watch::Sender<Arc<SecretRecords>>,
}

/// The reason why an app cannot read a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AppSecretError {
    #[error(transparent)]
    Refused(SecretAccessError),
    #[error(
        "the secret {name} does not exist (if it is external, run `raptor secret set {name}`; otherwise deploy again)"
    )]
    Missing { name: String },
    #[error("secret {name}: {error}")]
    Unreadable { name: String, error: SecretReadError },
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
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<SecretRecords>> {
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
    pub(crate) fn decrypt_value(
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
    pub(crate) fn decrypt_for_app(
        &self,
        app: &str,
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
    pub(crate) fn decrypt_bytes_for_app(
        &self,
        app: &str,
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
    pub(crate) fn decrypt_service(&self, app: &Arc<AppSpec>, service: &str) -> Arc<AppSpec> {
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
    pub(crate) fn decrypt_all_services(&self, app: &Arc<AppSpec>) -> Arc<AppSpec> {
        app.services
            .keys()
            .fold(Arc::clone(app), |app, service| self.decrypt_service(&app, service))
    }

    /// Returns the key and the decrypted secrets of `app`, with which a deploy finds out which
    /// values have changed. The agent provides them, because many users who deploy have no key of
    /// their own.
    pub(crate) async fn stored_secrets_of_app(
        &self,
        app: &str,
    ) -> Result<StoredSecrets, clock::RandomError> {
        let names = || -> Vec<String> {
            let records = self.records.borrow();
            let own = records.iter().filter(|(_, record)| record.app() == Some(app));
            own.map(|(name, _)| name.to_string()).collect()
        };

        let mut changes = self.subscribe();
        let arrival = async {
            while names().iter().any(|name| self.is_key_pending(app, name))
                && changes.changed().await.is_ok()
            {}
        };
        // Without the old values, the deploy replaces tasks that it could keep.
        let _ = tokio::time::timeout(KEY_ARRIVAL_TIMEOUT, arrival).await;

        let value = |name: String| self.decrypt(&name).ok().map(|text| (name, text.to_string()));
        let key = match self.decrypt(BACKUP_MAC_KEY_SECRET) {
            Ok(secret) => AppKey::new(secret.as_bytes(), app),
            Err(_) => AppKey::new(&clock::random_bytes::<32>()?, app),
        };
        let values = names().into_iter().filter_map(value).collect();
        Ok(StoredSecrets { key: key.to_text().to_string(), values })
    }

    /// Returns whether the secret `name` is meant for all members, but its key has not reached this
    /// member yet.
    ///
    /// A secret that `app` may not use is not awaited, because a worker never gets its key.
    pub(crate) fn is_key_pending(&self, app: &str, name: &str) -> bool {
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

    /// Returns a function with which compute drivers look up and decrypt secrets in this vault.
    pub fn secret_lookup(self: &Arc<Self>) -> SecretLookup {
        let vault = Arc::clone(self);
        Arc::new(move |name| Ok(vault.decrypt(name)?))
    }
}

/// Returns the document changes that store `text` as the new value of `name`, a secret that the
/// members manage. `public` is stored unencrypted beside the value.
pub(crate) fn store_managed_secret_changes(
    document: &Value,
    name: &str,
    note: &str,
    text: &str,
    public: String,
    now: Timestamp,
) -> Result<Vec<FieldChange>, ClusterKeyError> {
    let recovery = recovery_key::recipients(document).unwrap_or_default();
    let seed = zeroize::Zeroizing::new(clock::random_bytes()?);
    let mut value = seal(text, full_members(document), &recovery, now, &seed)?;
    value.public = Some(public);

    let id = clock::random_id()?;
    let secret = fields::secret(name);
    Ok(if secret.values().exists(document) {
        // The owner and the selector may be forged, or somebody may be removing the secret at the
        // same time.
        vec![
            secret.owner().set(&SecretOwner::Members),
            secret.select().set(&Selector::default()),
            secret.values().entry(&id).set(&value),
        ]
    } else {
        let values = [(id, value)].into();
        let record = SecretRecord {
            owner: SecretOwner::Members,
            note: note.to_owned(),
            values,
            ..SecretRecord::default()
        };
        vec![secret.set(&record)]
    })
}

/// The key of a secret's value, encrypted for each new recipient.
#[derive(Debug, Clone, Default)]
pub(crate) struct RewrappedKeys {
    /// The encrypted key for each new member.
    pub members: BTreeMap<NodeId, String>,
    /// The encrypted key for each new recovery key, keyed by the public half of the recovery key.
    pub recovery: BTreeMap<String, String>,
}

/// Returns the document changes that add and remove the recipients of a secret, as `rewrap` plans.
///
/// An evicted member is recorded with the value that it knows. During a network partition, both
/// sides may evict a member that knows different values. Both records then stay true when the sides
/// merge.
pub(crate) fn rewrap_changes(
    rewrap: &Rewrap,
    rewrapped: RewrappedKeys,
    now: Timestamp,
) -> Vec<FieldChange> {
    let values = fields::secret(rewrap.secret.as_str()).values();
    let value = values.entry(&rewrap.value);

    let mut changes = Vec::new();
    for (node, sealed) in rewrapped.members {
        changes.push(value.member_keys().entry(&node).set(&sealed));
    }
    for (public, sealed) in rewrapped.recovery {
        changes.push(value.recovery().entry(&public).set(&sealed));
    }
    for (node, (name, reason)) in &rewrap.remove {
        let exposure = SecretExposure {
            name: name.clone(),
            value: rewrap.value.clone(),
            reason: (*reason).to_owned(),
            at: now,
        };
        changes.push(value.member_keys().entry(node).unset());
        changes.push(value.exposed().entry(node).set(&exposure));
    }
    for public in &rewrap.remove_recovery {
        changes.push(value.recovery().entry(public).unset());
    }
    for id in &rewrap.forget {
        changes.push(values.entry(id).unset());
    }
    changes
}

/// Returns the secrets that could not be encrypted for a new recovery key, because neither
/// `decryptors` nor a `running` member can decrypt them.
pub fn undecryptable_secrets<'s>(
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
pub fn recovery_key_changes(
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

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// The most bytes of the script's output that an error message includes.
const OUTPUT_LENGTH_MAX: usize = 1024;

/// A shell script that writes the line `$2` into the `authorized_keys` of the user `$1`. It
/// replaces the line that ends with the same word, and removes the lines that contain a line of
/// `$3`. The file is replaced atomically.
const SCRIPT: &str = r#"
set -eu
umask 077
home=
while IFS=: read -r name _ _ _ _ directory _; do
  if [ "$name" = "$1" ]; then home=$directory; break; fi
done </etc/passwd
[ -n "$home" ] && [ -d "$home" ] || { echo "$1 has no home directory"; exit 1; }
owner=$(stat -c %u:%g "$home")
directory=$home/.ssh file=$home/.ssh/authorized_keys mark=${2##* }
[ -d "$directory" ] || { mkdir "$directory"; chown "$owner" "$directory"; }
revoked=${3:-"no key is revoked"}
if [ -f "$file" ] && grep -qxF -e "$2" "$file" && [ "$(grep -c -e " $mark\$" "$file")" = 1 ] &&
  ! grep -qF -e "$revoked" "$file"; then
  exit 0
fi
new=$file.raptor-$$
trap 'rm -f "$new"' EXIT
{
  if [ -f "$file" ]; then grep -v -e " $mark\$" "$file" | grep -vF -e "$revoked" || :; fi
  printf '%s\n' "$2"
} >"$new"
chown "$owner" "$new"
mv "$new" "$file"
"#;

/// A failure to update `authorized_keys`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AuthorizeError {
    /// The script could not be started, or has timed out.
    #[error("{cause}")]
    NotRun { cause: program::ProgramError },
    #[error("exit status {status}: {}", output.trim())]
    Failed { status: i32, output: String },
}

/// Adds `line` to the `authorized_keys` of `user`, and replaces an earlier line that ends with the
/// same word. The keys in `revoked`, which has one Base64 key per line, are removed.
pub(crate) async fn update_authorized_keys(
    user: &str,
    line: &str,
    revoked: &str,
) -> Result<(), AuthorizeError> {
    let argv = ["sh", "-c", SCRIPT, "sh", user, line, revoked].map(str::to_owned);
    let output =
        program::run_and_capture(&argv, Stdio::null(), SCRIPT_TIMEOUT, OUTPUT_LENGTH_MAX).await;
    let output = output.map_err(|cause| AuthorizeError::NotRun { cause })?;
    match output.status {
        0 => Ok(()),
        status => Err(AuthorizeError::Failed { status, output: output.text }),
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{SecretRecord, Timestamp};
    use raptor_planner::machines::REASON_EVICTED;
    use raptor_store::document::Document;
    use raptor_store::document::testing::{admission, genesis, set, sync, write};
    use raptor_store::secrets::{AgeIdentity, Decryptor, seal};
    use serde_json::json;

    use super::*;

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
            (vault.secret_lookup())("theirs").unwrap_err().to_string(),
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

            assert_eq!(*vault.decrypt_bytes_for_app("shop", "key").unwrap(), content);
            assert_eq!(
                vault.decrypt_for_app("shop", "key").unwrap_err().to_string(),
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
            (SecretOwner::App("shop".to_owned()), true),
            (SecretOwner::App("blog".to_owned()), false),
            (SecretOwner::Unknown, false),
        ] {
            let values = [("a".to_owned(), value.clone())].into();
            let record = SecretRecord { owner: owner.clone(), values, ..SecretRecord::default() };
            vault.replace(Arc::new([("token".parse().unwrap(), Arc::new(record))].into()));
            assert_eq!(vault.is_key_pending("shop", "token"), is_awaited, "{owner:?}");
        }
    }

    #[test]
    fn full_members_read_the_secret_and_a_new_value_keeps_the_old_one() {
        let full = key(1);
        let worker = key(2);
        let mut document = json!({"members": {
            full.node_id().to_string(): {"role": "full"},
            worker.node_id().to_string(): {"role": "worker"},
        }});
        let now = Timestamp::from_millis(5);
        let made = store_managed_secret_changes(
            &document,
            "tls-a",
            "note",
            "key",
            "chain".to_owned(),
            now,
        )
        .unwrap();
        let [FieldChange::Set { path, value }] = made.as_slice() else { panic!("{made:?}") };
        assert_eq!(path.to_string(), "secrets.tls-a");
        let record: SecretRecord = serde_json::from_value(value.clone()).unwrap();
        assert!(record.is_managed("tls-a"));
        let (_, current) = record.current().unwrap();
        assert_eq!(current.public.as_deref(), Some("chain"));
        assert_eq!(Decryptor::member(&full).open(current).unwrap().as_str(), "key");
        assert!(Decryptor::member(&worker).open(current).is_err());
        document["secrets"] = json!({ "tls-a": value });
        let made =
            store_managed_secret_changes(&document, "tls-a", "note", "new", String::new(), now)
                .unwrap();
        let [owner, select, FieldChange::Set { path, .. }] = made.as_slice() else {
            panic!("{made:?}")
        };
        assert_eq!(*owner, set("secrets.tls-a.owner", "members"));
        assert_eq!(*select, set("secrets.tls-a.select", ""));
        assert!(path.to_string().starts_with("secrets.tls-a.values."), "{path}");
    }

    const AT: Timestamp = Timestamp::from_millis(5);

    fn value(id: &str, set_at: u64, recipient: NodeId) -> serde_json::Value {
        let set_at = Timestamp::from_millis(set_at);
        json!({"values": {id: {"set_at": set_at, "sealed": "", "keys": {recipient.to_string(): ""}}}})
    }

    fn evicted_for(node: NodeId, value: &str) -> Vec<FieldChange> {
        let rewrap = Rewrap {
            secret: "token".parse().unwrap(),
            value: value.to_owned(),
            add: Vec::new(),
            add_recovery: Vec::new(),
            remove: [(node, ("m".parse().unwrap(), REASON_EVICTED))].into(),
            remove_recovery: Vec::new(),
            forget: Vec::new(),
        };
        rewrap_changes(&rewrap, RewrappedKeys::default(), AT)
    }

    #[test]
    fn new_value_keeps_its_owner_and_selector_after_a_concurrent_removal() {
        let first = key(1);
        let second = key(2);
        let secret = |id: &str| {
            let mut record = value(id, 1, first.node_id());
            record["owner"] = json!({"app": "shop"});
            record["select"] = json!("zone=home");
            set("secrets.token", record)
        };
        let mut here = Document::new(genesis(&first), first.node_id());
        write(
            &mut here,
            &first,
            &[admission(first.node_id()), admission(second.node_id()), secret("old")],
        );
        let mut there = Document::new(genesis(&first), second.node_id());
        sync(&here, &mut there);

        // The unrelated writes make the new value later than the removal.
        write(&mut here, &first, &[fields::secret("token").unset()]);
        for number in 0..5 {
            write(&mut there, &second, &[set("config.noise", number)]);
        }
        write(&mut there, &second, &[secret("new")]);
        sync(&there, &mut here);

        let secrets = raptor_store::document::Records::read(&here).secrets;
        let record = &secrets["token"];
        assert_eq!(record.current().unwrap().0, "new");
        assert_eq!(record.app(), Some("shop"));
        assert_eq!(record.select.to_string(), "zone=home");
    }

    /// Both sides of a network partition evict the same member, and one side has set a new value.
    /// The other side has made `noise` more writes, so it wins where both have written.
    #[test]
    fn evicted_member_is_listed_as_knowing_a_secret_after_a_partition() {
        for noise in [0, 20] {
            let first = key(1);
            let second = key(2);
            let gone = key(3).node_id();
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
            let secrets = raptor_store::document::Records::read(&here).secrets;
            let record = &secrets["token"];
            let (id, value) = record.current().unwrap();
            assert_eq!((id, value.keys.len()), ("new", 0));
            let listed = record.current_value_exposures();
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
