//! Tests of attackers, inside and outside the cluster, that try to take over sessions or to
//! overload a machine.

use std::net::{Ipv6Addr, SocketAddr};

use super::*;
use crate::data_plane::Suites;
use crate::fixture::cluster;
use crate::handshake::{HandshakePurpose, Handshaker, SESSION_PROLOGUE};
use crate::peer_sessions::SessionMessage;

/// Returns `count` initiations for a session with machine 0, made with the key of machine `by`.
fn initiations(count: u64, by: usize) -> Vec<Vec<u8>> {
    let side = Handshaker::new(&key(by), cluster(0), SESSION_PROLOGUE, Suites::ALL).unwrap();
    let remote = key(0).node_id().to_x25519();
    let initiation = |number: u64| {
        let (_, noise) = side
            .initiate(
                &remote,
                HandshakePurpose::Session,
                10_000_000 + number,
                5,
                [by.to_be_bytes()[7]; 32],
            )
            .unwrap();
        SessionMessage::Initiation { sender: 7, noise: &noise }.to_bytes()
    };
    (0..count).map(initiation).collect()
}

/// Delivers messages to machine 0 as if machine 1 had forwarded them from `source`. Returns the
/// number of responses.
fn inject(sim: &mut NetworkSimulation, source: Ipv6Addr, messages: &[Vec<u8>]) -> usize {
    let now = sim.now;
    let neighbour = sim.machines[1].id.address();
    sim.with_mesh(0, |mesh| {
        let before = mesh.outputs.len();
        for message in messages {
            mesh.receive_session_message(now, neighbour, source, message);
        }
        mesh.outputs.len() - before
    })
}

fn linked(count: usize, seed: u8) -> NetworkSimulation {
    let mut sim = NetworkSimulation::running(count, seed);
    let all: Vec<_> = (0..count).collect();
    sim.run_until(seconds(3), |sim| sim.is_connected(&all));
    sim.run(seconds(1));
    sim
}

#[test]
fn session_initiation_counts_once_and_only_from_its_own_address() {
    let mut sim = linked(3, 80);
    let [two, one] = [2, 1].map(|index: usize| sim.machines[index].id.address());
    let messages = initiations(2, 2);
    assert_eq!(inject(&mut sim, one, &messages[1..]), 0, "another's address");
    assert_eq!(inject(&mut sim, two, &messages[1..]), 1);
    let session = |sim: &NetworkSimulation| {
        let sessions = &sim.mesh(0).peer_sessions[&two];
        sessions.next.as_ref().map(|(session, _)| session.local_index)
    };
    let established = session(&sim);
    // A copy and an older message change nothing. Without a session the machine starts a handshake
    // itself.
    inject(&mut sim, two, &messages[1..]);
    inject(&mut sim, two, &messages[..1]);
    assert_eq!(session(&sim), established);
    let mut altered = initiations(1, 2);
    altered[0][60] ^= 1;
    inject(&mut sim, two, &altered);
    assert_eq!(session(&sim), established);
}

#[test]
fn evicted_member_cannot_open_a_session_through_a_relay() {
    let mut sim = linked(3, 81);
    let evicted = sim.machines[2].id.address();
    let without: Vec<_> = sim.peers(|_| true).into_iter().take(2).collect();
    sim.set_peers(0, without);
    assert_eq!(inject(&mut sim, evicted, &initiations(5, 2)), 0);
    assert!(!sim.mesh(0).peer_sessions.contains_key(&evicted));
    // The evicted machine cannot use the address of a remaining member either.
    let stayed = sim.machines[1].id.address();
    assert_eq!(inject(&mut sim, stayed, &initiations(5, 2)), 0);
    // The relay still knows the evicted machine, but the packets of its old session are rejected.
    send_from(&mut sim, 2);
    sim.run(seconds(2));
    assert_eq!(sim.count_outputs(0, |output| matches!(output, MeshOutput::Deliver { .. })), 0);
}

fn send_from(sim: &mut NetworkSimulation, from: usize) {
    let now = sim.now;
    let to = sim.machines[0].id;
    let _ = sim.with_mesh(from, |mesh| mesh.send(now, to, AgentProtocol::Gossip, b"let me in"));
}

