//! Stores the secrets whose values come from the person's files or variables.
//!
//! Each has two names in the cluster, which take turns. A new value gets the one that the running revision
//! does not use. So it makes a new revision, and a rollback finds the old value.

use serde_json::Value;

use crate::api::DocumentChange;
use crate::cli::commands::secret;
use crate::cli::connect::Connection;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::secret_decryption;
use crate::model::{AppSpec, Name, SecretRecord};
use crate::services::compose::Reading;

/// The changes for values that the cluster does not have. Gives the app in `reading` the names that hold its
/// values.
pub(super) async fn file_secrets(
    invocation: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    running: Option<&AppSpec>,
    reading: &mut Reading,
) -> Result<Vec<DocumentChange>, CliError> {
    let mut changes = Vec::new();
    if reading.secrets.is_empty() {
        return Ok(changes);
    }
    let open = secret_decryption::open(invocation, document, connection.status.cluster_id)?;
    let in_use = running.map(AppSpec::secrets).unwrap_or_default();
    for new in &reading.secrets {
        let first = new.name.parse::<Name>().map_err(|error| CliError::usage(error.to_string()))?;
        // A name that is as long as names can be has no second form.
        let second = format!("{first}-alternate").parse().unwrap_or_else(|_| first.clone());
        let mut names = [first, second];
        names.sort_by_key(|name| in_use.contains(name.as_str()));
        let has_value = |name: &&Name| open(name.as_str()).is_ok_and(|value| value == new.value);
        let stored = names.iter().rfind(has_value);
        let name = stored.unwrap_or(&names[0]);
        let mounts = reading.app.services.values_mut().flat_map(|service| &mut service.secrets);
        for mount in mounts.filter(|mount| mount.secret == new.name) {
            mount.secret = name.to_string();
        }
        if stored.is_none() {
            let note = secret::usage::note_of_app(&reading.app.name);
            let record = SecretRecord { note, ..SecretRecord::default() };
            let value = || Ok(new.value.clone());
            changes
                .push(secret::sealed(invocation, connection, document, name, record, value).await?);
        }
    }
    Ok(changes)
}
