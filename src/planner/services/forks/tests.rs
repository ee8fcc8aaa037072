//! Tests of finding the writes that a move or a recovery has left behind.

use raptor_model::AppIntent;
use raptor_model::identity::testing::key;
use raptor_model::snapshot::SnapshotVolume;
use raptor_model::volume_history::ForkCheck;

use super::*;

const VOLUME: &str = "shop_db";

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

fn at(minute: u64) -> Timestamp {
    Timestamp::from_millis(minute * 60_000)
}

/// Returns a snapshot that member 1 took as the first owner.
fn snapshot(minute: u64) -> Snapshot {
    let volume = SnapshotVolume { content: minute.to_string(), ..SnapshotVolume::default() };
    Snapshot {
        id: minute.to_string(),
        taken_at: at(minute),
        volumes: [(VOLUME.to_owned(), volume)].into(),
        ..Snapshot::default()
    }
}

fn first_generation() -> String {
    Generation::id_of(0, node(1))
}

fn recovery_from(minute: u64) -> DataOrigin {
    DataOrigin::Snapshot {
        parent: first_generation(),
        content: minute.to_string(),
        taken_at: at(minute),
        current_at: at(minute),
    }
}

fn move_at(minute: u64) -> DataOrigin {
    DataOrigin::Move { parent: first_generation(), content: minute.to_string() }
}

/// A removed app whose volume started on member 1, and a repository with three snapshots of that
/// volume.
struct Scenario {
    record: AppRecord,
    snapshots: Vec<Snapshot>,
    forked: ForkedUntil,
}

impl Scenario {
    fn new() -> Self {
        let snapshots = [1, 5, 9].map(snapshot).into();
        Self { record: AppRecord::default(), snapshots, forked: ForkedUntil::new() }
            .with_generation(1, DataOrigin::Unrelated)
    }

    fn history(&mut self) -> &mut VolumeHistory {
        self.record.data.histories.entry(VOLUME.into()).or_default()
    }

    fn with_generation(mut self, owner: u64, origin: DataOrigin) -> Self {
        let generation = Generation {
            epoch: self.history().generations.len() as u64,
            owner: node(owner),
            previous_owner: None,
            origin,
            app_removed_at: None,
            stored_in: None,
        };
        self.history().generations.insert(generation.id(), generation);
        self
    }

    fn first_owner_checks(mut self, had_files: bool) -> Self {
        let compared_with = self.history().current().unwrap().id();
        self.history().checks.insert(
            first_generation(),
            ForkCheck { compared_with, had_files, is_partial: false, fork_holder: None },
        );
        self
    }

    fn members_with_leftovers(&self) -> Vec<u64> {
        let app = "shop".into();
        let found = leftovers(&app, &self.record);
        let has_leftover =
            |number: &u64| found.iter().any(|leftover| leftover.generation.owner == node(*number));
        (1..=4).filter(has_leftover).collect()
    }

    /// Reviews the repository, and returns the ids of its forks followed by the pending volumes.
    fn review(&mut self, reachable: &[u64]) -> Vec<String> {
        let review = ForkSearch {
            repository: &RepositoryId { app: "shop".into(), owner: node(1) },
            owner_name: "a",
            record: &self.record,
            reachable: &reachable.iter().copied().map(node).collect(),
        };
        let pending = review.mark_forks(&mut self.snapshots, &mut self.forked);
        let forks = self.snapshots.iter().filter(|snapshot| snapshot.kind == SnapshotKind::Fork);
        forks.map(|fork| fork.id.clone()).chain(pending).collect()
    }
}

#[test]
fn complete_handover_leaves_no_writes_behind() {
    for origin in [move_at(10), DataOrigin::SameVolume { parent: first_generation() }] {
        let mut scenario = Scenario::new().with_generation(2, origin);
        assert!(scenario.members_with_leftovers().is_empty());
        assert!(scenario.review(&[]).is_empty());
    }
}

#[test]
fn recovery_behind_a_move_does_not_take_the_moved_data_as_known() {
    let mut scenario =
        Scenario::new().with_generation(3, move_at(9)).with_generation(2, recovery_from(1));
    assert_eq!(scenario.members_with_leftovers(), [1, 3]);
    assert_eq!(scenario.history().earlier_content_hashes().collect::<Vec<_>>(), ["1"]);

    // The first owner has deleted its files after the move, so everything depends on member 3.
    let mut scenario = scenario.first_owner_checks(false);
    assert_eq!(scenario.review(&[1, 3]), [VOLUME]);
    assert_eq!(scenario.review(&[1]), ["9"]);
}

#[test]
fn snapshot_that_is_newer_than_the_recovered_one_becomes_a_fork_once() {
    assert!(Scenario::new().with_generation(2, recovery_from(9)).review(&[]).is_empty());

    let mut scenario = Scenario::new().with_generation(2, recovery_from(1));
    assert_eq!(scenario.review(&[]), ["9"]);
    assert!(scenario.snapshots.pop().unwrap().name.starts_with("fork-a-"));
    assert!(scenario.review(&[]).is_empty());
}

