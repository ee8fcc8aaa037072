//! The table of commands, and what happens before each: options, logging, configuration, Ctrl-C.

use std::io::IsTerminal as _;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use raptor_client::configuration;
use raptor_client::connect::ci_job;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::file_ownership::HomeOwner;
use raptor_client::interrupt::{Interrupt, InterruptSender, interrupt};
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
use crate::cli::commands::config::pending::{Reminder, remind};
use crate::cli::commands::module::ModuleCommand;
use crate::cli::commands::net::NetCommand;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::progress::{announce_waits, silence_waits};
use crate::cli::output::{CleanStderr, Style, print_message, print_report};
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

fn entry(command: Command) -> Entry {
    match command {
        Command::Spawn(arguments) => Entry::interruptible(arguments, spawn::run),
        Command::Slave(arguments) => Entry::interruptible(arguments, slave::run),
        Command::Join(arguments) => Entry::interruptible(arguments, join::run).local(),
        Command::Members(arguments) => Entry::new(arguments, status::members),
        Command::Ssh(arguments) => Entry::new(arguments, ssh::run),
        Command::Exec(arguments) => Entry::new(arguments, exec::run),
        Command::Cp(arguments) => Entry::new(arguments, cp::run),
        Command::Scale(arguments) => Entry::new(arguments, rule::scale),
        Command::Drain(arguments) => Entry::interruptible(arguments, drain::run),
        Command::Evict(arguments) => Entry::new(arguments, remove::evict),
        Command::Destroy(arguments) => Entry::interruptible(arguments, remove::destroy),
        Command::Prune(arguments) => Entry::interruptible(arguments, remove::prune),
        Command::Clean(arguments) => Entry::blocking(arguments, clean::run).local().unchecked(),

        Command::Deploy(arguments) => Entry::interruptible(arguments, deploy::run),
        Command::Run(arguments) => Entry::interruptible(arguments, deploy::run_image),
        Command::Services(arguments) => Entry::new(arguments, services::services),
        Command::Logs(arguments) => Entry::new(arguments, services::logs),
        Command::Service(command) => Entry {
            handles_interrupt: command.waits(),
            ..Entry::interruptible(command, service::run)
        },
        Command::Volume(command) => Entry {
            handles_interrupt: command.waits(),
            ..Entry::interruptible(command, volume::run)
        },
        Command::Image(command) => Entry::new(command, image::run),

        Command::Status(arguments) => Entry::new(arguments, status::status),
        Command::Top(arguments) => Entry::new(arguments, top::run),
        Command::Plan(arguments) => Entry::new(arguments, status::plan),
        Command::Doctor(arguments) => Entry::new(arguments, doctor::run).unchecked(),
        Command::Ui(arguments) => Entry::blocking(arguments, ui::run),
        Command::Events(arguments) => Entry::new(arguments, events::run),
        Command::Chat(arguments) => Entry::new(arguments, chat::run),
        Command::Config(command) => Entry::new(command, config::run).unchecked(),
        Command::Secret(command) => Entry::new(command, secret::run),
        Command::Backup(arguments) => Entry::new(arguments, backup::run),
        Command::Restore(arguments) => Entry::interruptible(arguments, restore::run),

        Command::Upgrade(arguments) => Entry::interruptible(arguments, upgrade::run),
        Command::Net(command) => net_entry(command),
        Command::Mesh(it) => net_entry(NetCommand::Links(it)),
        Command::Ping(it) => net_entry(NetCommand::Ping(it)),
        Command::Trace(it) => net_entry(NetCommand::Trace(it)),
        Command::Forward(it) => net_entry(NetCommand::Forward(it)),
        Command::Proxy(it) => net_entry(NetCommand::Proxy(it)),
        Command::Relay(it) => net_entry(NetCommand::Relay(it)),

        Command::Rule(command) => Entry::new(command, rule::run),
        Command::Pool(command) => Entry::new(command, pool::run),
        Command::Notify(command) => Entry::new(command, notify::run),
        Command::Ticket(command) => Entry::new(command, ticket::run),
        Command::Context(command) => Entry::blocking(command, context::run).unchecked(),
        Command::Module(ModuleCommand::Hook(it)) | Command::Hook(it) => {
            Entry::new(it, module::hook)
        }
        Command::Module(ModuleCommand::Store(it)) => Entry::new(it, module::run).unchecked(),
        Command::Install(short) => Entry::new(short.into(), module::run).unchecked(),
        Command::Compute(command) => Entry {
            handles_interrupt: matches!(command, ComputeCommand::Image(_)),
            checks_configuration: !matches!(command, ComputeCommand::Conformance(_)),
            ..Entry::interruptible(command, compute::run)
        },
        Command::Artefact(command) => Entry::new(command, artefact::run),
        Command::Agent(command) => agent_entry(command),
        Command::Start(it) => agent_entry(AgentCommand::Start(it)),
        Command::Completion(it) => Entry::stateless(move |_| about::completion(&it)),
        Command::Version(_) => {
            Entry::stateless(|style| print_report(&about::Version::own(), style))
        }
        Command::ConnectStream(it) => Entry::new(it, ssh::connect_stream).unchecked(),
    }
}

