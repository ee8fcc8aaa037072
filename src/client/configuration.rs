//! Loads the configuration for commands: its layers, merged and validated.

mod baseline;
pub(crate) mod initial_settings;
pub mod pending_edits;
pub mod trust;

use std::path::Path;
use std::sync::Arc;

use raptor_machines::compute::pool::spare_hosts;
use raptor_machines::compute::{Driver, SecretLookup};
use raptor_machines::config::load::{self, merge};
use raptor_machines::config::trust::without;
use raptor_machines::config::usable::{added, of_document};
use raptor_machines::config::{
    Config, ConfigError, Home, LayerName, LoadedConfig, Problem, schema,
};
use raptor_machines::executor::driver_settings;
use raptor_store::document::CONFIG;
use serde_json::{Map, Value, json};

use crate::error::{CommandError, ErrorKind};
use crate::session::Session;

pub const DOCUMENT_KEY: &str = CONFIG;

/// Paths in a layer that only a machine's own file may set.
const OWN_KEYS: [&str; 3] = ["/accept", "/mesh/link_mode", "/mesh/parent"];

const POOL_HOSTS: &str = "/compute_types/pool/hosts";

/// The merged, validated configuration that a command may act on. `document` is the whole replicated
/// document, if a cluster was reached. Its untrusted settings are left out: [`trust::confirmed`] asks for
/// them.
pub fn loaded(session: &Session, document: Option<&Value>) -> Result<LoadedConfig, CommandError> {
    let foreign = document.filter(|document| !trust::is_obeyed(session, document));
    let Some(layer) = foreign.and_then(|document| document.get(DOCUMENT_KEY)) else {
        return as_written(session, document);
    };
    let layer = without(layer, &trust::untrusted(session, layer)?);
    as_written(session, Some(&json!({ DOCUMENT_KEY: layer })))
}

/// The configuration with all settings of the document: to show or validate it, and for agents.
pub fn as_written(
    session: &Session,
    document: Option<&Value>,
) -> Result<LoadedConfig, CommandError> {
    let home = Home::new(&session.home);
    let layer = document.and_then(|document| document.get(DOCUMENT_KEY));
    let mut loaded =
        load::load(&home, session.config_file.as_deref(), layer).map_err(|error| folded(&error))?;

    // The members read these two sections only from the document.
    if let Some(document) = document {
        let followed = of_document(&document[DOCUMENT_KEY], &["rules", "fleet"]);
        loaded.config.rules = followed.rules;
        loaded.config.fleet = followed.fleet;
    }
    Ok(loaded)
}

/// The merged, validated configuration as JSON, with defaults and with the values that raptor itself
/// does not use.
pub fn load(session: &Session, document: Option<&Value>) -> Result<Value, CommandError> {
    to_json(&as_written(session, document)?)
}

/// Like [`load`], but without this computer's file.
fn load_without_file(session: &Session, document: &Value) -> Result<Value, CommandError> {
    let loaded = load::load_without_file(&Home::new(&session.home), document.get(DOCUMENT_KEY));
    to_json(&loaded.map_err(|error| folded(&error))?)
}

fn to_json(loaded: &LoadedConfig) -> Result<Value, CommandError> {
    let mut effective = serde_json::to_value(&loaded.config).map_err(|error| {
        CommandError::bug(format!("the configuration has no JSON form: {error}"))
    })?;
    merge(&mut effective, &loaded.layers.merged());
    Ok(effective)
}

/// One layer without changes.
pub fn layer(
    session: &Session,
    name: LayerName,
    document: Option<&Value>,
) -> Result<Value, CommandError> {
    let value = as_written(session, document)?.layers.value_raw(name);
    Ok(if value.is_null() { Value::Object(Map::new()) } else { value })
}

/// The text of the user's own file; empty if there is none.
pub fn file_text(session: &Session) -> Result<String, CommandError> {
    let layers = loaded(session, None)?.layers.0;
    let file = layers.into_iter().find(|layer| layer.name == LayerName::File);
    Ok(file.and_then(|layer| layer.text).unwrap_or_default())
}

