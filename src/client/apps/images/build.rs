//! Builds the images of services that have `build`, for each architecture that may run them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use raptor_api::error::format_error_chain;
use raptor_api::{ApiClient, PinImage};
use raptor_compose::{Build, ParsedProject};
use raptor_machines::config::Home;
use raptor_model::image::BuildRecord;
use raptor_model::service::{PullPolicy, Runtime};
use raptor_model::{AppSpec, ImageReference, ServiceName, ServiceSpec};
use raptor_planner::services::build_platform::{EligibleMembers, architecture_of};
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::survey::{MemberInventory, Survey};
use raptor_runtime::Image;
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError};
use raptor_sys::task::spawn_blocking;

use crate::apps::images::build_inputs::{self, BuildInputs};
use crate::apps::images::context_link::ContextLink;
use crate::apps::images::{DOCKER, LocalImage, base_images, find_here, locate, named_platform};
use crate::error::CommandError;
use crate::session::Session;

/// The exit status of `docker build` after Ctrl-C.
const INTERRUPTED_STATUS: i32 = 130;

/// Removes the builds whose image none of the services in `only` uses.
pub(crate) fn retain_selected_builds(project: &mut ParsedProject, only: &[ServiceName]) {
    let services = &project.app.services;
    let selected = only.iter().filter_map(|name| services.get(name));
    let used: BTreeSet<&str> = selected.flat_map(ServiceSpec::images).collect();
    let image_of = |name: &str| services.get(name).and_then(|service| service.images().next());
    project.builds.retain(|name, _| image_of(name).is_some_and(|image| used.contains(image)));
}

/// Builds the images of `project`, and pins its services to the results. A service whose inputs
/// have not changed keeps the images that it runs. A dry run builds nothing.
pub(crate) async fn build_images(
    session: &Session,
    client: &ApiClient,
    project: &mut ParsedProject,
) -> Result<(), CommandError> {
    if project.builds.is_empty() {
        return Ok(());
    }
    let survey = Survey { app: project.app.name.clone(), ..Survey::default() };
    let docker = DockerClient::new(DOCKER);
    let own_architecture = docker.run_for_text(&["version", "--format", "{{.Server.Arch}}"]);
    let (members, document, own_architecture) =
        tokio::join!(client.call(&survey), client.app_sections(), own_architecture);
    let members = members?;
    let record = document?.deployed_app(&project.app.name);
    let running = record.as_deref().and_then(running_spec);

    let mut builder = Builder {
        session,
        client,
        project,
        members: &members,
        // If Docker does not work, the build itself reports a better error.
        own_architecture: own_architecture.unwrap_or_default(),
        done: BTreeMap::new(),
    };
    let mut results = BTreeMap::new();
    for (name, build) in &project.builds {
        let Some(service) = project.app.services.get(name) else { continue };
        let Runtime::Docker { image, pull } = &service.runtime else { continue };
        let last = running.and_then(|running| running.services.get(name));
        let job = Job { name, service, image, pull: *pull, build, last };
        if let Some(built) = builder.provide(&job).await? {
            results.insert(name.clone(), built);
        }
    }
    apply(&mut project.app, &results);
    Ok(())
}

/// Pins the services of `app` to the `results` of the builds, which are keyed by service name. A
/// service or `pre_start` command that only names a built image gets that image too.
fn apply(app: &mut AppSpec, results: &BTreeMap<ServiceName, BuiltImages>) {
    let named = |image: &str| results.values().find(|built| built.record.name == image);
    for (name, service) in &mut app.services {
        for command in &mut service.pre_start {
            if let Some(built) = command.image.as_deref().and_then(named) {
                command.image = built.images.get(&built.record.architecture).cloned();
            }
        }

        let has_platform = named_platform(service).is_some();
        let Runtime::Docker { image, pull } = &mut service.runtime else { continue };
        let Some(built) = results.get(name).or_else(|| named(image)) else { continue };
        let mut others = built.images.clone();
        let Some(main) = others.remove(&built.record.architecture) else { continue };
        *image = main;
        *pull = PullPolicy::Never;
        service.other_images = others;
        service.build = Some(built.record.clone());
        // A user who names a platform may have an emulator for it.
        if !has_platform {
            service.placement.architectures = built.images.keys().cloned().collect();
        }
    }
}

