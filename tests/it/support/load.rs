//! Sends requests to a published port during a change, to check that every response is complete.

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

/// The timeout for reading a response.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a port that is free and will stay free. The port is below Linux's ephemeral range, which
/// starts at 32768, because the load of another test uses thousands of those ports per second.
pub fn free_port() -> u16 {
    let mut ports = std::iter::repeat_with(|| rand::random_range(15_000..30_000)).take(100);
    ports.find(|port| reserve(*port) && TcpListener::bind(("0.0.0.0", *port)).is_ok()).unwrap()
}

/// Keeps other tests from choosing `port` until this process exits. Returns `false` if the port is
/// already reserved.
fn reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("raptor-test-port-{port}")).unwrap();
    UnixDatagram::bind_addr(&name).map(std::mem::forget).is_ok()
}

/// Sends `GET /` to a loopback port, and returns the body. Anything but a complete response with
/// status 200 is an error.
pub fn get(port: u16) -> Result<String, String> {
    get_from(([127, 0, 0, 1], port).into(), READ_TIMEOUT)
}

/// Like [`get`], for the address of a test host. `timeout` applies to connecting and to each read.
pub fn get_from(address: std::net::SocketAddr, timeout: Duration) -> Result<String, String> {
    let failed = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect_timeout(&address, timeout).map_err(failed)?;
    stream.set_read_timeout(Some(timeout)).map_err(failed)?;
    let request = "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).map_err(failed)?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map_err(failed)?;
    let (head, body) =
        response.split_once("\r\n\r\n").ok_or_else(|| format!("cut off: {response:?}"))?;
    let mut lengths = head.lines().filter_map(|line| {
        line.to_ascii_lowercase().strip_prefix("content-length:")?.trim().parse::<usize>().ok()
    });
    let length = lengths.next_back().ok_or_else(|| format!("no length: {head}"))?;
    if !head.starts_with("HTTP/1.1 200") || body.len() != length {
        return Err(format!("not a whole answer: {response:?}"));
    }
    Ok(body.to_owned())
}

/// Clients that send requests in a loop.
pub struct Load {
    is_over: Arc<AtomicBool>,
    clients: Vec<JoinHandle<LoadReport>>,
}

/// The combined results of the clients of a [`Load`].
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

    /// Stops the clients, and returns their results.
    pub fn stop(self) -> LoadReport {
        self.is_over.store(true, Ordering::Relaxed);
        let mut total = LoadReport::default();
        for client in self.clients {
            let report = client.join().unwrap();
            total.requests += report.requests;
            total.failures.extend(report.failures);
            total.bodies.extend(report.bodies);
        }
        total
    }
}

#[test]
fn every_kind_of_broken_answer_counts_as_a_failure() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let responses = [
        ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc", true),
        ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nabc", false),
        ("HTTP/1.1 502 Bad Gateway\r\nContent-Length: 3\r\n\r\nabc", false),
        ("", false),
    ];
    let server = thread::spawn(move || {
        for (response, _) in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let _request = stream.read(&mut [0; 1024]).unwrap();
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    for (response, is_whole) in responses {
        assert_eq!(get(port).is_ok(), is_whole, "{response:?}");
    }
    server.join().unwrap();
    assert!(get(port).is_err(), "refused");
}
