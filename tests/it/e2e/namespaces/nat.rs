//! Tests members behind NAT routers, and a member that changes networks during a transfer.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::doctor::wait_for_finding;
use crate::support::namespace::Namespace;
use crate::support::nat_topology::{Internet, Kind, Router, unplug};
use crate::support::overlay::{Member, require_root};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const NAMES: [&str; 4] = ["p0", "p1", "h0", "h1"];

/// Starts two members with public addresses and two members in `homes`, and waits until all are
/// alive. `config` must have enough rings to link all of them.
pub fn cluster(
    sandbox: &Sandbox,
    internet: &Internet,
    homes: [Namespace; 2],
    config: &Value,
) -> [Member; 4] {
    let [first, second] = homes;
    let spaces = [internet.public(sandbox), internet.public(sandbox), first, second];
    let mut members: Vec<Member> = Vec::new();
    for (name, space) in NAMES.into_iter().zip(spaces) {
        let mut member = Member::enter(sandbox, space, name, config, members.first());
        member.run(sandbox, false);
        members.push(member);
    }
    for member in &members {
        member.wait_for(sandbox, NAMES.len());
    }
    members.try_into().unwrap_or_else(|_| unreachable!())
}

fn config() -> Value {
    json!({"mesh": {"listen": "[::]:0", "rings": 8}})
}

fn mesh(sandbox: &Sandbox, member: &Member) -> Value {
    member.raptor(sandbox).args(["net", "links", "-o", "json"]).success().stdout_json()
}

/// Waits until `member` reports this kind of NAT.
pub fn wait_for_nat(sandbox: &Sandbox, member: &Member, expected: &str) {
    wait_until(CONVERGENCE_LIMIT, &format!("address translation: {expected}"), || {
        let mesh = mesh(sandbox, member);
        if mesh["nat"] == expected { Ok(()) } else { Err(mesh.to_string()) }
    });
}

/// Returns the IP address that `member` uses for its link to `name`.
fn endpoint(sandbox: &Sandbox, member: &Member, name: &str) -> Result<String, String> {
    let mesh = mesh(sandbox, member);
    let mut links = mesh["links"].as_array().into_iter().flatten();
    let link = links.find(|link| link["node"] == name);
    let endpoint = link.and_then(|link| link["endpoint"].as_str());
    let endpoint = endpoint.ok_or_else(|| format!("no link to {name}: {mesh}"))?;
    let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
    Ok(host.to_owned())
}

/// Waits until `member` has a link to `name` at the address `expected`.
pub fn wait_for_link(sandbox: &Sandbox, member: &Member, name: &str, expected: &str) {
    wait_until(CONVERGENCE_LIMIT, &format!("a link to {name} at {expected}"), || {
        let found = endpoint(sandbox, member, name)?;
        if found == expected { Ok(()) } else { Err(found) }
    });
}

/// Waits until packets from `member` reach `name` over this number of links.
pub fn wait_for_hops(sandbox: &Sandbox, member: &Member, name: &str, expected: u64) {
    wait_until(CONVERGENCE_LIMIT, &format!("{expected} links to {name}"), || {
        let ping = ["net", "ping", name, "-n", "1", "-o", "json"];
        let run = member.raptor(sandbox).args(ping).run();
        let line = run.stdout.lines().next().and_then(|line| line.parse::<Value>().ok());
        let has_hops = line.is_some_and(|line| line["hops"] == expected);
        if has_hops { Ok(()) } else { Err(format!("{run:?}")) }
    });
}

fn nat_of(kind: Kind) -> &'static str {
    if kind == Kind::Symmetric { "symmetric" } else { "easy" }
}

/// Checks that members behind these kinds of routers get a direct link.
fn check_direct_link(one: Kind, other: Kind) {
    run_behind_routers(one, other, |sandbox, [_, _, left, right], [near, far]| {
        wait_for_link(sandbox, left, "h1", &far.outer);
        wait_for_link(sandbox, right, "h0", &near.outer);
    });
}

