//! Loads the configuration for commands, by merging and validating its layers.

mod baseline;
pub(crate) mod initial_settings;
pub(crate) mod pending_edits;
pub mod trust;

use std::path::Path;
use std::sync::Arc;

use raptor_machines::compute::pool::spare_hosts;
use raptor_machines::compute::{Driver, SecretLookup};
use raptor_machines::config::load::{self, merge};
use raptor_machines::config::trust::without_settings;
use raptor_machines::config::usable::{config_from_sections, new_problems};
use raptor_machines::config::{
    Config, ConfigError, Home, LayerName, LoadedConfig, Problem, schema,
};
use raptor_machines::executor::driver_settings;
use raptor_model::ClusterRecords;
use raptor_model::sections::CONFIG_SECTION;
use serde_json::{Map, Value, json};

use crate::error::{CommandError, ErrorKind};
use crate::session::Session;

/// The key under which the replicated document stores the cluster's configuration.
pub(crate) const DOCUMENT_KEY: &str = CONFIG_SECTION;

/// JSON pointers to the settings that only a machine's own file may set.
const PER_MACHINE_KEYS: [&str; 3] = ["/accept", "/mesh/link_mode", "/mesh/parent"];

/// The JSON pointer to the list of spare hosts.
const POOL_HOSTS: &str = "/compute_types/pool/hosts";

/// Returns the merged and validated configuration that a command may act on.
///
/// `document` is the whole replicated document, or `None` if no cluster was reached. Its untrusted
/// settings are left out. [`trust::confirm_and_load_config`] asks the user to trust them.
///
/// # Errors
///
/// Fails if a local configuration file is unreadable or invalid.
pub fn load_trusted(
    session: &Session,
    document: Option<&ClusterRecords>,
) -> Result<LoadedConfig, CommandError> {
    let needs_trust =
        document.filter(|document| !trust::is_followed_by_local_agent(session, document));
    let Some(layer) = needs_trust.and_then(|document| document.config_layer()) else {
        return load_with_untrusted(session, document);
    };

    let layer = without_settings(layer, &trust::untrusted_settings(session, layer)?);
    load_with_untrusted(session, Some(&json!({ DOCUMENT_KEY: layer }).into()))
}

/// Returns the configuration with all settings of `document`, including untrusted ones.
///
/// Use this to show or validate the configuration, or to learn what the agents will do.
///
/// # Errors
///
/// Fails if a local configuration file is unreadable or invalid.
pub fn load_with_untrusted(
    session: &Session,
    document: Option<&ClusterRecords>,
) -> Result<LoadedConfig, CommandError> {
    let home = Home::new(&session.home);
    let layer = document.and_then(|document| document.config_layer());
    let mut loaded = load::load(&home, session.config_file.as_deref(), layer)
        .map_err(|error| to_command_error(&error))?;

    // The members read these two sections only from the document.
    if let Some(document) = document {
        let followed = config_from_sections(document.config(), &["rules", "fleet"]);
        loaded.config.rules = followed.rules;
        loaded.config.fleet = followed.fleet;
    }
    Ok(loaded)
}

/// Returns the merged configuration as JSON, including defaults and values that raptor itself does
/// not use.
///
/// # Errors
///
/// Fails if a local configuration file is unreadable or invalid.
pub fn load_merged_json(
    session: &Session,
    document: Option<&ClusterRecords>,
) -> Result<Value, CommandError> {
    to_json(&load_with_untrusted(session, document)?)
}

/// Like [`load_merged_json`], but ignores the user's configuration file on this host.
fn load_without_file(session: &Session, document: &ClusterRecords) -> Result<Value, CommandError> {
    let loaded = load::load_without_file(&Home::new(&session.home), document.config_layer());
    to_json(&loaded.map_err(|error| to_command_error(&error))?)
}

fn to_json(loaded: &LoadedConfig) -> Result<Value, CommandError> {
    let mut effective = serde_json::to_value(&loaded.config).map_err(|error| {
        CommandError::bug(format!("the configuration cannot be converted to JSON: {error}"))
    })?;
    merge(&mut effective, &loaded.layers.merged());
    Ok(effective)
}

/// Returns a single layer of the configuration as it was written, or an empty object if the layer
/// is absent.
///
/// # Errors
///
/// Fails if a local configuration file is unreadable or invalid.
pub fn read_layer(
    session: &Session,
    name: LayerName,
    document: Option<&ClusterRecords>,
) -> Result<Value, CommandError> {
    let value = load_with_untrusted(session, document)?.layers.raw_of_kind(name);
    Ok(if value.is_null() { Value::Object(Map::new()) } else { value })
}

/// Returns the text of the user's configuration file, or an empty string if there is no such file.
pub(crate) fn read_user_file(session: &Session) -> Result<String, CommandError> {
    let layers = load_trusted(session, None)?.layers.0;
    let file = layers.into_iter().find(|layer| layer.name == LayerName::File);
    Ok(file.and_then(|layer| layer.text).unwrap_or_default())
}

