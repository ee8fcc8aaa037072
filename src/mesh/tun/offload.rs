//! Segmentation and checksum offload between the kernel and the TUN threads. This module does no
//! I/O.
//!
//! Large packets from the kernel are split into packets that fit the path (GSO: RFC 9293 and the
//! kernel's `Documentation/networking/segmentation-offloads`). Consecutive packets of one flow are
//! coalesced before they are written to the kernel (GRO). Checksums are not computed: the packets
//! are authenticated anyway, and the receiver's kernel accepts them unchecked.

use std::io::IoSlice;

use crate::tun::packet::{
    ACK, CWR, FIN, IPV4_ID_AT, PSH, TCP_FLAGS_AT, TCP_SEQUENCE_AT, Transport, UDP_LENGTH_AT,
    get_u16, ip_header_length, is_ipv4, parse_transport_header, partial_checksum,
    pseudo_header_sum, put_u16, set_length,
};

/// The length of the virtio header in bytes, which is the kernel's default for a TUN device.
pub const HEADER_LENGTH: usize = 10;

/// The virtio flag which says that the receiver must complete the checksum at the given start and
/// offset.
const NEEDS_CHECKSUM: u8 = 1;

const GSO_NONE: u8 = 0;
const GSO_TCP4: u8 = 1;
const GSO_TCP6: u8 = 4;
const GSO_UDP_L4: u8 = 5;
/// The flag that is combined with a TCP segmentation type if the first segment has the CWR flag.
const GSO_ECN: u8 = 0x80;

/// How a buffer on the TUN device is to be split into packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segmentation {
    Whole,
    /// TCP segments over IPv6 with this many payload bytes each. The last can have fewer.
    Tcp(u16),
    /// TCP segments over IPv4 with this many payload bytes each. The last can have fewer.
    Tcp4(u16),
    /// UDP datagrams with this many payload bytes each. The last can have fewer.
    Udp(u16),
}

/// The header of every packet on the device: `struct virtio_net_hdr` of virtio 1.2, 5.1.6, without
/// `num_buffers`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VirtioHeader {
    pub segmentation: Segmentation,
    /// The checksum to complete: the first byte that it covers, and the field's offset from there.
    pub checksum: Option<(u16, u16)>,
    /// The total length of the packet's IP and transport headers. This is only a hint if the packet
    /// is not segmented.
    pub headers: u16,
}

impl VirtioHeader {
    pub const WHOLE: Self = Self { segmentation: Segmentation::Whole, checksum: None, headers: 0 };

