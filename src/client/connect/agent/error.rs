//! Explains why no agent could be reached.

use std::fmt;

use raptor_api::error::format_error_chain;
use raptor_machines::executor::TunnelError;
use raptor_machines::provision::NOT_INSTALLED_MESSAGE;
use raptor_machines::ssh::{HostError, InstallPaths, SshCause};
use raptor_model::Name;

use crate::connect::agent::{CLONED_MACHINE_HINT, WrongAgent};
use crate::connect::endpoint::Endpoint;
use crate::error::CommandError;

impl From<WrongAgent> for FailureCause {
    fn from(error: WrongAgent) -> Self {
        error.to_string().into()
    }
}

/// The reason why a command has no agent to talk to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectError {
    /// No cluster with this name is known, or no cluster at all if there is no name.
    NoCluster(Option<Name>),
    /// This machine is a member of the cluster, but its agent is not running.
    AgentNotRunning(Name),
    /// This machine was a member of the cluster, which has evicted it.
    Evicted(Name),
    /// This machine has the key of a member that runs elsewhere.
    Copied(Name),
    /// The connection attempt failed for every known endpoint.
    AllUnreachable(Vec<FailedAttempt>),
}

/// A failed attempt to connect to an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempt {
    /// The endpoint that was tried.
    pub endpoint: Endpoint,
    /// The reason why the attempt failed.
    pub cause: FailureCause,
}

/// The reason why an agent could not be reached at an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureCause {
    /// The error message for the user, which does not name the endpoint.
    pub message: String,
    /// Advice on how to fix the failure, if there is any.
    pub hint: Option<String>,
    /// Whether the SSH login worked, but `sudo` needs a password.
    pub needs_sudo_password: bool,
    /// The problem with the machine's SSH server, if that caused the failure.
    pub sshd_fault: Option<SshdFault>,
}

/// A reason for a failed login that the machine's agent can help to correct.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshdFault {
    /// The machine refused the TCP connection to its SSH port.
    NotListening,
    /// The SSH server's host key differs from the recorded keys.
    HostKeyChanged,
}

impl fmt::Display for FailureCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl From<String> for FailureCause {
    fn from(why: String) -> Self {
        Self { message: why, hint: None, needs_sudo_password: false, sshd_fault: None }
    }
}

impl From<HostError> for FailureCause {
    fn from(error: HostError) -> Self {
        let hint = Some(error.hint()).filter(|hint| !hint.is_empty());
        Self {
            message: format_error_chain(&error.cause),
            hint,
            needs_sudo_password: error.cause.needs_sudo_password(),
            sshd_fault: match error.cause {
                SshCause::Refused { .. } => Some(SshdFault::NotListening),
                SshCause::HostKeyChanged { .. } | SshCause::HostKeyNotRecorded => {
                    Some(SshdFault::HostKeyChanged)
                }
                _ => None,
            },
        }
    }
}

impl From<TunnelError> for FailureCause {
    fn from(error: TunnelError) -> Self {
        Self { hint: Some(TunnelError::HINT.to_owned()), ..error.to_string().into() }
    }
}

impl FailureCause {
    /// Returns the error message, followed by the hint if there is one.
    pub fn on_one_line(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{}; {hint}", self.message),
            None => self.message.clone(),
        }
    }

    /// Returns the cause for a machine on which the login works but raptor is not installed.
    pub(super) fn not_installed(endpoint: &Endpoint) -> Self {
        let hint = match endpoint {
            Endpoint::Ssh(ssh) => format!("run `raptor slave {ssh}` to install it"),
            _ => "run `raptor plan` to see what the cluster will do about the machine".to_owned(),
        };
        Self { hint: Some(hint), ..NOT_INSTALLED_MESSAGE.to_owned().into() }
    }
}

/// Returns whether root has a cluster on this machine, and the current user is not root.
pub(super) fn only_root_has_cluster() -> bool {
    let home = InstallPaths::default().home();
    !rustix::process::geteuid().is_root() && std::path::Path::new(&home).is_dir()
}

/// Builds the error that lists each endpoint with the reason why it was unreachable.
fn all_unreachable(attempts: &[FailedAttempt]) -> CommandError {
    const ELSEWHERE: &str = "run `raptor agent start` to start any stopped agents; if a member has a new address, use `raptor \
         --connect USER@ADDRESS members`";

    let text = if attempts.len() > 1 {
        "no member of the cluster is reachable"
    } else {
        "no agent is reachable"
    };
    let error = CommandError::remote(text);
    if let [
        FailedAttempt { endpoint, cause: FailureCause { message: why, hint: Some(hint), .. } },
    ] = attempts
    {
        return error.with_detail(format!("{endpoint}: {why}")).with_hint(hint);
    }

    let detail = |FailedAttempt { endpoint, cause }: &FailedAttempt| {
        format!("{endpoint}: {}", cause.on_one_line())
    };
    let error = attempts.iter().map(detail).fold(error, CommandError::with_detail);
    if attempts.iter().any(|attempt| attempt.cause.needs_sudo_password) {
        return error.with_hint(
            "run this command on a terminal to enter the password, or run `raptor slave MEMBER` to set up \
             access without a password",
        );
    }
    if attempts.len() > 1 {
        const LOST: &str =
            "if all members are lost, `raptor restore` rebuilds the cluster from a backup";
        return error.with_local_hint(format!("{ELSEWHERE}; {LOST}"));
    }
    error.with_local_hint(ELSEWHERE)
}

impl From<ConnectError> for CommandError {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::NoCluster(None) if only_root_has_cluster() => {
                Self::user("you have no cluster, but root has one on this machine").with_hint(
                    "run `sudo raptor members` to see root's cluster, or `raptor spawn` to create your own",
                )
            }
            ConnectError::NoCluster(None) => Self::user("there is no cluster yet")
                .with_hint(
                    "run `raptor slave USER@HOST` or `raptor spawn` to create a cluster, `raptor join TICKET` to \
                     join one, or `raptor --connect USER@HOST members` to connect to an existing cluster",
                ),
            ConnectError::NoCluster(Some(name)) => {
                Self::user(format!("no cluster named {name} is known here")).with_hint(format!(
                    "run `raptor context ls` to list the known clusters, or `raptor -c {name} spawn` to create it"
                ))
            }
            ConnectError::AgentNotRunning(cluster) => Self::remote(format!(
                "this machine is a member of cluster {cluster}, but its agent is not running"
            ))
            .with_local_hint("run `raptor agent start` to start it"),
            ConnectError::Evicted(cluster) => {
                Self::user(format!("cluster {cluster} has evicted this machine")).with_hint(
                    "run `raptor join` to make it a member again, or `raptor clean` to remove raptor from it",
                )
            }
            ConnectError::Copied(name) => Self::user(format!(
                "this machine is a copy of member {name}, which runs elsewhere, so the agent here has stopped"
            ))
            .with_hint(CLONED_MACHINE_HINT),
            ConnectError::AllUnreachable(attempts) => all_unreachable(&attempts),
        }
    }
}
