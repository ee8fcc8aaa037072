//! Prints results to standard output and messages to standard error, with unsafe characters
//! escaped.

pub(crate) mod apps;
pub(crate) mod capture;
pub(crate) mod colour;
mod events;
mod exec;
mod forecast;
mod machines;
pub(crate) mod members;
pub(crate) mod network;
pub(crate) mod progress;
mod table;
pub(crate) mod usage;
mod volumes;

use std::fmt::Write as _;
use std::io::{self, Write};

use clap::ValueEnum;
use raptor_api::WriteRequest;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_model::display::is_unsafe_to_print;
use serde::Serialize;

use crate::cli::output::colour::Colour;

pub use exec::{ExecPrinter, OutputText};
pub use table::Table;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable tables and text
    #[default]
    Table,
    /// Tables with additional columns
    Wide,
    /// JSON, for scripts
    Json,
}

impl OutputFormat {
    pub fn is_json(self) -> bool {
        self == Self::Json
    }
}

/// The output options that the user has chosen with `--output` and `--quiet`.
#[derive(Debug, Clone, Copy)]
pub struct Style {
    pub format: OutputFormat,
    pub quiet: bool,
}

/// The result or the plan of a command, which can be printed as text or as JSON.
///
/// The JSON keys are a stable interface for scripts.
pub trait Report: Serialize {
    /// Whether the JSON keys are printed in alphabetical order, instead of the order in which they
    /// are declared.
    const SORTS_KEYS: bool = false;

    /// Whether the report is printed with `-o json`. This is `false` if the command has already
    /// streamed its JSON.
    const HAS_JSON: bool = true;

    /// Adds the human-readable form of the report to `text`.
    fn text(&self, text: &mut ReportText);

    /// Adds the messages that follow the report on standard error, in every output format.
    fn remarks(&self, _text: &mut ReportText) {}

    fn exit_status(&self) -> ExitStatus {
        ExitStatus::DONE
    }
}

/// An object-safe form of [`Report`].
pub trait AnyReport {
    fn render(&self, style: Style) -> (ReportText, ExitStatus);
}

impl<R: Report> AnyReport for R {
    fn render(&self, style: Style) -> (ReportText, ExitStatus) {
        let mut text = ReportText { style, parts: Vec::new() };
        if !style.format.is_json() {
            self.text(&mut text);
        } else if R::HAS_JSON {
            // An `if` on a constant compiles only the serializer that this report uses.
            if R::SORTS_KEYS {
                text.sorted_json(self);
            } else {
                text.json(self);
            }
        }
        self.remarks(&mut text);
        (text, self.exit_status())
    }
}

/// A report that is printed as JSON in every output format.
#[derive(Debug, Serialize)]
pub struct AlwaysJson<T>(pub T);

impl<T: Serialize> Report for AlwaysJson<T> {
    fn text(&self, text: &mut ReportText) {
        text.json(&self.0);
    }
}

/// The plan of a command that only writes to the document.
impl Report for WriteRequest {
    fn text(&self, text: &mut ReportText) {
        text.line(&self.note);
    }
}

/// The rendered output of a report: an ordered list of pieces for standard output and standard
/// error.
#[derive(Debug)]
pub struct ReportText {
    style: Style,
    parts: Vec<TextPart>,
}

#[derive(Debug, PartialEq, Eq)]
enum TextPart {
    Stdout(String),
    StderrLine(String),
    Failure(CommandError),
}

impl ReportText {
    pub fn is_wide(&self) -> bool {
        self.style.format == OutputFormat::Wide
    }

    pub fn is_quiet(&self) -> bool {
        self.style.quiet
    }

    /// Adds `text` to standard output, without appending a line break.
    pub fn push(&mut self, text: impl Into<String>) {
        self.parts.push(TextPart::Stdout(text.into()));
    }

    /// Like [`Self::push`], but colours a label such as `problem:`, or a mark such as `+`, at the
    /// start of each line.
    pub fn push_labelled(&mut self, text: &str) {
        self.push(Colour::of_stdout().paint_labels(text));
    }

    /// Adds a line to standard output.
    pub fn line(&mut self, line: impl std::fmt::Display) {
        self.push(format!("{line}\n"));
    }

    /// Adds a line to standard error.
    pub fn stderr_line(&mut self, line: impl Into<String>) {
        self.parts.push(TextPart::StderrLine(line.into()));
    }

