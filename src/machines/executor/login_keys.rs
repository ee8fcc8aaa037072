//! Manages the SSH keys of new machines: the keys that may log in, and the host key.
//!
//! The cluster has one login key of its own. Each member, and each host that runs `raptor spawn`,
//! also writes its public key to the document, so that any of them can finish the work on a
//! machine. Their private keys never leave their hosts.
//!
//! The first host key of a cloud machine is passed in its user data, so that the first connection
//! can be verified. But the provider stores user data, and every process on the machine can read
//! it. So as soon as the machine is a member, it generates a new host key that never leaves it.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::{ApiClient, WriteRequest};
use raptor_model::{ClusterRecords, FieldChange, MachineAccess};
use raptor_planner::fields;
use raptor_sys::clock::wall_clock;
use sha2::Digest;

use crate::cluster_key::{self, is_valid_public_key};
use crate::executor::MachineExecutor;
use crate::executor::batch::job::MachineToAdd;
use crate::executor::batch::{BatchContext, write_document_changes};
use crate::executor::create::RollbackState;
use crate::executor::ssh_ready::{LoginRetry, log_in};
use crate::ssh::{Host, Script, SshTarget};

/// The prefix of an SSH key's owner in the document if that owner is not a member. A digest of the
/// key follows the prefix. A member's key is stored under its node id instead.
pub const USER_OWNER_PREFIX: &str = "user-";

const KEYS_MAX: usize = 64;

impl MachineExecutor {
    /// Returns the public keys that may log in to a new machine of a compute type. The list is
    /// empty if the compute type does not use raptor's SSH keys.
    ///
    /// It contains the key of this home directory, the cluster's key, and the keys in the document
    /// behind `client`.
    ///
    /// # Errors
    ///
    /// Fails if the key of this home directory cannot be created or read.
    pub async fn authorized_keys(
        &self,
        compute_type: &str,
        client: Option<&ApiClient>,
    ) -> Result<Vec<String>> {
        let Some(own) = self.own_key(compute_type).await? else { return Ok(Vec::new()) };
        let document = match client {
            Some(client) => client.document().await.unwrap_or_default(),
            None => ClusterRecords::default(),
        };

        let others = trusted_keys(&document).into_iter().filter(|key| *key != own).take(KEYS_MAX);
        let others: Vec<String> = others.collect();
        let cluster_public_key = cluster_key::public_key_in_document(&document);
        Ok(std::iter::once(own).chain(cluster_public_key).chain(others).collect())
    }

    /// Writes this host's public SSH key to the document, unless it is there or the compute type
    /// does not use it. Also creates the cluster's SSH key if a new one is due.
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be created, or if the document cannot be read or written.
    pub async fn publish_key(&self, compute_type: &str, client: &ApiClient) -> Result<()> {
        let Some(own) = self.own_key(compute_type).await? else { return Ok(()) };
        let document = client.document().await.context("publish raptor's SSH key")?;
        let cluster = cluster_key::renewal_change_if_due(&document, wall_clock());
        let mut changes: Vec<FieldChange> =
            cluster.context("create the cluster's SSH key")?.into_iter().collect();

        if trusted_keys(&document).iter().all(|key| *key != own) {
            let owner = self
                .settings()
                .member
                .map_or_else(|| user_key_owner(&own), |node| node.to_string());
            changes.push(fields::ssh_key(&owner).set(&own));
            // Whoever can write to the document is trusted again, so lift an earlier revocation.
            changes.push(fields::revoked_ssh_key(&user_key_owner(&own)).unset());
        }
        if changes.is_empty() {
            return Ok(());
        }

        let note = "SSH keys for new machines".to_owned();
        client
            .write_document(&WriteRequest { note, changes })
            .await
            .context("publish raptor's SSH key")
    }
}

/// Returns the document changes that revoke the public key `line` of `owner`. New machines no
/// longer get the key, and existing machines remove it.
pub fn revocation_changes(owner: &str, line: &str) -> [FieldChange; 2] {
    [fields::ssh_key(owner).unset(), fields::revoked_ssh_key(&user_key_owner(line)).set(line)]
}

/// Returns the owner name for a key that belongs to no member: [`USER_OWNER_PREFIX`] and the start
/// of the key's SHA-256.
fn user_key_owner(key: &str) -> String {
    let digest = sha2::Sha256::digest(key);
    format!("{USER_OWNER_PREFIX}{}", data_encoding::HEXLOWER.encode(&digest[..8]))
}

/// Returns the public SSH keys of current members and of users. Malformed keys are skipped, because
/// each key becomes a line of `authorized_keys`.
fn trusted_keys(document: &ClusterRecords) -> Vec<String> {
    let is_trusted = |owner: &str| {
        let member = owner.parse().ok().map(fields::member);
        owner.starts_with(USER_OWNER_PREFIX)
            || member.is_some_and(|member| {
                member.exists(document) && !member.evicted().is_true(document)
            })
    };
    let mut keys = fields::ssh_keys().entries(document);
    keys.retain(|owner, key| is_trusted(owner) && is_valid_public_key(key));
    keys.into_values().collect()
}

