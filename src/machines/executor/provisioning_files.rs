//! Prepares what is copied to machines: the modules of a server type, and the running raptor
//! binary.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_model::{MachineRecord, RELEASE_VERSION};
use raptor_sys::files::{OWN_BINARY, sha256};

use crate::config::module::resolve_dependency_order;
use crate::config::module::variable::VariableError;
use crate::config::module::variable::render_template;
use crate::config::{ModuleStep, PlacedFile, ProvisioningModule, Script};
use crate::executor::{MachineExecutor, WithHint};
use crate::needs::ENGINE_MODULE;
use crate::provision::{FileSpec, ModuleInput, RaptorBinary, StepSpec};

const STEP: &str = "read the server type";

/// The subdirectory of a module's directory on the machine that holds its rendered templates.
const RENDERED_DIRECTORY: &str = ".filled/";

impl MachineExecutor {
    /// Returns the modules of a server type and all modules that they require, in the order in
    /// which they are applied. Their variables are resolved and their templates are rendered.
    ///
    /// # Errors
    ///
    /// Fails if the server type or a module is unknown, if a variable has no valid value, or if a
    /// script or template is invalid.
    pub fn module_inputs(&self, server_type: &str) -> Result<Vec<ModuleInput>> {
        self.module_inputs_with(server_type, None)
    }

    /// Like [`Self::module_inputs`], for the server type of `record` and the engine that it needs.
    pub(crate) fn machine_module_inputs(&self, record: &MachineRecord) -> Result<Vec<ModuleInput>> {
        let engine = if record.lifecycle.needs_engine { Some(ENGINE_MODULE) } else { None };
        self.module_inputs_with(&record.server_type, engine)
    }

    fn module_inputs_with(
        &self,
        server_type: &str,
        extra_module: Option<&str>,
    ) -> Result<Vec<ModuleInput>> {
        let types = &self.config().server_types;
        let entry = types.get(server_type).ok_or_else(|| {
            let known: Vec<&str> = types.keys().map(String::as_str).collect();
            anyhow!("there is no server type {server_type:?}")
                .context(STEP)
                .with_hint(format!("choose one of {}", known.join(", ")))
        })?;
        let mut names = entry.modules.clone();
        names.extend(extra_module.map(str::to_owned));
        let modules = resolve_dependency_order(self.modules(), &names).context(STEP)?;

        let mut inputs = Vec::new();
        for module in &modules {
            let mut values = self.values(module, server_type)?;
            apply_overrides(module, &modules, &mut values)?;
            inputs.push(self.module_input(module, values)?);
        }
        Ok(inputs)
    }

    /// Converts a module into the input for provisioning, and renders its templates with the
    /// variables in `values`.
    fn module_input(
        &self,
        module: &ProvisioningModule,
        values: BTreeMap<String, String>,
    ) -> Result<ModuleInput> {
        let manifest = &module.manifest;
        let default_timeout = Duration::from_millis(self.config().provision.step_timeout_ms);
        let steps = manifest.steps.iter().map(|step| step_spec(module, step, default_timeout));
        let steps: Vec<StepSpec> = steps.collect::<Result<_>>()?;

        let mut files: Vec<(String, Vec<u8>)> = module
            .file_names()
            .filter_map(|name| Some((name.to_owned(), module.file(name)?.to_vec())))
            .collect();

        let placed_files = manifest.steps.iter().flat_map(|step| &step.files);
        for file in placed_files.filter(|file| file.template) {
            let text = script_text(module, &Script::File(file.source.clone()))?;
            let rendered = render_template(&text, &values).map_err(|error| {
                anyhow!("{}/{}: {error}", manifest.name, file.source).context(STEP)
            })?;
            let name = format!("{RENDERED_DIRECTORY}{}", file.source);
            files.retain(|(known, _)| *known != name);
            files.push((name, rendered.into_bytes()));
        }

        Ok(ModuleInput {
            name: manifest.name.clone(),
            version: manifest.version.clone().unwrap_or_else(|| "0".to_owned()),
            check: manifest.check.as_ref().map(|script| script_text(module, script)).transpose()?,
            reconnect: manifest.reconnect,
            variables: values.into_iter().collect(),
            steps,
            files,
        })
    }

