//! Keeps what a program writes: `log/1`, `log/2`, ... with the time of each line. The oldest file goes first.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use raptor_model::{LogStream, Timestamp};
use tokio::net::unix::pipe::{OpenOptions as PipeOptions, Receiver};

use crate::long_lines::take_overlong;
use crate::process::folder::TaskFolder;

/// Size of one file, as of Docker's logs.
const FILE_SIZE_MAX: u64 = 10 * 1024 * 1024;
const FILES_MAX: u64 = 3;
const CHUNK_SIZE: usize = 4 * 1024;
/// A pipe holds 16 chunks. A program that writes without a pause must not keep the supervisor from its work.
const CHUNKS_AT_ONCE: usize = 32;

/// The numbers of the log's files, oldest first.
pub(super) fn file_numbers(folder: &Path) -> Vec<u64> {
    let entries = fs::read_dir(folder.join("log")).into_iter().flatten().flatten();
    let mut numbers: Vec<u64> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

pub(super) fn file_path(folder: &Path, number: u64) -> PathBuf {
    folder.join("log").join(number.to_string())
}

/// Copies a program's output into the log.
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

struct LogWriter {
    folder: PathBuf,
    file: File,
    number: u64,
    size: u64,
    file_size_max: u64,
}

impl LogCopier {
    pub(super) fn open(folder: &TaskFolder) -> io::Result<Self> {
        let open = |name: &str, stream| {
            // Also open for writing: otherwise the pipe would end with each program.
            let pipe =
                PipeOptions::new().read_write(true).open_receiver(folder.path().join(name))?;
            io::Result::Ok(OutputPipe { pipe, stream, line: Vec::new() })
        };
        Ok(Self {
            stdout: open("stdout", LogStream::Stdout)?,
            stderr: open("stderr", LogStream::Stderr)?,
            log: LogWriter::open(folder.path(), FILE_SIZE_MAX)?,
        })
    }

    /// Copies for ever.
    pub(super) async fn run(&mut self) {
        loop {
            let ready = tokio::select! {
                ready = self.stdout.pipe.readable() => ready,
                ready = self.stderr.pipe.readable() => ready,
            };
            if ready.is_err() {
                // Impossible for a pipe. Without log the program must still run.
                return std::future::pending().await;
            }
            self.stdout.copy(&mut self.log);
            self.stderr.copy(&mut self.log);
        }
    }

    /// Copies what is in the pipes, after the program has ended.
    pub(super) fn finish(&mut self) {
        for output in [&mut self.stdout, &mut self.stderr] {
            output.copy(&mut self.log);
            output.end_line(&mut self.log);
        }
    }

    /// Adds a line of the supervisor itself.
    pub(super) fn note(&mut self, text: &str) {
        self.log.append(LogStream::Stderr, text.as_bytes());
    }
}

impl OutputPipe {
    fn copy(&mut self, log: &mut LogWriter) {
        let mut chunk = [0u8; CHUNK_SIZE];
        for _ in 0..CHUNKS_AT_ONCE {
            let Ok(count @ 1..) = self.pipe.try_read(&mut chunk) else { return };
            let mut rest = &chunk[..count];
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                self.line.extend_from_slice(&rest[..end]);
                self.end_line_always(log);
                rest = &rest[end + 1..];
            }
            self.line.extend_from_slice(rest);
            while let Some(part) = take_overlong(&mut self.line) {
                log.append(self.stream, &part);
            }
        }
    }

    fn end_line(&mut self, log: &mut LogWriter) {
        if !self.line.is_empty() {
            self.end_line_always(log);
        }
    }

    fn end_line_always(&mut self, log: &mut LogWriter) {
        log.append(self.stream, &self.line);
        self.line.clear();
    }
}

impl LogWriter {
    fn open(folder: &Path, file_size_max: u64) -> io::Result<Self> {
        let number = file_numbers(folder).last().copied().unwrap_or(1);
        let (file, size) = open_file(folder, number)?;
        Ok(Self { folder: folder.to_owned(), file, number, size, file_size_max })
    }

    /// Adds a line. If the disk is full, the line is lost and the program goes on.
    fn append(&mut self, stream: LogStream, text: &[u8]) {
        let stream = match stream {
            LogStream::Stdout => "out",
            LogStream::Stderr => "err",
        };
        let mut line = format!("{} {stream} ", Timestamp::from(SystemTime::now())).into_bytes();
        line.extend_from_slice(text);
        line.push(b'\n');
        if self.size >= self.file_size_max {
            self.rotate();
        }
        if self.file.write_all(&line).is_ok() {
            self.size += line.len() as u64;
        }
    }

    fn rotate(&mut self) {
        let Ok((file, size)) = open_file(&self.folder, self.number + 1) else { return };
        (self.file, self.size) = (file, size);
        self.number += 1;
        for number in file_numbers(&self.folder) {
            if number + FILES_MAX <= self.number {
                let _ = fs::remove_file(file_path(&self.folder, number));
            }
        }
    }
}

fn open_file(folder: &Path, number: u64) -> io::Result<(File, u64)> {
    let mut options = OpenOptions::new();
    let options = options.append(true).create(true).mode(0o600);
    let file = options.open(file_path(folder, number))?;
    let size = file.metadata()?.len();
    Ok((file, size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_keeps_its_last_files_and_continues_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("log")).unwrap();
        for number in 0..8 {
            // Each supervisor continues the last file.
            let mut log = LogWriter::open(folder.path(), 100).unwrap();
            log.append(LogStream::Stdout, format!("{number}{}", "x".repeat(60)).as_bytes());
        }
        let numbers = file_numbers(folder.path());
        assert_eq!(numbers, [2, 3, 4]);
        let last = fs::read_to_string(file_path(folder.path(), 4)).unwrap();
        let lines: Vec<&str> = last.lines().map(|line| &line[24..30]).collect();
        assert_eq!(lines, [" out 6", " out 7"]);
    }
}
