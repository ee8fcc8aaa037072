//! A deterministic simulation of a network of many meshes, in one thread and without real time. It
//! models loss, delay, broken connections, NAT routers (which can be chained), and machines that
//! move, stop and return.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use raptor_model::{LinkMode, Moment, NodeId, Timestamp};

use crate::core::Mesh;
use crate::fixture::{cluster, key};
use crate::output::{MeshOutput, Peer};
use crate::settings::MeshSettings;

#[derive(Debug, Clone)]
pub struct SentDatagram {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub datagram: Vec<u8>,
}

pub struct SimulatedMachine {
    pub mesh: Option<Mesh>,
    pub endpoint: SocketAddr,
    pub id: NodeId,
    pub link_mode: LinkMode,
    /// The parent of a leaf machine.
    pub parent: Option<usize>,
    /// The outputs of the mesh, without datagrams.
    pub outputs: Vec<MeshOutput>,
}

pub struct NetworkSimulation {
    pub now: Moment,
    pub machines: Vec<SimulatedMachine>,
    pub loss_percent: u32,
    pub delay: Duration,
    /// Longest random addition to the delay. Above zero, datagrams can overtake each other.
    pub noise: Duration,
    /// The length of the longest datagram for each pair of sender and receiver. Longer datagrams
    /// are dropped without an error.
    pub path_mtus: BTreeMap<(usize, usize), usize>,
    /// The additional delay that a queue causes, for each pair of sender and receiver.
    pub queues: BTreeMap<(usize, usize), Duration>,
    /// The length of each data packet that was lost.
    pub lost_data_packets: Vec<usize>,
    /// Whether all machines are in one network, where all of them receive announcements.
    pub is_one_network: bool,
    /// All datagrams sent since recording began. Set this to `Some` to start recording.
    pub capture: Option<Vec<SentDatagram>>,
    pub sent_count: u64,
    pub routers: NatRouters,
    pub settings: MeshSettings,
    /// The pairs of sender and receiver between which all datagrams are dropped.
    cut: BTreeSet<(usize, usize)>,
    /// When to call each machine's mesh next, indexed by machine.
    timers: Vec<Option<Moment>>,
    /// The same timers as in `timers`, ordered by time.
    order: BTreeSet<(Moment, usize)>,
    /// The index of the machine that initially had each endpoint, for faster lookups.
    initial_endpoints: BTreeMap<SocketAddr, usize>,
    /// The datagrams in transit, keyed by arrival time and a sequence number.
    in_transit: BTreeMap<(Moment, u64), SentDatagram>,
    transit_count: u64,
    random: StdRng,
    starts: u16,
}

pub fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

impl NetworkSimulation {
    /// Creates `count` stopped machines.
    pub fn new(count: usize, seed: u8) -> Self {
        let machines: Vec<SimulatedMachine> = (0..count)
            .map(|index| SimulatedMachine {
                mesh: None,
                endpoint: format!("10.0.{}.{}:4863", index / 200, index % 200 + 1).parse().unwrap(),
                id: key(index).node_id(),
                link_mode: LinkMode::Full,
                parent: None,
                outputs: Vec::new(),
            })
            .collect();
        Self {
            now: Moment::START,
            timers: vec![None; count],
            order: BTreeSet::new(),
            initial_endpoints: machines.iter().map(|machine| machine.endpoint).zip(0..).collect(),
            machines,
            loss_percent: 0,
            delay: Duration::from_millis(1),
            noise: Duration::ZERO,
            path_mtus: BTreeMap::new(),
            queues: BTreeMap::new(),
            lost_data_packets: Vec::new(),
            is_one_network: false,
            capture: None,
            sent_count: 0,
            routers: NatRouters::default(),
            settings: MeshSettings::default(),
            cut: BTreeSet::new(),
            in_transit: BTreeMap::new(),
            transit_count: 0,
            random: StdRng::from_seed([seed; 32]),
            starts: 0,
        }
    }

    pub fn running(count: usize, seed: u8) -> Self {
        let mut sim = Self::new(count, seed);
        for index in 0..count {
            sim.start(index);
        }
        sim
    }

    /// Starts or restarts a machine whose wall clock is correct.
    pub fn start(&mut self, index: usize) {
        let wall = Timestamp::from_millis(1_000_000).after(self.now.elapsed());
        self.start_at(index, wall);
    }

