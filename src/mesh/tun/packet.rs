//! Parses IPv6 packets as far as the device needs: addresses, lengths, and the headers of TCP and UDP
//! directly after the IPv6 header (RFC 8200, 9293, 768).
//!
//! Also builds the errors of `ICMPv6` (RFC 4443) for programs on this machine.

use std::net::Ipv6Addr;

// Lengths of headers without options.
pub(crate) const IPV6_HEADER: usize = 40;
pub(crate) const UDP_HEADER: usize = 8;
pub(crate) const TCP_HEADER: usize = 20;

// Protocol numbers.
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
pub(crate) const ICMPV6: u8 = 58;

/// Offset of the payload length, in a packet without extension headers.
pub(crate) const PAYLOAD_LENGTH_AT: usize = 4;
/// Offset of the transport protocol's number.
pub(crate) const NEXT_HEADER_AT: usize = 6;
pub(crate) const TCP_SEQUENCE_AT: usize = IPV6_HEADER + 4;
/// Offset of TCP's header length, in the upper half of the byte.
pub(crate) const TCP_OFFSET_AT: usize = IPV6_HEADER + 12;
pub(crate) const TCP_FLAGS_AT: usize = IPV6_HEADER + 13;
pub(crate) const UDP_LENGTH_AT: usize = IPV6_HEADER + 4;

pub(crate) const TCP_CHECKSUM_OFFSET: usize = 16;
pub(crate) const UDP_CHECKSUM_OFFSET: usize = 6;

// TCP flags.
pub(crate) const FIN: u8 = 0x01;
#[cfg(test)]
pub(crate) const SYN: u8 = 0x02;
pub(crate) const PSH: u8 = 0x08;
pub(crate) const ACK: u8 = 0x10;
pub(crate) const CWR: u8 = 0x80;

/// The transport header of a packet without extension headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    pub(crate) fn checksum_offset(self) -> usize {
        match self {
            Self::Tcp => TCP_CHECKSUM_OFFSET,
            Self::Udp => UDP_CHECKSUM_OFFSET,
        }
    }

    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => TCP,
            Self::Udp => UDP,
        }
    }
}

/// Source and destination of a packet whose length field is correct.
pub fn addresses(packet: &[u8]) -> Option<(Ipv6Addr, Ipv6Addr)> {
    let header = packet.first_chunk::<IPV6_HEADER>()?;
    let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    if header[0] >> 4 != 6 || length != packet.len() - IPV6_HEADER {
        return None;
    }
    let source: [u8; 16] = header[8..24].try_into().ok()?;
    let destination: [u8; 16] = header[24..40].try_into().ok()?;
    Some((source.into(), destination.into()))
}

/// The transport protocol and the length of both headers. Returns None if TCP or UDP does not follow the IPv6
/// header directly, or if the header is incomplete.
pub fn transport(packet: &[u8]) -> Option<(Transport, usize)> {
    match *packet.get(NEXT_HEADER_AT)? {
        TCP => {
            let offset = usize::from(*packet.get(TCP_OFFSET_AT)? >> 4) * 4;
            let headers = IPV6_HEADER + offset;
            (offset >= TCP_HEADER && packet.len() >= headers).then_some((Transport::Tcp, headers))
        }
        UDP => {
            let headers = IPV6_HEADER + UDP_HEADER;
            (packet.len() >= headers).then_some((Transport::Udp, headers))
        }
        _ => None,
    }
}

/// Adds `bytes` to a ones' complement sum as 16-bit words, an odd last byte padded with zero.
pub fn sum(start: u32, bytes: &[u8]) -> u32 {
    let mut total = u64::from(start);
    let words = bytes.chunks_exact(2);
    if let [last] = words.remainder() {
        total += u64::from(u16::from_be_bytes([*last, 0]));
    }
    for word in words {
        if let [high, low] = *word {
            total += u64::from(u16::from_be_bytes([high, low]));
        }
    }
    u32::from(fold64(total))
}

fn fold64(mut total: u64) -> u16 {
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    u16::try_from(total).unwrap_or(u16::MAX)
}

pub fn fold(total: u32) -> u16 {
    fold64(u64::from(total))
}

/// Sum of the addresses and the protocol: the pseudo-header of RFC 8200, 8.1, without its length.
pub(crate) fn pseudo_header_sum(packet: &[u8], protocol: u8) -> u32 {
    sum(u32::from(protocol), packet.get(8..IPV6_HEADER).unwrap_or_default())
}

/// The value of a checksum field that the receiver completes: the sum of the pseudo-header, including the
/// transport length.
pub(crate) fn partial_checksum(pseudo_header: u32, length: usize) -> [u8; 2] {
    let length = u32::try_from(length).unwrap_or(u32::MAX);
    fold64(u64::from(pseudo_header) + u64::from(length)).to_be_bytes()
}

/// Completes a checksum that covers everything from `start`. The field at `start + offset` must contain the
/// sum of the pseudo-header. Returns `false` if the field is outside the packet.
pub(crate) fn complete_checksum(packet: &mut [u8], start: usize, offset: usize) -> bool {
    let Some(covered) = packet.get(start..) else { return false };
    let value = !fold(sum(0, covered));
    // For UDP zero means "no checksum". All ones are the same number.
    let value = if value == 0 { 0xffff } else { value };
    let Some(field) = start.checked_add(offset).and_then(|at| packet.get_mut(at..at + 2)) else {
        return false;
    };
    field.copy_from_slice(&value.to_be_bytes());
    true
}

