//! Tests of which data the removal of members moves or loses.

use raptor_model::{AppIntent, DataOwnership};
use std::sync::Arc;

use raptor_model::identity::testing::key;
use raptor_model::lease::Grantors;
use raptor_model::snapshot::{RepositoryId, SnapshotKind, SnapshotVolume};
use raptor_model::volume_history::{DataOrigin, ForkCheck, Generation};
use raptor_model::{RequestId, Role, Timestamp};
use serde_json::{Value, json};

use raptor_model::Status;

use super::*;

const OWNER: u64 = 1;
const STANDBY: u64 = 2;
const THIRD: u64 = 3;
const HOUR_MS: u64 = 3_600_000;
const VOLUME: &str = "shop_db";

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

fn name(number: u64) -> Name {
    format!("m{number}").parse().unwrap()
}

fn snapshot(time: u64) -> Snapshot {
    let volume =
        SnapshotVolume { content: time.to_string(), epoch: 1, ..SnapshotVolume::default() };
    Snapshot {
        current_at: Timestamp::from_millis(time),
        volumes: [(VOLUME.to_owned(), volume)].into(),
        ..Snapshot::default()
    }
}

/// Returns the removal of `leaving` from three reachable members, which have one volume and a copy
/// on its standby.
fn removing(leaving: &[u64]) -> Departure {
    let mount = json!({"target": "/db", "source": {"type": "volume", "name": "db"}});
    let spec =
        json!({"name": "shop", "services": {"db": {"mounts": [mount]}}, "volumes": {"db": {}}});
    let record = AppRecord {
        intent: AppIntent {
            desired: "a".into(),
            revisions: [("a".into(), spec.to_string().into())].into(),
            ..AppIntent::default()
        },
        ownership: DataOwnership {
            standbys: [(node(OWNER), [node(STANDBY)].into())].into(),
            ..DataOwnership::default()
        },
        owners: [(VOLUME.into(), node(OWNER))].into(),
        ..AppRecord::default()
    };
    let departure = Departure {
        leaving: leaving.iter().map(|number| (node(*number), name(*number))).collect(),
        apps: [("shop".into(), record.into())].into(),
        reachable: [OWNER, STANDBY, THIRD].map(node).into(),
        // The scheduled snapshots are too old to count as history, unless a test says otherwise.
        now: Timestamp::from_millis(30 * 24 * HOUR_MS),
        ..Departure::default()
    };
    departure.with_snapshot(STANDBY, snapshot(5)).with_volume(OWNER, VOLUME, "first")
}

impl Departure {
    fn shop(&mut self) -> &mut AppRecord {
        Arc::make_mut(self.apps.get_mut("shop").unwrap())
    }

    fn with_snapshot(mut self, holder: u64, snapshot: Snapshot) -> Self {
        let id = RepositoryId { app: "shop".into(), owner: node(OWNER) };
        self.repositories.push(RepositoryReport {
            id,
            holder: node(holder),
            snapshots: vec![snapshot],
            notice: None,
        });
        self
    }

    fn with_unreachable(mut self, number: u64) -> Self {
        self.reachable.remove(&node(number));
        self.volumes.remove(&node(number));
        self.repositories.retain(|repository| repository.holder != node(number));
        self
    }

    fn with_move_to(mut self, target: u64) -> Self {
        let planned = DataMove {
            app: "shop".into(),
            attempt: "a".into(),
            source: node(OWNER),
            source_name: name(OWNER),
            target: node(target),
            target_name: name(target),
            services: ["db".into()].into(),
            keys: [VOLUME.into()].into(),
            volumes: [VOLUME.to_owned()].into(),
            originals: BTreeSet::new(),
        };
        self.drains
            .insert(node(OWNER), Ok(MovePlan { moves: vec![planned], ..MovePlan::default() }));
        self
    }

    /// Gives the first owner a machine record with one more field.
    fn with_machine(mut self, field: &str, value: &Value) -> Self {
        let machine = json!({
            "name": "m1", "compute_type": "local", "server_type": "", "node": node(OWNER),
            "created_at": Timestamp::default(), field: value,
        });
        self.machines
            .insert(RequestId::from_bytes([1; 10]), serde_json::from_value(machine).unwrap());
        self
    }

