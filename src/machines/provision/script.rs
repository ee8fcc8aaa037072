//! Builds the shell script that one SSH session runs on a machine, and parses its output. This
//! module does no I/O.
//!
//! A script contains those steps of the server type's modules that apply to the machine. Each step
//! first installs packages, then files, and then runs its own script.

use std::fmt::Write as _;
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::provision::install::UndoAction;
use crate::provision::probe::HostFacts;
use crate::provision::{FileSpec, ModuleInput, StepSpec};
use crate::ssh::InstallPaths;
use crate::ssh::shell::{quote, quote_all};

/// The maximum total size of a module's files, in bytes. The files are embedded in the script.
const FILES_BYTES_MAX: usize = 4 * 1024 * 1024;

const LAST_LINES_MAX: usize = 20;

/// The prefix of the lines of a script's output that are meant for raptor.
const LINE_PREFIX: &str = "@raptor ";

/// The reason why the files of a module cannot be embedded in a script.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScriptError {
    /// The module's files exceed the size limit.
    #[error("the files of module {module} are larger than 4 MiB")]
    TooLarge { module: String },
    /// A file's path leads out of the module's directory.
    #[error("module {module} has a file {path:?}, which is not a plain relative path")]
    BadPath { module: String, path: String },
}

/// A provisioning script that is being assembled. It starts with the paths and the shell functions
/// of `prelude.sh`.
#[derive(Debug, Clone)]
pub(crate) struct ScriptBuilder {
    text: String,
}

impl ScriptBuilder {
    pub fn new(layout: &InstallPaths) -> Self {
        let text = format!(
            "root={}\nlibrary={}\nhome={}\ncommand={}\nsudo_command={}\nbinary={}\nlog={}\n{}",
            quote(layout.root()),
            quote(&layout.install_directory()),
            quote(&layout.home()),
            quote(&layout.command_symlink()),
            quote(&layout.sudo_command_symlink()),
            quote(&layout.active_binary()),
            quote(&layout.provisioning_log()),
            include_str!("prelude.sh")
        );
        Self { text }
    }

    /// Appends shell code. The caller must quote all data in it.
    pub fn add(&mut self, text: &str) {
        self.text.push_str(text);
        self.text.push('\n');
    }

    /// Appends a command that writes a file, unless the file already has this content.
    pub fn add_write_file(&mut self, path: &str, mode: u32, content: &str) {
        let path = quote(path);
        let content = quote(content);
        self.add(&format!(
            "printf %s {content} >\"$work/text\"; write {path} {mode:o} <\"$work/text\""
        ));
    }

    /// Adds `steps` and the files of their modules. They are reported with indices from `first` on.
    /// Fails if a module's files are too large or have invalid paths.
    pub(crate) fn add_steps(
        &mut self,
        modules: &[ModuleInput],
        steps: &[ProvisionStep],
        first: usize,
    ) -> Result<(), ScriptError> {
        self.add_tools_and_files(modules, steps)?;
        let mut previous_module = None;
        for (index, step) in (first..).zip(steps) {
            let module = modules.iter().find(|module| module.name == step.module);
            if previous_module != Some(&step.module) {
                self.end_module(modules, previous_module, steps);
                self.begin_module(&step.module, module, steps);
                previous_module = Some(&step.module);
            }
            if let Some(check) = &step.check {
                self.add(&format!("printf %s {} >\"$work/{index}.check\"", quote(check)));
            }
            self.add(&format!("printf %s {} >\"$work/{index}.apply\"", quote(&step.apply)));
            let title = quote(&step.title());
            let seconds = step.timeout.as_secs().max(1);
            self.add(&format!("step {index} {title} {} {seconds}", step.stamp));
        }
        self.end_module(modules, previous_module, steps);
        Ok(())
    }

