//! Reconnects members that have lost each other but that this home still reaches: it tells each of them
//! the others' endpoints. This is needed when all addresses have changed and the network carries no
//! announcements. Until then, commands talk to the member that reaches the most others.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use raptor_api::request::DeliverEviction;
use raptor_api::{AgentStatus, BootstrapInfo, BootstrapPeer, fields};
use raptor_model::{Member, Status};
use raptor_store::document::MEMBERS;
use tokio::time::Instant;

use crate::connect::agent::{self, Connection};
use crate::connect::contexts::{Context, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::connect::endpoint_cache::endpoints_from_drivers;
use crate::error::with_causes;
use crate::session::Session;

/// Endpoints to try, all in parallel.
const ENDPOINTS_MAX: usize = 16;

/// Time limit for the others to answer: usually they are off.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Every command waits this long for members that are off, or four times as long as the first answer took.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_millis(1_500);

/// Time limit for the members to find each other after that.
const MEETING_TIMEOUT: Duration = Duration::from_secs(10);

const INTERVAL: Duration = Duration::from_millis(200);

/// If the member that answered may be cut off, asks the members at `places`, too. Returns the one that
/// reaches the most others: for a member that is cut off, a healthy cluster seems to be dead.
pub(crate) async fn best_connected(
    session: &Session,
    first: Connection,
    took: Duration,
    places: &[Endpoint],
    context: Option<&Context>,
) -> Connection {
    if !first.status.may_be_cut_off() {
        return first;
    }
    let limit = (took * 4).clamp(ANSWER_TIMEOUT_MIN, ANSWER_TIMEOUT);
    let mut all = answering(session, &first, places.to_vec(), context, limit).await;
    let first_name = first.status.name.clone();
    let is_evicted = !session.dry_run && deliver_eviction(&first, &all).await;
    if !is_evicted {
        all.insert(0, first);
    }

    // The first one wins a tie.
    let best = (0..all.len()).rev().max_by_key(|place| {
        let status = &all[*place].status;
        (!status.role.is_worker(), status.members.alive)
    });
    let mut best = all.remove(best.unwrap_or_default());
    best.parted = all;
    if is_evicted {
        session.note(&format!("{first_name} was evicted; using {} instead", best.status.name));
    }
    best
}

/// Tells an isolated member of its eviction, if one of `others` has the proof. Returns whether it was evicted.
///
/// No member dials an evicted member. If it cannot dial them either, this command is their only contact.
async fn deliver_eviction(isolated: &Connection, others: &[Connection]) -> bool {
    if !isolated.status.links.is_empty() {
        return false;
    }

    for other in others {
        let Ok(document) = other.client.sections(&[MEMBERS]).await else { continue };
        let record = document[MEMBERS][isolated.status.node.to_string()].clone();
        let Ok(proof) = serde_json::from_value::<DeliverEviction>(record) else { continue };
        // The agent verifies the signature, so `other` need not be trusted.
        if matches!(isolated.client.call(&proof).await, Ok(true)) {
            return true;
        }
    }
    false
}

/// Replaces a connection to an isolated member with a connection to a full member that has evicted it.
///
/// A member that has not learned of its eviction still lists itself, so adding it through its own agent
/// would change nothing.
pub(crate) async fn avoid_evicted(session: &Session, connection: Connection) -> Connection {
    let AgentStatus { name, node, members, links, .. } = &connection.status;
    if members.all <= 1 || !links.is_empty() {
        return connection;
    }

    // An evicted member must not attract the command by evicting the others in its own document.
    let Ok(known) = connection.client.members().await else { return connection };
    let mut others = others(session, &connection).await;
    others.retain(|other| {
        known.iter().any(|member| member.id == other.status.node && !member.role.is_worker())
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

fn cut_off_warning(status: &AgentStatus) -> Option<String> {
    status.may_be_cut_off().then(|| {
        format!(
            "{} does not reach {} of the {} members; those that still run learn of this change when the \
             members find each other again",
            status.name, status.members.failed, status.members.all
        )
    })
}

/// Tells the members each other's endpoints if the one that answers has no link to any other. Returns
/// the members as they are afterwards.
///
/// The user can name a member's new address with `--connect`. The home saves it, so that the next member
/// that the user names is introduced to this one.
pub async fn introduce(
    session: &Session,
    connection: &Connection,
    members: Vec<Member>,
) -> Vec<Member> {
    let is_lost = |other: &&Connection| {
        let seen = members.iter().find(|member| member.id == other.status.node);
        seen.is_some_and(|member| member.status != Status::Alive)
    };
    let parted: Vec<&Connection> = connection.parted.iter().filter(is_lost).collect();
    let are_missing = members.len() > 1 && alive(&members) <= 1;
    if parted.is_empty() && (!are_missing || !connection.status.links.is_empty()) {
        return members;
    }
    // The known endpoints have just been tried then.
    let are_tried = connection.status.may_be_cut_off() && session.connect.is_none();
    let found =
        if parted.is_empty() { search(session, connection, are_tried).await } else { Vec::new() };
    let others: Vec<&Connection> = parted.into_iter().chain(&found).collect();
    let is_kept = session.connect.is_some() && keep(session, connection);
    if others.is_empty() {
        if is_kept {
            session.note(&format!(
                "{} has no link to other members. Name the address of one: `raptor --connect USER@ADDRESS \
                 members` connects both",
                connection.status.name
            ));
        }
        return members;
    }
    let count = others.len() + 1;
    session.note(&format!("{count} members do not reach each other: reconnecting them"));
    let expected = alive(&members) + others.len();
    let all: Vec<&Connection> = others.into_iter().chain([connection]).collect();
    let peer = |one: &&Connection| BootstrapPeer {
        id: one.status.node,
        endpoints: one.status.endpoints.clone(),
    };
    for one in &all {
        let bootstrap = BootstrapInfo {
            genesis: one.status.genesis.clone(),
            name: one.status.name.clone(),
            peers: all.iter().map(peer).collect(),
        };
        if let Err(error) = one.client.call(&bootstrap).await {
            session.detail(&format!("{}: {error}", one.endpoint));
        }
    }
    let deadline = Instant::now() + MEETING_TIMEOUT;
    let mut latest = members;
    while alive(&latest) < expected && Instant::now() < deadline {
        tokio::time::sleep(INTERVAL).await;
        latest = connection.client.members().await.unwrap_or(latest);
    }
    latest
}

fn alive(members: &[Member]) -> usize {
    members.iter().filter(|member| member.status == Status::Alive).count()
}

/// Saves the endpoint of a member if this home knows its cluster. Returns true if it is saved.
fn keep(session: &Session, connection: &Connection) -> bool {
    let status = &connection.status;
    let Ok(mut contexts) = read_contexts(session) else { return false };
    let genesis = contexts.contexts.get(&status.cluster).and_then(|known| known.genesis.as_ref());
    if genesis != Some(&status.genesis) {
        return false;
    }
    contexts.remember(&status.cluster, Some(&status.genesis), &connection.endpoint);
    let saved = contexts.save_cluster(&session.home, &status.cluster);
    saved.inspect_err(|error| session.detail(&with_causes(error))).is_ok()
}

/// The other members that answer this computer.
pub async fn others(session: &Session, connection: &Connection) -> Vec<Connection> {
    search(session, connection, false).await
}

async fn search(session: &Session, connection: &Connection, skips_known: bool) -> Vec<Connection> {
    let Ok(contexts) = read_contexts(session) else { return Vec::new() };
    let context = contexts.contexts.get(&connection.status.cluster);
    // `--connect` names only one member.
    let everywhere = Session { connect: None, ..session.clone() };
    let mut places = agent::candidates(&everywhere, context);
    let listed = endpoints_from_drivers(&everywhere, context, &places).await;
    if skips_known {
        places.clear();
    }
    places.extend(listed);
    answering(&everywhere, connection, places, context, ANSWER_TIMEOUT).await
}

/// The members at `places` that answer, without duplicates and the one that is connected already.
async fn answering(
    session: &Session,
    connection: &Connection,
    mut places: Vec<Endpoint>,
    context: Option<&Context>,
    limit: Duration,
) -> Vec<Connection> {
    places.retain(|place| *place != connection.endpoint);
    let tries = places.into_iter().take(ENDPOINTS_MAX).map(|place| async move {
        let session = session.without_sudo_prompt();
        let reached = agent::reach(&session, &place, context);
        tokio::time::timeout(limit, reached).await.ok()?.ok()
    });
    let reached: Vec<_> = stream::iter(tries).buffer_unordered(ENDPOINTS_MAX).collect().await;
    let mut seen = std::collections::BTreeSet::from([connection.status.node]);
    let is_other = |other: &Connection| {
        other.status.cluster_id == connection.status.cluster_id && seen.insert(other.status.node)
    };
    reached.into_iter().flatten().filter(is_other).collect()
}
