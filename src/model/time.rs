//! Time as a plain value: wall-clock time for records, monotonic time for timers, and the delays
//! between retries.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// One hour.
pub const HOUR: Duration = Duration::from_secs(3600);

/// One day.
pub const DAY: Duration = Duration::from_secs(24 * 3600);

/// A wall-clock time, in milliseconds since 1970 (UTC). Human-readable formats serialise it as
/// RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(u64);

impl Timestamp {
    /// Creates a timestamp from the milliseconds since the Unix epoch.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Returns the milliseconds since the Unix epoch.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Returns the time that is `duration` later, saturating on overflow.
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(millis(duration)))
    }

    /// Returns the time that is `duration` earlier, but not before the Unix epoch.
    pub fn before(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(millis(duration)))
    }

    /// Returns the time that has passed since `earlier`, or zero if `earlier` is later than this
    /// time.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Formats the time in UTC, as in `2026-12-29 14:04:05`.
    pub fn format_date_time(self) -> String {
        self.to_string().chars().take(19).collect::<String>().replace('T', " ")
    }

    /// Formats the time in UTC for use in a name, as in `20261229-140405`.
    pub fn format_compact(self) -> String {
        self.format_date_time().replace(['-', ':'], "").replace(' ', "-")
    }

    /// Formats the time as in `14:04:05 UTC`. The date is included if it differs from the date of
    /// `now`.
    pub fn format_time_of_day(self, now: Self) -> String {
        let text = self.format_date_time();
        let today = now.format_date_time();
        format!("{} UTC", text.strip_prefix(&today[..11]).unwrap_or(&text))
    }

    /// Formats the time like [`Self::format_time_of_day`] but without the seconds, as in
    /// `14:04 UTC`.
    pub fn format_hour_and_minute(self, now: Self) -> String {
        let time = self.format_time_of_day(now);
        let minute = time.rsplit_once(':').map_or(time.as_str(), |(minute, _)| minute);
        format!("{minute} UTC")
    }
}

/// Converts `duration` to whole milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(millis(elapsed))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // RFC 3339 ends with the year 9999; later times are shown as the end of that year.
        const LAST_MILLIS: u64 = 253_402_300_799_999;
        let time = UNIX_EPOCH + Duration::from_millis(self.0.min(LAST_MILLIS));
        write!(formatter, "{}", humantime::format_rfc3339_millis(time))
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            let text = String::deserialize(deserializer)?;
            let time = humantime::parse_rfc3339_weak(&text).map_err(serde::de::Error::custom)?;
            Ok(time.into())
        } else {
            u64::deserialize(deserializer).map(Self)
        }
    }
}

/// A monotonic time, measured from a fixed start such as the start of the process or of a
/// simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(Duration);

impl Moment {
    /// The moment at which the clock started.
    pub const START: Self = Self(Duration::ZERO);

    /// Returns the moment that is `elapsed` after the start of the clock.
    pub const fn at(elapsed: Duration) -> Self {
        Self(elapsed)
    }

    /// Returns the time from the start of the clock to this moment.
    pub const fn elapsed(self) -> Duration {
        self.0
    }

    /// Returns the time that has passed since `earlier`, or zero if `earlier` is later than this
    /// moment.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

impl Sub for Moment {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.since(earlier)
    }
}

/// Returns the exponential backoff after `failures` failed attempts: `least`, doubled for each
/// failure, up to `most`.
pub fn backoff(least: Duration, most: Duration, failures: u32) -> Duration {
    least.saturating_mul(1 << failures.min(16)).min(most)
}

/// Varies `pause` by up to a quarter in either direction, so that machines do not act at the same
/// moment. `jitter` is a random number in `0.0..1.0`.
pub fn with_jitter(pause: Duration, jitter: f64) -> Duration {
    pause.mul_f64(0.75 + jitter.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_json_is_rfc_3339_and_round_trips() {
        let time = Timestamp::from_millis(1_795_246_200_250);
        let json = serde_json::to_string(&time).unwrap();
        assert_eq!(json, "\"2026-11-21T07:30:00.250Z\"");
        assert_eq!(serde_json::from_str::<Timestamp>(&json).unwrap(), time);
    }

    #[test]
    fn largest_timestamp_can_be_displayed() {
        assert!(Timestamp::from_millis(u64::MAX).to_string().starts_with("9999-12-31"));
    }
}
