//! Finds machines that have moved, or that this home does not know. A container may have another address
//! after its engine restarts, and members create machines by themselves. The drivers know where they
//! are.

use raptor_machines::compute;
use raptor_machines::config::Config;
use raptor_machines::ssh::KnownHosts;
use raptor_model::{ClusterId, Machine};

use crate::cli::configuration;
use crate::cli::connect::contexts::Context;
use crate::cli::connect::endpoint::Endpoint;
use crate::cli::connect::endpoint_cache::{endpoint_for, store_host_keys};
use crate::cli::error::with_causes;
use crate::cli::global_options::GlobalOptions;

/// The endpoints of the cluster's machines, as the drivers list them, without those in `tried`.
pub async fn endpoints_from_drivers(
    globals: &GlobalOptions,
    context: Option<&Context>,
    tried: &[Endpoint],
) -> Vec<Endpoint> {
    let genesis = context.and_then(|context| context.genesis.as_ref());
    let loaded = configuration::loaded(globals, None);
    let (Some(genesis), Ok(loaded)) = (genesis, loaded) else { return Vec::new() };
    let mut found = Vec::new();
    for compute_type in loaded.config.compute_types.keys() {
        let machines = list(globals, &loaded.config, compute_type, genesis.cluster_id()).await;
        for machine in machines.into_iter().filter(|machine| machine.running) {
            let Some(access) = &machine.access else { continue };
            let place = endpoint_for(access, Some(machine.request_id));
            if !tried.contains(&place) {
                // Keys that are stored already are newer than the first keys, which the driver knows.
                let known = KnownHosts::new(globals.known_hosts());
                if known.keys(&machine.request_id.to_string()).is_ok_and(|keys| keys.is_empty()) {
                    store_host_keys(globals, machine.request_id, access);
                }
                found.push(place);
            }
        }
    }
    found
}

async fn list(
    globals: &GlobalOptions,
    config: &Config,
    compute_type: &str,
    cluster: ClusterId,
) -> Vec<Machine> {
    let opened = configuration::open_driver(globals, config, compute_type, compute::no_secrets());
    let Ok(driver) = opened else { return Vec::new() };
    driver.list(cluster).await.unwrap_or_else(|error| {
        globals.detail(&format!("{compute_type}: {}", with_causes(&error)));
        Vec::new()
    })
}
