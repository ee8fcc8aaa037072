//! Limits for simultaneous work, over all hosts and on one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raptor_model::SshDestination;
use raptor_sys::sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Simultaneous handshakes. Each takes about 65 ms of processor time (OpenSSH 9.2's default key exchange),
/// and more at once only slow each other down.
pub const HANDSHAKES_MAX: usize = 32;

/// Simultaneous sessions on one connection: below sshd's default `MaxSessions` of 10, which refuses the
/// eleventh.
pub const SESSIONS_MAX: usize = 8;

static HANDSHAKES: Semaphore = Semaphore::const_new(HANDSHAKES_MAX);

/// Simultaneous handshakes through one jump host. With the default `MaxStartups`, sshd randomly drops
/// connections from the tenth on, and others log in there, too.
pub const JUMPS_MAX: usize = 4;

/// The semaphores of the jump hosts, by name. A program uses few of them.
static JUMPS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Permission for a handshake; dropping it frees the slot.
pub(crate) struct HandshakePermit {
    _jump: Option<OwnedSemaphorePermit>,
    _own: Option<SemaphorePermit<'static>>,
}

/// Waits for permission to start a handshake through the hosts of `via`.
pub(crate) async fn handshake(via: &[SshDestination]) -> HandshakePermit {
    // No semaphore is ever closed, so this always gets a permit.
    let jump = match via.first().map(|first| turns_at(&first.to_string())) {
        Some(turns) => turns.acquire_owned().await.ok(),
        None => None,
    };
    HandshakePermit { _jump: jump, _own: HANDSHAKES.acquire().await.ok() }
}

fn turns_at(jump: &str) -> Arc<Semaphore> {
    let mut jumps = lock(&JUMPS);
    let turns = jumps.entry(jump.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(JUMPS_MAX)));
    Arc::clone(turns)
}

/// The sessions of one connection.
#[derive(Debug, Clone)]
pub(crate) struct SessionLimit(Arc<Semaphore>);

impl SessionLimit {
    /// All sessions are free.
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(SESSIONS_MAX)))
    }

    /// Waits for a free session; dropping the permit frees it.
    pub(crate) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).acquire_owned().await.ok()
    }
}
