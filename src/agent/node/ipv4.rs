//! The members' IPv4 addresses (decision 28): corrects them in the document, and says which addresses lead to
//! a member.

use std::net::IpAddr;

use raptor_model::{NodeId, Problem, Reason, Role, Subject};
use serde_json::{Value, json};

use crate::cluster::faults::{CHANGE_RANGE, some_names};
use crate::node::Core;

/// Key in the facts: the family of addresses that the member's interface cannot have, if there is one.
const WITHOUT: &str = "without";

impl Core {
    /// Gives an address to members that have none, lost theirs after a split, or have one outside the range.
    /// The living member with the lowest key does it.
    pub(crate) fn correct_ipv4_addresses(&mut self) {
        let (document, me) = (self.document_members(), self.me());
        if document.ipv4.corrections.is_empty() || self.disk_problem.is_some() {
            return;
        }
        let may_write =
            |node: &NodeId| document.members.get(node).is_some_and(|it| it.role == Role::Full);
        if self.living().into_iter().chain([me]).filter(may_write).min() == Some(me) {
            let changes = document.ipv4.corrections.clone();
            self.write_correction("give IPv4 addresses to members", &changes);
        }
    }

    pub(crate) fn ipv4_problem(&self) -> Option<Problem> {
        let document = self.document_members();
        let left_out = document.ipv4.left_out.iter().filter_map(|node| document.members.get(node));
        let names: Vec<_> = left_out.map(|admission| admission.name.clone()).collect();
        (!names.is_empty()).then(|| {
            let subjects = names.iter().map(Subject::member);
            let (range, names) = (document.ipv4.range, some_names(&names));
            let message = format!("the range {range} is used up, so {names} got no IPv4 address");
            let remedy = format!("{CHANGE_RANGE}; in a wider one the members keep their addresses");
            Problem::new(Reason::Ipv4RangeExhausted, subjects, message, remedy).warning()
        })
    }

    pub(crate) fn family_facts(&self) -> Option<(String, Value)> {
        let interface = &self.parts.interface;
        let has_no_ipv6 = interface.is_up() && !interface.addresses().iter().any(IpAddr::is_ipv6);
        let lacks = [(interface.overlap().is_some(), "ipv4"), (has_no_ipv6, "ipv6")];
        let families: Vec<_> = lacks.iter().filter(|it| it.0).map(|it| it.1).collect();
        (!families.is_empty()).then(|| (WITHOUT.to_owned(), json!(families)))
    }

    /// The mesh addresses of `node`, IPv6 first, without a family that its interface or this machine's lacks.
    /// Programs would wait in vain for such an address, or reach a stranger.
    pub(crate) fn mesh_addresses(&self, node: NodeId) -> Vec<IpAddr> {
        let without = self.parts.gossip.facts(node).and_then(|it| it.rest.get(WITHOUT)?.as_array());
        let (interface, own) = (&self.parts.interface, self.parts.interface.addresses());
        let works = |address: &IpAddr| {
            let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
            let is_here =
                !interface.is_up() || own.iter().any(|it| it.is_ipv4() == address.is_ipv4());
            is_here && !without.into_iter().flatten().any(|it| it == family)
        };
        let ipv4 = self.document_members().ipv4.members.get(&node).copied().map(IpAddr::V4);
        [node.address().into()].into_iter().chain(ipv4).filter(works).collect()
    }
}
