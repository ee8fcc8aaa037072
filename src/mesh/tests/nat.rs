//! Tests of machines behind NAT routers, and of machines that move.

use std::time::Duration;

use raptor_model::NatKind;

use crate::core::SEND_LENGTH_MAX;
use crate::output::{AgentProtocol, MeshOutput, Peer};
use crate::sim::{NetworkSimulation, SimulatedNatKind, seconds};
use crate::tests::{delivers, is_down};

/// Starts two machines on the internet, and two that are each behind their own NAT router.
fn behind_nats(one: SimulatedNatKind, other: SimulatedNatKind, seed: u8) -> NetworkSimulation {
    let mut sim = NetworkSimulation::new(4, seed);
    let first = sim.routers.add(one, "203.0.113.1", None);
    let second = sim.routers.add(other, "203.0.113.2", None);
    sim.routers.place_behind_router(sim.machines[2].endpoint, first);
    sim.routers.place_behind_router(sim.machines[3].endpoint, second);
    for index in 0..4 {
        sim.start(index);
    }
    sim
}

/// Runs for `time` seconds, and tells all machines the others' addresses every second, as gossip
/// does.
fn run_with_gossip(sim: &mut NetworkSimulation, time: u64) {
    for _ in 0..time {
        let peers: Vec<Peer> = (0..sim.machines.len())
            .map(|index| {
                let machine = &sim.machines[index];
                let mut endpoints = vec![machine.endpoint];
                endpoints.extend(sim.mesh(index).nat().external);
                Peer { id: machine.id, endpoints, alive: true, link_mode: machine.link_mode }
            })
            .collect();
        for index in 0..sim.machines.len() {
            sim.set_peers(index, peers.clone());
        }
        sim.run(seconds(1));
    }
}

fn is_direct(sim: &NetworkSimulation, from: usize, to: usize) -> bool {
    sim.route(from, to).is_some_and(|(hop, hops)| hop == to && hops == 1)
}

const KINDS: [SimulatedNatKind; 4] = [
    SimulatedNatKind::Full,
    SimulatedNatKind::Restricted,
    SimulatedNatKind::PortRestricted,
    SimulatedNatKind::Symmetric,
];

#[test]
fn hole_punching_works_for_all_nat_kinds_that_allow_it() {
    for (row, one) in KINDS.into_iter().enumerate() {
        for (column, other) in KINDS.into_iter().enumerate() {
            let seed = 50 + u8::try_from(row * 4 + column).unwrap();
            let mut sim = behind_nats(one, other, seed);
            // The machines learn external addresses only through hole-punch requests.
            sim.run(seconds(20));
            let kind = |kind| {
                if kind == SimulatedNatKind::Symmetric { NatKind::Symmetric } else { NatKind::Easy }
            };
            assert_eq!(sim.mesh(2).nat().kind, kind(one), "{one:?}");
            assert_eq!(sim.mesh(3).nat().kind, kind(other), "{other:?}");
            let strict = [SimulatedNatKind::PortRestricted, SimulatedNatKind::Symmetric];
            let relayed = (one == SimulatedNatKind::Symmetric && strict.contains(&other))
                || (other == SimulatedNatKind::Symmetric && strict.contains(&one));
            assert_eq!(is_direct(&sim, 2, 3), !relayed, "{one:?} and {other:?}");
            assert_eq!(is_direct(&sim, 3, 2), !relayed, "{one:?} and {other:?}");
            assert!(delivers(&mut sim, 2, 3) && delivers(&mut sim, 3, 2));
        }
    }
}

#[test]
fn machines_with_public_addresses_detect_no_nat() {
    let mut sim = NetworkSimulation::running(4, 70);
    sim.run(seconds(3));
    assert_eq!(sim.mesh(0).nat().kind, NatKind::None);
    assert_eq!(sim.mesh(0).nat().external, []);
}

#[test]
fn machines_behind_the_same_nat_connect_by_local_address() {
    for kind in KINDS {
        let mut sim = NetworkSimulation::new(4, 71);
        let router = sim.routers.add(kind, "203.0.113.1", None);
        for index in [2, 3] {
            sim.routers.place_behind_router(sim.machines[index].endpoint, router);
        }
        for index in 0..4 {
            sim.start(index);
        }
        run_with_gossip(&mut sim, 10);
        assert!(is_direct(&sim, 2, 3) && is_direct(&sim, 3, 2), "{kind:?}");
        let inner = sim.machines[3].endpoint;
        assert_eq!(sim.mesh(2).link_endpoint(sim.machines[3].id), Some(inner));
    }
}

#[test]
fn machines_behind_two_nats_each_connect_directly() {
    let mut sim = NetworkSimulation::new(4, 72);
    for (index, (outer, inner)) in
        [("203.0.113.1", "100.64.0.2"), ("203.0.113.2", "100.64.0.2")].into_iter().enumerate()
    {
        let carrier = sim.routers.add(SimulatedNatKind::PortRestricted, outer, None);
        let home = sim.routers.add(SimulatedNatKind::PortRestricted, inner, Some(carrier));
        sim.routers.place_behind_router(sim.machines[index + 2].endpoint, home);
    }
    for index in 0..4 {
        sim.start(index);
    }
    run_with_gossip(&mut sim, 20);
    assert!(is_direct(&sim, 2, 3) && is_direct(&sim, 3, 2));
}

