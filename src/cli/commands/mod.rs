//! One file per command. This file runs first: options, logging, configuration, Ctrl-C.

use std::io::IsTerminal as _;

use raptor_machines::ssh::keys;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cli::arguments::{Arguments, Command};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::file_ownership::HomeOwner;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::{Interrupt, InterruptSender, interrupt};
use crate::cli::output::print_message;
use crate::cli::{clone3_fallback, configuration};

pub mod agent;
pub mod artefact;
pub mod backup;
pub mod clean;
pub mod completion;
pub mod compute;
pub mod config;
pub mod connect_stream;
pub mod context;
pub mod deploy;
pub mod destroy;
pub mod drain;
pub mod evict;
pub mod exec;
pub mod forward;
pub mod hook;
pub mod image;
pub mod install;
pub mod join;
pub mod logs;
pub mod members;
pub mod mesh;
pub mod ping;
pub mod plan;
pub mod proxy;
pub mod prune;
pub mod relay;
pub mod restore;
pub mod rule;
pub mod run;
pub mod scale;
pub mod secret;
pub mod service;
pub mod services;
pub mod slave;
pub mod spawn;
pub mod ssh;
pub mod start;
pub mod status;
pub mod ticket;
pub mod trace;
pub mod version;
pub mod volume;

/// Runs a command.
///
/// # Errors
/// The command failed; the caller prints the error.
pub fn run(arguments: Arguments) -> Result<ExitStatus, CliError> {
    // These read and write no state of the home, so they need neither home nor runtime.
    match &arguments.command {
        Command::Version(_) => return version::run(arguments.global.format()),
        Command::Completion(completion) => return completion::run(completion),
        Command::Agent(agent::AgentCommand::Task(command)) => return agent::task::run(command),
        _ => {}
    }
    clone3_fallback::enable()
        .map_err(|error| CliError::user(format!("cannot start threads: {error}")))?;
    let asks_sudo_password = arguments.global.ask_sudo_pass && !arguments.global.dry_run;
    let mut globals = GlobalOptions::new(arguments.global)?;
    if globals.connect.is_some() && arguments.command.is_local() {
        return Err(CliError::usage(
            "--connect names another agent, but this command is about this computer",
        )
        .with_hint("run the command on that machine: `raptor ssh NODE` opens a shell there"));
    }
    let ownership = HomeOwner::of(&globals.home);
    start_logging(&globals, arguments.command.is_service());
    if arguments.command.needs_configuration() {
        configuration::load(&globals, None)?;
    }
    if asks_sudo_password {
        globals.ask_sudo_password()?;
    }
    if std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        keys::ask_at_terminal(|file| {
            let file = file.display();
            print_message(&format!(
                "the key {file} is locked: type its passphrase when ssh-keygen asks for the old one"
            ));
        });
    }
    // One thread is enough for the agent: with more, each packet would wake another thread.
    let mut builder = match arguments.command {
        Command::Agent(_) => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| CliError::bug(format!("cannot start the runtime: {error}")))?;
    let result = runtime.block_on(run_until_interrupted(&globals, arguments.command));
    // Do not wait for a pending read of the terminal.
    runtime.shutdown_background();
    if let Some(ownership) = ownership {
        ownership.restore();
    }
    result
}

async fn run_until_interrupted(
    globals: &GlobalOptions,
    command: Command,
) -> Result<ExitStatus, CliError> {
    let (sender, interrupt) = interrupt();
    let cooperative = command.handles_interrupt();
    tokio::select! {
        result = dispatch(globals, command, interrupt) => result,
        error = watch_interrupt(sender, cooperative) => Err(error),
    }
}

/// The first Ctrl-C goes to a command that cleans up itself; any other one ends the program.
async fn watch_interrupt(sender: InterruptSender, cooperative: bool) -> CliError {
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
    CliError::interrupted()
}

