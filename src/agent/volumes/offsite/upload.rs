//! Brings a backup target up to date. A file is written before the catalog names it, and deleted after the
//! catalog has ceased to, so the target is whole whenever this is cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::{ListOwnSnapshots, VolumesBackedUp};
use raptor_machines::config::ArtefactStore;
use raptor_machines::config::artefact_store::digest_of;
use raptor_machines::config::usable::of_document;
use raptor_machines::recovery_key::recipients;
use raptor_model::snapshot::StoreReport;
use raptor_model::{AppRecords, EventKind, Timestamp};
use raptor_planner::services::copies::volume_groups;
use raptor_snapshots::FileKind;
use raptor_store::secrets::age;
use raptor_sys::clock::{random, wall_clock};
use raptor_sys::retry::retry_until;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep_until, timeout};
use zeroize::Zeroizing;

use crate::blobs::images::local_images;
use crate::blobs::project_fetcher::{PackList, manifests};
use crate::volumes::offsite::catalog::{Catalog, Mirror, file_name, password_name};
use crate::volumes::offsite::check_responsible;
use crate::volumes::offsite::folder::{BackupFolder, PIECE_SIZE};
use crate::volumes::recovery::list_all;
use crate::volumes::session::Session;
use crate::volumes::{VolumeContext, unavailable};

/// An upload that is cut off goes on from the last catalog.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How long a standby may take to start encrypting a store for a new recovery key.
const REKEY_TIMEOUT: Duration = Duration::from_secs(20);
const REKEY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a backup waits for the upkeep of a worker's store, which the worker can prolong.
const WORKER_UPKEEP_TIMEOUT: Duration = Duration::from_secs(300);

/// A file needs only those of later kinds. They are listed in this order, and sent in the opposite one.
const KINDS: [FileKind; 5] =
    [FileKind::Snapshot, FileKind::Index, FileKind::Pack, FileKind::Key, FileKind::Config];

struct Upload<'a> {
    agent: &'a VolumeContext,
    folder: BackupFolder,
    catalog: Catalog,
    now: Timestamp,
    saved_at: Instant,
    /// Bytes per second; 0: no limit.
    max_rate: u64,
    result: VolumesBackedUp,
}

/// What fails for one app does not keep the others from the target.
pub(super) async fn all(
    agent: &VolumeContext,
    target: &str,
) -> Result<VolumesBackedUp, AgentError> {
    let seen = agent.cluster.observe().await?;
    let cluster = agent.cluster.id();
    let folder = BackupFolder::open(agent, target, cluster)?;
    let mut upload = Upload {
        agent,
        catalog: folder.catalog().await?.unwrap_or_default(),
        folder,
        now: wall_clock(),
        saved_at: Instant::now(),
        max_rate: of_document(&seen.config, &["volumes"]).volumes.max_rate,
        result: VolumesBackedUp::default(),
    };
    let apps = agent.cluster.apps();
    let mut list = list_all(agent).await?;
    list.stores.retain(|store| !store.snapshots.is_empty());
    let answers = |node| seen.members.get(&node).is_some_and(|it| !list.silent.contains(&it.name));
    let is_wanted = |store: &&StoreReport| {
        upload.catalog.has(store) || store.snapshots.iter().any(|it| !it.kind.expires())
    };
    let mut stores: Vec<&StoreReport> = list.stores.iter().filter(is_wanted).collect();
    for group in apps.iter().flat_map(|(app, record)| volume_groups(app, record)) {
        let standbys =
            apps[&group.app].ownership.standbys.get(&group.owner).cloned().unwrap_or_default();
        let mut lacks_volume = false;
        for volume in &group.volumes {
            let chosen = upload.catalog.choose((&group, &standbys), &volume.name, &list.stores);
            stores.extend(chosen.filter(|store| !stores.contains(store)));
            lacks_volume |= chosen.is_none();
        }
        if lacks_volume && standbys.iter().any(|node| !answers(*node)) {
            upload.result.errors.push(format!("{}: its standby does not answer", group.app));
        }
    }
    for store in stores {
        let mirrored = upload.mirror(store).await;
        upload.note(&store.id.app, mirrored);
    }
    upload.check_other_stores(&apps).await?;
    upload.check_files().await?;
    for manifest in manifests(&apps) {
        let sent = upload.project(&manifest).await;
        upload.note("a project folder", sent);
    }
    for image in local_images(&apps) {
        let sent = upload.image(&image).await;
        upload.note(&format!("the image {}", image.split('@').next().unwrap_or_default()), sent);
    }
    for (digest, size) in upload.catalog.expire(&apps, upload.now) {
        upload.catalog.obsolete.extend(upload.folder.pieces(&digest, size));
    }
    upload.save().await?;
    upload.result.left = upload.delete_obsolete().await.err().map(|error| error.to_string());
    let latest = upload.catalog.latest(&apps).into_iter();
    upload.result.volumes = latest.map(|(volume, (_, at))| (volume, at)).collect();
    Ok(upload.result)
}

