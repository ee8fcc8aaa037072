//! `raptor agent`: the program that runs on every machine, and the processes that it starts beside tasks.

use std::fs::File;
use std::io::{BufWriter, Read};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_agent::bans::logins;
use raptor_agent::daemon::file_jobs::serve_file_work;
use raptor_agent::volumes::copier::serve_copier;
use raptor_agent::volumes::failover::fence::serve_fence;
use raptor_agent::volumes::guard::serve_guard;
use raptor_api::request::{GetMetrics, ListControllers};
use raptor_api::{AgentStatus, ApiClient, ClientError, ControllerStatus, MetricFamily, metrics};
use raptor_client::configuration;
use raptor_client::connect::agent;
use raptor_client::display::{format_duration, printable};
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_client::machines::expiry;
use raptor_client::machines::stop::{STOP_INTERVAL, STOP_TIMEOUT, release, stop_named, stop_own};
use raptor_machines::compute::local;
use raptor_machines::config::{Home, LayerName};
use raptor_machines::initialise::{self, HomeError};
use raptor_machines::machine_file::InitRequest;
use raptor_model::Timestamp;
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
use crate::cli::commands::ssh::join_stdio;
use crate::cli::commands::start::StartArguments;
use crate::cli::commands::status;
use crate::cli::global_options::GlobalOptions;
use crate::cli::internal::agent_process;
use crate::cli::internal::copy_archive::{LinkPolicy, ReceiveArguments, expand_home, pack};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{AlwaysJson, Report, Table, Text, print};

/// Longest JSON that `init` and `adopt` read, in bytes.
const INPUT_LENGTH_MAX: u64 = 1024 * 1024;

/// Length of the end of the log that is searched for the reason why an agent does not start, in bytes.
const LOG_END: usize = 4096;

/// Start, stop and inspect the agent of this machine
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor agent status
  raptor agent logs web-1
  raptor agent start
  raptor agent stop --leave")]
pub enum AgentCommand {
    /// Create the identity of this machine; reads and prints JSON
    #[command(hide = true)]
    Init,
    /// Store which cluster to join; reads JSON from standard input
    #[command(hide = true)]
    Adopt(AgentAdoptArguments),
    /// Run the agent in the foreground
    #[command(after_long_help = "Examples:
  raptor agent run -v")]
    Run,
    /// Run the agent, and restart it whenever it ends
    #[command(hide = true)]
    Supervise,
    /// Show the status of this home's agent, or that of --connect; exit status 0 if it answers
    #[command(after_long_help = "Examples:
  raptor agent status
  raptor agent status -o json")]
    Status,
    /// Print the agent's metrics in Prometheus format
    #[command(after_long_help = "Examples:
  raptor agent metrics")]
    Metrics,
    Logs(AgentLogsArguments),
    Start(StartArguments),
    /// Stop the agent of this home, or that of --connect
    #[command(after_long_help = "Examples:
  raptor agent stop
  raptor agent stop --leave
  raptor --connect root@10.0.0.7 agent stop")]
    Stop(AgentStopArguments),
    /// Block traffic to the members' addresses until the agent runs
    #[command(hide = true)]
    Protect(AgentProtectArguments),
    /// Connect standard input and output to the agent's socket
    #[command(hide = true)]
    Connect,
    /// Run the gateway of this computer, unless one runs
    #[command(hide = true)]
    Gateway(GatewayArguments),
    /// Destroy the machines in this file when their lifetime is over
    #[command(hide = true)]
    Expire {
        /// A file that `spawn --ttl` wrote
        file: PathBuf,
    },
    /// Run a process task of a service
    #[command(hide = true, subcommand)]
    Task(TaskCommand),
}

impl AgentCommand {
    pub fn is_daemon(&self) -> bool {
        matches!(self, Self::Run | Self::Supervise | Self::Gateway(_))
    }

