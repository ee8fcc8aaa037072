//! Keeps the artefacts of the configuration on this member. Missing ones are downloaded from other members,
//! others are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::{ARTEFACTS_MAX, Artefact, ArtefactStore};
use raptor_model::{NodeId, Status, Timestamp};
use raptor_sys::clock::wall_clock;
use tokio::sync::watch;

use crate::controller::ControllerHandle;
use crate::handle::{AgentHandle, Command};
use crate::net::PeerClient;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Longest time between two checks of the folder.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// Artefacts that are unused for this long are deleted.
const UNWANTED_FOR: Duration = Duration::from_secs(900);

/// The artefacts in the configuration; `None` while it is unknown.
pub type RequiredArtefacts = Option<BTreeMap<String, Artefact>>;

pub struct ArtefactFetcher {
    store: ArtefactStore,
    handle: AgentHandle,
    client: PeerClient,
    wanted: watch::Receiver<RequiredArtefacts>,
    errors: Arc<watch::Sender<BTreeMap<String, String>>>,
}

impl ArtefactFetcher {
    pub fn new(
        store: ArtefactStore,
        handle: AgentHandle,
        client: PeerClient,
        controller: &ControllerHandle,
    ) -> Self {
        let (wanted, errors) =
            (controller.artefacts.subscribe(), Arc::clone(&controller.download_errors));
        Self { store, handle, client, wanted, errors }
    }

    pub async fn run(mut self) {
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let is_complete = match &wanted {
                Some(wanted) => self.round(wanted).await,
                None => true,
            };
            let wait = if is_complete { IDLE_INTERVAL } else { RETRY_INTERVAL };
            tokio::select! {
                changed = self.wanted.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Downloads what is missing. Returns true if everything is there.
    async fn round(&self, wanted: &BTreeMap<String, Artefact>) -> bool {
        let digests: BTreeSet<&str> =
            wanted.values().map(|artefact| artefact.sha256.as_str()).collect();
        let now = wall_clock().as_millis();
        let unwanted_for = u64::try_from(UNWANTED_FOR.as_millis()).unwrap_or(u64::MAX);
        let before = Timestamp::from_millis(now.saturating_sub(unwanted_for));
        if let Err(error) = self.store.prune(&digests, before) {
            tracing::warn!(%error, "unused artefacts could not be deleted");
        }
        let missing: Vec<(&String, &Artefact)> = wanted
            .iter()
            .filter(|(_, artefact)| self.store.find(&artefact.sha256).is_none())
            .take(ARTEFACTS_MAX)
            .collect();
        if missing.is_empty() {
            return true;
        }
        let members = other_members(&self.handle).await;
        let mut is_complete = missing.len() < ARTEFACTS_MAX;
        let mut errors = BTreeMap::new();
        for (name, artefact) in missing {
            match self.fetch(&members, artefact).await {
                Ok(()) => tracing::info!(%name, "artefact downloaded"),
                Err(error) => {
                    tracing::debug!(%name, error, "an artefact could not be downloaded");
                    errors.insert(artefact.sha256.clone(), error);
                    is_complete = false;
                }
            }
        }
        self.errors.send_replace(errors);
        is_complete
    }

    async fn fetch(&self, members: &[NodeId], artefact: &Artefact) -> Result<(), String> {
        let mut why = "no full member that answers has it".to_owned();
        for node in members {
            match self.client.artefact(*node, &self.store, artefact).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }
}

/// The other living full members, starting after this one, so that the load is spread.
pub(crate) async fn other_members(handle: &AgentHandle) -> Vec<NodeId> {
    let Ok(fleet) = handle.ask(Command::Fleet).await else { return Vec::new() };
    let living =
        fleet.members.iter().filter(|(_, it)| it.status == Status::Alive && !it.role.is_worker());
    let (before, behind): (Vec<NodeId>, Vec<NodeId>) = living
        .map(|(node, _)| *node)
        .filter(|node| *node != fleet.me)
        .partition(|node| *node < fleet.me);
    behind.into_iter().chain(before).collect()
}
