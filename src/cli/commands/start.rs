//! `raptor start`

mod machines;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use futures_util::future::join_all;
use raptor_api::ApiClient;
use raptor_machines::compute::local::supervisor;
use raptor_machines::config::Home;
use raptor_machines::executor::local_machine;
use raptor_machines::initialise;
use raptor_machines::provision::service::restart_script;
use raptor_machines::ssh::InstallPaths;
use raptor_model::Status;
use serde::Serialize;

use crate::cli::commands::clean;
use crate::cli::commands::start::machines::StoppedMachine;
use crate::cli::connect::{Context, Endpoint, SshEndpoint, agent};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::restart_agents;
use crate::cli::output::members::print_members;
use crate::cli::output::{print_json, unless_closed};

/// Time limit for a started agent to answer.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between two attempts to reach it.
const START_INTERVAL: Duration = Duration::from_millis(100);

/// Start agents and machines that are not running, for example after a reboot
///
/// Starts this machine's agent and all `local` members of this home, then the cluster's stopped containers
/// and Vagrant machines. If no member answers then, it also starts the agents of the members that this home
/// reaches over SSH. Running agents are not touched.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor start
  raptor start --dry-run
  sudo raptor start            on a machine that was added with `raptor slave`")]
pub struct StartArguments {}

/// An agent that is not running, and how to start it.
#[derive(Clone)]
enum StoppedAgent {
    /// The init system of this machine starts it.
    Service(PathBuf),
    /// raptor's own supervisor starts it in this home.
    Supervised(PathBuf),
    /// A command over SSH starts it.
    Remote(SshEndpoint),
    /// Its machine is stopped.
    Machine(StoppedMachine),
}

/// Result for one agent.
#[derive(Debug, Serialize)]
struct StartResult {
    agent: String,
    error: Option<String>,
}

impl StoppedAgent {
    fn agent(&self) -> String {
        match self {
            Self::Service(home) | Self::Supervised(home) => home.display().to_string(),
            Self::Remote(way) => way.destination.to_string(),
            Self::Machine(off) => off.title(),
        }
    }

    async fn start(&self, globals: &GlobalOptions) -> Result<(), String> {
        match self {
            Self::Service(home) => {
                start_service().await?;
                wait_until_ready(&Home::new(home), None).await
            }
            Self::Supervised(home) => {
                let home = Home::new(home);
                let log_start = local_machine::start(&home);
                let log_start = log_start.map_err(|error| format!("{error:#}"))?;
                wait_until_ready(&home, Some(log_start)).await
            }
            Self::Remote(way) => restart_agents::start(globals, way).await,
            Self::Machine(off) => off.start().await,
        }
    }
}

/// Starts the agents that are not running, and shows the members.
///
/// # Errors
/// This home knows no member, or none of its agents can be started.
pub async fn run(globals: &GlobalOptions) -> Result<ExitStatus, CliError> {
    let contexts = agent::read_contexts(globals)?;
    let name = globals.cluster.as_ref().or(contexts.current.as_ref());
    let context = name.and_then(|name| contexts.contexts.get(name));
    let stopped = stopped_here(globals, context);
    let remote = remote(context);
    if globals.dry_run {
        let connection = agent::open_if_any(globals).await.ok().flatten();
        let off = machines::find(globals, context, connection.as_ref()).await?;
        let off = off.into_iter().map(StoppedAgent::Machine).collect();
        let stopped = [stopped, off, remote].concat();
        let agents: Vec<String> = stopped.iter().map(StoppedAgent::agent).collect();
        let lines: Vec<String> = agents.iter().map(|agent| format!("start {agent}\n")).collect();
        globals.print_plan(&lines.concat(), &serde_json::json!({ "start": agents }))?;
        return Ok(ExitStatus::DONE);
    }
    let mut started = start_all(globals, &stopped).await;
    let mut connection = agent::open_if_any(globals).await;
    let member = connection.as_ref().ok().and_then(Option::as_ref);
    let off = machines::find(globals, context, member).await?;
    if !off.is_empty() {
        let machines: Vec<_> = off.iter().cloned().map(StoppedAgent::Machine).collect();
        let these = start_all(globals, &machines).await;
        let back = off.iter().zip(&these).filter(|(_, started)| started.error.is_none());
        let names = back.map(|(off, _)| off.machine.name.clone()).collect();
        connection = machines::wait_for(globals, &names).await;
        started.extend(these);
    }
    if !matches!(connection, Ok(Some(_))) && !remote.is_empty() {
        started.extend(start_all(globals, &remote).await);
        connection = agent::open_if_any(globals).await;
    }
    let failed = started.iter().filter(|one| one.error.is_some()).count();
    let status = ExitStatus::of_failures(failed, started.len());
    if globals.format.is_json() {
        unless_closed(print_json(&serde_json::json!({ "started": started })))?;
        return Ok(status);
    }
    let connection = connection?.ok_or_else(|| CliError::from(agent::none(globals)))?;
    let members = connection.client.members().await?;
    if started.is_empty() {
        let silent = members.iter().filter(|member| member.status != Status::Alive);
        let silent: Vec<&str> = silent.map(|member| member.name.as_str()).collect();
        globals.note(&if silent.is_empty() {
            "all agents are running".to_owned()
        } else {
            format!(
                "still not running; run `raptor start` on these machines: {}",
                silent.join(", ")
            )
        });
    }
    print_members(globals.format, members, SystemTime::now().into())?;
    Ok(status)
}

