//! Reads a container's log, continuing across restarts of the container.
//!
//! The engine stores a line in pieces of at most 16 KiB. All pieces have the timestamp of the
//! first, only the last ends with a line break, and lines from the other stream may come in
//! between. [`Decoder`] reassembles the lines.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use hyper::Method;
use raptor_model::{LogLine, LogQuery, LogStream, Timestamp};
use raptor_sys::docker::{DockerError, Engine, EngineResponse};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::docker::status::Container;
use crate::docker::time::parse_time;
use crate::split_off_overlong;

/// How often to reconnect to a followed log, which the engine closes whenever the container stops.
const RESTART_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the rest of a line when following a log. The `local` log driver drops the
/// line break of a long line.
const OPEN_LINE_TIMEOUT: Duration = Duration::from_secs(1);
/// The length of a log frame's header: one byte for the stream, three zeros, and four bytes for the
/// content length.
const HEADER_LENGTH: usize = 8;
/// The maximum length of a log frame. Anything longer is treated as corrupt, and reading stops.
const FRAME_LENGTH_MAX: usize = 1024 * 1024;

/// Sends the container's log lines that match `query`, until the log is exhausted or the receiver
/// is dropped.
pub(super) async fn send_lines(
    engine: &Engine,
    name: &str,
    query: LogQuery,
    lines: &mpsc::Sender<LogLine>,
) -> Result<(), DockerError> {
    let path = format!("/containers/{name}/json");
    let mut cursor = Cursor::default();
    loop {
        let Some(container) = engine.get::<Container>(&path).await? else { return Ok(()) };
        let log = Log { engine, name, has_terminal: container.has_terminal() };
        let send = async {
            let tail = match query.tail {
                Some(count @ 1..) if cursor.newest.is_none() => {
                    Some(log.tail_for_last_lines(count).await?)
                }
                tail => tail,
            };
            let mut reader = log.open(LogQuery { tail, ..query }, cursor.newest).await?;
            let mut repeated = cursor;
            while let Some(Line { time, stream, text, .. }) = reader.next().await? {
                if repeated.skips(time) {
                    continue;
                }
                cursor.advance(time);
                if lines.send(LogLine { at: Timestamp::from(time), stream, text }).await.is_err() {
                    break;
                }
            }
            Ok::<(), DockerError>(())
        };
        let outcome = tokio::select! {
            outcome = send => outcome,
            () = lines.closed() => return Ok(()),
        };
        // When following, reconnect even after a broken connection, as long as the engine is
        // reachable.
        if !query.follow || (outcome.is_ok() && container.has_exited_for_good()) {
            return outcome;
        }
        sleep(RESTART_INTERVAL).await;
    }
}

/// The position up to which a log has been sent. A timestamp is not enough, because several lines
/// can share one.
#[derive(Debug, Clone, Copy, Default)]
struct Cursor {
    newest: Option<SystemTime>,
    /// The number of lines sent with the timestamp `newest`.
    count: usize,
}

impl Cursor {
    fn advance(&mut self, time: SystemTime) {
        if self.newest < Some(time) {
            *self = Self { newest: Some(time), count: 1 };
        } else if self.newest == Some(time) {
            self.count += 1;
        }
    }

    /// Returns whether the next line of a new connection was already sent. Call this once per line,
    /// on a copy of the cursor, because it counts down the lines that share the newest timestamp.
    fn skips(&mut self, time: SystemTime) -> bool {
        if self.newest == Some(time) && self.count > 0 {
            self.count -= 1;
            return true;
        }
        self.newest > Some(time)
    }
}

struct Log<'a> {
    engine: &'a Engine,
    name: &'a str,
    has_terminal: bool,
}

