//! The quality of one link: round-trip time, loss, and whether it is suspect.
//!
//! Only an answered ping proves that a link works, because incoming packets say nothing about the other
//! direction. While packets are sent, the last proof may be half a second old. An unanswered ping is repeated
//! quickly. A link that answers none is suspect: routes avoid it at once, and it is closed later.

use std::collections::VecDeque;
use std::time::Duration;

use raptor_model::Moment;

use crate::metric::Metric;
use crate::settings::MeshSettings;

const PINGS_MAX: usize = 32;
/// A link with only incoming packets is measured once in this many ping intervals.
const MEASURE_INTERVALS: u32 = 10;
/// The metric is advertised at most once in this many ping intervals. While it keeps changing, this time
/// doubles, up to 2^[`CHANGES_MAX`] times as long.
pub(super) const METRIC_INTERVALS: u32 = 5;
const CHANGES_MAX: u32 = 4;
/// Advertised until the first answer, in microseconds.
const RTT_UNKNOWN_US: u32 = 5_000;
/// Smaller differences of the lowest round-trip time, and of the cost of loss, are not advertised.
const RTT_NOISE_US: u32 = 500;
const LOSS_NOISE_US: u32 = 2_000;
/// A link is busy if it carries this many packets between two answers. A long round trip may then come from
/// its own queue.
const BUSY_PACKETS: u64 = 32;
/// Limits of the wait for an answer before a ping is repeated, and the wait on a new link.
const ANSWER_WAIT_MIN: Duration = Duration::from_millis(50);
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(1);
const ANSWER_WAIT_UNKNOWN: Duration = Duration::from_millis(250);
/// Shortest time without an answer before a link is suspect, and the margin added to the wait for an answer.
const DOUBT_MIN: Duration = Duration::from_millis(400);
const DOUBT: Duration = Duration::from_millis(350);
/// Unanswered pings before a link is suspect. With a loss of 5 % each way, all of them are lost by chance
/// once in a hundred million times. A link with more loss gets more pings.
const UNANSWERED_MIN: u32 = 8;
const UNANSWERED_MAX: u32 = 16;
/// Answers in a row that end a suspicion, and its shortest duration. The duration doubles with every new
/// suspicion and halves with every minute without one.
const ANSWERS: u32 = 3;
const SUSPICION_MIN: Duration = Duration::from_secs(1);
const SUSPICIONS_MAX: u32 = 6;
const CALM: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct LinkQuality {
    /// Smoothed round-trip time and its mean deviation in microseconds.
    rtt: Option<(u32, u32)>,
    /// The round-trip time without queues.
    least: LeastRtt,
    /// Data packets since the last answer.
    carried: u64,
    pings: VecDeque<(u32, Moment)>,
    /// Pings since the last answer: when the first and the last were sent, and how many.
    unanswered: Option<(Moment, Moment, u32)>,
    /// When the last answered ping was sent.
    proven_at: Option<Moment>,
    /// When the first packet since then was sent.
    used_at: Option<Moment>,
    suspicion: Suspicion,
    gaps: LossTracker,
    advertised: Metric,
    advertised_at: Moment,
    changes: u32,
    /// 0 to 255: delays the next ping by up to a quarter. Without it two neighbours would always ping each
    /// other at the same moment, although one ping would be enough.
    ping_jitter: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PingResult {
    Nothing,
    First,
    /// The cost differs from the advertised one. Call [`LinkQuality::advertise_if_changed`] when costs may be
    /// advertised again.
    CostDiffers,
    Changed,
}

/// Whether a link is suspect, and how often it was recently.
#[derive(Debug, Clone, Copy, Default)]
pub struct Suspicion {
    since: Option<Moment>,
    /// Answers in a row since then.
    answers: u32,
    count: u32,
    ended_at: Moment,
}

impl Suspicion {
    fn begin(&mut self, now: Moment) {
        let calm = now.since(self.ended_at).as_secs() / CALM.as_secs();
        let forgotten = u32::try_from(calm).unwrap_or(u32::MAX);
        self.count = self.count.saturating_sub(forgotten).min(SUSPICIONS_MAX) + 1;
        self.since = Some(now);
        self.answers = 0;
    }

    /// Counts an answer. Returns whether the suspicion is over.
    fn answered(&mut self, now: Moment) -> bool {
        let Some(since) = self.since else { return false };
        self.answers += 1;
        let least = SUSPICION_MIN * (1 << (self.count.max(1) - 1));
        let ended = self.answers >= ANSWERS && now.since(since) >= least;
        if ended {
            self.since = None;
            self.ended_at = now;
        }
        ended
    }

    /// The initial suspicion of a link that replaces a closed one: a link that comes and goes is not trusted
    /// until it has lasted.
    fn carried_over(mut self, now: Moment) -> Self {
        if self.since.is_some() {
            self.ended_at = now;
            self.since = (self.count > 1).then_some(now);
            self.answers = 0;
        }
        self
    }
}

impl LinkQuality {
    /// A new link. `past` is the suspicion of the previous one.
    pub fn new(now: Moment, past: Suspicion) -> Self {
        Self {
            rtt: None,
            least: LeastRtt::default(),
            carried: 0,
            pings: VecDeque::new(),
            unanswered: None,
            proven_at: None,
            used_at: None,
            suspicion: past.carried_over(now),
            gaps: LossTracker::default(),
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

    /// The part of the neighbour's packets that is lost, 0.0 to 1.0; None before enough packets were counted.
    pub fn loss(&self) -> Option<f64> {
        self.gaps.loss().map(|loss| f64::from(loss) / 65_536.0)
    }

    pub fn suspect_since(&self) -> Option<Moment> {
        self.suspicion.since
    }

    /// When the last answered ping was sent.
    pub fn proven_at(&self) -> Option<Moment> {
        self.proven_at
    }

    pub fn unanswered(&self) -> u32 {
        self.unanswered.map_or(0, |(_, _, count)| count)
    }

    /// The suspicion to pass on to the next link.
    pub fn suspicion(&self) -> Suspicion {
        self.suspicion
    }

    pub fn metric(&self) -> Metric {
        if self.suspicion.since.is_some() { self.advertised.suspected() } else { self.advertised }
    }

    /// When the next ping is due on a link whose last packet arrived at `received_at`.
    pub fn ping_due(&self, received_at: Moment, settings: &MeshSettings) -> Moment {
        let interval = settings.ping_interval;
        if let Some((_, last, count)) = self.unanswered {
            let pause = match count {
                _ if self.suspicion.since.is_some() => interval / 4,
                1 => self.answer_wait(),
                _ => Duration::ZERO,
            };
            return last + pause.max(settings.ping_retry);
        }
        let Some(proven) = self.proven_at else { return received_at };
        if self.suspicion.since.is_some() {
            return proven + interval / 4;
        }
        let ping_jitter = interval / 4 * u32::from(self.ping_jitter) / 256;
        let idle =
            (received_at + interval + ping_jitter).min(proven + interval * MEASURE_INTERVALS);
        let used = self.used_at.map(|used| used.max(proven + settings.proof_interval));
        used.map_or(idle, |used| used.min(idle))
    }

    /// The longest time for an answer (after RFC 6298, with other limits).
    pub fn answer_wait(&self) -> Duration {
        let Some((rtt, deviation)) = self.rtt else { return ANSWER_WAIT_UNKNOWN };
        let wait = u64::from(rtt) + u64::from(deviation.saturating_mul(4).max(20_000));
        Duration::from_micros(wait).clamp(ANSWER_WAIT_MIN, ANSWER_WAIT_MAX)
    }

    /// Records an outgoing packet. Returns whether it is the first since the last answer; then
    /// [`LinkQuality::ping_due`] may have changed.
    pub fn used(&mut self, now: Moment) -> bool {
        if self.used_at.is_some() {
            return false;
        }
        self.used_at = Some(now);
        true
    }

    pub fn pinged(&mut self, token: u32, now: Moment) {
        self.ping_jitter = token.to_be_bytes()[0];
        if self.pings.len() == PINGS_MAX {
            self.pings.pop_front();
        }
        self.pings.push_back((token, now));
        self.unanswered = match self.unanswered {
            None => Some((now, now, 1)),
            Some((first, _, count)) => {
                self.suspicion.answers = 0;
                Some((first, now, count + 1))
            }
        };
    }

    /// Updates whether the link is suspect. Call it before each ping.
    pub fn doubt(&mut self, now: Moment) -> bool {
        let Some((first, _, count)) = self.unanswered else { return false };
        let lossy = self.gaps.loss().map_or(0, |loss| loss * 100 / 65_536) / 3;
        let enough = count >= (UNANSWERED_MIN + lossy).min(UNANSWERED_MAX);
        let long = now.since(first) >= DOUBT_MIN.max(self.answer_wait() + DOUBT);
        if self.suspicion.since.is_some() || !enough || !long {
            return false;
        }
        self.suspicion.begin(now);
        true
    }

    /// Whether pings have been unanswered for so long that the link must be closed, even if packets arrive.
    pub fn is_one_way(&self, now: Moment, settings: &MeshSettings) -> bool {
        self.suspicion.since.is_some()
            && self.unanswered.is_some_and(|(first, _, count)| {
                count >= UNANSWERED_MAX && now.since(first) >= settings.link_timeout
            })
    }

    pub fn on_pong(&mut self, token: u32, now: Moment, settings: &MeshSettings) -> PingResult {
        let Some(place) = self.pings.iter().position(|ping| ping.0 == token) else {
            return PingResult::Nothing;
        };
        let Some((_, sent_at)) = self.pings.remove(place) else { return PingResult::Nothing };
        if self.proven_at.is_none_or(|proven| proven < sent_at) {
            self.proven_at = Some(sent_at);
        }
        self.used_at = None;
        self.unanswered = None;
        self.gaps.update();
        let sample = u32::try_from(now.since(sent_at).as_micros()).unwrap_or(u32::MAX);
        let first = self.rtt.is_none();
        let carried = std::mem::take(&mut self.carried);
        self.least.take(sample, now, carried >= BUSY_PACKETS);
        // Smoothing of RFC 6298, section 2.
        self.rtt = Some(match self.rtt {
            None => (sample, sample / 2),
            Some((rtt, deviation)) => {
                let error = rtt.abs_diff(sample);
                (rtt - rtt / 8 + sample / 8, deviation - deviation / 4 + error / 4)
            }
        });
        let recovered = self.suspicion.answered(now);
        if first || recovered {
            self.advertise(now, settings, true);
            return if recovered { PingResult::Changed } else { PingResult::First };
        }
        // A busy computer has longer round trips but rarely loses packets, so loss belongs to the path.
        if self.matters(self.lost(), LOSS_NOISE_US) && self.advertise_if_changed(now, settings) {
            return PingResult::Changed;
        }
        let differs = self.differs() && self.has_rested(now, settings);
        if differs { PingResult::CostDiffers } else { PingResult::Nothing }
    }

    /// The measured metric: the path without the queue of its own traffic.
    fn measured(&self) -> Metric {
        let rtt_us = self.least.rtt_us().unwrap_or(RTT_UNKNOWN_US);
        Metric::new(rtt_us, self.gaps.loss().unwrap_or(0))
    }

    /// Whether the cost differs enough from the advertised one.
    fn differs(&self) -> bool {
        let rtt_us = self.measured().rtt_us().abs_diff(self.advertised.rtt_us());
        self.matters(rtt_us, RTT_NOISE_US) || self.matters(self.lost(), LOSS_NOISE_US)
    }

    /// The difference between the measured and the advertised cost of loss, in microseconds.
    fn lost(&self) -> u32 {
        self.measured().loss_cost_us().abs_diff(self.advertised.loss_cost_us())
    }

    fn matters(&self, difference_us: u32, noise_us: u32) -> bool {
        difference_us > self.advertised.cost_us() / 4 && difference_us > noise_us
    }

    fn has_rested(&self, now: Moment, settings: &MeshSettings) -> bool {
        now.since(self.advertised_at) >= self.rest(settings)
    }

    fn rest(&self, settings: &MeshSettings) -> Duration {
        settings.ping_interval * METRIC_INTERVALS * (1 << self.changes)
    }

    /// Updates the advertised cost if the difference is large enough. Returns whether it was.
    pub fn advertise_if_changed(&mut self, now: Moment, settings: &MeshSettings) -> bool {
        self.differs() && self.has_rested(now, settings) && self.advertise(now, settings, false)
    }

    /// Updates the advertised metric. Returns whether it has changed.
    fn advertise(&mut self, now: Moment, settings: &MeshSettings, at_once: bool) -> bool {
        if now.since(self.advertised_at) >= self.rest(settings) * 4 {
            self.changes = 0;
        } else if !at_once {
            self.changes = (self.changes + 1).min(CHANGES_MAX);
        }
        self.advertised_at = now;
        let metric = self.measured();
        std::mem::replace(&mut self.advertised, metric) != metric
    }

    /// Counts `received` packets of `expected` that were sent.
    pub fn counted(&mut self, expected: u64, received: u64) {
        self.gaps.counted(expected, received);
    }

    /// Excludes this many expected packets from the loss.
    pub fn excluded(&mut self, packets: u64) {
        self.gaps.excluded(packets);
    }

    /// Counts data packets in both directions.
    pub fn carried(&mut self, packets: u64) {
        self.carried = self.carried.saturating_add(packets);
    }
}

/// The minimum rises only if all samples of this time were higher.
const LEAST_RTT_WINDOW: Duration = Duration::from_secs(60);
/// The same for a busy link: its queue can last for minutes, and another path would have one too.
const LEAST_RTT_WINDOW_BUSY: Duration = Duration::from_secs(600);

/// The lowest recent round-trip time of a link. It shows the length of the path without the queues that
/// traffic creates.
#[derive(Debug, Default)]
pub struct LeastRtt {
    /// The minimum in microseconds, and when its window began.
    least: Option<(u32, Moment)>,
    /// The minimum since then.
    next: Option<u32>,
}

impl LeastRtt {
    /// The minimum in microseconds; None before the first sample.
    pub fn rtt_us(&self) -> Option<u32> {
        self.least.map(|(least, _)| least)
    }

    /// Adds a round-trip time in microseconds.
    pub fn take(&mut self, sample: u32, now: Moment, is_busy: bool) {
        let Some((least, since)) = self.least.filter(|(least, _)| sample > *least) else {
            (self.least, self.next) = (Some((sample, now)), None);
            return;
        };
        let next = self.next.map_or(sample, |next| next.min(sample));
        let window = if is_busy { LEAST_RTT_WINDOW_BUSY } else { LEAST_RTT_WINDOW };
        if now.since(since) < window {
            (self.least, self.next) = (Some((least, since)), Some(next));
        } else {
            (self.least, self.next) = (Some((next, now)), None);
        }
    }
}

/// Loss is computed over at least this many packets, and smoothed with this weight.
const LOSS_PACKETS: u64 = 32;
const LOSS_WEIGHT: i32 = 4;

/// Measures packet loss from gaps in the packet numbers.
#[derive(Debug, Default)]
pub struct LossTracker {
    expected: u64,
    received: u64,
    /// Lost packets of 65,536, smoothed. The value is negative while more packets arrive late than are lost.
    /// Cutting it at zero would count reordered packets as lost for ever.
    loss: Option<i32>,
}

impl LossTracker {
    pub fn counted(&mut self, expected: u64, received: u64) {
        self.expected = self.expected.saturating_add(expected);
        self.received = self.received.saturating_add(received);
    }

    pub fn excluded(&mut self, packets: u64) {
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
        (self.expected, self.received) = (0, 0);
    }

    /// Lost packets of 65,536; None before enough packets were counted.
    pub fn loss(&self) -> Option<u32> {
        self.loss.map(|loss| u32::try_from(loss).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests;
