//! `raptor agent`: controls the daemon that runs on every machine, and runs the daemon's helper
//! processes.

use std::fs::File;
use std::io::{BufWriter, Read};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_agent::daemon::file_jobs::serve_file_work;
use raptor_agent::volumes::copier::serve_copier;
use raptor_agent::volumes::failover::fence::serve_fence;
use raptor_agent::volumes::guard::serve_pause_guard;
use raptor_api::request::{GetMetrics, ListControllers};
use raptor_api::snapshots::HandOver;
use raptor_api::{AgentStatus, ApiClient, ClientError, ControllerStatus, MetricFamily, metrics};
use raptor_client::configuration;
use raptor_client::connect::agent;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_client::machines::expiry;
use raptor_client::machines::stop::{
    STOP_INTERVAL, STOP_TIMEOUT, stop_connected_agent, stop_session_agent,
};
use raptor_machines::compute::local;
use raptor_machines::config::{Home, LayerName};
use raptor_machines::fence_notice::FenceNotice;
use raptor_machines::fencing::fence;
use raptor_machines::initialise::{self, HomeError};
use raptor_machines::machine_file::AgentInitRequest;
use raptor_machines::operator_logins;
use raptor_model::Timestamp;
use raptor_model::display::{format_duration, printable};
use raptor_runtime::process;
use raptor_sys::clock::wall_clock;
use raptor_sys::file_lock::FileLock;
use raptor_sys::files::SocketPath;
use raptor_sys::retry::retry_until;
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::cli::clone3_fallback;
use crate::cli::commands::agent_logs::AgentLogsArguments;
use crate::cli::commands::ssh::bridge_stdio;
use crate::cli::commands::start::StartArguments;
use crate::cli::commands::status;
use crate::cli::firewall_rules::remove_firewall_rules;
use crate::cli::global_options::GlobalOptions;
use crate::cli::internal::agent_process;
use crate::cli::internal::copy_archive::{ReceiveArguments, SymlinkPolicy, expand_home, pack};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{AlwaysJson, Report, ReportText, Table, print};

/// The maximum size of the JSON that `init` and `adopt` read from standard input, in bytes.
const INPUT_LENGTH_MAX: u64 = 1024 * 1024;

/// How many bytes at the end of the agent's log are searched for the reason why the agent does not
/// start.
const LOG_TAIL_SIZE: usize = 4096;

/// Start, stop and inspect the raptor agent
///
/// The agent is the daemon that runs on every member. It talks to the other members and runs the
/// tasks of your services.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor agent status        Check whether this machine's agent is running
  raptor agent logs web-1    Show the log of the agent on web-1
  raptor agent start         Start the agents again after a reboot
  raptor agent stop          Stop this machine's agent")]
pub enum AgentCommand {
    /// Create this machine's identity, reading the request and printing the response as JSON
    #[command(hide = true)]
    Init,
    /// Record which cluster this machine should join, reading JSON from standard input
    #[command(hide = true)]
    Adopt(AgentAdoptArguments),
    /// Run the agent in the foreground
    #[command(after_long_help = "Examples:
  raptor agent run -v    Run the agent with debug logging")]
    Run,
    /// Run the agent, and restart it whenever it exits
    #[command(hide = true)]
    Supervise,
    /// Show the status of an agent and its controllers
    ///
    /// This command queries the agent of this machine, or the agent that `--connect` names. The
    /// exit status is 0 if the agent responds. To check the whole cluster, use `raptor status`.
    #[command(after_long_help = "Examples:
  raptor agent status                            Check the agent of this machine
  raptor --connect root@10.0.0.7 agent status    Check the agent of another machine")]
    Status,
    /// Print the agent's metrics in the Prometheus text format
    #[command(after_long_help = "Examples:
  raptor agent metrics")]
    Metrics,
    Logs(AgentLogsArguments),
    Start(StartArguments),
    /// Stop an agent
    ///
    /// This command stops the agent of this machine, or the agent that `--connect` names.
    #[command(after_long_help = "Examples:
  raptor agent stop                            Stop the agent of this machine
  raptor agent stop --leave                    Tell the other members before stopping
  raptor --connect root@10.0.0.7 agent stop    Stop the agent of another machine")]
    Stop(AgentStopArguments),
    /// Block traffic to the members' mesh addresses until the agent is running
    #[command(hide = true)]
    Protect(AgentProtectArguments),
    /// Stop serving data that has moved to another member, reading JSON from standard input
    #[command(hide = true)]
    Fence,
    /// Move the data of apps with automatic failover away, because this machine is shutting down
    #[command(hide = true)]
    HandOver,
    /// Connect standard input and output to the agent's socket
    #[command(hide = true)]
    Connect,
    /// Run this host's gateway, unless a gateway is already running
    #[command(hide = true)]
    Gateway(GatewayArguments),
    /// Destroy the machines listed in a file when their lifetime expires
    #[command(hide = true)]
    Expire {
        /// File that `raptor spawn --ttl` wrote
        file: PathBuf,
    },
    /// Run one of the agent's helper processes
    #[command(hide = true, subcommand)]
    Task(HelperProcessCommand),
}

