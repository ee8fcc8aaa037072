//! Manages raptor's own `known_hosts` file, and queries the user's SSH configuration with `ssh -G`.
//!
//! ssh itself adds keys to raptor's file (`accept-new`). This module adds keys that are known in
//! advance, reads keys for the document, and removes the keys of destroyed machines.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use raptor_model::SshDestination;
use raptor_sys::files::{create_directory, open_or_create, write_atomic};
use tokio::process::Command;

use crate::ssh::target::SshTarget;

/// The maximum number of keys that are read for one host. A host has one key of each type.
const KEYS_MAX: usize = 16;

const JUMPS_MAX: usize = 8;

/// The default values of `UserKnownHostsFile` and `GlobalKnownHostsFile` in `ssh_config(5)`.
const USER_FILES: [&str; 2] = [".ssh/known_hosts", ".ssh/known_hosts2"];
const GLOBAL_FILES: [&str; 2] = ["/etc/ssh/ssh_known_hosts", "/etc/ssh/ssh_known_hosts2"];

/// A `known_hosts` file of raptor, whose host names are not hashed.
#[derive(Debug, Clone)]
pub struct KnownHosts {
    path: PathBuf,
}

impl KnownHosts {
    /// Returns a handle for the file at `path`, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the keys that are recorded for the host `name`, each as `TYPE BASE64`. A missing
    /// file counts as empty.
    ///
    /// # Errors
    ///
    /// Fails if the file exists, but cannot be read.
    pub fn keys(&self, name: &str) -> io::Result<Vec<String>> {
        Ok(keys_in(&self.read()?, name))
    }

    /// Replaces the keys of the host `name`. Malformed keys are skipped.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be locked, read or written.
    pub fn set(&self, name: &str, keys: &[String]) -> io::Result<()> {
        self.change(|text| {
            if keys_in(text, name) == keys {
                return text.to_owned();
            }
            let mut text = without_host(text, name);
            for key in keys.iter().filter(|key| is_key(key)) {
                text.extend([name, " ", key, "\n"]);
            }
            text
        })
    }

    /// Removes all keys of the host `name`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be locked, read or written.
    pub fn forget(&self, name: &str) -> io::Result<()> {
        self.change(|text| without_host(text, name))
    }

    /// Creates the file and its directory if they are missing, so that ssh can append to the file.
    ///
    /// # Errors
    ///
    /// Fails if either cannot be created.
    pub fn create_if_missing(&self) -> io::Result<()> {
        if let Some(directory) = self.path.parent() {
            create_directory(directory).map_err(|error| error.source)?;
        }
        open_or_create(&self.path).map(drop)
    }

    fn read(&self) -> io::Result<String> {
        match fs::read(&self.path) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            Err(error) => Err(error),
        }
    }

    /// Rewrites the file atomically, under a lock, if `edit` changes it.
    fn change(&self, edit: impl FnOnce(&str) -> String) -> io::Result<()> {
        self.create_if_missing()?;
        let lock = open_or_create(&self.lock_file())?;
        File::lock(&lock)?;
        let before = self.read()?;
        let after = edit(&before);
        if after == before {
            return Ok(());
        }
        write_atomic(&self.path, after.as_bytes()).map_err(|error| error.source)
    }

    fn lock_file(&self) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(".lock");
        path.into()
    }
}

/// Returns whether `key` has the form `TYPE BASE64`, and contains no line break or NUL byte.
fn is_key(key: &str) -> bool {
    let fields: Vec<&str> = key.split_whitespace().collect();
    fields.len() >= 2 && !key.contains(['\n', '\r', '\0'])
}

/// Returns whether a `known_hosts` line is for the host `name`.
fn is_for_host(line: &str, name: &str) -> bool {
    let hosts = line.split_whitespace().next().unwrap_or_default();
    hosts.split(',').any(|host| host == name)
}

fn keys_in(text: &str, name: &str) -> Vec<String> {
    text.lines()
        .filter(|line| is_for_host(line, name))
        .filter_map(|line| {
            let mut fields = line.split_whitespace().skip(1);
            Some(format!("{} {}", fields.next()?, fields.next()?))
        })
        .collect()
}

