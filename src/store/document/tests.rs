//! Tests how the document merges, rejects, stages and re-dates writes.

use raptor_model::FieldChangeError;
use raptor_model::identity::testing::key;
use serde_json::{Value, json};

use super::*;
use crate::document::batch::BatchError;
use crate::document::testing::{
    admission, at, cluster, draft, empty, exchange, genesis, meet, pair, set, sync, unset, write,
    write_at,
};

#[test]
fn concurrent_writes_to_one_object_are_merged() {
    let (key_a, mut a, key_b, mut b) = pair();
    write(&mut a, &key_a, &[set("config.mesh", json!({"rings": 4, "deep": {"x": 1}}))]);
    write(&mut b, &key_b, &[set("config.mesh", json!({"listen": ":1", "deep": {"y": 2}}))]);
    meet(&mut a, &mut b);
    let expected = json!({"mesh": {"rings": 4, "listen": ":1", "deep": {"x": 1, "y": 2}}});
    assert_eq!(a.config_layer(), expected);
}

#[test]
fn the_later_write_wins_however_many_the_other_made() {
    let (key_a, mut a, key_b, mut b) = pair();
    for index in 0..9 {
        write_at(&mut a, &key_a, 100 + index, &[set("config.other", index)]);
    }
    write_at(&mut a, &key_a, 110, &[set("config.answer", "old")]);
    write_at(&mut b, &key_b, 111, &[set("config.answer", "new")]);
    meet(&mut a, &mut b);
    assert_eq!(a.config_layer()["answer"], "new");
}

#[test]
fn a_write_that_knows_another_wins_also_with_a_slow_clock() {
    let (key_a, mut a, key_b, mut b) = pair();
    write_at(&mut a, &key_a, 1_000, &[set("config.k", 1)]);
    meet(&mut a, &mut b);
    write_at(&mut b, &key_b, 5, &[set("config.k", 2)]);
    meet(&mut a, &mut b);
    assert_eq!(a.config_layer(), json!({"k": 2}));
}

#[test]
fn deletions_win_over_older_changes_and_newer_changes_over_deletions() {
    for (late, expected) in [(105, json!({"rules": {"web": {"min": 1}}})), (95, json!({}))] {
        let (key_a, mut a, key_b, mut b) = pair();
        write_at(&mut a, &key_a, 50, &[set("config.rules", json!({"default": {"min": 3}}))]);
        meet(&mut a, &mut b);
        write_at(&mut a, &key_a, 100, &[unset("config.rules")]);
        write_at(&mut b, &key_b, late, &[set("config.rules.web", json!({"min": 1}))]);
        meet(&mut a, &mut b);
        assert_eq!(a.config_layer(), expected);
    }
}

#[test]
fn a_removed_machine_does_not_come_back_with_a_later_change_to_it() {
    let (key_a, mut a, key_b, mut b) = pair();
    write_at(&mut a, &key_a, 50, &[set("machines.7f", json!({"state": "made", "name": "web"}))]);
    meet(&mut a, &mut b);
    write_at(&mut a, &key_a, 100, &[unset("machines.7f")]);
    write_at(&mut b, &key_b, 105, &[set("machines.7f.state", "running")]);
    meet(&mut a, &mut b);
    assert_eq!(a.get(&"machines".parse().unwrap()), None);
}

#[test]
fn an_object_goes_with_its_last_key_unless_it_was_set_empty() {
    let (key_a, mut a, ..) = pair();
    write(
        &mut a,
        &key_a,
        &[set("config.k.x", 1), set("config.e", json!({})), set("config.e.x", 1)],
    );
    write(&mut a, &key_a, &[unset("config.k.x"), unset("config.e.x")]);
    assert_eq!(a.config_layer(), json!({"e": {}}));
}

#[test]
fn setting_an_object_replaces_it() {
    let (key_a, mut a, ..) = pair();
    write(&mut a, &key_a, &[set("config.k", json!({"old": {"x": 1}, "same": 1}))]);
    let new = json!({"same": 1, "n": null, "e": {}, "f": 1.5});
    write(&mut a, &key_a, &[set("config.k", new.clone())]);
    assert_eq!(a.config_layer(), json!({"k": new}));
    write(&mut a, &key_a, &[set("config.k", 7)]);
    write(&mut a, &key_a, &[set("config.k", json!({"fresh": [1, {"a": null}]}))]);
    assert_eq!(a.config_layer(), json!({"k": {"fresh": [1, {"a": null}]}}));
}