impl AgentCommand {
    /// Returns whether the command is a long-running background process.
    pub fn is_daemon(&self) -> bool {
        matches!(self, Self::Run | Self::Supervise | Self::Gateway(_))
    }

    /// Returns whether the command only works on this host, and so cannot be used with `--connect`.
    pub fn is_local(&self) -> bool {
        !matches!(self, Self::Status | Self::Metrics | Self::Stop(_))
    }
}

#[derive(Debug, Args)]
pub struct GatewayArguments {
    /// Replace the running gateway, regardless of its version
    #[arg(long)]
    pub replace: bool,
}

#[derive(Debug, Args)]
pub struct AgentAdoptArguments {
    /// Make the machine forget any other cluster that it belongs to
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct AgentProtectArguments {
    /// Remove the block, unless connections to members are open
    #[arg(long)]
    pub end: bool,
}

#[derive(Debug, Args)]
pub struct AgentStopArguments {
    /// Announce to the other members that this member is leaving before the agent stops
    #[arg(long)]
    pub leave: bool,
}

#[derive(Debug, Serialize)]
struct AgentPlan {
    agent: String,
    home: PathBuf,
    plan: &'static str,
}

impl Report for AgentPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{} of {}", self.plan, self.agent));
    }
}

#[derive(Debug, Serialize)]
struct AgentStopped {
    /// The home directory or endpoint of the stopped agent, or `None` if no agent was running.
    stopped: Option<String>,
}

impl Report for AgentStopped {
    fn text(&self, _: &mut ReportText) {}
}

#[derive(Serialize)]
struct AgentStatusReport {
    #[serde(flatten)]
    agent: AgentStatus,
    /// The agent's controllers, or `None` if the request for them failed.
    controllers: Option<Vec<ControllerStatus>>,
}

impl Report for AgentStatusReport {
    fn text(&self, text: &mut ReportText) {
        let now = wall_clock();
        text.push_labelled(&status::render_problems(&self.agent.details));
        text.line(status::render_agent_status(&self.agent, now).trim_end());
        text.line("");
        match &self.controllers {
            Some(controllers) => text.push(controller_table(controllers, now)),
            None => text.line("The agent did not list its controllers."),
        }
    }
}

fn controller_table(controllers: &[ControllerStatus], now: Timestamp) -> String {
    let mut table = Table::new(["Controller", "State", "Runs", "Last run", "Result"]);
    for controller in controllers {
        let state = match (controller.running_since, &controller.last_run) {
            (Some(since), _) => format!("running for {}", format_duration(now.since(since))),
            (None, Some(_)) => "idle".to_owned(),
            (None, None) => "waiting for the document".to_owned(),
        };

        let mut row = vec![printable(&controller.name), state, controller.runs.to_string()];
        if let Some(run) = &controller.last_run {
            row.push(format!("{} ago", format_duration(now.since(run.finished_at))));
            row.push(match &run.error {
                Some(error) => format!("failed: {}", printable(error)),
                None => "ok".to_owned(),
            });
        } else {
            row.extend(["-", "-"].map(str::to_owned));
        }
        table.push(row);
    }
    table.render()
}

impl Report for Vec<MetricFamily> {
    fn text(&self, text: &mut ReportText) {
        text.push(metrics::render(self));
    }
}

pub async fn run(globals: &GlobalOptions, command: AgentCommand) -> CommandResult<'_> {
    let Some(plan) = describe_change(&command) else { return perform(globals, command).await };
    let plan = AgentPlan { agent: agent_location(globals), home: globals.home.clone(), plan };
    Ok(Outcome::change(plan, perform(globals, command)))
}

