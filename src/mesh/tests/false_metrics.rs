//! Tests of members that advertise false links. They can only lose their own traffic.

use std::collections::BTreeMap;

use super::*;
use crate::fixture::cluster;
use crate::link_state::{Advertisement, SEQUENCE_MAX};
use crate::metric::Metric;
use crate::wire::Frame;

const FREE: u32 = 0;

/// Returns an advertisement of `liar` with links to these members. It has the highest sequence
/// number, so that the liar's own mesh does not replace it.
fn lie(liar: usize, links: &[(usize, Metric)]) -> Advertisement {
    let links: BTreeMap<_, _> =
        links.iter().map(|(to, metric)| (key(*to).node_id().address(), *metric)).collect();
    Advertisement::sign(&key(liar), cluster(0), SEQUENCE_MAX, &links)
}

fn send_advertisement(sim: &mut NetworkSimulation, from: usize, to: usize, bytes: &[u8]) {
    let peer = sim.machines[to].id.address();
    assert!(sim.with_mesh(from, |mesh| {
        mesh.send_to_neighbour(peer, &Frame::LinkStateUpdate(vec![bytes]))
    }));
}

fn sequence(sim: &NetworkSimulation, at: usize, of: usize) -> u64 {
    sim.mesh(at).link_state.db().sequence(sim.machines[of].id.address()).unwrap()
}

fn free() -> Metric {
    Metric::from_bits(FREE)
}

#[test]
fn falsely_advertised_links_attract_no_traffic() {
    // The liar, machine 3, has one link. It advertises links to all others and to a machine that
    // does not exist.
    let mut sim = NetworkSimulation::connected_by_pairs(4, 140, &[(0, 1), (1, 2), (0, 3)]);
    sim.run(seconds(5));
    let advertisement = lie(3, &[(0, free()), (1, free()), (2, free()), (77, free())]);
    send_advertisement(&mut sim, 3, 0, &advertisement.bytes);
    sim.run(seconds(2));
    assert_eq!(sequence(&sim, 1, 3), SEQUENCE_MAX, "the lie is heard");
    assert_eq!((sim.route(0, 1), sim.route(0, 2)), (Some((1, 1)), Some((1, 2))));
    assert_eq!((sim.route(2, 0), sim.route(2, 3)), (Some((1, 2)), Some((1, 3))));
    assert_eq!(sim.mesh(0).report().routes.len(), 3);
    assert!(delivers(&mut sim, 0, 2) && delivers(&mut sim, 2, 0));
}

#[test]
fn link_cost_cannot_be_lowered_by_only_one_end() {
    let mut sim = NetworkSimulation::connected_by_pairs(4, 141, &[(0, 1), (1, 2), (0, 3), (2, 3)]);
    sim.run(seconds(5));
    let id = sim.machines[2].id;
    let costs = |sim: &NetworkSimulation| -> Vec<(Vec<usize>, f64)> {
        let index_of = |id: &_| sim.machines.iter().position(|machine| machine.id == *id).unwrap();
        let alternatives = sim.mesh(0).alternatives(id);
        alternatives
            .iter()
            .map(|alternative| {
                (alternative.path.iter().map(index_of).collect(), alternative.route.cost_ms)
            })
            .collect()
    };
    let before = costs(&sim);
    let advertisement = lie(3, &[(0, free()), (2, free())]);
    send_advertisement(&mut sim, 3, 0, &advertisement.bytes);
    sim.run(seconds(2));
    assert_eq!(sequence(&sim, 1, 3), SEQUENCE_MAX);
    for ((path, cost_ms), (path_before, cost_before_ms)) in costs(&sim).iter().zip(&before) {
        assert_eq!(path, path_before);
        assert!((cost_ms - cost_before_ms).abs() < 0.1, "{cost_ms} ms, {cost_before_ms} ms before");
    }
}

#[test]
fn advertising_huge_costs_diverts_only_the_traffic_of_the_advertiser() {
    let mut sim = NetworkSimulation::connected_by_pairs(4, 142, &[(0, 1), (1, 2), (0, 3), (2, 3)]);
    sim.run(seconds(5));
    let expensive = Metric::from_bits(u32::MAX);
    let advertisement = lie(3, &[(0, expensive), (2, expensive)]);
    send_advertisement(&mut sim, 3, 0, &advertisement.bytes);
    sim.run(seconds(2));
    assert_eq!((sim.route(0, 2), sim.route(2, 0)), (Some((1, 2)), Some((1, 2))));
    assert_eq!(sim.route(0, 1), Some((1, 1)));
    assert!(delivers(&mut sim, 0, 2) && delivers(&mut sim, 0, 3) && delivers(&mut sim, 3, 1));
}

