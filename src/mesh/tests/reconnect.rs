//! Tests of members that return with another address or another clock.

use std::net::SocketAddr;

use super::*;

/// Stops all machines and starts them again at `endpoints`. Each knows only the old addresses of
/// the others.
fn restart_at(sim: &mut NetworkSimulation, endpoints: &[SocketAddr]) {
    let known = sim.peers(|_| true);
    for machine in &mut sim.machines {
        machine.mesh = None;
    }
    sim.run(seconds(30));
    for (machine, endpoint) in sim.machines.iter_mut().zip(endpoints) {
        machine.endpoint = *endpoint;
    }
    for index in 0..endpoints.len() {
        sim.start_alone(index);
        sim.set_peers(index, known.clone());
    }
}

fn addresses(sim: &NetworkSimulation) -> Vec<SocketAddr> {
    sim.machines.iter().map(|machine| machine.endpoint).collect()
}

#[test]
fn machines_that_swap_addresses_reconnect() {
    for (count, limit) in [(2, 3), (3, 3), (10, 20), (40, 50)] {
        let all: Vec<usize> = (0..count).collect();
        let mut sim = NetworkSimulation::running(count, 140);
        sim.run_until(seconds(10), |sim| sim.is_connected(&all));
        let mut endpoints = addresses(&sim);
        endpoints.rotate_left(1);
        restart_at(&mut sim, &endpoints);
        sim.run_until(seconds(limit), |sim| sim.is_connected(&all));
        assert!(delivers(&mut sim, 0, count - 1));
    }
}

/// Returns `count` addresses in a network that the machines have not been in.
fn new_addresses(count: usize) -> Vec<SocketAddr> {
    (1..=count).map(|host| format!("10.99.0.{host}:4863").parse().unwrap()).collect()
}

#[test]
fn machines_that_all_move_to_another_network_reconnect() {
    let all: Vec<usize> = (0..30).collect();
    let mut sim = NetworkSimulation::running(30, 141);
    sim.run_until(seconds(10), |sim| sim.is_connected(&all));
    sim.is_one_network = true;
    restart_at(&mut sim, &new_addresses(30));
    sim.run_until(seconds(15), |sim| sim.is_connected(&all));
    // After all members are found, there are no more announcements.
    sim.run(seconds(5));
    sim.capture = Some(Vec::new());
    sim.run(seconds(400));
    let captured = sim.capture.take().unwrap();
    assert_eq!(captured.iter().filter(|sent| sent.datagram[1] == 7).count(), 0);
}

/// Two halves of a cluster have moved while running. Each is connected internally and misses the
/// other.
#[test]
fn separated_halves_of_a_cluster_merge_in_a_shared_network() {
    let mut sim = NetworkSimulation::connected_by_pairs(4, 142, &[(0, 1), (2, 3), (1, 2)]);
    sim.cut(1, 2);
    sim.run(seconds(400));
    let endpoints = new_addresses(4);
    sim.is_one_network = true;
    sim.heal();
    for (index, endpoint) in endpoints.iter().enumerate() {
        sim.machines[index].endpoint = *endpoint;
        let now = sim.now;
        sim.with_mesh(index, |mesh| mesh.set_local_endpoints(now, vec![*endpoint]));
    }
    sim.run_until(seconds(20), |sim| sim.is_connected(&[0, 1, 2, 3]));
}

