//! The MAC that authenticates every data packet between two neighbours.
//!
//! The MAC covers the headers and the encryption tag, which in turn authenticates the payload.
//! `docs/internals/mesh.md` explains the choice of `SipHash`.

use std::hash::Hasher;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use siphasher::sip128::{Hasher128, SipHasher24};
use zeroize::Zeroizing;

use crate::data_plane::e2e_session::derive;
use crate::data_plane::fragment::{self, Fragments, Reassembly};
use crate::data_plane::header::{MAC_OFFSET, OVERHEAD, ROUTE_OFFSET, SEALED_OFFSET, write_hop};
use crate::session::ReplayWindow;
use crate::wire::TAG_LENGTH;

/// A key must be replaced after this many packets: half of what RFC 9001, appendix B, allows for
/// AES-GCM with packets of up to 2 KiB.
pub(crate) const REKEY_AFTER_PACKETS: u64 = 1 << 27;
/// A key is no longer used after this many packets: the limit of RFC 9001.
pub(crate) const REJECT_AFTER_PACKETS: u64 = 1 << 28;

const LABEL: &[u8] = b"raptor/1 hop";
/// The number of bytes that the MAC covers: the headers without the MAC itself, and the encryption
/// tag.
const COVERED_LENGTH: usize = MAC_OFFSET + (SEALED_OFFSET - ROUTE_OFFSET) + TAG_LENGTH;

/// Adds the per-hop MAC to the data packets that this machine sends to one neighbour.
pub struct HopSigner {
    index: u32,
    key: MacKey,
    counter: AtomicU64,
}

/// Verifies the per-hop MAC of the data packets from one neighbour, rejects replays and reassembles
/// fragments.
pub struct HopVerifier {
    index: u32,
    key: MacKey,
    window: Mutex<ReplayWindow>,
    used: AtomicBool,
    pending: Mutex<Reassembly>,
}

impl HopSigner {
    /// Derives the key from the handshake's `secret` for this direction. `index` is the neighbour's
    /// index for the keys.
    pub fn new(secret: &[u8; 32], index: u32) -> Self {
        Self { index, key: MacKey::new(secret), counter: AtomicU64::new(0) }
    }

    /// Writes the hop's header and MAC into an encrypted datagram. Returns `None` once the key is
    /// used up.
    pub fn sign(&self, datagram: &mut [u8]) -> Option<()> {
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        if counter >= REJECT_AFTER_PACKETS {
            return None;
        }

        write_hop(datagram.first_chunk_mut()?, self.index, counter);
        let mac = self.key.mac(datagram)?;
        datagram.get_mut(MAC_OFFSET..ROUTE_OFFSET)?.copy_from_slice(&mac.to_le_bytes());
        Some(())
    }

    /// Splits a datagram into fragments of at most `datagram_max` bytes. Returns `None` if it fits
    /// as it is, or once the key is used up.
    pub fn fragment(&self, datagram: &[u8], datagram_max: usize) -> Option<Fragments> {
        let (count, length) = fragment::fragment_count_and_length(datagram.len(), datagram_max)?;
        let count = u64::try_from(count).ok()?;
        let first = self.counter.fetch_add(count, Ordering::Relaxed);
        if first.saturating_add(count) > REJECT_AFTER_PACKETS {
            return None;
        }

        let whole = u16::try_from(datagram.len()).ok()?;
        let [_, _, _, _, identification @ ..] = first.to_be_bytes();
        let identification = u32::from_be_bytes(identification);

        let mut bytes = Vec::with_capacity(datagram.len() * 2);
        let mut offset = 0;
        for (counter, piece) in (first..).zip(datagram.chunks(length)) {
            let start = bytes.len();
            let receiver = self.index;
            let header =
                fragment::FragmentHeader { receiver, counter, identification, whole, offset };
            header.write(&mut bytes);
            bytes.extend_from_slice(piece);

            let mac = self.key.mac_of_fragment(bytes.get(start..)?)?;
            let mac_range = start + MAC_OFFSET..start + ROUTE_OFFSET;
            bytes.get_mut(mac_range)?.copy_from_slice(&mac.to_le_bytes());
            offset = offset.saturating_add(u16::try_from(piece.len()).ok()?);
        }
        Some(Fragments { bytes, length: length + fragment::HEADER_LENGTH })
    }

