//! The Compose compatibility cases in `tests/compose`. They record how Docker Compose behaves, and
//! where raptor differs on purpose. `e2e::hosts::compose` runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use serde::Deserialize;

use crate::source;

const BEHAVIOURS_MIN: usize = 120;

const LIST_BEGIN: &str = "<!-- begin: generated from tests/compose/differences.toml -->\n";
const LIST_END: &str = "<!-- end -->\n";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Difference {
    behaviour: String,
    compose: String,
    raptor: String,
    /// Words that raptor must print in the behaviour's case.
    warning: Option<String>,
    /// The sentences that explain the difference in the documentation.
    description: String,
}

pub struct Case {
    pub name: String,
    /// The result of each behaviour under Docker Compose.
    answers: BTreeMap<String, String>,
}

pub fn directory() -> PathBuf {
    source::root().join("tests/compose")
}

pub fn differences() -> Vec<Difference> {
    let text = fs::read_to_string(directory().join("differences.toml")).unwrap();
    let mut lists: BTreeMap<String, Vec<Difference>> = toml::from_str(&text).unwrap();
    lists.remove("difference").unwrap()
}

/// Returns all cases, sorted by name. A case that was never recorded has no `answers`.
pub fn cases() -> Vec<Case> {
    let paths = fs::read_dir(directory()).unwrap().map(|entry| entry.unwrap().path());
    let directories: BTreeSet<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    let mut cases = Vec::new();
    for path in directories {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let text = fs::read_to_string(path.join("answers.txt")).unwrap_or_default();
        let answers = parse_values(&text);
        assert_eq!(answers.len(), text.lines().count(), "{name} has a behaviour twice");
        cases.push(Case { name, answers });
    }
    cases
}

/// Parses `name: value` lines. Any other line becomes a name without a value, so that it is
/// reported.
fn parse_values(text: &str) -> BTreeMap<String, String> {
    let pairs = text.lines().map(|line| line.split_once(": ").unwrap_or((line, "")));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

impl Case {
    /// Compares a run under raptor with the recording, and returns the mismatches. `seen` holds the
    /// values that the steps observed, and `printed` is raptor's output.
    pub fn faults(&self, seen: &str, printed: &str, differences: &[Difference]) -> Vec<String> {
        let seen = parse_values(seen);
        let unrecorded = seen.keys().filter(|name| !self.answers.contains_key(*name));
        let mut faults: Vec<String> =
            unrecorded.map(|name| format!("{name}: Compose's answer is not recorded")).collect();
        for (name, compose) in &self.answers {
            let listed = differences.iter().find(|listed| listed.behaviour == *name);
            let fault = match (seen.get(name), listed) {
                (None, _) => Some("the steps did not get there".to_owned()),
                (Some(value), Some(listed)) => listed.fault(value, printed),
                (Some(value), None) => {
                    (value != compose).then(|| format!("Compose {compose:?}, raptor {value:?}"))
                }
            };
            faults.extend(fault.map(|fault| format!("{name}: {fault}")));
        }
        faults
    }
}

impl Difference {
    fn fault(&self, value: &str, printed: &str) -> Option<String> {
        if value == self.compose {
            return Some("as with Compose, but listed as a difference".to_owned());
        }
        if value != self.raptor {
            return Some(format!("listed {:?}, raptor {value:?}", self.raptor));
        }
        let missing = self.warning.as_deref().filter(|words| !printed.contains(*words))?;
        Some(format!("raptor did not print {missing:?}"))
    }
}

#[test]
fn all_behaviours_have_one_recorded_answer() {
    let mut names = BTreeSet::new();
    for case in cases() {
        let steps = fs::read_to_string(directory().join(&case.name).join("steps.sh")).unwrap();
        let written = steps.lines().filter_map(|line| line.trim().strip_prefix("see \""));
        // A name may end with a variable.
        for name in written.filter_map(|rest| rest.split(['"', '$']).next()) {
            let is_recorded = case.answers.keys().any(|known| known.starts_with(name));
            assert!(is_recorded, "{}: no answer for {name:?}: `just compose record`", case.name);
        }
        for (name, value) in case.answers {
            assert!(!value.ends_with("(error)"), "{name}: the step fails under Compose");
            assert!(names.insert(name.clone()), "two cases have {name:?}");
        }
    }
    assert!(names.len() >= BEHAVIOURS_MIN, "only {} behaviours", names.len());
}

#[test]
fn listed_differences_have_the_recorded_answers() {
    let mut answers: BTreeMap<String, String> =
        cases().into_iter().flat_map(|case| case.answers).collect();
    for Difference { behaviour, compose, raptor, .. } in differences() {
        assert_ne!(compose, raptor, "{behaviour}");
        // Remove the entry, so that a behaviour that is listed twice fails.
        assert_eq!(answers.remove(&behaviour), Some(compose), "{behaviour}");
    }
}

#[test]
fn documented_differences_are_the_listed_ones() {
    let mut list = String::new();
    for difference in differences() {
        writeln!(list, "- {}", difference.description).unwrap();
    }

    let path = source::root().join("docs/reference/compose.md");
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(LIST_BEGIN).unwrap();
    let (documented, after) = rest.split_once(LIST_END).unwrap();
    if std::env::var("INSTA_UPDATE").is_ok_and(|value| value == "always") {
        fs::write(&path, [before, LIST_BEGIN, &list, LIST_END, after].concat()).unwrap();
    } else {
        assert_eq!(documented, list, "INSTA_UPDATE=always rewrites the list");
    }
}

#[test]
fn only_listed_differences_with_their_warnings_pass() {
    let case = Case { name: "case".to_owned(), answers: parse_values("same: 1\nother: 1\n") };
    let listed = [Difference {
        behaviour: "other".to_owned(),
        compose: "1".to_owned(),
        raptor: "2".to_owned(),
        warning: Some("is ignored".to_owned()),
        description: "The value differs.".to_owned(),
    }];
    let warning = "warning: it is ignored";
    assert_eq!(case.faults("same: 1\nother: 2\n", warning, &listed), Vec::<String>::new());
    for (seen, printed, fault) in [
        ("same: 2\nother: 2\n", warning, "same: Compose \"1\", raptor \"2\""),
        ("other: 2\n", warning, "same: the steps did not get there"),
        ("same: 1\nother: 1\n", warning, "other: as with Compose, but listed as a difference"),
        ("same: 1\nother: 3\n", warning, "other: listed \"2\", raptor \"3\""),
        ("same: 1\nother: 2\n", "", "other: raptor did not print \"is ignored\""),
        ("same: 1\nother: 2\nnew: 1\n", warning, "new: Compose's answer is not recorded"),
    ] {
        assert_eq!(case.faults(seen, printed, &listed), [fault]);
    }
}
