//! Leads one member through the states of trust.

use ReportTrust::{Ahead, Awaited, Behind, Current, Late, Silent, Suspected, Unconfirmed};

use super::*;

fn at(seconds: u64) -> Moment {
    Moment::at(Duration::from_secs(seconds))
}

fn stamp(hash: u64) -> SchedulingStamp {
    SchedulingStamp { hash, newest_write: 0 }
}

/// A coordinator that was elected at second 0 with the stamp 0, and one of its members.
struct Scene {
    stamps: StampHistory,
    foreign_write_at: Moment,
    paused_for: u64,
    slowdown: u32,
    member: MemberState,
    tracker: Option<ReportTracker>,
}

impl Scene {
    fn new(role: Role) -> Self {
        let mut stamps = StampHistory::default();
        stamps.push(stamp(0));
        let member = MemberState { role, ..MemberState::default() };
        Self { stamps, foreign_write_at: at(0), paused_for: 0, slowdown: 1, member, tracker: None }
    }

    fn with<T>(
        &mut self,
        second: u64,
        act: impl FnOnce(&mut ReportTracker, &CoordinatorState<'_>) -> T,
    ) -> T {
        let coordinator = CoordinatorState {
            now: at(second),
            running_time: Duration::from_secs(second - self.paused_for),
            elected_at: at(0),
            stamps: &self.stamps,
            foreign_write_at: self.foreign_write_at,
            report_timeout: FIRST_REPORT_TIMEOUT * self.slowdown,
        };
        act(self.tracker.get_or_insert_with(|| ReportTracker::new(&coordinator)), &coordinator)
    }

    fn trust(&mut self, second: u64) -> ReportTrust {
        let member = self.member;
        self.with(second, |tracker, coordinator| tracker.advance(coordinator, member))
    }

    fn report(&mut self, second: u64, hash: u64) {
        self.with(second, |tracker, _| tracker.note_report(at(second), stamp(hash), at(second)));
    }

    fn pause_until(&mut self, second: u64, length: u64) {
        self.paused_for += length;
        self.with(second, ReportTracker::note_pause);
    }

    fn tracker(&mut self) -> &mut ReportTracker {
        self.tracker.as_mut().unwrap()
    }
}

#[test]
fn member_that_never_reports_is_awaited_then_late_then_silent() {
    let mut scene = Scene::new(Role::Full);
    assert_eq!([0, 4, 5, 59, 60].map(|at| scene.trust(at)), [Awaited, Awaited, Late, Late, Silent]);
    assert_eq!(scene.tracker().fault(at(60)), Some(ReportFault::Missing));

    scene.report(61, 0);
    assert_eq!((scene.trust(61), scene.tracker().fault(at(61))), (Current, None));
}

#[test]
fn overload_lengthens_a_wait_but_does_not_restart_it() {
    let mut waiting = Scene::new(Role::Full);
    let mut expired = Scene::new(Role::Full);
    for scene in [&mut waiting, &mut expired] {
        scene.trust(0);
        scene.slowdown = 4;
    }
    assert_eq!([4, 19, 20].map(|at| waiting.trust(at)), [Awaited, Awaited, Late]);
    assert_eq!(expired.trust(6), Late);
}

#[test]
fn only_a_new_coordinator_waits_for_a_worker_and_only_for_one_with_slots() {
    assert_eq!(Scene::new(Role::Worker).trust(0), Late);
    for (arrival, expected) in [(0, Awaited), (5, Late)] {
        let mut scene = Scene::new(Role::Worker);
        scene.member.has_slots = true;
        assert_eq!(scene.trust(arrival), expected);
    }
}

#[test]
fn restart_prolongs_the_wait_for_a_full_member_but_not_for_a_worker() {
    for (role, expected) in [(Role::Full, Awaited), (Role::Worker, Silent)] {
        let mut scene = Scene::new(role);
        scene.member.is_restarting = true;
        scene.trust(0);
        assert_eq!(scene.trust(100), expected);
    }
}

#[test]
fn report_from_before_a_pause_is_awaited_anew_and_a_second_pause_does_not_end_the_wait() {
    let mut scene = Scene::new(Role::Full);
    scene.report(0, 0);
    scene.member.is_suspect = true;
    scene.pause_until(100, 100);
    assert_eq!(scene.trust(100), Awaited);

    scene.pause_until(201, 100);
    assert_eq!([204, 205].map(|at| scene.trust(at)), [Awaited, Current]);
}

#[test]
fn unknown_stamp_holds_up_plans_for_a_while_and_is_covered_only_by_a_pull() {
    let mut scene = Scene::new(Role::Full);
    scene.report(0, 7);
    assert_eq!((scene.trust(0), scene.tracker().stamp_to_pull(at(0))), (Ahead, None));
    assert_eq!(scene.tracker().stamp_to_pull(at(1)), Some(stamp(7)));
    assert_eq!(scene.tracker().fault(at(5)), Some(ReportFault::StaysAhead));
    assert_eq!([29, 30].map(|at| scene.trust(at)), [Ahead, Behind]);
    assert!(scene.tracker().may_be_ahead(at(30)));

    scene.tracker().note_pulled(stamp(7));
    scene.trust(31);
    assert!(!scene.tracker().may_be_ahead(at(31)));
}

#[test]
fn stamp_of_a_worker_delays_nothing() {
    let mut scene = Scene::new(Role::Worker);
    scene.report(0, 7);
    assert_eq!(scene.trust(0), Current);

    scene.member.has_late_order = true;
    assert_eq!(scene.trust(1), Behind);
}

#[test]
fn write_of_another_member_needs_a_later_report_or_its_stamp() {
    let mut scene = Scene::new(Role::Full);
    scene.report(0, 0);
    scene.stamps.push(stamp(1));
    scene.foreign_write_at = at(1);
    assert_eq!(scene.trust(1), Unconfirmed);

    scene.report(2, 0);
    assert_eq!(scene.trust(2), Behind);
    scene.report(3, 1);
    assert_eq!(scene.trust(3), Current);
}

#[test]
fn least_trusted_report_limits_the_round() {
    let mut scene = Scene::new(Role::Full);
    scene.member.is_suspect = true;
    assert_eq!(scene.trust(0), Suspected);

    let planned = [Late, Silent, Unconfirmed, Behind, Current];
    assert_eq!(RoundScope::permitted_by(planned), RoundScope::Everything);
    assert_eq!(RoundScope::permitted_by([Current, Suspected]), RoundScope::Spares);
    for blocking in [Awaited, Ahead] {
        assert_eq!(RoundScope::permitted_by([Suspected, blocking]), RoundScope::Nothing);
    }
}
