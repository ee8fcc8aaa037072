//! Decides which of two agents with the same key keeps running.

use std::cmp::Reverse;

use raptor_model::{Facts, Timestamp};
use serde::{Deserialize, Serialize};

use crate::node::membership::AGENT_INSTANCE_KEY;
use crate::node::{Core, CoreParts, StopReason};

/// The graceful stop. Before it closes its links, the agent hands its state to its neighbours,
/// because a member that joined through this member may know no other.
/// One run of an agent. Each run publishes a random id in its facts, so that two machines with the
/// same key, such as a disk and its copy, detect each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInstance {
    id: u64,
    /// Whether the hardware shows that this run is on the machine that was admitted, rather than on
    /// a copy.
    is_original: bool,
    /// The id of another run with the same key that this run has seen and thereby acknowledges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    answers: Option<u64>,
}

impl AgentInstance {
    pub fn new(id: u64, is_original: bool) -> Self {
        Self { id, is_original, answers: None }
    }

    /// Acknowledges another run with the same key. Returns whether that run has acknowledged this
    /// run too, which proves that both are running and that one must stop. It does not matter which
    /// run sees the other first.
    fn meet(&mut self, other: &Self) -> bool {
        self.answers = Some(other.id);
        other.answers == Some(self.id)
    }

    /// Returns whether this agent keeps running when `other` runs with the same key. Both agents
    /// reach the same verdict: the original machine wins over a copy, and otherwise the agent that
    /// started first wins.
    fn outranks(&self, started_at: Timestamp, other: &Self, others_start: Timestamp) -> bool {
        let rank = |instance: &Self, start| (instance.is_original, Reverse(start), instance.id);
        rank(self, started_at) > rank(other, others_start)
    }
}

/// Tells this run of the agent from a copy of the machine.
pub(in crate::node) struct KeyUse {
    instance: AgentInstance,
    /// Whether another machine with the same key was seen.
    is_copied: bool,
}

impl KeyUse {
    pub(in crate::node) fn new(parts: &CoreParts) -> Self {
        Self { instance: parts.instance.clone(), is_copied: false }
    }

    pub(in crate::node) fn instance(&self) -> &AgentInstance {
        &self.instance
    }

    pub(in crate::node) fn is_copied(&self) -> bool {
        self.is_copied
    }
}

impl Core {
    /// Handles facts that are signed with this machine's key, but are not the latest facts of this
    /// run. They come from an earlier run or from a copy of this machine.
    pub(crate) fn handle_facts_with_own_key(&mut self, facts: &Facts) {
        let instance = facts
            .rest
            .get(AGENT_INSTANCE_KEY)
            .cloned()
            .map(serde_json::from_value::<AgentInstance>);
        let other =
            instance.and_then(Result::ok).filter(|other| other.id != self.key_use.instance.id);
        let acknowledged_before = self.key_use.instance.answers;
        // Earlier runs of this machine never acknowledge this run.
        if let Some(other) = other
            && self.key_use.instance.meet(&other)
        {
            if !self.key_use.instance.outranks(self.started_at, &other, facts.started_at) {
                tracing::warn!(
                    "another machine uses the same key and keeps it; this agent is stopping"
                );
                return self.stop(StopReason::Copied, false);
            }
            if !std::mem::replace(&mut self.key_use.is_copied, true) {
                tracing::warn!("another machine uses the same key and must stop");
            }
        }

        // The members keep only the latest facts, and the other machine has to read this run's
        // acknowledgement. Versions are milliseconds, so both runs can publish the same one. The
        // members then keep whichever came first, and this run must publish again too.
        if facts.version >= self.own_facts.version
            || self.key_use.instance.answers != acknowledged_before
        {
            self.own_facts.version = self.own_facts.version.max(facts.version);
            self.own_facts.is_outdated = true;
            self.refresh_members_soon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_agents_with_the_same_key_agree_which_one_keeps_running() {
        let early = Timestamp::from_millis(1);
        let late = Timestamp::from_millis(2);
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
            let mut has_detected = [false, false];
            for turn in 0..4 {
                let hearer = (first + turn) % 2;
                let facts = runs[1 - hearer].clone();
                has_detected[hearer] |= runs[hearer].meet(&facts);
            }
            assert_eq!(has_detected, [true, true]);
        }
    }
}
