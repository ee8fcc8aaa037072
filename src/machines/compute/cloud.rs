//! The logic that all cloud drivers share. The API of each provider is in its own submodule.
//!
//! A machine gets the id of its request as a tag or label when it is created. So if the outcome of
//! a request is unknown, the driver looks for the tag. If a provider nevertheless creates two
//! machines, the older machine is kept.

pub(crate) mod api;
pub(crate) mod client;
mod creation;
mod digitalocean;
pub(crate) mod ec2;
pub(crate) mod error;
mod hetzner;
mod linode;
mod removal;
pub(crate) mod tags;
mod user_data;
mod vultr;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::{ClusterId, Machine, MachineAccess, MachineSpec, RequestId, SshDestination};
use raptor_sys::http::is_loopback;
use raptor_sys::sync::lock;
use serde::Deserialize;
use tokio::time::Instant;

use crate::compute::cloud::api::{CloudApi, Server, ServerState};
use crate::compute::cloud::client::{RetryPolicy, TokenSources};
use crate::compute::cloud::digitalocean::DigitalOcean;
use crate::compute::cloud::ec2::Ec2;
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::hetzner::Hetzner;
use crate::compute::cloud::linode::Linode;
use crate::compute::cloud::removal::DestroyState;
use crate::compute::cloud::tags::TagFilter;
use crate::compute::cloud::vultr::Vultr;
use crate::compute::{
    Availability, Catalog, ComputeCause, ComputeError, Driver, FailedStep, SecretLookup,
};

/// The names of the drivers for cloud providers.
pub const DRIVERS: [&str; 5] = ["digitalocean", "ec2", "hetzner", "linode", "vultr"];

/// The number of locks over which machine requests are spread. Operations on the same request share a lock.
const LOCKS: usize = 64;

/// A server that was requested, and is not known to be running, refused or deleted.
#[derive(Debug, Clone)]
struct OpenOrder {
    /// The name of the server at the provider.
    server: String,
    sent_at: Instant,
}

/// The driver for any cloud provider. It copes with lost responses and with lists that lag behind.
pub(crate) struct CloudDriver {
    compute_type: String,
    provider: Box<dyn CloudApi>,
    policy: RetryPolicy,
    requested: Mutex<BTreeMap<RequestId, OpenOrder>>,
    /// The machines that this driver has deleted, keyed by id. The provider may still list them for a while.
    destroyed: Mutex<BTreeMap<String, DestroyState>>,
    /// The locks that serialise creating and destroying the machine of one request.
    locks: [tokio::sync::Mutex<()>; LOCKS],
}

/// Creates the cloud driver called `driver` for `compute_type`. Returns `None` if there is no such cloud driver.
pub(super) fn open(
    compute_type: &str,
    driver: &str,
    settings: CloudSettings,
    secrets: SecretLookup,
) -> Option<CloudDriver> {
    let environment = Arc::new(TokenSources::new(|name| std::env::var(name).ok(), secrets));
    let boot_time =
        settings.boot_timeout_ms.map_or(default_boot_timeout(driver), Duration::from_millis);
    let policy = RetryPolicy::with_boot_time(boot_time);
    open_with(compute_type, driver, settings, environment, policy)
}

fn open_with(
    compute_type: &str,
    driver: &str,
    settings: CloudSettings,
    environment: Arc<TokenSources>,
    policy: RetryPolicy,
) -> Option<CloudDriver> {
    let provider: Box<dyn CloudApi> = match driver {
        "digitalocean" => Box::new(DigitalOcean::new(settings, environment, policy)),
        "ec2" => Box::new(Ec2::new(settings, environment, policy)),
        "hetzner" => Box::new(Hetzner::new(settings, environment, policy)),
        "linode" => Box::new(Linode::new(settings, environment, policy)),
        "vultr" => Box::new(Vultr::new(settings, environment, policy)),
        _ => return None,
    };
    Some(CloudDriver {
        compute_type: compute_type.to_owned(),
        provider,
        policy,
        requested: Mutex::default(),
        destroyed: Mutex::default(),
        locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
    })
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
        host_keys: server.tags.host_keys(),
    });
    Machine {
        id: server.id.clone(),
        request_id: server.tags.request_id,
        cluster: server.tags.cluster,
        name: server.tags.name.clone(),
        running: server.state == ServerState::Running,
        access,
    }
}

#[async_trait]
impl Driver for CloudDriver {
    fn name(&self) -> &str {
        &self.compute_type
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        let account = self.provider.account().await;
        let fail = |cause: CloudCause| self.error(None, "connect to the provider", cause.into());
        Ok(Availability { summary: account.map_err(fail)? })
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        let result = self.create_machine(spec).await;
        result.map_err(|FailedStep { step, cause }| self.error(Some(&spec.name), step, cause))
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let found = self.servers_of_request(request_id).await;
        let fail = |cause: CloudCause| self.error(None, "find a machine", cause.into());
        let found = found.map_err(fail)?;
        Ok(found.iter().find(|server| !self.is_destroyed(server)).map(machine_of))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let found = self.tagged(TagFilter::Cluster(cluster)).await;
        let fail = |cause: CloudCause| self.error(None, "list the machines", cause.into());
        // The list is sorted by age, so of two machines for one request the older one is reported.
        let mut machines: Vec<Machine> = Vec::new();
        for server in found.map_err(fail)? {
            let is_known = machines.iter().any(|known| known.request_id == server.tags.request_id);
            if !is_known && !self.is_destroyed(&server) {
                machines.push(machine_of(&server));
            }
        }
        machines.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(machines)
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.remove(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause.into()))
    }

    async fn destroy_remains(&self, request_id: RequestId) -> Result<(), ComputeError> {
        let done = self.remove_remains(request_id).await;
        done.map_err(|cause| self.error(None, "destroy it", cause.into()))
    }

    async fn catalog(&self) -> Result<Option<Catalog>, ComputeError> {
        let catalog = self.provider.catalog().await;
        let fail = |cause: CloudCause| self.error(None, "read the catalog", cause.into());
        Ok(Some(catalog.map_err(fail)?.sorted()))
    }
}

