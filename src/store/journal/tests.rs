//! Tests the journal's convergence, size limits, storage and verification of events.

use std::fs;
use std::path::PathBuf;

use raptor_model::identity::testing::key;
use raptor_model::{ClusterId, EVENT_SIZE_MAX, NewEvent, NodeId, SigningDomain};

use super::*;

const NOW: Timestamp = Timestamp::from_millis(20_000 * DAY_MS);

fn cluster() -> ClusterId {
    ClusterId::derive(1, &"test".parse().unwrap())
}

/// Returns the node id of `author` if it is one of the test keys 1 to 4, which may write events.
fn writer(author: &AuthorKey) -> Option<NodeId> {
    (1..=4).map(|number| key(number).node_id()).find(|node| node.as_bytes() == author)
}

fn content(kind: EventKind, id: &str, size: usize) -> NewEvent {
    NewEvent::new(id.to_owned(), kind, "s".to_owned(), "x".repeat(size))
}

fn sign(journal: &Journal, author: u64, now: Timestamp, content: &NewEvent) -> SignedEvent {
    let series = SeriesId::new(key(author).node_id(), content.kind).unwrap();
    let header = journal.next_event_header(series, now, Timestamp::default());
    SignedEvent::sign(&key(author), cluster(), &header, content).unwrap()
}

/// Signs an event, and adds it to the index without storing it.
fn write(journal: &mut Journal, author: u64, now: Timestamp, content: &NewEvent) -> SignedEvent {
    let event = sign(journal, author, now, content);
    journal.insert(&event, 0);
    journal.trim();
    event
}

fn journal_of<'e>(events: impl IntoIterator<Item = &'e SignedEvent>) -> Journal {
    let mut journal = Journal::default();
    for event in events {
        journal.insert(event, 0);
    }
    journal.trim();
    journal
}

fn days(count: u64) -> Duration {
    Duration::from_millis(count * DAY_MS)
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 += 1;
        usize::try_from(hash(&self.0.to_le_bytes()) % limit as u64).unwrap()
    }

    fn content(&mut self) -> NewEvent {
        let kinds = [EventKind::Exec, EventKind::Exec, EventKind::Note, EventKind::User];
        let size = if self.below(4) == 0 { 1 + self.below(50) } else { 3000 + self.below(1000) };
        content(kinds[self.below(4)], &self.0.to_string(), size)
    }
}

struct Member {
    number: u64,
    directory: tempfile::TempDir,
    store: JournalStore,
}

impl Member {
    fn new(number: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = JournalStore::open(directory.path(), cluster()).unwrap();
        Self { number, directory, store }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join(format!("events-{}", cluster()))
    }

    fn file(&self) -> Vec<u8> {
        fs::read(self.path()).unwrap_or_default()
    }

    fn restart_with(&mut self, file: &[u8]) {
        fs::write(self.path(), file).unwrap();
        self.store = JournalStore::open(self.directory.path(), cluster()).unwrap();
    }

    fn write(&mut self, now: Timestamp, content: &NewEvent) -> SignedEvent {
        let event = sign(self.store.journal(), self.number, now, content);
        self.store.add(vec![event.clone()]).unwrap();
        event
    }

    fn events(&mut self) -> Vec<SignedEvent> {
        let keys = self.store.journal().select(&JournalFilter::default(), NOW.after(days(400)));
        self.store.read(&keys).unwrap()
    }

    fn ids(&mut self) -> Vec<String> {
        self.events().into_iter().map(|event| event.content.id).collect()
    }

    /// Fetches missing events from `other` over a connection that breaks after `limit` events.
    /// Returns how many events were sent.
    fn pull(&mut self, other: &mut Self, cutoff: Timestamp, limit: usize) -> usize {
        let summary = other.store.journal().build_sync_summary();
        let request = self.store.journal().build_sync_request(&summary, cutoff, writer).unwrap();
        let mut keys = other.store.journal().missing_events(&request).unwrap();
        keys.truncate(limit);
        for keys in keys.chunks(100) {
            let message = encode_events(&other.store.read(keys).unwrap());
            let (new, refused) =
                self.store.journal().verify_events(&message, cluster(), cutoff, writer);
            assert_eq!(refused, []);
            self.store.add(new).unwrap();
        }
        keys.len()
    }
}

