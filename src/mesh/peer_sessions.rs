//! End-to-end sessions between members. A session is created when there is something to send,
//! renewed before it expires and deleted when it is unused.
//!
//! The handshakes travel in routed frames over authenticated links, so only members can send them.
//! Rate limits bound how much work a member can cause.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::time::{backoff, with_jitter};
use raptor_model::{ClusterId, Moment, SecretKey};

use crate::core::Mesh;
use crate::data_plane::{E2eSession, PayloadType, SessionIds, Suites, TTL};
use crate::handshake::{
    HandshakePurpose, Handshaker, InitiatorState, ResponderState, SESSION_PROLOGUE,
};
use crate::rate_limit::{Rate, SourceRateLimit, TokenBucket};
use crate::session::SessionIndices;
use crate::timers::Timer;
use crate::wire::{Frame, PROTOCOL_SESSION, Reader, RoutedPayload};

/// The longest delay before a handshake without a response is repeated.
const RETRY_MAX: Duration = Duration::from_secs(5);
/// How long a handshake is retried after the last packet that needed the session.
const DEMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an expired session still decrypts packets that were already on their way.
const DECRYPT_GRACE: Duration = Duration::from_secs(10);
/// Session expiry is rounded up to a multiple of this time, so that one wake-up deletes many
/// sessions.
const EXPIRY_STEP: Duration = Duration::from_secs(10);
/// The minimum age of a session before a packet for an unknown session triggers a new handshake.
/// After this time, such a packet means that the peer uses keys that this machine has lost.
const SETTLED_AFTER: Duration = Duration::from_secs(2);
/// Rate limit for handshakes caused by packets for unknown sessions, whose source is not verified.
const UNKNOWN_SESSION_RATE: Rate = Rate { burst: 64, per_second: 16 };

/// The end-to-end sessions with all other members.
pub(super) struct PeerSessions {
    handshaker: Option<Handshaker>,
    by_address: BTreeMap<Ipv6Addr, PeerSession>,
    indices: SessionIndices<Ipv6Addr>,
    rate_limit: SourceRateLimit,
    /// The rate limit for handshakes that packets for unknown sessions trigger.
    unknown: TokenBucket,
}

/// The end-to-end sessions with one member, and the state of the handshake with it.
#[derive(Default)]
pub(super) struct PeerSession {
    /// The session that encrypts outgoing packets.
    pub(super) current: Option<Arc<E2eSession>>,
    /// The previous session, which still decrypts packets sent before the last change of keys.
    pub(super) previous: Option<Arc<E2eSession>>,
    /// A session that this machine has accepted and the peer has not used yet, with the number that
    /// identifies the run of the peer's agent.
    pub(super) next: Option<(Arc<E2eSession>, u64)>,
    /// The random number that identifies the run of the peer's agent in the current session. It
    /// changes with each restart.
    pub(super) boot: Option<u64>,
    /// The highest timestamp of a handshake that the peer initiated. Older timestamps are rejected
    /// as replays.
    pub(super) timestamp: Option<u64>,
    /// The neighbour that delivered the peer's last message. Responses go through it while there is
    /// no route.
    pub(super) via: Option<Ipv6Addr>,
    pub(super) attempt: Option<PendingHandshake>,
    tries: u32,
    retry_at: Moment,
    wanted_until: Moment,
}

pub(super) struct PendingHandshake {
    pub(super) index: u32,
    pub(super) initiated: InitiatorState,
}

impl Deref for PeerSessions {
    type Target = BTreeMap<Ipv6Addr, PeerSession>;

    fn deref(&self) -> &Self::Target {
        &self.by_address
    }
}

impl PeerSessions {
    pub(super) fn new(key: &SecretKey, cluster: ClusterId, suites: Suites, now: Moment) -> Self {
        Self {
            handshaker: Handshaker::new(key, cluster, SESSION_PROLOGUE, suites),
            by_address: BTreeMap::new(),
            indices: SessionIndices::default(),
            rate_limit: SourceRateLimit::new(now),
            unknown: TokenBucket::new(UNKNOWN_SESSION_RATE, now),
        }
    }

    #[cfg(test)]
    pub(super) fn index_count(&self) -> usize {
        self.indices.len()
    }

    #[cfg(test)]
    pub(super) fn rate_limit(&mut self) -> &mut SourceRateLimit {
        &mut self.rate_limit
    }
}

