//! Shortest paths over the advertised links, with first hops that do not flap.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use crate::graph::{Graph, ShortestPath};
use crate::link_state::LinkStateDb;
use crate::metric::Metric;

/// How much cheaper a path must be to replace the current one, in microseconds and as a part of its cost.
const GAIN_US: u64 = 2_000;
const GAIN_PART: u64 = 8;
/// How much cheaper a path through others must be to replace the direct link, in microseconds. It costs the
/// others work, and the direct link usually seems worse only because it is busy.
const GAIN_OVER_OWN_US: u64 = 5_000;

/// The route to one destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The neighbour that gets the packets.
    pub first_hop: Ipv6Addr,
    /// Number of links.
    pub hops: u32,
    /// Sum of the links' costs in microseconds.
    pub cost_us: u64,
    /// Sum of the links' round-trip times in microseconds.
    pub rtt_us: u64,
}

/// Routes by destination.
pub type Routes = BTreeMap<Ipv6Addr, Route>;

/// Computes the routes of `own`. Its `links` count as given. A link between two others counts if both
/// advertise it, with the worse of their metrics. A destination keeps its first hop from `before` unless the
/// best path is better by over an eighth and 2 ms (5 ms to leave the direct link, nothing to return to it).
/// The old first hop is kept only if it is closer to the destination than `own`, so members that see the same
/// links never send a packet back and forth.
pub fn compute(
    own: Ipv6Addr,
    links: &BTreeMap<Ipv6Addr, Metric>,
    states: &LinkStateDb,
    before: &Routes,
) -> Routes {
    let graph = Graph::new(own, links, states);
    let Some(start) = graph.place(own) else { return Routes::new() };
    let best = graph.paths(start, u64::MAX);
    let from_hops = paths_from_kept_hops(&graph, &best, links, before);
    let found = graph.names().iter().zip(&best).enumerate().filter(|(place, _)| *place != start);
    let route = |(place, (destination, path)): (usize, (&Ipv6Addr, &Option<ShortestPath>))| {
        let path = (*path)?;
        let kept = before.get(destination).and_then(|old| {
            let rest = from_hops.get(&old.first_hop)?[place]?;
            through(old.first_hop, *links.get(&old.first_hop)?, rest)
                .filter(|kept| rest.cost_us < path.cost_us && is_kept(kept, &path))
        });
        let first_hop = graph.name(path.first);
        let ShortestPath { cost_us, rtt_us, hops, .. } = path;
        Some((*destination, kept.unwrap_or(Route { first_hop, hops, cost_us, rtt_us })))
    };
    found.filter_map(route).collect()
}

/// Whether to keep a route although `best` costs less.
fn is_kept(kept: &Route, best: &ShortestPath) -> bool {
    let gain_us = match (kept.hops, best.hops) {
        (1, _) => GAIN_OVER_OWN_US,
        (_, 1) => return false,
        _ => GAIN_US,
    };
    kept.cost_us <= best.cost_us + (best.cost_us / GAIN_PART).max(gain_us)
}

fn through(first_hop: Ipv6Addr, link: Metric, rest: ShortestPath) -> Option<Route> {
    Some(Route {
        first_hop,
        hops: rest.hops + 1,
        cost_us: rest.cost_us.checked_add(u64::from(link.cost_us()))?,
        rtt_us: rest.rtt_us + u64::from(link.rtt_us()),
    })
}

/// The paths from each current first hop that is not the best one for some destination, computed only as far
/// as needed.
fn paths_from_kept_hops(
    graph: &Graph,
    best: &[Option<ShortestPath>],
    links: &BTreeMap<Ipv6Addr, Metric>,
    before: &Routes,
) -> BTreeMap<Ipv6Addr, Vec<Option<ShortestPath>>> {
    let mut limits: BTreeMap<Ipv6Addr, u64> = BTreeMap::new();
    for (destination, path) in graph.names().iter().zip(best) {
        let (Some(path), Some(old)) = (path, before.get(destination)) else { continue };
        let hop = old.first_hop;
        if hop != graph.name(path.first) && links.contains_key(&hop) {
            let limit = limits.entry(hop).or_default();
            *limit = path.cost_us.max(*limit);
        }
    }
    limits
        .into_iter()
        .filter_map(|(hop, limit_us)| Some((hop, graph.paths(graph.place(hop)?, limit_us))))
        .collect()
}

/// A possible route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlternativeRoute {
    /// The route.
    pub route: Route,
    /// Whether its first hop is closer to the destination. Otherwise it cannot be used.
    pub is_nearer: bool,
    /// The members on the path, including the destination.
    pub path: Vec<Ipv6Addr>,
}

/// The possible routes from `own` to `destination` over each of its `links`, best first.
pub fn alternatives(
    own: Ipv6Addr,
    links: &BTreeMap<Ipv6Addr, Metric>,
    states: &LinkStateDb,
    destination: Ipv6Addr,
) -> Vec<AlternativeRoute> {
    let graph = Graph::new(own, links, states);
    let (Some(start), Some(end)) = (graph.place(own), graph.place(destination)) else {
        return Vec::new();
    };
    // A link costs the same in both directions, so one search from the destination serves all first hops.
    let paths = graph.paths(end, u64::MAX);
    let mut found: Vec<AlternativeRoute> = links
        .iter()
        .filter_map(|(hop, link)| {
            let mut place = graph.place(*hop)?;
            let rest = paths[place]?;
            let route = through(*hop, *link, rest)?;
            let is_nearer = paths[start].is_some_and(|best| rest.cost_us < best.cost_us);
            let mut path = vec![*hop];
            while place != end {
                place = paths[place]?.last;
                path.push(graph.name(place));
            }
            Some(AlternativeRoute { route, is_nearer, path })
        })
        .collect();
    found.sort_by_key(|way| (way.route.cost_us, way.route.hops, way.route.first_hop));
    found
}

#[cfg(test)]
mod tests;
