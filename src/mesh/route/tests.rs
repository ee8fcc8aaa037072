//! Compares routes with a brute-force search.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use proptest::prelude::*;

use super::*;
use crate::link_state::Advertisement;
use crate::metric::HOP_COST_US;

type Links = BTreeMap<(u8, u8), u32>;

fn address(member: u8) -> Ipv6Addr {
    Ipv6Addr::from(u128::from(member) + 1)
}

fn states(members: u8, links: &Links) -> LinkStateDb {
    let mut states = LinkStateDb::default();
    for member in 0..members {
        states.insert(Advertisement {
            origin: address(member),
            sequence: 1,
            neighbours: neighbours(member, links),
            bytes: Vec::new(),
        });
    }
    states
}

fn metric(cost_us: u32) -> Metric {
    Metric::new(cost_us - HOP_COST_US, 0)
}

fn neighbours(member: u8, links: &Links) -> BTreeMap<Ipv6Addr, Metric> {
    links
        .iter()
        .filter_map(|(&(a, b), &cost)| {
            if member == a {
                Some((address(b), metric(cost)))
            } else if member == b {
                Some((address(a), metric(cost)))
            } else {
                None
            }
        })
        .collect()
}

/// Returns the cost of the shortest path between each pair of members, by the Floyd–Warshall
/// algorithm.
fn distances(members: u8, links: &Links) -> Vec<Vec<Option<u64>>> {
    let count = usize::from(members);
    let mut table = vec![vec![None; count]; count];
    for (index, row) in table.iter_mut().enumerate() {
        row[index] = Some(0);
    }
    for (&(a, b), &cost) in links {
        let a = usize::from(a);
        let b = usize::from(b);
        table[a][b] = Some(u64::from(cost));
        table[b][a] = Some(u64::from(cost));
    }
    for middle in 0..count {
        for from in 0..count {
            for to in 0..count {
                if let (Some(one), Some(two)) = (table[from][middle], table[middle][to])
                    && table[from][to].is_none_or(|known| one + two < known)
                {
                    table[from][to] = Some(one + two);
                }
            }
        }
    }
    table
}

fn network() -> impl Strategy<Value = (u8, Links)> {
    (2u8..9).prop_flat_map(|members| {
        let pair = (0..members, 0..members)
            .prop_filter_map("two ends", |(a, b)| (a != b).then_some((a.min(b), a.max(b))));
        (
            Just(members),
            prop::collection::btree_map(pair, (100u32..2_000).prop_map(|cost| cost * 10), 0..20),
        )
    })
}

proptest! {
    #[test]
    fn routes_have_the_lowest_possible_cost((members, links) in network()) {
        let states = states(members, &links);
        let table = distances(members, &links);
        for own in 0..members {
            let routes = compute(address(own), &neighbours(own, &links), &states, &Routes::new());
            for other in (0..members).filter(|other| *other != own) {
                let found = routes.get(&address(other)).map(|route| route.cost_us);
                prop_assert_eq!(found, table[usize::from(own)][usize::from(other)]);
            }
        }
    }

    /// Whatever the previous routes were, members that see the same links create no loop.
    #[test]
    fn keeping_previous_first_hops_creates_no_routing_loop(
        (members, links) in network(), (_, past) in network(),
    ) {
        let states_past = states(members, &past);
        let states = states(members, &links);
        let tables: Vec<Routes> = (0..members)
            .map(|own| {
                let past: Links = past.iter().filter(|((a, b), _)| *a < members && *b < members)
                    .map(|(pair, cost)| (*pair, *cost)).collect();
                let before =
                    compute(address(own), &neighbours(own, &past), &states_past, &Routes::new());
                compute(address(own), &neighbours(own, &links), &states, &before)
            })
            .collect();
        for from in 0..members {
            for to in (0..members).filter(|to| *to != from) {
                let mut current = from;
                let mut hops = 0;
                while current != to {
                    let Some(route) = tables[usize::from(current)].get(&address(to)) else { break };
                    current = u8::try_from(u128::from(route.first_hop) - 1).unwrap();
                    hops += 1;
                    prop_assert!(hops <= members, "loop from {} to {}", from, to);
                }
                let reachable = tables[usize::from(from)].contains_key(&address(to));
                prop_assert_eq!(current == to, reachable);
            }
        }
    }
}

