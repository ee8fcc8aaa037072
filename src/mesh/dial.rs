//! Schedules handshake initiations to one machine. An attempt tries each endpoint in turn, and
//! failed attempts back off exponentially.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use raptor_model::Moment;
use raptor_model::time::{backoff, with_jitter};

use crate::handshake::InitiatorState;
use crate::settings::MeshSettings;

/// The maximum number of endpoints in one dial attempt. It also limits the number of waves, which
/// are groups of endpoints that are tried together.
pub const ENDPOINTS_MAX: usize = 16;

/// One attempt to open a link. The same handshake initiation is sent to one group (wave) of
/// endpoints after another, until a response arrives.
pub struct DialAttempt {
    /// The session index that the response will carry.
    pub index: u32,
    /// The handshake state that reads the response.
    pub initiated: InitiatorState,
    /// The encoded initiation.
    pub datagram: Vec<u8>,
    /// The datagrams of this machine's introduction, which precede the initiation.
    pub introduction: Vec<Vec<u8>>,
    /// The number of cookies accepted during this attempt.
    pub challenges: u8,
    /// The endpoints still to try, in waves. The endpoints of a wave are tried at the same time.
    remaining: VecDeque<Vec<SocketAddr>>,
}

/// The progress of dialling one machine: the current attempt and the backoff.
#[derive(Default)]
pub struct DialState {
    attempt: Option<DialAttempt>,
    /// Whether the attempt has timed out. A late response is accepted until the next attempt
    /// begins.
    has_timed_out: bool,
    failures: u32,
    next_at: Option<Moment>,
}

/// The action that [`DialState::step`] requests from its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DialStep {
    /// Nothing is due yet.
    Wait,
    /// Start a new attempt with [`DialState::begin`].
    Begin,
    /// Send the initiation to these endpoints too.
    Try(Vec<SocketAddr>),
    /// The current attempt has timed out.
    Failed,
}

impl DialState {
    /// Returns when to call [`DialState::step`] next. Before the first step this is
    /// [`Moment::START`].
    pub fn due(&self) -> Moment {
        self.next_at.unwrap_or(Moment::START)
    }

    pub fn failures(&self) -> u32 {
        self.failures
    }

    pub fn is_in_progress(&self) -> bool {
        self.attempt.is_some() && !self.has_timed_out
    }

    pub fn attempt_mut(&mut self) -> Option<&mut DialAttempt> {
        self.attempt.as_mut()
    }

    /// Resets the backoff, so that the next attempt begins at once.
    pub fn reset_backoff(&mut self) {
        self.failures = 0;
        if !self.is_in_progress() {
            self.next_at = None;
        }
    }

    /// Skips the current backoff delay, but keeps the count of failures.
    pub fn skip_backoff(&mut self) {
        if !self.is_in_progress() {
            self.next_at = None;
        }
    }

    /// Replaces the remaining endpoints of the running attempt with `waves`, and makes the first
    /// wave due now. A wave is a group of endpoints that are tried together.
    ///
    /// If no attempt is running, this ignores `waves` and makes the next attempt due.
    pub fn try_now(&mut self, now: Moment, waves: Vec<Vec<SocketAddr>>) {
        match &mut self.attempt {
            Some(attempt) if !self.has_timed_out => {
                attempt.remaining = waves.into();
                self.next_at = Some(now);
            }
            _ => self.next_at = None,
        }
    }

    pub fn postpone(&mut self, time: Moment) {
        self.next_at = Some(time);
    }

    /// Stops dialling. Returns the session index of the cancelled attempt, for the caller to
    /// release.
    pub fn stop(&mut self) -> Option<u32> {
        let index = self.attempt.take().map(|attempt| attempt.index);
        *self = Self::default();
        index
    }

    /// Returns what to do at `now`. `jitter` in 0.0..1.0 varies the pause by up to a quarter.
    pub fn step(&mut self, now: Moment, settings: &MeshSettings, jitter: f64) -> DialStep {
        if now < self.due() {
            return DialStep::Wait;
        }
        if !self.is_in_progress() {
            return DialStep::Begin;
        }

        let wave = self.attempt.as_mut().and_then(|attempt| attempt.remaining.pop_front());
        if let Some(wave) = wave {
            self.next_at = Some(now + self.wave_timeout(settings));
            return DialStep::Try(wave);
        }

        let pause = backoff(settings.backoff_min, settings.backoff_max, self.failures);
        self.failures = self.failures.saturating_add(1);
        self.has_timed_out = true;
        self.next_at = Some(now + with_jitter(pause, jitter));
        DialStep::Failed
    }

