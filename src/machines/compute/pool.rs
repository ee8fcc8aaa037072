//! The `pool` driver. A machine is a spare host that an operator has listed
//! (`docs/internals/fleet.md`).
//!
//! Creating a machine claims the host to which the request is [bound](RequestId::bound_to).
//! Destroying the machine uninstalls raptor, keeps the volumes, and removes the claim.

pub mod keyring;
mod session;

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use raptor_api::error::format_error_chain;
use raptor_api::fleet::VisitPurpose;
use raptor_model::data_marker::DataMarker;
use raptor_model::display::{abridged_list, printable_prefix};
use raptor_model::pool::{
    MacAddress, POOL_COMPUTE_TYPE, SPARE_HOSTS_MAX, SpareHost, SpareHosts, SpareState,
};
use raptor_model::secret::POOL_SSH_KEY_SECRET;
use raptor_model::{ClusterId, Machine, MachineAccess, MachineSpec, RequestId, SshKey};
use serde::Deserialize;
use serde_json::Value;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};

use crate::compute::pool::keyring::Keyring;
use crate::compute::{
    Availability, ComputeCause, ComputeError, Driver, SecretLookup, SecretLookupError,
    host_key_parser,
};
use crate::config::Config;
use crate::ssh::target::LOGIN_TIMEOUT_DEFAULT;
use crate::ssh::{HostError, SecretFile, SshCause, SshTarget};

pub use session::{Claim, Inspection, SpareSession, has_pool_key};

/// How long a host may take to boot after a Wake-on-LAN packet.
const WAKE_TIMEOUT: Duration = Duration::from_secs(180);

/// The pause between two attempts to log in to a host that is waking up.
const WAKE_INTERVAL: Duration = Duration::from_secs(2);

/// The discard port, to which Wake-on-LAN packets are sent by convention.
const WAKE_PORT: u16 = 9;

/// The number of old keys to offer in one connection. sshd blocks a client after a few rejected connections, and is
/// often configured to allow three keys in each.
const KEYS_PER_LOGIN: usize = 3;

/// The maximum number of leftover volumes that a [`SpareHostStatus`] names.
const VOLUMES_SHOWN: usize = 5;
const DETAIL_LENGTH_MAX: usize = 400;

/// The settings of the compute type `pool`, which turns existing spare hosts into machines.
#[derive(Debug, Clone, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PoolSettings {
    /// The spare hosts of the pool, keyed by name. `raptor pool add` and `raptor pool rm` change these entries.
    #[cfg_attr(test, schemars(with = "SpareHosts"))]
    hosts: serde_json::Map<String, Value>,
}

impl PoolSettings {
    /// Returns the spare hosts whose entries are complete. An incomplete entry remains if one operator removes a host
    /// while another changes it.
    pub(super) fn complete_hosts(self) -> SpareHosts {
        let mut hosts = SpareHosts::new();
        for (name, entry) in self.hosts.into_iter().take(SPARE_HOSTS_MAX) {
            let Ok(mut host) = serde_json::from_value::<SpareHost>(entry) else { continue };
            host.host_keys = host_key_parser::parse(&host.host_keys.join("\n"));
            // Without a recorded key, ssh would accept any host.
            if !host.host_keys.is_empty() {
                hosts.insert(name, host);
            }
        }
        hosts
    }
}

/// Returns the usable spare hosts that `config` lists for the compute type `pool`.
pub fn spare_hosts(config: &Config) -> SpareHosts {
    let entry = config.compute_types.get(POOL_COMPUTE_TYPE);
    match entry.and_then(|entry| entry.parameters.get("hosts")) {
        Some(Value::Object(hosts)) => PoolSettings { hosts: hosts.clone() }.complete_hosts(),
        _ => SpareHosts::new(),
    }
}

/// Returns the alias under which the spare host `name` appears in raptor's `known_hosts` file.
pub fn host_key_alias(name: &str) -> String {
    format!("pool-{}", name.replace([':', '[', ']', '%'], "_"))
}

