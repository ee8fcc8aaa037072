//! Reports about the state of a mesh.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use raptor_model::{Moment, NodeId};
use serde::Serialize;

use crate::core::Mesh;
use crate::data_plane::Suite;
use crate::metric::{HOP_COST_US, Metric};
use crate::nat::NatReport;
use crate::route::{self, Route};

#[derive(Debug, Clone, PartialEq)]
pub struct MeshReport {
    pub node: NodeId,
    /// Working links, by neighbour.
    pub links: Vec<LinkReport>,
    /// Routes to reachable members, by destination.
    pub routes: Vec<RouteReport>,
    pub nat: NatReport,
    /// End-to-end sessions, by member.
    pub sessions: Vec<SessionReport>,
    pub flood: AdvertisementReport,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct AdvertisementReport {
    /// Signed by this machine.
    pub own: u64,
    /// Those caused by changed costs.
    pub own_costs: u64,
    /// Sent to neighbours, this machine's own and others'.
    pub sent: u64,
    pub bytes_sent: u64,
    pub received: u64,
    /// Those that were new and valid.
    pub new: u64,
}

impl MeshReport {
    pub fn route(&self, destination: NodeId) -> Option<&RouteReport> {
        let place = self.routes.binary_search_by_key(&destination, |route| route.destination);
        place.ok().and_then(|place| self.routes.get(place))
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct LinkReport {
    pub peer: NodeId,
    pub endpoint: SocketAddr,
    pub mtu: usize,
    /// Smoothed round-trip time in milliseconds; none before the first pong.
    pub rtt_ms: Option<f64>,
    /// Mean deviation of the round-trip time in milliseconds.
    pub deviation_ms: Option<f64>,
    /// The part of the neighbour's packets that is lost, 0.0 to 1.0; None before enough packets were counted.
    pub loss: Option<f64>,
    pub cost: CostReport,
    pub suspect_since: Option<Moment>,
    pub since: Moment,
    /// Whether this machine's own selection keeps it.
    pub wanted: bool,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub packets_sent: u64,
    pub packets_received: u64,
}

/// The cost of a link in milliseconds, as the worse of its two ends advertises it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct CostReport {
    pub total_ms: f64,
    /// The advertised round-trip time.
    pub rtt_ms: f64,
    /// The cost of lost packets; 10,000 for a suspect link.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionReport {
    pub peer: NodeId,
    pub suite: Suite,
    pub since: Moment,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RouteReport {
    pub destination: NodeId,
    /// The neighbour that forwards the packets; the member itself if the link is direct.
    pub first_hop: NodeId,
    pub hops: u32,
    /// Sum of the links' advertised costs in milliseconds; see [`CostReport`].
    pub cost_ms: f64,
    /// Sum of their advertised round-trip times in milliseconds.
    pub rtt_ms: f64,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct AlternativeReport {
    #[serde(flatten)]
    pub route: RouteReport,
    /// The members on the path, including the destination.
    pub path: Vec<NodeId>,
    /// Whether packets use it.
    pub is_chosen: bool,
    /// Whether its first hop is closer to the destination than this machine. Otherwise packets could come
    /// back, so the route cannot be used.
    pub is_nearer: bool,
}

impl Mesh {
    /// Returns the members with a working link to this member. This is much cheaper than [`Self::report`].
    pub fn neighbours(&self) -> impl Iterator<Item = NodeId> {
        self.links.live().iter().filter_map(|peer| Some(self.links.get(peer)?.id))
    }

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
                wanted: self.keeps(*peer),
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
            let (suite, since) = (current.suite, current.created_at);
            Some(SessionReport { peer: self.links.get(address)?.id, suite, since })
        });
        let (links, sessions, nat) = (links.collect(), sessions.collect(), self.nat());
        let flood = self.link_state.counts();
        MeshReport { node: self.key.node_id(), links, routes, sessions, flood, nat }
    }

    /// The possible routes to `destination` over each link, best first.
    pub fn alternatives(&self, destination: NodeId) -> Vec<AlternativeReport> {
        let address = destination.address();
        let chosen = self.routes.get(&address).map(|route| route.first_hop);
        let links = self.link_metrics();
        route::alternatives(self.own, &links, self.link_state.db(), address)
            .into_iter()
            .filter_map(|way| {
                let name = |member: &Ipv6Addr| match member {
                    own if *own == self.own => Some(self.key.node_id()),
                    member => self.links.get(member).map(|link| link.id),
                };
                Some(AlternativeReport {
                    route: self.report_route(address, &way.route)?,
                    path: way.path.iter().filter_map(name).collect(),
                    is_chosen: chosen == Some(way.route.first_hop),
                    is_nearer: way.is_nearer,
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
