//! Keeps the latest state of each topic for the browser tabs, without doing any I/O.
//!
//! Each tab fetches whatever has changed since its last fetch, so a slow tab needs no queue.

use std::collections::{BTreeMap, VecDeque};

use raptor_model::Event;
use serde::Serialize;
use serde_json::json;

pub const EVENTS_KEPT: usize = 500;

/// A kind of update that is streamed to the browser. A tab receives the topics in the order of the
/// variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    Session,
    Connection,
    Members,
    Apps,
    Graph,
    Overview,
    Presence,
    Events,
    Lap,
}

/// The latest value of each topic, and the recent events, each tagged with the version at which it
/// changed.
#[derive(Debug, Default)]
pub struct Board {
    /// A counter that increases with every change.
    version: u64,
    /// For each topic, the version of its last change and its line of JSON.
    lines: BTreeMap<Topic, (u64, String)>,
    /// The recent events, oldest first, each with the version at which it was added.
    events: VecDeque<(u64, Event)>,
    /// The version at which events were last added. It is zero until the history, even an empty
    /// one, has arrived.
    events_version: u64,
}

impl Board {
    /// Stores `data` as the latest value of `topic`. Returns `false` if the value is unchanged.
    pub fn set(&mut self, topic: Topic, data: &impl Serialize) -> bool {
        let line = encode_update_line(topic, data);
        let is_new = self.lines.get(&topic).is_none_or(|(_, known)| *known != line);
        if is_new {
            self.version += 1;
            self.lines.insert(topic, (self.version, line));
        }
        is_new
    }

    pub fn add_events(&mut self, events: Vec<Event>) {
        self.version += 1;
        self.events_version = self.version;
        self.events.extend(events.into_iter().map(|event| (self.events_version, event)));
        self.events.drain(..self.events.len().saturating_sub(EVENTS_KEPT));
    }

    /// Removes all data about the cluster, after the cluster has been destroyed.
    pub fn clear(&mut self) {
        self.lines.retain(|topic, _| *topic <= Topic::Connection);
        self.events.clear();
        self.events_version = 0;
    }

    /// Returns the JSON lines that have changed since the version `seen`, and advances `seen` to
    /// the current version.
    pub fn take_changed_lines(&self, seen: &mut u64) -> String {
        let seen = std::mem::replace(seen, self.version);
        let lines = self.lines.values().filter(|(version, _)| *version > seen);
        let mut text: String = lines.map(|(_, line)| line.as_str()).collect();
        if self.events_version > seen {
            let events = self.events.iter().filter(|(version, _)| *version > seen);
            text += &encode_update_line(
                Topic::Events,
                &events.map(|(_, event)| event).collect::<Vec<_>>(),
            );
        }
        text
    }
}

/// Encodes an update as one line of JSON with the keys `type` and `data`.
pub fn encode_update_line(topic: Topic, data: &impl Serialize) -> String {
    let data = serde_json::to_string(data).unwrap_or_else(|_| "null".to_owned());
    format!("{{\"type\":{},\"data\":{data}}}\n", json!(topic))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use raptor_client::testing::notes;

    fn taken(board: &Board, seen: &mut u64) -> Vec<Value> {
        board
            .take_changed_lines(seen)
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    #[test]
    fn slow_tab_gets_the_latest_value_and_every_event_once() {
        let mut board = Board::default();
        let mut seen = 0;
        board.set(Topic::Members, &1);
        board.set(Topic::Session, &0);
        board.add_events(Vec::new());
        let types: Vec<Value> =
            taken(&board, &mut seen).iter().map(|update| update["type"].clone()).collect();
        assert_eq!(types, ["session", "members", "events"]);
        assert!(!board.set(Topic::Members, &1) && board.take_changed_lines(&mut seen).is_empty());
        board.add_events(notes("a"));
        board.take_changed_lines(&mut seen);
        for (number, id) in [(2, "b"), (3, "c")] {
            board.set(Topic::Members, &number);
            board.add_events(notes(id));
        }
        let expected = [
            json!({"type": "members", "data": 3}),
            json!({"type": "events", "data": notes("b c")}),
        ];
        assert_eq!(taken(&board, &mut seen), expected);
    }

    #[test]
    fn new_tab_gets_a_bounded_history_and_nothing_of_a_destroyed_cluster() {
        let mut board = Board::default();
        board.set(Topic::Members, &1);
        board.add_events(notes(&"old ".repeat(EVENTS_KEPT)));
        board.add_events(notes("new"));
        let history = &taken(&board, &mut 0)[1]["data"];
        assert_eq!(history.as_array().unwrap().len(), EVENTS_KEPT);
        assert_eq!(history[EVENTS_KEPT - 1]["id"], "new");
        board.clear();
        assert_eq!(board.take_changed_lines(&mut 0), "");
        board.add_events(notes("next"));
        assert_eq!(taken(&board, &mut 0), [json!({"type": "events", "data": notes("next")})]);
    }
}
