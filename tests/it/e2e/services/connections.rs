//! Tests that connections stay open while their task, the agent or the gateway is replaced, and
//! close when their task must serve no more.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::support::load::{Load, get};
use crate::support::wait::wait_until;

/// The size of the download `/large`. It is too large for the buffers between the task and the
/// client.
const LARGE: u64 = 64 * 1024 * 1024;

/// Sends a request with these headers, and reads the head of the response.
fn open(port: u16, path: &str, headers: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n").unwrap();
    let mut response = BufReader::new(stream);
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        assert_ne!(response.read_line(&mut line).unwrap(), 0, "no response to {path}");
    }
    response
}

fn open_chat(port: u16) -> BufReader<TcpStream> {
    open(port, "/chat", "Connection: Upgrade\r\nUpgrade: websocket\r\n")
}

/// Sends a line, and asserts that the server echoes it.
fn assert_echo(stream: &mut BufReader<TcpStream>, line: &str) {
    writeln!(stream.get_mut(), "{line}").unwrap();
    let mut response = String::new();
    stream.read_line(&mut response).unwrap();
    assert_eq!(response.trim_end(), line);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn websocket_lives_while_its_only_task_is_replaced() {
    let shop = Shop::new(1);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    let mut socket = open_chat(shop.port);
    assert_echo(&mut socket, "hello");
    let load = Load::start(shop.port, 4);
    shop.write_web("two", 1, "");
    shop.deploy(&[]).success();
    assert!(get(shop.port).unwrap().starts_with("two "));
    assert_echo(&mut socket, "still here");
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
    assert_eq!(shop.tasks("web").len(), 2, "the old task waits for its connection");
    drop(socket);
    wait_until(Duration::from_secs(10), "the old task to stop", || {
        let tasks = shop.tasks("web");
        if tasks.len() == 1 { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restart_and_upgrade_touch_no_task_and_no_connection() {
    let shop = Shop::new(1);
    shop.write_web("one", 2, "");
    shop.deploy(&[]).success();
    let tasks = shop.tasks("web");
    let processes = shop.processes(2);
    let load = Load::start(shop.port, 2);
    let mut socket = open_chat(shop.port);
    let download = open(shop.port, "/large", "Connection: close\r\n");

    let old = shop.sandbox.agent("local-1", "run").unwrap();
    old.kill();
    wait_until(LIMIT, "another agent", || {
        let new = shop.sandbox.agent("local-1", "run").filter(|new| *new != old);
        new.ok_or("none").and_then(|_| {
            let run = shop.sandbox.raptor(["services", "-o", "json"]).run();
            if run.stdout.contains("\"ready\": 2") { Ok(()) } else { Err("not ready") }
        })
    });
    assert_echo(&mut socket, "after the restart");
    // An upgraded agent starts a gateway of its own version, which takes over.
    let home = shop.sandbox.machine("local-1");
    let gateways = || shop.sandbox.processes_with(&["agent gateway"]);
    let before = gateways();
    let upgrade = shop.sandbox.raptor(["--home"]).arg(home).args(["agent", "gateway", "--replace"]);
    let _gateway = upgrade.start();
    wait_until(LIMIT, "both gateways", || {
        let found = gateways();
        if found.len() == before.len() + 1 { Ok(()) } else { Err(format!("{found:?}")) }
    });
    for _ in 0..100 {
        get(shop.port).unwrap();
    }
    assert_echo(&mut socket, "after the upgrade");
    assert_eq!(std::io::copy(&mut download.take(LARGE + 1), &mut std::io::sink()).unwrap(), LARGE);
    drop(socket);
    wait_until(LIMIT, "the old gateway to exit", || {
        let left = gateways().into_iter().find(|gateway| before.contains(gateway));
        left.map_or(Ok(()), |gateway| Err(gateway.to_string()))
    });

    assert_eq!(shop.tasks("web"), tasks);
    assert_eq!(shop.processes(2), processes);
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn task_that_outlives_its_member_gets_no_traffic_after_a_recovery_or_an_eviction() {
    for has_data in [true, false] {
        let shop = Shop::new(2);
        let sandbox = &shop.sandbox;
        let volume = "    volumes: ['data:data']\nvolumes: {data: {}}\n";
        shop.write_web("one", 1, if has_data { volume } else { "" });
        shop.deploy(&[]).success();
        let owner = text(&shop.service("web")["nodes"][0]);
        let survivor = if owner == "local-1" { "local-2" } else { "local-1" };
        if has_data {
            wait_until(LIMIT, "the first copy", || {
                let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
                if rows[0]["copy"]["copied_at"].is_string() { Ok(()) } else { Err(rows) }
            });
        }

        let old = get(shop.port).unwrap();
        let mut chat = open(shop.port, "/chat", "");

        sandbox.kill_machine(&owner);
        sandbox.wait_for_status(survivor, &owner, "failed");
        if has_data {
            sandbox.raptor(["volume", "recover", "shop_data", "--yes"]).success();
        } else {
            sandbox.raptor(["evict", &owner, "--yes"]).success();
        }

        let closed = chat.read_to_end(&mut Vec::new()).unwrap_err();
        assert_eq!(closed.kind(), ErrorKind::ConnectionReset);
        let new = wait_until(LIMIT, "the new task", || get(shop.port));
        assert_ne!(new, old);
        for _ in 0..20 {
            assert_eq!(get(shop.port).unwrap(), new);
        }
    }
}
