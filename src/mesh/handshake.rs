//! The Noise IK handshake. After one message in each direction, both sides have a key for each
//! direction.
//!
//! The first message carries a timestamp, so that replays can be rejected. If a machine restarts
//! with its clock set back, its initiations look like replays. To tell the two apart, the receiver
//! starts a handshake of its own towards the sender's address. Only the owner of the key can
//! respond to that handshake, and a router that let the initiation out also lets the handshake in.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use raptor_model::{ClusterId, Moment, NodeId, SecretKey, Timestamp};
use ring::hmac;
use sha2::{Digest, Sha256};
use snow::params::{CipherChoice, DHChoice, HashChoice, NoiseParams};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, HandshakeState};
use zeroize::Zeroizing;

use crate::core::Mesh;
use crate::data_plane::{DirectionKeys, Suite, Suites};
use crate::timers::Timer;
use crate::wire::{MAC_LENGTH, Reader, write_endpoint};

const PATTERN: &str = "Noise_IK_25519_ChaChaPoly_BLAKE2s";

/// The start of a handshake response that carries an eviction notice: zeros instead of the boot
/// number and cipher.
const EVICTION_PREFIX: [u8; 9] = [0; 9];

pub(crate) const LINK_PROLOGUE: &[u8] = b"raptor/1 link";
pub(crate) const SESSION_PROLOGUE: &[u8] = b"raptor/1 session";

/// The kind of session that a handshake sets up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandshakePurpose {
    /// A link between two neighbours.
    Link = 1,
    /// A join request with a ticket's key.
    Join = 2,
    /// An end-to-end session between two members.
    Session = 3,
    /// No session: the initiation only carries a part of the initiator's introduction.
    Introduction = 4,
}

/// The payload of a handshake initiation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InitiationPayload {
    pub purpose: HandshakePurpose,
    /// The initiator's Ed25519 key; its X25519 form must be the static key of the handshake.
    pub id: [u8; 32],
    /// The initiator's clock in milliseconds since 1970. The value increases with every handshake.
    pub timestamp: u64,
    /// A random number that identifies this run of the initiator's process, so that the responder
    /// notices a restart.
    pub boot: u64,
    /// The ciphers that the initiator offers for data packets.
    pub suites: Suites,
}

/// The payload of a handshake response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResponsePayload {
    /// A random number that identifies this run of the responder's process, so that the initiator
    /// notices a restart.
    pub boot: u64,
    pub suite: Suite,
    /// The address at which the responder sees the initiator. `None` for end-to-end sessions.
    pub observed: Option<SocketAddr>,
    /// The responder's clock, in milliseconds since 1970. `None` for end-to-end sessions.
    pub clock: Option<u64>,
}

/// An authenticated handshake response.
pub enum HandshakeResponse {
    Accepted { keys: DirectionKeys, welcome: ResponsePayload },
    Evicted { notice: Vec<u8> },
}

/// Starts and accepts handshakes with one secret key.
pub struct Handshaker {
    secret: Zeroizing<[u8; 32]>,
    id: NodeId,
    prologue: Vec<u8>,
    params: NoiseParams,
    suites: Suites,
}

/// A handshake that this machine has initiated, and that waits for the response.
pub struct InitiatorState {
    state: Box<HandshakeState>,
    offered: Suites,
}

/// A handshake whose initiation this machine has authenticated, but not yet responded to.
pub struct ResponderState {
    state: Box<HandshakeState>,
    pub hello: InitiationPayload,
    /// The bytes that follow [`Self::hello`] in the initiation.
    pub attachment: Vec<u8>,
    /// The X25519 key that the initiator has proved to own.
    pub remote_static: [u8; 32],
    suite: Suite,
}

impl Handshaker {
    /// Creates a handshaker for `key` in `cluster` that offers the ciphers in `suites`. Returns
    /// `None` if the crypto library does not support the Noise pattern.
    pub fn new(
        key: &SecretKey,
        cluster: ClusterId,
        prologue: &[u8],
        suites: Suites,
    ) -> Option<Self> {
        Some(Self {
            secret: key.to_x25519(),
            id: key.node_id(),
            prologue: [prologue, cluster.as_bytes()].concat(),
            params: PATTERN.parse().ok()?,
            suites,
        })
    }

