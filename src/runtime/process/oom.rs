//! Tells whether the kernel has killed a process task for lack of memory.
//!
//! A process task has no cgroup, and the kernel's log needs privileges. But the kernel counts its OOM kills, so a
//! `SIGKILL` just after that counter has increased almost certainly came from the OOM killer.

use raptor_model::TaskExit;

use crate::EXIT_KILLED;

/// Remembers the kernel's count of OOM kills at the last two checks. A count is `None` if the system has no counter.
pub(super) struct OomWatch {
    /// A large process takes time to exit, so `newer` may already include its kill.
    older: Option<u64>,
    newer: Option<u64>,
}

impl OomWatch {
    pub(super) fn new(kills: Option<u64>) -> Self {
        Self { older: kills, newer: kills }
    }

    /// Records the counter. Regular calls keep an old kill of another process from being blamed.
    pub(super) fn record(&mut self, kills: Option<u64>) {
        self.older = std::mem::replace(&mut self.newer, kills);
    }

    /// Describes an exit with `code`, including whether it was an OOM kill. `kills` is the counter now.
    pub(super) fn describe_exit(&self, code: Option<i32>, kills: Option<u64>) -> TaskExit {
        let has_killed = self.older.is_some() && kills > self.older;
        let is_out_of_memory = has_killed && code == Some(EXIT_KILLED);
        let reason = is_out_of_memory.then(|| "killed for lack of memory".to_owned());
        TaskExit { code, reason, is_out_of_memory, ..TaskExit::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sigkill_soon_after_an_oom_kill_is_blamed_on_memory() {
        let mut watch = OomWatch::new(Some(4));
        assert!(!watch.describe_exit(Some(137), Some(4)).is_out_of_memory);
        assert!(!watch.describe_exit(Some(1), Some(5)).is_out_of_memory);

        watch.record(Some(5));
        assert!(watch.describe_exit(Some(137), Some(5)).is_out_of_memory);
        watch.record(Some(5));
        assert!(!watch.describe_exit(Some(137), Some(5)).is_out_of_memory);
    }
}
