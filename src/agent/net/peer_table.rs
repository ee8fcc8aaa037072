//! The list of members that may open streams to this agent.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::{PoisonError, RwLock};

use raptor_mesh::TrustPolicy;
use raptor_model::{NodeId, Role};

/// The members and their roles. The event loop writes it, handshakes read it.
#[derive(Debug, Default)]
pub struct PeerTable {
    members: RwLock<PeerEntries>,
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

    pub fn addresses(&self) -> Vec<Ipv6Addr> {
        let members = self.members.read().unwrap_or_else(PoisonError::into_inner);
        members.addresses.keys().copied().collect()
    }

    /// The role of `node`; `None` if it is not a member.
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
