//! Processes and their groups, from `/proc`. Empty on systems other than Linux.

use std::fs;
use std::path::Path;

/// The needed fields of `/proc/PID/stat` (proc(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// Its id.
    pub pid: i32,
    /// Its process group (field 5).
    pub group: i32,
    /// Its start, in clock ticks since the computer booted (field 22). Id and start together are unique, even
    /// after the id was reused.
    pub start_ticks: u64,
    /// Whether it has ended and its parent has not yet waited for it.
    pub ended: bool,
}

impl ProcessStat {
    /// The process with this id.
    pub fn read(pid: i32) -> Option<Self> {
        parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// Whether `argument` is one of its arguments.
    pub fn has_argument(&self, argument: &Path) -> bool {
        let words = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        words.split(|byte| *byte == 0).any(|word| word == argument.as_os_str().as_encoded_bytes())
    }
}

/// All running processes of a group.
pub fn group_members(group: i32) -> Vec<ProcessStat> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter_map(ProcessStat::read)
        .filter(|process| process.group == group && !process.ended)
        .collect()
}

/// Whether any user's process has `argument` as an argument.
pub fn runs_with_argument(argument: &Path) -> bool {
    let Ok(entries) = fs::read_dir("/proc") else { return false };
    let processes = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let mut processes = processes.filter_map(ProcessStat::read).filter(|process| !process.ended);
    processes.any(|process| process.has_argument(argument))
}

/// The second field, the program's name, may contain blanks and brackets: it ends at the last bracket.
fn parse_stat(text: &str) -> Option<ProcessStat> {
    let pid = text.split_once(' ')?.0.parse().ok()?;
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    Some(ProcessStat {
        pid,
        ended: matches!(*fields.first()?, "Z" | "X" | "x"),
        group: fields.get(2)?.parse().ok()?,
        start_ticks: fields.get(19)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_status_is_parsed_when_the_program_name_has_brackets() {
        let text = "42 (a) R 1 (b) S 1 40 40 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 987654 1 1";
        let expected = ProcessStat { pid: 42, group: 40, start_ticks: 987_654, ended: false };
        assert_eq!(parse_stat(text), Some(expected));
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
