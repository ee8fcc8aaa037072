//! Writes, verifies, finds and prunes the backup archives at a backup target.
//!
//! The file `raptor.index.json` lists a target's archives, newest first, because some targets
//! cannot list their files. The index needs no protection: it contains only names, and each archive
//! protects itself. A lost or damaged index is rebuilt.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;
use raptor_model::{ClusterId, Name, Timestamp};
use serde::{Deserialize, Serialize};

use crate::backup::BackupTargetError;
use crate::backup::archive::{AncestorClusters, ArchiveHeader};
use crate::backup::backend::{ARCHIVE_SUFFIX, BackupLocation};

/// The maximum size of an archive, in bytes.
pub(crate) const ARCHIVE_SIZE_MAX: u64 = 1024 * 1024 * 1024;

/// The maximum number of names in [`FoundArchive::older`] and in [`FoundArchive::passed_over`].
const OLDER_MAX: usize = 5;

const INDEX: &str = "raptor.index.json";
const INDEX_VERSION: u32 = 1;

/// The maximum number of archives that are read to rebuild an index. The newest archives are read
/// first.
const REBUILT_MAX: usize = 64;

/// The number of archives that are read concurrently to rebuild an index.
const CONCURRENT_READS: usize = 4;

const NAME_LENGTH_MAX: usize = 200;

/// The result of writing a backup archive to a backup target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackupReceipt {
    /// The file name of the new archive.
    pub name: String,
    /// The size of the new archive.
    pub bytes: usize,
    /// The names of the older archives that were deleted.
    pub removed: Vec<String>,
    /// Why an older archive could not be deleted. The new backup is valid nevertheless.
    pub left: Option<BackupTargetError>,
}

/// A backup archive that was read from a backup target, with the names of the alternatives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundArchive {
    /// The archive's file name.
    pub name: String,
    /// The archive's encrypted file.
    pub bytes: Vec<u8>,
    /// The names of a few older archives at the same target, newest first.
    pub older: Vec<String>,
    /// The newest archive of each ancestor cluster that kept running after this cluster was
    /// restored from it.
    pub passed_over: Vec<String>,
}

/// Writes `archive` to `target`, verifies it, and deletes all but the newest `keep` archives of its
/// cluster.
///
/// If `target` names a file, only that file is written.
///
/// # Errors
///
/// Fails if the target is unreachable, rejects a write or returns different bytes, or if a newer
/// version of raptor wrote its index. A new archive that could not be added to the index is deleted
/// again.
pub async fn upload_archive_and_prune(
    target: &BackupLocation,
    head: &ArchiveHeader,
    archive: &[u8],
    keep: u32,
) -> Result<BackupReceipt, BackupTargetError> {
    let name = target.file.clone().unwrap_or_else(|| archive_file_name(head));
    let receipt =
        |removed, left| BackupReceipt { name: name.clone(), bytes: archive.len(), removed, left };
    if target.file.is_some() {
        put_verified(target, &name, archive).await?;
        return Ok(receipt(Vec::new(), None));
    }

    // Read the index first, so that nothing is changed if the index has an unknown format.
    let mut index = ArchiveIndex::read(target, None).await?;
    let keep = usize::try_from(keep.max(1)).unwrap_or(usize::MAX);
    let surplus = index.add_and_prune(ArchiveEntry::new(name.clone(), head), keep);

    let upload = async {
        put_verified(target, &name, archive).await?;
        // Every listed archive must exist, so write the index before deleting the surplus archives.
        index.write(target).await
    };
    if let Err(error) = upload.await {
        // Otherwise each failed attempt would leave an unlisted archive behind.
        let _ = target.backend.delete(&name).await;
        return Err(error);
    }

    let deletion = delete_archives(target, surplus).await;
    if !deletion.remaining.is_empty() {
        index.reinsert(deletion.remaining);
        index.write(target).await?;
    }
    Ok(receipt(deletion.removed, deletion.error))
}

