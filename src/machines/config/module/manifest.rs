//! Manifests, `module.toml` or `module.json` in each module's folder, and the provisioning steps that they
//! define.

use std::borrow::Cow;
use std::collections::BTreeMap;

use raptor_model::text_decoding::decode_lines;
use raptor_model::{FieldPath, Needs, TextEncodingError};
use serde::de::{self, DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::config::error::{ConfigError, LayerSource, Position, Problem, Severity, nearest};
use crate::config::json_decoding::{UnknownKey, ValueLocation, explain, read, to_path};
use crate::config::load;
use crate::config::module::variable::{TemplateError, Variable, fill, is_valid_name};
use crate::config::module::{Files, Module};

const TOML: &str = "module.toml";
const JSON: &str = "module.json";

const NAME_LENGTH_MAX: usize = 63;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ComputeTypeManifest {
    /// `compute_type`.
    pub kind: String,
    pub name: String,
    #[serde(default)]
    pub version: Option<String>,
    pub driver: String,
    #[serde(default)]
    pub description: String,
    /// Defaults of `compute_types.<name>`.
    #[serde(default)]
    pub config: Map<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProvisioningManifest {
    /// `provisioning`.
    pub kind: String,
    pub name: String,
    #[serde(default)]
    pub version: Option<String>,
    #[serde(default)]
    pub description: String,
    /// It only serves other modules, and so is no server type.
    #[serde(default)]
    pub library: bool,
    /// Modules that must run before it.
    #[serde(default)]
    pub requires: Vec<String>,
    /// Values that it needs in the variables of those, by module.
    #[serde(default)]
    pub overrides: BTreeMap<String, Map<String, Value>>,
    #[serde(default)]
    pub client: Option<ModuleClient>,
    #[serde(default, skip_serializing_if = "Needs::is_empty")]
    pub needs: Needs,
    /// Variables for its scripts (in their environment) and templates (as `${name}`). Users set them in the
    /// configuration: `provision.variables` and `server_types.NAME.variables`.
    #[serde(default)]
    pub variables: BTreeMap<String, Variable>,
    /// Exits with 0 if the module is fully set up. An unchanged module is then skipped.
    #[serde(default)]
    pub check: Option<Script>,
    /// Whether it can break the SSH login: after each step, a new connection must succeed.
    #[serde(default)]
    pub reconnect: bool,
    #[serde(default)]
    pub steps: Vec<ModuleStep>,
    /// Other files of the module that its scripts need.
    #[serde(default)]
    pub files: Vec<String>,
}

/// How `raptor net connect` leads a program on the user's computer to the module's server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModuleClient {
    pub server: ModuleServer,
    /// For a server that speaks HTTP: a command that prints headers for each request, on the member.
    #[serde(default)]
    pub headers: Vec<String>,
    /// The program's variables: templates with `${socket}`.
    pub environment: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModuleServer {
    Port(u16),
    /// It carries one connection on its standard input and output.
    Command(Vec<String>),
}

/// An environment variable of a [`ModuleClient`] whose template is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{name}: {cause}")]
pub struct ClientVariableError {
    pub name: String,
    pub cause: TemplateError,
}

impl ModuleClient {
    /// Returns the names and values of the environment variables that lead the client to `socket`.
    ///
    /// # Errors
    ///
    /// Fails if a template is malformed, or uses another variable than `${socket}`.
    pub fn variables(&self, socket: &str) -> Result<Vec<(String, String)>, ClientVariableError> {
        let values = [("socket".to_owned(), socket.to_owned())].into();
        let mut variables = Vec::new();
        for (name, template) in &self.environment {
            let value = fill(template, &values)
                .map_err(|cause| ClientVariableError { name: name.clone(), cause })?;
            variables.push((name.clone(), value));
        }
        Ok(variables)
    }
}

pub(super) trait Manifest: DeserializeOwned {
    /// The required value of `kind`.
    const KIND: &'static str;
    fn kind(&self) -> &str;
    fn name(&self) -> &str;
    /// Files that must exist, each with the path of the key that names it.
    fn named_files(&self) -> Vec<(FieldPath, &str)>;
    /// Other problems: where, and what.
    fn faults(&self, files: &Files) -> Vec<(FieldPath, String)>;
}

impl Manifest for ComputeTypeManifest {
    const KIND: &'static str = "compute_type";
    fn kind(&self) -> &str {
        &self.kind
    }
    fn name(&self) -> &str {
        &self.name
    }
    fn named_files(&self) -> Vec<(FieldPath, &str)> {
        Vec::new()
    }
    fn faults(&self, _files: &Files) -> Vec<(FieldPath, String)> {
        Vec::new()
    }
}

impl Manifest for ProvisioningManifest {
    const KIND: &'static str = "provisioning";
    fn kind(&self) -> &str {
        &self.kind
    }
    fn name(&self) -> &str {
        &self.name
    }
    fn named_files(&self) -> Vec<(FieldPath, &str)> {
        let root = FieldPath::root();
        let mut files = Vec::new();
        for (index, name) in self.files.iter().enumerate() {
            files.push((root.join("files").join(index.to_string()), name.as_str()));
        }
        files.extend(named(root.join("check"), self.check.as_ref()));
        for (index, step) in self.steps.iter().enumerate() {
            let path = root.join("steps").join(index.to_string());
            for (key, script) in
                [("check", &step.check), ("apply", &step.apply), ("undo", &step.undo)]
            {
                files.extend(named(path.join(key), script.as_ref()));
            }
            for (index, file) in step.files.iter().enumerate() {
                let path = path.join("files").join(index.to_string()).join("source");
                files.push((path, file.source.as_str()));
            }
        }
        files
    }
    fn faults(&self, files: &Files) -> Vec<(FieldPath, String)> {
        let root = FieldPath::root();
        let mut faults = Vec::new();
        for module in self.overrides.keys().filter(|module| !self.requires.contains(module)) {
            faults.push((root.join("overrides").join(module), "it is not in requires".to_owned()));
        }
        if let Some(Err(fault)) = self.client.as_ref().map(|client| client.variables("")) {
            faults.push((root.join("client").join("environment"), fault.to_string()));
        }
        for (name, variable) in &self.variables {
            let path = root.join("variables").join(name);
            if !is_valid_name(name) {
                faults.push((path, "not a valid name for a variable of a script".to_owned()));
            } else if let Some(fault) =
                variable.default.as_ref().and_then(|value| variable.fault(value))
            {
                faults.push((path.join("default"), fault.to_string()));
            }
        }
        for (index, step) in self.steps.iter().enumerate() {
            let path = root.join("steps").join(index.to_string());
            if step.apply.is_none() && step.packages.is_empty() && step.files.is_empty() {
                faults.push((path.clone(), "it has neither apply, packages nor files".to_owned()));
            }
            faults.extend(package_faults(step, &path.join("packages")));
            for (index, file) in step.files.iter().enumerate() {
                let path = path.join("files").join(index.to_string());
                if let Some((key, fault)) = file.fault() {
                    faults.push((path.join(key), fault));
                }
                let content = files.get(&file.source).filter(|_| file.template);
                let wrong = content.and_then(|content| self.template_fault(content));
                faults.extend(wrong.map(|wrong| (path.join("source"), wrong)));
            }
        }
        faults
    }
}

impl ProvisioningManifest {
    /// Why a template fails for any value of the variables; none if it is valid.
    fn template_fault(&self, content: &[u8]) -> Option<String> {
        let Ok(text) = std::str::from_utf8(content) else {
            return Some("a template must be UTF-8 text".to_owned());
        };
        let names = self.variables.keys().map(String::as_str).chain(FACTS);
        let values = names.map(|name| (name.to_owned(), String::new())).collect();
        fill(text, &values).err().map(|error| error.to_string())
    }
}

/// Variables that templates and scripts get besides those of their module.
const FACTS: [&str; 4] =
    ["RAPTOR_CLUSTER", "RAPTOR_INTERFACE", "RAPTOR_MESH_PORT", "RAPTOR_SERVER_TYPE"];

fn named(path: FieldPath, script: Option<&Script>) -> Option<(FieldPath, &str)> {
    match script? {
        Script::File(name) => Some((path, name.as_str())),
        Script::Inline(_) => None,
    }
}

fn package_faults(step: &ModuleStep, path: &FieldPath) -> Vec<(FieldPath, String)> {
    let mut faults = Vec::new();
    for (manager, names) in &step.packages {
        let path = path.join(manager);
        if !PACKAGE_MANAGERS.contains(&manager.as_str()) {
            let known = PACKAGE_MANAGERS.join(", ");
            faults.push((path, format!("not a package manager that raptor supports ({known})")));
        } else if let Some(name) = names.iter().find(|name| !is_package_name(name)) {
            faults.push((path, format!("{name:?} is not a package name")));
        }
    }
    faults
}

/// Reads the manifest among `files` and checks it against them.
pub(super) fn open<M: Manifest>(
    folder: &str,
    source: impl Fn(&str) -> LayerSource,
    files: Files,
) -> Result<Module<M>, ConfigError> {
    let (name, content) = [TOML, JSON]
        .into_iter()
        .find_map(|name| files.get(name).map(|content| (name, content)))
        .ok_or_else(|| missing(&source(TOML)))?;
    let source = source(name);
    let text = read_text(content, &source)?;
    let manifest: M = parse(&text, name == TOML, &source)?;
    let json = (name == JSON).then_some(text.as_str());
    let problems = check(&manifest, folder, &files, &source, json);
    if problems.is_empty() {
        Ok(Module { manifest, source, files })
    } else {
        Err(ConfigError::Invalid(problems))
    }
}

/// Name and kind in the manifest among `files`. None without a manifest.
pub(super) fn identify(
    files: &Files,
    source: impl Fn(&str) -> LayerSource,
) -> Result<Option<(String, &'static str)>, ConfigError> {
    #[derive(Deserialize)]
    struct ManifestHeader {
        kind: String,
        name: String,
    }
    let found = [TOML, JSON].into_iter().find_map(|name| Some((name, files.get(name)?)));
    let Some((name, content)) = found else { return Ok(None) };
    let source = source(name);
    let text = read_text(content, &source)?;
    let head: ManifestHeader = parse(&text, name == TOML, &source)?;
    let kinds = [ProvisioningManifest::KIND, ComputeTypeManifest::KIND];
    let Some(kind) = kinds.into_iter().find(|kind| *kind == head.kind) else {
        let root = FieldPath::root();
        let place = ValueLocation { source: &source, text: None, path: &root };
        let what = format!("expected {}, found {:?}", kinds.join(" or "), head.kind);
        return Err(ConfigError::one(place.problem(&root.join("kind"), what)));
    };
    Ok(Some((head.name, kind)))
}

fn read_text(content: &[u8], source: &LayerSource) -> Result<String, ConfigError> {
    let root = FieldPath::root();
    let place = ValueLocation { source, text: None, path: &root };
    let to_error =
        |error: TextEncodingError| ConfigError::one(place.problem(&root, error.to_string()));
    decode_lines(content).map(Cow::into_owned).map_err(to_error)
}

fn missing(source: &LayerSource) -> ConfigError {
    let root = FieldPath::root();
    let place = ValueLocation { source, text: None, path: &root };
    ConfigError::one(
        place.problem(&root, "the module has no manifest (module.toml or module.json)"),
    )
}

pub(super) fn parse<M: DeserializeOwned>(
    text: &str,
    is_toml: bool,
    source: &LayerSource,
) -> Result<M, ConfigError> {
    if is_toml {
        return parse_toml(text, source);
    }
    let mut value = load::parse(text, source)?;
    let root = FieldPath::root();
    let place = ValueLocation { source, text: Some(text), path: &root };
    match read(&mut value, place) {
        (Some(manifest), problems) if problems.is_empty() => Ok(manifest),
        (_, problems) => Err(ConfigError::Invalid(problems)),
    }
}

fn parse_toml<M: DeserializeOwned>(text: &str, source: &LayerSource) -> Result<M, ConfigError> {
    let wrong = |error: &toml::de::Error, path: FieldPath| {
        let unknown = UnknownKey::parse(error.message());
        let path = unknown.as_ref().map_or(path.clone(), |unknown| unknown.complete(path));
        let problem = Problem {
            source: source.clone(),
            position: error.span().map(|span| Position::of_byte(text, span.start)),
            path,
            what: String::new(),
            nearest: None,
            known: Vec::new(),
            severity: Severity::Fault,
            mend: None,
        };
        ConfigError::one(explain(problem, error.message(), unknown))
    };
    let deserializer =
        toml::Deserializer::parse(text).map_err(|error| wrong(&error, FieldPath::root()))?;
    serde_path_to_error::deserialize(deserializer)
        .map_err(|error| wrong(error.inner(), to_path(error.path())))
}

fn check<M: Manifest>(
    manifest: &M,
    folder: &str,
    files: &Files,
    source: &LayerSource,
    text: Option<&str>,
) -> Vec<Problem> {
    let root = FieldPath::root();
    let place = ValueLocation { source, text, path: &root };
    let mut problems = Vec::new();
    if manifest.kind() != M::KIND {
        let what = format!("expected {:?} in this folder, found {:?}", M::KIND, manifest.kind());
        problems.push(place.problem(&root.join("kind"), what));
    }
    if manifest.name() != folder {
        let what =
            format!("expected {folder:?}, the name of its folder, found {:?}", manifest.name());
        problems.push(place.problem(&root.join("name"), what));
    }
    let valid = (1..=NAME_LENGTH_MAX).contains(&folder.len())
        && folder.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !valid {
        let what = "expected 1 to 63 letters, digits, '-', '_' and '.'";
        problems.push(place.problem(&root.join("name"), what));
    }
    for (path, name) in manifest.named_files() {
        if !files.contains_key(name) {
            let what = format!(
                "the module has no file {name:?}; to run a command, write {{ inline = \"...\" }}"
            );
            let nearest = nearest(name, files.keys().map(String::as_str));
            problems.push(Problem { nearest, ..place.problem(&path, what) });
        }
    }
    for (path, what) in manifest.faults(files) {
        problems.push(place.problem(&path, what));
    }
    problems
}

const PACKAGE_MANAGERS: [&str; 6] = ["apk", "apt-get", "dnf", "pacman", "yum", "zypper"];

/// One step: packages, then files, then a script. It runs only if its check fails, so it is safe to run it
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModuleStep {
    /// A few words for the progress line.
    pub name: String,
    /// Exits with 0 if there is nothing to do. Without a check, raptor compares packages and files; a step
    /// without those runs once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Script>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub packages: BTreeMap<String, Vec<String>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<PlacedFile>,
    /// Script that runs after packages and files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apply: Option<Script>,
    /// Reverts `apply` when a later step fails. Files are restored without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Script>,
    /// Time limit in seconds; default: `provision.step_timeout_ms` of the configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u64>,
    /// Machines on which it runs: any `ID` or `ID_LIKE` of `/etc/os-release`, an init system, a package
    /// manager or an architecture. Empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub when: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacedFile {
    pub source: String,
    /// Its absolute path on the machine.
    pub path: String,
    /// Its permissions, in octal.
    #[serde(default = "readable")]
    pub mode: String,
    /// `USER` or `USER:GROUP`; default: root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Whether to replace each `${name}` in it by the variable's value.
    #[serde(default)]
    pub template: bool,
}

fn readable() -> String {
    "0644".to_owned()
}

impl PlacedFile {
    /// Its permissions as a number; none unless they are an octal number up to 07777.
    pub(crate) fn mode_bits(&self) -> Option<u32> {
        u32::from_str_radix(&self.mode, 8).ok().filter(|mode| *mode <= 0o7777)
    }

    pub fn fault(&self) -> Option<(&'static str, String)> {
        let plain = self.path.starts_with('/')
            && !self.path.contains(['\0', '\n'])
            && self.path[1..].split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !plain {
            return Some(("path", format!("{:?} is not a plain absolute path", self.path)));
        }
        if self.mode_bits().is_none() {
            return Some(("mode", format!("{:?} is not an octal mode such as 0644", self.mode)));
        }
        let word = |text: &str| {
            !text.is_empty()
                && !text.starts_with('-')
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let owner = self.owner.as_ref().filter(|owner| {
            let (user, group) = owner.split_once(':').unwrap_or((owner, "x"));
            !(word(user) && word(group))
        });
        owner.map(|owner| ("owner", format!("{owner:?} is not USER or USER:GROUP")))
    }
}

/// Whether this is a package name, and not an option of the package manager.
fn is_package_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= 200
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.+:@".contains(&byte))
}

/// A shell script: the name of a file of the module, or `{ inline = "..." }`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Script {
    Inline(String),
    #[serde(untagged)]
    File(String),
}

impl<'de> Deserialize<'de> for Script {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScriptVisitor)
    }
}

struct ScriptVisitor;

impl<'de> Visitor<'de> for ScriptVisitor {
    type Value = Script;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the name of a file, or { inline = \"...\" }")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Script, E> {
        Ok(Script::File(name.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Script, A::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct InlineScript {
            inline: String,
        }
        let table = InlineScript::deserialize(de::value::MapAccessDeserializer::new(map))?;
        Ok(Script::Inline(table.inline))
    }
}
