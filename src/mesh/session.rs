//! The session that a handshake creates: counters, encryption in place, replay window.

use std::sync::Arc;

use raptor_model::Moment;
use ring::aead;

use crate::data_plane::suite::nonce;
use crate::data_plane::{DirectionKeys, HopSigner, HopVerifier, Suite};
use crate::replay::ReplayWindow;
use crate::wire::{Frame, TAG_LENGTH, TRANSPORT_HEADER_LENGTH, transport_header};

/// A key is replaced after this many packets, as in `WireGuard`.
pub const REKEY_AFTER_PACKETS: u64 = 1 << 60;

const LABEL: &[u8] = b"raptor/1 control";

/// The keys of the macs on data packets over one link.
pub struct HopKeys {
    /// Signs outgoing packets.
    pub sender: Arc<HopSigner>,
    /// Checks incoming packets.
    pub receiver: Arc<HopVerifier>,
}

/// A session between two machines, with a key for each direction.
pub struct Session {
    /// The index that the other side puts into its packets.
    pub local_index: u32,
    /// The index that this side puts into its packets.
    pub remote_index: u32,
    /// When the handshake ended.
    pub created_at: Moment,
    /// Whether this side began the handshake.
    pub initiator: bool,
    /// The keys for data packets.
    pub hop: HopKeys,
    sending: aead::LessSafeKey,
    receiving: aead::LessSafeKey,
    counter: u64,
    window: ReplayWindow,
}

/// A decrypted packet.
pub struct DecryptedFrame<'a> {
    /// The frame.
    pub frame: &'a [u8],
    /// Whether it has the highest counter so far.
    pub newest: bool,
    /// How far its counter is above the highest one before; 0 for a late packet.
    pub advance: u64,
}

impl Session {
    /// Creates a session from the handshake's keys. Returns None only if the cipher refuses a key of its own
    /// length.
    pub fn new(
        keys: &DirectionKeys,
        local_index: u32,
        remote_index: u32,
        initiator: bool,
        now: Moment,
    ) -> Option<Self> {
        let key = |secret: &[u8; 32]| Suite::ChaCha20Poly1305.key(secret, LABEL);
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

    /// Whether the key has to be replaced because of the number of packets.
    pub fn is_worn(&self) -> bool {
        self.counter >= REKEY_AFTER_PACKETS || self.hop.sender.is_worn()
    }

    /// Encrypts `frame` into a datagram. Returns None once the counter is used up.
    pub fn seal(&mut self, frame: &Frame<'_>) -> Option<Vec<u8>> {
        self.seal_padded(frame, 0)
    }

    /// Encrypts `frame` into a datagram of at least `length` bytes, padded with zeros.
    pub fn seal_padded(&mut self, frame: &Frame<'_>, length: usize) -> Option<Vec<u8>> {
        let counter = self.counter;
        // This is far above the count at which the session is replaced. It ensures that no nonce is used
        // twice.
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

    /// Authenticates and decrypts a transport packet in place. Returns None for a forged or repeated packet.
    pub fn open<'a>(&mut self, counter: u64, datagram: &'a mut [u8]) -> Option<DecryptedFrame<'a>> {
        if datagram.len() < TRANSPORT_HEADER_LENGTH + TAG_LENGTH || !self.window.is_fresh(counter) {
            return None;
        }
        let (header, sealed) = datagram.split_at_mut(TRANSPORT_HEADER_LENGTH);
        let frame =
            self.receiving.open_in_place(nonce(counter), aead::Aad::from(header), sealed).ok()?;
        let (newest, advance) = (self.window.is_newest(counter), self.window.advance(counter));
        self.window.accept(counter);
        Some(DecryptedFrame { frame, newest, advance })
    }
}

#[cfg(test)]
mod tests {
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
        let datagram = one.seal(&Frame::JoinHeld(5)).unwrap();
        let Some(Packet::Transport { receiver, counter }) = Packet::read(&datagram) else {
            panic!("not a transport packet");
        };
        assert_eq!((receiver, counter), (20, 0));
        for index in 0..datagram.len() {
            let mut bent = datagram.clone();
            bent[index] ^= 0x80;
            assert!(two.open(counter, &mut bent).is_none(), "byte {index}");
        }
        let mut copy = datagram.clone();
        assert_eq!(
            Frame::read(two.open(counter, &mut copy).unwrap().frame),
            Some(Frame::JoinHeld(5))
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
}
