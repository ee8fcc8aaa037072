//! The send path. It reads packets from the TUN device, splits and encrypts them, and sends the
//! datagrams for one destination in as few system calls as possible.

use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr};

use crate::data_plane::{Fragments, PayloadType};
use crate::output::Endpoint;
use crate::socket::data_socket::{DataSocket, SEND_BYTES_MAX};
use crate::tun::offload::{HEADER_LENGTH, Segmenter, VirtioHeader, pending_checksum_offsets};
use crate::tun::packet::{MTU_MIN, complete_checksum, packet_too_big};
use crate::tun::packet_transport::{PacketTransport, Seal};
use crate::tun::worker::{ControlEvent, PollResult, WorkerContext};

/// The size of the read buffer: the longest IPv6 packet and its virtio header.
const READ_BYTES: usize = HEADER_LENGTH + 40 + 65_535;

/// A batch of this size is sent without waiting for more packets.
const FULL_BYTES: usize = SEND_BYTES_MAX / 2;

/// The maximum number of packets that are read before the batch is sent.
const READS_MAX: usize = 64;

/// Datagrams of one size to one endpoint, which are sent in a single system call.
struct Batch {
    bytes: Vec<u8>,
    filled: usize,
    segment: usize,
    destination: Endpoint,
    /// Whether the last datagram was shorter than the others, so that no more can follow.
    is_closed: bool,
}

impl Batch {
    fn new() -> Self {
        Self {
            bytes: vec![0; SEND_BYTES_MAX],
            filled: 0,
            segment: 0,
            destination: SocketAddr::from(([0, 0, 0, 0], 0)).into(),
            is_closed: false,
        }
    }

    /// Reserves space for a datagram of `length` bytes. If the datagram cannot join the batch, the
    /// batch is sent first. Returns `None` if `length` exceeds the size of the buffer.
    fn reserve(
        &mut self,
        socket: &mut DataSocket,
        destination: Endpoint,
        length: usize,
    ) -> Option<&mut [u8]> {
        let fits = !self.is_closed
            && self.destination == destination
            && length <= self.segment
            && self.filled + length <= SEND_BYTES_MAX;
        if self.filled > 0 && !fits {
            self.send(socket);
        }

        if self.filled == 0 {
            self.destination = destination;
            self.segment = length;
        }
        let start = self.filled;
        let slot = self.bytes.get_mut(start..start + length)?;
        self.filled = start + length;
        self.is_closed = length < self.segment;
        Some(slot)
    }

    /// Removes the last datagram, of `length` bytes.
    fn cancel_last(&mut self, length: usize) {
        self.filled -= length;
        self.is_closed = false;
    }

    fn send(&mut self, socket: &mut DataSocket) {
        if self.filled > 0 {
            socket.send(self.destination, &self.bytes[..self.filled], self.segment);
        }
        self.filled = 0;
        self.is_closed = false;
    }
}

pub(super) struct TxPath<C: PacketTransport> {
    shared: WorkerContext<C>,
    socket: DataSocket,
    batch: Batch,
    buffer: Vec<u8>,
}

impl<C: PacketTransport> TxPath<C> {
    pub(super) fn new(shared: WorkerContext<C>, socket: DataSocket) -> Self {
        Self { shared, socket, batch: Batch::new(), buffer: vec![0; READ_BYTES] }
    }

