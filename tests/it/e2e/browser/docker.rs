//! Tests `raptor ui` with a cluster that is reached over SSH.

use std::net::TcpStream;

use rustix::process::Signal;

use crate::e2e::browser::{Ui, assert_console_is_empty, run_in_shell};
use crate::support::browser::Browser;
use crate::support::container::Container;
use crate::support::docker::Network;
use crate::support::keys::KeyPair;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// Counts the SSH sessions of the tunnel. Each session runs one `agent connect` process on `host`.
fn sessions(host: &Container) -> usize {
    let lines =
        host.sh("for file in /proc/[0-9]*/cmdline; do tr '\\0' ' ' <$file || true; echo; done");
    lines
        .lines()
        .filter(|line| line.starts_with("/usr/local/lib/raptor/") && line.contains("agent connect"))
        .count()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn six_tabs_share_few_ssh_sessions_and_ctrl_c_leaves_nothing() {
    let owner = Sandbox::new();
    let visitor = Sandbox::new();
    let network = Network::create();
    let key = KeyPair::create(owner.path(), "client");
    let host = Container::start("far", &network, &key);
    let destination = host.destination(&network);
    let slave = owner.raptor(["slave", "--no-provision", &destination, "-i"]).arg(&key.secret);
    slave.limit(CONVERGENCE_LIMIT * 2).success();

    let browser = Browser::start();
    let connection = format!("{destination} -i {}", key.secret.display());
    let ui = Ui::open(&visitor, &browser, &["--connect", &connection]);
    browser.wait_for("h1", "1 member is running.");
    // These pages request the most data: the routes and the ring token.
    for (page, expected) in
        [("members/far", "Routes are shown"), ("map", " for lap ")].repeat(3).into_iter().skip(1)
    {
        browser.open_tab(&ui.page(page));
        browser.wait_for("main", expected);
    }
    wait_until(CONVERGENCE_LIMIT, "at most three sessions", || match sessions(&host) {
        1..=3 => Ok(()),
        count => Err(count),
    });
    assert_console_is_empty(&browser);
    browser.click("Members");
    let line = browser.wait_for(".command code", "members");
    assert!(line.starts_with("raptor --connect "), "{line}");

    ui.running.signal(Signal::INT);
    ui.running.finish(CONVERGENCE_LIMIT).status(130);
    visitor.wait_for_silence();
    assert!(TcpStream::connect(ui.origin.trim_start_matches("http://")).is_err());
    wait_until(CONVERGENCE_LIMIT, "no session", || match sessions(&host) {
        0 => Ok(()),
        count => Err(count),
    });
    browser.wait_for("[role=alert]", "raptor ui is not responding");
    // The commands that the page shows work on any host that has the SSH key.
    run_in_shell(&Sandbox::new(), &line, "").stdout_contains("far");
}
