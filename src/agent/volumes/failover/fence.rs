//! The fence, which is the process `raptor agent task fence`, kills the tasks of a lease when the
//! lease expires. It works even if the agent or Docker has hung or died.
//!
//! The fence removes the lease file first. Without that file, neither Docker nor a supervisor can
//! restart the tasks.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;
use std::{fs, io};

use raptor_machines::program::is_systemd_unit;
use raptor_runtime::LEASE_MARKER;
use raptor_runtime::process::leased_processes;
use raptor_sys::clock::random_id;
use raptor_sys::files::{OWN_BINARY, installed_binary};
use raptor_sys::lease_file::{self, uptime};
use raptor_sys::process;
use raptor_sys::systemd::{SystemdRun, UnitRole};
use rustix::process::Signal;
use tokio::process::Command;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::volumes::guard::signal_processes;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a new fence tries to lock the lease file. A process that checks whether a fence is
/// running holds that lock for a moment.
const LOCK_TRIES: usize = 20;
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// How long the fence keeps killing tasks after the expiry. A container whose start began before
/// the expiry may appear this much later.
const LINGER: Duration = Duration::from_secs(120);

/// Starts a fence process for the lease file at `lease`. `tasks` is the directory of the process
/// runtime.
pub(crate) fn start_fence(lease: &Path, tasks: &Path) -> io::Result<()> {
    let mut command = if is_systemd_unit() {
        let unit = format!("raptor-fence-{}.service", random_id().map_err(io::Error::other)?);
        let mut command = SystemdRun::new(&unit, UnitRole::Fence).property("User=root").command();
        command.arg(installed_binary(Path::new(OWN_BINARY))?);
        command
    } else {
        let mut command = Command::new(OWN_BINARY);
        command.as_std_mut().arg0("raptor");
        command
    };
    command.args(["agent", "task", "fence"]).args([lease, tasks]).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}

/// Catches `SIGTERM`, which a shutdown sends to the fence and to its tasks at the same time.
struct SigtermListener {
    signal: unix::Signal,
    runtime: Runtime,
    is_requested: bool,
}

impl SigtermListener {
    fn catch() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let signal = runtime.block_on(async { unix::signal(SignalKind::terminate()) })?;
        Ok(Self { signal, runtime, is_requested: false })
    }

    /// Sleeps for `duration`, or until the signal arrives.
    fn sleep(&mut self, duration: Duration) {
        let received = self.signal.recv();
        if self.runtime.block_on(async { timeout(duration, received).await }).is_ok() {
            self.is_requested = true;
        }
    }
}

/// Runs the fence: waits until the lease in the file `lease` expires, and then kills the tasks that
/// depend on it. `tasks` is the directory of the process runtime.
///
/// Returns without killing anything if another process removes the lease file, or if another fence
/// has locked it. After `SIGTERM`, returns as soon as the tasks have exited.
///
/// # Errors
///
/// Fails if the handler for `SIGTERM` cannot be installed, or if the metadata of the lease file
/// cannot be read.
pub fn serve_fence(lease: &Path, tasks: &Path) -> io::Result<()> {
    // The fence must survive a signal to the agent's process group.
    let _ = rustix::process::setsid();
    let mut termination = SigtermListener::catch()?;
    let Some(file) = lease_file::open(lease) else { return Ok(()) };
    if !(0..LOCK_TRIES).any(|_| file.try_lock().inspect_err(|_| sleep(LOCK_INTERVAL)).is_ok()) {
        return Ok(());
    }

    while uptime() < lease_file::expiry(&file) {
        if file.metadata()?.nlink() == 0 {
            return Ok(());
        }
        if termination.is_requested && fenced_processes(lease, tasks).is_empty() {
            return Ok(());
        }
        termination.sleep(POLL_INTERVAL);
    }

    // The tasks must be killed even if the file cannot be removed.
    let _ = fs::remove_file(lease);
    let end = uptime() + LINGER;
    signal_processes(&fenced_processes(lease, tasks), Signal::KILL);
    while uptime() < end && tasks.exists() {
        termination.sleep(5 * POLL_INTERVAL);
        let found = fenced_processes(lease, tasks);
        if lease_file::is_held(lease) || (termination.is_requested && found.is_empty()) {
            break;
        }
        signal_processes(&found, Signal::KILL);
    }
    Ok(())
}

/// Returns the PIDs that a lease covers: those of containers that mount the lease file, and those
/// of process tasks that name it.
fn fenced_processes(lease: &Path, tasks: &Path) -> BTreeSet<i32> {
    let is_contained = |pid: &i32| {
        let mounts = fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
        has_marker(&String::from_utf8_lossy(&mounts), lease.file_name().unwrap_or_default())
    };
    process::all()
        .map(|process| process.pid)
        .filter(is_contained)
        .chain(leased_processes(tasks, lease))
        .collect()
}

/// Returns whether `mountinfo` shows a lease file called `name` mounted at [`LEASE_MARKER`]. The
/// fourth and fifth fields of a line are the mounted file and its mount point
/// (`proc_pid_mountinfo(5)`).
fn has_marker(mountinfo: &str, name: &OsStr) -> bool {
    mountinfo.lines().any(|line| {
        let mut fields = line.split(' ').skip(3);
        let source = fields.next().unwrap_or_default().trim_end_matches("//deleted");
        Path::new(source).file_name() == Some(name) && fields.next() == Some(LEASE_MARKER)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_is_known_by_the_file_of_its_own_lease_also_after_that_is_removed() {
        let has = |source: &str, target: &str| {
            let line = format!("9 8 0:5 /raptor/{source} {target} ro - tmpfs tmpfs rw");
            has_marker(&line, OsStr::new("lease.a.shop"))
        };
        assert!(has("lease.a.shop", LEASE_MARKER) && has("lease.a.shop//deleted", LEASE_MARKER));
        assert!(!has("lease.a.shop2", LEASE_MARKER) && !has("lease.a.shop", "/mnt"));
    }
}
