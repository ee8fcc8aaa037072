//! Runs the agent as a process: configuration, log, API and shutdown.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use raptor_agent::daemon::system::System;
use raptor_agent::daemon::{self, AgentFailure, AgentSettings, boot_firewall};
use raptor_agent::monitors::panics;
use raptor_agent::net::dns::DnsSettings;
use raptor_agent::net::interface::{InterfaceChoice, InterfaceSettings};
use raptor_agent::net::link_policy::LinkPolicy;
use raptor_agent::process::supervisor::{self, Ending};
use raptor_agent::server::routes;
use raptor_agent::upgrade::launcher;
use raptor_api::{ApiClient, ClientError};
use raptor_client::configuration;
use raptor_client::connect::agent;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_machines::compute::SupervisorRecord;
use raptor_machines::compute::docker::remove_service_containers;
use raptor_machines::config::{Config, Home, InterfaceMode, LayerName, MeshEngine, load};
use raptor_machines::executor::create::sibling_home;
use raptor_mesh::gossip::GossipSettings;
use raptor_mesh::{MeshSettings, Suites};
use raptor_sys::file_lock::{FileLock, LockError};
use raptor_sys::files::FileError;
use raptor_sys::task::spawn;
use rustix::process::{Signal, getpid, kill_process};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::cli::global_options::GlobalOptions;

/// Time limit for open requests when the agent stops.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// Time limit for another process to release the home while no agent answers there.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(60);

const HOLDER_INTERVAL: Duration = Duration::from_millis(20);

/// The home counts as gone when it is missing at two checks in a row.
const HOME_INTERVAL: Duration = Duration::from_secs(2);

/// An error of the disk is no answer, and the loss of one file is not that of the home.
fn is_gone(home: &Home) -> bool {
    [home.identity_file(), home.socket_file()].iter().all(|it| matches!(it.try_exists(), Ok(false)))
}

/// Stops this process in the usual way when its home was deleted: no command could find it any more.
async fn stop_without(home: Home) {
    let (mut was_there, mut was_gone) = (false, false);
    loop {
        let is_gone = is_gone(&home);
        if was_there && was_gone && is_gone {
            tracing::warn!(home = %home.root().display(), "the home is gone");
            let _ = kill_process(getpid(), Signal::TERM);
            return;
        }
        (was_there, was_gone) = (was_there || !is_gone, is_gone);
        tokio::time::sleep(HOME_INTERVAL).await;
    }
}

pub async fn run(globals: &GlobalOptions) -> Result<ExitStatus, CommandError> {
    let home = Home::new(&globals.home);
    panics::exit_on_panic(&home);
    launcher::use_upgraded_program(&home);
    if let Some(ending) = launcher::try_new_program(&home).await {
        return end(&home, ending);
    }
    let (config, pin) = configuration(globals, &home)?;
    let settings = settings(&config, pin);
    let start = async || daemon::start(Arc::new(System), home.clone(), settings.clone()).await;
    let holder = |failure: &AgentFailure| match failure {
        AgentFailure::Lock(error) => holder(error),
        _ => None,
    };
    let started = match Box::pin(in_turn(&home, start, holder)).await {
        Ok(started) => started,
        Err(failure) => return refuse(&failure),
    };
    let path = home.socket_file();
    let listener =
        routes::listen(&home).map_err(|error| CommandError::file("listen on", &path, &error))?;
    let (stop, stopped) = oneshot::channel::<()>();
    let context = started.context.clone();
    let serving = spawn(routes::serve(listener, context, async {
        // If the sender is dropped, that also means: stop.
        let _ = stopped.await;
    }));
    tracing::info!(home = %home.root().display(), "the agent is running");
    spawn(stop_without(home.clone()));
    let mut terminate = signal(SignalKind::terminate())?;
    let (lock, ended) = Box::pin(started.run(true)).await;
    let has_lost_home = is_gone(&home);
    drop(stop);
    let _ = tokio::time::timeout(STOP_GRACE, serving).await;
    // A leftover socket is replaced at the next start, which waits for the lock. So this never removes
    // the socket of the next agent.
    let _ = std::fs::remove_file(&path);
    drop(lock);
    match ended {
        _ if has_lost_home => Ok(ExitStatus::NO_RESTART),
        Ok(ending) => {
            // A signal may have come after the event loop had ended for a restart.
            let ending = terminate.recv().now_or_never().map_or(ending, |_| Ending::Stop);
            tracing::info!(?ending, "the agent is stopping");
            end(&home, ending)
        }
        Err(failure) => refuse(&failure),
    }
}

