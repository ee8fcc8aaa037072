//! The receive path. It authenticates packets from the network, forwards packets for other members,
//! and writes consecutive packets of a flow to the TUN device in one buffer.

use std::io::{self, ErrorKind, IoSliceMut};
use std::sync::Arc;

use quinn_udp::RecvMeta;
use raptor_model::Moment;

use crate::data_plane::{Fragments, PacketAction, PayloadType};
use crate::output::Endpoint;
use crate::socket::data_socket::{DataSocket, source_of};
use crate::tun::offload::CoalescedPackets;
use crate::tun::packet_transport::PacketTransport;
use crate::tun::worker::{ControlEvent, PollResult, WorkerContext};

const BUFFERS: usize = 16;
/// The size of one receive buffer. It fits the largest batch of datagrams that the kernel coalesces
/// into one read.
const BUFFER_BYTES: usize = 65_536;

/// Where a received datagram goes if it is not written to the TUN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destination {
    /// To the agent's event loop.
    Control,
    /// To the next hop.
    Hop(Endpoint),
}

/// Adjacent datagrams in the buffer with the same destination.
#[derive(Debug, Clone, Copy)]
struct ForwardedPacket {
    destination: Destination,
    start: usize,
    end: usize,
}

pub(super) struct RxPath<C: PacketTransport> {
    shared: WorkerContext<C>,
    socket: DataSocket,
    forwarded: Vec<ForwardedPacket>,
    bytes: Vec<u8>,
}

impl<C: PacketTransport> RxPath<C> {
    pub(super) fn new(shared: WorkerContext<C>, socket: DataSocket) -> Self {
        Self { shared, socket, forwarded: Vec::new(), bytes: vec![0; BUFFERS * BUFFER_BYTES] }
    }

    /// Receives and handles up to [`BUFFERS`] batches of datagrams.
    pub(super) fn poll_once(&mut self) -> io::Result<PollResult> {
        let mut bytes = std::mem::take(&mut self.bytes);
        let outcome = self.receive_batches(&mut bytes);
        self.bytes = bytes;
        outcome
    }

    fn receive_batches(&mut self, bytes: &mut [u8]) -> io::Result<PollResult> {
        let mut metas = [RecvMeta::default(); BUFFERS];
        let mut slices = bytes.chunks_mut(BUFFER_BYTES).map(IoSliceMut::new);
        let mut slices: [IoSliceMut<'_>; BUFFERS] =
            std::array::from_fn(|_| slices.next().unwrap_or(IoSliceMut::new(&mut [])));
        let filled = match self.socket.receive(&mut slices, &mut metas) {
            Ok(filled) => filled,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(PollResult::Idle),
            // This is an ICMP error about an earlier datagram.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Ok(PollResult::Worked);
            }
            Err(error) => return Err(error),
        };

        let now = self.shared.now();
        let mut has_sent = false;
        for (meta, slice) in metas.iter().zip(&mut slices).take(filled) {
            let batch = slice.get_mut(..meta.len).unwrap_or_default();
            has_sent |= self.handle(now, source_of(meta), meta.stride.max(1), batch);
        }

        self.shared.wake_agent_if_needed();
        Ok(if has_sent { PollResult::Sent } else { PollResult::Worked })
    }

    /// Handles a batch of datagrams of one size from one source. Returns whether any was forwarded.
    fn handle(&mut self, now: Moment, source: Endpoint, stride: usize, batch: &mut [u8]) -> bool {
        let mut run = CoalescedPackets::default();
        let mut fragmented = Vec::new();
        let mut reassembled = Vec::new();
        let mut start = 0;
        let ipv4 = Arc::clone(&self.shared.ipv4.borrow());
        for datagram in batch.chunks_mut(stride) {
            let end = start + datagram.len();
            let shared = &self.shared;
            match shared.transport.receive(now, source, datagram) {
                PacketAction::Deliver { source, protocol, payload } => match protocol {
                    PayloadType::Ip | PayloadType::IpPartial => {
                        let is_partial = protocol == PayloadType::IpPartial;
                        // Accept only a single well-formed packet from the session's peer to this
                        // machine.
                        if ipv4.mesh_addresses(payload) == Some((source, shared.own)) {
                            shared.counters.record_received(payload.len());
                            deliver(shared, &mut run, payload, is_partial);
                        } else {
                            shared.counters.record_refused();
                        }
                    }
                    _ => {
                        let payload = payload.to_vec();
                        shared.send_event(ControlEvent::Payload { source, protocol, payload });
                    }
                },
                PacketAction::Forward { destination, fragments: Some(fragments) } => {
                    fragmented.push((destination, fragments));
                }
                PacketAction::Forward { destination, fragments: None } => {
                    let destination = Destination::Hop(destination);
                    push_or_extend(
                        &mut self.forwarded,
                        ForwardedPacket { destination, start, end },
                    );
                }
                PacketAction::Reassembled(datagram) => reassembled.push(datagram),
                // The datagram is unchanged, but still borrowed. Remember where it is.
                PacketAction::Control => {
                    self.forwarded.push(ForwardedPacket {
                        destination: Destination::Control,
                        start,
                        end,
                    });
                }
                PacketAction::Drop => {}
            }
            start = end;
        }

        flush(&self.shared, &mut run);
        drop(run);

        let mut has_sent = !fragmented.is_empty();
        for ForwardedPacket { destination, start, end } in self.forwarded.drain(..) {
            let datagrams = batch.get(start..end).unwrap_or_default();
            if let Destination::Hop(destination) = destination {
                self.socket.send(destination, datagrams, stride);
                has_sent = true;
            } else {
                let datagram = datagrams.to_vec();
                self.shared.send_event(ControlEvent::Datagram { source, datagram });
            }
        }

        for (destination, Fragments { bytes, length }) in fragmented {
            self.socket.send(destination, &bytes, length);
        }
        for mut datagram in reassembled {
            has_sent |= self.handle(now, source, datagram.len().max(1), &mut datagram);
        }
        has_sent
    }
}

/// Appends `next` to `forwarded`, or extends the last entry if `next` is adjacent and has the same
/// destination.
fn push_or_extend(forwarded: &mut Vec<ForwardedPacket>, next: ForwardedPacket) {
    match forwarded.last_mut() {
        Some(last) if last.destination == next.destination && last.end == next.start => {
            last.end = next.end;
        }
        _ => forwarded.push(next),
    }
}

fn deliver<'a, C: PacketTransport>(
    shared: &WorkerContext<C>,
    run: &mut CoalescedPackets<'a>,
    packet: &'a mut [u8],
    is_partial: bool,
) {
    if let Err(packet) = run.push(packet, is_partial) {
        flush(shared, run);
        // An empty run accepts every packet.
        let _ = run.push(packet, is_partial);
    }
}

fn flush<C: PacketTransport>(shared: &WorkerContext<C>, run: &mut CoalescedPackets<'_>) {
    run.flush(|slices| {
        if shared.device.write(slices).is_err() {
            shared.counters.record_refused();
        }
    });
}
