//! Network diagnostics: links and routes, pings between members, and metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::metrics::count_to_sample_value;
use raptor_api::{
    AgentError, ClockReadings, EchoReply, EchoReport, EchoRequest, GraphLink, MemberDetails,
    MeshGraph, MeshView, MeshViewInput, MetricFamily, MetricKind,
};
use raptor_machines::machine_facts;
use raptor_mesh::{AdvertisementReport, ECHO_TTL_MAX, EchoToken, SendError};
use raptor_model::{MemberRecord, NodeId, PROTOCOL, RELEASE_VERSION, Status};
use raptor_sys::clock::wall_clock;

use crate::cluster::handle::ReplySender;
use crate::net::dns::answer::DnsZone;
use crate::node::Core;

const PENDING_PINGS_MAX: usize = 256;

impl Core {
    pub(crate) fn mesh_view(&self) -> MeshView {
        let members = self.known_members();
        MeshView::new(&MeshViewInput {
            report: &self.parts.mesh.report(),
            members: &members,
            endpoints: &self.endpoints(),
            link_mode: self.parts.link_policy.link_mode,
            parent: self.leaf_parent(),
            clocks: ClockReadings { now: self.now(), wall: wall_clock() },
        })
    }

    pub(crate) fn mesh_graph(&self) -> MeshGraph {
        let members = &self.document_members().members;
        let graph = self.parts.mesh.graph(members.keys().copied().collect());
        let ring = graph.members.iter().filter_map(|node| Some(members.get(node)?.name.clone()));
        let links = graph.links.iter().map(|&(a, b, metric)| {
            let rtt_ms = Some(f64::from(metric.rtt_us()) / 1_000.0);
            GraphLink { a, b, rtt_ms, suspect: metric.is_suspect() }
        });
        MeshGraph { ring: ring.collect(), links: links.collect() }
    }

    /// Signals the clients that watch the cluster to read it again.
    pub(crate) fn wake_watchers(&self) {
        // Sending fails only if no client is watching.
        let _ = self.parts.features.watchers.send(());
    }

    fn known_members(&self) -> BTreeMap<NodeId, MemberDetails> {
        let me = self.me();
        let known = |(node, admission): (&NodeId, &MemberRecord)| {
            let status =
                if *node == me { Some(Status::Alive) } else { self.parts.gossip.status(*node) };
            let facts = self.parts.gossip.facts(*node);
            let known = MemberDetails {
                name: admission.name.clone(),
                status: status.unwrap_or(Status::Booting),
                nat: facts.map_or_default(|facts| facts.nat),
                link_mode: facts.map_or_default(|facts| facts.link_mode),
            };
            (*node, known)
        };
        self.document_members().members.iter().map(known).collect()
    }

    pub(crate) fn publish_dns_zone(&self) {
        let mut zone = DnsZone::new(self.parts.genesis.name.clone());
        for (node, admission) in &self.document_members().members {
            let facts = self.parts.gossip.facts(*node);
            let endpoints = facts.map_or(&admission.endpoints, |facts| &facts.endpoints);
            let addresses = if self.parts.is_external {
                endpoints.iter().map(|endpoint| endpoint.ip().to_canonical()).collect()
            } else {
                self.mesh_addresses(*node)
            };
            zone.add(&admission.name, node.address(), addresses);
        }
        for (app, record) in self.committed.apps.iter() {
            let services = record.observed.nodes.keys().map(|name| name.to_ascii_lowercase());
            zone.services.insert(app.clone(), services.collect());
        }
        self.parts.names.zone.replace(zone);
    }

    #[cfg(test)]
    pub(crate) fn has_dns_name(&self, app: &str, service: &str) -> bool {
        self.parts
            .names
            .zone
            .with(|zone| zone.services.get(app).is_some_and(|names| names.contains(service)))
    }

    /// Pings a member and sends the result to `reply`. If the member does not respond, nothing is
    /// sent.
    pub(crate) fn ping_member(&mut self, request: &EchoRequest, reply: ReplySender<EchoReport>) {
        let found = self.find_member(&request.node);
        let member = match found {
            Ok(member) => member,
            Err(error) => return drop(reply.send(Err(error))),
        };

        let ttl = request.ttl.unwrap_or(ECHO_TTL_MAX).clamp(1, ECHO_TTL_MAX);
        self.pending_pings.retain(|_, waiting| !waiting.is_closed());
        if self.pending_pings.len() >= PENDING_PINGS_MAX {
            let reason = "too many pings are waiting for a response".to_owned();
            return drop(reply.send(Err(AgentError::Unavailable(reason))));
        }

        let now = self.now();
        let report = match self.parts.mesh.send_echo_request(now, member.id, ttl) {
            Ok(token) => {
                self.pending_pings.insert(token, reply);
                return;
            }
            Err(SendError::ToItself) => {
                let echo = self.echo_reply(member.id, true, 0, Duration::ZERO);
                EchoReport { answer: Some(echo), error: None }
            }
            Err(SendError::NoRoute(_)) => {
                let error = Some(format!("there is no path to {}", member.name));
                EchoReport { answer: None, error }
            }
            Err(error) => EchoReport { answer: None, error: Some(error.to_string()) },
        };
        let _ = reply.send(Ok(report));
    }

    pub(crate) fn handle_ping_finished(
        &mut self,
        token: EchoToken,
        by: NodeId,
        is_end: bool,
        hops: u8,
        rtt: Duration,
    ) {
        if let Some(reply) = self.pending_pings.remove(&token) {
            let echo = self.echo_reply(by, is_end, hops, rtt);
            // The caller may have stopped waiting.
            let _ = reply.send(Ok(EchoReport { answer: Some(echo), error: None }));
        }
    }

