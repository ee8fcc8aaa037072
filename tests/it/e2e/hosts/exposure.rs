//! Tests which clients can reach a published port. A documentation address range on the hosts'
//! bridge stands in for the internet.

use serde_json::{Value, json};

use crate::e2e::hosts::{CONVERGENCE_LIMIT, Site, WORK_LIMIT, wait_for_agreement};
use crate::e2e::text;
use crate::support::container::Container;
use crate::support::wait::wait_until;

const PUBLIC: &str = "203.0.113.5";
const STRANGER: &str = "203.0.113.9";

const SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my %place = (LocalAddr => '127.0.0.1', LocalPort => $ARGV[0]);
my $datagrams = IO::Socket::INET->new(Proto => 'udp', %place) or die $!;
my $server = IO::Socket::INET->new(Listen => 16, ReuseAddr => 1, %place) or die $!;
if (!fork) {
    while (defined(my $client = $datagrams->recv(my $text, 99))) { $datagrams->send('hello', 0, $client) }
}
while (my $client = $server->accept) {
    while (my $line = <$client>) { last if $line =~ /^\r?\n$/ }
    print $client "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello";
}
"#;

/// A script that prints the ports at which the service responds. Its arguments are the source
/// address and the destination address.
const CLIENT: &str = r#"use IO::Socket::IP;
use IO::Select;
$SIG{PIPE} = 'IGNORE';
for (qw(80/tcp 8080/tcp 8080/udp 8081/tcp 8082/tcp 8083/tcp 8084/tcp)) {
    my ($port, $protocol) = split '/';
    my $socket = IO::Socket::IP->new(LocalHost => $ARGV[0], PeerHost => $ARGV[1], PeerPort => $port,
        Proto => $protocol) or next;
    syswrite($socket, "GET / HTTP/1.1\r\nHost: admin.home.arpa\r\nConnection: close\r\n\r\n") or next;
    my $answer = '';
    while (IO::Select->new($socket)->can_read($protocol eq 'udp' ? 1 : 15)) {
        last if !sysread($socket, $answer, 999, length $answer) || $answer =~ /hello/;
    }
    print "$_ " if $answer =~ /hello/;
}
"#;

const FILE: &str = "services:
  web:
    provider: {type: process, options: {command: 'perl server.pl $$PORT', files: [server.pl]}}
    x-machines: [nas]
    x-ports: ['admin.home.arpa:8000/http']
    ports:
      - 8080:8000
      - 8080:8000/udp
      - {target: 8000, published: 8081, x-scope: mesh}
      - {target: 8000, published: 8082, mode: host}
      - {target: 8000, published: 8083, x-machines: [vps], x-scope: private}
      - NAS:8084:8000
";

/// Waits until exactly the `expected` ports respond when `client` connects from the address `from`
/// to the address `to`.
#[track_caller]
fn wait_for_ports(client: &Container, from: &str, to: &str, expected: &str) {
    wait_until(CONVERGENCE_LIMIT, &format!("{expected:?} from {from} at {to}"), || {
        let found = client.input(&["perl", "-", from, to], CLIENT.as_bytes());
        if found.trim() == expected { Ok(()) } else { Err(found) }
    });
}

