//! Describes where and how to connect, and builds the command line for `ssh`. This module does no
//! I/O.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raptor_model::SshDestination;

use crate::ssh::keys::SecretFile;
use crate::ssh::shell::quote_all;
use crate::ssh::sudo::SudoAuth;

/// The default of the setting `ssh.connect_timeout_ms`. It allows for an unresponsive name server,
/// which delays a login by about 20 s.
pub(crate) const LOGIN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// The minimum timeout for a host that sends nothing. Such a host is probably switched off, so it
/// normally gets only a sixth of the login timeout.
const TCP_TIMEOUT_MIN: Duration = Duration::from_secs(10);

const KEEPALIVE_INTERVAL_S: u64 = 5;

/// A host to connect to, and the options for doing so. The user's `ssh_config`, ssh-agent and keys
/// apply too.
#[derive(Debug, Clone)]
pub struct SshTarget {
    /// The user's name for the machine, for all messages.
    pub name: String,
    /// The user name, host and port to log in to.
    pub destination: SshDestination,
    /// The jump hosts, in the order in which they are passed. Empty for a direct connection, or if
    /// `ssh_config` sets them.
    pub via: Vec<SshDestination>,
    /// The private key file to use instead of the user's default keys.
    pub identity_file: Option<PathBuf>,
    /// An additional private key in a temporary file, such as the cluster's key or an unlocked one.
    pub secret_key: Option<Arc<SecretFile>>,
    /// A file that replaces the user's `ssh_config` (`-F`).
    pub config_file: Option<PathBuf>,
    /// Additional ssh options, each as `Name=value`.
    pub options: Vec<String>,
    /// The path of raptor's own `known_hosts` file.
    pub known_hosts: PathBuf,
    /// The name under which the host key is recorded, instead of the address. It distinguishes
    /// machines that had the same address one after the other.
    pub host_key_alias: Option<String>,
    /// The host keys that are known in advance, each as `TYPE BASE64`. Unless the list is empty, no
    /// other key is accepted.
    pub host_keys: Vec<String>,
    /// How long authentication may take, and how long the login shell and sudo may take to start a
    /// command.
    pub login_timeout: Duration,
    /// Whether the host has accepted a connection and then stalled, so that ssh must wait longer.
    pub is_slow: bool,
    /// The source of the sudo password, for commands that need root.
    pub sudo: SudoAuth,
    /// Whether ssh logs debug messages, which include what a host sends before it drops the
    /// connection.
    pub is_verbose: bool,
}

impl SshTarget {
    /// Returns a target with default options, whose host key is recorded in the file `known_hosts`.
    pub fn new(destination: SshDestination, known_hosts: PathBuf) -> Self {
        Self {
            name: destination.to_string(),
            destination,
            via: Vec::new(),
            identity_file: None,
            secret_key: None,
            config_file: None,
            options: Vec::new(),
            known_hosts,
            host_key_alias: None,
            host_keys: Vec::new(),
            login_timeout: LOGIN_TIMEOUT_DEFAULT,
            is_slow: false,
            sudo: SudoAuth::default(),
            is_verbose: false,
        }
    }

    /// Returns how long ssh waits for a host that sends nothing.
    pub(crate) fn stall_timeout(&self) -> Duration {
        if self.is_slow {
            return self.login_timeout;
        }
        (self.login_timeout / 6).max(TCP_TIMEOUT_MIN).min(self.login_timeout)
    }

    /// Returns the name of the host in `known_hosts`: its alias, or else `host` or `[host]:port`.
    pub fn known_hosts_name(&self) -> String {
        let host = &self.destination.host;
        match (&self.host_key_alias, self.destination.port) {
            (Some(alias), _) => alias.clone(),
            (None, Some(port)) if port != 22 => format!("[{host}]:{port}"),
            (None, _) => host.clone(),
        }
    }