#[test]
fn members_agree_and_fall_silent_after_losses_splits_restarts_and_restored_disks() {
    for seed in 0..3 {
        let mut random = Random(seed << 32);
        let mut members: Vec<Member> = (1..=4).map(Member::new).collect();
        let mut copy = Vec::new();
        for step in 0..60 {
            // In the first half, members 0 and 1 do not reach 2 and 3.
            let index = random.below(4);
            let other = if step < 30 { index ^ 1 } else { (index + 1 + random.below(3)) % 4 };
            let [member, other] = members.get_disjoint_mut([index, other]).unwrap();
            match random.below(10) {
                0..=3 => drop(member.pull(other, retention_cutoff(NOW), random.below(400))),
                4 => {
                    let file = member.file();
                    member.restart_with(&file[..file.len().saturating_sub(random.below(9000))]);
                }
                5 if index == 0 => {
                    let earlier = std::mem::replace(&mut copy, member.file());
                    member.restart_with(&earlier);
                }
                _ => {
                    // The clock stands still, so a restored member reuses its sequence numbers.
                    let mut own = journal_of(&member.events());
                    let number = member.number;
                    let burst = (0..150).map(|_| write(&mut own, number, NOW, &random.content()));
                    member.store.add(burst.collect()).unwrap();
                }
            }
        }
        let all: Vec<SignedEvent> = members.iter_mut().flat_map(Member::events).collect();
        let expected = journal_of(&all);
        assert!(expected.size() > AUTHOR_SIZE_MAX * 2, "seed {seed} does not reach the bounds");
        members.push(Member::new(5));
        for round in 0..3 {
            for index in 0..5 {
                let [member, other] = members.get_disjoint_mut([(index + 1) % 5, index]).unwrap();
                let sent = member.pull(other, retention_cutoff(NOW), usize::MAX);
                assert!(round < 2 || sent == 0, "seed {seed}");
            }
        }
        for member in &mut members {
            member.restart_with(&member.file());
            assert_eq!(member.store.journal().digest(), expected.digest(), "seed {seed}");
            assert_eq!(member.events().len(), expected.count(), "seed {seed}");
        }
    }
}

#[test]
fn events_before_and_after_a_restored_disk_are_both_kept_although_they_share_a_number() {
    let events = ["before", "after"]
        .map(|id| sign(&Journal::default(), 1, NOW, &content(EventKind::Note, id, 1)));
    assert_eq!(events[0].header.sequence, events[1].header.sequence);
    assert_eq!(journal_of(&events).count(), 2);
}

#[test]
fn same_events_give_the_same_full_journal_in_any_order() {
    let mut random = Random(0);
    let mut events = Vec::new();
    for author in 1..=32 {
        let mut own = Journal::default();
        let count = if author <= 4 { 3 } else { 150 + random.below(400) };
        events.extend((0..count).map(|_| write(&mut own, author, NOW, &random.content())));
    }
    let whole = journal_of(&events);
    assert!((SIZE_MAX * 9 / 10..=SIZE_MAX).contains(&whole.size()), "{}", whole.size());
    for kinds in whole.authors.values() {
        assert!(kinds.values().map(|series| series.size).sum::<usize>() <= AUTHOR_SIZE_MAX);
    }
    assert!(events[..12].iter().all(|quiet| whole.entry(&quiet.key()).is_some()));
    for _ in 0..4 {
        for position in 1..events.len() {
            events.swap(position, random.below(position + 1));
        }
        let mut journal = Journal::default();
        for (pass, chunk) in [20 + random.below(300), 50].into_iter().enumerate() {
            for chunk in events.chunks(chunk) {
                for event in chunk {
                    journal.insert(event, 0);
                }
                journal.trim();
                assert!(
                    pass == 0 || journal.digest() == whole.digest(),
                    "what was dropped is back"
                );
            }
            assert_eq!(journal.digest(), whole.digest());
        }
    }
}

#[test]
fn flood_pushes_out_only_its_own_kind_and_user_events_are_refused_before_they_are_lost() {
    let mut journal = Journal::default();
    let mut kept = vec![write(&mut journal, 1, NOW, &content(EventKind::Note, "note", 9))];
    let user = |id: usize| content(EventKind::User, &format!("user-{id}"), 4000);
    while journal.has_space_for(&sign(&journal, 1, NOW, &user(kept.len()))) {
        kept.push(write(&mut journal, 1, NOW, &user(kept.len())));
        assert!(kept.len() < 100);
    }
    assert!(kept.len() > 60);
    for kind in (2..9).map(kind_of) {
        for id in 0..300 {
            write(&mut journal, 1, NOW, &content(kind, &format!("{kind:?}{id}"), 4000));
        }
    }
    assert!(journal.size() <= AUTHOR_SIZE_MAX);
    assert!(kept.iter().all(|event| journal.entry(&event.key()).is_some()));
    assert!(journal.find("Exec299").is_some() && journal.find("Exec0").is_none());
    assert!(journal.has_space_for(&sign(&journal, 1, NOW.after(days(2)), &user(0))));
}

