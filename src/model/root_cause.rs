//! Finds the root cause of an error.

use std::error::Error;

/// Returns the message of the innermost source of `error`. This helps with libraries whose outer
/// errors only repeat the request.
pub fn innermost_message(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
