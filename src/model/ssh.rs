//! SSH destinations (`[USER@]HOST[:PORT]`) and key pairs.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE64;
use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// An SSH destination, written as `[USER@]HOST[:PORT]`. The user's `ssh_config` supplies the parts
/// that are absent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SshDestination {
    /// The user name to log in with.
    pub user: Option<String>,
    /// A host name, an alias from `ssh_config`, or an IP address. An IPv6 address has no brackets.
    pub host: String,
    /// The TCP port of the SSH server.
    pub port: Option<u16>,
}

/// The error for a string that is not a valid [`SshDestination`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not [USER@]HOST[:PORT]: {why}")]
pub struct SshDestinationError {
    text: String,
    why: &'static str,
}

impl SshDestination {
    /// Returns whether the destination explicitly names the user `root`.
    pub fn is_root(&self) -> bool {
        self.user.as_deref() == Some("root")
    }

    /// Returns `[USER@]HOST`, as the `ssh` command takes it. The port must be passed separately
    /// with `-p`.
    pub fn user_at_host(&self) -> String {
        match &self.user {
            Some(user) => format!("{user}@{}", self.host),
            None => self.host.clone(),
        }
    }
}

/// Returns whether `name` is safe to pass to `ssh` as a user or host name.
///
/// `ssh` inserts these names into the shell commands of `ProxyCommand` and `Match exec`, and
/// validates them itself only since OpenSSH 9.6. An inner backslash is allowed, because Windows has
/// users like `DOMAIN\ann`.
pub fn is_safe_user_or_host(name: &str) -> bool {
    let is_special = |character: char| {
        character.is_whitespace() || character.is_control() || "'`\";&<>|(){}".contains(character)
    };
    !name.starts_with('-') && !name.ends_with('\\') && !name.contains(is_special)
}

impl FromStr for SshDestination {
    type Err = SshDestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |why| SshDestinationError { text: text.chars().take(200).collect(), why };
        let (user, rest) = match text.rsplit_once('@') {
            Some(("", _)) => return Err(invalid("the user is empty")),
            Some((user, rest)) => (Some(user), rest),
            None => (None, text),
        };
        let (host, port) = split_port(rest).map_err(invalid)?;
        if host.is_empty() {
            return Err(invalid("the host is empty"));
        }
        if !is_safe_user_or_host(host)
            || host.contains(['$', '\\'])
            || !user.is_none_or(is_safe_user_or_host)
        {
            return Err(invalid(
                "a part starts with '-' or contains whitespace or shell metacharacters",
            ));
        }
        Ok(Self { user: user.map(str::to_owned), host: host.to_owned(), port })
    }
}

/// A chain of SSH jump hosts, written as `HOST,HOST` like the argument of `ssh -J`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct JumpHosts(Vec<SshDestination>);

impl JumpHosts {
    /// Returns the jump hosts in the order in which they are connected.
    pub fn hosts(&self) -> &[SshDestination] {
        &self.0
    }
}

impl FromStr for JumpHosts {
    type Err = SshDestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split(',').map(str::parse).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for JumpHosts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        formatter.write_str(&hosts.join(","))
    }
}

impl TryFrom<String> for JumpHosts {
    type Error = SshDestinationError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<JumpHosts> for String {
    fn from(hosts: JumpHosts) -> Self {
        hosts.to_string()
    }
}

/// Splits `HOST`, `HOST:PORT`, `[V6]`, `[V6]:PORT` and a bare IPv6 address.
fn split_port(text: &str) -> Result<(&str, Option<u16>), &'static str> {
    const BAD_PORT: &str = "the port is not a number from 1 to 65535";
    let parse = |port: &str| match port.parse::<u16>() {
        Ok(0) | Err(_) => Err(BAD_PORT),
        Ok(port) => Ok(Some(port)),
    };
    if let Some(inner) = text.strip_prefix('[') {
        let (host, rest) = inner.split_once(']').ok_or("a '[' is not closed")?;
        return match rest.strip_prefix(':') {
            Some(port) => Ok((host, parse(port)?)),
            None if rest.is_empty() => Ok((host, None)),
            None => Err("text follows the ']'"),
        };
    }
    match text.split_once(':') {
        None => Ok((text, None)),
        Some((_, port)) if port.contains(':') => Ok((text, None)),
        Some((host, port)) => Ok((host, parse(port)?)),
    }
}

impl fmt::Display for SshDestination {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(formatter, "{user}@")?;
        }
        match (self.host.contains(':'), self.port) {
            (true, Some(port)) => write!(formatter, "[{}]:{port}", self.host),
            (false, Some(port)) => write!(formatter, "{}:{port}", self.host),
            (_, None) => formatter.write_str(&self.host),
        }
    }
}

