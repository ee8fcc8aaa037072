//! The images of apps on this member. They come from registries, from a person's computer and from other
//! members, and go a day after no app needs them.

mod app_images;
mod fetched;
mod login;
mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use raptor_api::error::chain;
use raptor_api::{
    AgentError, AppImage, ExportImage, ImageContent, ImageLayer, ImageReport, LoadReport, PinImage,
    PinnedImage,
};
use raptor_machines::config::{ArtefactStore, Home};
use raptor_model::image::ImageBlob;
use raptor_model::{ImageReference, NodeId, Timestamp};
use raptor_runtime::{
    DockerImages, DockerRuntime, DockerRuntimeSettings, Image, ImageFiles, ImageRequest, NamedLocks,
};
use raptor_sys::clock::wall_clock;
use raptor_sys::docker::DockerError;
use raptor_sys::files::{create_folder, write_atomic};
use raptor_sys::sync::lock;
use tokio::time::sleep;

use crate::handle::{AgentHandle, Command};
use crate::images::app_images::{app_images, policy_of};
use crate::images::fetched::FetchedImages;
use crate::net::PeerClient;
use crate::secrets::Vault;

pub(crate) use login::RegistryLogin;

/// The program that images are managed with.
const DOCKER: &str = "docker";

/// Prefix of folders in which images are unpacked.
const UNPACK_PREFIX: &str = ".save-";

/// Most bytes of layers that wait for other members.
const STORE_BYTES_MAX: u64 = 4 << 30;

/// Layers that are younger than this may be on their way. Those that are older than a day go.
const IN_USE_FOR: Duration = Duration::from_secs(60 * 60);
const STORED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// Time between two searches for what can go.
const CLEAN_INTERVAL: Duration = Duration::from_secs(15 * 60);

const EXPORTS_MAX: usize = 64;

/// The images of this member. Clones share everything.
#[derive(Clone)]
pub struct Images {
    shared: Arc<Shared>,
}

struct Shared {
    me: NodeId,
    docker: DockerImages,
    /// Layers and configurations on their way.
    store: ArtefactStore,
    fetched: FetchedImages,
    client: PeerClient,
    handle: AgentHandle,
    vault: Arc<Vault>,
    /// One download or export of the same thing at a time.
    locks: NamedLocks,
    /// The files of images that were exported, by the image's id.
    exports: Mutex<BTreeMap<String, Export>>,
}

#[derive(Clone)]
struct Export {
    config: ImageBlob,
    layers: BTreeMap<String, ImageBlob>,
}

/// An engine that refuses is told apart from one that is not there.
#[allow(clippy::needless_pass_by_value)] // What `map_err` hands over.
fn failed(cause: DockerError) -> AgentError {
    match cause.refusal() {
        Some(_) => AgentError::Refused(chain(&cause)),
        None => AgentError::Unavailable(chain(&cause)),
    }
}

/// Whether a registry answered that it has no such image, or none for us.
fn is_unknown_there(cause: &DockerError) -> bool {
    matches!(cause, DockerError::Refused { status, .. } if [401, 403, 404].contains(&status.as_u16()))
}

fn unavailable(error: &dyn std::error::Error) -> AgentError {
    AgentError::Unavailable(chain(error))
}

fn before(now: Timestamp, age: Duration) -> Timestamp {
    let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    Timestamp::from_millis(now.as_millis().saturating_sub(age))
}

