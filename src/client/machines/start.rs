//! Starts the stopped agents and machines of a cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raptor_api::error::format_error_chain;
use raptor_api::{ApiClient, ClientError};
use raptor_machines::compute::{self, ComputeError, Driver, SecretLookup, local};
use raptor_machines::config::{Home, LoadedConfig};
use raptor_machines::executor::create;
use raptor_machines::initialise;
use raptor_machines::provision::service::restart_script;
use raptor_machines::ssh::{HostError, InstallPaths, Script};
use raptor_model::sections::{CLUSTER_SECTION, CONFIG_SECTION, MACHINES_SECTION, SECRETS_SECTION};
use raptor_model::timeouts::DRIVER_LIST_TIMEOUT;
use raptor_model::{ClusterId, Genesis, Machine, MachineRecords, Member, Name, Status};
use raptor_sys::files::subdirectories;
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;
use tokio::time::timeout;

use crate::configuration::{self, trust};
use crate::connect::agent::error::FailureCause;
use crate::connect::agent::{self, Connection};
use crate::connect::contexts::Context;
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::connect::ssh_login;
use crate::error::{CommandError, format_distinct_causes};
use crate::secrets;
use crate::session::Session;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long started agents may take to find each other.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

const START_INTERVAL: Duration = Duration::from_millis(100);

/// An agent or a machine that is not running, classified by how it can be started.
#[derive(Clone)]
enum StoppedAgent {
    /// An installed agent with this home directory, which the init system of this machine starts.
    Service(PathBuf),
    /// An agent that raptor's own supervisor starts in this home directory.
    Supervised(PathBuf),
    /// An agent on another host, which is started over SSH.
    Remote(SshEndpoint),
    /// A machine that is powered off, which its driver starts.
    Machine(StoppedMachine),
}

/// The reason why an agent or a machine has not started.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("sh: {0}")]
    Shell(std::io::Error),
    #[error("{stderr}")]
    Script { stderr: String },
    #[error("{stderr} (try `sudo raptor agent start`)")]
    UnprivilegedScript { stderr: String },
    #[error("{0:#}")]
    Supervisor(anyhow::Error),
    #[error("{0}")]
    Login(FailureCause),
    #[error("{}", format_error_chain(&.0.cause))]
    Ssh(HostError),
    #[error(transparent)]
    Socket(ClientError),
    #[error("{log_line}")]
    Exited { log_line: String },
    #[error("it is still not responding after {} s; see its log: {}", START_TIMEOUT.as_secs(), .log_file.display())]
    TimedOut { log_file: PathBuf },
    #[error("raptor cannot start machines on {driver}: start {machine} there")]
    CannotPowerOn { driver: String, machine: String },
    #[error("{}", format_distinct_causes(.0))]
    Driver(ComputeError),
}

/// The result of starting one agent or machine.
#[derive(Debug, Serialize)]
pub struct StartResult {
    agent: String,
    /// The reason why it has not started. `None` on success.
    pub error: Option<String>,
}

impl StoppedAgent {
    /// Returns the name under which messages refer to the agent or machine.
    fn label(&self) -> String {
        match self {
            Self::Service(home) | Self::Supervised(home) => home.display().to_string(),
            Self::Remote(ssh) => ssh.destination.to_string(),
            Self::Machine(off) => off.title(),
        }
    }

    async fn start(&self, session: &Session) -> Result<(), StartError> {
        match self {
            Self::Service(home) => {
                start_service().await?;
                wait_until_ready(&Home::new(home), None).await
            }
            Self::Supervised(home) => {
                let home = Home::new(home);
                let log_start =
                    create::start_local_supervisor(&home).map_err(StartError::Supervisor)?;
                wait_until_ready(&home, Some(log_start)).await
            }
            Self::Remote(ssh) => start_remote(session, ssh).await,
            Self::Machine(off) => off.start().await,
        }
    }
}

/// The dry-run plan of `raptor agent start`.
#[derive(Debug, Serialize)]
pub struct StartPlan {
    /// The agents and machines that may have to be started.
    pub start: Vec<String>,
}

/// The result of `raptor agent start`.
#[derive(Debug, Serialize)]
pub struct Started {
    /// The result for each agent or machine that the command tried to start.
    pub started: Vec<StartResult>,
    /// The members afterwards, or the error if no agent is reachable.
    #[serde(skip)]
    pub members: Result<Vec<Member>, CommandError>,
    /// The members that should be running now, but are not alive.
    pub down: Vec<Name>,
}

