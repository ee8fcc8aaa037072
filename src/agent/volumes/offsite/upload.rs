//! Brings the volume backups at a backup target up to date.
//!
//! A file is written before the catalog lists it, and is deleted only after the catalog has stopped
//! listing it. So the target stays consistent even if an upload is interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::{ListOwnSnapshots, VolumeBackupResult};
use raptor_machines::config::ArtefactDirectory;
use raptor_machines::config::artefact_directory::digest_of;
use raptor_machines::config::usable::config_from_sections;
use raptor_machines::recovery_key::recipients;
use raptor_model::snapshot::RepositoryReport;
use raptor_model::{AppRecords, EventKind, Timestamp};
use raptor_planner::services::app_files::{
    kept_manifest_digests, never_pulled_images, rollback_images,
};
use raptor_planner::services::replication::{KeptCopyState, kept_copies, volume_groups};
use raptor_snapshots::FileKind;
use raptor_store::secrets::age;
use raptor_sys::clock::{random_bytes, wall_clock};
use raptor_sys::retry::retry_until;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep_until, timeout};
use zeroize::Zeroizing;

use crate::blobs::project_fetcher::PackList;
use crate::volumes::offsite::catalog::{
    Catalog, Mirror, MirrorFile, file_name, password_file_name,
};
use crate::volumes::offsite::directory::{BackupDirectory, PIECE_SIZE};
use crate::volumes::offsite::{check_responsible, image_subject};
use crate::volumes::recovery::list_all_repositories;
use crate::volumes::session::Session;
use crate::volumes::{VolumeContext, kept, unavailable};

/// How often the catalog is saved during an upload. An interrupted upload continues from the last
/// saved catalog.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How long a standby may take to start encrypting a repository for a new recovery key.
const REKEY_TIMEOUT: Duration = Duration::from_secs(20);
const REKEY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a backup waits for the upkeep of a worker's repository, which the worker can prolong.
const WORKER_UPKEEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The kinds of files in a repository. A file refers only to files of later kinds, so files are
/// listed in this order and uploaded in the reverse order.
const KINDS: [FileKind; 5] =
    [FileKind::Snapshot, FileKind::Index, FileKind::Pack, FileKind::Key, FileKind::Config];

/// The state of one backup of all volumes to one target.
struct Upload<'a> {
    agent: &'a VolumeContext,
    directory: BackupDirectory,
    catalog: Catalog,
    /// When this backup began.
    now: Timestamp,
    saved_at: Instant,
    /// The upload limit in bytes per second, or 0 for no limit.
    max_rate: u64,
    result: VolumeBackupResult,
}

