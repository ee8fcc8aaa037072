//! The stream with which a client follows the cluster.
//!
//! Each topic is a stream that reads its value only when the client takes the next line. So a slow
//! client gets the latest value, and nothing runs without a client.

use std::time::Duration;

use futures_util::stream::{BoxStream, select_all, unfold};
use futures_util::{Stream, StreamExt as _};
use raptor_api::watch::HEARTBEAT_INTERVAL;
use raptor_api::{AgentError, WatchRequest, WatchUpdate};
use raptor_planner::machines::BlockReason;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::handle::Command;
use crate::server::context::AgentContext;
use crate::server::routes::Routes;
use crate::server::{apps, presence};

/// How often a topic is read even without a signal. Some changes send no signal, such as a drifting
/// clock, or a link between two other members that none of this member's routes uses.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// The delay after each read of a topic, so that a burst of changes causes few reads.
const READ_PAUSE: Duration = Duration::from_millis(50);

/// The rate limits for sending a topic in which only measurements, such as round-trip times, have
/// changed.
const MEASUREMENT_INTERVAL_MIN: Duration = Duration::from_secs(10);
const MEASUREMENT_BYTES_PER_SECOND: u64 = 200;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.json_lines(|agent, request: WatchRequest| async move { Ok(updates(&agent, &request)) })
}

fn updates(agent: &AgentContext, request: &WatchRequest) -> BoxStream<'static, WatchUpdate> {
    let sampled = [
        (request.members, SampledTopic::Members),
        (request.status, SampledTopic::Status),
        (request.status, SampledTopic::Plan),
        (request.graph, SampledTopic::Graph),
    ];
    let sampled = sampled.into_iter().filter(|(is_wanted, _)| *is_wanted);
    let mut topics: Vec<_> = sampled.map(|(_, topic)| sample(agent.clone(), topic)).collect();
    if request.apps {
        topics.push(apps::follow_app_statuses(agent.clone()).map(WatchUpdate::Apps).boxed());
    }
    if let Some(latest) = request.events {
        topics.push(agent.journal().follow(latest).map(WatchUpdate::Events).boxed());
    }
    let me = match (request.operator.clone(), request.activity.clone()) {
        (Some(operator), Some(activity)) => Some(presence::LocalOperator { operator, activity }),
        _ => None,
    };
    if request.presence || me.is_some() {
        let is_wanted = request.presence;
        let people = presence::follow(agent, me).filter(move |_| std::future::ready(is_wanted));
        topics.push(people.map(WatchUpdate::Presence).boxed());
    }
    let handle = agent.event_loop().clone();
    with_heartbeats(select_all(topics)).take_until(async move { handle.stopped().await }).boxed()
}

/// Inserts a heartbeat whenever `updates` is idle. The result never ends, because a client may
/// subscribe to no topic and connect only to be listed as present.
fn with_heartbeats(
    updates: impl Stream<Item = WatchUpdate> + Unpin,
) -> impl Stream<Item = WatchUpdate> {
    unfold(updates.chain(futures_util::stream::pending()), |mut updates| async move {
        let update = timeout(HEARTBEAT_INTERVAL, updates.next()).await.ok().flatten();
        Some((update.unwrap_or(WatchUpdate::Heartbeat), updates))
    })
}

#[derive(Debug, Clone, Copy)]
enum SampledTopic {
    Members,
    Status,
    Plan,
    Graph,
}

impl SampledTopic {
    async fn read(self, agent: &AgentContext) -> Result<WatchUpdate, AgentError> {
        Ok(match self {
            Self::Members => WatchUpdate::Members(agent.cluster().members().await?),
            Self::Status => {
                WatchUpdate::Status(Box::new(agent.event_loop().ask(Command::Status).await?))
            }
            Self::Plan => WatchUpdate::Plan(agent.fleet_plan().await?),
            Self::Graph => WatchUpdate::Graph(agent.event_loop().ask(Command::Graph).await?),
        })
    }
}