fn raptor_json(host: &Container, command: &str) -> Value {
    serde_json::from_str(&host.sh(&format!("raptor -o json {command}"))).unwrap()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ports_stay_closed_on_a_new_public_address_until_the_operator_consents() {
    let site = Site::new();
    let privileges = ["--cap-add", "NET_ADMIN", "--device", "/dev/net/tun"];
    let hosts = ["nas", "vps", "other"].map(|name| {
        let host = Container::start_with(name, &site.network, &site.key, &privileges);
        host.sh("ip route add 203.0.113.0/24 dev eth0");
        host
    });
    let [nas, vps, other] = &hosts;
    let [nas_address, vps_address, neighbour] =
        &hosts.each_ref().map(|host| host.address(&site.network));
    other.sh(&format!("ip address add {STRANGER}/32 dev eth0"));
    site.slave(&[&site.destination(nas), &site.destination(vps)]).success();
    wait_for_agreement(&[nas, vps], 2);
    nas.input(&["sh", "-c", "mkdir /shop && cat >/shop/server.pl"], SERVER.as_bytes());
    nas.input(
        &["sh", "-c", "cat >/shop/compose.yaml"],
        FILE.replace("NAS", nas_address).as_bytes(),
    );
    nas.sh("raptor deploy /shop/compose.yaml");

    wait_for_ports(other, neighbour, vps_address, "80/tcp 8080/tcp 8080/udp 8083/tcp");
    // Connect as if a router forwarded the ports. The private host name must not be served to the
    // internet.
    wait_for_ports(other, STRANGER, nas_address, "8080/tcp 8080/udp 8082/tcp 8084/tcp");
    let members = raptor_json(nas, "members");
    let [nas_mesh_address, vps_mesh_address] = [0, 1].map(|index| text(&members[index]["address"]));
    wait_for_ports(
        nas,
        &nas_mesh_address,
        &vps_mesh_address,
        "80/tcp 8080/tcp 8080/udp 8081/tcp 8083/tcp",
    );

    vps.sh(&format!("ip address add {PUBLIC}/32 dev eth0"));
    wait_until(WORK_LIMIT, "the closed ports in `services`", || {
        let web = raptor_json(nas, "services")[0].clone();
        let mut open = web["open"].as_array().unwrap().iter();
        let closed = open.find(|port| port["awaits_consent"] == true).ok_or(web.to_string())?;
        assert_eq!(closed["members"], json!(["vps"]));
        assert_eq!(closed["public_addresses"], json!([PUBLIC]));
        assert_eq!(web["note"], "", "nobody misses the address that only nas has");
        assert!(!web["published"].to_string().contains(PUBLIC), "{web}");
        Ok::<_, String>(())
    });
    wait_for_ports(other, STRANGER, PUBLIC, "");
    // The neighbour may now be another customer of the provider.
    wait_for_ports(other, neighbour, vps_address, "80/tcp 8083/tcp");
    // Connect to the private address, as if through a cloud provider's NAT.
    wait_for_ports(other, STRANGER, vps_address, "");
    wait_until(WORK_LIMIT, "the question in the plan", || {
        let plan = raptor_json(nas, "deploy --dry-run /shop/compose.yaml");
        let expected = json!([format!("web 8080/tcp, 8080/udp on vps ({PUBLIC})")]);
        if plan["needs_consent"] == expected { Ok(()) } else { Err(plan.to_string()) }
    });
    let refused = nas.try_input(&["raptor", "deploy", "/shop/compose.yaml"], b"");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--yes"), "{refused:?}");
    assert!(!refused.status.success());

    nas.sh("raptor deploy --yes /shop/compose.yaml");
    wait_for_ports(other, STRANGER, PUBLIC, "80/tcp 8080/tcp 8080/udp");
    assert_eq!(raptor_json(nas, "deploy /shop/compose.yaml")["result"], "already_deployed");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn deploy_and_doctor_name_the_port_that_a_firewall_blocks() {
    let site = Site::new();
    let privileges = ["--cap-add", "NET_ADMIN", "--device", "/dev/net/tun"];
    let nas = Container::start_with("nas", &site.network, &site.key, &privileges);
    nas.sh("iptables -A INPUT -p tcp --dport 8082 -j DROP");
    site.slave(&[&site.destination(&nas)]).success();

    let project = site.sandbox.path().join("shop");
    let file = "services:
  web:
    provider: {type: process, options: {command: 'perl server.pl $$PORT', files: [server.pl]}}
    ports: ['8080:8000', '8082:8000']
";
    std::fs::create_dir(&project).unwrap();
    std::fs::write(project.join("server.pl"), SERVER).unwrap();
    std::fs::write(project.join("compose.yaml"), file).unwrap();

    let warning = format!("nas publishes {}:8082, which", nas.address(&site.network));
    let raptor = |command: &str| site.sandbox.raptor([command]).limit(WORK_LIMIT);
    let deployed = raptor("deploy").current_dir(&project).success();
    deployed.stderr_contains("open to all, unless a firewall blocks it").stderr_contains(&warning);
    raptor("doctor").run().stdout_contains(&warning);

    nas.sh("iptables -D INPUT -p tcp --dport 8082 -j DROP");
    let report = raptor("doctor").run().stdout;
    assert!(!report.contains("nas publishes"), "{report}");
}
