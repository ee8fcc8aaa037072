//! Limits on new machines: how many may be requested, and with which compute type.

use std::time::Duration;

use raptor_model::backoff::backoff;
use raptor_model::{ScalingRule, Timestamp};

use crate::machines::fleet::plan::{BlockReason, FleetAction};
use crate::machines::fleet::plan_builder::PlanBuilder;
use crate::machines::fleet::view::FleetView;

const HOUR: Duration = Duration::from_secs(3_600);

/// Failures of a compute type before the next one is tried.
const FAILURES_MAX: u32 = 3;

/// Failures older than this do not count.
const FAILURES_COUNT_FOR: Duration = Duration::from_secs(1_800);

/// Shortest and longest wait before a failed compute type is tried again.
const BACK_OFF_MIN: Duration = Duration::from_secs(2);
const BACK_OFF_MAX: Duration = Duration::from_secs(300);

/// How many of the `wanted` machines may be requested for `rule`; the plan says what limits them.
pub(super) fn allowed(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    rule: &ScalingRule,
    wanted: u32,
) -> u32 {
    let view = builder.view;
    let asked = |mine: bool| asked_times(view, mine.then_some(name));
    let last = asked(true).map(|time| view.since(time)).min();
    if let Some(left) = last.and_then(|last| rule.cooldown().checked_sub(last)) {
        let message =
            format!("{wanted} more needed; the next request is in {} (cooldown_ms)", words(left));
        builder.wait(Some(name), BlockReason::Cooldown, message);
        return 0;
    }
    let in_hour = |mine: bool| count(asked(mine).filter(|time| view.since(*time) < HOUR));
    let planned = builder
        .plan()
        .actions
        .iter()
        .filter(|planned| matches!(planned.action, FleetAction::RequestMachine(_)));
    let planned = count(planned);
    let by_rule = rule.max_creates_per_hour.saturating_sub(in_hour(true));
    let by_fleet = view.limits.max_creates_per_hour.saturating_sub(in_hour(false) + planned);
    let by_maximum = view.limits.max.saturating_sub(count(builder.units.iter()) + planned);
    let allowed = wanted.min(by_rule).min(by_fleet).min(by_maximum);
    if allowed == wanted {
        return allowed;
    }
    let (why, cap) = if allowed == by_maximum {
        (BlockReason::FleetMaximum, format!("at most {} machines (fleet.max)", view.limits.max))
    } else if allowed == by_rule {
        let cap = rule.max_creates_per_hour;
        (BlockReason::RateLimited, format!("at most {cap} requests an hour (max_creates_per_hour)"))
    } else {
        let cap = view.limits.max_creates_per_hour;
        (
            BlockReason::RateLimited,
            format!("at most {cap} requests an hour (fleet.max_creates_per_hour)"),
        )
    };
    builder.wait(Some(name), why, format!("{wanted} more needed, {allowed} allowed: {cap}"));
    allowed
}

/// When machines were requested, for one rule or for all.
fn asked_times<'v>(
    view: &'v FleetView,
    rule: Option<&'v str>,
) -> impl Iterator<Item = Timestamp> + 'v {
    let serves = move |of: &Option<String>| match rule {
        Some(rule) => of.as_deref() == Some(rule),
        None => of.is_some(),
    };
    let there = view.machines.values().map(|record| (&record.lifecycle.rule, record.created_at));
    let gone = view.tombstones.values().map(|tombstone| (&tombstone.rule, tombstone.created_at));
    there.chain(gone).filter(move |(of, _)| serves(of)).map(|(_, time)| time)
}

/// Why a compute type is skipped.
pub(super) enum SkipReason {
    /// No member can use it.
    Undriven,
    /// It failed; it is tried again after this time.
    BackOff(Duration),
}

/// The compute type for the next machine: the first that a member can use and that has not failed repeatedly.
/// Otherwise the reason why there is none.
pub(super) fn source<'r>(
    view: &FleetView,
    name: &str,
    sources: &[&'r str],
) -> Result<&'r str, SkipReason> {
    let mut refusal = SkipReason::Undriven;
    for source in sources {
        if view.drivers(source, None).next().is_none() {
            continue;
        }
        let (failures, left) = failures(view, name, source);
        if left.is_zero() {
            return Ok(source);
        }
        refusal = match refusal {
            SkipReason::BackOff(earlier) => SkipReason::BackOff(earlier.min(left)),
            SkipReason::Undriven => SkipReason::BackOff(left),
        };
        if failures < FAILURES_MAX {
            break;
        }
    }
    Err(refusal)
}

/// How often a compute type failed recently, and how long until it is tried again.
fn failures(view: &FleetView, name: &str, source: &str) -> (u32, Duration) {
    let failed = view.tombstones.values().filter(|tombstone| {
        tombstone.failed
            && tombstone.rule.as_deref() == Some(name)
            && tombstone.compute_type == source
            && view.since(tombstone.at) < FAILURES_COUNT_FOR
    });
    let times: Vec<Duration> = failed.map(|tombstone| view.since(tombstone.at)).collect();
    let failures = count(times.iter());
    let Some(last) = times.into_iter().min() else { return (0, Duration::ZERO) };
    let wait = backoff(BACK_OFF_MIN, BACK_OFF_MAX, failures.saturating_sub(1));
    (failures, wait.saturating_sub(last))
}

fn count(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

/// Whole seconds, at least one; minutes above 180 s.
pub(super) fn words(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..=180 => format!("{} s", seconds.max(1)),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}
