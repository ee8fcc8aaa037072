//! Helpers for tests of the document and its users.

#![allow(clippy::unwrap_used, reason = "helpers of tests report failures by panicking")]

use raptor_model::sections::MEMBERS_SECTION;
use raptor_model::{FieldChange, FieldPath, Genesis, Json, NodeId, SecretKey, Timestamp};
use serde_json::Value;

use crate::document::Document;
use crate::document::batch::{Batch, UnsignedBatch, UnsignedChange};
use crate::document::batch_sync::{BatchReceiver, encode_batch_frames};
use crate::document::clock::Hlc;

pub use raptor_model::identity::testing::key;

/// Returns the genesis of a test cluster that `founder` has founded.
pub fn genesis(founder: &SecretKey) -> Genesis {
    Genesis { founder: founder.node_id(), nonce: 1, name: "test".parse().unwrap() }
}

/// Returns the empty document of the member `me` in the cluster that `key(1)` founded.
pub fn empty(me: &SecretKey) -> Document {
    Document::new(genesis(&key(1)), me.node_id())
}

pub fn set(path: &str, value: impl Into<Value>) -> FieldChange {
    FieldChange::Set { path: path.parse().unwrap(), value: value.into() }
}

pub fn unset(path: &str) -> FieldChange {
    FieldChange::Unset { path: path.parse().unwrap() }
}

/// Returns the change that adds `node` as a full member.
pub fn admission(node: NodeId) -> FieldChange {
    let path = FieldPath::from_keys([MEMBERS_SECTION.to_owned(), node.to_string()]).unwrap();
    let added_at = Timestamp::from_millis(0);
    let value =
        serde_json::json!({"name": "m", "role": "full", "endpoints": [], "added_at": added_at});
    FieldChange::Set { path, value }
}

/// Writes and commits `changes` at `seconds` after 1970. Returns `None` if they make no difference.
pub fn write_at(
    document: &mut Document,
    key: &SecretKey,
    seconds: u64,
    changes: &[FieldChange],
) -> Option<Batch> {
    let now = Timestamp::from_millis(seconds * 1000);
    let batch = document.write(key, now, "test", changes).unwrap()?;
    document.commit(std::slice::from_ref(&batch));
    Some(batch)
}

/// Writes and commits `changes` at a fixed time. Returns `None` if they make no difference.
pub fn write(document: &mut Document, key: &SecretKey, changes: &[FieldChange]) -> Option<Batch> {
    write_at(document, key, 1, changes)
}

/// Applies all committed batches of `from` to `to`, and commits them.
pub fn sync(from: &Document, to: &mut Document) {
    let received =
        to.receive(from.saved_batches().cloned().collect(), Timestamp::from_millis(1 << 47));
    assert_eq!((received.refused, received.ahead), (Vec::new(), 0));
    to.commit(&received.batches);
}

/// Returns a signed batch at `time` with one arbitrary change. `previous` is the time of the
/// author's previous batch.
pub fn draft(key: &SecretKey, previous: Hlc, time: Hlc) -> Batch {
    let value = Some(Json::from_checked("1"));
    let change = UnsignedChange { value, birth: time, saw: None };
    let changes = vec![(vec!["config".to_owned()], change)];
    let draft = UnsignedBatch { time, previous, changes, ..UnsignedBatch::default() };
    Batch::sign(&draft, genesis(key).cluster_id(), key).unwrap()
}

/// The batches that a sync has transferred in each direction.
pub struct Exchanged {
    pub to_client: Vec<Batch>,
    pub to_server: Vec<Batch>,
    /// The number of bytes that were sent in addition to the batches.
    pub overhead: usize,
}

/// Runs the sync protocol between two documents, and returns the transferred batches without
/// applying them.
pub fn transfer(client: &Document, server: &Document, now: Timestamp) -> Exchanged {
    let offer = client.build_sync_offer(now);
    let summary = server.build_sync_summary(&offer, now, 7).unwrap();
    if summary.is_empty() {
        return Exchanged { to_client: vec![], to_server: vec![], overhead: offer.len() };
    }
    let request = client.build_sync_request(&summary).unwrap();
    let response = server.respond_to_sync(&request.message).unwrap();
    let wanted = client.requested_batches(&response.wanted).unwrap();
    let carry = |batches: &[Batch]| {
        let mut incoming = BatchReceiver::default();
        let more: Vec<bool> =
            encode_batch_frames(batches).map(|frame| incoming.add(&frame).unwrap()).collect();
        assert!(more.iter().rev().skip(1).all(|more| *more) && more.last() == Some(&false));
        incoming.into_batches()
    };
    let overhead = offer.len() + summary.len() + request.message.len() + response.wanted.len();
    Exchanged { to_client: carry(&response.batches), to_server: carry(&wanted), overhead }
}

/// Syncs two documents, and commits what each side receives. Returns the number of bytes sent in
/// addition to the batches.
pub fn exchange(client: &mut Document, server: &mut Document, now: Timestamp) -> usize {
    let exchanged = transfer(client, server, now);
    for (to, batches) in [(server, exchanged.to_server), (client, exchanged.to_client)] {
        let received = to.receive(batches, now);
        assert_eq!((received.refused, received.ahead), (Vec::new(), 0));
        to.commit(&received.batches);
    }
    exchanged.overhead
}

/// Returns the keys and the equal documents of `count` members, which are all admitted.
pub fn cluster(count: u64) -> Vec<(SecretKey, Document)> {
    let keys: Vec<SecretKey> = (1..=count).map(key).collect();
    let mut members: Vec<(SecretKey, Document)> =
        keys.iter().map(|key| (key.clone(), empty(key))).collect();
    let admissions: Vec<FieldChange> = keys.iter().map(|key| admission(key.node_id())).collect();
    write(&mut members[0].1, &keys[0], &admissions).unwrap();
    let (first, others) = members.split_at_mut(1);
    for (_, document) in others {
        sync(&first[0].1, document);
    }
    members
}

/// Returns the key and the document of each of two admitted members.
pub fn pair() -> (SecretKey, Document, SecretKey, Document) {
    let mut both = cluster(2);
    let (second_key, second) = both.pop().unwrap();
    let (first_key, first) = both.pop().unwrap();
    (first_key, first, second_key, second)
}

pub fn at(seconds: u64) -> Timestamp {
    Timestamp::from_millis(seconds * 1000)
}

/// Syncs two documents, and asserts that they are equal afterwards.
pub fn meet(a: &mut Document, b: &mut Document) {
    exchange(a, b, at(1 << 30));
    assert_eq!((a.value(), a.digest()), (b.value(), b.digest()));
}
