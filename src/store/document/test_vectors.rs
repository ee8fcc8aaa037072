//! Checks the document against `tests/vectors/document.json`, which has test vectors for other
//! implementations.

use raptor_model::identity::testing::key;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::*;
use crate::document::batch::UnsignedChange;
use crate::document::testing::genesis;

const VECTORS: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/vectors/document.json"));

#[derive(Deserialize)]
struct TestVectors {
    histories: Vec<HistoryVector>,
    batches: Vec<EncodingVector>,
    refused: Vec<InvalidVector>,
}

/// A set of writes, and the document that results from applying them in any order.
#[derive(Deserialize)]
struct HistoryVector {
    writes: Vec<VectorWrite>,
    value: Value,
}

#[derive(Deserialize)]
struct VectorWrite {
    /// The author's number, from 1. Authors with higher numbers have greater keys.
    author: usize,
    /// The time of the write, in milliseconds since 1970.
    time: u64,
    changes: Vec<WriteChange>,
}

#[derive(Deserialize)]
struct WriteChange {
    path: Vec<String>,
    /// The new value, or `None` for a deletion.
    #[serde(default, deserialize_with = "present")]
    value: Option<Value>,
    birth: u64,
}

/// A signed batch and what it contains.
#[derive(Deserialize)]
struct EncodingVector {
    hex: String,
    id: String,
    time: u64,
    previous: u64,
    note: String,
    changes: Vec<(Vec<String>, Option<Value>)>,
}

/// An encoded batch that every implementation must reject.
#[derive(Deserialize)]
struct InvalidVector {
    hex: String,
    why: String,
}

fn present<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

fn vectors() -> TestVectors {
    serde_json::from_str(VECTORS).unwrap()
}

fn unhex(text: &str) -> Vec<u8> {
    data_encoding::HEXLOWER.decode(text.as_bytes()).unwrap()
}

#[test]
fn any_order_gives_the_value_of_the_vectors() {
    let mut keys: Vec<SecretKey> = (1..=3).map(key).collect();
    keys.sort_by_key(SecretKey::node_id);
    let hlc = |millis: u64| Hlc::at(Timestamp::from_millis(millis));
    for (index, history) in vectors().histories.iter().enumerate() {
        let sign = |write: &VectorWrite| {
            let change = |change: &WriteChange| {
                let value = change.value.as_ref().map(Json::from);
                (change.path.clone(), UnsignedChange { value, birth: hlc(change.birth), saw: None })
            };
            let mut changes: Vec<_> = write.changes.iter().map(change).collect();
            changes.sort_by(|(left, _), (right, _)| left.cmp(right));
            let draft =
                UnsignedBatch { time: hlc(write.time), changes, ..UnsignedBatch::default() };
            Batch::sign(&draft, genesis(&key(1)).cluster_id(), &keys[write.author - 1]).unwrap()
        };
        let mut batches: Vec<Batch> = history.writes.iter().map(sign).collect();
        for turn in 0..batches.len() {
            let mut merged = MergedTree::default();
            for batch in &batches {
                merged.apply(batch);
            }
            let json = merged.json(merged.nodes_along::<&str>(&[])[0]);
            let value =
                json.map_or(Value::Object(Map::new()), |text| serde_json::from_str(&text).unwrap());
            assert_eq!(value, history.value, "history {index}");
            batches.rotate_left(1);
            if turn % 2 == 0 {
                batches.reverse();
            }
        }
    }
}

#[test]
fn batches_have_the_bytes_of_the_vectors() {
    let cluster = genesis(&key(1)).cluster_id();
    for expected in vectors().batches {
        let batch = Batch::decode(&unhex(&expected.hex)).unwrap();
        assert!(batch.is_signed_by(key(1).node_id(), cluster));
        assert_eq!(batch.id().to_string(), expected.id);
        assert_eq!(
            (batch.time().0, batch.previous_batch_time().0),
            (expected.time, expected.previous)
        );
        assert_eq!(batch.note(), expected.note);
        let mut changes = Vec::new();
        batch.for_each_change(|path, _, change| {
            let path = path.iter().map(|key| (*key).to_owned()).collect();
            changes.push((path, change.value.map(|value| serde_json::from_str(value).unwrap())));
        });
        assert_eq!(changes, expected.changes);
    }
    for refused in vectors().refused {
        assert!(Batch::decode(&unhex(&refused.hex)).is_err(), "{}", refused.why);
    }
}