impl PeerSession {
    /// Makes `session` the current session, or with `decrypt_only` the previous session. Returns
    /// the index of the displaced session, for the caller to release.
    pub(super) fn install(
        &mut self,
        session: Arc<E2eSession>,
        boot: u64,
        decrypt_only: bool,
    ) -> Option<u32> {
        self.boot = Some(boot);
        let dropped = if decrypt_only && self.current.is_some() {
            self.previous.replace(session)
        } else {
            let before = self.current.replace(session);
            std::mem::replace(&mut self.previous, before)
        };
        dropped.map(|session| session.local_index)
    }

    /// Records that a handshake has succeeded, so that the next handshake can begin at any time.
    /// Returns the index of this machine's pending attempt, which is no longer needed.
    pub(super) fn complete_handshake(&mut self) -> Option<u32> {
        self.tries = 0;
        self.retry_at = Moment::START;
        self.attempt.take().map(|attempt| attempt.index)
    }

    /// Postpones this machine's next handshake, to give the peer time to use the session that was
    /// just accepted.
    pub(super) fn defer_retry(&mut self, until: Moment) {
        if self.attempt.is_none() {
            self.retry_at = self.retry_at.max(until);
        }
    }

    /// Deletes the sessions that have expired at `now`, or all sessions if `now` is `None`. Returns
    /// their indices, for the caller to release.
    fn forget(&mut self, now: Option<Moment>, reject_after: Duration) -> Vec<u32> {
        let keep = reject_after + DECRYPT_GRACE;
        let is_expired =
            |session: &Arc<E2eSession>| now.is_none_or(|now| now.since(session.created_at) >= keep);
        let current = self.current.take_if(|session| is_expired(session));
        let previous = self.previous.take_if(|session| is_expired(session));
        let next = self.next.take_if(|next| is_expired(&next.0)).map(|next| next.0);
        [current, previous, next].into_iter().flatten().map(|session| session.local_index).collect()
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<E2eSession>> {
        let next = self.next.as_ref().map(|next| &next.0);
        [self.current.as_ref(), self.previous.as_ref(), next].into_iter().flatten()
    }

    /// Returns when the oldest session must be deleted or the pending handshake repeated, whichever
    /// is earlier.
    fn due(&self, reject_after: Duration) -> Option<Moment> {
        let oldest = self.iter().map(|session| session.created_at).min();
        let step = EXPIRY_STEP.as_secs().max(1);
        let forget = oldest.map(|created| {
            let seconds = (created + reject_after + DECRYPT_GRACE).elapsed().as_secs();
            Moment::at(Duration::from_secs((seconds / step + 1) * step))
        });
        let retry = self.attempt.as_ref().map(|_| self.retry_at);
        forget.into_iter().chain(retry).min()
    }
}

const KIND_INITIATION: u8 = 1;
const KIND_RESPONSE: u8 = 2;

/// A message of the handshake for an end-to-end session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionMessage<'a> {
    Initiation {
        /// The index that the response must carry.
        sender: u32,
        /// Noise message 1.
        noise: &'a [u8],
    },
    Response {
        /// The index that packets to the sender must carry.
        sender: u32,
        /// The initiation's index.
        receiver: u32,
        /// Noise message 2.
        noise: &'a [u8],
    },
}

impl<'a> SessionMessage<'a> {
    pub fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            KIND_INITIATION => {
                Some(Self::Initiation { sender: reader.u32()?, noise: reader.rest() })
            }
            KIND_RESPONSE => Some(Self::Response {
                sender: reader.u32()?,
                receiver: reader.u32()?,
                noise: reader.rest(),
            }),
            _ => None,
        }
    }

    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(256);
        match self {
            Self::Initiation { sender, noise } => {
                bytes.push(KIND_INITIATION);
                bytes.extend_from_slice(&sender.to_be_bytes());
                bytes.extend_from_slice(noise);
            }
            Self::Response { sender, receiver, noise } => {
                bytes.push(KIND_RESPONSE);
                bytes.extend_from_slice(&sender.to_be_bytes());
                bytes.extend_from_slice(&receiver.to_be_bytes());
                bytes.extend_from_slice(noise);
            }
        }
        bytes
    }
}

impl Mesh {
    /// Starts or schedules a handshake with `peer`, because there is something to send and the
    /// session is missing or old.
    pub(super) fn request_session(&mut self, now: Moment, peer: Ipv6Addr) {
        if peer == self.own || !self.links.contains_key(&peer) {
            return;
        }

        let sessions = self.peer_sessions.by_address.entry(peer).or_default();
        sessions.wanted_until = now + DEMAND_TIMEOUT;
        if now >= sessions.retry_at {
            self.begin_session(now, peer);
        } else if sessions.attempt.is_none() {
            let retry_at = sessions.retry_at;
            self.schedule.set_if_earlier(Timer::Sessions(peer), retry_at);
        }
    }

