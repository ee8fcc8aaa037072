//! The two threads between the device and the socket, and their channel to the agent's loop.
//!
//! While there is little traffic, the first thread does everything: it waits for both the device and the
//! socket, so that it can answer a packet without waking another thread, which would cost more than all other
//! work on the packet. Under load the second thread takes over sending, until there was nothing to send for a
//! while.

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

/// Most messages queued for the agent's loop. Further ones are dropped, as at a full socket.
const ARRIVALS_MAX: usize = 1_024;

#[derive(Debug, PartialEq, Eq)]
pub enum ControlEvent {
    /// A datagram for the mesh.
    Datagram {
        /// Its source, and the local address that it was sent to.
        source: Endpoint,
        datagram: Vec<u8>,
    },
    /// A payload that is not for the device.
    Payload { source: Ipv6Addr, protocol: PayloadType, payload: Vec<u8> },
    /// A packet without a session or a route.
    Unsent { destination: Ipv6Addr, protocol: PayloadType, payload: Vec<u8> },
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

/// [`Counters`] at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DeviceCounts {
    /// Packets from this machine's programs that were sent.
    pub packets_sent: u64,
    /// Their bytes. The headers of a split packet count once.
    pub bytes_sent: u64,
    /// Packets for this machine's programs.
    pub packets_received: u64,
    pub bytes_received: u64,
    /// Packets that are too long for their path, or whose sender is not allowed to send them.
    pub refused: u64,
    /// Messages dropped because the agent's loop was too slow.
    pub lost: u64,
}

