//! Join requests. A joining machine performs a handshake with the key of its ticket, sends one
//! request and gets one response. The ticket's key allows nothing else.
//!
//! Request and response are sent in chunks, in order. The receiver acknowledges how many bytes it
//! has, and the sender repeats everything after that (go-back-n).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::Rng;
use raptor_model::{Moment, NodeId, SecretKey};
use ring::hmac;

use crate::cookie::write_initiation;
use crate::core::{Mesh, SessionIndexOwner, canonical};
use crate::dial::{DialAttempt, DialState, DialStep, one_per_wave};
use crate::handshake::{HandshakePurpose, Handshaker, LINK_PROLOGUE, mac_key};
use crate::output::{Endpoint, JoinRequestId, MeshOutput};
use crate::session::Session;
use crate::settings::MeshSettings;
use crate::timers::Timer;
use crate::wire::{Frame, JOIN_CHUNK_LENGTH, PingPayload};

const PENDING_JOINS_MAX: usize = 64;

/// The encrypted session that carries a join request and its response. Both sides use this type.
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
        if let Some(datagram) = self.session.seal(frame) {
            outputs.push(MeshOutput::Transmit { destination, datagram });
        }
    }

    /// Sends the chunks of the outgoing message that are due.
    fn send_due_chunks(&mut self, now: Moment, outputs: &mut Vec<MeshOutput>) {
        let Some(outgoing) = &mut self.outgoing else { return };
        for frame in outgoing.take_due_frames(now) {
            let destination = self.endpoint;
            if let Some(datagram) = self.session.seal(&frame) {
                outputs.push(MeshOutput::Transmit { destination, datagram });
            }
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
                if let Some(acknowledged) = self.incoming.add_chunk(*total, *offset, bytes) {
                    self.send(&Frame::JoinAck(acknowledged), outputs);
                }
                return self.incoming.take_if_complete();
            }
            Frame::JoinAck(acknowledged) => {
                if let Some(outgoing) = &mut self.outgoing {
                    outgoing.confirm(now, *acknowledged);
                }
                self.send_due_chunks(now, outputs);
            }
            _ => {}
        }
        None
    }
}

/// Another machine's join request that this member is serving.
pub(super) struct PendingJoin {
    join_session: JoinSession,
    invitation: NodeId,
    opened_at: Moment,
    /// Whether the joining machine has used its session. Until then, the handshake may be a replay.
    confirmed: bool,
}

impl PendingJoin {
    fn expires_at(&self, settings: &MeshSettings) -> Moment {
        let grace = settings.link_timeout * if self.confirmed { 2 } else { 1 };
        (self.join_session.received_at + grace).min(self.opened_at + settings.join_timeout)
    }
}

/// The state of a member that accepts join requests.
#[derive(Default)]
pub(super) struct JoinServer {
    /// The public keys of the valid tickets, keyed by their X25519 form.
    invitations: BTreeMap<[u8; 32], NodeId>,
    /// The join requests in progress, keyed by session index.
    pending: BTreeMap<u32, PendingJoin>,
}

impl JoinServer {
    /// Returns the ticket key whose X25519 form is `static_key`, or `None` if there is no such
    /// ticket.
    pub(super) fn invitation(&self, static_key: &[u8; 32]) -> Option<NodeId> {
        self.invitations.get(static_key).copied()
    }

