//! Builds one shell script for everything that one session does on a machine, and parses its output. Pure.

use std::fmt::Write as _;

use crate::provision::ModuleInput;
use crate::provision::steps::{self, ProvisionStep, TOOLS, module_stamp};
use crate::ssh::InstallPaths;
use crate::ssh::quote::quote;

/// Limit for a module's files, in bytes. They are part of the script.
const FILES_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Number of output lines that are kept of a failed step.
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
    /// Starts with the helper functions and the paths.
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

    /// Adds the files and steps of all modules. Fails if a module's files are too large or have invalid
    /// paths.
    pub(crate) fn add_steps(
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
        let mut last = None;
        for (index, step) in steps.iter().enumerate() {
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

    /// Adds the module's folder and its check. If the check succeeds, the script skips the module's steps.
    fn begin_module(&mut self, name: &str, module: Option<&ModuleInput>, steps: &[ProvisionStep]) {
        let folder = format!("\"$work\"/modules/{}", quote(name));
        self.add(&format!("RAPTOR_MODULE={folder}; export RAPTOR_MODULE; mkdir -p {folder}"));
        let Some((module, text)) = module.and_then(|module| Some((module, module.check.as_ref()?)))
        else {
            return;
        };
        let text = steps::script(module, &format!(". \"$RAPTOR_TOOLS\"\n{text}"));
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

    /// Returns the script. Its last line reports that the output is complete.
    pub fn finish(mut self) -> String {
        self.add("say end");
        self.text
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScriptReport {
    /// The step that started last.
    pub current: String,
    /// Indices of the steps whose `apply` started.
    pub applied: Vec<usize>,
    /// Reported values, by key: `init`, `note`.
    pub values: Vec<(String, String)>,
    /// The exit status of the failed command.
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
pub(crate) fn undo_script(layout: &InstallPaths, actions: &[(String, String)]) -> String {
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
    for (index, (_, action)) in actions.iter().enumerate() {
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
