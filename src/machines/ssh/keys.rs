//! Unlocks the user's private SSH keys.
//!
//! Without a terminal, ssh silently skips a key that needs a passphrase. This module finds such
//! keys, asks once for each passphrase, and keeps the unlocked key in a file that exists only in
//! memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};

use raptor_model::Platform;
use rustix::fs::Mode;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use crate::ssh::error::SshCause;
use crate::ssh::known_hosts::configured_identity_files;
use crate::ssh::openssh::new_socket_path;
use crate::ssh::target::SshTarget;

/// How often the user may try to enter the passphrase of one key.
const PASSPHRASE_ATTEMPTS_MAX: usize = 3;

const KEY_LENGTH_MAX: u64 = 64 * 1024;

/// The callback that announces a passphrase prompt. It is set only if a user is at the terminal.
static ANNOUNCE: OnceLock<PassphraseCallback> = OnceLock::new();

/// How much of a private key file is needed to see whether the key is encrypted.
const KEY_HEAD_BYTES: u8 = 128;

/// The beginning of an unencrypted key in OpenSSH's format, in Base64: `openssh-key-v1` and the
/// cipher `none` (`PROTOCOL.key` in OpenSSH's source).
const NO_CIPHER_BASE64: &str = "b3BlbnNzaC1rZXktdjEAAAAABG5vbmU";

/// The unlocked keys, keyed by the path of the locked file. `None` means that unlocking has failed.
static UNLOCKED_KEYS: Mutex<BTreeMap<PathBuf, Option<Arc<SecretFile>>>> =
    Mutex::const_new(BTreeMap::new());

const KEYS_MAX: usize = 8;

/// A temporary file for a secret, which exists as long as this value.
///
/// On Linux the file is in memory. On macOS it is in the directory of the SSH control sockets,
/// where the next command removes what a killed command has left.
#[derive(Debug)]
pub struct SecretFile {
    file: File,
    on_disk: Option<PathBuf>,
}

impl SecretFile {
    /// Stores `text` in a temporary file that only the current user can read.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created or written.
    pub fn new(text: &str) -> io::Result<Self> {
        Self::on(Platform::CURRENT, text)
    }

    fn on(platform: Platform, text: &str) -> io::Result<Self> {
        let mut secret = match platform {
            Platform::Linux => Self { file: raptor_sys::os::anonymous_file()?, on_disk: None },
            Platform::MacOs => {
                let path = new_socket_path().map_err(io::Error::other)?;
                Self { file: File::create(&path)?, on_disk: Some(path) }
            }
        };
        // ssh ignores a key that other users can read.
        rustix::fs::fchmod(&secret.file, Mode::RUSR | Mode::WUSR)?;
        secret.file.write_all(text.as_bytes())?;
        Ok(secret)
    }

    /// Returns a path under which other processes of this user can open the file, while this
    /// process runs.
    pub fn path(&self) -> PathBuf {
        let in_memory = || format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd());
        self.on_disk.clone().unwrap_or_else(|| in_memory().into())
    }
}

