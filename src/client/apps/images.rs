//! Builds an app's images on this host, pins them to their digests, and copies them to the cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use raptor_api::blobs::{BlobKind, PutBlob};
use raptor_api::compression::compressed_body;
use raptor_api::deploy::{deployed_app_records, running_spec};
use raptor_api::error::format_error_chain;
use raptor_api::transport::file_body;
use raptor_api::{
    AgentError, ApiClient, ClientError, FindImages, FindLayers, ImageContent, LoadReport, PinImage,
};
use raptor_compose::{Build, ParsedProject};
use raptor_machines::config::Home;
use raptor_model::image::ImageBlob;
use raptor_model::service::{PullPolicy, Runtime};
use raptor_model::{AppSpec, ImageReference, Progress, ServiceSpec};
use raptor_planner::services::build_platform;
use raptor_planner::services::survey::Survey;
use raptor_runtime::{DockerImages, Image, ImageFiles};
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError};
use raptor_sys::files::create_directory;
use tempfile::TempDir;
use tokio_util::io::InspectReader;

use crate::connect::agent::Connection;
use crate::connect::endpoint::Endpoint;
use crate::display::format_bytes;
use crate::error::{CommandError, ErrorKind};
use crate::session::Session;
use crate::transfer::Transfer;

pub(super) const DOCKER: &str = "docker";

/// An image in this host's Docker, which the cluster may not have yet.
#[derive(Debug, Clone)]
pub struct LocalImage {
    /// The reference that services use.
    pub reference: String,
    /// The image's metadata, as Docker reports it.
    pub image: Image,
}

/// The result of resolving an image reference to a digest.
struct PinnedImage {
    /// The reference with its digest, or the original reference if no digest was found.
    reference: String,
    policy: PullPolicy,
    /// The image on this host, if the members must get it from here instead of a registry.
    local: Option<Image>,
    /// The CPU architectures for which the image exists. Empty if they are unknown.
    architectures: BTreeSet<String>,
    warning: Option<String>,
}

/// Returns every image reference of `service` with its pull policy. The image of a `pre_start`
/// command gets the default policy, because it need not come from where the service's image does.
fn references(service: &mut ServiceSpec) -> Vec<(&mut String, &mut PullPolicy)> {
    let mut references = Vec::new();
    if let Runtime::Docker { image, pull } = &mut service.runtime {
        references.push((image, pull));
    }
    for command in &mut service.pre_start {
        if let Some(image) = &mut command.image {
            references.push((image, command.pull.get_or_insert_default()));
        }
    }
    references
}

/// Removes the pull policies that `pre_start` commands inherit anyway, so that they do not change
/// the revision.
fn drop_inherited_policies(service: &mut ServiceSpec) {
    let Runtime::Docker { pull, .. } = service.runtime else { return };
    for command in &mut service.pre_start {
        command.pull.take_if(|own| *own == pull);
    }
}

/// Returns the pinned references and pull policies of the `last` revision, keyed by the reference
/// without its digest.
fn last_pins(last: Option<&AppSpec>) -> BTreeMap<String, (String, PullPolicy)> {
    let services = last.into_iter().flat_map(|last| last.services.values());
    let mut pins = BTreeMap::new();
    for (image, policy) in services.flat_map(ServiceSpec::images_with_policy) {
        let parsed = ImageReference::parse(image);
        if parsed.digest.is_some() {
            pins.insert(parsed.without_digest(), (image.to_owned(), policy));
        }
    }
    pins
}

