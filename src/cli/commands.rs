//! Dispatches a parsed command to its handler, after setting up logging, the configuration and
//! Ctrl-C handling.

use std::io::IsTerminal as _;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use raptor_client::configuration;
use raptor_client::connect::ci_job;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::file_ownership::HomeOwner;
use raptor_client::interrupt::{Interrupt, InterruptSender, interrupt_channel};
use raptor_client::machines::expiry;
use raptor_machines::config::Home;
use raptor_machines::ssh::keys;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cli::arguments::{Arguments, Command};
use crate::cli::commands::agent::AgentCommand;
use crate::cli::commands::compute::ComputeCommand;
use crate::cli::commands::config::pending::{PendingEditsPolicy, warn_or_apply_edits};
use crate::cli::commands::module::ModuleCommand;
use crate::cli::commands::net::NetCommand;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::progress::{announce_waits, silence_waits};
use crate::cli::output::{EscapingStderr, Style, print_report, print_stderr_line};
use crate::cli::terminal::sudo;
use crate::cli::{clone3_fallback, platform};

pub(crate) mod about;
pub(crate) mod agent;
mod agent_logs;
pub(crate) mod artefact;
pub(crate) mod backup;
mod ban;
pub(crate) mod chat;
pub(crate) mod clean;
mod compose_files;
pub(crate) mod compute;
pub(crate) mod config;
pub(crate) mod context;
pub(crate) mod cp;
pub(crate) mod deploy;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod image;
pub(crate) mod join;
pub(crate) mod module;
mod module_client;
pub(crate) mod net;
pub(crate) mod notify;
pub(crate) mod pool;
pub(crate) mod ports;
pub(crate) mod remove;
pub(crate) mod restore;
mod ring;
pub(crate) mod rule;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod services;
mod simulate;
pub(crate) mod slave;
pub(crate) mod spawn;
pub(crate) mod ssh;
pub(crate) mod start;
pub(crate) mod status;
pub(crate) mod ticket;
pub(crate) mod top;
pub(crate) mod ui;
pub(crate) mod upgrade;
pub(crate) mod volume;