impl Log<'_> {
    async fn open(
        &self,
        query: LogQuery,
        newest: Option<SystemTime>,
    ) -> Result<Reader, DockerError> {
        let response =
            self.engine.call(Method::GET, &log_path(self.name, query, newest), None).await?;
        // The engine rejects the request while it removes the container, or if the log driver
        // stores nothing.
        let response = if response.status().is_success() { Some(response) } else { None };
        Ok(Reader { response, follows: query.follow, decoder: Decoder::new(self.has_terminal) })
    }

    /// Returns the value for the engine's `tail` parameter that yields the last `count` lines. The
    /// engine splits long lines into pieces of 16 KiB, and `tail` counts those pieces.
    async fn tail_for_last_lines(&self, count: usize) -> Result<usize, DockerError> {
        // Fetch one extra line, to be sure that the first wanted line is complete.
        let mut tail = count.saturating_add(1);
        loop {
            let mut reader =
                self.open(LogQuery { tail: Some(tail), ..LogQuery::default() }, None).await?;
            let mut starts = Vec::new();
            while let Some(line) = reader.next().await? {
                starts.push(line.first_piece);
            }
            match pieces_from_end(starts, reader.decoder.pieces, count) {
                Some(pieces) => return Ok(pieces),
                // That was the whole log.
                None if reader.decoder.pieces < tail => return Ok(tail),
                None => tail = tail.saturating_mul(4),
            }
        }
    }
}

/// Returns how many of `total` log pieces make up the last `count` lines. `starts` holds the index
/// of each line's first piece. Returns `None` unless there is an earlier line, which proves that
/// those lines are complete.
fn pieces_from_end(mut starts: Vec<usize>, total: usize, count: usize) -> Option<usize> {
    starts.sort_unstable();
    let first = starts.len().checked_sub(count).filter(|first| *first > 0)?;
    Some(total - starts.get(first)?)
}

fn log_path(name: &str, query: LogQuery, newest: Option<SystemTime>) -> String {
    let mut path = format!("/containers/{name}/logs?stdout=true&stderr=true&timestamps=true");
    if let Some(since) = newest.map(Timestamp::from).or(query.since) {
        let millis = since.as_millis();
        let _ = write!(path, "&since={}.{:03}000000", millis / 1000, millis % 1000);
    }
    if let (Some(tail), None) = (query.tail, newest) {
        let _ = write!(path, "&tail={tail}");
    }
    if query.follow {
        path += "&follow=true";
    }
    path
}

struct Reader {
    /// The engine's streaming response, or `None` once it has been read to the end.
    response: Option<EngineResponse>,
    follows: bool,
    decoder: Decoder,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Line>, DockerError> {
        while self.decoder.lines.is_empty()
            && let Some(response) = &mut self.response
        {
            let is_line_open = self.follows && !self.decoder.open.is_empty();
            let limit = if is_line_open { OPEN_LINE_TIMEOUT } else { Duration::MAX };
            let Ok(chunk) = timeout(limit, response.next_chunk()).await else {
                self.decoder.end_open_lines();
                continue;
            };
            match chunk? {
                Some(bytes) if self.decoder.buffer.len() <= FRAME_LENGTH_MAX => {
                    self.decoder.push(&bytes);
                }
                _ => {
                    self.decoder.finish();
                    self.response = None;
                }
            }
        }
        Ok(self.decoder.lines.pop_front())
    }
}

struct Line {
    time: SystemTime,
    stream: LogStream,
    text: String,
    /// The index of the line's first piece, counted from the start of the engine's response.
    first_piece: usize,
}

/// A log line whose end has not arrived yet. It is kept as bytes, because a piece may end inside a
/// UTF-8 character.
struct OpenLine {
    time: SystemTime,
    stream: LogStream,
    bytes: Vec<u8>,
    first_piece: usize,
}

impl OpenLine {
    fn line(&self, bytes: &[u8]) -> Line {
        let text = String::from_utf8_lossy(bytes).into_owned();
        Line { time: self.time, stream: self.stream, text, first_piece: self.first_piece }
    }
}

/// Reassembles log lines from the bytes of the engine's response.
#[derive(Default)]
struct Decoder {
    /// Whether the container has a TTY, in which case its log has no frame headers.
    has_terminal: bool,
    buffer: Vec<u8>,
    /// The incomplete lines: at most one for stdout and one for stderr.
    open: Vec<OpenLine>,
    pieces: usize,
    lines: VecDeque<Line>,
}

impl Decoder {
    fn new(has_terminal: bool) -> Self {
        Self { has_terminal, ..Self::default() }
    }

    fn push(&mut self, bytes: &[u8]) {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.extend_from_slice(bytes);
        let split = if self.has_terminal { split_terminal_piece } else { split_frame };
        let mut rest = buffer.as_slice();
        while let Some(Piece { stream, bytes: piece, rest: after }) = split(rest) {
            self.add(stream, piece);
            rest = after;
        }
        self.buffer = rest.to_vec();
    }

