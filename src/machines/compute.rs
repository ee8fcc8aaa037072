//! The compute drivers, which create and destroy machines, and the errors and catalogues that they
//! share.
//!
//! A driver labels each machine with the id of its request, so that the machine can be found again
//! after a crash. The [`conformance`] suite tests the behaviour that all drivers must have.

pub mod cloud;
pub mod conformance;
mod container_rights;
pub mod docker;
pub mod host_key_parser;
pub mod local;
pub mod plugin;
pub mod pool;
mod private_file;
pub(crate) mod vagrant;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use raptor_model::data_marker::DataMarker;
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{ClusterId, Machine, MachineSpec, Name, Platform, RequestId};
use raptor_store::secrets::{SecretReadError, Vault};
use raptor_sys::docker::DockerError;
use raptor_sys::error::SystemError;
use raptor_sys::files::FileError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::compute::cloud::CloudSettings;
use crate::compute::cloud::error::CloudCause;
use crate::compute::docker::DockerDriver;
use crate::compute::docker::settings::DockerSettings;
use crate::compute::local::{LocalDriver, LocalSettings};
use crate::compute::plugin::{PluginCause, PluginDriver, PluginSettings};
use crate::compute::pool::{PoolDriver, PoolError, PoolSettings};
use crate::compute::vagrant::{VagrantDriver, VagrantSettings};

pub use conformance::{CheckResult, ConformanceOptions};
pub use local::SupervisorRecord;
pub use private_file::PrivateFileError;

/// Creates, finds and destroys the machines of one compute type.
///
/// Every future may be dropped at any point. Calling [`Driver::create`] again with the same request
/// then continues the interrupted work.
#[async_trait]
pub trait Driver: Send + Sync {
    /// Returns the name of the compute type, which may differ from the name of its driver.
    fn name(&self) -> &str;

    /// Returns the name to show to users, including the driver's own choices, such as
    /// `vagrant, provider libvirt`.
    async fn title(&self) -> String {
        self.name().to_owned()
    }

    /// Creates an error that says that this compute type could not perform `step`, such as "start
    /// the container".
    fn error(
        &self,
        machine: Option<&Name>,
        step: &'static str,
        cause: ComputeCause,
    ) -> ComputeError {
        ComputeError::new(self.name(), machine, step, cause)
    }

    /// Checks that this compute type can create machines, for example that its engine or API is
    /// reachable.
    async fn check(&self) -> Result<Availability, ComputeError>;

    /// Creates and starts the machine for `spec.request_id`. A second call returns the same
    /// machine.
    ///
    /// After an error, the driver removes the incomplete machine if it can. Otherwise
    /// [`Self::find`] still finds it.
    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError>;

    /// Returns the machine that was created for `request_id`, or `None` if there is none.
    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError>;

    /// Returns all machines that are labelled with `cluster`, sorted by name.
    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError>;

    /// Destroys a machine and all its data, and succeeds if the machine no longer exists.
    ///
    /// A machine with another request id or cluster is never touched. After an error the machine
    /// may still exist.
    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError>;

    /// Removes what was created for a request whose machine [`Self::find`] does not find, such as
    /// a firewall. Fails if something is left, or if the machine may still appear.
    async fn destroy_remains(&self, _request_id: RequestId) -> Result<(), ComputeError> {
        Ok(())
    }

    /// Reads the marker files that say which data the disk of a machine holds, even if the machine
    /// is stopped or unreachable. Returns `None` if this driver cannot read the disk.
    async fn data_markers(
        &self,
        _machine: &Machine,
    ) -> Result<Option<Vec<DataMarker>>, ComputeError> {
        Ok(None)
    }

    /// Starts a stopped machine. Returns false if this compute type cannot start machines.
    async fn power_on(&self, _machine: &Machine) -> Result<bool, ComputeError> {
        Ok(false)
    }

    /// Returns a string that identifies the account or host whose machines this compute type sees.
    /// Two members get the same string exactly if they see the same machines.
    ///
    /// The default is the compute type's name, because all members with the cluster's settings use
    /// the same account.
    async fn scope(&self) -> Result<String, ComputeError> {
        Ok(self.name().to_owned())
    }

    /// Returns one sentence for each known problem that makes this compute type's machines
    /// unreachable, from here or from each other. It is called to explain why a machine has failed.
    async fn obstacles(&self) -> Result<Vec<String>, ComputeError> {
        Ok(Vec::new())
    }

