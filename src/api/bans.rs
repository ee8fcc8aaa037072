//! The requests about bans, and their answers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use raptor_model::{Reason, Timestamp};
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
    /// Why the member does not enforce bans, or not as it should.
    #[serde(default)]
    pub faults: Vec<BanFault>,
}

/// What is wrong with the bans on one member. Each `cause` is the text of an error.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum BanFault {
    #[error("not enforced: a machine that shares its computer leaves the firewall alone")]
    SharesComputer,
    #[error("not enforced: the agent may not change the firewall")]
    Forbidden,
    #[error("not enforced: nftables refuses the rules ({cause})")]
    RulesRefused { cause: String },
    /// The member cannot list its own networks, which it must not shut out.
    #[error("not enforced: {cause}")]
    NetworksUnknown { cause: String },
    #[error("ended bans stay until they expire: nftables keeps the rules ({cause})")]
    NotLifted { cause: String },
    #[error("not on disk: {cause}")]
    NotSaved { cause: String },
    #[error("the stored list is lost: {cause}")]
    ListLost { cause: String },
    #[error("the list is full ({entries}), so the oldest end early")]
    ListFull { entries: usize },
    #[error("sshd's log is still being read, so an operator may be shut out for a while")]
    LoginsUnread,
    #[error("a newer version of raptor reports a problem")]
    #[serde(other)]
    Unknown,
}

impl BanFault {
    pub fn reason(&self) -> Reason {
        match self {
            Self::SharesComputer
            | Self::Forbidden
            | Self::RulesRefused { .. }
            | Self::NetworksUnknown { .. } => Reason::BansNotEnforced,
            Self::NotLifted { .. } => Reason::BansNotLifted,
            Self::NotSaved { .. } => Reason::BansNotSaved,
            Self::ListLost { .. } => Reason::BanListLost,
            Self::ListFull { .. } => Reason::BanListFull,
            Self::LoginsUnread => Reason::LoginsUnread,
            Self::Unknown => Reason::Unknown,
        }
    }

    pub fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Forbidden => Some("run it as root, with NET_ADMIN"),
            Self::RulesRefused { .. } => Some("`modprobe nf_tables` may help"),
            _ => None,
        }
    }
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