    /// Reads the waiting packets from the device, up to a limit, and sends them.
    pub(super) fn poll_once(&mut self) -> io::Result<PollResult> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut reads = 0;
        let outcome = loop {
            match self.shared.device.read(&mut buffer) {
                Ok(length) => {
                    self.handle(buffer.get_mut(..length).unwrap_or_default());
                    reads += 1;
                    if self.batch.filled >= FULL_BYTES || reads >= READS_MAX {
                        break Ok(());
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break Ok(()),
                Err(error) => break Err(error),
            }
        };

        self.buffer = buffer;
        if reads > 0 {
            self.batch.send(&mut self.socket);
            self.shared.wake_agent_if_needed();
        }
        outcome.map(|()| if reads > 0 { PollResult::Sent } else { PollResult::Idle })
    }

    fn handle(&mut self, bytes: &mut [u8]) {
        let Some((header, packet)) = VirtioHeader::read(bytes) else { return };
        let Some((source, destination)) = self.shared.ipv4.borrow().mesh_addresses(packet) else {
            return;
        };
        // Ignore the kernel's own multicast and packets with another source address.
        if source != self.shared.own || destination.is_multicast() {
            return;
        }

        if let Some((start, offset)) = pending_checksum_offsets(&header, packet) {
            let finished = VirtioHeader::WHOLE;
            let Some(packet) = bytes.get_mut(HEADER_LENGTH..) else { return };
            if complete_checksum(packet, start, offset) {
                self.send_packet(&finished, packet, destination);
            }
            return;
        }
        self.send_packet(&header, packet, destination);
    }

    fn send_packet(&mut self, header: &VirtioHeader, packet: &[u8], destination: Ipv6Addr) {
        let Some(mut segmenter) = Segmenter::new(header, packet) else { return };
        let protocol = protocol_of(&segmenter);
        let now = self.shared.now();
        let Some(sender) = self.shared.transport.sender(now, destination) else {
            self.queue_in_mesh(&segmenter, protocol, destination);
            return;
        };

        let payload_max = sender.payload_max();
        segmenter.limit_packet_length(payload_max);
        if segmenter.max_packet_length() > payload_max.max(MTU_MIN) {
            self.reject_too_long(packet, payload_max);
            return;
        }

        let endpoint = sender.endpoint();
        for index in 0..segmenter.count {
            let length = segmenter.packet_length(index);
            let datagram_length = C::Seal::HEADROOM + length + C::Seal::TAILROOM;
            if length > payload_max {
                self.send_in_fragments(&sender, &segmenter, index);
                continue;
            }

            let Some(slot) = self.batch.reserve(&mut self.socket, endpoint, datagram_length) else {
                return;
            };
            if let Some(payload) = slot.get_mut(C::Seal::HEADROOM..C::Seal::HEADROOM + length) {
                segmenter.write(index, payload);
            }
            if sender.seal(protocol, slot).is_none() {
                self.batch.cancel_last(datagram_length);
                return;
            }
        }
        self.shared.counters.record_sent(segmenter.count, packet.len());
    }

    /// Sends packet `index` in fragments, because it is longer than the path allows and cannot be
    /// segmented further.
    fn send_in_fragments(&mut self, sender: &C::Seal, segmenter: &Segmenter<'_>, index: usize) {
        let length = segmenter.packet_length(index);
        let mut datagram = vec![0; C::Seal::HEADROOM + length + C::Seal::TAILROOM];
        if let Some(payload) = datagram.get_mut(C::Seal::HEADROOM..C::Seal::HEADROOM + length) {
            segmenter.write(index, payload);
        }

        if sender.seal(protocol_of(segmenter), &mut datagram).is_some()
            && let Some(Fragments { bytes, length }) = sender.fragment(&datagram)
        {
            self.batch.send(&mut self.socket);
            self.socket.send(sender.endpoint(), &bytes, length);
        }
    }

    /// Passes packets that cannot be sent yet to the mesh, which creates a session and queues a few
    /// of them.
    fn queue_in_mesh(
        &self,
        segmenter: &Segmenter<'_>,
        protocol: PayloadType,
        destination: Ipv6Addr,
    ) {
        for index in 0..segmenter.count {
            let mut payload = vec![0; segmenter.packet_length(index)];
            segmenter.write(index, &mut payload);
            self.shared.send_event(ControlEvent::Unsent { destination, protocol, payload });
        }
    }

    /// Drops a packet that is too long for its path, and sends an ICMP error to the process that
    /// sent it.
    fn reject_too_long(&self, packet: &[u8], payload_max: usize) {
        self.shared.counters.record_refused();
        if let Some(error) = packet_too_big(packet, payload_max) {
            // If this fails, the next long packet causes another error packet.
            let _ = self.shared.device.write_packet(&error);
        }
    }
}

fn protocol_of(segmenter: &Segmenter<'_>) -> PayloadType {
    if segmenter.is_partial { PayloadType::IpPartial } else { PayloadType::Ip }
}
