//! Adds this machine to an existing cluster, with a ticket. When run as root, it provisions the
//! machine as `slave` provisions others, so that the agent starts at boot.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::{ApiClient, BootstrapInfo, IssuedTicket};
use raptor_machines::compute::pool::has_pool_key;
use raptor_machines::config::Home;
use raptor_machines::executor::{
    AgentLocation, MachineExecutor, create, open_agent, wait_until_alive,
};
use raptor_machines::initialise::{self, HomeError};
use raptor_machines::join;
use raptor_machines::join::{InvalidTicket, JoinError, Ticket};
use raptor_machines::machine_file::{AgentInitRequest, MachineDescription};
use raptor_machines::provision::{
    AgentSpec, HEALTH_TIMEOUT_DEFAULT, ProvisionRun, ProvisionSpec, Provisioned, Requirements,
};
use raptor_machines::ssh::{Command, HostError, InstallPaths, LocalHost};
use raptor_mesh::MeshSocket;
use raptor_model::pool::LEAVE_POOL_HINT;
use raptor_model::{
    ClusterId, Genesis, Labels, Name, Plan, PlanAction, Progress, RequestId, Role, SshDestination,
};
use raptor_planner::machines::ADOPTED_COMPUTE_TYPE;
use raptor_planner::member_overview;
use raptor_sys::clock::wall_clock;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::confirm::{Consent, Risk, confirm_risks};
use crate::connect::ssh_login;
use crate::error::{CommandError, ErrorKind, to_user_error};
use crate::machines::MachineResult;
use crate::session::Session;

/// The maximum size in bytes of the output of a remote `raptor ticket create`.
const TICKET_RESPONSE_MAX: usize = 64 * 1024;

/// The hint for a join request that a member has rejected.
const NEW_TICKET_HINT: &str = "get a new ticket: run `raptor ticket create` on a member";

/// The source of the ticket with which this machine joins.
#[derive(Debug, Clone)]
pub enum TicketSource {
    /// A member that is reachable over SSH issues the ticket.
    Host(SshDestination),
    /// The user has supplied the text of a ticket.
    Ticket(Zeroizing<String>),
}

/// Returns the plan of `join` for `--dry-run`. The plan is empty if this machine is already a
/// member.
///
/// # Errors
///
/// Fails if the ticket is malformed, was altered or has expired.
pub async fn plan(session: &Session, options: &TicketSource) -> Result<Plan, CommandError> {
    let mut plan = Plan::default();
    let ticket: Option<Ticket> = match options {
        TicketSource::Ticket(text) => Some(text.parse().map_err(|error| invalid_ticket(&error))?),
        TicketSource::Host(_) => None,
    };
    if let Some((id, cluster)) = membership(&Home::new(&session.home)).await
        && ticket.as_ref().is_none_or(|ticket| ticket.genesis.cluster_id() == id)
    {
        session.note(&format!("this machine is already a member of cluster {cluster}"));
        return Ok(plan);
    }
    if let Some(ticket) = &ticket {
        ticket.check_not_expired(wall_clock()).map_err(|error| invalid_ticket(&error))?;
    }

    let action = PlanAction::Slave {
        role: Role::Full,
        request_id: RequestId::from_bytes([0; 10]),
        name: Some(own_name()),
        destination: None,
        via: None,
        server_type: String::new(),
        labels: Labels::new(),
        provision: false,
        join: true,
    };
    plan.push(action, "requested with `raptor join`");
    Ok(plan)
}

fn invalid_ticket(error: &InvalidTicket) -> CommandError {
    CommandError::from_error_chain(ErrorKind::User, error)
        .with_hint("get one: run `raptor ticket create` on a member")
}

fn own_name() -> Name {
    let hostname = rustix::system::uname();
    Name::from_hostname(&hostname.nodename().to_string_lossy())
}

