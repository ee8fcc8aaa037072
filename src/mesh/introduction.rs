//! Carries the introduction with which this machine proves its admission to a member that may not
//! know it. That member ignores the handshakes of unknown keys, so it would otherwise never learn
//! of the members that were admitted while it was away.
//!
//! The mesh does not interpret an introduction, and never responds to one.

use std::net::Ipv6Addr;

use crate::cookie::write_initiation;
use crate::core::Mesh;
use crate::handshake::ResponderState;
use crate::neighbour_selection::FAILURES_BEFORE_SKIP;
use crate::output::{Endpoint, MeshOutput};

/// The maximum length of one part of an introduction, in bytes. The datagram then fits the minimum
/// MTU of IPv6.
pub const INTRODUCTION_PART_MAX: usize = 1_000;

impl Mesh {
    /// Sets the messages that accompany the handshakes to unreachable members. Each part must have
    /// at most [`INTRODUCTION_PART_MAX`] bytes. A member that does not know this machine gets the
    /// parts as [`MeshOutput::Introduced`].
    pub fn set_introduction(&mut self, parts: Vec<Vec<u8>>) {
        self.introduction = parts;
    }

    /// Returns the datagrams that introduce this machine to `peer`. There are none while a route
    /// or the first attempts suggest that `peer` knows this machine.
    pub(super) fn introduction_datagrams(&mut self, peer: Ipv6Addr) -> Vec<Vec<u8>> {
        let failures = self.links.get(&peer).map_or(0, |link| link.dial.failures());
        if failures < FAILURES_BEFORE_SKIP || self.routes.contains_key(&peer) {
            return Vec::new();
        }

        let seeds: Vec<[u8; 32]> =
            (0..self.introduction.len()).map(|_| self.new_handshake_seed()).collect();
        let (Some(link), Some(handshaker)) = (self.links.get(&peer), &self.handshaker) else {
            return Vec::new();
        };
        let parts = self.introduction.iter().zip(seeds);
        parts
            .filter_map(|(part, seed)| handshaker.introduce(&link.static_key, part, seed))
            .map(|message| write_initiation(0, &message, &link.mac_key))
            .collect()
    }

    pub(super) fn receive_introduction(&mut self, source: Endpoint, accepted: ResponderState) {
        let Some(sender) = accepted.initiator() else { return };
        if !self.links.contains_key(&sender.address()) {
            let part = accepted.attachment;
            self.outputs.push_back(MeshOutput::Introduced { sender, source: source.remote, part });
        }
    }
}
