//! Encrypts a secret for the members that may read it, decrypts it with a key in this home, and finds the
//! apps and settings that need one.

pub mod recovery;
pub mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use raptor_agent::secrets::{Vault, for_recovery_key};
use raptor_api::fields::{self, RecoveryKeyRecord};
use raptor_api::{AgentStatus, WriteRequest, deploy};
use raptor_machines::compute::SecretLookup;
use raptor_machines::config::{Home, identity_file};
use raptor_machines::executor::proof_of;
use raptor_machines::recovery_key;
use raptor_model::{
    AppRecord, ClusterId, EventKind, FieldChange, FieldPath, Member, Name, NodeId, Problem, Reason,
    SecretOwner, SecretRecord, SecretRecords, Selector, Subject, SubjectKind,
};
use raptor_planner::machines::RecipientCandidate;
use raptor_store::document::CONFIG;
use raptor_store::secrets::{AgeRecipient, Decryptor, PROOF_SECRET, seal};
use raptor_sys::clock::{self, wall_clock};
use serde_json::Value;

use crate::connect::agent::Connection;
use crate::error::{CommandError, ErrorKind};
use crate::journal::{self, AuditEvent};
use crate::session::Session;

/// The change that stores `text` as the only value of the secret `record`.
pub async fn sealed(
    session: &Session,
    connection: &Connection,
    document: &Value,
    name: &Name,
    record: SecretRecord,
    text: impl FnOnce() -> Result<zeroize::Zeroizing<String>, CommandError>,
) -> Result<FieldChange, CommandError> {
    Ok(change(name, &with_value(session, connection, document, name, record, text).await?))
}

pub fn change(name: &Name, record: &SecretRecord) -> FieldChange {
    fields::secret(name.as_str()).set(record)
}

/// `record` with `text` as its only value.
pub async fn with_value(
    session: &Session,
    connection: &Connection,
    document: &Value,
    name: &Name,
    mut record: SecretRecord,
    text: impl FnOnce() -> Result<zeroize::Zeroizing<String>, CommandError>,
) -> Result<SecretRecord, CommandError> {
    let members = connection.client.members().await?;
    let holders = holders(&members, name, &record.select);
    let recovery = recipients(document)?;
    if holders.is_empty() && recovery.is_empty() {
        return Err(CommandError::user("no member can read it, and there is no recovery key")
            .with_hint(
                "choose labels that `raptor members -o wide` shows, or create a recovery key: \
                 `raptor secret recovery --new`",
            ));
    }
    if holders.is_empty() {
        session.note("no member can read it yet, only the recovery key");
    }
    let text = text()?;
    let random = |error| CommandError::caused(ErrorKind::User, &error);
    let seed = zeroize::Zeroizing::new(clock::random::<32>().map_err(random)?);
    let value = seal(&text, holders, &recovery, wall_clock(), &seed)
        .map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let id = clock::value_id().map_err(random)?;
    record.values = [(id, value)].into();
    Ok(record)
}

/// The full members that may read a secret with this selector, as far as is known. They add the workers.
fn holders(members: &[Member], name: &Name, select: &Selector) -> Vec<NodeId> {
    let may_hold = |member: &&Member| {
        let (role, seen) = (member.role, Some(*member));
        let candidate = RecipientCandidate { name: &member.name, role, granted: None, seen };
        candidate.may_hold(name, select) == Some(true)
    };
    members.iter().filter(may_hold).map(|member| member.id).collect()
}

pub fn recipients(document: &Value) -> Result<Vec<AgeRecipient>, CommandError> {
    recovery_key::recipients(document).map_err(|error| {
        CommandError::caused(ErrorKind::User, &error)
            .with_hint("`raptor secret recovery --new` creates a new one")
    })
}

/// Returns a warning for each recovery key of the cluster that differs from the key in this home.
///
/// A home without any key for the cluster, such as that of a member, has nothing to compare with.
pub fn foreign_recovery_keys(session: &Session, status: &AgentStatus) -> Vec<Problem> {
    let path = Home::new(&session.home).recovery_file(status.cluster_id);
    let Ok(Some(own)) = recovery_key::load(&path) else { return Vec::new() };
    let own = own.recipient().to_string();

    let foreign = status.recovery_keys.iter().filter(|key| **key != own);
    foreign.map(|key| foreign_key_warning(key)).collect()
}

pub fn foreign_key_warning(key: &str) -> Problem {
    let message =
        format!("this computer lacks the recovery key {key}, which opens all secrets and backups");
    let remedy = "`raptor config log --all` shows who added it, and `raptor secret recovery --new` replaces it";
    let subjects = [Subject::new(SubjectKind::RecoveryKey, key)];
    Problem::new(Reason::ForeignRecoveryKey, subjects, message, remedy).warning()
}

/// What the keys of settings that name a secret end with.
const KEYS: [&str; 2] = ["secret", "sealed_with"];

pub fn users_of(document: &Value, name: &Name) -> Vec<String> {
    let apps = deploy::records(document).into_iter().filter(|(_, record)| needs(record, name));
    let mut users: Vec<String> = apps.map(|(app, _)| format!("the app {app}")).collect();
    if let Some(config) = document.get(CONFIG) {
        search(config, &FieldPath::root(), name, &mut users);
    }
    users
}

/// The secrets that deploys of `app` have stored, and that nothing else needs.
pub(crate) fn only_of_app(document: &Value, app: &str) -> Vec<Name> {
    let owner = SecretOwner::App(app.to_owned());
    let user = format!("the app {app}");

    let mut names = fields::secrets().keys(document);
    names.retain(|name| {
        fields::secret(name.as_str()).owner().get(document).as_ref() == Some(&owner)
            && users_of(document, name).iter().all(|other| *other == user)
    });
    names
}

