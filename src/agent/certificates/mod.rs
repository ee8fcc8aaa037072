//! Certificates of services that are published as `https`. One member orders them (`orders.rs`), and every
//! member hands them to its gateway (`delivery.rs`). `reconcile::certificates` decides when one is due.

mod acme;
mod authority;
mod delivery;
mod orders;
mod probe;
mod report;
mod sources;

use std::sync::Arc;

use raptor_machines::config::Home;
use raptor_model::{CertificateRecords, Genesis, NodeId};
use serde_json::Value;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::certificates::delivery::Delivery;
use crate::certificates::orders::Orders;
use crate::certificates::sources::Sources;
use crate::controller_handle::ControllerHandle;
use crate::handle::AgentHandle;

pub use authority::ROOT_SECRET;
pub(crate) use delivery::retire;
pub use report::{add_notes, metrics, of, problems};

/// A new certificate or account: its public part, and its key.
struct IssuedCertificate {
    chain: String,
    key: Zeroizing<String>,
}

/// What the document says about certificates.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct CertificateState {
    /// `config.certificates`.
    pub settings: Value,
    /// The orders, by host.
    pub records: CertificateRecords,
}

/// Connects the controller with the event loop and the API.
#[derive(Clone, Default)]
pub struct CertificatesHandle {
    /// Set by the event loop.
    pub state: Arc<watch::Sender<CertificateState>>,
    /// Why this member's gateway cannot serve `https`, as sentences.
    pub problems: Arc<watch::Sender<Vec<String>>>,
}

/// The controller of one agent.
pub struct CertificateController {
    delivery: Delivery,
    orders: Orders,
}

impl CertificateController {
    /// Creates the controller for the agent in `home`.
    pub fn new(
        home: &Home,
        genesis: &Genesis,
        me: NodeId,
        handle: AgentHandle,
        controller: &ControllerHandle,
    ) -> Self {
        let sources = || Sources::new(home, controller);
        let problems = Arc::clone(&controller.certificates.problems);
        Self {
            delivery: Delivery::new(home, me, sources(), problems),
            orders: Orders::new(me, genesis.name.clone(), handle, sources()),
        }
    }

    /// Runs as long as the agent.
    pub async fn run(self) {
        tokio::join!(self.delivery.run(), self.orders.run());
    }
}
