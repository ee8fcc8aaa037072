//! Measures the quality of one link: its round-trip time, its loss, and whether it is suspect.
//!
//! Only a pong proves that a link works, because other incoming packets say nothing about the
//! outgoing direction. While packets are being sent, the last proof may be half a second old. A
//! ping without a pong is repeated quickly. If no pong arrives, the link is suspect: routes avoid
//! it at once, and it is closed later.

use std::collections::VecDeque;
use std::time::Duration;

use raptor_model::Moment;

use crate::metric::Metric;
use crate::settings::MeshSettings;

const PINGS_MAX: usize = 32;
/// The longest time between two pings, as a multiple of the ping interval. It keeps the
/// measurements fresh on a link where incoming packets make other pings unnecessary.
const MEASURE_INTERVALS: u32 = 10;
/// The minimum time between advertisements of a link's metric, as a multiple of the ping interval.
/// While the metric keeps changing, this time doubles, up to [`CHANGES_MAX`] times.
pub(super) const METRIC_INTERVALS: u32 = 5;
const CHANGES_MAX: u32 = 4;
/// The round-trip time that is advertised until the first pong, in microseconds.
const RTT_UNKNOWN_US: u32 = 5_000;
/// Changes of the minimum round-trip time up to this many microseconds are not advertised.
const RTT_NOISE_US: u32 = 500;
/// Changes of the cost of loss up to this many microseconds are not advertised.
const LOSS_NOISE_US: u32 = 2_000;
/// A link is busy if it carries this many packets between two pongs. A long round trip may then be
/// caused by the link's own queue.
const BUSY_PACKETS: u64 = 32;
/// The lower limit of the timeout after which a ping is repeated.
const PONG_TIMEOUT_MIN: Duration = Duration::from_millis(50);
const PONG_TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// The timeout after which a ping is repeated while the round-trip time is unknown.
const PONG_TIMEOUT_INITIAL: Duration = Duration::from_millis(250);
/// The shortest time without a pong before a link is suspect.
const SUSPECT_AFTER_MIN: Duration = Duration::from_millis(400);
/// How much longer than the pong timeout a link must be without a pong before it is suspect.
const SUSPECT_MARGIN: Duration = Duration::from_millis(350);
/// The number of lost pings after which a link is suspect. With a loss of 5 % each way, all of them
/// are lost by chance once in a hundred million times. A link with more loss gets more pings.
const LOST_PINGS_MIN: u32 = 8;
const LOST_PINGS_MAX: u32 = 16;
/// The number of consecutive pongs that are needed to end a suspicion.
const RECOVERY_PONGS: u32 = 3;
/// The shortest duration of a suspicion. It doubles with every new suspicion.
const SUSPICION_MIN: Duration = Duration::from_secs(1);
const SUSPICIONS_MAX: u32 = 6;
/// The time without a suspicion after which the duration of the next suspicion halves.
const SUSPICION_DECAY: Duration = Duration::from_secs(60);

/// The pings that were sent since the last pong.
#[derive(Debug, Clone, Copy)]
struct OutstandingPings {
    first_sent_at: Moment,
    last_sent_at: Moment,
    count: u32,
}

/// The measurements of one link, and the metric that this machine advertises for it.
#[derive(Debug)]
pub struct LinkQuality {
    /// Smoothed round-trip time and its mean deviation in microseconds.
    rtt: Option<(u32, u32)>,
    /// The round-trip time without queues.
    least_rtt: LeastRtt,
    /// The number of data packets in both directions since the last pong.
    packets_since_pong: u64,
    /// The token and the send time of each recent ping that has no pong yet.
    pings: VecDeque<(u32, Moment)>,
    outstanding: Option<OutstandingPings>,
    /// When the last ping that got a pong was sent.
    acknowledged_ping_at: Option<Moment>,
    /// When the first packet after the last pong was sent.
    used_at: Option<Moment>,
    suspicion: Suspicion,
    loss_tracker: LossTracker,
    advertised: Metric,
    advertised_at: Moment,
    /// How many times the minimum interval between advertisements has been doubled.
    changes: u32,
    /// The random delay of the next ping, from 0 (none) to 255 (about a quarter of the ping
    /// interval). Without it, two neighbours would always ping each other at the same moment,
    /// although one ping would be enough.
    ping_jitter: u8,
}

