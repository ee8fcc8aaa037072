//! Drivers, which create and destroy machines, with their errors and catalogs. Each driver has a file of its
//! own.
//!
//! A driver labels each machine with the id of its request, so that it can be found again after a crash.
//! `conformance.rs` tests what all drivers must do.

pub mod cloud;
pub mod conformance;
mod container_rights;
pub mod docker;
pub mod host_key_parser;
pub mod local;
pub mod plugin;
pub mod pool;
mod private_file;
pub mod vagrant;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use raptor_model::data_note::DataNote;
use raptor_model::pool::POOL;
use raptor_model::{ClusterId, Machine, MachineSpec, Name, Platform, RequestId};
use raptor_store::secrets::VaultError;
use raptor_sys::docker::DockerError;
use raptor_sys::error::SystemError;
use raptor_sys::files::FileError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::compute::cloud::CloudSettings;
use crate::compute::cloud::error::CloudCause;
use crate::compute::docker::{DockerDriver, DockerSettings};
use crate::compute::local::{LocalDriver, LocalSettings};
use crate::compute::plugin::{PluginCause, PluginDriver, PluginSettings};
use crate::compute::pool::{PoolDriver, PoolError, PoolSettings};
use crate::compute::vagrant::{VagrantDriver, VagrantSettings};

pub use cloud::BOOT_TIMEOUT_DEFAULT;
pub use conformance::{CheckResult, ConformanceOptions};
pub use local::SupervisorRecord;
pub use private_file::PrivateFileError;

/// A compute type: creates, finds and destroys machines.
///
/// Every future may be dropped at any point. [`Driver::create`] with the same request then continues what
/// was started.
#[async_trait]
pub trait Driver: Send + Sync {
    fn name(&self) -> &str;

    /// Its name for people, with what it has chosen by itself: `vagrant, provider libvirt`.
    async fn title(&self) -> String {
        self.name().to_owned()
    }

    /// Its error for a `step` that failed: `start the container`.
    fn error(
        &self,
        machine: Option<&Name>,
        step: &'static str,
        cause: ComputeCause,
    ) -> ComputeError {
        ComputeError::new(self.name(), machine, step, cause)
    }

    async fn check(&self) -> Result<Availability, ComputeError>;

    /// Creates and starts the machine for `spec.request_id`. A second call returns the same machine. After an
    /// error the driver removes an incomplete machine if it can; else its request id finds it.
    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError>;

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError>;

    /// All machines with this cluster's id, by name.
    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError>;

    /// Destroys a machine and all its data. A missing machine counts as success. It never touches a machine
    /// with another request id or cluster. After an error the machine may still exist.
    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError>;

    /// Reads the data notes on the disk of a machine, even if the machine is stopped or cut off. Returns `None`
    /// if this driver cannot read the disk.
    async fn data_notes(&self, _machine: &Machine) -> Result<Option<Vec<DataNote>>, ComputeError> {
        Ok(None)
    }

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

    /// The end of what a machine has printed; empty if this driver cannot tell.
    async fn console(&self, _machine: &Machine) -> String {
        String::new()
    }

