//! Supervisors tell the agent that a task has changed: a datagram to `changes.sock` beside the tasks'
//! folders.

use std::io;
use std::os::unix::net::UnixDatagram as StdDatagram;
use std::path::Path;

use raptor_sys::files::SocketPath;
use tokio::net::UnixDatagram;

use crate::process::folder::TaskFolder;

const NAME: &str = "changes.sock";

/// Tells the agent that the task in `folder` has changed. Without an agent nobody needs to know.
pub(super) fn notify(folder: &TaskFolder) {
    let Some(tasks) = folder.path().parent() else { return };
    let send = || {
        let path = SocketPath::new(&tasks.join(NAME))?;
        let socket = StdDatagram::unbound()?;
        // A full queue already wakes the agent.
        socket.set_nonblocking(true)?;
        socket.send_to(&[0], path.as_path())
    };
    let _: io::Result<usize> = send();
}

/// Receives these datagrams. Replaces the socket of an agent that died.
pub(super) fn listen(tasks: &Path) -> io::Result<UnixDatagram> {
    let path = tasks.join(NAME);
    let _ = std::fs::remove_file(&path);
    UnixDatagram::bind(SocketPath::new(&path)?.as_path())
}