async fn perform(globals: &GlobalOptions, command: AgentCommand) -> CommandResult<'_> {
    let home = Home::new(&globals.home);
    match command {
        AgentCommand::Init => {
            let mut request: AgentInitRequest = read_input()?;
            wait_for_evicted_agent(&home).await;
            // A listen address in the machine's own configuration file wins, because it reflects
            // which ports are free.
            if configuration::read_layer(globals, LayerName::File, None)?
                .pointer("/mesh/listen")
                .is_some()
            {
                request.description.listen =
                    Some(configuration::load_trusted(globals, None)?.config.mesh.listen);
            }
            let reply = initialise::initialise(&home, &request);
            // Operators run `init` and `connect` over SSH. Record the client's address, so that it
            // is never banned.
            operator_logins::record_client(&home);
            Ok(AlwaysJson(reply.map_err(|error| home_error(&error))?).into())
        }
        AgentCommand::Adopt(arguments) => {
            let bootstrap = read_input()?;
            wait_for_evicted_agent(&home).await;
            let reply = initialise::adopt(&home, &bootstrap, arguments.force)
                .map_err(|error| home_error(&error))?;
            // A running agent has already read the machine file, so it must be told about the
            // change.
            match client(globals)?.call(&bootstrap).await {
                Ok(()) | Err(ClientError::Unreachable { .. }) => Ok(AlwaysJson(reply).into()),
                Err(error) => Err(error.into()),
            }
        }
        AgentCommand::Run => Box::pin(agent_process::run(globals)).await.map(Outcome::Ended),
        AgentCommand::Supervise => agent_process::supervise(globals).await.map(Outcome::Ended),
        AgentCommand::Status => Ok(status_of(globals).await?.into()),
        AgentCommand::Metrics => {
            Ok(agent::open(globals).await?.client.call(&GetMetrics).await?.into())
        }
        AgentCommand::Stop(AgentStopArguments { leave }) => {
            if globals.connect.is_some() {
                stop_connected_agent(globals, leave).await?;
                return Ok(AgentStopped { stopped: Some(agent_location(globals)) }.into());
            }
            let was_running = stop_session_agent(globals, leave).await?;
            let stopped = if was_running { Some(agent_location(globals)) } else { None };
            Ok(AgentStopped { stopped }.into())
        }
        AgentCommand::Protect(AgentProtectArguments { end }) => {
            if end {
                remove_firewall_rules(globals)?;
            } else {
                agent_process::block_mesh_addresses(globals)?;
            }
            Ok(Outcome::ENDED)
        }
        AgentCommand::Fence => {
            let notice: FenceNotice = read_input()?;
            let result = fence(&home, &notice).await;
            result.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
            Ok(Outcome::ENDED)
        }
        AgentCommand::HandOver => {
            // The handover has no timeout, and an agent that hangs must not hold up the shutdown.
            let client = client(globals)?;
            client.status().await?;
            for outcome in client.call(&HandOver).await? {
                globals.note(&outcome);
            }
            Ok(Outcome::ENDED)
        }
        AgentCommand::Connect => {
            operator_logins::record_client(&home);
            let path = globals.agent_socket();
            let failed = |error| CommandError::file_operation("reach", &path, &error);
            let short = SocketPath::new(&path).map_err(failed)?;
            bridge_stdio(UnixStream::connect(short.as_path()).await.map_err(failed)?).await?;
            Ok(Outcome::ENDED)
        }
        AgentCommand::Gateway(GatewayArguments { replace }) => {
            let directory = home.gateway_directory();
            let is_root = rustix::process::geteuid().is_root();
            let result = Box::pin(raptor_gateway::run(&directory, replace, is_root)).await;
            result.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
            Ok(Outcome::ENDED)
        }
        AgentCommand::Expire { file } => {
            Box::pin(expiry::run_watcher(globals, &file)).await.map(|()| Outcome::ENDED)
        }
        AgentCommand::Logs(_) | AgentCommand::Start(_) | AgentCommand::Task(_) => {
            Err(CommandError::bug("this command has its own entry in the table of commands"))
        }
    }
}

/// Waits for an evicted agent to release the lock on `home`, which it holds while it stops its
/// tasks.
///
/// Returns after a timeout even if the lock is still held. The caller then fails to take the lock.
async fn wait_for_evicted_agent(home: &Home) {
    if initialise::load_key_and_machine_file(home).is_ok_and(|(_, machine)| machine.evicted) {
        let try_lock = || std::future::ready(FileLock::acquire(&home.lock_file()).ok());
        drop(retry_until(STOP_TIMEOUT, STOP_INTERVAL, try_lock).await);
    }
}

