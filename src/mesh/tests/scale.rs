//! Tests with many members: each change crosses every link about once.

use std::collections::BTreeSet;

use raptor_model::LinkMode;

use super::*;
use crate::output::Peer;
use crate::report::AdvertisementReport;
use crate::ring_topology::RingTopology;

fn flooded(sim: &NetworkSimulation) -> AdvertisementReport {
    let reports = sim.machines.iter().filter_map(|machine| machine.mesh.as_ref());
    reports.map(|mesh| mesh.report().flood).fold(AdvertisementReport::default(), |sum, report| {
        AdvertisementReport {
            own: sum.own + report.own,
            own_costs: sum.own_costs + report.own_costs,
            sent: sum.sent + report.sent,
            bytes_sent: sum.bytes_sent + report.bytes_sent,
            received: sum.received + report.received,
            new: sum.new + report.new,
        }
    })
}

fn links(sim: &NetworkSimulation) -> u64 {
    (0..sim.machines.len()).map(|index| sim.link_count(index) as u64).sum::<u64>() / 2
}

/// Starts members on three rings. Each knows only its neighbours and the members in `known`, whose
/// link state the test follows. Knowing all others would only use memory.
fn members_on_rings(count: usize, seed: u8, known: &BTreeSet<usize>) -> NetworkSimulation {
    let mut sim = NetworkSimulation::new(count, seed);
    let addresses: Vec<_> = sim.machines.iter().map(|machine| machine.id.address()).collect();
    let rings = RingTopology::new(3, addresses.iter().copied());
    for index in 0..count {
        sim.start_alone(index);
        let near = rings.neighbours(addresses[index], |_| true);
        let peer = |other: usize| Peer {
            id: sim.machines[other].id,
            endpoints: vec![sim.machines[other].endpoint],
            // Without routes to the other members, nobody searches for them.
            alive: near.contains(&addresses[other]),
            link_mode: LinkMode::Full,
        };
        let is_known = |other: &usize| near.contains(&addresses[*other]) || known.contains(other);
        let peers = (0..count).filter(is_known).map(peer).collect();
        sim.set_peers(index, peers);
    }
    sim
}

#[test]
fn link_change_among_two_hundred_members_crosses_each_link_about_once() {
    check_link_change(200);
}

#[test]
#[ignore = "minutes of simulation: run by ./runtests.sh --all"]
fn link_change_among_a_thousand_members_crosses_each_link_about_once() {
    check_link_change(1_000);
}

fn check_link_change(count: usize) {
    let addresses: Vec<_> = (0..count).map(|index| key(index).node_id().address()).collect();
    let near = RingTopology::new(3, addresses.iter().copied()).neighbours(addresses[0], |_| true);
    let other = addresses.iter().position(|address| near.contains(address)).unwrap();
    let mut sim = members_on_rings(count, 150, &BTreeSet::from([0, other]));
    sim.run(seconds(6));
    let edges = links(&sim);
    let count = count as u64;
    assert!((count * 29 / 10..count * 31 / 10).contains(&edges), "{edges} links");
    let before = flooded(&sim);
    sim.cut(0, other);
    sim.run(seconds(3));
    let after = flooded(&sim);
    let sent = after.sent - before.sent;
    let new = after.new - before.new;
    let bytes = after.bytes_sent - before.bytes_sent;
    println!("{edges} links: {sent} advertisements, {new} of them news, {bytes} bytes");
    // Each of the two members advertises the suspect link once, and all others receive both
    // advertisements.
    assert!((2 * (count - 2)..=count * 21 / 10).contains(&new), "{new} heard");
    assert!(sent <= 2 * 2 * edges, "{sent} advertisements sent over {edges} links");
    assert!(bytes <= sent * 250, "{bytes} bytes");
}

#[test]
fn two_hundred_members_starting_at_once_send_few_advertisements() {
    let mut sim = NetworkSimulation::running(200, 151);
    let all: Vec<_> = (0..200).collect();
    sim.run_until(seconds(5), |sim| sim.is_connected(&all));
    sim.run(seconds(3));
    let flood = flooded(&sim);
    let edges = links(&sim);
    println!("{flood:?} over {edges} links until {:?}", sim.now);
    // Each member's list is sent once or twice while links are added.
    assert!(flood.new <= 200 * 200 * 2, "{} heard", flood.new);
    assert!(flood.sent <= 200 * edges * 4, "{} sent over {edges} links", flood.sent);
    sim.run(seconds(10));
    let sent = flooded(&sim).sent - flood.sent;
    assert!(sent <= 2 * edges, "{sent} sent when all is said");
}

#[test]
fn temporarily_busy_machines_cause_few_advertisements() {
    let mut sim = NetworkSimulation::running(40, 153);
    let all: Vec<_> = (0..40).collect();
    sim.run_until(seconds(5), |sim| sim.is_connected(&all));
    sim.run(seconds(10));
    let before = flooded(&sim);
    for round in 0..8 {
        // Either all pongs are delayed by busy CPUs, or none.
        sim.noise = Duration::from_millis(if round % 2 == 0 { 150 } else { 0 });
        sim.run(seconds(10));
    }
    let after = flooded(&sim);
    let own = after.own - before.own;
    let costs = after.own_costs - before.own_costs;
    println!("{own} lists signed in 80 seconds, {costs} of them for costs");
    // A member advertises as often as its limit for costs allows, and not once for each link.
    assert!(own <= 40 * 5, "{own} lists of 40 members");
}

#[test]
fn new_links_are_advertised_together() {
    let mut sim = NetworkSimulation::running(40, 154);
    sim.run(seconds(60));
    let flood = flooded(&sim);
    println!("{flood:?} over {} links", links(&sim));
    // The first list follows the first link. Later lists contain what was added since.
    assert!(flood.own <= 40 * 4, "{} lists of 40 members", flood.own);
}

#[test]
fn restarting_machines_cause_a_bounded_number_of_advertisements() {
    let all: Vec<_> = (0..20).collect();
    let mut sim = NetworkSimulation::running(all.len(), 152);
    sim.run_until(seconds(5), |sim| sim.is_connected(&all));
    sim.run(seconds(5));
    let before = flooded(&sim);
    for round in 0..10 {
        // One machine crashes and restarts after six seconds.
        sim.machines[round].mesh = None;
        sim.run(seconds(6));
        sim.start(round);
        sim.run(seconds(4));
    }
    sim.run_until(seconds(5), |sim| sim.is_connected(&all));
    let after = flooded(&sim);
    let edges = links(&sim);
    let sent = after.sent.saturating_sub(before.sent);
    println!("{sent} advertisements for 10 restarts, {edges} links");
    // Six neighbours suspect the machine, close the link, connect to the next ones, and find it
    // again. The restarted machine needs everybody's list.
    assert!(sent <= 10 * (6 * 4 + 6 + 20) * edges * 2, "{sent} sent");
    assert!(delivers(&mut sim, 0, 19));
}
