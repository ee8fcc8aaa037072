//! The two bounded packet queues between a machine's QUIC endpoint and its mesh task.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::Ipv6Addr;
use std::sync::Arc;

use bytes::Bytes;
use raptor_model::NodeId;

use crate::stream::queue::Queue;

/// Most cached addresses. The cache avoids hashing a key for each packet.
const ADDRESSES_MAX: usize = 4_096;

/// A packet and the mesh address of the other machine.
pub(super) type Packet = (Ipv6Addr, Bytes);

/// Creates the queues between the QUIC endpoint of the machine `local` and its mesh task. Each direction
/// holds at most `capacity` packets.
pub fn packet_channel(local: NodeId, capacity: usize) -> (PacketChannel, PacketChannelDriver) {
    let outgoing = Arc::new(Queue::new(capacity));
    let incoming = Arc::new(Queue::new(capacity));
    let channel =
        PacketChannel { local, outgoing: Arc::clone(&outgoing), incoming: Arc::clone(&incoming) };
    (channel, PacketChannelDriver { outgoing, incoming, addresses: BTreeMap::new(), dropped: 0 })
}

/// The QUIC side. Pass it to [`StreamEndpoint`](crate::stream::endpoint::StreamEndpoint).
#[derive(Debug)]
pub struct PacketChannel {
    pub(super) local: NodeId,
    pub(super) outgoing: Arc<Queue<Packet>>,
    pub(super) incoming: Arc<Queue<Packet>>,
}

impl Drop for PacketChannel {
    fn drop(&mut self) {
        self.outgoing.close();
        self.incoming.close();
    }
}

/// The mesh task's side. Dropping it closes the endpoint and all connections.
#[derive(Debug)]
pub struct PacketChannelDriver {
    outgoing: Arc<Queue<Packet>>,
    incoming: Arc<Queue<Packet>>,
    addresses: BTreeMap<NodeId, Ipv6Addr>,
    dropped: u64,
}

impl PacketChannelDriver {
    /// The next packet to send, with its destination; None when the endpoint is closed. It is safe to cancel.
    pub async fn outgoing(&mut self) -> Option<(Ipv6Addr, Bytes)> {
        poll_fn(|context| self.outgoing.poll_pop(context)).await
    }

    /// The next packet to send, if there is one. After [`outgoing`](Self::outgoing) this returns the rest of
    /// a burst.
    pub fn try_outgoing(&mut self) -> Option<(Ipv6Addr, Bytes)> {
        self.outgoing.try_pop()
    }

    /// Delivers a packet from `source`. It is dropped if the queue is full, as in a network.
    pub fn incoming(&mut self, source: NodeId, payload: Bytes) {
        if self.addresses.len() >= ADDRESSES_MAX {
            self.addresses.clear();
        }
        let address = *self.addresses.entry(source).or_insert_with(|| source.address());
        if self.incoming.push((address, payload)).is_err() {
            self.dropped += 1;
        }
    }

    /// Number of dropped incoming packets.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }
}

impl Drop for PacketChannelDriver {
    fn drop(&mut self) {
        self.outgoing.close();
        self.incoming.close();
    }
}