/// Replayed announcements cause no packets to the attacker, and none at all unless a member is
/// unreachable.
#[test]
fn replayed_announcement_sends_no_packets_to_the_attacker() {
    let mut sim = NetworkSimulation::running(3, 143);
    sim.run(seconds(3));
    sim.is_one_network = true;
    sim.machines[2].mesh = None;
    sim.run(seconds(20));
    sim.capture = Some(Vec::new());
    sim.start(2);
    sim.cut(0, 2);
    sim.cut(1, 2);
    sim.run(seconds(40));
    let captured = sim.capture.take().unwrap();
    let own = sim.machines[2].endpoint;
    let announced: Vec<_> =
        captured.into_iter().filter(|sent| sent.datagram[1] == 7 && sent.source == own).collect();
    assert!(announced.len() > 3, "{}", announced.len());
    // The announcements reveal neither the sender nor the cluster.
    let id = *sim.machines[2].id.as_bytes();
    assert!(announced.iter().all(|sent| !sent.datagram.windows(8).any(|part| *part == id[..8])));
    sim.capture = Some(Vec::new());
    let liar: SocketAddr = "203.0.113.5:5".parse().unwrap();
    for sent in announced.iter().cycle().take(1_000) {
        let destination = sim.machines[0].endpoint;
        sim.post(SentDatagram { source: liar, destination, datagram: sent.datagram.clone() });
    }
    sim.run(seconds(2));
    let captured = sim.capture.take().unwrap();
    assert!(captured.iter().all(|sent| sent.destination != liar));
    let first = sim.machines[0].endpoint;
    let calls = captured.iter().filter(|sent| sent.source == first && sent.destination == own);
    assert!(calls.count() < 20);
}

/// A machine's router has lost its mappings, and its neighbours remember timestamps in its future.
#[test]
fn machine_behind_a_nat_reconnects_after_its_clock_was_set_back() {
    for kind in
        [SimulatedNatKind::Full, SimulatedNatKind::PortRestricted, SimulatedNatKind::Symmetric]
    {
        let mut sim = NetworkSimulation::new(3, 144);
        let router = sim.routers.add(kind, "203.0.113.1", None);
        sim.routers.place_behind_router(sim.machines[2].endpoint, router);
        sim.start(0);
        sim.start(1);
        sim.start_at(2, Timestamp::from_millis(90_000_000));
        sim.run_until(seconds(10), |sim| sim.is_connected(&[0, 1, 2]));
        sim.run(seconds(5));
        sim.machines[2].mesh = None;
        sim.run(seconds(200));
        sim.routers.clear_mappings(router);
        sim.start(2);
        sim.run_until(seconds(10), |sim| sim.is_connected(&[0, 1, 2]));
        assert!(delivers(&mut sim, 0, 2) && delivers(&mut sim, 2, 1));
        // Keys are renewed although the machine's timestamps are older than the remembered ones.
        sim.run(seconds(300));
        assert_eq!(sim.count_outputs(2, is_down), 0);
        let clocks = sim.mesh(2).neighbours_clocks(sim.now, |_| true);
        assert!(!clocks.is_empty() && clocks.iter().all(|clock| clock.as_millis() < 2_000_000));
    }
}

/// Old initiations are replayed from other addresses while their sender is down. Each causes at
/// most one datagram, which is no longer than the replay.
#[test]
fn replayed_initiations_do_not_amplify_traffic() {
    let mut sim = NetworkSimulation::running(2, 145);
    sim.capture = Some(Vec::new());
    sim.start(1);
    sim.run(seconds(3));
    let captured = sim.capture.take().unwrap();
    let first = sim.machines[0].endpoint;
    let own = sim.machines[1].endpoint;
    let is_initiation = |sent: &&SentDatagram| {
        sent.source == own && sent.destination == first && sent.datagram[1] == 1
    };
    let initiation = captured.iter().find(is_initiation).unwrap().clone();
    sim.start(1);
    sim.run(seconds(3));
    sim.machines[1].mesh = None;
    sim.run(seconds(60));
    sim.capture = Some(Vec::new());
    let victim: SocketAddr = "203.0.113.5:5".parse().unwrap();
    for _ in 0..100 {
        sim.post(SentDatagram { source: victim, ..initiation.clone() });
        sim.run(Duration::from_millis(100));
    }
    let captured = sim.capture.take().unwrap();
    let to_victim: Vec<_> = captured.iter().filter(|sent| sent.destination == victim).collect();
    assert!((1..=30).contains(&to_victim.len()), "{}", to_victim.len());
    assert!(to_victim.iter().all(|sent| sent.datagram.len() <= initiation.datagram.len()));
}
