//! Chooses which member acts. All members choose the same one without talking to each other.

use std::collections::BTreeMap;

use raptor_model::{NodeId, RequestId, Timestamp};
use sha2::{Digest, Sha512};

use crate::machines::fleet::view::FleetView;

/// Returns the candidate that is responsible for `subject`, or `None` if there are no candidates.
/// `subject` is any string that identifies a piece of work, such as the id of a machine.
///
/// This is rendezvous hashing (Thaler and Ravishankar 1998): the candidate with the highest hash of
/// `subject` and its own id wins. When a candidate leaves, only its subjects move to other
/// candidates.
pub fn choose_responsible_member(
    subject: &str,
    candidates: impl IntoIterator<Item = NodeId>,
) -> Option<NodeId> {
    let subject = u64::from_le_bytes(digest(&[b"raptor/1 chosen\0", subject.as_bytes()]));
    candidates.into_iter().max_by_key(|node| (weight(subject, *node), *node))
}

/// Returns the rendezvous weight of `node` for a hashed subject.
///
/// Node keys are random, so mixing the key with the subject's hash is enough. The mixer is the
/// finalizer of `SplitMix64` (Steele and others 2014). Choosing among 10,000 nodes takes
/// microseconds.
fn weight(subject: u64, node: NodeId) -> u64 {
    let mut seed = [0; 8];
    seed.copy_from_slice(&node.as_bytes()[..8]);
    let mut mixed = subject ^ u64::from_le_bytes(seed);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Derives the id of a new machine request. The id is unique for each member, rule, time and serial
/// number.
pub(crate) fn new_request_id(by: NodeId, rule: &str, now: Timestamp, serial: usize) -> RequestId {
    let serial = u64::try_from(serial).unwrap_or(u64::MAX).to_le_bytes();
    let millis = now.as_millis().to_le_bytes();
    RequestId::from_bytes(digest(&[
        b"raptor/1 request\0",
        by.as_bytes(),
        rule.as_bytes(),
        b"\0",
        &millis,
        &serial,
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

/// A cache of the members that can act, and of the compute types that each can use. One plan may
/// repeat the same lookup for thousands of machines.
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
    /// A cache of the member that was chosen for each set of arguments. All machines of a driver
    /// scope use the same arguments, so most lookups hit.
    chosen: BTreeMap<ChoiceKey, Option<NodeId>>,
}

/// The arguments that determine which member is chosen for a compute type.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChoiceKey {
    subject: String,
    scope: Option<String>,
    except: Option<NodeId>,
}

impl<'v> EligibleMembers<'v> {
    pub(super) fn new(view: &'v FleetView) -> Self {
        let actors = view.actors(|_, _| true).collect();
        Self { view, actors, drivers: BTreeMap::new() }
    }

    pub(super) fn actors(&self) -> &[NodeId] {
        &self.actors
    }

    /// Returns the members that can use `compute_type` in `scope`, or in any scope if `scope` is
    /// `None`.
    pub(super) fn members_with_driver(
        &mut self,
        compute_type: &str,
        scope: Option<&str>,
    ) -> &[NodeId] {
        self.access_to(compute_type).in_scope(scope)
    }

    /// Chooses the member that handles `subject` among those that can use `compute_type`. Never
    /// chooses `except`, and prefers members for which `stays` is true.
    pub(super) fn choose_member_with_driver(
        &mut self,
        subject: &str,
        compute_type: &str,
        scope: Option<&str>,
        except: Option<NodeId>,
        stays: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let drivers = self.access_to(compute_type);
        let candidates = drivers.in_scope(scope);

        // Excluding a member that is not in the list changes nothing. This keeps the cache small:
        // most excluded members are dead ones.
        let except = except.filter(|node| candidates.binary_search(node).is_ok());
        let key =
            ChoiceKey { subject: subject.to_owned(), scope: scope.map(str::to_owned), except };
        if let Some(chosen) = drivers.chosen.get(&key) {
            return *chosen;
        }

        let chosen = choose_staying(subject, candidates, except, stays);
        drivers.chosen.insert(key, chosen);
        chosen
    }

    fn access_to(&mut self, compute_type: &str) -> &mut DriverAccess<'v> {
        let view = self.view;
        let actors = &self.actors;
        self.drivers.entry(compute_type.to_owned()).or_insert_with(|| {
            let mut drivers = DriverAccess::default();
            for node in actors {
                let Some(scope) =
                    view.members.get(node).and_then(|member| member.scope(compute_type))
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
    fn in_scope(&self, scope: Option<&str>) -> &[NodeId] {
        match scope {
            None => &self.anywhere,
            Some(scope) => self.by_scope.get(scope).map_or_default(Vec::as_slice),
        }
    }
}

/// Chooses the member of `candidates` that handles `subject`. Never chooses `except`, and prefers
/// members for which `stays` is true.
pub(super) fn choose_staying(
    subject: &str,
    candidates: &[NodeId],
    except: Option<NodeId>,
    stays: impl Fn(&NodeId) -> bool,
) -> Option<NodeId> {
    let candidates = || candidates.iter().copied().filter(|node| Some(*node) != except);
    choose_responsible_member(subject, candidates().filter(stays))
        .or_else(|| choose_responsible_member(subject, candidates()))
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
            let before = choose_responsible_member(&subject, nodes.iter().copied()).unwrap();
            let rest = nodes.iter().copied().filter(|node| *node != gone);
            let after = choose_responsible_member(&subject, rest).unwrap();
            held += usize::from(before == gone);
            assert!(before == after || before == gone);
        }
        assert!((8..35).contains(&held), "{held} of 100 for one of five");
    }

    #[test]
    fn machine_request_ids_differ_by_member_rule_time_and_position() {
        let now = Timestamp::from_millis(7);
        let one = key(0).node_id();
        let two = key(1).node_id();
        let request_id = new_request_id(one, "a", now, 0);
        assert_eq!(request_id, new_request_id(one, "a", now, 0));
        assert_ne!(request_id, new_request_id(two, "a", now, 0));
        assert_ne!(request_id, new_request_id(one, "b", now, 0));
        assert_ne!(request_id, new_request_id(one, "a", Timestamp::from_millis(8), 0));
        assert_ne!(request_id, new_request_id(one, "a", now, 1));
    }
}
