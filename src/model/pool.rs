//! Spare hosts: existing machines that an operator has listed for the cluster to take over (decision 54).

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use data_encoding::HEXLOWER_PERMISSIVE;
use serde::{Deserialize, Serialize};

use crate::machine::{MachineRecord, MachineRecords};
use crate::ssh::SshDestination;
use crate::time::Timestamp;

/// The name of the compute type and of its driver.
pub const POOL: &str = "pool";

/// Each member publishes the state of every spare host in its facts, whose size is limited.
pub const SPARE_HOSTS_MAX: usize = 100;

/// Explains why no spare host becomes a worker.
pub const NO_WORKERS: &str = "a spare host cannot become a worker, because it could be a \
    full member the next time it is used";

/// The hint for a host that is rejected because it has the key of a pool.
pub const LEAVE_POOL: &str = "run `raptor pool rm HOST` first; if that pool is gone, delete the line with \
    `raptor-pool` from the host's authorized_keys";

/// The spare hosts by [`spare_host_name`].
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
    /// The key on the operator's computer with which the host was added. Members never use it.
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

/// The machine that uses a spare host, or has been requested for it.
pub fn machine_on<'m>(machines: &'m MachineRecords, spare_host: &str) -> Option<&'m MachineRecord> {
    machines
        .iter()
        .find(|(request_id, record)| {
            record.compute_type == POOL && request_id.is_bound_to(spare_host)
        })
        .map(|(_, record)| record)
}

/// What a member has found on a spare host. If members disagree, the first variant says the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpareState {
    /// This cluster has taken the host.
    Claimed,
    /// Another cluster has taken the host, or somebody has installed raptor there.
    Occupied,
    /// The host has volumes that no operator has agreed to.
    HasVolumes,
    Free,
    /// The host responds, but has another host key, rejects the pool's key, or does not grant root.
    Unusable,
    Unreachable,
    /// See [`SpareHost::quarantined`].
    Quarantined,
    /// The member could not check the host.
    Unknown,
}

impl SpareState {
    /// Whether the member has logged in to the host.
    pub fn was_inspected(self) -> bool {
        matches!(self, Self::Claimed | Self::Occupied | Self::HasVolumes | Self::Free)
    }

    /// Whether a member that finds `host` in this state may try to take it.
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
    /// The Wake-on-LAN payload, as AMD's white paper "Magic Packet Technology" defines it.
    pub fn magic_packet(self) -> Vec<u8> {
        [vec![0xff; 6], self.0.repeat(16)].concat()
    }
}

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
