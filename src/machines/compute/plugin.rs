//! The `plugin` driver. An external executable, `raptor-driver-NAME`, creates the machines. Each
//! call runs one process.
//!
//! `docs/guides/drivers.md` describes the protocol. Responses are verified: a machine must have the
//! requested labels, and only a machine with the right labels is destroyed.

pub mod process;
mod wire;

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use raptor_model::text_decoding::trim_invisible;
use raptor_model::{ClusterId, Machine, MachineSpec, RequestId};
use raptor_sys::error::SystemError;
use raptor_sys::retry::Retryable as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::sync::OnceCell;
use zeroize::Zeroizing;

use crate::compute::plugin::process::{EXECUTABLE_PREFIX, PluginCall};
use crate::compute::plugin::wire::{
    CallInput, Method, PluginDescription, PluginErrorCode, PluginMachine, ProtocolError, VERSION,
};
use crate::compute::{
    Availability, Catalog, ComputeCause, ComputeError, Driver, PrivateFileError, SecretLookup,
    SecretLookupError, no_secrets, private_file,
};

/// The maximum number of attempts for a call that the plug-in reports as retryable.
const ATTEMPTS: u32 = 4;

/// The place where a plug-in's executable is found.
#[derive(Debug)]
enum PluginLocation {
    /// The plug-in with this name in the first of these directories that has it.
    Named(String, Vec<PathBuf>),
    /// The executable at this path.
    At(PathBuf),
}

/// The driver that delegates every operation to a plug-in executable.
pub struct PluginDriver {
    compute_type: String,
    location: PluginLocation,
    settings: PluginSettings,
    secrets: SecretLookup,
    /// The cached response to the `describe` call.
    description: OnceCell<PluginDescription>,
}

impl PluginDriver {
    /// Creates the driver for the plug-in that `settings` names, or else the plug-in named like `compute_type`.
    ///
    /// `home_plugins` is the directory of plug-ins in raptor's home directory. `secrets` is only called when a secret
    /// is needed.
    pub fn new(
        compute_type: &str,
        settings: PluginSettings,
        home_plugins: &Path,
        secrets: SecretLookup,
    ) -> Self {
        let name = settings.plugin.clone().unwrap_or_else(|| compute_type.to_owned());
        let directories = process::plugin_directories(settings.folder.as_deref(), home_plugins);
        Self {
            secrets,
            ..Self::with_location(compute_type, settings, PluginLocation::Named(name, directories))
        }
    }

    /// Creates a driver for the plug-in executable at `path`. It has no access to the cluster's secrets.
    pub fn from_executable(compute_type: &str, settings: PluginSettings, path: &Path) -> Self {
        Self::with_location(compute_type, settings, PluginLocation::At(path.to_owned()))
    }

    fn with_location(
        compute_type: &str,
        settings: PluginSettings,
        location: PluginLocation,
    ) -> Self {
        let compute_type = compute_type.to_owned();
        Self {
            compute_type,
            location,
            settings,
            secrets: no_secrets(),
            description: OnceCell::new(),
        }
    }

    /// Returns the path of the plug-in's executable.
    ///
    /// # Errors
    ///
    /// Fails if the plug-in is given by name, and none of the searched directories has it.
    pub fn program(&self) -> Result<PathBuf, PluginCause> {
        match &self.location {
            PluginLocation::Named(name, directories) => process::find(name, directories),
            PluginLocation::At(path) => Ok(path.clone()),
        }
    }

    /// Returns the plug-in's description of itself, which is requested once and then cached.
    ///
    /// # Errors
    ///
    /// Fails if the call fails, or if the plug-in does not support raptor's protocol version.
    pub async fn describe(&self) -> Result<&PluginDescription, ComputeCause> {
        self.description
            .get_or_try_init(|| async {
                let description: PluginDescription =
                    self.call(Method::Describe, json!({}), self.settings.timeout()).await?;
                if description.protocols.contains(&VERSION) {
                    return Ok(description);
                }
                let why = ProtocolError::UnsupportedVersion { supported: description.protocols };
                Err(self.malformed_response(Method::Describe, why))
            })
            .await
    }

