//! Tests of segmentation and coalescing of the TUN device's packets.

use std::io::IoSlice;

use proptest::prelude::*;

use crate::tun::offload::{
    CoalescedPackets, Segmentation, Segmenter, VirtioHeader, pending_checksum_offsets,
};
use crate::tun::packet::{
    ACK, CWR, FIN, IPV6_HEADER, PSH, SYN, Transport, addresses, complete_checksum, fold,
    ip_header_length, ones_complement_sum, partial_checksum, pseudo_header_sum, put_u16,
    set_length,
};

const TCP_SEQUENCE_AT: usize = IPV6_HEADER + 4;
const TCP_FLAGS_AT: usize = IPV6_HEADER + 13;

/// Converts an IPv6 packet to IPv4, with this many words of options.
fn over_ipv4(transport: Transport, packet: &[u8], options: u8) -> Vec<u8> {
    let head = [0x45 + options, 0, 0, 0, 0xff, 0xfe, 0x40, 0, 64, transport.number(), 0, 0];
    let addresses = [198, 19, 0, 1, 198, 19, 0, 2];
    let options = vec![1; usize::from(options) * 4];
    let mut packet = [&head[..], &addresses, &options, &packet[IPV6_HEADER..]].concat();
    let start = ip_header_length(&packet);
    let length = packet.len();
    set_length(&mut packet, length);
    let checksum = partial_checksum(pseudo_header_sum(&packet, transport.number()), length - start);
    put_u16(&mut packet, start + transport.checksum_offset(), checksum);
    packet
}

/// Returns a packet as the kernel provides it, with an incomplete checksum.
fn packet(transport: Transport, options: usize, payload: &[u8]) -> Vec<u8> {
    let head = match transport {
        Transport::Tcp => 20 + options * 4,
        Transport::Udp => 8,
    };
    let length = u16::try_from(head + payload.len()).unwrap_or(u16::MAX).to_be_bytes();
    let mut packet = vec![0u8; IPV6_HEADER + head];
    packet[..4].copy_from_slice(&[0x60, 0x0a, 0xbc, 0xde]);
    packet[4..6].copy_from_slice(&length);
    packet[6] = transport.number();
    packet[7] = 64;
    packet[8..24].copy_from_slice(&[0xfc; 16]);
    packet[24..40].copy_from_slice(&[0xfd; 16]);
    packet[40..44].copy_from_slice(&[0x30, 0x39, 0x14, 0x51]);
    match transport {
        Transport::Udp => packet[44..46].copy_from_slice(&length),
        Transport::Tcp => {
            packet[TCP_SEQUENCE_AT..TCP_SEQUENCE_AT + 4].copy_from_slice(&[0xff, 0xff, 0xf0, 0]);
            packet[48..52].copy_from_slice(&[1, 2, 3, 4]);
            packet[52] = u8::try_from(head / 4).unwrap() << 4;
            packet[TCP_FLAGS_AT] = ACK;
            packet[54..56].copy_from_slice(&[0x12, 0x34]);
            packet[60..IPV6_HEADER + head].fill(1);
        }
    }
    packet.extend_from_slice(payload);
    let sum = pseudo_header_sum(&packet, transport.number());
    let checksum = partial_checksum(sum, packet.len() - IPV6_HEADER);
    put_u16(&mut packet, IPV6_HEADER + transport.checksum_offset(), checksum);
    packet
}

fn header(transport: Transport, segmentation: Segmentation) -> VirtioHeader {
    let offset = u16::try_from(transport.checksum_offset()).unwrap();
    VirtioHeader { segmentation, checksum: Some((40, offset)), headers: 0 }
}

fn segment(header: &VirtioHeader, packet: &[u8]) -> Vec<Vec<u8>> {
    let segmenter = Segmenter::new(header, packet).unwrap();
    let packets = (0..segmenter.count).map(|index| {
        let mut out = vec![0; segmenter.packet_length(index)];
        segmenter.write(index, &mut out);
        out
    });
    let packets: Vec<_> = packets.collect();
    assert_eq!(packets.iter().map(Vec::len).max().unwrap(), segmenter.max_packet_length());
    packets
}

