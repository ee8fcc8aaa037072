//! What all cloud drivers have in common. Each provider has a file of its own for the rest.
//!
//! A machine gets the id of its request as a tag or label when it is created. So after an unclear answer, the
//! driver looks for the tag before it tries again. If a provider creates two machines all the same, the older
//! one stays.

pub(crate) mod api;
pub(crate) mod client;
mod digitalocean;
pub(crate) mod ec2;
pub mod error;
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
use crate::compute::cloud::tags::{TagFilter, Tags};
use crate::compute::cloud::vultr::Vultr;
use crate::compute::{
    Availability, Catalog, ComputeCause, ComputeError, Driver, LOOK_FIRST, SecretLookup,
};

pub const DRIVERS: [&str; 5] = ["digitalocean", "ec2", "hetzner", "linode", "vultr"];

/// Number of locks: two creations of the same machine request wait for each other.
const LOCKS: usize = 64;

/// Most attempts to create a machine when the provider fails and no machine appears.
const CREATE_ATTEMPTS_MAX: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DestroyState {
    /// The provider was asked, first at this time.
    Asked(Instant),
    /// The provider confirmed it, or has not known the machine for long enough.
    Certain,
}

pub struct CloudDriver {
    compute_type: String,
    provider: Box<dyn CloudApi>,
    policy: RetryPolicy,
    /// Requested machines that have not appeared yet, and since when.
    requested: Mutex<BTreeMap<RequestId, Instant>>,
    /// Destroyed machines by id: the provider may still list them for a while.
    destroyed: Mutex<BTreeMap<String, DestroyState>>,
    locks: [tokio::sync::Mutex<()>; LOCKS],
}