/// Lists everything that may have to be started. [`perform`] skips the remote agents if an earlier
/// step makes a member reachable.
///
/// # Errors
///
/// Fails if the cluster's configuration or secrets cannot be loaded.
pub async fn plan(session: &Session, context: Option<Context>) -> Result<StartPlan, CommandError> {
    let mut stopped = stopped_local_agents(session, context.as_ref());
    let connection = agent::open_if_any(session).await.ok().flatten();
    let off = stopped_machines(session, context.as_ref(), connection.as_ref()).await?;
    stopped.extend(off.into_iter().map(StoppedAgent::Machine));
    stopped.extend(remote_agents(context.as_ref()));
    Ok(StartPlan { start: stopped.iter().map(StoppedAgent::label).collect() })
}

/// Starts the stopped agents on this host, then the powered-off machines, and finally the remote
/// agents if no member is reachable yet. The result reports each failure to start.
///
/// # Errors
///
/// Fails if the cluster's configuration or secrets cannot be loaded.
pub async fn perform(session: &Session, context: Option<Context>) -> Result<Started, CommandError> {
    let context = context.as_ref();
    let mut started = start_all(session, &stopped_local_agents(session, context)).await;
    let mut connection = agent::open_if_any(session).await;
    let member = connection.as_ref().ok().and_then(Option::as_ref);
    let off = stopped_machines(session, context, member).await?;

    if !off.is_empty() {
        let machines: Vec<_> = off.iter().cloned().map(StoppedAgent::Machine).collect();
        let results = start_all(session, &machines).await;
        let back = off.iter().zip(&results).filter(|(_, started)| started.error.is_none());
        let names = back.map(|(off, _)| off.machine.name.clone()).collect();
        connection = wait_for_members(session, &names).await;
        started.extend(results);
    }

    let remote = remote_agents(context);
    if !matches!(connection, Ok(Some(_))) && !remote.is_empty() {
        started.extend(start_all(session, &remote).await);
        connection = agent::open_if_any(session).await;
    }

    // On a machine that is only a member, its own agent is all that was asked for.
    let is_own_only = context.is_none() && !started.is_empty();
    let is_awaited = !is_own_only && started.iter().any(|result| result.error.is_none());
    let settle_timeout = if is_awaited { SETTLE_TIMEOUT } else { Duration::ZERO };
    let members = match connection {
        Ok(Some(connection)) => settled_members(&connection, settle_timeout).await,
        Ok(None) => Err(agent::no_endpoint_error(session).into()),
        Err(error) => Err(error),
    };
    let down =
        members.iter().flatten().filter(|member| !is_own_only && member.status != Status::Alive);
    let down = down.map(|member| member.name.clone()).collect();
    Ok(Started { started, members, down })
}

/// Returns the members as soon as all are alive, or when `settle_timeout` has passed.
async fn settled_members(
    connection: &Connection,
    settle_timeout: Duration,
) -> Result<Vec<Member>, CommandError> {
    let deadline = Instant::now() + settle_timeout;
    loop {
        let members = connection.client.members().await?;
        if members.iter().all(|member| member.status == Status::Alive) || Instant::now() >= deadline
        {
            return Ok(members);
        }
        tokio::time::sleep(START_INTERVAL).await;
    }
}

async fn start_all(session: &Session, stopped: &[StoppedAgent]) -> Vec<StartResult> {
    let each = stopped.iter().map(|stopped| async move {
        let agent = stopped.label();
        let what = if matches!(stopped, StoppedAgent::Machine(_)) { "it" } else { "its agent" };
        session.note(&format!("{agent}: starting {what}"));
        let error =
            announce_if_slow(&format!("{agent} to start"), stopped.start(session)).await.err();
        let error = error.map(|error| error.to_string());
        if let Some(error) = &error {
            session.note(&format!("{agent}: cannot start {what}: {error}"));
        }
        StartResult { agent, error }
    });
    join_all(each).await
}