/// Describes which agent the command acts on: the endpoint from `--connect`, or else the home
/// directory.
fn agent_location(globals: &GlobalOptions) -> String {
    let home = || globals.home.display().to_string();
    globals.connect.as_ref().map_or_else(home, ToString::to_string)
}

async fn status_of(globals: &GlobalOptions) -> Result<AgentStatusReport, CommandError> {
    if globals.connect.is_some() {
        let connection = agent::open(globals).await?;
        let controllers = connection.client.call(&ListControllers).await.ok();
        return Ok(AgentStatusReport { agent: connection.status, controllers });
    }

    let client = client(globals)?;
    let agent = client.status().await.map_err(|error| {
        CommandError::from(error).with_local_hint(unreachable_hint(&Home::new(&globals.home)))
    })?;
    Ok(AgentStatusReport { agent, controllers: client.call(&ListControllers).await.ok() })
}

/// Returns the hint to show when no agent responds in `home`.
///
/// `local` members have their own home directories. The home directory from which they were created
/// has no agent, so the hint does not suggest `agent start` there.
fn unreachable_hint(home: &Home) -> String {
    if matches!(home.identity_file().try_exists(), Ok(false)) {
        return "this home directory has no agent; run `raptor status` to check the cluster (each `local` \
             member has its own home directory under machines/)"
            .to_owned();
    }
    explain_failing_start(home)
        .unwrap_or_else(|| "run `raptor agent start` to start the agent".to_owned())
}

/// Converts `error` into a command error. If the machine belongs to another cluster, this adds a
/// hint, which `raptor slave` prints on the user's own host.
fn home_error(error: &HomeError) -> CommandError {
    let cli_error = CommandError::from_error_chain(ErrorKind::User, error);
    match error {
        HomeError::OtherCluster { .. } => cli_error.with_hint(
            "use `raptor slave --force` to move the machine to the new cluster, or run `raptor clean` on \
             the machine",
        ),
        _ => cli_error,
    }
}

/// Explains why an agent does not respond although its supervisor is running.
fn explain_failing_start(home: &Home) -> Option<String> {
    if !local::is_running(home.root()) {
        return None;
    }

    let path = home.log_file();
    let hint = format!(
        "the agent's supervisor is running, so the agent hangs or keeps failing; see {}",
        path.display()
    );

    // The error may be from an earlier start, so the hint does not call it the cause.
    let log = std::fs::read(&path).unwrap_or_default();
    let tail = String::from_utf8_lossy(&log[log.len().saturating_sub(LOG_TAIL_SIZE)..]);
    match tail.lines().rev().find_map(|line| line.strip_prefix("error: ")) {
        Some(error) => Some(format!("{hint}, whose last error is: {error}")),
        None => Some(hint),
    }
}

/// Describes what `command` would change, for `--dry-run`. Returns `None` if it changes nothing.
fn describe_change(command: &AgentCommand) -> Option<&'static str> {
    match command {
        AgentCommand::Init => Some("create the identity"),
        AgentCommand::Adopt(_) => Some("store the cluster"),
        AgentCommand::Run => Some("run the agent"),
        AgentCommand::Supervise => Some("supervise the agent"),
        AgentCommand::Stop(AgentStopArguments { leave: true }) => {
            Some("leave the cluster and stop the agent")
        }
        AgentCommand::Stop(_) => Some("stop the agent"),
        AgentCommand::Protect(_) => Some("block or unblock the members' addresses"),
        AgentCommand::Fence => Some("stop outdated tasks and close their ports"),
        AgentCommand::HandOver => Some("move data to other members"),
        AgentCommand::Gateway(_) => Some("run the gateway"),
        AgentCommand::Expire { .. } => Some("destroy the expired machines"),
        AgentCommand::Status
        | AgentCommand::Metrics
        | AgentCommand::Logs(_)
        | AgentCommand::Start(_)
        | AgentCommand::Connect
        | AgentCommand::Task(_) => None,
    }
}

fn client(globals: &GlobalOptions) -> Result<ApiClient, CommandError> {
    Ok(ApiClient::new(&globals.agent_socket())?)
}

fn read_input<T: DeserializeOwned>() -> Result<T, CommandError> {
    let mut text = String::new();
    let mut input = std::io::stdin().lock().take(INPUT_LENGTH_MAX);
    input
        .read_to_string(&mut text)
        .map_err(|error| CommandError::usage(format!("cannot read standard input: {error}")))?;
    serde_json::from_str(&text)
        .map_err(|error| CommandError::usage(format!("standard input is not valid: {error}")))
}

/// The exit status that shells use for a command that cannot be started.
const CANNOT_START: i32 = 127;

