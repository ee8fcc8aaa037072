//! Handles everything that arrives from the network. Nothing is trusted before it is authenticated.

use std::net::Ipv6Addr;

use bytes::Bytes;
use raptor_model::Moment;

use crate::core::{Mesh, SessionIndexOwner, output_datagram};
use crate::data_plane::{PacketAction, PayloadType};
use crate::echo::PROTOCOL_ECHO;
use crate::handshake::{HandshakePurpose, HandshakeResponse, ResponderState};
use crate::output::{AgentProtocol, Endpoint, MeshOutput};
use crate::path_mtu::{DATAGRAM_MAX, MTU_PROBE_THRESHOLD_BYTES};
use crate::quality::PongEffect;
use crate::session::Session;
use crate::timers::Timer;
use crate::wire::{
    Frame, PROTOCOL_HOLE_PUNCH, PROTOCOL_SESSION, Packet, PingPayload, RoutedPayload,
    write_response,
};

impl Mesh {
    /// Handles a datagram from the socket and decrypts it in place. `source` is the sender's
    /// address, with the local address it was sent to if that is known.
    pub fn handle_datagram(
        &mut self,
        now: Moment,
        source: impl Into<Endpoint>,
        datagram: &mut [u8],
    ) {
        self.receive(now, source.into(), datagram);
        self.handle_plane_events(now);
    }

    fn receive(&mut self, now: Moment, source: Endpoint, datagram: &mut [u8]) {
        let plane = self.plane();
        match plane.receive(now, source, datagram) {
            PacketAction::Control => self.receive_control(now, source, datagram),
            PacketAction::Deliver { source, protocol, payload } => {
                self.deliver(source, protocol, payload);
            }
            PacketAction::Forward { destination, fragments } => {
                output_datagram(&mut self.outputs, destination, datagram.to_vec(), fragments);
            }
            // A reassembled datagram is never a fragment, so the recursion ends here.
            PacketAction::Reassembled(mut datagram) => self.receive(now, source, &mut datagram),
            PacketAction::Drop => {}
        }
    }

    /// Handles a payload that was already decrypted with the data plane.
    pub fn handle_payload(
        &mut self,
        now: Moment,
        source: Ipv6Addr,
        protocol: PayloadType,
        payload: &mut [u8],
    ) {
        self.deliver(source, protocol, payload);
        self.handle_plane_events(now);
    }

    /// Handles a datagram that is not a data packet: a handshake message, a link frame or an
    /// announcement.
    fn receive_control(&mut self, now: Moment, source: Endpoint, datagram: &mut [u8]) {
        if datagram.len() > DATAGRAM_MAX {
            return;
        }
        match Packet::read(datagram) {
            Some(packet @ Packet::Initiation { sender, noise, .. })
                if self.admit_initiation(now, source, &packet) =>
            {
                self.receive_initiation(now, source, sender, noise);
            }
            Some(Packet::Challenge { receiver, salt, sealed }) => {
                self.receive_challenge(now, source, receiver, &salt, &sealed);
            }
            Some(Packet::Response { sender, receiver, noise }) => {
                self.receive_response(now, source, sender, receiver, noise);
            }
            Some(Packet::Transport { receiver, counter }) => match self.indices.owner(receiver) {
                Some(SessionIndexOwner::Link(peer)) => {
                    self.receive_transport(now, source, peer, receiver, counter, datagram);
                }
                Some(SessionIndexOwner::PendingJoin) => {
                    self.receive_from_joiner(now, source, receiver, counter, datagram);
                    self.continue_pending_joins(now);
                }
                Some(SessionIndexOwner::Joining) => {
                    self.receive_from_host(now, source, receiver, counter, datagram);
                    self.continue_join(now);
                }
                None => {}
            },
            Some(Packet::Announcement { salt, sealed }) => {
                self.receive_announcement(now, &salt, sealed);
            }
            Some(Packet::Initiation { .. }) | None => {}
        }
    }

    fn receive_initiation(&mut self, now: Moment, source: Endpoint, sender: u32, noise: &[u8]) {
        let seed = self.new_handshake_seed();
        let Some(handshaker) = &self.handshaker else { return };
        let Some(accepted) = handshaker.accept(noise, seed) else { return };
        match accepted.hello.purpose {
            HandshakePurpose::Link => self.accept_link(now, source, sender, accepted),
            HandshakePurpose::Join => self.accept_joiner(now, source, sender, accepted),
            HandshakePurpose::Introduction => self.receive_introduction(source, accepted),
            HandshakePurpose::Session => {}
        }
    }

