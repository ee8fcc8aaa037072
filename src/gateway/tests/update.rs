//! Tests that updates of tasks, and of the gateway itself, lose no request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use hyper::Response;
use raptor_model::gateway::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, yield_now};

use crate::tests::fixture::{Browser, Fixture, Task, run, until};
use crate::tests::members;

const CONNECTIONS: usize = 50;
const SWAPS: usize = 100;

/// The minimum number of requests, unless `RAPTOR_TEST_REQUESTS` is set.
const REQUESTS: usize = 20_000;

/// The size of a response body, which is large enough to arrive in several pieces.
const BODY_SIZE: usize = 3000;

/// Starts a task that takes a moment for each response, as a real task does.
async fn slow_task(name: usize) -> Task {
    Task::http(&name.to_string(), |_| async {
        for _ in 0..3 {
            yield_now().await;
        }
        Response::new("x".repeat(BODY_SIZE))
    })
    .await
}

/// A load generator that sends requests on many connections, until `is_done` is set and enough
/// requests were sent.
struct Load {
    clients: JoinSet<usize>,
    is_done: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
}

impl Load {
    fn start(address: SocketAddr, count: usize) -> Self {
        let is_done = Arc::new(AtomicBool::new(false));
        let sent = Arc::new(AtomicUsize::new(0));
        let mut clients = JoinSet::new();
        for _ in 0..CONNECTIONS {
            clients.spawn(hammer(address, count, Arc::clone(&is_done), Arc::clone(&sent)));
        }
        Self { clients, is_done, sent }
    }

    /// Stops the load. Returns the number of failed requests, and the total number.
    async fn finish(self) -> (usize, usize) {
        self.is_done.store(true, Ordering::Relaxed);
        let failed = self.clients.join_all().await.into_iter().sum();
        (failed, self.sent.load(Ordering::Relaxed))
    }
}

/// Sends requests in a loop. Returns how many were refused, reset, too late, truncated, or got an
/// error response.
async fn hammer(
    address: SocketAddr,
    count: usize,
    is_done: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
) -> usize {
    let mut browser = Browser::new(address);
    let mut failed = 0;
    while !is_done.load(Ordering::Relaxed) || sent.load(Ordering::Relaxed) < count {
        let number = sent.fetch_add(1, Ordering::Relaxed);
        // The gateway may retry the GET, but not the POST.
        let request = match number % 4 {
            0 => "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi",
            _ => "GET / HTTP/1.1\r\nhost: a\r\n\r\n",
        };
        match browser.ask(request).await {
            Ok((200, body)) if body.len() == BODY_SIZE => {}
            _ => failed += 1,
        }
    }
    failed
}

/// Replaces the task `swaps` times under load, and returns the number of failed requests.
async fn failures(swaps: usize, requests: usize, drains: bool) -> usize {
    let gateway = Fixture::start().await;
    let mut old = slow_task(0).await;
    let address = gateway.publish(Protocol::Http, &[old.ready()]).await;
    let load = Load::start(address, requests);
    for number in 1..=swaps {
        let new = slow_task(number).await;
        let before = load.sent.load(Ordering::Relaxed);
        until(async || load.sent.load(Ordering::Relaxed) > before + CONNECTIONS).await;
        if drains {
            gateway.publish(Protocol::Http, &[new.ready(), old.draining()]).await;
            until(async || gateway.in_flight(&old.name).await == 0).await;
        } else {
            gateway.publish(Protocol::Http, &[new.ready()]).await;
        }
        old = new;
    }
    let (failed, sent) = load.finish().await;
    assert!(sent >= requests);
    failed
}

#[tokio::test]
async fn updates_lose_no_request() {
    let requests =
        std::env::var("RAPTOR_TEST_REQUESTS").map_or(REQUESTS, |count| count.parse().unwrap());
    assert_eq!(failures(SWAPS, requests, true).await, 0);
}

/// `ports: ["8080:80"]` does not declare HTTP, so a task is busy until its connections close.
#[tokio::test]
async fn updates_behind_a_tcp_port_refuse_no_connection() {
    const CLOSING: &str = "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    let gateway = Fixture::start().await;
    let mut old = slow_task(0).await;
    let address = gateway.publish(Protocol::Tcp, &[old.ready()]).await;
    let load = members::Load::start(address, &[CLOSING]);
    for number in 1..=SWAPS / 5 {
        let new = slow_task(number).await;
        until(async || gateway.in_flight(&old.name).await > 0).await;
        gateway.publish(Protocol::Tcp, &[new.ready(), old.draining()]).await;
        until(async || gateway.in_flight(&old.name).await == 0).await;
        old = new;
    }
    assert_eq!(load.finish().await.0, Vec::<String>::new());
}

