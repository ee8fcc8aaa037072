//! Keeps all of QUIC's tasks on one tokio runtime.

use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::runtime::Handle;

/// A QUIC runtime that spawns all tasks on one fixed tokio runtime.
///
/// [`TokioRuntime`] would run each connection on the thread that has opened it. Every packet would
/// then have to cross to the thread of the mesh, and a busy caller would delay the
/// acknowledgements.
#[derive(Debug)]
pub(super) struct PinnedRuntime(Handle);

impl PinnedRuntime {
    pub(super) fn current() -> Self {
        Self(Handle::current())
    }
}

impl Runtime for PinnedRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _context = self.0.enter();
        TokioRuntime.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _context = self.0.enter();
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