    fn echo_reply(&self, by: NodeId, is_end: bool, hops: u8, rtt: Duration) -> EchoReply {
        let admission = self.document_members().members.get(&by);
        EchoReply {
            node: admission.map(|admission| admission.name.clone()),
            address: by.address(),
            is_end,
            hops,
            rtt_ms: rtt.as_secs_f64() * 1_000.0,
        }
    }

    pub(crate) fn metrics(&self) -> Vec<MetricFamily> {
        let members = self.known_members();
        let mut families = vec![
            MetricFamily::new(
                "raptor_build_info",
                MetricKind::Gauge,
                "Version of the running agent; always 1.",
            )
            .with_sample(
                &[
                    ("version", RELEASE_VERSION),
                    ("protocol", &PROTOCOL.to_string()),
                    ("node", self.own_name().as_str()),
                    ("cluster", self.parts.genesis.name.as_str()),
                ],
                1.0,
            ),
            MetricFamily::new(
                "raptor_document_updates",
                MetricKind::Gauge,
                "Signed updates in the document.",
            )
            .with_sample(&[], count_to_sample_value(self.parts.document.len() as u64)),
            MetricFamily::new(
                "raptor_document_records_parsed_total",
                MetricKind::Counter,
                "Records of the document that this agent has parsed.",
            )
            .with_sample(&[], count_to_sample_value(self.parsed.count())),
        ];
        let mut statuses =
            MetricFamily::new("raptor_members", MetricKind::Gauge, "Members by status.");
        for status in Status::ALL {
            let total = members.values().filter(|known| known.status == status).count();
            statuses = statuses.with_sample(
                &[("status", &status.to_string())],
                count_to_sample_value(total as u64),
            );
        }
        families.push(statuses);
        families.extend(self.mesh_metrics(&members));
        families.extend(self.socket_metrics());
        families.extend(machine_facts::process_metrics());
        families
    }

    fn mesh_metrics(&self, members: &BTreeMap<NodeId, MemberDetails>) -> Vec<MetricFamily> {
        use MetricKind::{Counter, Gauge};
        let family = MetricFamily::new;
        let report = self.parts.mesh.report();
        let reached = report.routes.iter().filter(|route| members.contains_key(&route.destination));
        let routes = count_to_sample_value(reached.count() as u64);
        let others = count_to_sample_value(members.len().saturating_sub(1) as u64);

        let mut rtt =
            family("raptor_link_rtt_seconds", Gauge, "Smoothed round-trip time of a link.");
        let mut loss = family(
            "raptor_link_loss_ratio",
            Gauge,
            "Share of the neighbour's datagrams that is lost, 0 to 1.",
        );
        let mut sent = family("raptor_link_sent_bytes_total", Counter, "Bytes sent on a link.");
        let mut received =
            family("raptor_link_received_bytes_total", Counter, "Bytes received on a link.");
        let mut sent_packets =
            family("raptor_link_sent_packets_total", Counter, "Datagrams sent on a link.");
        let mut received_packets =
            family("raptor_link_received_packets_total", Counter, "Datagrams received on a link.");
        for link in &report.links {
            let Some(known) = members.get(&link.peer) else { continue };
            let labels = [("peer", known.name.as_str())];
            if let Some(rtt_ms) = link.rtt_ms {
                rtt = rtt.with_sample(&labels, rtt_ms / 1_000.0);
            }
            if let Some(ratio) = link.loss {
                loss = loss.with_sample(&labels, ratio);
            }
            sent = sent.with_sample(&labels, count_to_sample_value(link.bytes_sent));
            received = received.with_sample(&labels, count_to_sample_value(link.bytes_received));
            sent_packets =
                sent_packets.with_sample(&labels, count_to_sample_value(link.packets_sent));
            received_packets =
                received_packets.with_sample(&labels, count_to_sample_value(link.packets_received));
        }

        let links = count_to_sample_value(report.links.len() as u64);
        let mut families = vec![
            family("raptor_links", Gauge, "Working links.").with_sample(&[], links),
            family("raptor_reachable_members", Gauge, "Other members with a path to them.")
                .with_sample(&[], routes),
            family("raptor_unreachable_members", Gauge, "Other members without a path to them.")
                .with_sample(&[], others - routes),
            rtt,
            loss,
            sent,
            received,
            sent_packets,
            received_packets,
        ];
        families.extend(link_state_metrics(&report.flood));
        families
    }

    fn socket_metrics(&self) -> Vec<MetricFamily> {
        let counters = self.parts.socket.counters();
        let family = |what: &str, value: u64, help: &str| {
            let name = format!("raptor_socket_{what}_datagrams_total");
            MetricFamily::new(&name, MetricKind::Counter, help)
                .with_sample(&[], count_to_sample_value(value))
        };
        vec![
            family("received", counters.received, "Datagrams received."),
            family("sent", counters.sent, "Datagrams sent."),
            family("dropped", counters.dropped, "Datagrams dropped because the queue was full."),
            family("refused", counters.refused, "Datagrams that the kernel refused."),
        ]
    }
}

fn link_state_metrics(flood: &AdvertisementReport) -> Vec<MetricFamily> {
    let states = |what: &str, value: u64, help: &str| {
        let name = format!("raptor_link_states_{what}_total");
        MetricFamily::new(&name, MetricKind::Counter, help)
            .with_sample(&[], count_to_sample_value(value))
    };
    vec![
        states("signed", flood.own, "Link lists that this member created."),
        states(
            "signed_for_costs",
            flood.own_costs,
            "Link lists created because costs had changed.",
        ),
        states("new", flood.new, "New link lists of other members."),
        states("received", flood.received, "Link lists received, including known ones."),
        states("sent", flood.sent, "Link lists sent."),
    ]
}
