//! The ban list: a bounded set of entries that expire, in which the last writer wins. Pure.
//!
//! It is not in the document, which keeps every deletion for ever. Times are those of this member's clock,
//! and are converted when entries arrive. See `docs/decisions/0023-bans-outside-the-document.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use raptor_model::{Name, Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const DAY: Duration = Duration::from_secs(24 * 3600);

pub const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// How long a login protects its address: 30 days, and the time in which it is not recorded again.
pub const LOGIN_TTL: Duration = Duration::from_secs(31 * 24 * 3600);
pub const LOGIN_RENEWAL: Duration = DAY;

pub const ENTRIES_MAX: usize = 50_000;

/// Longest reason, source and name of an operator, in bytes.
pub const TEXT_SIZE_MAX: usize = 200;

/// Members compare their lists in so many parts, and send only those that differ.
const BUCKETS: usize = 256;

/// Who wrote an entry. Each has an entry of its own for an address, so that a program neither shortens nor
/// ends the ban of somebody else.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// No ban: an operator logged in from the address.
    Login,
    Person,
    Program {
        member: Name,
        source: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BanEntry {
    pub address: IpAddr,
    pub origin: Origin,
    /// The writer's clock, or one more than the version that it replaced.
    pub version: u64,
    pub written_at: Timestamp,
    /// 0 if the ban was removed.
    pub ttl_ms: u64,
    /// The entry stays as long as any that it replaced, because a member may return with one of those.
    pub keep_ms: u64,
    /// The operator or the program; for a login, the member.
    pub by: String,
    pub reason: String,
}

impl BanEntry {
    pub fn expires_at(&self) -> Timestamp {
        self.written_at.after(Duration::from_millis(self.ttl_ms))
    }

    fn kept_until(&self) -> Timestamp {
        self.written_at.after(Duration::from_millis(self.keep_ms))
    }

    fn is_ban(&self, now: Timestamp) -> bool {
        self.origin != Origin::Login && self.ttl_ms > 0 && self.expires_at() > now
    }

    fn is_valid(&self) -> bool {
        let (ttl_max, source) = match &self.origin {
            Origin::Login => (LOGIN_TTL, ""),
            Origin::Person => (TTL_MAX, ""),
            Origin::Program { source, .. } => (TTL_MAX, source.as_str()),
        };
        self.ttl_ms <= millis(ttl_max)
            && [source, &self.by, &self.reason].iter().all(|text| text.len() <= TEXT_SIZE_MAX * 2)
    }

    /// Covers what is the same on all members.
    fn hash(&self) -> u64 {
        let same = (self.address, &self.origin, self.version, self.ttl_ms, &self.by, &self.reason);
        let digest = Sha256::digest(serde_json::to_vec(&same).unwrap_or_default());
        u64::from_le_bytes(digest.first_chunk().copied().unwrap_or_default())
    }
}

type Key = (IpAddr, Origin);

#[derive(Debug, Clone, Default)]
pub struct BanList {
    /// Each with its hash.
    entries: BTreeMap<Key, (u64, BanEntry)>,
    unsent: BTreeSet<Key>,
    revision: u64,
}

impl BanList {
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &BanEntry> {
        self.entries.values().map(|(_, entry)| entry)
    }

    /// Grows with every change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether there is a ban, or a removal that others must still hear of.
    pub fn is_in_use(&self) -> bool {
        self.entries().any(|entry| entry.origin != Origin::Login)
    }

    /// The bans that have not ended, also those of protected addresses.
    pub fn bans(&self, now: Timestamp) -> impl Iterator<Item = &BanEntry> {
        self.entries().filter(move |entry| entry.is_ban(now))
    }

    pub fn bans_of(&self, address: IpAddr, now: Timestamp) -> impl Iterator<Item = &BanEntry> {
        let entries = self.entries.range((address, Origin::Person)..).map(|(_, (_, entry))| entry);
        entries.take_while(move |entry| entry.address == address).filter(move |one| one.is_ban(now))
    }

    /// Replaces the entry of `origin` for the address. A `ttl` of zero removes a ban.
    pub fn write(&mut self, key: Key, ttl: Duration, by: &str, reason: &str, now: Timestamp) {
        let known = self.entries.get(&key).map_or(0, |(_, known)| known.version.saturating_add(1));
        self.insert(BanEntry {
            address: key.0,
            origin: key.1,
            version: known.max(now.as_millis()),
            written_at: now,
            ttl_ms: millis(ttl),
            keep_ms: millis(ttl),
            by: by.to_owned(),
            reason: reason.to_owned(),
        });
    }

    pub fn record_login(&mut self, address: IpAddr, member: &str, at: Timestamp) {
        let key = (address.to_canonical(), Origin::Login);
        let known = self.entries.get(&key);
        if known.is_none_or(|(_, known)| at.since(known.written_at) >= LOGIN_RENEWAL) {
            self.write(key, LOGIN_TTL, member, "", at);
        }
    }

    /// Takes entries from a member whose clock shows `clock`, so that each has as much time left as there.
    pub fn merge(&mut self, entries: Vec<BanEntry>, clock: Timestamp, now: Timestamp) {
        for mut entry in entries {
            let age = millis(clock.since(entry.written_at));
            entry.written_at = Timestamp::from_millis(now.as_millis().saturating_sub(age));
            entry.address = entry.address.to_canonical();
            entry.keep_ms = entry.keep_ms.max(entry.ttl_ms).min(millis(LOGIN_TTL));
            let replaces = self.entries.contains_key(&(entry.address, entry.origin.clone()));
            if entry.is_valid() && (age < entry.keep_ms || replaces) {
                self.insert(entry);
            }
        }
    }

    fn insert(&mut self, mut entry: BanEntry) {
        let (key, hash) = ((entry.address, entry.origin.clone()), entry.hash());
        if let Some((known_hash, known)) = self.entries.get(&key) {
            if (known.version, *known_hash) >= (entry.version, hash) {
                return;
            }
            entry.keep_ms = entry.keep_ms.max(millis(known.kept_until().since(entry.written_at)));
        }
        self.entries.insert(key.clone(), (hash, entry));
        self.unsent.insert(key);
        self.revision += 1;
        // In steps, because trimming sorts the whole list.
        if self.entries.len() > ENTRIES_MAX + ENTRIES_MAX / 10 {
            self.trim();
        }
    }

    /// Forgets what nobody needs any more, and what exceeds the limit.
    pub fn expire(&mut self, now: Timestamp) {
        let before = self.entries.len();
        self.entries.retain(|_, (_, entry)| {
            // A clock that was set back must not prolong a ban by more than its ttl.
            entry.written_at = entry.written_at.min(now);
            entry.kept_until() > now
        });
        self.trim();
        self.revision += u64::from(self.entries.len() != before);
    }

    /// All members drop the same entries: the oldest of programs, then of people, and logins last.
    fn trim(&mut self) {
        let surplus = self.entries.len().saturating_sub(ENTRIES_MAX);
        let rank = |(hash, entry): &(u64, BanEntry)| {
            (entry.origin == Origin::Login, entry.origin == Origin::Person, entry.version, *hash)
        };
        if surplus > 0 {
            let mut ranks: Vec<_> = self.entries.values().map(rank).collect();
            let lowest_kept = *ranks.select_nth_unstable(surplus).1;
            self.entries.retain(|_, entry| rank(entry) >= lowest_kept);
        }
        self.unsent.retain(|key| self.entries.contains_key(key));
    }

    /// The entries that have changed since the last call.
    pub fn take_unsent(&mut self) -> Vec<BanEntry> {
        let unsent = std::mem::take(&mut self.unsent);
        unsent.iter().filter_map(|key| Some(self.entries.get(key)?.1.clone())).collect()
    }

    pub fn digest(&self) -> u64 {
        self.entries.values().fold(0, |digest, (hash, _)| digest ^ hash)
    }

    pub fn bucket_digests(&self) -> Vec<u64> {
        let mut digests = vec![0; BUCKETS];
        for (hash, _) in self.entries.values() {
            digests[bucket(*hash)] ^= hash;
        }
        digests
    }

    /// The entries that a member with these [`Self::bucket_digests`] may lack.
    pub fn differing(&self, theirs: &[u64]) -> Vec<BanEntry> {
        let own = self.bucket_digests();
        let differs = |hash: u64| own.get(bucket(hash)) != theirs.get(bucket(hash));
        let entries = self.entries.values().filter(|(hash, _)| differs(*hash));
        entries.map(|(_, entry)| entry.clone()).collect()
    }

    /// Why the address is never banned; none if it may be.
    pub fn protection(
        &self,
        address: IpAddr,
        own: &ProtectedAddresses,
        now: Timestamp,
    ) -> Option<String> {
        let login = self.entries.get(&(address, Origin::Login)).map(|(_, login)| login);
        if let Some(kind) = special_kind(address) {
            Some(format!("it is {kind} address"))
        } else if let Some(member) = own.members.get(&address) {
            Some(format!("it is an address of the member {member}"))
        } else if let Some(login) = login.filter(|login| login.expires_at() > now) {
            Some(format!("an operator logged in to {} from it within 30 days", login.by))
        } else {
            let is_own = own.networks.iter().any(|network| network.contains(&address));
            is_own.then(|| format!("it is an address of {} or of its containers", own.name))
        }
    }

    /// The addresses that this member shuts out, and until when.
    pub fn enforced(
        &self,
        own: &ProtectedAddresses,
        now: Timestamp,
    ) -> BTreeMap<IpAddr, Timestamp> {
        let mut enforced = BTreeMap::<IpAddr, Timestamp>::new();
        for ban in self.bans(now).filter(|ban| self.protection(ban.address, own, now).is_none()) {
            let until = enforced.entry(ban.address).or_default();
            *until = ban.expires_at().max(*until);
        }
        enforced
    }
}

/// The cluster's own addresses, as the member `name` knows them.
#[derive(Debug, Clone)]
pub struct ProtectedAddresses {
    pub name: Name,
    pub members: BTreeMap<IpAddr, Name>,
    /// Its addresses, and the networks of its containers.
    pub networks: Vec<RangeInclusive<IpAddr>>,
}

fn special_kind(address: IpAddr) -> Option<&'static str> {
    match address {
        _ if address.is_loopback() => Some("a loopback"),
        _ if address.is_unspecified() => Some("the unspecified"),
        _ if address.is_multicast() => Some("a multicast"),
        IpAddr::V4(address) if address.is_broadcast() => Some("the broadcast"),
        IpAddr::V4(address) if address.is_link_local() => Some("a link-local"),
        IpAddr::V6(address) if address.is_unicast_link_local() => Some("a link-local"),
        IpAddr::V6(address) if address.octets()[0] == 0xfc => Some("a mesh"),
        _ => None,
    }
}

fn bucket(hash: u64) -> usize {
    usize::from(hash.to_le_bytes()[0])
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
