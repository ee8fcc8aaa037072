//! Collects the addresses by which the gateway recognises the workers in this member's LAN.

use std::collections::BTreeSet;
use std::net::IpAddr;

use raptor_model::{NodeId, Role};
use raptor_planner::nearby_workers::LinkedWorker;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::node::Core;

/// The key in a worker's facts that lists its IPv6 link-local addresses.
const LINK_LOCAL: &str = "link_local";

/// The maximum number of link-local addresses that are sent or read.
const LINK_LOCAL_MAX: usize = 8;

impl Core {
    pub(super) fn link_local_facts(&self) -> Option<(String, Value)> {
        let addresses = &self.parts.own_endpoints.link_local;
        if addresses.is_empty() || self.own_role() == Role::Full {
            return None;
        }
        let first: Vec<&IpAddr> = addresses.iter().take(LINK_LOCAL_MAX).collect();
        Some((LINK_LOCAL.to_owned(), json!(first)))
    }

    /// Updates the addresses of the nearby workers, saves them, and publishes them in the view.
    pub(super) fn update_nearby_workers(&mut self) {
        let workers: BTreeSet<NodeId> = self.staged.workers.keys().copied().collect();
        if workers.is_empty() && self.nearby_workers.is_empty() {
            return;
        }

        let mut linked = Vec::new();
        for (node, endpoint) in self.parts.mesh.link_endpoints() {
            // A new link precedes the worker's facts, without which most addresses would be dropped.
            if workers.contains(&node) && self.parts.gossip.facts(node).is_some() {
                let reported = self.reported_addresses(node);
                linked.push(LinkedWorker { node, source: endpoint.ip(), reported });
            }
        }
        let own = self.endpoints().iter().map(|endpoint| endpoint.ip().to_canonical()).collect();
        let members = self.document_members().members.keys().copied();
        let full_members = members.filter(|node| !workers.contains(node));
        let exempt = full_members.flat_map(|node| self.reported_addresses(node)).collect();

        let before = self.nearby_workers.clone();
        self.nearby_workers.update(&workers, &linked, &own, &exempt);
        if self.nearby_workers != before {
            self.write_peer_cache();
            self.parts.view.update(|view| view.nearby_workers = self.nearby_workers.clone());
        }
    }

    fn reported_addresses(&self, node: NodeId) -> Vec<IpAddr> {
        let Some(facts) = self.parts.gossip.facts(node) else { return Vec::new() };
        let mut addresses: Vec<IpAddr> =
            facts.endpoints.iter().map(|endpoint| endpoint.ip().to_canonical()).collect();

        if let Some(Ok(link_local)) = facts.rest.get(LINK_LOCAL).map(Vec::<IpAddr>::deserialize) {
            addresses.extend(link_local.into_iter().take(LINK_LOCAL_MAX));
        }
        addresses
    }
}
