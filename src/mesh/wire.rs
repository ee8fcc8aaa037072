//! Encodes and decodes packets and frames. `docs/internals/mesh.md` describes them. All numbers are
//! big-endian.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The protocol version, which is the first byte of every datagram.
pub const VERSION: u8 = 1;
/// The longest datagram on a common path, in bytes: an Ethernet payload without the IPv6 and UDP
/// headers.
pub const DATAGRAM_LENGTH_MAX: usize = 1452;
pub const TAG_LENGTH: usize = 16;
/// Length of each of the two MACs that end an initiation.
pub const MAC_LENGTH: usize = 16;
pub const COOKIE_LENGTH: usize = 16;
pub const SEALED_COOKIE_LENGTH: usize = COOKIE_LENGTH + TAG_LENGTH;
pub const CHALLENGE_LENGTH: usize = 4 + 4 + 16 + SEALED_COOKIE_LENGTH;
/// The length of a transport packet's header: version, kind, two zero bytes, the receiver's index
/// and the counter.
pub const TRANSPORT_HEADER_LENGTH: usize = 16;
pub const FRAME_LENGTH_MAX: usize = DATAGRAM_LENGTH_MAX - TRANSPORT_HEADER_LENGTH - TAG_LENGTH;
/// The protocol number of routed payloads that carry the handshake of an end-to-end session.
pub const PROTOCOL_SESSION: u8 = 3;
/// The protocol number of routed payloads that carry a hole-punch message.
pub const PROTOCOL_HOLE_PUNCH: u8 = 5;
/// The maximum number of bytes of a join request in one frame. The datagram fits the minimum MTU of
/// IPv6, because the path MTU is not known yet.
pub const JOIN_CHUNK_LENGTH: usize = 1_150;
/// The maximum number of entries in one [`Frame::LinkStateAck`].
pub const ACK_ENTRIES_MAX: usize = (FRAME_LENGTH_MAX - 1) / 24;

const KIND_INITIATION: u8 = 1;
const KIND_RESPONSE: u8 = 2;
const KIND_TRANSPORT: u8 = 3;
const KIND_CHALLENGE: u8 = 5;
const KIND_ANNOUNCEMENT: u8 = 7;

const FRAME_PING: u8 = 1;
const FRAME_PONG: u8 = 2;
const FRAME_ROUTED: u8 = 3;
const FRAME_STATES: u8 = 4;
const FRAME_STATE_ACK: u8 = 5;
const FRAME_CLOSE: u8 = 6;
const FRAME_JOIN_CHUNK: u8 = 7;
const FRAME_JOIN_ACK: u8 = 8;

/// A decoded datagram. Encrypted parts are still encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet<'a> {
    /// The first message of a handshake.
    Initiation {
        /// The index that the response must carry.
        sender: u32,
        /// The first message of the Noise handshake.
        noise: &'a [u8],
        /// The bytes that the first MAC covers.
        covered: &'a [u8],
        /// A MAC which proves that the sender knows the cluster ID and the receiver's public key.
        mac: &'a [u8; MAC_LENGTH],
        /// The bytes that the second MAC covers.
        provable: &'a [u8],
        /// A second MAC, which proves that the sender receives datagrams at its source address. It
        /// is all zeros if the sender has no cookie.
        proof: &'a [u8; MAC_LENGTH],
    },
    /// An encrypted cookie, with which the initiator must prove its address before its initiation
    /// is processed.
    Challenge {
        /// The initiation's index.
        receiver: u32,
        /// A random value that makes the key of the encrypted cookie unique.
        salt: [u8; 16],
        sealed: [u8; SEALED_COOKIE_LENGTH],
    },
    /// The second message of a handshake.
    Response {
        /// The index that packets to the sender must carry.
        sender: u32,
        /// The initiation's index.
        receiver: u32,
        /// The second message of the Noise handshake.
        noise: &'a [u8],
    },
    /// An encrypted frame. It begins after [`TRANSPORT_HEADER_LENGTH`] bytes.
    Transport {
        /// The receiver's index for the session.
        receiver: u32,
        /// The packet's number in the session.
        counter: u64,
    },
    /// A member's broadcast of its own addresses.
    Announcement {
        /// A random value that makes the encryption key unique.
        salt: [u8; 16],
        /// The encrypted sender and message.
        sealed: &'a [u8],
    },
}