    /// Adds a line to standard error, unless `-q` was given.
    pub fn note(&mut self, line: impl Into<String>) {
        if !self.style.quiet {
            self.stderr_line(line);
        }
    }

    /// Makes printing stop here and fail with `error`. Use this for a failure that the JSON form
    /// reports as data.
    pub fn fail(&mut self, error: CommandError) {
        self.parts.push(TextPart::Failure(error));
    }

    pub fn json(&mut self, value: &impl Serialize) {
        match serde_json::to_string_pretty(value) {
            Ok(json) => self.line(json),
            Err(error) => self.fail(serialisation_error(&error)),
        }
    }

    /// Like [`Self::json`], with all keys in alphabetical order.
    pub fn sorted_json(&mut self, value: &impl Serialize) {
        match serde_json::to_value(value) {
            Ok(sorted) => self.json(&sorted),
            Err(error) => self.fail(serialisation_error(&error)),
        }
    }

    fn print(self) -> Result<(), CommandError> {
        for part in self.parts {
            match part {
                TextPart::Stdout(text) => print(&text)?,
                TextPart::StderrLine(line) => print_stderr_line(&line),
                TextPart::Failure(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn serialisation_error(error: &serde_json::Error) -> CommandError {
    CommandError::bug(format!("the result cannot be written as JSON: {error}"))
}

/// Prints the result of a command, and returns its exit status, even if standard output is a closed
/// pipe.
pub fn print_report(report: &dyn AnyReport, style: Style) -> Result<ExitStatus, CommandError> {
    let (text, status) = report.render(style);
    ignore_closed_pipe(text.print())?;
    Ok(status)
}

/// Prints one item of a stream, as text or as a single line of JSON.
pub fn print_stream_item(item: &impl Report, style: Style) -> Result<(), CommandError> {
    if style.format.is_json() {
        let json = serde_json::to_string(item).map_err(|error| serialisation_error(&error))?;
        return print(&(json + "\n"));
    }
    item.render(style).0.print()
}

/// Writes a line to standard error. Ignores errors, because nobody could read them.
pub fn print_stderr_line(text: &str) {
    if capture::write_if_embedded(|output| output.stderr.extend([text, "\n"])) {
        return;
    }
    let _ = writeln!(
        io::stderr(),
        "{}",
        Colour::of_stderr().paint_labels(&escape_unsafe_characters(text))
    );
}

/// Ignores a closed-pipe error in `printed`. Use this where the exit status matters more than the
/// output.
pub fn ignore_closed_pipe(printed: Result<(), CommandError>) -> Result<(), CommandError> {
    printed.or_else(|error| if error.kind() == ErrorKind::ClosedPipe { Ok(()) } else { Err(error) })
}

/// Writes to standard output, and escapes all control sequences except raptor's own colours.
pub fn print(text: &str) -> Result<(), CommandError> {
    print_raw(&escape(text, &Colour::of_stdout().escape_sequences()))
}

/// Writes to standard output without escaping. Use this only for raptor's own terminal control.
pub fn print_raw(text: &str) -> Result<(), CommandError> {
    print_bytes(text.as_bytes())
}

/// Writes exactly these bytes to standard output, such as a piped secret.
pub fn print_bytes(bytes: &[u8]) -> Result<(), CommandError> {
    if capture::write_if_embedded(|output| output.stdout.push_str(&String::from_utf8_lossy(bytes)))
    {
        return Ok(());
    }
    let mut output = io::stdout().lock();
    output.write_all(bytes)?;
    output.flush()?;
    Ok(())
}

/// Replaces control characters and other unsafe characters with escapes such as `\u001b`. JSON
/// keeps its meaning.
///
/// Everything that raptor prints is escaped like this, because any text may quote an untrusted
/// member.
pub fn escape_unsafe_characters(text: &str) -> String {
    escape(text, &[])
}

/// Like [`escape_unsafe_characters`], but keeps the escape sequences in `allowed`.
fn escape(text: &str, allowed: &[String]) -> String {
    let mut cleaned = String::with_capacity(text.len());
    for (index, character) in text.char_indices() {
        let begins = |sequence: &str| text[index..].starts_with(sequence);
        if is_unsafe_to_print(character)
            && !begins("\r\n")
            && !allowed.iter().any(|sequence| begins(sequence))
        {
            let _ = write!(cleaned, "\\u{:04x}", u32::from(character));
        } else {
            cleaned.push(character);
        }
    }
    cleaned
}

/// A writer for logs and prompts that passes its text through [`escape_unsafe_characters`] to
/// standard error. Each write must contain whole UTF-8 characters.
pub struct EscapingStderr;

impl Write for EscapingStderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stderr()
            .write_all(escape_unsafe_characters(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raptor_client::display::parse_duration;
    use raptor_model::display::{format_duration, printable};

    use super::*;

    #[test]
    fn printed_text_has_no_escapes_but_own_colours() {
        let foreign = "a\x1b]0;x\x07\u{9b}2J\rb\u{202e}\té\r\n";
        assert_eq!(
            escape_unsafe_characters(foreign),
            "a\\u001b]0;x\\u0007\\u009b2J\\u000db\\u202e\té\r\n"
        );
        let json = escape_unsafe_characters(&serde_json::to_string(foreign).unwrap());
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), foreign);
        let own = Colour(true).paint_labels("error: a\nhint: b");
        let allowed = Colour(true).escape_sequences();
        assert_eq!(escape(&format!("{own}\x1b[8m"), &allowed), format!("{own}\\u001b[8m"));
    }

    #[test]
    fn foreign_text_cannot_break_or_reorder_a_line() {
        assert_eq!(
            printable("a\x1b\u{2028}\u{202e}\u{2067}é\nb"),
            "a\u{fffd}\u{fffd}\u{fffd}\u{fffd}é b"
        );
    }

    #[derive(Serialize)]
    struct Partial {
        z: u8,
        a: u8,
    }

    impl Report for Partial {
        const SORTS_KEYS: bool = true;

        fn text(&self, text: &mut ReportText) {
            text.line("out");
            text.note("note");
        }

        fn remarks(&self, text: &mut ReportText) {
            text.stderr_line("remark");
        }

        fn exit_status(&self) -> ExitStatus {
            ExitStatus::PARTIAL
        }
    }

    #[test]
    fn format_chooses_the_output_but_not_remarks_or_exit_status() {
        let out = |text: &str| TextPart::Stdout(text.to_owned());
        let err = |text: &str| TextPart::StderrLine(text.to_owned());
        for (format, quiet, expected) in [
            (OutputFormat::Table, false, vec![out("out\n"), err("note"), err("remark")]),
            (OutputFormat::Table, true, vec![out("out\n"), err("remark")]),
            (
                OutputFormat::Json,
                false,
                vec![out("{\n  \"a\": 2,\n  \"z\": 1\n}\n"), err("remark")],
            ),
        ] {
            let (text, status) = Partial { z: 1, a: 2 }.render(Style { format, quiet });
            assert_eq!((text.parts, status), (expected, ExitStatus::PARTIAL));
        }
    }

    #[test]
    fn duration_is_shown_in_its_two_largest_units() {
        for (seconds, text) in
            [(0, "0s"), (59, "59s"), (60, "1m"), (61, "1m 1s"), (3_605, "1h"), (90_000, "1d 1h")]
        {
            assert_eq!(format_duration(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn valid_durations_are_parsed_and_invalid_ones_refused() {
        assert_eq!(parse_duration("2h"), Ok(Duration::from_secs(7_200)));
        assert!(parse_duration("soon").unwrap_err().contains("30s, 10m or 2h"));
        assert!(parse_duration("0s").is_err());
    }

    #[test]
    fn table_columns_are_aligned_without_trailing_spaces() {
        let mut table = Table::new(["Node", "Status"]);
        table.push(["web-1", "alive"]);
        table.push(["ü", ""]);
        assert_eq!(table.render(), "Node   Status\nweb-1  alive\nü      -\n");
    }

    #[test]
    fn wide_and_combining_characters_do_not_shift_columns() {
        let mut table = Table::new(["Note", "N"]);
        table.push(["日本語", "1"]);
        table.push(["e\u{301}", "2"]);
        assert_eq!(table.render(), "Note    N\n日本語  1\ne\u{301}       2\n");
    }

    #[test]
    fn table_cells_contain_no_terminal_control_characters() {
        let mut table = Table::new(["Node"]);
        table.push(["a\u{1b}[2J\nb"]);
        assert_eq!(table.render(), "Node\na\u{fffd}[2J b\n");
    }
}
