//! Errors on a host: the machine, the step, the cause, and what to do next.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use raptor_model::SshDestination;
use raptor_model::shell::hint_argument;

const RAISE_TIMEOUT: &str = "to wait longer, run `raptor config set ssh.connect_timeout_ms 3m`";

#[derive(Debug, thiserror::Error)]
#[error("{machine}: {step} failed")]
pub struct HostError {
    /// The user's name for the machine.
    pub machine: String,
    /// The step: `connecting`, `running apt-get`, `copying to /usr/...`.
    pub step: String,
    #[source]
    pub cause: SshCause,
}

impl HostError {
    pub fn new(machine: &str, step: impl Into<String>, cause: SshCause) -> Self {
        Self { machine: machine.to_owned(), step: step.into(), cause }
    }

    pub fn hint(&self) -> String {
        self.cause.hint(&self.machine)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SshCause {
    #[error("the connection was refused ({detail})")]
    Refused { detail: String },
    #[error("cannot resolve the host name {host}")]
    UnknownHost { host: String },
    /// No route, or the network is down.
    #[error("cannot reach the host ({detail})")]
    Unreachable { detail: String },
    #[error("no answer within {} s", after.as_secs())]
    ConnectTimeout { after: Duration },
    /// The host accepts the connection, and then stalls.
    #[error("the login did not finish within {} s", after.as_secs())]
    LoginTimeout { after: Duration },
    /// No answer in time, from the jump host or the host behind it.
    #[error("no answer within {} s through the jump host {jump}", after.as_secs())]
    SilentBehind { jump: String, after: Duration },
    /// The host accepts none of our keys.
    #[error("the login was refused; the host accepts: {methods}")]
    LoginRefused { methods: String },
    #[error("the host key has changed: {file} line {line} has another {key_type} key")]
    HostKeyChanged {
        file: PathBuf,
        /// Its line; 0 when ssh did not report it.
        line: u32,
        /// `ED25519`, `ECDSA`, ...
        key_type: String,
    },
    /// ssh knows no key of the host, and may not record the one that it shows.
    #[error("the host key is not known yet")]
    HostKeyUnknown,
    /// The host has another key than those that the cluster recorded.
    #[error("the host key has changed: it is not one of those that the cluster recorded")]
    HostKeyNotRecorded,
    #[error("the jump host {jump} failed")]
    JumpHost {
        jump: String,
        #[source]
        cause: Box<SshCause>,
    },
    /// The `ssh` program or a part of its configuration is missing or invalid.
    #[error("cannot start ssh: {detail}")]
    Client { detail: String },
    /// The folder for the connections' sockets is not private.
    #[error("cannot use the folder {} for SSH connections: {detail}", folder.display())]
    ControlFolder { folder: PathBuf, detail: String },
    #[error("the connection was lost ({detail})")]
    Disconnected { detail: String },
    /// The host drops connections before the login: there are too many, or it blocks this computer.
    #[error("the host's sshd temporarily refuses connections ({detail})")]
    TurnedAway { detail: String },
    #[error("the server on this port is not an SSH server: it sent {message:?}")]
    NotSsh {
        /// The first line that it sent.
        message: String,
    },
    /// The host does not allow another session on this connection.
    #[error("the host's sshd allows no session (MaxSessions)")]
    SessionRefused,
    #[error("the jump host {jump} does not forward connections (AllowTcpForwarding)")]
    ForwardingForbidden { jump: String },
    /// The secret key is encrypted, and nobody can enter its passphrase.
    #[error("the key {} needs a passphrase", file.display())]
    KeyLocked { file: PathBuf },
    /// ssh refuses a secret key that other users can read.
    #[error("ssh refuses the key {}: other users can read it", file.display())]
    KeyUnprotected { file: PathBuf },
    /// The host refused further keys before the right one.
    #[error("too many keys were offered before the right one")]
    TooManyKeys,
    /// The login must change its password first.
    #[error("the user's password on the host has expired")]
    PasswordExpired,
    /// The session ended before raptor's command started.
    #[error(
        "the login cannot run commands: it ended with status {status}{}",
        with_message(message)
    )]
    NoShell { status: i32, message: String },
    /// The login shell does not start raptor's command.
    #[error("the login shell does not start a command within {} s{}", after.as_secs(), with_message(message))]
    ShellStuck {
        after: Duration,
        /// The first line that it printed.
        message: String,
    },
    /// The program behind a stream failed.
    #[error("it ended with status {status}{}", with_message(message))]
    Ended {
        status: i32,
        /// The end of its error output.
        message: String,
    },
    #[error("the login is not root and sudo is not installed")]
    SudoMissing,
    #[error("sudo needs a password ({detail})")]
    SudoNeedsPassword { detail: String },
    #[error("sudo refused the password")]
    SudoRefused,
    #[error("sudo requires a terminal (requiretty)")]
    SudoNeedsTerminal,
    #[error("sudo does not allow the login to become root: {detail}")]
    SudoForbidden { detail: String },
    #[error("sudo failed: {detail}")]
    SudoFailed { detail: String },
    /// The command took too long and was stopped on the host.
    #[error("stopped after the time limit of {} s", after.as_secs())]
    CommandTimeout { after: Duration },
    #[error("the output is longer than {limit} bytes")]
    OutputTooLong { limit: usize },
    #[error("the disk is full: cannot write {path}")]
    DiskFull { path: String },
    #[error("cannot write {path}: {detail}")]
    NotWritable { path: String, detail: String },
    /// The file on the host differs from the sent one.
    #[error("{path} was damaged during the transfer")]
    Damaged { path: String },
    /// The request is invalid for any host.
    #[error("{detail}")]
    Invalid { detail: String },
    #[error("cannot use {}", path.display())]
    LocalFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{detail}")]
    Other { detail: String },
}

