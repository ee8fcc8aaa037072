//! Tells a slow member from a dead member by the state of its links (`docs/internals/mesh.md`).
//!
//! Neighbours ping each other directly. They advertise a link as suspect if its pings go unanswered
//! for about half a second, and close it only after four seconds of silence. An overloaded member
//! responds late, so its links may be suspect, but they stay open.

use std::net::Ipv6Addr;

use crate::core::Mesh;
use crate::metric::SUSPECT_COST_US;

/// What the link state says about another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkHealth {
    /// The member has no route, or at least half of its links are closed.
    Closed,
    /// Most of the member's links are open, but its route or at least half of its links are
    /// suspect. It is slow, or has died in the last few seconds.
    Suspect,
    /// Most of the member's links work, and packets to the member take one hop.
    Direct,
    /// Most of the member's links work, and packets to the member take several hops.
    Routed,
}

impl Mesh {
    /// Returns the health of the links of the member at `address`. A link counts only if its other
    /// end is this member, or a member that `is_trusted` accepts.
    pub fn link_health(
        &self,
        address: Ipv6Addr,
        is_trusted: impl Fn(Ipv6Addr) -> bool,
    ) -> LinkHealth {
        let states = self.link_state.db();
        let Some(state) = states.get(address) else { return LinkHealth::Closed };
        let Some(route) = self.routes.get(&address) else { return LinkHealth::Closed };

        // A dead member's last advertisement names all of its links, so only their other ends
        // count.
        let mut link_count = 0;
        let mut open_count = 0;
        let mut working_count = 0;
        for &neighbour in state.neighbours.keys() {
            if neighbour != self.own && !is_trusted(neighbour) {
                continue;
            }

            link_count += 1;
            let metric = states.get(neighbour).and_then(|state| state.neighbours.get(&address));
            let Some(metric) = metric else { continue };
            open_count += 1;
            if !metric.is_suspect() {
                working_count += 1;
            }
        }

        if open_count * 2 <= link_count {
            LinkHealth::Closed
        } else if working_count * 2 <= link_count || route.cost_us >= u64::from(SUSPECT_COST_US) {
            LinkHealth::Suspect
        } else if route.hops == 1 {
            LinkHealth::Direct
        } else {
            LinkHealth::Routed
        }
    }
}
