//! Computes this machine's routes as shortest paths over the advertised links. Hysteresis keeps the
//! first hops from flapping, and a backoff limits how often routes are recomputed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::Ipv6Addr;
use std::ops::Deref;
use std::time::Duration;

use raptor_model::Moment;

use crate::core::Mesh;
use crate::link_state::LinkStateDb;
use crate::metric::Metric;
use crate::output::MeshOutput;

/// The minimum saving, in microseconds, for which a route switches to a cheaper path.
const SWITCH_SAVING_MIN_US: u64 = 2_000;
/// The minimum relative saving for which a route switches to a cheaper path, as a divisor of that
/// path's cost.
const SWITCH_SAVING_DIVISOR: u64 = 8;
/// How much cheaper a path through other members must be to replace the direct link, in
/// microseconds. A detour costs the other members work, and the direct link usually seems worse
/// only because it is busy.
const DETOUR_SAVING_MIN_US: u64 = 5_000;

/// The chosen path to one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The mesh address of the neighbour that packets are sent to.
    pub first_hop: Ipv6Addr,
    /// The number of links on the path.
    pub hops: u32,
    /// The sum of the links' costs, in microseconds.
    pub cost_us: u64,
    /// The sum of the links' round-trip times, in microseconds.
    pub rtt_us: u64,
}

/// The route to each reachable member, keyed by its mesh address.
pub type Routes = BTreeMap<Ipv6Addr, Route>;

/// Computes the routes of the member `own`, whose own links are `links`. A link between two other
/// members counts if both advertise it, with the worse of their metrics.
///
/// A destination keeps its first hop from `before` unless the best path is better by over an eighth
/// and 2 ms (5 ms to leave the direct link, nothing for fewer hops). The old first hop is kept only
/// if it is closer to the destination than `own`, so members that see the same links never send a
/// packet back and forth.
pub fn compute(
    own: Ipv6Addr,
    links: &BTreeMap<Ipv6Addr, Metric>,
    states: &LinkStateDb,
    before: &Routes,
) -> Routes {
    let graph = Graph::new(own, links, states);
    let Some(start) = graph.index(own) else { return Routes::new() };
    let best = graph.paths(start, u64::MAX);
    let from_hops = paths_from_kept_hops(&graph, &best, links, before);

    let mut routes = Routes::new();
    for (index, (destination, path)) in graph.addresses().iter().zip(&best).enumerate() {
        let Some(path) = *path else { continue };
        if index == start {
            continue;
        }

        let kept = before.get(destination).and_then(|old| {
            let rest = from_hops.get(&old.first_hop)?[index]?;
            through(old.first_hop, *links.get(&old.first_hop)?, rest)
                .filter(|kept| rest.cost_us < path.cost_us && is_kept(kept, &path))
        });
        let first_hop = graph.address(path.first);
        let ShortestPath { cost_us, rtt_us, hops, .. } = path;
        routes.insert(*destination, kept.unwrap_or(Route { first_hop, hops, cost_us, rtt_us }));
    }
    routes
}

/// Returns whether to keep the current route `kept`, because `best` is not better by enough to
/// justify a switch.
fn is_kept(kept: &Route, best: &ShortestPath) -> bool {
    // A detour would otherwise outlive its cause: in a fast network no path is ever better by
    // `SWITCH_SAVING_MIN_US`.
    if best.hops < kept.hops {
        return false;
    }
    let gain_us = if kept.hops == 1 { DETOUR_SAVING_MIN_US } else { SWITCH_SAVING_MIN_US };
    kept.cost_us <= best.cost_us + (best.cost_us / SWITCH_SAVING_DIVISOR).max(gain_us)
}

/// Returns the route that takes `link` to `first_hop` and then follows `rest`.
fn through(first_hop: Ipv6Addr, link: Metric, rest: ShortestPath) -> Option<Route> {
    Some(Route {
        first_hop,
        hops: rest.hops + 1,
        cost_us: rest.cost_us.checked_add(u64::from(link.cost_us()))?,
        rtt_us: rest.rtt_us + u64::from(link.rtt_us()),
    })
}

/// Computes the shortest paths from each neighbour that is a route's first hop in `before`, but is
/// no longer its best first hop. The caller needs them to decide whether to keep those routes.
fn paths_from_kept_hops(
    graph: &Graph,
    best: &[Option<ShortestPath>],
    links: &BTreeMap<Ipv6Addr, Metric>,
    before: &Routes,
) -> BTreeMap<Ipv6Addr, Vec<Option<ShortestPath>>> {
    let mut limits: BTreeMap<Ipv6Addr, u64> = BTreeMap::new();
    for (destination, path) in graph.addresses().iter().zip(best) {
        let (Some(path), Some(old)) = (path, before.get(destination)) else { continue };
        let hop = old.first_hop;
        if hop != graph.address(path.first) && links.contains_key(&hop) {
            let limit = limits.entry(hop).or_default();
            *limit = path.cost_us.max(*limit);
        }
    }

    limits
        .into_iter()
        .filter_map(|(hop, limit_us)| Some((hop, graph.paths(graph.index(hop)?, limit_us))))
        .collect()
}

