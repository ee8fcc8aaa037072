//! Describes the mesh as one member sees it: its links, its routes, and the reason for each route.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use raptor_mesh::{CostReport, LinkReport, MeshReport, RouteReport};
use raptor_model::{LinkMode, Moment, Name, NatKind, NodeId, Status, Timestamp};
use serde::{Deserialize, Serialize};

/// One member's links and routes in the mesh, as `GET /v1/mesh` returns them.
///
/// The JSON keys are stable, because `raptor net links -o json` prints them. Unknown values are
/// `null`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MeshView {
    /// The name of the member whose view this is.
    pub node: Name,
    /// The member's node id.
    pub id: NodeId,
    /// The member's IPv6 address inside the mesh.
    pub address: Ipv6Addr,
    /// The member's UDP addresses.
    pub endpoints: Vec<SocketAddr>,
    /// The kind of NAT in front of the member.
    pub nat: Option<String>,
    /// Which links the member opens and accepts.
    #[serde(default)]
    pub link_mode: LinkMode,
    /// The only neighbour of the member, if its link mode is `leaf`.
    #[serde(default)]
    pub parent: Option<Name>,
    /// The member's working links, sorted by the neighbour's name.
    pub links: Vec<LinkView>,
    /// The routes to all other members, sorted by name.
    pub routes: Vec<RouteView>,
}

/// A working direct link to a neighbour in the mesh, with its statistics.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkView {
    /// The neighbour's name.
    pub node: Name,
    /// The neighbour's node id.
    pub id: NodeId,
    /// The neighbour's UDP address.
    pub endpoint: SocketAddr,
    /// The longest IP packet that is sent without fragmentation, in bytes.
    #[serde(default)]
    pub mtu: usize,
    /// The smoothed round-trip time, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// The fraction of the neighbour's datagrams that are lost, from 0.0 to 1.0.
    pub loss: Option<f64>,
    /// The mean deviation of the round-trip time, in milliseconds.
    pub rtt_deviation_ms: Option<f64>,
    /// The link's routing cost in milliseconds: the round-trip time, plus a penalty for loss, plus
    /// a fixed cost per hop.
    pub cost_ms: f64,
    /// True if either member suspects that the link is dead. Routes then avoid the link.
    pub suspect: bool,
    /// True if this member chose to have the link, and false if only the neighbour did.
    pub wanted: bool,
    /// When the link came up.
    pub since: Timestamp,
    /// The total size of the datagrams sent over the link.
    pub bytes_sent: u64,
    /// The total size of the datagrams received over the link.
    pub bytes_received: u64,
    /// The number of datagrams sent over the link.
    pub packets_sent: u64,
    /// The number of datagrams received over the link.
    pub packets_received: u64,
}

/// The route through the mesh to one other member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteView {
    /// The name of the destination member.
    pub node: Name,
    /// The destination's node id.
    pub id: NodeId,
    /// The destination's IPv6 address inside the mesh.
    pub address: Ipv6Addr,
    /// The destination's status according to gossip.
    pub status: Status,
    /// The kind of NAT in front of the destination.
    #[serde(default)]
    pub nat: NatKind,
    /// Which links the destination opens and accepts.
    #[serde(default)]
    pub link_mode: LinkMode,
    /// The first hop, or `None` if the route is direct or there is no route.
    pub via: Option<Name>,
    /// The number of links on the route, or `None` if there is no route.
    pub hops: Option<u32>,
    /// The route's cost in milliseconds: the sum of its links' costs.
    pub cost_ms: Option<f64>,
    /// The sum of the links' round-trip times, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// Why this route was chosen, as a sentence.
    pub reason: String,
}

/// The details of a member that a [`MeshView`] shows but the mesh itself does not know.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberDetails {
    /// The member's name.
    pub name: Name,
    /// The member's status according to gossip.
    pub status: Status,
    /// The kind of NAT in front of the member.
    pub nat: NatKind,
    /// Which links the member opens and accepts.
    pub link_mode: LinkMode,
}

/// The current time on both the monotonic clock and the wall clock, for converting between them.
#[derive(Debug, Clone, Copy)]
pub struct ClockReadings {
    /// The current time on the monotonic clock.
    pub now: Moment,
    /// The current time on the wall clock.
    pub wall: Timestamp,
}

