//! Tests of the data planes of three machines in a row: a sender, a relay and a receiver.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use raptor_model::Moment;
use zeroize::Zeroizing;

use crate::data_plane::e2e_session::{DirectionKeys, E2eSession, SessionIds, Suite};
use crate::data_plane::forwarding_table::{
    DataPlane, OutboundLink, PacketAction, PacketEncryptor, PlaneEvent,
};
use crate::data_plane::fragment::Fragments;
use crate::data_plane::header::PayloadType;
use crate::data_plane::hop_mac::{HopSigner, HopVerifier};
use crate::output::Endpoint;

mod hostile;
mod vectors;

const SUITES: [Suite; 2] = [Suite::ChaCha20Poly1305, Suite::Aes256Gcm];
const NOW: Moment = Moment::at(Duration::from_secs(5));
const REKEY_AFTER: Duration = Duration::from_secs(120);
const REJECT_AFTER: Duration = Duration::from_secs(180);

fn address(number: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, number)
}

fn endpoint(number: u16) -> Endpoint {
    SocketAddr::new([192, 0, 2, 1].into(), 1_000 + number).into()
}

fn keys(suite: Suite, sending: u8, receiving: u8) -> DirectionKeys {
    let sending = Zeroizing::new([sending; 32]);
    let receiving = Zeroizing::new([receiving; 32]);
    DirectionKeys { sending, receiving, suite }
}

/// Sets up the link from machine `here` to machine `there` in the data plane of `here`.
fn link(from: &DataPlane, to: &DataPlane, here: u16, there: u16, sending: u8, receiving: u8) {
    let index = |number: u16, of: u16| u32::from(number) << 16 | u32::from(of);
    let sender = HopSigner::new(&[sending; 32], index(there, here));
    let receiver = HopVerifier::new(&[receiving; 32], index(here, there));
    let outbound = OutboundLink {
        keys: Arc::new(sender),
        endpoint: endpoint(there),
        datagram_max: 1_452,
        traffic: Arc::default(),
    };
    from.set_link(to.own_address(), Some(outbound), [Arc::new(receiver)]);
}

/// Returns the data planes of machines 1, 2 and 3 in a row, with a session between 1 and 3.
fn row(suite: Suite) -> [DataPlane; 3] {
    let planes = [1, 2, 3].map(|number| DataPlane::new(address(number), REKEY_AFTER, REJECT_AFTER));
    let [one, two, three] = &planes;
    link(one, two, 1, 2, 12, 21);
    link(three, two, 3, 2, 32, 23);
    link(two, one, 2, 1, 21, 12);
    link(two, three, 2, 3, 23, 32);

    one.set_routes([(address(2), address(2)), (address(3), address(2))]);
    two.set_routes([(address(1), address(1)), (address(3), address(3))]);
    three.set_routes([(address(2), address(2)), (address(1), address(2))]);

    for (plane, peer, indices, secrets, initiator) in
        [(one, 3, (100, 300), (1, 3), true), (three, 1, (300, 100), (3, 1), false)]
    {
        let (local_index, remote_index) = indices;
        let ids = SessionIds { peer: address(peer), local_index, remote_index, initiator };
        let keys = keys(suite, secrets.0, secrets.1);
        let session = Arc::new(E2eSession::new(suite, &keys, ids, NOW).unwrap());
        plane.set_sessions(address(peer), Some(Arc::clone(&session)), [session], []);
    }
    planes
}

/// Returns an encrypted datagram from the first to the third machine.
fn sealed(planes: &[DataPlane; 3], payload: &[u8]) -> Vec<u8> {
    let sender = planes[0].encryptor_for(NOW, address(3)).unwrap();
    let mut datagram = vec![0; PacketEncryptor::HEADROOM];
    datagram.extend_from_slice(payload);
    datagram.resize(datagram.len() + PacketEncryptor::TAILROOM, 0);
    sender.seal(PayloadType::Stream, &mut datagram).unwrap();
    assert_eq!(sender.endpoint(), endpoint(2));
    datagram
}

/// Returns the expected result at the relay for a datagram to the third machine that fits the path.
fn to_third() -> PacketAction<'static> {
    PacketAction::Forward { destination: endpoint(3), fragments: None }
}

fn delivered(source: u16, payload: &mut [u8]) -> PacketAction<'_> {
    PacketAction::Deliver { source: address(source), protocol: PayloadType::Stream, payload }
}

#[test]
fn payload_crosses_a_relay_unchanged_and_encrypted() {
    for suite in SUITES {
        let planes = row(suite);
        for length in [0, 1, 15, 16, 1_000, 1_357] {
            let mut payload: Vec<u8> =
                (0..length).map(|index: u16| index.to_be_bytes()[1]).collect();
            let mut datagram = sealed(&planes, &payload);
            assert!(length < 16 || !datagram.windows(16).any(|part| part == &payload[..16]));
            let verdict = planes[1].receive(NOW, endpoint(1), &mut datagram);
            assert_eq!(verdict, to_third());
            assert!(length < 16 || !datagram.windows(16).any(|part| part == &payload[..16]));
            let verdict = planes[2].receive(NOW, endpoint(2), &mut datagram);
            assert_eq!(verdict, delivered(1, &mut payload));
        }
        let expected = [
            PlaneEvent::SessionUsed { peer: address(1), index: 300 },
            PlaneEvent::LinkUsed { peer: address(2), index: 3 << 16 | 2, source: endpoint(2) },
        ];
        assert_eq!(planes[2].take_events(), expected);
        assert!(!planes[2].has_events() && planes[2].take_events().is_empty());
    }
}

