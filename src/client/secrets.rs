//! Encrypts secrets for the members that may read them, decrypts them with the keys in the home
//! directory, and finds the apps and settings that need them.

pub mod recovery;
mod rekey;
pub mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use raptor_api::{AgentStatus, WriteRequest};
use raptor_machines::compute::SecretLookup;
use raptor_machines::config::{Home, identity_file};
use raptor_machines::executor::backup_signing_key_change;
use raptor_machines::recovery_key;
use raptor_model::{
    AppName, AppRecord, ClusterId, ClusterRecords, EncryptedValue, EventKind, FieldChange,
    FieldPath, Member, Name, NodeId, Problem, SecretOwner, SecretRecord, Selector,
};
use raptor_planner::fields;
use raptor_planner::fields::RecoveryKeyRecord;
use raptor_planner::machines::RecipientCandidate;
use raptor_planner::problems::cluster::ClusterCondition;
use raptor_store::secrets::{AgeRecipient, BACKUP_MAC_KEY_SECRET, Decryptor, Vault, seal};
use raptor_sys::clock::{self, wall_clock};
use serde_json::Value;

use crate::connect::agent::Connection;
use crate::error::{CommandError, ErrorKind};
use crate::journal::{self, AuditEvent};
use crate::secrets::rekey::recovery_key_changes;
use crate::session::Session;

/// Encrypts the value that `text` returns, and returns the change that stores it as the only value
/// of the secret `name`.
pub(crate) async fn encrypted_change(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    name: &Name,
    record: SecretRecord,
    text: impl FnOnce() -> Result<zeroize::Zeroizing<String>, CommandError>,
) -> Result<FieldChange, CommandError> {
    Ok(store_record_change(
        name,
        &with_encrypted_value(session, connection, document, name, record, text).await?,
    ))
}

/// Returns the change that stores `record` as the secret `name`.
pub(crate) fn store_record_change(name: &Name, record: &SecretRecord) -> FieldChange {
    fields::secret(name.as_str()).set(record)
}

/// Returns `record` with the encrypted result of `content` as its only value. `content` is only
/// called if some member or recovery key could decrypt the value.
pub(crate) async fn with_encrypted_value<Content: AsRef<[u8]>>(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    name: &Name,
    mut record: SecretRecord,
    content: impl FnOnce() -> Result<Content, CommandError>,
) -> Result<SecretRecord, CommandError> {
    let members = connection.client.members().await?;
    record.values = encrypt(session, &members, document, name, &record.select, content)?;
    Ok(record)
}

/// Encrypts the result of `content` for the `members` that match `select`, and for the recovery
/// keys. Returns the one value of the secret `name`, by its new id.
pub(crate) fn encrypt<Content: AsRef<[u8]>>(
    session: &Session,
    members: &[Member],
    document: &ClusterRecords,
    name: &Name,
    select: &Selector,
    content: impl FnOnce() -> Result<Content, CommandError>,
) -> Result<BTreeMap<String, EncryptedValue>, CommandError> {
    let recipient_members = member_recipients(members, name, select);
    let recovery = public_recovery_keys(document)?;
    if recipient_members.is_empty() && recovery.is_empty() {
        return Err(CommandError::user(
            "no member could read the secret, and there is no recovery key",
        )
        .with_hint(
            "choose labels that `raptor members -o wide` shows, or create a recovery key: \
                 `raptor secret recovery --new`",
        ));
    }
    if recipient_members.is_empty() {
        session.note("no member can read the secret yet; only the recovery key can decrypt it");
    }

    let content = content()?;
    let random_error = |error| CommandError::from_error_chain(ErrorKind::User, &error);
    let seed = zeroize::Zeroizing::new(clock::random_bytes::<32>().map_err(random_error)?);
    let value = seal(content, recipient_members, &recovery, wall_clock(), &seed)
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    let id = clock::random_id().map_err(random_error)?;
    Ok([(id, value)].into())
}

/// Returns the full members for which the secret `name` is encrypted: those that are known to match
/// `select`. These members later encrypt it for the workers.
fn member_recipients(members: &[Member], name: &Name, select: &Selector) -> Vec<NodeId> {
    let may_hold = |member: &&Member| {
        let candidate = RecipientCandidate {
            name: &member.name,
            role: member.role,
            granted: None,
            seen: Some(*member),
        };
        candidate.may_read(name, select) == Some(true)
    };
    members.iter().filter(may_hold).map(|member| member.id).collect()
}

