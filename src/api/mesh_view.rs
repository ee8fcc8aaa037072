//! The mesh as one member sees it: its links, its routes, and the reason for each route. Pure.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use raptor_mesh::{CostReport, LinkReport, MeshReport, RouteReport};
use raptor_model::{LinkMode, Moment, Name, NatKind, NodeId, Status, Timestamp};
use serde::{Deserialize, Serialize};

/// `GET /v1/mesh`. The keys are stable (`raptor net links -o json`). Unknown values are null.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MeshView {
    /// The member's name.
    pub node: Name,
    /// Its node id.
    pub id: NodeId,
    /// Its mesh address.
    pub address: Ipv6Addr,
    /// Its endpoints.
    pub endpoints: Vec<SocketAddr>,
    /// The kind of NAT in front of it.
    pub nat: Option<String>,
    /// Its link mode.
    #[serde(default)]
    pub link_mode: LinkMode,
    /// Its parent, if the link mode is `leaf`.
    #[serde(default)]
    pub parent: Option<Name>,
    /// Working links, by the neighbour's name.
    pub links: Vec<LinkView>,
    /// The routes to all other members, by name.
    pub routes: Vec<RouteView>,
}

/// A working link.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkView {
    /// The neighbour's name.
    pub node: Name,
    /// Its node id.
    pub id: NodeId,
    /// Its UDP address.
    pub endpoint: SocketAddr,
    /// The longest IP packet that is sent without fragmentation, in bytes.
    #[serde(default)]
    pub mtu: usize,
    /// Smoothed round-trip time in milliseconds.
    pub rtt_ms: Option<f64>,
    /// Share of the neighbour's datagrams that is lost: 0.0 to 1.0.
    pub loss: Option<f64>,
    /// Mean deviation of the round-trip time in milliseconds.
    pub rtt_deviation_ms: Option<f64>,
    /// The link's cost for routing in milliseconds: round-trip time, loss, and a fixed part.
    pub cost_ms: f64,
    /// True if one of the two members suspects that the link is dead. Routes avoid it then.
    pub suspect: bool,
    /// True if this machine selected the link itself.
    pub wanted: bool,
    /// When the link came up.
    pub since: Timestamp,
    /// Bytes of datagrams sent.
    pub bytes_sent: u64,
    /// Bytes of datagrams received.
    pub bytes_received: u64,
    /// Datagrams sent.
    pub packets_sent: u64,
    /// Datagrams received.
    pub packets_received: u64,
}

/// The route to one member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteView {
    /// The member's name.
    pub node: Name,
    /// Its node id.
    pub id: NodeId,
    /// Its mesh address.
    pub address: Ipv6Addr,
    /// Its status.
    pub status: Status,
    /// The kind of NAT in front of it.
    #[serde(default)]
    pub nat: NatKind,
    /// Its link mode.
    #[serde(default)]
    pub link_mode: LinkMode,
    /// The first hop; `None` for a direct route or no route.
    pub via: Option<Name>,
    /// Number of links on the route; `None` without a route.
    pub hops: Option<u32>,
    /// The route's cost in milliseconds: the sum of its links' costs.
    pub cost_ms: Option<f64>,
    /// The sum of the links' round-trip times, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// Why this route was chosen, as a sentence.
    pub reason: String,
}

/// A member, as known from outside the mesh.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberDetails {
    /// Its name.
    pub name: Name,
    /// Its status.
    pub status: Status,
    /// The kind of NAT in front of it.
    pub nat: NatKind,
    /// Its link mode.
    pub link_mode: LinkMode,
}

/// The time of the view, on both clocks.
#[derive(Debug, Clone, Copy)]
pub struct ViewTime {
    /// Monotonic time.
    pub now: Moment,
    /// Wall clock.
    pub wall: Timestamp,
}

/// The input for a view.
pub struct MeshViewInput<'a> {
    /// The report of the mesh.
    pub report: &'a MeshReport,
    /// The members.
    pub members: &'a BTreeMap<NodeId, MemberDetails>,
    /// The endpoints of this machine.
    pub endpoints: &'a [SocketAddr],
    /// Its link mode.
    pub link_mode: LinkMode,
    /// Its parent.
    pub parent: Option<NodeId>,
    /// The time.
    pub clocks: ViewTime,
}