    /// Whether its machines are containers, which have only the rights of [`MachineSpec::needs`].
    async fn makes_containers(&self) -> bool {
        false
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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Availability {
    /// A description for people: `Docker 28.2.2, image debian is ready`.
    pub summary: String,
}

/// The driver whose machines are processes on this computer.
pub const LOCAL_DRIVER: &str = "local";

/// The key under which the driver `vagrant` gets the settings of the compute type `docker`.
pub(crate) const DOCKER_SETTINGS_KEY: &str = "docker";

pub const DRIVERS: [&str; 10] = [
    "digitalocean",
    "docker",
    "ec2",
    "hetzner",
    "linode",
    LOCAL_DRIVER,
    "plugin",
    POOL,
    "vagrant",
    "vultr",
];

/// Refuses a compute type whose `driver` cannot create machines on `platform`.
pub fn check_platform(
    platform: Platform,
    compute_type: &str,
    driver: &str,
) -> Result<(), ComputeError> {
    if platform == Platform::Linux || driver != LOCAL_DRIVER {
        return Ok(());
    }
    Err(ComputeError::new(compute_type, None, "create machines", ComputeCause::NeedsLinux))
}

/// Decrypts secrets of the cluster by name.
pub type SecretLookup =
    Arc<dyn Fn(&str) -> Result<Zeroizing<String>, SecretLookupError> + Send + Sync>;

/// Why a [`SecretLookup`] does not return a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretLookupError {
    #[error("there is no cluster here that could have a secret {name:?}")]
    NoCluster { name: String },
    #[error(transparent)]
    Vault(#[from] VaultError),
}

/// For callers without a cluster.
pub fn no_secrets() -> SecretLookup {
    Arc::new(|name| Err(SecretLookupError::NoCluster { name: name.to_owned() }))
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
        POOL if compute_type != POOL => {
            Err(wrong("driver", "only the compute type `pool` can use this driver"))
        }
        POOL => {
            let settings: PoolSettings = typed(parameters).map_err(refuse)?;
            let known_hosts = machines.with_file_name("known_hosts");
            Ok(Box::new(PoolDriver::new(settings.hosts(), known_hosts, secrets)))
        }
        "vagrant" => {
            let docker = parameters.remove(DOCKER_SETTINGS_KEY);
            let docker = docker.and_then(|docker| serde_json::from_value(docker).ok());
            let own: VagrantSettings = typed(parameters).map_err(refuse)?;
            let settings = VagrantSettings { docker: docker.unwrap_or_default(), ..own };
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

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// Regions, as `region` takes them.
    pub regions: Vec<CatalogEntry>,
    /// Sizes, as `size` takes them.
    pub sizes: Vec<MachineSize>,
    /// Images, as `image` takes them.
    pub images: Vec<CatalogEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CatalogEntry {
    /// Its name in the configuration.
    pub name: String,
    #[serde(default)]
    pub description: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MachineSize {
    /// Its name in the configuration.
    pub name: String,
    pub processors: u64,
    pub memory_mb: u64,
    /// Disk in GB; 0 if it has none of its own.
    #[serde(default)]
    pub disk_gb: u64,
    /// Its price, if the provider publishes it.
    #[serde(default)]
    pub price: Option<Price>,
}

/// A price for one month, before taxes if the provider says so.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Price {
    pub monthly: f64,
    /// The currency's code, such as `USD`.
    pub currency: String,
}

impl Catalog {
    pub fn sorted(mut self) -> Self {
        self.regions.sort();
        self.images.sort();
        self.sizes.sort_by(|left, right| {
            let monthly =
                |size: &MachineSize| size.price.as_ref().map_or(f64::MAX, |price| price.monthly);
            monthly(left).total_cmp(&monthly(right)).then_with(|| left.name.cmp(&right.name))
        });
        self
    }
}

/// The step in which a cloud is asked whether a machine exists, before it is asked to create it.
pub(crate) const LOOK_FIRST: &str = "find it";

/// A step of a driver that failed. The cause is its source.
#[derive(Debug, thiserror::Error)]
pub struct ComputeError {
    pub compute_type: String,
    pub machine: Option<Name>,
    /// The step as an infinitive: `start the container`.
    pub step: &'static str,
    #[source]
    pub cause: Box<ComputeCause>,
}

impl ComputeError {
    /// `compute_type` could not do `step` for `machine` because of `cause`.
    pub fn new(
        compute_type: &str,
        machine: Option<&Name>,
        step: &'static str,
        cause: ComputeCause,
    ) -> Self {
        let compute_type = compute_type.to_owned();
        Self { compute_type, machine: machine.cloned(), step, cause: Box::new(cause) }
    }

    pub fn hint(&self) -> String {
        self.cause.hint()
    }

    /// False if the step says no more than that a machine was to be created or destroyed.
    pub(crate) fn is_step_specific(&self) -> bool {
        !matches!(
            self.step,
            "create it" | "request it" | "destroy it" | "find a machine" | LOOK_FIRST
        )
    }
}

impl fmt::Display for ComputeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: ", self.compute_type)?;
        if let Some(machine) = &self.machine {
            write!(formatter, "machine {machine}: ")?;
        }
        write!(formatter, "could not {}", self.step)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ComputeCause {
    #[error("{driver:?} is not a driver ({})", DRIVERS.join(", "))]
    UnknownDriver { driver: String },
    #[error("{path}: {message}")]
    Settings {
        /// The setting's path, `.` for all of them.
        path: String,
        message: String,
    },
    #[error("{what} {why}")]
    Request { what: &'static str, why: &'static str },
    /// Something else has the machine's name or folder.
    #[error("{holder} is already in use by something else")]
    NameTaken {
        /// The container's name, or the folder.
        holder: String,
    },
    /// The machine was created and stopped before its sshd answered.
    #[error("it stopped while booting: {console}")]
    DidNotBoot {
        /// Its last lines.
        console: String,
    },
    #[error("the container runs, but this computer cannot reach {address}: {why}")]
    ContainerUnreachable {
        address: IpAddr,
        /// Known problems of the engine's setup.
        why: String,
    },
    #[error("{problem}")]
    Vagrant { problem: String, hint: String },
    #[error("its machines are processes on this computer, and a Mac cannot be a member")]
    NeedsLinux,
    #[error(transparent)]
    Cloud(#[from] CloudCause),
    #[error(transparent)]
    Plugin(#[from] PluginCause),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error(transparent)]
    System(#[from] SystemError),
}

impl From<FileError> for ComputeCause {
    fn from(error: FileError) -> Self {
        Self::io(error.action, error.path, error.source)
    }
}

impl ComputeCause {
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        SystemError::io(action, path, source).into()
    }

    pub(crate) fn timed_out(what: String, after: Duration) -> Self {
        SystemError::TimedOut { what, after }.into()
    }

    pub fn hint(&self) -> String {
        match self {
            Self::UnknownDriver { .. } => {
                format!("set the compute type's driver to one of: {}", DRIVERS.join(", "))
            }
            Self::Settings { path, .. } => format!("correct {path} in the compute type's settings"),
            Self::Request { what, .. } => format!("correct {what} and try again"),
            Self::Docker(DockerError::ImageUnavailable { .. }) => {
                "check the connection to the registry, or set `image` of the compute type to a local \
                 image with sshd (`docker image ls`)"
                .to_owned()
            }
            Self::NameTaken { holder } => format!("remove or rename {holder}, or choose another name"),
            Self::DidNotBoot { .. } => {
                "the image needs /bin/sh, ssh-keygen and sshd: choose another `image`".to_owned()
            }
            Self::ContainerUnreachable { .. } => {
                "use an engine on this computer, and set `publish_ssh` of the compute type to true".to_owned()
            }
            Self::NeedsLinux => {
                "use `--compute-type docker` or `vagrant`, or add a Linux machine: \
                 `raptor slave USER@HOST`".to_owned()
            }
            Self::Vagrant { hint, .. } => hint.clone(),
            Self::Cloud(cause) => cause.hint(),
            Self::Plugin(cause) => cause.hint(),
            Self::Pool(cause) => cause.hint().to_owned(),
            Self::System(cause) | Self::Docker(DockerError::System(cause)) => {
                let addition = match cause {
                    SystemError::ProgramMissing { .. } if Platform::OWN == Platform::Linux => {
                        ", or choose another compute type such as `local`"
                    }
                    SystemError::DoesNotEnd { .. } => {
                        ", such as a disk that does not answer; when it has ended, run `raptor destroy` again"
                    }
                    _ => "",
                };
                cause.hint() + addition
            }
            Self::Docker(cause) => cause.hint(),
        }
    }
}

#[cfg(test)]
pub(crate) mod fake;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn default_compute_type_works_on_its_platform_and_a_mac_refuses_local() {
        for platform in [Platform::Linux, Platform::MacOs] {
            check_platform(platform, "any", platform.default_compute_type()).unwrap();
        }
        let error = check_platform(Platform::MacOs, "mine", LOCAL_DRIVER).unwrap_err();
        assert!(error.hint().contains("--compute-type docker"), "{error}");
    }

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
