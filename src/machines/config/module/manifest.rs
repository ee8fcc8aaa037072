//! Parses and validates the manifest in a module's directory, `module.toml` or `module.json`,
//! including the provisioning steps that it defines.

use std::collections::BTreeMap;

use raptor_model::text_decoding::is_same_file_name;
use raptor_model::{FieldPath, MachineCapabilities};
use raptor_sys::text_file;
use serde::de::{self, DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::config::error::{
    ConfigError, LayerSource, Position, Problem, Severity, most_similar_name,
};
use crate::config::json_decoding::{
    UnknownKey, ValueLocation, deserialise_valid_parts, explain_serde_error, to_field_path,
};
use crate::config::load;
use crate::config::module::variable::{TemplateError, Variable, is_valid_name, render_template};
use crate::config::module::{Files, Module};

const TOML: &str = "module.toml";
const JSON: &str = "module.json";

const NAME_LENGTH_MAX: usize = 63;

/// The manifest of a module that defines a compute type.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ComputeTypeManifest {
    /// The kind of the module, which must be `compute_type`.
    pub kind: String,
    /// The name of the compute type, which must equal the name of the module's directory.
    pub name: String,
    #[serde(default)]
    pub version: Option<String>,
    /// The name of the driver that creates the machines, such as `docker`.
    pub driver: String,
    #[serde(default)]
    pub description: String,
    /// The default values of the driver's settings in `compute_types.NAME`.
    #[serde(default)]
    pub config: Map<String, Value>,
}

/// The manifest of a module that sets up software on a machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProvisioningManifest {
    /// The kind of the module, which must be `provisioning`.
    pub kind: String,
    /// The name of the module, which must equal the name of its directory.
    pub name: String,
    /// The version that the module's author has given it, in any format.
    #[serde(default)]
    pub version: Option<String>,
    /// A summary for users, which also becomes the description of the module's server type.
    #[serde(default)]
    pub description: String,
    /// Whether the module is only a dependency of other modules, and therefore does not define a
    /// server type.
    #[serde(default)]
    pub library: bool,
    /// The names of the modules that must run before this module.
    #[serde(default)]
    pub requires: Vec<String>,
    /// The values that this module sets for variables of required modules, keyed by module and then
    /// by variable.
    #[serde(default)]
    pub overrides: BTreeMap<String, Map<String, Value>>,
    /// The instructions for `raptor net connect`, or `None` if the module has no server to connect
    /// to.
    #[serde(default)]
    pub client: Option<ModuleClient>,
    /// The privileges that the module needs on a machine, which a container only has if they are
    /// declared.
    #[serde(default, skip_serializing_if = "MachineCapabilities::is_empty")]
    pub needs: MachineCapabilities,
    /// The module's variables, keyed by name. Scripts receive them as environment variables, and
    /// templates use them as `${name}`. Users set them in `provision.variables` and
    /// `server_types.NAME.variables`.
    #[serde(default)]
    pub variables: BTreeMap<String, Variable>,
    /// A script that exits with 0 if the module is fully set up. If so, an unchanged module is
    /// skipped.
    #[serde(default)]
    pub check: Option<Script>,
    /// Whether the module could break the SSH login. If so, a new connection must succeed after
    /// each step.
    #[serde(default)]
    pub reconnect: bool,
    /// The provisioning steps, in the order in which they run.
    #[serde(default)]
    pub steps: Vec<ModuleStep>,
    /// The relative paths of additional files in the module that its scripts need.
    #[serde(default)]
    pub files: Vec<String>,
}

/// Describes how `raptor net connect` connects a client on the user's host to the module's server
/// on a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModuleClient {
    /// The way to reach the server on the member.
    pub server: ModuleServer,
    /// A command line that runs on the member and prints HTTP headers to add to each request. If it
    /// is empty, no headers are added.
    #[serde(default)]
    pub headers: Vec<String>,
    /// The client's environment variables, keyed by name. Each value is a template that may contain
    /// `${socket}`.
    pub environment: BTreeMap<String, String>,
}

/// The way to reach a module's server on a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModuleServer {
    /// The server listens on this TCP port.
    Port(u16),
    /// This command line carries one connection to the server on its standard input and output.
    Command(Vec<String>),
}

/// An environment variable of a [`ModuleClient`] whose template is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{name}: {cause}")]
pub struct ClientVariableError {
    /// The name of the environment variable.
    pub name: String,
    /// The mistake in the variable's template.
    pub cause: TemplateError,
}