/// The reason why an operation on the pool of spare hosts has failed.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// The pool does not list any spare hosts.
    #[error("there are no spare hosts")]
    Empty,
    /// The machine request is not bound to any host that the pool lists.
    #[error("the machine is not assigned to any of the spare hosts")]
    Unassigned,
    /// The SSH key that logs in to spare hosts cannot be used on this host.
    #[error("the pool's SSH key is not available here: {0}")]
    NoKey(PoolKeyError),
    /// The spare host must not be used, because a stolen member may have access to it.
    #[error("a stolen member may still have access to it; reinstall or check it, and add it again")]
    Quarantined,
    /// The spare host is in use, or has data that must not be overwritten.
    #[error("{host} is not free: {detail}")]
    NotFree {
        /// The name of the spare host in the pool.
        host: String,
        /// An explanation of what occupies the host.
        detail: String,
    },
    /// A script on the spare host has failed, or has printed unreadable output.
    #[error("{step} failed: {detail}")]
    Script {
        /// A description of what the script was doing, such as "claiming it".
        step: String,
        /// A summary of the script's error output.
        detail: String,
    },
    /// The Wake-on-LAN packet could not be sent.
    #[error("cannot send a Wake-on-LAN packet")]
    Wake(#[source] io::Error),
    /// The SSH connection to the spare host has failed.
    #[error(transparent)]
    Ssh(#[from] HostError),
}

impl PoolError {
    /// Returns advice for the user on how to fix the problem.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Empty => "run `raptor pool add USER@HOST` to add a spare host",
            Self::Unassigned => {
                "add a spare host with `raptor pool add`; only a running cluster can use spare hosts"
            }
            Self::NoKey(_) => {
                "run the command on a full member, or on the host that has the recovery key"
            }
            _ => "run `raptor pool ls` to see the state of each spare host",
        }
    }

    /// Returns whether the spare host was reachable, but rejected the SSH login.
    pub fn is_login_refused(&self) -> bool {
        matches!(self, Self::Ssh(error) if error.cause.is_key_rejected())
    }

    /// Returns the state that this error implies for the spare host, such as unreachable or unusable.
    pub fn implied_host_state(&self) -> SpareState {
        match self {
            Self::Quarantined => SpareState::Quarantined,
            Self::Ssh(error) => match error.cause {
                SshCause::Refused { .. }
                | SshCause::UnknownHost { .. }
                | SshCause::Unreachable { .. }
                | SshCause::ConnectTimeout { .. }
                | SshCause::LoginTimeout { .. }
                | SshCause::Disconnected { .. } => SpareState::Unreachable,
                SshCause::Client { .. }
                | SshCause::ControlDirectory { .. }
                | SshCause::LocalFile { .. } => SpareState::Unknown,
                _ => SpareState::Unusable,
            },
            Self::Script { .. } | Self::NotFree { .. } => SpareState::Unusable,
            Self::Empty | Self::Unassigned | Self::NoKey(_) | Self::Wake(_) => SpareState::Unknown,
        }
    }
}

/// The reason why the pool's SSH key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PoolKeyError {
    /// The secret with the key does not exist, or cannot be decrypted here.
    #[error(transparent)]
    Lookup(#[from] SecretLookupError),
    /// The value of the secret is not a valid [`Keyring`].
    #[error("the secret {POOL_SSH_KEY_SECRET} is damaged")]
    Damaged,
    /// The key cannot be written to a file for `ssh`.
    #[error(transparent)]
    File(#[from] std::io::Error),
}

/// The state in which a member has found a spare host when it tried to log in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpareHostStatus {
    /// Whether the host is free, in use, unreachable or otherwise unusable.
    pub state: SpareState,
    /// An explanation of why the host is not free. It is empty for a free host.
    pub detail: String,
}

impl SpareHostStatus {
    fn new(state: SpareState, detail: &str) -> Self {
        Self { state, detail: printable_prefix(detail, DETAIL_LENGTH_MAX) }
    }