#[test]
fn changes_of_one_write_build_on_each_other() {
    let (key_a, mut a, ..) = pair();
    write(
        &mut a,
        &key_a,
        &[set("config.a", json!({"x": 1})), unset("config.a"), set("config.a.y", 2)],
    );
    assert_eq!(a.config_layer(), json!({"a": {"y": 2}}));
    assert!(write(&mut a, &key_a, &[set("config.a.y", 2), unset("config.b")]).is_none());
    write(&mut a, &key_a, &[set("config.a", Value::Null)]);
    write(&mut a, &key_a, &[set("config.a.z", 3)]);
    assert_eq!(a.config_layer(), json!({"a": {"z": 3}}));
}

#[test]
fn a_refused_write_leaves_no_trace() {
    let (key_a, mut a, ..) = pair();
    write(&mut a, &key_a, &[set("config.a", 1)]);
    let before = (a.value(), a.digest());
    let changes = [set("config.b", 2), set("config.a.c", 3)];
    let error = a.write(&key_a, at(0), "", &changes).unwrap_err();
    assert!(
        matches!(error, DocumentError::Change(FieldChangeError::NotAnObject { .. })),
        "{error}"
    );
    let error = a.write(&key_a, at(0), "", &[set("config.big", "x".repeat(1 << 20))]).unwrap_err();
    assert!(matches!(error, DocumentError::Batch(BatchError::TooLarge(_))), "{error}");
    assert!(a.write(&key(9), at(0), "", &changes).is_err());
    // The write cannot be saved to disk.
    let refused = a.write(&key_a, at(0), "", &[set("config.a", 5)]).unwrap().unwrap();
    a.write(&key_a, at(0), "", &[admission(key(9).node_id())]).unwrap().unwrap();
    a.roll_back_unsaved();
    assert_eq!((a.value(), a.digest()), before);
    assert!(!a.is_admitted(key(9).node_id()) && !a.has_unsaved_batches());
    assert_ne!(a.write(&key_a, at(0), "", &[set("config.a", 5)]).unwrap().unwrap(), refused);
}

#[test]
fn nobody_else_gets_what_is_not_on_disk() {
    let (key_a, mut a, _, mut b) = pair();
    write(&mut a, &key_a, &[set("config.a", 1), set("config.k", json!({"x": 1}))]);
    meet(&mut a, &mut b);
    let digest_before = a.digest();
    let steps = [
        vec![set("config.a", json!({"b": 1})), unset("config.k")],
        vec![set("config.a.c", 2)],
        vec![unset("config.a.b"), set("config.k", json!({"y": 3}))],
    ];
    let staged: Vec<Batch> =
        steps.iter().map(|changes| a.write(&key_a, at(0), "", changes).unwrap().unwrap()).collect();
    assert!(a.write(&key_a, at(0), "", &[set("config.a.c", 2)]).unwrap().is_none());
    assert_eq!(a.digest(), digest_before);
    assert_eq!(exchange(&mut b, &mut a, at(9)), 40);
    assert_eq!(a.commit(&staged[..1]).entries.len(), 1);
    assert!(a.has_unsaved_batches());
    meet_staged(&a, &mut b, &json!({"a": {"b": 1}}));
    a.roll_back_unsaved();
    assert_eq!(a.config_layer(), json!({"a": {"b": 1}}));
    assert_eq!((a.digest(), a.has_unsaved_batches()), (b.digest(), false));
}

/// Sends the committed batches of `a` to `b`, and asserts that `b` then has the configuration
/// `expected`.
fn meet_staged(a: &Document, b: &mut Document, expected: &Value) {
    sync(a, b);
    assert_eq!((&b.config_layer(), b.digest()), (expected, a.digest()));
}

#[test]
fn numbers_keep_their_digits() {
    let (key_a, mut a, _, mut b) = pair();
    let path: FieldPath = "config.n".parse().unwrap();
    let value = Json::parse("[123456789012345678901234567890, 1.10]").unwrap();
    write(&mut a, &key_a, &[FieldChange::SetExact { path: path.clone(), value: value.clone() }]);
    meet(&mut a, &mut b);
    assert_eq!(b.json(&path), Some(value));
    assert_eq!(b.json(&"config.n.1".parse().unwrap()).unwrap().as_str(), "1.10");
    write(&mut a, &key_a, &[set("config.m", u64::MAX)]);
    assert_eq!(a.config_layer()["m"], u64::MAX);
}

