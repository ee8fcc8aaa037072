//! What a cluster remembers: the replicated document, the journal, the encryption of secrets, and backups.
//!
//! It must not talk to other members: callers bring it batches, the time and randomness. Only
//! `document::store` and `journal::store` touch the disk, and only `backup` the network.

pub mod backup;
pub mod bans;
pub mod document;
pub mod journal;
pub mod secrets;
