//! Limits which ports a worker can reach through an existing network (`mesh.engine: external`).
//!
//! raptor does not assign the addresses of that network, so it has to learn them: from a worker's
//! admission, and from the source of its authenticated packets. The addresses that a worker reports
//! later do not count. It could otherwise have any host of the network locked out.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use raptor_mesh::interfaces::interface_with_address;
use raptor_model::NodeId;
use raptor_netlink::nftables::UDP;

use crate::net::worker_filter::{WorkerFilter, WorkerPorts, Workers};

/// The maximum number of addresses that are remembered for one worker.
const ADDRESSES_MAX: usize = 64;

/// The worker filter on the interface of the existing network.
pub(crate) struct ExternalFilter {
    filter: WorkerFilter,
    addresses: WorkerAddresses,
    /// The port of the agent's socket, which every worker must reach.
    agent_port: u16,
}

impl ExternalFilter {
    /// Creates the filter of the member at the mesh address `own`, whose socket is `bound` to its
    /// address in the existing network.
    pub(super) fn new(own: Ipv6Addr, bound: SocketAddr) -> io::Result<Self> {
        let interface = interface_with_address(bound.ip())?;
        let interface = interface.ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Self {
            filter: WorkerFilter::lasting(own, &interface),
            addresses: WorkerAddresses::default(),
            agent_port: bound.port(),
        })
    }

    /// Lets each worker in `allowed` reach only its ports. `addresses` lists the known addresses of
    /// all members, including this member.
    pub(crate) fn update(
        &mut self,
        allowed: &BTreeMap<NodeId, WorkerPorts>,
        addresses: &[(NodeId, IpAddr)],
    ) {
        let mut workers = self.addresses.assign(allowed, addresses);
        for worker in workers.values_mut() {
            worker.ports.insert((UDP, self.agent_port));
        }
        self.filter.update(workers);
    }

    /// Installs the rules again if they are missing, and returns the error if that fails.
    pub(super) fn repair(&mut self) -> Option<&str> {
        self.filter.repair();
        self.filter.error()
    }
}

/// The addresses that each worker has had, oldest first. A worker must not escape the filter by
/// closing its link.
#[derive(Default)]
struct WorkerAddresses(BTreeMap<NodeId, Vec<IpAddr>>);

impl WorkerAddresses {
    /// Remembers the workers' `addresses`, and returns what each address may reach.
    fn assign(
        &mut self,
        allowed: &BTreeMap<NodeId, WorkerPorts>,
        addresses: &[(NodeId, IpAddr)],
    ) -> Workers {
        self.0.retain(|node, _| allowed.contains_key(node));
        for (node, address) in addresses.iter().filter(|(node, _)| allowed.contains_key(node)) {
            let known = self.0.entry(*node).or_default();
            if !known.contains(&address.to_canonical()) && known.len() < ADDRESSES_MAX {
                known.push(address.to_canonical());
            }
        }

        // Workers that share an address cannot be told apart, so it gets the ports of all of them.
        let mut workers = Workers::new();
        for (node, ports) in allowed {
            for address in self.0.get(node).into_iter().flatten() {
                let shared = workers.entry(*address).or_default();
                shared.ports.extend(&ports.ports);
                shared.orchestrators.extend(&ports.orchestrators);
            }
        }

        // A full member is never limited, even if a worker has had its address.
        for (_, address) in addresses.iter().filter(|(node, _)| !allowed.contains_key(node)) {
            workers.remove(&address.to_canonical());
        }
        workers
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn address_stays_limited_until_its_worker_leaves_or_a_full_member_has_it() {
        let worker = key(1).node_id();
        let full = key(2).node_id();
        let address: IpAddr = "100.64.0.7".parse().unwrap();
        let mapped: IpAddr = "::ffff:100.64.0.7".parse().unwrap();
        let ports = WorkerPorts { ports: [(UDP, 53)].into(), ..WorkerPorts::default() };
        let allowed = BTreeMap::from([(worker, ports.clone())]);
        let limited = Workers::from([(address, ports)]);

        let mut known = WorkerAddresses::default();
        assert_eq!(known.assign(&allowed, &[(worker, mapped)]), limited);
        assert_eq!(known.assign(&allowed, &[]), limited);
        assert_eq!(known.assign(&allowed, &[(full, address)]), Workers::new());
        assert_eq!(known.assign(&BTreeMap::new(), &[]), Workers::new());
        assert_eq!(known.assign(&allowed, &[]), Workers::new());
    }
}