/// Pins each image of `app` to a digest, so that all members run the same image. Returns the images
/// that must be pushed from this host. A dry run contacts no registry, and reuses the digests of
/// the `last` revision.
pub(crate) async fn pin_images(
    session: &Session,
    client: &ApiClient,
    app: &mut AppSpec,
    last: Option<&AppSpec>,
    warnings: &mut Vec<String>,
) -> Result<Vec<LocalImage>, CommandError> {
    let previous_pins = last_pins(last);
    let mut wanted = BTreeMap::new();
    for (image, policy) in app.services.values_mut().flat_map(references) {
        if !image.is_empty() && ImageReference::parse(image).digest.is_none() {
            wanted.entry(image.clone()).or_insert(*policy);
        }
    }

    let docker = DockerImages::new(DOCKER);
    let pins = wanted.into_iter().map(|(image, policy)| {
        let docker = &docker;
        let last = previous_pins.get(&image);
        async move {
            let pinned = if session.dry_run {
                last.map(|(reference, policy)| PinnedImage {
                    reference: reference.clone(),
                    policy: *policy,
                    local: None,
                    architectures: BTreeSet::new(),
                    warning: None,
                })
            } else {
                Some(pin(client, docker, &image, policy, last).await?)
            };
            Ok::<_, CommandError>((image, pinned))
        }
    });
    let pins: BTreeMap<String, Option<PinnedImage>> =
        try_join_all(pins).await?.into_iter().collect();

    for (image, policy) in app.services.values_mut().flat_map(references) {
        let Some(Some(pinned)) = pins.get(image) else { continue };
        image.clone_from(&pinned.reference);
        *policy = pinned.policy;
    }
    app.services.values_mut().for_each(drop_inherited_policies);
    let known = pins.values().flatten().map(|pin| (pin.reference.as_str(), &pin.architectures));
    set_architectures(app, last, &known.collect());

    let mut images = Vec::new();
    for PinnedImage { reference, local, warning, .. } in pins.into_values().flatten() {
        if let Some(image) = local {
            images.push(LocalImage { reference, image });
        }
        if let Some(warning) = warning {
            warnings.push(warning);
        }
    }
    Ok(images)
}

/// Restricts each service to the CPU architectures that its image supports. `found` maps pinned
/// references to architectures. If the registry gave none, the service keeps those of the `last`
/// revision.
fn set_architectures(
    app: &mut AppSpec,
    last: Option<&AppSpec>,
    found: &BTreeMap<&str, &BTreeSet<String>>,
) {
    for (name, service) in &mut app.services {
        let Runtime::Docker { image, .. } = &service.runtime else { continue };
        // A user who names a platform may have an emulator for it.
        if service.engine_options.iter().any(|option| option.starts_with("--platform=")) {
            continue;
        }
        let last = last.and_then(|last| last.services.get(name));
        let last = last
            .filter(|last| last.runtime == service.runtime)
            .map(|last| &last.placement.architectures);
        let found = found.get(image.as_str()).copied().filter(|found| !found.is_empty());
        service.placement.architectures = found.or(last).cloned().unwrap_or_default();
    }
}

/// Resolves `image` to a digest, from this host's Docker or through the agent. `last` is the pinned
/// reference of the previous revision with its policy, which is kept if the registry is unreachable.
async fn pin(
    client: &ApiClient,
    docker: &DockerImages,
    image: &str,
    policy: PullPolicy,
    last: Option<&(String, PullPolicy)>,
) -> Result<PinnedImage, CommandError> {
    // This host may have no Docker. The members can still resolve the image.
    let here = docker.inspect_with_cli(image).await.ok().flatten();
    let local = here.as_ref().map(|here| here.pin_reference(image));
    let parsed = ImageReference::parse(image);
    let is_only_here = here.as_ref().is_some_and(|here| here.registry_digest(&parsed).is_none());
    if let Some(reference) = &local
        && (policy == PullPolicy::Never || (is_only_here && policy != PullPolicy::Always))
    {
        let reference = reference.clone();
        let names = here.iter().map(|here| here.architecture.clone());
        let architectures = names.filter(|name| !name.is_empty()).collect();
        return Ok(PinnedImage {
            reference,
            policy: PullPolicy::Never,
            local: here,
            architectures,
            warning: None,
        });
    }
    if policy == PullPolicy::Never {
        return Ok(PinnedImage {
            reference: image.to_owned(),
            policy,
            local: None,
            architectures: BTreeSet::new(),
            warning: None,
        });
    }

    let request = PinImage {
        image: image.to_owned(),
        last: last.map(|(reference, _)| reference.clone()),
        local,
        is_forwarded: false,
    };
    let pinned = match client.call(&request).await {
        Ok(pinned) => pinned,
        Err(ClientError::Rejected(AgentError::NotFound(message))) => {
            return Err(CommandError::user(message).with_hint(format!(
                "check the name and the connection to {}; if the image is private, store a login \
                 (USER:TOKEN) with `raptor secret set {}`",
                parsed.registry(),
                parsed.login_secret()
            )));
        }
        Err(error) => return Err(error.into()),
    };

    let is_kept = request.last.as_ref() == Some(&pinned.image);
    let warning = match &pinned.problem {
        Some(problem) if is_kept => {
            Some(format!("{image} stays at the version that was last deployed: {problem}"))
        }
        Some(problem) if ImageReference::parse(&pinned.image).digest.is_none() => {
            Some(format!("{image} is not pinned to a digest: {problem}"))
        }
        _ => None,
    };
    let is_local = pinned.problem.is_some() && request.local.as_ref() == Some(&pinned.image);
    let local = if is_local { here } else { None };
    Ok(PinnedImage {
        policy: policy_of_resolved_image(&pinned, last),
        reference: pinned.image,
        local,
        architectures: pinned.architectures,
        warning,
    })
}