    /// Calls the plug-in and deserialises its result. Retries within `timeout` if the plug-in says that may help.
    async fn call<T: DeserializeOwned>(
        &self,
        verb: Method,
        parameters: Value,
        timeout: Duration,
    ) -> Result<T, ComputeCause> {
        let deadline = Instant::now() + timeout;
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut attempts = 0;
        // The plug-in specifies the delay, so the backoff iterator is empty and `adjust` supplies
        // each delay.
        let response = (|| self.call_once(verb, &parameters, left()))
            .retry(std::iter::empty::<Duration>())
            .adjust(|cause, _| {
                attempts += 1;
                let ComputeCause::Plugin(PluginCause::Rejected { retry, .. }) = cause else {
                    return None;
                };
                retry.filter(|wait| attempts < ATTEMPTS && *wait < left())
            })
            .await?;
        serde_json::from_value(response)
            .map_err(|why| self.malformed_response(verb, ProtocolError::MalformedResult(why)))
    }

    /// Verifies the plug-in's executable, runs it once, and returns its result as JSON.
    async fn call_once(
        &self,
        verb: Method,
        parameters: &Value,
        timeout: Duration,
    ) -> Result<Value, ComputeCause> {
        let program = self.program()?;
        process::verify_executable(&program, self.settings.sha256.as_deref())?;
        let secrets = self.settings.read_secrets(&self.secrets)?;
        let input = CallInput {
            parameters,
            settings: &self.settings.settings,
            secrets: secrets.reveal(),
            deadline: timeout,
        };
        let line = wire::encode_request(verb, input).map_err(|source| {
            ComputeCause::System(SystemError::UnreadableOutput {
                command: verb.name().to_owned(),
                source,
            })
        })?;
        let environment = &self.settings.environment;
        PluginCall { program: &program, verb, line, secrets: &secrets, environment, timeout }
            .run()
            .await
    }

    fn malformed_response(&self, verb: Method, why: ProtocolError) -> ComputeCause {
        let name = match &self.location {
            PluginLocation::Named(name, _) => format!("{}{name}", process::EXECUTABLE_PREFIX),
            PluginLocation::At(path) => path.display().to_string(),
        };
        PluginCause::Malformed { call: format!("{name} {}", verb.name()), why }.into()
    }

    fn convert_machine(
        &self,
        verb: Method,
        response: PluginMachine,
    ) -> Result<Machine, ComputeCause> {
        response.try_into_machine().map_err(|why| self.malformed_response(verb, why))
    }

    async fn available(&self) -> Result<Availability, ComputeCause> {
        let description = self.describe().await?;
        let mut summary = format!("{} {}", description.name, description.version);
        if description.supports(Method::Validate) {
            let response: Value =
                self.call(Method::Validate, json!({}), self.settings.timeout()).await?;
            if let Some(response) = response.get("summary").and_then(Value::as_str) {
                summary = format!("{summary}, {response}");
            }
        }
        Ok(Availability { summary })
    }

    /// Registers the authorized keys with the provider if the plug-in supports that, and returns their ids there.
    async fn ensure_keys(&self, spec: &MachineSpec) -> Result<Vec<Value>, ComputeCause> {
        if !self.describe().await?.supports(Method::EnsureKey) {
            return Ok(Vec::new());
        }
        let mut ids = Vec::new();
        for key in &spec.authorized_keys {
            let name = format!("raptor-{}", spec.cluster);
            let parameters = json!({"name": name, "public_key": key});
            let response: Value =
                self.call(Method::EnsureKey, parameters, self.settings.timeout()).await?;
            ids.push(response.get("id").cloned().unwrap_or(Value::Null));
        }
        Ok(ids)
    }

