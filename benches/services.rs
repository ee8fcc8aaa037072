//! Measures services: how soon a container is ready compared to `docker run`, an update under load,
//! the memory of an agent with many tasks, and failover. In the last three, the tasks are processes
//! that run this benchmark's own binary.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use support::hosts::{docker, image};
use support::process::{Memory, kill};
use support::user::User;
use support::{Aim, Samples, print_beside, run, time, until, verdict};

const LIMIT: Duration = Duration::from_secs(60);

/// How often a container is started, and a member killed.
const COUNT: usize = 7;

const CONNECTIONS: usize = 50;
const REQUESTS: usize = 100_000;
const UPDATE_LIMIT: Duration = Duration::from_secs(4);

const TASKS: usize = 20;
/// How long to wait after a change, because an agent stays busy for some seconds.
const SETTLE: Duration = Duration::from_secs(15);

/// If this environment variable is set, the process acts as a task and responds with its value,
/// instead of measuring.
const WORD: &str = "SERVICES_BENCH_WORD";

/// A Perl server that responds to each request on port 8000 of a container.
const SERVER: &str = "use IO::Socket::INET; my $s = IO::Socket::INET->new(Listen => 9, LocalPort => 8000)
or die $!; while (my $c = $s->accept) { while (<$c>) { last if /^\\r?$/ }
print $c \"HTTP/1.1 200 OK\\r\\nContent-Length: 2\\r\\nConnection: close\\r\\n\\r\\nok\"; close $c; }";

fn main() {
    if let Ok(word) = std::env::var(WORD) {
        let port = std::env::args().nth(1).unwrap().parse().unwrap();
        return serve(port, &word);
    }
    containers();
    update();
    many_tasks();
    failover();
}

/// Times `raptor run` until it reports the service as ready, and `docker run` until its port
/// responds.
fn containers() {
    let user = User::new();
    user.spawn_local(1);
    let mut samples = Vec::new();
    let mut baseline = Vec::new();
    // Alternate, so that other load on the host affects both.
    for _ in 0..COUNT {
        let port = free_port();
        let image = image();
        let publish = format!("{port}:8000");
        let mut id = String::new();
        baseline.push(time(|| {
            id = docker(&["run", "-d", "-p", &publish, &image, "perl", "-e", SERVER]);
            until(LIMIT, "docker run", || get(port).is_ok());
        }));
        docker(&["rm", "--force", &id]);
        let name = format!("bench{port}");
        let arguments =
            ["run", "--name", &name, "-p", &publish, &image, "--", "perl", "-e", SERVER];
        samples.push(time(|| drop(run(&mut user.raptor(&arguments)))));
        assert_eq!(get(port).unwrap(), "ok");
        run(&mut user.raptor(&["service", "rm", &name]));
    }
    let baseline = ("docker run until its port answers", &Samples::from(baseline));
    print_beside("raptor run", &Samples::from(samples), baseline, Aim::Ratio(1.3));
}

/// Replaces three tasks while clients send requests.
fn update() {
    let user = User::new();
    let port = free_port();
    user.spawn_local(1);
    deploy(&user, port, 3, "old");
    let requests = AtomicUsize::new(0);
    let failures = AtomicUsize::new(0);
    let is_updated = AtomicBool::new(false);
    let is_over =
        || is_updated.load(Ordering::Relaxed) && requests.load(Ordering::Relaxed) >= REQUESTS;
    let mut responses = BTreeMap::<String, usize>::new();
    let took = thread::scope(|scope| {
        let client = || {
            let mut responses = BTreeMap::<String, usize>::new();
            let mut connection = None;
            while !is_over() {
                requests.fetch_add(1, Ordering::Relaxed);
                match send_request(&mut connection, port) {
                    Ok(body) => *responses.entry(body).or_default() += 1,
                    Err(error) => {
                        connection = None;
                        if failures.fetch_add(1, Ordering::Relaxed) < 5 {
                            println!("a request failed: {error}");
                        }
                    }
                }
            }
            responses
        };
        let clients: Vec<_> = (0..CONNECTIONS).map(|_| scope.spawn(client)).collect();
        until(LIMIT, "load", || requests.load(Ordering::Relaxed) > REQUESTS / 20);
        let took = time(|| deploy(&user, port, 3, "new"));
        is_updated.store(true, Ordering::Relaxed);
        for client in clients {
            client.join().unwrap().into_iter().for_each(|(body, count)| {
                *responses.entry(body).or_default() += count;
            });
        }
        took
    });
    assert!(responses.len() == 2 && get(port).unwrap() == "new", "{responses:?}");
    run(&mut user.raptor(&["service", "rm", "bench"]));
    println!("update of 3 tasks, {CONNECTIONS} connections: {took:.1?}  {responses:?}");
    println!("{}", verdict(took < UPDATE_LIMIT, &format!("{UPDATE_LIMIT:?}")));
    let failed = failures.into_inner();
    let total = requests.into_inner();
    println!("{failed} of {total} requests failed  {}", verdict(failed == 0, "0"));
}

/// Measures how much an agent's own memory grows with many tasks.
fn many_tasks() {
    let user = User::new();
    let machine = user.spawn_local(1).remove(0);
    thread::sleep(SETTLE);
    let before = Memory::of(machine.agent()).own;
    deploy(&user, free_port(), TASKS, "idle");
    thread::sleep(SETTLE);
    let grown = Memory::of(machine.agent()).own - before;
    run(&mut user.raptor(&["service", "rm", "bench"]));
    println!("agent with {TASKS} tasks: {grown:.1} MB more  {}", verdict(grown < 2.0, "2 MB"));
}

/// Kills the member that has the only task, and waits for a response from another member.
fn failover() {
    let mut deploys = Vec::new();
    let samples = Samples::of(COUNT, || {
        let user = User::new();
        let port = free_port();
        let machines = user.spawn_local(3);
        thread::sleep(SETTLE);
        deploys.push(time(|| deploy(&user, port, 1, "alone")));
        let rows = run(&mut user.raptor(&["services", "-o", "json"])).stdout;
        let rows: serde_json::Value = serde_json::from_slice(&rows).unwrap();
        let machine =
            machines.iter().find(|machine| rows[0]["nodes"][0] == machine.name()).unwrap();
        kill(&machine.all_processes());
        until(LIMIT, "the end of the task", || machine.all_processes().is_empty());
        until(LIMIT, "an answer", || get(port).is_ok())
    });
    let baseline = ("its first deploy", &Samples::from(deploys));
    print_beside(
        "failover of the only task",
        &samples,
        baseline,
        Aim::Median(Duration::from_secs(8)),
    );
}

/// Deploys this benchmark's binary as a service whose tasks respond with `word`. The port is
/// declared as HTTP, because open connections to a plain TCP port stay with an old task.
fn deploy(user: &User, port: u16, replicas: usize, word: &str) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("compose.yaml");
    let program = std::env::current_exe().unwrap();
    let text = format!(
        "name: bench
services:
  web:
    provider: {{type: process, options: {{command: {} $$PORT}}}}
    environment: {{{WORD}: {word}}}
    user: '{}'
    ports: [{{published: {port}, target: 8000, app_protocol: http}}]
    deploy: {{replicas: {replicas}}}
",
        program.display(),
        rustix::process::geteuid().as_raw()
    );
    fs::write(&file, text).unwrap();
    run(&mut user.raptor(&["deploy", file.to_str().unwrap()]));
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// Responds to requests with `word` until the process is killed.
fn serve(port: u16, word: &str) {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    thread::scope(|scope| {
        for stream in listener.incoming() {
            scope.spawn(|| {
                let mut stream = BufReader::new(stream?);
                while !read_head(&mut stream)?.is_empty() {
                    let length = word.len();
                    let response =
                        format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{word}");
                    stream.get_mut().write_all(response.as_bytes())?;
                }
                io::Result::Ok(())
            });
        }
    });
}

/// Reads the head of a request or response. Returns no lines if the connection is closed.
fn read_head(stream: &mut BufReader<TcpStream>) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line)? == 0 || line.trim().is_empty() {
            return Ok(lines);
        }
        lines.push(line.trim().to_ascii_lowercase());
    }
}

/// Sends one request over a new connection, and returns the body of the response.
fn get(port: u16) -> io::Result<String> {
    send_request(&mut None, port)
}

/// Sends one request over the open connection, or over a new one. Anything but a complete response
/// with status 200 is an error.
fn send_request(connection: &mut Option<BufReader<TcpStream>>, port: u16) -> io::Result<String> {
    let stream = if let Some(open) = connection {
        open
    } else {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        connection.insert(BufReader::new(stream))
    };
    stream.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    let head = read_head(stream)?;
    let length = head.iter().find_map(|line| line.strip_prefix("content-length:"));
    let length = length.and_then(|length| length.trim().parse().ok());
    let is_ok = head.first().is_some_and(|status| status.contains(" 200 "));
    let (true, Some(length)) = (is_ok, length) else {
        return Err(io::Error::other(format!("not an answer: {head:?}")));
    };
    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    if head.iter().any(|line| line == "connection: close") {
        *connection = None;
    }
    String::from_utf8(body).map_err(io::Error::other)
}
