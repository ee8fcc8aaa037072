//! Manages the container images of apps on this member.
//!
//! Images come from registries, from the user's host and from other members. An image is removed a
//! day after the last app needed it, or immediately if the disk is short of space. Only images that
//! raptor has fetched are removed. The login for a registry is the secret `registry-HOST`, which
//! contains `USER:PASSWORD`.
//!
//! If no registry provides an image, only its missing layers are copied from other members. A
//! member without a Docker engine forwards the images that a user sends to it.
//!
//! Every full member has the images that exist only in the cluster: see [`keeper`].

mod archive;
pub(crate) mod cleaner;
mod fetched;
pub(crate) mod keeper;
mod layers;
pub(crate) mod registry_login;
mod transfer;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::blobs::BlobKind;
use raptor_api::error::format_error_chain;
use raptor_api::{
    AgentError, AppImage, ClientError, CopyImage, ExportImage, ImageContent, ImageReport,
    LoadReport, PinImage, PinnedImage, Request, TagImage,
};
use raptor_machines::compute::LOCAL_DRIVER;
use raptor_machines::config::ArtefactDirectory;
use raptor_model::display::format_bytes;
use raptor_model::image::ImageBlob;
use raptor_model::service::PullPolicy;
use raptor_model::{
    AppName, AppRecord, AppRecords, AppSpec, ImageReference, Member, Name, NodeId, Purpose,
    ServiceSpec, Status, Timestamp,
};
use raptor_planner::machines::ADOPTED_COMPUTE_TYPE;
use raptor_planner::services::app_files::never_pulled_images;
use raptor_planner::services::build_platform::architecture_of;
use raptor_runtime::{
    DockerImages, DockerRuntime, DockerRuntimeSettings, Image, ImageFiles, ImageRequest,
    ImageSource, NamedLocks, ProgressCallback,
};
use raptor_store::secrets::Vault;
use raptor_sys::clock::wall_clock;
use raptor_sys::docker::DockerError;
use raptor_sys::error::{SystemError, is_full_disk};
use raptor_sys::files::create_directory;
use raptor_sys::sync::lock;
use serde::de::DeserializeOwned;
use tokio::sync::RwLock;

use crate::blobs::fetch::Blobs;
use crate::blobs::images::archive::ImageArchive;
use crate::blobs::images::fetched::FetchedImages;
use crate::blobs::images::registry_login::{RegistryLogin, write_client_config};
use crate::cluster::Cluster;
use crate::host::disk_space;
use crate::peers::client::PeerClient;

/// The name prefix of the temporary directories into which images are exported.
const UNPACK_PREFIX: &str = ".save-";

/// The most bytes of exported layers that are kept for other members to download.
const EXPORTED_BYTES_MAX: u64 = 4 << 30;

/// How long a new layer or image is protected from removal, because a transfer or deploy may still
/// be using it.
const IN_USE_FOR: Duration = Duration::from_secs(60 * 60);
/// How long an exported layer is kept.
const LAYER_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// How often the free space of Docker's disk is checked while there are images that could be
/// removed.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Docker's disk counts as short of space if both less than a fifth of it and less than this many
/// bytes are free.
const LOW_SPACE_BYTES: u64 = 20 << 30;

/// The approximate disk space that Docker needs to load an image, as a multiple of the compressed
/// layers' size.
const LOAD_SPACE_FACTOR: u64 = 5;

/// The most images whose exported files are remembered.
const EXPORTS_MAX: usize = 64;

/// Finds, pins, transfers and removes the container images of this member. Clones share their
/// state.
#[derive(Clone)]
pub struct Images {
    shared: Arc<Shared>,
}

struct Shared {
    me: NodeId,
    docker: DockerImages,
    engine_directories: OnceLock<Vec<PathBuf>>,
    /// The layers and image configurations that are being transferred to or from this member.
    artefacts: ArtefactDirectory,
    blobs: Blobs,
    fetched: FetchedImages,
    archive: ImageArchive,
    client: PeerClient,
    cluster: Cluster,
    vault: Arc<Vault>,
    locks: NamedLocks,
    /// Each transfer holds a read lock, which keeps [`Images::delete_exported_layers`] from
    /// deleting the files in `artefacts`.
    transfers: RwLock<()>,
    /// The files of the images that have been exported, keyed by image id.
    exports: Mutex<BTreeMap<String, ExportedImage>>,
}