/// One of `all`, by chance.
fn sample<T>(all: &[T]) -> Option<&T> {
    all.get((u32::from_le_bytes(random().ok()?) as usize).checked_rem(all.len())?)
}

async fn is_there(
    folder: &BackupFolder,
    config: &str,
    (kind, id, name): &(FileKind, String, String),
) -> Result<bool, AgentError> {
    let digest = if *kind == FileKind::Config { config } else { id };
    Ok(folder.get(name).await?.is_some_and(|content| digest_of(&content) == digest))
}

impl<'a> Upload<'a> {
    fn note(&mut self, subject: &str, result: Result<(), AgentError>) {
        self.result.errors.extend(result.err().map(|error| format!("{subject}: {error}")));
    }

    async fn save(&mut self) -> Result<(), AgentError> {
        check_responsible(self.agent).await?;
        if self.folder.catalog().await?.unwrap_or_default().serial != self.catalog.serial {
            return Err(AgentError::Conflict(
                "another member has written to it meanwhile".to_owned(),
            ));
        }
        (self.saved_at, self.catalog.serial) = (Instant::now(), self.catalog.serial + 1);
        self.folder.save(&self.catalog).await.inspect_err(|_| self.catalog.serial -= 1)
    }

    async fn put(&mut self, name: &str, content: &[u8]) -> Result<(), AgentError> {
        self.catalog.obsolete.remove(name);
        if self.saved_at.elapsed() > SAVE_INTERVAL {
            self.save().await?;
        }
        sleep_until(self.agent.copies.turn_to_send(content.len(), self.max_rate)).await;
        self.folder.put(name, content).await?;
        self.result.sent_bytes += content.len() as u64;
        Ok(())
    }

    async fn delete_obsolete(&mut self) -> Result<(), AgentError> {
        if self.catalog.obsolete.is_empty() {
            return Ok(());
        }
        // From the end: snapshots go before the index, and that before the data.
        while let Some(name) = self.catalog.obsolete.pop_last() {
            self.folder.delete(&name).await?;
        }
        self.save().await
    }

    async fn open_store(&self, store: &StoreReport) -> Result<Session<'a>, AgentError> {
        let opening = Session::open(self.agent, (store.holder, &store.id), false);
        if self.agent.peers.table().is_trusted_author(store.id.owner) {
            return opening.await;
        }

