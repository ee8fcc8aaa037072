//! Finds how long a packet to a neighbour can be. It sends padded pings, because many paths drop long packets
//! without an error (RFC 8899, "Packetization Layer Path MTU Discovery").
//!
//! A search begins at a length that works nearly everywhere, and then tries longer ones. While long datagrams
//! are sent, the current length is checked every second. If short pings are answered and long ones are not,
//! the path has changed, and the search starts again at once.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use rand::Rng;
use raptor_model::Moment;

use crate::core::Mesh;
use crate::output::{Endpoint, MeshOutput};
use crate::wire::{Frame, PingPayload};

/// Lengths of IP packets that are tried: those of common networks and of tunnels inside them.
const LENGTHS: [usize; 13] =
    [576, 1_280, 1_340, 1_400, 1_420, 1_440, 1_460, 1_480, 1_492, 1_500, 4_000, 8_896, 9_000];
/// Index of the length that every IPv6 path supports.
const BASE: usize = 1;
/// Index of the length that most paths support.
const COMMON: usize = 9;
/// The longest packet that is tried.
pub(crate) const MTU_MAX: usize = LENGTHS[LENGTHS.len() - 1];
/// The longest datagram that is sent or accepted.
pub(crate) const DATAGRAM_MAX: usize = MTU_MAX - HEADERS_V4;
/// Pings longer than this count as padded.
pub(crate) const PADDED_MIN: u64 = 500;

/// Headers of IPv4 and UDP, of IPv6 and UDP.
const HEADERS_V4: usize = 28;
const HEADERS_V6: usize = 48;

/// Unanswered padded pings of one length after which it counts as too long.
const TRIES: u32 = 4;
/// While long datagrams are sent, the last proof that they arrive may be at most this old.
const CHECK: Duration = Duration::from_secs(1);
/// Longer packets are tried again after this long (`PMTU_RAISE_TIMER` of RFC 8899).
const RAISE: Duration = Duration::from_secs(600);
/// The pause between two tries on a path that delivers only short pings.
const BLOCKED: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathProbe {
    pub token: u32,
    /// Length of its IP packet.
    pub mtu: usize,
    /// Whether to hand two of them to the system in one piece (generic segmentation offload): some paths lose
    /// those.
    pub is_pair: bool,
}

#[derive(Debug, Clone, Copy)]
struct PendingProbe {
    token: u32,
    index: usize,
    is_pair: bool,
    sent_at: Moment,
    tries: u32,
}

/// Whether the path delivers datagrams sent in one piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OffloadState {
    On,
    Untried,
    Off,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MtuResult {
    /// The longest IP packet that the path delivers.
    pub mtu: usize,
    /// Whether datagrams sent in one piece arrive.
    pub offload: bool,
    /// Whether the path delivers only short pings.
    pub is_blocked: bool,
}

#[derive(Debug)]
pub struct PathMtu {
    most: usize,
    /// The current length, as an index into [`LENGTHS`].
    index: usize,
    is_confirmed: bool,
    /// Index of the shortest length known to be too long, or the number of lengths.
    ceiling: usize,
    offload: OffloadState,
    /// Whether to check the current length.
    is_doubted: bool,
    is_blocked: bool,
    pending: Option<PendingProbe>,
    checked_at: Moment,
    raise_at: Moment,
    due: Moment,
}

impl PathMtu {
    /// A search on a new path. No packet will be longer than `most`.
    pub fn new(now: Moment, most: usize) -> Self {
        Self {
            most,
            index: BASE,
            is_confirmed: false,
            ceiling: BASE + 1,
            offload: OffloadState::On,
            is_doubted: false,
            is_blocked: false,
            pending: None,
            checked_at: now,
            raise_at: now,
            due: now,
        }
    }

    pub fn outcome(&self) -> MtuResult {
        let offload = self.offload == OffloadState::On;
        MtuResult { mtu: self.length(self.index), offload, is_blocked: self.is_blocked }
    }

    /// The longest datagram to `remote` that needs no fragments.
    pub fn datagram_max(&self, remote: SocketAddr) -> usize {
        datagram_length(self.length(self.index), remote)
    }

    pub fn due(&self) -> Moment {
        self.due
    }

    /// Records that a long datagram was sent. Schedules a check unless there was one recently.
    pub fn used(&mut self, now: Moment) {
        if self.pending.is_none() && now.since(self.checked_at) >= CHECK {
            self.is_doubted = true;
            self.due = now;
        }
    }

    /// Starts again because the neighbour has another address, whose path may differ.
    pub fn moved(&mut self, now: Moment) {
        self.pending = None;
        self.is_doubted = true;
        (self.raise_at, self.due) = (now, now);
    }

    /// Returns the ping to send next, with a new `token`. `wait` is the longest time for an answer.
    /// `proven_at` is when the last answered ping was sent.
    pub fn step(
        &mut self,
        now: Moment,
        wait: Duration,
        proven_at: Option<Moment>,
        token: u32,
    ) -> Option<PathProbe> {
        if now < self.due {
            return None;
        }
        if let Some(mut pending) = self.pending {
            self.due = now + wait;
            // If short pings are not answered either, the silence says nothing about the length.
            if proven_at.is_none_or(|proven| proven < pending.sent_at) {
                return None;
            }
            if pending.tries < TRIES {
                (pending.tries, pending.sent_at) = (pending.tries + 1, now);
                self.pending = Some(pending);
                return Some(self.probe(pending));
            }
            self.lost(now, pending.index, pending.is_pair);
            if self.is_blocked {
                self.due = now + BLOCKED;
                return None;
            }
        }
        if now >= self.raise_at {
            self.raise_at = now + RAISE;
            self.ceiling = self.top() + 1;
            if self.offload == OffloadState::Off {
                self.offload = OffloadState::Untried;
            }
        }
        let Some((index, is_pair)) = self.next() else {
            self.due = self.raise_at;
            return None;
        };
        let pending = PendingProbe { token, index, is_pair, sent_at: now, tries: 1 };
        self.pending = Some(pending);
        self.due = now + wait;
        Some(self.probe(pending))
    }

