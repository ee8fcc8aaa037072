//! Reconnects members that have lost each other but that this host still reaches, by telling each
//! of them the others' endpoints.
//!
//! This is needed when all addresses have changed and the network carries no announcements. Until
//! the members are reconnected, commands talk to the member that reaches the most others.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use raptor_api::request::DeliverEviction;
use raptor_api::{AgentStatus, BootstrapInfo, BootstrapPeer};
use raptor_model::sections::MEMBERS_SECTION;
use raptor_model::{Member, Purpose, Status};
use raptor_planner::fields;
use tokio::time::Instant;

use crate::connect::agent::{self, Connection};
use crate::connect::contexts::{Context, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::connect::endpoint_cache::endpoints_from_drivers;
use crate::error::format_distinct_causes;
use crate::session::Session;

/// The maximum number of endpoints to try. All of them are tried in parallel.
const MAX_ENDPOINTS: usize = 16;

/// The longest time to wait for the other members, which are usually powered off.
const MAX_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest time to wait for the other members. A command waits four times as long as the first
/// member took to respond, if that is longer.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long members get to find each other after they have received each other's endpoints.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How often to check whether the members have found each other.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the connection to the member that reaches the most others. `first_latency` is how long
/// it took to connect to `first`.
///
/// The members at `endpoints` are only contacted if `first` may be cut off. To a member that is cut
/// off, a healthy cluster seems to be dead.
pub(crate) async fn best_connected(
    session: &Session,
    first: Connection,
    first_latency: Duration,
    endpoints: &[Endpoint],
    context: Option<&Context>,
) -> Connection {
    if !first.status.may_be_cut_off() {
        return first;
    }

    let timeout = (first_latency * 4).clamp(MIN_RESPONSE_TIMEOUT, MAX_RESPONSE_TIMEOUT);
    let mut all = connect_to_all(session, &first, endpoints.to_vec(), context, timeout).await;
    let first_name = first.status.name.clone();
    let is_evicted = !session.dry_run && deliver_eviction(&first, &all).await;
    if !is_evicted {
        all.insert(0, first);
    }

    // The first one wins a tie.
    let best = (0..all.len()).rev().max_by_key(|index| {
        let status = &all[*index].status;
        (status.role.may(Purpose::ServeOperator), status.members.alive)
    });
    let mut best = all.remove(best.unwrap_or_default());
    best.other_members = all;
    if is_evicted {
        session.note(&format!("{first_name} was evicted; using {} instead", best.status.name));
    }
    best
}

/// Delivers the proof of its eviction to an `isolated` member, if one of `others` has that proof.
/// Returns whether the member has accepted it.
///
/// No member connects to an evicted member. If the evicted member cannot connect to them either, it
/// can learn of its eviction only through this command.
async fn deliver_eviction(isolated: &Connection, others: &[Connection]) -> bool {
    if !isolated.status.links.is_empty() {
        return false;
    }

    for other in others {
        let Ok(document) = other.client.sections(&[MEMBERS_SECTION]).await else { continue };
        let Some(record) = fields::member(isolated.status.node).json(&document) else { continue };
        let Ok(proof) = serde_json::from_value::<DeliverEviction>(record.clone()) else { continue };
        // The agent verifies the signature, so `other` need not be trusted.
        if matches!(isolated.client.call(&proof).await, Ok(true)) {
            return true;
        }
    }
    false
}

/// Returns `connection`, unless its member is isolated and a reachable full member has evicted it.
/// In that case, returns a connection to that full member.
///
/// A member that has not learned of its eviction still lists itself, so adding it again through its
/// own agent would change nothing.
pub(crate) async fn avoid_evicted(session: &Session, connection: Connection) -> Connection {
    let AgentStatus { name, node, members, links, .. } = &connection.status;
    if members.all <= 1 || !links.is_empty() {
        return connection;
    }

    // An evicted member must not attract the command by evicting the others in its own document.
    let Ok(known) = connection.client.members().await else { return connection };
    let mut others = connect_to_other_members(session, &connection).await;
    others.retain(|other| {
        known
            .iter()
            .any(|member| member.id == other.status.node && member.role.may(Purpose::ServeOperator))
    });
    if others.is_empty() {
        session.note(&format!(
            "warning: only {name} is reachable. If the other members have evicted it, repeat this command \
             when one of them is reachable"
        ));
    }

    for other in others {
        if matches!(other.client.field(&fields::member(*node).evicted()).await, Ok(Some(true))) {
            session.note(&format!("{name} was evicted; using {} instead", other.status.name));
            return other;
        }
    }
    connection
}

/// Warns before a change through a member that may be cut off.
pub fn warn_if_cut_off(session: &Session, connection: &Connection) {
    if let Some(warning) = cut_off_warning(&connection.status) {
        session.note(&warning);
    }
}

/// Returns the warning for a member that may be cut off, or `None` if the member is well connected.
fn cut_off_warning(status: &AgentStatus) -> Option<String> {
    if !status.may_be_cut_off() {
        return None;
    }
    Some(format!(
        "{} cannot reach {} of the {} members; those that are still running will receive this change when \
         they reconnect",
        status.name, status.members.failed, status.members.all
    ))
}

/// Tells the members each other's endpoints if the connected member has lost members that this host
/// reaches. Returns the list of members as it is afterwards.
///
/// The user can name a member's new address with `--connect`. That address is saved, so that the
/// next member that the user names can be introduced to this one.
pub async fn introduce_lost_members(
    session: &Session,
    connection: &Connection,
    members: Vec<Member>,
) -> Vec<Member> {
    let is_lost = |other: &&Connection| {
        let seen = members.iter().find(|member| member.id == other.status.node);
        seen.is_some_and(|member| member.status != Status::Alive)
    };
    let parted: Vec<&Connection> = connection.other_members.iter().filter(is_lost).collect();
    let are_missing = members.len() > 1 && count_alive(&members) <= 1;
    if parted.is_empty() && (!are_missing || !connection.status.links.is_empty()) {
        return members;
    }

    // If the member may be cut off, opening the connection has just tried the known endpoints.
    let skip_known = connection.status.may_be_cut_off() && session.connect.is_none();
    let found =
        if parted.is_empty() { search(session, connection, skip_known).await } else { Vec::new() };
    let others: Vec<&Connection> = parted.into_iter().chain(&found).collect();
    let is_saved = session.connect.is_some() && save_endpoint(session, connection);
    if others.is_empty() {
        if is_saved {
            session.note(&format!(
                "{} has no link to other members. To reconnect it, run `raptor --connect USER@ADDRESS \
                 members` with the address of another member",
                connection.status.name
            ));
        }
        return members;
    }

    let count = others.len() + 1;
    session.note(&format!("{count} members cannot reach each other: reconnecting them"));
    let expected = count_alive(&members) + others.len();
    let all: Vec<&Connection> = others.into_iter().chain([connection]).collect();
    let peer = |member: &&Connection| BootstrapPeer {
        id: member.status.node,
        endpoints: member.status.endpoints.clone(),
    };
    for member in &all {
        let bootstrap = BootstrapInfo {
            genesis: member.status.genesis.clone(),
            name: member.status.name.clone(),
            peers: all.iter().map(peer).collect(),
        };
        if let Err(error) = member.client.call(&bootstrap).await {
            session.detail(&format!("{}: {error}", member.endpoint));
        }
    }

    let deadline = Instant::now() + RECONNECT_TIMEOUT;
    let mut latest = members;
    while count_alive(&latest) < expected && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        latest = connection.client.members().await.unwrap_or(latest);
    }
    latest
}

