//! Simulates a host for local machines, with its own network and a small disk. A test can break
//! both without affecting other tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::process::Process;
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::{Sandbox, local_machines};
use crate::support::wait::wait_until;

/// The size of the disk, which is enough for the documents and logs of a dozen machines.
const DISK_SIZE: &str = "64m";

/// The file that fills the disk.
const FILLER: &str = "filler";

/// The simulated host. It disappears when its sandbox is dropped.
pub struct Arena {
    pub sandbox: Sandbox,
    holder: Running,
}

impl Arena {
    /// Creates a simulated host with its own network and mount namespaces.
    ///
    /// # Panics
    /// If the kernel does not allow it.
    pub fn new() -> Self {
        let sandbox = Sandbox::new();
        let home = sandbox.home().display().to_string();
        let hold = format!(
            "mount -t tmpfs -o size={DISK_SIZE},mode=700 tmpfs '{home}' && ip link set lo up && \
             echo ready && exec tail -f /dev/null"
        );
        let mut holder = sandbox.program("unshare").args(["-n", "-m", "sh", "-c", &hold]).start();
        wait_until(Duration::from_secs(10), "namespaces", || {
            assert!(holder.is_running(), "unshare failed: this test needs root");
            if holder.printed("ready\n") { Ok(()) } else { Err("not yet") }
        });
        Self { sandbox, holder }
    }

    /// Prepares a command that runs on the simulated host.
    pub fn program(&self, program: &str) -> Invocation {
        let target = self.holder.pid().to_string();
        self.sandbox.program("nsenter").args(["-t", &target, "-n", "-m", "--", program])
    }

    /// Prepares a `raptor` command that runs on the simulated host.
    pub fn raptor(&self, words: &[&str]) -> Invocation {
        self.program(env!("CARGO_BIN_EXE_raptor")).args(words)
    }

    /// Prepares a `raptor` command that connects to the agent of machine `name`. Returns `None` if
    /// no cluster has been created.
    pub fn raptor_at(&self, name: &str, words: &[&str]) -> Option<Invocation> {
        let clusters = self.home().join("machines");
        let cluster = fs::read_dir(clusters).ok()?.next()?.ok()?.file_name();
        let machines = self.sandbox.home().join("machines").join(cluster);
        let socket = machines.join(name).join("agent/agent.sock");
        let connect = format!("unix:{}", socket.display());
        Some(self.raptor(&["--connect", &connect]).args(words))
    }

    /// Returns the path under which the home directory is visible from outside the simulated host.
    fn home(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.pid()));
        root.join(self.sandbox.home().strip_prefix("/").unwrap())
    }

    /// Returns the names of all machines, running or not.
    pub fn directories(&self) -> BTreeSet<String> {
        local_machines(&self.home())
    }

    /// Returns the running supervisor and agent of a machine.
    pub fn processes_of(&self, name: &str) -> Vec<Process> {
        let agents = self.sandbox.processes_with(&["--home ", &format!("/{name} agent ")]);
        let is_daemon = |process: &Process| {
            ["supervise", "run"].iter().any(|verb| process.command_line.ends_with(verb))
        };
        agents.into_iter().filter(is_daemon).collect()
    }

    /// Returns the number of running agents.
    pub fn agents(&self) -> usize {
        let agents = self.sandbox.processes_with(&["machines/", " agent run"]);
        agents.len()
    }

    /// Sends a signal to the supervisor and agent of a machine.
    pub fn signal(&self, name: &str, signal: Signal) {
        for process in self.processes_of(name) {
            process.signal(signal);
        }
    }

    /// Returns the members that are alive according to any reachable agent.
    pub fn alive(&self) -> BTreeSet<String> {
        self.members("alive").unwrap_or_default()
    }

    /// Returns the members that have `status` according to any reachable agent.
    pub fn members(&self, status: &str) -> Option<BTreeSet<String>> {
        let run = self.raptor(&["members", "-o", "json"]).run();
        names_with_status(&serde_json::from_str::<Vec<Value>>(&run.stdout).ok()?, status)
    }

    /// Returns the members that have `status` according to the agent of machine `name`.
    pub fn members_at(&self, name: &str, status: &str) -> Option<BTreeSet<String>> {
        let run = self.raptor_at(name, &["members", "-o", "json"])?.run();
        names_with_status(&serde_json::from_str::<Vec<Value>>(&run.stdout).ok()?, status)
    }

    /// Blocks all UDP packets to and from the agents of these machines.
    pub fn cut_off(&self, names: &BTreeSet<String>) {
        let run = self.raptor(&["members", "-o", "json"]).success();
        let members: Vec<Value> = serde_json::from_str(&run.stdout).unwrap();
        let cut = members.iter().filter(|member| names.contains(member["name"].as_str().unwrap()));
        let endpoints = cut.flat_map(|member| member["endpoints"].as_array().unwrap());
        let ports: BTreeSet<&str> =
            endpoints.filter_map(|endpoint| Some(endpoint.as_str()?.rsplit_once(':')?.1)).collect();
        let ports: Vec<&str> = ports.into_iter().collect();
        let ports = ports.join(", ");
        let rules = format!(
            "table inet cut {{\n chain input {{\n type filter hook input priority 0;\n udp dport \
             {{ {ports} }} drop\n udp sport {{ {ports} }} drop\n }}\n}}\n"
        );
        self.program("nft").args(["-f", "-"]).stdin(rules).success();
    }

    /// Removes the block that [`Self::cut_off`] added.
    pub fn mend(&self) {
        self.program("nft").args(["delete", "table", "inet", "cut"]).success();
    }

    /// Fills the disk.
    pub fn fill_disk(&self) {
        let file = self.sandbox.home().join(FILLER).display().to_string();
        // `dd` fails when the disk is full.
        self.program("dd").args(["if=/dev/zero", &format!("of={file}"), "bs=64k"]).run().status(1);
    }

    /// Frees the disk.
    pub fn free_disk(&self) {
        fs::remove_file(self.home().join(FILLER)).unwrap();
    }
}

fn names_with_status(members: &[Value], status: &str) -> Option<BTreeSet<String>> {
    let matching = members.iter().filter(|member| member["status"] == status);
    matching.map(|member| Some(member["name"].as_str()?.to_owned())).collect()
}
