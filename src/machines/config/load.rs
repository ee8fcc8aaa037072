//! Merges the layers of the configuration, and loads the validated result that every command uses.

use std::path::Path;
use std::{fmt, io};

use raptor_model::FieldPath;
use raptor_sys::files::FileError;
use raptor_sys::text_file;
use serde_json::{Map, Value};

use crate::config::durations::convert_to_milliseconds;
use crate::config::error::{
    ConfigError, LayerSource, Position, Problem, Severity, find_key_position,
};
use crate::config::home::Home;
use crate::config::json_decoding::{ValueLocation, deserialise_strictly};
use crate::config::jsonc::{self, find_inexact_number};
use crate::config::module::{InlineModule, Modules};
use crate::config::schema::{AcceptConfig, Config};
use crate::config::usable::BaseLayers;

/// The maximum number of bytes to read from a configuration file. Real files are much smaller.
pub const FILE_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// A validated configuration, together with the layers and modules that it was merged from.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    /// The effective settings, with defaults for everything that no layer sets.
    pub config: Config,
    /// The individual layers, which show where each value comes from.
    pub layers: Layers,
    /// The problems in the document: invalid values that are ignored, contradictions, and unknown
    /// names.
    pub warnings: Vec<Problem>,
    /// All modules: built in, installed in the home directory, or stored in the configuration.
    pub modules: Modules,
}

/// Loads, merges and validates all layers of the configuration.
///
/// From weakest to strongest, the layers are the modules, the configuration file, and `document`,
/// which is the value of [`raptor_store::document::Document::config_layer`]. The file is `explicit`
/// if that is given, and otherwise the optional `mutable_config.json` in `home`.
///
/// # Errors
///
/// Fails with all problems if the file or a module is unreadable or invalid, or if `explicit` does
/// not exist. Problems in the document only become warnings: see [`crate::config::usable`].
pub fn load(
    home: &Home,
    explicit: Option<&Path>,
    document: Option<&Value>,
) -> Result<LoadedConfig, ConfigError> {
    let path = explicit.map_or_else(|| home.config_file(), Path::to_owned);
    load_layers(home, read_file(&path, explicit.is_some())?, document)
}

/// Loads the configuration like [`load`], but ignores the configuration file, as a member without
/// one would.
///
/// # Errors
/// Fails if a module of `home` is invalid.
pub fn load_without_file(
    home: &Home,
    document: Option<&Value>,
) -> Result<LoadedConfig, ConfigError> {
    load_layers(home, None, document)
}

fn load_layers(
    home: &Home,
    file: Option<Layer>,
    document: Option<&Value>,
) -> Result<LoadedConfig, ConfigError> {
    let mut modules = Modules::load(home)?;
    let document = document.map(|value| document_layer(value.clone()));
    let own: Vec<Layer> = file.into_iter().chain(document).collect();
    let warnings = add_inline_modules(&mut modules, &own)?;
    let mut layers = modules.layers();
    layers.extend(own);
    let mut loaded = resolve(Layers(layers), modules)?;
    loaded.warnings.extend(warnings);
    Ok(loaded)
}

/// Adds the modules that are stored in `layers` to `modules`, and returns warnings.
///
/// An invalid module in a file is an error. An invalid module in the document, which a newer
/// version may have written, is skipped with a warning.
fn add_inline_modules(
    modules: &mut Modules,
    layers: &[Layer],
) -> Result<Vec<Problem>, ConfigError> {
    let mut warnings = Vec::new();
    for layer in layers {
        let Some(inline) = layer.value.get("modules").and_then(Value::as_object) else { continue };
        let mut problems = Vec::new();
        for (name, value) in inline.iter().filter(|(name, _)| !name.starts_with("_comment")) {
            // A value of the wrong type is reported later, when the whole layer is deserialised.
            let Ok(module) = serde_json::from_value::<InlineModule>(value.clone()) else {
                continue;
            };
            if let Err(error) = modules.add_inline(name, &module) {
                let root = FieldPath::root();
                let text = layer.text.as_deref();
                let location = ValueLocation { source: &layer.source, text, path: &root };
                problems
                    .push(location.problem(&root.join("modules").join(name), error.to_string()));
            }
        }
        match layer.name {
            LayerName::Document => warnings.extend(problems),
            _ if problems.is_empty() => {}
            _ => return Err(ConfigError::Invalid(problems)),
        }
    }
    Ok(warnings)
}

