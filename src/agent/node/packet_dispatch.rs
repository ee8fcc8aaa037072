//! Moves packets between the socket, the mesh, gossip and the streams.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use bytes::Bytes;
use raptor_mesh::gossip::GossipOutput;
use raptor_mesh::tun::address_protection::PortsOpenToContainers;
use raptor_mesh::{AgentProtocol, ControlEvent, Endpoint, MeshOutput, SendError, TrustPolicy as _};
use raptor_model::NodeId;
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn;

use crate::ingress::published_ports::PublishedPorts;
use crate::net::worker_filter::{Orchestrator, WorkerPorts, Workers};
use crate::node::{Core, CoreEvent};
use crate::peers::client::SyncResult;

impl Core {
    pub fn receive_packets(&mut self) {
        let now = self.now();
        let mesh = &mut self.parts.mesh;
        let received = self.parts.socket.receive(&mut |source, datagram| {
            mesh.handle_datagram(now, source, datagram);
        });
        if let Err(error) = received {
            tracing::debug!(%error, "reading the mesh socket failed");
        }
        self.drain_outputs();
    }

    /// Handles the packets that the interface's threads have passed on. `first` is `None` if only
    /// the data plane has events.
    pub fn receive_interface_packets(&mut self, first: Option<ControlEvent>) {
        /// The maximum number of packets per call, so that other work is not delayed.
        const BATCH: usize = 256;
        let now = self.now();
        let mut next = first;
        for _ in 0..BATCH {
            match next {
                Some(ControlEvent::Datagram { source, mut datagram }) => {
                    self.parts.mesh.handle_datagram(now, source, &mut datagram);
                }
                Some(ControlEvent::Payload { source, protocol, mut payload }) => {
                    self.parts.mesh.handle_payload(now, source, protocol, &mut payload);
                }
                Some(ControlEvent::Unsent { destination, protocol, payload }) => {
                    let node = self.parts.peer_table.node_at(destination);
                    let carried = node
                        .map(|node| self.parts.mesh.send_payload(now, node, protocol, &payload));
                    // If only the queue is full, the packet is lost like any other.
                    if matches!(
                        carried,
                        None | Some(Err(SendError::NoRoute(_) | SendError::Unknown(_)))
                    ) {
                        self.parts.interface.send_unreachable(&payload);
                    }
                }
                None => {}
            }
            next = self.parts.interface.try_next_event();
            if next.is_none() {
                break;
            }
        }
        self.parts.mesh.handle_plane_events(now);
        self.drain_outputs();
    }

    /// Routes all members' addresses into the interface, with the MTU of their paths.
    pub(crate) fn refresh_interface(&mut self) {
        self.update_nearby_workers();
        if !self.parts.interface.is_up() {
            self.limit_workers_in_external_network();
            return self.publish_gateway_machine();
        }

        let me = self.me().address();
        let members =
            self.parts.peer_table.addresses().into_iter().filter(|address| *address != me);
        let document = &self.staged.admissions;
        // Processes may still have connections to evicted members.
        let former = document.evicted.keys().map(NodeId::address);

        let published = self.parts.features.tasks.published_ports.borrow().clone();
        let mut workers = Workers::new();
        for (node, allowed) in self.worker_ports(&published) {
            if let Some(address) = document.ipv4.members.get(&node) {
                workers.insert(IpAddr::V4(*address), allowed.clone());
            }
            workers.insert(node.address().into(), allowed);
        }
        self.parts.interface.limit_workers(workers);

        let mut limited = BTreeSet::new();
        for (node, member) in &document.members {
            let ipv4 = document.ipv4.members.get(node).copied().map(IpAddr::V4);
            for port in published.extra_ports_of(*node, member.name.as_str()) {
                let addresses = ipv4.into_iter().chain([node.address().into()]);
                limited.extend(addresses.map(|address| (address, port)));
            }
        }
        let ports = PortsOpenToContainers { everywhere: published.everywhere, limited };

        let before = (self.parts.interface.addresses(), self.missing_ip_family_facts());
        let protected =
            self.parts.interface.set_member_routes(members, former, &document.ipv4, ports);
        if before != (self.parts.interface.addresses(), self.missing_ip_family_facts()) {
            self.refresh_members_soon();
        }
        self.publish_gateway_machine();
        if protected != self.protected_ipv4 {
            self.protected_ipv4 = protected;
            self.write_peer_cache();
        }
    }