#[test]
fn newer_snapshot_is_no_second_fork_if_the_former_owner_still_had_its_files() {
    let recovered = || Scenario::new().with_generation(2, recovery_from(1));
    assert_eq!(recovered().review(&[1]), [VOLUME]);
    assert!(recovered().first_owner_checks(true).review(&[1]).is_empty());
    assert_eq!(recovered().first_owner_checks(false).review(&[1]), ["9"]);
}

#[test]
fn empty_start_and_recovery_in_place_keep_the_newest_snapshot_as_a_fork() {
    assert_eq!(Scenario::new().with_generation(2, DataOrigin::Unrelated).review(&[2]), ["9"]);
    assert_eq!(Scenario::new().with_generation(1, recovery_from(5)).review(&[1]), ["9"]);
}

#[test]
fn check_expires_when_a_later_recovery_goes_further_back() {
    let scenario = Scenario::new().with_generation(2, recovery_from(9)).first_owner_checks(true);
    assert!(scenario.members_with_leftovers().is_empty());
    assert_eq!(scenario.with_generation(3, recovery_from(1)).members_with_leftovers(), [1, 2]);
}

#[test]
fn gap_is_reported_until_the_former_owner_has_checked_its_files() {
    let problems = |scenario: &Scenario, is_reachable| {
        let member = |_| Some(FormerOwner { name: "a".parse().unwrap(), is_reachable });
        leftover_problems(&[("shop".into(), scenario.record.clone().into())].into(), member, at(20))
    };
    let scenario = Scenario::new().with_generation(2, recovery_from(5));

    let away = problems(&scenario, false).remove(0);
    assert!(away.message.ends_with("from 00:05:00 UTC. Later writes are only on a"), "{away}");
    let back = problems(&scenario, true).remove(0);
    assert!(
        !back.is_warning() && back.remedy.to_string().contains("volume rm shop_db --node a"),
        "{back}"
    );

    assert_eq!(
        leftover_problems(
            &[("shop".into(), scenario.record.clone().into())].into(),
            |_| None,
            at(20)
        ),
        []
    );
    assert_eq!(problems(&scenario.first_owner_checks(true), false), []);
}

#[test]
fn old_volume_is_reported_if_its_fork_was_removed_with_the_holder() {
    let problems = |scenario: &Scenario, removed: u64| {
        let name_of =
            |member: NodeId| if member == node(removed) { None } else { "a".parse().ok() };
        lost_fork_problems(&[("shop".into(), scenario.record.clone().into())].into(), name_of)
    };
    let mut scenario =
        Scenario::new().with_generation(2, recovery_from(5)).first_owner_checks(true);
    scenario.history().checks.get_mut(&first_generation()).unwrap().fork_holder = Some(node(3));
    assert_eq!(problems(&scenario, 3), [], "the fork was forgotten");

    scenario.record.ownership.snapshot_holders.insert(node(3));
    assert!(problems(&scenario, 3)[0].remedy.to_string().contains("volume rm shop_db --node a"));
    assert_eq!(problems(&scenario, 4), []);
}

#[test]
fn deleting_the_current_volume_makes_no_fork_and_hides_no_leftover() {
    let ended = DataOrigin::Ended { parent: Generation::id_of(1, node(2)) };
    let mut scenario =
        Scenario::new().with_generation(2, recovery_from(9)).with_generation(2, ended);
    assert_eq!(scenario.members_with_leftovers(), [1]);
    assert!(scenario.review(&[]).is_empty());
}

#[test]
fn snapshot_stays_a_copy_while_another_of_its_volumes_awaits_recovery() {
    let mut scenario = Scenario::new().with_generation(2, DataOrigin::Unrelated);
    scenario.record.data.histories.insert("uploads".into(), Scenario::new().history().clone());
    for snapshot in &mut scenario.snapshots {
        snapshot.volumes.insert("uploads".to_owned(), SnapshotVolume::default());
    }
    assert_eq!(scenario.review(&[2]), [VOLUME]);
}

#[test]
fn obsolete_path_of_a_project_directory_does_not_hide_the_other_paths() {
    let mut scenario = Scenario::new().with_generation(2, recovery_from(1));
    let histories =
        [("./data", scenario.history().clone()), ("./old", Scenario::new().history().clone())];
    scenario.record.data.histories = histories.map(|(key, history)| (key.into(), history)).into();
    assert_eq!(scenario.members_with_leftovers(), [1]);
}

#[test]
fn path_that_was_added_during_a_recovery_does_not_hide_the_old_files() {
    let mounts = ["./old", "./new"].map(|path| {
        let source = serde_json::json!({"type": "project", "path": path, "is_written": true});
        serde_json::json!({"target": path, "source": source})
    });
    let spec = serde_json::json!({"name": "shop", "services": {"db": {"mounts": mounts}}});
    let record = AppRecord {
        intent: AppIntent {
            desired: "a".into(),
            revisions: [("a".into(), spec.to_string().into())].into(),
            ..AppIntent::default()
        },
        ..AppRecord::default()
    };

    let mut scenario = Scenario::new().with_generation(2, recovery_from(5));
    let mut data = record.data.clone();
    data.histories.insert("./old".into(), scenario.history().clone());
    data.histories.insert("./new".into(), Scenario::new().history().clone());
    scenario.record = record.with_volume_histories(data);

    assert_eq!(scenario.members_with_leftovers(), [1]);
}