/// Loads the file at `path` on top of the modules, without the document, as
/// `raptor config check FILE` does.
///
/// # Errors
///
/// Fails if the file is missing or invalid, or if a module of `home` is invalid.
pub fn check_file(home: &Home, path: &Path) -> Result<LoadedConfig, ConfigError> {
    load(home, Some(path), None)
}

/// Reads a configuration file that will be merged into other layers.
///
/// Names in the file are not resolved, because they may refer to entries in the other layers.
///
/// # Errors
///
/// Fails if the file is missing or malformed, or contains an unknown key or a value of the wrong
/// type.
pub fn read_patch(path: &Path) -> Result<Value, ConfigError> {
    let Some(layer) = read_file(path, true)? else { return Ok(Value::Object(Map::new())) };
    let root = FieldPath::root();
    let location =
        ValueLocation { source: &layer.source, text: layer.text.as_deref(), path: &root };
    let (_, problems) =
        deserialise_strictly::<Config>(&mut without_comments_and_nulls(&layer.value), location);
    if problems.is_empty() { Ok(layer.value) } else { Err(ConfigError::Invalid(problems)) }
}

/// Turns the document's settings into a layer, without the sections that only a local file may set.
fn document_layer(value: Value) -> Layer {
    let mut map = if let Value::Object(map) = value { map } else { Map::new() };
    // Write access to the document must not be enough to choose whose binaries this host trusts.
    map.remove("release");
    map.remove("accept");
    let value = Value::Object(map);
    Layer { name: LayerName::Document, source: LayerSource::Document, text: None, value }
}

/// Reads the `accept` section of the configuration file in `home`, even if the rest of the file is
/// invalid.
///
/// To be safe, all permissions are denied if the section is invalid, or if the file cannot be
/// parsed but contains the word "accept".
pub fn read_accept_section(home: &Home) -> AcceptConfig {
    let deny_all = AcceptConfig { commands: false, hooks: false, tasks: false, upgrades: false };
    let path = home.config_file();
    match read_file(&path, false) {
        Ok(Some(layer)) => match layer.value.get("accept") {
            Some(section) => {
                serde_json::from_value(without_comments_and_nulls(section)).unwrap_or(deny_all)
            }
            None => AcceptConfig::default(),
        },
        Err(_) if may_mention_accept(&path) => deny_all,
        Ok(None) | Err(_) => AcceptConfig::default(),
    }
}

/// Returns whether the file at `path` contains the word "accept", or has an encoding that hides
/// whether it does.
fn may_mention_accept(path: &Path) -> bool {
    match text_file::read(path, FILE_SIZE_MAX) {
        Ok(text) => text.contains("accept"),
        Err(error) => {
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge)
        }
    }
}

/// Parses the configuration file at `path` into a layer. Returns `None` if it is missing and
/// `must_exist` is false.
fn read_file(path: &Path, must_exist: bool) -> Result<Option<Layer>, ConfigError> {
    let text = match text_file::read(path, FILE_SIZE_MAX) {
        Ok(text) => text,
        Err(error) if !must_exist && error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(FileError::new("read", path)(error).into()),
    };
    let source = LayerSource::File(path.to_owned());
    let mut value = parse(&text, &source)?;
    raptor_model::migration::convert_settings(&mut value);
    Ok(Some(Layer { name: LayerName::File, source, text: Some(text), value }))
}