pub fn open(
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
        let made = self.make(spec).await;
        made.map_err(|(step, cause)| self.error(Some(&spec.name), step, cause))
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let found = self.of_request(request_id).await;
        let fail = |cause: CloudCause| self.error(None, "find a machine", cause.into());
        let found = found.map_err(fail)?;
        Ok(found.iter().find(|server| !self.is_destroyed(server)).map(machine_of))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let found = self.tagged(TagFilter::Cluster(cluster)).await;
        let fail = |cause: CloudCause| self.error(None, "list the machines", cause.into());
        // Oldest first: of two machines for one request, the older one stays.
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

    /// Asks the provider once to destroy a machine. Returns whether that is certain: an unknown machine may
    /// still appear, and is only gone when it stays unknown.
    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        let first =
            *self.destroyed().entry(id.to_owned()).or_insert(DestroyState::Asked(Instant::now()));
        let was_known = self.provider.delete(id).await?;
        let stayed_unknown = match first {
            DestroyState::Asked(since) => since.elapsed() >= self.policy.settle,
            DestroyState::Certain => true,
        };
        let is_certain = was_known || stayed_unknown;
        if is_certain {
            self.destroyed().insert(id.to_owned(), DestroyState::Certain);
        }
        Ok(is_certain)
    }

    /// Destroys a machine and waits until that is certain.
    async fn end(&self, id: &str) -> Result<(), CloudCause> {
        while !self.delete(id).await? {
            tokio::time::sleep(self.policy.poll).await;
        }
        Ok(())
    }

    /// Machines that are not being destroyed. If the end of one is uncertain, it is destroyed first:
    /// otherwise it could disappear while somebody uses it.
    async fn without_destroyed(&self, found: Vec<Server>) -> Result<Vec<Server>, CloudCause> {
        let mut without_destroyed = Vec::new();
        for server in found {
            let end = self.destroyed().get(&server.id).copied();
            match end {
                None => without_destroyed.push(server),
                Some(DestroyState::Certain) => {}
                Some(DestroyState::Asked(_)) => self.end(&server.id).await?,
            }
        }
        Ok(without_destroyed)
    }

    fn is_destroyed(&self, server: &Server) -> bool {
        self.destroyed().get(&server.id) == Some(&DestroyState::Certain)
    }

    /// The machines of a request, oldest first. If one was requested a moment ago, waits for it to appear.
    async fn of_request(&self, request_id: RequestId) -> Result<Vec<Server>, CloudCause> {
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

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let mut found = self.provider.tagged(filter).await?;
        // Do not rely on the provider's filter.
        found.retain(|server| server.tags.matches(filter) && server.state != ServerState::Gone);
        found.sort_by(Server::by_age);
        Ok(found)
    }

    async fn make(&self, spec: &MachineSpec) -> Result<Machine, (&'static str, ComputeCause)> {
        let _one_at_a_time = self.lock_of(spec.request_id).lock().await;
        let found = self.of_request(spec.request_id).await;
        let found = match found {
            Ok(found) => self.without_destroyed(found).await,
            Err(cause) => Err(cause),
        };
        let found = found.map_err(|cause| (LOOK_FIRST, ComputeCause::from(cause)))?;
        let (id, is_new) = match found.first() {
            Some(server) => (server.id.clone(), false),
            None => (self.request_machine(spec).await?, true),
        };
        let made = self.until_it_runs(spec, &id).await;
        let settled = match made {
            Ok(()) => self.remove_duplicates(spec).await,
            Err(cause) => Err(cause),
        };
        match settled {
            Ok(server) => {
                self.requested().remove(&spec.request_id);
                Ok(machine_of(&server))
            }
            Err(cause) => {
                // An older machine belongs to another call and may be in use.
                if is_new {
                    self.abandon(spec, &id).await;
                }
                Err(("create it", cause))
            }
        }
    }

    /// Requests a machine until there is one, and returns its id.
    async fn request_machine(
        &self,
        spec: &MachineSpec,
    ) -> Result<String, (&'static str, ComputeCause)> {
        let step = "request it";
        let request = create_request(spec).map_err(|cause| (step, cause))?;
        let mut last = None;
        for _ in 0..CREATE_ATTEMPTS_MAX {
            // Before the request, since it may be interrupted at any point.
            self.requested().insert(spec.request_id, Instant::now());
            let cause = match self.provider.create(&request).await {
                Ok(id) => return Ok(id),
                Err(cause) => cause,
            };
            if !cause.is_uncertain() && !matches!(cause, CloudCause::Taken { .. }) {
                self.requested().remove(&spec.request_id);
                return Err((step, cause.into()));
            }
            tracing::debug!(request_id = %spec.request_id, %cause, "checking whether it was created");
            self.requested().insert(spec.request_id, Instant::now());
            let found = self.of_request(spec.request_id).await;
            let found = found.map_err(|cause| (step, ComputeCause::from(cause)))?;
            if let Some(server) = found.iter().find(|server| !self.is_destroyed(server)) {
                return Ok(server.id.clone());
            }
            last = Some(cause);
        }
        let cause = last.unwrap_or(CloudCause::Lost { what: "does not appear at the provider" });
        Err((step, cause.into()))
    }

    /// Waits until a machine runs and has an address.
    async fn until_it_runs(&self, spec: &MachineSpec, id: &str) -> Result<(), ComputeCause> {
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

    /// Keeps the oldest of several machines for one request, destroys the others, and returns it.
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
            self.end(&surplus.id).await?;
        }
        if oldest.state == ServerState::Running && !oldest.addresses.is_empty() {
            return Ok(oldest);
        }
        // Another machine is older than the one that became ready.
        self.until_it_runs(spec, &oldest.id).await?;
        let server = self.provider.server(&oldest.id).await?;
        server.ok_or_else(|| CloudCause::Lost { what: "disappeared during creation" }.into())
    }

    /// Destroys a machine that could not be finished. If that fails, its tags identify it later.
    async fn abandon(&self, spec: &MachineSpec, id: &str) {
        let is_ours = |server: &Server| {
            server.tags.request_id == spec.request_id && server.tags.cluster == spec.cluster
        };
        match self.provider.server(id).await {
            Ok(Some(server)) if !is_ours(&server) => return,
            // The id comes from the answer to our own request.
            _ => {}
        }
        if let Err(cause) = self.end(id).await {
            tracing::warn!(request_id = %spec.request_id, id, %cause, "could not destroy the machine");
        }
    }

    async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let _one_at_a_time = self.lock_of(machine.request_id).lock().await;
        let is_ours = |server: &Server| {
            let tags = &server.tags;
            tags.request_id == machine.request_id && tags.cluster == machine.cluster
        };
        let start = Instant::now();
        let mut asked_at: Option<Instant> = None;
        loop {
            let mut left = self.of_request(machine.request_id).await?;
            if !left.iter().any(|server| server.id == machine.id) {
                // A list may be outdated.
                left.extend(self.provider.server(&machine.id).await?);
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

fn create_request(spec: &MachineSpec) -> Result<CreateRequest<'_>, ComputeCause> {
    let mut seed = Zeroizing::new([0; 32]);
    getrandom::fill(seed.as_mut_slice()).map_err(|_| ComputeCause::Request {
        what: "the machine's host key",
        why: "cannot be created: the system provides no random numbers",
    })?;
    let key = SshKey::from_seed(&seed);
    let tags = Tags {
        request_id: spec.request_id,
        cluster: spec.cluster,
        name: spec.name.clone(),
        host_key: Some(key.public),
    };
    let name = tags::server_name(&spec.name, spec.request_id);
    Ok(CreateRequest { spec, name, tags, user_data: user_data::cloud_config(spec, &key)? })
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct CloudSettings {
    /// The API's address, if it is not the provider's own.
    pub api: Option<String>,
    /// The cluster's secret with the token, if the environment has none.
    pub token_secret: Option<String>,
    /// A file of mode 0600 with the token, if there is none in the environment or the secret.
    pub token_file: Option<PathBuf>,
    /// Where the machines run; `raptor compute catalog` lists the regions.
    pub region: String,
    /// Their size; `raptor compute catalog` lists the sizes.
    pub size: String,
    /// Their image: a name, or the provider's id.
    pub image: String,
    /// Their private network (VPC, subnet).
    pub network: Option<String>,
    /// Their firewall or security group.
    pub firewall: Option<String>,
    /// Whether they get an IPv6 address.
    pub ipv6: bool,
    /// More tags for them, besides raptor's own.
    pub tags: Vec<String>,
    /// Milliseconds until a new machine must accept an SSH login.
    pub boot_timeout_ms: Option<u64>,
}

/// Enough for the slowest provider on a bad day.
pub const BOOT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

impl CloudSettings {
    fn boot_timeout(&self) -> Duration {
        self.boot_timeout_ms.map_or(BOOT_TIMEOUT_DEFAULT, Duration::from_millis)
    }

    /// Refuses invalid settings, and an API address that would transmit the token unencrypted.
    pub(crate) fn check(&self) -> Result<(), ComputeCause> {
        let refuse = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        for (path, value) in
            [("region", &self.region), ("size", &self.size), ("image", &self.image)]
        {
            let sound = |character: char| !character.is_whitespace() && !character.is_control();
            if value.is_empty() || !value.chars().all(sound) {
                return refuse(path, format!("{value:?} is not a valid {path}"));
            }
        }
        let Some(api) = &self.api else { return Ok(()) };
        let Ok(url) = reqwest::Url::parse(api) else {
            return refuse("api", format!("{api:?} is not a URL"));
        };
        if url.scheme() != "https" && !(url.scheme() == "http" && is_loopback(&url)) {
            let why = "expected https://, to protect the token; http:// is only allowed for this computer";
            return refuse("api", why.to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;
