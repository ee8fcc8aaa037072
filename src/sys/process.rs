//! Processes and process groups.
//!
//! This module inspects processes through `/proc`, which finds nothing on systems other than Linux.
//! It also terminates a child process together with its descendants, and keeps the end of its
//! standard error for messages.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::future::ready;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use procfs_core::FromRead as _;
use procfs_core::process::{FDTarget, Stat};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, kill_process_group, test_kill_process, test_kill_process_group,
};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use crate::retry::retry_until;
use crate::simulation;

/// Returns a random id that changes at each boot of the host (random(4)), or an empty string if
/// there is none.
pub fn boot_id() -> String {
    if let Some(kernel) = simulation::current() {
        return kernel.boot_id();
    }
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    text.unwrap_or_default().trim().to_owned()
}

/// Returns the id of this process. The simulation replaces it, so that messages which contain it
/// are reproducible.
pub fn process_id() -> u32 {
    simulation::current().map_or_else(std::process::id, |kernel| kernel.process_id())
}

/// The fields of `/proc/PID/stat` that identify a process (proc(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// The id of the process.
    pub pid: i32,
    /// The id of the process group.
    pub group: i32,
    /// When the process started, in clock ticks since boot (field 22). The id and the start time
    /// together are unique, even after the id was reused.
    pub start_ticks: u64,
    /// Whether the process is a zombie: it has exited, but its parent has not waited for it yet.
    pub ended: bool,
}

impl From<Stat> for ProcessStat {
    fn from(stat: Stat) -> Self {
        let ended = matches!(stat.state, 'Z' | 'X' | 'x');
        Self { pid: stat.pid, group: stat.pgrp, start_ticks: stat.starttime, ended }
    }
}

/// Reads the `stat` file of the main thread, which has the same fields as `/proc/PID/stat`. The
/// latter is avoided because qemu-user fakes it for the emulated process, with a start time that no
/// other process would see.
fn stat(pid: i32) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/task/{pid}/stat")).ok()
}

impl ProcessStat {
    /// Reads the state of the process `pid`, or returns `None` if there is no such process.
    pub fn read(pid: i32) -> Option<Self> {
        stat(pid).map(Self::from)
    }

    /// Returns the name of the process's executable, truncated to 15 bytes, or `None` if the
    /// process is gone.
    pub fn name(&self) -> Option<String> {
        Some(stat(self.pid)?.comm)
    }

    /// Returns whether one of the words of the process's command line equals `argument`.
    pub fn has_argument(&self, argument: &Path) -> bool {
        let words = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        words.split(|byte| *byte == 0).any(|word| word == argument.as_os_str().as_encoded_bytes())
    }

    /// Returns whether the process has a socket with one of these `inodes` open. Returns `false` if
    /// this user may not inspect the process.
    pub fn has_socket(&self, inodes: &[u64]) -> bool {
        if inodes.is_empty() {
            return false;
        }
        let files = fs::read_dir(format!("/proc/{}/fd", self.pid)).into_iter().flatten().flatten();
        files
            .filter_map(|file| fs::read_link(file.path()).ok()?.to_str()?.parse().ok())
            .any(|target| matches!(target, FDTarget::Socket(inode) if inodes.contains(&inode)))
    }
}

/// Returns the running processes of all users, without zombies.
pub fn all() -> impl Iterator<Item = ProcessStat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| ProcessStat::read(entry.file_name().to_str()?.parse().ok()?))
        .filter(|stat| !stat.ended)
}

/// Returns the running processes of the process group `group`.
pub fn group_members(group: i32) -> Vec<ProcessStat> {
    all().filter(|process| process.group == group).collect()
}

/// Returns the ids of all processes in these process `groups` and of all their descendants, which
/// may have started their own groups.
pub fn groups_with_descendants(groups: &[i32]) -> BTreeSet<i32> {
    let all: Vec<Stat> = all().filter_map(|process| stat(process.pid)).collect();
    groups_with_descendants_in(&all, groups)
}

/// Returns `/proc/PID/stat` of every process. Unlike the result of [`stat`], it has the CPU time of
/// all threads.
pub(crate) fn all_stats() -> Vec<Stat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter_map(|pid| Stat::from_file(format!("/proc/{pid}/stat")).ok()).collect()
}

/// Like [`groups_with_descendants`], but searches the process list `all` instead of reading `/proc`
/// again.
pub(crate) fn groups_with_descendants_in(all: &[Stat], groups: &[i32]) -> BTreeSet<i32> {
    let mut found = BTreeSet::new();
    loop {
        let is_new = |process: &&Stat| {
            !found.contains(&process.pid)
                && (groups.contains(&process.pgrp) || found.contains(&process.ppid))
        };
        let new: Vec<i32> = all.iter().filter(is_new).map(|process| process.pid).collect();
        if new.is_empty() {
            return found;
        }
        found.extend(new);
    }
}

/// Returns whether the process `pid` is stopped or has exited. After a stop signal, this stays
/// `false` until the process leaves the kernel.
pub fn is_stopped(pid: i32) -> bool {
    stat(pid).is_none_or(|process| matches!(process.state, 'T' | 't' | 'Z' | 'X' | 'x'))
}

