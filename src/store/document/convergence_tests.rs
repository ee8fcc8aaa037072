//! Tests the document against its specification: after any reordering, duplication, loss and
//! partition, it equals what [`fold`] computes.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use raptor_model::identity::testing::key;
use serde_json::{Map, Value, json};

use super::*;
use crate::document::testing::{admission, empty, set, transfer, unset};

/// Every batch that a member has applied, including those that have since been replaced.
type KnownBatches = BTreeMap<BatchId, Batch>;

/// Computes the document by its specification: a change is in effect unless a newer change exists
/// at its path or above.
fn fold(known: &KnownBatches) -> Value {
    let mut newest: BTreeMap<Vec<String>, (LwwTimestamp, Option<Value>)> = BTreeMap::new();
    for batch in known.values() {
        batch.for_each_change(|path, _, change| {
            let path = path.iter().map(|key| (*key).to_owned()).collect();
            let value = change.value.map(|value| serde_json::from_str(value).unwrap());
            let new = (LwwTimestamp::of(batch, &change), value);
            let old = newest.entry(path).or_insert_with(|| new.clone());
            if old.0 < new.0 {
                *old = new;
            }
        });
    }
    let counts = |path: &[String], stamp: &LwwTimestamp| {
        (1..path.len())
            .all(|depth| newest.get(&path[..depth]).is_none_or(|above| above.0 <= *stamp))
    };
    let mut tree = json!({});
    // The map is sorted by path, so ancestors come first.
    for (path, (stamp, value)) in &newest {
        if !counts(path, stamp) {
            continue;
        }
        let Some(value) = value else { continue };
        let (last, parents) = path.split_last().unwrap();
        let mut here = &mut tree;
        for key in parents {
            here = here.as_object_mut().unwrap().entry(key.clone()).or_insert(Value::Null);
            if !here.is_object() {
                *here = Value::Object(Map::new());
            }
        }
        here.as_object_mut().unwrap().insert(last.clone(), value.clone());
    }
    tree
}

/// The content of a member's disk at one moment.
#[derive(Clone)]
struct DiskImage {
    snapshot: Snapshot,
    known: KnownBatches,
}

struct Member {
    key: SecretKey,
    document: Document,
    /// The batches that are or were on disk.
    known: KnownBatches,
    /// The batches that have been applied but not saved.
    staged: Vec<Batch>,
    disk: DiskImage,
    /// The earlier contents of the disk.
    images: Vec<DiskImage>,
}

impl Member {
    fn new(number: u64) -> Self {
        let key = key(number);
        let document = empty(&key);
        let disk = DiskImage { snapshot: document.snapshot(), known: KnownBatches::new() };
        Self {
            key,
            document,
            known: KnownBatches::new(),
            staged: Vec::new(),
            disk,
            images: Vec::new(),
        }
    }

    fn take(&mut self, batches: Vec<Batch>, now: Timestamp) {
        let received = self.document.receive(batches, now);
        assert!(received.refused.is_empty(), "{:?}", received.refused);
        self.staged.extend(received.batches);
        self.flush(usize::MAX);
    }

    /// Saves the first `count` staged batches, and simulates a disk failure for the others.
    fn flush(&mut self, count: usize) {
        let count = count.min(self.staged.len());
        self.document.commit(&self.staged[..count]);
        self.know(self.staged[..count].to_vec());
        if count < self.staged.len() {
            self.document.roll_back_unsaved();
        }
        self.staged.clear();
        self.save();
        self.check();
    }

    fn know(&mut self, batches: impl IntoIterator<Item = Batch>) {
        self.known.extend(batches.into_iter().map(|batch| (batch.id(), batch)));
    }

    fn check(&self) {
        let mut all = self.known.clone();
        all.extend(self.staged.iter().map(|batch| (batch.id(), batch.clone())));
        assert_eq!(self.document.value(), fold(&all));
    }

    fn save(&mut self) {
        let image = DiskImage { snapshot: self.document.snapshot(), known: self.known.clone() };
        self.images.push(std::mem::replace(&mut self.disk, image));
    }

    /// Restarts the member from `image`, whose batches are reordered according to `seed`.
    fn load(&mut self, image: DiskImage, seed: usize) {
        let DiskImage { mut snapshot, known } = image;
        let count = snapshot.batches.len().max(1);
        snapshot.batches.rotate_left(seed % count);
        if seed.is_multiple_of(2) {
            snapshot.batches.reverse();
        }
        self.document = empty(&self.key);
        self.document.load(snapshot);
        self.known = known;
        self.staged.clear();
        self.check();
    }
}

#[derive(Debug, Clone)]
enum ScenarioStep {
    Write(usize, Vec<FieldChange>),
    /// A member saves this many of its staged batches, and fails to save the rest.
    Flush(usize, usize),
    /// Some batches of one member reach another, in any order.
    Push(usize, usize, usize),
    Exchange(usize, usize),
    Crash(usize, usize),
    /// A member's disk is reset to an older image.
    Revert(usize, usize),
    Wait(u64),
}

fn change() -> impl Strategy<Value = FieldChange> {
    let paths = vec![
        "config",
        "config.u",
        "config.u.k",
        "config.u.k.z",
        "config.u.l",
        "machines.r1",
        "machines.r1.x",
        "machines.r1.y.p",
        "machines.r2",
        "machines.r2.y",
    ];
    let values = vec![
        None,
        None,
        Some(json!(1)),
        Some(json!(2)),
        Some(json!(null)),
        Some(json!([{"a": 1.5}])),
        Some(json!({})),
        Some(json!({"k": 3})),
        Some(json!({"k": {"z": 4}, "y": {"p": 5}})),
    ];
    (prop::sample::select(paths), prop::sample::select(values)).prop_map(
        |(path, value)| match value {
            Some(value) => set(path, value),
            None => unset(path),
        },
    )
}

