//! Loads modules. A module is a directory with a manifest and other files. Some modules are built
//! into the binary, and a module of the same name in the home directory replaces a built-in one
//! completely.
//!
//! A module can also be packed into the configuration, so that every member gets it.
//! [`resolve_dependency_order`] sorts modules so that each runs after the modules that it requires.

pub(crate) mod manifest;
pub(crate) mod variable;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use include_dir::{Dir, DirEntry, include_dir};
use raptor_sys::files::{FileError, read_bounded};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use walkdir::WalkDir;

use crate::config::error::{ConfigError, LayerSource, most_similar_name};
use crate::config::home::Home;
use crate::config::load::{Layer, LayerName};
use crate::config::module::manifest::{ComputeTypeManifest, Manifest, ProvisioningManifest};
use crate::config::module::variable::Variable;

pub use manifest::{ClientVariableError, ModuleClient, ModuleServer};
pub(crate) use variable::VariableValues;

static BUNDLED_COMPUTE_TYPES: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../compute_types");
static BUNDLED_PROVISIONING: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../provisioning");

/// The maximum size of one file of a module, in bytes.
const FILE_SIZE_MAX: u64 = 64 * 1024 * 1024;

/// The maximum number of files in a module's directory.
const FILE_COUNT_MAX: usize = 10_000;

/// The maximum total size of the files of an [`InlineModule`], in bytes. Encoded as base64, they still fit into one
/// update of the document.
pub(crate) const INLINE_BYTES_MAX: usize = 512 * 1024;

/// The maximum number of files in an [`InlineModule`].
const INLINE_FILES_MAX: usize = 500;

/// The contents of a module's files, keyed by their path relative to the module's directory.
pub type Files = BTreeMap<String, Cow<'static, [u8]>>;

/// A loaded module: its validated manifest of type `M`, and the contents of all its files.
#[derive(Debug, Clone)]
pub struct Module<M> {
    /// The parsed content of `module.toml` or `module.json`.
    pub manifest: M,
    /// The place that the manifest was loaded from: the binary, a file or the document.
    pub source: LayerSource,
    files: Files,
}

/// A module that defines a compute type by choosing a driver and its default settings.
pub(crate) type ComputeTypeModule = Module<ComputeTypeManifest>;

/// A module with steps that set up software on a machine.
pub type ProvisioningModule = Module<ProvisioningManifest>;

/// The declarations of variables, keyed by the name of the provisioning module and then by variable name.
pub type ModuleVariables = BTreeMap<String, BTreeMap<String, Variable>>;

impl<M> Module<M> {
    /// Returns the content of the file at the relative path `name`, or `None` if the module has no such file.
    pub fn file(&self, name: &str) -> Option<&[u8]> {
        self.files.get(name).map(AsRef::as_ref)
    }

    pub(crate) fn file_names(&self) -> impl Iterator<Item = &str> {
        self.files.keys().map(String::as_str)
    }
}

/// All available modules. An installed module replaces a built-in module of the same name.
#[derive(Debug, Clone, Default)]
pub struct Modules {
    compute_types: BTreeMap<String, ComputeTypeModule>,
    provisioning: BTreeMap<String, ProvisioningModule>,
}

