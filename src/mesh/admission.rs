//! Join requests. A machine with a ticket's key makes a handshake with it, sends one request and gets one
//! answer. The key allows nothing else.
//!
//! Request and answer are sent in parts, in order. The receiver confirms how much it has, and the sender
//! repeats everything after that (go-back-n).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::Rng;
use raptor_model::{Moment, NodeId, SecretKey};
use ring::hmac;

use crate::cookie::write_initiation;
use crate::core::{Mesh, SessionIndexOwner, canonical};
use crate::dial::{DialAttempt, DialState, DialStep, in_turn};
use crate::handshake::{HandshakePurpose, Handshaker, LINK_PROLOGUE, mac_key};
use crate::output::{Endpoint, JoinRequestId, MeshOutput};
use crate::session::Session;
use crate::settings::MeshSettings;
use crate::timers::Timer;
use crate::wire::{Frame, JOIN_CHUNK_LENGTH, PingPayload};

const PENDING_JOINS_MAX: usize = 64;

/// The session of a join request, on either side.
pub(super) struct JoinSession {
    pub(super) session: Session,
    pub(super) endpoint: Endpoint,
    pub(super) received_at: Moment,
    outgoing: Option<OutgoingTransfer>,
    incoming: IncomingTransfer,
}

impl JoinSession {
    pub(super) fn new(session: Session, endpoint: Endpoint, now: Moment) -> Self {
        Self {
            session,
            endpoint,
            received_at: now,
            outgoing: None,
            incoming: IncomingTransfer::default(),
        }
    }

    fn send(&mut self, frame: &Frame<'_>, outputs: &mut Vec<MeshOutput>) {
        let destination = self.endpoint;
        let datagram = self.session.seal(frame);
        outputs.extend(datagram.map(|datagram| MeshOutput::Transmit { destination, datagram }));
    }

    fn push(&mut self, now: Moment, outputs: &mut Vec<MeshOutput>) {
        let Some(outgoing) = &mut self.outgoing else { return };
        for frame in outgoing.frames(now) {
            let destination = self.endpoint;
            let datagram = self.session.seal(&frame);
            outputs.extend(datagram.map(|datagram| MeshOutput::Transmit { destination, datagram }));
        }
    }

    /// Handles a frame. Returns the other side's message once it is complete.
    fn receive(
        &mut self,
        now: Moment,
        frame: &Frame<'_>,
        outputs: &mut Vec<MeshOutput>,
    ) -> Option<Vec<u8>> {
        match frame {
            Frame::Ping(probe) => {
                let observed = self.endpoint.remote;
                self.send(&Frame::Pong(PingPayload { observed, ..*probe }), outputs);
            }
            Frame::JoinChunk { total, offset, bytes } => {
                if let Some(held) = self.incoming.take(*total, *offset, bytes) {
                    self.send(&Frame::JoinHeld(held), outputs);
                }
                return self.incoming.complete();
            }
            Frame::JoinHeld(held) => {
                if let Some(outgoing) = &mut self.outgoing {
                    outgoing.confirm(now, *held);
                }
                self.push(now, outputs);
            }
            _ => {}
        }
        None
    }
}

pub(super) struct PendingJoin {
    join_session: JoinSession,
    invitation: NodeId,
    opened_at: Moment,
    /// Whether it has used its session. Until then it may be a copy of an old handshake.
    confirmed: bool,
}

impl PendingJoin {
    fn ends_at(&self, settings: &MeshSettings) -> Moment {
        let grace = settings.link_timeout * if self.confirmed { 2 } else { 1 };
        (self.join_session.received_at + grace).min(self.opened_at + settings.join_timeout)
    }
}

#[derive(Default)]
pub(super) struct JoinServer {
    invitations: BTreeMap<[u8; 32], NodeId>,
    /// The machines that request to join, by session index.
    pending: BTreeMap<u32, PendingJoin>,
}

