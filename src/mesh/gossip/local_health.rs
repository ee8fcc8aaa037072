//! Judges whether this member is the cause of failed probes.
//!
//! The factor for timeouts is the "local health multiplier" of Lifeguard (Dadgar, Phillips and
//! Currey, 2018, section IV-A). Unlike there, a failed probe counts only after its target has
//! proved to be alive. Otherwise the last survivor of a cluster would be the slowest to notice that
//! it is alone.

use std::time::Duration;

use foca::Incarnation;
use raptor_model::Moment;

use crate::gossip::swim::MemberIdentity;
use crate::slowdown::Slowdown;

/// A member counts as flapping if it is declared dead twice within this time, each time because
/// it was paused or isolated. It is stable again after this time without another such event.
const FLAPPING_WINDOW: Duration = Duration::from_secs(300);

/// How long after a pause or a period of isolation a member may still learn that it was declared
/// dead during that period.
const DEATH_NOTICE_DELAY_MAX: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct LocalHealth {
    /// The factor for timeouts, from 1 to 8, that is derived from the lag of the event loop.
    pub(super) lag_factor: u32,
    false_suspicions: Slowdown,
    /// The last suspicion of this member. Several members may send notices of the same suspicion.
    last_suspicion: Option<(MemberIdentity, Incarnation)>,
    generation: u64,
    /// A member that receives no message for this long is paused or isolated.
    silence_min: Duration,
    last_message_at: Option<Moment>,
    is_last_sender_worker: bool,
    silence_ended_at: Option<Moment>,
    /// When this member last learned that it had been declared dead through its own fault.
    last_absence_at: Option<Moment>,
    flaps_until: Moment,
}

impl LocalHealth {
    pub(super) fn new(generation: u64, silence_min: Duration) -> Self {
        Self {
            lag_factor: 1,
            false_suspicions: Slowdown::default(),
            last_suspicion: None,
            generation,
            silence_min,
            last_message_at: None,
            is_last_sender_worker: false,
            silence_ended_at: None,
            last_absence_at: None,
            flaps_until: Moment::START,
        }
    }

    pub(super) fn factor(&self, now: Moment) -> u32 {
        self.false_suspicions.factor(now).max(self.lag_factor)
    }

    pub(super) fn is_flapping(&self, now: Moment) -> bool {
        now < self.flaps_until
    }

    /// Records that another member suspects this member.
    pub(super) fn record_suspicion(
        &mut self,
        now: Moment,
        me: MemberIdentity,
        incarnation: Incarnation,
    ) {
        let suspicion = Some((me, incarnation));
        if suspicion > self.last_suspicion {
            self.last_suspicion = suspicion;
            self.record_false_suspicion(now);
        }
    }

    /// Records that a probe from or to this member has failed, although both ends were running.
    pub(super) fn record_false_suspicion(&mut self, now: Moment) {
        self.false_suspicions.raise_to(now, self.false_suspicions.factor(now) + 1);
    }

    pub(super) fn record_message(&mut self, now: Moment, is_from_worker: bool) {
        self.is_last_sender_worker = is_from_worker;
        let previous = self.last_message_at.replace(now);
        if previous.is_some_and(|previous| now.since(previous) >= self.silence_min) {
            self.silence_ended_at = Some(now);
        }
    }

    /// Records this member's generation, which rises when the member learns that it was declared
    /// dead. Returns whether the member has begun to flap.
    pub(super) fn record_generation(&mut self, now: Moment, generation: u64) -> bool {
        if std::mem::replace(&mut self.generation, generation) == generation {
            return false;
        }

        // A worker could steer the election by telling chosen members that they are dead.
        if self.is_last_sender_worker {
            return false;
        }

        // An isolated member declares all others dead, which is not their fault.
        let was_absent = self
            .silence_ended_at
            .take()
            .is_some_and(|ended_at| now.since(ended_at) < DEATH_NOTICE_DELAY_MAX);
        if !was_absent {
            return false;
        }

        let was_flapping = self.is_flapping(now);
        let previous = self.last_absence_at.replace(now);
        if previous.is_some_and(|previous| now.since(previous) < FLAPPING_WINDOW) {
            self.flaps_until = now + FLAPPING_WINDOW;
        }
        !was_flapping && self.is_flapping(now)
    }
}
