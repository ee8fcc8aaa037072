//! Sends to the network: reads packets from the device, splits and encrypts them, and sends those for one
//! destination in as few system calls as possible.

use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr};

use crate::data_plane::{Fragments, PayloadType};
use crate::output::Endpoint;
use crate::socket::data_socket::{DataSocket, SEND_BYTES_MAX};
use crate::tun::offload::{HEADER_LENGTH, Segmenter, VirtioHeader, needs_completion};
use crate::tun::packet::{MTU_MIN, complete_checksum, packet_too_big};
use crate::tun::packet_transport::{PacketTransport, Seal};
use crate::tun::worker::{ControlEvent, PollResult, WorkerContext};

/// Room for the longest packet from the device: a full IPv6 packet with its header.
const READ_BYTES: usize = HEADER_LENGTH + 40 + 65_535;

/// A batch of this size is sent without waiting for more packets.
const FULL_BYTES: usize = SEND_BYTES_MAX / 2;

/// Most packets read before the batch is sent in any case.
const READS_MAX: usize = 64;

/// Datagrams of one size to one endpoint, in one piece.
struct Batch {
    bytes: Vec<u8>,
    filled: usize,
    segment: usize,
    destination: Endpoint,
    /// The last one was shorter, so no other can follow.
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

    /// Room for a datagram of `length` bytes after the others. If it does not fit the batch, the batch is
    /// sent first. Returns None if it is longer than any datagram can be.
    fn claim(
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
            (self.destination, self.segment) = (destination, length);
        }
        let start = self.filled;
        let room = self.bytes.get_mut(start..start + length)?;
        self.filled = start + length;
        self.is_closed = length < self.segment;
        Some(room)
    }

    /// Removes the last datagram, of `length` bytes.
    fn give_back(&mut self, length: usize) {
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

    /// Reads and sends what is there, up to a limit.
    pub(super) fn turn(&mut self) -> io::Result<PollResult> {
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
            self.shared.wake();
        }
        outcome.map(|()| if reads > 0 { PollResult::Sent } else { PollResult::Idle })
    }

    fn handle(&mut self, bytes: &mut [u8]) {
        let Some((header, packet)) = VirtioHeader::read(bytes) else { return };
        let Some((source, destination)) = self.shared.ipv4.borrow().ends(packet) else { return };
        // Ignore the kernel's own multicast and packets with another source address.
        if source != self.shared.own || destination.is_multicast() {
            return;
        }
        if let Some((start, offset)) = needs_completion(&header, packet) {
            let finished = VirtioHeader::WHOLE;
            let Some(packet) = bytes.get_mut(HEADER_LENGTH..) else { return };
            if complete_checksum(packet, start, offset) {
                self.carry(&finished, packet, destination);
            }
            return;
        }
        self.carry(&header, packet, destination);
    }

    fn carry(&mut self, header: &VirtioHeader, packet: &[u8], destination: Ipv6Addr) {
        let Some(mut cut) = Segmenter::new(header, packet) else { return };
        let protocol = protocol_of(&cut);
        let now = self.shared.now();
        let Some(sender) = self.shared.transport.sender(now, destination) else {
            self.leave(&cut, protocol, destination);
            return;
        };
        let payload_max = sender.payload_max();
        cut.fit(payload_max);
        if cut.longest() > payload_max.max(MTU_MIN) {
            self.refuse(packet, payload_max);
            return;
        }
        let endpoint = sender.endpoint();
        for index in 0..cut.count {
            let length = cut.length(index);
            let whole = C::Seal::HEADROOM + length + C::Seal::TAILROOM;
            if length > payload_max {
                self.carry_in_fragments(&sender, &cut, index);
                continue;
            }
            let Some(room) = self.batch.claim(&mut self.socket, endpoint, whole) else { return };
            if let Some(payload) = room.get_mut(C::Seal::HEADROOM..C::Seal::HEADROOM + length) {
                cut.write(index, payload);
            }
            if sender.seal(protocol, room).is_none() {
                self.batch.give_back(whole);
                return;
            }
        }
        self.shared.counters.sent(cut.count, packet.len());
    }

    /// Sends a packet in fragments that is longer than the path allows and must not be split.
    fn carry_in_fragments(&mut self, sender: &C::Seal, cut: &Segmenter<'_>, index: usize) {
        let length = cut.length(index);
        let mut datagram = vec![0; C::Seal::HEADROOM + length + C::Seal::TAILROOM];
        if let Some(payload) = datagram.get_mut(C::Seal::HEADROOM..C::Seal::HEADROOM + length) {
            cut.write(index, payload);
        }
        if sender.seal(protocol_of(cut), &mut datagram).is_some()
            && let Some(Fragments { bytes, length }) = sender.fragment(&datagram)
        {
            self.batch.send(&mut self.socket);
            self.socket.send(sender.endpoint(), &bytes, length);
        }
    }

    /// Passes packets that cannot be sent yet to the mesh, which creates a session and queues a few of them.
    fn leave(&self, cut: &Segmenter<'_>, protocol: PayloadType, destination: Ipv6Addr) {
        for index in 0..cut.count {
            let mut payload = vec![0; cut.length(index)];
            cut.write(index, &mut payload);
            self.shared.send_event(ControlEvent::Unsent { destination, protocol, payload });
        }
    }

    fn refuse(&self, packet: &[u8], payload_max: usize) {
        self.shared.counters.refused();
        if let Some(error) = packet_too_big(packet, payload_max) {
            // If this fails, the next long packet causes another error packet.
            let _ = self.shared.device.write_packet(&error);
        }
    }
}

fn protocol_of(cut: &Segmenter<'_>) -> PayloadType {
    if cut.is_partial { PayloadType::IpPartial } else { PayloadType::Ip }
}
