//! Provisions a machine: checks it, applies the modules of its server type, and installs the agent
//! as a service.
//!
//! This file defines the input ([`ProvisionSpec`]), the result and the errors. [`ProvisionRun`]
//! performs the whole sequence on a [`Host`]. The other modules do no I/O, except [`repair`]:
//! `probe` decides whether a machine can be used, [`service`] and [`install`] generate shell code,
//! and `script` combines that code into one script for each SSH session.

pub mod install;
pub(crate) mod probe;
pub mod repair;
pub(crate) mod runner;
pub(crate) mod script;
pub mod service;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raptor_model::{ClusterId, Genesis, Name, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::binary::STATIC_BUILD_HINT;
use crate::provision::probe::{HostProblem, ProbeError};
use crate::provision::script::{ScriptError, UnsupportedHostError};
use crate::ssh::{Host, HostError, InstallPaths, SshCause};

pub use install::{Leftover, Rollback};
pub use probe::Requirements;
pub use runner::ProvisionRun;
pub use service::NOT_INSTALLED_MESSAGE;

/// How long a newly started agent may take to respond, unless the caller has a reason to choose
/// otherwise.
pub const HEALTH_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// A raptor binary on this host that can be uploaded to machines. The default value stands for a
/// binary that has not been chosen yet.
#[derive(Debug, Clone, Default)]
pub struct RaptorBinary {
    /// The path of the binary on this host.
    pub path: PathBuf,
    /// The SHA-256 of the binary in hexadecimal.
    pub sha256: String,
    /// The version of raptor, such as `0.1.0`.
    pub version: String,
}

/// What to check and to install on one machine.
#[derive(Debug, Clone)]
pub struct ProvisionSpec {
    /// Where raptor's files go on the machine.
    pub layout: InstallPaths,
    /// The conditions that the machine must meet before anything is installed.
    pub requirements: Requirements,
    /// Whether the login user is root. The upload can then start before the probe has finished.
    pub is_root: bool,
    /// Whether the machine was just created and the login user is root. The binary can then be
    /// uploaded before the machine has been checked, because there is nothing to overwrite.
    pub is_new: bool,
    /// The modules of the server type in the order in which they are applied. Empty to apply none.
    pub modules: Vec<ModuleInput>,
    /// The agent to install, or `None` if the machine does not join a cluster.
    pub join: Option<AgentSpec>,
}

impl ProvisionSpec {
    /// Replaces the binary with one that is known to fit the machine, and drops the architecture
    /// check.
    pub(crate) fn with_binary(mut self, binary: RaptorBinary) -> Self {
        self.requirements.architecture = None;
        if let Some(join) = &mut self.join {
            join.binary = binary;
        }
        self
    }
}

/// How to install and initialise the agent on a machine.
#[derive(Debug, Clone)]
pub struct AgentSpec {
    /// The raptor binary to upload.
    pub binary: RaptorBinary,
    /// The JSON input of `raptor agent init`. Without `name`, the machine is named after its
    /// hostname. Provisioning adds `found` for the machine that bootstraps the cluster.
    pub init: Map<String, Value>,
    /// How long the started agent may take to respond before provisioning fails.
    pub health_timeout: Duration,
}

/// The output of `raptor agent init` on a remote machine, which may run another version of raptor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteAgentInitResponse {
    /// The machine's public key, which identifies it as a member.
    pub node_id: NodeId,
    /// The id of the cluster that the machine belongs to, or `None` if it has none yet.
    #[serde(default)]
    pub cluster_id: Option<ClusterId>,
    /// The founding record of the cluster that the machine belongs to, or `None` if it has no
    /// cluster yet.
    #[serde(default)]
    pub genesis: Option<Genesis>,
    /// The UDP addresses of the machine's agent. Empty if its port is not known yet.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The machine's signature over the challenge in the input, or `None` if it did not sign one.
    #[serde(default)]
    pub proof: Option<String>,
    /// Fields that this version does not use.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The result of provisioning a machine successfully.
#[derive(Debug, Clone)]
pub struct Provisioned {
    /// Warnings for the user, for example about the machine's clock.
    pub notes: Vec<String>,
    /// The name that was requested for the machine, or else the one derived from its hostname.
    pub name: Name,
    /// A summary of the changes for the user, such as `restarted its agent` or `unchanged`.
    pub changes: String,
}

/// A provisioning module with its scripts loaded, its variables resolved and its templates
/// rendered.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ModuleInput {
    /// The name by which server types refer to the module.
    pub name: String,
    /// The version in the module's manifest, or `0` if it has none.
    pub version: String,
    /// A script that succeeds if the whole module is installed. The steps of an unchanged module
    /// are then skipped.
    pub check: Option<String>,
    /// Whether the module could lock the operator out, so that a new SSH login must succeed after
    /// its steps.
    pub reconnect: bool,
    /// The environment variables of the module's scripts, as names and values. Values contain no
    /// NUL bytes.
    pub variables: Vec<(String, String)>,
    /// The module's steps, in the order in which they run.
    pub steps: Vec<StepSpec>,
    /// The files that the module's scripts find in `$RAPTOR_MODULE`, as relative paths and
    /// contents.
    pub files: Vec<(String, Vec<u8>)>,
}

