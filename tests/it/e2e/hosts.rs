//! Tests on separate hosts: containers with a real sshd, in networks that the test creates.

pub(crate) mod address_change;
pub(crate) mod agent_restart;
mod artefact;
mod bans;
mod bucket;
mod chaos;
mod cloud;
mod compose;
mod compose_commands;
mod consul;
mod container_tasks;
pub(crate) mod copies;
mod crash_recovery;
pub(crate) mod disaster_recovery;
pub(crate) mod dns;
mod docker;
pub(crate) mod driver_plugin;
mod example;
mod exposure;
mod failover;
mod forky;
mod guards;
mod harness;
mod healing;
mod host_directories;
pub(crate) mod host_keys;
mod hypervisors;
pub(crate) mod image;
mod images;
mod join;
mod lifecycle;
mod logins;
mod modules;
mod monitoring;
mod nesting;
mod orchestrators;
pub(crate) mod partial_connectivity;
mod podman;
mod power;
mod relay;
pub(crate) mod removal;
mod service_keys;
mod service_network;
mod services;
mod slave;
pub(crate) mod slave_failures;
mod slow_engine;
mod systemd;
mod takeover;
mod traffic;
mod uninstall;
mod unnamed_volumes;
mod upgrade;
mod vagrant;
mod volume_drivers;
mod walkthroughs;

use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::container::Container;
use crate::support::docker::Network;
use crate::support::keys::KeyPair;
use crate::support::run::Invocation;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// The timeout for a whole `slave` or `spawn` command. A command that installs packages has taken
/// six minutes on a busy host.
const WORK_LIMIT: Duration = Duration::from_secs(540);

/// A user's sandbox and SSH key, and a Docker network for the hosts.
struct Site {
    sandbox: Sandbox,
    key: KeyPair,
    network: Network,
    _directory: TempDir,
}

impl Site {
    /// Creates a site whose default server type has no modules, so that provisioning is fast.
    fn new() -> Self {
        let sandbox = Sandbox::new();
        configure(&sandbox, &json!({}));
        let directory = tempfile::tempdir().unwrap();
        let key = KeyPair::create(directory.path(), "client");
        Self { sandbox, key, network: Network::create(), _directory: directory }
    }

    fn host(&self, name: &str) -> Container {
        Container::start(name, &self.network, &self.key)
    }

    fn destination(&self, host: &Container) -> String {
        host.destination(&self.network)
    }

    /// Returns the command `raptor slave -i KEY ARGUMENTS`.
    fn slave(&self, arguments: &[&str]) -> Invocation {
        let invocation = self.sandbox.raptor(["slave", "-i"]).arg(&self.key.secret);
        invocation.args(arguments).limit(WORK_LIMIT)
    }
}

/// Writes the user's configuration, in which machines have no modules and containers use the test
/// image. The settings in `extra` are merged into it.
fn configure(sandbox: &Sandbox, extra: &Value) {
    let mut config = json!({
        "version": 1,
        "default_server_type": "bare",
        "server_types": {"bare": {"modules": []}},
        "compute_types": {"docker": {
            "driver": "docker", "image": crate::support::docker::image(),
        }},
    });
    for (key, value) in extra.as_object().cloned().unwrap_or_default() {
        let slot = &mut config[key];
        match (slot.as_object_mut(), value) {
            (Some(known), Value::Object(more)) => known.extend(more),
            (_, value) => *slot = value,
        }
    }
    std::fs::write(sandbox.home().join("mutable_config.json"), config.to_string()).unwrap();
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("no text: {value}")).to_owned()
}

/// Returns the names of the members, sorted.
fn names(members: &[Value]) -> Vec<String> {
    let mut names: Vec<String> = members.iter().map(|member| text(&member["name"])).collect();
    names.sort();
    names
}

/// Lists the files and agent processes that raptor has left on a host, one per line.
fn traces(host: &Container) -> String {
    host.sh("for place in /usr/local/lib/raptor /usr/local/bin/raptor /var/lib/raptor \
         /etc/cron.d/raptor /etc/systemd/system/raptor.service \
         /etc/systemd/system/raptor-protect.service /etc/systemd/system/raptor-handover.service; do
             if [ -e \"$place\" ] || [ -L \"$place\" ]; then echo \"$place\"; fi
         done
         for process in /proc/[0-9]*; do
             # The process may have exited since the directory was listed.
             line=$(tr '\\0' ' ' 2>/dev/null <\"$process/cmdline\") || continue
             case $line in
                 *raptor*agent*) echo \"$process: $line\" ;;
             esac
         done")
}

/// Returns the members as the agent on `host` sees them.
fn members_seen_by(host: &Container) -> Result<Vec<Value>, String> {
    let output = host.try_input(&["raptor", "-o", "json", "members"], b"");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    serde_json::from_slice(&output.stdout).map_err(|why| format!("{why}: {stderr}"))
}

/// Waits until every host reports exactly `count` members as alive and none as failed.
fn wait_for_agreement(hosts: &[&Container], count: usize) {
    for host in hosts {
        wait_until(CONVERGENCE_LIMIT, &format!("{count} alive as {} sees it", host.name), || {
            let members = members_seen_by(host)?;
            let alive = members.iter().filter(|member| member["status"] == "alive").count();
            if alive == count && members.len() == count {
                Ok(())
            } else {
                Err(format!("{members:?}"))
            }
        });
    }
}

/// Returns the result of `config get PATH` on a host, or `None` if the command fails, as it does
/// for a missing key.
fn value_on(host: &Container, path: &str) -> Option<Value> {
    let output = host.try_input(&["raptor", "-o", "json", "config", "get", path], b"");
    output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
}

fn set_on(host: &Container, path: &str, value: &Value) {
    host.input(&["raptor", "config", "set", path, &value.to_string()], b"");
}

fn wait_for_value(host: &Container, path: &str, expected: Option<&Value>) {
    wait_until(CONVERGENCE_LIMIT, &format!("{path} on {}", host.name), || {
        let found = value_on(host, path);
        if found.as_ref() == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

/// Checks that the agents' logs contain no errors.
fn assert_sound(hosts: &[&Container]) {
    for host in hosts {
        let log = host.sh("cat /var/lib/raptor/agent/agent.log");
        let fault = log.lines().find(|line| line.contains("ERROR") || line.contains("panicked"));
        assert_eq!(fault, None, "the log of {}:\n{log}", host.name);
    }
}