    /// Judges from `inspection` whether the spare host `name` is available to `cluster`.
    fn from_inspection(inspection: &Inspection, name: &str, cluster: ClusterId) -> Self {
        match &inspection.claim {
            Some(claim) if claim.cluster != cluster => Self::new(
                SpareState::Occupied,
                &format!("the cluster {} has claimed it", claim.cluster),
            ),
            Some(claim) if !claim.request_id.is_bound_to(name) => Self::new(
                SpareState::Occupied,
                &format!("{} uses it under another address", claim.name),
            ),
            Some(claim) => Self::new(SpareState::Claimed, &format!("{} uses it", claim.name)),
            None if inspection.is_installed => {
                Self::new(SpareState::Occupied, "raptor is installed there")
            }
            None if inspection.leftover_volumes.is_empty() => Self::new(SpareState::Free, ""),
            None => {
                let volumes = abridged_list(&inspection.leftover_volumes, VOLUMES_SHOWN);
                let detail = format!(
                    "delete {volumes}, or run `raptor pool add` to accept the leftover volumes"
                );
                Self::new(SpareState::HasVolumes, &detail)
            }
        }
    }
}

/// The driver that claims spare hosts as machines, and releases them again.
#[derive(Clone)]
pub struct PoolDriver {
    hosts: SpareHosts,
    known_hosts: PathBuf,
    secrets: SecretLookup,
    login_timeout: Duration,
}

impl PoolDriver {
    /// Creates the driver for `hosts`. `known_hosts` is the path of raptor's `known_hosts` file, and `secrets`
    /// provides the pool's SSH key.
    pub fn new(hosts: SpareHosts, known_hosts: PathBuf, secrets: SecretLookup) -> Self {
        Self { hosts, known_hosts, secrets, login_timeout: LOGIN_TIMEOUT_DEFAULT }
    }

    /// Replaces the default timeout for an SSH login to a spare host.
    #[must_use]
    pub(crate) fn with_login_timeout(self, login_timeout: Duration) -> Self {
        Self { login_timeout, ..self }
    }

    /// Decrypts and returns the pool's SSH keys.
    ///
    /// # Errors
    /// Fails if the secret does not exist, is damaged, or is not encrypted for this host.
    pub fn decrypt_keyring(&self) -> Result<Keyring, PoolError> {
        let text =
            (self.secrets)(POOL_SSH_KEY_SECRET).map_err(|error| PoolError::NoKey(error.into()))?;
        Keyring::parse(&text).ok_or(PoolError::NoKey(PoolKeyError::Damaged))
    }

    /// Logs in to the spare host `name`, does what `purpose` asks for, and reports the host's state. Returns `None`
    /// if the pool does not list the host.
    pub async fn visit_host(
        &self,
        name: &str,
        cluster: ClusterId,
        purpose: VisitPurpose,
    ) -> Option<SpareHostStatus> {
        let host = self.hosts.get(name)?;
        let inspection = async {
            match purpose {
                VisitPurpose::Check => self.open(name, host).await?.inspect().await,
                VisitPurpose::ReplaceKey => self.log_in(name, host).await?.inspect().await,
                VisitPurpose::RemoveKey => self.remove_key(name, host, cluster).await,
            }
        };
        Some(match inspection.await {
            Ok(inspection) => SpareHostStatus::from_inspection(&inspection, name, cluster),
            Err(PoolError::Ssh(error)) => {
                let detail = format_error_chain(&error.cause);
                SpareHostStatus::new(PoolError::Ssh(error).implied_host_state(), &detail)
            }
            Err(error) => {
                SpareHostStatus::new(error.implied_host_state(), &format_error_chain(&error))
            }
        })
    }

    /// Removes the pool's keys from a spare host. Fails if `cluster` still has a claim on the host, because the host
    /// could not be released without the key.
    async fn remove_key(
        &self,
        name: &str,
        host: &SpareHost,
        cluster: ClusterId,
    ) -> Result<Inspection, PoolError> {
        let session = self.log_in(name, host).await?;
        let inspection = session.inspect().await?;
        if let Some(claim) = inspection.claim.filter(|claim| claim.cluster == cluster) {
            let detail = format!("{} still uses it", claim.name);
            return Err(PoolError::NotFree { host: name.to_owned(), detail });
        }

        let inspection = session.forget_accepted_volumes().await?;
        let keys: Vec<String> =
            self.decrypt_keyring()?.keys().map(|key| key.public_line()).collect();
        session.update_authorized_keys(None, &keys).await?;
        Ok(inspection)
    }

