//! Writes and reads the log of a process task: the files `log/1`, `log/2` and so on, with a
//! timestamp on each line. The supervisor writes and rotates the files, and the agent can follow
//! them as they grow.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::mem;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use raptor_model::{LogLine, LogQuery, LogStream, Timestamp};
use raptor_sys::log_files::{LogWriter, file_numbers, file_path};
use raptor_sys::task::spawn;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::mpsc;

use crate::process::directory::TaskDirectory;
use crate::{LOG_QUEUE, split_off_overlong};

/// The size in bytes at which a log file is rotated. Containers have the same limit.
const FILE_SIZE_MAX: u64 = 10 * 1024 * 1024;
const CHUNK_SIZE: usize = 4 * 1024;
/// The maximum number of chunks of a task's output that are copied in one go, so that constant
/// output cannot starve the supervisor. A full pipe holds 16 chunks.
const CHUNKS_AT_ONCE: usize = 32;

/// Copies a task's output from its two named pipes into its log files.
pub(super) struct LogCopier {
    stdout: OutputPipe,
    stderr: OutputPipe,
    log: LogWriter,
}

struct OutputPipe {
    pipe: Receiver,
    stream: LogStream,
    /// The beginning of a line whose end has not arrived.
    line: Vec<u8>,
}

impl LogCopier {
    pub(super) fn open(directory: &TaskDirectory) -> io::Result<Self> {
        let open = |name: &str, stream| {
            // Open for writing too, so that the pipe does not reach end-of-file each time the
            // task's process exits.
            let file = File::options().read(true).write(true).open(directory.path().join(name))?;
            let pipe = Receiver::from_file(file)?;
            io::Result::Ok(OutputPipe { pipe, stream, line: Vec::new() })
        };
        Ok(Self {
            stdout: open("stdout", LogStream::Stdout)?,
            stderr: open("stderr", LogStream::Stderr)?,
            log: LogWriter::open(directory.path(), FILE_SIZE_MAX)?,
        })
    }

    /// Copies output as it arrives. This future never completes.
    pub(super) async fn run(&mut self) {
        loop {
            let ready = tokio::select! {
                ready = self.stdout.pipe.readable() => ready,
                ready = self.stderr.pipe.readable() => ready,
            };
            if ready.is_err() {
                // This cannot happen for a pipe. If it does, keep the task running without a log.
                return std::future::pending().await;
            }
            self.stdout.copy(&mut self.log, Receiver::try_read);
            self.stderr.copy(&mut self.log, Receiver::try_read);
        }
    }

    /// Copies the output that remains in the pipes after the task has exited.
    pub(super) fn finish(&mut self) {
        for output in [&mut self.stdout, &mut self.stderr] {
            // Read directly, because `try_read` returns nothing until tokio has noticed that the
            // pipe is readable.
            output.copy(&mut self.log, |pipe, chunk| Ok(rustix::io::read(pipe, chunk)?));
            output.end_line(&mut self.log);
        }
    }

    pub(super) fn append_stderr_line(&mut self, text: &str) {
        append(&mut self.log, LogStream::Stderr, text.as_bytes());
    }
}

impl OutputPipe {
    fn copy(&mut self, log: &mut LogWriter, read: fn(&Receiver, &mut [u8]) -> io::Result<usize>) {
        let mut chunk = [0u8; CHUNK_SIZE];
        for _ in 0..CHUNKS_AT_ONCE {
            let Ok(count @ 1..) = read(&self.pipe, &mut chunk) else { return };
            let mut rest = &chunk[..count];
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                self.line.extend_from_slice(&rest[..end]);
                self.end_line_always(log);
                rest = &rest[end + 1..];
            }
            self.line.extend_from_slice(rest);
            while let Some(part) = split_off_overlong(&mut self.line) {
                append(log, self.stream, &part);
            }
        }
    }

    fn end_line(&mut self, log: &mut LogWriter) {
        if !self.line.is_empty() {
            self.end_line_always(log);
        }
    }

    fn end_line_always(&mut self, log: &mut LogWriter) {
        append(log, self.stream, &self.line);
        self.line.clear();
    }
}

