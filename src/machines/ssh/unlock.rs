//! Unlocks keys with a passphrase for as long as this program runs. It asks for each key once, for all
//! machines. `ssh-keygen` asks; the unlocked key exists only in memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};

use tokio::process::Command;
use tokio::sync::Mutex;

use crate::ssh::key_problems::only_locked_key;
use crate::ssh::secret_file::SecretFile;
use crate::ssh::target::SshTarget;

/// Most tries to enter a passphrase.
const TRIES_MAX: usize = 3;

/// Longest key file.
const KEY_LENGTH_MAX: u64 = 64 * 1024;

/// Called before a key's passphrase is asked for.
pub type PassphraseCallback = fn(&Path);

/// Set if there is a person at the terminal.
static ANNOUNCE: OnceLock<PassphraseCallback> = OnceLock::new();

/// The keys asked for; none if nobody knew the passphrase.
static KEYS: Mutex<BTreeMap<PathBuf, Option<Arc<SecretFile>>>> = Mutex::const_new(BTreeMap::new());

/// Allows asking for passphrases at this program's terminal.
pub fn ask_at_terminal(announce: PassphraseCallback) {
    let _set_before = ANNOUNCE.set(announce);
}

/// Asks before connecting if all keys of this target are locked.
pub async fn prepare(target: &SshTarget) {
    if ANNOUNCE.get().is_some()
        && let Some(file) = only_locked_key(target).await
    {
        unlock(&file).await;
    }
}

/// The unlocked key of a file; none if there is no terminal or nobody knows the passphrase.
pub(crate) async fn unlock(file: &Path) -> Option<Arc<SecretFile>> {
    let announce = ANNOUNCE.get()?;
    // Other callers wait for the same answer.
    let mut keys = KEYS.lock().await;
    if let Some(key) = keys.get(file) {
        return key.clone();
    }
    announce(file);
    let key = open(file).await.map(Arc::new);
    keys.insert(file.to_owned(), key.clone());
    key
}

/// A key that was unlocked before: the one of `file`, or any if `file` is none.
pub(crate) async fn unlocked(file: Option<&Path>) -> Option<Arc<SecretFile>> {
    ANNOUNCE.get()?;
    let keys = KEYS.lock().await;
    match file {
        Some(file) => keys.get(file).cloned().flatten(),
        None => keys.values().flatten().next().cloned(),
    }
}

async fn open(file: &Path) -> Option<SecretFile> {
    let is_short = std::fs::metadata(file).is_ok_and(|metadata| metadata.len() <= KEY_LENGTH_MAX);
    let text = is_short.then(|| std::fs::read_to_string(file).ok()).flatten()?;
    let copy = SecretFile::new(&text).ok()?;
    for _ in 0..TRIES_MAX {
        // It asks for the old passphrase and sets an empty new one on the copy.
        let mut keygen = Command::new("ssh-keygen");
        keygen.args(["-p", "-N", "", "-f"]).arg(copy.path());
        let ended = keygen.stdout(Stdio::null()).kill_on_drop(true).status().await.ok()?;
        if ended.success() {
            return Some(copy);
        }
    }
    None
}
