//! The journal: the signed events of all members. Rules and formats: `docs/internals/journal.md`.
//!
//! A [`Journal`] is the index in memory, and pure. The texts are only in the file of the [`store`]. The same
//! events give the same journal in any order, also beyond its bounds: so no member keeps what another drops.

mod event;
mod exchange;
pub mod store;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raptor_model::{EventKind, Timestamp};

use crate::document::LEAD_MAX;
use crate::journal::event::{KINDS_MAX, SIGNED_SIZE_MAX, hash, kind_of};

pub use event::{AuthorKey, EventError, EventHeader, EventKey, SeriesId, SignedEvent, pack};
pub use store::JournalStore;

const DAY_MS: u64 = 24 * 3600 * 1000;
const AGE_MAX_MS: u64 = 30 * DAY_MS;
const AUTHOR_SIZE_MAX: usize = 1024 * 1024;
const SIZE_MAX: usize = 16 * 1024 * 1024;

/// By how much a series can exceed its share: it keeps the event that crosses the line.
const EXCESS_MAX: usize = SIGNED_SIZE_MAX + USER_WEIGHT;
const AUTHOR_BUDGET: usize = AUTHOR_SIZE_MAX - KINDS_MAX as usize * EXCESS_MAX;

/// Members still wait for user events, so their share is that of so many other kinds.
const USER_WEIGHT: usize = 4;

/// How long after a user event its hooks may start.
const HOOK_DELAY_MAX: Duration = Duration::from_millis(DAY_MS);

/// Bytes of user events that one member may write in that time. Its other kinds cannot push out so many.
const USER_DAILY_MAX: usize = 256 * 1024;

/// So many of the latest user events are known as handled even if they are gone: they may come again.
const HANDLED_KEPT: usize = 4096;

/// Clocks that differ by less do not decide who was a member.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Older events are dropped. It moves once a day, so that members agree on it although their clocks differ.
pub fn cutoff(now: Timestamp) -> Timestamp {
    Timestamp::from_millis(now.as_millis().saturating_sub(AGE_MAX_MS) / DAY_MS * DAY_MS)
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    sequence: u64,
    hash: u64,
    time: Timestamp,
    /// The hash of the event's id.
    id: u64,
    /// How many events came before it since the start.
    arrival: u32,
    /// Where its record is in the file.
    offset: u32,
    size: u32,
}

impl Entry {
    fn key(&self, series: SeriesId) -> EventKey {
        EventKey { sequence: self.sequence, hash: self.hash, series }
    }

    /// An event from the future counts as the oldest: else it would be the latest for years.
    fn rank(&self, now: Timestamp) -> (Timestamp, u64, u64) {
        let is_ahead = self.time.since(now) > LEAD_MAX;
        (if is_ahead { Timestamp::default() } else { self.time }, self.sequence, self.hash)
    }

    fn may_run_hooks(&self, now: Timestamp) -> bool {
        now.since(self.time).max(self.time.since(now)) <= HOOK_DELAY_MAX
    }
}

#[derive(Debug, Default)]
struct Series {
    /// By sequence number and hash.
    entries: VecDeque<Entry>,
    size: usize,
    digest: u64,
}

impl Series {
    fn search(&self, key: &EventKey) -> Result<usize, usize> {
        let wanted = (key.sequence, key.hash);
        self.entries.binary_search_by_key(&wanted, |entry| (entry.sequence, entry.hash))
    }

    fn remove(&mut self, place: usize) {
        if let Some(entry) = self.entries.remove(place) {
            self.size -= entry.size as usize;
            self.digest ^= entry.hash;
        }
    }

    fn last_sequence(&self) -> u64 {
        self.entries.back().map_or(0, |entry| entry.sequence)
    }
}

/// One author's series, by the number of their kind.
type Kinds = BTreeMap<u8, Series>;

/// Which events to list.
#[derive(Debug, Clone, Copy, Default)]
pub struct Selection {
    pub kind: Option<EventKind>,
    pub since: Option<Timestamp>,
    /// Only the latest so many.
    pub limit: Option<usize>,
    /// Only those that are new since [`Journal::arrivals`] was this.
    pub after_arrivals: u32,
}

