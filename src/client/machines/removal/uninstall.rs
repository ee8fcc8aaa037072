//! Uninstalls raptor over SSH from hosts whose cluster is unreachable.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use raptor_api::error::format_error_chain;
use raptor_machines::compute::no_secrets;
use raptor_machines::config::Home;
use raptor_machines::executor::destroy::uninstall::uninstall_on;
use raptor_machines::executor::{PendingCluster, UninstallError};
use raptor_machines::machine_file::MachineFile;
use raptor_machines::ssh::{Command, InstallPaths, SshTarget};
use raptor_model::{Genesis, Name, Timestamp};

use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::contexts::{Context, read_contexts};
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::connect::{agent, ssh_login};
use crate::error::{CommandError, to_user_error};
use crate::machines::cluster_snapshot::forget_host_keys;
use crate::machines::removal::forget_cluster;
use crate::machines::{DESTROY_CONCURRENT, MachineResult, RunReport, expiry};
use crate::session::Session;
use crate::{configuration, machines};

/// What a login to a host reveals about its membership.
#[derive(Debug, Clone, PartialEq, Eq)]
enum HostMembership {
    /// The host is a member. Its machine file tells whether two endpoints lead to the same host.
    Member(Box<MachineFile>),
    /// The host is not a member of the cluster.
    NotMember,
    /// The host could not be checked, for the given reason.
    Unknown(String),
}

/// Plans to complete a `destroy --all` for which no member is reachable, by uninstalling raptor
/// from the known hosts over SSH. Returns `failure` if no host can be checked.
pub(crate) async fn plan_uninstall_over_ssh(
    session: &Session,
    failure: CommandError,
    force: bool,
) -> Result<PlannedChange<'_, machines::TextPlan, RunReport>, CommandError> {
    let contexts = read_contexts(session)?;
    let Some(name) = session.cluster.clone().or_else(|| contexts.current.clone()) else {
        return Err(failure);
    };
    let context = contexts.contexts.get(&name);
    let Some((genesis, endpoints)) = context.and_then(ssh_endpoints) else { return Err(failure) };
    let checks = endpoints.into_iter().map(|endpoint| {
        let genesis = &genesis;
        async move { (check_host(session, &endpoint, genesis).await, endpoint) }
    });
    let checks = stream::iter(checks).buffer_unordered(DESTROY_CONCURRENT);
    let found: Vec<(HostMembership, SshEndpoint)> = checks.collect().await;
    if !force && found.iter().all(|(found, _)| matches!(found, HostMembership::Unknown(_))) {
        return Err(failure
            .with_detail("if its machines are gone for good, add --force to forget the cluster"));
    }

    // Later, these addresses may belong to other machines with other keys.
    let host = |endpoint: &SshEndpoint| {
        SshTarget::new(endpoint.destination.clone(), session.known_hosts_path()).known_hosts_name()
    };
    let hosts: Vec<String> = found.iter().map(|(_, endpoint)| host(endpoint)).collect();

    let found = without_repeated_hosts(found);
    let text = uninstall_steps(&found, &name);
    let plan = machines::TextPlan { steps: text.lines().map(str::to_owned).collect() };
    Ok(PlannedChange::new(plan, async move {
        session.note(&format!("no member is reachable\n{}", text.trim_end()));
        confirm(session, &format!("run these {} steps", text.lines().count())).await?;
        let work =
            found.into_iter().map(|(found, endpoint)| uninstall_host(session, found, endpoint));
        let done = stream::iter(work).buffer_unordered(DESTROY_CONCURRENT);
        let outcomes: Vec<MachineResult> =
            done.map(|host| host.into_warning_if_forced(force)).collect().await;
        if force {
            session.note("machines that no compute type could list may still exist and cost money");
        }
        if outcomes.iter().all(|outcome| outcome.error.is_none()) {
            forget_host_keys(session, hosts);
            forget_cluster(session, &name)?;
        }
        Ok(RunReport::from(outcomes))
    }))
}

