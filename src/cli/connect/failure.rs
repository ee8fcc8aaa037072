//! Why no agent was found, with a hint for each endpoint.

use std::fmt;

use raptor_api::error::chain;
use raptor_machines::executor::TunnelError;
use raptor_machines::ssh::{HostError, InstallPaths};
use raptor_model::Name;

use crate::cli::connect::agent::SEPARATE_COPY;
use crate::cli::connect::endpoint::Endpoint;
use crate::cli::error::CliError;

/// Why no agent was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectError {
    /// This home knows no cluster with that name, or no cluster at all.
    NoCluster(Option<Name>),
    /// This machine is a member of the cluster, but its agent is not running.
    AgentNotRunning(Name),
    /// This machine was a member of the cluster, which has evicted it.
    Evicted(Name),
    /// This machine has the key of a member that runs elsewhere.
    Copied(Name),
    /// All known endpoints were tried.
    AllUnreachable(Vec<FailedAttempt>),
}

/// An endpoint that could not be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempt {
    pub endpoint: Endpoint,
    /// The cause, and a hint.
    pub cause: FailureCause,
}

/// Why an endpoint could not be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureCause {
    /// The cause. The caller names the endpoint.
    pub why: String,
    /// What to do about it, if known.
    pub hint: Option<String>,
}

impl fmt::Display for FailureCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.why)
    }
}

impl From<String> for FailureCause {
    fn from(why: String) -> Self {
        Self { why, hint: None }
    }
}

impl From<HostError> for FailureCause {
    fn from(error: HostError) -> Self {
        let hint = Some(error.hint()).filter(|hint| !hint.is_empty());
        Self { why: chain(&error.cause), hint }
    }
}

impl From<TunnelError> for FailureCause {
    fn from(error: TunnelError) -> Self {
        Self { why: error.to_string(), hint: Some(TunnelError::HINT.to_owned()) }
    }
}

impl FailureCause {
    /// The cause and the hint on one line.
    pub fn on_one_line(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{}; {hint}", self.why),
            None => self.why.clone(),
        }
    }

    /// The login works, but the agent does not answer.
    pub fn of_agent(why: String, endpoint: &Endpoint) -> Self {
        /// A shell reports this if the program does not exist.
        const NO_PROGRAM: &str = "it ended with status 127";
        if !why.contains(NO_PROGRAM) {
            return Self::from(why);
        }
        let hint = match endpoint {
            Endpoint::Ssh(ssh) => format!("`raptor slave {ssh}` installs it"),
            _ => "`raptor plan` shows what the cluster will do about the machine".to_owned(),
        };
        Self { why: "raptor is not installed there".to_owned(), hint: Some(hint) }
    }
}

impl From<ConnectError> for CliError {
    fn from(none: ConnectError) -> Self {
        match none {
            ConnectError::NoCluster(None) if is_roots() => {
                Self::user("you have no cluster, but root has one on this machine").with_hint(
                    "`sudo raptor members` shows root's cluster; `raptor spawn` creates one for you",
                )
            }
            ConnectError::NoCluster(None) => Self::user("there is no cluster yet")
                .with_hint(
                    "`raptor spawn` creates one; `raptor join TICKET` joins an existing one; `raptor \
                     --connect USER@HOST members` finds yours through one of its members",
                ),
            ConnectError::NoCluster(Some(name)) => {
                Self::user(format!("no cluster named {name} is known here")).with_hint(format!(
                    "`raptor -c {name} spawn` creates it; `raptor context ls` lists the known ones"
                ))
            }
            ConnectError::AgentNotRunning(cluster) => Self::remote(format!(
                "this machine is a member of cluster {cluster}, but its agent is not running"
            ))
            .with_local_hint("`raptor agent start` starts it"),
            ConnectError::Evicted(cluster) => {
                Self::user(format!("cluster {cluster} has evicted this machine")).with_hint(
                    "`raptor join` makes it a member again; `raptor clean` removes raptor from it",
                )
            }
            ConnectError::Copied(name) => Self::user(format!(
                "this machine is a copy of member {name}, which runs elsewhere, so the agent here has stopped"
            ))
            .with_hint(SEPARATE_COPY),
            ConnectError::AllUnreachable(attempts) => all_unreachable(&attempts),
        }
    }
}

/// True if this user is not root, and root has a cluster on this machine.
fn is_roots() -> bool {
    let home = InstallPaths::default().home();
    !rustix::process::geteuid().is_root() && std::path::Path::new(&home).is_dir()
}

/// Lists each endpoint with its cause and hint.
fn all_unreachable(attempts: &[FailedAttempt]) -> CliError {
    const ELSEWHERE: &str = "`raptor agent start` starts agents that are not running; if a member has a new \
                             address, use `raptor --connect USER@ADDRESS members`";
    let text =
        if attempts.len() > 1 { "no member of the cluster answers" } else { "no agent answers" };
    let error = CliError::remote(text);
    if let [FailedAttempt { endpoint, cause: FailureCause { why, hint: Some(hint) } }] = attempts {
        return error.with_detail(format!("{endpoint}: {why}")).with_hint(hint);
    }
    let detail = |FailedAttempt { endpoint, cause }: &FailedAttempt| {
        format!("{endpoint}: {}", cause.on_one_line())
    };
    attempts.iter().map(detail).fold(error, CliError::with_detail).with_local_hint(ELSEWHERE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(endpoint: &str, cause: FailureCause) -> FailedAttempt {
        FailedAttempt { endpoint: endpoint.parse().unwrap(), cause }
    }

    #[test]
    fn unreachable_endpoints_are_listed_each_with_its_own_hint() {
        let ssh: Endpoint = "root@a".parse().unwrap();
        let bare =
            FailureCause::of_agent("it ended with status 127: raptor: not found".into(), &ssh);
        let one =
            CliError::from(ConnectError::AllUnreachable(vec![attempt("root@a", bare.clone())]));
        assert_eq!(
            one.render(false),
            "error: no agent answers\n  - root@a: raptor is not installed there\n  \
             hint: `raptor slave root@a` installs it\n"
        );
        let silent = FailureCause::from("no answer within 20 s".to_owned());
        let both = vec![attempt("root@a", bare), attempt("root@b", silent)];
        let both = CliError::from(ConnectError::AllUnreachable(both)).render(false);
        for line in [
            "error: no member of the cluster answers\n",
            "  - root@a: raptor is not installed there; `raptor slave root@a` installs it\n",
            "  - root@b: no answer within 20 s\n",
            "USER@ADDRESS members`\n",
        ] {
            assert!(both.contains(line), "{line} in {both}");
        }
    }
}
