//! `raptor events`: lists and follows the cluster's journal, and sends user events.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use raptor_api::request::ListEvents;
use raptor_client::connect::agent::{self, Connection};
use raptor_client::connect::reconnect_members::warn_if_cut_off;
use raptor_client::error::CommandError;
use raptor_client::journal;
use raptor_client::journal::feed::{self, EventFeed, FeedUpdate, StateChange};
use raptor_model::display::printable;
use raptor_model::{Event, EventKind, Name, NewEvent, Timestamp};
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::Value;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, print_stream_item};

const KINDS: [&str; 13] = [
    "note", "user", "machine", "deploy", "rollback", "secret", "exec", "ssh", "ban", "upgrade",
    "volume", "config", "problem",
];

/// Show the cluster's event log
///
/// The event log records outages and who did what, including changes to machines, deploys, secrets,
/// `exec` and `ssh` sessions, and chat notes. Every member keeps the events of the last 30 days.
///
/// The operator's name in an event is not authenticated. Only the member that signed the event is,
/// and `-o wide` shows that member.
///
/// With `--follow -o json`, each line is either an event or a state change of a member or a
/// service.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor events --since 2h                          Show the last two hours
  raptor events --kind problem                      Show when each problem began and ended
  raptor events --kind secret --since 2026-03-01    Audit the secrets since a date
  raptor events -f -o json                          Stream events and state changes as JSON
  raptor events send flush-cache shop               Send a custom event to all members")]
pub struct EventsArguments {
    #[command(subcommand)]
    pub command: Option<EventsCommand>,

    /// Keep printing new events as they happen
    #[arg(short, long)]
    pub follow: bool,

    /// Show only events of this kind
    #[arg(long, value_parser = PossibleValuesParser::new(KINDS).try_map(parse_kind))]
    pub kind: Option<EventKind>,

    /// Show only events after this time.
    ///
    /// Give a duration (`10m`), a date (`2026-03-01`), a timestamp (`2026-03-01T14:00:00+01:00`) or
    /// Unix time. A time without an offset is in UTC.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_since(text, wall_clock()))]
    pub since: Option<Timestamp>,
}

#[derive(Debug, Subcommand)]
pub enum EventsCommand {
    /// Send a custom event to all members
    ///
    /// Each member runs its `user_event` hooks once. A member that is down runs the hooks if it
    /// returns within a day. The payload stays in the event log, so it must not contain secrets.
    #[command(after_long_help = "Examples:
  raptor events send reload              Send the event `reload`
  raptor events send flush-cache shop    Send `flush-cache` with the payload `shop`")]
    Send {
        /// Name of the event
        name: Name,
        /// Text to pass to the hooks
        payload: Option<String>,
    },
}

fn parse_kind(kind: String) -> Result<EventKind, serde_json::Error> {
    serde_json::from_value(Value::String(kind))
}

/// Parses a Unix time, a duration before `now`, or a date and time, as `docker logs --since` does.
fn parse_since(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let unix = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let ago =
        || Some(now.as_millis().saturating_sub(millis(humantime::parse_duration(text).ok()?)));
    let time =
        unix.map(millis).or_else(ago).or_else(|| parse_time(text)).map(Timestamp::from_millis);
    time.ok_or_else(|| {
        "expected a duration or time such as 10m, 2026-03-01 or 2026-03-01T14:00:00Z".to_owned()
    })
}

/// Parses an RFC 3339 timestamp into milliseconds since the Unix epoch. The time, or its last
/// parts, may be omitted.
fn parse_time(text: &str) -> Option<u64> {
    const MIDNIGHT: &str = "T00:00:00";
    let (date, time) = text.split_at_checked("2026-03-01".len())?;
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let rest = MIDNIGHT.get(time.len()..).unwrap_or_default();
    let local =
        Timestamp::from(humantime::parse_rfc3339_weak(&format!("{date}{time}{rest}")).ok()?);
    let minutes = match zone.split_once(':') {
        None if ["", "Z"].contains(&zone) => 0,
        None => return None,
        Some((hours, minutes)) => {
            let sign = if zone.starts_with('-') { -1 } else { 1 };
            i64::from(hours.parse::<i8>().ok()?) * 60
                + sign * i64::from(minutes.parse::<u8>().ok()?)
        }
    };
    Some(local.as_millis().saturating_add_signed(-minutes * 60_000))
}

