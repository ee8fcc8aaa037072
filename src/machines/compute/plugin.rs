//! Driver `plugin`: other programs, `raptor-driver-NAME`, create the machines. Each call runs one process.
//!
//! `docs/guides/drivers.md` describes the protocol. Answers are verified: a machine must have the requested labels,
//! and only a machine with the right labels is destroyed.

pub mod process;
pub mod wire;

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use raptor_model::text_decoding::without_marks;
use raptor_model::{ClusterId, Machine, MachineSpec, RequestId};
use raptor_sys::error::SystemError;
use raptor_sys::retry::Retryable as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::sync::OnceCell;
use zeroize::Zeroizing;

use crate::compute::plugin::process::{PREFIX, PluginCall};
use crate::compute::plugin::wire::{
    CallInput, Method, PluginDescription, PluginErrorCode, PluginMachine, ProtocolError, VERSION,
};
use crate::compute::{
    Availability, Catalog, ComputeCause, ComputeError, Driver, PrivateFileError, SecretLookup,
    SecretLookupError, no_secrets, private_file,
};

/// Most attempts when the plug-in says that a retry may work.
const ATTEMPTS: u32 = 4;

#[derive(Debug)]
enum PluginLocation {
    /// The first with this name in these folders.
    Named(String, Vec<PathBuf>),
    At(PathBuf),
}

pub struct PluginDriver {
    compute_type: String,
    place: PluginLocation,
    settings: PluginSettings,
    secrets: SecretLookup,
    description: OnceCell<PluginDescription>,
}

impl PluginDriver {
    /// Opens `compute_type` with the plug-in in `settings`, or else the one with the compute type's name.
    /// `own` is the home's folder of plug-ins; `secrets` are decrypted when they are needed.
    pub fn new(
        compute_type: &str,
        settings: PluginSettings,
        own: &Path,
        secrets: SecretLookup,
    ) -> Self {
        let name = settings.plugin.clone().unwrap_or_else(|| compute_type.to_owned());
        let folders = process::plugin_folders(settings.folder.as_deref(), own);
        Self { secrets, ..Self::of(compute_type, settings, PluginLocation::Named(name, folders)) }
    }

    pub fn at(compute_type: &str, settings: PluginSettings, path: &Path) -> Self {
        Self::of(compute_type, settings, PluginLocation::At(path.to_owned()))
    }

    fn of(compute_type: &str, settings: PluginSettings, place: PluginLocation) -> Self {
        let compute_type = compute_type.to_owned();
        Self { compute_type, place, settings, secrets: no_secrets(), description: OnceCell::new() }
    }

    pub fn program(&self) -> Result<PathBuf, PluginCause> {
        match &self.place {
            PluginLocation::Named(name, folders) => process::find(name, folders),
            PluginLocation::At(path) => Ok(path.clone()),
        }
    }

    /// The plug-in's description of itself. It must support our protocol version.
    pub async fn describe(&self) -> Result<&PluginDescription, ComputeCause> {
        self.description
            .get_or_try_init(|| async {
                let description: PluginDescription =
                    self.ask(Method::Describe, json!({}), self.settings.timeout()).await?;
                if description.protocols.contains(&VERSION) {
                    return Ok(description);
                }
                let why = ProtocolError::UnsupportedVersion { supported: description.protocols };
                Err(self.malformed_response(Method::Describe, why))
            })
            .await
    }

    /// Calls the plug-in, and again if it says that a retry may work.
    async fn ask<T: DeserializeOwned>(
        &self,
        verb: Method,
        parameters: Value,
        timeout: Duration,
    ) -> Result<T, ComputeCause> {
        let deadline = Instant::now() + timeout;
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut attempts = 0;
        // The driver names the delay, so `adjust` chooses it.
        let answer = (|| self.ask_once(verb, &parameters, left()))
            .retry(std::iter::empty::<Duration>())
            .adjust(|cause, _| {
                attempts += 1;
                let ComputeCause::Plugin(PluginCause::Refused { retry, .. }) = cause else {
                    return None;
                };
                retry.filter(|wait| attempts < ATTEMPTS && *wait < left())
            })
            .await?;
        serde_json::from_value(answer)
            .map_err(|why| self.malformed_response(verb, ProtocolError::MalformedResult(why)))
    }

