//! The files by which a member shows what its disk holds, even when it is unreachable (decision 45).

use std::fmt;

use crate::RequestId;
use crate::snapshot::StoreId;

/// The name of a file in a member's directory of data notes. `Display` prints that name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataNote {
    /// The member has regular snapshots in this store. They may be the last copy if their owner is gone.
    Copies(StoreId),
    /// The member has named snapshots or forks, or snapshots that it cannot list.
    KeptSnapshots,
    /// This machine may run inside the member's machine.
    Guest(RequestId),
    /// The member has a volume or a written path. Every unknown name counts as such data.
    AppData(String),
}

impl DataNote {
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

impl fmt::Display for DataNote {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Copies(store) => write!(formatter, "copies.{store}"),
            Self::KeptSnapshots => formatter.write_str("snapshots"),
            Self::Guest(machine) => write!(formatter, "guest.{machine}"),
            Self::AppData(name) => formatter.write_str(name),
        }
    }
}
