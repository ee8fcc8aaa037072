//! All links of the mesh, from the link state that every member holds.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use raptor_model::NodeId;

use crate::core::Mesh;
use crate::metric::Metric;
use crate::ring_topology::position;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GraphReport {
    /// In the order of ring 0.
    pub members: Vec<NodeId>,
    /// Two indices of `members`, the lower first, and the metric of the link's worse end.
    pub links: Vec<(usize, usize, Metric)>,
}

impl Mesh {
    /// The links between `members` that both ends advertise.
    pub fn graph(&self, mut members: Vec<NodeId>) -> GraphReport {
        members.sort_by_cached_key(|node| (position(0, node.address()), node.address()));
        let indices: BTreeMap<Ipv6Addr, usize> =
            members.iter().enumerate().map(|(index, node)| (node.address(), index)).collect();
        let db = self.link_state.db();
        // Members that die together never withdraw the links between them.
        let is_reached = |origin| origin == self.own || self.routes.get(&origin).is_some();
        let mut links = Vec::new();
        for state in db.iter().filter(|state| is_reached(state.origin)) {
            for (peer, metric) in &state.neighbours {
                let back = db.get(*peer).and_then(|theirs| theirs.neighbours.get(&state.origin));
                if let (Some(&one), Some(&other), Some(back)) =
                    (indices.get(&state.origin), indices.get(peer), back)
                    && one < other
                {
                    links.push((one, other, metric.worse(*back)));
                }
            }
        }
        links.sort_unstable_by_key(|(one, other, _)| (*one, *other));
        GraphReport { members, links }
    }
}
