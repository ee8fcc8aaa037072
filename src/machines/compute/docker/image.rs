//! Pulls or builds the image from which the `docker` driver creates machines.

use std::path::PathBuf;
use std::time::Duration;

use data_encoding::HEXLOWER;
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError};
use raptor_sys::task::spawn_blocking;
use raptor_sys::text_file;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::sync::Mutex;

use crate::compute::ComputeCause;
use crate::compute::docker::settings::DockerSettings;

pub(super) const DOCKERFILE: &str = include_str!("../../../../compute_types/docker/Dockerfile");

/// The timeout for pulling or building an image. A slow connection needs minutes for 120 MB.
const PULL_OR_BUILD_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The image from which machines start, which is pulled or built on demand.
#[derive(Debug)]
pub(super) struct DockerImage {
    source: ImageSource,
    /// The lock that lets only one of several concurrent creations pull or build the image, while the others wait.
    fetch_lock: Mutex<()>,
}

#[derive(Debug)]
enum ImageSource {
    /// An existing image, which is pulled from its registry.
    Ready { image: String },
    /// An image that is built from `dockerfile`, or from the built-in Dockerfile if that is `None`.
    Built { dockerfile: Option<PathBuf>, base_image: String },
}

impl DockerImage {
    pub(super) fn new(settings: &DockerSettings) -> Self {
        let source = match &settings.image {
            Some(image) => ImageSource::Ready { image: image.clone() },
            None => ImageSource::Built {
                dockerfile: settings.dockerfile.clone(),
                base_image: settings.base_image.clone(),
            },
        };
        Self { source, fetch_lock: Mutex::new(()) }
    }

    /// Returns the name of the image. The name of a built image contains a hash of its Dockerfile and base image
    /// name, so an existing image with that name is always up to date.
    pub(super) async fn name(&self) -> Result<String, ComputeCause> {
        match &self.source {
            ImageSource::Ready { image } => Ok(image.clone()),
            ImageSource::Built { dockerfile, base_image } => {
                Ok(built_image_name(&read_dockerfile(dockerfile.as_ref()).await?, base_image))
            }
        }
    }

    /// Pulls or builds the image, unless the engine already has it.
    pub(super) async fn ensure(&self, client: &DockerClient) -> Result<(), ComputeCause> {
        let _guard = self.fetch_lock.lock().await;
        let name = self.name().await?;
        if has_image(client, &name).await? {
            return Ok(());
        }
        let result = match &self.source {
            ImageSource::Ready { image } => {
                let arguments = ["pull", "--quiet", image];
                client.run(DockerCommand::new(&arguments).timeout(PULL_OR_BUILD_TIMEOUT)).await
            }
            ImageSource::Built { dockerfile, base_image } => {
                let text = read_dockerfile(dockerfile.as_ref()).await?;
                let base = format!("BASE={base_image}");
                let arguments = ["build", "--quiet", "--tag", &name, "--build-arg", &base, "-"];
                let command = DockerCommand::new(&arguments)
                    .input(text.as_bytes())
                    .timeout(PULL_OR_BUILD_TIMEOUT);
                client.run(command).await
            }
        };
        let Err(error) = result else { return Ok(()) };
        Err(ComputeCause::Docker(match error.rejection_message() {
            Some(why) => DockerError::ImageUnavailable {
                image: name,
                message: without_deprecation_notice(why).to_owned(),
            },
            None => error,
        }))
    }

    /// Returns a phrase for users with the name of the image and whether the engine already has it.
    pub(super) async fn describe(&self, client: &DockerClient) -> Result<String, ComputeCause> {
        let name = self.name().await?;
        let state = match (&self.source, has_image(client, &name).await?) {
            (_, true) => "is ready",
            (ImageSource::Ready { .. }, false) => "will be pulled",
            (ImageSource::Built { .. }, false) => "will be built",
        };
        Ok(format!("image {name} {state}"))
    }
}

/// Removes the deprecation notice that `docker build` prints without `buildx`, which would hide the actual error.
fn without_deprecation_notice(output: &str) -> &str {
    match output.split_once("\n\n") {
        Some((notice, rest)) if notice.starts_with("DEPRECATED:") => rest,
        _ => output,
    }
}

async fn has_image(client: &DockerClient, name: &str) -> Result<bool, ComputeCause> {
    let arguments = ["image", "inspect", name];
    let found: Vec<Value> = client.inspect(DockerCommand::new(&arguments)).await?;
    Ok(!found.is_empty())
}

async fn read_dockerfile(path: Option<&PathBuf>) -> Result<String, ComputeCause> {
    let Some(path) = path else { return Ok(DOCKERFILE.to_owned()) };
    let file = path.clone();
    let reading = spawn_blocking(move || text_file::read(&file, text_file::SIZE_MAX));
    let text = reading.await.unwrap_or_else(|error| Err(std::io::Error::other(error)));
    text.map_err(|source| ComputeCause::io("read", path, source))
}

pub(super) fn built_image_name(dockerfile: &str, base_image: &str) -> String {
    let digest = Sha256::new().chain_update(base_image).chain_update([0]).chain_update(dockerfile);
    let digest = HEXLOWER.encode(&digest.finalize());
    format!("raptor-machine:{}", &digest[..16])
}
