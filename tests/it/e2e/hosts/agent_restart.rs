//! Tests that raptor reports and repairs members whose agent is stopped, whose SSH login fails, or
//! whose disk is full.

use serde_json::json;

use crate::e2e::hosts::{Site, assert_sound, names, set_on, value_on, wait_for_agreement};
use crate::support::container::{Container, Sudo};
use crate::support::doctor::wait_for_finding;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn slave_command_restarts_the_dead_agent_of_the_only_member() {
    let site = Site::new();
    let host = site.host("one");
    let destination = site.destination(&host);
    site.slave(&["--label", "zone=home", &destination]).success();
    let before = site.sandbox.wait_for_alive(1);
    host.sh("pkill -9 -f 'agent (run|supervise)'");
    site.sandbox.raptor(["members"]).run().status(1).stderr_contains("no agent is reachable");
    let finding = wait_for_finding(|| site.sandbox.raptor([""; 0]), "agent", "one");
    assert!(finding["command"].as_str().unwrap().starts_with("ssh -i "), "{finding}");
    // The command must log in without a terminal, and without the user's own known hosts.
    let (login, _) = finding["command"].as_str().unwrap().split_once(" '/usr/local/bin").unwrap();
    site.sandbox.program("sh").args(["-c", &format!("{login} true")]).success();
    site.sandbox.raptor(["agent", "logs", "one"]).success().stdout_contains("the agent is running");
    let run = site.slave(&["--dry-run", &destination]).run().status(1);
    run.stderr_contains("no agent is reachable");
    site.slave(&[&destination])
        .success()
        .stderr_contains("no member is reachable; starting its agent");
    let after = site.sandbox.wait_for_alive(1);
    assert_eq!(after[0]["id"], before[0]["id"]);
    assert_eq!(after[0]["labels"], json!({"zone": "home"}), "it forgot what it was");
    assert_sound(&[&host]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn only_member_is_reachable_with_its_sudo_password() {
    let site = Site::new();
    let host = site.host("asked");
    host.add_user("bob", Sudo::Password("open sesame"));
    let bob = format!("bob@{}", host.address(&site.network));
    site.slave(&["--ask-sudo-pass", &bob]).stdin("open sesame\n").success();
    site.sandbox
        .raptor(["members"])
        .run()
        .status(1)
        .stderr_contains("sudo needs a password")
        .stderr_contains("add --ask-sudo-pass");
    let run = site.sandbox.raptor(["members", "--ask-sudo-pass"]).stdin("open sesame\n").success();
    run.stdout_contains("asked ");
    assert_sound(&[&host]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn member_reports_a_full_disk_and_recovers_when_space_is_freed() {
    let site = Site::new();
    let small = ["--tmpfs", "/var/lib/raptor:exec,size=24m"];
    let full = Container::start_with("full", &site.network, &site.key, &small);
    let other = site.host("other");
    site.slave(&[&site.destination(&full), &site.destination(&other)]).success();
    let hosts = [&full, &other];
    wait_for_agreement(&hosts, 2);
    set_on(&full, "server_types.early.modules", &json!([]));
    full.sh("cat /dev/zero >/var/lib/raptor/fill 2>/dev/null || true");
    let large = format!("\"{}\"", "x".repeat(100_000));
    let command = ["raptor", "config", "set", "user.note", &large];
    let refused = full.try_input(&command, b"");
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && output.contains("No space left"), "{output}");
    // The agent is running and reports the problem, and the other members continue to work.
    let status = full.try_input(&["raptor", "status"], b"");
    let output = String::from_utf8_lossy(&status.stdout).into_owned();
    assert!(output.contains("not on disk"), "{output}");
    wait_until(CONVERGENCE_LIMIT, "that the other member names the disk", || {
        let status = other.try_input(&["raptor", "status"], b"");
        let output = String::from_utf8_lossy(&status.stdout).into_owned();
        let is_named = output.contains("problem: the disk of full is full");
        if is_named && status.status.code() == Some(1) { Ok(()) } else { Err(output) }
    });
    wait_for_finding(|| site.sandbox.raptor([""; 0]), "disk", "full");
    set_on(&other, "server_types.meanwhile.modules", &json!([]));
    full.sh("rm /var/lib/raptor/fill");
    set_on(&full, "server_types.late.modules", &json!([]));
    for host in hosts {
        for name in ["early", "meanwhile", "late"] {
            let path = format!("server_types.{name}.modules");
            crate::e2e::hosts::wait_for_value(host, &path, Some(&json!([])));
        }
    }
    full.sh("pkill -9 -f 'agent run'");
    wait_for_agreement(&hosts, 2);
    assert_eq!(value_on(&full, "server_types.late.modules"), Some(json!([])));
    assert_eq!(names(&site.sandbox.wait_for_alive(2)), ["full", "other"]);
    // If the init system stops an agent for a reboot, the others wait for it and do not report it
    // as dead.
    site.sandbox.raptor(["scale", "2"]).success();
    full.sh("pkill -TERM -f 'agent supervise'");
    wait_until(CONVERGENCE_LIMIT, "that it is expected back", || {
        let output = other.sh("raptor status || true");
        let is_reported = output.contains("problem: full was shut down or is restarting\n")
            && output.contains("waiting: full was shut down or is rebooting; replacing it in 10m");
        if is_reported { Ok(()) } else { Err(output) }
    });
    full.sh("/usr/local/lib/raptor/boot");
    site.sandbox.wait_for_alive(2);
}
