//! Checks the health of running containers, and finds their open ports. raptor does not use the
//! engine's health checks, because they would only begin after 30 seconds.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use raptor_model::Health;
use raptor_model::service::HealthTest;
use raptor_sys::clock::wall_clock;
use raptor_sys::docker::{DockerError, Engine};
use raptor_sys::freezer::Freezer;
use raptor_sys::process::are_sockets_outside_container;
use raptor_sys::sockets::{self, Socket};
use raptor_sys::sync::lock;
use raptor_sys::task::{spawn, spawn_blocking};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::docker::status::{Container, ReadinessCheck};
use crate::health::{
    HealthSchedule, accepts_connections, monitor, monitor_ports, responds_to_http,
};

/// How long a restarted agent waits for the first health results, so that running tasks do not
/// appear to be starting.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(3);

const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long after a container's start raptor verifies that its process exists.
///
/// A busy engine may report a container as running for seconds after its process has exited. After
/// this time raptor trusts the engine, because the process may be in a PID namespace that the agent
/// cannot see.
const ENGINE_LAG_MAX: Duration = Duration::from_secs(10);
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct HealthMonitors {
    /// The monitor of each running container, keyed by container ID.
    monitors: Mutex<BTreeMap<String, HealthMonitor>>,
}

#[derive(Debug)]
struct HealthMonitor {
    /// The start time of the monitored container. A different value means that the container has
    /// restarted.
    start: String,
    health: watch::Receiver<Health>,
    task: JoinHandle<()>,
}

impl Drop for HealthMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl HealthMonitors {
    /// Starts a monitor for each running container in `all` that has none, and stops all other
    /// monitors.
    pub(super) fn update(&self, engine: &Engine, all: &[Container], changes: &watch::Sender<()>) {
        let mut monitors = lock(&self.monitors);
        monitors.retain(|id, monitor| {
            let mut running = all.iter().filter(|container| container.is_running());
            running.any(|found| found.id == *id && found.raw_start_time() == monitor.start)
        });
        for container in all.iter().filter(|container| container.is_running()) {
            monitors.entry(container.id.clone()).or_insert_with(|| {
                let (sender, health) = watch::channel(Health::Starting);
                let engine = engine.clone();
                let found = container.clone();
                let changes = changes.clone();
                let task = spawn(async move {
                    let notify = |health| {
                        sender.send_replace(health);
                        changes.send_replace(());
                    };
                    check(&engine, &found, notify).await;
                });
                HealthMonitor { start: container.raw_start_time().to_owned(), health, task }
            });
        }
    }

    pub(super) fn health(&self, container: &Container) -> Health {
        let monitors = lock(&self.monitors);
        monitors.get(&container.id).map_or(Health::Starting, |monitor| *monitor.health.borrow())
    }

    /// Waits until every monitor has its first result, or until [`ADOPTION_TIMEOUT`] expires.
    pub(super) async fn wait_for_first_results(&self) {
        let receivers: Vec<watch::Receiver<Health>> = {
            let monitors = lock(&self.monitors);
            monitors.values().map(|monitor| monitor.health.clone()).collect()
        };
        let first = join_all(receivers.into_iter().map(|mut health| async move {
            // An error means that the monitor has finished, in which case its result is already
            // available.
            let _ = health.wait_for(|health| *health != Health::Starting).await;
        }));
        let _ = tokio::time::timeout(ADOPTION_TIMEOUT, first).await;
    }
}

