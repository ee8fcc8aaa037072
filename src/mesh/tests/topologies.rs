//! Tests of networks with a given shape.

use super::*;
use crate::link_health::LinkHealth;

const CHAIN: [(usize, usize); 4] = [(0, 1), (1, 2), (2, 3), (3, 4)];

#[test]
fn chain_of_five_members_delivers_end_to_end_and_recovers_from_a_cut() {
    let mut sim = NetworkSimulation::connected_by_pairs(5, 130, &CHAIN);
    assert_eq!(sim.route(0, 4), Some((1, 4)));
    assert!(delivers(&mut sim, 0, 4) && delivers(&mut sim, 4, 0));
    sim.cut(1, 2);
    sim.run(seconds(6));
    assert!(sim.is_connected(&[0, 1]) && sim.is_connected(&[2, 3, 4]));
    assert!([2, 3, 4].iter().all(|far| sim.route(0, *far).is_none()));
    sim.mend(1, 2);
    sim.run_until(seconds(40), |sim| sim.is_connected(&[0, 1, 2, 3, 4]));
    assert!(delivers(&mut sim, 0, 4) && delivers(&mut sim, 4, 0));
}

#[test]
fn graph_has_the_links_of_others_but_none_between_dead_members() {
    let mut sim = NetworkSimulation::connected_by_pairs(5, 134, &CHAIN);
    let ids: Vec<_> = sim.machines.iter().map(|machine| machine.id).collect();
    let pairs = |sim: &NetworkSimulation| {
        let graph = sim.mesh(0).graph(ids.clone());
        let place = |node: &raptor_model::NodeId| crate::ring_topology::position(0, node.address());
        assert!(graph.members.is_sorted_by_key(place) && graph.members.len() == 5);
        let index = |at: usize| ids.iter().position(|id| *id == graph.members[at]).unwrap();
        let ends = graph.links.iter().map(|(from, to, _)| (index(*from), index(*to)));
        let mut pairs: Vec<_> = ends.map(|(from, to)| (from.min(to), from.max(to))).collect();
        pairs.sort_unstable();
        pairs
    };
    assert_eq!(pairs(&sim), CHAIN);
    sim.machines[3].mesh = None;
    sim.machines[4].mesh = None;
    sim.run(seconds(6));
    assert_eq!(pairs(&sim), CHAIN[..2]);
}

#[test]
fn tree_of_members_loses_only_the_branch_of_a_failed_member() {
    let pairs = [(0, 1), (0, 2), (1, 3), (1, 4), (2, 5), (2, 6)];
    let mut sim = NetworkSimulation::connected_by_pairs(7, 131, &pairs);
    assert_eq!(sim.route(3, 6), Some((1, 4)));
    assert!(delivers(&mut sim, 3, 6) && delivers(&mut sim, 5, 4));
    sim.machines[2].mesh = None;
    sim.run(seconds(6));
    assert!(sim.is_connected(&[0, 1, 3, 4]));
    assert_eq!((sim.route(3, 5), sim.route(0, 6)), (None, None));
    sim.start(2);
    sim.run_until(seconds(40), |sim| sim.is_connected(&[0, 1, 2, 3, 4, 5, 6]));
    assert!(delivers(&mut sim, 3, 6));
}

#[test]
fn ring_of_five_members_routes_around_a_broken_link() {
    let pairs = [CHAIN.as_slice(), &[(0, 4)]].concat();
    let mut sim = NetworkSimulation::connected_by_pairs(5, 132, &pairs);
    sim.run(seconds(5));
    assert_eq!(sim.route(0, 2), Some((1, 2)));
    sim.cut(1, 2);
    sim.run_until(Duration::from_millis(1_500), |sim| sim.route(0, 2) == Some((4, 3)));
    assert!(delivers(&mut sim, 0, 2) && delivers(&mut sim, 1, 2));
    let alternatives = sim.mesh(0).alternatives(sim.machines[2].id);
    assert_eq!(alternatives.len(), 2);
    assert!(
        alternatives[0].is_chosen
            && alternatives[0].is_nearer
            && !alternatives[1].is_chosen
            && !alternatives[1].is_nearer
    );
    assert_eq!(alternatives[0].path, [4, 3, 2].map(|index: usize| sim.machines[index].id));
    assert!(alternatives[0].route.cost_ms < alternatives[1].route.cost_ms);
}