    fn with_volume(mut self, number: u64, name: &str, engine: &str) -> Self {
        let volume = FoundVolume {
            name: name.to_owned(),
            engine: Some(engine.to_owned()),
            ..FoundVolume::default()
        };
        self.volumes.entry(node(number)).or_default().found.push(volume);
        self
    }

    fn with_standby_as_owner(mut self, is_move: bool) -> Self {
        let first = Generation {
            epoch: 0,
            owner: node(OWNER),
            previous_owner: None,
            origin: DataOrigin::Unrelated,
            app_removed_at: None,
            stored_in: None,
        };
        let mut second = Generation { epoch: 1, owner: node(STANDBY), ..first.clone() };
        if is_move {
            second.origin = DataOrigin::Move { parent: first.id(), content: String::new() };
        }

        let history = self.shop().data.histories.entry(VOLUME.into()).or_default();
        history.generations =
            [first, second].map(|generation| (generation.id(), generation)).into();
        self.shop().owners.insert(VOLUME.into(), node(STANDBY));
        self.with_volume(STANDBY, VOLUME, "second")
    }

    fn listing(&mut self, number: u64) -> &mut VolumeListing {
        self.volumes.entry(node(number)).or_default()
    }

    fn reasons(&self) -> Vec<LossReason> {
        self.plan().losses.into_iter().map(|loss| loss.reason).collect()
    }
}

#[test]
fn store_is_redundant_only_if_its_data_survives_elsewhere() {
    let is_redundant =
        |departure: Departure| departure.plan().redundant_repositories.contains_key(&node(STANDBY));
    assert!(is_redundant(removing(&[STANDBY])));
    assert!(!is_redundant(removing(&[THIRD])));

    let without_owner = removing(&[STANDBY]).with_unreachable(OWNER);
    assert!(!is_redundant(without_owner.clone().with_snapshot(THIRD, snapshot(4))));
    assert!(is_redundant(without_owner.with_snapshot(THIRD, snapshot(5))));

    let all = removing(&[OWNER, STANDBY, THIRD]).with_snapshot(THIRD, snapshot(5));
    assert!(!is_redundant(all.clone()));
    assert!(is_redundant(all.with_machine("compute_type", &json!(ADOPTED_COMPUTE_TYPE))));

    let mut with_fork = removing(&[STANDBY]);
    with_fork.repositories[0].snapshots[0].kind = SnapshotKind::Fork;
    assert!(!is_redundant(with_fork));

    let mut unreadable = removing(&[STANDBY]);
    unreadable.repositories[0].snapshots.clear();
    unreadable.repositories[0].notice = Some("cannot read the catalog".to_owned());
    assert!(!is_redundant(unreadable));
}

#[test]
fn reachable_owner_moves_its_data_only_to_a_member_that_stays() {
    assert!(removing(&[STANDBY, THIRD]).plan().is_complete());

    let plan = removing(&[OWNER, STANDBY]).with_move_to(THIRD).plan();
    assert!(plan.losses.is_empty() && !plan.is_complete());

    let plan = removing(&[OWNER, STANDBY]).with_move_to(STANDBY).plan();
    assert!(plan.moves.is_empty() && plan.orphans.is_empty());
    assert_eq!(plan.losses[0].data, VOLUME);
}

#[test]
fn volume_in_an_engine_that_does_not_respond_cannot_be_moved() {
    let mut departure = removing(&[OWNER]).with_move_to(THIRD);
    *departure.listing(OWNER) = VolumeListing::default();

    assert_eq!(departure.reasons(), [LossReason::Unlisted]);
}

#[test]
fn copy_does_not_make_an_unreachable_owner_dispensable() {
    let departure = removing(&[OWNER]).with_unreachable(OWNER);

    assert_eq!(departure.reasons(), [LossReason::Unreachable]);
    assert!(departure.plan().orphans[0].to_string().contains("`raptor volume recover shop_db`"));
}

