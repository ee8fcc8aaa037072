//! Defines where raptor's files are installed on a machine. This module does no I/O.

use crate::ssh::host::Command;

/// The paths of raptor's files on a machine. The default value has the real paths. Tests put them
/// below a temporary directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InstallPaths {
    root: String,
}

impl InstallPaths {
    /// Returns the paths below the directory `root`, instead of below `/`.
    pub fn below(root: impl Into<String>) -> Self {
        let root: String = root.into();
        Self { root: root.trim_end_matches('/').to_owned() }
    }

    /// Returns whether these are the real paths, where init systems look for services.
    pub(crate) fn is_real(&self) -> bool {
        self.root.is_empty()
    }

    /// Returns the prefix of all paths, which is empty for the real paths.
    pub fn root(&self) -> &str {
        &self.root
    }

    /// Returns the command that runs `raptor agent VERB` with the installed binary and the
    /// machine's home directory.
    pub fn agent_command(&self, verb: &str, needs_sudo: bool) -> Command {
        let binary = self.active_binary();
        let home = self.home();
        let mut command = Command::new([binary.as_str(), "--home", home.as_str(), "agent", verb]);
        command.sudo = needs_sudo;
        command
    }

    /// Returns the directory that holds the installed releases, the `current` symlink and the boot
    /// script.
    pub fn install_directory(&self) -> String {
        self.under_root("/usr/local/lib/raptor")
    }

    /// Returns the path of the `raptor` command for users, which is a symlink to the active binary.
    pub fn command_symlink(&self) -> String {
        self.under_root("/usr/local/bin/raptor")
    }

    /// Returns the path of a second symlink to the active binary. It exists only on machines whose
    /// sudo does not search the directory of [`Self::command_symlink`].
    pub fn sudo_command_symlink(&self) -> String {
        self.under_root("/usr/sbin/raptor")
    }

    /// Returns the path of the binary of the active release.
    pub fn active_binary(&self) -> String {
        format!("{}/current/raptor", self.install_directory())
    }

    /// Returns the path of the binary of the given release.
    pub fn release_binary(&self, release: &str) -> String {
        format!("{}/releases/{release}/raptor", self.install_directory())
    }

    /// Returns the home directory of the machine's agent.
    pub fn home(&self) -> String {
        self.under_root("/var/lib/raptor")
    }

    /// Returns the path of the sudoers file that lets login users reach the agent without a
    /// password. Its name sorts last, because sudo follows the last matching rule.
    pub fn sudoers_file(&self) -> String {
        self.under_root("/etc/sudoers.d/zz-raptor")
    }

    /// Returns the path of a marker file that exists whenever [`Self::sudoers_file`] does. Any user
    /// can test for the marker, whereas the sudoers directory is not accessible to all users.
    pub fn sudoers_marker_file(&self) -> String {
        format!("{}/agent-access", self.install_directory())
    }

    /// Returns the path of the provisioning log.
    pub fn provisioning_log(&self) -> String {
        self.under_root("/var/log/raptor/provision.log")
    }

    /// Returns the absolute `path`, moved below the root directory.
    pub fn under_root(&self, path: &str) -> String {
        format!("{}{path}", self.root)
    }
}