    /// Starts a handshake with the owner of the X25519 key `remote`. Returns the state and the
    /// message to send.
    pub(crate) fn initiate(
        &self,
        remote: &[u8; 32],
        purpose: HandshakePurpose,
        timestamp: u64,
        boot: u64,
        seed: [u8; 32],
    ) -> Option<(InitiatorState, Vec<u8>)> {
        self.initiate_with_payload(remote, &self.payload(purpose, timestamp, boot), seed)
    }

    /// Returns an initiation that carries `part` of an introduction to the owner of the X25519 key
    /// `remote`. It gets no response.
    pub(crate) fn introduce(
        &self,
        remote: &[u8; 32],
        part: &[u8],
        seed: [u8; 32],
    ) -> Option<Vec<u8>> {
        let mut payload = self.payload(HandshakePurpose::Introduction, 0, 0);
        payload.extend_from_slice(part);
        let (_, message) = self.initiate_with_payload(remote, &payload, seed)?;
        Some(message)
    }

    fn payload(&self, purpose: HandshakePurpose, timestamp: u64, boot: u64) -> Vec<u8> {
        let mut payload = vec![purpose as u8];
        payload.extend_from_slice(self.id.as_bytes());
        payload.extend_from_slice(&timestamp.to_be_bytes());
        payload.extend_from_slice(&boot.to_be_bytes());
        payload.push(self.suites.to_byte());
        payload
    }

    fn initiate_with_payload(
        &self,
        remote: &[u8; 32],
        payload: &[u8],
        seed: [u8; 32],
    ) -> Option<(InitiatorState, Vec<u8>)> {
        let mut state =
            self.builder(seed)?.remote_public_key(remote).ok()?.build_initiator().ok()?;
        let message = write(&mut state, payload)?;
        Some((InitiatorState { state: Box::new(state), offered: self.suites }, message))
    }

    /// Authenticates an initiation, or returns `None` if it is invalid. The caller decides whether
    /// the initiator may connect.
    pub fn accept(&self, message: &[u8], seed: [u8; 32]) -> Option<ResponderState> {
        let mut state = self.builder(seed)?.build_responder().ok()?;
        let payload = read(&mut state, message)?;
        let remote_static = state.get_remote_static()?.try_into().ok()?;

        let mut reader = Reader::new(&payload);
        let purpose = match reader.u8()? {
            1 => HandshakePurpose::Link,
            2 => HandshakePurpose::Join,
            3 => HandshakePurpose::Session,
            4 => HandshakePurpose::Introduction,
            _ => return None,
        };
        let hello = InitiationPayload {
            purpose,
            id: reader.array()?,
            timestamp: reader.u64()?,
            boot: reader.u64()?,
            suites: Suites::from_byte(reader.u8()?),
        };

        let suite = self.suites.choose(hello.suites)?;
        let attachment = reader.rest().to_vec();
        Some(ResponderState { state: Box::new(state), hello, attachment, remote_static, suite })
    }

    fn builder(&self, seed: [u8; 32]) -> Option<Builder<'_>> {
        Builder::with_resolver(
            self.params.clone(),
            Box::new(SeededCryptoResolver(Mutex::new(Some(seed)))),
        )
        .prologue(&self.prologue)
        .ok()?
        .local_private_key(self.secret.as_slice())
        .ok()
    }
}

impl ResponderState {
    /// Returns the initiator's id, or `None` if the initiator has proved another key than it names.
    pub(crate) fn initiator(&self) -> Option<NodeId> {
        let node = NodeId::from_bytes(&self.hello.id).ok()?;
        if node.to_x25519() == self.remote_static { Some(node) } else { None }
    }