/// Returns the pull policy of an image that a member has resolved. Only an image that is never
/// pulled is kept by all full members and backed up, so it must stay such an image whichever host
/// deploys it next.
fn policy_of_resolved_image(
    pinned: &raptor_api::PinnedImage,
    last: Option<&(String, PullPolicy)>,
) -> PullPolicy {
    let was_unpublished = last.is_some_and(|(reference, policy)| {
        *reference == pinned.image && *policy == PullPolicy::Never
    });
    if pinned.is_unpublished || (was_unpublished && pinned.problem.is_some()) {
        PullPolicy::Never
    } else {
        PullPolicy::Missing
    }
}

/// Copies an image from this host to the connected member, sending only the layers that the member
/// lacks. Returns the number of bytes sent.
///
/// # Errors
///
/// Fails if Docker cannot export the image, or if the upload fails or is rejected.
pub async fn push_image(
    session: &Session,
    connection: &Connection,
    local: &LocalImage,
    progress: &dyn Progress,
) -> Result<u64, CommandError> {
    let client = &connection.client;
    let request = FindImages { images: vec![local.reference.clone()] };
    let is_same = |pinned: &str| pinned == local.image.pin_reference(&local.reference);
    if client.call(&request).await?.iter().any(|report| is_same(&report.pinned)) {
        return Ok(0);
    }

    let name = ImageReference::parse(&local.reference).short();
    let layers = local.image.layers();
    let request = FindLayers { layers: layers.clone(), is_forwarded: false };
    let present = client.call(&request).await?.present.min(layers.len());
    progress.stage(&name, "reading the image");
    let files = save(session, local, &layers[present..]).await?;
    let mut sent = files.send(connection, local, progress, &name).await;
    // podman and containerd's store need the files of all layers.
    if matches!(sent, Err(ClientError::Rejected(AgentError::Refused(_)))) && present > 0 {
        let files = save(session, local, &layers).await?;
        sent = files.send(connection, local, progress, &name).await;
    }
    match sent {
        Ok(sent_bytes) => {
            progress.done(&name, &format!("copied, {}", format_bytes(sent_bytes)));
            Ok(sent_bytes)
        }
        Err(error) => {
            progress.failed(&name, "not copied");
            Err(error.into())
        }
    }
}

/// The exported files of an image, in a temporary directory that is deleted when this value is
/// dropped.
struct SavedImage {
    files: ImageFiles,
    _directory: TempDir,
}

/// Exports the configuration and the given `layers` of an image from this host's Docker.
async fn save(
    session: &Session,
    local: &LocalImage,
    layers: &[String],
) -> Result<SavedImage, CommandError> {
    // The system's temporary directory may be in memory, which is too small for an image.
    let parent = Home::new(&session.home).images_directory();
    let failed =
        |error: &dyn std::error::Error| CommandError::from_error_chain(ErrorKind::User, error);
    create_directory(&parent).map_err(|error| failed(&error))?;
    let directory = tempfile::Builder::new().prefix(".push-").tempdir_in(&parent)?;
    let wanted = layers.iter().cloned().collect();
    let saved =
        DockerImages::new(DOCKER).save(&local.image, wanted, directory.path().to_owned()).await;
    let files = saved.map_err(|cause| failed(&cause).with_hint(cause.hint()))?;
    Ok(SavedImage { files, _directory: directory })
}

