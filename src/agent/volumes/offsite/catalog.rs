//! The catalog of a cluster's volume backups at a backup target: what the target has, what it
//! needs, and what may be deleted. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::ImageContent;
use raptor_model::migration::{FormatVersion, convert_snapshots};
use raptor_model::snapshot::{RepositoryReport, Snapshot};
use raptor_model::{AppRecords, NodeId, Timestamp};
use raptor_planner::services::replication::{VolumeGroup, kept_copies, latest_copy, volume_groups};
use raptor_snapshots::FileKind;
use serde::{Deserialize, Serialize};

/// How long a backup target keeps data that no app needs any more. An older cluster backup may
/// still need that data.
const GRACE: Duration = Duration::from_secs(7 * 24 * 3600);

/// The list of everything that a backup target holds for a cluster's volumes. It is encrypted at
/// the target, and does not implement `Debug`, so that no password reaches a log.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Catalog {
    pub(crate) version: FormatVersion<1>,
    /// A counter that grows with each change, so that a member notices when another member writes
    /// to the target too.
    pub(crate) serial: u64,
    /// The copies of repositories, keyed by the name of their directory at the target.
    #[serde(alias = "stores")]
    pub(crate) repositories: BTreeMap<String, Mirror>,
    /// The size in bytes of each file of a project directory or an image, and when it was last
    /// needed. The key is the file's SHA-256.
    pub(crate) files: BTreeMap<String, (u64, Timestamp)>,
    /// The layers of each image, keyed by image reference.
    pub(crate) images: BTreeMap<String, ImageContent>,
    /// The names of files that are no longer needed, but have not been deleted from the target yet.
    pub(crate) obsolete: BTreeSet<String>,
}

/// The copy of one repository at a backup target.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Mirror {
    /// The description of the repository. It lists only the snapshots whose files have all arrived.
    pub(crate) report: RepositoryReport,
    pub(crate) password: String,
    /// The size in bytes of each file, keyed by its kind and id.
    pub(crate) files: BTreeMap<FileKind, BTreeMap<String, u32>>,
    /// The SHA-256 of the repository's `config` file, which is the only file that is not named
    /// after its hash.
    pub(crate) config: String,
    /// When a backup last found the repository on the member that keeps it.
    pub(crate) seen_at: Timestamp,
}

/// One file of a [`Mirror`].
pub(crate) struct MirrorFile {
    pub(crate) kind: FileKind,
    pub(crate) id: String,
    /// The name of the file at the backup target.
    pub(crate) name: String,
}

impl Mirror {
    /// Returns whether `repository` has a damaged snapshot that this copy does not list. The
    /// repository may then have lost data that this copy still has, and must be copied to a new
    /// directory.
    pub(crate) fn may_have_data_lost_by(&self, repository: &RepositoryReport) -> bool {
        let known = &self.report.snapshots;
        let mut damaged = repository.snapshots.iter().filter(|snapshot| snapshot.is_damaged);
        !known.is_empty() && damaged.any(|new| known.iter().all(|old| old.id != new.id))
    }

    /// Adds to this file list the files of the earlier list `old` that the repository has lost, so
    /// that the backup target keeps them. Files that a prune has removed are not added. A prune is
    /// recognised by index files that were rewritten, or removed together with packs.
    pub(crate) fn keep_lost_files(&mut self, old: &Self) {
        let packs = self.files_missing_since(old, FileKind::Pack);
        let index = self.files_missing_since(old, FileKind::Index);
        let keys = self.files_missing_since(old, FileKind::Key);

        let index_count =
            |mirror: &Self| mirror.files.get(&FileKind::Index).map_or(0, BTreeMap::len);
        // A check writes a new index, too, and the old one may name packs that are lost.
        let is_rewritten = !index.is_empty() && index_count(self) + index.len() > index_count(old);
        let is_pruned = !index.is_empty() && (is_rewritten || !packs.is_empty());

        if !is_pruned {
            self.files.entry(FileKind::Pack).or_default().extend(packs);
            self.files.entry(FileKind::Index).or_default().extend(index);
        }
        self.files.entry(FileKind::Key).or_default().extend(keys);
    }

    /// Returns the size of each file of `kind` that `old` has and this copy lacks, keyed by id.
    fn files_missing_since(&self, old: &Self, kind: FileKind) -> BTreeMap<String, u32> {
        let mut missing = old.files.get(&kind).cloned().unwrap_or_default();
        if let Some(present) = self.files.get(&kind) {
            missing.retain(|id, _| !present.contains_key(id));
        }
        missing
    }

    /// Lists all files of this copy. `directory` is the name of the copy's directory at the target.
    pub(crate) fn list_files(&self, directory: &str) -> Vec<MirrorFile> {
        let mut files = Vec::new();
        for (kind, sizes) in &self.files {
            for id in sizes.keys() {
                if let Some(name) = file_name(directory, *kind, id) {
                    files.push(MirrorFile { kind: *kind, id: id.clone(), name });
                }
            }
        }
        files
    }
}

