//! Why provisioning a machine failed.

use crate::provision::probe::{HostProblem, ProbeError};
use crate::provision::script::ScriptError;
use crate::provision::steps::UnsupportedHostError;
use crate::ssh::{Host, HostError, SshCause};

#[derive(Debug, thiserror::Error)]
#[error("{machine}: {step} failed")]
pub struct ProvisionError {
    /// The machine's name, as the user typed it.
    pub machine: String,
    /// The failed step: `connecting`, `headless/hosts`, `install`, ...
    pub step: String,
    pub exit_status: Option<i32>,
    pub last_lines: Vec<String>,
    /// The log on the machine, if there is one.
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
    /// A module cannot be sent.
    #[error(transparent)]
    Script(#[from] ScriptError),
    #[error("it ended with status {0}")]
    Status(i32),
    /// The agent printed an error instead of starting.
    #[error("the agent does not start: {message}")]
    AgentFault { message: String },
    #[error("it took too long and was stopped")]
    TimedOut,
    /// Another run of raptor has locked the machine.
    #[error("another raptor command is changing this machine; wait until it has ended")]
    Busy,
    #[error("the script on the machine ended early, with status {0}")]
    CutShort(i32),
    #[error("unexpected answer of the agent: {answer:?}")]
    BadReply {
        /// The start of the answer.
        answer: String,
    },
}

impl ProvisionError {
    pub(super) fn new(host: &dyn Host, step: &str, cause: impl Into<ProvisionCause>) -> Self {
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
