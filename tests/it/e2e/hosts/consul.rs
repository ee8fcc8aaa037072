//! Tests real Consul servers on the mesh, and their recovery after most machines are lost.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use crate::e2e::hosts::{Site, configure};
use crate::support::container::Container;
use crate::support::docker::image_with_files;
use crate::support::wait::wait_until;

/// How long Consul may take to elect a leader.
const ELECTION_LIMIT: Duration = Duration::from_secs(90);

const TOOLS: &str =
    "RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends nftables jq \\
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/cache/apt/archives/*.deb
";

fn binary() -> PathBuf {
    std::env::var_os("RAPTOR_TEST_CONSUL").expect("./runtests.sh sets RAPTOR_TEST_CONSUL").into()
}

/// Builds the test image with `steps` and with Consul, as if the operator had installed it. The
/// tests cannot download Consul from its vendor.
pub(super) fn image_with_consul(steps: &str) -> String {
    image_with_files(&format!("{steps}COPY consul /usr/local/bin/\n"), &[&binary()])
}

/// Checks that only root and the servers' trusted users can connect to Consul's API and to its
/// server ports.
fn check_other_users(server: &Container, other: &Container, plain: &Container) {
    let own = other.sh("consul members | grep -F \"$(hostname) \" | grep -o '\\[.*\\]'");
    let rpc = format!("{}:8300", own.trim());
    let connects = |host: &Container, user: u32, address: &str| {
        let perl = format!("exit !IO::Socket::IP->new(PeerAddr => q({address}), Timeout => 2)");
        let script = format!("setpriv --reuid {user} perl -MIO::Socket::IP -e '{perl}'");
        host.try_input(&["sh", "-c", &script], b"").status.success()
    };
    for address in ["127.0.0.1:8500", &rpc] {
        assert_eq!([0, 77, 78].map(|user| connects(server, user, address)), [true, true, false]);
    }
    assert!(!connects(plain, 78, &rpc));
    server.sh("nft delete table inet raptor_consul");
    wait_until(ELECTION_LIMIT, "the rules after a flush", || {
        if connects(server, 78, "127.0.0.1:8500") { Err("it connects") } else { Ok(()) }
    });
}

/// Returns the stdout and stderr of a shell command, even if the command fails.
fn output_of(host: &Container, command: &str) -> String {
    let output = host.try_input(&["sh", "-c", command], b"");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Waits until `count` servers form a cluster with a leader.
fn wait_for_servers(host: &Container, count: usize) {
    wait_until(
        ELECTION_LIMIT,
        &format!("{count} servers with a leader, as {} sees it", host.name),
        || {
            let peers = output_of(host, "consul operator raft list-peers");
            let voters = peers.lines().filter(|line| line.contains(" true ")).count();
            if voters == count && peers.contains(" leader ") { Ok(()) } else { Err(peers) }
        },
    );
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn consul_keeps_its_data_when_most_or_all_servers_are_lost() {
    let site = Site::new();
    let sha256 = raptor_sys::files::sha256(File::open(binary()).unwrap()).unwrap();
    // 5 is Consul's own default. With shorter timeouts, the leader steps down on a busy host.
    let variables = json!({
        "raft_multiplier": 5, "recover_after_s": 5, "snapshot_s": 2, "trusted_users": ["77"],
        "url": "file:///srv/consul", "sha256": sha256,
    });
    configure(&site.sandbox, &json!({"provision": {"variables": {"consul": variables}}}));
    let image = image_with_consul(TOOLS);
    let privileges = ["--cap-add", "NET_ADMIN", "--device", "/dev/net/tun"];
    let host = |name| Container::start_from(&image, name, &site.network, &site.key, &privileges);
    let servers = ["one", "two", "three"].map(host);
    let plain = host("plain");
    // One machine downloads Consul, and the others already have it.
    let spare = host("spare");
    spare.sh("mv /usr/local/bin/consul /srv/");
    let spare_address = site.destination(&spare);
    let addresses = servers.each_ref().map(|host| site.destination(host));
    let mut arguments = vec!["--server-type", "consul"];
    arguments.extend(addresses.iter().map(String::as_str));
    site.slave(&arguments).success();
    site.slave(&[&site.destination(&plain)]).success();

    let [one, two, three] = &servers;
    wait_for_servers(three, 3);
    let members = one.sh("consul members");
    assert_eq!(members.matches(" alive ").count(), 3, "{members}");
    // By default, `consul exec` gives up after two seconds without a response.
    let run = one.sh("consul exec -wait=10s cat /etc/os-release");
    assert_eq!(run.matches("PRETTY_NAME=").count(), 3, "{run}");
    assert!(run.contains("3 / 3 node(s) completed / acknowledged"), "{run}");
    check_other_users(one, three, &plain);
    wait_until(ELECTION_LIMIT, "Consul's health in the status", || {
        let status = output_of(&plain, "raptor status");
        if status.contains("3 servers with a leader") { Ok(()) } else { Err(status) }
    });
    one.sh("consul kv put motto 'one for all'");
    wait_until(ELECTION_LIMIT, "the member without Consul in the catalog", || {
        let nodes = output_of(one, "consul catalog nodes -service raptor");
        if nodes.contains("plain") && nodes.contains("three") { Ok(()) } else { Err(nodes) }
    });

    // Kill two of the three servers. The survivor continues with all the data.
    two.kill();
    three.kill();
    wait_for_servers(one, 1);
    assert_eq!(one.sh("consul kv get motto"), "one for all\n");

    // A new server joins the survivor.
    site.slave(&["--server-type", "consul", &spare_address]).success();
    wait_for_servers(&spare, 2);
    assert_eq!(spare.sh("consul kv get -stale motto"), "one for all\n");
    let members = one.sh("consul members");
    assert!(!members.contains("two") && !members.contains("three"), "{members}");

    // A member without Consul stores a snapshot of the data, encrypted on its disk.
    let text = "one for all, kept by all";
    one.sh(&format!("consul kv put motto '{text}'"));
    wait_until(ELECTION_LIMIT, "the snapshot on the member without Consul", || {
        let script = "raptor artefact get consul-raptor /tmp/snapshot &&
            tar -xzOf /tmp/snapshot state.bin | grep -aF 'kept by all'";
        let seen = output_of(&plain, script);
        if seen.contains(text) { Ok(()) } else { Err(seen) }
    });
    let kept = plain.sh("grep -raF 'kept by all' /var/lib/raptor/artefacts || echo sealed");
    assert_eq!(kept, "sealed\n");

    // All servers are killed, and new machines without any data replace them.
    one.kill();
    spare.kill();
    for host in &servers {
        host.boot();
        host.sh("rm -rf /var/lib/raptor /var/lib/raptor-consul /usr/local/lib/raptor*");
    }
    site.slave(&arguments).success();
    wait_for_servers(three, 3);
    wait_until(ELECTION_LIMIT, "what the servers held before", || {
        let value = output_of(one, "consul kv get motto");
        if value == format!("{text}\n") { Ok(()) } else { Err(value) }
    });
}
