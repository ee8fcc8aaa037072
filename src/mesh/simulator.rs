//! The network that a rule for choosing neighbours gives a number of hosts. `docs/internals/ring.md` explains the
//! rules and the figures.
//!
//! All chance comes from the seed through [`Dice`], so that a seed means the same on every computer.

mod graph;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::ring_topology::{RingTopology, position};
use crate::settings::MeshSettings;
use crate::simulator::graph::{Graph, float};

/// Most hosts and hubs together. The work grows with the square of it.
pub const NODES_MAX: usize = 2_000;
pub const K_MAX: u8 = 10;

const P_DEFAULT: f64 = 0.8;
const SEED_DEFAULT: u64 = 1;

/// So many hosts and so many hubs die, one at a time, for [`Statistics::links_changed_by_one_death`].
const DEATHS_TRIED: usize = 20;

const MASS_FAILURE_PERCENT: usize = 30;
const MASS_FAILURE_TRIALS: usize = 100;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// The neighbours on k rings, as members choose them.
    #[default]
    Raptor,
    /// The k nearest on each side of one ring.
    Ring,
    /// The ring, and for each host with probability p one link to a random other (Watts-Newman).
    SmallWorld,
}

impl Rule {
    pub const ALL: [Self; 3] = [Self::Raptor, Self::Ring, Self::SmallWorld];

