//! Tests of the token protocol, alone and in a simulation with faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use raptor_model::identity::testing::key;

use super::*;
use crate::simulator::SplitMix;

const MEMBERS: usize = 6;
const STEP: Duration = Duration::from_millis(250);
const EVERY: Duration = Duration::from_secs(1);

/// The members' keys in ring order. The last key is not a member's.
static KEYS: LazyLock<Vec<SecretKey>> = LazyLock::new(|| {
    let mut keys: Vec<SecretKey> = (0..=MEMBERS as u64).map(key).collect();
    keys.sort_by_key(|key| ring_position(key.node_id()));
    keys
});

fn name(member: usize) -> Name {
    format!("m{member}").parse().unwrap()
}

fn index(id: NodeId) -> usize {
    KEYS.iter().position(|key| key.node_id() == id).unwrap()
}

fn ring(is_alive: impl Fn(usize) -> bool) -> Ring {
    let member =
        |at: usize| RingMember { id: KEYS[at].node_id(), name: name(at), is_alive: is_alive(at) };
    Ring::new((0..MEMBERS).rev().map(member).collect())
}

fn station(member: usize) -> TokenRingNode {
    TokenRingNode::new(KEYS[member].clone(), member as u64)
}

fn start(station: &mut TokenRingNode, now: Moment) -> HeldToken {
    match station.handle_watch_request(
        now,
        Timestamp::default(),
        &ring(|_| true),
        station.latest_lap(),
        EVERY,
    ) {
        MonitorStep::Start(handover) => handover,
        other => panic!("{other:?}"),
    }
}

#[test]
fn forged_replayed_and_duplicate_tokens_are_dropped_and_counted() {
    let ring = ring(|_| true);
    let now = Moment::START;
    let mut monitor = station(0);
    let mut next = station(1);
    let mut handover = start(&mut monitor, now);
    handover.token.lap = 1;
    let token = monitor.sign(now, &handover, next.challenge(now));
    let mut rejection = |now, bytes: &[u8]| next.receive(now, &ring, bytes).err();
    for length in 0..token.len() {
        let mut changed = token.clone();
        changed[length] ^= 1;
        assert_eq!(rejection(now, &changed), Some(TokenError::Forged));
        assert_eq!(rejection(now, &token[..length]), Some(TokenError::Forged));
    }
    let stranger = station(MEMBERS).sign(now, &handover, station(1).challenge(now));
    assert_eq!(rejection(now, &stranger), Some(TokenError::Forged));
    assert_eq!(rejection(now + HOP_TIMEOUT + STEP, &token), Some(TokenError::Replayed));
    assert_eq!(rejection(now, &token), None);
    assert_eq!(rejection(now, &token), Some(TokenError::Duplicate));
    let forged = 2 * token.len() as u64 + 1;
    let counts = TokenCounts { ticks: 1, ticks_dropped: 0, forged, replayed: 1, duplicate: 1 };
    assert_eq!(next.counts(), counts);

    let restarted = TokenRingNode::new(KEYS[1].clone(), 99);
    for mut other in [station(2), restarted] {
        assert_eq!(other.receive(now, &ring, &token).err(), Some(TokenError::Replayed));
    }

    // The monitor considers its token lost. From then on it accepts only the new token, and only
    // once.
    let later = now + Duration::from_secs(1_000);
    let fresh = start(&mut monitor, later);
    let duplicate = Some(TokenError::Duplicate);
    for (returning, expected) in [(&handover, duplicate), (&fresh, None), (&fresh, duplicate)] {
        let bytes = next.sign(later, returning, monitor.challenge(later));
        assert_eq!(monitor.receive(later, &ring, &bytes).err(), expected);
    }
}

#[test]
fn time_of_a_hop_does_not_depend_on_the_difference_of_the_clocks() {
    let at = |millis| Moment::at(Duration::from_millis(millis));
    let mut monitor = station(0);
    let mut next = station(1);
    // Each of the three messages takes 10 ms.
    let handover = start(&mut monitor, at(0));
    let token = monitor.sign(at(20), &handover, next.challenge(at(7_010)));
    let onward = next.receive(at(7_030), &ring(|_| true), &token).unwrap().onward.unwrap();
    assert_eq!(onward.token.hops[0].time_ms.to_string(), "30");
}

