//! Tests that a capture of the traffic between two members contains no plaintext.

use std::fs;

use rustix::process::Signal;

use crate::support::namespace::Pair;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// Strings that must not appear in the traffic.
const SECRETS: [&str; 3] = ["ann-is-a-long-name", "set-in-the-configuration", "said-by-a-program"];

/// A string that is sent without raptor, to prove that the capture works.
const IN_CLEAR: &str = "sent-without-any-protection";

fn contains_text(bytes: &[u8], part: &str) -> bool {
    bytes.windows(part.len()).any(|window| window == part.as_bytes())
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn all_traffic_between_two_members_is_encrypted() {
    let sandbox = Sandbox::new();
    let pair = Pair::new(&sandbox);
    let file = sandbox.path().join("seen.pcap");
    let tcpdump = pair.left.enter(&sandbox, "tcpdump").args(["-Z", "root", "-i", "cable"]);
    let mut tcpdump = tcpdump.args(["-s", "0", "-U", "--immediate-mode", "-w"]).arg(&file).start();
    let seen = || fs::read(&file).unwrap_or_default();
    wait_until(CONVERGENCE_LIMIT, "a capture", || {
        if seen().is_empty() { Err("no file") } else { Ok(()) }
    });

    let [name, configured, printed] = SECRETS;
    let raptor = env!("CARGO_BIN_EXE_raptor");
    pair.left.enter(&sandbox, raptor).args(["spawn", "--name", name]).success();
    let ticket = sandbox.raptor(["ticket", "create"]).success().stdout;
    let home = sandbox.path().join("bob");
    fs::create_dir(&home).unwrap();
    let join = pair.right.enter(&sandbox, raptor).arg("--home").arg(&home).args(["join", "-"]);
    join.stdin(ticket.clone()).success();
    let bob =
        |arguments: &[&str]| sandbox.raptor(["--home", home.to_str().unwrap()]).args(arguments);
    wait_until(CONVERGENCE_LIMIT, "two alive", || {
        let run = bob(&["members"]).run();
        if run.stdout.matches(" alive ").count() == 2 { Ok(()) } else { Err(format!("{run:?}")) }
    });
    let path = format!("user.{configured}");
    sandbox.raptor(["config", "set", &path, "true"]).success();
    wait_until(CONVERGENCE_LIMIT, "the setting on the other side", || {
        let run = bob(&["config", "get", &path]).run();
        if run.stdout == "true\n" { Ok(()) } else { Err(format!("{run:?}")) }
    });
    let run = sandbox.raptor(["exec", "--", "echo", printed]).success();
    assert_eq!(run.stdout.matches(printed).count(), 2, "{run:?}");

    let clear = "use IO::Socket::INET; IO::Socket::INET->new(Proto => 'udp', \
                 PeerAddr => '10.99.0.1:9')->send($ARGV[0]) or die";
    pair.right.enter(&sandbox, "perl").args(["-e", clear, IN_CLEAR]).success();
    wait_until(CONVERGENCE_LIMIT, "the last packet in the capture", || {
        if contains_text(&seen(), IN_CLEAR) { Ok(()) } else { Err("not there") }
    });
    tcpdump.signal(Signal::TERM);
    wait_until(CONVERGENCE_LIMIT, "the capture's end", || {
        if tcpdump.is_running() { Err("it runs") } else { Ok(()) }
    });
    let seen = seen();
    assert!(seen.len() > 10_000, "{} bytes seen", seen.len());
    for secret in SECRETS.iter().copied().chain([&ticket.trim()[..24]]) {
        assert!(!contains_text(&seen, secret), "{secret} in clear");
    }
}