/// Returns the agents of this home directory and of its `local` machines that are not running.
fn stopped_local_agents(session: &Session, context: Option<&Context>) -> Vec<StoppedAgent> {
    let home = Home::new(&session.home);
    let is_stopped = |home: &Home| {
        let member = match initialise::load_key_and_machine_file(home) {
            Ok((_, machine)) if machine.evicted || machine.copied => None,
            Ok((_, machine)) => machine.genesis,
            // The agent reports what is damaged.
            Err(_) => return home.identity_file().exists() && !local::is_running(home.root()),
        };
        let is_selected = match (&session.cluster, member) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(name), Some(genesis)) => genesis.name == *name,
        };
        is_selected && !local::is_running(home.root()) && !accepts_connections(home)
    };

    let mut stopped = Vec::new();
    if is_stopped(&home) {
        let layout = InstallPaths::default();
        let is_installed = home.root() == Path::new(&layout.home())
            && Path::new(&layout.install_directory()).symlink_metadata().is_ok();
        let path = home.root().to_owned();
        stopped.push(if is_installed {
            StoppedAgent::Service(path)
        } else {
            StoppedAgent::Supervised(path)
        });
    }

    let wanted = session.cluster.as_ref().and(context);
    let wanted = wanted.and_then(|context| context.genesis.as_ref());
    let clusters = match wanted {
        Some(genesis) => vec![home.machines_directory().join(genesis.cluster_id().to_string())],
        None => visible_directories(&home.machines_directory()),
    };
    let machines = clusters.iter().flat_map(|cluster| visible_directories(cluster)).map(Home::new);
    let machines = machines.filter(is_stopped);
    stopped.extend(machines.map(|machine| StoppedAgent::Supervised(machine.root().to_owned())));
    stopped
}

/// Returns whether an agent listens on the socket of `home`. This also detects an agent without a
/// supervisor, as with `raptor agent run`.
fn accepts_connections(home: &Home) -> bool {
    std::os::unix::net::UnixStream::connect(home.socket_file()).is_ok()
}

/// Returns the subdirectories of `path`, except hidden ones, which are not machines.
fn visible_directories(path: &Path) -> Vec<PathBuf> {
    let mut directories = subdirectories(path).unwrap_or_default();
    directories.retain(|directory| {
        directory.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b"."))
    });
    directories
}

/// Returns the agents on the SSH hosts in `context`, whether or not they are running.
fn remote_agents(context: Option<&Context>) -> Vec<StoppedAgent> {
    let known = context.into_iter().flat_map(|context| &context.connections);
    let endpoints = known.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(ssh) => Some(StoppedAgent::Remote(ssh.clone())),
        Endpoint::Unix(_) | Endpoint::Spawned { .. } => None,
    });
    endpoints.collect()
}

async fn start_service() -> Result<(), StartError> {
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", &restart_script(&InstallPaths::default())]).stdin(Stdio::null());
    let output = shell.output().await.map_err(StartError::Shell)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    if rustix::process::geteuid().is_root() {
        Err(StartError::Script { stderr })
    } else {
        Err(StartError::UnprivilegedScript { stderr })
    }
}

async fn start_remote(session: &Session, ssh: &SshEndpoint) -> Result<(), StartError> {
    let (host, sudo) = ssh_login::open_host(session, ssh).await.map_err(StartError::Login)?;
    let mut script = Script::new("starting the agent", restart_script(&InstallPaths::default()));
    script.sudo = sudo;

    let output = host.script(script).await.map_err(StartError::Ssh)?;
    if output.status == 0 {
        return Ok(());
    }
    Err(StartError::Script { stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned() })
}

/// Waits until the agent of `home` responds. If the agent exits, the error is the reason in its
/// log, which is read from the offset `log_start`.
async fn wait_until_ready(home: &Home, log_start: Option<u64>) -> Result<(), StartError> {
    let client = ApiClient::new(&home.socket_file()).map_err(StartError::Socket)?;
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        if client.status().await.is_ok() {
            return Ok(());
        }
        let fault = log_start.and_then(|start| create::startup_error_in(&home.log_file(), start));
        if let Some(fault) = fault {
            return Err(StartError::Exited { log_line: fault });
        }
        tokio::time::sleep(START_INTERVAL).await;
    }
    Err(StartError::TimedOut { log_file: home.log_file() })
}

/// How long a started machine may take until the members see it.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);

const RETURN_INTERVAL: Duration = Duration::from_millis(500);

/// The compute type whose machines are just processes. Their agents are started instead of powering
/// them on.
const LOCAL: &str = "local";

#[derive(Clone)]
struct StoppedMachine {
    driver: Arc<dyn Driver>,
    machine: Machine,
}

impl StoppedMachine {
    fn title(&self) -> String {
        format!("{} on {}", self.machine.name, self.driver.name())
    }