    /// Returns the last lines of a machine's console output, or an empty string if this driver
    /// cannot read them.
    async fn console(&self, _machine: &Machine) -> String {
        String::new()
    }

    /// Returns whether the machines are containers, which only have the privileges in
    /// [`MachineSpec::needs`].
    async fn makes_containers(&self) -> bool {
        false
    }

    /// Returns whether this driver supports [`Self::create_image`].
    fn has_images(&self) -> bool {
        false
    }

    /// Saves a machine's disk as an image called `image`, from which new machines can start.
    /// Returns `false` if this driver does not support images.
    ///
    /// The caller must first remove everything from the disk that is specific to the machine.
    async fn create_image(&self, _machine: &Machine, _image: &str) -> Result<bool, ComputeError> {
        Ok(false)
    }

    /// Returns the available regions, sizes and images, or `None` if this driver offers no choice.
    async fn catalog(&self) -> Result<Option<Catalog>, ComputeError> {
        Ok(None)
    }
}

/// The result of a successful check that a compute type can create machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Availability {
    /// A line for users that describes the setup, such as `Docker 28.2.2, image debian is ready`.
    pub summary: String,
}

/// The name of the driver whose machines are processes on this host.
pub const LOCAL_DRIVER: &str = "local";

/// The key in the settings of the `vagrant` driver under which it receives the settings of the
/// compute type `docker`.
pub(crate) const DOCKER_SETTINGS_KEY: &str = "docker";

/// The names of all built-in drivers, in alphabetical order.
pub const DRIVERS: [&str; 10] = [
    "digitalocean",
    "docker",
    "ec2",
    "hetzner",
    "linode",
    LOCAL_DRIVER,
    "plugin",
    POOL_COMPUTE_TYPE,
    "vagrant",
    "vultr",
];

/// Checks that `driver` can create machines when raptor runs on `platform`.
///
/// # Errors
///
/// Fails for the `local` driver on any platform but Linux.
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

/// A function that looks up a secret of the cluster by name, and returns its decrypted value.
pub type SecretLookup =
    Arc<dyn Fn(&str) -> Result<Zeroizing<String>, SecretLookupError> + Send + Sync>;

/// The reason why a [`SecretLookup`] cannot return a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretLookupError {
    /// The caller has no cluster, and therefore no secrets.
    #[error("there is no cluster to read the secret {name:?} from")]
    NoCluster {
        /// The name of the requested secret.
        name: String,
    },
    /// The secret does not exist, or cannot be decrypted here.
    #[error(transparent)]
    Vault(#[from] SecretReadError),
}

/// Returns a secret lookup that always fails, for callers that have no cluster.
pub fn no_secrets() -> SecretLookup {
    Arc::new(|name| Err(SecretLookupError::NoCluster { name: name.to_owned() }))
}

