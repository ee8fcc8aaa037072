//! Tests of QUIC connections over a simulated network.

mod network;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, poll_immediate};
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use raptor_model::identity::testing::key;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::stream::endpoint::{KeepAlive, StreamEndpoint, StreamError};
use crate::stream::frame::{read_frame, write_frame};
use crate::stream::packet_channel::packet_channel;
use crate::stream::tests::network::{Machine, Members, Network};
use crate::stream::tls::TrustPolicy;

const MESSAGE_MAX: usize = 16 << 20;

/// Responds to each message with its SHA-256.
fn serve(machine: &Machine) {
    let streams = machine.streams.clone();
    tokio::spawn(async move {
        while let Some((_, connection)) = streams.accept().await {
            tokio::spawn(async move {
                while let Ok((sender, receiver)) = connection.accept_bi().await {
                    tokio::spawn(respond(sender, receiver));
                }
            });
        }
    });
}

async fn respond(mut sender: SendStream, mut receiver: RecvStream) {
    while let Ok(Some(message)) = read_frame(&mut receiver, MESSAGE_MAX).await {
        if write_frame(&mut sender, &Sha256::digest(&message)).await.is_err() {
            return;
        }
    }
}

/// Sends `message` and returns the response.
async fn request(connection: &Connection, message: &[u8]) -> Option<Bytes> {
    let (mut sender, mut receiver) = connection.open_bi().await.ok()?;
    write_frame(&mut sender, message).await.ok()?;
    sender.finish().ok()?;
    read_frame(&mut receiver, MESSAGE_MAX).await.ok()?
}

/// Starts a client and a server that trust each other.
fn pair(network: &Network) -> (Machine, Machine, Arc<Members>) {
    let keys = [key(1), key(2)];
    let members = Members::of(&keys);
    let client = network.start(&keys[0], &members);
    let server = network.start(&keys[1], &members);
    serve(&server);
    (client, server, members)
}

#[tokio::test(start_paused = true)]
async fn eight_megabytes_arrive_intact_despite_packet_loss() {
    let network = Network::default();
    network.lose(5);
    let (client, server, _) = pair(&network);
    let message: Vec<u8> = (0..2_000_000u32).flat_map(u32::to_le_bytes).collect();
    let connection = client.streams.connect(server.node).await.unwrap();
    let response = request(&connection, &message).await.unwrap();
    assert_eq!(response, Sha256::digest(&message).as_slice());
    assert!(connection.stats().path.lost_packets > 100, "{:?}", connection.stats().path);
}

