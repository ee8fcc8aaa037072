//! Selects the steps of a server type's modules for one machine. Pure.

use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::provision::module_spec::ModuleInput;
use crate::provision::probe::HostFacts;
use crate::provision::step_script;

/// One step for one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvisionStep {
    pub module: String,
    pub name: String,
    /// The script that succeeds if the step is done.
    pub check: Option<String>,
    /// The script that does the step.
    pub apply: String,
    /// The script that undoes it.
    pub undo: Option<String>,
    /// Time limit for each script.
    pub timeout: Duration,
    /// A hash that changes when the step or its module's files change.
    pub stamp: String,
}

impl ProvisionStep {
    /// `module/name`, for messages and stamps.
    pub fn title(&self) -> String {
        format!("{}/{}", self.module, self.name)
    }
}

/// The steps of `modules` for this machine, in order.
///
/// # Errors
/// [`UnsupportedHostError`] when a step has packages, but none for this machine's package manager.
pub fn steps(
    modules: &[ModuleInput],
    probe: &HostFacts,
) -> Result<Vec<ProvisionStep>, UnsupportedHostError> {
    let words = probe.words();
    let manager = probe.package_manager.as_deref().unwrap_or_default();
    let mut steps = Vec::new();
    for module in modules {
        for spec in &module.steps {
            if !spec.when.is_empty() && !spec.when.iter().any(|it| words.contains(&it.as_str())) {
                continue;
            }
            if !spec.packages.is_empty() && !spec.packages.contains_key(manager) {
                return Err(UnsupportedHostError::NoPackages {
                    step: format!("{}/{}", module.name, spec.name),
                    system: probe.os_name.clone(),
                    known: spec.packages.keys().cloned().collect(),
                });
            }
            let mut step = ProvisionStep {
                module: module.name.clone(),
                name: spec.name.clone(),
                check: step_script::check(module, spec, manager),
                apply: step_script::apply(module, spec, manager),
                undo: step_script::undo(module, spec),
                timeout: spec.timeout,
                stamp: String::new(),
            };
            step.stamp = stamp(module, &step);
            steps.push(step);
        }
    }
    Ok(steps)
}

/// A module does not support a machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedHostError {
    /// It has no packages for the machine's package manager.
    #[error("{step} has no packages for {system}, only for {}", known.join(", "))]
    NoPackages {
        /// `module/step`.
        step: String,
        system: String,
        known: Vec<String>,
    },
}

/// A hash over all steps of a module for this machine.
pub fn module_stamp(module: &ModuleInput, steps: &[ProvisionStep]) -> String {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 module");
    for part in steps.iter().filter(|step| step.module == module.name).map(|step| &step.stamp) {
        hash.update(part);
    }
    hash.update(module.check.as_deref().unwrap_or_default());
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

/// A hash over everything that affects the step. Each part is preceded by its length, so different steps
/// never have the same input.
fn stamp(module: &ModuleInput, step: &ProvisionStep) -> String {
    let mut hash = Sha256::new();
    let mut add = |part: &[u8]| {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    };
    add(b"raptor/1 step");
    add(module.name.as_bytes());
    add(step.name.as_bytes());
    add(step.check.as_deref().unwrap_or_default().as_bytes());
    add(step.apply.as_bytes());
    for (path, bytes) in &module.files {
        add(path.as_bytes());
        add(bytes);
    }
    data_encoding::HEXLOWER.encode(&hash.finalize())
}