#[test]
fn writes_of_an_unknown_author_wait_until_it_is_admitted() {
    let (key_a, mut a, ..) = pair();
    let stranger = key(9);
    let mut theirs = empty(&stranger);
    let mut elsewhere = empty(&key(2));
    sync(&a, &mut elsewhere);
    write(&mut a, &key_a, &[admission(stranger.node_id())]);
    sync(&a, &mut theirs);
    let batch = write(&mut theirs, &stranger, &[set("config.a", 1)]).unwrap();
    assert!(elsewhere.receive(vec![batch], at(9)).batches.is_empty());
    assert_eq!(elsewhere.waiting_count(), 1);
    sync(&a, &mut elsewhere);
    assert_eq!(elsewhere.config_layer(), json!({"a": 1}));
    assert_eq!(elsewhere.waiting_count(), 0);
}

#[test]
fn strangers_have_limited_capacity() {
    let (_, mut a, ..) = pair();
    let batches = (0..1_100).map(|time| draft(&key(9), Hlc(time), Hlc(time + 1)));
    let refused = a.receive(batches.collect(), at(9)).refused.len();
    assert_eq!((a.waiting_count(), refused), (1_024, 76));
    let (.., mut a) = pair();
    let long = "x".repeat(1 << 19);
    let (founder_key, mut founder, ..) = pair();
    write(&mut founder, &founder_key, &[admission(key(9).node_id())]);
    let mut theirs = empty(&key(9));
    sync(&founder, &mut theirs);
    let batches = (0..6).map(|index| {
        write(&mut theirs, &key(9), &[set(&format!("config.k{index}"), long.as_str())]).unwrap()
    });
    let received = a.receive(batches.collect(), at(9));
    assert_eq!((a.waiting_count(), received.refused.len()), (3, 3));
}

#[test]
fn an_evicted_members_late_write_counts_for_all_and_the_next_write_undoes_it() {
    let mut members = cluster(3);
    let [(key_a, a), (key_b, b), (_, c)] = &mut members[..] else { panic!("three members") };
    write_at(a, key_a, 10, &[set(&format!("members.{}.evicted", key_b.node_id()), true)]);
    write_at(b, key_b, 11, &[set("config.late", 1)]);
    exchange(b, c, at(20));
    meet(c, a);
    assert_eq!(a.config_layer(), json!({"late": 1}));
    assert!(Records::read(a).members[&key_b.node_id()].evicted);
    write_at(a, key_a, 12, &[unset("config.late")]);
    meet(a, c);
    meet(b, a);
    assert_eq!(b.config_layer(), json!({}));
}

#[test]
fn forged_and_foreign_batches_are_refused() {
    let (key_a, mut a, _, mut b) = pair();
    let batch = write(&mut a, &key_a, &[set("config.a", 1)]).unwrap();
    let mut bytes = batch.bytes().to_vec();
    let last = bytes.len() - 1;
    bytes[last] = b'2';
    let forged = Batch::decode(&bytes).unwrap();
    let other = Genesis { nonce: 2, ..genesis(&key_a) };
    let mut foreign = Document::new(other, key_a.node_id());
    let foreign = write(&mut foreign, &key_a, &[set("config.a", 1)]).unwrap();
    let received = b.receive(vec![forged, foreign, batch], at(9));
    assert_eq!((received.batches.len(), received.refused.len()), (1, 2));
    assert!(matches!(received.refused[0], DocumentError::Forged { .. }));
}

