//! Parses IPv4 and IPv6 packets as far as the TUN device needs: addresses, lengths, and TCP and UDP
//! headers that directly follow the IP header (RFC 791, 8200, 9293, 768).
//!
//! This module also builds ICMP errors (RFC 792, 1191, 4443) for processes on this machine.

use std::net::IpAddr;

// Lengths of headers without options.
pub(crate) const IPV4_HEADER: usize = 20;
pub(crate) const IPV6_HEADER: usize = 40;
pub(crate) const UDP_HEADER: usize = 8;
pub(crate) const TCP_HEADER: usize = 20;

/// The IP protocol number of TCP.
pub const TCP: u8 = 6;
/// The IP protocol number of UDP.
pub const UDP: u8 = 17;
const ICMP: u8 = 1;
pub(crate) const ICMPV6: u8 = 58;

// Offsets in the IPv4 header.
pub(crate) const IPV4_ID_AT: usize = 4;
const IPV4_CHECKSUM_AT: usize = 10;

// Offsets in the transport header.
pub(crate) const TCP_SEQUENCE_AT: usize = 4;
/// The offset of the byte whose upper half is the TCP header's length in words.
pub(crate) const TCP_OFFSET_AT: usize = 12;
pub(crate) const TCP_FLAGS_AT: usize = 13;
pub(crate) const UDP_LENGTH_AT: usize = 4;

pub(crate) const TCP_CHECKSUM_OFFSET: usize = 16;
pub(crate) const UDP_CHECKSUM_OFFSET: usize = 6;

// Bits of the IPv4 header's fourth word.
const MORE_FRAGMENTS: u16 = 0x2000;
const FRAGMENT_OFFSET: u16 = 0x1fff;

// TCP flags.
pub(crate) const FIN: u8 = 0x01;
#[cfg(test)]
pub(crate) const SYN: u8 = 0x02;
pub(crate) const PSH: u8 = 0x08;
pub(crate) const ACK: u8 = 0x10;
pub(crate) const CWR: u8 = 0x80;

/// The transport header of a packet without extension headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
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

    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Tcp => TCP,
            Self::Udp => UDP,
        }
    }
}

pub(crate) fn is_ipv4(packet: &[u8]) -> bool {
    packet.first().is_some_and(|first| first >> 4 == 4)
}

/// Returns the length of the packet's IP header, including IPv4 options.
pub(crate) fn ip_header_length(packet: &[u8]) -> usize {
    match packet.first() {
        Some(first) if first >> 4 == 4 => (usize::from(first & 0x0f) * 4).max(IPV4_HEADER),
        _ => IPV6_HEADER,
    }
}

pub(crate) fn get_u16(packet: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*packet.get(at..)?.first_chunk()?))
}

/// Returns the source and the destination of an IP packet, or `None` if its version or length field
/// is wrong.
pub(crate) fn addresses(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    fn pair<const N: usize>(bytes: &[u8]) -> Option<(IpAddr, IpAddr)>
    where
        IpAddr: From<[u8; N]>,
    {
        let (source, rest) = bytes.split_first_chunk::<N>()?;
        Some(((*source).into(), (*rest.first_chunk::<N>()?).into()))
    }

    let header = packet.get(..ip_header_length(packet))?;
    match header[0] {
        0x45..=0x4f if usize::from(get_u16(header, 2)?) == packet.len() => pair::<4>(&header[12..]),
        0x60..=0x6f if usize::from(get_u16(header, 4)?) == packet.len() - IPV6_HEADER => {
            pair::<16>(&header[8..])
        }
        _ => None,
    }
}

/// Writes the `length` of the whole packet into its IP header. For IPv4 this also renews the
/// header's checksum, which the kernel always checks.
pub(crate) fn set_length(packet: &mut [u8], length: usize) {
    let field = |length: usize| u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes();
    if !is_ipv4(packet) {
        return put_u16(packet, 4, field(length.saturating_sub(IPV6_HEADER)));
    }

    put_u16(packet, 2, field(length));
    put_u16(packet, IPV4_CHECKSUM_AT, [0; 2]);
    let checksum =
        !fold(ones_complement_sum(0, packet.get(..ip_header_length(packet)).unwrap_or_default()));
    put_u16(packet, IPV4_CHECKSUM_AT, checksum.to_be_bytes());
}

