//! The responder's side of handshakes for end-to-end sessions.
//!
//! The messages arrive over authenticated links, so only members can send them. Rate limits bound how much
//! work a member can cause.

use std::net::Ipv6Addr;
use std::sync::Arc;

use raptor_model::Moment;

use crate::core::Mesh;
use crate::data_plane::{E2eSession, PayloadType, SessionIds};
use crate::handshake::{HandshakePurpose, ResponderState};
use crate::session_message::SessionMessage;

impl Mesh {
    /// Handles a message that `neighbour` delivered and that claims to be from `source`.
    pub(crate) fn receive_session_message(
        &mut self,
        now: Moment,
        neighbour: Ipv6Addr,
        source: Ipv6Addr,
        payload: &[u8],
    ) {
        if !self.links.contains_key(&source) {
            return;
        }
        match SessionMessage::read(payload) {
            Some(SessionMessage::Initiation { sender, noise })
                if self.peer_sessions.rate_limit.take(now, neighbour, source) =>
            {
                self.receive_session_initiation(now, (neighbour, source), sender, noise);
            }
            Some(SessionMessage::Response { sender, receiver, noise }) => {
                self.receive_session_response(now, source, sender, receiver, noise);
            }
            _ => {}
        }
    }

    fn receive_session_initiation(
        &mut self,
        now: Moment,
        (neighbour, source): (Ipv6Addr, Ipv6Addr),
        sender: u32,
        noise: &[u8],
    ) {
        let seed = self.seed();
        let Some(handshaker) = &self.peer_sessions.handshaker else { return };
        let Some(accepted) = handshaker.accept(noise, seed) else { return };
        let hello = accepted.hello;
        let Some(link) = self.links.get(&source) else { return };
        if hello.purpose != HandshakePurpose::Session
            || accepted.remote_static != link.static_key
            || hello.id != *link.id.as_bytes()
        {
            return;
        }
        let sessions = self.peer_sessions.by_address.entry(source).or_default();
        if sessions.timestamp.is_some_and(|latest| hello.timestamp <= latest) {
            // This is a copy, or the peer's clock was set back. In the second case the peer will answer a
            // handshake from here. A restarted peer cannot decrypt the current session.
            if sessions.current.is_none() || sessions.boot != Some(hello.boot) {
                self.want_session(now, source);
            }
            return;
        }
        sessions.timestamp = Some(hello.timestamp);
        sessions.via = Some(neighbour);
        self.answer_session(now, source, sender, accepted);
    }

    fn answer_session(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        sender: u32,
        accepted: ResponderState,
    ) {
        let boot = accepted.hello.boot;
        let index = self.peer_sessions.indices.unused(&mut self.random);
        let Some((keys, noise)) = accepted.answer(self.boot, None) else { return };
        let names = SessionIds { peer, local_index: index, remote_index: sender, initiator: false };
        let Some(session) = E2eSession::new(keys.suite, &keys, names, now) else { return };
        let session = Arc::new(session);
        let restarted = self.peer_restarted(peer, boot);
        self.peer_sessions.indices.insert(index, peer);
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        let before = sessions.next.replace((Arc::clone(&session), boot));
        sessions.be_patient(now);
        if restarted {
            // The peer has lost its keys, and its timestamp is new. Packets under the old keys would be lost,
            // so the new keys are used at once.
            sessions.next = None;
            sessions.install(session, boot, false);
        }
        self.publish_sessions(peer, before.map(|(session, _)| session.local_index));
        let message = SessionMessage::Response { sender: index, receiver: sender, noise: &noise };
        self.send_session_message(now, peer, &message);
        self.reschedule_sessions(peer);
    }

    fn receive_session_response(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        sender: u32,
        receiver: u32,
        noise: &[u8],
    ) {
        if self.peer_sessions.indices.owner(receiver) != Some(peer) {
            return;
        }
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        let attempt = sessions.attempt.as_mut().filter(|attempt| attempt.index == receiver);
        let Some(attempt) = attempt else { return };
        let Some((keys, welcome)) = attempt.initiated.finish(noise) else { return };
        let names =
            SessionIds { peer, local_index: receiver, remote_index: sender, initiator: true };
        let Some(session) = E2eSession::new(keys.suite, &keys, names, now) else { return };
        // The session takes over the index.
        sessions.settle();
        self.peer_restarted(peer, welcome.boot);
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        let dropped = sessions.install(Arc::new(session), welcome.boot, false);
        self.peer_sessions.indices.insert(receiver, peer);
        self.publish_sessions(peer, dropped);
        self.reschedule_sessions(peer);
        self.confirm_session(now, peer);
    }

    /// Shows the peer that the session works: sends the queued packets, or an empty one.
    fn confirm_session(&mut self, now: Moment, peer: Ipv6Addr) {
        if !self.queue.has_packets_for(peer)
            && let Some(sender) = self.plane.sender(now, peer)
        {
            self.carry_with(&sender, PayloadType::Nothing, &[]);
        }
        self.release_waiting(now);
    }

    /// Handles the first packet under a session that this machine has answered. If both sides began a
    /// handshake at once there are two sessions; both sides then use the one that the higher address began.
    pub(crate) fn session_used(&mut self, now: Moment, peer: Ipv6Addr, index: u32) {
        let own_is_higher = self.own > peer;
        let crossing = self.settings.link_timeout;
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        let used = sessions.next.take_if(|(session, _)| session.local_index == index);
        let Some((session, boot)) = used else { return };
        let aside = own_is_higher
            && sessions.current.as_ref().is_some_and(|current| {
                current.initiator && now.since(current.created_at) < crossing
            });
        let dropped = sessions.install(session, boot, aside);
        let attempt = sessions.settle();
        self.publish_sessions(peer, dropped.into_iter().chain(attempt));
        self.reschedule_sessions(peer);
        self.release_waiting(now);
    }
}
