//! Logs in to members over SSH, with this home's settings and host keys.

use std::sync::Arc;

use raptor_machines::config::Home;
use raptor_machines::executor::{SshTunnel, spawned_key_file};
use raptor_machines::ssh::{Host, HostError, OpenSshHost, SshCause, SshTarget};
use raptor_model::{RequestId, SshDestination};

use crate::cli::configuration;
use crate::cli::connect::contexts::Context;
use crate::cli::connect::endpoint::SshEndpoint;
use crate::cli::connect::endpoint_cache;
use crate::cli::connect::failure::FailureCause;
use crate::cli::global_options::GlobalOptions;

/// Logs in to a machine. Returns the host, and whether root commands need sudo there.
pub async fn host(
    globals: &GlobalOptions,
    ssh: &SshEndpoint,
) -> Result<(Arc<dyn Host>, bool), String> {
    let logged_in = log_in(globals, target(globals, ssh), None).await;
    logged_in.map_err(|cause| cause.why)
}

fn target(globals: &GlobalOptions, ssh: &SshEndpoint) -> SshTarget {
    let mut target = SshTarget::new(ssh.destination.clone(), globals.known_hosts());
    target.via = ssh.via.as_ref().map(|via| via.hosts().to_vec()).unwrap_or_default();
    target.identity_file.clone_from(&ssh.identity_file);
    target
}

async fn log_in(
    globals: &GlobalOptions,
    mut target: SshTarget,
    members: Option<&Context>,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    let config = configuration::loaded(globals, None).map_err(|error| error.render(false))?;
    let ssh = config.config.ssh;
    target.connect_timeout = ssh.connect_timeout();
    if target.identity_file.is_none() {
        target.identity_file = ssh.identity_file;
    }
    target.config_file = ssh.config_file;
    target.options =
        ssh.options.iter().map(|(option, value)| format!("{option}={value}")).collect();
    target.sudo_password.clone_from(&globals.sudo_password);
    let sudo = !target.destination.is_root();
    let mut host = OpenSshHost::connect(target.clone()).await;
    // The address may belong to another member in the meantime. Then its key is known, too.
    let is_another = |error: &HostError| {
        matches!(error.cause, SshCause::HostKeyChanged { .. } | SshCause::HostKeyNotRecorded)
    };
    if host.as_ref().is_err_and(is_another)
        && let Some(keys) =
            members.and_then(|context| endpoint_cache::member_keys(globals, context))
    {
        target.host_key_alias = Some(keys.name);
        target.host_keys = keys.keys;
        host = OpenSshHost::connect(target).await.or(host);
    }
    Ok((Arc::new(host?), sudo))
}

/// Logs in and opens a tunnel to the agent. If the machine shows the host key of one of the `members`, it is
/// that member, whichever key its address had before.
pub(super) async fn open(
    globals: &GlobalOptions,
    ssh: &SshEndpoint,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let (host, sudo) = log_in(globals, target(globals, ssh), members).await?;
    Ok(SshTunnel::open(host, sudo)?)
}

/// Like [`open`], for a machine that a driver created for the machine request `request_id`.
pub(super) async fn open_spawned(
    globals: &GlobalOptions,
    request_id: RequestId,
    destination: &SshDestination,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let mut target = SshTarget::new(destination.clone(), globals.known_hosts());
    target.host_key_alias = Some(request_id.to_string());
    target.identity_file = Some(spawned_key_file(&Home::new(&globals.home)));
    let (host, sudo) = log_in(globals, target, members).await?;
    Ok(SshTunnel::open(host, sudo)?)
}