impl ModuleClient {
    /// Returns the names and values of the environment variables that point the client to `socket`.
    ///
    /// # Errors
    ///
    /// Fails if a template is malformed, or uses another variable than `${socket}`.
    pub fn environment_variables(
        &self,
        socket: &str,
    ) -> Result<Vec<(String, String)>, ClientVariableError> {
        let values = [("socket".to_owned(), socket.to_owned())].into();
        let mut variables = Vec::new();
        for (name, template) in &self.environment {
            let value = render_template(template, &values)
                .map_err(|cause| ClientVariableError { name: name.clone(), cause })?;
            variables.push((name.clone(), value));
        }
        Ok(variables)
    }
}

/// The operations that are needed to validate a manifest of either kind.
pub(super) trait Manifest: DeserializeOwned {
    /// The value that the manifest's `kind` key must have.
    const KIND: &'static str;

    fn kind(&self) -> &str;

    fn name(&self) -> &str;

    /// Returns the names of the files that the module must contain, each with the path of the key
    /// that names it.
    fn named_files(&self) -> Vec<(FieldPath, &str)>;

    /// Returns the problems that are specific to this kind of manifest, each as the path of a key
    /// and a message.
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
        if let Some(Script::File(name)) = &self.check {
            files.push((root.join("check"), name.as_str()));
        }
        for (index, step) in self.steps.iter().enumerate() {
            let path = root.join("steps").join(index.to_string());
            for (key, script) in
                [("check", &step.check), ("apply", &step.apply), ("undo", &step.undo)]
            {
                if let Some(Script::File(name)) = script {
                    files.push((path.join(key), name.as_str()));
                }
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
            faults.push((
                root.join("overrides").join(module),
                "this module is not listed in `requires`".to_owned(),
            ));
        }
        if let Some(Err(fault)) =
            self.client.as_ref().map(|client| client.environment_variables(""))
        {
            faults.push((root.join("client").join("environment"), fault.to_string()));
        }

        for (name, variable) in &self.variables {
            let path = root.join("variables").join(name);
            if !is_valid_name(name) {
                faults.push((path, "not a valid name for a script variable".to_owned()));
            } else if let Some(fault) =
                variable.default.as_ref().and_then(|value| variable.validation_error(value))
            {
                faults.push((path.join("default"), fault.to_string()));
            }
        }

        for (index, step) in self.steps.iter().enumerate() {
            let path = root.join("steps").join(index.to_string());
            if step.apply.is_none() && step.packages.is_empty() && step.files.is_empty() {
                faults
                    .push((path.clone(), "a step needs `apply`, `packages` or `files`".to_owned()));
            }
            faults.extend(package_faults(step, &path.join("packages")));
            for (index, file) in step.files.iter().enumerate() {
                let path = path.join("files").join(index.to_string());
                if let Some((key, fault)) = file.first_invalid_key() {
                    faults.push((path.join(key), fault));
                }
                if file.template
                    && let Some(content) = files.get(&file.source)
                    && let Some(fault) = self.template_fault(content)
                {
                    faults.push((path.join("source"), fault));
                }
            }
        }
        faults
    }
}

impl ProvisioningManifest {
    /// Returns the reason why the template `content` would fail whatever the values of the
    /// variables are, or `None` if the template is valid.
    fn template_fault(&self, content: &[u8]) -> Option<String> {
        let Ok(text) = std::str::from_utf8(content) else {
            return Some("a template must be UTF-8 text".to_owned());
        };
        let names = self.variables.keys().map(String::as_str).chain(FACTS);
        let values = names.map(|name| (name.to_owned(), String::new())).collect();
        render_template(text, &values).err().map(|error| error.to_string())
    }
}

/// The variables that raptor gives to every template and script, in addition to those of the
/// module.
const FACTS: [&str; 4] =
    ["RAPTOR_CLUSTER", "RAPTOR_INTERFACE", "RAPTOR_MESH_PORT", "RAPTOR_SERVER_TYPE"];

/// Returns a path and a message for each unknown package manager or invalid package name in `step`.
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

/// Parses the manifest among `files`, validates it, and returns the loaded module.
///
/// `directory_name` is the name that the manifest must declare. `source` maps a file name to its
/// origin, for errors.
pub(super) fn load_module<M: Manifest>(
    directory_name: &str,
    source: impl Fn(&str) -> LayerSource,
    files: Files,
) -> Result<Module<M>, ConfigError> {
    let (name, content) =
        find_manifest(&files).ok_or_else(|| missing_manifest_error(&source(TOML)))?;
    let is_toml = is_same_file_name(name, TOML);
    let source = source(name);
    let text = read_text(content, &source)?;
    let manifest: M = parse(&text, is_toml, &source)?;
    // The lines of keys can only be looked up in JSON.
    let json = if is_toml { None } else { Some(text.as_str()) };
    let problems = validate(&manifest, directory_name, &files, &source, json);
    if problems.is_empty() {
        Ok(Module { manifest, source, files })
    } else {
        Err(ConfigError::Invalid(problems))
    }
}

