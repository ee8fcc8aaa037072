//! Tests networks in which some members cannot reach each other directly, and links that fail.

use serde_json::json;

use crate::e2e::hosts::{
    CONVERGENCE_LIMIT, Site, assert_sound, members_seen_by, set_on, wait_for_agreement,
    wait_for_value,
};
use crate::support::container::Container;
use crate::support::docker::Network;
use crate::support::wait::wait_until;

/// Runs a command on one member through the agent of another.
fn exec_through(host: &Container, node: &str, script: &str) -> String {
    let on = format!("name={node}");
    let output = host.try_input(&["raptor", "exec", "--on", &on, "--", "sh", "-c", script], b"");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_without_a_direct_path_communicate_through_others() {
    let site = Site::new();
    let far_network = Network::create();
    let near = site.host("near");
    let middle = site.host("middle");
    middle.connect(&far_network, None);
    let far = Container::start("far", &far_network, &site.key);
    // Check that Docker blocks packets between its bridges. Otherwise this test would prove
    // nothing.
    let probe = format!("timeout 1 bash -c 'exec 3<>/dev/tcp/{}/22'", far.address(&far_network));
    assert!(!near.try_input(&["sh", "-c", &probe], b"").status.success(), "near reaches far");

    let near_destination = site.destination(&near);
    let middle_destination = site.destination(&middle);
    let far_destination = format!("root@{}", far.address(&far_network));
    site.slave(&[&near_destination, &middle_destination]).success();
    site.slave(&[&far_destination]).success();
    let hosts = [&near, &middle, &far];
    wait_for_agreement(&hosts, 3);

    wait_until(CONVERGENCE_LIMIT, "near names the way to far", || {
        let members = members_seen_by(&near)?;
        let row = members.iter().find(|member| member["name"] == "far").ok_or("no far")?;
        if row["via"] == "middle" { Ok(()) } else { Err(row.to_string()) }
    });
    let wide = near.input(&["raptor", "members", "-o", "wide"], b"");
    let far_line = wide.lines().find(|line| line.starts_with("far ")).unwrap();
    assert!(far_line.contains(" middle "), "{wide}");
    assert!(exec_through(&near, "far", "hostname").contains("    far: far\n"));
    assert!(exec_through(&far, "near", "hostname").contains("    near: near\n"));
    set_on(&near, "server_types.one.modules", &json!([]));
    wait_for_value(&far, "server_types.one.modules", Some(&json!([])));
    // Use ssh from a member in another network. It goes through the other members.
    near.copy(&site.key.secret, "/root/.ssh/id_ed25519");
    near.sh("chmod 0600 /root/.ssh/id_ed25519");
    assert_eq!(near.input(&["raptor", "-q", "ssh", "far", "--", "hostname"], b""), "far\n");

    // The member in the middle loses its connection to the far one, and gets it back.
    middle.disconnect(&far_network);
    wait_until(CONVERGENCE_LIMIT, "far is missed", || {
        let members = members_seen_by(&near)?;
        let status = |name: &str| {
            members.iter().find(|member| member["name"] == name).map(|row| row["status"].clone())
        };
        assert_eq!(status("middle"), Some(json!("alive")), "{members:?}");
        if status("far") == Some(json!("failed")) { Ok(()) } else { Err(format!("{members:?}")) }
    });
    set_on(&far, "server_types.two.modules", &json!([]));
    middle.connect(&far_network, None);
    wait_for_agreement(&hosts, 3);
    wait_for_value(&near, "server_types.two.modules", Some(&json!([])));
    assert_sound(&hosts);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn one_slave_command_adds_a_chain_of_hosts_in_any_order() {
    let site = Site::new();
    let far_network = Network::create();
    let near = site.host("near");
    let middle = site.host("middle");
    middle.connect(&far_network, None);
    let far = Container::start("far", &far_network, &site.key);
    let near_destination = site.destination(&near);
    let middle_destination = site.destination(&middle);
    let far_destination = format!("root@{}", far.address(&far_network));
    // Add one at a time. When the far machine joins, it only knows the near one.
    site.slave(&["--concurrent", "1", &near_destination, &far_destination, &middle_destination])
        .success();
    wait_for_agreement(&[&near, &middle, &far], 3);
    assert_sound(&[&near, &middle, &far]);
}
