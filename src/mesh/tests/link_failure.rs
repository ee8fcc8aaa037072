//! Tests of links that fail silently, and of links with high loss.

use super::*;

/// The longest acceptable interruption until a route avoids a dead link.
const LIMIT: Duration = Duration::from_millis(1_500);

/// Time between two test packets.
const TICK: Duration = Duration::from_millis(20);

/// Sends packets from one machine to another for `time`. Returns the longest interruption.
fn longest_gap(sim: &mut NetworkSimulation, from: usize, to: usize, time: Duration) -> Duration {
    let end = sim.now + time;
    let destination = sim.machines[to].id;
    let mut last = sim.now;
    let mut longest = Duration::ZERO;
    while sim.now < end {
        sim.machines[to].outputs.clear();
        let now = sim.now;
        let _ =
            sim.with_mesh(from, |mesh| mesh.send(now, destination, AgentProtocol::Stream, b"tick"));
        sim.run(TICK);
        if sim.count_outputs(to, |output| matches!(output, MeshOutput::Deliver { .. })) > 0 {
            last = sim.now;
        }
        longest = longest.max(sim.now.since(last));
    }
    assert!(sim.now.since(last) < seconds(1), "nothing comes any more");
    longest
}

/// Returns six machines with two paths of three links from the first to the last.
fn two_paths(seed: u8) -> NetworkSimulation {
    NetworkSimulation::connected_by_pairs(
        6,
        seed,
        &[(0, 1), (1, 2), (2, 5), (0, 3), (3, 4), (4, 5)],
    )
}

/// Returns the members on the path from the first to the last.
fn path(sim: &NetworkSimulation) -> [usize; 4] {
    let (first, _) = sim.route(0, 5).unwrap();
    [0, first, first + 1, 5]
}

#[test]
fn traffic_leaves_a_dead_link_within_the_time_limit() {
    for seed in 0..4u8 {
        for place in 0..3 {
            for direction in 0..3 {
                let mut sim = two_paths(100 + seed);
                sim.run(seconds(3) + Duration::from_millis(u64::from(seed) * 137));
                longest_gap(&mut sim, 0, 5, seconds(1));
                let path = path(&sim);
                let one = path[place];
                let other = path[place + 1];
                match direction {
                    0 => sim.cut(one, other),
                    1 => sim.cut_one_way(one, other),
                    _ => sim.cut_one_way(other, one),
                }
                let gap = longest_gap(&mut sim, 0, 5, seconds(4));
                assert!(gap < LIMIT, "{gap:?}: seed {seed}, place {place}, direction {direction}");
            }
        }
    }
}

#[test]
fn route_leaves_a_dead_idle_link_within_the_time_limit() {
    for seed in 0..8u8 {
        let mut sim = two_paths(110 + seed);
        sim.run(seconds(10) + Duration::from_millis(u64::from(seed) * 113));
        let path = path(&sim);
        sim.cut(path[1], path[2]);
        sim.run_until(LIMIT, |sim| sim.route(0, 5).is_some_and(|route| route.0 != path[1]));
    }
}

#[test]
fn suspect_link_is_used_while_there_is_no_other_path() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 120, &[(0, 1), (1, 2)]);
    sim.run(seconds(5));
    sim.cut(1, 2);
    sim.run(seconds(3));
    let suspect = |sim: &NetworkSimulation| {
        sim.mesh(1).report().links.iter().any(|link| link.cost.is_suspect)
    };
    assert!(suspect(&sim));
    assert_eq!(sim.route(0, 2), Some((1, 2)), "it is not given up yet");
    sim.mend(1, 2);
    assert!(delivers(&mut sim, 0, 2));
    sim.run(seconds(5));
    assert!(!suspect(&sim));
    assert_eq!(sim.count_outputs(1, is_down), 0);
}

#[test]
fn link_that_works_in_only_one_direction_is_closed() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 121, &[(0, 1), (1, 2), (0, 2)]);
    sim.run(seconds(5));
    sim.cut_one_way(0, 1);
    sim.run(seconds(12));
    assert_eq!((sim.count_outputs(0, is_down), sim.count_outputs(1, is_down)), (1, 1));
    assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 1, 0));
}

