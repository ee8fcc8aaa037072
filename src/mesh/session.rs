//! The session that a link's handshake creates: its counters, in-place encryption, the replay
//! window, and the random index that identifies the session in packets.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::Rng;
use raptor_model::Moment;
use ring::aead;

use crate::data_plane::e2e_session::nonce;
use crate::data_plane::{DirectionKeys, HopSigner, HopVerifier, Suite};
use crate::wire::{Frame, TAG_LENGTH, TRANSPORT_HEADER_LENGTH, transport_header};

/// A key is replaced after this many packets, as in `WireGuard`.
pub const REKEY_AFTER_PACKETS: u64 = 1 << 60;

const LABEL: &[u8] = b"raptor/1 control";

/// The keys that authenticate data packets on a link, one for each direction.
pub struct HopKeys {
    pub sender: Arc<HopSigner>,
    pub receiver: Arc<HopVerifier>,
}

/// A session between two machines, with a key for each direction.
pub struct Session {
    /// The index that the other side puts into its packets.
    pub local_index: u32,
    /// The index that this side puts into its packets.
    pub remote_index: u32,
    pub created_at: Moment,
    pub initiator: bool,
    pub hop: HopKeys,
    sending: aead::LessSafeKey,
    receiving: aead::LessSafeKey,
    counter: u64,
    window: ReplayWindow,
}

/// The plaintext of a transport packet, and how its counter compares with earlier packets.
pub struct DecryptedFrame<'a> {
    pub frame: &'a [u8],
    /// Whether the packet has the highest counter so far.
    pub newest: bool,
    /// How far the packet's counter is above the previous highest counter, or 0 for a late packet.
    pub advance: u64,
}

impl Session {
    /// Creates a session from the handshake's keys. Returns `None` only if the cipher rejects a key
    /// of the correct length.
    pub fn new(
        keys: &DirectionKeys,
        local_index: u32,
        remote_index: u32,
        initiator: bool,
        now: Moment,
    ) -> Option<Self> {
        let key = |secret: &[u8; 32]| Suite::ChaCha20Poly1305.derive_key(secret, LABEL);
        let sender = HopSigner::new(&keys.sending, remote_index);
        let receiver = HopVerifier::new(&keys.receiving, local_index);
        Some(Self {
            local_index,
            remote_index,
            created_at: now,
            initiator,
            hop: HopKeys { sender: Arc::new(sender), receiver: Arc::new(receiver) },
            sending: key(&keys.sending)?,
            receiving: key(&keys.receiving)?,
            counter: 0,
            window: ReplayWindow::default(),
        })
    }

    pub fn needs_rekey(&self) -> bool {
        self.counter >= REKEY_AFTER_PACKETS || self.hop.sender.needs_rekey()
    }

    /// Encrypts `frame` into a datagram. Returns `None` once the counter is used up.
    pub fn seal(&mut self, frame: &Frame<'_>) -> Option<Vec<u8>> {
        self.seal_padded(frame, 0)
    }

    /// Encrypts `frame` into a datagram of at least `length` bytes, padded with zeros.
    pub fn seal_padded(&mut self, frame: &Frame<'_>, length: usize) -> Option<Vec<u8>> {
        let counter = self.counter;
        // This is far above the count at which the session is replaced. It ensures that no nonce is
        // used twice.
        if counter >= u64::MAX - 1 {
            return None;
        }
        self.counter += 1;

        let header = transport_header(self.remote_index, counter);
        let mut datagram = Vec::with_capacity(256);
        datagram.extend_from_slice(&header);
        frame.write(&mut datagram);
        datagram.resize(datagram.len().max(length.saturating_sub(TAG_LENGTH)), 0);

        let sealed = self.sending.seal_in_place_separate_tag(
            nonce(counter),
            aead::Aad::from(header),
            &mut datagram[TRANSPORT_HEADER_LENGTH..],
        );
        datagram.extend_from_slice(sealed.ok()?.as_ref());
        Some(datagram)
    }

