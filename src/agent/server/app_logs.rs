//! Merges the logs of an app from all members into one stream, ordered by time.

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

/// The number of log lines that are buffered for a slow reader.
const QUEUE_CAPACITY: usize = 256;

/// How long new lines are held back, so that lines from several members can be sorted.
const SORTING_TIME: Duration = Duration::from_millis(250);
const SORTING_INTERVAL: Duration = Duration::from_millis(25);

/// The maximum number of new lines that are held back for sorting.
const SORTED_MAX: usize = 100_000;

/// Builds the response to [`GetOwnLogs`]. A `None` item separates the existing lines from the new
/// lines.
pub(super) fn own_log_stream(
    events: mpsc::Receiver<LogEvent>,
) -> impl Stream<Item = Option<LogRecord>> {
    stream_of(events).map(|event| match event {
        LogEvent::Line(record) => Some(record),
        LogEvent::EndOfBacklog => None,
    })
}

/// Returns the log lines that match `query` on `nodes`. When following, members that get tasks
/// later are added.
pub(super) fn merged_log_stream(
    agent: AgentContext,
    query: LogsRequest,
    nodes: BTreeSet<NodeId>,
) -> impl Stream<Item = LogRecord> {
    let (sender, lines) = mpsc::channel(QUEUE_CAPACITY);
    spawn(merge(agent, query, nodes, sender));
    stream_of(lines)
}

async fn merge(
    agent: AgentContext,
    query: LogsRequest,
    mut nodes: BTreeSet<NodeId>,
    lines: mpsc::Sender<LogRecord>,
) {
    let started = Instant::now();
    let started_at = wall_clock();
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

    let (new_line_sender, mut new_lines) = mpsc::channel(QUEUE_CAPACITY);
    for source in sources {
        spawn(forward_lines(source, new_line_sender.clone()));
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
                        spawn(forward_lines(source, new_line_sender.clone()));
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

/// Returns the lines that a member's log already contained when the request arrived.
fn past_lines<'a>(source: &'a mut mpsc::Receiver<LogEvent>) -> BoxStream<'a, LogRecord> {
    let next = |source: &'a mut mpsc::Receiver<LogEvent>| async move {
        match source.recv().await {
            Some(LogEvent::Line(line)) => Some((line, source)),
            Some(LogEvent::EndOfBacklog) | None => None,
        }
    };
    unfold(source, next).boxed()
}

/// Holds log lines back for [`SORTING_TIME`] and releases them in timestamp order.
#[derive(Default)]
struct LineSorter {
    /// The held lines, each with the time of its arrival.
    lines: Vec<(Instant, LogRecord)>,
}

impl LineSorter {
    fn add(&mut self, now: Instant, line: LogRecord) {
        self.lines.push((now, line));
    }

    /// Removes and returns the lines that no earlier line is expected to precede any more, ordered
    /// by time.
    fn take(&mut self, now: Instant) -> Vec<LogRecord> {
        let due = self.lines.iter().filter(|(arrived, _)| now - *arrived >= SORTING_TIME);
        let Some(last) = due.map(|(_, line)| line.at).max() else { return Vec::new() };
        let due = self.lines.extract_if(.., |(_, line)| line.at <= last);
        let mut due: Vec<LogRecord> = due.map(|(_, line)| line).collect();
        due.sort_by_key(|line| line.at);
        due
    }
}

async fn forward_lines(mut source: mpsc::Receiver<LogEvent>, lines: mpsc::Sender<LogRecord>) {
    while let Some(event) = source.recv().await {
        if let LogEvent::Line(line) = event
            && lines.send(line).await.is_err()
        {
            return;
        }
    }
}

/// Starts reading the log of `node`. The channel closes early if the member is unreachable.
fn open(agent: &AgentContext, node: NodeId, query: &LogsRequest) -> mpsc::Receiver<LogEvent> {
    if node == agent.me() {
        return agent.tasks().logs(&query.app, query);
    }
    let (sender, events) = mpsc::channel(QUEUE_CAPACITY);
    let client = agent.api().client(node);
    let request = GetOwnLogs(query.clone());
    let read = async move {
        let mut lines = client.stream_json_lines(&request).await?;
        while let Some(line) = lines.next().await? {
            if sender.send(line.map_or(LogEvent::EndOfBacklog, LogEvent::Line)).await.is_err() {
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
            let task = "shop.web.1.1".parse().unwrap();
            let at = Timestamp::from_millis(at);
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
