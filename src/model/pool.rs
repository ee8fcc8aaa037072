//! The pool: existing spare hosts that an operator has listed for the cluster to use when needed.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use data_encoding::HEXLOWER_PERMISSIVE;
use serde::{Deserialize, Serialize};

use crate::machine::{MachineRecord, MachineRecords};
use crate::ssh::SshDestination;
use crate::time::Timestamp;

/// The name of the compute type that uses spare hosts, and of its driver.
pub const POOL_COMPUTE_TYPE: &str = "pool";

/// The maximum number of spare hosts. Each member publishes the state of every spare host in its facts, whose size
/// is limited.
pub const SPARE_HOSTS_MAX: usize = 100;

/// The error message for an attempt to use a spare host as a worker.
pub const NO_WORKERS_MESSAGE: &str = "a spare host cannot become a worker, because it could be a \
    full member the next time it is used";

/// The hint for a host that is rejected because it accepts the SSH key of a pool, and so is a spare
/// host.
pub const LEAVE_POOL_HINT: &str = "run `raptor pool rm HOST` first; if that pool is gone, delete the line with \
    `raptor-pool` from the host's authorized_keys";

/// The hosts of the pool. The keys are formed by [`spare_host_name`].
pub type SpareHosts = BTreeMap<String, SpareHost>;

/// A host that `raptor pool add` has listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SpareHost {
    /// The login that the members use: `USER@HOST[:PORT]`.
    #[schemars(with = "String")]
    pub destination: SshDestination,
    /// The only SSH host keys that are accepted, each as `TYPE BASE64`.
    pub host_keys: Vec<String>,
    /// The MAC address for Wake-on-LAN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub wake: Option<MacAddress>,
    /// The SSH key file on the operator's host with which the host was added. Members never use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_file: Option<PathBuf>,
    /// When the host was last added.
    #[schemars(with = "String")]
    pub added_at: Timestamp,
    /// Whether a thief may still have access. Such a host is not used until it is added again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quarantined: bool,
}

/// Returns `HOST`, or `HOST:PORT` for a port other than 22. Two logins on one host have the same name.
pub fn spare_host_name(destination: &SshDestination) -> String {
    let port = destination.port.filter(|port| *port != 22);
    SshDestination { user: None, host: destination.host.to_ascii_lowercase(), port }.to_string()
}

/// Returns the machine that runs on `spare_host` or has been requested for it.
pub fn machine_on<'m>(machines: &'m MachineRecords, spare_host: &str) -> Option<&'m MachineRecord> {
    machines
        .iter()
        .find(|(request_id, record)| {
            record.compute_type == POOL_COMPUTE_TYPE && request_id.is_bound_to(spare_host)
        })
        .map(|(_, record)| record)
}

/// The state in which a member has found a spare host. If members disagree, the earlier variant takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpareState {
    /// This cluster has claimed the host, which means that it uses the host as one of its machines.
    Claimed,
    /// Another cluster has claimed the host, or raptor was installed there in another way.
    Occupied,
    /// The host has leftover volumes, and no operator has agreed to use the host despite them.
    HasVolumes,
    /// The host is reachable and available for use.
    Free,
    /// The host responds, but raptor cannot use it: its SSH host key differs, it rejects the pool's
    /// SSH key, or the login cannot become root.
    Unusable,
    /// The host does not respond.
    Unreachable,
    /// The host must not be used, because whoever stole a member may still have access to it. See
    /// [`SpareHost::quarantined`].
    Quarantined,
    /// The member could not check the host.
    Unknown,
}

impl SpareState {
    /// Returns whether the member could log in to the host to determine this state.
    pub fn was_inspected(self) -> bool {
        matches!(self, Self::Claimed | Self::Occupied | Self::HasVolumes | Self::Free)
    }

    /// Returns whether a member that finds `host` in this state may try to claim it.
    pub fn allows_claim(self, host: &SpareHost) -> bool {
        let may_wake = self == Self::Unreachable && host.wake.is_some();
        !host.quarantined && (self == Self::Free || may_wake)
    }
}

impl fmt::Display for SpareState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Claimed => "claimed",
            Self::Occupied => "occupied",
            Self::HasVolumes => "has volumes",
            Self::Free => "free",
            Self::Unusable => "unusable",
            Self::Unreachable => "unreachable",
            Self::Quarantined => "quarantined",
            Self::Unknown => "unknown",
        })
    }
}

/// An Ethernet address, written as `00:11:22:aa:bb:cc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MacAddress([u8; 6]);

impl MacAddress {
    /// Returns the Wake-on-LAN payload, as AMD's white paper "Magic Packet Technology" defines it.
    pub fn magic_packet(self) -> Vec<u8> {
        [vec![0xff; 6], self.0.repeat(16)].concat()
    }
}

/// The error for a string that is not a valid [`MacAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a MAC address such as 00:11:22:aa:bb:cc")]
pub struct MacAddressError;

impl FromStr for MacAddress {
    type Err = MacAddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.replace([':', '-'], "");
        let bytes = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).map_err(|_| MacAddressError)?;
        bytes.try_into().map(Self).map_err(|_| MacAddressError)
    }
}

impl TryFrom<String> for MacAddress {
    type Error = MacAddressError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<MacAddress> for String {
    fn from(address: MacAddress) -> Self {
        address.0.map(|byte| format!("{byte:02x}")).join(":")
    }
}