/// The reason why a module that is stored in the configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddModuleError {
    #[error(transparent)]
    Files(#[from] InlineModuleError),
    #[error(transparent)]
    Manifest(#[from] ConfigError),
    #[error("unknown kind of module: {kind:?}")]
    UnknownKind { kind: String },
}

impl Modules {
    /// Loads the modules that are built into the binary, and those that are installed in `home`.
    ///
    /// # Errors
    ///
    /// Fails if a module's files cannot be read, or if its manifest is missing or invalid.
    pub fn load(home: &Home) -> Result<Self, ConfigError> {
        let directory = home.modules_directory();
        Ok(Self {
            compute_types: load_kind(&BUNDLED_COMPUTE_TYPES, &directory.join("compute_types"))?,
            provisioning: load_kind(&BUNDLED_PROVISIONING, &directory.join("provisioning"))?,
        })
    }

    /// Adds a module that is stored in the configuration, replacing any module of the same kind and name.
    pub(crate) fn add_inline(
        &mut self,
        name: &str,
        inline: &InlineModule,
    ) -> Result<(), AddModuleError> {
        let files = inline.unpack()?;
        let source = |_: &str| LayerSource::Document;
        match inline.kind.as_str() {
            ProvisioningManifest::KIND => {
                self.provisioning
                    .insert(name.to_owned(), manifest::load_module(name, source, files)?);
            }
            ComputeTypeManifest::KIND => {
                self.compute_types
                    .insert(name.to_owned(), manifest::load_module(name, source, files)?);
            }
            other => return Err(AddModuleError::UnknownKind { kind: other.to_owned() }),
        }
        Ok(())
    }

    /// Returns the provisioning module called `name`, or `None` if there is none.
    pub fn find_provisioning(&self, name: &str) -> Option<&ProvisioningModule> {
        self.provisioning.get(name)
    }

    #[cfg(test)]
    pub(crate) fn find_compute_type(&self, name: &str) -> Option<&ComputeTypeModule> {
        self.compute_types.get(name)
    }

    fn provisioning_names(&self) -> BTreeSet<String> {
        self.provisioning.keys().cloned().collect()
    }

    /// Returns the variables that each provisioning module declares.
    pub fn variables(&self) -> ModuleVariables {
        let modules = self.provisioning.values().map(|module| &module.manifest);
        modules.map(|manifest| (manifest.name.clone(), manifest.variables.clone())).collect()
    }

    /// Returns one configuration layer for each compute type and server type that a module defines. The layers of
    /// built-in modules come first.
    pub fn layers(&self) -> Vec<Layer> {
        let compute_types = self.compute_types.values().map(|module| {
            let manifest = &module.manifest;
            let mut values = manifest.config.clone();
            values.insert("driver".to_owned(), Value::from(manifest.driver.as_str()));
            values.insert("description".to_owned(), Value::from(manifest.description.as_str()));
            (&module.source, layer_with_entry("compute_types", &manifest.name, values))
        });
        // Each provisioning module is also a server type of its own. Users can define others.
        let usable = self.provisioning.values().filter(|module| !module.manifest.library);
        let server_types = usable.map(|module| {
            let manifest = &module.manifest;
            let mut values = Map::new();
            values.insert("description".to_owned(), Value::from(manifest.description.as_str()));
            values.insert("modules".to_owned(), Value::from(vec![manifest.name.as_str()]));
            (&module.source, layer_with_entry("server_types", &manifest.name, values))
        });
        let mut layers: Vec<Layer> = compute_types
            .chain(server_types)
            .map(|(source, value)| Layer {
                name: match source {
                    LayerSource::Bundled(_) => LayerName::Bundled,
                    _ => LayerName::Installed,
                },
                source: source.clone(),
                text: None,
                value,
            })
            .collect();
        layers.sort_by_key(|layer| layer.name);
        layers
    }
}

/// Returns the name, kind and files of each module in `directory`.
///
/// If the directory has a manifest, it is itself the only module. Otherwise the modules are the subdirectories of
/// its `provisioning` and `compute_types` directories.
///
/// # Errors
///
/// Fails if a file cannot be read, or if the directory's own manifest lacks a name or a known kind.
pub fn find_modules(directory: &Path) -> Result<Vec<(String, &'static str, Files)>, ConfigError> {
    let files = read_module_files(directory)?;
    if let Some((name, kind)) =
        manifest::read_name_and_kind(&files, |name| LayerSource::File(directory.join(name)))?
    {
        return Ok(vec![(name, kind, files)]);
    }

    let mut found = Vec::new();
    for (kind, subdirectory) in
        [(ProvisioningManifest::KIND, "provisioning"), (ComputeTypeManifest::KIND, "compute_types")]
    {
        let parent = directory.join(subdirectory);
        for name in subdirectory_names(&parent)? {
            found.push((name.clone(), kind, read_module_files(&parent.join(&name))?));
        }
    }
    Ok(found)
}

/// Builds the JSON object `{section: {name: values}}`.
fn layer_with_entry(section: &str, name: &str, values: Map<String, Value>) -> Value {
    let named = Map::from_iter([(name.to_owned(), Value::Object(values))]);
    Value::Object(Map::from_iter([(section.to_owned(), Value::Object(named))]))
}

/// Loads all modules of one kind, keyed by name. A module in `installed` replaces its namesake in `bundled`.
fn load_kind<M: Manifest>(
    bundled: &'static Dir<'static>,
    installed: &Path,
) -> Result<BTreeMap<String, Module<M>>, ConfigError> {
    let mut modules = BTreeMap::new();
    for directory in bundled.dirs() {
        let name = directory.path().to_string_lossy().into_owned();
        let mut files = Files::new();
        collect_bundled(directory, directory.path(), &mut files);
        let source = LayerSource::Bundled(name.clone());
        let module = manifest::load_module(&name, |_| source.clone(), files)?;
        modules.insert(name, module);
    }
    for name in subdirectory_names(installed)? {
        let directory = installed.join(&name);
        let files = read_module_files(&directory)?;
        let module =
            manifest::load_module(&name, |file| LayerSource::File(directory.join(file)), files)?;
        modules.insert(name, module);
    }
    Ok(modules)
}

fn collect_bundled(directory: &'static Dir<'static>, root: &Path, files: &mut Files) {
    for entry in directory.entries() {
        match entry {
            DirEntry::Dir(inner) => collect_bundled(inner, root, files),
            DirEntry::File(file) => {
                let path = file.path().strip_prefix(root).unwrap_or(file.path());
                files.insert(path.to_string_lossy().into_owned(), Cow::Borrowed(file.contents()));
            }
        }
    }
}

/// Returns the sorted names of the subdirectories that are not hidden. A missing directory counts as empty.
fn subdirectory_names(directory: &Path) -> Result<Vec<String>, FileError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(FileError::new("read", directory)(error)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(FileError::new("read", directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir() && !name.starts_with('.') {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Returns the contents of all files of the modules installed in `home`, keyed by their path relative to `modules/`.
///
/// # Errors
///
/// Fails if a file cannot be read, or if a module has too many or too large files.
pub fn installed_files(home: &Home) -> Result<BTreeMap<String, Vec<u8>>, ConfigError> {
    let mut found = BTreeMap::new();
    for kind in ["compute_types", "provisioning"] {
        let directory = home.modules_directory().join(kind);
        for module in subdirectory_names(&directory)? {
            for (name, content) in read_module_files(&directory.join(&module))? {
                found.insert(format!("{kind}/{module}/{name}"), content.into_owned());
            }
        }
    }
    Ok(found)
}

/// Reads the files of a module, except hidden ones. Symbolic links are not followed, so that a module contains
/// only its own files.
fn read_module_files(directory: &Path) -> Result<Files, FileError> {
    let mut files = Files::new();
    let visible = |entry: &walkdir::DirEntry| {
        entry.depth() == 0 || !entry.file_name().to_string_lossy().starts_with('.')
    };
    for entry in WalkDir::new(directory).max_depth(16).into_iter().filter_entry(visible) {
        let entry = entry.map_err(|error| FileError::new("read", directory)(error.into()))?;
        if !entry.file_type().is_file() {
            continue;
        }
        if files.len() >= FILE_COUNT_MAX {
            let message = format!("more than {FILE_COUNT_MAX} files");
            return Err(FileError::new("read", directory)(io::Error::other(message)));
        }
        let content = read_bounded(entry.path(), FILE_SIZE_MAX)?;
        let name = entry.path().strip_prefix(directory).unwrap_or(entry.path());
        files.insert(name.to_string_lossy().into_owned(), Cow::Owned(content));
    }
    Ok(files)
}

/// The reason why provisioning modules cannot be sorted by their requirements.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    /// A requested or required module does not exist.
    #[error("there is no provisioning module {name:?}{}{}", surround(" (required by ", by.as_ref(), ")"), surround("; did you mean ", nearest.as_ref(), "?"))]
    Missing {
        /// The name of the missing module.
        name: String,
        /// The module that requires the missing one, or `None` if it was requested directly.
        by: Option<String>,
        /// The existing module with the most similar name, if any is similar enough.
        nearest: Option<String>,
    },
    /// These modules form a dependency cycle. The first name is repeated at the end.
    #[error("provisioning modules have a dependency cycle: {}", .0.join(" -> "))]
    Cycle(Vec<String>),
}

/// Returns `text` between `before` and `after`, or an empty string if there is no text.
fn surround(before: &str, text: Option<&String>, after: &str) -> String {
    text.map_or_default(|text| format!("{before}{text}{after}"))
}

/// Returns the modules `names` and all modules that they require, each once and after its own requirements.
///
/// # Errors
///
/// Fails if a module does not exist, or if the requirements form a cycle.
pub fn resolve_dependency_order<'m>(
    modules: &'m Modules,
    names: &[String],
) -> Result<Vec<&'m ProvisioningModule>, OrderError> {
    let mut walk = DependencyWalk { modules, path: Vec::new(), done: Vec::new() };
    for name in names {
        walk.visit(name)?;
    }
    Ok(walk.done)
}

/// The state of a depth-first traversal that sorts provisioning modules by their requirements.
struct DependencyWalk<'m> {
    modules: &'m Modules,
    /// The names of the modules whose requirements are being visited, outermost first.
    path: Vec<String>,
    /// The modules that have been visited completely, in the order in which they must run.
    done: Vec<&'m ProvisioningModule>,
}

impl DependencyWalk<'_> {
    fn visit(&mut self, name: &str) -> Result<(), OrderError> {
        if self.done.iter().any(|module| module.manifest.name == name) {
            return Ok(());
        }
        if let Some(first) = self.path.iter().position(|above| above == name) {
            let mut circle = self.path.split_off(first);
            circle.push(name.to_owned());
            return Err(OrderError::Cycle(circle));
        }
        let Some(module) = self.modules.find_provisioning(name) else {
            let known = self.modules.provisioning_names();
            return Err(OrderError::Missing {
                name: name.to_owned(),
                by: self.path.last().cloned(),
                nearest: most_similar_name(name, known.iter().map(String::as_str)),
            });
        };
        self.path.push(name.to_owned());
        for required in &module.manifest.requires {
            self.visit(required)?;
        }
        self.path.pop();
        self.done.push(module);
        Ok(())
    }
}

