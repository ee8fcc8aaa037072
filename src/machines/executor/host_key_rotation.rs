//! Replaces the SSH host key of a rented machine. Its first host key comes through its user data, so that the
//! first connection can be strict. The provider stores user data, and every process on the machine can read
//! it. So the machine gets a new host key, which never leaves it, as soon as it is a member.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::DocumentChange;
use raptor_model::MachineAccess;

use crate::executor::batch::{BatchContext, write};
use crate::executor::create::RollbackState;
use crate::executor::job::MachineToAdd;
use crate::executor::ssh_ready::{LoginRetry, log_in};
use crate::ssh::{Host, Script, SshTarget};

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

const STEP: &str = "replace its SSH host key";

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
            return Err(anyhow!("{key:?} is not a host key").context(STEP));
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
        let path = format!("machines.{}.access.host_keys", job.request_id);
        let changes = vec![DocumentChange::Set { path, value: serde_json::json!(keys) }];
        let note = format!("host key of {}", job.record.name);
        write(&client, &note, changes).await?;
        *host_keys = keys;
        Ok(())
    }
}

async fn run(host: &dyn Host, text: &str, sudo: bool) -> Result<String> {
    let mut script = Script::new(STEP, text);
    script.sudo = sudo;
    let output = host.script(script).await;
    let output = output.context(STEP)?;
    if output.status == 0 {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = output.stderr_summary();
    Err(anyhow!("status {}: {why}", output.status).context(STEP))
}
