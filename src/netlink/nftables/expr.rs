//! The expressions that rules consist of. They are instructions for a small virtual machine in the
//! kernel.

use crate::attributes::Attributes;
use crate::nftables::table::IFNAMSIZ;
use crate::nftables::{data_value, uapi};

/// The header from which the offset of a [`Payload`] counts.
#[derive(Debug, Clone, Copy)]
pub enum Header {
    /// The link-layer header, such as Ethernet.
    Link,
    /// The IPv4 or IPv6 header.
    Network,
    /// The transport header, such as TCP or UDP.
    Transport,
}

impl Header {
    fn number(self) -> u32 {
        match self {
            Self::Link => uapi::NFT_PAYLOAD_LL_HEADER,
            Self::Network => uapi::NFT_PAYLOAD_NETWORK_HEADER,
            Self::Transport => uapi::NFT_PAYLOAD_TRANSPORT_HEADER,
        }
    }
}

/// A range of at most 16 bytes in a packet.
#[derive(Debug, Clone, Copy)]
pub struct Payload {
    /// The header from whose start `offset` is measured.
    pub base: Header,
    /// The start of the range, in bytes.
    pub offset: u32,
    /// The length of the range, in bytes.
    pub length: u32,
}

impl Payload {
    /// The source MAC address (`ether saddr`).
    pub const ETHERNET_SOURCE: Self = Self { base: Header::Link, offset: 6, length: 6 };
    /// The source address of an IPv4 packet (`ip saddr`).
    pub const IPV4_SOURCE: Self = Self { base: Header::Network, offset: 12, length: 4 };
    /// The destination address of an IPv4 packet (`ip daddr`).
    pub const IPV4_DESTINATION: Self = Self { base: Header::Network, offset: 16, length: 4 };
    /// The source address of an IPv6 packet (`ip6 saddr`).
    pub const IPV6_SOURCE: Self = Self { base: Header::Network, offset: 8, length: 16 };
    /// The destination address of an IPv6 packet (`ip6 daddr`).
    pub const IPV6_DESTINATION: Self = Self { base: Header::Network, offset: 24, length: 16 };
    /// The TCP or UDP source port (`th sport`).
    pub const SOURCE_PORT: Self = Self { base: Header::Transport, offset: 0, length: 2 };
    /// The TCP or UDP destination port (`th dport`).
    pub const DESTINATION_PORT: Self = Self { base: Header::Transport, offset: 2, length: 2 };
    /// The byte with the TCP flags (`tcp flags`).
    pub const TCP_FLAGS: Self = Self { base: Header::Transport, offset: 13, length: 1 };

    /// Returns the attributes of an expression that copies this range from or to a register.
    fn encode(self, register_attribute: u16, register: u32) -> Attributes {
        Attributes::new()
            .be32(register_attribute, register)
            .be32(uapi::NFTA_PAYLOAD_BASE, self.base.number())
            .be32(uapi::NFTA_PAYLOAD_OFFSET, self.offset)
            .be32(uapi::NFTA_PAYLOAD_LEN, self.length)
    }
}

/// A property of a packet that a rule can load. The comments give the names in `nft`.
#[derive(Debug, Clone, Copy)]
pub enum Field {
    /// A range of bytes in one of the packet's headers.
    Payload(Payload),
    /// The packet's IP version (`meta nfproto`).
    Family,
    /// The transport protocol, such as TCP or UDP (`meta l4proto`).
    Protocol,
    /// The index of the incoming interface, in host byte order (`meta iif`).
    InputInterfaceIndex,
    /// The name of the incoming interface (`meta iifname`).
    InputInterfaceName,
    /// The type of the incoming interface, such as `bridge` (`meta iifkind`). Requires Linux 5.1.
    InputInterfaceKind,
    /// The name of the outgoing interface (`meta oifname`).
    OutputInterfaceName,
    /// The connection tracking state, as a bit mask in host byte order (`ct state`).
    ConnectionState,
    /// Whether the packet travels in the original or the reply direction of its connection
    /// (`ct direction`).
    ConnectionDirection,
    /// Whether the packet's socket is transparent, as 0 or 1 (`socket transparent`).
    /// The rule does not match a packet for which there is no socket.
    SocketTransparent,
    /// The id of the user that owns the packet's socket, in host byte order (`meta skuid`).
    /// The rule does not match a packet for which there is no socket.
    SocketUser,
}

