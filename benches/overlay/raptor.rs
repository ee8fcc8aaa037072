//! Creates clusters of real agents, with one agent in each namespace.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::world::{Running, inside, shell};

/// Returns the binary under measurement. It is the one built together with this benchmark, unless
/// `RAPTOR_BINARY` names another.
fn binary() -> String {
    std::env::var("RAPTOR_BINARY").unwrap_or_else(|_| env!("CARGO_BIN_EXE_raptor").to_owned())
}

/// The environment variable that makes an agent use the cipher for CPUs without AES instructions.
const PORTABLE: &str = "RAPTOR_BENCH_PORTABLE_CIPHER";

/// A member that runs in one of the namespaces.
pub struct Member {
    namespace: &'static str,
    home: PathBuf,
    /// The member's IPv6 mesh address.
    pub address: String,
    _agent: Running,
}

impl Member {
    pub fn ipv4(&self) -> String {
        let all: Vec<Value> = serde_json::from_str(&self.run(&["members", "-o", "json"])).unwrap();
        let own = all.iter().find(|member| member["address"] == self.address.as_str()).unwrap();
        own["ipv4"].as_str().unwrap().to_owned()
    }

    fn run(&self, words: &[&str]) -> String {
        let output = raptor(self.namespace, &self.home).args(words).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{words:?}: {stderr}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

fn raptor(namespace: &str, home: &Path) -> Command {
    let mut command = inside(namespace, &binary());
    command.arg("--home").arg(home);
    command
}

/// Creates a cluster with an agent in each of `namespaces`. Each joins through the previous one.
/// `interface` is the name of their network interfaces.
pub fn cluster(
    directory: &Path,
    namespaces: &[&'static str],
    interface: &str,
    is_portable: bool,
) -> Vec<Member> {
    let mut members: Vec<Member> = Vec::new();
    for namespace in namespaces {
        let home = directory.join(format!("{interface}-{namespace}"));
        fs::create_dir_all(&home).unwrap();
        let config = serde_json::json!({
            "mesh": {"listen": "[::]:0", "interface": {"name": interface, "enabled": "on"}}
        });
        fs::write(home.join("mutable_config.json"), config.to_string()).unwrap();
        let first = members.is_empty();
        let mut request = serde_json::json!({
            "name": namespace, "compute_type": "bench", "server_type": "headless"
        });
        if first {
            request["found"] = serde_json::json!({"cluster": "bench", "nonce": 1});
        }
        let reply =
            output_of(raptor(namespace, &home).args(["agent", "init"]), &request.to_string());
        let reply: Value = serde_json::from_str(&reply).unwrap();
        if let Some(before) = members.last() {
            let ticket = before.run(&["ticket", "create"]);
            output_of(raptor(namespace, &home).args(["join", "-"]), &ticket);
            raptor(namespace, &home).args(["agent", "stop"]).output().unwrap();
        }
        let mut command = raptor(namespace, &home);
        command.args(["agent", "run"]);
        if is_portable {
            command.env(PORTABLE, "1");
        }
        let agent = Running::start_logged(&mut command, &home.join("log"));
        let socket = home.join("agent/agent.sock");
        crate::world::until("an agent", || socket.exists());
        let address = reply["address"].as_str().unwrap().to_owned();
        members.push(Member { namespace, home, address, _agent: agent });
    }
    members
}

/// Runs a command with this input. Returns its output.
fn output_of(command: &mut Command, input: &str) -> String {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Stops the processes that remain in the namespaces after joining.
pub fn sweep(namespaces: &[&str]) {
    for namespace in namespaces {
        shell(&format!("ip netns pids {namespace} | xargs -r kill -9 2>/dev/null; true"));
    }
}