#[test]
fn data_that_cannot_move_is_named_with_the_cause() {
    let why = "m1 is a worker".to_owned();
    let refused =
        MovePlan { staying: [("shop/db".to_owned(), why.clone())].into(), ..MovePlan::default() };
    for drain in [Ok(refused), Err(why.clone())] {
        let departure = Departure { drains: [(node(OWNER), drain)].into(), ..removing(&[OWNER]) };
        assert_eq!(departure.reasons(), [LossReason::Unmovable { why: why.clone() }]);
    }

    let mut departure =
        removing(&[OWNER]).with_move_to(THIRD).with_machine(MODULE_DATA_KEY, &json!("swarm"));
    departure.shop().owners.insert("/srv".into(), node(OWNER));
    departure.shop().owners.insert("shop_dropped".into(), node(OWNER));
    departure.shop().ownership.global_volumes.insert("shop_logs".into(), [node(OWNER)].into());
    let lost: Vec<String> = departure.plan().losses.into_iter().map(|loss| loss.data).collect();
    assert_eq!(lost, ["/srv", "shop_dropped", "shop_logs", "volumes"]);
}

#[test]
fn newest_copy_of_an_unavailable_volume_is_a_loss() {
    let dead_owner = || removing(&[STANDBY]).with_unreachable(OWNER);
    let mut deleted = removing(&[STANDBY]);
    deleted.listing(OWNER).found.clear();
    let mut removed_app = dead_owner();
    removed_app.shop().intent.desired = "".into();
    removed_app.shop().intent.revisions.clear();
    assert_eq!(removed_app.reasons(), [LossReason::LastCopyOfUnusedVolume]);

    for departure in [
        dead_owner(),
        dead_owner().with_unreachable(STANDBY),
        dead_owner().with_snapshot(THIRD, snapshot(4)),
        dead_owner().with_snapshot(THIRD, Snapshot { is_damaged: true, ..snapshot(5) }),
        deleted,
    ] {
        assert_eq!(departure.reasons(), [LossReason::LastCopy]);
    }
    assert_eq!(dead_owner().with_snapshot(THIRD, snapshot(5)).reasons(), []);
}

#[test]
fn copy_of_an_unused_volume_stays_unless_its_owner_shows_the_data() {
    let faults: [fn(&mut Departure); 3] = [
        |departure| departure.listing(OWNER).found.clear(),
        |departure| departure.listing(OWNER).found[0].lacks_data = true,
        |departure| departure.volumes.retain(|member, _| *member != node(OWNER)),
    ];

    // The app is removed, or its new revision lacks the volume.
    for desired in ["", "b"] {
        let mut intact = removing(&[STANDBY]).with_volume(THIRD, VOLUME, "third");
        intact.listing(OWNER).is_complete = true;
        intact.shop().intent.desired = desired.into();
        intact.shop().intent.revisions =
            [("b".into(), json!({"name": "shop", "services": {}}).to_string().into())].into();
        intact.holders = removing_history(&[THIRD]).holders;
        assert_eq!(intact.owners_to_ask(), [node(OWNER)].into());
        assert_eq!(intact.reasons(), []);
        assert!(intact.plan().awaits_history_copy(), "the last snapshot does not expire");

        for fault in faults {
            let mut departure = Departure { holders: Vec::new(), ..intact.clone() };
            fault(&mut departure);
            assert!(departure.plan().redundant_repositories.is_empty());
            assert_eq!(departure.reasons(), [LossReason::LastCopyOfUnusedVolume]);
            assert_eq!(
                departure.with_unreachable(STANDBY).reasons(),
                [LossReason::LastCopyOfUnusedVolume]
            );
        }
    }
}

#[test]
fn forks_and_named_snapshots_must_exist_on_a_member_that_stays() {
    for kind in [SnapshotKind::Fork, SnapshotKind::Manual, SnapshotKind::BeforeRestore] {
        let named = Snapshot { kind, name: "monday".to_owned(), ..snapshot(3) };
        let departure = removing(&[STANDBY]).with_snapshot(STANDBY, named.clone());
        assert_eq!(
            departure.reasons(),
            [LossReason::OnlySnapshot { snapshot: named.name.clone() }]
        );
        assert_eq!(departure.with_snapshot(THIRD, named).reasons(), []);
    }

    let mut departure = removing(&[STANDBY]).with_unreachable(STANDBY);
    assert_eq!(departure.reasons(), []);
    departure.shop().ownership.snapshot_holders.insert(node(STANDBY));
    assert_eq!(departure.reasons(), [LossReason::Unreachable]);
}