pub async fn run(globals: &GlobalOptions, arguments: EventsArguments) -> CommandResult<'_> {
    let EventsArguments { command, follow: follows, kind, since } = arguments;
    if let Some(EventsCommand::Send { name, payload }) = command {
        if follows || kind.is_some() || since.is_some() {
            return Err(CommandError::usage(
                "--follow, --kind and --since cannot be used with `events send`",
            ));
        }
        let payload = payload.unwrap_or_default();
        return send(globals, journal::new_event(EventKind::User, name.as_str(), &payload)?).await;
    }

    let connection = agent::open(globals).await?;
    let filter = ListEvents { kind, since, limit: None };
    let events = feed::list(globals, &connection, &filter).await?;
    if follows { follow(globals, connection, filter, events).await } else { Ok(events.into()) }
}

impl Report for NewEvent {
    fn text(&self, text: &mut ReportText) {
        text.line(printable(&match self.kind {
            EventKind::Note => format!("write a note: {}", self.text),
            _ => format!("send the event {} to all members", self.subject),
        }));
    }
}

#[derive(Debug, Serialize)]
struct EventSent(Event);

impl Report for EventSent {
    fn text(&self, text: &mut ReportText) {
        let NewEvent { kind, subject, id, .. } = &self.0.content;
        if *kind == EventKind::User {
            text.note(format!("sent {subject} ({id}); each member runs its hooks for user_event"));
        }
    }
}

pub(super) async fn send(globals: &GlobalOptions, event: NewEvent) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    warn_if_cut_off(globals, &connection);
    Ok(Outcome::change(event.clone(), async move {
        Ok(EventSent(journal::send(globals, &connection, &event).await?).into())
    }))
}

async fn follow(
    globals: &GlobalOptions,
    connection: Connection,
    filter: ListEvents,
    history: Vec<Event>,
) -> CommandResult<'_> {
    let style = globals.style();
    history.iter().try_for_each(|event| print_stream_item(event, style))?;

    let includes_changes = globals.format.is_json() && filter.kind.is_none();
    let mut feed = EventFeed::new(globals, connection, filter, history, includes_changes);
    loop {
        match feed.next().await {
            FeedUpdate::Events(events) => {
                events.iter().try_for_each(|event| print_stream_item(event, style))?;
            }
            FeedUpdate::Changes(changes) => {
                changes.iter().try_for_each(|change| print_stream_item(change, style))?;
            }
        }
    }
}

/// State changes are only printed as JSON, so their text form is empty.
impl Report for StateChange {
    fn text(&self, _: &mut ReportText) {}
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn since_is_a_duration_or_a_time() {
        let now = Timestamp::from_millis(86_400_000);
        for (text, expected) in [
            ("1h30m", "1970-01-01T22:30:00.000Z"),
            ("9years", "1970-01-01T00:00:00.000Z"),
            ("60.5", "1970-01-01T00:01:00.500Z"),
            ("2026-03-01", "2026-03-01T00:00:00.000Z"),
            ("2026-03-01 14:05", "2026-03-01T14:05:00.000Z"),
            ("2026-03-01T14:05:06.789Z", "2026-03-01T14:05:06.789Z"),
            ("2026-03-01T14:00:00+01:00", "2026-03-01T13:00:00.000Z"),
            ("2026-03-01-03:30", "2026-03-01T03:30:00.000Z"),
        ] {
            assert_eq!(parse_since(text, now).unwrap().to_string(), expected, "{text}");
        }
        for text in ["", "soon", "-5", "2026-13-01", "2026-03-01T14:00+1", "2026-03-0ñ"] {
            assert!(parse_since(text, now).is_err(), "{text}");
        }
    }

    #[test]
    fn every_offered_kind_is_known() {
        for kind in KINDS {
            assert_eq!(json!(parse_kind(kind.to_owned()).unwrap()), kind);
        }
    }
}
