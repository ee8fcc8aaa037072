//! Backs up and restores a cluster, and locks out stolen members.

mod app_data;
pub mod backup;
pub mod lockout;
pub(crate) mod overwrite;
mod overwrite_data;
pub mod restore;
pub(crate) mod restore_changes;
mod survivors;
pub mod theft;
