//! The logs of an app on this member: the lines of all its tasks, in the order of time.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use raptor_api::{LogRecord, LogsRequest};
use raptor_model::{LogQuery, TaskId, Timestamp};
use raptor_runtime::{Runtimes, TaskRuntime};
use raptor_sys::clock::wall_clock;
use tokio::sync::mpsc;

use crate::services::AppsHandle;

/// Lines that wait for a slow reader.
const QUEUE: usize = 256;

/// A part of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogEvent {
    /// A line.
    Line(LogRecord),
    /// All lines before this one were there when the log was asked for, and are sorted.
    Past,
}

/// Merges logs whose lines are in the order of time.
pub struct MergedLogs<'a> {
    /// The next line of each log, and the rest of it.
    logs: Vec<(LogRecord, BoxStream<'a, LogRecord>)>,
}

impl<'a> MergedLogs<'a> {
    /// Waits for the first line of each.
    pub async fn new(sources: impl IntoIterator<Item = BoxStream<'a, LogRecord>>) -> Self {
        let mut logs = Vec::new();
        for mut source in sources {
            if let Some(first) = source.next().await {
                logs.push((first, source));
            }
        }
        Self { logs }
    }

    /// The next line; none at the end of all logs.
    pub async fn next(&mut self) -> Option<LogRecord> {
        let logs = self.logs.iter().enumerate();
        let (index, _) = logs.min_by_key(|(_, (line, _))| line.at)?;
        let (line, rest) = &mut self.logs[index];
        match rest.next().await {
            Some(next) => Some(std::mem::replace(line, next)),
            None => Some(self.logs.remove(index).0),
        }
    }
}

impl AppsHandle {
    /// The lines of an app's tasks on this member, and [`LogEvent::Past`] after those that were there. With
    /// `follow` it goes on with the tasks that replace them, until the receiver is dropped.
    pub fn logs(&self, app: &str, request: &LogsRequest) -> mpsc::Receiver<LogEvent> {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (apps, app, request) = (self.clone(), app.to_owned(), request.clone());
        tokio::spawn(async move { apps.send_logs(&app, &request, &sender).await });
        receiver
    }

    /// The tasks that a runtime knows. One that is about to start has no log yet.
    fn task_ids(&self, app: &str, service: Option<&String>) -> BTreeSet<TaskId> {
        let own = self.own.borrow();
        let tasks = own.tasks.iter().filter(|(_, task)| task.status.is_some());
        tasks.map(|(id, _)| id).filter(|id| is_meant(id, app, service)).cloned().collect()
    }