/// Counts the members that are alive.
fn count_alive(members: &[Member]) -> usize {
    members.iter().filter(|member| member.status == Status::Alive).count()
}

/// Saves the endpoint of `connection` if its cluster is known. Returns whether it was saved.
fn save_endpoint(session: &Session, connection: &Connection) -> bool {
    let status = &connection.status;
    let Ok(mut contexts) = read_contexts(session) else { return false };
    let genesis = contexts.contexts.get(&status.cluster).and_then(|known| known.genesis.as_ref());
    if genesis != Some(&status.genesis) {
        return false;
    }

    contexts.remember_as_preferred(&status.cluster, Some(&status.genesis), &connection.endpoint);
    let saved = contexts.save_cluster(&session.home, &status.cluster);
    saved.inspect_err(|error| session.detail(&format_distinct_causes(error))).is_ok()
}

/// Connects to all other members that this host can reach.
pub(crate) async fn connect_to_other_members(
    session: &Session,
    connection: &Connection,
) -> Vec<Connection> {
    search(session, connection, false).await
}

/// Connects to the other members at the stored endpoints and at those that the drivers list. With
/// `skip_known`, only the drivers' additional endpoints are tried.
async fn search(session: &Session, connection: &Connection, skip_known: bool) -> Vec<Connection> {
    let Ok(contexts) = read_contexts(session) else { return Vec::new() };
    let context = contexts.contexts.get(&connection.status.cluster);
    // `--connect` names only one member.
    let everywhere = Session { connect: None, ..session.clone() };
    let mut endpoints = agent::candidate_endpoints(&everywhere, context);
    let listed = endpoints_from_drivers(&everywhere, context, &endpoints).await;
    if skip_known {
        endpoints.clear();
    }
    endpoints.extend(listed);
    connect_to_all(&everywhere, connection, endpoints, context, MAX_RESPONSE_TIMEOUT).await
}

/// Connects to the members at `endpoints` in parallel. Returns one connection for each reachable
/// member of the cluster, except for the member behind `connection`.
async fn connect_to_all(
    session: &Session,
    connection: &Connection,
    mut endpoints: Vec<Endpoint>,
    context: Option<&Context>,
    timeout_per_member: Duration,
) -> Vec<Connection> {
    endpoints.retain(|endpoint| *endpoint != connection.endpoint);
    let attempts = endpoints.into_iter().take(MAX_ENDPOINTS).map(|endpoint| async move {
        let session = session.without_sudo_prompt();
        let reached = agent::open_without_cluster_check(&session, &endpoint, context);
        tokio::time::timeout(timeout_per_member, reached).await.ok()?.ok()
    });
    let reached: Vec<_> = stream::iter(attempts).buffer_unordered(MAX_ENDPOINTS).collect().await;

    let mut seen = std::collections::BTreeSet::from([connection.status.node]);
    let is_other = |other: &Connection| {
        other.status.cluster_id == connection.status.cluster_id && seen.insert(other.status.node)
    };
    reached.into_iter().flatten().filter(is_other).collect()
}
