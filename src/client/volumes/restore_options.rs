//! What the user asks of `volume restore`.

use raptor_api::VolumeDriver;
use raptor_model::Name;

/// What `volume restore --at` is asked for.
pub struct RestoreOptions {
    pub volume: String,
    pub at: String,
    pub new_name: Option<String>,
    pub driver: Option<VolumeDriver>,
    pub all: bool,
    pub node: Option<Name>,
    pub from: Option<String>,
}
