//! The SSH keys of new machines: those that may log in, and the host key.
//!
//! The cluster has one login key of its own. Each member, and each computer that runs `raptor spawn`, also
//! writes its public key into the document, so that any of them can finish the work on a machine. Secret keys
//! never leave their computer.
//!
//! The first host key of a rented machine comes through its user data, so that the first connection can be
//! strict. The provider stores user data, and every process on the machine can read it. So the machine gets a
//! new host key, which never leaves it, as soon as it is a member.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::{ApiClient, WriteRequest, fields};
use raptor_model::{FieldChange, MachineAccess};
use raptor_store::document::SSH_KEYS;
use raptor_sys::clock::wall_clock;
use serde_json::Value;
use sha2::Digest;

use crate::cluster_key::{self, is_key};
use crate::executor::MachineExecutor;
use crate::executor::batch::{BatchContext, MachineToAdd, write};
use crate::executor::create::RollbackState;
use crate::executor::ssh_ready::{LoginRetry, log_in};
use crate::ssh::{Host, Script, SshTarget};

/// The owner of a key is a member's id, or this with a digest of the key for a computer that is no member.
pub const USER: &str = "user-";

const KEYS_MAX: usize = 64;

impl MachineExecutor {
    /// Returns the public keys that may log in to a new machine of a compute type: this home's key, which is
    /// created on first use, the cluster's key, and those in the document behind `client`. The list is empty
    /// if the compute type does not use SSH.
    pub async fn authorized_keys(
        &self,
        compute_type: &str,
        client: Option<&ApiClient>,
    ) -> Result<Vec<String>> {
        let Some(own) = self.own_key(compute_type).await? else { return Ok(Vec::new()) };
        let document = match client {
            Some(client) => client.document().await.unwrap_or_default(),
            None => Value::Null,
        };
        let others = keys_of(&document).filter(|key| *key != own).take(KEYS_MAX);
        let others: Vec<String> = others.map(str::to_owned).collect();
        let clusters = cluster_key::public_of(&document);
        Ok(std::iter::once(own).chain(clusters).chain(others).collect())
    }

    /// Writes this computer's public key for a compute type into the document, unless it is there. It also
    /// creates the cluster's key if that is missing.
    pub async fn publish_key(&self, compute_type: &str, client: &ApiClient) -> Result<()> {
        let Some(own) = self.own_key(compute_type).await? else { return Ok(()) };
        let document = client.document().await.context("publish raptor's SSH key")?;
        let cluster = cluster_key::renewal(&document, wall_clock());
        let mut changes: Vec<FieldChange> =
            cluster.context("create the cluster's SSH key")?.into_iter().collect();
        if keys_of(&document).all(|key| key != own) {
            let holder = self.settings().member.map_or_else(|| user(&own), |node| node.to_string());
            changes.push(fields::ssh_key(&holder).set(&own));
            // Who can write this is trusted again.
            changes.push(fields::revoked_ssh_key(&user(&own)).unset());
        }
        if changes.is_empty() {
            return Ok(());
        }
        let note = "SSH keys for new machines".to_owned();
        client.write(&WriteRequest { note, changes }).await.context("publish raptor's SSH key")
    }
}

/// The changes that keep the key `line` of `owner` from new machines, and remove it from the others.
pub fn revocation(owner: &str, line: &str) -> [FieldChange; 2] {
    [fields::ssh_key(owner).unset(), fields::revoked_ssh_key(&user(line)).set(line)]
}

fn user(key: &str) -> String {
    let digest = sha2::Sha256::digest(key);
    format!("{USER}{}", data_encoding::HEXLOWER.encode(&digest[..8]))
}