#[test]
fn file_stays_small_and_old_events_leave_it_for_good() {
    let mut member = Member::new(1);
    let mut late = Member::new(2);
    let mut own = Journal::default();
    for burst in 0..40 {
        let event = |id| content(EventKind::Exec, &format!("{burst}-{id}"), 4000);
        member.store.add((0..25).map(|id| write(&mut own, 1, NOW, &event(id))).collect()).unwrap();
        assert!(member.file().len() < AUTHOR_SIZE_MAX * 3 / 2);
    }
    member.write(NOW.after(days(2)), &content(EventKind::Note, "young", 1));
    late.pull(&mut member, retention_cutoff(NOW), usize::MAX);
    member.store.expire(retention_cutoff(NOW.after(days(30)))).unwrap();
    assert!(member.ids().len() > 200);
    let cutoff = retention_cutoff(NOW.after(days(31)));
    member.store.expire(cutoff).unwrap();
    assert!(member.file().len() < 200);
    assert_eq!(member.pull(&mut late, cutoff, usize::MAX), 0, "the other's clock is behind");
    assert_eq!(member.ids(), ["young"]);
    // One small event is too little waste to cause a rewrite by itself.
    member.store.expire(NOW.after(days(3))).unwrap();
    assert_eq!(member.file().len(), 0);
}

#[test]
fn torn_write_costs_only_itself_and_damage_only_its_record() {
    let mut member = Member::new(1);
    for id in ["a", "b", "c"] {
        member.write(NOW, &content(EventKind::Note, id, 1));
    }
    let file = member.file();
    for missing in [1, 60, file.len() / 3 - 1] {
        member.restart_with(&file[..file.len() - missing]);
        member.store.check_writable().unwrap();
        member.write(NOW, &content(EventKind::Note, "d", 1));
        member.store.check_writable().unwrap();
        member.restart_with(&member.file());
        assert_eq!(member.ids(), ["a", "b", "d"]);
        assert!(!member.store.take_damage());
    }
    let mut damaged = file.clone();
    damaged[file.len() / 2] ^= 1;
    member.restart_with(&damaged);
    assert_eq!(member.ids(), ["a", "c"]);
    assert!(member.store.take_damage());
    // The file is damaged while the agent is running.
    member.restart_with(&file);
    fs::write(member.path(), damaged).unwrap();
    assert_eq!(member.ids(), ["a", "c"]);
    assert!(member.store.take_damage() && member.store.journal().count() == 2);
}

#[test]
fn event_that_the_disk_refuses_is_not_in_the_journal() {
    let mut member = Member::new(1);
    std::os::unix::fs::symlink("/dev/full", member.path()).unwrap();
    let event = sign(member.store.journal(), 1, NOW, &content(EventKind::Note, "a", 1));
    assert!(
        member.store.add(vec![event.clone()]).is_err() && member.store.check_writable().is_err()
    );
    assert_eq!(member.store.journal().count(), 0);
    fs::remove_file(member.path()).unwrap();
    member.store.add(vec![event]).unwrap();
    assert_eq!(member.ids(), ["a"]);
}

