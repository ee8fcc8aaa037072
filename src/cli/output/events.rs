//! Renders the journal's events and notes, one per line.

use raptor_client::journal::notes::format_time;
use raptor_model::display::printable;
use raptor_model::{Event, EventKind, NewEvent};

use crate::cli::output::{Report, ReportText};

fn event_line(event: &Event, is_wide: bool) -> String {
    let Event { time, member, content } = event;
    let NewEvent { id, kind, operator, subject, text, error, .. } = content;
    let who = operator.as_deref().unwrap_or(member.as_str());
    let what = match kind {
        EventKind::Note => format!("{who}: {text}"),
        EventKind::User if text.is_empty() => format!("{who} sent {subject}"),
        EventKind::User => format!("{who} sent {subject}: {text}"),
        // Name no author, because the member only observed the problem.
        EventKind::Problem => text.clone(),
        _ => format!("{who} {text}"),
    };
    let error = error.as_ref().map_or_default(|error| format!(" (failed: {error})"));
    let proof = if is_wide { format!("{id}  {member}  ") } else { String::new() };
    let kind = serde_json::json!(kind);
    let kind = kind.as_str().unwrap_or_default();
    printable(&format!("{}  {proof}{kind:8}  {what}{error}", format_time(*time)))
}

impl Report for Event {
    fn text(&self, text: &mut ReportText) {
        text.line(event_line(self, text.is_wide()));
    }
}

impl Report for Vec<Event> {
    fn text(&self, text: &mut ReportText) {
        if self.is_empty() {
            text.note("no events");
        }
        for event in self {
            event.text(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_client::journal::notes::note_line;
    use raptor_client::testing::note;

    use super::*;

    #[test]
    fn an_event_is_one_line_without_control_characters() {
        let mut event = note("a\n\u{1b}[2J", 61, "ann\u{9b}");
        assert_eq!(note_line(&event), "1970-01-01T00:01:01Z ann\u{fffd}: a \u{fffd}[2J");
        event.content.kind = EventKind::Machine;
        event.content.operator = None;
        event.content.error = Some("no\u{7}".to_owned());
        let line = "1970-01-01T00:01:01Z  machine   web-1 a \u{fffd}[2J (failed: no\u{fffd})";
        assert_eq!(event_line(&event, false), line);
    }
}
