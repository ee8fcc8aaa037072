//! Modules: folders with a manifest and files. Some are built into this program; a module of the same name in
//! the home folder replaces a built-in one completely.
//!
//! A module can also be packed into the configuration, so that every member gets it. [`ordered`] sorts
//! modules so that each runs after those that it requires.

pub(crate) mod manifest;
pub mod variable;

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

use crate::config::error::{ConfigError, LayerSource, nearest};
use crate::config::home::Home;
use crate::config::load::{Layer, LayerName};
use crate::config::module::manifest::{ComputeTypeManifest, Manifest, ProvisioningManifest};
use crate::config::module::variable::Variable;

pub use manifest::{ClientVariableError, ModuleClient, ModuleServer};
pub use variable::VariableValues;

static BUNDLED_COMPUTE_TYPES: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../compute_types");
static BUNDLED_PROVISIONING: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../provisioning");

/// Largest file of a module, in bytes.
const FILE_SIZE_MAX: u64 = 64 * 1024 * 1024;

const FILE_COUNT_MAX: usize = 10_000;

/// Most bytes of all files of one module: with base64 it fits into one update of the document.
pub(crate) const INLINE_BYTES_MAX: usize = 512 * 1024;

const INLINE_FILES_MAX: usize = 500;

pub type Files = BTreeMap<String, Cow<'static, [u8]>>;

#[derive(Debug, Clone)]
pub struct Module<M> {
    pub manifest: M,
    pub source: LayerSource,
    files: Files,
}

pub type ComputeTypeModule = Module<ComputeTypeManifest>;

pub type ProvisioningModule = Module<ProvisioningManifest>;

pub type ModuleVariables = BTreeMap<String, BTreeMap<String, Variable>>;

impl<M> Module<M> {
    pub fn file(&self, name: &str) -> Option<&[u8]> {
        self.files.get(name).map(AsRef::as_ref)
    }

    pub(crate) fn file_names(&self) -> impl Iterator<Item = &str> {
        self.files.keys().map(String::as_str)
    }
}

/// All modules. Installed ones replace built-in ones of the same name.
#[derive(Debug, Clone, Default)]
pub struct Modules {
    compute_types: BTreeMap<String, ComputeTypeModule>,
    provisioning: BTreeMap<String, ProvisioningModule>,
}

