//! Random bytes never cause a panic, and everything that can be decoded can be encoded again.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use raptor_model::{Moment, NodeId, Timestamp};

use crate::gossip::GossipSettings;
use crate::gossip::core::Gossip;
use crate::gossip::packet::GossipPacket;
use crate::gossip::push_pull::{PushPullRequest, PushPullResponse, decode};
use crate::gossip::sim::{EPOCH_MILLIS, key};
use crate::link_health::LinkHealth;

static NODES: LazyLock<Vec<NodeId>> = LazyLock::new(|| (0..3).map(|i| key(i).node_id()).collect());

/// Returns an agent in a cluster of three that has had contact with the second member.
fn agent() -> Gossip {
    let me = NODES[0];
    let started_at = Timestamp::from_millis(EPOCH_MILLIS);
    let mut gossip = Gossip::new(me, started_at, GossipSettings::default(), 1);
    gossip.set_members(Moment::START, &NODES.iter().copied().collect::<BTreeSet<_>>());
    let mut other = Gossip::new(NODES[1], started_at, GossipSettings::default(), 2);
    other.set_members(Moment::START, &NODES.iter().copied().collect::<BTreeSet<_>>());
    let digest = other.handle_exchange_request(Moment::START, me, &gossip.exchange_request());
    gossip.handle_exchange_response(Moment::START, NODES[1], &digest.unwrap()).unwrap();
    gossip
}

/// Replaces some of the random bytes with members' addresses, so that the input passes the
/// membership check.
fn with_addresses(input: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for byte in input {
        match byte {
            0xf0..=0xf2 => {
                bytes.extend(NODES[usize::from(byte - 0xf0)].address().octets());
            }
            0xf3 => bytes.extend(postcard::to_allocvec(&EPOCH_MILLIS).unwrap()),
            _ => bytes.push(*byte),
        }
    }
    bytes
}

#[test]
fn gossip_packet_decoder_never_panics() {
    bolero::check!().with_iterations(5_000).for_each(|input: &[u8]| {
        if let Some(GossipPacket::Swim(packet)) = GossipPacket::decode(input) {
            let again = GossipPacket::frame_swim(&packet.encode().unwrap());
            assert_eq!(GossipPacket::decode(&again), Some(GossipPacket::Swim(packet)));
        }
    });
}

#[test]
fn push_pull_decoder_never_panics() {
    let node = NODES[1];
    bolero::check!().with_iterations(5_000).for_each(|input: &[u8]| {
        let _request = decode::<PushPullRequest>(node, input);
        let _response = decode::<PushPullResponse>(node, input);
    });
}

#[test]
fn gossip_keeps_running_after_arbitrary_messages() {
    bolero::check!().with_type::<Vec<(u8, u8, Vec<u8>)>>().with_iterations(2_000).for_each(
        |inputs| {
            let mut gossip = agent();
            let mut now = Moment::START;
            for (kind, sender, input) in inputs.iter().take(20) {
                now = now + Duration::from_millis(100);
                let source = NODES[usize::from(sender % 3)];
                let bytes = [&[1, kind % 6][..], &with_addresses(input)].concat();
                match kind % 6 {
                    0 => drop(gossip.handle_exchange_request(now, source, &bytes)),
                    5 => drop(gossip.handle_exchange_response(now, source, &bytes)),
                    _ => gossip.handle_packet(now, source, &bytes),
                }
                gossip.handle_timeout(now, |_| LinkHealth::Closed);
                while gossip.poll_output().is_some() {}
            }
            assert!(gossip.poll_timeout().is_some());
        },
    );
}