    fn accept_link(
        &mut self,
        now: Moment,
        source: Endpoint,
        sender: u32,
        accepted: ResponderState,
    ) {
        let Some(peer) = self.links.by_static_key(&accepted.remote_static) else {
            return self.notify_if_evicted(source, sender, accepted);
        };
        let Some(link) = self.links.get_mut(&peer) else { return };

        let hello = accepted.hello;
        if hello.id != *link.id.as_bytes() {
            return;
        }

        if link.timestamp.is_some_and(|latest| hello.timestamp <= latest) {
            return self.handle_stale_initiation(now, peer, source.remote, hello.timestamp);
        }
        link.timestamp = Some(hello.timestamp);
        if !self.admits_link(now, peer) {
            return;
        }

        let Some(session) = self.respond_to_initiation(now, source, sender, accepted) else {
            return;
        };
        self.indices.insert(session.local_index, SessionIndexOwner::Link(peer));
        let Some(link) = self.links.get_mut(&peer) else { return };
        if let Some((before, _)) = link.sessions.next.replace((session, hello.boot)) {
            self.indices.release([before.local_index]);
        }
        self.publish_link(peer);
    }

    /// Responds to an initiator that has proved an evicted key. No session or other state is
    /// created.
    fn notify_if_evicted(&mut self, source: Endpoint, sender: u32, accepted: ResponderState) {
        let Some(node) = accepted.initiator() else { return };
        let Some(notice) = self.eviction_notices.get(&node) else { return };

        let Some(message) = accepted.reject(notice) else { return };
        let datagram = write_response(0, sender, &message);
        self.outputs.push_back(MeshOutput::Transmit { destination: source, datagram });
    }

    fn accept_joiner(
        &mut self,
        now: Moment,
        source: Endpoint,
        sender: u32,
        accepted: ResponderState,
    ) {
        let Some(invitation) = self.join_server.invitation(&accepted.remote_static) else { return };
        if accepted.hello.id != *invitation.as_bytes() {
            return;
        }
        if let Some(session) = self.respond_to_initiation(now, source, sender, accepted) {
            self.accept_join(now, invitation, session, source);
        }
    }

    /// Sends the response to an initiation, and returns the new session.
    fn respond_to_initiation(
        &mut self,
        now: Moment,
        source: Endpoint,
        sender: u32,
        accepted: ResponderState,
    ) -> Option<Session> {
        let index = self.indices.pick_unused(&mut self.random);
        let seen = (source.remote, self.clock.wall_millis(now));
        let (keys, message) = accepted.respond(self.boot, Some(seen))?;
        let session = Session::new(&keys, index, sender, false, now)?;

        let datagram = write_response(index, sender, &message);
        self.outputs.push_back(MeshOutput::Transmit { destination: source, datagram });
        Some(session)
    }

    fn receive_response(
        &mut self,
        now: Moment,
        source: Endpoint,
        sender: u32,
        receiver: u32,
        noise: &[u8],
    ) {
        match self.indices.owner(receiver) {
            Some(SessionIndexOwner::Link(peer)) => {
                self.receive_link_response(now, source, peer, sender, receiver, noise);
            }
            Some(SessionIndexOwner::Joining) => {
                let attempt = self
                    .join_client
                    .as_mut()
                    .and_then(|join_client| join_client.dial.attempt_mut());
                let Some(attempt) = attempt.filter(|attempt| attempt.index == receiver) else {
                    return;
                };
                let Some((keys, _)) = attempt.initiated.finish(noise) else { return };
                let Some(session) = Session::new(&keys, receiver, sender, true, now) else {
                    return;
                };
                self.finish_join_handshake(now, source, session);
                self.indices.insert(receiver, SessionIndexOwner::Joining);
            }
            _ => {}
        }
    }

    /// Handles the response to this machine's link handshake with `peer`.
    fn receive_link_response(
        &mut self,
        now: Moment,
        source: Endpoint,
        peer: Ipv6Addr,
        sender: u32,
        receiver: u32,
        noise: &[u8],
    ) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let attempt = link.dial.attempt_mut().filter(|attempt| attempt.index == receiver);
        let Some(attempt) = attempt else { return };

