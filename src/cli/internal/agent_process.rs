//! Runs the agent and its supervisor as processes: loads the configuration, serves the API, and
//! shuts down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use raptor_agent::daemon::system::SystemHost;
use raptor_agent::daemon::{self, AgentFailure, AgentSettings, boot_firewall};
use raptor_agent::monitors::panics;
use raptor_agent::net::dns::DnsSettings;
use raptor_agent::net::interface::{InterfaceChoice, InterfaceSettings};
use raptor_agent::net::link_policy::LinkPolicy;
use raptor_agent::process::supervisor::{self, ExitAction};
use raptor_agent::server::routes;
use raptor_agent::upgrade::launcher;
use raptor_api::{ApiClient, ClientError};
use raptor_client::configuration;
use raptor_client::connect::agent;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_machines::compute::SupervisorRecord;
use raptor_machines::compute::docker::remove_service_containers;
use raptor_machines::config::{Config, Home, InterfaceMode, LayerName, MeshEngine, load};
use raptor_machines::executor::create::home_for_new_machines;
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

/// How long requests in flight may continue after the agent stops.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// How long to wait for another process to release the home directory's lock, while no agent
/// responds there.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The interval between checks that the home directory still exists. It must be missing twice in a
/// row.
const HOME_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether `home` has been deleted. An I/O error, or a single missing file, does not count
/// as a deletion.
fn is_home_deleted(home: &Home) -> bool {
    [home.identity_file(), home.socket_file()]
        .iter()
        .all(|path| matches!(path.try_exists(), Ok(false)))
}

/// Sends `SIGTERM` to this process once `home` has been deleted, because no command could find the
/// process any more.
async fn stop_when_home_is_deleted(home: Home) {
    let mut was_there = false;
    let mut was_gone = false;
    loop {
        let is_gone = is_home_deleted(&home);
        if was_there && was_gone && is_gone {
            tracing::warn!(home = %home.root().display(), "the home directory was deleted");
            let _ = kill_process(getpid(), Signal::TERM);
            return;
        }
        was_there |= !is_gone;
        was_gone = is_gone;
        tokio::time::sleep(HOME_CHECK_INTERVAL).await;
    }
}

/// Runs the agent and serves its API until the agent stops. The exit status tells the supervisor
/// what to do next.
pub async fn run(globals: &GlobalOptions) -> Result<ExitStatus, CommandError> {
    let home = Home::new(&globals.home);
    panics::exit_on_panic(&home);
    launcher::exec_upgraded_binary(&home);
    if let Some(ending) = launcher::run_pending_trial(&home).await {
        return end(&home, ending);
    }

    raptor_sys::http::Environment::use_login_file();
    let (config, pin) = configuration(globals, &home)?;
    let settings = settings(&config, pin);
    let start = async || daemon::start(Arc::new(SystemHost), home.clone(), settings.clone()).await;
    let owner_of = |failure: &AgentFailure| match failure {
        AgentFailure::Lock(error) => lock_owner(error),
        _ => None,
    };
    let started = match Box::pin(retry_while_locked(&home, start, owner_of)).await {
        Ok(started) => started,
        Err(failure) => return failure_to_error(&failure),
    };

    let path = home.socket_file();
    let listener = routes::listen(&home)
        .map_err(|error| CommandError::file_operation("listen on", &path, &error))?;
    let (stop, stopped) = oneshot::channel::<()>();
    let context = started.context.clone();
    let serving = spawn(routes::serve(listener, context, async {
        // Dropping the sender is also a request to stop.
        let _ = stopped.await;
    }));
    tracing::info!(home = %home.root().display(), "the agent is running");

    spawn(stop_when_home_is_deleted(home.clone()));
    let mut terminate = signal(SignalKind::terminate())?;
    let (lock, ended) = Box::pin(started.run(true)).await;
    let has_lost_home = is_home_deleted(&home);

    drop(stop);
    let _ = tokio::time::timeout(STOP_GRACE, serving).await;
    // Remove the socket before releasing the lock. The next agent waits for the lock before it
    // creates its socket, so this never removes that agent's socket. If the removal fails, the next
    // agent replaces the leftover socket.
    let _ = std::fs::remove_file(&path);
    drop(lock);

    match ended {
        _ if has_lost_home => Ok(ExitStatus::NO_RESTART),
        Ok(ending) => {
            // A SIGTERM may have arrived after the event loop exited for a restart. The signal
            // takes precedence.
            let ending = terminate.recv().now_or_never().map_or(ending, |_| ExitAction::Stop);
            tracing::info!(?ending, "the agent is stopping");
            end(&home, ending)
        }
        Err(failure) => failure_to_error(&failure),
    }
}