fn step() -> impl Strategy<Value = ScenarioStep> {
    let member_index = 0..4usize;
    prop_oneof![
        6 => (member_index.clone(), prop::collection::vec(change(), 1..4))
            .prop_map(|(member_index, changes)| ScenarioStep::Write(member_index, changes)),
        3 => (member_index.clone(), 0..9usize).prop_map(|(member_index, count)| ScenarioStep::Flush(member_index, count)),
        3 => (member_index.clone(), member_index.clone(), any::<usize>()).prop_map(|(a, b, n)| ScenarioStep::Push(a, b, n)),
        2 => (member_index.clone(), member_index.clone()).prop_map(|(a, b)| ScenarioStep::Exchange(a, b)),
        1 => (member_index.clone(), any::<usize>()).prop_map(|(member_index, seed)| ScenarioStep::Crash(member_index, seed)),
        1 => (member_index, any::<usize>()).prop_map(|(member_index, seed)| ScenarioStep::Revert(member_index, seed)),
        2 => (0..200_000u64).prop_map(ScenarioStep::Wait),
    ]
}

fn meet(members: &mut [Member], a: usize, b: usize, now: Timestamp) {
    let (low, high) = members.split_at_mut(a.max(b));
    let client = &mut low[a.min(b)];
    let server = &mut high[0];

    // Other members only get what is on disk.
    let exchanged = transfer(&client.document, &server.document, now);
    let client_known = client.known.clone();
    let server_known = server.known.clone();
    for (to, batches, known) in
        [(client, exchanged.to_client, server_known), (server, exchanged.to_server, client_known)]
    {
        to.flush(usize::MAX);
        to.know(known.into_values());
        to.take(batches, now);
    }
}

fn write(member: &mut Member, changes: &[FieldChange], now: Timestamp) {
    let value_before = member.document.value();
    let digest_before = member.document.digest();
    let written = member.document.write(&member.key, now, "", changes);
    assert_eq!(member.document.digest(), digest_before, "others see it before it is on disk");
    let Ok(Some(batch)) = written else {
        assert_eq!(member.document.value(), value_before);
        return;
    };
    member.staged.push(batch);
    member.check();
    if let [FieldChange::Set { path, value }] = changes {
        assert_eq!(member.document.get(path).as_ref(), Some(value), "the write has no effect");
    }
}

fn run(steps: Vec<ScenarioStep>) {
    let mut members: Vec<Member> = (1..=4).map(Member::new).collect();
    let mut now = Timestamp::from_millis(1_797_568_177_000);
    let admissions: Vec<FieldChange> =
        members.iter().map(|member| admission(member.key.node_id())).collect();
    write(&mut members[0], &admissions, now);
    members[0].flush(1);
    for other in 1..4 {
        meet(&mut members, 0, other, now);
    }
    // No disk is reset to a state from before its member was admitted.
    for member in &mut members {
        member.images.clear();
    }
    for step in steps {
        match step {
            ScenarioStep::Flush(member_index, count) => members[member_index].flush(count),
            ScenarioStep::Write(member_index, changes) => {
                // Clocks differ by up to two minutes.
                let skewed = Timestamp::from_millis(now.as_millis() + member_index as u64 * 40_000);
                write(&mut members[member_index], &changes, skewed);
            }
            ScenarioStep::Push(from, to, seed) => {
                let mut batches: Vec<Batch> =
                    members[from].document.saved_batches().cloned().collect();
                let count = batches.len();
                batches.rotate_left(seed % count);
                batches.truncate(seed % 3 + 1);
                members[to].flush(usize::MAX);
                members[to].know(batches.clone());
                members[to].take(batches, now);
            }
            ScenarioStep::Exchange(a, b) if a != b => meet(&mut members, a, b, now),
            ScenarioStep::Exchange(..) => {}
            ScenarioStep::Crash(member_index, seed) => {
                let disk = members[member_index].disk.clone();
                members[member_index].load(disk, seed);
            }
            ScenarioStep::Revert(member_index, seed) => {
                let count = members[member_index].images.len();
                if let Some(image) = members[member_index].images.get(seed % count.max(1)).cloned()
                {
                    members[member_index].load(image, seed);
                }
            }
            ScenarioStep::Wait(millis) => now = Timestamp::from_millis(now.as_millis() + millis),
        }
    }
    for member in &mut members {
        member.flush(usize::MAX);
    }
    for _ in 0..2 {
        (1..4).for_each(|other| meet(&mut members, 0, other, now));
    }
    for member in &members {
        assert_eq!(member.document.value(), fold(&members[0].known));
        assert_eq!(member.document.digest(), members[0].document.digest());
    }
}

/// Returns the number of random histories to test: 1,000, or the value of
/// `RAPTOR_DOCUMENT_HISTORIES` (see `just simulate`).
fn histories() -> u32 {
    let asked = std::env::var("RAPTOR_DOCUMENT_HISTORIES").ok();
    asked.and_then(|count| count.parse().ok()).unwrap_or(1_000)
}

/// Runs random sequences of writes and faults on all CPU cores, and compares the documents with the
/// specification.
#[test]
fn every_history_gives_what_the_specification_says() {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let cases = histories().div_ceil(u32::try_from(threads).unwrap());
    let share = || {
        let config =
            ProptestConfig { source_file: Some(file!()), ..ProptestConfig::with_cases(cases) };
        let result = TestRunner::new(config).run(&prop::collection::vec(step(), 1..25), |steps| {
            run(steps);
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("{error}"));
    };
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(share))));
}