async fn dispatch(
    globals: &GlobalOptions,
    command: Command,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    match command {
        Command::Spawn(arguments) => spawn::run(globals, arguments, interrupt).await,
        Command::Slave(arguments) => slave::run(globals, arguments, interrupt).await,
        Command::Join(arguments) => join::run(globals, arguments, interrupt).await,
        Command::Ticket(command) => ticket::run(globals, command).await,
        Command::Members(arguments) => members::run(globals, &arguments).await,
        Command::Mesh(arguments) => mesh::run(globals, &arguments).await,
        Command::Ping(arguments) => ping::run(globals, arguments, interrupt).await,
        Command::Trace(arguments) => trace::run(globals, &arguments).await,
        Command::Status(_) => status::run(globals).await,
        Command::Start(_) => Box::pin(start::run(globals)).await,
        Command::Ssh(arguments) => ssh::run(globals, arguments).await,
        Command::Exec(arguments) => exec::run(globals, arguments).await,
        Command::Forward(arguments) => forward::run(globals, arguments).await,
        Command::Proxy(arguments) => proxy::run(globals, arguments).await,
        Command::Relay(arguments) => Box::pin(relay::run(globals, arguments)).await,
        Command::Evict(arguments) => evict::run(globals, arguments).await,
        Command::Destroy(arguments) => destroy::run(globals, arguments, interrupt).await,
        Command::Prune(arguments) => prune::run(globals, arguments, interrupt).await,
        Command::Clean(arguments) => clean::run(globals, arguments).await,
        Command::Compute(command) => compute::run(globals, command, interrupt).await,
        Command::Plan(_) => plan::run(globals).await,
        Command::Scale(arguments) => scale::run(globals, arguments).await,
        Command::Hook(arguments) => hook::run(globals, &arguments).await,
        Command::Rule(command) => rule::run(globals, command).await,
        Command::Artefact(command) => artefact::run(globals, command).await,
        Command::Install(arguments) => install::run(globals, arguments).await,
        Command::Backup(arguments) => backup::run(globals, arguments).await,
        Command::Restore(arguments) => Box::pin(restore::run(globals, arguments, interrupt)).await,
        Command::Deploy(arguments) => Box::pin(deploy::run(globals, arguments, interrupt)).await,
        Command::Run(arguments) => Box::pin(run::run(globals, arguments, interrupt)).await,
        Command::Services(_) => services::run(globals).await,
        Command::Service(command) => Box::pin(service::run(globals, command, interrupt)).await,
        Command::Volume(command) => Box::pin(volume::run(globals, command)).await,
        Command::Image(command) => image::run(globals, command).await,
        Command::Logs(arguments) => logs::run(globals, arguments).await,
        Command::Drain(arguments) => drain::run(globals, arguments, interrupt).await,
        Command::Secret(command) => secret::run(globals, command).await,
        Command::Config(command) => config::run(globals, command).await,
        Command::Context(command) => context::run(globals, command),
        Command::Agent(command) => Box::pin(agent::run(globals, command)).await,
        Command::ConnectStream(arguments) => connect_stream::run(globals, arguments).await,
        Command::Completion(arguments) => completion::run(&arguments),
        Command::Version(_) => version::run(globals.format),
    }
}

/// Logs go to standard error. `RAPTOR_LOG` selects them in more detail than `-v`. A service logs one
/// level more, because its log is all that people see of it. quinn is silenced: its only error says that
/// its socket has closed, which is normal when the agent ends.
fn start_logging(globals: &GlobalOptions, is_service: bool) {
    let level = match globals.verbosity.saturating_add(u8::from(is_service)) {
        0 => "warn,quinn::endpoint=off",
        1 => "raptor=info,warn,quinn::endpoint=off",
        2 => "raptor=debug,info,quinn::endpoint=off",
        _ => "trace",
    };
    let chosen = std::env::var("RAPTOR_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    let filter = chosen.or_else(|| level.parse().ok()).unwrap_or_default();
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    // A second start in one process, as in tests, keeps the first logger.
    let _ = tracing_subscriber::registry().with(lines).with(filter).try_init();
}