/// The images of one build.
#[derive(Debug, Clone, PartialEq, Eq)]
struct BuiltImages {
    record: BuildRecord,
    /// The pinned references, by architecture.
    images: BTreeMap<String, String>,
}

impl BuiltImages {
    fn of(service: &ServiceSpec) -> Option<Self> {
        let record = service.build.clone()?;
        let mut images = service.other_images.clone();
        images.insert(record.architecture.clone(), service.images().next()?.to_owned());
        Some(Self { record, images })
    }
}

/// One service with `build`.
struct Job<'a> {
    name: &'a ServiceName,
    service: &'a ServiceSpec,
    /// The image's name.
    image: &'a str,
    pull: PullPolicy,
    build: &'a Build,
    /// The service in the running revision.
    last: Option<&'a ServiceSpec>,
}

impl Job<'_> {
    /// Returns the platform that the user has chosen outside `build`.
    fn chosen_platform(&self) -> Option<String> {
        let default = std::env::var("DOCKER_DEFAULT_PLATFORM").ok();
        let default = default.filter(|value| !value.is_empty() && self.build.platforms.is_empty());
        named_platform(self.service).map(str::to_owned).or(default)
    }
}

/// One platform to build for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    architecture: String,
    /// The value for `--platform`, or `None` for the engine's own platform.
    platform: Option<String>,
}

/// Why `docker build` gave no image.
enum BuildError {
    /// The build has failed, perhaps only for this platform.
    Failed(CommandError),
    /// No other platform would succeed either.
    Fatal(CommandError),
}

impl From<CommandError> for BuildError {
    fn from(error: CommandError) -> Self {
        Self::Fatal(error)
    }
}

struct Builder<'a> {
    session: &'a Session,
    client: &'a ApiClient,
    project: &'a ParsedProject,
    members: &'a [MemberInventory],
    own_architecture: String,
    /// The results so far, by service and platform.
    done: BTreeMap<(ServiceName, Target), LocalImage>,
}

