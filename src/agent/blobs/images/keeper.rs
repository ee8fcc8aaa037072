//! Gives this member the images that exist only in the cluster, so that any one survivor can pass
//! them on to the replacements of the others.
//!
//! A full member archives each such image that its own engine does not have.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::{AgentError, ImageReport};
use raptor_machines::config::AcceptConfig;
use raptor_model::display::format_bytes;
use raptor_model::service::PullPolicy;
use raptor_model::{AppRecords, AppSpec, ImageReference, NodeId, Purpose};
use raptor_planner::problems::faults::Fault;
use raptor_sys::docker::DockerError;
use tokio::time::Instant;

use crate::blobs::images::transfer::no_holder;
use crate::blobs::images::{Images, LOW_SPACE_BYTES, leaves_reserve, needed_images, unavailable};
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::faults::Subsystem;
use crate::cluster::view::ClusterView;
use crate::host::disk_space::free_and_total_bytes;

/// How often the images are checked, because `docker system prune` removes them from the engine.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// How long an image may be unobtainable before that is reported. A new member needs a moment to
/// reach the others.
const REPORT_AFTER: Duration = Duration::from_secs(30);

/// How long after the agent's start an installed engine may take to respond. Without this wait,
/// every boot would archive the images that the engine has.
const ENGINE_START_TIME: Duration = Duration::from_secs(60);

/// How much the cluster depends on an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// A current revision cannot run without the image, and no registry has it.
    Required,
    /// The image is kept if it is available and there is space, for example for a rollback.
    Optional,
}

/// Returns the images that may exist only in the cluster.
fn wanted_images(apps: &AppRecords) -> BTreeMap<String, Need> {
    let mut wanted: BTreeMap<String, Need> = BTreeMap::new();
    let mut add = |spec: &AppSpec, need: Need| {
        for service in spec.services.values() {
            let local =
                service.images_with_policy().filter(|(_, policy)| *policy == PullPolicy::Never);
            // Revisions of earlier versions do not say whether a `pre_start` image was uploaded.
            let before = service.pre_start.iter().filter_map(|command| command.image.as_deref());
            let before = before.map(|image| (image, Need::Optional));
            for (image, need) in local.map(|(image, _)| (image, need)).chain(before) {
                let known = wanted.entry(image.to_owned()).or_insert(need);
                *known = need.min(*known);
            }
        }
    };
    for app in apps.values() {
        app.all_specs().for_each(|spec| add(spec, Need::Optional));
        app.current_specs().for_each(|spec| add(spec, Need::Required));
    }
    wanted
}

/// The controller that fills and empties this member's archive of images.
pub(crate) struct ImageKeeper {
    cluster: Cluster,
    images: Images,
    accept: AcceptConfig,
    started_at: Instant,
    /// When each required image that is still missing was first found to be unobtainable.
    missing_since: BTreeMap<String, Instant>,
    announced: Vec<Fault>,
}

impl Controller for ImageKeeper {
    const NAME: &'static str = "image-copies";
    // The next run resumes an interrupted download.
    const CANCELS_OUTDATED_RUNS: bool = true;
    const BACKOFF: Backoff = Backoff::up_to(REPORT_AFTER);
    /// `None` on a worker, from which no member takes an image.
    type Input = Option<BTreeMap<String, Need>>;

    fn input(view: &ClusterView) -> Self::Input {
        let document = &view.document;
        if !view.own_role().may(Purpose::KeepFiles) {
            return None;
        }
        Some(wanted_images(&document.apps))
    }

    async fn reconcile(&mut self, input: &Self::Input) -> ReconcileResult {
        // A machine that accepts no tasks serves no images either.
        if !self.accept.tasks {
            return Ok(Requeue::OnChange);
        }
        let Some(wanted) = input else { return Ok(Requeue::OnChange) };

        let mut failures = BTreeMap::new();
        for (image, _) in wanted.iter().filter(|(_, need)| **need == Need::Required) {
            if let Err(error) = self.keep(image, Need::Required).await {
                failures.insert(image.clone(), error);
            }
        }
        self.report(&failures).await;

        let has_space = !wanted.is_empty() && self.has_space_for(0, Need::Optional).await;
        for (image, _) in wanted.iter().filter(|(_, need)| **need == Need::Optional && has_space) {
            if let Err(error) = self.keep(image, Need::Optional).await {
                tracing::debug!(image, %error, "an optional image is not archived");
            }
        }

        // An app that this version cannot read may need any image.
        if needed_images(&self.cluster.apps()).is_some() {
            let is_kept = |need: &Need| has_space || *need == Need::Required;
            self.images.shared.archive.retain(|image| wanted.get(image).is_some_and(is_kept))?;
        }

        match failures.pop_first() {
            Some((image, error)) => {
                Err(anyhow::Error::from(error).context(format!("cannot keep {image}")))
            }
            None if wanted.is_empty() => Ok(Requeue::OnChange),
            None => Ok(Requeue::After(CHECK_INTERVAL)),
        }
    }
}

