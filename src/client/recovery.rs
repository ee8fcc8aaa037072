//! Backups, restores, and the response to a stolen member.

pub mod backup;
pub mod restore;
pub mod survivors;
pub mod theft;
