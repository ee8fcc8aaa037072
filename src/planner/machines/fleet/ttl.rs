//! Machines with a limited lifetime: announces their end, then marks them for removal.

use std::time::Duration;

use crate::machines::fleet::inventory::{MachinePhase, MachineState};
use crate::machines::fleet::plan::{BlockReason, FleetAction};
use crate::machines::fleet::plan_builder::PlanBuilder;
use crate::machines::fleet::view::FleetView;

/// The remaining lifetime of a machine; none when it has no time to live.
fn time_left(view: &FleetView, unit: &MachineState<'_>) -> Option<Duration> {
    let end = unit.record?.lifecycle.expires_at?;
    let counted = unit.request_id.and_then(|request_id| view.time_left.get(&request_id).copied());
    Some(counted.unwrap_or_else(|| end.since(view.now)))
}

/// Whether a machine's lifetime is over.
pub(super) fn is_over(view: &FleetView, unit: &MachineState<'_>) -> bool {
    time_left(view, unit).is_some_and(|left| left.is_zero())
}

/// Plans the announcement and the removal of every machine whose lifetime ends.
pub(super) fn end(builder: &mut PlanBuilder<'_>) {
    let view = builder.view;
    let notice = Duration::from_millis(view.limits.ttl_warning_ms);
    let over = builder.units.iter().filter(|unit| is_over(view, unit));
    let leaving = over.filter_map(|unit| unit.node).collect();
    for unit in builder.units.clone() {
        let Some((request_id, record)) = unit.ours() else { continue };
        let Some((expires_at, left)) = record.lifecycle.expires_at.zip(time_left(view, &unit))
        else {
            continue;
        };
        if unit.state == MachinePhase::Destroying {
            continue;
        }
        let name = unit.name.clone();
        let act = match record.lifecycle.warned_at {
            None if left <= notice => FleetAction::AnnounceExpiry { request_id, name, expires_at },
            Some(_) if left.is_zero() => {
                FleetAction::MarkForRemoval { request_id, name, failed: false }
            }
            warned_at => {
                let why = if warned_at.is_some() {
                    BlockReason::Expiring
                } else {
                    BlockReason::NotExpiring
                };
                let message = format!("{name} expires at {expires_at} and is destroyed then");
                builder.wait(record.lifecycle.rule.as_deref(), why, message);
                continue;
            }
        };
        if let Some(by) = builder.chosen_of_staying(&request_id.to_string(), &leaving) {
            let rule = record.lifecycle.rule.clone();
            builder.push(by, act, rule.as_deref(), format!("it expires at {expires_at}"));
        }
    }
}
