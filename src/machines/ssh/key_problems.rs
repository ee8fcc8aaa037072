//! Finds problems with secret keys after a refused login: without a terminal, ssh skips a locked key
//! silently.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::Command;

use crate::ssh::error::SshCause;
use crate::ssh::host_key_lookup::configured_keys;
use crate::ssh::target::SshTarget;

/// Most keys to check.
const KEYS_MAX: usize = 8;

/// The first key of this target that is locked and not in an ssh-agent.
pub(crate) async fn fault_of_key(target: &SshTarget) -> Option<SshCause> {
    for file in files(target).await {
        if is_locked(&file).await && !is_in_agent(&file).await {
            return Some(SshCause::KeyLocked { file });
        }
    }
    None
}

/// The first key of this target, if all of its keys are locked.
pub(crate) async fn only_locked_key(target: &SshTarget) -> Option<PathBuf> {
    let mut locked = None;
    for file in files(target).await {
        if !is_locked(&file).await || is_in_agent(&file).await {
            return None;
        }
        locked.get_or_insert(file);
    }
    // The agent may have other keys, which are not files here.
    let (holds, _) = run(Command::new("ssh-add").arg("-l")).await;
    locked.filter(|_| !holds || target.identity_file.is_some())
}

async fn files(target: &SshTarget) -> Vec<PathBuf> {
    let mut files = match &target.identity_file {
        Some(file) => vec![file.clone()],
        None => configured_keys(target).await,
    };
    files.truncate(KEYS_MAX);
    files
}

/// Whether it has a passphrase.
async fn is_locked(file: &Path) -> bool {
    let (opens, said) =
        run(Command::new("ssh-keygen").args(["-y", "-P", "", "-f"]).arg(file)).await;
    !opens && said.contains("passphrase")
}

/// Whether the user's ssh-agent has it: then it was offered.
async fn is_in_agent(file: &Path) -> bool {
    let (_, output) = run(Command::new("ssh-keygen").arg("-lf").arg(file)).await;
    let (_, held) = run(Command::new("ssh-add").arg("-l")).await;
    let fingerprint = output.split_whitespace().find(|word| word.starts_with("SHA256:"));
    fingerprint.is_some_and(|fingerprint| held.contains(fingerprint))
}

/// Whether the command succeeded, and its output.
async fn run(command: &mut Command) -> (bool, String) {
    let Ok(output) = command.stdin(Stdio::null()).kill_on_drop(true).output().await else {
        return (false, String::new());
    };
    let said = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&said).into_owned())
}