/// Writes one file, and reads it back to verify it.
async fn put_verified(
    target: &BackupLocation,
    name: &str,
    archive: &[u8],
) -> Result<(), BackupTargetError> {
    target.backend.put(name, archive).await?;
    let fail = |why: &str| BackupTargetError::new(&target.title, format!("check {name}"), why);
    match target.backend.get(name).await? {
        Some(found) if found == archive => Ok(()),
        Some(_) => Err(fail("the stored file differs from the written one")),
        None => Err(fail("the written file is missing")),
    }
}

/// The result of [`delete_archives`].
#[derive(Default)]
struct ArchiveDeletionResult {
    /// The names of the archives that were deleted.
    removed: Vec<String>,
    /// The archives that still exist.
    remaining: Vec<ArchiveEntry>,
    /// Why the first of the remaining archives could not be deleted.
    error: Option<BackupTargetError>,
}

/// Deletes the `surplus` archives, oldest first, and stops at the first failure.
async fn delete_archives(
    target: &BackupLocation,
    surplus: Vec<ArchiveEntry>,
) -> ArchiveDeletionResult {
    let mut deletion = ArchiveDeletionResult::default();
    for entry in surplus.into_iter().rev() {
        // If one archive cannot be deleted, the others probably cannot either.
        if deletion.error.is_none() {
            match target.backend.delete(&entry.name).await {
                Ok(()) => {
                    deletion.removed.push(entry.name);
                    continue;
                }
                Err(error) => deletion.error = Some(error),
            }
        }
        deletion.remaining.push(entry);
    }
    deletion
}

/// Reads the archive that `target` names, or else the newest archive at `target`. `cluster` limits
/// the search to clusters with that name.
///
/// # Errors
///
/// Fails if the target cannot be read, if it has no such archive, or if it has archives of several
/// clusters and none of those clusters was restored from all the others.
pub async fn download_archive(
    target: &BackupLocation,
    cluster: Option<&Name>,
) -> Result<FoundArchive, BackupTargetError> {
    let fail = |why: String| BackupTargetError::new(&target.title, "find a backup", why);

    let mut older = Vec::new();
    let mut passed_over = Vec::new();
    let name = if let Some(name) = &target.file {
        name.clone()
    } else {
        let index = ArchiveIndex::read(target, cluster).await?;
        let candidates =
            choose_cluster_to_restore(&index.archives, cluster).map_err(|several| {
                let title =
                    |entry: &&ArchiveEntry| format!("{} ({})", entry.name, entry.cluster_id);
                let titles: Vec<String> = several.iter().map(title).collect();
                let count = titles.len();
                let latest = titles.join(", ");
                fail(format!("it has backups of {count} clusters; name one: {latest}"))
            })?;

        let mut names = candidates.archives.into_iter().map(|entry| entry.name.clone());
        let latest = names.next().ok_or_else(|| {
            fail("there is no backup; give the location that `raptor backup` wrote to".to_owned())
        })?;
        older = names.take(OLDER_MAX).collect();
        passed_over =
            candidates.passed_over.iter().take(OLDER_MAX).map(|entry| entry.name.clone()).collect();
        latest
    };

    match target.backend.get(&name).await? {
        Some(bytes) => Ok(FoundArchive { name, bytes, older, passed_over }),
        None if older.is_empty() => Err(fail(format!("there is no {name}"))),
        None => Err(fail(format!("{name} does not exist; older ones are {}", older.join(", ")))),
    }
}

/// The content of `raptor.index.json`: the archives at a backup target, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ArchiveIndex {
    version: u32,
    #[serde(default)]
    pub(super) archives: Vec<ArchiveEntry>,
}

/// The name and header of one archive in an [`ArchiveIndex`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ArchiveEntry {
    pub name: String,
    pub cluster: Name,
    pub cluster_id: ClusterId,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "AncestorClusters::is_empty")]
    pub ancestors: AncestorClusters,
}

