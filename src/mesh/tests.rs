//! Tests of whole meshes in a simulated network.

use std::time::Duration;

use raptor_model::Timestamp;

use crate::core::SEND_LENGTH_MAX;
use crate::data_plane::PayloadType;
use crate::fixture::key;
use crate::output::{AgentProtocol, MeshOutput, SendError};
use crate::sim::{NetworkSimulation, SentDatagram, SimulatedNatKind, seconds};

pub(crate) mod admission;
mod challenges;
pub(crate) mod false_metrics;
mod fuzz;
mod hostile;
pub(crate) mod link_failure;
pub(crate) mod link_modes;
pub(crate) mod nat;
mod paths;
pub(crate) mod reconnect;
pub(crate) mod scale;
pub(crate) mod session_hijacking;
mod sessions;
mod snapshots;
mod topologies;

fn is_down(output: &MeshOutput) -> bool {
    matches!(output, MeshOutput::LinkDown(_))
}

/// Sends a payload from one machine to another. Returns whether it arrives within a second.
fn delivers(sim: &mut NetworkSimulation, from: usize, to: usize) -> bool {
    let source = sim.machines[from].id;
    let destination = sim.machines[to].id;
    let payload = vec![7; SEND_LENGTH_MAX];
    let before = sim.machines[to].outputs.len();
    let now = sim.now;
    let sent =
        sim.with_mesh(from, |mesh| mesh.send(now, destination, AgentProtocol::Stream, &payload));
    sim.run(seconds(1));
    let expected =
        MeshOutput::Deliver { source, protocol: AgentProtocol::Stream, payload: payload.into() };
    sent.is_ok() && sim.machines[to].outputs[before..].contains(&expected)
}

#[test]
fn two_machines_that_dial_each_other_at_once_get_one_link() {
    let mut sim = NetworkSimulation::running(2, 1);
    sim.run(Duration::from_millis(5));
    assert!(sim.is_connected(&[0, 1]));
    sim.run(seconds(20));
    for index in 0..2 {
        assert_eq!(sim.count_outputs(index, |output| matches!(output, MeshOutput::LinkUp(_))), 1);
        assert_eq!(sim.count_outputs(index, is_down), 0);
    }
    assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 1, 0));
}

#[test]
fn evicted_machine_gets_its_notice_but_no_link_and_a_stranger_gets_nothing() {
    let mut sim = NetworkSimulation::running(3, 1);
    sim.cut(1, 2);
    sim.run(seconds(5));

    let notices = [(sim.machines[1].id, b"notice".to_vec())].into();
    sim.with_mesh(0, |mesh| mesh.set_eviction_notices(notices));
    sim.set_peers(0, Vec::new());
    sim.run(seconds(30));

    let expected = MeshOutput::Evicted { sender: sim.machines[0].id, notice: b"notice".to_vec() };
    assert!(sim.machines[1].outputs.contains(&expected));
    assert_eq!(sim.count_outputs(2, |output| matches!(output, MeshOutput::Evicted { .. })), 0);
    assert_eq!(sim.link_count(1), 0);
    assert_eq!(sim.mesh(0).indices.len(), 0);
}

#[test]
fn introduction_reaches_only_a_member_that_does_not_know_its_sender_and_opens_no_link() {
    let mut sim = NetworkSimulation::running(3, 1);
    let parts = vec![vec![1; crate::INTRODUCTION_PART_MAX], vec![2]];
    sim.with_mesh(1, |mesh| mesh.set_introduction(parts.clone()));
    sim.set_peers(0, Vec::new());
    sim.run(seconds(30));

    let sender = sim.machines[1].id;
    let source = sim.machines[1].endpoint;
    for part in parts {
        assert!(sim.machines[0].outputs.contains(&MeshOutput::Introduced { sender, source, part }));
    }
    assert_eq!(sim.count_outputs(2, |output| matches!(output, MeshOutput::Introduced { .. })), 0);
    assert_eq!(sim.link_count(0), 0);
    assert_eq!(sim.mesh(0).indices.len(), 0);
}

#[test]
fn members_without_a_direct_link_reach_each_other_through_a_relay() {
    let mut sim = NetworkSimulation::running(3, 2);
    sim.cut(0, 2);
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
    assert_eq!(sim.route(0, 2), Some((1, 2)));
    assert!(delivers(&mut sim, 0, 2));
    assert!(delivers(&mut sim, 2, 0));
}

#[test]
fn chain_of_six_members_delivers_packets_and_keeps_its_links() {
    let mut sim = NetworkSimulation::running(6, 3);
    for one in 0..6 {
        for other in one + 2..6 {
            sim.cut(one, other);
        }
    }
    sim.run_until(seconds(15), |sim| sim.is_connected(&[0, 1, 2, 3, 4, 5]));
    assert_eq!(sim.route(0, 5), Some((1, 5)));
    assert!(delivers(&mut sim, 0, 5));
    let links: Vec<_> = (0..6).map(|index| sim.link_count(index)).collect();
    sim.run(seconds(200));
    assert!(sim.is_connected(&[0, 1, 2, 3, 4, 5]), "needed links are kept");
    assert_eq!(links, (0..6).map(|index| sim.link_count(index)).collect::<Vec<_>>());
}

