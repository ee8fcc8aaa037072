//! Implements [`Host`](crate::ssh::Host) for the host on which raptor runs. It uses the same shell
//! code as SSH, without a network.

use std::path::PathBuf;
use std::process::Stdio;

use async_trait::async_trait;
use tokio::process;

use crate::ssh::error::SshCause;
use crate::ssh::host::{Channel, SessionInput, Transport};
use crate::ssh::session::stream_error;
use crate::ssh::session_runner::{SessionHost, SessionRunner};
use crate::ssh::sudo::SudoAuth;
use crate::ssh::target::LOGIN_TIMEOUT_DEFAULT;

/// The host on which raptor runs. Commands are started with `sh -c`.
#[derive(Debug, Clone)]
pub struct LocalHost {
    name: String,
    directory: PathBuf,
    environment: Vec<(String, String)>,
    sudo: SudoAuth,
}

impl LocalHost {
    /// Creates a local host that is called `name` in messages. Its commands start in `directory`.
    pub fn new(name: impl Into<String>, directory: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            directory: directory.into(),
            environment: Vec::new(),
            sudo: SudoAuth::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn with_variable(
        mut self,
        name: impl Into<String>,
        value: impl Into<String>,
    ) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }

    #[cfg(test)]
    pub(crate) fn with_sudo(mut self, sudo: SudoAuth) -> Self {
        self.sudo = sudo;
        self
    }
}

impl SessionHost for LocalHost {
    fn runner(&self) -> SessionRunner<'_> {
        SessionRunner {
            machine: &self.name,
            transport: self,
            login: &self.name,
            sudo: &self.sudo,
            login_timeout: LOGIN_TIMEOUT_DEFAULT,
        }
    }
}

#[async_trait]
impl Transport for LocalHost {
    async fn open(&self, command_line: String) -> Result<Channel, SshCause> {
        let mut child = process::Command::new("sh")
            .arg("-c")
            .arg(command_line)
            .current_dir(&self.directory)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|source| SshCause::LocalFile { path: self.directory.clone(), source })?;
        let streams = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(stdin), Some(stdout), Some(stderr)) = streams else {
            return Err(SshCause::Other { detail: "the shell has no streams".to_owned() });
        };
        let status = async move {
            use std::os::unix::process::ExitStatusExt;
            let status = child.wait().await.map_err(stream_error)?;
            Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()))
        };
        Ok(Channel {
            stdin: SessionInput::Other(Box::new(stdin)),
            stdout: Box::new(stdout),
            stderr: Box::new(stderr),
            status: Box::pin(status),
        })
    }
}
