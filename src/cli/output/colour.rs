//! Colours states and labels in the output. Colour never carries information that the text does
//! not.

use std::io;

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};

const GOOD: Style = AnsiColor::Green.on_default();
const UNSURE: Style = AnsiColor::Yellow.on_default();
const BAD: Style = AnsiColor::Red.on_default().bold();
const HINT: Style = AnsiColor::Cyan.on_default();

/// Whether an output stream is coloured. Unit tests never get colour, even on a terminal.
#[derive(Debug, Clone, Copy)]
pub struct Colour(pub(super) bool);

impl Colour {
    pub fn of_stdout() -> Self {
        Self(!cfg!(test) && AutoStream::choice(&io::stdout()) != ColorChoice::Never)
    }

    pub fn of_stderr() -> Self {
        Self(!cfg!(test) && AutoStream::choice(&io::stderr()) != ColorChoice::Never)
    }

    /// Returns all escape sequences that raptor's colours use, or nothing if colour is off.
    pub(super) fn escape_sequences(self) -> Vec<String> {
        let styles = [GOOD, UNSURE, BAD, HINT].map(|style| self.paint(style, "")).concat();
        styles.split_inclusive('m').map(str::to_owned).collect()
    }

    pub(super) fn paint(self, style: Style, text: &str) -> String {
        if self.0 { format!("{style}{text}{style:#}") } else { text.to_owned() }
    }

    /// Colours the state of a member, task, job or revision, or a count of ready tasks such as
    /// `1/2`.
    pub fn paint_state(self, state: &str) -> String {
        let style = match (state, state.split_once('/')) {
            (_, Some((ready, wanted))) if ready == wanted => GOOD,
            ("alive" | "ready" | "running" | "succeeded" | "ok", _) => GOOD,
            ("failed" | "FAILED" | "unhealthy", _) | (_, Some(("0", _))) => BAD,
            (
                "suspect" | "booting" | "left" | "starting" | "pending" | "draining" | "stopping"
                | "unknown",
                _,
            )
            | (_, Some(_)) => UNSURE,
            _ => Style::new(),
        };
        self.paint(style, state)
    }

    /// Colours a label such as `error:`, or a mark such as `+`, at the start of each line of
    /// `text`.
    pub fn paint_labels(self, text: &str) -> String {
        let paint = |line: &str| {
            let word = line.split_whitespace().next().unwrap_or_default();
            let style = match word {
                "error:" | "problem:" | "✗" | "-" => BAD,
                "warning:" | "~" => UNSURE,
                "✓" | "+" => GOOD,
                "hint:" | "tip:" => HINT,
                _ => return line.to_owned(),
            };
            line.replacen(word, &self.paint(style, word), 1)
        };
        text.split_inclusive('\n').map(paint).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_label_at_the_start_of_a_line_is_coloured() {
        let text = "error: no error: here\n  hint: a\nno problem: b";
        assert_eq!(
            Colour(true).paint_labels(text),
            format!("{BAD}error:{BAD:#} no error: here\n  {HINT}hint:{HINT:#} a\nno problem: b")
        );
        assert_eq!(Colour(false).paint_labels(text), text);
    }

    #[test]
    fn states_are_good_unsure_bad_or_plain() {
        for (state, style) in [
            ("alive", GOOD),
            ("2/2", GOOD),
            ("1/2", UNSURE),
            ("suspect", UNSURE),
            ("0/2", BAD),
            ("failed", BAD),
            ("scheduled", Style::new()),
        ] {
            assert_eq!(Colour(true).paint_state(state), format!("{style}{state}{style:#}"));
        }
    }
}
