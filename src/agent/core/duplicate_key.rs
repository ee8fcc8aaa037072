//! Detects two machines with the same key, such as a copied disk. Each run of an agent publishes a random id
//! in its facts. An agent that sees facts with its own key and another id answers that id. Only a running
//! agent can answer the current id, so an answer proves that there are two. Then one of them stops.

use std::cmp::Reverse;

use raptor_model::{Facts, Timestamp};
use serde::{Deserialize, Serialize};

use crate::core::{Core, StopReason};

/// Key of the run's id in the facts.
pub(super) const INSTANCE: &str = "instance";

/// One run of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInstance {
    /// Random id of the run.
    id: u64,
    /// True if it runs on the machine that was admitted, judged by the hardware.
    is_original: bool,
    /// Id of another run with the same key, if one was seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    answers: Option<u64>,
}

impl AgentInstance {
    /// Creates a run with a random `id`.
    pub fn new(id: u64, is_original: bool) -> Self {
        Self { id, is_original, answers: None }
    }

    /// Records another run with the same key. Returns true if that run has answered this one: then it is
    /// running, and one of the two must stop. Both always answer, whichever sees the other first.
    fn meet(&mut self, other: &Self) -> bool {
        self.answers = Some(other.id);
        other.answers == Some(self.id)
    }

    /// True if this run keeps the key. Both runs get the same result: the admitted machine wins, otherwise
    /// the one that has run longer.
    fn outranks(&self, started_at: Timestamp, other: &Self, others_start: Timestamp) -> bool {
        let rank = |instance: &Self, start| (instance.is_original, Reverse(start), instance.id);
        rank(self, started_at) > rank(other, others_start)
    }
}

impl Core {
    /// Handles facts with this machine's key that this run did not publish last.
    pub(super) fn meet_own_facts(&mut self, facts: &Facts) {
        let instance =
            facts.rest.get(INSTANCE).cloned().map(serde_json::from_value::<AgentInstance>);
        let other = instance.and_then(Result::ok).filter(|other| other.id != self.instance.id);
        let answered = self.instance.answers;
        // Earlier runs of this machine never answer.
        if let Some(other) = other.filter(|other| self.instance.meet(other)) {
            if !self.instance.outranks(self.started_at, &other, facts.started_at) {
                tracing::warn!("another machine uses the same key and keeps it; this one stops");
                return self.stop(StopReason::Copied, false);
            }
            if !std::mem::replace(&mut self.is_copied, true) {
                tracing::warn!("another machine uses the same key and must stop");
            }
        }
        // The members keep the latest facts only, and the other machine has to read this one's answer.
        if facts.version > self.facts_version || self.instance.answers != answered {
            self.facts_version = self.facts_version.max(facts.version);
            self.facts_outdated = true;
            self.refresh_soon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_agents_with_the_same_key_agree_which_one_keeps_running() {
        let (early, late) = (Timestamp::from_millis(1), Timestamp::from_millis(2));
        let runs = [
            (AgentInstance::new(1, true), late),
            (AgentInstance::new(2, false), early),
            (AgentInstance::new(4, false), late),
            (AgentInstance::new(3, false), late),
        ];
        for (index, (winner, start)) in runs.iter().enumerate() {
            for (loser, others_start) in &runs[index + 1..] {
                assert!(winner.outranks(*start, loser, *others_start));
                assert!(!loser.outranks(*others_start, winner, *start));
            }
        }
    }

    #[test]
    fn two_agents_with_the_same_key_detect_each_other_in_any_order() {
        for first in [0, 1] {
            let mut runs = [AgentInstance::new(1, true), AgentInstance::new(2, false)];
            let mut has_answer = [false, false];
            for turn in 0..4 {
                let hearer = (first + turn) % 2;
                let facts = runs[1 - hearer].clone();
                has_answer[hearer] |= runs[hearer].meet(&facts);
            }
            assert_eq!(has_answer, [true, true]);
        }
    }
}
