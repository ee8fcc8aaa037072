//! Marker files that show which data a member's disk holds, even while its agent is unreachable
//! (`docs/internals/fleet.md`).

use std::fmt;

use crate::RequestId;
use crate::snapshot::RepositoryId;

/// A marker file that says what kind of data a member's disk holds. `Display` prints the file's
/// name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataMarker {
    /// The member stores scheduled snapshots in this repository. They may be the last copy of the
    /// data if the owner of the volumes is gone.
    Copies(RepositoryId),
    /// The member has named snapshots or forks, or snapshots that it cannot list.
    KeptSnapshots,
    /// The machine with this id may be running inside the member's machine.
    Guest(RequestId),
    /// The member has a volume, or a path that an app writes. Every unknown file name counts as
    /// such data.
    AppData(String),
}

impl DataMarker {
    /// Parses the name of a marker file. An unknown name becomes [`Self::AppData`].
    pub fn from_file_name(name: &str) -> Self {
        let known = match name.split_once('.') {
            Some(("copies", store)) => store.parse().ok().map(Self::Copies),
            Some(("guest", machine)) => machine.parse().ok().map(Self::Guest),
            None if name == "snapshots" => Some(Self::KeptSnapshots),
            _ => None,
        };
        known.unwrap_or_else(|| Self::AppData(name.to_owned()))
    }
}

impl fmt::Display for DataMarker {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Copies(repository) => write!(formatter, "copies.{repository}"),
            Self::KeptSnapshots => formatter.write_str("snapshots"),
            Self::Guest(machine) => write!(formatter, "guest.{machine}"),
            Self::AppData(name) => formatter.write_str(name),
        }
    }
}
