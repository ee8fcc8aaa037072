//! A simulated network that loses and misroutes packets on request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raptor_model::{NodeId, SecretKey};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::stream::endpoint::{StreamEndpoint, StreamSettings};
use crate::stream::packet_channel::{PacketChannelDriver, packet_channel};
use crate::stream::tls::TrustPolicy;

/// When a packet arrives, its source, and its bytes.
type Delivery = (Instant, NodeId, Bytes);
type Inbox = mpsc::UnboundedSender<Delivery>;

/// The one-way delay of every packet. Without a delay, the measured round trip falls to a few
/// nanoseconds. QUIC's pacer may then wait for no time again and again, and the paused clock of a
/// test advances only when all tasks are idle.
const LATENCY: Duration = Duration::from_millis(1);

/// The capacity of a packet channel: enough for a burst, and small enough that tests fill it.
const CHANNEL_PACKETS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Members(Mutex<BTreeSet<NodeId>>);

impl Members {
    pub(super) fn of<'a>(keys: impl IntoIterator<Item = &'a SecretKey>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(keys.into_iter().map(SecretKey::node_id).collect())))
    }

    pub(super) fn remove(&self, node: NodeId) {
        self.0.lock().unwrap().remove(&node);
    }
}

impl TrustPolicy for Members {
    fn is_trusted(&self, node: NodeId) -> bool {
        self.0.lock().unwrap().contains(&node)
    }

    fn node_at(&self, address: Ipv6Addr) -> Option<NodeId> {
        self.0.lock().unwrap().iter().copied().find(|node| node.address() == address)
    }
}

#[derive(Debug, Default)]
struct Shared {
    inboxes: Mutex<BTreeMap<Ipv6Addr, Inbox>>,
    impersonations: Mutex<BTreeMap<NodeId, NodeId>>,
    loss_percent: AtomicU64,
    random: AtomicU64,
}

impl Shared {
    /// Decides whether to drop a packet. A linear congruential generator (Knuth's MMIX constants)
    /// gives the same losses on every run.
    fn is_lost(&self) -> bool {
        let next = |state: u64| {
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407)
        };
        let state = next(self.random.load(Ordering::Relaxed));
        self.random.store(state, Ordering::Relaxed);
        (state >> 33) % 100 < self.loss_percent.load(Ordering::Relaxed)
    }

    fn carry(&self, source: NodeId, destination: Ipv6Addr, packet: Bytes) {
        if self.is_lost() {
            return;
        }
        let source = self.impersonations.lock().unwrap().get(&source).copied().unwrap_or(source);
        if let Some(inbox) = self.inboxes.lock().unwrap().get(&destination) {
            let _ = inbox.send((Instant::now() + LATENCY, source, packet));
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Network(Arc<Shared>);

pub(super) struct Machine {
    pub(super) node: NodeId,
    pub(super) streams: StreamEndpoint,
    pump: JoinHandle<()>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.pump.abort();
    }
}

impl Network {
    pub(super) fn lose(&self, percent: u64) {
        self.0.loss_percent.store(percent, Ordering::Relaxed);
    }

    /// Starts a machine, which replaces any machine with the same key.
    pub(super) fn start(&self, key: &SecretKey, trust: &Arc<Members>) -> Machine {
        let node = key.node_id();
        let (channel, driver) = packet_channel(node, CHANNEL_PACKETS);
        let trust: Arc<dyn TrustPolicy> = Arc::<Members>::clone(trust);
        let streams =
            StreamEndpoint::with_settings(key, trust, channel, StreamSettings::default()).unwrap();
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.inboxes.lock().unwrap().insert(node.address(), sender);
        let pump = tokio::spawn(pump(Arc::clone(&self.0), node, driver, receiver));
        Machine { node, streams, pump }
    }

    /// Lets `impostor` receive the packets for `node` and respond with the address of `node`.
    pub(super) fn impersonate(&self, node: NodeId, impostor: NodeId) {
        let mut inboxes = self.0.inboxes.lock().unwrap();
        let inbox = inboxes[&impostor.address()].clone();
        inboxes.insert(node.address(), inbox);
        self.0.impersonations.lock().unwrap().insert(impostor, node);
    }

    pub(super) fn cut_off(&self, node: NodeId) {
        self.0.inboxes.lock().unwrap().remove(&node.address());
    }
}

async fn pump(
    shared: Arc<Shared>,
    node: NodeId,
    mut driver: PacketChannelDriver,
    mut inbox: mpsc::UnboundedReceiver<Delivery>,
) {
    loop {
        tokio::select! {
            packet = driver.next_outgoing() => {
                let Some(packet) = packet else { return };
                let mut next = Some(packet);
                while let Some((destination, packet)) = next {
                    shared.carry(node, destination, packet);
                    next = driver.try_next_outgoing();
                }
            }
            packet = inbox.recv() => match packet {
                Some((arrival, source, packet)) => {
                    sleep_until(arrival).await;
                    driver.deliver_incoming(source, packet);
                }
                // Another machine has replaced this one, so nothing arrives.
                None => std::future::pending().await,
            },
        }
    }
}