fn without_host(text: &str, name: &str) -> String {
    let kept = text.lines().filter(|line| !is_for_host(line, name));
    kept.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the known keys of a connected host, each as `TYPE BASE64`. The list is empty if ssh
/// verified the host through a certificate authority, or if the lookup fails.
pub(crate) async fn known_keys(target: &SshTarget) -> Vec<String> {
    let name = match &target.host_key_alias {
        Some(alias) => alias.clone(),
        None => configured_name(target).await.unwrap_or_else(|| target.known_hosts_name()),
    };

    // Names in raptor's own file are not hashed. ssh writes them in lower case.
    let own = KnownHosts::new(&target.known_hosts);
    let mut keys = own.keys(&name).unwrap_or_default();
    if keys.is_empty() {
        keys = own.keys(&name.to_ascii_lowercase()).unwrap_or_default();
    }
    keys.truncate(KEYS_MAX);

    for file in files() {
        // ssh-keygen also finds hashed names.
        let found =
            stdout_of(Command::new("ssh-keygen").args(["-F", &name, "-f"]).arg(&file)).await;
        for key in found.iter().flat_map(|text| text.lines()).filter_map(key_of) {
            if !keys.contains(&key) && keys.len() < KEYS_MAX {
                keys.push(key);
            }
        }
    }
    keys
}

/// Returns the jump hosts that the user's `ssh_config` sets for `target`, in the order in which
/// they are passed. A `ProxyCommand` is returned as one descriptive entry.
pub(crate) async fn configured_jumps(target: &SshTarget) -> Vec<String> {
    let Some(config) = stdout_of(Command::new("ssh").args(target.print_config_arguments())).await
    else {
        return Vec::new();
    };
    if let Some(jumps) = value_in(&config, "proxyjump").filter(|jumps| jumps != "none") {
        // `ssh -G` prints every host in brackets, so normalise the destinations.
        let plain = |jump: &str| match jump.parse::<SshDestination>() {
            Ok(destination) => destination.to_string(),
            Err(_) => jump.to_owned(),
        };
        return jumps.split(',').map(plain).collect();
    }

    if value_in(&config, "proxycommand").is_some_and(|command| command != "none") {
        return vec!["of ssh_config (ProxyCommand)".to_owned()];
    }
    Vec::new()
}

/// Returns the whole chain of jump hosts that the user's `ssh_config` sets for `target`, including
/// the jump hosts of jump hosts. Connecting through them explicitly records their keys like those
/// of any other host.
///
/// The list is empty if the configuration uses a `ProxyCommand`.
pub(crate) async fn jumps_to_record(target: &SshTarget) -> Vec<SshDestination> {
    let mut jumps: Vec<SshDestination> = Vec::new();
    let mut next = target.clone();
    while jumps.len() < JUMPS_MAX {
        let further = configured_jumps(&next).await;
        let further: Result<Vec<SshDestination>, _> =
            further.iter().map(|jump| jump.parse()).collect();
        let Ok(mut further) = further else { return Vec::new() };
        further.retain(|jump| !jumps.contains(jump));
        let Some(first) = further.first() else { break };
        next.destination = first.clone();
        jumps.splice(0..0, further);
    }
    jumps
}

/// Returns the user name and the port that ssh uses for `target`, taking the user's `ssh_config`
/// into account.
pub(crate) async fn configured_login(target: &SshTarget) -> (Option<String>, Option<u16>) {
    let config = stdout_of(Command::new("ssh").args(target.print_config_arguments())).await;
    let (user, port) = login_in(&config.unwrap_or_default());
    let destination = &target.destination;
    (destination.user.clone().or(user), destination.port.or(port))
}

/// Returns the destination of `target` with the user name, host name and port from this user's
/// `ssh_config`. The result also works on hosts that lack this configuration.
pub async fn resolved_destination(target: &SshTarget) -> SshDestination {
    let config = stdout_of(Command::new("ssh").args(target.print_config_arguments())).await;
    let config = config.unwrap_or_default();
    let (user, port) = login_in(&config);

    let given = target.destination.clone();
    SshDestination {
        user: given.user.or(user),
        host: value_in(&config, "hostname").unwrap_or(given.host),
        port: given.port.or(port).filter(|port| *port != 22),
    }
}

fn login_in(config: &str) -> (Option<String>, Option<u16>) {
    (value_in(config, "user"), value_in(config, "port").and_then(|port| port.parse().ok()))
}

/// Returns the existing private key files that ssh offers to `target`.
pub(crate) async fn configured_identity_files(target: &SshTarget) -> Vec<PathBuf> {
    let config = stdout_of(Command::new("ssh").args(target.print_config_arguments())).await;
    let home = std::env::var_os("HOME").map_or_default(PathBuf::from);
    let config = config.unwrap_or_default();
    let files = values_in(&config, "identityfile").map(|path| match path.strip_prefix("~/") {
        Some(path) => home.join(path),
        None => PathBuf::from(path),
    });
    files.filter(|file| file.is_file()).collect()
}

/// Returns the value of the option `key` in the output of `ssh -G`.
fn value_in(config: &str, key: &str) -> Option<String> {
    values_in(config, key).next().map(str::to_owned)
}

/// Returns all values of the option `key` in the output of `ssh -G`. The case of a keyword has no
/// meaning, and `sshd -T` has already changed it once.
fn values_in<'a>(config: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = config.lines().filter_map(|line| line.split_once(' '));
    lines.filter(|(word, _)| word.eq_ignore_ascii_case(key)).map(|(_, value)| value.trim())
}

/// Returns the name under which ssh looks up the host key of `target`. The user's `ssh_config` may
/// change that name.
async fn configured_name(target: &SshTarget) -> Option<String> {
    let config = stdout_of(Command::new("ssh").args(target.print_config_arguments())).await?;
    host_key_name_in(&config)
}

