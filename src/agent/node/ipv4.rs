//! Keeps the members' IPv4 addresses in the document valid, and decides which addresses reach a
//! member.

use std::net::IpAddr;

use raptor_model::{NodeId, Problem, Purpose};
use raptor_planner::problems::cluster::ClusterCondition;
use serde_json::{Value, json};

use crate::node::Core;

/// The key in a member's facts that lists the address families that its interface cannot use.
const MISSING_FAMILIES_KEY: &str = "without";

impl Core {
    /// Assigns IPv4 addresses to the members that have none, lost theirs after a network partition,
    /// or have an address outside the range. Only the reachable full member with the lowest id
    /// writes the change.
    pub(crate) fn correct_ipv4_addresses(&mut self) {
        let document = self.document_members();
        let me = self.me();
        if document.ipv4.corrections.is_empty() || self.writes.disk_problem().is_some() {
            return;
        }

        let may_write = |node: &NodeId| {
            document.members.get(node).is_some_and(|member| member.role.may(Purpose::WriteDocument))
        };
        if self.other_alive_members().into_iter().chain([me]).filter(may_write).min() == Some(me) {
            let changes = document.ipv4.corrections.clone();
            self.write_correction("give IPv4 addresses to members", &changes);
        }
    }

    pub(crate) fn ipv4_problem(&self) -> Option<Problem> {
        let document = self.document_members();
        let left_out = document.ipv4.left_out.iter().filter_map(|node| document.members.get(node));
        let names: Vec<_> = left_out.map(|admission| admission.name.clone()).collect();
        if names.is_empty() {
            return None;
        }

        Some(
            ClusterCondition::Ipv4RangeExhausted { range: document.ipv4.range, members: &names }
                .into_problem(),
        )
    }

    pub(crate) fn missing_ip_family_facts(&self) -> Option<(String, Value)> {
        let interface = &self.parts.interface;
        let mut missing = Vec::new();
        if interface.ipv4_overlap_fault().is_some() {
            missing.push("ipv4");
        }
        if interface.is_up() && !interface.addresses().iter().any(IpAddr::is_ipv6) {
            missing.push("ipv6");
        }

        if missing.is_empty() {
            None
        } else {
            Some((MISSING_FAMILIES_KEY.to_owned(), json!(missing)))
        }
    }

    /// Returns the mesh addresses of `node`, IPv6 first. A family that its interface or this
    /// machine's interface lacks is omitted, because connections to such an address would time out
    /// or reach an unrelated host.
    pub(crate) fn mesh_addresses(&self, node: NodeId) -> Vec<IpAddr> {
        let facts = self.parts.gossip.facts(node);
        let missing_there =
            facts.and_then(|facts| facts.rest.get(MISSING_FAMILIES_KEY)?.as_array());
        let interface = &self.parts.interface;
        let own_addresses = interface.addresses();

        let works = |address: &IpAddr| {
            let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
            let works_here = !interface.is_up()
                || own_addresses.iter().any(|own| own.is_ipv4() == address.is_ipv4());
            works_here && !missing_there.into_iter().flatten().any(|missing| missing == family)
        };
        let ipv4 = self.document_members().ipv4.members.get(&node).copied().map(IpAddr::V4);
        [node.address().into()].into_iter().chain(ipv4).filter(works).collect()
    }
}