/// True if the revision that runs, or the one that must run, needs it.
fn needs(record: &AppRecord, name: &Name) -> bool {
    record.current_specs().any(|spec| spec.secrets().contains(name.as_str()))
}

fn search(value: &Value, path: &FieldPath, name: &Name, found: &mut Vec<String>) {
    let Value::Object(fields) = value else {
        let items = value.as_array().into_iter().flatten().enumerate();
        return items.for_each(|(index, item)| {
            search(item, &path.join(index.to_string()), name, found);
        });
    };
    for (key, value) in fields {
        let path = path.join(key);
        if KEYS.iter().any(|end| key.ends_with(end)) && value.as_str() == Some(name.as_str()) {
            found.push(path.to_string());
        }
        search(value, &path, name, found);
    }
}

/// Decrypts a secret that the user has asked for, and records the attempt in the journal.
///
/// # Errors
///
/// Returns the result of `unreadable`, which gets the reason, if no key in this home can decrypt the secret.
pub(crate) async fn read(
    session: &Session,
    connection: &Connection,
    document: &Value,
    name: &str,
    unreadable: impl FnOnce(&str) -> CommandError,
) -> Result<zeroize::Zeroizing<String>, CommandError> {
    let value = open(session, document, connection.status.cluster_id)?(name);
    if !session.dry_run {
        let reason = value.as_ref().err().map(ToString::to_string);
        record_read(session, connection, name, reason.as_deref()).await;
    }
    value.map_err(|error| unreadable(&error.to_string()))
}

pub(crate) async fn record_read(
    session: &Session,
    connection: &Connection,
    name: &str,
    error: Option<&str>,
) {
    let event = AuditEvent::new(EventKind::Secret, name, &format!("read secret {name}"));
    journal::record(session, &connection.client, vec![event.with_error(error)]).await;
}

/// Opens the secrets of `document` with the keys of this home.
pub fn open(
    session: &Session,
    document: &Value,
    cluster: ClusterId,
) -> Result<SecretLookup, CommandError> {
    let home = Home::new(&session.home);
    let failed = |error: &dyn std::error::Error| CommandError::caused(ErrorKind::User, error);
    let member = identity_file::load(&home.identity_file()).map_err(|error| failed(&error))?;
    let recovery =
        recovery_key::load(&home.recovery_file(cluster)).map_err(|error| failed(&error))?;
    let member = member.as_ref().map(Decryptor::member);
    let openers = member.into_iter().chain(recovery.map(Decryptor::Recovery));
    let vault = Arc::new(Vault::new(openers.collect()));
    vault.replace(Arc::new(records(document)));
    Ok(vault.source())
}

/// Whether a deploy has made the secret, for the values of a service or the files of an app.
pub fn is_of_revision(document: &Value, name: &Name) -> bool {
    deploy::records(document).values().flat_map(|app| app.all_specs()).any(|spec| {
        let sealed = spec.services.values().filter_map(|service| service.sealed.as_ref());
        sealed.chain(&spec.files_key).any(|known| known == name.as_str())
    })
}

/// Makes a new recovery key in this home, where the old one stays too. Returns its public half.
pub async fn replace_recovery_key(
    session: &Session,
    connection: &Connection,
    document: &Value,
) -> Result<String, CommandError> {
    let home = Home::new(&session.home);
    let (path, openers) = (home.recovery_file(connection.status.cluster_id), openers(&home)?);
    let failed = |error| CommandError::caused(ErrorKind::User, &error);
    let status = &connection.status;
    let recipient =
        recovery_key::create(&home, status.cluster_id, &status.cluster).map_err(failed)?;
    let public = recipient.to_string();
    let keys = BTreeMap::from([(public.clone(), RecoveryKeyRecord { added_at: wall_clock() })]);
    let mut changes = vec![fields::recovery_keys().set(&keys)];
    // The new recovery key needs a new key to prove backups.
    if let Some(key) = recovery_key::load(&path).map_err(failed)? {
        changes.push(proof_of(&key, document)?);
    }
    let rewrapped = for_recovery_key(&records(document), &openers, recipient);
    changes
        .extend(rewrapped.map_err(|error| CommandError::caused(ErrorKind::User, error.as_ref()))?);
    let note = "replace the recovery key".to_owned();
    let event = AuditEvent::new(EventKind::Secret, PROOF_SECRET, "replaced the recovery key");
    journal::write_document(
        session,
        &connection.client,
        &WriteRequest { note, changes },
        Some(event),
    )
    .await?;
    Ok(public)
}

/// The keys in this home that may open secrets: replaced recovery keys, too.
pub fn openers(home: &Home) -> Result<Vec<Decryptor>, CommandError> {
    let member = identity_file::load(&home.identity_file());
    let member = member.map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let kept = recovery_key::kept(home).into_iter().map(|kept| Decryptor::Recovery(kept.key));
    Ok(member.as_ref().map(Decryptor::member).into_iter().chain(kept).collect())
}

/// The secrets in `document`. Leaves out secrets that cannot be read.
pub fn records(document: &Value) -> SecretRecords {
    let records = fields::secrets().entries(document);
    records.into_iter().map(|(name, record)| (name, Arc::new(record))).collect()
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
        let users = |name: &str| users_of(&document, &name.parse().unwrap());
        assert_eq!(users("token"), ["the app shop", "artefacts.data.sealed_with"]);
        assert_eq!(users("vault"), ["artefacts.other.sealed_with"]);
        assert!(users("unused").is_empty());
    }
}