/// What `command` does about pending edits of `mutable_config.json`.
fn reminder(command: &Command) -> Reminder {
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
            Reminder::Offer
        }
        Command::Destroy(arguments) if !arguments.all => Reminder::Offer,
        Command::Evict(arguments) if !arguments.stolen => Reminder::Offer,
        Command::Service(command) if command.waits() => Reminder::Offer,
        Command::Volume(command) if command.waits() => Reminder::Offer,

        // These commands need no running cluster, or their output belongs to another program.
        Command::Agent(_)
        | Command::Start(_)
        | Command::Clean(_)
        | Command::Context(_)
        | Command::Doctor(_)
        | Command::Join(_)
        | Command::Restore(_)
        | Command::Ssh(_)
        | Command::ConnectStream(_)
        | Command::Config(Config::Apply { .. } | Config::Check { .. } | Config::Schema) => {
            Reminder::Silent
        }
        _ => Reminder::Warn,
    }
}

fn net_entry(command: NetCommand) -> Entry {
    match command {
        NetCommand::Links(it) => Entry::new(it, net::links),
        NetCommand::Ping(it) => Entry::interruptible(it, net::ping),
        NetCommand::Trace(it) => Entry::new(it, net::trace),
        NetCommand::Ring(it) => Entry::interruptible(it, ring::run),
        NetCommand::Simulate(it) => Entry::stateless(|style| simulate::run(it, style)),
        NetCommand::Forward(it) => Entry::new(it, ports::forward),
        NetCommand::Proxy(it) => Entry::new(it, ports::proxy),
        NetCommand::Connect(it) => Entry::new(it, module_client::run),
        NetCommand::Ban(it) => Entry::new(it, ban::run),
        NetCommand::Relay(it) => Entry::blocking(it, net::relay),
    }
}

fn agent_entry(command: AgentCommand) -> Entry {
    match command {
        AgentCommand::Start(it) => Entry::blocking(it, start::run).unchecked(),
        AgentCommand::Logs(it) => Entry::new(it, agent_logs::run).unchecked(),
        AgentCommand::Task(it) => Entry::stateless(move |_| agent::run_task(&it)),
        command => Entry {
            handles_interrupt: true,
            is_local: command.is_local(),
            is_daemon: command.is_daemon(),
            ..Entry::new(command, agent::run).unchecked()
        },
    }
}

#[allow(clippy::struct_excessive_bools)] // They are independent.
struct Entry {
    body: Body,
    /// It handles the first Ctrl-C itself: it rolls back, or says what is half done.
    handles_interrupt: bool,
    /// It is refused while the configuration is invalid.
    checks_configuration: bool,
    /// It is about this computer and asks no other agent, so that `--connect` is an error.
    is_local: bool,
    /// It runs as long as the machine does.
    is_daemon: bool,
}