    async fn create_machine(&self, spec: &MachineSpec) -> Result<Machine, ComputeCause> {
        let key_ids = self.ensure_keys(spec).await?;
        let parameters = json!({
            "request_id": spec.request_id,
            "cluster": spec.cluster.to_string(),
            "name": spec.name,
            "labels": spec.labels,
            "authorized_keys": spec.authorized_keys,
            "key_ids": key_ids,
        });
        let response =
            self.call(Method::Create, parameters, self.settings.create_timeout()).await?;
        let machine = self.convert_machine(Method::Create, response)?;
        let is_requested = machine.request_id == spec.request_id
            && machine.cluster == spec.cluster
            && machine.name == spec.name;
        if is_requested {
            return Ok(machine);
        }
        Err(self.malformed_response(Method::Create, ProtocolError::CreatedOtherMachine))
    }

    async fn get(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeCause> {
        let response: Option<PluginMachine> = self
            .call(Method::Get, json!({"request_id": request_id}), self.settings.timeout())
            .await?;
        let machine =
            response.map(|response| self.convert_machine(Method::Get, response)).transpose()?;
        match machine {
            Some(machine) if machine.request_id != request_id => {
                Err(self.malformed_response(Method::Get, ProtocolError::FoundOtherMachine))
            }
            machine => Ok(machine),
        }
    }

    async fn list_machines(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeCause> {
        let parameters = json!({"cluster": cluster.to_string()});
        let responses: Vec<PluginMachine> =
            self.call(Method::List, parameters, self.settings.timeout()).await?;
        let machines =
            responses.into_iter().map(|response| self.convert_machine(Method::List, response));
        let mut machines: Vec<Machine> = machines.collect::<Result<_, _>>()?;
        if machines.iter().any(|machine| machine.cluster != cluster) {
            return Err(self.malformed_response(Method::List, ProtocolError::ListedOtherCluster));
        }
        machines.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(machines)
    }

    /// Destroys the machine that has both the request id and the cluster of `machine`. The id to delete comes from the
    /// plug-in, not from `machine`.
    async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(found) = self.get(machine.request_id).await? else { return Ok(()) };
        if found.cluster != machine.cluster {
            return Ok(());
        }
        let parameters = json!({
            "id": found.id,
            "request_id": found.request_id,
            "cluster": found.cluster.to_string(),
        });
        let _: Value =
            self.call(Method::Delete, parameters, self.settings.create_timeout()).await?;
        Ok(())
    }
}

#[async_trait]
impl Driver for PluginDriver {
    fn name(&self) -> &str {
        &self.compute_type
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        let available = self.available().await;
        available.map_err(|cause| self.error(None, "call its plug-in", cause))
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        let result = self.create_machine(spec).await;
        result.map_err(|cause| self.error(Some(&spec.name), "create it", cause))
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let found = self.get(request_id).await;
        found.map_err(|cause| self.error(None, "find a machine", cause))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let found = self.list_machines(cluster).await;
        found.map_err(|cause| self.error(None, "list the machines", cause))
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.remove(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause))
    }

    async fn scope(&self) -> Result<String, ComputeError> {
        let described = self.describe().await;
        let described = described.map_err(|cause| self.error(None, "call its plug-in", cause))?;
        Ok(described.scope.clone().unwrap_or_else(|| self.compute_type.clone()))
    }

    async fn catalog(&self) -> Result<Option<Catalog>, ComputeError> {
        let fail = |cause| self.error(None, "read the catalog", cause);
        if !self.describe().await.map_err(fail)?.supports(Method::Catalog) {
            return Ok(None);
        }
        let timeout = self.settings.timeout();
        let catalog: Catalog =
            self.call(Method::Catalog, json!({}), timeout).await.map_err(fail)?;
        Ok(Some(catalog.sorted()))
    }
}