impl JoinServer {
    /// The ticket key that a handshake was made with.
    pub(super) fn invitation(&self, static_key: &[u8; 32]) -> Option<NodeId> {
        self.invitations.get(static_key).copied()
    }

    /// Makes room for one more. Returns the index that was freed, or `Err` if there is no room.
    fn make_room(&mut self) -> Result<Option<u32>, ()> {
        if self.pending.len() < PENDING_JOINS_MAX {
            return Ok(None);
        }
        let unconfirmed = self.pending.iter().filter(|(_, pending)| !pending.confirmed);
        let oldest =
            unconfirmed.min_by_key(|(_, pending)| pending.opened_at).map(|(index, _)| *index);
        let oldest = oldest.ok_or(())?;
        self.pending.remove(&oldest);
        Ok(Some(oldest))
    }
}

pub(super) struct JoinClient {
    handshaker: Handshaker,
    pub(super) host: NodeId,
    static_key: [u8; 32],
    mac_key: hmac::Key,
    pub(super) endpoints: Vec<SocketAddr>,
    request: Vec<u8>,
    pub(super) dial: DialState,
    join_session: Option<JoinSession>,
    pinged_at: Moment,
}

impl Mesh {
    /// Sends a join request to `host` with a ticket's key. Repeats it until the host answers
    /// ([`MeshOutput::JoinAnswered`]) or the request is cancelled with [`Mesh::stop_join`]. Only one can be
    /// active. Requests over 64 KiB are never accepted.
    pub fn request_join(
        &mut self,
        now: Moment,
        invitation: &SecretKey,
        host: NodeId,
        endpoints: Vec<SocketAddr>,
        request: Vec<u8>,
    ) {
        self.stop_join();
        let Some(handshaker) =
            Handshaker::new(invitation, self.cluster, LINK_PROLOGUE, self.settings.suites)
        else {
            return;
        };
        self.join_client = Some(JoinClient {
            handshaker,
            host,
            static_key: host.to_x25519(),
            mac_key: mac_key(&host, self.cluster),
            endpoints: endpoints.into_iter().map(canonical).collect(),
            request,
            dial: DialState::default(),
            join_session: None,
            pinged_at: now,
        });
        self.schedule.set(Timer::Join, Some(now));
    }

    pub fn stop_join(&mut self) {
        self.join_client = None;
        self.schedule.set(Timer::Join, None);
        self.indices.release_all(SessionIndexOwner::Joining);
    }

    pub fn set_invitations(&mut self, keys: BTreeSet<NodeId>) {
        let JoinServer { invitations, pending } = &mut self.join_server;
        let uninvited = pending.extract_if(.., |_, pending| !keys.contains(&pending.invitation));
        self.indices.release(uninvited.map(|(index, _)| index));
        *invitations = keys.into_iter().map(|id| (id.to_x25519(), id)).collect();
    }

    /// Answers a join request. Answers over 64 KiB are never accepted. If the other machine is gone, the
    /// answer is dropped and the machine will ask again.
    pub fn answer_join(&mut self, now: Moment, join_request: JoinRequestId, response: Vec<u8>) {
        let Some(pending) = self.join_server.pending.get_mut(&join_request.0) else { return };
        pending.join_session.outgoing = Some(OutgoingTransfer::new(response, now));
        self.continue_pending_joins(now);
    }

    /// Accepts the handshake of a join request. The request itself is not verified yet.
    pub(super) fn accept_join(
        &mut self,
        now: Moment,
        invitation: NodeId,
        session: Session,
        source: Endpoint,
    ) {
        let Ok(given_up) = self.join_server.make_room() else { return };
        self.indices.release(given_up);
        let index = session.local_index;
        let join_session = JoinSession::new(session, source, now);
        self.join_server.pending.insert(
            index,
            PendingJoin { join_session, invitation, opened_at: now, confirmed: false },
        );
        self.indices.insert(index, SessionIndexOwner::PendingJoin);
        self.schedule.set_by(Timer::PendingJoins, now + self.settings.link_timeout);
    }

