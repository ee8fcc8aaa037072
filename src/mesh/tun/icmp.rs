//! Sends errors of `ICMPv6` (RFC 4443) to programs on this machine.

use std::net::Ipv6Addr;

use crate::tun::packet::{
    ICMPV6, IPV6_HEADER, NEXT_HEADER_AT, complete_checksum, partial_checksum, pseudo_header_sum,
    put_u16,
};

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
pub fn packet_too_big(packet: &[u8], mtu: usize) -> Option<Vec<u8>> {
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
    use crate::tun::packet::{addresses, fold, sum};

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
