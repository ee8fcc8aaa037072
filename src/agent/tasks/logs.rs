//! Reads the logs of an app on this member, merged by timestamp. Also keeps the last lines of
//! replaced, moved and removed tasks for a day.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, SelectAll};
use raptor_api::error::format_error_chain;
use raptor_api::{LogRecord, LogsRequest};
use raptor_gateway::access_log;
use raptor_model::{AppName, LogLine, LogQuery, ServiceName, TaskId, Timestamp};
use raptor_runtime::TaskRuntime;
use raptor_runtime::process::stream_endless_log;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_directory, write_atomic};
use raptor_sys::task::{spawn, spawn_blocking};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::tasks::handle::{LocalTasks, TasksHandle};

/// The number of log lines that are buffered for a slow reader.
const QUEUE_CAPACITY: usize = 256;

/// An item in the stream of an app's logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogEvent {
    /// One line of a task's output.
    Line(LogRecord),
    /// Marks the end of the lines that existed when the logs were requested. Those lines are sorted
    /// by time.
    EndOfBacklog,
}

/// The location of the access logs that the gateway writes for this member.
#[derive(Debug, Default)]
pub(crate) struct AccessLogs {
    /// The gateway's directory.
    pub(crate) gateway: PathBuf,
    pub(crate) owner: String,
}

/// The place from which a log is read: the runtime of a task, or the gateway's access logs.
#[derive(Clone, Copy)]
enum LogSource<'a> {
    Task(&'a dyn TaskRuntime),
    Gateway(&'a AccessLogs),
}

/// Merges several logs, each sorted by time, into one sorted sequence.
pub struct MergedLogs<'a> {
    /// The next line of each log, and the rest of it.
    logs: Vec<(LogRecord, BoxStream<'a, LogRecord>)>,
}

impl<'a> MergedLogs<'a> {
    /// Creates a merger of `sources`. This waits for the first line of each source.
    pub async fn new(sources: impl IntoIterator<Item = BoxStream<'a, LogRecord>>) -> Self {
        let mut logs = Vec::new();
        for mut source in sources {
            if let Some(first) = source.next().await {
                logs.push((first, source));
            }
        }
        Self { logs }
    }

    /// Returns the oldest line that has not been returned yet, or `None` when all logs are
    /// exhausted.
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
    /// Streams the existing log lines of an app's tasks on this member, followed by
    /// [`LogEvent::EndOfBacklog`].
    ///
    /// With `follow`, the stream continues with new lines, including those of new tasks, until the
    /// receiver is dropped.
    pub fn logs(&self, app: &AppName, request: &LogsRequest) -> mpsc::Receiver<LogEvent> {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let handle = self.clone();
        let app = app.to_owned();
        let request = request.clone();
        spawn(async move {
            // Exit when the receiver is dropped, even if a runtime hangs.
            tokio::select! {
                () = sender.closed() => {}
                () = handle.send_logs(&app, &request, &sender) => {}
            }
        });
        receiver
    }

    /// Returns the logs that match `request`, keyed by task id. A task that its runtime does not
    /// know yet has no log. The access log of a service gets an id with slot and serial 0.
    fn sources<'a>(
        &self,
        local: &'a LocalTasks,
        app: &AppName,
        request: &LogsRequest,
    ) -> BTreeMap<TaskId, LogSource<'a>> {
        let mut sources = BTreeMap::new();
        if request.access {
            let records = self.view.apps();
            let specs = records.get(app).into_iter().flat_map(|app| app.current_specs());
            let names = specs.flat_map(|spec| spec.services.keys());
            let ids = names.filter_map(|service| TaskId::new(app, service, 0, 0).ok());
            sources.extend(ids.map(|id| (id, LogSource::Gateway(&local.access_logs))));
        } else {
            for task in self.own.borrow().tasks.values().filter(|task| task.status.is_some()) {
                sources.insert(
                    task.id.clone(),
                    LogSource::Task(local.runtimes.get(task.runtime).as_ref()),
                );
            }
        }
        sources.retain(|id, _| is_selected(id, app, request.service.as_ref()));
        sources
    }

    async fn send_logs(
        &self,
        app: &AppName,
        request: &LogsRequest,
        lines: &mpsc::Sender<LogEvent>,
    ) {
        let Some(local) = self.local.get() else { return };
        let mut own = self.own.subscribe();
        let now = wall_clock();
        let since = request
            .since_ms
            .map(|since| Timestamp::from_millis(now.as_millis().saturating_sub(since)));

        let mut known = BTreeMap::new();
        let mut sources = Vec::new();
        // Remember how far each log has been sent, so that following it continues after that line.
        let mut cursors: BTreeMap<TaskId, LogCursor> = BTreeMap::new();
        if request.previous {
            sources = self.previous_lines(app, request, since).await;
        } else {
            known = self.sources(local, app, request);
        }
        for (id, &source) in &known {
            if let Some(tail) = request.tail {
                let (skipped, rest) = last_lines(source, id, since, tail).await;
                cursors.insert(id.clone(), skipped);
                sources.push(stream::iter(rest).boxed());
            } else {
                let query = LogQuery { since, ..LogQuery::default() };
                sources.push(read(source, id, query));
            }
        }

        let mut past = MergedLogs::new(sources).await;
        while let Some(line) = past.next().await {
            if request.follow {
                cursors.entry(line.task.clone()).or_default().add(line.at);
            }
            if lines.send(LogEvent::Line(line)).await.is_err() {
                return;
            }
        }
        if lines.send(LogEvent::EndOfBacklog).await.is_err() || !request.follow {
            return;
        }

        let mut followed = SelectAll::new();
        for (id, &source) in &known {
            let start = LogCursor { at: since.unwrap_or_default(), count: 0 };
            let sent = cursors.get(id).copied().filter(|sent| sent.count > 0).unwrap_or(start);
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
                            followed.push(follow(source, &id, LogCursor::default()));
                        }
                    }
                }
                else => return,
            }
        }
    }

    /// Returns the saved logs of the removed tasks that match `request`, as one stream for each
    /// task.
    async fn previous_lines(
        &self,
        app: &AppName,
        request: &LogsRequest,
        since: Option<Timestamp>,
    ) -> Vec<BoxStream<'static, LogRecord>> {
        let Some(logs) = self.local.get().map(|local| local.previous_logs.clone()) else {
            return Vec::new();
        };
        let app = app.to_owned();
        let service = request.service.clone();
        let tail = request.tail;
        let read = move || logs.read(|id| is_selected(id, &app, service.as_ref()));
        let logs = spawn_blocking(read).await.unwrap_or_default();
        let wanted = |mut log: Vec<LogRecord>| {
            log.retain(|line| since.is_none_or(|since| line.at >= since));
            let start = log.len().saturating_sub(tail.unwrap_or(usize::MAX));
            stream::iter(log.split_off(start)).boxed()
        };
        logs.into_iter().map(wanted).collect()
    }
}