    /// Returns the SSH login for installing raptor on the spare host that `request_id` is bound to.
    ///
    /// # Errors
    /// Fails if the host is no longer listed, or if the pool's key is not available.
    pub fn ssh_target_for(&self, request_id: RequestId) -> Result<SshTarget, PoolError> {
        let (name, host) = self.host_of(request_id).ok_or(PoolError::Unassigned)?;
        self.target(name, host, &self.decrypt_keyring()?.current_key())
    }

    /// Returns the name and the entry of the spare host that `request_id` is bound to.
    fn host_of(&self, request_id: RequestId) -> Option<(&String, &SpareHost)> {
        self.hosts.iter().find(|(name, _)| request_id.is_bound_to(name))
    }

    /// Returns an SSH login for the spare host `name` that offers only `key`.
    fn target(&self, name: &str, host: &SpareHost, key: &SshKey) -> Result<SshTarget, PoolError> {
        let mut target = SshTarget::new(host.destination.clone(), self.known_hosts.clone());
        target.login_timeout = self.login_timeout;
        target.secret_key = Some(Arc::new(key_file(key)?));
        // Anyone who can write the document can choose the host, so the user's own SSH keys must
        // not be offered to it.
        target.config_file = Some("/dev/null".into());
        target.options = vec!["IdentitiesOnly=yes".to_owned(), "IdentityAgent=none".to_owned()];
        target.host_key_alias = Some(host_key_alias(name));
        target.host_keys.clone_from(&host.host_keys);
        Ok(target)
    }

    /// Logs in to a spare host, unless it is quarantined.
    async fn open(&self, name: &str, host: &SpareHost) -> Result<SpareSession, PoolError> {
        if host.quarantined {
            return Err(PoolError::Quarantined);
        }
        self.log_in(name, host).await
    }

    /// Logs in with the newest key that the host accepts, and replaces all older keys there with the current key.
    async fn log_in(&self, name: &str, host: &SpareHost) -> Result<SpareSession, PoolError> {
        let keyring = self.decrypt_keyring()?;
        let current = self.target(name, host, &keyring.current_key())?;
        let older: Vec<SshKey> = keyring.keys().skip(1).collect();

        let mut result = SpareSession::open(current.clone()).await;
        for keys in older.chunks(KEYS_PER_LOGIN) {
            if !result.as_ref().is_err_and(PoolError::is_login_refused) {
                break;
            }
            result = open_with_any(current.clone(), keys).await;
            if let Ok(session) = &result {
                // The old key stays until a login with the current key has succeeded.
                session.update_authorized_keys(Some(&keyring.public_key()), &[]).await?;
                result = SpareSession::open(current.clone()).await;
            }
        }

        let session = result?;
        if !older.is_empty() {
            let obsolete: Vec<String> = older.iter().map(SshKey::public_line).collect();
            session.update_authorized_keys(None, &obsolete).await?;
        }
        Ok(session)
    }

