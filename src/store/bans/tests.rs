//! Tests the merging, expiry and limits of the ban list.

use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const START: Timestamp = Timestamp::from_millis(1_800_000_000_000);

fn visitor(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(0x0b00_0000 + number).into()
}

fn jail(source: &str) -> Origin {
    Origin::Program { member: "a".parse().unwrap(), source: source.to_owned() }
}

fn own() -> ProtectedAddresses {
    let address = |text: &str| text.parse::<IpAddr>().unwrap();
    ProtectedAddresses {
        name: "a".parse().unwrap(),
        members: BTreeMap::from([(address("198.51.100.2"), "b".parse().unwrap())]),
        networks: vec![address("172.17.0.0")..=address("172.17.255.255")],
    }
}

fn ban(list: &mut BanList, address: IpAddr, ttl: Duration, now: Timestamp) {
    list.set_entry((address, Origin::Person), ttl, "me", "", now);
}

/// Sends `to` the entries of `from` that it may lack, as agents do. Returns the number of entries
/// sent.
fn repair(from: &mut BanList, clock: Timestamp, to: &mut BanList, now: Timestamp) -> usize {
    from.expire(clock);
    to.expire(now);
    let entries = from.differing(&to.bucket_digests());
    let count = entries.len();
    to.merge(entries, clock, now);
    count
}

#[test]
fn protected_addresses_are_not_shut_out_although_they_are_listed() {
    let mut list = BanList::default();
    list.record_login("::ffff:203.0.113.9".parse().unwrap(), "b", START);
    for (address, why) in [
        ("127.0.0.2", "loopback"),
        ("::1", "loopback"),
        ("0.0.0.0", "unspecified"),
        ("fe80::1", "link-local"),
        ("fc12::1", "mesh"),
        ("198.51.100.2", "member b"),
        ("172.17.3.4", "containers"),
        ("203.0.113.9", "logged in to b"),
    ] {
        let address = address.parse().unwrap();
        ban(&mut list, address, HOUR, START);
        assert!(list.protection_reason(address, &own(), START).unwrap().contains(why), "{address}");
    }
    ban(&mut list, visitor(1), HOUR, START);
    assert_eq!(
        list.addresses_to_block(&own(), START),
        BTreeMap::from([(visitor(1), START.after(HOUR))])
    );
    let mut later = own();
    later.members.insert(visitor(1), "c".parse().unwrap());
    assert_eq!(list.addresses_to_block(&later, START), BTreeMap::new());
}

#[test]
fn last_login_protects_for_30_days_and_logins_alone_need_no_exchange() {
    let mut list = BanList::default();
    let again = START.after(HOUR * 23);
    list.record_login(visitor(1), "b", START);
    list.record_login(visitor(1), "b", again);
    assert_eq!(list.revision(), 1);
    assert!(!list.is_in_use());
    assert!(list.protection_reason(visitor(1), &own(), again.after(DAY * 30)).is_some());
    assert_eq!(list.protection_reason(visitor(1), &own(), again.after(DAY * 31)), None);
    let renewed = START.after(DAY * 2);
    list.record_login(visitor(1), "b", renewed);
    assert!(list.protection_reason(visitor(1), &own(), renewed.after(DAY * 30)).is_some());
}

#[test]
fn program_neither_shortens_nor_ends_the_bans_of_others() {
    let mut list = BanList::default();
    list.set_entry((visitor(1), jail("recidive")), DAY, "", "", START);
    list.set_entry((visitor(1), jail("sshd")), HOUR, "", "", START);
    assert_eq!(list.addresses_to_block(&own(), START)[&visitor(1)], START.after(DAY));
    list.set_entry((visitor(1), jail("sshd")), Duration::ZERO, "", "", START);
    assert_eq!(list.bans_of(visitor(1), START).count(), 1);
}

#[test]
fn removal_wins_over_a_member_that_returns_with_a_ban_from_a_wrong_clock() {
    let mut away = BanList::default();
    let mut here = BanList::default();
    let ahead = START.after(DAY * 400);
    ban(&mut away, visitor(1), DAY, ahead);
    repair(&mut away, ahead, &mut here, START);
    assert_eq!(here.addresses_to_block(&own(), START)[&visitor(1)], START.after(DAY));
    ban(&mut here, visitor(1), HOUR, START);
    ban(&mut here, visitor(1), Duration::ZERO, START);
    let ahead = ahead.after(HOUR * 23);
    let now = START.after(HOUR * 23);
    repair(&mut away, ahead, &mut here, now);
    repair(&mut here, now, &mut away, ahead);
    assert_eq!((here.bans(now).count(), away.bans(ahead).count()), (0, 0));
    here.expire(now.after(HOUR));
    assert!(!here.is_in_use());
}