impl Builder<'_> {
    /// Returns the images for the service of `job`, or `None` if it is not built.
    async fn provide(&mut self, job: &Job<'_>) -> Result<Option<BuiltImages>, CommandError> {
        let Job { name, image, .. } = *job;
        if !self.session.dry_run && self.is_needless(job).await? {
            self.session.note(&format!(
                "{name}: {image} exists, so it is not built; set `pull_policy: build` to rebuild it"
            ));
            return Ok(None);
        }

        let inputs = self.read_inputs(job).await;
        let last = job.last.and_then(BuiltImages::of).filter(|last| last.record.name == image);
        let hash = inputs.as_ref().map(|inputs| &inputs.hash);
        let running = last.clone().filter(|last| last.record.inputs.as_ref() == hash);
        let kept = match (&running, &inputs) {
            (Some(running), Some(inputs)) => self.still_current(running, inputs).await?,
            _ => BTreeMap::new(),
        };
        if self.session.dry_run {
            return Ok(running.filter(|_| !kept.is_empty()));
        }

        let images = self.build_all(job, &kept).await?;
        // An edit that does not reach the image needs no new revision.
        if let Some(last) = last.filter(|last| last.images == images) {
            return Ok(Some(last));
        }
        let record = self.describe(job, &images, inputs).await;
        Ok(Some(BuiltImages { record, images }))
    }

    /// Returns whether a service that has both `image` and `build` can do without the build, because
    /// the image exists locally or can be pulled, as in Compose. An image that raptor has built
    /// earlier is built again, because its files may have changed.
    async fn is_needless(&self, job: &Job<'_>) -> Result<bool, CommandError> {
        let record = job.last.and_then(|last| last.build.as_ref());
        if !job.build.is_fallback || record.is_some_and(|record| record.name == job.image) {
            return Ok(false);
        }
        if let Some(here) = find_here(job.image).await? {
            return Ok(!is_built_by_deploy(job.image, &here).await?);
        }
        let request =
            PinImage { image: job.image.to_owned(), last: None, local: None, is_forwarded: false };
        Ok(job.pull != PullPolicy::Never && self.client.call(&request).await.is_ok())
    }

    async fn read_inputs(&self, job: &Job<'_>) -> Option<BuildInputs> {
        let build = job.build.clone();
        let bases = self.project.base_builds.clone();
        let platform = job.chosen_platform();
        spawn_blocking(move || build_inputs::read(&build, &bases, platform.as_deref()))
            .await
            .ok()?
    }

    /// Returns those of the `running` images, which have the same `inputs`, that the cluster still
    /// has. Returns none if a base image may have changed, or if the user has built the image by hand.
    async fn still_current(
        &self,
        running: &BuiltImages,
        inputs: &BuildInputs,
    ) -> Result<BTreeMap<String, String>, CommandError> {
        let mut kept = BTreeMap::new();
        let mut reports = Vec::new();
        for (architecture, image) in &running.images {
            if let Some(report) = locate(self.client, image).await?.pop() {
                kept.insert(architecture.clone(), image.clone());
                reports.push(report);
            }
        }

        for (name, base) in base_images::find(&inputs.bases).await {
            if !base.is_base_of(name, &running.record, &reports) {
                return Ok(BTreeMap::new());
            }
        }
        let name = &running.record.name;
        if let Some(here) = find_here(name).await?
            && reports.iter().all(|report| here.created_at() > report.created_at)
            && !is_built_by_deploy(name, &here).await?
        {
            return Ok(BTreeMap::new());
        }
        Ok(kept)
    }

    /// Returns the platforms to build for. The engine's own platform is first.
    fn targets(&self, job: &Job<'_>, eligible: &EligibleMembers<'_>) -> Vec<Target> {
        let chosen = job
            .chosen_platform()
            .map_or_else(|| job.build.platforms.clone(), |platform| vec![platform]);
        let mut targets = Vec::new();
        for platform in chosen {
            let architecture = architecture_of(&platform).to_owned();
            targets.push(Target { architecture, platform: Some(platform) });
        }
        if targets.is_empty() {
            for architecture in eligible.architectures(job.last) {
                let is_foreign = architecture != self.own_architecture;
                let platform = is_foreign.then(|| format!("linux/{architecture}"));
                targets.push(Target { architecture, platform });
            }
        }
        if targets.is_empty() {
            targets.push(Target { architecture: self.own_architecture.clone(), platform: None });
        }
        targets.sort_by_key(|target| target.architecture != self.own_architecture);
        targets
    }

    /// Returns an image for each architecture that can be built or is among those `kept`.
    async fn build_all(
        &mut self,
        job: &Job<'_>,
        kept: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, CommandError> {
        let name = job.name;
        let eligible = EligibleMembers::of(job.service, self.members);
        let mut images = BTreeMap::new();
        let mut failure = None;
        let mut is_named = false;
        for target in self.targets(job, &eligible) {
            let is_native = target.architecture == self.own_architecture;
            let kept = kept.get(&target.architecture);
            if !is_native && let Some(kept) = kept {
                images.insert(target.architecture, kept.clone());
                continue;
            }

            let built = match self.build(name, job.image, job.build, &target).await {
                Ok(built) => built,
                Err(BuildError::Failed(error)) if !is_native => {
                    failure = Some(error);
                    continue;
                }
                Err(BuildError::Failed(error) | BuildError::Fatal(error)) => return Err(error),
            };
            if !std::mem::replace(&mut is_named, true) {
                for tag in job.build.tags.iter().map(String::as_str).chain([job.image]) {
                    docker_text(name, &["image", "tag", &built.image.id, tag]).await?;
                }
            }
            if kept.is_some_and(|kept| *kept != built.reference) {
                self.session.note(&format!(
                    "{name}: nothing that the build reads has changed, so the deployed image stays; \
                     set `no_cache: true` under `build` to replace it"
                ));
            }
            images.insert(target.architecture, kept.cloned().unwrap_or(built.reference));
        }

        if images.is_empty()
            && let Some(error) = failure
        {
            return Err(error);
        }
        if let Some(members) = eligible.left_out(&images.keys().cloned().collect()) {
            let warning = match (named_platform(job.service), failure) {
                (Some(platform), _) => format!(
                    "`platform: {platform}` needs an emulator on {members}; without `platform`, each \
                     member gets an image for its own architecture"
                ),
                (None, Some(error)) => format!(
                    "it will not run on {members}, because the build for that architecture has \
                     failed; {}",
                    error.hint().unwrap_or_default()
                ),
                (None, None) => format!("it will not run on {members}, for which it is not built"),
            };
            self.session.note(&format!("warning: {name}: {warning}"));
        }
        Ok(images)
    }

    /// Describes what `images` were built from. `inputs` were read before the build.
    async fn describe(
        &self,
        job: &Job<'_>,
        images: &BTreeMap<String, String>,
        inputs: Option<BuildInputs>,
    ) -> BuildRecord {
        // The main architecture stays the same, so that the choice does not depend on the computer.
        let last = job.last.into_iter().flat_map(|last| {
            last.build
                .iter()
                .map(|record| &record.architecture)
                .chain(&last.placement.architectures)
        });
        let mut preferred = last.chain([&self.own_architecture]).chain(images.keys());
        let architecture =
            preferred.find(|name| images.contains_key(*name)).cloned().unwrap_or_default();
        let mut record =
            BuildRecord { name: job.image.to_owned(), architecture, ..BuildRecord::default() };

        // A file that changed during the build may or may not be in the image.
        let after = self.read_inputs(job).await;
        let Some(inputs) = inputs.filter(|inputs| Some(inputs) == after.as_ref()) else {
            return record;
        };
        // The `ONBUILD` instructions of a base image may read any file.
        if let Some((_, built)) = self.done.iter().find(|((service, _), _)| service == job.name) {
            let arguments =
                ["history", "--no-trunc", "--format", "{{.CreatedBy}}", &built.image.id];
            let history = docker_text(job.name, &arguments).await.ok();
            if history.is_none_or(|history| history.contains("ONBUILD")) {
                return record;
            }
        }

        for (name, base) in base_images::find(&inputs.bases).await {
            record.bases.insert(name.to_owned(), base.marks(name));
        }
        record.inputs = Some(inputs.hash);
        record
    }

    /// Builds the image of `service` for one platform, after the images that it uses. The result
    /// has a tag that names its content.
    async fn build(
        &mut self,
        service: &ServiceName,
        image: &str,
        build: &Build,
        target: &Target,
    ) -> Result<LocalImage, BuildError> {
        let key = (service.to_owned(), target.clone());
        if let Some(built) = self.done.get(&key) {
            return Ok(built.clone());
        }

        let project = self.project;
        let mut flags = Vec::new();
        for (name, context) in &build.contexts {
            let mut context = context.clone();
            if let Some((base, build)) =
                Build::service_of(&context).and_then(|base| project.base_builds.get_key_value(base))
            {
                let named = project.app.services.get(base).and_then(|base| base.images().next());
                let image =
                    named.map_or_else(|| format!("{}-{base}", project.app.name), str::to_owned);
                let result = Box::pin(self.build(base, &image, build, target)).await?;
                context = format!(
                    "docker-image://{}",
                    ImageReference::parse(&result.reference).without_digest()
                );
            }
            flags.push(format!("--build-context={name}={context}"));
        }

        let suffix = target.platform.as_ref().map_or_default(|platform| format!(" for {platform}"));
        self.session.note(&format!("{service}: building {image}{suffix}"));
        // Under the image's own name, an older image or another deploy's could pass for the result.
        let name = ImageReference::parse(image);
        let temporary = format!("{}:building-{}", name.repository, std::process::id());
        flags.push(format!("--tag={temporary}"));
        run_build(self.session, service, build, target, flags).await?;

        let Some(found) = find_here(&temporary).await? else {
            let error = CommandError::user(format!(
                "{service}: the builder has not given Docker the image"
            ));
            return Err(error
                .with_hint("unset BUILDX_BUILDER, or give that builder `default-load=true`")
                .into());
        };
        let identity = found.identity();
        let tag = name.with_content_tag(&identity);
        docker_text(service, &["image", "tag", &found.id, &tag]).await?;
        docker_text(service, &["image", "rm", &temporary]).await?;
        if target.platform.is_some() && found.architecture != target.architecture {
            let message =
                format!("{service}: the build{suffix} gave an image for {}", found.architecture);
            let hint =
                "install Docker's buildx plug-in, and use base images that exist for that platform";
            return Err(BuildError::Failed(CommandError::user(message).with_hint(hint)));
        }

        let reference = ImageReference::parse(&tag).pinned_to_identity(&identity);
        let result = LocalImage { reference, image: found };
        self.done.insert(key, result.clone());
        Ok(result)
    }
}

