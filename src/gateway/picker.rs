//! Chooses the backend for each try of one HTTP request.
//!
//! With `balance: hash`, the gateway that the visitor has reached decides alone. Each replica of another
//! member is a backend of its own, which refuses while its task is not ready. So no key travels between
//! members, and all gateways pass over the same replicas.

use std::sync::Arc;

use raptor_model::{HashKey, NodeId};
use tokio::time::Instant;

use crate::hashing::rank;
use crate::route::{NoneReady, Upstream};
use crate::target::{Lease, LeaseKind, Target, TargetState};

#[derive(Debug)]
pub(crate) struct ActiveHashing {
    pub(crate) key: HashKey,
    pub(crate) replicas: Vec<ActiveReplica>,
}

#[derive(Debug)]
pub(crate) struct ActiveReplica {
    /// The hash of its name.
    pub(crate) name: u64,
    pub(crate) node: NodeId,
    pub(crate) target: Arc<Target>,
}

pub(crate) struct Picker<'a> {
    pub(crate) upstream: &'a Upstream,
    hash: Option<u64>,
    deadline: Instant,
    /// The last resort of the first try.
    reserved: Option<Lease>,
    avoid: Option<Arc<Target>>,
    /// Replicas that have failed this request. Otherwise slow failures would take turns for ever.
    failed: Vec<Arc<Target>>,
}

impl<'a> Picker<'a> {
    pub(crate) fn new(
        upstream: &'a Upstream,
        hash: Option<u64>,
        deadline: Instant,
        reserved: Option<Lease>,
    ) -> Self {
        Self { upstream, hash, deadline, reserved, avoid: None, failed: Vec::new() }
    }

    pub(crate) fn is_hashed(&self) -> bool {
        self.hash.is_some()
    }

    /// If no replica is left, any task is better than none.
    pub(crate) async fn next(&mut self) -> Result<Lease, NoneReady> {
        let reserved = self.reserved.take();
        if let Some(lease) = self.claim_replica() {
            return Ok(lease);
        }
        let any = self.upstream.wait(LeaseKind::Request, self.avoid.as_ref(), self.deadline).await;
        any.or_else(|error| reserved.ok_or(error))
    }

    fn claim_replica(&self) -> Option<Lease> {
        let (hash, hashing) = (self.hash?, self.upstream.hashing()?);
        let now = Instant::now();
        let usable = hashing.replicas.iter().filter(|ActiveReplica { target, .. }| {
            matches!(target.state(now), TargetState::Healthy | TargetState::Recovering)
                && !self.failed.iter().any(|failed| Arc::ptr_eq(failed, target))
        });
        let has_others = usable.clone().nth(1).is_some();
        let target = &usable.min_by_key(|replica| rank(hash, replica.name, replica.node))?.target;
        if target.state(now) == TargetState::Recovering {
            target.begin_trial();
        }
        Lease::new(target, LeaseKind::Request, has_others)
    }

    /// The backend takes no requests. `is_silent`: it did not even refuse, so that the other replicas of its
    /// member are not worth the wait.
    pub(crate) fn failed(&mut self, target: &Arc<Target>, is_silent: bool) {
        target.mark_failed();
        let Some(hashing) = self.hash.and_then(|_| self.upstream.hashing()) else { return };
        let Some(own) = hashing.replicas.iter().find(|own| Arc::ptr_eq(&own.target, target)) else {
            return;
        };
        if is_silent && target.is_member() {
            let beside = hashing.replicas.iter().filter(|replica| replica.node == own.node);
            self.failed.extend(beside.map(|replica| Arc::clone(&replica.target)));
        } else {
            self.failed.push(Arc::clone(target));
        }
    }

    /// The backend has closed a connection without an answer. If that was an old one, its key stays: servers
    /// close those at any time.
    pub(crate) fn broke_off(&mut self, target: &Arc<Target>, is_new: bool) {
        self.avoid = Some(Arc::clone(target));
        match self.hash {
            Some(_) if is_new => self.failed.push(Arc::clone(target)),
            Some(_) => target.http.close_idle(),
            None => {}
        }
    }
}
