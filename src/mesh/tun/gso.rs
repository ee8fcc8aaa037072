//! Splits large packets from the kernel into packets that fit the path (the segmentation of RFC 9293 and the
//! kernel's `Documentation/networking/segmentation-offloads`). Checksums are not computed: the packets are
//! authenticated anyway, and the receiver's kernel is told to accept them.

use crate::tun::packet::{
    CWR, FIN, IPV6_HEADER, PAYLOAD_LENGTH_AT, PSH, TCP_FLAGS_AT, TCP_SEQUENCE_AT, Transport,
    UDP_LENGTH_AT, partial_checksum, pseudo_header_sum, put_u16, transport,
};
use crate::tun::virtio::{Segmentation, VirtioHeader};

/// A packet from the device and how to split it.
#[derive(Debug, Clone, Copy)]
pub struct Segmenter<'a> {
    packet: &'a [u8],
    transport: Option<Transport>,
    headers: usize,
    segment: usize,
    pseudo_header: u32,
    sequence: u32,
    /// Number of resulting packets, at least one.
    pub count: usize,
    /// Whether the receiver completes the checksums.
    pub is_partial: bool,
}

impl<'a> Segmenter<'a> {
    /// Plans the split of a packet that came from the kernel with `header`. Returns None if the two do not
    /// match. If the receiver cannot complete the checksum (extension headers, another protocol), the caller
    /// must do so before: see [`needs_completion`].
    pub fn new(header: &VirtioHeader, packet: &'a [u8]) -> Option<Self> {
        let behind = transport(packet);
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
            Segmentation::Tcp(size) => (size, Transport::Tcp),
            Segmentation::Udp(size) => (size, Transport::Udp),
        };
        let (found, headers) = behind?;
        if found != wanted {
            return None;
        }
        let segment = usize::from(size);
        let sequence = packet.get(TCP_SEQUENCE_AT..)?.first_chunk::<4>()?;
        Some(Self {
            packet,
            transport: Some(found),
            headers,
            segment,
            pseudo_header: pseudo_header_sum(packet, found.number()),
            sequence: u32::from_be_bytes(*sequence),
            count: (packet.len() - headers).div_ceil(segment).max(1),
            is_partial: true,
        })
    }

    /// Splits TCP data into packets of at most `longest` bytes, which is allowed at any place. Other packets,
    /// and those that are short enough, do not change.
    pub fn fit(&mut self, longest: usize) {
        if self.longest() <= longest || !self.is_partial {
            return;
        }
        let Some((Transport::Tcp, headers)) = transport(self.packet) else { return };
        let Some(segment) = longest.checked_sub(headers).filter(|segment| *segment > 0) else {
            return;
        };
        let sequence = self.packet.get(TCP_SEQUENCE_AT..).and_then(|rest| rest.first_chunk::<4>());
        let Some(sequence) = sequence.filter(|_| self.packet.len() > headers) else { return };
        *self = Self {
            packet: self.packet,
            transport: Some(Transport::Tcp),
            headers,
            segment,
            pseudo_header: pseudo_header_sum(self.packet, Transport::Tcp.number()),
            sequence: u32::from_be_bytes(*sequence),
            count: (self.packet.len() - headers).div_ceil(segment).max(1),
            is_partial: true,
        };
    }

    /// Length of the longest resulting packet.
    pub fn longest(&self) -> usize {
        self.packet.len().min(self.headers + self.segment)
    }

    /// Length of packet `index`.
    pub fn length(&self, index: usize) -> usize {
        let start = (self.headers + index * self.segment).min(self.packet.len());
        self.headers + self.segment.min(self.packet.len() - start)
    }

    /// Writes packet `index` to `out`, whose length must be [`Segmenter::length`].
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
        let length = out.len() - IPV6_HEADER;
        let length_field = u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes();
        put_u16(out, PAYLOAD_LENGTH_AT, length_field);
        let checksum = partial_checksum(self.pseudo_header, length);
        put_u16(out, IPV6_HEADER + transport.checksum_offset(), checksum);
        match transport {
            Transport::Udp => put_u16(out, UDP_LENGTH_AT, length_field),
            Transport::Tcp => self.write_tcp(index, out),
        }
    }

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

/// The position of a checksum that has to be completed here. The receiver only completes those of TCP and UDP
/// directly after the IPv6 header.
pub fn needs_completion(header: &VirtioHeader, packet: &[u8]) -> Option<(usize, usize)> {
    let (start, offset) = header.checksum?;
    let place = (usize::from(start), usize::from(offset));
    let is_plain =
        transport(packet).is_some_and(|(found, _)| place == (IPV6_HEADER, found.checksum_offset()));
    (header.segmentation == Segmentation::Whole && !is_plain).then_some(place)
}
