//! Fragments of datagrams that are longer than the path to a neighbour allows. The link makes them itself,
//! because many routers and firewalls drop IP fragments, and because a path that drops long packets often
//! reports no error. `docs/internals/mesh.md` describes the format.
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

/// Second byte of a fragment.
pub(crate) const KIND_FRAGMENT: u8 = 6;
pub const HEADER_LENGTH: usize = 40;
const COUNT_MAX: usize = 32;
/// Most incomplete datagrams of one neighbour. A new one replaces the oldest.
const PENDING_MAX: usize = 16;

/// The fragments of one datagram in one buffer, as generic segmentation offload needs them. All have the same
/// length except the last, which can be shorter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fragments {
    pub bytes: Vec<u8>,
    pub length: usize,
}

impl Fragments {
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes.chunks(self.length.max(1))
    }
}

/// The number and length of the fragments for a datagram, without headers. None if it fits as it is, or if it
/// needs too many fragments.
pub(super) fn plan(length: usize, datagram_max: usize) -> Option<(usize, usize)> {
    let room = datagram_max.checked_sub(HEADER_LENGTH).filter(|room| *room > 0)?;
    let count = length.div_ceil(room);
    let fits = length <= datagram_max || length > DATAGRAM_MAX || count > COUNT_MAX;
    (!fits).then(|| (count, length.div_ceil(count)))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FragmentHeader {
    /// The receiver's index for the link's keys.
    pub(super) receiver: u32,
    /// The packet's number on this hop.
    pub(super) counter: u64,
    /// The same in all fragments of a datagram.
    pub(super) identification: u32,
    pub(super) whole: u16,
    pub(super) offset: u16,
}

impl FragmentHeader {
    /// Appends the header, with zeros for the mac.
    pub(super) fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&[VERSION, KIND_FRAGMENT, 0, 0]);
        bytes.extend_from_slice(&self.receiver.to_be_bytes());
        bytes.extend_from_slice(&self.counter.to_be_bytes());
        bytes.extend_from_slice(&[0; 16]);
        bytes.extend_from_slice(&self.identification.to_be_bytes());
        bytes.extend_from_slice(&self.whole.to_be_bytes());
        bytes.extend_from_slice(&self.offset.to_be_bytes());
    }

    /// Decodes the header. Returns None for a datagram of another kind.
    pub(super) fn read(datagram: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(datagram);
        (reader.array()? == [VERSION, KIND_FRAGMENT, 0, 0]).then_some(())?;
        let (receiver, counter) = (reader.u32()?, reader.u64()?);
        let _mac: [u8; 16] = reader.array()?;
        let (identification, whole, offset) = (reader.u32()?, reader.u16()?, reader.u16()?);
        Some(Self { receiver, counter, identification, whole, offset })
    }
}

#[derive(Debug)]
struct PartialDatagram {
    identification: u32,
    bytes: Vec<u8>,
    /// The offsets that have arrived, and the number of bytes.
    offsets: BTreeSet<u16>,
    held: usize,
}

#[derive(Debug, Default)]
pub(super) struct Reassembly(VecDeque<PartialDatagram>);

impl Reassembly {
    pub(super) fn take(&mut self, header: &FragmentHeader, fragment: &[u8]) -> Option<Vec<u8>> {
        let (whole, offset) = (usize::from(header.whole), usize::from(header.offset));
        let end = offset.checked_add(fragment.len())?;
        if whole > DATAGRAM_MAX || end > whole || fragment.is_empty() {
            return None;
        }
        let is_same = |partial: &PartialDatagram| partial.identification == header.identification;
        let place = self.0.iter().position(is_same).unwrap_or_else(|| {
            if self.0.len() >= PENDING_MAX {
                self.0.pop_front();
            }
            let (identification, bytes) = (header.identification, vec![0; whole]);
            self.0.push_back(PartialDatagram {
                identification,
                bytes,
                offsets: BTreeSet::new(),
                held: 0,
            });
            self.0.len() - 1
        });
        let partial = self.0.get_mut(place)?;
        if partial.offsets.len() >= COUNT_MAX || !partial.offsets.insert(header.offset) {
            return None;
        }
        partial.bytes.get_mut(offset..end)?.copy_from_slice(fragment);
        partial.held += fragment.len();
        if partial.held < partial.bytes.len() {
            return None;
        }
        self.0.remove(place).map(|partial| partial.bytes)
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
        self.note(&tables, now, source, inbound, datagram.len(), checked);
        let whole =
            inbound.keys.reassemble(header, datagram.get(HEADER_LENGTH..).unwrap_or_default());
        // A fragment must not contain another fragment.
        match whole.filter(|whole| FragmentHeader::read(whole).is_none()) {
            Some(whole) => PacketAction::Whole(whole),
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
        for place in 0..piece.len() {
            let mut bent = piece.clone();
            bent[place] ^= 4;
            assert!(receiver.check_fragment(header.counter, &bent).is_none(), "byte {place}");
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
            assert_eq!(pending.take(&header, &[1; 10]), None);
            let beyond = FragmentHeader { offset: 7_995, ..header };
            assert_eq!(pending.take(&beyond, &[1; 10]), None);
        }
        assert_eq!(pending.0.len(), PENDING_MAX);
    }
}
