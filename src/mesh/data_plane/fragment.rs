//! Fragments of datagrams that are longer than the path to a neighbour allows. The link makes them
//! itself, because many routers and firewalls drop IP fragments, and because a path that drops long
//! packets often reports no error. `docs/internals/mesh.md` describes the format.
//!
//! ```text
//! version kind 0 0 | receiver index (4) | counter (8) | hop mac (16)
//! identification (4) | length of the whole (2) | offset (2) | bytes
//! ```

use std::collections::{BTreeSet, VecDeque};

use raptor_model::Moment;

use crate::data_plane::forwarding_table::{DataPlane, PacketAction};
use crate::output::Endpoint;
use crate::path_mtu::DATAGRAM_MAX;
use crate::wire::{Reader, VERSION};

/// The packet kind (the second byte) of a fragment.
pub(crate) const KIND_FRAGMENT: u8 = 6;
pub const HEADER_LENGTH: usize = 40;
const COUNT_MAX: usize = 32;
/// The maximum number of incomplete datagrams from one neighbour. A new datagram replaces the
/// oldest.
const PENDING_MAX: usize = 16;

/// The fragments of one datagram in one buffer, as generic segmentation offload needs them. All
/// have the same length except the last, which can be shorter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fragments {
    /// The fragments with their headers, one after the other.
    pub bytes: Vec<u8>,
    /// The length of each fragment except the last, in bytes.
    pub length: usize,
}

impl Fragments {
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes.chunks(self.length.max(1))
    }
}

/// Returns the number of fragments for a datagram of `length` bytes, and the payload length of
/// each. Returns `None` if the datagram fits as it is, is too long, or needs too many fragments.
pub(super) fn fragment_count_and_length(
    length: usize,
    datagram_max: usize,
) -> Option<(usize, usize)> {
    let capacity = datagram_max.checked_sub(HEADER_LENGTH).filter(|capacity| *capacity > 0)?;
    let count = length.div_ceil(capacity);
    if length <= datagram_max || length > DATAGRAM_MAX || count > COUNT_MAX {
        return None;
    }
    Some((count, length.div_ceil(count)))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FragmentHeader {
    /// The receiver's index for the link's keys.
    pub(super) receiver: u32,
    /// The packet's number on this hop.
    pub(super) counter: u64,
    /// A number that is the same in all fragments of one datagram.
    pub(super) identification: u32,
    /// The length of the whole datagram in bytes.
    pub(super) whole: u16,
    pub(super) offset: u16,
}

impl FragmentHeader {
    /// Appends the header, with zeros for the MAC.
    pub(super) fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&[VERSION, KIND_FRAGMENT, 0, 0]);
        bytes.extend_from_slice(&self.receiver.to_be_bytes());
        bytes.extend_from_slice(&self.counter.to_be_bytes());
        bytes.extend_from_slice(&[0; 16]);
        bytes.extend_from_slice(&self.identification.to_be_bytes());
        bytes.extend_from_slice(&self.whole.to_be_bytes());
        bytes.extend_from_slice(&self.offset.to_be_bytes());
    }

    /// Decodes the header. Returns `None` for a datagram of another kind.
    pub(super) fn read(datagram: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(datagram);
        if reader.array()? != [VERSION, KIND_FRAGMENT, 0, 0] {
            return None;
        }

        let receiver = reader.u32()?;
        let counter = reader.u64()?;
        let _mac: [u8; 16] = reader.array()?;
        let identification = reader.u32()?;
        let whole = reader.u16()?;
        let offset = reader.u16()?;
        Some(Self { receiver, counter, identification, whole, offset })
    }
}

#[derive(Debug)]
struct PartialDatagram {
    identification: u32,
    bytes: Vec<u8>,
    /// The offsets of the fragments that have arrived.
    offsets: BTreeSet<u16>,
    received_bytes: usize,
}

/// The incomplete datagrams from one neighbour, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Reassembly(VecDeque<PartialDatagram>);

