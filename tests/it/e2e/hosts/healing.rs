//! Tests that surviving members rebuild the cluster from what is available, and that raptor
//! predicts the outcome.

mod forecast;
mod pool;
mod stand_ins;
mod survivors;

use serde_json::{Value, json};

use crate::e2e::hosts::{Site, WORK_LIMIT, members_seen_by, text};
use crate::support::container::Container;
use crate::support::run::Invocation;
use crate::support::wait::wait_until;

impl Site {
    /// Returns a raptor command whose arguments are `line`, split at spaces.
    fn raptor(&self, line: &str) -> Invocation {
        self.sandbox.raptor(line.split(' ')).limit(WORK_LIMIT)
    }

    /// Starts a host that keeps its address across reboots.
    fn numbered_host(&self, number: u8) -> Container {
        let address = self.network.address(100 + number);
        Container::start_with(&format!("h{number}"), &self.network, &self.key, &["--ip", &address])
    }

    fn add_members(&self, hosts: &[Container]) {
        self.slave(&[]).args(hosts.iter().map(|host| self.destination(host))).success();
    }

    fn pool_add(&self, hosts: &[Container]) -> Invocation {
        self.raptor("pool add -i")
            .arg(&self.key.secret)
            .args(hosts.iter().map(|host| self.destination(host)))
    }

    /// Deploys `compose` as the app `shop`.
    fn deploy(&self, compose: &Value) {
        let directory = self.sandbox.path().join("shop");
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("compose.yaml"), compose.to_string()).unwrap();
        self.raptor("deploy").current_dir(directory).success();
    }
}

/// Returns the Compose definition of a service that only sleeps, and needs no Docker.
fn idle_service(replicas: u32) -> Value {
    json!({"provider": {"type": "process", "options": {"command": "sleep 3600"}}, "deploy": {"replicas": replicas}})
}

/// Runs a raptor command on a member and returns its JSON output.
fn json_on(host: &Container, line: &str) -> Result<Value, String> {
    let output = host.try_input(&["sh", "-c", &format!("raptor -o json {line}")], b"");
    serde_json::from_slice(&output.stdout)
        .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Waits until the running members that `host` sees have exactly these compute types, and returns
/// them.
fn wait_for_members(host: &Container, compute_types: &[&str]) -> Vec<Value> {
    wait_until(WORK_LIMIT, &format!("members of the types {compute_types:?}"), || {
        let mut members = members_seen_by(host)?;
        members.retain(|member| member["status"] == "alive");
        let mut found: Vec<String> =
            members.iter().map(|member| text(&member["compute_type"])).collect();
        found.sort();
        if found == compute_types {
            return Ok(members);
        }
        Err(format!("{found:?}\n{}", host.sh("raptor plan 2>&1 || true")))
    })
}

/// Returns the member of each ready task of a service in `shop`, sorted by name.
fn task_members(host: &Container, service: &str) -> Result<Vec<String>, String> {
    let tasks = json_on(host, &format!("service tasks shop/{service}"))?;
    let ready = tasks.as_array().unwrap().iter().filter(|task| task["state"] == "ready");
    let mut members: Vec<String> = ready.map(|task| text(&task["node"])).collect();
    members.sort();
    Ok(members)
}

fn wait_for_tasks(host: &Container, service: &str, is_expected: impl Fn(&[String]) -> bool) {
    wait_until(WORK_LIMIT, &format!("the tasks of {service}"), || {
        let members = task_members(host, service)?;
        if is_expected(&members) { Ok(()) } else { Err(format!("{members:?}")) }
    });
}
