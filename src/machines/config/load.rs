//! Merges the layers of the configuration, and loads the validated result that every command uses.

use std::path::Path;
use std::{fmt, io};

use raptor_model::{FieldPath, text_decoding};
use raptor_sys::files::{FileError, read_bounded};
use serde_json::{Map, Value};

use crate::config::durations::convert_durations;
use crate::config::error::{ConfigError, LayerSource, Position, Problem, Severity, find};
use crate::config::home::Home;
use crate::config::json_decoding::{ValueLocation, read_strictly};
use crate::config::jsonc::{self, inexact};
use crate::config::module::{InlineModule, Modules};
use crate::config::schema::{AcceptConfig, Config};
use crate::config::usable::BaseLayers;

/// Larger than any configuration file.
const FILE_SIZE_MAX: u64 = 16 * 1024 * 1024;

#[derive(Debug, Clone)]
pub struct LoadedConfig {
    pub config: Config,
    pub layers: Layers,
    /// Problems in the document: invalid values that are ignored, contradictions, and unknown names.
    pub warnings: Vec<Problem>,
    pub modules: Modules,
}

/// Loads all layers: the modules of this program and of `home`, the file `explicit` (which must exist) or the
/// home's `mutable_config.json` (which may be missing), and `document`, the value of
/// [`raptor_store::document::Document::config_layer`].
///
/// Problems in the document do not make it fail: see [`crate::config::usable`]. An error lists all problems
/// in the files.
pub fn load(
    home: &Home,
    explicit: Option<&Path>,
    document: Option<&Value>,
) -> Result<LoadedConfig, ConfigError> {
    let path = explicit.map_or_else(|| home.config_file(), Path::to_owned);
    load_layers(home, read_file(&path, explicit.is_some())?, document)
}

/// Like [`load`], but as a member without a file of its own sees the configuration.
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

