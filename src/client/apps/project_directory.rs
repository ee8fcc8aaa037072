//! Builds the file manifest of a new revision from the project directory and the manifests of
//! earlier revisions.
//!
//! A manifest lists the project files that services mount. A *written* path is one that a service
//! may write to, so a deploy merges its changes into the member's data. Every other mount is a
//! read-only copy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raptor_api::ApiClient;
use raptor_api::blobs::{BlobKind, GetBlob};
use raptor_api::request::ListProjectFiles;
use raptor_machines::config::artefact_directory::digest_of;
use raptor_model::manifest::{
    COPY_ROOT, Entry, MANIFEST_BYTES_MAX, Manifest, PackLocation, ProjectPath, Tree, is_within,
    mark_live_data_mounts, path_in_app_directory, project_paths, subtree, subtree_digest,
    writable_paths,
};
use raptor_model::service::{Mount, MountSource, paths_overlap};
use raptor_model::{AppRecord, AppSpec, Revision, ServiceName};
use raptor_store::secrets::AppKey;
use raptor_sys::task::spawn_blocking;
use serde::Serialize;

use crate::apps::project_scan::Scan;
use crate::apps::project_upload::{Upload, group_into_packs};
use crate::error::CommandError;

/// The maximum number of deleted files that a plan lists by name.
const LISTED_MAX: usize = 20;

/// The project files that a new revision mounts, compared with those that the cluster already has.
#[derive(Debug, Default)]
pub struct MountedFiles {
    /// The packs and the manifest that must be sent to the member.
    pub upload: Arc<Upload>,
    /// The mounts of each service, with the resolved paths and the digests of their files.
    mounts: BTreeMap<ServiceName, Vec<Mount>>,
    /// The digest of the manifest, or `None` if no service mounts project files.
    manifest: Option<String>,
    pub changes: FileChanges,
    pub warnings: Vec<String>,
}

/// The changes that the user has made to project files in paths that services write to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FileChanges {
    /// The number of new and changed files.
    pub changed: usize,
    /// The number of files that are sent to writable paths which no stored revision mounts. The
    /// member may still have such a path, as after `service rm`, so only the member knows whether
    /// these files change anything.
    pub offered: usize,
    /// The paths of the files that the deploy deletes on the member.
    pub deleted: BTreeSet<String>,
    /// Paths whose earlier files the member cannot list. The deploy may delete any of them.
    pub unknown: BTreeSet<String>,
}

impl FileChanges {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the deploy may delete files on the member, which needs the user's
    /// confirmation.
    pub fn removes_data(&self) -> bool {
        !self.deleted.is_empty() || !self.unknown.is_empty()
    }

    /// Formats the changes as lines of a deploy plan.
    pub fn lines(&self) -> Vec<String> {
        let count = self.changed + self.deleted.len();
        let what = if count == 1 { "file changes" } else { "files change" };
        let mut lines = Vec::new();
        if count > 0 {
            lines.push(format!("{count} {what} in paths that services write to"));
        }
        lines.extend(self.deleted.iter().take(LISTED_MAX).map(|path| format!("  - {path}")));
        let more = self.deleted.len().saturating_sub(LISTED_MAX);
        if more > 0 {
            lines.push(format!("  - and {more} more"));
        }
        lines.extend(self.unknown.iter().map(|path| {
            format!(
                "  ? {path}: the previously deployed files are unknown; files that were removed locally \
                 will be deleted"
            )
        }));
        if self.offered > 0 {
            let what = if self.offered == 1 { "file is" } else { "files are" };
            lines.push(format!(
                "{} {what} sent to paths that services write to, and merged with any data that the member has there",
                self.offered
            ));
        }
        lines
    }
}

