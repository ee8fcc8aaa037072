//! The persistent state of a raptor cluster: its replicated document, its journal, its secrets and
//! its backups.
//!
//! - [`document`] is the cluster's desired state. It is a JSON tree of which every full member has
//!   a writable copy. Writes are signed batches, and concurrent writes merge by "last writer wins".
//!   Start reading here.
//! - [`journal`] is the size-limited log of signed events, such as deploys and notes.
//! - [`bans`] is the replicated list of banned IP addresses, whose entries expire.
//! - [`secrets`] encrypts secrets and backups in the file format of `age`.
//! - [`backup`] writes the document as an encrypted archive to a directory or a server, and finds
//!   it again.
//!
//! This crate never talks to other members. It builds and parses their messages, and the caller
//! supplies the transport, the time and the randomness. Only [`document::store`],
//! [`journal::store`] and [`backup`] use the disk, and only [`backup`] uses the network.

pub mod backup;
pub mod bans;
pub mod document;
pub mod journal;
pub mod secrets;