impl<'a> Packet<'a> {
    pub fn read(datagram: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(datagram);
        let head = reader.array::<4>()?;
        match head {
            [VERSION, KIND_INITIATION, 0, 0] => {
                let (provable, proof) = datagram.split_last_chunk::<MAC_LENGTH>()?;
                let (covered, mac) = provable.split_last_chunk::<MAC_LENGTH>()?;
                let mut reader = Reader::new(covered.get(4..)?);
                let sender = reader.u32()?;
                let noise = reader.rest();
                Some(Self::Initiation { sender, noise, covered, mac, provable, proof })
            }
            [VERSION, KIND_CHALLENGE, 0, 0] => {
                let receiver = reader.u32()?;
                let salt = reader.array()?;
                let sealed = reader.array()?;
                if !reader.rest().is_empty() {
                    return None;
                }
                Some(Self::Challenge { receiver, salt, sealed })
            }
            [VERSION, KIND_RESPONSE, 0, 0] => Some(Self::Response {
                sender: reader.u32()?,
                receiver: reader.u32()?,
                noise: reader.rest(),
            }),
            [VERSION, KIND_TRANSPORT, 0, 0] => {
                let packet = Self::Transport { receiver: reader.u32()?, counter: reader.u64()? };
                if reader.rest().len() <= TAG_LENGTH {
                    return None;
                }
                Some(packet)
            }
            [VERSION, KIND_ANNOUNCEMENT, 0, 0] => {
                Some(Self::Announcement { salt: reader.array()?, sealed: reader.rest() })
            }
            _ => None,
        }
    }
}

/// Encodes an encrypted cookie for the sender of the initiation with the index `receiver`.
pub fn write_challenge(
    receiver: u32,
    salt: &[u8; 16],
    sealed: &[u8; SEALED_COOKIE_LENGTH],
) -> Vec<u8> {
    let mut bytes = vec![VERSION, KIND_CHALLENGE, 0, 0];
    bytes.extend_from_slice(&receiver.to_be_bytes());
    bytes.extend_from_slice(salt);
    bytes.extend_from_slice(sealed);
    bytes
}

pub fn write_announcement(salt: &[u8; 16], sealed: &[u8]) -> Vec<u8> {
    let mut bytes = vec![VERSION, KIND_ANNOUNCEMENT, 0, 0];
    bytes.extend_from_slice(salt);
    bytes.extend_from_slice(sealed);
    bytes
}

/// Encodes an initiation without its MACs.
pub fn write_initiation(sender: u32, noise: &[u8]) -> Vec<u8> {
    let mut bytes = vec![VERSION, KIND_INITIATION, 0, 0];
    bytes.extend_from_slice(&sender.to_be_bytes());
    bytes.extend_from_slice(noise);
    bytes
}

pub fn write_response(sender: u32, receiver: u32, noise: &[u8]) -> Vec<u8> {
    let mut bytes = vec![VERSION, KIND_RESPONSE, 0, 0];
    bytes.extend_from_slice(&sender.to_be_bytes());
    bytes.extend_from_slice(&receiver.to_be_bytes());
    bytes.extend_from_slice(noise);
    bytes
}

pub fn transport_header(receiver: u32, counter: u64) -> [u8; TRANSPORT_HEADER_LENGTH] {
    let mut header = [0u8; TRANSPORT_HEADER_LENGTH];
    header[0] = VERSION;
    header[1] = KIND_TRANSPORT;
    header[4..8].copy_from_slice(&receiver.to_be_bytes());
    header[8..].copy_from_slice(&counter.to_be_bytes());
    header
}

/// A control message between two neighbours: the plaintext of a transport packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame<'a> {
    Ping(PingPayload),
    /// The response to a ping, with the ping's token.
    Pong(PingPayload),
    Routed(RoutedPayload<'a>),
    /// Signed link-state advertisements. On the wire, each is prefixed with its length.
    LinkStateUpdate(Vec<&'a [u8]>),
    /// The origin and the sequence number of advertisements that the sender holds.
    LinkStateAck(Vec<(Ipv6Addr, u64)>),
    Close,
    /// A chunk of a join request or of its response.
    JoinChunk {
        total: u32,
        offset: u32,
        bytes: &'a [u8],
    },
    /// The number of bytes of a join request or response that have arrived without a gap.
    JoinAck(u32),
}

/// The content of a ping or a pong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PingPayload {
    /// A random number that identifies the ping. The pong repeats it.
    pub token: u32,
    /// Whether the sender has selected the receiver as a neighbour, and so wants to keep the link.
    pub wanted: bool,
    /// The address at which the sender sees the receiver.
    pub observed: SocketAddr,
    /// The number of padded pings that the sender has sent over the link. A lost padded ping was
    /// too long for the path, so it does not count as packet loss.
    pub padded_pings: u32,
    /// The sender's clock, in milliseconds since 1970. It is 0 during a join.
    pub clock: u64,
}

