//! Driver `pool`: a machine is a spare host that an operator has listed (decision 54).
//!
//! Creating a machine claims the host to which the request is [bound](RequestId::bound_to). Destroying the
//! machine uninstalls raptor, keeps the volumes, and removes the claim.

pub mod keyring;
mod session;

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use raptor_api::error::chain;
use raptor_api::fleet::VisitPurpose;
use raptor_model::data_note::DataNote;
use raptor_model::display::{abridged_list, printable_prefix};
use raptor_model::pool::{MacAddress, POOL, SPARE_HOSTS_MAX, SpareHost, SpareHosts, SpareState};
use raptor_model::secret::POOL_KEY;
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

/// How long a host may take to boot after Wake-on-LAN, and the pause between two attempts to log in.
const WAKE_TIMEOUT: Duration = Duration::from_secs(180);
const WAKE_INTERVAL: Duration = Duration::from_secs(2);

/// The discard port, to which Wake-on-LAN packets are sent by convention.
const WAKE_PORT: u16 = 9;

/// sshd blocks a client after a few rejected connections, and is often set to allow three keys in each.
const KEYS_PER_LOGIN: usize = 3;

const VOLUMES_SHOWN: usize = 5;
const DETAIL_LENGTH_MAX: usize = 400;

#[derive(Debug, Clone, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PoolSettings {
    /// The spare hosts. `raptor pool add` and `raptor pool rm` change this list.
    #[cfg_attr(test, schemars(with = "SpareHosts"))]
    hosts: serde_json::Map<String, Value>,
}

impl PoolSettings {
    /// Leaves out incomplete entries, which remain if one operator removes a host while another changes it.
    pub(super) fn hosts(self) -> SpareHosts {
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

/// The spare hosts that `config` lists.
pub fn spare_hosts(config: &Config) -> SpareHosts {
    let entry = config.compute_types.get(POOL);
    match entry.and_then(|entry| entry.parameters.get("hosts")) {
        Some(Value::Object(hosts)) => PoolSettings { hosts: hosts.clone() }.hosts(),
        _ => SpareHosts::new(),
    }
}

/// The name of a spare host in raptor's `known_hosts`.
pub fn host_key_alias(name: &str) -> String {
    format!("pool-{}", name.replace([':', '[', ']', '%'], "_"))
}

#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    #[error("there are no spare hosts")]
    Empty,
    #[error("the machine is not assigned to any of the spare hosts")]
    Unassigned,
    #[error("the pool's SSH key is not available here: {0}")]
    NoKey(PoolKeyError),
    #[error("a stolen member may still have access to it; reinstall or check it, and add it again")]
    Quarantined,
    #[error("{host} is not free: {detail}")]
    NotFree { host: String, detail: String },
    #[error("{step} failed: {detail}")]
    Script { step: String, detail: String },
    #[error("cannot send a Wake-on-LAN packet")]
    Wake(#[source] io::Error),
    #[error(transparent)]
    Ssh(#[from] HostError),
}

impl PoolError {
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Empty => "`raptor pool add USER@HOST` adds one",
            Self::Unassigned => {
                "`raptor pool add` lists a host; only a running cluster takes one over"
            }
            Self::NoKey(_) => {
                "run the command on a full member, or on the computer with the recovery key"
            }
            _ => "`raptor pool ls` shows the state of each spare host",
        }
    }

    pub fn is_login_refused(&self) -> bool {
        matches!(self, Self::Ssh(error) if error.cause.is_refusal())
    }

    /// What this failure says about the host.
    pub fn state(&self) -> SpareState {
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
                | SshCause::ControlFolder { .. }
                | SshCause::LocalFile { .. } => SpareState::Unknown,
                _ => SpareState::Unusable,
            },
            Self::Script { .. } | Self::NotFree { .. } => SpareState::Unusable,
            Self::Empty | Self::Unassigned | Self::NoKey(_) | Self::Wake(_) => SpareState::Unknown,
        }
    }
}

/// Why the pool's SSH key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PoolKeyError {
    #[error(transparent)]
    Lookup(#[from] SecretLookupError),
    #[error("the secret {POOL_KEY} is damaged")]
    Damaged,
    /// The key cannot be stored in a file for `ssh`.
    #[error(transparent)]
    File(#[from] std::io::Error),
}

/// The result of a visit to a spare host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub state: SpareState,
    /// Why the host is not free.
    pub detail: String,
}

impl Finding {
    fn new(state: SpareState, detail: &str) -> Self {
        Self { state, detail: printable_prefix(detail, DETAIL_LENGTH_MAX) }
    }

    fn of(inspection: &Inspection, name: &str, cluster: ClusterId) -> Self {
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
                let detail = format!("delete {volumes}, or accept that with `raptor pool add`");
                Self::new(SpareState::HasVolumes, &detail)
            }
        }
    }
}

#[derive(Clone)]
pub struct PoolDriver {
    hosts: SpareHosts,
    known_hosts: PathBuf,
    secrets: SecretLookup,
    login_timeout: Duration,
}

impl PoolDriver {
    pub fn new(hosts: SpareHosts, known_hosts: PathBuf, secrets: SecretLookup) -> Self {
        Self { hosts, known_hosts, secrets, login_timeout: LOGIN_TIMEOUT_DEFAULT }
    }

    #[must_use]
    pub fn with_login_timeout(self, login_timeout: Duration) -> Self {
        Self { login_timeout, ..self }
    }

