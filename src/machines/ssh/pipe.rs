//! The input of a session: a pipe that the system can fill from files without copying.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use rustix::pipe::{SpliceFlags, fcntl_setpipe_size, splice};
use tokio::net::unix::pipe;

/// Most bytes in the pipe, if the system allows it (`pipe-max-size`, `pipe(7)`).
const SIZE: usize = 1024 * 1024;

/// The end to write to, and the end for another process.
pub(crate) fn new() -> io::Result<(pipe::Sender, OwnedFd)> {
    let (sender, receiver) = pipe::pipe()?;
    // A smaller pipe only takes more steps.
    let _as_it_was = fcntl_setpipe_size(&sender, SIZE);
    Ok((sender, receiver.into_blocking_fd()?))
}

/// Moves up to `length` bytes from the current position of `file` into the pipe (`splice(2)`). Returns their
/// number, 0 at the end. `InvalidInput` if the file system does not support it.
pub(crate) async fn move_into(
    pipe: &mut pipe::Sender,
    file: &File,
    length: usize,
) -> io::Result<usize> {
    loop {
        pipe.writable().await?;
        let moved = pipe.try_io(|| Ok(splice(file, None, &*pipe, None, length, FLAGS)?));
        match moved {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            moved => return moved,
        }
    }
}

const FLAGS: SpliceFlags = SpliceFlags::NONBLOCK;
