//! Lists, reads, sets, rotates and removes secrets, at the user's request.

use raptor_api::request::GetAppSecrets;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::cluster_key::{self, CLUSTER_SSH_KEY_SECRET};
use raptor_model::route_options::BasicAuth;
use raptor_model::secret::{INTERNAL_SECRETS, POOL_SSH_KEY_SECRET, SecretAccessError};
use raptor_model::sections::{
    APPS_SECTION, CONFIG_SECTION, MEMBERS_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION,
    VOLUME_HISTORIES_SECTION,
};
use raptor_model::text_decoding::is_quoted;
use raptor_model::{
    ClusterRecords, FieldChange, Name, NodeId, SecretExposure, SecretRecord, SecretRecords,
    Selector, Timestamp,
};
use raptor_planner::fields;
use raptor_store::secrets::{BACKUP_MAC_KEY_SECRET, as_text};
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use zeroize::Zeroizing;

use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::agent::Connection;
use crate::connect::reconnect_members::warn_if_cut_off;
use crate::error::{CommandError, ErrorKind, to_user_error};
use crate::journal;
use crate::secrets::{self, users_of};
use crate::session::Session;

/// The sections of the document that say who may read a secret, and what needs it.
const SECTIONS: [&str; 6] = [
    APPS_SECTION,
    CONFIG_SECTION,
    MEMBERS_SECTION,
    RECOVERY_KEYS_SECTION,
    SECRETS_SECTION,
    VOLUME_HISTORIES_SECTION,
];

/// A callback that asks the user for the value of the named secret. A dry run does not call it.
pub type AskValue = fn(&Name) -> Result<Zeroizing<Vec<u8>>, CommandError>;

/// What `raptor secret set` changes besides the value. An existing secret keeps whatever is `None`.
#[derive(Debug, Default)]
pub struct SetOptions {
    /// The selector of the members that may read the secret.
    pub select: Option<Selector>,
    /// The description of the secret.
    pub note: Option<String>,
}

impl SetOptions {
    /// Returns the record, without values, that replaces `known`.
    fn apply_to(self, known: &SecretRecord) -> SecretRecord {
        SecretRecord {
            select: self.select.unwrap_or_else(|| known.select.clone()),
            note: self.note.unwrap_or_else(|| known.note.clone()),
            ..SecretRecord::default()
        }
    }
}

/// One row of `raptor secret ls`, which describes a secret without its value.
#[derive(Debug, Serialize)]
pub struct SecretRow {
    /// The name of the secret.
    pub name: Name,
    /// The selector of the members that may read the secret.
    pub select: String,
    /// The description that the user gave the secret.
    pub note: String,
    /// When the current value was set, or `None` if the secret has no value.
    pub set_at: Option<Timestamp>,
    /// The names of the members that can decrypt the current value.
    pub holders: Vec<String>,
    /// Whether a recovery key can decrypt the current value.
    pub recoverable: bool,
    /// The members that know the value but may no longer read it. If there are any, the secret
    /// should be rotated.
    pub rotate: Vec<FormerRecipient>,
}

/// A member that knows the current value of a secret, but is no longer one of its recipients.
#[derive(Debug, Serialize)]
pub struct FormerRecipient {
    /// When the member lost its access.
    pub at: Timestamp,
    /// The id of the member.
    pub id: NodeId,
    /// The name of the member.
    pub node: String,
    /// The reason why the member lost its access.
    pub reason: String,
}

/// The plan for storing a new value of a secret.
#[derive(Debug, Serialize)]
pub struct SetPlan {
    /// A description of the change, such as "rotate secret db".
    pub note: String,
    /// The name of the secret.
    pub secret: Name,
    /// The selector of the members that may read the new value.
    pub select: String,
}

/// The plan for decrypting a secret.
#[derive(Debug, Serialize)]
pub struct ReadPlan {
    /// The name of the secret.
    pub read: Name,
}

/// The result of a change to a secret.
#[derive(Debug, Serialize)]
pub struct SecretChanged {
    /// A description of the change, as the document's log records it.
    pub done: String,
    /// The name of the secret if the user gave it a new value, and `None` for other changes.
    #[serde(skip)]
    pub set: Option<Name>,
}

