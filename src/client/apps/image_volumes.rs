//! Finds the anonymous volumes that a service loses because neither its Compose file nor its new
//! image has their path, as in an update from `postgres:17` to `postgres:18`.

use std::collections::BTreeMap;

use raptor_api::{ApiClient, ClientError, GetImageVolumes};
use raptor_model::service::Runtime;
use raptor_model::{AppRecord, AppSpec, NodeId, ServiceSpec, UnnamedVolume};
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::volumes::image_volume_target;
use raptor_runtime::DockerImages;
use raptor_sys::wait::announce_if_slow;

use crate::apps::images::{DOCKER, LocalImage};
use crate::confirm::{Consent, Risk};
use crate::session::Session;

/// An anonymous volume that stays in use only if an image declares its path.
#[derive(Debug, PartialEq, Eq)]
struct DoubtfulVolume<'a> {
    name: &'a str,
    target: &'a str,
    /// The image that the service gets, or `None` for a process.
    image: Option<&'a str>,
    /// The running image, if the volume is in use only because that image declares it.
    old_image: Option<&'a str>,
    owner: NodeId,
}

/// Whether an image has a `VOLUME` instruction for a path.
#[derive(Debug, PartialEq, Eq)]
enum Declaration {
    Present,
    Absent,
    /// No member has the image, and none was asked to download it.
    NotDownloaded,
    /// The image could not be inspected, for this reason. It may still start later.
    Unreadable(String),
}

impl Declaration {
    /// Describes what a service with this image does to the volume `name`, if it may abandon it.
    fn describe_loss(&self, name: &str, target: &str) -> Option<String> {
        let loss = format!("start without the data in {name}, which was mounted at {target}");
        match self {
            Self::Present | Self::NotDownloaded => None,
            Self::Absent => Some(loss),
            Self::Unreadable(reason) => Some(format!(
                "{loss}, if the new image lacks that path; the new image cannot be checked ({reason})"
            )),
        }
    }
}

/// Returns a risk for each anonymous volume in `record` that its service no longer mounts under
/// `spec`. `local` are the images that this host has yet to send.
///
/// The owner of such a volume downloads the new image first, except in a dry run.
pub(crate) async fn abandoned_volume_risks(
    session: &Session,
    client: &ApiClient,
    record: &AppRecord,
    spec: &AppSpec,
    local: &[LocalImage],
) -> Vec<Risk> {
    let mut images = ImageVolumes { client, local, paths: BTreeMap::new() };
    let mut risks = Vec::new();
    for DoubtfulVolume { name, target, image, old_image, owner } in doubtful_volumes(record, spec) {
        // The volume of a replica that no longer runs stays recorded after its path has gone.
        if let Some(old) = old_image
            && images.declares(old, target, None).await == Declaration::Absent
        {
            continue;
        }
        let download_on = if session.dry_run { None } else { Some(owner) };
        let declaration = match image {
            Some(new) => images.declares(new, target, download_on).await,
            None => Declaration::Absent,
        };
        if let Some(action) = declaration.describe_loss(name, target) {
            risks.push(Risk::new(Consent::MissingData, action));
        }
    }
    risks
}

fn doubtful_volumes<'a>(record: &'a AppRecord, spec: &'a AppSpec) -> Vec<DoubtfulVolume<'a>> {
    let mut doubtful = Vec::new();
    for (name, UnnamedVolume { service, target, .. }) in &record.ownership.unnamed_volumes {
        let has_mount =
            |service: &ServiceSpec| service.mounts.iter().any(|mount| mount.target == *target);
        // The survey of a deploy judges services that are gone, and mounts that hide a volume.
        let Some(new) = spec.services.get(service).filter(|new| !has_mount(new)) else { continue };
        let old = running_spec(record).and_then(|running| running.services.get(service));
        let image = image_of(new);
        let old = old.filter(|old| !has_mount(old));
        if old.is_some_and(|old| image_of(old) == image) {
            continue;
        }

        let owner = record.owners.get(name.as_str());
        let owner = owner.or_else(|| record.ownership.global_volumes.get(name.as_str())?.first());
        if let Some(&owner) = owner {
            let old_image = old.and_then(image_of);
            doubtful.push(DoubtfulVolume { name, target, image, old_image, owner });
        }
    }
    doubtful
}

