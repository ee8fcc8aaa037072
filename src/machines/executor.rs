//! Executes plans. The planner makes all decisions; this module only carries them out.
//!
//! In its errors the outermost text is the step that failed, and the causes follow. Only this file turns them
//! into words.

pub mod batch;
pub(crate) mod batching_client;
pub mod create;
pub mod destroy;
pub(crate) mod existing_host;
mod failed_requests;
pub(crate) mod image;
pub mod login_keys;
pub mod machine_records;
pub mod pending_cluster;
mod programs;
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
use raptor_api::{ApiClient, WriteRequest, fields};
use raptor_model::pool::POOL;
use raptor_model::{
    ClusterId, FieldChange, JumpHosts, Name, NodeId, Progress, RequestId, SecretRecord,
    SshDestination,
};
use raptor_store::document::{MEMBERS, RECOVERY, SECRETS};
use raptor_store::secrets::{AgeIdentity, BackupMacKey, PROOF_SECRET, seal};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use serde_json::Value;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::cluster_key::{CLUSTER_KEY, full_members};
use crate::compute::cloud::DRIVERS as CLOUDS;
use crate::compute::pool::{PoolDriver, spare_hosts};
use crate::compute::{
    self, BOOT_TIMEOUT_DEFAULT, ComputeError, Driver, LOCAL_DRIVER, SecretLookup,
};
use crate::config::schema::SshConfig;
use crate::config::{Config, Home, Modules};
use crate::infrastructure::Infrastructure;
use crate::provision::{ProvisionCause, ProvisionError};
use crate::recovery_key;
use crate::ssh::{HostError, SecretFile, SshTarget, SudoAuth};

pub use batch::{BatchReport, MachineFailure, MachineOutcome, MachineSource, MachineToAdd};
pub use destroy::{
    DestroyContext, DestroyResult, UninstallError, destroy_instance, evict_member, may_have_data,
};
pub use pending_cluster::PendingCluster;
pub use programs::Confirm;
pub use ssh_tunnel::{SessionError, SshTunnel, TunnelError};
pub use wait_until_alive::{AgentLocation, OpenAgentError, open_agent};

#[derive(Clone)]
pub struct ExecutorSettings {
    pub concurrent: usize,
    pub identity_file: Option<PathBuf>,
    pub sudo: SudoAuth,
    /// True to accept machines that belong to another cluster, and to forget those that cannot be destroyed.
    pub force: bool,
    /// Asked before raptor's program is downloaded. `None` agrees.
    pub confirm: Option<Confirm>,
    /// The member that executes the plan; `None` for a user's command.
    pub member: Option<NodeId>,
}

#[derive(Clone)]
pub struct MachineExecutor {
    inner: Arc<Inner>,
}

struct Inner {
    parts: ExecutorContext,
    program_sha256: OnceLock<String>,
    /// Those of a command, so that each finds out only once what this computer has. An agent runs for too
    /// long to rely on that.
    drivers: Mutex<BTreeMap<String, Arc<dyn Driver>>>,
}

pub struct ExecutorContext {
    pub infrastructure: Arc<dyn Infrastructure>,
    pub home: Home,
    pub cluster: Name,
    pub config: Config,
    pub modules: Modules,
    pub secrets: SecretLookup,
    pub settings: ExecutorSettings,
    pub progress: Arc<dyn Progress>,
    /// Becomes true when the user interrupts. Unfinished work stops then.
    pub interrupt: watch::Receiver<bool>,
}

impl MachineExecutor {
    pub fn new(parts: ExecutorContext) -> Self {
        let inner = Inner { parts, program_sha256: OnceLock::new(), drivers: Mutex::default() };
        Self { inner: Arc::new(inner) }
    }

    /// Caches the program's checksum.
    fn program_sha256(&self) -> &OnceLock<String> {
        &self.inner.program_sha256
    }

    pub fn infrastructure(&self) -> &Arc<dyn Infrastructure> {
        &self.inner.parts.infrastructure
    }

    pub fn home(&self) -> &Home {
        &self.inner.parts.home
    }

    pub fn cluster(&self) -> &Name {
        &self.inner.parts.cluster
    }

    pub fn config(&self) -> &Config {
        &self.inner.parts.config
    }

    pub fn modules(&self) -> &Modules {
        &self.inner.parts.modules
    }