/// Coalesces `packets`, and returns the buffers that the device would receive, each with its
/// header.
fn coalesce(packets: &mut [Vec<u8>], is_partial: bool) -> Vec<(VirtioHeader, Vec<u8>)> {
    let mut pieces = Vec::new();
    let mut run = CoalescedPackets::default();
    let mut take = |run: &mut CoalescedPackets<'_>| {
        run.flush(|slices: &[IoSlice<'_>]| {
            let bytes = slices.iter().flat_map(|slice| slice.iter().copied()).collect::<Vec<_>>();
            let (header, packet) = VirtioHeader::read(&bytes).unwrap();
            pieces.push((header, packet.to_vec()));
        });
    };
    for packet in packets {
        if let Err(packet) = run.push(packet, is_partial) {
            take(&mut run);
            assert!(run.is_empty());
            assert!(run.push(packet, is_partial).is_ok());
        }
    }
    take(&mut run);
    pieces
}

/// Returns whether the checksum is correct after completion.
fn has_valid_checksum(transport: Transport, packet: &[u8]) -> bool {
    let mut packet = packet.to_vec();
    let start = ip_header_length(&packet);
    let length = u32::try_from(packet.len() - start).unwrap();
    assert!(complete_checksum(&mut packet, start, transport.checksum_offset()));
    let pseudo = pseudo_header_sum(&packet, transport.number()) + length;
    let is_header_sound =
        packet[0] >> 4 == 6 || fold(ones_complement_sum(0, &packet[..start])) == 0xffff;
    is_header_sound && fold(ones_complement_sum(pseudo, &packet[start..])) == 0xffff
}

proptest! {
    #[test]
    fn segmented_and_coalesced_packets_equal_the_original(
        is_tcp: bool,
        ipv4_options in prop::option::of(0u8..3),
        options in 0usize..6,
        length in 1usize..60_000,
        size in 900u16..9_000,
        flags in prop::sample::select(vec![ACK, ACK | PSH, ACK | FIN, ACK | PSH | FIN]),
    ) {
        let transport = if is_tcp { Transport::Tcp } else { Transport::Udp };
        let payload: Vec<u8> = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let mut whole = packet(transport, options, &payload);
        if is_tcp {
            whole[TCP_FLAGS_AT] = flags;
        }
        let mut kind = if is_tcp { Segmentation::Tcp } else { Segmentation::Udp };
        if let Some(options) = ipv4_options {
            whole = over_ipv4(transport, &whole, options);
            kind = if is_tcp { Segmentation::Tcp4 } else { kind };
        }
        let mut packets = segment(&header(transport, kind(size)), &whole);
        prop_assert_eq!(packets.len(), length.div_ceil(usize::from(size)));
        for packet in &packets {
            prop_assert!(addresses(packet).is_some());
            prop_assert!(has_valid_checksum(transport, packet));
        }
        let pieces = coalesce(&mut packets, true);
        if length.div_ceil(usize::from(size)) <= 64 {
            prop_assert_eq!(pieces.len(), 1);
            let (header, joined) = &pieces[0];
            let expected = if length > usize::from(size) { kind(size) } else { Segmentation::Whole };
            prop_assert_eq!(header.segmentation, expected);
            prop_assert_eq!(joined, &whole);
        }
        // Splitting the pieces again must produce the same packets.
        let mut again = Vec::new();
        for (header, piece) in &pieces {
            again.extend(segment(header, piece));
        }
        let mut packets = segment(&crate::tun::tests::header(transport, kind(size)), &whole);
        prop_assert_eq!(&again, &packets);
        // Packets with complete checksums are not joined and need no work from the kernel.
        let finished = coalesce(&mut packets, false);
        prop_assert_eq!(finished.len(), again.len());
        prop_assert!(finished.iter().all(|(header, _)| *header == VirtioHeader::WHOLE));
    }

    #[test]
    fn random_bytes_from_the_tun_device_never_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300), kind in 0u8..6,
    ) {
        process_arbitrary_bytes(bytes, kind);
    }
}

fn process_arbitrary_bytes(mut bytes: Vec<u8>, kind: u8) {
    if let Some(place) = bytes.get_mut(1) {
        *place = [0, 4, 5, 0x84, 1, *place][usize::from(kind % 6)];
    }
    let Some((header, packet)) = VirtioHeader::read(&bytes) else { return };
    let _ = pending_checksum_offsets(&header, packet);
    let _ = crate::tun::packet::packet_too_big(packet, 1_280);
    if let Some((start, offset)) = header.checksum {
        complete_checksum(&mut packet.to_vec(), usize::from(start), usize::from(offset));
    }
    let Some(found) = Segmenter::new(&header, packet) else { return };
    for index in 0..found.count.min(100) {
        let mut out = vec![0; found.packet_length(index)];
        found.write(index, &mut out);
    }
    let mut packets: Vec<_> = packet.chunks(60).map(<[u8]>::to_vec).collect();
    coalesce(&mut packets, true);
    let mut same = vec![packet.to_vec(); 3];
    coalesce(&mut same, true);
}

