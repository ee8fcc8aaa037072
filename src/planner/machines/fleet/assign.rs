//! Chooses which member acts. All members choose the same one without talking to each other.

use std::collections::BTreeMap;

use raptor_model::{NodeId, RequestId, Timestamp};
use sha2::{Digest, Sha512};

use crate::machines::fleet::view::FleetView;

/// The candidate with the highest hash over `subject` and itself (rendezvous hashing, Thaler and Ravishankar
/// 1998). When a candidate leaves, only its subjects move to others.
pub fn choose(subject: &str, candidates: impl IntoIterator<Item = NodeId>) -> Option<NodeId> {
    let subject = u64::from_le_bytes(digest(&[b"raptor/1 chosen\0", subject.as_bytes()]));
    candidates.into_iter().max_by_key(|node| (weight(subject, *node), *node))
}

/// Keys are random, so mixing one with the subject's hash is enough. The mixer is the finalizer of
/// `SplitMix64` (Steele and others 2014). Choosing among 10,000 takes microseconds.
fn weight(subject: u64, node: NodeId) -> u64 {
    let mut seed = [0; 8];
    seed.copy_from_slice(&node.as_bytes()[..8]);
    let mut mixed = subject ^ u64::from_le_bytes(seed);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Id of a new machine request. It is unique for each member, moment and place in the plan.
pub(crate) fn new_request_id(by: NodeId, rule: &str, now: Timestamp, place: usize) -> RequestId {
    let place = u64::try_from(place).unwrap_or(u64::MAX).to_le_bytes();
    let millis = now.as_millis().to_le_bytes();
    RequestId::from_bytes(digest(&[
        b"raptor/1 request\0",
        by.as_bytes(),
        rule.as_bytes(),
        b"\0",
        &millis,
        &place,
    ]))
}

fn digest<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut hash = Sha512::new();
    for part in parts {
        hash.update(part);
    }
    let digest = hash.finalize();
    std::array::from_fn(|index| digest[index])
}

/// Caches which members can act and which compute types each can use. Thousands of machines ask for the same
/// answers in one plan.
pub(super) struct EligibleMembers<'v> {
    view: &'v FleetView,
    actors: Vec<NodeId>,
    drivers: BTreeMap<String, DriverAccess<'v>>,
}

/// The members that can use one compute type, by scope; each list is sorted by id.
#[derive(Default)]
struct DriverAccess<'v> {
    anywhere: Vec<NodeId>,
    by_scope: BTreeMap<&'v str, Vec<NodeId>>,
    /// Members chosen so far: all machines of a scope share one subject.
    chosen: BTreeMap<(String, Option<String>, Option<NodeId>), Option<NodeId>>,
}

impl<'v> EligibleMembers<'v> {
    pub(super) fn new(view: &'v FleetView) -> Self {
        let actors = view.actors(|_, _| true).collect();
        Self { view, actors, drivers: BTreeMap::new() }
    }

    pub(super) fn actors(&self) -> &[NodeId] {
        &self.actors
    }

    /// The members that can use `compute_type`, in `scope` when it is known.
    pub(super) fn drivers(&mut self, compute_type: &str, scope: Option<&str>) -> &[NodeId] {
        self.of(compute_type).of(scope)
    }

    /// The member that handles `subject`, not `except`; preferably one that is not to be removed.
    pub(super) fn chosen_driver(
        &mut self,
        subject: &str,
        (compute_type, scope): (&str, Option<&str>),
        except: Option<NodeId>,
        stays: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let drivers = self.of(compute_type);
        let able = drivers.of(scope);
        // Excluding a member that is not in the list changes nothing. This keeps the cache small: most
        // excluded members are dead ones.
        let except = except.filter(|node| able.binary_search(node).is_ok());
        let key = (subject.to_owned(), scope.map(str::to_owned), except);
        if let Some(chosen) = drivers.chosen.get(&key) {
            return *chosen;
        }
        let chosen = choose_staying(subject, able, except, stays);
        drivers.chosen.insert(key, chosen);
        chosen
    }

    fn of(&mut self, compute_type: &str) -> &mut DriverAccess<'v> {
        let (view, actors) = (self.view, &self.actors);
        self.drivers.entry(compute_type.to_owned()).or_insert_with(|| {
            let mut drivers = DriverAccess::default();
            for node in actors {
                let Some(scope) = view.members.get(node).and_then(|seen| seen.scope(compute_type))
                else {
                    continue;
                };
                drivers.anywhere.push(*node);
                drivers.by_scope.entry(scope).or_default().push(*node);
            }
            drivers
        })
    }
}

impl DriverAccess<'_> {
    fn of(&self, scope: Option<&str>) -> &[NodeId] {
        match scope {
            None => &self.anywhere,
            Some(scope) => self.by_scope.get(scope).map(Vec::as_slice).unwrap_or_default(),
        }
    }
}

/// The one of `able` that handles `subject`, not `except`; preferably one that is not to be removed.
pub(super) fn choose_staying(
    subject: &str,
    able: &[NodeId],
    except: Option<NodeId>,
    stays: impl Fn(&NodeId) -> bool,
) -> Option<NodeId> {
    let able = || able.iter().copied().filter(|node| Some(*node) != except);
    choose(subject, able().filter(stays)).or_else(|| choose(subject, able()))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn only_assignments_of_a_removed_member_move_to_others() {
        let nodes: Vec<NodeId> = (0..5).map(|number| key(number).node_id()).collect();
        let gone = nodes[2];
        let mut held = 0;
        for number in 0..100 {
            let subject = number.to_string();
            let before = choose(&subject, nodes.iter().copied()).unwrap();
            let rest = nodes.iter().copied().filter(|node| *node != gone);
            let after = choose(&subject, rest).unwrap();
            held += usize::from(before == gone);
            assert!(before == after || before == gone);
        }
        assert!((8..35).contains(&held), "{held} of 100 for one of five");
    }

    #[test]
    fn machine_request_ids_differ_by_member_rule_time_and_position() {
        let now = Timestamp::from_millis(7);
        let (one, two) = (key(0).node_id(), key(1).node_id());
        let request_id = new_request_id(one, "a", now, 0);
        assert_eq!(request_id, new_request_id(one, "a", now, 0));
        assert_ne!(request_id, new_request_id(two, "a", now, 0));
        assert_ne!(request_id, new_request_id(one, "b", now, 0));
        assert_ne!(request_id, new_request_id(one, "a", Timestamp::from_millis(8), 0));
        assert_ne!(request_id, new_request_id(one, "a", now, 1));
    }
}
