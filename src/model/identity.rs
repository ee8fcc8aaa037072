//! The identity of a machine: one Ed25519 key, and the id and address that are derived from it.
//!
//! The same key signs what a machine writes, authenticates the machine to its peers (as the
//! corresponding X25519 key), and determines its mesh address.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use curve25519_dalek::edwards::CompressedEdwardsY;
use data_encoding::BASE32_NOPAD;
use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha512};
use zeroize::Zeroizing;

use crate::cluster::ClusterId;

/// The first byte of every mesh address. As in cjdns, the addresses are in the private range
/// `fc00::/8`.
const ADDRESS_PREFIX: u8 = 0xfc;

/// A machine's secret Ed25519 key. It is wiped from memory when dropped, and hidden in `Debug`
/// output.
#[derive(Clone)]
pub struct SecretKey(SigningKey);

impl SecretKey {
    /// Generates keys from `random` until a key's address starts with `fc`, which takes 256 tries
    /// on average. The address is a hash of the public key, so the address alone authenticates the
    /// key.
    pub fn generate(mut random: impl FnMut(&mut [u8; 32])) -> Self {
        let mut seed = Zeroizing::new([0u8; 32]);
        loop {
            random(&mut seed);
            let key = SigningKey::from_bytes(&seed);
            if derive_address(&key.verifying_key().to_bytes()).octets()[0] == ADDRESS_PREFIX {
                return Self(key);
            }
        }
    }

    /// Restores a key from the seed that [`SecretKey::to_seed`] has returned.
    ///
    /// # Errors
    ///
    /// Fails if the public key is not a valid [`NodeId`], which means that [`Self::generate`] did
    /// not make this seed.
    pub fn from_seed(seed: &[u8; 32]) -> Result<Self, IdentityError> {
        let key = SigningKey::from_bytes(seed);
        NodeId::from_bytes(&key.verifying_key().to_bytes())?;
        Ok(Self(key))
    }

    /// Returns the secret seed from which the key can be restored.
    pub fn to_seed(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.0.to_bytes())
    }

    /// Returns the public key, which is the machine's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.0.verifying_key().to_bytes())
    }

    /// Signs `message` for the purpose `domain`. The signature is not valid in any other domain.
    pub fn sign(&self, domain: SigningDomain, message: &[u8]) -> Signature {
        Signature(self.0.sign(&domain.prefixed(message)).to_bytes())
    }

    /// Returns the X25519 secret that corresponds to this key: a scalar as in RFC 7748, which is
    /// clamped on use.
    pub fn to_x25519(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.0.to_scalar_bytes())
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "SecretKey({})", self.node_id().short())
    }
}

/// The id of a member, which is its public Ed25519 key. It is written as 52 lower-case base32
/// characters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId([u8; 32]);

impl NodeId {
    /// Validates a public key and wraps it.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a point of the curve, if the point has small order, or if the
    /// key's address is outside `fc00::/8`.
    pub fn from_bytes(bytes: &[u8; 32]) -> Result<Self, IdentityError> {
        checked_address(bytes)?;
        Ok(Self(*bytes))
    }

    /// Returns the raw Ed25519 public key.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the member's mesh address: the first 16 bytes of SHA-512(SHA-512(key)), as in cjdns.
    pub fn address(&self) -> Ipv6Addr {
        checked_address(&self.0).unwrap_or_else(|_| derive_address(&self.0))
    }

    /// Returns the first eight characters of the id, which are enough to distinguish members in a
    /// log line.
    pub fn short(&self) -> String {
        self.to_string().chars().take(8).collect()
    }

    /// Returns the X25519 public key that corresponds to this key, by the birational map of
    /// RFC 7748.
    pub fn to_x25519(&self) -> [u8; 32] {
        // `from_bytes` accepted the point, so decompression works. The default only avoids a panic;
        // it matches no real key.
        CompressedEdwardsY(self.0).decompress().unwrap_or_default().to_montgomery().to_bytes()
    }

    /// Returns whether this member has made `signature` over `message` in `domain`.
    pub fn verify(&self, domain: SigningDomain, message: &[u8], signature: &Signature) -> bool {
        let Ok(key) = VerifyingKey::from_bytes(&self.0) else {
            return false;
        };
        let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        key.verify_strict(&domain.prefixed(message), &signature).is_ok()
    }
}

/// Checks a public key, and returns its address. The result is cached: the check decompresses a
/// curve point, the document repeats each member's id many times, and every packet needs an
/// address.
fn checked_address(key: &[u8; 32]) -> Result<Ipv6Addr, IdentityError> {
    /// The maximum number of cached keys. It keeps a peer that sends many valid keys from
    /// exhausting the memory.
    const CACHE_SIZE_MAX: usize = 4096;

    thread_local! {
        static ADDRESSES: RefCell<BTreeMap<[u8; 32], Ipv6Addr>> = const { RefCell::new(BTreeMap::new()) };
    }

    if let Some(address) = ADDRESSES.with_borrow(|addresses| addresses.get(key).copied()) {
        return Ok(address);
    }

    if VerifyingKey::from_bytes(key).map_err(|_| IdentityError::NotAKey)?.is_weak() {
        return Err(IdentityError::NotAKey);
    }
    let address = derive_address(key);
    if address.octets()[0] != ADDRESS_PREFIX {
        return Err(IdentityError::NotInMesh);
    }

    ADDRESSES.with_borrow_mut(|addresses| {
        if addresses.len() >= CACHE_SIZE_MAX {
            addresses.clear();
        }
        addresses.insert(*key, address);
    });
    Ok(address)
}

