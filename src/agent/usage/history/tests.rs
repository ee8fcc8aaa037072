//! Tests of the averaging, the size limits and the export of the usage history.

use raptor_api::BODY_SIZE_MAX;
use raptor_api::usage::{MachineUsage, OwnTaskUsage};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Returns the time `minutes` after a midnight.
fn at(minutes: u64) -> Timestamp {
    Timestamp::from_millis((20_000 * 24 * 60 + minutes) * 60_000)
}

/// Returns a sample in which the machine and each of `tasks` use `memory_bytes`.
fn sample(memory_bytes: u64, tasks: &[impl AsRef<str>]) -> OwnUsage {
    uniform_sample(Usage { memory_bytes: Some(memory_bytes), ..Usage::default() }, tasks)
}

fn uniform_sample(usage: Usage, tasks: &[impl AsRef<str>]) -> OwnUsage {
    let tasks = tasks.iter().map(|id| OwnTaskUsage { id: id.as_ref().parse().unwrap(), usage });
    OwnUsage { machine: MachineUsage { usage, ..MachineUsage::default() }, tasks: tasks.collect() }
}

fn one_task_per_service(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("shop.s{number:03}.1.1")).collect()
}

#[test]
fn samples_of_an_interval_are_averaged_and_gaps_are_unknown() {
    let mut history = History::new();
    history.record(at(0), &sample(100, &["shop.web.1.1"]));
    history.record(at(0), &sample(300, &["shop.web.1.1"]));
    history.record(at(2), &sample(50, &["shop.web.1.1"]));

    let machine = history.export(at(2), HOUR, None).machine;
    assert_eq!(machine.start, at(0));
    assert_eq!(machine.memory_bytes, [Some(200), None, Some(50)]);
    assert_eq!(machine.cpu_percent, [None, None, None]);

    let last_minute = history.export(at(2), Duration::from_secs(60), None).machine;
    assert_eq!(last_minute.start, at(1));
    assert_eq!(last_minute.memory_bytes, [None, Some(50)]);
}

#[test]
fn history_of_a_service_sums_its_tasks_and_survives_their_replacement() {
    let mut history = History::new();
    history.record(at(0), &sample(100, &["shop.web.1.1", "shop.web.2.1", "blog.db.1.1"]));
    history.record(at(5), &sample(70, &["shop.web.1.2"]));

    let services = history.export(at(5), HOUR, Some(&"shop".into())).services;
    assert_eq!(services.len(), 1);
    assert_eq!(services[0].series.memory_bytes, [Some(200), Some(70)]);

    let all = history.export(at(5), HOUR, None).services;
    assert_eq!(all.iter().map(|history| history.is_running).collect::<Vec<_>>(), [false, true]);
    assert_eq!(history.export(at(70), HOUR, None).services, []);
}

#[test]
fn history_and_its_response_have_a_bounded_size() {
    let large = Some(1 << 40);
    let usage = Usage {
        cpu_percent: Some(12_345.67),
        memory_bytes: large,
        disk_read_bytes_per_s: large,
        disk_written_bytes_per_s: large,
        network_received_bytes_per_s: large,
        network_sent_bytes_per_s: large,
        ..Usage::default()
    };
    let crowded = uniform_sample(usage, &one_task_per_service(100));

    let mut history = History::new();
    for minute in (0..30 * 60).step_by(5) {
        history.record(at(minute), &crowded);
    }

    let rings = history.services.values().chain([&history.machine]);
    let bytes: usize = rings.map(|ring| ring.points.capacity() * size_of::<Point>()).sum();
    assert!(bytes <= 560_000, "{bytes}");

    let exported = history.export(at(30 * 60 - 5), Duration::MAX, None);
    assert!(exported.is_well_formed());
    assert_eq!(exported.machine.memory_bytes.len(), 1440);
    assert_eq!(exported.services[0].series.memory_bytes.len(), 288);
    assert_eq!(exported.omitted_services, 100 - SERVICES_MAX);
    assert!(serde_json::to_vec(&exported).unwrap().len() < BODY_SIZE_MAX / 2);
}

#[test]
fn new_service_replaces_the_service_that_stopped_first() {
    let tasks = one_task_per_service(SERVICES_MAX);
    let mut history = History::new();
    history.record(at(0), &sample(1, &tasks));
    history.record(at(5), &sample(1, &tasks[..SERVICES_MAX - 1]));
    history.record(at(10), &sample(1, &["shop.new.1.1"]));

    let services = history.export(at(10), HOUR, None).services;
    let has = |name: &str| services.iter().any(|history| history.service == name);
    assert!(has("new") && has("s000") && !has("s063"));
}

#[test]
fn jump_of_the_clock_drops_only_the_points_outside_the_new_last_day() {
    let mut history = History::new();
    for minute in 0..10 {
        history.record(at(minute), &sample(minute, &["shop.web.1.1"]));
    }

    history.record(at(2), &sample(99, &["shop.web.1.1"]));
    let machine = history.export(at(2), HOUR, None).machine;
    assert_eq!(machine.memory_bytes, [Some(0), Some(1), Some(99)]);

    let next_year = at(365 * 24 * 60);
    history.record(next_year, &sample(7, &["shop.web.1.1"]));
    assert_eq!(history.export(next_year, Duration::MAX, None).machine.memory_bytes, [Some(7)]);
}

#[test]
fn history_that_no_honest_member_sends_is_malformed() {
    let mut history = History::new();
    assert!(history.export(at(0), HOUR, None).is_well_formed());
    history.record(at(0), &sample(1, &["shop.web.1.1"]));

    let lies: [fn(&mut UsageHistory); 3] = [
        |lie| lie.machine.step_s = 0,
        |lie| lie.services[0].series.memory_bytes.push(None),
        |lie| lie.services.push(lie.services[0].clone()),
    ];
    for falsify in lies {
        let mut exported = history.export(at(0), HOUR, None);
        falsify(&mut exported);
        assert!(!exported.is_well_formed(), "{exported:?}");
    }
}
