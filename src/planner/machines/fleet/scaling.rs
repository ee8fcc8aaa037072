//! Keeps the number of members of each rule.
//!
//! A rule with too few requests more machines, within the limits. A rule with too many removes those with
//! a lifetime, then the newest, once the number of members is stable. Those with data of services stay,
//! because a rule must not delete it.

use std::cmp::Reverse;
use std::time::Duration;

use raptor_model::time::backoff;
use raptor_model::{Name, RequestId, Role, ScalingRule, Selectable, Timestamp};

use crate::machines::fleet::assign::new_request_id;
use crate::machines::fleet::leases;
use crate::machines::fleet::plan::{BlockReason, FleetAction, MachineRequest, PlanBuilder};
use crate::machines::fleet::view::{FleetView, MachinePhase, MachineState};
use crate::machines::spawn::with_suffix;

const HOUR: Duration = Duration::from_secs(3_600);

const FAILURES_MAX: u32 = 3;

/// Failures older than this do not count.
const FAILURES_COUNT_FOR: Duration = Duration::from_secs(1_800);

/// Shortest and longest wait before a failed compute type is tried again.
const BACK_OFF_MIN: Duration = Duration::from_secs(2);
const BACK_OFF_MAX: Duration = Duration::from_secs(300);

/// Plans a request for each machine that a rule lacks, within the limits.
pub(super) fn scale_up(builder: &mut PlanBuilder<'_>) {
    for (name, rule) in &builder.view.rules {
        let lacking = lacking(builder, name, rule);
        if lacking > 0 {
            request_machines(builder, name, rule, lacking);
        }
    }
}

/// How many machines `rule` lacks. The plan lists the members that may still come back.
fn lacking(builder: &mut PlanBuilder<'_>, name: &str, rule: &ScalingRule) -> u32 {
    let (mut held, mut doubtful) = (0, Vec::new());
    for index in builder.counted(rule) {
        let unit = &builder.units[index];
        match unit.state {
            MachinePhase::Alive | MachinePhase::Creating => held += 1,
            MachinePhase::Suspect
            | MachinePhase::Unreachable { .. }
            | MachinePhase::Restarting { .. } => {
                doubtful.push(index);
            }
            MachinePhase::Dead
            | MachinePhase::Late
            | MachinePhase::Unclaimed
            | MachinePhase::Destroying
            | MachinePhase::Unmanaged => {}
        }
    }
    held += requested_for(builder, rule) + u32::try_from(builder.kept(rule)).unwrap_or(u32::MAX);
    let missing = rule.min.saturating_sub(held);
    let shown = doubtful.len().min(usize::try_from(missing).unwrap_or(usize::MAX));
    for index in &doubtful[..shown] {
        wait_for_recovery(builder, name, *index);
    }
    missing.saturating_sub(u32::try_from(doubtful.len()).unwrap_or(u32::MAX))
}

/// Machines requested for earlier rules that also count for this one.
fn requested_for(builder: &PlanBuilder<'_>, rule: &ScalingRule) -> u32 {
    let counts = |action: &FleetAction| match action {
        FleetAction::RequestMachine(request) => rule.counts(request.as_ref()),
        _ => false,
    };
    let requested = builder.plan().actions.iter().filter(|planned| counts(&planned.action));
    u32::try_from(requested.count()).unwrap_or(u32::MAX)
}

fn wait_for_recovery(builder: &mut PlanBuilder<'_>, name: &str, index: usize) {
    let unit = builder.units[index].clone();
    let name_of = unit.name;
    let (why, message) = match unit.state {
        MachinePhase::Restarting { left } => {
            let left = format_duration(left);
            let message = format!(
                "{name_of} was shut down or is rebooting; replacing it in {left} unless it comes back"
            );
            (BlockReason::Restarting, message)
        }
        MachinePhase::Unreachable { left, answers: true } => {
            let left = format_duration(left);
            let message = format!(
                "{name_of} answers a direct check, but not in the mesh; replacing it in {left} \
                 unless it answers again"
            );
            (BlockReason::AwaitingRecovery, message)
        }
        MachinePhase::Unreachable { left, .. } if builder.mass_failure => {
            let left = format_duration(left);
            let message = format!(
                "{name_of} is not responding, nor are half of the members: this machine may be the \
                 one that is cut off; replacing it in {left}"
            );
            (BlockReason::TooManyUnhealthy, message)
        }
        MachinePhase::Unreachable { left, .. } => {
            let left = format_duration(left);
            let message = format!("{name_of} is not responding; replacing it in {left}");
            (BlockReason::AwaitingRecovery, message)
        }
        _ => {
            let message = format!("{name_of} is not responding; checking whether it is down");
            (BlockReason::Suspect, message)
        }
    };
    builder.wait(Some(name), why, message);
}

