//! Tests TCP and UDP traffic from a published port on one machine to a task on another, including a
//! machine that dies, agents that restart, a slow link and many connections.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::overlay::{Member, Overlay, require_root};
use crate::support::process::MARK;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::{check_duration, wait_until};

/// The port at which both members publish the service that runs on `b`.
const PORT: u16 = 8001;
const HTTP_PORT: u16 = 8002;
const MANY_PORT: u16 = 8003;

/// A server that sends each client its address, and keeps the connection open.
const MANY: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $server = IO::Socket::INET->new(Listen => 1024, LocalAddr => '127.0.0.1', LocalPort => $ARGV[0]) or die $!;
while (my $client = $server->accept) {
    print $client $client->peerhost, "\n";
    push @kept, $client;
}
"#;

/// A server that never responds to `POST`, sends half a response to `GET /`, sends endless data for
/// `GET /large`, and responds to `/slow` after 0.3 s. It echoes everything else, including
/// datagrams.
const SERVER: &str = r#"use IO::Socket::INET;
$SIG{CHLD} = 'IGNORE';
$| = 1;
my %place = (LocalAddr => '127.0.0.1', LocalPort => $ARGV[0]);
my $datagrams = IO::Socket::INET->new(Proto => 'udp', %place) or die $!;
my $server = IO::Socket::INET->new(Listen => 16, ReuseAddr => 1, %place) or die $!;
if (!fork) {
    while (defined(my $client = $datagrams->recv(my $text, 9000))) {
        $datagrams->send("back: $text", 0, $client);
    }
}
while (my $client = $server->accept) {
    next if fork;
    while (my $line = <$client>) {
        if ($line =~ m{^GET /large}) {
            print $client "HTTP/1.1 200 OK\r\n\r\n";
            1 while print $client 'x' x 65536;
        }
        if ($line =~ m{^(\w+) /slow}) {
            print "$1 is here\n";
            1 while <$client> =~ /\S/;
            select undef, undef, undef, 0.3;
            print $client "HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\ndone";
            exit;
        }
        if ($line =~ /^(POST|GET)/) {
            print "$1 is here\n";
            print $client "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf" if $1 eq 'GET';
            sleep 1000;
        }
        print $client $line;
    }
    exit;
}
"#;

/// Members `a` and `b`. The service runs on `b`.
struct Pair {
    sandbox: Sandbox,
    row: Overlay,
}

impl Pair {
    /// Starts the members and deploys the app. `b` always has the interface `raptor0`, and `a` has
    /// it only if `has_interface` is true.
    fn new(has_interface: bool) -> Self {
        let sandbox = Sandbox::new();
        let row = Overlay::new(&sandbox, &[1_500], (!has_interface).then_some(0));
        let pair = Self { sandbox, row };
        let directory = pair.sandbox.path().join("shop");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("server.pl"), SERVER).unwrap();
        fs::write(directory.join("many.pl"), MANY).unwrap();
        let file = directory.join("compose.yaml");
        let text = format!(
            "services:
  far:
    provider:
      type: process
      options: {{command: perl server.pl $$PORT, files: [server.pl]}}
    environment: {{{MARK}: '${{{MARK}}}'}}
    ports: ['{PORT}:8000', '{PORT}:8000/udp']
    x-ports: ['{HTTP_PORT}:8000/http']
    x-machines: [b]
  many:
    provider:
      type: process
      options: {{command: perl many.pl $$PORT, files: [many.pl]}}
    environment: {{{MARK}: '${{{MARK}}}'}}
    ports: ['{MANY_PORT}:8000']
    x-machines: [b]
"
        );
        fs::write(&file, text).unwrap();
        pair.a().raptor(&pair.sandbox).arg("deploy").arg(file).success();
        pair
    }

    fn a(&self) -> &Member {
        &self.row.members[0]
    }

    /// Connects to a port of `a` and sends `text`. Retries until the response ends with `expected`,
    /// and returns the connection.
    fn connect_and_expect(&self, port: u16, text: &str, expected: &str) -> TcpStream {
        wait_until(CONVERGENCE_LIMIT, &format!("{expected:?}"), || {
            let stream = self.a().inside(|| TcpStream::connect(("127.0.0.1", port)));
            let mut stream = stream.map_err(|error| error.to_string())?;
            send_and_expect(&mut stream, text, expected).map(|()| stream)
        })
    }
}

