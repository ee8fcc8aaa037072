//! Keeps the manifests and packs of all kept revisions on this member, so that it can run any app when the
//! member that got them is gone. Others are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::BufReader;
use std::ops::RangeInclusive;
use std::time::Duration;

use raptor_machines::config::ArtefactStore;
use raptor_model::manifest::MANIFEST_BYTES_MAX;
use raptor_model::{AppRecords, Timestamp};
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn_blocking;
use serde::Deserialize;

use crate::blobs::artefact_fetcher::other_members;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::peers::client::PeerClient;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// How long an upload waits for its revision. A deploy over a slow link may take hours.
const UPLOAD_KEPT_MS: u64 = 24 * 3600 * 1000;

pub(crate) struct ProjectFetcher {
    store: ArtefactStore,
    cluster: Cluster,
    client: PeerClient,
    /// The packs of the manifests that are needed and here.
    lists: BTreeMap<String, PackList>,
    /// What revisions have needed. It is no upload, and goes as soon as none needs it.
    named: BTreeSet<String>,
}

/// The part of a manifest that says what to fetch.
#[derive(Deserialize)]
pub(crate) struct PackList {
    pub(crate) packs: BTreeMap<String, u64>,
}

impl PackList {
    pub(crate) async fn read(store: &ArtefactStore, manifest: &str) -> Option<Self> {
        let file = BufReader::new(File::open(store.find(manifest)?).ok()?);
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
            None => manifests(&view.document.apps),
        }
    }

    async fn reconcile(&mut self, manifests: &Self::Input) -> ReconcileResult {
        anyhow::ensure!(
            self.fetch_all(manifests).await,
            "some project files could not be downloaded"
        );
        Ok(Requeue::After(IDLE_INTERVAL))
    }
}

impl ProjectFetcher {
    pub(crate) fn new(store: ArtefactStore, cluster: Cluster, client: PeerClient) -> Self {
        Self { store, cluster, client, lists: BTreeMap::new(), named: BTreeSet::new() }
    }

    /// Returns true if everything is here.
    async fn fetch_all(&mut self, wanted: &BTreeSet<String>) -> bool {
        self.lists.retain(|digest, _| wanted.contains(digest));
        for digest in wanted {
            if self.fetch(digest, 0..=MANIFEST_BYTES_MAX).await
                && !self.lists.contains_key(digest)
                && let Some(list) = PackList::read(&self.store, digest).await
            {
                self.lists.insert(digest.clone(), list);
            }
        }
        let mut is_complete = self.lists.len() == wanted.len();
        self.prune(wanted, is_complete);
        // A small app must not wait for a large one.
        let mut lists: Vec<&PackList> = self.lists.values().collect();
        lists.sort_by_key(|list| list.packs.values().copied().fold(0, u64::saturating_add));
        for list in lists {
            for (pack, size) in &list.packs {
                is_complete &= self.fetch(pack, *size..=*size).await;
            }
        }
        is_complete
    }

    /// A manifest that is still on its way may need the packs of one that is gone.
    fn prune(&mut self, manifests: &BTreeSet<String>, has_all_manifests: bool) {
        let packs = self.lists.values().flat_map(|list| list.packs.keys());
        let wanted: BTreeSet<&str> = manifests.iter().chain(packs).map(String::as_str).collect();
        if has_all_manifests {
            let named = std::mem::take(&mut self.named);
            let unused = named.iter().filter(|digest| !wanted.contains(digest.as_str()));
            for path in unused.filter_map(|digest| self.store.find(digest)) {
                // One that stays is tried again below, a day later.
                let _ = fs::remove_file(path);
            }
        }
        self.named.extend(wanted.iter().map(|digest| (*digest).to_owned()));
        let before =
            Timestamp::from_millis(wall_clock().as_millis().saturating_sub(UPLOAD_KEPT_MS));
        if let Err(error) = self.store.prune(&wanted, before) {
            tracing::warn!(%error, "unused files of apps could not be deleted");
        }
    }

    async fn fetch(&self, digest: &str, size: RangeInclusive<u64>) -> bool {
        if self.store.find(digest).is_some() {
            return true;
        }
        for node in other_members(&self.cluster).await {
            match self.client.download(node, &self.store, digest, size.clone()).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "files of an app could not be downloaded");
                }
            }
        }
        false
    }
}

pub(crate) fn manifests(apps: &AppRecords) -> BTreeSet<String> {
    apps.values().flat_map(|app| app.all_specs()).filter_map(|spec| spec.manifest.clone()).collect()
}
