//! Performs plans that create, add and destroy machines. The planner makes all decisions.
//!
//! The entry point is [`MachineExecutor`]. [`batch`] adds machines in parallel, [`create`] handles
//! one of them, and [`destroy`] removes machines.
//!
//! Errors in this module are [`anyhow::Error`]s whose outermost context names the step that failed,
//! such as `create the machine`. The causes follow in the chain. [`error_text`] and [`error_hint`]
//! format them for users.

pub mod batch;
pub(crate) mod batching_client;
mod binaries;
pub mod create;
pub mod destroy;
pub(crate) mod existing_host;
mod failed_requests;
pub(crate) mod image;
pub mod login_keys;
pub mod machine_records;
pub(crate) mod pending_cluster;
mod provisioning_files;
pub(crate) mod ssh_ready;
mod ssh_tunnel;
pub mod wait_until_alive;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::{ApiClient, WriteRequest};
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::sections::{MEMBERS_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION};
use raptor_model::{
    ClusterId, ClusterRecords, FieldChange, JumpHosts, Name, NodeId, Progress, RequestId,
    SecretRecord, SshDestination,
};
use raptor_planner::fields;
use raptor_store::secrets::{AgeIdentity, BACKUP_MAC_KEY_SECRET, BackupMacKey, seal};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use serde_json::Value;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::cluster_key::{CLUSTER_SSH_KEY_SECRET, full_members};
use crate::compute::cloud::{DRIVERS as CLOUD_DRIVERS, default_boot_timeout};
use crate::compute::pool::{PoolDriver, spare_hosts};
use crate::compute::{self, ComputeError, Driver, LOCAL_DRIVER, SecretLookup};
use crate::config::schema::SshConfig;
use crate::config::{Config, Home, Modules};
use crate::infrastructure::Infrastructure;
use crate::provision::{ProvisionCause, ProvisionError};
use crate::recovery_key;
use crate::ssh::{HostError, SecretFile, SshTarget, SudoAuth};

pub use batch::BatchReport;
pub use batch::job::{MachineFailure, MachineOutcome, MachineSource, MachineToAdd};
pub use binaries::ConfirmCallback;
pub use destroy::DestroyContext;
pub(crate) use destroy::evict_member;
pub use destroy::instance::{DestroyResult, destroy_instance, may_have_data};
pub use destroy::uninstall::UninstallError;
pub use pending_cluster::PendingCluster;
pub use ssh_tunnel::{SessionError, SshTunnel, TunnelError};
pub use wait_until_alive::{AgentLocation, OpenAgentError, open_agent};

/// The options of a [`MachineExecutor`] that depend on its caller, and not on the cluster's
/// configuration.
#[derive(Clone)]
pub struct ExecutorSettings {
    /// The maximum number of machines that are handled in parallel. Zero counts as one.
    pub max_parallel: usize,
    /// A private SSH key that takes precedence over the one in the configuration.
    pub identity_file: Option<PathBuf>,
    /// The source of sudo passwords for logins other than root.
    pub sudo: SudoAuth,
    /// Whether to add machines that belong to another cluster, and to forget machines that cannot
    /// be destroyed.
    pub force: bool,
    /// The callback that asks the user before a raptor binary is downloaded. `None` downloads
    /// without asking.
    pub confirm: Option<ConfirmCallback>,
    /// The member that executes the plan; `None` for a user's command.
    pub member: Option<NodeId>,
}

/// Creates, adds and destroys the machines of one cluster. Clones are cheap and share their caches.
#[derive(Clone)]
pub struct MachineExecutor {
    inner: Arc<Inner>,
}

struct Inner {
    context: ExecutorContext,
    /// The SHA-256 of the running binary in hexadecimal, computed on first use.
    binary_sha256: OnceLock<String>,
    /// The open drivers, keyed by compute type. A command caches them, so that each driver inspects
    /// this host only once. An agent does not, because it runs for so long that the host may
    /// change.
    drivers: Mutex<BTreeMap<String, Arc<dyn Driver>>>,
}