impl SavedImage {
    /// Uploads the files that the member lacks, and has it load the image. Returns their
    /// uncompressed size in bytes.
    async fn send(
        &self,
        Connection { client, endpoint, .. }: &Connection,
        local: &LocalImage,
        progress: &dyn Progress,
        name: &str,
    ) -> Result<u64, ClientError> {
        let ImageFiles { config, layers } = &self.files;
        let blobs = layers.iter().map(|(diff_id, file)| (diff_id.clone(), file.into()));
        let blobs: BTreeMap<String, ImageBlob> = blobs.collect();
        let layer_ids = local.image.layers();
        let content = ImageContent::new(&local.reference, config.into(), layer_ids, &blobs);
        let LoadReport { missing } = client.call(&content).await?;
        if missing.is_empty() {
            return Ok(0);
        }

        let compressed = !matches!(endpoint, Endpoint::Unix(_));
        let files: Vec<_> =
            layers.values().chain([config]).filter(|file| missing.contains(&file.sha256)).collect();
        let total: u64 = files.iter().map(|file| file.bytes).sum();
        let transfer = Transfer::default();
        progress.stage(name, &format!("sending {}", format_bytes(total)));
        for file in files {
            let opened = tokio::fs::File::open(&file.path).await.map_err(|error| {
                AgentError::Unavailable(format!("cannot read {}: {error}", file.path.display()))
            })?;
            let reader = InspectReader::new(opened, transfer.counting_callback());
            let body = if compressed { compressed_body(reader) } else { file_body(reader) };
            let request =
                PutBlob { kind: BlobKind::ImageFile, digest: file.sha256.clone(), compressed };
            transfer
                .run_reporting_progress(progress, name, Some(total), client.upload(&request, body))
                .await?;
        }

        progress.stage(name, "loading the image");
        client.call(&content).await?;
        Ok(total)
    }
}

/// The number of hex digits of an image's id that go into its content tag.
const TAG_DIGITS: usize = 12;

/// Returns `image` with its tag replaced by the first digits of `id`, so that the tag identifies
/// the content.
fn content_tag(image: &str, id: &str) -> String {
    let repository = match image.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => image,
    };
    let digits: String = id.trim_start_matches("sha256:").chars().take(TAG_DIGITS).collect();
    format!("{repository}:{digits}")
}

/// Removes the builds of services that have both `image` and `build` if the image exists locally or
/// can be pulled, as Compose does. An image that raptor built earlier is built again, because its
/// files may have changed.
pub(crate) async fn drop_needless_builds(
    session: &Session,
    client: &ApiClient,
    reading: &mut ParsedProject,
) {
    let docker = DockerImages::new(DOCKER);
    for (name, service) in &reading.app.services {
        let Runtime::Docker { image, pull } = &service.runtime else { continue };
        if !reading.builds.get(name).is_some_and(|build| build.is_fallback) {
            continue;
        }
        // This host may have no Docker. The members can still find the image.
        let is_found = match docker.inspect_with_cli(image).await {
            Ok(Some(here)) => {
                !matches!(docker.inspect_with_cli(&content_tag(image, &here.id)).await, Ok(Some(_)))
            }
            _ if *pull == PullPolicy::Never => false,
            _ => {
                let request =
                    PinImage { image: image.clone(), last: None, local: None, is_forwarded: false };
                client.call(&request).await.is_ok()
            }
        };
        if is_found {
            session.note(&format!(
                "{name}: {image} exists, so it is not built; set `pull_policy: build` to rebuild it"
            ));
            reading.builds.remove(name);
        }
    }
}

/// Builds all images. Each gets a tag that names its content, so that a changed image is a changed
/// revision.
pub(crate) async fn build_images(
    session: &Session,
    client: &ApiClient,
    app: &mut AppSpec,
    builds: &BTreeMap<String, Build>,
) -> Result<(), CommandError> {
    let mut platforms = build_platforms(session, client, app, builds).await?;
    for (name, build) in builds {
        let Some(service) = app.services.get_mut(name) else { continue };
        let platform = platforms.remove(name);
        let Runtime::Docker { image, pull } = &mut service.runtime else { continue };
        session.note(&format!("{name}: building {image}"));
        let id = build_one(session, name, image, build, platform.as_deref()).await?;
        let tagged = content_tag(image, &id);
        docker_text(name, &["image", "tag", &id, &tagged]).await?;
        (*image, *pull) = (tagged, PullPolicy::Never);
    }
    Ok(())
}