#[derive(Clone)]
struct ExportedImage {
    config: ImageBlob,
    /// The exported layers, keyed by diff id.
    layers: BTreeMap<String, ImageBlob>,
}

/// The reason why an image cannot be loaded into this member's Docker engine.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("{member} has no space left for {} of layers", format_bytes(*bytes))]
    NoSpaceForLayers { member: Name, bytes: u64 },
    #[error("{member} cannot load the image: {}", format_error_chain(cause))]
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

/// Converts a Docker error into an API error that tells a rejected request apart from an
/// unavailable engine.
#[allow(clippy::needless_pass_by_value)] // `map_err` passes the error by value.
fn engine_error(cause: DockerError) -> AgentError {
    match cause.rejection_message() {
        Some(_) => AgentError::Refused(format_error_chain(&cause)),
        None => AgentError::Unavailable(format_error_chain(&cause)),
    }
}

/// Returns why a member of `compute_type` cannot use Docker, and the remedy.
fn describe_engine_problem(cause: &DockerError, compute_type: &str) -> (&'static str, String) {
    let remedy = match (cause, compute_type) {
        (DockerError::EngineDenied { .. }, LOCAL_DRIVER) => {
            // `raptor agent stop` does not stop local members, because each has its own home.
            let remedy = "add your user to the group docker (`sudo usermod -aG docker $USER`), reboot, \
                          and run `raptor agent start`";
            return ("is not allowed to use Docker", remedy.to_owned());
        }
        (DockerError::EngineDenied { .. }, _) => {
            let remedy = "add its user to the group docker (`sudo usermod -aG docker $USER`), log in again, and \
                 restart its agent (`raptor agent stop`, `raptor agent start`)";
            return ("is not allowed to use Docker", remedy.to_owned());
        }
        (DockerError::EngineUnreachable { message }, _) => {
            let remedy = format!("install or start Docker there, or check DOCKER_HOST ({message})");
            return ("cannot connect to Docker", remedy);
        }
        (DockerError::Unsupported(reason), _) => {
            return ("has an engine that raptor cannot use", reason.hint().to_owned());
        }
        (_, LOCAL_DRIVER) => "install Docker on its host".to_owned(),
        (_, ADOPTED_COMPUTE_TYPE) => {
            "run `raptor slave USER@HOST --server-type docker` to install it".to_owned()
        }
        _ => format!(
            "run `raptor spawn --compute-type {compute_type} --server-type docker` to add a machine with Docker"
        ),
    };
    ("has no Docker", remedy)
}

/// Returns whether a registry has responded that the image does not exist, or that access to it is
/// denied.
fn is_unknown_to_registry(cause: &DockerError) -> bool {
    matches!(cause, DockerError::Refused { status, .. } if [401, 403, 404].contains(&status.as_u16()))
}

/// Pins an image to its last known digest, because Podman cannot look up a tag without pulling the
/// image. If no digest is known, each member pulls the tag.
fn pin_without_registry(request: &PinImage) -> PinnedImage {
    let known = request.last.as_ref().or(request.local.as_ref());
    let problem = "Podman cannot look up tags; to update the image, name another tag or a digest";
    PinnedImage {
        image: known.unwrap_or(&request.image).clone(),
        architectures: BTreeSet::new(),
        problem: Some(problem.to_owned()),
        is_unpublished: false,
    }
}

/// Returns whether a disk with `free` of `size` bytes can take `incoming` more bytes without
/// becoming short of space.
fn leaves_reserve(free: u64, size: u64, incoming: u64) -> bool {
    free.saturating_sub(incoming) >= LOW_SPACE_BYTES.min(size / 5)
}