/// Appends a timestamped line to the log. If the disk is full, the line is dropped and the task
/// keeps running.
fn append(log: &mut LogWriter, stream: LogStream, text: &[u8]) {
    let stream = match stream {
        LogStream::Stdout => "out",
        LogStream::Stderr => "err",
    };
    let mut line = format!("{} {stream} ", Timestamp::from(SystemTime::now())).into_bytes();
    line.extend_from_slice(text);
    line.push(b'\n');
    let _ = log.write(&line);
}

const READ_SIZE: usize = 32 * 1024;
/// How often a followed log is polled for new lines. Users do not notice this delay.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);

const GAP_NOTICE: &str =
    "raptor: some lines are skipped, because the log was rotated before they were read";

/// A read position in a log that is split over numbered files.
struct LogReader {
    number: u64,
    file: File,
    /// The beginning of a line whose end has not been read.
    rest: Vec<u8>,
    /// The time of the last line that was read.
    last_at: Timestamp,
}

/// Streams the lines of a log that has the format of a task's log but never finishes, such as a
/// gateway's access log.
pub fn stream_endless_log(directory: PathBuf, query: LogQuery) -> mpsc::Receiver<LogLine> {
    let (sender, receiver) = mpsc::channel(LOG_QUEUE);
    spawn(async move {
        if let Err(error) = send_until(&directory, query, &sender, || false).await {
            tracing::debug!(%error, directory = %directory.display(), "cannot read a log");
        }
    });
    receiver
}

/// Sends the task's log lines that match `query`, until the log is exhausted or the receiver is
/// dropped.
pub(super) async fn send_lines(
    directory: &TaskDirectory,
    query: LogQuery,
    lines: &mpsc::Sender<LogLine>,
) -> io::Result<()> {
    // The supervisor writes the final state after the last line, so no line can be missed.
    send_until(directory.path(), query, lines, || {
        !directory.exists() || directory.state().is_final()
    })
    .await
}

async fn send_until(
    directory: &Path,
    query: LogQuery,
    lines: &mpsc::Sender<LogLine>,
    has_ended: impl Fn() -> bool,
) -> io::Result<()> {
    let mut is_over = !query.follow;
    let mut reader = loop {
        if let Some(reader) = LogReader::open(directory, query.tail)? {
            break reader;
        }
        // A new task has no log until its supervisor creates one.
        if is_over || lines.is_closed() {
            return Ok(());
        }
        is_over = has_ended();
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    };
    loop {
        let is_next_there =
            file_numbers(directory).last().is_some_and(|last| *last > reader.number);
        // Only the newest file is written to. If a later file already existed, this one is
        // therefore complete.
        while let Some(found) = reader.read()? {
            for line in found.into_iter().filter(|line| query.since.is_none_or(|at| line.at >= at))
            {
                if lines.send(line).await.is_err() {
                    return Ok(());
                }
            }
        }
        if is_next_there {
            let has_skipped = reader.next_file(directory)?;
            if has_skipped && lines.send(reader.gap_notice()).await.is_err() {
                return Ok(());
            }
        } else if is_over {
            return Ok(());
        } else {
            is_over = has_ended();
            if !is_over {
                tokio::select! {
                    () = tokio::time::sleep(FOLLOW_INTERVAL) => {}
                    () = lines.closed() => return Ok(()),
                }
            }
        }
    }
}

impl LogReader {
    /// Opens a log at its oldest line, or at its last `tail` lines. Returns `None` if there are no
    /// log files.
    fn open(directory: &Path, tail: Option<usize>) -> io::Result<Option<Self>> {
        let numbers = file_numbers(directory);
        let mut missing = tail.unwrap_or(usize::MAX);
        let mut reader = None;
        for number in numbers.into_iter().rev() {
            let Some(mut file) = open_unless_rotated(directory, number)? else { break };
            if tail.is_some() {
                let start = tail_start(&file, &mut missing)?;
                file.seek(SeekFrom::Start(start))?;
            }
            reader = Some(Self { number, file, rest: Vec::new(), last_at: Timestamp::default() });
            if missing == 0 {
                break;
            }
        }
        Ok(reader)
    }

