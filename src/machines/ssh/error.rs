//! Defines the errors of operations on a host, and the advice that users get for each.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use raptor_model::SshDestination;
use raptor_model::shell::quote_for_hint;

const RAISE_TIMEOUT_HINT: &str =
    "to wait longer, run `raptor config set ssh.connect_timeout_ms 3m`";

/// The failure of a connection to a host, or of a command or an upload there.
#[derive(Debug, thiserror::Error)]
#[error("{machine}: {step} failed")]
pub struct HostError {
    /// The user's name for the machine.
    pub machine: String,
    /// What was being done, such as `connecting`, `running apt-get` or `copying to /usr/...`.
    pub step: String,
    /// What went wrong.
    #[source]
    pub cause: SshCause,
}

impl HostError {
    /// Creates the error for a `step` that failed on the host that the user calls `machine`.
    pub fn new(machine: &str, step: impl Into<String>, cause: SshCause) -> Self {
        Self { machine: machine.to_owned(), step: step.into(), cause }
    }

    /// Returns advice for the user on how to fix the error. The text is empty if there is no
    /// advice.
    pub fn hint(&self) -> String {
        self.cause.hint(&self.machine)
    }
}

/// The reason why a connection, a command or an upload failed. [`Self::hint`] gives advice for the
/// user.
#[derive(Debug, thiserror::Error)]
pub enum SshCause {
    /// Nothing listens on the host's SSH port.
    #[error("the connection was refused ({detail})")]
    Refused {
        /// The message of `ssh`.
        detail: String,
    },
    /// The host name could not be resolved.
    #[error("cannot resolve the host name {host}")]
    UnknownHost {
        /// The name as `ssh` reports it.
        host: String,
    },
    /// There is no route to the host, or the network is down.
    #[error("cannot reach the host ({detail})")]
    Unreachable {
        /// The message of `ssh`.
        detail: String,
    },
    /// The TCP connection was not established in time.
    #[error("no response within {} s", after.as_secs())]
    ConnectTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// The host accepted the connection, and then stalled.
    #[error("the login did not finish within {} s", after.as_secs())]
    LoginTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// Either the jump host or the host behind it did not respond in time.
    #[error("no response within {} s through the jump host {jump}", after.as_secs())]
    JumpHostTimeout {
        /// The last jump host on the way to the host.
        jump: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The host accepted none of the offered keys.
    #[error("the login was refused; the host accepts: {methods}")]
    LoginRefused {
        /// The authentication methods that the host allows, separated by commas.
        methods: String,
    },
    /// The host's key differs from the one in a `known_hosts` file.
    #[error("the host key has changed: {file} line {line} has another {key_type} key")]
    HostKeyChanged {
        /// The `known_hosts` file that has the old key.
        file: PathBuf,
        /// The line number of the old key, or 0 if `ssh` did not report it.
        line: u32,
        /// The type of the old key, such as `ED25519` or `ECDSA`.
        key_type: String,
    },
    /// `ssh` knows no key of the host, and is not allowed to record the one that the host presents.
    #[error("the host key is not known yet")]
    HostKeyUnknown,
    /// The host's key is not among those that the cluster has recorded for it.
    #[error("the host key has changed: it does not match any key that the cluster recorded")]
    HostKeyNotRecorded,
    /// The connection to a jump host failed.
    #[error("the jump host {jump} failed")]
    JumpHost {
        /// The SSH destination of the jump host.
        jump: String,
        /// What went wrong with the jump host.
        #[source]
        cause: Box<SshCause>,
    },
    /// The `ssh` binary is missing, or its configuration is invalid.
    #[error("cannot start ssh: {detail}")]
    Client {
        /// The message of `ssh` or of the operating system.
        detail: String,
    },
    /// The directory for the control sockets of SSH connections cannot be created, or is not
    /// private.
    #[error("cannot use the directory {} for SSH connections: {detail}", directory.display())]
    ControlDirectory {
        /// The path of the directory.
        directory: PathBuf,
        /// What is wrong with the directory.
        detail: String,
    },
    /// An established connection broke.
    #[error("the connection was lost ({detail})")]
    Disconnected {
        /// The message of `ssh` or of the operating system.
        detail: String,
    },
    /// sshd dropped the connection before the login, because it has too many or is blocking this
    /// client.
    #[error("the host's sshd temporarily refuses connections ({detail})")]
    DroppedBeforeLogin {
        /// The message of `ssh`.
        detail: String,
    },
    /// The server on the port speaks a protocol other than SSH.
    #[error("the server on this port is not an SSH server: it sent {message:?}")]
    NotSsh {
        /// The first line that the server sent. Empty if it is unknown.
        message: String,
    },
    /// The host does not allow another session on this connection.
    #[error("the host's sshd allows no session (MaxSessions)")]
    SessionRefused,
    /// A jump host does not allow TCP forwarding.
    #[error("the jump host {jump} does not forward connections (AllowTcpForwarding)")]
    ForwardingForbidden {
        /// The SSH destination of the jump host.
        jump: String,
    },
    /// A private key is encrypted, and no passphrase for it is available.
    #[error("the key {} needs a passphrase", file.display())]
    KeyLocked {
        /// The file of the private key.
        file: PathBuf,
    },
    /// `ssh` ignores a private key because other users can read it.
    #[error("ssh rejects the key {}: other users can read it", file.display())]
    KeyUnprotected {
        /// The file of the private key.
        file: PathBuf,
    },
    /// The host closed the connection after too many wrong keys were offered.
    #[error("too many keys were offered before the right one")]
    TooManyKeys,
    /// The login user must change their password before they can run commands.
    #[error("the user's password on the host has expired")]
    PasswordExpired,
    /// The session exited before raptor's command started.
    #[error(
        "the SSH user cannot run commands: the session exited with status {status}{}",
        with_message(message)
    )]
    NoShell {
        /// The exit status of the session.
        status: i32,
        /// A summary of what the login printed. It may be empty.
        message: String,
    },
    /// The login shell did not start raptor's command in time.
    #[error("the login shell did not start a command within {} s{}", after.as_secs(), with_message(message))]
    ShellStuck {
        /// The timeout that expired.
        after: Duration,
        /// The first line that the login printed. It may be empty.
        message: String,
    },
    /// The remote command behind a stream exited with a non-zero status.
    #[error("it exited with status {status}{}", with_message(message))]
    CommandFailed {
        /// The exit status of the command.
        status: i32,
        /// The last lines of the command's error output.
        message: String,
    },
    /// The command needs root, but the login user is not root and the host has no sudo.
    #[error("the SSH user is not root and sudo is not installed")]
    SudoMissing,
    /// sudo asked for a password, and none was available.
    #[error("sudo needs a password ({detail})")]
    SudoNeedsPassword {
        /// The message of sudo.
        detail: String,
    },
    /// sudo rejected the password.
    #[error("sudo rejected the password")]
    SudoRefused,
    /// sudo insists on a terminal, and none could be provided.
    #[error("sudo requires a terminal (requiretty)")]
    SudoNeedsTerminal,
    /// The sudoers rules do not allow the login user to become root.
    #[error("sudo does not allow the SSH user to become root: {detail}")]
    SudoForbidden {
        /// The message of sudo.
        detail: String,
    },
    /// sudo failed for a reason that has no variant of its own.
    #[error("sudo failed: {detail}")]
    SudoFailed {
        /// The message of sudo.
        detail: String,
    },
    /// The command took too long and was stopped on the host.
    #[error("stopped after the time limit of {} s", after.as_secs())]
    CommandTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// The command printed more than raptor keeps in memory.
    #[error("the output is longer than {limit} bytes")]
    OutputTooLong {
        /// The maximum size of each output stream, in bytes.
        limit: usize,
    },
    /// An upload failed because the host's disk is full or its quota is exceeded.
    #[error("the disk is full: cannot write {path}")]
    DiskFull {
        /// The destination on the host.
        path: String,
    },
    /// An upload failed because the host could not write the file.
    #[error("cannot write {path}: {detail}")]
    NotWritable {
        /// The destination on the host.
        path: String,
        /// The last line of the host's error output, or else the exit status.
        detail: String,
    },
    /// An uploaded file arrived with the wrong length or checksum.
    #[error("{path} was damaged during the transfer")]
    Damaged {
        /// The destination on the host.
        path: String,
    },
    /// The request cannot be carried out on any host, for example because it contains a NUL byte.
    #[error("{detail}")]
    Invalid {
        /// What is wrong with the request.
        detail: String,
    },
    /// A file or directory on the local host could not be used.
    #[error("cannot use {}", path.display())]
    LocalFile {
        /// The local path.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// A failure that fits no other variant.
    #[error("{detail}")]
    Other {
        /// The complete message for the user.
        detail: String,
    },
}

