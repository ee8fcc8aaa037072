//! The options of `volume restore`.

use raptor_api::VolumeDriver;
use raptor_model::Name;

/// The options of `volume restore`, which select a snapshot and say where to unpack it.
pub struct RestoreOptions {
    /// The name of the volume whose snapshot is restored.
    pub volume: String,
    /// The name or id of the snapshot, or a time up to which the latest snapshot is taken (`--at`).
    pub at: String,
    /// The name of a new volume to unpack into (`--as`). `None` replaces the data of `volume`.
    pub new_name: Option<String>,
    /// The driver of the restored volume. `None` chooses it from the snapshot and the apps that use
    /// the volume.
    pub driver: Option<VolumeDriver>,
    /// Whether to restore the other volumes of the snapshot too.
    pub all: bool,
    /// The member that gets the data. `None` prefers the volume's owner.
    pub node: Option<Name>,
    /// The backup target to read the snapshot from. `None` uses the snapshots on the members.
    pub from: Option<String>,
}