/// Sends `text`, and reads until the response ends with `expected`.
fn send_and_expect(stream: &mut TcpStream, text: &str, expected: &str) -> Result<(), String> {
    stream.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
    stream.write_all(text.as_bytes()).map_err(|error| error.to_string())?;
    let mut received = Vec::new();
    while !received.ends_with(expected.as_bytes()) {
        let mut buffer = [0; 1000];
        match stream.read(&mut buffer) {
            Ok(length) if length > 0 => received.extend_from_slice(&buffer[..length]),
            end => return Err(format!("{end:?} after {:?}", String::from_utf8_lossy(&received))),
        }
    }
    Ok(())
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn requests_to_a_machine_that_dies_fail_within_seconds() {
    require_root();
    for has_interface in [true, false] {
        let pair = Pair::new(has_interface);
        let plain = pair.connect_and_expect(PORT, "hello\n", "hello\n");
        let begun = pair.connect_and_expect(HTTP_PORT, "GET / HTTP/1.1\r\nhost: a\r\n\r\n", "half");
        let post = "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi";
        let post = pair.connect_and_expect(HTTP_PORT, post, "");
        wait_until(CONVERGENCE_LIMIT, "the POST at its task", || {
            let logs = pair.a().raptor(&pair.sandbox).args(["logs", "shop/far"]).run();
            if logs.stdout.contains("POST is here") { Ok(()) } else { Err(format!("{logs:?}")) }
        });

        // As after a power cut, nobody closes the connections.
        pair.row.members[1].namespace.ip(&pair.sandbox, "link set to0 down");
        let died = Instant::now();
        let ends = [plain, begun, post].map(|mut stream| {
            thread::spawn(move || {
                let mut rest = Vec::new();
                let end = stream.read_to_end(&mut rest);
                (end.is_ok(), String::from_utf8(rest).unwrap(), died.elapsed())
            })
        });
        let [plain, begun, post] = ends.map(|end| end.join().unwrap());
        println!("interface {has_interface}: {:?} {:?} {:?}", plain.2, begun.2, post.2);
        assert_eq!((plain.0, plain.1.as_str()), (false, ""), "it must not look complete");
        assert_eq!(begun.1, "");
        assert!(post.1.starts_with("HTTP/1.1 502 "), "{post:?}");
        assert!(post.1.contains("has become unreachable"), "{post:?}");
        // This takes 5 s on an idle host. Without the gateway's help, streams time out after 30 s.
        let longest = plain.2.max(begun.2).max(post.2);
        check_duration("closing the connections", longest, Duration::from_secs(12));
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn published_udp_port_is_reachable_on_other_members() {
    require_root();
    exchange_datagrams(&Pair::new(false));
}

fn exchange_datagrams(pair: &Pair) {
    let client = || pair.a().inside(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    for (client, text) in [(client(), "one"), (client(), "two")] {
        client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        let mut buffer = [0; 2000];
        wait_until(CONVERGENCE_LIMIT, "an answer", || {
            client.send_to(text.as_bytes(), ("127.0.0.1", PORT))?;
            let length = client.recv(&mut buffer)?;
            assert_eq!(String::from_utf8_lossy(&buffer[..length]), format!("back: {text}"));
            std::io::Result::Ok(())
        });
    }
}

/// Opens `count` connections through `a`, and checks that new connections and the cluster's own
/// requests still succeed.
fn hold_connections(pair: &Pair, count: usize, peer: &str) {
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).unwrap();
    let open = || {
        let started = Instant::now();
        let mut stream = TcpStream::connect(("127.0.0.1", MANY_PORT)).unwrap();
        send_and_expect(&mut stream, "", peer).unwrap();
        (stream, started.elapsed())
    };
    drop(pair.connect_and_expect(MANY_PORT, "", peer));
    let held: Vec<_> = pair.a().inside(|| (0..count).map(|_| open()).collect());
    let mut last: Vec<Duration> = held[count - 101..].iter().map(|(_, took)| *took).collect();
    last.sort();
    println!("beside {count} connections a new one takes {:?}", last[50]);
    pair.a().raptor(&pair.sandbox).args(["logs", "shop/far"]).success();
    let first = &held[0].0;
    first.set_nonblocking(true).unwrap();
    assert_eq!(first.peek(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn thousands_of_streams_do_not_block_the_requests_of_the_cluster() {
    require_root();
    hold_connections(&Pair::new(false), 1_500, "192.0.0.8\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn connections_over_the_mesh_outlive_the_agents_and_are_many() {
    require_root();
    let mut pair = Pair::new(true);
    exchange_datagrams(&pair);
    let mut open = pair.connect_and_expect(PORT, "hello\n", "hello\n");
    for member in &mut pair.row.members {
        member.raptor(&pair.sandbox).args(["agent", "stop"]).success();
        member.agent = None;
        member.run(&pair.sandbox, false);
        send_and_expect(&mut open, "still here\n", "still here\n").unwrap();
        member.wait_for(&pair.sandbox, 2);
    }
    // The response is larger than the link's MTU.
    let client = pair.a().inside(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let mut buffer = [0; 9000];
    client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let mesh = pair.a().inside(|| UdpSocket::bind("[::]:0").unwrap());
    mesh.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    for (client, b) in
        [(client, "10.77.0.2".parse().unwrap()), (mesh, IpAddr::V6(pair.row.members[1].address))]
    {
        let length = wait_until(CONVERGENCE_LIMIT, "a long answer", || {
            client.send_to(&[b'x'; 4000], (b, PORT))?;
            client.recv(&mut buffer)
        });
        assert_eq!(length, "back: ".len() + 4000);
    }
    hold_connections(&pair, 3_000, "192.0.0.8\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn download_on_a_slow_link_fails_no_request_and_repeats_none() {
    require_root();
    let pair = Pair::new(true);
    let shaping = "qdisc add dev to0 root tbf rate 4mbit burst 16k limit 400k";
    pair.row.members[1].namespace.enter(&pair.sandbox, "tc").args(shaping.split(' ')).success();
    let mut download =
        pair.connect_and_expect(HTTP_PORT, "GET /large HTTP/1.1\r\nhost: a\r\n\r\n", "x");
    let reader = download.try_clone().unwrap();
    // Read until the link's queue is full.
    std::io::copy(&mut (&mut download).take(1_500_000), &mut std::io::sink()).unwrap();
    thread::scope(|scope| {
        scope.spawn(move || std::io::copy(&mut { reader }, &mut std::io::sink()));
        let timed_request = |method: &str| {
            let started = Instant::now();
            let port = ("127.0.0.1", HTTP_PORT);
            let mut stream = pair.a().inside(|| TcpStream::connect(port)).unwrap();
            let request =
                format!("{method} /slow HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
            send_and_expect(&mut stream, &request, "done").map(|()| started.elapsed())
        };
        let responses = ["GET", "DELETE", "GET", "DELETE"].map(timed_request);
        download.shutdown(std::net::Shutdown::Both).unwrap();
        println!("{responses:?}");
        assert!(responses.iter().all(Result::is_ok), "{responses:?}");
    });
    let logs = pair.a().raptor(&pair.sandbox).args(["logs", "shop/far"]).success().stdout;
    assert_eq!(
        ["GET", "DELETE"].map(|method| logs.matches(&format!("{method} is here")).count()),
        [2, 2]
    );
}