    pub fn start_at(&mut self, index: usize, wall: Timestamp) {
        self.start_unacquainted(index, wall);
        let peers = self.peers(|_| true);
        self.set_peers(index, peers);
    }

    /// Starts a machine that knows no other.
    pub fn start_alone(&mut self, index: usize) {
        self.start_unacquainted(index, Timestamp::from_millis(1_000_000));
    }

    fn start_unacquainted(&mut self, index: usize, wall: Timestamp) {
        self.starts += 1;
        let [high, low] = self.starts.to_be_bytes();
        let mut seed = [low; 32];
        seed[0] ^= high;
        let settings =
            MeshSettings { link_mode: self.machines[index].link_mode, ..self.settings.clone() };
        let mesh = Mesh::new(key(index), cluster(0), settings, seed, self.now, wall);
        self.machines[index].mesh = Some(mesh);

        let now = self.now;
        let endpoint = self.machines[index].endpoint;
        let parent = self.machines[index].parent.map(|parent| self.machines[parent].id);
        self.with_mesh(index, |mesh| {
            mesh.set_local_endpoints(now, vec![endpoint]);
            mesh.set_parent(now, parent);
        });
    }

    /// Returns all machines as peers. `alive` decides the status of each.
    pub fn peers(&self, alive: impl Fn(usize) -> bool) -> Vec<Peer> {
        let peer = |(index, machine): (usize, &SimulatedMachine)| Peer {
            id: machine.id,
            endpoints: vec![machine.endpoint],
            alive: alive(index),
            link_mode: machine.link_mode,
        };
        self.machines.iter().enumerate().map(peer).collect()
    }

    pub fn set_peers(&mut self, index: usize, peers: Vec<Peer>) {
        let now = self.now;
        self.with_mesh(index, |mesh| mesh.set_peers(now, peers));
    }

    /// Calls a function on a machine's mesh and processes the outputs.
    pub fn with_mesh<T>(&mut self, index: usize, call: impl FnOnce(&mut Mesh) -> T) -> T {
        let mesh = self.machines[index].mesh.as_mut().unwrap();
        let result = call(mesh);

        let mut transmitted = Vec::new();
        let mut announced = Vec::new();
        let mut others = Vec::new();
        while let Some(output) = mesh.poll_output() {
            match output {
                MeshOutput::Transmit { destination, datagram } => {
                    assert!(datagram.len() <= crate::path_mtu::DATAGRAM_MAX);
                    transmitted.push((destination.remote, datagram));
                }
                MeshOutput::Announce { datagram, .. } => announced.push(datagram),
                other => others.push(other),
            }
        }

        let timer = mesh.poll_timeout();
        self.set_timer(index, timer);
        self.machines[index].outputs.extend(others);

        let source = self.machines[index].endpoint;
        for (destination, datagram) in transmitted {
            self.post(SentDatagram { source, destination, datagram });
        }
        if self.is_one_network {
            let everybody: Vec<_> = self.machines.iter().map(|machine| machine.endpoint).collect();
            for datagram in &announced {
                for &destination in &everybody {
                    self.post(SentDatagram { source, destination, datagram: datagram.clone() });
                }
            }
        }
        result
    }

    fn set_timer(&mut self, index: usize, timer: Option<Moment>) {
        if let Some(before) = std::mem::replace(&mut self.timers[index], timer) {
            self.order.remove(&(before, index));
        }
        if let Some(timer) = timer {
            self.order.insert((timer, index));
        }
    }

    pub fn post(&mut self, sent: SentDatagram) {
        self.sent_count += 1;
        if let Some(capture) = &mut self.capture {
            capture.push(sent.clone());
        }

        if self.random.next_u32() % 100 < self.loss_percent {
            if sent.datagram[1] == crate::data_plane::KIND_DATA {
                self.lost_data_packets.push(sent.datagram.len());
            }
            return;
        }

        let Some(sent) = self.routers.translate(sent) else { return };
        if self
            .value_for_pair(&self.path_mtus, &sent)
            .is_some_and(|limit| sent.datagram.len() > limit)
        {
            return;
        }

        let share = f64::from(self.random.next_u32() % 100);
        let jitter = self.delay.mul_f64(share / 1_000.0) + self.noise.mul_f64(share / 100.0);
        let queue = self.value_for_pair(&self.queues, &sent).unwrap_or_default();
        self.transit_count += 1;
        self.in_transit.insert((self.now + self.delay + jitter + queue, self.transit_count), sent);
    }