    /// Reads the next batch of complete lines. Returns `None` at the end of the current file.
    fn read(&mut self) -> io::Result<Option<Vec<LogLine>>> {
        let mut chunk = vec![0; READ_SIZE];
        let count = self.file.read(&mut chunk)?;
        if count == 0 {
            return Ok(None);
        }
        self.rest.extend_from_slice(&chunk[..count]);
        let end = self.rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let rest = self.rest.split_off(end);
        let whole = mem::replace(&mut self.rest, rest);
        let lines: Vec<LogLine> = whole.split(|byte| *byte == b'\n').filter_map(parse).collect();
        self.last_at = lines.last().map_or(self.last_at, |line| line.at);
        Ok(Some(lines))
    }

    /// Switches to the next log file, or to the oldest remaining one if rotation has deleted it.
    /// Returns whether it has skipped a file.
    fn next_file(&mut self, directory: &Path) -> io::Result<bool> {
        for number in file_numbers(directory).into_iter().filter(|number| *number > self.number) {
            let Some(file) = open_unless_rotated(directory, number)? else { continue };
            let has_skipped = number > self.number + 1;
            self.number = number;
            self.file = file;
            self.rest.clear();
            return Ok(has_skipped);
        }
        Ok(false)
    }

    /// Returns the line that stands for skipped files. It has the time of the last line that was
    /// read, so that it keeps its place among the lines of several tasks.
    fn gap_notice(&self) -> LogLine {
        LogLine { at: self.last_at, stream: LogStream::Stderr, text: GAP_NOTICE.to_owned() }
    }
}

