//! Measures large clusters: the CPU time of an idle agent among a hundred, and the memory of an
//! agent that knows a thousand members.
//!
//! The hundred are real agents on one host. Over a minute each should use less than 0.5 % of a CPU,
//! after they have exchanged their links. The cost of creating the cluster is printed as well.
//!
//! The thousand are not running: the document tells one real agent about them. Facts and links of
//! real members are stored in this process and added to the agent's memory. The total should be
//! under 40 MB.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use raptor_mesh::{Advertisement, LinkStateDb, Metric};
use raptor_model::{Facts, Genesis, LinkMode, NatKind, NodeId, SecretKey, SignedFacts, Timestamp};
use serde_json::{Map, Value, json};
use support::process::{Memory, cpu_time, wakeups};
use support::user::{LocalMachine, User};
use support::{until, verdict};

const IDLE: usize = 100;
const KNOWN: usize = 1_000;
const WINDOW: Duration = Duration::from_secs(60);
/// How long to wait before measuring. A new cluster is not idle, because its members are
/// connecting.
const SETTLE: Duration = Duration::from_secs(40);
/// The cluster is idle when all agents together have signed at most [`QUIET_ADVERTISEMENTS`]
/// link-state advertisements in this time.
const QUIET: Duration = Duration::from_secs(20);
const QUIET_ADVERTISEMENTS: u64 = 10;
const SETTLE_MAX: Duration = Duration::from_secs(600);
/// The number of members that one write adds.
const BATCH: usize = 50;
/// The number of neighbours that a member has on three rings.
const NEIGHBOURS: usize = 6;

fn main() {
    known();
    idle();
}

fn idle() {
    let user = User::new();
    let machines = user.spawn_local(IDLE);
    thread::sleep(SETTLE);
    report_cpu_use(&machines, "after the start");
    let start = Instant::now();
    let count = settle(&machines);
    println!(
        "idle after {:.0} s more: {count} link-state advertisements in {QUIET:?}",
        start.elapsed().as_secs_f64()
    );
    let most = report_cpu_use(&machines, "after that");
    println!("{}", verdict(most < 0.5, "0.5 %"));
}

/// Prints the CPU use of the agents in the next [`WINDOW`]. Returns that of the busiest agent, in
/// percent of a CPU.
fn report_cpu_use(machines: &[LocalMachine], which: &str) -> f64 {
    let agents: Vec<u32> = machines.iter().map(LocalMachine::agent).collect();
    let cpu_times = || agents.iter().map(|agent| cpu_time(*agent)).collect::<Vec<_>>();
    let woken = || agents.iter().map(|agent| wakeups(*agent)).sum::<u64>();
    let before = cpu_times();
    let woken_before = woken();
    thread::sleep(WINDOW);
    let spent =
        cpu_times().into_iter().zip(before).map(|(after, before)| after.saturating_sub(before));
    let share = |time: Duration| 100.0 * time.as_secs_f64() / WINDOW.as_secs_f64();
    let mut shares: Vec<f64> = spent.map(share).collect();
    shares.sort_by(f64::total_cmp);
    let median = shares[IDLE / 2];
    let most = shares[IDLE - 1];
    let woken = (woken() - woken_before) / WINDOW.as_secs() / agents.len() as u64;
    println!(
        "a member of {IDLE} {which}: {median:.3} % of a processor, the busiest {most:.3} %, \
         {woken} wakeups/s"
    );
    most
}

/// Waits until the agents hardly advertise links. Returns how many advertisements all of them
/// signed in the last [`QUIET`]. Each signs one every 15 minutes in any case.
fn settle(machines: &[LocalMachine]) -> u64 {
    let made = || machines.iter().map(advertisements_signed).sum::<u64>();
    let mut before = made();
    for _ in 0..SETTLE_MAX.as_secs() / QUIET.as_secs() {
        thread::sleep(QUIET);
        let count = made();
        if count - before <= QUIET_ADVERTISEMENTS {
            return count - before;
        }
        before = count;
    }
    panic!("the cluster is not idle after {SETTLE_MAX:?}");
}