    pub(crate) fn needs_rekey(&self) -> bool {
        self.counter.load(Ordering::Relaxed) >= REKEY_AFTER_PACKETS
    }
}

/// How an authenticated packet's counter compares with earlier packets on the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CounterComparison {
    /// Whether the packet has the highest counter so far.
    pub newest: bool,
    /// How far the packet's counter is above the previous highest counter, or 0 for a late packet.
    pub advance: u64,
    /// Whether this is the first packet received with these keys.
    pub first: bool,
}

impl HopVerifier {
    /// Derives the key from the handshake's `secret` for this direction. `index` is the local index
    /// for the keys.
    pub fn new(secret: &[u8; 32], index: u32) -> Self {
        let key = MacKey::new(secret);
        let window = Mutex::default();
        let pending = Mutex::default();
        Self { index, key, window, used: AtomicBool::new(false), pending }
    }

    /// Returns the index by which the neighbour's packets refer to these keys.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Authenticates a datagram with this `counter`. Returns `None` if it is forged or replayed.
    pub fn check(&self, counter: u64, datagram: &[u8]) -> Option<CounterComparison> {
        self.admit(counter, datagram, self.key.mac(datagram)?)
    }

    pub(super) fn check_fragment(
        &self,
        counter: u64,
        datagram: &[u8],
    ) -> Option<CounterComparison> {
        self.admit(counter, datagram, self.key.mac_of_fragment(datagram)?)
    }

    /// Adds an authentic fragment. Returns the datagram once it is complete.
    pub(super) fn reassemble(
        &self,
        header: &fragment::FragmentHeader,
        piece: &[u8],
    ) -> Option<Vec<u8>> {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.add_fragment(header, piece)
    }

    /// Accepts a datagram if it carries the expected `mac` and its `counter` is new.
    fn admit(&self, counter: u64, datagram: &[u8], mac: u128) -> Option<CounterComparison> {
        let claimed = datagram.get(MAC_OFFSET..ROUTE_OFFSET)?.try_into().ok()?;
        // One comparison of all bits takes constant time.
        if mac ^ u128::from_le_bytes(claimed) != 0 {
            return None;
        }

        let mut window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = window.is_newest(counter);
        let advance = window.distance_ahead(counter);
        if !window.accept(counter) {
            return None;
        }
        drop(window);

        let first = !self.used.load(Ordering::Relaxed) && !self.used.swap(true, Ordering::Relaxed);
        Some(CounterComparison { newest, advance, first })
    }
}

/// A key of `SipHash-2-4` with 128 bits of output.
struct MacKey(Zeroizing<[u8; 16]>);

impl MacKey {
    /// Derives the key from the handshake's secret, using the first half of the derived bytes.
    fn new(secret: &[u8; 32]) -> Self {
        let mut key = Zeroizing::new([0u8; 16]);
        key.copy_from_slice(&derive(secret, LABEL)[..16]);
        Self(key)
    }

    /// Returns the MAC over the headers and the encryption tag, or `None` if the datagram is too
    /// short.
    fn mac(&self, datagram: &[u8]) -> Option<u128> {
        if datagram.len() < OVERHEAD {
            return None;
        }

        let tag = datagram.last_chunk::<TAG_LENGTH>()?;
        let mut covered = [0u8; COVERED_LENGTH];
        let (front, rest) = covered.split_at_mut(MAC_OFFSET);
        let (route, end) = rest.split_at_mut(SEALED_OFFSET - ROUTE_OFFSET);
        front.copy_from_slice(datagram.get(..MAC_OFFSET)?);
        route.copy_from_slice(datagram.get(ROUTE_OFFSET..SEALED_OFFSET)?);
        end.copy_from_slice(tag);

        let mut hash = SipHasher24::new_with_key(&self.0);
        hash.write(&covered);
        Some(hash.finish128().as_u128())
    }

    /// Returns the MAC over all bytes of a fragment except the MAC field.
    fn mac_of_fragment(&self, datagram: &[u8]) -> Option<u128> {
        let mut hash = SipHasher24::new_with_key(&self.0);
        hash.write(datagram.get(..MAC_OFFSET)?);
        hash.write(datagram.get(ROUTE_OFFSET..)?);
        Some(hash.finish128().as_u128())
    }
}
