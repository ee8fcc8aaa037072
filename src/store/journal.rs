//! The journal: a replicated, size-limited log of the signed events of all members.
//! `docs/internals/journal.md` has its rules and formats.
//!
//! A [`Journal`] is the index in memory, and does no I/O. The events' texts are only in the file of
//! the [`store`]. The same events give the same journal in any order, even if they exceed its
//! limits. Therefore no member keeps an event that another member drops.
//!
//! The events of one kind by one author form a series. When space runs out, each series is limited
//! to a number of bytes, called the level, and loses its oldest events.

mod event;
mod exchange;
pub mod store;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raptor_model::{EventKind, Timestamp};

use crate::document::CLOCK_LEAD_MAX;
use crate::journal::event::{KINDS_MAX, SIGNED_SIZE_MAX, hash, kind_of};

pub use event::{
    AuthorKey, EventError, EventHeader, EventKey, SeriesId, SignedEvent, encode_events,
};
pub use store::JournalStore;

const DAY_MS: u64 = 24 * 3600 * 1000;
const AGE_MAX_MS: u64 = 30 * DAY_MS;
/// The maximum total size of one author's events, in bytes.
const AUTHOR_SIZE_MAX: usize = 1024 * 1024;
/// The maximum total size of all events, in bytes.
const SIZE_MAX: usize = 16 * 1024 * 1024;

/// The number of bytes by which a series (one author's events of one kind) can exceed its size
/// limit, because it keeps the event that crosses the limit.
const EXCESS_MAX: usize = SIGNED_SIZE_MAX + USER_WEIGHT;
const AUTHOR_BUDGET: usize = AUTHOR_SIZE_MAX - KINDS_MAX as usize * EXCESS_MAX;

/// How many times more space user events get than events of another kind. They are kept longer
/// because members may still have to run their hooks.
const USER_WEIGHT: usize = 4;

/// The maximum time after a user event at which its hooks may still start.
const HOOK_DELAY_MAX: Duration = Duration::from_millis(DAY_MS);

/// The maximum number of bytes of user events that one member may write within [`HOOK_DELAY_MAX`].
/// Events of other kinds cannot displace this much.
const USER_DAILY_MAX: usize = 256 * 1024;

/// The number of recent user events that are remembered as handled even after they were dropped,
/// because they may arrive again.
const HANDLED_KEPT: usize = 4096;

/// The clock difference that is tolerated when deciding which machines were members at the time of
/// an event, in milliseconds.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Returns the time before which events are dropped, about 30 days before `now`.
///
/// The cutoff advances only once a day, so that members agree on it although their clocks differ.
pub fn retention_cutoff(now: Timestamp) -> Timestamp {
    Timestamp::from_millis(now.as_millis().saturating_sub(AGE_MAX_MS) / DAY_MS * DAY_MS)
}

/// The index's entry for one event.
#[derive(Debug, Clone, Copy)]
struct Entry {
    sequence: u64,
    hash: u64,
    time: Timestamp,
    /// The hash of the event's id.
    id: u64,
    /// The number of events that were added before this one, since the journal was opened.
    arrival: u32,
    /// The byte offset of the event's record in the file.
    offset: u32,
    size: u32,
}

impl Entry {
    fn key(&self, series: SeriesId) -> EventKey {
        EventKey { sequence: self.sequence, hash: self.hash, series }
    }

    /// Returns the key by which events are sorted. An event from the future sorts as the oldest,
    /// because it could otherwise be the latest for years.
    fn rank(&self, now: Timestamp) -> (Timestamp, u64, u64) {
        let is_ahead = self.time.since(now) > CLOCK_LEAD_MAX;
        let time = if is_ahead { Timestamp::default() } else { self.time };
        (time, self.sequence, self.hash)
    }

    fn may_run_hooks(&self, now: Timestamp) -> bool {
        now.since(self.time).max(self.time.since(now)) <= HOOK_DELAY_MAX
    }
}

/// The index of the events of one kind by one author.
#[derive(Debug, Default)]
struct Series {
    /// The events, sorted by sequence number and hash.
    entries: VecDeque<Entry>,
    size: usize,
    digest: u64,
}

impl Series {
    fn search(&self, key: &EventKey) -> Result<usize, usize> {
        let wanted = (key.sequence, key.hash);
        self.entries.binary_search_by_key(&wanted, |entry| (entry.sequence, entry.hash))
    }

