//! Known host keys: raptor's own file, and what ssh knows from the user's configuration.
//!
//! ssh adds keys to raptor's file (`accept-new`). This module adds keys that are known beforehand, reads keys
//! for the document, and removes those of destroyed machines.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use raptor_model::SshDestination;
use raptor_sys::files::{create_folder, open_or_create, write_atomic};
use tokio::process::Command;

use crate::ssh::target::SshTarget;

/// Most keys of one host: a host has one of each type.
const KEYS_MAX: usize = 16;

const JUMPS_MAX: usize = 8;

/// Default values of `UserKnownHostsFile` and `GlobalKnownHostsFile` in `ssh_config(5)`.
const USERS_FILES: [&str; 2] = [".ssh/known_hosts", ".ssh/known_hosts2"];
const GLOBAL_FILES: [&str; 2] = ["/etc/ssh/ssh_known_hosts", "/etc/ssh/ssh_known_hosts2"];

#[derive(Debug, Clone)]
pub struct KnownHosts {
    path: PathBuf,
}

impl KnownHosts {
    /// The file at `path`; it need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// The keys (`TYPE BASE64`) known under `name`. A missing file counts as empty.
    pub fn keys(&self, name: &str) -> io::Result<Vec<String>> {
        Ok(keys_in(&self.read()?, name))
    }

    pub fn set(&self, name: &str, keys: &[String]) -> io::Result<()> {
        self.change(|text| {
            if keys_in(text, name) == keys {
                return text.to_owned();
            }
            let mut text = without(text, name);
            for key in keys.iter().filter(|key| is_key(key)) {
                text.extend([name, " ", key, "\n"]);
            }
            text
        })
    }

    pub fn forget(&self, name: &str) -> io::Result<()> {
        self.change(|text| without(text, name))
    }