impl ImageKeeper {
    pub(crate) fn new(cluster: Cluster, images: Images, accept: AcceptConfig) -> Self {
        Self {
            cluster,
            images,
            accept,
            started_at: Instant::now(),
            missing_since: BTreeMap::new(),
            announced: Vec::new(),
        }
    }

    /// Makes sure that this member has `image`, in its engine or in its archive.
    async fn keep(&self, image: &str, need: Need) -> Result<(), AgentError> {
        let shared = &self.images.shared;
        let archived = shared.archive.find(image);
        let is_pinned = ImageReference::parse(image).digest.is_some();
        match shared.docker.find(image).await {
            Ok(Some(_)) => {
                let removed = shared.archive.retain(|other| other != image);
                return removed.map_err(|error| unavailable(&error));
            }
            _ if archived.is_some() && is_pinned => return Ok(()),
            Err(cause @ DockerError::EngineUnreachable { .. })
                if self.started_at.elapsed() < ENGINE_START_TIME && self.is_engine_expected() =>
            {
                return Err(unavailable(&cause));
            }
            _ => {}
        }

        let mut holders = self.images.holders(image).await;
        if let Some(archived) = archived {
            // The tag of an unpinned image may have moved in the engines.
            holders.retain(|(_, report)| !report.is_archived);
            let is_current =
                holders.iter().any(|(_, report)| report.pinned == archived.report.pinned);
            if is_current || holders.is_empty() {
                return Ok(());
            }
        }

        let mut result = Err(no_holder());
        for (node, report) in &holders {
            result = self.archive_from(*node, report, need).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn is_engine_expected(&self) -> bool {
        self.cluster.document().admissions.had_engine(self.cluster.me())
    }

    async fn archive_from(
        &self,
        node: NodeId,
        report: &ImageReport,
        need: Need,
    ) -> Result<(), AgentError> {
        let shared = &self.images.shared;
        let known = shared.archive.layers();
        let content = self.images.export_on(node, report, &known).await?;

        let needed = self.images.missing_bytes(&content);
        if needed > 0 && !self.has_space_for(needed, need).await {
            let size = format_bytes(needed);
            let reason = format!("its disk would be short of space with {size} more");
            return Err(AgentError::Conflict(reason));
        }

        let _transfer = shared.transfers.read().await;
        let content = self.images.download_all(node, content, &known).await?;
        shared.archive.insert(report, content).map_err(|error| unavailable(&error))
    }

    /// Returns whether `bytes` fit. A required image may use half of the disk's reserve.
    async fn has_space_for(&self, bytes: u64, need: Need) -> bool {
        let Some(home) = self.images.artefacts().directory().parent() else { return true };
        let space = free_and_total_bytes(home).await;
        space.is_none_or(|(free, size)| match need {
            Need::Required => free.saturating_sub(bytes) >= LOW_SPACE_BYTES.min(size / 10),
            Need::Optional => leaves_reserve(free, size, bytes),
        })
    }

    /// Announces the required images that have been unobtainable for [`REPORT_AFTER`].
    async fn report(&mut self, failures: &BTreeMap<String, AgentError>) {
        self.missing_since.retain(|image, _| failures.contains_key(image));
        let mut faults = Vec::new();
        for (image, error) in failures {
            let since = self.missing_since.entry(image.clone()).or_insert_with(Instant::now);
            if since.elapsed() >= REPORT_AFTER {
                let image = ImageReference::parse(image).short();
                faults.push(Fault::ImageNotKept { image, cause: format_error_chain(error) });
            }
        }

        if faults != self.announced {
            self.cluster.announce_fact(Fact::Faults(Subsystem::Images, faults.clone())).await;
            self.announced = faults;
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::service::Runtime;
    use raptor_model::{AppIntent, AppRecord, ServiceSpec};

    use super::*;

    #[test]
    fn images_without_a_registry_are_required_while_their_revision_is_current() {
        let revision = |images: [(&str, PullPolicy); 2]| {
            let services = images.map(|(image, pull)| {
                let runtime = Runtime::Docker { image: image.to_owned(), pull };
                (image.into(), ServiceSpec { runtime, ..ServiceSpec::default() })
            });
            AppSpec { services: services.into(), ..AppSpec::default() }.to_canonical_json()
        };
        let old = revision([("before", PullPolicy::Never), ("both", PullPolicy::Never)]);
        let new = revision([("both", PullPolicy::Never), ("public", PullPolicy::Missing)]);
        let intent = AppIntent {
            desired: "new.2".into(),
            revisions: [("old".into(), old.into()), ("new".into(), new.into())].into(),
            ..AppIntent::default()
        };
        let record = AppRecord { intent, ..AppRecord::default() };

        let wanted = wanted_images(&AppRecords::from([("shop".into(), record.into())]));
        let expected = [("before".to_owned(), Need::Optional), ("both".to_owned(), Need::Required)];
        assert_eq!(wanted, expected.into());
    }
}