    async fn start(&self) -> Result<(), StartError> {
        match self.driver.power_on(&self.machine).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(StartError::CannotPowerOn {
                driver: self.driver.name().to_owned(),
                machine: self.machine.id.clone(),
            }),
            Err(error) => Err(StartError::Driver(error)),
        }
    }
}

/// Returns the cluster's powered-off machines. With a `connection`, the cluster's document says
/// which machines to look for.
async fn stopped_machines(
    session: &Session,
    context: Option<&Context>,
    connection: Option<&Connection>,
) -> Result<Vec<StoppedMachine>, CommandError> {
    let known = context.and_then(|context| context.genesis.as_ref());
    let cluster = connection.map(|connection| connection.status.cluster_id);
    let Some(cluster) = cluster.or_else(|| known.map(Genesis::cluster_id)) else {
        return Ok(Vec::new());
    };

    let mut records = None;
    let mut secrets = compute::no_secrets();
    let mut document = None;
    if let Some(connection) = connection {
        let current = connection
            .client
            .sections(&[CLUSTER_SECTION, CONFIG_SECTION, MACHINES_SECTION, SECRETS_SECTION])
            .await?;
        // Include members that still count as alive, because the others notice a stop only after
        // some seconds.
        let mut wanted = current.machines();
        wanted.retain(|_, record| {
            record.lifecycle.pending_removal().is_none() && record.node.is_some()
        });
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        secrets = secrets::decryptor(session, &current, cluster)?;
        records = Some(wanted);
        document = Some(current);
    }

    let loaded = trust::confirm_and_load_config(session, document.as_ref(), |setting| {
        trust::is_for_drivers(setting)
            && document.as_ref().is_some_and(|document| trust::is_for_machines(document, setting))
    });
    let loaded = loaded.await?;

    let is_selected = |compute_type: &String| {
        let has_machines = |records: &MachineRecords| {
            records.values().any(|record| record.compute_type == *compute_type)
        };
        compute_type != LOCAL && records.as_ref().is_none_or(has_machines)
    };
    let compute_types = loaded.config.compute_types.keys().filter(|name| is_selected(name));
    let lists = compute_types
        .map(|name| stopped_of_compute_type(session, &loaded, name, &secrets, cluster));
    let listed = join_all(lists).await.into_iter().flatten();
    let is_wanted = |off: &StoppedMachine| {
        records.as_ref().is_none_or(|records| records.contains_key(&off.machine.request_id))
    };
    Ok(listed.filter(is_wanted).collect())
}

/// Returns the powered-off machines of one compute type, or none if its driver cannot list them.
async fn stopped_of_compute_type(
    session: &Session,
    loaded: &LoadedConfig,
    compute_type: &str,
    secrets: &SecretLookup,
    cluster: ClusterId,
) -> Vec<StoppedMachine> {
    let opened =
        configuration::open_driver(session, &loaded.config, compute_type, Arc::clone(secrets));
    let Ok(driver) = opened else { return Vec::new() };
    let machines = match timeout(DRIVER_LIST_TIMEOUT, driver.list(cluster)).await {
        Ok(Ok(machines)) => machines,
        Ok(Err(error)) => {
            session.detail(&format!("{compute_type}: {}", format_distinct_causes(&error)));
            return Vec::new();
        }
        Err(_) => {
            let seconds = DRIVER_LIST_TIMEOUT.as_secs();
            session.detail(&format!("{compute_type}: no response within {seconds} s"));
            return Vec::new();
        }
    };
    let off = machines.into_iter().filter(|machine| !machine.running);
    off.map(|machine| StoppedMachine { driver: Arc::clone(&driver), machine }).collect()
}

/// Waits until the machines in `names` are alive members again, or until a timeout. Returns the
/// result of the last attempt to connect.
async fn wait_for_members(
    session: &Session,
    names: &BTreeSet<Name>,
) -> Result<Option<Connection>, CommandError> {
    let deadline = Instant::now() + RETURN_TIMEOUT;
    loop {
        let opened = agent::open_if_any(session).await;
        let members = match &opened {
            Ok(Some(connection)) => connection.client.members().await.unwrap_or_default(),
            _ => Vec::new(),
        };
        let back = members.iter().filter(|member| member.status == Status::Alive);
        let count = back.filter(|member| names.contains(&member.name)).count();
        if count == names.len() || Instant::now() >= deadline {
            return opened;
        }
        tokio::time::sleep(RETURN_INTERVAL).await;
    }
}