#[test]
fn route_changes_only_for_a_much_better_path() {
    let links =
        |via_two| Links::from([((0, 1), 2000), ((1, 3), 2000), ((0, 2), 2000), ((2, 3), via_two)]);
    let routes = |links: &Links, before: &Routes| {
        compute(address(0), &neighbours(0, links), &states(4, links), before)
    };
    let first = routes(&links(3000), &Routes::new());
    assert_eq!(first[&address(3)].first_hop, address(1));
    let slightly = routes(&links(1500), &first);
    assert_eq!(slightly[&address(3)].first_hop, address(1));
    let much = routes(
        &Links::from([((0, 1), 2000), ((1, 3), 9000), ((0, 2), 2000), ((2, 3), 1500)]),
        &first,
    );
    assert_eq!(much[&address(3)].first_hop, address(2));
}

#[test]
fn direct_link_is_left_only_for_a_big_gain_and_reused_once_cheaper() {
    let links = |own| Links::from([((0, 1), own), ((0, 2), 1_100), ((1, 2), 1_100)]);
    let routes = |own: u32, before: &Routes| {
        compute(address(0), &neighbours(0, &links(own)), &states(3, &links(own)), before)
    };
    let direct = routes(1_100, &Routes::new());
    assert_eq!(direct[&address(1)].first_hop, address(1));
    assert_eq!(routes(7_000, &direct)[&address(1)].first_hop, address(1));
    let around = routes(9_000, &direct);
    assert_eq!(around[&address(1)].first_hop, address(2));
    assert_eq!(routes(2_500, &around)[&address(1)].first_hop, address(2));
    assert_eq!(routes(2_100, &around)[&address(1)].first_hop, address(1));
}

#[test]
fn detour_to_a_member_behind_a_neighbour_ends_when_the_link_recovers() {
    let links =
        |own| Links::from([((0, 1), own), ((0, 2), 1_100), ((1, 2), 1_050), ((1, 3), 1_100)]);
    let routes = |own: u32, before: &Routes| {
        compute(address(0), &neighbours(0, &links(own)), &states(4, &links(own)), before)
    };
    let around = routes(9_000, &Routes::new());
    assert_eq!(around[&address(3)].hops, 3);
    let back = routes(1_100, &around);
    assert_eq!((back[&address(1)].hops, back[&address(3)].hops), (1, 2));
    assert_eq!(
        routes(2_500, &back)[&address(3)].hops,
        2,
        "a small gain does not bring the detour back"
    );
}

#[test]
fn link_advertised_by_only_one_end_is_ignored() {
    let mut states = LinkStateDb::default();
    let claim = BTreeMap::from([(address(2), metric(HOP_COST_US))]);
    let liar =
        Advertisement { origin: address(1), sequence: 1, neighbours: claim, bytes: Vec::new() };
    states.insert(liar);
    let routes = compute(
        address(0),
        &BTreeMap::from([(address(1), metric(5_000))]),
        &states,
        &Routes::new(),
    );
    assert_eq!(routes.keys().copied().collect::<Vec<_>>(), [address(1)]);
}

#[test]
fn a_thousand_members_are_few_hops_apart() {
    let members: Vec<Ipv6Addr> =
        (0..1000u128).map(|member| Ipv6Addr::from(member * 0x9e37_79b9_7f4a_7c15)).collect();
    let rings = crate::ring_topology::RingTopology::new(3, members.iter().copied());
    let mut states = LinkStateDb::default();
    for origin in &members {
        let neighbours = rings.neighbours(*origin, |_| true);
        states.insert(Advertisement {
            origin: *origin,
            sequence: 1,
            neighbours: neighbours.into_iter().map(|peer| (peer, Metric::new(200, 0))).collect(),
            bytes: Vec::new(),
        });
    }
    let links = states.get(members[0]).unwrap().neighbours.clone();
    let routes = compute(members[0], &links, &states, &Routes::new());
    assert_eq!(routes.len(), 999);
    let longest = routes.values().map(|route| route.hops).max().unwrap();
    assert!(longest <= 7, "{longest} hops");
}
