//! Reads the findings of `raptor doctor`, and applies the suggested fixes as a user would.

use std::path::Path;

use serde_json::Value;

use crate::support::run::Invocation;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// Waits until `check` has a warning or a problem about `node`, and returns it.
pub fn wait_for_finding(raptor: impl Fn() -> Invocation, check: &str, node: &str) -> Value {
    wait_until(CONVERGENCE_LIMIT, &format!("a finding about {check} on {node}"), || {
        let report = raptor().args(["doctor", "-o", "json"]).run().stdout_json();
        let is_wanted = |finding: &&Value| {
            finding["check"] == check
                && finding["node"] == node
                && finding["result"] != "not_checked"
        };
        let found = report["findings"].as_array().unwrap().iter().find(is_wanted);
        found.cloned().ok_or_else(|| report.to_string())
    })
}

/// Runs the command that a finding suggests, in a shell.
pub fn mend(sandbox: &Sandbox, finding: &Value) {
    let directory = Path::new(env!("CARGO_BIN_EXE_raptor")).parent().unwrap().display();
    let line = format!("PATH={directory}:$PATH; {}", finding["command"].as_str().unwrap());
    sandbox.program("sh").args(["-c", &line]).success();
}

/// Waits until only the findings of every new cluster remain: no backup, and no copy of the
/// recovery key.
pub fn wait_for_health(sandbox: &Sandbox) {
    wait_until(CONVERGENCE_LIMIT, "no findings", || {
        let run = sandbox.raptor(["doctor", "-o", "json"]).run();
        let is_expected =
            |finding: &Value| finding["check"] == "backup" || finding["check"] == "recovery_key";
        let is_healthy = run.stdout_json()["findings"].as_array().unwrap().iter().all(is_expected);
        if is_healthy && run.code() == 0 { Ok(()) } else { Err(run.stdout) }
    });
}
