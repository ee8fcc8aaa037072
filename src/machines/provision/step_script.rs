//! Builds the shell text of a step: packages first, then files, then the step's own scripts. Pure.

use std::fmt::Write as _;

use crate::provision::module_spec::{FileSpec, ModuleInput, StepSpec};
use crate::ssh::quote::{quote, quote_all};

/// Shell functions for the scripts of modules.
pub const TOOLS: &str = include_str!("tools.sh");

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

/// The script that applies a step.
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
