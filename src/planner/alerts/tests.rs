//! Tests the tracker and the outbox together, with a simulated journal and clock.

use std::collections::BTreeSet;

use raptor_model::notification::{Notification, NotificationStatus};
use raptor_model::{
    AppName, Event, EventKind, NewEvent, Problem, Reason, Subject, SubjectKind, Timestamp,
};

use super::*;

const STEP: Duration = Duration::from_secs(5);

/// A coordinator with a journal, and a target that accepts every message.
struct Sender {
    now: Timestamp,
    tracker: ProblemTracker,
    journal: Vec<Event>,
    is_target_up: bool,
    is_isolated: bool,
    deploying_apps: BTreeSet<AppName>,
}

impl Sender {
    fn new() -> Self {
        let now = Timestamp::from_millis(1_000_000_000);
        Self {
            now,
            tracker: ProblemTracker::default(),
            journal: Vec::new(),
            is_target_up: true,
            is_isolated: false,
            deploying_apps: BTreeSet::new(),
        }
    }

    /// Observes `problems` for some time, and returns the messages that were sent meanwhile.
    fn observe(&mut self, problems: &[Problem], seconds: u64) -> Vec<Notification> {
        let sender =
            MessageSender { cluster: "lab".parse().unwrap(), member: "a".parse().unwrap() };
        let recipient = Recipient {
            name: "pager".to_owned(),
            url_version: "1".to_owned(),
            added_at: Timestamp::default(),
        };

        let mut sent = Vec::new();
        for _ in 0..seconds / STEP.as_secs() {
            self.now = self.now.after(STEP);
            let observation = ObservedProblems {
                now: self.now,
                problems: problems.to_vec(),
                deploying_apps: self.deploying_apps.clone(),
                isolated_observer: if self.is_isolated {
                    Some(sender.member.clone())
                } else {
                    None
                },
                workers: ["worker".to_owned()].into(),
            };
            let events = self.tracker.update(&observation, &History::new(&self.journal));
            self.record(events);

            let outbox = Outbox {
                sender: &sender,
                observation: &observation,
                tracker: &self.tracker,
                history: &History::new(&self.journal),
                muted_until: None,
            };
            if self.is_target_up
                && let Some(message) = outbox.next_message(&recipient)
            {
                self.record(message.receipts);
                sent.push(message.notification);
            }
        }
        sent
    }

    fn record(&mut self, events: Vec<NewEvent>) {
        for content in events {
            self.journal.push(Event { time: self.now, member: "a".parse().unwrap(), content });
        }
    }

    fn problem_texts(&self) -> Vec<&str> {
        let problems = self.journal.iter().filter(|event| event.content.kind == EventKind::Problem);
        problems.map(|event| event.content.text.as_str()).collect()
    }
}

fn member_problem(reason: Reason, member: &str) -> Problem {
    Problem::new(reason, [Subject::member(member)], format!("{member}: {reason:?}"), "mend it")
}

fn service_problem(reason: Reason) -> Problem {
    Problem::new(
        reason,
        [Subject::service("shop", "db")],
        format!("shop/db: {reason:?}"),
        "mend it",
    )
}

fn titles(messages: &[Notification]) -> Vec<&str> {
    messages.iter().map(|message| message.title.as_str()).collect()
}

#[test]
fn short_problem_is_recorded_but_not_sent_and_a_warning_is_neither() {
    let mut sender = Sender::new();
    let warning = member_problem(Reason::MemberFlapping, "c").into_warning();

    assert_eq!(sender.observe(&[member_problem(Reason::MemberSuspect, "b")], 10), []);
    assert_eq!(sender.observe(&[member_problem(Reason::MemberFailed, "b")], 30), []);
    assert_eq!(sender.observe(&[warning], 300), []);
    assert_eq!(sender.problem_texts(), ["b is unreachable", "resolved: b was unreachable for 40s"]);
}

