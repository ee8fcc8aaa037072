//! Tests of the address proof under load.

use rand::SeedableRng;

use super::*;
use crate::fixture::{cluster, key};
use crate::rate_limit::SOURCES_MAX;

fn at(millis: u64) -> Moment {
    Moment::at(Duration::from_millis(millis))
}

fn source(number: u32) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(number.into()), 4_863)
}

struct Responder {
    checker: CookieChecker,
    random: StdRng,
}

impl Responder {
    fn new() -> Self {
        let mut random = StdRng::from_seed([3; 32]);
        Self { checker: CookieChecker::new(&mut random, at(0)), random }
    }

    fn admit(&mut self, now: Moment, source: SocketAddr, proof: &[u8]) -> InitiationVerdict {
        self.checker.admit(now, &mut self.random, source, b"initiation", proof)
    }

    /// Floods the checker with initiations until its limit for those without a cookie is used up.
    /// Returns how many it accepted.
    fn load(&mut self, now: Moment) -> usize {
        let flood = (0..10_000).map(|number| self.admit(now, source(number), &[0; 16]));
        flood.filter(|admission| *admission == InitiationVerdict::Read).count()
    }

    fn challenge(&mut self, now: Moment, source: SocketAddr) -> Cookie {
        let InitiationVerdict::Challenge(cookie) = self.admit(now, source, &[0; 16]) else {
            panic!("not challenged");
        };
        cookie
    }
}

#[test]
fn under_load_only_initiations_with_a_valid_cookie_are_processed() {
    let mut responder = Responder::new();
    assert_eq!(responder.load(at(0)), 128);
    let cookie = responder.challenge(at(0), source(7));
    let proof = cookie_mac(&cookie, b"initiation");
    assert_eq!(responder.admit(at(0), source(7), &proof), InitiationVerdict::Read);
    // A cookie is not valid for another address or another message.
    assert!(matches!(responder.admit(at(0), source(8), &proof), InitiationVerdict::Challenge(_)));
    let other = cookie_mac(&cookie, b"another");
    assert!(matches!(responder.admit(at(0), source(7), &other), InitiationVerdict::Challenge(_)));
    // During a second of flooding, no more initiations are processed than the rate allows.
    let read: usize = (1..=100).map(|step| responder.load(at(step * 10))).sum();
    assert_eq!(read, 64);
}

#[test]
fn one_address_with_a_cookie_is_rate_limited_without_blocking_others() {
    let mut responder = Responder::new();
    responder.load(at(0));
    let proof = |responder: &mut Responder, number| {
        let cookie = responder.challenge(at(0), source(number));
        cookie_mac(&cookie, b"initiation")
    };
    let own = proof(&mut responder, 7);
    let read = (0..100)
        .filter(|_| responder.admit(at(0), source(7), &own) == InitiationVerdict::Read)
        .count();
    assert_eq!(read, 16);
    let other = proof(&mut responder, 8);
    assert_eq!(responder.admit(at(0), source(8), &other), InitiationVerdict::Read);
    assert!(responder.checker.sources.len() <= SOURCES_MAX);
}

#[test]
fn cookie_expires_after_two_to_four_minutes() {
    let mut responder = Responder::new();
    let mut reads = |seconds: u64| {
        let mut later_responder = Responder {
            checker: CookieChecker::new(&mut responder.random, at(0)),
            random: StdRng::from_seed([4; 32]),
        };
        later_responder.load(at(0));
        let cookie = later_responder.challenge(at(0), source(7));
        let later = at(seconds * 1_000);
        later_responder.load(later);
        later_responder.admit(later, source(7), &cookie_mac(&cookie, b"initiation"))
            == InitiationVerdict::Read
    };
    assert!(reads(119) && reads(239));
    assert!(!reads(240));
}

#[test]
fn encrypted_cookie_is_bound_to_one_initiation_and_one_responder() {
    let one = key(0).node_id();
    let two = key(1).node_id();
    let sealed = seal(&one, cluster(0), &[5; 16], &[6; 16], [7; 16]).unwrap();
    assert_eq!(open(&one, cluster(0), &[5; 16], &[6; 16], &sealed), Some([7; 16]));
    assert_eq!(open(&two, cluster(0), &[5; 16], &[6; 16], &sealed), None);
    assert_eq!(open(&one, cluster(1), &[5; 16], &[6; 16], &sealed), None);
    assert_eq!(open(&one, cluster(0), &[5; 16], &[8; 16], &sealed), None);
    for index in 0..sealed.len() {
        let mut altered = sealed;
        altered[index] ^= 4;
        assert_eq!(open(&one, cluster(0), &[5; 16], &[6; 16], &altered), None);
    }
}

#[test]
fn rate_limit_table_is_bounded_and_counts_an_ipv6_network_as_one() {
    let mut responder = Responder::new();
    for number in 0..5_000u32 {
        responder.checker.take_from_source(at(0), source(number));
    }
    assert_eq!(responder.checker.sources.len(), SOURCES_MAX);
    assert!(responder.checker.take_from_source(at(10_000), source(9_999)));
    let in_network =
        |host: u16| SocketAddr::new(Ipv6Addr::new(0x2001, 1, 1, 1, 0, 0, 0, host).into(), 1);
    let taken =
        (0..100).filter(|host| responder.checker.take_from_source(at(10_000), in_network(*host)));
    assert_eq!(taken.count(), 16);
}
