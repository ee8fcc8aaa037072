//! Tests of end-to-end sessions: created, renewed, lost and deleted.

use super::*;
use crate::data_plane::{Suite, Suites};
use crate::peer_sessions::PeerSession;

/// Returns three machines in a row, with working links.
fn chain(seed: u8) -> NetworkSimulation {
    let mut sim = NetworkSimulation::running(3, seed);
    sim.cut(0, 2);
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
    sim.run(seconds(1));
    sim
}

fn peer_session(sim: &NetworkSimulation, of: usize, with: usize) -> &PeerSession {
    &sim.mesh(of).peer_sessions[&sim.machines[with].id.address()]
}

/// Returns the local and remote index of the session that encrypts.
fn sealing(sim: &NetworkSimulation, of: usize, with: usize) -> Option<(u32, u32)> {
    let current = peer_session(sim, of, with).current.as_ref()?;
    Some((current.local_index, current.remote_index))
}

fn send(
    sim: &mut NetworkSimulation,
    from: usize,
    to: usize,
    payload: &[u8],
) -> Result<(), SendError> {
    let now = sim.now;
    let id = sim.machines[to].id;
    sim.with_mesh(from, |mesh| mesh.send(now, id, AgentProtocol::Stream, payload))
}

fn received(sim: &NetworkSimulation, by: usize) -> usize {
    sim.count_outputs(by, |output| matches!(output, MeshOutput::Deliver { .. }))
}

#[test]
fn first_packet_to_a_member_takes_one_extra_round_trip() {
    let mut sim = chain(60);
    let start = sim.now;
    send(&mut sim, 0, 2, b"first").unwrap();
    sim.run_until(seconds(1), |sim| received(sim, 2) == 1);
    let first = sim.now - start;
    let start = sim.now;
    send(&mut sim, 0, 2, b"second").unwrap();
    sim.run_until(seconds(1), |sim| received(sim, 2) == 2);
    let second = sim.now - start;
    assert!(first <= second * 3 + Duration::from_millis(1), "{first:?} and {second:?}");
}

#[test]
fn session_handshake_ends_without_a_route_and_restarts_with_one() {
    let mut sim = chain(59);
    sim.machines[2].mesh = None;
    for round in 0..40 {
        // The other machine is gone, and during the attempts the route is lost too.
        let _no_route = send(&mut sim, 0, 2, b"anybody there?");
        if round == 1 {
            sim.cut(0, 1);
        }
        sim.run(Duration::from_millis(250));
    }
    assert!(sim.route(0, 2).is_none() && peer_session(&sim, 0, 2).attempt.is_none());
    sim.start(2);
    sim.mend(0, 1);
    sim.run_until(seconds(40), |sim| sim.is_connected(&[0, 1, 2]));
    assert!(delivers(&mut sim, 0, 2));
}

#[test]
fn simultaneous_session_handshakes_result_in_one_session() {
    for seed in 61..64 {
        let mut sim = chain(seed);
        for round in 0..5 {
            for (from, to) in [(0, 2), (2, 0)] {
                send(&mut sim, from, to, &[round]).unwrap();
            }
        }
        sim.run(Duration::from_millis(100));
        assert_eq!((received(&sim, 0), received(&sim, 2)), (5, 5));
        for (from, to) in [(0, 2), (2, 0)] {
            send(&mut sim, from, to, b"again").unwrap();
        }
        sim.run(Duration::from_millis(100));
        let here = sealing(&sim, 0, 2).unwrap();
        let there = sealing(&sim, 2, 0).unwrap();
        assert_eq!(here, (there.1, there.0));
        assert_eq!((received(&sim, 0), received(&sim, 2)), (6, 6));
    }
}

/// Both directions go through a relay, with loss and reordering. For a day of key changes, every
/// packet that the network delivers arrives exactly once.
#[test]
fn key_renewals_during_a_day_lose_no_packets() {
    const LENGTH: usize = 40;
    let mut sim = chain(64);
    sim.delay = Duration::from_millis(20);
    sim.noise = Duration::from_millis(40);
    for (from, to) in [(0, 2), (2, 0)] {
        send(&mut sim, from, to, &[0; LENGTH]).unwrap();
        sim.run(seconds(1));
    }
    sim.loss_percent = 3;
    let mut sent = 0u64;
    let mut arrived = 0;
    let mut sessions = std::collections::BTreeSet::new();
    sim.lost_data_packets.clear();
    for machine in &mut sim.machines {
        machine.outputs.clear();
    }
    for second in 0..24 * 3_600 {
        for (from, to) in [(0, 2), (2, 0)] {
            send(&mut sim, from, to, &[7; LENGTH]).unwrap();
            sent += 1;
        }
        sim.run(seconds(1));
        if second % 60 == 0 {
            arrived += received(&sim, 0) + received(&sim, 2);
            for machine in &mut sim.machines {
                machine.outputs.clear();
            }
            sessions.insert(sealing(&sim, 0, 2));
        }
    }
    sim.loss_percent = 0;
    sim.run(seconds(1));
    arrived += received(&sim, 0) + received(&sim, 2);
    let carried = crate::data_plane::OVERHEAD + LENGTH;
    let lost = sim.lost_data_packets.iter().filter(|length| **length == carried).count();
    assert_eq!(arrived as u64 + lost as u64, sent);
    assert!(sessions.len() >= 600, "{} sessions", sessions.len());
    assert!(sim.mesh(0).peer_sessions.index_count() <= 4, "indices of old sessions are freed");
}

