//! What a backup target has of a cluster's volumes, what it must get, and what it may drop. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::ImageContent;
use raptor_model::snapshot::{Snapshot, StoreReport};
use raptor_model::{AppRecords, NodeId, Timestamp};
use raptor_planner::services::copies::{VolumeGroup, latest_copy, volume_groups};
use raptor_snapshots::FileKind;
use serde::{Deserialize, Serialize};

/// How long that stays which no app needs any more. An older archive may.
const GRACE: Duration = Duration::from_secs(7 * 24 * 3600);

/// It is encrypted, and has no `Debug`, so that no log gets a password.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Catalog {
    /// It grows with each change, so that a member notices another one that writes.
    pub(crate) serial: u64,
    /// By the name of their folder.
    pub(crate) stores: BTreeMap<String, Mirror>,
    /// The files of project folders and images, by SHA-256: their size, and when they were needed last.
    pub(crate) files: BTreeMap<String, (u64, Timestamp)>,
    /// By reference.
    pub(crate) images: BTreeMap<String, ImageContent>,
    /// The names of files that nothing needs, until they are deleted.
    pub(crate) obsolete: BTreeSet<String>,
}

/// The copy of one store.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Mirror {
    /// It has only the snapshots whose files have all arrived.
    pub(crate) report: StoreReport,
    pub(crate) password: String,
    /// The id and the size of each.
    pub(crate) files: BTreeMap<FileKind, BTreeMap<String, u32>>,
    /// The SHA-256 of the one file that is not named by it.
    pub(crate) config: String,
    /// When its holder has had it last.
    pub(crate) seen_at: Timestamp,
}

impl Mirror {
    /// Whether the store has lost data that this copy may still have. Then that goes to another folder.
    pub(crate) fn is_better_than(&self, store: &StoreReport) -> bool {
        let known = &self.report.snapshots;
        let mut damaged = store.snapshots.iter().filter(|it| it.is_damaged);
        !known.is_empty() && damaged.any(|new| known.iter().all(|it| it.id != new.id))
    }

    /// Keeps the files of `old` that the store has lost. A prune removes both packs and index files.
    pub(crate) fn keep_lost_files(&mut self, old: &Self) {
        let gone = |kind| {
            let (old, new) = (old.files.get(&kind).into_iter().flatten(), self.files.get(&kind));
            let gone = old.filter(|(id, _)| new.is_none_or(|new| !new.contains_key(*id)));
            (kind, gone.map(|(id, size)| (id.clone(), *size)).collect::<Vec<_>>())
        };
        let [packs, index, keys] = [FileKind::Pack, FileKind::Index, FileKind::Key].map(gone);
        let count = |it: &Self| it.files.get(&FileKind::Index).map_or(0, BTreeMap::len);
        // A check writes a new index, too, and the old one may name packs that are lost.
        let is_rewritten = !index.1.is_empty() && count(self) + index.1.len() > count(old);
        let is_pruned = !index.1.is_empty() && (is_rewritten || !packs.1.is_empty());
        for (kind, files) in [packs, index].into_iter().filter(|_| !is_pruned).chain([keys]) {
            self.files.entry(kind).or_default().extend(files);
        }
    }

    /// The kind, the id and the name of each file, if `folder` is the name of the store.
    pub(crate) fn names(&self, folder: &str) -> Vec<(FileKind, String, String)> {
        let all = self.files.iter().flat_map(|(kind, ids)| ids.keys().map(move |id| (*kind, id)));
        all.filter_map(|(kind, id)| Some((kind, id.clone(), file_name(folder, kind, id)?)))
            .collect()
    }
}

/// None for an invalid id.
pub(super) fn file_name(folder: &str, kind: FileKind, id: &str) -> Option<String> {
    Some(format!("{folder}/{}", kind.path(id).ok()?))
}

/// The file with the password of a store, encrypted for the recovery key. Only restic needs it.
pub(super) fn password_name(folder: &str) -> String {
    format!("{folder}/password.age")
}

impl Catalog {
    fn reports(&self) -> impl Iterator<Item = &StoreReport> {
        self.stores.values().map(|mirror| &mirror.report)
    }

    pub(crate) fn has(&self, store: &StoreReport) -> bool {
        self.reports().any(|it| (&it.id, it.holder) == (&store.id, store.holder))
    }

