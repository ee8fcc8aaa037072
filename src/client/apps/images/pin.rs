//! Decides which image a name stands for: the one on this host, the registry's, or the one that the
//! cluster already has.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::{AgentError, ApiClient, ClientError, ImageReport, PinImage, PinnedImage};
use raptor_model::service::PullPolicy;
use raptor_model::{AppRecord, ImageReference, ServiceSpec, Timestamp};
use raptor_planner::services::deploy::running_spec;
use raptor_runtime::Image;

use crate::apps::images::{find_here, locate};
use crate::error::CommandError;

/// The result of resolving an image's name.
#[derive(Debug, Default)]
pub(super) struct Pin {
    /// The reference with its digest or identity, or the name if neither was found.
    pub(super) reference: String,
    pub(super) policy: PullPolicy,
    /// The image on this host, if the members must get it from here instead of a registry.
    pub(super) local: Option<Image>,
    /// The CPU architectures for which the image exists. Empty if they are unknown.
    pub(super) architectures: BTreeSet<String>,
    /// See [`ServiceSpec::shadowed_digest`].
    pub(super) shadowed_digest: Option<String>,
    pub(super) warning: Option<String>,
}

/// What an image's name stands for in the running revision.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LastPin {
    reference: String,
    policy: PullPolicy,
    shadowed_digest: Option<String>,
    /// The time of the earliest recorded deploy of this image.
    first_deployed_at: Option<Timestamp>,
}

impl LastPin {
    /// Returns whether the image exists only in the cluster.
    fn is_uploaded(&self) -> bool {
        self.policy == PullPolicy::Never
    }
}

impl From<&LastPin> for Pin {
    fn from(last: &LastPin) -> Self {
        Self {
            reference: last.reference.clone(),
            policy: last.policy,
            shadowed_digest: last.shadowed_digest.clone(),
            ..Self::default()
        }
    }
}

/// Returns the pinned images of the running revision, keyed by name and explicit tag.
pub(super) fn last_pins(record: &AppRecord) -> BTreeMap<String, LastPin> {
    let first_deployed_at = |image: &str| {
        let deploys = record.intent.deploys.iter().filter(|(attempt, _)| {
            let services =
                record.spec(attempt.revision()).into_iter().flat_map(|spec| spec.services.values());
            services.flat_map(ServiceSpec::images).any(|used| used == image)
        });
        deploys.map(|(_, deploy)| deploy.at).min()
    };

    let mut pins = BTreeMap::new();
    for service in running_spec(record).into_iter().flat_map(|spec| spec.services.values()) {
        for (image, policy) in service.images_with_policy() {
            let parsed = ImageReference::parse(image);
            if parsed.digest.is_none() {
                continue;
            }
            let pin = pins.entry(parsed.with_explicit_tag()).or_insert_with(|| LastPin {
                reference: image.to_owned(),
                policy,
                shadowed_digest: None,
                first_deployed_at: first_deployed_at(image),
            });
            if service.images().next() == Some(pin.reference.as_str()) {
                pin.shadowed_digest.clone_from(&service.shadowed_digest);
            }
        }
    }
    pins
}

/// Resolves one image name.
pub(super) struct Resolver<'a> {
    pub(super) client: &'a ApiClient,
    /// The name in the Compose file, which has no digest.
    pub(super) image: &'a str,
    pub(super) policy: PullPolicy,
    pub(super) last: Option<&'a LastPin>,
}