fn end(home: &Home, ending: ExitAction) -> Result<ExitStatus, CommandError> {
    launcher::exit_status_or_restart(home, ending)
        .map(ExitStatus::of_program)
        .map_err(|error| restart_error(&error))
}

fn restart_error(error: &std::io::Error) -> CommandError {
    CommandError::user(format!("cannot restart the agent: {error}"))
}

/// Blocks this machine's traffic to the members' mesh addresses until its agent is running.
pub fn block_mesh_addresses(globals: &GlobalOptions) -> Result<(), CommandError> {
    let home = Home::new(&globals.home);
    let (config, pin) = configuration(globals, &home)?;
    let held = boot_firewall::install_boot_firewall(&home, &settings(&config, pin).interface);
    held.map(drop).map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))
}

/// Loads the agent's configuration and this machine's link policy. The document is not open yet, so
/// its settings come from the copy that the agent last saved.
///
/// Invalid values in that copy are ignored, because only a running agent can receive corrected
/// values.
fn configuration(
    globals: &GlobalOptions,
    home: &Home,
) -> Result<(Config, LinkPolicy), CommandError> {
    let export = std::fs::read(home.exported_settings_file()).ok();
    let document = export.and_then(|text| serde_json::from_slice(&text).ok());
    let loaded = configuration::load_with_untrusted(globals, document.as_ref())?;
    let pin = link_policy(&loaded.layers.merged_of_kind(LayerName::File));
    let accept =
        loaded.config.accept.intersection(load::read_accept_section(&home_for_new_machines(home)));
    Ok((Config { accept, ..loaded.config }, pin))
}

/// Reads the link policy, which says which mesh connections this machine makes and accepts. `file`
/// is the machine's own configuration, which has already been validated.
///
/// The document cannot set this policy. It would then apply to all members, and no member could be
/// dialled.
fn link_policy(file: &Value) -> LinkPolicy {
    let value = |path| file.pointer(path).cloned().unwrap_or_default();
    LinkPolicy {
        link_mode: serde_json::from_value(value("/mesh/link_mode")).unwrap_or_default(),
        parent: value("/mesh/parent").as_str().and_then(|name| name.parse().ok()),
    }
}

/// Converts an agent failure into an error whose exit status tells the supervisor whether to
/// restart the agent.
///
/// Most failures allow a restart, because a full, read-only or broken disk may be repaired in the
/// meantime.
fn failure_to_error(failure: &AgentFailure) -> Result<ExitStatus, CommandError> {
    let error = CommandError::from_error_chain(ErrorKind::User, failure);
    match failure {
        AgentFailure::Copied(_) => Err(error
            .with_hint(agent::CLONED_MACHINE_HINT)
            .with_exit_status(ExitStatus::NO_RESTART)),
        AgentFailure::Lock(LockError::Held { .. })
        | AgentFailure::NoCluster
        | AgentFailure::Evicted(_) => Err(error.with_exit_status(ExitStatus::NO_RESTART)),
        _ => Err(error),
    }
}

