//! What is copied to machines: the modules of a server type, and raptor's own program.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_model::BUILD;
use raptor_sys::files::{OWN_PROGRAM, sha256};

use crate::config::module::ordered;
use crate::config::module::variable::VariableError;
use crate::config::module::variable::fill;
use crate::config::{ModuleStep, PlacedFile, ProvisioningModule, Script};
use crate::executor::{MachineExecutor, WithHint};
use crate::provision::{FileSpec, ModuleInput, RaptorBinary, StepSpec};

const STEP: &str = "read the server type";

/// Rendered templates go into this subfolder of a module's folder on the machine.
const FILLED: &str = ".filled/";

impl MachineExecutor {
    /// Returns the modules of a server type and everything they require, in order.
    pub fn module_inputs(&self, server_type: &str) -> Result<Vec<ModuleInput>> {
        let types = &self.config().server_types;
        let entry = types.get(server_type).ok_or_else(|| {
            let known: Vec<&str> = types.keys().map(String::as_str).collect();
            anyhow!("there is no server type {server_type:?}")
                .context(STEP)
                .with_hint(format!("choose one of {}", known.join(", ")))
        })?;
        let modules = ordered(self.modules(), &entry.modules).context(STEP)?;
        let mut inputs = Vec::new();
        for module in &modules {
            let mut values = self.values(module, server_type)?;
            apply_overrides(module, &modules, &mut values)?;
            inputs.push(self.input(module, values)?);
        }
        Ok(inputs)
    }

    fn input(
        &self,
        module: &ProvisioningModule,
        values: BTreeMap<String, String>,
    ) -> Result<ModuleInput> {
        let manifest = &module.manifest;
        let limit = Duration::from_millis(self.config().provision.step_timeout_ms);
        let steps = manifest.steps.iter().map(|step| step_spec(module, step, limit));
        let steps: Vec<StepSpec> = steps.collect::<Result<_>>()?;
        let mut files: Vec<(String, Vec<u8>)> = module
            .file_names()
            .filter_map(|name| Some((name.to_owned(), module.file(name)?.to_vec())))
            .collect();
        let placed = manifest.steps.iter().flat_map(|step| &step.files);
        for file in placed.filter(|file| file.template) {
            let text = script_text(module, &Script::File(file.source.clone()))?;
            let filled = fill(&text, &values).map_err(|error| {
                anyhow!("{}/{}: {error}", manifest.name, file.source).context(STEP)
            })?;
            let name = format!("{FILLED}{}", file.source);
            files.retain(|(known, _)| *known != name);
            files.push((name, filled.into_bytes()));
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

    fn values(
        &self,
        module: &ProvisioningModule,
        server_type: &str,
    ) -> Result<BTreeMap<String, String>> {
        let (config, name) = (self.config(), module.manifest.name.as_str());
        let special = config.server_types.get(server_type);
        let special = special.and_then(|entry| entry.variables.get(name));
        let general = config.provision.variables.get(name);
        let mut values = BTreeMap::new();
        for (variable, declared) in &module.manifest.variables {
            let given = [special, general].into_iter().flatten();
            let given = given.filter_map(|map| map.get(variable)).find(|value| !value.is_null());
            let text = declared.text(given).map_err(|fault| {
                anyhow!("the variable {variable} of module {name}: {fault}")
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

    /// Returns raptor's program and its checksum, which is computed once.
    pub fn program(&self) -> Result<RaptorBinary> {
        let path = PathBuf::from(OWN_PROGRAM);
        let sha256 = if let Some(known) = self.program_sha256().get() {
            known.clone()
        } else {
            let computed =
                File::open(&path).and_then(sha256).context("read raptor's own program")?;
            self.program_sha256().get_or_init(|| computed).clone()
        };
        Ok(RaptorBinary { path, sha256, version: BUILD.to_owned() })
    }
}

/// Sets the variables of `module` in which one of `all` needs a certain value.
fn apply_overrides(
    module: &ProvisioningModule,
    all: &[&ProvisioningModule],
    values: &mut BTreeMap<String, String>,
) -> Result<()> {
    let name = &module.manifest.name;
    for other in all.iter().map(|other| &other.manifest) {
        for (variable, value) in other.overrides.get(name).into_iter().flatten() {
            let declared = module.manifest.variables.get(variable).ok_or(VariableError::Undeclared);
            let text =
                declared.and_then(|declared| declared.text(Some(value))).map_err(|fault| {
                    anyhow!("{} sets the variable {variable} of module {name}: {fault}", other.name)
                        .context(STEP)
                })?;
            values.insert(variable.clone(), text);
        }
    }
    Ok(())
}

fn step_spec(module: &ProvisioningModule, step: &ModuleStep, limit: Duration) -> Result<StepSpec> {
    let text = |script: &Option<Script>| {
        script.as_ref().map(|script| script_text(module, script)).transpose()
    };
    Ok(StepSpec {
        name: step.name.clone(),
        check: text(&step.check)?,
        packages: step.packages.clone(),
        files: step.files.iter().map(placed).collect(),
        apply: text(&step.apply)?,
        undo: text(&step.undo)?,
        timeout: step.timeout_s.map_or(limit, Duration::from_secs),
        when: step.when.clone(),
    })
}

fn placed(file: &PlacedFile) -> FileSpec {
    let folder = if file.template { FILLED } else { "" };
    FileSpec {
        source: format!("{folder}{}", file.source),
        path: file.path.clone(),
        // An invalid mode is refused when the manifest is read.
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
