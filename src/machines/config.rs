//! The configuration: its layers and how they are merged, its schema and validation, the modules,
//! and the paths in raptor's home directory.

pub mod artefact_directory;
pub mod durations;
pub mod error;
pub mod home;
pub mod identity_file;
mod json_decoding;
pub mod jsonc;
pub mod load;
pub mod module;
pub mod pending;
pub mod problem_wording;
pub mod schema;
pub mod trust;
pub mod usable;
mod validate;

pub use artefact_directory::{ArtefactDirectory, ArtefactError};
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

/// The timing settings that exist for tests and measurements. They can be set, but the reference of
/// settings and the example configuration leave them out.
pub const TUNING_TIMERS: [&str; 9] = [
    "fleet.adopt_after_ms",
    "fleet.claim_ms",
    "fleet.removal_delay_ms",
    "fleet.stabilization_window_ms",
    "fleet.ttl_warning_ms",
    "membership.probe_period_ms",
    "membership.probe_timeout_ms",
    "mesh.link_timeout_ms",
    "mesh.ping_interval_ms",
];
