//! The replicated list of banned IP addresses: a size-limited set of expiring entries, in which the
//! last writer wins. This module does no I/O.
//!
//! The list is not in the document, because the document keeps every deletion forever. All times
//! are on this member's clock, and are converted when entries arrive. See
//! `docs/internals/document.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use raptor_model::time::DAY;
use raptor_model::{Name, Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The maximum duration of a ban.
pub const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// How long an operator's login protects its address from bans: 30 days plus [`LOGIN_RENEWAL`].
pub const LOGIN_PROTECTION_TTL: Duration = Duration::from_secs(31 * 24 * 3600);
/// The minimum time between two recorded logins from the same address.
pub const LOGIN_RENEWAL: Duration = DAY;

/// The maximum number of entries in the ban list. Beyond it, the oldest entries are dropped.
pub const ENTRIES_MAX: usize = 50_000;

/// The maximum size in bytes of a ban's reason, source and operator name.
pub const TEXT_SIZE_MAX: usize = 200;

/// The number of buckets in which members compare their lists. Only the buckets that differ are
/// sent.
const BUCKETS: usize = 256;

/// The kind of author of a ban list entry. Each origin has its own entry for an address, so that a
/// tool cannot shorten or lift a ban that someone else has added.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// An operator has logged in from the address. This entry is not a ban, and protects the
    /// address from bans.
    Login,
    /// A user has banned the address.
    Person,
    /// A tool, such as fail2ban, has banned the address.
    Program {
        /// The member on which the tool runs.
        member: Name,
        /// The name by which the tool identifies itself.
        source: String,
    },
}

/// One entry of the ban list: a ban, a lifted ban, or an operator's login.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BanEntry {
    /// The address that is banned, or from which the operator has logged in.
    pub address: IpAddr,
    /// The kind of author. Together with `address`, it is the entry's key.
    pub origin: Origin,
    /// The number that decides between two entries with the same key. It is the writer's clock in
    /// milliseconds, or one more than the replaced version if that is higher.
    pub version: u64,
    /// When the entry was written, on the clock of the member that stores this copy.
    pub written_at: Timestamp,
    /// How long the entry is in effect after `written_at`, in milliseconds. It is 0 if the ban was
    /// lifted.
    pub ttl_ms: u64,
    /// How long the entry stays in the list after `written_at`, in milliseconds. An entry stays as
    /// long as any entry that it replaced, because a returning member may still have one of those.
    pub keep_ms: u64,
    /// The operator or tool that wrote the entry. For a login, this is the member that the operator
    /// logged in to.
    pub by: String,
    /// Why the address was banned, as free text.
    pub reason: String,
}

impl BanEntry {
    /// Returns when the ban, or the protection by a login, stops being in effect.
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
            Origin::Login => (LOGIN_PROTECTION_TTL, ""),
            Origin::Person => (TTL_MAX, ""),
            Origin::Program { source, .. } => (TTL_MAX, source.as_str()),
        };
        self.ttl_ms <= millis(ttl_max)
            && [source, &self.by, &self.reason].iter().all(|text| text.len() <= TEXT_SIZE_MAX * 2)
    }

    /// Hashes the fields that are the same on all members, which excludes the local times.
    fn hash(&self) -> u64 {
        let same = (self.address, &self.origin, self.version, self.ttl_ms, &self.by, &self.reason);
        let digest = Sha256::digest(serde_json::to_vec(&same).unwrap_or_default());
        u64::from_le_bytes(digest.first_chunk().copied().unwrap_or_default())
    }
}

type Key = (IpAddr, Origin);

/// One member's copy of the cluster's ban list.
#[derive(Debug, Clone, Default)]
pub struct BanList {
    /// The entries by address and origin, each with its hash.
    entries: BTreeMap<Key, (u64, BanEntry)>,
    /// The keys of the entries that have changed since the last call of [`Self::take_unsent`].
    unsent: BTreeSet<Key>,
    revision: u64,
}

