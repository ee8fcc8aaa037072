//! Tests the lifecycle of a host with raptor: renaming, relabelling, cloning, cleaning and removal.

use std::time::Duration;

use serde_json::Value;

use crate::e2e::hosts::{CONVERGENCE_LIMIT, Site, names, traces};
use crate::support::container::Container;
use crate::support::wait::wait_until;

/// Waits until the member `name` has the label `key=value` and `count` members are alive.
fn wait_for_label(site: &Site, (name, key, value): (&str, &str, &str), count: usize) {
    wait_until(CONVERGENCE_LIMIT, &format!("{key}={value} on {name}"), || {
        let members = site.sandbox.wait_for_alive(count);
        let member = members.iter().find(|member| member["name"] == name);
        let has_label = member.is_some_and(|member| member["labels"][key] == value);
        if has_label { Ok(()) } else { Err(format!("{members:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_keep_running_after_their_name_or_labels_change() {
    let site = Site::new();
    let small = ["--tmpfs", "/var/lib/raptor:exec,size=40m"];
    let one = Container::start_with("one", &site.network, &site.key, &small);
    let two = site.host("two");
    let first = site.destination(&one);
    let second = site.destination(&two);
    site.slave(&[&first]).success();
    // This is the only member, so the agent that handles the command is also the agent that is
    // changed.
    site.slave(&["--label", "rack=1", &first]).success();
    wait_for_label(&site, ("one", "rack", "1"), 1);
    site.slave(&[&second]).success();
    site.slave(&["--server-type", "headless", "--label", "rack=2", &first, &second]).success();
    for name in ["one", "two"] {
        wait_for_label(&site, (name, "rack", "2"), 2);
    }
    site.slave(&["--name", "first", &first]).success();
    assert_eq!(names(&site.sandbox.wait_for_alive(2)), ["first", "two"]);

    // If a change fails, the machine keeps its previous state and continues to run.
    one.sh("cat /dev/zero >/var/lib/raptor/fill 2>/dev/null || true");
    site.slave(&["--label", "rack=3", &first]).run().status(1).stderr_contains("in /var/lib");
    one.sh("rm /var/lib/raptor/fill");
    wait_for_label(&site, ("first", "rack", "2"), 2);

    let run = site.sandbox.raptor(["-o", "json", "destroy", "--all", "--yes"]).success();
    let outcomes = run.stdout_json();
    let steps = outcomes.as_array().unwrap().iter().map(|outcome| outcome["step"].clone());
    assert_eq!(steps.collect::<Vec<Value>>(), ["evicted, raptor uninstalled"; 2]);
    for host in [&one, &two] {
        wait_until(Duration::from_secs(10), "nothing is left", || {
            let left = traces(host).replace("/var/lib/raptor\n", "");
            if left.is_empty() { Ok(()) } else { Err(left) }
        });
    }
    site.sandbox.raptor(["members"]).run().status(1).stderr_contains("there is no cluster yet");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn copied_disk_of_a_member_can_join_only_after_raptor_clean() {
    let site = Site::new();
    let web = site.host("web");
    let copy = site.host("web");
    let first = site.destination(&web);
    let second = site.destination(&copy);
    site.slave(&[&first]).success();
    let disk =
        ["tar", "-cC", "/", "var/lib/raptor", "usr/local/lib/raptor", "usr/local/bin/raptor"];
    let disk = web.try_input(&disk, b"").stdout;
    copy.input(&["tar", "-xC", "/"], &disk);
    let run = site.slave(&[&second]).run().status(1);
    run.stderr_contains("it is a copy of the member web, which runs elsewhere with the same key");
    assert_eq!(site.sandbox.wait_for_alive(1).len(), 1);
    copy.input(&["raptor", "clean", "--yes"], b"");
    site.slave(&[&second]).success();
    assert_eq!(names(&site.sandbox.wait_for_alive(2)), ["web", "web-2"]);

    // The agent of the last host is dead, as after an interruption. The rest of raptor is removed
    // nevertheless.
    site.sandbox.raptor(["destroy", "web", "--yes"]).success();
    copy.sh("pkill -9 -f 'agent (run|supervise)'");
    let run = site.sandbox.raptor(["destroy", "--all", "--yes"]).success();
    run.stderr_contains("uninstall raptor from root@");
    for host in [&web, &copy] {
        assert_eq!(traces(host), "");
    }
    site.sandbox.raptor(["members"]).run().status(1).stderr_contains("there is no cluster yet");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_that_is_cleaned_and_added_again_keeps_its_name() {
    let site = Site::new();
    let web = site.host("web");
    let desk = site.host("desk");
    let first = site.destination(&web);
    let second = site.destination(&desk);
    site.slave(&[&first, &second]).success();
    site.sandbox.wait_for_alive(2);
    desk.input(&["raptor", "clean", "--yes"], b"");
    site.slave(&[&second]).success();
    assert_eq!(names(&site.sandbox.wait_for_alive(2)), ["desk", "web"]);
}
