//! Echo requests, as ICMP has them. The destination answers, or the member on the path where the request's
//! time to live ends. `raptor net ping` and `raptor net trace` use them to measure a path and to name its
//! hops.
//!
//! Each answer carries a mac under a key that only the asker and the answerer can compute. `docs/internals/mesh.md`
//! describes the message.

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
/// Time to live of a request that only its destination should answer.
pub const ECHO_TTL_MAX: u8 = 32;
/// Rate limit for answers to all members together. An answer costs two hashes, plus a scalar multiplication
/// if the member has not asked recently.
const ANSWERS: Rate = Rate { burst: 200, per_second: 200 };
const PENDING_MAX: usize = 1_024;
/// Later answers are ignored.
const PENDING_TIME: Duration = Duration::from_secs(30);
/// Members whose shared key is cached.
const KEYS_MAX: usize = 64;
const MAC_LENGTH: usize = 16;

const KIND_QUESTION: u8 = 1;
const KIND_ANSWER: u8 = 2;
const KIND_EXPIRED: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EchoToken(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EchoMessage {
    kind: u8,
    /// The time to live of the request: as it was sent, or in an answer, as it arrived.
    ttl: u8,
    token: EchoToken,
    mac: [u8; MAC_LENGTH],
}

#[derive(Debug, Clone, Copy)]
struct EchoEndpoints {
    asker: Ipv6Addr,
    asked: Ipv6Addr,
    answerer: Ipv6Addr,
}

struct PendingEcho {
    asked: Ipv6Addr,
    ttl: u8,
    sent_at: Moment,
}

pub(super) struct Echoes {
    keys: BTreeMap<Ipv6Addr, hmac::Key>,
    pending: BTreeMap<EchoToken, PendingEcho>,
    answers: TokenBucket,
}

impl Echoes {
    pub(super) fn new(now: Moment) -> Self {
        let (keys, pending) = (BTreeMap::new(), BTreeMap::new());
        Self { keys, pending, answers: TokenBucket::new(ANSWERS, now) }
    }

    fn make_room(&mut self, now: Moment) -> bool {
        self.pending.retain(|_, pending| now.since(pending.sent_at) < PENDING_TIME);
        self.pending.len() < PENDING_MAX
    }
}

impl EchoMessage {
    fn sealed(key: &hmac::Key, kind: u8, ttl: u8, token: EchoToken, ends: EchoEndpoints) -> Self {
        let mut message = Self { kind, ttl, token, mac: [0; MAC_LENGTH] };
        message.mac = message.expected_mac(key, ends);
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

    fn expected_mac(&self, key: &hmac::Key, ends: EchoEndpoints) -> [u8; MAC_LENGTH] {
        let mut context = hmac::Context::with_key(key);
        context.update(&[self.kind, self.ttl]);
        context.update(&self.token.0.to_be_bytes());
        for address in [ends.asker, ends.asked, ends.answerer] {
            context.update(&address.octets());
        }
        let tag = context.sign();
        let mut mac = [0; MAC_LENGTH];
        mac.iter_mut().zip(tag.as_ref()).for_each(|(byte, from)| *byte = *from);
        mac
    }

    /// Checks the mac in constant time.
    fn is_authentic(&self, key: &hmac::Key, ends: EchoEndpoints) -> bool {
        let expected = self.expected_mac(key, ends);
        expected.iter().zip(&self.mac).fold(0, |differs, (one, other)| differs | (one ^ other)) == 0
    }
}

/// The key that only `own` and `other` can compute, derived from the X25519 product of their keys.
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
    /// Sends an echo request to `destination`. The member that it reaches after `ttl` hops answers instead.
    /// The answer arrives as a [`MeshOutput::Echoed`]. Request and answer can be lost, as any datagram.
    pub fn echo(
        &mut self,
        now: Moment,
        destination: NodeId,
        ttl: u8,
    ) -> Result<EchoToken, SendError> {
        let asked = destination.address();
        if asked == self.own {
            return Err(SendError::ToItself);
        }
        let key = self.echo_key(asked).ok_or(SendError::Unknown(destination))?;
        if !self.echoes.make_room(now) {
            return Err(SendError::QueueFull(destination));
        }
        let token = EchoToken(self.random.next_u64());
        let ends = EchoEndpoints { asker: self.own, asked, answerer: asked };
        let question = EchoMessage::sealed(&key, KIND_QUESTION, ttl, token, ends).write();
        let routed = RoutedPayload {
            ttl,
            destination: asked,
            source: self.own,
            protocol: PROTOCOL_ECHO,
            payload: &question,
        };
        if !self.forward(now, &routed, None) {
            return Err(SendError::NoRoute(destination));
        }
        self.echoes.pending.insert(token, PendingEcho { asked, ttl, sent_at: now });
        Ok(token)
    }

    /// The key shared with the member at `address`; None if it is not a member.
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

    /// Handles an echo that is for this machine, or whose time to live ends here.
    pub(super) fn receive_echo(&mut self, now: Moment, routed: &RoutedPayload<'_>) {
        let Some(message) = EchoMessage::read(routed.payload) else { return };
        match message.kind {
            KIND_QUESTION => self.answer_echo(now, routed, message),
            KIND_ANSWER | KIND_EXPIRED if routed.destination == self.own => {
                self.echo_answered(now, routed.source, message);
            }
            _ => {}
        }
    }

    fn answer_echo(&mut self, now: Moment, routed: &RoutedPayload<'_>, question: EchoMessage) {
        let (source, asked) = (routed.source, routed.destination);
        if !self.links.contains_key(&source) || !self.echoes.answers.take(now) {
            return;
        }
        let Some(key) = self.echo_key(source) else { return };
        let ends = EchoEndpoints { asker: source, asked, answerer: self.own };
        let kind = if asked == self.own {
            if !question.is_authentic(&key, ends) {
                return;
            }
            KIND_ANSWER
        } else {
            // The mac is only valid for the destination. The neighbours know who asked.
            KIND_EXPIRED
        };
        let answer = EchoMessage::sealed(&key, kind, routed.ttl, question.token, ends).write();
        let routed = RoutedPayload {
            ttl: ECHO_TTL_MAX,
            destination: source,
            source: self.own,
            protocol: PROTOCOL_ECHO,
            payload: &answer,
        };
        self.forward(now, &routed, None);
    }

    fn echo_answered(&mut self, now: Moment, answerer: Ipv6Addr, answer: EchoMessage) {
        let token = answer.token;
        let Some(pending) = self.echoes.pending.get(&token) else { return };
        let (asked, sent_at) = (pending.asked, pending.sent_at);
        let is_end = answerer == asked;
        let Some(passed) = pending.ttl.checked_sub(answer.ttl) else { return };
        if is_end != (answer.kind == KIND_ANSWER) {
            return;
        }
        let Some(key) = self.echo_key(answerer) else { return };
        if !answer.is_authentic(&key, EchoEndpoints { asker: self.own, asked, answerer }) {
            return;
        }
        let Some(by) = self.links.get(&answerer).map(|link| link.id) else { return };
        self.echoes.pending.remove(&token);
        let (hops, rtt) = (passed.saturating_add(1), now.since(sent_at));
        self.outputs.push_back(MeshOutput::Echoed { token, by, is_end, hops, rtt });
    }
}

#[cfg(test)]
mod tests;