    pub fn settings(&self) -> &ExecutorSettings {
        &self.inner.parts.settings
    }

    pub fn progress(&self) -> &Arc<dyn Progress> {
        &self.inner.parts.progress
    }

    pub async fn interrupted(&self) {
        let mut interrupt = self.inner.parts.interrupt.clone();
        if interrupt.wait_for(|asked| *asked).await.is_err() {
            // The sender is gone, so no interruption can come.
            std::future::pending::<()>().await;
        }
    }

    fn is_interrupted(&self) -> &watch::Receiver<bool> {
        &self.inner.parts.interrupt
    }

    pub fn compute(&self, name: &str) -> Result<Arc<dyn Driver>> {
        if let Some(driver) = lock(&self.inner.drivers).get(name) {
            return Ok(Arc::clone(driver));
        }
        let settings = driver_settings(&self.inner.parts.config, name)?;
        if name == POOL {
            return Ok(Arc::new(self.pool()));
        }

        let secrets = Arc::clone(&self.inner.parts.secrets);
        let opened = self.infrastructure().open_driver(
            name,
            &settings,
            &self.home().new_machines_folder(),
            secrets,
        );
        let driver: Arc<dyn Driver> = Arc::from(opened.context(OPEN_STEP)?);
        if self.settings().member.is_none() {
            lock(&self.inner.drivers).insert(name.to_owned(), Arc::clone(&driver));
        }
        Ok(driver)
    }

    pub fn pool(&self) -> PoolDriver {
        let secrets = Arc::clone(&self.inner.parts.secrets);
        PoolDriver::new(spare_hosts(self.config()), self.home().known_hosts_file(), secrets)
            .with_login_timeout(self.config().ssh.connect_timeout())
    }

    /// The UDP address on which machines of a compute type listen, if it is configured.
    pub fn listen(&self, compute_type: &str) -> Option<SocketAddr> {
        let config = self.config();
        let settings = config.compute_types.get(compute_type)?;
        if let Some(listen) = settings.parameters.get("listen") {
            return listen.as_str()?.parse().ok();
        }

        // `local` machines share the addresses of this computer, so each needs a port of its own.
        let address = config.mesh.listen.ip();
        let is_restricted = settings.driver == compute::LOCAL_DRIVER && !address.is_unspecified();
        is_restricted.then_some(SocketAddr::new(address, 0))
    }

    /// How long a new machine may take until it accepts logins. Zero for drivers that wait themselves.
    pub fn boot_timeout(&self, compute_type: &str) -> Duration {
        let settings = self.inner.parts.config.compute_types.get(compute_type);
        let boots = |driver: &str| CLOUDS.contains(&driver) || BOOTING_DRIVERS.contains(&driver);
        let Some(settings) = settings.filter(|settings| boots(&settings.driver)) else {
            return Duration::ZERO;
        };
        let given = settings.parameters.get("boot_timeout_ms").and_then(Value::as_u64);
        given.map_or(BOOT_TIMEOUT_DEFAULT, Duration::from_millis)
    }

    /// True if the machines of this compute type are rented. The provider can then read their user data.
    pub fn is_rented(&self, compute_type: &str) -> bool {
        let settings = self.inner.parts.config.compute_types.get(compute_type);
        settings.is_some_and(|settings| CLOUDS.contains(&settings.driver.as_str()))
    }

    /// The login to a machine that a driver created. Its host key is stored under its request id, because its
    /// address may have belonged to another machine.
    pub fn spawned_login(
        &self,
        title: String,
        request_id: RequestId,
        destination: SshDestination,
        identity_file: Option<PathBuf>,
        host_keys: Vec<String>,
    ) -> SshTarget {
        let mut target = self.target(destination);
        target.name = title;
        target.identity_file = identity_file.or_else(|| Some(self.own_key_file()));
        target.secret_key = self.cluster_key();
        target.host_key_alias = Some(request_id.to_string());
        target.host_keys = host_keys;
        target
    }

    /// The cluster's own SSH key, if this home may have it. It opens machines that others created.
    fn cluster_key(&self) -> Option<Arc<SecretFile>> {
        let text = (self.inner.parts.secrets)(CLUSTER_KEY).ok()?;
        let file = SecretFile::new(&text);
        let file = file.inspect_err(|error| tracing::warn!(%error, "cannot store the SSH key"));
        file.ok().map(Arc::new)
    }

