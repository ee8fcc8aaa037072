//! The nftables rules that limit which ports of this machine a worker can reach through the mesh.
//!
//! Traffic between agents does not pass the mesh's interface, so these rules do not affect it.
//! `external_filter` applies the same rules to an existing network.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::path::Path;

use raptor_netlink::nftables::{
    Chain, Element, Expr, Family, Field, Hook, KeyType, NF_IP_PRI_MANGLE, Nftables, Payload, Rule,
    Set, TCP, Table, TableId, UDP,
};

const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
/// The protocol of Swarm's encrypted overlay networks.
const ESP: u8 = 50;

/// The ports that Nomad assigns to its jobs (`min_dynamic_port` and `max_dynamic_port`).
const NOMAD_JOB_PORTS: RangeInclusive<u16> = 20000..=32000;

/// A built-in module whose software on a worker must reach its peers on other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Orchestrator {
    /// Docker Swarm.
    Swarm,
    /// Nomad.
    Nomad,
}

impl Orchestrator {
    /// Returns the orchestrators on this machine. Each writes a file in the directory `health`.
    pub(crate) fn installed(health: &Path) -> BTreeSet<Self> {
        let all = [("swarm", Self::Swarm), ("nomad", Self::Nomad)].into_iter();
        all.filter(|(module, _)| health.join(module).exists()).map(|(_, found)| found).collect()
    }

    /// Returns the conditions for the traffic between the orchestrator's nodes.
    fn traffic(self) -> Vec<Rule> {
        let port = |protocol, number| Rule::new().protocol(protocol).destination_port(number);
        let jobs = |protocol| Rule::new().protocol(protocol).destination_port_in(&NOMAD_JOB_PORTS);
        match self {
            Self::Swarm => vec![
                port(TCP, 2377),
                port(TCP, 7946),
                port(UDP, 7946),
                port(UDP, 4789),
                Rule::new().protocol(ESP),
            ],
            Self::Nomad => vec![port(TCP, 4647), jobs(TCP), jobs(UDP)],
        }
    }
}

/// What one worker may reach on this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WorkerPorts {
    /// The ports, each as an IP protocol number and a port number.
    pub ports: BTreeSet<(u8, u16)>,
    /// The orchestrators of which both the worker and this machine are nodes.
    pub orchestrators: BTreeSet<Orchestrator>,
}

/// What each worker may reach, by each of its mesh addresses.
pub type Workers = BTreeMap<IpAddr, WorkerPorts>;

/// The installed rules.
pub(super) struct WorkerFilter {
    own: Ipv6Addr,
    interface: String,
    /// The workers of the last update, or `None` before the first update.
    workers: Option<Workers>,
    error: Option<String>,
    /// Whether the rules stay installed when the filter is dropped.
    is_lasting: bool,
}

impl WorkerFilter {
    pub(super) fn new(own: Ipv6Addr, interface: &str) -> Self {
        Self { own, interface: interface.to_owned(), workers: None, error: None, is_lasting: false }
    }

    /// Creates a filter whose rules outlive the agent, for an interface that does so too.
    pub(super) fn lasting(own: Ipv6Addr, interface: &str) -> Self {
        let mut filter = Self::new(own, interface);
        filter.is_lasting = true;
        filter
    }

    pub(super) fn update(&mut self, workers: Workers) {
        if self.workers.as_ref() != Some(&workers) {
            self.error = self.install(&workers).err().map(|error| error.to_string());
            self.workers = Some(workers);
        }
    }

    /// Installs the rules again if a firewall has flushed them.
    pub(super) fn repair(&mut self) {
        let Some(workers) = self.workers.as_ref().filter(|workers| !workers.is_empty()) else {
            return;
        };
        let table = self.table(workers);
        let is_intact = Nftables::open().and_then(|mut nftables| nftables.is_table_intact(&table));
        if self.error.is_some() || !is_intact.unwrap_or(false) {
            self.error = self.install(workers).err().map(|error| error.to_string());
        }
    }