/// Returns the transport protocol and the length of both headers. Returns `None` if TCP or UDP does
/// not follow the IP header directly, for a fragment, or if the header is incomplete.
pub(crate) fn parse_transport_header(packet: &[u8]) -> Option<(Transport, usize)> {
    let is_ipv4 = is_ipv4(packet);
    if is_ipv4 && get_u16(packet, 6)? & (MORE_FRAGMENTS | FRAGMENT_OFFSET) != 0 {
        return None;
    }

    let start = ip_header_length(packet);
    let (transport, headers) = match *packet.get(if is_ipv4 { 9 } else { 6 })? {
        TCP => {
            let tcp_header = usize::from(*packet.get(start + TCP_OFFSET_AT)? >> 4) * 4;
            if tcp_header < TCP_HEADER {
                return None;
            }
            (Transport::Tcp, start + tcp_header)
        }
        UDP => (Transport::Udp, start + UDP_HEADER),
        _ => return None,
    };

    if packet.len() < headers {
        return None;
    }
    Some((transport, headers))
}

/// Adds `bytes` to a ones' complement sum as 16-bit words, an odd last byte padded with zero.
pub(crate) fn ones_complement_sum(start: u32, bytes: &[u8]) -> u32 {
    let mut total = u64::from(start);
    let (words, remainder) = bytes.as_chunks::<2>();
    if let [last] = remainder {
        total += u64::from(u16::from_be_bytes([*last, 0]));
    }
    for word in words {
        total += u64::from(u16::from_be_bytes(*word));
    }
    u32::from(fold64(total))
}

fn fold64(mut total: u64) -> u16 {
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    u16::try_from(total).unwrap_or(u16::MAX)
}

pub(crate) fn fold(total: u32) -> u16 {
    fold64(u64::from(total))
}

/// Returns the checksum sum of the pseudo-header (RFC 9293, 3.1) without its length: the addresses
/// and the protocol.
pub(crate) fn pseudo_header_sum(packet: &[u8], protocol: u8) -> u32 {
    let addresses = if is_ipv4(packet) { 12..IPV4_HEADER } else { 8..IPV6_HEADER };
    ones_complement_sum(u32::from(protocol), packet.get(addresses).unwrap_or_default())
}

/// Returns the value of a checksum field that the receiver completes: the sum of the pseudo-header,
/// including the transport length.
pub(crate) fn partial_checksum(pseudo_header: u32, length: usize) -> [u8; 2] {
    let length = u32::try_from(length).unwrap_or(u32::MAX);
    fold64(u64::from(pseudo_header) + u64::from(length)).to_be_bytes()
}