    /// Creates the file and its folder if needed, so that ssh can add to it.
    pub fn prepare(&self) -> io::Result<()> {
        if let Some(folder) = self.path.parent() {
            create_folder(folder).map_err(|error| error.source)?;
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
        self.prepare()?;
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

/// Whether this is `TYPE BASE64`, with nothing that would start another line or field.
fn is_key(key: &str) -> bool {
    let fields: Vec<&str> = key.split_whitespace().collect();
    fields.len() >= 2 && !key.contains(['\n', '\r', '\0'])
}

fn names(line: &str, name: &str) -> bool {
    let hosts = line.split_whitespace().next().unwrap_or_default();
    hosts.split(',').any(|host| host == name)
}

fn keys_in(text: &str, name: &str) -> Vec<String> {
    text.lines()
        .filter(|line| names(line, name))
        .filter_map(|line| {
            let mut fields = line.split_whitespace().skip(1);
            Some(format!("{} {}", fields.next()?, fields.next()?))
        })
        .collect()
}

fn without(text: &str, name: &str) -> String {
    let kept = text.lines().filter(|line| !names(line, name));
    kept.flat_map(|line| [line, "\n"]).collect()
}

/// The keys (`TYPE BASE64`) of a connected host; empty if ssh verified it by a certificate authority, or
/// cannot be asked.
pub(crate) async fn lookup(target: &SshTarget) -> Vec<String> {
    let name = match &target.host_key_alias {
        Some(alias) => alias.clone(),
        None => configured_name(target).await.unwrap_or_else(|| target.key_name()),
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
        let answer = output(Command::new("ssh-keygen").args(["-F", &name, "-f"]).arg(&file)).await;
        for key in answer.iter().flat_map(|answer| answer.lines()).filter_map(key_of) {
            if !keys.contains(&key) && keys.len() < KEYS_MAX {
                keys.push(key);
            }
        }
    }
    keys
}

/// The jump hosts in the user's `ssh_config`, the first one first.
pub(crate) async fn configured_jumps(target: &SshTarget) -> Vec<String> {
    let Some(answer) = output(Command::new("ssh").args(target.query_arguments())).await else {
        return Vec::new();
    };
    if let Some(jumps) = value_in(&answer, "proxyjump").filter(|jumps| jumps != "none") {
        // ssh puts every host of its answer in brackets.
        let plain = |jump: &str| {
            jump.parse().map_or_else(|_| jump.to_owned(), |it: SshDestination| it.to_string())
        };
        return jumps.split(',').map(plain).collect();
    }
    let command = value_in(&answer, "proxycommand").filter(|command| command != "none");
    command.map(|_| "of ssh_config (ProxyCommand)".to_owned()).into_iter().collect()
}

/// The jump hosts in the user's `ssh_config`, with the jump hosts to reach them, so that their keys can be
/// recorded like those of any other host. Empty if `ssh_config` has a command instead.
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

/// The login and port that ssh uses for a target, with the user's `ssh_config`.
pub async fn configured_login(target: &SshTarget) -> (Option<String>, Option<u16>) {
    let answer = output(Command::new("ssh").args(target.query_arguments())).await;
    let (user, port) = login_in(&answer.unwrap_or_default());
    let destination = &target.destination;
    (destination.user.clone().or(user), destination.port.or(port))
}

/// The destination with the user, host name and port of this user's `ssh_config`, which other computers lack.
pub async fn resolved_destination(target: &SshTarget) -> SshDestination {
    let answer = output(Command::new("ssh").args(target.query_arguments())).await;
    let answer = answer.unwrap_or_default();
    let (user, port) = login_in(&answer);

    let given = target.destination.clone();
    SshDestination {
        user: given.user.or(user),
        host: value_in(&answer, "hostname").unwrap_or(given.host),
        port: given.port.or(port).filter(|port| *port != 22),
    }
}

fn login_in(answer: &str) -> (Option<String>, Option<u16>) {
    (value_in(answer, "user"), value_in(answer, "port").and_then(|port| port.parse().ok()))
}

/// The secret key files that ssh offers.
pub(crate) async fn configured_keys(target: &SshTarget) -> Vec<PathBuf> {
    let answer = output(Command::new("ssh").args(target.query_arguments())).await;
    let home = std::env::var_os("HOME").map(PathBuf::from).unwrap_or_default();
    let answer = answer.unwrap_or_default();
    let lines = answer.lines().filter_map(|line| line.strip_prefix("identityfile "));
    let files = lines.map(|path| match path.strip_prefix("~/") {
        Some(path) => home.join(path),
        None => PathBuf::from(path),
    });
    files.filter(|file| file.is_file()).collect()
}

fn value_in(answer: &str, key: &str) -> Option<String> {
    let mut lines = answer.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(word, _)| *word == key).map(|(_, value)| value.trim().to_owned())
}

/// The name under which ssh looks up the key: `ssh_config` may set another one.
async fn configured_name(target: &SshTarget) -> Option<String> {
    let answer = output(Command::new("ssh").args(target.query_arguments())).await?;
    name_in(&answer)
}

fn name_in(answer: &str) -> Option<String> {
    let value = |key: &str| value_in(answer, key);
    let host = value("hostkeyalias").or_else(|| value("hostname"))?;
    let is_alias = value("hostkeyalias").is_some();
    match value("port") {
        Some(port) if port != "22" && !is_alias => Some(format!("[{host}]:{port}")),
        _ => Some(host),
    }
}

fn files() -> Vec<PathBuf> {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let users = home.into_iter().flat_map(|home| USERS_FILES.map(|file| home.join(file)));
    users.chain(GLOBAL_FILES.map(PathBuf::from)).filter(|file| file.is_file()).collect()
}

/// The key in a line `NAMES TYPE BASE64`; none for a comment or a certificate authority.
fn key_of(line: &str) -> Option<String> {
    let mut fields = line.split_whitespace();
    fields.next().filter(|names| !names.starts_with(['#', '@']))?;
    Some(format!("{} {}", fields.next()?, fields.next()?))
}

async fn output(command: &mut Command) -> Option<String> {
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
        let folder = tempfile::tempdir().unwrap();
        let hosts = KnownHosts::new(folder.path().join("a/known_hosts"));
        assert_eq!(hosts.keys("web").unwrap(), Vec::<String>::new());
        hosts.set("db", &["ssh-ed25519 BBBB".to_owned()]).unwrap();
        hosts.set("web", &["ssh-ed25519 AAAA".to_owned(), "ssh-rsa CC".to_owned()]).unwrap();
        hosts.set("web", &["ssh-ed25519 DDDD".to_owned()]).unwrap();
        assert_eq!(hosts.keys("web").unwrap(), ["ssh-ed25519 DDDD"]);
        hosts.forget("web").unwrap();
        assert_eq!(hosts.keys("web").unwrap(), Vec::<String>::new());
        assert_eq!(hosts.keys("db").unwrap(), ["ssh-ed25519 BBBB"]);
        let mode = fs::metadata(folder.path().join("a/known_hosts")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn host_key_with_a_line_break_cannot_add_another_entry() {
        let folder = tempfile::tempdir().unwrap();
        let hosts = KnownHosts::new(folder.path().join("known_hosts"));
        hosts.set("web", &["ssh-ed25519 AAAA\n* ssh-ed25519 EVIL".to_owned()]).unwrap();
        assert_eq!(hosts.keys("*").unwrap(), Vec::<String>::new());
    }

    #[test]
    fn known_hosts_name_follows_the_ssh_configuration() {
        let direct = "user me\nhostname 10.0.0.1\nport 22\n";
        assert_eq!(name_in(direct).unwrap(), "10.0.0.1");
        assert_eq!(name_in("hostname box\nport 2222\n").unwrap(), "[box]:2222");
        let alias = "hostname box\nport 2222\nhostkeyalias web\n";
        assert_eq!(name_in(alias).unwrap(), "web");
        assert_eq!(name_in("nonsense"), None);
    }

    #[tokio::test]
    #[ignore = "needs the OpenSSH client: run by ./runtests.sh"]
    async fn login_and_jump_hosts_of_an_alias_come_from_ssh_config() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ssh_config");
        let text = "Host web\n  HostName 10.0.0.1\n  User admin\n  Port 2222\n  ProxyJump me@inner\n\
            Host inner\n  ProxyJump outer\n";
        std::fs::write(&file, text).unwrap();
        let mut target = SshTarget::new("web".parse().unwrap(), folder.path().join("known_hosts"));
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
