//! Tests networks that block UDP, in which the mesh is relayed through SSH.

use crate::e2e::hosts::{
    CONVERGENCE_LIMIT, Site, assert_sound, members_seen_by, wait_for_agreement,
};
use crate::support::doctor::wait_for_finding;
use crate::support::wait::wait_until;

/// Firewall rules that block all UDP except on loopback, as some offices and hotels do.
const NO_UDP: &str = "table inet office {\n\
    chain in { type filter hook input priority 0; iifname != lo meta l4proto udp drop; }\n\
    chain out { type filter hook output priority 0; oifname != lo meta l4proto udp drop; }\n}\n";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_member_without_udp_is_linked_through_ssh() {
    let site = Site::new();
    let web = site.host("web");
    let office = site.host("office");
    let destination = site.destination(&web);
    site.slave(&[&destination, &site.destination(&office)]).success();
    site.sandbox.wait_for_alive(2);
    office.nft(NO_UDP);
    let status = |wanted: &str| {
        wait_until(CONVERGENCE_LIMIT, &format!("office {wanted}"), || {
            let output = web.sh("raptor members -o json");
            let members: serde_json::Value = serde_json::from_str(&output).unwrap_or_default();
            let members = members.as_array().cloned().unwrap_or_default();
            let has_status = |member: &serde_json::Value| {
                member["name"] == "office" && member["status"] == wanted
            };
            if members.iter().any(has_status) { Ok(()) } else { Err(output) }
        });
    };
    status("failed");
    wait_for_finding(|| site.sandbox.raptor([""; 0]), "udp", "office");

    office.copy(&site.key.secret, "/root/key");
    office.sh(&format!(
        "chown root /root/key; chmod 600 /root/key; \
         setsid raptor net relay -i /root/key {destination} </dev/null >/tmp/relay.log 2>&1 &"
    ));
    status("alive");
    let large = "head -c 2000000 /dev/zero | sha256sum";
    let output = web.sh(&format!("raptor exec --on office '{large}'"));
    assert!(output.contains(web.sh(large).trim()), "{output}");
    assert!(office.sh("cat /tmp/relay.log").contains("office and web are linked through SSH"));

    // The network allows UDP again, so no relay is needed.
    office.nft("delete table inet office\n");
    office.sh("pkill -f 'raptor net relay'");
    status("alive");
    assert_sound(&[&web, &office]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_without_udp_can_be_added_and_stays_linked_by_a_relay() {
    let site = Site::new();
    let web = site.host("web");
    let office = site.host("office");
    site.slave(&[&site.destination(&web)]).success();
    office.nft(NO_UDP);
    let destination = site.destination(&office);
    let run = site.slave(&[&destination]).success();
    let arguments = ["net", "relay", "-i", site.key.secret.to_str().unwrap(), &destination];
    run.stderr_contains(&format!("keep `raptor {}` running", arguments.join(" ")));
    // The new member received the document before its temporary link closed.
    assert!(office.sh("raptor members").contains("web"));
    // The CLI's host is not a member. It links the two members through its own connections.
    let relay = site.sandbox.raptor(arguments).start();
    // Until the relay is up, the members may still see each other as alive, and then as failed.
    // Only a command proves that the link works.
    wait_until(CONVERGENCE_LIMIT, "a command through the relay", || {
        let output = web.sh("raptor exec --on office hostname 2>&1 || true");
        if output.contains("office: office") { Ok(()) } else { Err(output) }
    });
    wait_for_agreement(&[&web, &office], 2);
    drop(relay);
    assert_sound(&[&web, &office]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn commands_avoid_a_member_that_has_lost_the_others() {
    let site = Site::new();
    let hosts = ["one", "two", "three"].map(|name| site.host(name));
    let destinations: Vec<String> = hosts.iter().map(|host| site.destination(host)).collect();
    site.slave(&destinations.iter().map(String::as_str).collect::<Vec<_>>()).success();
    site.sandbox.wait_for_alive(3);
    wait_for_agreement(&hosts.each_ref(), 3);
    hosts[0].nft(NO_UDP);
    let connect = format!("{} -i {}", destinations[0], site.key.secret.display());
    wait_until(CONVERGENCE_LIMIT, "one misses the others", || {
        let run = site.sandbox.raptor(["--connect", &connect, "-o", "json", "status"]).run();
        let members = run.stdout_json()["members"].clone();
        if members["failed"] == 2 { Ok(()) } else { Err(members.to_string()) }
    });
    // Each side notices the loss by itself.
    for host in &hosts[1..] {
        wait_until(CONVERGENCE_LIMIT, &format!("{} misses only one", host.name), || {
            let members = members_seen_by(host)?;
            let is_expected = members.iter().all(|member| {
                member["status"] == if member["name"] == "one" { "failed" } else { "alive" }
            });
            if is_expected { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }
    let run = site.sandbox.raptor(["--connect", &connect, "prune", "--yes"]).success();
    run.stderr_contains("two is kept: its agent is reachable from this computer");
    let run = site.sandbox.raptor(["exec", "--on", "status=alive", "--", "hostname"]).success();
    assert!(run.stdout.contains("two") && run.stdout.contains("three"), "{run:?}");
    let run = site.sandbox.raptor(["prune", "--yes"]).success();
    run.stderr_contains("one is kept: its agent is reachable from this computer");

    hosts[0].nft("delete table inet office\n");
    wait_for_agreement(&hosts.iter().collect::<Vec<_>>(), 3);
    assert_sound(&hosts.iter().collect::<Vec<_>>());
}
