//! Parses the durations that users type.

use std::time::Duration;

/// Parses a duration such as `90s`, `10m`, `2h` or `1day 3h`.
///
/// # Errors
///
/// Returns a message for the user if `text` is malformed or the duration is zero.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(Duration::ZERO) => Err("the duration must be greater than 0".to_owned()),
        Ok(duration) => Ok(duration),
        Err(error) => Err(format!("{error}; write it as 30s, 10m or 2h")),
    }
}