#[test]
fn problems_that_begin_together_share_both_messages() {
    let mut sender = Sender::new();
    let problems = [member_problem(Reason::DiskFull, "b"), service_problem(Reason::ServiceDown)];

    sender.observe(&problems[..1], 15);
    let [firing] = &sender.observe(&problems, 300)[..] else { panic!() };
    assert_eq!(firing.problems.len(), 2);

    assert_eq!(sender.observe(&problems[1..], 30), []);
    let [resolved] = &sender.observe(&[], 300)[..] else { panic!() };
    assert_eq!(resolved.title, "Resolved: shop/db was down for 5m 30s");
    assert_eq!(resolved.resolved.len(), 2);
}

#[test]
fn problem_that_another_problem_hides_is_not_resolved() {
    let apps_unknown = Problem::new(Reason::AppsUnknown, [], "unknown", "wait");
    for (first, second) in [
        (member_problem(Reason::DiskFull, "b"), member_problem(Reason::MemberFailed, "b")),
        (member_problem(Reason::DiskNearlyFull, "b"), member_problem(Reason::DiskFull, "b")),
        (service_problem(Reason::TooFewReady), service_problem(Reason::ServiceDown)),
        (service_problem(Reason::ServiceDown), apps_unknown),
    ] {
        let mut sender = Sender::new();
        sender.observe(&[first], 100);

        let [message] = &sender.observe(std::slice::from_ref(&second), 600)[..] else {
            panic!("{second}")
        };
        assert_eq!(message.status, NotificationStatus::Firing);
        assert_eq!(message.resolved, []);
    }
}

#[test]
fn slowly_flapping_problem_falls_silent_until_it_is_stable() {
    let mut sender = Sender::new();
    let problem = [service_problem(Reason::ServiceDown)];

    let mut messages = Vec::new();
    for _ in 0..10 {
        messages.extend(sender.observe(&problem, 90));
        messages.extend(sender.observe(&[], 90));
    }
    assert_eq!(messages.len(), 3, "{:?}", titles(&messages));
    assert!(messages[2].text.contains("Flapping: shop/db."), "{}", messages[2].text);
    assert_eq!(sender.problem_texts().len(), 20, "the journal has every outage");

    let [last] = &sender.observe(&[], 100)[..] else { panic!() };
    assert_eq!(last.title, "Resolved: shop/db was down for 1m 30s");
    assert!(!last.text.contains("Flapping"), "{}", last.text);
    assert_eq!(sender.observe(&problem, 70).len(), 1);
}

#[test]
fn flapping_does_not_hide_an_outage_with_another_cause() {
    let mut sender = Sender::new();
    let down = service_problem(Reason::ServiceDown);
    let outage =
        [Problem { consequences: vec![down.clone()], ..member_problem(Reason::MemberFailed, "b") }];
    for _ in 0..2 {
        sender.observe(&outage, 90);
        sender.observe(&[], 90);
    }

    assert_eq!(titles(&sender.observe(&[down], 70)), ["shop/db: ServiceDown"]);
}

#[test]
fn problem_that_ended_while_the_target_was_down_is_reported_afterwards() {
    let mut sender = Sender::new();
    sender.is_target_up = false;
    sender.observe(&[member_problem(Reason::MemberFailed, "b")], 120);
    sender.observe(&[], 100);

    sender.is_target_up = true;
    assert_eq!(titles(&sender.observe(&[], 100)), ["Resolved: b was unreachable for 2m"]);
}

#[test]
fn successor_without_the_receipt_sends_the_same_id() {
    let mut sender = Sender::new();
    let problem = [member_problem(Reason::MemberFailed, "b")];
    let first = sender.observe(&problem, 70).remove(0);

    // The successor has not even received the beginning.
    sender.tracker = ProblemTracker::default();
    sender.journal.clear();
    let [second] = &sender.observe(&problem, 300)[..] else { panic!() };
    assert_eq!(second.id, first.id);
}