/// The data from which [`MeshView::new`] builds a view.
pub struct MeshViewInput<'a> {
    /// The links and routes that the mesh reports.
    pub report: &'a MeshReport,
    /// The details of every member, by node id.
    pub members: &'a BTreeMap<NodeId, MemberDetails>,
    /// The UDP addresses of this member.
    pub endpoints: &'a [SocketAddr],
    /// Which links this member opens and accepts.
    pub link_mode: LinkMode,
    /// The only neighbour of this member, if its link mode is `leaf`.
    pub parent: Option<NodeId>,
    /// The time at which the view is built.
    pub clocks: ClockReadings,
}

impl MeshView {
    /// Builds the view by adding the members' names and an explanation of each route to the mesh's
    /// report.
    pub fn new(input: &MeshViewInput<'_>) -> Self {
        let MeshViewInput { report, members, endpoints, link_mode, parent, clocks } = *input;

        let mut links: Vec<LinkView> =
            report.links.iter().map(|link| link_view(link, members, clocks)).collect();
        links.sort_by(|left, right| left.node.cmp(&right.node));

        let others = members.iter().filter(|(id, _)| **id != report.node);
        let mut routes: Vec<RouteView> =
            others.map(|(id, details)| route_view(*id, details, report, members)).collect();
        routes.sort_by(|left, right| left.node.cmp(&right.node));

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

/// Returns the name of the member `id`, or its shortened id if the member has just been evicted.
fn name(id: NodeId, members: &BTreeMap<NodeId, MemberDetails>) -> Name {
    members
        .get(&id)
        .map_or_else(|| Name::from_hostname(&id.short()), |details| details.name.clone())
}

fn link_view(
    link: &LinkReport,
    members: &BTreeMap<NodeId, MemberDetails>,
    clocks: ClockReadings,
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
    details: &MemberDetails,
    report: &MeshReport,
    members: &BTreeMap<NodeId, MemberDetails>,
) -> RouteView {
    let route = report.route(id);
    let link = report.links.iter().find(|link| link.peer == id);
    RouteView {
        node: details.name.clone(),
        id,
        address: id.address(),
        status: details.status,
        nat: details.nat,
        link_mode: details.link_mode,
        via: route
            .filter(|route| route.first_hop != id)
            .map(|route| name(route.first_hop, members)),
        hops: route.map(|route| route.hops),
        cost_ms: route.map(|route| route.cost_ms),
        rtt_ms: route.map(|route| route.rtt_ms),
        reason: reason(route, link, details, members),
    }
}

/// Explains in one sentence why the mesh uses `route` to reach a member, or why there is no route.
fn reason(
    route: Option<&RouteReport>,
    link: Option<&LinkReport>,
    details: &MemberDetails,
    members: &BTreeMap<NodeId, MemberDetails>,
) -> String {
    let Some(route) = route else {
        return match details.status {
            Status::Alive | Status::Suspect => "no path: no member has a link to it".to_owned(),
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
        let cause = match details.link_mode {
            LinkMode::Full => "no direct link",
            LinkMode::Outbound => "outbound: it accepts no links",
            LinkMode::Leaf => "leaf: it only links to its parent",
        };
        return format!("{cause}; best path through {via}");
    };
    if link.cost.is_suspect {
        return format!("through {via}: the direct link seems to be dead");
    }

    let CostReport { total_ms, loss_ms, .. } = link.cost;
    let cost = route.cost_ms;
    let loss = if loss_ms > 0.0 { ", including loss" } else { "" };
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
        let nat = NatReport::default();
        let flood = AdvertisementReport::default();
        let report = MeshReport { node: id(0), links, routes, nat, sessions: Vec::new(), flood };
        let mut status = [Status::Alive; 9];
        status[4] = Status::Failed;
        let mut link_mode = [LinkMode::Full; 9];
        link_mode[7] = LinkMode::Outbound;
        link_mode[8] = LinkMode::Leaf;
        let members =
            status.into_iter().zip(link_mode).zip(0..).map(|((status, link_mode), index)| {
                let name = format!("m{index}").parse().unwrap();
                (id(index), MemberDetails { name, status, nat: NatKind::Easy, link_mode })
            });
        let now = Moment::at(Duration::from_secs(10));
        let wall = Timestamp::from_millis(1_000_000);
        let clocks = ClockReadings { now, wall };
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
