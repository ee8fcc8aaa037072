//! Links a new machine to the cluster through the SSH connections of this computer if UDP is blocked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use raptor_api::ApiClient;
use raptor_api::request::OpenRelay;
use raptor_model::NodeId;
use tokio::time::Instant;

use crate::executor::batch::BatchContext;
use crate::executor::job::{MachineSource, MachineToAdd};
use crate::executor::wait_until_alive::wait_until_alive;
use crate::executor::{AgentLocation, open_agent};
use crate::ssh::Host;
use crate::ssh::quote::quote_all;

/// Time that the members have to see the machine through UDP. Less than half of what they have in total.
const UDP_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval of the checks whether other machines are still in progress.
const INTERVAL: Duration = Duration::from_millis(500);

/// A machine that may need a relay.
pub(super) struct RelayCandidate<'a> {
    pub(super) batch: &'a BatchContext,
    pub(super) job: &'a MachineToAdd,
    pub(super) host: &'a Arc<dyn Host>,
    pub(super) needs_sudo: bool,
    /// Set when the relay is open.
    pub(super) is_open: &'a AtomicBool,
}

impl RelayCandidate<'_> {
    /// Opens a relay between the machine's agent `node` and a member if they do not connect through UDP in
    /// time. Does not return: the caller drops it when the members see the machine.
    ///
    /// Machines that a driver creates get none: there the driver explains what blocks UDP.
    pub(super) async fn keep(self, node: NodeId) {
        let mut idle_since = Instant::now();
        while idle_since.elapsed() < UDP_TIMEOUT {
            tokio::time::sleep(INTERVAL).await;
            if self.batch.in_flight.is_working() {
                idle_since = Instant::now();
            }
        }
        if let MachineSource::ExistingHost { .. } = &self.job.origin
            && let Some(client) = self.batch.gate.client()
        {
            let (progress, title) = (self.batch.executor.progress(), self.job.title());
            progress.stage(&title, "UDP seems to be blocked; linking it to a member through SSH");
            if let Err(error) = self.carry(&client, node).await {
                progress.stage(&title, &format!("no link through SSH: {error}"));
            }
        }
        std::future::pending::<()>().await;
    }

    async fn carry(&self, client: &ApiClient, node: NodeId) -> Result<()> {
        let way = AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
        let own = open_agent(way).await?;
        let mut near = client.upgrade(&OpenRelay { node }).await?;
        let mut far = own.upgrade(&OpenRelay { node: client.status().await?.node }).await?;
        self.is_open.store(true, Ordering::Relaxed);
        tokio::io::copy_bidirectional(&mut near, &mut far).await?;
        Ok(())
    }

    /// If the relay is open, waits until the machine has the cluster's document through it. Afterwards
    /// nothing reaches the machine, and it could answer no command.
    ///
    /// # Errors
    /// The machine's agent does not answer, or the document does not arrive in time.
    pub(super) async fn wait_for_document(&self, node: NodeId) -> Result<()> {
        if !self.is_open.load(Ordering::Relaxed) {
            return Ok(());
        }
        let title = self.job.title();
        self.batch.executor.progress().stage(&title, "waiting for the cluster's document");
        let way = AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
        let own = open_agent(way).await;
        let own = own.context("reach its agent")?;
        wait_until_alive(&own, node).await
    }

    /// What the user must do so that the machine stays connected.
    pub(super) fn advice(&self) -> Option<String> {
        let MachineSource::ExistingHost { destination, via } = &self.job.origin else {
            return None;
        };
        if !self.is_open.load(Ordering::Relaxed) {
            return None;
        }
        let mut words = vec!["raptor".to_owned(), "relay".to_owned()];
        if let Some(key) = &self.batch.executor.settings().identity_file {
            words.extend(["-i".to_owned(), key.display().to_string()]);
        }
        words.extend(via.iter().flat_map(|via| ["--via".to_owned(), via.to_string()]));
        words.push(destination.to_string());
        let port = self.batch.executor.config().mesh.listen.port();
        Some(format!(
            "UDP is blocked between {destination} and the members, and the link through SSH ends with this \
             command. Allow UDP port {port} in both directions, or keep `{}` running",
            quote_all(&words)
        ))
    }
}
