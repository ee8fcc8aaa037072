//! Tests services on separate machines: requests through any member, the death of a member, and a
//! network partition.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::hosts::{Site, WORK_LIMIT, value_on, wait_for_agreement};
use crate::e2e::text;
use crate::support::container::Container;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::{check_duration, stays, wait_until};

/// How long it may take until a stateless service responds again after its machine has died.
const FAILOVER_MAX: Duration = Duration::from_secs(12);

/// A server that responds with `$WORD` and its host name. Its argument is the port.
const SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
chomp(my $name = `hostname`);
my $server = IO::Socket::INET->new(Listen => 128, LocalAddr => '127.0.0.1',
    LocalPort => $ARGV[0], ReuseAddr => 1) or die $!;
while (my $client = $server->accept) {
    while (my $line = <$client>) { last if $line =~ /^\r?\n$/ }
    my $body = "$ENV{WORD} $name";
    print $client "HTTP/1.1 200 OK\r\nContent-Length: ", length $body, "\r\nConnection: close\r\n\r\n$body";
    close $client;
}
"#;

/// A client that sends one request if it has no argument. Otherwise, it sends requests until the
/// file in its argument exists, and prints each failure, the number of requests and the longest
/// response time.
const CLIENT: &str = r#"use IO::Socket::INET;
$| = 1;
sub now { open my $file, '<', '/proc/uptime'; (split ' ', <$file>)[0] }
sub ask {
    my $server = IO::Socket::INET->new(PeerAddr => '127.0.0.1', PeerPort => 8080, Timeout => 10)
        or return "failed: $!";
    print $server "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    my $answer = join '', <$server>;
    my ($head, $body) = split /\r\n\r\n/, $answer, 2;
    return $body if $head =~ m{^HTTP/1.1 200} && $head =~ /content-length: (\d+)/i && $1 == length $body;
    return "failed: $answer";
}
if (!@ARGV) { print ask(); exit }
my ($count, $longest) = (0, 0);
until (-e $ARGV[0]) {
    my $started = now();
    my $answer = ask();
    my $took = now() - $started;
    $count++;
    $longest = $took if $took > $longest;
    print "$answer after $took s\n" if $answer =~ /^failed/;
    select undef, undef, undef, 0.005;
}
printf "requests: %d longest: %.2f\n", $count, $longest;
"#;

/// Deploys `web` from a shell on `host`.
fn deploy(host: &Container, word: &str, replicas: u32) {
    write_app(host, word, replicas, "");
    host.sh("raptor deploy /root/shop/compose.yaml");
}

/// Writes the app's files to `host`. `more` is appended to the Compose file.
fn write_app(host: &Container, word: &str, replicas: u32, more: &str) {
    let file = format!(
        "services:
  web:
    provider: {{type: process, options: {{command: 'perl server.pl $$PORT', files: [server.pl]}}}}
    environment: {{WORD: {word}}}
    ports: [{{published: 8080, target: 8000, app_protocol: http}}]
    deploy: {{replicas: {replicas}}}
    healthcheck: {{interval: 500ms, retries: 20}}
{more}"
    );
    host.sh("mkdir -p /root/shop");
    write(host, SERVER, "/root/shop/server.pl");
    write(host, &file, "/root/shop/compose.yaml");
}

/// A database that runs on `left`, and a service that is healthy only while it can reach the
/// database.
const DATABASE: &str = "  db:
    provider: {type: process, options: {command: 'perl server.pl $$PORT', files: [server.pl]}}
    ports: ['8081:8000']
    volumes: ['db:db']
    x-machines: [left]
  api:
    provider: {type: process, options: {command: sleep 1000}}
    environment: {WORD: 'WORD'}
    healthcheck: {test: [CMD, perl, /srv/check.pl], interval: 500ms, timeout: 2s, retries: 3}
volumes: {db: {}}
";

/// A health check that passes if the database responds.
const CHECK: &str = r#"use IO::Socket::INET;
alarm 2;
my $db = IO::Socket::INET->new(PeerAddr => '127.0.0.1', PeerPort => 8081) or exit 1;
print $db "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
exit(<$db> =~ m{^HTTP/1.1 200} ? 0 : 1);
"#;

/// Deploys `web` together with the services in [`DATABASE`].
fn deploy_with_database(host: &Container, word: &str, options: &str) {
    write(host, CHECK, "/srv/check.pl");
    write_app(host, word, 2, &DATABASE.replace("'WORD'", word));
    host.sh(&format!("raptor deploy {options} /root/shop/compose.yaml"));
}

fn write(host: &Container, text: &str, path: &str) {
    host.input(&["sh", "-c", "cat >\"$0\"", path], text.as_bytes());
}

/// Sends one request from `host` to the published port, and returns the body of the response.
fn request(host: &Container) -> Result<String, String> {
    let run = host.try_input(&["perl", "-"], CLIENT.as_bytes());
    let response = String::from_utf8_lossy(&run.stdout).into_owned();
    if response.is_empty() || response.starts_with("failed") { Err(response) } else { Ok(response) }
}