/// The keys of current members and of computers that are not members. Malformed keys are skipped, because
/// each key becomes a line of `authorized_keys`.
fn keys_of(document: &Value) -> impl Iterator<Item = &str> {
    let members = document.get("members");
    let is_trusted = move |holder: &str| {
        let member = members.and_then(|members| members.get(holder));
        holder.starts_with(USER)
            || member.is_some_and(|member| member.get("evicted") != Some(&Value::Bool(true)))
    };
    let keys = document.get(SSH_KEYS).and_then(Value::as_object).into_iter().flatten();
    let keys = keys.filter(move |(holder, _)| is_trusted(holder));
    keys.filter_map(|(_, key)| key.as_str().filter(|key| is_key(key)))
}

/// Creates a key beside the machine's current one and prints its public half.
const MAKE: &str = "set -eu
umask 077
cd /etc/ssh
rm -f .raptor_host_key .raptor_host_key.pub
ssh-keygen -q -t ed25519 -N '' -C raptor -f .raptor_host_key
cut -d ' ' -f 1,2 .raptor_host_key.pub
";

/// Replaces the current key with the new one and makes sshd load it. Open sessions continue.
const TAKE: &str = "set -eu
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
    /// Gives a rented machine a new host key. The document lists both keys until the machine answers with the
    /// new one, so an interruption locks nobody out.
    pub(super) async fn renew_host_key(
        &self,
        job: &MachineToAdd,
        host: &dyn Host,
        target: &SshTarget,
        reached: &mut RollbackState,
    ) -> Result<()> {
        let needs_sudo = !target.destination.is_root();
        let output = run(host, MAKE, needs_sudo).await?;
        let key = output.trim().to_owned();
        if !key.starts_with("ssh-ed25519 ") || key.contains('\n') {
            return Err(anyhow!("{key:?} is not a host key").context(ROTATE_STEP));
        }
        let both = target.host_keys.iter().cloned().chain([key.clone()]).collect();
        self.note_host_keys(job, reached, both).await?;
        run(host, TAKE, needs_sudo).await?;
        let mut renewed = target.clone();
        renewed.host_keys = vec![key.clone()];
        let progress = self.executor.progress().as_ref();
        log_in(renewed, LoginRetry::with_new(LOGIN_TIMEOUT), progress, None).await?;
        self.note_host_keys(job, reached, vec![key]).await
    }

    async fn note_host_keys(
        &self,
        job: &MachineToAdd,
        reached: &mut RollbackState,
        keys: Vec<String>,
    ) -> Result<()> {
        let (Some(MachineAccess::Ssh { host_keys, .. }), Some(client)) =
            (&mut reached.access, self.gate.client())
        else {
            return Ok(());
        };
        let changes = vec![fields::machine(job.request_id).host_keys().set(&keys)];
        let note = format!("host key of {}", job.record.name);
        write(&client, &note, changes).await?;
        *host_keys = keys;
        Ok(())
    }
}

async fn run(host: &dyn Host, text: &str, sudo: bool) -> Result<String> {
    let mut script = Script::new(ROTATE_STEP, text);
    script.sudo = sudo;
    let output = host.script(script).await;
    let output = output.context(ROTATE_STEP)?;
    if output.status == 0 {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = output.stderr_summary();
    Err(anyhow!("status {}: {why}", output.status).context(ROTATE_STEP))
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
        let (stays, went, never) = (key(1).node_id(), key(2).node_id(), key(3).node_id());
        let document = json!({
            "members": {stays.to_string(): {}, went.to_string(): {"evicted": true}},
            "ssh_keys": {
                stays.to_string(): format!("{GOOD} 1"),
                went.to_string(): format!("{GOOD} 2"),
                never.to_string(): format!("{GOOD} 3"),
                user(GOOD): GOOD,
                "user-a": format!("command=\"true\" {GOOD}"),
                "user-b": format!("{GOOD}\n{GOOD}"),
                "user-c": "ssh-ed25519 short",
                "user-d": 7,
            },
        });
        let mut found: Vec<&str> = keys_of(&document).collect();
        found.sort_unstable();
        assert_eq!(found, [GOOD.to_owned(), format!("{GOOD} 1")]);
        assert_eq!(keys_of(&Value::Null).count(), 0);
    }
}
