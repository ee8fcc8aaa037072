//! The last lines of tasks that were replaced, moved or removed. They are kept for a day.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use raptor_api::LogRecord;
use raptor_api::error::chain;
use raptor_model::{LogQuery, TaskId, Timestamp};
use raptor_runtime::TaskRuntime;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_folder, write_atomic};
use tokio::time::timeout;

const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// What is kept of one task.
const LINES_MAX: usize = 10_000;
const SIZE_MAX: usize = 1024 * 1024;

/// What is kept of all tasks: programs that fail at once are replaced again and again.
const TASKS_MAX: usize = 100;

/// Longest time for which a task waits for its removal.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A folder with a file for each task: `MILLISECONDS-ID`, with a line of JSON for each line.
#[derive(Debug, Clone)]
pub(super) struct PreviousLogs {
    folder: PathBuf,
}

impl PreviousLogs {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self { folder }
    }

    /// Keeps the last lines of a task that has ended and will be removed.
    pub(super) async fn keep(&self, runtime: &dyn TaskRuntime, id: &TaskId) {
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
        let _ = timeout(READ_TIMEOUT, read).await;
        if text.is_empty() {
            return;
        }
        let (logs, id) = (self.clone(), id.clone());
        let written = tokio::task::spawn_blocking(move || logs.write(&id, &text, wall_clock()));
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
    pub(super) fn clean(&self, now: Timestamp) -> io::Result<()> {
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
    pub(super) fn read(&self, is_meant: impl Fn(&TaskId) -> bool) -> Vec<Vec<LogRecord>> {
        let now = wall_clock();
        let is_kept = |(ended_at, id, _): &(Timestamp, TaskId, PathBuf)| {
            now.since(*ended_at) < KEPT_FOR && is_meant(id)
        };
        self.files().iter().filter(|file| is_kept(file)).map(|(.., path)| read(path)).collect()
    }
}

fn read(path: &Path) -> Vec<LogRecord> {
    let bytes = fs::read(path).unwrap_or_default();
    bytes.split(|byte| *byte == b'\n').filter_map(|it| serde_json::from_slice(it).ok()).collect()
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
