//! Processes and their groups: reads them from `/proc` (empty on systems other than Linux), ends a program
//! together with its children, and keeps the end of its standard error for messages.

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
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use crate::retry::retry_until;
use crate::simulation;

/// Changes at each start of the computer (random(4)).
pub fn boot_id() -> String {
    if let Some(kernel) = simulation::current() {
        return kernel.boot_id();
    }
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    text.unwrap_or_default().trim().to_owned()
}

/// Returns the id of this process. The simulation replaces it, so that messages which contain it are reproducible.
pub fn process_id() -> u32 {
    simulation::current().map_or_else(std::process::id, |kernel| kernel.process_id())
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

/// Reads the file of the main thread, which has the same fields. qemu-user invents `/proc/PID/stat` for the
/// process that it emulates, with a start time that no other process would see.
fn stat(pid: i32) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/task/{pid}/stat")).ok()
}

impl ProcessStat {
    pub fn read(pid: i32) -> Option<Self> {
        stat(pid).map(Self::from)
    }

    /// The name of its program, at most 15 bytes.
    pub fn name(&self) -> Option<String> {
        Some(stat(self.pid)?.comm)
    }

    pub fn has_argument(&self, argument: &Path) -> bool {
        let words = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        words.split(|byte| *byte == 0).any(|word| word == argument.as_os_str().as_encoded_bytes())
    }

    /// Whether it has one of these sockets open, as far as this user may know.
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

/// The running processes of all users.
pub fn all() -> impl Iterator<Item = ProcessStat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| ProcessStat::read(entry.file_name().to_str()?.parse().ok()?))
        .filter(|stat| !stat.ended)
}

pub fn group_members(group: i32) -> Vec<ProcessStat> {
    all().filter(|process| process.group == group).collect()
}

/// The members of these groups and all their descendants, which may have begun groups of their own.
pub fn families(groups: &[i32]) -> BTreeSet<i32> {
    let all: Vec<Stat> = all().filter_map(|process| stat(process.pid)).collect();
    families_among(&all, groups)
}

/// Returns `/proc/PID/stat` of every process. Unlike the result of [`stat`], it has the CPU time of all threads.
pub(crate) fn all_stats() -> Vec<Stat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter_map(|pid| Stat::from_file(format!("/proc/{pid}/stat")).ok()).collect()
}

/// Like [`families`], for a list of processes that was read before.
pub(crate) fn families_among(all: &[Stat], groups: &[i32]) -> BTreeSet<i32> {
    let mut found = BTreeSet::new();
    loop {
        let is_new = |it: &&Stat| {
            !found.contains(&it.pid) && (groups.contains(&it.pgrp) || found.contains(&it.ppid))
        };
        let new: Vec<i32> = all.iter().filter(is_new).map(|process| process.pid).collect();
        if new.is_empty() {
            return found;
        }
        found.extend(new);
    }
}

/// False while it can still run: a signal stops it only when it leaves the kernel.
pub fn is_stopped(pid: i32) -> bool {
    stat(pid).is_none_or(|process| matches!(process.state, 'T' | 't' | 'Z' | 'X' | 'x'))
}

pub fn runs_with_argument(argument: &Path) -> bool {
    all().any(|process| process.has_argument(argument))
}

pub fn variable(pid: i32, name: &str) -> Option<OsString> {
    let all = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut entries = all.rsplit(|byte| *byte == 0);
    let value =
        entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    Some(OsStr::from_bytes(value).to_owned())
}

/// A variable of this process, or of the nearest ancestor that has it: `sudo` passes few of them on.
pub fn inherited_variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).or_else(|| ancestors().find_map(|process| variable(process.pid, name)))
}

/// Whether this process descends from a program whose name begins with `name`.
pub fn descends_from(name: &str) -> bool {
    ancestors().any(|process| process.comm.starts_with(name))
}

/// Whether there are such sockets, and each is known to be outside the container of the process `init`. The
/// processes of a container descend from the parent of its first one.
pub fn are_sockets_outside(init: i32, inodes: &[u64]) -> bool {
    // A container that has just ended has no sockets.
    let shim = stat(init).map(|init| init.ppid);
    let is_outside = |inode: &u64| {
        let mut owners = all().filter(|process| process.has_socket(&[*inode])).peekable();
        owners.peek().is_some()
            && owners.all(|owner| lineage(stat(owner.pid)).all(|process| Some(process.pid) != shim))
    };
    !inodes.is_empty() && inodes.iter().all(is_outside)
}