impl MeshView {
    /// Creates the view.
    pub fn new(sources: &MeshViewInput<'_>) -> Self {
        let MeshViewInput { report, members, endpoints, link_mode, parent, clocks } = *sources;
        let mut links: Vec<LinkView> =
            report.links.iter().map(|link| link_view(link, members, clocks)).collect();
        links.sort_by(|one, other| one.node.cmp(&other.node));
        let others = members.iter().filter(|(id, _)| **id != report.node);
        let mut routes: Vec<RouteView> =
            others.map(|(id, known)| route_view(*id, known, report, members)).collect();
        routes.sort_by(|one, other| one.node.cmp(&other.node));
        Self {
            node: name(report.node, members),
            id: report.node,
            address: report.node.address(),
            endpoints: endpoints.to_vec(),
            nat: Some(report.nat.kind.to_string()),
            link_mode,
            parent: parent.map(|parent| name(parent, members)),
            links,
            routes,
        }
    }
}

/// A member's name; its shortened id if it was just evicted.
fn name(id: NodeId, members: &BTreeMap<NodeId, MemberDetails>) -> Name {
    members.get(&id).map_or_else(|| Name::from_hostname(&id.short()), |known| known.name.clone())
}

fn link_view(
    link: &LinkReport,
    members: &BTreeMap<NodeId, MemberDetails>,
    clocks: ViewTime,
) -> LinkView {
    let age = clocks.now.since(link.since);
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    LinkView {
        node: name(link.peer, members),
        id: link.peer,
        endpoint: link.endpoint,
        mtu: link.mtu,
        rtt_ms: link.rtt_ms,
        loss: link.loss,
        rtt_deviation_ms: link.deviation_ms,
        cost_ms: link.cost.total_ms,
        suspect: link.cost.is_suspect,
        wanted: link.wanted,
        since: Timestamp::from_millis(clocks.wall.as_millis().saturating_sub(age_ms)),
        bytes_sent: link.bytes_sent,
        bytes_received: link.bytes_received,
        packets_sent: link.packets_sent,
        packets_received: link.packets_received,
    }
}

fn route_view(
    id: NodeId,
    known: &MemberDetails,
    report: &MeshReport,
    members: &BTreeMap<NodeId, MemberDetails>,
) -> RouteView {
    let route = report.route(id);
    let link = report.links.iter().find(|link| link.peer == id);
    RouteView {
        node: known.name.clone(),
        id,
        address: id.address(),
        status: known.status,
        nat: known.nat,
        link_mode: known.link_mode,
        via: route
            .filter(|route| route.first_hop != id)
            .map(|route| name(route.first_hop, members)),
        hops: route.map(|route| route.hops),
        cost_ms: route.map(|route| route.cost_ms),
        rtt_ms: route.map(|route| route.rtt_ms),
        reason: reason(route, link, known, members),
    }
}

