//! Tests of the link modes `outbound` and `leaf`.

use std::collections::BTreeSet;

use proptest::prelude::*;
use raptor_model::LinkMode;

use super::*;

/// The packet kind of a handshake initiation.
const INITIATION: u8 = 1;

/// Starts machines with these link modes. The parent of a leaf is the first machine.
fn with_link_modes(kinds: &[LinkMode], seed: u8) -> NetworkSimulation {
    let mut sim = NetworkSimulation::new(kinds.len(), seed);
    for (machine, kind) in sim.machines.iter_mut().zip(kinds) {
        machine.link_mode = *kind;
        machine.parent = if *kind == LinkMode::Leaf { Some(0) } else { None };
    }
    for index in 0..kinds.len() {
        sim.start(index);
    }
    sim
}

fn neighbours(sim: &NetworkSimulation, index: usize) -> BTreeSet<usize> {
    let report = sim.mesh(index).report();
    let index_of = |id| sim.machines.iter().position(|machine| machine.id == id).unwrap();
    report.links.iter().map(|link| index_of(link.peer)).collect()
}

/// Returns the machines that have started handshakes with `index`.
fn initiators(sim: &NetworkSimulation, index: usize) -> BTreeSet<usize> {
    let to = sim.machines[index].endpoint;
    let sent = sim.capture.as_deref().unwrap_or_default();
    sent.iter()
        .filter(|sent| sent.destination == to && sent.datagram[1] == INITIATION)
        .map(|sent| {
            sim.machines.iter().position(|machine| machine.endpoint == sent.source).unwrap()
        })
        .collect()
}

#[test]
fn leaf_links_only_to_its_parent_and_outbound_members_are_not_dialled() {
    let mut sim = NetworkSimulation::new(5, 140);
    sim.machines[3].link_mode = LinkMode::Outbound;
    sim.machines[4].link_mode = LinkMode::Leaf;
    sim.machines[4].parent = Some(1);
    sim.capture = Some(Vec::new());
    for index in 0..5 {
        sim.start(index);
    }
    sim.run(seconds(20));
    assert!(sim.is_connected(&[0, 1, 2, 3, 4]));
    assert_eq!(neighbours(&sim, 4), [1].into());
    assert_eq!(neighbours(&sim, 3), [0, 1, 2].into());
    assert_eq!(sim.route(4, 3), Some((1, 2)));
    assert!(delivers(&mut sim, 4, 3) && delivers(&mut sim, 3, 4) && delivers(&mut sim, 2, 4));
    assert_eq!((initiators(&sim, 3), initiators(&sim, 4)), ([].into(), [].into()));
    // Either side renews the keys, and no other machine tries to connect.
    sim.run(seconds(600));
    assert!(initiators(&sim, 4).is_subset(&[1].into()));
    assert!((0..5).all(|index| sim.count_outputs(index, is_down) == 0));
}

#[test]
fn outbound_and_leaf_members_do_not_respond_to_incoming_dials() {
    // An outbound member would dial a full one by itself, so use other pairs.
    for (pinned, dialler) in [(LinkMode::Outbound, 3), (LinkMode::Leaf, 0)] {
        let mut sim = NetworkSimulation::new(4, 141);
        sim.machines[2].link_mode = pinned;
        sim.machines[2].parent = Some(1);
        sim.machines[3].link_mode = LinkMode::Outbound;
        for index in 0..4 {
            sim.start(index);
        }
        sim.run(seconds(5));
        assert!(sim.is_connected(&[0, 1, 2, 3]));
        // A machine that does not know the link mode yet dials it.
        let mut peers = sim.peers(|_| true);
        peers[2].link_mode = LinkMode::Full;
        sim.set_peers(dialler, peers);
        sim.capture = Some(Vec::new());
        sim.run(seconds(20));
        assert!(initiators(&sim, 2).contains(&dialler), "{pinned}");
        let own = sim.machines[2].endpoint;
        let other = sim.machines[dialler].endpoint;
        let sent = sim.capture.iter().flatten();
        let responses = sent.filter(|sent| sent.source == own && sent.destination == other);
        assert_eq!(responses.count(), 0, "{pinned}");
        assert!(delivers(&mut sim, dialler, 2), "{pinned}");
    }
}