    async fn send_logs(&self, app: &str, request: &LogsRequest, lines: &mpsc::Sender<LogEvent>) {
        let Some(runtimes) = self.runtimes() else { return };
        let mut own = self.own.subscribe();
        let now = wall_clock();
        let since = request
            .since_ms
            .map(|since| Timestamp::from_millis(now.as_millis().saturating_sub(since)));
        let mut known = BTreeSet::new();
        let mut sources = Vec::new();
        // What is written from now on comes from the followers; they begin after the last line.
        let mut last: BTreeMap<TaskId, Sent> = BTreeMap::new();
        if request.previous {
            sources = self.previous_lines(app, request, since).await;
        } else {
            known = self.task_ids(app, request.service.as_ref());
        }
        for id in &known {
            if let Some(tail) = request.tail {
                let (skipped, rest) = last_lines(runtimes, id, since, tail).await;
                last.insert(id.clone(), skipped);
                sources.push(stream::iter(rest).boxed());
            } else {
                let query = LogQuery { since, ..LogQuery::default() };
                sources.push(stream_of(read(runtimes, id, query)));
            }
        }
        let mut past = MergedLogs::new(sources).await;
        while let Some(line) = past.next().await {
            if request.follow {
                last.entry(line.task.clone()).or_default().add(line.at);
            }
            if lines.send(LogEvent::Line(line)).await.is_err() {
                return;
            }
        }
        if lines.send(LogEvent::Past).await.is_err() || !request.follow {
            return;
        }
        for id in &known {
            let start = Sent { at: since.unwrap_or_default(), count: 0 };
            let sent = last.get(id).copied().filter(|sent| sent.count > 0).unwrap_or(start);
            follow(runtimes, id, sent, lines.clone());
        }
        loop {
            for id in self.task_ids(app, request.service.as_ref()) {
                if known.insert(id.clone()) {
                    follow(runtimes, &id, Sent::default(), lines.clone());
                }
            }
            tokio::select! {
                () = lines.closed() => return,
                changed = own.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    async fn previous_lines(
        &self,
        app: &str,
        request: &LogsRequest,
        since: Option<Timestamp>,
    ) -> Vec<BoxStream<'static, LogRecord>> {
        let Some(logs) = self.previous.get().cloned() else { return Vec::new() };
        let (app, service, tail) = (app.to_owned(), request.service.clone(), request.tail);
        let read = move || logs.read(|id| is_meant(id, &app, service.as_ref()));
        let logs = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        let wanted = |mut log: Vec<LogRecord>| {
            log.retain(|line| since.is_none_or(|since| line.at >= since));
            let start = log.len().saturating_sub(tail.unwrap_or(usize::MAX));
            stream::iter(log.split_off(start)).boxed()
        };
        logs.into_iter().map(wanted).collect()
    }
}

fn is_meant(id: &TaskId, app: &str, service: Option<&String>) -> bool {
    id.app() == app && service.is_none_or(|service| id.service() == service.as_str())
}

fn stream_of(mut lines: mpsc::Receiver<LogRecord>) -> BoxStream<'static, LogRecord> {
    stream::poll_fn(move |context| lines.poll_recv(context)).boxed()
}

/// The last lines of a task, and those of the same time as the first of them that are left out.
async fn last_lines(
    runtimes: &Runtimes,
    id: &TaskId,
    since: Option<Timestamp>,
    tail: usize,
) -> (Sent, Vec<LogRecord>) {
    let query = LogQuery { since, tail: Some(tail.max(1)), follow: false };
    let mut lines: Vec<LogRecord> = stream_of(read(runtimes, id, query)).collect().await;
    if let Some(at) = lines.last().map(|line| line.at) {
        // A follower must know how many lines have the last time. Some may be older than these.
        let query = LogQuery { since: Some(at), ..LogQuery::default() };
        lines.retain(|line| line.at < at);
        lines.extend(stream_of(read(runtimes, id, query)).collect::<Vec<_>>().await);
    }
    let rest = lines.split_off(lines.len().saturating_sub(tail));
    let mut skipped = Sent::default();
    for line in &lines {
        skipped.add(line.at);
    }
    (skipped, rest)
}

/// The lines of a task, whichever runtime has it.
fn read(runtimes: &Runtimes, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogRecord> {
    let (sender, receiver) = mpsc::channel(QUEUE);
    // A runtime gives nothing for a task of the other.
    for mut log in [runtimes.process.logs(id, query), runtimes.docker.logs(id, query)] {
        let (sender, task) = (sender.clone(), id.clone());
        tokio::spawn(async move {
            while let Some(line) = log.recv().await {
                let task = task.clone();
                let line = LogRecord { task, at: line.at, stream: line.stream, text: line.text };
                if sender.send(line).await.is_err() {
                    return;
                }
            }
        });
    }
    receiver
}

/// The last lines of a task that a follower leaves out: so many with this time.
#[derive(Debug, Clone, Copy, Default)]
struct Sent {
    at: Timestamp,
    count: usize,
}

impl Sent {
    fn add(&mut self, at: Timestamp) {
        self.count = if self.at == at { self.count + 1 } else { 1 };
        self.at = at;
    }
}

/// Sends new lines of a task, beginning after those that were sent.
fn follow(runtimes: &Runtimes, id: &TaskId, sent: Sent, to: mpsc::Sender<LogEvent>) {
    let query = LogQuery { since: Some(sent.at), tail: None, follow: true };
    let mut log = read(runtimes, id, query);
    tokio::spawn(async move {
        let mut known = sent.count;
        while let Some(line) = log.recv().await {
            if known > 0 && line.at == sent.at {
                known -= 1;
                continue;
            }
            if to.send(LogEvent::Line(line)).await.is_err() {
                return;
            }
        }
    });
}