    /// Limits the ports that workers reach through the cluster's existing network, if it uses one.
    fn limit_workers_in_external_network(&mut self) {
        if self.parts.interface.external_filter().is_none() {
            return;
        }

        let admitted = self.staged.admissions.members.iter().flat_map(|(node, member)| {
            member.endpoints.iter().map(move |endpoint| (*node, endpoint.ip()))
        });
        let linked = self.parts.mesh.link_endpoints().map(|(node, endpoint)| (node, endpoint.ip()));
        let own = self.endpoints().into_iter().map(|endpoint| (self.me(), endpoint.ip()));
        let addresses: Vec<_> = admitted.chain(linked).chain(own).collect();

        let allowed = self.worker_ports(&self.parts.features.tasks.published_ports.borrow());
        if let Some(filter) = self.parts.interface.external_filter() {
            filter.update(&allowed, &addresses);
        }
    }

    /// Returns what each other worker may reach on this machine.
    fn worker_ports(&self, published: &PublishedPorts) -> BTreeMap<NodeId, WorkerPorts> {
        let mut workers = BTreeMap::new();
        for (node, attributes) in self.staged.workers.iter().filter(|(node, _)| **node != self.me())
        {
            let mut allowed = WorkerPorts::default();
            allowed.ports.extend(published.of_workers.get(node).into_iter().flatten());
            // The nodes of an orchestrator are the members of one server type.
            if attributes.server_type == self.parts.file.description.server_type {
                allowed.orchestrators =
                    Orchestrator::installed(&self.parts.home.health_directory());
            }
            workers.insert(*node, allowed);
        }
        workers
    }

    /// Adapts the interface to network changes that other software has made, such as disabling
    /// IPv6.
    pub(crate) fn check_interface(&mut self) {
        self.parts.interface.scan_other_networks();
        self.refresh_interface();
        let before = self.parts.interface.addresses();
        self.parts.interface.check_and_repair();
        if before != self.parts.interface.addresses() {
            self.refresh_members_soon();
        }
    }

    pub fn send_stream_packets(&mut self, destination: Ipv6Addr, packet: Bytes) {
        /// The maximum number of packets per call, so that other work is not delayed.
        const BATCH: usize = 64;
        let now = self.now();
        let mut next = Some((destination, packet));
        for _ in 0..BATCH {
            let Some((address, packet)) = next else { break };
            // QUIC retransmits a packet that cannot be sent.
            if let Some(node) = self.parts.peer_table.node_at(address) {
                let _ = self.parts.mesh.send(now, node, AgentProtocol::Stream, &packet);
            }
            next = self.parts.packet_channel.try_next_outgoing();
        }
        self.flush_mesh();
    }

    /// Processes the output of mesh and gossip until there is none left.
    pub fn drain_outputs(&mut self) {
        loop {
            self.flush_mesh();
            if !self.flush_gossip() {
                break;
            }
        }
    }

    pub fn flush_mesh(&mut self) {
        while let Some(output) = self.parts.mesh.poll_output() {
            match output {
                MeshOutput::Transmit { destination, datagram } => {
                    self.parts.socket.send(destination, &datagram);
                }
                MeshOutput::Announce { ports, datagram } => self.announce(&ports, &datagram),
                MeshOutput::Deliver { source, protocol, payload } => {
                    self.deliver(source, protocol, payload);
                }
                MeshOutput::JoinRequested { join_request, invitation, source, request } => {
                    self.handle_join_request(join_request, invitation, source, &request);
                }
                MeshOutput::Unreachable { packet } => {
                    self.parts.interface.send_unreachable(&packet);
                }
                MeshOutput::Evicted { sender, notice } => {
                    self.receive_eviction_notice(Some(sender), &notice);
                }
                MeshOutput::Introduced { sender, source, part } => {
                    self.receive_introduction(sender, source, &part);
                }
                MeshOutput::LinkUp(node) => self.link_up(node),
                MeshOutput::LinkDown(node) => {
                    tracing::info!(node = %node.short(), "link down");
                    if self.member_history.recently_evicted.remove(&node).is_some() {
                        self.refresh_members_soon();
                    }
                    self.check_observed_addresses();
                }
                MeshOutput::ObservedAddress(_) => self.check_observed_addresses(),
                MeshOutput::EchoReplyReceived { token, by, is_end, hops, rtt } => {
                    self.handle_ping_finished(token, by, is_end, hops, rtt);
                }
                MeshOutput::RoutesChanged | MeshOutput::MtuChanged => {
                    self.refresh_interface();
                    self.wake_watchers();
                }
                MeshOutput::JoinResponseReceived { .. } => {}
            }
        }
        self.parts.socket.flush();
    }

    /// Broadcasts this machine's presence in its local networks. Members that share a host or use
    /// an existing network skip this, because they know each other's addresses.
    fn announce(&mut self, ports: &[u16], datagram: &[u8]) {
        if self.parts.is_external || self.parts.file.description.is_local() {
            return;
        }
        for remote in self.parts.socket.broadcast_destinations(ports) {
            // The address is not canonicalised, because an IPv6 address carries the id of its
            // interface.
            let destination = Endpoint { remote, local: None, offload: false };
            self.parts.socket.send(destination, datagram);
        }
    }