    /// Returns the arguments for the `ssh` master process, which keeps the connection open and
    /// serves sessions on `socket`.
    pub(crate) fn master_arguments(&self, socket: &Path) -> Vec<OsString> {
        let mut arguments = vec!["-M".into(), "-N".into(), "-T".into(), "-S".into()];
        // ssh expands percent signs in the path of a socket.
        arguments.push(OsString::from(escape_percent(&socket.to_string_lossy())));
        let mut options = self.common_options(&self.host_keys);
        options.extend(
            ["ControlPersist=no", "ClearAllForwardings=yes", "RemoteCommand=none"]
                .map(str::to_owned),
        );
        options.extend(self.own_options());
        // ssh uses the first value of an option. So the options for safety and non-interactive use
        // come before the caller's, and all of them before the user's files.
        let mut words = self.file_arguments();
        words.extend(as_arguments(&options));
        words.extend(destination_arguments(&self.destination));
        arguments.extend(words.into_iter().map(OsString::from));
        arguments
    }

    /// Returns an `ssh` command for interactive use, which logs in with the same keys and trusts
    /// the same host keys.
    pub fn interactive_command(&self) -> Vec<String> {
        let mut options = vec![known_hosts_option(&self.known_hosts, self.host_keys.is_empty())];
        options.extend(self.options.iter().cloned().chain(self.own_options()));
        let mut words = vec!["ssh".to_owned()];
        words.extend(self.file_arguments());
        words.extend(as_arguments(&options));
        words.extend(destination_arguments(&self.destination));
        words
    }

    /// Returns the arguments that make `ssh` print its effective configuration for this target.
    pub(crate) fn print_config_arguments(&self) -> Vec<String> {
        let mut words = vec!["-G".to_owned()];
        words.extend(self.file_arguments());
        words.extend(as_arguments(&self.options));
        words.extend(destination_arguments(&self.destination));
        words
    }

    /// Returns the options that apply to the target itself, but not to its jump hosts.
    fn own_options(&self) -> Vec<String> {
        let alias = self.host_key_alias.as_ref().map(|alias| format!("HostKeyAlias={alias}"));
        let only = self.identity_file.as_ref().map(|_| "IdentitiesOnly=yes".to_owned());
        let proxy = self.proxy_command(&self.via).map(|proxy| format!("ProxyCommand={proxy}"));
        [alias, only, proxy].into_iter().flatten().collect()
    }

    /// Returns the arguments that name the configuration file and the private keys.
    fn file_arguments(&self) -> Vec<String> {
        let mut words = Vec::new();
        if let Some(file) = &self.config_file {
            words.extend(["-F".to_owned(), file.display().to_string()]);
        }
        if let Some(file) = &self.identity_file {
            words.extend(["-i".to_owned(), file.display().to_string()]);
        }
        if let Some(key) = &self.secret_key {
            words.extend(["-i".to_owned(), key.path().display().to_string()]);
        }
        words
    }

    /// Returns the options for both the target and its jump hosts. Host key checking is strict
    /// unless `host_keys` is empty.
    fn common_options(&self, host_keys: &[String]) -> Vec<String> {
        let mut options = vec![
            "BatchMode=yes".to_owned(),
            "ForwardAgent=no".to_owned(),
            "ForwardX11=no".to_owned(),
            "PermitLocalCommand=no".to_owned(),
            format!("LogLevel={}", if self.is_verbose { "DEBUG1" } else { "INFO" }),
            known_hosts_option(&self.known_hosts, host_keys.is_empty()),
            host_key_checking_option(host_keys),
            "HashKnownHosts=no".to_owned(),
            "UpdateHostKeys=no".to_owned(),
            "CheckHostIP=no".to_owned(),
            format!("ConnectTimeout={}", self.stall_timeout().as_secs().max(1)),
        ];
        options.extend(self.options.iter().cloned());

        // ssh also applies the keepalive limit to each step of the authentication.
        let keepalives = self.stall_timeout().as_secs() / KEEPALIVE_INTERVAL_S + 1;
        options.push(format!("ServerAliveInterval={KEEPALIVE_INTERVAL_S}"));
        options.push(format!("ServerAliveCountMax={keepalives}"));
        options
    }

    /// Returns the `ProxyCommand` that connects through `hops`, or `None` if there are none.
    /// `ProxyJump` would be shorter, but would not apply raptor's known hosts and key to the jump
    /// hosts.
    fn proxy_command(&self, hops: &[SshDestination]) -> Option<String> {
        let (last, earlier) = hops.split_last()?;
        let mut options = self.common_options(&[]);
        options.extend(
            ["ControlMaster=no", "ControlPath=none", "RemoteCommand=none"].map(str::to_owned),
        );
        if let Some(proxy) = self.proxy_command(earlier) {
            options.push(format!("ProxyCommand={proxy}"));
        }
        let mut words = vec!["ssh".to_owned()];
        words.extend(self.file_arguments());
        words.extend(as_arguments(&options));

        let before = quote_all(&words);
        let after = quote_all(&destination_arguments(last));
        Some(format!("{} -W '[%h]:%p' {}", escape_percent(&before), escape_percent(&after)))
    }
}