/// Uploads the snapshots, project files and images of all apps to `target`, and deletes what has
/// expired there. A failure for one app is listed in the result, and does not stop the backup of
/// the other apps.
pub(super) async fn upload_all_apps(
    agent: &VolumeContext,
    target: &str,
) -> Result<VolumeBackupResult, AgentError> {
    let seen = agent.cluster.observe_fleet().await?;
    let cluster = agent.cluster.id();
    let directory = BackupDirectory::open(agent, target, cluster)?;
    let mut upload = Upload {
        agent,
        catalog: directory.read_catalog().await?.unwrap_or_default(),
        directory,
        now: wall_clock(),
        saved_at: Instant::now(),
        max_rate: config_from_sections(&seen.config, &["volumes"]).volumes.max_rate,
        result: VolumeBackupResult::default(),
    };

    let apps = agent.cluster.apps_with_removed();
    let mut list = list_all_repositories(agent).await?;
    let [uncopied, outdated] = [KeptCopyState::Missing, KeptCopyState::Outdated]
        .map(|state| kept::volumes_whose_copy_is(state, &apps, &seen, &list.repositories));
    for group in &outdated {
        let taken = kept::take_snapshot(agent, &seen, group).await;
        upload.record_error(&format!("the restored data of {}", group.app), taken);
    }
    let saved: BTreeSet<String> = upload.catalog.latest_by_volume(&apps).into_keys().collect();
    for group in &uncopied {
        let taken = kept::take_snapshot(agent, &seen, group).await;
        // The target may still have the last snapshot.
        if let Some(volume) = group.volumes.iter().find(|volume| !saved.contains(&volume.name)) {
            upload.record_error(&volume.name, taken);
        }
    }
    if !uncopied.is_empty() || !outdated.is_empty() {
        list = list_all_repositories(agent).await?;
    }
    list.repositories.retain(|repository| !repository.snapshots.is_empty());
    let is_reachable =
        |node| seen.members.get(&node).is_some_and(|member| !list.silent.contains(&member.name));
    let is_wanted = |repository: &&RepositoryReport| {
        upload.catalog.has_copy_of(repository)
            || repository.snapshots.iter().any(|snapshot| !snapshot.kind.expires())
    };
    let mut repositories: Vec<&RepositoryReport> =
        list.repositories.iter().filter(is_wanted).collect();
    for group in apps.iter().flat_map(|(app, record)| volume_groups(app, record)) {
        let standbys =
            apps[&group.app].ownership.standbys.get(&group.owner).cloned().unwrap_or_default();
        let mut lacks_volume = false;
        for volume in &group.volumes {
            match upload.catalog.choose_source_repository(
                &group,
                &standbys,
                &volume.name,
                &list.repositories,
            ) {
                Some(chosen) if repositories.contains(&chosen) => {}
                Some(chosen) => repositories.push(chosen),
                None => lacks_volume = true,
            }
        }
        if lacks_volume && standbys.iter().any(|node| !is_reachable(*node)) {
            upload.result.errors.push(format!("{}: its standby is unreachable", group.app));
        }
    }

    for kept in apps.iter().flat_map(|(app, record)| kept_copies(app, record, &list.repositories)) {
        if !repositories.contains(&kept.repository) {
            repositories.push(kept.repository);
        }
    }

    for repository in repositories {
        let mirrored = upload.mirror(repository).await;
        upload.record_error(&repository.id.app, mirrored);
    }
    upload.check_other_repositories(&apps).await?;

    upload.check_files().await?;
    for manifest in kept_manifest_digests(&apps) {
        let sent = upload.send_project(&manifest).await;
        upload.record_error("a project directory", sent);
    }
    for image in never_pulled_images(&apps) {
        let sent = upload.send_image(&image).await;
        upload.record_error(&image_subject(&image), sent);
    }
    for image in rollback_images(&apps) {
        // No member need have the image of an old revision.
        if upload.catalog.images.contains_key(&image) || agent.images.has_holder(&image).await {
            let sent = upload.send_image(&image).await;
            upload.record_error(&image_subject(&image), sent);
        }
    }

    for (digest, size) in upload.catalog.expire(&apps, upload.now) {
        upload.catalog.obsolete.extend(upload.directory.piece_names(&digest, size));
    }
    upload.save().await?;
    upload.result.left = upload.delete_obsolete().await.err().map(|error| error.to_string());

    let latest = upload.catalog.latest_by_volume(&apps).into_iter();
    upload.result.volumes = latest.map(|(volume, (_, at))| (volume, at)).collect();
    Ok(upload.result)
}

/// Returns a random element of `all`, or `None` if `all` is empty or no random number is available.
fn sample<T>(all: &[T]) -> Option<&T> {
    all.get((u32::from_le_bytes(random_bytes().ok()?) as usize).checked_rem(all.len())?)
}

/// Returns whether the target has the file with the right content. `config` is the SHA-256 of the
/// repository's config.
async fn is_intact(
    directory: &BackupDirectory,
    config: &str,
    MirrorFile { kind, id, name }: &MirrorFile,
) -> Result<bool, AgentError> {
    let digest = if *kind == FileKind::Config { config } else { id };
    Ok(directory.get(name).await?.is_some_and(|content| digest_of(&content) == digest))
}

impl<'a> Upload<'a> {
    fn record_error(&mut self, subject: &str, result: Result<(), AgentError>) {
        if let Err(error) = result {
            self.result.errors.push(format!("{subject}: {error}"));
        }
    }

    /// Saves the catalog. Fails if another member writes the backups now, or has changed the
    /// catalog at the target.
    async fn save(&mut self) -> Result<(), AgentError> {
        if !self.directory.is_relayed() {
            check_responsible(self.agent).await?;
        }
        if self.directory.read_catalog().await?.unwrap_or_default().serial != self.catalog.serial {
            return Err(AgentError::Conflict(
                "another member has written to it meanwhile".to_owned(),
            ));
        }

        self.saved_at = Instant::now();
        self.catalog.serial += 1;
        self.directory.write_catalog(&self.catalog).await.inspect_err(|_| self.catalog.serial -= 1)
    }