    /// The login to an existing machine. If the document lists its host keys, only those are accepted.
    pub fn adopted_login(
        &self,
        title: String,
        request_id: RequestId,
        destination: &SshDestination,
        via: Option<&JumpHosts>,
        host_keys: &[String],
    ) -> SshTarget {
        let mut target = self.target(destination.clone());
        target.name = title;
        target.via = via.map(|via| via.hosts().to_vec()).unwrap_or_default();
        target.host_keys = host_keys.to_vec();
        if !target.host_keys.is_empty() {
            target.host_key_alias = Some(request_id.to_string());
        }
        target
    }

    pub fn target(&self, destination: SshDestination) -> SshTarget {
        let mut target = self.config().ssh.target(destination, self.home().known_hosts_file());
        target.identity_file = self.settings().identity_file.clone().or(target.identity_file);
        target.sudo = self.settings().sudo.clone();
        target
    }

    /// The secret SSH key for machines that this home created.
    pub fn own_key_file(&self) -> PathBuf {
        spawned_key_file(self.home())
    }

    /// The public SSH key for machines of a compute type. It is created on first use. `None` if the compute
    /// type does not use SSH, or has a key of its own.
    async fn own_key(&self, compute_type: &str) -> Result<Option<String>> {
        let settings = self.inner.parts.config.compute_types.get(compute_type);
        if settings.is_some_and(|settings| [LOCAL_DRIVER, POOL].contains(&settings.driver.as_str()))
        {
            return Ok(None);
        }
        Ok(Some(own_public_key(self.home()).await?))
    }
}

impl SshConfig {
    /// The login to `destination` with these settings.
    pub fn target(&self, destination: SshDestination, known_hosts: PathBuf) -> SshTarget {
        self.apply_to(SshTarget::new(destination, known_hosts))
    }

    /// Returns `target` with these settings. A key that `target` already names stays.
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

/// Drivers, besides the clouds, whose machines may exist before they accept logins.
const BOOTING_DRIVERS: [&str; 2] = ["plugin", "vagrant"];

/// Returns raptor's public SSH key in `home` as a line of `authorized_keys`. It is created on first use.
pub async fn own_public_key(home: &Home) -> Result<String> {
    let file = spawned_key_file(home);
    let public = file.with_extension("pub");
    if !public.exists() {
        make_key(&file).await?;
    }
    let text = std::fs::read_to_string(&public).context("read raptor's SSH key")?;
    Ok(text.trim().to_owned())
}

/// Creates a key pair under a lock, so that concurrent calls get the same one. It waits on its own thread,
/// because the lock's owner may need this one to continue.
async fn make_key(file: &Path) -> Result<()> {
    let file = file.to_owned();
    spawn_blocking(move || make_key_blocking(&file)).await.context(KEY_STEP)?
}

const KEY_STEP: &str = "create raptor's SSH key";

fn make_key_blocking(file: &Path) -> Result<()> {
    let folder = file.parent().unwrap_or(Path::new("/"));
    raptor_sys::files::create_folder(folder).context(KEY_STEP)?;
    let lock = raptor_sys::file_lock::wait(&folder.join("lock"));
    let _lock = lock.context(KEY_STEP)?;
    if file.with_extension("pub").exists() {
        return Ok(());
    }
    let made = Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-C", "raptor", "-f"])
        .arg(file)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| {
            anyhow!("ssh-keygen: {error}").context(KEY_STEP).with_hint("install the OpenSSH client")
        })?;
    if made.status.success() {
        return Ok(());
    }
    Err(anyhow!("{}", String::from_utf8_lossy(&made.stderr).trim()).context(KEY_STEP))
}

const OPEN_STEP: &str = "open the driver";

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
    if let Some(docker) = types.get("docker").filter(|_| entry.driver == "vagrant") {
        let docker = Value::Object(docker.parameters.clone());
        settings.insert(compute::DOCKER_SETTINGS_KEY.to_owned(), docker);
    }
    Ok(Value::Object(settings))
}

/// The secret SSH key for machines that `home` created.
pub fn spawned_key_file(home: &Home) -> PathBuf {
    home.root().join("ssh").join("id_ed25519")
}

const STEP: &str = "publish the backup signing key";