#[test]
fn eviction_ends_the_sessions_of_the_member_at_once() {
    let mut sim = NetworkSimulation::running(3, 82);
    sim.cut(0, 2);
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
    send_from(&mut sim, 2);
    sim.run(seconds(1));
    let delivered = |sim: &NetworkSimulation| {
        sim.count_outputs(0, |output| matches!(output, MeshOutput::Deliver { .. }))
    };
    assert_eq!(delivered(&sim), 1);
    let without: Vec<_> = sim.peers(|_| true).into_iter().take(2).collect();
    sim.set_peers(0, without);
    send_from(&mut sim, 2);
    sim.run(seconds(5));
    assert_eq!(delivered(&sim), 1);
    assert_eq!(sim.mesh(0).peer_sessions.index_count(), 0);
}

#[test]
fn flood_of_session_initiations_is_limited_without_blocking_others() {
    let mut sim = linked(4, 83);
    let [one, two, three] = [1, 2, 3].map(|index: usize| sim.machines[index].id.address());
    let flood = initiations(300, 2);
    assert_eq!(inject(&mut sim, two, &flood), 8);
    assert_eq!(inject(&mut sim, three, &initiations(1, 3)), 1);
    // There is also a limit for each neighbour, whatever sources it claims, because every
    // initiation costs curve arithmetic.
    let read = (0..400u16)
        .filter(|number| {
            let claimed = Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, *number);
            let now = sim.now;
            sim.with_mesh(0, |mesh| mesh.peer_sessions.rate_limit().take(now, one, claimed))
        })
        .count();
    assert!(read < 256, "{read}");
}

#[test]
fn relay_cannot_read_the_payload() {
    let mut sim = NetworkSimulation::running(3, 84);
    sim.cut(0, 2);
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
    sim.capture = Some(Vec::new());
    let now = sim.now;
    let to = sim.machines[2].id;
    let payload = [0x5a; 600];
    sim.with_mesh(0, |mesh| mesh.send(now, to, AgentProtocol::Stream, &payload)).unwrap();
    sim.run(seconds(1));
    let captured = sim.capture.take().unwrap();
    let long = captured.iter().filter(|sent| sent.datagram.len() > 600).count();
    assert_eq!(long, 2, "one datagram a hop");
    assert!(
        captured.iter().all(|sent| !sent.datagram.windows(8).any(|part| part == &payload[..8]))
    );
}

/// Every packet is repeated late and from other addresses. Nothing is delivered twice.
#[test]
fn replayed_relay_packets_are_not_delivered_again() {
    let mut sim = NetworkSimulation::new(3, 85);
    sim.cut(0, 2);
    for index in 0..3 {
        sim.start(index);
    }
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
    sim.capture = Some(Vec::new());
    for _ in 0..20 {
        send_from(&mut sim, 2);
        sim.run(Duration::from_millis(50));
    }
    let captured = sim.capture.take().unwrap();
    let delivered = |sim: &NetworkSimulation| {
        sim.count_outputs(0, |output| matches!(output, MeshOutput::Deliver { .. }))
    };
    assert_eq!(delivered(&sim), 20);
    let endpoints: Vec<SocketAddr> = sim.machines.iter().map(|machine| machine.endpoint).collect();
    for sent in captured.iter().filter(|sent| sent.datagram[1] == 4) {
        sim.post(sent.clone());
        sim.post(SentDatagram { source: "203.0.113.5:5".parse().unwrap(), ..sent.clone() });
        // Also send it back to its source.
        sim.post(SentDatagram {
            source: sent.destination,
            destination: sent.source,
            ..sent.clone()
        });
    }
    sim.run(seconds(1));
    assert_eq!(delivered(&sim), 20);
    assert_eq!(sim.mesh(0).link_endpoint(sim.machines[1].id), Some(endpoints[1]));
    assert_eq!(sim.mesh(1).link_endpoint(sim.machines[2].id), Some(endpoints[2]));
}

/// A member can send anything in another's name.
#[test]
fn arbitrary_session_messages_never_panic() {
    let mut sim = linked(3, 87);
    let two = sim.machines[2].id.address();
    let valid = initiations(1, 2);
    let now = sim.now;
    let neighbour = sim.machines[1].id.address();
    let mesh = std::sync::Mutex::new(sim.machines[0].mesh.take().unwrap());
    bolero::check!().with_iterations(2000).with_type::<(Vec<u8>, usize, u8)>().for_each(
        |(bytes, offset, bits)| {
            let mut mesh = mesh.lock().unwrap();
            mesh.receive_session_message(now, neighbour, two, bytes);
            let mut altered = valid[0].clone();
            let offset = 5 + offset % (altered.len() - 5);
            altered[offset] ^= bits | 1;
            mesh.receive_session_message(now, neighbour, two, &altered);
            assert!(mesh.poll_output().is_none());
        },
    );
}
