//! The two threads between the device and the socket, and their channel to the agent's loop.

use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use raptor_model::Moment;
use tokio::sync::{Notify, mpsc};

use crate::data_plane::PayloadType;
use crate::endpoint::Endpoint;
use crate::socket::data_socket::DataSocket;
use crate::tun::device::DeviceFile;
use crate::tun::event_fd::EventFd;
use crate::tun::packet_transport::PacketTransport;
use crate::tun::rx::RxPath;
use crate::tun::tx::TxPath;
use crate::tun::workers::Workers;

/// Most messages queued for the agent's loop. Further ones are dropped, as at a full socket.
const ARRIVALS_MAX: usize = 1_024;

/// A message from the threads to the agent's loop.
#[derive(Debug, PartialEq, Eq)]
pub enum ControlEvent {
    /// A datagram for the mesh.
    Datagram {
        /// Its source, and the local address that it was sent to.
        source: Endpoint,
        /// The datagram.
        datagram: Vec<u8>,
    },
    /// A payload that is not for the device.
    Payload {
        /// The member that sent it.
        source: Ipv6Addr,
        /// Its type.
        protocol: PayloadType,
        /// The payload.
        payload: Vec<u8>,
    },
    /// A packet without a session or a route.
    Unsent {
        /// Its destination.
        destination: Ipv6Addr,
        /// Its type.
        protocol: PayloadType,
        /// The packet.
        payload: Vec<u8>,
    },
}

/// Counts of the packets through the device.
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
    /// Their bytes.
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

/// The state shared by both threads.
pub(super) struct WorkerContext<C: PacketTransport> {
    pub(super) transport: Arc<C>,
    pub(super) device: DeviceFile,
    pub(super) own: Ipv6Addr,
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
    threads: Vec<JoinHandle<()>>,
    arrivals: mpsc::Receiver<ControlEvent>,
    events: Arc<Notify>,
    counters: Arc<Counters>,
}

impl TunWorker {
    /// Starts both threads. From then on only they read from `socket`.
    ///
    /// # Errors
    /// If the operating system refuses a thread or a descriptor.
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
        let shared = WorkerContext {
            transport,
            device: device.clone(),
            own,
            counters: Arc::clone(&counters),
            clock,
            arrivals: sender,
            events: Arc::clone(&events),
        };
        let tx = TxPath::new(shared.clone(), socket.try_clone()?);
        let rx = RxPath::new(shared, socket.try_clone()?);
        let first = Workers::new(tx, device, stop.clone())?;
        let second = Arc::clone(&first);
        let mut worker = Self { stop, threads: Vec::new(), arrivals, events, counters };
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

    /// The next message, if there is one.
    pub fn try_next(&mut self) -> Option<ControlEvent> {
        self.arrivals.try_recv().ok()
    }

    /// The current counts.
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

#[cfg(test)]
mod tests;
