//! Tracks the addresses of the workers in a member's LAN.
//!
//! A published port admits the whole LAN, so a worker could use its address there to bypass the filter
//! on the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use raptor_model::NodeId;
use raptor_model::address_set::AddressSet;
use raptor_model::exposure::is_public;
use serde::{Deserialize, Serialize};

use crate::workers::Grants;

/// The prefix length of the IPv6 network of one LAN (RFC 4291, section 2.5.1).
const LAN_PREFIX: u8 = 64;

/// What a member knows about the addresses of a worker with which it has a direct link.
#[derive(Debug)]
pub struct LinkedWorker {
    /// The id of the worker.
    pub node: NodeId,
    /// The source of the worker's authenticated packets.
    pub source: IpAddr,
    /// The addresses that the worker reports.
    pub reported: Vec<IpAddr>,
}

/// Returns whether `address` can belong to a network of the host that has the addresses `own`.
fn may_be_in_lan(address: IpAddr, own: &BTreeSet<IpAddr>) -> bool {
    let shares_prefix =
        |own: &IpAddr| own.is_ipv6() && AddressSet::network(*own, LAN_PREFIX).contains(address);
    !address.is_loopback() && (!is_public(address) || own.iter().any(shares_prefix))
}

/// The addresses of the workers that share a network with this member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NearbyWorkers(BTreeMap<NodeId, BTreeSet<IpAddr>>);

impl NearbyWorkers {
    /// Records the addresses of the `linked` workers. The other `workers` keep their last addresses,
    /// so that stopping its agent gains a worker nothing. `own` are the addresses of this member,
    /// and `exempt` those of all full members.
    pub fn update(
        &mut self,
        workers: &BTreeSet<NodeId>,
        linked: &[LinkedWorker],
        own: &BTreeSet<IpAddr>,
        exempt: &BTreeSet<IpAddr>,
    ) {
        for worker in linked {
            let source = worker.source.to_canonical();
            let mut addresses = BTreeSet::new();
            // The private addresses of a worker at another site may belong to other hosts here.
            if may_be_in_lan(source, own) {
                addresses.extend(worker.reported.iter().map(IpAddr::to_canonical));
                addresses.retain(|address| may_be_in_lan(*address, own));
                addresses.insert(source);
            }
            self.0.insert(worker.node, addresses);
        }

        self.0.retain(|node, addresses| {
            addresses.retain(|address| !exempt.contains(address));
            workers.contains(node) && !addresses.is_empty()
        });
    }

    /// Returns whether no worker is known to be nearby.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the addresses of the workers that were not granted `service`, which is given as
    /// `APP/SERVICE`.
    pub fn excluded_from(&self, service: &str, grants: &Grants) -> AddressSet {
        let mut excluded: BTreeSet<IpAddr> = BTreeSet::new();
        let mut granted: BTreeSet<IpAddr> = BTreeSet::new();
        for (node, addresses) in &self.0 {
            if grants.get(node).is_some_and(|grant| grant.may_reach(service)) {
                granted.extend(addresses);
            } else {
                excluded.extend(addresses);
            }
        }

        // Workers that share an address cannot be told apart.
        excluded.difference(&granted).map(|address| AddressSet::range(*address, *address)).collect()
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::workers::Grant;

    const WORKER: &str = "192.168.1.7";
    /// The public address of the router, which the worker reports too.
    const ROUTER: &str = "203.0.113.1";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn update(nearby: &mut NearbyWorkers, source: Option<&str>, exempt: &[&str]) {
        let node = key(1).node_id();
        let reported = vec![ip(WORKER), ip(ROUTER)];
        let linked = source.map(|source| LinkedWorker { node, source: ip(source), reported });
        let own = ["192.168.1.2", "2001:db8:1::2"].map(ip).into();
        let exempt = exempt.iter().copied().map(ip).collect();
        nearby.update(&[node].into(), linked.as_slice(), &own, &exempt);
    }

    fn excluded_from(nearby: &NearbyWorkers, service: &str) -> AddressSet {
        let grant = Grant { services: ["shop/web".to_owned()].into(), ..Grant::default() };
        nearby.excluded_from(service, &[(key(1).node_id(), grant)].into())
    }

    #[test]
    fn only_the_lan_address_of_a_worker_without_a_grant_is_excluded() {
        let mut nearby = NearbyWorkers::default();
        update(&mut nearby, Some("::ffff:192.168.1.7"), &[]);

        assert_eq!(excluded_from(&nearby, "shop/db"), AddressSet::range(ip(WORKER), ip(WORKER)));
        assert!(excluded_from(&nearby, "shop/web").is_empty());
    }

    #[test]
    fn private_address_of_a_worker_at_another_site_is_not_excluded() {
        for (source, is_excluded) in [
            ("fe80::7", true),
            ("2001:db8:1::7", true),
            ("2001:db8:2::7", false),
            ("203.0.113.7", false),
            ("127.0.0.1", false),
        ] {
            let mut nearby = NearbyWorkers::default();
            update(&mut nearby, Some(source), &[]);
            let excluded = excluded_from(&nearby, "shop/db");
            assert_eq!(excluded.contains(ip(WORKER)), is_excluded, "{source}");
        }
    }

    #[test]
    fn address_stays_excluded_until_its_worker_leaves_or_a_full_member_has_it() {
        let mut nearby = NearbyWorkers::default();
        update(&mut nearby, Some(WORKER), &[]);
        update(&mut nearby, None, &[]);
        assert!(excluded_from(&nearby, "shop/db").contains(ip(WORKER)));

        let mut after_removal = nearby.clone();
        after_removal.update(&BTreeSet::new(), &[], &BTreeSet::new(), &BTreeSet::new());
        assert!(after_removal.is_empty());

        update(&mut nearby, None, &[WORKER]);
        assert!(nearby.is_empty());
    }
}