    /// Begins an attempt that tries `waves` one after the other. Returns the endpoints of the first
    /// wave, and the session index of the previous attempt, for the caller to release.
    pub fn begin(
        &mut self,
        now: Moment,
        mut attempt: DialAttempt,
        waves: Vec<Vec<SocketAddr>>,
        settings: &MeshSettings,
    ) -> (Vec<SocketAddr>, Option<u32>) {
        attempt.remaining = waves.into_iter().take(ENDPOINTS_MAX).collect();
        let first = attempt.remaining.pop_front().unwrap_or_default();
        let before = self.attempt.replace(attempt).map(|attempt| attempt.index);
        self.has_timed_out = false;
        self.next_at = Some(now + self.wave_timeout(settings));
        (first, before)
    }

    /// Returns how long to wait for a response to the wave that was just sent.
    fn wave_timeout(&self, settings: &MeshSettings) -> Duration {
        let last = self.attempt.as_ref().is_none_or(|attempt| attempt.remaining.is_empty());
        if last { settings.response_timeout } else { settings.candidate_interval }
    }
}

impl DialAttempt {
    pub fn new(index: u32, initiated: InitiatorState, datagram: Vec<u8>) -> Self {
        Self {
            index,
            initiated,
            datagram,
            introduction: Vec::new(),
            challenges: 0,
            remaining: VecDeque::new(),
        }
    }
}

/// Splits `endpoints` into groups (waves) of one, so that they are dialled one after the other.
pub fn one_per_wave(endpoints: Vec<SocketAddr>) -> Vec<Vec<SocketAddr>> {
    endpoints.into_iter().map(|endpoint| vec![endpoint]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_plane::Suites;
    use crate::fixture::{cluster, key};
    use crate::handshake::{HandshakePurpose, Handshaker, LINK_PROLOGUE};

    fn attempt(index: u32) -> DialAttempt {
        let side = Handshaker::new(&key(0), cluster(0), LINK_PROLOGUE, Suites::ALL).unwrap();
        let remote = key(1).node_id().to_x25519();
        let (initiated, datagram) =
            side.initiate(&remote, HandshakePurpose::Link, 1, 1, [0; 32]).unwrap();
        DialAttempt::new(index, initiated, datagram)
    }

    #[test]
    fn dialling_tries_each_endpoint_and_then_backs_off() {
        let settings = MeshSettings::default();
        let [one, two] = ["192.0.2.1:1", "192.0.2.2:2"].map(|text| text.parse().unwrap());
        let mut dial = DialState::default();
        let mut now = Moment::START;
        let mut pauses = Vec::new();
        for round in 0..12 {
            assert_eq!(dial.step(now, &settings, 0.5), DialStep::Begin);
            let (first, before) =
                dial.begin(now, attempt(round), one_per_wave(vec![one, two]), &settings);
            assert_eq!((first, before), (vec![one], round.checked_sub(1)));
            assert_eq!(dial.step(now, &settings, 0.5), DialStep::Wait);
            now = dial.due();
            assert_eq!(dial.step(now, &settings, 0.5), DialStep::Try(vec![two]));
            now = dial.due();
            assert_eq!(dial.step(now, &settings, 0.5), DialStep::Failed);
            pauses.push(dial.due() - now);
            now = dial.due();
        }
        assert_eq!(pauses[0], settings.backoff_min);
        assert_eq!(pauses[1], settings.backoff_min * 2);
        assert_eq!(pauses[11], settings.backoff_max);
        dial.reset_backoff();
        assert_eq!(dial.due(), Moment::START);
    }

    #[test]
    fn burst_of_dials_replaces_the_endpoints_of_the_current_attempt() {
        let settings = MeshSettings::default();
        let all: Vec<SocketAddr> =
            ["192.0.2.1:1", "192.0.2.2:2"].map(|text| text.parse().unwrap()).to_vec();
        let mut dial = DialState::default();
        let now = Moment::START;
        dial.begin(now, attempt(1), one_per_wave(all.clone()), &settings);
        assert_eq!(dial.step(now, &settings, 0.5), DialStep::Wait);
        dial.try_now(now, vec![all.clone(), all.clone()]);
        assert_eq!(dial.step(now, &settings, 0.5), DialStep::Try(all.clone()));
        assert_eq!(dial.step(dial.due(), &settings, 0.5), DialStep::Try(all.clone()));
        let later = dial.due();
        assert_eq!(dial.step(later, &settings, 0.5), DialStep::Failed);
        assert_eq!(dial.step(later, &settings, 0.5), DialStep::Wait);
        dial.try_now(later, vec![all]);
        assert_eq!(dial.step(later, &settings, 0.5), DialStep::Begin);
    }
}