fn request_machines(builder: &mut PlanBuilder<'_>, name: &str, rule: &ScalingRule, lacking: u32) {
    let view = builder.view;
    if let Some(silent) = leases::unreported(view) {
        let message = format!(
            "{lacking} more needed; {silent} is still checking where it can create machines"
        );
        return builder.wait(Some(name), BlockReason::Stabilizing, message);
    }
    let sources = rule.sources(&view.default_compute_type);
    let source = match source(view, name, &sources) {
        Ok(source) => source,
        Err(refusal) => return refuse(builder, name, &sources, lacking, &refusal),
    };
    let allowed = allowed(builder, name, rule, lacking);
    let Some(by) = builder.chosen(&format!("rule {name}"), None) else { return };
    for index in 0..usize::try_from(allowed).unwrap_or_default() {
        let request_id = new_request_id(by, name, view.now, index);
        let holder = builder.chosen_driver(&request_id.to_string(), source, None, None);
        let scope = holder.and_then(|holder| view.members.get(&holder)?.scope(source));
        let (Some(holder), Some(scope)) = (holder, scope) else { return };
        let scope = scope.to_owned();
        let request = MachineRequest {
            request_id,
            name: machine_name(source, request_id),
            compute_type: source.to_owned(),
            server_type: rule.server_type().unwrap_or(&view.default_server_type).to_owned(),
            labels: rule.labels(),
            role: rule.role,
            rule: name.to_owned(),
            holder,
            scope,
            expires_at: rule.end_of_machine(view.now),
        };
        let reason = format!("{lacking} missing, {} wanted", rule.min);
        builder.push(by, FleetAction::RequestMachine(Box::new(request)), Some(name), reason);
    }
}

fn refuse(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    sources: &[&str],
    lacking: u32,
    refusal: &SkipReason,
) {
    let listed = sources.join(", ");
    let (why, message) = match refusal {
        SkipReason::Undriven => (
            BlockReason::NoDriver,
            format!("{lacking} more needed, and no running member can create {listed} machines"),
        ),
        SkipReason::FailedMachines(names) => (
            BlockReason::BackOff,
            format!(
                "{lacking} more needed, but {} failed to join and must be destroyed first; `raptor destroy` does \
                 that, or says why it cannot",
                names.join(", ")
            ),
        ),
        SkipReason::BackOff(left) => (
            BlockReason::BackOff,
            format!(
                "{lacking} more needed; {listed} failed, next try in {}",
                format_duration(*left)
            ),
        ),
    };
    builder.wait(Some(name), why, message);
}

/// `local-7fqk2`: the suffix keeps names unique when two halves of a split network choose names at the same
/// time.
fn machine_name(compute_type: &str, request_id: RequestId) -> Name {
    let digits: String = request_id.to_string().chars().take(5).collect();
    with_suffix(compute_type, &digits)
}

impl Selectable for MachineRequest {
    fn attribute(&self, key: &str) -> Option<String> {
        match key {
            "compute_type" => Some(self.compute_type.clone()),
            "server_type" => Some(self.server_type.clone()),
            label => self.labels.get(label).cloned(),
        }
    }

    fn role(&self) -> Role {
        self.role
    }
}

pub(super) fn scale_down(builder: &mut PlanBuilder<'_>) {
    let mut retired = Vec::new();
    for (name, rule) in &builder.view.rules {
        let Some(max) = rule.max else { continue };
        let counted = builder.counted(rule);
        let mut alive = counted.clone();
        alive.retain(|index| {
            builder.units[*index].state == MachinePhase::Alive && !retired.contains(index)
        });
        let most = usize::try_from(max).unwrap_or(usize::MAX);
        if alive.len() <= most || !is_stable(builder, name, &counted, alive.len() - most) {
            continue;
        }
        retired.extend(retire(builder, name, alive, most));
    }
}

/// Whether nothing is in progress that could change the surplus.
fn is_stable(builder: &mut PlanBuilder<'_>, name: &str, counted: &[usize], surplus: usize) -> bool {
    let rest = Duration::from_millis(builder.view.limits.stabilization_window_ms);
    let left = rest.saturating_sub(builder.view.settled_for);
    let is_moving = |index: &usize| {
        matches!(
            builder.units[*index].state,
            MachinePhase::Creating | MachinePhase::Suspect | MachinePhase::Unreachable { .. }
        )
    };
    let moving = counted.iter().copied().find(|index| is_moving(index));
    let (why, message) = if builder.mass_failure {
        let message = "half of the members are not responding, so nothing is removed".to_owned();
        (BlockReason::TooManyUnhealthy, message)
    } else if let Some(index) = moving {
        let unit = &builder.units[index];
        let what =
            if unit.state == MachinePhase::Creating { "being created" } else { "not responding" };
        let message =
            format!("{surplus} too many; removing them later, as {} is {what}", unit.name);
        (BlockReason::Stabilizing, message)
    } else if !left.is_zero() {
        let left = format_duration(left);
        (BlockReason::Stabilizing, format!("{surplus} too many; removing {surplus} in {left}"))
    } else {
        return true;
    };
    builder.wait(Some(name), why, message);
    false
}

fn expires(unit: &MachineState<'_>) -> bool {
    unit.record.is_some_and(|record| record.lifecycle.expires_at.is_some())
}