    pub fn is_local(&self) -> bool {
        !matches!(self, Self::Status | Self::Metrics | Self::Stop(_))
    }
}

#[derive(Debug, Args)]
pub struct GatewayArguments {
    /// Take over from the running one, whichever version it has
    #[arg(long)]
    pub replace: bool,
}

#[derive(Debug, Args)]
pub struct AgentAdoptArguments {
    /// Forget another cluster that this machine belongs to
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
    /// Tell the other members first that this one leaves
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
    fn text(&self, text: &mut Text) {
        text.line(format!("{} of {}", self.plan, self.agent));
    }
}

#[derive(Debug, Serialize)]
struct Stopped {
    /// `None` if no agent was running.
    stopped: Option<String>,
}

impl Report for Stopped {
    fn text(&self, _: &mut Text) {}
}

#[derive(Serialize)]
struct AgentReport {
    #[serde(flatten)]
    agent: AgentStatus,
    /// `None` if the agent has not listed them.
    controllers: Option<Vec<ControllerStatus>>,
}

impl Report for AgentReport {
    fn text(&self, text: &mut Text) {
        let now = wall_clock();
        text.push_labelled(&status::problems_text(&self.agent.details));
        text.line(status::agent_text(&self.agent, now).trim_end());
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
    fn text(&self, text: &mut Text) {
        text.push(metrics::render(self));
    }
}

pub async fn run(globals: &GlobalOptions, command: AgentCommand) -> CommandResult<'_> {
    let Some(plan) = change(&command) else { return perform(globals, command).await };
    let plan = AgentPlan { agent: place(globals), home: globals.home.clone(), plan };
    Ok(Outcome::change(plan, perform(globals, command)))
}

async fn perform(globals: &GlobalOptions, command: AgentCommand) -> CommandResult<'_> {
    let home = Home::new(&globals.home);
    match command {
        AgentCommand::Init => {
            let mut request: InitRequest = read_input()?;
            wait_for_evicted_agent(&home).await;
            // The machine's own file knows best which of its ports is free.
            if configuration::layer(globals, LayerName::File, None)?
                .pointer("/mesh/listen")
                .is_some()
            {
                request.description.listen =
                    Some(configuration::loaded(globals, None)?.config.mesh.listen);
            }
            let reply = initialise::initialise(&home, &request);
            // Operators run this and `connect` through SSH, and their addresses are never banned.
            logins::record_client(&home);
            Ok(AlwaysJson(reply.map_err(|error| refused(&error))?).into())
        }
        AgentCommand::Adopt(arguments) => {
            let bootstrap = read_input()?;
            wait_for_evicted_agent(&home).await;
            let reply = initialise::adopt(&home, &bootstrap, arguments.force)
                .map_err(|error| refused(&error))?;
            // A running agent has read its file already.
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
                stop_named(globals, leave).await?;
                return Ok(Stopped { stopped: Some(place(globals)) }.into());
            }
            let was_running = stop_own(globals, leave).await?;
            Ok(Stopped { stopped: was_running.then(|| place(globals)) }.into())
        }
        AgentCommand::Protect(AgentProtectArguments { end }) => {
            if end {
                release(globals)?;
            } else {
                agent_process::protect(globals)?;
            }
            Ok(Outcome::ENDED)
        }
        AgentCommand::Connect => {
            logins::record_client(&home);
            let path = globals.agent_socket();
            let failed = |error| CommandError::file("reach", &path, &error);
            let short = SocketPath::new(&path).map_err(failed)?;
            join_stdio(UnixStream::connect(short.as_path()).await.map_err(failed)?).await?;
            Ok(Outcome::ENDED)
        }
        AgentCommand::Gateway(GatewayArguments { replace }) => {
            let (folder, is_root) = (home.gateway_folder(), rustix::process::geteuid().is_root());
            let ended = Box::pin(raptor_gateway::run(&folder, replace, is_root)).await;
            ended.map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
            Ok(Outcome::ENDED)
        }
        AgentCommand::Expire { file } => {
            Box::pin(expiry::watch(globals, &file)).await.map(|()| Outcome::ENDED)
        }
        AgentCommand::Logs(_) | AgentCommand::Start(_) | AgentCommand::Task(_) => {
            Err(CommandError::bug("this command has its own entry in the table of commands"))
        }
    }
}

