//! Starts the agents of members again when none of them runs and the user adds their machines again.

use std::path::Path;
use std::time::{Duration, Instant};

use raptor_api::error::chain;
use raptor_machines::provision::NOT_INSTALLED;
use raptor_machines::provision::service::restart_script;
use raptor_machines::ssh::{InstallPaths, Script};
use raptor_planner::machines::slave::SlaveTarget;

use crate::cli::connect::{Connection, Endpoint, SshEndpoint, agent, ssh_tunnel};
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;

/// Time limit for a started agent to answer.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);

/// Machines of a request that are asked whether they are members.
const NAMED_TRIES_MAX: usize = 8;

/// Interval between two attempts.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the agents of the `targets` that are known as members, and connects again. If that
/// does not help, the first error stays.
pub async fn restart_agents(
    globals: &GlobalOptions,
    targets: &[SlaveTarget],
    identity_file: Option<&Path>,
    failure: CliError,
) -> Result<Option<Connection>, CliError> {
    if let Some(connection) = at_named_places(globals, targets, identity_file).await? {
        return Ok(Some(connection));
    }
    let (mut is_started, mut is_missing) = (false, false);
    for ssh in known_endpoints(globals, targets)? {
        globals.note(&format!("{}: no member answers; starting its agent", ssh.destination));
        match start(globals, &ssh).await {
            Ok(()) => is_started = true,
            Err(why) if why.contains(NOT_INSTALLED) => {
                is_missing = true;
                globals.note(&format!("{}: {why}", ssh.destination));
            }
            Err(why) => globals.note(&format!("{}: {why}", ssh.destination)),
        }
    }
    let deadline = Instant::now() + RESTART_TIMEOUT;
    while is_started && Instant::now() < deadline {
        if let Ok(Some(connection)) = agent::open_if_known(globals).await {
            return Ok(Some(connection));
        }
        tokio::time::sleep(RESTART_INTERVAL).await;
    }
    if is_missing && !is_started {
        return Err(failure.with_hint(
            "if the cluster no longer exists, `raptor destroy --all` removes its record here; then \
             `raptor slave` or `spawn` creates a new one",
        ));
    }
    Err(failure)
}

/// Finds a member at the addresses in the request: a known member may have a new address.
async fn at_named_places(
    globals: &GlobalOptions,
    targets: &[SlaveTarget],
    identity_file: Option<&Path>,
) -> Result<Option<Connection>, CliError> {
    let contexts = agent::read_contexts(globals)?;
    let Some(cluster) = globals.cluster.clone().or(contexts.current) else { return Ok(None) };
    for target in targets.iter().take(NAMED_TRIES_MAX) {
        let ssh = Endpoint::Ssh(SshEndpoint {
            destination: target.destination.clone(),
            via: target.via.clone(),
            identity_file: identity_file.map(Path::to_owned),
        });
        match agent::open_at(globals, &ssh, &cluster).await {
            Ok(connection) => return Ok(Some(connection)),
            Err(unreached) => globals.detail(&format!("{ssh}: {unreached}")),
        }
    }
    Ok(None)
}

/// The endpoints of known members that are in the request.
fn known_endpoints(
    globals: &GlobalOptions,
    targets: &[SlaveTarget],
) -> Result<Vec<SshEndpoint>, CliError> {
    let contexts = agent::read_contexts(globals)?;
    let name = globals.cluster.clone().or_else(|| contexts.current.clone());
    let context = name.and_then(|name| contexts.contexts.get(&name).cloned());
    let known = context.into_iter().flat_map(|context| context.connections);
    let is_named =
        |ssh: &SshEndpoint| targets.iter().any(|target| target.destination == ssh.destination);
    let endpoints = known.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(ssh) if is_named(&ssh) => Some(ssh),
        _ => None,
    });
    Ok(endpoints.collect())
}

/// Starts the agent of a machine that was added with `slave`.
pub async fn start(globals: &GlobalOptions, ssh: &SshEndpoint) -> Result<(), String> {
    let (host, sudo) = ssh_tunnel::host(globals, ssh).await?;
    let mut script = Script::new("starting the agent", restart_script(&InstallPaths::default()));
    script.sudo = sudo;
    let output = host.script(script).await;
    let output = output.map_err(|error| chain(&error.cause))?;
    match output.status {
        0 => Ok(()),
        _ => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}