const NOTE: &str = "signs backups; derived from the recovery key";

impl MachineExecutor {
    /// Gives the members the key that signs backups, unless they have it or this computer has no recovery
    /// key.
    async fn publish_proof(&self, cluster: ClusterId, client: &ApiClient) -> Result<()> {
        let key = recovery_key::load(&self.home().recovery_file(cluster));
        let Some(key) = key.context(STEP)? else { return Ok(()) };
        let document = client.sections(&[MEMBERS, RECOVERY, SECRETS]).await.context(STEP)?;
        let is_known = fields::secret(PROOF_SECRET).exists(&document);
        let recipients = recovery_key::recipients(&document).unwrap_or_default();
        if is_known || !recipients.contains(&key.recipient()) {
            return Ok(());
        }
        let changes = vec![proof_of(&key, &document)?];
        let note = "backup signing key".to_owned();
        client.write(&WriteRequest { note, changes }).await.context(STEP)
    }
}

/// The change to `document` that lets full members sign backups for the recovery `key`.
pub fn proof_of(key: &AgeIdentity, document: &Value) -> Result<FieldChange> {
    let seed = Zeroizing::new(clock::random().context(STEP)?);
    let id = clock::value_id().context(STEP)?;
    let text = BackupMacKey::of(key).to_text();
    let recovery = [key.recipient()];
    let value = seal(&text, full_members(document), &recovery, wall_clock(), &seed);
    let value = value.context(STEP)?;
    let values = [(id, value)].into();
    let record = SecretRecord { note: NOTE.to_owned(), values, ..SecretRecord::default() };
    Ok(fields::secret(PROOF_SECRET).set(&record))
}

/// Ctrl-C stopped the work.
#[derive(Debug, thiserror::Error)]
#[error("stopped by the user")]
pub struct Interrupted;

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

pub trait WithHint {
    fn with_hint(self, hint: impl Into<String>) -> anyhow::Error;
}

impl<E: Into<anyhow::Error>> WithHint for E {
    fn with_hint(self, hint: impl Into<String>) -> anyhow::Error {
        HintedError { error: self.into(), hint: hint.into() }.into()
    }
}

fn find<E: Error + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

/// True if Ctrl-C stopped the work.
pub fn is_interrupted(error: &anyhow::Error) -> bool {
    find::<Interrupted>(error).is_some()
}

pub fn failed_step(error: &anyhow::Error) -> String {
    let provisioning = find::<ProvisionError>(error);
    provisioning.map_or_else(|| error.to_string(), |error| error.step.clone())
}

pub fn error_cause(error: &anyhow::Error) -> String {
    // The machine and its compute type are named already, and so is the step.
    let news = |cause: &(dyn Error + 'static)| match cause.downcast_ref::<ComputeError>() {
        Some(driver) => driver.is_step_specific().then(|| format!("could not {}", driver.step)),
        None if cause.is::<HostError>() => None,
        None if matches!(cause.downcast_ref(), Some(ProvisionCause::Host(_))) => None,
        None => Some(cause.to_string()),
    };
    error.chain().skip(1).filter_map(news).collect::<Vec<_>>().join(": ")
}

pub fn error_hint(error: &anyhow::Error) -> Option<String> {
    let hint = error.chain().find_map(|cause| {
        let own = cause.downcast_ref().map(|error: &HintedError| error.hint.clone());
        own.or_else(|| cause.downcast_ref().map(ProvisionError::hint))
            .or_else(|| cause.downcast_ref().map(HostError::hint))
            .or_else(|| cause.downcast_ref().map(ComputeError::hint))
    });
    hint.filter(|hint| !hint.is_empty())
}

pub fn error_text(error: &anyhow::Error) -> String {
    let (step, cause) = (failed_step(error), error_cause(error));
    if cause.is_empty() { step } else { format!("{step}: {cause}") }
}

/// The exit status of the command that failed on a machine, and the last lines of its output.
pub fn error_output(error: &anyhow::Error) -> (Option<i32>, &[String]) {
    let provisioning = find::<ProvisionError>(error);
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
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ssh/id_ed25519");
        let makers = (0..5).map(|_| make_key(&file));
        for made in futures_util::future::join_all(makers).await {
            assert!(made.is_ok());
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
        assert_eq!(text(compute::LOOK_FIRST), format!("create the machine: {cause}"));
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
