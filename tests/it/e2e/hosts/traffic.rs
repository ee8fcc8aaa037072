//! Tests containers on two machines with separate Docker engines: which client addresses they see,
//! and how they reach each other.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use crate::e2e::hosts::images::{add, host, site};
use crate::e2e::hosts::{Site, WORK_LIMIT};
use crate::support::container::Container;
use crate::support::docker::small_image;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// The script that serves as both server and client. The comparison with Compose uses it too.
const NET: &str = include_str!("../../../compose/net.pl");

/// The services of the app `net`. The first network of `far` is internal, and `far` also listens on
/// ports that the file does not list.
const APP: &str = "
  far:
    <<: *base
    hostname: distant
    x-raptor: {cloud_metadata: true}
    environment: {WORD: far}
    ports:
      - 8080:8000
      - 8080:8000/udp
      - {published: 8081, target: 40000, mode: host}
      - {published: 8082, target: 8000, x-machines: [one]}
    networks: {back: {aliases: [behind]}, default: {}}
    x-machines: [two]
  near: {<<: *base, environment: {WORD: near}, networks: [default, front], x-machines: [one]}
  apart:
    <<: *base
    networks: [back]
    volumes: ['./net.pl:/net.pl:ro', '/:/host:ro']
    x-machines: [one]
networks: {back: {internal: true}, front: {name: front}}
";

/// The services of a second app, which is deployed when `near` is already running.
const LATER_APP: &str = "
  wiki: {<<: *base, environment: {WORD: wiki}, networks: [front], x-machines: [two]}
  direct: {<<: *base, network_mode: host, ports: ['8126:8125/udp'], x-machines: [one]}
networks: {front: {external: true}}
";

/// A script that queries Docker's name server through a single socket, as nginx does. The argument
/// `docker` stands for the container's own host name.
const RESOLVE: &str = r"
use IO::Socket::INET; alarm 20;
my $server = IO::Socket::INET->new(PeerAddr => '127.0.0.11:53', Proto => 'udp');
print join ', ', map {
    my $name = $_ eq 'docker' ? $ENV{HOSTNAME} : $_;
    $server->send(pack 'n6 C/a C n2', 7, 256, 1, 0, 0, 0, $name, 0, 1, 1);
    $server->recv(my $answer, 512);
    $_ eq 'docker' ? (unpack('x6 n', $answer) ? 'from Docker' : 'none')
        : substr($answer, -4) eq gethostbyname($name) ? 'as in hosts' : 'wrong'
} @ARGV";

fn mesh_ipv4(host: &Container) -> String {
    let line = host.sh("ip -4 -o address show raptor0");
    line.split(['/', ' ']).skip_while(|word| *word != "inet").nth(1).unwrap().to_owned()
}

fn deploy(site: &Site, name: &str, services: &str) {
    let directory = site.sandbox.path().join(name);
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("net.pl"), NET).unwrap();
    let file = format!(
        "x-base: &base
  image: {}
  command: perl /net.pl serve 8000 40000 8000/udp 8125/udp
  volumes: ['./net.pl:/net.pl:ro']
  stop_grace_period: 0s
  dns: 127.0.0.1
services:{services}",
        small_image()
    );
    fs::write(directory.join("compose.yaml"), file).unwrap();
    let deploy = site.sandbox.raptor(["deploy", "--yes"]).arg(directory.join("compose.yaml"));
    deploy.limit(WORK_LIMIT).success();
}

/// Connects to `host` over TCP and over UDP. For each protocol, returns our own address and the
/// client address that the task saw.
fn addresses(host: &str) -> Result<[(String, String); 2], std::io::Error> {
    let mut stream = TcpStream::connect((host, 8080))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"peer\n")?;
    let mut seen = String::new();
    stream.read_to_string(&mut seen)?;
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    let mut buffer = [0; 100];
    socket.connect((host, 8080))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send(b"peer\n")?;
    let length = socket.recv(&mut buffer)?;
    let both = [
        (stream.local_addr()?, seen),
        (socket.local_addr()?, String::from_utf8_lossy(&buffer[..length]).into()),
    ];
    Ok(both.map(|(own, seen)| (own.ip().to_string(), seen.trim().to_owned())))
}

fn check_client_addresses(site: &Site, hosts: [&Container; 2]) {
    for host in hosts {
        let address = host.address(&site.network);
        for (own, seen) in wait_until(CONVERGENCE_LIMIT, "both answers", || addresses(&address)) {
            assert_eq!(seen, own, "through {}", host.name);
        }
    }
}

fn perl(site: &Site, service: &str, arguments: &[&str]) -> String {
    let exec = site.sandbox.raptor(["service", "exec", service, "--", "perl"]);
    exec.args(arguments).success().stdout.trim().to_owned()
}

/// Checks each case of the form (client service, host name, port, expected response).
fn check_responses(site: &Site, cases: &[(&str, &str, &str, &str)]) {
    for (from, name, port, response) in cases {
        let got = perl(site, from, &["/net.pl", "ask", name, port]);
        assert_eq!(got, *response, "{from} to {name}:{port}");
    }
}