/// Checks that members behind these kinds of routers get no direct link, and reach each other
/// through others.
fn check_indirect_path(one: Kind, other: Kind) {
    run_behind_routers(one, other, |sandbox, [_, _, left, right], routers| {
        wait_until(CONVERGENCE_LIMIT, "both routers refuse something", || {
            let refused = routers.each_ref().map(|router| router.refused(sandbox));
            let all = refused.iter().all(|count| *count > 0);
            if all { Ok(()) } else { Err(format!("{refused:?}")) }
        });
        wait_for_hops(sandbox, left, "h1", 2);
        wait_for_hops(sandbox, right, "h0", 2);
        endpoint(sandbox, left, "h1").unwrap_err();
        endpoint(sandbox, right, "h0").unwrap_err();
        wait_for_finding(|| left.raptor(sandbox), "nat", "h1");
    });
}

/// Starts a cluster with one member behind each of two routers, runs `check`, and checks that these
/// two members can run commands on each other.
fn run_behind_routers(
    one: Kind,
    other: Kind,
    check: impl FnOnce(&Sandbox, &[Member; 4], &[Router; 2]),
) {
    require_root();
    let sandbox = Sandbox::new();
    let internet = Internet::new(&sandbox);
    let routers = [one, other].map(|kind| internet.router(&sandbox, kind));
    let homes = routers.each_ref().map(|router| router.machine(&sandbox));
    let begun = Instant::now();
    let members = cluster(&sandbox, &internet, homes, &config());
    println!("{one:?} and {other:?}: all alive after {:?}", begun.elapsed());
    wait_for_nat(&sandbox, &members[0], "none");
    wait_for_nat(&sandbox, &members[2], nat_of(one));
    wait_for_nat(&sandbox, &members[3], nat_of(other));
    check(&sandbox, &members, &routers);
    println!("{one:?} and {other:?}: as expected after {:?}", begun.elapsed());
    for (from, to) in [(2, 3), (3, 2)] {
        let on = format!("name={}", NAMES[to]);
        let exec = ["exec", "--timeout", "10s", "--on", &on, "--", "echo", "through"];
        let run = members[from].raptor(&sandbox).args(exec).success();
        assert!(run.stdout.contains(&format!("{}: through\n", NAMES[to])), "{run:?}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn full_cone_nat_allows_direct_links_to_every_nat_type() {
    check_direct_link(Kind::Full, Kind::Full);
    check_direct_link(Kind::Full, Kind::Restricted);
    check_direct_link(Kind::Full, Kind::PortRestricted);
    check_direct_link(Kind::Full, Kind::Symmetric);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restricted_cone_nat_allows_direct_links_to_every_nat_type() {
    check_direct_link(Kind::Restricted, Kind::Restricted);
    check_direct_link(Kind::Restricted, Kind::PortRestricted);
    check_direct_link(Kind::Restricted, Kind::Symmetric);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn two_port_restricted_nats_allow_a_direct_link() {
    check_direct_link(Kind::PortRestricted, Kind::PortRestricted);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn symmetric_nats_connect_through_other_members() {
    check_indirect_path(Kind::PortRestricted, Kind::Symmetric);
    check_indirect_path(Kind::Symmetric, Kind::Symmetric);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_behind_two_layers_of_nat_get_a_direct_link() {
    require_root();
    let sandbox = Sandbox::new();
    let internet = Internet::new(&sandbox);
    let carriers = [(); 2].map(|()| internet.carrier(&sandbox, Kind::PortRestricted));
    let routers = carriers.each_ref().map(|one| one.router(&sandbox, Kind::PortRestricted));
    let homes = routers.each_ref().map(|router| router.machine(&sandbox));
    let members = cluster(&sandbox, &internet, homes, &config());
    let [_, _, left, right] = &members;
    wait_for_nat(&sandbox, left, "easy");
    wait_for_link(&sandbox, left, "h1", &carriers[1].outer);
    wait_for_link(&sandbox, right, "h0", &carriers[0].outer);
}

/// One direction of an endless transfer, which checks the received data.
#[derive(Default)]
struct Flow {
    sent: AtomicU64,
    received: AtomicU64,
    /// The longest time without data.
    longest_pause: Mutex<Duration>,
}

/// Bytes that do not repeat within several packets.
struct Content(u64);

impl Content {
    fn next(&mut self) -> [u8; 8_192] {
        let mut bytes = [0; 8_192];
        for chunk in bytes.as_chunks_mut::<8>().0 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            *chunk = self.0.to_le_bytes();
        }
        bytes
    }
}

impl Flow {
    /// Sends until `should_stop` is set, and then closes its side of the connection.
    fn send(&self, mut stream: &TcpStream, seed: u64, should_stop: &AtomicBool) {
        let mut content = Content(seed);
        while !should_stop.load(Ordering::Relaxed) {
            let bytes = content.next();
            stream.write_all(&bytes).unwrap();
            self.sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        stream.shutdown(Shutdown::Write).unwrap();
    }

    /// Checks all data until the other side closes.
    fn receive(&self, mut stream: &TcpStream, seed: u64) {
        let mut content = Content(seed);
        let mut last = Instant::now();
        let mut buffer = [0; 8_192];
        loop {
            let mut filled = 0;
            while filled < buffer.len() {
                let count = stream.read(&mut buffer[filled..]).unwrap();
                let mut longest = self.longest_pause.lock().unwrap();
                *longest = last.elapsed().max(*longest);
                last = Instant::now();
                if count == 0 {
                    assert_eq!(filled, 0, "the stream ends within a piece");
                    return;
                }
                filled += count;
            }
            assert!(buffer == content.next(), "the content differs");
            self.received.fetch_add(buffer.len() as u64, Ordering::Relaxed);
        }
    }

    /// Waits until another 4 MiB have arrived, and prints the longest pause since the last call.
    fn wait_for_more(&self, what: &str) {
        let goal = self.received.load(Ordering::Relaxed) + (4 << 20);
        wait_until(CONVERGENCE_LIMIT, &format!("more bytes {what}"), || {
            let received = self.received.load(Ordering::Relaxed);
            if received >= goal { Ok(()) } else { Err(format!("{received} of {goal}")) }
        });
        let pause = std::mem::take(&mut *self.longest_pause.lock().unwrap());
        println!("{what}: nothing came for {pause:?} at most");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn tcp_transfer_continues_while_a_member_changes_networks() {
    require_root();
    let sandbox = Sandbox::new();
    let internet = Internet::new(&sandbox);
    let kinds = [Kind::PortRestricted, Kind::PortRestricted, Kind::Symmetric];
    let [near, far, hotel] = kinds.map(|kind| internet.router(&sandbox, kind));
    let homes = [near.machine(&sandbox), far.machine(&sandbox)];
    let members = cluster(&sandbox, &internet, homes, &config());
    let [_, _, mover, other] = &members;
    wait_for_link(&sandbox, other, "h0", &near.outer);

    let to = other.address;
    let from = mover.address;
    let listener = other.inside(|| TcpListener::bind((to, 0)).unwrap());
    let port = listener.local_addr().unwrap().port();
    let left = mover.inside(|| {
        wait_until(CONVERGENCE_LIMIT, "a connection", || TcpStream::connect((to, port)))
    });
    let (right, source) = listener.accept().unwrap();
    assert_eq!(source.ip(), from);
    let flows = [Flow::default(), Flow::default()];
    let should_stop = AtomicBool::new(false);
    let more = |what: &str| {
        flows[0].wait_for_more(&format!("{what}, from the mover"));
        flows[1].wait_for_more(&format!("{what}, to the mover"));
    };
    std::thread::scope(|scope| {
        for (flow, seed, sender, receiver) in
            [(&flows[0], 1, &left, &right), (&flows[1], 2, &right, &left)]
        {
            receiver.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
            let should_stop = &should_stop;
            scope.spawn(move || flow.send(sender, seed, should_stop));
            scope.spawn(move || flow.receive(receiver, seed));
        }
        // The threads must exit even if a step fails.
        let steps = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            more("at home");
            unplug(&sandbox, &mover.namespace);
            hotel.plug(&sandbox, &mover.namespace);
            more("in the hotel, with the same private address");
            wait_for_hops(&sandbox, mover, "h1", 2);
            unplug(&sandbox, &mover.namespace);
            let public = internet.plug(&sandbox, &mover.namespace);
            more("at a public address");
            wait_for_link(&sandbox, other, "h0", &public);
            more("on a link of its own again");
        }));
        should_stop.store(true, Ordering::Relaxed);
        if let Err(panic) = steps {
            for stream in [&left, &right] {
                let _ = stream.shutdown(Shutdown::Both);
            }
            std::panic::resume_unwind(panic);
        }
    });
    for flow in &flows {
        let [sent, received] =
            [&flow.sent, &flow.received].map(|counter| counter.load(Ordering::Relaxed));
        println!("{received} bytes of {sent} came as they were sent");
        assert_eq!(sent, received);
    }
    wait_for_nat(&sandbox, mover, "none");
}
