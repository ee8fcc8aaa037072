//! Drivers, which create and destroy machines. One file for each.
//!
//! A driver labels each machine with the id of its request, so that it can be found again after a crash.
//! `conformance.rs` tests what all drivers must do.

pub mod catalog;
pub mod cloud;
pub mod conformance;
pub mod docker;
pub mod error;
#[cfg(test)]
pub(crate) mod fake;
mod host_key_parser;
pub mod local;
pub mod plugin;
mod private_file;
pub mod vagrant;

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use raptor_model::{ClusterId, Machine, MachineSpec, Name, RequestId};
use serde::de::DeserializeOwned;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::compute::catalog::Catalog;
use crate::compute::cloud::settings::CloudSettings;
use crate::compute::docker::DockerDriver;
use crate::compute::docker::settings::DockerSettings;
use crate::compute::error::{ComputeCause, ComputeError};
use crate::compute::local::{LocalDriver, LocalSettings};
use crate::compute::plugin::PluginDriver;
use crate::compute::plugin::settings::PluginSettings;
use crate::compute::vagrant::VagrantDriver;
use crate::compute::vagrant::settings::VagrantSettings;

pub use catalog::{CatalogEntry, MachineSize};
pub use cloud::settings::BOOT_TIMEOUT_DEFAULT;
pub use conformance::{CheckResult, ConformanceOptions};
pub use local::supervisor::SupervisorRecord;

/// A compute type: creates, finds and destroys machines.
///
/// Every future may be dropped at any point. [`Driver::create`] with the same request then continues what
/// was started.
#[async_trait]
pub trait Driver: Send + Sync {
    /// The compute type's name in the configuration.
    fn name(&self) -> &str;

    /// Its error for a `step` that failed: `start the container`.
    fn error(
        &self,
        machine: Option<&Name>,
        step: &'static str,
        cause: ComputeCause,
    ) -> ComputeError {
        ComputeError::new(self.name(), machine, step, cause)
    }

    /// Checks whether it can create machines at the moment.
    ///
    /// # Errors
    /// The cause says what prevents it.
    async fn check(&self) -> Result<Availability, ComputeError>;

    /// Creates and starts the machine for `spec.request_id`. A second call returns the same machine.
    ///
    /// # Errors
    /// There is no machine. The driver removes incomplete ones if it can; others can be found by their
    /// request id.
    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError>;

    /// The machine with this request id, if it exists.
    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError>;

    /// All machines with this cluster's id, by name.
    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError>;

    /// Destroys a machine and all its data. A missing machine counts as success. It never touches a machine
    /// with another request id or cluster.
    ///
    /// # Errors
    /// The machine may still exist.
    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError>;

    /// Starts a stopped machine. Returns false if this compute type cannot start machines.
    async fn power_on(&self, _machine: &Machine) -> Result<bool, ComputeError> {
        Ok(false)
    }

    /// Identifies the account or computer whose machines this compute type sees: equal for members that see
    /// the same machines, different otherwise. The default is the compute type's name, since all members with
    /// the cluster's settings use the same account.
    async fn scope(&self) -> Result<String, ComputeError> {
        Ok(self.name().to_owned())
    }

    /// Known problems that keep its machines from reaching each other or from being reached, one sentence
    /// each. Called after a machine failed.
    async fn obstacles(&self) -> Result<Vec<String>, ComputeError> {
        Ok(Vec::new())
    }

    fn has_images(&self) -> bool {
        false
    }

    /// Creates an image called `image` from a machine's disk, for new machines. The caller has removed
    /// everything specific to the machine. False if this driver has no images.
    async fn create_image(&self, _machine: &Machine, _image: &str) -> Result<bool, ComputeError> {
        Ok(false)
    }

    /// The available regions, sizes and images; none if there is no choice.
    async fn catalog(&self) -> Result<Option<Catalog>, ComputeError> {
        Ok(None)
    }
}

/// A compute type that can create machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Availability {
    /// A description for people: `Docker 28.2.2, image debian is ready`.
    pub summary: String,
}

/// The driver whose machines are processes on this computer.
pub const LOCAL_DRIVER: &str = "local";

/// The drivers that [`open`] knows.
pub const DRIVERS: [&str; 9] = [
    "digitalocean",
    "docker",
    "ec2",
    "hetzner",
    "linode",
    LOCAL_DRIVER,
    "plugin",
    "vagrant",
    "vultr",
];

/// Decrypts secrets of the cluster by name, or returns why it cannot.
pub type SecretLookup = Arc<dyn Fn(&str) -> Result<Zeroizing<String>, String> + Send + Sync>;

/// For callers without a cluster.
pub fn no_secrets() -> SecretLookup {
    Arc::new(|name| Err(format!("there is no cluster here that could have a secret {name:?}")))
}

