//! Starts stopped machines through their compute types.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raptor_machines::compute::{self, Driver, SecretLookup};
use raptor_machines::config::LoadedConfig;
use raptor_machines::executor::machine_records::machines;
use raptor_model::{ClusterId, Genesis, Machine, MachineRecords, Name, Status};
use tokio::time::timeout;

use crate::cli::connect::{Connection, Context, agent};
use crate::cli::error::{CliError, with_causes};
use crate::cli::global_options::GlobalOptions;
use crate::cli::{configuration, secret_decryption};

/// How long a compute type may take to list its machines.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a started machine may take until the members see it.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two looks at the members.
const RETURN_INTERVAL: Duration = Duration::from_millis(500);

/// Machines of this compute type are processes: `start` starts their agents instead.
const LOCAL: &str = "local";

/// A machine that its compute type lists as stopped.
#[derive(Clone)]
pub(super) struct StoppedMachine {
    driver: Arc<dyn Driver>,
    pub(super) machine: Machine,
}

impl StoppedMachine {
    pub(super) fn title(&self) -> String {
        format!("{} on {}", self.machine.name, self.driver.name())
    }

    pub(super) async fn start(&self) -> Result<(), String> {
        match self.driver.power_on(&self.machine).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                let (name, id) = (self.driver.name(), &self.machine.id);
                Err(format!("raptor cannot start machines on {name}: start {id} there"))
            }
            Err(error) => Err(with_causes(&error)),
        }
    }
}

/// The cluster's stopped machines. If a member answers, its document says which machines to look for.
pub(super) async fn find(
    globals: &GlobalOptions,
    context: Option<&Context>,
    connection: Option<&Connection>,
) -> Result<Vec<StoppedMachine>, CliError> {
    let known = context.and_then(|context| context.genesis.as_ref());
    let cluster = connection.map(|connection| connection.status.cluster_id);
    let Some(cluster) = cluster.or_else(|| known.map(Genesis::cluster_id)) else {
        return Ok(Vec::new());
    };
    let (mut records, mut secrets, mut document) = (None, compute::no_secrets(), None);
    if let Some(connection) = connection {
        let current = connection.client.document().await?;
        let silent = silent(connection, machines(&current)).await?;
        if silent.is_empty() {
            return Ok(Vec::new());
        }
        secrets = secret_decryption::open(globals, &current, cluster)?;
        (records, document) = (Some(silent), Some(current));
    }
    let loaded = configuration::loaded(globals, document.as_ref())?;
    let is_meant = |compute_type: &String| {
        let has_machines = |records: &MachineRecords| {
            records.values().any(|record| record.compute_type == *compute_type)
        };
        compute_type != LOCAL && records.as_ref().is_none_or(has_machines)
    };
    let compute_types = loaded.config.compute_types.keys().filter(|name| is_meant(name));
    let lists = compute_types.map(|name| list(globals, &loaded, name, &secrets, cluster));
    let listed = join_all(lists).await.into_iter().flatten();
    let is_wanted = |off: &StoppedMachine| {
        records.as_ref().is_none_or(|it| it.contains_key(&off.machine.request_id))
    };
    Ok(listed.filter(is_wanted).collect())
}

/// The records of machines whose members do not answer, without those that are being destroyed.
async fn silent(
    connection: &Connection,
    mut records: MachineRecords,
) -> Result<MachineRecords, CliError> {
    let members = connection.client.members().await?;
    let alive = members.iter().filter(|member| member.status == Status::Alive);
    let alive: BTreeSet<_> = alive.map(|member| member.id).collect();
    records.retain(|_, record| {
        record.lifecycle.ending().is_none()
            && record.node.is_some_and(|node| !alive.contains(&node))
    });
    Ok(records)
}

/// The stopped machines of one compute type; none if it cannot list them.
async fn list(
    globals: &GlobalOptions,
    loaded: &LoadedConfig,
    compute_type: &str,
    secrets: &SecretLookup,
    cluster: ClusterId,
) -> Vec<StoppedMachine> {
    let opened =
        configuration::open_driver(globals, &loaded.config, compute_type, Arc::clone(secrets));
    let Ok(driver) = opened else { return Vec::new() };
    let machines = match timeout(LIST_TIMEOUT, driver.list(cluster)).await {
        Ok(Ok(machines)) => machines,
        Ok(Err(error)) => {
            globals.detail(&format!("{compute_type}: {}", with_causes(&error)));
            return Vec::new();
        }
        Err(_) => {
            let seconds = LIST_TIMEOUT.as_secs();
            globals.detail(&format!("{compute_type}: no answer within {seconds} s"));
            return Vec::new();
        }
    };
    let off = machines.into_iter().filter(|machine| !machine.running);
    off.map(|machine| StoppedMachine { driver: Arc::clone(&driver), machine }).collect()
}

/// Waits until these machines are alive members again, but not for ever. Returns a connection to a member.
///
/// # Errors
/// No member answers.
pub(super) async fn wait_for(
    globals: &GlobalOptions,
    names: &BTreeSet<Name>,
) -> Result<Option<Connection>, CliError> {
    let deadline = Instant::now() + RETURN_TIMEOUT;
    loop {
        let opened = agent::open_if_any(globals).await;
        let members = match &opened {
            Ok(Some(connection)) => connection.client.members().await.unwrap_or_default(),
            _ => Vec::new(),
        };
        let back = members.iter().filter(|member| member.status == Status::Alive);
        let count = back.filter(|member| names.contains(&member.name)).count();
        if count == names.len() || Instant::now() >= deadline {
            return opened;
        }
        tokio::time::sleep(RETURN_INTERVAL).await;
    }
}
