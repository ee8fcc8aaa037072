//! Finds the path MTU of a link. The search uses padded pings, because many paths drop long packets
//! without an error (RFC 8899, "Packetization Layer Path MTU Discovery").
//!
//! A search begins at a length that works nearly everywhere, and then tries longer packets. While
//! long datagrams are being sent, the current length is checked every second. If short pings get a
//! pong and long pings do not, the path has changed, and the search starts again at once.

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
/// The index in [`LENGTHS`] of the length that every IPv6 path supports.
const BASE_INDEX: usize = 1;
/// The index in [`LENGTHS`] of the length that most paths support.
const COMMON_INDEX: usize = 9;
/// The length of the longest IP packet that is tried, in bytes.
pub(crate) const MTU_MAX: usize = LENGTHS[LENGTHS.len() - 1];
/// The longest datagram that is sent or accepted.
pub(crate) const DATAGRAM_MAX: usize = MTU_MAX - HEADERS_V4;
/// The datagram length in bytes above which a ping counts as a padded MTU probe.
pub(crate) const MTU_PROBE_THRESHOLD_BYTES: u64 = 500;

/// The length of the IPv4 and UDP headers together.
const HEADERS_V4: usize = 28;
/// The length of the IPv6 and UDP headers together.
const HEADERS_V6: usize = 48;

/// The number of lost probes after which a length counts as too long.
const PROBE_ATTEMPTS: u32 = 4;
/// How often the current MTU is verified while long datagrams are being sent.
const VERIFY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which longer packets are tried again (`PMTU_RAISE_TIMER` of RFC 8899).
const RAISE_INTERVAL: Duration = Duration::from_secs(600);
/// The delay between two probes on a path that delivers only short pings.
const BLOCKED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A padded ping to send, which tests whether the path delivers packets of one length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathProbe {
    pub token: u32,
    /// The length of the probe's IP packet in bytes.
    pub mtu: usize,
    /// Whether to pass two probes to the kernel in one buffer. This tests generic segmentation
    /// offload, which fails on some paths.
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

/// Whether the path delivers datagrams that are sent with generic segmentation offload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OffloadState {
    On,
    Untried,
    Off,
}

/// The current result of the search for a path's MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MtuResult {
    /// The longest IP packet that the path delivers.
    pub mtu: usize,
    /// Whether datagrams sent with generic segmentation offload arrive.
    pub offload: bool,
    /// Whether the path delivers only short pings.
    pub is_blocked: bool,
}

/// The search for the MTU of the path to one neighbour.
#[derive(Debug)]
pub struct PathMtu {
    /// The configured upper limit for IP packets, in bytes.
    limit: usize,
    /// The current length, as an index into [`LENGTHS`].
    index: usize,
    is_confirmed: bool,
    /// Index of the shortest length known to be too long, or the number of lengths.
    ceiling: usize,
    offload: OffloadState,
    /// Whether the current length must be verified by the next probe.
    needs_check: bool,
    is_blocked: bool,
    pending: Option<PendingProbe>,
    checked_at: Moment,
    raise_at: Moment,
    due: Moment,
}

