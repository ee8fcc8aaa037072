//! Checks this machine's clock.

use std::time::Duration;

use raptor_model::{Moment, Timestamp};
use raptor_sys::clock::wall_clock;

use crate::core::Core;

/// A smaller difference is not reported.
const TOLERATED: Duration = Duration::from_secs(60);

/// How long after its start an agent reports a clock that went backwards.
const START_TOLD: Duration = Duration::from_secs(600);

impl Core {
    /// Passes the wall clock to the mesh, because it may have been changed.
    pub(super) fn report_clock(&mut self) {
        let now = self.now();
        self.parts.mesh.set_clock(now, wall_clock());
    }

    /// A problem with this machine's clock.
    pub(super) fn clock_problem(&self) -> Option<String> {
        let clocks = self.parts.mesh.neighbours_clocks(self.now());
        difference(wall_clock(), clocks).or_else(|| {
            let is_early = self.now() < Moment::at(START_TOLD);
            is_early.then(|| set_back(self.started_at, self.parts.last_ran_at?)).flatten()
        })
    }
}

/// Compares the own clock with those of the neighbours. No message if at least half of them agree with it.
fn difference(own: Timestamp, mut clocks: Vec<Timestamp>) -> Option<String> {
    let off = |theirs: &Timestamp| own.since(*theirs).max(theirs.since(own));
    let agreeing = clocks.iter().filter(|theirs| off(theirs) <= TOLERATED).count();
    if agreeing * 2 >= clocks.len() {
        return None;
    }
    clocks.sort_unstable();
    let theirs = clocks.get(clocks.len() / 2).copied().filter(|theirs| off(theirs) > TOLERATED)?;
    let side = if own > theirs { "ahead of" } else { "behind" };
    let whose = match clocks.len() {
        1 => "its neighbour's, so one of them is wrong",
        _ => "those of its neighbours",
    };
    Some(format!(
        "this machine's clock is {} {side} {whose}: run `timedatectl set-ntp true` to set \
         it",
        rounded(off(&theirs))
    ))
}

/// Reports that the clock showed an earlier time at this start than during the previous run.
fn set_back(started_at: Timestamp, last_ran_at: Timestamp) -> Option<String> {
    let behind = last_ran_at.since(started_at);
    (behind > TOLERATED).then(|| {
        format!(
            "when the agent started, this machine's clock was {} behind the time of its previous \
             run",
            rounded(behind)
        )
    })
}

fn rounded(time: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(time.as_secs() / 60 * 60))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_clock_is_reported_as_ahead_or_behind() {
        let at = |minutes: u64| Timestamp::from_millis(minutes * 60_000 + 999);
        assert_eq!(difference(at(500), vec![]), None);
        assert_eq!(difference(at(500), vec![at(501), at(0), at(499)]), None);
        assert_eq!(difference(at(500), vec![at(800), at(500)]), None, "the other is wrong");
        let ahead = difference(at(683), vec![at(500)]).unwrap();
        assert!(
            ahead.starts_with("this machine's clock is 3h 3m ahead of its neighbour's"),
            "{ahead}"
        );
        let behind = difference(at(0), vec![at(1440), at(1440), at(0)]).unwrap();
        assert!(behind.contains("is 1day behind those of its neighbours:"), "{behind}");
        assert_eq!(set_back(at(500), at(499)), None);
        assert!(set_back(at(320), at(500)).unwrap().contains("was 3h behind"));
    }
}