#[test]
fn ticks_wait_in_order_for_a_slow_hook_and_those_beyond_the_limit_are_counted() {
    let mut station = station(0);
    let at_once: Vec<Tick> = (1..=70).filter_map(|lap| station.tick(lap)).collect();
    assert_eq!(at_once, [Tick { lap: 1, ticks: 1 }]);
    let later = std::iter::from_fn(|| station.finish_tick()).map(|tick| tick.lap);
    assert!(later.eq(2..=64));
    assert_eq!((station.counts().ticks, station.counts().ticks_dropped), (70, 6));
    assert_eq!(station.tick(71), Some(Tick { lap: 71, ticks: 71 }));
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Running,
    Stopped,
    Dead,
}

/// A token that a member holds.
struct Held {
    holder: usize,
    handover: HeldToken,
    /// The member that the token was offered to, and when.
    offer: Option<(usize, Moment)>,
    signed: Option<Vec<u8>>,
}

/// The last monitor that a watcher asked with that monitor's last lap, and all laps that the
/// watcher has seen.
type Watcher = (Option<(usize, u64)>, Vec<Lap>);

/// A simulation that drives each member's [`TokenRingNode`] as an agent does.
struct World {
    random: SplitMix,
    now: Moment,
    stations: Vec<TokenRingNode>,
    health: [Health; MEMBERS],
    sides: [usize; MEMBERS],
    /// Each member's view of the ring, which lags behind the truth as gossip does.
    views: Vec<Ring>,
    held: Vec<Held>,
    /// The watchers, keyed by the member that they are connected to.
    watchers: BTreeMap<usize, Watcher>,
    /// Members that a token has passed over, or whose agent has restarted.
    missed: BTreeSet<Name>,
    hook_laps: [u64; MEMBERS],
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            random: SplitMix(seed),
            now: Moment::START,
            stations: (0..MEMBERS).map(station).collect(),
            health: [Health::Running; MEMBERS],
            sides: [0; MEMBERS],
            views: vec![ring(|_| true); MEMBERS],
            held: Vec::new(),
            watchers: BTreeMap::new(),
            missed: BTreeSet::new(),
            hook_laps: [0; MEMBERS],
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        [from, to].iter().all(|member| self.health[*member] == Health::Running)
            && self.sides[from] == self.sides[to]
    }

    fn monitor_of(&self, member: usize) -> Option<usize> {
        self.views[member].living().map(index).find(|other| self.reaches(member, *other))
    }

    fn set_health(&mut self, member: usize, health: Health) {
        if health == Health::Dead {
            self.held.retain(|held| held.holder != member);
            let run = self.random.below(usize::MAX) as u64;
            self.stations[member] = TokenRingNode::new(KEYS[member].clone(), run);
            self.hook_laps[member] = 0;
            self.missed.insert(name(member));
        }
        self.health[member] = health;
    }

    fn add_fault(&mut self, may_split: bool) {
        // Half of the faults hit a member that has the token.
        let holder = match self.held.first() {
            Some(held) if self.random.below(2) == 0 => Some(held.holder),
            _ => None,
        };
        let member = holder.unwrap_or(self.random.below(MEMBERS));
        match self.random.below(if may_split { 6 } else { 4 }) {
            0 => self.set_health(member, Health::Dead),
            1 => self.set_health(member, Health::Stopped),
            2 | 3 => self.health = [Health::Running; MEMBERS],
            4 => self.sides = [0; MEMBERS].map(|_| self.random.below(2)),
            _ => self.sides = [0; MEMBERS],
        }
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        let member = self.random.below(4 * MEMBERS);
        if member < MEMBERS {
            self.views[member] = ring(|other| other == member || self.reaches(member, other));
        }
        for watcher in self.watchers.keys().copied().collect::<Vec<_>>() {
            self.watch(watcher);
        }
        for held in std::mem::take(&mut self.held) {
            if let Some(held) = self.pass(held) {
                self.held.push(held);
            }
        }
    }

    fn watch(&mut self, watcher: usize) {
        let Some(monitor) = self.monitor_of(watcher) else { return };
        let is_first = self.monitor_of(monitor) == Some(monitor);
        let (last, laps) = self.watchers.get_mut(&watcher).unwrap();
        let station = &mut self.stations[monitor];
        let seen =
            last.filter(|last| last.0 == monitor).map_or(station.latest_lap(), |last| last.1);
        *last = Some((monitor, station.latest_lap()));
        match station.handle_watch_request(
            self.now,
            Timestamp::default(),
            &self.views[monitor],
            seen,
            EVERY,
        ) {
            MonitorStep::Respond(lap) => laps.push(lap),
            MonitorStep::Start(handover) if is_first => {
                self.held.push(Held { holder: monitor, handover, offer: None, signed: None });
            }
            _ => {}
        }
    }

    /// Takes one step of a hop. Returns the token if its holder still has it.
    fn pass(&mut self, mut held: Held) -> Option<Held> {
        if self.health[held.holder] != Health::Running {
            return Some(held);
        }
        let Some((to, _)) = held.offer.filter(|(_, since)| self.now - *since < HOP_TIMEOUT) else {
            let next = held.handover.next_member();
            self.missed.extend(held.handover.token.passed_over.iter().cloned());
            return Some(Held { offer: Some((index(next?), self.now)), signed: None, ..held });
        };
        if !self.reaches(held.holder, to) {
            return Some(held);
        }
        let Some(signed) = &held.signed else {
            let challenge = self.stations[to].challenge(self.now);
            held.signed =
                Some(self.stations[held.holder].sign(self.now, &held.handover, challenge));
            return Some(held);
        };
        match self.stations[to].receive(self.now, &self.views[to], signed) {
            Ok(ArrivalActions { tick, onward }) => {
                if let Some(tick) = tick {
                    assert!(tick.lap > self.hook_laps[to], "m{to} ticks again for {tick:?}");
                    self.hook_laps[to] = tick.lap;
                    assert_eq!(self.stations[to].finish_tick(), None);
                }
                if let Some(handover) = onward {
                    self.held.push(Held { holder: to, handover, offer: None, signed: None });
                }
                None
            }
            Err(TokenError::Duplicate) => None,
            Err(_) => Some(Held { offer: None, ..held }),
        }
    }

    /// Returns the ticks of the members that no token has missed.
    fn ticks(&self) -> BTreeSet<u64> {
        let members = (0..MEMBERS).filter(|member| !self.missed.contains(&name(*member)));
        members.map(|member| self.stations[member].counts().ticks).collect()
    }

    /// Heals all partitions, kills some members, and asserts that two watchers see the same
    /// complete laps.
    fn assert_recovery(&mut self) {
        self.sides = [0; MEMBERS];
        let dead: Vec<usize> = (0..MEMBERS).filter(|_| self.random.below(3) == 0).take(4).collect();
        let living: Vec<usize> = (0..MEMBERS).filter(|member| !dead.contains(member)).collect();
        for member in 0..MEMBERS {
            self.set_health(
                member,
                if dead.contains(&member) { Health::Dead } else { Health::Running },
            );
        }
        self.watchers =
            [living[0], living[living.len() - 1]].map(|at| (at, (None, Vec::new()))).into();
        for _ in 0..400 {
            self.step();
        }
        self.watchers.values_mut().for_each(|(_, laps)| laps.clear());
        for _ in 0..100 {
            self.step();
            assert!(self.held.len() <= 1, "two tokens");
        }
        let seen: Vec<&Vec<Lap>> = self.watchers.values().map(|(_, laps)| laps).collect();
        assert!(seen[0].len() >= 3 && seen[0] == seen[1], "{seen:?}");
        assert!(seen[0].windows(2).all(|two| two[1].lap == two[0].lap + 1), "{seen:?}");
        let names = |members: &[usize]| members.iter().copied().map(name).collect::<Vec<_>>();
        for lap in seen[0] {
            let mut visited: Vec<Name> = lap.hops.iter().map(|hop| hop.member.clone()).collect();
            visited.rotate_right(1);
            assert_eq!(visited, names(&living));
            assert_eq!(BTreeSet::from_iter(&lap.passed_over), names(&dead).iter().collect());
        }
        self.watchers.clear();
        for _ in 0..30 {
            self.step();
        }
        assert!(self.held.is_empty(), "the token goes on without a watcher");
        let laps: BTreeSet<u64> = living.iter().map(|member| self.hook_laps[*member]).collect();
        assert_eq!(laps.len(), 1, "the last lap has ended halfway");
    }
}

#[test]
fn counts_stay_together_through_faults_and_one_token_remains_after_them() {
    for seed in 0..40 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        world.watchers = [1, 3, 5].map(|member| (member, (None, Vec::new()))).into();
        for _ in 0..500 {
            if world.random.below(40) == 0 {
                world.add_fault(seed % 2 == 0);
            }
            world.step();
            let ticks = world.ticks();
            assert!(
                ticks.first().is_none_or(|least| ticks.last() <= Some(&(least + 1))),
                "{ticks:?}"
            );
        }
        world.assert_recovery();
    }
}