#[test]
fn time_in_which_the_sender_was_suspended_does_not_count() {
    let mut sender = Sender::new();
    let problem = [member_problem(Reason::MemberSuspect, "b")];

    sender.observe(&problem, 5);
    sender.now = sender.now.after(Duration::from_hours(1));
    assert_eq!(sender.observe(&problem, 5), []);
    assert_eq!(sender.journal, []);
}

#[test]
fn largest_events_fit_into_the_journal() {
    let members = (0..500).map(|number| Subject::member(format!("{number:063}")));
    let problem = Problem::new(Reason::DiskFull, members, "\u{1f996}".repeat(5_000), "free space");

    let mut sender = Sender::new();
    sender.observe(&[problem], 70);
    sender.observe(&[], 70);
    for Event { content, .. } in &sender.journal {
        let detail = serde_json::to_string(&content.detail).unwrap();
        assert!(
            content.subject.len() + content.text.len() + detail.len()
                <= raptor_model::EVENT_SIZE_MAX
        );
    }
}

#[test]
fn failed_app_is_not_resolved_while_it_is_deployed_again() {
    let mut sender = Sender::new();
    sender
        .observe(&[Problem::new(Reason::NeverReady, [Subject::app("shop")], "never", "fix")], 100);

    sender.deploying_apps.insert("shop".into());
    assert_eq!(sender.observe(&[], 300), []);
    sender.deploying_apps.clear();
    assert_eq!(sender.observe(&[], 60).len(), 1);
}

#[test]
fn consequences_that_outlast_their_cause_are_no_new_alarm() {
    for (cause, consequence, seconds) in [
        (service_problem(Reason::ServiceDown), service_problem(Reason::TaskRestarts), 100),
        (member_problem(Reason::MemberFailed, "b"), member_problem(Reason::CopyBehind, "c"), 30),
    ] {
        let mut sender = Sender::new();
        sender.observe(&[Problem { consequences: vec![consequence.clone()], ..cause }], 300);

        let mut messages = sender.observe(&[consequence], seconds);
        messages.extend(sender.observe(&[], 300));
        let statuses: Vec<_> = messages.iter().map(|message| message.status).collect();
        assert_eq!(statuses, [NotificationStatus::Resolved], "{:?}", titles(&messages));
    }
}

#[test]
fn module_problem_is_sent_once_for_each_member_whatever_its_name() {
    let module_problem = |member, module: u32| {
        let subjects = [Subject::member(member), Subject::new(SubjectKind::Module, module)];
        Problem::new(Reason::ModuleUnhealthy, subjects, member, "mend it")
    };

    let mut sender = Sender::new();
    let mut messages = Vec::new();
    for module in 0..10 {
        messages.extend(sender.observe(&[module_problem("c", module)], 100));
    }
    messages.extend(sender.observe(&[module_problem("c", 9), module_problem("b", 9)], 100));
    assert_eq!(titles(&messages), ["c", "b"]);
}

#[test]
fn short_outage_does_not_delay_the_end_of_the_next_outage() {
    let mut sender = Sender::new();
    let problem = [member_problem(Reason::MemberFailed, "b")];
    sender.observe(&problem, 50);
    sender.observe(&[], 60);

    assert_eq!(sender.observe(&problem, 100).len(), 1);
    assert_eq!(sender.observe(&[], 60).len(), 1);
}

#[test]
fn only_an_announced_problem_is_still_open() {
    let mut sender = Sender::new();
    let [first, second, late] =
        ["b", "c", "d"].map(|member| member_problem(Reason::DiskFull, member));
    sender.observe(&[first, second.clone()], 100);

    let text = sender.observe(&[second, late], 55).remove(0).text;
    assert!(text.contains("Still open:\n- c: DiskFull\n\n"), "{text}");
}

