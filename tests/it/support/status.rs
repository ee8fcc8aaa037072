//! Compares `raptor status` with what a test sees from outside.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::run::Invocation;
use crate::support::wait::{enforces_time_limits, wait_until};

/// The longest time that raptor may take to notice a fault.
const DETECTION_TIME: Duration = Duration::from_secs(15);

/// Waits for recovery from a fault like [`wait_until`], and checks that raptor reports a problem in
/// the meantime. `status` must run `raptor status -o json`, and `probe` must not rely on it.
///
/// # Panics
/// If `status` reports no problems between two failed probes, after raptor has had time to notice
/// the fault.
pub fn wait_until_mended<T>(
    limit: Duration,
    what: &str,
    status: impl Fn() -> Invocation,
    mut probe: impl FnMut() -> Result<T, String>,
) -> T {
    let detection_time = if enforces_time_limits() { DETECTION_TIME } else { limit };
    let began = Instant::now();
    wait_until(limit, what, || {
        let before = match probe() {
            Err(before) if began.elapsed() > detection_time => before,
            found => return found,
        };
        let status_run = status().run();
        let after = probe();
        let json: Value = serde_json::from_str(&status_run.stdout).unwrap_or_default();
        let reports_healthy = json["problems"] == json!([]);
        assert_eq!(status_run.code() == 0, reports_healthy, "{what}: {status_run:?}");
        if let Err(after) = &after {
            assert!(
                !reports_healthy,
                "{what}: no problems between {before:?} and {after:?}: {json}"
            );
        }
        after
    })
}