/// Joins the cluster, starts the agent, and waits until it responds.
///
/// # Errors
///
/// Fails if the ticket is invalid or rejected, if this machine belongs to another cluster, or if
/// the agent cannot be installed or started.
pub async fn join(
    session: &Session,
    options: &TicketSource,
    executor: &MachineExecutor,
) -> Result<Vec<MachineResult>, CommandError> {
    let name = own_name();
    // A deploy asks only about the members that the cluster already has.
    if !rustix::process::geteuid().is_root() && !executor.config().mesh.listen.ip().is_loopback() {
        let action = format!(
            "join {name} without root, so that the cluster's processes run with your rights, and its \
             ports ignore DOCKER-USER"
        );
        confirm_risks(session, &[Risk::new(Consent::Privileged, action)]).await?;
    }

    let progress = executor.progress();
    let ticket = match options {
        TicketSource::Ticket(text) => text.clone(),
        TicketSource::Host(destination) => {
            progress.stage(name.as_str(), &format!("asking {destination} for a ticket"));
            ask_for_ticket(session, destination).await?
        }
    };

    let ticket: Ticket = ticket.parse().map_err(|error| invalid_ticket(&error))?;
    ticket.check_not_expired(wall_clock()).map_err(|error| invalid_ticket(&error))?;
    check_home(executor.home(), &ticket)?;

    let entered = if is_system_agent_home(executor.home()) {
        provision_and_join(session, executor, ticket, &name, progress).await
    } else {
        join_as_user(session, executor, ticket, &name).await.map(|name| (name, Vec::new()))
    };
    let host = name;
    let (name, mut notes) =
        entered.inspect_err(|_| progress.failed(host.as_str(), "not joined"))?;
    notes.extend(member_overview::rename_notice(&host, &name));
    progress.done(name.as_str(), "joined");
    Ok(vec![MachineResult {
        machine: name.to_string(),
        step: "joined".to_owned(),
        details: notes,
        ..MachineResult::default()
    }])
}

/// Returns the id and name of this machine's cluster, or `None` if it has none or its agent is
/// unreachable.
async fn membership(home: &Home) -> Option<(ClusterId, Name)> {
    initialise::load_key_and_machine_file(home).ok()?.1.genesis?;
    let status = ApiClient::new(&home.socket_file()).ok()?.status().await.ok()?;
    Some((status.cluster_id, status.cluster))
}

/// Rejects a home directory whose machine belongs to a different cluster than `ticket`.
fn check_home(home: &Home, ticket: &Ticket) -> Result<(), CommandError> {
    let file = match initialise::load_key_and_machine_file(home) {
        Err(HomeError::NotInitialised { .. }) => return Ok(()),
        loaded => loaded.map_err(|error| home_error(&error))?.1,
    };
    let is_member = |genesis: &Genesis| *genesis != ticket.genesis && !file.evicted;
    match file.genesis.as_ref().filter(|genesis| is_member(genesis)) {
        None => Ok(()),
        Some(genesis) => {
            let text = format!("this machine already belongs to cluster {}", genesis.name);
            Err(CommandError::user(text)
                .with_hint("to leave that cluster, run `raptor clean` on this machine first"))
        }
    }
}

/// Joins without changing the system: the agent runs as this user, from this home directory.
/// Returns the machine's name in the cluster.
async fn join_as_user(
    session: &Session,
    executor: &MachineExecutor,
    ticket: Ticket,
    name: &Name,
) -> Result<Name, CommandError> {
    let home = executor.home();
    let config = executor.config();
    let progress = executor.progress();
    check_listen(config.mesh.listen)?;

    progress.stage(name.as_str(), "generating its key");
    let request = AgentInitRequest {
        description: MachineDescription {
            name: name.clone(),
            compute_type: ADOPTED_COMPUTE_TYPE.to_owned(),
            server_type: config.default_server_type.clone(),
            labels: Labels::new(),
            listen: Some(config.mesh.listen),
            ssh_port: None,
            ssh_user: None,
        },
        force: false,
        challenge: None,
        found: None,
    };
    initialise::initialise(home, &request).map_err(|error| home_error(&error))?;
    let (key, _) =
        initialise::load_key_and_machine_file(home).map_err(|error| home_error(&error))?;

    progress.stage(name.as_str(), "requesting to join");
    let entered = join::join_with_ticket(ticket, &key, name.clone()).await;
    let bootstrap = entered.map_err(|error| join_error(&error))?;
    start(session, home, &bootstrap, progress.as_ref()).await?;
    Ok(bootstrap.name)
}

