//! Tests of attacks on data packets: injection from outside, changes by a relay, and replays.

use super::*;
use crate::data_plane::header::{
    AAD_OFFSET, HEADROOM, Header, OVERHEAD, ROUTE_OFFSET, SEALED_OFFSET,
};

/// Signs a datagram for the next hop, as the relay can.
fn sign_as_relay(datagram: &mut [u8], counter: u64) {
    let sender = HopSigner::new(&[23; 32], 3 << 16 | 2);
    for _ in 0..=counter {
        sender.sign(datagram).unwrap();
    }
}

#[test]
fn packets_altered_between_neighbours_are_dropped() {
    for suite in SUITES {
        let planes = row(suite);
        let datagram = sealed(&planes, b"some payload");
        let payload_at = SEALED_OFFSET..datagram.len() - 16;
        for place in (0..datagram.len()).filter(|place| !payload_at.contains(place)) {
            for bit in 0..8 {
                let mut altered = datagram.clone();
                altered[place] ^= 1 << bit;
                let verdict = planes[1].receive(NOW, endpoint(1), &mut altered);
                let other_kind = place < 4 && verdict == PacketAction::Control;
                assert!(other_kind || verdict == PacketAction::Drop, "byte {place}");
            }
        }
        assert!(planes[1].take_events().is_empty());
        let verdict =
            planes[1].receive(NOW, endpoint(1), &mut datagram.clone()) != PacketAction::Drop;
        assert!(verdict);
    }
}

#[test]
fn relay_can_change_only_the_ttl_of_a_packet() {
    let planes = row(Suite::Aes256Gcm);
    let datagram = sealed(&planes, b"some payload");
    let mut counter = 0;
    for place in AAD_OFFSET..datagram.len() {
        let mut altered = datagram.clone();
        altered[place] ^= 0x10;
        sign_as_relay(&mut altered, counter);
        counter += 1;
        assert_eq!(
            planes[2].receive(NOW, endpoint(2), &mut altered),
            PacketAction::Drop,
            "byte {place}"
        );
    }
    let mut late = datagram.clone();
    late[ROUTE_OFFSET] -= 1;
    sign_as_relay(&mut late, counter);
    let mut expected = b"some payload".to_vec();
    assert_eq!(planes[2].receive(NOW, endpoint(2), &mut late), delivered(1, &mut expected));
}

#[test]
fn repeated_packets_are_dropped_by_relay_and_destination() {
    for suite in SUITES {
        let planes = row(suite);
        let first = sealed(&planes, b"payload");
        let mut passed = first.clone();
        let verdict = planes[1].receive(NOW, endpoint(1), &mut passed);
        assert_eq!(verdict, to_third());
        assert_eq!(planes[1].receive(NOW, endpoint(1), &mut first.clone()), PacketAction::Drop);
        let mut opened = passed.clone();
        let verdict = planes[2].receive(NOW, endpoint(2), &mut opened);
        assert!(matches!(verdict, PacketAction::Deliver { .. }));
        assert_eq!(planes[2].receive(NOW, endpoint(2), &mut passed.clone()), PacketAction::Drop);
    }
    // The relay signs a copy again, but the destination has already received the original.
    let planes = row(Suite::Aes256Gcm);
    let datagram = sealed(&planes, b"payload");
    for (counter, expected) in [(0, true), (1, false), (2, false)] {
        let mut copy = datagram.clone();
        sign_as_relay(&mut copy, counter);
        let verdict = planes[2].receive(NOW, endpoint(2), &mut copy);
        assert_eq!(matches!(verdict, PacketAction::Deliver { .. }), expected);
    }
}

#[test]
fn packets_reflected_to_their_sender_are_dropped() {
    for suite in SUITES {
        let planes = row(suite);
        let mut datagram = sealed(&planes, b"payload");
        assert_eq!(planes[0].take_events(), [PlaneEvent::LinkInUse(address(2))]);
        assert_eq!(planes[0].receive(NOW, endpoint(2), &mut datagram), PacketAction::Drop);
        assert!(planes[0].take_events().is_empty());
    }
}

#[test]
fn packets_with_a_forged_source_are_dropped() {
    let planes = row(Suite::Aes256Gcm);
    let mut datagram = sealed(&planes, b"payload");
    let mut header = Header::read(&datagram).unwrap();
    header.source = address(2);
    header.write(&mut datagram).unwrap();
    sign_as_relay(&mut datagram, 0);
    assert_eq!(planes[2].receive(NOW, endpoint(2), &mut datagram), PacketAction::Drop);
    // A packet for an unknown session is dropped too.
    header.session = 7;
    header.write(&mut datagram).unwrap();
    sign_as_relay(&mut datagram, 1);
    planes[2].take_events().clear();
    assert_eq!(planes[2].receive(NOW, endpoint(2), &mut datagram), PacketAction::Drop);
    let unknown = PlaneEvent::SessionUnknown { peer: address(2), neighbour: address(2) };
    assert_eq!(planes[2].take_events(), [unknown]);
}

#[test]
fn truncated_and_arbitrary_packets_are_dropped() {
    let planes = row(Suite::Aes256Gcm);
    let datagram = sealed(&planes, b"some payload");
    for length in 0..datagram.len() {
        let mut short = datagram[..length].to_vec();
        let verdict = planes[1].receive(NOW, endpoint(1), &mut short);
        assert_eq!(verdict == PacketAction::Drop, length >= 4, "{length}");
    }
    bolero::check!().with_iterations(5000).for_each(|bytes: &[u8]| {
        let mut datagram = vec![1, 4, 0, 0];
        datagram.extend_from_slice(bytes);
        if let Some(header) = Header::read(&datagram) {
            let mut again = datagram.clone();
            header.write(&mut again).unwrap();
            assert_eq!(Header::read(&again), Some(header));
        }
        assert_eq!(planes[1].receive(NOW, endpoint(1), &mut datagram), PacketAction::Drop);
        assert!(planes[1].take_events().is_empty());
    });
    const { assert!(HEADROOM + 16 == OVERHEAD && OVERHEAD <= 96) };
}

#[test]
fn only_the_newest_packet_can_change_the_endpoint_of_a_neighbour() {
    let planes = row(Suite::Aes256Gcm);
    let [mut first, mut second] = [b"one", b"two"].map(|payload| sealed(&planes, payload));
    let moved = |source: u16, datagram: &mut [u8]| {
        planes[1].receive(NOW, endpoint(source), datagram);
        let events = planes[1].take_events();
        events.into_iter().any(|event| matches!(event, PlaneEvent::LinkMoved { .. }))
    };
    assert!(moved(9, &mut second));
    assert!(!moved(8, &mut first));
}
