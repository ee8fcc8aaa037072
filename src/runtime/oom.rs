//! Describes the exits that the kernel's OOM killer has caused.

use raptor_model::TaskExit;

use crate::EXIT_KILLED;

/// Describes the exit of a task in which the OOM killer has acted since the task's start.
///
/// Docker also reports the kill of a child process, which a container may survive for days. So only
/// an exit by `SIGKILL`, or with an unknown `code`, is blamed on memory.
pub(crate) fn describe_oom_exit(code: Option<i32>, limit_bytes: Option<u64>) -> TaskExit {
    let mut reason = "killed for lack of memory".to_owned();
    if let Some(bytes) = limit_bytes {
        reason = format!("{reason} (limit {} MiB)", bytes.div_ceil(1 << 20));
    }

    let own_code = code.filter(|code| *code != EXIT_KILLED);
    if let Some(code) = own_code {
        reason = format!("exited {code}; earlier, one of its processes was {reason}");
    }
    TaskExit {
        code,
        reason: Some(reason),
        is_out_of_memory: own_code.is_none(),
        ..TaskExit::default()
    }
}

/// Detects whether the kernel has killed a process task for lack of memory.
///
/// A process task has no cgroup, and the kernel's log needs privileges. But the kernel counts its
/// OOM kills, so a `SIGKILL` just after that counter has increased almost certainly came from the
/// OOM killer. The fields are the counts at the last two checks, or `None` if the system has no
/// counter.
pub(crate) struct OomWatch {
    /// The count at the second-to-last check. A large process takes time to exit, so `newer` may
    /// already include its kill.
    older: Option<u64>,
    newer: Option<u64>,
}

impl OomWatch {
    pub(crate) fn new(kills: Option<u64>) -> Self {
        Self { older: kills, newer: kills }
    }

    /// Records the kernel's current count of OOM kills. Regular calls keep an old kill of another
    /// process from being blamed.
    pub(crate) fn record_kill_count(&mut self, kills: Option<u64>) {
        self.older = std::mem::replace(&mut self.newer, kills);
    }

    /// Describes an exit with `code`, including whether it was an OOM kill. `kills` is the kernel's
    /// current count of OOM kills.
    pub(crate) fn describe_exit(&self, code: Option<i32>, kills: Option<u64>) -> TaskExit {
        let has_killed = self.older.is_some() && kills > self.older;
        if has_killed && code == Some(EXIT_KILLED) {
            return describe_oom_exit(code, None);
        }
        TaskExit { code, ..TaskExit::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_of_a_child_process_does_not_explain_a_later_exit() {
        assert!(describe_oom_exit(Some(137), None).is_out_of_memory);
        assert!(!describe_oom_exit(Some(1), None).is_out_of_memory);
    }

    #[test]
    fn only_a_sigkill_soon_after_an_oom_kill_is_blamed_on_memory() {
        let mut watch = OomWatch::new(Some(4));
        assert!(!watch.describe_exit(Some(137), Some(4)).is_out_of_memory);
        assert!(!watch.describe_exit(Some(1), Some(5)).is_out_of_memory);

        watch.record_kill_count(Some(5));
        assert!(watch.describe_exit(Some(137), Some(5)).is_out_of_memory);
        watch.record_kill_count(Some(5));
        assert!(!watch.describe_exit(Some(137), Some(5)).is_out_of_memory);
    }
}