    /// Evicts the oldest unconfirmed request if the table is full, and returns its session index.
    /// Returns `Err` if the table is full of confirmed requests.
    fn evict_if_full(&mut self) -> Result<Option<u32>, ()> {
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

/// The state of this machine's own join request.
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
    /// Sends a join request to `host` with a ticket's key, and repeats it until the host responds
    /// ([`MeshOutput::JoinResponseReceived`]). A new request cancels the previous request. Requests
    /// over 64 KiB are never accepted.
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

    /// Cancels this machine's join request, if there is one.
    pub(crate) fn stop_join(&mut self) {
        self.join_client = None;
        self.schedule.set(Timer::Join, None);
        self.indices.release_all(SessionIndexOwner::Joining);
    }

    /// Sets the ticket keys that may request to join, and drops the pending requests of all other
    /// keys.
    pub fn set_invitations(&mut self, keys: BTreeSet<NodeId>) {
        let JoinServer { invitations, pending } = &mut self.join_server;
        let uninvited = pending.extract_if(.., |_, pending| !keys.contains(&pending.invitation));
        self.indices.release(uninvited.map(|(index, _)| index));
        *invitations = keys.into_iter().map(|id| (id.to_x25519(), id)).collect();
    }

    /// Sends the response to a join request. Responses over 64 KiB are never accepted. If the
    /// joining machine's session has expired, the response is dropped, and that machine will repeat
    /// its request.
    pub fn respond_to_join(&mut self, now: Moment, join_request: JoinRequestId, response: Vec<u8>) {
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
        let Ok(evicted_index) = self.join_server.evict_if_full() else { return };
        self.indices.release(evicted_index);

        let index = session.local_index;
        let join_session = JoinSession::new(session, source, now);
        self.join_server.pending.insert(
            index,
            PendingJoin { join_session, invitation, opened_at: now, confirmed: false },
        );
        self.indices.insert(index, SessionIndexOwner::PendingJoin);
        self.schedule.set_if_earlier(Timer::PendingJoins, now + self.settings.link_timeout);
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
        let is_response_delivered =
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

        if is_response_delivered || frame == Frame::Close {
            self.join_server.pending.remove(&index);
            self.indices.release([index]);
        }
    }

    /// Sends the response chunks that are due, and removes expired join requests.
    pub(super) fn continue_pending_joins(&mut self, now: Moment) {
        let mut outputs = Vec::new();
        let settings = &self.settings;
        let indices = &mut self.indices;
        self.join_server.pending.retain(|index, pending| {
            pending.join_session.send_due_chunks(now, &mut outputs);
            let is_alive = now < pending.expires_at(settings);
            if !is_alive {
                indices.release([*index]);
            }
            is_alive
        });
        self.outputs.extend(outputs);

        let times = self.join_server.pending.values().flat_map(|pending| {
            let next_chunk_at =
                pending.join_session.outgoing.as_ref().and_then(OutgoingTransfer::due);
            [Some(pending.expires_at(&self.settings)), next_chunk_at]
        });
        let next = times.flatten().min();
        self.schedule.set(Timer::PendingJoins, next);
    }

    /// Handles the host's response to this machine's handshake.
    pub(super) fn finish_join_handshake(
        &mut self,
        now: Moment,
        source: Endpoint,
        session: Session,
    ) {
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
        let Some(join_session) = join_session else { return };
        if join_session.session.local_index != index {
            return;
        }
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
            self.outputs.push_back(MeshOutput::JoinResponseReceived { response: response.into() });
            self.stop_join();
        }
    }

    /// Advances this machine's own join request: dials the host, sends the chunks that are due, and
    /// pings the host.
    pub(super) fn continue_join(&mut self, now: Moment) {
        let Some(join_client) = &mut self.join_client else { return };
        let settings = &self.settings;
        let mut outputs = Vec::new();
        if let Some(join_session) = &mut join_client.join_session {
            if now.since(join_session.received_at) >= settings.link_timeout {
                self.indices.release([join_session.session.local_index]);
                join_client.join_session = None;
            } else {
                join_session.send_due_chunks(now, &mut outputs);
                if now.since(join_client.pinged_at) >= settings.ping_interval {
                    join_client.pinged_at = now;
                    let token = self.random.next_u32();
                    let observed = join_session.endpoint.remote;
                    let probe =
                        PingPayload { token, wanted: true, observed, padded_pings: 0, clock: 0 };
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
                let next_chunk_at = join_session.outgoing.as_ref().and_then(OutgoingTransfer::due);
                let expires_at = join_session.received_at + self.settings.link_timeout;
                let ping = join_client.pinged_at + self.settings.ping_interval;
                [next_chunk_at, Some(expires_at), Some(ping)].into_iter().flatten().min()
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
                    self.transmit_wave(&wave, &datagram, failures);
                }
                return;
            }
            DialStep::Begin => {}
        }

        let index = self.indices.pick_unused(&mut self.random);
        let seed = self.new_handshake_seed();
        let timestamp = self.clock.next(now);
        let boot = self.boot;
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
        let waves = one_per_wave(join_client.endpoints.clone());
        let failures = join_client.dial.failures();

        let (first, before) = join_client.dial.begin(now, attempt, waves, &self.settings);
        self.indices.release(before);
        self.indices.insert(index, SessionIndexOwner::Joining);
        self.transmit_wave(&first, &datagram, failures);
    }
}

/// The maximum length of a join request or response, in bytes.
pub const TRANSFER_LENGTH_MAX: usize = 64 * 1024;
/// The number of chunks that are sent before waiting for an acknowledgement.
const TRANSFER_WINDOW: usize = 16;
/// The time after which unacknowledged chunks are sent again.
const TRANSFER_RETRY: Duration = Duration::from_millis(300);

/// The sending side of a message that is transferred in chunks.
#[derive(Debug)]
pub struct OutgoingTransfer {
    bytes: Vec<u8>,
    /// The number of bytes that the receiver has acknowledged, or `None` before the first
    /// acknowledgement.
    acknowledged: Option<usize>,
    due: Moment,
}

