//! Tests that `destroy` and `clean` remove raptor from hosts.

use crate::e2e::hosts::{Site, WORK_LIMIT, traces};
use crate::support::container::Container;

/// Lists raptor's log and runtime directories on a host, which [`traces`] does not cover.
fn remains(host: &Container) -> String {
    host.sh("for place in /var/log/raptor /tmp/raptor-0 /run/raptor-0; do
         if [ -e \"$place\" ]; then echo \"$place\"; fi
         done")
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroy_and_clean_uninstall_raptor_completely() {
    let site = Site::new();
    let destroyed = site.host("destroyed");
    let cleaned = site.host("cleaned");
    site.slave(&[&site.destination(&destroyed), &site.destination(&cleaned)]).success();
    site.sandbox.wait_for_alive(2);
    let run = site.sandbox.raptor(["-o", "json", "destroy", "destroyed", "--yes"]).success();
    run.stdout_contains("evicted, raptor uninstalled");
    assert_eq!(traces(&destroyed) + &remains(&destroyed), "");

    let planned = cleaned.input(&["raptor", "clean", "--dry-run"], b"");
    assert!(planned.contains("remove /usr/local/lib/raptor\n"), "{planned}");
    cleaned.input(&["raptor", "clean", "--yes"], b"");
    assert_eq!(traces(&cleaned) + &remains(&cleaned), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cluster_with_rules_is_destroyed_only_after_all_members_are_notified() {
    let site = Site::new();
    let one = site.host("one");
    let two = site.host("two");
    site.slave(&[&site.destination(&one), &site.destination(&two)]).success();
    site.sandbox.wait_for_alive(2);
    site.sandbox.raptor(["scale", "2"]).success();
    two.pause();
    let run = site.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).run().status(1);
    run.stderr_contains("two: tell it that the cluster is being destroyed: it is unreachable");
    two.unpause();
    site.sandbox.wait_for_alive(2);
    let rules = site.sandbox.raptor(["rule", "ls", "-o", "json"]).success();
    assert_eq!(rules.stdout_json(), serde_json::json!({}));
    site.sandbox.raptor(["destroy", "--all", "--yes"]).success();
    assert_eq!(traces(&one) + &traces(&two), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroy_all_keeps_the_cluster_until_raptor_is_off_every_machine() {
    let site = Site::new();
    let hosts = ["one", "two", "three"].map(|name| site.host(name));
    let destinations = hosts.each_ref().map(|host| site.destination(host));
    site.slave(&destinations.each_ref().map(String::as_str)).success();
    site.sandbox.wait_for_alive(3);
    hosts[2].pause();
    let run = site.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).run().status(3);
    run.stderr_contains("error: three: uninstall raptor: ")
        .stderr_contains("run `raptor destroy --all` again");
    hosts[2].unpause();
    site.sandbox.wait_for_alive(2);
    site.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert_eq!(hosts.each_ref().map(traces).concat(), "");
}
