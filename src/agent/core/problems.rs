//! Problems that members tell each other in their facts, because `raptor status` asks only one of them.

use raptor_model::Name;
use serde::Serialize;
use serde_json::json;

use crate::bans;
use crate::core::Core;

/// Key in the facts: a sentence for each [`Subsystem`] that has a problem.
pub(super) const PROBLEMS: &str = "problems";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Subsystem {
    Bans,
    Journal,
    Takeover,
}

impl Core {
    pub(super) fn set_problem(&mut self, subsystem: Subsystem, problem: Option<String>) {
        if self.problems.get(&subsystem) != problem.as_ref() {
            self.problems.remove(&subsystem);
            self.problems.extend(problem.map(|problem| (subsystem, problem)));
            self.refresh_soon();
        }
    }

    /// Those of this member and of all that answer.
    pub(super) fn subsystem_problems(&self) -> Vec<String> {
        let mut problems = self.parts.controller.journal.problems();
        problems.extend(self.problems_of_others(Subsystem::Journal).map(|(name, _)| {
            format!("the journal of {name} may lack events; check its disk: `raptor ssh {name}`")
        }));
        let own = self.problems.get(&Subsystem::Bans).map(|own| (self.own_name(), own.clone()));
        problems.extend(bans::warnings(self.problems_of_others(Subsystem::Bans).chain(own)));
        let own = self.problems.get(&Subsystem::Takeover).map(|own| (self.own_name(), own.clone()));
        let takeovers = self.problems_of_others(Subsystem::Takeover).chain(own);
        problems.extend(takeovers.map(|(name, problem)| format!("{name}: {problem}")));
        problems
    }

    fn problems_of_others(&self, subsystem: Subsystem) -> impl Iterator<Item = (Name, String)> {
        let key = json!(subsystem);
        self.living().into_iter().filter_map(move |node| {
            let facts = self.parts.gossip.facts(node)?;
            let problem = facts.rest.get(PROBLEMS)?.get(key.as_str()?)?.as_str()?;
            Some((facts.name.clone(), problem.to_owned()))
        })
    }
}