impl BanList {
    /// Returns all entries, including logins and lifted bans.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &BanEntry> {
        self.entries.values().map(|(_, entry)| entry)
    }

    /// Returns a counter that increases with every change of the list.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether the list has a ban, or a lifted ban that other members may not know yet.
    /// Logins alone do not count.
    pub fn is_in_use(&self) -> bool {
        self.entries().any(|entry| entry.origin != Origin::Login)
    }

    /// Returns the bans that are in effect at `now`, including those of protected addresses.
    pub fn bans(&self, now: Timestamp) -> impl Iterator<Item = &BanEntry> {
        self.entries().filter(move |entry| entry.is_ban(now))
    }

    /// Returns the bans of `address` that are in effect at `now`, at most one for each origin.
    pub fn bans_of(&self, address: IpAddr, now: Timestamp) -> impl Iterator<Item = &BanEntry> {
        let entries = self.entries.range((address, Origin::Person)..).map(|(_, (_, entry))| entry);
        entries
            .take_while(move |entry| entry.address == address)
            .filter(move |entry| entry.is_ban(now))
    }

    /// Adds or replaces the entry for `key`, which is an address and an origin. A `ttl` of zero
    /// lifts a ban.
    pub fn set_entry(&mut self, key: Key, ttl: Duration, by: &str, reason: &str, now: Timestamp) {
        let min_version =
            self.entries.get(&key).map_or(0, |(_, known)| known.version.saturating_add(1));
        let (address, origin) = key;
        self.insert(BanEntry {
            address,
            origin,
            version: min_version.max(now.as_millis()),
            written_at: now,
            ttl_ms: millis(ttl),
            keep_ms: millis(ttl),
            by: by.to_owned(),
            reason: reason.to_owned(),
        });
    }

    /// Records that an operator has logged in to `member` from `address`, which protects the
    /// address from bans. Does nothing if a login from there was recorded within [`LOGIN_RENEWAL`].
    pub fn record_login(&mut self, address: IpAddr, member: &str, at: Timestamp) {
        let key = (address.to_canonical(), Origin::Login);
        let known = self.entries.get(&key);
        if known.is_none_or(|(_, known)| at.since(known.written_at) >= LOGIN_RENEWAL) {
            self.set_entry(key, LOGIN_PROTECTION_TTL, member, "", at);
        }
    }

    /// Merges entries from a member whose clock shows `clock`. Their times are converted to this
    /// member's clock, so that each entry has as much time left here as there. Invalid entries are
    /// ignored.
    pub fn merge(&mut self, entries: Vec<BanEntry>, clock: Timestamp, now: Timestamp) {
        for mut entry in entries {
            let age = millis(clock.since(entry.written_at));
            entry.written_at = Timestamp::from_millis(now.as_millis().saturating_sub(age));
            entry.address = entry.address.to_canonical();
            entry.keep_ms = entry.keep_ms.max(entry.ttl_ms).min(millis(LOGIN_PROTECTION_TTL));

            let replaces = self.entries.contains_key(&(entry.address, entry.origin.clone()));
            if entry.is_valid() && (age < entry.keep_ms || replaces) {
                self.insert(entry);
            }
        }
    }

    fn insert(&mut self, mut entry: BanEntry) {
        let key = (entry.address, entry.origin.clone());
        let hash = entry.hash();
        if let Some((known_hash, known)) = self.entries.get(&key) {
            if (known.version, *known_hash) >= (entry.version, hash) {
                return;
            }
            entry.keep_ms = entry.keep_ms.max(millis(known.kept_until().since(entry.written_at)));
        }

        self.entries.insert(key.clone(), (hash, entry));
        self.unsent.insert(key);
        self.revision += 1;
        // Allow a surplus of 10%, because each trim has to rank the whole list.
        if self.entries.len() > ENTRIES_MAX + ENTRIES_MAX / 10 {
            self.trim();
        }
    }

    /// Removes the entries that no member needs any more, and those that exceed the size limit.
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

    /// Drops entries beyond [`ENTRIES_MAX`]. All members drop the same entries: first the oldest
    /// bans by tools, then those by users, and logins last.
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

    /// Returns the entries that have changed since the last call, so that they can be sent to other
    /// members.
    pub fn take_unsent(&mut self) -> Vec<BanEntry> {
        let unsent = std::mem::take(&mut self.unsent);
        unsent.iter().filter_map(|key| Some(self.entries.get(key)?.1.clone())).collect()
    }

    /// Returns a hash of all entries, which is equal on members that have the same list.
    pub fn digest(&self) -> u64 {
        self.entries.values().fold(0, |digest, (hash, _)| digest ^ hash)
    }

    /// Returns a hash of the entries in each bucket, with which another member finds out where the
    /// lists differ.
    pub fn bucket_digests(&self) -> Vec<u64> {
        let mut digests = vec![0; BUCKETS];
        for (hash, _) in self.entries.values() {
            digests[bucket(*hash)] ^= hash;
        }
        digests
    }

    /// Returns the entries that a member with the [bucket digests](Self::bucket_digests) `theirs`
    /// may lack.
    pub fn differing(&self, theirs: &[u64]) -> Vec<BanEntry> {
        let own = self.bucket_digests();
        let differs = |hash: u64| own.get(bucket(hash)) != theirs.get(bucket(hash));
        let entries = self.entries.values().filter(|(hash, _)| differs(*hash));
        entries.map(|(_, entry)| entry.clone()).collect()
    }

    /// Returns why `address` must not be blocked, or `None` if it may be blocked.
    pub fn protection_reason(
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
        } else if own.networks.iter().any(|network| network.contains(&address)) {
            Some(format!("it is an address of {} or of its containers", own.name))
        } else {
            None
        }
    }

    /// Returns the addresses that this member must block, each with the time at which its last ban
    /// expires.
    pub fn addresses_to_block(
        &self,
        own: &ProtectedAddresses,
        now: Timestamp,
    ) -> BTreeMap<IpAddr, Timestamp> {
        let mut enforced = BTreeMap::<IpAddr, Timestamp>::new();
        for ban in
            self.bans(now).filter(|ban| self.protection_reason(ban.address, own, now).is_none())
        {
            let until = enforced.entry(ban.address).or_default();
            *until = ban.expires_at().max(*until);
        }
        enforced
    }
}

/// The cluster's own addresses as one member knows them. That member never blocks them.
#[derive(Debug, Clone)]
pub struct ProtectedAddresses {
    /// The name of the member whose knowledge this is.
    pub name: Name,
    /// The addresses of the cluster's members, each with the member's name.
    pub members: BTreeMap<IpAddr, Name>,
    /// This member's own addresses, and the networks of its containers.
    pub networks: Vec<RangeInclusive<IpAddr>>,
}

/// Describes the kind of an address that can never be banned, such as "a loopback". Returns `None`
/// for an ordinary address.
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
