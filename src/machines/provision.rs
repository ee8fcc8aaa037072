//! Provisions machines. This file has the input, the result and the errors.
//!
//! `probe` decides whether a machine can be used. `steps`, `service` and `install` are pure and produce shell
//! text, which `script` combines for one session. `runner` runs the whole sequence on a `Host`.

pub mod install;
pub mod probe;
pub mod repair;
pub mod runner;
pub mod script;
pub mod service;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raptor_model::{ClusterId, Genesis, Name, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::provision::probe::{HostProblem, ProbeError};
use crate::provision::script::{ScriptError, UnsupportedHostError};
use crate::ssh::{Host, HostError, InstallPaths, SshCause};

pub use install::{Leftover, Rollback};
pub use probe::Requirements;
pub use runner::ProvisionRun;
pub use service::NOT_INSTALLED;

pub const HEALTH_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// The default stands for a program that is not chosen yet.
#[derive(Debug, Clone, Default)]
pub struct RaptorBinary {
    pub path: PathBuf,
    /// Its SHA-256 in hexadecimal.
    pub sha256: String,
    pub version: String,
}

#[derive(Debug, Clone)]
pub struct ProvisionSpec {
    pub layout: InstallPaths,
    pub requirements: Requirements,
    /// True if the login is root. The upload can then start before the probe.
    pub is_root: bool,
    /// True if the machine was just created and the login is root. There is then nothing to overwrite.
    pub is_new: bool,
    /// The server type's modules; empty if none are installed.
    pub modules: Vec<ModuleInput>,
    /// The agent to install; `None` if the machine does not join.
    pub join: Option<AgentSpec>,
}

impl ProvisionSpec {
    /// The same with a `program` that is known to fit the machine.
    pub(crate) fn with_program(mut self, program: RaptorBinary) -> Self {
        self.requirements.architecture = None;
        if let Some(join) = &mut self.join {
            join.program = program;
        }
        self
    }
}

#[derive(Debug, Clone)]
pub struct AgentSpec {
    pub program: RaptorBinary,
    /// The input of `agent init`. Without `name` the machine keeps its own; `found` is added
    /// for the machine that bootstraps the cluster.
    pub init: Map<String, Value>,
    pub health_timeout: Duration,
}

/// The answer of `agent init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitResponse {
    pub node_id: NodeId,
    #[serde(default)]
    pub cluster_id: Option<ClusterId>,
    #[serde(default)]
    pub genesis: Option<Genesis>,
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// Its signature over the challenge in the input.
    #[serde(default)]
    pub proof: Option<String>,
    /// Unknown fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Debug, Clone)]
pub struct Provisioned {
    pub notes: Vec<String>,
    pub name: Name,
    /// What has changed, in words for a machine that had raptor before.
    pub changes: String,
}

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
    pub packages: BTreeMap<String, Vec<String>>,
    pub files: Vec<FileSpec>,
    pub apply: Option<String>,
    /// The script that undoes the step if a later one fails.
    pub undo: Option<String>,
    pub timeout: Duration,
    /// The machines that need the step, by os-release `ID` or `ID_LIKE`, init system, package manager or
    /// architecture. One match is enough; empty means all.
    pub when: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// Its path in the module's folder.
    pub source: String,
    /// Its absolute path on the machine.
    pub path: String,
    pub mode: u32,
    /// `USER` or `USER:GROUP`.
    pub owner: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("{machine}: {step} failed")]
pub struct ProvisionError {
    /// The machine's name, as the user typed it.
    pub machine: String,
    /// The failed step: `connecting`, `headless/hosts`, `install`, ...
    pub step: String,
    pub exit_status: Option<i32>,
    pub last_lines: Vec<String>,
    pub log_path: Option<String>,
    #[source]
    pub cause: ProvisionCause,
}

#[derive(Debug, thiserror::Error)]
pub enum ProvisionCause {
    #[error(transparent)]
    Host(#[from] HostError),
    /// The login cannot run programs, or not as root.
    #[error(transparent)]
    Login(SshCause),
    #[error(transparent)]
    Probe(#[from] ProbeError),
    #[error("{}", listed(.0))]
    Unfit(Vec<HostProblem>),
    #[error(transparent)]
    Steps(#[from] UnsupportedHostError),
    #[error(transparent)]
    Script(#[from] ScriptError),
    #[error("it ended with status {0}")]
    Status(i32),
    /// The agent printed an error instead of starting.
    #[error("the agent does not start: {message}")]
    AgentFault { message: String },
    #[error(
        "it did not finish within its time limit (the step's timeout_s, or provision.step_timeout_ms)"
    )]
    TimedOut,
    #[error("another raptor command is changing this machine; wait until it has ended")]
    Busy,
    #[error("the script on the machine ended early, with status {0}")]
    CutShort(i32),
    #[error("unexpected answer of the agent: {answer:?}")]
    BadReply { answer: String },
}

impl ProvisionError {
    fn new(host: &dyn Host, step: &str, cause: impl Into<ProvisionCause>) -> Self {
        Self {
            machine: host.name().to_owned(),
            step: step.to_owned(),
            exit_status: None,
            last_lines: Vec::new(),
            log_path: None,
            cause: cause.into(),
        }
    }

    /// The machine's architecture, if raptor's program is for another one.
    pub(crate) fn other_architecture(&self) -> Option<&str> {
        let ProvisionCause::Unfit(problems) = &self.cause else { return None };
        problems.iter().find_map(|problem| match problem {
            HostProblem::UnsupportedArchitecture { found, .. } => Some(found.as_str()),
            _ => None,
        })
    }

    pub fn hint(&self) -> String {
        match &self.cause {
            ProvisionCause::Host(error) => error.hint(),
            ProvisionCause::Login(cause) => cause.hint(&self.machine),
            ProvisionCause::Unfit(problems) => {
                let hints: Vec<&str> = problems.iter().map(HostProblem::hint).collect();
                hints.join("; ")
            }
            ProvisionCause::Steps(_) => {
                "remove the module from the server type, or add this system's packages to it"
                    .to_owned()
            }
            ProvisionCause::Busy => "wait until it ends and try again".to_owned(),
            _ => match &self.log_path {
                Some(path) => format!("see {path} on {}, then try again", self.machine),
                None => "try again".to_owned(),
            },
        }
    }
}

fn listed(problems: &[HostProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests;