impl Resolver<'_> {
    pub(super) async fn resolve(&self) -> Result<Pin, CommandError> {
        let here = find_here(self.image).await?;
        match here {
            Some(here) if self.prefers(&here).await? => return self.local(here).await,
            None if self.policy == PullPolicy::Never => return self.of_cluster().await,
            _ => {}
        }

        let uploaded = self.last.filter(|last| last.is_uploaded());
        let fallback = here.as_ref().map(|here| here.pin_reference(self.image));
        let fallback = fallback.or_else(|| uploaded.map(|last| last.reference.clone()));
        let response = self.ask_registry(self.image, fallback).await?;

        let Some(problem) = &response.problem else {
            let is_shadowed = uploaded.is_some_and(|last| {
                last.shadowed_digest.as_deref() == ImageReference::parse(&response.image).digest
            });
            if is_shadowed && self.policy != PullPolicy::Always {
                let warning = format!(
                    "{} stays at the local image that was deployed instead of the registry's; set \
                     `pull_policy: always` to go back to the registry's image",
                    self.image
                );
                return Ok(Pin { warning: Some(warning), ..self.of_cluster().await? });
            }
            let PinnedImage { image, architectures, .. } = response;
            return Ok(Pin { reference: image, architectures, ..Pin::default() });
        };

        let is_uploaded = ImageReference::parse(&response.image).identity().is_some();
        let mut pin = match here {
            Some(here) if response.is_unpublished => return self.local(here).await,
            Some(here) => self.during_outage(here, problem).await?,
            None if uploaded.is_some() || is_uploaded => self.of_cluster().await?,
            None => {
                let policy =
                    if response.is_unpublished { PullPolicy::Never } else { PullPolicy::Missing };
                Pin { reference: response.image.clone(), policy, ..Pin::default() }
            }
        };
        let image = self.image;
        if ImageReference::parse(&pin.reference).digest.is_none() {
            pin.warning = Some(format!("{image} is not pinned to a digest: {problem}"));
        } else if pin.local.is_none()
            && self.last.is_some_and(|last| last.reference == pin.reference)
        {
            pin.warning =
                Some(format!("{image} stays at the version that was last deployed: {problem}"));
        }
        Ok(pin)
    }

    fn name(&self) -> ImageReference<'_> {
        ImageReference::parse(self.image)
    }

    /// Asks the registry through the agent. With a `fallback`, a failure of the registry is reported
    /// in the response, and is no error.
    async fn ask_registry(
        &self,
        image: &str,
        fallback: Option<String>,
    ) -> Result<PinnedImage, CommandError> {
        let last = self.last.map(|last| last.reference.clone());
        let request =
            PinImage { image: image.to_owned(), last, local: fallback, is_forwarded: false };
        self.client.call(&request).await.map_err(|error| match error {
            ClientError::Rejected(AgentError::NotFound(message)) => {
                CommandError::user(message).with_hint(format!(
                    "check the name and the connection to {}; if the image is private, store a login \
                     (USER:TOKEN) with `raptor secret set {}`",
                    self.name().registry(),
                    self.name().login_secret()
                ))
            }
            error => error.into(),
        })
    }

    /// Returns whether the image on this host comes before the registry's: by the pull policy, or
    /// because it was built here.
    async fn prefers(&self, here: &Image) -> Result<bool, CommandError> {
        if self.policy != PullPolicy::Missing {
            return Ok(self.policy == PullPolicy::Never);
        }
        let name = self.name();
        let Some(digest) = here.registry_digest(&name) else { return Ok(true) };
        let pinned = name.pinned(digest);
        let was_pulled = |last: &LastPin| last.reference == pinned && !last.is_uploaded();
        if here.is_known_as_published(&name) || self.last.is_some_and(was_pulled) {
            return Ok(false);
        }

        // This store cannot tell a build from a pull, but the registry knows its own digests.
        Ok(self.ask_registry(&pinned, Some(pinned.clone())).await?.is_unpublished)
    }

    /// Pins the name to the identity of the image on this host.
    async fn local(&self, here: Image) -> Result<Pin, CommandError> {
        let reference = self.name().pinned_to_identity(&here.identity());
        let mut shadowed_digest = self.last.and_then(|last| match last.policy {
            PullPolicy::Never => last.shadowed_digest.clone(),
            _ => ImageReference::parse(&last.reference).digest.map(str::to_owned),
        });
        // Nobody but Docker publishes a name without a slash, so such names are not sent there.
        let is_new = self.last.is_none_or(|last| last.reference != reference);
        if is_new && self.policy == PullPolicy::Missing && self.image.contains('/') {
            let response = self.ask_registry(self.image, Some(reference.clone())).await?;
            if response.problem.is_none() {
                shadowed_digest = ImageReference::parse(&response.image).digest.map(str::to_owned);
            }
        }

        Ok(Pin {
            reference,
            policy: PullPolicy::Never,
            architectures: architectures_of(&here.architecture),
            local: Some(here),
            shadowed_digest,
            warning: None,
        })
    }

    /// Pins the name to an image that only the cluster has.
    async fn of_cluster(&self) -> Result<Pin, CommandError> {
        let reports = locate(self.client, self.image).await?;
        let last = self.last.filter(|last| last.is_uploaded());
        let unpinned =
            Pin { reference: self.image.to_owned(), policy: PullPolicy::Never, ..Pin::default() };
        let kept = last.map_or(unpinned, Pin::from);
        let Some(ImageReport { identity: Some(identity), architecture, .. }) =
            pushed_since(last, &reports)
        else {
            return Ok(kept);
        };
        let reference = self.name().pinned_to_identity(identity);
        Ok(Pin { reference, architectures: architectures_of(architecture), ..kept })
    }

    /// Chooses between the image on this host and the running image while the registry cannot be
    /// asked, because of `problem`.
    async fn during_outage(&self, here: Image, problem: &str) -> Result<Pin, CommandError> {
        let name = self.name();
        let is_published = here.is_known_as_published(&name);
        if let Some(last) = self.last {
            let running = locate(self.client, &last.reference).await?;
            match choose_during_outage(&here, &name, self.policy, last, running.first()) {
                OfflineImageChoice::Local => {}
                OfflineImageChoice::Running => return Ok(last.into()),
                OfflineImageChoice::Undecidable => {
                    let message = format!(
                        "this computer's {} differs from the deployed image, and may be a rebuild or \
                         an outdated download: {problem}",
                        self.image
                    );
                    return Err(CommandError::user(message).with_hint(
                        "set `pull_policy: never` to deploy this computer's image, or `pull_policy: \
                         always` to keep the deployed image",
                    ));
                }
            }
        }

        if !is_published {
            return self.local(here).await;
        }
        // The registry will give the same pin once it is back.
        Ok(Pin { reference: here.pin_reference(self.image), local: Some(here), ..Pin::default() })
    }
}