enum Body {
    /// Reads and writes no state, so it needs neither home nor runtime.
    Stateless(Box<dyn FnOnce(Style) -> Result<ExitStatus, CommandError>>),
    Async(AsyncBody),
}

type AsyncBody =
    Box<dyn for<'a> FnOnce(&'a GlobalOptions, Interrupt) -> LocalBoxFuture<'a, CommandResult<'a>>>;

impl Entry {
    fn with_body(body: Body) -> Self {
        Self {
            body,
            handles_interrupt: false,
            checks_configuration: true,
            is_local: false,
            is_daemon: false,
        }
    }

    fn new<A: 'static>(
        arguments: A,
        run: impl for<'a> AsyncFnOnce(&'a GlobalOptions, A) -> CommandResult<'a> + 'static,
    ) -> Self {
        Self::with_body(Body::Async(Box::new(|globals, _| {
            Box::pin(async move { run(globals, arguments).await })
        })))
    }

    fn interruptible<A: 'static>(
        arguments: A,
        run: impl for<'a> AsyncFnOnce(&'a GlobalOptions, A, Interrupt) -> CommandResult<'a> + 'static,
    ) -> Self {
        let body = Body::Async(Box::new(|globals, interrupt| {
            Box::pin(async move { run(globals, arguments, interrupt).await })
        }));
        Self { handles_interrupt: true, ..Self::with_body(body) }
    }

    fn blocking<A: 'static>(arguments: A, run: fn(&GlobalOptions, A) -> CommandResult<'_>) -> Self {
        Self::with_body(Body::Async(Box::new(move |globals, _| {
            Box::pin(async move { run(globals, arguments) })
        })))
    }

    fn stateless(run: impl FnOnce(Style) -> Result<ExitStatus, CommandError> + 'static) -> Self {
        Self::with_body(Body::Stateless(Box::new(run)))
    }

    /// For commands that must work while the configuration is invalid: they repair it, or do not use it.
    fn unchecked(self) -> Self {
        Self { checks_configuration: false, ..self }
    }

    fn local(self) -> Self {
        Self { is_local: true, ..self }
    }
}

pub fn run(Arguments { global, command }: Arguments) -> Result<ExitStatus, CommandError> {
    platform::check(raptor_model::Platform::OWN, &command, global.connect.is_some())?;
    // The agent's controllers and API share one thread. Its event loop starts another one.
    let mut builder = match &command {
        Command::Agent(command) if !matches!(command, AgentCommand::Start(_)) => {
            tokio::runtime::Builder::new_current_thread()
        }
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let is_about_cluster =
        !matches!(command, Command::Agent(_) | Command::Start(_) | Command::ConnectStream(_));
    // The backup or the ticket names their cluster.
    let finds_cluster = matches!(command, Command::Restore(_) | Command::Join(_));
    let reminder = reminder(&command);
    let entry = entry(command);
    let body = match entry.body {
        Body::Stateless(run) => return run(Style { format: global.format(), quiet: global.quiet }),
        Body::Async(body) => body,
    };
    clone3_fallback::enable()
        .map_err(|error| CommandError::user(format!("cannot start threads: {error}")))?;
    let asks_sudo_password = global.ask_sudo_pass && !global.dry_run;
    let mut globals = GlobalOptions::new(global)?;
    if globals.connect.is_some() && entry.is_local {
        return Err(CommandError::usage(
            "--connect names another agent, but this command is about this computer",
        )
        .with_hint("run the command on that machine: `raptor ssh NODE` opens a shell there"));
    }
    if is_about_cluster && !finds_cluster {
        use_cluster_of_job(&mut globals);
    }
    let ownership = HomeOwner::of(&globals.home);
    start_logging(&globals, entry.is_daemon);
    if !entry.is_daemon {
        announce_waits(globals.style());
    }
    if entry.checks_configuration {
        configuration::load(&globals, None)?;
    }
    if asks_sudo_password {
        globals.session.sudo = sudo::ask_for_all()?;
    } else if !entry.is_daemon {
        globals.session.sudo = sudo::ask_when_needed();
    }
    if std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        keys::ask_at_terminal(|file| {
            silence_waits();
            let file = file.display();
            print_message(&format!(
                "the key {file} is locked: type its passphrase when ssh-keygen asks for the old one"
            ));
        });
    }
    let runtime = builder
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| CommandError::bug(format!("cannot start the runtime: {error}")))?;
    let (sender, interrupt) = interrupt();
    let reports_interrupt = entry.handles_interrupt && is_about_cluster;
    let result = runtime.block_on(async {
        tokio::select! {
            // It must listen before the command begins.
            biased;
            error = watch_interrupt(sender, entry.handles_interrupt) => Err(error),
            result = perform(body, &globals, reminder, interrupt, reports_interrupt) => result,
        }
    });
    // Do not wait for a pending read of the terminal.
    runtime.shutdown_background();
    if is_about_cluster && !globals.dry_run {
        expiry::resume(&globals);
    }
    if let Some(ownership) = ownership {
        ownership.restore();
    }
    if sudo::was_interrupted() {
        return Err(CommandError::interrupted());
    }
    result
}