    fn begin_session(&mut self, now: Moment, peer: Ipv6Addr) {
        // Without a route there is nothing to do: new routes trigger another attempt.
        let via = self.peer_sessions.by_address.get(&peer).and_then(|sessions| sessions.via);
        if !self.routes.contains_key(&peer)
            && !via.is_some_and(|via| self.links.live().contains(&via))
        {
            return;
        }

        let index = self.peer_sessions.indices.pick_unused(&mut self.random);
        let seed = self.new_handshake_seed();
        let jitter = self.jitter();
        let timestamp = self.clock.next(now);
        let boot = self.boot;
        let (Some(link), Some(handshaker)) =
            (self.links.get(&peer), &self.peer_sessions.handshaker)
        else {
            return;
        };
        let begun =
            handshaker.initiate(&link.static_key, HandshakePurpose::Session, timestamp, boot, seed);
        let Some((initiated, noise)) = begun else { return };

        let sessions = self.peer_sessions.by_address.entry(peer).or_default();
        let pause = backoff(self.settings.session_retry, RETRY_MAX, sessions.tries);
        sessions.tries = sessions.tries.saturating_add(1);
        sessions.retry_at = now + with_jitter(pause, jitter);
        if let Some(before) = sessions.attempt.replace(PendingHandshake { index, initiated }) {
            self.peer_sessions.indices.release([before.index]);
        }
        self.peer_sessions.indices.insert(index, peer);

        self.send_session_message(
            now,
            peer,
            &SessionMessage::Initiation { sender: index, noise: &noise },
        );
        self.reschedule_sessions(peer);
    }

    pub(super) fn send_session_message(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        message: &SessionMessage<'_>,
    ) {
        let payload = message.to_bytes();
        let source = self.own;
        let protocol = PROTOCOL_SESSION;
        let routed =
            RoutedPayload { ttl: TTL, destination: peer, source, protocol, payload: &payload };
        let via = self.peer_sessions.by_address.get(&peer).and_then(|sessions| sessions.via);
        if !self.forward(now, &routed, None)
            && let Some(via) = via
        {
            self.send_to_neighbour(via, &Frame::Routed(routed));
        }
    }

    /// Handles a packet for an unknown session from the unverified sender `source`. Either this
    /// machine or the sender has restarted or lost its keys.
    pub(super) fn handle_unknown_session(
        &mut self,
        now: Moment,
        source: Ipv6Addr,
        neighbour: Ipv6Addr,
    ) {
        let current = self
            .peer_sessions
            .by_address
            .get(&source)
            .and_then(|sessions| sessions.current.as_ref());
        let settled = current.is_none_or(|session| now.since(session.created_at) >= SETTLED_AFTER);
        if settled && self.links.contains_key(&source) && self.peer_sessions.unknown.take(now) {
            self.peer_sessions.by_address.entry(source).or_default().via = Some(neighbour);
            self.request_session(now, source);
        }
    }

    /// Records `boot`, the random number that identifies the run of the agent on `peer`. If the
    /// number is new, the peer has restarted, and all sessions with it are deleted. Returns whether
    /// a deleted session was in use.
    pub(super) fn record_peer_boot(&mut self, peer: Ipv6Addr, boot: u64) -> bool {
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return false };
        if sessions.boot.replace(boot).is_none_or(|before| before == boot) {
            return false;
        }

