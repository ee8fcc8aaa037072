//! The guarantees of gossip, tested on the simulated network.

use std::collections::BTreeSet;
use std::time::Duration;

use foca::{Member, State};
use raptor_model::{Moment, SignedFacts, Status, Timestamp};

use crate::gossip::GossipSettings;
use crate::gossip::core::{Gossip, GossipOutput};
use crate::gossip::push_pull::GossipError;
use crate::gossip::sim::{EPOCH_MILLIS, FaultProfile, GossipSimulation, facts, key};
use crate::link_health::LinkHealth;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns how long it takes until all other members have detected that a member was killed.
fn detection(count: usize, seed: u64) -> Duration {
    let mut world = GossipSimulation::start_converged(count, FaultProfile::default(), seed);
    world.run(Duration::from_millis(seed * 137 % 1_000));
    let killed_at = world.now;
    world.kill(0);
    assert!(world.run_until(seconds(60), |world| world.all_see(0, Status::Failed)));
    world.now.since(killed_at)
}

#[test]
fn killed_member_is_seen_as_failed_within_six_seconds_in_the_median() {
    let mut times: Vec<Duration> = (0..31).map(|seed| detection(10, seed)).collect();
    times.sort();
    assert!(times[15] < Duration::from_millis(5_500), "median {:?}", times[15]);
    assert!(times[30] < seconds(9), "longest {:?}", times[30]);
}

#[test]
fn no_running_member_is_reported_as_failed_on_overloaded_machines() {
    // Agents run for a third of the time, and pause for up to two seconds.
    let faults = FaultProfile { delay_ms: 1..40, loss: 0.01, starvation_ms: Some((2_000, 1_000)) };
    for seed in 0..3 {
        let mut world = GossipSimulation::start_converged(10, faults.clone(), seed);
        world.run(seconds(600));
        let histories = world.machines.iter().flat_map(|machine| &machine.history);
        let failed: Vec<_> =
            histories.clone().filter(|(_, _, status)| *status == Status::Failed).collect();
        let suspected = histories.filter(|(_, _, status)| *status == Status::Suspect).count();
        // If the timers did not stop while an agent is paused, there would be over 3,000
        // suspicions.
        assert!((1..1_000).contains(&suspected), "seed {seed}: {suspected} suspicions");
        assert!(failed.is_empty(), "seed {seed}: {failed:?}");
    }
}

fn joining(count: usize) -> Duration {
    let mut world = GossipSimulation::new(count, FaultProfile::default(), 1);
    for number in 0..count {
        world.start(number);
    }
    assert!(world.run_until(seconds(60), GossipSimulation::all_alive));
    world.now.since(Moment::START)
}

#[test]
fn a_hundred_members_that_start_at_once_find_each_other() {
    let took = joining(100);
    assert!(took < seconds(10), "{took:?}");
}

#[test]
#[ignore = "minutes of simulation: run by ./runtests.sh --all"]
fn a_thousand_members_that_start_at_once_find_each_other() {
    let took = joining(1_000);
    assert!(took < seconds(20), "{took:?}");
}

#[test]
fn three_members_that_start_at_once_find_each_other_within_half_a_second() {
    assert!(joining(3) < Duration::from_millis(500));
}

#[test]
fn an_idle_member_sends_less_than_two_hundred_bytes_a_second() {
    let mut world = GossipSimulation::start_converged(10, FaultProfile::default(), 1);
    world.run(seconds(60));
    let before: usize = world.machines.iter().map(|machine| machine.bytes_sent).sum();
    world.run(seconds(100));
    let after: usize = world.machines.iter().map(|machine| machine.bytes_sent).sum();
    let rate = (after - before) / 1_000;
    assert!(rate < 200, "{rate} bytes/s");
}

#[test]
fn new_member_learns_which_members_left_and_which_failed() {
    let mut world = GossipSimulation::new(8, FaultProfile::default(), 3);
    for number in 0..7 {
        world.start(number);
    }
    world.run(seconds(10));
    world.with_agent(0, Gossip::leave);
    assert!(world.run_until(seconds(1), |world| world.all_see(0, Status::Left)));
    world.kill(0);
    world.kill(1);
    assert!(world.run_until(seconds(15), |world| world.all_see(1, Status::Failed)));
    assert_eq!(world.status(2, 7), Some(Status::Booting), "named and never seen");
    world.start(7);
    let informed = |world: &GossipSimulation| {
        world.status(7, 0) == Some(Status::Left) && world.status(7, 1) == Some(Status::Failed)
    };
    assert!(world.run_until(seconds(5), informed));
    assert!(world.run_until(seconds(5), GossipSimulation::all_alive));
    world.start(0);
    world.start(1);
    assert!(world.run_until(seconds(5), GossipSimulation::all_alive), "both came back");
}

