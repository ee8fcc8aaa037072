//! Tests the second kind of host, which has the newest OpenSSH, sudo-rs, rust-coreutils and Docker
//! with the containerd image store. `./runtests.sh --forky` runs other tests on such hosts too.

use serde_json::json;

use crate::e2e::hosts::logins::{converse, set_sshd};
use crate::e2e::hosts::modules::accepts_connection;
use crate::e2e::hosts::{Site, assert_sound, configure};
use crate::support::container::{Container, NESTING_RIGHTS, Sudo};
use crate::support::docker::forky_image;

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn host_with_the_newest_programs_is_added_and_hardened_through_sudo() {
    let site = Site::new();
    let modules = ["hardening", "firewall", "docker"];
    configure(&site.sandbox, &json!({"server_types": {"new": {"modules": modules}}}));
    let host =
        Container::start_from(&forky_image(), "new", &site.network, &site.key, &NESTING_RIGHTS);
    assert!(host.sh("sudo --version 2>&1").starts_with("sudo-rs"));
    assert!(host.sh("head --version").contains("uutils"));
    set_sshd(&host, "Port 22\\nPort 2222");
    host.add_user("bob", Sudo::Password("open sesame"));
    let bob = format!("bob@{}", host.address(&site.network));

    let slave = format!("slave --server-type new -i {} {bob}", site.key.secret.display());
    let replies = [
        ("sudo password for", "typo\r"),
        ("try again", "open sesame\r"),
        ("permanent access?", "y\r"),
    ];
    converse(&site, &slave, &replies).success();

    // The rule for permanent access works, and sudo-rs has no complaint about it.
    site.sandbox.wait_for_alive(1);
    assert_eq!(host.sh("sudo true 2>&1"), "");
    assert!(host.sh("sudo raptor members").contains("alive"));

    assert!(host.sh("sshd -T").contains("PasswordAuthentication no"));
    assert!(host.sh("nft list table inet raptor").contains("policy drop"));
    assert!(accepts_connection(&site, &host, 2222));
    assert!(host.sh("docker info --format '{{.DriverStatus}}'").contains("containerd"));
    assert_sound(&[&host]);
}