/// Applies `change` to the signed part of `event`, signs the result with key 1, and returns it as a
/// message.
fn changed(event: &SignedEvent, change: impl Fn(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = event.bytes()[..event.bytes().len() - 64].to_vec();
    change(&mut bytes);
    let message = [cluster().as_bytes().as_slice(), &bytes].concat();
    bytes.extend(key(1).sign(SigningDomain::Journal, &message).to_bytes());
    [&u16::try_from(bytes.len()).unwrap().to_le_bytes()[..], &bytes].concat()
}

#[test]
fn forged_oversized_and_foreign_events_are_refused_and_those_of_newer_versions_kept() {
    let journal = Journal::default();
    let note = content(EventKind::Note, "a", 1);
    let screen =
        |message: &[u8]| journal.verify_events(message, cluster(), retention_cutoff(NOW), writer);
    let good = sign(&journal, 1, NOW, &note);
    let other_cluster = ClusterId::derive(2, &"test".parse().unwrap());
    let events = [
        SignedEvent::sign(&key(2), cluster(), &good.header, &note).unwrap(),
        SignedEvent::sign(&key(1), other_cluster, &good.header, &note).unwrap(),
        sign(&journal, 9, NOW, &note),
        good.clone(),
    ];
    let refused = vec![EventError::Forged, EventError::Forged, EventError::Unauthorized];
    assert_eq!(screen(&encode_events(&events)), (vec![good.clone()], refused));
    let long = changed(&good, |bytes| bytes.extend([0; SIGNED_SIZE_MAX]));
    assert_eq!(screen(&long).1, [EventError::Oversized]);
    let long = content(EventKind::Note, "a", EVENT_SIZE_MAX);
    let signed = SignedEvent::sign(&key(1), cluster(), &good.header, &long);
    assert_eq!(signed, Err(EventError::Oversized));

    let newer = changed(&good, |bytes| {
        bytes[33] = KINDS_MAX - 1;
        bytes.extend(b"a new field");
    });
    let mut member = Member::new(2);
    let mut next = Member::new(3);
    member.store.add(screen(&newer).0).unwrap();
    next.pull(&mut member, retention_cutoff(NOW), usize::MAX);
    assert_eq!(encode_events(&next.events()), newer);
    assert_eq!(next.events()[0].content.kind, EventKind::Unknown);
}

#[test]
fn event_counts_once_and_one_from_the_future_is_not_the_latest() {
    let mut journal = Journal::default();
    let note = |id| content(EventKind::Note, id, 1);
    let future = write(&mut journal, 1, NOW.after(days(365)), &note("future")).key();
    let first = write(&mut journal, 2, NOW, &note("twice")).key();
    let after_arrivals = journal.arrival_count();
    let later = NOW.after(Duration::from_secs(1));
    write(&mut journal, 3, later, &note("twice"));
    let last = write(&mut journal, 1, later, &note("last")).key();
    let all = JournalFilter::default();
    assert_eq!(journal.select(&all, NOW), [future, first, last]);
    for selection in [
        JournalFilter { after_arrivals, ..all },
        JournalFilter { since: Some(later), ..all },
        JournalFilter { limit: Some(1), ..all },
    ] {
        assert_eq!(journal.select(&selection, NOW), [last], "{selection:?}");
    }
    assert_eq!(journal.select(&JournalFilter { kind: Some(EventKind::Exec), ..all }, NOW), []);
}

#[test]
fn user_event_is_due_once_in_order_and_for_a_day() {
    let mut member = Member::new(1);
    let [a, b] = ["a", "b"].map(|id| member.write(NOW, &content(EventKind::User, id, 1)));
    assert!(Journal::default().lacks_earlier(std::slice::from_ref(&b)));
    assert!(!Journal::default().lacks_earlier(&[a.clone(), b.clone()]));
    assert!(!journal_of([&a]).lacks_earlier(std::slice::from_ref(&b)));
    assert_eq!(member.store.journal().next_unhandled(NOW), Some(a.key()));
    member.store.mark_handled("a").unwrap();
    // A clock that was far ahead for a while has dropped both, and then the file is lost.
    member.store.expire(NOW.after(days(1))).unwrap();
    member.restart_with(&[]);
    member.store.add(vec![a, b.clone()]).unwrap();
    assert_eq!(member.store.journal().next_unhandled(NOW.after(days(1))), Some(b.key()));
    assert_eq!(member.store.journal().next_unhandled(NOW.after(days(2))), None);
}

#[test]
fn known_members_count_as_members_whatever_the_clocks_and_latecomers_do_not() {
    let series = SeriesId::new(key(1).node_id(), EventKind::User).unwrap();
    let at = |seconds| NOW.after(Duration::from_secs(seconds));
    let until =
        |now, last| Journal::default().next_event_header(series, at(now), at(last)).members_until;
    assert_eq!(until(100, 90), at(90));
    assert_eq!(until(100, 300), at(300), "the author's clock is behind");
    assert_eq!(until(100, 0), at(40), "the author may not know all members");
    assert_eq!(until(100, 9_000_000), at(700));
}

#[test]
fn decoders_never_panic() {
    let mut journal = Journal::default();
    let event = write(&mut journal, 1, NOW, &content(EventKind::Note, "a", 1));
    let request =
        Journal::default().build_sync_request(&journal.build_sync_summary(), NOW, writer).unwrap();
    let valid = [encode_events(&[event]), journal.build_sync_summary(), request];
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        let position = usize::from(bytes.first().copied().unwrap_or(0));
        let mutated = valid.iter().map(|valid| {
            let rest = valid.get(position + bytes.len()..).unwrap_or_default();
            [&valid[..position.min(valid.len())], bytes, rest].concat()
        });
        for message in mutated.chain([bytes.to_vec()]) {
            assert_eq!(journal.verify_events(&message, cluster(), NOW, writer).0, []);
            let _ = (
                journal.build_sync_request(&message, NOW, writer),
                journal.missing_events(&message),
            );
        }
    });
}