fn host_key_name_in(config: &str) -> Option<String> {
    let value = |key: &str| value_in(config, key);
    let host = value("hostkeyalias").or_else(|| value("hostname"))?;
    let is_alias = value("hostkeyalias").is_some();
    match value("port") {
        Some(port) if port != "22" && !is_alias => Some(format!("[{host}]:{port}")),
        _ => Some(host),
    }
}

/// Returns those of the user's and the system's default `known_hosts` files that exist.
fn files() -> Vec<PathBuf> {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let users = home.into_iter().flat_map(|home| USER_FILES.map(|file| home.join(file)));
    users.chain(GLOBAL_FILES.map(PathBuf::from)).filter(|file| file.is_file()).collect()
}

/// Returns `TYPE BASE64` from a `known_hosts` line. Returns `None` for a comment, or for a line
/// with a marker such as `@cert-authority`.
fn key_of(line: &str) -> Option<String> {
    let mut fields = line.split_whitespace();
    if fields.next()?.starts_with(['#', '@']) {
        return None;
    }
    Some(format!("{} {}", fields.next()?, fields.next()?))
}

async fn stdout_of(command: &mut Command) -> Option<String> {
    let command = command.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.ok()?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn changing_the_keys_of_a_host_keeps_those_of_other_hosts() {
        let directory = tempfile::tempdir().unwrap();
        let hosts = KnownHosts::new(directory.path().join("a/known_hosts"));
        assert_eq!(hosts.keys("web").unwrap(), Vec::<String>::new());
        hosts.set("db", &["ssh-ed25519 BBBB".to_owned()]).unwrap();
        hosts.set("web", &["ssh-ed25519 AAAA".to_owned(), "ssh-rsa CC".to_owned()]).unwrap();
        hosts.set("web", &["ssh-ed25519 DDDD".to_owned()]).unwrap();
        assert_eq!(hosts.keys("web").unwrap(), ["ssh-ed25519 DDDD"]);
        hosts.forget("web").unwrap();
        assert_eq!(hosts.keys("web").unwrap(), Vec::<String>::new());
        assert_eq!(hosts.keys("db").unwrap(), ["ssh-ed25519 BBBB"]);
        let mode =
            fs::metadata(directory.path().join("a/known_hosts")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn host_key_with_a_line_break_cannot_add_another_entry() {
        let directory = tempfile::tempdir().unwrap();
        let hosts = KnownHosts::new(directory.path().join("known_hosts"));
        hosts.set("web", &["ssh-ed25519 AAAA\n* ssh-ed25519 EVIL".to_owned()]).unwrap();
        assert_eq!(hosts.keys("*").unwrap(), Vec::<String>::new());
    }

    #[test]
    fn known_hosts_name_follows_the_ssh_configuration() {
        let direct = "user me\nhostname 10.0.0.1\nport 22\n";
        assert_eq!(host_key_name_in(direct).unwrap(), "10.0.0.1");
        assert_eq!(host_key_name_in("hostname box\nport 2222\n").unwrap(), "[box]:2222");
        let alias = "hostname box\nport 2222\nhostkeyalias web\n";
        assert_eq!(host_key_name_in(alias).unwrap(), "web");
        assert_eq!(host_key_name_in("nonsense"), None);
    }

    #[tokio::test]
    #[ignore = "needs the OpenSSH client: run by ./runtests.sh"]
    async fn login_and_jump_hosts_of_an_alias_come_from_ssh_config() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("ssh_config");
        let text = "Host web\n  HostName 10.0.0.1\n  User admin\n  Port 2222\n  ProxyJump me@inner\n\
            Host inner\n  ProxyJump outer\n";
        std::fs::write(&file, text).unwrap();
        let mut target =
            SshTarget::new("web".parse().unwrap(), directory.path().join("known_hosts"));
        target.config_file = Some(file);
        assert_eq!(configured_login(&target).await, (Some("admin".to_owned()), Some(2222)));
        let jumps = jumps_to_record(&target).await;
        let jumps: Vec<String> = jumps.iter().map(|jump| jump.host.clone()).collect();
        assert_eq!(jumps, ["outer", "inner"]);
        target.destination = "root@web:22".parse().unwrap();
        assert_eq!(configured_login(&target).await, (Some("root".to_owned()), Some(22)));
    }

    #[test]
    fn known_hosts_comments_and_authorities_are_not_host_keys() {
        assert_eq!(key_of("box ssh-ed25519 AAAA me@here").unwrap(), "ssh-ed25519 AAAA");
        assert_eq!(key_of("|1|salt|hash ssh-rsa BBBB").unwrap(), "ssh-rsa BBBB");
        for line in
            ["# Host box found: line 1", "@cert-authority * ssh-rsa C", "@revoked b t k", ""]
        {
            assert_eq!(key_of(line), None, "{line}");
        }
    }
}
