//! The two threads between the TUN device and the socket, and their channel to the agent's event
//! loop.
//!
//! While there is little traffic, the first thread does everything. It waits for both the device
//! and the socket, so that it can send the response to a packet without waking another thread,
//! which would cost more than all other work on the packet. Under load the second thread takes over
//! sending, until there has been nothing to send for a while.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZero;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raptor_model::Moment;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::{Notify, mpsc, watch};

use crate::data_plane::PayloadType;
use crate::output::Endpoint;
use crate::socket::data_socket::DataSocket;
use crate::socket::os::eventfd;
use crate::tun::device::DeviceFile;
use crate::tun::packet::addresses;
use crate::tun::packet_transport::PacketTransport;
use crate::tun::rx::RxPath;
use crate::tun::tx::TxPath;

/// The maximum number of messages queued for the agent's event loop. Further messages are dropped,
/// as at a full socket.
const CONTROL_EVENTS_MAX: usize = 1_024;

/// A message from the TUN threads to the agent's event loop.
#[derive(Debug, PartialEq, Eq)]
pub enum ControlEvent {
    /// A datagram that is not a data packet. Pass it to
    /// [`Mesh::handle_datagram`](crate::Mesh::handle_datagram).
    Datagram {
        /// The datagram's source, and the local address that it was sent to.
        source: Endpoint,
        /// The datagram as it was received.
        datagram: Vec<u8>,
    },
    /// A decrypted payload that is not an IP packet. Pass it to
    /// [`Mesh::handle_payload`](crate::Mesh::handle_payload).
    Payload {
        /// The mesh address of the authenticated sender.
        source: Ipv6Addr,
        /// The type of the payload.
        protocol: PayloadType,
        /// The decrypted payload.
        payload: Vec<u8>,
    },
    /// An outgoing IP packet that has no session or no route yet. Pass it to
    /// [`Mesh::send_payload`](crate::Mesh::send_payload).
    Unsent {
        /// The mesh address of the member that the packet is for.
        destination: Ipv6Addr,
        /// The type of the payload, which says whether its checksum is complete.
        protocol: PayloadType,
        /// The unencrypted IP packet.
        payload: Vec<u8>,
    },
}

#[derive(Debug, Default)]
pub struct Counters {
    packets_sent: AtomicU64,
    bytes_sent: AtomicU64,
    packets_received: AtomicU64,
    bytes_received: AtomicU64,
    refused: AtomicU64,
    lost: AtomicU64,
}

/// A snapshot of the TUN device's traffic counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DeviceCounts {
    /// The number of packets from local processes that were sent to members.
    pub packets_sent: u64,
    /// The number of bytes in the sent packets. The headers of a segmented packet count once.
    pub bytes_sent: u64,
    /// The number of packets received for local processes.
    pub packets_received: u64,
    /// The number of bytes in the received packets.
    pub bytes_received: u64,
    /// The number of packets that were dropped because they were too long for their path, had a
    /// false address, or were rejected by the device.
    pub refused: u64,
    /// The number of messages that were dropped because the agent's event loop was too slow.
    pub lost: u64,
}