    pub fn cut(&mut self, first: usize, second: usize) {
        self.cut_one_way(first, second);
        self.cut_one_way(second, first);
    }

    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        self.cut.insert((from, to));
    }

    pub fn mend(&mut self, first: usize, second: usize) {
        self.cut.remove(&(first, second));
        self.cut.remove(&(second, first));
    }

    /// Starts `count` machines that can reach each other directly only in these pairs, and runs
    /// until all have routes.
    pub fn connected_by_pairs(count: usize, seed: u8, pairs: &[(usize, usize)]) -> Self {
        let mut sim = Self::running(count, seed);
        for first in 0..count {
            for second in first + 1..count {
                if !pairs.contains(&(first, second)) {
                    sim.cut(first, second);
                }
            }
        }

        let all: Vec<usize> = (0..count).collect();
        sim.run_until(seconds(60), |sim| sim.is_connected(&all));
        sim
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Runs until `done` is true. Panics if that takes longer than `limit`.
    pub fn run_until(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) {
        let end = self.now + limit;
        while !done(self) {
            assert!(self.step(end), "not reached within {limit:?}");
        }
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
        self.now = end;
    }

    fn step(&mut self, end: Moment) -> bool {
        while let Some((_, index)) = self.order.first().copied()
            && self.machines[index].mesh.is_none()
        {
            self.set_timer(index, None);
        }

        let timer = self.order.first().copied();
        let arrival = self.in_transit.keys().next().copied();
        match (timer, arrival) {
            (Some((time, index)), arrival)
                if time < end && arrival.is_none_or(|arrival| time <= arrival.0) =>
            {
                self.now = self.now.max(time);
                let now = self.now;
                self.with_mesh(index, |mesh| mesh.handle_timeout(now));
                true
            }
            (_, Some(arrival)) if arrival.0 < end => {
                self.now = self.now.max(arrival.0);
                let sent = self.in_transit.remove(&arrival).unwrap();
                self.arrive(sent);
                true
            }
            _ => false,
        }
    }

    /// Looks up the value for the sender and receiver of a datagram.
    fn value_for_pair<T: Copy>(
        &self,
        known: &BTreeMap<(usize, usize), T>,
        sent: &SentDatagram,
    ) -> Option<T> {
        if known.is_empty() {
            return None;
        }
        known.get(&(self.machine_at(sent.source)?, self.machine_at(sent.destination)?)).copied()
    }

    fn machine_at(&self, endpoint: SocketAddr) -> Option<usize> {
        let is_there = |index: &usize| self.machines[*index].endpoint == endpoint;
        let hint = self.initial_endpoints.get(&endpoint).copied().filter(is_there);
        hint.or_else(|| (0..self.machines.len()).find(is_there))
    }

    fn arrive(&mut self, mut sent: SentDatagram) {
        let Some(to) = self.machine_at(sent.destination) else { return };
        let from = self.machine_at(sent.source).unwrap_or(usize::MAX);
        if self.cut.contains(&(from, to)) || self.machines[to].mesh.is_none() {
            return;
        }
        let now = self.now;
        self.with_mesh(to, |mesh| mesh.handle_datagram(now, sent.source, &mut sent.datagram));
    }

    pub fn mesh(&self, index: usize) -> &Mesh {
        self.machines[index].mesh.as_ref().unwrap()
    }

    /// Returns the first hop and the number of hops from one machine to another.
    pub fn route(&self, from: usize, to: usize) -> Option<(usize, u32)> {
        let report = self.mesh(from).report();
        let route = report.route(self.machines[to].id)?;
        let hop = self.machines.iter().position(|machine| machine.id == route.first_hop)?;
        Some((hop, route.hops))
    }

    pub fn is_connected(&self, group: &[usize]) -> bool {
        group.iter().all(|from| {
            let report = self.mesh(*from).report();
            let reached: BTreeSet<_> =
                report.routes.iter().map(|route| route.destination).collect();
            group.iter().all(|to| from == to || reached.contains(&self.machines[*to].id))
        })
    }

    pub fn link_count(&self, index: usize) -> usize {
        self.mesh(index).report().links.len()
    }

    pub fn count_outputs(&self, index: usize, of: impl Fn(&MeshOutput) -> bool) -> usize {
        self.machines[index].outputs.iter().filter(|output| of(output)).count()
    }
}