impl fmt::Display for NodeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&BASE32_NOPAD.encode(&self.0).to_ascii_lowercase())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "NodeId({})", self.short())
    }
}

impl FromStr for NodeId {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = BASE32_NOPAD
            .decode(text.to_ascii_uppercase().as_bytes())
            .map_err(|_| IdentityError::NotAKey)?;
        let bytes: [u8; 32] = bytes.try_into().map_err(|_| IdentityError::NotAKey)?;
        Self::from_bytes(&bytes)
    }
}

impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        use serde::de::Error;
        if deserializer.is_human_readable() {
            let text = String::deserialize(deserializer)?;
            text.parse().map_err(D::Error::custom)
        } else {
            let bytes = <[u8; 32]>::deserialize(deserializer)?;
            Self::from_bytes(&bytes).map_err(D::Error::custom)
        }
    }
}

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Signature([u8; 64]);

impl Signature {
    /// The size of a signature, in bytes.
    pub const LENGTH: usize = 64;

    /// Wraps the bytes of a signature. Only [`NodeId::verify`] checks them.
    pub fn from_bytes(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }

    /// Returns the raw bytes, for binary messages.
    pub fn to_bytes(self) -> [u8; 64] {
        self.0
    }

    /// Encodes the signature as 103 base32 characters.
    pub fn to_text(self) -> String {
        BASE32_NOPAD.encode(&self.0)
    }

    /// Decodes the result of [`Signature::to_text`], without verifying it. Returns `None` if `text`
    /// is malformed.
    pub fn from_text(text: &str) -> Option<Self> {
        BASE32_NOPAD.decode(text.as_bytes()).ok()?.try_into().ok().map(Self)
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Signature(..)")
    }
}

/// The purpose of a signature. Each purpose prefixes the message differently, so a signature cannot
/// be reused for another purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SigningDomain {
    /// Changes to the document.
    Document,
    /// The admission of a member to the cluster.
    Admission,
    /// The [`crate::Facts`] that a member reports about itself.
    Facts,
    /// A member's list of its mesh links.
    LinkState,
    /// A message with which two members agree to connect to each other at the same time, to
    /// traverse NAT.
    Rendezvous,
    /// A join ticket, or the join request that uses it.
    Ticket,
    /// The response to a [`Challenge`], with which a newly added machine proves that it has its
    /// secret key.
    Possession,
    /// An event of the journal.
    Journal,
    /// The token that members pass around the ring.
    RingToken,
    /// The notice that tells a member of its eviction.
    Eviction,
    /// The proof of its admission, with which a member introduces itself to a member that was away.
    Introduction,
}

impl SigningDomain {
    /// Returns the bytes that are actually signed: this domain's prefix, followed by `message`.
    fn prefixed(self, message: &[u8]) -> Vec<u8> {
        let prefix: &[u8] = match self {
            Self::Document => b"raptor/1 document\0",
            Self::Admission => b"raptor/1 admission\0",
            Self::Facts => b"raptor/1 facts\0",
            Self::LinkState => b"raptor/1 link state\0",
            Self::Rendezvous => b"raptor/1 rendezvous\0",
            Self::Ticket => b"raptor/1 ticket\0",
            Self::Possession => b"raptor/1 possession\0",
            Self::Journal => b"raptor/1 journal\0",
            Self::RingToken => b"raptor/1 ring token\0",
            Self::Eviction => b"raptor/1 eviction\0",
            Self::Introduction => b"raptor/1 introduction\0",
        };
        [prefix, message].concat()
    }
}

/// Why bytes or a string are not a valid [`NodeId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The input is not the encoding of a strong Ed25519 public key.
    #[error("not a public key")]
    NotAKey,
    /// The address that is derived from the key is not a mesh address.
    #[error("the key's address is outside fc00::/8")]
    NotInMesh,
}

fn derive_address(public_key: &[u8; 32]) -> Ipv6Addr {
    let digest = Sha512::digest(Sha512::digest(public_key));
    let mut octets = [0u8; 16];
    octets.copy_from_slice(&digest[..16]);
    Ipv6Addr::from(octets)
}

/// A challenge that a machine signs to prove that it has the secret key of its id.
///
/// Each machine gets a new nonce, so an old response cannot be replayed. The challenge includes the
/// cluster's id, so a response is not valid for another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    cluster: ClusterId,
    nonce: String,
}