    /// The store from which the target gets a volume: the one with the newest copy. Of several standbys it
    /// stays the same while it keeps up, because another needs all data again.
    pub(crate) fn choose<'a>(
        &self,
        (group, standbys): (&VolumeGroup, &BTreeSet<NodeId>),
        volume: &str,
        stores: &'a [StoreReport],
    ) -> Option<&'a StoreReport> {
        let age = |store: &'a StoreReport| {
            let live =
                store.snapshots.iter().filter(|it| it.kind.is_of_live_data() && !it.is_damaged);
            let copies = live.filter(|snapshot| snapshot.volumes.contains_key(volume));
            Some((store, copies.map(|snapshot| snapshot.current_at).max()?))
        };
        let own = stores.iter().filter(|it| it.id.app == group.app && it.id.owner == group.owner);
        let own: Vec<_> = own.filter_map(age).collect();
        let (first, newest) = *own.iter().max_by_key(|(_, at)| *at)?;
        let is_standby = |store: &StoreReport| standbys.contains(&store.holder);
        let keeps_up = |at| newest.since(at) <= group.interval().saturating_mul(2);
        let known =
            own.into_iter().find(|(it, at)| is_standby(it) && keeps_up(*at) && self.has(it));
        Some(known.filter(|_| is_standby(first)).map_or(first, |(store, _)| store))
    }

    /// By volume, its latest copy, which may be damaged.
    fn copies(&self, apps: &AppRecords) -> BTreeMap<String, (&StoreReport, &Snapshot)> {
        let mut copies = BTreeMap::new();
        for (app, record) in apps {
            for volume in volume_groups(app, record).into_iter().flat_map(|group| group.volumes) {
                let copy = latest_copy(record, &volume, self.reports());
                copies.extend(copy.map(|copy| (volume.name, copy)));
            }
        }
        copies
    }

    /// By volume, the store with its latest whole copy, and the moment whose data that has.
    pub(crate) fn latest(&self, apps: &AppRecords) -> BTreeMap<String, (&StoreReport, Timestamp)> {
        let whole = self.copies(apps).into_iter().filter(|(_, (_, it))| !it.is_damaged);
        whole.map(|(volume, (store, it))| (volume, (store, it.current_at))).collect()
    }

    /// Drops what has not been needed for a week, but never the latest copy of a volume, nor a named
    /// snapshot: its member may have lost it. Returns the SHA-256 and size of the dropped files.
    pub(crate) fn expire(&mut self, apps: &AppRecords, now: Timestamp) -> Vec<(String, u64)> {
        let needed: Vec<StoreReport> =
            self.copies(apps).into_values().map(|it| it.0.clone()).collect();
        let has_expired = |Mirror { report, seen_at, .. }: &Mirror| {
            now.since(*seen_at) > GRACE
                && !needed.contains(report)
                && report.snapshots.iter().all(|it| it.kind.expires())
        };
        for (folder, mirror) in self.stores.extract_if(.., |_, mirror| has_expired(mirror)) {
            self.obsolete.extend(mirror.names(&folder).into_iter().map(|(.., name)| name));
            self.obsolete.insert(password_name(&folder));
        }
        let dropped = self.files.extract_if(.., |_, (_, needed_at)| now.since(*needed_at) > GRACE);
        let dropped = dropped.map(|(digest, (size, _))| (digest, size)).collect();
        self.drop_partial_images();
        dropped
    }

    pub(crate) fn drop_partial_images(&mut self) {
        self.images
            .retain(|_, image| image.blobs().all(|blob| self.files.contains_key(&blob.sha256)));
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use raptor_model::identity::testing::key;
    use raptor_model::snapshot::{SnapshotKind, SnapshotVolume, StoreId};
    use serde_json::json;

    use super::*;

    fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    fn at(minutes: u64) -> Timestamp {
        Timestamp::from_millis(minutes * 60_000)
    }

    fn apps() -> AppRecords {
        let mount = json!({"target": "/db", "source": {"type": "volume", "name": "db"}});
        let spec =
            json!({"name": "shop", "services": {"db": {"mounts": [mount]}}, "volumes": {"db": {}}});
        let record = json!({
            "desired": "a", "revisions": {"a": spec.to_string()}, "volumes": {"shop_db": node(1)},
        });
        [("shop".to_owned(), AppRecord::read(&record.to_string()).into())].into()
    }

    fn store(holder: u64, minute: u64, kind: SnapshotKind) -> StoreReport {
        let volumes = [("shop_db".to_owned(), SnapshotVolume::default())].into();
        let snapshot = Snapshot { current_at: at(minute), kind, volumes, ..Snapshot::default() };
        let id = StoreId { app: "shop".to_owned(), owner: node(1) };
        StoreReport { id, holder: node(holder), snapshots: vec![snapshot], notice: None }
    }

    fn catalog(stores: &[StoreReport]) -> Catalog {
        let mirror = |(number, report): (usize, &StoreReport)| {
            let (password, files, config, seen_at) = Default::default();
            (
                number.to_string(),
                Mirror { report: report.clone(), password, files, config, seen_at },
            )
        };
        Catalog { stores: stores.iter().enumerate().map(mirror).collect(), ..Catalog::default() }
    }

    #[test]
    fn target_stays_with_one_standby_until_that_falls_behind_or_is_replaced() {
        let group = volume_groups("shop", &apps()["shop"]).remove(0);
        let scheduled = |holder, minute| store(holder, minute, SnapshotKind::Scheduled);
        let known = catalog(&[scheduled(2, 0)]);
        for (minute, standbys, holder) in
            [(55, [2, 3], 2), (45, [2, 3], 3), (55, [3, 3], 3), (55, [2, 2], 3)]
        {
            let stores = [scheduled(2, minute), scheduled(3, 60), store(4, 99, SnapshotKind::Fork)];
            assert_eq!(
                known
                    .choose((&group, &standbys.map(node).into()), "shop_db", &stores)
                    .unwrap()
                    .holder,
                node(holder)
            );
        }
    }

    #[test]
    fn latest_copy_and_named_snapshots_outlast_the_week_also_if_damaged() {
        let mut stores = [
            store(2, 1, SnapshotKind::Scheduled),
            store(3, 2, SnapshotKind::Manual),
            store(4, 3, SnapshotKind::Scheduled),
        ];
        for store in &mut stores {
            store.snapshots[0].is_damaged = true;
        }
        let left = |apps: &AppRecords, days: u64| {
            let mut catalog = catalog(&stores);
            catalog.expire(apps, at(days * 24 * 60));
            catalog.stores.into_keys().collect::<String>()
        };
        assert_eq!([left(&apps(), 6), left(&apps(), 8), left(&[].into(), 8)], ["012", "12", "1"]);
    }

    #[test]
    fn damage_on_the_standby_does_not_reach_the_target() {
        let mirror = |packs: &str, index: &str| {
            let ids = |ids: &str| ids.chars().map(|id| (id.to_string(), 0)).collect();
            let files = [(FileKind::Pack, ids(packs)), (FileKind::Index, ids(index))].into();
            let mirror =
                catalog(&[store(2, 1, SnapshotKind::Manual)]).stores.pop_first().unwrap().1;
            Mirror { files, ..mirror }
        };
        let old = mirror("ab", "i");
        for (mut new, kept) in [
            (mirror("b", "i"), "iab"),
            (mirror("ab", ""), "iab"),
            (mirror("ab", "j"), "jab"),
            (mirror("b", "j"), "jb"),
        ] {
            new.keep_lost_files(&old);
            assert_eq!(
                new.files.into_values().flat_map(BTreeMap::into_keys).collect::<String>(),
                kept
            );
        }
        let mut repaired = old.report.clone();
        assert!(!old.is_better_than(&repaired));
        (repaired.snapshots[0].id, repaired.snapshots[0].is_damaged) = ("rest".to_owned(), true);
        assert!(old.is_better_than(&repaired));
    }

    #[test]
    fn volume_comes_from_a_store_that_has_it() {
        let group = volume_groups("shop", &apps()["shop"]).remove(0);
        let mut stores =
            [store(2, 60, SnapshotKind::Scheduled), store(3, 1, SnapshotKind::Scheduled)];
        stores[0].snapshots[0].volumes.clear();

        let chosen = catalog(&stores[..1]).choose((&group, &[node(2)].into()), "shop_db", &stores);

        assert_eq!(chosen.unwrap().holder, node(3));
    }
}