    pub(super) fn receive_from_joiner(
        &mut self,
        now: Moment,
        source: Endpoint,
        index: u32,
        counter: u64,
        datagram: &mut [u8],
    ) {
        let Some(pending) = self.join_server.pending.get_mut(&index) else { return };
        let Some(opened) = pending.join_session.session.open(counter, datagram) else { return };
        pending.confirmed = true;
        pending.join_session.received_at = now;
        pending.join_session.endpoint = source;
        let Some(frame) = Frame::read(opened.frame) else { return };
        let mut outputs = Vec::new();
        let request = pending.join_session.receive(now, &frame, &mut outputs);
        let answered =
            pending.join_session.outgoing.as_ref().is_some_and(OutgoingTransfer::is_done);
        self.outputs.extend(outputs);
        if let Some(request) = request {
            self.outputs.push_back(MeshOutput::JoinRequested {
                join_request: JoinRequestId(index),
                invitation: pending.invitation,
                source: source.remote,
                request: request.into(),
            });
        }
        if answered || frame == Frame::Close {
            self.join_server.pending.remove(&index);
            self.indices.release([index]);
        }
    }

    pub(super) fn continue_pending_joins(&mut self, now: Moment) {
        let mut outputs = Vec::new();
        let (settings, indices) = (&self.settings, &mut self.indices);
        self.join_server.pending.retain(|index, pending| {
            pending.join_session.push(now, &mut outputs);
            let stays = now < pending.ends_at(settings);
            if !stays {
                indices.release([*index]);
            }
            stays
        });
        self.outputs.extend(outputs);
        let times = self.join_server.pending.values().flat_map(|pending| {
            let part = pending.join_session.outgoing.as_ref().and_then(OutgoingTransfer::due);
            [Some(pending.ends_at(&self.settings)), part]
        });
        let next = times.flatten().min();
        self.schedule.set(Timer::PendingJoins, next);
    }

    /// Handles the host's response to this machine's handshake.
    pub(super) fn join_connected(&mut self, now: Moment, source: Endpoint, session: Session) {
        let Some(join_client) = &mut self.join_client else { return };
        let mut join_session = JoinSession::new(session, source, now);
        join_session.outgoing = Some(OutgoingTransfer::new(join_client.request.clone(), now));
        if let Some(before) = join_client.join_session.replace(join_session) {
            self.indices.release([before.session.local_index]);
        }
        self.indices.release(join_client.dial.stop());
        self.continue_join(now);
    }

    pub(super) fn receive_from_host(
        &mut self,
        now: Moment,
        source: Endpoint,
        index: u32,
        counter: u64,
        datagram: &mut [u8],
    ) {
        let join_session =
            self.join_client.as_mut().and_then(|join_client| join_client.join_session.as_mut());
        let Some(join_session) =
            join_session.filter(|join_session| join_session.session.local_index == index)
        else {
            return;
        };
        let Some(opened) = join_session.session.open(counter, datagram) else { return };
        join_session.received_at = now;
        join_session.endpoint = source;
        let Some(frame) = Frame::read(opened.frame) else { return };
        let mut outputs = Vec::new();
        let response = join_session.receive(now, &frame, &mut outputs);
        if response.is_some() {
            join_session.send(&Frame::Close, &mut outputs);
        }
        self.outputs.extend(outputs);
        if let Some(response) = response {
            self.outputs.push_back(MeshOutput::JoinAnswered { response: response.into() });
            self.stop_join();
        }
    }