impl From<Payload> for Field {
    fn from(payload: Payload) -> Self {
        Self::Payload(payload)
    }
}

impl Field {
    /// Returns the length of the loaded value, in bytes.
    pub(super) fn length(self) -> u32 {
        match self {
            Self::Payload(payload) => payload.length,
            Self::Family | Self::Protocol | Self::ConnectionDirection | Self::SocketTransparent => {
                1
            }
            Self::InputInterfaceIndex | Self::ConnectionState | Self::SocketUser => 4,
            Self::InputInterfaceName | Self::InputInterfaceKind | Self::OutputInterfaceName => {
                IFNAMSIZ
            }
        }
    }

    fn encode_load(self, register: u32) -> Attributes {
        let meta = |key| {
            let data = Attributes::new()
                .be32(uapi::NFTA_META_DREG, register)
                .be32(uapi::NFTA_META_KEY, key);
            expression("meta", &data)
        };
        let conntrack = |key| {
            let data =
                Attributes::new().be32(uapi::NFTA_CT_DREG, register).be32(uapi::NFTA_CT_KEY, key);
            expression("ct", &data)
        };

        match self {
            Self::Payload(payload) => {
                expression("payload", &payload.encode(uapi::NFTA_PAYLOAD_DREG, register))
            }
            Self::Family => meta(uapi::NFT_META_NFPROTO),
            Self::Protocol => meta(uapi::NFT_META_L4PROTO),
            Self::InputInterfaceIndex => meta(uapi::NFT_META_IIF),
            Self::InputInterfaceName => meta(uapi::NFT_META_IIFNAME),
            Self::InputInterfaceKind => meta(uapi::NFT_META_IIFKIND),
            Self::OutputInterfaceName => meta(uapi::NFT_META_OIFNAME),
            Self::SocketUser => meta(uapi::NFT_META_SKUID),
            Self::ConnectionState => conntrack(uapi::NFT_CT_STATE),
            Self::ConnectionDirection => conntrack(uapi::NFT_CT_DIRECTION),
            Self::SocketTransparent => {
                let data = Attributes::new()
                    .be32(uapi::NFTA_SOCKET_KEY, uapi::NFT_SOCKET_TRANSPARENT)
                    .be32(uapi::NFTA_SOCKET_DREG, register);
                expression("socket", &data)
            }
        }
    }
}