    fn deliver(&mut self, source: NodeId, protocol: AgentProtocol, payload: Bytes) {
        match protocol {
            AgentProtocol::Gossip => {
                let now = self.now();
                self.parts.gossip.handle_packet(now, source, &payload);
            }
            AgentProtocol::Stream => self.parts.packet_channel.deliver_incoming(source, payload),
        }
    }

    /// Processes the output of gossip. Returns whether there was any.
    fn flush_gossip(&mut self) -> bool {
        let mut has_output = false;
        while let Some(output) = self.parts.gossip.poll_output() {
            has_output = true;
            match output {
                GossipOutput::Send { to, packet } => {
                    let now = self.now();
                    // If it is lost, the next probe or exchange makes up for it.
                    let _ = self.parts.mesh.send(now, to, AgentProtocol::Gossip, &packet);
                }
                GossipOutput::StatusChanged { node, status } => {
                    tracing::info!(node = %node.short(), %status, "status");
                    self.member_history.contacts.record(node, status, wall_clock());
                    self.refresh_members_soon();
                }
                GossipOutput::FactsChanged { node, has_restarted } => {
                    // Without a link to it, the next request would be the first to find the
                    // connection dead.
                    if has_restarted {
                        self.client.replace_connection(node);
                    }
                    self.refresh_members_soon();
                }
                GossipOutput::OwnFacts(facts) => self.handle_facts_with_own_key(&facts),
                GossipOutput::BeganToFlap => self.publish_problems(),
                GossipOutput::WantExchange { with } => self.exchange_with(with),
            }
        }
        has_output
    }

    fn link_up(&mut self, node: NodeId) {
        tracing::info!(node = %node.short(), "link up");
        let now = self.now();
        self.parts.gossip.contact_member(now, node);
        // An exchange over the previous link gets no response, and its timeout is long.
        self.transfers.end_exchange(node);
        self.client.replace_connection(node);
        self.exchange_with(node);
        self.sync_with(node);
    }

    /// Starts a gossip exchange, unless there is one with `node` already.
    pub(crate) fn exchange_with(&mut self, node: NodeId) {
        if !self.transfers.begin_exchange(node) {
            return;
        }
        self.add_new_members();
        let request = self.parts.gossip.exchange_request();
        let client = self.client.clone();
        let inbox = self.inbox.clone();
        spawn(async move {
            if let Err(error) = client.exchange_gossip(node, request).await {
                tracing::debug!(node = %node.short(), %error, "an exchange failed");
            }
            let _ = inbox.send(CoreEvent::Exchanged(node)).await;
        });
    }

    pub(crate) fn sync_with_random_member(&mut self) {
        let living = self.other_alive_members();
        if living.is_empty() {
            return;
        }
        let chosen = living[self.random_index(living.len())];
        self.sync_with(chosen);
    }

    /// Starts a document sync with `node`. If a sync is already running, another follows it,
    /// because the running sync may have missed the latest changes.
    pub(crate) fn sync_with(&mut self, node: NodeId) {
        if !self.transfers.begin_sync(node) {
            return;
        }

        let client = self.client.clone();
        let inbox = self.inbox.clone();
        let journal = self.parts.features.journal.digest();
        spawn(async move {
            let synced = client.sync(node, journal).await;
            if let Err(error) = &synced {
                tracing::debug!(node = %node.short(), %error, "a sync failed");
            }
            let _ = inbox.send(CoreEvent::Synced(node, synced.ok())).await;
        });
    }

    pub(crate) fn handle_sync_finished(&mut self, node: NodeId, synced: Option<SyncResult>) {
        if let Some(synced) = synced {
            self.initial_sync.record_sync_with(node);
            self.record_deferred_updates(node, synced.ahead);
            if let Some(digest) = synced.journal {
                self.parts.features.journal.pull_if_digest_differs(node, digest);
            }
            if synced.is_equal && !self.parts.repairs.is_empty() {
                self.parts.repairs.clear();
                self.parts.storage.remove_damaged_copies();
            }
        }

        if self.transfers.end_sync(node) {
            return self.sync_with(node);
        }
        self.send_last_facts(node);

        // The sync may have added members whose facts were dropped before, because nobody knew
        // them.
        let members = &self.document_members().members;
        if members.keys().any(|member| self.parts.gossip.facts(*member).is_none()) {
            self.exchange_with(node);
        }
    }

    /// Tells gossip at once about members that are new in the document. Gossip drops facts about
    /// unknown members, and the member that sends those facts may be gone soon.
    pub(crate) fn add_new_members(&mut self) {
        let is_unknown = |member: &NodeId| self.parts.gossip.status(*member).is_none();
        if self.document_members().members.keys().any(is_unknown) {
            self.refresh_members();
        }
    }
}