/// The four classic types of NAT. They differ in who can respond through a mapping, and in whether
/// all destinations share one mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimulatedNatKind {
    Full,
    Restricted,
    PortRestricted,
    Symmetric,
}

struct NatRouter {
    kind: SimulatedNatKind,
    outer: IpAddr,
    behind: Option<usize>,
    next_port: u16,
    /// The external port for each internal endpoint. With symmetric NAT the destination is part of
    /// the key.
    mappings: BTreeMap<(SocketAddr, Option<SocketAddr>), u16>,
    /// The destinations contacted through each external port.
    contacted: BTreeSet<(u16, SocketAddr)>,
}

impl NatRouter {
    fn outward(&mut self, source: SocketAddr, destination: SocketAddr) -> SocketAddr {
        let peer = if self.kind == SimulatedNatKind::Symmetric { Some(destination) } else { None };
        let port = *self.mappings.entry((source, peer)).or_insert_with(|| {
            // A sequence that neighbours cannot predict.
            self.next_port = self.next_port.wrapping_mul(25_173).wrapping_add(13_849) | 1_024;
            self.next_port
        });
        self.contacted.insert((port, destination));
        SocketAddr::new(self.outer, port)
    }

    fn inward(&self, source: SocketAddr, port: u16) -> Option<SocketAddr> {
        let mapping = self.mappings.iter().find(|(_, mapped)| **mapped == port);
        let ((inner, _), _) = mapping?;
        let passes = self.contacted.iter().any(|(through, to)| {
            *through == port
                && match self.kind {
                    SimulatedNatKind::Full => true,
                    SimulatedNatKind::Restricted => to.ip() == source.ip(),
                    SimulatedNatKind::PortRestricted | SimulatedNatKind::Symmetric => *to == source,
                }
        });
        if passes { Some(*inner) } else { None }
    }
}

/// All routers, and the endpoints behind them. All other endpoints are on the internet.
#[derive(Default)]
pub struct NatRouters {
    routers: Vec<NatRouter>,
    router_of: BTreeMap<SocketAddr, usize>,
}

impl NatRouters {
    /// Adds a router, on the internet or behind another router.
    pub fn add(&mut self, kind: SimulatedNatKind, outer: &str, behind: Option<usize>) -> usize {
        let outer = outer.parse().unwrap();
        let next_port = u16::try_from(self.routers.len()).unwrap();
        let mappings = BTreeMap::new();
        let contacted = BTreeSet::new();
        self.routers.push(NatRouter { kind, outer, behind, next_port, mappings, contacted });
        self.routers.len() - 1
    }

    pub fn place_behind_router(&mut self, endpoint: SocketAddr, router: usize) {
        self.router_of.insert(endpoint, router);
    }

    /// Deletes all mappings of a router, as a restart does.
    pub fn clear_mappings(&mut self, router: usize) {
        self.routers[router].mappings.clear();
        self.routers[router].contacted.clear();
    }

    /// Translates a datagram on its way to the internal endpoint. Returns `None` if a filter drops
    /// it or the address is not reachable.
    pub fn translate(&mut self, mut sent: SentDatagram) -> Option<SentDatagram> {
        let mut network = self.router_of.get(&sent.source).copied();
        let mut came_from = None;
        loop {
            let ip = sent.destination.ip();
            let here = |router: &NatRouter| router.behind == network && router.outer == ip;
            if let Some(index) = self.routers.iter().position(here) {
                // The datagram would go back in through the router that it came from. Most routers
                // do not allow that.
                if came_from == Some(index) {
                    return None;
                }
                sent.destination =
                    self.routers[index].inward(sent.source, sent.destination.port())?;
                network = Some(index);
                came_from = None;
                continue;
            }
            if self.router_of.get(&sent.destination).copied() == network {
                return Some(sent);
            }
            let index = network?;
            sent.source = self.routers[index].outward(sent.source, sent.destination);
            came_from = Some(index);
            network = self.routers[index].behind;
        }
    }
}