/// Creates the driver for `compute_type`, without starting a process, sending a request or writing
/// a file.
///
/// `settings` is the compute type's part of the configuration: `driver`, which defaults to the
/// compute type's name, and that driver's settings. `machines` is the directory of `local`
/// machines. Its sibling directories hold the user's plug-ins (`drivers`) and Vagrant's machines
/// (`vagrant`). `secrets` is only called when a secret is needed.
///
/// # Errors
///
/// Fails if the driver is unknown, or if the settings are not valid for it.
pub fn create_driver(
    compute_type: &str,
    settings: &Value,
    machines: &Path,
    secrets: SecretLookup,
) -> Result<Box<dyn Driver>, ComputeError> {
    let reject = |cause| ComputeError::new(compute_type, None, "read its settings", cause);
    let invalid_setting = |path: &str, message: &str| {
        reject(ComputeCause::Settings { path: path.to_owned(), message: message.to_owned() })
    };
    let mut parameters = match settings {
        Value::Null => serde_json::Map::new(),
        Value::Object(parameters) => parameters.clone(),
        _ => return Err(invalid_setting(".", "expected an object")),
    };
    let driver = match parameters.remove("driver") {
        None => compute_type.to_owned(),
        Some(Value::String(driver)) => driver,
        Some(_) => return Err(invalid_setting("driver", "expected a string")),
    };
    match driver.as_str() {
        LOCAL_DRIVER => {
            let LocalSettings {} = deserialize_settings(parameters).map_err(reject)?;
            Ok(Box::new(LocalDriver::new(compute_type, machines)))
        }
        "docker" => {
            let settings: DockerSettings = deserialize_settings(parameters).map_err(reject)?;
            settings.check().map_err(reject)?;
            Ok(Box::new(DockerDriver::new(compute_type, settings)))
        }
        "plugin" => {
            let settings: PluginSettings = deserialize_settings(parameters).map_err(reject)?;
            settings.check().map_err(reject)?;
            let home_plugins = machines.with_file_name("drivers");
            Ok(Box::new(PluginDriver::new(compute_type, settings, &home_plugins, secrets)))
        }
        POOL_COMPUTE_TYPE if compute_type != POOL_COMPUTE_TYPE => {
            Err(invalid_setting("driver", "only the compute type `pool` can use this driver"))
        }
        POOL_COMPUTE_TYPE => {
            let settings: PoolSettings = deserialize_settings(parameters).map_err(reject)?;
            let known_hosts = machines.with_file_name("known_hosts");
            Ok(Box::new(PoolDriver::new(settings.complete_hosts(), known_hosts, secrets)))
        }
        "vagrant" => {
            let docker = parameters.remove(DOCKER_SETTINGS_KEY);
            let docker = docker.and_then(|docker| serde_json::from_value(docker).ok());
            let settings: VagrantSettings = deserialize_settings(parameters).map_err(reject)?;
            let settings = VagrantSettings { docker: docker.unwrap_or_default(), ..settings };
            settings.check().map_err(reject)?;
            let root = machines.with_file_name("vagrant");
            Ok(Box::new(VagrantDriver::new(compute_type, settings, &root)))
        }
        cloud if cloud::DRIVERS.contains(&cloud) => {
            let settings: CloudSettings = deserialize_settings(parameters).map_err(reject)?;
            settings.check(cloud).map_err(reject)?;
            match cloud::open(compute_type, cloud, settings, secrets) {
                Some(opened) => Ok(Box::new(opened)),
                None => Err(reject(ComputeCause::UnknownDriver { driver })),
            }
        }
        _ => Err(reject(ComputeCause::UnknownDriver { driver })),
    }
}

fn deserialize_settings<T: DeserializeOwned>(
    parameters: serde_json::Map<String, Value>,
) -> Result<T, ComputeCause> {
    serde_path_to_error::deserialize(Value::Object(parameters)).map_err(|error| {
        ComputeCause::Settings {
            path: error.path().to_string(),
            message: error.inner().to_string(),
        }
    })
}

/// The regions, machine sizes and images that a provider offers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// The possible values of a compute type's `region` setting.
    pub regions: Vec<CatalogEntry>,
    /// The possible values of a compute type's `size` setting.
    pub sizes: Vec<MachineSize>,
    /// The possible values of a compute type's `image` setting.
    pub images: Vec<CatalogEntry>,
}

/// A region or an image that a provider offers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CatalogEntry {
    /// The identifier that selects this region or image in the configuration.
    pub name: String,
    /// The provider's description for users, which may be empty.
    #[serde(default)]
    pub description: String,
}

/// A machine size that a provider offers, with its resources and price.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MachineSize {
    /// The identifier that selects this size in the configuration.
    pub name: String,
    /// The number of virtual CPUs.
    pub processors: u64,
    /// The amount of memory in megabytes.
    pub memory_mb: u64,
    /// The size of the included disk in gigabytes, or 0 if no disk is included.
    #[serde(default)]
    pub disk_gb: u64,
    /// The monthly price, or `None` if the provider does not publish it.
    #[serde(default)]
    pub price: Option<Price>,
}

/// The price of running one machine for a month. It excludes taxes if the provider lists net
/// prices.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Price {
    /// The amount per month, in units of `currency`.
    pub monthly: f64,
    /// The code of the currency, such as `USD`.
    pub currency: String,
}

impl Catalog {
    /// Sorts regions and images by name, and sizes by price. Sizes without a price come last.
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

/// The name of the step that checks whether a machine already exists at a cloud provider, before
/// creating it.
pub(crate) const FIND_EXISTING_STEP: &str = "find it";

/// A failed step inside a driver. The driver adds the names of the compute type and the machine to
/// make a [`ComputeError`].
struct FailedStep {
    /// The step as a phrase that completes "could not ...".
    step: &'static str,
    cause: ComputeCause,
}

impl FailedStep {
    fn new(step: &'static str, cause: ComputeCause) -> Self {
        Self { step, cause }
    }
}

/// The failure of one step of a driver, displayed as
/// `docker: machine web-1: could not start the container`.
#[derive(Debug, thiserror::Error)]
pub struct ComputeError {
    /// The name of the compute type whose driver has failed.
    pub compute_type: String,
    /// The affected machine, or `None` if the step did not concern a particular machine.
    pub machine: Option<Name>,
    /// The step as a phrase that completes "could not ...", such as `start the container`.
    pub step: &'static str,
    /// The underlying reason for the failure.
    #[source]
    pub cause: Box<ComputeCause>,
}

impl ComputeError {
    /// Creates an error that says that `compute_type` could not perform `step` for `machine`.
    pub fn new(
        compute_type: &str,
        machine: Option<&Name>,
        step: &'static str,
        cause: ComputeCause,
    ) -> Self {
        let compute_type = compute_type.to_owned();
        Self { compute_type, machine: machine.cloned(), step, cause: Box::new(cause) }
    }