#[test]
fn relay_fragments_datagrams_that_exceed_the_next_path_mtu() {
    let planes = row(Suite::Aes256Gcm);
    let outbound = planes[1].read().outbound(address(3)).unwrap().clone();
    let receiver = HopVerifier::new(&[32; 32], 2 << 16 | 3);
    planes[1].set_link(
        address(3),
        Some(OutboundLink { datagram_max: 700, ..outbound }),
        [Arc::new(receiver)],
    );
    let mut payload = vec![3; 1_300];
    let mut datagram = sealed(&planes, &payload);
    let verdict = planes[1].receive(NOW, endpoint(1), &mut datagram);
    let PacketAction::Forward { fragments: Some(fragments), .. } = verdict else {
        panic!("{verdict:?}")
    };
    let Fragments { bytes, length } = fragments;
    assert!(length <= 700 && bytes.len() > length * 2);
    let mut whole = None;
    for piece in bytes.chunks(length) {
        assert_eq!(whole, None);
        match planes[2].receive(NOW, endpoint(2), &mut piece.to_vec()) {
            PacketAction::Reassembled(datagram) => whole = Some(datagram),
            verdict => assert_eq!(verdict, PacketAction::Drop),
        }
    }
    let verdict = planes[2].receive(NOW, endpoint(2), whole.as_mut().unwrap());
    assert_eq!(verdict, delivered(1, &mut payload));
}

#[test]
fn data_plane_sends_nothing_without_a_session_or_route() {
    let planes = row(Suite::Aes256Gcm);
    assert!(planes[0].encryptor_for(NOW, address(2)).is_none());
    assert_eq!(planes[0].take_events(), [PlaneEvent::SessionWanted(address(2))]);
    planes[0].set_routes([]);
    assert!(planes[0].encryptor_for(NOW, address(3)).is_none());
    assert!(planes[0].take_events().is_empty());
}

#[test]
fn session_is_renewed_after_two_minutes_and_unusable_after_three() {
    let planes = row(Suite::Aes256Gcm);
    let wanted = |plane: &DataPlane, peer: u16, seconds: u64| {
        let usable =
            plane.encryptor_for(NOW + Duration::from_secs(seconds), address(peer)).is_some();
        let is_wanted = |event: &PlaneEvent| matches!(event, PlaneEvent::SessionWanted(_));
        (usable, plane.take_events().iter().filter(|event| is_wanted(event)).count())
    };
    assert_eq!(wanted(&planes[0], 3, 119), (true, 0));
    assert_eq!(wanted(&planes[0], 3, 120), (true, 1));
    assert_eq!(wanted(&planes[2], 1, 129), (true, 0));
    assert_eq!(wanted(&planes[2], 1, 130), (true, 1));
    assert_eq!(wanted(&planes[0], 3, 179), (true, 1));
    assert_eq!(wanted(&planes[0], 3, 180), (false, 1));
}

#[test]
fn link_with_traffic_is_reported_once_until_a_ping_gets_a_pong() {
    let planes = row(Suite::Aes256Gcm);
    let loaded = |plane: &DataPlane, peer: u16| {
        let event = PlaneEvent::LinkInUse(address(peer));
        plane.take_events().into_iter().filter(|taken| *taken == event).count()
    };
    for _ in 0..3 {
        let mut datagram = sealed(&planes, b"payload");
        planes[1].receive(NOW, endpoint(1), &mut datagram);
    }
    assert_eq!((loaded(&planes[0], 2), loaded(&planes[1], 3)), (1, 1));
    let traffic = planes[0].read().outbound(address(2)).unwrap().traffic.clone();
    traffic.record_pong();
    sealed(&planes, b"payload");
    assert_eq!(loaded(&planes[0], 2), 1);
    let counts = planes[1].read().outbound(address(1)).unwrap().traffic.counts();
    assert_eq!((counts.packets_expected, counts.packets_received), (3, 3));
}

#[test]
fn packets_are_dropped_when_their_ttl_ends_or_they_would_go_back() {
    let planes = row(Suite::ChaCha20Poly1305);
    planes[1].set_routes([(address(3), address(1))]);
    let mut datagram = sealed(&planes, b"payload");
    assert_eq!(planes[1].receive(NOW, endpoint(1), &mut datagram), PacketAction::Drop);
    // The relay and the third machine each route through the other to reach a fourth.
    planes[1].set_routes([(address(3), address(3))]);
    let mut hops = 0;
    let mut datagram = sealed(&planes, b"payload");
    crate::data_plane::header::write_ttl(&mut datagram, 1);
    let sender = planes[0].encryptor_for(NOW, address(3)).unwrap();
    sender.seal(PayloadType::Stream, &mut datagram).unwrap();
    while let PacketAction::Forward { .. } = planes[1].receive(NOW, endpoint(1), &mut datagram) {
        hops += 1;
    }
    assert_eq!(hops, 1);
}
