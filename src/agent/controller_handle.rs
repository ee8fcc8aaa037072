//! What the fleet controller shares with the rest of the agent.

use std::sync::Arc;

use raptor_planner::machines::FleetPlan;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::artefact_fetcher::RequiredArtefacts;
use crate::certificates::CertificatesHandle;
use crate::controller::backup_scheduler::BackupState;
use crate::secrets::Vault;
use crate::services::AppsHandle;

/// Limit of waiting requests for the plan.
const ASKS: usize = 8;

/// Connects the controller with the rest of the agent.
#[derive(Clone)]
pub struct ControllerHandle {
    /// Notified by the event loop when the document or the members change.
    pub changed: Arc<Notify>,
    /// The secrets that this machine may read.
    pub vault: Arc<Vault>,
    /// The document's settings and results of backups.
    pub backups: Arc<watch::Sender<BackupState>>,
    /// The artefacts in the document.
    pub artefacts: Arc<watch::Sender<RequiredArtefacts>>,
    /// Problems of the configuration, as sentences.
    pub faults: Arc<watch::Sender<Vec<String>>>,
    /// The apps and their tasks.
    pub apps: AppsHandle,
    /// The certificates of published hosts.
    pub certificates: CertificatesHandle,
    asks: mpsc::Sender<oneshot::Sender<FleetPlan>>,
}

/// The controller's end of a [`ControllerHandle`].
pub struct ControllerQueue(pub(crate) mpsc::Receiver<oneshot::Sender<FleetPlan>>);

impl ControllerHandle {
    /// Creates both ends.
    pub fn new(vault: Vault) -> (Self, ControllerQueue) {
        let (asks, queue) = mpsc::channel(ASKS);
        (
            Self {
                changed: Arc::default(),
                vault: Arc::new(vault),
                backups: Arc::default(),
                artefacts: Arc::default(),
                faults: Arc::default(),
                apps: AppsHandle::default(),
                certificates: CertificatesHandle::default(),
                asks,
            },
            ControllerQueue(queue),
        )
    }

    /// The current plan. `None` if no controller is running.
    pub async fn plan(&self) -> Option<FleetPlan> {
        let (reply, answer) = oneshot::channel();
        self.asks.send(reply).await.ok()?;
        answer.await.ok()
    }
}