impl ArchiveEntry {
    pub(super) fn new(name: String, head: &ArchiveHeader) -> Self {
        Self {
            name,
            cluster: head.cluster.clone(),
            cluster_id: head.cluster_id,
            created_at: head.created_at,
            ancestors: head.ancestors.clone(),
        }
    }

    fn is_of(&self, cluster: Option<&Name>) -> bool {
        cluster.is_none_or(|cluster| self.cluster == *cluster)
    }
}

/// The archives from which a cluster can be restored, at a backup target that several clusters may
/// share.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RestoreCandidates<'e> {
    /// The archives of the chosen cluster, followed by its ancestors' archives from before the
    /// restore, each newest first.
    pub(super) archives: Vec<&'e ArchiveEntry>,
    /// The latest archive of each ancestor that kept running after the restore.
    pub(super) passed_over: Vec<&'e ArchiveEntry>,
}

impl ArchiveIndex {
    /// Reads the target's index. If the index lists no archive of `cluster`, also searches the
    /// target for archives, because a readable index may still be incomplete.
    pub(super) async fn read(
        target: &BackupLocation,
        cluster: Option<&Name>,
    ) -> Result<Self, BackupTargetError> {
        let text = target.backend.get(INDEX).await?.unwrap_or_default();
        let fail =
            |why: String| BackupTargetError::new(&target.title, format!("read {INDEX}"), why);
        let mut index = match serde_json::from_slice::<Self>(&text) {
            Ok(index) if index.version > INDEX_VERSION => {
                let why = format!(
                    "a newer version of raptor wrote it (format version {})",
                    index.version
                );
                return Err(fail(why));
            }
            Ok(index) => index,
            Err(_) => Self { version: INDEX_VERSION, archives: Vec::new() },
        };

        // Ignore names that contain a path.
        index.archives.retain(|entry| names_in(entry.name.as_bytes()).contains(&entry.name));
        if !index.archives.iter().any(|entry| entry.is_of(cluster)) {
            let found = search_archives(target, &text, cluster).await;
            index.archives.extend(found);
        }
        index.sort();
        Ok(index)
    }

    pub(super) async fn write(&self, target: &BackupLocation) -> Result<(), BackupTargetError> {
        let text = serde_json::to_vec_pretty(self).map_err(|error| {
            BackupTargetError::new(&target.title, "list the backups", error.to_string())
        })?;
        target.backend.put(INDEX, &text).await
    }

    /// Adds an archive to the index. Removes and returns the same cluster's archives beyond the
    /// newest `keep`.
    pub(super) fn add_and_prune(&mut self, entry: ArchiveEntry, keep: usize) -> Vec<ArchiveEntry> {
        let cluster_id = entry.cluster_id;
        self.archives.retain(|known| known.name != entry.name);
        self.archives.push(entry);
        self.sort();

        let mut kept = 0;
        let mut surplus = Vec::new();
        self.archives.retain(|entry| {
            let is_ours = entry.cluster_id == cluster_id;
            kept += usize::from(is_ours);
            let stays = !is_ours || kept <= keep;
            if !stays {
                surplus.push(entry.clone());
            }
            stays
        });
        surplus
    }

    /// Adds archives back to the index after they could not be deleted.
    pub(super) fn reinsert(&mut self, entries: Vec<ArchiveEntry>) {
        self.archives.extend(entries);
        self.sort();
    }

    fn sort(&mut self) {
        self.archives.sort_by(|left, right| {
            (right.created_at, &right.name).cmp(&(left.created_at, &left.name))
        });
    }
}

