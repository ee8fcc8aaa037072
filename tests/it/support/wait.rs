//! Waits until a condition is true. This is the only file of the tests that sleeps.

use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::thread;
use std::time::{Duration, Instant};

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(25);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);

/// Sleeps between two checks.
///
/// Most checks start a process. If several tests did that without a pause, they would take the CPU
/// from the agents that they wait for. The pause is therefore three times as long as the check. It
/// is capped at a fifth of the wait so far, so that an early result is noticed quickly.
fn pause_between_checks(wait_began: Instant, check_began: Instant) {
    let interval = (check_began.elapsed() * 3).min(wait_began.elapsed() / 5);
    thread::sleep(interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
}

/// Adds a line to the file in `RAPTOR_TEST_CLOSE_CALLS` if a wait took over half of its `limit`.
/// Either the test would fail on a slower host, or raptor has stalled.
fn record_close_call(took: Duration, limit: Duration) {
    let is_close = took * 2 > limit && limit >= Duration::from_secs(5);
    if let Some(path) = std::env::var_os("RAPTOR_TEST_CLOSE_CALLS").filter(|_| is_close) {
        let test = thread::current().name().unwrap_or("a thread of a test").to_owned();
        let line = format!("close to its timeout: {test}: {took:.0?} of {limit:?}\n");
        OpenOptions::new().append(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
    }
}

/// Repeats `check` until it returns a value. The last `Err` describes what is wrong if `limit` has
/// passed.
///
/// # Panics
/// If `limit` has passed.
pub fn wait_until<T, E: Display>(
    limit: Duration,
    what: &str,
    check: impl FnMut() -> Result<T, E>,
) -> T {
    try_wait_until(limit, check)
        .unwrap_or_else(|last| panic!("not within {limit:?}: {what}; seen last: {last}"))
}

/// The same as [`wait_until`], but returns the last `Err`.
pub fn try_wait_until<T, E>(
    limit: Duration,
    mut check: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let began = Instant::now();
    loop {
        let check_began = Instant::now();
        match check() {
            Ok(value) => {
                record_close_call(began.elapsed(), limit);
                return Ok(value);
            }
            Err(last) if began.elapsed() >= limit => return Err(last),
            Err(_) => pause_between_checks(began, check_began),
        }
    }
}

/// Repeats `check` for `time`. All calls must succeed.
///
/// # Panics
/// If a call returns `Err`.
pub fn stays<E: Display>(time: Duration, what: &str, mut check: impl FnMut() -> Result<(), E>) {
    let began = Instant::now();
    while began.elapsed() < time {
        let check_began = Instant::now();
        if let Err(seen) = check() {
            panic!("not for all of {time:?}: {what}; seen: {seen}");
        }
        pause_between_checks(began, check_began);
    }
}

/// Whether limits on real time apply. Only `./runtests.sh --all` enforces them, because the other
/// tiers must pass on a slow or busy host.
pub fn enforces_time_limits() -> bool {
    std::env::var_os("RAPTOR_TEST_TIME_LIMITS").is_some()
}

/// Prints how long `what` took. If [`enforces_time_limits`], also asserts that it took less than
/// `limit`.
#[track_caller]
pub fn check_duration(what: &str, took: Duration, limit: Duration) {
    eprintln!("{what} took {took:.1?} (limit: {limit:?})");
    if enforces_time_limits() {
        assert!(took < limit, "{what} took {took:?}, but the limit is {limit:?}");
    }
}

/// Sleeps for a fixed time, for tests that must act at a specific or random moment.
pub fn pass(time: Duration) {
    thread::sleep(time);
}

#[test]
fn wait_until_returns_the_last_result() {
    let mut checks = 0;
    let third = wait_until(Duration::from_secs(10), "a third check", || {
        checks += 1;
        if checks == 3 { Ok(checks) } else { Err("too early") }
    });
    assert_eq!(third, 3);
    let never: Result<(), &str> = try_wait_until(Duration::ZERO, || Err("never"));
    assert_eq!(never, Err("never"));
}