    /// Returns a handshake response that carries only an eviction notice. No keys are derived.
    pub fn reject(mut self, notice: &[u8]) -> Option<Vec<u8>> {
        write(&mut self.state, &[&EVICTION_PREFIX, notice].concat())
    }

    /// Completes the handshake, and returns the keys and the response to send. `boot` is the random
    /// number that identifies this run of the process. `seen` is the address at which the responder
    /// sees the initiator, and the responder's clock.
    pub fn respond(
        mut self,
        boot: u64,
        seen: Option<(SocketAddr, u64)>,
    ) -> Option<(DirectionKeys, Vec<u8>)> {
        let mut payload = boot.to_be_bytes().to_vec();
        payload.push(self.suite as u8);
        if let Some((observed, clock)) = seen {
            write_endpoint(&mut payload, observed);
            payload.extend_from_slice(&clock.to_be_bytes());
        }

        let message = write(&mut self.state, &payload)?;
        let (first, second) = self.state.dangerously_get_raw_split();
        let sending = Zeroizing::new(second);
        let receiving = Zeroizing::new(first);
        Some((DirectionKeys { sending, receiving, suite: self.suite }, message))
    }
}

impl InitiatorState {
    /// Reads the handshake response and returns the keys. Returns `None` for an eviction notice,
    /// for a cipher that was not offered, and for a forged message. A forged message leaves the
    /// handshake's state unchanged.
    pub fn finish(&mut self, message: &[u8]) -> Option<(DirectionKeys, ResponsePayload)> {
        match self.read_response(message)? {
            HandshakeResponse::Accepted { keys, welcome } => Some((keys, welcome)),
            HandshakeResponse::Evicted { .. } => None,
        }
    }

    /// Reads the handshake response like [`Self::finish`], but also returns an eviction notice.
    pub fn read_response(&mut self, message: &[u8]) -> Option<HandshakeResponse> {
        let payload = read(&mut self.state, message)?;
        if let Some(notice) = payload.strip_prefix(&EVICTION_PREFIX) {
            return Some(HandshakeResponse::Evicted { notice: notice.to_vec() });
        }

        let mut reader = Reader::new(&payload);
        let boot = reader.u64()?;
        let suite = Suite::from_byte(reader.u8()?).filter(|suite| self.offered.contains(*suite))?;
        let welcome =
            ResponsePayload { boot, suite, observed: reader.endpoint(), clock: reader.u64() };

        let (first, second) = self.state.dangerously_get_raw_split();
        let sending = Zeroizing::new(first);
        let receiving = Zeroizing::new(second);
        Some(HandshakeResponse::Accepted {
            keys: DirectionKeys { sending, receiving, suite },
            welcome,
        })
    }
}

fn write(state: &mut HandshakeState, payload: &[u8]) -> Option<Vec<u8>> {
    let mut message = vec![0u8; payload.len() + 128];
    let length = state.write_message(payload, &mut message).ok()?;
    message.truncate(length);
    Some(message)
}

fn read(state: &mut HandshakeState, message: &[u8]) -> Option<Vec<u8>> {
    let mut payload = vec![0u8; message.len()];
    let length = state.read_message(message, &mut payload).ok()?;
    payload.truncate(length);
    Some(payload)
}

/// Returns the key for the MAC of initiations to `responder`: SHA-256("raptor/1 mac" 0 cluster id
/// key). A scanner that does not know the cluster ID and the key costs one hash and gets no
/// response.
pub(crate) fn mac_key(responder: &NodeId, cluster: ClusterId) -> hmac::Key {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 mac\0");
    hash.update(cluster.as_bytes());
    hash.update(responder.as_bytes());
    hmac::Key::new(hmac::HMAC_SHA256, &hash.finalize())
}

/// Returns the HMAC-SHA-256 of `covered`, truncated to 16 bytes.
pub fn mac(key: &hmac::Key, covered: &[u8]) -> [u8; MAC_LENGTH] {
    let tag = hmac::sign(key, covered);
    let mut mac = [0u8; MAC_LENGTH];
    mac.copy_from_slice(&tag.as_ref()[..MAC_LENGTH]);
    mac
}

