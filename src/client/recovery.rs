//! Backups, restores, and the response to a stolen member.

pub mod backup;
pub mod restore;
mod survivors;
pub mod theft;