/// The memory limit for unpacking an archive from `raptor cp`, in bytes. A hostile archive could
/// contain an endless file name.
const RECEIVE_MEMORY_MAX: Option<u64> = Some(1 << 30);

/// Run one of the agent's helper processes
#[derive(Debug, Subcommand)]
pub enum HelperProcessCommand {
    /// Supervise a process task until it exits
    Supervise(SuperviseArguments),
    /// Run a command in the environment of a process task
    Exec(ExecArguments),
    /// Perform file operations that the agent's sandbox forbids, reading and printing JSON
    Files,
    /// Take, unpack, prune or check snapshots on behalf of the parent agent
    Copy,
    /// Pause the tasks that write to volumes during a snapshot, and resume them in time
    Pause,
    /// Kill the tasks that a volume lease covers when the lease expires
    Fence {
        /// File that contains the lease
        lease: PathBuf,
        /// Directory that contains the process tasks
        tasks: PathBuf,
    },
    /// Perform privileged operations on behalf of the parent gateway
    GatewayHelper,
    /// Write a file or directory to standard output as an archive, for `raptor cp`
    Send {
        #[command(flatten)]
        links: SymlinkPolicy,
        /// File or directory to send
        path: PathBuf,
    },
    /// Unpack an archive from standard input for `raptor cp`, and print the result as JSON
    Receive(ReceiveArguments),
}

#[derive(Debug, Args)]
pub struct SuperviseArguments {
    /// Directory of the task
    pub directory: PathBuf,
}

#[derive(Debug, Args)]
pub struct ExecArguments {
    /// Directory of the task
    pub directory: PathBuf,
    /// Command to run, and its arguments
    #[arg(last = true, required = true)]
    pub argv: Vec<String>,
}

/// Runs a helper process. Helpers need neither a home directory nor the configuration.
pub fn run_helper_process(command: &HelperProcessCommand) -> Result<ExitStatus, CommandError> {
    match command {
        HelperProcessCommand::Supervise(SuperviseArguments { directory }) => {
            clone3_fallback::enable().and_then(|()| process::supervise(directory)).map_err(
                |error| CommandError::file_operation("supervise the task in", directory, &error),
            )?;
            Ok(ExitStatus::DONE)
        }
        HelperProcessCommand::Exec(ExecArguments { directory, argv }) => {
            let error = process::exec_in_task(directory, argv);
            Err(CommandError::user(format!("cannot start {}: {error}", argv[0]))
                .with_exit_status(ExitStatus::of_program(CANNOT_START)))
        }
        HelperProcessCommand::Files
        | HelperProcessCommand::Copy
        | HelperProcessCommand::Pause
        | HelperProcessCommand::Fence { .. }
        | HelperProcessCommand::GatewayHelper => {
            let result = clone3_fallback::enable().and_then(|()| match command {
                HelperProcessCommand::Files => serve_file_work(),
                HelperProcessCommand::Copy => serve_copier(),
                HelperProcessCommand::Pause => serve_pause_guard(),
                HelperProcessCommand::Fence { lease, tasks } => serve_fence(lease, tasks),
                _ => raptor_gateway::serve_helper(),
            });
            result.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
            Ok(ExitStatus::DONE)
        }
        HelperProcessCommand::Send { links, path } => {
            // `Stdout` is line-buffered, so it would flush at every newline byte in the archive.
            let output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
            pack(&expand_home(path), links, &mut BufWriter::new(output))
                .map_err(|error| CommandError::user(error.to_string()))?;
            Ok(ExitStatus::DONE)
        }
        HelperProcessCommand::Receive(arguments) => {
            let limit = Rlimit { current: RECEIVE_MEMORY_MAX, maximum: RECEIVE_MEMORY_MAX };
            // This fails if the limit is already lower, which is fine.
            let _ = setrlimit(Resource::Data, limit);
            let copied = clone3_fallback::enable()
                .and_then(|()| arguments.receive(std::io::stdin().lock()))
                .map_err(|error| CommandError::user(error.to_string()))?;
            print(&serde_json::json!(copied).to_string())?;
            Ok(ExitStatus::DONE)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_is_suggested_only_in_the_home_of_an_agent() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        assert!(unreachable_hint(&home).contains("`raptor status`"));
        std::fs::create_dir(home.agent_directory()).unwrap();
        std::fs::write(home.identity_file(), "").unwrap();
        assert_eq!(unreachable_hint(&home), "run `raptor agent start` to start the agent");
    }
}
