//! Cron schedules for jobs.

use croner::Cron;
use croner::errors::CronError;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

const MINUTE_MS: u64 = 60_000;

/// The times at which a job runs: a cron expression in a time zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// A cron expression with five fields, or a shortcut such as `@daily`.
    pub cron: String,
    /// The name of an IANA time zone, such as `Europe/Berlin`. `None` means UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
}

/// Why a [`Schedule`] is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ScheduleError {
    /// The cron expression cannot be parsed.
    #[error("{expression:?} is not a schedule: {}", cause.to_string().trim_end_matches('.'))]
    Cron {
        /// The rejected expression.
        expression: String,
        /// The parser's error.
        cause: CronError,
    },
    /// The time zone is not in the IANA database.
    #[error("{name:?} is not a time zone")]
    TimeZone {
        /// The rejected name.
        name: String,
    },
}

impl Schedule {
    /// Checks that the schedule can be used.
    ///
    /// # Errors
    ///
    /// Fails if the cron expression is invalid, or if the time zone is unknown.
    pub fn check(&self) -> Result<(), ScheduleError> {
        self.parse().map(drop)
    }

    /// Returns the start of the current minute if the job must run in that minute, or else `None`.
    ///
    /// `last` is when the job was last triggered. A local time that daylight saving time skips is
    /// missed, and a daily time that it repeats counts once.
    pub fn due_minute(&self, now: Timestamp, last: Option<Timestamp>) -> Option<Timestamp> {
        let (cron, zone) = self.parse().ok()?;
        let minute_of = |time: Timestamp| time.as_millis() / MINUTE_MS * MINUTE_MS;
        let local_minute = |time: Timestamp| {
            let millis = i64::try_from(minute_of(time)).ok()?;
            Some(zone.to_datetime(jiff::Timestamp::from_millisecond(millis).ok()?))
        };

        let current = local_minute(now)?;
        if !cron.is_time_matching(&current).ok()? || last.and_then(local_minute) == Some(current) {
            return None;
        }
        Some(Timestamp::from_millis(minute_of(now)))
    }

    /// Returns the first time after `time` at which a run is due, or `None` if there is none.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let (cron, zone) = self.parse().ok()?;
        let millis = i64::try_from(time.as_millis() / MINUTE_MS * MINUTE_MS).ok()?;
        let start = jiff::Timestamp::from_millisecond(millis).ok()?.to_zoned_datetime(zone);
        let next = cron.find_next_occurrence(&start, false).ok()?;
        Some(Timestamp::from_millis(u64::try_from(next.timestamp().as_millisecond()).ok()?))
    }

    fn parse(&self) -> Result<(Cron, TimeZone), ScheduleError> {
        let parser =
            CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).build();
        let cron = parser
            .parse(&self.cron)
            .map_err(|cause| ScheduleError::Cron { expression: self.cron.clone(), cause })?;

        let zone = match &self.timezone {
            Some(name) => {
                TimeZone::get(name).map_err(|_| ScheduleError::TimeZone { name: name.clone() })?
            }
            None => TimeZone::UTC,
        };
        Ok((cron, zone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(cron: &str, timezone: Option<&str>) -> Schedule {
        Schedule { cron: cron.to_owned(), timezone: timezone.map(str::to_owned) }
    }

    fn at(time: &str) -> Timestamp {
        humantime::parse_rfc3339(time).unwrap().into()
    }

    #[test]
    fn job_is_due_once_in_its_minute_and_never_later() {
        let nightly = schedule("0 3 * * *", None);
        let start = at("2026-07-01T03:00:00Z");
        assert_eq!(nightly.due_minute(at("2026-07-01T03:00:59Z"), None), Some(start));
        assert_eq!(nightly.due_minute(at("2026-07-01T03:00:59Z"), Some(start)), None);
        assert_eq!(nightly.due_minute(at("2026-07-01T03:01:00Z"), None), None);
        assert!(nightly.due_minute(at("2026-07-02T03:00:05Z"), Some(start)).is_some());
    }

    #[test]
    fn hour_that_a_time_zone_repeats_runs_a_daily_job_once() {
        let nightly = schedule("30 2 * * *", Some("Europe/Berlin"));
        assert_eq!(nightly.due_minute(at("2026-07-01T02:30:00Z"), None), None);
        let first = nightly.due_minute(at("2026-10-25T00:30:00Z"), None);
        assert!(first.is_some());
        assert!(nightly.due_minute(at("2026-10-25T01:30:00Z"), None).is_some());
        assert_eq!(nightly.due_minute(at("2026-10-25T01:30:00Z"), first), None);
    }

    #[test]
    fn only_cron_lines_and_known_zones_are_accepted() {
        schedule("@daily", Some("UTC")).check().unwrap();
        schedule("*/5 1-3 * jan mon", None).check().unwrap();
        for cron in ["", "61 * * * *", "* * * * * *", "a b c d e", "@reboot"] {
            assert!(schedule(cron, None).check().is_err(), "{cron}");
        }
        assert!(schedule("0 3 * * *", Some("Mars/Olympus")).check().is_err());
    }
}