    fn remove(&mut self, index: usize) {
        if let Some(entry) = self.entries.remove(index) {
            self.size -= entry.size as usize;
            self.digest ^= entry.hash;
        }
    }

    fn last_sequence(&self) -> u64 {
        self.entries.back().map_or(0, |entry| entry.sequence)
    }
}

/// The events of one author, grouped by the number of their event kind.
type Kinds = BTreeMap<u8, Series>;

/// A filter for listing the journal's events.
#[derive(Debug, Clone, Copy, Default)]
pub struct JournalFilter {
    /// Selects only events of this kind. `None` selects all kinds except notification receipts.
    pub kind: Option<EventKind>,
    /// Selects only events from this time on.
    pub since: Option<Timestamp>,
    /// Selects only this many of the latest matching events.
    pub limit: Option<usize>,
    /// Selects only events that were added after [`Journal::arrival_count`] returned this value.
    pub after_arrivals: u32,
}

/// The in-memory index of the journal's events. [`JournalStore`] has the events themselves.
#[derive(Debug, Default)]
pub struct Journal {
    authors: BTreeMap<AuthorKey, Kinds>,
    arrivals: u32,
    /// The hashed ids of the user events whose hooks this member has started, oldest first.
    handled: Vec<u64>,
}

impl Journal {
    /// Returns a hash of all events, which is equal on members that have the same events.
    pub fn digest(&self) -> u64 {
        self.series().fold(0, |digest, (_, series)| digest ^ series.digest)
    }

    /// Returns the number of events in the journal.
    pub fn count(&self) -> usize {
        self.series().map(|(_, series)| series.entries.len()).sum()
    }

    /// Returns the total size of all encoded events, in bytes.
    pub fn size(&self) -> usize {
        self.series().map(|(_, series)| series.size).sum()
    }

    /// Returns how many events have been added since the journal was opened. See
    /// [`JournalFilter::after_arrivals`].
    pub fn arrival_count(&self) -> u32 {
        self.arrivals
    }

