//! Asks the drivers for the machines of a cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use raptor_machines::compute::{Driver, SecretLookup};
use raptor_machines::config::Config;
use raptor_model::{ClusterId, Machine, MachineRecord, RequestId};
use tokio::time::timeout;

use crate::cli::configuration;
use crate::cli::global_options::GlobalOptions;

/// Time limit for a driver to list its machines.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// The answer of a driver, with the name of its compute type.
pub(super) struct DriverAnswer {
    pub(super) compute_type: String,
    pub(super) answer: anyhow::Result<InstanceAnswer>,
}

/// What a driver answered.
pub(super) struct InstanceAnswer {
    pub(super) driver: Arc<dyn Driver>,
    /// The part of the world that the driver sees, such as one computer.
    scope: Option<String>,
    pub(super) machines: Vec<Machine>,
}

/// Asks every driver for the machines of `cluster`, including those created after the backup.
pub(super) async fn ask_all(
    globals: &GlobalOptions,
    config: &Config,
    secrets: &SecretLookup,
    cluster: ClusterId,
) -> Vec<DriverAnswer> {
    let asking = config.compute_types.keys().map(|compute_type| async {
        let asked = ask(globals, config, compute_type, Arc::clone(secrets), cluster);
        let answer = timeout(LIST_TIMEOUT, asked).await;
        let late = |_| Err(anyhow!("no answer within {} s", LIST_TIMEOUT.as_secs()));
        DriverAnswer { compute_type: compute_type.clone(), answer: answer.unwrap_or_else(late) }
    });
    futures_util::future::join_all(asking).await
}

async fn ask(
    globals: &GlobalOptions,
    config: &Config,
    compute_type: &str,
    secrets: SecretLookup,
    cluster: ClusterId,
) -> anyhow::Result<InstanceAnswer> {
    let driver = configuration::open_driver(globals, config, compute_type, secrets)?;
    let machines = driver.list(cluster).await?;
    let scope = driver.scope().await.ok();
    Ok(InstanceAnswer { driver, scope, machines })
}

/// True if a driver lists the machine of the machine request `request_id`.
pub(super) fn is_listed(asked: &[DriverAnswer], request_id: RequestId) -> bool {
    let mut machines = asked.iter().flat_map(|asked| &asked.answer).flat_map(|it| &it.machines);
    machines.any(|machine| machine.request_id == request_id)
}

/// True if a machine that no driver lists is certainly gone. Otherwise the machine itself must be checked.
pub(super) fn is_gone(asked: &[DriverAnswer], record: &MachineRecord) -> bool {
    // If the driver here sees other machines, its list says nothing about this one.
    asked.iter().any(|asked| {
        let scope = asked.answer.as_ref().ok().and_then(|answer| answer.scope.as_ref());
        asked.compute_type == record.compute_type
            && scope.is_some()
            && scope == record.lifecycle.driver_scope.as_ref()
    })
}
