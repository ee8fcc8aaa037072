//! Example values for the tests of this crate and of the command line.

use raptor_api::AgentStatus;
use raptor_model::identity::testing::key;
use raptor_model::{Event, EventKind, Genesis, NewEvent, Timestamp};
use serde_json::json;

/// Returns one empty note for each of the space-separated `ids`.
pub fn notes(ids: &str) -> Vec<Event> {
    let note = |id: &str| Event {
        time: Timestamp::default(),
        member: "web-1".parse().unwrap(),
        content: NewEvent {
            id: id.to_owned(),
            kind: EventKind::Note,
            operator: None,
            subject: String::new(),
            text: String::new(),
            error: None,
            detail: None,
        },
    };
    ids.split_whitespace().map(note).collect()
}

/// Returns the status of `web-1`, the only member of the cluster `lab`.
pub fn status() -> AgentStatus {
    let genesis = Genesis { founder: key(0).node_id(), nonce: 1, name: "lab".parse().unwrap() };
    let status = json!({
        "node": genesis.founder, "name": "web-1", "cluster": genesis.name,
        "cluster_id": genesis.cluster_id(), "genesis": genesis, "build": "0.0.9", "protocol": 1,
        "pid": 1, "started_at": "2026-11-21T07:30:00Z", "endpoints": [], "document_updates": 1,
        "links": [], "problems": [], "members": {"all": 1, "alive": 1, "failed": 0},
    });
    serde_json::from_value(status).unwrap()
}

/// Returns a note that `operator` wrote at the Unix time `seconds`. Its text is the same as its id.
pub fn note(id: &str, seconds: u64, operator: &str) -> Event {
    let content = NewEvent {
        id: id.to_owned(),
        kind: EventKind::Note,
        operator: Some(operator.to_owned()),
        subject: String::new(),
        text: id.to_owned(),
        error: None,
        detail: None,
    };
    let time = Timestamp::from_millis(seconds * 1_000);
    Event { time, member: "web-1".parse().unwrap(), content }
}