    /// Appends commands that tell the modules that a new login has succeeded, so that they keep
    /// their changes. If a module has already reverted its change, the check of one of the `steps`
    /// fails, and so does the script.
    pub(crate) fn add_login_confirmation(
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
            self.add(&format!("printf %s {} >\"$RAPTOR_TOOLS\"", quote(MODULE_SHELL_FUNCTIONS)));
        }
        Ok(())
    }

    /// Appends commands that set up a module's directory and run its check. If the check succeeds,
    /// the script skips the module's steps.
    fn begin_module(&mut self, name: &str, module: Option<&ModuleInput>, steps: &[ProvisionStep]) {
        let directory = format!("\"$work\"/modules/{}", quote(name));
        self.add(&format!("RAPTOR_MODULE={directory}; export RAPTOR_MODULE; mkdir -p {directory}"));
        let Some(module) = module else { return };
        let Some(text) = &module.check else { return };

        let text = with_environment(module, &format!(". \"$RAPTOR_TOOLS\"\n{text}"));
        self.add(&format!("printf %s {} >\"$work/module\"", quote(&text)));
        self.add(&format!("module {} {}", quote(name), module_fingerprint(module, steps)));
    }

    /// Appends the command that records the module `name` as installed, if that module has a check.
    fn end_module(
        &mut self,
        modules: &[ModuleInput],
        name: Option<&String>,
        steps: &[ProvisionStep],
    ) {
        let module = modules.iter().find(|module| Some(&module.name) == name);
        if let Some(module) = module.filter(|module| module.check.is_some()) {
            let stamp = module_fingerprint(module, steps);
            self.add(&format!("module_done {} {stamp}", quote(&module.name)));
        }
    }

    fn add_files(&mut self, module: &ModuleInput) -> Result<(), ScriptError> {
        let size: usize = module.files.iter().map(|(_, bytes)| bytes.len()).sum();
        if size > FILES_BYTES_MAX {
            return Err(ScriptError::TooLarge { module: module.name.clone() });
        }

        for (path, bytes) in &module.files {
            let is_plain = !path.is_empty()
                && !path.contains('\0')
                && path.split('/').all(|part| !matches!(part, "" | "." | ".."));
            if !is_plain {
                return Err(ScriptError::BadPath {
                    module: module.name.clone(),
                    path: path.clone(),
                });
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

    /// Appends commands that write all changes so far to disk, so that they survive a power cut.
    pub(super) fn add_flush(&mut self) {
        self.add(super::install::FLUSH_SHELL_FUNCTION);
        self.add("title 'writing to disk'\nmust flush \"$library\"");
    }

    /// Returns the script. Its last line reports that the output is complete.
    pub fn finish(mut self) -> String {
        self.add("say end");
        self.text
    }
}

/// What a provisioning script has reported on its standard output.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ScriptReport {
    /// The title of the last step that began. Empty if none did.
    pub current: String,
    /// The indices of the steps whose `apply` script was started.
    pub applied: Vec<usize>,
    /// The reported keys and values, such as `init` or `note`. A key can occur several times.
    pub values: Vec<(String, String)>,
    /// The exit status of the command that failed, if one did.
    pub failed: Option<i32>,
    /// The last lines of output of the command that failed.
    pub last_lines: Vec<String>,
    /// Whether another run holds the provisioning lock on the machine.
    pub busy: bool,
    /// Whether the script has reached its last line.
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

/// Returns the progress message in a line of a script's output: the title of a step that begins, or
/// what the script waits for.
pub(crate) fn progress_title(line: &str) -> Option<&str> {
    let line = line.strip_prefix(LINE_PREFIX)?;
    line.strip_prefix("begin ").or_else(|| line.strip_prefix("waiting "))
}

/// Parses the output of a provisioning script. Lines without the prefix `@raptor` are ignored.
pub(crate) fn parse(stdout: &[u8]) -> ScriptReport {
    let mut report = ScriptReport::default();
    for line in String::from_utf8_lossy(stdout).lines() {
        let Some(line) = line.strip_prefix(LINE_PREFIX) else { continue };
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "begin" => rest.clone_into(&mut report.current),
            "applying" => {
                if let Ok(index) = rest.parse() {
                    report.applied.push(index);
                }
            }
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
        "root={}; library={}; home={}; command={}; binary={}\nPATH=$PATH:/usr/sbin:/sbin\n\
         export RAPTOR_ROOT=\"$root\" RAPTOR_STATE=\"$home/steps\"\n\
         RAPTOR_TOOLS=$(mktemp) && export RAPTOR_TOOLS && trap 'rm -f \"$RAPTOR_TOOLS\"' EXIT\n\
         printf %s {} >\"$RAPTOR_TOOLS\"\n",
        quote(layout.root()),
        quote(&layout.install_directory()),
        quote(&layout.home()),
        quote(&layout.command_symlink()),
        quote(&layout.active_binary()),
        quote(MODULE_SHELL_FUNCTIONS),
    );
    for (index, action) in actions.iter().enumerate() {
        let action = quote(&action.script);
        // Writing to a string cannot fail.
        let _written = writeln!(
            text,
            "export library home command binary\n\
             sh -eu -c {action} >/dev/null 2>&1 </dev/null && printf '@raptor applying {index}\\n'"
        );
    }
    text.push_str("printf '@raptor end\\n'\n");
    text
}

/// The shell functions that the scripts of modules can call.
pub(crate) const MODULE_SHELL_FUNCTIONS: &str = include_str!("tools.sh");

/// A step of a module, converted into complete scripts for one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProvisionStep {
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
    /// Returns `module/name`, which identifies the step in messages and in the records on the
    /// machine.
    pub fn title(&self) -> String {
        format!("{}/{}", self.module, self.name)
    }
}

/// Returns the steps of `modules` that apply to this machine, in order. Fails if a step has
/// packages, but none for this machine's package manager.
pub(crate) fn applicable_steps(
    modules: &[ModuleInput],
    probe: &HostFacts,
) -> Result<Vec<ProvisionStep>, UnsupportedHostError> {
    let tags = probe.when_tags();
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
                check: check_script(module, spec, manager),
                apply: apply_script(module, spec, manager),
                undo: undo_step_script(module, spec),
                timeout: spec.timeout,
                stamp: String::new(),
            };
            step.stamp = stamp(module, &step);
            steps.push(step);
        }
    }
    Ok(steps)
}