fn is_selected(id: &TaskId, app: &AppName, service: Option<&ServiceName>) -> bool {
    id.app() == app && service.is_none_or(|service| id.service() == service.as_str())
}

/// Returns the last `tail` lines of a log, and a cursor for the skipped lines that directly precede
/// them.
async fn last_lines(
    source: LogSource<'_>,
    id: &TaskId,
    since: Option<Timestamp>,
    tail: usize,
) -> (LogCursor, Vec<LogRecord>) {
    let query = LogQuery { since, tail: Some(tail.max(1)), follow: false };
    let mut lines: Vec<LogRecord> = read(source, id, query).collect().await;
    if let Some(at) = lines.last().map(|line| line.at) {
        // The cursor must count all lines with the last timestamp, and the tail may have cut some
        // of them off.
        let query = LogQuery { since: Some(at), ..LogQuery::default() };
        lines.retain(|line| line.at < at);
        lines.extend(read(source, id, query).collect::<Vec<_>>().await);
    }
    let rest = lines.split_off(lines.len().saturating_sub(tail));
    let mut skipped = LogCursor::default();
    for line in &lines {
        skipped.add(line.at);
    }
    (skipped, rest)
}

fn read(source: LogSource<'_>, id: &TaskId, query: LogQuery) -> BoxStream<'static, LogRecord> {
    let mut lines = match source {
        LogSource::Task(runtime) => runtime.logs(id, query),
        LogSource::Gateway(AccessLogs { gateway, owner }) => {
            let service = format!("{}/{}", id.app(), id.service());
            stream_endless_log(access_log::service_log_directory(gateway, owner, &service), query)
        }
    };
    let task = id.clone();
    stream::poll_fn(move |context| lines.poll_recv(context))
        .map(move |LogLine { at, stream, text }| LogRecord { task: task.clone(), at, stream, text })
        .boxed()
}

/// A position in a log: after the first `count` lines that have the timestamp `at`.
#[derive(Debug, Clone, Copy, Default)]
struct LogCursor {
    at: Timestamp,
    count: usize,
}

impl LogCursor {
    fn add(&mut self, at: Timestamp) {
        self.count = if self.at == at { self.count + 1 } else { 1 };
        self.at = at;
    }
}

/// Returns a stream that follows a log, starting after the position `sent`.
fn follow(
    source: LogSource<'_>,
    id: &TaskId,
    mut sent: LogCursor,
) -> BoxStream<'static, LogRecord> {
    let query = LogQuery { since: Some(sent.at), tail: None, follow: true };
    let is_new = move |line: &LogRecord| {
        let is_repeated = sent.count > 0 && line.at == sent.at;
        sent.count -= usize::from(is_repeated);
        std::future::ready(!is_repeated)
    };
    read(source, id, query).filter(is_new).boxed()
}

/// How long the log of a removed task is kept.
const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// The most lines and bytes that are kept from the log of one removed task.
const LINES_MAX: usize = 10_000;
const SIZE_MAX: usize = 1024 * 1024;

