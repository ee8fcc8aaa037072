//! Driver `plugin`: other programs, `raptor-driver-NAME`, create the machines. Each call runs one process.
//!
//! `docs/drivers.md` describes the protocol. Answers are verified: a machine must have the requested labels,
//! and only a machine with the right labels is destroyed.

pub mod error;
pub mod find;
mod process;
pub mod settings;
pub mod wire;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use raptor_model::{ClusterId, Machine, MachineSpec, RequestId};
use raptor_sys::error::SystemError;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::compute::catalog::Catalog;
use crate::compute::error::{ComputeCause, ComputeError};
use crate::compute::plugin::error::PluginCause;
use crate::compute::plugin::process::PluginCall;
use crate::compute::plugin::settings::PluginSettings;
use crate::compute::plugin::wire::{CallInput, Method, PluginDescription, PluginMachine, VERSION};
use crate::compute::{Availability, Driver, SecretLookup, no_secrets};

/// Most attempts when the plug-in says that a retry may work.
const ATTEMPTS: u32 = 4;

#[derive(Debug)]
enum PluginLocation {
    /// The first with this name in these folders.
    Named(String, Vec<PathBuf>),
    At(PathBuf),
}

/// A compute type with the driver `plugin`.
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
        let folders = find::folders(settings.folder.as_deref(), own);
        Self { secrets, ..Self::of(compute_type, settings, PluginLocation::Named(name, folders)) }
    }

    /// Uses the plug-in at the absolute path `path`.
    pub fn at(compute_type: &str, settings: PluginSettings, path: &Path) -> Self {
        Self::of(compute_type, settings, PluginLocation::At(path.to_owned()))
    }

    fn of(compute_type: &str, settings: PluginSettings, place: PluginLocation) -> Self {
        let compute_type = compute_type.to_owned();
        Self { compute_type, place, settings, secrets: no_secrets(), description: OnceCell::new() }
    }

    pub fn program(&self) -> Result<PathBuf, PluginCause> {
        match &self.place {
            PluginLocation::Named(name, folders) => find::find(name, folders),
            PluginLocation::At(path) => Ok(path.clone()),
        }
    }

    /// The plug-in's description of itself.
    ///
    /// # Errors
    /// It fails, or does not support our protocol version.
    pub async fn describe(&self) -> Result<&PluginDescription, ComputeCause> {
        self.description
            .get_or_try_init(|| async {
                let description: PluginDescription =
                    self.ask(Method::Describe, json!({}), self.settings.timeout()).await?;
                if description.protocols.contains(&VERSION) {
                    return Ok(description);
                }
                let why = format!(
                    "it supports the protocol versions {:?}, and this raptor needs {VERSION}",
                    description.protocols
                );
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
        let mut attempt = 1;
        let answer = loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.ask_once(verb, &parameters, left).await {
                Err(ComputeCause::Plugin(PluginCause::Refused { retry: Some(wait), .. }))
                    if attempt < ATTEMPTS && Instant::now() + wait < deadline =>
                {
                    tokio::time::sleep(wait).await;
                    attempt += 1;
                }
                answered => break answered?,
            }
        };
        serde_json::from_value(answer).map_err(|why| self.malformed_response(verb, why.to_string()))
    }

    async fn ask_once(
        &self,
        verb: Method,
        parameters: &Value,
        timeout: Duration,
    ) -> Result<Value, ComputeCause> {
        let program = self.program()?;
        find::examine(&program, self.settings.sha256.as_deref())?;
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

    fn malformed_response(&self, verb: Method, why: String) -> ComputeCause {
        let name = match &self.place {
            PluginLocation::Named(name, _) => format!("{}{name}", find::PREFIX),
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
        Err(self.malformed_response(
            Method::Create,
            "it returned a machine that was not requested".to_owned(),
        ))
    }

    async fn get(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeCause> {
        let response: Option<PluginMachine> = self
            .ask(Method::Get, json!({"request_id": request_id}), self.settings.timeout())
            .await?;
        let machine = response.map(|response| self.machine(Method::Get, response)).transpose()?;
        match machine {
            Some(machine) if machine.request_id != request_id => Err(self.malformed_response(
                Method::Get,
                "it returned the machine of another request".to_owned(),
            )),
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
            return Err(self.malformed_response(
                Method::List,
                "it listed another cluster's machine".to_owned(),
            ));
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

#[cfg(test)]
mod tests;
