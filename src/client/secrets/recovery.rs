//! Finds, confirms and replaces the recovery key.

use std::path::PathBuf;

use raptor_api::WriteRequest;
use raptor_machines::config::Home;
use raptor_machines::recovery_key;
use raptor_model::sections::{MEMBERS_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION};
use raptor_model::{Name, SecretRecords, Status};
use raptor_planner::fields;
use raptor_store::secrets::Decryptor;
use serde::Serialize;

use crate::change::PlannedChange;
use crate::connect::agent::Connection;
use crate::connect::contexts::read_contexts;
use crate::error::{CommandError, ErrorKind};
use crate::secrets::rekey::undecryptable_secrets;
use crate::secrets::values::SecretChanged;
use crate::secrets::{self, public_recovery_keys};
use crate::session::Session;

/// A cluster's recovery key, and where it is stored on this host.
#[derive(Debug, Serialize)]
pub struct RecoveryKey {
    /// The path of the private key, or `None` if it is not in the home directory.
    pub path: Option<PathBuf>,
    /// The public key, or `None` if the cluster has no recovery key.
    pub public: Option<String>,
    /// The public keys of the cluster's other recovery keys, which are not in the home directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
}

/// The recovery keys in the home directory. The JSON output only describes the first.
#[derive(Debug, Serialize)]
pub struct LocalRecoveryKeys {
    /// The first of the keys.
    #[serde(flatten)]
    pub first: RecoveryKey,
    /// The paths of all the keys.
    #[serde(skip)]
    pub paths: Vec<PathBuf>,
}

/// The plan for replacing the recovery key.
#[derive(Debug, Serialize)]
pub struct NewKeyPlan {
    /// A description of the change.
    pub note: &'static str,
    /// The path at which the new private key will be stored.
    pub path: PathBuf,
}

/// Returns the recovery keys in the home directory, for use after connecting to a member has failed
/// with `error`.
///
/// # Errors
///
/// Returns `error` if the home directory has no recovery key.
pub fn local_recovery_keys(
    session: &Session,
    error: CommandError,
) -> Result<LocalRecoveryKeys, CommandError> {
    let home = Home::new(&session.home);
    let contexts = read_contexts(session)?;
    let name = session.cluster.as_ref().or(contexts.current.as_ref());
    let genesis = name.and_then(|name| contexts.contexts.get(name)?.genesis.as_ref());
    let own = genesis.map(|genesis| home.recovery_key_file(genesis.cluster_id()));

    let mut kept = recovery_key::load_all(&home);
    if kept.iter().any(|kept| Some(&kept.path) == own.as_ref()) {
        kept.retain(|kept| Some(&kept.path) == own.as_ref());
    }
    let Some(first) = kept.first() else {
        let directory = home.recovery_keys_directory();
        return Err(
            error.with_detail(format!("there is no recovery key in {}", directory.display()))
        );
    };
    let first = RecoveryKey {
        others: Vec::new(),
        path: Some(first.path.clone()),
        public: Some(first.key.recipient().to_string()),
    };
    Ok(LocalRecoveryKeys { first, paths: kept.into_iter().map(|kept| kept.path).collect() })
}

/// Returns the cluster's recovery key, with its path if the home directory has it.
///
/// # Errors
///
/// Fails if the member does not respond, or if a key is invalid.
pub async fn find_recovery_key(
    session: &Session,
    connection: &Connection,
) -> Result<RecoveryKey, CommandError> {
    let path = Home::new(&session.home).recovery_key_file(connection.status.cluster_id);
    let ours = recovery_key::load(&path)
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    let known = public_recovery_keys(&connection.client.sections(&[RECOVERY_KEYS_SECTION]).await?)?;
    let own = ours.map(|key| key.recipient()).filter(|key| known.contains(key));
    let public = own.as_ref().or(known.first());
    Ok(RecoveryKey {
        path: if own.is_some() { Some(path) } else { None },
        public: public.map(ToString::to_string),
        others: known.iter().filter(|key| Some(*key) != public).map(ToString::to_string).collect(),
    })
}

/// Plans to record that the user keeps a copy of the recovery key.
///
/// # Errors
///
/// Fails if the cluster has no recovery key.
pub async fn plan_confirm_saved(
    session: &Session,
    connection: Connection,
) -> Result<PlannedChange<'_, WriteRequest, SecretChanged>, CommandError> {
    let public = find_recovery_key(session, &connection).await?.public.ok_or_else(|| {
        CommandError::user("the cluster has no recovery key")
            .with_hint("run `raptor secret recovery --new` to create one")
    })?;
    let changes = vec![fields::saved_recovery_key().set(&public)];
    let request = WriteRequest { note: "confirm a copy of the recovery key".to_owned(), changes };
    Ok(PlannedChange::new(request.clone(), async move {
        connection.client.write_document(&request).await?;
        Ok(SecretChanged { done: request.note, set: None })
    }))
}

/// Plans to create a new recovery key in the home directory.
///
/// # Errors
///
/// Fails if the new key could not read all secrets.
pub async fn plan_key_replacement(
    session: &Session,
    connection: Connection,
) -> Result<PlannedChange<'_, NewKeyPlan, RecoveryKey>, CommandError> {
    let document = connection
        .client
        .sections(&[MEMBERS_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION])
        .await?;
    let home = Home::new(&session.home);
    let path = home.recovery_key_file(connection.status.cluster_id);
    let secrets = document.secrets();
    let decryptors = secrets::load_decryption_keys(&home)?;
    check_no_secret_is_lost(&connection, &secrets, &decryptors).await?;
    let plan = NewKeyPlan { note: "create a new recovery key", path: path.clone() };
    Ok(PlannedChange::new(plan, async move {
        let public = secrets::replace_recovery_key(session, &connection, &document).await?;
        Ok(RecoveryKey { path: Some(path), public: Some(public), others: Vec::new() })
    }))
}

/// Fails if some secret could not be decrypted any more after the recovery key is replaced.
async fn check_no_secret_is_lost(
    connection: &Connection,
    secrets: &SecretRecords,
    decryptors: &[Decryptor],
) -> Result<(), CommandError> {
    let members = connection.client.members().await?;
    let running = members.iter().filter(|member| member.status == Status::Alive);
    let running = running.map(|member| member.id).collect();
    let lost = undecryptable_secrets(secrets, decryptors, &running);
    if lost.is_empty() {
        return Ok(());
    }
    let lost: Vec<&str> = lost.into_iter().map(Name::as_str).collect();
    let text = format!(
        "a new recovery key could not read {}: no running member can decrypt them, and the old key is not here",
        lost.join(", ")
    );
    Err(CommandError::user(text).with_hint(
        "run this on the computer with the old key, or delete them first with `raptor secret rm`",
    ))
}