impl OutgoingTransfer {
    /// Starts to send `bytes`. The receiver rejects a message longer than [`TRANSFER_LENGTH_MAX`].
    pub fn new(bytes: Vec<u8>, now: Moment) -> Self {
        Self { bytes, acknowledged: None, due: now }
    }

    pub fn is_done(&self) -> bool {
        self.acknowledged == Some(self.bytes.len())
    }

    /// Returns when to call [`Self::take_due_frames`] next, or `None` if the transfer is complete.
    pub fn due(&self) -> Option<Moment> {
        if self.is_done() { None } else { Some(self.due) }
    }

    /// Returns the next window of unacknowledged chunks, or nothing if no transmission is due.
    pub fn take_due_frames(&mut self, now: Moment) -> Vec<Frame<'_>> {
        if self.is_done() || now < self.due {
            return Vec::new();
        }
        self.due = now + TRANSFER_RETRY;

        let start = self.acknowledged.unwrap_or(0);
        let total = u32::try_from(self.bytes.len()).unwrap_or(u32::MAX);
        let mut frames = Vec::new();
        let mut offset = start;
        for chunk in self.bytes[start..].chunks(JOIN_CHUNK_LENGTH).take(TRANSFER_WINDOW) {
            let chunk_offset = u32::try_from(offset).unwrap_or(u32::MAX);
            frames.push(Frame::JoinChunk { total, offset: chunk_offset, bytes: chunk });
            offset += chunk.len();
        }

        if self.bytes.is_empty() {
            frames.push(Frame::JoinChunk { total: 0, offset: 0, bytes: &[] });
        }
        frames
    }

    /// Records that the receiver has the first `acknowledged` bytes.
    pub fn confirm(&mut self, now: Moment, acknowledged: u32) {
        let acknowledged = usize::try_from(acknowledged).unwrap_or(usize::MAX);
        if acknowledged > self.bytes.len()
            || self.acknowledged.is_some_and(|before| acknowledged <= before)
        {
            return;
        }

        let window_end = self.acknowledged.unwrap_or(0) + TRANSFER_WINDOW * JOIN_CHUNK_LENGTH;
        self.acknowledged = Some(acknowledged);
        // The whole window has arrived, so send the next one at once. Otherwise the rest is still
        // on its way.
        if acknowledged >= window_end {
            self.due = now;
        }
    }
}

/// The receiving side of a message that is transferred in chunks.
#[derive(Debug, Default)]
pub struct IncomingTransfer {
    total: Option<usize>,
    bytes: Vec<u8>,
    is_delivered: bool,
}

impl IncomingTransfer {
    /// Adds a chunk. Returns how many bytes to acknowledge, or `None` if the chunk is invalid.
    pub fn add_chunk(&mut self, total: u32, offset: u32, chunk: &[u8]) -> Option<u32> {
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

    /// Returns the message if it is complete and was not returned before.
    pub fn take_if_complete(&mut self) -> Option<Vec<u8>> {
        if self.is_delivered || self.total != Some(self.bytes.len()) {
            return None;
        }
        self.is_delivered = true;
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
                for frame in outgoing.take_due_frames(now) {
                    let Frame::JoinChunk { total, offset, bytes } = frame else { panic!() };
                    if random.next_u32() % 100 >= loss_percent {
                        confirmations.extend(incoming.add_chunk(total, offset, bytes));
                        complete = complete.or_else(|| incoming.take_if_complete());
                    }
                }
                for acknowledged in confirmations {
                    outgoing.confirm(now, acknowledged);
                }
            }
            prop_assert!(outgoing.is_done());
            prop_assert_eq!(complete, Some(bytes));
            prop_assert_eq!(incoming.take_if_complete(), None);
        }
    }

    #[test]
    fn invalid_transfer_chunks_and_confirmations_are_ignored() {
        let mut incoming = IncomingTransfer::default();
        assert_eq!(incoming.add_chunk(u32::MAX, 0, b"x"), None);
        assert_eq!(incoming.add_chunk(2, 0, b"xyz"), Some(0));
        assert_eq!(incoming.add_chunk(3, 0, b"xyz"), None);
        assert_eq!(incoming.add_chunk(2, 0, b"x"), Some(1));
        assert_eq!(incoming.take_if_complete(), None);
        assert_eq!(incoming.add_chunk(2, 1, b"y"), Some(2));
        assert_eq!(incoming.take_if_complete(), Some(b"xy".to_vec()));
        let mut outgoing = OutgoingTransfer::new(vec![1; 5], Moment::START);
        outgoing.confirm(Moment::START, 6);
        assert!(!outgoing.is_done());
    }
}