async fn check(engine: &Engine, container: &Container, notify: impl Fn(Health)) {
    let ReadinessCheck { check, port, other_ports } = container.readiness();
    let known = container.port_addresses();
    let addresses: Vec<_> =
        port.iter().chain(&other_ports).filter_map(|port| known.get(port).copied()).collect();
    let test = || async {
        match &check.test {
            HealthTest::Default | HealthTest::Disabled => {
                let each = addresses
                    .iter()
                    .map(|address| container_accepts_connections(container, *address));
                join_all(each).await.contains(&true)
            }
            HealthTest::Command(argv) => {
                succeeds(engine, &container.id, argv).await.unwrap_or(false)
            }
            HealthTest::Shell(line) => {
                let argv = ["/bin/sh".to_owned(), "-c".to_owned(), line.clone()];
                succeeds(engine, &container.id, &argv).await.unwrap_or(false)
            }
            HealthTest::Http(path) => match addresses.first() {
                Some(address) => responds_to_http(*address, path).await,
                None => false,
            },
        }
    };
    if !matches!(check.test, HealthTest::Default | HealthTest::Disabled) {
        monitor(HealthSchedule::new(&check), test, notify).await;
    } else if addresses.is_empty() {
        monitor_start(container.time_since_start(wall_clock()), || container.has_process(), notify)
            .await;
    } else {
        let is_listening = || listens(container.network_namespace_pid(), addresses.clone());
        monitor_ports(test, is_listening, notify).await;
    }
}

/// Reports a container that has neither a health check nor a port as healthy, unless its process
/// exits right after starting. Otherwise a deploy would mistake a crashing service for a working
/// one.
async fn monitor_start(age: Duration, has_process: impl Fn() -> bool, notify: impl Fn(Health)) {
    let deadline = tokio::time::Instant::now() + ENGINE_LAG_MAX.saturating_sub(age);
    let mut last = Health::Starting;
    loop {
        let is_over = deadline <= tokio::time::Instant::now();
        let health = if is_over || has_process() { Health::Healthy } else { Health::Starting };
        if std::mem::replace(&mut last, health) != health {
            notify(health);
        }
        if is_over {
            return;
        }
        tokio::time::sleep(PROCESS_POLL_INTERVAL).await;
    }
}

/// Returns whether the container itself accepts connections at `address`. With host networking,
/// another process may hold the port and keep the container from binding it.
async fn container_accepts_connections(container: &Container, address: SocketAddr) -> bool {
    if !accepts_connections(address).await {
        return false;
    }
    let Some(pid) = container.host_network_pid() else { return true };
    let is_other =
        move || are_sockets_outside_container(pid, &sockets::tcp_listeners_at(address.port()));
    !spawn_blocking(is_other).await.unwrap_or(false)
}

/// Returns whether a socket listens on the port of one of `addresses`, in the network namespace of
/// `pid`, or in the host's if `pid` is `None`.
async fn listens(pid: Option<u32>, addresses: Vec<SocketAddr>) -> bool {
    let look = move || {
        listening_sockets(pid.unwrap_or_else(std::process::id))
            .filter(|socket| pid.is_none() || !socket.is_loopback)
            .any(|socket| addresses.iter().any(|address| address.port() == socket.port))
    };
    spawn_blocking(look).await.unwrap_or(false)
}

async fn succeeds(engine: &Engine, container: &str, argv: &[String]) -> Result<bool, DockerError> {
    if let Some(has_succeeded) = exec(engine, container, argv).await? {
        return Ok(has_succeeded);
    }

    // No command starts while the container is paused for a snapshot, and the engine does not know
    // of that pause. The health check's timeout cancels this loop.
    while is_paused(container).await {
        tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
    }
    Ok(exec(engine, container, argv).await? == Some(true))
}

async fn is_paused(container: &str) -> bool {
    let id = container.to_owned();
    let look = move || Freezer::of_container(&id).is_some_and(|freezer| freezer.is_frozen());
    spawn_blocking(look).await.unwrap_or(false)
}

