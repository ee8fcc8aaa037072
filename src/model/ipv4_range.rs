//! IPv4 networks in CIDR notation, such as the range from which members get their mesh addresses.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An IPv4 network in CIDR notation, such as `198.19.0.0/17`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ipv4Range {
    /// The first address of the network.
    pub network: Ipv4Addr,
    /// The length of the network prefix, in bits.
    pub prefix: u8,
}

/// The default is the range of the members' mesh addresses, unless `mesh.ipv4_range` is set. The
/// range is reserved for benchmarks (RFC 2544), so few other networks use it.
impl Default for Ipv4Range {
    fn default() -> Self {
        Self { network: Ipv4Addr::new(198, 19, 0, 0), prefix: 17 }
    }
}

impl Ipv4Range {
    fn host_mask(self) -> u32 {
        u32::MAX.checked_shr(self.prefix.into()).unwrap_or_default()
    }

    /// Returns whether `address` is in this network.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        (address.to_bits() ^ self.network.to_bits()) & !self.host_mask() == 0
    }

    /// Returns whether the two networks have any address in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.network) || other.contains(self.network)
    }

    /// Returns all host addresses, which excludes the first and the last address of the network.
    /// The iteration begins at the offset `start`, modulo the number of hosts, and wraps around.
    pub fn hosts(self, start: u32) -> impl Iterator<Item = Ipv4Addr> {
        let count = self.host_mask().saturating_sub(1);
        let start = start.checked_rem(count).unwrap_or_default();
        let hosts = (start..count).chain(0..start);
        hosts.map(move |host| Ipv4Addr::from_bits(self.network.to_bits() | (host + 1)))
    }
}

impl fmt::Display for Ipv4Range {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.network, self.prefix)
    }
}

/// Why members cannot use a range of addresses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ipv4RangeError {
    /// The string is not an aligned network with a prefix from /8 to /30.
    #[error("{text:?} is not an IPv4 network from /8 to /30, such as {}", Ipv4Range::default())]
    Malformed {
        /// The rejected string.
        text: String,
    },
    /// The network contains addresses that cannot be assigned to members.
    #[error("{range} has loopback, link-local, multicast or reserved addresses")]
    Reserved {
        /// The rejected network.
        range: Ipv4Range,
    },
}

/// Parses CIDR notation, and accepts only networks whose addresses can be assigned to members.
impl FromStr for Ipv4Range {
    type Err = Ipv4RangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let malformed = || Ipv4RangeError::Malformed { text: text.to_owned() };
        let (network, prefix) = text.split_once('/').ok_or_else(malformed)?;
        let range = Self {
            network: network.parse().map_err(|_| malformed())?,
            prefix: prefix.parse().map_err(|_| malformed())?,
        };
        if !(8..=30).contains(&range.prefix) || range.network.to_bits() & range.host_mask() != 0 {
            return Err(malformed());
        }

        let link_local = Self { network: Ipv4Addr::new(169, 254, 0, 0), prefix: 16 };
        if matches!(range.network.octets(), [0 | 127 | 224.., ..]) || range.overlaps(link_local) {
            return Err(Ipv4RangeError::Reserved { range });
        }
        Ok(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_range_must_be_a_network_that_members_can_use() {
        assert_eq!("198.19.0.0/17".parse(), Ok(Ipv4Range::default()));
        let refused = "10.0.0.0 10.0.0.1/24 10.0.0.0/31 10.0.0.0/7 10.0.0.0/200 fc00::/8 127.0.0.0/24 \
                       169.0.0.0/8 224.0.0.0/24 0.0.0.0/8";
        for text in refused.split(' ') {
            assert!(text.parse::<Ipv4Range>().is_err(), "{text}");
        }
    }

    #[test]
    fn default_ipv4_range_overlaps_no_common_network() {
        let common = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 198.18.0.0/16";
        for text in common.split(' ') {
            assert!(!Ipv4Range::default().overlaps(text.parse().unwrap()), "{text}");
        }
        for text in ["198.18.0.0/15", "198.19.127.0/24"] {
            assert!(Ipv4Range::default().overlaps(text.parse().unwrap()), "{text}");
        }
    }
}
