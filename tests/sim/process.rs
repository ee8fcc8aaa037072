//! Simulates a process with a tokio runtime whose time passes only when the scheduler says so.
//!
//! The runtime has no I/O driver, so code that opens a real socket panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use raptor_model::Moment;
use raptor_sys::simulation::{Kernel as _, run_with};
use tokio::runtime::{Builder, RngSeed, Runtime, UnhandledPanic};
use tokio::task::yield_now;
use tokio::time::{Instant, advance, timeout_at};

use crate::machine::Machine;

/// The number of polls per round that counts as a busy loop. Computing takes no simulated time, so
/// such a loop would never let the round finish.
const POLLS_PER_ROUND_MAX: u32 = 50_000;

/// The resolution of tokio's timers.
const TIMER_TICK: Duration = Duration::from_millis(1);

/// How the clock of a process catches up with its machine in each round.
#[derive(Clone, Copy)]
pub enum Pace {
    /// The clock passes through a round of this length, and stops at each timer.
    Gradual(Duration),
    /// The clock jumps to the end of the round, where all due timers fire. This allows rounds that
    /// are shorter than [`TIMER_TICK`].
    Jumping,
}

/// A simulated process. Dropping it kills the process with all of its tasks.
pub struct Process<T> {
    machine: Arc<Machine>,
    runtime: Option<Runtime>,
    main: Option<LocalBoxFuture<'static, T>>,
    /// The start of the process, by its own clock and as the machine's uptime.
    started_at: Instant,
    uptime_at_start: Moment,
    polls: Arc<AtomicU32>,
}

impl<T> Process<T> {
    pub fn spawn(machine: &Arc<Machine>, main: impl Future<Output = T> + 'static) -> Self {
        let mut seed = [0; 8];
        machine.fill_random(&mut seed);

        let polls = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&polls);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed))
            .unhandled_panic(UnhandledPanic::ShutdownRuntime)
            .thread_name_fn(|| {
                panic!("a real thread cannot be replayed: use `raptor_sys::task` or `async_fs`")
            })
            .on_before_task_poll(move |task| {
                let count = counter.fetch_add(1, Ordering::Relaxed);
                assert!(count < POLLS_PER_ROUND_MAX, "the task from {} spins", task.spawned_at());
            })
            .build()
            .unwrap();

        Self {
            machine: Arc::clone(machine),
            started_at: runtime.block_on(async { Instant::now() }),
            uptime_at_start: machine.uptime(),
            runtime: Some(runtime),
            main: Some(main.boxed_local()),
            polls,
        }
    }

    /// Runs until the process has caught up with the machine's clock. Returns its result if it has
    /// exited.
    ///
    /// A process that has missed rounds finds that its clock has jumped, as after `SIGSTOP` and
    /// `SIGCONT`.
    pub fn run(&mut self, pace: Pace) -> Option<T> {
        let deadline = self.started_at + self.machine.uptime().since(self.uptime_at_start);
        let runtime = self.runtime.as_ref()?;
        let main = self.main.as_mut()?;
        self.polls.store(0, Ordering::Relaxed);

        run_with(self.machine.clone(), || {
            runtime.block_on(async {
                match pace {
                    Pace::Gradual(round) => run_until(deadline, round, main).await,
                    Pace::Jumping => jump_to(deadline, &self.polls, main).await,
                }
            })
        })
    }
}

async fn run_until<T>(
    deadline: Instant,
    round: Duration,
    main: &mut LocalBoxFuture<'static, T>,
) -> Option<T> {
    if Instant::now() > deadline + round {
        return None;
    }

    let missed = (deadline - Instant::now()).saturating_sub(2 * round);
    if !missed.is_zero() {
        advance(missed).await;
    }
    timeout_at(deadline, main).await.ok()
}

/// Sets the clock to `deadline`, and runs the tasks until none of them has work.
async fn jump_to<T>(
    deadline: Instant,
    polls: &AtomicU32,
    main: &mut LocalBoxFuture<'static, T>,
) -> Option<T> {
    if Instant::now() > deadline + TIMER_TICK {
        return None;
    }

    advance(deadline - Instant::now()).await;
    loop {
        let polls_before = polls.load(Ordering::Relaxed);
        if let Some(result) = main.as_mut().now_or_never() {
            return Some(result);
        }

        // Waiting for anything else would let tokio advance the clock to the next timer.
        yield_now().await;
        if polls.load(Ordering::Relaxed) == polls_before {
            return None;
        }
    }
}

impl<T> Drop for Process<T> {
    fn drop(&mut self) {
        // Destructors read clocks and spawn tasks.
        run_with(self.machine.clone(), || {
            let runtime = self.runtime.take();
            let _context = runtime.as_ref().map(Runtime::enter);
            self.main = None;
        });
    }
}
