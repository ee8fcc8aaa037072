//! Formats the output of `raptor exec`, either as lines prefixed with the member's name, like
//! `consul exec`, or as one JSON object per member.

use std::collections::BTreeMap;

use anstream::adapter::strip_str;
use data_encoding::BASE64;
use raptor_api::{ExecEvent, ExecStream};
use raptor_client::error::ExitStatus;
use raptor_model::Name;
use raptor_model::display::is_unsafe_to_print;
use serde_json::json;

use crate::cli::output::escape_unsafe_characters;

/// Maximum length of a line, in bytes. Longer lines are printed in pieces.
const LINE_LENGTH_MAX: usize = 64 * 1024;

/// How many bytes of each member's stream are kept for the JSON object. The rest is dropped, and
/// the object is marked as truncated.
const KEPT_LENGTH_MAX: usize = 16 * 1024 * 1024;

/// Bytes that are ready to be written to standard output and standard error.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OutputText {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

impl OutputText {
    fn stream(&mut self, stream: ExecStream) -> &mut Vec<u8> {
        match stream {
            ExecStream::Stdout => &mut self.stdout,
            ExecStream::Stderr => &mut self.stderr,
        }
    }
}

/// The buffered output and the progress of the command on one member.
#[derive(Debug, Default)]
struct MemberOutput {
    /// The incomplete last line, or in JSON mode all output so far.
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    truncated: bool,
    acknowledged: bool,
    /// Whether the member has reported an exit status.
    completed: bool,
    /// Whether the command succeeded, or `None` while there is no result yet.
    success: Option<bool>,
}

impl MemberOutput {
    fn stream(&mut self, stream: ExecStream) -> &mut Vec<u8> {
        match stream {
            ExecStream::Stdout => &mut self.stdout,
            ExecStream::Stderr => &mut self.stderr,
        }
    }
}

/// Turns the events of one `raptor exec` into text, without doing any I/O.
#[derive(Debug)]
pub struct ExecPrinter {
    as_json: bool,
    targets: BTreeMap<Name, MemberOutput>,
}

impl ExecPrinter {
    pub fn new(as_json: bool) -> Self {
        Self { as_json, targets: BTreeMap::new() }
    }

    /// Returns whether the selector matched no member.
    pub fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    /// Returns exit status 0 if the command succeeded on every member, and 3 otherwise.
    pub fn exit_status(&self) -> ExitStatus {
        if self.targets.values().all(|target| target.success == Some(true)) {
            ExitStatus::DONE
        } else {
            ExitStatus::PARTIAL
        }
    }

    /// Says on how many members the command has not succeeded, such as "on 1 of 3 members". Returns
    /// `None` if it has succeeded on all members.
    pub fn describe_failures(&self) -> Option<String> {
        let failed = self.targets.values().filter(|target| target.success != Some(true)).count();
        if failed == 0 {
            return None;
        }
        Some(format!("on {failed} of {} members", self.targets.len()))
    }

    /// Returns the exit status to use if standard output is closed early: 3 if the command has
    /// failed anywhere so far.
    pub fn exit_status_so_far(&self) -> ExitStatus {
        if self.targets.values().any(|target| target.success == Some(false)) {
            ExitStatus::PARTIAL
        } else {
            ExitStatus::DONE
        }
    }

    /// Records `event`, and returns the text that can be printed as a result.
    pub fn handle(&mut self, event: ExecEvent) -> OutputText {
        let mut printed = OutputText::default();
        match event {
            ExecEvent::Targets { nodes } => {
                for node in nodes {
                    self.targets.entry(node).or_default();
                }
            }
            ExecEvent::Acknowledged { node } => {
                self.targets.entry(node).or_default().acknowledged = true;
            }
            ExecEvent::Output { node, stream, data } => {
                // The connection is authenticated, so invalid base64 is not a transmission error.
                // Only a buggy agent sends it.
                let data = BASE64.decode(data.as_bytes()).unwrap_or_default();
                self.output(&node, stream, &data, &mut printed);
            }
            ExecEvent::Finished { node, exit_status, error } => {
                self.finish(&node, exit_status, error, &mut printed);
            }
        }
        printed
    }

