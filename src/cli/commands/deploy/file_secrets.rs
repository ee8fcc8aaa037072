//! Stores the secrets whose values come from the person's files or variables.
//!
//! A new value gets a name that no revision of the app uses: `APP-NAME`, `APP-NAME-v2` and so on. So it makes
//! a new revision, and a rollback finds the old value.

use std::collections::BTreeSet;

use raptor_api::DocumentChange;
use raptor_compose::Reading;
use raptor_model::{AppRecord, AppSpec, Name, SecretRecord};
use serde_json::Value;

use crate::cli::commands::secret;
use crate::cli::connect::Connection;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::secret_decryption;

/// Most names of one secret. An app keeps five revisions, and those that failed since the last good one.
const VERSIONS_MAX: u32 = 100;

/// The changes for values that the cluster does not have. Gives the app in `reading` the names that hold its
/// values.
pub(super) async fn file_secrets(
    globals: &GlobalOptions,
    connection: &Connection,
    document: &Value,
    record: Option<&AppRecord>,
    reading: &mut Reading,
) -> Result<Vec<DocumentChange>, CliError> {
    let mut changes = Vec::new();
    if reading.secrets.is_empty() {
        return Ok(changes);
    }
    let open = secret_decryption::open(globals, document, connection.status.cluster_id)?;
    let kept = record.into_iter().flat_map(AppRecord::all_specs);
    let in_use: BTreeSet<&str> = kept.flat_map(AppSpec::secrets).collect();
    for new in &reading.secrets {
        let first = new.name.parse::<Name>().map_err(|error| CliError::usage(error.to_string()))?;
        // A name that is as long as names can be has no other form.
        let later = (2..=VERSIONS_MAX)
            .filter_map(|number| format!("{first}-v{number}").parse::<Name>().ok());
        let later =
            later.filter(|name| reading.secrets.iter().all(|other| other.name != name.as_str()));
        let names: Vec<Name> = std::iter::once(first.clone()).chain(later).collect();
        let has_value = |name: &&Name| open(name.as_str()).is_ok_and(|value| value == new.value);
        let stored = names.iter().find(has_value);
        let name = stored
            .or_else(|| names.iter().find(|name| !in_use.contains(name.as_str())))
            .unwrap_or(&first);
        let mounts = reading.app.services.values_mut().flat_map(|service| &mut service.secrets);
        for mount in mounts.filter(|mount| mount.secret == new.name) {
            mount.secret = name.to_string();
        }
        if stored.is_none() {
            let note = secret::usage::note_of_app(&reading.app.name);
            let record = SecretRecord { note, ..SecretRecord::default() };
            let value = || Ok(new.value.clone());
            changes.push(secret::sealed(globals, connection, document, name, record, value).await?);
        }
    }
    Ok(changes)
}
