//! Protects against floods of handshake initiations. Under load, a sender has to prove its address
//! before this machine does any curve arithmetic.
//!
//! The mechanism is that of `WireGuard` (section 5.4.7 of its paper). Under load, the response to
//! an initiation is an encrypted cookie, which is shorter than the initiation. The sender repeats
//! the initiation with a MAC keyed by the cookie. A sender with a forged address never receives its
//! cookie.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use raptor_model::{ClusterId, Moment, NodeId};
use ring::{aead, hmac};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::core::{Mesh, SessionIndexOwner};
use crate::data_plane::e2e_session::nonce;
use crate::handshake::mac;
use crate::output::{Endpoint, MeshOutput};
use crate::rate_limit::{Rate, SourceBuckets, TokenBucket};
use crate::wire::{
    self, CHALLENGE_LENGTH, COOKIE_LENGTH, MAC_LENGTH, Packet, SEALED_COOKIE_LENGTH,
    write_challenge, write_endpoint,
};

/// The rate limit for handshake initiations without a cookie. Each costs two scalar
/// multiplications, and its response two more.
const RATE_WITHOUT_COOKIE: Rate = Rate { burst: 128, per_second: 64 };
/// The rate limit for all initiations with a valid cookie.
const RATE_WITH_COOKIE: Rate = Rate { burst: 512, per_second: 256 };
/// The rate limit for initiations with a valid cookie from one IPv4 address or IPv6 /64.
const RATE_PER_SOURCE: Rate = Rate { burst: 16, per_second: 8 };
/// How often the secret from which cookies are derived is rotated. The previous secret stays valid.
const SECRET_LIFETIME: Duration = Duration::from_secs(120);

/// A value with which the sender of an initiation proves that it receives datagrams at its source
/// address.
pub type Cookie = [u8; COOKIE_LENGTH];

/// The decision about an incoming handshake initiation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitiationVerdict {
    /// Process the initiation.
    Read,
    /// Respond with this cookie, so that the sender can prove its address.
    Challenge(Cookie),
    Drop,
}

/// Issues and verifies cookies, and rate-limits incoming handshake initiations.
pub struct CookieChecker {
    /// The current and the previous secret.
    secrets: [Zeroizing<[u8; 32]>; 2],
    rotated_at: Moment,
    allow_unverified: TokenBucket,
    proven: TokenBucket,
    sources: SourceBuckets,
}

impl CookieChecker {
    pub fn new(random: &mut StdRng, now: Moment) -> Self {
        Self {
            secrets: [random_secret(random), random_secret(random)],
            rotated_at: now,
            allow_unverified: TokenBucket::new(RATE_WITHOUT_COOKIE, now),
            proven: TokenBucket::new(RATE_WITH_COOKIE, now),
            sources: SourceBuckets::new(RATE_PER_SOURCE),
        }
    }

    /// Decides what to do with an initiation from `source`. `proof` is its second MAC, over
    /// `covered`.
    pub fn admit(
        &mut self,
        now: Moment,
        random: &mut StdRng,
        source: SocketAddr,
        covered: &[u8],
        proof: &[u8],
    ) -> InitiationVerdict {
        self.rotate_secret(now, random);

        let is_proven = self
            .secrets
            .iter()
            .any(|secret| cookie_mac(&cookie(secret, source), covered).ct_eq(proof).into());
        if is_proven {
            let is_allowed = self.take_from_source(now, source) && self.proven.take(now);
            return if is_allowed { InitiationVerdict::Read } else { InitiationVerdict::Drop };
        }

        if self.allow_unverified.take(now) {
            return InitiationVerdict::Read;
        }
        InitiationVerdict::Challenge(cookie(&self.secrets[0], source))
    }

    fn take_from_source(&mut self, now: Moment, source: SocketAddr) -> bool {
        self.sources.take(now, network(source.ip()))
    }

    fn rotate_secret(&mut self, now: Moment, random: &mut StdRng) {
        let age = now.since(self.rotated_at);
        if age < SECRET_LIFETIME {
            return;
        }

        let before = std::mem::replace(&mut self.secrets[0], random_secret(random));
        self.secrets[1] = if age < SECRET_LIFETIME * 2 { before } else { random_secret(random) };
        self.rotated_at = now;
    }
}

fn random_secret(random: &mut StdRng) -> Zeroizing<[u8; 32]> {
    let mut secret = Zeroizing::new([0u8; 32]);
    random.fill_bytes(secret.as_mut_slice());
    secret
}

/// Returns the cookie for an address and port: HMAC-SHA-256 under the secret, truncated.
fn cookie(secret: &[u8; 32], source: SocketAddr) -> Cookie {
    let mut bytes = Vec::with_capacity(18);
    write_endpoint(&mut bytes, source);
    mac(&hmac::Key::new(hmac::HMAC_SHA256, secret), &bytes)
}

/// Returns the key by which a source is rate-limited: the IPv4 address, or the IPv6 /64.
fn network(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64),
    }
}

