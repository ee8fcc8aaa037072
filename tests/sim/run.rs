//! Runs a history, and shortens a history that fails.

use std::fs::File;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use rustix::io::fcntl_dupfd_cloexec;
use tempfile::TempDir;

use crate::history::{History, Mistake};
use crate::invariants::{Invariant, Verdict, check_recovery};
use crate::timeline::Timeline;
use crate::world::World;

/// The stack size of the simulation's thread. The futures of an unoptimised agent are large.
pub const STACK_BYTES: usize = 32 << 20;

pub struct Run {
    pub verdict: Verdict,
    pub timeline: String,
}

/// A temporary directory whose path is the same in every run. The machines' paths are part of the
/// document, so a random name would change its digests, its compressed size and thereby the
/// traffic.
struct RunDirectory {
    descriptor: OwnedFd,
    _temporary: TempDir,
}

impl RunDirectory {
    /// This is higher than any descriptor that the test runner passes on.
    const DESCRIPTOR: RawFd = 200;

    fn new() -> Self {
        let temporary = TempDir::new().unwrap();
        let directory = File::open(temporary.path()).unwrap();
        let descriptor = fcntl_dupfd_cloexec(directory, Self::DESCRIPTOR).unwrap();
        Self { descriptor, _temporary: temporary }
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.descriptor.as_raw_fd()).into()
    }
}

pub fn run(history: &History) -> Run {
    // A new thread has fresh thread-local state, so that a run does not depend on the runs before
    // it.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        thread.spawn_scoped(scope, || run_here(history)).unwrap().join().unwrap()
    })
}

fn run_here(history: &History) -> Run {
    let directory = RunDirectory::new();
    let timeline = Timeline::default();
    let _logs = timeline.capture_logs();

    let result = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::start(history, &directory.path(), timeline.clone())?;
        for step in &history.steps {
            timeline.record(None, format!("> {step}"));
            world.perform(step)?;
        }
        check_recovery(&mut world)?;
        timeline.record(None, format!("the end, after {}", world.network.summary()));
        Ok(())
    }));

    let verdict = result.unwrap_or_else(|payload| match payload.downcast_ref() {
        Some(Mistake(reason)) => {
            Invariant::ValidHistory.violated(format!("{reason}; see docs/internals/simulation.md"))
        }
        None => Invariant::NoPanic.violated("see the message of the panic above"),
    });
    if let Err(violation) = &verdict {
        timeline.record(None, violation);
    }
    Run { verdict, timeline: timeline.text(&directory.path()) }
}

/// Deletes ever smaller groups of steps for as long as the history `still_fails`. This is a simple
/// form of delta debugging (Zeller and Hildebrandt, 2002).
pub fn shrink(mut history: History, still_fails: impl Fn(&History) -> bool) -> History {
    let mut group = history.steps.len().div_ceil(2);
    while group > 0 {
        // Later steps go first, because their removal does not change the timing of earlier steps.
        let mut end = history.steps.len();
        while end > 0 {
            let start = end.saturating_sub(group);
            let mut candidate = history.clone();
            candidate.steps.drain(start..end);
            if still_fails(&candidate) {
                history = candidate;
            }
            end = start;
        }
        group /= 2;
    }
    history
}

#[test]
fn shrinking_keeps_exactly_the_steps_that_matter() {
    let mut history = crate::generator::generate(0);
    history.steps = (0..23).map(|number| number.to_string()).collect();
    let needed = ["3", "4", "22"].map(str::to_owned);

    let short = shrink(history, |history| needed.iter().all(|step| history.steps.contains(step)));
    assert_eq!(short.steps, needed);
}
