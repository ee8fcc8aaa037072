//! Isolates a test as if it were a separate user, with its own home, state and runtime directories.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::geteuid;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::process;
use crate::support::process::Process;
use crate::support::run::Invocation;
use crate::support::wait::wait_until;

/// The timeout for a whole cluster to converge, with a margin for a busy host.
pub const CONVERGENCE_LIMIT: Duration = Duration::from_secs(60);

/// The environment variables that a sandbox inherits, to find binaries and to use Docker.
const INHERITED: [&str; 4] = ["PATH", "DOCKER_HOST", "RAPTOR_TEST_IMAGE", "RAPTOR_TEST_RUN"];

/// An environment for `raptor`. Dropping this stops all processes that were started in it.
pub struct Sandbox {
    directory: TempDir,
    environment: Vec<(OsString, OsString)>,
    destroys: AtomicBool,
}

/// Returns the names of the machines that the `local` driver has created under `home`.
pub fn local_machines(home: &Path) -> BTreeSet<String> {
    let clusters = fs::read_dir(home.join("machines")).into_iter().flatten();
    let machines = clusters.filter_map(|cluster| fs::read_dir(cluster.ok()?.path()).ok()).flatten();
    let names = machines.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter(|name| !name.starts_with('.')).collect()
}

impl Sandbox {
    /// Creates a sandbox in a directory whose path is short enough for Unix sockets (108 bytes,
    /// unix(7)).
    pub fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("rt").tempdir_in("/tmp").unwrap();
        let mut environment: Vec<(OsString, OsString)> = INHERITED
            .iter()
            .filter_map(|key| Some((OsString::from(key), std::env::var_os(key)?)))
            .collect();
        let directories = [
            ("HOME", "home"),
            ("RAPTOR_HOME", "r"),
            ("XDG_STATE_HOME", "state"),
            ("XDG_CONFIG_HOME", "config"),
            ("XDG_CACHE_HOME", "cache"),
            ("XDG_RUNTIME_DIR", "run"),
            ("TMPDIR", "tmp"),
        ];
        for (key, name) in directories {
            let path = directory.path().join(name);
            fs::create_dir(&path).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
            environment.push((key.into(), path.into()));
        }
        for (key, value) in [("LC_ALL", "C.UTF-8"), ("TERM", "dumb"), ("USER", "tester")] {
            environment.push((key.into(), value.into()));
        }
        environment.push(("RAPTOR_TEST_UID".into(), geteuid().as_raw().to_string().into()));
        environment.push((process::MARK.into(), directory.path().into()));
        Self { directory, environment, destroys: AtomicBool::new(false) }
    }

    /// Returns the root directory of the sandbox.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the sandbox's `RAPTOR_HOME`.
    pub fn home(&self) -> PathBuf {
        self.path().join("r")
    }

    /// Makes the sandbox run `raptor destroy --all` when it is dropped. Call this if the test
    /// creates machines that are not local processes, such as containers.
    pub fn destroys_on_drop(&self) {
        self.destroys.store(true, Ordering::Relaxed);
    }

    /// Prepares a command that runs the binary under test with these arguments.
    pub fn raptor<S: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = S>) -> Invocation {
        Invocation::new(env!("CARGO_BIN_EXE_raptor"), &self.environment).args(arguments)
    }

    /// Prepares a command that runs another binary in the sandbox's environment.
    pub fn program(&self, program: impl AsRef<OsStr>) -> Invocation {
        Invocation::new(program, &self.environment)
    }

    /// Returns all processes of the sandbox, including children of the test.
    pub fn processes(&self) -> Vec<Process> {
        process::marked(&self.path().to_string_lossy())
    }

    /// Returns the processes whose command line contains all `parts`.
    pub fn processes_with(&self, parts: &[&str]) -> Vec<Process> {
        let has_all_parts =
            |process: &Process| parts.iter().all(|part| process.command_line.contains(part));
        self.processes().into_iter().filter(has_all_parts).collect()
    }

    /// Returns the output of `members -o json`.
    pub fn members(&self) -> Vec<Value> {
        let document = self.raptor(["members", "-o", "json"]).success().stdout_json();
        document.as_array().unwrap_or_else(|| panic!("no array: {document}")).clone()
    }

    /// Waits until `members` shows exactly `count` members, all alive. Returns them.
    pub fn wait_for_alive(&self, count: usize) -> Vec<Value> {
        wait_until(CONVERGENCE_LIMIT, &format!("{count} members alive"), || {
            let run = self.raptor(["members", "-o", "json"]).run();
            let members: Vec<Value> =
                serde_json::from_str(&run.stdout).map_err(|_| format!("{run:?}"))?;
            let known = count_alive_with_address(&members);
            if known == count && members.len() == count {
                Ok(members)
            } else {
                Err(format!("{members:?}"))
            }
        })
    }

    /// Creates a cluster of local machines, and waits until all are alive and know each other.
    /// Returns the members.
    pub fn spawn(&self, count: usize) -> Vec<Value> {
        self.raptor(["spawn", "--count", &count.to_string()]).success();
        let members = self.wait_for_alive(count);
        for member in &members {
            self.wait_for_view(member["name"].as_str().unwrap(), count);
        }
        members
    }

    /// Returns the home directory of the local machine `name`, which is `machines/CLUSTER_ID/NAME`
    /// under [`Self::home`].
    pub fn machine(&self, name: &str) -> PathBuf {
        let clusters = fs::read_dir(self.home().join("machines")).unwrap();
        let homes = clusters.map(|cluster| cluster.unwrap().path().join(name));
        let found: Vec<PathBuf> = homes.filter(|home| home.is_dir()).collect();
        assert_eq!(found.len(), 1, "homes of {name}: {found:?}");
        found[0].clone()
    }

    /// The same as [`Self::machine`], but returns `None` if the machine does not exist.
    pub fn machine_if_any(&self, name: &str) -> Option<PathBuf> {
        let mut clusters = fs::read_dir(self.home().join("machines")).ok()?;
        clusters.find_map(|cluster| {
            let home = cluster.ok()?.path().join(name);
            home.is_dir().then_some(home)
        })
    }

    /// Returns the names of all local machines, running or not.
    pub fn directories(&self) -> BTreeSet<String> {
        local_machines(&self.home())
    }

    /// Returns the agent address of the local machine `name`, or `None` if the machine does not
    /// exist.
    pub fn socket(&self, name: &str) -> Option<String> {
        let home = self.machine_if_any(name)?;
        Some(format!("unix:{}", home.join("agent/agent.sock").display()))
    }

    /// Returns the copy of the document that the local machine `name` holds.
    pub fn document_at(&self, name: &str) -> Value {
        let client =
            raptor_api::ApiClient::new(&self.machine(name).join("agent/agent.sock")).unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(client.document()).unwrap().raw().clone()
    }

    /// Prepares a `raptor` command that connects only to the agent of the local machine `name`.
    pub fn raptor_at<S: AsRef<OsStr>>(
        &self,
        name: &str,
        arguments: impl IntoIterator<Item = S>,
    ) -> Invocation {
        let socket = self.machine(name).join("agent/agent.sock");
        self.raptor(["--connect", &format!("unix:{}", socket.display())]).args(arguments)
    }

    /// Returns the agent process (`run`) or the supervisor process (`supervise`) of the local
    /// machine `name`.
    pub fn agent(&self, name: &str, verb: &str) -> Option<Process> {
        let home = self.machine(name).display().to_string();
        let line = format!("--home {home} agent {verb}");
        // A forked child has the same command line until it calls `exec`, so take the oldest
        // process.
        let found = self.processes_with(&[&line]).into_iter();
        found.min_by_key(|process| process.start_ticks)
    }

    /// Kills the supervisor and the agent of the local machine `name`, as a power cut does.
    pub fn kill_machine(&self, name: &str) {
        self.agent(name, "supervise").unwrap().kill();
        // The supervisor may have started another agent just before it died.
        let home = self.machine(name).display().to_string();
        let lines = ["supervise", "run"].map(|verb| format!("--home {home} agent {verb}"));
        let running = || lines.iter().flat_map(|line| self.processes_with(&[line])).collect();
        process::reap(running).unwrap();
    }

    /// Waits until the agent of the local machine `name` reports this status of `other`.
    pub fn wait_for_status(&self, name: &str, other: &str, status: &str) {
        wait_until(CONVERGENCE_LIMIT, &format!("{other} {status} on {name}"), || {
            let run = self.raptor_at(name, ["members", "-o", "json"]).run();
            let members: Vec<Value> = serde_json::from_str(&run.stdout).unwrap_or_default();
            let has_status = |member: &Value| member["name"] == other && member["status"] == status;
            if members.iter().any(has_status) { Ok(()) } else { Err(format!("{run:?}")) }
        });
    }

    /// Waits until the agent of the local machine `name` reports `count` members as alive and knows
    /// their addresses.
    pub fn wait_for_view(&self, name: &str, count: usize) {
        wait_until(CONVERGENCE_LIMIT, &format!("{count} alive by the word of {name}"), || {
            let run = self.raptor_at(name, ["members", "-o", "json"]).run();
            let members: Vec<Value> = serde_json::from_str(&run.stdout).unwrap_or_default();
            let known = count_alive_with_address(&members);
            if known == count { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }

    /// Waits until the local machine `name` has `expected` at `path` of its configuration; `null`
    /// means that there is no value.
    pub fn wait_for_value(&self, name: &str, path: &str, expected: &Value) {
        wait_until(CONVERGENCE_LIMIT, &format!("{path} = {expected} on {name}"), || {
            let run = self.raptor_at(name, ["config", "get", path, "--layer", "document"]).run();
            let found = match run.code() {
                0 => serde_json::from_str(&run.stdout)
                    .unwrap_or_else(|_| Value::from(run.stdout.clone())),
                _ if run.stderr.starts_with("error: nothing is set at") => Value::Null,
                _ => return Err(format!("{run:?}")),
            };
            if found == *expected { Ok(()) } else { Err(format!("{run:?}")) }
        });
    }

    /// Waits until no process of the sandbox is running.
    pub fn wait_for_silence(&self) {
        wait_until(Duration::from_secs(10), "no process left", || {
            let left: Vec<String> = self.processes().iter().map(ToString::to_string).collect();
            if left.is_empty() { Ok(()) } else { Err(left.join("\n")) }
        });
    }

    /// Returns every file and socket below [`Self::home`], as relative paths.
    pub fn files(&self) -> BTreeSet<PathBuf> {
        walkdir::WalkDir::new(self.home())
            .into_iter()
            .map(Result::unwrap)
            .filter(|entry| !entry.file_type().is_dir())
            .map(|entry| entry.path().strip_prefix(self.home()).unwrap().to_owned())
            .collect()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if self.destroys.load(Ordering::Relaxed) {
            let run = self.raptor(["destroy", "--all", "--yes"]).start();
            // An error of `destroy` must not hide the test's own error.
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                let run = run.finish(Duration::from_secs(120));
                // The test itself may have destroyed all machines.
                if !run.stderr.contains("there is no cluster") {
                    run.success();
                }
            }));
            assert!(outcome.is_ok() || std::thread::panicking(), "destroy --all failed");
        }
        let left = process::reap(|| self.processes());
        assert!(left.is_ok() || std::thread::panicking(), "cannot be ended: {left:?}");
    }
}

#[test]
fn sandbox_kills_detached_processes() {
    let sandbox = Sandbox::new();
    sandbox
        .program("sh")
        .args(["-c", "setsid tail -f /dev/null >/dev/null 2>&1 </dev/null &"])
        .success();
    let found = wait_until(Duration::from_secs(10), "the detached process", || {
        sandbox.processes_with(&["tail", "/dev/null"]).pop().ok_or("nothing")
    });
    drop(sandbox);
    assert!(!found.is_running(), "{found} outlived its sandbox");
}

/// Counts the members that are alive and have a known address. The status may arrive a moment
/// before the addresses.
fn count_alive_with_address(members: &[Value]) -> usize {
    let is_known =
        |member: &&Value| member["status"] == "alive" && member["endpoints"][0].is_string();
    members.iter().filter(is_known).count()
}