/// Everything that a [`MachineExecutor`] is built from.
pub struct ExecutorContext {
    /// Access to the drivers and to the agents of local machines.
    pub infrastructure: Arc<dyn Infrastructure>,
    /// raptor's home directory, which holds the SSH keys, the known hosts and the local machines.
    pub home: Home,
    /// The name of the cluster. The cluster may not exist yet.
    pub cluster: Name,
    /// The merged configuration, including the compute types and the server types.
    pub config: Config,
    /// The provisioning modules that server types can refer to.
    pub modules: Modules,
    /// The function that looks up secrets, such as API tokens of drivers and the cluster's SSH key.
    pub secrets: SecretLookup,
    /// The caller's options.
    pub settings: ExecutorSettings,
    /// The receiver of each machine's progress messages.
    pub progress: Arc<dyn Progress>,
    /// A flag that becomes `true` when the user presses Ctrl-C. Unfinished work then stops.
    pub interrupt: watch::Receiver<bool>,
}

impl MachineExecutor {
    /// Creates an executor. Drivers are opened later, on first use.
    pub fn new(context: ExecutorContext) -> Self {
        let inner = Inner { context, binary_sha256: OnceLock::new(), drivers: Mutex::default() };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the cache for the SHA-256 of the running binary.
    fn binary_sha256(&self) -> &OnceLock<String> {
        &self.inner.binary_sha256
    }

    /// Returns the access to drivers and to the agents of local machines.
    pub fn infrastructure(&self) -> &Arc<dyn Infrastructure> {
        &self.inner.context.infrastructure
    }

    /// Returns raptor's home directory on this host.
    pub fn home(&self) -> &Home {
        &self.inner.context.home
    }

    /// Returns the name of the cluster whose machines this executor manages.
    pub fn cluster(&self) -> &Name {
        &self.inner.context.cluster
    }

    /// Returns the configuration as it was when the executor was created.
    pub fn config(&self) -> &Config {
        &self.inner.context.config
    }

    /// Returns all provisioning modules that server types can refer to.
    pub fn modules(&self) -> &Modules {
        &self.inner.context.modules
    }

    /// Returns the options that the caller has chosen.
    pub fn settings(&self) -> &ExecutorSettings {
        &self.inner.context.settings
    }

    /// Returns the receiver of progress messages.
    pub fn progress(&self) -> &Arc<dyn Progress> {
        &self.inner.context.progress
    }

    /// Waits until the user presses Ctrl-C. Never returns if no interruption can arrive any more.
    pub async fn interrupted(&self) {
        let mut interrupt = self.inner.context.interrupt.clone();
        if interrupt.wait_for(|is_interrupted| *is_interrupted).await.is_err() {
            // The sender is gone, so no interruption can come.
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether the user has pressed Ctrl-C.
    fn is_interrupted(&self) -> bool {
        *self.inner.context.interrupt.borrow()
    }

    /// Returns the driver of the compute type `name`, and opens it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the configuration has no such compute type, or if the driver rejects its settings.
    pub fn driver(&self, name: &str) -> Result<Arc<dyn Driver>> {
        if let Some(driver) = lock(&self.inner.drivers).get(name) {
            return Ok(Arc::clone(driver));
        }

        let settings = driver_settings(&self.inner.context.config, name)?;
        if name == POOL_COMPUTE_TYPE {
            return Ok(Arc::new(self.pool_driver()));
        }

        let secrets = Arc::clone(&self.inner.context.secrets);
        let opened = self.infrastructure().open_driver(
            name,
            &settings,
            &self.home().new_machines_directory(),
            secrets,
        );
        let driver: Arc<dyn Driver> = Arc::from(opened.context(OPEN_STEP)?);
        if self.settings().member.is_none() {
            lock(&self.inner.drivers).insert(name.to_owned(), Arc::clone(&driver));
        }
        Ok(driver)
    }

    /// Returns the driver that takes machines from the configured pool of hosts.
    pub fn pool_driver(&self) -> PoolDriver {
        let secrets = Arc::clone(&self.inner.context.secrets);
        PoolDriver::new(spare_hosts(self.config()), self.home().known_hosts_file(), secrets)
            .with_login_timeout(self.config().ssh.connect_timeout())
    }

    /// Returns the UDP address on which machines of a compute type listen, or `None` if there is no
    /// valid setting for it.
    pub fn listen_address(&self, compute_type: &str) -> Option<SocketAddr> {
        let config = self.config();
        let settings = config.compute_types.get(compute_type)?;
        if let Some(listen) = settings.parameters.get("listen") {
            return listen.as_str()?.parse().ok();
        }

        // Local machines share the addresses of this host, so each needs a port of its own.
        let address = config.mesh.listen.ip();
        if settings.driver == LOCAL_DRIVER && !address.is_unspecified() {
            return Some(SocketAddr::new(address, 0));
        }
        None
    }

    /// Returns how long a new machine may take until it accepts logins. The time is zero if its
    /// driver already waits for the boot.
    pub(crate) fn boot_timeout(&self, compute_type: &str) -> Duration {
        let settings = self.inner.context.config.compute_types.get(compute_type);
        let boots =
            |driver: &str| CLOUD_DRIVERS.contains(&driver) || BOOTING_DRIVERS.contains(&driver);
        let Some(settings) = settings.filter(|settings| boots(&settings.driver)) else {
            return Duration::ZERO;
        };
        let configured_ms = settings.parameters.get("boot_timeout_ms").and_then(Value::as_u64);
        configured_ms.map_or(default_boot_timeout(&settings.driver), Duration::from_millis)
    }

    /// Returns whether machines of this compute type are rented from a cloud provider. The provider
    /// can read the cloud-init user data of such machines.
    pub(crate) fn is_rented(&self, compute_type: &str) -> bool {
        let settings = self.inner.context.config.compute_types.get(compute_type);
        settings.is_some_and(|settings| CLOUD_DRIVERS.contains(&settings.driver.as_str()))
    }

    /// Returns the SSH target for a machine that a driver has created. `title` names the machine in
    /// messages.
    ///
    /// The host key is stored under the request id, because the address may have belonged to
    /// another machine.
    pub fn created_machine_target(
        &self,
        title: String,
        request_id: RequestId,
        destination: SshDestination,
        identity_file: Option<PathBuf>,
        host_keys: Vec<String>,
    ) -> SshTarget {
        let mut target = self.ssh_target(destination);
        target.name = title;
        target.identity_file = identity_file.or_else(|| Some(self.own_key_file()));
        target.secret_key = self.cluster_key();
        target.host_key_alias = Some(request_id.to_string());
        target.host_keys = host_keys;
        target
    }

    /// Returns the cluster's private SSH key, which can log in to machines that other members
    /// created. Returns `None` if this process has no access to the secret, or cannot store it in a
    /// temporary file.
    fn cluster_key(&self) -> Option<Arc<SecretFile>> {
        let text = (self.inner.context.secrets)(CLUSTER_SSH_KEY_SECRET).ok()?;
        let file = SecretFile::new(&text);
        let file = file.inspect_err(|error| tracing::warn!(%error, "cannot store the SSH key"));
        file.ok().map(Arc::new)
    }

    /// Returns the SSH target for an existing machine that a user adds. `title` names the machine
    /// in messages. Unless `host_keys` is empty, only those host keys are accepted.
    pub fn existing_machine_target(
        &self,
        title: String,
        request_id: RequestId,
        destination: &SshDestination,
        via: Option<&JumpHosts>,
        host_keys: &[String],
    ) -> SshTarget {
        let mut target = self.ssh_target(destination.clone());
        target.name = title;
        target.via = via.map_or_default(|via| via.hosts().to_vec());
        target.host_keys = host_keys.to_vec();
        if !target.host_keys.is_empty() {
            target.host_key_alias = Some(request_id.to_string());
        }
        target
    }

    /// Returns the SSH target for `destination`, with the configured SSH options and the caller's
    /// key and sudo password.
    pub fn ssh_target(&self, destination: SshDestination) -> SshTarget {
        let mut target = self.config().ssh.ssh_target(destination, self.home().known_hosts_file());
        target.identity_file = self.settings().identity_file.clone().or(target.identity_file);
        target.sudo = self.settings().sudo.clone();
        target
    }

    /// Returns the path of the private SSH key for machines that were created from this home
    /// directory.
    pub(crate) fn own_key_file(&self) -> PathBuf {
        spawned_key_file(self.home())
    }

    /// Returns this home directory's public SSH key for new machines, and creates the key on first
    /// use. Returns `None` if the compute type does not use SSH, or has a key of its own.
    async fn own_key(&self, compute_type: &str) -> Result<Option<String>> {
        let settings = self.inner.context.config.compute_types.get(compute_type);
        if settings.is_some_and(|settings| {
            [LOCAL_DRIVER, POOL_COMPUTE_TYPE].contains(&settings.driver.as_str())
        }) {
            return Ok(None);
        }
        Ok(Some(own_public_key(self.home()).await?))
    }
}

impl SshConfig {
    /// Returns the SSH target for `destination` with these settings. Host keys are recorded in the
    /// file `known_hosts`.
    pub fn ssh_target(&self, destination: SshDestination, known_hosts: PathBuf) -> SshTarget {
        self.apply_to(SshTarget::new(destination, known_hosts))
    }

    /// Applies these settings to `target`. An identity file that `target` already has takes
    /// precedence.
    pub fn apply_to(&self, target: SshTarget) -> SshTarget {
        SshTarget {
            identity_file: target.identity_file.or_else(|| self.identity_file.clone()),
            config_file: self.config_file.clone(),
            options: self
                .options
                .iter()
                .map(|(option, value)| format!("{option}={value}"))
                .collect(),
            login_timeout: self.connect_timeout(),
            ..target
        }
    }
}

/// The drivers, besides those for clouds, that may return a machine before it accepts logins.
const BOOTING_DRIVERS: [&str; 2] = ["plugin", "vagrant"];

/// Returns raptor's public SSH key in `home` as a line of `authorized_keys`. Creates the key on
/// first use.
///
/// # Errors
///
/// Fails if `ssh-keygen` is missing or fails, or if the key files cannot be written or read.
pub async fn own_public_key(home: &Home) -> Result<String> {
    let file = spawned_key_file(home);
    let public = file.with_extension("pub");
    if !public.exists() {
        create_key(&file).await?;
    }

    let text = std::fs::read_to_string(&public).context("read raptor's SSH key")?;
    Ok(text.trim().to_owned())
}

/// Creates an SSH key pair under a file lock, so that concurrent calls get the same key.
///
/// The lock is awaited on a blocking thread, because the task that holds it may need the current
/// thread to finish.
async fn create_key(file: &Path) -> Result<()> {
    let file = file.to_owned();
    spawn_blocking(move || create_key_blocking(&file)).await.context(KEY_STEP)?
}

const KEY_STEP: &str = "create raptor's SSH key";

fn create_key_blocking(file: &Path) -> Result<()> {
    let directory = file.parent().unwrap_or(Path::new("/"));
    raptor_sys::files::create_directory(directory).context(KEY_STEP)?;
    let lock = raptor_sys::file_lock::wait(&directory.join("lock"));
    let _lock = lock.context(KEY_STEP)?;
    if file.with_extension("pub").exists() {
        return Ok(());
    }

    let result = Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-C", "raptor", "-f"])
        .arg(file)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| {
            anyhow!("ssh-keygen: {error}").context(KEY_STEP).with_hint("install the OpenSSH client")
        })?;

    if result.status.success() {
        return Ok(());
    }
    Err(anyhow!("{}", String::from_utf8_lossy(&result.stderr).trim()).context(KEY_STEP))
}

const OPEN_STEP: &str = "open the driver";

/// Returns the settings of the compute type `name` as the JSON object that its driver expects.
/// Vagrant also gets the settings of the compute type `docker`.
///
/// # Errors
///
/// Fails if the configuration has no such compute type.
pub fn driver_settings(config: &Config, name: &str) -> Result<Value> {
    let types = &config.compute_types;
    let entry = types.get(name).ok_or_else(|| {
        let known: Vec<&str> = types.keys().map(String::as_str).collect();
        anyhow!("there is no compute type {name:?}")
            .context(OPEN_STEP)
            .with_hint(format!("choose one of {}", known.join(", ")))
    })?;

    let mut settings = entry.parameters.clone();
    settings.insert("driver".to_owned(), Value::from(entry.driver.as_str()));
    if entry.driver == "vagrant"
        && let Some(docker) = types.get("docker")
    {
        let docker = Value::Object(docker.parameters.clone());
        settings.insert(compute::DOCKER_SETTINGS_KEY.to_owned(), docker);
    }
    Ok(Value::Object(settings))
}

/// Returns the path of the private SSH key for machines that were created from `home`.
pub fn spawned_key_file(home: &Home) -> PathBuf {
    home.root().join("ssh").join("id_ed25519")
}

const BACKUP_KEY_STEP: &str = "publish the backup signing key";

const BACKUP_KEY_NOTE: &str = "signs backups; derived from the recovery key";

impl MachineExecutor {
    /// Stores the key that signs backups as a cluster secret. Does nothing if the secret exists, or
    /// if this host has none of the cluster's current recovery keys.
    async fn publish_backup_signing_key(
        &self,
        cluster: ClusterId,
        client: &ApiClient,
    ) -> Result<()> {
        let key = recovery_key::load(&self.home().recovery_key_file(cluster));
        let Some(key) = key.context(BACKUP_KEY_STEP)? else { return Ok(()) };

        let document = client
            .sections(&[MEMBERS_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION])
            .await
            .context(BACKUP_KEY_STEP)?;
        let is_known = fields::secret(BACKUP_MAC_KEY_SECRET).exists(&document);
        let recipients = recovery_key::recipients(&document).unwrap_or_default();
        if is_known || !recipients.contains(&key.recipient()) {
            return Ok(());
        }

        let changes = vec![backup_signing_key_change(&key, &document)?];
        let note = "backup signing key".to_owned();
        client.write_document(&WriteRequest { note, changes }).await.context(BACKUP_KEY_STEP)
    }
}

/// Returns the document change that stores the key for signing backups. That key is derived from
/// the recovery `key`, and encrypted for it and for all full members.
///
/// # Errors
///
/// Fails if the system provides no random numbers, or if the encryption fails.
pub fn backup_signing_key_change(
    key: &AgeIdentity,
    document: &ClusterRecords,
) -> Result<FieldChange> {
    let seed = Zeroizing::new(clock::random_bytes().context(BACKUP_KEY_STEP)?);
    let id = clock::random_id().context(BACKUP_KEY_STEP)?;
    let text = BackupMacKey::of(key).to_text();
    let recovery = [key.recipient()];
    let value = seal(&text, full_members(document), &recovery, wall_clock(), &seed);
    let value = value.context(BACKUP_KEY_STEP)?;
    let values = [(id, value)].into();
    let record =
        SecretRecord { note: BACKUP_KEY_NOTE.to_owned(), values, ..SecretRecord::default() };
    Ok(fields::secret(BACKUP_MAC_KEY_SECRET).set(&record))
}

/// The error that a step returns when the user presses Ctrl-C.
#[derive(Debug, thiserror::Error)]
#[error("stopped by the user")]
pub struct Interrupted;

/// An error together with advice for the user. It displays exactly like the inner error.
#[derive(Debug)]
struct HintedError {
    error: anyhow::Error,
    hint: String,
}

impl fmt::Display for HintedError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.error)
    }
}

