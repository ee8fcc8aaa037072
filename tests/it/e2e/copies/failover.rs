//! Tests automatic failover, with tasks that are plain processes. The tests cut a member off by
//! sending `SIGSTOP` to its agent, which leaves its tasks running. `hosts/failover.rs` tests with
//! real network partitions.

use std::time::Duration;

use rustix::process::Signal;

use super::{Counter, LIMIT, VOLUME, count, row};
use crate::e2e::text;
use crate::support::process::Process;
use crate::support::wait::{stays, wait_until};

const SETTINGS: &str = "pause: 30s, failover: 20s";

/// A time that is longer than the lease that results from [`SETTINGS`].
const LONGER_THAN_LEASE: Duration = Duration::from_secs(17);

impl Counter {
    /// Waits until the volume is ready for a failover. Returns the standby and the witness.
    fn wait_until_it_can_fail_over(&self) -> [String; 2] {
        wait_until(LIMIT, "the lease", || {
            let copy = row(&self.shop.sandbox)["copy"].clone();
            let names = || [text(&copy["standbys"][0]), text(&copy["failover"]["witness"])];
            (copy["failover"]["is_ready"] == true).then(names).ok_or(copy.clone())
        })
    }

    fn signal_agent(&self, node: &str, signal: Signal) {
        for verb in ["supervise", "run"] {
            self.shop.sandbox.agent(node, verb).unwrap().signal(signal);
        }
    }

    fn wait_for_problem_at(&self, node: &str, part: &str) {
        wait_until(LIMIT, part, || {
            let status = self.shop.sandbox.raptor_at(node, ["status"]).run().stdout;
            if status.contains(part) { Ok(()) } else { Err(status) }
        });
    }

    /// Returns all running counter processes.
    fn writers(&self) -> Vec<Process> {
        self.shop.sandbox.processes_with(&["perl counter.pl"])
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn tasks_of_a_hung_owner_stop_before_the_standby_starts_them_even_after_a_move() {
    let app = Counter::deploy(3, SETTINGS);
    let sandbox = &app.shop.sandbox;
    let owner = &app.standby;
    app.wait_until_it_can_fail_over();
    app.move_to(owner).success();
    app.wait_until_it_counts_on(owner);
    let [standby, witness] = &app.wait_until_it_can_fail_over();
    sandbox.raptor(["volume", "ls"]).success().stdout_contains(&format!("20s, witness {witness}"));
    app.volume("snapshot", &[]).success();

    let old = app.program();
    app.signal_agent(owner, Signal::STOP);
    app.wait_for_problem_at(witness, &format!("It fails over to {standby} at about"));
    wait_until(LIMIT, "the standby's task", || {
        let has_started = app.writers().iter().any(|writer| writer.pid != old.pid);
        assert!(!(has_started && old.is_running()), "two writers");
        has_started.then_some(()).ok_or("none")
    });
    let last = count(&app.directory(owner), "a");
    let events = sandbox.raptor_at(witness, ["events", "--kind", "volume"]).success();
    events
        .stdout_contains(&format!("failover of shop from {owner} to {standby}"))
        .stdout_contains("with the data of");

    app.wait_for_problem_at(witness, &format!("Later writes are only on {owner}"));

    let new = app.program();
    app.signal_agent(owner, Signal::CONT);
    app.wait_for_problem(&format!("{owner} had diverging writes"));
    app.volume("restore", &["--at", "fork", "--as", "lost"]).success();
    let fork = app.directory(standby).with_file_name("lost");
    assert_eq!([count(&fork, "a"), count(&app.directory(owner), "a")], [last; 2]);
    assert_eq!(app.writers().iter().map(|writer| writer.pid).collect::<Vec<_>>(), [new.pid]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn owner_needs_one_grantor_and_resumes_without_loss_after_a_manual_recovery() {
    let app = Counter::deploy(3, SETTINGS);
    let sandbox = &app.shop.sandbox;
    let owner = &app.owner;
    let [standby, witness] = &app.wait_until_it_can_fail_over();
    let program = app.program();
    app.signal_agent(standby, Signal::STOP);
    // Kill both the fence and the agent. raptor must replace the fence, and the task must keep
    // running.
    sandbox.processes_with(&["agent task fence"]).remove(0).kill();
    sandbox.agent(owner, "run").unwrap().kill();
    stays(LONGER_THAN_LEASE, "the task", || program.is_running().then_some(()).ok_or("killed"));
    app.wait_for_problem_at(
        owner,
        &format!("cannot fail over: {owner} gets no lease from {standby}"),
    );

    app.signal_agent(witness, Signal::STOP);
    app.wait_for_problem_at(owner, &format!("{owner} has stopped its tasks with data"));
    wait_until(LIMIT, "the fence", || app.writers().is_empty().then_some(()).ok_or("it runs"));
    stays(Duration::from_secs(2), "the task", || {
        app.writers().is_empty().then_some(()).ok_or("it runs")
    });
    let recover = sandbox.raptor_at(owner, ["volume", "recover", VOLUME, "--yes"]);
    recover.limit(2 * LIMIT).success().stdout_contains(&format!("{owner} keeps its data"));

    for node in [standby, witness] {
        app.signal_agent(node, Signal::CONT);
    }
    sandbox.wait_for_alive(3);
    app.wait_until_it_can_fail_over();
    app.wait_until_it_counts_on(owner);
    assert!(app.history().iter().all(|row| row["kind"] != "fork"));

    let wait_for_fences = |count: usize| {
        wait_until(LIMIT, &format!("{count} fence processes"), || {
            let fences = sandbox.processes_with(&["agent task fence"]);
            if fences.len() == count { Ok(()) } else { Err(fences.len()) }
        });
    };
    // The fence of the expired lease checks for a new lease once per second. If the app were
    // removed before that check, the fence would linger for two minutes.
    wait_for_fences(1);
    sandbox.raptor(["service", "rm", "shop", "--yes"]).success();
    wait_for_fences(0);
}
