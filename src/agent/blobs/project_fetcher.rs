//! Downloads the project files of all kept revisions, so that this member can run any app even if
//! the member that received the upload is gone. Files that no revision needs are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::BufReader;
use std::time::Duration;

use raptor_api::blobs::BlobKind;
use raptor_machines::config::ArtefactDirectory;
use raptor_model::Timestamp;
use raptor_model::manifest::MANIFEST_BYTES_MAX;
use raptor_planner::services::app_files::kept_manifest_digests;
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn_blocking;
use serde::Deserialize;

use crate::blobs::fetch::{Blob, Blobs, FetchError};
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// How long an uploaded file is kept while no revision refers to it. A deploy over a slow link may
/// take hours.
const UPLOAD_KEPT_MS: u64 = 24 * 3600 * 1000;

#[derive(Debug, thiserror::Error)]
enum ProjectFileError {
    #[error("cannot download the project file {digest}")]
    Fetch { digest: String, source: FetchError },
    #[error("cannot read the manifest {digest}")]
    UnreadableManifest { digest: String },
}

/// The controller that downloads the manifests and packs of project files, and deletes unused
/// files.
pub(crate) struct ProjectFetcher {
    blobs: Blobs,
    /// The packs of each needed manifest that has been downloaded, keyed by the manifest's digest.
    lists: BTreeMap<String, PackList>,
    /// The digests of the files that a revision has referred to. These are not pending uploads, so
    /// they are deleted as soon as no revision needs them.
    referenced: BTreeSet<String>,
}

/// The part of a manifest that lists the packs to download.
#[derive(Deserialize)]
pub(crate) struct PackList {
    /// The size of each pack in bytes, keyed by the pack's digest.
    pub(crate) packs: BTreeMap<String, u64>,
}

impl PackList {
    pub(crate) async fn read(artefacts: &ArtefactDirectory, manifest: &str) -> Option<Self> {
        let file = BufReader::new(File::open(artefacts.find(manifest)?).ok()?);
        spawn_blocking(move || serde_json::from_reader(file).ok()).await.ok()?
    }
}

impl Controller for ProjectFetcher {
    const NAME: &'static str = "project-files";
    // The next run resumes an interrupted download.
    const CANCELS_OUTDATED_RUNS: bool = true;
    const BACKOFF: Backoff = Backoff::up_to(RETRY_INTERVAL);
    type Input = BTreeSet<String>;

    fn input(view: &ClusterView) -> Self::Input {
        match view.document.grants.get(&view.me) {
            Some(grant) => grant.manifests.clone(),
            None => kept_manifest_digests(&view.document.apps),
        }
    }

    async fn reconcile(&mut self, manifests: &Self::Input) -> ReconcileResult {
        self.fetch_all(manifests).await?;
        Ok(Requeue::After(IDLE_INTERVAL))
    }
}

impl ProjectFetcher {
    pub(crate) fn new(blobs: Blobs) -> Self {
        Self { blobs, lists: BTreeMap::new(), referenced: BTreeSet::new() }
    }

    fn artefacts(&self) -> &ArtefactDirectory {
        self.blobs.artefacts(BlobKind::ProjectFile)
    }

    /// Downloads the `manifests` and their packs (bundles of project files), and deletes unneeded
    /// files. A failure does not stop the other downloads; the last error is returned.
    async fn fetch_all(&mut self, manifests: &BTreeSet<String>) -> Result<(), ProjectFileError> {
        let mut result = Ok(());

        self.lists.retain(|digest, _| manifests.contains(digest));
        for digest in manifests {
            if let Err(error) = self.fetch_manifest(digest).await {
                result = Err(error);
            }
        }
        self.prune(manifests, self.lists.len() == manifests.len());

        // A small app must not wait for a large one.
        let mut lists: Vec<&PackList> = self.lists.values().collect();
        lists.sort_by_key(|list| list.packs.values().copied().fold(0, u64::saturating_add));
        for list in lists {
            for (digest, size) in &list.packs {
                let pack = Blob::with_size(BlobKind::ProjectFile, digest, *size);
                if let Err(error) = self.fetch(&pack).await {
                    result = Err(error);
                }
            }
        }
        result
    }

    async fn fetch_manifest(&mut self, digest: &str) -> Result<(), ProjectFileError> {
        let manifest = Blob { kind: BlobKind::ProjectFile, digest, size: 0..=MANIFEST_BYTES_MAX };
        self.fetch(&manifest).await?;

        if !self.lists.contains_key(digest) {
            let Some(list) = PackList::read(self.artefacts(), digest).await else {
                return Err(ProjectFileError::UnreadableManifest { digest: digest.to_owned() });
            };
            self.lists.insert(digest.to_owned(), list);
        }
        Ok(())
    }

    /// Deletes the files that no revision needs. Recent files are kept until all manifests have
    /// arrived, because a missing manifest may need the packs of a removed manifest.
    fn prune(&mut self, manifests: &BTreeSet<String>, has_all_manifests: bool) {
        let packs = self.lists.values().flat_map(|list| list.packs.keys());
        let wanted: BTreeSet<&str> = manifests.iter().chain(packs).map(String::as_str).collect();
        if has_all_manifests {
            let referenced = std::mem::take(&mut self.referenced);
            let unused = referenced.iter().filter(|digest| !wanted.contains(digest.as_str()));
            for path in unused.filter_map(|digest| self.artefacts().find(digest)) {
                // If this fails, the pruning below removes the file a day later.
                let _ = fs::remove_file(path);
            }
        }

        self.referenced.extend(wanted.iter().map(|digest| (*digest).to_owned()));
        let before =
            Timestamp::from_millis(wall_clock().as_millis().saturating_sub(UPLOAD_KEPT_MS));
        if let Err(error) = self.artefacts().prune(&wanted, before) {
            tracing::warn!(%error, "unused files of apps could not be deleted");
        }
    }

    async fn fetch(&self, blob: &Blob<'_>) -> Result<(), ProjectFileError> {
        match self.blobs.get_or_fetch(blob).await {
            Ok(_) => Ok(()),
            Err(source) => Err(ProjectFileError::Fetch { digest: blob.digest.to_owned(), source }),
        }
    }
}