impl Error for HintedError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.error.source()
    }
}

/// An extension trait for attaching advice for the user to an error.
pub(crate) trait WithHint {
    /// Wraps the error, so that [`error_hint`] returns `hint` for it.
    fn with_hint(self, hint: impl Into<String>) -> anyhow::Error;
}

impl<E: Into<anyhow::Error>> WithHint for E {
    fn with_hint(self, hint: impl Into<String>) -> anyhow::Error {
        HintedError { error: self.into(), hint: hint.into() }.into()
    }
}

/// Returns the outermost error of type `E` in the chain of `error`.
fn find_cause<E: Error + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

/// Returns whether `error` was caused by the user pressing Ctrl-C.
pub fn is_interrupted(error: &anyhow::Error) -> bool {
    find_cause::<Interrupted>(error).is_some()
}

/// Returns the name of the step that failed, such as `create the machine` or `headless/hosts`.
pub fn failed_step(error: &anyhow::Error) -> String {
    let provisioning = find_cause::<ProvisionError>(error);
    provisioning.map_or_else(|| error.to_string(), |error| error.step.clone())
}

/// Returns the causes of an executor's error, joined by colons and without the name of the failed
/// step.
pub fn error_cause(error: &anyhow::Error) -> String {
    let mut causes = Vec::new();
    for cause in error.chain().skip(1) {
        // Leave out errors that only repeat the machine, its compute type or the step.
        if let Some(driver_error) = cause.downcast_ref::<ComputeError>() {
            if driver_error.is_step_specific() {
                causes.push(format!("could not {}", driver_error.step));
            }
        } else if !cause.is::<HostError>()
            && !matches!(cause.downcast_ref(), Some(ProvisionCause::Host(_)))
        {
            causes.push(cause.to_string());
        }
    }
    causes.join(": ")
}

