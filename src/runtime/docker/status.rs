//! Converts the engine's description of a container into a task's status, and defines the labels
//! that identify a task.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use raptor_model::gateway::SAME_PORT_AS_CLIENT;
use raptor_model::service::Healthcheck;
use raptor_model::{Health, TaskExit, TaskId, TaskPhase, TaskStatus, Timestamp};
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use raptor_sys::process;
use serde::{Deserialize, Deserializer};

use crate::docker::time::parse_time;
use crate::oom::describe_oom_exit;
use crate::{BOOT_MARKER, ContainerSummary, LEASE_MARKER, NO_LEASE_EXIT_REASON, SECRETS_PATH};

pub(super) const TASK_LABEL: &str = "raptor.task";
pub(super) const NODE_LABEL: &str = "raptor.node";
pub(super) const REVISION_LABEL: &str = "raptor.revision";
pub(super) const FINGERPRINT_LABEL: &str = "raptor.fingerprint";
/// The label that stores a task's [`ReadinessCheck`] as JSON, so that a restarted agent can resume
/// its health checks.
pub(super) const READINESS_LABEL: &str = "raptor.readiness";
/// The label that stores [`TaskStatus::unnamed_volumes`] as JSON.
pub(super) const UNNAMED_VOLUMES_LABEL: &str = "raptor.unnamed-volumes";
/// The label that lists, separated by spaces, the networks from which this task may reach the
/// cloud's metadata service.
pub(super) const CLOUD_METADATA_LABEL: &str = "raptor.cloud-metadata";

/// The health check and ports by which raptor decides whether a container is ready.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize, serde::Serialize)]
#[serde(default)]
pub(super) struct ReadinessCheck {
    pub(super) check: Healthcheck,
    /// The port for an HTTP check. Without a health check, this port or one of `other_ports` must
    /// accept connections.
    pub(super) port: Option<u16>,
    pub(super) other_ports: Vec<u16>,
}

/// A container, as described by the engine's response to `GET /containers/ID/json`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) id: String,
    state: State,
    #[serde(default)]
    restart_count: u32,
    config: Config,
    #[serde(default)]
    host_config: HostConfig,
    #[serde(default)]
    network_settings: NetworkSettings,
    /// The ports on which the container listens. The engine does not report these; raptor reads
    /// them from `/proc`.
    #[serde(skip)]
    pub(super) open_ports: Vec<u16>,
    /// Whether the container was still running when its host lost power.
    #[serde(skip)]
    lost_power: bool,
    #[serde(skip)]
    is_stopped: bool,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    /// One of `created`, `running`, `paused`, `restarting`, `removing`, `exited` and `dead`.
    #[serde(default)]
    status: String,
    /// The PID of the container's main process, or 0 if the container is not running.
    #[serde(default)]
    pid: u32,
    #[serde(default)]
    exit_code: i32,
    #[serde(default, rename = "OOMKilled")]
    out_of_memory: bool,
    #[serde(default)]
    error: String,
    #[serde(default)]
    started_at: String,
    #[serde(default)]
    finished_at: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    #[serde(default, deserialize_with = "null_as_default")]
    labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "null_as_default")]
    exposed_ports: BTreeMap<String, serde_json::Value>,
    #[serde(default)]
    tty: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    #[serde(default)]
    network_mode: String,
    /// The memory limit in bytes. Zero means no limit.
    #[serde(default, deserialize_with = "null_as_default")]
    memory: i64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(default, deserialize_with = "null_as_default")]
    networks: BTreeMap<String, Network>,
    #[serde(default, deserialize_with = "null_as_default")]
    sandbox_key: String,
}

#[derive(Debug, Clone, Deserialize)]
struct Network {
    #[serde(rename = "IPAddress", default)]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    ipv6: String,
    #[serde(rename = "Gateway", default)]
    gateway: String,
}

/// Deserialises `null` as the type's default, because the engine writes `null` for empty lists and
/// maps.
pub(super) fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Parses a timestamp from the engine. Returns `None` for the year 1, which Go writes for "never".
fn time(text: &str) -> Option<Timestamp> {
    parse_time(text).map(Timestamp::from)
}

impl Container {
    pub(super) fn task(&self) -> Option<TaskId> {
        self.config.labels.get(TASK_LABEL)?.parse().ok()
    }

    pub(super) fn state(&self) -> &str {
        &self.state.status
    }

    pub(super) fn is_running(&self) -> bool {
        self.state.status == "running"
    }

    /// Returns whether the container was created but no start has been attempted.
    pub(super) fn is_never_started(&self) -> bool {
        self.state.status == "created" && self.state.exit_code == 0
    }

    /// Returns whether the container has exited and the engine will not restart it.
    pub(super) fn has_exited_for_good(&self) -> bool {
        ["exited", "dead", "removing"].contains(&self.state.status.as_str())
    }

