//! The UDP socket of the mesh. It handles many datagrams in one system call and never blocks.
//!
//! The socket uses generic receive offload (GRO) and generic segmentation offload (GSO) through
//! `quinn-udp`, which also works if the kernel has neither.

pub mod data_socket;
#[cfg_attr(target_os = "linux", path = "socket/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "socket/unsupported.rs")]
pub(crate) mod os;

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::output::Endpoint;
use crate::socket::data_socket::{DataSocket, DataSocketCounters, source_of};

/// The number of buffers for one receive call. Each is large enough for a whole GRO batch, and uses
/// memory only once a batch fills it.
const RECEIVE_BUFFERS: usize = 8;

/// A GRO batch is at most one IP packet long.
const RECEIVE_BUFFER_BYTES: usize = 65_536;

/// The capacity of the send queue in bytes: a burst of about 700 full datagrams.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

/// Requested buffer size for each direction. The kernel may grant less.
const KERNEL_BUFFER_BYTES: usize = 2 << 20;

/// If the kernel's buffer is full, sending is tried again after this time.
const RETRY_AFTER: Duration = Duration::from_millis(1);

/// The reason why the mesh's UDP socket could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another socket is already bound to the port.
    #[error("UDP port {} is in use (address {address})", address.port())]
    AddressInUse {
        /// The address that was to be bound.
        address: SocketAddr,
    },
    /// No interface of this machine has the IP address.
    #[error("this machine has no address {}", address.ip())]
    AddressNotAvailable {
        /// The address that was to be bound.
        address: SocketAddr,
    },
    /// The process lacks the permission to bind the port.
    #[error("this user is not allowed to listen on UDP port {}", address.port())]
    Forbidden {
        /// The address that was to be bound.
        address: SocketAddr,
    },
    /// Creating, binding or configuring the socket failed for another reason.
    #[error("cannot listen on UDP address {address}")]
    Other {
        /// The address that was to be bound.
        address: SocketAddr,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
}

/// Counters of the datagrams on the mesh's socket since it was bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SocketCounters {
    /// The number of datagrams received.
    pub received: u64,
    /// The number of datagrams that the kernel accepted for sending.
    pub sent: u64,
    /// The number of datagrams not sent because the queue was full or the socket does not support
    /// the address family.
    pub dropped: u64,
    /// The number of datagrams that the kernel rejected, because there is no route or they are too
    /// long for the interface.
    pub refused: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    V4,
    V6,
    /// A dual-stack IPv6 socket, which handles IPv4 as mapped addresses (`::ffff:a.b.c.d`).
    Both,
}

/// The socket, wrapped according to who receives from it.
#[derive(Debug)]
enum SocketReader {
    /// The agent's event loop receives. The runtime wakes the loop only for arriving datagrams:
    /// waiting for buffer space too would wake it for every datagram that leaves the kernel.
    Loop(AsyncFd<std::net::UdpSocket>),
    /// The data plane's threads receive. The runtime does not watch the socket, because every
    /// datagram would also wake the agent's event loop.
    Threads(std::net::UdpSocket),
}

impl AsFd for SocketReader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Loop(io) => io.as_fd(),
            Self::Threads(io) => io.as_fd(),
        }
    }
}

/// A bound UDP socket. Callers only see plain IPv4 addresses, never mapped ones (`::ffff:a.b.c.d`).
#[derive(Debug)]
pub struct MeshSocket {
    io: SocketReader,
    sending: DatagramSender,
    family: Family,
    backlog: Backlog,
    buffers: Vec<u8>,
    counters: SocketCounters,
    data_counters: Arc<DataSocketCounters>,
}