        let why =
            "its standby is still pruning or checking its snapshots; the next backup tries again";
        let opened = timeout(WORKER_UPKEEP_TIMEOUT, opening).await;
        opened.map_err(|_| AgentError::Unavailable(why.to_owned()))?
    }

    /// Opens a store, unless its key predates the recovery key. A thief may know such a key.
    async fn open_with_current_key(&self, store: &StoreReport) -> Result<Session<'a>, AgentError> {
        let open = || async {
            match self.open_store(store).await {
                // This drops the session, which would keep the standby from replacing the key.
                Ok(session) if !self.folder.accepts_password(&session.store.password) => None,
                opened => Some(opened),
            }
        };
        if let Some(opened) = retry_until(REKEY_TIMEOUT, REKEY_POLL_INTERVAL, open).await {
            return opened;
        }

        let why = "its standby has not encrypted its snapshots for the new recovery key yet; see `raptor status`";
        Err(AgentError::Unavailable(why.to_owned()))
    }

    async fn mirror(&mut self, store: &StoreReport) -> Result<(), AgentError> {
        // While it is open, the store deletes nothing.
        let session = self.open_with_current_key(store).await?;
        // The list may be hours old by now.
        let stores = self.agent.api.call_member(store.holder, &ListOwnSnapshots).await?;
        let found = stores.into_iter().find(|it| it.id == store.id && !it.snapshots.is_empty());
        let Some(store) = found else { return Ok(()) };
        session.during(self.mirror_from(&session, store)).await
    }

    async fn mirror_from(
        &mut self,
        session: &Session<'_>,
        mut report: StoreReport,
    ) -> Result<(), AgentError> {
        let password = &session.store.password;
        let folder = self.folder_for(&report, password);
        let mut files = BTreeMap::<FileKind, BTreeMap<String, u32>>::new();
        for kind in KINDS {
            files.insert(kind, session.list(kind).await?.into_iter().collect());
        }
        let snapshots = files.entry(FileKind::Snapshot).or_default();
        report.snapshots.retain(|snapshot| snapshots.contains_key(&snapshot.id));
        snapshots.retain(|id, _| report.snapshots.iter().any(|snapshot| snapshot.id == *id));
        if report.snapshots.is_empty() {
            return Err(AgentError::Conflict(
                "its standby has lost its snapshots; `raptor volume check` sends them again"
                    .to_owned(),
            ));
        }
        let config = digest_of(&session.read(FileKind::Config, "0".to_owned()).await?);
        let mut new =
            Mirror { report, password: password.clone(), files, config, seen_at: self.now };
        if !self.catalog.stores.contains_key(&folder) {
            self.put_password(&folder, password).await?;
            let report = StoreReport { snapshots: Vec::new(), ..new.report.clone() };
            let empty = Mirror { report, files: BTreeMap::new(), ..new.clone() };
            self.catalog.stores.insert(folder.clone(), empty);
        }
        if self.catalog.stores[&folder].config != new.config {
            return Err(AgentError::Conflict(
                "the config file of its standby's store has changed".to_owned(),
            ));
        }
        self.forget_lost_files(&folder).await?;
        for kind in KINDS.into_iter().rev() {
            for (id, size) in &new.files[&kind] {
                self.copy(session, &folder, (kind, id, *size)).await?;
            }
        }
        new.keep_lost_files(&self.catalog.stores[&folder]);
        let kept: BTreeSet<String> =
            new.names(&folder).into_iter().map(|(.., name)| name).collect();
        let old = self.catalog.stores.insert(folder.clone(), new);
        let old = old.iter().flat_map(|mirror| mirror.names(&folder)).map(|(.., name)| name);
        self.catalog.obsolete.extend(old.filter(|name| !kept.contains(name)));
        Ok(())
    }

    /// A store that was damaged goes on in a new folder, and the old one stays for its week.
    fn folder_for(&self, store: &StoreReport, password: &str) -> String {
        let subject = format!("{} {} {password}", store.id, store.holder);
        let first = format!("{}-{}", store.id.app, self.folder.name_for(&subject));
        let last = self.catalog.stores.iter().rfind(|(name, _)| name.starts_with(&first));
        match last {
            Some((_, old)) if old.is_better_than(store) => {
                format!("{first}-{}", self.now.compact())
            }
            Some((name, _)) => name.clone(),
            None => first,
        }
    }

    async fn put_password(&mut self, folder: &str, password: &str) -> Result<(), AgentError> {
        let document = self.agent.cluster.export_document().await?;
        let keys = recipients(&document).map_err(|error| unavailable(&error))?;
        let seed = Zeroizing::new(random().map_err(|error| unavailable(&error))?);
        let file =
            age::seal(password.as_bytes(), &keys, &seed).map_err(|error| unavailable(&error))?;
        self.put(&password_name(folder), &file).await
    }

    fn files_of(&mut self, folder: &str, kind: FileKind) -> Option<&mut BTreeMap<String, u32>> {
        Some(self.catalog.stores.get_mut(folder)?.files.entry(kind).or_default())
    }

    async fn copy(
        &mut self,
        session: &Session<'_>,
        folder: &str,
        (kind, id, size): (FileKind, &str, u32),
    ) -> Result<(), AgentError> {
        if self.files_of(folder, kind).is_some_and(|files| files.contains_key(id)) {
            return Ok(());
        }
        let content = session.read(kind, id.to_owned()).await?;
        let Some(name) = file_name(folder, kind, id).filter(|_| kind.is_whole(id, &content)) else {
            let why = "a file of its standby is damaged; `raptor volume check` removes it";
            return Err(AgentError::Conflict(why.to_owned()));
        };
        self.put(&name, &content).await?;
        // To read all packs again would double the traffic.
        if kind != FileKind::Pack && self.folder.get(&name).await?.as_ref() != Some(&content) {
            return Err(AgentError::Unavailable(format!("{name} differs from what was written")));
        }
        self.files_of(folder, kind).map(|files| files.insert(id.to_owned(), size));
        Ok(())
    }

    /// Reads the config, one pack and one other file. If one is lost, it reads all, so that the lost ones are
    /// sent again. Until then no snapshot of the store counts as whole. Returns whether none is lost.
    async fn forget_lost_files(&mut self, folder: &str) -> Result<bool, AgentError> {
        let Some(mirror) = self.catalog.stores.get_mut(folder) else { return Ok(true) };
        let all = mirror.names(folder);
        let of = |is_it: fn(FileKind) -> bool| {
            sample(&all.iter().filter(|it| is_it(it.0)).collect::<Vec<_>>()).copied()
        };
        let samples = [
            of(|kind| kind == FileKind::Config),
            of(|kind| kind == FileKind::Pack),
            of(|kind| ![FileKind::Config, FileKind::Pack].contains(&kind)),
        ];
        let mut is_sound = true;
        for file in samples.into_iter().flatten() {
            is_sound &= is_there(&self.folder, &mirror.config, file).await?;
        }
        if is_sound {
            return Ok(true);
        }
        mirror.report.snapshots.iter_mut().for_each(|snapshot| snapshot.is_damaged = true);
        for file @ (kind, id, _) in &all {
            if !is_there(&self.folder, &mirror.config, file).await? {
                mirror.files.entry(*kind).or_default().remove(id);
            }
        }
        let text = "a backup target has lost or changed files".to_owned();
        self.agent.journal.record(EventKind::Volume, &mirror.report.id.app, text, None);
        Ok(false)
    }

    /// Those that have the latest copy of a volume, and whose holder has not answered.
    async fn check_other_stores(&mut self, apps: &AppRecords) -> Result<(), AgentError> {
        let latest = self.catalog.latest(apps);
        let stores = self.catalog.stores.iter().filter(|(_, mirror)| {
            mirror.seen_at != self.now
                && latest.values().any(|(report, _)| **report == mirror.report)
        });
        for folder in stores.map(|(folder, _)| folder.clone()).collect::<Vec<_>>() {
            if !self.forget_lost_files(&folder).await? {
                self.result.errors.push(format!("{folder} has lost files that no member has"));
            }
        }
        Ok(())
    }

    /// Does the same for the pieces of project folders and images.
    async fn check_files(&mut self) -> Result<(), AgentError> {
        let of_file = |(digest, (size, _)): (&String, &(u64, _))| {
            let pieces = self.folder.pieces(digest, *size).into_iter();
            pieces.map(|piece| (digest.clone(), piece)).collect::<Vec<_>>()
        };
        let pieces: Vec<(String, String)> = self.catalog.files.iter().flat_map(of_file).collect();
        let Some((_, piece)) = sample(&pieces) else { return Ok(()) };
        if self.folder.has_sealed(piece).await? {
            return Ok(());
        }
        for (digest, piece) in &pieces {
            if !self.folder.has_sealed(piece).await? {
                self.catalog.files.remove(digest);
            }
        }
        self.catalog.drop_partial_images();
        Ok(())
    }

    async fn project(&mut self, manifest: &str) -> Result<(), AgentError> {
        let store = &self.agent.project_files;
        let list = PackList::read(store, manifest).await.map(|list| list.packs).unwrap_or_default();
        for digest in list.keys().map(String::as_str).chain([manifest]) {
            self.file(store, digest).await?;
        }
        Ok(())
    }

    async fn image(&mut self, image: &str) -> Result<(), AgentError> {
        let images = &self.agent.images;
        let content = if let Some(content) = self.catalog.images.get(image) {
            content.clone()
        } else {
            let layers = self.catalog.images.values().flat_map(|image| &image.layers);
            let known =
                layers.filter_map(|it| Some((it.diff_id.clone(), it.blob.clone()?))).collect();
            images.gather(image, &known).await?
        };
        for blob in content.blobs() {
            self.file(images.store(), &blob.sha256).await?;
        }
        self.catalog.images.insert(image.to_owned(), content);
        Ok(())
    }

    async fn file(&mut self, store: &ArtefactStore, digest: &str) -> Result<(), AgentError> {
        if let Some((_, needed_at)) = self.catalog.files.get_mut(digest) {
            *needed_at = self.now;
            return Ok(());
        }
        let missing = || AgentError::NotFound("this member lacks one of its files".to_owned());
        let failed = |error: std::io::Error| unavailable(&error);
        let mut file =
            tokio::fs::File::open(store.find(digest).ok_or_else(missing)?).await.map_err(failed)?;
        let size = file.metadata().await.map_err(failed)?.len();
        for name in self.folder.pieces(digest, size) {
            let mut piece = Vec::new();
            (&mut file).take(PIECE_SIZE).read_to_end(&mut piece).await.map_err(failed)?;
            self.put(&name, &self.folder.seal(&name, &piece)?).await?;
        }
        self.catalog.files.insert(digest.to_owned(), (size, self.now));
        Ok(())
    }
}