    /// Returns advice for the user on how to fix the problem.
    pub fn hint(&self) -> String {
        self.cause.hint()
    }

    /// Returns whether the name of the failed step is worth showing to the user. It is not for
    /// generic steps such as "create it" or "destroy it".
    pub(crate) fn is_step_specific(&self) -> bool {
        !matches!(
            self.step,
            "create it" | "request it" | "destroy it" | "find a machine" | FIND_EXISTING_STEP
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

/// The reason why a step of a driver has failed.
#[derive(Debug, thiserror::Error)]
pub enum ComputeCause {
    /// The compute type names a driver that does not exist.
    #[error("unknown driver {driver:?} ({})", DRIVERS.join(", "))]
    UnknownDriver {
        /// The name that the compute type gives as its driver.
        driver: String,
    },
    /// A setting of the compute type is invalid.
    #[error("{path}: {message}")]
    Settings {
        /// The path of the setting within the compute type, or `.` for the settings as a whole.
        path: String,
        /// An explanation of what is wrong with the setting.
        message: String,
    },
    /// A part of the machine request is invalid, or cannot be generated.
    #[error("{what} {why}")]
    Request {
        /// The subject of the message, such as "the list of authorized keys".
        what: &'static str,
        /// The rest of the message, such as "is longer than 64 KiB".
        why: &'static str,
    },
    /// The name or directory that the machine needs already belongs to something else.
    #[error("{holder} is already in use by something else")]
    NameTaken {
        /// A description of the conflicting container, server or directory.
        holder: String,
    },
    /// The machine was created, but stopped before its sshd was ready.
    #[error("it stopped while booting: {console}")]
    DidNotBoot {
        /// The last lines of the machine's console output.
        console: String,
    },
    /// The container is running, but this host cannot connect to its sshd.
    #[error("the container is running, but this computer cannot reach {address}: {why}")]
    ContainerUnreachable {
        /// The address to which the connection failed.
        address: IpAddr,
        /// The likely reasons, such as known problems in the setup of the Docker engine.
        why: String,
    },
    /// Vagrant or its provider has failed, or cannot be used.
    #[error("{problem}")]
    Vagrant {
        /// A description of what went wrong.
        problem: String,
        /// Advice for the user on how to fix the problem.
        hint: String,
    },
    /// The `local` driver was used on a platform other than Linux.
    #[error("its machines are processes on this computer, and a Mac cannot be a member")]
    NeedsLinux,
    /// A request to a cloud provider's API has failed.
    #[error(transparent)]
    Cloud(#[from] CloudCause),
    /// A call to a driver plug-in has failed.
    #[error(transparent)]
    Plugin(#[from] PluginCause),
    /// An operation on a spare host of the pool has failed.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// A Docker command has failed.
    #[error(transparent)]
    Docker(#[from] DockerError),
    /// A file operation or a process on this host has failed or timed out.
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

    /// Returns advice for the user on how to fix the problem.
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
                "use a Docker engine on this computer, and set `publish_ssh` of the compute type to true".to_owned()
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
                    SystemError::ProgramMissing { .. } if Platform::CURRENT == Platform::Linux => {
                        ", or choose another compute type such as `local`"
                    }
                    SystemError::DoesNotEnd { .. } => {
                        ", such as an unresponsive disk; once it has exited, run `raptor destroy` again"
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

/// Returns a function with which compute drivers look up and decrypt the secrets in `vault`.
pub fn secret_lookup(vault: &Arc<Vault>) -> SecretLookup {
    let vault = Arc::clone(vault);
    Arc::new(move |name| Ok(vault.decrypt(name)?))
}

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
        create_driver(compute_type, settings, Path::new("/nowhere/machines"), no_secrets())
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
            (json!({"driver": "dokcer"}), "unknown driver \"dokcer\" (digitalocean, docker, ec2, "),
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
