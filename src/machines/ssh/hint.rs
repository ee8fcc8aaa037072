//! Hints: what a person can do about a [`SshCause`], if possible with the exact command.

use raptor_model::SshDestination;

use crate::ssh::error::SshCause;
use crate::ssh::quote::quote;

impl SshCause {
    /// What to do about it; `machine` is the user's name for the host.
    pub fn hint(&self, machine: &str) -> String {
        let hint = self.hint_of_way(machine).or_else(|| self.hint_of_key(machine));
        hint.or_else(|| self.hint_of_login(machine)).unwrap_or_default()
    }

    /// Hints for connection problems.
    fn hint_of_way(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::Refused { .. } => format!(
                "check that sshd runs on {machine} and that the port is right (user@host:port)"
            ),
            Self::UnknownHost { host } => {
                format!("check the spelling of {host}, or give its address")
            }
            Self::Unreachable { .. } | Self::ConnectTimeout { .. } => format!(
                "check that {machine} is running and its firewall allows SSH; --via HOST connects through \
                 another machine"
            ),
            Self::SilentBehind { jump, .. } => {
                format!("check that both are running, and that `ssh {} true` works", login(jump))
            }
            Self::JumpHost { jump, cause } => cause.hint(jump),
            Self::ForwardingForbidden { jump } => format!(
                "set `AllowTcpForwarding yes` in sshd_config of {jump}, or use another jump host"
            ),
            Self::TurnedAway { .. } => format!(
                "this happens after failed logins, or while many users log in: try \
                 again in a few minutes; the log of sshd on {machine} shows the reason"
            ),
            Self::NotSsh { .. } => "give the port of its sshd: user@host:port".to_owned(),
            Self::Disconnected { .. } => "try again: all steps are safe to repeat".to_owned(),
            Self::Client { .. } => {
                "install OpenSSH's client (Debian: openssh-client) and check ~/.ssh/config"
                    .to_owned()
            }
            Self::ControlFolder { folder, .. } => {
                format!(
                    "remove {} or set XDG_RUNTIME_DIR to a folder that you own",
                    folder.display()
                )
            }
            _ => return None,
        })
    }

    /// Hints for key problems.
    fn hint_of_key(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::LoginRefused { .. } => format!(
                "check the user name, and that your key is in {machine}'s authorized_keys: \
                 `ssh-copy-id` adds it, -i KEY uses another one; if root may not log in \
                 (PermitRootLogin), use a user with sudo"
            ),
            Self::KeyLocked { file } => {
                format!("unlock it: `ssh-add {}`", quote(&file.display().to_string()))
            }
            Self::KeyUnprotected { file } => {
                format!("make it private: `chmod 600 {}`", quote(&file.display().to_string()))
            }
            Self::TooManyKeys => {
                "name the right one with -i KEY: then ssh tries no other".to_owned()
            }
            Self::HostKeyChanged { file, line, .. } => format!(
                "if {machine} was reinstalled, remove line {line} of {} and try again; if not, \
                 another computer may be pretending to be it",
                file.display()
            ),
            Self::HostKeyUnknown => {
                format!("log in to {machine} once with `ssh`, check its key, and accept it")
            }
            Self::HostKeyNotRecorded => format!(
                "another computer may be pretending to be {machine}; if it was reinstalled, \
                 run `raptor destroy` with its name to forget the old keys, then add it again"
            ),
            _ => return None,
        })
    }

    /// Hints for problems with the login's permissions.
    fn hint_of_login(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::PasswordExpired => {
                format!("log in once and set a new one: `ssh -t {}`", login(machine))
            }
            Self::NoShell { .. } | Self::ShellStuck { .. } => format!(
                "`ssh {} true` must work: on the host, check ~/.bashrc (zsh: ~/.zshenv), the login's \
                 shell, and ForceCommand in sshd_config",
                login(machine)
            ),
            Self::SessionRefused => {
                format!("set `MaxSessions 10` in sshd_config of {machine}")
            }
            Self::SudoMissing => format!("log in as root, or install sudo on {machine}"),
            Self::SudoNeedsPassword { .. } => {
                "add --ask-sudo-pass, or allow sudo without a password".to_owned()
            }
            Self::SudoRefused => "try again with the right password".to_owned(),
            Self::SudoNeedsTerminal => format!(
                "write `Defaults !requiretty` into a file in /etc/sudoers.d on {machine} (`visudo -f`)"
            ),
            Self::SudoForbidden { .. } => {
                format!("log in as root, or allow the login to use sudo on {machine} (`visudo`)")
            }
            Self::SudoFailed { .. } => {
                format!("`ssh -t {} sudo true` must work", login(machine))
            }
            Self::CommandTimeout { .. } => format!("check the load of {machine}"),
            Self::OutputTooLong { .. } => "make the command print less".to_owned(),
            Self::DiskFull { .. } => format!("free some disk space on {machine} and try again"),
            Self::NotWritable { .. } => format!(
                "check the folder's permissions on {machine}, and that its disk is not read-only"
            ),
            Self::Damaged { .. } => "try again".to_owned(),
            _ => return None,
        })
    }
}

/// The machine as an argument of `ssh`, which accepts a port only in a URL.
fn login(machine: &str) -> String {
    let has_port = machine.parse().is_ok_and(|it: SshDestination| it.port.is_some());
    if has_port { format!("ssh://{machine}") } else { machine.to_owned() }
}
