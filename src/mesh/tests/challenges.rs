//! Tests of address proofs between two meshes.

use std::net::{Ipv6Addr, SocketAddr};

use super::*;
use crate::cookie::{self, write_initiation};
use crate::fixture::cluster;
use crate::handshake::mac_key;
use crate::wire::{CHALLENGE_LENGTH, MAC_LENGTH, write_challenge};

fn false_source(number: u32) -> SocketAddr {
    SocketAddr::new(Ipv6Addr::from_bits(u128::from(number) << 64).into(), 9)
}

/// Replays of a valid initiation come from ten thousand forged addresses while another member
/// connects.
#[test]
fn flood_from_forged_addresses_blocks_nobody_and_is_not_amplified() {
    let mut sim = NetworkSimulation::new(3, 86);
    sim.cut(1, 2);
    sim.start(0);
    sim.capture = Some(Vec::new());
    sim.start(1);
    sim.run(seconds(1));
    let captured = sim.capture.take().unwrap();
    let target = sim.machines[0].endpoint;
    let first = captured.iter().find(|sent| sent.destination == target && sent.datagram[1] == 1);
    let initiation = first.unwrap().datagram.clone();
    sim.capture = Some(Vec::new());
    let read_before = sim.mesh(0).initiations.processed();
    for step in 0..100 {
        for number in 0..100 {
            let source = false_source(step * 100 + number);
            let datagram = initiation.clone();
            sim.post(SentDatagram { source, destination: target, datagram });
        }
        if step == 20 {
            sim.start(2);
        }
        sim.run(Duration::from_millis(10));
    }
    assert!(sim.is_connected(&[0, 2]), "the third got in during the flood");
    let read = sim.mesh(0).initiations.processed() - read_before;
    assert!(read <= 128 + 64 + 4, "{read} first messages were read");
    let captured = sim.capture.take().unwrap();
    let bytes = |sent: &SentDatagram| sent.datagram.len();
    let asked = captured.iter().filter(|sent| sent.source.port() == 9).map(bytes).sum::<usize>();
    let response_bytes =
        captured.iter().filter(|sent| sent.destination.port() == 9).map(bytes).sum::<usize>();
    assert!(response_bytes > 0 && response_bytes * 2 < asked, "{response_bytes} bytes for {asked}");
}

#[test]
fn initiation_shorter_than_a_challenge_is_not_challenged() {
    let mut sim = NetworkSimulation::running(2, 87);
    sim.run(seconds(1));
    let now = sim.now;
    let target = key(0).node_id();
    let mut responses = |noise: &[u8]| {
        let datagram = write_initiation(7, noise, &mac_key(&target, cluster(0)));
        let responses = (0..300).map(|number| {
            sim.with_mesh(0, |mesh| {
                mesh.handle_datagram(now, false_source(number), &mut datagram.clone());
                let response = mesh.poll_output();
                assert!(mesh.poll_output().is_none());
                response
            })
        });
        let lengths = responses.flatten().map(|output| match output {
            MeshOutput::Transmit { datagram, .. } => datagram.len(),
            other => panic!("{other:?}"),
        });
        (datagram.len(), lengths.collect::<Vec<_>>())
    };
    let (length, none) = responses(&[0; 15]);
    assert!(length < CHALLENGE_LENGTH && none.is_empty());
    let (length, some) = responses(&[0; 16]);
    assert!(
        length == CHALLENGE_LENGTH && some.iter().all(|response| *response == CHALLENGE_LENGTH)
    );
    assert!(!some.is_empty());
}

#[test]
fn at_most_four_challenges_from_the_dialled_endpoint_get_a_response() {
    let mut sim = NetworkSimulation::new(2, 88);
    sim.capture = Some(Vec::new());
    sim.start(0);
    let now = sim.now;
    sim.with_mesh(0, |mesh| mesh.handle_timeout(now));
    let captured = sim.capture.take().unwrap();
    let initiation = &captured[0].datagram;
    let index = u32::from_be_bytes(initiation[4..8].try_into().unwrap());
    let first_mac = &initiation[initiation.len() - 2 * MAC_LENGTH..][..MAC_LENGTH];
    let mut follow = |source: SocketAddr, responder: usize, salt: u8| {
        let responder = key(responder).node_id();
        let sealed = cookie::seal(&responder, cluster(0), &[salt; 16], first_mac, [7; 16]).unwrap();
        let mut challenge = write_challenge(index, &[salt; 16], &sealed);
        let now = sim.now;
        sim.with_mesh(0, |mesh| {
            mesh.handle_datagram(now, source, &mut challenge);
            mesh.poll_output()
        })
    };
    let dialled = captured[0].destination;
    assert_eq!(follow(false_source(1), 1, 1), None);
    assert_eq!(follow(dialled, 5, 2), None, "not sealed by the responder");
    for salt in 3..7 {
        let Some(MeshOutput::Transmit { destination, datagram }) = follow(dialled, 1, salt) else {
            panic!("not followed");
        };
        assert_eq!(destination.remote, dialled);
        let (provable, proof) = datagram.split_last_chunk::<MAC_LENGTH>().unwrap();
        assert_eq!(provable, &initiation[..provable.len()]);
        assert_eq!(*proof, cookie::cookie_mac(&[7; 16], provable));
    }
    assert_eq!(follow(dialled, 1, 8), None);
}