    /// Flushes all incomplete lines, because a process may exit without writing a final line break.
    fn finish(&mut self) {
        let rest = std::mem::take(&mut self.buffer);
        if self.has_terminal && !rest.is_empty() {
            self.add(LogStream::Stdout, &rest);
        }
        self.end_open_lines();
    }

    fn end_open_lines(&mut self) {
        self.lines.extend(self.open.drain(..).map(|open| open.line(&open.bytes)));
    }

    fn add(&mut self, stream: LogStream, piece: &[u8]) {
        self.pieces += 1;
        let Some((time, content)) = split_time(piece) else { return };
        let mut open = OpenLine { time, stream, bytes: Vec::new(), first_piece: self.pieces - 1 };
        if let Some(index) = self.open.iter().position(|earlier| earlier.stream == stream) {
            let earlier = self.open.remove(index);
            if earlier.time == time {
                open = earlier;
            } else {
                // A different timestamp means that the incomplete line was the last output of the
                // previous run.
                self.lines.push_back(earlier.line(&earlier.bytes));
            }
        }
        open.bytes.extend_from_slice(content);
        let is_complete = content.ends_with(b"\n");
        while is_complete && open.bytes.pop_if(|byte| matches!(byte, b'\n' | b'\r')).is_some() {}
        while let Some(part) = split_off_overlong(&mut open.bytes) {
            self.lines.push_back(open.line(&part));
            open.first_piece = self.pieces - 1;
        }
        if is_complete {
            self.lines.push_back(open.line(&open.bytes));
        } else {
            self.open.push(open);
        }
    }
}

/// One piece of a container's log, split off the front of a buffer.
struct Piece<'b> {
    stream: LogStream,
    /// The timestamp, followed by a line or part of a line.
    bytes: &'b [u8],
    /// The remainder of the buffer.
    rest: &'b [u8],
}

/// Splits the first frame off a multiplexed log. Returns `None` if the frame is incomplete.
fn split_frame(bytes: &[u8]) -> Option<Piece<'_>> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_LENGTH>()?;
    let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
    let (piece, rest) = rest.split_at_checked(usize::try_from(length).ok()?)?;
    let stream = if header[0] == 2 { LogStream::Stderr } else { LogStream::Stdout };
    Some(Piece { stream, bytes: piece, rest })
}

/// Splits the first piece off the log of a container with a TTY. Such a log has no frames, so a
/// piece ends at a line break or where its timestamp repeats.
fn split_terminal_piece(bytes: &[u8]) -> Option<Piece<'_>> {
    let time = bytes.get(..time_length(bytes)?)?;
    let end = (time.len()..=bytes.len()).find(|end| {
        let (piece, rest) = bytes.split_at(*end);
        piece.ends_with(b"\n") || rest.starts_with(time)
    })?;
    let (piece, rest) = bytes.split_at(end);
    Some(Piece { stream: LogStream::Stdout, bytes: piece, rest })
}

/// Returns the length of the leading timestamp and the space after it. The length varies, because
/// Docker prints nanoseconds and Podman whole seconds.
fn time_length(piece: &[u8]) -> Option<usize> {
    Some(piece.iter().position(|byte| *byte == b' ')? + 1)
}