    pub fn name(self) -> &'static str {
        match self {
            Self::Raptor => "raptor",
            Self::Ring => "ring",
            Self::SmallWorld => "small-world",
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    pub hosts: usize,
    /// Machines with a public address. If there are any, the hosts are behind routers that let nothing in.
    #[serde(default)]
    pub hubs: usize,
    #[serde(default)]
    pub rule: Rule,
    pub k: Option<u8>,
    pub p: Option<f64>,
    /// For a fair comparison: the number of links that the network should have. This replaces `k` and `p`.
    /// [`Rule::Raptor`] gets the number of rings that comes closest.
    pub links: Option<usize>,
    pub seed: Option<u64>,
    /// These leave one after the other, and the links are made anew.
    #[serde(default)]
    pub remove: Vec<String>,
    /// Then so many random ones die at once, and nothing is repaired.
    #[serde(default)]
    pub kill: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScenarioError {
    #[error("at most {NODES_MAX} hosts and hubs together can be simulated")]
    TooMany,
    #[error("k must be between 1 and {K_MAX}")]
    InvalidK,
    #[error("p must be between 0 and 1")]
    InvalidP,
    #[error("only the rule small-world has a p")]
    UnusedP,
    #[error("there is no {0:?} to remove; the names are h1, h2, ... and hub1, hub2, ...")]
    UnknownName(String),
    #[error("{0} is removed twice")]
    RemovedTwice(String),
    #[error("{kill} cannot be killed: there are only {left}")]
    TooFewToKill { kill: usize, left: usize },
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Simulation {
    pub rule: Rule,
    pub k: u8,
    pub p: Option<f64>,
    pub seed: u64,
    /// In the order of ring 0, without the removed ones.
    pub hosts: Vec<Host>,
    /// Indices into `hosts`; also the links of the dead.
    pub links: Vec<[usize; 2]>,
    pub last_removal: Option<Removal>,
    /// Of the survivors.
    pub statistics: Statistics,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Host {
    pub name: String,
    pub is_hub: bool,
    pub is_dead: bool,
    #[serde(skip)]
    address: Ipv6Addr,
    #[serde(skip)]
    position: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Removal {
    pub name: String,
    /// With its own links.
    pub lost: Vec<[String; 2]>,
    pub made: Vec<[String; 2]>,
}

/// Hops are counted once for each pair that has a path; all are 0 if none has.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Statistics {
    pub nodes: usize,
    pub edges: usize,
    /// Edges that the plain ring does not have.
    pub extra_edges: usize,
    /// Edges between two hosts behind routers, which the rule asks for and the routers would block.
    pub blocked_edges: usize,
    pub degree_average: f64,
    pub degree_max: usize,
    pub hops_min: usize,
    pub hops_max: usize,
    pub hops_average: f64,
    pub hops_median: f64,
    pub hops_mode: usize,
    pub distribution: Vec<HopCount>,
    pub pieces: usize,
    /// The mean, besides the dead one's own.
    pub links_changed_by_one_death: f64,
    pub mass_failure: MassFailure,
    /// The second-smallest eigenvalue of the normalised Laplacian.
    pub spectral_gap: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct HopCount {
    pub hops: usize,
    pub pairs: usize,
}

/// In each of `trials` trials `dead` nodes die at once. `connected` of them leave one piece.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct MassFailure {
    pub dead: usize,
    pub trials: usize,
    pub connected: usize,
    pub pieces_average: f64,
}

/// May take a second: an async caller runs it on another thread.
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

    let mut dice = Dice(seed);
    let is_dead = dice.choose(scenario.kill, present.len());
    let place = |host| present.partition_point(|other| *other < host);
    let links: Vec<[usize; 2]> = links.iter().map(|link| link.map(place)).collect();
    let statistics = network.statistics(&present, &links, &is_dead, &mut dice);
    let hosts = present.iter().zip(is_dead);
    let hosts = hosts.map(|(host, is_dead)| Host { is_dead, ..network.hosts[*host].clone() });
    Ok(Simulation { rule, k, p, seed, hosts: hosts.collect(), links, last_removal, statistics })
}

/// Pairs of indices into [`Network::hosts`], the smaller one first.
type Links = BTreeSet<[usize; 2]>;

struct Network {
    rule: Rule,
    k: u8,
    p: Option<f64>,
    seed: u64,
    budget: Option<LinkBudget>,
    has_routers: bool,
    /// In the order of ring 0, with the removed ones.
    hosts: Vec<Host>,
    indices: BTreeMap<Ipv6Addr, usize>,
}

/// So many links for so many nodes.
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

    fn k(self, rule: Rule) -> u8 {
        let k = match rule {
            Rule::Raptor => (self.links + self.nodes / 2) / self.nodes,
            Rule::Ring => self.links.div_ceil(self.nodes),
            // Random links take the place of the outermost neighbours.
            Rule::SmallWorld => self.links.div_ceil(self.nodes).saturating_sub(1),
        };
        u8::try_from(k).unwrap_or(K_MAX).clamp(1, K_MAX)
    }

    /// The random links of a node in the small world, rounded up to a hundredth.
    fn p(self) -> f64 {
        let random = self.links.saturating_sub(self.nodes * usize::from(self.k(Rule::SmallWorld)));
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
        let (rule, seed) = (scenario.rule, scenario.seed.unwrap_or(SEED_DEFAULT));
        let k_default = if rule == Rule::Raptor { MeshSettings::default().rings } else { 1 };
        let budget = LinkBudget::of(scenario);
        let k = budget.map(|budget| budget.k(rule)).or(scenario.k).unwrap_or(k_default);
        if !(1..=K_MAX).contains(&k) {
            return Err(ScenarioError::InvalidK);
        }
        let p = match (rule, scenario.p) {
            (Rule::SmallWorld, Some(p)) if !(0.0..=1.0).contains(&p) => {
                return Err(ScenarioError::InvalidP);
            }
            (Rule::SmallWorld, p) => Some(budget.map(LinkBudget::p).or(p).unwrap_or(P_DEFAULT)),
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

    /// As in `neighbour_selection`: a hub has the link mode `full`, and a host behind a router `outbound`.
    fn rings(&self, present: &[usize]) -> RingTopology {
        let full = present.iter().filter(|host| self.accepts_links(**host));
        RingTopology::new(self.k, full.map(|host| self.hosts[*host].address))
    }

    /// The links that raptor chooses for `host` while `dead` does not answer.
    fn choose(&self, rings: &RingTopology, host: usize, dead: Option<usize>) -> Links {
        let answers = |address| Some(self.indices[&address]) != dead;
        let neighbours = rings.neighbours(self.hosts[host].address, answers);
        neighbours.iter().map(|address| link(host, self.indices[address])).collect()
    }

    /// The links that the rule gives the hosts in `present`, which is sorted.
    fn links(&self, present: &[usize]) -> Links {
        if self.rule == Rule::Raptor {
            let rings = self.rings(present);
            return present.iter().flat_map(|host| self.choose(&rings, *host, None)).collect();
        }
        // The dice depend on who is there, so each change throws all of them anew.
        let there = present.iter().map(|host| self.hosts[*host].position);
        let mut dice = Dice(there.fold(self.seed, u64::wrapping_add));
        if let Some(budget) = self.budget {
            return self.exact_links(present, budget.links_for(present.len()), &mut dice);
        }

        let mut links = Vec::new();
        for (place, host) in present.iter().enumerate() {
            for step in 1..=usize::from(self.k) {
                links.push(link(*host, present[(place + step) % present.len()]));
            }
            if self.p.is_some_and(|p| dice.fraction() < p) {
                links.push(link(*host, present[dice.below(present.len())]));
            }
        }
        links.into_iter().filter(|[a, b]| a != b).collect()
    }

    /// `count` links of a ring or a small world: those to the nearest neighbours first, and then random ones.
    fn exact_links(&self, present: &[usize], count: usize, dice: &mut Dice) -> Links {
        let mut links = Links::new();
        let mut round = 1;
        while links.len() < count {
            for (place, host) in present.iter().enumerate() {
                let other = match self.p {
                    Some(p) if p > 0.0 && round > usize::from(self.k) => {
                        if dice.fraction() >= p {
                            continue;
                        }
                        dice.below(present.len())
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

    fn removal(&self, host: usize, present: &[usize], after: &Links) -> Removal {
        let mut before = present.to_vec();
        before.insert(present.partition_point(|other| *other < host), host);
        let before = self.links(&before);
        let names = |link: &[usize; 2]| link.map(|end| self.hosts[end].name.clone());
        Removal {
            name: self.hosts[host].name.clone(),
            lost: before.difference(after).map(names).collect(),
            made: after.difference(&before).map(names).collect(),
        }
    }

    /// `links` and `is_dead` count in places of `present`.
    fn statistics(
        &self,
        present: &[usize],
        links: &[[usize; 2]],
        is_dead: &[bool],
        dice: &mut Dice,
    ) -> Statistics {
        let living: Vec<usize> = (0..present.len()).filter(|place| !is_dead[*place]).collect();
        let links: Vec<_> = links.iter().filter(|[a, b]| !is_dead[*a] && !is_dead[*b]).collect();
        let reach = if self.rule == Rule::Raptor { 1 } else { usize::from(self.k) };
        let extra = links.iter().filter(|[a, b]| (b - a).min(present.len() + a - b) > reach);
        let blocked =
            links.iter().filter(|link| !link.iter().any(|end| self.accepts_links(present[*end])));
        let node = |place| living.partition_point(|other| *other < place);
        let graph = Graph::new(living.len(), links.iter().map(|link| link.map(node)));
        let distribution = graph.distribution();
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
            pieces: graph.pieces(vec![false; living.len()]),
            links_changed_by_one_death: self.links_changed_by_one_death(&survivors),
            mass_failure: mass_failure(&graph, living.len(), dice),
            spectral_gap: graph.spectral_gap(),
            distribution,
        }
    }

    /// Hubs and hosts are sampled apart: a few hubs may account for all changes.
    fn links_changed_by_one_death(&self, present: &[usize]) -> f64 {
        let before = self.links(present);
        let rings = (self.rule == Rule::Raptor).then(|| self.rings(present));
        let (hubs, hosts): (Vec<usize>, Vec<usize>) =
            present.iter().partition(|host| self.hosts[**host].is_hub);
        let mut average = 0.0;
        for kind in [hubs, hosts] {
            let tried = &kind[..kind.len().min(DEATHS_TRIED)];
            let mut total = 0;
            for dead in tried {
                let changes: Links = if let Some(rings) = &rings {
                    // Only its neighbours choose anew, and they keep the links that they have.
                    let ends = before.iter().filter(|link| link.contains(dead)).flatten();
                    let neighbours = ends.filter(|end| *end != dead);
                    let chosen = neighbours.flat_map(|host| self.choose(rings, *host, Some(*dead)));
                    chosen.filter(|link| !before.contains(link)).collect()
                } else {
                    let rest: Vec<_> = present.iter().copied().filter(|it| it != dead).collect();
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

fn mass_failure(graph: &Graph, nodes: usize, dice: &mut Dice) -> MassFailure {
    let (dead, trials) = (nodes * MASS_FAILURE_PERCENT / 100, MASS_FAILURE_TRIALS);
    let pieces: Vec<usize> = (0..trials).map(|_| graph.pieces(dice.choose(dead, nodes))).collect();
    let connected = pieces.iter().filter(|count| **count == 1).count();
    MassFailure { dead, trials, connected, pieces_average: mean(pieces.iter().sum(), trials) }
}

/// The hops of the pair at `rank`, if all pairs are sorted by them.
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

/// SplitMix64. The generators of `rand` may change with its version and with the platform.
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    /// The upper half of the next number.
    fn throw(&mut self) -> u32 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) >> 32) as u32
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.throw() as usize % limit
    }

    /// At least 0, and less than 1.
    fn fraction(&mut self) -> f64 {
        f64::from(self.throw()) / (f64::from(u32::MAX) + 1.0)
    }

    /// Marks `count` of `total` places (Floyd's sampling).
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