#[test]
fn former_owner_stays_until_its_writes_are_saved() {
    let left = json!({VOLUME: "shop"});
    let recovered = || removing(&[OWNER]).with_standby_as_owner(false);
    let recorded = || recovered().with_machine("left_data", &left);
    assert_eq!(recovered().with_unreachable(OWNER).reasons(), [LossReason::FormerOwner]);
    assert_eq!(recorded().with_unreachable(OWNER).reasons(), [LossReason::FormerOwner]);
    assert_eq!(recorded().reasons(), [LossReason::FormerOwner]);

    let mut forked = recorded();
    let check = ForkCheck {
        compared_with: Generation::id_of(1, node(STANDBY)),
        had_files: true,
        is_partial: false,
        fork_holder: Some(node(THIRD)),
    };
    let history = forked.shop().data.histories.get_mut(VOLUME).unwrap();
    history.checks.insert(Generation::id_of(0, node(OWNER)), check);
    assert_eq!(forked.reasons(), []);
    assert_eq!(forked.with_unreachable(THIRD).reasons(), [LossReason::FormerOwner]);

    // A move keeps the old files of a volume with `copies: 0`.
    let moved = removing(&[OWNER]).with_standby_as_owner(true);
    assert_eq!(moved.reasons(), []);
    assert_eq!(moved.with_unreachable(STANDBY).reasons(), [LossReason::LastFiles]);
}

#[test]
fn old_volume_with_the_current_data_of_another_app_counts_only_for_that_app() {
    let mut departure = removing(&[OWNER]).with_standby_as_owner(false).with_unreachable(OWNER);
    let mut data = departure.shop().data.clone();
    let history = data.histories.get_mut(VOLUME).unwrap();
    let moved_back = Generation {
        epoch: 2,
        owner: node(OWNER),
        previous_owner: Some(node(STANDBY)),
        ..history.current().unwrap().clone()
    };
    history.generations.insert(moved_back.id(), moved_back);
    departure.apps.insert("blog".into(), AppRecord::default().with_volume_histories(data).into());

    assert_eq!(departure.reasons(), [LossReason::Unreachable]);
}

#[test]
fn volume_without_an_app_is_a_loss_unless_its_engine_stays() {
    let mut removed_app = removing(&[OWNER]).with_machine("left_data", &json!({VOLUME: "shop"}));
    removed_app.apps.clear();
    assert_eq!(removed_app.reasons(), [LossReason::Unused]);

    let unpacked = || removing(&[THIRD]).with_volume(THIRD, "old_db", "a");
    assert_eq!(unpacked().with_volume(OWNER, "old_db", "b").reasons(), [LossReason::Unused]);
    assert_eq!(unpacked().with_volume(OWNER, "old_db", "a").reasons(), []);
}

#[test]
fn machine_with_a_lifetime_takes_no_data_from_a_permanent_machine() {
    let departure = removing(&[]).with_machine("expires_at", &json!(Timestamp::default()));

    assert!(!departure.outlasts(node(OWNER), node(THIRD)));
    assert!(departure.outlasts(node(THIRD), node(OWNER)));
}

#[test]
fn failed_listing_proves_nothing() {
    for (member, reason) in [(STANDBY, LossReason::Unlisted), (OWNER, LossReason::LastCopy)] {
        let mut departure = removing(&[STANDBY]);
        *departure.listing(member) =
            VolumeListing { may_hide_unused: true, ..VolumeListing::default() };
        assert_eq!(departure.reasons(), [reason]);
    }
}