/// The Noise primitives, with ephemeral keys from a given seed.
struct SeededCryptoResolver(Mutex<Option<[u8; 32]>>);

struct SeededRandom(StdRng);

impl Random for SeededRandom {
    fn try_fill_bytes(&mut self, destination: &mut [u8]) -> Result<(), snow::Error> {
        self.0.fill_bytes(destination);
        Ok(())
    }
}

impl CryptoResolver for SeededCryptoResolver {
    /// Returns a generator on the first call only, because a second generator from the same seed
    /// would repeat the keys.
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        let seed = self.0.lock().ok()?.take()?;
        Some(Box::new(SeededRandom(StdRng::from_seed(seed))))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        DefaultResolver.resolve_cipher(choice)
    }
}

/// The minimum time between two attempts to dial a machine back after its handshake initiation had
/// an old timestamp. It is limited because each attempt sends a datagram to an unverified address.
const DIAL_BACK_INTERVAL: Duration = Duration::from_millis(500);

/// The source of handshake timestamps: the last reading of the wall clock plus the time since then.
pub(super) struct HandshakeClock {
    wall: Timestamp,
    read_at: Moment,
    last: u64,
}

impl HandshakeClock {
    pub(super) fn new(wall: Timestamp, now: Moment) -> Self {
        Self { wall, read_at: now, last: 0 }
    }

    /// Returns a timestamp in milliseconds since 1970 that is higher than all earlier timestamps.
    pub(super) fn next(&mut self, now: Moment) -> u64 {
        self.last = self.wall_millis(now).max(self.last.saturating_add(1));
        self.last
    }

    /// Returns the current wall clock time in milliseconds.
    pub(super) fn wall_millis(&self, now: Moment) -> u64 {
        self.wall.after(now.since(self.read_at)).as_millis()
    }
}

impl Mesh {
    /// Records that the wall clock reads `wall` at `now`. Handshake timestamps keep increasing even
    /// if the clock was set back.
    pub fn set_clock(&mut self, now: Moment, wall: Timestamp) {
        let last = self.clock.last;
        self.clock = HandshakeClock { last, ..HandshakeClock::new(wall, now) };
    }

    /// Returns the current wall clock time of each neighbour that has reported its clock and that
    /// `include` accepts.
    pub fn neighbours_clocks(
        &self,
        now: Moment,
        include: impl Fn(Ipv6Addr) -> bool,
    ) -> Vec<Timestamp> {
        let clock = |peer| {
            let (millis, at) = self.links.get(peer)?.clock?;
            Some(Timestamp::from_millis(millis).after(now.since(at)))
        };
        self.links.live().iter().filter(|peer| include(**peer)).filter_map(clock).collect()
    }