impl MeshSocket {
    /// Binds to `listen`, or to any free port of all addresses if `listen` is `None`. `[::]`
    /// includes all IPv4 addresses, and on a machine without IPv6 it means only those. Must be
    /// called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if the port is in use or privileged, if this machine does not have the address, or if
    /// the socket cannot be set up.
    pub fn bind(listen: Option<SocketAddr>) -> Result<Self, SocketError> {
        let address = listen.unwrap_or(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 0));
        let (socket, family) = match open(address) {
            Err(error) => match without_ipv6(address, &error) {
                Some(address) => open(address).map_err(|error| bind_error(address, error))?,
                None => return Err(bind_error(address, error)),
            },
            Ok(opened) => opened,
        };
        Self::wrap(socket, family).map_err(|error| bind_error(address, error))
    }

    fn wrap(socket: Socket, family: Family) -> io::Result<Self> {
        // The kernel limits the size. If it rejects the request, the default size stays.
        let _ = socket.set_recv_buffer_size(KERNEL_BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(KERNEL_BUFFER_BYTES);
        // Announcements need broadcast.
        let _ = socket.set_broadcast(true);
        socket.set_nonblocking(true)?;

        let io = std::net::UdpSocket::from(socket);
        let sending = DatagramSender::new(&io)?;
        Ok(Self {
            sending,
            io: SocketReader::Loop(register_with_runtime(io)?),
            family,
            backlog: Backlog::new(BACKLOG_BYTES_MAX),
            buffers: vec![0; RECEIVE_BUFFERS * RECEIVE_BUFFER_BYTES],
            counters: SocketCounters::default(),
            data_counters: Arc::default(),
        })
    }

    /// Returns the bound address, including a port that the operating system chose.
    ///
    /// # Errors
    ///
    /// Fails if `getsockname` fails.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        match &self.io {
            SocketReader::Loop(io) => io.get_ref().local_addr(),
            SocketReader::Threads(io) => io.local_addr(),
        }
    }

    /// Hands receiving over to the data plane's threads, and returns a socket for them. From then
    /// on `self` only sends.
    ///
    /// # Errors
    ///
    /// Fails if the file descriptor cannot be duplicated or configured. `self` then still receives.
    pub fn hand_over_receiving(&mut self) -> io::Result<DataSocket> {
        let io = self.io.as_fd().try_clone_to_owned()?.into();
        let data = DataSocket::new(io, self.family, Arc::clone(&self.data_counters))?;
        let own = self.io.as_fd().try_clone_to_owned()?;
        self.io = SocketReader::Threads(own.into());
        Ok(data)
    }

    /// Returns the current counts, including the traffic of the data plane.
    pub fn counters(&self) -> SocketCounters {
        let own = self.counters;
        let data_plane = self.data_counters.counters();
        SocketCounters {
            received: own.received + data_plane.received,
            sent: own.sent + data_plane.sent,
            dropped: own.dropped + data_plane.dropped,
            refused: own.refused + data_plane.refused,
        }
    }

    /// Waits until there is something to [`receive`](Self::receive), or until
    /// [`flush`](Self::flush) can send queued datagrams. Call both afterwards. This method is
    /// cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the runtime can no longer watch the socket. The socket is then unusable.
    pub async fn ready(&self) -> io::Result<()> {
        let arrival = async {
            match &self.io {
                // The datagrams stay in the kernel until `receive` takes them.
                SocketReader::Loop(io) => io.readable().await.map(|mut guard| guard.retain_ready()),
                SocketReader::Threads(_) => std::future::pending().await,
            }
        };

        if self.backlog.is_empty() {
            return arrival.await;
        }
        // A full kernel buffer has free space again as soon as one packet has left.
        tokio::time::timeout(RETRY_AFTER, arrival).await.unwrap_or(Ok(()))
    }

    /// Calls `handle` for each datagram of one batch, with its source and local address. Returns
    /// the number of datagrams, which is zero if nothing has arrived. Does not block.
    ///
    /// # Errors
    ///
    /// Fails if the receive system call fails. The socket is then unusable.
    pub fn receive(&mut self, mut handle: impl FnMut(Endpoint, &mut [u8])) -> io::Result<usize> {
        let mut metas = [RecvMeta::default(); RECEIVE_BUFFERS];
        let mut slices = self.buffers.chunks_mut(RECEIVE_BUFFER_BYTES).map(IoSliceMut::new);
        let mut slices: [IoSliceMut<'_>; RECEIVE_BUFFERS] =
            std::array::from_fn(|_| slices.next().unwrap_or(IoSliceMut::new(&mut [])));

        let SocketReader::Loop(io) = &self.io else { return Ok(0) };
        let state = &self.sending.state;
        let filled =
            io.try_io(Interest::READABLE, |io| state.recv(io.into(), &mut slices, &mut metas));
        let filled = match filled {
            Ok(filled) => filled,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(0),
            Err(error) => return Err(error),
        };

        let mut count = 0;
        for (meta, slice) in metas.iter().zip(&mut slices).take(filled) {
            let source = source_of(meta);
            let batch = slice.get_mut(..meta.len).unwrap_or_default();
            for datagram in batch.chunks_mut(meta.stride.max(1)) {
                handle(source, datagram);
                count += 1;
            }
        }
        self.counters.received += u64::try_from(count).unwrap_or(u64::MAX);
        Ok(count)
    }

    /// Queues a datagram for [`flush`](Self::flush). If the queue is full, the datagram is dropped
    /// and counted.
    pub fn send(&mut self, destination: impl Into<Endpoint>, datagram: &[u8]) {
        let segments_max = self.sending.segments_max();
        let queued = endpoint_for(self.family, destination.into())
            .is_some_and(|endpoint| self.backlog.push(endpoint, datagram, segments_max));
        if !queued {
            self.counters.dropped += 1;
        }
    }

    /// Sends queued datagrams until the kernel's buffer is full. Does not block.
    pub fn flush(&mut self) {
        while let Some(batch) = self.backlog.front() {
            let segments_max = self.sending.segments_max();
            let contents = batch.next(segments_max);
            let is_segmented = contents.len() > batch.segment_bytes;
            let sent =
                self.sending.send(&self.io, &batch.destination, contents, batch.segment_bytes);
            let bytes = contents.len();
            match sent {
                Ok(()) => self.counters.sent += self.backlog.advance(bytes),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The interface does not support segmentation. `quinn-udp` remembers that, so send
                // the batch again as single datagrams.
                Err(_) if is_segmented && self.sending.segments_max() < segments_max => {}
                // Some datagrams may be longer than the path allows, or the local address is gone.
                Err(_) if is_segmented => self.send_singly(),
                Err(_) => self.counters.refused += self.backlog.advance(bytes),
            }
        }
    }

    /// Sends the oldest batch as single datagrams. Those that do not fit into the kernel's buffer
    /// are lost.
    fn send_singly(&mut self) {
        let Some(batch) = self.backlog.front() else { return };
        let contents = batch.next(usize::MAX);
        let bytes = contents.len();
        let mut sent = 0;
        for contents in contents.chunks(batch.segment_bytes) {
            let outcome =
                self.sending.send(&self.io, &batch.destination, contents, batch.segment_bytes);
            sent += u64::from(outcome.is_ok());
        }

        let all = self.backlog.advance(bytes);
        self.counters.sent += sent;
        self.counters.refused += all.saturating_sub(sent);
    }
}