/// Opens the compute type `compute_type`.
///
/// `settings` is its part of the configuration: `driver` (default: the compute type's own name) and that
/// driver's settings. `machines` is the folder of `local` machines; next to it are the user's plug-ins
/// (`drivers`) and Vagrant's machines (`vagrant`). It starts, calls and writes nothing; `secrets` are
/// decrypted when they are needed.
pub fn open_with(
    compute_type: &str,
    settings: &Value,
    machines: &Path,
    secrets: SecretLookup,
) -> Result<Box<dyn Driver>, ComputeError> {
    let refuse = |cause| ComputeError::new(compute_type, None, "read its settings", cause);
    let wrong = |path: &str, message: &str| {
        refuse(ComputeCause::Settings { path: path.to_owned(), message: message.to_owned() })
    };
    let mut parameters = match settings {
        Value::Null => serde_json::Map::new(),
        Value::Object(parameters) => parameters.clone(),
        _ => return Err(wrong(".", "expected an object")),
    };
    let driver = match parameters.remove("driver") {
        None => compute_type.to_owned(),
        Some(Value::String(driver)) => driver,
        Some(_) => return Err(wrong("driver", "expected a string")),
    };
    match driver.as_str() {
        LOCAL_DRIVER => {
            let LocalSettings {} = typed(parameters).map_err(refuse)?;
            Ok(Box::new(LocalDriver::new(compute_type, machines)))
        }
        "docker" => {
            let settings: DockerSettings = typed(parameters).map_err(refuse)?;
            settings.check().map_err(refuse)?;
            Ok(Box::new(DockerDriver::new(compute_type, settings)))
        }
        "plugin" => {
            let settings: PluginSettings = typed(parameters).map_err(refuse)?;
            settings.check().map_err(refuse)?;
            let own = machines.with_file_name("drivers");
            Ok(Box::new(PluginDriver::new(compute_type, settings, &own, secrets)))
        }
        "vagrant" => {
            let settings: VagrantSettings = typed(parameters).map_err(refuse)?;
            settings.check().map_err(refuse)?;
            let root = machines.with_file_name("vagrant");
            Ok(Box::new(VagrantDriver::new(compute_type, settings, &root)))
        }
        cloud if cloud::DRIVERS.contains(&cloud) => {
            let settings: CloudSettings = typed(parameters).map_err(refuse)?;
            settings.check().map_err(refuse)?;
            match cloud::open(compute_type, cloud, settings, secrets) {
                Some(opened) => Ok(Box::new(opened)),
                None => Err(refuse(ComputeCause::UnknownDriver { driver })),
            }
        }
        _ => Err(refuse(ComputeCause::UnknownDriver { driver })),
    }
}

/// Converts a driver's settings to their type.
fn typed<T: DeserializeOwned>(
    parameters: serde_json::Map<String, Value>,
) -> Result<T, ComputeCause> {
    serde_path_to_error::deserialize(Value::Object(parameters)).map_err(|error| {
        ComputeCause::Settings {
            path: error.path().to_string(),
            message: error.inner().to_string(),
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn opened(compute_type: &str, settings: &Value) -> Result<Box<dyn Driver>, ComputeError> {
        open_with(compute_type, settings, Path::new("/nowhere/machines"), no_secrets())
    }

    #[test]
    fn compute_type_can_have_another_name_than_its_driver() {
        let docker = opened("lab", &json!({"driver": "docker", "image": "mine"})).unwrap();
        assert_eq!(docker.name(), "lab");
        assert_eq!(opened("local", &Value::Null).unwrap().name(), "local");
    }

    #[test]
    fn error_for_invalid_driver_settings_names_the_key_and_expected_value() {
        for (settings, expected) in [
            (
                json!({"driver": "dokcer"}),
                "\"dokcer\" is not a driver (digitalocean, docker, ec2, ",
            ),
            (json!({"driver": "docker", "imgae": "x"}), "unknown field `imgae`"),
            (json!({"driver": "docker", "image": 3}), "image: invalid type"),
            (json!({"driver": "docker", "image": "-v"}), "image: \"-v\" is not a valid image name"),
            (json!({"driver": "local", "size": 1}), "unknown field `size`"),
            (
                json!({"driver": "plugin", "plugin": "a/b"}),
                "plugin: \"a/b\" is not a valid plug-in name",
            ),
            (json!({"driver": 1}), "driver: expected a string"),
            (json!([]), "expected an object"),
        ] {
            let error = opened("lab", &settings).err().expect("refused");
            assert_eq!(error.to_string(), "lab: could not read its settings");
            assert!(error.cause.to_string().contains(expected), "{}", error.cause);
        }
    }
}
