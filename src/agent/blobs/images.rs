//! The images of apps on this member. They come from registries, from a person's computer and from other
//! members, and go a day after no app needs them, or at once if the disk is short of space.
//!
//! Only images that raptor has fetched are removed. The login of a registry is the secret `registry-HOST`,
//! with `USER:PASSWORD`.
//!
//! Of an image that no registry gives, only the missing layers are copied from other members. A member
//! without an engine passes on the images that a person sends to it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use std::{fs, io};

use async_trait::async_trait;
use data_encoding::{BASE64, BASE64URL};
use futures_util::future::join_all;
use raptor_api::blobs::BlobKind;
use raptor_api::error::chain;
use raptor_api::{
    AgentError, AppImage, BringImage, ClientError, ExportImage, FindImages, FindLayers,
    ImageContent, ImageLayer, ImageReport, LayerReport, LoadReport, PinImage, PinnedImage, Request,
};
use raptor_machines::compute::LOCAL_DRIVER;
use raptor_machines::config::ArtefactStore;
use raptor_model::image::ImageBlob;
use raptor_model::service::{PullPolicy, Runtime};
use raptor_model::{
    AppRecord, AppRecords, AppSpec, ImageReference, Member, Name, NodeId, ServiceSpec, Status,
    Timestamp,
};
use raptor_planner::machines::ADOPTED;
use raptor_runtime::{
    DockerImages, DockerRuntime, DockerRuntimeSettings, Image, ImageFiles, ImageRequest,
    ImageSource, NamedLocks, Stage,
};
use raptor_sys::clock::wall_clock;
use raptor_sys::docker::DockerError;
use raptor_sys::error::{SystemError, mentions_full_disk};
use raptor_sys::files::{create_folder, write_atomic};
use raptor_sys::sync::lock;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

use crate::blobs::fetch::{Blob, Blobs, DownloadError};
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::host::disk_space;
use crate::peers::client::PeerClient;
use crate::secrets::Vault;

/// Prefix of folders in which images are unpacked.
const UNPACK_PREFIX: &str = ".save-";

/// Most bytes of layers that wait for other members.
const STORE_BYTES_MAX: u64 = 4 << 30;

/// Layers that are younger than this may be on their way. Those that are older than a day go.
const IN_USE_FOR: Duration = Duration::from_secs(60 * 60);
const STORED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// Time between two searches for what can go.
const CLEAN_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// Time between two checks of the engine's disk, while there are images that could go.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The engine's disk is short of space if less than a fifth of it is free, and less than this.
const AMPLE_BYTES: u64 = 20 << 30;

/// The engine needs about this many times the size of the compressed layers to load an image.
const LOAD_FACTOR: u64 = 5;

const EXPORTS_MAX: usize = 64;

#[derive(Clone)]
pub struct Images {
    shared: Arc<Shared>,
}

struct Shared {
    me: NodeId,
    docker: DockerImages,
    docker_root: OnceLock<PathBuf>,
    /// Layers and configurations on their way.
    store: ArtefactStore,
    blobs: Blobs,
    fetched: FetchedImages,
    client: PeerClient,
    cluster: Cluster,
    vault: Arc<Vault>,
    locks: NamedLocks,
    /// Read by all who need the files in `store` to stay.
    transfers: RwLock<()>,
    /// The files of images that were exported, by the image's id.
    exports: Mutex<BTreeMap<String, Export>>,
}

#[derive(Clone)]
struct Export {
    config: ImageBlob,
    layers: BTreeMap<String, ImageBlob>,
}

/// Why an image cannot be brought into this member's engine.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("{member} has no space left for {megabytes} MB of layers")]
    NoSpaceForLayers { member: Name, megabytes: u64 },
    #[error("{member} cannot load the image: {}", chain(cause))]
    NoSpaceInEngine { member: Name, cause: DockerError },
    /// A request to the engine or to another member has failed.
    #[error(transparent)]
    Request(#[from] AgentError),
}

impl From<ClientError> for LoadError {
    fn from(error: ClientError) -> Self {
        Self::Request(error.into())
    }
}

impl From<LoadError> for AgentError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Request(error) => error,
            LoadError::NoSpaceForLayers { .. } | LoadError::NoSpaceInEngine { .. } => {
                Self::Conflict(error.to_string())
            }
        }
    }
}

/// An engine that refuses is told apart from one that is not there.
#[allow(clippy::needless_pass_by_value)] // What `map_err` hands over.
fn failed(cause: DockerError) -> AgentError {
    match cause.refusal() {
        Some(_) => AgentError::Refused(chain(&cause)),
        None => AgentError::Unavailable(chain(&cause)),
    }
}

/// What a member of `compute_type` lacks, and what helps.
fn engine_trouble(cause: &DockerError, compute_type: &str) -> (&'static str, String) {
    let remedy = match (cause, compute_type) {
        (DockerError::EngineDenied { .. }, LOCAL_DRIVER) => {
            // `raptor agent stop` does not stop local members, because each has its own home.
            let remedy = "add your user to the group docker (`sudo usermod -aG docker $USER`), reboot, \
                          and run `raptor agent start`";
            return ("may not use Docker", remedy.to_owned());
        }
        (DockerError::EngineDenied { .. }, _) => {
            let remedy = "add its user to the group docker (`sudo usermod -aG docker $USER`), log in \
                          again, and restart its agent (`raptor agent stop`, `raptor start`)";
            return ("may not use Docker", remedy.to_owned());
        }
        (DockerError::EngineUnreachable { .. }, _) => {
            return ("has a Docker engine that does not answer", "start it there".to_owned());
        }
        (DockerError::Unsupported(reason), _) => {
            return ("has an engine that raptor cannot use", reason.remedy().to_owned());
        }
        (_, LOCAL_DRIVER) => "install Docker on its computer".to_owned(),
        (_, ADOPTED) => "`raptor slave USER@HOST --server-type docker` installs it".to_owned(),
        _ => format!(
            "`raptor spawn --compute-type {compute_type} --server-type docker` adds a machine that has it"
        ),
    };
    ("has no Docker", remedy)
}