/// Checks whether the document `after` may replace the document `before`, which has the problems
/// `known`.
///
/// Only new problems are errors, so that a broken document can be repaired step by step.
pub(crate) fn check_document_change(
    session: &Session,
    before: &ClusterRecords,
    known: &[Problem],
    after: &ClusterRecords,
) -> Result<(), CommandError> {
    let nothing = Value::Null;
    let layer = |document: &ClusterRecords| document.config_layer().unwrap_or(&nothing).clone();
    let old = layer(before);
    let new = layer(after);

    if new.get("release").is_some_and(|release| Some(release) != old.get("release")) {
        let message = "`release` determines which binaries this computer trusts, so it cannot be set for the whole cluster";
        let hint = format!("set it in {}", session.mutable_config_path().display());
        return Err(CommandError::user(message).with_hint(hint));
    }

    for key in PER_MACHINE_KEYS {
        if new.pointer(key).is_some() && new.pointer(key) != old.pointer(key) {
            let key = key.trim_start_matches('/').replace('/', ".");
            let message = format!(
                "{key} is a per-machine setting, so it cannot be set for the whole cluster"
            );
            let hint = "set it in mutable_config.json in raptor's home directory on that machine";
            return Err(CommandError::user(message).with_hint(hint));
        }
    }

    let loaded = load_with_untrusted(session, Some(after))?;
    if new.pointer(POOL_HOSTS) != old.pointer(POOL_HOSTS)
        && spare_hosts(&loaded.config)
            != spare_hosts(&load_with_untrusted(session, Some(before))?.config)
    {
        let message =
            "this would change the list of spare hosts without changing the SSH keys on them";
        return Err(
            CommandError::user(message).with_hint("use `raptor pool add` and `raptor pool rm`")
        );
    }

    let new_problems = new_problems((&old, known), (&new, loaded.warnings));
    let Some(first) = new_problems.first() else { return Ok(()) };

    // An unknown top-level key that resembles no setting is probably the user's own value.
    let own = first.path.clone();
    let is_custom_key = own.keys().len() == 1
        && first.nearest.is_none()
        && !first.known.is_empty()
        && schema()["properties"].get(&own.keys()[0]).is_none();
    let error = to_command_error(&ConfigError::Invalid(new_problems));
    if is_custom_key && new.get(&own.keys()[0]).is_some() {
        let hint = format!("put your own values below `user`: `raptor config set user.{own} TEXT`");
        return Err(error.with_hint(hint));
    }
    Err(error)
}

/// Returns the problems that validation finds in the configuration, with `document` as the
/// cluster's layer.
///
/// # Errors
///
/// Fails if a local configuration file is unreadable or invalid.
pub(crate) fn validation_problems(
    session: &Session,
    document: &ClusterRecords,
) -> Result<Vec<Problem>, CommandError> {
    Ok(load_with_untrusted(session, Some(document))?.warnings)
}

/// Returns the configuration in `document` without its invalid values, so that any cluster accepts
/// it, together with the problems that were found.
pub(crate) fn layer_without_invalid_values(
    session: &Session,
    document: &ClusterRecords,
) -> Result<(Value, Vec<Problem>), CommandError> {
    /// Maximum number of rounds: removing one problem may reveal another.
    const MAX_ROUNDS: usize = 100;

    let mut layer = document.config_layer().cloned().unwrap_or_default();
    let mut found_problems = Vec::new();
    for _ in 0..MAX_ROUNDS {
        let found = validation_problems(session, &json!({ DOCUMENT_KEY: layer }).into())?;
        let before = layer.clone();
        for change in found.iter().filter_map(|problem| problem.fix.as_ref()) {
            // An earlier change may have removed the value already.
            let _ = change.apply(&mut layer);
        }
        found_problems.extend(found);
        if layer == before {
            break;
        }
    }
    Ok((if layer.is_object() { layer } else { json!({}) }, found_problems))
}

/// Validates the configuration file at `path`, and returns its content.
pub(crate) fn check_file(session: &Session, path: &Path) -> Result<Value, CommandError> {
    let home = Home::new(&session.home);
    let loaded = load::check_file(&home, path).map_err(|error| to_command_error(&error))?;
    Ok(loaded.layers.raw_of_kind(LayerName::File))
}

/// Reads a file to merge into the configuration. It is validated later, as a part of the result.
pub(crate) fn read_patch(path: &Path) -> Result<Value, CommandError> {
    load::read_patch(path).map_err(|error| to_command_error(&error))
}

/// Returns the JSON Schema that describes all settings.
pub fn schema() -> Value {
    schema::schema()
}

/// Opens the driver of a compute type, to list or start its machines. Opening does not contact the
/// provider.
pub(crate) fn open_driver(
    session: &Session,
    config: &Config,
    compute_type: &str,
    secrets: SecretLookup,
) -> anyhow::Result<Arc<dyn Driver>> {
    let directory = Home::new(&session.home).new_machines_directory();
    let settings = driver_settings(config, compute_type)?;
    Ok(session.infrastructure.open_driver(compute_type, &settings, &directory, secrets)?.into())
}

/// Converts a configuration error into a command error with a suitable hint.
fn to_command_error(error: &ConfigError) -> CommandError {
    let command_error = CommandError::from_error_chain(ErrorKind::Config, error);
    match error {
        // The schema does not help if the file cannot be read.
        ConfigError::File(_) => {
            command_error.with_hint("check the path and the permissions of the file")
        }
        _ => command_error.with_hint("run `raptor config schema` to list the valid settings"),
    }
}
