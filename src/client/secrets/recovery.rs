//! Finds, confirms and replaces the recovery key.

use std::path::PathBuf;

use raptor_agent::secrets::unreadable;
use raptor_api::{WriteRequest, fields};
use raptor_machines::config::Home;
use raptor_machines::recovery_key;
use raptor_model::{Name, SecretRecords, Status};
use raptor_store::document::{MEMBERS, RECOVERY, SECRETS};
use raptor_store::secrets::Decryptor;
use serde::Serialize;

use crate::change::PlannedChange;
use crate::connect::agent::Connection;
use crate::connect::contexts::read_contexts;
use crate::error::{CommandError, ErrorKind};
use crate::secrets::values::SecretChanged;
use crate::secrets::{self, recipients};
use crate::session::Session;

#[derive(Debug, Serialize)]
pub struct RecoveryKey {
    /// Null if the key is not in this home.
    pub path: Option<PathBuf>,
    /// Null if the cluster has none.
    pub public: Option<String>,
    /// Further recovery keys of the cluster, which are not in this home.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
}

/// The recovery keys of this home. Programs get the first.
#[derive(Debug, Serialize)]
pub struct KeptKeys {
    #[serde(flatten)]
    pub first: RecoveryKey,
    #[serde(skip)]
    pub paths: Vec<PathBuf>,
}

#[derive(Debug, Serialize)]
pub struct NewKeyPlan {
    pub note: &'static str,
    pub path: PathBuf,
}

/// Returns the recovery keys in this home, after the search for a member has failed with `error`.
///
/// # Errors
///
/// Returns `error` if this home has no key.
pub fn kept_recovery_keys(
    session: &Session,
    error: CommandError,
) -> Result<KeptKeys, CommandError> {
    let home = Home::new(&session.home);
    let contexts = read_contexts(session)?;
    let name = session.cluster.as_ref().or(contexts.current.as_ref());
    let genesis = name.and_then(|name| contexts.contexts.get(name)?.genesis.as_ref());
    let own = genesis.map(|genesis| home.recovery_file(genesis.cluster_id()));
    let mut kept = recovery_key::kept(&home);
    if kept.iter().any(|kept| Some(&kept.path) == own.as_ref()) {
        kept.retain(|kept| Some(&kept.path) == own.as_ref());
    }
    let Some(first) = kept.first() else {
        let folder = home.recovery_folder();
        return Err(error.with_detail(format!("there is no recovery key in {}", folder.display())));
    };
    let first = RecoveryKey {
        others: Vec::new(),
        path: Some(first.path.clone()),
        public: Some(first.key.recipient().to_string()),
    };
    Ok(KeptKeys { first, paths: kept.into_iter().map(|kept| kept.path).collect() })
}

/// Returns the cluster's recovery key, with its path if this home has it.
///
/// # Errors
///
/// Fails if the member does not respond, or if a key is invalid.
pub async fn find_recovery_key(
    session: &Session,
    connection: &Connection,
) -> Result<RecoveryKey, CommandError> {
    let path = Home::new(&session.home).recovery_file(connection.status.cluster_id);
    let ours =
        recovery_key::load(&path).map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let known = recipients(&connection.client.sections(&[RECOVERY]).await?)?;
    let own = ours.map(|key| key.recipient()).filter(|key| known.contains(key));
    let public = own.as_ref().or(known.first());
    Ok(RecoveryKey {
        path: own.is_some().then_some(path),
        public: public.map(ToString::to_string),
        others: known.iter().filter(|key| Some(*key) != public).map(ToString::to_string).collect(),
    })
}

/// Plans to record that the user keeps a copy of the recovery key.
///
/// # Errors
///
/// Fails if the cluster has no recovery key.
pub async fn confirm_saved(
    session: &Session,
    connection: Connection,
) -> Result<PlannedChange<'_, WriteRequest, SecretChanged>, CommandError> {
    let public = find_recovery_key(session, &connection).await?.public.ok_or_else(|| {
        CommandError::user("the cluster has no recovery key")
            .with_hint("`raptor secret recovery --new` creates one")
    })?;
    let changes = vec![fields::recovery_saved().set(&public)];
    let request = WriteRequest { note: "confirm a copy of the recovery key".to_owned(), changes };
    Ok(PlannedChange::new(request.clone(), async move {
        connection.client.write(&request).await?;
        Ok(SecretChanged { done: request.note, set: None })
    }))
}

/// Plans to create a new recovery key in this home.
///
/// # Errors
///
/// Fails if the new key could not read all secrets.
pub async fn replace_recovery_key(
    session: &Session,
    connection: Connection,
) -> Result<PlannedChange<'_, NewKeyPlan, RecoveryKey>, CommandError> {
    let document = connection.client.sections(&[MEMBERS, RECOVERY, SECRETS]).await?;
    let home = Home::new(&session.home);
    let path = home.recovery_file(connection.status.cluster_id);
    let secrets = secrets::records(&document);
    let openers = secrets::openers(&home)?;
    refuse_loss(&connection, &secrets, &openers).await?;
    let plan = NewKeyPlan { note: "create a new recovery key", path: path.clone() };
    Ok(PlannedChange::new(plan, async move {
        let public = secrets::replace_recovery_key(session, &connection, &document).await?;
        Ok(RecoveryKey { path: Some(path), public: Some(public), others: Vec::new() })
    }))
}

/// Refuses to replace the recovery key if nobody could read some secrets afterwards.
async fn refuse_loss(
    connection: &Connection,
    secrets: &SecretRecords,
    openers: &[Decryptor],
) -> Result<(), CommandError> {
    let members = connection.client.members().await?;
    let running = members.iter().filter(|member| member.status == Status::Alive);
    let running = running.map(|member| member.id).collect();
    let lost = unreadable(secrets, openers, &running);
    if lost.is_empty() {
        return Ok(());
    }
    let lost: Vec<&str> = lost.into_iter().map(Name::as_str).collect();
    let text = format!(
        "a new recovery key could not read {}: no running member can, and the old key is not here",
        lost.join(", ")
    );
    Err(CommandError::user(text).with_hint(
        "run this on the computer with the old key, or delete them first with `raptor secret rm`",
    ))
}
