//! The logic that all cloud drivers share. The API of each provider is in its own submodule.
//!
//! A machine gets the id of its request as a tag or label when it is created. So if the outcome of
//! a request is unknown, the driver looks for the tag before it tries again. If a provider
//! nevertheless creates two machines, the older machine is kept.

pub(crate) mod api;
pub(crate) mod client;
mod digitalocean;
pub(crate) mod ec2;
pub(crate) mod error;
mod hetzner;
mod linode;
pub(crate) mod tags;
mod user_data;
mod vultr;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::{
    ClusterId, Machine, MachineAccess, MachineSpec, RequestId, SshDestination, SshKey,
};
use raptor_sys::http::is_loopback;
use raptor_sys::retry::retry_until;
use raptor_sys::sync::lock;
use serde::Deserialize;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::compute::cloud::api::{CloudApi, CreateRequest, Server, ServerState};
use crate::compute::cloud::client::{RetryPolicy, TokenSources};
use crate::compute::cloud::digitalocean::DigitalOcean;
use crate::compute::cloud::ec2::Ec2;
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::hetzner::Hetzner;
use crate::compute::cloud::linode::Linode;
use crate::compute::cloud::tags::{IdentityTags, TagFilter};
use crate::compute::cloud::vultr::Vultr;
use crate::compute::{
    Availability, Catalog, ComputeCause, ComputeError, Driver, FIND_EXISTING_STEP, FailedStep,
    SecretLookup,
};

/// The names of the drivers for cloud providers.
pub const DRIVERS: [&str; 5] = ["digitalocean", "ec2", "hetzner", "linode", "vultr"];

/// The number of locks over which machine requests are spread. Operations on the same request share a lock.
const LOCKS: usize = 64;

/// The maximum number of attempts to create a machine if the provider fails and no machine appears.
const CREATE_ATTEMPTS_MAX: u32 = 3;

/// The progress of destroying a machine at the provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DestroyState {
    /// The deletion was first requested at this time, and is not confirmed yet.
    Requested(Instant),
    /// The provider has confirmed the deletion, or has reported the machine as unknown for long
    /// enough that it cannot appear any more.
    Certain,
}

/// The driver for any cloud provider. It copes with lost responses and with lists that lag behind.
pub(crate) struct CloudDriver {
    compute_type: String,
    provider: Box<dyn CloudApi>,
    policy: RetryPolicy,
    /// When each machine that has not appeared at the provider yet was last requested.
    requested: Mutex<BTreeMap<RequestId, Instant>>,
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
    let policy = RetryPolicy::with_boot_time(settings.boot_timeout());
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
        done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause))
    }

    async fn catalog(&self) -> Result<Option<Catalog>, ComputeError> {
        let catalog = self.provider.catalog().await;
        let fail = |cause: CloudCause| self.error(None, "read the catalog", cause.into());
        Ok(Some(catalog.map_err(fail)?.sorted()))
    }
}

