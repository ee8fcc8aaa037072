//! Echo requests, like those of ICMP. The response comes from the destination, or from the member
//! on the path where the request's time to live expires. `raptor net ping` and `raptor net trace`
//! use echoes to measure a path and to list its hops.
//!
//! Each response carries a MAC under a key that only the requester and the responder can compute.
//! `docs/internals/mesh.md` describes the message.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use curve25519_dalek::montgomery::MontgomeryPoint;
use rand::Rng;
use raptor_model::{ClusterId, Moment, NodeId, SecretKey};
use ring::hmac;
use sha2::{Digest, Sha256};
use zeroize::Zeroize;

use crate::core::Mesh;
use crate::output::{MeshOutput, SendError};
use crate::rate_limit::{Rate, TokenBucket};
use crate::wire::{Reader, RoutedPayload};

/// Protocol number of routed payloads that are echoes.
pub(crate) const PROTOCOL_ECHO: u8 = 4;
/// The time to live for an echo request that should reach its destination on any path.
pub const ECHO_TTL_MAX: u8 = 32;
/// The rate limit for responses to all members together. A response costs two hashes, plus a scalar
/// multiplication if the key shared with the requester is not cached.
const RESPONSE_RATE: Rate = Rate { burst: 200, per_second: 200 };
const PENDING_MAX: usize = 1_024;
/// The age at which an echo request without a response is forgotten.
const PENDING_TIME: Duration = Duration::from_secs(30);
/// The maximum number of cached shared keys.
const KEYS_MAX: usize = 64;
const MAC_LENGTH: usize = 16;

const KIND_REQUEST: u8 = 1;
const KIND_RESPONSE: u8 = 2;
const KIND_EXPIRED: u8 = 3;