/// The best route to a destination through one particular neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AlternativeRoute {
    pub route: Route,
    /// Whether the first hop is closer to the destination than the start is. Otherwise the route
    /// cannot be used.
    pub is_nearer: bool,
    /// The members on the path, including the destination.
    pub path: Vec<Ipv6Addr>,
}

/// Returns the best route from `own` to `destination` over each of its `links`, the cheapest first.
pub(crate) fn alternatives(
    own: Ipv6Addr,
    links: &BTreeMap<Ipv6Addr, Metric>,
    states: &LinkStateDb,
    destination: Ipv6Addr,
) -> Vec<AlternativeRoute> {
    let graph = Graph::new(own, links, states);
    let (Some(start), Some(end)) = (graph.index(own), graph.index(destination)) else {
        return Vec::new();
    };

    // A link costs the same in both directions, so one search from the destination serves all first
    // hops.
    let paths = graph.paths(end, u64::MAX);
    let mut found: Vec<AlternativeRoute> = links
        .iter()
        .filter_map(|(hop, link)| {
            let mut index = graph.index(*hop)?;
            let rest = paths[index]?;
            let route = through(*hop, *link, rest)?;
            let is_nearer = paths[start].is_some_and(|best| rest.cost_us < best.cost_us);
            let mut path = vec![*hop];
            while index != end {
                index = paths[index]?.last;
                path.push(graph.address(index));
            }
            Some(AlternativeRoute { route, is_nearer, path })
        })
        .collect();

    found.sort_by_key(|alternative| {
        (alternative.route.cost_us, alternative.route.hops, alternative.route.first_hop)
    });
    found
}

/// This machine's current routes, and the backoff for recomputing them.
pub(super) struct RouteTable {
    routes: Routes,
    /// Whether the link state has changed since the routes were computed.
    is_stale: bool,
    /// The earliest time at which stale routes may be recomputed.
    due: Moment,
    /// The current delay between two recomputations.
    pause: Duration,
}

impl Deref for RouteTable {
    type Target = Routes;

    fn deref(&self) -> &Routes {
        &self.routes
    }
}

impl RouteTable {
    pub(super) fn new(now: Moment) -> Self {
        Self { routes: Routes::new(), is_stale: false, due: now, pause: Duration::ZERO }
    }

    pub(super) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// Sets new routes. Returns whether packets to any member take another first hop.
    fn replace(&mut self, routes: Routes) -> bool {
        let is_same = routes.len() == self.routes.len()
            && routes.iter().zip(&self.routes).all(
                |((new_destination, new), (old_destination, old))| {
                    new_destination == old_destination && new.first_hop == old.first_hop
                },
            );
        self.routes = routes;
        self.is_stale = false;
        !is_same
    }

    #[cfg(test)]
    pub(super) fn get_mut(&mut self, destination: &Ipv6Addr) -> Option<&mut Route> {
        self.routes.get_mut(destination)
    }
}

impl Mesh {
    /// Returns the metrics of this machine's links: for each the worse of its two ends, so that
    /// both ends use the same value.
    pub(super) fn link_metrics(&self) -> BTreeMap<Ipv6Addr, Metric> {
        let mut metrics = BTreeMap::new();
        for peer in self.links.live() {
            let Some(live) = self.links.active(*peer) else { continue };
            let own = live.metric();
            let theirs =
                self.link_state.db().get(*peer).map(|state| state.neighbours.get(&self.own));
            let metric = match theirs {
                Some(Some(theirs)) => own.worse(*theirs),
                // The neighbour has withdrawn the link, so it considers it dead.
                Some(None) if live.was_advertised => own.marked_suspect(),
                _ => own,
            };
            metrics.insert(*peer, metric);
        }
        metrics
    }

    /// Recomputes the routes at once, and publishes them to the data plane if a first hop has
    /// changed.
    pub(super) fn refresh_routes(&mut self, now: Moment) {
        let links = self.link_metrics();
        let mut routes = compute(self.own, &links, self.link_state.db(), &self.routes);
        // Another member may advertise a neighbour that this machine does not know yet. There is no
        // route to it.
        routes.retain(|destination, _| self.links.contains_key(destination));

        if self.routes.replace(routes) {
            let hops =
                self.routes.iter().map(|(destination, route)| (*destination, route.first_hop));
            self.plane.set_routes(hops);
            self.outputs.push_back(MeshOutput::RoutesChanged);
        }

        if !self.queue.is_empty() {
            self.flush_queue(now);
        }
        self.schedule_unreachable_dial(now);
        self.schedule_discovery(now);
    }

