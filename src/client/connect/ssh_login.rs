//! Logs in to the member at an endpoint over SSH.

use std::sync::Arc;

use raptor_machines::config::Home;
use raptor_machines::executor::{SshTunnel, spawned_key_file};
use raptor_machines::ssh::{Host, HostError, OpenSshHost, SshCause, SshTarget};
use raptor_model::{RequestId, SshDestination};

use crate::configuration;
use crate::connect::agent::error::FailureCause;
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
    log_in(session, ssh_target(session, ssh), None).await
}

/// Returns the SSH target for a login that the user has specified.
fn ssh_target(session: &Session, ssh: &SshEndpoint) -> SshTarget {
    let mut target = SshTarget::new(ssh.destination.clone(), session.known_hosts_path());
    target.via = ssh.via.as_ref().map_or_default(|via| via.hosts().to_vec());
    target.identity_file.clone_from(&ssh.identity_file);
    target
}

/// Applies the user's `ssh` settings and the session's sudo prompt to `target`.
fn with_settings(session: &Session, target: SshTarget) -> Result<SshTarget, CommandError> {
    let loaded = configuration::load_trusted(session, None)?;
    Ok(SshTarget { sudo: session.sudo.clone(), ..loaded.config.ssh.apply_to(target) })
}

/// Logs in to `target`. Returns the host, and whether root commands need sudo there.
///
/// If `members` is given, the host key of any of these members is accepted too.
async fn log_in(
    session: &Session,
    target: SshTarget,
    members: Option<&Context>,
) -> Result<(Arc<dyn Host>, bool), FailureCause> {
    let mut target = with_settings(session, target).map_err(|error| error.render(false))?;
    let sudo = !target.destination.is_root();
    let mut host = OpenSshHost::connect(target.clone()).await;

    // The address may now belong to another member, whose host key is known too.
    let is_key_mismatch = |error: &HostError| {
        matches!(error.cause, SshCause::HostKeyChanged { .. } | SshCause::HostKeyNotRecorded)
    };
    if host.as_ref().is_err_and(is_key_mismatch)
        && let Some(keys) =
            members.and_then(|context| endpoint_cache::stored_member_host_keys(session, context))
    {
        target.host_key_alias = Some(keys.name);
        target.host_keys = keys.keys;
        host = OpenSshHost::connect(target).await.or(host);
    }
    Ok((Arc::new(host?), sudo))
}

/// Logs in and opens a tunnel to the agent. A machine that presents the host key of one of the
/// `members` is accepted as that member, whichever key its address had before.
pub(crate) async fn open_tunnel(
    session: &Session,
    ssh: &SshEndpoint,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let (host, sudo) = log_in(session, ssh_target(session, ssh), members).await?;
    Ok(SshTunnel::open(host, sudo).await?)
}

/// Like [`open_tunnel`], for a machine that a driver created for the machine request `request_id`.
pub(crate) async fn open_tunnel_to_spawned(
    session: &Session,
    request_id: RequestId,
    destination: &SshDestination,
    members: Option<&Context>,
) -> Result<Arc<SshTunnel>, FailureCause> {
    let target = spawned_target(session, request_id, destination);
    let (host, sudo) = log_in(session, target, members).await?;
    Ok(SshTunnel::open(host, sudo).await?)
}

/// Returns the SSH target for a machine that a driver created for the machine request `id`.
fn spawned_target(session: &Session, id: RequestId, destination: &SshDestination) -> SshTarget {
    let mut target = SshTarget::new(destination.clone(), session.known_hosts_path());
    target.host_key_alias = Some(id.to_string());
    target.identity_file = Some(spawned_key_file(&Home::new(&session.home)));
    target
}

/// Logs in to the machine at `endpoint`, without accepting the host keys of other members. Returns
/// the host, and whether root commands need sudo there.
///
/// `recorded` has the id of the machine's request and its recorded host keys. If there are any
/// keys, the machine must present one of them.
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

/// Returns the `ssh` command line with which the user can log in as [`open_machine`] does. Returns
/// `None` for a local socket, or if the configuration is invalid.
pub(crate) fn login_command(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Option<Vec<String>> {
    let target = machine_target(session, endpoint, recorded)?;
    Some(with_settings(session, target).ok()?.interactive_command())
}

/// Returns the SSH target for [`open_machine`], or `None` if `endpoint` is a local socket.
fn machine_target(
    session: &Session,
    endpoint: &Endpoint,
    recorded: Option<(RequestId, &[String])>,
) -> Option<SshTarget> {
    let mut target = match endpoint {
        Endpoint::Unix(_) => return None,
        Endpoint::Ssh(ssh) => ssh_target(session, ssh),
        Endpoint::Spawned { request_id, destination } => {
            spawned_target(session, *request_id, destination)
        }
    };
    if let Some((request_id, keys)) = recorded.filter(|(_, keys)| !keys.is_empty()) {
        target.host_key_alias = Some(request_id.to_string());
        target.host_keys = keys.to_vec();
    }
    Some(target)
}