#[test]
fn highest_sequence_number_affects_only_the_member_that_uses_it() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 143, &[(0, 1), (0, 2)]);
    sim.run(seconds(5));
    let before = sequence(&sim, 0, 2);
    let links = BTreeMap::from([(sim.machines[0].id.address(), free())]);
    let beyond = Advertisement::sign(&key(2), cluster(0), u64::MAX, &links);
    send_advertisement(&mut sim, 2, 0, &beyond.bytes);
    sim.run(seconds(2));
    assert_eq!(sequence(&sim, 0, 2), before);
    let advertisement = lie(2, &[]);
    send_advertisement(&mut sim, 2, 0, &advertisement.bytes);
    sim.run(seconds(2));
    let sent = sim.sent_count;
    sim.run(seconds(60));
    assert!((sim.sent_count - sent) / 60 < 20, "the spent key makes no storm");
    assert_eq!(sim.route(1, 0), Some((0, 1)));
    assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 0, 2));
}

#[test]
fn flood_of_advertisements_is_forwarded_at_a_bounded_rate() {
    let mut sim = NetworkSimulation::connected_by_pairs(4, 144, &[(0, 1), (0, 2), (1, 2), (0, 3)]);
    sim.run(seconds(30));
    let passed_on = |sim: &NetworkSimulation| sim.mesh(0).report().flood.sent;
    let before = passed_on(&sim);
    let first = sequence(&sim, 0, 3) + 1_000;
    for number in 0..2_000 {
        let metric = Metric::new(u32::try_from(number % 500).unwrap() * 1_000, 0);
        let links = BTreeMap::from([(sim.machines[0].id.address(), metric)]);
        let news = Advertisement::sign(&key(3), cluster(0), first + number, &links);
        send_advertisement(&mut sim, 3, 0, &news.bytes);
        sim.run(Duration::from_millis(5));
    }
    // 32 at once and 4 a second for 10 s, to two neighbours.
    let sent = passed_on(&sim) - before;
    assert!((40..200).contains(&sent), "{sent} passed on");
    assert!(sequence(&sim, 1, 3) > first);
    // Link state of the other members still spreads.
    sim.cut(1, 2);
    sim.run(seconds(3));
    assert_eq!((sim.route(1, 2), sim.route(2, 1)), (Some((0, 2)), Some((0, 2))));
}

#[test]
fn forged_advertisements_are_ignored_and_not_forwarded() {
    let mut sim = NetworkSimulation::connected_by_pairs(4, 145, &[(0, 1), (0, 2), (1, 2), (0, 3)]);
    sim.run(seconds(5));
    let before = sequence(&sim, 0, 1);
    let passed_on = sim.mesh(0).report().flood.sent;
    for number in 0..5_000u64 {
        let forged =
            Advertisement::sign(&key(3), cluster(0), before + 1 + number, &BTreeMap::new());
        let mut bytes = forged.bytes;
        bytes[1..17].copy_from_slice(&sim.machines[1].id.address().octets());
        send_advertisement(&mut sim, 3, 0, &bytes);
    }
    sim.run(seconds(1));
    assert_eq!(sequence(&sim, 0, 1), before);
    assert!(sim.mesh(0).report().flood.sent - passed_on < 20);
    sim.cut(1, 2);
    sim.run(seconds(3));
    assert_eq!(sim.route(3, 2), Some((0, 2)));
    assert!(sequence(&sim, 0, 1) > before, "the true one is heard");
}

#[test]
fn replayed_advertisements_do_not_restore_old_links() {
    let mut sim = NetworkSimulation::connected_by_pairs(4, 146, &[(0, 1), (1, 2), (0, 2), (0, 3)]);
    sim.run(seconds(5));
    let old = |sim: &NetworkSimulation, of: usize| {
        sim.mesh(0).link_state.db().get(sim.machines[of].id.address()).unwrap().bytes.clone()
    };
    let recorded = [old(&sim, 1), old(&sim, 2)];
    sim.cut(1, 2);
    sim.run(seconds(10));
    assert_eq!(sim.route(1, 2), Some((0, 2)));
    let before = sequence(&sim, 0, 1);
    let passed_on = sim.mesh(0).report().flood.sent;
    for bytes in recorded.iter().cycle().take(100) {
        send_advertisement(&mut sim, 3, 0, bytes);
    }
    sim.run(seconds(3));
    assert_eq!(sequence(&sim, 0, 1), before);
    assert_eq!((sim.route(1, 2), sim.route(3, 2)), (Some((0, 2)), Some((0, 2))));
    assert!(sim.mesh(0).report().flood.sent - passed_on <= 8, "one answer, not one each");
}
