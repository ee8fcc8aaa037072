//! Answers of one JSON value per line, such as the events of `POST /v1/exec`.

use std::marker::PhantomData;

use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;

use crate::ClientError;
use crate::transport::Body;

/// Longest accepted line, in bytes. 64 KiB of output are 88 KiB in base64.
const LINE_LENGTH_MAX: usize = 1024 * 1024;

/// Splits bytes into lines of limited length.
#[derive(Debug, Default)]
struct LineSplitter {
    buffer: Vec<u8>,
    start: usize,
}

impl LineSplitter {
    fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.start);
        self.start = 0;
        self.buffer.extend_from_slice(bytes);
    }

    fn next_line(&mut self) -> Option<&[u8]> {
        let rest = self.buffer.get(self.start..).unwrap_or_default();
        let length = rest.iter().position(|byte| *byte == b'\n')?;
        let start = self.start;
        self.start += length + 1;
        self.buffer.get(start..start + length)
    }

    fn pending(&self) -> usize {
        self.buffer.len().saturating_sub(self.start)
    }
}

/// The values of an answer, in order.
#[derive(Debug)]
pub struct JsonLines<T> {
    body: Body,
    request: &'static str,
    lines: LineSplitter,
    value: PhantomData<T>,
}

impl<T: DeserializeOwned> JsonLines<T> {
    pub(crate) fn new(body: Body, request: &'static str) -> Self {
        Self { body, request, lines: LineSplitter::default(), value: PhantomData }
    }

    /// The next value, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<T>, ClientError> {
        loop {
            if let Some(line) = self.lines.next_line() {
                if line.is_empty() {
                    continue;
                }
                return read_line(line, self.request).map(Some);
            }
            if self.lines.pending() > LINE_LENGTH_MAX {
                return Err(malformed(self.request, "a line is longer than 1 MiB".to_owned()));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.lines.push(&frame.into_data().unwrap_or_default()),
                None if self.lines.pending() > 0 => {
                    return Err(malformed(self.request, "the last line is incomplete".to_owned()));
                }
                None => return Ok(None),
                Some(Err(error)) => return Err(ClientError::broken_off(self.request, &error)),
            }
        }
    }
}

fn read_line<T: DeserializeOwned>(line: &[u8], request: &str) -> Result<T, ClientError> {
    serde_json::from_slice(line).map_err(|error| malformed(request, error.to_string()))
}

fn malformed(request: &str, why: String) -> ClientError {
    ClientError::Malformed { request: request.to_owned(), why }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ExecEvent;

    #[test]
    fn lines_split_across_reads_are_reassembled() {
        let text = b"one\n\ntwo\nthr";
        for step in 1..=text.len() {
            let mut lines = LineSplitter::default();
            let mut found = Vec::new();
            for piece in text.chunks(step) {
                lines.push(piece);
                while let Some(line) = lines.next_line() {
                    found.push(String::from_utf8(line.to_vec()).unwrap());
                }
            }
            assert_eq!(found, ["one", "", "two"]);
            assert_eq!(lines.pending(), 3);
        }
    }

    #[test]
    fn arbitrary_exec_event_lines_never_panic() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = read_line::<ExecEvent>(bytes, "exec");
        });
    }
}