/// A shell script that generates a second SSH host key, and prints its public half.
const GENERATE_HOST_KEY: &str = "set -eu
umask 077
cd /etc/ssh
rm -f .raptor_host_key .raptor_host_key.pub
ssh-keygen -q -t ed25519 -N '' -C raptor -f .raptor_host_key
cut -d ' ' -f 1,2 .raptor_host_key.pub
";

/// A shell script that replaces the SSH host key with the generated one, and reloads sshd. Open
/// sessions continue.
const ACTIVATE_HOST_KEY: &str = "set -eu
cd /etc/ssh
chmod 0644 .raptor_host_key.pub
mv -f .raptor_host_key ssh_host_ed25519_key
mv -f .raptor_host_key.pub ssh_host_ed25519_key.pub
if [ -d /run/systemd/system ]; then
    systemctl try-reload-or-restart ssh.service sshd.service 2>/dev/null || true
elif [ -d /run/openrc ] && command -v rc-service >/dev/null; then
    rc-service -q sshd reload
else
    pid=$(cat /run/sshd.pid 2>/dev/null || cat /var/run/sshd.pid 2>/dev/null || true)
    if [ -n \"$pid\" ]; then kill -HUP \"$pid\"; else pkill -HUP -o -x sshd; fi
fi
";

/// How long to retry a connection with the new key while sshd restarts.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

const ROTATE_STEP: &str = "replace its SSH host key";

impl BatchContext {
    /// Gives a cloud machine a new SSH host key. The document lists both keys until a login with
    /// the new key has succeeded, so that an interruption locks nobody out.
    pub(super) async fn renew_host_key(
        &self,
        job: &MachineToAdd,
        host: &dyn Host,
        target: &SshTarget,
        state: &mut RollbackState,
    ) -> Result<()> {
        let needs_sudo = !target.destination.is_root();
        let output = run_script(host, GENERATE_HOST_KEY, needs_sudo).await?;
        let key = output.trim().to_owned();
        if !key.starts_with("ssh-ed25519 ") || key.contains('\n') {
            return Err(anyhow!("{key:?} is not a host key").context(ROTATE_STEP));
        }

        let both = target.host_keys.iter().cloned().chain([key.clone()]).collect();
        self.record_host_keys(job, state, both).await?;
        run_script(host, ACTIVATE_HOST_KEY, needs_sudo).await?;

        let mut renewed = target.clone();
        renewed.host_keys = vec![key.clone()];
        let progress = self.executor.progress().as_ref();
        log_in(renewed, LoginRetry::for_new_machine(LOGIN_TIMEOUT), progress, None).await?;
        self.record_host_keys(job, state, vec![key]).await
    }

    /// Replaces the SSH host keys in the machine's record and in `state`. Does nothing if there is
    /// no cluster.
    async fn record_host_keys(
        &self,
        job: &MachineToAdd,
        state: &mut RollbackState,
        keys: Vec<String>,
    ) -> Result<()> {
        let (Some(MachineAccess::Ssh { host_keys, .. }), Some(client)) =
            (&mut state.access, self.gate.client())
        else {
            return Ok(());
        };
        let changes = vec![fields::machine(job.request_id).host_keys().set(&keys)];
        let note = format!("host key of {}", job.record.name);
        write_document_changes(&client, &note, changes).await?;
        *host_keys = keys;
        Ok(())
    }
}

/// Runs one script of the host key rotation, and returns its standard output. A non-zero exit
/// status is an error.
async fn run_script(host: &dyn Host, text: &str, sudo: bool) -> Result<String> {
    let mut script = Script::new(ROTATE_STEP, text);
    script.sudo = sudo;
    let output = host.script(script).await;
    let output = output.context(ROTATE_STEP)?;

    if output.status == 0 {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = output.stderr_summary();
    Err(anyhow!("status {}: {stderr}", output.status).context(ROTATE_STEP))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;

    const GOOD: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGJvZ3VzYm9ndXNib2d1c2JvZ3VzYm9ndXNib2d1c2Jv raptor";

    #[test]
    fn ssh_keys_of_evicted_members_and_malformed_keys_are_ignored() {
        let current = key(1).node_id();
        let evicted = key(2).node_id();
        let stranger = key(3).node_id();
        let document = json!({
            "members": {current.to_string(): {}, evicted.to_string(): {"evicted": true}},
            "ssh_keys": {
                current.to_string(): format!("{GOOD} 1"),
                evicted.to_string(): format!("{GOOD} 2"),
                stranger.to_string(): format!("{GOOD} 3"),
                user_key_owner(GOOD): GOOD,
                "user-a": format!("command=\"true\" {GOOD}"),
                "user-b": format!("{GOOD}\n{GOOD}"),
                "user-c": "ssh-ed25519 short",
                "user-d": 7,
            },
        });
        let mut found = trusted_keys(&document.into());
        found.sort_unstable();
        assert_eq!(found, [GOOD.to_owned(), format!("{GOOD} 1")]);
        assert_eq!(trusted_keys(&ClusterRecords::default()).len(), 0);
    }
}
