//! The definition of a table, with its chains and sets.

use std::net::IpAddr;
use std::time::Duration;

use crate::nftables::{Rule, uapi};

/// The priority of a chain that runs before connection tracking.
pub const NF_IP_PRI_RAW: i32 = -300;
/// The priority of a chain that runs after connection tracking and before address translation.
pub const NF_IP_PRI_MANGLE: i32 = -150;
/// The priority of a chain that translates destination addresses.
pub const NF_IP_PRI_NAT_DST: i32 = -100;

/// The length of an interface's name in the kernel, including its padding.
pub(super) const IFNAMSIZ: u32 = 16;

/// The address family of a table, which determines the packets that the table sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// IPv4 only (`ip` in `nft`).
    Ipv4,
    /// IPv6 only (`ip6` in `nft`).
    Ipv6,
    /// Both IPv4 and IPv6.
    Inet,
}

impl Family {
    /// Returns [`Self::Ipv4`] or [`Self::Ipv6`], depending on the version of `address`.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    pub(super) fn number(self) -> u8 {
        match self {
            Self::Ipv4 => uapi::NFPROTO_IPV4,
            Self::Ipv6 => uapi::NFPROTO_IPV6,
            Self::Inet => uapi::NFPROTO_INET,
        }
    }
}

/// Identifies a table. Tables of different families can have the same name.
#[derive(Debug, Clone)]
pub struct TableId {
    /// The address family whose packets the table sees.
    pub family: Family,
    /// The table's name, which is unique within its family.
    pub name: String,
}

impl TableId {
    /// Returns the ID of the table called `name` in `family`.
    pub fn new(family: Family, name: impl Into<String>) -> Self {
        Self { family, name: name.into() }
    }
}

/// The complete definition of an nftables table.
#[derive(Debug, Clone)]
pub struct Table {
    /// The table's family and name.
    pub id: TableId,
    /// The sets that the table's rules refer to by name.
    pub sets: Vec<Set>,
    /// The base chains that contain the table's rules.
    pub chains: Vec<Chain>,
}

/// A base chain. It accepts the packets for which no rule has a verdict.
#[derive(Debug, Clone)]
pub struct Chain {
    /// The chain's name, which is unique within its table.
    pub name: String,
    /// Whether the chain filters packets or translates addresses.
    pub kind: ChainType,
    /// The point in the kernel's packet processing at which the chain runs.
    pub hook: Hook,
    /// Among the chains of a hook, the lowest number runs first.
    pub priority: i32,
    /// The chain's rules, in the order of evaluation.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// Returns a chain of the type [`ChainType::Filter`].
    pub fn filter(name: &str, hook: Hook, priority: i32, rules: Vec<Rule>) -> Self {
        Self { name: name.to_owned(), kind: ChainType::Filter, hook, priority, rules }
    }
}

/// The type of a base chain, which determines the packets that it sees and the expressions that it
/// may use.
#[derive(Debug, Clone, Copy)]
pub enum ChainType {
    /// Filters packets, and sees every packet at its hook.
    Filter,
    /// Translates addresses, and sees only the first packet of each connection.
    Nat,
}

impl ChainType {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Filter => "filter",
            Self::Nat => "nat",
        }
    }
}

/// The point on a packet's way through the kernel at which a chain runs.
#[derive(Debug, Clone, Copy)]
pub enum Hook {
    /// Runs for every incoming packet, before the routing decision.
    Prerouting,
    /// Runs for incoming packets that are addressed to this machine.
    Input,
    /// Runs for packets that this machine forwards to another destination.
    Forward,
    /// Runs for packets that local processes send.
    Output,
    /// Runs for every outgoing packet, after the routing decision.
    Postrouting,
}

impl Hook {
    pub(super) fn number(self) -> u32 {
        match self {
            Self::Prerouting => uapi::NF_INET_PRE_ROUTING,
            Self::Input => uapi::NF_INET_LOCAL_IN,
            Self::Forward => uapi::NF_INET_FORWARD,
            Self::Output => uapi::NF_INET_LOCAL_OUT,
            Self::Postrouting => uapi::NF_INET_POST_ROUTING,
        }
    }
}

