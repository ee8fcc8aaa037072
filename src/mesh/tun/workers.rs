//! Divides the work between two threads. While there is little traffic, the first thread does everything: it
//! waits for both the device and the socket, so that it can answer a packet without waking another thread,
//! which would cost more than all other work on the packet. Under load the second thread takes over sending,
//! until there was nothing to send for a while.

use std::num::NonZero;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use crate::socket::data_socket::DataSocket;
use crate::tun::device::DeviceFile;
use crate::tun::event_fd::{EventFd, wait};
use crate::tun::packet_transport::PacketTransport;
use crate::tun::rx::RxPath;
use crate::tun::tx::TxPath;

/// After this many turns with sent packets and no pause, there is enough work for two threads.
const BUSY_TURNS: u32 = 16;
/// A sleep of this length counts as a pause. The thread's processor has slept too, and perhaps another one.
/// Waking it takes longer than all other work on a packet.
const SPARSE: Duration = Duration::from_millis(1);
/// If nothing was sent for this long, the second thread returns sending to the first.
const QUIET: Duration = Duration::from_millis(5);

/// How long the thread polls for an answer before it sleeps: longer than a neighbour in the same building
/// needs, and short enough to cost little.
const WATCH: Duration = Duration::from_micros(100);
/// After this many useless polls, only one in [`WATCH_RARELY`] is made.
const VAIN_MAX: u32 = 4;
/// See [`VAIN_MAX`].
const WATCH_RARELY: u32 = 32;

/// The result of one turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PollResult {
    /// There was nothing to do.
    Idle,
    /// Something was done, but nothing was sent.
    Worked,
    /// Something was sent to the network.
    Sent,
}

/// There was nothing to do in either direction.
const IDLE: [PollResult; 2] = [PollResult::Idle; 2];

/// Decides whether to poll for an answer.
#[derive(Debug, Default)]
struct SpinPolicy {
    in_vain: u32,
    skipped: u32,
}

impl SpinPolicy {
    /// Whether to poll this time.
    fn watches(&mut self) -> bool {
        if self.in_vain < VAIN_MAX {
            return true;
        }
        self.skipped += 1;
        let is_turn = self.skipped >= WATCH_RARELY;
        self.skipped = if is_turn { 0 } else { self.skipped };
        is_turn
    }

    /// Records whether an answer came during the poll.
    fn ended(&mut self, came: bool) {
        self.in_vain = if came { 0 } else { self.in_vain.saturating_add(1) };
    }
}

/// The state shared by both threads.
pub(super) struct Workers<C: PacketTransport> {
    tx: Mutex<TxPath<C>>,
    device: DeviceFile,
    /// Whether the second thread does the sending.
    is_shared: AtomicBool,
    /// Wakes the second thread.
    call: EventFd,
    /// Wakes the first thread when it has to send again.
    back: EventFd,
    stop: EventFd,
}

impl<C: PacketTransport> Workers<C> {
    pub(super) fn new(tx: TxPath<C>, device: DeviceFile, stop: EventFd) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            tx: Mutex::new(tx),
            device,
            is_shared: AtomicBool::new(false),
            call: EventFd::new()?,
            back: EventFd::new()?,
            stop,
        }))
    }

    fn tx(&self) -> MutexGuard<'_, TxPath<C>> {
        self.tx.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the first thread until it is stopped.
    ///
    /// # Errors
    /// An error of the operating system: the device or the socket is unusable.
    pub(super) fn run_primary(&self, mut rx: RxPath<C>, socket: &DataSocket) -> io::Result<()> {
        // With only one processor, polling would block the program that has to answer.
        let may_watch =
            thread::available_parallelism().is_ok_and(|count| count > NonZero::<usize>::MIN);
        let mut spin = SpinPolicy::default();
        // The turns with sent packets since the last pause, and whether polling for an answer is allowed:
        // once after each pause.
        let (mut busy_turns, mut has_sent, mut is_fresh) = (0u32, false, true);
        while !self.stop.is_set() {
            let is_shared = self.is_shared.load(Ordering::Acquire);
            let [came, went] = self.turn(&mut rx, is_shared)?;
            if [came, went] != IDLE {
                has_sent |= came == PollResult::Sent || went == PollResult::Sent;
                busy_turns = busy_turns.saturating_add(u32::from(went != PollResult::Idle));
                if busy_turns >= BUSY_TURNS && !is_shared {
                    self.is_shared.store(true, Ordering::Release);
                    self.call.notify();
                }
                continue;
            }
            let watches = may_watch && !is_shared && is_fresh && has_sent;
            has_sent = false;
            if watches && spin.watches() {
                is_fresh = false;
                let came = self.watch(&mut rx)?;
                spin.ended(came);
                if came {
                    continue;
                }
            }
            let slept = Instant::now();
            self.sleep(socket, is_shared)?;
            if slept.elapsed() >= SPARSE {
                (busy_turns, is_fresh) = (0, true);
            }
        }
        Ok(())
    }

    /// Waits for work or for the other thread.
    fn sleep(&self, socket: &DataSocket, is_shared: bool) -> io::Result<()> {
        let (socket, stop, back) = (socket.as_fd(), self.stop.as_fd(), self.back.as_fd());
        let [_, _, returned, _] = if is_shared {
            wait([socket, stop, back, stop], None)?
        } else {
            wait([socket, stop, back, self.device.as_fd()], None)?
        };
        if returned {
            self.back.clear();
        }
        Ok(())
    }

    /// Receives once and then sends once.
    fn turn(&self, rx: &mut RxPath<C>, is_shared: bool) -> io::Result<[PollResult; 2]> {
        let came = rx.turn()?;
        let went = if is_shared { PollResult::Idle } else { self.tx().turn()? };
        Ok([came, went])
    }

    /// Polls for an answer for a short time and yields the processor to others. Returns whether one came.
    fn watch(&self, rx: &mut RxPath<C>) -> io::Result<bool> {
        let end = Instant::now() + WATCH;
        while Instant::now() < end {
            if self.turn(rx, false)? != IDLE {
                return Ok(true);
            }
            thread::yield_now();
        }
        Ok(false)
    }

    /// Runs the second thread until it is stopped.
    ///
    /// # Errors
    /// An error of the operating system: the device is unusable.
    pub(super) fn run_secondary(&self) -> io::Result<()> {
        while !self.stop.is_set() {
            let [called, _] = wait([self.call.as_fd(), self.stop.as_fd()], None)?;
            if !called {
                continue;
            }
            self.call.clear();
            let mut goes = true;
            while goes && !self.stop.is_set() {
                while self.tx().turn()? != PollResult::Idle && !self.stop.is_set() {}
                [goes, _] = wait([self.device.as_fd(), self.stop.as_fd()], Some(QUIET))?;
            }
            self.is_shared.store(false, Ordering::Release);
            self.back.notify();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_that_polls_in_vain_polls_rarely_until_a_packet_arrives() {
        let mut spin = SpinPolicy::default();
        let vain = (0..1_000).filter(|_| {
            let watches = spin.watches();
            if watches {
                spin.ended(false);
            }
            watches
        });
        let count = u32::try_from(vain.count()).unwrap();
        assert!((VAIN_MAX..=VAIN_MAX + 1_000 / WATCH_RARELY).contains(&count), "{count}");
        spin.ended(true);
        assert!((0..VAIN_MAX).all(|_| {
            let watches = spin.watches();
            spin.ended(false);
            watches
        }));
        assert!(!spin.watches());
    }
}