/// Returns the outermost advice for the user in the chain of `error`, or `None` if there is none.
pub fn error_hint(error: &anyhow::Error) -> Option<String> {
    let hint = error.chain().find_map(|cause| {
        let own = cause.downcast_ref().map(|error: &HintedError| error.hint.clone());
        own.or_else(|| cause.downcast_ref().map(ProvisionError::hint))
            .or_else(|| cause.downcast_ref().map(HostError::hint))
            .or_else(|| cause.downcast_ref().map(ComputeError::hint))
    });
    hint.filter(|hint| !hint.is_empty())
}

/// Formats an executor's error as `step: causes`, without its hint.
pub fn error_text(error: &anyhow::Error) -> String {
    let step = failed_step(error);
    let cause = error_cause(error);
    if cause.is_empty() { step } else { format!("{step}: {cause}") }
}

/// Returns the exit status and the last output lines of the provisioning step that failed. Both are
/// empty for other errors.
pub fn error_output(error: &anyhow::Error) -> (Option<i32>, &[String]) {
    let provisioning = find_cause::<ProvisionError>(error);
    provisioning.map_or((None, &[]), |error| (error.exit_status, &error.last_lines))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;
    use crate::ssh::SshCause;

    #[tokio::test]
    #[ignore = "needs the OpenSSH client: run by ./runtests.sh"]
    async fn concurrent_attempts_to_create_the_ssh_key_all_succeed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("ssh/id_ed25519");
        let attempts = (0..5).map(|_| create_key(&file));
        for result in futures_util::future::join_all(attempts).await {
            assert!(result.is_ok());
        }
        assert!(file.exists() && file.with_extension("pub").exists());
    }

    #[test]
    fn failure_of_a_driver_repeats_neither_machine_nor_driver() {
        let text = |step| {
            let cause = compute::ComputeCause::NameTaken { holder: "x".to_owned() };
            let error = ComputeError::new("lab", Some(&"lab-1".parse().unwrap()), step, cause);
            error_text(&anyhow::Error::from(error).context("create the machine"))
        };
        let cause = "x is already in use by something else";
        assert_eq!(text(compute::FIND_EXISTING_STEP), format!("create the machine: {cause}"));
        assert_eq!(text("boot it"), format!("create the machine: could not boot it: {cause}"));
    }

    #[test]
    fn failure_names_the_step_the_causes_and_the_outermost_hint() {
        let lost = SshCause::Disconnected { detail: "gone".to_owned() };
        let failed = || HostError::new("web-1", "copying", SshCause::SessionRefused);
        let error = Err::<(), _>(failed()).context("copy raptor").unwrap_err();
        assert_eq!(failed_step(&error), "copy raptor");
        assert_eq!(error_cause(&error), SshCause::SessionRefused.to_string());
        assert_eq!(error_hint(&error), Some(failed().hint()));
        let error = error.with_hint("wait");
        assert_eq!(
            (error_text(&error), error_hint(&error).unwrap()),
            (format!("copy raptor: {}", SshCause::SessionRefused), "wait".to_owned())
        );
        let error = anyhow::Error::from(lost).context("log in");
        assert!(error_text(&error).starts_with("log in: ") && !is_interrupted(&error));
        assert_eq!(error_hint(&anyhow!("no").context("try")), None);
        assert!(is_interrupted(&anyhow!(Interrupted).context("create it").with_hint("again")));
    }
}