/// Chooses a `--platform` for each build that needs one to run on the members, keyed by service
/// name. Skips builds for which the user has chosen a platform.
async fn build_platforms(
    session: &Session,
    client: &ApiClient,
    app: &AppSpec,
    builds: &BTreeMap<String, Build>,
) -> Result<BTreeMap<String, String>, CommandError> {
    let mut platforms = BTreeMap::new();
    if builds.is_empty() {
        return Ok(platforms);
    }
    let survey = Survey { app: app.name.clone(), ..Survey::default() };
    let docker = DockerClient::new(DOCKER);
    let local_architecture = docker.run_for_text(&["version", "--format", "{{.Server.Arch}}"]);
    let (members, document, local_architecture) =
        tokio::join!(client.call(&survey), client.app_sections(), local_architecture);
    let members = members?;
    let record = deployed_app_records(&document?).remove(&app.name);
    // If Docker does not work, the build itself reports a better error.
    let local_architecture = local_architecture.unwrap_or_default();
    let has_default =
        std::env::var_os("DOCKER_DEFAULT_PLATFORM").is_some_and(|value| !value.is_empty());
    let is_named =
        |options: &[String]| options.iter().any(|option| option.starts_with("--platform="));

    for (name, build) in builds {
        let Some(service) = app.services.get(name) else { continue };
        if is_named(&build.options) || (has_default && !is_named(&service.engine_options)) {
            continue;
        }
        let last = record.as_deref().and_then(running_spec).and_then(|app| app.services.get(name));
        let chosen = build_platform::choose(service, last, &local_architecture, &members);
        if let Some(warning) = chosen.warning {
            session.note(&format!("warning: {name}: {warning}"));
        }
        if let Some(platform) = chosen.platform {
            platforms.insert(name.clone(), platform);
        }
    }
    Ok(platforms)
}

/// Runs `docker build` for one service, and returns the id of the built image.
async fn build_one(
    session: &Session,
    service: &str,
    image: &str,
    build: &Build,
    platform: Option<&str>,
) -> Result<String, CommandError> {
    let mut arguments = vec!["build", "--tag", image];
    if let Some(platform) = platform {
        arguments.extend(["--platform", platform]);
    }
    arguments.extend(build.options.iter().map(String::as_str));
    if build.dockerfile.is_some() {
        arguments.push("--file=-");
    }
    arguments.extend(["--", &build.context]);
    let dockerfile = build.dockerfile.as_deref().unwrap_or_default();
    let call = DockerCommand::new(&arguments).input(dockerfile.as_bytes());

    let status =
        DockerClient::new(DOCKER).run_in_foreground(call, session.ui.program_output()).await;
    let status = status.map_err(|error| no_docker(&error))?;
    if !status.success() {
        if let Err(cause) = DockerClient::new(DOCKER).engine_version().await {
            let error =
                CommandError::user(format!("{service}: cannot build on this computer: {cause}"));
            return Err(error.with_hint(cause.hint()));
        }
        let emulator = platform.map(|platform| {
            format!(
                "; it is built for {platform}, and \"exec format error\" means that Docker here \
                 lacks the emulator (package qemu-user-static)"
            )
        });
        return Err(CommandError::user(format!("{service}: `docker build` failed with {status}"))
            .with_hint(format!(
                "its output is above; the build context is {}{}",
                build.context,
                emulator.unwrap_or_default()
            )));
    }
    docker_text(service, &["image", "inspect", "--format", "{{.Id}}", image]).await
}

async fn docker_text(service: &str, arguments: &[&str]) -> Result<String, CommandError> {
    DockerClient::new(DOCKER).run_for_text(arguments).await.map_err(|error| {
        let reason =
            error.rejection_message().map_or_else(|| format_error_chain(&error), str::to_owned);
        CommandError::user(format!("{service}: `docker {}`: {reason}", arguments.join(" ")))
    })
}

fn no_docker(error: &DockerError) -> CommandError {
    CommandError::user(format!("cannot run docker: {}", format_error_chain(error)))
        .with_hint("install Docker here, or build the image elsewhere and write `image:`")
}