#[tokio::test(start_paused = true)]
async fn many_streams_share_a_connection() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    let requests = (0..600u32).map(async |number| {
        let connection = client.streams.connect(server.node).await.unwrap();
        let response = request(&connection, &number.to_le_bytes()).await.unwrap();
        assert_eq!(response, Sha256::digest(number.to_le_bytes()).as_slice());
        connection.stable_id()
    });
    let ids = join_all(requests).await;
    assert!(ids.iter().all(|id| *id == ids[0]), "one dial for all");
    assert_eq!((client.streams.peer_count(), server.streams.peer_count()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn connecting_to_a_peer_with_the_wrong_key_fails() {
    let network = Network::default();
    let keys = [key(1), key(2), key(3)];
    let members = Members::of(&keys);
    let client = network.start(&keys[0], &members);
    let impostor = network.start(&keys[1], &members);
    let node = keys[2].node_id();
    network.impersonate(node, impostor.node);
    let error = client.streams.connect(node).await.unwrap_err();
    assert!(matches!(error, StreamError::WrongKey(named) if named == node), "{error}");
    assert_eq!(impostor.streams.peer_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_client_is_refused_at_once() {
    let network = Network::default();
    let stranger = key(1);
    let server = key(2);
    let client = network.start(&stranger, &Members::of([&server]));
    let server = network.start(&server, &Members::of([]));
    let start = Instant::now();
    let error = client.streams.connect(server.node).await.unwrap_err();
    assert!(matches!(error, StreamError::Refused(node) if node == server.node), "{error}");
    assert!(start.elapsed() < Duration::from_secs(1));
    assert_eq!((client.streams.peer_count(), server.streams.peer_count()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn evicted_member_is_disconnected_and_cannot_reconnect() {
    let network = Network::default();
    let keys = [key(1), key(2)];
    let client_trust = Members::of(&keys);
    let server_trust = Members::of(&keys);
    let client = network.start(&keys[0], &client_trust);
    let server = network.start(&keys[1], &server_trust);
    serve(&server);
    let connection = client.streams.connect(server.node).await.unwrap();
    assert!(request(&connection, b"before").await.is_some());

    server_trust.remove(client.node);
    server.streams.drop_untrusted();
    let ended = connection.closed().await;
    assert!(matches!(ended, ConnectionError::ApplicationClosed(_)), "{ended}");
    assert!(request(&connection, b"after").await.is_none());
    let error = client.streams.connect(server.node).await.unwrap_err();
    assert!(matches!(error, StreamError::Refused(_)), "{error}");

    client_trust.remove(server.node);
    let error = client.streams.connect(server.node).await.unwrap_err();
    assert!(matches!(error, StreamError::Untrusted(node) if node == server.node), "{error}");
}

#[tokio::test(start_paused = true)]
async fn restarted_peer_is_detected_and_reconnected_within_a_second() {
    let network = Network::default();
    let keys = [key(1), key(2)];
    let members = Members::of(&keys);
    let client = network.start(&keys[0], &members);
    let server = network.start(&keys[1], &members);
    serve(&server);
    let first = client.streams.connect(server.node).await.unwrap();
    assert!(request(&first, b"before").await.is_some());

    network.cut_off(server.node);
    drop(server);
    let server = network.start(&keys[1], &members);
    serve(&server);
    let start = Instant::now();
    assert!(request(&first, b"to the one that is gone").await.is_none());
    assert_eq!(first.close_reason(), Some(ConnectionError::Reset));
    let second = client.streams.connect(server.node).await.unwrap();
    assert_ne!(first.stable_id(), second.stable_id());
    assert!(request(&second, b"after").await.is_some());
    assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn server_keeps_few_connections_of_a_client_that_restarts_often() {
    let network = Network::default();
    let keys = [key(1), key(2)];
    let members = Members::of(&keys);
    let server = network.start(&keys[1], &members);
    let mut accepted = Vec::new();
    for _ in 0..18 {
        let client = network.start(&keys[0], &members);
        client.streams.connect(server.node).await.unwrap();
        accepted.push(server.streams.accept().await.unwrap().1);
        network.cut_off(client.node);
    }
    let closed = |connection: &Connection| connection.close_reason().is_some();
    assert!(accepted.iter().map(closed).eq((0..18).map(|number| number < 2)));
}

#[tokio::test(start_paused = true)]
async fn connecting_to_a_silent_machine_times_out_and_names_it() {
    let network = Network::default();
    let keys = [key(1), key(2)];
    let client = network.start(&keys[0], &Members::of(&keys));
    let node = keys[1].node_id();
    let start = Instant::now();
    let dials = join_all((0..10).map(|_| client.streams.connect(node))).await;
    assert_eq!(start.elapsed().as_secs(), 5, "all waited for one dial");
    for dial in dials {
        let text = dial.unwrap_err().to_string();
        assert_eq!(text, format!("machine {node} did not respond within 5000 ms"));
    }
    let error = client.streams.connect(client.node).await.unwrap_err();
    assert!(matches!(error, StreamError::Itself(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn dialling_continues_when_its_caller_gives_up() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    assert!(poll_immediate(client.streams.connect(server.node)).await.is_none());
    let connection = client.streams.connect(server.node).await.unwrap();
    assert!(request(&connection, b"hello").await.is_some());
    assert_eq!(server.streams.peer_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_closed_unless_it_is_kept_alive() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    let connection = client.streams.connect(server.node).await.unwrap();
    let guard = KeepAlive::new(&connection);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(request(&connection, b"still there").await.is_some());
    drop(guard);
    let start = Instant::now();
    assert_eq!(connection.closed().await, ConnectionError::TimedOut);
    assert_eq!(start.elapsed().as_secs(), 30);
    let again = client.streams.connect(server.node).await.unwrap();
    assert!(request(&again, b"again").await.is_some());
    drop(again);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(
        (client.streams.peer_count(), server.streams.peer_count()),
        (0, 0),
        "nothing is kept"
    );
}

#[tokio::test(start_paused = true)]
async fn request_succeeds_after_any_idle_time_near_the_timeout() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    for idle_ms in 29_950..30_050 {
        let connection = client.streams.connect(server.node).await.unwrap();
        assert!(request(&connection, b"ping").await.is_some(), "after {} ms", idle_ms - 1);
        tokio::time::sleep(Duration::from_millis(idle_ms)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn connection_in_use_is_reused() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    let first = client.streams.connect(server.node).await.unwrap();
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(23)).await;
        let connection = client.streams.connect(server.node).await.unwrap();
        assert_eq!(connection.stable_id(), first.stable_id());
        assert!(request(&connection, b"ping").await.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn peer_can_reconnect_after_its_connection_was_closed() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    let first = client.streams.connect(server.node).await.unwrap();
    assert!(request(&first, b"one").await.is_some());
    server.streams.close_peer(client.node);
    first.closed().await;
    let second = client.streams.connect(server.node).await.unwrap();
    assert!(request(&second, b"two").await.is_some());
    client.streams.close_peer(server.node);
    assert!(second.close_reason().is_some());
    assert_eq!(client.streams.peer_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn closing_a_stream_endpoint_notifies_peers_and_stops_accepting() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    let connection = client.streams.connect(server.node).await.unwrap();
    // Until the server has responded, its side of the handshake may not have finished.
    assert!(request(&connection, b"one").await.is_some());
    server.streams.close().await;
    let ended = connection.closed().await;
    assert!(matches!(ended, ConnectionError::ApplicationClosed(_)), "{ended}");
    assert!(server.streams.accept().await.is_none());
    let error = server.streams.connect(client.node).await.unwrap_err();
    assert!(matches!(error, StreamError::Closed), "{error}");
}

#[tokio::test(start_paused = true)]
async fn packet_queues_of_a_stream_endpoint_are_bounded() {
    const CAPACITY: usize = 8;
    let keys = [key(1), key(2)];
    let (channel, mut driver) = packet_channel(keys[0].node_id(), CAPACITY);
    let trust: Arc<dyn TrustPolicy> = Members::of(&keys);
    let streams = StreamEndpoint::new(&keys[0], trust, channel).unwrap();
    // Nothing moves the packets: QUIC repeats them until the queue is full, and then waits.
    let error = streams.connect(keys[1].node_id()).await.unwrap_err();
    assert!(matches!(error, StreamError::Timeout { .. }), "{error}");
    let mut waiting = 0;
    while let Some((address, packet)) = driver.try_next_outgoing() {
        assert_eq!(address, keys[1].node_id().address());
        assert!(packet.len() <= 1_300);
        waiting += 1;
    }
    assert!((1..=CAPACITY).contains(&waiting), "{waiting} packets waited");
    for _ in 0..100 {
        driver.deliver_incoming(keys[1].node_id(), Bytes::from_static(b"no QUIC packet"));
    }
    assert_eq!(driver.dropped_count(), 92);
}

#[tokio::test(start_paused = true)]
async fn stream_endpoint_closes_when_its_packet_channel_is_dropped() {
    let network = Network::default();
    let (client, server, _) = pair(&network);
    let connection = client.streams.connect(server.node).await.unwrap();
    let streams = client.streams.clone();
    drop(client);
    connection.closed().await;
    assert!(streams.accept().await.is_none());
    assert!(matches!(streams.connect(server.node).await, Err(StreamError::Closed)));
}

#[tokio::test(start_paused = true)]
async fn packet_channel_closes_when_its_stream_endpoint_is_dropped() {
    let keys = [key(1)];
    let (channel, mut driver) = packet_channel(keys[0].node_id(), 8);
    let trust: Arc<dyn TrustPolicy> = Members::of(&keys);
    drop(StreamEndpoint::new(&keys[0], trust, channel).unwrap());
    assert_eq!(driver.next_outgoing().await, None);
}