impl Challenge {
    /// Creates a challenge for `cluster`, with `random` as its nonce.
    pub fn new(cluster: ClusterId, random: &[u8; 32]) -> Self {
        Self { cluster, nonce: data_encoding::BASE32_NOPAD.encode(random) }
    }

    /// Signs the challenge with `key`, and returns the proof as text.
    pub fn sign(&self, key: &SecretKey) -> String {
        key.sign(SigningDomain::Possession, &self.message()).to_text()
    }

    /// Returns whether `proof` is the signature of `node` over this challenge.
    pub fn verify(&self, node: NodeId, proof: &str) -> bool {
        Signature::from_text(proof)
            .is_some_and(|proof| node.verify(SigningDomain::Possession, &self.message(), &proof))
    }

    fn message(&self) -> Vec<u8> {
        [b"slave\0".as_slice(), self.cluster.as_bytes(), self.nonce.as_bytes()].concat()
    }
}

/// Predictable keys for the tests of all crates. Production code must never use them.
#[doc(hidden)]
#[allow(clippy::unwrap_used, reason = "helpers of tests report failures by panicking")]
pub mod testing {
    use std::collections::BTreeMap;
    use std::sync::Mutex;

    use super::SecretKey;

    static KEYS: Mutex<BTreeMap<u64, SecretKey>> = Mutex::new(BTreeMap::new());

    /// Returns the test key with this number. Keys are cached, because generating a key takes
    /// milliseconds.
    pub fn key(number: u64) -> SecretKey {
        let mut keys = KEYS.lock().unwrap();
        let key = keys.entry(number).or_insert_with(|| {
            let mut counter = number << 32;
            SecretKey::generate(|seed| {
                counter += 1;
                seed[..8].copy_from_slice(&counter.to_le_bytes());
            })
        });
        key.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::testing::key;

    #[test]
    fn node_address_starts_with_fc_and_is_derived_from_the_key() {
        let key = key(1);
        assert_eq!(key.node_id().address().octets()[0], 0xfc);
        let again = SecretKey::from_seed(&key.to_seed()).unwrap();
        assert_eq!(again.node_id(), key.node_id());
    }

    #[test]
    fn node_id_round_trips_as_text_json_and_bytes() {
        let id = key(2).node_id();
        assert_eq!(id.to_string().parse::<NodeId>().unwrap(), id);
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(serde_json::from_str::<NodeId>(&json).unwrap(), id);
        let bytes = postcard::to_allocvec(&id).unwrap();
        assert_eq!(postcard::from_bytes::<NodeId>(&bytes).unwrap(), id);
    }

    #[test]
    fn secret_and_public_key_convert_to_the_same_x25519_key() {
        let key = key(3);
        let secret = key.to_x25519();
        let public = curve25519_dalek::MontgomeryPoint::mul_base_clamped(*secret).to_bytes();
        assert_eq!(public, key.node_id().to_x25519());
    }

    #[test]
    fn signature_is_valid_only_in_its_own_domain() {
        let key = key(4);
        let signature = key.sign(SigningDomain::Document, b"hello");
        let id = key.node_id();
        assert!(id.verify(SigningDomain::Document, b"hello", &signature));
        assert!(!id.verify(SigningDomain::Facts, b"hello", &signature));
        assert!(!id.verify(SigningDomain::Document, b"hullo", &signature));
    }

    #[test]
    fn weak_keys_and_keys_outside_the_mesh_range_are_rejected() {
        assert_eq!(NodeId::from_bytes(&[0; 32]), Err(IdentityError::NotAKey));
        let outside = (0u8..=255)
            .map(|seed| SigningKey::from_bytes(&[seed; 32]).verifying_key().to_bytes())
            .find(|bytes| derive_address(bytes).octets()[0] != ADDRESS_PREFIX)
            .unwrap();
        assert_eq!(NodeId::from_bytes(&outside), Err(IdentityError::NotInMesh));
    }

    #[test]
    fn proof_of_possession_is_valid_for_one_key_and_one_challenge() {
        let cluster = |nonce| ClusterId::derive(nonce, &"a".parse().unwrap());
        let challenge = Challenge::new(cluster(1), &[1; 32]);
        let holder = key(1);
        let other = key(2);
        let proof = challenge.sign(&holder);
        assert!(challenge.verify(holder.node_id(), &proof));
        assert!(!challenge.verify(other.node_id(), &proof), "another key's proof");
        for unrelated in
            [Challenge::new(cluster(2), &[1; 32]), Challenge::new(cluster(1), &[2; 32])]
        {
            assert!(
                !unrelated.verify(holder.node_id(), &proof),
                "an old answer was accepted again"
            );
        }
        for nonsense in ["", "A", "====", &"A".repeat(103)] {
            assert!(!challenge.verify(holder.node_id(), nonsense));
        }
        let text = serde_json::to_string(&challenge).unwrap();
        assert_eq!(serde_json::from_str::<Challenge>(&text).unwrap(), challenge);
    }
}