/// Parses JSON text, which must contain an object. It may have comments and trailing commas.
pub(super) fn parse(text: &str, source: &LayerSource) -> Result<Value, ConfigError> {
    let problem = |position, what: String| {
        ConfigError::from_problem(Problem {
            source: source.clone(),
            position,
            path: FieldPath::root(),
            what,
            nearest: None,
            known: Vec::new(),
            severity: Severity::Fault,
            fix: None,
        })
    };
    let mut value: Value = serde_json::from_str(&jsonc::to_json(text)).map_err(|error| {
        let position = Position { line: error.line(), column: error.column() };
        let message = error.to_string();
        let message = message.split(" at line ").next().unwrap_or_default();
        problem(Some(position), format!("not valid JSON: {message}"))
    })?;
    if let Some((offset, number)) = find_inexact_number(text) {
        let what = format!("{number} cannot be stored exactly; write it as a string: \"{number}\"");
        return Err(problem(Some(Position::of_byte(text, offset)), what));
    }
    convert_to_milliseconds(&FieldPath::root(), &mut value);
    if value.is_object() {
        Ok(value)
    } else {
        Err(problem(find_key_position(text, &FieldPath::root()), "expected an object".to_owned()))
    }
}

/// Validates and merges `layers` into the effective configuration. It checks each file alone, then
/// all files together, and then the document on top of them.
///
/// A problem in a file is an error. A problem in the document is a warning, and the invalid value
/// is ignored.
fn resolve(layers: Layers, modules: Modules) -> Result<LoadedConfig, ConfigError> {
    let mut base = Value::Object(Map::new());
    let mut problems = Vec::new();
    let mut document = None;
    for layer in &layers.0 {
        if layer.name == LayerName::Document {
            document = Some(&layer.value);
            continue;
        }
        let root = FieldPath::root();
        let location =
            ValueLocation { source: &layer.source, text: layer.text.as_deref(), path: &root };
        problems.extend(
            deserialise_strictly::<Config>(&mut without_comments_and_nulls(&layer.value), location)
                .1,
        );
        merge(&mut base, &layer.value);
    }
    if !problems.is_empty() {
        return Err(ConfigError::Invalid(problems));
    }

    let variables = modules.variables();
    let base_layers = BaseLayers { base: &base, modules: &variables };
    let empty_layer = Value::Object(Map::new());
    let located = |problems: Vec<Problem>| -> Vec<Problem> {
        problems.into_iter().map(|problem| locate(&layers, problem)).collect()
    };
    let to_error = |problems| ConfigError::Invalid(located(problems));
    let usable =
        base_layers.merge_dropping_invalid(document.unwrap_or(&empty_layer)).map_err(to_error)?;

    let warnings = located(usable.problems);
    if warnings.iter().any(|problem| problem.source != LayerSource::Document) {
        // The document may have removed something that a file names. Otherwise the file itself is
        // wrong.
        let (_, problems) = base_layers.merge_and_validate(&empty_layer);
        if !problems.is_empty() {
            return Err(ConfigError::Invalid(located(problems)));
        }
    }
    Ok(LoadedConfig { config: usable.config, layers, warnings, modules })
}

/// Sets the source and position of `problem` to those of the layer that determines the offending
/// value.
fn locate(layers: &Layers, problem: Problem) -> Problem {
    let mut path = problem.path.clone();
    while !path.is_root() {
        if let Some(layer) = layers.origin(&path) {
            let position =
                layer.text.as_deref().and_then(|text| find_key_position(text, &problem.path));
            return Problem { source: layer.source.clone(), position, ..problem };
        }
        path = path.parent();
    }
    problem
}

/// The kinds of configuration layers, from weakest to strongest. A stronger layer overrides a
/// weaker one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LayerName {
    /// The modules that are built into the binary.
    Bundled,
    /// The modules that are installed in the home directory or stored in the configuration.
    Installed,
    /// The local configuration file, usually `mutable_config.json`.
    File,
    /// The `config` section of the cluster's replicated document.
    Document,
}

