//! The header of every packet on the device. It describes the segmentation and checksums that the kernel and
//! this program leave to each other (`struct virtio_net_hdr` of virtio 1.2, 5.1.6, without `num_buffers`).

/// Length of the header, the kernel's default for a TUN device.
pub const HEADER_LENGTH: usize = 10;

/// The receiver has to complete the checksum at `checksum_start` and `checksum_offset`.
const NEEDS_CHECKSUM: u8 = 1;

const GSO_NONE: u8 = 0;
const GSO_TCP6: u8 = 4;
const GSO_UDP_L4: u8 = 5;
/// Set together with a TCP type if the first segment has the CWR flag.
const GSO_ECN: u8 = 0x80;

/// How a packet is split, or was joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segmentation {
    /// One packet.
    Whole,
    /// TCP segments over IPv6 with this many payload bytes each. The last can have fewer.
    Tcp(u16),
    /// UDP datagrams over IPv6, in the same way.
    Udp(u16),
}

/// The decoded header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VirtioHeader {
    /// How to split the packet.
    pub segmentation: Segmentation,
    /// The checksum to complete: the first byte that it covers, and the field's offset from there.
    pub checksum: Option<(u16, u16)>,
    /// Length of all headers of the packet. Only a hint if the packet is not segmented.
    pub headers: u16,
}

impl VirtioHeader {
    /// A complete packet.
    pub const WHOLE: Self = Self { segmentation: Segmentation::Whole, checksum: None, headers: 0 };

    /// Decodes the header and returns the packet after it. Returns None for anything that this program does
    /// not request from the kernel.
    pub fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (header, packet) = bytes.split_first_chunk::<HEADER_LENGTH>()?;
        let [flags, kind, rest @ ..] = *header;
        let [h0, h1, s0, s1, c0, c1, o0, o1] = rest;
        let size = u16::from_ne_bytes([s0, s1]);
        let segmentation = match kind & !GSO_ECN {
            GSO_NONE => Segmentation::Whole,
            GSO_TCP6 if size > 0 => Segmentation::Tcp(size),
            GSO_UDP_L4 if size > 0 => Segmentation::Udp(size),
            _ => return None,
        };
        let place = (u16::from_ne_bytes([c0, c1]), u16::from_ne_bytes([o0, o1]));
        let checksum = (flags & NEEDS_CHECKSUM != 0).then_some(place);
        Some((Self { segmentation, checksum, headers: u16::from_ne_bytes([h0, h1]) }, packet))
    }

    /// The header's bytes.
    pub fn bytes(&self) -> [u8; HEADER_LENGTH] {
        let (kind, size) = match self.segmentation {
            Segmentation::Whole => (GSO_NONE, 0),
            Segmentation::Tcp(size) => (GSO_TCP6, size),
            Segmentation::Udp(size) => (GSO_UDP_L4, size),
        };
        let flags = if self.checksum.is_some() { NEEDS_CHECKSUM } else { 0 };
        let (start, offset) = self.checksum.unwrap_or_default();
        let [h0, h1] = self.headers.to_ne_bytes();
        let [s0, s1] = size.to_ne_bytes();
        let [c0, c1] = start.to_ne_bytes();
        let [o0, o1] = offset.to_ne_bytes();
        [flags, kind, h0, h1, s0, s1, c0, c1, o0, o1]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtio_header_round_trips() {
        for segmentation in [Segmentation::Whole, Segmentation::Tcp(1_304), Segmentation::Udp(9)] {
            for checksum in [None, Some((40, 16))] {
                let header = VirtioHeader { segmentation, checksum, headers: 72 };
                let mut bytes = header.bytes().to_vec();
                bytes.extend_from_slice(b"packet");
                assert_eq!(VirtioHeader::read(&bytes), Some((header, &b"packet"[..])));
            }
        }
    }

    #[test]
    fn virtio_header_with_unsupported_segmentation_is_rejected() {
        let mut bytes = VirtioHeader::WHOLE.bytes();
        assert_eq!(VirtioHeader::read(&bytes[..9]), None);
        // Segmentation of TCP over IPv4, UDP by IP fragments, and TCP without a size are invalid.
        for kind in [1, 3, 4] {
            bytes[1] = kind;
            assert_eq!(VirtioHeader::read(&bytes), None, "kind {kind}");
        }
    }
}