#[test]
fn batches_from_the_future_stay_with_their_author_until_the_clock_is_right() {
    let (key_a, mut a, key_b, mut b) = pair();
    let year = 365 * 24 * 3600;
    write_at(&mut b, &key_b, 99, &[set("config.note", "right")]);
    let batch = write_at(&mut a, &key_a, year, &[set("config.note", "from next year")]).unwrap();
    write_at(&mut a, &key_a, year + 10, &[set("machines.7f", json!({"a": 1}))]);
    write_at(&mut a, &key_a, year + 20, &[set("machines.7f.b", 2), unset("config.note")]);
    assert_eq!(b.receive(vec![batch], at(100)).ahead, 1);
    let offer = a.build_sync_offer(at(year));
    let summary = b.build_sync_summary(&offer, at(100), 1).unwrap();
    assert_eq!(a.build_sync_request(&summary).unwrap().ahead, 2, "the writer is told");
    exchange(&mut a, &mut b, at(100));
    assert_eq!(b.config_layer(), json!({"note": "right"}));

    assert_eq!(a.future_batch_count(at(130)), 2);
    assert!(a.redate_future_batches(&key_a, at(130)).unwrap());
    assert!(!a.redate_future_batches(&key_a, at(130)).unwrap());
    assert!(exchange(&mut a, &mut b, at(130)) > 0);
    assert_eq!((a.value(), a.digest()), (b.value(), b.digest()));
    assert_eq!(b.config_layer(), json!({}));
    assert_eq!(b.get(&"machines".parse().unwrap()), Some(json!({"7f": {"a": 1, "b": 2}})));
    write_at(&mut b, &key_b, 131, &[set("config.note", "later")]);
    write_at(&mut a, &key_a, 132, &[set("config.k", 1)]);
    let received = b.receive(a.saved_batches().cloned().collect(), at(140));
    assert!(received.reverted.is_empty());
}

#[test]
fn members_admitted_by_a_wrong_clock_are_accepted_once_they_date_it_back() {
    let (_, mut a, key_b, mut b) = pair();
    let key_c = key(3);
    let key_d = key(4);
    let year = 365 * 24 * 3600;
    // B admits C while its clock is ahead, and fails. C admits D.
    write_at(&mut b, &key_b, year, &[admission(key_c.node_id())]);
    let mut c = empty(&key_c);
    c.load_saved_batches(&b.saved_batches().cloned().collect::<Vec<_>>());
    write_at(&mut c, &key_c, year + 1, &[admission(key_d.node_id())]);
    let mut d = empty(&key_d);
    d.load_saved_batches(&c.saved_batches().cloned().collect::<Vec<_>>());
    assert!(d.redate_future_batches(&key_d, at(100)).unwrap());
    write_at(&mut d, &key_d, 101, &[set("config.note", "from D")]);
    exchange(&mut a, &mut d, at(110));
    assert_eq!((a.value(), a.digest(), a.waiting_count()), (d.value(), d.digest(), 0));
    assert!(a.is_admitted(key_c.node_id()));
}

#[test]
fn a_member_that_went_back_in_time_is_noticed_and_splits_nothing() {
    let (key_a, mut a, key_b, mut b) = pair();
    let image = a.snapshot();
    write_at(&mut a, &key_a, 10, &[set("config.note", "three")]);
    meet(&mut a, &mut b);
    let mut reverted = empty(&key_a);
    reverted.load(image);
    let batch = write_at(&mut reverted, &key_a, 20, &[set("config.more", "four")]).unwrap();
    assert_eq!(b.receive(vec![batch], at(30)).reverted, [(key_a.node_id(), at(10))].into());
    b.roll_back_unsaved();
    assert_eq!(b.config_layer(), json!({"note": "three"}));
    // The reverted member notices as soon as it receives its own lost writes.
    let received = reverted.receive(b.saved_batches().cloned().collect(), at(30));
    assert!(received.reverted.keys().eq([&key_a.node_id()]));
    reverted.commit(&received.batches);
    meet(&mut reverted, &mut b);
    assert_eq!(b.config_layer(), json!({"note": "three", "more": "four"}));
    write_at(&mut b, &key_b, 40, &[set("config.note", 5)]);
    write_at(&mut reverted, &key_a, 41, &[set("config.note", 6)]);
    let received = b.receive(reverted.saved_batches().cloned().collect(), at(50));
    assert!(received.reverted.is_empty());
}

