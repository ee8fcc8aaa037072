//! Parses and formats the addresses of agents, as they appear in `--connect` and `contexts.json`.

use std::path::PathBuf;
use std::str::FromStr;
use std::{fmt, io};

use raptor_model::{JumpHosts, RequestId, SshDestination, SshDestinationError};
use serde::{Deserialize, Serialize};

/// The address at which an agent can be reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Endpoint {
    /// The agent's Unix socket on this host, written as `unix:PATH`.
    Unix(PathBuf),
    /// A machine that is reached through an SSH login.
    Ssh(SshEndpoint),
    /// A machine that a driver created. Its SSH host key is stored under `request_id` instead of
    /// its address, because the address may have belonged to another machine before.
    Spawned {
        /// The id of the request that created the machine.
        request_id: RequestId,
        /// The user, host and port of the SSH login.
        destination: SshDestination,
    },
}

/// The SSH login to a machine, written as `[USER@]HOST[:PORT] [--via HOST] [-i KEY]`, as for
/// `raptor slave`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshEndpoint {
    /// The user, host and port of the login.
    pub destination: SshDestination,
    /// The jump hosts to connect through, or `None` to leave that to the user's SSH configuration.
    pub via: Option<JumpHosts>,
    /// The path of the private key, or `None` to leave that to the user's SSH configuration.
    pub identity_file: Option<PathBuf>,
}

/// The prefix of an [`Endpoint::Spawned`], which is written as `spawned:REQUEST_ID:DESTINATION`.
const SPAWNED: &str = "spawned:";

/// Separates the address from the jump hosts. An address has no spaces.
const VIA: &str = " --via ";

/// Precedes the path of the private key. The path comes last, because it may contain spaces.
const IDENTITY: &str = " -i ";

impl FromStr for Endpoint {
    type Err = SshDestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(path) = text.strip_prefix("unix:") {
            return Ok(Self::Unix(PathBuf::from(path)));
        }

        if let Some(rest) = text.strip_prefix(SPAWNED)
            && let Some((request_id, destination)) = rest.split_once(':')
            && let Ok(request_id) = request_id.parse()
        {
            return Ok(Self::Spawned { request_id, destination: destination.parse()? });
        }

        text.parse().map(Self::Ssh)
    }
}

impl Endpoint {
    /// Returns the host name or IP address of the machine, or `None` for a socket on this host.
    pub fn host(&self) -> Option<&str> {
        match self {
            Self::Unix(_) => None,
            Self::Ssh(SshEndpoint { destination, .. }) | Self::Spawned { destination, .. } => {
                Some(&destination.host)
            }
        }
    }

    /// Makes the endpoint's paths absolute, so that it can be stored and used from any directory.
    ///
    /// # Errors
    ///
    /// Fails if a path is empty, or if the current directory cannot be determined.
    pub fn with_absolute_paths(self) -> io::Result<Self> {
        Ok(match self {
            Self::Unix(path) => Self::Unix(std::path::absolute(path)?),
            Self::Ssh(SshEndpoint { destination, via, identity_file: Some(path) })
// `ssh` expands the tilde itself.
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
            Self::Ssh(ssh) => ssh.fmt(formatter),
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
        let Ok(Endpoint::Ssh(ssh)) = "box --via jump -i /k".parse() else { panic!() };
        assert_eq!(ssh.via.unwrap().to_string(), "jump");
        assert_eq!(ssh.identity_file.unwrap(), PathBuf::from("/k"));
        for text in ["", "a b", "a --via", "-oX --via b", "a --via -oX"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }
}
