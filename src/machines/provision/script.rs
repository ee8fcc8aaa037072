//! Builds one shell script for everything that one session does on a machine, and parses its output. Pure.
//!
//! It has the steps of the server type's modules that apply to the machine: packages first, then files, then
//! the step's own scripts.

use std::fmt::Write as _;
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::provision::install::UndoAction;
use crate::provision::probe::HostFacts;
use crate::provision::{FileSpec, ModuleInput, StepSpec};
use crate::ssh::InstallPaths;
use crate::ssh::shell::{quote, quote_all};

/// Limit for a module's files, in bytes. They are part of the script.
const FILES_BYTES_MAX: usize = 4 * 1024 * 1024;

const LAST_LINES_MAX: usize = 20;

/// Prefix of the lines that raptor reads.
const MARK: &str = "@raptor ";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScriptError {
    #[error("the files of module {module} are larger than 4 MiB")]
    TooLarge { module: String },
    /// A file's path leads out of the module's folder.
    #[error("module {module} has a file {path:?}, which is not a plain relative path")]
    BadPath { module: String, path: String },
}

#[derive(Debug, Clone)]
pub struct ScriptBuilder {
    text: String,
}

impl ScriptBuilder {
    pub fn new(layout: &InstallPaths) -> Self {
        let text = format!(
            "root={}\nlibrary={}\nhome={}\ncommand={}\nprogram={}\nlog={}\n{}",
            quote(layout.root()),
            quote(&layout.library()),
            quote(&layout.home()),
            quote(&layout.command()),
            quote(&layout.program()),
            quote(&layout.log()),
            include_str!("prelude.sh")
        );
        Self { text }
    }

    /// Adds shell text. Quote all data in it.
    pub fn add(&mut self, text: &str) {
        self.text.push_str(text);
        self.text.push('\n');
    }

    /// Adds a file. It is only written if its content differs.
    pub fn write_file(&mut self, path: &str, mode: u32, content: &str) {
        let (path, content) = (quote(path), quote(content));
        self.add(&format!(
            "printf %s {content} >\"$work/text\"; write {path} {mode:o} <\"$work/text\""
        ));
    }

    /// Adds `steps` and the files of their modules. They are reported with indices from `first` on. Fails if
    /// a module's files are too large or have invalid paths.
    pub(crate) fn add_steps(
        &mut self,
        modules: &[ModuleInput],
        steps: &[ProvisionStep],
        first: usize,
    ) -> Result<(), ScriptError> {
        self.add_tools_and_files(modules, steps)?;
        let mut last = None;
        for (index, step) in (first..).zip(steps) {
            let module = modules.iter().find(|module| module.name == step.module);
            if last != Some(&step.module) {
                self.end_module(modules, last, steps);
                self.begin_module(&step.module, module, steps);
                last = Some(&step.module);
            }
            if let Some(check) = &step.check {
                self.add(&format!("printf %s {} >\"$work/{index}.check\"", quote(check)));
            }
            self.add(&format!("printf %s {} >\"$work/{index}.apply\"", quote(&step.apply)));
            let (title, seconds) = (quote(&step.title()), step.timeout.as_secs().max(1));
            self.add(&format!("step {index} {title} {} {seconds}", step.stamp));
        }
        self.end_module(modules, last, steps);
        Ok(())
    }

    /// Tells modules that a new connection succeeded, so that they keep their changes. If that came too late,
    /// one of the `steps` does not hold any more, and the script fails.
    pub(crate) fn add_confirmation(
        &mut self,
        modules: &[ModuleInput],
        steps: &[ProvisionStep],
    ) -> Result<(), ScriptError> {
        self.add("rm -f \"$RAPTOR_STATE\"/unconfirmed.*");
        self.add_tools_and_files(modules, steps)?;
        for step in steps {
            let Some(check) = &step.check else { continue };
            self.begin_module(&step.module, None, steps);
            self.add(&format!("printf %s {} >\"$work/check\"", quote(check)));
            self.add(&format!("holds {} {}", quote(&step.title()), step.timeout.as_secs().max(1)));
        }
        Ok(())
    }

    fn add_tools_and_files(
        &mut self,
        modules: &[ModuleInput],
        steps: &[ProvisionStep],
    ) -> Result<(), ScriptError> {
        for module in
            modules.iter().filter(|module| steps.iter().any(|step| step.module == module.name))
        {
            self.add_files(module)?;
        }
        if !steps.is_empty() {
            self.add(&format!("printf %s {} >\"$RAPTOR_TOOLS\"", quote(TOOLS)));
        }
        Ok(())
    }

    /// Adds the module's folder and its check. If the check succeeds, the script skips the module's steps.
    fn begin_module(&mut self, name: &str, module: Option<&ModuleInput>, steps: &[ProvisionStep]) {
        let folder = format!("\"$work\"/modules/{}", quote(name));
        self.add(&format!("RAPTOR_MODULE={folder}; export RAPTOR_MODULE; mkdir -p {folder}"));
        let Some((module, text)) = module.and_then(|module| Some((module, module.check.as_ref()?)))
        else {
            return;
        };
        let text = script(module, &format!(". \"$RAPTOR_TOOLS\"\n{text}"));
        self.add(&format!("printf %s {} >\"$work/module\"", quote(&text)));
        self.add(&format!("module {} {}", quote(name), module_stamp(module, steps)));
    }