/// The reason why a module cannot be applied to a machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedHostError {
    /// A step lists packages only for the package managers in `known`, and the machine's `system`
    /// has none of those.
    #[error("{step} has no packages for {system}, only for {}", known.join(", "))]
    NoPackages {
        /// The step as `module/name`.
        step: String,
        system: String,
        known: Vec<String>,
    },
}

/// Returns a hash over a module's check and all its `steps` for this machine.
pub(crate) fn module_fingerprint(module: &ModuleInput, steps: &[ProvisionStep]) -> String {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 module");
    for part in steps.iter().filter(|step| step.module == module.name).map(|step| &step.stamp) {
        hash.update(part);
    }
    hash.update(module.check.as_deref().unwrap_or_default());
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

/// Returns a hash over everything that affects a step. Each part is preceded by its length, so that
/// different steps never produce the same input.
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

/// Returns the shell code that exports a module's variables. Every script of the module starts with
/// it.
fn environment(module: &ModuleInput) -> String {
    let mut text = String::new();
    for (name, value) in &module.variables {
        // Writing to a string cannot fail.
        let _written = writeln!(text, "export {name}={}", quote(value));
    }
    text
}

fn with_environment(module: &ModuleInput, text: &str) -> String {
    environment(module) + text
}

/// Returns the script that succeeds if a step is done, or `None` if there is nothing to check.
fn check_script(module: &ModuleInput, step: &StepSpec, manager: &str) -> Option<String> {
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
        let _written = writeln!(text, "file_there {} || exit 1", file_arguments(file));
    }
    text.push_str(step.check.as_deref().unwrap_or_default());
    Some(with_environment(module, &text))
}

/// Returns the script that installs a step's packages and files, and then runs its own `apply`
/// script.
fn apply_script(module: &ModuleInput, step: &StepSpec, manager: &str) -> String {
    let mut text = ". \"$RAPTOR_TOOLS\"\n".to_owned();
    if let Some(packages) = step.packages.get(manager).filter(|packages| !packages.is_empty()) {
        let (manager, packages) = (quote(manager), quote_all(packages));
        let _written = writeln!(
            text,
            "packages_there {manager} {packages} || packages_add {manager} {packages}"
        );
    }
    for file in &step.files {
        let _written = writeln!(text, "file_put {}", file_arguments(file));
    }
    text.push_str(step.apply.as_deref().unwrap_or_default());
    with_environment(module, &text)
}

/// Returns the script that restores a step's files and runs its own `undo` script, or `None` if it
/// has neither.
fn undo_step_script(module: &ModuleInput, step: &StepSpec) -> Option<String> {
    if step.undo.is_none() && step.files.is_empty() {
        return None;
    }

    let mut text = ". \"$RAPTOR_TOOLS\"\n".to_owned();
    for file in step.files.iter().rev() {
        let _written = writeln!(text, "file_back {}", quote(&file.path));
    }
    text.push_str(step.undo.as_deref().unwrap_or_default());
    Some(with_environment(module, &text))
}

fn file_arguments(file: &FileSpec) -> String {
    let mode = format!("{:o}", file.mode);
    let owner = file.owner.as_deref().unwrap_or_default();
    quote_all(&[file.source.as_str(), file.path.as_str(), mode.as_str(), owner])
}
