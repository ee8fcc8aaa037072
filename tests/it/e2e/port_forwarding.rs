//! Tests `raptor net forward` and `raptor net proxy`, which need no network interface.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::json;

use crate::e2e::text;
use crate::support::run::{Run, Running};
use crate::support::sandbox::Sandbox;
use crate::support::service::{Service, closed_port};
use crate::support::wait::wait_until;

/// Starts `raptor WORDS`, and returns the command and the `count` local addresses on which it
/// listens. The command connects to `local-1`, so `local-2` is always the remote member, whichever
/// of the two was created first.
fn start_listening(sandbox: &Sandbox, words: &[&str], count: usize) -> (Running, Vec<SocketAddr>) {
    let mut running = sandbox.raptor_at("local-1", words).start();
    let lines = running.lines(count);
    let local = |line: &String| line.split_once(" -> ").unwrap().0.parse().unwrap();
    (running, lines.iter().map(local).collect())
}

fn connect(listener: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(listener).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream
}

/// Sends `bytes`, closes the sending direction, and reads the whole response.
fn exchange(listener: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = connect(listener);
    stream.write_all(bytes).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    response
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn port_forward_carries_all_data_and_closes_each_direction_separately() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let services = ["one:", "two:"].map(Service::after_the_end);
    let specs: Vec<String> =
        services.iter().map(|service| format!("0:local-2:{}", service.port)).collect();
    let own = format!("0:local-1:{}", services[0].port);
    let words = ["net", "forward", &specs[0], &specs[1], &own];
    let (mut running, listeners) = start_listening(&sandbox, &words, 3);
    let line = running.lines(1).pop().unwrap();
    assert_eq!(line, format!("{} -> local-2:{}", listeners[0], services[0].port));
    assert!(listeners.iter().all(|listener| listener.ip().is_loopback()), "{listeners:?}");

    // This is more than all buffers can hold, so it only works if both sides keep reading.
    let payload: Vec<u8> = (0..24_000_000u32).map(|index| (index % 251) as u8).collect();
    let responses: Vec<Vec<u8>> = std::thread::scope(|scope| {
        let clients: Vec<_> = listeners
            .iter()
            .map(|listener| scope.spawn(|| exchange(*listener, &payload)))
            .collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    for (response, name) in responses.iter().zip(["one:", "two:", "one:"]) {
        assert_eq!(response[..4], *name.as_bytes());
        assert!(response[4..] == payload, "what came back of {name} differs");
    }

    // An open connection is closed when the command exits.
    let mut held = connect(listeners[0]);
    held.write_all(b"held").unwrap();
    running.signal(rustix::process::Signal::INT);
    running.finish(Duration::from_secs(10)).status(130);
    let rest = held.read_to_end(&mut Vec::new());
    assert!(rest.is_ok() || rest.unwrap_err().kind() == ErrorKind::ConnectionReset);
    assert!(TcpStream::connect(listeners[0]).is_err(), "the port is still open");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unread_port_forward_blocks_its_sender_but_no_other_connection() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let stuck = Service::that_never_reads();
    let echo = Service::after_the_end("");
    let specs = [stuck.port, echo.port].map(|port| format!("0:local-2:{port}"));
    let (running, listeners) =
        start_listening(&sandbox, &["net", "forward", &specs[0], &specs[1]], 2);
    let piece = vec![7u8; 1 << 20];
    let held: Vec<TcpStream> = (0..12)
        .map(|_| {
            let mut stream = TcpStream::connect(listeners[0]).unwrap();
            stream.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
            let mut written = 0;
            while stream.write_all(&piece).is_ok() {
                written += piece.len();
                assert!(written < 200 << 20, "the writer is not held back");
            }
            stream
        })
        .collect();
    // The connection between the two agents still works, for services and for the cluster.
    assert_eq!(exchange(listeners[1], b"still here"), b"still here");
    sandbox.raptor(["config", "set", "user.motto", "1"]).success();
    sandbox.wait_for_value("local-2", "user.motto", &json!(1));
    sandbox
        .raptor(["exec", "--on", "local-2", "--", "echo", "a"])
        .success()
        .stdout_is("    local-2: a\n1 / 1 node(s) completed / acknowledged\n");
    drop(held);

    // Open so many connections that further ones are refused. Everything else must still work.
    let mut held = Vec::new();
    wait_until(Duration::from_secs(30), "a connection too many", || {
        held.extend((0..12).map(|_| connect(listeners[0])));
        let mut stream = connect(listeners[1]);
        let _ = stream.write_all(b"one more");
        let _ = stream.shutdown(Shutdown::Write);
        match stream.read_to_end(&mut Vec::new()) {
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    sandbox.raptor(["config", "set", "user.motto", "2"]).success();
    sandbox.wait_for_value("local-2", "user.motto", &json!(2));
    drop(held);
    running.signal(rustix::process::Signal::INT);
    running
        .finish(Duration::from_secs(10))
        .stderr_contains("local-2: it already serves 96 connections of this machine\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn failed_port_forward_reports_the_reason() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let assert_rejected = |words: &[&str], status: i32, expected: &str| {
        let run = sandbox.raptor(words).run().status(status);
        assert_eq!((run.stderr.as_str(), run.stdout.as_str()), (expected, ""), "{words:?}");
    };
    assert_rejected(
        &["net", "forward", "0:lokal-2:80"],
        1,
        "error: no member \"lokal-2\"; did you mean \"local-2\"?\n  \
         hint: run `raptor members` to list the members\n",
    );
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy = holder.local_addr().unwrap();
    let spec = format!("{}:local-2:80", busy.port());
    assert_rejected(
        &["net", "forward", "0:local-1:80", &spec],
        1,
        &format!(
            "error: port {busy} is in use\n  hint: choose another port, or 0 for any free port\n"
        ),
    );
    drop(holder);
    assert_rejected(
        &["net", "forward", "192.0.2.1:0:local-2:80"],
        1,
        "error: this computer has no address 192.0.2.1\n",
    );
    let run = sandbox.raptor(["net", "forward", "80:local-2"]).run().status(2);
    run.stderr_contains(
        "invalid value '80:local-2' for '<[LOCAL:]PORT:NODE:PORT>...': expected \
         [LOCAL:]PORT:NODE:PORT, as in 8080:web-1:80",
    );
    sandbox
        .raptor(["net", "forward", "8080:local-2:80", "--dry-run"])
        .success()
        .stdout_is("127.0.0.1:8080 -> local-2:80\n");

    for name in ["local-1", "local-2"] {
        let port = closed_port();
        let (running, listeners) =
            start_listening(&sandbox, &["net", "forward", &format!("0:{name}:{port}")], 1);
        let outcome = connect(listeners[0]).read_to_end(&mut Vec::new());
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::ConnectionReset, "{name}");
        assert_eq!(
            interrupt_and_read_stderr(running),
            format!("nothing listens on port {port} of {name}\n")
        );
    }
}

/// Interrupts a command, and returns its standard error without the message about the interrupt.
fn interrupt_and_read_stderr(running: Running) -> String {
    running.signal(rustix::process::Signal::INT);
    let run = running.finish(Duration::from_secs(10)).status(130);
    run.stderr.strip_suffix("error: interrupted\n").unwrap().to_owned()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn proxy_reaches_members_by_name_or_address_and_refuses_other_hosts() {
    let sandbox = Sandbox::new();
    let members = sandbox.spawn(2);
    let service = Service::http("hello through the mesh");
    let (running, listeners) = start_listening(&sandbox, &["net", "proxy", "0"], 1);
    let curl = |proxy: &SocketAddr, options: &[&str], host: &str, port: u16| -> Run {
        sandbox
            .program("curl")
            .args(["-sS", "--max-time", "20", "--socks5-hostname", &proxy.to_string()])
            .args(options)
            .arg(format!("http://{host}:{port}/"))
            .run()
    };
    let address = |index: usize| format!("[{}]", text(&members[index]["address"]));
    let hosts = ["local-1.raptor", "local-2.raptor", "LOCAL-2.default.raptor"];
    for host in hosts.map(str::to_owned).into_iter().chain([address(0), address(1)]) {
        let run = curl(&listeners[0], &[], &host, service.port).success();
        run.stdout_is("hello through the mesh");
    }
    // curl exits with status 97 if the proxy rejects the request. Its message contains the SOCKS
    // error number.
    let port = closed_port();
    for (host, port, number) in [
        ("local-2.raptor", port, 5),
        ("local-9.raptor", service.port, 4),
        ("local-2.other.raptor", service.port, 4),
        ("127.0.0.1", service.port, 2),
        ("localhost", service.port, 2),
    ] {
        let run = curl(&listeners[0], &[], host, port).status(97);
        run.stderr_contains(&format!("({number})"));
    }
    let stderr = interrupt_and_read_stderr(running);
    let lines: Vec<&str> = stderr.lines().collect();
    assert_eq!(
        lines,
        [
            &format!("nothing listens on port {port} of local-2"),
            "no member \"local-9\"; did you mean \"local-2\"?",
            "local-2.other.raptor is not a member of default",
            "127.0.0.1 is not a member of default; use --direct to allow other hosts",
            "localhost is not a member of default; use --direct to allow other hosts",
        ]
    );

    let login = sandbox.path().join("login");
    fs::write(&login, "ann:long secret\n").unwrap();
    let words = ["net", "proxy", "0", "--direct", "--login-file", login.to_str().unwrap()];
    let (_running, listeners) = start_listening(&sandbox, &words, 1);
    let known = ["--proxy-user", "ann:long secret"];
    for host in ["127.0.0.1", "local-2.raptor"] {
        curl(&listeners[0], &known, host, service.port)
            .success()
            .stdout_is("hello through the mesh");
        curl(&listeners[0], &["--proxy-user", "ann:guess"], host, service.port).status(97);
        curl(&listeners[0], &[], host, service.port).status(97);
    }
    sandbox.raptor(["net", "proxy", "*:0"]).run().status(2).stderr_contains(
        "error: a proxy at [::]:0 would open the mesh to anyone who can reach this computer\n  \
         hint: require a password with --login-file FILE, or omit the address\n",
    );
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn port_forward_works_again_after_the_agent_restarts() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let service = Service::after_the_end("");
    let spec = format!("0:local-2:{}", service.port);
    let (_running, listeners) = start_listening(&sandbox, &["net", "forward", &spec], 1);
    assert_eq!(exchange(listeners[0], b"before"), b"before");
    let agent = sandbox.agent("local-2", "run").unwrap();
    agent.signal(rustix::process::Signal::KILL);
    wait_until(Duration::from_secs(30), "a connection after the restart", || {
        let mut stream = connect(listeners[0]);
        let _ = stream.write_all(b"after");
        let _ = stream.shutdown(Shutdown::Write);
        let mut response = Vec::new();
        let outcome = stream.read_to_end(&mut response);
        if response == b"after" { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
}
