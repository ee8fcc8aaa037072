//! Manages the images of a container engine: finds them locally, pulls them, or copies them from
//! another member.

mod description;
mod store;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{self, PipeReader, PipeWriter};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream};
use hyper::{Method, StatusCode};
use raptor_model::service::PullPolicy;
use raptor_model::{ImageReference, NodeId};
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError, Engine};
use raptor_sys::error::SystemError;
use raptor_sys::sync::lock;
use serde::Deserialize;
use tokio::sync::{Notify, OnceCell, OwnedMutexGuard};
use tokio::time::Instant;

use crate::docker::archive::{self, ImageFiles};
use crate::docker::podman_pull;
use crate::docker::progress::{OpaqueTransfer, PullProgress};

pub use description::Image;

/// The timeout for pulling, saving or loading an image. Several gigabytes can take hours on a slow
/// connection.
pub(super) const PULL_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);
/// How long to wait for a registry's first response if the image is also available locally or from
/// another member.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);
const INSPECTIONS_AT_ONCE: usize = 8;

/// A progress callback, which receives a short description of the current step, such as
/// `pulling nginx`.
pub type ProgressCallback<'a> = &'a (dyn Fn(&str) + Send + Sync);

/// The image that a task needs, and the settings for pulling it.
#[derive(Debug, Clone, Copy)]
pub struct ImageRequest<'a> {
    /// The image reference, such as `nginx:1.27`, optionally with a digest.
    pub image: &'a str,
    /// Whether to pull the image always, only if it is missing, or never.
    pub policy: PullPolicy,
    /// The value for `docker pull --platform`. `None` selects the engine's own platform.
    pub platform: Option<&'a str>,
    /// A directory with registry credentials, to use as `DOCKER_CONFIG`. `None` uses the default
    /// configuration.
    pub logins: Option<&'a Path>,
}

/// The reason why an image could not be pulled from its registry.
#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error("it is not on this machine, and it is a local image or has `pull_policy: never`")]
    Forbidden,
    #[error("its registry did not respond")]
    Timeout,
    /// The registry or engine rejected the pull. `message` is the output of `docker pull`.
    #[error("{message}")]
    Rejected { message: String },
}

/// The reason why an [`ImageSource`] could not copy an image from other members.
#[derive(Debug, thiserror::Error)]
pub enum ImageCopyError {
    /// There is not enough free disk space for the image.
    #[error("{0}")]
    NoSpace(Box<dyn Error + Send + Sync>),
    /// Copying failed from every member that was tried.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Members(Vec<FailedCopy>),
}

/// A failed attempt to copy an image from one member.
#[derive(Debug, thiserror::Error)]
#[error("member {}: {cause}", member.short())]
pub struct FailedCopy {
    /// The member from which the image was requested.
    pub member: NodeId,
    /// The error that made the copy fail.
    pub cause: Box<dyn Error + Send + Sync>,
}

