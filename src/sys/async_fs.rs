//! The functions of [`tokio::fs`] that the agent's controllers use, on top of [`spawn_blocking`], so that they also
//! work in a simulation. Each has the errors of its namesake in [`std::fs`].

use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use crate::task::spawn_blocking;

pub async fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    run(fs::read, path.as_ref().to_owned()).await
}

pub async fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    run(fs::read_to_string, path.as_ref().to_owned()).await
}

pub async fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    run(fs::metadata, path.as_ref().to_owned()).await
}

pub async fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    run(fs::remove_file, path.as_ref().to_owned()).await
}

async fn run<T: Send + 'static>(
    operation: fn(PathBuf) -> io::Result<T>,
    path: PathBuf,
) -> io::Result<T> {
    spawn_blocking(move || operation(path)).await?
}