impl CloudDriver {
    fn requested(&self) -> MutexGuard<'_, BTreeMap<RequestId, OpenOrder>> {
        lock(&self.requested)
    }

    /// Returns the servers of a request, oldest first. If one was requested a moment ago, waits for it to appear.
    async fn servers_of_request(&self, request_id: RequestId) -> Result<Vec<Server>, CloudCause> {
        loop {
            let found = self.tagged(TagFilter::Request(request_id)).await?;
            let since = self.requested().get(&request_id).map(|order| order.sent_at);
            let waits = since.is_some_and(|since| since.elapsed() < self.policy.settle);
            if !found.is_empty() || !waits {
                return Ok(found);
            }
            tokio::time::sleep(self.policy.poll).await;
        }
    }

    /// Returns the servers that match `filter` and are not being removed, oldest first.
    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let mut found = self.provider.tagged(filter).await?;
        // Do not rely on the provider's filter.
        found.retain(|server| server.tags.matches(filter) && server.state != ServerState::Gone);
        found.sort_by(Server::cmp_oldest_first);
        Ok(found)
    }

    fn lock_of(&self, request_id: RequestId) -> &tokio::sync::Mutex<()> {
        let sum: usize = request_id.to_string().bytes().map(usize::from).sum();
        &self.locks[sum % LOCKS]
    }
}

/// The settings of a compute type whose driver is a cloud provider: `digitalocean`, `ec2`, `hetzner`, `linode` or
/// `vultr`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CloudSettings {
    /// The base URL of the provider's API, if you do not want to use the official one. It must begin with `https://`,
    /// unless it points to a loopback address.
    pub api: Option<String>,
    /// The name of the cluster secret that contains the API token. It is used if the provider's environment variable
    /// for the token is not set.
    pub token_secret: Option<String>,
    /// The path of a file with mode 0600 that contains the API token. It is used if neither the provider's environment
    /// variable nor `token_secret` is set.
    pub token_file: Option<PathBuf>,
    /// The region in which the machines are created. `raptor compute catalog` lists the regions. Without this
    /// setting, raptor uses a region in the EU, and another one there if the first cannot create the machine.
    pub region: Option<String>,
    /// The provider's name for the size of the machines. `raptor compute catalog` lists the sizes.
    pub size: String,
    /// The operating system image of the machines, given by its name or by the provider's id.
    pub image: String,
    /// The size of the root disk in GiB. Only for EC2, where the default is 25, or the size of a larger image.
    pub disk_gb: Option<u64>,
    /// The id of the private network (a VPC or a subnet) to which the machines are attached.
    pub network: Option<String>,
    /// The id of the firewall or security group to which the machines are assigned. raptor does not change it.
    /// Without it, the provider admits all traffic. For DigitalOcean, apply the firewall to one of the `tags` instead.
    pub firewall: Option<String>,
    /// Whether the machines get an IPv6 address. Linode always assigns one. On EC2, this requires `network`.
    pub ipv6: bool,
    /// The tags that the machines get at the provider, in addition to raptor's own tags.
    pub tags: Vec<String>,
    /// The time within which a new machine must accept an SSH login, in milliseconds. The default is 300000 (five
    /// minutes), or 1200000 for Vultr.
    pub boot_timeout_ms: Option<u64>,
}

/// Returns the default time that a new machine of `driver` may take to boot.
pub(crate) fn default_boot_timeout(driver: &str) -> Duration {
    match driver {
        // Vultr still installs the system after it has reported a server as running.
        "vultr" => Duration::from_mins(20),
        _ => Duration::from_mins(5),
    }
}

/// The regions that one private network of a provider reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NetworkScope {
    Region,
    AllDefaults,
}

impl CloudSettings {
    /// Returns the regions in which a machine may be created, the preferred one first. That is the
    /// region that the user has named, or else those `defaults` that the user's network reaches.
    fn regions<'s>(&'s self, defaults: &[&'s str], scope: NetworkScope) -> Vec<&'s str> {
        match &self.region {
            Some(named) => vec![named],
            None if self.network.is_some() && scope == NetworkScope::Region => {
                defaults.iter().copied().take(1).collect()
            }
            None => defaults.to_vec(),
        }
    }

    /// Rejects a malformed region, size or image, a disk size that `driver` would ignore, and an API URL to which
    /// the token would be sent unencrypted.
    pub(crate) fn check(&self, driver: &str) -> Result<(), ComputeCause> {
        let reject = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        let region = self.region.iter().map(|region| ("region", region));
        for (path, value) in region.chain([("size", &self.size), ("image", &self.image)]) {
            let is_allowed =
                |character: char| !character.is_whitespace() && !character.is_control();
            if value.is_empty() || !value.chars().all(is_allowed) {
                return reject(path, format!("{value:?} is not a valid {path}"));
            }
        }
        if self.disk_gb.is_some() && driver != "ec2" {
            return reject("disk_gb", format!("at {driver}, `size` decides the size of the disk"));
        }
        let Some(api) = &self.api else { return Ok(()) };
        let Ok(url) = reqwest::Url::parse(api) else {
            return reject("api", format!("{api:?} is not a URL"));
        };
        if url.scheme() != "https" && !(url.scheme() == "http" && is_loopback(&url)) {
            let why = "expected https://, to protect the token; http:// is only allowed for this computer";
            return reject("api", why.to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;