/// Whether a registry answered that it has no such image, or none for us.
fn is_unknown_there(cause: &DockerError) -> bool {
    matches!(cause, DockerError::Refused { status, .. } if [401, 403, 404].contains(&status.as_u16()))
}

/// Podman cannot look up a tag without pulling the image. If no digest is known, each member pulls the tag.
fn pin_without_registry(request: &PinImage) -> PinnedImage {
    let known = request.last.as_ref().or(request.local.as_ref());
    let problem = "Podman cannot look up tags; to update the image, name another tag or a digest";
    PinnedImage {
        image: known.unwrap_or(&request.image).clone(),
        architectures: BTreeSet::new(),
        problem: Some(problem.to_owned()),
    }
}

fn unavailable(error: &dyn std::error::Error) -> AgentError {
    AgentError::Unavailable(chain(error))
}

fn before(now: Timestamp, age: Duration) -> Timestamp {
    let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    Timestamp::from_millis(now.as_millis().saturating_sub(age))
}

impl Images {
    pub(crate) fn new(
        docker_binary: &str,
        blobs: Blobs,
        cluster: Cluster,
        client: PeerClient,
        vault: Arc<Vault>,
    ) -> Self {
        let store = blobs.store(BlobKind::ImageFile).clone();
        remove_unpacked(store.folder());
        let shared = Shared {
            me: cluster.me(),
            docker: DockerImages::new(docker_binary),
            docker_root: OnceLock::new(),
            fetched: FetchedImages::read(store.folder()),
            store,
            blobs,
            client,
            cluster,
            vault,
            locks: NamedLocks::default(),
            transfers: RwLock::default(),
            exports: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Files of images that other members and people's computers send or fetch.
    pub fn store(&self) -> &ArtefactStore {
        &self.shared.store
    }

    pub fn runtime(&self, settings: &DockerRuntimeSettings) -> DockerRuntime {
        let source = Arc::new(self.clone());
        DockerRuntime::with_images(settings, self.shared.docker.clone(), Some(source))
    }

    pub(crate) async fn docker_root(&self) -> Option<PathBuf> {
        if let Some(root) = self.shared.docker_root.get() {
            return Some(root.clone());
        }
        let root = self.shared.docker.root().await?;
        Some(self.shared.docker_root.get_or_init(|| root).clone())
    }

    /// Removes the images that no kept revision needs, if the engine's disk would be short of space after
    /// loading layers of `incoming_bytes`.
    async fn free_images(&self, incoming_bytes: u64) {
        let Shared { fetched, docker, cluster, .. } = &*self.shared;
        if fetched.is_empty() {
            return;
        }
        let apps = cluster.apps();
        let Some(needed) = needed_images(&apps) else { return };

        for name in fetched.dispensable(&needed, wall_clock()) {
            let Some(root) = self.docker_root().await else { return };
            // A disk that the agent's sandbox hides counts as short.
            if let Some((free, size)) = disk_space::space(&root).await
                && free.saturating_sub(incoming_bytes.saturating_mul(LOAD_FACTOR))
                    >= AMPLE_BYTES.min(size / 5)
            {
                return;
            }
            // The regular cleaning reports an image that cannot be removed.
            if matches!(docker.remove(&name).await, Ok(true)) {
                tracing::info!(
                    image = name,
                    "an image that no app needs was removed to free space"
                );
                fetched.forget(&name);
            }
        }
    }

    /// Removes the copies of layers that are older than `age`, but for `kept`. The engine has its own.
    pub(crate) fn free_layers(&self, kept: &[&str], age: Duration) {
        if let Ok(_alone) = self.shared.transfers.try_write()
            && let Err(error) =
                self.shared.store.prune(&kept.iter().copied().collect(), before(wall_clock(), age))
        {
            tracing::warn!(%error, "copies of layers stay although the disk is short of room");
        }
    }

    /// Frees layers if the image would not fit, and fails if its files still do not.
    async fn make_room(&self, content: &ImageContent) -> Result<(), LoadError> {
        let store = &self.shared.store;
        let mut needed = 0_u64;
        for blob in content.blobs().filter(|blob| store.find(&blob.sha256).is_none()) {
            needed = needed.saturating_add(blob.bytes);
        }
        self.free_images(needed).await;
        let Some(home) = store.folder().parent() else { return Ok(()) };
        // Once for the files, and once for the engine.
        if disk_space::space(home).await.is_none_or(|(free, _)| free / 2 >= needed) {
            return Ok(());
        }
        let kept: Vec<&str> = content.blobs().map(|blob| blob.sha256.as_str()).collect();
        self.free_layers(&kept, Duration::ZERO);
        if disk_space::space(home).await.is_none_or(|(free, _)| free >= needed) {
            return Ok(());
        }
        let member = self.shared.cluster.own_name();
        Err(LoadError::NoSpaceForLayers { member, megabytes: needed.div_ceil(1_000_000) })
    }

    /// Those of `images` that this member has.
    pub async fn find(&self, images: &[String]) -> Vec<ImageReport> {
        let mut found = Vec::new();
        for image in images {
            // Without an engine there are none.
            if let Ok(Some(here)) = self.shared.docker.find(image).await {
                // A deploy that finds its image here does not send it.
                self.shared.fetched.reserve(&here.name, wall_clock());
                found.push(report(image, &here));
            }
        }
        found
    }

    /// How many of an image's `layers` the engine has, from the lowest one on.
    pub async fn count_present(&self, layers: &[String]) -> Result<usize, AgentError> {
        self.shared.docker.count_present(layers).await.map_err(failed)
    }

    /// The reference of an image with its digest: the registry's, that of the last deploy, or what the
    /// caller's computer or a member knows.
    pub async fn pin(&self, request: &PinImage) -> Result<PinnedImage, AgentError> {
        let image = &request.image;
        let reference = ImageReference::parse(image);
        let login = RegistryLogin::of(&self.shared.vault, image).map(|login| login.header());
        let login = login.as_ref().map(|login| login.as_str());
        let cause = match self.shared.docker.registry_digest(image, login).await {
            Ok((digest, architectures)) => {
                return Ok(PinnedImage {
                    image: reference.pinned(&digest),
                    architectures,
                    problem: None,
                });
            }
            Err(cause) => cause,
        };
        if cause.has_no_engine() {
            if request.is_forwarded {
                return Err(failed(cause));
            }
            if let Some(pinned) = self.pin_elsewhere(request).await {
                return pinned;
            }
        }
        if is_unknown_there(&cause) && self.shared.docker.is_podman().await {
            return Ok(pin_without_registry(request));
        }
        let last = request.last.as_ref().filter(|_| !is_unknown_there(&cause));
        let why = chain(&cause);
        let known = match last.or(request.local.as_ref()) {
            Some(known) => Some(known.clone()),
            None => self.pinned_by_members(image).await,
        };
        match known {
            Some(image) => {
                Ok(PinnedImage { image, architectures: BTreeSet::new(), problem: Some(why) })
            }
            None if cause.has_no_engine() => Err(self.no_engine(&cause).await),
            None => Err(AgentError::NotFound(format!("cannot download the image {image}: {why}"))),
        }
    }

    async fn pinned_by_members(&self, image: &str) -> Option<String> {
        let images = [image.to_owned()];
        if let Some(found) = self.find(&images).await.into_iter().next() {
            return Some(found.pinned);
        }
        let reports = self.reports(&images).await.into_iter().flat_map(|(_, reports)| reports);
        reports.map(|report| report.pinned).next()
    }

    /// Brings an image to this member before a task needs it.
    pub async fn prefetch(&self, image: &str) -> Result<(), AgentError> {
        let apps = self.shared.cluster.apps();
        let login = RegistryLogin::of(&self.shared.vault, image);
        let folder = match login {
            Some(login) => Some(login_folder(&login).map_err(|error| unavailable(&error))?),
            None => None,
        };
        let request = ImageRequest {
            image,
            policy: policy_of(&apps, image),
            platform: None,
            logins: folder.as_ref().map(tempfile::TempDir::path),
        };
        self.shared.docker.get(request, Some(self), &|_| {}).await.map(drop).map_err(failed)
    }

    /// Makes the configuration and some layers of an image ready for downloads.
    pub async fn export(&self, request: &ExportImage) -> Result<ImageContent, AgentError> {
        let image = self.shared.docker.find(&request.image).await.map_err(failed)?;
        let image = image.ok_or_else(|| {
            AgentError::NotFound(format!("this member does not have the image {}", request.image))
        })?;
        let _lock = self.shared.locks.lock(&image.id).await;
        let _transfer = self.shared.transfers.read().await;
        let mut export = match self.known_export(&image, &request.layers) {
            Some(export) => export,
            None => self.save(&image, &request.layers).await?,
        };
        export.layers.retain(|diff_id, _| request.layers.contains(diff_id));
        let Export { config, layers } = export;
        Ok(ImageContent::new(&request.image, config, image.layers(), &layers))
    }

    /// Whether [`Self::export`] has made this file of `image`.
    pub(crate) async fn is_file_of(&self, image: &str, sha256: &str) -> bool {
        let Ok(Some(image)) = self.shared.docker.find(image).await else { return false };
        lock(&self.shared.exports).get(&image.id).is_some_and(|export| {
            export.layers.values().chain([&export.config]).any(|blob| blob.sha256 == sha256)
        })
    }

    fn known_export(&self, image: &Image, layers: &[String]) -> Option<Export> {
        let exports = lock(&self.shared.exports);
        let export = exports.get(&image.id)?.clone();
        drop(exports);
        let is_there = |blob: &ImageBlob| self.shared.store.find(&blob.sha256).is_some();
        let has_all = layers.iter().all(|layer| export.layers.get(layer).is_some_and(is_there));
        (has_all && is_there(&export.config)).then_some(export)
    }

    async fn save(&self, image: &Image, layers: &[String]) -> Result<Export, AgentError> {
        let store = &self.shared.store;
        create_folder(store.folder()).map_err(|error| unavailable(&error))?;
        let folder = tempfile::Builder::new().prefix(UNPACK_PREFIX).tempdir_in(store.folder());
        let folder = folder.map_err(|error| unavailable(&error))?;
        let (wanted, place) = (layers.iter().cloned().collect(), folder.path().to_owned());
        let saved = self.shared.docker.save(image, wanted, place).await.map_err(failed)?;
        let ImageFiles { config, layers } = &saved;
        for file in layers.values().chain([config]) {
            // Two layers may have the same file.
            if store.find(&file.sha256).is_none() {
                store.adopt(&file.path, &file.sha256).map_err(|error| unavailable(&error))?;
            }
        }
        let layers = layers.iter().map(|(diff_id, file)| (diff_id.clone(), file.into()));
        let export = Export { config: config.into(), layers: layers.collect() };
        let mut exports = lock(&self.shared.exports);
        if exports.len() >= EXPORTS_MAX {
            exports.clear();
        }
        exports.insert(image.id.clone(), export.clone());
        Ok(export)
    }

    /// Loads an image whose files were sent, or names those that are missing.
    /// Fails with [`AgentError::Refused`] if the engine lacks a layer.
    pub async fn load(&self, content: &ImageContent) -> Result<LoadReport, AgentError> {
        Ok(self.load_files(content).await?)
    }

    async fn load_files(&self, content: &ImageContent) -> Result<LoadReport, LoadError> {
        let store = &self.shared.store;
        let missing = content.blobs().filter(|blob| store.find(&blob.sha256).is_none());
        let missing: Vec<String> = missing.map(|blob| blob.sha256.clone()).collect();
        let Some(config) = store.find(&content.config.sha256).filter(|_| missing.is_empty()) else {
            self.make_room(content).await?;
            return Ok(LoadReport { missing, accepts_compressed: true });
        };
        let _transfer = self.shared.transfers.read().await;
        if let Some(cause) = self.missing_engine().await {
            return Ok(self.load_elsewhere(content, cause).await?);
        }
        let file = |layer: &ImageLayer| {
            let path = layer.blob.as_ref().and_then(|blob| store.find(&blob.sha256));
            (layer.diff_id.clone(), path)
        };
        let layers = content.layers.iter().map(file).collect();
        let tag = ImageReference::parse(&content.image).copy_tag();
        let tag = tag.unwrap_or_else(|| content.image.clone());
        if let Err(cause) = self.shared.docker.load(tag, config, layers).await {
            if !matches!(cause, DockerError::System(SystemError::NoSpace { .. })) {
                return Err(failed(cause).into());
            }
            let member = self.shared.cluster.own_name();
            return Err(LoadError::NoSpaceInEngine { member, cause });
        }
        match self.shared.docker.find(&content.image).await.map_err(failed)? {
            Some(image) => self.shared.fetched.note(&image.name, wall_clock()),
            None => {
                return Err(
                    AgentError::Refused("the engine has not kept the image".to_owned()).into()
                );
            }
        }
        Ok(LoadReport::default())
    }

    /// The images of all apps, and who has them.
    pub async fn list(&self) -> Result<Vec<AppImage>, AgentError> {
        let apps = self.shared.cluster.apps();
        let needed = app_images(&apps, false);
        let images: Vec<String> = needed.keys().cloned().collect();
        let members = self.shared.cluster.members().await?;
        let is_asked = |it: &&Member| it.status == Status::Alive && it.id != self.shared.me;
        let asked = members.iter().filter(is_asked).cloned().collect();
        let (own, others) = tokio::join!(self.find(&images), self.reports_of(asked, &images));
        let me = members.into_iter().find(|member| member.id == self.shared.me);
        let all: Vec<_> = me.map(|me| (me, own)).into_iter().chain(others).collect();
        let row = |(image, apps): (String, Vec<String>)| {
            let of_image = |reports: &Vec<ImageReport>| {
                reports.iter().find(|report| report.image == image).map(|report| report.size_bytes)
            };
            let holders = all
                .iter()
                .filter_map(|(member, reports)| Some((member.name.clone(), of_image(reports)?)));
            let (nodes, sizes): (Vec<_>, Vec<u64>) = holders.unzip();
            AppImage { apps, nodes, size_bytes: sizes.into_iter().max(), image: image.clone() }
        };
        Ok(needed.into_iter().map(row).collect())
    }

    async fn clean_once(&self, now: Timestamp) -> Result<(), AgentError> {
        let Shared { store, fetched, docker, cluster, .. } = &*self.shared;
        store
            .prune(&BTreeSet::new(), before(now, STORED_FOR))
            .and_then(|()| store.shrink(STORE_BYTES_MAX, before(now, IN_USE_FOR)))
            .map_err(|error| unavailable(&error))?;
        if fetched.is_empty() {
            return Ok(());
        }
        let apps = cluster.apps();
        let Some(needed) = needed_images(&apps) else { return Ok(()) };
        for name in fetched.unneeded(&needed, now) {
            if docker.remove(&name).await.map_err(failed)? {
                tracing::info!(image = name, "an image that no app needs was removed");
                fetched.forget(&name);
            }
        }
        Ok(())
    }
}

/// Removes the images and layers that no app needs.
pub(crate) struct ImageCleaner {
    images: Images,
    next_cleaning: Instant,
    cleaning_error: Option<AgentError>,
}

impl ImageCleaner {
    pub(crate) fn new(images: Images) -> Self {
        Self { images, next_cleaning: Instant::now() + CLEAN_INTERVAL, cleaning_error: None }
    }
}

impl Controller for ImageCleaner {
    const NAME: &'static str = "image-cleanup";
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        self.images.free_images(0).await;
        if Instant::now() >= self.next_cleaning {
            self.cleaning_error = self.images.clean_once(wall_clock()).await.err();
            self.next_cleaning = Instant::now() + CLEAN_INTERVAL;
        }
        Ok(Requeue::After(SPACE_CHECK_INTERVAL))
    }

    fn lasting_failure(&self) -> Option<String> {
        self.cleaning_error.as_ref().map(|error| format!("cannot remove unneeded images: {error}"))
    }
}

/// A folder that the client program uses as its configuration.
fn login_folder(login: &RegistryLogin) -> io::Result<tempfile::TempDir> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("config.json");
    write_atomic(&path, login.client_config().as_bytes()).map_err(io::Error::other)?;
    Ok(folder)
}

