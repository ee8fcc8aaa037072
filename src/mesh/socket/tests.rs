//! Tests of the mesh's socket over the loopback interface.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;

use super::*;

fn local(text: &str) -> MeshSocket {
    MeshSocket::bind(Some(text.parse().unwrap())).unwrap()
}

/// Returns the address of `receiver` at the loopback address `ip`.
fn at(receiver: &MeshSocket, ip: &str) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), receiver.local_address().unwrap().port())
}

/// Waits for a datagram. This only times out if one was lost.
async fn readable(receiver: &MeshSocket) {
    tokio::time::timeout(Duration::from_secs(20), receiver.ready()).await.unwrap().unwrap();
}

/// Returns a datagram that contains its index and has its own length.
fn datagram(index: u32) -> Vec<u8> {
    let length = [1_400, 1_400, 1_400, 200, 32, 1_452, 1_452, 900][index as usize % 8];
    let mut bytes = vec![index.to_le_bytes()[0]; length];
    bytes[..4].copy_from_slice(&index.to_le_bytes());
    bytes
}

/// Sends 1,000 datagrams in bursts and waits for each burst, so that no buffer overflows.
async fn exchange(sender: &mut MeshSocket, receiver: &mut MeshSocket, destination: SocketAddr) {
    const BURST: u32 = 50;
    let mut seen = Vec::new();
    for burst in 0..20 {
        let indices = burst * BURST..(burst + 1) * BURST;
        for index in indices.clone() {
            sender.send(destination, &datagram(index));
        }
        sender.flush();
        while seen.len() < indices.end as usize {
            readable(receiver).await;
            receiver
                .receive(|source, bytes| {
                    assert_eq!(source.remote, at_source(sender, source.remote));
                    assert_eq!(source.local, Some(destination.ip()));
                    let index = u32::from_le_bytes(bytes[..4].try_into().unwrap());
                    assert_eq!(bytes, datagram(index));
                    seen.push(index);
                })
                .unwrap();
        }
    }
    assert_eq!(seen, (0..1_000).collect::<Vec<_>>());
    assert_eq!(sender.counters(), SocketCounters { sent: 1_000, ..SocketCounters::default() });
    assert_eq!(receiver.counters().received, 1_000);
}

/// Returns the sender's port, at a plain address of the family that the receiver sees.
fn at_source(sender: &MeshSocket, seen: SocketAddr) -> SocketAddr {
    let ip = if seen.is_ipv4() { "127.0.0.1" } else { "::1" };
    at(sender, ip)
}

#[tokio::test]
async fn thousand_datagrams_of_mixed_sizes_arrive_over_ipv4() {
    let mut sender = local("127.0.0.1:0");
    let mut receiver = local("127.0.0.1:0");
    let destination = receiver.local_address().unwrap();
    exchange(&mut sender, &mut receiver, destination).await;
}

#[tokio::test]
#[ignore = "needs IPv6 on loopback: run by ./runtests.sh"]
async fn thousand_datagrams_of_mixed_sizes_arrive_over_ipv6() {
    let mut sender = local("[::1]:0");
    let mut receiver = local("[::1]:0");
    let destination = receiver.local_address().unwrap();
    exchange(&mut sender, &mut receiver, destination).await;
}

#[tokio::test]
#[ignore = "needs IPv6 on loopback: run by ./runtests.sh"]
async fn wildcard_socket_sends_and_receives_over_ipv4_and_ipv6() {
    let mut any = MeshSocket::bind(None).unwrap();
    let mut receiver = local("127.0.0.1:0");
    let destination = receiver.local_address().unwrap();
    exchange(&mut any, &mut receiver, destination).await;

    for (bound, ip) in [("127.0.0.1:0", "127.0.0.1"), ("[::1]:0", "::1")] {
        let mut any = MeshSocket::bind(None).unwrap();
        let destination = at(&any, ip);
        exchange(&mut local(bound), &mut any, destination).await;
    }
}

#[tokio::test]
async fn datagram_uses_the_requested_source_address_if_it_exists() {
    let mut any = MeshSocket::bind(None).unwrap();
    let mut receiver = local("127.0.0.1:0");
    let remote = receiver.local_address().unwrap();
    for (local, seen) in [("127.0.0.7", "127.0.0.7"), ("192.0.2.7", "127.0.0.1")] {
        // Send several datagrams in one batch, which the kernel rejects as a whole.
        for number in 0..3 {
            any.send(Endpoint::new(remote, Some(local.parse().unwrap())), &[number; 900]);
        }
        any.flush();
        let mut sources = Vec::new();
        while sources.len() < 3 {
            readable(&receiver).await;
            receiver.receive(|source, _| sources.push(source.remote.ip().to_string())).unwrap();
        }
        assert_eq!(sources, [seen; 3]);
    }
    assert_eq!(any.counters().refused, 0);
}

