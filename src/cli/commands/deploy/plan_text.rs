//! What a deploy will do, as text.

use std::fmt::Write as _;

use raptor_planner::services::{ChangeKind, ServiceChange, Step, desired};

/// The services of a deploy, one in a line.
pub(super) fn summary(app: &str, revision: &str, changes: &[ServiceChange]) -> String {
    let differing = changes.iter().filter(|change| change.change != ChangeKind::Keep).count();
    let count = changes.len();
    let what = if count == 1 { "service changes" } else { "services change" };
    let mut text = format!("{app} {revision}: {differing} of {count} {what}\n");
    let width = changes.iter().map(|change| change.service.len()).max().unwrap_or_default();
    for ServiceChange { service, change, details, replicas } in changes {
        let details = details.join(", ");
        let _ = writeln!(text, "  {} {service:width$}  {replicas}  {details}", change.mark());
    }
    text
}

/// One step, for people.
pub(super) fn describe(step: &Step) -> String {
    match step {
        Step::Start { service, slot, .. } if desired::is_job(service) => {
            format!("run {service}.{slot}")
        }
        Step::Start { service, slot, .. } => {
            format!("start {service}.{slot}, and wait until it is ready")
        }
        Step::Drain { task, .. } => format!("send no new requests to {task}"),
        Step::Stop { task, .. } => format!("stop {task}"),
        Step::Accept { revision } => format!("{revision} is ready"),
        Step::Fail { attempt, reason, .. } => format!("{attempt} fails: {reason}"),
    }
}