/// Formats a host's `message` as the end of an error sentence. Returns an empty string if there is
/// no message.
fn with_message(message: &str) -> String {
    if message.is_empty() { String::new() } else { format!(", and printed: {message}") }
}

impl SshCause {
    /// Returns whether the host or a jump host has accepted none of the offered keys.
    pub(crate) fn is_key_rejected(&self) -> bool {
        match self {
            Self::LoginRefused { .. } => true,
            Self::JumpHost { cause, .. } => cause.is_key_rejected(),
            _ => false,
        }
    }

    /// Returns whether the host may merely be slow, so that a longer timeout could help.
    pub(crate) fn may_be_slow_login(&self) -> bool {
        match self {
            Self::LoginTimeout { .. } | Self::JumpHostTimeout { .. } => true,
            Self::JumpHost { cause, .. } => cause.may_be_slow_login(),
            _ => false,
        }
    }

    /// Returns whether the right sudo password would fix the error.
    pub fn needs_sudo_password(&self) -> bool {
        matches!(self, Self::SudoNeedsPassword { .. } | Self::SudoRefused)
    }

    /// Returns whether the key of a jump host is not known yet.
    pub(crate) fn is_jump_host_key_unknown(&self) -> bool {
        matches!(self, Self::JumpHost { cause, .. } if matches!(**cause, Self::HostKeyUnknown))
    }