/// Provides images from other members of the cluster, for images that no registry provides.
#[async_trait]
pub trait ImageSource: Send + Sync {
    /// Returns the reachable members that have the requested image.
    async fn find(&self, request: &ImageRequest<'_>) -> Vec<NodeId>;

    /// Copies the image from one of `members` into the engine.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full, or if no member delivers the image.
    async fn copy(
        &self,
        request: &ImageRequest<'_>,
        members: Vec<NodeId>,
        stage: ProgressCallback<'_>,
    ) -> Result<(), ImageCopyError>;

    /// Records that raptor itself fetched `image`, which allows raptor to remove it later.
    fn note(&self, image: &Image);
}

/// A handle to the images of one container engine. Clones share the connection and the per-image
/// locks.
#[derive(Debug, Clone)]
pub struct DockerImages {
    shared: Arc<Shared>,
}

/// A set of asynchronous locks identified by name, used to avoid fetching the same thing twice at
/// once.
#[derive(Debug, Default)]
pub struct NamedLocks(Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl NamedLocks {
    /// Waits for the lock called `name`, and holds it until the returned guard is dropped.
    pub async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        self.lock_of(name).lock_owned().await
    }

    /// Takes the lock called `name` unless it is held.
    pub fn try_lock(&self, name: &str) -> Option<OwnedMutexGuard<()>> {
        self.lock_of(name).try_lock_owned().ok()
    }

    fn lock_of(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = lock(&self.0);
        locks.retain(|_, named| named.strong_count() > 0);
        if let Some(named) = locks.get(name).and_then(Weak::upgrade) {
            return named;
        }
        let named = Arc::default();
        locks.insert(name.to_owned(), Arc::downgrade(&named));
        named
    }
}

#[derive(Debug)]
struct Shared {
    client: DockerClient,
    locks: NamedLocks,
    is_podman: OnceCell<bool>,
    /// The engine's images at the last listing, by id.
    listed: Mutex<BTreeMap<String, Arc<Image>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedImage {
    id: String,
}

impl DockerImages {
    /// Creates a handle that uses the Docker CLI binary `program`. It connects to the engine on
    /// first use.
    pub fn new(program: &str) -> Self {
        let shared = Shared {
            client: DockerClient::new(program),
            locks: NamedLocks::default(),
            is_podman: OnceCell::new(),
            listed: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    async fn engine(&self) -> Result<&Engine, DockerError> {
        self.shared.client.engine().await
    }

    /// Looks up `image` in the engine. Returns `None` if the engine does not have the image.
    ///
    /// A reference with an identity matches only an image with that identity, whatever its name. A
    /// reference with a digest is also found by image ID, or by the tag that a copy from another
    /// member has.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or its response is invalid.
    pub async fn find(&self, image: &str) -> Result<Option<Image>, DockerError> {
        let reference = ImageReference::parse(image);
        if let Some(identity) = reference.identity() {
            return self.find_by_identity(&reference, identity).await;
        }
        if let Some(found) = self.find_exact(image).await? {
            return Ok(Some(found));
        }
        let Some(digest) = reference.digest else { return Ok(None) };
        // Revisions of earlier versions pin an image that no registry has to its ID.
        let id = format!("sha256:{digest}");
        if let Some(found) =
            self.find_exact(&reference.without_digest()).await?.filter(|image| image.id == id)
        {
            return Ok(Some(found));
        }
        for name in reference.tag_for_copied_image().into_iter().chain([id]) {
            if let Some(found) = self.find_exact(&name).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    async fn find_by_identity(
        &self,
        reference: &ImageReference<'_>,
        identity: &str,
    ) -> Result<Option<Image>, DockerError> {
        let has_identity = |image: &Image| image.identity() == identity;
        let names = reference.tag_for_copied_image().into_iter();
        for name in names.chain([reference.with_explicit_tag()]) {
            if let Some(found) = self.find_exact(&name).await?.filter(has_identity) {
                return Ok(Some(found));
            }
        }

        // Another app may use the image under another name, or a rebuild has taken its tag.
        let all = self.list().await?;
        let Some(other) = all.iter().find(|image| has_identity(image)) else { return Ok(None) };
        Ok(self.find_exact(&other.id).await?.filter(has_identity))
    }

    async fn find_exact(&self, name: &str) -> Result<Option<Image>, DockerError> {
        let engine = self.engine().await?;
        let found: Option<Image> = engine.get(&format!("/images/{name}/json")).await?;
        let Some(mut image) = found else { return Ok(None) };

        // Podman's imitation of Docker's API leaves out the health check.
        if self.is_podman().await {
            let path = format!("/v4.0.0/libpod/images/{}/json", image.id);
            let Some(native) = engine.get(&path).await? else { return Ok(None) };
            image = image.completed_from(native);
        }
        Ok(Some(image.with_name(name)))
    }

    /// Returns all images of the engine, named by their ids. Only new images are inspected.
    async fn list(&self) -> Result<Vec<Arc<Image>>, DockerError> {
        let engine = self.engine().await?;
        let listed: Vec<ListedImage> = engine.get("/images/json").await?.unwrap_or_default();
        let ids: BTreeSet<String> = listed.into_iter().map(|image| image.id).collect();
        lock(&self.shared.listed).retain(|id, _| ids.contains(id));

        let new: Vec<String> =
            ids.into_iter().filter(|id| !lock(&self.shared.listed).contains_key(id)).collect();
        let inspect = |id: String| async move {
            // One damaged image must not hide the others.
            if let Ok(Some(image)) = self.find_exact(&id).await {
                lock(&self.shared.listed).insert(id, Arc::new(image));
            }
        };
        stream::iter(new).for_each_concurrent(INSPECTIONS_AT_ONCE, inspect).await;
        Ok(lock(&self.shared.listed).values().cloned().collect())
    }

    /// Makes an image available and returns it. Subject to the pull policy, this tries the engine
    /// first, then the registry, and then the members that `source` knows.
    ///
    /// # Errors
    ///
    /// Returns [`DockerError::ImageUnavailable`] if none of them provides the image. Also fails if
    /// the engine is unreachable or the disk is full.
    pub async fn ensure_available(
        &self,
        request: ImageRequest<'_>,
        source: Option<&dyn ImageSource>,
        stage: ProgressCallback<'_>,
    ) -> Result<Image, DockerError> {
        // Only one caller at a time fetches an image. The others then find it in the engine.
        let _lock = self.shared.locks.lock(request.image).await;
        let present = self.find(request.image).await?;
        let is_unpublished = ImageReference::parse(request.image).identity().is_some();
        let request = if is_unpublished {
            ImageRequest { policy: PullPolicy::Never, ..request }
        } else {
            request
        };
        if let (Some(image), PullPolicy::Missing | PullPolicy::Never) = (&present, request.policy) {
            return Ok(image.clone());
        }

        let members = match source {
            Some(source) if present.is_none() => source.find(&request).await,
            _ => Vec::new(),
        };
        let has_fallback = present.is_some() || !members.is_empty();
        let pull_error = match self.pull(request, has_fallback, stage).await? {
            Ok(()) => return self.record_fetched(request.image, source).await,
            Err(error) => error,
        };
        if let Some(image) = present {
            tracing::warn!(image = request.image, why = %pull_error, "cannot pull the image; using the local copy");
            return Ok(image);
        }

        let unavailable =
            |message| DockerError::ImageUnavailable { image: request.image.to_owned(), message };
        let Some(source) = source else { return Err(unavailable(pull_error.to_string())) };
        if members.is_empty() {
            return Err(unavailable(format!("{pull_error}; no other reachable member has it")));
        }
        let transfer = OpaqueTransfer::new(stage);
        let begin_step = |step: &str| transfer.begin_step(step);
        let copied = transfer.run(source.copy(&request, members, &begin_step)).await;
        copied.map_err(|error| match error {
            ImageCopyError::NoSpace(cause) => {
                DockerError::from(SystemError::NoSpace { message: cause.to_string() })
            }
            ImageCopyError::Members(_) => unavailable(format!("{pull_error}; {error}")),
        })?;
        self.record_fetched(request.image, Some(source)).await
    }

    /// Looks up an image that was just fetched, and fails if it has disappeared since.
    pub(super) async fn find_after_fetch(&self, name: &str) -> Result<Image, DockerError> {
        self.find(name).await?.ok_or_else(|| DockerError::ImageUnavailable {
            image: name.to_owned(),
            message: "it disappeared or changed after it had been fetched".to_owned(),
        })
    }

    /// Looks up a newly fetched image, and tells `source` that raptor fetched it.
    async fn record_fetched(
        &self,
        name: &str,
        source: Option<&dyn ImageSource>,
    ) -> Result<Image, DockerError> {
        let image = self.find_after_fetch(name).await?;
        if let Some(source) = source {
            source.note(&image);
        }
        Ok(image)
    }

    /// Pulls an image. The inner error means that the registry does not provide it, so a fallback
    /// may be tried. If such a fallback exists (`has_fallback`), an unresponsive registry is
    /// abandoned after [`REGISTRY_TIMEOUT`].
    async fn pull(
        &self,
        request: ImageRequest<'_>,
        has_fallback: bool,
        stage: ProgressCallback<'_>,
    ) -> Result<Result<(), PullError>, DockerError> {
        if request.policy == PullPolicy::Never {
            return Ok(Err(PullError::Forbidden));
        }
        let responded = Notify::new();
        let registry_timeout = async {
            let response = tokio::time::timeout(REGISTRY_TIMEOUT, responded.notified()).await;
            if response.is_ok() || !has_fallback {
                std::future::pending::<()>().await;
            }
        };
        let pulled = tokio::select! {
            pulled = self.pull_lines(request, &responded, stage) => pulled,
            () = registry_timeout => return Ok(Err(PullError::Timeout)),
        };
        match pulled {
            Ok(()) => Ok(Ok(())),
            Err(error) => match error.rejection_message() {
                Some(message) => Ok(Err(PullError::Rejected { message: message.to_owned() })),
                None => Err(error),
            },
        }
    }

    async fn pull_lines(
        &self,
        request: ImageRequest<'_>,
        responded: &Notify,
        stage: ProgressCallback<'_>,
    ) -> Result<(), DockerError> {
        let name = ImageReference::parse(request.image).short();
        stage(&format!("pulling {name}"));
        if self.is_podman().await {
            return podman_pull::pull(self.engine().await?, request, responded, stage).await;
        }

        let platform = request.platform.map(|platform| format!("--platform={platform}"));
        let image = with_registry(request.image);
        let mut arguments = vec!["pull"];
        arguments.extend(platform.as_deref());
        arguments.push(&image);
        let mut progress = PullProgress::new(name.clone(), Instant::now());
        let on_line = |line: &str| {
            // Any output shows that the registry has responded with the image's manifest.
            responded.notify_one();
            if let Some(description) = progress.read_line(line, Instant::now()) {
                stage(&description);
            }
        };
        // A separate `DOCKER_CONFIG` has no Docker contexts, so the engine must be given
        // explicitly.
        let host = self.engine().await?.docker_host();
        let logins = request.logins.map(|directory| {
            let directory = directory.to_string_lossy().into_owned();
            [("DOCKER_CONFIG".to_owned(), directory), ("DOCKER_HOST".to_owned(), host)]
        });
        let variables = logins.as_ref().map_or(&[][..], |variables| &variables[..]);
        let call = DockerCommand::new(&arguments).environment(variables).timeout(PULL_TIMEOUT);
        Box::pin(self.shared.client.run_with_lines(call, on_line)).await
    }

    /// Asks the registry for the current digest of `image` (`sha256:DIGITS`), and for the Linux
    /// architectures that it supports. `login` is the value of the `X-Registry-Auth` header.
    ///
    /// # Errors
    ///
    /// Fails if the engine or the registry is unreachable, or if the registry rejects the request.
    pub async fn registry_digest(
        &self,
        image: &str,
        login: Option<&str>,
    ) -> Result<(String, BTreeSet<String>), DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Distribution {
            descriptor: Descriptor,
            platforms: Option<Vec<Platform>>,
        }
        #[derive(Deserialize)]
        struct Platform {
            #[serde(default)]
            architecture: String,
            #[serde(default)]
            os: String,
        }
        #[derive(Deserialize)]
        struct Descriptor {
            digest: String,
        }
        let path = format!("/distribution/{image}/json");
        let response = self
            .engine()
            .await?
            .call_with_registry_auth(DIGEST_TIMEOUT, Method::GET, &path, login)
            .await?;
        let Distribution { descriptor, platforms } = response.json(&path).await?;
        let platforms = platforms.into_iter().flatten().filter(|platform| platform.os == "linux");
        Ok((descriptor.digest, platforms.map(|platform| platform.architecture).collect()))
    }

    /// Returns whether the engine is known to be Podman, which does not implement
    /// [`Self::registry_digest`].
    pub async fn is_podman(&self) -> bool {
        // Podman adds this field to Docker's API.
        let ask = || async { self.info().await.map(|info| info["Rootless"].is_boolean()) };
        self.shared.is_podman.get_or_try_init(ask).await.is_ok_and(|is_podman| *is_podman)
    }

    async fn info(&self) -> Result<serde_json::Value, DockerError> {
        Ok(self.engine().await?.get("/info").await?.unwrap_or_default())
    }

    /// Returns the CPU architecture of the engine's host, such as `amd64`.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or its response is invalid.
    pub async fn architecture(&self) -> Result<String, DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Version {
            arch: String,
        }
        let version: Option<Version> = self.engine().await?.get("/version").await?;
        Ok(version.map_or_default(|version| version.arch))
    }

    /// Returns the directories in which the engine keeps images, containers and volumes. They may
    /// be on different disks. The images are in the last directory.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or its response is invalid.
    pub async fn storage_directories(&self) -> Result<Vec<PathBuf>, DockerError> {
        Ok(store::directories(&self.info().await?))
    }

    /// Inspects the image `name` through the Docker CLI, which also works with a remote engine.
    /// Returns `None` if the engine does not have the image.
    ///
    /// # Errors
    ///
    /// Fails if `docker image inspect` fails for another reason, or if its output cannot be parsed.
    pub async fn inspect_with_cli(&self, name: &str) -> Result<Option<Image>, DockerError> {
        let reference = ImageReference::parse(name);
        let name = if reference.identity().is_some() { &reference.without_digest() } else { name };
        let arguments = ["image", "inspect", "--format", "{{json .}}", name];
        let response = match self.shared.client.run(DockerCommand::new(&arguments)).await {
            Ok(response) => response,
            Err(cause) if cause.rejection_message().is_none() => return Err(cause),
            // The exit status is the same for every failure, so a listing decides.
            Err(cause) => {
                let tagged = reference.with_explicit_tag();
                let filter = if reference.digest.is_some() { name } else { &tagged };
                let listed =
                    self.shared.client.run_for_text(&["image", "ls", "--quiet", filter]).await;
                return if listed.is_ok_and(|ids| ids.is_empty()) { Ok(None) } else { Err(cause) };
            }
        };

        let command = "docker image inspect".to_owned();
        let mut image = serde_json::from_slice::<Image>(&response)
            .map_err(|source| SystemError::UnreadableOutput { command, source })?;
        // Docker's client does not get the health check from Podman.
        if image.is_from_podman()
            && image.id.starts_with("sha256:")
            && let Ok(Some(complete)) = self.find_exact(&image.id).await
        {
            image = complete;
        }
        let is_meant = reference.identity().is_none_or(|identity| identity == image.identity());
        Ok(is_meant.then(|| image.with_name(name)))
    }

    /// Finds those of `layers` (diff IDs) that any image of the engine has. Returns the id of such
    /// an image for each, and prefers images that have many of them.
    ///
    /// # Errors
    ///
    /// Fails if the engine's images cannot be listed.
    pub async fn find_layers(
        &self,
        layers: &[String],
    ) -> Result<BTreeMap<String, String>, DockerError> {
        let mut shared = Vec::new();
        for image in self.list().await? {
            let mut own = image.layers();
            own.retain(|layer| layers.contains(layer));
            shared.push((image, own));
        }
        shared.sort_by_key(|(_, own)| Reverse(own.len()));

        let mut holders = BTreeMap::new();
        for (image, own) in shared {
            for layer in own {
                holders.entry(layer).or_insert_with(|| image.id.clone());
            }
        }
        Ok(holders)
    }

    /// Returns for how many of `layers` (diff IDs, base layer first) [`Self::load`] needs no file.
    /// In Docker's classic store, that is the longest prefix that they share with any image. The
    /// containerd store and Podman need every file.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or its images cannot be listed.
    pub async fn count_reusable_layers(&self, layers: &[String]) -> Result<usize, DockerError> {
        if self.is_podman().await || store::uses_containerd(&self.info().await?) {
            return Ok(0);
        }
        let in_common = |image: &Arc<Image>| {
            image.layers().iter().zip(layers).take_while(|(own, needed)| own == needed).count()
        };
        Ok(self.list().await?.iter().map(in_common).max().unwrap_or_default())
    }

    /// Exports the configuration of `image`, and the layers whose diff IDs are in `wanted`, as
    /// files in a directory.
    ///
    /// # Errors
    ///
    /// Fails if `docker save` fails, if its archive lacks a needed file, or if the files cannot be
    /// written.
    pub async fn save(
        &self,
        image: &Image,
        wanted: BTreeSet<String>,
        directory: PathBuf,
    ) -> Result<ImageFiles, DockerError> {
        // A name without a tag would export all its tags, and a tag may have moved.
        let arguments = ["save", &image.id];
        let layers = image.layers();
        let call = DockerCommand::new(&arguments).timeout(PULL_TIMEOUT);
        let work = move |input: PipeWriter, output: PipeReader| {
            drop(input);
            archive::unpack(output, &layers, &wanted, &directory)
        };
        self.shared.client.run_piped(call, work).await
    }

    /// Imports an image into the engine under `tag`. `layers` pairs each diff ID with its file,
    /// base layer first. A layer without a file must already be in the engine.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read, or if `docker load` rejects the image.
    pub async fn load(
        &self,
        tag: String,
        config: PathBuf,
        layers: Vec<(String, Option<PathBuf>)>,
    ) -> Result<(), DockerError> {
        let call = DockerCommand::new(&["load", "--quiet"]).timeout(PULL_TIMEOUT);
        let work = move |input: PipeWriter, mut output: PipeReader| {
            archive::pack(input, &tag, &config, &layers)?;
            io::copy(&mut output, &mut io::sink()).map(drop)
        };
        self.shared.client.run_piped(call, work).await
    }

    /// Gives `image` the repository and the tag of `name`.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable, or rejects the name.
    pub async fn tag(&self, image: &Image, name: &ImageReference<'_>) -> Result<(), DockerError> {
        let arguments = ["image", "tag", &image.id, &name.with_explicit_tag()];
        self.shared.client.run(DockerCommand::new(&arguments)).await.map(drop)
    }

    /// Removes the tag `name`, and also the image if that was its last tag. Returns `false` if the
    /// image is in use.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or rejects the removal for another reason. A missing
    /// image is not an error.
    pub async fn remove(&self, name: &str) -> Result<bool, DockerError> {
        let path = format!("/images/{name}");
        let response = self.engine().await?.call(Method::DELETE, &path, None).await?;
        match response.status() {
            StatusCode::CONFLICT => Ok(false),
            StatusCode::NOT_FOUND => Ok(true),
            _ => response.into_body("remove an image").await.map(|_| true),
        }
    }
}

/// Prefixes `image` with the registry that Docker would assume. Podman would reject a short name,
/// or search other registries.
pub(super) fn with_registry(image: &str) -> String {
    let prefix = format!("{}/", ImageReference::parse(image).registry());
    if image.starts_with(&prefix) { image.to_owned() } else { format!("{prefix}{image}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_pulled_from_dockers_registry() {
        assert_eq!(with_registry("team/web:1"), "docker.io/team/web:1");
        for image in ["docker.io/web", "localhost/web", "registry.test:5000/web:1"] {
            assert_eq!(with_registry(image), image);
        }
    }
}