fn report(image: &str, here: &Image) -> ImageReport {
    ImageReport {
        image: image.to_owned(),
        pinned: here.pinned(image),
        architecture: here.architecture.clone(),
        size_bytes: here.size,
        layers: here.layers(),
    }
}

/// Removes what an agent that died has left.
fn remove_unpacked(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(UNPACK_PREFIX) {
            // One that stays only takes disk space.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn specs(record: &AppRecord, with_old: bool) -> Vec<&AppSpec> {
    if with_old { record.all_specs().collect() } else { record.current_specs().collect() }
}

fn of_service(service: &ServiceSpec) -> impl Iterator<Item = (&str, PullPolicy)> {
    let runtime = match &service.runtime {
        Runtime::Docker { image, pull } => Some((image.as_str(), *pull)),
        Runtime::Process => None,
    };
    let policy = runtime.map(|(_, pull)| pull).unwrap_or_default();
    let before = service.pre_start.iter().filter_map(|command| command.image.as_deref());
    runtime.into_iter().chain(before.map(move |image| (image, policy)))
}

/// The images by reference, each with its apps. `with_old` adds the revisions that are kept for a rollback.
fn app_images(apps: &AppRecords, with_old: bool) -> BTreeMap<String, Vec<String>> {
    let mut images: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (app, record) in apps {
        for spec in specs(record, with_old) {
            for (image, _) in spec.services.values().flat_map(of_service) {
                images.entry(image.to_owned()).or_default().insert(app.clone());
            }
        }
    }
    images.into_iter().map(|(image, apps)| (image, apps.into_iter().collect())).collect()
}

/// The images of all kept revisions. Returns `None` if an app is unreadable, because it may need any image.
fn needed_images(apps: &AppRecords) -> Option<BTreeSet<String>> {
    for record in apps.values() {
        let has_unreadable_revision =
            record.intent.revisions.keys().any(|revision| record.spec(revision).is_none());
        if record.unreadable.is_some() || has_unreadable_revision {
            return None;
        }
    }
    Some(app_images(apps, true).into_keys().collect())
}

/// The images in use that no registry has.
pub(crate) fn local_images(apps: &AppRecords) -> Vec<String> {
    let images = app_images(apps, false).into_keys();
    images.filter(|image| policy_of(apps, image) == PullPolicy::Never).collect()
}

/// When a service that needs `image` asks a registry for it.
fn policy_of(apps: &AppRecords, image: &str) -> PullPolicy {
    let specs = apps.values().flat_map(|record| specs(record, true));
    let mut services = specs.flat_map(|spec| spec.services.values());
    let policy = |service: &ServiceSpec| {
        of_service(service).find(|(known, _)| *known == image).map(|(_, policy)| policy)
    };
    services.find_map(policy).unwrap_or_default()
}

/// An image that no app has needed for this long is removed.
const UNNEEDED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// When each image was needed last, by the name that the engine has for it.
type LastNeeded = BTreeMap<String, Timestamp>;

struct FetchedImages {
    path: PathBuf,
    known: Mutex<LastNeeded>,
    /// When each image arrived or was asked for that no revision has named since. Its deploy may be running.
    reserved: Mutex<BTreeMap<String, Timestamp>>,
}

impl FetchedImages {
    fn read(folder: &Path) -> Self {
        let path = folder.join("fetched.json");
        let known = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { path, known: Mutex::new(known.unwrap_or_default()), reserved: Mutex::default() }
    }

    /// Notes an image. One without a digest in its name could be somebody else's, too, and stays.
    fn note(&self, name: &str, now: Timestamp) {
        let parsed = ImageReference::parse(name);
        if parsed.digest.is_some() || parsed.tag.is_some_and(|tag| tag.starts_with("sha256-")) {
            lock(&self.reserved).insert(name.to_owned(), now);
            self.change(|known| known.insert(name.to_owned(), now));
        }
    }

    fn reserve(&self, name: &str, now: Timestamp) {
        let is_known = lock(&self.known).contains_key(name);
        if is_known {
            lock(&self.reserved).insert(name.to_owned(), now);
        }
    }

    /// The images that can go at once if space is short, when apps need those in `needed`.
    fn dispensable(&self, needed: &BTreeSet<String>, now: Timestamp) -> Vec<String> {
        let needed: BTreeSet<String> = engine_names(needed).collect();
        let mut names: Vec<String> = lock(&self.known).keys().cloned().collect();

        let mut reserved = lock(&self.reserved);
        reserved.retain(|name, at| !needed.contains(name) && now.since(*at) < IN_USE_FOR);
        names.retain(|name| !needed.contains(name) && !reserved.contains_key(name));
        names
    }

    fn forget(&self, name: &str) {
        self.change(|known| known.remove(name));
    }

    fn is_empty(&self) -> bool {
        lock(&self.known).is_empty()
    }

    /// The images that can go, when apps need those in `needed`.
    fn unneeded(&self, needed: &BTreeSet<String>, now: Timestamp) -> Vec<String> {
        self.change(|known| unneeded(known, needed, now))
    }

    fn change<T>(&self, change: impl FnOnce(&mut LastNeeded) -> T) -> T {
        let mut known = lock(&self.known);
        let before = known.clone();
        let result = change(&mut known);
        if *known != before {
            let written = serde_json::to_vec(&*known).map(|text| write_atomic(&self.path, &text));
            if let Ok(Err(error)) = written {
                tracing::warn!(%error, "the record of fetched images cannot be written");
            }
        }
        result
    }
}

/// All names that the engine may have for these images.
fn engine_names(images: &BTreeSet<String>) -> impl Iterator<Item = String> {
    images.iter().flat_map(|image| {
        ImageReference::parse(image).copy_tag().into_iter().chain([image.clone()])
    })
}

fn unneeded(known: &mut LastNeeded, needed: &BTreeSet<String>, now: Timestamp) -> Vec<String> {
    for name in engine_names(needed) {
        if let Some(last) = known.get_mut(&name) {
            *last = now;
        }
    }
    let limit = u64::try_from(UNNEEDED_FOR.as_millis()).unwrap_or(u64::MAX);
    let is_old = |last: &Timestamp| now.as_millis().saturating_sub(last.as_millis()) >= limit;
    known.iter().filter(|(_, last)| is_old(last)).map(|(name, _)| name.clone()).collect()
}

pub(crate) struct RegistryLogin {
    pub(crate) host: String,
    login: Zeroizing<String>,
}

impl RegistryLogin {
    /// The login for the registry of `image`; none if the cluster has none.
    pub(crate) fn of(vault: &Vault, image: &str) -> Option<Self> {
        let reference = ImageReference::parse(image);
        let login = vault.open(&reference.login_secret()).ok()?;
        let host = reference.registry().to_owned();
        Some(Self { host, login: Zeroizing::new(login.trim_end().to_owned()) })
    }

    /// The registry as Docker names it in logins.
    fn server(&self) -> &str {
        // Docker has kept this name for its own registry.
        if self.host == "docker.io" { "https://index.docker.io/v1/" } else { &self.host }
    }

    /// The file `config.json` of the client program.
    pub(crate) fn client_config(&self) -> Zeroizing<String> {
        let auth = BASE64.encode(self.login.as_bytes());
        Zeroizing::new(json!({"auths": {self.server(): {"auth": auth}}}).to_string())
    }

    /// The header `X-Registry-Auth` of the engine's API.
    pub(crate) fn header(&self) -> Zeroizing<String> {
        let (user, password) = self.login.split_once(':').unwrap_or((&self.login, ""));
        let login = json!({"username": user, "password": password, "serveraddress": self.server()});
        Zeroizing::new(BASE64URL.encode(login.to_string().as_bytes()))
    }
}

/// How long a member may take to say whether it has an image.
const FIND_TIMEOUT: Duration = Duration::from_secs(3);

const ATTEMPTS: u32 = 5;

/// Pause between two of them.
const PAUSE: Duration = Duration::from_secs(1);

impl Images {
    /// The members that may be asked for an image. There are none before the document has arrived.
    async fn others(&self) -> Vec<Member> {
        self.shared.blobs.sources().await.unwrap_or_default()
    }

    /// What each of the other members says about `images`.
    async fn reports(&self, images: &[String]) -> Vec<(Member, Vec<ImageReport>)> {
        self.reports_of(self.others().await, images).await
    }

    async fn reports_of(
        &self,
        members: Vec<Member>,
        images: &[String],
    ) -> Vec<(Member, Vec<ImageReport>)> {
        let question = &FindImages { images: images.to_vec() };
        let asked = members.into_iter().map(|member| async move {
            let client = self.shared.client.api(member.id);
            let answer = client.call(question);
            let reports = timeout(FIND_TIMEOUT, answer).await.ok().and_then(Result::ok);
            (member, reports.unwrap_or_default())
        });
        join_all(asked).await
    }

    /// Asks the members that have an engine.
    async fn pin_elsewhere(&self, request: &PinImage) -> Option<Result<PinnedImage, AgentError>> {
        let question = PinImage { is_forwarded: true, ..request.clone() };
        for member in self.others().await {
            let answer = self.shared.client.api(member.id).call(&question).await;
            let answer = answer.map_err(AgentError::from);
            if matches!(answer, Ok(_) | Err(AgentError::NotFound(_))) {
                return Some(answer);
            }
        }
        None
    }

    /// Brings the files of an image into [`Self::store`], but for the layers that are `known` by their diff
    /// id.
    pub(crate) async fn gather(
        &self,
        image: &str,
        known: &BTreeMap<String, ImageBlob>,
    ) -> Result<ImageContent, AgentError> {
        let names = [image.to_owned()];
        let mut found = self.find(&names).await.pop().map(|report| (self.shared.me, report));
        if found.is_none() {
            let mut others = self.reports(&names).await.into_iter();
            found = others.find_map(|(member, mut it)| Some((member.id, it.pop()?)));
        }
        let lost = || AgentError::NotFound("no full member that answers has it".to_owned());
        let (node, ImageReport { mut layers, .. }) = found.ok_or_else(lost)?;
        layers.retain(|layer| !known.contains_key(layer));
        let question = ExportImage { image: image.to_owned(), layers };
        let mut content = if node == self.shared.me {
            self.export(&question).await?
        } else {
            self.shared.client.api(node).call(&question).await?
        };
        self.make_room(&content).await?;
        for blob in content.blobs() {
            self.download(node, blob).await?;
        }
        for layer in content.layers.iter_mut().filter(|layer| layer.blob.is_none()) {
            layer.blob = known.get(&layer.diff_id).cloned();
        }
        Ok(content)
    }

    async fn copy_from(
        &self,
        node: NodeId,
        image: &str,
        stage: Stage<'_>,
    ) -> Result<(), LoadError> {
        let question = FindImages { images: vec![image.to_owned()] };
        let found: Vec<ImageReport> = self.shared.client.api(node).call(&question).await?;
        let gone = || AgentError::NotFound("it does not have the image any more".to_owned());
        let layers = found.into_iter().next().ok_or_else(gone)?.layers;
        let present = self.count_present(&layers).await?;
        match self.copy_layers(node, image, &layers[present..], stage).await {
            // podman and containerd's store need the files of all layers. What was copied is not sent again.
            Err(LoadError::Request(AgentError::Refused(_))) if present > 0 => {
                self.copy_layers(node, image, &layers, stage).await
            }
            copied => copied,
        }
    }

    async fn copy_layers(
        &self,
        node: NodeId,
        image: &str,
        layers: &[String],
        stage: Stage<'_>,
    ) -> Result<(), LoadError> {
        stage("waiting for another member's copy of the image");
        let question = ExportImage { image: image.to_owned(), layers: layers.to_vec() };
        let content: ImageContent = self.shared.client.api(node).call(&question).await?;
        self.make_room(&content).await?;
        let _transfer = self.shared.transfers.read().await;
        let count = content.blobs().count();
        for (number, blob) in content.blobs().enumerate() {
            let megabytes = blob.bytes.div_ceil(1_000_000);
            stage(&format!(
                "copying the image from another member: file {} of {count}, {megabytes} MB",
                number + 1
            ));
            self.download(node, blob).await?;
        }
        self.load_files(&content).await.map(drop)
    }

    /// Downloads a file that `node` has exported. No other member has that file, so a failed download is resumed.
    async fn download(&self, node: NodeId, file: &ImageBlob) -> Result<(), AgentError> {
        let blob = Blob::with_size(BlobKind::ImageFile, &file.sha256, file.bytes);
        let mut attempt = 1;
        loop {
            match self.shared.blobs.ensure_from(node, &blob).await {
                Ok(_) => return Ok(()),
                Err(error @ DownloadError::Missing) => return Err(error.into()),
                Err(error) if attempt == ATTEMPTS => return Err(error.into()),
                Err(error) => {
                    tracing::info!(node = %node.short(), %error, "the download of a layer continues");
                    sleep(PAUSE).await;
                }
            }
            attempt += 1;
        }
    }
}

#[async_trait]
impl ImageSource for Images {
    async fn find(&self, request: &ImageRequest<'_>) -> Vec<NodeId> {
        let wanted = match request.platform {
            // `linux/arm64/v8`
            Some(platform) => platform.split('/').nth(1).unwrap_or(platform).to_owned(),
            None => self.shared.docker.architecture().await.unwrap_or_default(),
        };
        let reports = self.reports(&[request.image.to_owned()]).await;
        let has_it =
            |reports: &[ImageReport]| reports.iter().any(|report| report.architecture == wanted);
        let members = reports.into_iter().filter(|(_, reports)| has_it(reports));
        members.map(|(member, _)| member.id).collect()
    }

    async fn copy(
        &self,
        request: &ImageRequest<'_>,
        members: Vec<NodeId>,
        stage: Stage<'_>,
    ) -> Result<(), raptor_runtime::ImageCopyError> {
        use raptor_runtime::{FailedCopy, ImageCopyError};

        let mut failures = Vec::new();
        for node in members {
            match self.copy_from(node, request.image, stage).await {
                Ok(()) => return Ok(()),
                // No other member could help, and the sender is not to blame.
                Err(
                    error
                    @ (LoadError::NoSpaceForLayers { .. } | LoadError::NoSpaceInEngine { .. }),
                ) => {
                    return Err(ImageCopyError::NoSpace(error.into()));
                }
                Err(error) => failures.push(FailedCopy { member: node, cause: error.into() }),
            }
        }

        // The operating system's error may have arrived as text, for example from another member.
        let error = ImageCopyError::Members(failures);
        if mentions_full_disk(&error.to_string()) {
            return Err(ImageCopyError::NoSpace(error.into()));
        }
        Err(error)
    }

    fn note(&self, image: &Image) {
        self.shared.fetched.note(&image.name, wall_clock());
    }
}

impl Images {
    async fn missing_engine(&self) -> Option<DockerError> {
        self.shared.docker.architecture().await.err().filter(DockerError::has_no_engine)
    }

    /// How many of an image's layers the engine has that would load it.
    pub async fn find_layers(&self, request: &FindLayers) -> Result<LayerReport, AgentError> {
        if let Some(cause) = self.missing_engine().await.filter(|_| !request.is_forwarded) {
            let question = FindLayers { is_forwarded: true, ..request.clone() };
            return self.ask_others(&question, cause).await;
        }
        let present = self.count_present(&request.layers).await?;
        Ok(LayerReport { present })
    }

    /// Lets another member load an image whose files are here.
    async fn load_elsewhere(
        &self,
        content: &ImageContent,
        cause: DockerError,
    ) -> Result<LoadReport, AgentError> {
        let request = BringImage { content: content.clone(), from: self.shared.me };
        self.ask_others(&request, cause).await
    }

    /// Loads an image whose files another member has.
    pub async fn bring(&self, request: &BringImage) -> Result<LoadReport, AgentError> {
        // A member that has no engine either must not pass it on.
        if let Some(cause) = self.missing_engine().await {
            return Err(failed(cause));
        }
        for blob in request.content.blobs() {
            self.download(request.from, blob).await?;
        }
        self.load(&request.content).await
    }

    /// The answer of the first member that has an engine. `cause`: why this one has none.
    async fn ask_others<T: DeserializeOwned>(
        &self,
        question: &impl Request<Answer = T>,
        cause: DockerError,
    ) -> Result<T, AgentError> {
        for member in self.others().await {
            match self.shared.client.api(member.id).call(question).await {
                Ok(answer) => return Ok(answer),
                Err(error) => tracing::debug!(node = %member.id.short(), %error, "no engine there"),
            }
        }
        Err(self.no_engine(&cause).await)
    }

    /// Names this member, because the person sits at another computer, which may well have Docker.
    async fn no_engine(&self, cause: &DockerError) -> AgentError {
        let members = self.shared.cluster.members().await.unwrap_or_default();
        let Some(me) = members.iter().find(|member| member.id == self.shared.me) else {
            return unavailable(cause);
        };
        let others = if members.len() > 1 { ", and no other member could do it" } else { "" };
        let (problem, remedy) = engine_trouble(cause, &me.compute_type);
        AgentError::Conflict(format!("{} {problem}{others}; {remedy}", me.name))
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::AppIntent;

    use super::*;

    #[test]
    fn member_without_an_engine_says_what_helps() {
        let absent = SystemError::cannot_run("docker", io::ErrorKind::NotFound.into());
        let missing = DockerError::from(absent);
        let (problem, remedy) = engine_trouble(&missing, "vagrant");
        assert_eq!(problem, "has no Docker");
        assert!(remedy.contains("--compute-type vagrant --server-type docker"), "{remedy}");
        assert!(engine_trouble(&missing, ADOPTED).1.starts_with("`raptor slave"));
        let denied = DockerError::EngineDenied { message: String::new() };
        assert!(engine_trouble(&denied, LOCAL_DRIVER).1.contains("the group docker"));
    }

    #[test]
    fn images_of_old_revisions_are_needed_for_a_rollback() {
        let revision = |image: &str, pull| {
            let runtime = Runtime::Docker { image: image.to_owned(), pull };
            let service = ServiceSpec { runtime, ..ServiceSpec::default() };
            let services = [("web".to_owned(), service)].into();
            AppSpec { services, ..AppSpec::default() }.to_canonical_json()
        };
        let revisions = [("old", PullPolicy::Never), ("new", PullPolicy::Missing)];
        let revisions = revisions.map(|(name, pull)| (name.into(), revision(name, pull).into()));
        let record = AppRecord {
            intent: AppIntent {
                desired: "new.2".into(),
                revisions: revisions.into(),
                ..AppIntent::default()
            },
            ..AppRecord::default()
        };
        let apps = AppRecords::from([("shop".to_owned(), record.into())]);
        let names = |with_old| app_images(&apps, with_old).into_keys().collect::<Vec<_>>();
        assert_eq!(
            (names(false), names(true)),
            (vec!["new".to_owned()], vec!["new".to_owned(), "old".to_owned()])
        );
        assert_eq!(policy_of(&apps, "old"), PullPolicy::Never);
        assert_eq!(policy_of(&apps, "other"), PullPolicy::Missing);
    }

    #[test]
    fn image_is_dispensable_after_its_last_revision_but_not_before_its_first() {
        let folder = tempfile::tempdir().unwrap();
        let images = FetchedImages::read(folder.path());
        let now = Timestamp::from_millis(0);
        let nothing = BTreeSet::new();

        images.note("a:sha256-0a", now);
        assert!(images.dispensable(&nothing, now).is_empty());
        assert!(images.dispensable(&["a:1@sha256:0a".to_owned()].into(), now).is_empty());
        assert_eq!(images.dispensable(&nothing, now), ["a:sha256-0a"]);

        images.reserve("a:sha256-0a", now);
        assert!(images.dispensable(&nothing, now).is_empty());
    }

    #[test]
    fn fetched_images_go_a_day_after_no_app_needs_them() {
        let folder = tempfile::tempdir().unwrap();
        let at = |hours: u64| Timestamp::from_millis(hours * 60 * 60 * 1000);
        let images = FetchedImages::read(folder.path());
        for name in ["a:1@sha256:0a", "b:sha256-0b", "c:1"] {
            images.note(name, at(0));
        }
        // The second one is needed under its pinned name.
        let needed = BTreeSet::from(["b:2@sha256:0b".to_owned()]);
        assert_eq!(images.unneeded(&needed, at(23)), Vec::<String>::new());
        assert_eq!(images.unneeded(&needed, at(24)), ["a:1@sha256:0a"]);
        images.forget("a:1@sha256:0a");
        let images = FetchedImages::read(folder.path());
        assert_eq!(images.unneeded(&BTreeSet::new(), at(47)), Vec::<String>::new());
        assert_eq!(images.unneeded(&BTreeSet::new(), at(48)), ["b:sha256-0b"]);
    }

    #[test]
    fn unreadable_app_may_need_any_image() {
        for json in [r#"{"desired": 1}"#, r#"{"desired": "a", "revisions": {"a": "?"}}"#] {
            let apps = AppRecords::from([("shop".to_owned(), AppRecord::read(json).into())]);
            assert_eq!(needed_images(&apps), None, "{json}");
        }
    }
}
