//! Snapshots of a mesh's links, routes and sessions, for status output.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use raptor_model::{Moment, NodeId};
use serde::Serialize;

use crate::core::Mesh;
use crate::data_plane::Suite;
use crate::metric::{HOP_COST_US, Metric};
use crate::nat::NatReport;
use crate::route::{self, Route};

/// A snapshot of one machine's links, routes and sessions.
#[derive(Debug, Clone, PartialEq)]
pub struct MeshReport {
    /// The machine that the report describes.
    pub node: NodeId,
    /// The links that are up, one for each neighbour.
    pub links: Vec<LinkReport>,
    /// The routes to all reachable members, sorted by destination.
    pub routes: Vec<RouteReport>,
    /// The NAT in front of the machine.
    pub nat: NatReport,
    /// The current end-to-end sessions, at most one for each member.
    pub sessions: Vec<SessionReport>,
    /// The counters of link-state flooding.
    pub flood: AdvertisementReport,
}

/// Counters of the link-state advertisements that a machine has signed, sent and received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct AdvertisementReport {
    /// The number of advertisements that this machine has signed.
    pub own: u64,
    /// The number of this machine's advertisements that were triggered by changed link costs.
    pub own_costs: u64,
    /// The number of advertisements sent to neighbours, including forwarded advertisements.
    pub sent: u64,
    /// The total size of the sent advertisements in bytes.
    pub bytes_sent: u64,
    /// The number of advertisements received, including duplicates.
    pub received: u64,
    /// The number of received advertisements that were new and valid.
    pub new: u64,
}

impl MeshReport {
    /// Returns the route to `destination`, or `None` if it is unreachable.
    pub fn route(&self, destination: NodeId) -> Option<&RouteReport> {
        let index =
            self.routes.binary_search_by_key(&destination, |route| route.destination).ok()?;
        self.routes.get(index)
    }
}

/// The state and the traffic of a direct link to one neighbour.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkReport {
    /// The neighbour at the other end.
    pub peer: NodeId,
    /// The UDP address that the neighbour's packets come from.
    pub endpoint: SocketAddr,
    /// The length of the longest IP packet that the path delivers, in bytes.
    pub mtu: usize,
    /// The smoothed round-trip time in milliseconds, or `None` before the first pong.
    pub rtt_ms: Option<f64>,
    /// Mean deviation of the round-trip time in milliseconds.
    pub deviation_ms: Option<f64>,
    /// The fraction of the neighbour's packets that is lost, or `None` until enough packets have
    /// been counted.
    pub loss: Option<f64>,
    /// The cost that routing assigns to the link.
    pub cost: CostReport,
    /// When the link became suspect, or `None` if this machine considers it healthy.
    pub suspect_since: Option<Moment>,
    /// When the link came up.
    pub since: Moment,
    /// Whether this machine has selected the peer as a neighbour.
    pub wanted: bool,
    /// The bytes sent over the link, in control and data packets.
    pub bytes_sent: u64,
    /// The bytes received over the link, in control and data packets.
    pub bytes_received: u64,
    /// The number of control and data packets sent over the link.
    pub packets_sent: u64,
    /// The number of control and data packets received over the link.
    pub packets_received: u64,
}

/// The cost of a link in milliseconds, as the worse of its two ends advertises it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct CostReport {
    /// The sum of the round-trip time, the cost of loss and the cost of the hop.
    pub total_ms: f64,
    /// The advertised round-trip time.
    pub rtt_ms: f64,
    /// The cost of packet loss, or 10,000 for a suspect link.
    pub loss_ms: f64,
    /// The cost of a hop, the same for every link.
    pub hop_ms: f64,
    /// Whether one end suspects the link, or the neighbour does not advertise it.
    pub is_suspect: bool,
}

impl CostReport {
    fn new(metric: Metric) -> Self {
        Self {
            total_ms: millis(metric.cost_us().into()),
            rtt_ms: millis(metric.rtt_us().into()),
            loss_ms: millis(metric.loss_cost_us().into()),
            hop_ms: millis(HOP_COST_US.into()),
            is_suspect: metric.is_suspect(),
        }
    }
}

/// A summary of the end-to-end session with one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionReport {
    pub peer: NodeId,
    pub suite: Suite,
    pub since: Moment,
}

/// A route from this machine to one member.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RouteReport {
    /// The member that the route leads to.
    pub destination: NodeId,
    /// The neighbour that packets are sent to. On a direct route, this is the destination.
    pub first_hop: NodeId,
    /// The number of links on the path.
    pub hops: u32,
    /// Sum of the links' advertised costs in milliseconds; see [`CostReport`].
    pub cost_ms: f64,
    /// The sum of the links' advertised round-trip times in milliseconds.
    pub rtt_ms: f64,
}