    pub(super) fn continue_join(&mut self, now: Moment) {
        let Some(join_client) = &mut self.join_client else { return };
        let settings = &self.settings;
        let mut outputs = Vec::new();
        if let Some(join_session) = &mut join_client.join_session {
            if now.since(join_session.received_at) >= settings.link_timeout {
                self.indices.release([join_session.session.local_index]);
                join_client.join_session = None;
            } else {
                join_session.push(now, &mut outputs);
                if now.since(join_client.pinged_at) >= settings.ping_interval {
                    join_client.pinged_at = now;
                    let (token, observed) = (self.random.next_u32(), join_session.endpoint.remote);
                    let probe = PingPayload { token, wanted: true, observed, padded: 0, clock: 0 };
                    join_session.send(&Frame::Ping(probe), &mut outputs);
                }
            }
        }
        self.outputs.extend(outputs);
        if join_client.join_session.is_none() {
            self.dial_host(now);
        }
        let Some(join_client) = &self.join_client else { return };
        let next = match &join_client.join_session {
            None => Some(join_client.dial.due()),
            Some(join_session) => {
                let part = join_session.outgoing.as_ref().and_then(OutgoingTransfer::due);
                let silence = join_session.received_at + self.settings.link_timeout;
                let ping = join_client.pinged_at + self.settings.ping_interval;
                [part, Some(silence), Some(ping)].into_iter().flatten().min()
            }
        };
        self.schedule.set(Timer::Join, next);
    }

    fn dial_host(&mut self, now: Moment) {
        let jitter = self.jitter();
        let Some(join_client) = &mut self.join_client else { return };
        match join_client.dial.step(now, &self.settings, jitter) {
            DialStep::Wait | DialStep::Failed => return,
            DialStep::Try(wave) => {
                if let Some(attempt) = join_client.dial.attempt_mut() {
                    let datagram = attempt.datagram.clone();
                    let failures = join_client.dial.failures();
                    self.transmit_wave(wave, &datagram, failures);
                }
                return;
            }
            DialStep::Begin => {}
        }
        let (index, seed) = (self.indices.unused(&mut self.random), self.seed());
        let (timestamp, boot) = (self.clock.next(now), self.boot);
        let Some(join_client) = &mut self.join_client else { return };
        let begun = join_client.handshaker.initiate(
            &join_client.static_key,
            HandshakePurpose::Join,
            timestamp,
            boot,
            seed,
        );
        let Some((initiated, message)) = begun else {
            join_client.dial.postpone(now + self.settings.backoff_max);
            return;
        };
        let datagram = write_initiation(index, &message, &join_client.mac_key);
        let attempt = DialAttempt::new(index, initiated, datagram.clone());
        let waves = in_turn(join_client.endpoints.clone());
        let failures = join_client.dial.failures();
        let (first, before) = join_client.dial.begin(now, attempt, waves, &self.settings);
        self.indices.release(before);
        self.indices.insert(index, SessionIndexOwner::Joining);
        self.transmit_wave(first, &datagram, failures);
    }
}

/// Longest join request or answer, in bytes.
pub const TRANSFER_LENGTH_MAX: usize = 64 * 1024;
const TRANSFER_WINDOW: usize = 16;
/// Unconfirmed parts are sent again after this time.
const TRANSFER_RETRY: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub struct OutgoingTransfer {
    bytes: Vec<u8>,
    held: Option<usize>,
    due: Moment,
}

impl OutgoingTransfer {
    /// Starts to send `bytes`. Anything over [`TRANSFER_LENGTH_MAX`] never arrives.
    pub fn new(bytes: Vec<u8>, now: Moment) -> Self {
        Self { bytes, held: None, due: now }
    }

    pub fn is_done(&self) -> bool {
        self.held == Some(self.bytes.len())
    }

    pub fn due(&self) -> Option<Moment> {
        (!self.is_done()).then_some(self.due)
    }