#[tokio::test]
async fn consecutive_datagrams_of_one_size_share_a_system_call() {
    let mut sender = local("127.0.0.1:0");
    let mut receiver = local("127.0.0.1:0");
    let destination = receiver.local_address().unwrap();
    for _ in 0..20 {
        sender.send(destination, &[7; 1_000]);
    }
    sender.flush();
    let mut slots = BTreeSet::new();
    let mut count = 0;
    while count < 20 {
        readable(&receiver).await;
        count += receiver
            .receive(|_, bytes| {
                slots.insert(bytes.as_ptr() as usize / RECEIVE_BUFFER_BYTES);
            })
            .unwrap();
    }
    assert_eq!(count, 20);
    // A kernel without offload sends each by itself.
    let has_offload =
        sender.sending.segments_max() > 1 && receiver.sending.state.gro_segments() > 1;
    assert!(
        slots.len() <= if has_offload { 2 } else { 20 },
        "20 datagrams came in {} buffers",
        slots.len()
    );
}

#[tokio::test]
async fn receive_and_flush_return_at_once_without_data() {
    let mut socket = local("127.0.0.1:0");
    assert_eq!(socket.receive(|_, _| panic!("nobody sent")).unwrap(), 0);
    socket.flush();
    assert_eq!(socket.counters(), SocketCounters::default());
}

#[tokio::test]
async fn socket_counters_include_data_plane_traffic() {
    let mut one = local("127.0.0.1:0");
    let mut other = local("127.0.0.1:0");
    let destination = other.local_address().unwrap();
    let mut sender = one.hand_over_receiving().unwrap();
    let receiver = other.hand_over_receiving().unwrap().try_clone().unwrap();
    sender.send(destination.into(), &[0; 2_500], 1_000);
    sender.send("192.0.2.1:9".parse::<SocketAddr>().unwrap().into(), b"lost", 4);
    one.send(destination, b"by the loop");
    one.flush();
    let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
    while other.counters().received < 4 {
        let mut metas = [RecvMeta::default()];
        let _ = receiver.receive(&mut [IoSliceMut::new(&mut buffer)], &mut metas);
    }
    assert_eq!((one.counters().sent, one.counters().refused), (4, 1));
}

#[tokio::test]
async fn full_send_backlog_drops_datagrams_and_counts_them() {
    let mut sender = local("127.0.0.1:0");
    let destination = sender.local_address().unwrap();
    let fitting = BACKLOG_BYTES_MAX / 1_000;
    for _ in 0..fitting + 7 {
        sender.send(destination, &[0; 1_000]);
    }
    assert_eq!(sender.counters().dropped, 7);
    sender.ready().await.unwrap();
    while !sender.backlog.is_empty() {
        sender.flush();
        sender.ready().await.unwrap();
    }
    assert_eq!(sender.counters().sent, fitting as u64);
}

#[tokio::test]
async fn rejected_datagram_does_not_block_the_next_one() {
    let mut sender = local("127.0.0.1:0");
    let mut receiver = local("127.0.0.1:0");
    let destination = receiver.local_address().unwrap();
    // A socket bound to loopback has no route to the outside.
    sender.send("192.0.2.1:9".parse::<SocketAddr>().unwrap(), b"lost");
    sender.send("[2001:db8::1]:9".parse::<SocketAddr>().unwrap(), b"lost");
    sender.send(destination, b"kept");
    sender.flush();
    readable(&receiver).await;
    let mut seen = Vec::new();
    receiver.receive(|_, bytes| seen.push(bytes.to_vec())).unwrap();
    assert_eq!(seen, [b"kept".to_vec()]);
    assert_eq!(sender.counters().dropped, 1);
    assert_eq!((sender.counters().sent, sender.counters().refused), (1, 1));
}

#[tokio::test]
async fn binding_to_a_port_in_use_reports_the_port() {
    let first = local("127.0.0.1:0");
    let address = first.local_address().unwrap();
    let error = MeshSocket::bind(Some(address)).unwrap_err();
    assert!(matches!(error, SocketError::AddressInUse { address: busy } if busy == address));
    let port = address.port();
    assert_eq!(error.to_string(), format!("UDP port {port} is in use (address {address})"));
}

