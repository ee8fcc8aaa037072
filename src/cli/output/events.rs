//! Events and notes, one in a line.

use raptor_model::{Event, EventKind, NewEvent, Timestamp};

use crate::cli::output::{Report, Text, printable};

/// RFC 3339 without fractions of a second.
fn seconds(time: Timestamp) -> String {
    let text = time.to_string();
    format!("{}Z", text.split('.').next().unwrap_or_default())
}

pub fn note_line(note: &Event) -> String {
    let writer = note.content.operator.as_deref().unwrap_or(note.member.as_str());
    printable(&format!("{} {writer}: {}", seconds(note.time), note.content.text))
}

fn event_line(Event { time, member, content }: &Event, is_wide: bool) -> String {
    let NewEvent { id, kind, operator, subject, text, error } = content;
    let who = operator.as_deref().unwrap_or(member.as_str());
    let what = match kind {
        EventKind::Note => format!(": {text}"),
        EventKind::User if text.is_empty() => format!(" sent {subject}"),
        EventKind::User => format!(" sent {subject}: {text}"),
        _ => format!(" {text}"),
    };
    let error = error.as_ref().map(|error| format!(" (failed: {error})")).unwrap_or_default();
    let proof = if is_wide { format!("{id}  {member}  ") } else { String::new() };
    let kind = serde_json::json!(kind);
    let kind = kind.as_str().unwrap_or_default();
    printable(&format!("{}  {proof}{kind:8}  {who}{what}{error}", seconds(*time)))
}

impl Report for Event {
    fn text(&self, text: &mut Text) {
        text.line(event_line(self, text.is_wide()));
    }
}

impl Report for Vec<Event> {
    fn text(&self, text: &mut Text) {
        if self.is_empty() {
            text.note("no events");
        }
        for event in self {
            event.text(text);
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Its text is its id.
    pub fn note(id: &str, seconds: u64, operator: &str) -> Event {
        let content = NewEvent {
            id: id.to_owned(),
            kind: EventKind::Note,
            operator: Some(operator.to_owned()),
            subject: String::new(),
            text: id.to_owned(),
            error: None,
        };
        let time = Timestamp::from_millis(seconds * 1_000);
        Event { time, member: "web-1".parse().unwrap(), content }
    }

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
