//! Runs raptor as a user with a separate home directory, and inspects the local machines in it.

use std::fs;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use super::api::Api;
use super::process::{processes_of, processes_with};
use super::{RAPTOR, in_parallel, run, until};

/// The timeout of an operation, after which the benchmark fails.
const LIMIT: Duration = Duration::from_secs(60);

/// A user with a temporary home directory. Dropping this destroys all machines that the user has
/// created.
pub struct User {
    directory: TempDir,
    destroys: bool,
}

impl User {
    /// Creates a user whose home directory has a path that is short enough for Unix sockets.
    pub fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("rb").tempdir_in("/tmp").unwrap();
        fs::create_dir_all(directory.path().join("r")).unwrap();
        Self { directory, destroys: true }
    }

    /// Creates a user with this `mutable_config.json`.
    pub fn with_config(config: &Value) -> Self {
        let user = Self::new();
        fs::write(user.home().join("mutable_config.json"), config.to_string()).unwrap();
        user
    }

    /// Skips `raptor destroy` on drop, for machines that are removed in another way.
    #[must_use]
    pub fn leaving_its_machines(mut self) -> Self {
        self.destroys = false;
        self
    }

    /// Returns the value of `RAPTOR_HOME`.
    fn home(&self) -> PathBuf {
        self.directory.path().join("r")
    }

    /// Prepares a `raptor` command that runs as this user.
    pub fn raptor(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&*RAPTOR);
        command.env("HOME", self.directory.path()).env("RAPTOR_HOME", self.home());
        command.env("RAPTOR_YES", "1").args(arguments);
        command
    }

    /// Whether `raptor members` shows exactly `count` members, all alive.
    pub fn sees_alive(&self, count: usize) -> bool {
        let output = self.raptor(&["members", "-o", "json"]).stdin(Stdio::null()).output().unwrap();
        let members: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
        members.len() == count && members.iter().all(|member| member["status"] == "alive")
    }

    /// Creates a cluster of `count` local machines, and waits until all see each other.
    pub fn spawn_local(&self, count: usize) -> Vec<LocalMachine> {
        run(&mut self.raptor(&["spawn", "--count", &count.to_string()]));
        let machines = self.machines();
        assert_eq!(machines.len(), count);
        in_parallel(&machines, |machine| {
            until(LIMIT, "all alive on each", || machine.api().alive() == count);
        });
        machines
    }

    /// Returns the local machines of the only cluster, sorted by name.
    pub fn machines(&self) -> Vec<LocalMachine> {
        let clusters = directories(&self.home().join("machines"));
        let mut machines: Vec<_> =
            clusters.iter().flat_map(|cluster| directories(cluster)).collect();
        machines.sort();
        machines.into_iter().map(|home| LocalMachine { home }).collect()
    }
}

impl Drop for User {
    fn drop(&mut self) {
        if !self.destroys {
            return;
        }
        let done = self.raptor(&["destroy", "--all", "--yes"]).stdin(Stdio::null()).output();
        if !done.as_ref().is_ok_and(|output| output.status.success()) {
            eprintln!("not all was destroyed: {done:?}");
        }
    }
}

/// Returns the subdirectories of `directory` that are not hidden, or nothing if it does not exist.
fn directories(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(|path| path.is_dir() && !path.to_string_lossy().contains("/.")).collect()
}

/// A local machine, which consists of a home directory and a process group.
pub struct LocalMachine {
    home: PathBuf,
}

impl LocalMachine {
    /// Returns the machine's name, which is also the name of its directory.
    pub fn name(&self) -> &str {
        self.home.file_name().unwrap().to_str().unwrap()
    }

    /// Returns a client for the machine's agent.
    pub fn api(&self) -> Api {
        Api::new(&self.home.join("agent/agent.sock"))
    }

    /// Returns the process ids of the supervisor and the agent, in this order.
    pub fn processes(&self) -> Vec<u32> {
        processes_of(&self.home)
    }

    /// Returns all processes that a power cut would kill, including the tasks and their
    /// supervisors.
    pub fn all_processes(&self) -> Vec<u32> {
        // Without the character after it, the home of `local-1` would also match that of
        // `local-10`.
        let home = self.home.display();
        let mut named = processes_with(&[&format!("{home} ")]);
        named.extend(processes_with(&[&format!("{home}/")]));

        let works_here = |pid: &u32| {
            fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.starts_with(&self.home))
        };
        processes_with(&[])
            .into_iter()
            .filter(|pid| named.contains(pid) || works_here(pid))
            .collect()
    }

    /// Returns the agent's process id.
    pub fn agent(&self) -> u32 {
        *self.processes().last().unwrap()
    }

    /// Returns the agent's log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn log_file(&self) -> PathBuf {
        self.home.join("agent/agent.log")
    }

    /// Starts the supervisor again, but not as a child of the benchmark. A child would remain as a
    /// zombie after it exits, and `raptor destroy` waits until no process is left.
    pub fn restart(&self) {
        let log = File::options().append(true).create(true).open(self.log_file()).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$@\" &", "sh"]).arg(&*RAPTOR).arg("--home").arg(&self.home);
        command.args(["agent", "supervise"]).stdin(Stdio::null()).stdout(Stdio::null());
        assert!(command.stderr(log).status().unwrap().success(), "{} starts again", self.name());
    }
}
