//! Follows host directories through recoveries, revisions and removals.

use raptor_model::identity::testing::key;
use raptor_model::snapshot::{RepositoryId, RepositoryReport, Snapshot, SnapshotVolume};
use raptor_model::{
    AppName, AppRecords, ClusterRecords, FieldChange, MemberAttributes, Role, Timestamp,
};
use serde_json::{Value, json};

use super::*;
use crate::services::deploy::removal_changes;
use crate::services::desired::service_targets;
use crate::services::forks::leftovers;
use crate::services::history_changes::HistoryChangeBuilder;
use crate::services::replication::{
    RecoveryPlan, assess_replication, grown_volumes, kept_volumes, plan_recovery, volume_groups,
};

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

fn app() -> AppName {
    "shop".into()
}

/// An app whose data has started on member 1.
struct Shop(ClusterRecords);

impl Shop {
    /// Deploys a service `web` that writes `paths`. Member 2 lacks them.
    fn new(paths: &[&str]) -> Self {
        let mut shop = Self(json!({"apps": {"shop": {}}}).into());
        shop.deploy(paths, &json!({}));
        for path in paths {
            shop.stored()["host_paths"][*path] = json!({"is_covered": true, "lacking": [node(2)]});
            shop.change(|history| Vec::from_iter(history.set_owner(&(*path).into(), node(1))));
        }
        shop
    }

    fn stored(&mut self) -> &mut Value {
        &mut self.0.raw_mut()["apps"]["shop"]
    }

    fn deploy(&mut self, paths: &[&str], policies: &Value) {
        let mount = |path| json!({"target": path, "source": {"type": "host_path", "path": path}});
        let services = json!({"web": {"mounts": paths.iter().map(mount).collect::<Vec<_>>()}});
        let spec = json!({"name": "shop", "services": services, "copy_policies": policies});
        self.stored()["desired"] = json!("a");
        self.stored()["revisions"] = json!({"a": spec.to_string()});
        self.stored()["accepted"] = json!({Timestamp::from_millis(1).to_string(): "a"});
    }

    fn apps(&self) -> AppRecords {
        self.0.all_apps()
    }

    fn record(&self) -> AppRecord {
        AppRecord::clone(&self.apps()["shop"])
    }

