//! Chooses the backend for each attempt of one HTTP request.
//!
//! With `balance: hash`, the gateway that the visitor has reached decides alone. Each replica on
//! another member is a separate backend, which rejects requests while its task is not ready. No
//! hash key therefore travels between members, and all gateways skip the same replicas.

use std::sync::Arc;

use raptor_model::{HashKey, NodeId};
use tokio::time::Instant;

use crate::hashing::replica_sort_key;
use crate::route::{NoBackendReady, Upstream};
use crate::target::{BackendGuard, Target, TargetState, TrafficKind};

/// The `balance: hash` configuration of a route, with its replicas resolved to backends.
#[derive(Debug)]
pub(crate) struct ActiveHashing {
    pub(crate) key: HashKey,
    pub(crate) replicas: Vec<ActiveReplica>,
}

#[derive(Debug)]
pub(crate) struct ActiveReplica {
    /// The hash of the replica's name.
    pub(crate) name: u64,
    pub(crate) node: NodeId,
    pub(crate) target: Arc<Target>,
}

/// The backend selection for one HTTP request, which remembers the attempts that have failed.
pub(crate) struct Picker<'a> {
    pub(crate) upstream: &'a Upstream,
    hash: Option<u64>,
    deadline: Instant,
    /// A backend that the first attempt uses if no other backend is ready.
    reserved: Option<BackendGuard>,
    /// The backend that most recently closed a connection without responding. It is chosen last.
    avoid: Option<Arc<Target>>,
    /// The replicas that have failed this request. Without this list, replicas that fail slowly
    /// would take turns for ever.
    failed: Vec<Arc<Target>>,
}

impl<'a> Picker<'a> {
    pub(crate) fn new(
        upstream: &'a Upstream,
        hash: Option<u64>,
        deadline: Instant,
        reserved: Option<BackendGuard>,
    ) -> Self {
        Self { upstream, hash, deadline, reserved, avoid: None, failed: Vec::new() }
    }

    pub(crate) fn is_hashed(&self) -> bool {
        self.hash.is_some()
    }

    /// Returns the backend for the next attempt, waiting until the deadline if none is ready. If no
    /// hashed replica is left, any task is better than none.
    pub(crate) async fn next(&mut self) -> Result<BackendGuard, NoBackendReady> {
        let reserved = self.reserved.take();
        if let Some(backend_guard) = self.claim_replica() {
            return Ok(backend_guard);
        }
        let any = self
            .upstream
            .wait_and_claim(TrafficKind::Request, self.avoid.as_ref(), self.deadline)
            .await;
        any.or_else(|error| reserved.ok_or(error))
    }

    /// Returns the best-ranked usable replica. Returns `None` if the request is not hashed, or if
    /// no replica is usable.
    fn claim_replica(&self) -> Option<BackendGuard> {
        let hash = self.hash?;
        let hashing = self.upstream.hashing()?;
        let now = Instant::now();
        let usable = hashing.replicas.iter().filter(|ActiveReplica { target, .. }| {
            matches!(target.state(now), TargetState::Healthy | TargetState::Recovering)
                && !self.failed.iter().any(|failed| Arc::ptr_eq(failed, target))
        });

        let has_others = usable.clone().nth(1).is_some();
        let target = &usable
            .min_by_key(|replica| replica_sort_key(hash, replica.name, replica.node))?
            .target;
        if target.state(now) == TargetState::Recovering {
            target.begin_trial();
        }
        BackendGuard::new(target, TrafficKind::Request, has_others)
    }

    /// Records that `target` did not take the request. `timed_out` means that it timed out, so the
    /// other replicas on its member are not worth waiting for.
    pub(crate) fn record_failure(&mut self, target: &Arc<Target>, timed_out: bool) {
        target.mark_failed();
        if self.hash.is_none() {
            return;
        }

        let Some(hashing) = self.upstream.hashing() else { return };
        let Some(failed_replica) =
            hashing.replicas.iter().find(|replica| Arc::ptr_eq(&replica.target, target))
        else {
            return;
        };
        if timed_out && target.is_remote_gateway() {
            let on_same_member =
                hashing.replicas.iter().filter(|replica| replica.node == failed_replica.node);
            self.failed.extend(on_same_member.map(|replica| Arc::clone(&replica.target)));
        } else {
            self.failed.push(Arc::clone(target));
        }
    }

    /// Records that `target` closed a connection without responding. If that was a pooled
    /// connection, a hashed request stays with its replica, because servers close idle connections
    /// at any time.
    pub(crate) fn record_early_close(&mut self, target: &Arc<Target>, is_new: bool) {
        self.avoid = Some(Arc::clone(target));
        match self.hash {
            Some(_) if is_new => self.failed.push(Arc::clone(target)),
            Some(_) => target.http.close_idle(),
            None => {}
        }
    }
}
