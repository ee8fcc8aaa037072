//! Joins consecutive packets of one flow, so that the kernel receives them in one piece. The payloads stay in
//! place; only the first packet's headers are rewritten.
//!
//! Packets can be joined if the kernel would split the result into the same packets again. Their headers may
//! differ only in lengths, TCP sequence number, PSH, FIN and checksums.

use std::io::IoSlice;

use crate::tun::packet::{
    ACK, FIN, IPV6_HEADER, PAYLOAD_LENGTH_AT, PSH, TCP_FLAGS_AT, TCP_SEQUENCE_AT, Transport,
    UDP_LENGTH_AT, partial_checksum, pseudo_header_sum, put_u16, transport,
};
use crate::tun::virtio::{Segmentation, VirtioHeader};

/// Most packets in one piece: as many as one receive call returns (`UDP_MAX_SEGMENTS`, the kernel's limit for
/// UDP segmentation offload, is 64 on older kernels).
const PIECES_MAX: usize = 64;

/// The highest value of an IPv6 packet's length field.
const LENGTH_MAX: usize = 65_535;

/// Consecutive packets that can be joined.
#[derive(Default)]
pub struct CoalescedPackets<'a> {
    first: Option<FirstPacket<'a>>,
    payloads: Vec<IoSlice<'a>>,
    /// Length of the joined packet.
    length: usize,
    /// FIN and PSH of the last packet.
    closing: u8,
    /// The last packet was shorter or ended the run, so no other can follow.
    is_closed: bool,
}

struct FirstPacket<'a> {
    packet: &'a mut [u8],
    is_partial: bool,
    shape: Option<PacketLayout>,
}

/// The layout of a packet that can be joined.
#[derive(Clone, Copy)]
struct PacketLayout {
    transport: Transport,
    headers: usize,
    payload: usize,
}

/// The layout of a packet; None if it cannot be joined: a fragment, another protocol, or TCP with special
/// flags.
fn shape(packet: &[u8], is_partial: bool) -> Option<PacketLayout> {
    if !is_partial {
        return None;
    }
    let (transport, headers) = transport(packet)?;
    let payload = packet.len() - headers;
    let is_plain = match transport {
        Transport::Tcp => packet[TCP_FLAGS_AT] & !(FIN | PSH) == ACK,
        Transport::Udp => true,
    };
    (is_plain && payload > 0).then_some(PacketLayout { transport, headers, payload })
}

fn sequence(packet: &[u8]) -> u32 {
    let field = packet.get(TCP_SEQUENCE_AT..).and_then(<[u8]>::first_chunk::<4>);
    u32::from_be_bytes(field.copied().unwrap_or_default())
}

/// Whether all headers are equal that must be.
fn alike(first: &[u8], next: &[u8], shape: PacketLayout) -> bool {
    let same = |from: usize, to: usize| first.get(from..to) == next.get(from..to);
    // Compare version, traffic class and flow label, then protocol, hop limit and addresses.
    let network = same(0, 4) && same(6, IPV6_HEADER);
    network
        && match shape.transport {
            // Compare ports, acknowledgement and header length, window, urgent pointer and options.
            Transport::Tcp => {
                same(40, 44) && same(48, 53) && same(54, 56) && same(58, shape.headers)
            }
            Transport::Udp => same(40, 44),
        }
}

impl<'a> CoalescedPackets<'a> {
    /// Whether it contains no packet.
    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Adds a packet. If it does not continue the run, it is returned, and the caller has to call
    /// [`CoalescedPackets::take`] first. An empty run accepts every packet.
    ///
    /// # Errors
    /// The packet that was not added.
    pub fn push(&mut self, packet: &'a mut [u8], is_partial: bool) -> Result<(), &'a mut [u8]> {
        let found = shape(packet, is_partial);
        let Some(first) = &self.first else {
            self.length = packet.len();
            let is_last = |shape: PacketLayout| {
                shape.transport == Transport::Tcp && packet[TCP_FLAGS_AT] != ACK
            };
            self.is_closed = found.is_none_or(is_last);
            self.first = Some(FirstPacket { packet, is_partial, shape: found });
            return Ok(());
        };
        let (Some(one), Some(next)) = (first.shape, found) else { return Err(packet) };
        let joins = !self.is_closed
            && one.transport == next.transport
            && one.headers == next.headers
            && next.payload <= one.payload
            && self.payloads.len() + 1 < PIECES_MAX
            && self.length + next.payload <= LENGTH_MAX
            && alike(first.packet, packet, one)
            && (one.transport == Transport::Udp || self.follows(first, one, packet));
        if !joins {
            return Err(packet);
        }
        self.length += next.payload;
        self.is_closed = next.payload < one.payload;
        if one.transport == Transport::Tcp {
            self.closing = packet[TCP_FLAGS_AT] & (FIN | PSH);
            self.is_closed |= self.closing != 0;
        }
        let packet: &'a [u8] = packet;
        self.payloads.push(IoSlice::new(&packet[next.headers..]));
        Ok(())
    }

    fn follows(&self, first: &FirstPacket<'_>, shape: PacketLayout, packet: &[u8]) -> bool {
        let carried = u32::try_from(self.length - shape.headers).unwrap_or_default();
        sequence(first.packet).wrapping_add(carried) == sequence(packet)
    }

    /// Empties the run and passes the joined packet to `write`: the device's header and the slices of the
    /// packet. Does nothing if the run is empty.
    pub fn take(&mut self, write: impl FnOnce(&[IoSlice<'_>])) {
        let Some(FirstPacket { packet, is_partial, shape }) = self.first.take() else { return };
        let is_joined = !self.payloads.is_empty();
        let known = shape.map(|shape| (shape.transport, shape.headers, shape.payload));
        let known = known.or_else(|| transport(packet).map(|(found, headers)| (found, headers, 0)));
        let header = match known {
            Some((transport, headers, payload)) if is_partial => {
                self.rewrite(packet, transport, is_joined);
                let size = u16::try_from(payload).unwrap_or_default();
                let segmentation = match transport {
                    _ if !is_joined => Segmentation::Whole,
                    Transport::Tcp => Segmentation::Tcp(size),
                    Transport::Udp => Segmentation::Udp(size),
                };
                let start = u16::try_from(IPV6_HEADER).unwrap_or_default();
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
        (self.length, self.closing, self.is_closed) = (0, 0, false);
    }

    /// Changes the first packet's headers to those of the joined packet.
    fn rewrite(&self, packet: &mut [u8], transport: Transport, is_joined: bool) {
        let length = self.length - IPV6_HEADER;
        let sum = pseudo_header_sum(packet, transport.number());
        let checksum = partial_checksum(sum, length);
        put_u16(packet, IPV6_HEADER + transport.checksum_offset(), checksum);
        if !is_joined {
            return;
        }
        let field = u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes();
        put_u16(packet, PAYLOAD_LENGTH_AT, field);
        match transport {
            Transport::Udp => put_u16(packet, UDP_LENGTH_AT, field),
            Transport::Tcp => {
                if let Some(flags) = packet.get_mut(TCP_FLAGS_AT) {
                    *flags |= self.closing;
                }
            }
        }
    }
}