        let was_in_use = sessions.current.is_some();
        // The failed attempts were made before the restart.
        sessions.tries = 0;
        sessions.retry_at = Moment::START;
        let removed = sessions.forget(None, Duration::ZERO);
        self.publish_sessions(peer, removed);
        was_in_use
    }

    pub(super) fn drop_sessions(&mut self, peer: Ipv6Addr) {
        self.peer_sessions.rate_limit.forget(peer);
        let Some(mut sessions) = self.peer_sessions.by_address.remove(&peer) else { return };
        let removed = sessions.forget(None, Duration::ZERO);
        self.peer_sessions.indices.release_all(peer);
        self.plane.set_sessions(peer, None, [], removed);
        self.schedule.set(Timer::Sessions(peer), None);
    }

    /// Deletes expired sessions with `peer`, and repeats or abandons a pending handshake.
    pub(super) fn maintain_sessions(&mut self, now: Moment, peer: Ipv6Addr) {
        let reject_after = self.settings.reject_after;
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        let removed = sessions.forget(Some(now), reject_after);
        if !removed.is_empty() {
            self.publish_sessions(peer, removed);
        }

        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        if now >= sessions.retry_at && now < sessions.wanted_until {
            self.begin_session(now, peer);
        }

        // There is nothing to send or no route. A new route triggers another attempt.
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        if now >= sessions.retry_at
            && let Some(attempt) = sessions.attempt.take()
        {
            self.peer_sessions.indices.release([attempt.index]);
        }

        self.reschedule_sessions(peer);
    }

    pub(super) fn reschedule_sessions(&mut self, peer: Ipv6Addr) {
        let sessions = self.peer_sessions.by_address.get(&peer);
        let due = sessions.and_then(|sessions| sessions.due(self.settings.reject_after));
        self.schedule.set(Timer::Sessions(peer), due);
    }

    /// Publishes the sessions with `peer` to the data plane, and releases the session indices in
    /// `removed`.
    pub(super) fn publish_sessions(
        &mut self,
        peer: Ipv6Addr,
        removed: impl IntoIterator<Item = u32>,
    ) {
        let removed: Vec<u32> = removed.into_iter().collect();
        self.peer_sessions.indices.release(removed.iter().copied());
        let Some(sessions) = self.peer_sessions.by_address.get(&peer) else { return };
        self.plane.set_sessions(peer, sessions.current.clone(), sessions.iter().cloned(), removed);
    }

    /// Handles a handshake message that `neighbour` delivered and that claims to be from `source`.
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
                self.receive_session_initiation(now, neighbour, source, sender, noise);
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
        neighbour: Ipv6Addr,
        source: Ipv6Addr,
        sender: u32,
        noise: &[u8],
    ) {
        let seed = self.new_handshake_seed();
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
            // Either this is a replay, or the peer's clock was set back. In the second case the
            // peer will respond to a handshake from this machine. A restarted peer cannot decrypt
            // the current session.
            if sessions.current.is_none() || sessions.boot != Some(hello.boot) {
                self.request_session(now, source);
            }
            return;
        }

        sessions.timestamp = Some(hello.timestamp);
        sessions.via = Some(neighbour);
        self.accept_session(now, source, sender, accepted);
    }

    fn accept_session(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        sender: u32,
        accepted: ResponderState,
    ) {
        let boot = accepted.hello.boot;
        let index = self.peer_sessions.indices.pick_unused(&mut self.random);
        let Some((keys, noise)) = accepted.respond(self.boot, None) else { return };
        let ids = SessionIds { peer, local_index: index, remote_index: sender, initiator: false };
        let Some(session) = E2eSession::new(keys.suite, &keys, ids, now) else { return };
        let session = Arc::new(session);

        let restarted = self.record_peer_boot(peer, boot);
        self.peer_sessions.indices.insert(index, peer);
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        let before = sessions.next.replace((Arc::clone(&session), boot));
        sessions.defer_retry(now + self.settings.session_retry);

        if restarted {
            // The peer has lost its keys, and its timestamp is new. Packets under the old keys
            // would be lost, so the new keys are used at once.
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
        let ids = SessionIds { peer, local_index: receiver, remote_index: sender, initiator: true };
        let Some(session) = E2eSession::new(keys.suite, &keys, ids, now) else { return };

        // The session takes over the index.
        sessions.complete_handshake();
        self.record_peer_boot(peer, welcome.boot);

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
            && let Some(sender) = self.plane.encryptor_for(now, peer)
        {
            self.encrypt_and_send(&sender, PayloadType::Empty, &[]);
        }
        self.flush_queue(now);
    }

    /// Handles the first packet of a session that this machine has accepted. If both sides
    /// initiated a handshake at the same time, there are two sessions. Both sides then use the
    /// session that the higher address initiated.
    pub(crate) fn handle_first_session_packet(&mut self, now: Moment, peer: Ipv6Addr, index: u32) {
        let own_is_higher = self.own > peer;
        let simultaneous_window = self.settings.link_timeout;
        let Some(sessions) = self.peer_sessions.by_address.get_mut(&peer) else { return };
        let used = sessions.next.take_if(|(session, _)| session.local_index == index);
        let Some((session, boot)) = used else { return };

        let decrypt_only = own_is_higher
            && sessions.current.as_ref().is_some_and(|current| {
                current.initiator && now.since(current.created_at) < simultaneous_window
            });

        let dropped = sessions.install(session, boot, decrypt_only);
        let attempt = sessions.complete_handshake();
        self.publish_sessions(peer, dropped.into_iter().chain(attempt));
        self.reschedule_sessions(peer);
        self.flush_queue(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_messages_round_trip_and_arbitrary_bytes_never_panic() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            if let Some(message) = SessionMessage::read(bytes) {
                assert_eq!(message.to_bytes(), bytes);
            }
        });
        let message = SessionMessage::Response { sender: 1, receiver: 2, noise: b"noise" };
        assert_eq!(SessionMessage::read(&message.to_bytes()), Some(message));
    }
}
