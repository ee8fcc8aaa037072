//! Where an agent can be reached, as in `--connect` and `contexts.json`, and the login to such a member over
//! SSH.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use raptor_machines::config::Home;
use raptor_machines::executor::{SshTunnel, spawned_key_file};
use raptor_machines::ssh::{Host, HostError, OpenSshHost, SshCause, SshTarget};
use raptor_model::{JumpHosts, RequestId, SshDestination, SshDestinationError};
use serde::{Deserialize, Serialize};

use crate::configuration;
use crate::connect::agent::FailureCause;
use crate::connect::contexts::Context;
use crate::connect::endpoint_cache;
use crate::error::CommandError;
use crate::session::Session;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Endpoint {
    Unix(PathBuf),
    Ssh(SshEndpoint),
    /// A machine that a driver created. Its host key is stored under the machine request, because the
    /// address may have belonged to another machine before.
    Spawned {
        request_id: RequestId,
        destination: SshDestination,
    },
}

/// How to log in to a machine, where the user's own configuration does not say it: `[USER@]HOST[:PORT]
/// [--via HOST] [-i KEY]`, as for `raptor slave`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshEndpoint {
    pub destination: SshDestination,
    pub via: Option<JumpHosts>,
    pub identity_file: Option<PathBuf>,
}

/// Prefix of the machine request and the address of a machine that a driver created.
const SPAWNED: &str = "spawned:";

/// Separates the address from the jump hosts. An address has no spaces.
const VIA: &str = " --via ";

/// Separates the path of the key. The path comes last, because it may have spaces.
const IDENTITY: &str = " -i ";

impl FromStr for Endpoint {
    type Err = SshDestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(path) = text.strip_prefix("unix:") {
            return Ok(Self::Unix(PathBuf::from(path)));
        }
        let spawned = text.strip_prefix(SPAWNED).and_then(|rest| rest.split_once(':'));
        let spawned = spawned.and_then(|(request_id, rest)| Some((request_id.parse().ok()?, rest)));
        match spawned {
            Some((request_id, destination)) => {
                Ok(Self::Spawned { request_id, destination: destination.parse()? })
            }
            None => text.parse().map(Self::Ssh),
        }
    }
}

impl Endpoint {
    /// None for a socket on this computer.
    pub fn host(&self) -> Option<&str> {
        match self {
            Self::Unix(_) => None,
            Self::Ssh(SshEndpoint { destination, .. }) | Self::Spawned { destination, .. } => {
                Some(&destination.host)
            }
        }
    }

    /// The same endpoint with paths that are valid in every folder, because it may be stored.
    pub fn with_absolute_paths(self) -> io::Result<Self> {
        Ok(match self {
            Self::Unix(path) => Self::Unix(std::path::absolute(path)?),
            Self::Ssh(SshEndpoint { destination, via, identity_file: Some(path) })
                // `ssh` itself replaces it.
                if !path.starts_with("~") =>
            {
                let identity_file = Some(std::path::absolute(path)?);
                Self::Ssh(SshEndpoint { destination, via, identity_file })
            }
            other => other,
        })
    }
}

impl FromStr for SshEndpoint {
    type Err = SshDestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (rest, identity_file) = match text.split_once(IDENTITY) {
            Some((rest, path)) => (rest, Some(PathBuf::from(path))),
            None => (text, None),
        };
        let (destination, via) = match rest.split_once(VIA) {
            Some((destination, via)) => (destination, Some(via.parse()?)),
            None => (rest, None),
        };
        Ok(Self { destination: destination.parse()?, via, identity_file })
    }
}

impl fmt::Display for SshEndpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.destination.fmt(formatter)?;
        if let Some(via) = &self.via {
            write!(formatter, "{VIA}{via}")?;
        }
        if let Some(path) = &self.identity_file {
            write!(formatter, "{IDENTITY}{}", path.display())?;
        }
        Ok(())
    }
}

impl From<SshDestination> for SshEndpoint {
    fn from(destination: SshDestination) -> Self {
        Self { destination, via: None, identity_file: None }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(formatter, "unix:{}", path.display()),
            Self::Ssh(way) => way.fmt(formatter),
            Self::Spawned { request_id, destination } => {
                write!(formatter, "{SPAWNED}{request_id}:{destination}")
            }
        }
    }
}

impl TryFrom<String> for Endpoint {
    type Error = SshDestinationError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        endpoint.to_string()
    }
}

/// Logs in to a machine. Returns the host, and whether root commands need sudo there.
pub(crate) async fn open_host(
    session: &Session,
    ssh: &SshEndpoint,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    log_in(session, target(session, ssh), None).await
}

fn target(session: &Session, ssh: &SshEndpoint) -> SshTarget {
    let mut target = SshTarget::new(ssh.destination.clone(), session.known_hosts());
    target.via = ssh.via.as_ref().map(|via| via.hosts().to_vec()).unwrap_or_default();
    target.identity_file.clone_from(&ssh.identity_file);
    target
}