/// Chooses the cluster to restore, among all clusters that have `archives`.
///
/// The chosen cluster is the one that was restored from the backups of all the others. It has
/// replaced them, even if they kept running. If there is no such cluster, the error has the newest
/// archive of each, so that the user can choose.
pub(super) fn choose_cluster_to_restore<'e>(
    archives: &'e [ArchiveEntry],
    cluster: Option<&Name>,
) -> Result<RestoreCandidates<'e>, Vec<&'e ArchiveEntry>> {
    let mut found: Vec<&ArchiveEntry> =
        archives.iter().filter(|entry| entry.is_of(cluster)).collect();
    // Only a drill has another name than the cluster that it was restored from, and it replaces nothing.
    let names: BTreeMap<ClusterId, &Name> =
        found.iter().map(|entry| (entry.cluster_id, &entry.cluster)).collect();
    found.retain(|entry| {
        entry.ancestors.keys().filter_map(|id| names.get(id)).all(|name| **name == entry.cluster)
    });
    if found.is_empty() {
        return Ok(RestoreCandidates::default());
    }

    let mut seen = BTreeSet::new();
    let latest: Vec<&ArchiveEntry> =
        found.iter().copied().filter(|entry| seen.insert(entry.cluster_id)).collect();
    let mut successors = latest.clone();
    successors.retain(|entry| {
        !latest.iter().any(|other| other.ancestors.contains_key(&entry.cluster_id))
    });
    let [successor] = successors.as_slice() else { return Err(latest) };

    let (mut chosen, others): (Vec<&ArchiveEntry>, Vec<&ArchiveEntry>) =
        found.into_iter().partition(|entry| entry.cluster_id == successor.cluster_id);
    let is_before_restore = |entry: &ArchiveEntry| {
        successor.ancestors.get(&entry.cluster_id).is_some_and(|at| entry.created_at <= *at)
    };
    chosen.extend(others.into_iter().filter(|entry| is_before_restore(entry)));

    let mut passed_over = latest;
    passed_over
        .retain(|entry| entry.cluster_id != successor.cluster_id && !is_before_restore(entry));
    Ok(RestoreCandidates { archives: chosen, passed_over })
}

