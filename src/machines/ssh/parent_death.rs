//! Starts child processes that die with this process, even if it is killed. This is the only module
//! of the crate with unsafe code.
//!
//! Linux ties the request to the *thread* that forked (`prctl(2)`, `PR_SET_PDEATHSIG`): the child
//! gets the signal when that thread exits, not when the process does. So one thread starts all such
//! children, and lives as long as the process.
#![allow(unsafe_code)]

use std::process::{Child, Command};
use std::sync::{Mutex, OnceLock, mpsc};
use std::{io, thread};

use raptor_sys::sync::lock;

struct ForkRequest {
    command: Command,
    reply: tokio::sync::oneshot::Sender<io::Result<Child>>,
}

/// Starts `command` so that it receives SIGKILL when this process exits for any reason.
pub(crate) async fn spawn_tied(command: Command) -> io::Result<Child> {
    let (reply, started) = tokio::sync::oneshot::channel();
    let gone = || io::Error::other("the thread that starts processes is gone");
    spawner_channel()?.send(ForkRequest { command, reply }).map_err(|_| gone())?;
    started.await.map_err(|_| gone())?
}

/// Returns the channel to the thread that starts children, and starts that thread on first use.
fn spawner_channel() -> io::Result<mpsc::Sender<ForkRequest>> {
    static SPAWNER: OnceLock<Mutex<mpsc::Sender<ForkRequest>>> = OnceLock::new();
    if let Some(sender) = SPAWNER.get() {
        return Ok(lock(sender).clone());
    }
    let (sender, requests) = mpsc::channel::<ForkRequest>();
    // Two concurrent first callers may both start a thread. The surplus thread exits when its
    // sender is dropped, before it has started any child.
    thread::Builder::new().name("ssh-starter".to_owned()).spawn(move || {
        for mut request in requests {
            kill_on_parent_death(&mut request.command);
            let started = request.command.spawn();
            if let Err(Ok(mut orphan)) = request.reply.send(started) {
                let _ended = orphan.kill();
                let _reaped = orphan.wait();
            }
        }
    })?;
    let stored = SPAWNER.get_or_init(|| Mutex::new(sender));
    Ok(lock(stored).clone())
}

#[cfg(target_os = "linux")]
fn kill_on_parent_death(command: &mut Command) {
    use std::os::unix::process::CommandExt;

    let parent = rustix::process::getpid();
    let ask = move || {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        // The parent may have died before the request was active; then nobody would send the
        // signal.
        if rustix::process::getppid() == Some(parent) {
            Ok(())
        } else {
            Err(io::Error::from_raw_os_error(rustix::io::Errno::SRCH.raw_os_error()))
        }
    };
    // SAFETY: `pre_exec` requires that the closure only does what is safe between fork and exec in
    // a process that had several threads: no locks, no allocation, only async-signal-safe calls.
    // `ask` makes two system calls (prctl, getppid) through rustix, which wraps them without locks
    // or allocation; it captures one integer by value; its errors contain only an error number,
    // which needs no allocation.
    unsafe {
        command.pre_exec(ask);
    }
}

#[cfg(not(target_os = "linux"))]
fn kill_on_parent_death(_command: &mut Command) {
    // Other systems have no such signal. There the child is killed only when its owner is dropped.
}
