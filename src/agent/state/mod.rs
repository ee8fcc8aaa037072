//! What an agent keeps on disk.

pub mod peer_cache;
pub mod storage;

pub use peer_cache::PEERS_MAX;
pub use storage::{Storage, StorageResult};