    /// Decodes the header, and returns it with the packet that follows. Returns `None` for a
    /// segmentation type that was not requested from the kernel.
    pub fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (header, packet) = bytes.split_first_chunk::<HEADER_LENGTH>()?;
        let [flags, kind, rest @ ..] = *header;
        let [h0, h1, s0, s1, c0, c1, o0, o1] = rest;
        let size = u16::from_ne_bytes([s0, s1]);
        let segmentation = match kind & !GSO_ECN {
            GSO_NONE => Segmentation::Whole,
            GSO_TCP6 if size > 0 => Segmentation::Tcp(size),
            GSO_TCP4 if size > 0 => Segmentation::Tcp4(size),
            GSO_UDP_L4 if size > 0 => Segmentation::Udp(size),
            _ => return None,
        };
        let place = (u16::from_ne_bytes([c0, c1]), u16::from_ne_bytes([o0, o1]));
        let checksum = if flags & NEEDS_CHECKSUM == 0 { None } else { Some(place) };
        Some((Self { segmentation, checksum, headers: u16::from_ne_bytes([h0, h1]) }, packet))
    }

    pub fn bytes(&self) -> [u8; HEADER_LENGTH] {
        let (kind, size) = match self.segmentation {
            Segmentation::Whole => (GSO_NONE, 0),
            Segmentation::Tcp(size) => (GSO_TCP6, size),
            Segmentation::Tcp4(size) => (GSO_TCP4, size),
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

/// Splits a large packet from the TUN device into packets that fit the path.
#[derive(Debug, Clone, Copy)]
pub struct Segmenter<'a> {
    packet: &'a [u8],
    transport: Option<Transport>,
    headers: usize,
    segment: usize,
    pseudo_header: u32,
    sequence: u32,
    /// The number of resulting packets, which is at least one.
    pub count: usize,
    /// Whether the packets' checksums are left incomplete, for the receiver to finish.
    pub is_partial: bool,
}

impl<'a> Segmenter<'a> {
    /// Plans the split of a packet that came from the kernel with `header`. Returns `None` if the
    /// two do not match. If the receiver cannot complete the checksum (extension headers, another
    /// protocol), the caller must do so before: see [`pending_checksum_offsets`].
    pub fn new(header: &VirtioHeader, packet: &'a [u8]) -> Option<Self> {
        let transport_header = parse_transport_header(packet);
        let (size, wanted) = match header.segmentation {
            Segmentation::Whole => {
                return Some(Self {
                    packet,
                    transport: None,
                    headers: 0,
                    segment: packet.len(),
                    pseudo_header: 0,
                    sequence: 0,
                    count: 1,
                    is_partial: header.checksum.is_some(),
                });
            }
            Segmentation::Tcp(size) | Segmentation::Tcp4(size) => (size, Transport::Tcp),
            Segmentation::Udp(size) => (size, Transport::Udp),
        };

        let (found, headers) = transport_header?;
        if found != wanted {
            return None;
        }
        let segment = usize::from(size);
        Some(Self {
            packet,
            transport: Some(found),
            headers,
            segment,
            pseudo_header: pseudo_header_sum(packet, found.number()),
            sequence: sequence(packet),
            count: (packet.len() - headers).div_ceil(segment).max(1),
            is_partial: true,
        })
    }

    /// Reduces the segment size so that no packet is longer than `longest` bytes. This only affects
    /// TCP, whose data can be split anywhere.
    pub fn limit_packet_length(&mut self, longest: usize) {
        if self.max_packet_length() <= longest || !self.is_partial {
            return;
        }
        let Some((Transport::Tcp, headers)) = parse_transport_header(self.packet) else { return };
        let Some(segment) = longest.checked_sub(headers).filter(|segment| *segment > 0) else {
            return;
        };
        if self.packet.len() <= headers {
            return;
        }

        *self = Self {
            packet: self.packet,
            transport: Some(Transport::Tcp),
            headers,
            segment,
            pseudo_header: pseudo_header_sum(self.packet, Transport::Tcp.number()),
            sequence: sequence(self.packet),
            count: (self.packet.len() - headers).div_ceil(segment).max(1),
            is_partial: true,
        };
    }

    pub fn max_packet_length(&self) -> usize {
        self.packet.len().min(self.headers + self.segment)
    }

    pub fn packet_length(&self, index: usize) -> usize {
        let start = (self.headers + index * self.segment).min(self.packet.len());
        self.headers + self.segment.min(self.packet.len() - start)
    }

    /// Writes packet `index` to `out`, whose length must be [`Segmenter::packet_length`].
    pub fn write(&self, index: usize, out: &mut [u8]) {
        let start = (self.headers + index * self.segment).min(self.packet.len());
        let payload = &self.packet[start..(start + self.segment).min(self.packet.len())];
        let Some((head, body)) = out.split_at_mut_checked(self.headers) else { return };
        if body.len() != payload.len() {
            return;
        }

        head.copy_from_slice(&self.packet[..self.headers]);
        body.copy_from_slice(payload);
        let Some(transport) = self.transport else { return };

        if is_ipv4(out) {
            let first = get_u16(out, IPV4_ID_AT).unwrap_or_default();
            let id = first.wrapping_add(u16::try_from(index).unwrap_or_default());
            put_u16(out, IPV4_ID_AT, id.to_be_bytes());
        }
        set_length(out, self.headers + payload.len());

        let Some(out) = out.get_mut(ip_header_length(self.packet)..) else { return };
        let length_field = u16::try_from(out.len()).unwrap_or(u16::MAX).to_be_bytes();
        let checksum = partial_checksum(self.pseudo_header, out.len());
        put_u16(out, transport.checksum_offset(), checksum);
        match transport {
            Transport::Udp => put_u16(out, UDP_LENGTH_AT, length_field),
            Transport::Tcp => self.write_tcp(index, out),
        }
    }

    /// Sets the sequence number and the flags of segment `index`. `out` begins with the TCP header.
    fn write_tcp(&self, index: usize, out: &mut [u8]) {
        let before = u32::try_from(index * self.segment).unwrap_or_default();
        let sequence = self.sequence.wrapping_add(before).to_be_bytes();
        if let Some(field) = out.get_mut(TCP_SEQUENCE_AT..TCP_SEQUENCE_AT + 4) {
            field.copy_from_slice(&sequence);
        }
        let Some(flags) = out.get_mut(TCP_FLAGS_AT) else { return };
        if index + 1 < self.count {
            *flags &= !(FIN | PSH);
        }
        if index > 0 {
            *flags &= !CWR;
        }
    }
}

/// Returns the start and the field offset of a checksum that the sender must complete, if there is
/// one. The receiver only completes the checksums of TCP and UDP headers that directly follow the
/// IP header.
pub fn pending_checksum_offsets(header: &VirtioHeader, packet: &[u8]) -> Option<(usize, usize)> {
    let (start, offset) = header.checksum?;
    let place = (usize::from(start), usize::from(offset));
    let is_plain = parse_transport_header(packet)
        .is_some_and(|(found, _)| place == (ip_header_length(packet), found.checksum_offset()));
    if header.segmentation != Segmentation::Whole || is_plain {
        return None;
    }
    Some(place)
}

/// The maximum number of packets that are coalesced: as many as one receive call returns.
/// `UDP_MAX_SEGMENTS`, the kernel's limit for UDP segmentation offload, is 64 on older kernels.
const COALESCED_MAX: usize = 64;

/// The highest value of an IP packet's length field.
const LENGTH_MAX: usize = 65_535;

/// Consecutive packets of one flow. The payloads stay in place; only the first packet's headers are
/// rewritten.
///
/// Packets can be joined if the kernel would split the result into the same packets again. Their
/// headers may differ only in lengths, IPv4 id, TCP sequence number, PSH, FIN and checksums.
#[derive(Default)]
pub struct CoalescedPackets<'a> {
    first: Option<FirstPacket<'a>>,
    payloads: Vec<IoSlice<'a>>,
    length: usize,
    /// The FIN and PSH flags of the last packet.
    closing_flags: u8,
    /// Whether the last packet was shorter or had a closing flag, so that no other packet can
    /// follow.
    is_closed: bool,
}