/// Returns the second MAC of an initiation: HMAC-SHA-256 under the cookie over all bytes before it,
/// truncated.
pub fn cookie_mac(cookie: &Cookie, covered: &[u8]) -> [u8; MAC_LENGTH] {
    mac(&hmac::Key::new(hmac::HMAC_SHA256, cookie), covered)
}

/// Encrypts a cookie from `responder` for the sender of the initiation with this first MAC. Never
/// use a `salt` twice.
pub fn seal(
    responder: &NodeId,
    cluster: ClusterId,
    salt: &[u8; 16],
    first_mac: &[u8],
    cookie: Cookie,
) -> Option<[u8; SEALED_COOKIE_LENGTH]> {
    let mut sealed = [0u8; SEALED_COOKIE_LENGTH];
    let (text, tag) = sealed.split_at_mut(COOKIE_LENGTH);
    text.copy_from_slice(&cookie);

    let key = key(responder, cluster, salt, first_mac)?;
    let computed_tag = key.seal_in_place_separate_tag(nonce(0), aead::Aad::empty(), text).ok()?;
    tag.copy_from_slice(computed_tag.as_ref());
    Some(sealed)
}

/// Decrypts the output of [`seal`].
pub fn open(
    responder: &NodeId,
    cluster: ClusterId,
    salt: &[u8; 16],
    first_mac: &[u8],
    sealed: &[u8; SEALED_COOKIE_LENGTH],
) -> Option<Cookie> {
    let mut sealed = *sealed;
    let key = key(responder, cluster, salt, first_mac)?;
    let opened = key.open_in_place(nonce(0), aead::Aad::empty(), &mut sealed).ok()?;
    Cookie::try_from(&*opened).ok()
}

/// Derives the key that encrypts one cookie: HMAC-SHA-256 over the salt and the first MAC, under a
/// hash of the cluster ID and the responder's key. Without knowing both, nobody can make a member
/// send anything.
fn key(
    responder: &NodeId,
    cluster: ClusterId,
    salt: &[u8; 16],
    first_mac: &[u8],
) -> Option<aead::LessSafeKey> {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 cookie\0");
    hash.update(cluster.as_bytes());
    hash.update(responder.as_bytes());

    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &hash.finalize()));
    context.update(salt);
    context.update(first_mac);
    let bytes = context.sign();
    let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, bytes.as_ref()).ok()?;
    Some(aead::LessSafeKey::new(key))
}

/// The maximum number of cookies accepted during one dial attempt. Each makes this machine send one
/// datagram.
const CHALLENGES_MAX: u8 = 4;

/// Encodes an initiation with its first MAC. The second MAC stays zero until the responder sends a
/// cookie.
pub(super) fn write_initiation(index: u32, noise: &[u8], mac_key: &hmac::Key) -> Vec<u8> {
    let mut datagram = wire::write_initiation(index, noise);
    let mac = mac(mac_key, &datagram);
    datagram.extend_from_slice(&mac);
    datagram.extend_from_slice(&[0; MAC_LENGTH]);
    datagram
}

/// The checks that an initiation must pass before this machine does curve arithmetic for it.
pub(super) struct InitiationFilter {
    own_mac_key: hmac::Key,
    cookie_checker: CookieChecker,
    /// The number of initiations that passed the filter.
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
    /// Returns whether to process an initiation. Sends a cookie if the sender has to prove its
    /// address first.
    pub(super) fn admit_initiation(
        &mut self,
        now: Moment,
        source: Endpoint,
        packet: &Packet<'_>,
    ) -> bool {
        let Packet::Initiation { sender, covered, mac: claimed, provable, proof, .. } = *packet
        else {
            return false;
        };

        // A comparison in constant time is not needed: this MAC only keeps scanners out.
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
            // A response must not be longer than the request, or it could amplify an attack.
            InitiationVerdict::Challenge(_) if provable.len() + MAC_LENGTH < CHALLENGE_LENGTH => {}
            InitiationVerdict::Challenge(cookie) => {
                let mut salt = [0u8; 16];
                self.random.fill_bytes(&mut salt);
                let own = self.key.node_id();
                let sealed = seal(&own, self.cluster, &salt, claimed, cookie);
                if let Some(sealed) = sealed {
                    let datagram = write_challenge(sender, &salt, &sealed);
                    self.outputs.push_back(MeshOutput::Transmit { destination: source, datagram });
                }
            }
        }
        false
    }

    /// Handles a responder's request for an address proof: sends the same initiation again, with
    /// the proof.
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
                (link.id, link.dial_candidates(now), &mut link.dial)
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
        let cookie = open(&responder, self.cluster, salt, first_mac, sealed);
        let Some(cookie) = cookie else { return };

        *proof = cookie_mac(&cookie, provable);
        attempt.challenges += 1;
        let datagram = attempt.datagram.clone();
        self.outputs.push_back(MeshOutput::Transmit { destination: source, datagram });
    }
}

#[cfg(test)]
mod tests;