fn advertisements_signed(machine: &LocalMachine) -> u64 {
    let families = machine.api().get("/v1/metrics").unwrap_or_default();
    let family = families.as_array().into_iter().flatten();
    let mut family = family.filter(|metric| metric["name"] == "raptor_link_states_signed_total");
    let value = family.next().and_then(|metric| metric["samples"][0]["value"].as_f64()).unwrap();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small count")]
    let value = value as u64;
    value
}

fn known() {
    let keys = keys();
    let user = User::new();
    let machine = &user.spawn_local(1)[0];
    let agent = machine.agent();
    let api = machine.api();
    let before = Memory::of(agent);
    let founder: NodeId =
        serde_json::from_value(api.get("/v1/status").unwrap()["node"].clone()).unwrap();
    for (batch, keys) in keys[1..].chunks(BATCH).enumerate() {
        let changes: Vec<(String, Value)> = keys
            .iter()
            .enumerate()
            .map(|(index, key)| {
                let admission = json!({
                    "name": format!("m{}", batch * BATCH + index), "role": "full",
                    "added_at": Timestamp::default(), "added_by": founder,
                    "endpoints": ["127.0.0.1:9", "127.0.0.2:9"],
                });
                (format!("members.{}", key.node_id()), admission)
            })
            .collect();
        api.set_all(&changes).unwrap();
    }
    until(Duration::from_secs(30), "a thousand known members", || {
        api.get("/v1/members").is_some_and(|members| members.as_array().unwrap().len() == KNOWN)
    });
    thread::sleep(SETTLE);
    let after = Memory::of(agent);
    let keys_size = member_data_megabytes(&keys);
    let all = after.resident + keys_size;
    println!(
        "an agent without others     {:6.1} MB, its own {:.1} MB",
        before.resident, before.own
    );
    println!(
        "one that knows {KNOWN} members {:6.1} MB, its own {:.1} MB",
        after.resident, after.own
    );
    println!("their facts and links       {keys_size:6.1} MB");
    println!("together                    {all:6.1} MB   {}", verdict(all < 40.0, "40 MB"));
}

fn keys() -> Vec<SecretKey> {
    let mut counter = 0_u64;
    let mut draw = |seed: &mut [u8; 32]| {
        counter += 1;
        seed[..8].copy_from_slice(&counter.to_le_bytes());
    };
    (0..KNOWN).map(|_| SecretKey::generate(&mut draw)).collect()
}

/// Returns the megabytes that the data of all members takes: their facts, signed and decoded, and
/// their links.
fn member_data_megabytes(keys: &[SecretKey]) -> f64 {
    let before = Memory::of(std::process::id()).own;
    let genesis = Genesis { founder: keys[0].node_id(), nonce: 1, name: "bench".parse().unwrap() };
    let mut facts: BTreeMap<NodeId, (SignedFacts, Facts)> = BTreeMap::new();
    let mut states = LinkStateDb::default();
    for (index, key) in keys.iter().enumerate() {
        let decoded = facts_of(key, index);
        facts.insert(key.node_id(), (SignedFacts::sign(&decoded, key).unwrap(), decoded));
        let next = keys.iter().cycle().skip(index + 1).take(NEIGHBOURS);
        let links: BTreeMap<_, _> =
            next.map(|other| (other.node_id().address(), Metric::new(200, 0))).collect();
        states.insert(Advertisement::sign(key, genesis.cluster_id(), 1, &links));
    }
    let after = Memory::of(std::process::id()).own;
    drop((facts, states));
    after - before
}

fn facts_of(key: &SecretKey, index: usize) -> Facts {
    Facts {
        node: key.node_id(),
        version: 1,
        name: format!("m{index}").parse().unwrap(),
        build: "0.1.0".to_owned(),
        protocol: 1,
        compute_type: "docker".to_owned(),
        server_type: "headless".to_owned(),
        labels: [("zone".to_owned(), "north".to_owned())].into(),
        endpoints: vec!["192.0.2.1:4863".parse().unwrap(), "[2001:db8::1]:4863".parse().unwrap()],
        nat: NatKind::Easy,
        link_mode: LinkMode::Full,
        parent: None,
        ssh_port: Some(22),
        ssh_user: Some("root".to_owned()),
        os: "Debian GNU/Linux 13 (trixie)".to_owned(),
        arch: "x86_64".to_owned(),
        joined_at: Timestamp::default(),
        started_at: Timestamp::default(),
        rest: Map::new(),
    }
}