/// Returns whether the kernel confirms that there is no process `pid`. Returns `false` for the
/// PID 0.
pub fn is_gone(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// Returns whether any running process has `argument` on its command line.
pub fn any_has_argument(argument: &Path) -> bool {
    all().any(|process| process.has_argument(argument))
}

/// Returns the environment variable `name` of the process `pid`, or `None` if it is unset or cannot
/// be read.
pub fn environment_variable(pid: i32, name: &str) -> Option<OsString> {
    let all = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut entries = all.rsplit(|byte| *byte == 0);
    let value =
        entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    Some(OsStr::from_bytes(value).to_owned())
}

/// Returns the environment variable `name` of this process, or else of the nearest ancestor that
/// has it. This recovers the variables that `sudo` does not pass on.
pub fn inherited_variable(name: &str) -> Option<OsString> {
    std::env::var_os(name)
        .or_else(|| ancestors().find_map(|process| environment_variable(process.pid, name)))
}

/// Returns whether this process or one of its ancestors has an executable whose name begins with
/// `name`.
pub fn descends_from(name: &str) -> bool {
    ancestors().any(|process| process.comm.starts_with(name))
}

/// Returns whether each socket in `inodes` is known to belong only to processes outside the
/// container whose first process is `init`. Returns `false` if `inodes` is empty.
///
/// A process counts as inside the container if it descends from the parent of `init`.
pub fn are_sockets_outside_container(init: i32, inodes: &[u64]) -> bool {
    // If the container has just exited, there is no shim, and every socket is outside.
    let shim = stat(init).map(|init| init.ppid);
    let is_outside = |inode: &u64| {
        let mut owners = all().filter(|process| process.has_socket(&[*inode])).peekable();
        owners.peek().is_some()
            && owners.all(|owner| lineage(stat(owner.pid)).all(|process| Some(process.pid) != shim))
    };
    !inodes.is_empty() && inodes.iter().all(is_outside)
}

/// Returns this process, its parent, and so on.
fn ancestors() -> impl Iterator<Item = Stat> {
    lineage(Stat::from_file("/proc/self/stat").ok())
}

/// Returns `process`, its parent, and so on.
fn lineage(process: Option<Stat>) -> impl Iterator<Item = Stat> {
    const GENERATIONS_MAX: usize = 64;
    std::iter::successors(process, |process| stat(process.ppid)).take(GENERATIONS_MAX)
}

/// The time that a process gets to exit between `SIGTERM` and `SIGKILL`.
pub const TERMINATION_GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time to wait for a process group to disappear after `SIGKILL`.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The id of a process group. The value owns nothing, so it can refer to a group that an earlier
/// process has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessGroup(Pid);

impl ProcessGroup {
    /// Returns the group whose leader is `pid`. Returns `None` for ids up to 1, for which kill(2)
    /// would signal this process's own group or all processes.
    pub fn led_by(pid: i32) -> Option<Self> {
        if pid > 1 { Pid::from_raw(pid).map(Self) } else { None }
    }

    /// Returns the group of a child that was started as a group leader, or `None` once the child
    /// has been waited for.
    pub fn of(leader: &Child) -> Option<Self> {
        Self::led_by(i32::try_from(leader.id()?).ok()?)
    }

    /// Sends `signal` to all processes of the group, and ignores failures.
    pub fn signal(self, signal: Signal) {
        // The group may already be gone.
        let _ = kill_process_group(self.0, signal);
    }

    /// Returns whether the group has no running processes.
    pub fn is_empty(self) -> bool {
        group_members(self.0.as_raw_nonzero().get()).is_empty()
    }

    /// Sends `signal`, and waits up to `timeout` for all processes to exit. Returns whether they
    /// have.
    pub async fn signal_and_wait(self, signal: Signal, timeout: Duration) -> bool {
        self.signal(signal);
        retry_until(timeout, POLL_INTERVAL, || ready(self.is_empty().then_some(()))).await.is_some()
    }

    /// Terminates the group: sends `signal`, waits up to `grace` for the leader to exit, and kills
    /// all remaining processes.
    pub async fn terminate(self, leader: &mut Child, signal: Signal, grace: Duration) {
        self.signal(signal);
        let _ = tokio::time::timeout(grace, leader.wait()).await;
        // Even if the leader has exited, its children may still be running.
        self.signal(Signal::KILL);
        let _ = leader.wait().await;
    }
}

/// A child process that leads its own process group. Dropping this value terminates the whole
/// group, unless the child has been waited for.
pub struct GroupLeader {
    child: Child,
    /// The group to terminate. `None` once the child has exited.
    group: Option<ProcessGroup>,
}

impl GroupLeader {
    /// Starts `command` in its own process group, so that it does not get the terminal's Ctrl-C,
    /// which raptor handles itself.
    ///
    /// # Errors
    ///
    /// Fails if the executable is missing or cannot be started.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let child = command.process_group(0).spawn()?;
        Ok(Self { group: ProcessGroup::of(&child), child })
    }

    /// Takes the child's standard input, output and error. A stream is `None` if it is not piped or
    /// was taken before.
    pub fn take_streams(
        &mut self,
    ) -> (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>) {
        (self.child.stdin.take(), self.child.stdout.take(), self.child.stderr.take())
    }

    /// Waits for the child to exit. Its own children keep running.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot wait for the child.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.group = None;
        Ok(status)
    }

    /// Terminates the whole group with `SIGTERM`, followed by `SIGKILL` after
    /// [`TERMINATION_GRACE`].
    pub async fn terminate(&mut self) {
        let Some(group) = self.group else { return };
        group.terminate(&mut self.child, Signal::TERM, TERMINATION_GRACE).await;
        self.group = None;
    }
}