/// The reason why a call to a plug-in has failed.
#[derive(Debug, thiserror::Error)]
pub enum PluginCause {
    /// The plug-in's executable is not installed.
    #[error("cannot find the executable {EXECUTABLE_PREFIX}{name} in {}", join_paths(directories))]
    Missing {
        /// The name of the plug-in, without the prefix `raptor-driver-`.
        name: String,
        /// The directories that were searched, in order.
        directories: Vec<PathBuf>,
    },
    /// The plug-in's file is unreadable, is not executable, or is writable by every user.
    #[error("refusing to run {path:?}: {why}")]
    UnsafeExecutable {
        /// The path of the rejected file.
        path: PathBuf,
        /// An explanation of what is wrong with the file.
        why: String,
    },
    /// The executable does not have the SHA-256 digest that the configuration pins.
    #[error("the SHA-256 of {path:?} is {found}, but the configuration requires {expected}")]
    DigestMismatch {
        /// The path of the rejected executable.
        path: PathBuf,
        /// The configured digest, in hexadecimal.
        expected: String,
        /// The actual digest, in hexadecimal.
        found: String,
    },
    /// One of the secrets that the plug-in should receive cannot be read.
    #[error("cannot read the secret {name:?}: {why}")]
    Secret {
        /// The secret's key in the `secrets` setting of the compute type.
        name: String,
        /// The error from the secret's source.
        why: PluginSecretError,
    },
    /// The plug-in exited without a response, or printed a result but exited unsuccessfully.
    #[error("`{call}` exited without a response ({ending}): {message}")]
    NoResponse {
        /// The command that was run, such as `raptor-driver-NAME create`.
        call: String,
        /// The exit status of the process, as text.
        ending: String,
        /// The last lines of the plug-in's standard error, with secrets redacted.
        message: String,
    },
    /// The plug-in's output violates the protocol.
    #[error("`{call}` violated the protocol: {why}")]
    Malformed {
        /// The command that was run, such as `raptor-driver-NAME create`.
        call: String,
        /// The rule of the protocol that was violated.
        why: ProtocolError,
    },
    /// The plug-in responded with an error.
    #[error("`{call}` failed: {message}")]
    Rejected {
        /// The command that was run, such as `raptor-driver-NAME create`.
        call: String,
        /// The category of the error, which determines the hint for the user.
        code: PluginErrorCode,
        /// The plug-in's own error message, with secrets redacted.
        message: String,
        /// The delay after which a retry may succeed, or `None` if the error is permanent.
        retry: Option<Duration>,
    },
}

/// The reason why one of a plug-in's secrets cannot be read from its source.
#[derive(Debug, thiserror::Error)]
pub enum PluginSecretError {
    /// The environment variable that should contain the secret is not set.
    #[error("{variable} is not set")]
    Unset {
        /// The name of the environment variable.
        variable: String,
    },
    /// The cluster secret does not exist or cannot be decrypted.
    #[error("{SEALED_PREFIX}{name}: {cause}")]
    Sealed {
        /// The name of the cluster secret.
        name: String,
        /// The error from looking up the secret.
        cause: SecretLookupError,
    },
    /// The file that should contain the secret is unreadable or not private.
    #[error("{}: {cause}", path.display())]
    File {
        /// The path that the settings give for the secret.
        path: PathBuf,
        /// The reason why the file was rejected.
        cause: PrivateFileError,
    },
}

fn join_paths(directories: &[PathBuf]) -> String {
    let shown: Vec<String> =
        directories.iter().map(|directory| directory.display().to_string()).collect();
    shown.join(", ")
}

