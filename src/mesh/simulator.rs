//! Simulates the network that results from a rule for choosing neighbours, and computes statistics
//! about it. `docs/internals/ring.md` explains the rules and the figures.
//!
//! All randomness comes from the scenario's seed through a built-in generator, so that a seed gives
//! the same result on every host.

mod graph;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::ring_topology::{RingTopology, position};
use crate::settings::MeshSettings;
use crate::simulator::graph::{Graph, float};

/// The maximum number of hosts and hubs together. The work grows with the square of the number.
pub const NODES_MAX: usize = 2_000;
/// The highest value of [`Scenario::k`].
pub(crate) const K_MAX: u8 = 10;

const P_DEFAULT: f64 = 0.8;
const SEED_DEFAULT: u64 = 1;

/// How many hosts, and how many hubs, are killed one at a time to estimate
/// [`Statistics::links_changed_by_one_death`].
const DEATHS_TRIED: usize = 20;

const MASS_FAILURE_PERCENT: usize = 30;
const MASS_FAILURE_TRIALS: usize = 100;

/// The rule by which simulated hosts choose their neighbours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NeighbourRule {
    /// Each host links to its neighbours on k hash rings, as real members do.
    #[default]
    Raptor,
    /// Each host links to the k nearest hosts on each side of a single ring.
    Ring,
    /// Like [`NeighbourRule::Ring`], but each host also links to a random other host with
    /// probability p (Watts-Newman).
    SmallWorld,
}

impl NeighbourRule {
    /// All rules, beginning with the default.
    pub const ALL: [Self; 3] = [Self::Raptor, Self::Ring, Self::SmallWorld];

    /// Returns the name of the rule as it is written in a scenario.
    pub fn name(self) -> &'static str {
        match self {
            Self::Raptor => "raptor",
            Self::Ring => "ring",
            Self::SmallWorld => "small-world",
        }
    }
}

/// The parameters of a simulated network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The number of ordinary hosts, which are named `h1`, `h2` and so on.
    pub hosts: usize,
    /// The number of machines with a public address. If there are any, the hosts are behind routers
    /// that accept no incoming links.
    #[serde(default)]
    pub hubs: usize,
    /// The rule by which neighbours are chosen.
    #[serde(default)]
    pub rule: NeighbourRule,
    /// The number of rings, or of neighbours on each side of a single ring. `None` selects the
    /// rule's default.
    pub k: Option<u8>,
    /// The probability that a host has a random link, for [`NeighbourRule::SmallWorld`] only.
    /// `None` means 0.8.
    pub p: Option<f64>,
    /// The number of links that the network should have, for a fair comparison of rules. This
    /// overrides `k` and `p`. [`NeighbourRule::Raptor`] gets the number of rings that comes
    /// closest.
    pub links: Option<usize>,
    /// The seed for all random choices. `None` means 1.
    pub seed: Option<u64>,
    /// The names of hosts or hubs that leave one after the other. The links are chosen again after
    /// each removal.
    #[serde(default)]
    pub remove: Vec<String>,
    /// The number of random nodes that die at once after the removals. Their links are not
    /// replaced.
    #[serde(default)]
    pub kill: usize,
}

/// The reason why a [`Scenario`] cannot be simulated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScenarioError {
    /// There are more than [`NODES_MAX`] hosts and hubs.
    #[error("at most {NODES_MAX} hosts and hubs together can be simulated")]
    TooMany,
    /// `k` is zero or too large.
    #[error("k must be between 1 and {K_MAX}")]
    InvalidK,
    /// `p` is not a probability.
    #[error("p must be between 0 and 1")]
    InvalidP,
    /// `p` is set, but the rule has no random links.
    #[error("p applies only to the rule small-world")]
    UnusedP,
    /// A name in [`Scenario::remove`] belongs to no host or hub.
    #[error("there is no {0:?} to remove; the names are h1, h2, ... and hub1, hub2, ...")]
    UnknownName(String),
    /// A name appears twice in [`Scenario::remove`].
    #[error("{0} is removed twice")]
    RemovedTwice(String),
    /// More nodes are to be killed than remain after the removals.
    #[error("cannot kill {kill}: there are only {left}")]
    TooFewToKill {
        /// The number of nodes to kill.
        kill: usize,
        /// The number of nodes that remain after the removals.
        left: usize,
    },
}