/// Returns the name at the backup target of a repository's file, or `None` if `id` is invalid.
pub(super) fn file_name(directory: &str, kind: FileKind, id: &str) -> Option<String> {
    Some(format!("{directory}/{}", kind.path(id).ok()?))
}

/// Returns the name of the file with a repository's password, encrypted for the recovery key. Only
/// a restore with restic itself needs that file.
pub(super) fn password_file_name(directory: &str) -> String {
    format!("{directory}/password.age")
}

impl Catalog {
    /// Parses a catalog of this or an earlier version.
    pub(super) fn parse(json: &[u8]) -> serde_json::Result<Self> {
        let mut catalog: Self = serde_json::from_slice(json)?;
        for mirror in catalog.repositories.values_mut() {
            convert_snapshots(&mut mirror.report.snapshots);
        }
        Ok(catalog)
    }

    fn reports(&self) -> impl Iterator<Item = &RepositoryReport> + Clone {
        self.repositories.values().map(|mirror| &mirror.report)
    }

    /// Returns whether the target has a copy of `repository` from the same member.
    pub(crate) fn has_copy_of(&self, repository: &RepositoryReport) -> bool {
        self.reports()
            .any(|report| report.id == repository.id && report.holder == repository.holder)
    }

    /// Chooses the repository from which the target gets `volume`, or returns `None` if no
    /// repository has it.
    ///
    /// That is usually the repository with the newest copy. Among several standbys, the one that
    /// the target already copies is preferred while it keeps up, because a switch would upload all
    /// data again.
    pub(crate) fn choose_source_repository<'a>(
        &self,
        group: &VolumeGroup,
        standbys: &BTreeSet<NodeId>,
        volume: &str,
        repositories: &'a [RepositoryReport],
    ) -> Option<&'a RepositoryReport> {
        let mut candidates = Vec::new();
        for repository in repositories {
            if repository.id.app == group.app
                && repository.id.owner == group.owner
                && let Some(copied_at) = newest_copy_time(repository, volume)
            {
                candidates.push((repository, copied_at));
            }
        }

        let (newest, newest_at) = *candidates.iter().max_by_key(|(_, copied_at)| *copied_at)?;
        let is_standby = |repository: &RepositoryReport| standbys.contains(&repository.holder);
        if !is_standby(newest) {
            return Some(newest);
        }

        let keeps_up = |copied_at| newest_at.since(copied_at) <= group.interval().saturating_mul(2);
        let known = candidates.into_iter().find(|(repository, copied_at)| {
            is_standby(repository) && keeps_up(*copied_at) && self.has_copy_of(repository)
        });
        Some(known.map_or(newest, |(repository, _)| repository))
    }

    /// Returns the latest snapshot of each volume with its repository, keyed by volume name. A
    /// snapshot may be damaged. `apps` includes the removed apps.
    fn copies(&self, apps: &AppRecords) -> BTreeMap<String, (&RepositoryReport, &Snapshot)> {
        let mut copies = BTreeMap::new();
        for (app, record) in apps {
            for kept in kept_copies(app, record, self.reports()) {
                copies.entry(kept.name).or_insert((kept.repository, kept.snapshot));
            }
            for volume in volume_groups(app, record).into_iter().flat_map(|group| group.volumes) {
                if let Some(copy) = latest_copy(record, &volume, self.reports()) {
                    copies.insert(volume.name, copy);
                }
            }
        }
        copies
    }

    /// Returns the repository with each volume's latest snapshot and the time of its data, keyed by
    /// volume name. A volume whose latest snapshot is damaged is left out.
    pub(crate) fn latest_by_volume(
        &self,
        apps: &AppRecords,
    ) -> BTreeMap<String, (&RepositoryReport, Timestamp)> {
        let mut latest = BTreeMap::new();
        for (volume, (repository, snapshot)) in self.copies(apps) {
            if !snapshot.is_damaged {
                latest.insert(volume, (repository, snapshot.current_at));
            }
        }
        latest
    }

    /// Drops the repositories and files that have not been needed for a week. The latest copy of a
    /// volume and named snapshots are never dropped, because their member may have lost them.
    ///
    /// Returns the SHA-256 and size of each dropped file of a project directory or an image.
    pub(crate) fn expire(&mut self, apps: &AppRecords, now: Timestamp) -> Vec<(String, u64)> {
        let needed: Vec<RepositoryReport> =
            self.copies(apps).into_values().map(|(repository, _)| repository.clone()).collect();
        let has_expired = |Mirror { report, seen_at, .. }: &Mirror| {
            now.since(*seen_at) > GRACE
                && !needed.contains(report)
                && report.snapshots.iter().all(|snapshot| snapshot.kind.expires())
        };
        for (directory, mirror) in self.repositories.extract_if(.., |_, mirror| has_expired(mirror))
        {
            self.obsolete.extend(mirror.list_files(&directory).into_iter().map(|file| file.name));
            self.obsolete.insert(password_file_name(&directory));
        }

        let dropped = self.files.extract_if(.., |_, (_, needed_at)| now.since(*needed_at) > GRACE);
        let dropped = dropped.map(|(digest, (size, _))| (digest, size)).collect();
        self.drop_partial_images();
        dropped
    }

    /// Forgets each image of which the target lacks a file.
    pub(crate) fn drop_partial_images(&mut self) {
        self.images
            .retain(|_, image| image.blobs().all(|blob| self.files.contains_key(&blob.sha256)));
    }
}