/// Overwrites the 16-bit field at `at` if the packet is long enough.
pub(crate) fn put_u16(packet: &mut [u8], at: usize, value: [u8; 2]) {
    if let Some(field) = packet.get_mut(at..at + 2) {
        field.copy_from_slice(&value);
    }
}

/// Minimum MTU of IPv6 (RFC 8200, 5). No path is smaller, and an error packet is never longer.
pub const MTU_MIN: usize = 1_280;

const ERROR_HEADER: usize = 8;
/// Type and code. Programs see the error "no route to host".
const ADDRESS_UNREACHABLE: [u8; 2] = [1, 3];
const PACKET_TOO_BIG: [u8; 2] = [2, 0];
/// Error types are below 128. No error is sent about another error (RFC 4443, 2.4 e).
const FIRST_INFORMATIONAL: u8 = 128;
const HOP_LIMIT: u8 = 64;

/// The error for `packet`, which is longer than the `mtu` of its path.
pub(crate) fn packet_too_big(packet: &[u8], mtu: usize) -> Option<Vec<u8>> {
    error_about(packet, PACKET_TOO_BIG, u32::try_from(mtu.max(MTU_MIN)).ok()?)
}

/// The error for `packet` if no path leads to its destination.
pub fn unreachable(packet: &[u8]) -> Option<Vec<u8>> {
    error_about(packet, ADDRESS_UNREACHABLE, 0)
}

/// An error that seems to come from the packet's destination. Returns None for multicast and for other
/// errors.
fn error_about(packet: &[u8], kind: [u8; 2], value: u32) -> Option<Vec<u8>> {
    let header = packet.first_chunk::<IPV6_HEADER>()?;
    let sender: [u8; 16] = header[8..24].try_into().ok()?;
    let destination: [u8; 16] = header[24..40].try_into().ok()?;
    let is_error = header[NEXT_HEADER_AT] == ICMPV6
        && packet.get(IPV6_HEADER).is_none_or(|kind| *kind < FIRST_INFORMATIONAL);
    if is_error || Ipv6Addr::from(destination).is_multicast() {
        return None;
    }
    let quoted = &packet[..packet.len().min(MTU_MIN - IPV6_HEADER - ERROR_HEADER)];
    let length = ERROR_HEADER + quoted.len();
    let mut error = Vec::with_capacity(IPV6_HEADER + length);
    error.extend_from_slice(&[0x60, 0, 0, 0]);
    error.extend_from_slice(&u16::try_from(length).ok()?.to_be_bytes());
    error.extend_from_slice(&[ICMPV6, HOP_LIMIT]);
    error.extend_from_slice(&destination);
    error.extend_from_slice(&sender);
    error.extend_from_slice(&[kind[0], kind[1], 0, 0]);
    error.extend_from_slice(&value.to_be_bytes());
    error.extend_from_slice(quoted);
    let sum = pseudo_header_sum(&error, ICMPV6);
    put_u16(&mut error, IPV6_HEADER + 2, partial_checksum(sum, length));
    complete_checksum(&mut error, IPV6_HEADER, 2).then_some(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(next_header: u8, length: usize) -> Vec<u8> {
        let mut packet = vec![0u8; IPV6_HEADER + length];
        packet[0] = 0x60;
        packet[4..6].copy_from_slice(&u16::try_from(length).unwrap().to_be_bytes());
        packet[6] = next_header;
        packet[8] = 0xfc;
        packet[23] = 1;
        packet[24] = 0xfc;
        packet[39] = 2;
        packet
    }

    #[test]
    fn packet_too_big_error_has_the_mtu_and_a_valid_checksum() {
        let long = packet(6, 3_000);
        let error = packet_too_big(&long, 1_356).unwrap();
        let (source, destination) = addresses(&error).unwrap();
        assert_eq!((source, destination), {
            let (from, to) = addresses(&long).unwrap();
            (to, from)
        });
        assert_eq!(error.len(), MTU_MIN);
        assert_eq!(error[40], 2);
        assert_eq!(error[44..48], 1_356u32.to_be_bytes());
        assert_eq!(error[48..], long[..MTU_MIN - 48]);
        let length = u32::try_from(error.len() - IPV6_HEADER).unwrap();
        let total = sum(pseudo_header_sum(&error, ICMPV6) + length, &error[IPV6_HEADER..]);
        assert_eq!(fold(total), 0xffff);
    }

    #[test]
    fn undeliverable_packet_gets_an_icmp_unreachable_error() {
        let lost = packet(6, 20);
        let error = unreachable(&lost).unwrap();
        assert_eq!(error[40..42], [1, 3]);
        assert_eq!(error[44..48], [0; 4]);
        assert_eq!(error[48..], lost);
    }

    #[test]
    fn no_icmp_error_answers_an_icmp_error_or_a_multicast_packet() {
        let mut about_error = packet(ICMPV6, 3_000);
        assert_eq!(packet_too_big(&about_error, 1_400), None);
        about_error[40] = 128;
        assert!(packet_too_big(&about_error, 1_400).is_some());
        about_error[24] = 0xff;
        assert_eq!(packet_too_big(&about_error, 1_400), None);
        assert_eq!(packet_too_big(&about_error[..39], 1_400), None);
    }
}
