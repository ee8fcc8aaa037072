//! The configuration: its layers and how they are merged, its schema and validation, the modules, and the
//! paths in raptor's home directory.

pub mod artefact_store;
pub mod durations;
pub mod error;
pub mod home;
pub mod identity_file;
mod json_decoding;
pub mod jsonc;
pub mod load;
pub mod module;
pub mod pending;
pub mod schema;
pub mod trust;
pub mod usable;
mod validate;

pub use artefact_store::{ArtefactError, ArtefactStore};
pub use error::{ConfigError, Problem, Severity};
pub use home::Home;
pub use identity_file::IdentityFileError;
pub use load::{LayerName, LoadedConfig};
pub use module::manifest::Script;
pub(crate) use module::manifest::{ModuleStep, PlacedFile};
pub use module::{InlineModule, Modules, ProvisioningModule};
pub use schema::{
    ARTEFACT_BYTES_MAX, ARTEFACTS_MAX, AcceptConfig, Artefact, BackupConfig, BackupTarget,
    CertificateIssuer, CertificatesConfig, Config, DnsMode, DnsResolver, GatewayConfig,
    InterfaceMode, MeshEngine, NotifyConfig, NotifyTarget,
};