async fn start(
    session: &Session,
    home: &Home,
    bootstrap: &BootstrapInfo,
    progress: &dyn Progress,
) -> Result<(), CommandError> {
    progress.stage(bootstrap.name.as_str(), "starting the agent");
    initialise::adopt(home, bootstrap, false).map_err(|error| home_error(&error))?;
    let log_start = create::start_local_supervisor(home)?;
    wait_until_joined(session, home, &bootstrap.name, log_start, progress).await
}

/// Waits until the agent of `home` has the cluster's document, and sees the member that accepted
/// it. The agent's output begins at `log_start` in its log.
async fn wait_until_joined(
    session: &Session,
    home: &Home,
    name: &Name,
    log_start: u64,
    progress: &dyn Progress,
) -> Result<(), CommandError> {
    let endpoint = AgentLocation::Local {
        infrastructure: Arc::clone(&session.infrastructure),
        home: home.clone(),
        log_start,
    };
    let opened = open_agent(endpoint).await;
    let client = opened.map_err(|error| {
        let log = home.log_file();
        CommandError::remote(format!("the agent is not responding: {}", format_error_chain(&error)))
            .with_hint(format!("see its log: {}", log.display()))
    })?;
    progress.stage(name.as_str(), "waiting for the cluster's document");
    let (key, file) =
        initialise::load_key_and_machine_file(home).map_err(|error| home_error(&error))?;
    let introducer = file.peers.first().map(|peer| peer.id);
    for node in introducer.into_iter().chain([key.node_id()]) {
        wait_until_alive::wait_until_alive(&client, node).await?;
    }
    Ok(())
}

/// Rejects a listen address that is in use, before the ticket is spent.
fn check_listen(listen: SocketAddr) -> Result<(), CommandError> {
    MeshSocket::bind(Some(listen)).map(drop).map_err(|error| {
        CommandError::from_error_chain(ErrorKind::User, &error).with_hint(
            "choose another address with mesh.listen in mutable_config.json; port 0 means any free port",
        )
    })
}

fn join_error(error: &JoinError) -> CommandError {
    let command_error = CommandError::from_error_chain(ErrorKind::Remote, error);
    match error {
        JoinError::Refused { .. } => command_error.with_hint(NEW_TICKET_HINT),
        JoinError::NoResponse { .. } => command_error.with_hint(
            "check that the member is running and that UDP reaches it, or get a ticket from another member",
        ),
        _ => command_error,
    }
}

fn home_error(error: &HomeError) -> CommandError {
    let command_error = CommandError::from_error_chain(ErrorKind::User, error);
    match error {
        HomeError::Lock(_) => {
            command_error.with_hint("this machine's agent is already running: `raptor status`")
        }
        HomeError::OtherCluster { .. } => command_error
            .with_hint("to leave that cluster, run `raptor clean` on this machine first"),
        _ => command_error,
    }
}

/// Logs in to the member at `destination`, and creates a single-use ticket there.
async fn ask_for_ticket(
    session: &Session,
    destination: &SshDestination,
) -> Result<Zeroizing<String>, CommandError> {
    let failed = |reason: String| {
        CommandError::remote(format!("{destination}: {reason}"))
            .with_hint("check that it is a member: `raptor --connect HOST members`")
    };
    let (host, sudo) = ssh_login::open_host(session, &destination.clone().into())
        .await
        .map_err(|cause| failed(cause.message))?;

    let layout = InstallPaths::default();
    let binary = layout.active_binary();
    let home = layout.home();
    let words = ["-o", "json", "ticket", "create", "--uses", "1", "--ttl", "10m"];
    let mut command = Command::new([binary.as_str(), "--home", &home].into_iter().chain(words));
    command.sudo = sudo;
    let to_error =
        |error: HostError| failed(format!("{}: {}", error.step, format_error_chain(&error.cause)));
    let output = host.run(command).await.map_err(to_error)?;

    let response = &output.stdout[..output.stdout.len().min(TICKET_RESPONSE_MAX)];
    if output.status != 0 {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(failed(format!("`raptor ticket create` failed: {stderr}")));
    }
    let issued: IssuedTicket = serde_json::from_slice(response)
        .map_err(|error| failed(format!("its response is not valid: {error}")))?;
    Ok(Zeroizing::new(issued.ticket))
}