#[tokio::test]
async fn tasks_that_are_killed_without_draining_lose_requests() {
    assert_ne!(failures(SWAPS / 5, 0, false).await, 0, "the test above would find nothing");
}

#[tokio::test]
async fn newer_gateway_takes_over_without_losing_a_request() {
    let gateway = Fixture::start().await;
    let task = slow_task(0).await;
    let address = gateway.publish(Protocol::Http, &[task.ready()]).await;
    let load = Load::start(address, 0);
    let mut older = Vec::new();
    for _ in 0..10 {
        let before = load.sent.load(Ordering::Relaxed);
        until(async || load.sent.load(Ordering::Relaxed) > before + 10 * CONNECTIONS).await;
        let next = run(gateway.directory.path());
        until(async || load.sent.load(Ordering::Relaxed) > before + 20 * CONNECTIONS).await;
        // The table may change during a handover.
        assert_eq!(gateway.publish(Protocol::Http, &[task.ready()]).await, address);
        older.push(next);
    }
    let (failed, _) = load.finish().await;
    assert_eq!(failed, 0);
    older.iter().for_each(tokio::task::AbortHandle::abort);
}

#[tokio::test]
async fn connection_through_an_older_gateway_counts_until_it_ends() {
    let gateway = Fixture::start().await;
    let echo = echo_task("old").await;
    let address = gateway.publish(Protocol::Tcp, &[echo.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    echo_once(&mut client).await;

    let newer = run(gateway.directory.path());
    // The status lists the backend twice once the newer gateway responds and includes its
    // predecessor.
    until(async || gateway.client.status().await.unwrap().backends.len() == 2).await;
    let next = echo_task("new").await;
    gateway.publish(Protocol::Tcp, &[next.ready(), echo.draining()]).await;
    assert_eq!(gateway.in_flight("old").await, 1);
    echo_once(&mut client).await;
    drop(client);
    until(async || gateway.in_flight("old").await == 0).await;
    newer.abort();
}

async fn echo_task(name: &str) -> Task {
    Task::new(name, |mut stream| async move {
        let (mut read, mut write) = stream.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    })
    .await
}

async fn echo_once(client: &mut TcpStream) {
    client.write_all(b"ping").await.unwrap();
    let mut response = [0; 4];
    client.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"ping");
}

#[tokio::test]
async fn tcp_connection_outlives_the_draining_of_its_task() {
    let gateway = Fixture::start().await;
    let old = echo_task("old").await;
    let address = gateway.publish(Protocol::Tcp, &[old.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    echo_once(&mut client).await;
    let new = echo_task("new").await;
    gateway.publish(Protocol::Tcp, &[new.ready(), old.draining()]).await;
    echo_once(&mut client).await;
    let mut other = TcpStream::connect(address).await.unwrap();
    echo_once(&mut other).await;
    assert_eq!((gateway.in_flight("old").await, gateway.in_flight("new").await), (1, 1));
    drop(client);
    until(async || gateway.in_flight("old").await == 0).await;
}

/// A server may use its whole `stop_grace_period` for a request, long after its drain has timed
/// out.
#[tokio::test]
async fn open_request_finishes_after_its_task_has_left_the_table() {
    static ARRIVED: tokio::sync::Notify = tokio::sync::Notify::const_new();
    static MAY_RESPOND: tokio::sync::Notify = tokio::sync::Notify::const_new();

    let gateway = Fixture::start().await;
    let task = Task::http("old", |_| async {
        ARRIVED.notify_one();
        MAY_RESPOND.notified().await;
        Response::new("x".repeat(BODY_SIZE))
    })
    .await;
    let mut browser = Browser::new(gateway.publish(Protocol::Http, &[task.ready()]).await);

    let request = browser.ask("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi");
    let stop = async {
        ARRIVED.notified().await;
        gateway.publish(Protocol::Http, &[]).await;
        MAY_RESPOND.notify_one();
    };
    let (response, ()) = tokio::join!(request, stop);

    assert!(matches!(response, Ok((200, body)) if body.len() == BODY_SIZE));
}