/// Runs the agent as a child process, and restarts it whenever it exits.
pub async fn supervise(globals: &GlobalOptions) -> Result<ExitStatus, CommandError> {
    let home = Home::new(&globals.home);
    if !home.agent_directory().exists() {
        let error = format!("{} is not the home directory of an agent", home.root().display());
        return Err(CommandError::user(error)
            .with_local_hint("run `raptor agent start` to start this machine's members")
            .with_exit_status(ExitStatus::NO_RESTART));
    }

    launcher::exec_upgraded_binary(&home);
    supervisor::detach();
    let lock_path = home.agent_directory().join("supervisor.lock");
    // The lock keeps a second supervisor from overwriting the record with its own process.
    let take = async || FileLock::acquire(&lock_path);
    let locked = supervisor::retry_until_success(|| async {
        match retry_while_locked(&home, take, lock_owner).await {
            // Retry I/O errors, unless the directory is gone, which means that the machine was
            // destroyed.
            Err(error @ LockError::Io { .. }) if home.agent_directory().is_dir() => Err(error),
            done => Ok(done),
        }
    });
    let _lock = locked.await.map_err(|error| {
        CommandError::from_error_chain(ErrorKind::User, &error)
            .with_exit_status(ExitStatus::NO_RESTART)
    })?;

    let record = SupervisorRecord::of_this_process().ok_or_else(|| {
        CommandError::user("the system does not report the start times of processes (/proc)")
    })?;
    spawn(stop_when_home_is_deleted(home.clone()));
    // The agent must start even if the disk is full, so that its member can be drained.
    if record.write(home.root()).is_err() {
        spawn(write_when_possible(record, home.clone()));
    }

    let arguments = ["--home".to_owned(), home.root().display().to_string()];
    let arguments = [&arguments[..], &["agent".to_owned(), "run".to_owned()]].concat();
    let status = supervisor::supervise(&arguments, &home.log_file())
        .await
        .map_err(|error| CommandError::user(format!("cannot supervise the agent: {error}")))?;
    if status == supervisor::EXIT_RESTART {
        return Err(restart_error(&launcher::restart(&home)));
    }

    // The containers of a `local` machine are removed with the machine. Containers on a real host
    // keep running.
    if is_home_deleted(&home) && home_for_new_machines(&home) != home {
        let removed = remove_service_containers(home.root()).await;
        removed.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    }
    Ok(ExitStatus::of_program(status))
}

/// Retries writing the supervisor's `record` until that succeeds.
async fn write_when_possible(record: SupervisorRecord, home: Home) {
    let directory = home.agent_directory();
    let write =
        || async { record.write(home.root()).map_err(FileError::new("write into", &directory)) };
    supervisor::retry_until_success(write).await;
}

/// Describes the process that has the lock, or returns `None` if locking failed for another reason.
fn lock_owner(error: &LockError) -> Option<String> {
    match error {
        LockError::Held { holder, .. } => Some(holder.clone()),
        LockError::Io { .. } => None,
    }
}

/// Retries `start` while another process has locked `home`, and returns the result of the last
/// attempt.
///
/// `owner_of` describes the process that has the lock, or returns `None` for other errors. Stops
/// retrying when an agent responds in `home`, or after [`LOCK_TIMEOUT`].
async fn retry_while_locked<T, E>(
    home: &Home,
    start: impl AsyncFn() -> Result<T, E>,
    owner_of: impl Fn(&E) -> Option<String>,
) -> Result<T, E> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let mut reported = None;
    loop {
        let started = start().await;
        let Some(holder) = started.as_ref().err().and_then(&owner_of) else { return started };
        if Instant::now() > deadline || is_agent_listening(home).await {
            return started;
        }
        if reported.as_ref() != Some(&holder) {
            tracing::info!(holder, "another process is using the home directory; waiting for it");
            reported = Some(holder);
        }
        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
    }
}

/// Returns whether an agent listens on the socket in `home`, even if it responds slowly.
async fn is_agent_listening(home: &Home) -> bool {
    match ApiClient::new(&home.socket_file()) {
        Ok(client) => !matches!(client.status().await, Err(ClientError::Unreachable { .. })),
        Err(_) => false,
    }
}

/// Returns the cipher suites that are fast on this CPU. `benches/overlay` compares them.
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
        dns: DnsSettings {
            mode: config.dns.enabled,
            listen: config.dns.listen,
            resolver: config.dns.resolver,
        },
        maps_port: config.mesh.port_mapping && config.mesh.engine == MeshEngine::Raptor,
        network: (config.mesh.engine == MeshEngine::External).then(|| config.mesh.network.clone()),
        link_policy: pin,
    }
}
