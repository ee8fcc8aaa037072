//! Takes point-in-time snapshots of volumes, stores them in restic repositories, and unpacks them
//! again.
//!
//! All functions block, and `rustic_core` may panic on damaged data, so the agent uses
//! [`SnapshotRepository`] only in a child process. This crate knows nothing about members or
//! containers.
//!
//! # Tour
//!
//! - [`SnapshotRepository`] is a repository. It reaches its files through [`RepositoryFiles`],
//!   which [`LocalRepository`] implements for a local directory.
//! - [`take_snapshot`] (in `upload`) takes a snapshot. `scan` lists the files, `fit` checks that
//!   the changes fit, and `capture` copies changing files to the `shadow`, pausing their
//!   [`Writers`] if necessary. `watch` keeps that pause short. `archive` then writes the result,
//!   using `chunks`, `tree_blob` and `packs` for restic's format.
//! - [`SnapshotRepository::unpack`] restores a volume. `untrusted` defends it against forged
//!   snapshots.
//! - [`LocalRepository::prune`], [`LocalRepository::verify_and_remove_damaged`] and
//!   [`LocalRepository::copy_with_new_key`] maintain a repository.
//! - `room` keeps all of this from filling a disk.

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
mod repository;
mod room;
mod scan;
mod shadow;
#[cfg(test)]
mod tests;
mod transfer;
mod tree_blob;
mod unpack;
mod untrusted;
mod upload;
mod verify;
mod watch;

pub use capture::{PauseOutcome, Writers};
pub use error::SnapshotError;
pub use files::{FileKind, LocalRepository, RepositoryFiles};
pub use repository::SnapshotRepository;
pub use room::{
    is_disk_nearly_full, is_low_on_space, size_without_holes, space_beside_reserve,
    space_for_uploads,
};
pub use unpack::UnpackOptions;
pub use untrusted::PrivilegePolicy;
pub use upload::{
    ConsistencyMethod, HostSource, SnapshotRequest, SourceVolume, TakenSnapshot, take_snapshot,
};