    /// Returns the text that follows the last event: an error for each member without a result, and
    /// a summary.
    pub fn final_summary(&mut self) -> OutputText {
        let mut printed = OutputText::default();
        let unfinished: Vec<Name> = self
            .targets
            .iter()
            .filter(|(_, target)| target.success.is_none())
            .map(|(name, _)| name.clone())
            .collect();
        for node in unfinished {
            self.finish(&node, None, Some("it did not report a result".to_owned()), &mut printed);
        }

        if !self.as_json {
            let completed = self.targets.values().filter(|target| target.completed).count();
            let acknowledged = self.targets.values().filter(|target| target.acknowledged).count();
            let count = format!("{completed} / {acknowledged} node(s) completed / acknowledged\n");
            printed.stdout.extend_from_slice(count.as_bytes());
            if acknowledged == 0 && !self.targets.is_empty() {
                printed.stderr.extend_from_slice(b"none of the selected members responded\n");
            } else if let Some(failures) = self.describe_failures() {
                printed
                    .stderr
                    .extend_from_slice(format!("the command failed {failures}\n").as_bytes());
            }
        }
        printed
    }

    fn output(&mut self, node: &Name, stream: ExecStream, data: &[u8], printed: &mut OutputText) {
        let target = self.targets.entry(node.clone()).or_default();
        target.acknowledged = true;
        if self.as_json {
            let kept = target.stream(stream);
            let length = KEPT_LENGTH_MAX.saturating_sub(kept.len()).min(data.len());
            kept.extend_from_slice(&data[..length]);
            target.truncated |= length < data.len();
            return;
        }

        let partial = target.stream(stream);
        partial.extend_from_slice(data);
        let whole = partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        for line in partial[..whole].split_inclusive(|byte| *byte == b'\n') {
            push_line(printed.stream(stream), node, &line[..line.len() - 1]);
        }
        partial.drain(..whole);
        while partial.len() > LINE_LENGTH_MAX {
            push_line(printed.stream(stream), node, &partial[..LINE_LENGTH_MAX]);
            partial.drain(..LINE_LENGTH_MAX);
        }
    }

    fn finish(
        &mut self,
        node: &Name,
        exit_status: Option<i32>,
        error: Option<String>,
        printed: &mut OutputText,
    ) {
        let target = self.targets.entry(node.clone()).or_default();
        target.completed = exit_status.is_some();
        target.success = Some(exit_status == Some(0) && error.is_none());
        let stdout = std::mem::take(&mut target.stdout);
        let stderr = std::mem::take(&mut target.stderr);

        if self.as_json {
            let mut object = json!({
                "node": node,
                "stdout": String::from_utf8_lossy(&stdout),
                "stderr": String::from_utf8_lossy(&stderr),
                "exit_status": exit_status,
                "error": error,
            });
            if target.truncated {
                object["truncated"] = true.into();
            }
            printed
                .stdout
                .extend_from_slice(escape_unsafe_characters(&format!("{object}\n")).as_bytes());
            return;
        }

        if !stdout.is_empty() {
            push_line(&mut printed.stdout, node, &stdout);
        }
        if !stderr.is_empty() {
            push_line(&mut printed.stderr, node, &stderr);
        }
        let reason = match (exit_status, error) {
            (_, Some(error)) => format!("error: {error}"),
            (Some(0), None) => return,
            (Some(status), None) => format!("exit status {status}"),
            (None, None) => "error: no exit status".to_owned(),
        };
        push_line(&mut printed.stderr, node, reason.as_bytes());
    }
}