/// A module whose files are stored in the configuration itself. `raptor module install` writes this entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schemars(rename = "CarriedModule"))]
pub struct InlineModule {
    /// The kind of the module, which is `provisioning` or `compute_type`.
    pub kind: String,
    /// The location that the module was installed from.
    pub source: String,
    /// The commit that the module was installed from, if its source is a Git repository.
    pub revision: Option<String>,
    /// The SHA-256 digest of the names and contents of the module's files, in hexadecimal.
    pub sha256: String,
    /// The contents of the module's files in base64, keyed by their path in the module's directory. There can be at
    /// most 500 files, with at most 512 KiB in total.
    pub files: BTreeMap<String, String>,
}

/// A failure to pack or unpack an [`InlineModule`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InlineModuleError {
    /// The module has too many files or bytes to be stored in the configuration.
    #[error(
        "{files} files of {bytes} bytes in total; the limit is {INLINE_FILES_MAX} files of {INLINE_BYTES_MAX} bytes in total"
    )]
    TooLarge {
        /// The number of files in the module.
        files: usize,
        /// The total size of the files, in bytes.
        bytes: usize,
    },
    /// The file with this path is not valid base64, or its path is not a plain relative path.
    #[error("the file {0:?} is damaged")]
    Damaged(String),
    /// The files differ from those that were installed.
    #[error("the SHA-256 of its files is {found}, not {expected}")]
    DigestMismatch {
        /// The digest that was recorded when the module was installed.
        expected: String,
        /// The digest of the files as they are now.
        found: String,
    },
}