/// Why a module in the configuration cannot be used.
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
    /// Reads the modules of this program and those in `home`.
    pub fn load(home: &Home) -> Result<Self, ConfigError> {
        let folder = home.modules_folder();
        Ok(Self {
            compute_types: load_kind(&BUNDLED_COMPUTE_TYPES, &folder.join("compute_types"))?,
            provisioning: load_kind(&BUNDLED_PROVISIONING, &folder.join("provisioning"))?,
        })
    }

    /// Adds a module from the configuration. It replaces one of the same name.
    pub(crate) fn add_inline(
        &mut self,
        name: &str,
        inline: &InlineModule,
    ) -> Result<(), AddModuleError> {
        let files = inline.unpack()?;
        let source = |_: &str| LayerSource::Document;
        match inline.kind.as_str() {
            ProvisioningManifest::KIND => {
                self.provisioning.insert(name.to_owned(), manifest::open(name, source, files)?);
            }
            ComputeTypeManifest::KIND => {
                self.compute_types.insert(name.to_owned(), manifest::open(name, source, files)?);
            }
            other => return Err(AddModuleError::UnknownKind { kind: other.to_owned() }),
        }
        Ok(())
    }

    pub fn provisioning(&self, name: &str) -> Option<&ProvisioningModule> {
        self.provisioning.get(name)
    }

    #[cfg(test)]
    pub fn compute_type(&self, name: &str) -> Option<&ComputeTypeModule> {
        self.compute_types.get(name)
    }

    fn provisioning_names(&self) -> BTreeSet<String> {
        self.provisioning.keys().cloned().collect()
    }

    pub fn variables(&self) -> ModuleVariables {
        let modules = self.provisioning.values().map(|module| &module.manifest);
        modules.map(|manifest| (manifest.name.clone(), manifest.variables.clone())).collect()
    }

    /// One layer for each module, built-in ones first, with the module as its source.
    pub fn layers(&self) -> Vec<Layer> {
        let compute_types = self.compute_types.values().map(|module| {
            let manifest = &module.manifest;
            let mut values = manifest.config.clone();
            values.insert("driver".to_owned(), Value::from(manifest.driver.as_str()));
            values.insert("description".to_owned(), Value::from(manifest.description.as_str()));
            (&module.source, entry("compute_types", &manifest.name, values))
        });
        // Each provisioning module is also a server type of its own. Users can define others.
        let usable = self.provisioning.values().filter(|module| !module.manifest.library);
        let server_types = usable.map(|module| {
            let manifest = &module.manifest;
            let mut values = Map::new();
            values.insert("description".to_owned(), Value::from(manifest.description.as_str()));
            values.insert("modules".to_owned(), Value::from(vec![manifest.name.as_str()]));
            (&module.source, entry("server_types", &manifest.name, values))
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

/// The modules in a folder: the folder itself, or those below its `provisioning` and `compute_types`. Each
/// with its name, kind and files.
pub fn found_in(folder: &Path) -> Result<Vec<(String, &'static str, Files)>, ConfigError> {
    let files = collect_installed(folder)?;
    if let Some(found) = manifest::identify(&files, |name| LayerSource::File(folder.join(name)))? {
        return Ok(vec![(found.0, found.1, files)]);
    }
    let mut found = Vec::new();
    for (kind, below) in
        [(ProvisioningManifest::KIND, "provisioning"), (ComputeTypeManifest::KIND, "compute_types")]
    {
        let below = folder.join(below);
        for name in folder_names(&below)? {
            found.push((name.clone(), kind, collect_installed(&below.join(&name))?));
        }
    }
    Ok(found)
}

fn entry(section: &str, name: &str, values: Map<String, Value>) -> Value {
    let named = Map::from_iter([(name.to_owned(), Value::Object(values))]);
    Value::Object(Map::from_iter([(section.to_owned(), Value::Object(named))]))
}

fn load_kind<M: Manifest>(
    bundled: &'static Dir<'static>,
    installed: &Path,
) -> Result<BTreeMap<String, Module<M>>, ConfigError> {
    let mut modules = BTreeMap::new();
    for folder in bundled.dirs() {
        let name = folder.path().to_string_lossy().into_owned();
        let mut files = Files::new();
        collect_bundled(folder, folder.path(), &mut files);
        let source = LayerSource::Bundled(name.clone());
        let module = manifest::open(&name, |_| source.clone(), files)?;
        modules.insert(name, module);
    }
    for name in folder_names(installed)? {
        let folder = installed.join(&name);
        let files = collect_installed(&folder)?;
        let module = manifest::open(&name, |file| LayerSource::File(folder.join(file)), files)?;
        modules.insert(name, module);
    }
    Ok(modules)
}

fn collect_bundled(folder: &'static Dir<'static>, root: &Path, files: &mut Files) {
    for entry in folder.entries() {
        match entry {
            DirEntry::Dir(inner) => collect_bundled(inner, root, files),
            DirEntry::File(file) => {
                let path = file.path().strip_prefix(root).unwrap_or(file.path());
                files.insert(path.to_string_lossy().into_owned(), Cow::Borrowed(file.contents()));
            }
        }
    }
}

fn folder_names(folder: &Path) -> Result<Vec<String>, FileError> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(FileError::new("read", folder)(error)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(FileError::new("read", folder))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir() && !name.starts_with('.') {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Files of the modules installed in `home`, by path below `modules/`.
pub fn installed_files(home: &Home) -> Result<BTreeMap<String, Vec<u8>>, ConfigError> {
    let mut found = BTreeMap::new();
    for kind in ["compute_types", "provisioning"] {
        let folder = home.modules_folder().join(kind);
        for module in folder_names(&folder)? {
            for (name, content) in collect_installed(&folder.join(&module))? {
                found.insert(format!("{kind}/{module}/{name}"), content.into_owned());
            }
        }
    }
    Ok(found)
}

/// Reads a module's files. Links are not followed, so a module contains only its own files.
fn collect_installed(folder: &Path) -> Result<Files, FileError> {
    let mut files = Files::new();
    let visible = |entry: &walkdir::DirEntry| {
        entry.depth() == 0 || !entry.file_name().to_string_lossy().starts_with('.')
    };
    for entry in WalkDir::new(folder).max_depth(16).into_iter().filter_entry(visible) {
        let entry = entry.map_err(|error| FileError::new("read", folder)(error.into()))?;
        if !entry.file_type().is_file() {
            continue;
        }
        if files.len() >= FILE_COUNT_MAX {
            let why = format!("more than {FILE_COUNT_MAX} files");
            return Err(FileError::new("read", folder)(io::Error::other(why)));
        }
        let content = read_bounded(entry.path(), FILE_SIZE_MAX)?;
        let name = entry.path().strip_prefix(folder).unwrap_or(entry.path());
        files.insert(name.to_string_lossy().into_owned(), Cow::Owned(content));
    }
    Ok(files)
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    #[error("there is no provisioning module {name:?}{}{}", optional(" (required by ", by.as_ref(), ")"), optional("; did you mean ", nearest.as_ref(), "?"))]
    Missing { name: String, by: Option<String>, nearest: Option<String> },
    #[error("provisioning modules require each other: {}", .0.join(" -> "))]
    Circle(Vec<String>),
}

fn optional(before: &str, what: Option<&String>, after: &str) -> String {
    what.map(|what| format!("{before}{what}{after}")).unwrap_or_default()
}

/// The modules `names` and everything that they require, each once.
pub fn ordered<'m>(
    modules: &'m Modules,
    names: &[String],
) -> Result<Vec<&'m ProvisioningModule>, OrderError> {
    let mut walk = DependencyWalk { modules, path: Vec::new(), done: Vec::new() };
    for name in names {
        walk.visit(name)?;
    }
    Ok(walk.done)
}

struct DependencyWalk<'m> {
    modules: &'m Modules,
    /// The chain of requirements to the current module.
    path: Vec<String>,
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
            return Err(OrderError::Circle(circle));
        }
        let Some(module) = self.modules.provisioning(name) else {
            let known = self.modules.provisioning_names();
            return Err(OrderError::Missing {
                name: name.to_owned(),
                by: self.path.last().cloned(),
                nearest: nearest(name, known.iter().map(String::as_str)),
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

/// A module inside the configuration; `raptor module install` writes it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schemars(rename = "CarriedModule"))]
pub struct InlineModule {
    /// `provisioning` or `compute_type`.
    pub kind: String,
    /// Where it was installed from.
    pub source: String,
    /// The commit, if it came from a git repository.
    pub revision: Option<String>,
    /// SHA-256 over the names and contents of its files.
    pub sha256: String,
    /// Its files in base64, by path in the module's folder.
    pub files: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InlineModuleError {
    #[error(
        "{files} files of {bytes} bytes in total; the limit is {INLINE_FILES_MAX} files of {INLINE_BYTES_MAX} bytes in total"
    )]
    TooLarge { files: usize, bytes: usize },
    /// A file is not base64, or its path leads out of the folder.
    #[error("the file {0:?} is damaged")]
    Damaged(String),
    /// The files differ from those that were installed.
    #[error("the SHA-256 of its files is {found}, not {expected}")]
    OtherContent { expected: String, found: String },
}

impl InlineModule {
    pub fn pack(
        kind: &str,
        source: &str,
        revision: Option<String>,
        files: &Files,
    ) -> Result<Self, InlineModuleError> {
        bounded(files.len(), files.values().map(|content| content.len()).sum())?;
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

    pub fn unpack(&self) -> Result<Files, InlineModuleError> {
        let encoded: usize = self.files.values().map(String::len).sum();
        bounded(self.files.len(), encoded / 4 * 3)?;
        let mut files = Files::new();
        for (name, text) in &self.files {
            let plain = !name.contains('\0')
                && name.split('/').all(|part| !matches!(part, "" | "." | ".."));
            let content = data_encoding::BASE64.decode(text.as_bytes());
            let content = content.ok().filter(|_| plain);
            let content = content.ok_or_else(|| InlineModuleError::Damaged(name.clone()))?;
            files.insert(name.clone(), Cow::Owned(content));
        }
        let found = digest(&files);
        if found == self.sha256 {
            return Ok(files);
        }
        Err(InlineModuleError::OtherContent { expected: self.sha256.clone(), found })
    }
}

fn bounded(files: usize, bytes: usize) -> Result<(), InlineModuleError> {
    if files <= INLINE_FILES_MAX && bytes <= INLINE_BYTES_MAX {
        return Ok(());
    }
    Err(InlineModuleError::TooLarge { files, bytes })
}

/// A length precedes every part, so that two different modules never give the same bytes.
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