    /// Handles an initiation from `source` whose `timestamp` is not newer than the last one from
    /// `peer`. Either the initiation is a replay, or the clock of `peer` was set back. Starts one
    /// handshake in the other direction, with a datagram that is no longer than the received
    /// datagram.
    pub(super) fn handle_stale_initiation(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        source: SocketAddr,
        timestamp: u64,
    ) {
        if !self.admits_link(now, peer) {
            return;
        }
        let Some(link) = self.links.get_mut(&peer) else { return };

        // A machine with several addresses sends the same message over several paths.
        let is_same = link.timestamp == Some(timestamp);
        let is_too_soon =
            link.dial_back_source.is_some_and(|(_, at)| now < at + DIAL_BACK_INTERVAL);
        if is_same || is_too_soon || link.live.is_some() {
            return;
        }

        link.dial_back_source = Some((source, now));
        link.dial.try_now(now, vec![vec![source]]);
        self.schedule.set_if_earlier(Timer::Link(peer), now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, key};

    fn side(index: usize, cluster_number: u64) -> Handshaker {
        handshaker(index, cluster_number, Suites::ALL)
    }

    fn handshaker(index: usize, cluster_number: u64, suites: Suites) -> Handshaker {
        Handshaker::new(&key(index), cluster(cluster_number), LINK_PROLOGUE, suites).unwrap()
    }

    #[test]
    fn handshake_identifies_both_sides_and_derives_shared_keys() {
        let one = side(0, 0);
        let two = side(1, 0);
        let remote = key(1).node_id().to_x25519();
        let (mut initiated, first) =
            one.initiate(&remote, HandshakePurpose::Link, 5, 6, [1; 32]).unwrap();
        let accepted = two.accept(&first, [2; 32]).unwrap();
        assert_eq!(accepted.remote_static, key(0).node_id().to_x25519());
        assert_eq!(accepted.hello.id, *key(0).node_id().as_bytes());
        assert_eq!((accepted.hello.timestamp, accepted.hello.boot), (5, 6));
        let observed = Some("[2001:db8::1]:7".parse().unwrap());
        let (keys_two, second) = accepted.respond(8, observed.map(|seen| (seen, 9))).unwrap();
        let mut forged = second.clone();
        forged[40] ^= 1;
        assert!(initiated.finish(&forged).is_none());
        let (keys_one, welcome) = initiated.finish(&second).unwrap();
        let suite = Suite::Aes256Gcm;
        assert_eq!(welcome, ResponsePayload { boot: 8, suite, observed, clock: Some(9) });
        assert_eq!(*keys_one.sending, *keys_two.receiving);
        assert_eq!(*keys_one.receiving, *keys_two.sending);
        assert_ne!(*keys_one.sending, *keys_one.receiving);
    }

    #[test]
    fn handshake_is_unreadable_for_other_clusters_and_receivers() {
        let remote = key(1).node_id().to_x25519();
        let (_, first) =
            side(0, 0).initiate(&remote, HandshakePurpose::Link, 5, 6, [1; 32]).unwrap();
        assert!(side(1, 1).accept(&first, [2; 32]).is_none());
        assert!(side(2, 0).accept(&first, [2; 32]).is_none());
    }

    /// A downgrade needs a changed offer or a changed choice, so no bit of either may be
    /// changeable.
    #[test]
    fn altered_handshake_messages_are_rejected() {
        let one = side(0, 0);
        let two = side(1, 0);
        let remote = key(1).node_id().to_x25519();
        let (mut initiated, first) =
            one.initiate(&remote, HandshakePurpose::Link, 5, 6, [1; 32]).unwrap();
        for index in 0..first.len() {
            let mut altered = first.clone();
            altered[index] ^= 1 << (index % 8);
            assert!(two.accept(&altered, [2; 32]).is_none(), "byte {index} of the first message");
        }
        let (_, second) = two.accept(&first, [2; 32]).unwrap().respond(8, None).unwrap();
        for index in 0..second.len() {
            let mut altered = second.clone();
            altered[index] ^= 1 << (index % 8);
            assert!(initiated.finish(&altered).is_none(), "byte {index} of the second message");
        }
        assert_eq!(initiated.finish(&second).unwrap().1.suite, Suite::Aes256Gcm);
    }

    #[test]
    fn cipher_suite_that_was_not_offered_is_rejected() {
        let portable = handshaker(0, 0, Suites::PORTABLE);
        let remote = key(1).node_id().to_x25519();
        let begun = portable.initiate(&remote, HandshakePurpose::Link, 5, 6, [1; 32]);
        let (mut initiated, first) = begun.unwrap();
        let mut accepted = side(1, 0).accept(&first, [2; 32]).unwrap();
        assert_eq!(accepted.suite, Suite::ChaCha20Poly1305);
        accepted.suite = Suite::Aes256Gcm;
        let (_, second) = accepted.respond(8, None).unwrap();
        assert!(initiated.finish(&second).is_none());
        let none = handshaker(0, 0, Suites::from_byte(0));
        let (_, first) = none.initiate(&remote, HandshakePurpose::Link, 5, 6, [1; 32]).unwrap();
        assert!(side(1, 0).accept(&first, [2; 32]).is_none());
    }
}