/// Checks whether `after` may replace the document `before`, which already has the problems `known`.
/// Only new problems are errors, so that a broken document can be repaired step by step.
pub fn check_document(
    session: &Session,
    before: &Value,
    known: &[Problem],
    after: &Value,
) -> Result<(), CommandError> {
    let nothing = Value::Null;
    let layer = |document: &Value| document.get(DOCUMENT_KEY).unwrap_or(&nothing).clone();
    let (old, new) = (layer(before), layer(after));
    if new.get("release").is_some_and(|release| Some(release) != old.get("release")) {
        let why =
            "release decides whose programs this computer trusts, so the cluster cannot set it";
        let hint = format!("set it in {}", session.mutable_config().display());
        return Err(CommandError::user(why).with_hint(hint));
    }
    for key in OWN_KEYS {
        if new.pointer(key).is_some() && new.pointer(key) != old.pointer(key) {
            let key = key.trim_start_matches('/').replace('/', ".");
            let why =
                format!("{key} is set per machine: in the document it would apply to all machines");
            let hint = "set it in mutable_config.json in the home of that machine";
            return Err(CommandError::user(why).with_hint(hint));
        }
    }
    let loaded = as_written(session, Some(after))?;
    if new.pointer(POOL_HOSTS) != old.pointer(POOL_HOSTS)
        && spare_hosts(&loaded.config) != spare_hosts(&as_written(session, Some(before))?.config)
    {
        let why = "this would change the list of spare hosts without changing the SSH keys on them";
        return Err(CommandError::user(why).with_hint("use `raptor pool add` and `raptor pool rm`"));
    }

    let found = loaded.warnings;
    let mistakes = added((&old, known), (&new, found));
    let Some(first) = mistakes.first() else { return Ok(()) };
    let own = first.path.clone();
    let is_own = own.keys().len() == 1 && first.nearest.is_none() && !first.known.is_empty();
    let refused = folded(&ConfigError::Invalid(mistakes));
    if is_own && new.get(&own.keys()[0]).is_some() {
        let hint = format!("put your own values below `user`: `raptor config set user.{own} TEXT`");
        return Err(refused.with_hint(hint));
    }
    Err(refused)
}

pub fn problems(session: &Session, document: &Value) -> Result<Vec<Problem>, CommandError> {
    Ok(as_written(session, Some(document))?.warnings)
}

/// The configuration in the document without its invalid values, so that any cluster accepts it. Also
/// returns the problems that were removed.
pub fn sound_layer(
    session: &Session,
    document: &Value,
) -> Result<(Value, Vec<Problem>), CommandError> {
    /// Maximum number of rounds: removing one problem may reveal another.
    const ROUNDS_MAX: usize = 100;
    let mut layer = document.get(DOCUMENT_KEY).cloned().unwrap_or_default();
    let mut found_problems = Vec::new();
    for _ in 0..ROUNDS_MAX {
        let found = problems(session, &json!({ DOCUMENT_KEY: layer }))?;
        let before = layer.clone();
        for change in found.iter().filter_map(|problem| problem.mend.as_ref()) {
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

pub fn check_file(session: &Session, path: &Path) -> Result<Value, CommandError> {
    let home = Home::new(&session.home);
    let loaded = load::check_file(&home, path).map_err(|error| folded(&error))?;
    Ok(loaded.layers.value_raw(LayerName::File))
}

/// Reads a file to merge into the configuration. It is validated later, as a part of the result.
pub fn read_patch(path: &Path) -> Result<Value, CommandError> {
    load::read_patch(path).map_err(|error| folded(&error))
}

pub fn schema() -> Value {
    schema::schema()
}

/// Opens the driver of a compute type, to list or start its machines. Calls nothing.
pub fn open_driver(
    session: &Session,
    config: &Config,
    compute_type: &str,
    secrets: SecretLookup,
) -> anyhow::Result<Arc<dyn Driver>> {
    let folder = Home::new(&session.home).new_machines_folder();
    let settings = driver_settings(config, compute_type)?;
    Ok(session.infrastructure.open_driver(compute_type, &settings, &folder, secrets)?.into())
}

fn folded(error: &ConfigError) -> CommandError {
    let cli_error = CommandError::caused(ErrorKind::Config, error);
    match error {
        // The schema does not help if the file cannot be read.
        ConfigError::File(_) => {
            cli_error.with_hint("check the path and the permissions of the file")
        }
        _ => cli_error.with_hint("`raptor config schema` prints all valid settings"),
    }
}
