//! The document against its specification: any order, duplication, loss and partition gives what [`fold`]
//! says.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use raptor_model::identity::testing::key;
use serde_json::{Map, Value, json};

use super::*;
use crate::document::testing::{admission, empty, set, transfer, unset};

/// Every batch whose effect a member has, also those that were replaced since.
type KnownBatches = BTreeMap<BatchId, Batch>;

/// The specification: a change counts unless a newer one exists at its path or above.
fn fold(known: &KnownBatches) -> Value {
    let mut newest: BTreeMap<Vec<String>, (LwwTimestamp, Option<Value>)> = BTreeMap::new();
    for batch in known.values() {
        batch.visit(|path, _, change| {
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
    // Sorted by path: what is above comes first.
    for (path, (stamp, value)) in &newest {
        let Some(value) = value.as_ref().filter(|_| counts(path, stamp)) else { continue };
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

struct Member {
    key: SecretKey,
    document: Document,
    /// What is on disk, or was.
    known: KnownBatches,
    /// What waits for the disk.
    staged: Vec<Batch>,
    disk: (Snapshot, KnownBatches),
    /// Disks of the past.
    images: Vec<(Snapshot, KnownBatches)>,
}

impl Member {
    fn new(number: u64) -> Self {
        let key = key(number);
        let document = empty(&key);
        let disk = (document.snapshot(), KnownBatches::new());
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

    /// The disk takes the first `count` waiting batches and refuses the others.
    fn flush(&mut self, count: usize) {
        let count = count.min(self.staged.len());
        self.document.commit(&self.staged[..count]);
        self.know(self.staged[..count].to_vec());
        if count < self.staged.len() {
            self.document.abort();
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
        self.images.push(std::mem::replace(
            &mut self.disk,
            (self.document.snapshot(), self.known.clone()),
        ));
    }

    fn load(&mut self, (mut snapshot, known): (Snapshot, KnownBatches), seed: usize) {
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
    /// How many waiting batches of a member the disk takes.
    Flush(usize, usize),
    /// Some batches of one member reach another, in any order.
    Push(usize, usize, usize),
    Exchange(usize, usize),
    Crash(usize, usize),
    /// The disk of a member is put back to an older image.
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
    let who = 0..4usize;
    prop_oneof![
        6 => (who.clone(), prop::collection::vec(change(), 1..4))
            .prop_map(|(who, changes)| ScenarioStep::Write(who, changes)),
        3 => (who.clone(), 0..9usize).prop_map(|(who, count)| ScenarioStep::Flush(who, count)),
        3 => (who.clone(), who.clone(), any::<usize>()).prop_map(|(a, b, n)| ScenarioStep::Push(a, b, n)),
        2 => (who.clone(), who.clone()).prop_map(|(a, b)| ScenarioStep::Exchange(a, b)),
        1 => (who.clone(), any::<usize>()).prop_map(|(who, seed)| ScenarioStep::Crash(who, seed)),
        1 => (who, any::<usize>()).prop_map(|(who, seed)| ScenarioStep::Revert(who, seed)),
        2 => (0..200_000u64).prop_map(ScenarioStep::Wait),
    ]
}

fn meet(members: &mut [Member], a: usize, b: usize, now: Timestamp) {
    let (low, high) = members.split_at_mut(a.max(b));
    let (one, other) = (&mut low[a.min(b)], &mut high[0]);
    // Others only get what is on disk.
    let exchanged = transfer(&one.document, &other.document, now);
    let known = (one.known.clone(), other.known.clone());
    for (to, batches, known) in
        [(one, exchanged.to_client, known.1), (other, exchanged.to_server, known.0)]
    {
        to.flush(usize::MAX);
        to.know(known.into_values());
        to.take(batches, now);
    }
}

fn write(member: &mut Member, changes: &[FieldChange], now: Timestamp) {
    let before = (member.document.value(), member.document.digest());
    let written = member.document.write(&member.key, now, "", changes);
    assert_eq!(member.document.digest(), before.1, "others see it before it is on disk");
    let Ok(Some(batch)) = written else {
        assert_eq!(member.document.value(), before.0);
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
    // No disk goes back to before its member was admitted.
    for member in &mut members {
        member.images.clear();
    }
    for step in steps {
        match step {
            ScenarioStep::Flush(who, count) => members[who].flush(count),
            ScenarioStep::Write(who, changes) => {
                // Clocks differ by up to two minutes.
                let skewed = Timestamp::from_millis(now.as_millis() + who as u64 * 40_000);
                write(&mut members[who], &changes, skewed);
            }
            ScenarioStep::Push(from, to, seed) => {
                let mut batches: Vec<Batch> = members[from].document.batches().cloned().collect();
                let count = batches.len();
                batches.rotate_left(seed % count);
                batches.truncate(seed % 3 + 1);
                members[to].flush(usize::MAX);
                members[to].know(batches.clone());
                members[to].take(batches, now);
            }
            ScenarioStep::Exchange(a, b) if a != b => meet(&mut members, a, b, now),
            ScenarioStep::Exchange(..) => {}
            ScenarioStep::Crash(who, seed) => {
                let disk = members[who].disk.clone();
                members[who].load(disk, seed);
            }
            ScenarioStep::Revert(who, seed) => {
                let count = members[who].images.len();
                if let Some(image) = members[who].images.get(seed % count.max(1)).cloned() {
                    members[who].load(image, seed);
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

/// Number of random histories: 1,000, or what `RAPTOR_DOCUMENT_HISTORIES` says (`just simulate`).
fn histories() -> u32 {
    let asked = std::env::var("RAPTOR_DOCUMENT_HISTORIES").ok();
    asked.and_then(|count| count.parse().ok()).unwrap_or(1_000)
}

/// Each core tries a share of them.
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