#[test]
fn files_of_a_former_owner_that_were_never_copied_are_a_loss() {
    let first = Generation::id_of(0, node(OWNER));
    let mut forked = removing(&[OWNER]).with_standby_as_owner(false);
    let mut ended = forked.clone();

    let history = ended.shop().data.histories.get_mut(VOLUME).unwrap();
    history.generations.get_mut(&first).unwrap().origin =
        DataOrigin::Ended { parent: String::new() };
    assert_eq!(ended.reasons(), [LossReason::Unused]);

    let check = ForkCheck {
        compared_with: Generation::id_of(1, node(STANDBY)),
        had_files: true,
        is_partial: true,
        fork_holder: None,
    };
    forked.shop().data.histories.get_mut(VOLUME).unwrap().checks.insert(first, check);
    assert_eq!(forked.reasons(), [LossReason::FormerOwner]);
}

#[test]
fn member_inside_a_worker_stops_the_removal_of_that_worker() {
    let mut departure = removing(&[THIRD]).with_machine("driver_scope", &json!("inner"));
    departure.worker_engines.insert(node(THIRD), "other".to_owned());
    assert!(departure.plan().is_complete());

    departure.worker_engines.insert(node(THIRD), "inner".to_owned());
    assert_eq!(departure.plan().data_at_risk(), ["the member m1 on m3"]);
}

#[test]
fn earlier_snapshot_of_the_same_name_is_no_copy() {
    let named = |time, request| Snapshot {
        kind: SnapshotKind::Manual,
        name: "monday".to_owned(),
        requested_at: Some(Timestamp::from_millis(request)),
        ..snapshot(time)
    };
    let departure = removing(&[STANDBY]).with_snapshot(STANDBY, named(3, 3));

    assert!(departure.clone().with_snapshot(THIRD, named(4, 3)).plan().is_complete());
    assert!(!departure.with_snapshot(THIRD, named(1, 1)).plan().is_complete());
}

/// Returns the members with unknown data, if the cluster consists of the usual three members and
/// `reachable`.
fn unknown(apps: &AppRecords, reachable: &[u64], unobserved: &[u64]) -> Vec<u64> {
    let usual = [OWNER, STANDBY, THIRD];
    let contact = ClusterReachability {
        members: usual.iter().chain(reachable).map(|number| (node(*number), Role::Full)).collect(),
        reachable: &reachable.iter().copied().map(node).collect(),
        unobserved: &unobserved.iter().copied().map(node).collect(),
        machines: &MachineRecords::new(),
    };
    let found = contact.members_with_unknown_data(apps);
    usual.into_iter().filter(|number| found.contains(&node(*number))).collect()
}

#[test]
fn minority_does_not_know_where_an_unreachable_owner_has_moved_its_data() {
    let mut departure = removing(&[THIRD]);
    assert_eq!(unknown(&departure.apps, &[STANDBY], &[]), [THIRD]);
    assert_eq!(unknown(&departure.apps, &[STANDBY, 4, 5], &[]), [THIRD]);
    assert!(unknown(&departure.apps, &[OWNER], &[]).is_empty());

    let recovered = removing(&[]).with_standby_as_owner(false);
    assert_eq!(unknown(&recovered.apps, &[STANDBY], &[]), [THIRD]);

    departure.with_unknown_data.insert(node(THIRD));
    assert_eq!(departure.reasons(), [LossReason::StaleDocument]);
}

#[test]
fn minority_that_was_down_does_not_know_what_was_deployed() {
    let apps = AppRecords::new();

    assert_eq!(unknown(&apps, &[THIRD], &[OWNER, STANDBY]), [OWNER, STANDBY]);
    assert!(unknown(&apps, &[THIRD], &[]).is_empty());
    assert!(unknown(&apps, &[STANDBY, THIRD], &[OWNER]).is_empty());
}

#[test]
fn unreachable_standby_and_witness_may_have_failed_over() {
    let mut departure = removing(&[]);
    let grantors = Grantors { standby: node(STANDBY), witness: node(THIRD).into() };
    departure.shop().ownership.grantors.insert(node(OWNER), grantors);

    assert_eq!(unknown(&departure.apps, &[OWNER, 4, 5, 6, 7], &[]), [STANDBY]);
    assert_eq!(unknown(&departure.apps, &[OWNER], &[]), [STANDBY, THIRD]);
    assert!(unknown(&departure.apps, &[OWNER, THIRD], &[]).is_empty());
}