    /// # Errors
    /// Fails if the secret does not exist, or is not sealed to this computer.
    pub fn keyring(&self) -> Result<Keyring, PoolError> {
        let text = (self.secrets)(POOL_KEY).map_err(|error| PoolError::NoKey(error.into()))?;
        Keyring::parse(&text).ok_or(PoolError::NoKey(PoolKeyError::Damaged))
    }

    /// Logs in to the host `name`. Returns `None` if the pool does not list it.
    pub async fn visit(
        &self,
        name: &str,
        cluster: ClusterId,
        purpose: VisitPurpose,
    ) -> Option<Finding> {
        let host = self.hosts.get(name)?;
        let inspection = async {
            match purpose {
                VisitPurpose::Check => self.open(name, host).await?.inspect().await,
                VisitPurpose::ReplaceKey => self.log_in(name, host).await?.inspect().await,
                VisitPurpose::RemoveKey => self.remove_key(name, host, cluster).await,
            }
        };
        Some(match inspection.await {
            Ok(inspection) => Finding::of(&inspection, name, cluster),
            Err(PoolError::Ssh(error)) => {
                let detail = chain(&error.cause);
                Finding::new(PoolError::Ssh(error).state(), &detail)
            }
            Err(error) => Finding::new(error.state(), &chain(&error)),
        })
    }

    /// A host that this cluster has claimed keeps the key, because it could not be released without it.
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

        let inspection = session.forget().await?;
        let keys: Vec<String> = self.keyring()?.keys().map(|key| key.public_line()).collect();
        session.update_keys(None, &keys).await?;
        Ok(inspection)
    }

    /// The login with which raptor is installed on the host of a request.
    ///
    /// # Errors
    /// Fails if the host is no longer listed, or if the pool's key is not available.
    pub fn login(&self, request_id: RequestId) -> Result<SshTarget, PoolError> {
        let (name, host) = self.host_of(request_id).ok_or(PoolError::Unassigned)?;
        self.target(name, host, &self.keyring()?.current_key())
    }

    fn host_of(&self, request_id: RequestId) -> Option<(&String, &SpareHost)> {
        self.hosts.iter().find(|(name, _)| request_id.is_bound_to(name))
    }

    fn target(&self, name: &str, host: &SpareHost, key: &SshKey) -> Result<SshTarget, PoolError> {
        let mut target = SshTarget::new(host.destination.clone(), self.known_hosts.clone());
        target.login_timeout = self.login_timeout;
        target.secret_key = Some(Arc::new(key_file(key)?));
        // The document names the host, so this computer's own keys must not open it.
        target.config_file = Some("/dev/null".into());
        target.options = vec!["IdentitiesOnly=yes".to_owned(), "IdentityAgent=none".to_owned()];
        target.host_key_alias = Some(host_key_alias(name));
        target.host_keys.clone_from(&host.host_keys);
        Ok(target)
    }

    async fn open(&self, name: &str, host: &SpareHost) -> Result<SpareSession, PoolError> {
        if host.quarantined {
            return Err(PoolError::Quarantined);
        }
        self.log_in(name, host).await
    }

    /// Logs in with the newest key that the host accepts, and replaces all older keys there.
    async fn log_in(&self, name: &str, host: &SpareHost) -> Result<SpareSession, PoolError> {
        let keyring = self.keyring()?;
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
                session.update_keys(Some(&keyring.public_key()), &[]).await?;
                result = SpareSession::open(current.clone()).await;
            }
        }

        let session = result?;
        if !older.is_empty() {
            let obsolete: Vec<String> = older.iter().map(SshKey::public_line).collect();
            session.update_keys(None, &obsolete).await?;
        }
        Ok(session)
    }

    async fn wake_and_open(&self, name: &str, host: &SpareHost) -> Result<SpareSession, PoolError> {
        let Some(address) = host.wake else { return self.open(name, host).await };
        let deadline = Instant::now() + WAKE_TIMEOUT;
        loop {
            let sent = wake(address).await;
            match self.open(name, host).await {
                Err(error)
                    if error.state() == SpareState::Unreachable && Instant::now() < deadline =>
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
        let detail = Finding::of(&inspection, name, spec.cluster).detail;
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

/// Offers `keys` in one connection, instead of the key of `target`.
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
        POOL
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

    /// Fails for a host that is unreachable or no longer listed, because it may have the claim.
    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let unassigned = || self.error(None, "find a machine", PoolError::Unassigned.into());
        let (name, host) = self.host_of(request_id).ok_or_else(unassigned)?;
        let claim = self.inspect(name, host).await?.claim;
        Ok(claim
            .filter(|claim| claim.request_id == request_id)
            .map(|claim| machine(name, host, claim)))
    }

    /// Leaves out unreachable hosts, so a machine that is missing from this list may still run.
    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let visits = self.hosts.iter().map(|(name, host)| async move {
            let claim = self.inspect(name, host).await.ok()?.claim?;
            let is_ours = claim.cluster == cluster && claim.request_id.is_bound_to(name);
            is_ours.then(|| machine(name, host, claim))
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

    async fn data_notes(&self, machine: &Machine) -> Result<Option<Vec<DataNote>>, ComputeError> {
        let Some((name, host)) = self.host_of(machine.request_id) else { return Ok(None) };
        Ok(Some(self.inspect(name, host).await?.notes))
    }
}