/// A planned rotation of a secret.
pub enum Rotation<'a> {
    /// The user provides the new value.
    Manual(PlannedChange<'a, SetPlan, SecretChanged>),
    /// raptor generates the value, or encrypts the same value again.
    Automatic(PlannedChange<'a, WriteRequest, SecretChanged>),
}

/// Returns all secrets without their values.
///
/// # Errors
///
/// Fails if the member does not respond.
pub async fn list(client: &ApiClient) -> Result<Vec<SecretRow>, CommandError> {
    let document = client.sections(&[MEMBERS_SECTION, SECRETS_SECTION]).await?;
    Ok(rows(&document.secrets(), &document))
}

/// Plans to decrypt a secret. Reading is a change, because the journal records it.
///
/// # Errors
///
/// Fails if there is no such secret. The change fails if no key in the home directory can decrypt
/// it.
pub async fn get(
    session: &Session,
    connection: Connection,
    name: Name,
) -> Result<PlannedChange<'_, ReadPlan, Zeroizing<Vec<u8>>>, CommandError> {
    let document = connection.client.sections(&[SECRETS_SECTION]).await?;
    let records = document.secrets();
    if !records.contains_key(&name) {
        return Err(unknown_secret(&name, &records));
    }

    Ok(PlannedChange::new(ReadPlan { read: name.clone() }, async move {
        let unreadable = |reason: &str| {
            CommandError::user(format!("the secret {name} cannot be read here: {reason}")).with_hint(
                "run it as root on a member that can read the secret: `raptor secret ls -o json` lists \
                 these members",
            )
        };
        secrets::decrypt_and_audit(session, &connection, &document, name.as_str(), unreadable).await
    }))
}

/// Plans to store a secret.
///
/// # Errors
///
/// Fails if raptor or a deploy manages the secret, or if the selector uses the status of members.
pub async fn set(
    session: &Session,
    connection: Connection,
    name: Name,
    options: SetOptions,
    ask: AskValue,
) -> Result<PlannedChange<'_, SetPlan, SecretChanged>, CommandError> {
    check_settable(&name)?;
    let document = connection.client.sections(&SECTIONS).await?;
    if secrets::belongs_to_revision(&document, &name) {
        let error = CommandError::user(format!(
            "{name} is managed by raptor: it holds the values or the key of an app's revision"
        ));
        return Err(error.with_hint("change the app's Compose file, and run `raptor deploy`"));
    }
    if options.select.iter().flat_map(Selector::keys).any(|key| key == "status") {
        return Err(CommandError::usage(
            "--select cannot use the status, because it changes: select by name or label",
        ));
    }

    let records = document.secrets();
    let Some(known) = records.get(&name) else {
        let record = options.apply_to(&SecretRecord::default());
        return Ok(replace_value(session, connection, document, name, record, Update::Create, ask));
    };

    check_unmanaged(&name, known)?;
    // The new record would belong to the user, so every app could use it.
    if let Some(app) = known.app() {
        let rejection =
            SecretAccessError::OtherApp { name: name.to_string(), owner: app.to_owned() };
        let error = to_user_error(&rejection);
        return Err(error.with_hint(format!(
            "deploy the app with the new value, or run `raptor secret rotate {name}`"
        )));
    }

    let record = options.apply_to(known);
    Ok(replace_value(session, connection, document, name, record, Update::Replace, ask))
}

/// Plans to replace the value of a secret. [`crate::machines::pool`] rotates the pool's key.
///
/// # Errors
///
/// Fails if there is no such secret, or if it cannot be rotated on its own.
pub async fn rotate(
    session: &Session,
    connection: Connection,
    name: Name,
    ask: AskValue,
) -> Result<Rotation<'_>, CommandError> {
    let document = connection.client.sections(&SECTIONS).await?;
    if name.as_str() == CLUSTER_SSH_KEY_SECRET {
        let change = cluster_key::new_key_change(&document, wall_clock());
        let change =
            change.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
        let request = WriteRequest { note: format!("rotate secret {name}"), changes: vec![change] };
        return Ok(Rotation::Automatic(PlannedChange::new(
            request.clone(),
            write(session, connection, request, None),
        )));
    }

    if name.as_str() == BACKUP_MAC_KEY_SECRET {
        let error = CommandError::user(format!("{name} is derived from the recovery key"));
        return Err(error.with_hint("run `raptor secret recovery --new` to replace both"));
    }
    let records = document.secrets();
    let known = records.get(&name).ok_or_else(|| unknown_secret(&name, &records))?;
    check_unmanaged(&name, known)?;
    if known.is_orphaned(name.as_str()) {
        let rejection = SecretAccessError::UnknownOwner { name: name.to_string() };
        return Err(to_user_error(&rejection));
    }

    let record = SecretRecord::clone(known);
    if secrets::belongs_to_revision(&document, &name) {
        return encrypt_again(session, connection, document, name, record).await;
    }
    Ok(Rotation::Manual(replace_value(
        session,
        connection,
        document,
        name,
        record,
        Update::Rotate,
        ask,
    )))
}

