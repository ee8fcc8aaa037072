//! A user with a separate home folder, and the clusters in it.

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

/// Longest time for any operation before a benchmark fails.
const LIMIT: Duration = Duration::from_secs(60);

/// Dropping this destroys all machines that were created from its home.
pub struct User {
    directory: TempDir,
    destroys: bool,
}

impl User {
    /// A new home, with a path that is short enough for unix sockets in it.
    pub fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("rb").tempdir_in("/tmp").unwrap();
        fs::create_dir_all(directory.path().join("r")).unwrap();
        Self { directory, destroys: true }
    }

    /// A new home with this `mutable_config.json`.
    pub fn with_config(config: &Value) -> Self {
        let user = Self::new();
        fs::write(user.home().join("mutable_config.json"), config.to_string()).unwrap();
        user
    }

    /// For machines that end in another way.
    #[must_use]
    pub fn leaving_its_machines(mut self) -> Self {
        self.destroys = false;
        self
    }

    /// The value of `RAPTOR_HOME`.
    fn home(&self) -> PathBuf {
        self.directory.path().join("r")
    }

    /// Runs `raptor` with this home.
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

    /// The local machines of the only cluster, by name.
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

/// The visible folders in `directory`, or nothing if it does not exist.
fn directories(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(|path| path.is_dir() && !path.to_string_lossy().contains("/.")).collect()
}

/// A local machine: a folder and a process group.
pub struct LocalMachine {
    home: PathBuf,
}

impl LocalMachine {
    /// Its name, which is also that of its folder.
    pub fn name(&self) -> &str {
        self.home.file_name().unwrap().to_str().unwrap()
    }

    /// Its agent's API.
    pub fn api(&self) -> Api {
        Api::new(&self.home.join("agent/agent.sock"))
    }

    /// The supervisor and the agent, in this order.
    pub fn processes(&self) -> Vec<u32> {
        processes_of(&self.home)
    }

    /// All that a power cut would end: also its tasks and their supervisors.
    pub fn all_processes(&self) -> Vec<u32> {
        // Without the character after it, the home of `local-1` would also match that of `local-10`.
        let home = self.home.display();
        let mut named = processes_with(&[&format!("{home} ")]);
        named.extend(processes_with(&[&format!("{home}/")]));

        let works_here = |pid: &u32| {
            fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|it| it.starts_with(&self.home))
        };
        processes_with(&[])
            .into_iter()
            .filter(|pid| named.contains(pid) || works_here(pid))
            .collect()
    }

    /// The agent's process id.
    pub fn agent(&self) -> u32 {
        *self.processes().last().unwrap()
    }

    /// The agent's log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn log_file(&self) -> PathBuf {
        self.home.join("agent/agent.log")
    }

    /// Starts its supervisor again without a parent in this program. Otherwise its zombie process would
    /// remain after it ends, and `raptor destroy` waits until no process is left.
    pub fn restart(&self) {
        let log = File::options().append(true).create(true).open(self.log_file()).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$@\" &", "sh"]).arg(&*RAPTOR).arg("--home").arg(&self.home);
        command.args(["agent", "supervise"]).stdin(Stdio::null()).stdout(Stdio::null());
        assert!(command.stderr(log).status().unwrap().success(), "{} starts again", self.name());
    }
}
