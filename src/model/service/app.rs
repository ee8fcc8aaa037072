//! An app: its services, volumes and networks, and the name of its revision.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::app::Revision;
use crate::json::Json;
use crate::service::mount::CarriedFile;
use crate::service::{ServiceSpec, is_default};

/// What begins the value of a variable that is a secret of the cluster: `secret://NAME`.
pub const SECRET_REFERENCE: &str = "secret://";

/// How many digits of its SHA-256 name a revision.
const REVISION_DIGITS: usize = 12;

/// One revision of an app.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppSpec {
    /// The app's name. Services, volumes and networks of other apps may have the same names as its own.
    pub name: String,
    pub services: BTreeMap<String, ServiceSpec>,
    /// Its volumes by the name that mounts use.
    #[serde(skip_serializing_if = "is_default")]
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// Its networks by the name that services use.
    #[serde(skip_serializing_if = "is_default")]
    pub networks: BTreeMap<String, NetworkSpec>,
}

/// A volume: data that outlives tasks and revisions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSpec {
    /// A name of its own, the same for all apps; none: the app's name and the key.
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    /// Whether it must exist already, and outlives the app.
    #[serde(skip_serializing_if = "is_default")]
    pub external: bool,
    /// The engine's driver; none: a folder on the machine.
    #[serde(skip_serializing_if = "is_default")]
    pub driver: Option<String>,
    /// Options of the driver, such as the address of an NFS server.
    #[serde(skip_serializing_if = "is_default")]
    pub driver_options: BTreeMap<String, String>,
    /// What a new volume contains: the files of the folder beside the Compose file.
    #[serde(skip_serializing_if = "is_default")]
    pub initial_files: Vec<CarriedFile>,
    /// Whom a new volume belongs to; none: as the image says, else root.
    #[serde(skip_serializing_if = "is_default")]
    pub owner: Option<FolderOwner>,
    /// How many other members keep a copy.
    #[serde(skip_serializing_if = "is_default")]
    pub copies: u32,
    /// How often the copies are updated.
    #[serde(skip_serializing_if = "is_default")]
    pub copy_interval_ms: Option<u64>,
}

/// The owner and permissions of a folder. Its files have the same owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderOwner {
    pub uid: u32,
    pub gid: u32,
    /// The permissions of the folder itself.
    pub mode: u32,
}

/// A network: services that share one reach each other.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkSpec {
    /// A name of its own: apps that use the same one share the network.
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    /// Whether it has no way out.
    #[serde(skip_serializing_if = "is_default")]
    pub internal: bool,
}

impl AppSpec {
    /// The canonical JSON: sorted keys, no spaces. Equal content gives equal text.
    pub fn to_canonical_json(&self) -> String {
        // Every map has keys of text, so that this cannot fail.
        let value = serde_json::to_value(self).unwrap_or(Value::Null);
        Json::from(&value).as_str().to_owned()
    }

    /// The name of the revision: the first digits of the SHA-256 of its canonical JSON.
    pub fn revision(&self) -> Revision {
        let digest = Sha256::digest(self.to_canonical_json().as_bytes());
        let mut name = data_encoding::HEXLOWER.encode(&digest);
        name.truncate(REVISION_DIGITS);
        name.into()
    }

    /// The secrets of the cluster that its tasks need.
    pub fn secrets(&self) -> BTreeSet<&str> {
        let services = self.services.values();
        services
            .flat_map(|service| {
                let files = service.secrets.iter().map(|mount| mount.secret.as_str());
                let variables = service.environment.values();
                files.chain(variables.filter_map(|value| value.strip_prefix(SECRET_REFERENCE)))
            })
            .collect()
    }

    /// The SHA-256 of all files that travel with the revision.
    pub fn carried_files(&self) -> BTreeSet<&str> {
        let mounted = self.services.values().flat_map(|service| &service.mounts);
        let mounted = mounted.flat_map(|mount| mount.source.files());
        let initial = self.volumes.values().flat_map(|volume| &volume.initial_files);
        mounted.chain(initial).map(|file| file.sha256.as_str()).collect()
    }
}
