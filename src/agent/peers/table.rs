//! The members that may open streams to this member, and how far each of them is trusted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use raptor_mesh::TrustPolicy;
use raptor_model::{Name, NodeId, Purpose, Role};
use raptor_planner::workers::Worker;
use raptor_sys::sync::lock;

/// The members and their roles. The event loop writes the table, and stream handshakes read it.
#[derive(Debug, Default)]
pub struct PeerTable {
    members: RwLock<PeerEntries>,
    recorded: Mutex<MemberTrust>,
}

/// How far the document lets this member trust data from each of the others.
#[derive(Debug, Default)]
pub(crate) struct MemberTrust {
    pub(crate) workers: BTreeMap<NodeId, Arc<Worker>>,
    /// The present and former full members, except those that were stolen.
    pub(crate) trusted_authors: BTreeSet<NodeId>,
    /// The names of the present and former members, for error messages.
    pub(crate) names: BTreeMap<NodeId, Name>,
}

#[derive(Debug, Default)]
struct PeerEntries {
    roles: BTreeMap<NodeId, Role>,
    addresses: BTreeMap<Ipv6Addr, NodeId>,
}

impl PeerTable {
    pub fn replace(&self, roles: BTreeMap<NodeId, Role>) {
        let addresses = roles.keys().map(|node| (node.address(), *node)).collect();
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        *members = PeerEntries { roles, addresses };
    }

    /// Adds peers, or changes their roles. Only [`Self::replace`] removes a peer.
    pub(crate) fn extend(&self, roles: impl Iterator<Item = (NodeId, Role)>) {
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        for (node, role) in roles {
            if members.roles.insert(node, role).is_none() {
                members.addresses.insert(node.address(), node);
            }
        }
    }

    pub(crate) fn set_trust(&self, recorded: MemberTrust) {
        *lock(&self.recorded) = recorded;
    }

    /// Returns the record of the worker `node`, or `None` for a full member or a peer that the
    /// document lacks.
    pub(crate) fn worker_record(&self, node: NodeId) -> Option<Arc<Worker>> {
        lock(&self.recorded).workers.get(&node).cloned()
    }

    /// Returns whether `node` is or was a full member, and has not been reported stolen.
    pub(crate) fn is_trusted_author(&self, node: NodeId) -> bool {
        lock(&self.recorded).trusted_authors.contains(&node)
    }

    /// Returns the name of the member `node`, or its short id if the document lacks it.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        match lock(&self.recorded).names.get(&node) {
            Some(name) => name.to_string(),
            None => format!("machine {}", node.short()),
        }
    }

    pub fn addresses(&self) -> Vec<Ipv6Addr> {
        let members = self.members.read().unwrap_or_else(PoisonError::into_inner);
        members.addresses.keys().copied().collect()
    }

    /// Returns whether the neighbour at `address` is believed about links and clocks.
    pub fn may_vouch_from(&self, address: Ipv6Addr) -> bool {
        let role = self.node_at(address).and_then(|node| self.role(node));
        role.is_none_or(|role| role.may(Purpose::VouchForMembers))
    }

    pub fn role(&self, node: NodeId) -> Option<Role> {
        let members = self.members.read().unwrap_or_else(PoisonError::into_inner);
        members.roles.get(&node).copied()
    }
}

impl TrustPolicy for PeerTable {
    fn is_trusted(&self, node: NodeId) -> bool {
        self.role(node).is_some()
    }

    fn node_at(&self, address: Ipv6Addr) -> Option<NodeId> {
        let members = self.members.read().unwrap_or_else(PoisonError::into_inner);
        members.addresses.get(&address).copied()
    }
}