impl Images {
    pub fn new(
        home: &Home,
        me: NodeId,
        handle: AgentHandle,
        client: PeerClient,
        vault: Arc<Vault>,
    ) -> Self {
        let store = ArtefactStore::of_images(home);
        remove_unpacked(store.folder());
        let shared = Shared {
            me,
            docker: DockerImages::new(DOCKER),
            fetched: FetchedImages::read(store.folder()),
            store,
            client,
            handle,
            vault,
            locks: NamedLocks::default(),
            exports: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Files of images that other members and people's computers send or fetch.
    pub fn store(&self) -> &ArtefactStore {
        &self.shared.store
    }

    /// A runtime that gets its images here.
    pub fn runtime(&self, settings: &DockerRuntimeSettings) -> DockerRuntime {
        let source = Arc::new(self.clone());
        DockerRuntime::with_images(settings, self.shared.docker.clone(), Some(source))
    }

    /// Those of `images` that this member has.
    pub async fn find(&self, images: &[String]) -> Vec<ImageReport> {
        let mut found = Vec::new();
        for image in images {
            // Without an engine there are none.
            if let Ok(Some(here)) = self.shared.docker.find(image).await {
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
                return Ok(pinned);
            }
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
            None => Err(AgentError::NotFound(format!("no member has the image {image}: {why}"))),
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
        let apps = self.shared.handle.ask(Command::Apps).await?;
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
        let mut export = match self.known_export(&image, &request.layers) {
            Some(export) => export,
            None => self.save(&image, &request.layers).await?,
        };
        export.layers.retain(|diff_id, _| request.layers.contains(diff_id));
        let Export { config, layers } = export;
        Ok(ImageContent::new(&request.image, config, image.layers(), &layers))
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
        let store = &self.shared.store;
        let missing = content.blobs().filter(|blob| store.find(&blob.sha256).is_none());
        let missing: Vec<String> = missing.map(|blob| blob.sha256.clone()).collect();
        let Some(config) = store.find(&content.config.sha256).filter(|_| missing.is_empty()) else {
            return Ok(LoadReport { missing });
        };
        if let Some(cause) = self.missing_engine().await {
            return self.load_elsewhere(content, cause).await;
        }
        let file = |layer: &ImageLayer| {
            let path = layer.blob.as_ref().and_then(|blob| store.find(&blob.sha256));
            (layer.diff_id.clone(), path)
        };
        let layers = content.layers.iter().map(file).collect();
        let tag = ImageReference::parse(&content.image).copy_tag();
        let tag = tag.unwrap_or_else(|| content.image.clone());
        self.shared.docker.load(tag, config, layers).await.map_err(failed)?;
        match self.shared.docker.find(&content.image).await.map_err(failed)? {
            Some(image) => self.shared.fetched.note(&image.name, wall_clock()),
            None => {
                return Err(AgentError::Refused("the engine has not kept the image".to_owned()));
            }
        }
        Ok(LoadReport::default())
    }

    /// The images of all apps, and who has them.
    pub async fn list(&self) -> Result<Vec<AppImage>, AgentError> {
        let apps = self.shared.handle.ask(Command::Apps).await?;
        let needed = app_images(&apps, false);
        let images: Vec<String> = needed.keys().cloned().collect();
        let members = self.shared.handle.ask(Command::Members).await?;
        let (own, others) = tokio::join!(self.find(&images), self.reports(&images));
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

    /// Removes what nobody has needed for a day, as long as the agent runs.
    pub async fn clean(self) {
        loop {
            sleep(CLEAN_INTERVAL).await;
            if let Err(error) = self.clean_once(wall_clock()).await {
                tracing::warn!(%error, "unneeded images cannot be removed");
            }
        }
    }

    async fn clean_once(&self, now: Timestamp) -> Result<(), AgentError> {
        let Shared { store, fetched, docker, handle, .. } = &*self.shared;
        store
            .prune(&BTreeSet::new(), before(now, STORED_FOR))
            .and_then(|()| store.shrink(STORE_BYTES_MAX, before(now, IN_USE_FOR)))
            .map_err(|error| unavailable(&error))?;
        if fetched.is_empty() {
            return Ok(());
        }
        let needed = app_images(&*handle.ask(Command::Apps).await?, true).into_keys().collect();
        for name in fetched.unneeded(&needed, now) {
            if docker.remove(&name).await.map_err(failed)? {
                tracing::info!(image = name, "an image that no app needs was removed");
                fetched.forget(&name);
            }
        }
        Ok(())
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