/// The network that a [`Scenario`] results in, with its statistics.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Simulation {
    /// The rule by which neighbours were chosen.
    pub rule: NeighbourRule,
    /// The effective value of [`Scenario::k`].
    pub k: u8,
    /// The effective value of [`Scenario::p`], or `None` for a rule without random links.
    pub p: Option<f64>,
    /// The effective value of [`Scenario::seed`].
    pub seed: u64,
    /// The hosts and hubs that were not removed, in the order of ring 0.
    pub hosts: Vec<Host>,
    /// The links as pairs of indices into `hosts`, including the links of dead hosts.
    pub links: Vec<[usize; 2]>,
    /// How the last removal changed the links, or `None` if no host was removed.
    pub last_removal: Option<HostRemovalEffect>,
    /// The statistics of the network among the surviving hosts.
    pub statistics: Statistics,
}

/// A host or a hub in a simulated network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Host {
    /// The generated name, such as `h1` or `hub1`.
    pub name: String,
    /// Whether the node has a public address.
    pub is_hub: bool,
    /// Whether the node was among those killed by [`Scenario::kill`].
    pub is_dead: bool,
    #[serde(skip)]
    address: Ipv6Addr,
    #[serde(skip)]
    position: u64,
}

/// The changes to the links that the removal of one host caused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostRemovalEffect {
    /// The name of the removed host.
    pub name: String,
    /// The links that disappeared, including the removed host's own links, as pairs of names.
    pub lost: Vec<[String; 2]>,
    /// The links that were created, as pairs of names.
    pub made: Vec<[String; 2]>,
}

/// Measurements of a simulated network. Hop counts consider each connected pair of nodes once, and
/// are all 0 if no pair is connected.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Statistics {
    /// The number of surviving hosts and hubs.
    pub nodes: usize,
    /// The number of links between surviving nodes.
    pub edges: usize,
    /// The number of links that a plain ring would not have.
    pub extra_edges: usize,
    /// The number of links between two hosts behind routers, which the rule asks for and the
    /// routers would block.
    pub blocked_edges: usize,
    /// The mean number of links per node.
    pub degree_average: f64,
    /// The highest number of links of any node.
    pub degree_max: usize,
    /// The distance between the closest pair of nodes, in hops.
    pub hops_min: usize,
    /// The distance between the most distant pair of nodes, in hops.
    pub hops_max: usize,
    /// The mean distance between two nodes, in hops.
    pub hops_average: f64,
    /// The median distance between two nodes, in hops.
    pub hops_median: f64,
    /// The most frequent distance between two nodes, in hops.
    pub hops_mode: usize,
    /// The number of pairs at each distance, the shortest distance first.
    pub distribution: Vec<HopCount>,
    /// The number of connected components.
    pub pieces: usize,
    /// The mean number of links that change when one node dies, not counting that node's own links.
    pub links_changed_by_one_death: f64,
    /// How well the network survives when many nodes die at once.
    pub mass_failure: MassFailure,
    /// The second-smallest eigenvalue of the normalised Laplacian.
    pub spectral_gap: f64,
}

/// One bar in a histogram of the distances between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct HopCount {
    /// The length of the shortest path, in links.
    pub hops: usize,
    /// The number of pairs of nodes at that distance.
    pub pairs: usize,
}

/// The outcome of repeated trials in which 30 % of the nodes die at once.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct MassFailure {
    /// The number of nodes that die in each trial.
    pub dead: usize,
    /// The number of trials, each with a different random set of dead nodes.
    pub trials: usize,
    /// The number of trials in which the survivors remained connected.
    pub connected: usize,
    /// The mean number of connected components after a trial.
    pub pieces_average: f64,
}

/// Builds the network that `scenario` describes, and measures it. This may take a second, so async
/// callers should run it on another thread.
///
/// # Errors
///
/// Fails if a parameter is out of range, if a name to remove is unknown or repeated, or if too few
/// nodes remain to kill.
pub fn simulate(scenario: &Scenario) -> Result<Simulation, ScenarioError> {
    let network = Network::new(scenario)?;
    let Network { rule, k, p, seed, .. } = network;
    let mut present: Vec<usize> = (0..network.hosts.len()).collect();
    let mut removed = None;
    for name in &scenario.remove {
        let host = network.hosts.iter().position(|host| host.name == *name);
        let host = host.ok_or_else(|| ScenarioError::UnknownName(name.clone()))?;
        let place = present.binary_search(&host);
        present.remove(place.map_err(|_| ScenarioError::RemovedTwice(name.clone()))?);
        removed = Some(host);
    }

    if scenario.kill > present.len() {
        return Err(ScenarioError::TooFewToKill { kill: scenario.kill, left: present.len() });
    }

    let links = network.links(&present);
    let last_removal = removed.map(|host| network.removal(host, &present, &links));

    let mut random = SplitMix(seed);
    let is_dead = random.choose(scenario.kill, present.len());
    let place = |host| present.partition_point(|other| *other < host);
    let links: Vec<[usize; 2]> = links.iter().map(|link| link.map(place)).collect();
    let statistics = network.statistics(&present, &links, &is_dead, &mut random);
    let hosts = present.iter().zip(is_dead);
    let hosts = hosts.map(|(host, is_dead)| Host { is_dead, ..network.hosts[*host].clone() });
    Ok(Simulation { rule, k, p, seed, hosts: hosts.collect(), links, last_removal, statistics })
}