/// Plans to encrypt a secret that a deploy has created again, with the same value. That clears the
/// warning to rotate the secret. Only a deploy can change the value itself.
async fn encrypt_again(
    session: &Session,
    connection: Connection,
    document: ClusterRecords,
    name: Name,
    record: SecretRecord,
) -> Result<Rotation<'_>, CommandError> {
    let app = record.app().cloned().unwrap_or_default();
    let text = connection.client.call(&GetAppSecrets { app }).await?.values.remove(name.as_str());
    let text = || {
        text.map(Zeroizing::new)
            .ok_or_else(|| CommandError::user(format!("this member cannot read {name}")))
    };
    let record =
        secrets::with_encrypted_value(session, &connection, &document, &name, record, text).await?;
    let changes = vec![Update::Rotate.change(&name, &record)];
    let request = WriteRequest {
        note: format!("keep the values of {name}, and encrypt them again"),
        changes,
    };
    Ok(Rotation::Automatic(PlannedChange::new(
        request.clone(),
        write(session, connection, request, None),
    )))
}

/// Plans to remove a secret. The change asks for confirmation if something needs the secret.
///
/// # Errors
///
/// Fails if there is no such secret.
pub async fn remove<'a>(
    session: &'a Session,
    connection: Connection,
    name: &Name,
) -> Result<PlannedChange<'a, WriteRequest, SecretChanged>, CommandError> {
    let document = connection.client.sections(&SECTIONS).await?;
    let records = document.secrets();
    if !records.contains_key(name) {
        return Err(unknown_secret(name, &records));
    }

    let users = users_of(&document, name).join(", ");
    let mut note = format!("remove secret {name}");
    if !users.is_empty() {
        note = format!("{note}, which is in use: {users}");
    }
    let request = WriteRequest { note, changes: vec![fields::secret(name.as_str()).unset()] };
    Ok(PlannedChange::new(request.clone(), async move {
        warn_if_cut_off(session, &connection);
        if !users.is_empty() {
            confirm(session, &request.note).await?;
        }
        write(session, connection, request, None).await
    }))
}

/// Rejects the names of the secrets that raptor creates itself.
fn check_settable(name: &Name) -> Result<(), CommandError> {
    let hint = match name.as_str() {
        CLUSTER_SSH_KEY_SECRET => "run `raptor secret rotate cluster-ssh` to replace it",
        POOL_SSH_KEY_SECRET => "run `raptor secret rotate pool-ssh` to replace it",
        BACKUP_MAC_KEY_SECRET => "run `raptor secret recovery --new` to replace it",
        other if INTERNAL_SECRETS.contains(&other) => "choose another name",
        _ => return Ok(()),
    };
    Err(CommandError::user(format!("raptor itself creates the secret {name}")).with_hint(hint))
}

/// Fails if the members create and replace this secret themselves, so that a user must not set it.
fn check_unmanaged(name: &Name, record: &SecretRecord) -> Result<(), CommandError> {
    if record.is_managed(name.as_str()) {
        let error = CommandError::user(format!("the members create the secret {name}"));
        return Err(error
            .with_hint(format!("run `raptor secret rm {name}` to make them create a new value")));
    }
    Ok(())
}

/// How a command stores a new value.
#[derive(Debug, Clone, Copy)]
enum Update {
    Create,
    Replace,
    Rotate,
}

impl Update {
    fn verb(self) -> &'static str {
        match self {
            Self::Create => "set",
            Self::Replace => "replace",
            Self::Rotate => "rotate",
        }
    }

    /// Returns the change that writes `record`. A rotation only writes the values.
    fn change(self, name: &Name, record: &SecretRecord) -> FieldChange {
        match self {
            Self::Create | Self::Replace => secrets::store_record_change(name, record),
            // Writing the owner and the selector again would make the user their author, and hide a
            // forgery from `evict --stolen`.
            Self::Rotate => fields::secret(name.as_str()).values().set(&record.values),
        }
    }
}

/// Returns whether a route takes its logins from the secret `name`.
///
/// # Errors
///
/// Fails if the route would reject every client with the new `value`.
fn check_logins(
    document: &ClusterRecords,
    name: &Name,
    value: &[u8],
) -> Result<bool, CommandError> {
    let apps = document.deployed_apps();
    let mut specs = apps.values().flat_map(|record| record.current_specs());
    let Some(user) = specs.find(|spec| spec.login_secrets().any(|used| used == name.as_str()))
    else {
        return Ok(false);
    };

    BasicAuth::decode_logins(value).map(|_| true).map_err(|error| {
        let app = &user.name;
        CommandError::user(format!(
            "{app} cannot use the new value of {name} for basic_auth: {error}"
        ))
        .with_detail("the secret keeps its value")
        .with_hint("write a line USER:PASSWORD for each user")
    })
}

