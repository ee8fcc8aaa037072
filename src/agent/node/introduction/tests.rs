use raptor_model::identity::testing::key;
use serde_json::json;

use super::*;

fn cluster(nonce: u64) -> ClusterId {
    ClusterId::derive(nonce, &"default".parse().unwrap())
}

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

/// Adds the record with which `signer` admits `number` at the time `added_ms`.
fn admit(document: &mut DocumentMembers, signer: u64, number: u64, role: Role, added_ms: u64) {
    let added_at = Timestamp::from_millis(added_ms);
    let admission = Admission { cluster: cluster(1), node: node(number), added_at };
    let proof = sign_admission(admission, role, &key(signer));
    let record = json!({"name": "m", "role": role, "added_at": added_at, "admission_proof": proof});
    document.members.insert(node(number), serde_json::from_value(record).unwrap());
}

fn evict(document: &mut DocumentMembers, number: u64) -> &mut MemberRecord {
    let record = document.members.remove(&node(number)).unwrap();
    document.evicted.entry(node(number)).or_insert(record)
}

/// Returns a document in which each of the full members 1 to `last` was admitted by the one before.
fn generations(last: u64) -> DocumentMembers {
    let mut document = DocumentMembers::default();
    for number in 1..=last {
        admit(&mut document, number - 1, number, Role::Full, number);
    }
    document
}

fn receive(proofs: &mut VerifiedProofs, parts: &[Vec<u8>], own: &DocumentMembers) {
    for part in parts {
        proofs.add(part, cluster(1), &|node| Standing::of(node, own));
    }
}

/// Returns whether a member with the document `own` believes `sender`, whose document is `theirs`.
fn believes(own: &DocumentMembers, sender: u64, theirs: &DocumentMembers) -> bool {
    let mut proofs = VerifiedProofs::default();
    receive(&mut proofs, &own_introduction(node(sender), theirs), own);
    proofs.admitted_at(node(sender), &|node| Standing::of(node, own)).is_some()
}

#[test]
fn successor_is_believed_after_many_generations_that_are_all_evicted_by_now() {
    let mut theirs = generations(40);
    for number in 1..40 {
        evict(&mut theirs, number);
    }

    let parts = own_introduction(node(40), &theirs);
    assert!(parts.iter().all(|part| part.len() <= INTRODUCTION_PART_MAX));
    assert!(believes(&generations(2), 40, &theirs));
}

#[test]
fn chain_through_a_key_that_the_receiver_has_evicted_is_not_believed() {
    for evicted in [2, 3, 4] {
        let mut own = generations(evicted);
        evict(&mut own, evicted);
        assert!(!believes(&own, 4, &generations(4)), "{evicted}");
    }
}

#[test]
fn eviction_ends_the_trust_in_proofs_that_were_verified_before() {
    let mut own = generations(2);
    let mut proofs = VerifiedProofs::default();
    receive(&mut proofs, &own_introduction(node(4), &generations(4)), &own);

    evict(&mut own, 2);
    assert_eq!(proofs.admitted_at(node(4), &|node| Standing::of(node, &own)), None);
}

#[test]
fn worker_is_believed_but_admits_nobody() {
    let mut theirs = generations(2);
    admit(&mut theirs, 2, 3, Role::Worker, 3);
    admit(&mut theirs, 3, 4, Role::Full, 4);
    let mut own = generations(2);
    assert!(believes(&own, 3, &theirs));
    assert!(!believes(&own, 4, &theirs));

    theirs.members.get_mut(&node(3)).unwrap().role = Role::Full;
    assert!(!believes(&own, 4, &theirs), "the signature covers the role");

    admit(&mut own, 2, 3, Role::Worker, 3);
    assert!(!believes(&own, 4, &theirs));
}

#[test]
fn evicted_key_is_believed_after_a_later_admission_unless_it_was_stolen() {
    let mut theirs = generations(2);
    admit(&mut theirs, 1, 2, Role::Full, 9);
    for is_stolen in [false, true] {
        let mut own = generations(2);
        evict(&mut own, 2).stolen = is_stolen;
        assert_eq!(believes(&own, 2, &theirs), !is_stolen);
    }
}

#[test]
fn strangers_and_other_clusters_are_not_believed_and_fill_no_memory() {
    let own = generations(2);
    let mut strangers = DocumentMembers::default();
    admit(&mut strangers, 8, 9, Role::Full, 1);
    admit(&mut strangers, 9, 8, Role::Full, 2);

    let mut proofs = VerifiedProofs::default();
    receive(&mut proofs, &own_introduction(node(9), &strangers), &own);
    for part in own_introduction(node(3), &generations(3)) {
        proofs.add(&part, cluster(2), &|node| Standing::of(node, &own));
    }
    assert!(proofs.0.is_empty());
}

#[test]
fn proof_with_any_changed_byte_is_not_believed() {
    let own = generations(1);
    let proof = AdmissionProof::of_record(node(2), &generations(2).members[&node(2)]).unwrap();
    assert_eq!(AdmissionProof::decode(&proof.encode()), Some(proof));

    for index in 0..AdmissionProof::LENGTH {
        let mut altered = proof.encode();
        altered[index] ^= 1;
        let mut proofs = VerifiedProofs::default();
        receive(&mut proofs, &[altered], &own);
        assert!(proofs.0.is_empty(), "byte {index}");
    }
}