impl Drop for GroupLeader {
    fn drop(&mut self) {
        let Some(group) = self.group.take() else { return };
        group.signal(Signal::TERM);
        // `drop` must not block, so a thread waits for the grace period.
        let _ = thread::Builder::new().name("end of a group".to_owned()).spawn(move || {
            let deadline = Instant::now() + TERMINATION_GRACE;
            while Instant::now() < deadline {
                if test_kill_process_group(group.0).is_err() {
                    return;
                }
                thread::sleep(POLL_INTERVAL);
            }
            group.signal(Signal::KILL);
        });
    }
}

const TAIL_SIZE_MAX: usize = 8 * 1024;
const TAIL_LINES_MAX: usize = 12;

/// Reads `source` to its end, and returns the last 8 KiB. A `source` of `None` counts as empty.
///
/// # Errors
///
/// Fails if reading fails.
pub async fn last_bytes(source: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    read_tail(source, &mut bytes).await?;
    Ok(bytes)
}

/// Reads `source` to its end, and keeps the last 8 KiB in `kept`. Unlike with [`last_bytes`], the
/// bytes are available even if the future is cancelled.
///
/// # Errors
///
/// Fails if reading fails.
pub async fn read_tail(
    source: Option<impl AsyncRead + Unpin>,
    kept: &mut Vec<u8>,
) -> io::Result<()> {
    let Some(mut source) = source else { return Ok(()) };
    let mut chunk = [0u8; 4096];
    loop {
        let count = source.read(&mut chunk).await?;
        if count == 0 {
            return Ok(());
        }
        kept.extend_from_slice(&chunk[..count]);
        kept.drain(..kept.len().saturating_sub(TAIL_SIZE_MAX));
    }
}

/// Returns whether `line` only refers the user to `--help`.
fn is_pointer_to_help(line: &str) -> bool {
    (line.starts_with("See '") || line.starts_with("Run '")) && line.contains("--help")
}

/// Returns the last twelve informative lines of a command's output, without control characters, for
/// an error message.
pub fn last_lines(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim_end)
        .filter(|line| !line.is_empty() && !is_pointer_to_help(line))
        .collect();
    let shown = &lines[lines.len().saturating_sub(TAIL_LINES_MAX)..];
    shown
        .join("\n")
        .chars()
        .filter(|character| *character == '\n' || !character.is_control())
        .collect()
}

/// Returns whether the executable `program` is found in `PATH`. A path with a slash always counts
/// as installed, because it may be visible only outside the sandbox.
pub fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    program.contains('/')
        || std::env::split_paths(&path)
            .any(|directory| directory.join(Path::new(program)).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_names_are_looked_up_and_absolute_paths_are_not() {
        assert!(is_installed("sh") && is_installed("/tmp/only/it/sees/this"));
        assert!(!is_installed("no-such-program-anywhere"));
    }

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
        assert_eq!(environment_variable(me.pid, "PATH"), std::env::var_os("PATH"));
        assert_eq!(environment_variable(me.pid, "PAT"), None);
    }

    #[test]
    fn long_error_output_is_cut_to_its_last_lines() {
        let long =
            (0..50).fold(String::new(), |text, line| text + &format!("line \x1b[31m{line}\n"));
        let shown = last_lines(format!("{long}See 'docker run --help'.\n").as_bytes());
        assert_eq!(shown.lines().count(), TAIL_LINES_MAX);
        assert!(shown.ends_with("line [31m49") && !shown.contains('\x1b'));
    }

    #[test]
    fn socket_is_outside_a_container_unless_its_owner_descends_from_the_shim() {
        use std::io::BufRead as _;

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let inodes = crate::sockets::tcp_listeners_at(listener.local_addr().unwrap().port());
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", "sh -c 'echo $$; read line'; true"]);
        let pipe = std::process::Stdio::piped;
        let mut shell = shell.stdin(pipe()).stdout(pipe()).spawn().unwrap();
        let inner = io::BufReader::new(shell.stdout.take().unwrap()).lines().next().unwrap();
        let inner = inner.unwrap().parse().unwrap();
        assert!(are_sockets_outside_container(inner, &inodes));
        assert!(!are_sockets_outside_container(shell.id().try_into().unwrap(), &inodes));
        assert!(
            !are_sockets_outside_container(inner, &[inodes[0], u64::MAX]),
            "nobody is seen to have it"
        );
        drop(shell.stdin.take());
        shell.wait().unwrap();
        assert!(are_sockets_outside_container(inner, &inodes), "it has ended");
    }
}