impl Reassembly {
    /// Adds a fragment. Returns the datagram once it is complete.
    pub(super) fn add_fragment(
        &mut self,
        header: &FragmentHeader,
        fragment: &[u8],
    ) -> Option<Vec<u8>> {
        let whole = usize::from(header.whole);
        let offset = usize::from(header.offset);
        let end = offset.checked_add(fragment.len())?;
        if whole > DATAGRAM_MAX || end > whole || fragment.is_empty() {
            return None;
        }

        let is_same = |partial: &PartialDatagram| partial.identification == header.identification;
        let index = self.0.iter().position(is_same).unwrap_or_else(|| {
            if self.0.len() >= PENDING_MAX {
                self.0.pop_front();
            }
            let identification = header.identification;
            let bytes = vec![0; whole];
            self.0.push_back(PartialDatagram {
                identification,
                bytes,
                offsets: BTreeSet::new(),
                received_bytes: 0,
            });
            self.0.len() - 1
        });

        let partial = self.0.get_mut(index)?;
        if partial.offsets.len() >= COUNT_MAX || !partial.offsets.insert(header.offset) {
            return None;
        }
        partial.bytes.get_mut(offset..end)?.copy_from_slice(fragment);
        partial.received_bytes += fragment.len();

        if partial.received_bytes < partial.bytes.len() {
            return None;
        }
        self.0.remove(index).map(|partial| partial.bytes)
    }
}

impl DataPlane {
    pub(super) fn receive_fragment<'a>(
        &self,
        now: Moment,
        source: Endpoint,
        header: &FragmentHeader,
        datagram: &[u8],
    ) -> PacketAction<'a> {
        let tables = self.read();
        let Some(inbound) = tables.inbound.get(&header.receiver) else { return PacketAction::Drop };
        let Some(checked) = inbound.keys.check_fragment(header.counter, datagram) else {
            return PacketAction::Drop;
        };
        self.record_packet(&tables, now, source, inbound, datagram.len(), checked);

        let whole =
            inbound.keys.reassemble(header, datagram.get(HEADER_LENGTH..).unwrap_or_default());
        // A fragment must not contain another fragment.
        match whole.filter(|whole| FragmentHeader::read(whole).is_none()) {
            Some(whole) => PacketAction::Reassembled(whole),
            None => PacketAction::Drop,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::data_plane::hop_mac::{HopSigner, HopVerifier};

    proptest! {
        #[test]
        fn fragments_in_any_order_are_reassembled_to_the_same_datagram(
            length in 1usize..DATAGRAM_MAX,
            datagram_max in 400usize..1_500,
            turn in 0usize..32,
        ) {
            let datagram: Vec<u8> = (0..length).map(|at| at.to_le_bytes()[0]).collect();
            let sender = HopSigner::new(&[1; 32], 7);
            let receiver = HopVerifier::new(&[1; 32], 7);
            let Some(fragments) = sender.fragment(&datagram, datagram_max) else {
                prop_assert!(length <= datagram_max);
                return Ok(());
            };
            let mut pieces: Vec<&[u8]> = fragments.iter().collect();
            prop_assert!(pieces.iter().all(|piece| piece.len() <= datagram_max));
            let turn = turn % pieces.len();
            pieces.rotate_left(turn);
            let (last, first) = pieces.split_last().unwrap();
            let take = |piece: &[u8]| {
                let header = FragmentHeader::read(piece).unwrap();
                receiver.check_fragment(header.counter, piece).unwrap();
                receiver.reassemble(&header, &piece[HEADER_LENGTH..])
            };
            for piece in first {
                prop_assert_eq!(take(piece), None);
            }
            prop_assert_eq!(take(last), Some(datagram));
        }
    }

    #[test]
    fn altered_and_repeated_fragments_are_rejected() {
        let sender = HopSigner::new(&[1; 32], 7);
        let receiver = HopVerifier::new(&[1; 32], 7);
        let fragments = sender.fragment(&[9; 600], 500).unwrap();
        let piece = fragments.iter().next().unwrap().to_vec();
        let header = FragmentHeader::read(&piece).unwrap();
        for index in 0..piece.len() {
            let mut altered = piece.clone();
            altered[index] ^= 4;
            assert!(receiver.check_fragment(header.counter, &altered).is_none(), "byte {index}");
        }
        assert!(receiver.check_fragment(header.counter, &piece).is_some());
        assert!(receiver.check_fragment(header.counter, &piece).is_none());
    }

    #[test]
    fn number_of_incomplete_datagrams_is_bounded() {
        let mut pending = Reassembly::default();
        for identification in 0..1_000 {
            let header =
                FragmentHeader { receiver: 1, counter: 1, identification, whole: 8_000, offset: 0 };
            assert_eq!(pending.add_fragment(&header, &[1; 10]), None);
            let beyond = FragmentHeader { offset: 7_995, ..header };
            assert_eq!(pending.add_fragment(&beyond, &[1; 10]), None);
        }
        assert_eq!(pending.0.len(), PENDING_MAX);
    }
}