#[test]
fn who_lost_a_write_is_notified() {
    let (key_a, mut a, key_b, mut b) = pair();
    write_at(&mut a, &key_a, 10, &[set("config.scale", 3)]);
    meet(&mut a, &mut b);
    write_at(&mut a, &key_a, 20, &[set("config.scale", 10)]);
    // This write knows of the first write, but not of the second.
    write_at(&mut b, &key_b, 30, &[set("config.scale", 4)]);
    let received = a.receive(b.saved_batches().cloned().collect(), at(40));
    let lost = a.commit(&received.batches).lost;
    assert_eq!(lost.len(), 1);
    assert_eq!(
        (lost[0].path.to_string().as_str(), lost[0].replaced_by.author),
        ("config.scale", key_b.node_id())
    );
    assert_eq!(lost[0].value.as_ref().unwrap().as_str(), "10");
    assert_eq!((lost[0].write.at, lost[0].replaced_by.at), (at(20), at(30)));
    // A write that knows what it replaces causes no lost update.
    meet(&mut a, &mut b);
    write_at(&mut a, &key_a, 50, &[set("config.scale", 11)]);
    meet(&mut a, &mut b);
    write_at(&mut b, &key_b, 60, &[unset("config")]);
    let received = a.receive(b.saved_batches().cloned().collect(), at(70));
    assert!(a.commit(&received.batches).lost.is_empty());
}

#[test]
fn the_history_shows_a_write_and_reverts_it() {
    let (key_a, mut a, ..) = pair();
    write(&mut a, &key_a, &[set("config.k", json!({"x": 1, "y": 2})), set("config.z", 1)]);
    let before = a.value();
    let changes = [set("config.k", 5), set("config.new", 1), unset("config.z"), set("config.k", 6)];
    let batch = a.write(&key_a, at(5), "why", &changes).unwrap().unwrap();
    let entries = a.commit(std::slice::from_ref(&batch)).entries;
    assert_eq!((entries.len(), entries[0].note.as_str()), (1, "why"));
    assert_eq!(entries[0].id, batch.id().to_string());
    let paths: Vec<&str> = entries[0].changes.iter().map(|change| change.path.as_str()).collect();
    assert_eq!(paths, ["config.k", "config.new", "config.z"]);
    write(&mut a, &key_a, &entries[0].reverting_changes().unwrap());
    assert_eq!(a.value(), before);
    let long = a.write(&key_a, at(6), "", &[set("config.l", "x".repeat(5_000))]).unwrap().unwrap();
    a.commit(&[long]);
    let shorter = a.write(&key_a, at(7), "", &[unset("config.l")]).unwrap().unwrap();
    assert!(a.commit(&[shorter]).entries[0].reverting_changes().is_err());
}

#[test]
fn a_malformed_record_does_not_hide_the_others() {
    let (key_a, mut a, key_b, _) = pair();
    let broken = format!("members.{}", key(7).node_id());
    write(&mut a, &key_a, &[set(&broken, 1), set("members.x", json!({})), set("future.key", 1)]);
    write(&mut a, &key_a, &[set("tickets", json!([]))]);
    let records = Records::read(&a);
    assert_eq!(records.members.len(), 2);
    assert!(records.members.contains_key(&key_b.node_id()));
    assert_eq!(records.malformed.len(), 3);
    assert_eq!(a.get(&"future.key".parse().unwrap()), Some(json!(1)));
}

#[test]
fn superseded_batches_take_no_space() {
    let (key_a, mut a, ..) = pair();
    for index in 0..1_000 {
        write(&mut a, &key_a, &[set("config.counter", index)]);
    }
    assert_eq!(a.len(), 2);
}

#[test]
fn any_signed_content_is_refused_or_merged_the_same_in_either_order() {
    let (key_a, mut a, ..) = pair();
    let valid = write(&mut a, &key_a, &[set("config.a", json!({"b": [1, "x"], "c": 1}))]).unwrap();
    bolero::check!().with_iterations(4000).with_type::<(Vec<u8>, Vec<(u16, u8)>)>().for_each(
        |(tail, flips)| {
            let mut bytes = valid.bytes().to_vec();
            for (position, mask) in flips {
                let position = usize::from(*position) % bytes.len();
                bytes[position] ^= mask;
            }
            // Most tails make the batch undecodable, so half of the cases have none.
            if tail.len() % 2 == 1 {
                bytes.extend_from_slice(tail);
            }
            let Ok(batch) = Batch::decode(&bytes) else { return };
            assert_eq!(batch.bytes(), bytes);

            // Loading skips the signature check, as if the author had signed these bytes.
            let load = |batches: &[Batch]| {
                let mut document = empty(&key_a);
                document.load_saved_batches(batches);
                Records::read(&document);
                document
            };
            let merged = load(&[valid.clone(), batch.clone()]);
            assert_eq!(load(&[batch, valid.clone()]).value(), merged.value());
            assert_eq!(load(&merged.snapshot().batches).value(), merged.value());
        },
    );
}