/// Pairs of indices into [`Network::hosts`], the smaller one first.
type Links = BTreeSet<[usize; 2]>;

struct Network {
    rule: NeighbourRule,
    k: u8,
    p: Option<f64>,
    seed: u64,
    budget: Option<LinkBudget>,
    has_routers: bool,
    /// All hosts and hubs in the order of ring 0, including those that the scenario removes.
    hosts: Vec<Host>,
    indices: BTreeMap<Ipv6Addr, usize>,
}

/// The number of links that a network of a given size should have.
#[derive(Debug, Clone, Copy)]
struct LinkBudget {
    links: usize,
    nodes: usize,
}

impl LinkBudget {
    fn of(scenario: &Scenario) -> Option<Self> {
        let nodes = (scenario.hosts + scenario.hubs).saturating_sub(scenario.remove.len()).max(1);
        let links_max = nodes * (usize::from(K_MAX) + 1);
        Some(Self { links: scenario.links?.min(links_max), nodes })
    }

    fn k(self, rule: NeighbourRule) -> u8 {
        let k = match rule {
            NeighbourRule::Raptor => (self.links + self.nodes / 2) / self.nodes,
            NeighbourRule::Ring => self.links.div_ceil(self.nodes),
            // Random links take the place of the outermost neighbours.
            NeighbourRule::SmallWorld => self.links.div_ceil(self.nodes).saturating_sub(1),
        };
        u8::try_from(k).unwrap_or(K_MAX).clamp(1, K_MAX)
    }

    /// Returns the probability of a random link that uses up the budget in a small world, rounded
    /// up to a hundredth.
    fn p(self) -> f64 {
        let random =
            self.links.saturating_sub(self.nodes * usize::from(self.k(NeighbourRule::SmallWorld)));
        mean((100 * random).div_ceil(self.nodes), 100)
    }

    fn links_for(self, nodes: usize) -> usize {
        let all_pairs = nodes * nodes.saturating_sub(1) / 2;
        (self.links * nodes / self.nodes).min(all_pairs)
    }
}

impl Network {
    fn new(scenario: &Scenario) -> Result<Self, ScenarioError> {
        if scenario.hosts.saturating_add(scenario.hubs) > NODES_MAX {
            return Err(ScenarioError::TooMany);
        }

        let rule = scenario.rule;
        let seed = scenario.seed.unwrap_or(SEED_DEFAULT);
        let k_default =
            if rule == NeighbourRule::Raptor { MeshSettings::default().rings } else { 1 };
        let budget = LinkBudget::of(scenario);
        let k = budget.map(|budget| budget.k(rule)).or(scenario.k).unwrap_or(k_default);
        if !(1..=K_MAX).contains(&k) {
            return Err(ScenarioError::InvalidK);
        }

        let p = match (rule, scenario.p) {
            (NeighbourRule::SmallWorld, Some(p)) if !(0.0..=1.0).contains(&p) => {
                return Err(ScenarioError::InvalidP);
            }
            (NeighbourRule::SmallWorld, p) => {
                Some(budget.map(LinkBudget::p).or(p).unwrap_or(P_DEFAULT))
            }
            (_, Some(_)) => return Err(ScenarioError::UnusedP),
            (_, None) => None,
        };

        let mut hosts = Vec::new();
        for (prefix, count, is_hub) in [("h", scenario.hosts, false), ("hub", scenario.hubs, true)]
        {
            for number in 1..=count {
                let name = format!("{prefix}{number}");
                let mut octets = [0; 16];
                octets.copy_from_slice(&Sha256::digest(format!("{seed} {name}"))[..16]);
                let address = Ipv6Addr::from(octets);
                let position = position(0, address);
                hosts.push(Host { name, is_hub, is_dead: false, address, position });
            }
        }

        hosts.sort_by_key(|host| (host.position, host.address));
        let indices = hosts.iter().map(|host| host.address).zip(0..).collect();
        Ok(Self { rule, k, p, seed, budget, has_routers: scenario.hubs > 0, hosts, indices })
    }

