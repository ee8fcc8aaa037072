//! End-to-end encryption between two members: the two ciphers, how two machines agree on one, and
//! its keys. Payloads are encrypted and decrypted in place.

use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use raptor_model::Moment;
use ring::{aead, hmac};
use zeroize::Zeroizing;

use crate::data_plane::header::{
    AAD_OFFSET, HEADROOM, Header, OVERHEAD, PayloadType, SEALED_OFFSET, TTL,
};
use crate::data_plane::hop_mac::{REJECT_AFTER_PACKETS, REKEY_AFTER_PACKETS};
use crate::session::ReplayWindow;
use crate::wire::TAG_LENGTH;

const LABEL: &[u8] = b"raptor/1 session";

/// The keys and counters for end-to-end encryption between this machine and one member.
pub struct E2eSession {
    /// The mesh address of the member at the other end.
    pub peer: Ipv6Addr,
    /// The session index in packets from the peer.
    pub local_index: u32,
    /// The session index in packets to the peer.
    pub remote_index: u32,
    /// The cipher that both sides agreed on.
    pub suite: Suite,
    /// When the handshake completed, which determines when the keys expire.
    pub created_at: Moment,
    /// Whether this machine initiated the handshake.
    pub initiator: bool,
    sending: aead::LessSafeKey,
    receiving: aead::LessSafeKey,
    counter: AtomicU64,
    window: Mutex<ReplayWindow>,
    used: AtomicBool,
}

/// The peer and the indices that identify an end-to-end session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionIds {
    /// The mesh address of the member at the other end.
    pub peer: Ipv6Addr,
    /// The session index in packets from the peer.
    pub local_index: u32,
    /// The session index in packets to the peer.
    pub remote_index: u32,
    /// Whether this machine initiated the handshake.
    pub initiator: bool,
}

/// The plaintext of a data packet.
pub struct Decrypted<'a> {
    /// The type of the payload, or `None` for a type that only later versions know.
    pub protocol: Option<PayloadType>,
    /// The decrypted payload, within the datagram's buffer.
    pub payload: &'a mut [u8],
    /// Whether this is the first packet received in the session.
    pub first: bool,
}

impl E2eSession {
    /// Creates a session from the handshake's keys. Returns `None` only if the cipher rejects a key
    /// of the correct length.
    pub fn new(suite: Suite, keys: &DirectionKeys, ids: SessionIds, now: Moment) -> Option<Self> {
        Some(Self {
            peer: ids.peer,
            local_index: ids.local_index,
            remote_index: ids.remote_index,
            suite,
            created_at: now,
            initiator: ids.initiator,
            sending: suite.derive_key(&keys.sending, LABEL)?,
            receiving: suite.derive_key(&keys.receiving, LABEL)?,
            counter: AtomicU64::new(0),
            window: Mutex::default(),
            used: AtomicBool::new(false),
        })
    }

    pub(crate) fn needs_rekey(&self) -> bool {
        self.counter.load(Ordering::Relaxed) >= REKEY_AFTER_PACKETS
    }

    pub(crate) fn packets_sealed(&self) -> u64 {
        self.counter.load(Ordering::Relaxed)
    }

    /// Writes all headers except the hop's, and encrypts the payload in place. The payload starts
    /// after [`PacketEncryptor::HEADROOM`](crate::PacketEncryptor::HEADROOM) bytes. Returns `None`
    /// once the key is used up, or if the datagram is too short.
    pub fn seal(&self, own: Ipv6Addr, protocol: PayloadType, datagram: &mut [u8]) -> Option<()> {
        if datagram.len() < OVERHEAD {
            return None;
        }

        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        if counter >= REJECT_AFTER_PACKETS {
            return None;
        }

        let header = Header {
            receiver: 0,
            counter: 0,
            ttl: TTL,
            destination: self.peer,
            source: own,
            session: self.remote_index,
            session_counter: counter,
        };
        header.write(datagram)?;
        datagram[SEALED_OFFSET] = protocol as u8;

        let (head, sealed) = datagram.split_at_mut(SEALED_OFFSET);
        let (sealed, tail) = sealed.split_at_mut(sealed.len() - TAG_LENGTH);
        let associated_data = aead::Aad::from(&head[AAD_OFFSET..]);
        let tag = self
            .sending
            .seal_in_place_separate_tag(nonce(counter), associated_data, sealed)
            .ok()?;
        tail.copy_from_slice(tag.as_ref());
        Some(())
    }

    /// Decrypts a datagram with this session `counter` in place. Returns `None` if it is forged or
    /// replayed.
    pub fn open<'a>(&self, counter: u64, datagram: &'a mut [u8]) -> Option<Decrypted<'a>> {
        if datagram.len() < OVERHEAD {
            return None;
        }

        let (head, sealed) = datagram.split_at_mut(SEALED_OFFSET);
        let associated_data = aead::Aad::from(&head[AAD_OFFSET..]);
        let opened = self.receiving.open_in_place(nonce(counter), associated_data, sealed).ok()?;

        let mut window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        if !window.accept(counter) {
            return None;
        }
        drop(window);

        let first = !self.used.load(Ordering::Relaxed) && !self.used.swap(true, Ordering::Relaxed);
        let (protocol, payload) = opened.split_first_mut()?;
        Some(Decrypted { protocol: PayloadType::from_byte(*protocol), payload, first })
    }
}

const _: () = assert!(HEADROOM == SEALED_OFFSET + 1);