#[test]
fn fifty_members_connect_with_few_links_and_little_idle_traffic() {
    let all: Vec<_> = (0..50).collect();
    let mut sim = NetworkSimulation::running(50, 4);
    sim.run_until(seconds(3), |sim| sim.is_connected(&all));
    sim.run(seconds(120));
    assert!(all.iter().all(|index| sim.link_count(*index) <= 6));
    assert!(all.iter().all(|from| {
        all.iter().all(|to| from == to || sim.route(*from, *to).is_some_and(|(_, hops)| hops <= 6))
    }));
    let before = sim.sent_count;
    sim.run(seconds(60));
    // There are 150 links, each with a ping and a pong every 0.8 to 1 s. New keys and link state
    // are rare.
    let rate = (sim.sent_count - before) / 60;
    assert!(rate <= 150 * 2 * 5 / 4 + 30, "{rate} datagrams a second when idle");
    assert!(all.iter().all(|index| sim.count_outputs(*index, is_down) <= 12));
}

#[test]
fn partitioned_cluster_reconnects_when_the_network_heals() {
    let mut sim = NetworkSimulation::running(8, 5);
    let left = [0, 1, 2, 3];
    let right = [4, 5, 6, 7];
    let all = [left, right].concat();
    sim.run_until(seconds(3), |sim| sim.is_connected(&all));
    for one in left {
        for other in right {
            sim.cut(one, other);
        }
    }
    sim.run(seconds(6));
    assert!(sim.is_connected(&left) && sim.is_connected(&right));
    assert!(left.iter().all(|from| right.iter().all(|to| sim.route(*from, *to).is_none())));
    // Gossip detects the failure.
    for index in 0..8 {
        let peers = sim.peers(|other| (other < 4) == (index < 4));
        sim.set_peers(index, peers);
    }
    sim.run(seconds(600));
    sim.heal();
    sim.run_until(seconds(40), |sim| sim.is_connected(&all));
    assert!(delivers(&mut sim, 0, 7));
}

#[test]
fn two_separated_members_reconnect_within_two_seconds() {
    let mut sim = NetworkSimulation::running(2, 6);
    sim.cut(0, 1);
    sim.run(seconds(600));
    sim.heal();
    sim.run_until(seconds(2), |sim| sim.is_connected(&[0, 1]));
}

#[test]
fn restarted_member_is_reachable_again_within_half_a_second() {
    let mut sim = NetworkSimulation::running(4, 7);
    let all = [0, 1, 2, 3];
    sim.run_until(seconds(3), |sim| sim.is_connected(&all));
    sim.run(seconds(10));
    sim.start(1);
    sim.run_until(Duration::from_millis(500), |sim| sim.is_connected(&all));
    // The others use the old keys until the first packet of the restarted machine arrives.
    sim.run(Duration::from_millis(5));
    assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 1, 3));
    assert_eq!(sim.count_outputs(0, is_down), 0);
}

#[test]
fn machine_whose_clock_was_set_back_reconnects() {
    let mut sim = NetworkSimulation::running(3, 8);
    sim.cut(0, 2);
    sim.run_until(seconds(3), |sim| sim.is_connected(&[0, 1, 2]));
    sim.start_at(2, Timestamp::from_millis(5));
    sim.run_until(seconds(10), |sim| sim.is_connected(&[0, 1, 2]));
    assert!(delivers(&mut sim, 0, 2) && delivers(&mut sim, 2, 0));
}

#[test]
fn links_survive_twenty_percent_packet_loss() {
    let all: Vec<_> = (0..10).collect();
    let mut sim = NetworkSimulation::new(10, 9);
    sim.loss_percent = 20;
    sim.delay = Duration::from_millis(20);
    for index in &all {
        sim.start(*index);
    }
    sim.run_until(seconds(10), |sim| sim.is_connected(&all));
    // Links that only replaced others temporarily are closed again.
    sim.run(seconds(90));
    for machine in &mut sim.machines {
        machine.outputs.clear();
    }
    sim.run(seconds(300));
    assert!(sim.is_connected(&all));
    let downs: usize = all.iter().map(|index| sim.count_outputs(*index, is_down)).sum();
    assert_eq!(downs, 0, "links were given up");
}

#[test]
fn machine_keeps_its_link_when_its_address_changes() {
    let mut sim = NetworkSimulation::running(2, 10);
    sim.run(seconds(3));
    sim.machines[1].endpoint = "10.9.9.9:1000".parse().unwrap();
    sim.run(seconds(5));
    assert_eq!(sim.mesh(0).link_endpoint(sim.machines[1].id), Some(sim.machines[1].endpoint));
    assert_eq!(sim.count_outputs(0, is_down) + sim.count_outputs(1, is_down), 0);
    assert!(
        sim.machines[1].outputs.contains(&MeshOutput::ObservedAddress(sim.machines[1].endpoint))
    );
    assert!(delivers(&mut sim, 0, 1));
}

