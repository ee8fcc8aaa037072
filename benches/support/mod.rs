//! Common code of the benchmarks: samples, baselines from the same run, and the output format.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]
#![allow(dead_code, reason = "each benchmark is a separate binary and uses only a part")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

pub mod api;
pub mod hosts;
pub mod process;
pub mod user;

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use std::{fmt, thread};

/// The binary under measurement. It is the one built together with the benchmark, unless
/// `RAPTOR_BINARY` names another, such as the one in `dist/`.
pub static RAPTOR: LazyLock<PathBuf> = LazyLock::new(|| {
    std::env::var_os("RAPTOR_BINARY").unwrap_or_else(|| env!("CARGO_BIN_EXE_raptor").into()).into()
});

/// The time between two queries of a cluster's state. It limits the precision of all results.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The durations of several runs.
pub struct Samples(Vec<Duration>);

impl Samples {
    /// Runs `work` `count` times and keeps the durations that it returns.
    pub fn of(count: usize, mut work: impl FnMut() -> Duration) -> Self {
        Self::from((0..count).map(|_| work()).collect::<Vec<_>>())
    }

    /// Returns the value that a `share` (0 to 1) of the samples do not exceed (nearest rank).
    pub fn quantile(&self, share: f64) -> Duration {
        let last = self.0.len() - 1;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a small index"
        )]
        #[expect(clippy::cast_precision_loss, reason = "a small count")]
        let rank = (share * self.0.len() as f64).ceil() as usize;
        self.0[rank.saturating_sub(1).min(last)]
    }

    /// Returns the median.
    pub fn median(&self) -> Duration {
        self.quantile(0.5)
    }
}

impl From<Vec<Duration>> for Samples {
    fn from(mut times: Vec<Duration>) -> Self {
        assert!(!times.is_empty(), "nothing was measured");
        times.sort();
        Self(times)
    }
}

impl fmt::Display for Samples {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "median {:>9.1?}   p95 {:>9.1?}   p99 {:>9.1?}   n {}",
            self.median(),
            self.quantile(0.95),
            self.quantile(0.99),
            self.0.len()
        )
    }
}

/// Prints one result.
pub fn print(name: &str, samples: &Samples) {
    println!("{name:<36} {samples}");
}

/// Prints a result, its baseline, their ratio and whether the aim is met.
pub fn print_beside(name: &str, samples: &Samples, baseline: (&str, &Samples), aim: Aim) {
    print(name, samples);
    print(&format!("  baseline: {}", baseline.0), baseline.1);
    let ratio = samples.median().as_secs_f64() / baseline.1.median().as_secs_f64();
    let met = match aim {
        Aim::Median(limit) => verdict(samples.median() <= limit, &format!("median {limit:?}")),
        Aim::P99(limit) => verdict(samples.quantile(0.99) <= limit, &format!("p99 {limit:?}")),
        Aim::Ratio(limit) => verdict(ratio <= limit, &format!("{limit} x baseline")),
    };
    println!("{:<36} {ratio:.2} x baseline   {met}", "");
}

/// The aim for a result.
#[derive(Debug, Clone, Copy)]
pub enum Aim {
    /// The median is at most this.
    Median(Duration),
    /// The 99th percentile is at most this.
    P99(Duration),
    /// The median is at most this many times that of the baseline.
    Ratio(f64),
}

/// Returns the text `aim ...: met` or `aim ...: MISSED`.
pub fn verdict(met: bool, aim: &str) -> String {
    format!("aim {aim}: {}", if met { "met" } else { "MISSED" })
}

/// Whether the user passed `option` after `cargo bench --bench NAME --`.
pub fn has_option(option: &str) -> bool {
    std::env::args().any(|argument| argument == option)
}

/// Measures how long `work` takes.
pub fn time(work: impl FnOnce()) -> Duration {
    let start = Instant::now();
    work();
    start.elapsed()
}

/// Runs a command to completion. Panics if it fails.
pub fn run(command: &mut Command) -> Output {
    let output =
        command.stdin(Stdio::null()).output().unwrap_or_else(|why| panic!("{command:?}: {why}"));
    assert!(
        output.status.success(),
        "{command:?}: {}\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    output
}

/// Repeats `check` every 10 ms until it returns true. Returns how long that took.
pub fn until(limit: Duration, what: &str, mut check: impl FnMut() -> bool) -> Duration {
    let start = Instant::now();
    while !check() {
        assert!(start.elapsed() < limit, "not within {limit:?}: {what}");
        thread::sleep(POLL_INTERVAL);
    }
    start.elapsed()
}

/// Runs `work` for all `items` at the same time.
pub fn in_parallel<T: Sync>(items: &[T], work: impl Fn(&T) + Sync) {
    thread::scope(|scope| {
        for item in items {
            scope.spawn(|| work(item));
        }
    });
}
