//! The advertised links as dense arrays, and shortest paths over them. Members are identified by their index
//! in the sorted list of addresses. For a thousand members a search takes well under a millisecond.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::Ipv6Addr;

use crate::link_state::LinkStateDb;
use crate::metric::Metric;

/// The best path from the start of a search to one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShortestPath {
    /// Sum of the links' costs in microseconds.
    pub cost_us: u64,
    /// Sum of their round-trip times in microseconds.
    pub rtt_us: u64,
    /// Number of links.
    pub hops: u32,
    /// The first member after the start; on the path to the start itself, the start.
    pub first: usize,
    /// The last member before the end; on the path to the start itself, the start.
    pub last: usize,
}

/// Members and the usable links between them.
pub struct Graph {
    names: Vec<Ipv6Addr>,
    /// Where the links of each member begin in `links`, with one extra entry at the end.
    starts: Vec<usize>,
    links: Vec<(usize, Metric)>,
}

impl Graph {
    /// The graph as `own` sees it. Its own `links` count as given. A link between two others counts if both
    /// advertise it, with the worse of their metrics.
    pub fn new(own: Ipv6Addr, links: &BTreeMap<Ipv6Addr, Metric>, states: &LinkStateDb) -> Self {
        let mut names: Vec<Ipv6Addr> = states.iter().map(|state| state.origin).collect();
        names.extend(links.keys().filter(|peer| states.get(**peer).is_none()));
        if states.get(own).is_none() {
            names.push(own);
        }
        names.sort_unstable();
        let mut graph = Self { names, starts: Vec::new(), links: Vec::new() };
        let mut pairs = Vec::new();
        if let Some(start) = graph.place(own) {
            pairs.extend(
                links.iter().filter_map(|(peer, link)| Some((start, graph.place(*peer)?, *link))),
            );
        }
        for state in states.iter().filter(|state| state.origin != own) {
            let Some(one) = graph.place(state.origin) else { continue };
            // Take each pair once, from its lower end.
            for (peer, link) in state.neighbours.range(state.origin..) {
                let theirs = states.get(*peer).and_then(|peer| peer.neighbours.get(&state.origin));
                if let Some(theirs) = theirs
                    && *peer != own
                    && *peer != state.origin
                    && let Some(other) = graph.place(*peer)
                {
                    pairs.push((one, other, link.worse(*theirs)));
                }
            }
        }
        graph.connect(&pairs);
        graph
    }

    /// Stores the pairs by member, in both directions.
    fn connect(&mut self, pairs: &[(usize, usize, Metric)]) {
        let mut starts = vec![0; self.names.len() + 1];
        for (one, other, _) in pairs {
            starts[one + 1] += 1;
            starts[other + 1] += 1;
        }
        for place in 1..starts.len() {
            starts[place] += starts[place - 1];
        }
        let mut next = starts.clone();
        self.links = vec![(0, Metric::from_bits(0)); pairs.len() * 2];
        for &(one, other, link) in pairs {
            for (from, to) in [(one, other), (other, one)] {
                self.links[next[from]] = (to, link);
                next[from] += 1;
            }
        }
        self.starts = starts;
    }

    /// The index of a member.
    pub fn place(&self, name: Ipv6Addr) -> Option<usize> {
        self.names.binary_search(&name).ok()
    }

    /// The member at an index.
    pub fn name(&self, place: usize) -> Ipv6Addr {
        self.names[place]
    }

    /// All members, by index.
    pub fn names(&self) -> &[Ipv6Addr] {
        &self.names
    }

    /// Dijkstra from `start` over paths that cost less than `limit_us`. On a tie the path with fewer hops
    /// wins, then the one with the lower first member.
    pub fn paths(&self, start: usize, limit_us: u64) -> Vec<Option<ShortestPath>> {
        let mut paths: Vec<Option<ShortestPath>> = vec![None; self.names.len()];
        let mut done = vec![false; self.names.len()];
        let rank = |path: &ShortestPath| (path.cost_us, path.hops, path.first);
        let origin = ShortestPath { cost_us: 0, rtt_us: 0, hops: 0, first: start, last: start };
        paths[start] = Some(origin);
        let mut queue = BinaryHeap::from([Reverse((rank(&origin), start))]);
        while let Some(Reverse((_, place))) = queue.pop() {
            let Some(path) = paths[place] else { continue };
            if std::mem::replace(&mut done[place], true) {
                continue;
            }
            for &(next, link) in &self.links[self.starts[place]..self.starts[place + 1]] {
                let longer = ShortestPath {
                    cost_us: path.cost_us + u64::from(link.cost_us()),
                    rtt_us: path.rtt_us + u64::from(link.rtt_us()),
                    hops: path.hops + 1,
                    first: if place == start { next } else { path.first },
                    last: place,
                };
                let better = paths[next].is_none_or(|known| rank(&longer) < rank(&known));
                if better && !done[next] && longer.cost_us < limit_us {
                    paths[next] = Some(longer);
                    queue.push(Reverse((rank(&longer), next)));
                }
            }
        }
        paths
    }
}
