//! Opens the cluster's secrets with a key in this home: a member's key, or the recovery key.

use std::sync::Arc;

use raptor_agent::secrets::Vault;
use raptor_machines::compute::SecretLookup;
use raptor_machines::config::{Home, identity_file};
use raptor_machines::recovery_key;
use raptor_model::{ClusterId, Name, SecretRecord, SecretRecords};
use raptor_store::document::SECRETS;
use raptor_store::secrets::Decryptor;
use serde_json::Value;

use crate::cli::error::{CliError, ErrorKind};
use crate::cli::global_options::GlobalOptions;

/// Opens the secrets of `document` with the keys of this home.
pub fn open(
    globals: &GlobalOptions,
    document: &Value,
    cluster: ClusterId,
) -> Result<SecretLookup, CliError> {
    let home = Home::new(&globals.home);
    let failed = |error: &dyn std::error::Error| CliError::caused(ErrorKind::User, error);
    let member = identity_file::load(&home.identity_file()).map_err(|error| failed(&error))?;
    let recovery =
        recovery_key::load(&home.recovery_file(cluster)).map_err(|error| failed(&error))?;
    let member = member.as_ref().map(Decryptor::member);
    let openers = member.into_iter().chain(recovery.map(Decryptor::Recovery));
    let vault = Arc::new(Vault::new(openers.collect()));
    vault.replace(Arc::new(records(document)));
    Ok(vault.source())
}

/// The secrets in `document`. Leaves out secrets that cannot be read.
pub fn records(document: &Value) -> SecretRecords {
    let record = |(name, value): (&String, &Value)| -> Option<(Name, SecretRecord)> {
        Some((name.parse().ok()?, serde_json::from_value(value.clone()).ok()?))
    };
    let section = document.get(SECRETS).and_then(Value::as_object);
    section.into_iter().flatten().filter_map(record).collect()
}