#[test]
fn unstable_link_is_used_less_and_less() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 122, &[(0, 1), (1, 2), (0, 2)]);
    sim.run(seconds(5));
    sim.machines[0].outputs.clear();
    for _ in 0..60 {
        sim.cut(0, 1);
        sim.run(seconds(2));
        sim.mend(0, 1);
        sim.run(seconds(3));
    }
    let changes = sim.count_outputs(0, |output| *output == MeshOutput::RoutesChanged);
    assert!(changes <= 20, "the first hop changed {changes} times in 5 minutes");
    sim.run(seconds(70));
    assert_eq!(sim.route(0, 1), Some((1, 1)), "it is trusted again");
}

#[test]
fn five_percent_packet_loss_causes_no_route_flapping() {
    let all: Vec<_> = (0..10).collect();
    let mut sim = NetworkSimulation::new(10, 123);
    sim.loss_percent = 5;
    sim.delay = Duration::from_millis(10);
    sim.noise = Duration::from_millis(5);
    for index in &all {
        sim.start(*index);
    }
    sim.run(seconds(120));
    for machine in &mut sim.machines {
        machine.outputs.clear();
    }
    for _ in 0..600 {
        sim.run(seconds(1));
        for index in &all {
            let links = sim.mesh(*index).report().links;
            assert!(links.iter().all(|link| !link.cost.is_suspect));
        }
    }
    let downs: usize = all.iter().map(|index| sim.count_outputs(*index, is_down)).sum();
    let changes: usize = all
        .iter()
        .map(|index| sim.count_outputs(*index, |output| *output == MeshOutput::RoutesChanged))
        .sum();
    assert_eq!(downs, 0);
    assert!(changes <= 40, "{changes} changes of routes in 10 minutes on 10 machines");
    let measured: Vec<f64> = all
        .iter()
        .flat_map(|index| sim.mesh(*index).report().links)
        .filter_map(|link| link.loss)
        .collect();
    let mean = measured.iter().sum::<f64>() / f64::from(u32::try_from(measured.len()).unwrap());
    assert!((0.03..0.08).contains(&mean), "measured a loss of {mean}");
}

#[test]
fn routes_do_not_flap_between_two_equal_noisy_paths() {
    let mut sim = NetworkSimulation::connected_by_pairs(4, 124, &[(0, 1), (1, 3), (0, 2), (2, 3)]);
    sim.delay = Duration::from_millis(10);
    sim.noise = Duration::from_millis(20);
    sim.run(seconds(60));
    let mut hops = Vec::new();
    for _ in 0..3_600 {
        sim.run(seconds(1));
        hops.push(sim.route(0, 3).unwrap().0);
    }
    let changes = hops.windows(2).filter(|pair| pair[0] != pair[1]).count();
    assert!(changes <= 4, "the first hop changed {changes} times in an hour");
}

#[test]
fn route_avoids_a_lossy_direct_link() {
    let mut sim = NetworkSimulation::connected_by_pairs(3, 125, &[(0, 1), (1, 2), (0, 2)]);
    sim.run(seconds(5));
    assert_eq!(sim.route(0, 2), Some((2, 1)));
    // That link loses one packet in ten. The other path takes 4 ms longer.
    for round in 0..4_000 {
        if round % 10 == 0 {
            sim.cut(0, 2);
        }
        sim.run(Duration::from_millis(100));
        sim.mend(0, 2);
    }
    assert_eq!(sim.route(0, 2), Some((1, 2)));
    let report = sim.mesh(0).report();
    let loss_ms = report.links.iter().map(|link| link.cost.loss_ms).fold(0.0, f64::max);
    assert!((8.0..60.0).contains(&loss_ms), "{loss_ms} ms");
}

#[test]
fn overloaded_members_keep_a_link_whose_packets_are_late() {
    let link_failures = |factor| {
        let mut sim = NetworkSimulation::running(2, 1);
        sim.run(seconds(3));
        for index in 0..2 {
            sim.with_mesh(index, |mesh| mesh.set_slowdown(factor));
        }

        sim.delay = seconds(3);
        sim.run(seconds(20));
        sim.count_outputs(0, |output| matches!(output, MeshOutput::LinkDown(_)))
    };

    assert!(link_failures(1) > 0);
    assert_eq!(link_failures(4), 0);
}