/// Returns the handler of `command`, together with the setup that the handler needs.
fn entry(command: Command) -> DispatchEntry {
    match command {
        Command::Spawn(arguments) => DispatchEntry::interruptible(arguments, spawn::run),
        Command::Slave(arguments) => DispatchEntry::interruptible(arguments, slave::run),
        Command::Join(arguments) => DispatchEntry::interruptible(arguments, join::run).local(),
        Command::Members(arguments) => DispatchEntry::new(arguments, status::members),
        Command::Ssh(arguments) => DispatchEntry::new(arguments, ssh::run),
        Command::Exec(arguments) => DispatchEntry::new(arguments, exec::run),
        Command::Cp(arguments) => DispatchEntry::new(arguments, cp::run),
        Command::Scale(arguments) => DispatchEntry::new(arguments, rule::scale),
        Command::Drain(arguments) => DispatchEntry::interruptible(arguments, drain::run),
        Command::Evict(arguments) => DispatchEntry::new(arguments, remove::evict),
        Command::Destroy(arguments) => DispatchEntry::interruptible(arguments, remove::destroy),
        Command::Prune(arguments) => DispatchEntry::interruptible(arguments, remove::prune),
        Command::Clean(arguments) => {
            DispatchEntry::blocking(arguments, clean::run).local().unchecked()
        }

        Command::Deploy(arguments) => DispatchEntry::interruptible(arguments, deploy::run),
        Command::Run(arguments) => DispatchEntry::interruptible(arguments, deploy::run_image),
        Command::Services(arguments) => DispatchEntry::new(arguments, services::services),
        Command::Logs(arguments) => DispatchEntry::new(arguments, services::logs),
        Command::Service(command) => DispatchEntry {
            handles_interrupt: command.waits_for_cluster(),
            ..DispatchEntry::interruptible(command, service::run)
        },
        Command::Volume(command) => DispatchEntry {
            handles_interrupt: command.waits_for_cluster(),
            ..DispatchEntry::interruptible(command, volume::run)
        },
        Command::Image(command) => DispatchEntry::new(command, image::run),

        Command::Status(arguments) => DispatchEntry::new(arguments, status::status),
        Command::Top(arguments) => DispatchEntry::new(arguments, top::run),
        Command::Plan(arguments) => DispatchEntry::new(arguments, status::plan),
        Command::Doctor(arguments) => DispatchEntry::new(arguments, doctor::run).unchecked(),
        Command::Ui(arguments) => DispatchEntry::blocking(arguments, ui::run),
        Command::Events(arguments) => DispatchEntry::new(arguments, events::run),
        Command::Chat(arguments) => DispatchEntry::new(arguments, chat::run),
        Command::Config(command) => DispatchEntry::new(command, config::run).unchecked(),
        Command::Secret(command) => DispatchEntry::new(command, secret::run),
        Command::Backup(arguments) => DispatchEntry::new(arguments, backup::run),
        Command::Restore(arguments) => DispatchEntry::interruptible(arguments, restore::run),

        Command::Upgrade(arguments) => DispatchEntry::interruptible(arguments, upgrade::run),
        Command::Net(command) => net_entry(command),

        Command::Rule(command) => DispatchEntry::new(command, rule::run),
        Command::Pool(command) => DispatchEntry::new(command, pool::run),
        Command::Notify(command) => DispatchEntry::new(command, notify::run),
        Command::Ticket(command) => DispatchEntry::new(command, ticket::run),
        Command::Context(command) => DispatchEntry::blocking(command, context::run).unchecked(),
        Command::Module(ModuleCommand::Hook(arguments)) => {
            DispatchEntry::new(arguments, module::run_hook)
        }
        Command::Module(ModuleCommand::Store(command)) => {
            DispatchEntry::new(command, module::run).unchecked()
        }
        Command::Compute(command) => DispatchEntry {
            handles_interrupt: matches!(command, ComputeCommand::Image(_)),
            checks_configuration: !matches!(command, ComputeCommand::Conformance(_)),
            ..DispatchEntry::interruptible(command, compute::run)
        },
        Command::Artefact(command) => DispatchEntry::new(command, artefact::run),
        Command::Agent(command) => agent_entry(command),
        Command::Completion(arguments) => {
            DispatchEntry::stateless(move |_| about::print_completion_script(&arguments))
        }
        Command::Version(_) => {
            DispatchEntry::stateless(|style| print_report(&about::Version::own(), style))
        }
        Command::ConnectStream(arguments) => {
            DispatchEntry::new(arguments, ssh::connect_stream).unchecked()
        }
    }
}

/// Returns how `command` reminds the user of edits to `mutable_config.json` that have not been
/// applied.
fn reminder(command: &Command) -> PendingEditsPolicy {
    use config::ConfigCommand as Config;
    use secret::SecretCommand as Secret;

    match command {
        Command::Spawn(_)
        | Command::Slave(_)
        | Command::Scale(_)
        | Command::Drain(_)
        | Command::Prune(_)
        | Command::Deploy(_)
        | Command::Run(_)
        | Command::Upgrade(_)
        | Command::Secret(Secret::Set(_) | Secret::Rm { .. } | Secret::Rotate { .. })
        | Command::Rule(rule::RuleCommand::Add(_) | rule::RuleCommand::Rm { .. })
        | Command::Pool(pool::PoolCommand::Add(_) | pool::PoolCommand::Rm { .. })
        | Command::Config(Config::Set { .. } | Config::Unset { .. } | Config::Edit(_)) => {
            PendingEditsPolicy::Offer
        }
        Command::Destroy(arguments) if !arguments.all => PendingEditsPolicy::Offer,
        Command::Evict(arguments) if !arguments.stolen => PendingEditsPolicy::Offer,
        Command::Service(command) if command.waits_for_cluster() => PendingEditsPolicy::Offer,
        Command::Volume(command) if command.waits_for_cluster() => PendingEditsPolicy::Offer,

        // These commands need no running cluster, or their output is read by another process.
        Command::Agent(_)
        | Command::Clean(_)
        | Command::Context(_)
        | Command::Doctor(_)
        | Command::Join(_)
        | Command::Restore(_)
        | Command::Ssh(_)
        | Command::ConnectStream(_)
        | Command::Config(Config::Apply { .. } | Config::Check { .. } | Config::Schema) => {
            PendingEditsPolicy::Silent
        }
        _ => PendingEditsPolicy::Warn,
    }
}