const SSH_PORT: u16 = 22;

/// Returns whether this process runs as root and `home` is that of the machine's system-wide agent.
pub(crate) fn is_system_agent_home(home: &Home) -> bool {
    rustix::process::geteuid().is_root()
        && home.root() == Path::new(&InstallPaths::default().home())
}

/// Provisions this machine, installs the agent, and joins with `ticket`. Returns the machine's name
/// in the cluster, and notes for the user. A failed installation is rolled back.
async fn provision_and_join(
    session: &Session,
    executor: &MachineExecutor,
    ticket: Ticket,
    name: &Name,
    progress: &Arc<dyn Progress>,
) -> Result<(Name, Vec<String>), CommandError> {
    progress.stage(name.as_str(), "checking the ticket");
    let newcomer =
        initialise::load_key_and_machine_file(executor.home()).ok().map(|(key, _)| key.node_id());
    join::check_ticket(&ticket, newcomer).await.map_err(|error| join_error(&error))?;
    let spec = provision_spec(executor, &ticket, name)?;
    let host = LocalHost::new(name.to_string(), "/");
    // The ticket may be that of a worker, which could uninstall itself and be taken over as a full
    // member.
    if has_pool_key(&host, false).await.map_err(|error| to_user_error(&error))? {
        return Err(CommandError::user(
            "this machine is a spare host, so it cannot join by itself",
        )
        .with_hint(LEAVE_POOL_HINT));
    }

    let home = executor.home();
    let mut run = ProvisionRun::begin(&host, &spec, progress).await?;
    if let Err(error) = install_and_join(&mut run, home, ticket).await {
        let undone = run.roll_back().await.undone;
        let undone = undone.iter().map(|what| format!("rolled back: {what}"));
        return Err(undone.fold(error, CommandError::with_detail));
    }
    let Provisioned { name, notes, .. } = run.finish();
    let log_start = std::fs::metadata(home.log_file()).map_or(0, |metadata| metadata.len());
    wait_until_joined(session, home, &name, log_start, progress.as_ref()).await?;
    Ok((name, notes))
}

/// Installs the agent, joins the cluster with `ticket`, and starts the agent. A ticket cannot undo
/// the join, so if the agent does not start, the cluster prunes the member later.
async fn install_and_join(
    run: &mut ProvisionRun<'_>,
    home: &Home,
    ticket: Ticket,
) -> Result<(), CommandError> {
    run.upload_binary().await?;
    run.install(None).await?;
    let (key, _) =
        initialise::load_key_and_machine_file(home).map_err(|error| home_error(&error))?;
    let entered = join::join_with_ticket(ticket, &key, run.machine_name().clone()).await;
    let bootstrap = entered.map_err(|error| join_error(&error))?;
    Ok(run.start_agent(&json!(bootstrap)).await?)
}

fn provision_spec(
    executor: &MachineExecutor,
    ticket: &Ticket,
    name: &Name,
) -> Result<ProvisionSpec, CommandError> {
    let config = executor.config();
    let server_type = &config.default_server_type;
    let mut init = Map::new();
    let mut set = |key: &str, value: Value| init.insert(key.to_owned(), value);
    set("name", json!(name));
    set("compute_type", json!(ADOPTED_COMPUTE_TYPE));
    set("server_type", json!(server_type));
    set("listen", json!(config.mesh.listen));
    set("ssh_port", json!(SSH_PORT));
    Ok(ProvisionSpec {
        layout: InstallPaths::default(),
        requirements: Requirements {
            // This binary already runs here, whatever the kernel calls the architecture.
            architecture: None,
            free_bytes: config.provision.free_disk_mb.saturating_mul(1024 * 1024),
            clock_skew_max: Duration::from_millis(config.provision.clock_skew_ms),
            cluster: Some(ticket.genesis.cluster_id()),
            has_sudo_password: false,
            force: false,
        },
        is_root: false,
        is_new: false,
        modules: executor.module_inputs(server_type)?,
        join: Some(AgentSpec {
            binary: executor.own_binary()?,
            init,
            health_timeout: HEALTH_TIMEOUT_DEFAULT,
        }),
    })
}
