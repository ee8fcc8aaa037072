//! `join` as root on a machine of its own. It sets up this machine as `slave` sets up others, so that
//! the agent starts at boot. The machine joins the cluster with a ticket.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_agent::join::{Ticket, client};
use raptor_machines::config::Home;
use raptor_machines::executor::MachineExecutor;
use raptor_machines::initialise;
use raptor_machines::provision::{
    AgentSpec, HEALTH_TIMEOUT_DEFAULT, ProvisionRun, ProvisionSpec, Provisioned, Requirements,
};
use raptor_machines::ssh::{InstallPaths, LocalHost};
use raptor_model::{Name, Progress};
use raptor_planner::machines::ADOPTED;
use raptor_sys::clock::wall_clock;
use serde_json::{Map, Value, json};

use crate::cli::error::CliError;
use crate::cli::operations::join::{home_error, refused, wait_until_inside};

/// Default port of OpenSSH.
const SSH_PORT: u16 = 22;

/// True if `home` belongs to a machine's own agent, which only root can install.
pub fn is_own(home: &Home) -> bool {
    rustix::process::geteuid().is_root()
        && home.root() == Path::new(&InstallPaths::default().home())
}

/// Provisions this machine, installs the agent, and joins with `ticket`. Returns the machine's name in
/// the cluster, and notes for the user.
///
/// # Errors
/// The step that failed. The machine is as it was before.
pub async fn take_over(
    executor: &MachineExecutor,
    ticket: Ticket,
    name: &Name,
    progress: &Arc<dyn Progress>,
) -> Result<(Name, Vec<String>), CliError> {
    progress.stage(name.as_str(), "checking the ticket");
    let newcomer = initialise::load(executor.home()).ok().map(|(key, _)| key.node_id());
    client::check(&ticket, newcomer).await.map_err(|error| refused(&error))?;
    let spec = provision_spec(executor, &ticket, name)?;
    let host = LocalHost::new(name.to_string(), "/");
    let home = executor.home();
    let mut run = ProvisionRun::begin(&host, &spec, progress).await?;
    if let Err(error) = enter(&mut run, home, ticket).await {
        let undone = run.roll_back().await.undone;
        let undone = undone.iter().map(|what| format!("rolled back: {what}"));
        return Err(undone.fold(error, CliError::with_detail));
    }
    let Provisioned { name, notes } = run.finish();
    let log_start = std::fs::metadata(home.log_file()).map_or(0, |metadata| metadata.len());
    wait_until_inside(home, &name, log_start, progress.as_ref()).await?;
    Ok((name, notes))
}

/// Installs the agent, joins the cluster, and starts the agent. A ticket only allows joining: if the agent
/// does not start, the cluster prunes it later.
async fn enter(run: &mut ProvisionRun<'_>, home: &Home, ticket: Ticket) -> Result<(), CliError> {
    run.upload().await?;
    run.install(None).await?;
    let (key, _) = initialise::load(home).map_err(|error| home_error(&error))?;
    let entered = client::join_with_ticket(ticket, &key, run.name().clone()).await;
    let bootstrap = entered.map_err(|error| refused(&error))?;
    Ok(run.start(&json!(bootstrap)).await?)
}

fn provision_spec(
    executor: &MachineExecutor,
    ticket: &Ticket,
    name: &Name,
) -> Result<ProvisionSpec, CliError> {
    let config = executor.config();
    let server_type = &config.default_server_type;
    let mut init = Map::new();
    let mut set = |key: &str, value: Value| init.insert(key.to_owned(), value);
    set("name", json!(name));
    set("compute_type", json!(ADOPTED));
    set("server_type", json!(server_type));
    set("listen", json!(config.mesh.listen));
    set("ssh_port", json!(SSH_PORT));
    Ok(ProvisionSpec {
        layout: InstallPaths::default(),
        requirements: Requirements {
            architecture: std::env::consts::ARCH.to_owned(),
            free_bytes: config.provision.free_disk_mb.saturating_mul(1024 * 1024),
            now: wall_clock(),
            clock_skew_max: Duration::from_millis(config.provision.clock_skew_ms),
            cluster: Some(ticket.genesis.cluster_id()),
            has_sudo_password: false,
            force: false,
        },
        is_root: false,
        is_new: false,
        modules: executor.module_inputs(server_type)?,
        join: Some(AgentSpec {
            program: executor.program()?,
            init,
            health_timeout: HEALTH_TIMEOUT_DEFAULT,
        }),
    })
}