#[test]
fn crash_loop_that_continues_after_an_outage_stays_open() {
    let mut sender = Sender::new();
    let restarts = service_problem(Reason::TaskRestarts);
    let consequences = vec![restarts.clone()];
    sender.observe(&[Problem { consequences, ..service_problem(Reason::ServiceDown) }], 100);

    let [message] = &sender.observe(&[restarts], 600)[..] else { panic!() };
    assert!(message.text.contains("Still open:\n- shop/db: TaskRestarts"), "{}", message.text);
}

#[test]
fn short_outage_in_a_long_deploy_is_not_sent() {
    let mut sender = Sender::new();
    sender.deploying_apps.insert("shop".into());
    sender.observe(&[service_problem(Reason::ServiceDown)], 20);
    sender.observe(&[], 100);

    sender.deploying_apps.clear();
    assert_eq!(sender.observe(&[], 100), []);
    assert_eq!(sender.problem_texts()[1], "resolved: shop/db was down for 20s");
}

#[test]
fn worker_cannot_flood_a_target_with_changing_reasons() {
    let mut sender = Sender::new();
    let mut messages = Vec::new();
    for reason in [Reason::ClockSkewed, Reason::InterfaceMissing, Reason::BansNotSaved] {
        messages.extend(sender.observe(&[member_problem(reason, "worker")], 200));
    }
    assert_eq!(titles(&messages), ["worker: ClockSkewed"]);
}

#[test]
fn worker_cannot_flood_a_target_with_forks() {
    let messages_for_three_forks = |member: &str| {
        let mut sender = Sender::new();
        let mut forks = Vec::new();
        let mut messages = Vec::new();
        for name in ["fork-1", "fork-2", "fork-3"] {
            let subjects = [Subject::member(member), Subject::new(SubjectKind::Snapshot, name)];
            forks.push(Problem::new(Reason::ForkKept, subjects, name, "restore it"));
            messages.extend(sender.observe(&forks, 200));
        }
        messages.len()
    };

    assert_eq!(messages_for_three_forks("worker"), 1);
    assert_eq!(messages_for_three_forks("b"), 3);
}

#[test]
fn duration_is_an_upper_bound_if_the_coordinator_did_not_see_the_end() {
    let mut sender = Sender::new();
    sender.observe(&[service_problem(Reason::ServiceDown)], 90);
    sender.observe(&[], 30);

    sender.tracker = ProblemTracker::default();
    assert_eq!(titles(&sender.observe(&[], 100)), ["Resolved: shop/db was down for up to 2m"]);
}

#[test]
fn duration_is_an_upper_bound_if_another_problem_hid_the_end() {
    let mut sender = Sender::new();
    sender.observe(&[member_problem(Reason::DiskFull, "b")], 90);
    sender.observe(&[member_problem(Reason::MemberFailed, "b")], 90);
    sender.observe(&[], 100);

    let texts = sender.problem_texts();
    assert!(
        texts.contains(&"resolved: the problem \"b: DiskFull\" is over (lasted up to 3m)"),
        "{texts:?}"
    );
    assert!(texts.contains(&"resolved: b was unreachable for 1m 30s"), "{texts:?}");
}

#[test]
fn wrong_clock_is_not_resolved_while_there_is_no_other_clock_to_compare() {
    let mut sender = Sender::new();
    sender.observe(&[member_problem(Reason::ClockSkewed, "a")], 90);

    sender.is_isolated = true;
    assert_eq!(sender.observe(&[], 300), []);
}

#[test]
fn failed_job_is_not_resolved_by_a_failed_deploy_or_a_run_without_a_known_outcome() {
    for later in [
        service_problem(Reason::RolledBack).into_warning(),
        service_problem(Reason::JobOutcomeUnknown),
    ] {
        let mut sender = Sender::new();
        sender.observe(&[service_problem(Reason::JobFailed)], 100);

        let messages = sender.observe(&[later], 300);
        assert!(messages.iter().all(|message| message.resolved.is_empty()), "{messages:?}");
    }
}
