//! Limits the memory of a copier that reads a repository which a worker may have forged.
//!
//! A thread watches the process and terminates it. With `RLIMIT_DATA`, a failed allocation could
//! surface as an unreadable file, and a check would then treat sound data as damaged.

use std::io::{self, Write as _};
use std::time::Duration;
use std::{fs, thread};

use raptor_sys::os::total_memory;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Terminates this process when it uses more than half of the host's memory. If the host runs out
/// of memory earlier, the kernel kills this process first.
///
/// A job that pauses tasks must not call this, because its guard would be killed first as well.
pub(super) fn enforce() -> io::Result<()> {
    // Only Linux has these files.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let Some(total_bytes) = total_memory() else { return Ok(()) };
    let limit_bytes = total_bytes / 2;

    let watch = move || {
        loop {
            let status = fs::read_to_string("/proc/self/status");
            if status.is_ok_and(|status| used_bytes(&status) > limit_bytes) {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        // The agent appends this text to "the copying process has ended early".
        let _ = writeln!(
            io::stderr(),
            "because it needs more than {} MB, half of this host's memory: the repository is forged, or \
             needs a member with more memory",
            limit_bytes / 1_000_000
        );
        std::process::exit(1);
    };
    thread::Builder::new().spawn(watch).map(drop)
}

/// Adds up the resident and the swapped memory in a process's `status` file.
fn used_bytes(status: &str) -> u64 {
    let kibibytes = status.lines().filter_map(|line| {
        let value = line.strip_prefix("RssAnon:").or_else(|| line.strip_prefix("VmSwap:"))?;
        value.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    kibibytes.sum::<u64>() * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapped_memory_counts_towards_the_limit_of_the_copier() {
        let status = "VmSize:\t 900 kB\nRssAnon:\t   3 kB\nRssFile:\t  50 kB\nVmSwap:\t   4 kB\n";

        assert_eq!(used_bytes(status), 7 * 1024);
    }
}