    pub fn frames(&mut self, now: Moment) -> Vec<Frame<'_>> {
        if self.is_done() || now < self.due {
            return Vec::new();
        }
        self.due = now + TRANSFER_RETRY;
        let start = self.held.unwrap_or(0);
        let total = u32::try_from(self.bytes.len()).unwrap_or(u32::MAX);
        let mut frames = Vec::new();
        let mut offset = start;
        for chunk in self.bytes[start..].chunks(JOIN_CHUNK_LENGTH).take(TRANSFER_WINDOW) {
            let place = u32::try_from(offset).unwrap_or(u32::MAX);
            frames.push(Frame::JoinChunk { total, offset: place, bytes: chunk });
            offset += chunk.len();
        }
        if self.bytes.is_empty() {
            frames.push(Frame::JoinChunk { total: 0, offset: 0, bytes: &[] });
        }
        frames
    }

    pub fn confirm(&mut self, now: Moment, held: u32) {
        let held = usize::try_from(held).unwrap_or(usize::MAX);
        if held > self.bytes.len() || self.held.is_some_and(|before| held <= before) {
            return;
        }
        let window_end = self.held.unwrap_or(0) + TRANSFER_WINDOW * JOIN_CHUNK_LENGTH;
        self.held = Some(held);
        // The whole window has arrived, so send the next one at once. Otherwise the rest is still on its way.
        if held >= window_end {
            self.due = now;
        }
    }
}

#[derive(Debug, Default)]
pub struct IncomingTransfer {
    total: Option<usize>,
    bytes: Vec<u8>,
    taken: bool,
}

impl IncomingTransfer {
    /// Adds a part. Returns how many bytes to confirm, or None if the part is invalid.
    pub fn take(&mut self, total: u32, offset: u32, chunk: &[u8]) -> Option<u32> {
        let total = usize::try_from(total).ok().filter(|total| *total <= TRANSFER_LENGTH_MAX)?;
        if *self.total.get_or_insert(total) != total {
            return None;
        }
        let in_order = usize::try_from(offset).ok()? == self.bytes.len();
        if in_order && self.bytes.len() + chunk.len() <= total {
            self.bytes.extend_from_slice(chunk);
        }
        u32::try_from(self.bytes.len()).ok()
    }

    /// Returns the whole content once, when it is complete.
    pub fn complete(&mut self) -> Option<Vec<u8>> {
        if self.taken || self.total != Some(self.bytes.len()) {
            return None;
        }
        self.taken = true;
        Some(self.bytes.clone())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    proptest! {
        #[test]
        fn transfer_completes_despite_packet_loss(
            bytes in prop::collection::vec(any::<u8>(), 0..20_000),
            loss_percent in 0u32..70,
            seed in any::<[u8; 32]>(),
        ) {
            let mut random = StdRng::from_seed(seed);
            let mut outgoing = OutgoingTransfer::new(bytes.clone(), Moment::START);
            let mut incoming = IncomingTransfer::default();
            let mut complete = None;
            for _ in 0..100_000 {
                let Some(now) = outgoing.due() else { break };
                let mut confirmations = Vec::new();
                for frame in outgoing.frames(now) {
                    let Frame::JoinChunk { total, offset, bytes } = frame else { panic!() };
                    if random.next_u32() % 100 >= loss_percent {
                        confirmations.extend(incoming.take(total, offset, bytes));
                        complete = complete.or_else(|| incoming.complete());
                    }
                }
                for held in confirmations {
                    outgoing.confirm(now, held);
                }
            }
            prop_assert!(outgoing.is_done());
            prop_assert_eq!(complete, Some(bytes));
            prop_assert_eq!(incoming.complete(), None);
        }
    }

    #[test]
    fn invalid_transfer_chunks_and_confirmations_are_ignored() {
        let mut incoming = IncomingTransfer::default();
        assert_eq!(incoming.take(u32::MAX, 0, b"x"), None);
        assert_eq!(incoming.take(2, 0, b"xyz"), Some(0));
        assert_eq!(incoming.take(3, 0, b"xyz"), None);
        assert_eq!(incoming.take(2, 0, b"x"), Some(1));
        assert_eq!(incoming.complete(), None);
        assert_eq!(incoming.take(2, 1, b"y"), Some(2));
        assert_eq!(incoming.complete(), Some(b"xy".to_vec()));
        let mut outgoing = OutgoingTransfer::new(vec![1; 5], Moment::START);
        outgoing.confirm(Moment::START, 6);
        assert!(!outgoing.is_done());
    }
}