/// An authenticated cipher. The numbers are part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suite {
    /// ChaCha20-Poly1305 (RFC 8439), which every machine supports.
    ChaCha20Poly1305 = 1,
    /// AES-GCM with a 256-bit key (NIST SP 800-38D), which is used if both CPUs have instructions
    /// for it.
    Aes256Gcm = 2,
}

/// A set of ciphers, with one bit for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Suites(u8);

impl Suites {
    /// The set with only ChaCha20-Poly1305, which every machine supports.
    pub const PORTABLE: Self = Self(1 << (Suite::ChaCha20Poly1305 as u8 - 1));
    /// The set of all ciphers that this version knows.
    pub const ALL: Self = Self(Self::PORTABLE.0 | 1 << (Suite::Aes256Gcm as u8 - 1));

    /// Returns the ciphers that are fast on this machine's CPU.
    pub fn detect() -> Self {
        if has_aes_instructions() { Self::ALL } else { Self::PORTABLE }
    }

    /// Decodes the byte in a handshake. Unknown bits belong to later versions.
    pub const fn from_byte(byte: u8) -> Self {
        Self(byte)
    }

    /// Encodes the set for a handshake.
    pub const fn to_byte(self) -> u8 {
        self.0
    }

    /// Returns whether `suite` is in the set.
    pub fn contains(self, suite: Suite) -> bool {
        self.0 & 1 << (suite as u8 - 1) != 0
    }

    /// Returns the best cipher that is both in this set and in the initiator's `offered` set.
    pub fn choose(self, offered: Self) -> Option<Suite> {
        [Suite::Aes256Gcm, Suite::ChaCha20Poly1305]
            .into_iter()
            .find(|suite| self.contains(*suite) && offered.contains(*suite))
    }
}

/// Returns whether the CPU has instructions for AES and for the multiplication in GCM. In software
/// they are slower than `ChaCha20`.
fn has_aes_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    let has_aes =
        std::is_x86_feature_detected!("aes") && std::is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes")
        && std::arch::is_aarch64_feature_detected!("pmull");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let has_aes = false;
    has_aes
}

impl Suite {
    /// Decodes a cipher's number in a handshake. Returns `None` for an unknown cipher.
    pub fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::ChaCha20Poly1305),
            2 => Some(Self::Aes256Gcm),
            _ => None,
        }
    }

    /// Derives the key for one purpose from `secret`: HMAC-SHA-256 over `label` and the cipher's
    /// number. Returns `None` only if the cipher rejects a key of the correct length.
    pub fn derive_key(self, secret: &[u8; 32], label: &[u8]) -> Option<aead::LessSafeKey> {
        let bytes = derive(secret, &[label, &[self as u8]].concat());
        let algorithm = match self {
            Self::ChaCha20Poly1305 => &aead::CHACHA20_POLY1305,
            Self::Aes256Gcm => &aead::AES_256_GCM,
        };
        aead::UnboundKey::new(algorithm, bytes.as_slice()).ok().map(aead::LessSafeKey::new)
    }
}

/// Derives the key for one purpose from `secret`: HMAC-SHA-256 over `label`.
pub(super) fn derive(secret: &[u8; 32], label: &[u8]) -> Zeroizing<[u8; 32]> {
    let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), label);
    let mut key = Zeroizing::new([0u8; 32]);
    key.copy_from_slice(mac.as_ref());
    key
}

/// Returns the nonce for a packet counter: four zero bytes, then the counter in little-endian
/// order. Noise defines this nonce for ChaCha20-Poly1305, and the mesh uses it for both ciphers.
pub fn nonce(counter: u64) -> aead::Nonce {
    let mut bytes = [0u8; aead::NONCE_LEN];
    bytes[4..].copy_from_slice(&counter.to_le_bytes());
    aead::Nonce::assume_unique_for_key(bytes)
}

/// The result of a handshake: one secret for each direction, from which all keys of a session are
/// derived.
pub struct DirectionKeys {
    /// The secret for packets that this machine sends.
    pub sending: Zeroizing<[u8; 32]>,
    /// The secret for packets that this machine receives.
    pub receiving: Zeroizing<[u8; 32]>,
    /// The cipher that both sides agreed on for data packets.
    pub suite: Suite,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aes_is_chosen_only_when_both_sides_support_it() {
        assert_eq!(Suites::ALL.choose(Suites::ALL), Some(Suite::Aes256Gcm));
        assert_eq!(Suites::ALL.choose(Suites::PORTABLE), Some(Suite::ChaCha20Poly1305));
        assert_eq!(Suites::PORTABLE.choose(Suites::ALL), Some(Suite::ChaCha20Poly1305));
        assert_eq!(Suites::ALL.choose(Suites::from_byte(0b1111_1100)), None);
        assert_eq!(Suites::ALL.choose(Suites::from_byte(0xff)), Some(Suite::Aes256Gcm));
        assert!(Suites::detect().contains(Suite::ChaCha20Poly1305));
        for suite in [Suite::ChaCha20Poly1305, Suite::Aes256Gcm] {
            assert_eq!(Suite::from_byte(suite as u8), Some(suite));
        }
    }

    #[test]
    fn each_purpose_and_cipher_suite_has_its_own_key() {
        let sealed = |suite: Suite, label: &[u8]| {
            let mut bytes = [0u8; 16];
            let key = suite.derive_key(&[7; 32], label).unwrap();
            let tag = key.seal_in_place_separate_tag(nonce(0), aead::Aad::empty(), &mut bytes);
            let _ = tag.unwrap();
            bytes
        };
        let suites = [Suite::ChaCha20Poly1305, Suite::Aes256Gcm];
        let mut all = suites.map(|suite| [sealed(suite, b"one"), sealed(suite, b"two")]).concat();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 4);
    }
}