fn sample(agent: AgentContext, topic: SampledTopic) -> BoxStream<'static, WatchUpdate> {
    let mut changes = agent.watch_changes();
    changes.mark_changed();
    let start = (agent, changes, Throttle::default(), Duration::ZERO);
    let updates = unfold(start, move |(agent, mut changes, mut throttle, mut pause)| async move {
        loop {
            sleep(std::mem::replace(&mut pause, READ_PAUSE)).await;
            let _ = timeout(READ_INTERVAL, changes.changed()).await;
            // A member without the document has no members yet; its status says so.
            if let Ok(update) = topic.read(&agent).await
                && throttle.admits(Instant::now(), &update)
            {
                return Some((update, (agent, changes, throttle, pause)));
            }
        }
    });
    updates.boxed()
}

/// Decides which values of a topic are sent: every change at once, but new measurements rarely.
#[derive(Debug, Default)]
struct Throttle {
    /// The last value that was sent, and the earliest time to send a value that differs only in
    /// measurements.
    sent: Option<(WatchUpdate, Instant)>,
}

impl Throttle {
    fn admits(&mut self, now: Instant, update: &WatchUpdate) -> bool {
        let is_due = self.sent.as_ref().is_none_or(|(sent, measurements_at)| {
            sent != update
                && (now >= *measurements_at
                    || without_measurements(sent) != without_measurements(update))
        });
        if is_due {
            let size = serde_json::to_vec(update).map_or(0, |json| json.len() as u64);
            let pause = Duration::from_secs(size.div_ceil(MEASUREMENT_BYTES_PER_SECOND));
            self.sent = Some((update.clone(), now + pause.max(MEASUREMENT_INTERVAL_MIN)));
        }
        is_due
    }
}

/// Returns a copy of `update` without the values that change constantly even in an idle cluster.
fn without_measurements(update: &WatchUpdate) -> WatchUpdate {
    let mut update = update.clone();
    match &mut update {
        WatchUpdate::Members(members) => {
            for member in members {
                member.rtt_ms = member.rtt_ms.and(Some(0.0));
                member.restarting_for_ms = member.restarting_for_ms.and(Some(0));
            }
        }
        WatchUpdate::Status(status) => {
            status.document_updates = status.document_updates.min(1);
            for link in &mut status.links {
                link.rtt_ms = None;
            }
        }
        WatchUpdate::Plan(plan) => {
            for wait in plan.waits.iter_mut().filter(|wait| wait.why == BlockReason::NotExpiring) {
                wait.message.clear();
            }
        }
        WatchUpdate::Graph(graph) => {
            for link in &mut graph.links {
                link.rtt_ms = None;
            }
        }
        _ => {}
    }
    update
}

#[cfg(test)]
mod tests {
    use raptor_api::{GraphLink, MeshGraph};

    use super::*;

    fn graph(links: usize, rtt_ms: f64, suspect: bool) -> WatchUpdate {
        let link = |a| GraphLink { a, b: a + 1, rtt_ms: Some(rtt_ms), suspect };
        WatchUpdate::Graph(MeshGraph { ring: Vec::new(), links: (0..links).map(link).collect() })
    }

    #[test]
    fn change_is_sent_at_once_and_a_new_measurement_later() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        for (seconds, rtt_ms, suspect, is_sent) in [
            (0, 1.0, false, true),
            (1, 2.0, false, false),
            (2, 2.0, true, true),
            (3, 3.0, true, false),
            (12, 3.0, true, true),
            (99, 3.0, true, false),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(throttle.admits(now, &graph(3, rtt_ms, suspect)), is_sent, "at {seconds} s");
        }
    }

    #[test]
    fn jitter_of_a_large_cluster_stays_within_its_bandwidth() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        let mut bytes = 0;
        assert!(throttle.admits(start, &graph(300, 0.0, false)));
        for seconds in 1..=600_u32 {
            let update = graph(300, seconds.into(), false);
            if throttle.admits(start + Duration::from_secs(seconds.into()), &update) {
                bytes += serde_json::to_vec(&update).unwrap().len();
            }
        }
        assert!((1..=600 * 210).contains(&bytes), "{bytes}");
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_follow_when_nothing_else_does() {
        let updates = with_heartbeats(futures_util::stream::iter([graph(1, 1.0, false)]));
        let lines: Vec<WatchUpdate> = updates.take(3).collect().await;
        assert_eq!(lines, [graph(1, 1.0, false), WatchUpdate::Heartbeat, WatchUpdate::Heartbeat]);
    }
}
