//! The logs of an app from all members, merged by time.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{BoxStream, unfold};
use futures_util::{Stream, StreamExt as _};
use raptor_api::request::GetOwnLogs;
use raptor_api::{ClientError, LogRecord, LogsRequest};
use raptor_model::NodeId;
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::server::context::AgentContext;
use crate::server::routes::stream_of;
use crate::tasks::logs::{LogEvent, MergedLogs};

/// Lines that wait for a slow reader.
const QUEUE: usize = 256;

/// New lines are held for this long, so that those of several members can be sorted.
const SORTING_TIME: Duration = Duration::from_millis(250);
const SORTING_INTERVAL: Duration = Duration::from_millis(25);

/// New lines that are held at most.
const SORTED_MAX: usize = 100_000;

/// The answer to [`GetOwnLogs`].
pub(super) fn own(events: mpsc::Receiver<LogEvent>) -> impl Stream<Item = Option<LogRecord>> {
    stream_of(events).map(|event| match event {
        LogEvent::Line(record) => Some(record),
        LogEvent::Past => None,
    })
}

pub(super) fn merged(
    agent: AgentContext,
    query: LogsRequest,
    nodes: BTreeSet<NodeId>,
) -> impl Stream<Item = LogRecord> {
    let (sender, lines) = mpsc::channel(QUEUE);
    spawn(merge(agent, query, nodes, sender));
    stream_of(lines)
}

async fn merge(
    agent: AgentContext,
    query: LogsRequest,
    mut nodes: BTreeSet<NodeId>,
    lines: mpsc::Sender<LogRecord>,
) {
    let (started, started_at) = (Instant::now(), wall_clock());
    let mut sources: Vec<_> = nodes.iter().map(|node| open(&agent, *node, &query)).collect();
    let mut sorter = LineSorter::default();
    let mut past = MergedLogs::new(sources.iter_mut().map(past_lines)).await;
    while let Some(line) = past.next().await {
        if query.follow && line.at >= started_at {
            // Another member may have read its log before this line was written.
            sorter.add(Instant::now(), line);
        } else if lines.send(line).await.is_err() {
            return;
        }
    }
    drop(past);
    if !query.follow {
        return;
    }
    let (news, mut new_lines) = mpsc::channel(QUEUE);
    for source in sources {
        spawn(pass_on(source, news.clone()));
    }
    let mut records = agent.cluster().apps();
    let mut ticks = interval(SORTING_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = lines.closed() => return,
            () = agent.cluster().view().apps_changed(&records) => {
                records = agent.cluster().apps();
                let record = records.get(&query.app);
                let placed = record.into_iter().flat_map(|record| record.observed.nodes.values().flatten());
                for node in placed.copied().collect::<Vec<_>>() {
                    if nodes.insert(node) {
                        let since = u64::try_from(started.elapsed().as_millis()).ok();
                        let query = LogsRequest { since_ms: since, tail: None, ..query.clone() };
                        let source = open(&agent, node, &query);
                        spawn(pass_on(source, news.clone()));
                    }
                }
            }
            Some(line) = new_lines.recv(), if sorter.lines.len() < SORTED_MAX => {
                sorter.add(Instant::now(), line);
            }
            now = ticks.tick(), if !sorter.lines.is_empty() => {
                for line in sorter.take(now) {
                    if lines.send(line).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}

/// The lines of a member that were there when it was asked.
fn past_lines<'a>(source: &'a mut mpsc::Receiver<LogEvent>) -> BoxStream<'a, LogRecord> {
    let next = |source: &'a mut mpsc::Receiver<LogEvent>| async move {
        match source.recv().await {
            Some(LogEvent::Line(line)) => Some((line, source)),
            Some(LogEvent::Past) | None => None,
        }
    };
    unfold(source, next).boxed()
}

#[derive(Default)]
struct LineSorter {
    /// Each with the moment of its arrival.
    lines: Vec<(Instant, LogRecord)>,
}

impl LineSorter {
    fn add(&mut self, now: Instant, line: LogRecord) {
        self.lines.push((now, line));
    }

    /// The lines before which no other can arrive any more, in the order of time.
    fn take(&mut self, now: Instant) -> Vec<LogRecord> {
        let due = self.lines.iter().filter(|(arrived, _)| now - *arrived >= SORTING_TIME);
        let Some(last) = due.map(|(_, line)| line.at).max() else { return Vec::new() };
        let due = self.lines.extract_if(.., |(_, line)| line.at <= last);
        let mut due: Vec<LogRecord> = due.map(|(_, line)| line).collect();
        due.sort_by_key(|line| line.at);
        due
    }
}

async fn pass_on(mut source: mpsc::Receiver<LogEvent>, lines: mpsc::Sender<LogRecord>) {
    while let Some(event) = source.recv().await {
        if let LogEvent::Line(line) = event
            && lines.send(line).await.is_err()
        {
            return;
        }
    }
}

/// The log of one member. It ends early if the member cannot be reached.
fn open(agent: &AgentContext, node: NodeId, query: &LogsRequest) -> mpsc::Receiver<LogEvent> {
    if node == agent.me() {
        return agent.tasks().logs(&query.app, query);
    }
    let (sender, events) = mpsc::channel(QUEUE);
    let (client, request) = (agent.api().client(node), GetOwnLogs(query.clone()));
    let read = async move {
        let mut lines = client.lines(&request).await?;
        while let Some(line) = lines.next().await? {
            if sender.send(line.map_or(LogEvent::Past, LogEvent::Line)).await.is_err() {
                break;
            }
        }
        Ok::<(), ClientError>(())
    };
    spawn(async move {
        if let Err(error) = read.await {
            tracing::debug!(%error, "the log of a member ends");
        }
    });
    events
}

#[cfg(test)]
mod tests {
    use raptor_model::{LogStream, Timestamp};

    use super::*;

    #[test]
    fn new_lines_leave_in_the_order_of_time_although_some_arrive_late() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let mut sorter = LineSorter::default();
        let mut taken = Vec::new();
        // When each line arrives, and when it was written.
        for (arrived, at) in [(0, 0), (20, 10), (90, 80), (95, 30), (240, 230), (300, 235)] {
            taken.extend(sorter.take(after(arrived)));
            let (task, at) = ("shop.web.1.1".parse().unwrap(), Timestamp::from_millis(at));
            let text = String::new();
            sorter.add(after(arrived), LogRecord { task, at, stream: LogStream::Stdout, text });
        }
        taken.extend(sorter.take(after(490)));
        let times = |lines: &[LogRecord]| -> Vec<u64> {
            lines.iter().map(|line| line.at.as_millis()).collect()
        };
        assert_eq!(times(&taken), [0, 10, 30, 80, 230]);
        assert_eq!(times(&sorter.take(after(550))), [235]);
    }
}