/// Searches for archives of `cluster` in the target's file listing and in the text of a `damaged`
/// index. Only names that raptor generates are considered, because other files belong to the user.
async fn search_archives(
    target: &BackupLocation,
    damaged: &[u8],
    cluster: Option<&Name>,
) -> Vec<ArchiveEntry> {
    // A target that cannot list its files must not make the backup fail.
    let listing = target.backend.listing().await.unwrap_or_default();
    let mut names: Vec<String> = names_in(&listing).union(&names_in(damaged)).cloned().collect();
    names.retain(|name| cluster.is_none_or(|cluster| name.starts_with(&format!("{cluster}-"))));
    // A name ends with the archive's time, so this sorts the newest first.
    names.sort_by(|left, right| time_in(right).cmp(time_in(left)));
    names.truncate(REBUILT_MAX);

    let entries = names.into_iter().map(|name| async move {
        let head = ArchiveHeader::read(&target.backend.get(&name).await.ok()??).ok()?;
        if name != archive_file_name(&head) {
            return None;
        }
        Some(ArchiveEntry::new(name, &head)).filter(|entry| entry.is_of(cluster))
    });
    futures_util::stream::iter(entries)
        .buffered(CONCURRENT_READS)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// Extracts all archive names from a text of any format, such as XML, HTML or damaged JSON.
fn names_in(text: &[u8]) -> BTreeSet<String> {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    let words =
        text.split(|byte| !is_plain(byte)).filter_map(|word| std::str::from_utf8(word).ok());
    words
        .filter(|word| word.ends_with(ARCHIVE_SUFFIX) && word.len() <= NAME_LENGTH_MAX)
        .map(str::to_owned)
        .collect()
}

fn time_in(name: &str) -> &str {
    name.rsplit_once('-').map_or(name, |(_, time)| time)
}

/// Returns the file name for an archive with this header, such as
/// `default-20261121T180000.123Z.raptor`.
pub(super) fn archive_file_name(head: &ArchiveHeader) -> String {
    let time: String = head
        .created_at
        .to_string()
        .chars()
        .filter(|character| !"-:".contains(*character))
        .collect();
    format!("{}-{time}{ARCHIVE_SUFFIX}", head.cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(cluster: u64, created_ms: u64, ancestors: &[(u64, u64)]) -> ArchiveEntry {
        let name: Name = "default".parse().unwrap();
        let id = |nonce| ClusterId::derive(nonce, &"default".parse().unwrap());
        let restored = |(nonce, at): &(u64, u64)| (id(*nonce), Timestamp::from_millis(*at));
        ArchiveEntry {
            name: format!("{cluster}-{created_ms}{ARCHIVE_SUFFIX}"),
            cluster: name,
            cluster_id: id(cluster),
            created_at: Timestamp::from_millis(created_ms),
            ancestors: ancestors.iter().map(restored).collect(),
        }
    }

    fn index(archives: Vec<ArchiveEntry>) -> ArchiveIndex {
        let mut index = ArchiveIndex { version: INDEX_VERSION, archives };
        index.sort();
        index
    }

    #[test]
    fn cluster_deletes_only_its_own_old_backups() {
        let mut index = index(vec![entry(1, 1, &[]), entry(1, 2, &[])]);
        for at in 3..9 {
            assert!(index.add_and_prune(entry(2, at, &[(1, 2)]), 6).is_empty());
        }
        let surplus = index.add_and_prune(entry(2, 9, &[(1, 2)]), 3);
        assert_eq!(surplus.len(), 4);
        assert!(surplus.iter().all(|entry| entry.cluster_id == index.archives[0].cluster_id));
        assert_eq!(index.archives.len(), 5, "two of the first cluster, three of the second");
    }

    #[test]
    fn backups_of_a_restored_cluster_are_preferred_to_those_of_the_original() {
        let chosen = |archives: Vec<ArchiveEntry>| {
            let archives = index(archives).archives;
            let names = |found: Vec<&ArchiveEntry>| -> Vec<String> {
                found.into_iter().map(|entry| entry.name.replace(ARCHIVE_SUFFIX, "")).collect()
            };
            let both =
                |choice: RestoreCandidates<'_>| (names(choice.archives), names(choice.passed_over));
            choose_cluster_to_restore(&archives, None).map(both).map_err(names)
        };
        let names =
            |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let some = |found: &[&str], passed_over: &[&str]| Ok((names(found), names(passed_over)));
        assert_eq!(chosen(vec![]), some(&[], &[]));
        let restored = vec![entry(1, 10, &[]), entry(2, 30, &[(1, 20)])];
        assert_eq!(chosen(restored.clone()), some(&["2-30", "1-10"], &[]));
        for later in [25, 35] {
            let both_live = [restored.clone(), vec![entry(1, later, &[])]].concat();
            assert_eq!(chosen(both_live), some(&["2-30", "1-10"], &[&format!("1-{later}")]));
        }
        let again = [restored.clone(), vec![entry(3, 50, &[(1, 20), (2, 40)])]].concat();
        assert_eq!(chosen(again), some(&["3-50", "2-30", "1-10"], &[]));
        let twins = [restored, vec![entry(3, 50, &[(1, 40)])]].concat();
        assert_eq!(chosen(twins), Err(names(&["3-50", "2-30", "1-10"])));
        let strangers = vec![entry(1, 10, &[]), entry(2, 30, &[])];
        assert_eq!(chosen(strangers), Err(names(&["2-30", "1-10"])));
    }

    #[test]
    fn backup_names_are_found_in_any_kind_of_listing() {
        let name = "default-20261121T180000.123Z.raptor";
        for text in [
            format!("{{\"archives\": [{{\"name\": \"{name}\", \"clus"),
            format!("<Key>directory/{name}</Key><Key>directory/other.txt</Key>"),
            format!("<a href=\"{name}\">{name}</a>"),
            format!("-rw-r--r-- 1 me me 7 Nov 21 18:00 {name}\r\n"),
        ] {
            assert_eq!(names_in(text.as_bytes()), [name.to_owned()].into(), "{text}");
        }
    }
}
