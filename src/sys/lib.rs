//! The interface of raptor to the operating system and to external tools: files, locks, clocks,
//! process groups, `/proc`, Docker, HTTP and retries.
//!
//! This crate knows nothing about clusters, members or services, and makes no decisions for its
//! callers. Clocks, randomness and disk flushes go through [`simulation`], so that tests can
//! replace them.

pub mod async_fs;
pub mod clock;
pub mod disk;
pub mod docker;
pub mod engine_profile;
pub mod error;
pub mod file_lock;
pub mod files;
pub mod freezer;
pub mod http;
pub mod lease_file;
pub mod log_files;
pub mod memory_directory;
pub mod mount_table;
pub mod os;
pub mod pinned_mounts;
pub mod process;
pub mod retry;
pub mod secret_string;
pub mod sigv4;
pub mod simulation;
pub mod sockets;
pub mod sync;
pub mod systemd;
pub mod task;
mod terminal_lines;
#[doc(hidden)]
pub mod testing;
pub mod text_file;
pub mod untrusted_files;
pub mod usage;
pub mod wait;