impl CloudDriver {
    fn requested(&self) -> MutexGuard<'_, BTreeMap<RequestId, Instant>> {
        lock(&self.requested)
    }

    fn destroyed(&self) -> MutexGuard<'_, BTreeMap<String, DestroyState>> {
        lock(&self.destroyed)
    }

    /// Sends one request to delete the machine `id`, and returns whether the deletion is now certain.
    ///
    /// A machine that the provider does not know may still appear, so it only counts as deleted if it stays unknown.
    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let first = *self
            .destroyed()
            .entry(id.to_owned())
            .or_insert(DestroyState::Requested(Instant::now()));
        let was_known = self.provider.delete(id).await?;
        let stayed_unknown = match first {
            DestroyState::Requested(since) => since.elapsed() >= self.policy.settle,
            DestroyState::Certain => true,
        };
        let is_certain = was_known || stayed_unknown;
        if is_certain {
            self.destroyed().insert(id.to_owned(), DestroyState::Certain);
        }
        Ok(is_certain)
    }

    /// Deletes the machine `id`, and repeats the request until the deletion is certain.
    async fn delete_until_certain(&self, id: &str) -> Result<(), CloudCause> {
        while !self.delete(id).await? {
            tokio::time::sleep(self.policy.poll).await;
        }
        Ok(())
    }

    /// Returns the servers in `found` that this driver has not started to delete.
    ///
    /// An unconfirmed deletion is completed first, because that machine could otherwise disappear while in use.
    async fn without_destroyed(&self, found: Vec<Server>) -> Result<Vec<Server>, CloudCause> {
        let mut remaining = Vec::new();
        for server in found {
            let state = self.destroyed().get(&server.id).copied();
            match state {
                None => remaining.push(server),
                Some(DestroyState::Certain) => {}
                Some(DestroyState::Requested(_)) => self.delete_until_certain(&server.id).await?,
            }
        }
        Ok(remaining)
    }

    fn is_destroyed(&self, server: &Server) -> bool {
        self.destroyed().get(&server.id) == Some(&DestroyState::Certain)
    }

    /// Returns the servers of a request, oldest first. If one was requested a moment ago, waits for it to appear.
    async fn servers_of_request(&self, request_id: RequestId) -> Result<Vec<Server>, CloudCause> {
        loop {
            let found = self.tagged(TagFilter::Request(request_id)).await?;
            let since = self.requested().get(&request_id).copied();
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

    /// Creates the machine for `spec`, or finds the one that exists for its request, and waits until it is running.
    async fn create_machine(&self, spec: &MachineSpec) -> Result<Machine, FailedStep> {
        let _one_at_a_time = self.lock_of(spec.request_id).lock().await;
        let found = self.servers_of_request(spec.request_id).await;
        let found = match found {
            Ok(found) => self.without_destroyed(found).await,
            Err(cause) => Err(cause),
        };
        let found = found
            .map_err(|cause| FailedStep::new(FIND_EXISTING_STEP, ComputeCause::from(cause)))?;
        let (id, is_new) = match found.first() {
            Some(server) => (server.id.clone(), false),
            None => (self.request_machine(spec).await?, true),
        };
        let result = self.wait_until_running(spec, &id).await;
        let settled = match result {
            Ok(()) => self.remove_duplicates(spec).await,
            Err(cause) => Err(cause),
        };
        match settled {
            Ok(server) => {
                self.requested().remove(&spec.request_id);
                Ok(machine_of(&server))
            }
            Err(cause) => {
                // A machine that existed before belongs to another call and may be in use.
                if is_new {
                    self.abandon(spec, &id).await;
                }
                Err(FailedStep::new("create it", cause))
            }
        }
    }

    /// Asks the provider to create a machine, and returns its id. If the outcome is unknown, this looks for the machine
    /// before it asks again.
    async fn request_machine(&self, spec: &MachineSpec) -> Result<String, FailedStep> {
        let step = "request it";
        let request = create_request(spec).map_err(|cause| FailedStep::new(step, cause))?;
        let mut last = None;
        for _ in 0..CREATE_ATTEMPTS_MAX {
            // Record the request before sending it, because this future may be dropped at any
            // point.
            self.requested().insert(spec.request_id, Instant::now());
            let cause = match self.provider.create(&request).await {
                Ok(id) => return Ok(id),
                Err(cause) => cause,
            };
            if !cause.may_have_succeeded() && !matches!(cause, CloudCause::NameTaken { .. }) {
                self.requested().remove(&spec.request_id);
                return Err(FailedStep::new(step, cause.into()));
            }
            tracing::debug!(request_id = %spec.request_id, %cause, "checking whether it was created");
            self.requested().insert(spec.request_id, Instant::now());
            let found = self.servers_of_request(spec.request_id).await;
            let found = found.map_err(|cause| FailedStep::new(step, ComputeCause::from(cause)))?;
            if let Some(server) = found.iter().find(|server| !self.is_destroyed(server)) {
                return Ok(server.id.clone());
            }
            last = Some(cause);
        }
        let cause = last.unwrap_or(CloudCause::Lost { what: "does not appear at the provider" });
        Err(FailedStep::new(step, cause.into()))
    }

    /// Waits until the server `id` is running and has an address.
    async fn wait_until_running(&self, spec: &MachineSpec, id: &str) -> Result<(), ComputeCause> {
        let start = Instant::now();
        let mut was_seen = false;
        loop {
            match self.provider.server(id).await? {
                Some(server) if server.tags.cluster != spec.cluster => {
                    return Err(ComputeCause::NameTaken { holder: format!("server {id}") });
                }
                Some(server) => match server.state {
                    ServerState::Running if !server.addresses.is_empty() => return Ok(()),
                    ServerState::Gone => {
                        return Err(CloudCause::Lost { what: "disappeared during creation" }.into());
                    }
                    _ => was_seen = true,
                },
                // Directly after the creation, "not found" means "not yet".
                None if !was_seen && start.elapsed() < self.policy.settle => {}
                None => {
                    return Err(CloudCause::Lost { what: "disappeared during creation" }.into());
                }
            }
            if start.elapsed() >= self.policy.ready {
                let what = format!("starting server {id}");
                return Err(ComputeCause::timed_out(what, self.policy.ready));
            }
            tokio::time::sleep(self.policy.poll).await;
        }
    }

    /// Destroys all but the oldest server of the request in `spec`, and returns the oldest once it is running.
    async fn remove_duplicates(&self, spec: &MachineSpec) -> Result<Server, ComputeCause> {
        let list = || async {
            let found = self.tagged(TagFilter::Request(spec.request_id)).await?;
            self.without_destroyed(found).await
        };
        let appears = || async {
            match list().await {
                Ok(found) if found.is_empty() => None,
                listed => Some(listed),
            }
        };
        let Some(listed) = retry_until(self.policy.settle, self.policy.poll, appears).await else {
            return Err(CloudCause::Lost { what: "does not appear in the provider's list" }.into());
        };

        let mut found = listed?;
        found.retain(|server| server.tags.cluster == spec.cluster);
        let mut found = found.into_iter();
        let Some(oldest) = found.next() else {
            return Err(ComputeCause::NameTaken {
                holder: format!("machine request {}", spec.request_id),
            });
        };
        for surplus in found {
            tracing::warn!(request_id = %spec.request_id, id = surplus.id, "destroying a duplicate machine");
            self.delete_until_certain(&surplus.id).await?;
        }
        if oldest.state == ServerState::Running && !oldest.addresses.is_empty() {
            return Ok(oldest);
        }
        // The oldest server is not the one that has become ready, so wait for it too.
        self.wait_until_running(spec, &oldest.id).await?;
        let server = self.provider.server(&oldest.id).await?;
        server.ok_or_else(|| CloudCause::Lost { what: "disappeared during creation" }.into())
    }

    /// Destroys the server `id`, whose creation for `spec` has failed. A failure to destroy it is
    /// only logged, because the server can be found later by its tags.
    async fn abandon(&self, spec: &MachineSpec, id: &str) {
        let is_ours = |server: &Server| {
            server.tags.request_id == spec.request_id && server.tags.cluster == spec.cluster
        };
        match self.provider.server(id).await {
            Ok(Some(server)) if !is_ours(&server) => return,
            // Even if the lookup fails, the id comes from the response to our own request.
            _ => {}
        }
        if let Err(cause) = self.delete_until_certain(id).await {
            tracing::warn!(request_id = %spec.request_id, id, %cause, "could not destroy the machine");
        }
    }

    /// Deletes all servers with the request id and the cluster of `machine`, and waits until they are gone.
    async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let _one_at_a_time = self.lock_of(machine.request_id).lock().await;
        let is_ours = |server: &Server| {
            let tags = &server.tags;
            tags.request_id == machine.request_id && tags.cluster == machine.cluster
        };
        let start = Instant::now();
        let mut asked_at: Option<Instant> = None;
        loop {
            let mut left = self.servers_of_request(machine.request_id).await?;
            if !left.iter().any(|server| server.id == machine.id) {
                // The provider's list may be outdated, so also look the server up by its id.
                if let Some(server) = self.provider.server(&machine.id).await? {
                    left.push(server);
                }
            }
            left.retain(|server| is_ours(server) && server.state != ServerState::Gone);
            if left.is_empty() {
                self.requested().remove(&machine.request_id);
                return Ok(());
            }
            let is_due = asked_at.is_none_or(|asked| asked.elapsed() >= self.policy.settle);
            for server in &left {
                if is_due || !self.is_destroyed(server) {
                    asked_at = Some(Instant::now());
                    self.delete(&server.id).await?;
                    self.provider.forget(server).await?;
                }
            }
            if start.elapsed() >= self.policy.ready {
                let what = format!("destroying server {}", machine.id);
                return Err(ComputeCause::timed_out(what, self.policy.ready));
            }
            tokio::time::sleep(self.policy.poll).await;
        }
    }

    fn lock_of(&self, request_id: RequestId) -> &tokio::sync::Mutex<()> {
        let sum: usize = request_id.to_string().bytes().map(usize::from).sum();
        &self.locks[sum % LOCKS]
    }
}