    /// Returns whether every other session on the host would fail for the same reason.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            // A shell exits with these statuses if it cannot run or find a command.
            Self::CommandFailed { status, .. } => matches!(status, 126 | 127),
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

    /// Returns whether the host or a jump host is temporarily dropping connections, so that a retry
    /// may succeed.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::DroppedBeforeLogin { .. } => true,
            Self::JumpHost { cause, .. } => cause.is_temporary(),
            _ => false,
        }
    }

    /// Returns advice for the user on how to fix the error, or an empty string if there is none.
    /// `machine` is the user's name for the host.
    pub fn hint(&self, machine: &str) -> String {
        let hint = self.connection_hint(machine).or_else(|| self.key_hint(machine));
        hint.or_else(|| self.session_hint(machine)).unwrap_or_default()
    }

    fn connection_hint(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::Refused { .. } => format!(
                "check that sshd runs on {machine} and that the port is right (user@host:port)"
            ),
            Self::UnknownHost { host } => {
                format!("check the spelling of {host}, or give its address")
            }
            Self::Unreachable { .. } | Self::ConnectTimeout { .. } => format!(
                "check that {machine} is running and its firewall allows SSH; to connect through another \
                 machine, use `raptor slave --via HOST`"
            ),
            Self::LoginTimeout { .. } => format!(
                "on {machine}, check the load, the name servers, and `UseDNS` in sshd_config; {RAISE_TIMEOUT_HINT}"
            ),
            Self::JumpHostTimeout { jump, .. } => {
                format!(
                    "check that both are running, and that `ssh {} true` works",
                    ssh_argument(jump)
                )
            }
            Self::JumpHost { jump, cause } => cause.hint(jump),
            Self::ForwardingForbidden { jump } => format!(
                "set `AllowTcpForwarding yes` in sshd_config of {jump}, or use another jump host"
            ),
            Self::DroppedBeforeLogin { .. } => format!(
                "this happens after failed logins, or while many users log in: try \
                 again in a few minutes; the log of sshd on {machine} shows the reason"
            ),
            Self::NotSsh { .. } => "give the port of its sshd: user@host:port".to_owned(),
            Self::Disconnected { .. } => "try again: all steps are safe to repeat".to_owned(),
            Self::Client { .. } => {
                "install OpenSSH's client (Debian: openssh-client) and check ~/.ssh/config"
                    .to_owned()
            }
            Self::ControlDirectory { directory, .. } => {
                format!(
                    "remove {} or set XDG_RUNTIME_DIR to a directory that you own",
                    directory.display()
                )
            }
            _ => return None,
        })
    }

    fn key_hint(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::LoginRefused { .. } => format!(
                "check the user name, and that your key is in {machine}'s authorized_keys: add it with \
                 `ssh-copy-id`, or choose another key with -i KEY, or `--connect 'HOST -i KEY'`; if root may not log in \
                 (PermitRootLogin), use a user with sudo"
            ),
            Self::KeyLocked { file } => {
                format!("unlock the key with `ssh-add {}`", quote_for_hint(file.display()))
            }
            Self::KeyUnprotected { file } => {
                format!("make the key private with `chmod 600 {}`", quote_for_hint(file.display()))
            }
            Self::TooManyKeys => {
                "pass the right key with -i KEY, so that ssh tries no other keys".to_owned()
            }
            Self::HostKeyChanged { file, line, .. } => format!(
                "if {machine} was reinstalled, remove line {line} of {} and try again; if not, another \
                 host may be pretending to be it",
                file.display()
            ),
            Self::HostKeyUnknown => {
                format!("log in to {machine} once with `ssh`, check its key, and accept it")
            }
            Self::HostKeyNotRecorded => format!(
                "another host may be pretending to be {machine}; if it was reinstalled, run `raptor \
                 destroy` with its name to forget the old keys, then add it again"
            ),
            _ => return None,
        })
    }

    fn session_hint(&self, machine: &str) -> Option<String> {
        Some(match self {
            Self::PasswordExpired => {
                format!("log in once and set a new password: `ssh -t {}`", ssh_argument(machine))
            }
            Self::NoShell { message, .. } => {
                suggest_user(machine, message).unwrap_or_else(|| shell_hint(machine))
            }
            Self::ShellStuck { message, .. } => suggest_user(machine, message)
                .unwrap_or_else(|| format!("{}; {RAISE_TIMEOUT_HINT}", shell_hint(machine))),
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
                format!("log in as root, or allow the SSH user to use sudo on {machine} (`visudo`)")
            }
            Self::SudoFailed { .. } => {
                format!("check that `ssh -t {} sudo true` works", ssh_argument(machine))
            }
            Self::CommandTimeout { .. } => format!("check the load of {machine}"),
            Self::OutputTooLong { .. } => "make the command print less".to_owned(),
            Self::DiskFull { .. } => format!("free some disk space on {machine} and try again"),
            Self::NotWritable { .. } => format!(
                "check the directory's permissions on {machine}, and that its disk is not read-only"
            ),
            Self::Damaged { .. } => "try again".to_owned(),
            _ => return None,
        })
    }
}

fn shell_hint(machine: &str) -> String {
    format!(
        "make sure that `ssh {} true` works: on the host, check ~/.bashrc (zsh: ~/.zshenv), the user's \
         login shell, and ForceCommand in sshd_config",
        ssh_argument(machine)
    )
}

/// Returns the advice to log in as another user, if the host's `message` names one. Cloud images
/// greet root with `Please login as the user "admin" rather than the user "root".`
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
    Some(format!("this host requires another user: run `raptor slave {destination}`"))
}

/// Returns `machine` as an argument for `ssh`, which accepts a port only as part of a URL.
fn ssh_argument(machine: &str) -> String {
    let has_port =
        machine.parse().is_ok_and(|destination: SshDestination| destination.port.is_some());
    if has_port { format!("ssh://{machine}") } else { machine.to_owned() }
}