/// Registers the socket with the runtime.
#[expect(
    deprecated,
    reason = "its replacement is `unsafe`, because others could close the descriptor"
)]
fn register_with_runtime(io: std::net::UdpSocket) -> io::Result<AsyncFd<std::net::UdpSocket>> {
    AsyncFd::with_interest(io, Interest::READABLE)
}

/// Opens and binds a socket. If `address` is `[::]`, it also receives IPv4.
fn open(address: SocketAddr) -> io::Result<(Socket, Family)> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    let family = match address {
        SocketAddr::V4(_) => Family::V4,
        SocketAddr::V6(address) if address.ip().is_unspecified() => {
            // Some systems (OpenBSD) do not support mapped addresses. There the socket receives
            // only IPv6.
            if socket.set_only_v6(false).is_ok() { Family::Both } else { Family::V6 }
        }
        SocketAddr::V6(_) => Family::V6,
    };
    socket.bind(&address.into())?;
    Ok((socket, family))
}

/// Returns the IPv4 address to bind instead, if the request was for all IPv6 addresses and `error`
/// shows that this machine has no IPv6.
fn without_ipv6(address: SocketAddr, error: &io::Error) -> Option<SocketAddr> {
    let is_all_ipv6 = address.is_ipv6() && address.ip().is_unspecified();
    // If IPv6 was disabled at boot, the address family is missing; if it was disabled later, only
    // the address is.
    let is_off = error.kind() == ErrorKind::AddrNotAvailable
        || error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error());
    if !is_all_ipv6 || !is_off {
        return None;
    }
    Some(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()))
}