/// The effect of a pong on a link's metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PongEffect {
    /// There is nothing to advertise.
    Nothing,
    /// The link has been measured for the first time.
    First,
    /// The cost differs from the advertised one. Call [`LinkQuality::advertise_if_changed`] when
    /// costs may be advertised again.
    CostDiffers,
    /// The metric has changed, and must be advertised at once.
    Changed,
}

/// Whether a link is suspect, and how often it was recently.
#[derive(Debug, Clone, Copy, Default)]
pub struct Suspicion {
    since: Option<Moment>,
    /// The number of consecutive pongs since the link became suspect.
    pongs: u32,
    /// The number of recent suspicions. The higher it is, the longer the link must stay suspect.
    count: u32,
    ended_at: Moment,
}

impl Suspicion {
    fn begin(&mut self, now: Moment) {
        let calm = now.since(self.ended_at).as_secs() / SUSPICION_DECAY.as_secs();
        let forgotten = u32::try_from(calm).unwrap_or(u32::MAX);
        self.count = self.count.saturating_sub(forgotten).min(SUSPICIONS_MAX) + 1;
        self.since = Some(now);
        self.pongs = 0;
    }

    /// Counts a pong. Returns whether it ends the suspicion.
    fn record_pong(&mut self, now: Moment) -> bool {
        let Some(since) = self.since else { return false };
        self.pongs += 1;
        let least = SUSPICION_MIN * (1 << (self.count.max(1) - 1));
        let ended = self.pongs >= RECOVERY_PONGS && now.since(since) >= least;
        if ended {
            self.since = None;
            self.ended_at = now;
        }
        ended
    }

    /// Returns the initial suspicion of a link that replaces a closed link. A flapping link is not
    /// trusted until it has stayed up for a while.
    fn carried_over(mut self, now: Moment) -> Self {
        if self.since.is_some() {
            self.ended_at = now;
            self.since = if self.count > 1 { Some(now) } else { None };
            self.pongs = 0;
        }
        self
    }
}

impl LinkQuality {
    /// Creates the state of a new link, which inherits the suspicion `past` from the previous link.
    pub fn new(now: Moment, past: Suspicion) -> Self {
        Self {
            rtt: None,
            least_rtt: LeastRtt::default(),
            packets_since_pong: 0,
            pings: VecDeque::new(),
            outstanding: None,
            acknowledged_ping_at: None,
            used_at: None,
            suspicion: past.carried_over(now),
            loss_tracker: LossTracker::default(),
            advertised: Metric::new(RTT_UNKNOWN_US, 0),
            advertised_at: now,
            changes: 0,
            ping_jitter: 0,
        }
    }

    pub fn rtt_us(&self) -> Option<u32> {
        self.rtt.map(|(rtt, _)| rtt)
    }

    pub fn deviation_us(&self) -> Option<u32> {
        self.rtt.map(|(_, deviation)| deviation)
    }

    /// Returns the fraction of the neighbour's packets that is lost, or `None` until enough packets
    /// have been counted.
    pub fn loss(&self) -> Option<f64> {
        self.loss_tracker.loss().map(|loss| f64::from(loss) / 65_536.0)
    }

    pub fn suspect_since(&self) -> Option<Moment> {
        self.suspicion.since
    }

    /// Returns when the last ping that got a pong was sent.
    pub fn last_acknowledged_ping_at(&self) -> Option<Moment> {
        self.acknowledged_ping_at
    }

    pub fn outstanding_ping_count(&self) -> u32 {
        self.outstanding.map_or(0, |pings| pings.count)
    }

    /// Returns the suspicion to pass on to the next link.
    pub fn suspicion(&self) -> Suspicion {
        self.suspicion
    }

