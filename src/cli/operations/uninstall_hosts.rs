//! `destroy --all` when no member answers. Uninstalls raptor from the machines that this computer
//! reaches over SSH, and then forgets the cluster.

use futures_util::{StreamExt, stream};
use raptor_api::error::chain;
use raptor_machines::config::Home;
use raptor_machines::executor::uninstall::uninstall_on;
use raptor_machines::executor::{PendingCluster, UninstallError};
use raptor_machines::machine_file::MachineFile;
use raptor_machines::ssh::{Command, InstallPaths, SshTarget};
use raptor_model::{Genesis, Name};

use crate::cli::connect::{Context, Endpoint, SshEndpoint, agent, ssh_tunnel};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::RETIRE_CONCURRENT;
use crate::cli::operations::cluster_snapshot::forget_names;
use crate::cli::operations::confirm::confirm;
use crate::cli::operations::plan_execution::{self, MachineResult};

/// Result of checking one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
enum HostState {
    /// A member of the cluster.
    Member,
    /// Not a member of the cluster.
    Nothing,
    /// It could not be checked.
    Unknown(String),
}

/// Completes `destroy --all`.
///
/// # Errors
/// `failure` if no machine can be checked; or the user declined.
pub async fn clear(globals: &GlobalOptions, failure: CliError) -> Result<ExitStatus, CliError> {
    let contexts = agent::read_contexts(globals)?;
    let Some(name) = globals.cluster.clone().or_else(|| contexts.current.clone()) else {
        return Err(failure);
    };
    let context = contexts.contexts.get(&name);
    let Some((genesis, ways)) = context.and_then(ways) else { return Err(failure) };
    let looks = ways.into_iter().map(|way| {
        let genesis = &genesis;
        async move { (look(globals, &way, genesis).await, way) }
    });
    let looks = stream::iter(looks).buffer_unordered(RETIRE_CONCURRENT);
    let found: Vec<(HostState, SshEndpoint)> = looks.collect().await;
    if found.iter().all(|(found, _)| matches!(found, HostState::Unknown(_))) {
        return Err(failure);
    }
    let text = plan(&found, &name);
    if globals.dry_run {
        let steps: Vec<&str> = text.lines().collect();
        globals.print_plan(&text, &serde_json::json!({ "steps": steps }))?;
        return Ok(ExitStatus::DONE);
    }
    globals.note(&format!("no member answers\n{}", text.trim_end()));
    confirm(globals, &format!("run these {} steps", text.lines().count())).await?;
    // Later, these addresses may belong to other machines with other keys.
    let host = |way: &SshEndpoint| {
        SshTarget::new(way.destination.clone(), globals.known_hosts()).key_name()
    };
    let hosts: Vec<String> = found.iter().map(|(_, way)| host(way)).collect();
    let work = found.into_iter().map(|(found, way)| finish(globals, found, way));
    let done = stream::iter(work).buffer_unordered(RETIRE_CONCURRENT);
    let outcomes: Vec<MachineResult> = done.collect().await;
    if outcomes.iter().all(|outcome| outcome.error.is_none()) {
        forget_names(globals, hosts);
        forget(globals, &name)?;
    }
    plan_execution::report(globals, &outcomes)
}

/// The cluster, and the SSH endpoints of its members.
fn ways(context: &Context) -> Option<(Genesis, Vec<SshEndpoint>)> {
    let known = context.connections.iter().chain(&context.endpoints);
    let ways = known.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(way) => Some(way.clone()),
        _ => None,
    });
    Some((context.genesis.clone()?, ways.collect()))
}

async fn look(globals: &GlobalOptions, way: &SshEndpoint, genesis: &Genesis) -> HostState {
    let (host, sudo) = match ssh_tunnel::host(globals, way).await {
        Ok(host) => host,
        Err(why) => return HostState::Unknown(why),
    };
    let path = Home::new(InstallPaths::default().home()).machine_file().display().to_string();
    let mut command = Command::new(["cat", path.as_str()]);
    command.sudo = sudo;
    match host.run(command).await {
        Ok(output) if output.status == 0 => {
            let file: Option<MachineFile> = serde_json::from_slice(&output.stdout).ok();
            let is_member = file.is_some_and(|file| file.genesis.as_ref() == Some(genesis));
            if is_member { HostState::Member } else { HostState::Nothing }
        }
        Ok(_) => HostState::Nothing,
        Err(error) => HostState::Unknown(chain(&error.cause)),
    }
}

fn plan(found: &[(HostState, SshEndpoint)], cluster: &Name) -> String {
    let members = found.iter().filter(|(found, _)| *found == HostState::Member);
    let steps = members.map(|(_, way)| format!("uninstall raptor from {}", way.destination));
    let last = format!("forget the cluster {cluster} on this computer\n");
    steps.chain([last]).collect::<Vec<_>>().join("\n")
}

async fn finish(globals: &GlobalOptions, found: HostState, way: SshEndpoint) -> MachineResult {
    let why = match found {
        HostState::Nothing => None,
        HostState::Unknown(why) => Some(why),
        HostState::Member => match ssh_tunnel::host(globals, &way).await {
            Ok((host, sudo)) => match uninstall_on(host.as_ref(), sudo).await {
                Ok(()) => None,
                Err(UninstallError::Raptor(why)) => Some(why),
                Err(other @ UninstallError::OtherMachine) => Some(other.summary()),
            },
            Err(why) => Some(why),
        },
    };
    let hint = "run `raptor destroy --all` again, or `sudo raptor clean` on that machine";
    MachineResult {
        machine: way.destination.to_string(),
        step: if why.is_none() { "nothing is left" } else { "uninstall raptor" }.to_owned(),
        hint: why.is_some().then(|| hint.to_owned()),
        error: why,
        ..MachineResult::default()
    }
}

fn forget(globals: &GlobalOptions, cluster: &Name) -> Result<(), CliError> {
    let mut contexts = agent::read_contexts(globals)?;
    contexts.remove(cluster);
    PendingCluster::forget(&Home::new(&globals.home), cluster);
    contexts.save(&globals.home).map_err(CliError::from)
}
