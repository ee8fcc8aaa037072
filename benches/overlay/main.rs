//! Measures one TCP stream and the latency over the mesh. It compares them in the
//! same run with the plain cable, with the same packets without encryption, and with other overlay
//! networks. Everything runs in separate network namespaces.
//!
//! Run it with `cargo bench --bench overlay`. With `-- quick` it measures once and over one hop
//! only.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod baseline;
mod latency;
mod peers;
mod raptor;
mod report;
mod stream;
#[path = "../support/mod.rs"]
mod support;
mod world;

use std::os::unix::process::CommandExt;
use std::process::Command;

use report::{AES, LIMIT};
use stream::Target;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|first| first == "limit") {
        return baseline::run(&arguments[1..]);
    }
    if std::env::var_os("RAPTOR_BENCH_WORLD").is_none() {
        let program = std::env::current_exe().unwrap();
        let error = Command::new("unshare")
            .args(["-n", "-m", "--propagation", "private"])
            .arg(program)
            .args(arguments)
            .env("RAPTOR_BENCH_WORLD", "1")
            .exec();
        panic!("network namespaces need root and util-linux's unshare: {error}");
    }
    let has_argument = |word: &str| arguments.iter().any(|argument| argument == word);
    world::build();
    let directory = tempfile::tempdir().unwrap();
    let outcome = std::panic::catch_unwind(|| {
        measure(directory.path(), has_argument("quick"), has_argument("pause"));
    });
    raptor::sweep(&["a", "b", "c"]);
    if outcome.is_err() {
        std::process::exit(1);
    }
}

fn measure(directory: &std::path::Path, is_quick: bool, pauses: bool) {
    let servers =
        ["b", "c"].map(|name| world::Running::start(world::inside(name, "iperf3").arg("-s")));
    let limits = limit_pair();
    let aes = raptor::cluster(directory, &["a", "b", "c"], "aes0", false);
    let chacha = raptor::cluster(directory, &["a", "b"], "cha0", true);
    let peers = if is_quick { Vec::new() } else { peers::start_all(directory) };
    let mut targets = vec![
        Target::new("the wire (veth, no program)", "10.81.0.2"),
        Target::new(LIMIT, "fc00::b"),
        Target::new(AES, &aes[1].address),
        Target::new(report::AES_IPV4, &aes[1].ipv4()),
        Target::new(report::CHACHA, &chacha[1].address),
    ];
    targets.push(Target::new(report::AES_TWO_HOPS, &aes[2].address));
    for peer in &peers {
        targets.push(Target::new(peer.name, &peer.one_hop));
        if let Some(address) = &peer.two_hops {
            targets.push(Target::new(&format!("{}, two hops", peer.name), address));
        }
    }
    for target in &targets {
        world::wait_for("a", &target.address);
    }
    if pauses {
        println!("{}", aes[1].address);
        let _ = std::io::stdin().read_line(&mut String::new());
    }
    let limit = "fc00::b".to_owned();
    let latencies = [(LIMIT, &limit, 1), (AES, &aes[1].address, 1), (AES, &aes[2].address, 2)]
        .map(|(name, address, hops)| (name, hops, latency::added("10.81.0.2", address, hops)));
    stream::measure(&mut targets, if is_quick { 2 } else { 5 });
    report::print(&targets, &peers, &latencies);
    drop((servers, limits));
}

fn limit_pair() -> [world::Running; 2] {
    let own = std::env::current_exe().unwrap();
    let own = own.to_str().unwrap();
    let start = |name: &str, words: [&str; 4]| {
        world::Running::start_ready(world::inside(name, own).arg("limit").args(words))
    };
    [
        start("a", ["fc00::a", "fc00::b", "10.81.0.1:7001", "10.81.0.2:7001"]),
        start("b", ["fc00::b", "fc00::a", "10.81.0.2:7001", "10.81.0.1:7001"]),
    ]
}