/// Plans to ask the user for a new value, encrypt it, and replace the secret's old values with it.
fn replace_value(
    session: &Session,
    connection: Connection,
    document: ClusterRecords,
    name: Name,
    record: SecretRecord,
    update: Update,
    ask: AskValue,
) -> PlannedChange<'_, SetPlan, SecretChanged> {
    let note = format!("{} secret {name}", update.verb());
    let plan =
        SetPlan { note: note.clone(), secret: name.clone(), select: record.select.to_string() };
    PlannedChange::new(plan, async move {
        // The connected member may be a stolen one, which is cut off and does not know why.
        warn_if_cut_off(session, &connection);
        let old = secrets::open_vault(session, &document, connection.status.cluster_id)
            .ok()
            .and_then(|vault| vault.decrypt_bytes(&vault.records(), name.as_str()).ok());

        let mut is_same = false;
        let ask = || {
            let value = ask(&name)?;
            is_same = old.as_ref() == Some(&value);
            let has_logins = check_logins(&document, &name, &value)?;
            match as_text(&value) {
                _ if has_logins => {}
                Some(text) if is_quoted(text) => {
                    session.note("the value is in quotes, which are stored as part of the secret");
                }
                Some(_) => {}
                None => {
                    session.note("the value is binary, so services can only mount it as a file");
                }
            }
            Ok(value)
        };
        let mut record =
            secrets::with_encrypted_value(session, &connection, &document, &name, record, ask)
                .await?;
        if is_same && let Some(old) = document.secrets().get(&name) {
            keep_exposures(session, old, &mut record);
        }

        let changes = vec![update.change(&name, &record)];
        write(session, connection, WriteRequest { note, changes }, Some(name)).await
    })
}

/// Copies the list of former recipients from `old` to `new`, and tells the user about each. Call
/// this if the new value equals the old value, which those members still know.
fn keep_exposures(session: &Session, old: &SecretRecord, new: &mut SecretRecord) {
    for (node, exposure) in old.current_value_exposures() {
        session
            .note(&format!("the value is the same as before, so {} still knows it", exposure.name));
        for (id, value) in &mut new.values {
            value.exposed.insert(node, SecretExposure { value: id.clone(), ..exposure.clone() });
        }
    }
}

async fn write(
    session: &Session,
    connection: Connection,
    request: WriteRequest,
    set: Option<Name>,
) -> Result<SecretChanged, CommandError> {
    journal::write_document_audited(session, &connection.client, &request, None).await?;
    Ok(SecretChanged { done: request.note, set })
}

fn unknown_secret(name: &Name, records: &SecretRecords) -> CommandError {
    let known = records.keys().map(Name::as_str);
    CommandError::unknown_name(
        "secret",
        name.as_str(),
        known,
        "run `raptor secret ls` to list the secrets",
    )
}

/// Builds the rows of `raptor secret ls`.
fn rows(records: &SecretRecords, document: &ClusterRecords) -> Vec<SecretRow> {
    let mut rows = Vec::new();
    for (name, record) in records {
        let value = record.current().map(|(_, value)| value);
        let mut holders = Vec::new();
        for node in value.iter().flat_map(|value| value.keys.keys()) {
            let name = fields::member(*node).name().get(document);
            holders.push(name.map_or_else(|| node.short(), |name| name.to_string()));
        }
        holders.sort();

        let mut rotate = Vec::new();
        for (id, exposure) in record.current_value_exposures() {
            let node = exposure.name.to_string();
            rotate.push(FormerRecipient {
                at: exposure.at,
                id,
                node,
                reason: exposure.reason.clone(),
            });
        }

        rows.push(SecretRow {
            name: name.clone(),
            select: record.select.to_string(),
            note: record.note.clone(),
            set_at: value.map(|value| value.set_at),
            holders,
            recoverable: value.is_some_and(|value| !value.recovery.is_empty()),
            rotate,
        });
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_value_keeps_the_selector_and_the_note_unless_they_are_given() {
        let select = "zone=home".parse().unwrap();
        let known = SecretRecord { select, note: "old".to_owned(), ..SecretRecord::default() };
        assert_eq!(SetOptions::default().apply_to(&known), known);

        let options = SetOptions { select: "zone=work".parse().ok(), note: Some(String::new()) };
        let record = options.apply_to(&known);
        assert_eq!(record.select.to_string(), "zone=work");
        assert_eq!(record.note, "");
    }
}