fn bind_error(address: SocketAddr, source: io::Error) -> SocketError {
    match source.kind() {
        ErrorKind::AddrInUse => SocketError::AddressInUse { address },
        ErrorKind::AddrNotAvailable => SocketError::AddressNotAvailable { address },
        ErrorKind::PermissionDenied => SocketError::Forbidden { address },
        _ => SocketError::Other { address, source },
    }
}

/// Converts `destination` for a socket of `family`. Returns `None` if the socket cannot reach it.
fn address_for(family: Family, destination: SocketAddr) -> Option<SocketAddr> {
    let plain = without_mapping(destination);
    match (family, plain.ip()) {
        (Family::V4, IpAddr::V4(_)) | (Family::V6 | Family::Both, IpAddr::V6(_)) => Some(plain),
        (Family::Both, IpAddr::V4(ip)) => {
            Some(SocketAddr::new(ip.to_ipv6_mapped().into(), plain.port()))
        }
        (Family::V4, IpAddr::V6(_)) | (Family::V6, IpAddr::V4(_)) => None,
    }
}

/// Converts the remote address of `endpoint` for a socket of `family`. Returns `None` if the socket
/// cannot reach it.
fn endpoint_for(family: Family, endpoint: Endpoint) -> Option<Endpoint> {
    let remote = address_for(family, endpoint.remote)?;
    Some(Endpoint { remote, ..endpoint })
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
pub(crate) fn without_mapping(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddr::new(ip.into(), address.port()),
        IpAddr::V6(_) => address,
    }
}

/// How long a local source address is avoided after the kernel has rejected it.
const RETRY_ADDRESS: Duration = Duration::from_secs(1);
/// How long segmentation offload stays disabled after the kernel has rejected it. One rejection
/// does not mean that no path supports offload: the interface's MTU may have been reduced at that
/// moment.
const RETRY_OFFLOAD: Duration = Duration::from_secs(10);

/// Passes datagrams to the kernel, with segmentation offload if possible, and from the local
/// address that the neighbour knows.
#[derive(Debug)]
struct DatagramSender {
    state: UdpSocketState,
    /// The local address that the kernel rejected last, and when.
    rejected_source: Option<(IpAddr, Instant)>,
    /// When segmentation offload stopped working, or `None` while it works.
    offload_failed_at: Option<Instant>,
    /// The number of segments per call that the kernel supported when the socket was set up.
    initial_segments_max: usize,
}

impl DatagramSender {
    /// Prepares `io`. `quinn-udp` forbids IP fragments for its datagrams, as RFC 8899 requires.
    fn new<S: AsFd>(io: &S) -> io::Result<Self> {
        let state = UdpSocketState::new(io.into())?;
        let initial_segments_max = state.max_gso_segments();
        Ok(Self { state, rejected_source: None, offload_failed_at: None, initial_segments_max })
    }

    fn segments_max(&self) -> usize {
        self.state.max_gso_segments().max(1)
    }

    /// Sends datagrams of `segment` bytes in one call; the last can be shorter. The remote address
    /// must be in the format of the socket's family.
    fn send<S: AsFd>(
        &mut self,
        io: &S,
        destination: &Endpoint,
        contents: &[u8],
        segment: usize,
    ) -> io::Result<()> {
        self.retry_offload(io);

        let is_segmented = contents.len() > segment;
        let is_gone = |ip: &IpAddr| {
            self.rejected_source.is_some_and(|(rejected_source, since)| {
                rejected_source == *ip && since.elapsed() < RETRY_ADDRESS
            })
        };
        let local = destination.local.filter(|ip| !is_gone(ip));
        let transmit = |src_ip| Transmit {
            destination: destination.remote,
            ecn: None,
            contents,
            segment_size: is_segmented.then_some(segment),
            src_ip,
        };

        match (self.state.try_send(io.into(), &transmit(local)), local) {
            // The machine may have another address now. If the datagram is too long, another
            // address does not help.
            (Err(error), Some(ip)) if !is_segmented && !is_size_error(&error) => {
                self.rejected_source = Some((ip, Instant::now()));
                self.state.try_send(io.into(), &transmit(None))
            }
            (sent, _) => sent,
        }
    }