    fn change(&mut self, changes: impl FnOnce(HistoryChangeBuilder<'_>) -> Vec<FieldChange>) {
        for change in changes(HistoryChangeBuilder { app: &app(), record: &self.record() }) {
            change.apply(self.0.raw_mut()).unwrap();
        }
    }

    fn copied(&self) -> Vec<String> {
        let groups = volume_groups(&app(), &self.record());
        groups.into_iter().flat_map(|group| group.volumes).map(|volume| volume.name).collect()
    }

    /// Recovers the volume `name` on the member `target`, which is the only survivor.
    fn recover(&mut self, name: &str, target: u64) -> RecoveryPlan {
        let record = self.record();
        let generation = record.volume_generation(&name.into()).unwrap();
        let taken = SnapshotVolume { epoch: generation.epoch, ..SnapshotVolume::default() };
        let repository = repository(generation.owner, name, taken);
        let member = MemberAttributes {
            id: node(target),
            name: "survivor".parse().unwrap(),
            role: Role::Full,
            labels: [].into(),
        };

        let plan =
            plan_recovery(&self.apps(), name, &[member], None, &[repository], false).unwrap();
        self.change(|history| {
            let mut changes = Vec::new();
            for volume in &plan.volumes {
                for key in &volume.keys {
                    let origin = volume.origin(&app(), history.record, key);
                    changes.push(history.add_generation(key, plan.owner, origin));
                }
            }
            changes
        });
        plan
    }

    fn problems(&self) -> Vec<String> {
        let (_, problems) =
            assess_replication(&app(), &self.record(), &BTreeMap::new(), Timestamp::default());
        let uncopied = problems.iter().filter(|problem| problem.message.contains("no backup"));
        uncopied.map(|problem| format!("{}; {}", problem.message, problem.remedy)).collect()
    }
}

fn repository(owner: NodeId, name: &str, taken: SnapshotVolume) -> RepositoryReport {
    let snapshot = Snapshot { volumes: [(name.to_owned(), taken)].into(), ..Snapshot::default() };
    let id = RepositoryId { app: app(), owner };
    RepositoryReport { id, holder: node(2), snapshots: vec![snapshot], notice: None }
}

#[test]
fn nested_paths_are_one_volume_and_paths_of_the_system_are_none() {
    let shop = Shop::new(&["/srv/cloud", "/srv/cloud/data", "/srv/cloud2", "/etc/localtime"]);
    assert_eq!(shop.copied(), ["/srv/cloud", "/srv/cloud2"]);
    assert!(!binding_owners(&shop.record()).contains_key("/etc/localtime"));
}

#[test]
fn recovered_directory_is_stored_even_when_it_returns_to_its_first_member() {
    let mut shop = Shop::new(&["/srv/cloud", "/srv/cloud/data"]);
    assert_eq!(stored_directory_for(&shop.record(), node(1), "/srv/cloud"), None);

    assert!(shop.recover("/srv/cloud", 2).stranded.is_empty());
    let record = shop.record();
    assert_eq!(stored_directory_for(&record, node(2), "/srv/cloud/data"), Some("/srv/cloud"));
    assert_eq!(stored_directory_for(&record, node(2), "/srv/cloud2"), None);
    assert_eq!(stored_directory_for(&record, node(1), "/srv/cloud"), None);
    assert!(had_original(&record, "/srv/cloud", node(1)));
    let left: Vec<String> = leftovers(&app(), &record).into_iter().map(|left| left.name).collect();
    assert_eq!(left, ["/srv/cloud"; 2]);

    let spec = record.current_specs().next().unwrap();
    let targets = service_targets(&record, spec, &|_| String::new());
    assert!(targets["web"].members_lacking_paths.is_empty());

    shop.recover("/srv/cloud", 1);
    assert_eq!(stored_directory_for(&shop.record(), node(1), "/srv/cloud"), Some("/srv/cloud"));

    shop.change(|history| {
        let keys = history.record.owners.keys();
        keys.map(|key| history.use_own_files(key, node(1))).collect()
    });
    assert_eq!(stored_directory_for(&shop.record(), node(1), "/srv/cloud/data"), None);
}

#[test]
fn stored_directory_stays_whole_if_a_revision_mounts_only_a_part() {
    let mut shop = Shop::new(&["/srv/cloud", "/srv/cloud/data"]);
    shop.recover("/srv/cloud", 2);
    shop.deploy(&["/srv/cloud/data"], &json!({}));
    assert_eq!(shop.copied(), ["/srv/cloud"]);

    shop.recover("/srv/cloud", 3);
    assert_eq!(
        stored_directory_for(&shop.record(), node(3), "/srv/cloud/data"),
        Some("/srv/cloud")
    );
}

#[test]
fn original_that_no_service_mounts_is_neither_copied_nor_awaited() {
    let mut shop = Shop::new(&["/srv/old", "/srv/photos"]);
    shop.deploy(&["/srv/photos"], &json!({}));

    assert_eq!(shop.copied(), ["/srv/photos"]);
    assert!(shop.recover("/srv/photos", 2).stranded.is_empty());
}

#[test]
fn removal_keeps_a_stored_directory_but_forgets_an_original() {
    for (is_recovered, kept) in [(false, 0), (true, 1)] {
        let mut shop = Shop::new(&["/srv/photos"]);
        if is_recovered {
            shop.recover("/srv/photos", 2);
        }
        let apps = shop.apps();
        shop.change(|_| removal_changes(&app(), &apps, &[].into(), Timestamp::from_millis(2)));

        assert_eq!(kept_volumes(&app(), &shop.record()).len(), kept);
    }
}

#[test]
fn directory_from_an_earlier_version_is_a_problem_until_the_user_decides() {
    let path = "/srv/my photos";
    let earlier = || {
        let mut shop = Shop::new(&[path]);
        shop.stored()["host_paths"] = json!({});
        shop
    };
    let [problem] = &earlier().problems()[..] else { panic!() };
    assert!(problem.contains("`raptor volume snapshot '/srv/my photos'`"), "{problem}");
    assert!(earlier().copied().is_empty());

    let mut allowed = earlier();
    allowed.stored()["allowed_copies"] = json!({path: true});
    assert_eq!((allowed.copied(), allowed.problems()), (vec![path.to_owned()], vec![]));

    let mut declined = earlier();
    declined.deploy(&[path], &json!({path: {"copies": 0}}));
    let mut share = earlier();
    share.stored()["host_paths"][path] = json!({"is_foreign": true});
    for shop in [declined, share] {
        assert_eq!((shop.copied(), shop.problems()), (vec![], vec![]));
    }
}

#[test]
fn volume_that_has_outgrown_the_limit_needs_no_consent_on_its_next_standby() {
    let record = Shop::new(&["/srv/photos"]).record();
    let grown = |size_bytes| {
        let taken = SnapshotVolume { size_bytes, ..SnapshotVolume::default() };
        grown_volumes(&app(), &record, [repository(node(1), "/srv/photos", taken)].iter()).len()
    };
    assert_eq!([grown(10_000_000_000), grown(10_000_000_001)], [0, 1]);
}
