//! Manages the images of a container engine: finds them locally, pulls them, or copies them from
//! another member.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{self, PipeReader, PipeWriter};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::{Method, StatusCode};
use raptor_model::service::{HealthTest, Healthcheck, PullPolicy};
use raptor_model::{ImageReference, NodeId};
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError, Engine};
use raptor_sys::error::SystemError;
use raptor_sys::sync::lock;
use serde::Deserialize;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;

use crate::docker::archive::{self, ImageFiles, digest_hex};
use crate::docker::podman_pull;
use crate::docker::progress::{OpaqueTransfer, PullProgress};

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
        let client = DockerClient::new(program);
        let locks = NamedLocks::default();
        Self { shared: Arc::new(Shared { client, locks }) }
    }

    async fn engine(&self) -> Result<&Engine, DockerError> {
        self.shared.client.engine().await
    }

    /// Looks up `image` in the engine. A reference with a digest is also found by image ID, or by
    /// the tag that a copy from another member has. Returns `None` if the engine does not have the
    /// image.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or its response is invalid.
    pub async fn find(&self, image: &str) -> Result<Option<Image>, DockerError> {
        let reference = ImageReference::parse(image);
        if let Some(found) = self.find_exact(image).await? {
            return Ok(Some(found));
        }
        let Some(digest) = reference.digest else { return Ok(None) };
        // An image that was never pushed to a registry is pinned by its ID instead of a digest.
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

    async fn find_exact(&self, name: &str) -> Result<Option<Image>, DockerError> {
        let found: Option<Image> =
            self.engine().await?.get(&format!("/images/{name}/json")).await?;
        Ok(found.map(|image| image.with_name(name)))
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
            message: "it disappeared after it had been fetched".to_owned(),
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
        let Ok(engine) = self.engine().await else { return false };
        engine.fetch_profile().await.is_ok_and(|profile| profile.is_podman)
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

    /// Returns the directory in which the engine keeps images, containers and volumes, or `None` if
    /// it is unknown.
    pub async fn data_root(&self) -> Option<PathBuf> {
        let info: serde_json::Value = self.engine().await.ok()?.get("/info").await.ok()??;
        info["DockerRootDir"].as_str().map(PathBuf::from)
    }

    /// Inspects the image `name` through the Docker CLI, which also works with a remote engine.
    /// Returns `None` if the engine does not have the image.
    ///
    /// # Errors
    ///
    /// Fails if `docker image inspect` fails for another reason, or if its output cannot be parsed.
    pub async fn inspect_with_cli(&self, name: &str) -> Result<Option<Image>, DockerError> {
        let arguments = ["image", "inspect", name];
        let mut found: Vec<Image> =
            self.shared.client.inspect(DockerCommand::new(&arguments)).await?;
        Ok(found.pop().map(|image| image.with_name(name)))
    }

    /// Returns how many of `layers` (diff IDs, base layer first) the engine has: the longest prefix
    /// that they share with any of its images.
    ///
    /// # Errors
    ///
    /// Fails if the engine's images cannot be listed or inspected.
    pub async fn count_present_layers(&self, layers: &[String]) -> Result<usize, DockerError> {
        let engine = self.engine().await?;
        let listed: Vec<ListedImage> = engine.get("/images/json").await?.unwrap_or_default();
        let ids: BTreeSet<String> = listed.into_iter().map(|image| image.id).collect();
        let images: Vec<Option<Image>> = stream::iter(ids)
            .map(async |id| engine.get(&format!("/images/{id}/json")).await)
            .buffer_unordered(INSPECTIONS_AT_ONCE)
            .try_collect()
            .await?;
        let in_common = |image: Image| {
            image
                .layers()
                .iter()
                .zip(layers)
                .take_while(|(present, needed)| present == needed)
                .count()
        };
        Ok(images.into_iter().flatten().map(in_common).max().unwrap_or_default())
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
        let arguments = ["save", &image.name];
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

/// A container image in the local engine, as described by `GET /images/NAME/json`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Image {
    /// The image ID, `sha256:DIGITS`. The same image has different IDs in engines with different
    /// storage backends.
    pub id: String,
    /// The image's size on disk in bytes, including layers that it shares with other images.
    pub size: u64,
    /// The CPU architecture that the image was built for, such as `amd64`.
    pub architecture: String,
    /// The name under which the image was found in the engine.
    #[serde(skip)]
    pub name: String,
    repo_digests: Option<Vec<String>>,
    #[serde(rename = "RootFS")]
    root_fs: RootFs,
    config: Option<ImageConfig>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RootFs {
    layers: Option<Vec<String>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageConfig {
    healthcheck: Option<ImageHealthcheck>,
    volumes: Option<BTreeMap<String, serde_json::Value>>,
}

/// An image's `HEALTHCHECK`. Durations are in nanoseconds, and 0 selects the default.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ImageHealthcheck {
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}

impl Image {
    pub(super) fn with_name(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// Returns the diff IDs (SHA-256 of the uncompressed contents) of the image's layers, base
    /// layer first.
    pub fn layers(&self) -> Vec<String> {
        self.root_fs.layers.iter().flatten().map(|layer| digest_hex(layer)).collect()
    }

    /// Returns the image's digest (`sha256:DIGITS`) in the repository of `reference`, or `None` if
    /// it has none there.
    pub fn registry_digest(&self, reference: &ImageReference<'_>) -> Option<&str> {
        let mut known = self.repo_digests.iter().flatten().filter_map(|text| text.split_once('@'));
        let repository = reference.familiar_repository();
        known.find(|(name, _)| *name == repository).map(|(_, digest)| digest)
    }

    /// Pins the reference `image` to this exact image, by adding the registry's digest or else the
    /// image ID. A reference that already has a digest is returned unchanged.
    pub fn pin_reference(&self, image: &str) -> String {
        let reference = ImageReference::parse(image);
        match reference.digest {
            Some(_) => image.to_owned(),
            None => reference.pinned(self.registry_digest(&reference).unwrap_or(&self.id)),
        }
    }

    /// Returns the paths from the image's `VOLUME` instructions, without normalising them.
    pub fn volumes(&self) -> Vec<String> {
        let volumes = self.config.as_ref().and_then(|config| config.volumes.as_ref());
        volumes.into_iter().flat_map(|volumes| volumes.keys().cloned()).collect()
    }

    pub(super) fn healthcheck(&self) -> Option<Healthcheck> {
        let check = self.config.as_ref()?.healthcheck.as_ref()?;
        let (kind, words) = check.test.split_first()?;
        let test = match kind.as_str() {
            "CMD" => HealthTest::Command(words.to_vec()),
            "CMD-SHELL" => HealthTest::Shell(words.first()?.clone()),
            _ => return None,
        };
        let millis = |nanos: u64| (nanos > 0).then_some(nanos / 1_000_000);
        Some(Healthcheck {
            test,
            interval_ms: millis(check.interval),
            timeout_ms: millis(check.timeout),
            retries: (check.retries > 0).then_some(check.retries),
            start_period_ms: millis(check.start_period),
            start_interval_ms: millis(check.start_interval),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn short_names_are_pulled_from_dockers_registry() {
        assert_eq!(with_registry("team/web:1"), "docker.io/team/web:1");
        for image in ["docker.io/web", "localhost/web", "registry.test:5000/web:1"] {
            assert_eq!(with_registry(image), image);
        }
    }

    #[test]
    fn health_check_of_an_image_is_read() {
        let read = |check: serde_json::Value| {
            let image = json!({"Id": "sha256:1", "Config": {"Healthcheck": check}});
            serde_json::from_value::<Image>(image).unwrap().healthcheck()
        };
        let found =
            read(json!({"Test": ["CMD-SHELL", "curl -f x"], "Interval": 5_000_000_000_u64}));
        let found = found.unwrap();
        assert_eq!(found.test, HealthTest::Shell("curl -f x".to_owned()));
        assert_eq!((found.interval_ms, found.timeout_ms, found.retries), (Some(5000), None, None));
        assert_eq!(read(json!({"Test": ["NONE"]})), None);
        assert_eq!(read(json!(null)), None);
    }

    #[test]
    fn digest_of_an_image_is_that_of_its_own_repository() {
        let image = json!({"RepoDigests": ["other@sha256:1", "nginx@sha256:2"]});
        let image: Image = serde_json::from_value(image).unwrap();
        let digest = |name: &str| image.registry_digest(&ImageReference::parse(name));
        assert_eq!(digest("docker.io/library/nginx:1"), Some("sha256:2"));
        assert_eq!(digest("ghcr.io/nginx"), None);
        let bare: Image = serde_json::from_value(json!({"RepoDigests": null})).unwrap();
        assert_eq!(bare.registry_digest(&ImageReference::parse("nginx")), None);
    }
}