fn unavailable(error: &dyn std::error::Error) -> AgentError {
    AgentError::Unavailable(format_error_chain(error))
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
        let artefacts = blobs.artefacts(BlobKind::ImageFile).clone();
        remove_unpacked(artefacts.directory());
        let shared = Shared {
            me: cluster.me(),
            docker: DockerImages::new(docker_binary),
            engine_directories: OnceLock::new(),
            fetched: FetchedImages::read(artefacts.directory()),
            archive: ImageArchive::open(artefacts.clone()),
            artefacts,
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

    /// Returns the storage for the image files that other members and users upload or download.
    pub fn artefacts(&self) -> &ArtefactDirectory {
        &self.shared.artefacts
    }

    /// Returns a Docker runtime that can copy images from other members.
    pub fn docker_runtime(&self, settings: &DockerRuntimeSettings) -> DockerRuntime {
        let source = Arc::new(self.clone());
        DockerRuntime::with_images(settings, self.shared.docker.clone(), Some(source))
    }

    /// Returns whether a container engine that raptor can use responds.
    pub(crate) async fn has_engine(&self) -> bool {
        self.shared.docker.architecture().await.is_ok()
    }

    /// Returns the directories with the engine's data, or `None` while the engine is unavailable.
    pub(crate) async fn engine_directories(&self) -> Option<&[PathBuf]> {
        if let Some(known) = self.shared.engine_directories.get() {
            return Some(known);
        }
        let found = self.shared.docker.storage_directories().await.ok()?;
        Some(self.shared.engine_directories.get_or_init(|| found))
    }

    /// Removes the images that no kept revision needs, if the engine's disk would be short of space
    /// after loading layers of `incoming_bytes`.
    async fn free_images(&self, incoming_bytes: u64) {
        let Shared { fetched, docker, cluster, .. } = &*self.shared;
        if fetched.is_empty() {
            return;
        }
        let apps = cluster.apps();
        let Some(needed) = needed_images(&apps) else { return };

        for name in fetched.dispensable(&needed, wall_clock()) {
            // The images are in the last directory.
            let Some([.., root]) = self.engine_directories().await else { return };
            // A disk that the agent's sandbox hides counts as short.
            if let Some((free, size)) = disk_space::free_and_total_bytes(root).await
                && leaves_reserve(free, size, incoming_bytes.saturating_mul(LOAD_SPACE_FACTOR))
            {
                return;
            }
            // The periodic cleanup reports an image that cannot be removed.
            if matches!(docker.remove(&name).await, Ok(true)) {
                tracing::info!(
                    image = name,
                    "an image that no app needs was removed to free space"
                );
                fetched.forget(&name);
            }
        }
    }

    /// Deletes the exported layers that are older than `age`, except for those in `kept` and those
    /// of archived images. Docker keeps its own copies. Does nothing while a transfer is in progress.
    pub(crate) fn delete_exported_layers(&self, kept: &[&str], age: Duration) {
        let archived = self.shared.archive.digests();
        let kept = archived.iter().map(String::as_str).chain(kept.iter().copied()).collect();
        if let Ok(_lock) = self.shared.transfers.try_write()
            && let Err(error) = self.shared.artefacts.prune(&kept, before(wall_clock(), age))
        {
            tracing::warn!(%error, "keeping copies of image layers although disk space is low");
        }
    }

    /// Returns the size of the files of an image that this member lacks.
    fn missing_bytes(&self, content: &ImageContent) -> u64 {
        let artefacts = &self.shared.artefacts;
        let missing = content.blobs().filter(|blob| artefacts.find(&blob.sha256).is_none());
        missing.map(|blob| blob.bytes).fold(0, u64::saturating_add)
    }

    /// Frees disk space for the missing files of an image. Fails if they still do not fit.
    async fn ensure_space(&self, content: &ImageContent) -> Result<(), LoadError> {
        let artefacts = &self.shared.artefacts;
        let needed = self.missing_bytes(content);
        self.free_images(needed).await;

        let Some(home) = artefacts.directory().parent() else { return Ok(()) };
        // The space is needed twice: for the downloaded files, and for Docker's copy.
        if disk_space::free_and_total_bytes(home).await.is_none_or(|(free, _)| free / 2 >= needed) {
            return Ok(());
        }

        let kept: Vec<&str> = content.blobs().map(|blob| blob.sha256.as_str()).collect();
        self.delete_exported_layers(&kept, Duration::ZERO);
        if disk_space::free_and_total_bytes(home).await.is_none_or(|(free, _)| free >= needed) {
            return Ok(());
        }

        let member = self.shared.cluster.own_name();
        Err(LoadError::NoSpaceForLayers { member, bytes: needed })
    }

    /// Returns a report for each of `images` that this member has, in its engine or its archive.
    pub async fn find(&self, images: &[String]) -> Vec<ImageReport> {
        let mut found = Vec::new();
        for image in images {
            // A member without a Docker engine has no images.
            if let Ok(Some(local)) = self.shared.docker.find(image).await {
                // A deploy that finds its image on this member does not send it, so the image must
                // stay.
                self.shared.fetched.reserve(image, wall_clock());
                found.push(report(image, &local));
            } else if let Some(archived) = self.shared.archive.find(image) {
                found.push(archived.report);
            }
        }
        found
    }

    /// Returns the reports of all reachable full members that have `image`.
    pub async fn locate(&self, image: &str) -> Vec<ImageReport> {
        self.holders(image).await.into_iter().map(|(_, report)| report).collect()
    }

    /// Gives an image of the cluster its name in this member's engine. A member without an engine
    /// forwards the request.
    pub async fn tag(&self, request: &TagImage) -> Result<(), AgentError> {
        if let Some(cause) = self.missing_engine().await {
            if request.is_forwarded {
                return Err(engine_error(cause));
            }
            let forwarded = TagImage { is_forwarded: true, ..request.clone() };
            return self.ask_others(&forwarded, cause).await;
        }

        let docker = &self.shared.docker;
        let image = &request.image;
        let wanted =
            ImageRequest { image, policy: PullPolicy::Never, platform: None, logins: None };
        let found = docker.ensure_available(wanted, Some(self), &|_| {}).await;
        let found = found.map_err(engine_error)?;
        docker.tag(&found, &ImageReference::parse(image)).await.map_err(engine_error)
    }

    /// Resolves an image reference to a digest. The registry is asked first. The fallbacks are the
    /// digest of the last deploy, the digest on the caller's host, and the digest on any member.
    pub async fn resolve_digest(&self, request: &PinImage) -> Result<PinnedImage, AgentError> {
        let image = &request.image;
        let reference = ImageReference::parse(image);
        let login =
            RegistryLogin::for_image(&self.shared.vault, image).map(|login| login.auth_header());
        let login = login.as_ref().map(|login| login.as_str());
        let cause = match self.shared.docker.registry_digest(image, login).await {
            Ok((digest, architectures)) => {
                return Ok(PinnedImage {
                    image: reference.pinned(&digest),
                    architectures,
                    problem: None,
                    is_unpublished: false,
                });
            }
            Err(cause) => cause,
        };

        if cause.has_no_engine() {
            if request.is_forwarded {
                return Err(engine_error(cause));
            }
            if let Some(pinned) = self.pin_elsewhere(request).await {
                return pinned;
            }
        }
        if is_unknown_to_registry(&cause) && self.shared.docker.is_podman().await {
            return Ok(pin_without_registry(request));
        }
        // The digest of the last deploy only bridges an outage of the registry.
        let last = if is_unknown_to_registry(&cause) { None } else { request.last.as_ref() };
        let why = format_error_chain(&cause);
        let mut is_unpublished = is_unknown_to_registry(&cause);
        let mut known = last.or(request.local.as_ref()).cloned();
        if known.is_none()
            && let Some(found) = self.find_on_members(image).await
        {
            is_unpublished |= found.is_unpublished;
            known = Some(found.pinned);
        }
        match known {
            Some(image) => {
                let architectures = BTreeSet::new();
                Ok(PinnedImage { image, architectures, problem: Some(why), is_unpublished })
            }
            None if cause.has_no_engine() => Err(self.no_engine(&cause).await),
            None => Err(AgentError::NotFound(format!("cannot download the image {image}: {why}"))),
        }
    }

    /// Returns the report of `image` from the full member that has most recently got it. Members
    /// may have different images under a name that is not pinned.
    pub(crate) async fn find_on_members(&self, image: &str) -> Option<ImageReport> {
        // `max_by_key` takes the last of equals, which is then this member.
        self.locate(image).await.into_iter().rev().max_by_key(ImageReport::named_at)
    }

    /// Downloads an image to this member before a task needs it.
    pub async fn prefetch(&self, image: &str) -> Result<(), AgentError> {
        let apps = self.shared.cluster.apps();
        let login = RegistryLogin::for_image(&self.shared.vault, image);
        let directory = match login {
            Some(login) => Some(write_client_config(&login).map_err(|error| unavailable(&error))?),
            None => None,
        };
        let request = ImageRequest {
            image,
            policy: pull_policy_of(&apps, image),
            platform: None,
            logins: directory.as_ref().map(tempfile::TempDir::path),
        };
        self.shared
            .docker
            .ensure_available(request, Some(self), &|_| {})
            .await
            .map(drop)
            .map_err(engine_error)
    }

    /// Exports the configuration and the requested layers of an image, so that other members can
    /// download them.
    pub async fn export(&self, request: &ExportImage) -> Result<ImageContent, AgentError> {
        let image = self.shared.docker.find(&request.image).await;
        if !matches!(image, Ok(Some(_)))
            && let Some(archived) = self.shared.archive.find(&request.image)
        {
            return Ok(archived.content_with(&request.layers));
        }
        let image = image.map_err(engine_error)?.ok_or_else(|| {
            AgentError::NotFound(format!("this member does not have the image {}", request.image))
        })?;
        let _lock = self.shared.locks.lock(&image.id).await;
        let _transfer = self.shared.transfers.read().await;

        let mut export = match self.known_export(&image, &request.layers) {
            Some(export) => export,
            None => self.save(&image, &request.layers).await?,
        };
        export.layers.retain(|diff_id, _| request.layers.contains(diff_id));
        let ExportedImage { config, layers } = export;
        Ok(ImageContent::new(&request.image, image.identity(), config, image.layers(), &layers))
    }

    /// Returns whether the file with the digest `sha256` is an exported part of `image`.
    pub(crate) async fn is_file_of(&self, image: &str, sha256: &str) -> bool {
        let archived = self.shared.archive.find(image);
        if archived.is_some_and(|image| image.content.blobs().any(|blob| blob.sha256 == sha256)) {
            return true;
        }

        let Ok(Some(image)) = self.shared.docker.find(image).await else { return false };
        lock(&self.shared.exports).get(&image.id).is_some_and(|export| {
            export.layers.values().chain([&export.config]).any(|blob| blob.sha256 == sha256)
        })
    }

    /// Returns an earlier export of `image`, if it includes `layers` and its files still exist.
    fn known_export(&self, image: &Image, layers: &[String]) -> Option<ExportedImage> {
        let exports = lock(&self.shared.exports);
        let export = exports.get(&image.id)?.clone();
        drop(exports);
        let is_stored = |blob: &ImageBlob| self.shared.artefacts.find(&blob.sha256).is_some();
        let has_all = layers.iter().all(|layer| export.layers.get(layer).is_some_and(is_stored));
        if has_all && is_stored(&export.config) { Some(export) } else { None }
    }

    async fn save(&self, image: &Image, layers: &[String]) -> Result<ExportedImage, AgentError> {
        let artefacts = &self.shared.artefacts;
        create_directory(artefacts.directory()).map_err(|error| unavailable(&error))?;
        let staging =
            tempfile::Builder::new().prefix(UNPACK_PREFIX).tempdir_in(artefacts.directory());
        let staging = staging.map_err(|error| unavailable(&error))?;
        let wanted = layers.iter().cloned().collect();
        let saved = self
            .shared
            .docker
            .save(image, wanted, staging.path().to_owned())
            .await
            .map_err(engine_error)?;

        let ImageFiles { config, layers } = &saved;
        for file in layers.values().chain([config]) {
            // Two layers may have the same file.
            if artefacts.find(&file.sha256).is_none() {
                artefacts
                    .move_in_unverified(&file.path, &file.sha256)
                    .map_err(|error| unavailable(&error))?;
            }
        }

        let layers = layers.iter().map(|(diff_id, file)| (diff_id.clone(), file.into()));
        let export = ExportedImage { config: config.into(), layers: layers.collect() };
        let mut exports = lock(&self.shared.exports);
        if exports.len() >= EXPORTS_MAX {
            exports.clear();
        }
        exports.insert(image.id.clone(), export.clone());
        Ok(export)
    }

    /// Loads an image into Docker from its uploaded files, or reports which files are still
    /// missing. Fails with [`AgentError::Refused`] if no member has a layer that was left out, or
    /// if the result is not the expected image.
    pub async fn load(&self, content: &ImageContent) -> Result<LoadReport, AgentError> {
        Ok(self.load_files(content).await?)
    }

    async fn load_files(&self, content: &ImageContent) -> Result<LoadReport, LoadError> {
        let artefacts = &self.shared.artefacts;
        let missing = content.blobs().filter(|blob| artefacts.find(&blob.sha256).is_none());
        let missing: Vec<String> = missing.map(|blob| blob.sha256.clone()).collect();
        let config = if missing.is_empty() { artefacts.find(&content.config.sha256) } else { None };
        let Some(config) = config else {
            self.ensure_space(content).await?;
            return Ok(LoadReport { missing });
        };

        let _transfer = self.shared.transfers.read().await;
        if let Some(cause) = self.missing_engine().await {
            return Ok(self.load_elsewhere(content, cause).await?);
        }

        let layers = self.layer_files(content).await?;
        let reference = ImageReference::parse(&content.image);
        let tag = reference.tag_for_copied_image().unwrap_or_else(|| reference.with_explicit_tag());

        let docker = &self.shared.docker;
        if let Err(cause) = docker.load(tag.clone(), config, layers).await {
            if !matches!(cause, DockerError::System(SystemError::NoSpace { .. })) {
                return Err(engine_error(cause).into());
            }
            let member = self.shared.cluster.own_name();
            return Err(LoadError::NoSpaceInEngine { member, cause });
        }

        let Some(loaded) = docker.find(&tag).await.map_err(engine_error)? else {
            return Err(AgentError::Refused("the engine has not kept the image".to_owned()).into());
        };
        let expected = reference.identity().or(content.identity.as_deref());
        if expected.is_some_and(|expected| expected != loaded.identity()) {
            docker.remove(&tag).await.map_err(engine_error)?;
            let reason = format!(
                "the image that {} has loaded differs from {}",
                self.shared.cluster.own_name(),
                reference.short()
            );
            return Err(AgentError::Refused(reason).into());
        }
        self.shared.fetched.note(&tag, wall_clock());
        Ok(LoadReport::default())
    }

    /// Lists the images of all apps, each with the members that have it.
    pub async fn list(&self) -> Result<Vec<AppImage>, AgentError> {
        let apps = self.shared.cluster.apps();
        let needed = app_images(&apps, false);
        let images: Vec<String> = needed.keys().cloned().collect();
        let members = self.shared.cluster.members().await?;
        let is_asked =
            |member: &&Member| member.status == Status::Alive && member.id != self.shared.me;
        let asked = members.iter().filter(is_asked).cloned().collect();
        let (own, others) = tokio::join!(self.find(&images), self.reports_of(asked, &images));
        let me = members.into_iter().find(|member| member.id == self.shared.me);
        let mut all = Vec::new();
        if let Some(me) = me {
            all.push((me, Some(own)));
        }
        all.extend(others);

        let local = never_pulled_images(&apps);
        let accepts = self.shared.cluster.observe_fleet().await?.accepts;
        let keeps_images = |member: &Member| {
            member.role.may(Purpose::KeepFiles)
                && accepts.get(&member.id).is_some_and(|accept| accept.tasks)
        };
        let keepers = all.iter().filter(|(member, _)| keeps_images(member)).count();

        let mut list = Vec::new();
        for (image, apps) in needed {
            let mut nodes = Vec::new();
            let mut unknown_nodes = Vec::new();
            let mut copies = 0;
            let mut size_bytes = None;
            for (member, reports) in &all {
                let Some(reports) = reports else {
                    unknown_nodes.push(member.name.clone());
                    continue;
                };
                if let Some(report) = reports.iter().find(|report| report.image == image) {
                    nodes.push(member.name.clone());
                    copies += usize::from(keeps_images(member));
                    size_bytes = size_bytes.max(Some(report.size_bytes));
                }
            }
            let lacks_second_copy = copies == 1 && keepers > 1 && local.contains(&image);
            list.push(AppImage {
                image,
                apps,
                nodes,
                unknown_nodes,
                lacks_second_copy,
                size_bytes,
            });
        }
        Ok(list)
    }
}

fn report(image: &str, local: &Image) -> ImageReport {
    ImageReport {
        image: image.to_owned(),
        pinned: local.pin_reference(image),
        identity: Some(local.identity()),
        created_at: local.created_at(),
        tagged_at: local.tagged_at(),
        architecture: local.architecture.clone(),
        size_bytes: local.size,
        layers: local.layers(),
        is_archived: false,
        is_unpublished: !local.is_known_as_published(&ImageReference::parse(image)),
        volumes: Some(local.volumes()),
    }
}

/// Removes the temporary export directories that a crashed agent has left in `directory`.
fn remove_unpacked(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(UNPACK_PREFIX) {
            // A directory that cannot be removed only wastes disk space.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn specs(record: &AppRecord, with_old: bool) -> Vec<&AppSpec> {
    if with_old { record.all_specs().collect() } else { record.current_specs().collect() }
}

/// Returns the names of the apps that use each image, keyed by image reference. `with_old` includes
/// the revisions that are kept for a rollback.
fn app_images(apps: &AppRecords, with_old: bool) -> BTreeMap<String, Vec<AppName>> {
    let mut images: BTreeMap<String, BTreeSet<AppName>> = BTreeMap::new();
    for (app, record) in apps {
        for spec in specs(record, with_old) {
            for image in spec.services.values().flat_map(ServiceSpec::images) {
                images.entry(image.to_owned()).or_default().insert(app.clone());
            }
        }
    }
    images.into_iter().map(|(image, apps)| (image, apps.into_iter().collect())).collect()
}

/// Returns the images of all kept revisions, or `None` if an app is unreadable and may therefore
/// need any image.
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

/// Returns the pull policy of the first service that uses `image`, or the default policy if no
/// service uses it. The current revisions come first.
fn pull_policy_of(apps: &AppRecords, image: &str) -> PullPolicy {
    let current = apps.values().flat_map(|record| record.current_specs());
    let specs = current.chain(apps.values().flat_map(|record| record.all_specs()));
    let services = specs.flat_map(|spec| spec.services.values());
    let mut uses = services.flat_map(ServiceSpec::images_with_policy);
    uses.find(|(used, _)| *used == image).map_or_default(|(_, policy)| policy)
}

fn digest_of(name: &str) -> Option<&str> {
    ImageReference::parse(name).digest_or_copied_digest()
}

#[async_trait]
impl ImageSource for Images {
    async fn find(&self, request: &ImageRequest<'_>) -> Vec<NodeId> {
        let wanted = match request.platform {
            Some(platform) => architecture_of(platform).to_owned(),
            None => self.shared.docker.architecture().await.unwrap_or_default(),
        };
        let mut holders = self.holders(request.image).await;
        let reference = ImageReference::parse(request.image);
        // A name or a registry's digest may stand for several platforms, but an identity does not.
        if reference.identity().is_none() {
            holders.retain(|(_, report)| report.architecture == wanted);
        }
        // The tag of an unpinned image may have moved since a member has got the image.
        if reference.digest.is_none() {
            holders.sort_by_key(|(_, report)| (report.is_archived, Reverse(report.named_at())));
        }
        holders.into_iter().map(|(node, _)| node).collect()
    }

    async fn copy(
        &self,
        request: &ImageRequest<'_>,
        members: Vec<NodeId>,
        stage: ProgressCallback<'_>,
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
        if is_full_disk(&error) {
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

    /// Asks another member to load an image whose files are on this member.
    async fn load_elsewhere(
        &self,
        content: &ImageContent,
        cause: DockerError,
    ) -> Result<LoadReport, AgentError> {
        let request = CopyImage { content: content.clone(), from: self.shared.me };
        self.ask_others(&request, cause).await
    }

    /// Downloads the files of an image from the member `request.from`, and loads the image into
    /// Docker.
    pub async fn load_from_member(&self, request: &CopyImage) -> Result<LoadReport, AgentError> {
        // Do not forward the request again if this member has no engine either.
        if let Some(cause) = self.missing_engine().await {
            return Err(engine_error(cause));
        }
        for blob in request.content.blobs() {
            self.download(request.from, blob).await?;
        }
        self.load(&request.content).await
    }

    /// Sends `request` to each other member until one succeeds. `cause` is why this member has no
    /// Docker engine.
    async fn ask_others<T: DeserializeOwned>(
        &self,
        request: &impl Request<Response = T>,
        cause: DockerError,
    ) -> Result<T, AgentError> {
        let mut refusal = None;
        for member in self.source_members().await {
            match self.shared.client.api(member.id).call(request).await {
                Ok(response) => return Ok(response),
                Err(ClientError::Rejected(error @ AgentError::Refused(_))) => refusal = Some(error),
                Err(error) => tracing::debug!(node = %member.id.short(), %error, "no engine there"),
            }
        }
        match refusal {
            Some(refusal) => Err(refusal),
            None => Err(self.no_engine(&cause).await),
        }
    }

    /// Returns the error for a missing Docker engine. It names this member, because the user's own
    /// host may well have Docker.
    async fn no_engine(&self, cause: &DockerError) -> AgentError {
        let members = self.shared.cluster.members().await.unwrap_or_default();
        let Some(me) = members.iter().find(|member| member.id == self.shared.me) else {
            return unavailable(cause);
        };
        let others = if members.len() > 1 {
            ", and no other member could load the image instead"
        } else {
            ""
        };
        let (problem, remedy) = describe_engine_problem(cause, &me.compute_type);
        AgentError::Conflict(format!("{} {problem}{others}; {remedy}", me.name))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use raptor_model::AppIntent;
    use raptor_model::service::Runtime;
    use raptor_planner::services::app_files::rollback_images;

    use super::*;

    #[test]
    fn member_without_an_engine_says_what_helps() {
        let absent = SystemError::cannot_run("docker", io::ErrorKind::NotFound.into());
        let missing = DockerError::from(absent);
        let (problem, remedy) = describe_engine_problem(&missing, "vagrant");
        assert_eq!(problem, "has no Docker");
        assert!(remedy.contains("--compute-type vagrant --server-type docker"), "{remedy}");
        assert!(
            describe_engine_problem(&missing, ADOPTED_COMPUTE_TYPE)
                .1
                .starts_with("run `raptor slave")
        );
        let denied = DockerError::EngineDenied { message: String::new() };
        assert!(describe_engine_problem(&denied, LOCAL_DRIVER).1.contains("the group docker"));
    }

    #[test]
    fn images_of_old_revisions_are_needed_for_a_rollback() {
        let revision = |image: &str, pull| {
            let runtime = Runtime::Docker { image: image.to_owned(), pull };
            let service = ServiceSpec { runtime, ..ServiceSpec::default() };
            let services = [("web".into(), service)].into();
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
        let apps = AppRecords::from([("shop".into(), record.into())]);
        let names = |with_old| app_images(&apps, with_old).into_keys().collect::<Vec<_>>();
        assert_eq!(
            (names(false), names(true)),
            (vec!["new".to_owned()], vec!["new".to_owned(), "old".to_owned()])
        );
        assert_eq!(pull_policy_of(&apps, "old"), PullPolicy::Never);
        assert_eq!(pull_policy_of(&apps, "other"), PullPolicy::Missing);

        // A rollback to the local image has failed.
        let mut record = AppRecord::clone(&apps["shop"]);
        record.intent.desired = "old".into();
        record.last_good = Some("new".into());
        record.failed.entry("old".into()).or_default();
        for apps in [apps.clone(), AppRecords::from([("shop".into(), record.into())])] {
            assert_eq!(never_pulled_images(&apps), BTreeSet::new());
            assert_eq!(rollback_images(&apps), ["old".to_owned()].into());
        }

        // An earlier revision has taken the same image for one of a registry.
        let revisions = [("a", PullPolicy::Missing), ("b", PullPolicy::Never)];
        let revisions = revisions.map(|(name, pull)| (name.into(), revision("own", pull).into()));
        let intent =
            AppIntent { desired: "b".into(), revisions: revisions.into(), ..AppIntent::default() };
        let record = AppRecord { intent, ..AppRecord::default() };
        let apps = AppRecords::from([("shop".into(), record.into())]);
        assert_eq!(never_pulled_images(&apps), ["own".to_owned()].into());
        assert_eq!(pull_policy_of(&apps, "own"), PullPolicy::Never);
    }

    #[test]
    fn unreadable_app_may_need_any_image() {
        for json in [r#"{"desired": 1}"#, r#"{"desired": "a", "revisions": {"a": "?"}}"#] {
            let apps = AppRecords::from([("shop".into(), AppRecord::read(json).into())]);
            assert_eq!(needed_images(&apps), None, "{json}");
        }
    }
}