/// The host's message as the end of a sentence; empty if there is none.
fn with_message(message: &str) -> String {
    if message.is_empty() { String::new() } else { format!(", and said: {message}") }
}

impl SshCause {
    /// Whether no key was accepted, by the host or a jump host.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Self::LoginRefused { .. } => true,
            Self::JumpHost { cause, .. } => cause.is_refusal(),
            _ => false,
        }
    }

    pub(crate) fn may_be_slow_login(&self) -> bool {
        match self {
            Self::LoginTimeout { .. } | Self::SilentBehind { .. } => true,
            Self::JumpHost { cause, .. } => cause.may_be_slow_login(),
            _ => false,
        }
    }

    /// Whether the right sudo password would help.
    pub fn needs_sudo_password(&self) -> bool {
        matches!(self, Self::SudoNeedsPassword { .. } | Self::SudoRefused)
    }

    pub(crate) fn is_unknown_jump(&self) -> bool {
        matches!(self, Self::JumpHost { cause, .. } if matches!(**cause, Self::HostKeyUnknown))
    }

    /// Whether every other session on the host would fail for the same reason.
    pub fn is_permanent(&self) -> bool {
        match self {
            // The shell's status for a program that it cannot run or find.
            Self::Ended { status, .. } => matches!(status, 126 | 127),
            Self::NoShell { .. }
            | Self::PasswordExpired
            | Self::SudoMissing
            | Self::SudoNeedsPassword { .. }
            | Self::SudoRefused
            | Self::SudoNeedsTerminal
            | Self::SudoForbidden { .. } => true,
            _ => false,
        }
    }

    /// Whether another try may succeed: the host or a jump host was temporarily busy.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::TurnedAway { .. } => true,
            Self::JumpHost { cause, .. } => cause.is_temporary(),
            _ => false,
        }
    }

    /// What to do about it; `machine` is the user's name for the host.
    pub fn hint(&self, machine: &str) -> String {
        let hint = self.hint_of_connection(machine).or_else(|| self.hint_of_key(machine));
        hint.or_else(|| self.hint_of_login(machine)).unwrap_or_default()
    }

    fn hint_of_connection(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::Refused { .. } => format!(
                "check that sshd runs on {machine} and that the port is right (user@host:port)"
            ),
            Self::UnknownHost { host } => {
                format!("check the spelling of {host}, or give its address")
            }
            Self::Unreachable { .. } | Self::ConnectTimeout { .. } => format!(
                "check that {machine} is running and its firewall allows SSH; `raptor slave --via HOST` \
                 connects through another machine"
            ),
            Self::LoginTimeout { .. } => format!(
                "on {machine}, check the load, the name servers, and `UseDNS` in sshd_config; {RAISE_TIMEOUT}"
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

    fn hint_of_key(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::LoginRefused { .. } => format!(
                "check the user name, and that your key is in {machine}'s authorized_keys: \
                 `ssh-copy-id` adds it, -i KEY uses another one; if root may not log in \
                 (PermitRootLogin), use a user with sudo"
            ),
            Self::KeyLocked { file } => {
                format!("unlock it: `ssh-add {}`", hint_argument(file.display()))
            }
            Self::KeyUnprotected { file } => {
                format!("make it private: `chmod 600 {}`", hint_argument(file.display()))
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

    fn hint_of_login(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::PasswordExpired => {
                format!("log in once and set a new one: `ssh -t {}`", login(machine))
            }
            Self::NoShell { message, .. } => {
                suggest_user(machine, message).unwrap_or_else(|| check_shell(machine))
            }
            Self::ShellStuck { message, .. } => suggest_user(machine, message)
                .unwrap_or_else(|| format!("{}; {RAISE_TIMEOUT}", check_shell(machine))),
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

fn check_shell(machine: &str) -> String {
    format!(
        "`ssh {} true` must work: on the host, check ~/.bashrc (zsh: ~/.zshenv), the login's \
         shell, and ForceCommand in sshd_config",
        login(machine)
    )
}

/// Cloud images greet root with `Please login as the user "admin" rather than the user "root".`
fn suggest_user(machine: &str, message: &str) -> Option<String> {
    let lowercase = message.to_ascii_lowercase();
    let start = lowercase.find("login as ").or_else(|| lowercase.find("log in as "))?;
    let word = message[start..]
        .split(' ')
        .skip_while(|word| *word != "as")
        .find(|word| !["as", "the", "user"].contains(word))?;
    let user = word.trim_matches(|character: char| character.is_ascii_punctuation());

    // The host has chosen this text, and the operator will paste it into a shell.
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    if user.is_empty() || !user.chars().all(is_plain) {
        return None;
    }
    let destination = SshDestination { user: Some(user.to_owned()), ..machine.parse().ok()? };
    Some(format!("this host wants another login: `raptor slave {destination}`"))
}

/// The machine as an argument of `ssh`, which accepts a port only in a URL.
fn login(machine: &str) -> String {
    let has_port = machine.parse().is_ok_and(|it: SshDestination| it.port.is_some());
    if has_port { format!("ssh://{machine}") } else { machine.to_owned() }
}