impl Counters {
    pub(super) fn sent(&self, packets: usize, bytes: usize) {
        self.packets_sent.fetch_add(packets as u64, Ordering::Relaxed);
        self.bytes_sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn received(&self, bytes: usize) {
        self.packets_received.fetch_add(1, Ordering::Relaxed);
        self.bytes_received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn refused(&self) {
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

/// The member of each IPv4 address, this machine included. The mesh knows members by their IPv6 address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ipv4Members(pub BTreeMap<Ipv4Addr, Ipv6Addr>);

impl Ipv4Members {
    /// The members to which the source and the destination of a valid packet belong.
    pub(super) fn ends(&self, packet: &[u8]) -> Option<(Ipv6Addr, Ipv6Addr)> {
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
    pub(super) fn wake(&self) {
        if self.transport.has_events() {
            self.events.notify_one();
        }
    }
}

/// The running threads. Dropping this stops them and waits until they have ended.
pub struct TunWorker {
    stop: EventFd,
    ipv4: watch::Sender<Arc<Ipv4Members>>,
    threads: Vec<JoinHandle<()>>,
    arrivals: mpsc::Receiver<ControlEvent>,
    events: Arc<Notify>,
    counters: Arc<Counters>,
}

impl TunWorker {
    /// Starts both threads. From then on only they read from `socket`.
    pub fn start<C: PacketTransport>(
        transport: Arc<C>,
        device: DeviceFile,
        socket: DataSocket,
        own: Ipv6Addr,
        clock: Arc<dyn Fn() -> Moment + Send + Sync>,
    ) -> io::Result<Self> {
        let stop = EventFd::new()?;
        let (sender, arrivals) = mpsc::channel(ARRIVALS_MAX);
        let (events, counters) = (Arc::<Notify>::default(), Arc::<Counters>::default());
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
        worker.thread("mesh-1", move || first.run_primary(rx, &socket))?;
        worker.thread("mesh-2", move || second.run_secondary())?;
        Ok(worker)
    }

    fn thread(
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

    /// Waits for the next message. Returns None if there are only events of the transport. It is safe to
    /// cancel.
    pub async fn next(&mut self) -> Option<ControlEvent> {
        tokio::select! {
            arrival = self.arrivals.recv() => match arrival {
                Some(arrival) => Some(arrival),
                // Both threads have failed and logged it, so nothing more will arrive.
                None => std::future::pending().await,
            },
            () = self.events.notified() => None,
        }
    }

    pub fn try_next(&mut self) -> Option<ControlEvent> {
        self.arrivals.try_recv().ok()
    }

    /// From now on only IPv4 packets with these addresses pass.
    pub fn set_ipv4(&self, members: Ipv4Members) {
        self.ipv4.send_replace(Arc::new(members));
    }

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

/// After this many turns with sent packets and no pause, there is enough work for two threads.
const BUSY_TURNS: u32 = 16;
/// A sleep of this length counts as a pause. The thread's processor has slept too, and perhaps another one.
/// Waking it takes longer than all other work on a packet.
const SPARSE: Duration = Duration::from_millis(1);
/// If nothing was sent for this long, the second thread returns sending to the first.
const QUIET: Duration = Duration::from_millis(5);

/// How long the thread polls for an answer before it sleeps: longer than a neighbour in the same building
/// needs, and short enough to cost little.
const SPIN_TIME: Duration = Duration::from_micros(100);
/// After this many useless polls, only one in [`SPIN_RARELY`] is made.
const MISSES_MAX: u32 = 4;
/// See [`MISSES_MAX`].
const SPIN_RARELY: u32 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PollResult {
    Idle,
    /// Something was done, but nothing was sent.
    Worked,
    Sent,
}

/// There was nothing to do in either direction.
const IDLE: [PollResult; 2] = [PollResult::Idle; 2];

#[derive(Debug, Default)]
struct SpinPolicy {
    misses: u32,
    skipped: u32,
}

impl SpinPolicy {
    fn watches(&mut self) -> bool {
        if self.misses < MISSES_MAX {
            return true;
        }
        self.skipped += 1;
        let is_turn = self.skipped >= SPIN_RARELY;
        self.skipped = if is_turn { 0 } else { self.skipped };
        is_turn
    }

    fn ended(&mut self, came: bool) {
        self.misses = if came { 0 } else { self.misses.saturating_add(1) };
    }
}

pub(super) struct Workers<C: PacketTransport> {
    tx: Mutex<TxPath<C>>,
    device: DeviceFile,
    /// Whether the second thread does the sending.
    is_shared: AtomicBool,
    call: EventFd,
    /// Wakes the first thread when it has to send again.
    back: EventFd,
    stop: EventFd,
}

impl<C: PacketTransport> Workers<C> {
    pub(super) fn new(tx: TxPath<C>, device: DeviceFile, stop: EventFd) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            tx: Mutex::new(tx),
            device,
            is_shared: AtomicBool::new(false),
            call: EventFd::new()?,
            back: EventFd::new()?,
            stop,
        }))
    }

    fn tx(&self) -> MutexGuard<'_, TxPath<C>> {
        self.tx.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the first thread until it is stopped.
    pub(super) fn run_primary(&self, mut rx: RxPath<C>, socket: &DataSocket) -> io::Result<()> {
        // With only one processor, polling would block the program that has to answer.
        let may_spin =
            thread::available_parallelism().is_ok_and(|count| count > NonZero::<usize>::MIN);
        let mut spin = SpinPolicy::default();
        // The turns with sent packets since the last pause, and whether polling for an answer is allowed:
        // once after each pause.
        let (mut busy_turns, mut has_sent, mut is_fresh) = (0u32, false, true);
        while !self.stop.is_set() {
            let is_shared = self.is_shared.load(Ordering::Acquire);
            let [came, went] = self.turn(&mut rx, is_shared)?;
            if [came, went] != IDLE {
                has_sent |= came == PollResult::Sent || went == PollResult::Sent;
                busy_turns = busy_turns.saturating_add(u32::from(went != PollResult::Idle));
                if busy_turns >= BUSY_TURNS && !is_shared {
                    self.is_shared.store(true, Ordering::Release);
                    self.call.notify();
                }
                continue;
            }
            let watches = may_spin && !is_shared && is_fresh && has_sent;
            has_sent = false;
            if watches && spin.watches() {
                is_fresh = false;
                let came = self.spin_for_answer(&mut rx)?;
                spin.ended(came);
                if came {
                    continue;
                }
            }
            let slept = Instant::now();
            self.sleep(socket, is_shared)?;
            if slept.elapsed() >= SPARSE {
                (busy_turns, is_fresh) = (0, true);
            }
        }
        Ok(())
    }

    /// Waits for work or for the other thread.
    fn sleep(&self, socket: &DataSocket, is_shared: bool) -> io::Result<()> {
        let (socket, stop, back) = (socket.as_fd(), self.stop.as_fd(), self.back.as_fd());
        let [_, _, returned, _] = if is_shared {
            wait([socket, stop, back, stop], None)?
        } else {
            wait([socket, stop, back, self.device.as_fd()], None)?
        };
        if returned {
            self.back.clear();
        }
        Ok(())
    }

    /// Receives once and then sends once.
    fn turn(&self, rx: &mut RxPath<C>, is_shared: bool) -> io::Result<[PollResult; 2]> {
        let came = rx.turn()?;
        let went = if is_shared { PollResult::Idle } else { self.tx().turn()? };
        Ok([came, went])
    }

    /// Polls for an answer for a short time and yields the processor to others. Returns whether one came.
    fn spin_for_answer(&self, rx: &mut RxPath<C>) -> io::Result<bool> {
        let end = Instant::now() + SPIN_TIME;
        while Instant::now() < end {
            if self.turn(rx, false)? != IDLE {
                return Ok(true);
            }
            thread::yield_now();
        }
        Ok(false)
    }

    pub(super) fn run_secondary(&self) -> io::Result<()> {
        while !self.stop.is_set() {
            let [called, _] = wait([self.call.as_fd(), self.stop.as_fd()], None)?;
            if !called {
                continue;
            }
            self.call.clear();
            let mut goes = true;
            while goes && !self.stop.is_set() {
                while self.tx().turn()? != PollResult::Idle && !self.stop.is_set() {}
                [goes, _] = wait([self.device.as_fd(), self.stop.as_fd()], Some(QUIET))?;
            }
            self.is_shared.store(false, Ordering::Release);
            self.back.notify();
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

/// Waits until one of `files` is readable, for at most `time`. Returns which of them are.
pub(super) fn wait<const N: usize>(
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
    if polled.iter().any(|one| one.revents().intersects(PollFlags::ERR | PollFlags::NVAL)) {
        return Err(ErrorKind::BrokenPipe.into());
    }
    Ok(polled.map(|one| !one.revents().is_empty()))
}

#[cfg(test)]
mod tests;