/// The best route to a destination through one particular neighbour.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct AlternativeReport {
    #[serde(flatten)]
    pub route: RouteReport,
    /// The members on the path, including the destination.
    pub path: Vec<NodeId>,
    /// Whether this is the route that packets currently take.
    pub is_chosen: bool,
    /// Whether the first hop is closer to the destination than this machine. Otherwise packets
    /// could loop back, so the route cannot be used.
    pub is_nearer: bool,
}

impl Mesh {
    /// Returns the members with a working link to this member. This is much cheaper than
    /// [`Self::report`].
    pub fn neighbours(&self) -> impl Iterator<Item = NodeId> {
        self.links.live().iter().filter_map(|peer| Some(self.links.get(peer)?.id))
    }

    /// Returns each neighbour with the UDP address from which its authenticated packets arrive.
    pub fn link_endpoints(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.links.live().iter().filter_map(|peer| {
            let link = self.links.get(peer)?;
            Some((link.id, link.live.as_ref()?.endpoint.remote))
        })
    }

    /// Returns a snapshot of this machine's links, routes and sessions.
    pub fn report(&self) -> MeshReport {
        let metrics = self.link_metrics();
        let links = metrics.iter().filter_map(|(peer, metric)| {
            let link = self.links.get(peer)?;
            let live = link.live.as_ref()?;
            let carried = live.traffic.counts();
            Some(LinkReport {
                peer: link.id,
                endpoint: live.endpoint.remote,
                mtu: live.mtu.outcome().mtu,
                rtt_ms: live.quality.rtt_us().map(|rtt| millis(rtt.into())),
                deviation_ms: live.quality.deviation_us().map(|rtt| millis(rtt.into())),
                loss: live.quality.loss(),
                cost: CostReport::new(*metric),
                suspect_since: live.quality.suspect_since(),
                since: live.since,
                wanted: self.wants_link(*peer),
                bytes_sent: live.bytes_sent + carried.bytes_sent,
                bytes_received: live.bytes_received + carried.bytes_received,
                packets_sent: live.packets_sent + carried.packets_sent,
                packets_received: live.packets_received + carried.packets_received,
            })
        });

        let mut routes: Vec<RouteReport> = self
            .routes
            .iter()
            .filter_map(|(destination, route)| self.report_route(*destination, route))
            .collect();
        routes.sort_unstable_by_key(|route| route.destination);

        let sessions = self.peer_sessions.iter().filter_map(|(address, peer_session)| {
            let current = peer_session.current.as_ref()?;
            let suite = current.suite;
            let since = current.created_at;
            Some(SessionReport { peer: self.links.get(address)?.id, suite, since })
        });

        let links = links.collect();
        let sessions = sessions.collect();
        let nat = self.nat();
        let flood = self.link_state.counts();
        MeshReport { node: self.key.node_id(), links, routes, sessions, flood, nat }
    }

    /// Returns the best route to `destination` through each neighbour, the cheapest first.
    pub fn alternatives(&self, destination: NodeId) -> Vec<AlternativeReport> {
        let address = destination.address();
        let chosen = self.routes.get(&address).map(|route| route.first_hop);
        let links = self.link_metrics();
        route::alternatives(self.own, &links, self.link_state.db(), address)
            .into_iter()
            .filter_map(|alternative| {
                let name = |member: &Ipv6Addr| match member {
                    own if *own == self.own => Some(self.key.node_id()),
                    member => self.links.get(member).map(|link| link.id),
                };
                Some(AlternativeReport {
                    route: self.report_route(address, &alternative.route)?,
                    path: alternative.path.iter().filter_map(name).collect(),
                    is_chosen: chosen == Some(alternative.route.first_hop),
                    is_nearer: alternative.is_nearer,
                })
            })
            .collect()
    }

    fn report_route(&self, destination: Ipv6Addr, route: &Route) -> Option<RouteReport> {
        Some(RouteReport {
            destination: self.links.get(&destination)?.id,
            first_hop: self.links.get(&route.first_hop)?.id,
            hops: route.hops,
            cost_ms: millis(route.cost_us),
            rtt_ms: millis(route.rtt_us),
        })
    }
}

fn millis(micros: u64) -> f64 {
    Duration::from_micros(micros).as_secs_f64() * 1_000.0
}