impl PluginCause {
    /// Returns advice for the user on how to fix the problem.
    pub fn hint(&self) -> String {
        match self {
            Self::Missing { name, directories } => {
                let directory = directories.first().map(|directory| directory.display().to_string());
                let directory = directory.unwrap_or_else(|| "a directory in PATH".to_owned());
                format!(
                    "put an executable {EXECUTABLE_PREFIX}{name} into {directory}; run `raptor compute ls` to list the \
                     installed plug-ins"
                )
            }
            Self::UnsafeExecutable { path, .. } => {
                format!(
                    "check that {} is an executable and that only its owner can write to it (`chmod 0755`)",
                    path.display()
                )
            }
            Self::DigestMismatch { .. } => {
                "check what changed in the plug-in, then update `sha256` of the compute type".to_owned()
            }
            Self::Secret { .. } => {
                "in `secrets` of the compute type, set the secret to a file of mode 0600 or to `$VARIABLE`"
                    .to_owned()
            }
            Self::NoResponse { .. } | Self::Malformed { .. } => {
                "test the plug-in with `raptor compute conformance`, or ask its author".to_owned()
            }
            Self::Rejected { code, .. } => match code {
                PluginErrorCode::Auth => "check that its secrets are set and still valid",
                PluginErrorCode::Quota => {
                    "destroy machines that you do not need, or ask the provider for a higher limit"
                }
                PluginErrorCode::Invalid => "correct `settings` of the compute type",
                PluginErrorCode::NotFound => "check that everything named in its settings exists",
                PluginErrorCode::Conflict => "remove or rename the conflicting object",
                PluginErrorCode::Unsupported | PluginErrorCode::UnsupportedVersion => {
                    "check whether there is a newer version of the plug-in"
                }
                PluginErrorCode::RateLimited
                | PluginErrorCode::Unavailable
                | PluginErrorCode::Timeout
                | PluginErrorCode::Other => "try again later, or choose another compute type",
            }
            .to_owned(),
        }
    }
}

/// The maximum size of a secret's file, in bytes. A private key has about 3 KiB.
const SECRET_SIZE_MAX: u64 = 64 * 1024;

/// The prefix that marks a value in the `secrets` setting as the name of an encrypted cluster secret.
const SEALED_PREFIX: &str = "secret:";

const DAY_MS: u64 = 24 * 3_600_000;

/// The settings of a compute type with the `plugin` driver, which lets an external executable create the machines.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PluginSettings {
    /// The name of the plug-in, whose executable is called `raptor-driver-NAME`. The default is the name of the
    /// compute type.
    pub plugin: Option<String>,
    /// The absolute path of a directory that is searched for the plug-in before all other directories.
    pub folder: Option<PathBuf>,
    /// The SHA-256 digest that the plug-in's executable must have, as 64 hexadecimal digits. If it is set, raptor
    /// does not run an executable with another digest.
    pub sha256: Option<String>,
    /// The plug-in's own settings, which raptor passes to it unchanged.
    pub settings: Map<String, Value>,
    /// The secrets to pass to the plug-in, keyed by name. Each value is the path of a file with mode 0600,
    /// `$VARIABLE` for an environment variable, or `secret:NAME` for a cluster secret.
    pub secrets: BTreeMap<String, String>,
    /// The names of additional environment variables to pass to the plug-in. It always receives common variables
    /// such as `PATH`, `HOME` and the proxy settings.
    pub environment: Vec<String>,
    /// The timeout for a call to the plug-in, except for creating or destroying a machine, in milliseconds, from 100
    /// to 86400000 (one day).
    pub timeout_ms: u64,
    /// The timeout for the plug-in to create or destroy a machine, in milliseconds, from 100 to 86400000 (one day).
    pub create_timeout_ms: u64,
    /// The time within which a new machine must accept an SSH login, in milliseconds.
    pub boot_timeout_ms: Option<u64>,
}

impl Default for PluginSettings {
    fn default() -> Self {
        Self {
            plugin: None,
            folder: None,
            sha256: None,
            settings: Map::new(),
            secrets: BTreeMap::new(),
            environment: Vec::new(),
            timeout_ms: 60_000,
            create_timeout_ms: 600_000,
            boot_timeout_ms: None,
        }
    }
}