impl Drop for SecretFile {
    fn drop(&mut self) {
        // If this fails, a later command removes the file.
        if let Some(path) = &self.on_disk {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// A callback that is given the path of a private key just before the user is asked for its
/// passphrase.
pub type PassphraseCallback = fn(&Path);

/// Allows this process to ask for the passphrases of SSH keys at its terminal.
///
/// This does nothing on macOS, where the unlocked key would be written to disk. Errors there
/// recommend `ssh-add` instead.
pub fn allow_passphrase_prompts(announce: PassphraseCallback) {
    if Platform::CURRENT == Platform::Linux {
        let _set_before = ANNOUNCE.set(announce);
    }
}

/// Asks for a passphrase in advance if all keys for `target` are locked and prompts are allowed.
pub async fn unlock_before_connecting(target: &SshTarget) {
    if ANNOUNCE.get().is_some()
        && let Some(file) = only_locked_key(target).await
    {
        unlock(&file).await;
    }
}

/// Returns an unlocked copy of the private key in `file`, and asks for its passphrase the first
/// time. Returns `None` if prompts are not allowed, or if unlocking has failed.
pub(crate) async fn unlock(file: &Path) -> Option<Arc<SecretFile>> {
    let announce = ANNOUNCE.get()?;
    // Hold the lock during the prompt, so that concurrent callers get the same result.
    let mut keys = UNLOCKED_KEYS.lock().await;
    if let Some(key) = keys.get(file) {
        return key.clone();
    }
    announce(file);
    let key = decrypt_key(file).await.map(Arc::new);
    keys.insert(file.to_owned(), key.clone());
    key
}

/// Returns the key in `file` if it was unlocked before. Without a `file`, returns any key that was
/// unlocked.
pub(crate) async fn previously_unlocked(file: Option<&Path>) -> Option<Arc<SecretFile>> {
    ANNOUNCE.get()?;
    let keys = UNLOCKED_KEYS.lock().await;
    match file {
        Some(file) => keys.get(file).cloned().flatten(),
        None => keys.values().flatten().next().cloned(),
    }
}

/// Copies a private key into a [`SecretFile`], and removes its passphrase with `ssh-keygen`, which
/// prompts the user.
async fn decrypt_key(file: &Path) -> Option<SecretFile> {
    let is_short = std::fs::metadata(file).is_ok_and(|metadata| metadata.len() <= KEY_LENGTH_MAX);
    if !is_short {
        return None;
    }

    let text = std::fs::read_to_string(file).ok()?;
    let copy = SecretFile::new(&text).ok()?;
    for _ in 0..PASSPHRASE_ATTEMPTS_MAX {
        // ssh-keygen asks for the old passphrase, and sets an empty one on the copy.
        let mut keygen = Command::new("ssh-keygen");
        keygen.args(["-p", "-N", "", "-f"]).arg(copy.path());
        let status = keygen.stdout(Stdio::null()).kill_on_drop(true).status().await.ok()?;
        if status.success() {
            return Some(copy);
        }
    }
    None
}

/// Returns [`SshCause::KeyLocked`] for the first key of `target` that needs a passphrase and is not
/// in an ssh-agent.
pub(crate) async fn locked_key_error(target: &SshTarget) -> Option<SshCause> {
    for file in key_files(target).await {
        if is_locked(&file).await && !is_in_agent(&file).await {
            return Some(SshCause::KeyLocked { file });
        }
    }
    None
}

/// Returns the first key of `target` if no key can be used without a passphrase.
async fn only_locked_key(target: &SshTarget) -> Option<PathBuf> {
    let mut locked = None;
    for file in key_files(target).await {
        if !is_locked(&file).await || is_in_agent(&file).await {
            return None;
        }
        locked.get_or_insert(file);
    }

    // The ssh-agent may hold other keys. ssh offers those only if the target names no identity
    // file.
    let (agent_has_keys, _) = run(Command::new("ssh-add").arg("-l")).await;
    if agent_has_keys && target.identity_file.is_none() {
        return None;
    }
    locked
}

async fn key_files(target: &SshTarget) -> Vec<PathBuf> {
    let mut key_files = match &target.identity_file {
        Some(file) => vec![file.clone()],
        None => configured_identity_files(target).await,
    };
    key_files.truncate(KEYS_MAX);
    key_files
}

async fn is_locked(file: &Path) -> bool {
    let Ok(file) = tokio::fs::File::open(file).await else { return false };
    let mut head = Zeroizing::new(Vec::with_capacity(KEY_HEAD_BYTES.into()));
    let is_read = file.take(KEY_HEAD_BYTES.into()).read_to_end(&mut head).await.is_ok();
    is_read && str::from_utf8(&head).is_ok_and(is_encrypted_key)
}

/// Returns whether the beginning of a private key file says that the key is encrypted.
fn is_encrypted_key(head: &str) -> bool {
    let mut lines = head.lines();
    let label = lines.next().unwrap_or_default();
    let second_line = lines.next().unwrap_or_default();
    match label {
        "-----BEGIN OPENSSH PRIVATE KEY-----" => !second_line.starts_with(NO_CIPHER_BASE64),
        // PKCS #8 (RFC 7468, section 11).
        "-----BEGIN ENCRYPTED PRIVATE KEY-----" => true,
        // PEM (RFC 1421, section 4.6.1.1).
        _ => second_line == "Proc-Type: 4,ENCRYPTED",
    }
}

/// Returns whether the user's ssh-agent holds the key in `file`, so that ssh can use it without a
/// passphrase.
async fn is_in_agent(file: &Path) -> bool {
    let (_, output) = run(Command::new("ssh-keygen").arg("-lf").arg(file)).await;
    let (_, held) = run(Command::new("ssh-add").arg("-l")).await;
    let fingerprint = output.split_whitespace().find(|word| word.starts_with("SHA256:"));
    fingerprint.is_some_and(|fingerprint| held.contains(fingerprint))
}

/// Runs `command`. Returns whether it succeeded, and its standard output followed by its standard
/// error.
async fn run(command: &mut Command) -> (bool, String) {
    let Ok(output) = command.stdin(Stdio::null()).kill_on_drop(true).output().await else {
        return (false, String::new());
    };
    let message = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&message).into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    #[ignore = "needs ssh-keygen: run by ./runtests.sh"]
    async fn locked_key_is_recognised_in_every_format() {
        let directory = tempfile::tempdir().unwrap();
        for format in ["RFC4716", "PKCS8", "PEM"] {
            for passphrase in ["", "correct horse"] {
                let file = directory.path().join(format!("{format}{}", passphrase.len()));
                let options = ["-q", "-t", "ecdsa", "-m", format, "-N", passphrase, "-f"];
                let (is_created, output) =
                    run(Command::new("ssh-keygen").args(options).arg(&file)).await;
                assert!(is_created, "{output}");

                assert_eq!(is_locked(&file).await, !passphrase.is_empty(), "{file:?}");
                assert!(!is_locked(&file.with_extension("pub")).await);
            }
        }
    }

    #[test]
    fn secret_file_of_a_mac_is_private_and_goes_with_its_value() {
        let secret = SecretFile::on(Platform::MacOs, "key").unwrap();
        let path = secret.path();
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "key");
        drop(secret);
        assert!(!path.exists());
    }
}
