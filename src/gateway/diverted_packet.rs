//! Parses and rebuilds the IPv4 packets that the kernel diverts to the gateway: a TCP SYN, or the
//! first UDP datagram for a port. This module does no I/O.

use std::net::SocketAddrV4;

const TCP: u8 = 6;
const UDP: u8 = 17;

/// The length of an IPv4 header without options, in bytes.
const IP_HEADER: usize = 20;
const TCP_HEADER: usize = 20;
const UDP_HEADER: usize = 8;

/// A TCP SYN or UDP datagram that the kernel has dropped and copied to the gateway.
#[derive(Debug)]
pub(crate) struct DivertedPacket {
    pub(crate) source: SocketAddrV4,
    pub(crate) destination: SocketAddrV4,
    pub(crate) is_udp: bool,
    /// The TCP segment or UDP datagram that follows the IP header.
    segment: Vec<u8>,
}

impl DivertedPacket {
    /// Parses an IPv4 packet. Returns `None` if it is truncated, or is addressed to port 0.
    pub(crate) fn parse(packet: &[u8]) -> Option<Self> {
        let header: &[u8; IP_HEADER] = packet.first_chunk()?;
        let is_udp = header[9] == UDP;
        let segment = packet.get(usize::from(header[0] & 0x0f) * 4..)?;
        let address = |ip: usize, port: usize| {
            let port = u16::from_be_bytes(*segment.get(port..)?.first_chunk()?);
            Some(SocketAddrV4::new((*header[ip..].first_chunk::<4>()?).into(), port))
        };
        let source = address(12, 0)?;
        let destination = address(16, 2)?;

        let header_length = if is_udp { UDP_HEADER } else { TCP_HEADER };
        if segment.len() < header_length || destination.port() == 0 {
            return None;
        }
        Some(Self { source, destination, is_udp, segment: segment.to_vec() })
    }

    /// Rebuilds the original packet, so that it can be injected again.
    pub(crate) fn rebuild_original(&self) -> Vec<u8> {
        packet(self.source, self.destination, self.is_udp, self.segment.clone())
    }

    /// Builds the reset with which a closed port responds to this SYN (RFC 9293, 3.10.7.1).
    pub(crate) fn build_tcp_reset(&self) -> Vec<u8> {
        const RST_ACK: u8 = 0x14;
        let sent = &self.segment;
        let next = u32::from_be_bytes([sent[4], sent[5], sent[6], sent[7]]).wrapping_add(1);
        let ports =
            [self.destination.port().to_be_bytes(), self.source.port().to_be_bytes()].concat();
        let segment =
            [&ports[..], &[0; 4], &next.to_be_bytes(), &[0x50, RST_ACK], &[0; 6]].concat();
        packet(self.destination, self.source, false, segment)
    }
}

/// Wraps `segment` in an IPv4 header.
///
/// The kernel fills in the length and the checksum of the IP header. The TCP checksum is
/// recomputed, because packets between containers never had a valid one. UDP needs no checksum.
fn packet(
    source: SocketAddrV4,
    destination: SocketAddrV4,
    is_udp: bool,
    mut segment: Vec<u8>,
) -> Vec<u8> {
    let addresses = [source.ip().octets(), destination.ip().octets()].concat();
    if is_udp {
        segment[6..8].fill(0);
    } else {
        segment[16..18].fill(0);
        let length = u16::try_from(segment.len()).unwrap_or(u16::MAX).to_be_bytes();
        let sum = checksum(&[&addresses[..], &[0, TCP], &length, &segment].concat());
        segment[16..18].copy_from_slice(&sum.to_be_bytes());
    }
    let header = [0x45, 0, 0, 0, 0, 0, 0, 0, 64, if is_udp { UDP } else { TCP }, 0, 0];
    [&header[..], &addresses, &segment].concat()
}

/// Computes the Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let words =
        bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
    !words.fold(0, |sum: u16, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn checksum_is_that_of_the_example_in_rfc_1071() {
        assert_eq!(checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), !0xddf2);
    }

    proptest! {
        #[test]
        fn arbitrary_packets_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            if let Some(packet) = DivertedPacket::parse(&bytes) {
                packet.rebuild_original();
                if !packet.is_udp {
                    packet.build_tcp_reset();
                }
            }
        }
    }
}
