//! Tests the port mappings that a member requests from its router. The router runs Debian's
//! miniupnpd.

use std::fs;

use serde_json::json;

use crate::e2e::namespaces::nat::{cluster, wait_for_hops, wait_for_link, wait_for_nat};
use crate::support::nat_topology::{Internet, Kind, Router};
use crate::support::overlay::{Member, require_root};
use crate::support::run::Running;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// The nftables chains that miniupnpd needs in the router's packet filter.
const CHAINS: &str = "table inet ports {
  chain forwarded {
  }
  chain forward {
    type filter hook forward priority -10
    jump forwarded
  }
  chain inward {
  }
  chain back {
    type nat hook prerouting priority -110
    jump inward
  }
  chain outward {
  }
  chain out {
    type nat hook postrouting priority 110
    jump outward
  }
}
";

/// Starts miniupnpd on the router for `protocol`, which is `natpmp` (including PCP) or `upnp`. A
/// mapping lasts at most `seconds`. The router's inner interface must already exist.
fn start_miniupnpd(sandbox: &Sandbox, router: &Router, protocol: &str, seconds: u32) -> Running {
    router.enter(sandbox, "nft").args(["-f", "-"]).stdin(CHAINS).success();
    let yes_if_selected = |name| if name == protocol { "yes" } else { "no" };
    let config = format!(
        "ext_ifname=out0\nlistening_ip=inside\nhttp_port=5000\n\
         enable_natpmp={}\nenable_upnp={}\nsecure_mode=yes\nsystem_uptime=yes\n\
         min_lifetime=2\nmax_lifetime={seconds}\n\
         uuid=a66fda26-0dbe-4810-a569-699a85c79425\nupnp_table_name=ports\n\
         upnp_nat_table_name=ports\nupnp_forward_chain=forwarded\nupnp_nat_chain=inward\n\
         upnp_nat_postrouting_chain=outward\nallow 1024-65535 0.0.0.0/0 1024-65535\n",
        yes_if_selected("natpmp"),
        yes_if_selected("upnp"),
    );
    let file = sandbox.path().join(format!("miniupnpd-{protocol}.conf"));
    fs::write(&file, config).unwrap();
    let pid = file.with_extension("pid");
    let daemon = router.enter(sandbox, "miniupnpd").arg("-d").arg("-f").arg(&file);
    let running = daemon.arg("-P").arg(&pid).start();
    wait_until(CONVERGENCE_LIMIT, "miniupnpd", || {
        let sockets = router.enter(sandbox, "ss").args(["-Hlun"]).success().stdout;
        let port = if protocol == "natpmp" { ":5351 " } else { ":1900 " };
        if sockets.contains(port) { Ok(()) } else { Err(sockets) }
    });
    running
}

/// Waits until the router forwards `count` ports.
fn wait_for_ports(sandbox: &Sandbox, router: &Router, count: usize) {
    wait_until(CONVERGENCE_LIMIT, &format!("{count} ports led inwards"), || {
        let list = ["list", "chain", "inet", "ports", "inward"];
        let rules = router.enter(sandbox, "nft").args(list).success().stdout;
        let found = rules.matches("dnat ").count();
        if found == count { Ok(()) } else { Err(rules) }
    });
}

/// Waits until `member` reports an endpoint with the router's address.
fn wait_for_endpoint(sandbox: &Sandbox, member: &Member, router: &Router) {
    wait_until(CONVERGENCE_LIMIT, "an endpoint at the router", || {
        let run = member.raptor(sandbox).args(["status", "-o", "json"]).run();
        let is_there = run.stdout.contains(&format!("\"{}:", router.outer));
        if is_there { Ok(()) } else { Err(format!("{run:?}")) }
    });
}

fn config() -> serde_json::Value {
    json!({"mesh": {"listen": "[::]:0", "rings": 8, "port_mapping": true}})
}

/// Checks that a member requests a port from its router, and releases the port when its agent
/// stops.
fn check_mapping_is_created_and_removed(protocol: &str) {
    require_root();
    let sandbox = Sandbox::new();
    let internet = Internet::new(&sandbox);
    let router = internet.router(&sandbox, Kind::PortRestricted);
    let home = router.machine(&sandbox);
    let _daemon = start_miniupnpd(&sandbox, &router, protocol, 600);
    let mut member = Member::enter(&sandbox, home, "ann", &config(), None);
    member.run(&sandbox, false);
    wait_for_endpoint(&sandbox, &member, &router);
    wait_for_ports(&sandbox, &router, 1);
    member.raptor(&sandbox).args(["agent", "stop"]).success();
    wait_for_ports(&sandbox, &router, 0);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn upnp_port_mapping_is_created_and_removed() {
    check_mapping_is_created_and_removed("upnp");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn member_behind_symmetric_nat_is_reached_through_its_port_mapping() {
    require_root();
    let sandbox = Sandbox::new();
    let internet = Internet::new(&sandbox);
    let routers = [(); 2].map(|()| internet.router(&sandbox, Kind::Symmetric));
    let homes = routers.each_ref().map(|router| router.machine(&sandbox));
    // The lifetime is so short that the member has to renew the mapping during the test.
    let _daemon = start_miniupnpd(&sandbox, &routers[0], "natpmp", 4);
    let members = cluster(&sandbox, &internet, homes, &config());
    let [_, _, left, right] = &members;
    wait_for_nat(&sandbox, right, "symmetric");
    wait_for_endpoint(&sandbox, left, &routers[0]);
    // Without the port these two never connect (`symmetric_nats_connect_through_other_members`).
    wait_for_link(&sandbox, right, "h0", &routers[0].outer);
    wait_for_hops(&sandbox, left, "h1", 1);
    wait_for_ports(&sandbox, &routers[0], 1);
    wait_until(CONVERGENCE_LIMIT, "what the other router said", || {
        let run = right.raptor(&sandbox).args(["status"]).run();
        if run.stdout.contains("refuses a port mapping") { Ok(()) } else { Err(format!("{run:?}")) }
    });
    left.raptor(&sandbox).args(["agent", "stop"]).success();
    wait_for_ports(&sandbox, &routers[0], 0);
}