fn end(home: &Home, ending: Ending) -> Result<ExitStatus, CommandError> {
    launcher::end(home, ending).map(ExitStatus::of_program).map_err(|error| not_restarted(&error))
}

fn not_restarted(error: &std::io::Error) -> CommandError {
    CommandError::user(format!("cannot start the agent again: {error}"))
}

/// Blocks traffic to the members' addresses on this machine until its agent runs.
pub fn protect(globals: &GlobalOptions) -> Result<(), CommandError> {
    let home = Home::new(&globals.home);
    let (config, pin) = configuration(globals, &home)?;
    let held = boot_firewall::hold_firewall(&home, &settings(&config, pin).interface);
    held.map(drop).map_err(|error| CommandError::caused(ErrorKind::User, &error))
}

/// The configuration, with the document's layer from the last run of the agent. Invalid values in that
/// layer are ignored: a running agent can receive better ones.
fn configuration(
    globals: &GlobalOptions,
    home: &Home,
) -> Result<(Config, LinkPolicy), CommandError> {
    let export = std::fs::read(home.export_file()).ok();
    let document = export.and_then(|text| serde_json::from_slice(&text).ok());
    let loaded = configuration::as_written(globals, document.as_ref())?;
    let pin = pin(&loaded.layers.value(LayerName::File));
    let accept = loaded.config.accept.and(load::accept(&sibling_home(home)));
    Ok((Config { accept, ..loaded.config }, pin))
}

/// Which links this machine has. Only the machine's own file, which was validated, can set this. In the
/// document it would apply to all members, and none could be dialled.
fn pin(file: &Value) -> LinkPolicy {
    let value = |path| file.pointer(path).cloned().unwrap_or_default();
    LinkPolicy {
        link_mode: serde_json::from_value(value("/mesh/link_mode")).unwrap_or_default(),
        parent: value("/mesh/parent").as_str().and_then(|name| name.parse().ok()),
    }
}

/// Prints the error. The exit status tells the supervisor whether to try again: a full, read-only or
/// broken disk may be repaired, and then a new start helps.
fn refuse(failure: &AgentFailure) -> Result<ExitStatus, CommandError> {
    let error = CommandError::caused(ErrorKind::User, failure);
    match failure {
        AgentFailure::Copied(_) => {
            Err(error.with_hint(agent::SEPARATE_COPY).with_exit_status(ExitStatus::NO_RESTART))
        }
        AgentFailure::Lock(LockError::Held { .. })
        | AgentFailure::NoCluster
        | AgentFailure::Evicted(_) => Err(error.with_exit_status(ExitStatus::NO_RESTART)),
        _ => Err(error),
    }
}

/// Runs the agent of this home, and restarts it whenever it ends.
pub async fn supervise(globals: &GlobalOptions) -> Result<ExitStatus, CommandError> {
    let home = Home::new(&globals.home);
    if !home.agent_folder().exists() {
        let error = format!("{} is not the home of an agent", home.root().display());
        return Err(CommandError::user(error)
            .with_local_hint("`raptor agent start` starts this machine's members")
            .with_exit_status(ExitStatus::NO_RESTART));
    }
    launcher::use_upgraded_program(&home);
    supervisor::detach();
    let lock_path = home.agent_folder().join("supervisor.lock");
    // A second supervisor must not write its own process into the record.
    let take = async || FileLock::acquire(&lock_path);
    let locked = supervisor::insist(|| async {
        match in_turn(&home, take, holder).await {
            // If the folder is gone, the machine was destroyed.
            Err(error @ LockError::Io { .. }) if home.agent_folder().is_dir() => Err(error),
            done => Ok(done),
        }
    });
    let _lock = locked.await.map_err(|error| {
        CommandError::caused(ErrorKind::User, &error).with_exit_status(ExitStatus::NO_RESTART)
    })?;
    let record = SupervisorRecord::of_this_process().ok_or_else(|| {
        CommandError::user("the system does not report the start times of processes (/proc)")
    })?;
    spawn(stop_without(home.clone()));
    let folder = home.agent_folder();
    let write =
        || async { record.write(home.root()).map_err(FileError::new("write into", &folder)) };
    supervisor::insist(write).await;
    let arguments = ["--home".to_owned(), home.root().display().to_string()];
    let arguments = [&arguments[..], &["agent".to_owned(), "run".to_owned()]].concat();
    let status = supervisor::supervise(&arguments, &home.log_file())
        .await
        .map_err(|error| CommandError::user(format!("cannot supervise the agent: {error}")))?;
    if status == supervisor::EXIT_RESTART {
        return Err(not_restarted(&launcher::restart(&home)));
    }
    // The containers of a local machine are a part of it. Those of a host serve on.
    if is_gone(&home) && sibling_home(&home) != home {
        let removed = remove_service_containers(home.root()).await;
        removed.map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    }
    Ok(ExitStatus::of_program(status))
}