impl MountedFiles {
    /// Reads the files that the services in `only` (all services if it is empty) mount from
    /// `directory`, and encrypts the new ones with `key`.
    pub async fn gather(
        client: &ApiClient,
        directory: &str,
        record: &AppRecord,
        spec: &AppSpec,
        only: &[ServiceName],
        key: AppKey,
    ) -> Result<Self, CommandError> {
        if spec.services.values().flat_map(project_paths).next().is_none() {
            return Ok(Self::default());
        }

        let mut earlier = DeployedFiles::from_record(record, key);
        earlier.stored = client.call(&ListProjectFiles).await?;
        for old in &earlier.specs {
            let Some(digest) = &old.manifest else { continue };
            if earlier.stored.contains(digest) && !earlier.manifests.contains_key(digest) {
                let bytes =
                    client.download(&GetBlob::new(BlobKind::ProjectFile, digest.clone())).await?;
                let found = match old.files_key {
                    Some(_) => earlier.key.open_manifest(&bytes),
                    None => Manifest::parse(&bytes),
                };
                if let Ok(manifest) = found {
                    earlier.manifests.insert(digest.clone(), manifest);
                }
            }
        }

        let directory = PathBuf::from(directory);
        let mut new = spec.clone();
        let only = only.to_vec();
        let read = spawn_blocking(move || Self::read(&directory, &mut new, &only, &earlier));
        read.await.map_err(|error| CommandError::bug(error.to_string()))?
    }

    /// Makes `spec`, for which these files were gathered, refer to them.
    pub fn apply_to(&self, spec: &mut AppSpec) {
        spec.manifest.clone_from(&self.manifest);
        for (name, service) in &mut spec.services {
            if let Some(mounts) = self.mounts.get(name) {
                service.mounts.clone_from(mounts);
            }
        }
    }

    /// Does the blocking part of [`Self::gather`]: scans and hashes the files, and builds the
    /// manifest.
    fn read(
        directory: &Path,
        spec: &mut AppSpec,
        only: &[ServiceName],
        earlier: &DeployedFiles,
    ) -> Result<Self, CommandError> {
        let is_chosen = |name: &ServiceName| only.is_empty() || only.contains(name);
        let mut scan = Scan::new(directory)?;
        let mut paths = Vec::new();
        for source in mount_sources(spec, &is_chosen) {
            if let MountSource::Project { path, .. } = source {
                *path = scan.resolve(path)?;
                paths.push(path.clone());
            }
        }
        scan.check_size(&paths)?;
        for path in &paths {
            scan.add(path)?;
        }

        let written = [writable_paths(spec), earlier.data_paths.clone()].concat();
        for (_, service) in spec.services.iter_mut().filter(|(name, _)| is_chosen(name)) {
            mark_live_data_mounts(service, &written);
        }

        let before = earlier.written();
        let mut manifest =
            Manifest { key: earlier.key.to_text().to_string(), ..Manifest::default() };
        keep_files_of_other_services(
            &mut manifest,
            &mounts(spec, &|name| !is_chosen(name)),
            earlier,
            &before,
        )?;
        let mut warnings =
            add_written_paths(&mut manifest, &mounts(spec, &is_chosen), &scan, earlier, &before);

        for source in mount_sources(spec, &is_chosen) {
            let MountSource::Project { path, digest, is_written } = source else { continue };
            let top = path_in_app_directory(path);
            *digest =
                earlier.digest(if *is_written { &manifest.written } else { &scan.tree }, &top);
            if !*is_written {
                let copy = subtree(&scan.tree, &top)
                    .map(|(path, entry)| (path.replacen(&top, COPY_ROOT, 1), entry.clone()));
                manifest.copies.insert(digest.clone(), copy.collect());
            }
        }

        warnings.extend(update_shared_file_mounts(
            spec,
            &is_chosen,
            earlier,
            &before,
            &manifest.written,
        ));
        let changes =
            find_file_changes(&mounts(spec, &is_chosen), &manifest.written, earlier, &before);
        let (digest, upload) = prepare_upload(manifest, &scan, earlier)?;
        spec.manifest = Some(digest);
        let mounts =
            spec.services.iter().map(|(name, service)| (name.clone(), service.mounts.clone()));
        Ok(Self {
            upload: Arc::new(upload),
            mounts: mounts.collect(),
            manifest: spec.manifest.clone(),
            changes,
            warnings: scan.warnings.into_iter().chain(warnings).collect(),
        })
    }
}