#[test]
fn link_keys_are_renewed_without_interruption() {
    let mut sim = NetworkSimulation::running(2, 11);
    for _ in 0..30 {
        sim.run(seconds(30));
        assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 1, 0));
    }
    assert_eq!(sim.count_outputs(0, is_down) + sim.count_outputs(1, is_down), 0);
    let current = |index: usize| {
        let links = &sim.mesh(index).links;
        let age = |link: &crate::neighbour::Neighbour| {
            sim.now.since(link.sessions.current.as_ref().unwrap().created_at)
        };
        links.values().map(age).max().unwrap()
    };
    assert!(current(0) < seconds(140) && current(1) < seconds(140));
    assert!(sim.mesh(0).indices.len() <= 3, "indices of old sessions are freed");
}

#[test]
fn unreachable_first_endpoint_delays_a_link_only_briefly() {
    let mut sim = NetworkSimulation::new(2, 12);
    let mut peers = sim.peers(|_| true);
    for peer in &mut peers {
        peer.endpoints.insert(0, "192.0.2.1:9".parse().unwrap());
    }
    for index in 0..2 {
        sim.start(index);
        sim.set_peers(index, peers.clone());
    }
    sim.run_until(Duration::from_millis(600), |sim| sim.is_connected(&[0, 1]));
}

#[test]
fn packets_are_queued_until_the_link_is_established() {
    let mut sim = NetworkSimulation::running(2, 13);
    let id = sim.machines[1].id;
    let now = sim.now;
    sim.with_mesh(0, |mesh| mesh.handle_timeout(now));
    for count in 0..9 {
        let sent = sim.with_mesh(0, |mesh| mesh.send(now, id, AgentProtocol::Gossip, &[count]));
        assert_eq!(sent, if count < 8 { Ok(()) } else { Err(SendError::QueueFull(id)) });
    }
    sim.run(Duration::from_millis(20));
    assert_eq!(sim.count_outputs(1, |output| matches!(output, MeshOutput::Deliver { .. })), 8);
}

#[test]
fn undeliverable_ip_packet_is_reported_as_unreachable() {
    let mut sim = NetworkSimulation::running(2, 17);
    let id = sim.machines[1].id;
    sim.cut(0, 1);
    let now = sim.now;
    sim.with_mesh(0, |mesh| mesh.handle_timeout(now));
    for protocol in [PayloadType::Gossip, PayloadType::Ip] {
        assert_eq!(
            sim.with_mesh(0, |mesh| mesh.send_payload(now, id, protocol, b"packet")),
            Ok(())
        );
    }
    sim.run(seconds(2));
    let returned = |output: &MeshOutput| matches!(output, MeshOutput::Unreachable { .. });
    assert_eq!(sim.count_outputs(0, returned), 1);
}

#[test]
fn send_reports_why_a_packet_cannot_be_sent() {
    let mut sim = NetworkSimulation::running(2, 14);
    sim.cut(0, 1);
    let now = sim.now;
    let [own, peer, stranger] = [0, 1, 5].map(|index| key(index).node_id());
    let mut send = |to, length: usize| {
        sim.with_mesh(0, |mesh| mesh.send(now, to, AgentProtocol::Gossip, &vec![0; length]))
    };
    assert_eq!(send(own, 1), Err(SendError::ToItself));
    assert_eq!(send(stranger, 1), Err(SendError::Unknown(stranger)));
    assert_eq!(send(peer, 1), Err(SendError::NoRoute(peer)));
    let limit = SEND_LENGTH_MAX;
    assert_eq!(send(peer, limit + 1), Err(SendError::TooLong { length: limit + 1, limit }));
}

#[test]
fn shutdown_closes_the_link_at_the_peer_at_once() {
    let mut sim = NetworkSimulation::running(2, 15);
    sim.run(seconds(2));
    let now = sim.now;
    sim.with_mesh(1, |mesh| mesh.shutdown(now));
    assert_eq!(sim.mesh(1).poll_timeout(), None);
    sim.machines[1].mesh = None;
    sim.run(Duration::from_millis(5));
    // The machine's last message was still on its way and arrives here.
    assert_eq!(sim.link_count(0), 0);
}

#[test]
fn route_avoids_a_relay_that_stops_responding() {
    let mut sim = NetworkSimulation::running(4, 16);
    sim.cut(0, 3);
    sim.run_until(seconds(5), |sim| sim.is_connected(&[0, 1, 2, 3]));
    let (middle, _) = sim.route(0, 3).unwrap();
    sim.cut(0, middle);
    sim.run_until(seconds(5), |sim| sim.route(0, 3).is_some_and(|route| route.0 == 3 - middle));
    assert!(delivers(&mut sim, 0, 3));
}