#[test]
fn member_that_restarts_with_its_clock_set_back_is_seen_as_alive() {
    let mut world = GossipSimulation::start_converged(5, FaultProfile::default(), 4);
    world.kill(0);
    world.run(Duration::from_millis(300));
    world.start_at(0, EPOCH_MILLIS - 3_600_000);
    assert!(world.run_until(seconds(5), GossipSimulation::all_alive));
    world.kill(0);
    assert!(world.run_until(seconds(15), |world| world.all_see(0, Status::Failed)));
    world.start_at(0, EPOCH_MILLIS - 7_200_000);
    assert!(world.run_until(seconds(5), GossipSimulation::all_alive));
    world.run(seconds(30));
    assert!(world.all_alive());
}

#[test]
fn member_refutes_a_suspicion_that_was_not_broadcast() {
    let mut world = GossipSimulation::start_converged(4, FaultProfile::default(), 7);
    let suspect = world.id(1).address();
    // This is the state after a partition: the source of the updates is gone, and no suspicion
    // times out.
    world.with_agent(0, |gossip, now| {
        let identity = *gossip.swim.get(suspect).unwrap().id();
        gossip.swim.apply(vec![Member::new(identity, 0, State::Suspect)], false);
        gossip.process_swim_output(now);
    });
    assert_eq!(world.status(0, 1), Some(Status::Suspect));
    assert!(world.run_until(seconds(10), GossipSimulation::all_alive), "suspected for ever");
}

#[test]
fn members_reconnect_after_a_long_network_partition() {
    let mut world = GossipSimulation::start_converged(10, FaultProfile::default(), 5);
    world.partition(0..4, 1);
    assert!(world.run_until(seconds(60), |world| {
        (0..4).all(|left| {
            (4..10).all(|right| {
                world.status(left, right) == Some(Status::Failed)
                    && world.status(right, left) == Some(Status::Failed)
            })
        })
    }));
    world.partition(0..4, 0);
    assert!(world.run_until(seconds(20), GossipSimulation::all_alive));
    world.run(seconds(30));
    assert!(world.all_alive());
}

#[test]
fn single_remaining_member_sees_the_other_one_return() {
    let mut world = GossipSimulation::start_converged(2, FaultProfile::default(), 6);
    world.kill(0);
    assert!(world.run_until(seconds(15), |world| world.all_see(0, Status::Failed)));
    world.run(seconds(120));
    world.start(0);
    assert!(world.run_until(seconds(3), GossipSimulation::all_alive));
}

#[test]
fn changed_facts_reach_everybody_within_a_second() {
    for padding in [0, 8_000] {
        let mut world = GossipSimulation::start_converged(
            10,
            FaultProfile { loss: 0.01, ..FaultProfile::default() },
            7,
        );
        let signed = facts(world.key(3), EPOCH_MILLIS, padding);
        world.with_agent(3, |gossip, now| gossip.set_own_facts(now, &signed));
        let began = world.now;
        assert!(
            world.run_until(seconds(20), |world| world.all_have_facts_version(3, EPOCH_MILLIS))
        );
        let took = world.now.since(began);
        assert!(took < seconds(if padding == 0 { 1 } else { 4 }), "{took:?}");
    }
}

#[test]
fn new_member_receives_all_facts_by_push_pull() {
    let mut world = GossipSimulation::new(6, FaultProfile::default(), 8);
    for number in 0..5 {
        world.start(number);
        let signed = facts(world.key(number), EPOCH_MILLIS, 0);
        world.with_agent(number, |gossip, now| gossip.set_own_facts(now, &signed));
    }
    world.run(seconds(20));
    world.start(5);
    let informed = |world: &GossipSimulation| {
        (0..5).all(|number| world.all_have_facts_version(number, EPOCH_MILLIS))
    };
    assert!(world.run_until(seconds(3), informed));
}

#[test]
fn push_pull_between_members_in_sync_takes_at_most_forty_bytes() {
    let mut world = GossipSimulation::start_converged(10, FaultProfile::default(), 9);
    let request = world.machines[0].gossip.as_mut().unwrap().exchange_request();
    let now = world.now;
    let source = world.id(0);
    let gossip = world.machines[1].gossip.as_mut().unwrap();
    let response = gossip.handle_exchange_request(now, source, &request).unwrap();
    assert!(request.len() + response.len() <= 40, "{} bytes", request.len() + response.len());
}