/// Returns the name and the kind that the manifest among `files` declares, or `None` if there is no
/// manifest.
pub(super) fn read_name_and_kind(
    files: &Files,
    source: impl Fn(&str) -> LayerSource,
) -> Result<Option<(String, &'static str)>, ConfigError> {
    #[derive(Deserialize)]
    struct ManifestHeader {
        kind: String,
        name: String,
    }
    let Some((name, content)) = find_manifest(files) else { return Ok(None) };
    let source = source(name);
    let text = read_text(content, &source)?;
    let head: ManifestHeader = parse(&text, is_same_file_name(name, TOML), &source)?;
    let kinds = [ProvisioningManifest::KIND, ComputeTypeManifest::KIND];
    let Some(kind) = kinds.into_iter().find(|kind| *kind == head.kind) else {
        let root = FieldPath::root();
        let location = ValueLocation { source: &source, text: None, path: &root };
        let what = format!("expected {}, found {:?}", kinds.join(" or "), head.kind);
        return Err(ConfigError::from_problem(location.problem(&root.join("kind"), what)));
    };
    Ok(Some((head.name, kind)))
}

/// Returns the file name and the content of the manifest among `files`.
fn find_manifest(files: &Files) -> Option<(&str, &[u8])> {
    let find = |expected| files.iter().rfind(|(name, _)| is_same_file_name(name, expected));
    let (name, content) = find(TOML).or_else(|| find(JSON))?;
    Some((name.as_str(), content.as_ref()))
}

fn read_text(content: &[u8], source: &LayerSource) -> Result<String, ConfigError> {
    let root = FieldPath::root();
    let location = ValueLocation { source, text: None, path: &root };
    text_file::read_from(content, text_file::SIZE_MAX)
        .map_err(|error| ConfigError::from_problem(location.problem(&root, error.to_string())))
}

fn missing_manifest_error(source: &LayerSource) -> ConfigError {
    let root = FieldPath::root();
    let location = ValueLocation { source, text: None, path: &root };
    ConfigError::from_problem(
        location.problem(&root, "the module has no manifest (module.toml or module.json)"),
    )
}

/// Deserialises a manifest from TOML, or from JSON if `is_toml` is false.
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
    let location = ValueLocation { source, text: Some(text), path: &root };
    match deserialise_valid_parts(&mut value, location) {
        (Some(manifest), problems) if problems.is_empty() => Ok(manifest),
        (_, problems) => Err(ConfigError::Invalid(problems)),
    }
}

fn parse_toml<M: DeserializeOwned>(text: &str, source: &LayerSource) -> Result<M, ConfigError> {
    let to_config_error = |error: &toml::de::Error, path: FieldPath| {
        let unknown = UnknownKey::parse(error.message());
        let path = unknown.as_ref().map_or(path.clone(), |unknown| unknown.full_path(path));
        let problem = Problem {
            source: source.clone(),
            position: error.span().map(|span| Position::of_byte(text, span.start)),
            path,
            what: String::new(),
            nearest: None,
            known: Vec::new(),
            severity: Severity::Fault,
            fix: None,
        };
        ConfigError::from_problem(explain_serde_error(problem, error.message(), unknown))
    };
    let deserializer = toml::Deserializer::parse(text)
        .map_err(|error| to_config_error(&error, FieldPath::root()))?;
    serde_path_to_error::deserialize(deserializer)
        .map_err(|error| to_config_error(error.inner(), to_field_path(error.path())))
}

