//! Tests of the path MTU search on different paths.

use super::*;

const WAIT: Duration = Duration::from_millis(50);

fn at(millis: u64) -> Moment {
    Moment::at(Duration::from_millis(millis))
}

/// A simulated path that delivers packets of up to `path_mtu` bytes, with or without segmentation
/// offload.
struct World {
    search: PathMtu,
    now: Moment,
    path_mtu: usize,
    supports_offload: bool,
}

impl World {
    fn new(path_mtu: usize) -> Self {
        Self { search: PathMtu::new(at(0), MTU_MAX), now: at(0), path_mtu, supports_offload: true }
    }

    /// Runs for `time`, with or without long datagrams. Returns the number of padded pings.
    fn run(&mut self, time: Duration, is_used: bool) -> u32 {
        let end = self.now + time;
        let mut count = 0;
        while self.now < end {
            if is_used {
                self.search.record_long_datagram(self.now);
            }
            let probe = self.search.step(self.now, WAIT, Some(self.now), count);
            if let Some(probe) = probe {
                count += 1;
                if probe.mtu <= self.path_mtu && (self.supports_offload || !probe.is_pair) {
                    assert!(self.search.handle_pong(self.now, probe.token));
                }
            }
            self.now = self.now + Duration::from_millis(1);
        }
        count
    }

    fn mtu(&self) -> usize {
        self.search.outcome().mtu
    }
}

#[test]
fn path_mtu_is_found_within_five_seconds() {
    for path_mtu in LENGTHS {
        let mut world = World::new(path_mtu);
        world.run(Duration::from_secs(5), false);
        let is_confirmed = world.search.is_confirmed;
        assert_eq!((world.mtu(), is_confirmed), (path_mtu, true));
        assert!(world.search.outcome().offload);
        assert!(world.run(Duration::from_secs(500), false) == 0, "it rests");
    }
}

#[test]
fn reduced_path_mtu_is_detected_while_the_path_is_used() {
    let mut world = World::new(1_500);
    world.run(Duration::from_secs(5), true);
    world.path_mtu = 1_400;
    world.run(Duration::from_millis(1_300), true);
    assert!(world.mtu() <= 1_400, "{}", world.mtu());
    world.run(Duration::from_secs(3), true);
    assert_eq!(world.mtu(), 1_400);
    world.path_mtu = 1_500;
    world.run(RAISE_INTERVAL, true);
    assert_eq!(world.mtu(), 1_500, "it is tried again");
}

#[test]
fn offload_is_disabled_on_a_path_that_loses_batched_datagrams() {
    let mut world = World::new(1_500);
    world.run(Duration::from_secs(5), true);
    world.supports_offload = false;
    world.run(Duration::from_secs(5), true);
    let outcome = world.search.outcome();
    assert_eq!((outcome.mtu, outcome.offload), (1_500, false));
    world.supports_offload = true;
    world.run(RAISE_INTERVAL, true);
    assert!(world.search.outcome().offload);
}

#[test]
fn total_silence_does_not_change_the_path_mtu() {
    let mut world = World::new(1_500);
    world.run(Duration::from_secs(5), true);
    let before = world.search.outcome();
    for milli in 5_000..60_000 {
        world.search.record_long_datagram(at(milli));
        world.search.step(at(milli), WAIT, Some(at(4_999)), 7);
    }
    assert_eq!(world.search.outcome(), before);
}

#[test]
fn path_that_carries_only_small_pings_is_marked_as_blocked() {
    let mut world = World::new(500);
    world.run(Duration::from_secs(10), true);
    assert!(world.search.outcome().is_blocked);
    world.path_mtu = 1_500;
    world.run(Duration::from_secs(5), true);
    assert!(!world.search.outcome().is_blocked);
}

#[test]
fn path_mtu_does_not_exceed_the_configured_maximum() {
    for limit in [576, 1_300, 1_350, 1_500, 8_000] {
        let mut world = World::new(9_000);
        world.search = PathMtu::new(at(0), limit);
        world.run(Duration::from_secs(5), true);
        assert_eq!(world.mtu(), limit);
        let remote = ["192.0.2.1:9", "[2001:db8::1]:9"].map(|text| text.parse().unwrap());
        assert_eq!(
            remote.map(|remote| world.search.datagram_max(remote)),
            [limit - 28, limit - 48]
        );
    }
}