fn net_entry(command: NetCommand) -> DispatchEntry {
    match command {
        NetCommand::Links(arguments) => DispatchEntry::new(arguments, net::links),
        NetCommand::Ping(arguments) => DispatchEntry::interruptible(arguments, net::ping),
        NetCommand::Trace(arguments) => DispatchEntry::new(arguments, net::trace),
        NetCommand::Ring(arguments) => DispatchEntry::interruptible(arguments, ring::run),
        NetCommand::Simulate(arguments) => {
            DispatchEntry::stateless(|style| simulate::run(arguments, style))
        }
        NetCommand::Forward(arguments) => DispatchEntry::new(arguments, ports::forward),
        NetCommand::Proxy(arguments) => DispatchEntry::new(arguments, ports::proxy),
        NetCommand::Connect(arguments) => DispatchEntry::new(arguments, module_client::run),
        NetCommand::Ban(command) => DispatchEntry::new(command, ban::run),
        NetCommand::Relay(arguments) => DispatchEntry::blocking(arguments, net::relay),
    }
}

fn agent_entry(command: AgentCommand) -> DispatchEntry {
    match command {
        AgentCommand::Start(arguments) => {
            DispatchEntry::blocking(arguments, start::run).unchecked()
        }
        AgentCommand::Logs(arguments) => DispatchEntry::new(arguments, agent_logs::run).unchecked(),
        AgentCommand::Task(command) => {
            DispatchEntry::stateless(move |_| agent::run_helper_process(&command))
        }
        command => DispatchEntry {
            handles_interrupt: true,
            is_local: command.is_local(),
            is_daemon: command.is_daemon(),
            ..DispatchEntry::new(command, agent::run).unchecked()
        },
    }
}

/// An entry in the dispatch table: a command's handler, and the setup that the handler needs.
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
struct DispatchEntry {
    handler: Handler,
    /// Whether the handler deals with the first Ctrl-C itself, by rolling back or reporting what is
    /// half done.
    handles_interrupt: bool,
    /// Whether the command is rejected while the configuration is invalid.
    checks_configuration: bool,
    /// Whether the command only acts on this host, which makes `--connect` an error.
    is_local: bool,
    /// Whether the command is a long-running background process, such as the agent.
    is_daemon: bool,
}

/// The function that runs a command, with the command's arguments already bound.
enum Handler {
    /// A handler that reads and writes no state, and so needs neither a home directory nor an async
    /// runtime.
    Stateless(Box<dyn FnOnce(Style) -> Result<ExitStatus, CommandError>>),
    Async(AsyncHandler),
}

type AsyncHandler =
    Box<dyn for<'a> FnOnce(&'a GlobalOptions, Interrupt) -> LocalBoxFuture<'a, CommandResult<'a>>>;

impl DispatchEntry {
    fn with_handler(handler: Handler) -> Self {
        Self {
            handler,
            handles_interrupt: false,
            checks_configuration: true,
            is_local: false,
            is_daemon: false,
        }
    }

