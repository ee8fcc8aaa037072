//! Tests that a real Docker Swarm and a real Nomad form a cluster on the mesh, replace a dead
//! server, and recover.

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::hosts::images::PACKAGES;
use crate::e2e::hosts::{Site, WORK_LIMIT, configure, text};
use crate::support::container::{Container, NESTING_RIGHTS};
use crate::support::docker::image_with;
use crate::support::run::Invocation;
use crate::support::wait::wait_until;

/// The timeout for elections and for members to join, which happen one after another.
const SETTLE_LIMIT: Duration = Duration::from_secs(300);

const TOOLS: &str = "RUN apt-get -qq update \\
 && apt-get -qq install -y --no-install-recommends nftables jq busybox-static \\
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/cache/apt/archives/*.deb \\
 && mkdir /image && cp /usr/bin/busybox /image && echo hello >/image/index.html
";

const JOB: &str = r#"job "web" {
  type = "system"
  group "web" {
    task "web" {
      driver = "docker"
      config {
        image = "web:1"
        network_mode = "host"
        args = ["/busybox", "httpd", "-f", "-p", "8080", "-h", "/"]
      }
    }
  }
}"#;

/// Four full members and a worker, all of one server type.
struct Cluster {
    module: &'static str,
    /// The first host is the founder, and the last host is the worker.
    hosts: [Container; 5],
    site: Site,
}

impl Cluster {
    /// Starts the hosts. `arguments` returns the additional `docker run` arguments for a host name.
    fn start(
        module: &'static str,
        variables: &Value,
        arguments: impl Fn(&str) -> Vec<String>,
    ) -> Self {
        let site = Site::new();
        configure(&site.sandbox, &json!({"provision": {"variables": {module: variables}}}));
        let image = image_with(&format!("{PACKAGES}{TOOLS}"));
        let hosts = ["a", "b", "c", "d", "worker"].map(|name| {
            let extra = arguments(name);
            let mut options = [&NESTING_RIGHTS[..], &["--device", "/dev/net/tun"]].concat();
            options.extend(extra.iter().map(String::as_str));
            Container::start_from(&image, name, &site.network, &site.key, &options)
        });
        Self { module, hosts, site }
    }

    /// Adds all hosts, and checks that raptor prints `notice`.
    fn form(&self, notice: &str) {
        let [a, b, c, d, worker] = self.hosts.each_ref().map(|host| self.site.destination(host));
        let slave = |args: &[&str]| {
            self.site.slave(&[&["--server-type", self.module][..], args].concat()).success()
        };
        slave(&[&a, &b, &c, &d]).stderr_contains(notice);
        slave(&["--role", "worker", &worker]);
        for host in &self.hosts {
            host.sh("tar -C /image -c . | docker import - web:1");
        }
    }

    fn host(&self, name: &str) -> &Container {
        self.hosts.iter().find(|host| host.name == name).unwrap()
    }

    fn raptor(&self, args: &[&str]) -> Invocation {
        self.site.sandbox.raptor(args).limit(WORK_LIMIT)
    }

    /// Returns a command that runs locally, connected to the orchestrator by `raptor net connect`.
    fn connect(&self, args: &[&str]) -> Invocation {
        self.raptor(&["net", "connect", self.module, "--"]).args(args)
    }

    fn status(&self) -> Value {
        let output = self.hosts[0].try_input(&["raptor", "status", "-o", "json"], b"");
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Waits until the status reports `count` healthy servers and `nodes` ready nodes. Returns the
    /// names of the servers.
    fn wait_for(&self, count: usize, nodes: usize) -> Vec<String> {
        let server_noun = if self.module == "swarm" { "managers" } else { "servers" };
        let summary = format!("{count} of {count} {server_noun}, {nodes} nodes ready");
        wait_until(SETTLE_LIMIT, &summary, || {
            let status = self.status();
            let health = &status["modules"][0];
            let servers: Vec<String> =
                health["members"].as_array().into_iter().flatten().map(text).collect();
            if health["summary"] == summary && servers.len() == count {
                assert!(!servers.contains(&"worker".to_owned()));
                return Ok(servers);
            }
            Err(format!("{} {}", status["modules"], status["problems"]))
        })
    }

    fn wait_for_note(&self, part: &str) {
        wait_until(SETTLE_LIMIT, part, || {
            let details = self.status()["details"].to_string();
            if details.contains(part) { Ok(()) } else { Err(details) }
        });
    }

    /// Checks that the module's firewall rules drop packets from outside the cluster to these
    /// ports. Counters behind the rules must stay at zero.
    fn check_ports(&self, tcp: &[u16], udp: &[u16]) {
        let host = &self.hosts[0];
        let list = |ports: &[u16]| ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        host.nft(&format!(
            "table inet behind {{ chain input {{
                type filter hook input priority 10;
                iifname eth0 tcp dport {{ {} }} counter
                iifname eth0 udp dport {{ {} }} counter
                udp dport 9 counter
            }}; }}",
            list(tcp),
            list(udp)
        ));
        let address = host.address(&self.site.network).parse().unwrap();
        for port in tcp {
            let target = SocketAddr::new(address, *port);
            TcpStream::connect_timeout(&target, Duration::from_millis(200)).unwrap_err();
        }
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        for port in udp.iter().chain(&[9]) {
            socket.send_to(b"stranger", (address, *port)).unwrap();
        }
        let counters = wait_until(SETTLE_LIMIT, "the packet to an open port", || {
            let counters = host.nft("list table inet behind");
            if counters.contains("dport 9 counter packets 1") {
                Ok(counters)
            } else {
                Err(counters)
            }
        });
        assert_eq!(counters.matches("packets 0").count(), 2, "{counters}");
    }

    /// Checks that a full member can read these secrets, and that the worker cannot.
    fn check_secrets(&self, names: &[&str]) {
        for name in names {
            let read =
                |host: &str| self.host(host).try_input(&["raptor", "secret", "get", name], b"");
            assert!(read("b").status.success() && !read("worker").status.success(), "{name}");
        }
    }

    /// Kills one server and waits for its replacement, and then kills all servers except the
    /// founder. Returns one of the servers that were killed last.
    fn lose_servers(&self, servers: &[String]) -> &Container {
        self.host(&servers[1]).kill();
        let next = self.wait_for(3, 4);
        assert!(next[0] == "a" && !next.contains(&servers[1]), "{next:?}");
        self.host(&next[1]).kill();
        self.host(&next[2]).kill();
        self.host(&next[1])
    }

    /// Boots a server from before the recovery. It must set its old data aside and join the
    /// recovered cluster.
    fn bring_back(&self, host: &Container) {
        host.boot();
        host.sh("rm -rf /run/docker /run/containerd; /usr/local/lib/raptor/boot");
        self.wait_for(2, 3);
        self.wait_for_note(&format!("on {}: its data was replaced", host.name));
    }
}

fn wait_for_hello(host: &Container, command: &str) {
    wait_until(SETTLE_LIMIT, "the service on another host", || {
        let output = host.try_input(&["sh", "-c", command], b"");
        if output.stdout == b"hello\n" { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn swarm_forms_behind_closed_ports_replaces_a_manager_and_recovers_by_command() {
    let cluster = Cluster::start("swarm", &json!({"replace_after_s": 5}), |_| Vec::new());
    cluster.form("live-restore");
    let servers = cluster.wait_for(3, 5);
    let has_ipvs = Path::new("/proc/net/ip_vs").exists();
    assert_eq!(cluster.status()["warnings"].to_string().contains("no IPVS"), !has_ipvs);
    cluster.check_ports(&[2377, 7946], &[4789, 7946]);
    cluster.check_secrets(&["swarm-join-token"]);

    let script = "docker network create --driver overlay --attachable back &&
        docker service create --detach --name web --network back --endpoint-mode dnsrr --no-resolve-image \
            --constraint node.labels.raptor.role==worker web:1 /busybox httpd -f -h / &&
        stat -c %a \"$(dirname \"${DOCKER_HOST#unix://}\")\" && exit 7";
    cluster.connect(&["sh", "-c", script]).run().status(7).stdout_contains("\n700\n");
    let fetch =
        "docker run --rm --network back web:1 /busybox timeout 5 /busybox wget -qO- http://web/";
    wait_for_hello(cluster.host("a"), fetch);

    // If this address is empty, Docker cannot start while there is no route to the manager that
    // invited it.
    let local_address = "jq -r .LocalAddr /var/lib/docker/swarm/docker-state.json";
    assert_ne!(cluster.host("worker").sh(local_address).trim(), "");

    let token = || cluster.host("a").sh("docker swarm join-token --quiet manager");
    let stolen = token();
    cluster.raptor(&["secret", "rotate", "swarm-join-token"]).stdin("new").success();
    wait_until(SETTLE_LIMIT, "a new token", || {
        if token() == stolen { Err("the old one") } else { Ok(()) }
    });
    let worker = cluster.site.destination(cluster.host("worker"));
    let other_type = cluster.site.slave(&["--role", "worker", "--server-type", "docker", &worker]);
    other_type.run().stderr_contains("does not start with live-restore");

    let recover = ["exec", "a", "raptor-swarm", "recover"];
    cluster.raptor(&recover).run().status(3).stderr_contains("nothing was changed");
    cluster.raptor(&recover).args(["--empty"]).run().status(3).stderr_contains("has a leader");

    // An operator creates a new swarm on one manager. The other members must not join that swarm.
    cluster
        .host(&servers[1])
        .sh("docker swarm leave --force; docker swarm init --advertise-addr raptor0");
    cluster.wait_for_note("it leads a new cluster that raptor did not set up");
    cluster.connect(&["docker", "service", "ls"]).success().stdout_contains("web:1");

    cluster.host("worker").sh("docker volume create data");
    cluster.host("a").sh("nft flush chain inet raptor_swarm input");
    wait_until(SETTLE_LIMIT, "the rules, and the record of the volume", || {
        let rules = cluster.host("a").nft("list chain inet raptor_swarm input");
        let plan = cluster.raptor(&["evict", "worker", "--dry-run"]).run();
        let output = format!("{rules} {plan:?}");
        if output.contains("jump peers") && output.contains("volumes of swarm") {
            Ok(())
        } else {
            Err(output)
        }
    });

    let leftover = "the software that the server type swarm installed stays on worker";
    cluster.raptor(&["destroy", "worker", "--dry-run"]).run().stderr_contains(leftover);
    let bundle = cluster.site.sandbox.path().join("bundle.tar.gz");
    cluster.raptor(&["doctor", "a", &format!("--bundle={}", bundle.display())]).run();
    let log = "raptor-doctor/machines/a/modules.log";
    let unpack = cluster.site.sandbox.program("tar").arg("-xzOf").arg(&bundle).arg(log);
    unpack.success().stdout_contains("bootstrapped the cluster");

    let lost = cluster.lose_servers(&servers);
    cluster.wait_for_note("`raptor exec a raptor-swarm recover`");
    cluster.raptor(&recover).success();
    cluster.bring_back(lost);
    cluster.connect(&["docker", "service", "ls"]).success().stdout_contains("web:1");
    wait_for_hello(lost, fetch);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn nomad_forms_behind_closed_ports_replaces_a_server_and_recovers_by_a_setting() {
    let nomad = std::env::var("RAPTOR_TEST_NOMAD").expect("./runtests.sh sets RAPTOR_TEST_NOMAD");
    let sha256 = raptor_sys::files::sha256(std::fs::File::open(&nomad).unwrap()).unwrap();
    let variables = json!({
        "replace_after_s": 5, "recover_after_s": 10, "url": "file:///srv/nomad", "sha256": sha256,
    });
    // One host downloads the Nomad binary, and the others already have it.
    let cluster = Cluster::start("nomad", &variables, |host| {
        let directory = if host == "d" { "/srv" } else { "/usr/local/bin" };
        vec!["--volume".to_owned(), format!("{nomad}:{directory}/nomad:ro")]
    });
    cluster.form("Business Source License");
    let servers = cluster.wait_for(3, 5);
    cluster.check_ports(&[4646, 4647, 4648], &[4648]);
    cluster.check_secrets(&["nomad-token", "nomad-gossip-key", "nomad-ca"]);
    let worker = cluster.host("worker");
    assert_eq!(worker.sh("ls /var/lib/raptor-nomad/private"), "ca.pem\ncert.pem\nkey.pem\nlock\n");
    let names =
        worker.sh("sed /-----/d /var/lib/raptor-nomad/private/cert.pem | base64 -d | tr -cd a-z.");
    assert!(names.contains("client.global.nomad") && !names.contains("server.global"), "{names}");
    assert!(worker.sh("curl -s http://127.0.0.1:4646/v1/nodes").contains("Permission denied"));

    cluster.wait_for_note("a raptor worker is a client (worker)");
    // Only root may serve the port to which tokens are sent.
    let response_from = |user: u32, address: &str| {
        let script = format!(
            "setpriv --reuid {user} busybox httpd -p {address}:4646 -h /image </dev/null >/dev/null 2>&1 &&
            {{ curl --silent --max-time 2 http://{address}:4646/ || true; }}"
        );
        worker.sh(&script)
    };
    assert_eq!([response_from(0, "127.0.0.2"), response_from(65534, "127.0.0.3")], ["hello\n", ""]);

    let job = cluster.site.sandbox.path().join("web.nomad");
    std::fs::write(&job, JOB).unwrap();
    let script =
        format!("test -z \"$NOMAD_TOKEN\" && '{nomad}' job run -detach '{}'", job.display());
    cluster.connect(&["sh", "-c", &script]).success();
    let fetch = |host: &str| format!("curl --silent --max-time 5 http://{host}.raptor:8080/");
    wait_for_hello(cluster.host("a"), &fetch("worker"));

    let lost = cluster.lose_servers(&servers);
    cluster.wait_for_note("it has 1 of 3 servers");
    cluster.bring_back(lost);
    cluster.connect(&[&nomad, "job", "status"]).success().stdout_contains("web");
    wait_for_hello(cluster.host("a"), &fetch(&lost.name));
}