/// Builds the request to the provider for `spec`, including a newly generated SSH host key.
fn create_request(spec: &MachineSpec) -> Result<CreateRequest<'_>, ComputeCause> {
    let mut seed = Zeroizing::new([0; 32]);
    getrandom::fill(seed.as_mut_slice()).map_err(|_| ComputeCause::Request {
        what: "the machine's host key",
        why: "cannot be created: the system provides no random numbers",
    })?;
    let key = SshKey::from_seed(&seed);
    let tags = IdentityTags {
        request_id: spec.request_id,
        cluster: spec.cluster,
        name: spec.name.clone(),
        host_key: Some(key.public),
    };
    let name = tags::server_name(&spec.name, spec.request_id);
    Ok(CreateRequest { spec, name, tags, user_data: user_data::cloud_config(spec, &key)? })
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
    /// The region in which the machines are created. `raptor compute catalog` lists the regions.
    pub region: String,
    /// The provider's name for the size of the machines. `raptor compute catalog` lists the sizes.
    pub size: String,
    /// The operating system image of the machines, given by its name or by the provider's id.
    pub image: String,
    /// The id of the private network (a VPC or a subnet) to which the machines are attached.
    pub network: Option<String>,
    /// The id of the firewall or security group to which the machines are assigned. For DigitalOcean, apply the
    /// firewall to one of the `tags` instead.
    pub firewall: Option<String>,
    /// Whether the machines get an IPv6 address. Linode always assigns one. On EC2, this requires `network`.
    pub ipv6: bool,
    /// The tags that the machines get at the provider, in addition to raptor's own tags.
    pub tags: Vec<String>,
    /// The time within which a new machine must accept an SSH login, in milliseconds. The default is 300000 (five
    /// minutes).
    pub boot_timeout_ms: Option<u64>,
}

/// The default time that a new machine may take to boot, which is enough for the slowest provider on a bad day.
pub(crate) const BOOT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

impl CloudSettings {
    fn boot_timeout(&self) -> Duration {
        self.boot_timeout_ms.map_or(BOOT_TIMEOUT_DEFAULT, Duration::from_millis)
    }

    /// Rejects a malformed region, size or image, and an API URL to which the token would be sent unencrypted.
    pub(crate) fn check(&self) -> Result<(), ComputeCause> {
        let reject = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        for (path, value) in
            [("region", &self.region), ("size", &self.size), ("image", &self.image)]
        {
            let is_allowed =
                |character: char| !character.is_whitespace() && !character.is_control();
            if value.is_empty() || !value.chars().all(is_allowed) {
                return reject(path, format!("{value:?} is not a valid {path}"));
            }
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