/// The process that uses the home, if that is why a start failed.
fn holder(error: &LockError) -> Option<String> {
    match error {
        LockError::Held { holder, .. } => Some(holder.clone()),
        LockError::Io { .. } => None,
    }
}

/// Repeats `start` while another process uses the home and no agent answers there. Waits until an agent
/// that is starting is ready, or until the other process ends.
async fn in_turn<T, E>(
    home: &Home,
    start: impl AsyncFn() -> Result<T, E>,
    holder: impl Fn(&E) -> Option<String>,
) -> Result<T, E> {
    let deadline = Instant::now() + HOLDER_TIMEOUT;
    let mut reported = None;
    loop {
        let started = start().await;
        let Some(holder) = started.as_ref().err().and_then(&holder) else { return started };
        if Instant::now() > deadline || is_answered(home).await {
            return started;
        }
        if reported.as_ref() != Some(&holder) {
            tracing::info!(holder, "another process uses the home; waiting for it");
            reported = Some(holder);
        }
        tokio::time::sleep(HOLDER_INTERVAL).await;
    }
}

/// True if an agent listens on the home's socket, even if it answers slowly.
async fn is_answered(home: &Home) -> bool {
    match ApiClient::new(&home.socket_file()) {
        Ok(client) => !matches!(client.status().await, Err(ClientError::Unreachable { .. })),
        Err(_) => false,
    }
}

/// The cipher suites that are fast on this processor; `benches/overlay` compares them.
fn suites() -> Suites {
    match std::env::var_os("RAPTOR_BENCH_PORTABLE_CIPHER") {
        Some(_) => Suites::PORTABLE,
        None => Suites::detect(),
    }
}

fn settings(config: &Config, pin: LinkPolicy) -> AgentSettings {
    let millis = Duration::from_millis;
    AgentSettings {
        accept: config.accept,
        mesh: MeshSettings {
            rings: config.mesh.rings,
            ping_interval: millis(config.mesh.ping_interval_ms),
            link_timeout: millis(config.mesh.link_timeout_ms),
            mtu: config.mesh.mtu.into(),
            suites: suites(),
            link_mode: pin.link_mode,
            ..MeshSettings::default()
        },
        gossip: GossipSettings {
            probe_period: millis(config.membership.probe_period_ms),
            probe_timeout: millis(config.membership.probe_timeout_ms),
            suspicion: millis(config.membership.suspicion_ms),
            ..GossipSettings::default()
        },
        interface: InterfaceSettings {
            name: config.mesh.interface.name.clone(),
            choice: match config.mesh.interface.enabled {
                _ if config.mesh.engine == MeshEngine::External => InterfaceChoice::External,
                InterfaceMode::Auto => InterfaceChoice::Auto,
                InterfaceMode::On => InterfaceChoice::On,
                InterfaceMode::Off => InterfaceChoice::Off,
            },
            checks_firewall: config.mesh.interface.check_firewall,
        },
        names: DnsSettings {
            mode: config.dns.enabled,
            listen: config.dns.listen,
            resolver: config.dns.resolver,
        },
        maps_port: config.mesh.port_mapping && config.mesh.engine == MeshEngine::Raptor,
        network: (config.mesh.engine == MeshEngine::External).then(|| config.mesh.network.clone()),
        pin,
    }
}
