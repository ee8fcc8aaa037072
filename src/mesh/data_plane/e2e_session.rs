//! End-to-end encryption between two members. Payloads are encrypted and decrypted in place.

use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use raptor_model::Moment;
use ring::aead;

use crate::data_plane::header::{
    AAD_OFFSET, HEADROOM, Header, OVERHEAD, PayloadType, SEALED_OFFSET, TTL,
};
use crate::data_plane::hop_mac::{REFUSE_AFTER_PACKETS, REKEY_AFTER_PACKETS};
use crate::data_plane::suite::{DirectionKeys, Suite, nonce};
use crate::session::ReplayWindow;
use crate::wire::TAG_LENGTH;

const LABEL: &[u8] = b"raptor/1 session";

/// An end-to-end session, with a key for each direction.
pub struct E2eSession {
    pub peer: Ipv6Addr,
    /// The index in the peer's packets.
    pub local_index: u32,
    /// The index in packets to the peer.
    pub remote_index: u32,
    pub suite: Suite,
    /// When the handshake ended.
    pub created_at: Moment,
    /// Whether this side began the handshake.
    pub initiator: bool,
    sending: aead::LessSafeKey,
    receiving: aead::LessSafeKey,
    counter: AtomicU64,
    window: Mutex<ReplayWindow>,
    used: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionIds {
    pub peer: Ipv6Addr,
    pub local_index: u32,
    pub remote_index: u32,
    pub initiator: bool,
}

pub struct Decrypted<'a> {
    /// Its type; None for one that only later versions know.
    pub protocol: Option<PayloadType>,
    pub payload: &'a mut [u8],
    /// Whether it is the first packet under these keys.
    pub first: bool,
}

impl E2eSession {
    /// Creates a session from the handshake's keys. Returns None only if the cipher refuses a key of its own
    /// length.
    pub fn new(suite: Suite, keys: &DirectionKeys, names: SessionIds, now: Moment) -> Option<Self> {
        Some(Self {
            peer: names.peer,
            local_index: names.local_index,
            remote_index: names.remote_index,
            suite,
            created_at: now,
            initiator: names.initiator,
            sending: suite.key(&keys.sending, LABEL)?,
            receiving: suite.key(&keys.receiving, LABEL)?,
            counter: AtomicU64::new(0),
            window: Mutex::default(),
            used: AtomicBool::new(false),
        })
    }

    /// Whether the key has to be replaced because of the number of packets.
    pub(crate) fn needs_rekey(&self) -> bool {
        self.counter.load(Ordering::Relaxed) >= REKEY_AFTER_PACKETS
    }

    pub(crate) fn packets_sealed(&self) -> u64 {
        self.counter.load(Ordering::Relaxed)
    }

    /// Writes all headers except the hop's and encrypts the payload, which starts after [`HEADROOM`] bytes.
    /// Returns None once the key is used up, or if the datagram is too short.
    pub fn seal(&self, own: Ipv6Addr, protocol: PayloadType, datagram: &mut [u8]) -> Option<()> {
        if datagram.len() < OVERHEAD {
            return None;
        }
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        if counter >= REFUSE_AFTER_PACKETS {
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
        let bound = aead::Aad::from(&head[AAD_OFFSET..]);
        let tag = self.sending.seal_in_place_separate_tag(nonce(counter), bound, sealed).ok()?;
        tail.copy_from_slice(tag.as_ref());
        Some(())
    }

    /// Decrypts a datagram with this session `counter` in place. Returns None for a forged or repeated one.
    pub fn open<'a>(&self, counter: u64, datagram: &'a mut [u8]) -> Option<Decrypted<'a>> {
        if datagram.len() < OVERHEAD {
            return None;
        }
        let (head, sealed) = datagram.split_at_mut(SEALED_OFFSET);
        let bound = aead::Aad::from(&head[AAD_OFFSET..]);
        let opened = self.receiving.open_in_place(nonce(counter), bound, sealed).ok()?;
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