#[test]
fn removed_member_is_forgotten_and_its_messages_are_refused() {
    let mut world = GossipSimulation::start_converged(3, FaultProfile::default(), 10);
    let first = world.id(0);
    let second = world.id(1);
    let third = world.id(2);
    let signed = facts(world.key(2), EPOCH_MILLIS, 0);
    world.with_agent(2, |gossip, now| gossip.set_own_facts(now, &signed));
    world.run(seconds(2));
    for number in [0, 1] {
        let members = BTreeSet::from([first, second]);
        world.with_agent(number, |gossip, now| gossip.set_members(now, &members));
    }
    world.run(seconds(20));
    assert_eq!(world.status(0, 2), None);
    assert_eq!(world.status(0, 1), Some(Status::Alive));
    let now = world.now;
    let gossip = world.machines[0].gossip.as_mut().unwrap();
    assert!(gossip.facts(third).is_none() && !gossip.statuses().contains_key(&third));
    let request = gossip.exchange_request();
    let rejected = gossip.handle_exchange_request(now, third, &request);
    assert_eq!(rejected, Err(GossipError::NotAMember(third)));
}

#[test]
fn forged_facts_are_not_kept() {
    let mut world = GossipSimulation::start_converged(3, FaultProfile::default(), 11);
    let victim = key(1);
    let forged = facts(&key(0), EPOCH_MILLIS, 0);
    let mut bytes = postcard::to_allocvec(&forged).unwrap();
    bytes[..32].copy_from_slice(victim.node_id().as_bytes());
    let forged = postcard::from_bytes(&bytes).unwrap();
    world.with_agent(0, |gossip, now| gossip.set_own_facts(now, &forged));
    world.with_agent(1, |gossip, now| gossip.set_own_facts(now, &forged));
    world.run(seconds(20));
    assert!(world.machines[2].gossip.as_ref().unwrap().facts(victim.node_id()).is_none());
    assert!(world.machines[1].gossip.as_ref().unwrap().facts(victim.node_id()).is_none());
}

#[test]
fn member_with_outdated_facts_receives_the_newer_ones() {
    let mut world = GossipSimulation::start_converged(3, FaultProfile::default(), 12);
    let later = facts(world.key(0), EPOCH_MILLIS + 5, 0);
    world.with_agent(0, |gossip, now| gossip.set_own_facts(now, &later));
    world.run(seconds(2));
    let me = world.id(0);
    let peer = world.id(1);
    let now = world.now;
    let started_at = Timestamp::from_millis(EPOCH_MILLIS);
    let mut restarted = Gossip::new(me, started_at, GossipSettings::default(), 1);
    restarted.set_members(now, &BTreeSet::from([peer]));
    restarted.set_own_facts(now, &facts(&key(0), EPOCH_MILLIS, 0));
    let other = world.machines[1].gossip.as_mut().unwrap();
    let digest = other.handle_exchange_request(now, me, &restarted.exchange_request()).unwrap();
    let request = restarted.handle_exchange_response(now, peer, &digest).unwrap().unwrap();
    // Another machine with the same key may have published the other facts, so they are reported
    // even if they are older than this member's.
    for version in [EPOCH_MILLIS, EPOCH_MILLIS + 9] {
        restarted.set_own_facts(now, &facts(&key(0), version, 0));
        let response = other.handle_exchange_request(now, me, &request).unwrap();
        restarted.handle_exchange_response(now, peer, &response).unwrap();
        let mut outputs = std::iter::from_fn(|| restarted.poll_output());
        let expected = EPOCH_MILLIS + 5;
        let is_sent =
            |output| matches!(output, GossipOutput::OwnFacts(facts) if facts.version == expected);
        assert!(outputs.any(is_sent), "{version}");
    }
}

#[test]
fn facts_with_another_start_tell_of_a_restart() {
    let mut world = GossipSimulation::start_converged(2, FaultProfile::default(), 14);
    let me = world.id(0);
    let peer = world.id(1);
    let now = world.now;
    let [one, other] = &mut world.machines[..] else { panic!() };
    let one = one.gossip.as_mut().unwrap();
    let other = other.gossip.as_mut().unwrap();
    let mut own = facts(&key(0), EPOCH_MILLIS, 0).verify_and_decode().unwrap();
    for (start, expected) in [(0, false), (0, false), (1, true), (1, false)] {
        own.version += 1;
        own.started_at = Timestamp::from_millis(EPOCH_MILLIS + start);
        one.set_own_facts(now, &SignedFacts::sign(&own, &key(0)).unwrap());
        let mut next = Some(other.exchange_request());
        while let Some(request) = next {
            let response = one.handle_exchange_request(now, peer, &request).unwrap();
            next = other.handle_exchange_response(now, me, &response).unwrap();
        }
        let outputs: Vec<_> = std::iter::from_fn(|| other.poll_output()).collect();
        let changed = GossipOutput::FactsChanged { node: me, has_restarted: expected };
        assert!(outputs.contains(&changed), "{outputs:?}");
    }
}