fn with_settings(session: &Session, target: SshTarget) -> Result<SshTarget, CommandError> {
    let loaded = configuration::loaded(session, None)?;
    Ok(SshTarget { sudo: session.sudo.clone(), ..loaded.config.ssh.apply_to(target) })
}

async fn log_in(
    session: &Session,
    target: SshTarget,
    members: Option<&Context>,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    let mut target = with_settings(session, target).map_err(|error| error.render(false))?;
    let sudo = !target.destination.is_root();
    let mut host = OpenSshHost::connect(target.clone()).await;
    // The address may belong to another member in the meantime. Then its key is known, too.
    let is_another = |error: &HostError| {
        matches!(error.cause, SshCause::HostKeyChanged { .. } | SshCause::HostKeyNotRecorded)
    };
    if host.as_ref().is_err_and(is_another)
        && let Some(keys) =
            members.and_then(|context| endpoint_cache::member_keys(session, context))
    {
        target.host_key_alias = Some(keys.name);
        target.host_keys = keys.keys;
        host = OpenSshHost::connect(target).await.or(host);
    }
    Ok((Arc::new(host?), sudo))
}

/// Logs in and opens a tunnel to the agent. If the machine shows the host key of one of the `members`, it is
/// that member, whichever key its address had before.
pub(crate) async fn open_tunnel(
    session: &Session,
    ssh: &SshEndpoint,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let (host, sudo) = log_in(session, target(session, ssh), members).await?;
    Ok(SshTunnel::open(host, sudo).await?)
}

/// Like [`open_tunnel`], for a machine that a driver created for the machine request `request_id`.
pub(crate) async fn open_spawned(
    session: &Session,
    request_id: RequestId,
    destination: &SshDestination,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let target = spawned_target(session, request_id, destination);
    let (host, sudo) = log_in(session, target, members).await?;
    Ok(SshTunnel::open(host, sudo).await?)
}

fn spawned_target(session: &Session, id: RequestId, destination: &SshDestination) -> SshTarget {
    let mut target = SshTarget::new(destination.clone(), session.known_hosts());
    target.host_key_alias = Some(id.to_string());
    target.identity_file = Some(spawned_key_file(&Home::new(&session.home)));
    target
}

/// Logs in to this machine and no other member. It must show one of the `recorded` host keys, if any.
pub(crate) async fn open_machine(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    let Some(target) = machine_target(session, endpoint, recorded) else {
        return Err(format!("{endpoint} has no login").into());
    };
    log_in(session, target, None).await
}

/// The `ssh` command with which a person logs in as [`open_machine`] does.
pub(crate) fn login_command(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Option<Vec<String>> {
    let target = machine_target(session, endpoint, recorded)?;
    Some(with_settings(session, target).ok()?.command_line())
}

fn machine_target(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Option<SshTarget> {
    let mut target = match endpoint {
        Endpoint::Unix(_) => return None,
        Endpoint::Ssh(ssh) => target(session, ssh),
        Endpoint::Spawned { request_id, destination } => {
            spawned_target(session, *request_id, destination)
        }
    };
    if let Some((request_id, keys)) = recorded.filter(|(_, keys)| !keys.is_empty()) {
        (target.host_key_alias, target.host_keys) = (Some(request_id.to_string()), keys.to_vec());
    }
    Some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_an_endpoint_become_absolute() {
        let here = std::env::current_dir().unwrap();
        let absolute = |text: &str| {
            text.parse::<Endpoint>().unwrap().with_absolute_paths().unwrap().to_string()
        };
        assert_eq!(absolute("unix:a/agent.sock"), format!("unix:{}/a/agent.sock", here.display()));
        assert_eq!(absolute("box -i key"), format!("box -i {}/key", here.display()));
        for same in ["unix:/a/agent.sock", "box -i /k", "box -i ~/k", "box"] {
            assert_eq!(absolute(same), same);
        }
    }

    #[test]
    fn endpoint_text_keeps_the_jump_host_and_key_file() {
        for text in [
            "root@10.0.0.7:2222",
            "root@10.0.0.7 --via me@jump:23",
            "root@10.0.0.7 --via me@jump:23,inner",
            "box -i /home/me/my keys/id",
            "me@[fe80::1]:22 --via jump -i /k",
            "unix:/a b/agent.sock",
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!(endpoint.to_string(), text);
        }
        let Ok(Endpoint::Ssh(way)) = "box --via jump -i /k".parse() else { panic!() };
        assert_eq!(way.via.unwrap().to_string(), "jump");
        assert_eq!(way.identity_file.unwrap(), PathBuf::from("/k"));
        for text in ["", "a b", "a --via", "-oX --via b", "a --via -oX"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }
}
