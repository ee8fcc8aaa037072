//! Writes, verifies, reads and deletes backups.
//!
//! `raptor.index.json` lists the archives of a backup target, the latest first, since some targets cannot
//! list files. It contains only names; archives protect themselves. A lost or damaged index is rebuilt.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use raptor_model::{ClusterId, Name, Timestamp};
use serde::{Deserialize, Serialize};

use crate::backup::BackupStoreError;
use crate::backup::archive::{AncestorClusters, ArchiveHeader};
use crate::backup::store::{BackupLocation, ENDING};

/// Largest archive, in bytes.
pub const ARCHIVE_SIZE_MAX: u64 = 1024 * 1024 * 1024;

/// Most other archives to name, of each kind.
const OLDER_MAX: usize = 5;

const INDEX: &str = "raptor.index.json";
const INDEX_VERSION: u32 = 1;

/// Most archives to read when rebuilding an index: the latest.
const REBUILT_MAX: usize = 64;

/// Archives to read at the same time for that.
const CONCURRENT: usize = 4;

const NAME_LENGTH_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackupReceipt {
    pub name: String,
    pub bytes: usize,
    /// Older ones that were deleted.
    pub removed: Vec<String>,
    /// Why an older one could not be deleted. The backup itself is valid.
    pub left: Option<BackupStoreError>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundArchive {
    pub name: String,
    pub bytes: Vec<u8>,
    /// Older ones at the same target, the latest first.
    pub older: Vec<String>,
    /// The latest archive of each ancestor of its cluster that kept running after the restore.
    pub passed_over: Vec<String>,
}

/// Writes `archive` to `target`, verifies it, and keeps the latest `keep` archives of its cluster. A failed
/// attempt leaves nothing behind.
pub async fn write(
    target: &BackupLocation,
    head: &ArchiveHeader,
    archive: &[u8],
    keep: u32,
) -> Result<BackupReceipt, BackupStoreError> {
    let (name, bytes) = (target.file.clone().unwrap_or_else(|| name_of(head)), archive.len());
    let written = |removed, left| BackupReceipt { name: name.clone(), bytes, removed, left };
    if target.file.is_some() {
        put(target, &name, archive).await?;
        return Ok(written(Vec::new(), None));
    }
    // Read the index first: if it has an unknown format, nothing is changed.
    let mut index = ArchiveIndex::read(target, None).await?;
    let keep = usize::try_from(keep.max(1)).unwrap_or(usize::MAX);
    let surplus = index.add(ArchiveEntry::new(name.clone(), head), keep);
    let kept = async {
        put(target, &name, archive).await?;
        // Every listed archive must exist, so remove it from the list before deleting it.
        index.write(target).await
    };
    if let Err(error) = kept.await {
        // Otherwise each attempt would leave an unlisted archive.
        let _ = target.store.delete(&name).await;
        return Err(error);
    }
    let (removed, stay, left) = delete_archives(target, surplus).await;
    if !stay.is_empty() {
        index.restore(stay);
        index.write(target).await?;
    }
    Ok(written(removed, left))
}

/// Writes one file and verifies it.
async fn put(target: &BackupLocation, name: &str, archive: &[u8]) -> Result<(), BackupStoreError> {
    target.store.put(name, archive).await?;
    let fail = |why: &str| BackupStoreError::new(&target.title, format!("check {name}"), why);
    match target.store.get(name).await? {
        Some(found) if found == archive => Ok(()),
        Some(_) => Err(fail("the stored file differs from the written one")),
        None => Err(fail("the written file is missing")),
    }
}

/// Deletes archives. Returns the names of the deleted ones, those that remain, and why.
async fn delete_archives(
    target: &BackupLocation,
    mut surplus: Vec<ArchiveEntry>,
) -> (Vec<String>, Vec<ArchiveEntry>, Option<BackupStoreError>) {
    // The oldest first.
    surplus.reverse();
    let (mut removed, mut stay, mut left) = (Vec::new(), Vec::new(), None);
    for entry in surplus {
        // If one cannot be deleted, the others probably cannot either.
        if left.is_none() {
            match target.store.delete(&entry.name).await {
                Ok(()) => {
                    removed.push(entry.name);
                    continue;
                }
                Err(error) => left = Some(error),
            }
        }
        stay.push(entry);
    }
    (removed, stay, left)
}

/// Reads the archive that `target` names, or else the latest (of `cluster`). Without `cluster`, archives of
/// several clusters are an error.
pub async fn read(
    target: &BackupLocation,
    cluster: Option<&Name>,
) -> Result<FoundArchive, BackupStoreError> {
    let fail = |why: String| BackupStoreError::new(&target.title, "find a backup", why);
    let index;
    let (name, older, passed_over) = if let Some(name) = &target.file {
        (name.clone(), Vec::new(), Vec::new())
    } else {
        index = ArchiveIndex::read(target, cluster).await?;
        let found = choose(&index.archives, cluster).map_err(|several| {
            let title = |entry: &&ArchiveEntry| format!("{} ({})", entry.name, entry.cluster_id);
            let latest: Vec<String> = several.iter().map(title).collect();
            let (count, latest) = (latest.len(), latest.join(", "));
            fail(format!("it has backups of {count} clusters; name one: {latest}"))
        })?;
        let mut names = found.archives.into_iter().map(|entry| entry.name.clone());
        let latest = names.next().ok_or_else(|| fail("there is no backup".to_owned()))?;
        let passed_over = found.passed_over.into_iter().take(OLDER_MAX);
        let passed_over = passed_over.map(|entry| entry.name.clone()).collect();
        (latest, names.take(OLDER_MAX).collect(), passed_over)
    };
    match target.store.get(&name).await? {
        Some(bytes) => Ok(FoundArchive { name, bytes, older, passed_over }),
        None if older.is_empty() => Err(fail(format!("there is no {name}"))),
        None => Err(fail(format!("{name} does not exist; older ones are {}", older.join(", ")))),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ArchiveIndex {
    version: u32,
    #[serde(default)]
    pub(super) archives: Vec<ArchiveEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveEntry {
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

/// The archives to restore from, where several clusters keep theirs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RestoreCandidates<'e> {
    /// Archives of the chosen cluster, then those of its ancestors from before it was restored; latest first.
    pub(super) archives: Vec<&'e ArchiveEntry>,
    /// The latest archive of each ancestor that kept running after the restore.
    pub(super) passed_over: Vec<&'e ArchiveEntry>,
}

impl ArchiveIndex {
    /// Reads the target's index. If it lists no archive (of `cluster`), searches the target for archives: an
    /// index that can be read may still be wrong.
    pub(super) async fn read(
        target: &BackupLocation,
        cluster: Option<&Name>,
    ) -> Result<Self, BackupStoreError> {
        let text = target.store.get(INDEX).await?.unwrap_or_default();
        let fail = |why: String| BackupStoreError::new(&target.title, format!("read {INDEX}"), why);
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
        // Drop names that contain a path.
        index.archives.retain(|entry| names_in(entry.name.as_bytes()).contains(&entry.name));
        if !index.archives.iter().any(|entry| entry.is_of(cluster)) {
            let found = find(target, &text, cluster).await;
            index.archives.extend(found);
        }
        index.sort();
        Ok(index)
    }

    pub(super) async fn write(&self, target: &BackupLocation) -> Result<(), BackupStoreError> {
        let text = serde_json::to_vec_pretty(self).map_err(|error| {
            BackupStoreError::new(&target.title, "list the backups", error.to_string())
        })?;
        target.store.put(INDEX, &text).await
    }

    /// Adds an archive. Removes the cluster's older ones beyond `keep` from the list and returns them.
    pub(super) fn add(&mut self, entry: ArchiveEntry, keep: usize) -> Vec<ArchiveEntry> {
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

    /// Adds archives again that could not be deleted.
    pub(super) fn restore(&mut self, entries: Vec<ArchiveEntry>) {
        self.archives.extend(entries);
        self.sort();
    }

    fn sort(&mut self) {
        self.archives.sort_by(|left, right| {
            (right.created_at, &right.name).cmp(&(left.created_at, &left.name))
        });
    }
}

/// Chooses one cluster where several keep their archives: the one that was restored from backups of all the
/// others. It replaced them, even if they kept running. If no cluster replaced all others, the error has the
/// latest archive of each, for a person to choose.
pub(super) fn choose<'e>(
    archives: &'e [ArchiveEntry],
    cluster: Option<&Name>,
) -> Result<RestoreCandidates<'e>, Vec<&'e ArchiveEntry>> {
    let found: Vec<&ArchiveEntry> = archives.iter().filter(|entry| entry.is_of(cluster)).collect();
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

/// Finds archives (of `cluster`) by name, in the target's list of files and in the rest of the `damaged`
/// index. Only names that raptor generates count: other files belong to the user.
async fn find(
    target: &BackupLocation,
    damaged: &[u8],
    cluster: Option<&Name>,
) -> Vec<ArchiveEntry> {
    // If the target cannot list files, the backup continues all the same.
    let listing = target.store.listing().await.unwrap_or_default();
    let mut names: Vec<String> = names_in(&listing).union(&names_in(damaged)).cloned().collect();
    names.retain(|name| cluster.is_none_or(|cluster| name.starts_with(&format!("{cluster}-"))));
    // The end of a name is its time.
    names.sort_by(|left, right| time_in(right).cmp(time_in(left)));
    names.truncate(REBUILT_MAX);
    let entries = names.into_iter().map(|name| async move {
        let head = ArchiveHeader::read(&target.store.get(&name).await.ok()??).ok()?;
        let entry = (name == name_of(&head)).then(|| ArchiveEntry::new(name, &head));
        entry.filter(|entry| entry.is_of(cluster))
    });
    futures_util::stream::iter(entries)
        .buffered(CONCURRENT)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// All names of archives in a text of any format.
fn names_in(text: &[u8]) -> BTreeSet<String> {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    let words =
        text.split(|byte| !is_plain(byte)).filter_map(|word| std::str::from_utf8(word).ok());
    words
        .filter(|word| word.ends_with(ENDING) && word.len() <= NAME_LENGTH_MAX)
        .map(str::to_owned)
        .collect()
}

fn time_in(name: &str) -> &str {
    name.rsplit_once('-').map_or(name, |(_, time)| time)
}

/// `default-20261121T180000.123Z.raptor`
pub(super) fn name_of(head: &ArchiveHeader) -> String {
    let time: String = head
        .created_at
        .to_string()
        .chars()
        .filter(|character| !"-:".contains(*character))
        .collect();
    format!("{}-{time}{ENDING}", head.cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(cluster: u64, created_ms: u64, ancestors: &[(u64, u64)]) -> ArchiveEntry {
        let name: Name = "default".parse().unwrap();
        let id = |nonce| ClusterId::derive(nonce, &"default".parse().unwrap());
        let restored = |(nonce, at): &(u64, u64)| (id(*nonce), Timestamp::from_millis(*at));
        ArchiveEntry {
            name: format!("{cluster}-{created_ms}{ENDING}"),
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
            assert!(index.add(entry(2, at, &[(1, 2)]), 6).is_empty());
        }
        let surplus = index.add(entry(2, 9, &[(1, 2)]), 3);
        assert_eq!(surplus.len(), 4);
        assert!(surplus.iter().all(|entry| entry.cluster_id == index.archives[0].cluster_id));
        assert_eq!(index.archives.len(), 5, "two of the first cluster, three of the second");
    }

    #[test]
    fn backups_of_a_restored_cluster_are_preferred_to_those_of_the_original() {
        let chosen = |archives: Vec<ArchiveEntry>| {
            let archives = index(archives).archives;
            let names = |found: Vec<&ArchiveEntry>| -> Vec<String> {
                found.into_iter().map(|entry| entry.name.replace(ENDING, "")).collect()
            };
            let both =
                |choice: RestoreCandidates<'_>| (names(choice.archives), names(choice.passed_over));
            choose(&archives, None).map(both).map_err(names)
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
            format!("<Key>folder/{name}</Key><Key>folder/other.txt</Key>"),
            format!("<a href=\"{name}\">{name}</a>"),
            format!("-rw-r--r-- 1 me me 7 Nov 21 18:00 {name}\r\n"),
        ] {
            assert_eq!(names_in(text.as_bytes()), [name.to_owned()].into(), "{text}");
        }
    }
}