impl LayerName {
    /// All kinds of layers, from weakest to strongest.
    pub const ALL: [Self; 4] = [Self::Bundled, Self::Installed, Self::File, Self::Document];

    /// Returns the name that `raptor config get --layer` accepts for this layer.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bundled => "bundled",
            Self::Installed => "installed",
            Self::File => "file",
            Self::Document => "document",
        }
    }
}

impl fmt::Display for LayerName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

/// The error for a string that does not name a configuration layer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a layer; choose bundled, installed, file or document")]
pub struct UnknownLayer {
    /// The string that could not be parsed.
    pub name: String,
}

impl std::str::FromStr for LayerName {
    type Err = UnknownLayer;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|name| name.as_str() == text)
            .ok_or_else(|| UnknownLayer { name: text.to_owned() })
    }
}

/// The configuration values from a single source, such as a file or a module.
#[derive(Debug, Clone, PartialEq)]
pub struct Layer {
    /// The kind of the layer, which determines its precedence.
    pub name: LayerName,
    /// The file, module or document that the values come from.
    pub source: LayerSource,
    /// The text of the file, in which line numbers are looked up. It is `None` for other sources.
    pub text: Option<String>,
    /// The layer's values as a JSON object, which may contain comment keys and nulls.
    pub value: Value,
}

/// All layers of a configuration, from weakest to strongest.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Layers(pub Vec<Layer>);

impl Layers {
    /// Merges all layers into one JSON object, without adding defaults or removing invalid values.
    pub fn merged(&self) -> Value {
        let mut merged = Value::Object(Map::new());
        for layer in &self.0 {
            merge(&mut merged, &layer.value);
        }
        merged
    }

    /// Returns the merged values of all layers of the kind `name`, or an empty object if there are
    /// none.
    pub fn merged_of_kind(&self, name: LayerName) -> Value {
        let mut value = Value::Object(Map::new());
        for layer in self.0.iter().filter(|layer| layer.name == name) {
            merge(&mut value, &layer.value);
        }
        value
    }

    /// Returns the values of the layer `name` exactly as written, including nulls, for showing or
    /// editing the layer. If there are several layers of that kind, they are merged.
    pub fn raw_of_kind(&self, name: LayerName) -> Value {
        let mut layers = self.0.iter().filter(|layer| layer.name == name);
        match (layers.next(), layers.next()) {
            (Some(only), None) => only.value.clone(),
            _ => self.merged_of_kind(name),
        }
    }

    /// Returns the strongest layer that sets the value at `path`, or `None` if no layer sets it.
    pub fn origin(&self, path: &FieldPath) -> Option<&Layer> {
        self.0.iter().rev().find(|layer| path.value_in(&layer.value).is_some())
    }
}

/// Merges `over` into `base`: objects merge key by key, null deletes, everything else replaces.
/// This is the merge patch of RFC 7396.
pub fn merge(base: &mut Value, over: &Value) {
    let Value::Object(over) = over else {
        *base = over.clone();
        return;
    };
    if !base.is_object() {
        *base = Value::Object(Map::new());
    }
    let Value::Object(base) = base else { return };
    for (key, value) in over {
        if value.is_null() {
            base.remove(key);
        } else {
            merge(base.entry(key.clone()).or_insert(Value::Null), value);
        }
    }
}

const COMMENT_PREFIX: &str = "_comment";

/// Returns a copy of `value` without `_comment` keys, and without nulls, which only have a meaning
/// in a merge.
pub fn without_comments_and_nulls(value: &Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(
            map.iter()
                .filter(|(key, value)| !key.starts_with(COMMENT_PREFIX) && !value.is_null())
                .map(|(key, value)| (key.clone(), without_comments_and_nulls(value)))
                .collect(),
        ),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests;