#[derive(Debug, Default)]
pub struct Journal {
    authors: BTreeMap<AuthorKey, Kinds>,
    arrivals: u32,
    /// Hashes of the ids of the user events whose hooks this member has started, oldest first.
    handled: Vec<u64>,
}

impl Journal {
    /// Equal on members that have the same events.
    pub fn digest(&self) -> u64 {
        self.series().fold(0, |digest, (_, series)| digest ^ series.digest)
    }

    pub fn count(&self) -> usize {
        self.series().map(|(_, series)| series.entries.len()).sum()
    }

    pub fn size(&self) -> usize {
        self.series().map(|(_, series)| series.size).sum()
    }

    pub fn arrivals(&self) -> u32 {
        self.arrivals
    }

    /// The header of this member's next event. `last_admission` is that of the newest member that it knows.
    pub fn header(
        &self,
        series: SeriesId,
        now: Timestamp,
        last_admission: Timestamp,
    ) -> EventHeader {
        let own = self.authors.get(&series.author).into_iter().flat_map(Kinds::values);
        let last = own.map(Series::last_sequence).max().unwrap_or(0);
        let surely_past = Timestamp::from_millis(now.as_millis().saturating_sub(CLOCK_SKEW_MS));
        EventHeader {
            series,
            // Not below the time: after the loss of a disk, others have higher numbers than `last`.
            sequence: last.saturating_add(1).max(now.as_millis()),
            previous: self.get(series).map_or(0, Series::last_sequence),
            time: now,
            members_until: last_admission.clamp(surely_past, now.after(LEAD_MAX)),
        }
    }

    /// False if a new event would push out a user event that a member may still wait for.
    pub fn has_room(&self, event: &SignedEvent) -> bool {
        let EventHeader { series, time, .. } = event.header;
        let is_user = event.content.kind == EventKind::User;
        let Some(own) = self.get(series).filter(|_| is_user) else { return true };
        let awaited = own.entries.iter().filter(|entry| entry.may_run_hooks(time));
        let size = awaited.map(|entry| entry.size as usize).sum::<usize>() + event.bytes().len();
        size <= USER_DAILY_MAX.min(share(series.kind, self.common_level()))
    }

    pub fn find(&self, id: &str) -> Option<EventKey> {
        let id = hash(id.as_bytes());
        self.entries(None).find(|(_, entry)| entry.id == id).map(|(of, entry)| entry.key(of))
    }

    /// Oldest first, and of the events with the same id only the first.
    pub fn select(&self, selection: &Selection, now: Timestamp) -> Vec<EventKey> {
        let is_new = |entry: &Entry| entry.arrival >= selection.after_arrivals;
        let mut found: Vec<_> = self.entries(selection.kind).filter(|it| is_new(it.1)).collect();
        if selection.kind.is_none() {
            // These receipts are raptor's own bookkeeping.
            found.retain(|(series, _)| kind_of(series.kind) != EventKind::Notification);
        }
        let mut ids: BTreeSet<u64> = found.iter().map(|(_, entry)| entry.id).collect();
        for (_, earlier) in self.entries(selection.kind).filter(|it| !is_new(it.1)) {
            ids.remove(&earlier.id);
        }
        found.sort_unstable_by_key(|(_, entry)| entry.rank(now));
        let since = selection.since.unwrap_or_default();
        found.retain(|(_, entry)| ids.remove(&entry.id) && entry.rank(now).0 >= since);
        let skipped = found.len().saturating_sub(selection.limit.unwrap_or(usize::MAX));
        found.into_iter().skip(skipped).map(|(series, entry)| entry.key(series)).collect()
    }

    /// The oldest user event of the last day that this member has not handled.
    pub fn next_unhandled(&self, now: Timestamp) -> Option<EventKey> {
        let handled: BTreeSet<u64> = self.handled.iter().copied().collect();
        let is_due = |entry: &Entry| entry.may_run_hooks(now) && !handled.contains(&entry.id);
        let due = self.entries(Some(EventKind::User)).filter(|(_, entry)| is_due(entry));
        due.map(|(series, entry)| entry.key(series)).min()
    }