fn reason(
    route: Option<&RouteReport>,
    link: Option<&LinkReport>,
    known: &MemberDetails,
    members: &BTreeMap<NodeId, MemberDetails>,
) -> String {
    let Some(route) = route else {
        return match known.status {
            Status::Alive | Status::Suspect => "no path: nobody has a link to it".to_owned(),
            Status::Failed => "no path: it failed".to_owned(),
            Status::Left => "no path: it left".to_owned(),
            Status::Booting => "no path: it has not been seen yet".to_owned(),
        };
    };
    if route.first_hop == route.destination {
        return "direct link".to_owned();
    }
    let via = name(route.first_hop, members);
    let Some(link) = link else {
        let why = match known.link_mode {
            LinkMode::Full => "no direct link",
            LinkMode::Outbound => "outbound: it accepts no links",
            LinkMode::Leaf => "leaf: it only links to its parent",
        };
        return format!("{why}; best path through {via}");
    };
    if link.cost.is_suspect {
        return format!("through {via}: the direct link seems to be dead");
    }
    let CostReport { total_ms, loss_ms, .. } = link.cost;
    let (cost, loss) = (route.cost_ms, if loss_ms > 0.0 { ", including loss" } else { "" });
    format!(
        "faster through {via} ({cost:.1} ms) than over the direct link ({total_ms:.1} ms{loss})"
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raptor_mesh::{AdvertisementReport, NatReport};
    use raptor_model::identity::testing::key;

    use super::*;

    fn id(index: u64) -> NodeId {
        key(index).node_id()
    }

    fn link(peer: u64, rtt_ms: f64, loss_ms: f64, is_suspect: bool) -> LinkReport {
        let total_ms = rtt_ms + loss_ms + 1.0;
        LinkReport {
            peer: id(peer),
            endpoint: "192.0.2.1:4863".parse().unwrap(),
            mtu: 1_500,
            rtt_ms: Some(rtt_ms),
            deviation_ms: None,
            loss: None,
            cost: CostReport { total_ms, rtt_ms, loss_ms, hop_ms: 1.0, is_suspect },
            suspect_since: None,
            since: Moment::at(Duration::from_secs(7)),
            wanted: true,
            bytes_sent: 1,
            bytes_received: 2,
            packets_sent: 3,
            packets_received: 4,
        }
    }

    fn route(destination: u64, first_hop: u64, hops: u32) -> RouteReport {
        RouteReport {
            destination: id(destination),
            first_hop: id(first_hop),
            hops,
            cost_ms: 5.0,
            rtt_ms: 3.0,
        }
    }

    #[test]
    fn mesh_view_explains_the_path_to_every_member() {
        let links = vec![
            link(1, 0.5, 0.0, false),
            link(2, 40.0, 0.0, false),
            link(5, 0.5, 9.0, false),
            link(6, 0.5, 0.0, true),
        ];
        let to = [(1, 1, 1), (2, 1, 2), (3, 1, 2), (5, 1, 2), (6, 1, 2), (7, 1, 2), (8, 1, 3)];
        let mut routes = to.map(|(to, hop, hops)| route(to, hop, hops)).to_vec();
        routes.sort_by_key(|route| route.destination);
        let (nat, flood) = (NatReport::default(), AdvertisementReport::default());
        let report = MeshReport { node: id(0), links, routes, nat, sessions: Vec::new(), flood };
        let mut status = [Status::Alive; 9];
        status[4] = Status::Failed;
        let mut link_mode = [LinkMode::Full; 9];
        (link_mode[7], link_mode[8]) = (LinkMode::Outbound, LinkMode::Leaf);
        let members =
            status.into_iter().zip(link_mode).zip(0..).map(|((status, link_mode), index)| {
                let name = format!("m{index}").parse().unwrap();
                (id(index), MemberDetails { name, status, nat: NatKind::Easy, link_mode })
            });
        let (now, wall) = (Moment::at(Duration::from_secs(10)), Timestamp::from_millis(1_000_000));
        let clocks = ViewTime { now, wall };
        let view = MeshView::new(&MeshViewInput {
            report: &report,
            members: &members.collect(),
            endpoints: &[],
            link_mode: LinkMode::Leaf,
            parent: Some(id(1)),
            clocks,
        });
        assert_eq!(view.node.as_str(), "m0");
        assert_eq!(view.parent.as_ref().map(Name::as_str), Some("m1"));
        assert!(view.links.iter().all(|link| link.since == Timestamp::from_millis(997_000)));
        let shown: Vec<(&str, Option<&str>, Option<u32>, &str)> = view
            .routes
            .iter()
            .map(|route| {
                let via = route.via.as_ref().map(Name::as_str);
                (route.node.as_str(), via, route.hops, route.reason.as_str())
            })
            .collect();
        assert_eq!(
            shown,
            [
                ("m1", None, Some(1), "direct link"),
                (
                    "m2",
                    Some("m1"),
                    Some(2),
                    "faster through m1 (5.0 ms) than over the direct link (41.0 ms)"
                ),
                ("m3", Some("m1"), Some(2), "no direct link; best path through m1"),
                ("m4", None, None, "no path: it failed"),
                (
                    "m5",
                    Some("m1"),
                    Some(2),
                    "faster through m1 (5.0 ms) than over the direct link (10.5 ms, including loss)"
                ),
                ("m6", Some("m1"), Some(2), "through m1: the direct link seems to be dead"),
                ("m7", Some("m1"), Some(2), "outbound: it accepts no links; best path through m1"),
                (
                    "m8",
                    Some("m1"),
                    Some(3),
                    "leaf: it only links to its parent; best path through m1"
                ),
            ]
        );
    }
}