impl TryFrom<String> for SshDestination {
    type Error = SshDestinationError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<SshDestination> for String {
    fn from(destination: SshDestination) -> Self {
        destination.to_string()
    }
}

const KEY_TYPE: &[u8] = b"ssh-ed25519";

/// The number of base64 characters per line in a private key file.
const LINE_WIDTH: usize = 70;

/// An Ed25519 SSH key pair that is derived from a seed: the cluster's own key, or a machine's first
/// host key. The host key exists before the machine does, so even the first connection can be
/// verified.
///
/// The format is the unencrypted `openssh-key-v1` from OpenSSH's `PROTOCOL.key`.
pub struct SshKey {
    /// The raw Ed25519 public key.
    pub public: [u8; 32],
    /// The content of the private key file.
    pub secret_file: Zeroizing<String>,
}

impl SshKey {
    /// Derives the key pair from 32 random bytes.
    pub fn from_seed(seed: &Zeroizing<[u8; 32]>) -> Self {
        let signing = SigningKey::from_bytes(seed);
        let public = signing.verifying_key().to_bytes();
        let mut pair = Zeroizing::new(seed.to_vec());
        pair.extend_from_slice(&public);

        let mut secret = Zeroizing::new(Vec::with_capacity(160));
        // The format starts with two equal check numbers, which show that decryption worked.
        // Nothing is encrypted here.
        secret.extend_from_slice(&[0; 8]);
        for part in [KEY_TYPE, &public, &pair, b"raptor"] {
            append_string(&mut secret, part);
        }
        for pad in 1_u8..=7 {
            if secret.len() % 8 == 0 {
                break;
            }
            secret.push(pad);
        }

        let mut file = Zeroizing::new(b"openssh-key-v1\0".to_vec());
        for part in [b"none".as_slice(), b"none", b""] {
            append_string(&mut file, part);
        }
        file.extend_from_slice(&1_u32.to_be_bytes());
        append_string(&mut file, &public_blob(&public));
        append_string(&mut file, &secret);

        let encoded = Zeroizing::new(BASE64.encode(&file));
        let mut text = Zeroizing::new(String::with_capacity(encoded.len() + 120));
        text.push_str("-----BEGIN OPENSSH PRIVATE KEY-----\n");
        let mut rest = encoded.as_str();
        while !rest.is_empty() {
            let (line, after) = rest.split_at(rest.len().min(LINE_WIDTH));
            text.push_str(line);
            text.push('\n');
            rest = after;
        }
        text.push_str("-----END OPENSSH PRIVATE KEY-----\n");
        Self { public, secret_file: text }
    }

    /// Formats the public key as `ssh-ed25519 BASE64`.
    pub fn public_line(&self) -> String {
        public_line(&self.public)
    }
}

/// Formats an Ed25519 public key as `ssh-ed25519 BASE64`, as in `known_hosts`.
pub fn public_line(public: &[u8; 32]) -> String {
    format!("ssh-ed25519 {}", BASE64.encode(&public_blob(public)))
}

/// Encodes an Ed25519 public key in SSH's wire format.
fn public_blob(public: &[u8; 32]) -> Vec<u8> {
    let mut blob = Vec::with_capacity(51);
    append_string(&mut blob, KEY_TYPE);
    append_string(&mut blob, public);
    blob
}

/// Appends `bytes` as an SSH string: a 32-bit big-endian length and the bytes (RFC 4251, section
/// 5).
fn append_string(buffer: &mut Vec<u8>, bytes: &[u8]) {
    // Everything appended here is shorter than 1 KiB.
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    buffer.extend_from_slice(&length.to_be_bytes());
    buffer.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn destination_cannot_carry_a_shell_command() {
        for text in ["a';id;'", "a$(id)", "a$IFS", "`id`@a", "a|id@b", "-oProxyCommand=id"] {
            assert!(text.parse::<SshDestination>().is_err(), "{text}");
        }
        for text in ["DOMAIN\\ann@a", "ann@example.org@a_b.c", "[fe80::1%eth0]:22"] {
            assert!(text.parse::<SshDestination>().is_ok(), "{text}");
        }
    }

    #[test]
    fn ssh_destinations_are_parsed_and_round_trip() {
        for (text, user, host, port) in [
            ("box", None, "box", None),
            ("root@box", Some("root"), "box", None),
            ("root@10.0.0.1:2222", Some("root"), "10.0.0.1", Some(2222)),
            ("fe80::1", None, "fe80::1", None),
            ("me@[fe80::1%eth0]:22", Some("me"), "fe80::1%eth0", Some(22)),
            ("me@corp@box", Some("me@corp"), "box", None),
        ] {
            let destination: SshDestination = text.parse().unwrap();
            assert_eq!(destination.user.as_deref(), user, "{text}");
            assert_eq!(destination.host, host, "{text}");
            assert_eq!(destination.port, port, "{text}");
            assert_eq!(destination.to_string().parse::<SshDestination>().unwrap(), destination);
        }
    }

    #[test]
    fn jump_hosts_use_the_syntax_of_ssh() {
        let hosts: JumpHosts = "root@a,b:2222,[::1]:22".parse().unwrap();
        assert_eq!(hosts.hosts().len(), 3);
        assert_eq!(hosts.hosts()[0].user.as_deref(), Some("root"));
        assert_eq!(hosts.to_string(), "root@a,b:2222,[::1]:22");
        for text in ["", "a,", "a,-oX", "a, b"] {
            assert!(text.parse::<JumpHosts>().is_err(), "{text}");
        }
    }

    #[test]
    fn destinations_with_options_or_invalid_ports_are_rejected() {
        for text in [
            "",
            "@box",
            "root@",
            "-oProxyCommand=x",
            "a@-x",
            "box:",
            "box:0",
            "box:70000",
            "[::1",
            "[::1]x",
            "a b",
        ] {
            assert!(text.parse::<SshDestination>().is_err(), "{text}");
        }
    }

    /// Checks the generated key file with OpenSSH itself, which must derive the same public key
    /// from it.
    #[test]
    #[ignore = "needs the OpenSSH client: run by ./runtests.sh"]
    fn openssh_derives_the_public_key_from_the_secret_key_file() {
        for byte in [0, 7, 255] {
            let key = SshKey::from_seed(&Zeroizing::new([byte; 32]));
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join("key");
            fs::write(&file, key.secret_file.as_bytes()).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            let output = Command::new("ssh-keygen").args(["-y", "-f"]).arg(&file).output().unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            assert_eq!(stdout.trim(), format!("{} raptor", public_line(&key.public)), "{output:?}");
        }
    }
}