/// Returns all problems of a parsed manifest. `text` is its JSON text, if any, in which line
/// numbers are looked up.
fn validate<M: Manifest>(
    manifest: &M,
    directory_name: &str,
    files: &Files,
    source: &LayerSource,
    text: Option<&str>,
) -> Vec<Problem> {
    let root = FieldPath::root();
    let location = ValueLocation { source, text, path: &root };
    let mut problems = Vec::new();
    if manifest.kind() != M::KIND {
        let what = format!("expected {:?} in this directory, found {:?}", M::KIND, manifest.kind());
        problems.push(location.problem(&root.join("kind"), what));
    }
    if manifest.name() != directory_name {
        let what = format!(
            "expected {directory_name:?}, the name of its directory, found {:?}",
            manifest.name()
        );
        problems.push(location.problem(&root.join("name"), what));
    }
    let is_valid = (1..=NAME_LENGTH_MAX).contains(&directory_name.len())
        && directory_name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_valid {
        let what = "expected 1 to 63 letters, digits, '-', '_' and '.'";
        problems.push(location.problem(&root.join("name"), what));
    }
    for (path, name) in manifest.named_files() {
        if !files.contains_key(name) {
            let what = format!(
                "the module has no file {name:?}; to run a command, write {{ inline = \"...\" }}"
            );
            let nearest = most_similar_name(name, files.keys().map(String::as_str));
            problems.push(Problem { nearest, ..location.problem(&path, what) });
        }
    }
    for (path, what) in manifest.faults(files) {
        problems.push(location.problem(&path, what));
    }
    problems
}

const PACKAGE_MANAGERS: [&str; 6] = ["apk", "apt-get", "dnf", "pacman", "yum", "zypper"];

/// A provisioning step, which installs packages, then writes files, and then runs a script. A step
/// runs only if its check fails, so it is safe to provision a machine again.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModuleStep {
    /// A few words that describe the step in the progress output.
    pub name: String,
    /// A script that exits with 0 if the step has nothing to do. Without it, raptor compares the
    /// packages and files with those on the machine, and a step that has neither runs once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Script>,
    /// The names of the packages to install, keyed by package manager, such as `apt-get`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub packages: BTreeMap<String, Vec<String>>,
    /// The files to copy from the module to the machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<PlacedFile>,
    /// The script that runs after the packages and files are installed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apply: Option<Script>,
    /// The script that reverts `apply` if a later step fails. raptor restores the step's files by
    /// itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Script>,
    /// The timeout of the step in seconds. If it is `None`, the setting `provision.step_timeout_ms`
    /// applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u64>,
    /// Restricts the step to machines that match one of these words: an `ID` or `ID_LIKE` of
    /// `/etc/os-release`, an init system, a package manager or an architecture. If it is empty, the
    /// step runs on all machines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub when: Vec<String>,
}

/// A file that a provisioning step copies from its module to the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacedFile {
    /// The path of the file relative to the module's directory.
    pub source: String,
    /// The absolute path of the file on the machine.
    pub path: String,
    /// The file's permissions as an octal number. The default is `0644`.
    #[serde(default = "default_mode")]
    pub mode: String,
    /// The file's owner as `USER` or `USER:GROUP`. If it is `None`, root owns the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Whether each `${name}` in the file is replaced by the value of that variable.
    #[serde(default)]
    pub template: bool,
}

fn default_mode() -> String {
    "0644".to_owned()
}

impl PlacedFile {
    /// Returns the file's permission bits, or `None` if `mode` is not an octal number up to 07777.
    pub(crate) fn mode_bits(&self) -> Option<u32> {
        u32::from_str_radix(&self.mode, 8).ok().filter(|mode| *mode <= 0o7777)
    }

    /// Returns the first invalid key of this entry together with a message, or `None` if the entry
    /// is valid.
    pub fn first_invalid_key(&self) -> Option<(&'static str, String)> {
        let is_plain_path = self.path.starts_with('/')
            && !self.path.contains(['\0', '\n'])
            && self.path[1..].split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !is_plain_path {
            return Some(("path", format!("{:?} is not a plain absolute path", self.path)));
        }
        if self.mode_bits().is_none() {
            return Some(("mode", format!("{:?} is not an octal mode such as 0644", self.mode)));
        }

        let owner = self.owner.as_ref()?;
        let is_valid_owner = match owner.split_once(':') {
            Some((user, group)) => is_account_name(user) && is_account_name(group),
            None => is_account_name(owner),
        };
        if !is_valid_owner {
            return Some(("owner", format!("{owner:?} is not USER or USER:GROUP")));
        }
        None
    }
}

/// Returns whether `name` is a valid name for a user or a group, and cannot be mistaken for an
/// option.
fn is_account_name(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with('-')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns whether `name` is a valid package name, which a package manager cannot mistake for an
/// option.
fn is_package_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= 200
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.+:@".contains(&byte))
}

/// A shell script: the name of a file of the module, or `{ inline = "..." }`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Script {
    /// The text of a script that is written in the manifest itself.
    Inline(String),
    /// The path of a script file, relative to the module's directory.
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