    /// Creates an entry for an async handler that Ctrl-C simply cancels.
    fn new<A: 'static>(
        arguments: A,
        run: impl for<'a> AsyncFnOnce(&'a GlobalOptions, A) -> CommandResult<'a> + 'static,
    ) -> Self {
        Self::with_handler(Handler::Async(Box::new(|globals, _| {
            Box::pin(async move { run(globals, arguments).await })
        })))
    }

    /// Creates an entry for an async handler that handles the first Ctrl-C itself.
    fn interruptible<A: 'static>(
        arguments: A,
        run: impl for<'a> AsyncFnOnce(&'a GlobalOptions, A, Interrupt) -> CommandResult<'a> + 'static,
    ) -> Self {
        let handler = Handler::Async(Box::new(|globals, interrupt| {
            Box::pin(async move { run(globals, arguments, interrupt).await })
        }));
        Self { handles_interrupt: true, ..Self::with_handler(handler) }
    }

    /// Creates an entry for a synchronous handler.
    fn blocking<A: 'static>(arguments: A, run: fn(&GlobalOptions, A) -> CommandResult<'_>) -> Self {
        Self::with_handler(Handler::Async(Box::new(move |globals, _| {
            Box::pin(async move { run(globals, arguments) })
        })))
    }

    fn stateless(run: impl FnOnce(Style) -> Result<ExitStatus, CommandError> + 'static) -> Self {
        Self::with_handler(Handler::Stateless(Box::new(run)))
    }

    /// Lets the command run while the configuration is invalid, because the command repairs it or
    /// does not use it.
    fn unchecked(self) -> Self {
        Self { checks_configuration: false, ..self }
    }

    /// Marks the command as acting only on this host, so that `--connect` is rejected.
    fn local(self) -> Self {
        Self { is_local: true, ..self }
    }
}

/// Sets up the process for the parsed command, runs the command, and prints its result.
pub fn run(Arguments { global, command }: Arguments) -> Result<ExitStatus, CommandError> {
    platform::check_command_supported(
        raptor_model::Platform::CURRENT,
        &command,
        global.connect.is_some(),
    )?;

    // The agent's controllers and its API share one thread. The agent's event loop starts a second
    // thread.
    let mut builder = match &command {
        Command::Agent(command) if !matches!(command, AgentCommand::Start(_)) => {
            tokio::runtime::Builder::new_current_thread()
        }
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let is_about_cluster = !matches!(command, Command::Agent(_) | Command::ConnectStream(_));
    // These commands take the cluster's name from the backup or the ticket.
    let finds_cluster = matches!(command, Command::Restore(_) | Command::Join(_));
    let reminder = reminder(&command);
    let entry = entry(command);
    let handler = match entry.handler {
        Handler::Stateless(run) => {
            return run(Style { format: global.format(), quiet: global.quiet });
        }
        Handler::Async(handler) => handler,
    };

    clone3_fallback::enable()
        .map_err(|error| CommandError::user(format!("cannot start threads: {error}")))?;
    let asks_sudo_password = global.ask_sudo_pass && !global.dry_run;
    let mut globals = GlobalOptions::new(global)?;
    if globals.connect.is_some() && entry.is_local {
        return Err(CommandError::usage(
            "--connect cannot be used with this command, which only acts on this computer",
        )
        .with_hint(
            "open a shell on the other machine with `raptor ssh NODE`, and run the command there",
        ));
    }
    if is_about_cluster && !finds_cluster {
        use_ci_job_cluster(&mut globals);
    }

    let ownership = HomeOwner::of(&globals.home);
    start_logging(&globals, entry.is_daemon);
    if !entry.is_daemon {
        announce_waits(globals.style());
    }
    if entry.checks_configuration {
        configuration::load_merged_json(&globals, None)?;
    }

    if asks_sudo_password {
        globals.session.sudo = sudo::ask_shared_password()?;
    } else if !entry.is_daemon {
        globals.session.sudo = sudo::ask_when_needed();
    }
    if std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        keys::allow_passphrase_prompts(|file| {
            silence_waits();
            let file = file.display();
            print_stderr_line(&format!(
                "the key {file} is encrypted: type its passphrase when ssh-keygen asks for the old passphrase"
            ));
        });
    }

    let runtime = builder
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| CommandError::bug(format!("cannot start the runtime: {error}")))?;
    let (sender, interrupt) = interrupt_channel();
    let reports_interrupt = entry.handles_interrupt && is_about_cluster;
    let result = runtime.block_on(async {
        tokio::select! {
            // The signal handler must be installed before the command starts.
            biased;
            error = watch_interrupt(sender, entry.handles_interrupt) => Err(error),
            result = perform(handler, &globals, reminder, interrupt, reports_interrupt) => result,
        }
    });

    // Do not wait for a pending read of the terminal.
    runtime.shutdown_background();
    if is_about_cluster && !globals.dry_run {
        expiry::restart_killed_watchers(&globals);
    }
    if let Some(ownership) = ownership {
        ownership.restore_ownership();
    }
    if sudo::was_interrupted() {
        return Err(CommandError::interrupted());
    }
    result
}