fn known_hosts_option(own: &Path, includes_user_files: bool) -> String {
    let own = escape_percent(&own.to_string_lossy());
    let users = if includes_user_files { " ~/.ssh/known_hosts ~/.ssh/known_hosts2" } else { "" };
    format!("UserKnownHostsFile=\"{own}\"{users}")
}

fn host_key_checking_option(host_keys: &[String]) -> String {
    let mode = if host_keys.is_empty() { "accept-new" } else { "yes" };
    format!("StrictHostKeyChecking={mode}")
}

fn escape_percent(text: &str) -> String {
    text.replace('%', "%%")
}

fn as_arguments(options: &[String]) -> Vec<String> {
    options.iter().flat_map(|option| ["-o".to_owned(), option.clone()]).collect()
}

fn destination_arguments(destination: &SshDestination) -> Vec<String> {
    let mut words = Vec::new();
    if let Some(port) = destination.port {
        words.extend(["-p".to_owned(), port.to_string()]);
    }
    if let Some(user) = &destination.user {
        words.extend(["-l".to_owned(), user.clone()]);
    }
    words.extend(["--".to_owned(), destination.host.clone()]);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(text: &str) -> SshTarget {
        SshTarget::new(text.parse().unwrap(), PathBuf::from("/h/known_hosts"))
    }

    #[test]
    fn command_for_an_operator_has_the_port_the_user_the_jump_host_and_the_own_known_hosts() {
        let mut target = target("ann@10.0.0.1:23");
        target.host_key_alias = Some("id".into());
        target.host_keys = vec!["ssh-ed25519 A".into()];
        assert_eq!(
            target.interactive_command().join(" "),
            "ssh -o UserKnownHostsFile=\"/h/known_hosts\" -o HostKeyAlias=id -p 23 -l ann -- 10.0.0.1"
        );
        target.via = vec!["jump".parse().unwrap()];
        let has_jump = |word: &String| word.starts_with("ProxyCommand=") && word.ends_with(" jump");
        assert!(
            target.interactive_command().iter().any(has_jump),
            "{:?}",
            target.interactive_command()
        );
    }

    fn arguments(target: &SshTarget) -> String {
        let words = target.master_arguments(Path::new("/run/x"));
        words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn ssh_is_always_called_with_the_safe_options() {
        let text = arguments(&target("me@box:2222"));
        for option in [
            "-M -N -T -S /run/x",
            "BatchMode=yes",
            "ForwardAgent=no",
            "StrictHostKeyChecking=accept-new",
            "ControlPersist=no",
            "-p 2222 -l me -- box",
        ] {
            assert!(text.contains(option), "{option} in {text}");
        }
    }

    #[test]
    fn known_host_keys_enable_strict_host_key_checking() {
        let mut target = target("box");
        target.host_keys = vec!["ssh-ed25519 AAAA".to_owned()];
        let text = arguments(&target);
        assert!(text.contains("StrictHostKeyChecking=yes"), "{text}");
        assert!(!text.contains("~/.ssh"), "{text}");
    }

    #[test]
    fn jump_hosts_are_nested_and_percent_signs_escaped() {
        let mut target = target("box");
        target.known_hosts = PathBuf::from("/h%/known hosts");
        target.via = vec!["a".parse().unwrap(), "me@b:23".parse().unwrap()];
        let text = arguments(&target);
        assert!(text.contains("-W '[%h]:%p' -p 23 -l me -- b"), "{text}");
        assert!(text.contains("[%%h]:%%p"), "{text}");
    }

    #[test]
    fn host_key_names_follow_the_format_of_ssh() {
        assert_eq!(target("box").known_hosts_name(), "box");
        assert_eq!(target("box:22").known_hosts_name(), "box");
        assert_eq!(target("[::1]:23").known_hosts_name(), "[::1]:23");
        let mut named = target("box:23");
        named.host_key_alias = Some("web".to_owned());
        assert_eq!(named.known_hosts_name(), "web");
    }
}
