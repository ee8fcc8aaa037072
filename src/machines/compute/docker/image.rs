//! The image of new machines: a configured one is pulled, otherwise one is built.

use std::path::PathBuf;
use std::time::Duration;

use data_encoding::HEXLOWER;
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;

use crate::compute::docker::settings::DockerSettings;
use crate::compute::error::ComputeCause;

const DOCKERFILE: &str = include_str!("../../../../compute_types/docker/Dockerfile");

/// A slow connection needs minutes for 120 MB.
const GET_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Debug)]
pub(super) struct DockerImage {
    source: ImageSource,
    /// When many machines are created at once, one gets the image and the others wait.
    one_gets_it: Mutex<()>,
}

#[derive(Debug)]
enum ImageSource {
    Ready { image: String },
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
        Self { source, one_gets_it: Mutex::new(()) }
    }

    /// The image's name. For a built image, it contains a hash of everything that it is built from, so an
    /// image with this name is always up to date.
    pub(super) async fn name(&self) -> Result<String, ComputeCause> {
        match &self.source {
            ImageSource::Ready { image } => Ok(image.clone()),
            ImageSource::Built { dockerfile, base_image } => {
                Ok(name_of_built(&read_dockerfile(dockerfile.as_ref()).await?, base_image))
            }
        }
    }

    /// Pulls or builds the image unless the engine has it.
    pub(super) async fn ensure(&self, client: &DockerClient) -> Result<(), ComputeCause> {
        let _one = self.one_gets_it.lock().await;
        let name = self.name().await?;
        if is_here(client, &name).await? {
            return Ok(());
        }
        let got = match &self.source {
            ImageSource::Ready { image } => {
                let arguments = ["pull", "--quiet", image];
                client.run(DockerCommand::new(&arguments).timeout(GET_TIMEOUT)).await
            }
            ImageSource::Built { dockerfile, base_image } => {
                let text = read_dockerfile(dockerfile.as_ref()).await?;
                let base = format!("BASE={base_image}");
                let arguments = ["build", "--quiet", "--tag", &name, "--build-arg", &base, "-"];
                let call =
                    DockerCommand::new(&arguments).input(text.as_bytes()).timeout(GET_TIMEOUT);
                client.run(call).await
            }
        };
        let Err(error) = got else { return Ok(()) };
        Err(ComputeCause::Docker(match error.refusal() {
            Some(why) => DockerError::ImageUnavailable { image: name, message: why.to_owned() },
            None => error,
        }))
    }

    /// For people: its name and whether the engine has it.
    pub(super) async fn describe(&self, client: &DockerClient) -> Result<String, ComputeCause> {
        let name = self.name().await?;
        let state = match (&self.source, is_here(client, &name).await?) {
            (_, true) => "is ready",
            (ImageSource::Ready { .. }, false) => "will be pulled",
            (ImageSource::Built { .. }, false) => "will be built",
        };
        Ok(format!("image {name} {state}"))
    }
}

async fn is_here(client: &DockerClient, name: &str) -> Result<bool, ComputeCause> {
    let arguments = ["image", "inspect", name];
    let found: Vec<Value> = client.inspect(DockerCommand::new(&arguments)).await?;
    Ok(!found.is_empty())
}

async fn read_dockerfile(path: Option<&PathBuf>) -> Result<String, ComputeCause> {
    match path {
        None => Ok(DOCKERFILE.to_owned()),
        Some(path) => tokio::fs::read_to_string(path)
            .await
            .map_err(|source| ComputeCause::io("read", path, source)),
    }
}

fn name_of_built(dockerfile: &str, base_image: &str) -> String {
    let digest = Sha256::new().chain_update(base_image).chain_update([0]).chain_update(dockerfile);
    let digest = HEXLOWER.encode(&digest.finalize());
    format!("raptor-machine:{}", &digest[..16])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_name_depends_on_the_dockerfile_and_the_base_image() {
        let name = name_of_built("FROM x", "debian:trixie");
        assert_eq!(name, name_of_built("FROM x", "debian:trixie"));
        assert_ne!(name, name_of_built("FROM x", "debian:sid"));
        assert_ne!(name, name_of_built("FROM y", "debian:trixie"));
    }
}
