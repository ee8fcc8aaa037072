//! What all cloud drivers have in common. Each provider has a file of its own for the rest.
//!
//! A machine gets the id of its request as a tag or label when it is created. So after an unclear answer, the
//! driver looks for the tag before it tries again. If a provider creates two machines all the same, the older
//! one stays.

pub(crate) mod api;
pub(crate) mod api_error;
pub(crate) mod api_token;
mod client;
pub(crate) mod create;
mod digitalocean;
pub(crate) mod ec2;
pub mod error;
mod hetzner;
mod linode;
mod provider_ssh_keys;
mod retry;
pub mod settings;
pub(crate) mod tags;
mod user_data;
mod vultr;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raptor_model::{
    ClusterId, Machine, MachineAccess, MachineSpec, Name, RequestId, SshDestination,
};
use tokio::time::Instant;

use crate::compute::catalog::Catalog;
use crate::compute::cloud::api::{CloudApi, Server, ServerState};
use crate::compute::cloud::api_token::TokenSources;
use crate::compute::cloud::digitalocean::DigitalOcean;
use crate::compute::cloud::ec2::Ec2;
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::hetzner::Hetzner;
use crate::compute::cloud::linode::Linode;
use crate::compute::cloud::retry::RetryPolicy;
use crate::compute::cloud::settings::CloudSettings;
use crate::compute::cloud::tags::TagFilter;
use crate::compute::cloud::vultr::Vultr;
use crate::compute::error::{ComputeCause, ComputeError};
use crate::compute::{Availability, Driver, DriverFuture, SecretLookup};

/// The drivers in this folder.
pub const DRIVERS: [&str; 5] = ["digitalocean", "ec2", "hetzner", "linode", "vultr"];

/// Number of locks: two creations of the same machine request wait for each other.
const LOCKS: usize = 64;

/// Progress of destroying a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DestroyState {
    /// The provider was asked, first at this time.
    Asked(Instant),
    /// The provider confirmed it, or has not known the machine for long enough.
    Certain,
}

/// A compute type with a cloud driver.
pub struct CloudDriver {
    compute_type: String,
    provider: Box<dyn CloudApi>,
    pace: RetryPolicy,
    /// Requested machines that have not appeared yet, and since when.
    unsettled: Mutex<BTreeMap<RequestId, Instant>>,
    /// Destroyed machines by id: the provider may still list them for a while.
    condemned: Mutex<BTreeMap<String, DestroyState>>,
    locks: [tokio::sync::Mutex<()>; LOCKS],
}

/// Opens `compute_type` with a `driver` of [`DRIVERS`].
pub fn open(
    compute_type: &str,
    driver: &str,
    settings: CloudSettings,
    secrets: SecretLookup,
) -> Option<CloudDriver> {
    let environment = Arc::new(TokenSources::new(|name| std::env::var(name).ok(), secrets));
    let pace = RetryPolicy::with_boot_time(settings.boot_timeout());
    open_with(compute_type, driver, settings, environment, pace)
}

fn open_with(
    compute_type: &str,
    driver: &str,
    settings: CloudSettings,
    environment: Arc<TokenSources>,
    pace: RetryPolicy,
) -> Option<CloudDriver> {
    let provider: Box<dyn CloudApi> = match driver {
        "digitalocean" => Box::new(DigitalOcean::new(settings, environment, pace)),
        "ec2" => Box::new(Ec2::new(settings, environment, pace)),
        "hetzner" => Box::new(Hetzner::new(settings, environment, pace)),
        "linode" => Box::new(Linode::new(settings, environment, pace)),
        "vultr" => Box::new(Vultr::new(settings, environment, pace)),
        _ => return None,
    };
    Some(CloudDriver {
        compute_type: compute_type.to_owned(),
        provider,
        pace,
        unsettled: Mutex::default(),
        condemned: Mutex::default(),
        locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
    })
}

impl CloudDriver {
    fn error(
        &self,
        machine: Option<&Name>,
        step: &'static str,
        cause: ComputeCause,
    ) -> ComputeError {
        ComputeError::new(&self.compute_type, machine, step, cause)
    }
}

fn machine_of(server: &Server) -> Machine {
    let access = server.addresses.first().map(|address| MachineAccess::Ssh {
        destination: SshDestination {
            user: Some("root".to_owned()),
            host: address.to_string(),
            port: Some(22),
        },
        via: None,
        identity_file: None,
        host_keys: server.marks.host_keys(),
    });
    Machine {
        id: server.id.clone(),
        request_id: server.marks.request_id,
        cluster: server.marks.cluster,
        name: server.marks.name.clone(),
        running: server.state == ServerState::Running,
        access,
    }
}

impl Driver for CloudDriver {
    fn name(&self) -> &str {
        &self.compute_type
    }

    fn check(&self) -> DriverFuture<'_, Availability> {
        Box::pin(async move {
            let account = self.provider.account().await;
            let fail =
                |cause: CloudCause| self.error(None, "connect to the provider", cause.into());
            Ok(Availability { summary: account.map_err(fail)? })
        })
    }

    fn create<'a>(&'a self, spec: &'a MachineSpec) -> DriverFuture<'a, Machine> {
        Box::pin(async move {
            let made = self.make(spec).await;
            made.map_err(|(step, cause)| self.error(Some(&spec.name), step, cause))
        })
    }

    fn find(&self, request_id: RequestId) -> DriverFuture<'_, Option<Machine>> {
        Box::pin(async move {
            let found = self.of_request(request_id).await;
            let fail = |cause: CloudCause| self.error(None, "find a machine", cause.into());
            let found = found.map_err(fail)?;
            Ok(found.iter().find(|server| !self.is_condemned(server)).map(machine_of))
        })
    }

    fn list(&self, cluster: ClusterId) -> DriverFuture<'_, Vec<Machine>> {
        Box::pin(async move {
            let found = self.marked(TagFilter::Cluster(cluster)).await;
            let fail = |cause: CloudCause| self.error(None, "list the machines", cause.into());
            // Oldest first: of two machines for one request, the older one stays.
            let mut machines: Vec<Machine> = Vec::new();
            for server in found.map_err(fail)? {
                let is_known =
                    machines.iter().any(|known| known.request_id == server.marks.request_id);
                if !is_known && !self.is_condemned(&server) {
                    machines.push(machine_of(&server));
                }
            }
            machines.sort_by(|left, right| left.name.cmp(&right.name));
            Ok(machines)
        })
    }

    fn destroy<'a>(&'a self, machine: &'a Machine) -> DriverFuture<'a, ()> {
        Box::pin(async move {
            let done = self.remove(machine).await;
            done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause))
        })
    }

    fn catalog(&self) -> DriverFuture<'_, Option<Catalog>> {
        Box::pin(async move {
            let catalog = self.provider.catalog().await;
            let fail = |cause: CloudCause| self.error(None, "read the catalog", cause.into());
            Ok(Some(catalog.map_err(fail)?.sorted()))
        })
    }
}

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;