/// Runs `argv` in the container, and returns whether it exited with status 0. Returns `None` if the
/// engine could not start it.
async fn exec(
    engine: &Engine,
    container: &str,
    argv: &[String],
) -> Result<Option<bool>, DockerError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct CreatedExec {
        id: String,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct FinishedExec {
        exit_code: Option<i32>,
        #[serde(default)]
        pid: u32,
    }
    let path = format!("/containers/{container}/exec");
    // Attach to the output, because its end shows that the command has exited.
    let body = json!({"Cmd": argv, "AttachStdout": true, "AttachStderr": true});
    let CreatedExec { id } =
        engine.call(Method::POST, &path, Some(&body)).await?.json(&path).await?;
    let body = json!({"Detach": false, "Tty": false});
    let mut response = engine.call(Method::POST, &format!("/exec/{id}/start"), Some(&body)).await?;
    while response.next_chunk().await?.is_some() {}

    Ok(match engine.get(&format!("/exec/{id}/json")).await? {
        // The engine invents such a status for a command that never had a process.
        Some(FinishedExec { exit_code: Some(126..), pid: 0 }) => None,
        Some(FinishedExec { exit_code, .. }) => Some(exit_code == Some(0)),
        None => Some(false),
    })
}

/// How long a container's open ports are cached. This is shorter than the interval at which a new
/// task is polled.
const OPEN_PORTS_LIFETIME: Duration = Duration::from_millis(900);

/// A cache of the ports on which containers listen, which their images need not declare.
///
/// To list them, the kernel walks all sockets of the host, which takes 50 ms under load. The agent
/// therefore caches the result, and reads it on a separate thread.
#[derive(Debug, Default)]
pub(super) struct ListeningPortsCache {
    /// The last reading for each container, keyed by the PID of its main process.
    known: BTreeMap<u32, PortReading>,
}

#[derive(Debug)]
struct PortReading {
    at: Instant,
    health: Health,
    ports: Vec<u16>,
}

impl ListeningPortsCache {
    /// Returns the listening TCP ports in the network namespace of `pid`. A change of `health`
    /// bypasses the cache, because the container may have opened or closed ports.
    pub(super) async fn ports_of_process(&mut self, pid: u32, health: Health) -> Vec<u16> {
        self.known.retain(|_, reading| reading.at.elapsed() < OPEN_PORTS_LIFETIME);
        if let Some(reading) = self.known.get(&pid)
            && reading.health == health
        {
            return reading.ports.clone();
        }

        let ports = spawn_blocking(move || read_open_ports(pid)).await.unwrap_or_default();
        self.known.insert(pid, PortReading { at: Instant::now(), health, ports: ports.clone() });
        ports
    }
}

fn read_open_ports(pid: u32) -> Vec<u16> {
    listening_sockets(pid).filter(|socket| !socket.is_loopback).map(|socket| socket.port).collect()
}

fn listening_sockets(pid: u32) -> impl Iterator<Item = Socket> {
    // Ignore errors, because the process may have exited.
    let open = move |table| File::open(format!("/proc/{pid}/net/{table}")).ok();
    let tables = ["tcp", "tcp6"].into_iter().filter_map(open);
    tables.flat_map(|table| sockets::parse_listening(BufReader::new(table)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each health report with its time in seconds, for a container that is `age` seconds
    /// old and whose process exits after `lives` more seconds.
    async fn reports(age: u64, lives: u64) -> Vec<(u64, Health)> {
        let began = tokio::time::Instant::now();
        let found = Mutex::new(Vec::new());
        let seconds = || began.elapsed().as_secs();
        let notify = |health| lock(&found).push((seconds(), health));
        monitor_start(Duration::from_secs(age), || seconds() < lives, notify).await;
        found.into_inner().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn new_container_without_a_process_is_not_healthy_although_its_engine_says_that_it_runs()
    {
        use Health::{Healthy, Starting};
        assert_eq!(reports(0, 60).await, [(0, Healthy)]);
        assert_eq!(reports(0, 1).await, [(0, Healthy), (1, Starting), (10, Healthy)]);
        assert_eq!(reports(3, 0).await, [(7, Healthy)]);
        assert_eq!(reports(60, 0).await, [(0, Healthy)]);
    }
}
