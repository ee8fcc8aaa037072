//! Builds the images of a Compose file with the Docker engine of this computer.

use std::collections::BTreeMap;
use std::process::Stdio;

use raptor_compose::Build;
use raptor_model::AppSpec;
use raptor_model::service::{PullPolicy, Runtime};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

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
    let mut command = Command::new(DOCKER);
    command.args(["build", "--tag", image]).args(&build.options);
    if build.dockerfile.is_some() {
        command.arg("--file=-");
    }
    command.arg("--").arg(&build.context);
    command.stdin(if build.dockerfile.is_some() { Stdio::piped() } else { Stdio::null() });
    // The progress of the build is no answer of this command.
    let errors = if globals.quiet { Stdio::null() } else { Stdio::inherit() };
    command.stdout(Stdio::null()).stderr(errors).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| no_docker(&error))?;
    if let (Some(text), Some(mut input)) = (&build.dockerfile, child.stdin.take()) {
        input.write_all(text.as_bytes()).await?;
    }
    let status = child.wait().await?;
    if !status.success() {
        return Err(CliError::user(format!("{service}: `docker build` ended with {status}"))
            .with_hint(format!("its output is above; the folder is {}", build.context)));
    }
    docker(service, &["image", "inspect", "--format", "{{.Id}}", image]).await
}

async fn docker(service: &str, arguments: &[&str]) -> Result<String, CliError> {
    let output = Command::new(DOCKER).args(arguments).output().await;
    let output = output.map_err(|error| no_docker(&error))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    let command = arguments.join(" ");
    Err(CliError::user(format!("{service}: `docker {command}`: {}", text(&output.stderr))))
}

fn no_docker(error: &std::io::Error) -> CliError {
    CliError::user(format!("cannot run docker: {error}"))
        .with_hint("install Docker here, or build the image elsewhere and write `image:`")
}
