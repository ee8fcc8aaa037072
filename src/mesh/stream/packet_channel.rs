//! The mesh as a UDP socket for QUIC: two bounded packet queues between a machine's QUIC endpoint
//! and its mesh task.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use raptor_model::NodeId;

/// The maximum number of cached mesh addresses. The cache avoids hashing a key for each packet.
const ADDRESSES_MAX: usize = 4_096;

/// A packet and the mesh address of the other machine.
pub(super) type Packet = (Ipv6Addr, Bytes);

/// Creates the queues between the QUIC endpoint of the machine `local` and its mesh task. Each
/// direction holds at most `capacity` packets.
pub fn packet_channel(local: NodeId, capacity: usize) -> (PacketChannel, PacketChannelDriver) {
    let outgoing = Arc::new(Queue::new(capacity));
    let incoming = Arc::new(Queue::new(capacity));
    let channel =
        PacketChannel { local, outgoing: Arc::clone(&outgoing), incoming: Arc::clone(&incoming) };
    (channel, PacketChannelDriver { outgoing, incoming, addresses: BTreeMap::new(), dropped: 0 })
}

/// The QUIC side of a packet channel. Pass it to
/// [`StreamEndpoint::new`](crate::StreamEndpoint::new).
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

/// The mesh task's side of a packet channel. Dropping it closes the QUIC endpoint and all its
/// connections.
#[derive(Debug)]
pub struct PacketChannelDriver {
    outgoing: Arc<Queue<Packet>>,
    incoming: Arc<Queue<Packet>>,
    addresses: BTreeMap<NodeId, Ipv6Addr>,
    dropped: u64,
}

impl PacketChannelDriver {
    /// Waits for the next QUIC packet to send, and returns it with its destination. Returns `None`
    /// once the endpoint is closed. This method is cancel safe.
    pub async fn next_outgoing(&mut self) -> Option<(Ipv6Addr, Bytes)> {
        poll_fn(|context| self.outgoing.poll_pop(context)).await
    }

    /// Returns the next QUIC packet to send without waiting. Use this after [`Self::next_outgoing`]
    /// to get the rest of a burst.
    pub fn try_next_outgoing(&mut self) -> Option<(Ipv6Addr, Bytes)> {
        self.outgoing.try_pop()
    }

    /// Delivers a packet from `source`. It is dropped if the queue is full, as in a network.
    pub fn deliver_incoming(&mut self, source: NodeId, payload: Bytes) {
        if self.addresses.len() >= ADDRESSES_MAX {
            self.addresses.clear();
        }
        let address = *self.addresses.entry(source).or_insert_with(|| source.address());
        if self.incoming.push((address, payload)).is_err() {
            self.dropped += 1;
        }
    }

    /// Returns the number of incoming packets that were dropped because the queue was full or
    /// closed.
    pub fn dropped_count(&self) -> u64 {
        self.dropped
    }
}

impl Drop for PacketChannelDriver {
    fn drop(&mut self) {
        self.outgoing.close();
        self.incoming.close();
    }
}

/// The port in every QUIC socket address. QUIC needs a port, but each machine has only one
/// endpoint.
const OVERLAY_PORT: u16 = 1;

/// Returns the socket address that QUIC uses for the machine at a mesh address.
pub(super) fn overlay_address(address: Ipv6Addr) -> SocketAddr {
    SocketAddr::V6(SocketAddrV6::new(address, OVERLAY_PORT, 0, 0))
}

#[derive(Debug)]
pub(super) struct OverlaySocket {
    channel: PacketChannel,
}

impl OverlaySocket {
    pub(super) fn new(channel: PacketChannel) -> Self {
        Self { channel }
    }
}

impl AsyncUdpSocket for OverlaySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { outgoing: Arc::clone(&self.channel.outgoing) })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let SocketAddr::V6(destination) = transmit.destination else {
            return Err(ErrorKind::Unsupported.into());
        };
        // There is only one segment, unless `max_transmit_segments` is raised.
        let segment_bytes = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for (index, segment) in transmit.contents.chunks(segment_bytes).enumerate() {
            let packet = (*destination.ip(), Bytes::copy_from_slice(segment));
            match self.channel.outgoing.push(packet) {
                Ok(()) => {}
                Err(PushError::Closed) => return Err(ErrorKind::BrokenPipe.into()),
                Err(PushError::Full) if index == 0 => return Err(ErrorKind::WouldBlock.into()),
                // Part of the batch was sent. The rest is lost, as in a network.
                Err(PushError::Full) => break,
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut filled = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas.iter_mut()) {
            let packet = if filled == 0 {
                match ready!(poll_fitting(&self.channel.incoming, context, buffer.len())) {
                    Some(packet) => packet,
                    None => return Poll::Ready(Err(ErrorKind::BrokenPipe.into())),
                }
            } else {
                match self.channel.incoming.try_pop() {
                    Some(packet) => packet,
                    None => break,
                }
            };
            if fill(&packet, buffer, meta) {
                filled += 1;
            } else {
                break;
            }
        }
        Poll::Ready(Ok(filled))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(overlay_address(self.channel.local.address()))
    }

    /// Returns `true`, which disables QUIC's MTU discovery. The mesh delivers packets of a fixed
    /// size.
    fn may_fragment(&self) -> bool {
        true
    }
}

/// Polls for the next packet of at most `bytes_max` bytes. Longer packets cannot come from QUIC,
/// and are dropped.
fn poll_fitting(
    queue: &Queue<Packet>,
    context: &mut Context<'_>,
    bytes_max: usize,
) -> Poll<Option<Packet>> {
    loop {
        match ready!(queue.poll_pop(context)) {
            Some((_, payload)) if payload.len() > bytes_max => {}
            packet => return Poll::Ready(packet),
        }
    }
}

