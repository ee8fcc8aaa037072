//! Backups, restores, and the response to a stolen member.

pub mod backup;
pub mod lockout;
pub mod restore;
mod survivors;
pub mod theft;