/// Adds the modules in `layers`. One in a file must be valid. An invalid one in the document, which a newer
/// version may have written, is skipped and reported.
fn add_inline_modules(
    modules: &mut Modules,
    layers: &[Layer],
) -> Result<Vec<Problem>, ConfigError> {
    let mut warnings = Vec::new();
    for layer in layers {
        let Some(inline) = layer.value.get("modules").and_then(Value::as_object) else { continue };
        let mut problems = Vec::new();
        for (name, value) in inline.iter().filter(|(name, _)| !name.starts_with("_comment")) {
            // Reading the whole layer reports other types.
            let Ok(module) = serde_json::from_value::<InlineModule>(value.clone()) else {
                continue;
            };
            if let Err(error) = modules.add_inline(name, &module) {
                let root = FieldPath::root();
                let text = layer.text.as_deref();
                let place = ValueLocation { source: &layer.source, text, path: &root };
                problems.push(place.problem(&root.join("modules").join(name), error.to_string()));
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

/// Reads one file as `config check FILE` does: alone, on top of the modules.
pub fn check_file(home: &Home, path: &Path) -> Result<LoadedConfig, ConfigError> {
    load(home, Some(path), None)
}

/// Reads a file to merge into other layers. Each value must be valid for its key, but names may refer to
/// things in the other layers.
pub fn read_patch(path: &Path) -> Result<Value, ConfigError> {
    let Some(layer) = read_file(path, true)? else { return Ok(Value::Object(Map::new())) };
    let root = FieldPath::root();
    let place = ValueLocation { source: &layer.source, text: layer.text.as_deref(), path: &root };
    let (_, problems) = read_strictly::<Config>(&mut strip(&layer.value), place);
    if problems.is_empty() { Ok(layer.value) } else { Err(ConfigError::Invalid(problems)) }
}

fn document_layer(value: Value) -> Layer {
    let mut map = if let Value::Object(map) = value { map } else { Map::new() };
    // Whoever can write to the document must not choose whose programs this computer trusts.
    map.remove("release");
    map.remove("accept");
    let value = Value::Object(map);
    Layer { name: LayerName::Document, source: LayerSource::Document, text: None, value }
}

/// What the file in `home` refuses, whatever else is wrong with it. One that cannot be parsed refuses all if
/// it speaks of that.
pub fn accept(home: &Home) -> AcceptConfig {
    let nothing = AcceptConfig { commands: false, hooks: false, tasks: false, upgrades: false };
    let path = home.config_file();
    match read_file(&path, false)
        .map(|layer| layer.and_then(|it| it.value.get("accept").map(strip)))
    {
        Ok(Some(value)) => serde_json::from_value(value).unwrap_or(nothing),
        Err(_) if std::fs::read_to_string(path).is_ok_and(|text| text.contains("accept")) => {
            nothing
        }
        Ok(None) | Err(_) => AcceptConfig::default(),
    }
}

fn read_file(path: &Path, must_exist: bool) -> Result<Option<Layer>, ConfigError> {
    let content = match read_bounded(path, FILE_SIZE_MAX) {
        Ok(content) => content,
        Err(error) if !must_exist && error.source.kind() == io::ErrorKind::NotFound => {
            return Ok(None);
        }
        Err(error) => return Err(error.into()),
    };
    let text = text_decoding::decode_lines(&content).map_err(|error| {
        let wrong = io::Error::new(io::ErrorKind::InvalidData, error);
        FileError::new("read", path)(wrong)
    })?;
    let text = text.into_owned();
    let source = LayerSource::File(path.to_owned());
    let value = parse(&text, &source)?;
    Ok(Some(Layer { name: LayerName::File, source, text: Some(text), value }))
}

/// Parses JSON text, which must contain an object. It may have comments and trailing commas.
pub(super) fn parse(text: &str, source: &LayerSource) -> Result<Value, ConfigError> {
    let problem = |position, what: String| {
        ConfigError::one(Problem {
            source: source.clone(),
            position,
            path: FieldPath::root(),
            what,
            nearest: None,
            known: Vec::new(),
            severity: Severity::Fault,
            mend: None,
        })
    };
    let mut value: Value = serde_json::from_str(&jsonc::to_json(text)).map_err(|error| {
        let position = Position { line: error.line(), column: error.column() };
        let message = error.to_string();
        let message = message.split(" at line ").next().unwrap_or_default();
        problem(Some(position), format!("not valid JSON: {message}"))
    })?;
    if let Some((place, number)) = inexact(text) {
        let what = format!("{number} cannot be stored exactly; write it as a string: \"{number}\"");
        return Err(problem(Some(Position::of_byte(text, place)), what));
    }
    convert_durations(&FieldPath::root(), &mut value);
    if value.is_object() {
        Ok(value)
    } else {
        Err(problem(find(text, &FieldPath::root()), "expected an object".to_owned()))
    }
}

/// Checks each file alone, then all together, then the document on top of them. Problems in a file are
/// errors; problems in the document are reported, and the invalid values ignored.
fn resolve(layers: Layers, modules: Modules) -> Result<LoadedConfig, ConfigError> {
    let mut base = Value::Object(Map::new());
    let (mut problems, mut document) = (Vec::new(), None);
    for layer in &layers.0 {
        if layer.name == LayerName::Document {
            document = Some(&layer.value);
            continue;
        }
        let root = FieldPath::root();
        let place =
            ValueLocation { source: &layer.source, text: layer.text.as_deref(), path: &root };
        problems.extend(read_strictly::<Config>(&mut strip(&layer.value), place).1);
        merge(&mut base, &layer.value);
    }
    if !problems.is_empty() {
        return Err(ConfigError::Invalid(problems));
    }
    let variables = modules.variables();
    let ground = BaseLayers { base: &base, modules: &variables };
    let nothing = Value::Object(Map::new());
    let located = |problems: Vec<Problem>| -> Vec<Problem> {
        problems.into_iter().map(|problem| locate(&layers, problem)).collect()
    };
    let refused = |problems| ConfigError::Invalid(located(problems));
    let usable = ground.with(document.unwrap_or(&nothing)).map_err(refused)?;
    let warnings = located(usable.problems);
    if warnings.iter().any(|problem| problem.source != LayerSource::Document) {
        // The document may have removed something that a file names. Otherwise the file itself is wrong.
        let (_, problems) = ground.inspect(&nothing);
        if !problems.is_empty() {
            return Err(ConfigError::Invalid(located(problems)));
        }
    }
    Ok(LoadedConfig { config: usable.config, layers, warnings, modules })
}

/// Finds the layer that determines the value at a problem's path, and the line there.
fn locate(layers: &Layers, problem: Problem) -> Problem {
    let mut path = problem.path.clone();
    while !path.is_root() {
        if let Some(layer) = layers.origin(&path) {
            let position = layer.text.as_deref().and_then(|text| find(text, &problem.path));
            return Problem { source: layer.source.clone(), position, ..problem };
        }
        path = path.parent();
    }
    problem
}

/// The layers, weakest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LayerName {
    Bundled,
    /// Modules in the home folder.
    Installed,
    /// `mutable_config.json`.
    File,
    /// `config` in the replicated document.
    Document,
}

impl LayerName {
    pub const ALL: [Self; 4] = [Self::Bundled, Self::Installed, Self::File, Self::Document];

    /// The name as `config show --layer` takes it.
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

/// A text that is not a [`LayerName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a layer; choose bundled, installed, file or document")]
pub struct UnknownLayer {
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

#[derive(Debug, Clone, PartialEq)]
pub struct Layer {
    pub name: LayerName,
    pub source: LayerSource,
    /// Its text, if it comes from a file, for line numbers.
    pub text: Option<String>,
    pub value: Value,
}

/// All layers, weakest first.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Layers(pub Vec<Layer>);

impl Layers {
    pub fn merged(&self) -> Value {
        let mut merged = Value::Object(Map::new());
        for layer in &self.0 {
            merge(&mut merged, &layer.value);
        }
        merged
    }

    /// One layer's values; an empty object when there is none.
    pub fn value(&self, name: LayerName) -> Value {
        let mut value = Value::Object(Map::new());
        for layer in self.0.iter().filter(|layer| layer.name == name) {
            merge(&mut value, &layer.value);
        }
        value
    }

    /// One layer's values exactly as written, including nulls: for `config show --layer` and for changes to
    /// the layer.
    pub fn value_raw(&self, name: LayerName) -> Value {
        let mut layers = self.0.iter().filter(|layer| layer.name == name);
        match (layers.next(), layers.next()) {
            (Some(only), None) => only.value.clone(),
            _ => self.value(name),
        }
    }

    /// The layer that determines the value at `path`: the strongest that sets it.
    pub fn origin(&self, path: &FieldPath) -> Option<&Layer> {
        self.0.iter().rev().find(|layer| path.find(&layer.value).is_some())
    }
}

/// Merges `over` into `base`: objects merge key by key, null deletes, everything else replaces. This is the
/// merge patch of RFC 7396.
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

const COMMENT: &str = "_comment";

/// `value` without comments and without nulls, which only have a meaning in a merge.
pub fn strip(value: &Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(
            map.iter()
                .filter(|(key, value)| !key.starts_with(COMMENT) && !value.is_null())
                .map(|(key, value)| (key.clone(), strip(value)))
                .collect(),
        ),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests;