    pub fn metric(&self) -> Metric {
        if self.suspicion.since.is_some() {
            self.advertised.marked_suspect()
        } else {
            self.advertised
        }
    }

    /// Returns when the next ping is due on a link whose last packet arrived at `received_at`.
    pub fn ping_due(&self, received_at: Moment, settings: &MeshSettings) -> Moment {
        let interval = settings.ping_interval;
        if let Some(OutstandingPings { last_sent_at, count, .. }) = self.outstanding {
            let pause = match count {
                _ if self.suspicion.since.is_some() => interval / 4,
                1 => self.pong_timeout(),
                _ => Duration::ZERO,
            };
            return last_sent_at + pause.max(settings.ping_retry);
        }

        let Some(proven) = self.acknowledged_ping_at else { return received_at };
        if self.suspicion.since.is_some() {
            return proven + interval / 4;
        }

        let ping_jitter = interval / 4 * u32::from(self.ping_jitter) / 256;
        let idle =
            (received_at + interval + ping_jitter).min(proven + interval * MEASURE_INTERVALS);
        let used = self.used_at.map(|used| used.max(proven + settings.proof_interval));
        used.map_or(idle, |used| used.min(idle))
    }

    /// Returns how long to wait for a pong, calculated as in RFC 6298 but with other limits.
    pub fn pong_timeout(&self) -> Duration {
        let Some((rtt, deviation)) = self.rtt else { return PONG_TIMEOUT_INITIAL };
        let wait = u64::from(rtt) + u64::from(deviation.saturating_mul(4).max(20_000));
        Duration::from_micros(wait).clamp(PONG_TIMEOUT_MIN, PONG_TIMEOUT_MAX)
    }

    /// Records an outgoing packet. Returns whether it is the first since the last pong, in which
    /// case [`LinkQuality::ping_due`] may have changed.
    pub fn record_use(&mut self, now: Moment) -> bool {
        if self.used_at.is_some() {
            return false;
        }
        self.used_at = Some(now);
        true
    }

    pub fn record_ping(&mut self, token: u32, now: Moment) {
        self.ping_jitter = token.to_be_bytes()[0];
        if self.pings.len() == PINGS_MAX {
            self.pings.pop_front();
        }
        self.pings.push_back((token, now));
        self.outstanding = match self.outstanding {
            None => Some(OutstandingPings { first_sent_at: now, last_sent_at: now, count: 1 }),
            Some(pings) => {
                self.suspicion.pongs = 0;
                Some(OutstandingPings { last_sent_at: now, count: pings.count + 1, ..pings })
            }
        };
    }

    /// Marks the link as suspect if enough pings have been lost. Returns whether it has just become
    /// suspect. Call this before each ping.
    pub fn update_suspicion(&mut self, now: Moment) -> bool {
        let Some(pings) = self.outstanding else { return false };
        let extra_pings = self.loss_tracker.loss().map_or(0, |loss| loss * 100 / 65_536) / 3;
        let has_lost_enough = pings.count >= (LOST_PINGS_MIN + extra_pings).min(LOST_PINGS_MAX);
        let is_overdue = now.since(pings.first_sent_at)
            >= SUSPECT_AFTER_MIN.max(self.pong_timeout() + SUSPECT_MARGIN);
        if self.suspicion.since.is_some() || !has_lost_enough || !is_overdue {
            return false;
        }

        self.suspicion.begin(now);
        true
    }

    /// Returns whether pongs have been missing for so long that the link must be closed, even if
    /// other packets arrive.
    pub fn is_one_way(&self, now: Moment, settings: &MeshSettings) -> bool {
        self.suspicion.since.is_some()
            && self.outstanding.is_some_and(|pings| {
                pings.count >= LOST_PINGS_MAX
                    && now.since(pings.first_sent_at) >= settings.link_timeout
            })
    }