    async fn ask_once(
        &self,
        verb: Method,
        parameters: &Value,
        timeout: Duration,
    ) -> Result<Value, ComputeCause> {
        let program = self.program()?;
        process::examine(&program, self.settings.sha256.as_deref())?;
        let secrets = self.settings.read_secrets(&self.secrets)?;
        let question = CallInput {
            parameters,
            settings: &self.settings.settings,
            secrets: secrets.reveal(),
            deadline: timeout,
        };
        let line = wire::request(verb, question).map_err(|source| {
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
        let name = match &self.place {
            PluginLocation::Named(name, _) => format!("{}{name}", process::PREFIX),
            PluginLocation::At(path) => path.display().to_string(),
        };
        PluginCause::Malformed { call: format!("{name} {}", verb.name()), why }.into()
    }

    fn machine(&self, verb: Method, response: PluginMachine) -> Result<Machine, ComputeCause> {
        response.machine().map_err(|why| self.malformed_response(verb, why))
    }

    async fn available(&self) -> Result<Availability, ComputeCause> {
        let description = self.describe().await?;
        let mut summary = format!("{} {}", description.name, description.version);
        if description.knows(Method::Validate) {
            let answer: Value =
                self.ask(Method::Validate, json!({}), self.settings.timeout()).await?;
            if let Some(answer) = answer.get("summary").and_then(Value::as_str) {
                summary = format!("{summary}, {answer}");
            }
        }
        Ok(Availability { summary })
    }

    /// Registers the keys at the provider if necessary, and returns their ids there.
    async fn ensure_keys(&self, spec: &MachineSpec) -> Result<Vec<Value>, ComputeCause> {
        if !self.describe().await?.knows(Method::EnsureKey) {
            return Ok(Vec::new());
        }
        let mut ids = Vec::new();
        for key in &spec.authorized_keys {
            let name = format!("raptor-{}", spec.cluster);
            let parameters = json!({"name": name, "public_key": key});
            let answer: Value =
                self.ask(Method::EnsureKey, parameters, self.settings.timeout()).await?;
            ids.push(answer.get("id").cloned().unwrap_or(Value::Null));
        }
        Ok(ids)
    }

    async fn make(&self, spec: &MachineSpec) -> Result<Machine, ComputeCause> {
        let key_ids = self.ensure_keys(spec).await?;
        let parameters = json!({
            "request_id": spec.request_id,
            "cluster": spec.cluster.to_string(),
            "name": spec.name,
            "labels": spec.labels,
            "authorized_keys": spec.authorized_keys,
            "key_ids": key_ids,
        });
        let response = self.ask(Method::Create, parameters, self.settings.create_timeout()).await?;
        let machine = self.machine(Method::Create, response)?;
        let is_asked_for = machine.request_id == spec.request_id
            && machine.cluster == spec.cluster
            && machine.name == spec.name;
        if is_asked_for {
            return Ok(machine);
        }
        Err(self.malformed_response(Method::Create, ProtocolError::CreatedOtherMachine))
    }

    async fn get(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeCause> {
        let response: Option<PluginMachine> = self
            .ask(Method::Get, json!({"request_id": request_id}), self.settings.timeout())
            .await?;
        let machine = response.map(|response| self.machine(Method::Get, response)).transpose()?;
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
            self.ask(Method::List, parameters, self.settings.timeout()).await?;
        let machines = responses.into_iter().map(|responses| self.machine(Method::List, responses));
        let mut machines: Vec<Machine> = machines.collect::<Result<_, _>>()?;
        if machines.iter().any(|machine| machine.cluster != cluster) {
            return Err(self.malformed_response(Method::List, ProtocolError::ListedOtherCluster));
        }
        machines.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(machines)
    }

    /// Destroys the machine with both labels. It uses the machine's current id, not the one in a record.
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
        let _: Value = self.ask(Method::Delete, parameters, self.settings.create_timeout()).await?;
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
        let made = self.make(spec).await;
        made.map_err(|cause| self.error(Some(&spec.name), "create it", cause))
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
        if !self.describe().await.map_err(fail)?.knows(Method::Catalog) {
            return Ok(None);
        }
        let timeout = self.settings.timeout();
        let catalog: Catalog = self.ask(Method::Catalog, json!({}), timeout).await.map_err(fail)?;
        Ok(Some(catalog.sorted()))
    }
}

/// Why a call failed. `message` is the plug-in's own message.
#[derive(Debug, thiserror::Error)]
pub enum PluginCause {
    #[error("cannot find the program {PREFIX}{name} in {}", listed(folders))]
    Missing { name: String, folders: Vec<PathBuf> },
    #[error("refusing to run {path:?}: {why}")]
    Distrusted { path: PathBuf, why: String },
    /// Its SHA-256 is not the configured one.
    #[error("the SHA-256 of {path:?} is {found}, but the configuration requires {expected}")]
    Digest { path: PathBuf, expected: String, found: String },
    #[error("cannot read the secret {name:?}: {why}")]
    Secret {
        /// Its name in the settings.
        name: String,
        why: PluginSecretError,
    },
    #[error("`{call}` ended without an answer ({ending}): {message}")]
    Silent {
        call: String,
        ending: String,
        /// The last lines of its log.
        message: String,
    },
    /// Its output is not valid.
    #[error("`{call}` violated the protocol: {why}")]
    Malformed { call: String, why: ProtocolError },
    #[error("`{call}` failed: {message}")]
    Refused {
        call: String,
        code: PluginErrorCode,
        message: String,
        /// When a retry may work; none if it will not.
        retry: Option<Duration>,
    },
}

/// Why one of a plug-in's secrets cannot be read from its source.
#[derive(Debug, thiserror::Error)]
pub enum PluginSecretError {
    #[error("{variable} is not set")]
    Unset { variable: String },
    #[error("{SEALED_PREFIX}{name}: {cause}")]
    Sealed { name: String, cause: SecretLookupError },
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: PrivateFileError },
}

fn listed(folders: &[PathBuf]) -> String {
    let shown: Vec<String> = folders.iter().map(|folder| folder.display().to_string()).collect();
    shown.join(", ")
}

impl PluginCause {
    pub fn hint(&self) -> String {
        match self {
            Self::Missing { name, folders } => {
                let folder = folders.first().map(|folder| folder.display().to_string());
                let folder = folder.unwrap_or_else(|| "a folder of PATH".to_owned());
                format!(
                    "put an executable {PREFIX}{name} into {folder}; `raptor compute ls` lists the installed ones"
                )
            }
            Self::Distrusted { path, .. } => {
                format!(
                    "check that {} is a program and that only its owner can write it (`chmod 0755`)",
                    path.display()
                )
            }
            Self::Digest { .. } => {
                "check what changed in it, then update `sha256` of the compute type".to_owned()
            }
            Self::Secret { .. } => {
                "set it in `secrets` of the compute type to a file of mode 0600 or to `$VARIABLE`"
                    .to_owned()
            }
            Self::Silent { .. } | Self::Malformed { .. } => {
                "test it with `raptor compute conformance`, or ask its author".to_owned()
            }
            Self::Refused { code, .. } => match code {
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

/// The largest secret: a private key has about 3 KiB.
const SECRET_SIZE_MAX: u64 = 64 * 1024;
/// Prefix for the name of a secret of the cluster.
const SEALED_PREFIX: &str = "secret:";
const DAY_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PluginSettings {
    /// The plug-in: `NAME` of `raptor-driver-NAME`. Default: the compute type's name.
    pub plugin: Option<String>,
    /// A folder to search before all others.
    pub folder: Option<PathBuf>,
    /// The program's SHA-256 in hexadecimal: no other program is run.
    pub sha256: Option<String>,
    /// The plug-in's own settings, which it gets as they are.
    pub settings: Map<String, Value>,
    /// Secrets for the plug-in: for each a file of mode 0600, `$VARIABLE`, or `secret:NAME` for a secret of
    /// the cluster.
    pub secrets: BTreeMap<String, String>,
    /// Environment variables that it gets besides the usual ones.
    pub environment: Vec<String>,
    /// Milliseconds until it must answer.
    pub timeout_ms: u64,
    /// Milliseconds for creating a machine.
    pub create_timeout_ms: u64,
    /// Milliseconds until a new machine must accept an SSH login.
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
    /// Refuses names with a path, and unreasonable time limits.
    pub fn check(&self) -> Result<(), ComputeCause> {
        let refuse = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        if let Some(name) = self.plugin.as_ref().filter(|name| !is_name(name)) {
            return refuse("plugin", format!("{name:?} is not a valid plug-in name"));
        }
        if let Some(folder) = self.folder.as_ref().filter(|folder| !folder.is_absolute()) {
            return refuse("folder", format!("{} does not begin with '/'", folder.display()));
        }
        let is_digest =
            |text: &&String| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if let Some(text) = self.sha256.as_ref().filter(|text| !is_digest(text)) {
            return refuse("sha256", format!("{text:?} is not a SHA-256 (64 hexadecimal digits)"));
        }
        for (path, value) in
            [("timeout_ms", self.timeout_ms), ("create_timeout_ms", self.create_timeout_ms)]
        {
            if !(100..=DAY_MS).contains(&value) {
                return refuse(path, format!("expected 100 to {DAY_MS}, found {value}"));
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

    /// Reads the secrets for each call: a token may have been renewed. `sealed` decrypts the cluster's own.
    fn read_secrets(&self, sealed: &SecretLookup) -> Result<Secrets, PluginCause> {
        let read = |(name, place): (&String, &String)| {
            let secret = if let Some(variable) = place.strip_prefix('$') {
                env::var(variable)
                    .map(Zeroizing::new)
                    .map_err(|_| PluginSecretError::Unset { variable: variable.to_owned() })
            } else if let Some(secret) = place.strip_prefix(SEALED_PREFIX) {
                sealed(secret)
                    .map_err(|cause| PluginSecretError::Sealed { name: secret.to_owned(), cause })
            } else {
                read_secret(Path::new(place))
            };
            let refuse = |why| PluginCause::Secret { name: name.clone(), why };
            Ok((name.clone(), secret.map_err(refuse)?))
        };
        self.secrets.iter().map(read).collect::<Result<_, _>>().map(Secrets)
    }
}

/// Whether it is the `NAME` of a `raptor-driver-NAME`.
fn is_name(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && !text.starts_with(['-', '.'])
}

/// Secrets by name; wiped when dropped, and `Debug` does not show them.
#[derive(Default)]
struct Secrets(BTreeMap<String, Zeroizing<String>>);

impl Secrets {
    /// The secrets themselves. Use them only in the request to the plug-in.
    fn reveal(&self) -> BTreeMap<&str, &str> {
        self.0.iter().map(|(name, secret)| (name.as_str(), secret.as_str())).collect()
    }

    /// Removes the secrets from `text`, in case a plug-in repeated one.
    fn redact(&self, text: &str) -> String {
        let secrets = self.0.values().filter(|secret| !secret.is_empty());
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret.as_str(), "[secret]"))
    }
}

fn read_secret(path: &Path) -> Result<Zeroizing<String>, PluginSecretError> {
    let refuse = |cause| PluginSecretError::File { path: path.to_owned(), cause };
    let text = private_file::read(path, SECRET_SIZE_MAX).map_err(refuse)?;
    Ok(Zeroizing::new(without_marks(&text).to_owned()))
}

#[cfg(test)]
mod tests;
