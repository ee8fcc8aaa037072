//! Replicates the ban list to the other members.
//!
//! Changes are pushed to the neighbours, which forward them. To repair lost changes, the whole list
//! is compared with each new neighbour, and periodically with every member in turn.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use raptor_api::AgentError;
use raptor_api::bans::{CompareBans, PushBans};
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use raptor_model::{NodeId, Purpose, Status};
use raptor_store::bans::BanEntry;
use raptor_sys::clock::wall_clock;
use tokio::time::{Instant, timeout};

use crate::bans::{BanContext, CHECK_INTERVAL};
use crate::cluster::handle::Command;

/// The maximum number of entries in one request. A page of the largest possible entries still fits
/// into the body.
const PAGE_SIZE: usize = 400;

/// Sends changes of the ban list to the other members whenever there are any. Never returns.
pub(super) async fn run(agent: &BanContext) {
    // These members have received every change since their list was last compared with ours.
    let mut in_sync = BTreeSet::<NodeId>::new();
    // Each member starts the rotation at its own ID, so that they do not all compare with the same
    // member.
    let mut compared = agent.cluster.me();
    let mut compared_at = Instant::now();

    loop {
        agent.bans.has_unsent.notified().await;
        let Ok(view) = agent.cluster.event_loop().ask(Command::BanView).await else { continue };
        if !agent.bans.list().is_in_use() || !view.role.may(Purpose::ChangeBans) {
            continue;
        }

        let unsent = agent.bans.list().take_unsent();
        let mut alive = BTreeSet::new();
        for (node, _, status) in &view.members {
            if *status == Status::Alive && *node != agent.cluster.me() {
                alive.insert(*node);
            }
        }

        let mut targets: BTreeSet<NodeId> = view.neighbours.into_iter().collect();
        if !view.workers.is_empty() {
            // Workers do not forward changes, so each full member serves the workers up to the next
            // full member.
            let ring = alive.range(agent.cluster.me()..).chain(alive.range(..agent.cluster.me()));
            for node in ring {
                targets.insert(*node);
                if !view.workers.contains(node) {
                    break;
                }
            }
        }
        if compared_at.elapsed() >= CHECK_INTERVAL / 2
            && let Some(next) = alive.iter().find(|node| **node > compared).or(alive.first())
        {
            compared = *next;
            compared_at = Instant::now();
            targets.insert(compared);
            in_sync.remove(&compared);
        }

        let sent = targets.intersection(&alive).map(|&node| {
            let changes = in_sync.contains(&node).then_some(unsent.as_slice());
            async move { send(agent, node, changes).await.ok().map(|()| node) }
        });
        let reached = join_all(sent).await;
        in_sync = reached.into_iter().flatten().collect();
    }
}

/// Pushes `changes` to `node`. If `changes` is `None`, compares both lists and pushes the entries
/// that differ.
async fn send(
    agent: &BanContext,
    node: NodeId,
    changes: Option<&[BanEntry]>,
) -> Result<(), AgentError> {
    let timed_out = |_| AgentError::Unavailable("it took too long".to_owned());
    let lacking;
    let entries = if let Some(changes) = changes {
        changes
    } else {
        let request = CompareBans { digest: agent.bans.list().digest() };
        let theirs = timeout(MEMBER_QUERY_TIMEOUT, agent.api.call(node, &request))
            .await
            .map_err(timed_out)??;
        lacking = theirs.map_or_default(|theirs| agent.bans.list().differing(&theirs));
        lacking.as_slice()
    };
    for page in entries.chunks(PAGE_SIZE) {
        let request = PushBans { clock: wall_clock(), entries: page.to_vec() };
        timeout(MEMBER_QUERY_TIMEOUT, agent.api.call(node, &request))
            .await
            .map_err(timed_out)??;
    }
    Ok(())
}
