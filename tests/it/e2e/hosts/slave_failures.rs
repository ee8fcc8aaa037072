//! Tests the cases in which `raptor slave` fails. A host that fails is restored to its previous
//! state, the other hosts continue, and the error says exactly what went wrong.

use std::fs;

use serde_json::json;

use crate::e2e::hosts::{
    CONVERGENCE_LIMIT, Site, assert_sound, configure, names, traces, value_on,
};
use crate::support::container::Container;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unreachable_hosts_do_not_stop_others_from_being_added() {
    let site = Site::new();
    let closed = site.host("closed");
    let one = site.host("one");
    let two = site.host("two");
    closed.sh(": >/root/.ssh/authorized_keys");
    let dead = format!("root@{}:1", one.address(&site.network));
    let closed_destination = site.destination(&closed);
    two.sh(r#"mkdir -p /var/lib/raptor
        echo '{"mesh": {"listen": "[::]:4999"}}' >/var/lib/raptor/mutable_config.json"#);
    // The first host would create the cluster, but its login fails, so another host must do that.
    let arguments = [
        &closed_destination,
        &dead,
        "root@nowhere.invalid",
        &site.destination(&one),
        &site.destination(&two),
    ];
    let run = site.slave(&arguments).run().status(3);
    assert_eq!(run.stderr.matches("cannot resolve the host name").count(), 1, "{run:?}");
    run.stderr_contains(&format!(
        "error: {closed_destination}: log in: the login was refused; the host accepts: publickey"
    ))
    .stderr_contains(&format!("error: {dead}: log in: the connection was refused ("))
    .stderr_contains(
        "error: root@nowhere.invalid: log in: cannot resolve the host name nowhere.invalid\n",
    )
    .stdout_contains("\none ")
    .stdout_contains("\ntwo ");
    assert_eq!(names(&site.sandbox.wait_for_alive(2)), ["one", "two"]);
    assert_eq!(traces(&closed), "");
    assert!(two.sh("raptor agent status -o json").contains(":4999"), "its own port is not used");

    let run =
        site.slave(&["-o", "json", &closed_destination, &site.destination(&one)]).run().status(3);
    let outcomes = run.stdout_json();
    assert_eq!(outcomes[0]["machine"], closed_destination.as_str());
    assert_eq!(outcomes[0]["step"], "log in");
    assert_eq!(outcomes[1]["error"], json!(null));
    assert_sound(&[&one, &two]);
}

/// Defines the server type `broken`, whose only module fails in its last step.
fn write_failing_module(sandbox: &Sandbox) {
    let directory = sandbox.home().join("modules/provisioning/breaks");
    fs::create_dir_all(&directory).unwrap();
    let manifest = "kind = 'provisioning'\nname = 'breaks'\nversion = '1'\n\
        description = 'Leaves a file, then fails'\n\
        [[steps]]\nname = 'leave-a-file'\napply = 'apply.sh'\nundo = 'undo.sh'\n\
        [[steps]]\nname = 'fail'\napply = 'fail.sh'\n";
    for (name, content) in [
        ("module.toml", manifest),
        ("apply.sh", "echo made >\"$RAPTOR_ROOT/etc/made-by-a-test\"\n"),
        ("undo.sh", "rm -f \"$RAPTOR_ROOT/etc/made-by-a-test\"\n"),
        (
            "fail.sh",
            "test -e \"$RAPTOR_ROOT/etc/made-by-a-test\"\necho first; echo the reason >&2\nexit 7\n",
        ),
    ] {
        fs::write(directory.join(name), content).unwrap();
    }
    configure(sandbox, &json!({"server_types": {"broken": {"modules": ["breaks"]}}}));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn failed_module_is_rolled_back_on_the_host() {
    let site = Site::new();
    write_failing_module(&site.sandbox);
    let bad = site.host("bad");
    let good = site.host("good");
    let before = bad.sh("find /etc /usr/local /root /home -xdev | sort");
    let inventory = site.sandbox.path().join("hosts.json");
    let hosts = json!([
        {"dst": site.destination(&bad), "server_type": "broken"},
        {"dst": site.destination(&good)},
    ]);
    fs::write(&inventory, hosts.to_string()).unwrap();
    let run = site.slave(&["--inventory", &inventory.display().to_string()]).run().status(3);
    run.stderr_contains(&format!(
        "error: {}: breaks/fail: it exited with status 7\n  exit status 7\n  | first\n  | the reason\n",
        site.destination(&bad)
    ))
    .stderr_contains("  rolled back: step breaks/leave-a-file\n")
    .stderr_contains("  rolled back: the binary\n");
    assert_eq!(bad.sh("find /etc /usr/local /root /home -xdev | sort"), before);
    assert_eq!(traces(&bad), "");
    assert_eq!(names(&site.sandbox.wait_for_alive(1)), ["good"]);
    assert!(bad.sh("cat /var/log/raptor/provision.log").contains("the reason"));
    assert_sound(&[&good]);
}

fn start_with(site: &Site, name: &str, extra: &[&str]) -> Container {
    Container::start_with(name, &site.network, &site.key, extra)
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn full_disk_wrong_clock_and_noexec_are_reported_before_any_change() {
    let site = Site::new();
    let full = start_with(&site, "full", &["--tmpfs", "/usr/local:exec,size=16m"]);
    let barred = start_with(&site, "barred", &["--tmpfs", "/usr/local:noexec,size=900m"]);
    let late = site.host("late");
    late.sh("rm -f /usr/local/bin/date
        cat >/usr/local/bin/date <<'CLOCK'
#!/bin/sh
case $* in +%s) echo 1000000000 ;; *) exec /usr/bin/date \"$@\" ;; esac
CLOCK
        chmod 0755 /usr/local/bin/date");
    let full_destination = site.destination(&full);
    let barred_destination = site.destination(&barred);
    let late_destination = site.destination(&late);
    let run =
        site.slave(&[&full_destination, &barred_destination, &late_destination]).run().status(1);
    run.stderr_contains(&format!(
        "error: {full_destination}: checking: 16 MiB are free, 100 MiB are needed\n"
    ))
    .stderr_contains(&format!(
        "error: {barred_destination}: checking: binaries cannot be run from /usr/local/lib\n"
    ))
    .stderr_contains(&format!("error: {late_destination}: checking: the clock is "))
    .stderr_contains("hint: set the machine's clock");
    for host in [&full, &barred, &late] {
        assert_eq!(traces(host), "");
    }
    let frozen = start_with(&site, "frozen", &["--tmpfs", "/usr/local:ro,exec"]);
    let run = site.slave(&[&site.destination(&frozen)]).run().status(1);
    run.stderr_contains("checking: /usr/local/lib/raptor is on a read-only file system\n");
    let known = fs::read_to_string(site.sandbox.home().join("known_hosts")).unwrap_or_default();
    assert_eq!(known.trim(), "", "a host key was left");
    // The disk check succeeds, but the disk fills up while the binary is copied.
    configure(&site.sandbox, &json!({"provision": {"free_disk_mb": 1}}));
    let run = site.slave(&[&full_destination]).run().status(1);
    run.stderr_contains("the disk is full").stderr_contains("hint: free some disk space on");
    assert_eq!(traces(&full), "");
    assert_eq!(full.sh("find /usr/local -type f"), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_changed_host_key_is_refused() {
    let site = Site::new();
    let host = site.host("one");
    let other = site.host("other");
    let destination = site.destination(&host);
    site.slave(&[&site.destination(&other), &destination]).success();
    // The host creates new keys when it boots, so it looks as if it had been reinstalled.
    host.sh("rm /etc/ssh/ssh_host_*");
    host.kill();
    host.boot();
    let run = site.slave(&[&destination]).run().status(1);
    run.stderr_contains(
        "the host key has changed: it does not match any key that the cluster recorded",
    )
    .stderr_contains("if one was reinstalled, run `raptor destroy one`, then")
    .stderr_contains("another machine may be impersonating it");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn member_of_another_cluster_is_moved_only_with_force() {
    let first = Site::new();
    let second = Site::new();
    let host = first.host("one");
    let destination = first.destination(&host);
    first.slave(&[&destination]).success();
    let take = |extra: &[&str]| {
        let run = second.sandbox.raptor(["slave", "-i"]).arg(&first.key.secret);
        run.args(extra).arg(&destination).run()
    };
    take(&[])
        .status(1)
        .stderr_contains(": checking: it is a member of another cluster (")
        .stderr_contains("hint: pass --force to move it to this cluster");
    assert_eq!(names(&first.sandbox.wait_for_alive(1)), ["one"]);
    // `--force` is needed even if the host's agent is not running.
    host.sh("pkill -9 -f 'agent (run|supervise)'");
    take(&[]).status(1).stderr_contains("hint: pass --force to move it to this cluster");
    take(&["--force"]).status(0);
    assert_eq!(names(&second.sandbox.wait_for_alive(1)), ["one"]);
    first.sandbox.raptor(["members"]).run().status(1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn an_evicted_host_founds_another_cluster() {
    let first = Site::new();
    let second = Site::new();
    let host = first.host("one");
    let other = first.host("two");
    first.slave(&[&first.destination(&host), &first.destination(&other)]).success();
    first.sandbox.wait_for_alive(2);
    for extra in [&[][..], &["--force"]] {
        first.sandbox.raptor(["evict", "one", "--yes"]).success();
        wait_until(CONVERGENCE_LIMIT, "the end of its agent", || {
            let left = host.sh("pgrep -f 'agent run' || true");
            if left.is_empty() { Ok(()) } else { Err(left) }
        });
        let take = second.sandbox.raptor(["slave", "-i"]).arg(&first.key.secret);
        take.args(extra).arg(first.destination(&host)).success();
        assert_eq!(names(&second.sandbox.wait_for_alive(1)), ["one"]);
        // The new cluster has the settings of its creator, and accepts changes.
        assert_eq!(value_on(&host, "default_server_type"), Some(json!("bare")));
        second.sandbox.raptor(["config", "set", "user.motto", "1"]).success();
        // Return the host to the first cluster for the next round.
        second.sandbox.raptor(["destroy", "--all", "--yes"]).success();
        first.slave(&[&first.destination(&host)]).success();
        first.sandbox.wait_for_alive(2);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn host_that_has_not_learned_of_its_eviction_is_added_through_another_member() {
    let site = Site::new();
    let hosts = [site.host("one"), site.host("two")];
    let [away, stays] = [0, 1].map(|index| site.destination(&hosts[index]));
    site.slave(&[&away]).success();
    site.slave(&[&stays]).success();
    super::wait_for_agreement(&[&hosts[0], &hosts[1]], 2);

    // Without UDP, the member does not learn of its eviction. The CLI still contacts that member
    // first.
    hosts[0].nft(
        "add table inet cut; add chain inet cut input { type filter hook input priority 0; }; \
         add rule inet cut input iifname != lo meta l4proto udp drop",
    );
    wait_until(CONVERGENCE_LIMIT, "the partition", || {
        let members = super::members_seen_by(&hosts[0])?;
        if members.iter().any(|member| member["status"] == "failed") {
            Ok(())
        } else {
            Err(format!("{members:?}"))
        }
    });
    hosts[1].sh("raptor evict one --yes");

    site.slave(&[&away]).success().stderr_contains("one was evicted; using two");
    hosts[0].nft("delete table inet cut");
    super::wait_for_agreement(&[&hosts[0], &hosts[1]], 2);
}