/// The project files that earlier revisions of the app have brought to the cluster.
#[derive(Debug)]
struct DeployedFiles {
    /// The key that encrypts the app's project files.
    key: AppKey,
    /// The revisions that the document still has. Later entries are more likely to match the files
    /// on the member's disk.
    specs: Vec<AppSpec>,
    /// The manifests of those revisions that the member still has, keyed by digest.
    manifests: BTreeMap<String, Manifest>,
    /// The digests of all manifests and packs that the member has.
    stored: BTreeSet<String>,
    /// The project paths in which services have written data.
    data_paths: Vec<String>,
}

impl DeployedFiles {
    /// Collects the revisions and data paths of `record`. The caller fills in `manifests` and
    /// `stored`.
    fn from_record(record: &AppRecord, key: AppKey) -> Self {
        let is_desired = |revision: &Revision| {
            revision == record.intent.desired.revision()
                && !record.failed.contains_key(&record.intent.desired)
        };
        let mut revisions: Vec<&Revision> = record.intent.revisions.keys().collect();
        revisions.sort_by_key(|&revision| {
            let deploys =
                record.intent.deploys.iter().filter(|(attempt, _)| attempt.revision() == revision);
            let at = deploys.map(|(_, deploy)| deploy.at.as_millis()).max();
            (is_desired(revision), record.last_good.as_ref() == Some(revision), at)
        });
        Self {
            specs: revisions
                .into_iter()
                .filter_map(|revision| record.spec(revision).cloned())
                .collect(),
            data_paths: record
                .owners
                .keys()
                .filter(|key| key.is_project_path())
                .map(ToString::to_string)
                .collect(),
            manifests: BTreeMap::new(),
            stored: BTreeSet::new(),
            key,
        }
    }

    /// Returns the digest of the files in `tree` at and below the path `top`. The hash is keyed,
    /// because it appears in the document, and the content of a small file could otherwise be
    /// guessed.
    fn digest(&self, tree: &Tree, top: &str) -> String {
        self.key.keyed_hash::<32>(subtree_digest(tree, top).as_bytes())
    }

    /// Returns the writable mounts of all earlier revisions, each with its manifest if the member
    /// has it.
    fn mounts(&self) -> impl Iterator<Item = (ProjectPath<'_>, Option<&Manifest>)> {
        self.specs.iter().flat_map(move |spec| {
            let manifest = spec.manifest.as_ref().and_then(|digest| self.manifests.get(digest));
            let mounts = spec.services.values().flat_map(project_paths);
            mounts.filter(|mount| mount.is_written).map(move |mount| (mount, manifest))
        })
    }

    /// Returns the files that were most recently deployed to each writable path.
    fn written(&self) -> Tree {
        let mut tree = Tree::new();
        let empty = Tree::new();
        for (mount, manifest) in self.mounts() {
            let from = manifest.map_or(&empty, |manifest| &manifest.written);
            replace_subtree(&mut tree, &path_in_app_directory(mount.path), from);
        }
        tree
    }

    /// Finds the file content with the hash `sha256` in an existing pack. Returns its position and
    /// the pack's size in bytes.
    fn piece(&self, sha256: &str) -> Option<(&PackLocation, u64)> {
        let digests = self.specs.iter().rev().filter_map(|spec| spec.manifest.as_ref());
        digests.filter_map(|digest| self.manifests.get(digest)).find_map(|manifest| {
            let piece = manifest.pieces.get(sha256)?;
            Some((piece, *manifest.packs.get(&piece.pack)?))
        })
    }
}

fn mount_sources<'s>(
    spec: &'s mut AppSpec,
    is_selected: &dyn Fn(&ServiceName) -> bool,
) -> Vec<&'s mut MountSource> {
    let services = spec.services.iter_mut().filter(|(name, _)| is_selected(name));
    services.flat_map(|(_, service)| &mut service.mounts).map(|mount| &mut mount.source).collect()
}

