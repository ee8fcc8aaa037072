//! Builds the images of a Compose file with the Docker engine of this computer.

use std::collections::BTreeMap;
use std::process::Stdio;

use raptor_api::error::chain;
use raptor_compose::Build;
use raptor_model::AppSpec;
use raptor_model::service::{PullPolicy, Runtime};
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError};

use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;

/// The program that builds.
const DOCKER: &str = "docker";

/// Digits of an image's id in its tag.
const TAG_DIGITS: usize = 12;

/// Builds all images. Each gets a tag that names its content, so that a changed image is a changed revision.
///
/// # Errors
/// Docker is missing, or a build fails. Its output has been printed.
pub async fn build_images(
    globals: &GlobalOptions,
    app: &mut AppSpec,
    builds: &BTreeMap<String, Build>,
) -> Result<(), CliError> {
    for (name, build) in builds {
        let Some(service) = app.services.get_mut(name) else { continue };
        let Runtime::Docker { image, pull } = &mut service.runtime else { continue };
        globals.note(&format!("{name}: building {image}"));
        let id = build_one(globals, name, image, build).await?;
        let repository = match image.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => repository,
            _ => image.as_str(),
        };
        let digits: String = id.trim_start_matches("sha256:").chars().take(TAG_DIGITS).collect();
        let tagged = format!("{repository}:{digits}");
        docker(name, &["image", "tag", &id, &tagged]).await?;
        (*image, *pull) = (tagged, PullPolicy::Never);
    }
    Ok(())
}

/// Returns the id of the image.
async fn build_one(
    globals: &GlobalOptions,
    service: &str,
    image: &str,
    build: &Build,
) -> Result<String, CliError> {
    let mut arguments = vec!["build", "--tag", image];
    arguments.extend(build.options.iter().map(String::as_str));
    if build.dockerfile.is_some() {
        arguments.push("--file=-");
    }
    arguments.extend(["--", &build.context]);
    let dockerfile = build.dockerfile.as_deref().unwrap_or_default();
    let call = DockerCommand::new(&arguments).input(dockerfile.as_bytes());
    // The progress of the build is no answer of this command.
    let stderr = if globals.quiet { Stdio::null() } else { Stdio::inherit() };
    let status = DockerClient::new(DOCKER).run_in_foreground(call, stderr).await;
    let status = status.map_err(|error| no_docker(&error))?;
    if !status.success() {
        return Err(CliError::user(format!("{service}: `docker build` ended with {status}"))
            .with_hint(format!("its output is above; the folder is {}", build.context)));
    }
    docker(service, &["image", "inspect", "--format", "{{.Id}}", image]).await
}

async fn docker(service: &str, arguments: &[&str]) -> Result<String, CliError> {
    DockerClient::new(DOCKER).text(arguments).await.map_err(|error| {
        let why = error.refusal().map_or_else(|| chain(&error), str::to_owned);
        CliError::user(format!("{service}: `docker {}`: {why}", arguments.join(" ")))
    })
}

fn no_docker(error: &DockerError) -> CliError {
    CliError::user(format!("cannot run docker: {}", chain(error)))
        .with_hint("install Docker here, or build the image elsewhere and write `image:`")
}
