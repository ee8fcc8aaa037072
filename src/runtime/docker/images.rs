//! The images of an engine: found there, pulled from a registry, or copied from another member.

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

use crate::docker::archive::{self, ImageFiles, digits};

/// A slow connection needs long for some gigabytes.
const PULL_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);
/// How long a registry may take to say something while another member has the image.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);
const INSPECTIONS_AT_ONCE: usize = 8;

/// Receives what is done now, in a few words.
pub type Stage<'a> = &'a (dyn Fn(&str) + Send + Sync);

#[derive(Debug, Clone, Copy)]
pub struct ImageRequest<'a> {
    pub image: &'a str,
    pub policy: PullPolicy,
    /// The platform, as `docker pull --platform` takes it; none: the engine's.
    pub platform: Option<&'a str>,
    /// A folder with logins, as `DOCKER_CONFIG` names it.
    pub logins: Option<&'a Path>,
}

/// Why no registry provides an image.
#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error("it is not on this machine, and it is a local image or has `pull_policy: never`")]
    Forbidden,
    #[error("its registry does not answer")]
    Timeout,
    /// `message` is the output of `docker pull`.
    #[error("{message}")]
    Rejected { message: String },
}

/// Why an [`ImageSource`] has not copied an image.
#[derive(Debug, thiserror::Error)]
pub enum ImageCopyError {
    #[error("{0}")]
    NoSpace(Box<dyn Error + Send + Sync>),
    /// The copy from each member has failed.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Members(Vec<FailedCopy>),
}

/// An attempt to copy an image from one member.
#[derive(Debug, thiserror::Error)]
#[error("member {}: {cause}", member.short())]
pub struct FailedCopy {
    pub member: NodeId,
    pub cause: Box<dyn Error + Send + Sync>,
}

/// The other members, which may have an image that no registry gives.
#[async_trait]
pub trait ImageSource: Send + Sync {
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
        stage: Stage<'_>,
    ) -> Result<(), ImageCopyError>;

    /// Notes that raptor has fetched an image, so that it may remove it.
    fn note(&self, image: &Image);
}

#[derive(Debug, Clone)]
pub struct DockerImages {
    shared: Arc<Shared>,
}