#[test]
fn leaf_member_is_unreachable_while_its_parent_is_down() {
    let mut sim =
        with_link_modes(&[LinkMode::Full, LinkMode::Full, LinkMode::Full, LinkMode::Leaf], 142);
    sim.run(seconds(5));
    sim.machines[0].mesh = None;
    sim.run(seconds(30));
    assert!(sim.is_connected(&[1, 2]) && sim.link_count(3) == 0);
    assert_eq!(sim.route(1, 3), None);
    sim.start(0);
    sim.run_until(seconds(40), |sim| sim.is_connected(&[0, 1, 2, 3]));
    assert_eq!(neighbours(&sim, 3), [0].into());
}

#[test]
fn leaf_links_to_all_members_until_it_knows_its_parent() {
    let mut sim = NetworkSimulation::new(4, 143);
    sim.machines[3].link_mode = LinkMode::Leaf;
    for index in 0..4 {
        sim.start(index);
    }
    sim.run(seconds(5));
    assert_eq!(neighbours(&sim, 3), [0, 1, 2].into());
    let now = sim.now;
    let parent = sim.machines[2].id;
    sim.with_mesh(3, |mesh| mesh.set_parent(now, Some(parent)));
    sim.run(seconds(5));
    assert_eq!(neighbours(&sim, 3), [2].into());
    assert!(sim.is_connected(&[0, 1, 2, 3]) && delivers(&mut sim, 0, 3));
    sim.run(seconds(60));
    assert_eq!(neighbours(&sim, 3), [2].into());
}

#[test]
fn outbound_member_connects_through_its_own_nat_and_that_of_others() {
    for kind in [SimulatedNatKind::PortRestricted, SimulatedNatKind::Symmetric] {
        let mut sim = NetworkSimulation::new(4, 144);
        sim.machines[3].link_mode = LinkMode::Outbound;
        let near = sim.routers.add(kind, "203.0.113.1", None);
        let far = sim.routers.add(SimulatedNatKind::Restricted, "203.0.113.2", None);
        sim.routers.place_behind_router(sim.machines[3].endpoint, near);
        sim.routers.place_behind_router(sim.machines[2].endpoint, far);
        for index in 0..4 {
            sim.start(index);
        }
        sim.run(seconds(30));
        assert_eq!(neighbours(&sim, 3), [0, 1, 2].into(), "{kind:?}");
    }
}

fn kinds() -> impl Strategy<Value = Vec<LinkMode>> {
    let kind = prop_oneof![
        3 => Just(LinkMode::Full), 1 => Just(LinkMode::Outbound), 1 => Just(LinkMode::Leaf)
    ];
    prop::collection::vec(kind, 1..12).prop_map(|mut rest| {
        rest.insert(0, LinkMode::Full);
        rest
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// With any mix of link modes all members reach each other. Nobody dials outbound and leaf
    /// members, and no two of them are neighbours.
    #[test]
    fn members_with_any_mix_of_link_modes_reach_each_other(kinds in kinds(), seed: u8) {
        let mut sim = with_link_modes(&kinds, seed);
        sim.capture = Some(Vec::new());
        sim.run(seconds(12));
        let all: Vec<usize> = (0..kinds.len()).collect();
        prop_assert!(sim.is_connected(&all));
        for (index, kind) in kinds.iter().enumerate().filter(|(_, kind)| **kind != LinkMode::Full) {
            prop_assert_eq!(initiators(&sim, index), BTreeSet::new());
            let neighbours = neighbours(&sim, index);
            prop_assert!(neighbours.iter().all(|neighbour| kinds[*neighbour] == LinkMode::Full));
            prop_assert!(*kind != LinkMode::Leaf || neighbours == BTreeSet::from([0]));
        }
    }
}
