//! The requests that list, add, remove and replicate bans of IP addresses, and their responses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use raptor_model::Timestamp;
use raptor_planner::problems::faults::BanFault;
use raptor_store::bans::BanEntry;
use serde::{Deserialize, Serialize};

/// Requests all bans that are still in effect.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListBans;

/// Bans IP addresses on all members.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AddBans {
    /// The addresses to ban.
    pub addresses: Vec<IpAddr>,
    /// How long the bans last, in milliseconds.
    pub ttl_ms: u64,
    /// Why the addresses are banned, as free text.
    pub reason: String,
    /// The user who adds the bans, as `USER@HOST`.
    pub operator: String,
    /// The name of the external tool that adds the bans, or `None` if a user adds them. For a tool,
    /// the agent responds without waiting until the bans are enforced and stored.
    pub source: Option<String>,
    /// The address from which the operator has logged in to the host that sends this request.
    pub login: Option<IpAddr>,
    /// Whether to only report what would change.
    pub dry_run: bool,
}

/// Lifts the bans of IP addresses on all members.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoveBans {
    /// The addresses whose bans to lift.
    pub addresses: Vec<IpAddr>,
    /// Limits the request to the bans that this tool has added on the receiving member. It is not
    /// an error if there are none.
    pub source: Option<String>,
    /// Whether to only report what would change.
    pub dry_run: bool,
}

/// The response to [`AddBans`] and [`RemoveBans`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BanChange {
    /// The addresses that were banned or unbanned as requested.
    pub changed: Vec<IpAddr>,
    /// The addresses for which the request was rejected, each with the reason.
    pub refused: BTreeMap<IpAddr, String>,
    /// Warnings about members that are unreachable or cannot enforce bans.
    pub warnings: Vec<String>,
}

/// The response to [`ListBans`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BanOverview {
    /// The bans that have neither expired nor been lifted.
    pub bans: Vec<BanRow>,
    /// Warnings about members that are unreachable or cannot enforce bans.
    pub warnings: Vec<String>,
}

/// One banned address in a [`BanOverview`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BanRow {
    /// The banned address.
    pub address: IpAddr,
    /// When the ban expires, by the agent's clock.
    pub expires_at: Timestamp,
    /// The milliseconds until the ban expires. Use this rather than `expires_at` if the clocks may
    /// differ.
    pub left_ms: u64,
    /// The user or tool that added the ban.
    pub by: String,
    /// The reason that was given for the ban.
    pub reason: String,
    /// Why the ban is not enforced, if the address is protected from bans.
    pub suspended: Option<String>,
}

/// Asks a member whether it objects to banning some addresses.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckBans {
    /// The addresses that are about to be banned.
    pub addresses: Vec<IpAddr>,
}

/// The response to [`CheckBans`].
#[derive(Debug, Serialize, Deserialize)]
pub struct BanCheck {
    /// The addresses that the member protects from bans, each with the reason.
    pub refused: BTreeMap<IpAddr, String>,
    /// Why the member does not enforce bans, or does so only in part.
    #[serde(default)]
    pub faults: Vec<BanFault>,
}

/// Sends entries of one member's ban list to another member, which merges them into its own list.
#[derive(Debug, Serialize, Deserialize)]
pub struct PushBans {
    /// The current time on the sender's clock.
    pub clock: Timestamp,
    /// The entries to merge.
    pub entries: Vec<BanEntry>,
}

/// Asks a member whether its ban list equals the sender's.
///
/// The response is `None` if the lists are equal. Otherwise it has the digest of each bucket of the
/// receiver's list.
#[derive(Debug, Serialize, Deserialize)]
pub struct CompareBans {
    /// The digest of the sender's whole ban list.
    pub digest: u64,
}
