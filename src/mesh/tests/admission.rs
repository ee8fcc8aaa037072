//! Tests of join requests.

use std::collections::BTreeSet;

use super::*;
use crate::output::JoinRequestId;

const TICKET: usize = 7;

/// Returns a host that accepts a ticket, and a machine that requests to join with it.
fn joining(loss_percent: u32, request: &[u8]) -> NetworkSimulation {
    let mut sim = NetworkSimulation::new(2, 30);
    sim.loss_percent = loss_percent;
    for index in 0..2 {
        sim.start(index);
        let only: Vec<_> = sim.peers(|_| true).into_iter().skip(index).take(1).collect();
        sim.set_peers(index, only);
    }
    let invitations = BTreeSet::from([key(TICKET).node_id()]);
    sim.with_mesh(0, |mesh| mesh.set_invitations(invitations));
    let now = sim.now;
    let host = sim.machines[0].id;
    let endpoints = vec![sim.machines[0].endpoint];
    sim.with_mesh(1, |mesh| {
        mesh.request_join(now, &key(TICKET), host, endpoints, request.to_vec());
    });
    sim
}

fn received_request(sim: &NetworkSimulation) -> Option<(JoinRequestId, Vec<u8>)> {
    sim.machines[0].outputs.iter().rev().find_map(|output| match output {
        MeshOutput::JoinRequested { join_request, invitation, request, .. } => {
            assert_eq!(*invitation, key(TICKET).node_id());
            Some((*join_request, request.to_vec()))
        }
        _ => None,
    })
}

fn received_response(sim: &NetworkSimulation) -> Option<Vec<u8>> {
    sim.machines[1].outputs.iter().find_map(|output| match output {
        MeshOutput::JoinResponseReceived { response } => Some(response.to_vec()),
        _ => None,
    })
}

#[test]
fn join_request_and_response_arrive_despite_packet_loss() {
    let request: Vec<u8> = (0..30_000u32).map(|index| index.to_be_bytes()[3]).collect();
    let response: Vec<u8> = (0..60_000u32).map(|index| (index * 7).to_be_bytes()[3]).collect();
    let mut sim = joining(20, &request);
    sim.run_until(seconds(20), |sim| received_request(sim).is_some());
    let (join_request, delivered_request) = received_request(&sim).unwrap();
    assert_eq!(delivered_request, request);
    sim.run(seconds(3));
    let now = sim.now;
    sim.with_mesh(0, |mesh| mesh.respond_to_join(now, join_request, response.clone()));
    sim.run_until(seconds(20), |sim| received_response(sim).is_some());
    assert_eq!(received_response(&sim), Some(response));
    sim.run(seconds(70));
    assert_eq!((sim.mesh(0).indices.len(), sim.mesh(1).indices.len()), (0, 0));
    assert_eq!((sim.link_count(0), sim.link_count(1)), (0, 0));
}

#[test]
fn empty_join_request_and_response_are_delivered() {
    let mut sim = joining(0, b"");
    sim.run_until(seconds(1), |sim| received_request(sim).is_some());
    let (join_request, request) = received_request(&sim).unwrap();
    assert!(request.is_empty());
    let now = sim.now;
    sim.with_mesh(0, |mesh| mesh.respond_to_join(now, join_request, Vec::new()));
    sim.run_until(seconds(1), |sim| received_response(sim).is_some());
}

#[test]
fn revoked_ticket_cannot_request_to_join() {
    let mut sim = joining(0, b"please");
    sim.with_mesh(0, |mesh| mesh.set_invitations(BTreeSet::new()));
    sim.run(seconds(30));
    assert_eq!(received_request(&sim), None);
    let invitations = BTreeSet::from([key(TICKET).node_id()]);
    sim.with_mesh(0, |mesh| mesh.set_invitations(invitations));
    sim.run_until(seconds(40), |sim| received_request(sim).is_some());
    sim.with_mesh(0, |mesh| mesh.set_invitations(BTreeSet::new()));
    assert_eq!(sim.mesh(0).indices.len(), 0);
}

#[test]
fn join_request_is_repeated_when_the_member_restarts() {
    let mut sim = joining(0, b"please");
    sim.run_until(seconds(1), |sim| received_request(sim).is_some());
    sim.start(0);
    let own_only: Vec<_> = sim.peers(|_| true).into_iter().take(1).collect();
    sim.set_peers(0, own_only);
    let invitations = BTreeSet::from([key(TICKET).node_id()]);
    sim.with_mesh(0, |mesh| mesh.set_invitations(invitations));
    sim.machines[0].outputs.clear();
    sim.run_until(seconds(10), |sim| received_request(sim).is_some());
}

#[test]
fn ticket_key_cannot_create_a_mesh_link() {
    let mut sim = NetworkSimulation::new(8, 31);
    sim.start(0);
    sim.start(TICKET);
    let own_only: Vec<_> = sim.peers(|_| true).into_iter().take(1).collect();
    sim.set_peers(0, own_only);
    let invitations = BTreeSet::from([key(TICKET).node_id()]);
    sim.with_mesh(0, |mesh| mesh.set_invitations(invitations));
    sim.run(seconds(10));
    assert_eq!(sim.link_count(0), 0);
    assert_eq!(received_request(&sim), None);
}