/// Waits while an evicted agent holds the home to stop its tasks. After a timeout, the caller fails on the lock.
async fn wait_for_evicted_agent(home: &Home) {
    if initialise::load(home).is_ok_and(|(_, machine)| machine.evicted) {
        let try_lock = || std::future::ready(FileLock::acquire(&home.lock_file()).ok());
        drop(retry_until(STOP_TIMEOUT, STOP_INTERVAL, try_lock).await);
    }
}

/// The agent that the command is about: the one that the user named, or that of this home.
fn place(globals: &GlobalOptions) -> String {
    let home = || globals.home.display().to_string();
    globals.connect.as_ref().map_or_else(home, ToString::to_string)
}

async fn status_of(globals: &GlobalOptions) -> Result<AgentReport, CommandError> {
    if globals.connect.is_some() {
        let connection = agent::open(globals).await?;
        let controllers = connection.client.call(&ListControllers).await.ok();
        return Ok(AgentReport { agent: connection.status, controllers });
    }

    let client = client(globals)?;
    let agent = client.status().await.map_err(|error| {
        CommandError::from(error).with_local_hint(no_answer_hint(&Home::new(&globals.home)))
    })?;
    Ok(AgentReport { agent, controllers: client.call(&ListControllers).await.ok() })
}

/// What helps if no agent answers in a home. `local` members have homes of their own, and `agent start`
/// starts no agent in the one that only made them.
fn no_answer_hint(home: &Home) -> String {
    if matches!(home.identity_file().try_exists(), Ok(false)) {
        return "this home has no agent of its own; `raptor status` asks a member of its cluster, and \
                each `local` member has a home of its own under machines/"
            .to_owned();
    }
    failing_start(home).unwrap_or_else(|| "`raptor agent start` starts it".to_owned())
}

/// Adds what helps; `raptor slave` prints it on the user's computer.
fn refused(error: &HomeError) -> CommandError {
    let cli_error = CommandError::caused(ErrorKind::User, error);
    match error {
        HomeError::OtherCluster { .. } => cli_error.with_hint(
            "`raptor slave --force` moves it to the new cluster; or run `raptor clean` on it",
        ),
        _ => cli_error,
    }
}

/// Explains why an agent does not respond although its supervisor is running.
fn failing_start(home: &Home) -> Option<String> {
    if !local::is_running(home.root()) {
        return None;
    }

    let path = home.log_file();
    let hint = format!(
        "its supervisor is running, so the agent hangs or keeps failing; see {}",
        path.display()
    );

    // The error may be from an earlier start, so the hint does not call it the cause.
    let log = std::fs::read(&path).unwrap_or_default();
    let end = String::from_utf8_lossy(&log[log.len().saturating_sub(LOG_END)..]);
    match end.lines().rev().find_map(|line| line.strip_prefix("error: ")) {
        Some(error) => Some(format!("{hint}, whose last error is: {error}")),
        None => Some(hint),
    }
}

