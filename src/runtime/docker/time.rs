//! Parses the timestamps that Docker and Podman report.

use std::time::{Duration, SystemTime};

/// Parses an RFC 3339 timestamp. Docker always uses UTC, but Podman uses the host's time zone.
pub(super) fn parse_time(text: &str) -> Option<SystemTime> {
    if let Some(utc) = text.strip_suffix('Z') {
        return humantime::parse_rfc3339_weak(utc).ok();
    }

    let (local, zone) = text.split_at(text.rfind(['+', '-'])?);
    let local = humantime::parse_rfc3339_weak(local).ok()?;
    let (hours, minutes) = zone.get(1..)?.split_once(':')?;
    let hours = u64::from(hours.parse::<u8>().ok()?);
    let minutes = u64::from(minutes.parse::<u8>().ok()?);
    let offset = Duration::from_secs(hours * 3600 + minutes * 60);
    if zone.starts_with('+') { local.checked_sub(offset) } else { local.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_zones_of_podman_are_converted() {
        let utc = parse_time("2026-01-02T10:00:00.000000000Z").unwrap();
        assert_eq!(parse_time("2026-01-02T15:30:00+05:30"), Some(utc));
        assert_eq!(parse_time("2026-01-02T02:00:00-08:00"), Some(utc));
        assert_eq!(parse_time("0001-01-01T00:00:00Z"), None);
    }
}
