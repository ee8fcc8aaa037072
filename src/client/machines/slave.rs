//! Adds existing machines to the cluster over SSH.

use std::path::PathBuf;

use raptor_machines::ssh::{SshTarget, keys};
use raptor_model::{Plan, SshDestination};
use raptor_planner::machines::spawn::{SlaveRequest, SlaveTarget};

use crate::configuration;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::machines::addition::Addition;
use crate::machines::inventory::absolute_key_file;
use crate::machines::{self, MachineChange};
use crate::session::Session;

/// The options of `raptor slave` that apply to all machines.
pub struct SlaveOptions {
    /// The private SSH key for the login. `None` uses the user's SSH settings.
    pub identity_file: Option<PathBuf>,
    /// The number of machines to set up in parallel.
    pub concurrent: usize,
    /// Whether to add machines that belong to another cluster, or have a newer raptor.
    pub force: bool,
    /// Whether to install the modules of each machine's server type.
    pub provision: bool,
    /// Whether to install the agent and let the machines join the cluster.
    pub join: bool,
}

/// Plans to add or repair `targets`.
///
/// # Errors
///
/// Fails if the key cannot be read, if the cluster does not respond, or if the planner rejects a
/// machine.
pub async fn plan(
    session: &Session,
    targets: Vec<SlaveTarget>,
    options: SlaveOptions,
    interrupt: Interrupt,
) -> Result<MachineChange<'_>, CommandError> {
    let shows_members = options.join;
    let (addition, plan) = prepare(session, targets, options).await?;
    Ok(machines::change_from_plan(session, plan, async move |plan| {
        addition.perform(session, &plan, shows_members, interrupt).await
    }))
}

/// Reads the cluster, and returns the plan to add or repair `targets` with the means to perform it.
pub(crate) async fn prepare(
    session: &Session,
    mut targets: Vec<SlaveTarget>,
    options: SlaveOptions,
) -> Result<(Addition, Plan), CommandError> {
    let identity_file = options.identity_file.as_deref().map(absolute_key_file).transpose()?;
    if !session.dry_run
        && let Some(first) = targets.first()
    {
        unlock_key(session, &first.destination, identity_file.clone()).await?;
    }
    let mut addition = Addition::for_slave(session, &targets, identity_file).await?;
    for target in &mut targets {
        addition.use_recorded_login(session, target);
    }
    remove_duplicates(&mut targets);

    addition.settings.max_parallel = options.concurrent;
    addition.settings.force = options.force;
    let request = SlaveRequest {
        targets,
        server_type: addition.snapshot.config.default_server_type.clone(),
        provision: options.provision,
        join: options.join,
        cluster: addition.snapshot.cluster.clone(),
    };
    let plan = addition.plan_slave(session, &request).await?;
    Ok((addition, plan))
}

/// Asks for the passphrase of a locked key before progress is displayed.
async fn unlock_key(
    session: &Session,
    destination: &SshDestination,
    identity_file: Option<PathBuf>,
) -> Result<(), CommandError> {
    let ssh = configuration::load_trusted(session, None)?.config.ssh;
    let mut target = SshTarget::new(destination.clone(), session.known_hosts_path());
    target.identity_file = identity_file.or(ssh.identity_file);
    target.config_file = ssh.config_file;
    keys::unlock_before_connecting(&target).await;
    Ok(())
}

/// Keeps only the first target for each destination.
pub fn remove_duplicates(targets: &mut Vec<SlaveTarget>) {
    let mut seen = std::collections::BTreeSet::new();
    targets.retain(|target| seen.insert(target.destination.clone()));
}
