//! Tests that decode valid and random bytes.

use super::*;

#[test]
fn mesh_frames_round_trip() {
    let observed = "192.0.2.1:4863".parse().unwrap();
    let probe = PingPayload { token: 9, wanted: true, observed, padded_pings: 3, clock: 7 };
    let one = Ipv6Addr::from(1);
    let two = Ipv6Addr::from(2);
    let routed =
        RoutedPayload { ttl: 3, destination: one, source: two, protocol: 2, payload: b"payload" };
    for frame in [
        Frame::Ping(probe),
        Frame::Pong(PingPayload { wanted: false, ..probe }),
        Frame::Routed(routed),
        Frame::LinkStateUpdate(vec![b"one", b"three"]),
        Frame::LinkStateAck(vec![(one, 1), (two, u64::MAX)]),
        Frame::Close,
        Frame::JoinChunk { total: 7, offset: 3, bytes: b"tail" },
        Frame::JoinAck(5),
    ] {
        let mut bytes = Vec::new();
        frame.write(&mut bytes);
        assert_eq!(Frame::read(&bytes), Some(frame));
    }
}

#[test]
fn arbitrary_mesh_packets_and_frames_never_panic() {
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        let _ = Packet::read(bytes);
        if let Some(frame) = Frame::read(bytes) {
            let mut again = Vec::new();
            frame.write(&mut again);
            assert_eq!(Frame::read(&again), Some(frame));
        }
    });
}