    /// Authenticates and decrypts a transport packet in place. Returns `None` for a forged or
    /// repeated packet.
    pub fn open<'a>(&mut self, counter: u64, datagram: &'a mut [u8]) -> Option<DecryptedFrame<'a>> {
        if datagram.len() < TRANSPORT_HEADER_LENGTH + TAG_LENGTH || !self.window.is_fresh(counter) {
            return None;
        }

        let (header, sealed) = datagram.split_at_mut(TRANSPORT_HEADER_LENGTH);
        let frame =
            self.receiving.open_in_place(nonce(counter), aead::Aad::from(header), sealed).ok()?;

        let newest = self.window.is_newest(counter);
        let advance = self.window.distance_ahead(counter);
        self.window.accept(counter);
        Some(DecryptedFrame { frame, newest, advance })
    }
}

/// The number of recent counters that the replay window covers. RFC 6479 uses the same ring of
/// blocks.
pub const WINDOW_LENGTH: u64 = BLOCK_BITS * (BLOCK_COUNT - 1);

const BLOCK_BITS: u64 = 64;
const BLOCK_COUNT: u64 = SLOTS as u64;
const SLOTS: usize = 128;

/// A sliding window over packet counters. Each counter is accepted once; late ones are accepted
/// while they are within the window.
#[derive(Debug, Clone)]
pub struct ReplayWindow {
    /// One above the highest accepted counter.
    next: u64,
    blocks: [u64; SLOTS],
}

impl Default for ReplayWindow {
    fn default() -> Self {
        Self { next: 0, blocks: [0; SLOTS] }
    }
}

impl ReplayWindow {
    /// Returns whether `counter` is new and not too old, without recording it. Call this before
    /// authenticating the packet, and [`ReplayWindow::accept`] afterwards.
    pub fn is_fresh(&self, counter: u64) -> bool {
        if counter >= self.next {
            return counter != u64::MAX;
        }
        let (block, bit) = Self::locate(counter);
        self.next - counter <= WINDOW_LENGTH && self.blocks[block] & bit == 0
    }

    /// Marks an authenticated `counter` as received. Returns whether it was new.
    pub fn accept(&mut self, counter: u64) -> bool {
        if !self.is_fresh(counter) {
            return false;
        }

        if counter >= self.next {
            let newest = counter / BLOCK_BITS;
            let oldest_known = self.next.checked_sub(1).map_or(0, |last| last / BLOCK_BITS + 1);
            // Clear the blocks between the old and the new end of the window; after BLOCK_COUNT
            // blocks all are clear.
            for block in oldest_known.max(newest.saturating_sub(BLOCK_COUNT - 1))..=newest {
                self.blocks[Self::slot(block)] = 0;
            }
            self.next = counter + 1;
        }

        let (block, bit) = Self::locate(counter);
        self.blocks[block] |= bit;
        true
    }

    pub fn is_newest(&self, counter: u64) -> bool {
        counter >= self.next
    }

    /// Returns how far `counter` is above the highest accepted counter: 1 for the next packet in
    /// order, 0 for a late packet.
    pub fn distance_ahead(&self, counter: u64) -> u64 {
        counter.saturating_add(1).saturating_sub(self.next)
    }

    /// Returns the index of the block that tracks `counter`, and the mask of its bit.
    fn locate(counter: u64) -> (usize, u64) {
        (Self::slot(counter / BLOCK_BITS), 1 << (counter % BLOCK_BITS))
    }

    #[allow(clippy::cast_possible_truncation)] // below BLOCK_COUNT
    fn slot(block: u64) -> usize {
        (block % BLOCK_COUNT) as usize
    }
}

/// The session indices in use, each with its owner. Packets carry an index to identify their
/// session.
pub(super) struct SessionIndices<Owner>(BTreeMap<u32, Owner>);

