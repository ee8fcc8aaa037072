//! Tests the size and the robustness of the messages with which two members sync their documents.

use serde_json::json;

use super::*;
use crate::document::testing::{at, empty, exchange, meet, pair, set, write, write_at};

#[test]
fn one_difference_in_many_batches_is_found_with_few_bytes() {
    let (key_a, mut a, key_b, mut b) = pair();
    let mut previous = Hlc::at(at(2));
    let batches: Vec<Batch> = (0..20_000u64)
        .map(|index| {
            let time = Hlc(previous.0 + 1 + index % 7);
            let value = Some(Json::from_checked("1"));
            let change = batch::UnsignedChange { value, birth: time, saw: None };
            let changes = vec![(vec!["config".to_owned(), format!("k{index}")], change)];
            let draft = UnsignedBatch { time, previous, changes, ..UnsignedBatch::default() };
            previous = time;
            Batch::sign(&draft, a.cluster, &key_a).unwrap()
        })
        .collect();
    for document in [&mut a, &mut b] {
        let received = document.receive(batches.clone(), at(9));
        document.commit(&received.batches);
    }
    assert_eq!(exchange(&mut a, &mut b, at(9)), 40);
    write_at(&mut b, &key_b, 9, &[set("config.k77", 2)]);
    let sent = exchange(&mut a, &mut b, at(9));
    assert!(sent < 5_000, "{sent}");
    assert_eq!(a.digest(), b.digest());
}

#[test]
fn long_documents_travel_in_several_messages() {
    let (key_a, mut a, _, mut b) = pair();
    for index in 0..9 {
        let text = "x".repeat(1_000_000);
        write(&mut a, &key_a, &[set(&format!("config.k{index}"), text)]);
    }
    let batches: Vec<Batch> = a.saved_batches().cloned().collect();
    let sizes: Vec<usize> = encode_batch_frames(&batches).map(|frame| frame.len()).collect();
    assert!(sizes.len() == 10 && sizes.iter().all(|size| *size <= batch_sync::MESSAGE_SIZE_MAX));
    meet(&mut a, &mut b);
}

#[test]
fn no_message_of_a_member_panics() {
    let (key_a, mut a, ..) = pair();
    write(&mut a, &key_a, &[set("config.a", json!({"b": [1, "x", 2.5]}))]);
    let offer = empty(&key_a).build_sync_offer(at(9));
    let summary = a.build_sync_summary(&offer, at(9), 1).unwrap();
    let request = a.build_sync_request(&summary).unwrap().message;
    let frame =
        encode_batch_frames(&a.saved_batches().cloned().collect::<Vec<_>>()).next().unwrap();
    bolero::check!().with_iterations(4000).with_type::<(u8, Vec<u8>, Vec<(u16, u8)>)>().for_each(
        |(which, tail, flips)| {
            let valid = [&offer, &summary, &request, &frame][usize::from(*which % 4)];
            let mut bytes = valid.clone();
            for (position, mask) in flips {
                let position = usize::from(*position) % bytes.len();
                bytes[position] ^= mask;
            }
            bytes.extend_from_slice(tail);
            for bytes in [&bytes, tail] {
                let _ = a.build_sync_summary(bytes, at(9), 1);
                let _ = a.build_sync_request(bytes);
                let _ = a.respond_to_sync(bytes);
                let _ = a.requested_batches(bytes);
                let _ = BatchReceiver::default().add(bytes);
            }
        },
    );
}