/// What the command changes, for `--dry-run`; none if it changes nothing.
fn change(command: &AgentCommand) -> Option<&'static str> {
    match command {
        AgentCommand::Init => Some("create the identity"),
        AgentCommand::Adopt(_) => Some("store the cluster"),
        AgentCommand::Run => Some("run the agent"),
        AgentCommand::Supervise => Some("supervise the agent"),
        AgentCommand::Stop(AgentStopArguments { leave: true }) => {
            Some("leave the cluster and stop the agent")
        }
        AgentCommand::Stop(_) => Some("stop the agent"),
        AgentCommand::Protect(_) => Some("change the block on the members' addresses"),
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

/// A shell's exit status for a program that cannot be started.
const CANNOT_START: i32 = 127;

/// The memory for unpacking a copy, in bytes. A hostile archive could have a name without end.
const RECEIVE_MEMORY_MAX: Option<u64> = Some(1 << 30);

/// Run a process task of a service
#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// Supervise the task in this folder until it has ended
    Supervise(SuperviseArguments),
    /// Run a program with the environment of the task in this folder
    Exec(ExecArguments),
    /// Work on files for an agent whose sandbox forbids that; reads and prints JSON
    Files,
    /// Take, unpack, prune or check snapshots for the agent that has started this
    Copy,
    /// Pause the writers of volumes for a snapshot, and let them go on in time
    Pause,
    /// Kill the tasks of a lease when it expires
    Fence {
        /// The lease's file
        lease: PathBuf,
        /// The folder of the process tasks
        tasks: PathBuf,
    },
    /// Do for the gateway that has started this what it needs root for
    GatewayHelper,
    /// Print a file or folder as an archive, for `raptor cp`
    Send {
        #[command(flatten)]
        links: LinkPolicy,
        /// The file or folder
        path: PathBuf,
    },
    /// Unpack an archive from standard input, for `raptor cp`; prints JSON
    Receive(ReceiveArguments),
}

#[derive(Debug, Args)]
pub struct SuperviseArguments {
    /// The task's folder
    pub folder: PathBuf,
}

#[derive(Debug, Args)]
pub struct ExecArguments {
    /// The task's folder
    pub folder: PathBuf,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    pub argv: Vec<String>,
}

/// Runs one of the commands. They need neither home nor configuration.
pub fn run_task(command: &TaskCommand) -> Result<ExitStatus, CommandError> {
    match command {
        TaskCommand::Supervise(SuperviseArguments { folder }) => {
            clone3_fallback::enable()
                .and_then(|()| process::supervise(folder))
                .map_err(|error| CommandError::file("supervise the task in", folder, &error))?;
            Ok(ExitStatus::DONE)
        }
        TaskCommand::Exec(ExecArguments { folder, argv }) => {
            let error = process::exec(folder, argv);
            Err(CommandError::user(format!("cannot start {}: {error}", argv[0]))
                .with_exit_status(ExitStatus::of_program(CANNOT_START)))
        }
        TaskCommand::Files
        | TaskCommand::Copy
        | TaskCommand::Pause
        | TaskCommand::Fence { .. }
        | TaskCommand::GatewayHelper => {
            let ended = clone3_fallback::enable().and_then(|()| match command {
                TaskCommand::Files => serve_file_work(),
                TaskCommand::Copy => serve_copier(),
                TaskCommand::Pause => serve_guard(),
                TaskCommand::Fence { lease, tasks } => serve_fence(lease, tasks),
                _ => raptor_gateway::serve_helper(),
            });
            ended.map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
            Ok(ExitStatus::DONE)
        }
        TaskCommand::Send { links, path } => {
            // Standard output itself would write at every line break.
            let output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
            pack(&expand_home(path), links, &mut BufWriter::new(output))
                .map_err(|error| CommandError::user(error.to_string()))?;
            Ok(ExitStatus::DONE)
        }
        TaskCommand::Receive(arguments) => {
            let limit = Rlimit { current: RECEIVE_MEMORY_MAX, maximum: RECEIVE_MEMORY_MAX };
            // It fails if the limit is lower already.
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
        let folder = tempfile::tempdir().unwrap();
        let home = Home::new(folder.path());
        assert!(no_answer_hint(&home).contains("`raptor status`"));
        std::fs::create_dir(home.agent_folder()).unwrap();
        std::fs::write(home.identity_file(), "").unwrap();
        assert_eq!(no_answer_hint(&home), "`raptor agent start` starts it");
    }
}
