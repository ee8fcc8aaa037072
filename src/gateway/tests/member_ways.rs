//! Tests datagrams to another member, and what happens to open connections when that member dies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raptor_model::gateway::{Backend, BackendAddress, BackendState, Protocol, RoutingTablePart};
use raptor_model::identity::testing::key;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

use crate::tests::fixture::{Fixture, TIMEOUT, Task, part, run, until};
use crate::tests::members::{Member, part_on_mesh};

/// Starts a task that upgrades `/chat`, sends half a response to any other `GET`, and never
/// responds to a `POST`. It counts all requests.
async fn slow_task(requests: Arc<AtomicUsize>) -> Task {
    Task::new("far", move |stream| {
        let requests = Arc::clone(&requests);
        async move {
            let mut stream = BufReader::new(stream);
            let mut line = String::new();
            while stream.read_line(&mut line).await.is_ok_and(|length| length > 0) {
                if line.starts_with("GET /chat") {
                    let upgrade = b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n";
                    stream.write_all(upgrade).await.unwrap();
                } else if line.starts_with("GET") {
                    let half = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf";
                    stream.write_all(half).await.unwrap();
                }
                if line.contains("HTTP") {
                    requests.fetch_add(1, Ordering::Relaxed);
                    std::future::pending::<()>().await;
                }
                line.clear();
            }
        }
    })
    .await
}

/// Reads until the text ends with `end`.
async fn read_until(stream: &mut TcpStream, end: &str) {
    let mut received_bytes = Vec::new();
    while !received_bytes.ends_with(end.as_bytes()) {
        received_bytes.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
}

#[tokio::test]
async fn everything_open_to_a_member_ends_when_it_has_died() {
    kill_member_with_open_connections().await;
}

#[tokio::test]
#[ignore = "asserts real time: run by ./runtests.sh --all"]
async fn connections_to_a_dead_member_close_within_five_seconds() {
    let took = kill_member_with_open_connections().await;
    assert!(took < Duration::from_secs(5), "{took:?}");
}

/// Asserts that every kind of connection to a dead member is closed. Returns how long that took.
async fn kill_member_with_open_connections() -> Duration {
    let requests = Arc::<AtomicUsize>::default();
    let task = slow_task(Arc::clone(&requests)).await;
    let far = Member::start(Protocol::Http, &[task.ready()]).await;
    let near = Fixture::start().await;
    let address = near.publish(Protocol::Http, &[far.backend()]).await;
    let ask = async |text: &str, response: &str| {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        read_until(&mut stream, response).await;
        stream
    };
    let plain = ask(
        "GET /chat HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n",
        "\r\n\r\n",
    )
    .await;
    let begun = ask("GET / HTTP/1.1\r\nhost: a\r\n\r\n", "half").await;
    let post = "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let post = ask(post, "").await;
    // A connection counts before its request is sent, and a request that is not sent waits for
    // another task.
    until(async || requests.load(Ordering::Relaxed) == 3).await;
    until(async || far.gateway.in_flight("far").await == 3).await;

    far.is_dead.send_replace(true);
    let mut part = part(Protocol::Http, None, &[far.backend()]);
    part.dead.insert(key(1).node_id());
    let died = Instant::now();
    near.put("member", part).await;
    let mut ends = Vec::new();
    for mut stream in [plain, begun, post] {
        let mut rest = String::new();
        let end = timeout(TIMEOUT, stream.read_to_string(&mut rest)).await.unwrap();
        ends.push((end.is_ok(), rest));
    }
    let took = died.elapsed();
    assert_eq!(ends[0], (false, String::new()), "it must not look complete");
    assert_eq!(ends[1].1, "");
    assert!(ends[2].1.starts_with("HTTP/1.1 502 "), "{ends:?}");
    until(async || near.in_flight(&far.backend().task).await == 0).await;
    took
}

#[tokio::test]
async fn datagrams_reach_the_tasks_of_another_member_and_the_responses_their_clients() {
    exchange_datagrams(|backends| part(Protocol::Udp, None, backends)).await;
    exchange_datagrams(|backends| part_on_mesh(Protocol::Udp, backends)).await;
}

async fn exchange_datagrams(part: fn(&[Backend]) -> RoutingTablePart) {
    let task = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = BackendAddress::Task(task.local_addr().unwrap());
    let backend = Backend { task: "far".to_owned(), address, state: BackendState::Ready };
    let far = Member::start(Protocol::Udp, std::slice::from_ref(&backend)).await;
    let near = Fixture::start().await;
    let address = near.put("member", part(&[far.backend()])).await[0].address.unwrap();
    let mut buffer = vec![0; 65_536];
    let mut clients = Vec::new();
    let mut sources = Vec::new();
    for length in [0, 1, 65_507] {
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.send_to(&vec![7; length], address).await.unwrap();
        let (received, source) =
            timeout(TIMEOUT, task.recv_from(&mut buffer)).await.unwrap().unwrap();
        assert_eq!(received, length);
        clients.push(client);
        sources.push(source);
    }
    for (client, source) in clients.iter().zip(&sources) {
        let text = source.to_string();
        task.send_to(text.as_bytes(), source).await.unwrap();
        let (length, from) =
            timeout(TIMEOUT, client.recv_from(&mut buffer)).await.unwrap().unwrap();
        assert_eq!((&buffer[..length], from), (text.as_bytes(), address));
    }
    assert_eq!(far.gateway.in_flight("far").await, 3);
    // All clients share one stream, which closes with the last of them.
    let ended = Backend { state: BackendState::Draining, ..far.backend() };
    near.publish(Protocol::Udp, &[ended]).await;
    until(async || far.gateway.in_flight("far").await == 0).await;
}

#[tokio::test]
async fn datagrams_reach_a_task_of_another_member_again_that_was_away() {
    let task_address = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let address = BackendAddress::Task(task_address);
    let backend = Backend { task: "far".to_owned(), address, state: BackendState::Ready };
    let far = Member::start(Protocol::Udp, &[backend]).await;
    let near = Fixture::start().await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(near.publish(Protocol::Udp, &[far.backend()]).await).await.unwrap();
    let mut buffer = [0; 9];
    // The task's kernel refuses the first datagram, and more datagrams follow quickly.
    for _ in 0..20 {
        client.send(b"hello").await.unwrap();
        assert!(timeout(Duration::from_millis(10), client.recv(&mut buffer)).await.is_err());
    }
    let task = UdpSocket::bind(task_address).await.unwrap();
    until(async || {
        client.send(b"hello").await.unwrap();
        timeout(Duration::from_millis(100), task.recv(&mut buffer)).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn busy_stream_of_datagrams_does_not_keep_an_older_gateway() {
    let task = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = BackendAddress::Task(task.local_addr().unwrap());
    let backend = Backend { task: "far".to_owned(), address, state: BackendState::Ready };
    let far = Member::start(Protocol::Udp, &[backend]).await;
    let near = Fixture::start().await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(near.publish(Protocol::Udp, &[far.backend()]).await).await.unwrap();
    let mut buffer = [0; 9];
    let mut say = async || {
        client.send(b"hello").await.unwrap();
        timeout(Duration::from_millis(100), task.recv(&mut buffer)).await.is_ok()
    };
    until(&mut say).await;
    let newer = run(far.gateway.directory.path());
    until(async || say().await && far.gateway.has_ended()).await;
    newer.abort();
}