    /// Returns why the rules could not be installed.
    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    pub(super) fn limits(&self, address: IpAddr) -> bool {
        self.workers.as_ref().is_some_and(|workers| workers.contains_key(&address))
    }

    fn install(&self, workers: &Workers) -> io::Result<()> {
        if workers.is_empty() {
            remove(self.own);
            return Ok(());
        }
        Nftables::open()?.replace_table(&self.table(workers))
    }

    fn table(&self, workers: &Workers) -> Table {
        let mut rules = vec![
            Rule::new().not_input_interface(&self.interface).then(Expr::Accept),
            Rule::new().reply_direction().then(Expr::Accept),
            Rule::new().protocol(ICMP).then(Expr::Accept),
            Rule::new().protocol(ICMPV6).then(Expr::Accept),
        ];
        let mut sets = Vec::new();
        for version in &IP_VERSIONS {
            rules.extend(version.rules(workers));
            sets.extend(version.sets(workers));
        }

        // The chain runs before address translation, so it covers the ports that Docker forwards.
        let chain = Chain::filter("prerouting", Hook::Prerouting, NF_IP_PRI_MANGLE, rules);
        Table { id: table_id(self.own), sets, chains: vec![chain] }
    }
}

impl Drop for WorkerFilter {
    fn drop(&mut self) {
        if !self.is_lasting {
            remove(self.own);
        }
    }
}

/// Removes the rules of the member at `own`. A process that may not use nftables has not installed
/// any, so errors are ignored.
pub(crate) fn remove(own: Ipv6Addr) {
    if let Ok(mut nftables) = Nftables::open() {
        let _ = nftables.delete_table(&table_id(own));
    }
}

/// The table's name contains the member's address, because two clusters can share a host.
fn table_id(own: Ipv6Addr) -> TableId {
    let [a, b, c, ..] = own.segments();
    TableId::new(Family::Inet, format!("raptor_workers_{a:04x}{b:04x}{c:04x}"))
}

/// The parts of the table that differ between IPv4 and IPv6.
struct IpVersion {
    family: Family,
    source: Payload,
    key: KeyType,
    workers_set: &'static str,
    granted_set: &'static str,
}

const IP_VERSIONS: [IpVersion; 2] = [
    IpVersion {
        family: Family::Ipv4,
        source: Payload::IPV4_SOURCE,
        key: KeyType::Ipv4Address,
        workers_set: "workers4",
        granted_set: "granted4",
    },
    IpVersion {
        family: Family::Ipv6,
        source: Payload::IPV6_SOURCE,
        key: KeyType::Ipv6Address,
        workers_set: "workers6",
        granted_set: "granted6",
    },
];

impl IpVersion {
    fn rules(&self, workers: &Workers) -> Vec<Rule> {
        let key = [self.source.into(), Field::Protocol, Payload::DESTINATION_PORT.into()];
        let granted = Rule::new().family(self.family).concatenation_in_set(&key, self.granted_set);
        let mut rules = vec![granted.then(Expr::Accept)];

        for (address, worker) in
            workers.iter().filter(|(address, _)| Family::of(**address) == self.family)
        {
            for traffic in
                worker.orchestrators.iter().flat_map(|orchestrator| orchestrator.traffic())
            {
                rules.push(
                    traffic.family(self.family).address(self.source, *address).then(Expr::Accept),
                );
            }
        }

        rules.push(
            Rule::new().family(self.family).in_set(self.source, self.workers_set).then(Expr::Drop),
        );
        rules
    }

    fn sets(&self, workers: &Workers) -> [Set; 2] {
        let mut addresses = Vec::new();
        let mut granted = Vec::new();
        for (address, worker) in
            workers.iter().filter(|(address, _)| Family::of(**address) == self.family)
        {
            addresses.push(Element::address(*address));
            for &(protocol, port) in &worker.ports {
                let parts =
                    [Element::address(*address), Element::protocol(protocol), Element::port(port)];
                granted.push(Element::concatenation(&parts));
            }
        }
        [
            Set::new(self.workers_set, &[self.key], addresses),
            Set::new(self.granted_set, &[self.key, KeyType::Protocol, KeyType::Port], granted),
        ]
    }
}
