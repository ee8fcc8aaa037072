//! The paths of raptor's files on a machine. Pure.

use crate::ssh::host::Command;

/// All paths are below one root, so that tests never touch the real ones.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InstallPaths {
    root: String,
}

impl InstallPaths {
    pub fn below(root: impl Into<String>) -> Self {
        let root: String = root.into();
        Self { root: root.trim_end_matches('/').to_owned() }
    }

    /// True if these are the real paths, which init systems read.
    pub(crate) fn is_real(&self) -> bool {
        self.root.is_empty()
    }

    /// The prefix of every path; empty for the real ones.
    pub fn root(&self) -> &str {
        &self.root
    }

    /// The command `raptor agent VERB` for the machine's own home.
    pub fn agent_command(&self, verb: &str, needs_sudo: bool) -> Command {
        let (program, home) = (self.program(), self.home());
        let mut command = Command::new([program.as_str(), "--home", home.as_str(), "agent", verb]);
        command.sudo = needs_sudo;
        command
    }

    /// The folder of the releases, `current` and the boot script.
    pub fn library(&self) -> String {
        self.path("/usr/local/lib/raptor")
    }

    pub fn command(&self) -> String {
        self.path("/usr/local/bin/raptor")
    }

    pub fn program(&self) -> String {
        format!("{}/current/raptor", self.library())
    }

    pub fn release(&self, release: &str) -> String {
        format!("{}/releases/{release}/raptor", self.library())
    }

    pub fn home(&self) -> String {
        self.path("/var/lib/raptor")
    }

    /// The sudoers file that lets logins reach the agent without a password. sudo follows the last matching rule,
    /// hence the name.
    pub fn agent_access_rules(&self) -> String {
        self.path("/etc/sudoers.d/zz-raptor")
    }

    /// Exists together with [`Self::agent_access_rules`], whose directory only root may be able to search.
    pub fn agent_access_marker(&self) -> String {
        format!("{}/agent-access", self.library())
    }

    pub fn log(&self) -> String {
        self.path("/var/log/raptor/provision.log")
    }

    pub fn path(&self, path: &str) -> String {
        format!("{}{path}", self.root)
    }
}
