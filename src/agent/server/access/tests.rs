//! Compares the access rules with explicit tables, for every route, kind of stream and kind of
//! caller.

use std::collections::BTreeSet;

use raptor_api::request::ROUTES;
use raptor_model::identity::testing::key;

use super::*;

/// The kinds of callers, in the order of the tables' columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Column {
    /// A user of the machine's socket.
    Local,
    /// A full member, on a machine that accepts commands.
    Full,
    /// A full member, on a machine that rejects commands but accepts tasks.
    Tasks,
    /// A full member, on a machine that rejects commands and tasks.
    Closed,
    Worker,
}

const COLUMNS: [Column; 5] =
    [Column::Local, Column::Full, Column::Tasks, Column::Closed, Column::Worker];

/// A line of `routes.txt`.
pub(crate) struct ExpectedRoute {
    pub(crate) method: Method,
    pub(crate) path: &'static str,
    pub(crate) allowed: Vec<Column>,
}

pub(crate) fn expected_routes() -> Vec<ExpectedRoute> {
    let mut routes = Vec::new();
    for line in include_str!("routes.txt").lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let allowed = allowed_columns(&COLUMNS, &words[2..]);
        routes.push(ExpectedRoute { method: words[0].parse().unwrap(), path: words[1], allowed });
    }
    routes
}

fn allowed_columns(columns: &[Column], cells: &[&str]) -> Vec<Column> {
    assert_eq!(cells.len(), columns.len(), "{cells:?}");

    let mut allowed = Vec::new();
    for (column, cell) in columns.iter().zip(cells) {
        assert!(["yes", "no"].contains(cell), "{cells:?}");
        if *cell == "yes" {
            allowed.push(*column);
        }
    }
    allowed
}

/// A caller on a machine with one setting of `accept`.
#[derive(Debug)]
struct Case {
    column: Column,
    caller: Caller,
    accept: AcceptConfig,
}

/// Returns every kind of caller on every kind of machine.
fn cases() -> Vec<Case> {
    let node = key(1).node_id();
    let mut cases = Vec::new();
    for (commands, tasks, of_full_member) in [
        (true, true, Column::Full),
        (true, false, Column::Full),
        (false, true, Column::Tasks),
        (false, false, Column::Closed),
    ] {
        let accept = AcceptConfig { commands, tasks, ..AcceptConfig::default() };
        cases.push(Case { column: Column::Local, caller: Caller::Owner, accept });
        for (role, column) in [(Role::Full, of_full_member), (Role::Worker, Column::Worker)] {
            let caller = caller_of(node, Some(role), accept).unwrap();
            cases.push(Case { column, caller, accept });
        }
    }
    cases
}

#[test]
fn table_of_access_rules_lists_every_route() {
    let mut routes = BTreeSet::from(["GET /metrics".to_owned()]);
    routes.extend(ROUTES.iter().map(|route| format!("{} {}", route.method, route.path)));
    let listed: BTreeSet<String> =
        expected_routes().iter().map(|route| format!("{} {}", route.method, route.path)).collect();

    assert_eq!(&routes ^ &listed, BTreeSet::new(), "update routes.txt");
}

#[test]
fn every_route_is_open_to_exactly_the_expected_callers() {
    for ExpectedRoute { method, path, allowed } in expected_routes() {
        for case in cases() {
            let is_allowed = check_route(case.caller, case.accept, &method, path).is_ok();
            assert_eq!(is_allowed, allowed.contains(&case.column), "{method} {path}: {case:?}");
        }
    }
}

/// The expected access to each kind of stream. Local users open no streams, so the table lacks
/// their column.
const STREAMS: &str = r#"
    yes yes yes yes  {"request":"exchange"}
    yes yes yes yes  {"request":"sync"}
    yes yes yes yes  {"request":"push"}
    yes yes yes no   {"request":"push_events"}
    yes yes yes yes  {"request":"pull_events","digest":7}
    yes yes yes yes  {"request":"gateway"}
    yes yes yes yes  {"request":"api"}
"#;

#[test]
fn every_kind_of_stream_is_open_to_exactly_the_expected_callers() {
    for line in STREAMS.trim().lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let allowed = allowed_columns(&COLUMNS[1..], &words[..4]);
        let request: PeerRequest = serde_json::from_str(words[4]).unwrap();

        for case in cases().iter().filter(|case| case.column != Column::Local) {
            let is_allowed = may_open_stream(case.caller, &request);
            assert_eq!(is_allowed, allowed.contains(&case.column), "{request:?}: {case:?}");
        }
    }
}

#[test]
fn machine_that_is_not_a_member_has_no_rights() {
    assert_eq!(caller_of(key(1).node_id(), None, AcceptConfig::default()), None);
}