/// Checks that a forged datagram is dropped. A stranger uses `one` as its router, and sends a
/// datagram to `far` from a container's address.
fn check_forged_container_address(site: &Site, one: &Container, stranger: &Container) {
    let far = perl(site, "net/near", &["-MSocket", "-e", "print inet_ntoa(inet_aton('far'))"]);
    let [first, second, ..] = far.parse::<Ipv4Addr>().unwrap().octets();
    let forged = format!("{first}.{second}.0.99");
    let router = one.address(&site.network);
    let send = |to: &str, from: &str| {
        format!("IO::Socket::INET->new(PeerAddr => '{to}', Proto => 'udp', {from})->send(1) or die")
    };
    stranger.sh(&format!("ip address add {forged}/32 dev lo; ip route add {far} via {router}"));
    let forging = send(&format!("{far}:4369"), &format!("LocalAddr => '{forged}'"));
    stranger.input(&["perl", "-MIO::Socket::INET", "-e", &forging], b"");
    stranger.sh(&format!("ip address delete {forged}/32 dev lo; ip route delete {far}"));
    perl(site, "net/near", &["-MIO::Socket::INET", "-e", &send("far:8738", "")]);
    // The gateway opens a port when the first datagram for it arrives. Linux lists ports in
    // hexadecimal, so 8738 is 2222 and 4369 is 1111.
    let ports = wait_until(CONVERGENCE_LIMIT, "the port of the honest datagram", || {
        let ports = one.sh("for it in /run/netns/*; do nsenter --net=$it cat /proc/net/udp; done");
        if ports.contains(":2222 ") { Ok(ports) } else { Err(ports) }
    });
    assert!(!ports.contains(":1111 "), "{ports}");
}

/// Checks that only a service that opts in can reach the cloud metadata address. `one` plays the
/// metadata server for `two`. `far` opts in, and `wiki`, on the same machine, does not.
fn check_cloud_metadata(site: &Site, one: &Container, two: &Container) {
    const METADATA: &str = "169.254.169.254";
    let request =
        |service: &str, port: &str| perl(site, service, &["/net.pl", "ask", METADATA, port]);
    // The service `direct` listens in the host network of `one`, so it responds at this address.
    one.sh(&format!("ip address add {METADATA}/32 dev lo"));
    two.sh(&format!("ip route add {METADATA} via {}", one.address(&site.network)));
    assert_eq!(request("net/far", "8000"), "port 8000");
    assert_eq!(request("later/wiki", "8000"), "no answer");
    one.sh(&format!(
        "cat >/tmp/net.pl <<'END'\n{NET}END\nperl /tmp/net.pl serve 53 >/dev/null 2>&1 &"
    ));
    wait_until(CONVERGENCE_LIMIT, "the cloud's name server", || {
        let response = request("later/wiki", "53");
        if response == "port 53" { Ok(()) } else { Err(response) }
    });
    two.nft("delete table ip raptor_metadata");
    wait_until(CONVERGENCE_LIMIT, "the rules after a flush", || {
        let response = request("later/wiki", "8000");
        if response == "no answer" { Ok(()) } else { Err(response) }
    });
}

/// A script that pipelines two requests and prints the number of responses. After rejecting a
/// request for a stream, the agent must not read the next request.
const PIPELINE: &str = r#"use IO::Socket::UNIX; alarm 60;
my $agent = IO::Socket::UNIX->new(Peer => '/var/lib/raptor/agent/agent.sock') or die $!;
print $agent "GET /v1/gateways/none HTTP/1.1\r\nhost: raptor\r\nconnection: upgrade, close\r\n",
    "upgrade: raptor-stream\r\n\r\nGET /v1/status HTTP/1.1\r\nhost: raptor\r\n\r\n";
print scalar grep m{HTTP/1.1 \d}, <$agent>;
"#;

fn check_gateway_privileges(site: &Site, one: &Container, two: &Container) {
    let process = |pattern: &str| {
        let found = one.sh(&format!("grep -la '{pattern}' /proc/[0-9]*/cmdline | cut -d/ -f3"));
        found.trim().to_owned()
    };
    let gateway = process("agent.gatewa[y]");
    let privileges = one.sh(&format!(
        "grep -hE '^(Uid|Gid|CapPrm|NoNewPrivs)' /proc/{gateway}/task/*/status | sort -u | tr -s '\\t' ' '"
    ));
    let id = "65529 65529 65529 65529";
    assert_eq!(
        privileges,
        format!("CapPrm: 0000000000001400\nGid: {id}\nNoNewPrivs: 1\nUid: {id}\n")
    );
    assert_eq!(one.input(&["perl", "-"], PIPELINE.as_bytes()), "1");
    one.sh(&format!("kill -9 {}", process("gateway-helpe[r]")));
    wait_until(CONVERGENCE_LIMIT, "a gateway with a helper", || {
        let found = process("agent.gatewa[y]");
        if found.is_empty() || found.contains(&gateway) { Err(found) } else { Ok(()) }
    });
    check_client_addresses(site, [two, one]);
}