    /// Updates the measurements with the pong for the ping `token`.
    pub fn on_pong(&mut self, token: u32, now: Moment, settings: &MeshSettings) -> PongEffect {
        let Some(index) = self.pings.iter().position(|ping| ping.0 == token) else {
            return PongEffect::Nothing;
        };
        let Some((_, sent_at)) = self.pings.remove(index) else { return PongEffect::Nothing };

        if self.acknowledged_ping_at.is_none_or(|proven| proven < sent_at) {
            self.acknowledged_ping_at = Some(sent_at);
        }
        self.used_at = None;
        self.outstanding = None;
        self.loss_tracker.update();

        let sample = u32::try_from(now.since(sent_at).as_micros()).unwrap_or(u32::MAX);
        let first = self.rtt.is_none();
        let packets_since_pong = std::mem::take(&mut self.packets_since_pong);
        self.least_rtt.add_sample(sample, now, packets_since_pong >= BUSY_PACKETS);

        // Smoothing of RFC 6298, section 2.
        self.rtt = Some(match self.rtt {
            None => (sample, sample / 2),
            Some((rtt, deviation)) => {
                let error = rtt.abs_diff(sample);
                (rtt - rtt / 8 + sample / 8, deviation - deviation / 4 + error / 4)
            }
        });

        let recovered = self.suspicion.record_pong(now);
        if first || recovered {
            self.advertise(now, settings, true);
            return if recovered { PongEffect::Changed } else { PongEffect::First };
        }

        // A busy host has longer round trips but rarely loses packets, so loss is a property of the
        // path.
        if self.is_significant(self.loss_cost_difference_us(), LOSS_NOISE_US)
            && self.advertise_if_changed(now, settings)
        {
            return PongEffect::Changed;
        }
        let differs = self.differs() && self.may_advertise(now, settings);
        if differs { PongEffect::CostDiffers } else { PongEffect::Nothing }
    }

    /// Returns the measured metric, which excludes the queueing delay of the link's own traffic.
    fn measured(&self) -> Metric {
        let rtt_us = self.least_rtt.rtt_us().unwrap_or(RTT_UNKNOWN_US);
        Metric::new(rtt_us, self.loss_tracker.loss().unwrap_or(0))
    }

    /// Returns whether the cost differs enough from the advertised one.
    fn differs(&self) -> bool {
        let rtt_us = self.measured().rtt_us().abs_diff(self.advertised.rtt_us());
        self.is_significant(rtt_us, RTT_NOISE_US)
            || self.is_significant(self.loss_cost_difference_us(), LOSS_NOISE_US)
    }

    /// Returns the difference between the measured and the advertised cost of loss, in
    /// microseconds.
    fn loss_cost_difference_us(&self) -> u32 {
        self.measured().loss_cost_us().abs_diff(self.advertised.loss_cost_us())
    }

    fn is_significant(&self, difference_us: u32, noise_us: u32) -> bool {
        difference_us > self.advertised.cost_us() / 4 && difference_us > noise_us
    }

    fn may_advertise(&self, now: Moment, settings: &MeshSettings) -> bool {
        now.since(self.advertised_at) >= self.advertise_pause(settings)
    }

    fn advertise_pause(&self, settings: &MeshSettings) -> Duration {
        settings.ping_interval * METRIC_INTERVALS * (1 << self.changes)
    }

    /// Updates the advertised metric if the measured cost differs enough and the last update is not
    /// too recent. Returns whether the metric has changed.
    pub fn advertise_if_changed(&mut self, now: Moment, settings: &MeshSettings) -> bool {
        self.differs() && self.may_advertise(now, settings) && self.advertise(now, settings, false)
    }

    /// Updates the advertised metric. Returns whether it has changed.
    fn advertise(&mut self, now: Moment, settings: &MeshSettings, at_once: bool) -> bool {
        if now.since(self.advertised_at) >= self.advertise_pause(settings) * 4 {
            self.changes = 0;
        } else if !at_once {
            self.changes = (self.changes + 1).min(CHANGES_MAX);
        }

        self.advertised_at = now;
        let metric = self.measured();
        std::mem::replace(&mut self.advertised, metric) != metric
    }

