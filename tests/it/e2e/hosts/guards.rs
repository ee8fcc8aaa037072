//! Tests the guards that hold by default: `DOCKER-USER` rules, the limits on workers and on process
//! services, and the fencing of a host whose data has been recovered elsewhere.

use crate::e2e::hosts::{
    CONVERGENCE_LIMIT, Site, WORK_LIMIT, members_seen_by, text, wait_for_agreement,
};
use crate::support::container::Container;
use crate::support::wait::wait_until;

const NETWORK_RIGHTS: [&str; 6] = [
    "--cap-add",
    "NET_ADMIN",
    "--device",
    "/dev/net/tun",
    "--sysctl",
    "net.ipv6.conf.all.disable_ipv6=0",
];

/// A web server that responds with `hello`. Its arguments are a port and an address. Without a
/// valid port, it picks a free port.
const SERVER: &str = r#"use IO::Socket::IP;
$SIG{PIPE} = 'IGNORE';
my %place = (LocalPort => int $ARGV[0], LocalHost => $ARGV[1] // '127.0.0.1');
my $server = IO::Socket::IP->new(Listen => 16, ReuseAddr => 1, V6Only => 0, %place) or die $!;
while (my $client = $server->accept) {
    while (my $line = <$client>) { last if $line =~ /^\r?\n$/ }
    print $client "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello";
}
"#;

/// The `provider` of a service that runs [`SERVER`].
const PROVIDER: &str =
    "{type: process, options: {command: 'perl server.pl $$PORT', files: [server.pl]}}";

fn start_host(site: &Site, name: &str) -> Container {
    let host = Container::start_with(name, &site.network, &site.key, &NETWORK_RIGHTS);
    host.input(&["sh", "-c", "mkdir /shop && cat >/shop/server.pl"], SERVER.as_bytes());
    host
}

fn deploy(host: &Container, file: &str) {
    host.input(
        &["sh", "-c", "cat >/shop/compose.yaml"],
        file.replace("PROVIDER", PROVIDER).as_bytes(),
    );
    host.sh("raptor deploy --yes /shop/compose.yaml");
}

/// Runs [`SERVER`] on `host`, outside raptor.
fn start_server(host: &Container, port: u16, address: &str) {
    host.sh(&format!("perl /shop/server.pl {port} {address} >/dev/null 2>&1 </dev/null &"));
}

fn fetch_command(endpoint: &str) -> String {
    format!("curl --silent --noproxy \"*\" --max-time 3 http://{endpoint}/ || true")
}

fn reaches(client: &Container, endpoint: &str) -> bool {
    client.sh(&fetch_command(endpoint)) == "hello"
}

#[track_caller]
fn wait_for_access(client: &Container, endpoint: &str, expected: bool) {
    wait_until(
        CONVERGENCE_LIMIT,
        &format!("access of {} to {endpoint}: {expected}", client.name),
        || {
            if reaches(client, endpoint) == expected { Ok(()) } else { Err("the opposite") }
        },
    );
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn port_that_docker_user_closes_stays_closed_on_every_member() {
    let site = Site::new();
    let [a, b, office, stranger] =
        ["a", "b", "office", "stranger"].map(|name| start_host(&site, name));
    let [at_a, at_b] = [&a, &b].map(|host| format!("{}:8080", host.address(&site.network)));
    let office_address = office.address(&site.network);
    a.sh(&format!(
        "iptables -N DOCKER-USER
         iptables -A DOCKER-USER -i eth0 ! -s {office_address} -p tcp --dport 8000 -j DROP"
    ));
    site.slave(&[&site.destination(&a), &site.destination(&b)]).success();
    wait_for_agreement(&[&a, &b], 2);

    let file = "services: {web: {provider: PROVIDER, ports: ['8080:8000'], x-machines: [a]}}";
    deploy(&b, file);
    for endpoint in [&at_a, &at_b] {
        wait_for_access(&office, endpoint, true);
        assert!(!reaches(&stranger, endpoint), "{endpoint}");
    }
    assert!(reaches(&a, "127.0.0.1:8080") && reaches(&a, &at_a));

    // The rules follow the service.
    deploy(&b, &file.replace("[a]", "[b]"));
    wait_for_access(&office, &at_b, true);
    assert!(!reaches(&stranger, &at_b));

    // They also outlive an eviction and a new admission of their member.
    a.sh("raptor agent stop");
    site.sandbox.raptor(["evict", "a", "--force", "--yes"]).limit(WORK_LIMIT).success();
    site.slave(&[&site.destination(&a)]).success();
    wait_for_agreement(&[&a, &b], 2);
    wait_for_access(&office, &at_a, true);
    assert!(!reaches(&stranger, &at_a) && !reaches(&stranger, &at_b));

    a.sh("iptables -F DOCKER-USER");
    wait_for_access(&stranger, &at_b, true);

    // A later rule that raptor does not understand closes the port, and is reported.
    b.sh("iptables -N DOCKER-USER; iptables -A DOCKER-USER -m mark --mark 7 -j DROP");
    wait_for_access(&office, &at_a, false);
    wait_until(CONVERGENCE_LIMIT, "the warning", || {
        let status = a.sh("raptor status 2>&1 || true");
        if status.contains("--mark 0x7") { Ok(()) } else { Err(status) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn rules_of_a_lost_cluster_apply_after_a_restore_until_they_are_dropped() {
    let site = Site::new();
    let [old, new, stranger] = ["old", "new", "stranger"].map(|name| start_host(&site, name));
    old.sh("iptables -N DOCKER-USER; iptables -A DOCKER-USER -p tcp --dport 8000 -j DROP");
    site.slave(&[&site.destination(&old)]).success();
    let file = "services: {web: {provider: PROVIDER, ports: ['8080:8000']}}";
    deploy(&old, file);
    wait_until(CONVERGENCE_LIMIT, "the record of the rules", || {
        let document = old.sh("curl -s --unix-socket /var/lib/raptor/agent/agent.sock http://agent/v1/document?sections=members");
        if document.contains("shop/web") { Ok(()) } else { Err(document) }
    });
    let target = site.sandbox.path().join("target");
    site.sandbox.raptor(["backup"]).arg(&target).success();
    site.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();

    site.sandbox.raptor(["restore", "--yes"]).arg(&target).limit(WORK_LIMIT).success();
    site.slave(&[&site.destination(&new)]).success();
    site.sandbox.raptor(["drain", "local-1", "--yes"]).limit(WORK_LIMIT).success();
    let endpoint = format!("{}:8080", new.address(&site.network));
    wait_for_access(&new, &endpoint, true);
    assert!(!reaches(&stranger, &endpoint));
    let status = || new.sh("raptor status 2>&1 || true");
    assert!(status().contains("rules of the former member old still restrict"), "{}", status());

    deploy(&new, file);
    let plan = new.sh("raptor deploy --dry-run --allow-firewall-bypass /shop/compose.yaml 2>&1");
    assert!(plan.contains("would drop the DOCKER-USER rules of former members"), "{plan}");
    assert!(!reaches(&stranger, &endpoint));
    new.sh("raptor deploy --yes --allow-firewall-bypass /shop/compose.yaml");
    wait_for_access(&stranger, &endpoint, true);
    assert!(!status().contains("former member old"), "{}", status());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn worker_reaches_only_the_granted_ports_on_the_mesh_and_in_the_lan() {
    let site = Site::new();
    let [full, other, worker] = ["full", "other", "worker"].map(|name| start_host(&site, name));
    for (index, host) in [&full, &other, &worker].into_iter().enumerate() {
        host.sh(&format!("ip address add fe80::{}/64 dev eth0 nodad", index + 1));
    }
    site.slave(&[&site.destination(&full), &site.destination(&other)]).success();
    site.slave(&["--role", "worker", &site.destination(&worker)]).success();
    wait_for_agreement(&[&full, &other, &worker], 3);
    let members = members_seen_by(&full).unwrap();
    let addresses = |index: usize| {
        [text(&members[index]["ipv4"]), format!("[{}]", text(&members[index]["address"]))]
    };

    start_server(&full, 5432, "::");
    start_server(&worker, 5432, "::");
    for address in addresses(0) {
        wait_for_access(&other, &format!("{address}:5432"), true);
        assert!(!reaches(&worker, &format!("{address}:5432")), "{address}");
    }
    wait_for_access(&full, &format!("{}:5432", addresses(2)[0]), true);

    deploy(
        &full,
        "services:
  job: {provider: PROVIDER, x-machines: [worker]}
  api: {provider: PROVIDER, x-machines: [full], ports: ['8081:8000'], x-raptor: {ingress_workers: true}}
  db: {provider: PROVIDER, x-machines: [full], ports: ['8082:8000'], networks: [back]}
  vault:
    provider: PROVIDER
    x-machines: [full]
    ports:
      - {published: 8083, target: 8000, x-scope: mesh}
      - {published: 8084, target: 8000, x-scope: public}
    networks: [back]
networks: {back: }",
    );

    let lan = full.address(&site.network);
    wait_for_access(&worker, &format!("{lan}:8081"), true);
    wait_for_access(&worker, &format!("{lan}:8084"), true);
    wait_for_access(&other, &format!("{lan}:8082"), true);
    wait_for_access(&full, &format!("{}:8082", other.address(&site.network)), true);
    for member in [&full, &other] {
        assert!(!reaches(&worker, &format!("{}:8082", member.address(&site.network))));
    }
    wait_for_access(&other, "[fe80::1%25eth0]:8082", true);
    wait_for_access(&worker, "[fe80::1%25eth0]:8081", true);
    assert!(!reaches(&worker, "[fe80::1%25eth0]:8082"));
    wait_for_access(&other, &format!("{}:8083", addresses(0)[0]), true);
    assert!(!reaches(&worker, &format!("{lan}:8083")));
    assert!(!reaches(&worker, &format!("{}:8083", addresses(0)[0])));

    for address in addresses(0) {
        wait_for_access(&worker, &format!("{address}:8081"), true);
        wait_for_access(&other, &format!("{address}:8082"), true);
        assert!(!reaches(&worker, &format!("{address}:8082")), "{address}");
    }
    wait_for_access(&worker, "127.0.0.1:8081", true);

    // The worker's gateway connects to the other gateway directly, which is faster than a stream.
    let gateway_ports = full.sh("ss -Hltn | grep -o '198[.0-9]*:[0-9]*' | grep -v ':53$'");
    let connect = "exit !IO::Socket::IP->new(PeerAddr => shift, Timeout => 3)";
    worker.input(&["perl", "-MIO::Socket::IP", "-e", connect, gateway_ports.trim()], b"");

    // A member that starts while the worker's agent is stopped still knows the worker.
    worker.sh("raptor agent stop");
    full.sh("raptor agent stop && raptor agent start");
    deploy(&full, "services: {db: {provider: PROVIDER, x-machines: [full], ports: ['8085:8000']}}");
    wait_for_access(&other, &format!("{lan}:8085"), true);
    assert!(!reaches(&worker, &format!("{lan}:8085")));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn worker_reaches_only_the_granted_ports_on_an_external_network() {
    let site = Site::new();
    let [full, other, worker] = ["full", "other", "worker"].map(|name| start_host(&site, name));
    site.slave(&[&site.destination(&full), &site.destination(&other)]).success();
    site.slave(&["--role", "worker", &site.destination(&worker)]).success();
    wait_for_agreement(&[&full, &other, &worker], 3);

    full.sh(r#"raptor config set --yes mesh '{"engine": "external", "network": "eth0"}'"#);
    for host in [&full, &other, &worker] {
        wait_until(2 * CONVERGENCE_LIMIT, "an agent without raptor0", || {
            let devices = host.sh("raptor agent stop; raptor agent start; ls /sys/class/net");
            if devices.contains("raptor0") { Err(devices) } else { Ok(()) }
        });
    }
    wait_for_agreement(&[&full, &other, &worker], 3);

    start_server(&full, 5432, "::");
    deploy(
        &full,
        "services:
  job: {provider: PROVIDER, x-machines: [worker]}
  api: {provider: PROVIDER, x-machines: [full], ports: ['8081:8000'], x-raptor: {ingress_workers: true}}
  db: {provider: PROVIDER, x-machines: [full], ports: ['8082:8000'], networks: [back]}
networks: {back: }",
    );
    let [granted, private, daemon] =
        [8081, 8082, 5432].map(|port| format!("{}:{port}", full.address(&site.network)));
    wait_for_access(&worker, &granted, true);
    wait_for_access(&worker, "127.0.0.1:8081", true);
    for endpoint in [&private, &daemon] {
        wait_for_access(&other, endpoint, true);
        assert!(!reaches(&worker, endpoint), "{endpoint}");
    }

    // Unlike `raptor0`, the network stays up without the agent.
    full.sh("raptor agent stop");
    assert!(reaches(&other, &daemon) && !reaches(&worker, &daemon));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn process_services_are_kept_from_each_other_and_from_the_metadata_service() {
    let site = Site::new();
    let host = start_host(&site, "box");
    // The mock has the service's address on the container's own loopback interface.
    host.sh("ip address add 169.254.169.254/32 dev lo; echo k >/shop/key");
    start_server(&host, 80, "169.254.169.254");
    wait_for_access(&host, "169.254.169.254", true);
    site.slave(&[&site.destination(&host)]).success();

    let file = "services:
  web: {provider: PROVIDER, volumes: ['data:data'], secrets: [key], user: nobody}
  cloud: {provider: PROVIDER, x-raptor: {cloud_metadata: true}}
  MORE
volumes: {data: , own: }
secrets: {key: {file: key}}";
    let run = |service: &str, script: &str| {
        host.sh(&format!("raptor service exec shop/{service} -- sh -c '{script}'"))
    };
    deploy(&host, &file.replace("MORE", ""));
    run("web", "umask 077; mkdir data/old; echo 1 >data/old/log");
    assert_eq!(run("web", &fetch_command("169.254.169.254")), "");

    let more = "backup: {provider: PROVIDER, volumes: ['data:data']}\n  other: {provider: PROVIDER, volumes: ['own:own']}";
    host.sh("raptor service stop --yes shop/web");
    deploy(&host, &file.replace(", user: nobody", "").replace("MORE", more));
    host.sh("raptor service start --yes shop/web");
    assert!(run("web", "id -un").starts_with("raptor-task-"));
    run("web", "echo 2 >>data/old/log");
    assert_eq!(run("backup", "echo 3 >>data/old/log; cat data/old/log"), "1\n2\n3\n");

    let private = run(
        "web",
        "echo $CREDENTIALS_DIRECTORY/key $PWD $(realpath data); test -r $CREDENTIALS_DIRECTORY/key",
    );
    let readable =
        format!("for path in {}; do if test -r $path; then echo $path; fi; done", private.trim());
    assert_eq!(run("other", &readable), "");
    assert_eq!(run("other", &fetch_command("169.254.169.254")), "");
    assert_eq!(run("cloud", &fetch_command("169.254.169.254")), "hello");

    site.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert_eq!(host.sh("grep raptor /etc/passwd /etc/group || true"), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn host_that_is_cut_off_stops_serving_after_a_recovery_and_an_eviction() {
    let site = Site::new();
    let [a, b, old] = ["a", "b", "old"].map(|name| start_host(&site, name));
    site.slave(&[&site.destination(&a), &site.destination(&b), &site.destination(&old)]).success();
    wait_for_agreement(&[&a, &b, &old], 3);
    deploy(
        &a,
        "services:
  db: {provider: PROVIDER, x-machines: [old], ports: ['8080:8000'], volumes: ['data:data']}
  web: {provider: PROVIDER, x-machines: [old], ports: ['8081:8000']}
  direct-db:
    provider: {type: process, options: {command: 'perl server.pl 8090 0.0.0.0', files: [server.pl]}}
    x-machines: [old]
    volumes: ['more:more']
  direct-web:
    provider: {type: process, options: {command: 'perl server.pl 8091 0.0.0.0', files: [server.pl]}}
    x-machines: [old]
volumes: {data: , more: }",
    );
    a.sh("raptor volume snapshot shop_data; raptor volume snapshot shop_more");
    // No gateway stands in front of the last two ports.
    let [db, web, direct_db, direct_web] =
        [8080, 8081, 8090, 8091].map(|port| format!("{}:{port}", old.address(&site.network)));

    // The mesh uses UDP, so SSH still works.
    old.sh("iptables -A INPUT -i eth0 -p udp -j DROP; iptables -A OUTPUT -o eth0 -p udp -j DROP");
    for host in [&a, &b] {
        wait_until(2 * CONVERGENCE_LIMIT, "the failure", || {
            let members = members_seen_by(host)?;
            if members[2]["status"] == "failed" { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }
    for endpoint in [&db, &web, &direct_db, &direct_web] {
        assert!(reaches(&a, endpoint), "a partition alone must not close {endpoint}");
    }

    let raptor = |arguments: &[&str]| {
        site.sandbox.raptor(arguments).arg("--yes").limit(WORK_LIMIT).success()
    };
    raptor(&["volume", "recover", "shop_data"])
        .stderr_contains("old no longer serves its old data");
    assert!(!reaches(&a, &db));
    assert!(!reaches(&a, &direct_db));

    // A new agent does not bring the routes back.
    old.sh("raptor agent stop; raptor agent start");
    wait_for_access(&a, &web, true);
    assert!(!reaches(&a, &db));
    assert!(!reaches(&a, &direct_db) && reaches(&a, &direct_web));

    old.sh("raptor agent stop");
    raptor(&["evict", "--force", "old"]).stderr_contains("old no longer serves its old data");
    assert!(!reaches(&a, &web));
    assert!(!reaches(&a, &direct_web));

    b.kill();
    wait_until(2 * CONVERGENCE_LIMIT, "the second failure", || {
        let members = members_seen_by(&a)?;
        if members[1]["status"] == "failed" { Ok(()) } else { Err(format!("{members:?}")) }
    });
    raptor(&["evict", "--force", "b"])
        .stderr_contains("could not stop b from serving its old data");
}