impl InlineModule {
    /// Encodes a module's `files` for storage in the configuration, and records their digest.
    ///
    /// # Errors
    ///
    /// Fails if there are more than 500 files, or if they have more than 512 KiB in total.
    pub fn pack(
        kind: &str,
        source: &str,
        revision: Option<String>,
        files: &Files,
    ) -> Result<Self, InlineModuleError> {
        check_inline_size(files.len(), files.values().map(|content| content.len()).sum())?;
        let encoded = files
            .iter()
            .map(|(name, content)| (name.clone(), data_encoding::BASE64.encode(content)));
        Ok(Self {
            kind: kind.to_owned(),
            source: source.to_owned(),
            revision,
            sha256: digest(files),
            files: encoded.collect(),
        })
    }

    /// Decodes the module's files, and verifies their digest.
    ///
    /// # Errors
    ///
    /// Fails if the files exceed the size limits, have an invalid path or encoding, or do not match `sha256`.
    pub fn unpack(&self) -> Result<Files, InlineModuleError> {
        let encoded: usize = self.files.values().map(String::len).sum();
        check_inline_size(self.files.len(), encoded / 4 * 3)?;
        let mut files = Files::new();
        for (name, text) in &self.files {
            let is_plain_path = !name.contains('\0')
                && name.split('/').all(|part| !matches!(part, "" | "." | ".."));
            let content = match data_encoding::BASE64.decode(text.as_bytes()) {
                Ok(content) if is_plain_path => content,
                _ => return Err(InlineModuleError::Damaged(name.clone())),
            };
            files.insert(name.clone(), Cow::Owned(content));
        }
        let found = digest(&files);
        if found == self.sha256 {
            return Ok(files);
        }
        Err(InlineModuleError::DigestMismatch { expected: self.sha256.clone(), found })
    }
}

fn check_inline_size(files: usize, bytes: usize) -> Result<(), InlineModuleError> {
    if files <= INLINE_FILES_MAX && bytes <= INLINE_BYTES_MAX {
        return Ok(());
    }
    Err(InlineModuleError::TooLarge { files, bytes })
}

/// Returns the hexadecimal SHA-256 digest of the names and contents of `files`.
///
/// Each part is prefixed with its length, so that two different modules never produce the same input.
fn digest(files: &Files) -> String {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 module files");
    for part in files.iter().flat_map(|(name, content)| [name.as_bytes(), content.as_ref()]) {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

#[cfg(test)]
mod tests;