fn architectures_of(architecture: &str) -> BTreeSet<String> {
    if architecture.is_empty() { BTreeSet::new() } else { [architecture.to_owned()].into() }
}

/// Returns the latest of the images that members have under one name, unless the `last` image was
/// deployed later. Returns `None` for images of several architectures, of which each member keeps
/// its own.
fn pushed_since<'a>(last: Option<&LastPin>, reports: &'a [ImageReport]) -> Option<&'a ImageReport> {
    let latest = reports.iter().max_by_key(|report| report.named_at())?;
    match last {
        Some(last) => (latest.named_at() > last.first_deployed_at).then_some(latest),
        None => {
            reports.iter().all(|other| other.architecture == latest.architecture).then_some(latest)
        }
    }
}

/// Which image to deploy while the registry cannot be asked.
#[derive(Debug, PartialEq, Eq)]
enum OfflineImageChoice {
    Local,
    Running,
    /// Either choice could deploy old code.
    Undecidable,
}

/// Chooses between the image `here` and the `last` image, which a member describes as `running`.
fn choose_during_outage(
    here: &Image,
    name: &ImageReference<'_>,
    policy: PullPolicy,
    last: &LastPin,
    running: Option<&ImageReport>,
) -> OfflineImageChoice {
    let is_published = here.is_known_as_published(name);
    if !is_published && last.is_uploaded() && policy != PullPolicy::Always {
        return OfflineImageChoice::Local;
    }

    let has_same_digest =
        here.registry_digest(name).is_some_and(|digest| name.pinned(digest) == last.reference);
    let Some(running) = running else {
        return if is_published || policy != PullPolicy::Always {
            OfflineImageChoice::Local
        } else {
            OfflineImageChoice::Running
        };
    };
    let is_same = has_same_digest || running.identity == Some(here.identity());
    if is_same || (!is_published && policy == PullPolicy::Always) {
        OfflineImageChoice::Running
    } else if here.created_at() > running.created_at {
        OfflineImageChoice::Local
    } else if is_published {
        OfflineImageChoice::Running
    } else {
        OfflineImageChoice::Undecidable
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CLASSIC_ID: &str = "sha256:1";
    const CONTAINERD_ID: &str = "sha256:2";

    fn at(seconds: u64) -> Option<Timestamp> {
        seconds.checked_mul(1000).map(Timestamp::from_millis)
    }

    #[test]
    fn outage_of_the_registry_never_leads_to_the_older_image() {
        use OfflineImageChoice::{Local, Running, Undecidable};
        use PullPolicy::{Always, Missing, Never};

        let name = ImageReference::parse("me/app:1");
        let running = ImageReport { created_at: at(20), ..ImageReport::default() };
        for (id, created, policy, last_digest, last_policy, expected) in [
            // A rebuild in the containerd store follows an upload, even if the cache makes it old.
            (CONTAINERD_ID, 10, Missing, "content:9", Never, Local),
            (CONTAINERD_ID, 30, Missing, "sha256:9", Missing, Local),
            (CONTAINERD_ID, 10, Missing, "sha256:9", Missing, Undecidable),
            (CONTAINERD_ID, 10, Missing, "sha256:2", Missing, Running),
            (CONTAINERD_ID, 30, Always, "sha256:9", Missing, Running),
            (CLASSIC_ID, 30, Missing, "sha256:9", Missing, Local),
            (CLASSIC_ID, 10, Missing, "sha256:9", Missing, Running),
        ] {
            let here = json!({
                "Id": id,
                "RepoDigests": ["me/app@sha256:2"],
                "Created": format!("1970-01-01T00:00:{created}Z"),
            });
            let here = serde_json::from_value(here).unwrap();
            let reference = format!("me/app:1@{last_digest}");
            let last = LastPin { reference, policy: last_policy, ..LastPin::default() };

            let choice = choose_during_outage(&here, &name, policy, &last, Some(&running));
            assert_eq!(choice, expected, "{id} of {created} with {policy:?} after {last:?}");
        }
    }

    #[test]
    fn latest_push_or_deploy_decides_what_a_name_stands_for() {
        let pushed = |seconds| ImageReport { tagged_at: at(seconds), ..ImageReport::default() };
        let deployed = |seconds| LastPin { first_deployed_at: at(seconds), ..LastPin::default() };
        let reports = [pushed(30), pushed(10)];

        assert_eq!(pushed_since(None, &reports), Some(&reports[0]));
        assert_eq!(pushed_since(Some(&deployed(20)), &reports), Some(&reports[0]));
        assert_eq!(pushed_since(Some(&deployed(40)), &reports), None);
    }
}
