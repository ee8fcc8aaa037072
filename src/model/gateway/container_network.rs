//! The addresses of the gateway in a network of containers.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

/// Networks with longer prefixes have too few addresses to share.
const PREFIX_LENGTH_MAX: u32 = 27;

/// A network of containers on this machine. The upper half of its addresses belongs to the gateway.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContainerNetwork {
    /// The machine's bridge, such as `br-0123456789ab`.
    pub bridge: String,
    /// The first address of the network.
    pub subnet: Ipv4Addr,
    /// How many bits of an address all have in common.
    pub prefix_length: u32,
}

impl ContainerNetwork {
    /// The network with this subnet, such as `172.18.0.0/16`. None if it cannot be shared.
    pub fn new(bridge: &str, subnet: &str) -> Option<Self> {
        let (subnet, prefix_length) = subnet.split_once('/')?;
        let network = Self {
            bridge: bridge.to_owned(),
            subnet: subnet.parse().ok()?,
            prefix_length: prefix_length.parse().ok()?,
        };
        network.is_valid().then_some(network)
    }

    /// Whether the bridge can have this name, and the subnet this size.
    pub fn is_valid(&self) -> bool {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=15).contains(&self.bridge.len())
            && self.bridge.bytes().all(is_letter)
            && (8..=PREFIX_LENGTH_MAX).contains(&self.prefix_length)
            && u32::from(self.subnet).trailing_zeros() >= 32 - self.prefix_length
    }

    /// The lower half, for containers: `172.18.0.0/17`.
    pub fn containers(&self) -> String {
        format!("{}/{}", self.subnet, self.prefix_length + 1)
    }

    /// The upper half, for the gateway: `172.18.128.0/17`.
    pub fn gateway(&self) -> String {
        format!("{}/{}", Ipv4Addr::from(self.middle()), self.prefix_length + 1)
    }

    /// The address with this number from 1, if the upper half has so many.
    pub fn address(&self, number: u32) -> Option<Ipv4Addr> {
        // The last is for broadcasts.
        let is_there = (1..self.half() - 1).contains(&number);
        is_there.then(|| Ipv4Addr::from(self.middle() + number))
    }

    fn half(&self) -> u32 {
        1 << (31 - self.prefix_length)
    }

    fn middle(&self) -> u32 {
        u32::from(self.subnet) | self.half()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_half_of_a_network_belongs_to_the_gateway() {
        let network = ContainerNetwork::new("br-0", "172.18.0.0/16").unwrap();
        assert_eq!(network.containers(), "172.18.0.0/17");
        assert_eq!(network.gateway(), "172.18.128.0/17");
        assert_eq!(network.address(1).unwrap().to_string(), "172.18.128.1");
        assert_eq!(network.address(32_766).unwrap().to_string(), "172.18.255.254");
        assert_eq!((network.address(0), network.address(32_767)), (None, None));
    }

    #[test]
    fn network_that_cannot_be_shared_is_refused() {
        for (bridge, subnet) in [
            ("br-0", "10.0.0.0/28"),
            ("br-0", "10.0.0.1/16"),
            ("br-0", "0.0.0.0/0"),
            ("br-0", "fd00::/64"),
            ("../x", "10.0.0.0/16"),
            ("", "10.0.0.0/16"),
        ] {
            assert_eq!(ContainerNetwork::new(bridge, subnet), None, "{bridge} {subnet}");
        }
    }
}