    pub(super) fn has_terminal(&self) -> bool {
        self.config.tty
    }

    /// Returns the time of the container's last start, unparsed. It serves to tell one run from the
    /// next.
    pub(super) fn raw_start_time(&self) -> &str {
        &self.state.started_at
    }

    /// Returns the time since the container last started, or `Duration::MAX` if it never did.
    pub(super) fn time_since_start(&self, now: Timestamp) -> Duration {
        time(self.raw_start_time()).map_or(Duration::MAX, |start| now.since(start))
    }

    /// Returns whether the container's main process still exists. The kernel knows of an exit
    /// before the engine does.
    pub(super) fn has_process(&self) -> bool {
        !i32::try_from(self.state.pid).is_ok_and(process::is_gone)
    }

    pub(super) fn readiness(&self) -> ReadinessCheck {
        let label = self.config.labels.get(READINESS_LABEL);
        label.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    /// Returns the container's IP address, preferring IPv4. With host networking, this is the
    /// loopback address.
    fn address(&self) -> Option<IpAddr> {
        if self.host_config.network_mode == "host" {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        let networks = &self.network_settings.networks;
        let addresses = |pick: fn(&Network) -> &String| {
            // Prefer a network with a default gateway, because responses to clients leave through
            // the first such network.
            let routed = networks.values().filter(|network| !network.gateway.is_empty());
            routed.chain(networks.values()).find_map(|network| pick(network).parse().ok())
        };
        addresses(|network| &network.ipv4).or_else(|| addresses(|network| &network.ipv6))
    }

    /// Returns the address at which this host reaches each of the container's ports, keyed by
    /// container port.
    pub(super) fn port_addresses(&self) -> BTreeMap<u16, SocketAddr> {
        let Some(address) = self.address() else { return BTreeMap::new() };

        // The keys have the form `8080/tcp`.
        let exposed = self.config.exposed_ports.keys();
        let mut ports: Vec<u16> =
            exposed.filter_map(|port| port.split('/').next()?.parse().ok()).collect();
        ports.extend(&self.open_ports);
        if !address.is_loopback() {
            ports.push(SAME_PORT_AS_CLIENT);
        }
        ports.into_iter().map(|port| (port, SocketAddr::new(address, port))).collect()
    }

    /// Returns the PID of a process in the container's network namespace. Returns `None` if the
    /// container is not running or uses host networking.
    pub(super) fn network_namespace_pid(&self) -> Option<u32> {
        Some(self.state.pid).filter(|pid| *pid != 0 && self.host_config.network_mode != "host")
    }

    /// Returns the PID of the container's main process if the container is running with host
    /// networking.
    pub(super) fn host_network_pid(&self) -> Option<i32> {
        let pid = i32::try_from(self.state.pid).ok();
        pid.filter(|pid| *pid != 0 && self.host_config.network_mode == "host")
    }

    fn memory_limit_bytes(&self) -> Option<u64> {
        u64::try_from(self.host_config.memory).ok().filter(|bytes| *bytes > 0)
    }

    /// Returns the facts needed to measure this container's resource usage, or `None` if it lacks
    /// raptor's labels.
    pub(super) fn summary(&self) -> Option<ContainerSummary> {
        let network_mode = &self.host_config.network_mode;
        Some(ContainerSummary {
            task: self.task()?,
            id: self.id.clone(),
            pid: Some(self.state.pid).filter(|pid| *pid != 0),
            has_own_network: network_mode != "host" && !network_mode.starts_with("container:"),
            memory_limit_bytes: self.memory_limit_bytes(),
        })
    }

    /// Marks an exit that was caused by a shutdown or crash of the host, given the time at which
    /// the engine started. Servers exit with status 0 when their host shuts down, which would
    /// otherwise look like finished work.
    pub(super) fn mark_exit_before_engine_start(&mut self, started_at: Timestamp) {
        let is_earlier = time(&self.state.finished_at).is_some_and(|end| end < started_at);
        if self.state.status == "exited" && self.state.exit_code == 0 && is_earlier {
            "exited 0 before Docker was restarted".clone_into(&mut self.state.error);
        }
        // The engine assigns exit code 255 to containers that it finds dead when it starts.
        let began_earlier = time(&self.state.started_at).is_some_and(|start| start < started_at);
        self.lost_power = self.state.exit_code == 255 && began_earlier && !is_earlier;
    }

    /// Marks an exit with status 0 as caused by a stop signal, so that it does not count as
    /// finished work.
    pub(super) fn mark_stopped_by_signal(&mut self) {
        if self.state.status == "exited" && self.state.exit_code == 0 {
            "it was stopped manually".clone_into(&mut self.state.error);
            self.is_stopped = !self.state.out_of_memory;
        }
    }

    fn exit(&self) -> TaskExit {
        let State { exit_code, out_of_memory, error, finished_at, .. } = &self.state;
        let at = time(finished_at);
        let lacks_lease = error.contains(LEASE_MARKER);
        let lacks_file = [BOOT_MARKER, SECRETS_PATH].iter().any(|path| error.contains(path));
        if self.state.status == "exited" && (self.lost_power || lacks_file || lacks_lease) {
            let reason = Some(
                if lacks_lease { NO_LEASE_EXIT_REASON } else { "its machine has rebooted" }
                    .to_owned(),
            );
            return TaskExit { reason, at, ..TaskExit::default() };
        }
        // A reboot removes the pinned mounts, and a pinned mount stops working once a task has
        // deleted its file.
        if self.state.status == "exited" && error.contains(PINS_DIRECTORY) {
            let reason = Some("it is waiting for the agent to mount its paths again".to_owned());
            return TaskExit { reason, at, ..TaskExit::default() };
        }
        if *out_of_memory {
            let exit = describe_oom_exit(Some(*exit_code), self.memory_limit_bytes());
            return TaskExit { at, ..exit };
        }
        TaskExit {
            code: Some(*exit_code),
            reason: Some(error.clone()).filter(|error| !error.is_empty()),
            is_stopped: self.is_stopped,
            is_out_of_memory: false,
            at,
        }
    }

    /// Returns the status of the task in this container, or `None` if the container lacks raptor's
    /// labels.
    pub(super) fn status(&self, health: Health) -> Option<TaskStatus> {
        let phase = match self.state.status.as_str() {
            // A container that failed to start also has the state `created`, but with a non-zero
            // exit code.
            "created" if self.is_never_started() => TaskPhase::Starting,
            "running" | "paused" => TaskPhase::Running,
            "restarting" => TaskPhase::Restarting { exit: self.exit() },
            _ => TaskPhase::Exited { exit: self.exit() },
        };
        let unnamed = self.config.labels.get(UNNAMED_VOLUMES_LABEL);
        let namespace = &self.network_settings.sandbox_key;
        Some(TaskStatus {
            namespace: (!namespace.is_empty()).then(|| namespace.into()),
            id: self.task()?,
            revision: self.config.labels.get(REVISION_LABEL)?.as_str().into(),
            fingerprint: self
                .config
                .labels
                .get(FINGERPRINT_LABEL)
                .map_or("", String::as_str)
                .into(),
            phase,
            health,
            addresses: self.port_addresses(),
            is_listening: !self.open_ports.is_empty(),
            restarts: self.restart_count,
            started_at: time(&self.state.started_at),
            unnamed_volumes: unnamed
                .and_then(|json| serde_json::from_str(json).ok())
                .unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn container(state: &Value) -> Container {
        serde_json::from_value(json!({
            "Id": "0123", "Name": "/x", "RestartCount": 2, "State": state,
            "Config": {
                "Labels": {"raptor.task": "shop.web.1.4", "raptor.revision": "9f3c1a"},
                "ExposedPorts": {"80/tcp": {}, "53/udp": {}},
            },
            "HostConfig": {"NetworkMode": "shop_default", "Memory": 64 << 20},
            "NetworkSettings": {"Networks": {"shop_default": {"IPAddress": "172.18.0.2"}}},
        }))
        .unwrap()
    }

    #[test]
    fn container_is_converted_to_a_task_with_its_addresses() {
        let state = json!({"Status": "running", "StartedAt": "2026-12-22T23:53:31.123456789Z"});
        let status = container(&state).status(Health::Healthy).unwrap();
        assert_eq!((status.id.to_string().as_str(), status.restarts), ("shop.web.1.4", 2));
        assert_eq!(status.addresses[&80].to_string(), "172.18.0.2:80");
        assert_eq!(status.addresses[&53].to_string(), "172.18.0.2:53");
        assert_eq!(status.started_at.unwrap().to_string(), "2026-12-22T23:53:31.123Z");
    }

    #[test]
    fn exit_status_and_its_reason_are_kept() {
        let state = json!({"Status": "exited", "ExitCode": 137, "OOMKilled": true, "Error": ""});
        let TaskPhase::Exited { exit } = container(&state).status(Health::Starting).unwrap().phase
        else {
            panic!("not exited");
        };
        assert_eq!(exit.code, Some(137));
        assert_eq!(exit.reason.as_deref(), Some("killed for lack of memory (limit 64 MiB)"));
    }

    #[test]
    fn containers_of_others_are_no_tasks() {
        let bare = json!({"Id": "1", "State": {}, "Config": {"Labels": null}});
        let bare: Container = serde_json::from_value(bare).unwrap();
        assert_eq!(bare.status(Health::Starting), None);
    }
}
