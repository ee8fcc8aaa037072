//! The process group of a local machine: `agent/supervisor.json` in its home names the leader.

use std::fs;
use std::future::ready;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use raptor_sys::error::SystemError;
use raptor_sys::process::{self, ProcessStat};
use raptor_sys::process_group::{KILL_TIMEOUT, ProcessGroup};
use raptor_sys::retry::retry_until;
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

use crate::compute::error::ComputeCause;

/// Path of the record in a machine's home.
pub const FILE: &str = "agent/supervisor.json";
const VERSION: u32 = 1;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The leader of a machine's process group. The supervisor writes this record when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupervisorRecord {
    #[serde(default)]
    pub version: u32,
    /// The leader's process id, which is also the group's.
    pub pid: i32,
    /// When it started (field 22 of `/proc/PID/stat`), to recognise a reused id.
    pub start_ticks: u64,
}

impl SupervisorRecord {
    /// The record of the calling process; none without `/proc`.
    pub fn of_this_process() -> Option<Self> {
        let process = ProcessStat::read(rustix::process::getpid().as_raw_nonzero().get())?;
        let ProcessStat { pid, start_ticks, .. } = process;
        Some(Self { version: VERSION, pid, start_ticks })
    }

    /// Writes the record into the machine's home, atomically, with mode 0600.
    pub fn write(&self, home: &Path) -> io::Result<()> {
        let path = home.join(FILE);
        let staging = path.with_extension("json.new");
        let mut options = fs::OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&staging)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        fs::rename(&staging, &path)
    }

    /// The record in this home, if there is a valid one.
    pub fn read(home: &Path) -> Option<Self> {
        let record: Self = serde_json::from_slice(&fs::read(home.join(FILE)).ok()?).ok()?;
        // For kill(2), 0 and negative ids mean whole groups, and 1 is the system's first process.
        (record.pid > 1).then_some(record)
    }

    /// The process with the leader's id, if it is the leader, running or ended.
    fn leader(&self) -> Option<ProcessStat> {
        ProcessStat::read(self.pid).filter(|process| process.start_ticks == self.start_ticks)
    }

    /// The machine's running processes. If the leader exists, the group belongs to the machine. Otherwise it
    /// does if a process of the group has the machine's home as an argument. (A process never gets an id that
    /// is still in use by a group.)
    fn alive(&self, home: &Path) -> Vec<ProcessStat> {
        match self.leader() {
            Some(leader) if leader.group != self.pid => {
                Some(leader).filter(|leader| !leader.ended).into_iter().collect()
            }
            Some(_) => process::group_members(self.pid),
            None if ProcessStat::read(self.pid).is_some() => Vec::new(),
            None => {
                let members = process::group_members(self.pid);
                let ours = members.iter().any(|member| {
                    member.start_ticks >= self.start_ticks && member.has_argument(home)
                });
                if ours { members } else { Vec::new() }
            }
        }
    }

    /// Whether any of the machine's processes is running.
    pub fn is_alive(&self, home: &Path) -> bool {
        // Frequent callers usually only read one process, not all.
        self.leader().is_some_and(|leader| !leader.ended) || !self.alive(home).is_empty()
    }

    fn signal(&self, alive: &[ProcessStat], signal: Signal) {
        if !alive.iter().any(|process| process.group == self.pid) {
            // It may end in between, which is fine. The caller checks whether any is left.
            let _ = Pid::from_raw(self.pid).map(|pid| rustix::process::kill_process(pid, signal));
        } else if let Some(group) = ProcessGroup::led_by(self.pid) {
            group.signal(signal);
        }
    }
}

/// Whether any process of the machine with this home is running.
pub fn is_running(home: &Path) -> bool {
    SupervisorRecord::read(home).is_some_and(|record| record.is_alive(home))
}

/// Stops the machine's process group: asks it to end, waits for `term_timeout`, then kills it.
///
/// # Errors
/// One of its processes is still running at the end.
pub async fn stop(home: &Path, term_timeout: Duration) -> Result<(), ComputeCause> {
    let Some(record) = SupervisorRecord::read(home) else { return Ok(()) };
    for (signal, timeout) in [(Signal::TERM, term_timeout), (Signal::KILL, KILL_TIMEOUT)] {
        let alive = record.alive(home);
        if alive.is_empty() {
            return Ok(());
        }
        record.signal(&alive, signal);
        let has_ended = || ready(record.alive(home).is_empty().then_some(()));
        if retry_until(timeout, POLL_INTERVAL, has_ended).await.is_some() {
            return Ok(());
        }
    }
    match record.alive(home).first() {
        Some(process) => Err(ComputeCause::System(SystemError::DoesNotEnd { pid: process.pid })),
        None => Ok(()),
    }
}