/// Returns whether a deploy has built the image `here`, which has the name `image`.
async fn is_built_by_deploy(image: &str, here: &Image) -> Result<bool, CommandError> {
    // Earlier versions took the content tag from the id.
    for hash in [here.identity().as_str(), here.id.trim_start_matches("sha256:")] {
        if find_here(&ImageReference::parse(image).with_content_tag(hash)).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Runs `docker build` with additional `flags`.
async fn run_build(
    session: &Session,
    service: &ServiceName,
    build: &Build,
    target: &Target,
    mut flags: Vec<String>,
) -> Result<(), BuildError> {
    flags.extend(target.platform.as_ref().map(|platform| format!("--platform={platform}")));
    let file = if build.dockerfile.is_some() { Some("-") } else { build.file.as_deref() };
    flags.extend(file.map(|file| format!("--file={file}")));
    let mut arguments = vec!["build"];
    arguments.extend(flags.iter().chain(&build.options).map(String::as_str));
    let link = link_context(session, service, build).await?;
    let context = link.as_ref().map_or(&build.context, |link| &link.path);
    arguments.extend(["--", context]);
    let dockerfile = build.dockerfile.as_deref().unwrap_or_default();
    let call = DockerCommand::new(&arguments).input(dockerfile.as_bytes());

    let docker = DockerClient::new(DOCKER);
    let status = docker.run_in_foreground(call, session.ui.program_output()).await;
    let status = status.map_err(|error| no_docker(&error))?;
    if status.success() {
        return Ok(());
    }
    if status.code() == Some(INTERRUPTED_STATUS) {
        return Err(CommandError::interrupted().into());
    }
    if let Err(cause) = docker.engine_version().await {
        let error =
            CommandError::user(format!("{service}: cannot build on this computer: {cause}"));
        return Err(error.with_hint(cause.hint()).into());
    }

    let emulator = target.platform.as_ref().map_or_default(|platform| {
        format!(
            "; it is built for {platform}, and \"exec format error\" means that Docker here lacks the \
             emulator (package qemu-user-static)"
        )
    });
    let error =
        CommandError::user(format!("{service}: `docker build` failed with {status}")).with_hint(
            format!("its output is above; the build context is {}{emulator}", build.context),
        );
    Err(if status.code().is_some() { BuildError::Failed(error) } else { BuildError::Fatal(error) })
}

async fn link_context(
    session: &Session,
    service: &ServiceName,
    build: &Build,
) -> Result<Option<ContextLink>, CommandError> {
    let build = build.clone();
    let home = Home::new(&session.home);
    let link = spawn_blocking(move || ContextLink::create(&build, &home)).await;
    link.map_err(io::Error::other).flatten().map_err(|error| {
        CommandError::user(format!("{service}: cannot create a link to the build context: {error}"))
            .with_hint("set TMPDIR to a writable directory")
    })
}

async fn docker_text(service: &ServiceName, arguments: &[&str]) -> Result<String, CommandError> {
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

#[cfg(test)]
mod tests {
    use raptor_model::service::LifecycleCommand;

    use super::*;

    #[test]
    fn each_member_runs_the_image_of_its_own_architecture() {
        let runtime = Runtime::Docker { image: "shop".to_owned(), pull: PullPolicy::Missing };
        let command = LifecycleCommand { image: Some("shop".to_owned()), ..Default::default() };
        let service = ServiceSpec { runtime, pre_start: vec![command], ..ServiceSpec::default() };
        let services = ["web", "worker"].map(|name| (name.into(), service.clone()));
        let mut app = AppSpec { services: services.into(), ..AppSpec::default() };
        let record =
            BuildRecord { name: "shop".into(), architecture: "amd64".into(), ..Default::default() };
        let images = ["amd64", "arm"].map(|name| (name.to_owned(), format!("for-{name}")));
        let built = BuiltImages { record, images: images.into() };

        apply(&mut app, &[("web".into(), built.clone())].into());

        let mut worker = app.services["worker"].clone();
        assert_eq!(worker, app.services["web"]);
        assert_eq!(BuiltImages::of(&worker), Some(built));
        assert_eq!(worker.images().collect::<Vec<_>>(), ["for-amd64", "for-arm", "for-amd64"]);
        assert_eq!(worker.image_for("amd64"), Some("for-amd64"));
        assert_eq!(worker.image_for("arm64"), Some("for-arm"));
        worker.select_architecture("arm");
        assert_eq!(worker.images().next(), Some("for-arm"));
    }
}
