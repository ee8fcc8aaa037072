//! Processes and their groups, from `/proc`. Empty on systems other than Linux.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;

use procfs::process::{FDTarget, Process, Stat};

/// Changes at each start of the computer (random(4)).
pub fn boot_id() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    text.unwrap_or_default().trim().to_owned()
}

/// The needed fields of `/proc/PID/stat` (proc(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    pub pid: i32,
    pub group: i32,
    /// Its start, in clock ticks since the computer booted (field 22). Id and start together are unique, even
    /// after the id was reused.
    pub start_ticks: u64,
    /// Whether it has ended and its parent has not yet waited for it.
    pub ended: bool,
}

impl From<Stat> for ProcessStat {
    fn from(stat: Stat) -> Self {
        let ended = matches!(stat.state, 'Z' | 'X' | 'x');
        Self { pid: stat.pid, group: stat.pgrp, start_ticks: stat.starttime, ended }
    }
}

impl ProcessStat {
    pub fn read(pid: i32) -> Option<Self> {
        Some(Process::new(pid).ok()?.stat().ok()?.into())
    }

    /// The name of its program, at most 15 bytes.
    pub fn name(&self) -> Option<String> {
        Some(Process::new(self.pid).ok()?.stat().ok()?.comm)
    }

    pub fn has_argument(&self, argument: &Path) -> bool {
        // procfs refuses a command line that is not UTF-8.
        let words = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        words.split(|byte| *byte == 0).any(|word| word == argument.as_os_str().as_encoded_bytes())
    }

    /// Whether it has one of these sockets open, as far as this user may know.
    pub fn has_socket(&self, inodes: &[u64]) -> bool {
        if inodes.is_empty() {
            return false;
        }
        let Ok(files) = Process::new(self.pid).and_then(|process| process.fd()) else {
            return false;
        };
        files
            .flatten()
            .any(|file| matches!(file.target, FDTarget::Socket(inode) if inodes.contains(&inode)))
    }
}

/// The running processes of all users.
pub fn all() -> impl Iterator<Item = ProcessStat> {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    processes
        .filter_map(|process| process.stat().ok().map(ProcessStat::from))
        .filter(|stat| !stat.ended)
}

pub fn group_members(group: i32) -> Vec<ProcessStat> {
    all().filter(|process| process.group == group).collect()
}

pub fn runs_with_argument(argument: &Path) -> bool {
    all().any(|process| process.has_argument(argument))
}

/// An environment variable that the process was started with.
pub fn variable(pid: i32, name: &str) -> Option<OsString> {
    Process::new(pid).ok()?.environ().ok()?.remove(OsStr::new(name))
}

#[cfg(test)]
mod tests {
    use procfs::FromRead as _;

    use super::*;

    #[test]
    fn process_status_is_parsed_when_the_program_name_has_brackets() {
        let parse_stat = |text: &str| Stat::from_read(text.as_bytes()).ok().map(ProcessStat::from);
        let start = "42 (a) R 1 (b) S 1 40 40 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 987654";
        let text = format!("{start}{}", " 1".repeat(30));
        let expected = ProcessStat { pid: 42, group: 40, start_ticks: 987_654, ended: false };
        assert_eq!(parse_stat(&text), Some(expected));
        for text in ["", "42", "42 (a", "42 (a) S", "42 (a) S 1 x 0 0"] {
            assert_eq!(parse_stat(text), None, "{text}");
        }
    }

    #[test]
    fn process_group_contains_the_current_process() {
        let me = ProcessStat::read(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(!me.ended && me.start_ticks > 0);
        assert!(group_members(me.group).contains(&me));
    }
}
