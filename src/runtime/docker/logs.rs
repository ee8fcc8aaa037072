//! Reads the log of a container, also over its restarts.

use std::time::Duration;

use hyper::Method;
use raptor_model::{LogLine, LogQuery, LogStream, Timestamp};
use raptor_sys::docker::{Answer, DockerError, Engine};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::docker::status::Container;

/// A stopped container's log ends. Time until a look whether it runs again.
const RESTART_INTERVAL: Duration = Duration::from_millis(100);
/// `2026-12-22T23:53:31.123456789Z` and a blank.
const TIME_LENGTH: usize = 30;
/// Type of the stream, three zeros and the length of the content.
const HEADER_LENGTH: usize = 8;
/// The engine cuts longer lines.
const FRAME_LENGTH_MAX: usize = 1024 * 1024;

/// Sends the lines that `query` asks for, until nobody receives them.
pub(super) async fn send_lines(
    engine: &Engine,
    name: &str,
    query: LogQuery,
    lines: &mpsc::Sender<LogLine>,
) -> Result<(), DockerError> {
    let path = format!("/containers/{name}/json");
    let mut last = String::new();
    loop {
        let Some(container) = engine.get::<Container>(&path).await? else { return Ok(()) };
        let mut source = FrameReader {
            answer: engine.call(Method::GET, &log_path(name, query, &last), None).await?,
            bytes: Vec::new(),
            has_terminal: container.has_terminal(),
        };
        loop {
            let frame = tokio::select! {
                frame = source.next() => frame,
                () = lines.closed() => return Ok(()),
            };
            let Some((stream, content)) = frame else { break };
            // After a restart the engine repeats the lines of the last moment.
            let Some((time, text)) = split_time(&content).filter(|(time, _)| *time > &*last) else {
                continue;
            };
            last = time.to_owned();
            let Ok(at) = humantime::parse_rfc3339_weak(time.trim_end_matches('Z')) else {
                continue;
            };
            let line = LogLine { at: Timestamp::from(at), stream, text: text.to_owned() };
            if lines.send(line).await.is_err() {
                return Ok(());
            }
        }
        if !query.follow || container.has_ended_for_good() {
            return Ok(());
        }
        sleep(RESTART_INTERVAL).await;
    }
}

fn log_path(name: &str, query: LogQuery, last: &str) -> String {
    let mut path = format!("/containers/{name}/logs?stdout=true&stderr=true&timestamps=true");
    let last = humantime::parse_rfc3339_weak(last.trim_end_matches('Z')).ok().map(Timestamp::from);
    if let Some(since) = last.or(query.since) {
        let millis = since.as_millis();
        path.extend([format!("&since={}.{:03}000000", millis / 1000, millis % 1000)]);
    }
    if let (Some(tail), None) = (query.tail, last) {
        path.extend([format!("&tail={tail}")]);
    }
    if query.follow {
        path += "&follow=true";
    }
    path
}

fn split_time(content: &str) -> Option<(&str, &str)> {
    let (time, text) = content.split_at_checked(TIME_LENGTH)?;
    Some((time, text.strip_prefix(' ').unwrap_or(text).trim_end_matches(['\n', '\r'])))
}

struct FrameReader {
    answer: Answer,
    bytes: Vec<u8>,
    /// Then the lines have no headers.
    has_terminal: bool,
}

impl FrameReader {
    /// The next line, with its time; none at the end.
    async fn next(&mut self) -> Option<(LogStream, String)> {
        loop {
            if let Some((stream, start, end)) = self.frame() {
                let text = String::from_utf8_lossy(&self.bytes[start..end]).into_owned();
                self.bytes.drain(..end);
                return Some((stream, text));
            }
            if self.bytes.len() > FRAME_LENGTH_MAX {
                return None;
            }
            self.bytes.extend_from_slice(&self.answer.chunk().await.ok()??);
        }
    }

    /// Where the first complete line in the buffer is.
    fn frame(&self) -> Option<(LogStream, usize, usize)> {
        if self.has_terminal {
            let end = self.bytes.iter().position(|byte| *byte == b'\n')?;
            return Some((LogStream::Stdout, 0, end + 1));
        }
        let header = self.bytes.first_chunk::<HEADER_LENGTH>()?;
        let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
        let end = HEADER_LENGTH.checked_add(usize::try_from(length).ok()?)?;
        let stream = if header[0] == 2 { LogStream::Stderr } else { LogStream::Stdout };
        (end <= self.bytes.len()).then_some((stream, HEADER_LENGTH, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_a_line_is_split_off() {
        let line = "2026-12-22T23:53:31.123456789Z two words \r\n";
        let (time, text) = split_time(line).unwrap();
        assert_eq!((time, text), ("2026-12-22T23:53:31.123456789Z", "two words "));
        assert_eq!(split_time("2026-12-22T23:53:31.123456789Z \n").unwrap().1, "");
        assert_eq!(split_time("short"), None);
    }

    #[test]
    fn after_a_restart_the_log_continues_at_the_last_line() {
        let query = LogQuery { tail: Some(5), follow: true, since: None };
        assert!(log_path("x", query, "").ends_with("timestamps=true&tail=5&follow=true"));
        let path = log_path("x", query, "1970-01-01T00:00:07.250000001Z");
        assert!(path.ends_with("timestamps=true&since=7.250000000&follow=true"), "{path}");
    }
}
