//! Tells whether the kernel has killed a process task for lack of memory.
//!
//! A process task has no cgroup, and the kernel's log needs privileges. But the kernel counts its OOM kills, so a
//! `SIGKILL` just after that counter has increased almost certainly came from the OOM killer.

/// The exit code that a shell reports for `SIGKILL`.
const KILLED: i32 = 128 + 9;

/// The last two readings of the counter. They are `None` on systems without it.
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

    /// Returns the reason for an exit with `code`, if that reason is a lack of memory. `kills` is the counter now.
    pub(super) fn reason(&self, code: Option<i32>, kills: Option<u64>) -> Option<String> {
        let has_killed = kills? > self.older?;
        (has_killed && code == Some(KILLED)).then(|| "killed for lack of memory".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sigkill_soon_after_an_oom_kill_is_blamed_on_memory() {
        let mut watch = OomWatch::new(Some(4));
        assert_eq!(watch.reason(Some(137), Some(4)), None);
        assert_eq!(watch.reason(Some(1), Some(5)), None);

        watch.record(Some(5));
        assert_eq!(watch.reason(Some(137), Some(5)).as_deref(), Some("killed for lack of memory"));
        watch.record(Some(5));
        assert_eq!(watch.reason(Some(137), Some(5)), None);
    }
}
