//! Tests of unauthorised machines and forged packets.

use super::*;
use crate::core::Mesh;
use crate::fixture::cluster;
use crate::settings::MeshSettings;

#[test]
fn evicted_machine_loses_its_links_and_routes() {
    let mut sim = NetworkSimulation::running(3, 20);
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
    let without: Vec<_> = sim.peers(|_| true).into_iter().take(2).collect();
    sim.set_peers(0, without.clone());
    sim.set_peers(1, without);
    assert_eq!(sim.link_count(0), 1);
    sim.run(seconds(60));
    for index in 0..2 {
        assert_eq!(sim.link_count(index), 1);
        assert_eq!(sim.route(index, 2), None);
        let states = sim.mesh(index).link_state.db();
        assert!(states.get(sim.machines[2].id.address()).is_none());
        assert!(sim.mesh(index).indices.len() <= 2);
    }
    assert_eq!(sim.link_count(2), 0);
    let all = sim.peers(|_| true);
    sim.set_peers(0, all.clone());
    sim.set_peers(1, all);
    sim.run_until(seconds(40), |sim| sim.is_connected(&[0, 1, 2]));
}

#[test]
fn machine_with_an_unknown_key_gets_no_response() {
    let mut sim = NetworkSimulation::new(2, 21);
    sim.start(0);
    sim.start(1);
    let own_only: Vec<_> = sim.peers(|_| true).into_iter().take(1).collect();
    sim.set_peers(0, own_only);
    sim.capture = Some(Vec::new());
    sim.run(seconds(30));
    let captured = sim.capture.take().unwrap();
    assert!(captured.iter().any(|sent| sent.destination == sim.machines[0].endpoint));
    assert!(captured.iter().all(|sent| sent.source != sim.machines[0].endpoint));
}

#[test]
fn machine_of_another_cluster_gets_no_link() {
    let mut sim = NetworkSimulation::new(2, 22);
    sim.start(0);
    let settings = MeshSettings::default();
    let wall = Timestamp::from_millis(1_000_000);
    let stranger = Mesh::new(key(1), cluster(1), settings, [9; 32], sim.now, wall);
    sim.machines[1].mesh = Some(stranger);
    let peers = sim.peers(|_| true);
    sim.set_peers(1, peers);
    sim.run(seconds(20));
    assert_eq!((sim.link_count(0), sim.link_count(1)), (0, 0));
}

/// Sends all recorded datagrams to a machine again, from other addresses.
fn replay(sim: &mut NetworkSimulation, captured: &[SentDatagram], to: usize) {
    let endpoint = sim.machines[to].endpoint;
    for sent in captured.iter().filter(|sent| sent.destination == endpoint) {
        sim.post(SentDatagram { source: "203.0.113.5:5".parse().unwrap(), ..sent.clone() });
    }
    sim.run(Duration::from_millis(100));
}

#[test]
fn replayed_packets_do_not_disturb_a_link() {
    let mut sim = NetworkSimulation::new(2, 23);
    sim.capture = Some(Vec::new());
    sim.start(0);
    sim.start(1);
    sim.run(seconds(150));
    let captured = sim.capture.take().unwrap();
    let endpoint = sim.machines[1].endpoint;
    replay(&mut sim, &captured, 0);
    assert_eq!(sim.mesh(0).link_endpoint(sim.machines[1].id), Some(endpoint));
    assert_eq!(sim.count_outputs(0, is_down) + sim.count_outputs(1, is_down), 0);
    assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 1, 0));
    // A restarted machine remembers no timestamps. It responds to old handshakes, but they achieve
    // nothing.
    sim.start(0);
    replay(&mut sim, &captured, 0);
    sim.run_until(seconds(2), |sim| sim.is_connected(&[0, 1]));
    replay(&mut sim, &captured, 0);
    assert_eq!(sim.mesh(0).link_endpoint(sim.machines[1].id), Some(endpoint));
    assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 1, 0));
    sim.run(seconds(10));
    assert_eq!(sim.count_outputs(1, is_down), 0);
}

#[test]
fn handshake_response_is_shorter_than_the_initiation() {
    let mut sim = NetworkSimulation::new(2, 24);
    sim.capture = Some(Vec::new());
    sim.start(0);
    sim.start(1);
    sim.run(Duration::from_millis(10));
    let captured = sim.capture.take().unwrap();
    let length = |kind: u8| {
        captured.iter().filter(move |sent| sent.datagram[1] == kind).map(|sent| sent.datagram.len())
    };
    assert!(length(2).max().unwrap() < length(1).min().unwrap());
}
