//! Runs the cases in `tests/compose` under raptor, and compares the results with those of Docker
//! Compose.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::compose::{Case, Difference, cases, differences, directory};
use crate::support::docker::{image, run_name};
use crate::support::load::free_port;
use crate::support::sandbox::Sandbox;

/// How many cases run in parallel. A case spends most of its time waiting.
const CASES_AT_ONCE: usize = 6;
const CASE_LIMIT: Duration = Duration::from_secs(540);
/// This case takes 40 s on any host, so it starts first.
const SLOWEST_CASE: &str = "unhealthy";

/// Runs a case and returns its failures. If there are any, prints the case's stderr.
fn run(sandbox: &Sandbox, case: &Case, differences: &[Difference]) -> Vec<String> {
    let ports: Vec<String> = (0..4).map(|_| free_port().to_string()).collect();
    let run = sandbox
        .program(directory().join("driver.sh"))
        .args(["raptor", env!("CARGO_BIN_EXE_raptor"), case.name.as_str()])
        .env("PORTS", ports.join(" "))
        .env("RAPTOR_TEST_IMAGE", image())
        .env("RAPTOR_TEST_RUN", run_name())
        .limit(CASE_LIMIT)
        .run();
    let mut faults = case.faults(&run.stdout, &run.stderr, differences);
    if run.code() != 0 {
        faults.push(run.stderr.lines().last().unwrap_or("the driver failed").to_owned());
    }
    let log = if faults.is_empty() { "" } else { run.stderr.as_str() };
    println!("=== {}: {:.0?}\n{log}", case.name, run.took);
    faults.iter().map(|fault| format!("{}: {fault}", case.name)).collect()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn apps_behave_as_under_compose_but_for_the_listed_differences() {
    let mut cases = cases();
    let differences = differences();
    cases.sort_by_key(|case| case.name != SLOWEST_CASE);
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    sandbox.destroys_on_drop();

    let next = AtomicUsize::new(0);
    let work = || {
        let mut faults = Vec::new();
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            faults.extend(run(&sandbox, case, &differences));
        }
        faults
    };
    let mut faults: Vec<String> = Vec::new();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..CASES_AT_ONCE).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            faults.extend(worker.join().unwrap());
        }
    });
    faults.sort();
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}