#[test]
fn simulation_is_deterministic_for_a_given_seed() {
    let run = || {
        let faults = FaultProfile { loss: 0.1, ..FaultProfile::default() };
        let mut world = GossipSimulation::start_converged(6, faults, 13);
        world.kill(2);
        world.run(seconds(20));
        let machines = world.machines.iter();
        machines.map(|machine| (machine.bytes_sent, machine.history.clone())).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

#[test]
fn gossip_state_can_move_between_threads() {
    fn assert_send<T: Send>() {}
    assert_send::<Gossip>();
}

/// Isolates the first member for `time`, and waits until the cluster has recovered.
fn isolate_first(world: &mut GossipSimulation, time: Duration) {
    world.partition(0..1, 1);
    world.run(time);
    world.partition(0..1, 0);
    world.run(seconds(30));
    assert!(world.all_alive());
}

fn flapping_members(world: &GossipSimulation) -> Vec<usize> {
    let is_flapping =
        |index: &usize| world.machines[*index].gossip.as_ref().unwrap().is_flapping(world.now);
    (0..world.machines.len()).filter(is_flapping).collect()
}

#[test]
fn only_the_member_that_was_absent_twice_flaps() {
    for seed in 0..20 {
        let mut world = GossipSimulation::start_converged(3, FaultProfile::default(), seed);
        isolate_first(&mut world, seconds(12));
        assert!(flapping_members(&world).is_empty(), "seed {seed}");

        isolate_first(&mut world, seconds(12));
        assert_eq!(flapping_members(&world), [0], "seed {seed}");

        world.run(seconds(300));
        assert!(flapping_members(&world).is_empty(), "seed {seed}");
    }
}

#[test]
fn flapping_member_is_suspected_for_longer_but_not_for_ever() {
    let mut world = GossipSimulation::start_converged(2, FaultProfile::default(), 1);
    let flapping = BTreeSet::from([world.id(0)]);
    world.with_agent(1, |gossip, _| gossip.set_flapping_members(&flapping));

    world.kill(0);
    world.run(seconds(12));
    assert_eq!(world.status(1, 0), Some(Status::Suspect));
    world.run(seconds(3));
    assert_eq!(world.status(1, 0), Some(Status::Failed));
}

#[test]
fn false_suspicion_lengthens_the_timeouts_but_real_deaths_do_not() {
    let is_slow =
        |world: &GossipSimulation| world.machines[0].gossip.as_ref().unwrap().slowdown() > 1;
    let mut world = GossipSimulation::start_converged(5, FaultProfile::default(), 1);

    world.partition(0..1, 1);
    world.run(Duration::from_millis(2_100));
    world.partition(0..1, 0);
    assert!(world.run_until(seconds(3), is_slow));
    world.run(seconds(30));

    for index in 1..5 {
        world.kill(index);
    }
    assert!(!world.run_until(seconds(30), is_slow));
}

#[test]
fn member_with_slow_links_stays_suspected_until_its_links_close() {
    let mut world = GossipSimulation::start_converged(2, FaultProfile::default(), 1);
    world.link_health = LinkHealth::Suspect;

    world.kill(0);
    world.run(Duration::from_millis(2_100));
    assert_eq!(world.status(1, 0), Some(Status::Suspect));
    world.run(seconds(15));
    assert_eq!(world.status(1, 0), Some(Status::Suspect));

    world.link_health = LinkHealth::Closed;
    world.run(seconds(1));
    assert_eq!(world.status(1, 0), Some(Status::Failed));
}

#[test]
fn working_links_do_not_hide_a_silent_member_for_ever() {
    let mut world = GossipSimulation::start_converged(2, FaultProfile::default(), 1);
    world.link_health = LinkHealth::Routed;

    world.kill(0);
    world.run(seconds(36));
    assert_eq!(world.status(1, 0), Some(Status::Failed));
}

#[test]
fn slow_responses_over_working_links_cause_no_suspicion() {
    let suspicion_count = |link_health| {
        let slow = FaultProfile { delay_ms: 700..900, ..FaultProfile::default() };
        let mut world = GossipSimulation::new(5, slow, 1);
        world.link_health = link_health;
        for index in 0..5 {
            world.start(index);
        }
        world.run(seconds(60));

        let history = world.machines.iter().flat_map(|machine| &machine.history);
        history.filter(|(_, _, status)| *status == Status::Suspect).count()
    };

    assert_ne!(suspicion_count(LinkHealth::Closed), 0);
    assert_eq!(suspicion_count(LinkHealth::Routed), 0);
}