/// A lock for each thing that is on its way, by name.
#[derive(Debug, Default)]
pub struct NamedLocks(Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl NamedLocks {
    /// Waits until nobody else works on `name`.
    pub async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        self.lock_of(name).lock_owned().await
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
struct Listed {
    id: String,
}

impl DockerImages {
    /// Creates it for the client `program`. It looks for an engine when it is first used.
    pub fn new(program: &str) -> Self {
        let (client, locks) = (DockerClient::new(program), NamedLocks::default());
        Self { shared: Arc::new(Shared { client, locks }) }
    }

    async fn engine(&self) -> Result<&Engine, DockerError> {
        self.shared.client.engine().await
    }

    /// The image, if the engine has it under any name.
    pub async fn find(&self, image: &str) -> Result<Option<Image>, DockerError> {
        let reference = ImageReference::parse(image);
        if let Some(found) = self.find_exact(image).await? {
            return Ok(Some(found));
        }
        let Some(digest) = reference.digest else { return Ok(None) };
        // An image of this computer alone is pinned to its id.
        let id = format!("sha256:{digest}");
        if let Some(found) =
            self.find_exact(&reference.name()).await?.filter(|image| image.id == id)
        {
            return Ok(Some(found));
        }
        for name in reference.copy_tag().into_iter().chain([id]) {
            if let Some(found) = self.find_exact(&name).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    async fn find_exact(&self, name: &str) -> Result<Option<Image>, DockerError> {
        let found: Option<Image> =
            self.engine().await?.get(&format!("/images/{name}/json")).await?;
        Ok(found.map(|image| image.named(name)))
    }

    /// The image for a task. It comes from the engine, else from a registry, else from a member of `source`.
    pub async fn get(
        &self,
        request: ImageRequest<'_>,
        source: Option<&dyn ImageSource>,
        stage: Stage<'_>,
    ) -> Result<Image, DockerError> {
        // Only one caller at a time brings an image; the others find it.
        let _lock = self.shared.locks.lock(request.image).await;
        let present = self.find(request.image).await?;
        if let (Some(image), PullPolicy::Missing | PullPolicy::Never) = (&present, request.policy) {
            return Ok(image.clone());
        }
        let members = match source {
            Some(source) if present.is_none() => source.find(&request).await,
            _ => Vec::new(),
        };
        let has_other = present.is_some() || !members.is_empty();
        let why = match self.pull(request, has_other, stage).await? {
            Ok(()) => return self.note_fetched(request.image, source).await,
            Err(why) => why,
        };
        if let Some(image) = present {
            tracing::warn!(image = request.image, %why, "no registry gives it: the old one is used");
            return Ok(image);
        }
        let unavailable =
            |message| DockerError::ImageUnavailable { image: request.image.to_owned(), message };
        let Some(source) = source else { return Err(unavailable(why.to_string())) };
        if members.is_empty() {
            return Err(unavailable(format!("{why}; no other member that answers has it")));
        }
        let copied = source.copy(&request, members, stage).await;
        copied.map_err(|error| match error {
            ImageCopyError::NoSpace(cause) => {
                DockerError::from(SystemError::NoSpace { message: cause.to_string() })
            }
            ImageCopyError::Members(_) => unavailable(format!("{why}; {error}")),
        })?;
        self.note_fetched(request.image, Some(source)).await
    }

    /// An image that [`Self::get`] has returned a moment ago.
    pub(super) async fn fetched(&self, name: &str) -> Result<Image, DockerError> {
        self.find(name).await?.ok_or_else(|| DockerError::ImageUnavailable {
            image: name.to_owned(),
            message: "it disappeared after it had been fetched".to_owned(),
        })
    }

    /// An image that was not here before.
    async fn note_fetched(
        &self,
        name: &str,
        source: Option<&dyn ImageSource>,
    ) -> Result<Image, DockerError> {
        let image = self.fetched(name).await?;
        if let Some(source) = source {
            source.note(&image);
        }
        Ok(image)
    }

    /// Pulls an image. The inner error is the reason why no registry gives it. With `has_other`, a silent
    /// registry is given up soon.
    async fn pull(
        &self,
        request: ImageRequest<'_>,
        has_other: bool,
        stage: Stage<'_>,
    ) -> Result<Result<(), PullError>, DockerError> {
        if request.policy == PullPolicy::Never {
            return Ok(Err(PullError::Forbidden));
        }
        let answered = Notify::new();
        let silence = async {
            let answer = tokio::time::timeout(REGISTRY_TIMEOUT, answered.notified()).await;
            if answer.is_ok() || !has_other {
                std::future::pending::<()>().await;
            }
        };
        let pulled = tokio::select! {
            pulled = self.pull_lines(request, &answered, stage) => pulled,
            () = silence => return Ok(Err(PullError::Timeout)),
        };
        match pulled {
            Ok(()) => Ok(Ok(())),
            Err(error) => match error.refusal() {
                Some(message) => Ok(Err(PullError::Rejected { message: message.to_owned() })),
                None => Err(error),
            },
        }
    }

    async fn pull_lines(
        &self,
        request: ImageRequest<'_>,
        answered: &Notify,
        stage: Stage<'_>,
    ) -> Result<(), DockerError> {
        let name = ImageReference::parse(request.image).short();
        stage(&format!("pulling {name}"));
        let platform = request.platform.map(|platform| format!("--platform={platform}"));
        let image = with_registry(request.image);
        let mut arguments = vec!["pull"];
        arguments.extend(platform.as_deref());
        arguments.push(&image);
        let (mut known, mut done) = (0, 0);
        let on_line = |line: &str| {
            // The first line comes when the registry has described the image.
            answered.notify_one();
            // `5d20c808ce19: Pull complete`
            let (_, event) = line.split_once(": ").unwrap_or_default();
            match event.trim() {
                "Pulling fs layer" => known += 1,
                "Pull complete" => done += 1,
                _ => return,
            }
            stage(&format!("pulling {name}: {done} of {known} layers"));
        };
        // Another configuration has no contexts, so that the engine must be named.
        let host = self.engine().await?.host();
        let logins = request.logins.map(|folder| {
            let folder = folder.to_string_lossy().into_owned();
            [("DOCKER_CONFIG".to_owned(), folder), ("DOCKER_HOST".to_owned(), host)]
        });
        let variables = logins.as_ref().map_or(&[][..], |variables| &variables[..]);
        let call = DockerCommand::new(&arguments).environment(variables).timeout(PULL_TIMEOUT);
        self.shared.client.run_with_lines(call, on_line).await
    }

    /// The digest that the registry gives an image now, as `sha256:DIGITS`, and the architectures for which
    /// it has the image. `login` is the header `X-Registry-Auth`.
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
        let answer = self.engine().await?.call_with_login(DIGEST_TIMEOUT, &path, login).await?;
        let Distribution { descriptor, platforms } = answer.json(&path).await?;
        let platforms = platforms.into_iter().flatten().filter(|platform| platform.os == "linux");
        Ok((descriptor.digest, platforms.map(|platform| platform.architecture).collect()))
    }

    /// Whether the engine is known to be Podman, which does not implement [`Self::registry_digest`].
    pub async fn is_podman(&self) -> bool {
        let Ok(engine) = self.engine().await else { return false };
        engine.profile().await.is_ok_and(|profile| profile.is_podman)
    }

    /// The architecture of the engine's machine, such as `amd64`.
    pub async fn architecture(&self) -> Result<String, DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Version {
            arch: String,
        }
        let version: Option<Version> = self.engine().await?.get("/version").await?;
        Ok(version.map(|version| version.arch).unwrap_or_default())
    }

    /// The folder in which the engine keeps images, containers and volumes.
    pub async fn root(&self) -> Option<PathBuf> {
        let info: serde_json::Value = self.engine().await.ok()?.get("/info").await.ok()??;
        info["DockerRootDir"].as_str().map(PathBuf::from)
    }

    /// The image `name`, as the client program describes it. The engine may be on another computer.
    pub async fn inspect(&self, name: &str) -> Result<Option<Image>, DockerError> {
        let arguments = ["image", "inspect", "--format", "{{json .}}", name];
        let command = "docker image inspect".to_owned();
        match self.shared.client.run(DockerCommand::new(&arguments)).await {
            Ok(answer) => match serde_json::from_slice::<Image>(&answer) {
                Ok(image) => Ok(Some(image.named(name))),
                Err(source) => Err(SystemError::UnreadableOutput { command, source }.into()),
            },
            Err(DockerError::ImageUnavailable { .. }) => Ok(None),
            Err(cause) => Err(cause),
        }
    }

    /// How many of an image's `layers` the engine has, from the lowest one on.
    pub async fn count_present(&self, layers: &[String]) -> Result<usize, DockerError> {
        let engine = self.engine().await?;
        let listed: Vec<Listed> = engine.get("/images/json").await?.unwrap_or_default();
        let ids: BTreeSet<String> = listed.into_iter().map(|image| image.id).collect();
        let images: Vec<Option<Image>> = stream::iter(ids)
            .map(async |id| engine.get(&format!("/images/{id}/json")).await)
            .buffer_unordered(INSPECTIONS_AT_ONCE)
            .try_collect()
            .await?;
        let in_common = |image: Image| {
            image.layers().iter().zip(layers).take_while(|(one, other)| one == other).count()
        };
        Ok(images.into_iter().flatten().map(in_common).max().unwrap_or_default())
    }

    /// Writes the configuration of an image and the `wanted` layers into `folder`.
    pub async fn save(
        &self,
        image: &Image,
        wanted: BTreeSet<String>,
        folder: PathBuf,
    ) -> Result<ImageFiles, DockerError> {
        let (arguments, layers) = (["save", &image.name], image.layers());
        let call = DockerCommand::new(&arguments).timeout(PULL_TIMEOUT);
        let work = move |input: PipeWriter, output: PipeReader| {
            drop(input);
            archive::unpack(output, &layers, &wanted, &folder)
        };
        self.shared.client.run_piped(call, work).await
    }

    /// Loads an image as `tag`. Layers without a file must be in the engine.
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

    /// Removes a name of an image, and the image if it was the last one. Returns false if it is in use.
    pub async fn remove(&self, name: &str) -> Result<bool, DockerError> {
        let path = format!("/images/{name}");
        let answer = self.engine().await?.call(Method::DELETE, &path, None).await?;
        match answer.status() {
            StatusCode::CONFLICT => Ok(false),
            StatusCode::NOT_FOUND => Ok(true),
            _ => answer.done("remove an image").await.map(|_| true),
        }
    }
}

/// Names the registry that Docker assumes. Podman would reject a short name, or search other registries.
fn with_registry(image: &str) -> String {
    let prefix = format!("{}/", ImageReference::parse(image).registry());
    if image.starts_with(&prefix) { image.to_owned() } else { format!("{prefix}{image}") }
}

/// The needed parts of `GET /images/NAME/json`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Image {
    /// Its id: `sha256:DIGITS`. It differs between engines that store images differently.
    pub id: String,
    /// Bytes on disk, with the layers that other images share.
    pub size: u64,
    /// The architecture that it needs, such as `amd64`.
    pub architecture: String,
    /// A name by which the engine knows it.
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

/// Times are nanoseconds; 0 stands for the default.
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
    pub(super) fn named(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// The `diff ids` of its layers, the lowest first.
    pub fn layers(&self) -> Vec<String> {
        self.root_fs.layers.iter().flatten().map(|layer| digits(layer)).collect()
    }

    /// The digest that a registry has given it as `reference`: `sha256:DIGITS`.
    pub fn registry_digest(&self, reference: &ImageReference<'_>) -> Option<&str> {
        let mut known = self.repo_digests.iter().flatten().filter_map(|text| text.split_once('@'));
        let repository = reference.familiar_repository();
        known.find(|(name, _)| *name == repository).map(|(_, digest)| digest)
    }

    /// The reference `image`, by which it was found, with the registry's digest or else its id.
    pub fn pinned(&self, image: &str) -> String {
        let reference = ImageReference::parse(image);
        match reference.digest {
            Some(_) => image.to_owned(),
            None => reference.pinned(self.registry_digest(&reference).unwrap_or(&self.id)),
        }
    }

    /// The paths of its `VOLUME` lines, as they were written.
    pub(super) fn volumes(self) -> Vec<String> {
        self.config.and_then(|config| config.volumes).unwrap_or_default().into_keys().collect()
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
