//! Keeps the artefacts that the configuration lists on this member. Missing artefacts are
//! downloaded from other members, and unlisted artefacts are deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use raptor_api::blobs::BlobKind;
use raptor_api::error::format_error_chain;
use raptor_machines::binary;
use raptor_machines::config::{ARTEFACTS_MAX, Artefact};
use raptor_model::Purpose;
use raptor_model::migration::{ListedFile, listed_files};
use raptor_planner::upgrade::BinaryFile;
use raptor_sys::clock::wall_clock;
use tokio::sync::watch;

use crate::blobs::fetch::{Blob, Blobs};
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The longest time between two checks of the artefact directory.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// How long an unused artefact is kept before it is deleted.
const UNUSED_RETENTION: Duration = Duration::from_secs(900);

/// The error of the last download of each missing artefact, keyed by the artefact's SHA-256.
pub(crate) type DownloadErrors = watch::Sender<BTreeMap<String, String>>;

/// The controller that downloads missing artefacts and deletes unused artefacts.
pub(crate) struct ArtefactFetcher {
    pub(crate) blobs: Blobs,
    pub(crate) errors: DownloadErrors,
}

/// Returns the artefacts that this member must keep, or `None` if this version cannot read their
/// list. Full members keep all binaries of an upgrade, but a worker gets only the binary for its
/// own architecture.
fn required_artefacts(view: &ClusterView) -> Option<BTreeMap<String, Artefact>> {
    let document = &view.document;
    let keeps_files = view.own_role().may(Purpose::KeepFiles);
    let mut required = BTreeMap::new();
    if keeps_files {
        required.clone_from(document.artefacts.as_deref()?);
        for ListedFile { sha256, size_bytes, .. } in listed_files(&document.apps) {
            let artefact =
                Artefact { sha256: sha256.clone(), bytes: *size_bytes, ..Artefact::default() };
            required.insert(format!("file {sha256}"), artefact);
        }
    }

    let Some(upgrade) = &document.upgrade else { return Some(required) };
    for (architecture, BinaryFile { sha256, bytes }) in &upgrade.binaries {
        if keeps_files || binary::own_architecture().as_ref() == Some(architecture) {
            let artefact =
                Artefact { sha256: sha256.clone(), bytes: *bytes, ..Artefact::default() };
            // The id makes a second attempt wake the fetcher. The first attempt may have found a
            // damaged file.
            required.insert(format!("upgrade {} for {architecture}", upgrade.id), artefact);
        }
    }
    Some(required)
}

impl Controller for ArtefactFetcher {
    const NAME: &'static str = "artefacts";
    const BACKOFF: Backoff = Backoff::up_to(RETRY_INTERVAL);
    type Input = Option<BTreeMap<String, Artefact>>;

    fn input(view: &ClusterView) -> Self::Input {
        required_artefacts(view)
    }

    async fn reconcile(&mut self, required: &Self::Input) -> ReconcileResult {
        let required =
            required.as_ref().context("this version cannot read the list of artefacts")?;

        let artefacts = self.blobs.artefacts(BlobKind::Artefact);
        let digests = required.values().map(|artefact| artefact.sha256.as_str()).collect();
        let pruned = artefacts.prune(&digests, wall_clock().before(UNUSED_RETENTION));

        let missing: Vec<(&String, &Artefact)> = required
            .iter()
            .filter(|(_, artefact)| artefacts.find(&artefact.sha256).is_none())
            .take(ARTEFACTS_MAX)
            .collect();
        self.fetch_all(&missing).await?;
        pruned.context("cannot delete unused artefacts")?;

        let may_lack_more = missing.len() == ARTEFACTS_MAX;
        Ok(Requeue::After(if may_lack_more { RETRY_INTERVAL } else { IDLE_INTERVAL }))
    }
}

impl ArtefactFetcher {
    /// Downloads each of the `missing` artefacts from other members, and publishes the errors. A
    /// failure does not stop the other downloads; the last error is returned.
    async fn fetch_all(&self, missing: &[(&String, &Artefact)]) -> anyhow::Result<()> {
        let mut result = Ok(());
        let mut errors = BTreeMap::new();
        for (name, artefact) in missing {
            let blob = Blob::with_size(BlobKind::Artefact, &artefact.sha256, artefact.bytes);
            match self.blobs.get_or_fetch(&blob).await {
                Ok(_) => tracing::info!(%name, "artefact downloaded"),
                Err(error) => {
                    errors.insert(artefact.sha256.clone(), format_error_chain(&error));
                    result = Err(error).with_context(|| format!("cannot download {name}"));
                }
            }
        }
        self.errors.send_replace(errors);
        result
    }
}
