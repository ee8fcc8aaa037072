//! Requests to a published port while something changes: each must get a whole answer.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::thread::JoinHandle;
use std::time::Duration;

/// Longest time for one answer.
const LIMIT: Duration = Duration::from_secs(10);

/// A port that is free, and that stays so: Linux gives clients ports from 32768 on, and the load of another
/// test uses thousands of them each second.
pub fn free_port() -> u16 {
    let mut ports = std::iter::repeat_with(|| rand::random_range(15_000..30_000)).take(100);
    ports.find(|port| reserve(*port) && TcpListener::bind(("0.0.0.0", *port)).is_ok()).unwrap()
}

/// Keeps other tests from choosing `port` until this process ends. False if one has chosen it.
fn reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("raptor-test-port-{port}")).unwrap();
    UnixDatagram::bind_addr(&name).map(std::mem::forget).is_ok()
}

/// The body that `GET /` on this port of the loopback interface gives. An error for everything that is not a
/// whole answer with status 200.
pub fn get(port: u16) -> Result<String, String> {
    let failed = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).map_err(failed)?;
    stream.set_read_timeout(Some(LIMIT)).map_err(failed)?;
    let request = "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).map_err(failed)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).map_err(failed)?;
    let (head, body) =
        answer.split_once("\r\n\r\n").ok_or_else(|| format!("cut off: {answer:?}"))?;
    let mut lengths = head.lines().filter_map(|line| {
        line.to_ascii_lowercase().strip_prefix("content-length:")?.trim().parse::<usize>().ok()
    });
    let length = lengths.next_back().ok_or_else(|| format!("no length: {head}"))?;
    if !head.starts_with("HTTP/1.1 200") || body.len() != length {
        return Err(format!("not a whole answer: {answer:?}"));
    }
    Ok(body.to_owned())
}

/// Clients that ask again and again.
pub struct Load {
    is_over: Arc<AtomicBool>,
    clients: Vec<JoinHandle<LoadReport>>,
}

/// What they saw.
#[derive(Debug, Default)]
pub struct LoadReport {
    pub requests: usize,
    pub failures: Vec<String>,
    pub bodies: BTreeSet<String>,
}

impl Load {
    /// Starts `count` clients.
    pub fn start(port: u16, count: usize) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let client = |_| {
            let is_over = Arc::clone(&is_over);
            thread::spawn(move || {
                let mut report = LoadReport::default();
                while !is_over.load(Ordering::Relaxed) {
                    report.requests += 1;
                    match get(port) {
                        Ok(body) => drop(report.bodies.insert(body)),
                        Err(error) => report.failures.push(error),
                    }
                }
                report
            })
        };
        let clients = (0..count).map(client).collect();
        Self { is_over, clients }
    }

    /// Stops the clients.
    pub fn stop(self) -> LoadReport {
        self.is_over.store(true, Ordering::Relaxed);
        let mut all = LoadReport::default();
        for client in self.clients {
            let report = client.join().unwrap();
            all.requests += report.requests;
            all.failures.extend(report.failures);
            all.bodies.extend(report.bodies);
        }
        all
    }
}

#[test]
fn every_kind_of_broken_answer_counts_as_a_failure() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let answers = [
        ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc", true),
        ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nabc", false),
        ("HTTP/1.1 502 Bad Gateway\r\nContent-Length: 3\r\n\r\nabc", false),
        ("", false),
    ];
    let server = thread::spawn(move || {
        for (answer, _) in answers {
            let (mut stream, _) = listener.accept().unwrap();
            let _request = stream.read(&mut [0; 1024]).unwrap();
            stream.write_all(answer.as_bytes()).unwrap();
        }
    });
    for (answer, is_whole) in answers {
        assert_eq!(get(port).is_ok(), is_whole, "{answer:?}");
    }
    server.join().unwrap();
    assert!(get(port).is_err(), "refused");
}