struct FirstPacket<'a> {
    packet: &'a mut [u8],
    is_partial: bool,
    layout: Option<PacketLayout>,
}

#[derive(Clone, Copy)]
struct PacketLayout {
    transport: Transport,
    headers: usize,
    payload: usize,
}

/// Returns the layout of a packet, or `None` if it cannot be coalesced: a fragment, another
/// protocol, or TCP with special flags.
fn layout(packet: &[u8], is_partial: bool) -> Option<PacketLayout> {
    if !is_partial {
        return None;
    }
    let (transport, headers) = parse_transport_header(packet)?;
    let payload = packet.len() - headers;
    let is_plain = match transport {
        Transport::Tcp => flags(packet) & !(FIN | PSH) == ACK,
        Transport::Udp => true,
    };
    if !is_plain || payload == 0 {
        return None;
    }
    Some(PacketLayout { transport, headers, payload })
}

fn flags(packet: &[u8]) -> u8 {
    packet.get(ip_header_length(packet) + TCP_FLAGS_AT).copied().unwrap_or_default()
}

fn sequence(packet: &[u8]) -> u32 {
    let field =
        packet.get(ip_header_length(packet) + TCP_SEQUENCE_AT..).and_then(<[u8]>::first_chunk::<4>);
    u32::from_be_bytes(field.copied().unwrap_or_default())
}

/// Returns whether two packets agree in all header fields that must be equal for coalescing.
fn headers_match(first: &[u8], next: &[u8], layout: PacketLayout) -> bool {
    let same = |from: usize, to: usize| first.get(from..to) == next.get(from..to);
    let start = ip_header_length(first);
    // Compare all of the IP header but its length, id and checksum.
    let network = if is_ipv4(first) {
        same(0, 2) && same(6, 10) && same(12, start)
    } else {
        same(0, 4) && same(6, start)
    };
    let same = |from: usize, to: usize| same(start + from, start + to);
    network
        && match layout.transport {
            // Compare ports, acknowledgement and header length, window, urgent pointer and options.
            Transport::Tcp => {
                same(0, 4) && same(8, 13) && same(14, 16) && same(18, layout.headers - start)
            }
            Transport::Udp => same(0, 4),
        }
}