    /// Enables segmentation offload again some time after the kernel has rejected it.
    fn retry_offload<S: AsFd>(&mut self, io: &S) {
        if self.state.max_gso_segments() >= self.initial_segments_max {
            return;
        }
        let since = *self.offload_failed_at.get_or_insert_with(Instant::now);
        if since.elapsed() >= RETRY_OFFLOAD
            && let Ok(state) = UdpSocketState::new(io.into())
        {
            self.state = state;
            self.offload_failed_at = None;
        }
    }
}

/// Returns whether a send failed because of a full buffer or an oversized datagram, and so not
/// because of its source address.
fn is_size_error(error: &io::Error) -> bool {
    error.kind() == ErrorKind::WouldBlock
        || error.raw_os_error() == Some(rustix::io::Errno::MSGSIZE.raw_os_error())
}

/// The maximum size of a batch in bytes. This is slightly less than one UDP datagram over IPv4
/// (65,507 bytes), the kernel's limit for one segmented send.
const BATCH_BYTES_MAX: usize = 65_000;

/// Datagrams to one destination, all of the same size except for a shorter last one. Generic
/// segmentation offload (GSO) sends them in one call.
#[derive(Debug)]
struct DatagramBatch {
    destination: Endpoint,
    segment_bytes: usize,
    contents: Vec<u8>,
    sent_bytes: usize,
}

impl DatagramBatch {
    fn new(destination: Endpoint, datagram: &[u8]) -> Self {
        Self {
            destination,
            segment_bytes: datagram.len().max(1),
            contents: datagram.to_vec(),
            sent_bytes: 0,
        }
    }

    /// Appends `datagram` if it can be sent together with the batch, in at most `segments_max`
    /// segments. Returns whether it was appended.
    fn try_append(&mut self, destination: Endpoint, datagram: &[u8], segments_max: usize) -> bool {
        let is_open = destination.offload
            && self.sent_bytes == 0
            && !self.contents.is_empty()
            && self.contents.len().is_multiple_of(self.segment_bytes)
            && self.contents.len() / self.segment_bytes < segments_max;
        let fits = self.destination == destination
            && (1..=self.segment_bytes).contains(&datagram.len())
            && self.contents.len() + datagram.len() <= BATCH_BYTES_MAX;

        if is_open && fits {
            self.contents.extend_from_slice(datagram);
        }
        is_open && fits
    }

    /// Returns the next datagrams to send, at most `segments_max`.
    fn next(&self, segments_max: usize) -> &[u8] {
        let rest = self.contents.get(self.sent_bytes..).unwrap_or_default();
        let length = rest.len().min(self.segment_bytes.saturating_mul(segments_max.max(1)));
        rest.get(..length).unwrap_or_default()
    }
}

/// The bounded send queue: datagrams that wait for the kernel, in batches for one system call each.
#[derive(Debug)]
struct Backlog {
    batches: VecDeque<DatagramBatch>,
    bytes: usize,
    bytes_max: usize,
}

impl Backlog {
    fn new(bytes_max: usize) -> Self {
        Self { batches: VecDeque::new(), bytes: 0, bytes_max }
    }

    fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Queues a datagram. Returns `false` if the queue is full.
    fn push(&mut self, destination: Endpoint, datagram: &[u8], segments_max: usize) -> bool {
        if self.bytes + datagram.len() > self.bytes_max {
            return false;
        }

        self.bytes += datagram.len();
        let is_appended = self
            .batches
            .back_mut()
            .is_some_and(|batch| batch.try_append(destination, datagram, segments_max));
        if !is_appended {
            self.batches.push_back(DatagramBatch::new(destination, datagram));
        }
        true
    }

    fn front(&self) -> Option<&DatagramBatch> {
        self.batches.front()
    }

    /// Removes the first `bytes` of the oldest batch. Returns the number of datagrams in them.
    fn advance(&mut self, bytes: usize) -> u64 {
        let Some(batch) = self.batches.front_mut() else {
            return 0;
        };

        self.bytes = self.bytes.saturating_sub(bytes);
        batch.sent_bytes += bytes;
        let datagrams = bytes.div_ceil(batch.segment_bytes).max(1);
        if batch.sent_bytes >= batch.contents.len() {
            self.batches.pop_front();
        }
        u64::try_from(datagrams).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests;