/// Completes a checksum that covers everything from `start`. The field at `start + offset` must
/// contain the sum of the pseudo-header. Returns `false` if the field is outside the packet.
pub(crate) fn complete_checksum(packet: &mut [u8], start: usize, offset: usize) -> bool {
    let Some(covered) = packet.get(start..) else { return false };
    let value = !fold(ones_complement_sum(0, covered));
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

/// The minimum MTU of IPv6 in bytes (RFC 8200, 5). No path is smaller, and an ICMP error is never
/// longer.
pub const MTU_MIN: usize = 1_280;

const ERROR_HEADER: usize = 8;
/// The maximum length of an ICMP error over IPv4 (RFC 1812, 4.3.2.3).
const IPV4_ERROR_MAX: usize = 576;
/// The ICMP type and code that processes see as "no route to host", for IPv4 and for IPv6.
const ADDRESS_UNREACHABLE: [[u8; 2]; 2] = [[3, 1], [1, 3]];
const PACKET_TOO_BIG: [[u8; 2]; 2] = [[3, 4], [2, 0]];
/// Error types of `ICMPv6` are below 128. No error is sent about another error (RFC 4443, 2.4 e).
const FIRST_INFORMATIONAL: u8 = 128;
/// The ICMP types of echo reply and echo request.
const ECHOES: [u8; 2] = [0, 8];
const HOP_LIMIT: u8 = 64;

/// Builds the ICMP error for `packet`, which is longer than the `mtu` of its path.
pub(crate) fn packet_too_big(packet: &[u8], mtu: usize) -> Option<Vec<u8>> {
    error_about(packet, PACKET_TOO_BIG, u32::try_from(mtu.max(MTU_MIN)).ok()?)
}

/// Builds the ICMP error for an IP `packet` whose destination has no route. Returns `None` if no
/// error may be sent, such as for a multicast packet or another ICMP error.
pub fn destination_unreachable(packet: &[u8]) -> Option<Vec<u8>> {
    error_about(packet, ADDRESS_UNREACHABLE, 0)
}

/// Builds an ICMP error that seems to come from the packet's destination. Returns `None` for
/// multicast packets, for other ICMP errors, and for IPv4 fragments after the first.
fn error_about(packet: &[u8], kinds: [[u8; 2]; 2], value: u32) -> Option<Vec<u8>> {
    let (sender, destination) = addresses(packet)?;
    let icmp_type = packet.get(ip_header_length(packet));
    let is_exempt = if sender.is_ipv4() {
        let is_error = packet[9] == ICMP && icmp_type.is_none_or(|kind| !ECHOES.contains(kind));
        let is_later_fragment = get_u16(packet, 6)? & FRAGMENT_OFFSET != 0;
        is_error || is_later_fragment
    } else {
        packet[6] == ICMPV6 && icmp_type.is_none_or(|kind| *kind < FIRST_INFORMATIONAL)
    };
    if is_exempt || destination.is_multicast() {
        return None;
    }

    let (protocol, kind, message_max) = if sender.is_ipv4() {
        (ICMP, kinds[0], IPV4_ERROR_MAX - IPV4_HEADER)
    } else {
        (ICMPV6, kinds[1], MTU_MIN - IPV6_HEADER)
    };
    let quoted = &packet[..packet.len().min(message_max - ERROR_HEADER)];
    let message = [&kind[..], &[0; 2], &value.to_be_bytes(), quoted].concat();
    build_ip_packet(destination, sender, protocol, &message, 2)
}

/// Builds an IP packet around `message`, and fills in the message's checksum at the offset
/// `checksum_at`. Returns `None` if the addresses are of different IP versions.
pub(crate) fn build_ip_packet(
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    message: &[u8],
    checksum_at: usize,
) -> Option<Vec<u8>> {
    let mut packet = match (source, destination) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let head = [0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, protocol, 0, 0];
            [&head[..], &from.octets(), &to.octets(), message].concat()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let head = [0x60, 0, 0, 0, 0, 0, protocol, HOP_LIMIT];
            [&head[..], &from.octets(), &to.octets(), message].concat()
        }
        _ => return None,
    };

    let start = ip_header_length(&packet);
    let length = packet.len();
    set_length(&mut packet, length);
    // Only the ICMP of IPv4 has no pseudo-header.
    if protocol != ICMP {
        let partial = partial_checksum(pseudo_header_sum(&packet, protocol), message.len());
        put_u16(&mut packet, start + checksum_at, partial);
    }
    if !complete_checksum(&mut packet, start, checksum_at) {
        return None;
    }
    Some(packet)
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
        let total =
            ones_complement_sum(pseudo_header_sum(&error, ICMPV6) + length, &error[IPV6_HEADER..]);
        assert_eq!(fold(total), 0xffff);
    }

    #[test]
    fn ipv4_errors_are_valid_and_not_sent_for_an_error_or_later_fragment() {
        let from = [198, 19, 0, 1].into();
        let to = [198, 19, 0, 2].into();
        let mut long = build_ip_packet(from, to, UDP, &[0; 3_000], UDP_CHECKSUM_OFFSET).unwrap();
        let error = packet_too_big(&long, 1_356).unwrap();
        assert_eq!((addresses(&error), error.len()), (Some((to, from)), IPV4_ERROR_MAX));
        assert_eq!((&error[20..22], get_u16(&error, 26)), (&[3, 4][..], Some(1_356)));
        assert_eq!(
            [&error[..20], &error[20..]].map(|part| fold(ones_complement_sum(0, part))),
            [0xffff; 2]
        );
        assert_eq!(destination_unreachable(&long).unwrap()[20..22], [3, 1]);
        assert_eq!(destination_unreachable(&error), None);
        long[7] = 1;
        assert_eq!((destination_unreachable(&long), parse_transport_header(&long)), (None, None));
    }

    #[test]
    fn undeliverable_packet_gets_an_icmp_unreachable_error() {
        let lost = packet(6, 20);
        let error = destination_unreachable(&lost).unwrap();
        assert_eq!(error[40..42], [1, 3]);
        assert_eq!(error[44..48], [0; 4]);
        assert_eq!(error[48..], lost);
    }

    #[test]
    fn no_icmp_error_is_sent_for_an_icmp_error_or_a_multicast_packet() {
        let mut about_error = packet(ICMPV6, 3_000);
        assert_eq!(packet_too_big(&about_error, 1_400), None);
        about_error[40] = 128;
        assert!(packet_too_big(&about_error, 1_400).is_some());
        about_error[24] = 0xff;
        assert_eq!(packet_too_big(&about_error, 1_400), None);
        assert_eq!(packet_too_big(&about_error[..39], 1_400), None);
    }
}