    /// Recomputes the routes if they are stale, with a backoff while the links keep changing.
    /// Returns when to call again if the recomputation has to wait.
    pub(super) fn refresh_stale_routes(&mut self, now: Moment) -> Option<Moment> {
        if !self.routes.is_stale {
            return None;
        }
        if now < self.routes.due {
            return Some(self.routes.due);
        }

        let min_pause = self.settings.flood_delay;
        let max_pause = self.settings.route_pause_max;
        let is_calm = now.since(self.routes.due) >= max_pause;
        self.routes.pause =
            if is_calm { min_pause } else { (self.routes.pause * 2).clamp(min_pause, max_pause) };
        self.routes.due = now + self.routes.pause;
        self.refresh_routes(now);
        None
    }
}

/// The best path from the start of a search to one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ShortestPath {
    cost_us: u64,
    rtt_us: u64,
    hops: u32,
    /// The index of the first member after the start. The empty path has the index of the start.
    first: usize,
    /// The index of the last member before the end. The empty path has the index of the start.
    last: usize,
}

/// The usable links as dense arrays. Members are identified by their index in the sorted list of
/// addresses. For a thousand members a search takes well under a millisecond.
struct Graph {
    addresses: Vec<Ipv6Addr>,
    /// Where the links of each member begin in `links`, with one extra entry at the end.
    starts: Vec<usize>,
    links: Vec<(usize, Metric)>,
}

impl Graph {
    /// Builds the graph as the member `own` sees it, whose own links are `links`. A link between
    /// two other members counts if both advertise it, with the worse of their metrics.
    fn new(own: Ipv6Addr, links: &BTreeMap<Ipv6Addr, Metric>, states: &LinkStateDb) -> Self {
        let mut addresses: Vec<Ipv6Addr> = states.iter().map(|state| state.origin).collect();
        addresses.extend(links.keys().filter(|peer| states.get(**peer).is_none()));
        if states.get(own).is_none() {
            addresses.push(own);
        }
        addresses.sort_unstable();

        let mut graph = Self { addresses, starts: Vec::new(), links: Vec::new() };
        let mut pairs = Vec::new();
        if let Some(start) = graph.index(own) {
            pairs.extend(
                links.iter().filter_map(|(peer, link)| Some((start, graph.index(*peer)?, *link))),
            );
        }

        for state in states.iter().filter(|state| state.origin != own) {
            let Some(one) = graph.index(state.origin) else { continue };
            // Take each pair once, from its lower end.
            for (peer, link) in state.neighbours.range(state.origin..) {
                let theirs = states.get(*peer).and_then(|peer| peer.neighbours.get(&state.origin));
                if let Some(theirs) = theirs
                    && *peer != own
                    && *peer != state.origin
                    && let Some(other) = graph.index(*peer)
                {
                    pairs.push((one, other, link.worse(*theirs)));
                }
            }
        }

        graph.connect(&pairs);
        graph
    }

    /// Builds the adjacency arrays from a list of links, adding each link in both directions.
    fn connect(&mut self, pairs: &[(usize, usize, Metric)]) {
        let mut starts = vec![0; self.addresses.len() + 1];
        for (one, other, _) in pairs {
            starts[one + 1] += 1;
            starts[other + 1] += 1;
        }
        for index in 1..starts.len() {
            starts[index] += starts[index - 1];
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

    fn index(&self, address: Ipv6Addr) -> Option<usize> {
        self.addresses.binary_search(&address).ok()
    }

    fn address(&self, index: usize) -> Ipv6Addr {
        self.addresses[index]
    }

    fn addresses(&self) -> &[Ipv6Addr] {
        &self.addresses
    }

    /// Returns the shortest path from `start` to each member (Dijkstra), or `None` where no path
    /// costs less than `limit_us`. On a tie the path with fewer hops wins, then the path with the
    /// lower first member.
    fn paths(&self, start: usize, limit_us: u64) -> Vec<Option<ShortestPath>> {
        let mut paths: Vec<Option<ShortestPath>> = vec![None; self.addresses.len()];
        let mut done = vec![false; self.addresses.len()];
        let rank = |path: &ShortestPath| (path.cost_us, path.hops, path.first);
        let origin = ShortestPath { cost_us: 0, rtt_us: 0, hops: 0, first: start, last: start };
        paths[start] = Some(origin);
        let mut queue = BinaryHeap::from([Reverse((rank(&origin), start))]);

        while let Some(Reverse((_, index))) = queue.pop() {
            let Some(path) = paths[index] else { continue };
            if std::mem::replace(&mut done[index], true) {
                continue;
            }

            for &(next, link) in &self.links[self.starts[index]..self.starts[index + 1]] {
                let longer = ShortestPath {
                    cost_us: path.cost_us + u64::from(link.cost_us()),
                    rtt_us: path.rtt_us + u64::from(link.rtt_us()),
                    hops: path.hops + 1,
                    first: if index == start { next } else { path.first },
                    last: index,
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

#[cfg(test)]
mod tests;