#[tokio::test]
async fn binding_to_a_foreign_address_reports_the_address() {
    let error = MeshSocket::bind(Some("192.0.2.1:0".parse().unwrap())).unwrap_err();
    assert_eq!(error.to_string(), "this machine has no address 192.0.2.1");
}

#[test]
fn machine_without_ipv6_listens_on_all_ipv4_addresses() {
    let off = io::Error::from_raw_os_error(rustix::io::Errno::AFNOSUPPORT.raw_os_error());
    let address = "[::]:4863".parse().unwrap();
    assert_eq!(without_ipv6(address, &off), Some("0.0.0.0:4863".parse().unwrap()));
    assert_eq!(without_ipv6("[2001:db8::1]:4863".parse().unwrap(), &off), None);
    assert_eq!(without_ipv6(address, &io::Error::from(ErrorKind::AddrInUse)), None);
}

#[test]
fn addresses_are_converted_to_the_family_of_the_socket() {
    let name = |family, text: &str| {
        address_for(family, text.parse().unwrap()).map(|address| address.to_string())
    };
    assert_eq!(name(Family::Both, "192.0.2.1:9").unwrap(), "[::ffff:192.0.2.1]:9");
    assert_eq!(name(Family::Both, "[2001:db8::1]:9").unwrap(), "[2001:db8::1]:9");
    assert_eq!(name(Family::V4, "[::ffff:192.0.2.1]:9").unwrap(), "192.0.2.1:9");
    assert_eq!(name(Family::V4, "[2001:db8::1]:9"), None);
    assert_eq!(name(Family::V6, "192.0.2.1:9"), None);
}

fn address(port: u16) -> Endpoint {
    std::net::SocketAddr::from(([192, 0, 2, 1], port)).into()
}

#[test]
fn datagrams_of_one_size_to_one_destination_share_a_batch() {
    let mut backlog = Backlog::new(1 << 20);
    for length in [100, 100, 40, 100] {
        assert!(backlog.push(address(1), &vec![0; length], 64));
    }
    assert!(backlog.push(address(2), &[0; 100], 64));
    let mut lengths = Vec::new();
    while let Some(batch) = backlog.front() {
        let bytes = batch.next(64).len();
        lengths.push((batch.destination.remote.port(), bytes));
        backlog.advance(bytes);
    }
    assert_eq!(lengths, [(1, 240), (1, 100), (2, 100)]);
}

#[test]
fn datagrams_are_not_batched_when_offload_is_disabled() {
    let mut backlog = Backlog::new(1 << 20);
    let alone = Endpoint { offload: false, ..address(1) };
    assert!((0..3).all(|_| backlog.push(alone, &[0; 100], 64)));
    assert_eq!(backlog.batches.len(), 3);
}

#[test]
fn full_send_backlog_rejects_datagrams_until_there_is_capacity() {
    let mut backlog = Backlog::new(250);
    assert!(backlog.push(address(1), &[0; 100], 1));
    assert!(backlog.push(address(1), &[0; 100], 1));
    assert!(!backlog.push(address(1), &[0; 100], 1));
    assert_eq!(backlog.advance(100), 1);
    assert!(backlog.push(address(1), &[0; 100], 1));
}

proptest! {
    #[test]
    fn send_backlog_returns_each_datagram_once_and_in_order(
        datagrams in proptest::collection::vec((0u16..3, 0usize..4), 0..200),
        queued_segments in 1usize..80,
        sent_segments in 1usize..80,
    ) {
        let mut backlog = Backlog::new(usize::MAX);
        let mut expected = Vec::new();
        for (index, (port, size)) in datagrams.into_iter().enumerate() {
            let datagram = vec![u8::try_from(index).unwrap(); [0, 1, 700, 1_400][size]];
            prop_assert!(backlog.push(address(port), &datagram, queued_segments));
            expected.push((port, datagram));
        }
        let mut actual = Vec::new();
        while let Some(batch) = backlog.front() {
            let port = batch.destination.remote.port();
            let segment_bytes = batch.segment_bytes;
            let part = batch.next(sent_segments).to_vec();
            if part.is_empty() {
                actual.push((port, Vec::new()));
            }
            actual.extend(part.chunks(segment_bytes).map(|segment| (port, segment.to_vec())));
            let datagrams = backlog.advance(part.len());
            prop_assert!(datagrams <= u64::try_from(sent_segments).unwrap());
        }
        prop_assert_eq!(actual, expected);
        prop_assert_eq!(backlog.bytes, 0);
    }
}