fn image_of(service: &ServiceSpec) -> Option<&str> {
    match &service.runtime {
        Runtime::Docker { image, .. } => Some(image),
        Runtime::Process => None,
    }
}

/// Looks up the `VOLUME` instructions of images, each only once.
struct ImageVolumes<'a> {
    client: &'a ApiClient,
    local: &'a [LocalImage],
    paths: BTreeMap<&'a str, Result<Option<Vec<String>>, ClientError>>,
}

impl<'a> ImageVolumes<'a> {
    /// Looks for a `VOLUME` at `target` in `image`.
    async fn declares(
        &mut self,
        image: &'a str,
        target: &str,
        download_on: Option<NodeId>,
    ) -> Declaration {
        if !self.paths.contains_key(image) {
            self.paths.insert(image, self.read(image, download_on).await);
        }
        match &self.paths[image] {
            Ok(Some(paths)) if paths.iter().any(|path| image_volume_target(path) == target) => {
                Declaration::Present
            }
            Ok(Some(_)) => Declaration::Absent,
            Ok(None) => Declaration::NotDownloaded,
            Err(error) => Declaration::Unreadable(error.to_string()),
        }
    }

    async fn read(
        &self,
        image: &str,
        download_on: Option<NodeId>,
    ) -> Result<Option<Vec<String>>, ClientError> {
        if let Some(local) = self.local.iter().find(|local| local.reference == image) {
            return Ok(Some(local.image.volumes()));
        }
        // A dry run has not looked at the images on this host.
        if let Ok(Some(here)) = DockerImages::new(DOCKER).inspect_with_cli(image).await {
            return Ok(Some(here.volumes()));
        }

        let request = GetImageVolumes { image: image.to_owned(), download_on };
        announce_if_slow("the new image", self.client.call(&request)).await
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::service::PullPolicy;
    use serde_json::json;

    use super::*;

    fn spec(image: &str, targets: &[&str]) -> AppSpec {
        let mount = |target| json!({"target": target, "source": {"type": "volume", "name": ""}});
        let mounts = serde_json::from_value(targets.iter().map(mount).collect()).unwrap();
        let runtime = Runtime::Docker { image: image.to_owned(), pull: PullPolicy::Missing };
        let db = ServiceSpec { runtime, mounts, ..ServiceSpec::default() };
        AppSpec { services: [("db".into(), db)].into(), ..AppSpec::default() }
    }

    #[test]
    fn image_that_cannot_be_checked_needs_consent() {
        let loss = Declaration::Unreadable("timeout".to_owned()).describe_loss("v", "/data");
        assert!(loss.unwrap().ends_with("the new image cannot be checked (timeout)"));
        assert_eq!(Declaration::Present.describe_loss("v", "/data"), None);
    }

    #[test]
    fn image_is_asked_only_if_it_has_changed_or_the_mount_has_gone() {
        let asked_images = |old: AppSpec, new: AppSpec| {
            let mut record = AppRecord::default();
            record.intent.desired = "a".into();
            record.intent.revisions = [("a".into(), old.to_canonical_json().into())].into();
            let volume = UnnamedVolume { service: "db".into(), slot: 1, target: "/data".into() };
            record.ownership.unnamed_volumes.insert("anonymous".to_owned(), volume);
            record.owners.insert("anonymous".into(), key(1).node_id());

            let doubtful = doubtful_volumes(&record, &new);
            doubtful.iter().filter_map(|volume| volume.image).collect::<Vec<_>>().concat()
        };

        assert_eq!(asked_images(spec("pg:17", &[]), spec("pg:17", &[])), "");
        assert_eq!(asked_images(spec("pg:17", &[]), spec("pg:18", &["/data"])), "");
        assert_eq!(asked_images(spec("pg:17", &[]), spec("pg:18", &[])), "pg:18");
        assert_eq!(asked_images(spec("pg:17", &["/data"]), spec("pg:17", &["/other"])), "pg:17");
    }
}
