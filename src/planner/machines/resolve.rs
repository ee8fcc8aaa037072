//! Finds the machine or member that a user named.

use std::fmt;

use raptor_model::Name;

use crate::machines::cluster_state::{ClusterState, MachineRef};

/// Shortest prefix of an id that identifies a member.
const ID_PREFIX_LENGTH_MIN: usize = 4;
/// Most similar names that an error lists.
const SUGGESTIONS: usize = 3;
/// Least similarity (Jaro-Winkler, 0 to 1) of a suggested name.
const LIKENESS_MIN: f64 = 0.7;

/// Why a text does not identify one machine or member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// No machine or member has that name or id.
    #[error("no machine or member is called {text:?}{}", Suggestions(nearest))]
    Unknown {
        /// The user's text.
        text: String,
        /// The most similar names, best first.
        nearest: Vec<Name>,
    },
    /// Several match.
    #[error("{text:?} matches {}; give the full id", CandidateList(candidates))]
    Ambiguous {
        /// The user's text.
        text: String,
        /// Name and id of each match.
        candidates: Vec<String>,
    },
}

struct Suggestions<'a>(&'a [Name]);

impl fmt::Display for Suggestions<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = self.0.iter().map(Name::to_string).collect();
        write!(formatter, "; similar: {}", names.join(", "))
    }
}

struct CandidateList<'a>(&'a [String]);

impl fmt::Display for CandidateList<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.join(" or "))
    }
}

impl ClusterState {
    /// The machine or member that `text` names: by its name, by its node id or at least four characters of
    /// its beginning, or by its machine request id.
    ///
    /// # Errors
    /// [`ResolveError`] when nothing or more than one matches.
    pub fn resolve(&self, text: &str) -> Result<MachineRef, ResolveError> {
        let subjects = self.subjects();
        let named = subjects.iter().filter(|subject| self.has_name(subject, text));
        let mut matching: Vec<&MachineRef> = named.collect();
        if matching.is_empty() {
            matching = subjects.iter().filter(|subject| self.has_id(subject, text)).collect();
        }
        match matching.as_slice() {
            [] => Err(ResolveError::Unknown {
                text: text.to_owned(),
                nearest: nearest(text, &subjects),
            }),
            [subject] => Ok((*subject).clone()),
            several => Err(ResolveError::Ambiguous {
                text: text.to_owned(),
                candidates: several.iter().map(|subject| describe(subject)).collect(),
            }),
        }
    }

    fn has_name(&self, subject: &MachineRef, text: &str) -> bool {
        subject.name.as_str() == text
            || self.records(subject).any(|(_, record)| record.name.as_str() == text)
    }

    fn has_id(&self, subject: &MachineRef, text: &str) -> bool {
        let is_node = text.len() >= ID_PREFIX_LENGTH_MIN
            && subject.node.is_some_and(|node| node.to_string().starts_with(text));
        is_node || self.records(subject).any(|(request_id, _)| request_id.to_string() == text)
    }
}

fn describe(subject: &MachineRef) -> String {
    let id = match (subject.node, subject.request_id) {
        (Some(node), _) => node.to_string(),
        (None, Some(request_id)) => request_id.to_string(),
        (None, None) => String::new(),
    };
    format!("{} ({id})", subject.name)
}

fn nearest(text: &str, subjects: &[MachineRef]) -> Vec<Name> {
    let mut scored: Vec<(f64, &Name)> = subjects
        .iter()
        .map(|subject| (strsim::jaro_winkler(text, subject.name.as_str()), &subject.name))
        .filter(|(likeness, _)| *likeness >= LIKENESS_MIN)
        .collect();
    scored.sort_by(|(left, _), (right, _)| right.total_cmp(left));
    scored.into_iter().take(SUGGESTIONS).map(|(_, name)| name.clone()).collect()
}