/// Returns the time of the newest undamaged copy of the live data of `volume` in `repository`.
fn newest_copy_time(repository: &RepositoryReport, volume: &str) -> Option<Timestamp> {
    let live = repository
        .snapshots
        .iter()
        .filter(|snapshot| snapshot.kind.is_of_live_data() && !snapshot.is_damaged);
    let copies = live.filter(|snapshot| snapshot.volumes.contains_key(volume));
    copies.map(|snapshot| snapshot.current_at).max()
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use raptor_model::identity::testing::key;
    use raptor_model::snapshot::{RepositoryId, SnapshotKind, SnapshotVolume};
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
        [("shop".into(), AppRecord::read(&record.to_string()).into())].into()
    }

    fn repository(holder: u64, minute: u64, kind: SnapshotKind) -> RepositoryReport {
        let volumes = [("shop_db".to_owned(), SnapshotVolume::default())].into();
        let snapshot = Snapshot { current_at: at(minute), kind, volumes, ..Snapshot::default() };
        let id = RepositoryId { app: "shop".into(), owner: node(1) };
        RepositoryReport { id, holder: node(holder), snapshots: vec![snapshot], notice: None }
    }

    fn catalog(repositories: &[RepositoryReport]) -> Catalog {
        let mirror = |(number, report): (usize, &RepositoryReport)| {
            let mirror = Mirror {
                report: report.clone(),
                password: String::new(),
                files: BTreeMap::new(),
                config: String::new(),
                seen_at: Timestamp::default(),
            };
            (number.to_string(), mirror)
        };
        Catalog {
            repositories: repositories.iter().enumerate().map(mirror).collect(),
            ..Catalog::default()
        }
    }

    #[test]
    fn target_stays_with_one_standby_until_that_falls_behind_or_is_replaced() {
        let group = volume_groups(&"shop".into(), &apps()["shop"]).remove(0);
        let scheduled = |holder, minute| repository(holder, minute, SnapshotKind::Scheduled);
        let known = catalog(&[scheduled(2, 0)]);
        for (minute, standbys, holder) in
            [(55, [2, 3], 2), (45, [2, 3], 3), (55, [3, 3], 3), (55, [2, 2], 3)]
        {
            let repositories =
                [scheduled(2, minute), scheduled(3, 60), repository(4, 99, SnapshotKind::Fork)];
            assert_eq!(
                known
                    .choose_source_repository(
                        &group,
                        &standbys.map(node).into(),
                        "shop_db",
                        &repositories
                    )
                    .unwrap()
                    .holder,
                node(holder)
            );
        }
    }

    #[test]
    fn latest_copy_and_named_snapshots_outlast_the_week_also_if_damaged() {
        let mut repositories = [
            repository(2, 1, SnapshotKind::Scheduled),
            repository(3, 2, SnapshotKind::Manual),
            repository(4, 3, SnapshotKind::Scheduled),
        ];
        for repository in &mut repositories {
            repository.snapshots[0].is_damaged = true;
        }
        let left = |apps: &AppRecords, days: u64| {
            let mut catalog = catalog(&repositories);
            catalog.expire(apps, at(days * 24 * 60));
            catalog.repositories.into_keys().collect::<String>()
        };
        assert_eq!([left(&apps(), 6), left(&apps(), 8), left(&[].into(), 8)], ["012", "12", "1"]);
    }

    #[test]
    fn damage_on_the_standby_does_not_reach_the_target() {
        let mirror = |packs: &str, index: &str| {
            let ids = |ids: &str| ids.chars().map(|id| (id.to_string(), 0)).collect();
            let files = [(FileKind::Pack, ids(packs)), (FileKind::Index, ids(index))].into();
            let mirror = catalog(&[repository(2, 1, SnapshotKind::Manual)])
                .repositories
                .pop_first()
                .unwrap()
                .1;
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
        assert!(!old.may_have_data_lost_by(&repaired));
        repaired.snapshots[0].id = "rest".to_owned();
        repaired.snapshots[0].is_damaged = true;
        assert!(old.may_have_data_lost_by(&repaired));
    }

    #[test]
    fn volume_comes_from_a_store_that_has_it() {
        let group = volume_groups(&"shop".into(), &apps()["shop"]).remove(0);
        let mut repositories =
            [repository(2, 60, SnapshotKind::Scheduled), repository(3, 1, SnapshotKind::Scheduled)];
        repositories[0].snapshots[0].volumes.clear();

        let chosen = catalog(&repositories[..1]).choose_source_repository(
            &group,
            &[node(2)].into(),
            "shop_db",
            &repositories,
        );

        assert_eq!(chosen.unwrap().holder, node(3));
    }
}