async fn start_all(globals: &GlobalOptions, stopped: &[StoppedAgent]) -> Vec<StartResult> {
    let each = stopped.iter().map(|one| async move {
        let agent = one.agent();
        let what = if matches!(one, StoppedAgent::Machine(_)) { "it" } else { "its agent" };
        globals.note(&format!("{agent}: starting {what}"));
        let error = one.start(globals).await.err();
        if let Some(error) = &error {
            globals.note(&format!("{agent}: cannot start {what}: {error}"));
        }
        StartResult { agent, error }
    });
    join_all(each).await
}

/// The agents of this home and of its `local` machines that are not running.
fn stopped_here(globals: &GlobalOptions, context: Option<&Context>) -> Vec<StoppedAgent> {
    let home = Home::new(&globals.home);
    let is_stopped = |home: &Home| {
        let member = match initialise::load(home) {
            Ok((_, machine)) if machine.evicted || machine.copied => None,
            Ok((_, machine)) => machine.genesis,
            // The agent reports what is damaged.
            Err(_) => return home.identity_file().exists() && !supervisor::is_running(home.root()),
        };
        let is_meant = match (&globals.cluster, member) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(name), Some(genesis)) => genesis.name == *name,
        };
        is_meant && !supervisor::is_running(home.root()) && !is_locked(home)
    };
    let mut stopped = Vec::new();
    if is_stopped(&home) {
        let layout = InstallPaths::default();
        let is_installed = home.root() == Path::new(&layout.home())
            && Path::new(&layout.library()).symlink_metadata().is_ok();
        let path = home.root().to_owned();
        stopped.push(if is_installed {
            StoppedAgent::Service(path)
        } else {
            StoppedAgent::Supervised(path)
        });
    }
    let wanted = globals.cluster.as_ref().and(context);
    let wanted = wanted.and_then(|context| context.genesis.as_ref());
    let clusters = match wanted {
        Some(genesis) => vec![home.machines_folder().join(genesis.cluster_id().to_string())],
        None => folders(&home.machines_folder()),
    };
    let machines = clusters.iter().flat_map(|cluster| folders(cluster)).map(Home::new);
    let machines = machines.filter(is_stopped);
    stopped.extend(machines.map(|machine| StoppedAgent::Supervised(machine.root().to_owned())));
    stopped
}

/// True if an agent without a supervisor runs in the home, as with `raptor agent run`.
fn is_locked(home: &Home) -> bool {
    std::os::unix::net::UnixStream::connect(home.socket_file()).is_ok()
}

/// The folders in `path`, without hidden ones: those are no machines.
fn folders(path: &Path) -> Vec<PathBuf> {
    let mut folders = clean::folders(path).unwrap_or_default();
    folders.retain(|folder| {
        folder.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b"."))
    });
    folders
}

/// The members that this home reaches over SSH.
fn remote(context: Option<&Context>) -> Vec<StoppedAgent> {
    let known = context.into_iter().flat_map(|context| &context.connections);
    let ways = known.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(way) => Some(StoppedAgent::Remote(way.clone())),
        Endpoint::Unix(_) | Endpoint::Spawned { .. } => None,
    });
    ways.collect()
}

async fn start_service() -> Result<(), String> {
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", &restart_script(&InstallPaths::default())]).stdin(Stdio::null());
    let output = shell.output().await.map_err(|error| format!("sh: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let words = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    let hint = if rustix::process::geteuid().is_root() { "" } else { " (try `sudo raptor start`)" };
    Err(format!("{words}{hint}"))
}

/// Waits until the agent of `home` answers. If it ends, the error is the reason in its log, read from
/// `log_start` on.
async fn wait_until_ready(home: &Home, log_start: Option<u64>) -> Result<(), String> {
    let client = ApiClient::new(&home.socket_file()).map_err(|error| error.to_string())?;
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        if client.status().await.is_ok() {
            return Ok(());
        }
        let fault =
            log_start.and_then(|start| local_machine::startup_error_in(&home.log_file(), start));
        if let Some(fault) = fault {
            return Err(fault);
        }
        tokio::time::sleep(START_INTERVAL).await;
    }
    let seconds = START_TIMEOUT.as_secs();
    Err(format!("it does not answer after {seconds} s; see its log: {}", home.log_file().display()))
}
