//! Finds the processes that a sandbox has started, by a mark in their environment, and stops them
//! by their ids.

use std::time::Duration;
use std::{fmt, fs};

use rustix::process::{Pid, Signal};

use crate::support::wait::{try_wait_until, wait_until};

/// The environment variable that marks every process of a sandbox. Children inherit it, even if
/// they detach.
pub const MARK: &str = "RAPTOR_TEST_SANDBOX";

/// One running process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    /// The start time in ticks since boot, which detects a reused process id.
    pub start_ticks: u64,
    pub command_line: String,
}

impl fmt::Display for Process {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.pid, self.command_line)
    }
}

impl Process {
    /// Returns the process `pid`, or `None` if it does not exist or is a zombie.
    pub fn find(pid: i32) -> Option<Self> {
        let stat = Stat::read(pid)?;
        if stat.state == 'Z' {
            return None;
        }
        let raw = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let words: Vec<String> = raw
            .split(|byte| *byte == 0)
            .filter(|word| !word.is_empty())
            .map(|word| String::from_utf8_lossy(word).into_owned())
            .collect();
        Some(Self { pid, start_ticks: stat.start_ticks, command_line: words.join(" ") })
    }

    /// Returns whether this process is still running, and not just another one with the same id.
    pub fn is_running(&self) -> bool {
        Self::find(self.pid).is_some_and(|found| found.start_ticks == self.start_ticks)
    }

    /// Sends a signal if exactly this process is still running.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid).filter(|_| self.is_running()) {
            let _gone_meanwhile = rustix::process::kill_process(pid, signal);
        }
    }

    /// Kills the process with `SIGKILL`, and waits until it is gone.
    ///
    /// # Panics
    /// If it is still running after that.
    pub fn kill(&self) {
        self.signal(Signal::KILL);
        let gone = try_wait_until(Duration::from_secs(10), || {
            if self.is_running() { Err(()) } else { Ok(()) }
        });
        assert!(gone.is_ok(), "{self} outlives SIGKILL");
    }

    /// Sends `SIGSTOP`, and waits until the process has stopped. `SIGCONT` resumes it.
    pub fn stop(&self) {
        self.signal(Signal::STOP);
        wait_until(Duration::from_secs(10), &format!("{self} stopped"), || {
            let state = Stat::read(self.pid).map(|stat| stat.state);
            if state == Some('T') { Ok(()) } else { Err(format!("{state:?}")) }
        });
    }

    /// Returns the resident memory in bytes.
    pub fn resident_bytes(&self) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
    }
}

/// The fields of `/proc/PID/stat` (proc(5)) that the tests need.
struct Stat {
    state: char,
    parent: i32,
    start_ticks: u64,
}

impl Stat {
    fn read(pid: i32) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The second field is the name in brackets, which can contain anything, even brackets.
        let rest = &text[text.rfind(')')? + 2..];
        let mut fields = rest.split(' ');
        let state = fields.next()?.chars().next()?;
        let parent = fields.next()?.parse().ok()?;
        let start_ticks = fields.nth(17)?.parse().ok()?;
        Some(Self { state, parent, start_ticks })
    }
}

/// Returns the ids of all processes.
fn pids() -> Vec<i32> {
    let entries = fs::read_dir("/proc").unwrap();
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
}

/// Returns all other processes that have `mark` in their environment or command line. The command
/// line reveals processes that clear their environment but take the home directory as an argument.
pub fn marked(mark: &str) -> Vec<Process> {
    let wanted = format!("{MARK}={mark}");
    let own = i32::try_from(std::process::id()).unwrap();
    pids()
        .into_iter()
        .filter(|pid| *pid != own)
        .filter_map(Process::find)
        .filter(|process| {
            let environment =
                fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
            process.command_line.contains(mark)
                || environment.split(|byte| *byte == 0).any(|entry| entry == wanted.as_bytes())
        })
        .collect()
}

/// Returns all descendants of `pid`.
pub fn descendants(pid: i32) -> Vec<Process> {
    let parents: Vec<(i32, i32)> =
        pids().into_iter().filter_map(|child| Some((child, Stat::read(child)?.parent))).collect();
    let mut found = Vec::new();
    let mut pending = vec![pid];
    while let Some(parent) = pending.pop() {
        let children =
            parents.iter().filter(|(_, parent_id)| *parent_id == parent).map(|(child, _)| *child);
        pending.extend(children.clone());
        found.extend(children.filter_map(Process::find));
    }
    found
}

/// Kills everything that `list` returns, until it returns nothing.
///
/// # Errors
/// Returns the processes that remain after ten seconds.
pub fn reap(list: impl Fn() -> Vec<Process>) -> Result<(), Vec<Process>> {
    try_wait_until(Duration::from_secs(10), || {
        let left = list();
        for process in &left {
            process.signal(Signal::KILL);
        }
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
}
