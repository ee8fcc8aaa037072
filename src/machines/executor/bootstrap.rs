//! Decides which machine of a batch bootstraps the cluster. The others wait and join it.

use anyhow::{Result, anyhow};
use raptor_api::ApiClient;
use tokio::sync::watch;

use crate::executor::batching_client::batching;

#[derive(Clone)]
enum BootstrapState {
    /// One machine is bootstrapping the cluster.
    Founding,
    /// Nobody is bootstrapping the cluster, or the attempt failed. The next machine that is ready does it.
    Vacant,
    Open(ApiClient),
    Closed(String),
}

/// Shared by the machines of one batch.
pub(super) struct BootstrapGate {
    state: watch::Sender<BootstrapState>,
}

/// How a machine gets into the cluster.
pub(super) enum JoinMode {
    Existing(ApiClient),
    /// It bootstraps the cluster while the others wait.
    Found,
}

impl BootstrapGate {
    /// With a `client` the cluster exists; without one, a machine of the batch must bootstrap it.
    pub(super) fn new(client: Option<ApiClient>) -> Self {
        let state =
            client.map_or(BootstrapState::Vacant, |client| BootstrapState::Open(batching(client)));
        Self { state: watch::Sender::new(state) }
    }

    /// Returns true if the caller must bootstrap the cluster.
    pub(super) fn try_lead(&self) -> bool {
        self.exchange(|state| matches!(state, BootstrapState::Vacant), BootstrapState::Founding)
    }

    /// Waits until the cluster exists or the caller must bootstrap it.
    pub(super) async fn enter(&self) -> Result<JoinMode> {
        let failed = |why: &str| Err(anyhow!("{why}").context("join the cluster"));
        let mut states = self.state.subscribe();
        loop {
            let seen = states.wait_for(|state| !matches!(state, BootstrapState::Founding)).await;
            match seen.as_deref() {
                Ok(BootstrapState::Open(client)) => {
                    return Ok(JoinMode::Existing(client.clone()));
                }
                Ok(BootstrapState::Closed(why)) => return failed(why),
                Ok(BootstrapState::Vacant | BootstrapState::Founding) => {}
                Err(_) => return failed("there is no cluster"),
            }
            drop(seen);
            if self.try_lead() {
                return Ok(JoinMode::Found);
            }
        }
    }

    /// The cluster is ready.
    pub(super) fn open(&self, client: ApiClient) {
        self.state.send_replace(BootstrapState::Open(batching(client)));
    }

    /// Bootstrapping failed; another machine may try.
    pub(super) fn resign(&self) {
        self.exchange(|state| matches!(state, BootstrapState::Founding), BootstrapState::Vacant);
    }

    /// Makes all waiting machines fail with `why`.
    pub(super) fn close(&self, why: &str) {
        self.exchange(
            |state| matches!(state, BootstrapState::Founding | BootstrapState::Vacant),
            BootstrapState::Closed(why.to_owned()),
        );
    }

    /// The cluster's client, if the cluster is ready.
    pub(super) fn client(&self) -> Option<ApiClient> {
        match &*self.state.borrow() {
            BootstrapState::Open(client) => Some(client.clone()),
            _ => None,
        }
    }

    fn exchange(&self, from: impl Fn(&BootstrapState) -> bool, to: BootstrapState) -> bool {
        self.state.send_if_modified(|state| {
            let takes = from(state);
            if takes {
                *state = to;
            }
            takes
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn one_other_machine_bootstraps_the_cluster_when_the_first_fails() {
        let gate = Arc::new(BootstrapGate::new(None));
        assert!(gate.try_lead() && !gate.try_lead());
        let wait = || {
            let gate = Arc::clone(&gate);
            tokio::spawn(async move { matches!(gate.enter().await, Ok(JoinMode::Found)) })
        };
        let (one, two) = (wait(), wait());
        gate.resign();
        let (mut one, mut two) = (one, two);
        let (first, other) = tokio::select! {
            first = &mut one => (first, two),
            first = &mut two => (first, one),
        };
        assert!(first.unwrap());
        gate.close("lost");
        assert!(!other.await.unwrap(), "both bootstrap it");
        let Err(failure) = gate.enter().await else { panic!() };
        assert_eq!(failure.root_cause().to_string(), "lost");
    }
}
