//! Builds an app's images on this host, pins them to their content, and copies them to the cluster.

mod base_images;
mod build;
mod build_context;
mod build_inputs;
mod context_link;
mod dockerfile;
mod dockerignore;
mod pin;
mod push;

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use raptor_api::{ApiClient, ImageReport, LocateImage};
use raptor_model::service::{PullPolicy, Runtime};
use raptor_model::{AppRecord, AppSpec, ImageReference, ServiceSpec};
use raptor_planner::services::deploy::running_spec;
use raptor_runtime::{DockerImages, Image};
use raptor_sys::docker::DockerClient;

use crate::apps::images::pin::{Pin, Resolver, last_pins};
use crate::error::CommandError;
use crate::session::Session;

pub(crate) use build::{build_images, retain_selected_builds};
pub use push::push_image;

pub(super) const DOCKER: &str = "docker";

/// An image in this host's Docker, which the cluster may not have yet.
#[derive(Debug, Clone)]
pub struct LocalImage {
    /// The reference that services use.
    pub reference: String,
    /// The image's metadata, as Docker reports it.
    pub image: Image,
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

/// Looks `reference` up in this host's Docker. A host without a running engine has no images.
async fn find_here(reference: &str) -> Result<Option<Image>, CommandError> {
    match DockerImages::new(DOCKER).inspect_with_cli(reference).await {
        Ok(found) => Ok(found),
        Err(cause) if cause.has_no_engine() => Ok(None),
        Err(_) if DockerClient::new(DOCKER).engine_version().await.is_err() => Ok(None),
        Err(cause) => {
            let message = format!("cannot inspect the image {reference} on this computer: {cause}");
            Err(CommandError::user(message).with_hint(cause.hint()))
        }
    }
}

/// Returns the reports of the reachable full members that have `image`.
async fn locate(client: &ApiClient, image: &str) -> Result<Vec<ImageReport>, CommandError> {
    Ok(client.call(&LocateImage { image: image.to_owned() }).await?)
}

/// Returns the `platform` of a service in the Compose file.
fn named_platform(service: &ServiceSpec) -> Option<&str> {
    service.engine_options.iter().rev().find_map(|option| option.strip_prefix("--platform="))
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

/// What the image names of an app stand for, so that all members run the same images.
#[derive(Debug, Default)]
pub(crate) struct ImagePins {
    by_name: BTreeMap<String, Pin>,
    /// What the members have under each of the running revision's [`engine_id_pins`].
    old_reports: BTreeMap<String, Vec<ImageReport>>,
    /// The images that come from this host's Docker, and must be pushed to the cluster.
    pub(crate) local: Vec<LocalImage>,
}

impl ImagePins {
    /// Resolves each image name of `app` to a digest or an identity. A dry run contacts no
    /// registry, and reuses the pins of the revision that runs according to `record`.
    pub(crate) async fn gather(
        session: &Session,
        client: &ApiClient,
        app: &AppSpec,
        record: Option<&AppRecord>,
    ) -> Result<Self, CommandError> {
        let previous_pins = record.map_or_default(last_pins);
        let mut wanted = BTreeMap::new();
        for (image, policy) in app.clone().services.values_mut().flat_map(references) {
            let parsed = ImageReference::parse(image);
            if !image.is_empty() && parsed.identity().is_none() && parsed.digest.is_none() {
                wanted.entry(image.clone()).or_insert(*policy);
            }
        }

        let resolutions = wanted.iter().map(|(image, &policy)| {
            let last = previous_pins.get(&ImageReference::parse(image).with_explicit_tag());
            async move {
                let pin = if session.dry_run {
                    last.map(Pin::from)
                } else {
                    Some(Resolver { client, image, policy, last }.resolve().await?)
                };
                Ok::<_, CommandError>(pin.map(|pin| (image.clone(), pin)))
            }
        });
        let by_name = try_join_all(resolutions).await?.into_iter().flatten().collect();
        let mut pins = Self { by_name, ..Self::default() };
        if session.dry_run {
            return Ok(pins);
        }

        let last = record.and_then(running_spec);
        let old_services = app.services.keys().filter_map(|name| last?.services.get(name));
        for old in old_services.flat_map(engine_id_pins) {
            pins.old_reports.insert(old.to_owned(), locate(client, old).await?);
        }

        let mut pinned = app.clone();
        pins.apply_to(&mut pinned, last);
        let found = pins
            .by_name
            .values()
            .filter_map(|pin| Some((pin.reference.clone(), pin.local.clone()?)));
        pins.local = local_images(&pinned, found.collect()).await?;
        Ok(pins)
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.by_name.values().filter_map(|pin| pin.warning.clone())
    }

    /// Replaces the image names of `app` with their pins. `last` is the running revision.
    pub(crate) fn apply_to(&self, app: &mut AppSpec, last: Option<&AppSpec>) {
        for service in app.services.values_mut() {
            let own = service.images().next().and_then(|image| self.by_name.get(image));
            if let Some(pin) = own {
                service.shadowed_digest.clone_from(&pin.shadowed_digest);
            }
            for (image, policy) in references(service) {
                if let Some(pin) = self.by_name.get(image) {
                    image.clone_from(&pin.reference);
                    *policy = pin.policy;
                } else if ImageReference::parse(image).identity().is_some() {
                    *policy = PullPolicy::Never;
                }
            }
            drop_inherited_policies(service);
        }

        let known = self.by_name.values().map(|pin| (pin.reference.as_str(), &pin.architectures));
        set_architectures(app, last, &known.collect());
        for (name, service) in &mut app.services {
            if let Some(old) = last.and_then(|last| last.services.get(name)) {
                self.keep_equivalent_pins(service, old);
            }
        }
    }

    /// Keeps each reference of the `old` service that names the same content as its successor, so
    /// that no task restarts.
    fn keep_equivalent_pins(&self, service: &mut ServiceSpec, old: &ServiceSpec) {
        for old in engine_id_pins(old) {
            let Some(reports) = self.old_reports.get(old) else { continue };
            let parsed = ImageReference::parse(old);
            for (image, _) in references(service) {
                let new = ImageReference::parse(image);
                let is_same = |report: &ImageReport| report.identity.as_deref() == new.identity();
                // One member with other content is reason enough to replace the tasks.
                let is_equivalent = !reports.is_empty() && reports.iter().all(is_same);
                if new.identity().is_some() && new.repository == parsed.repository && is_equivalent
                {
                    old.clone_into(image);
                }
            }
        }
    }
}

/// Returns the uploaded images of a stored `service` that are pinned to an engine's id, and not to
/// an identity.
fn engine_id_pins(service: &ServiceSpec) -> Vec<&str> {
    let mut images = Vec::new();
    for (image, policy) in service.images_with_policy() {
        let parsed = ImageReference::parse(image);
        if policy == PullPolicy::Never && parsed.digest.is_some() && parsed.identity().is_none() {
            images.push(image);
        }
    }
    images
}

/// Returns the images of `app` that this host has and no registry provides. `found` has those that
/// were already looked up, by reference.
async fn local_images(
    app: &AppSpec,
    mut found: BTreeMap<String, Image>,
) -> Result<Vec<LocalImage>, CommandError> {
    let used: BTreeSet<&str> = app.services.values().flat_map(ServiceSpec::images).collect();
    let mut images = Vec::new();
    for reference in used {
        let image = match found.remove(reference) {
            None if ImageReference::parse(reference).identity().is_some() => {
                find_here(reference).await?
            }
            known => known,
        };
        images.extend(image.map(|image| LocalImage { reference: reference.to_owned(), image }));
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
        // A user who names a platform may have an emulator for it, and a build sets its own.
        if named_platform(service).is_some() || service.build.is_some() {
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

#[cfg(test)]
mod tests {
    use raptor_model::service::LifecycleCommand;

    use super::*;

    #[test]
    fn architectures_of_an_image_stay_known_while_its_registry_is_away() {
        let app = |image: &str| {
            let runtime = Runtime::Docker { image: image.to_owned(), pull: PullPolicy::Missing };
            let web = ServiceSpec { runtime, ..ServiceSpec::default() };
            AppSpec { services: [("web".into(), web)].into(), ..AppSpec::default() }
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
}
