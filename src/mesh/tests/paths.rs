//! Tests of paths that drop long packets without an error.

use super::*;

/// The UDP payload length of an IPv4 packet of 1,280 bytes.
const NARROW: usize = 1_252;

fn mtu(sim: &NetworkSimulation, index: usize) -> usize {
    sim.mesh(index).report().links.first().map_or(0, |link| link.mtu)
}

#[test]
fn path_with_a_reduced_mtu_delivers_again_within_seconds() {
    let mut sim = NetworkSimulation::running(2, 150);
    sim.run(seconds(20));
    assert_eq!((mtu(&sim, 0), mtu(&sim, 1)), (9_000, 9_000));
    // Only one direction is affected. Each side finds its own path MTU.
    sim.path_mtus.insert((0, 1), NARROW);
    let narrowed = sim.now;
    assert!(!delivers(&mut sim, 0, 1), "the long datagram was swallowed");
    while !delivers(&mut sim, 0, 1) {
        assert!(sim.now.since(narrowed) < seconds(5));
    }
    assert!(delivers(&mut sim, 1, 0));
    assert_eq!((mtu(&sim, 0), mtu(&sim, 1)), (1_280, 9_000));
    assert_eq!(sim.count_outputs(0, is_down) + sim.count_outputs(1, is_down), 0);
}

#[test]
fn packets_cross_a_relayed_path_with_a_small_mtu_in_fragments() {
    let mut sim = NetworkSimulation::new(3, 151);
    for pair in [(1, 2), (2, 1)] {
        sim.path_mtus.insert(pair, NARROW);
    }
    sim.cut(0, 2);
    for index in 0..3 {
        sim.start(index);
    }
    sim.run_until(seconds(5), |sim| sim.is_connected(&[0, 1, 2]));
    sim.run(seconds(60));
    // Packets that are too long do not count as loss of the link.
    let losses: Vec<_> = sim.mesh(1).report().links.iter().map(|link| link.loss).collect();
    assert_eq!(losses, [Some(0.0); 2]);
    assert!(delivers(&mut sim, 0, 2) && delivers(&mut sim, 2, 0) && delivers(&mut sim, 1, 2));
}

#[test]
fn route_avoids_a_path_that_carries_only_pings() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 152, &[(0, 1), (1, 2), (0, 2)]);
    sim.run(seconds(10));
    assert_eq!(sim.route(0, 1), Some((1, 1)));
    for pair in [(0, 1), (1, 0)] {
        sim.path_mtus.insert(pair, 400);
    }
    let narrowed = sim.now;
    while sim.route(0, 1) != Some((2, 2)) {
        delivers(&mut sim, 0, 1);
        assert!(sim.now.since(narrowed) < seconds(10));
    }
    assert!(delivers(&mut sim, 0, 1));
}