    /// Returns the values of a module's variables, keyed by name, including the built-in `RAPTOR_*`
    /// variables. A value in the server type takes precedence over one in `provision.variables`.
    fn values(
        &self,
        module: &ProvisioningModule,
        server_type: &str,
    ) -> Result<BTreeMap<String, String>> {
        let config = self.config();
        let name = module.manifest.name.as_str();
        let server_type_values = config.server_types.get(server_type);
        let server_type_values = server_type_values.and_then(|entry| entry.variables.get(name));
        let global_values = config.provision.variables.get(name);

        let mut values = BTreeMap::new();
        for (variable, declared) in &module.manifest.variables {
            let given = [server_type_values, global_values].into_iter().flatten();
            let given = given.filter_map(|map| map.get(variable)).find(|value| !value.is_null());
            let text = declared.resolve_to_string(given).map_err(|error| {
                anyhow!("the variable {variable} of module {name}: {error}")
                    .context(STEP)
                    .with_hint(format!(
                        "raptor config set provision.variables.{name}.{variable} VALUE"
                    ))
            })?;
            values.insert(variable.clone(), text);
        }

        // The names must match `config::module::manifest::FACTS`.
        let mut fact = |name: &str, value: String| values.insert(name.to_owned(), value);
        fact("RAPTOR_CLUSTER", self.cluster().to_string());
        fact("RAPTOR_INTERFACE", config.mesh.interface.name.clone());
        fact("RAPTOR_MESH_PORT", config.mesh.listen.port().to_string());
        fact("RAPTOR_SERVER_TYPE", server_type.to_owned());
        Ok(values)
    }

    /// Returns the running raptor binary. Its checksum is computed only once.
    ///
    /// # Errors
    ///
    /// Fails if the binary cannot be read.
    pub fn own_binary(&self) -> Result<RaptorBinary> {
        let path = PathBuf::from(OWN_BINARY);
        let sha256 = if let Some(known) = self.binary_sha256().get() {
            known.clone()
        } else {
            let computed =
                File::open(&path).and_then(sha256).context("read raptor's own binary")?;
            self.binary_sha256().get_or_init(|| computed).clone()
        };
        Ok(RaptorBinary { path, sha256, version: RELEASE_VERSION.to_owned() })
    }
}

/// Sets those variables of `module` for which one of the modules in `all` requires a specific
/// value.
fn apply_overrides(
    module: &ProvisioningModule,
    all: &[&ProvisioningModule],
    values: &mut BTreeMap<String, String>,
) -> Result<()> {
    let name = &module.manifest.name;
    for other in all.iter().map(|other| &other.manifest) {
        for (variable, value) in other.overrides.get(name).into_iter().flatten() {
            let declared = module.manifest.variables.get(variable).ok_or(VariableError::Undeclared);
            let text = declared
                .and_then(|declared| declared.resolve_to_string(Some(value)))
                .map_err(|error| {
                    anyhow!("{} sets the variable {variable} of module {name}: {error}", other.name)
                        .context(STEP)
                })?;
            values.insert(variable.clone(), text);
        }
    }
    Ok(())
}

/// Converts a step of a manifest into the input for provisioning. `default_timeout` applies if the
/// step sets no timeout.
fn step_spec(
    module: &ProvisioningModule,
    step: &ModuleStep,
    default_timeout: Duration,
) -> Result<StepSpec> {
    let text = |script: &Option<Script>| {
        script.as_ref().map(|script| script_text(module, script)).transpose()
    };
    Ok(StepSpec {
        name: step.name.clone(),
        check: text(&step.check)?,
        packages: step.packages.clone(),
        files: step.files.iter().map(file_spec).collect(),
        apply: text(&step.apply)?,
        undo: text(&step.undo)?,
        timeout: step.timeout_s.map_or(default_timeout, Duration::from_secs),
        when: step.when.clone(),
    })
}

fn file_spec(file: &PlacedFile) -> FileSpec {
    let directory = if file.template { RENDERED_DIRECTORY } else { "" };
    FileSpec {
        source: format!("{directory}{}", file.source),
        path: file.path.clone(),
        // The fallback is never used, because an invalid mode is rejected when the manifest is
        // read.
        mode: file.mode_bits().unwrap_or(0o600),
        owner: file.owner.clone(),
    }
}

fn script_text(module: &ProvisioningModule, script: &Script) -> Result<String> {
    match script {
        Script::Inline(text) => Ok(text.clone()),
        Script::File(name) => module
            .file(name)
            .and_then(|bytes| String::from_utf8(bytes.to_vec()).ok())
            .ok_or_else(|| {
                let module = &module.manifest.name;
                anyhow!("{module}/{name} is not readable text").context(STEP)
            }),
    }
}
