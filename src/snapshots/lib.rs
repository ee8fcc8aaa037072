//! Takes snapshots of folders and unpacks them. A store is a restic repository, written by `rustic_core`.
//!
//! Everything here blocks, and `rustic_core` may panic on damaged data: the agent calls [`Store`] only in a
//! process of its own. This crate knows neither members nor containers.

mod capture;
mod error;
mod files;
mod listing;
mod maintenance;
mod rekey;
mod room;
mod store;
#[cfg(test)]
mod tests;
mod unpack;
mod untrusted;
mod upload;

pub use capture::{Pause, Writers};
pub use error::SnapshotError;
pub use files::{FileKind, StoreFiles, StoreFolder};
pub use room::is_short_of_room;
pub use store::Store;
pub use untrusted::Privileges;
pub use upload::{Consistency, SnapshotRequest, SourceVolume, TakenSnapshot, take};