/// Copies `packet` into `buffer`. Returns `false` if it does not fit.
fn fill((source, payload): &Packet, buffer: &mut IoSliceMut<'_>, meta: &mut RecvMeta) -> bool {
    let Some(target) = buffer.get_mut(..payload.len()) else {
        return false;
    };
    target.copy_from_slice(payload);
    *meta = RecvMeta {
        addr: overlay_address(*source),
        len: payload.len(),
        stride: payload.len(),
        ecn: None,
        dst_ip: None,
    };
    true
}

/// Waits for free space in the outgoing queue.
#[derive(Debug)]
struct WritablePoller {
    outgoing: Arc<Queue<Packet>>,
}

impl UdpPoller for WritablePoller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.poll_writable(context).map(Ok)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PushError {
    Full,
    Closed,
}

/// A bounded queue with many producers and one consumer.
#[derive(Debug)]
pub(super) struct Queue<T> {
    state: Mutex<State<T>>,
    capacity: usize,
}

#[derive(Debug)]
struct State<T> {
    items: VecDeque<T>,
    consumer: Option<Waker>,
    producers: Vec<Waker>,
    is_closed: bool,
}

impl<T> Queue<T> {
    pub(super) fn new(capacity: usize) -> Self {
        let state = State {
            items: VecDeque::new(),
            consumer: None,
            producers: Vec::new(),
            is_closed: false,
        };
        Self { state: Mutex::new(state), capacity: capacity.max(1) }
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        // A poisoned lock is safe to use: no code under it can panic, and the state is valid after
        // each step.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an item without blocking.
    pub(super) fn push(&self, item: T) -> Result<(), PushError> {
        let consumer = {
            let mut state = self.lock();
            if state.is_closed {
                return Err(PushError::Closed);
            }
            if state.items.len() >= self.capacity {
                return Err(PushError::Full);
            }
            state.items.push_back(item);
            state.consumer.take()
        };
        if let Some(waker) = consumer {
            waker.wake();
        }
        Ok(())
    }

    /// Returns `Ready` when the queue has free space or is closed.
    pub(super) fn poll_writable(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if state.is_closed || state.items.len() < self.capacity {
            return Poll::Ready(());
        }
        if !state.producers.iter().any(|waker| waker.will_wake(context.waker())) {
            state.producers.push(context.waker().clone());
        }
        Poll::Pending
    }

    /// Polls for the next item. Returns `None` when the queue is empty and closed.
    pub(super) fn poll_pop(&self, context: &mut Context<'_>) -> Poll<Option<T>> {
        let mut state = self.lock();
        match state.items.pop_front() {
            Some(item) => {
                self.wake_producers(state);
                Poll::Ready(Some(item))
            }
            None if state.is_closed => Poll::Ready(None),
            None => {
                state.consumer = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(super) fn try_pop(&self) -> Option<T> {
        let mut state = self.lock();
        let item = state.items.pop_front();
        self.wake_producers(state);
        item
    }

    /// Wakes waiting producers once half the queue is free, so that each can add many items before
    /// it waits again.
    fn wake_producers(&self, mut state: MutexGuard<'_, State<T>>) {
        if state.items.len() > self.capacity / 2 || state.producers.is_empty() {
            return;
        }
        let producers = std::mem::take(&mut state.producers);
        drop(state);
        producers.into_iter().for_each(Waker::wake);
    }

    /// Closes the queue: it accepts no more items, and all waiting tasks wake up.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        let mut wakers = std::mem::take(&mut state.producers);
        if let Some(consumer) = state.consumer.take() {
            wakers.push(consumer);
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn queue_rejects_items_beyond_its_capacity() {
        let queue = Queue::new(2);
        assert_eq!(queue.push(1), Ok(()));
        assert_eq!(queue.push(2), Ok(()));
        assert_eq!(queue.push(3), Err(PushError::Full));
        assert_eq!(queue.try_pop(), Some(1));
        assert_eq!(queue.push(3), Ok(()));
        assert_eq!((queue.try_pop(), queue.try_pop(), queue.try_pop()), (Some(2), Some(3), None));
    }

    #[tokio::test]
    async fn waiting_producers_are_woken_when_the_queue_has_capacity() {
        let queue = Arc::new(Queue::new(4));
        let producers: Vec<_> = (0..8u32)
            .map(|producer| {
                let queue = Arc::clone(&queue);
                tokio::spawn(async move {
                    for item in 0..100 {
                        while queue.push((producer, item)) == Err(PushError::Full) {
                            poll_fn(|context| queue.poll_writable(context)).await;
                        }
                    }
                })
            })
            .collect();
        let mut next = [0; 8];
        for _ in 0..800 {
            let (producer, item) = poll_fn(|context| queue.poll_pop(context)).await.unwrap();
            assert_eq!(item, next[producer as usize], "items of one producer keep their order");
            next[producer as usize] += 1;
        }
        for producer in producers {
            producer.await.unwrap();
        }
        assert!(poll_fn(|context| queue.poll_pop(context)).now_or_never().is_none());
    }

    #[tokio::test]
    async fn closing_the_queue_wakes_producers_and_ends_the_consumer() {
        let queue = Arc::new(Queue::new(1));
        queue.push(1).unwrap();
        let waiting = tokio::spawn({
            let queue = Arc::clone(&queue);
            async move { poll_fn(|context| queue.poll_writable(context)).await }
        });
        tokio::task::yield_now().await;
        queue.close();
        waiting.await.unwrap();
        assert_eq!(queue.push(2), Err(PushError::Closed));
        assert_eq!(poll_fn(|context| queue.poll_pop(context)).await, Some(1));
        assert_eq!(poll_fn(|context| queue.poll_pop(context)).await, None);
    }
}