impl PluginSettings {
    /// Checks the settings for values that their types allow, but that are unsafe or unreasonable.
    ///
    /// # Errors
    ///
    /// Fails if the plug-in's name or digest is malformed, `folder` is relative, or a timeout is out of range.
    pub fn check(&self) -> Result<(), ComputeCause> {
        let reject = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        if let Some(name) = self.plugin.as_ref().filter(|name| !is_plugin_name(name)) {
            return reject("plugin", format!("{name:?} is not a valid plug-in name"));
        }
        if let Some(directory) = self.folder.as_ref().filter(|directory| !directory.is_absolute()) {
            return reject("folder", format!("{} does not begin with '/'", directory.display()));
        }
        let is_digest =
            |text: &&String| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if let Some(text) = self.sha256.as_ref().filter(|text| !is_digest(text)) {
            return reject("sha256", format!("{text:?} is not a SHA-256 (64 hexadecimal digits)"));
        }
        for (path, value) in
            [("timeout_ms", self.timeout_ms), ("create_timeout_ms", self.create_timeout_ms)]
        {
            if !(100..=DAY_MS).contains(&value) {
                return reject(path, format!("expected 100 to {DAY_MS}, found {value}"));
            }
        }
        Ok(())
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    fn create_timeout(&self) -> Duration {
        Duration::from_millis(self.create_timeout_ms)
    }

    /// Reads all configured secrets. This happens for every call, because a token may have been renewed.
    fn read_secrets(&self, cluster_secrets: &SecretLookup) -> Result<Secrets, PluginCause> {
        let mut secrets = BTreeMap::new();
        for (name, source) in &self.secrets {
            let secret = read_secret(source, cluster_secrets)
                .map_err(|why| PluginCause::Secret { name: name.clone(), why })?;
            secrets.insert(name.clone(), secret);
        }
        Ok(Secrets(secrets))
    }
}

/// Reads one secret from `source`, which is `$VARIABLE`, `secret:NAME` or the path of a file.
fn read_secret(
    source: &str,
    cluster_secrets: &SecretLookup,
) -> Result<Zeroizing<String>, PluginSecretError> {
    if let Some(variable) = source.strip_prefix('$') {
        env::var(variable)
            .map(Zeroizing::new)
            .map_err(|_| PluginSecretError::Unset { variable: variable.to_owned() })
    } else if let Some(name) = source.strip_prefix(SEALED_PREFIX) {
        cluster_secrets(name)
            .map_err(|cause| PluginSecretError::Sealed { name: name.to_owned(), cause })
    } else {
        read_secret_file(Path::new(source))
    }
}

/// Returns whether `text` is valid as the `NAME` in `raptor-driver-NAME`.
fn is_plugin_name(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && !text.starts_with(['-', '.'])
}

/// The secrets for one call, keyed by name. They are zeroed when dropped, and deliberately do not implement `Debug`.
#[derive(Default)]
struct Secrets(BTreeMap<String, Zeroizing<String>>);

impl Secrets {
    /// Returns the secrets in plain text. Use them only in the request to the plug-in.
    fn reveal(&self) -> BTreeMap<&str, &str> {
        self.0.iter().map(|(name, secret)| (name.as_str(), secret.as_str())).collect()
    }

    /// Replaces every secret in `text` with a placeholder, in case the plug-in has printed one.
    fn redact(&self, text: &str) -> String {
        let secrets = self.0.values().filter(|secret| !secret.is_empty());
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret.as_str(), "[secret]"))
    }
}

fn read_secret_file(path: &Path) -> Result<Zeroizing<String>, PluginSecretError> {
    let reject = |cause| PluginSecretError::File { path: path.to_owned(), cause };
    let text = private_file::read(path, SECRET_SIZE_MAX).map_err(reject)?;
    Ok(Zeroizing::new(trim_invisible(&text).to_owned()))
}

#[cfg(test)]
mod tests;
