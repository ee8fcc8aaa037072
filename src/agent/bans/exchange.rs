//! Brings the ban list to the other members. Changes go to the neighbours, who pass them on. A comparison of
//! the whole list finds what was lost: with each new neighbour, and now and then with any member.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::AgentError;
use raptor_api::bans::{CompareBans, PushBans};
use raptor_model::{NodeId, Status};
use raptor_store::bans::BanEntry;
use raptor_sys::clock::wall_clock;
use tokio::time::{Instant, timeout};

use crate::bans::{BanContext, CHECK_INTERVAL};
use crate::cluster::handle::Command;

/// Entries in one request. The largest ones still fit into its body.
const PAGE: usize = 400;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(agent: &BanContext) {
    // The members that have got all changes since they were compared.
    let mut in_step = BTreeSet::<NodeId>::new();
    // Members start at different places, so that they do not all ask the same one.
    let (mut compared, mut compared_at) = (agent.cluster.me(), Instant::now());
    loop {
        agent.bans.has_unsent.notified().await;
        let Ok(view) = agent.cluster.event_loop().ask(Command::BanView).await else { continue };
        if !agent.bans.list().is_in_use() || view.role.is_worker() {
            continue;
        }
        let unsent = agent.bans.list().take_unsent();
        let mut living = BTreeSet::new();
        for (node, _, status) in &view.members {
            if *status == Status::Alive && *node != agent.cluster.me() {
                living.insert(*node);
            }
        }
        let mut targets: BTreeSet<NodeId> = view.neighbours.into_iter().collect();
        if !view.workers.is_empty() {
            // Workers pass nothing on, so each full member serves all up to the next one.
            let ring = living.range(agent.cluster.me()..).chain(living.range(..agent.cluster.me()));
            for node in ring {
                targets.insert(*node);
                if !view.workers.contains(node) {
                    break;
                }
            }
        }
        if compared_at.elapsed() >= CHECK_INTERVAL / 2
            && let Some(next) = living.iter().find(|node| **node > compared).or(living.first())
        {
            (compared, compared_at) = (*next, Instant::now());
            targets.insert(compared);
            in_step.remove(&compared);
        }
        let sent = targets.intersection(&living).map(|&node| {
            let changes = in_step.contains(&node).then_some(unsent.as_slice());
            async move { send(agent, node, changes).await.ok().map(|()| node) }
        });
        let reached = join_all(sent).await;
        in_step = reached.into_iter().flatten().collect();
    }
}

/// Sends the `changes`, or without them whatever `node` lacks.
async fn send(
    agent: &BanContext,
    node: NodeId,
    changes: Option<&[BanEntry]>,
) -> Result<(), AgentError> {
    let late = |_| AgentError::Unavailable("it took too long".to_owned());
    let lacking;
    let entries = if let Some(changes) = changes {
        changes
    } else {
        let request = CompareBans { digest: agent.bans.list().digest() };
        let theirs =
            timeout(REQUEST_TIMEOUT, agent.api.call(node, &request)).await.map_err(late)??;
        lacking = theirs.map(|theirs| agent.bans.list().differing(&theirs)).unwrap_or_default();
        lacking.as_slice()
    };
    for page in entries.chunks(PAGE) {
        let request = PushBans { clock: wall_clock(), entries: page.to_vec() };
        timeout(REQUEST_TIMEOUT, agent.api.call(node, &request)).await.map_err(late)??;
    }
    Ok(())
}