/// Marks those of `alive` beyond `most` for removal, and returns them: first those with a lifetime, or the
/// cluster could be left with machines that all expire; then the newest.
fn retire(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    mut alive: Vec<usize>,
    most: usize,
) -> Vec<usize> {
    let surplus = alive.len() - most;
    alive.sort_by_key(|index| {
        let unit = &builder.units[*index];
        Reverse((expires(unit), unit.born_at, unit.request_id, unit.node))
    });
    let is_mixed = alive
        .windows(2)
        .any(|pair| expires(&builder.units[pair[0]]) != expires(&builder.units[pair[1]]));
    let first = if is_mixed { "those with a lifetime" } else { "the newest" };
    let (mut retired, mut acts, mut needed, mut holding) = (Vec::new(), Vec::new(), None, None);
    for index in alive {
        if retired.len() == surplus {
            break;
        }
        let unit = builder.units[index].clone();
        let Some((request_id, _)) = unit.ours() else { continue };
        if let Some(by) = needed_by(builder, name, index, &retired) {
            needed = needed.or(Some(by));
            continue;
        }
        let data = unit.node.and_then(|node| builder.view.data.get(&node));
        if let Some(data) = data {
            holding = holding.or(Some((unit.name, data)));
            continue;
        }
        acts.push(FleetAction::MarkForRemoval {
            request_id,
            name: unit.name.clone(),
            failed: false,
        });
        retired.push(index);
    }
    let leaving = retired.iter().filter_map(|index| builder.units[*index].node).collect();
    if let Some(by) = builder.chosen_of_staying(&format!("rule {name}"), &leaving) {
        for action in acts {
            let reason = format!("{surplus} too many, {first} go first");
            builder.push(by, action, Some(name), reason);
        }
    }
    let kept = surplus - retired.len();
    match (needed, holding) {
        _ if kept == 0 => {}
        (_, Some((machine, data))) => {
            let message = format!(
                "{kept} too many, but {machine} has data ({data}): `raptor destroy {machine}` \
                 moves the data first, or says how to save it"
            );
            builder.wait(Some(name), BlockReason::HasData, message);
        }
        (Some((other, min)), None) => {
            let message = format!(
                "rules {name} and {other} contradict each other: {name} allows at most {most} \
                 machines, {other} needs {min} of the same; `raptor scale {min} --rule {name}` \
                 allows as many"
            );
            builder.wait(Some(name), BlockReason::NeededElsewhere, message);
        }
        (None, None) => {
            let message = format!(
                "{kept} too many, added by hand: rules do not remove those, `raptor destroy` does"
            );
            builder.wait(Some(name), BlockReason::Unmanaged, message);
        }
    }
    retired
}

/// Another rule that would have too few members without this machine, and how many it needs.
fn needed_by<'v>(
    builder: &PlanBuilder<'v>,
    name: &str,
    index: usize,
    retired: &[usize],
) -> Option<(&'v str, u32)> {
    for (other, rule) in &builder.view.rules {
        if other == name {
            continue;
        }
        let mut left = builder.counted(rule);
        if !left.contains(&index) {
            continue;
        }
        left.retain(|unit| {
            *unit != index
                && !retired.contains(unit)
                && builder.units[*unit].state == MachinePhase::Alive
        });
        if left.len() < usize::try_from(rule.min).unwrap_or(usize::MAX) {
            return Some((other.as_str(), rule.min));
        }
    }
    None
}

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
        let message = format!(
            "{wanted} more needed; the next request is in {} (cooldown_ms)",
            format_duration(left)
        );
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

pub(super) enum SkipReason {
    /// No member can use it.
    Undriven,
    /// It failed; it is tried again after this time.
    BackOff(Duration),
    /// Too many machines whose creation failed still exist. These are their names.
    FailedMachines(Vec<String>),
}

/// Names the machines that `rule` has failed to create with `source`, and that are not destroyed yet.
fn failed_machines(view: &FleetView, rule: &str, source: &str) -> Vec<String> {
    let mut names = Vec::new();
    for record in view.machines.values().filter(|record| record.compute_type == source) {
        let lifecycle = &record.lifecycle;
        let has_failed = lifecycle.ending().is_some_and(|mark| mark.failed);
        // The machines on a dead host must not keep the survivors from replacing them.
        let is_driven = || view.drivers(source, lifecycle.driver_scope.as_deref()).next().is_some();
        if has_failed && lifecycle.rule.as_deref() == Some(rule) && is_driven() {
            names.push(record.name.to_string());
        }
    }
    names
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

        // A machine that may have data is kept. Without this limit, a failing rule would rent more and more.
        let failed = failed_machines(view, name, source);
        if count(failed.iter()) >= FAILURES_MAX {
            refusal = SkipReason::FailedMachines(failed);
            continue;
        }

        let (failures, left) = failures(view, name, source);
        if left.is_zero() {
            return Ok(source);
        }
        refusal = match refusal {
            SkipReason::BackOff(earlier) => SkipReason::BackOff(earlier.min(left)),
            SkipReason::Undriven | SkipReason::FailedMachines(_) => SkipReason::BackOff(left),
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
pub(super) fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..=180 => format!("{} s", seconds.max(1)),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}
