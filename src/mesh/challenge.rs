//! Address proofs on both sides: when to ask an initiator for one, and how to answer when asked.

use rand::Rng;
use rand::rngs::StdRng;
use raptor_model::Moment;
use ring::hmac;

use crate::cookie::{self, CookieChecker, InitiationVerdict};
use crate::core::{Mesh, SessionIndexOwner};
use crate::endpoint::Endpoint;
use crate::handshake::mac;
use crate::output::MeshOutput;
use crate::wire::{
    self, CHALLENGE_LENGTH, MAC_LENGTH, Packet, SEALED_COOKIE_LENGTH, write_challenge,
};

/// Cookies accepted during one attempt: each makes this machine send one datagram.
const CHALLENGES_MAX: u8 = 4;

/// Writes an initiation with its first mac. The proof stays zero until the responder asks for one.
pub(super) fn write_initiation(index: u32, noise: &[u8], mac_key: &hmac::Key) -> Vec<u8> {
    let mut datagram = wire::write_initiation(index, noise);
    let mac = mac(mac_key, &datagram);
    datagram.extend_from_slice(&mac);
    datagram.extend_from_slice(&[0; MAC_LENGTH]);
    datagram
}

/// Decides which initiations are processed.
pub(super) struct InitiationFilter {
    own_mac_key: hmac::Key,
    cookie_checker: CookieChecker,
    /// Initiations that were processed with curve arithmetic.
    processed: u64,
}

impl InitiationFilter {
    pub(super) fn new(own_mac_key: hmac::Key, random: &mut StdRng, now: Moment) -> Self {
        Self { own_mac_key, cookie_checker: CookieChecker::new(random, now), processed: 0 }
    }

    #[cfg(test)]
    pub(super) fn processed(&self) -> u64 {
        self.processed
    }
}

impl Mesh {
    /// Whether to process an initiation. Sends a cookie if the sender has to prove its address first.
    pub(super) fn admits(&mut self, now: Moment, source: Endpoint, packet: &Packet<'_>) -> bool {
        let Packet::Initiation { sender, covered, mac: claimed, provable, proof, .. } = *packet
        else {
            return false;
        };
        // A comparison in constant time is not needed: this mac only keeps scanners out.
        if mac(&self.initiations.own_mac_key, covered) != *claimed {
            return false;
        }
        let checker = &mut self.initiations.cookie_checker;
        match checker.admit(now, &mut self.random, source.remote, provable, proof) {
            InitiationVerdict::Read => {
                self.initiations.processed += 1;
                return true;
            }
            InitiationVerdict::Drop => return false,
            // An answer must not be longer than the request, or it could amplify an attack.
            InitiationVerdict::Challenge(_) if provable.len() + MAC_LENGTH < CHALLENGE_LENGTH => {}
            InitiationVerdict::Challenge(cookie) => {
                let mut salt = [0u8; 16];
                self.random.fill_bytes(&mut salt);
                let own = self.key.node_id();
                let sealed = cookie::seal(&own, self.cluster, &salt, claimed, cookie);
                if let Some(sealed) = sealed {
                    let datagram = write_challenge(sender, &salt, &sealed);
                    self.outputs.push_back(MeshOutput::Transmit { destination: source, datagram });
                }
            }
        }
        false
    }

    /// Handles a responder's request for an address proof: sends the same initiation again, with the proof.
    pub(super) fn receive_challenge(
        &mut self,
        now: Moment,
        source: Endpoint,
        index: u32,
        salt: &[u8; 16],
        sealed: &[u8; SEALED_COOKIE_LENGTH],
    ) {
        let (responder, candidates, dial) = match self.indices.owner(index) {
            Some(SessionIndexOwner::Link(peer)) => {
                let Some(link) = self.links.get_mut(&peer) else { return };
                (link.id, link.candidates(now), &mut link.dial)
            }
            Some(SessionIndexOwner::Joining) => {
                let Some(join_client) = &mut self.join_client else { return };
                (join_client.host, join_client.endpoints.clone(), &mut join_client.dial)
            }
            _ => return,
        };
        let attempt = dial.attempt_mut().filter(|attempt| attempt.index == index);
        let Some(attempt) = attempt else { return };
        if attempt.challenges >= CHALLENGES_MAX || !candidates.contains(&source.remote) {
            return;
        }
        let Some((provable, proof)) = attempt.datagram.split_last_chunk_mut::<MAC_LENGTH>() else {
            return;
        };
        let Some(first_mac) = provable.last_chunk::<MAC_LENGTH>() else { return };
        let cookie = cookie::open(&responder, self.cluster, salt, first_mac, sealed);
        let Some(cookie) = cookie else { return };
        *proof = cookie::proof_of(&cookie, provable);
        attempt.challenges += 1;
        let datagram = attempt.datagram.clone();
        self.outputs.push_back(MeshOutput::Transmit { destination: source, datagram });
    }
}
