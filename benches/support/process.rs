//! Finds processes and measures their memory and CPU time.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Returns the ids of the processes whose command line contains all `words`.
pub fn processes_with(words: &[&str]) -> Vec<u32> {
    let own = std::process::id();
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let raw = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&raw).replace('\0', " ");
        if pid != own && words.iter().all(|word| line.contains(word)) {
            found.push(pid);
        }
    }
    found
}

/// Returns the supervisor and the agent whose home is `directory`. The supervisor comes first, so
/// that it cannot restart the agent when both are killed in this order.
pub fn processes_of(directory: &Path) -> Vec<u32> {
    let home = format!("--home {} ", directory.display());
    let [supervisors, agents] =
        ["agent supervise", "agent run"].map(|command| processes_with(&["raptor", &home, command]));
    [supervisors, agents].concat()
}

/// Kills processes without a graceful shutdown.
pub fn kill(pids: &[u32]) {
    // A process may already be gone.
    let pids = pids.iter().map(u32::to_string);
    let _ = Command::new("kill").arg("-9").args(pids).stderr(Stdio::null()).status();
}

/// Returns the CPU time of a process in user and system mode. It reads the nanoseconds in
/// `schedstat` of every thread, because `stat` counts in steps of 10 ms, which is too coarse for
/// 0.2 % of a minute.
pub fn cpu_time(pid: u32) -> Duration {
    let mut nanoseconds = 0_u64;
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten() {
        let text = fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
        nanoseconds += text.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or(0);
    }
    Duration::from_nanos(nanoseconds)
}

/// Returns how often the threads of a process yielded the CPU voluntarily, which is how often they
/// woke up.
pub fn wakeups(pid: u32) -> u64 {
    let mut count = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten() {
        count += field(&task.path().join("status"), "voluntary_ctxt_switches:");
    }
    count
}

/// Memory, in megabytes of 10^6 bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    /// All resident pages (`VmRSS`), including those of the binary, which all agents on a host
    /// share.
    pub resident: f64,
    /// Pages that belong only to this process (`RssAnon`).
    pub own: f64,
    /// Resident pages, with shared ones divided among the processes that share them (`Pss`).
    pub proportional: f64,
}

impl Memory {
    /// Reads the memory usage of `pid`.
    pub fn of(pid: u32) -> Self {
        let directory = format!("/proc/{pid}");
        let megabytes = |file: &str, name| {
            #[expect(clippy::cast_precision_loss, reason = "far below 2^52 kilobytes")]
            let kilobytes = field(&Path::new(&directory).join(file), name) as f64;
            kilobytes * 1024.0 / 1e6
        };
        Self {
            resident: megabytes("status", "VmRSS:"),
            own: megabytes("status", "RssAnon:"),
            proportional: megabytes("smaps_rollup", "Pss:"),
        }
    }
}

/// Returns the number after `name` in a file of `/proc`.
fn field(file: &Path, name: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}

/// One busy process for each core. Dropping this stops them.
pub struct Load(Vec<Child>);

impl Load {
    /// Starts the processes.
    pub fn on_every_core() -> Self {
        let cores = std::thread::available_parallelism().unwrap().get();
        let spin = || Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        Self((0..cores).map(|_| spin()).collect())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // Wait until the process has exited, so that it does not affect the next result.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
