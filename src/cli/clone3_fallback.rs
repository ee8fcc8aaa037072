//! Makes threads work under old container engines that reject the `clone3` system call.
//!
//! The C library starts threads and processes with `clone3`, and only falls back to `clone` if that
//! fails with `ENOSYS`. Engines before Docker 20.10.10 return `EPERM` instead (moby/moby#42680).

use std::io;

use rustix::io::Errno;

/// Ensures that this process can start threads. Call this before any other thread runs.
///
/// If `clone3` fails with `EPERM`, installs a seccomp filter that makes it fail with `ENOSYS`.
/// Child processes then cannot gain privileges, for example with `sudo`.
pub fn enable() -> io::Result<()> {
    match start_test_thread() {
        Err(error) if error.raw_os_error() == Some(Errno::PERM.raw_os_error()) => {
            apply_filter().map_err(io::Error::other)?;
            start_test_thread()
        }
        outcome => outcome,
    }
}

fn start_test_thread() -> io::Result<()> {
    let thread = std::thread::Builder::new().spawn(|| ())?;
    // The thread does nothing that could fail.
    let _ = thread.join();
    Ok(())
}

/// Always fails, because `seccompiler` only supports 64-bit Linux.
#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
fn apply_filter() -> Result<(), Errno> {
    Err(Errno::PERM)
}

#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
fn apply_filter() -> Result<(), seccompiler::Error> {
    use std::collections::BTreeMap;

    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

    let missing = SeccompAction::Errno(Errno::NOSYS.raw_os_error().unsigned_abs());
    let calls = BTreeMap::from([(libc::SYS_clone3, Vec::new())]);
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(calls, SeccompAction::Allow, missing, architecture)?;
    let program: BpfProgram = filter.try_into()?;
    seccompiler::apply_filter(&program)
}