/// Returns the public recovery keys in `document`, for which every secret is also encrypted.
///
/// # Errors
///
/// Fails if one of these keys is malformed.
pub(crate) fn public_recovery_keys(
    document: &ClusterRecords,
) -> Result<Vec<AgeRecipient>, CommandError> {
    recovery_key::recipients(document).map_err(|error| {
        CommandError::from_error_chain(ErrorKind::User, &error)
            .with_hint("run `raptor secret recovery --new` to create a new key")
    })
}

/// Returns a warning for each recovery key of the cluster that differs from the key in the home
/// directory.
///
/// Returns no warnings if there is no key to compare with, as in the home directory of a member.
pub fn foreign_key_warnings(session: &Session, status: &AgentStatus) -> Vec<Problem> {
    let path = Home::new(&session.home).recovery_key_file(status.cluster_id);
    let Ok(Some(own)) = recovery_key::load(&path) else { return Vec::new() };
    let own = own.recipient().to_string();

    let foreign = status.recovery_keys.iter().filter(|key| **key != own);
    foreign.map(|key| foreign_key_warning(key)).collect()
}

/// Returns the warning that the cluster has the public recovery key `key`, whose private key is not
/// on this host.
pub fn foreign_key_warning(key: &str) -> Problem {
    ClusterCondition::ForeignRecoveryKey { key }.into_problem()
}

/// The suffixes of the keys of settings whose value is the name of a secret.
const SECRET_KEY_SUFFIXES: [&str; 2] = ["secret", "sealed_with"];

/// Returns descriptions of the apps, and the paths of the settings, that need the secret `name`.
pub(crate) fn users_of(document: &ClusterRecords, name: &Name) -> Vec<String> {
    let apps =
        document.deployed_apps().into_iter().filter(|(_, record)| app_needs_secret(record, name));
    let mut users: Vec<String> = apps.map(|(app, _)| format!("the app {app}")).collect();
    if let Some(config) = document.config_layer() {
        find_references(config, &FieldPath::root(), name, &mut users);
    }
    users
}

/// Returns the secrets that deploys of `app` have stored, and that nothing else needs.
pub(crate) fn secrets_exclusive_to_app(document: &ClusterRecords, app: &AppName) -> Vec<Name> {
    let owner = SecretOwner::App(app.to_owned());
    let user = format!("the app {app}");

    let mut names = fields::secrets().keys(document);
    names.retain(|name| {
        fields::secret(name.as_str()).owner().get(document).as_ref() == Some(&owner)
            && users_of(document, name).iter().all(|other| *other == user)
    });
    names
}

/// Returns whether the app's running revision or its desired revision needs the secret `name`.
fn app_needs_secret(record: &AppRecord, name: &Name) -> bool {
    record.current_specs().any(|spec| spec.secrets().contains(name.as_str()))
}

/// Adds the paths of the settings in `value` that refer to the secret `name` to `found`. `path` is
/// the path of `value`.
fn find_references(value: &Value, path: &FieldPath, name: &Name, found: &mut Vec<String>) {
    let Value::Object(fields) = value else {
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            find_references(item, &path.join(index.to_string()), name, found);
        }
        return;
    };
    for (key, value) in fields {
        let path = path.join(key);
        if SECRET_KEY_SUFFIXES.iter().any(|end| key.ends_with(end))
            && value.as_str() == Some(name.as_str())
        {
            found.push(path.to_string());
        }
        find_references(value, &path, name, found);
    }
}

/// Decrypts a secret that the user has asked for, and records the attempt in the journal.
///
/// # Errors
///
/// If no key in the home directory can decrypt the secret, returns the error that `unreadable`
/// builds from the reason.
pub(crate) async fn decrypt_and_audit(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    name: &str,
    unreadable: impl FnOnce(&str) -> CommandError,
) -> Result<zeroize::Zeroizing<Vec<u8>>, CommandError> {
    let vault = open_vault(session, document, connection.status.cluster_id)?;
    let value = vault.decrypt_bytes(&vault.records(), name);
    if !session.dry_run {
        let reason = value.as_ref().err().map(ToString::to_string);
        record_read(session, connection, name, reason.as_deref()).await;
    }
    value.map_err(|error| unreadable(&error.to_string()))
}

/// Records in the journal that the user has read the secret `name`, or has failed to with `error`.
pub(crate) async fn record_read(
    session: &Session,
    connection: &Connection,
    name: &str,
    error: Option<&str>,
) {
    let event = AuditEvent::new(EventKind::Secret, name, &format!("read secret {name}"));
    journal::record(session, &connection.client, vec![event.with_error(error)]).await;
}