#[test]
fn session_handshake_succeeds_despite_33_percent_packet_loss() {
    let crosses = |seed: u8| {
        let mut sim = chain(seed);
        sim.loss_percent = 33;
        (0..400).any(|_| {
            let _ = send(&mut sim, 0, 2, &[1]);
            sim.run(Duration::from_millis(50));
            received(&sim, 2) > 0
        })
    };
    // A handshake and a packet cross a link with a loss of a third six times, so some need longer
    // than 20 s.
    let count = (65..85).filter(|seed| crosses(*seed)).count();
    assert!(count >= 12, "{count} of 20 crossed");
}

/// Returns how long a restarted machine takes to receive packets that others send continuously.
fn time_to_receive_after_restart(
    sim: &mut NetworkSimulation,
    from: usize,
    restarted: usize,
) -> Duration {
    for _ in 0..100 {
        send(sim, from, restarted, b"before").unwrap();
        sim.run(Duration::from_millis(5));
    }
    sim.machines[restarted].outputs.clear();
    sim.start(restarted);
    let start = sim.now;
    for _ in 0..1_000 {
        let _ = send(sim, from, restarted, b"after");
        sim.run(Duration::from_millis(1));
        if received(sim, restarted) > 0 {
            return sim.now - start;
        }
    }
    panic!("nothing arrived in a second");
}

#[test]
fn restarted_member_receives_again_after_a_few_round_trips() {
    // The round-trip time is 2 ms with a neighbour and 4 ms through the relay.
    let mut sim = chain(66);
    let neighbour = time_to_receive_after_restart(&mut sim, 1, 0);
    assert!(neighbour <= Duration::from_millis(10), "{neighbour:?}");
    let mut sim = chain(67);
    let through_relay = time_to_receive_after_restart(&mut sim, 0, 2);
    assert!(through_relay <= Duration::from_millis(16), "{through_relay:?}");
}

#[test]
fn lost_session_is_replaced_after_the_next_packet() {
    let mut sim = chain(68);
    send(&mut sim, 0, 2, b"one").unwrap();
    sim.run(seconds(5));
    let address = sim.machines[0].id.address();
    // The machine loses only this session.
    sim.with_mesh(2, |mesh| mesh.drop_sessions(address));
    send(&mut sim, 0, 2, b"lost").unwrap();
    sim.run(Duration::from_millis(12));
    send(&mut sim, 0, 2, b"two").unwrap();
    sim.run(Duration::from_millis(12));
    assert_eq!(received(&sim, 2), 2);
}

#[test]
fn unused_session_is_deleted() {
    let mut sim = chain(69);
    send(&mut sim, 0, 2, b"one").unwrap();
    sim.run(seconds(100));
    assert!(sealing(&sim, 0, 2).is_some());
    sim.run(seconds(110));
    for (of, with) in [(0, 2), (2, 0)] {
        assert_eq!(sealing(&sim, of, with), None);
        assert_eq!(sim.mesh(of).peer_sessions.index_count(), 0);
        let now = sim.now;
        assert!(sim.mesh(of).plane.encryptor_for(now, sim.machines[with].id.address()).is_none());
    }
    send(&mut sim, 2, 0, b"two").unwrap();
    sim.run(Duration::from_millis(20));
    assert_eq!(received(&sim, 0), 1);
}

#[test]
fn machine_whose_clock_was_set_back_gets_a_new_session() {
    let mut sim = chain(70);
    send(&mut sim, 2, 0, b"one").unwrap();
    sim.run(seconds(1));
    sim.start_at(2, Timestamp::from_millis(5));
    sim.run_until(seconds(10), |sim| sim.is_connected(&[0, 1, 2]));
    sim.run(seconds(200));
    sim.machines[0].outputs.clear();
    send(&mut sim, 2, 0, b"two").unwrap();
    sim.run(seconds(1));
    assert_eq!(received(&sim, 0), 1);
}

#[test]
fn session_uses_a_cipher_suite_that_both_ends_support() {
    for (suites, expected) in [
        ([Suites::ALL, Suites::ALL], Suite::Aes256Gcm),
        ([Suites::ALL, Suites::PORTABLE], Suite::ChaCha20Poly1305),
        ([Suites::PORTABLE, Suites::ALL], Suite::ChaCha20Poly1305),
    ] {
        let mut sim = NetworkSimulation::new(3, 71);
        sim.cut(0, 2);
        for index in 0..3 {
            sim.settings.suites = if index == 0 { suites[0] } else { suites[1] };
            sim.start(index);
        }
        sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
        assert!(delivers(&mut sim, 0, 2) && delivers(&mut sim, 2, 0));
        assert_eq!(peer_session(&sim, 0, 2).current.as_ref().unwrap().suite, expected);
        assert_eq!(peer_session(&sim, 2, 0).current.as_ref().unwrap().suite, expected);
    }
}