/// Deploys both apps, and checks everything that must work both with and without `raptor0`.
fn deploy_and_check(site: &Site, one: &Container, two: &Container) {
    add(site, &[one, two]);
    deploy(site, "net", APP);
    deploy(site, "later", LATER_APP);
    check_client_addresses(site, [two, one]);
    // Delete raptor's rules, as a firewall reload would.
    two.nft("delete table ip raptor_gateway");
    two.sh("ip rule delete priority 89");
    check_client_addresses(site, [two, one]);

    check_responses(
        site,
        &[
            ("net/near", "far", "40000", "far 40000"),
            ("net/near", "far", "8125/udp", "far 8125"),
            ("net/far", "near", "8000/udp", "near 8000"),
            ("net/apart", "far", "8000", "far 8000"),
            ("net/apart", "near", "8000", "no answer"),
            ("later/wiki", "near", "8000", "near 8000"),
            ("later/wiki", "far", "8000", "no answer"),
            ("net/near", "wiki", "8000", "wiki 8000"),
            ("net/near", "wiki.front", "8000", "wiki 8000"),
            ("net/near", "distant", "8000", "far 8000"),
            ("net/apart", "behind.net_back", "8000", "far 8000"),
            ("net/near", "behind", "8000", "no answer"),
            ("later/wiki", &one.address(&site.network), "8126/udp", "port 8125"),
        ],
    );
    let found = perl(site, "net/near", &["-e", RESOLVE, "far", "docker", "WIKI", "far"]);
    assert_eq!(found, "as in hosts, from Docker, as in hosts, as in hosts");
    // Scripts wait for a database by connecting to its port, so a closed port must refuse the
    // connection.
    let probe = "IO::Socket::INET->new(PeerAddr => 'far:5432', Timeout => 5) or print $!";
    assert_eq!(perl(site, "net/near", &["-MIO::Socket::INET", "-e", probe]), "Connection refused");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn containers_see_their_clients_and_reach_each_other_over_streams() {
    let site = site();
    let one = host(&site, "one");
    let two = host(&site, "two");
    deploy_and_check(&site, &one, &two);
    check_forged_container_address(&site, &one, &two);
    check_cloud_metadata(&site, &one, &two);
    check_gateway_privileges(&site, &one, &two);
    let list =
        "print for glob '/host/var/lib/raptor /host/var/lib/raptor/*'; -d '/host/etc' or die";
    assert_eq!(perl(&site, "net/apart", &["-e", list]), "/host/var/lib/raptor");
    // Detach raptor's interfaces from their bridges, as happens when the bridges are recreated.
    one.sh("cd /sys/class/net; for it in rp-*; do ip link set $it nomaster; done");
    wait_until(CONVERGENCE_LIMIT, "an answer after the repair", || {
        let response = perl(&site, "net/near", &["/net.pl", "ask", "far", "8000"]);
        if response == "far 8000" { Ok(()) } else { Err(response) }
    });

    // Write the file that the `firewall` module would write.
    two.sh(
        "mkdir -p /etc/nftables.d; echo 'tcp dport { 8080 } accept' >/etc/nftables.d/raptor.nft",
    );
    wait_until(CONVERGENCE_LIMIT, "the warning of blocked ports", || {
        let status = site.sandbox.raptor(["status"]).run().stdout;
        let warning = "the firewall of two blocks ports of net: 8080/udp, 8081/tcp";
        if status.contains(warning) { Ok(()) } else { Err(status) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn containers_see_their_clients_and_reach_each_other_and_open_ports_over_raptor0() {
    let site = site();
    let one = host(&site, "one");
    let two = host(&site, "two");
    for host in [&one, &two] {
        host.sh("mkdir -p /dev/net; mknod /dev/net/tun c 10 200");
    }
    deploy_and_check(&site, &one, &two);

    let mesh = [&one, &two].map(mesh_ipv4);
    two.sh(&format!(
        "cat >/tmp/net.pl <<'END'\n{NET}END\nperl /tmp/net.pl serve 8082 >/dev/null 2>&1 &"
    ));
    wait_until(CONVERGENCE_LIMIT, "the member's own program", || {
        let response = two.sh(&format!("perl /tmp/net.pl ask {} 8082", mesh[1]));
        if response.contains("8082") { Ok(()) } else { Err(response) }
    });
    check_responses(
        &site,
        &[
            ("net/near", &mesh[1], "8080", "far 8000"),
            ("net/near", &mesh[1], "8081", "far 40000"),
            ("later/wiki", &mesh[0], "8082", "far 8000"),
            // The other member does not publish this port, and one of its own processes listens
            // there.
            ("net/near", &mesh[1], "8082", "no answer"),
        ],
    );

    let firewall = include_str!("../../../../provisioning/firewall/rules.sh");
    let variables =
        "ssh_ports=22 tcp_ports= udp_ports= RAPTOR_INTERFACE=raptor0 RAPTOR_MESH_PORT=4863";
    one.nft(&one.sh(&format!("{variables}\n{firewall}")));
    check_responses(&site, &[("net/near", &mesh[0], "8082", "far 8000")]);
}