    /// Uploads one file within the rate limit, and first saves the catalog if that is due.
    async fn put(&mut self, name: &str, content: &[u8]) -> Result<(), AgentError> {
        self.catalog.obsolete.remove(name);
        if self.saved_at.elapsed() > SAVE_INTERVAL {
            self.save().await?;
        }

        sleep_until(self.agent.copies.reserve_bandwidth(content.len(), self.max_rate)).await;
        self.directory.put(name, content).await?;
        self.result.sent_bytes += content.len() as u64;
        Ok(())
    }

    async fn delete_obsolete(&mut self) -> Result<(), AgentError> {
        if self.catalog.obsolete.is_empty() {
            return Ok(());
        }

        // In reverse order of their names, snapshots are deleted before the index, and the index
        // before the data.
        while let Some(name) = self.catalog.obsolete.pop_last() {
            self.directory.delete(&name).await?;
        }
        self.save().await
    }

    async fn open_repository(
        &self,
        repository: &RepositoryReport,
    ) -> Result<Session<'a>, AgentError> {
        let opening = Session::open(self.agent, repository.holder, &repository.id, false);
        if self.agent.peers.table().is_trusted_author(repository.id.owner) {
            return opening.await;
        }

        let reason =
            "its standby is still pruning or checking its snapshots; the next backup tries again";
        let opened = timeout(WORKER_UPKEEP_TIMEOUT, opening).await;
        opened.map_err(|_| AgentError::Unavailable(reason.to_owned()))?
    }

    /// Opens a repository, unless its key predates the recovery key. A thief may know such a key.
    async fn open_with_current_key(
        &self,
        repository: &RepositoryReport,
    ) -> Result<Session<'a>, AgentError> {
        let open = || async {
            match self.open_repository(repository).await {
                // This drops the session, which would keep the standby from replacing the key.
                Ok(session) if !self.directory.accepts_password(&session.repository.password) => {
                    None
                }
                opened => Some(opened),
            }
        };
        if let Some(opened) = retry_until(REKEY_TIMEOUT, REKEY_POLL_INTERVAL, open).await {
            return opened;
        }

        let reason = "its standby has not encrypted its snapshots for the new recovery key yet; see `raptor status`";
        Err(AgentError::Unavailable(reason.to_owned()))
    }

    /// Brings the target's copy of `repository` up to date.
    async fn mirror(&mut self, repository: &RepositoryReport) -> Result<(), AgentError> {
        // Nothing is deleted from the repository while the session is open.
        let session = self.open_with_current_key(repository).await?;
        // The snapshots are listed again, because `repository` may be hours old by now.
        let repositories = self.agent.api.call_member(repository.holder, &ListOwnSnapshots).await?;
        let found = repositories
            .into_iter()
            .find(|listed| listed.id == repository.id && !listed.snapshots.is_empty());
        let Some(repository) = found else { return Ok(()) };
        session.keep_open_during(self.mirror_from(&session, repository)).await
    }

    async fn mirror_from(
        &mut self,
        session: &Session<'_>,
        mut report: RepositoryReport,
    ) -> Result<(), AgentError> {
        let password = &session.repository.password;
        let directory = self.directory_for(&report, password);
        let mut files = BTreeMap::<FileKind, BTreeMap<String, u32>>::new();
        for kind in KINDS {
            files.insert(kind, session.list_files(kind).await?.into_iter().collect());
        }

        let snapshots = files.entry(FileKind::Snapshot).or_default();
        report.snapshots.retain(|snapshot| snapshots.contains_key(&snapshot.id));
        snapshots.retain(|id, _| report.snapshots.iter().any(|snapshot| snapshot.id == *id));
        if report.snapshots.is_empty() {
            return Err(AgentError::Conflict(
                "its standby has lost its snapshots; run `raptor volume check` to send them again"
                    .to_owned(),
            ));
        }

        let config = digest_of(&session.read_file(FileKind::Config, "0".to_owned()).await?);
        let mut new =
            Mirror { report, password: password.clone(), files, config, seen_at: self.now };
        if !self.catalog.repositories.contains_key(&directory) {
            self.put_password(&directory, password).await?;
            let report = RepositoryReport { snapshots: Vec::new(), ..new.report.clone() };
            let empty = Mirror { report, files: BTreeMap::new(), ..new.clone() };
            self.catalog.repositories.insert(directory.clone(), empty);
        }
        if self.catalog.repositories[&directory].config != new.config {
            return Err(AgentError::Conflict(
                "the config file of its standby's repository has changed".to_owned(),
            ));
        }

        self.forget_lost_files(&directory).await?;
        for kind in KINDS.into_iter().rev() {
            for (id, size) in &new.files[&kind] {
                self.copy(session, &directory, kind, id, *size).await?;
            }
        }

        new.keep_lost_files(&self.catalog.repositories[&directory]);
        let kept: BTreeSet<String> =
            new.list_files(&directory).into_iter().map(|file| file.name).collect();
        if let Some(old) = self.catalog.repositories.insert(directory.clone(), new) {
            let old_names = old.list_files(&directory).into_iter().map(|file| file.name);
            self.catalog.obsolete.extend(old_names.filter(|name| !kept.contains(name)));
        }
        Ok(())
    }

    /// Returns the name of the directory for a repository's copy. A repository that has lost data
    /// continues in a new directory, and the old directory stays until it expires.
    fn directory_for(&self, repository: &RepositoryReport, password: &str) -> String {
        let subject = format!("{} {} {password}", repository.id, repository.holder);
        let first = format!("{}-{}", repository.id.app, self.directory.name_for(&subject));
        let last = self.catalog.repositories.iter().rfind(|(name, _)| name.starts_with(&first));
        match last {
            Some((_, old)) if old.may_have_data_lost_by(repository) => {
                format!("{first}-{}", self.now.format_compact())
            }
            Some((name, _)) => name.clone(),
            None => first,
        }
    }

    /// Uploads a repository's password, encrypted for the recovery key.
    async fn put_password(&mut self, directory: &str, password: &str) -> Result<(), AgentError> {
        let document = self.agent.cluster.export_document().await?;
        let keys = recipients(&document).map_err(|error| unavailable(&error))?;
        let seed = Zeroizing::new(random_bytes().map_err(|error| unavailable(&error))?);
        let file =
            age::seal(password.as_bytes(), &keys, &seed).map_err(|error| unavailable(&error))?;
        self.put(&password_file_name(directory), &file).await
    }

    fn files_of(&mut self, directory: &str, kind: FileKind) -> Option<&mut BTreeMap<String, u32>> {
        Some(self.catalog.repositories.get_mut(directory)?.files.entry(kind).or_default())
    }

    /// Copies one file from the session's repository into `directory` at the target, unless the
    /// catalog lists it there.
    async fn copy(
        &mut self,
        session: &Session<'_>,
        directory: &str,
        kind: FileKind,
        id: &str,
        size: u32,
    ) -> Result<(), AgentError> {
        if self.files_of(directory, kind).is_some_and(|files| files.contains_key(id)) {
            return Ok(());
        }

        let content = session.read_file(kind, id.to_owned()).await?;
        let name = match file_name(directory, kind, id) {
            Some(name) if kind.matches_hash(id, &content) => name,
            _ => {
                let reason =
                    "a file of its standby is damaged; run `raptor volume check` to remove it";
                return Err(AgentError::Conflict(reason.to_owned()));
            }
        };

        self.put(&name, &content).await?;
        // Packs are not read back, because that would double the traffic.
        if kind != FileKind::Pack && self.directory.get(&name).await?.as_ref() != Some(&content) {
            return Err(AgentError::Unavailable(format!("{name} differs from what was written")));
        }
        if let Some(files) = self.files_of(directory, kind) {
            files.insert(id.to_owned(), size);
        }
        Ok(())
    }

    /// Spot-checks the copy in `directory` by reading its config, one pack and one other file.
    /// Returns `true` if these are intact.
    ///
    /// Otherwise all files are read, and the lost files are removed from the catalog so that they
    /// are uploaded again. Until then, every snapshot of the copy counts as damaged.
    async fn forget_lost_files(&mut self, directory: &str) -> Result<bool, AgentError> {
        let Some(mirror) = self.catalog.repositories.get_mut(directory) else { return Ok(true) };
        let all = mirror.list_files(directory);
        let sample_of = |is_wanted: fn(FileKind) -> bool| {
            sample(&all.iter().filter(|file| is_wanted(file.kind)).collect::<Vec<_>>()).copied()
        };
        let samples = [
            sample_of(|kind| kind == FileKind::Config),
            sample_of(|kind| kind == FileKind::Pack),
            sample_of(|kind| ![FileKind::Config, FileKind::Pack].contains(&kind)),
        ];
        let mut are_intact = true;
        for file in samples.into_iter().flatten() {
            are_intact &= is_intact(&self.directory, &mirror.config, file).await?;
        }
        if are_intact {
            return Ok(true);
        }

        for snapshot in &mut mirror.report.snapshots {
            snapshot.is_damaged = true;
        }
        for file in &all {
            if !is_intact(&self.directory, &mirror.config, file).await? {
                mirror.files.entry(file.kind).or_default().remove(&file.id);
            }
        }
        let text = "a backup target has lost or changed files".to_owned();
        self.agent.journal.record_agent_action(
            EventKind::Volume,
            &mirror.report.id.app,
            text,
            None,
        );
        Ok(false)
    }

    /// Spot-checks the copies that have the latest snapshot of a volume, but that this backup has
    /// not updated, for example because their member is unreachable.
    async fn check_other_repositories(&mut self, apps: &AppRecords) -> Result<(), AgentError> {
        let latest = self.catalog.latest_by_volume(apps);
        let repositories = self.catalog.repositories.iter().filter(|(_, mirror)| {
            mirror.seen_at != self.now
                && latest.values().any(|(report, _)| **report == mirror.report)
        });
        for directory in repositories.map(|(directory, _)| directory.clone()).collect::<Vec<_>>() {
            if !self.forget_lost_files(&directory).await? {
                self.result.errors.push(format!("{directory} has lost files that no member has"));
            }
        }
        Ok(())
    }

    /// Spot-checks one piece of the project directories and images. If that piece is lost, checks
    /// all pieces, and removes the incomplete files from the catalog so that they are uploaded
    /// again.
    async fn check_files(&mut self) -> Result<(), AgentError> {
        let mut pieces = Vec::new();
        for (digest, (size, _)) in &self.catalog.files {
            for piece in self.directory.piece_names(digest, *size) {
                pieces.push((digest.clone(), piece));
            }
        }

        let Some((_, piece)) = sample(&pieces) else { return Ok(()) };
        if self.directory.has_sealed(piece).await? {
            return Ok(());
        }

        for (digest, piece) in &pieces {
            if !self.directory.has_sealed(piece).await? {
                self.catalog.files.remove(digest);
            }
        }
        self.catalog.drop_partial_images();
        Ok(())
    }

    async fn send_project(&mut self, manifest: &str) -> Result<(), AgentError> {
        let repository = &self.agent.project_files;
        let list = PackList::read(repository, manifest).await.map_or_default(|list| list.packs);
        for digest in list.keys().map(String::as_str).chain([manifest]) {
            self.send_file(repository, digest).await?;
        }
        Ok(())
    }

    async fn send_image(&mut self, image: &str) -> Result<(), AgentError> {
        let images = &self.agent.images;
        let content = if let Some(content) = self.catalog.images.get(image) {
            content.clone()
        } else {
            let layers = self.catalog.images.values().flat_map(|image| &image.layers);
            let known = layers
                .filter_map(|layer| Some((layer.diff_id.clone(), layer.blob.clone()?)))
                .collect();
            images.gather_files(image, &known).await?
        };
        for blob in content.blobs() {
            self.send_file(images.artefacts(), &blob.sha256).await?;
        }
        self.catalog.images.insert(image.to_owned(), content);
        Ok(())
    }

    /// Uploads the file with the SHA-256 `digest` in encrypted pieces. If the target has the file
    /// already, only records that it is still needed.
    async fn send_file(
        &mut self,
        artefacts: &ArtefactDirectory,
        digest: &str,
    ) -> Result<(), AgentError> {
        if let Some((_, needed_at)) = self.catalog.files.get_mut(digest) {
            *needed_at = self.now;
            return Ok(());
        }

        let missing = || AgentError::NotFound("this member lacks one of its files".to_owned());
        let failed = |error: std::io::Error| unavailable(&error);
        let mut file = tokio::fs::File::open(artefacts.find(digest).ok_or_else(missing)?)
            .await
            .map_err(failed)?;
        let size = file.metadata().await.map_err(failed)?.len();
        for name in self.directory.piece_names(digest, size) {
            let mut piece = Vec::new();
            (&mut file).take(PIECE_SIZE).read_to_end(&mut piece).await.map_err(failed)?;
            self.put(&name, &self.directory.seal(&name, &piece)?).await?;
        }
        self.catalog.files.insert(digest.to_owned(), (size, self.now));
        Ok(())
    }
}
