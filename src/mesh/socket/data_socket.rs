//! The mesh's socket as the data plane's threads use it: they receive and send whole batches, and
//! may block briefly. The agent's event loop sends on the same socket.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quinn_udp::RecvMeta;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::output::Endpoint;
use crate::socket::{DatagramSender, Family, SocketCounters, endpoint_for, os};

/// A batch is dropped if the kernel's buffer stays full for this long, as in a router's queue.
const SEND_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };

/// The requested kernel buffer size for each direction: about 20 ms at 10 Gbit/s. Only root can
/// exceed the system's limit.
const KERNEL_BUFFER_BYTES: usize = 16 << 20;

/// The maximum number of bytes in one segmented send: the payload limit of a UDP datagram over
/// IPv4.
pub const SEND_BYTES_MAX: usize = 65_507;

/// Counters of the data plane's datagrams, shared by all its handles to one socket.
#[derive(Debug, Default)]
pub(super) struct DataSocketCounters {
    received: AtomicU64,
    sent: AtomicU64,
    refused: AtomicU64,
}

impl DataSocketCounters {
    pub(super) fn counters(&self) -> SocketCounters {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        SocketCounters {
            received: get(&self.received),
            sent: get(&self.sent),
            refused: get(&self.refused),
            dropped: 0,
        }
    }
}

/// A handle to the mesh's UDP socket for the data plane's threads.
#[derive(Debug)]
pub struct DataSocket {
    io: UdpSocket,
    sending: DatagramSender,
    family: Family,
    data_counters: Arc<DataSocketCounters>,
}

impl AsFd for DataSocket {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.io.as_fd()
    }
}

impl DataSocket {
    pub(super) fn new(
        io: UdpSocket,
        family: Family,
        data_counters: Arc<DataSocketCounters>,
    ) -> io::Result<Self> {
        let sending = DatagramSender::new(&io)?;
        os::force_buffer_sizes(&io, KERNEL_BUFFER_BYTES);
        Ok(Self { io, sending, family, data_counters })
    }

    /// Creates another handle to the same socket, with the same counters.
    ///
    /// # Errors
    ///
    /// Fails if the file descriptor cannot be duplicated or configured.
    pub fn try_clone(&self) -> io::Result<Self> {
        Self::new(self.io.try_clone()?, self.family, Arc::clone(&self.data_counters))
    }

    /// Receives batches of datagrams into `buffers` of 64 KiB each, and returns the number of
    /// buffers filled. Does not block.
    ///
    /// # Errors
    ///
    /// Fails with `WouldBlock` if nothing has arrived, and otherwise with the error of the receive
    /// system call.
    pub fn receive(
        &self,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let filled = self.sending.state.recv((&self.io).into(), buffers, metas)?;
        let datagrams = |meta: &RecvMeta| meta.len.div_ceil(meta.stride.max(1));
        let count: usize = metas.iter().take(filled).map(datagrams).sum();
        self.data_counters.received.fetch_add(count as u64, Ordering::Relaxed);
        Ok(filled)
    }

    /// Sends datagrams of `segment` bytes each, at most [`SEND_BYTES_MAX`] in total; the last can
    /// be shorter. Blocks briefly if the kernel's buffer is full. Returns the number of bytes
    /// handled, including datagrams that the kernel rejected, or 0 if the socket does not support
    /// the destination's address family.
    pub fn send(&mut self, destination: Endpoint, contents: &[u8], segment: usize) -> usize {
        let Some(destination) = endpoint_for(self.family, destination) else { return 0 };
        let segment = segment.max(1);
        let mut sent_bytes = 0;
        while let Some(rest) = contents.get(sent_bytes..).filter(|rest| !rest.is_empty()) {
            let segments_per_call =
                if destination.offload { self.sending.segments_max() } else { 1 };
            let part = rest.get(..segments_per_call.saturating_mul(segment)).unwrap_or(rest);
            let outcome = self.send_part(&destination, part, segment);
            // The path does not support segmentation (an unusual interface, or a path MTU below the
            // datagram size), or the local address is gone. Send them one by one.
            if outcome.is_err() && part.len() > segment {
                for datagram in part.chunks(segment) {
                    let outcome = self.send_part(&destination, datagram, segment);
                    self.count(&outcome, 1);
                }
            } else {
                self.count(&outcome, part.len().div_ceil(segment));
            }
            sent_bytes += part.len();
        }
        sent_bytes
    }

    fn count(&self, outcome: &io::Result<()>, datagrams: usize) {
        let count =
            if outcome.is_ok() { &self.data_counters.sent } else { &self.data_counters.refused };
        count.fetch_add(datagrams as u64, Ordering::Relaxed);
    }

    fn send_part(&mut self, destination: &Endpoint, part: &[u8], segment: usize) -> io::Result<()> {
        match self.sending.send(&self.io, destination, part, segment) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                let mut files = [PollFd::new(&self.io, PollFlags::OUT)];
                rustix::io::retry_on_intr(|| poll(&mut files, Some(&SEND_TIMEOUT)))?;
                self.sending.send(&self.io, destination, part, segment)
            }
            sent => sent,
        }
    }
}

/// Returns the source of a received datagram, and the local address that it was sent to.
pub(crate) fn source_of(meta: &RecvMeta) -> Endpoint {
    Endpoint::new(meta.addr, meta.dst_ip)
}
