//! Logs in to the member at an endpoint over SSH.

use std::sync::Arc;

use raptor_machines::config::Home;
use raptor_machines::executor::{SshTunnel, spawned_key_file};
use raptor_machines::ssh::{Host, HostError, OpenSshHost, SshCause, SshTarget};
use raptor_model::{RequestId, SshDestination};

use crate::configuration;
use crate::connect::agent::FailureCause;
use crate::connect::contexts::Context;
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::connect::endpoint_cache;
use crate::error::CommandError;
use crate::session::Session;

/// Logs in to a machine. Returns the host, and whether root commands need sudo there.
pub(crate) async fn open_host(
    session: &Session,
    ssh: &SshEndpoint,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    log_in(session, target(session, ssh), None).await
}

fn target(session: &Session, ssh: &SshEndpoint) -> SshTarget {
    let mut target = SshTarget::new(ssh.destination.clone(), session.known_hosts());
    target.via = ssh.via.as_ref().map(|via| via.hosts().to_vec()).unwrap_or_default();
    target.identity_file.clone_from(&ssh.identity_file);
    target
}

fn with_settings(session: &Session, target: SshTarget) -> Result<SshTarget, CommandError> {
    let loaded = configuration::loaded(session, None)?;
    Ok(SshTarget { sudo: session.sudo.clone(), ..loaded.config.ssh.apply_to(target) })
}

async fn log_in(
    session: &Session,
    target: SshTarget,
    members: Option<&Context>,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    let mut target = with_settings(session, target).map_err(|error| error.render(false))?;
    let sudo = !target.destination.is_root();
    let mut host = OpenSshHost::connect(target.clone()).await;
    // The address may belong to another member in the meantime. Then its key is known, too.
    let is_another = |error: &HostError| {
        matches!(error.cause, SshCause::HostKeyChanged { .. } | SshCause::HostKeyNotRecorded)
    };
    if host.as_ref().is_err_and(is_another)
        && let Some(keys) =
            members.and_then(|context| endpoint_cache::member_keys(session, context))
    {
        target.host_key_alias = Some(keys.name);
        target.host_keys = keys.keys;
        host = OpenSshHost::connect(target).await.or(host);
    }
    Ok((Arc::new(host?), sudo))
}

/// Logs in and opens a tunnel to the agent. If the machine shows the host key of one of the `members`, it is
/// that member, whichever key its address had before.
pub(crate) async fn open_tunnel(
    session: &Session,
    ssh: &SshEndpoint,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let (host, sudo) = log_in(session, target(session, ssh), members).await?;
    Ok(SshTunnel::open(host, sudo).await?)
}

/// Like [`open_tunnel`], for a machine that a driver created for the machine request `request_id`.
pub(crate) async fn open_spawned(
    session: &Session,
    request_id: RequestId,
    destination: &SshDestination,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let target = spawned_target(session, request_id, destination);
    let (host, sudo) = log_in(session, target, members).await?;
    Ok(SshTunnel::open(host, sudo).await?)
}

fn spawned_target(session: &Session, id: RequestId, destination: &SshDestination) -> SshTarget {
    let mut target = SshTarget::new(destination.clone(), session.known_hosts());
    target.host_key_alias = Some(id.to_string());
    target.identity_file = Some(spawned_key_file(&Home::new(&session.home)));
    target
}

/// Logs in to this machine and no other member. It must show one of the `recorded` host keys, if any.
pub(crate) async fn open_machine(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    let Some(target) = machine_target(session, endpoint, recorded) else {
        return Err(format!("{endpoint} has no login").into());
    };
    log_in(session, target, None).await
}

/// The `ssh` command with which a person logs in as [`open_machine`] does.
pub(crate) fn login_command(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Option<Vec<String>> {
    let target = machine_target(session, endpoint, recorded)?;
    Some(with_settings(session, target).ok()?.command_line())
}

fn machine_target(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Option<SshTarget> {
    let mut target = match endpoint {
        Endpoint::Unix(_) => return None,
        Endpoint::Ssh(ssh) => target(session, ssh),
        Endpoint::Spawned { request_id, destination } => {
            spawned_target(session, *request_id, destination)
        }
    };
    if let Some((request_id, keys)) = recorded.filter(|(_, keys)| !keys.is_empty()) {
        (target.host_key_alias, target.host_keys) = (Some(request_id.to_string()), keys.to_vec());
    }
    Some(target)
}