impl<Owner> Default for SessionIndices<Owner> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Owner: Copy + PartialEq> SessionIndices<Owner> {
    /// Draws a random index that is not in use. The index is not reserved until it is inserted.
    pub(super) fn pick_unused(&self, random: &mut impl Rng) -> u32 {
        loop {
            let index = random.next_u32();
            if !self.0.contains_key(&index) {
                return index;
            }
        }
    }

    pub(super) fn owner(&self, index: u32) -> Option<Owner> {
        self.0.get(&index).copied()
    }

    pub(super) fn insert(&mut self, index: u32, owner: Owner) {
        self.0.insert(index, owner);
    }

    pub(super) fn release(&mut self, indices: impl IntoIterator<Item = u32>) {
        for index in indices {
            self.0.remove(&index);
        }
    }

    pub(super) fn release_all(&mut self, released: Owner) {
        self.0.retain(|_, owner| *owner != released);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use zeroize::Zeroizing;

    use super::*;
    use crate::wire::Packet;

    fn pair() -> (Session, Session) {
        let keys = |one, two| DirectionKeys {
            sending: Zeroizing::new([one; 32]),
            receiving: Zeroizing::new([two; 32]),
            suite: Suite::ChaCha20Poly1305,
        };
        let session =
            |keys, local, remote| Session::new(&keys, local, remote, true, Moment::START).unwrap();
        (session(keys(1, 2), 10, 20), session(keys(2, 1), 20, 10))
    }

    #[test]
    fn altered_and_repeated_session_packets_are_rejected() {
        let (mut one, mut two) = pair();
        let datagram = one.seal(&Frame::JoinAck(5)).unwrap();
        let Some(Packet::Transport { receiver, counter }) = Packet::read(&datagram) else {
            panic!("not a transport packet");
        };
        assert_eq!((receiver, counter), (20, 0));
        for index in 0..datagram.len() {
            let mut altered = datagram.clone();
            altered[index] ^= 0x80;
            assert!(two.open(counter, &mut altered).is_none(), "byte {index}");
        }
        let mut copy = datagram.clone();
        assert_eq!(
            Frame::read(two.open(counter, &mut copy).unwrap().frame),
            Some(Frame::JoinAck(5))
        );
        assert!(two.open(counter, &mut datagram.clone()).is_none());
    }

    #[test]
    fn late_packets_are_decrypted_and_recognised_as_late() {
        let (mut one, mut two) = pair();
        let mut first = one.seal(&Frame::Close).unwrap();
        let mut second = one.seal(&Frame::Close).unwrap();
        assert!(two.open(1, &mut second).unwrap().newest);
        assert!(!two.open(0, &mut first).unwrap().newest);
    }

    proptest! {
        #[test]
        fn replay_window_accepts_each_recent_counter_once(
            steps in prop::collection::vec((any::<bool>(), 0u64..12_000), 1..400)
        ) {
            let mut window = ReplayWindow::default();
            let mut seen = BTreeSet::new();
            let mut highest = 0u64;
            for (forward, distance) in steps {
                let counter =
                    if forward { highest + distance / 8 } else { highest.saturating_sub(distance) };
                let expected = !seen.contains(&counter)
                    && (seen.is_empty() || counter > highest || highest - counter < WINDOW_LENGTH);
                prop_assert_eq!(window.accept(counter), expected, "counter {}", counter);
                if expected {
                    seen.insert(counter);
                    highest = highest.max(counter);
                }
            }
        }
    }

    #[test]
    fn replay_window_allows_large_jumps_but_not_the_last_counter() {
        let mut window = ReplayWindow::default();
        assert!(window.accept(5));
        assert!(window.accept(1 << 40));
        assert!(!window.accept(5));
        assert!(window.accept((1 << 40) - 1));
        assert!(!window.accept((1 << 40) - 1));
        assert!(!window.accept(u64::MAX));
    }
}