    fn accepts_links(&self, host: usize) -> bool {
        !self.has_routers || self.hosts[host].is_hub
    }

    /// Places the hosts that accept links on the rings. As in `neighbour_selection`, a hub has the
    /// link mode `full`, and a host behind a router has the mode `outbound`.
    fn rings(&self, present: &[usize]) -> RingTopology {
        let full = present.iter().filter(|host| self.accepts_links(**host));
        RingTopology::new(self.k, full.map(|host| self.hosts[*host].address))
    }

    /// Returns the links that raptor chooses for `host` while `dead` is unreachable.
    fn choose(&self, rings: &RingTopology, host: usize, dead: Option<usize>) -> Links {
        let is_reachable = |address| Some(self.indices[&address]) != dead;
        let neighbours = rings.neighbours(self.hosts[host].address, is_reachable);
        neighbours.iter().map(|address| link(host, self.indices[address])).collect()
    }

    /// Returns the links that the rule gives the hosts in `present`, which is sorted.
    fn links(&self, present: &[usize]) -> Links {
        if self.rule == NeighbourRule::Raptor {
            let rings = self.rings(present);
            return present.iter().flat_map(|host| self.choose(&rings, *host, None)).collect();
        }
        // The seed depends on which hosts are present, so every change draws all random links
        // again.
        let positions = present.iter().map(|host| self.hosts[*host].position);
        let mut random = SplitMix(positions.fold(self.seed, u64::wrapping_add));
        if let Some(budget) = self.budget {
            return self.exact_links(present, budget.links_for(present.len()), &mut random);
        }

        let mut links = Vec::new();
        for (place, host) in present.iter().enumerate() {
            for step in 1..=usize::from(self.k) {
                links.push(link(*host, present[(place + step) % present.len()]));
            }
            if self.p.is_some_and(|p| random.fraction() < p) {
                links.push(link(*host, present[random.below(present.len())]));
            }
        }
        links.into_iter().filter(|[a, b]| a != b).collect()
    }

    /// Returns exactly `count` links of a ring or a small world: first those to the nearest
    /// neighbours, then random links.
    fn exact_links(&self, present: &[usize], count: usize, random: &mut SplitMix) -> Links {
        let mut links = Links::new();
        let mut round = 1;
        while links.len() < count {
            for (place, host) in present.iter().enumerate() {
                let other = match self.p {
                    Some(p) if p > 0.0 && round > usize::from(self.k) => {
                        if random.fraction() >= p {
                            continue;
                        }
                        random.below(present.len())
                    }
                    _ => (place + round) % present.len(),
                };
                if other != place && links.len() < count {
                    links.insert(link(*host, present[other]));
                }
            }
            round += 1;
        }
        links
    }

    fn removal(&self, host: usize, present: &[usize], after: &Links) -> HostRemovalEffect {
        let mut before = present.to_vec();
        before.insert(present.partition_point(|other| *other < host), host);
        let before = self.links(&before);
        let names = |link: &[usize; 2]| link.map(|end| self.hosts[end].name.clone());
        HostRemovalEffect {
            name: self.hosts[host].name.clone(),
            lost: before.difference(after).map(names).collect(),
            made: after.difference(&before).map(names).collect(),
        }
    }

    /// Measures the network among the survivors. `links` and `is_dead` use indices into `present`.
    fn statistics(
        &self,
        present: &[usize],
        links: &[[usize; 2]],
        is_dead: &[bool],
        random: &mut SplitMix,
    ) -> Statistics {
        let living: Vec<usize> = (0..present.len()).filter(|place| !is_dead[*place]).collect();
        let links: Vec<_> = links.iter().filter(|[a, b]| !is_dead[*a] && !is_dead[*b]).collect();

        let reach = if self.rule == NeighbourRule::Raptor { 1 } else { usize::from(self.k) };
        let extra = links.iter().filter(|[a, b]| (b - a).min(present.len() + a - b) > reach);
        let blocked =
            links.iter().filter(|link| !link.iter().any(|end| self.accepts_links(present[*end])));

        let node = |place| living.partition_point(|other| *other < place);
        let graph = Graph::new(living.len(), links.iter().map(|link| link.map(node)));
        let distribution = graph.distance_histogram();
        let pairs: usize = distribution.iter().map(|count| count.pairs).sum();
        let hops: usize = distribution.iter().map(|count| count.hops * count.pairs).sum();
        let middle = [pairs.saturating_sub(1) / 2, pairs / 2];
        let mode = distribution.iter().rev().max_by_key(|count| count.pairs);

        let survivors: Vec<usize> = living.iter().map(|place| present[*place]).collect();
        Statistics {
            nodes: living.len(),
            edges: links.len(),
            extra_edges: extra.count(),
            blocked_edges: blocked.count(),
            degree_average: mean(2 * links.len(), living.len()),
            degree_max: graph.degree_max(),
            hops_min: distribution.first().map_or(0, |count| count.hops),
            hops_max: distribution.last().map_or(0, |count| count.hops),
            hops_average: mean(hops, pairs),
            hops_median: mean(middle.iter().map(|rank| hops_at(&distribution, *rank)).sum(), 2),
            hops_mode: mode.map_or(0, |count| count.hops),
            pieces: graph.component_count(vec![false; living.len()]),
            links_changed_by_one_death: self.links_changed_by_one_death(&survivors),
            mass_failure: mass_failure(&graph, living.len(), random),
            spectral_gap: graph.spectral_gap(),
            distribution,
        }
    }