fn push_line(output: &mut Vec<u8>, node: &Name, line: &[u8]) {
    output.extend_from_slice(format!("    {node}: ").as_bytes());
    let text = String::from_utf8_lossy(line);
    if text.chars().any(|character| character != '\0' && is_unsafe_to_print(character)) {
        // Strip colour codes, which would be clutter once escaped, and carriage returns, which
        // could overwrite the name.
        output.extend_from_slice(
            escape_unsafe_characters(&strip_str(&text).to_string().replace('\r', "")).as_bytes(),
        );
    } else {
        output.extend_from_slice(line);
    }
    output.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn output(node: &str, stream: ExecStream, data: &str) -> ExecEvent {
        ExecEvent::Output { node: name(node), stream, data: BASE64.encode(data.as_bytes()) }
    }

    fn finished(node: &str, exit_status: Option<i32>, error: Option<&str>) -> ExecEvent {
        ExecEvent::Finished { node: name(node), exit_status, error: error.map(str::to_owned) }
    }

    fn run(as_json: bool, events: Vec<ExecEvent>) -> (String, String, ExitStatus) {
        let mut printer = ExecPrinter::new(as_json);
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let mut keep = |printed: OutputText| {
            stdout.extend(printed.stdout);
            stderr.extend(printed.stderr);
        };
        for event in events {
            keep(printer.handle(event));
        }
        keep(printer.final_summary());
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (text(stdout), text(stderr), printer.exit_status())
    }

    fn both() -> Vec<ExecEvent> {
        vec![
            ExecEvent::Targets { nodes: vec![name("a"), name("b")] },
            ExecEvent::Acknowledged { node: name("a") },
            ExecEvent::Acknowledged { node: name("b") },
        ]
    }

    #[test]
    fn exec_prints_whole_lines_and_a_last_line_without_a_newline() {
        let mut events = both();
        events.extend([
            output("a", ExecStream::Stdout, "one\ntw"),
            output("b", ExecStream::Stdout, "ONE\n"),
            output("a", ExecStream::Stderr, "oops\n"),
            output("a", ExecStream::Stdout, "o\n\nend"),
            finished("a", Some(0), None),
            finished("b", Some(0), None),
        ]);
        let (stdout, stderr, status) = run(false, events);
        assert_eq!(
            stdout,
            "    a: one\n    b: ONE\n    a: two\n    a: \n    a: end\n\
             2 / 2 node(s) completed / acknowledged\n"
        );
        assert_eq!(stderr, "    a: oops\n");
        assert_eq!(status, ExitStatus::DONE);
    }

    #[test]
    fn exec_reports_failed_members_and_exits_with_partial_failure() {
        let mut events = both();
        events.extend([finished("a", Some(7), None)]);
        let (stdout, stderr, status) = run(false, events);
        assert_eq!(stdout, "1 / 2 node(s) completed / acknowledged\n");
        assert_eq!(
            stderr,
            "    a: exit status 7\n    b: error: it did not report a result\n\
             the command failed on 2 of 2 members\n"
        );
        assert_eq!(status, ExitStatus::PARTIAL);
    }

    #[test]
    fn exec_does_not_count_an_unreachable_member_as_completed() {
        let targets = ExecEvent::Targets { nodes: vec![name("a"), name("b")] };
        let events = vec![
            targets,
            ExecEvent::Acknowledged { node: name("a") },
            finished("a", Some(0), None),
            finished("b", None, Some("no answer")),
        ];
        let (stdout, _, status) = run(false, events);
        assert_eq!(stdout, "1 / 1 node(s) completed / acknowledged\n");
        assert_eq!(status, ExitStatus::PARTIAL);
    }

    #[test]
    fn exec_explains_a_count_of_nobody() {
        let targets = ExecEvent::Targets { nodes: vec![name("a")] };
        let (stdout, stderr, _) = run(false, vec![targets, finished("a", None, Some("it failed"))]);
        assert_eq!(stdout, "0 / 0 node(s) completed / acknowledged\n");
        assert!(stderr.ends_with("none of the selected members responded\n"), "{stderr}");
    }

    #[test]
    fn a_failure_counts_although_nobody_reads_the_output() {
        let mut printer = ExecPrinter::new(false);
        for event in both() {
            printer.handle(event);
        }
        assert_eq!(printer.exit_status_so_far(), ExitStatus::DONE);
        printer.handle(finished("a", Some(1), None));
        assert_eq!(printer.exit_status_so_far(), ExitStatus::PARTIAL);
    }

    #[test]
    fn exec_prints_one_json_object_per_member() {
        let mut events = both();
        events.extend([
            output("a", ExecStream::Stdout, "hi\n"),
            finished("b", None, Some("no such program")),
            finished("a", Some(0), None),
        ]);
        let (stdout, stderr, status) = run(true, events);
        assert_eq!(
            stdout,
            "{\"error\":\"no such program\",\"exit_status\":null,\"node\":\"b\",\
             \"stderr\":\"\",\"stdout\":\"\"}\n\
             {\"error\":null,\"exit_status\":0,\"node\":\"a\",\"stderr\":\"\",\"stdout\":\"hi\\n\"}\n"
        );
        assert_eq!((stderr.as_str(), status), ("", ExitStatus::PARTIAL));
    }

    #[test]
    fn exec_prints_a_very_long_line_in_pieces() {
        let mut printer = ExecPrinter::new(false);
        let mut pieces = 0;
        for _ in 0..10 {
            let text = printer.handle(output("a", ExecStream::Stdout, &"x".repeat(50_000)));
            pieces += String::from_utf8(text.stdout).unwrap().lines().count();
            assert!(printer.targets[&name("a")].stdout.len() <= LINE_LENGTH_MAX);
        }
        assert_eq!(pieces, 7);
    }
}
