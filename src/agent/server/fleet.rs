//! Handles the requests about the pool: changing its keys, and visiting its hosts.

use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::error::format_error_chain;
use raptor_api::fleet::{ChangePoolKey, SpareReport, SpareReports, VisitPurpose, VisitSpareHosts};
use raptor_api::request::GetDocument;
use raptor_api::{AgentError, WriteRequest};
use raptor_machines::compute::pool::keyring::{Keyring, public_key};
use raptor_machines::executor::MachineExecutor;
use raptor_model::secret::POOL_SSH_KEY_SECRET;
use raptor_model::{NodeId, Purpose, Status};
use raptor_sys::retry::retry_until;
use tokio::time::timeout;

use crate::cluster::facts::Fact;
use crate::fleet::FleetSnapshot;
use crate::peers::caller::COMMANDS_REFUSED_MESSAGE;
use crate::server::context::AgentContext;
use crate::server::routes::Routes;

/// How long a member waits for a new key or host that the caller already knows.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
const SYNC_INTERVAL: Duration = Duration::from_millis(100);

/// How long another member may take to log in to the spare hosts and report on them.
const VISIT_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn routes(routes: Routes) -> Routes {
    routes.json(change_key).json(visit)
}

fn executor(fleet: &FleetSnapshot) -> Result<&MachineExecutor, AgentError> {
    match &fleet.executor {
        Some(executor) if executor.config().accept.commands => Ok(executor),
        Some(_) => Err(AgentError::Conflict(COMMANDS_REFUSED_MESSAGE.to_owned())),
        None => {
            Err(AgentError::Unavailable("that member's configuration file is invalid".to_owned()))
        }
    }
}

async fn change_key(agent: AgentContext, request: ChangePoolKey) -> Result<String, AgentError> {
    let failed = |error: &dyn std::error::Error| AgentError::Unavailable(format_error_chain(error));
    let cluster = agent.fleet_snapshot().await?.cluster;
    let document = agent.api().call(agent.me(), &GetDocument::default()).await?;
    if request == ChangePoolKey::Create
        && let Some(key) = public_key(&document)
    {
        return Ok(key);
    }

    let previous =
        agent.vault().decrypt(POOL_SSH_KEY_SECRET).ok().and_then(|text| Keyring::parse(&text));
    let keyring = match (request, previous) {
        (
            ChangePoolKey::Rotate { after_theft: false } | ChangePoolKey::ForgetOlder { .. },
            None,
        ) => {
            return Err(AgentError::Unavailable(format!(
                "this member cannot read the secret {POOL_SSH_KEY_SECRET}"
            )));
        }
        (ChangePoolKey::ForgetOlder { current }, Some(mut keyring)) => {
            if keyring.public_key() != current {
                return Ok(keyring.public_key());
            }
            keyring.forget_older_keys();
            keyring
        }
        (_, previous) => {
            Keyring::generate(cluster, previous.as_ref()).map_err(|error| failed(&error))?
        }
    };

    let changes = keyring.document_changes(&document).map_err(|error| failed(&error))?;
    let write = WriteRequest { note: "change the pool's SSH keys".to_owned(), changes };
    agent.cluster().write(write).await?;
    Ok(keyring.public_key())
}

async fn visit(
    agent: AgentContext,
    mut request: VisitSpareHosts,
) -> Result<SpareReports, AgentError> {
    if request.is_forwarded {
        return Ok(visit_from_here(&agent, &request).await);
    }
    request.is_forwarded = true;

    // If possible, this member changes the keys alone. A check runs on all members, because each
    // publishes its findings.
    let mut reports = SpareReports::new();
    if request.purpose != VisitPurpose::Check {
        reports = visit_from_here(&agent, &request).await;
        request
            .hosts
            .retain(|name| reports.get(name).is_none_or(|report| !report.state.was_inspected()));
    }
    if request.hosts.is_empty() {
        return Ok(reports);
    }

    let mut visits = Vec::new();
    for (node, member) in agent.fleet_snapshot().await?.view.members {
        let has_visited = node == agent.me() && request.purpose != VisitPurpose::Check;
        if member.status == Status::Alive
            && member.role.may(Purpose::ManageMachines)
            && !has_visited
        {
            visits.push(visit_from(&agent, node, &request));
        }
    }
    for (name, report) in join_all(visits).await.into_iter().flatten().flatten() {
        if reports.get(&name).is_none_or(|known| report.state < known.state) {
            reports.insert(name, report);
        }
    }
    Ok(reports)
}

/// Asks `node` to log in to the spare hosts in `request`, and returns its reports. Returns `None`
/// if that member is unreachable or rejects commands.
async fn visit_from(
    agent: &AgentContext,
    node: NodeId,
    request: &VisitSpareHosts,
) -> Option<SpareReports> {
    if node == agent.me() {
        return Some(visit_from_here(agent, request).await);
    }
    timeout(VISIT_TIMEOUT, agent.api().call(node, request)).await.ok()?.ok()
}

/// Logs in to the spare hosts in `request` from this member, and returns a report for each. The
/// result is empty if this member cannot use the pool.
async fn visit_from_here(agent: &AgentContext, request: &VisitSpareHosts) -> SpareReports {
    let synced = retry_until(SYNC_TIMEOUT, SYNC_INTERVAL, || async {
        let fleet = agent.fleet_snapshot().await.ok()?;
        let has_key = fleet.executor.as_ref()?.pool_driver().decrypt_keyring().ok()?.public_key()
            == request.public_key;
        let has_hosts =
            request.hosts.iter().all(|name| fleet.view.sources.spare_hosts.contains_key(name));
        if has_key && has_hosts { Some(fleet) } else { None }
    });
    let Some(fleet) = synced.await else { return SpareReports::new() };
    let Ok(pool) = executor(&fleet).map(MachineExecutor::pool_driver) else {
        return SpareReports::new();
    };

    let visits = request.hosts.iter().map(|name| async {
        let finding = pool.visit_host(name, fleet.cluster, request.purpose).await?;
        if request.purpose == VisitPurpose::Check {
            let fact = Fact::SpareHost { name: name.clone(), state: Some(finding.state) };
            agent.cluster().announce_fact(fact).await;
        }
        Some((
            name.clone(),
            SpareReport { state: finding.state, detail: finding.detail, member: agent.me() },
        ))
    });
    join_all(visits).await.into_iter().flatten().collect()
}
