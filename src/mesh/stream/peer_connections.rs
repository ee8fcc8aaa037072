//! The open connections by peer.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures_util::future::{BoxFuture, Shared};
use quinn::{Connection, VarInt};
use raptor_model::NodeId;

use crate::stream::error::StreamError;
use crate::stream::trust::TrustPolicy;

/// Most connections that one machine can open to this one. It needs one; after a restart or an outage the old
/// ones stay until their streams end or time out.
const ACCEPTED_MAX: usize = 16;

/// A connection attempt or its result, shared by all callers that connect to the same machine.
pub(super) type ConnectionAttempt = Shared<BoxFuture<'static, Result<Connection, StreamError>>>;

/// The error code with which a connection is closed.
#[derive(Debug, Clone, Copy)]
pub(super) enum CloseCode {
    /// The agent stops.
    Shutdown = 0,
    /// The peer is not a member.
    Untrusted = 1,
    /// The connection is not needed.
    Dropped = 2,
}

pub(super) fn close(connection: &Connection, closing: CloseCode) {
    let reason: &[u8] = match closing {
        CloseCode::Shutdown => b"shutdown",
        CloseCode::Untrusted => b"no member",
        CloseCode::Dropped => b"dropped",
    };
    connection.close(VarInt::from_u32(closing as u32), reason);
}

/// The open connections.
#[derive(Debug, Default)]
pub(super) struct PeerConnections {
    peers: Mutex<BTreeMap<NodeId, Peer>>,
}

#[derive(Debug, Default)]
struct Peer {
    dial: Option<ConnectionAttempt>,
    /// Connections whose streams go on, while new streams use a newer one.
    replaced: Vec<Connection>,
    accepted: Vec<Connection>,
}

impl Peer {
    /// Removes finished attempts and closed connections.
    fn prune(&mut self) {
        if self.dial.as_ref().is_some_and(|dial| !is_usable(dial)) {
            self.dial = None;
        }
        self.accepted.retain(|connection| connection.close_reason().is_none());
        self.replaced.retain(|connection| connection.close_reason().is_none());
    }

    fn close(&self, closing: CloseCode) {
        let dialled = self.dial.as_ref().and_then(|dial| dial.peek()?.as_ref().ok());
        for connection in dialled.into_iter().chain(&self.replaced).chain(&self.accepted) {
            close(connection, closing);
        }
    }
}

/// In progress, or with an open connection.
fn is_usable(dial: &ConnectionAttempt) -> bool {
    match dial.peek() {
        None => true,
        Some(Ok(connection)) => connection.close_reason().is_none(),
        Some(Err(_)) => false,
    }
}

impl PeerConnections {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Peer>> {
        // A poisoned lock is safe to use: the map is valid after each step under it.
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current attempt or connection to `node`, or else a new one from `begin`.
    pub(super) fn dial(
        &self,
        node: NodeId,
        begin: impl FnOnce() -> ConnectionAttempt,
    ) -> ConnectionAttempt {
        let mut peers = self.lock();
        let peer = peers.entry(node).or_default();
        match &peer.dial {
            Some(dial) if is_usable(dial) => dial.clone(),
            _ => peer.dial.insert(begin()).clone(),
        }
    }

    /// Makes the next [`Self::dial`] open a new connection to `node`. The streams of the old one go on.
    pub(super) fn replace(&self, node: NodeId) {
        let mut peers = self.lock();
        let Some(peer) = peers.get_mut(&node) else { return };
        peer.prune();
        let Some(Ok(connection)) = peer.dial.as_ref().and_then(|dial| dial.peek().cloned()) else {
            return;
        };
        peer.dial = None;
        if peer.replaced.len() >= ACCEPTED_MAX {
            close(&peer.replaced.remove(0), CloseCode::Dropped);
        }
        peer.replaced.push(connection);
    }

    /// Adds a connection that `node` has opened, if it is still a member. If there are too many, the oldest
    /// is closed.
    pub(super) fn admit(
        &self,
        node: NodeId,
        connection: &Connection,
        trust: &dyn TrustPolicy,
    ) -> bool {
        let mut peers = self.lock();
        // Check this under the lock: machines evicted later are handled by `drop_untrusted`.
        if !trust.is_trusted(node) {
            return false;
        }
        let peer = peers.entry(node).or_default();
        peer.prune();
        if peer.accepted.len() >= ACCEPTED_MAX {
            close(&peer.accepted.remove(0), CloseCode::Dropped);
        }
        peer.accepted.push(connection.clone());
        true
    }

    /// Removes what is finished or closed for `node`.
    pub(super) fn prune(&self, node: NodeId) {
        let mut peers = self.lock();
        if let Some(peer) = peers.get_mut(&node) {
            peer.prune();
            if peer.dial.is_none() && peer.accepted.is_empty() && peer.replaced.is_empty() {
                peers.remove(&node);
            }
        }
    }

    /// Closes all connections with `node`.
    pub(super) fn close_peer(&self, node: NodeId) {
        if let Some(peer) = self.lock().remove(&node) {
            peer.close(CloseCode::Dropped);
        }
    }

    /// Closes all connections with machines that are not members.
    pub(super) fn drop_untrusted(&self, trust: &dyn TrustPolicy) {
        self.lock().retain(|node, peer| {
            let is_trusted = trust.is_trusted(*node);
            if !is_trusted {
                peer.close(CloseCode::Untrusted);
            }
            is_trusted
        });
    }

    /// Number of machines with a connection or an attempt.
    #[cfg(test)]
    pub(super) fn peers(&self) -> usize {
        self.lock().len()
    }
}