fn mounts<'s>(
    spec: &'s AppSpec,
    is_selected: &dyn Fn(&ServiceName) -> bool,
) -> Vec<ProjectPath<'s>> {
    let services = spec.services.iter().filter(|(name, _)| is_selected(name));
    services.flat_map(|(_, service)| project_paths(service)).collect()
}

/// Replaces the subtree at `top` in `tree` with the same subtree of `from`.
fn replace_subtree(tree: &mut Tree, top: &str, from: &Tree) {
    tree.retain(|path, _| !is_within(path, top));
    tree.extend(subtree(from, top).map(|(path, entry)| (path.clone(), entry.clone())));
}

/// Copies into `manifest` the deployed files of `mounts`, which belong to services that `--service`
/// leaves unchanged.
fn keep_files_of_other_services(
    manifest: &mut Manifest,
    mounts: &[ProjectPath<'_>],
    earlier: &DeployedFiles,
    before: &Tree,
) -> Result<(), CommandError> {
    for mount in mounts {
        if mount.is_written {
            replace_subtree(&mut manifest.written, &path_in_app_directory(mount.path), before);
            continue;
        }
        let Some(copy) = earlier.manifests.values().find_map(|old| old.copies.get(mount.digest))
        else {
            let reason = format!("the member lacks {}, which another service mounts", mount.path);
            return Err(CommandError::user(reason).with_hint("deploy without --service"));
        };
        manifest.copies.insert(mount.digest.to_owned(), copy.clone());
    }
    Ok(())
}

/// Adds the scanned files of the writable `mounts` to `manifest`. Returns warnings about mounted
/// paths that do not exist on this host.
fn add_written_paths(
    manifest: &mut Manifest,
    mounts: &[ProjectPath<'_>],
    scan: &Scan,
    earlier: &DeployedFiles,
    before: &Tree,
) -> BTreeSet<String> {
    let (here, missing): (Vec<&ProjectPath<'_>>, Vec<&ProjectPath<'_>>) =
        mounts.iter().partition(|mount| scan.tree.contains_key(&path_in_app_directory(mount.path)));
    for mount in here.into_iter().filter(|mount| mount.is_written) {
        replace_subtree(&mut manifest.written, &path_in_app_directory(mount.path), &scan.tree);
    }
    let mut warnings = BTreeSet::new();
    for mount in missing {
        let top = path_in_app_directory(mount.path);
        // The data may have been deployed from another host, so its absence here is not a deletion.
        if mount.is_written && earlier.mounts().any(|(old, _)| paths_overlap(old.path, mount.path))
        {
            replace_subtree(&mut manifest.written, &top, before);
            continue;
        }
        warnings.insert(format!(
            "{} does not exist on this computer, so it starts as an empty directory. To mount a path on a \
             member, use its absolute path",
            mount.path
        ));
    }
    warnings
}

/// Updates the mount digests of the services that are not being deployed, but that mount a writable
/// file which this deploy changes. The new digest replaces their tasks too. Returns a warning for
/// each such mount.
///
/// A container keeps the file that it started with, so its later writes would otherwise be lost.
fn update_shared_file_mounts(
    spec: &mut AppSpec,
    is_chosen: &dyn Fn(&ServiceName) -> bool,
    earlier: &DeployedFiles,
    before: &Tree,
    new: &Tree,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, service) in spec.services.iter_mut().filter(|(name, _)| !is_chosen(name)) {
        for mount in &mut service.mounts {
            let MountSource::Project { path, digest, is_written: true } = &mut mount.source else {
                continue;
            };
            let top = path_in_app_directory(path);
            let is_file =
                before.get(&top).or(new.get(&top)).is_some_and(|entry| !entry.is_directory());
            if is_file && subtree_digest(before, &top) != subtree_digest(new, &top) {
                *digest = earlier.digest(new, &top);
                warnings.push(format!(
                    "{name} is replaced, too: it mounts the file {path}, which changes"
                ));
            }
        }
    }
    warnings
}

/// Compares the `new` files of the writable `mounts` with those that were deployed `before`.
fn find_file_changes(
    mounts: &[ProjectPath<'_>],
    new: &Tree,
    earlier: &DeployedFiles,
    before: &Tree,
) -> FileChanges {
    let mut changes = FileChanges::default();
    let mut touched = BTreeSet::new();
    let mut offered = BTreeSet::new();
    for mount in mounts.iter().filter(|mount| mount.is_written) {
        let top = path_in_app_directory(mount.path);
        let last = earlier.mounts().filter(|(old, _)| paths_overlap(old.path, mount.path)).last();
        let counted = if last.is_some() { &mut touched } else { &mut offered };
        for (path, entry) in subtree(new, &top) {
            if !entry.is_directory() && !before.get(path).is_some_and(|old| old.is_same(entry)) {
                counted.insert(path.clone());
            }
        }
        for (path, old) in subtree(before, &top) {
            if !old.is_directory() && new.get(path).is_none_or(Entry::is_directory) {
                changes.deleted.insert(mount.display_path(path));
            }
        }
        if new.contains_key(&top) && matches!(last, Some((old, None)) if old.digest != mount.digest)
        {
            changes.unknown.insert(mount.path.to_owned());
        }
    }
    FileChanges { changed: touched.len(), offered: offered.difference(&touched).count(), ..changes }
}

/// Assigns each file of `manifest` to an existing or a new pack. Returns the digest of the
/// manifest, and what must be uploaded.
fn prepare_upload(
    mut manifest: Manifest,
    scan: &Scan,
    earlier: &DeployedFiles,
) -> Result<(String, Upload), CommandError> {
    // A change of modification times alone must not create a new revision.
    for digest in earlier.specs.iter().rev().filter_map(|spec| spec.manifest.as_ref()) {
        if let Some(old) = earlier.manifests.get(digest).filter(|old| old.is_same(&manifest))
            && old.packs.keys().all(|pack| earlier.stored.contains(pack))
        {
            let reused = old.packs.keys().chain([digest]).cloned().collect();
            return Ok((digest.clone(), Upload { reused, ..Upload::default() }));
        }
    }

    let files = manifest.trees().flat_map(Tree::values).filter_map(Entry::file_digest_and_size);
    let sizes: BTreeMap<String, u64> =
        files.map(|(sha256, size)| (sha256.to_owned(), size)).collect();
    let mut used: BTreeMap<&str, u64> = BTreeMap::new();
    for (sha256, size) in &sizes {
        if let Some((piece, _)) = earlier.piece(sha256).filter(|(piece, _)| piece.is_sealed) {
            *used.entry(piece.pack.as_str()).or_default() += AppKey::sealed_size(*size);
        }
    }

    // One small file must not keep a large pack on all members for ever.
    let is_worth_reusing = |pack: &str, size: u64| {
        earlier.stored.contains(pack) && used.get(pack).is_some_and(|used| *used >= size / 2)
    };
    let mut new = Vec::new();
    for sha256 in sizes.into_keys() {
        match (earlier.piece(&sha256), scan.files.get(&sha256)) {
            (Some((piece, size)), local)
                if local.is_none() || is_worth_reusing(&piece.pack, size) =>
            {
                manifest.packs.insert(piece.pack.clone(), size);
                manifest.pieces.insert(sha256, piece.clone());
            }
            (_, local) => new.extend(local.cloned()),
        }
    }

    let reused =
        manifest.packs.keys().filter(|pack| earlier.stored.contains(*pack)).cloned().collect();
    let packs = group_into_packs(new, &mut manifest, &earlier.key)?;
    let bytes = earlier.key.seal_manifest(&manifest);
    let bytes = bytes.ok_or_else(|| CommandError::bug("a manifest cannot be encrypted"))?;
    if bytes.len() as u64 > MANIFEST_BYTES_MAX {
        let error = CommandError::usage("the list of the mounted files is larger than 512 MiB");
        return Err(
            error.with_hint("copy the files to a member, and mount them by their absolute path")
        );
    }
    let digest = digest_of(&bytes);
    Ok((digest.clone(), Upload { packs, manifest: Some((digest, bytes)), reused }))
}

#[cfg(test)]
mod tests;
