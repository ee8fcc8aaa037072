//! The requests that pass a token around ring 0 of the members, for `raptor ring`.
//! [`raptor_mesh::token_ring`] describes the protocol.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

pub use raptor_mesh::token_ring::{Hop, Lap, TokenChallenge};

/// The default interval between two laps of the token, in milliseconds.
pub const LAP_INTERVAL_MS_DEFAULT: u64 = 1_000;
/// The allowed intervals between two laps of the token, in milliseconds.
pub const LAP_INTERVAL_MS_RANGE: RangeInclusive<u64> = 100..=3_600_000;

/// Requests a stream of the token's laps around the ring (`GET /v1/ring`). The token only
/// circulates while such a stream is open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRing {
    /// The milliseconds from the start of one lap to the start of the next. With several watchers,
    /// the shortest interval applies.
    pub every_ms: Option<u64>,
    /// The number of laps after which the stream closes. `None` means no limit.
    pub laps: Option<usize>,
}

/// A long poll for the token's next lap, sent to the ring's monitor, the member that starts each
/// lap. The response is delayed for at most a second.
#[derive(Debug, Serialize, Deserialize)]
pub struct NextLap {
    /// The `seen` of this monitor's previous response. If this is `None`, only a lap that finishes
    /// after the request is returned.
    pub seen: Option<u64>,
    /// The requested interval between two laps, in milliseconds.
    pub every_ms: u64,
}

/// The response to [`NextLap`].
#[derive(Debug, Serialize, Deserialize)]
pub struct NextLapResponse {
    /// The number of the latest lap that the caller has seen, to be sent with the next request.
    pub seen: u64,
    /// The new lap, or `None` if no lap has finished in time.
    pub lap: Option<Lap>,
}

/// Offers the token to the next member of the ring. The response is a challenge that the sender
/// needs for [`PassToken`].
#[derive(Debug, Serialize, Deserialize)]
pub struct OfferToken;

/// Passes the token to the member that has responded to [`OfferToken`]. A `conflict` error means
/// that the token is a duplicate.
#[derive(Debug, Serialize, Deserialize)]
pub struct PassToken {
    /// The signed token, as base64.
    pub token: String,
}