impl<'a> CoalescedPackets<'a> {
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Adds a packet to those that are being joined. If it does not continue them, it is returned
    /// as the error, and the caller must call [`CoalescedPackets::flush`] first. The first packet
    /// is always accepted.
    pub fn push(&mut self, packet: &'a mut [u8], is_partial: bool) -> Result<(), &'a mut [u8]> {
        let found = layout(packet, is_partial);
        let Some(first) = &self.first else {
            self.length = packet.len();
            let is_last =
                |layout: PacketLayout| layout.transport == Transport::Tcp && flags(packet) != ACK;
            self.is_closed = found.is_none_or(is_last);
            self.first = Some(FirstPacket { packet, is_partial, layout: found });
            return Ok(());
        };

        let (Some(first_layout), Some(next)) = (first.layout, found) else { return Err(packet) };
        let joins = !self.is_closed
            && first_layout.transport == next.transport
            && first_layout.headers == next.headers
            && next.payload <= first_layout.payload
            && self.payloads.len() + 1 < COALESCED_MAX
            && self.length + next.payload <= LENGTH_MAX
            && headers_match(first.packet, packet, first_layout)
            && (first_layout.transport == Transport::Udp
                || self.follows(first, first_layout, packet));
        if !joins {
            return Err(packet);
        }

        self.length += next.payload;
        self.is_closed = next.payload < first_layout.payload;
        if first_layout.transport == Transport::Tcp {
            self.closing_flags = flags(packet) & (FIN | PSH);
            self.is_closed |= self.closing_flags != 0;
        }
        let packet: &'a [u8] = packet;
        self.payloads.push(IoSlice::new(&packet[next.headers..]));
        Ok(())
    }

    /// Returns whether the TCP sequence number of `packet` directly follows the data collected so
    /// far.
    fn follows(&self, first: &FirstPacket<'_>, layout: PacketLayout, packet: &[u8]) -> bool {
        let carried = u32::try_from(self.length - layout.headers).unwrap_or_default();
        sequence(first.packet).wrapping_add(carried) == sequence(packet)
    }

    /// Joins the collected packets, passes the result to `write`, and starts over. `write` gets the
    /// device's header and the slices of the packet. Does nothing if no packets were collected.
    pub fn flush(&mut self, write: impl FnOnce(&[IoSlice<'_>])) {
        let Some(FirstPacket { packet, is_partial, layout }) = self.first.take() else { return };
        let is_joined = !self.payloads.is_empty();
        let known = layout.map(|layout| (layout.transport, layout.headers, layout.payload));
        let known = known
            .or_else(|| parse_transport_header(packet).map(|(found, headers)| (found, headers, 0)));
        let header = match known {
            Some((transport, headers, payload)) if is_partial => {
                self.rewrite(packet, transport, is_joined);
                let size = u16::try_from(payload).unwrap_or_default();
                let segmentation = match transport {
                    _ if !is_joined => Segmentation::Whole,
                    Transport::Tcp if is_ipv4(packet) => Segmentation::Tcp4(size),
                    Transport::Tcp => Segmentation::Tcp(size),
                    Transport::Udp => Segmentation::Udp(size),
                };
                let start = u16::try_from(ip_header_length(packet)).unwrap_or_default();
                let offset = u16::try_from(transport.checksum_offset()).unwrap_or_default();
                let headers = u16::try_from(headers).unwrap_or_default();
                VirtioHeader { segmentation, checksum: Some((start, offset)), headers }
            }
            _ => VirtioHeader::WHOLE,
        };

        let bytes = header.bytes();
        if is_joined {
            let mut slices = Vec::with_capacity(self.payloads.len() + 2);
            slices.push(IoSlice::new(&bytes));
            slices.push(IoSlice::new(packet));
            slices.extend(self.payloads.iter().copied());
            write(&slices);
        } else {
            write(&[IoSlice::new(&bytes), IoSlice::new(packet)]);
        }

        self.payloads.clear();
        self.length = 0;
        self.closing_flags = 0;
        self.is_closed = false;
    }

    /// Changes the first packet's headers to those of the joined packet.
    fn rewrite(&self, packet: &mut [u8], transport: Transport, is_joined: bool) {
        let start = ip_header_length(packet);
        let length = self.length - start;
        let sum = pseudo_header_sum(packet, transport.number());
        let checksum = partial_checksum(sum, length);
        put_u16(packet, start + transport.checksum_offset(), checksum);
        if !is_joined {
            return;
        }

        let field = u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes();
        set_length(packet, self.length);
        match transport {
            Transport::Udp => put_u16(packet, start + UDP_LENGTH_AT, field),
            Transport::Tcp => {
                if let Some(flags) = packet.get_mut(start + TCP_FLAGS_AT) {
                    *flags |= self.closing_flags;
                }
            }
        }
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
        // UDP by IP fragments, and TCP without a size are invalid.
        for kind in [1, 3, 4] {
            bytes[1] = kind;
            assert_eq!(VirtioHeader::read(&bytes), None, "kind {kind}");
        }
    }
}
