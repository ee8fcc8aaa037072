//! The functions of [`tokio::fs`] that the agent's controllers use, built on [`spawn_blocking`] so
//! that they also work in a simulation.

use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use crate::task::spawn_blocking;

/// Reads a whole file, without blocking the runtime.
///
/// # Errors
///
/// Fails like [`fs::read`], for example if the file does not exist.
pub async fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    run(fs::read, path.as_ref().to_owned()).await
}

/// Reads a whole file as text, without blocking the runtime.
///
/// # Errors
///
/// Fails if the file cannot be read, or is not UTF-8.
pub async fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    run(fs::read_to_string, path.as_ref().to_owned()).await
}

/// Returns the metadata of a file, following links, without blocking the runtime.
///
/// # Errors
///
/// Fails like [`fs::metadata`], for example if the file does not exist.
pub async fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    run(fs::metadata, path.as_ref().to_owned()).await
}

/// Removes a file, without blocking the runtime.
///
/// # Errors
///
/// Fails like [`fs::remove_file`], for example if the file does not exist or is a directory.
pub async fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    run(fs::remove_file, path.as_ref().to_owned()).await
}

async fn run<T: Send + 'static>(
    operation: fn(PathBuf) -> io::Result<T>,
    path: PathBuf,
) -> io::Result<T> {
    spawn_blocking(move || operation(path)).await?
}