impl Counters {
    pub(super) fn record_sent(&self, packets: usize, bytes: usize) {
        self.packets_sent.fetch_add(packets as u64, Ordering::Relaxed);
        self.bytes_sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn record_received(&self, bytes: usize) {
        self.packets_received.fetch_add(1, Ordering::Relaxed);
        self.bytes_received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn record_refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    fn counts(&self) -> DeviceCounts {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        DeviceCounts {
            packets_sent: get(&self.packets_sent),
            bytes_sent: get(&self.bytes_sent),
            packets_received: get(&self.packets_received),
            bytes_received: get(&self.bytes_received),
            refused: get(&self.refused),
            lost: get(&self.lost),
        }
    }
}

/// The IPv6 mesh address of each member, including this machine, keyed by the member's IPv4
/// address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ipv4Members(pub BTreeMap<Ipv4Addr, Ipv6Addr>);

impl Ipv4Members {
    /// Returns the IPv6 mesh addresses of a packet's source and destination. Returns `None` if the
    /// packet is invalid or has an unknown IPv4 address.
    pub(super) fn mesh_addresses(&self, packet: &[u8]) -> Option<(Ipv6Addr, Ipv6Addr)> {
        let member = |address| match address {
            IpAddr::V4(address) => self.0.get(&address).copied(),
            IpAddr::V6(address) => Some(address),
        };
        let (source, destination) = addresses(packet)?;
        Some((member(source)?, member(destination)?))
    }
}

pub(super) struct WorkerContext<C: PacketTransport> {
    pub(super) transport: Arc<C>,
    pub(super) device: DeviceFile,
    pub(super) own: Ipv6Addr,
    pub(super) ipv4: watch::Sender<Arc<Ipv4Members>>,
    pub(super) counters: Arc<Counters>,
    clock: Arc<dyn Fn() -> Moment + Send + Sync>,
    arrivals: mpsc::Sender<ControlEvent>,
    events: Arc<Notify>,
}

impl<C: PacketTransport> Clone for WorkerContext<C> {
    fn clone(&self) -> Self {
        Self {
            transport: Arc::clone(&self.transport),
            device: self.device.clone(),
            own: self.own,
            ipv4: self.ipv4.clone(),
            counters: Arc::clone(&self.counters),
            clock: Arc::clone(&self.clock),
            arrivals: self.arrivals.clone(),
            events: Arc::clone(&self.events),
        }
    }
}

impl<C: PacketTransport> WorkerContext<C> {
    pub(super) fn now(&self) -> Moment {
        (self.clock)()
    }

    /// Sends a message to the agent's loop. If the queue is full, it is dropped and counted.
    pub(super) fn send_event(&self, arrival: ControlEvent) {
        if self.arrivals.try_send(arrival).is_err() {
            self.counters.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Wakes the agent's loop if the transport has events.
    pub(super) fn wake_agent_if_needed(&self) {
        if self.transport.has_events() {
            self.events.notify_one();
        }
    }
}

/// A handle to the threads that move the TUN device's packets. Dropping it stops the threads and
/// waits for them to exit.
pub struct TunWorker {
    stop: EventFd,
    ipv4: watch::Sender<Arc<Ipv4Members>>,
    threads: Vec<JoinHandle<()>>,
    arrivals: mpsc::Receiver<ControlEvent>,
    events: Arc<Notify>,
    counters: Arc<Counters>,
}

impl TunWorker {
    /// Starts both threads. From then on only they may read from `socket`.
    ///
    /// # Errors
    ///
    /// Fails if a thread cannot be spawned, or if the operating system provides no more file
    /// descriptors.
    pub fn start<C: PacketTransport>(
        transport: Arc<C>,
        device: DeviceFile,
        socket: DataSocket,
        own: Ipv6Addr,
        clock: Arc<dyn Fn() -> Moment + Send + Sync>,
    ) -> io::Result<Self> {
        let stop = EventFd::new()?;
        let (sender, arrivals) = mpsc::channel(CONTROL_EVENTS_MAX);
        let events = Arc::<Notify>::default();
        let counters = Arc::<Counters>::default();
        let ipv4 = watch::Sender::default();
        let shared = WorkerContext {
            transport,
            device: device.clone(),
            own,
            ipv4: ipv4.clone(),
            counters: Arc::clone(&counters),
            clock,
            arrivals: sender,
            events: Arc::clone(&events),
        };

        let tx = TxPath::new(shared.clone(), socket.try_clone()?);
        let rx = RxPath::new(shared, socket.try_clone()?);
        let first = Workers::new(tx, device, stop.clone())?;
        let second = Arc::clone(&first);

        let mut worker = Self { stop, ipv4, threads: Vec::new(), arrivals, events, counters };
        worker.spawn_thread("mesh-1", move || first.run_primary(rx, &socket))?;
        worker.spawn_thread("mesh-2", move || second.run_secondary())?;
        Ok(worker)
    }

    fn spawn_thread(
        &mut self,
        name: &'static str,
        work: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let body = move || {
            if let Err(error) = work() {
                tracing::error!(%error, "thread {name} stopped");
            }
        };
        self.threads.push(thread::Builder::new().name(name.to_owned()).spawn(body)?);
        Ok(())
    }

    /// Waits for the next message from the threads. Returns `None` if the data plane has events to
    /// handle instead. This method is cancel safe.
    pub async fn next_event(&mut self) -> Option<ControlEvent> {
        tokio::select! {
            arrival = self.arrivals.recv() => match arrival {
                Some(arrival) => Some(arrival),
                // Both threads have failed and logged it, so nothing more will arrive.
                None => std::future::pending().await,
            },
            () = self.events.notified() => None,
        }
    }

    /// Returns the next message from the threads without waiting, or `None` if there is none.
    pub fn try_next_event(&mut self) -> Option<ControlEvent> {
        self.arrivals.try_recv().ok()
    }

    /// Sets the members' IPv4 addresses. IPv4 packets with any other address are dropped.
    pub fn set_ipv4_members(&self, members: Ipv4Members) {
        self.ipv4.send_replace(Arc::new(members));
    }

    /// Returns the current traffic counters.
    pub fn counts(&self) -> DeviceCounts {
        self.counters.counts()
    }
}

impl Drop for TunWorker {
    fn drop(&mut self) {
        self.stop.notify();
        for thread in self.threads.drain(..) {
            // A panic was already reported by its thread.
            let _ = thread.join();
        }
    }
}

/// The number of consecutive loop iterations with packets to send, after which the main TUN thread
/// hands sending to a second thread.
const BUSY_TURNS: u32 = 16;
/// The shortest sleep that counts as a pause in the traffic. After such a sleep a CPU has to wake
/// up, which takes longer than all other work on a packet.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// How long the second thread waits for more packets before it hands sending back to the first
/// thread.
const HAND_BACK_AFTER: Duration = Duration::from_millis(5);

/// How long the main TUN thread busy-waits for a response before it sleeps. This is longer than a
/// neighbour in the same building needs, and short enough to cost little.
const SPIN_TIME: Duration = Duration::from_micros(100);
/// The number of consecutive unsuccessful spins after which spinning becomes rare.
const MISSES_MAX: u32 = 4;
/// While spinning is rare, the thread spins at one in this many opportunities.
const SPIN_RARELY: u32 = 32;

/// The outcome of one iteration of the receive path or the send path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PollResult {
    Idle,
    /// Packets were handled, but nothing was sent to the network.
    Worked,
    Sent,
}

/// The outcome of an iteration in which neither path had anything to do.
const IDLE: [PollResult; 2] = [PollResult::Idle; 2];

/// Decides whether spinning for a response is worthwhile, based on how recent spins went.
#[derive(Debug, Default)]
struct SpinPolicy {
    misses: u32,
    skipped: u32,
}

impl SpinPolicy {
    fn should_spin(&mut self) -> bool {
        if self.misses < MISSES_MAX {
            return true;
        }

        self.skipped += 1;
        if self.skipped < SPIN_RARELY {
            return false;
        }
        self.skipped = 0;
        true
    }

    fn record_outcome(&mut self, has_response: bool) {
        self.misses = if has_response { 0 } else { self.misses.saturating_add(1) };
    }
}

pub(super) struct Workers<C: PacketTransport> {
    tx: Mutex<TxPath<C>>,
    device: DeviceFile,
    /// Whether the second thread does the sending.
    is_secondary_sending: AtomicBool,
    /// Wakes the second thread when it has to take over sending.
    wake_secondary: EventFd,
    /// Wakes the first thread when it has to send again.
    wake_primary: EventFd,
    stop: EventFd,
}

impl<C: PacketTransport> Workers<C> {
    pub(super) fn new(tx: TxPath<C>, device: DeviceFile, stop: EventFd) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            tx: Mutex::new(tx),
            device,
            is_secondary_sending: AtomicBool::new(false),
            wake_secondary: EventFd::new()?,
            wake_primary: EventFd::new()?,
            stop,
        }))
    }

    fn tx(&self) -> MutexGuard<'_, TxPath<C>> {
        self.tx.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the first thread until it is stopped.
    pub(super) fn run_primary(&self, mut rx: RxPath<C>, socket: &DataSocket) -> io::Result<()> {
        // With only one CPU, spinning would block the process that has to respond.
        let may_spin =
            thread::available_parallelism().is_ok_and(|count| count > NonZero::<usize>::MIN);
        let mut spin = SpinPolicy::default();
        // The number of iterations with packets to send since the last pause.
        let mut busy_turns = 0u32;
        let mut has_sent = false;
        // Spinning for a response is allowed once after each pause.
        let mut is_fresh = true;

        while !self.stop.is_set() {
            let is_secondary_sending = self.is_secondary_sending.load(Ordering::Acquire);
            let [received, sent] = self.poll_once(&mut rx, is_secondary_sending)?;
            if [received, sent] != IDLE {
                has_sent |= received == PollResult::Sent || sent == PollResult::Sent;
                busy_turns = busy_turns.saturating_add(u32::from(sent != PollResult::Idle));
                if busy_turns >= BUSY_TURNS && !is_secondary_sending {
                    self.is_secondary_sending.store(true, Ordering::Release);
                    self.wake_secondary.notify();
                }
                continue;
            }

            let wants_spin = may_spin && !is_secondary_sending && is_fresh && has_sent;
            has_sent = false;
            if wants_spin && spin.should_spin() {
                is_fresh = false;
                let has_response = self.spin_for_response(&mut rx)?;
                spin.record_outcome(has_response);
                if has_response {
                    continue;
                }
            }

            let slept = Instant::now();
            self.sleep(socket, is_secondary_sending)?;
            if slept.elapsed() >= PAUSE_MIN {
                busy_turns = 0;
                is_fresh = true;
            }
        }
        Ok(())
    }

    /// Waits for work or for the other thread.
    fn sleep(&self, socket: &DataSocket, is_secondary_sending: bool) -> io::Result<()> {
        let socket = socket.as_fd();
        let stop = self.stop.as_fd();
        let wake_primary = self.wake_primary.as_fd();
        let [_, _, returned, _] = if is_secondary_sending {
            wait_readable([socket, stop, wake_primary, stop], None)?
        } else {
            wait_readable([socket, stop, wake_primary, self.device.as_fd()], None)?
        };
        if returned {
            self.wake_primary.clear();
        }
        Ok(())
    }

    /// Runs the receive path once, and then the send path unless the second thread has taken it
    /// over.
    fn poll_once(
        &self,
        rx: &mut RxPath<C>,
        is_secondary_sending: bool,
    ) -> io::Result<[PollResult; 2]> {
        let received = rx.poll_once()?;
        let sent = if is_secondary_sending { PollResult::Idle } else { self.tx().poll_once()? };
        Ok([received, sent])
    }

    /// Polls for a response for a short time, yielding the CPU in between. Returns whether a packet
    /// arrived.
    fn spin_for_response(&self, rx: &mut RxPath<C>) -> io::Result<bool> {
        let end = Instant::now() + SPIN_TIME;
        while Instant::now() < end {
            if self.poll_once(rx, false)? != IDLE {
                return Ok(true);
            }
            thread::yield_now();
        }
        Ok(false)
    }

    pub(super) fn run_secondary(&self) -> io::Result<()> {
        while !self.stop.is_set() {
            let [called, _] =
                wait_readable([self.wake_secondary.as_fd(), self.stop.as_fd()], None)?;
            if !called {
                continue;
            }

            self.wake_secondary.clear();
            let mut has_packets = true;
            while has_packets && !self.stop.is_set() {
                while self.tx().poll_once()? != PollResult::Idle && !self.stop.is_set() {}
                [has_packets, _] =
                    wait_readable([self.device.as_fd(), self.stop.as_fd()], Some(HAND_BACK_AFTER))?;
            }

            self.is_secondary_sending.store(false, Ordering::Release);
            self.wake_primary.notify();
        }
        Ok(())
    }
}