        let (keys, welcome) = match attempt.initiated.read_response(noise) {
            Some(HandshakeResponse::Accepted { keys, welcome }) => (keys, welcome),
            Some(HandshakeResponse::Evicted { notice }) => {
                // Dialling continues, because the caller may not believe the notice.
                return self.outputs.push_back(MeshOutput::Evicted { sender: link.id, notice });
            }
            None => return,
        };
        let Some(session) = Session::new(&keys, receiver, sender, true, now) else { return };

        // The session takes over the index.
        link.dial.stop();
        link.punch.end();
        link.dial_back_source = None;
        link.clock = welcome.clock.map(|clock| (clock, now));
        link.wants_exploratory_dial = false;

        let (restarted, dropped) = link.sessions.install(session, welcome.boot, false);
        self.indices.release(dropped);

        self.on_session_established(now, peer, source, restarted);
        self.ping(now, peer);
        if let Some(observed) = welcome.observed {
            self.record_observed_address(now, peer, observed);
        }
        self.reschedule_link_timer(now, peer);
    }

    /// Brings the link to `peer` up, or refreshes it, after a session has proved to work in both
    /// directions.
    fn on_session_established(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        source: Endpoint,
        restarted: bool,
    ) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let boot = link.sessions.boot;
        match &mut link.live {
            Some(live) if !restarted => {
                live.received_at = now;
                live.update_endpoint(now, source);
                link.last_endpoint = Some(source.remote);
            }
            _ => self.bring_link_up(now, peer, source),
        }

        self.publish_link(peer);
        if boot.is_some_and(|boot| self.record_peer_boot(peer, boot)) || restarted {
            self.request_session(now, peer);
        }
    }

    /// Activates a session that this machine has accepted, after its first packet has arrived. If
    /// both sides dialled at the same time, there are two sessions. Both sides then use the session
    /// that the higher address initiated.
    pub(super) fn activate_next_session(&mut self, now: Moment, peer: Ipv6Addr, source: Endpoint) {
        let own_is_higher = self.own > peer;
        let simultaneous_window = self.settings.link_timeout;
        let Some(link) = self.links.get_mut(&peer) else { return };
        let Some((session, boot)) = link.sessions.next.take() else { return };

        let decrypt_only = own_is_higher
            && link.sessions.current.as_ref().is_some_and(|current| {
                current.initiator && now.since(current.created_at) < simultaneous_window
            });
        let (restarted, dropped) = link.sessions.install(session, boot, decrypt_only);

        link.wants_exploratory_dial = false;
        link.punch.end();
        link.dial_back_source = None;
        let attempt = link.dial.stop();
        self.indices.release(dropped.into_iter().chain(attempt));

        self.on_session_established(now, peer, source, restarted);
    }

    fn receive_transport(
        &mut self,
        now: Moment,
        source: Endpoint,
        peer: Ipv6Addr,
        index: u32,
        counter: u64,
        datagram: &mut [u8],
    ) {
        let length = datagram.len() as u64;
        let Some(link) = self.links.get_mut(&peer) else { return };
        let is_next = link.sessions.is_next(index);
        let Some(session) = link.sessions.by_index(index) else { return };
        let Some(opened) = session.open(counter, datagram) else { return };

        if is_next {
            self.activate_next_session(now, peer, source);
        }

        let Some(link) = self.links.get_mut(&peer) else { return };
        let Some(live) = &mut link.live else { return };
        live.received_at = now;
        live.bytes_received += length;
        live.packets_received += 1;

        let frame = Frame::read(opened.frame);
        // The sender reports how many padded pings it has sent, so they do not count for loss.
        let is_padded = length > MTU_PROBE_THRESHOLD_BYTES && matches!(frame, Some(Frame::Ping(_)));
        live.quality.record_received(opened.advance, u64::from(!is_padded));
        if let Some(Frame::Ping(probe) | Frame::Pong(probe)) = &frame {
            live.record_padded_pings(probe.padded_pings);
            if probe.clock != 0 {
                link.clock = Some((probe.clock, now));
            }
        }

        let current =
            link.sessions.current.as_ref().is_some_and(|session| session.local_index == index);
        if opened.newest && current && live.update_endpoint(now, source) {
            link.last_endpoint = Some(source.remote);
            self.publish_link(peer);
        }

        if let Some(frame) = frame {
            self.receive_frame(now, peer, &frame);
        }
        if is_next {
            self.ping(now, peer);
            self.reschedule_link_timer(now, peer);
        }
    }

    fn receive_frame(&mut self, now: Moment, peer: Ipv6Addr, frame: &Frame<'_>) {
        match frame {
            Frame::Ping(probe) => {
                let wanted = self.wants_link(peer);
                let live = self.links.active(peer);
                let Some((observed, padded_pings)) =
                    live.map(|live| (live.endpoint.remote, live.padded_pings))
                else {
                    return;
                };

                let token = probe.token;
                let clock = self.clock.wall_millis(now);
                let pong = PingPayload { token, wanted, observed, padded_pings, clock };
                self.send_to_neighbour(peer, &Frame::Pong(pong));
                self.receive_probe(now, peer, probe);
            }
            Frame::Pong(probe) if self.receive_mtu_pong(now, peer, probe.token) => {
                self.reschedule_link_timer(now, peer);
                self.receive_probe(now, peer, probe);
            }
            Frame::Pong(probe) => {
                let Some(live) = self.links.active_mut(peer) else { return };
                live.traffic.record_pong();
                live.update_from_traffic();
                if live.traffic.take_long_datagram_flag() {
                    live.mtu.record_long_datagram(now);
                }

                match live.quality.on_pong(probe.token, now, &self.settings) {
                    PongEffect::Nothing => {}
                    PongEffect::CostDiffers => self.advertise_costs(now),
                    PongEffect::First => self.own_link_measured(now),
                    PongEffect::Changed => self.own_metric_changed(now),
                }

                self.reschedule_link_timer(now, peer);
                self.receive_probe(now, peer, probe);
            }
            Frame::Routed(routed) => self.receive_routed(now, peer, routed),
            Frame::LinkStateUpdate(states) => self.receive_advertisements(now, peer, states),
            Frame::LinkStateAck(held) => self.receive_state_acks(now, peer, held),
            Frame::Close => self.receive_close(now, peer),
            Frame::JoinChunk { .. } | Frame::JoinAck(_) => {}
        }
    }

    /// Applies the fields that pings and pongs have in common.
    fn receive_probe(&mut self, now: Moment, peer: Ipv6Addr, probe: &PingPayload) {
        if let Some(live) = self.links.active_mut(peer)
            && std::mem::replace(&mut live.wanted_by_peer, probe.wanted) != probe.wanted
        {
            self.schedule.set_if_earlier(Timer::Link(peer), now);
        }
        self.record_observed_address(now, peer, probe.observed);
    }

    fn receive_routed(&mut self, now: Moment, peer: Ipv6Addr, routed: &RoutedPayload<'_>) {
        let is_last = routed.destination == self.own || routed.ttl <= 1;
        if routed.protocol == PROTOCOL_ECHO && is_last {
            return self.receive_echo(now, routed);
        }

        let RoutedPayload { ttl, destination, source, payload, .. } = *routed;
        if destination == self.own {
            match routed.protocol {
                PROTOCOL_SESSION => self.receive_session_message(now, peer, source, payload),
                PROTOCOL_HOLE_PUNCH => self.receive_hole_punch(now, peer, source, payload),
                _ => {}
            }
        } else if ttl > 1 && source != self.own {
            self.forward(now, &RoutedPayload { ttl: ttl - 1, ..*routed }, Some(peer));
        }
    }

    fn deliver(&mut self, source: Ipv6Addr, protocol: PayloadType, payload: &[u8]) {
        let Some(source) = self.links.get(&source).map(|link| link.id) else { return };
        let protocol = match protocol {
            PayloadType::Gossip => AgentProtocol::Gossip,
            PayloadType::Stream => AgentProtocol::Stream,
            // IP packets need a network interface, and there is none here.
            PayloadType::Empty | PayloadType::Ip | PayloadType::IpPartial => return,
        };
        let payload = Bytes::copy_from_slice(payload);
        self.outputs.push_back(MeshOutput::Deliver { source, protocol, payload });
    }

    /// Handles a neighbour's close frame. If the link is still needed, this machine dials again
    /// after a delay, which gives the neighbour time to shut down.
    fn receive_close(&mut self, now: Moment, peer: Ipv6Addr) {
        self.take_link_down(now, peer);
        if let Some(link) = self.links.get_mut(&peer) {
            link.dial.postpone(now + self.settings.ping_interval);
        }
        self.reschedule_link_timer(now, peer);
    }
}