/// A named set, in which rules look up fields of a packet.
#[derive(Debug, Clone)]
pub struct Set {
    /// The name by which rules refer to the set.
    pub name: &'static str,
    /// The type of the key. Several types make a concatenation.
    pub key: Vec<KeyType>,
    /// Whether elements may have a timeout.
    pub has_timeouts: bool,
    /// The elements that the set contains when it is created.
    pub elements: Vec<Element>,
}

impl Set {
    /// Returns a set whose elements do not expire.
    pub fn new(name: &'static str, key: &[KeyType], elements: Vec<Element>) -> Self {
        Self { name, key: key.to_vec(), has_timeouts: false, elements }
    }

    /// Returns the number that tells `nft` how to display the elements. The kernel only stores it.
    pub(super) fn key_type(&self) -> u32 {
        const TYPE_BITS: u32 = 6;
        self.key.iter().fold(0, |number, part| number << TYPE_BITS | part.number())
    }

    pub(super) fn key_length(&self) -> u32 {
        if let [only] = self.key[..] {
            return only.length();
        }
        self.key.iter().map(|part| part.length().next_multiple_of(uapi::NFT_REG32_SIZE)).sum()
    }
}

/// The data type of a set's key, or of one part of a concatenated key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    /// An IPv4 address (`ipv4_addr` in `nft`).
    Ipv4Address,
    /// An IPv6 address (`ipv6_addr` in `nft`).
    Ipv6Address,
    /// An IP protocol number (`inet_proto` in `nft`).
    Protocol,
    /// A TCP or UDP port (`inet_service` in `nft`).
    Port,
    /// The name of a network interface (`ifname` in `nft`).
    InterfaceName,
}

impl KeyType {
    /// Returns the value of `enum datatypes` in the source of `nft` (`include/datatype.h`).
    fn number(self) -> u32 {
        match self {
            Self::Ipv4Address => 7,
            Self::Ipv6Address => 8,
            Self::Protocol => 12,
            Self::Port => 13,
            Self::InterfaceName => 41,
        }
    }

    fn length(self) -> u32 {
        match self {
            Self::Ipv4Address => 4,
            Self::Ipv6Address => 16,
            Self::Protocol => 1,
            Self::Port => 2,
            Self::InterfaceName => IFNAMSIZ,
        }
    }
}

/// An element of a [`Set`].
#[derive(Debug, Clone)]
pub struct Element {
    pub(super) key: Vec<u8>,
    pub(super) timeout: Option<Duration>,
}

impl Element {
    pub(super) fn new(key: Vec<u8>) -> Self {
        Self { key, timeout: None }
    }

    /// Returns an element for a set of [`KeyType::Ipv4Address`] or [`KeyType::Ipv6Address`].
    pub fn address(address: IpAddr) -> Self {
        Self::new(octets(address))
    }

    /// Returns an element for a set of [`KeyType::Protocol`].
    pub fn protocol(protocol: u8) -> Self {
        Self::new(vec![protocol])
    }

    /// Returns an element for a set of [`KeyType::Port`].
    pub fn port(port: u16) -> Self {
        Self::new(port.to_be_bytes().to_vec())
    }

    /// Returns an element for a set of [`KeyType::InterfaceName`].
    pub fn interface_name(name: &str) -> Self {
        Self::new(padded_name(name))
    }

    /// Joins the keys of `parts`, for a set whose key has several types.
    pub fn concatenation(parts: &[Self]) -> Self {
        let mut key = Vec::new();
        for part in parts {
            key.extend_from_slice(&part.key);
            key.resize(key.len().next_multiple_of(uapi::NFT_REG32_SIZE as usize), 0);
        }
        Self::new(key)
    }

    /// Makes the kernel delete the element after `timeout`. The kernel rounds the timeout down to
    /// its clock ticks, and treats 0 as no timeout.
    pub fn expiring_after(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Parses the element's key as an IP address. Returns `None` if the key does not have the
    /// length of an address.
    pub fn to_address(&self) -> Option<IpAddr> {
        netlink_packet_core::parse_ip(&self.key).ok()
    }
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Pads an interface's name as the kernel does. No interface can have a longer name.
pub(super) fn padded_name(name: &str) -> Vec<u8> {
    let mut padded = name.as_bytes().to_vec();
    padded.resize(IFNAMSIZ as usize, 0);
    padded
}