/// Runs a command on the caller's async runtime. Unlike [`run`], it sets up no signal handling,
/// terminal or logging.
pub async fn run_embedded(
    globals: &GlobalOptions,
    command: Command,
) -> Result<ExitStatus, CommandError> {
    let (_sender, interrupt) = interrupt_channel();
    match entry(command).handler {
        Handler::Stateless(run) => run(globals.style()),
        Handler::Async(handler) => {
            perform(handler, globals, PendingEditsPolicy::Silent, interrupt, false).await
        }
    }
}

/// Selects the cluster that belongs to the current CI job, unless the user chose a cluster or this
/// host is a member.
fn use_ci_job_cluster(globals: &mut GlobalOptions) {
    if globals.cluster.is_none()
        && globals.connect.is_none()
        && let Some(name) = ci_job::job_cluster_name(|name| std::env::var(name).ok())
        && !Home::new(&globals.home).machine_file().exists()
    {
        globals.remark(&format!(
            "using {name}, the cluster of this CI job; set RAPTOR_CLUSTER to use another cluster"
        ));
        globals.session.cluster = Some(name);
    }
}

/// Shows the reminder about pending edits, runs the handler, and prints its result.
///
/// If `reports_interrupt` is set, a Ctrl-C that came too late to stop the work still results in the
/// exit status for an interrupt, so that a calling script stops.
async fn perform(
    handler: AsyncHandler,
    globals: &GlobalOptions,
    reminder: PendingEditsPolicy,
    mut interrupt: Interrupt,
    reports_interrupt: bool,
) -> Result<ExitStatus, CommandError> {
    tokio::select! {
        biased;
        result = Box::pin(warn_or_apply_edits(globals, reminder)) => result?,
        () = interrupt.raised() => return Err(CommandError::interrupted()),
    }

    let signals = if reports_interrupt { signal(SignalKind::interrupt()).ok() } else { None };
    let status = handler(globals, interrupt).await?.perform_and_print(globals).await?;
    if status == ExitStatus::DONE
        && let Some(mut signals) = signals
        && tokio::time::timeout(Duration::from_millis(1), signals.recv()).await.is_ok()
    {
        return Ok(ExitStatus::INTERRUPTED);
    }
    Ok(status)
}

/// Waits for the Ctrl-C that should abort the command, and returns the error to exit with.
///
/// If `cooperative` is set, the first Ctrl-C is passed to `sender` instead, so that the command can
/// clean up.
async fn watch_interrupt(sender: InterruptSender, cooperative: bool) -> CommandError {
    for can_clean_up in [cooperative, false] {
        if let Err(error) = tokio::signal::ctrl_c().await {
            tracing::warn!(%error, "cannot listen for Ctrl-C");
            std::future::pending::<()>().await;
        }
        if !can_clean_up {
            break;
        }
        sender.raise();
    }
    CommandError::interrupted()
}

/// Sends log messages to standard error, filtered by `RAPTOR_LOG` if that is set, and otherwise by
/// `-v`.
///
/// A daemon is one level more verbose, because its log is its only output. quinn's endpoint is
/// silenced: its only error says that its socket has closed, which is normal when the agent exits.
fn start_logging(globals: &GlobalOptions, is_daemon: bool) {
    let level = match globals.verbosity.saturating_add(u8::from(is_daemon)) {
        0 => "warn,quinn::endpoint=off",
        1 => "raptor=info,warn,quinn::endpoint=off",
        2 => "raptor=debug,info,quinn::endpoint=off",
        _ => "trace",
    };
    let chosen = std::env::var("RAPTOR_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    let filter = chosen.or_else(|| level.parse().ok()).unwrap_or_default();
    let lines = tracing_subscriber::fmt::layer().with_writer(|| EscapingStderr).with_ansi(false);
    // This fails if the process already has a logger, as in tests. The first logger then stays.
    let _ = tracing_subscriber::registry().with(lines).with(filter).try_init();
}