fn split_time(piece: &[u8]) -> Option<(SystemTime, &[u8])> {
    let (time, content) = piece.split_at_checked(time_length(piece)?)?;
    let time = std::str::from_utf8(time).ok()?.trim_end();
    Some((parse_time(time)?, content))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LINE_LENGTH_MAX;

    /// The length of `2026-12-22T23:53:31.123456789Z` plus a space.
    const TIME_LENGTH: usize = 31;

    const OUT: u8 = 1;
    const ERR: u8 = 2;

    fn at(nanos: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos)
    }

    /// Decodes pieces (stream, time, content) that arrive in chunks of an odd size.
    fn decode(has_terminal: bool, pieces: &[(u8, u64, &[u8])]) -> Decoder {
        let mut bytes = Vec::new();
        for (stream, nanos, content) in pieces {
            if !has_terminal {
                bytes.extend([*stream, 0, 0, 0]);
                bytes.extend(u32::try_from(TIME_LENGTH + content.len()).unwrap().to_be_bytes());
            }
            bytes.extend(format!("{} ", humantime::format_rfc3339_nanos(at(*nanos))).bytes());
            bytes.extend_from_slice(content);
        }
        let mut decoder = Decoder::new(has_terminal);
        for chunk in bytes.chunks(bytes.len() / 17 + 1) {
            decoder.push(chunk);
        }
        decoder.finish();
        decoder
    }

    fn texts(has_terminal: bool, pieces: &[(u8, u64, &[u8])]) -> Vec<String> {
        decode(has_terminal, pieces).lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn log_line_of_podman_has_a_shorter_timestamp() {
        let (_, content) = split_time(b"2026-12-31T10:18:15Z a b").unwrap();
        assert_eq!(content, b"a b");
    }

    #[test]
    fn time_of_a_line_is_split_off() {
        let (time, content) = split_time(b"1970-01-01T00:00:01.123456789Z x").unwrap();
        assert_eq!((time, content), (at(1_123_456_789), &b"x"[..]));
        assert_eq!(split_time(b"short"), None);
        assert_eq!(
            texts(false, &[(OUT, 1, b"two words \r\n"), (OUT, 2, b"\n")]),
            ["two words ", ""]
        );
    }

    #[test]
    fn pieces_of_a_line_are_joined_also_inside_a_character() {
        for has_terminal in [false, true] {
            let pieces: [(u8, u64, &[u8]); 4] = [
                (OUT, 1, b"caf\xC3"),
                (OUT, 1, b"\xA9 "),
                (OUT, 1, b"END\n"),
                (OUT, 2, b"no break"),
            ];
            assert_eq!(texts(has_terminal, &pieces), ["caf\u{e9} END", "no break"]);
        }
    }

    #[test]
    fn lines_with_equal_times_and_of_the_other_stream_stay_apart() {
        let pieces: [(u8, u64, &[u8]); 6] = [
            (OUT, 1, b"a"),
            (ERR, 2, b"x\n"),
            (OUT, 1, b"b\n"),
            (OUT, 1, b"c\n"),
            (OUT, 3, b"killed"),
            (OUT, 4, b"restarted\n"),
        ];
        assert_eq!(texts(false, &pieces), ["x", "ab", "c", "killed", "restarted"]);
    }

    #[test]
    fn endless_line_is_cut_between_characters_and_loses_nothing() {
        let text = "\u{20ac}".repeat(LINE_LENGTH_MAX);
        let pieces: Vec<_> =
            text.as_bytes().chunks(16 * 1024).map(|piece| (OUT, 1, piece)).collect();
        let lines = texts(false, &pieces);
        assert!(lines.iter().all(|line| line.len() <= LINE_LENGTH_MAX));
        assert!(lines.concat() == text, "the lines differ from the text");
    }

    #[test]
    fn tail_counts_lines_and_not_pieces() {
        let decoder =
            decode(false, &[(OUT, 1, b"a\n"), (OUT, 2, b"b"), (OUT, 2, b"b\n"), (OUT, 3, b"c\n")]);
        let starts: Vec<usize> = decoder.lines.iter().map(|line| line.first_piece).collect();
        let pieces = [1, 2, 3].map(|count| pieces_from_end(starts.clone(), decoder.pieces, count));
        assert_eq!(pieces, [Some(1), Some(3), None]);
    }

    #[test]
    fn new_connection_skips_exactly_the_lines_that_were_sent() {
        let mut cursor = Cursor::default();
        assert!(!cursor.skips(at(1)));
        for nanos in [1, 3, 2, 3] {
            cursor.advance(at(nanos));
        }
        let skipped = [1, 3, 2, 3, 3, 4].map(|nanos| cursor.skips(at(nanos)));
        assert_eq!(skipped, [true, true, true, true, false, false]);
    }

    #[test]
    fn after_a_restart_the_log_continues_at_the_last_line() {
        let query = LogQuery { tail: Some(5), follow: true, since: None };
        assert!(log_path("x", query, None).ends_with("timestamps=true&tail=5&follow=true"));
        let path = log_path("x", query, Some(at(7_250_000_001)));
        assert!(path.ends_with("timestamps=true&since=7.250000000&follow=true"), "{path}");
    }
}
