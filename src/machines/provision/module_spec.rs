//! The modules of a server type, as input for provisioning.

use std::collections::BTreeMap;
use std::time::Duration;

/// A provisioning module.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ModuleInput {
    pub name: String,
    pub version: String,
    /// Succeeds if the whole module is installed. An unchanged module is then skipped.
    pub check: Option<String>,
    /// True if a new SSH connection must succeed after one of its steps ran.
    pub reconnect: bool,
    /// The environment of its scripts: valid names, values without NUL.
    pub variables: Vec<(String, String)>,
    /// Its steps, in order.
    pub steps: Vec<StepSpec>,
    /// Additional files for its scripts, in `$RAPTOR_MODULE`: relative path and content.
    pub files: Vec<(String, Vec<u8>)>,
}

/// One step of a module. Packages are installed first, then files, then `apply` runs. Scripts are POSIX shell
/// and run with `sh -eu` as root.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StepSpec {
    pub name: String,
    /// Succeeds if the step is already done.
    pub check: Option<String>,
    /// Packages to install, by package manager.
    pub packages: BTreeMap<String, Vec<String>>,
    /// Files to install.
    pub files: Vec<FileSpec>,
    /// The script that does the step.
    pub apply: Option<String>,
    /// The script that undoes the step if a later one fails.
    pub undo: Option<String>,
    /// Time limit for each script.
    pub timeout: Duration,
    /// The machines that need the step, by os-release `ID` or `ID_LIKE`, init system, package manager or
    /// architecture. One match is enough; empty means all.
    pub when: Vec<String>,
}

/// A file to install.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// Its path in the module's folder.
    pub source: String,
    /// Its absolute path on the machine.
    pub path: String,
    /// Its permissions.
    pub mode: u32,
    /// `USER` or `USER:GROUP`.
    pub owner: Option<String>,
}