impl PathMtu {
    /// Starts a search on a new path. No IP packet will be longer than `limit` bytes.
    pub fn new(now: Moment, limit: usize) -> Self {
        Self {
            limit,
            index: BASE_INDEX,
            is_confirmed: false,
            ceiling: BASE_INDEX + 1,
            offload: OffloadState::On,
            needs_check: false,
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

    /// Returns the longest datagram to `remote` that needs no fragments.
    pub fn datagram_max(&self, remote: SocketAddr) -> usize {
        datagram_length(self.length(self.index), remote)
    }

    pub fn due(&self) -> Moment {
        self.due
    }

    /// Records that a long datagram was sent. Schedules a check unless there was one recently.
    pub fn record_long_datagram(&mut self, now: Moment) {
        if self.pending.is_none() && now.since(self.checked_at) >= VERIFY_INTERVAL {
            self.needs_check = true;
            self.due = now;
        }
    }

    /// Restarts the search because the neighbour has a new address, whose path may differ.
    pub fn restart_search(&mut self, now: Moment) {
        self.pending = None;
        self.needs_check = true;
        self.raise_at = now;
        self.due = now;
    }

    /// Returns the probe to send now, if any. A new probe uses `token`. `wait` is the timeout for a
    /// pong, and `acknowledged_ping_at` is when the last ping that got a pong was sent.
    pub fn step(
        &mut self,
        now: Moment,
        wait: Duration,
        acknowledged_ping_at: Option<Moment>,
        token: u32,
    ) -> Option<PathProbe> {
        if now < self.due {
            return None;
        }

        if let Some(mut pending) = self.pending {
            self.due = now + wait;
            // If short pings are lost too, a lost probe says nothing about the length.
            if acknowledged_ping_at.is_none_or(|proven| proven < pending.sent_at) {
                return None;
            }
            if pending.tries < PROBE_ATTEMPTS {
                pending.tries += 1;
                pending.sent_at = now;
                self.pending = Some(pending);
                return Some(self.probe(pending));
            }
            self.on_probe_lost(now, pending.index, pending.is_pair);
            if self.is_blocked {
                self.due = now + BLOCKED_RETRY_INTERVAL;
                return None;
            }
        }

        if now >= self.raise_at {
            self.raise_at = now + RAISE_INTERVAL;
            self.ceiling = self.max_index() + 1;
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

    /// Handles a pong. Returns whether it belongs to the pending probe.
    pub fn handle_pong(&mut self, now: Moment, token: u32) -> bool {
        let Some(pending) = self.pending.take_if(|pending| pending.token == token) else {
            return false;
        };

        if self.is_blocked {
            self.raise_at = now;
        }
        self.index = pending.index;
        self.ceiling = self.ceiling.max(self.index + 1);
        self.is_confirmed = true;
        self.needs_check = false;
        self.is_blocked = false;
        if pending.is_pair {
            self.offload = OffloadState::On;
        }
        self.checked_at = now;
        self.due = now;
        true
    }

    /// Handles the loss of all probes with the length at `index`.
    fn on_probe_lost(&mut self, now: Moment, index: usize, is_pair: bool) {
        self.pending = None;
        self.needs_check = false;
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
            BASE_INDEX if !is_pair => 0,
            _ => BASE_INDEX,
        };
        self.is_confirmed = false;
        if self.offload == OffloadState::On {
            self.offload = OffloadState::Untried;
        }
    }

    /// Returns the index of the next length to try and whether to send a pair, or `None` if the
    /// search is complete.
    fn next(&self) -> Option<(usize, bool)> {
        let top = self.max_index();
        if self.needs_check {
            return Some((self.index, self.offload == OffloadState::On));
        }
        if self.ceiling > self.index + 1 {
            let index = match self.ceiling {
                ceiling if ceiling <= top => usize::midpoint(self.index, ceiling),
                _ if self.index < COMMON_INDEX.min(top) => COMMON_INDEX.min(top),
                _ => top,
            };
            return Some((index, false));
        }
        if !self.is_confirmed {
            return Some((self.index, false));
        }
        if self.offload == OffloadState::Untried {
            return Some((self.index, true));
        }
        None
    }

    fn probe(&self, pending: PendingProbe) -> PathProbe {
        let PendingProbe { token, index, is_pair, .. } = pending;
        PathProbe { token, mtu: self.length(index), is_pair }
    }

    /// Returns the index of the longest length that the configured limit allows.
    fn max_index(&self) -> usize {
        let index = LENGTHS.iter().position(|length| *length >= self.limit);
        index.unwrap_or(LENGTHS.len() - 1)
    }

    fn length(&self, index: usize) -> usize {
        LENGTHS.get(index).copied().unwrap_or(MTU_MAX).min(self.limit)
    }
}

/// Returns the longest datagram to `remote` in an IP packet of `mtu` bytes.
fn datagram_length(mtu: usize, remote: SocketAddr) -> usize {
    mtu.saturating_sub(if remote.is_ipv4() { HEADERS_V4 } else { HEADERS_V6 })
}

impl Mesh {
    pub(super) fn continue_mtu_search(&mut self, now: Moment, peer: Ipv6Addr) {
        let live = self.links.active_mut(peer);
        let Some(live) = live.filter(|live| live.mtu.due() <= now) else { return };

        let token = self.random.next_u32();
        let wait = live.quality.pong_timeout();
        let acknowledged_ping_at = live.quality.last_acknowledged_ping_at();
        let before = live.mtu.outcome();
        let observed = live.endpoint.remote;
        let probe = live.mtu.step(now, wait, acknowledged_ping_at, token);
        self.apply_mtu_result(now, peer, before);
        let Some(PathProbe { token, mtu, is_pair }) = probe else { return };

        // A short ping alongside the probe shows whether the neighbour is reachable at all.
        self.ping(now, peer);
        let wanted = self.wants_link(peer);
        let length = datagram_length(mtu, observed);
        for _ in 0..=u8::from(is_pair) {
            let Some(link) = self.links.get_mut(&peer) else { return };
            let Some(live) = &mut link.live else { return };
            live.padded_pings = live.padded_pings.wrapping_add(1);
            let clock = self.clock.wall_millis(now);
            let frame = Frame::Ping(PingPayload {
                token,
                wanted,
                observed,
                padded_pings: live.padded_pings,
                clock,
            });
            let sealed = link.seal_padded(&frame, length);
            let Some((destination, datagram)) = sealed else { return };
            let destination = Endpoint { offload: is_pair, ..destination };
            self.outputs.push_back(MeshOutput::Transmit { destination, datagram });
        }
    }

    /// Handles a pong. Returns whether it is the response to an MTU probe.
    pub(super) fn receive_mtu_pong(&mut self, now: Moment, peer: Ipv6Addr, token: u32) -> bool {
        let Some(live) = self.links.active_mut(peer) else { return false };
        let before = live.mtu.outcome();
        let is_probe_response = live.mtu.handle_pong(now, token);
        self.apply_mtu_result(now, peer, before);
        is_probe_response
    }

    /// Applies the result of a search if it differs from `before`.
    fn apply_mtu_result(&mut self, now: Moment, peer: Ipv6Addr, before: MtuResult) {
        let live = self.links.active(peer);
        let Some(outcome) = live.map(|live| live.mtu.outcome()).filter(|new| *new != before) else {
            return;
        };

        self.publish_link(peer);
        self.outputs.push_back(MeshOutput::MtuChanged);
        if outcome.is_blocked != before.is_blocked {
            self.handle_own_links_change(now, self.settings.urgent_flood_delay);
        }
    }
}

#[cfg(test)]
mod tests;