fn start_client(host: &Container) {
    write(host, CLIENT, "/root/client.pl");
    host.sh("rm -f /root/stop
             setsid perl /root/client.pl /root/stop >/root/client.log 2>&1 </dev/null &");
}

/// Stops the client, checks that no request has failed, and returns the longest response time in
/// seconds.
fn stop_client(host: &Container) -> f64 {
    host.sh("touch /root/stop");
    let log = wait_until(WORK_LIMIT, "the client's last line", || {
        let log = host.sh("cat /root/client.log");
        if log.contains("requests:") { Ok(log) } else { Err(log) }
    });
    assert!(!log.contains("failed"), "on {}: {log}", host.name);
    log.trim().rsplit(' ').next().unwrap().parse().unwrap()
}

fn web(host: &Container) -> Value {
    let rows: Value = serde_json::from_str(&host.sh("raptor services -o json")).unwrap();
    rows.as_array().unwrap().iter().find(|row| row["service"] == "web").unwrap().clone()
}

fn wait_for_ready(host: &Container, count: u64) {
    wait_until(WORK_LIMIT, &format!("{count} ready"), || {
        let web = web(host);
        let is_ready =
            web["ready"] == count && web["tasks"].as_array().unwrap().len() as u64 == count;
        if is_ready { Ok(()) } else { Err(web.to_string()) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn service_answers_at_every_member_and_outlives_its_machine() {
    let site = Site::new();
    let hosts = ["one", "two", "three"].map(|name| site.host(name));
    let destinations = hosts.each_ref().map(|host| site.destination(host));
    site.slave(&destinations.each_ref().map(String::as_str)).success();
    wait_for_agreement(&hosts.each_ref(), 3);
    // An unprivileged user on one member takes the port before the deploy.
    write(&hosts[2], SERVER, "/srv/thief.pl");
    let thief = hosts[2]
        .sh("setpriv --reuid 77 perl /srv/thief.pl 8080 >/dev/null 2>&1 </dev/null & echo $!");
    wait_until(WORK_LIMIT, "the user's server", || request(&hosts[2]));
    write_app(&hosts[0], "first", 1, "");
    let failed = hosts[0].sh("! raptor deploy /root/shop/compose.yaml 2>&1");
    assert!(failed.contains("port 8080 is taken"), "{failed}");
    hosts[2].sh(&format!("kill {thief}"));
    let home = text(&web(&hosts[0])["nodes"][0]);
    for host in &hosts {
        wait_until(WORK_LIMIT, "an answer", || {
            let response = request(host)?;
            if response == format!("first {home}") { Ok(()) } else { Err(response) }
        });
    }

    // A rolling update loses no request, whichever member receives it.
    hosts.iter().for_each(start_client);
    deploy(&hosts[0], "second", 1);
    let waits: Vec<f64> = hosts.iter().map(stop_client).collect();
    eprintln!("longest waits in the update: {waits:?} s");

    let home = text(&web(&hosts[0])["nodes"][0]);
    let (dead, living): (Vec<&Container>, Vec<&Container>) =
        hosts.iter().partition(|host| host.name == home);
    dead[0].kill();
    let killed = Instant::now();
    for host in &living {
        wait_until(CONVERGENCE_LIMIT, "an answer", || request(host));
    }
    check_duration("the failover", killed.elapsed(), FAILOVER_MAX);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn both_halves_of_a_split_network_serve_and_the_later_deploy_holds() {
    let site = Site::new();
    let left = site.host("left");
    let right = site.host("right");
    site.slave(&[&site.destination(&left), &site.destination(&right)]).success();
    wait_for_agreement(&[&left, &right], 2);
    write(&right, CHECK, "/srv/check.pl");
    deploy_with_database(&left, "old", "");
    wait_for_ready(&left, 2);
    start_client(&left);
    start_client(&right);
    let address = right.address(&site.network);
    right.disconnect(&site.network);
    for host in [&left, &right] {
        wait_for_ready(host, 2);
    }
    // Deploy in the half without the database too. A task that does not become ready there may only
    // lack the database, so the deploy must not count as failed.
    deploy_with_database(&right, "half", "--detach");
    let wait_for_response = |host, word: &str| {
        wait_until(WORK_LIMIT, word, || {
            let response = request(host)?;
            if response.starts_with(word) { Ok(()) } else { Err(response) }
        });
    };
    wait_for_response(&right, "half ");
    stays(Duration::from_secs(10), "nothing is called failed", || {
        match value_on(&right, "apps.shop.failed") {
            Some(failed) if failed != json!({}) => Err(failed.to_string()),
            _ => Ok(()),
        }
    });
    deploy_with_database(&left, "new", "");
    wait_for_response(&left, "new ");
    assert!(request(&right).unwrap().starts_with("half "));
    right.connect(&site.network, Some(&address));
    wait_for_agreement(&[&left, &right], 2);
    for host in [&left, &right] {
        wait_for_response(host, "new ");
        wait_for_ready(host, 2);
        let rows: Value = serde_json::from_str(&host.sh("raptor services -o json")).unwrap();
        let rows = rows.as_array().unwrap();
        assert!(rows.iter().all(|row| row["revision"] == rows[0]["revision"]), "{rows:?}");
        assert!(value_on(host, "apps.shop.failed").is_none_or(|failed| failed == json!({})));
    }
    let waits = [stop_client(&left), stop_client(&right)];
    eprintln!("longest waits: {waits:?} s");
}
