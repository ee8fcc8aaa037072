//! Keeps the artefacts of the configuration on this member. Missing ones are downloaded from other members,
//! others are deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use raptor_machines::config::{ARTEFACTS_MAX, Artefact, ArtefactStore};
use raptor_machines::program;
use raptor_model::{NodeId, Status};
use raptor_planner::upgrade::ProgramFile;
use raptor_sys::clock::wall_clock;
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::peers::client::PeerClient;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Longest time between two checks of the folder.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// Artefacts that are unused for this long are deleted.
const UNWANTED_FOR: Duration = Duration::from_secs(900);

/// Why the last download of each missing artefact has failed, by its SHA-256.
pub(crate) type DownloadErrors = watch::Sender<BTreeMap<String, String>>;

pub(crate) struct ArtefactFetcher {
    pub(crate) store: ArtefactStore,
    pub(crate) cluster: Cluster,
    pub(crate) client: PeerClient,
    /// Why the last download of each missing artefact has failed, by its SHA-256.
    pub(crate) errors: DownloadErrors,
}

/// Returns the artefacts that this member must keep, or `None` if this version cannot read their list. Full members
/// keep all binaries of an upgrade, but a worker gets only the binary for its own architecture.
fn required_artefacts(view: &ClusterView) -> Option<BTreeMap<String, Artefact>> {
    let document = &view.document;
    let is_worker = document.workers.contains_key(&view.me);
    let mut required =
        if is_worker { BTreeMap::new() } else { document.artefacts.as_deref()?.clone() };

    let Some(upgrade) = &document.upgrade else { return Some(required) };
    for (architecture, ProgramFile { sha256, bytes }) in &upgrade.programs {
        if !is_worker || program::own_architecture().as_ref() == Some(architecture) {
            let artefact =
                Artefact { sha256: sha256.clone(), bytes: *bytes, ..Artefact::default() };
            // The id makes a second attempt wake the fetcher. The first attempt may have found a damaged file.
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

        let digests = required.values().map(|artefact| artefact.sha256.as_str()).collect();
        let pruned = self.store.prune(&digests, wall_clock().before(UNWANTED_FOR));

        let missing: Vec<(&String, &Artefact)> = required
            .iter()
            .filter(|(_, artefact)| self.store.find(&artefact.sha256).is_none())
            .take(ARTEFACTS_MAX)
            .collect();
        self.fetch_all(&missing).await?;
        pruned.context("cannot delete unused artefacts")?;

        let may_lack_more = missing.len() == ARTEFACTS_MAX;
        Ok(Requeue::After(if may_lack_more { RETRY_INTERVAL } else { IDLE_INTERVAL }))
    }
}

impl ArtefactFetcher {
    /// Tries all downloads, and returns the last error.
    async fn fetch_all(&self, missing: &[(&String, &Artefact)]) -> anyhow::Result<()> {
        let mut result = Ok(());
        let mut errors = BTreeMap::new();
        for (name, artefact) in missing {
            match self.fetch(artefact).await {
                Ok(()) => tracing::info!(%name, "artefact downloaded"),
                Err(error) => {
                    result = Err(anyhow!("cannot download {name}: {error}"));
                    errors.insert(artefact.sha256.clone(), error);
                }
            }
        }
        self.errors.send_replace(errors);
        result
    }

    async fn fetch(&self, artefact: &Artefact) -> Result<(), String> {
        let mut why = "no full member that answers has it".to_owned();
        for node in other_members(&self.cluster).await {
            match self.client.artefact(node, &self.store, artefact).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }
}

/// The other living full members, starting after this one, so that the load is spread.
pub(super) async fn other_members(cluster: &Cluster) -> Vec<NodeId> {
    let Ok(fleet) = cluster.observe().await else { return Vec::new() };
    let living =
        fleet.members.iter().filter(|(_, it)| it.status == Status::Alive && !it.role.is_worker());
    let (before, behind): (Vec<NodeId>, Vec<NodeId>) = living
        .map(|(node, _)| *node)
        .filter(|node| *node != fleet.me)
        .partition(|node| *node < fleet.me);
    behind.into_iter().chain(before).collect()
}
