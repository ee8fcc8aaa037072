//! The requests of the token that goes round ring 0. [`raptor_mesh::token_ring`] has its protocol.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

pub use raptor_mesh::token_ring::{Hop, Lap, TokenChallenge};

pub const EVERY_MS_DEFAULT: u64 = 1_000;
pub const EVERY_MS_RANGE: RangeInclusive<u64> = 100..=3_600_000;

/// `GET /v1/ring`: the laps of the token, which goes round while such a stream is open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRing {
    /// The time from the start of one lap to the next. The shortest of all watchers holds.
    pub every_ms: Option<u64>,
    /// The stream ends after so many.
    pub laps: Option<usize>,
}

/// Asks the monitor for a lap. The answer is held back for a second at most.
#[derive(Debug, Serialize, Deserialize)]
pub struct NextLap {
    /// From this monitor's last answer. Without it only a lap that ends from now on counts.
    pub seen: Option<u64>,
    pub every_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct NextLapAnswer {
    pub seen: u64,
    pub lap: Option<Lap>,
}

/// The first step of a hop.
#[derive(Debug, Serialize, Deserialize)]
pub struct OfferToken;

/// The second step of a hop. A `conflict` says that the token is a duplicate.
#[derive(Debug, Serialize, Deserialize)]
pub struct PassToken {
    /// In base64.
    pub token: String,
}