    /// Estimates how many other links change when one node dies. Hubs and hosts are sampled
    /// separately, because a few hubs may account for all changes.
    fn links_changed_by_one_death(&self, present: &[usize]) -> f64 {
        let before = self.links(present);
        let rings =
            if self.rule == NeighbourRule::Raptor { Some(self.rings(present)) } else { None };
        let (hubs, hosts): (Vec<usize>, Vec<usize>) =
            present.iter().partition(|host| self.hosts[**host].is_hub);

        let mut average = 0.0;
        for kind in [hubs, hosts] {
            let tried = &kind[..kind.len().min(DEATHS_TRIED)];
            let mut total = 0;
            for dead in tried {
                let changes: Links = if let Some(rings) = &rings {
                    // Only the dead host's neighbours choose again, and they keep their other
                    // links.
                    let ends = before.iter().filter(|link| link.contains(dead)).flatten();
                    let neighbours = ends.filter(|end| *end != dead);
                    let chosen = neighbours.flat_map(|host| self.choose(rings, *host, Some(*dead)));
                    chosen.filter(|link| !before.contains(link)).collect()
                } else {
                    let rest: Vec<_> =
                        present.iter().copied().filter(|host| host != dead).collect();
                    &before ^ &self.links(&rest)
                };
                total += changes.iter().filter(|link| !link.contains(dead)).count();
            }
            average += mean(total * kind.len(), tried.len() * present.len());
        }
        average
    }
}

fn link(a: usize, b: usize) -> [usize; 2] {
    [a.min(b), a.max(b)]
}

fn mass_failure(graph: &Graph, nodes: usize, random: &mut SplitMix) -> MassFailure {
    let dead = nodes * MASS_FAILURE_PERCENT / 100;
    let trials = MASS_FAILURE_TRIALS;
    let pieces: Vec<usize> =
        (0..trials).map(|_| graph.component_count(random.choose(dead, nodes))).collect();
    let connected = pieces.iter().filter(|count| **count == 1).count();
    MassFailure { dead, trials, connected, pieces_average: mean(pieces.iter().sum(), trials) }
}

/// Returns the distance of the pair at index `rank` when all pairs are sorted by distance.
fn hops_at(distribution: &[HopCount], mut rank: usize) -> usize {
    for count in distribution {
        if rank < count.pairs {
            return count.hops;
        }
        rank -= count.pairs;
    }
    0
}

fn mean(sum: usize, count: usize) -> f64 {
    float(sum) / float(count.max(1))
}

/// A SplitMix64 random number generator. The generators of `rand` may change with its version and
/// with the platform.
pub(crate) struct SplitMix(pub(crate) u64);

impl SplitMix {
    /// Returns the upper half of the next 64-bit number.
    fn next_u32(&mut self) -> u32 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) >> 32) as u32
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.next_u32() as usize % limit
    }

    /// Returns a random number in 0.0..1.0.
    fn fraction(&mut self) -> f64 {
        f64::from(self.next_u32()) / (f64::from(u32::MAX) + 1.0)
    }

    /// Chooses `count` of `total` indices at random (Floyd's sampling). Returns a flag for each
    /// index.
    fn choose(&mut self, count: usize, total: usize) -> Vec<bool> {
        let mut is_chosen = vec![false; total];
        for last in total - count..total {
            let place = self.below(last + 1);
            let place = if is_chosen[place] { last } else { place };
            is_chosen[place] = true;
        }
        is_chosen
    }
}

#[cfg(test)]
mod tests;