#[test]
fn failing_hole_punching_is_retried_at_a_low_rate() {
    let mut sim = behind_nats(SimulatedNatKind::Symmetric, SimulatedNatKind::Symmetric, 73);
    run_with_gossip(&mut sim, 600);
    let before = sim.sent_count;
    sim.run(seconds(600));
    // There are five links with two datagrams a second, and a few datagrams for an attempt every
    // 30 s.
    let rate = (sim.sent_count - before) / 600;
    assert!(rate <= 13, "{rate} datagrams a second");
    assert!(!is_direct(&sim, 2, 3) && delivers(&mut sim, 2, 3));
    assert!((2..4).all(|index| sim.count_outputs(index, is_down) == 0));
}

/// Sends a numbered packet every five milliseconds for `time`. Returns the number of lost packets.
fn lost_while(sim: &mut NetworkSimulation, from: usize, to: usize, time: Duration) -> usize {
    let destination = sim.machines[to].id;
    let before = sim.count_outputs(to, |output| matches!(output, MeshOutput::Deliver { .. }));
    let mut sent = 0;
    let end = sim.now + time;
    while sim.now < end {
        for _ in 0..200 {
            let now = sim.now;
            let payload = vec![1; SEND_LENGTH_MAX];
            sim.with_mesh(from, |mesh| {
                mesh.send(now, destination, AgentProtocol::Stream, &payload)
            })
            .unwrap();
            sent += 1;
            sim.run(Duration::from_millis(5));
        }
    }
    sim.run(Duration::from_millis(20));
    sent + before - sim.count_outputs(to, |output| matches!(output, MeshOutput::Deliver { .. }))
}

#[test]
fn traffic_moves_from_a_relay_to_the_direct_link_without_loss() {
    let mut sim = NetworkSimulation::new(4, 74);
    let first = sim.routers.add(SimulatedNatKind::PortRestricted, "203.0.113.1", None);
    let second = sim.routers.add(SimulatedNatKind::PortRestricted, "203.0.113.2", None);
    sim.routers.place_behind_router(sim.machines[2].endpoint, first);
    sim.routers.place_behind_router(sim.machines[3].endpoint, second);
    for index in 0..3 {
        sim.start(index);
    }
    sim.run(seconds(5));
    sim.start(3);
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2, 3]));
    assert!(!is_direct(&sim, 2, 3), "the stream begins on the way through others");
    assert_eq!(lost_while(&mut sim, 2, 3, seconds(15)), 0);
    assert!(is_direct(&sim, 2, 3));
}

#[test]
fn machine_that_moves_behind_another_nat_reconnects_directly() {
    let mut sim =
        behind_nats(SimulatedNatKind::PortRestricted, SimulatedNatKind::PortRestricted, 75);
    run_with_gossip(&mut sim, 20);
    assert!(is_direct(&sim, 2, 3));
    let router = sim.routers.add(SimulatedNatKind::PortRestricted, "203.0.113.3", None);
    let moved = "10.3.0.9:4863".parse().unwrap();
    sim.routers.place_behind_router(moved, router);
    sim.machines[2].endpoint = moved;
    let now = sim.now;
    sim.with_mesh(2, |mesh| mesh.set_local_endpoints(now, vec![moved]));
    // The machines on the internet learn it from the first packet.
    sim.run(Duration::from_millis(10));
    assert!(delivers(&mut sim, 0, 2));
    run_with_gossip(&mut sim, 15);
    assert!(is_direct(&sim, 2, 3) && is_direct(&sim, 3, 2));
    assert_eq!(
        sim.mesh(2).nat().external[0].ip(),
        "203.0.113.3".parse::<std::net::IpAddr>().unwrap()
    );
}

#[test]
fn direct_link_returns_after_a_nat_loses_its_mappings() {
    let mut sim = behind_nats(SimulatedNatKind::PortRestricted, SimulatedNatKind::Restricted, 76);
    run_with_gossip(&mut sim, 20);
    sim.routers.clear_mappings(0);
    run_with_gossip(&mut sim, 15);
    assert!(is_direct(&sim, 2, 3) && is_direct(&sim, 3, 2));
}

#[test]
fn traffic_creates_a_direct_link_between_distant_members() {
    let mut sim = NetworkSimulation::running(24, 77);
    sim.run(seconds(40));
    let far = (1..24).find(|index| sim.route(0, *index).is_some_and(|(_, hops)| hops > 1)).unwrap();
    let links = sim.link_count(0);
    assert_eq!(lost_while(&mut sim, 0, far, seconds(12)), 0);
    assert!(is_direct(&sim, 0, far));
    assert_eq!(sim.link_count(0), links + 1);
    // The link is closed after the traffic has ended.
    sim.run(seconds(120));
    assert_eq!(sim.link_count(0), links);
}
