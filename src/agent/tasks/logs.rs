//! The logs of an app on this member: the lines of all its tasks in the order of time, and for a day the last
//! lines of tasks that were replaced, moved or removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, SelectAll};
use raptor_api::error::chain;
use raptor_api::{LogRecord, LogsRequest};
use raptor_gateway::access_log;
use raptor_model::{LogLine, LogQuery, TaskId, Timestamp};
use raptor_runtime::TaskRuntime;
use raptor_runtime::process::read_log;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_folder, write_atomic};
use raptor_sys::task::{spawn, spawn_blocking};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::tasks::handle::{LocalTasks, TasksHandle};

/// Lines that wait for a slow reader.
const QUEUE: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogEvent {
    Line(LogRecord),
    /// All lines before this one were there when the log was asked for, and are sorted.
    Past,
}

/// Where the gateway keeps access logs for this member.
#[derive(Debug, Default)]
pub(crate) struct AccessLogs {
    /// The gateway's folder.
    pub(crate) gateway: PathBuf,
    pub(crate) owner: String,
}

/// Who has a log.
#[derive(Clone, Copy)]
enum Source<'a> {
    Task(&'a dyn TaskRuntime),
    Gateway(&'a AccessLogs),
}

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

impl TasksHandle {
    /// The lines of an app's tasks on this member, and [`LogEvent::Past`] after those that were there. With
    /// `follow` it goes on with the tasks that replace them, until the receiver is dropped.
    pub fn logs(&self, app: &str, request: &LogsRequest) -> mpsc::Receiver<LogEvent> {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (apps, app, request) = (self.clone(), app.to_owned(), request.clone());
        spawn(async move {
            // The receiver owns this future: a runtime that hangs must not keep it alive.
            tokio::select! {
                () = sender.closed() => {}
                () = apps.send_logs(&app, &request, &sender) => {}
            }
        });
        receiver
    }

    /// The tasks that a runtime knows: one that is about to start has no log yet. Or the access logs.
    fn sources<'a>(
        &self,
        local: &'a LocalTasks,
        app: &str,
        request: &LogsRequest,
    ) -> BTreeMap<TaskId, Source<'a>> {
        let mut sources = BTreeMap::new();
        if request.access {
            let records = self.view.apps();
            let specs = records.get(app).into_iter().flat_map(|app| app.current_specs());
            let names = specs.flat_map(|spec| spec.services.keys());
            let ids = names.filter_map(|service| TaskId::new(app, service, 0, 0).ok());
            sources.extend(ids.map(|id| (id, Source::Gateway(&local.access_logs))));
        } else {
            for task in self.own.borrow().tasks.values().filter(|task| task.status.is_some()) {
                sources.insert(
                    task.id.clone(),
                    Source::Task(local.runtimes.get(task.runtime).as_ref()),
                );
            }
        }
        sources.retain(|id, _| is_meant(id, app, request.service.as_ref()));
        sources
    }

    async fn send_logs(&self, app: &str, request: &LogsRequest, lines: &mpsc::Sender<LogEvent>) {
        let Some(local) = self.local.get() else { return };
        let mut own = self.own.subscribe();
        let now = wall_clock();
        let since = request
            .since_ms
            .map(|since| Timestamp::from_millis(now.as_millis().saturating_sub(since)));
        let mut known = BTreeMap::new();
        let mut sources = Vec::new();
        // What is written from now on comes from the followers; they begin after the last line.
        let mut last: BTreeMap<TaskId, Sent> = BTreeMap::new();
        if request.previous {
            sources = self.previous_lines(app, request, since).await;
        } else {
            known = self.sources(local, app, request);
        }
        for (id, &source) in &known {
            if let Some(tail) = request.tail {
                let (skipped, rest) = last_lines(source, id, since, tail).await;
                last.insert(id.clone(), skipped);
                sources.push(stream::iter(rest).boxed());
            } else {
                let query = LogQuery { since, ..LogQuery::default() };
                sources.push(read(source, id, query));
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
        let mut followed = SelectAll::new();
        for (id, &source) in &known {
            let start = Sent { at: since.unwrap_or_default(), count: 0 };
            let sent = last.get(id).copied().filter(|sent| sent.count > 0).unwrap_or(start);
            followed.push(follow(source, id, sent));
        }
        own.mark_changed();
        loop {
            tokio::select! {
                Some(line) = followed.next() => {
                    if lines.send(LogEvent::Line(line)).await.is_err() {
                        return;
                    }
                }
                Ok(()) = own.changed() => {
                    for (id, source) in self.sources(local, app, request) {
                        if known.insert(id.clone(), source).is_none() {
                            followed.push(follow(source, &id, Sent::default()));
                        }
                    }
                }
                else => return,
            }
        }
    }

    async fn previous_lines(
        &self,
        app: &str,
        request: &LogsRequest,
        since: Option<Timestamp>,
    ) -> Vec<BoxStream<'static, LogRecord>> {
        let Some(logs) = self.local.get().map(|local| local.previous_logs.clone()) else {
            return Vec::new();
        };
        let (app, service, tail) = (app.to_owned(), request.service.clone(), request.tail);
        let read = move || logs.read(|id| is_meant(id, &app, service.as_ref()));
        let logs = spawn_blocking(read).await.unwrap_or_default();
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

/// The last lines of a task, and those of the same time as the first of them that are left out.
async fn last_lines(
    source: Source<'_>,
    id: &TaskId,
    since: Option<Timestamp>,
    tail: usize,
) -> (Sent, Vec<LogRecord>) {
    let query = LogQuery { since, tail: Some(tail.max(1)), follow: false };
    let mut lines: Vec<LogRecord> = read(source, id, query).collect().await;
    if let Some(at) = lines.last().map(|line| line.at) {
        // A follower must know how many lines have the last time. Some may be older than these.
        let query = LogQuery { since: Some(at), ..LogQuery::default() };
        lines.retain(|line| line.at < at);
        lines.extend(read(source, id, query).collect::<Vec<_>>().await);
    }
    let rest = lines.split_off(lines.len().saturating_sub(tail));
    let mut skipped = Sent::default();
    for line in &lines {
        skipped.add(line.at);
    }
    (skipped, rest)
}

fn read(source: Source<'_>, id: &TaskId, query: LogQuery) -> BoxStream<'static, LogRecord> {
    let mut lines = match source {
        Source::Task(runtime) => runtime.logs(id, query),
        Source::Gateway(AccessLogs { gateway, owner }) => {
            let service = format!("{}/{}", id.app(), id.service());
            read_log(access_log::folder(gateway, owner, &service), query)
        }
    };
    let task = id.clone();
    stream::poll_fn(move |context| lines.poll_recv(context))
        .map(move |LogLine { at, stream, text }| LogRecord { task: task.clone(), at, stream, text })
        .boxed()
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

/// The new lines of a task, beginning after those that were sent.
fn follow(source: Source<'_>, id: &TaskId, mut sent: Sent) -> BoxStream<'static, LogRecord> {
    let query = LogQuery { since: Some(sent.at), tail: None, follow: true };
    let is_new = move |line: &LogRecord| {
        let is_repeated = sent.count > 0 && line.at == sent.at;
        sent.count -= usize::from(is_repeated);
        std::future::ready(!is_repeated)
    };
    read(source, id, query).filter(is_new).boxed()
}

const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// What is kept of one task.
const LINES_MAX: usize = 10_000;
const SIZE_MAX: usize = 1024 * 1024;

/// What is kept of all tasks: programs that fail at once are replaced again and again.
const TASKS_MAX: usize = 100;

/// Longest time for which a task waits for its removal.
const KEEP_TIMEOUT: Duration = Duration::from_secs(5);

/// A folder with a file for each task: `MILLISECONDS-ID`, with a line of JSON for each line.
#[derive(Debug, Clone)]
pub(crate) struct PreviousLogs {
    folder: PathBuf,
}

impl PreviousLogs {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { folder }
    }

    /// Keeps the last lines of a task that has ended and will be removed.
    pub(crate) async fn keep(&self, runtime: &dyn TaskRuntime, id: &TaskId) {
        let query = LogQuery { tail: Some(LINES_MAX), ..LogQuery::default() };
        let mut lines = runtime.logs(id, query);
        let mut text = Vec::new();
        let read = async {
            while let Some(line) = lines.recv().await {
                let (task, at) = (id.clone(), line.at);
                let record = LogRecord { task, at, stream: line.stream, text: line.text };
                text.extend(serde_json::to_vec(&record).unwrap_or_default());
                text.push(b'\n');
                if text.len() > 2 * SIZE_MAX {
                    text.drain(..text.len() - SIZE_MAX);
                }
            }
        };
        // The engine may hang. What has arrived is kept.
        let _ = timeout(KEEP_TIMEOUT, read).await;
        if text.is_empty() {
            return;
        }
        let (logs, id) = (self.clone(), id.clone());
        let written = spawn_blocking(move || logs.write(&id, &text, wall_clock()));
        if let Ok(Err(error)) = written.await {
            tracing::warn!(error = %chain(&error), "the log of a removed task is lost");
        }
    }

    fn write(&self, id: &TaskId, text: &[u8], now: Timestamp) -> io::Result<()> {
        create_folder(&self.folder).map_err(|error| error.source)?;
        let start = text.len().saturating_sub(SIZE_MAX);
        // The first line may be cut. The reader leaves it out.
        let path = self.folder.join(format!("{}-{id}", now.as_millis()));
        write_atomic(&path, &text[start..]).map_err(|error| error.source)?;
        self.clean(now)
    }

    /// Deletes what is too old or too much.
    pub(crate) fn clean(&self, now: Timestamp) -> io::Result<()> {
        let files = self.files();
        let surplus = files.len().saturating_sub(TASKS_MAX);
        for (index, (ended_at, _, path)) in files.iter().enumerate() {
            if index < surplus || now.since(*ended_at) >= KEPT_FOR {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// When each task ended, its id, and its file. The oldest comes first.
    fn files(&self) -> Vec<(Timestamp, TaskId, PathBuf)> {
        let parse = |path: PathBuf| {
            let (ended_at, id) = path.file_name()?.to_str()?.split_once('-')?;
            let ended_at = Timestamp::from_millis(ended_at.parse().ok()?);
            Some((ended_at, id.parse().ok()?, path))
        };
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let mut files: Vec<_> = entries.filter_map(|entry| parse(entry.path())).collect();
        files.sort_unstable();
        files
    }

    /// The lines of the tasks that `is_meant` selects: each task's in the order of time.
    pub(crate) fn read(&self, is_meant: impl Fn(&TaskId) -> bool) -> Vec<Vec<LogRecord>> {
        let now = wall_clock();
        let is_kept = |(ended_at, id, _): &(Timestamp, TaskId, PathBuf)| {
            now.since(*ended_at) < KEPT_FOR && is_meant(id)
        };
        self.files().iter().filter(|file| is_kept(file)).map(|(.., path)| read_file(path)).collect()
    }
}

fn read_file(path: &Path) -> Vec<LogRecord> {
    let bytes = fs::read(path).unwrap_or_default();
    bytes
        .split(|byte| *byte == b'\n')
        .filter_map(|line| serde_json::from_slice(line).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::LogStream;

    use super::*;

    #[test]
    fn last_lines_are_kept_for_a_day_and_not_of_too_many_tasks() {
        let folder = tempfile::tempdir().unwrap();
        let logs = PreviousLogs::new(folder.path().join("previous"));
        let now = wall_clock();
        let ago = |seconds: u64| Timestamp::from_millis(now.as_millis() - seconds * 1000);
        let line = |id: &str, length: usize| {
            let (task, text) = (id.parse().unwrap(), "x".repeat(length));
            let record = LogRecord { task, at: now, stream: LogStream::Stdout, text };
            serde_json::to_string(&record).unwrap() + "\n"
        };
        let write = |id: &str, text: &str, at| {
            logs.write(&id.parse().unwrap(), text.as_bytes(), at).unwrap();
        };
        let count = || logs.read(|_| true).len();
        write("shop.web.1.1", &line("shop.web.1.1", 3), ago(24 * 60 * 60));
        assert_eq!(count(), 0);
        // Of a longer log, the whole lines at the end.
        let long = line("shop.web.1.2", SIZE_MAX / 4).repeat(6);
        write("shop.web.1.2", &long, ago(1000));
        assert_eq!(logs.read(|id| id.serial() == 2).concat().len(), 3);
        for serial in 1..=TASKS_MAX as u64 {
            let id = format!("shop.web.2.{serial}");
            write(&id, &line(&id, 3), ago(500 - serial));
        }
        assert_eq!((count(), logs.read(|id| id.slot() == 1).len()), (TASKS_MAX, 0));
    }
}