#[test]
fn clock_that_is_set_back_prolongs_a_ban_by_its_ttl_at_most() {
    let mut list = BanList::default();
    ban(&mut list, visitor(1), HOUR, START.after(DAY * 400));
    list.expire(START);
    assert_eq!(list.addresses_to_block(&own(), START)[&visitor(1)], START.after(HOUR));
}

#[test]
fn entries_beyond_the_limits_are_refused() {
    let mut hostile = BanList::default();
    let mut list = BanList::default();
    ban(&mut hostile, visitor(1), TTL_MAX + HOUR, START);
    hostile.set_entry((visitor(2), Origin::Person), HOUR, "", &"x".repeat(1_000), START);
    list.merge(hostile.take_unsent(), START, START);
    assert!(!list.is_in_use());
}

#[test]
fn ten_thousand_bans_are_sent_once_and_leave_nothing() {
    let mut sender = BanList::default();
    let mut other = BanList::default();
    for number in 0..10_000 {
        sender.set_entry((visitor(number), jail("sshd")), HOUR, "", "", START);
    }
    other.merge(sender.take_unsent(), START, START);
    assert_eq!(other.addresses_to_block(&own(), START).len(), 10_000);
    assert_eq!(repair(&mut sender, START, &mut other, START), 0);
    ban(&mut sender, visitor(10_000), HOUR, START);
    assert_eq!(sender.take_unsent().len(), 1);
    assert!((1..100).contains(&repair(&mut sender, START, &mut other, START)));
    assert_eq!(sender.digest(), other.digest());
    other.expire(START.after(HOUR));
    assert!(other.entries.is_empty() && other.unsent.is_empty());
}

#[test]
fn flood_pushes_out_only_the_oldest_bans_of_programs() {
    let mut list = BanList::default();
    list.record_login(visitor(0), "a", START);
    ban(&mut list, visitor(1), HOUR, START);
    for number in 2..60_000 {
        let now = START.after(Duration::from_millis(number.into()));
        list.set_entry((visitor(number), jail("sshd")), HOUR, "", "", now);
    }
    assert!(list.entries().len() < 56_000);
    let now = START.after(HOUR / 2);
    list.expire(now);
    assert_eq!(list.entries().len(), ENTRIES_MAX);
    assert!(list.protection_reason(visitor(0), &own(), now).is_some());
    let is_banned = |number| list.bans_of(visitor(number), now).count() == 1;
    assert!(is_banned(1) && is_banned(59_999) && !is_banned(2));
}

proptest! {
    /// Each step has a member, an address, a TTL in hours (0 lifts the ban), and the member that is
    /// then sent the list.
    #[test]
    fn members_with_different_clocks_agree_after_any_history(
        skews in prop::array::uniform3(0..100u32),
        steps in prop::collection::vec((0..3usize, 0..3u32, 0..5u32, 0..6usize), 0..40),
    ) {
        let mut clocks = skews.map(|skew| START.after(HOUR * skew));
        let mut lists: [BanList; 3] = Default::default();
        let tell = |lists: &mut [BanList; 3], clocks: [Timestamp; 3], from: usize, to: usize| {
            let mut sender = lists[from].clone();
            repair(&mut sender, clocks[from], &mut lists[to], clocks[to]);
        };
        for (member, address, hours, told) in steps {
            clocks = clocks.map(|clock| clock.after(HOUR / 3));
// Each member has its own operator. Equal entries from two members would count as one entry, and
// each member would keep its own expiry time.
let key = (visitor(address), Origin::Person);
let by = member.to_string();
            lists[member].set_entry(key, HOUR * hours, &by, "", clocks[member]);
            if told < 3 {
                tell(&mut lists, clocks, member, told);
            }
        }
        for pair in 0..27 {
            tell(&mut lists, clocks, pair % 3, pair / 3 % 3);
        }
        let left = |member: usize| -> Vec<_> {
            let enforced = lists[member].addresses_to_block(&own(), clocks[member]).into_iter();
            enforced.map(|(address, until)| (address, until.since(clocks[member]))).collect()
        };
        prop_assert_eq!(left(0), left(1));
        prop_assert_eq!(left(0), left(2));
    }
}
