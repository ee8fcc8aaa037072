//! Deletes cloud servers and what was created for them. An error names what is left.

use std::collections::BTreeMap;
use std::sync::MutexGuard;

use raptor_model::{Machine, Name, RequestId};
use raptor_sys::sync::lock;
use tokio::time::{Instant, sleep};

use crate::compute::cloud::api::{Server, ServerState};
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::{CloudDriver, tags};

/// The progress of destroying a machine at the provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DestroyState {
    /// The deletion was first requested at this time, and is not confirmed yet.
    Requested(Instant),
    /// The provider has confirmed the deletion, or has reported the machine as unknown for long
    /// enough that it cannot appear any more.
    Certain,
}

/// What the rounds of one removal have seen and done so far.
#[derive(Default)]
struct Removal {
    /// The servers of the request, keyed by id, including those that are gone by now.
    seen: BTreeMap<String, Server>,
    asked_at: Option<Instant>,
    /// Whether a server of another cluster has the request id, and owns what was created for it.
    is_foreign: bool,
}

fn not_deleted(machine: &Name, request_id: RequestId, id: &str, why: String) -> CloudCause {
    let server = tags::server_name(machine, request_id);
    CloudCause::NotDeleted { machine: machine.clone(), server, id: id.to_owned(), why }
}

impl CloudDriver {
    fn destroyed(&self) -> MutexGuard<'_, BTreeMap<String, DestroyState>> {
        lock(&self.destroyed)
    }

    /// Sends one request to delete the machine `id`, and returns whether the deletion is now certain.
    ///
    /// A machine that the provider does not know may still appear, so it only counts as deleted if it stays unknown.
    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let first = *self
            .destroyed()
            .entry(id.to_owned())
            .or_insert(DestroyState::Requested(Instant::now()));
        let was_known = self.provider.delete(id).await?;
        let stayed_unknown = match first {
            DestroyState::Requested(since) => since.elapsed() >= self.policy.settle,
            DestroyState::Certain => true,
        };
        let is_certain = was_known || stayed_unknown;
        if is_certain {
            self.destroyed().insert(id.to_owned(), DestroyState::Certain);
        }
        Ok(is_certain)
    }

    /// Deletes the server `id` of a request for `machine`. Repeats the request until the deletion is
    /// certain, and while the server is locked.
    pub(super) async fn delete_until_certain(
        &self,
        machine: &Name,
        request_id: RequestId,
        id: &str,
    ) -> Result<(), CloudCause> {
        let start = Instant::now();
        loop {
            match self.delete(id).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(cause) if cause.is_temporary() && start.elapsed() < self.policy.removal => {}
                Err(cause) => return Err(not_deleted(machine, request_id, id, cause.to_string())),
            }
            sleep(self.policy.poll).await;
        }
    }

    /// Returns the servers in `found` that this driver has not started to delete.
    ///
    /// An unconfirmed deletion is completed first, because that machine could otherwise disappear while in use.
    pub(super) async fn without_destroyed(
        &self,
        found: Vec<Server>,
    ) -> Result<Vec<Server>, CloudCause> {
        let mut remaining = Vec::new();
        for server in found {
            let state = self.destroyed().get(&server.id).copied();
            match state {
                None => remaining.push(server),
                Some(DestroyState::Certain) => {}
                Some(DestroyState::Requested(_)) => {
                    let tags = &server.tags;
                    self.delete_until_certain(&tags.name, tags.request_id, &server.id).await?;
                }
            }
        }
        Ok(remaining)
    }

    pub(super) fn is_destroyed(&self, server: &Server) -> bool {
        self.destroyed().get(&server.id) == Some(&DestroyState::Certain)
    }

    /// Deletes all servers with the request id and the cluster of `machine`, waits until they are
    /// gone, and removes what was created for them.
    pub(super) async fn remove(&self, machine: &Machine) -> Result<(), CloudCause> {
        let _one_at_a_time = self.lock_of(machine.request_id).lock().await;
        let fail = |why| not_deleted(&machine.name, machine.request_id, &machine.id, why);
        let start = Instant::now();
        let mut removal = Removal::default();
        loop {
            let round = self.remove_once(machine, &mut removal).await;
            let has_time = start.elapsed() < self.policy.removal;
            match round {
                Ok(true) => break,
                Ok(false) if has_time => {}
                Ok(false) => {
                    let seconds = self.policy.removal.as_secs();
                    return Err(fail(format!("the provider still lists it after {seconds} s")));
                }
                Err(cause) if cause.is_temporary() && has_time => {}
                Err(cause) => return Err(fail(cause.to_string())),
            }
            sleep(self.policy.poll).await;
        }

        self.requested().remove(&machine.request_id);
        if removal.is_foreign {
            return Ok(());
        }
        // The tags go last, because a server without them could not be found again.
        for server in removal.seen.values() {
            if let Err(cause) = self.provider.forget(server).await {
                tracing::warn!(id = server.id, %cause, "could not delete the tags of a destroyed machine");
            }
        }
        self.provider.clean_up(machine.request_id).await
    }

    /// Requests the deletion of the servers of `machine` if that is due. Returns whether all are gone.
    async fn remove_once(
        &self,
        machine: &Machine,
        removal: &mut Removal,
    ) -> Result<bool, CloudCause> {
        let mut left = self.servers_of_request(machine.request_id).await?;
        if !left.iter().any(|server| server.id == machine.id) {
            // The provider's list may be outdated, so also look the server up by its id.
            left.extend(self.provider.server(&machine.id).await?);
        }
        left.retain(|server| {
            server.tags.request_id == machine.request_id && server.state != ServerState::Gone
        });
        removal.is_foreign = left.iter().any(|server| server.tags.cluster != machine.cluster);
        left.retain(|server| server.tags.cluster == machine.cluster);

        let is_due = removal.asked_at.is_none_or(|asked| asked.elapsed() >= self.policy.settle);
        for server in &left {
            removal.seen.insert(server.id.clone(), server.clone());
            if is_due || !self.is_destroyed(server) {
                removal.asked_at = Some(Instant::now());
                self.delete(&server.id).await?;
            }
        }
        Ok(left.is_empty())
    }

    /// Removes what was created for a request whose server the provider does not list.
    ///
    /// Fails once if this driver has ordered that server and has never learned the outcome. The
    /// caller then keeps the request, so that a later attempt can still find the server.
    pub(super) async fn remove_remains(&self, request_id: RequestId) -> Result<(), CloudCause> {
        let _one_at_a_time = self.lock_of(request_id).lock().await;
        let open = self.requested().remove(&request_id);
        if let Some(order) = open {
            let why = "it was requested, but is not listed yet".to_owned();
            return Err(CloudCause::Unconfirmed { server: order.server, why });
        }
        self.provider.clean_up(request_id).await
    }
}