impl LocalImage {
    /// Looks `reference` up in this host's Docker.
    ///
    /// # Errors
    ///
    /// Fails if Docker does not respond, or does not have the image.
    pub async fn find(reference: String) -> Result<Self, CommandError> {
        let found = DockerImages::new(DOCKER).inspect_with_cli(&reference).await;
        let found =
            found.map_err(|cause| CommandError::user(cause.to_string()).with_hint(cause.hint()))?;
        let Some(image) = found else {
            return Err(CommandError::user(format!("this computer has no image {reference}"))
                .with_hint("run `docker image ls` to list the local images"));
        };
        Ok(Self { reference, image })
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::service::LifecycleCommand;

    use super::*;

    #[test]
    fn architectures_of_an_image_stay_known_while_its_registry_is_away() {
        let app = |image: &str| {
            let runtime = Runtime::Docker { image: image.to_owned(), pull: PullPolicy::Missing };
            let web = ServiceSpec { runtime, ..ServiceSpec::default() };
            AppSpec { services: [("web".to_owned(), web)].into(), ..AppSpec::default() }
        };
        let arm = BTreeSet::from(["arm64".to_owned()]);
        let mut first = app("a@sha256:0");
        let mut again = app("a@sha256:0");
        let mut other = app("a@sha256:1");
        set_architectures(&mut first, None, &[("a@sha256:0", &arm)].into());
        assert_eq!(first.services["web"].placement.architectures, arm);
        set_architectures(&mut again, Some(&first), &[("a@sha256:0", &BTreeSet::new())].into());
        assert_eq!(again.revision(), first.revision());
        set_architectures(&mut other, Some(&first), &BTreeMap::new());
        assert_eq!(other.services["web"].placement.architectures, BTreeSet::new());
    }

    #[test]
    fn image_that_no_registry_confirms_stays_with_the_cluster() {
        let policy = |problem: Option<&str>, is_unpublished, last_policy| {
            let pinned = raptor_api::PinnedImage {
                image: "web@sha256:0a".to_owned(),
                architectures: BTreeSet::new(),
                problem: problem.map(str::to_owned),
                is_unpublished,
            };
            policy_of_resolved_image(&pinned, Some(&(pinned.image.clone(), last_policy)))
        };

        assert_eq!(policy(Some("no route"), false, PullPolicy::Never), PullPolicy::Never);
        assert_eq!(policy(Some("not found"), true, PullPolicy::Missing), PullPolicy::Never);
        assert_eq!(policy(Some("no route"), false, PullPolicy::Missing), PullPolicy::Missing);
        assert_eq!(policy(None, false, PullPolicy::Never), PullPolicy::Missing);
    }

    #[test]
    fn pre_start_image_has_its_own_pull_policy() {
        let command = LifecycleCommand { image: Some("tool".to_owned()), ..Default::default() };
        let pinned = |pull| {
            let runtime = Runtime::Docker { image: "web".to_owned(), pull };
            let pre_start = vec![command.clone()];
            let mut service = ServiceSpec { runtime, pre_start, ..ServiceSpec::default() };
            references(&mut service);
            drop_inherited_policies(&mut service);
            service
        };

        let built = pinned(PullPolicy::Never);
        let policies: Vec<_> = built.images_with_policy().collect();
        assert_eq!(policies, [("web", PullPolicy::Never), ("tool", PullPolicy::Missing)]);
        assert_eq!(pinned(PullPolicy::Missing).pre_start, std::slice::from_ref(&command));
    }

    #[test]
    fn last_digests_are_found_by_name() {
        let service = |image: &str, pull| ServiceSpec {
            runtime: Runtime::Docker { image: image.to_owned(), pull },
            ..ServiceSpec::default()
        };
        let services = [
            ("web".to_owned(), service("shop/web:1@sha256:0a", PullPolicy::Never)),
            ("db".to_owned(), service("postgres:17", PullPolicy::Missing)),
        ];
        let app = AppSpec { services: services.into(), ..AppSpec::default() };
        let pinned = ("shop/web:1@sha256:0a".to_owned(), PullPolicy::Never);
        assert_eq!(last_pins(Some(&app)), [("shop/web:1".to_owned(), pinned)].into());
        assert_eq!(last_pins(None), BTreeMap::new());
    }
}