/// Opens a log file. Returns `None` if rotation has deleted it since it was listed.
fn open_unless_rotated(directory: &Path, number: u64) -> io::Result<Option<File>> {
    match File::open(file_path(directory, number)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// Returns the offset at which the last `missing` lines of `file` begin, and subtracts the lines
/// found from `missing`.
fn tail_start(file: &File, missing: &mut usize) -> io::Result<u64> {
    let mut chunk = vec![0; READ_SIZE];
    let mut end = file.metadata()?.len();
    let length = end;
    if *missing == 0 {
        return Ok(length);
    }
    while end > 0 {
        let start = end.saturating_sub(READ_SIZE as u64);
        let part = &mut chunk[..usize::try_from(end - start).unwrap_or(READ_SIZE)];
        file.read_exact_at(part, start)?;
        for (index, _) in part.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            let line_start = start + index as u64 + 1;
            if line_start == length {
                continue;
            }
            *missing = missing.saturating_sub(1);
            if *missing == 0 {
                return Ok(line_start);
            }
        }
        end = start;
    }
    *missing = missing.saturating_sub(usize::from(length > 0));
    Ok(0)
}

/// Parses a log line of the form `TIME out|err TEXT`. Returns `None` if a full disk or a crash has
/// damaged it.
fn parse(line: &[u8]) -> Option<LogLine> {
    let mut parts = line.splitn(3, |byte| *byte == b' ');
    let at = std::str::from_utf8(parts.next()?).ok()?;
    let at = humantime::parse_rfc3339_weak(at).ok()?.into();
    let stream = match parts.next()? {
        b"out" => LogStream::Stdout,
        b"err" => LogStream::Stderr,
        _ => return None,
    };
    Some(LogLine { at, stream, text: String::from_utf8_lossy(parts.next()?).into_owned() })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn log_keeps_its_last_files_and_continues_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("log")).unwrap();
        for number in 0..8 {
            // Each supervisor continues the last file.
            let mut log = LogWriter::open(directory.path(), 100).unwrap();
            append(&mut log, LogStream::Stdout, format!("{number}{}", "x".repeat(60)).as_bytes());
        }
        let numbers = file_numbers(directory.path());
        assert_eq!(numbers, [2, 3, 4]);
        let last = fs::read_to_string(file_path(directory.path(), 4)).unwrap();
        let lines: Vec<&str> = last.lines().map(|line| &line[24..30]).collect();
        assert_eq!(lines, [" out 6", " out 7"]);
    }

    #[tokio::test]
    async fn last_output_is_copied_before_the_runtime_has_noticed_it() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("log")).unwrap();
        for pipe in ["stdout", "stderr"] {
            let path = directory.path().join(pipe);
            raptor_sys::os::mkfifo(&path).unwrap();
        }
        let mut copier = LogCopier::open(&TaskDirectory::new(directory.path())).unwrap();
        fs::write(directory.path().join("stdout"), "last words").unwrap();
        copier.finish();
        assert_eq!(read(&directory, LogQuery::default()).await, ["last words"]);
    }

    fn log(files: &[&[u32]]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("log")).unwrap();
        for (index, lines) in files.iter().enumerate() {
            let line = |line| format!("2026-12-22T23:53:{line:02}.000Z out line {line}\n");
            let text: Vec<String> = lines.iter().map(line).collect();
            fs::write(file_path(directory.path(), index as u64 + 4), text.concat()).unwrap();
        }
        directory
    }

    async fn read(directory: &tempfile::TempDir, query: LogQuery) -> Vec<String> {
        let (sender, mut receiver) = mpsc::channel(100);
        send_lines(&TaskDirectory::new(directory.path()), query, &sender).await.unwrap();
        drop(sender);
        let mut lines = Vec::new();
        while let Some(line) = receiver.recv().await {
            lines.push(line.text);
        }
        lines
    }

    #[tokio::test]
    async fn last_lines_are_found_over_several_files() {
        let directory = log(&[&[1, 2, 3], &[4], &[5, 6]]);
        for count in 0..8 {
            let query = LogQuery { tail: Some(count), ..LogQuery::default() };
            let first = 7 - u32::try_from(count.min(6)).unwrap();
            let expected: Vec<String> = (first..7).map(|line| format!("line {line}")).collect();
            assert_eq!(read(&directory, query).await, expected, "{count}");
        }
        let since = "\"2026-12-22T23:53:03Z\"";
        let since = Some(serde_json::from_str(since).unwrap());
        let query = LogQuery { since, ..LogQuery::default() };
        assert_eq!(read(&directory, query).await, ["line 3", "line 4", "line 5", "line 6"]);
    }

    #[tokio::test]
    async fn damaged_and_unfinished_lines_are_left_out() {
        let directory = log(&[&[1]]);
        let path = file_path(directory.path(), 4);
        let mut text = fs::read(&path).unwrap();
        text.extend(b"nonsense\n2026-12-22T23:53:09Z err  \xff\n2026-12-22T23:53:09Z out unfini");
        fs::write(&path, text).unwrap();
        assert_eq!(read(&directory, LogQuery::default()).await, ["line 1", " \u{fffd}"]);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_that_fell_behind_the_rotation_continues_with_a_notice() {
        let directory = log(&[&[1]]);
        let query = LogQuery { follow: true, ..LogQuery::default() };
        let mut lines = stream_endless_log(directory.path().to_owned(), query);
        let mut next = async || {
            let line = tokio::time::timeout(Duration::from_secs(60), lines.recv()).await;
            line.unwrap().unwrap().text
        };
        assert_eq!(next().await, "line 1");

        fs::write(file_path(directory.path(), 8), "2026-12-22T23:53:09Z out tick\n").unwrap();
        fs::remove_file(file_path(directory.path(), 4)).unwrap();

        assert_eq!(next().await, GAP_NOTICE);
        assert_eq!(next().await, "tick");
    }
}
