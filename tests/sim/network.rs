//! Carries datagrams between machines. A datagram arrives in the next round, unless a fault
//! interferes. In a fast network, each link has a latency below a millisecond, and a round ends
//! early when a datagram arrives.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::history::Fault;
use crate::machine::Machine;
use crate::machine::socket::Datagram;

/// The largest UDP payload that fits into an Ethernet frame.
const DATAGRAM_BYTES_MAX: usize = 1472;
/// Probes and pings are shorter than this, and most requests are longer.
const SMALL_DATAGRAM_BYTES: usize = 400;
/// The one-way latencies that a link of a fast network can have, in microseconds. Each distinct time
/// of arrival needs a round, so there are only a few values.
const FAST_LATENCIES_US: [u64; 5] = [50, 75, 100, 125, 150];

pub struct Network {
    rng: Xoshiro256PlusPlus,
    /// The datagrams in transit, by their time of arrival.
    in_flight: BTreeMap<Duration, Vec<Datagram>>,
    pub is_fast: bool,
    /// The latency of each link of a fast network, by its two ends in ascending order.
    latencies: BTreeMap<[SocketAddr; 2], Duration>,
    pub sent: u64,
    pub sent_bytes: usize,
    /// A hash of the time, destination and length of every datagram. It leaves out the content,
    /// which depends on the random keys of TLS.
    checksum: DefaultHasher,
}

impl Network {
    pub fn new(seed: u64) -> Self {
        Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            in_flight: BTreeMap::new(),
            is_fast: false,
            latencies: BTreeMap::new(),
            sent: 0,
            sent_bytes: 0,
            checksum: DefaultHasher::new(),
        }
    }

    /// Describes all traffic so far. Two runs that diverge differ in this text, even if their
    /// events are the same.
    pub fn summary(&self) -> String {
        format!("{} datagrams with the checksum {:016x}", self.sent, self.checksum.finish())
    }

    /// Returns when the next datagram arrives, or `None` if no datagram is in transit.
    pub fn next_arrival(&self) -> Option<Duration> {
        self.in_flight.keys().next().copied()
    }

    /// Sends the datagrams of all outboxes, and delivers the datagrams that are due.
    pub fn transfer(&mut self, now: Duration, machines: &[Arc<Machine>]) {
        for sender in machines {
            let outbox = std::mem::take(&mut sender.state().outbox);
            for datagram in outbox {
                self.sent += 1;
                self.sent_bytes += datagram.bytes.len();
                (now, datagram.destination, datagram.bytes.len()).hash(&mut self.checksum);
                if let Some(receiver) = receiver_of(&datagram, machines)
                    && !sender.has(Fault::CutLinkTo(receiver))
                {
                    self.send(now, sender, &machines[receiver], datagram);
                }
            }
        }

        while let Some(due) = self.in_flight.first_entry().filter(|due| *due.key() <= now) {
            for datagram in due.remove() {
                machines[receiver_of(&datagram, machines).unwrap()].deliver(datagram);
            }
        }
    }

    fn send(&mut self, now: Duration, sender: &Machine, receiver: &Machine, datagram: Datagram) {
        let applies = |fault| sender.has(fault) || receiver.has(fault);
        let is_separated = sender.has(Fault::Partition) != receiver.has(Fault::Partition);
        if is_separated || datagram.bytes.len() > DATAGRAM_BYTES_MAX {
            return;
        }

        let mut delay_ms = 0;
        if applies(Fault::SlowStreams) && datagram.bytes.len() > SMALL_DATAGRAM_BYTES {
            delay_ms += 2000;
        }
        if applies(Fault::SlowNetwork) {
            delay_ms += 1800;
        }

        let mut copies = 1;
        let mut jitter_ms = 0;
        if applies(Fault::FlakyNetwork) {
            copies = [0, 1, 1, 1, 1, 2][self.rng.random_range(0..6)];
            jitter_ms = 200;
        }

        let arrival = now + self.latency(sender, receiver);
        for copy in std::iter::repeat_n(datagram, copies) {
            let delay = Duration::from_millis(delay_ms + self.rng.random_range(0..=jitter_ms));
            self.in_flight.entry(arrival + delay).or_default().push(copy);
        }
    }

    /// Returns the latency of a link in a fast network. In any other network, the wait for the next
    /// round is the whole latency.
    fn latency(&mut self, sender: &Machine, receiver: &Machine) -> Duration {
        if !self.is_fast {
            return Duration::ZERO;
        }

        let mut ends = [sender.address, receiver.address];
        ends.sort_unstable();
        let choose = || Duration::from_micros(*FAST_LATENCIES_US.choose(&mut self.rng).unwrap());
        *self.latencies.entry(ends).or_insert_with(choose)
    }
}

fn receiver_of(datagram: &Datagram, machines: &[Arc<Machine>]) -> Option<usize> {
    // Addresses are given out in ascending order.
    machines.binary_search_by_key(&datagram.destination, |machine| machine.address).ok()
}
