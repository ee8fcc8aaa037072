//! Writes, verifies, reads and deletes backups.

use raptor_model::Name;
use serde::Serialize;

use crate::backup::archive::ArchiveHeader;
use crate::backup::error::BackupStoreError;
use crate::backup::index::{ArchiveEntry, ArchiveIndex, choose, name_of};
use crate::backup::store::BackupLocation;

/// Largest archive, in bytes.
pub const ARCHIVE_SIZE_MAX: u64 = 1024 * 1024 * 1024;

/// Most other archives to name, of each kind.
const OLDER_MAX: usize = 5;

/// Result of writing a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackupReceipt {
    /// The archive's name at the target.
    pub name: String,
    /// Its size in bytes.
    pub bytes: usize,
    /// Older ones that were deleted.
    pub removed: Vec<String>,
    /// Why an older one could not be deleted. The backup itself is valid.
    pub left: Option<BackupStoreError>,
}

/// An archive that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundArchive {
    /// Its name at the target.
    pub name: String,
    /// The archive.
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
    let (removed, stay, left) = take_away(target, surplus).await;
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
async fn take_away(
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

/// Reads the archive that `target` names, or else the latest (of `cluster`).
///
/// # Errors
/// There is no archive, there are those of several clusters, or the target fails.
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