    /// Logs in to a spare host. If it has a MAC address, sends Wake-on-LAN packets until it is reachable.
    async fn wake_and_open(&self, name: &str, host: &SpareHost) -> Result<SpareSession, PoolError> {
        let Some(address) = host.wake else { return self.open(name, host).await };
        let deadline = Instant::now() + WAKE_TIMEOUT;
        loop {
            let sent = wake(address).await;
            match self.open(name, host).await {
                Err(error)
                    if error.implied_host_state() == SpareState::Unreachable
                        && Instant::now() < deadline =>
                {
                    sent.map_err(PoolError::Wake)?;
                    sleep(WAKE_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    async fn claim(&self, spec: &MachineSpec) -> Result<Machine, PoolError> {
        let (name, host) = self.host_of(spec.request_id).ok_or(PoolError::Unassigned)?;
        let claim =
            Claim { cluster: spec.cluster, request_id: spec.request_id, name: spec.name.clone() };

        let inspection = self.wake_and_open(name, host).await?.claim(&claim).await?;
        if inspection.claim.as_ref() == Some(&claim) {
            return Ok(machine(name, host, claim));
        }
        let detail = SpareHostStatus::from_inspection(&inspection, name, spec.cluster).detail;
        Err(PoolError::NotFree { host: name.clone(), detail })
    }

    async fn inspect(&self, name: &str, host: &SpareHost) -> Result<Inspection, ComputeError> {
        let inspection = async { self.open(name, host).await?.inspect().await };
        inspection.await.map_err(|error| self.error(None, "inspect the spare host", error.into()))
    }
}

fn key_file(key: &SshKey) -> Result<SecretFile, PoolError> {
    SecretFile::new(&key.secret_file).map_err(|error| PoolError::NoKey(error.into()))
}

/// Logs in by offering all `keys` in one connection, instead of the key of `target`.
async fn open_with_any(mut target: SshTarget, keys: &[SshKey]) -> Result<SpareSession, PoolError> {
    let mut files = keys.iter().map(key_file).collect::<Result<Vec<_>, _>>()?;
    target.secret_key = files.pop().map(Arc::new);
    target
        .options
        .extend(files.iter().map(|file| format!("IdentityFile={}", file.path().display())));
    SpareSession::open(target).await
}

fn machine(name: &str, host: &SpareHost, claim: Claim) -> Machine {
    Machine {
        id: name.to_owned(),
        request_id: claim.request_id,
        cluster: claim.cluster,
        name: claim.name,
        running: true,
        access: Some(MachineAccess::Ssh {
            destination: host.destination.clone(),
            via: None,
            identity_file: host.identity_file.clone(),
            host_keys: host.host_keys.clone(),
        }),
    }
}

/// Broadcasts a Wake-on-LAN packet on the network of this member's default route.
async fn wake(address: MacAddress) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.set_broadcast(true)?;
    socket.send_to(&address.magic_packet(), (Ipv4Addr::BROADCAST, WAKE_PORT)).await.map(drop)
}

#[async_trait]
impl Driver for PoolDriver {
    fn name(&self) -> &str {
        POOL_COMPUTE_TYPE
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        if self.hosts.is_empty() {
            return Err(self.error(None, "create machines", ComputeCause::Pool(PoolError::Empty)));
        }
        let summary = format!("{} listed; `raptor pool ls` shows which are free", self.hosts.len());
        Ok(Availability { summary })
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        self.claim(spec)
            .await
            .map_err(|error| self.error(Some(&spec.name), "claim its spare host", error.into()))
    }

    /// Looks for the request's claim on its spare host. Fails if the host is unreachable or no longer listed, because
    /// it may still have the claim.
    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let unassigned = || self.error(None, "find a machine", PoolError::Unassigned.into());
        let (name, host) = self.host_of(request_id).ok_or_else(unassigned)?;
        let claim = self.inspect(name, host).await?.claim;
        Ok(claim
            .filter(|claim| claim.request_id == request_id)
            .map(|claim| machine(name, host, claim)))
    }

    /// Lists the reachable hosts that `cluster` has claimed. A machine that is missing from this list may still run.
    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let visits = self.hosts.iter().map(|(name, host)| async move {
            let claim = self.inspect(name, host).await.ok()?.claim?;
            let is_ours = claim.cluster == cluster && claim.request_id.is_bound_to(name);
            if is_ours { Some(machine(name, host, claim)) } else { None }
        });
        let mut machines: Vec<Machine> = join_all(visits).await.into_iter().flatten().collect();
        machines.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(machines)
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let Some((name, host)) = self.host_of(machine.request_id) else { return Ok(()) };
        let claim = Claim {
            cluster: machine.cluster,
            request_id: machine.request_id,
            name: machine.name.clone(),
        };
        let released = async { self.open(name, host).await?.release(&claim).await };
        released.await.map_err(|error| {
            self.error(Some(&machine.name), "release its spare host", error.into())
        })
    }

    async fn data_markers(
        &self,
        machine: &Machine,
    ) -> Result<Option<Vec<DataMarker>>, ComputeError> {
        let Some((name, host)) = self.host_of(machine.request_id) else { return Ok(None) };
        Ok(Some(self.inspect(name, host).await?.notes))
    }
}
