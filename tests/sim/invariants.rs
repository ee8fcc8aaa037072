//! Checks the invariants that must hold in every history. `docs/internals/simulation.md` lists the
//! guarantee behind each invariant.
//!
//! The checks look at the fake machines: their tasks, gateways and files. They read the document
//! only to learn what the operators have asked for, and do not believe raptor's reports. Routes are
//! the exception, because they exist only inside the agents.

mod commands;
mod conditions;
mod data;
mod fleet;
mod notifications;
mod recovery;
mod routes;
mod tasks;

use std::fmt;
use std::sync::atomic::Ordering;

use crate::workload::version_of;
use crate::world::World;

pub use conditions::check_condition;
pub use fleet::{WrappedKey, secret_keys};
pub use recovery::check_recovery;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    SingleWriter,
    NoLostWrite,
    JobRunsOnce,
    NoStaleOrder,
    CommandKeepsPromise,
    GoodRevisionSurvives,
    DurableDocument,
    SecretsReachReaders,
    Convergence,
    ShortestRoutes,
    Responsiveness,
    HonestStatus,
    RemediesWork,
    NoPanic,
    /// The condition of an `expect` or `await` step holds.
    Expectation,
    /// Each step is spelled correctly, and finds its target.
    ValidHistory,
}

impl Invariant {
    /// Whether the invariant holds for any sequence of steps. The other invariants break when
    /// shrinking deletes steps.
    pub fn is_universal(self) -> bool {
        !matches!(self, Self::Expectation | Self::ValidHistory)
    }

    pub fn violated<T>(self, details: impl Into<String>) -> Verdict<T> {
        Err(Violation { invariant: self, details: details.into() })
    }
}

#[derive(Debug)]
pub struct Violation {
    pub invariant: Invariant,
    details: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} is violated: {}", self.invariant, self.details)
    }
}

pub type Verdict<T = ()> = Result<T, Violation>;

/// The state that the invariants keep from round to round.
#[derive(Default)]
pub struct Checker {
    pub tasks: tasks::TaskLog,
    pub writes: data::Ledger,
    pub messages: Vec<notifications::Message>,
}

impl Checker {
    /// Checks the invariants after a round. `exited` holds the indices of the commands that have
    /// exited in this round.
    pub fn check_round(&mut self, world: &World, exited: &[usize]) -> Verdict {
        self.tasks.observe_wishes(world)?;
        check_lag(world)?;

        for (index, machine) in world.machines.iter().enumerate() {
            let events = std::mem::take(&mut machine.engine().events);
            for event in events {
                let text = format!(
                    "task {} ({}): {:?}",
                    event.spec.id,
                    version_of(&event.spec),
                    event.kind
                );
                world.timeline.record(Some(index), text);
                self.writes.check_event(world, index, &event)?;
                self.tasks.check_event(world, index, event)?;
            }

            let notifications = std::mem::take(&mut machine.state().notifications);
            for notification in notifications {
                world.timeline.record(Some(index), format!("notifies: {:?}", notification.text));
                self.messages.push(notifications::Message { at: world.now, notification });
            }
        }

        self.writes.send_writes(world);
        exited
            .iter()
            .try_for_each(|index| commands::check_exit(world, &self.tasks, &world.commands[*index]))
    }
}

/// Fails if an agent's controllers have lagged behind its document for three samples. Three samples
/// span four seconds, and a busy agent may delay its records by two seconds.
fn check_lag(world: &World) -> Verdict {
    for (machine, member) in world.machines.iter().zip(&world.members) {
        if member
            .agent
            .as_ref()
            .is_some_and(|agent| agent.lagging_samples.load(Ordering::Relaxed) >= 3)
        {
            return Invariant::Responsiveness
                .violated(format!("the controllers of {} lag behind its document", machine.name));
        }
    }
    Ok(())
}