    /// Handles an answer. Returns whether it belongs to a padded ping.
    pub fn answered(&mut self, now: Moment, token: u32) -> bool {
        let Some(pending) = self.pending.take_if(|pending| pending.token == token) else {
            return false;
        };
        if self.is_blocked {
            self.raise_at = now;
        }
        self.index = pending.index;
        self.ceiling = self.ceiling.max(self.index + 1);
        (self.is_confirmed, self.is_doubted, self.is_blocked) = (true, false, false);
        if pending.is_pair {
            self.offload = OffloadState::On;
        }
        (self.checked_at, self.due) = (now, now);
        true
    }

    /// Handles a length for which no padded ping was answered.
    fn lost(&mut self, now: Moment, index: usize, is_pair: bool) {
        self.pending = None;
        self.is_doubted = false;
        self.checked_at = now;
        if index > self.index {
            self.ceiling = index;
            return;
        }
        if is_pair && self.offload == OffloadState::Untried {
            self.offload = OffloadState::Off;
            return;
        }
        // The path may only lose pairs: try the same length again as a single datagram.
        self.ceiling = if is_pair { index + 1 } else { index.max(1) };
        self.is_blocked = !is_pair && index == 0;
        self.index = match index {
            0 => 0,
            BASE if !is_pair => 0,
            _ => BASE,
        };
        self.is_confirmed = false;
        if self.offload == OffloadState::On {
            self.offload = OffloadState::Untried;
        }
    }

    /// The next length to try, and whether as a pair; None when the search is complete.
    fn next(&self) -> Option<(usize, bool)> {
        let top = self.top();
        if self.is_doubted {
            return Some((self.index, self.offload == OffloadState::On));
        }
        if self.ceiling > self.index + 1 {
            let index = match self.ceiling {
                ceiling if ceiling <= top => usize::midpoint(self.index, ceiling),
                _ if self.index < COMMON.min(top) => COMMON.min(top),
                _ => top,
            };
            return Some((index, false));
        }
        if !self.is_confirmed {
            return Some((self.index, false));
        }
        (self.offload == OffloadState::Untried).then_some((self.index, true))
    }

    fn probe(&self, pending: PendingProbe) -> PathProbe {
        let PendingProbe { token, index, is_pair, .. } = pending;
        PathProbe { token, mtu: self.length(index), is_pair }
    }

    fn top(&self) -> usize {
        let index = LENGTHS.iter().position(|length| *length >= self.most);
        index.unwrap_or(LENGTHS.len() - 1)
    }

    fn length(&self, index: usize) -> usize {
        LENGTHS.get(index).copied().unwrap_or(MTU_MAX).min(self.most)
    }
}

/// The longest datagram to `remote` in an IP packet of `mtu` bytes.
fn datagram_length(mtu: usize, remote: SocketAddr) -> usize {
    mtu.saturating_sub(if remote.is_ipv4() { HEADERS_V4 } else { HEADERS_V6 })
}

impl Mesh {
    pub(super) fn continue_mtu_search(&mut self, now: Moment, peer: Ipv6Addr) {
        let live = self.links.active_mut(peer);
        let Some(live) = live.filter(|live| live.mtu.due() <= now) else { return };
        let token = self.random.next_u32();
        let (wait, proven_at) = (live.quality.answer_wait(), live.quality.proven_at());
        let (before, observed) = (live.mtu.outcome(), live.endpoint.remote);
        let probe = live.mtu.step(now, wait, proven_at, token);
        self.mtu_found(now, peer, before);
        let Some(PathProbe { token, mtu, is_pair }) = probe else { return };
        // A short ping beside it shows whether the neighbour answers at all.
        self.ping(now, peer);
        let wanted = self.keeps(peer);
        let length = datagram_length(mtu, observed);
        for _ in 0..=u8::from(is_pair) {
            let Some(link) = self.links.get_mut(&peer) else { return };
            let Some(live) = &mut link.live else { return };
            live.padded = live.padded.wrapping_add(1);
            let clock = self.clock.shows(now);
            let frame =
                Frame::Ping(PingPayload { token, wanted, observed, padded: live.padded, clock });
            let sealed = link.seal_padded(&frame, length);
            let Some((destination, datagram)) = sealed else { return };
            let destination = Endpoint { offload: is_pair, ..destination };
            self.outputs.push_back(MeshOutput::Transmit { destination, datagram });
        }
    }

    /// Handles a pong. Returns whether it answers a padded ping.
    pub(super) fn mtu_answered(&mut self, now: Moment, peer: Ipv6Addr, token: u32) -> bool {
        let Some(live) = self.links.active_mut(peer) else { return false };
        let before = live.mtu.outcome();
        let is_ours = live.mtu.answered(now, token);
        self.mtu_found(now, peer, before);
        is_ours
    }

    /// Applies the result of a search if it differs from `before`.
    fn mtu_found(&mut self, now: Moment, peer: Ipv6Addr, before: MtuResult) {
        let live = self.links.active(peer);
        let Some(outcome) = live.map(|live| live.mtu.outcome()).filter(|new| *new != before) else {
            return;
        };
        self.publish_link(peer);
        self.outputs.push_back(MeshOutput::MtuChanged);
        if outcome.is_blocked != before.is_blocked {
            self.own_links_changed(now, self.settings.alarm_delay);
        }
    }
}

#[cfg(test)]
mod tests;