/// The most removed tasks whose logs are kept. A task that fails immediately is replaced again and
/// again.
const TASKS_MAX: usize = 100;

/// The longest time for which saving a task's log may delay the task's removal.
const KEEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The saved logs of removed tasks. Each task has a file called `MILLISECONDS-ID`, with one JSON
/// record per line.
#[derive(Debug, Clone)]
pub(crate) struct PreviousLogs {
    directory: PathBuf,
}

impl PreviousLogs {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Saves the last log lines of a task that has exited and is about to be removed.
    pub(crate) async fn save(&self, runtime: &dyn TaskRuntime, id: &TaskId) {
        let query = LogQuery { tail: Some(LINES_MAX), ..LogQuery::default() };
        let mut lines = runtime.logs(id, query);
        let mut text = Vec::new();
        let read = async {
            while let Some(line) = lines.recv().await {
                let record = LogRecord {
                    task: id.clone(),
                    at: line.at,
                    stream: line.stream,
                    text: line.text,
                };
                text.extend(serde_json::to_vec(&record).unwrap_or_default());
                text.push(b'\n');
                if text.len() > 2 * SIZE_MAX {
                    text.drain(..text.len() - SIZE_MAX);
                }
            }
        };
        // Docker may hang. In that case, save the lines that have been read so far.
        let _ = timeout(KEEP_TIMEOUT, read).await;
        if text.is_empty() {
            return;
        }

        let logs = self.clone();
        let id = id.clone();
        let written = spawn_blocking(move || logs.write(&id, &text, wall_clock()));
        if let Ok(Err(error)) = written.await {
            tracing::warn!(error = %format_error_chain(&error), "the log of a removed task is lost");
        }
    }

    fn write(&self, id: &TaskId, text: &[u8], now: Timestamp) -> io::Result<()> {
        create_directory(&self.directory).map_err(|error| error.source)?;
        let start = text.len().saturating_sub(SIZE_MAX);
        // This may cut the first line, which the reader then skips.
        let path = self.directory.join(format!("{}-{id}", now.as_millis()));
        write_atomic(&path, &text[start..]).map_err(|error| error.source)?;
        self.prune(now)
    }

    /// Deletes the logs that are older than [`KEPT_FOR`], and the oldest logs beyond [`TASKS_MAX`].
    pub(crate) fn prune(&self, now: Timestamp) -> io::Result<()> {
        let files = self.files();
        let surplus = files.len().saturating_sub(TASKS_MAX);
        for (index, file) in files.iter().enumerate() {
            if index < surplus || now.since(file.saved_at) >= KEPT_FOR {
                fs::remove_file(&file.path)?;
            }
        }
        Ok(())
    }

    /// Lists the saved logs, oldest first.
    fn files(&self) -> Vec<SavedLog> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let mut files: Vec<_> =
            entries.filter_map(|entry| SavedLog::from_path(entry.path())).collect();
        files.sort_unstable();
        files
    }

    /// Returns the saved lines of each task that `is_selected` accepts. Each task's lines are
    /// sorted by time.
    pub(crate) fn read(&self, is_selected: impl Fn(&TaskId) -> bool) -> Vec<Vec<LogRecord>> {
        let now = wall_clock();
        self.files()
            .iter()
            .filter(|file| now.since(file.saved_at) < KEPT_FOR && is_selected(&file.task))
            .map(|file| read_file(&file.path))
            .collect()
    }
}

/// The file that holds the log of one removed task. Files are ordered by age, oldest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SavedLog {
    saved_at: Timestamp,
    task: TaskId,
    path: PathBuf,
}

impl SavedLog {
    /// Parses the file name of `path`. Returns `None` if it is not of the form `MILLISECONDS-ID`.
    fn from_path(path: PathBuf) -> Option<Self> {
        let (millis, task) = path.file_name()?.to_str()?.split_once('-')?;
        let saved_at = Timestamp::from_millis(millis.parse().ok()?);
        Some(Self { saved_at, task: task.parse().ok()?, path })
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
        let directory = tempfile::tempdir().unwrap();
        let logs = PreviousLogs::new(directory.path().join("previous"));
        let now = wall_clock();
        let ago = |seconds: u64| Timestamp::from_millis(now.as_millis() - seconds * 1000);
        let line = |id: &str, length: usize| {
            let task = id.parse().unwrap();
            let text = "x".repeat(length);
            let record = LogRecord { task, at: now, stream: LogStream::Stdout, text };
            serde_json::to_string(&record).unwrap() + "\n"
        };
        let write = |id: &str, text: &str, at| {
            logs.write(&id.parse().unwrap(), text.as_bytes(), at).unwrap();
        };
        let count = || logs.read(|_| true).len();
        write("shop.web.1.1", &line("shop.web.1.1", 3), ago(24 * 60 * 60));
        assert_eq!(count(), 0);
        // Only the complete lines at the end of a long log are kept.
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