/// Returns whether this home directory knows nothing of the cluster, or only machines that have
/// expired or were never created. Call it only after neither a member nor a driver has listed a
/// machine.
pub(crate) async fn is_nothing_left(session: &Session) -> Result<bool, CommandError> {
    if !agent::means_listed_cluster(session) {
        return Ok(false);
    }
    let config = configuration::load_trusted(session, None)?.config;
    let name = session.cluster.clone().or(read_contexts(session)?.current);
    let name = name.unwrap_or_else(|| config.cluster.name.clone());
    if session.yes {
        expiry::destroy_expired(session, &name, Timestamp::from_millis(u64::MAX)).await?;
    }
    let pending = PendingCluster::load(&Home::new(&session.home), &name)?;
    for (request_id, record) in pending.into_iter().flat_map(|pending| pending.machines) {
        let driver =
            configuration::open_driver(session, &config, &record.compute_type, no_secrets());
        let found = driver?.find(request_id).await;
        if found.map_err(|error| to_user_error(&error).with_hint(error.hint()))?.is_some() {
            return Ok(false);
        }
    }
    Ok(!read_contexts(session)?.contexts.contains_key(&name))
}

/// Returns the genesis of the cluster in `context`, and the SSH endpoints of its members. Returns
/// `None` if the genesis is unknown.
fn ssh_endpoints(context: &Context) -> Option<(Genesis, Vec<SshEndpoint>)> {
    let known = context.connections.iter().chain(&context.endpoints);
    let endpoints = known.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(endpoint) => Some(endpoint.clone()),
        _ => None,
    });
    Some((context.genesis.clone()?, endpoints.collect()))
}

async fn check_host(
    session: &Session,
    endpoint: &SshEndpoint,
    genesis: &Genesis,
) -> HostMembership {
    let (host, sudo) = match ssh_login::open_host(session, endpoint).await {
        Ok(host) => host,
        Err(cause) => return HostMembership::Unknown(cause.message),
    };
    let path = Home::new(InstallPaths::default().home()).machine_file().display().to_string();
    let mut command = Command::new(["cat", path.as_str()]);
    command.sudo = sudo;
    match host.run(command).await {
        Ok(output) if output.status == 0 => {
            match serde_json::from_slice::<MachineFile>(&output.stdout) {
                Ok(file) if file.genesis.as_ref() == Some(genesis) => {
                    HostMembership::Member(Box::new(file))
                }
                _ => HostMembership::NotMember,
            }
        }
        Ok(_) => HostMembership::NotMember,
        Err(error) => HostMembership::Unknown(format_error_chain(&error.cause)),
    }
}

/// Keeps only one endpoint for each member in `found`, because two concurrent uninstalls on one
/// host disturb each other.
fn without_repeated_hosts(
    found: Vec<(HostMembership, SshEndpoint)>,
) -> Vec<(HostMembership, SshEndpoint)> {
    let mut distinct: Vec<(HostMembership, SshEndpoint)> = Vec::new();
    for (state, endpoint) in found {
        let is_repeated = matches!(state, HostMembership::Member(_))
            && distinct.iter().any(|(earlier, _)| *earlier == state);
        if !is_repeated {
            distinct.push((state, endpoint));
        }
    }
    distinct
}

fn uninstall_steps(found: &[(HostMembership, SshEndpoint)], cluster: &Name) -> String {
    let members = found.iter().filter(|(found, _)| matches!(found, HostMembership::Member(_)));
    let steps =
        members.map(|(_, endpoint)| format!("uninstall raptor from {}", endpoint.destination));
    let last = format!("forget the cluster {cluster} on this computer\n");
    steps.chain([last]).collect::<Vec<_>>().join("\n")
}

async fn uninstall_host(
    session: &Session,
    found: HostMembership,
    endpoint: SshEndpoint,
) -> MachineResult {
    let mut details = Vec::new();
    let failure = match found {
        HostMembership::NotMember => None,
        HostMembership::Unknown(reason) => Some(reason),
        HostMembership::Member(_) => match ssh_login::open_host(session, &endpoint).await {
            Ok((host, sudo)) => match uninstall_on(host.as_ref(), sudo, &BTreeSet::new()).await {
                Ok(report) => {
                    details = report.notes();
                    None
                }
                Err(UninstallError::Raptor(reason)) => Some(reason),
                Err(other @ UninstallError::OtherMachine) => Some(other.summary()),
            },
            Err(cause) => Some(cause.message),
        },
    };
    let done = if details.is_empty() { "nothing is left" } else { "raptor uninstalled" };
    let hint = "run `raptor destroy --all` again, or `sudo raptor clean` on that machine; add --force to forget it";
    MachineResult {
        machine: endpoint.destination.to_string(),
        step: if failure.is_none() { done } else { "uninstall raptor" }.to_owned(),
        hint: failure.is_some().then(|| hint.to_owned()),
        error: failure,
        details,
        ..MachineResult::default()
    }
}