#[test]
fn disk_needs_a_check_unless_its_member_could_report_its_data() {
    let check = |record: serde_json::Value, own: Option<Status>, other: Status| {
        let mut machine = serde_json::json!({
            "name": "a", "compute_type": "hetzner", "server_type": "headless",
            "created_at": Timestamp::default(),
        });
        machine.as_object_mut().unwrap().extend(record.as_object().unwrap().clone());
        let mut statuses = BTreeMap::from([(node(OWNER), other)]);
        if let Some(status) = own {
            statuses.insert(node(THIRD), status);
        }
        disk_check::needs_disk_check(
            &serde_json::from_value(machine).unwrap(),
            &statuses,
            &MachineRecords::new(),
        )
    };
    let joined = || serde_json::json!({"node": node(THIRD)});
    let may_have_unknown_data =
        serde_json::json!({"node": node(THIRD), "may_have_unknown_data": true});
    let requested = || serde_json::json!({});

    for status in Status::ALL {
        assert_eq!(check(joined(), Some(status), Status::Alive), status != Status::Alive);
    }
    assert!(!check(joined(), None, Status::Failed));
    assert!(check(may_have_unknown_data, None, Status::Alive));
    assert!(!check(requested(), None, Status::Alive));
    assert!(check(requested(), None, Status::Failed));
    assert!(check(requested(), None, Status::Booting));
    assert!(check(serde_json::json!({"may_have_unknown_data": true}), None, Status::Alive));

    let claim = serde_json::json!({"claimant": node(OWNER), "at": Timestamp::default()});
    assert!(check(serde_json::json!({"claim": claim}), None, Status::Alive));
    assert!(!check(serde_json::json!({"claim": claim, "rule": "default"}), None, Status::Alive));
}

/// Returns the removal of the standby, an hour after its snapshot. The `holders` can store
/// snapshots.
fn removing_history(holders: &[u64]) -> Departure {
    let holder = |number: &u64| SnapshotHolder {
        node: node(*number),
        host: node(*number),
        is_drained: false,
    };
    let holders = holders.iter().map(holder).collect();
    Departure { holders, now: Timestamp::from_millis(HOUR_MS), ..removing(&[STANDBY]) }
}

#[test]
fn history_of_a_standby_is_at_risk_until_a_remaining_member_has_it() {
    let departure = removing_history(&[OWNER, THIRD]);

    let plan = departure.plan();
    assert_eq!(plan.history_copies[0].targets, [node(THIRD), node(OWNER)]);
    assert_eq!(plan.data_at_risk(), ["the snapshot history of shop on m2"]);
    assert!(
        !plan.is_complete() && plan.losses.is_empty() && plan.redundant_repositories.is_empty()
    );

    let copied = departure.with_snapshot(THIRD, snapshot(5)).plan();
    assert!(copied.is_complete() && copied.history_copies.is_empty());
}

#[test]
fn fresh_scheduled_snapshot_holds_up_only_the_final_plan() {
    let mut departure = Departure { now: Timestamp::from_millis(9), ..removing_history(&[OWNER]) };
    let plan = departure.plan();
    assert!(plan.is_complete() && !plan.history_copies.is_empty());
    assert!(Departure { is_final: true, ..departure.clone() }.plan().awaits_history_copy());

    for kind in [SnapshotKind::BeforeDeploy, SnapshotKind::Manual, SnapshotKind::Fork] {
        departure.repositories[0].snapshots[0].kind = kind;
        let plan = departure.plan();
        assert!(!plan.is_complete() && plan.losses.is_empty(), "{kind:?}");
    }
}

#[test]
fn history_that_cannot_be_copied_is_a_loss() {
    assert_eq!(removing_history(&[]).reasons(), [LossReason::NoHolder]);

    let mut departure = removing_history(&[THIRD]).with_unreachable(STANDBY);
    departure.with_unreachable_history.insert(node(STANDBY));
    assert_eq!(departure.reasons(), [LossReason::UnreachableStandby]);

    departure.shop().ownership.standbys.insert(node(OWNER), [STANDBY, THIRD].map(node).into());
    assert_eq!(departure.with_snapshot(THIRD, snapshot(4)).reasons(), []);
}