fn ancestors() -> impl Iterator<Item = Stat> {
    lineage(Stat::from_file("/proc/self/stat").ok())
}

/// The process, its parent, and so on.
fn lineage(process: Option<Stat>) -> impl Iterator<Item = Stat> {
    const GENERATIONS_MAX: usize = 64;
    std::iter::successors(process, |process| stat(process.ppid)).take(GENERATIONS_MAX)
}

/// Time between `SIGTERM` and `SIGKILL`.
pub const GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the system may take to kill a group.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The id of a process group. It owns nothing, so it can name a group that an earlier process started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessGroup(Pid);

impl ProcessGroup {
    /// None for ids up to 1: kill(2) would signal this process's own group, or all processes.
    pub fn led_by(pid: i32) -> Option<Self> {
        if pid > 1 { Pid::from_raw(pid).map(Self) } else { None }
    }

    /// The group of a child that was started as a leader; none once it has been waited for.
    pub fn of(leader: &Child) -> Option<Self> {
        Self::led_by(i32::try_from(leader.id()?).ok()?)
    }

    pub fn signal(self, signal: Signal) {
        // It may have ended already.
        let _ = kill_process_group(self.0, signal);
    }

    pub fn is_empty(self) -> bool {
        group_members(self.0.as_raw_nonzero().get()).is_empty()
    }

    /// Sends `signal` and waits at most `timeout` until no process is left. Returns whether none is.
    pub async fn signal_and_wait(self, signal: Signal, timeout: Duration) -> bool {
        self.signal(signal);
        retry_until(timeout, POLL_INTERVAL, || ready(self.is_empty().then_some(()))).await.is_some()
    }

    /// Sends `signal`, gives the leader `grace` to end, and kills the rest.
    pub async fn end(self, leader: &mut Child, signal: Signal, grace: Duration) {
        self.signal(signal);
        let _ = tokio::time::timeout(grace, leader.wait()).await;
        // Even if the leader has ended: its children must end, too.
        self.signal(Signal::KILL);
        let _ = leader.wait().await;
    }
}

/// A running program that leads its own process group. Dropping it ends the whole group.
pub struct GroupLeader {
    child: Child,
    /// None once the program has ended by itself.
    group: Option<ProcessGroup>,
}

impl GroupLeader {
    /// Starts `command` in a process group of its own: raptor handles Ctrl-C at the terminal.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let child = command.process_group(0).spawn()?;
        Ok(Self { group: ProcessGroup::of(&child), child })
    }

    pub fn streams(&mut self) -> (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>) {
        (self.child.stdin.take(), self.child.stdout.take(), self.child.stderr.take())
    }

    /// Waits until the program ends. Its children keep running.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.group = None;
        Ok(status)
    }

    /// Ends the whole group: `SIGTERM`, then `SIGKILL` after [`GRACE`].
    pub async fn end(&mut self) {
        let Some(group) = self.group else { return };
        group.end(&mut self.child, Signal::TERM, GRACE).await;
        self.group = None;
    }
}

impl Drop for GroupLeader {
    fn drop(&mut self) {
        let Some(group) = self.group.take() else { return };
        group.signal(Signal::TERM);
        // A drop cannot wait, so a thread does.
        let _ = thread::Builder::new().name("end of a group".to_owned()).spawn(move || {
            let deadline = Instant::now() + GRACE;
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

/// The last [`TAIL_SIZE_MAX`] bytes of `source`.
pub async fn last_bytes(source: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    keep_end(source, &mut bytes).await?;
    Ok(bytes)
}

/// Like [`last_bytes`], but also available before `source` ends.
pub async fn keep_end(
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

fn is_pointer_to_help(line: &str) -> bool {
    (line.starts_with("See '") || line.starts_with("Run '")) && line.contains("--help")
}

/// The last informative lines, without control characters.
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

#[cfg(test)]
mod tests {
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
        assert_eq!(variable(me.pid, "PATH"), std::env::var_os("PATH"));
        assert_eq!(variable(me.pid, "PAT"), None);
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
        assert!(are_sockets_outside(inner, &inodes));
        assert!(!are_sockets_outside(shell.id().try_into().unwrap(), &inodes));
        assert!(!are_sockets_outside(inner, &[inodes[0], u64::MAX]), "nobody is seen to have it");
        drop(shell.stdin.take());
        shell.wait().unwrap();
        assert!(are_sockets_outside(inner, &inodes), "it has ended");
    }
}