    fn forget_handled(&mut self) {
        let present: BTreeSet<u64> =
            self.entries(Some(EventKind::User)).map(|(_, entry)| entry.id).collect();
        let latest = self.handled.split_off(self.handled.len().saturating_sub(HANDLED_KEPT));
        self.handled.retain(|id| present.contains(id));
        self.handled.extend(latest);
    }

    fn series(&self) -> impl Iterator<Item = (SeriesId, &Series)> {
        self.authors.iter().flat_map(|(&author, kinds)| {
            kinds.iter().map(move |(&kind, series)| (SeriesId { author, kind }, series))
        })
    }

    fn entries(&self, kind: Option<EventKind>) -> impl Iterator<Item = (SeriesId, &Entry)> {
        self.series()
            .filter(move |(id, _)| kind.is_none_or(|kind| kind == kind_of(id.kind)))
            .flat_map(|(id, series)| series.entries.iter().map(move |entry| (id, entry)))
    }

    fn all_series_mut(&mut self) -> impl Iterator<Item = &mut Series> {
        self.authors.values_mut().flat_map(Kinds::values_mut)
    }

    fn get(&self, id: SeriesId) -> Option<&Series> {
        self.authors.get(&id.author)?.get(&id.kind)
    }

    fn entry(&self, key: &EventKey) -> Option<&Entry> {
        let series = self.get(key.series)?;
        series.entries.get(series.search(key).ok()?)
    }

    /// [`Self::trim`] must follow.
    fn insert(&mut self, event: &SignedEvent, offset: u32) {
        let key @ EventKey { sequence, hash: own_hash, series } = event.key();
        let series = self.authors.entry(series.author).or_default().entry(series.kind).or_default();
        let Err(place) = series.search(&key) else { return };
        let entry = Entry {
            sequence,
            hash: own_hash,
            time: event.header.time,
            id: hash(event.content.id.as_bytes()),
            arrival: self.arrivals,
            offset,
            size: u32::try_from(event.bytes().len()).unwrap_or(u32::MAX),
        };
        series.entries.insert(place, entry);
        series.size += entry.size as usize;
        series.digest ^= entry.hash;
        self.arrivals = self.arrivals.saturating_add(1);
    }

    /// Returns true if any event was dropped.
    fn drop_where(&mut self, is_dropped: impl Fn(&Entry) -> bool) -> bool {
        let before = self.count();
        for series in self.all_series_mut() {
            for place in (0..series.entries.len()).rev() {
                if is_dropped(&series.entries[place]) {
                    series.remove(place);
                }
            }
        }
        self.authors.retain(|_, kinds| {
            kinds.retain(|_, series| !series.entries.is_empty());
            !kinds.is_empty()
        });
        self.count() < before
    }

    /// Shortens the longest series until all fit (max-min fairness). A series keeps at least its share, so
    /// trimming changes no level, and what is dropped once would be dropped again.
    fn trim(&mut self) {
        let common = self.common_level();
        for kinds in self.authors.values_mut() {
            let level = level(AUTHOR_BUDGET, |level| used(kinds, level)).min(common);
            for (kind, series) in kinds {
                while let Some(oldest) = series.entries.front()
                    && series.size - oldest.size as usize >= share(*kind, level)
                {
                    series.remove(0);
                }
            }
        }
    }

    fn common_level(&self) -> usize {
        let excess = (self.series().count() * EXCESS_MAX).min(SIZE_MAX / 2);
        level(SIZE_MAX - excess, |level| {
            self.authors.values().map(|kinds| used(kinds, level).min(AUTHOR_BUDGET)).sum()
        })
    }
}

fn share(kind: u8, level: usize) -> usize {
    if kind_of(kind) == EventKind::User { level * USER_WEIGHT } else { level }
}

fn used(kinds: &Kinds, level: usize) -> usize {
    kinds.iter().map(|(kind, series)| series.size.min(share(*kind, level))).sum()
}

/// The lowest level at which the series fill the `budget`.
fn level(budget: usize, used: impl Fn(usize) -> usize) -> usize {
    let (mut low, mut high) = (1, AUTHOR_BUDGET);
    if used(high) < budget {
        return high;
    }
    while low < high {
        let middle = low.midpoint(high);
        if used(middle) < budget {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    high
}

#[cfg(test)]
mod tests;
