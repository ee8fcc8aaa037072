//! Decides whether an owner still has a volume. Only then may a copy of that volume be given up.

use raptor_model::{AppRecords, NodeId};

use crate::services::volumes::app_volumes;

/// The volumes that one member has found on its disks.
#[derive(Debug, Clone, Default)]
pub struct VolumeListing {
    pub found: Vec<FoundVolume>,
    /// False if there may be more volumes, because the member's Docker engine did not respond.
    pub is_complete: bool,
    /// True if the listing may lack volumes that the document does not know either.
    pub may_hide_unused: bool,
}

#[derive(Debug, Clone, Default)]
pub struct FoundVolume {
    pub name: String,
    /// The id of the Docker engine that keeps the volume. Members on one computer may share an engine.
    pub engine: Option<String>,
    /// True if the volume is known to contain only directories.
    pub is_empty: bool,
    /// True if somebody has deleted the volume that the member's apps used, and created this one.
    pub is_replaced: bool,
}

impl VolumeListing {
    /// Whether this listing, which comes from `owner`, shows the data of the volume `name`.
    ///
    /// A service may empty its volume. An empty volume that no service mounts proves nothing, because it may
    /// be the mount point of a missing disk.
    pub(super) fn confirms(&self, apps: &AppRecords, owner: NodeId, name: &str) -> bool {
        let is_mounted = || {
            app_volumes(apps).iter().any(|volume| volume.name == name && volume.node == Some(owner))
        };
        self.found.iter().any(|volume| {
            volume.name == name && !volume.is_replaced && (!volume.is_empty || is_mounted())
        })
    }

    /// Whether the member has any volume of this name.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.found.iter().any(|volume| volume.name == name)
    }
}
