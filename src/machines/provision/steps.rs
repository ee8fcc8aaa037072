//! Selects the steps of a server type's modules for one machine, and builds their shell text: packages first,
//! then files, then the step's own scripts. Pure.

use std::fmt::Write as _;
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::provision::probe::HostFacts;
use crate::provision::{FileSpec, ModuleInput, StepSpec};
use crate::ssh::quote::{quote, quote_all};

/// Shell functions for the scripts of modules.
pub const TOOLS: &str = include_str!("tools.sh");

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvisionStep {
    pub module: String,
    pub name: String,
    /// The script that succeeds if the step is done.
    pub check: Option<String>,
    pub apply: String,
    pub undo: Option<String>,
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

/// The steps of `modules` for this machine, in order. Fails if a step has packages, but none for this
/// machine's package manager.
pub fn steps(
    modules: &[ModuleInput],
    probe: &HostFacts,
) -> Result<Vec<ProvisionStep>, UnsupportedHostError> {
    let tags = probe.tags();
    let manager = probe.package_manager.as_deref().unwrap_or_default();
    let mut steps = Vec::new();
    for module in modules {
        for spec in &module.steps {
            if !spec.when.is_empty() && !spec.when.iter().any(|tag| tags.contains(&tag.as_str())) {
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
                check: check(module, spec, manager),
                apply: apply(module, spec, manager),
                undo: undo(module, spec),
                timeout: spec.timeout,
                stamp: String::new(),
            };
            step.stamp = stamp(module, &step);
            steps.push(step);
        }
    }
    Ok(steps)
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedHostError {
    #[error("{step} has no packages for {system}, only for {}", known.join(", "))]
    NoPackages {
        /// `module/step`.
        step: String,
        system: String,
        known: Vec<String>,
    },
}

/// A hash over all steps of a module for this machine.
pub(crate) fn module_stamp(module: &ModuleInput, steps: &[ProvisionStep]) -> String {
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

/// Exports a module's variables; every script of the module starts with this.
fn environment(module: &ModuleInput) -> String {
    let mut text = String::new();
    for (name, value) in &module.variables {
        // Writing to a string cannot fail.
        let _written = writeln!(text, "export {name}={}", quote(value));
    }
    text
}

/// A script of the module, with its variables.
pub fn script(module: &ModuleInput, text: &str) -> String {
    environment(module) + text
}

/// The script that checks whether a step is done. `None` if there is nothing to check.
pub fn check(module: &ModuleInput, step: &StepSpec, manager: &str) -> Option<String> {
    let packages = step.packages.get(manager).filter(|packages| !packages.is_empty());
    if step.check.is_none() && packages.is_none() && step.files.is_empty() {
        return None;
    }
    let mut text = ". \"$RAPTOR_TOOLS\"\n".to_owned();
    if let Some(packages) = packages {
        let packages = quote_all(packages);
        let _written = writeln!(text, "packages_there {} {packages} || exit 1", quote(manager));
    }
    for file in &step.files {
        let _written = writeln!(text, "file_there {} || exit 1", arguments(file));
    }
    text.push_str(step.check.as_deref().unwrap_or_default());
    Some(script(module, &text))
}

pub fn apply(module: &ModuleInput, step: &StepSpec, manager: &str) -> String {
    let mut text = ". \"$RAPTOR_TOOLS\"\n".to_owned();
    if let Some(packages) = step.packages.get(manager).filter(|packages| !packages.is_empty()) {
        let (manager, packages) = (quote(manager), quote_all(packages));
        let _written = writeln!(
            text,
            "packages_there {manager} {packages} || packages_add {manager} {packages}"
        );
    }
    for file in &step.files {
        let _written = writeln!(text, "file_put {}", arguments(file));
    }
    text.push_str(step.apply.as_deref().unwrap_or_default());
    script(module, &text)
}

/// The script that undoes a step. `None` if there is nothing to undo.
pub fn undo(module: &ModuleInput, step: &StepSpec) -> Option<String> {
    if step.undo.is_none() && step.files.is_empty() {
        return None;
    }
    let mut text = ". \"$RAPTOR_TOOLS\"\n".to_owned();
    for file in step.files.iter().rev() {
        let _written = writeln!(text, "file_back {}", quote(&file.path));
    }
    text.push_str(step.undo.as_deref().unwrap_or_default());
    Some(script(module, &text))
}

fn arguments(file: &FileSpec) -> String {
    let mode = format!("{:o}", file.mode);
    let owner = file.owner.as_deref().unwrap_or_default();
    quote_all(&[file.source.as_str(), file.path.as_str(), mode.as_str(), owner])
}
