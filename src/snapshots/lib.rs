//! Takes snapshots of folders and unpacks them. A store is a restic repository.
//!
//! Everything here blocks, and `rustic_core` may panic on damaged data: the agent calls [`Store`] only in a
//! process of its own. This crate knows neither members nor containers.

mod archive;
mod cache;
mod capture;
mod chunks;
mod error;
mod files;
mod fit;
mod listing;
mod maintenance;
mod packs;
mod rekey;
mod room;
mod scan;
mod shadow;
mod store;
#[cfg(test)]
mod tests;
mod tree_blob;
mod unpack;
mod untrusted;
mod upload;
mod verify;
mod watch;

pub use capture::{Pause, Writers};
pub use error::SnapshotError;
pub use files::{FileKind, StoreFiles, StoreFolder};
pub use room::{data_bytes, is_exhausted, is_short_of_room, store_space};
pub use store::Store;
pub use untrusted::Privileges;
pub use upload::{Consistency, SnapshotRequest, SourceVolume, TakenSnapshot, take};
