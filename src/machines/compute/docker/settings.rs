//! The settings of the `docker` driver.

use std::path::PathBuf;

use serde::Deserialize;

use crate::compute::ComputeCause;
use crate::compute::docker::image::{DOCKERFILE, built_image_name};

/// The settings of a compute type with the `docker` driver, which runs each machine as a container.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DockerSettings {
    /// The container client to run: `docker`, `podman`, or the path of an executable.
    pub program: String,
    /// The name of an existing image for the machines, which must contain `/bin/sh`, `sshd` and `ssh-keygen`. It is
    /// pulled if the engine lacks it. If this is not set, raptor builds an image from a Dockerfile.
    pub image: Option<String>,
    /// The path of a Dockerfile to use instead of the built-in one. It is built without a build context.
    pub dockerfile: Option<PathBuf>,
    /// The image on which the machines' image is based. The Dockerfile receives it as the build argument `BASE`.
    pub base_image: String,
    /// The Docker network to which the machines are attached. If this is not set, the engine's default is used.
    pub network: Option<String>,
    /// Additional arguments for `docker run`, such as `--memory=1g` or `--cap-add=NET_ADMIN`.
    pub run_arguments: Vec<String>,
    /// Whether raptor connects to a machine through a published port on 127.0.0.1 instead of the container's address.
    /// By default it does so on a Mac, with Docker Desktop, and with a rootless engine.
    pub publish_ssh: Option<bool>,
}

impl Default for DockerSettings {
    fn default() -> Self {
        Self {
            program: "docker".to_owned(),
            image: None,
            dockerfile: None,
            base_image: "debian:trixie".to_owned(),
            network: None,
            run_arguments: Vec::new(),
            publish_ssh: None,
        }
    }
}

impl DockerSettings {
    /// Returns two image names: the image from which a member starts machines, and the image that
    /// the member must pull first. They are equal if `image` is set. Otherwise the first is built
    /// from the second.
    ///
    /// The setting `dockerfile` is ignored, because members do not have that file.
    pub fn run_and_pull_images(&self) -> (String, String) {
        match &self.image {
            Some(image) => (image.clone(), image.clone()),
            None => (built_image_name(DOCKERFILE, &self.base_image), self.base_image.clone()),
        }
    }

    /// Rejects names that are empty or malformed, or that the Docker client would mistake for options.
    pub(crate) fn check(&self) -> Result<(), ComputeCause> {
        let reject = |path: &str, value: &str, what: &str| {
            let message = format!("{value:?} is not a valid {what}");
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        let is_unsafe_argument = |word: &str| {
            word.is_empty()
                || word.starts_with('-')
                || word.chars().any(|character| character.is_whitespace() || character.is_control())
        };
        if self.program.is_empty() {
            return reject("program", &self.program, "program");
        }
        for (path, image) in
            [("image", self.image.as_ref()), ("base_image", Some(&self.base_image))]
        {
            if let Some(image) = image.filter(|image| is_unsafe_argument(image)) {
                return reject(path, image, "image name");
            }
        }
        if let Some(network) = self.network.as_ref().filter(|network| is_unsafe_argument(network)) {
            return reject("network", network, "network name");
        }
        Ok(())
    }
}