/// One step of a rule. All expressions use the same register, `NFT_REG_1`. If a comparison or a
/// lookup fails, the kernel continues with the next rule.
#[derive(Debug, Clone)]
pub enum Expr {
    /// Loads a field into the register.
    Load(Field),
    /// Loads a field into the register at an offset, to append it to the earlier parts of a
    /// concatenated key.
    LoadAt {
        /// The field to load.
        field: Field,
        /// The position from the start of the register, in 32-bit words.
        offset: u32,
    },
    /// Loads a constant into the register.
    Immediate(Vec<u8>),
    /// Keeps only these bits of the register.
    Mask(Vec<u8>),
    /// Continues if the register starts with this value.
    Equal(Vec<u8>),
    /// Continues unless the register starts with this value.
    NotEqual(Vec<u8>),
    /// Continues if the register starts with at least this value, in network byte order.
    AtLeast(Vec<u8>),
    /// Continues if the register starts with at most this value, in network byte order.
    AtMost(Vec<u8>),
    /// Continues if the set with this name contains the register's value.
    Lookup(&'static str),
    /// Sets the packet's firewall mark to the register's value.
    SetMark,
    /// Writes the register into the packet, and updates the internet checksum at `checksum_offset`
    /// of the same header.
    WritePayload {
        /// The range of the packet to overwrite.
        payload: Payload,
        /// The position of the checksum from the start of the same header, in bytes.
        checksum_offset: u32,
    },
    /// Redirects the connection to the local port in the register. Needs a chain of the type `nat`.
    Redirect,
    /// Exempts the packet from connection tracking.
    NoTrack,
    /// Sends a copy of the packet to the listener of a group. See [`crate::nflog`].
    Log {
        /// The number of the log group, from [`crate::nflog::Listener::group`].
        group: u16,
    },
    /// Drops the packet and responds with a TCP reset.
    RejectWithTcpReset,
    /// Ends the chain and lets the packet continue.
    Accept,
    /// Discards the packet.
    Drop,
}

impl Expr {
    pub(super) fn encode(&self) -> Attributes {
        match self {
            Self::Load(field) => field.encode_load(uapi::NFT_REG_1),
            // `NFT_REG32_00` is another name for the first word of `NFT_REG_1`.
            Self::LoadAt { field, offset } => field.encode_load(uapi::NFT_REG32_00 + offset),
            Self::Immediate(value) => immediate(uapi::NFT_REG_1, &data_value(value)),
            Self::Mask(bits) => {
                let data = Attributes::new()
                    .be32(uapi::NFTA_BITWISE_SREG, uapi::NFT_REG_1)
                    .be32(uapi::NFTA_BITWISE_DREG, uapi::NFT_REG_1)
                    .be32(uapi::NFTA_BITWISE_LEN, u32::try_from(bits.len()).unwrap_or(u32::MAX))
                    .nested(uapi::NFTA_BITWISE_MASK, &data_value(bits))
                    .nested(uapi::NFTA_BITWISE_XOR, &data_value(&vec![0; bits.len()]));
                expression("bitwise", &data)
            }
            Self::Equal(value) => compare(uapi::NFT_CMP_EQ, value),
            Self::NotEqual(value) => compare(uapi::NFT_CMP_NEQ, value),
            Self::AtLeast(value) => compare(uapi::NFT_CMP_GTE, value),
            Self::AtMost(value) => compare(uapi::NFT_CMP_LTE, value),
            Self::Lookup(set) => {
                let data = Attributes::new()
                    .string(uapi::NFTA_LOOKUP_SET, set)
                    .be32(uapi::NFTA_LOOKUP_SREG, uapi::NFT_REG_1);
                expression("lookup", &data)
            }
            Self::SetMark => {
                let data = Attributes::new()
                    .be32(uapi::NFTA_META_KEY, uapi::NFT_META_MARK)
                    .be32(uapi::NFTA_META_SREG, uapi::NFT_REG_1);
                expression("meta", &data)
            }
            Self::WritePayload { payload, checksum_offset } => {
                let data = payload
                    .encode(uapi::NFTA_PAYLOAD_SREG, uapi::NFT_REG_1)
                    .be32(uapi::NFTA_PAYLOAD_CSUM_TYPE, uapi::NFT_PAYLOAD_CSUM_INET)
                    .be32(uapi::NFTA_PAYLOAD_CSUM_OFFSET, *checksum_offset);
                expression("payload", &data)
            }
            Self::Redirect => {
                let data = Attributes::new()
                    .be32(uapi::NFTA_REDIR_REG_PROTO_MIN, uapi::NFT_REG_1)
                    .be32(uapi::NFTA_REDIR_FLAGS, uapi::NF_NAT_RANGE_PROTO_SPECIFIED);
                expression("redir", &data)
            }
            Self::NoTrack => expression("notrack", &Attributes::new()),
            Self::Log { group } => {
                let data = Attributes::new().bytes(uapi::NFTA_LOG_GROUP, &group.to_be_bytes());
                expression("log", &data)
            }
            Self::RejectWithTcpReset => {
                let data = Attributes::new().be32(uapi::NFTA_REJECT_TYPE, uapi::NFT_REJECT_TCP_RST);
                expression("reject", &data)
            }
            Self::Accept => verdict(uapi::NF_ACCEPT),
            Self::Drop => verdict(uapi::NF_DROP),
        }
    }
}

fn expression(name: &str, data: &Attributes) -> Attributes {
    Attributes::new().string(uapi::NFTA_EXPR_NAME, name).nested(uapi::NFTA_EXPR_DATA, data)
}

fn compare(operator: u32, value: &[u8]) -> Attributes {
    let data = Attributes::new()
        .be32(uapi::NFTA_CMP_SREG, uapi::NFT_REG_1)
        .be32(uapi::NFTA_CMP_OP, operator)
        .nested(uapi::NFTA_CMP_DATA, &data_value(value));
    expression("cmp", &data)
}

fn immediate(register: u32, value: &Attributes) -> Attributes {
    let data = Attributes::new()
        .be32(uapi::NFTA_IMMEDIATE_DREG, register)
        .nested(uapi::NFTA_IMMEDIATE_DATA, value);
    expression("immediate", &data)
}

fn verdict(code: u32) -> Attributes {
    let code = Attributes::new().be32(uapi::NFTA_VERDICT_CODE, code);
    immediate(uapi::NFT_REG_VERDICT, &Attributes::new().nested(uapi::NFTA_DATA_VERDICT, &code))
}