    /// Records that `received` of `expected` packets from the neighbour have arrived.
    pub fn record_received(&mut self, expected: u64, received: u64) {
        self.loss_tracker.record_received(expected, received);
    }

    /// Excludes this many expected packets from the loss.
    pub fn exclude_from_loss(&mut self, packets: u64) {
        self.loss_tracker.exclude_from_loss(packets);
    }

    /// Counts data packets in both directions.
    pub fn record_traffic(&mut self, packets: u64) {
        self.packets_since_pong = self.packets_since_pong.saturating_add(packets);
    }
}

/// The minimum round-trip time rises only if all samples within this window were higher.
const LEAST_RTT_WINDOW: Duration = Duration::from_secs(60);
/// The window for the minimum round-trip time on a busy link, in place of [`LEAST_RTT_WINDOW`]. It
/// is longer because queueing delay can last for minutes, and another path would have it too.
const LEAST_RTT_WINDOW_BUSY: Duration = Duration::from_secs(600);

/// The lowest recent round-trip time of a link. It shows the length of the path without the queues
/// that traffic creates.
#[derive(Debug, Default)]
pub struct LeastRtt {
    /// The minimum in microseconds, and when its window began.
    least: Option<(u32, Moment)>,
    /// The lowest sample since the window began, which becomes the minimum of the next window.
    next: Option<u32>,
}

impl LeastRtt {
    /// Returns the minimum in microseconds, or `None` before the first sample.
    pub fn rtt_us(&self) -> Option<u32> {
        self.least.map(|(least, _)| least)
    }

    /// Adds a round-trip time in microseconds.
    pub fn add_sample(&mut self, sample: u32, now: Moment, is_busy: bool) {
        let Some((least, since)) = self.least.filter(|(least, _)| sample > *least) else {
            self.least = Some((sample, now));
            self.next = None;
            return;
        };

        let next = self.next.map_or(sample, |next| next.min(sample));
        let window = if is_busy { LEAST_RTT_WINDOW_BUSY } else { LEAST_RTT_WINDOW };
        if now.since(since) < window {
            self.least = Some((least, since));
            self.next = Some(next);
        } else {
            self.least = Some((next, now));
            self.next = None;
        }
    }
}

/// The minimum number of packets in one loss sample.
const LOSS_PACKETS: u64 = 32;
/// The inverse of the weight that a new sample has in the smoothed loss.
const LOSS_WEIGHT: i32 = 4;

/// Measures packet loss from gaps in the packet numbers.
#[derive(Debug, Default)]
pub struct LossTracker {
    expected: u64,
    received: u64,
    /// Lost packets of 65,536, smoothed. The value is negative while more packets arrive late than
    /// are lost. Cutting it at zero would count reordered packets as lost for ever.
    loss: Option<i32>,
}

impl LossTracker {
    pub fn record_received(&mut self, expected: u64, received: u64) {
        self.expected = self.expected.saturating_add(expected);
        self.received = self.received.saturating_add(received);
    }

    pub fn exclude_from_loss(&mut self, packets: u64) {
        self.expected = self.expected.saturating_sub(packets);
    }

    pub fn update(&mut self) {
        if self.expected < LOSS_PACKETS {
            return;
        }

        let share = |count: u64| {
            let share = u128::from(count) * 65_536 / u128::from(self.expected);
            i32::try_from(share.min(2 * 65_536)).unwrap_or(0)
        };
        let sample = 65_536 - share(self.received);
        let before = self.loss.unwrap_or(0);
        self.loss = Some(before - before / LOSS_WEIGHT + sample / LOSS_WEIGHT);
        self.expected = 0;
        self.received = 0;
    }

    /// Returns how many of 65,536 packets are lost, or `None` until enough packets have been
    /// counted.
    pub fn loss(&self) -> Option<u32> {
        self.loss.map(|loss| u32::try_from(loss).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests;