/// An event that stays set until it is cleared. Several threads can wait for it.
#[derive(Debug, Clone)]
pub(super) struct EventFd(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    file: OwnedFd,
    is_set: AtomicBool,
}

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.file.as_fd()
    }
}

impl EventFd {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(Inner { file: eventfd()?, is_set: AtomicBool::new(false) })))
    }

    pub(super) fn notify(&self) {
        self.0.is_set.store(true, Ordering::Release);
        let _ = rustix::io::write(&self.0.file, &1u64.to_ne_bytes());
    }

    pub(super) fn clear(&self) {
        let _ = rustix::io::read(&self.0.file, &mut [0u8; 8]);
        self.0.is_set.store(false, Ordering::Release);
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.is_set.load(Ordering::Acquire)
    }
}

/// Waits until one of `files` is readable, or until `time` has passed. Returns which files are
/// readable.
pub(super) fn wait_readable<const N: usize>(
    files: [BorrowedFd<'_>; N],
    time: Option<Duration>,
) -> io::Result<[bool; N]> {
    let mut polled = files.map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN));
    let time = time.map(|time| Timespec {
        tv_sec: i64::try_from(time.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: time.subsec_nanos().into(),
    });

    match poll(&mut polled, time.as_ref()) {
        // After an interruption the caller checks again.
        Err(rustix::io::Errno::INTR) => return Ok([false; N]),
        outcome => outcome?,
    };

    if polled.iter().any(|file| file.revents().intersects(PollFlags::ERR | PollFlags::NVAL)) {
        return Err(ErrorKind::BrokenPipe.into());
    }
    Ok(polled.map(|file| !file.revents().is_empty()))
}

#[cfg(test)]
mod tests;