/// Like [`run`], but uses the caller's runtime, and leaves signals, the terminal and logging alone.
pub async fn run_embedded(
    globals: &GlobalOptions,
    command: Command,
) -> Result<ExitStatus, CommandError> {
    let (_sender, interrupt) = interrupt();
    match entry(command).body {
        Body::Stateless(run) => run(globals.style()),
        Body::Async(body) => perform(body, globals, Reminder::Silent, interrupt, false).await,
    }
}

/// The home of a member has a cluster already.
fn use_cluster_of_job(globals: &mut GlobalOptions) {
    if globals.cluster.is_none()
        && globals.connect.is_none()
        && let Some(name) = ci_job::cluster(|name| std::env::var(name).ok())
        && !Home::new(&globals.home).machine_file().exists()
    {
        globals.remark(&format!(
            "using {name}, the cluster of this CI job; RAPTOR_CLUSTER names another"
        ));
        globals.session.cluster = Some(name);
    }
}

/// With `reports_interrupt`, a Ctrl-C that came too late to stop the work still stops the calling script.
async fn perform(
    body: AsyncBody,
    globals: &GlobalOptions,
    reminder: Reminder,
    mut interrupt: Interrupt,
    reports_interrupt: bool,
) -> Result<ExitStatus, CommandError> {
    tokio::select! {
        biased;
        result = Box::pin(remind(globals, reminder)) => result?,
        () = interrupt.raised() => return Err(CommandError::interrupted()),
    }

    let signals = reports_interrupt.then(|| signal(SignalKind::interrupt()).ok()).flatten();
    let status = body(globals, interrupt).await?.finish(globals).await?;
    if let Some(mut signals) = signals.filter(|_| status == ExitStatus::DONE)
        && tokio::time::timeout(Duration::from_millis(1), signals.recv()).await.is_ok()
    {
        return Ok(ExitStatus::INTERRUPTED);
    }
    Ok(status)
}

/// The first Ctrl-C goes to a command that cleans up itself; any other one ends the program.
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

/// Logs go to standard error. `RAPTOR_LOG` selects them in more detail than `-v`. A daemon logs one
/// level more, because its log is all that people see of it. quinn is silenced: its only error says that
/// its socket has closed, which is normal when the agent ends.
fn start_logging(globals: &GlobalOptions, is_daemon: bool) {
    let level = match globals.verbosity.saturating_add(u8::from(is_daemon)) {
        0 => "warn,quinn::endpoint=off",
        1 => "raptor=info,warn,quinn::endpoint=off",
        2 => "raptor=debug,info,quinn::endpoint=off",
        _ => "trace",
    };
    let chosen = std::env::var("RAPTOR_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    let filter = chosen.or_else(|| level.parse().ok()).unwrap_or_default();
    let lines = tracing_subscriber::fmt::layer().with_writer(|| CleanStderr).with_ansi(false);
    // A second start in one process, as in tests, keeps the first logger.
    let _ = tracing_subscriber::registry().with(lines).with(filter).try_init();
}