/// Identifies an echo request, so that the caller can match a [`MeshOutput::EchoReplyReceived`] to
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EchoToken(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EchoMessage {
    kind: u8,
    /// The request's time to live: the initial value in a request, or the value on arrival in a
    /// response.
    ttl: u8,
    token: EchoToken,
    mac: [u8; MAC_LENGTH],
}

/// The mesh addresses that the MAC of an echo message covers.
#[derive(Debug, Clone, Copy)]
struct EchoEndpoints {
    requester: Ipv6Addr,
    target: Ipv6Addr,
    responder: Ipv6Addr,
}

struct PendingEcho {
    target: Ipv6Addr,
    ttl: u8,
    sent_at: Moment,
}

pub(super) struct Echoes {
    /// The cached key shared with each member, keyed by mesh address.
    keys: BTreeMap<Ipv6Addr, hmac::Key>,
    pending: BTreeMap<EchoToken, PendingEcho>,
    response_limit: TokenBucket,
}

impl Echoes {
    pub(super) fn new(now: Moment) -> Self {
        let keys = BTreeMap::new();
        let pending = BTreeMap::new();
        Self { keys, pending, response_limit: TokenBucket::new(RESPONSE_RATE, now) }
    }

    /// Removes expired requests. Returns whether another request may be sent.
    fn prune_pending(&mut self, now: Moment) -> bool {
        self.pending.retain(|_, pending| now.since(pending.sent_at) < PENDING_TIME);
        self.pending.len() < PENDING_MAX
    }
}

impl EchoMessage {
    fn sealed(
        key: &hmac::Key,
        kind: u8,
        ttl: u8,
        token: EchoToken,
        endpoints: EchoEndpoints,
    ) -> Self {
        let mut message = Self { kind, ttl, token, mac: [0; MAC_LENGTH] };
        message.mac = message.expected_mac(key, endpoints);
        message
    }

    fn read(payload: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(payload);
        Some(Self {
            kind: reader.u8()?,
            ttl: reader.u8()?,
            token: EchoToken(reader.u64()?),
            mac: reader.array()?,
        })
    }

    fn write(&self) -> Vec<u8> {
        [&[self.kind, self.ttl][..], &self.token.0.to_be_bytes(), &self.mac].concat()
    }

    fn expected_mac(&self, key: &hmac::Key, endpoints: EchoEndpoints) -> [u8; MAC_LENGTH] {
        let mut context = hmac::Context::with_key(key);
        context.update(&[self.kind, self.ttl]);
        context.update(&self.token.0.to_be_bytes());
        for address in [endpoints.requester, endpoints.target, endpoints.responder] {
            context.update(&address.octets());
        }
        let tag = context.sign();
        let mut mac = [0; MAC_LENGTH];
        for (byte, tag_byte) in mac.iter_mut().zip(tag.as_ref()) {
            *byte = *tag_byte;
        }
        mac
    }

    /// Checks the MAC in constant time.
    fn is_authentic(&self, key: &hmac::Key, endpoints: EchoEndpoints) -> bool {
        let expected = self.expected_mac(key, endpoints);
        expected
            .iter()
            .zip(&self.mac)
            .fold(0, |difference, (left, right)| difference | (left ^ right))
            == 0
    }
}

/// Returns the key that only `own` and `other` can compute, derived from the X25519 product of
/// their keys.
fn shared_key(own: &SecretKey, other: &NodeId, cluster: ClusterId) -> hmac::Key {
    let mut shared = MontgomeryPoint(other.to_x25519()).mul_clamped(*own.to_x25519());
    let mut digest = Sha256::new();
    digest.update(b"raptor/1 echo\0");
    digest.update(cluster.as_bytes());
    digest.update(shared.as_bytes());
    shared.zeroize();
    hmac::Key::new(hmac::HMAC_SHA256, &digest.finalize())
}

impl Mesh {
    /// Sends an echo request to `destination`. If the path is longer than `ttl` hops, the member at
    /// that distance responds instead. The response arrives as a [`MeshOutput::EchoReplyReceived`],
    /// unless a datagram is lost.
    ///
    /// # Errors
    ///
    /// Fails if `destination` is this machine, is not a member or has no route, or if too many
    /// requests are pending.
    pub fn send_echo_request(
        &mut self,
        now: Moment,
        destination: NodeId,
        ttl: u8,
    ) -> Result<EchoToken, SendError> {
        let target = destination.address();
        if target == self.own {
            return Err(SendError::ToItself);
        }

        let key = self.echo_key(target).ok_or(SendError::Unknown(destination))?;
        if !self.echoes.prune_pending(now) {
            return Err(SendError::QueueFull(destination));
        }

        let token = EchoToken(self.random.next_u64());
        let endpoints = EchoEndpoints { requester: self.own, target, responder: target };
        let request = EchoMessage::sealed(&key, KIND_REQUEST, ttl, token, endpoints).write();
        let routed = RoutedPayload {
            ttl,
            destination: target,
            source: self.own,
            protocol: PROTOCOL_ECHO,
            payload: &request,
        };

        if !self.forward(now, &routed, None) {
            return Err(SendError::NoRoute(destination));
        }
        self.echoes.pending.insert(token, PendingEcho { target, ttl, sent_at: now });
        Ok(token)
    }

    /// Returns the key shared with the member at `address`, or `None` if there is no such member.
    fn echo_key(&mut self, address: Ipv6Addr) -> Option<hmac::Key> {
        let id = self.links.get(&address)?.id;
        if let Some(key) = self.echoes.keys.get(&address) {
            return Some(key.clone());
        }
        if self.echoes.keys.len() >= KEYS_MAX {
            self.echoes.keys.clear();
        }

        let key = shared_key(&self.key, &id, self.cluster);
        self.echoes.keys.insert(address, key.clone());
        Some(key)
    }

    /// Handles an echo message that is addressed to this machine, or whose time to live expires
    /// here.
    pub(super) fn receive_echo(&mut self, now: Moment, routed: &RoutedPayload<'_>) {
        let Some(message) = EchoMessage::read(routed.payload) else { return };
        match message.kind {
            KIND_REQUEST => self.respond_to_echo(now, routed, message),
            KIND_RESPONSE | KIND_EXPIRED if routed.destination == self.own => {
                self.receive_echo_response(now, routed.source, message);
            }
            _ => {}
        }
    }

    fn respond_to_echo(&mut self, now: Moment, routed: &RoutedPayload<'_>, request: EchoMessage) {
        let source = routed.source;
        let target = routed.destination;
        if !self.links.contains_key(&source) || !self.echoes.response_limit.take(now) {
            return;
        }

        let Some(key) = self.echo_key(source) else { return };
        let endpoints = EchoEndpoints { requester: source, target, responder: self.own };
        let kind = if target == self.own {
            if !request.is_authentic(&key, endpoints) {
                return;
            }
            KIND_RESPONSE
        } else {
            // Only the destination can verify the request's MAC. The neighbours know who sent the
            // request.
            KIND_EXPIRED
        };

        let response =
            EchoMessage::sealed(&key, kind, routed.ttl, request.token, endpoints).write();
        let routed = RoutedPayload {
            ttl: ECHO_TTL_MAX,
            destination: source,
            source: self.own,
            protocol: PROTOCOL_ECHO,
            payload: &response,
        };
        self.forward(now, &routed, None);
    }

    fn receive_echo_response(&mut self, now: Moment, responder: Ipv6Addr, response: EchoMessage) {
        let token = response.token;
        let Some(pending) = self.echoes.pending.get(&token) else { return };

        let target = pending.target;
        let sent_at = pending.sent_at;
        let is_end = responder == target;
        let Some(hops_passed) = pending.ttl.checked_sub(response.ttl) else { return };
        if is_end != (response.kind == KIND_RESPONSE) {
            return;
        }

        let Some(key) = self.echo_key(responder) else { return };
        if !response.is_authentic(&key, EchoEndpoints { requester: self.own, target, responder }) {
            return;
        }

        let Some(by) = self.links.get(&responder).map(|link| link.id) else { return };
        self.echoes.pending.remove(&token);
        let hops = hops_passed.saturating_add(1);
        let rtt = now.since(sent_at);
        self.outputs.push_back(MeshOutput::EchoReplyReceived { token, by, is_end, hops, rtt });
    }
}

#[cfg(test)]
mod tests;
