//! Reports all links of the mesh, from the link state that every member holds.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use raptor_model::NodeId;

use crate::core::Mesh;
use crate::metric::Metric;
use crate::ring_topology::position;

/// The members of a cluster and the links between them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GraphReport {
    /// The members, in the order of ring 0.
    pub members: Vec<NodeId>,
    /// The links. Each has the indices of its ends in `members`, the lower first, and the worse of
    /// the ends' metrics.
    pub links: Vec<(usize, usize, Metric)>,
}

impl Mesh {
    /// Returns the links between `members` that both ends advertise.
    pub fn graph(&self, mut members: Vec<NodeId>) -> GraphReport {
        members.sort_by_cached_key(|node| (position(0, node.address()), node.address()));
        let indices: BTreeMap<Ipv6Addr, usize> =
            members.iter().enumerate().map(|(index, node)| (node.address(), index)).collect();

        let db = self.link_state.db();
        // Members that die together never withdraw the links between them.
        let is_reachable = |origin| origin == self.own || self.routes.get(&origin).is_some();
        let mut links = Vec::new();
        for state in db.iter().filter(|state| is_reachable(state.origin)) {
            for (peer, metric) in &state.neighbours {
                let reverse = db.get(*peer).and_then(|theirs| theirs.neighbours.get(&state.origin));
                if let (Some(&from), Some(&to), Some(reverse)) =
                    (indices.get(&state.origin), indices.get(peer), reverse)
                    && from < to
                {
                    links.push((from, to, metric.worse(*reverse)));
                }
            }
        }

        links.sort_unstable_by_key(|(from, to, _)| (*from, *to));
        GraphReport { members, links }
    }
}
