//! The requests about bans, and their answers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use raptor_model::Timestamp;
use raptor_store::bans::BanEntry;
use serde::{Deserialize, Serialize};

/// All bans that have not ended.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListBans;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AddBans {
    pub addresses: Vec<IpAddr>,
    pub ttl_ms: u64,
    pub reason: String,
    /// `USER@COMPUTER`.
    pub operator: String,
    /// The program that asks, if no person does. It gets its answer before the bans are enforced and stored.
    pub source: Option<String>,
    /// From where the operator has logged in to the computer that sends this request.
    pub login: Option<IpAddr>,
    pub dry_run: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoveBans {
    pub addresses: Vec<IpAddr>,
    /// Only the bans that this program added on the member that is asked. It is no error if there are none.
    pub source: Option<String>,
    pub dry_run: bool,
}

/// The answer to [`AddBans`] and [`RemoveBans`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BanChange {
    pub changed: Vec<IpAddr>,
    /// The other addresses, each with the reason.
    pub refused: BTreeMap<IpAddr, String>,
    /// About members that do not answer or cannot enforce bans.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BanOverview {
    pub bans: Vec<BanRow>,
    /// As in [`BanChange`].
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BanRow {
    pub address: IpAddr,
    pub expires_at: Timestamp,
    /// The time until then: the reader's clock may differ.
    pub left_ms: u64,
    pub by: String,
    pub reason: String,
    /// Why it is not enforced, if the address is one that is never banned.
    pub suspended: Option<String>,
}

/// Asks a member what it has against banning these addresses.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckBans {
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BanCheck {
    pub refused: BTreeMap<IpAddr, String>,
    pub problem: Option<String>,
}

/// Entries of the sender's list.
#[derive(Debug, Serialize, Deserialize)]
pub struct PushBans {
    /// The time at the sender.
    pub clock: Timestamp,
    pub entries: Vec<BanEntry>,
}

/// The digest of the sender's list. If the member has another list, it answers with those of its buckets.
#[derive(Debug, Serialize, Deserialize)]
pub struct CompareBans {
    pub digest: u64,
}
