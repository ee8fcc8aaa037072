//! Tells a slow member from a dead member by the state of its links (decision 68).
//!
//! Neighbours ping each other directly, and advertise a broken link within about a second. A probe of gossip needs a
//! handshake and several hops, so overload delays it much more.

use std::net::Ipv6Addr;

use raptor_model::NodeId;

use crate::core::Mesh;
use crate::metric::SUSPECT_COST_US;

/// What the link state says about another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkHealth {
    /// The member has no working route, or at most half of its links work.
    Doubtful,
    /// Most of its links work, and packets to it take one hop.
    Direct,
    /// Most of its links work, and packets to it take several hops.
    Routed,
}

impl Mesh {
    /// Judges `node` by its links to this member and to the members that `is_trusted` accepts.
    pub fn link_health(&self, node: NodeId, is_trusted: impl Fn(Ipv6Addr) -> bool) -> LinkHealth {
        let address = node.address();
        let states = self.link_state.db();
        let Some(state) = states.get(address) else { return LinkHealth::Doubtful };
        let Some(route) = self.routes.get(&address) else { return LinkHealth::Doubtful };
        if route.cost_us >= u64::from(SUSPECT_COST_US) {
            return LinkHealth::Doubtful;
        }

        // A dead member's last advertisement names all of its links, so only their other ends count.
        let mut link_count = 0;
        let mut working_count = 0;
        for &neighbour in state.neighbours.keys() {
            if neighbour != self.own && !is_trusted(neighbour) {
                continue;
            }

            link_count += 1;
            let metric = states.get(neighbour).and_then(|state| state.neighbours.get(&address));
            if metric.is_some_and(|metric| !metric.is_suspect()) {
                working_count += 1;
            }
        }

        if working_count * 2 <= link_count {
            LinkHealth::Doubtful
        } else if route.hops == 1 {
            LinkHealth::Direct
        } else {
            LinkHealth::Routed
        }
    }
}