#[test]
fn fuzzed_packets_from_the_tun_device_never_panic() {
    bolero::check!().with_iterations(2_000).with_type::<(Vec<u8>, u8)>().for_each(
        |(bytes, kind)| {
            process_arbitrary_bytes(bytes.clone(), *kind);
            let mut plausible = packet(Transport::Tcp, 3, bytes);
            if kind % 2 == 0 {
                plausible = over_ipv4(Transport::Tcp, &plausible, 0);
            }
            for (at, byte) in bytes.iter().enumerate() {
                let place = at * 7 % plausible.len();
                plausible[place] ^= byte;
            }
            let mut with_header = header(Transport::Tcp, Segmentation::Tcp(100)).bytes().to_vec();
            with_header.extend_from_slice(&plausible);
            process_arbitrary_bytes(with_header, *kind);
        },
    );
}

fn segments() -> Vec<Vec<u8>> {
    let whole = packet(Transport::Tcp, 3, &[7; 5_000]);
    segment(&header(Transport::Tcp, Segmentation::Tcp(1_000)), &whole)
}

#[test]
fn packets_that_do_not_continue_a_flow_are_not_coalesced() {
    let changes: [fn(&mut Vec<u8>); 8] = [
        |packet| packet[41] ^= 1,                  // source port
        |packet| packet[23] ^= 1,                  // source address
        |packet| packet[7] ^= 1,                   // hop limit
        |packet| packet[1] ^= 0x20,                // traffic class (ECN)
        |packet| packet[TCP_SEQUENCE_AT + 3] ^= 1, // a gap
        |packet| packet[51] ^= 1,                  // acknowledgement
        |packet| packet[65] ^= 1,                  // an option
        |packet| packet[TCP_FLAGS_AT] |= SYN,
    ];
    assert_eq!(coalesce(&mut segments(), true).len(), 1);
    for (index, change) in changes.into_iter().enumerate() {
        let mut packets = segments();
        change(&mut packets[2]);
        let pieces = coalesce(&mut packets, true);
        let lengths: Vec<_> = pieces.iter().map(|(_, piece)| piece.len()).collect();
        assert_eq!(lengths, [2_072, 1_072, 2_072], "change {index}");
    }
}

#[test]
fn ipv4_packets_of_another_source_or_fragments_are_not_coalesced() {
    for at in [1, 6, 8, 15, 19, 21] {
        let over_ipv4 = |packet: &Vec<u8>| over_ipv4(Transport::Tcp, packet, 0);
        let mut packets: Vec<_> = segments().iter().map(over_ipv4).collect();
        packets[2][at] ^= 0x20;
        assert_eq!(coalesce(&mut packets, true).len(), 3, "byte {at}");
    }
}

#[test]
fn tcp_push_flag_ends_a_coalesced_packet_and_stays_on_the_last_segment() {
    let mut packets = segments();
    packets[1][TCP_FLAGS_AT] |= PSH;
    let pieces = coalesce(&mut packets, true);
    assert_eq!(pieces.len(), 2);
    assert_eq!(pieces[0].1[TCP_FLAGS_AT], ACK | PSH);
    assert_eq!(pieces[1].1[TCP_FLAGS_AT], ACK);
    // Only the first segment reports the reduced window, and only the last one the end of the data.
    let mut whole = packet(Transport::Tcp, 0, &[7; 3_000]);
    whole[TCP_FLAGS_AT] = ACK | CWR | PSH | FIN;
    let packets = segment(&header(Transport::Tcp, Segmentation::Tcp(1_000)), &whole);
    let flags: Vec<u8> = packets.iter().map(|packet| packet[TCP_FLAGS_AT]).collect();
    assert_eq!(flags, [ACK | CWR, ACK, ACK | PSH | FIN]);
}

#[test]
fn only_checksums_that_the_receiver_cannot_complete_are_completed() {
    let mut echo = packet(Transport::Udp, 0, b"ping");
    assert_eq!(pending_checksum_offsets(&header(Transport::Udp, Segmentation::Whole), &echo), None);
    echo[6] = 58;
    let place = pending_checksum_offsets(&header(Transport::Udp, Segmentation::Whole), &echo);
    assert_eq!(place, Some((40, 6)));
    assert!(!complete_checksum(&mut echo, 40, 20));
    assert!(!complete_checksum(&mut echo, 4_000, 6));
}