#[test]
fn packet_is_dropped_when_stale_routes_point_at_each_other() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 133, &[(0, 1), (1, 2), (0, 2)]);
    sim.run(seconds(5));
    // Each of the two others has a route to the third one through the other.
    let zero = sim.machines[0].id.address();
    let one = sim.machines[1].id.address();
    let two = sim.machines[2].id.address();
    for (index, hop) in [(0, one), (1, zero)] {
        sim.with_mesh(index, |mesh| mesh.routes.get_mut(&two).unwrap().first_hop = hop);
    }
    let before = sim.sent_count;
    let now = sim.now;
    let id = sim.machines[2].id;
    sim.with_mesh(0, |mesh| mesh.send(now, id, AgentProtocol::Stream, b"lost")).unwrap();
    sim.run(Duration::from_millis(30));
    assert!(sim.sent_count - before <= 4, "{} datagrams", sim.sent_count - before);
}

#[test]
fn packet_in_a_loop_of_stale_routes_is_dropped_by_its_ttl() {
    let mut sim =
        NetworkSimulation::connected_by_pairs(5, 134, &[(0, 1), (1, 2), (0, 2), (2, 3), (0, 4)]);
    // By then, members without a direct connection rarely try to connect.
    sim.run(seconds(45));
    let addresses: Vec<_> = sim.machines.iter().map(|machine| machine.id.address()).collect();
    for index in 0..3 {
        let next = addresses[(index + 1) % 3];
        sim.with_mesh(index, |mesh| mesh.routes.get_mut(&addresses[3]).unwrap().first_hop = next);
    }
    let before = sim.sent_count;
    let now = sim.now;
    let id = sim.machines[3].id;
    sim.with_mesh(4, |mesh| mesh.send(now, id, AgentProtocol::Stream, b"round")).unwrap();
    sim.run(Duration::from_millis(60));
    let sent = sim.sent_count - before;
    assert!((32..44).contains(&sent), "{sent} datagrams");
}

#[test]
fn missing_member_is_dialled_at_once_on_request() {
    let mut sim = NetworkSimulation::running(3, 133);
    sim.run(seconds(3));
    sim.machines[2].mesh = None;
    for index in [0, 1] {
        let peers = sim.peers(|peer| peer != 2);
        sim.set_peers(index, peers);
    }
    sim.run(seconds(180));
    sim.capture = Some(Vec::new());
    let missing = sim.machines[2].endpoint;
    let dial_count = |sim: &NetworkSimulation| {
        sim.capture.iter().flatten().filter(|sent| sent.destination == missing).count()
    };
    let now = sim.now;
    sim.with_mesh(0, |mesh| mesh.handle_timeout(now));
    assert_eq!(dial_count(&sim), 0, "it is dialled anyway");
    sim.with_mesh(0, |mesh| {
        mesh.dial_missing(now);
        mesh.handle_timeout(now);
    });
    assert_eq!(dial_count(&sim), 1);
}

#[test]
fn neighbours_keep_their_direct_route_under_load() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 135, &[(0, 1), (1, 2), (0, 2)]);
    sim.delay = Duration::from_micros(50);
    sim.run(seconds(90));
    let destination = sim.machines[1].id;
    assert!(delivers(&mut sim, 0, 1));
    // For two minutes, a transfer keeps 15 ms of packets in the queue before the other machine.
    sim.queues.insert((0, 1), Duration::from_millis(15));
    for _ in 0..240 {
        let now = sim.now;
        for _ in 0..40 {
            let sent = sim
                .with_mesh(0, |mesh| mesh.send(now, destination, AgentProtocol::Stream, b"much"));
            assert_eq!(sent, Ok(()));
        }
        sim.run(Duration::from_millis(500));
        assert_eq!((sim.route(0, 1), sim.route(1, 0)), (Some((1, 1)), Some((0, 1))));
    }
}

#[test]
fn links_vouch_for_a_member_only_while_it_runs_and_only_through_trusted_members() {
    let mut sim = NetworkSimulation::connected_by_pairs(5, 130, &CHAIN);
    let addresses: Vec<_> = sim.machines.iter().map(|machine| machine.id.address()).collect();
    assert_eq!(sim.mesh(0).link_health(addresses[1], |_| true), LinkHealth::Direct);
    assert_eq!(sim.mesh(0).link_health(addresses[3], |_| true), LinkHealth::Routed);
    assert_eq!(sim.mesh(0).link_health(addresses[3], |_| false), LinkHealth::Closed);

    // The last advertisements of these two members still name each other.
    sim.machines[3].mesh = None;
    sim.machines[4].mesh = None;
    sim.run(seconds(2));
    assert_eq!(sim.mesh(0).link_health(addresses[3], |_| true), LinkHealth::Suspect);
    assert_eq!(sim.mesh(0).link_health(addresses[4], |_| true), LinkHealth::Suspect);

    sim.run(Duration::from_millis(2_200));
    assert_eq!(sim.mesh(0).link_health(addresses[3], |_| true), LinkHealth::Closed);
    assert_eq!(sim.mesh(0).link_health(addresses[4], |_| true), LinkHealth::Closed);
}