/// One step of a module. Packages are installed first, then files, then `apply` runs. Scripts are
/// POSIX shell and run with `sh -eu` as root.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StepSpec {
    /// The name of the step within its module. Messages show it as `module/name`.
    pub name: String,
    /// A script that succeeds if the step is already done.
    pub check: Option<String>,
    /// The packages to install, keyed by package manager, such as `apt-get`.
    pub packages: BTreeMap<String, Vec<String>>,
    /// The files to copy from the module to the machine.
    pub files: Vec<FileSpec>,
    /// The script that performs the step.
    pub apply: Option<String>,
    /// The script that undoes the step if provisioning is rolled back.
    pub undo: Option<String>,
    /// How long each script of the step may run.
    pub timeout: Duration,
    /// The kinds of machine that need the step: an `ID` or `ID_LIKE` of os-release, an init system,
    /// a package manager or an architecture. One match is enough. An empty list means all machines.
    pub when: Vec<String>,
}

/// A file that a module's step installs on the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// The path of the file within the module's directory.
    pub source: String,
    /// The absolute path of the file on the machine.
    pub path: String,
    /// The permission bits, such as `0o644`.
    pub mode: u32,
    /// The owner as `USER` or `USER:GROUP`, or `None` to set no owner.
    pub owner: Option<String>,
}

/// The failure of one step while provisioning a machine.
#[derive(Debug, thiserror::Error)]
#[error("{machine}: {step} failed")]
pub struct ProvisionError {
    /// The machine's name, as the user typed it.
    pub machine: String,
    /// The failed step: `connecting`, `headless/hosts`, `install`, ...
    pub step: String,
    /// The exit status of the command that failed, or `None` if the failure has another cause.
    pub exit_status: Option<i32>,
    /// The last lines of output of the command that failed.
    pub last_lines: Vec<String>,
    /// The path of the provisioning log on the machine, or `None` if there is no log to look at.
    pub log_path: Option<String>,
    /// What went wrong in the step.
    #[source]
    pub cause: ProvisionCause,
}

/// The reason why a provisioning step failed.
#[derive(Debug, thiserror::Error)]
pub enum ProvisionCause {
    /// A script or an upload could not be carried out over the connection.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The login user cannot run commands, or cannot run them as root.
    #[error(transparent)]
    Login(SshCause),
    /// The output of the probe script could not be parsed.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// The machine does not meet the requirements, for these reasons.
    #[error("{}", join_problems(.0))]
    UnmetRequirements(Vec<HostProblem>),
    /// A module does not support the machine's operating system.
    #[error(transparent)]
    UnsupportedHost(#[from] UnsupportedHostError),
    /// The files of a module cannot be included in a script.
    #[error(transparent)]
    Script(#[from] ScriptError),
    /// A command exited with this non-zero status.
    #[error("it exited with status {0}")]
    Status(i32),
    /// The uploaded raptor binary needs shared libraries that the machine lacks.
    #[error("this raptor binary is dynamically linked, and the machine lacks its libraries")]
    MissingLibraries,
    /// The agent printed an error instead of starting.
    #[error("the agent failed to start: {message}")]
    AgentFault {
        /// The last error in the agent's log.
        message: String,
    },
    /// A script of a step ran longer than its timeout.
    #[error(
        "it did not finish within its time limit (the step's timeout_s, or provision.step_timeout_ms)"
    )]
    TimedOut,
    /// Another provisioning run holds the lock on the machine.
    #[error("another raptor command is changing this machine; wait until it has finished")]
    Busy,
    /// The script exited with this status before it had reported its end.
    #[error("the script on the machine exited early, with status {0}")]
    ExitedEarly(i32),
    /// The output of `raptor agent init` is not a valid [`RemoteAgentInitResponse`].
    #[error("unexpected response from the agent: {output:?}")]
    BadReply {
        /// The start of the output.
        output: String,
    },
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

    /// Returns the machine's architecture if the failure is that the raptor binary was built for a
    /// different one.
    pub(crate) fn mismatched_architecture(&self) -> Option<&str> {
        let ProvisionCause::UnmetRequirements(problems) = &self.cause else { return None };
        problems.iter().find_map(|problem| match problem {
            HostProblem::UnsupportedArchitecture { found, .. } => Some(found.as_str()),
            _ => None,
        })
    }

    /// Returns advice for the user on how to fix the failure.
    pub fn hint(&self) -> String {
        match &self.cause {
            ProvisionCause::Host(error) => error.hint(),
            ProvisionCause::Login(cause) => cause.hint(&self.machine),
            ProvisionCause::UnmetRequirements(problems) => {
                let hints: Vec<&str> = problems.iter().map(HostProblem::hint).collect();
                hints.join("; ")
            }
            ProvisionCause::UnsupportedHost(_) => {
                "remove the module from the server type, or add packages for this system to the module"
                    .to_owned()
            }
            ProvisionCause::MissingLibraries => format!("{STATIC_BUILD_HINT}; then try again"),
            ProvisionCause::Busy => "wait until the other command finishes, then try again".to_owned(),
            _ => match &self.log_path {
                Some(path) => format!("see {path} on {}, then try again", self.machine),
                None => "try again".to_owned(),
            },
        }
    }
}

fn join_problems(problems: &[HostProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// The exit status of an agent that must not be restarted, because another agent is running or the
/// machine was evicted. This is `EX_CONFIG` of sysexits.h.
pub const EXIT_NO_RESTART: i32 = 78;

#[cfg(test)]
mod tests;