/// Returns a function that decrypts the secrets of `document` with the member key and the recovery
/// key in the home directory.
///
/// # Errors
///
/// Fails if one of these key files exists but cannot be read.
pub(crate) fn decryptor(
    session: &Session,
    document: &ClusterRecords,
    cluster: ClusterId,
) -> Result<SecretLookup, CommandError> {
    Ok(raptor_machines::compute::secret_lookup(&open_vault(session, document, cluster)?))
}

/// Returns the secrets of `document` in a vault that has the member key and the recovery key from
/// the home directory.
pub(crate) fn open_vault(
    session: &Session,
    document: &ClusterRecords,
    cluster: ClusterId,
) -> Result<Arc<Vault>, CommandError> {
    let home = Home::new(&session.home);
    let failed =
        |error: &dyn std::error::Error| CommandError::from_error_chain(ErrorKind::User, error);
    let member = identity_file::load(&home.identity_file()).map_err(|error| failed(&error))?;
    let recovery =
        recovery_key::load(&home.recovery_key_file(cluster)).map_err(|error| failed(&error))?;
    let member = member.as_ref().map(Decryptor::member);
    let decryptors = member.into_iter().chain(recovery.map(Decryptor::Recovery));
    let vault = Arc::new(Vault::new(decryptors.collect()));
    vault.replace(Arc::new(document.secrets()));
    Ok(vault)
}

/// Returns whether a deploy has created the secret, to store the values of a service or the key of
/// an app's files.
pub(crate) fn belongs_to_revision(document: &ClusterRecords, name: &Name) -> bool {
    document.deployed_apps().values().flat_map(|app| app.all_specs()).any(|spec| {
        let sealed = spec.services.values().filter_map(|service| service.sealed.as_ref());
        sealed.chain(&spec.files_key).any(|known| known == name.as_str())
    })
}

/// Creates a new recovery key in the home directory, encrypts the secrets for it, and returns its
/// public key. The old key file is kept.
///
/// # Errors
///
/// Fails if the key cannot be stored, if a secret cannot be encrypted for it, or if the agent
/// rejects the write.
pub(crate) async fn replace_recovery_key(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
) -> Result<String, CommandError> {
    let home = Home::new(&session.home);
    let path = home.recovery_key_file(connection.status.cluster_id);
    let decryptors = load_decryption_keys(&home)?;
    let failed = |error| CommandError::from_error_chain(ErrorKind::User, &error);
    let status = &connection.status;
    let recipient =
        recovery_key::create(&home, status.cluster_id, &status.cluster).map_err(failed)?;
    let public = recipient.to_string();

    let keys = BTreeMap::from([(public.clone(), RecoveryKeyRecord { added_at: wall_clock() })]);
    let mut changes = vec![fields::recovery_keys().set(&keys)];
    // The new recovery key needs a new key to prove backups.
    if let Some(key) = recovery_key::load(&path).map_err(failed)? {
        changes.push(backup_signing_key_change(&key, document)?);
    }
    let rewrapped = recovery_key_changes(&document.secrets(), &decryptors, recipient);
    changes.extend(
        rewrapped
            .map_err(|error| CommandError::from_error_chain(ErrorKind::User, error.as_ref()))?,
    );

    let note = "replace the recovery key".to_owned();
    let event =
        AuditEvent::new(EventKind::Secret, BACKUP_MAC_KEY_SECRET, "replaced the recovery key");
    let request = WriteRequest { note, changes };
    journal::write_document_audited(session, &connection.client, &request, Some(event)).await?;
    Ok(public)
}

/// Returns all keys in `home` that may decrypt secrets, including recovery keys that have been
/// replaced.
pub(crate) fn load_decryption_keys(home: &Home) -> Result<Vec<Decryptor>, CommandError> {
    let member = identity_file::load(&home.identity_file());
    let member = member.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    let kept = recovery_key::load_all(home).into_iter().map(|kept| Decryptor::Recovery(kept.key));
    Ok(member.as_ref().map(Decryptor::member).into_iter().chain(kept).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn apps_and_settings_that_need_a_secret_are_found() {
        let spec = json!({
            "name": "shop", "services": {"web": {"environment": {"KEY": "secret://token"}}},
        });
        let document = json!({
            "apps": {"shop": {"desired": "a.2", "revisions": {"a": spec.to_string()}}},
            "config": {
                "artefacts": {"data": {"sealed_with": "token"}, "other": {"sealed_with": "vault"}},
                "user": {"note": "token"},
            },
        });
        let users = |name: &str| users_of(&document.clone().into(), &name.parse().unwrap());
        assert_eq!(users("token"), ["the app shop", "artefacts.data.sealed_with"]);
        assert_eq!(users("vault"), ["artefacts.other.sealed_with"]);
        assert!(users("unused").is_empty());
    }
}