    /// Builds the header for this member's next event in `series`. `last_admission` is the
    /// admission time of the newest member that this member knows.
    pub fn next_event_header(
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
            // The sequence number is at least the time, because after the loss of a disk other
            // members know higher numbers than `last`.
            sequence: last.saturating_add(1).max(now.as_millis()),
            previous: self.get(series).map_or(0, Series::last_sequence),
            time: now,
            members_until: last_admission.clamp(surely_past, now.after(CLOCK_LEAD_MAX)),
        }
    }

    /// Returns whether `event` can be added without displacing a user event whose hooks a member
    /// may still have to run.
    pub fn has_space_for(&self, event: &SignedEvent) -> bool {
        let EventHeader { series, time, .. } = event.header;
        if event.content.kind != EventKind::User {
            return true;
        }
        let Some(own) = self.get(series) else { return true };

        let awaited = own.entries.iter().filter(|entry| entry.may_run_hooks(time));
        let size = awaited.map(|entry| entry.size as usize).sum::<usize>() + event.bytes().len();
        size <= USER_DAILY_MAX.min(share(series.kind, self.common_level()))
    }

    /// Returns the key of an event whose id is `id`, if the journal has one.
    pub fn find(&self, id: &str) -> Option<EventKey> {
        let id = hash(id.as_bytes());
        self.entries(None)
            .find(|(_, entry)| entry.id == id)
            .map(|(series, entry)| entry.key(series))
    }

    /// Returns the keys of the events that match `selection`, oldest first. Of several events with
    /// the same id, only the first is returned.
    pub fn select(&self, selection: &JournalFilter, now: Timestamp) -> Vec<EventKey> {
        let is_new = |entry: &Entry| entry.arrival >= selection.after_arrivals;
        let mut found: Vec<_> =
            self.entries(selection.kind).filter(|(_, entry)| is_new(entry)).collect();
        if selection.kind.is_none() {
            // Notification receipts are raptor's own bookkeeping, and of no interest to users.
            found.retain(|(series, _)| kind_of(series.kind) != EventKind::Notification);
        }

        let mut ids: BTreeSet<u64> = found.iter().map(|(_, entry)| entry.id).collect();
        for (_, earlier) in self.entries(selection.kind).filter(|(_, entry)| !is_new(entry)) {
            ids.remove(&earlier.id);
        }

        found.sort_unstable_by_key(|(_, entry)| entry.rank(now));
        let since = selection.since.unwrap_or_default();
        found.retain(|(_, entry)| ids.remove(&entry.id) && entry.rank(now).0 >= since);

        let skipped = found.len().saturating_sub(selection.limit.unwrap_or(usize::MAX));
        found.into_iter().skip(skipped).map(|(series, entry)| entry.key(series)).collect()
    }

    /// Returns the oldest user event of the last day whose hooks this member has not started yet.
    pub fn next_unhandled(&self, now: Timestamp) -> Option<EventKey> {
        let handled: BTreeSet<u64> = self.handled.iter().copied().collect();
        let is_due = |entry: &Entry| entry.may_run_hooks(now) && !handled.contains(&entry.id);
        let due = self.entries(Some(EventKind::User)).filter(|(_, entry)| is_due(entry));
        due.map(|(series, entry)| entry.key(series)).min()
    }

    /// Forgets the handled ids whose events have been dropped, except for the latest
    /// [`HANDLED_KEPT`] ids.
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

    /// Adds an event whose record is at `offset` in the file, unless the index has it. The caller
    /// must call [`Self::trim`] afterwards.
    fn insert(&mut self, event: &SignedEvent, offset: u32) {
        let key @ EventKey { sequence, hash: own_hash, series } = event.key();
        let series = self.authors.entry(series.author).or_default().entry(series.kind).or_default();
        let Err(index) = series.search(&key) else { return };
        let entry = Entry {
            sequence,
            hash: own_hash,
            time: event.header.time,
            id: hash(event.content.id.as_bytes()),
            arrival: self.arrivals,
            offset,
            size: u32::try_from(event.bytes().len()).unwrap_or(u32::MAX),
        };
        series.entries.insert(index, entry);
        series.size += entry.size as usize;
        series.digest ^= entry.hash;
        self.arrivals = self.arrivals.saturating_add(1);
    }

    /// Drops the events for which `is_dropped` returns true. Returns whether any event was dropped.
    fn drop_where(&mut self, is_dropped: impl Fn(&Entry) -> bool) -> bool {
        let before = self.count();
        for series in self.all_series_mut() {
            for index in (0..series.entries.len()).rev() {
                if is_dropped(&series.entries[index]) {
                    series.remove(index);
                }
            }
        }
        self.authors.retain(|_, kinds| {
            kinds.retain(|_, series| !series.entries.is_empty());
            !kinds.is_empty()
        });
        self.count() < before
    }

    /// Drops the oldest events until the journal is within its size limits. The largest series (one
    /// author's events of one kind) are cut first, which is max-min fairness.
    ///
    /// No series is cut below its limit, so trimming does not change the limits. An event that was
    /// dropped once would therefore be dropped again.
    fn trim(&mut self) {
        let common = self.common_level();
        for kinds in self.authors.values_mut() {
            let level = fill_level(AUTHOR_BUDGET, |level| used(kinds, level)).min(common);
            for (kind, series) in kinds {
                while let Some(oldest) = series.entries.front()
                    && series.size - oldest.size as usize >= share(*kind, level)
                {
                    series.remove(0);
                }
            }
        }
    }

    /// Returns the size limit per series, in bytes, at which the events of all authors together
    /// fill the journal.
    fn common_level(&self) -> usize {
        let excess = (self.series().count() * EXCESS_MAX).min(SIZE_MAX / 2);
        fill_level(SIZE_MAX - excess, |level| {
            self.authors.values().map(|kinds| used(kinds, level).min(AUTHOR_BUDGET)).sum()
        })
    }
}

/// Returns how many bytes a series of `kind` may keep if the basic limit per series is `level`
/// bytes.
fn share(kind: u8, level: usize) -> usize {
    if kind_of(kind) == EventKind::User { level * USER_WEIGHT } else { level }
}

/// Returns how many bytes one author's events would take if the basic limit per series were `level`
/// bytes.
fn used(kinds: &Kinds, level: usize) -> usize {
    kinds.iter().map(|(kind, series)| series.size.min(share(*kind, level))).sum()
}

/// Finds by binary search the lowest size limit per series at which `used` reaches `budget`.
/// Returns the highest possible limit if it never does.
fn fill_level(budget: usize, used: impl Fn(usize) -> usize) -> usize {
    let mut low = 1;
    let mut high = AUTHOR_BUDGET;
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
