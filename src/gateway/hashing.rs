//! Implements `balance: hash`: hashes a request, and ranks the replicas for that hash. This module
//! does no I/O.
//!
//! Each hash gives every replica a weight, and the heaviest ready replica gets the request
//! (rendezvous hashing, Thaler and Ravishankar 1998). The effect is that of a hash ring with very
//! many points for each replica, but without the table: a replica that leaves gives up only its own
//! keys, evenly to all others.
//!
//! Gateways of all versions and architectures must agree, so no constant here may ever change.

use std::cmp::Reverse;
use std::net::IpAddr;

use hyper::header::{COOKIE, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use raptor_model::{HashKey, NodeId};
use ring::digest::{SHA256, digest};

/// Hashes the part of `request` that `key` selects. Returns `None` if that part is missing or
/// empty. `request` must already have the form in which the task will get it.
pub(crate) fn hash_request(key: &HashKey, request: &Parts, client: IpAddr) -> Option<u64> {
    let value = match key {
        HashKey::Path => request.uri.path().as_bytes(),
        HashKey::Uri => request.uri.path_and_query()?.as_str().as_bytes(),
        HashKey::Client => return Some(hash(client.to_string().as_bytes())),
        HashKey::Header(name) => match request.uri.authority() {
            // HTTP/2 has no `Host` header.
            Some(host) if name == "host" => host.as_str().as_bytes(),
            _ => request.headers.get(name)?.as_bytes(),
        },
        HashKey::Cookie(name) => cookie(&request.headers, name)?,
    };
    if value.is_empty() { None } else { Some(hash(value)) }
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let lines = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes);
    let mut pairs = lines.flat_map(|line| line.split(|byte| *byte == b';'));
    pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Returns the first 64 bits of the SHA-256 digest of `bytes`.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let digest = digest(&SHA256, bytes);
    u64::from_be_bytes(digest.as_ref().first_chunk().copied().unwrap_or_default())
}

/// Returns the sort key of a replica for the hash of a request. The replica with the lowest key is
/// tried first.
///
/// `name` is the hash of the replica's name. A replica that is moving exists on two members, and
/// those two sort next to each other.
pub(crate) fn replica_sort_key(request: u64, name: u64, node: NodeId) -> (Reverse<u64>, NodeId) {
    // The finalizer of SplitMix64 (Steele and others 2014).
    let mut weight = request ^ name;
    weight = (weight ^ (weight >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    weight = (weight ^ (weight >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (Reverse(weight ^ (weight >> 31)), node)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use hyper::Request;
    use proptest::prelude::*;
    use raptor_model::gateway::BackendAddress;
    use raptor_model::identity::testing::key;
    use tokio::time::Instant;

    use super::*;
    use crate::picker::{ActiveHashing, ActiveReplica, Picker};
    use crate::route::Upstream;
    use crate::target::{Dialer, Target};

    /// Returns an upstream whose tasks are named after their slots. Nothing connects to the tasks.
    pub(crate) fn upstream(slots: &[u32]) -> Upstream {
        let node = key(1).node_id();
        let replica = |slot: &u32| {
            let address = ([127, 0, 0, 1], 1).into();
            let dialer = Dialer::Task(Arc::default(), address);
            let target =
                Arc::new(Target::new(slot.to_string(), BackendAddress::Task(address), dialer));
            ActiveReplica { name: hash(target.task.as_bytes()), node, target }
        };
        let replicas: Vec<ActiveReplica> = slots.iter().map(replica).collect();
        let upstream = Upstream::default();
        upstream.set_backends(replicas.iter().map(|replica| Arc::clone(&replica.target)).collect());
        upstream.set_hashing(Some(ActiveHashing { key: HashKey::Path, replicas }));
        upstream
    }

    /// Returns the slot that the picker chooses for each of `keys` paths.
    fn owners(prefix: &str, keys: u32, slots: &[u32]) -> Vec<u32> {
        let upstream = upstream(slots);
        let now = Instant::now();
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            let mut owners = Vec::new();
            for number in 0..keys {
                let request = hash(format!("/{prefix}{number}").as_bytes());
                let backend_guard =
                    Picker::new(&upstream, Some(request), now, None).next().await.unwrap();
                owners.push(backend_guard.target().task.parse::<u32>().unwrap());
            }
            owners
        })
    }

    /// Returns whether each slot has its share of the keys, within seven standard deviations.
    fn is_even(owners: &[u32], slots: usize) -> bool {
        let mut counts = BTreeMap::<u32, usize>::new();
        for owner in owners {
            *counts.entry(*owner).or_default() += 1;
        }
        let share = owners.len() / slots;
        counts.len() == slots
            && counts.values().all(|count| count.abs_diff(share) <= 7 * (share.isqrt() + 1))
    }

    fn slots() -> impl Strategy<Value = Vec<u32>> {
        prop::collection::btree_set(1..40_u32, 2..9).prop_map(Vec::from_iter)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn keys_spread_evenly_and_only_those_of_a_replica_that_leaves_move(
            prefix in "[a-z/]{0,8}",
            slots in slots(),
            gone in any::<prop::sample::Index>(),
        ) {
            let before = owners(&prefix, 10_000, &slots);
            prop_assert!(is_even(&before, slots.len()));
            let mut rest = slots;
            let gone = rest.remove(gone.index(rest.len()));
            let mut heirs = Vec::new();
            for (before, after) in before.into_iter().zip(owners(&prefix, 10_000, &rest)) {
                if before == gone {
                    heirs.push(after);
                } else {
                    prop_assert_eq!(before, after);
                }
            }
            prop_assert!(is_even(&heirs, rest.len()));
        }

        #[test]
        fn order_of_the_table_changes_nothing(
            (slots, shuffled) in slots().prop_flat_map(|slots| (Just(slots.clone()), Just(slots).prop_shuffle())),
        ) {
            prop_assert_eq!(owners("", 200, &slots), owners("", 200, &shuffled));
        }
    }

    /// Pins the results of the hash, which must be the same in every build. The expected values
    /// were computed by an independent implementation.
    #[test]
    fn every_build_gives_a_key_the_same_slot() {
        assert_eq!(hash(b"abc"), 0xba78_16bf_8f01_cfea);
        assert_eq!(
            owners("", 16, &[1, 2, 3, 4, 5]),
            [2, 4, 4, 5, 4, 5, 3, 4, 2, 4, 4, 3, 3, 3, 2, 4]
        );
    }

    #[test]
    fn each_key_is_taken_from_its_place_in_the_request() {
        let request = Request::get("http://a.org/x?y=1")
            .header("x-user", "ann")
            .header("x-empty", "")
            .header("x-forwarded-for", "6.6.6.6")
            .header("cookie", "id2=no; xid=no")
            .header("cookie", "a=b; id=7=; id=8");
        let request = request.body(()).unwrap().into_parts().0;
        for (key, value) in [
            ("path", Some("/x")),
            ("uri", Some("/x?y=1")),
            ("client", Some("1.2.3.4")),
            ("header:X-User", Some("ann")),
            ("header:Host", Some("a.org")),
            ("header:X-Empty", None),
            ("header:X-Other", None),
            ("cookie:id", Some("7=")),
            ("cookie:ID", None),
        ] {
            let found = hash_request(&key.parse().unwrap(), &request, [1, 2, 3, 4].into());
            assert_eq!(found, value.map(|value| hash(value.as_bytes())), "{key}");
        }
    }
}