    fn end_module(
        &mut self,
        modules: &[ModuleInput],
        name: Option<&String>,
        steps: &[ProvisionStep],
    ) {
        let module = modules.iter().find(|module| Some(&module.name) == name);
        if let Some(module) = module.filter(|module| module.check.is_some()) {
            let stamp = module_stamp(module, steps);
            self.add(&format!("module_done {} {stamp}", quote(&module.name)));
        }
    }

    fn add_files(&mut self, module: &ModuleInput) -> Result<(), ScriptError> {
        let size: usize = module.files.iter().map(|(_, bytes)| bytes.len()).sum();
        if size > FILES_BYTES_MAX {
            return Err(ScriptError::TooLarge { module: module.name.clone() });
        }
        for (path, bytes) in &module.files {
            let plain = !path.is_empty()
                && !path.contains('\0')
                && path.split('/').all(|part| !matches!(part, "" | "." | ".."));
            if !plain {
                let (module, path) = (module.name.clone(), path.clone());
                return Err(ScriptError::BadPath { module, path });
            }
            let target = format!("\"$work\"/modules/{}/{}", quote(&module.name), quote(path));
            let encoded = data_encoding::BASE64.encode(bytes);
            self.add(&format!(
                "mkdir -p \"$(dirname {target})\" && printf %s {} | base64 -d >{target} || fail 73",
                quote(&encoded)
            ));
        }
        Ok(())
    }

    /// Makes all changes so far survive a power cut.
    pub(super) fn flush(&mut self) {
        self.add(super::install::FLUSH);
        self.add("title 'writing to disk'\nmust flush \"$library\"");
    }

    /// Returns the script. Its last line reports that the output is complete.
    pub fn finish(mut self) -> String {
        self.add("say end");
        self.text
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScriptReport {
    pub current: String,
    /// Indices of the steps whose `apply` started.
    pub applied: Vec<usize>,
    /// Reported values, by key: `init`, `note`.
    pub values: Vec<(String, String)>,
    pub failed: Option<i32>,
    pub last_lines: Vec<String>,
    /// True if another run has locked the machine.
    pub busy: bool,
    pub ended: bool,
}

impl ScriptReport {
    pub fn value(&self, key: &str) -> Option<&str> {
        self.values.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        self.values.iter().filter(|(name, _)| name == "note").map(|(_, value)| value.clone())
    }
}

/// The title of the step that a line announces, or what the script waits for. For progress messages.
pub fn begun(line: &str) -> Option<&str> {
    let line = line.strip_prefix(MARK)?;
    line.strip_prefix("begin ").or_else(|| line.strip_prefix("waiting "))
}

/// Parses the output. Lines without the prefix are ignored.
pub fn parse(stdout: &[u8]) -> ScriptReport {
    let mut report = ScriptReport::default();
    for line in String::from_utf8_lossy(stdout).lines() {
        let Some(line) = line.strip_prefix(MARK) else { continue };
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "begin" => rest.clone_into(&mut report.current),
            "applying" => report.applied.extend(rest.parse::<usize>().ok()),
            "fail" => report.failed = Some(rest.parse().unwrap_or(1)),
            "|" => report.last_lines.push(rest.to_owned()),
            "busy" => report.busy = true,
            "end" => report.ended = true,
            "value" => {
                if let Some((key, value)) = rest.split_once(' ') {
                    report.values.push((key.to_owned(), value.to_owned()));
                }
            }
            _ => {}
        }
    }
    let surplus = report.last_lines.len().saturating_sub(LAST_LINES_MAX);
    report.last_lines.drain(..surplus);
    report
}

/// Builds a script that tries each undo action and reports which ones worked.
pub(crate) fn undo_script(layout: &InstallPaths, actions: &[UndoAction]) -> String {
    let mut text = format!(
        "root={}; library={}; home={}; command={}; program={}\nPATH=$PATH:/usr/sbin:/sbin\n\
         export RAPTOR_ROOT=\"$root\" RAPTOR_STATE=\"$home/steps\"\n\
         RAPTOR_TOOLS=$(mktemp) && export RAPTOR_TOOLS && trap 'rm -f \"$RAPTOR_TOOLS\"' EXIT\n\
         printf %s {} >\"$RAPTOR_TOOLS\"\n",
        quote(layout.root()),
        quote(&layout.library()),
        quote(&layout.home()),
        quote(&layout.command()),
        quote(&layout.program()),
        quote(TOOLS),
    );
    for (index, UndoAction { script: action, .. }) in actions.iter().enumerate() {
        let action = quote(action);
        // Writing to a string cannot fail.
        let _written = writeln!(
            text,
            "export library home command program\n\
             sh -eu -c {action} >/dev/null 2>&1 </dev/null && printf '@raptor applying {index}\\n'"
        );
    }
    text.push_str("printf '@raptor end\\n'\n");
    text
}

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