/// A control message that is forwarded hop by hop to a member that need not be a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutedPayload<'a> {
    pub ttl: u8,
    pub destination: Ipv6Addr,
    pub source: Ipv6Addr,
    /// The type of the payload: [`PROTOCOL_SESSION`], [`PROTOCOL_HOLE_PUNCH`] or an echo.
    pub protocol: u8,
    pub payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Decodes a decrypted frame. Extra bytes after a fixed format are ignored, so that later
    /// versions can add fields.
    pub fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            FRAME_PING => Some(Self::Ping(reader.probe()?)),
            FRAME_PONG => Some(Self::Pong(reader.probe()?)),
            FRAME_ROUTED => Some(Self::Routed(RoutedPayload {
                ttl: reader.u8()?,
                destination: reader.address()?,
                source: reader.address()?,
                protocol: reader.u8()?,
                payload: reader.rest(),
            })),
            FRAME_STATES => {
                let mut states = Vec::new();
                while !reader.rest().is_empty() {
                    let length = usize::from(reader.u16()?);
                    states.push(reader.slice(length)?);
                }
                Some(Self::LinkStateUpdate(states))
            }
            FRAME_STATE_ACK => {
                let mut acknowledged = Vec::new();
                while !reader.rest().is_empty() {
                    acknowledged.push((reader.address()?, reader.u64()?));
                }
                Some(Self::LinkStateAck(acknowledged))
            }
            FRAME_CLOSE => Some(Self::Close),
            FRAME_JOIN_CHUNK => Some(Self::JoinChunk {
                total: reader.u32()?,
                offset: reader.u32()?,
                bytes: reader.rest(),
            }),
            FRAME_JOIN_ACK => Some(Self::JoinAck(reader.u32()?)),
            _ => None,
        }
    }

    pub fn write(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Ping(probe) => write_probe(bytes, FRAME_PING, probe),
            Self::Pong(probe) => write_probe(bytes, FRAME_PONG, probe),
            Self::Routed(routed) => {
                bytes.extend_from_slice(&[FRAME_ROUTED, routed.ttl]);
                bytes.extend_from_slice(&routed.destination.octets());
                bytes.extend_from_slice(&routed.source.octets());
                bytes.push(routed.protocol);
                bytes.extend_from_slice(routed.payload);
            }
            Self::LinkStateUpdate(states) => {
                bytes.push(FRAME_STATES);
                for state in states {
                    let length = u16::try_from(state.len()).unwrap_or(u16::MAX);
                    bytes.extend_from_slice(&length.to_be_bytes());
                    bytes.extend_from_slice(&state[..usize::from(length)]);
                }
            }
            Self::LinkStateAck(acknowledged) => {
                bytes.push(FRAME_STATE_ACK);
                for (origin, sequence) in acknowledged {
                    bytes.extend_from_slice(&origin.octets());
                    bytes.extend_from_slice(&sequence.to_be_bytes());
                }
            }
            Self::Close => bytes.push(FRAME_CLOSE),
            Self::JoinChunk { total, offset, bytes: chunk } => {
                bytes.push(FRAME_JOIN_CHUNK);
                bytes.extend_from_slice(&total.to_be_bytes());
                bytes.extend_from_slice(&offset.to_be_bytes());
                bytes.extend_from_slice(chunk);
            }
            Self::JoinAck(offset) => {
                bytes.push(FRAME_JOIN_ACK);
                bytes.extend_from_slice(&offset.to_be_bytes());
            }
        }
    }
}

fn write_probe(bytes: &mut Vec<u8>, kind: u8, probe: &PingPayload) {
    bytes.push(kind);
    bytes.extend_from_slice(&probe.token.to_be_bytes());
    bytes.push(u8::from(probe.wanted));
    write_endpoint(bytes, probe.observed);
    bytes.extend_from_slice(&probe.padded_pings.to_be_bytes());
    bytes.extend_from_slice(&probe.clock.to_be_bytes());
}

/// Appends the address and the port of `endpoint`. An IPv4 address is written as IPv4-mapped IPv6.
pub fn write_endpoint(bytes: &mut Vec<u8>, endpoint: SocketAddr) {
    let address = match endpoint.ip() {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    bytes.extend_from_slice(&address.octets());
    bytes.extend_from_slice(&endpoint.port().to_be_bytes());
}

/// Reads from the front of a byte slice, with bounds checks.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    pub fn slice(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*taken)
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub fn address(&mut self) -> Option<Ipv6Addr> {
        self.array::<16>().map(Ipv6Addr::from)
    }

    /// Reads an address and a port. An IPv4-mapped address becomes plain IPv4.
    pub fn endpoint(&mut self) -> Option<SocketAddr> {
        let address = self.address()?;
        let port = self.u16()?;
        let address = address.to_ipv4_mapped().map_or(IpAddr::V6(address), IpAddr::V4);
        Some(SocketAddr::new(address, port))
    }

    fn probe(&mut self) -> Option<PingPayload> {
        let token = self.u32()?;
        let wanted = self.u8()? & 1 == 1;
        let observed = self.endpoint()?;
        let padded_pings = self.u32().unwrap_or(0);
        let clock = self.u64().unwrap_or(0);
        Some(PingPayload { token, wanted, observed, padded_pings, clock })
    }
}

#[cfg(test)]
mod tests;
