//! Decides whether an owner still has a volume. Only then may a copy of that volume be given up.

/// The volumes that one member has found on its disks.
#[derive(Debug, Clone, Default)]
pub struct VolumeListing {
    /// The volumes that the member has found, whether or not an app uses them.
    pub found: Vec<FoundVolume>,
    /// Whether `found` has all volumes. This is false if the member's Docker engine did not
    /// respond.
    pub is_complete: bool,
    /// Whether the listing may be missing volumes that the document does not record either, so that
    /// nobody would notice their loss.
    pub may_hide_unused: bool,
}

/// One volume in a [`VolumeListing`].
#[derive(Debug, Clone, Default)]
pub struct FoundVolume {
    /// The volume's name on its member.
    pub name: String,
    /// The id of the Docker engine that keeps the volume, if any. Members on one host may share an
    /// engine.
    pub engine: Option<String>,
    /// True if the volume has no files or links. False if the member could not measure it.
    pub is_empty: bool,
    /// True if the volume was replaced by another of the same name, or has lost a written path.
    pub lacks_data: bool,
}

impl VolumeListing {
    /// Returns whether the member has the volume `name`, with the data that its apps have left
    /// there.
    pub(super) fn has_expected_data(&self, name: &str) -> bool {
        self.found.iter().any(|volume| volume.name == name && !volume.lacks_data)
    }

    /// Returns whether the member has any volume of this name.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.found.iter().any(|volume| volume.name == name)
    }
}
