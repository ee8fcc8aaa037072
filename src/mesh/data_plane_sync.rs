//! Keeps the mesh and its data plane in sync: keys and endpoints go to the data plane, events come back.

use std::net::Ipv6Addr;
use std::sync::Arc;

use raptor_model::Moment;

use crate::core::Mesh;
use crate::data_plane::{OutboundLink, PlaneEvent};
use crate::endpoint::Endpoint;
use crate::timer_queue::Timer;

impl Mesh {
    /// Updates the data plane's entry for a neighbour. Call it after every change of its sessions or
    /// endpoint, and when the link comes up or goes down.
    pub(super) fn publish_link(&self, peer: Ipv6Addr) {
        let Some(link) = self.links.get(&peer) else {
            self.plane.set_link(peer, None, []);
            return;
        };
        let outbound = link.live.as_ref().zip(link.sessions.current.as_ref());
        let outbound = outbound.map(|(live, session)| OutboundLink {
            keys: Arc::clone(&session.hop.sender),
            endpoint: live.destination(),
            datagram_max: live.mtu.datagram_max(live.endpoint.remote),
            traffic: Arc::clone(&live.traffic),
        });
        let inbound = link.sessions.iter().map(|session| Arc::clone(&session.hop.receiver));
        self.plane.set_link(peer, outbound, inbound);
    }

    /// Handles the data plane's events. The threads that move packets must have this called when
    /// [`DataPlane::has_events`](crate::data_plane::DataPlane::has_events) is true.
    pub fn handle_plane_events(&mut self, now: Moment) {
        for event in self.plane.take_events() {
            match event {
                PlaneEvent::SessionWanted(peer) => self.want_session(now, peer),
                PlaneEvent::SessionUsed { peer, index } => self.session_used(now, peer, index),
                PlaneEvent::SessionUnknown { peer, neighbour } => {
                    self.session_unknown(now, peer, neighbour);
                }
                PlaneEvent::LinkUsed { peer, index, source } => {
                    self.link_used(now, peer, index, source);
                }
                PlaneEvent::LinkMoved { peer, index, source } => {
                    self.link_moved(now, peer, index, source);
                }
                PlaneEvent::LinkLoaded(peer) => self.expect_proof(now, peer),
                PlaneEvent::LinkWorn(peer) => self.schedule.set_by(Timer::Link(peer), now),
            }
        }
    }

    /// Records that packets use the link to `peer`, so that it is pinged soon unless it has just answered.
    pub(super) fn expect_proof(&mut self, now: Moment, peer: Ipv6Addr) {
        let live = self.links.active_mut(peer);
        if let Some(live) = live
            && live.quality.used(now)
        {
            self.schedule.set_by(Timer::Link(peer), live.ping_due(&self.settings));
        }
    }

    fn link_used(&mut self, now: Moment, peer: Ipv6Addr, index: u32, source: Endpoint) {
        if self.links.get(&peer).is_some_and(|link| link.sessions.is_next(index)) {
            self.promote(now, peer, source);
            self.ping(now, peer);
            self.reschedule(now, peer);
        }
    }

    fn link_moved(&mut self, now: Moment, peer: Ipv6Addr, index: u32, source: Endpoint) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let current = link.sessions.current.as_ref();
        if current.is_some_and(|session| session.local_index == index)
            && let Some(live) = &mut link.live
        {
            live.follow(now, source);
            link.last_endpoint = Some(source.remote);
            self.publish_link(peer);
        }
    }
}
