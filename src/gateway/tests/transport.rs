//! Tests TCP and UDP forwarding, and the opening of listeners.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use raptor_model::gateway::{
    Backend, BackendAddress, BackendState, ListenerError, Protocol, RoutingTablePart,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::proxy_protocol;
use crate::tests::fixture::{Fixture, TIMEOUT, Task, part, until};

/// Starts a task that reads until the client half-closes, and responds with the bytes in reverse
/// order.
async fn reversing_task() -> Task {
    Task::new("1", |mut stream| async move {
        let mut text = Vec::new();
        stream.read_to_end(&mut text).await.unwrap();
        text.reverse();
        stream.write_all(&text).await.unwrap();
    })
    .await
}

#[tokio::test]
async fn tcp_client_that_ends_its_side_still_gets_the_response() {
    let gateway = Fixture::start().await;
    let task = reversing_task().await;
    let address = gateway.publish(Protocol::Tcp, &[task.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    // Send more than all buffers on the way can hold.
    let text: Vec<u8> = (0..20_000_000u32).map(|number| number.to_le_bytes()[0]).collect();
    client.write_all(&text).await.unwrap();
    client.shutdown().await.unwrap();
    let mut response = Vec::new();
    timeout(TIMEOUT, client.read_to_end(&mut response)).await.unwrap().unwrap();
    response.reverse();
    assert!(response == text);
    until(async || gateway.in_flight("1").await == 0).await;
}

#[tokio::test]
async fn broken_tcp_transfer_does_not_look_complete() {
    let gateway = Fixture::start().await;
    let task = Task::new("1", |mut stream| async move {
        stream.write_all(b"half").await.unwrap();
        stream.set_zero_linger().unwrap();
    })
    .await;
    let address = gateway.publish(Protocol::Tcp, &[task.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let mut response = Vec::new();
    let read = timeout(TIMEOUT, client.read_to_end(&mut response)).await.unwrap();
    assert_eq!(read.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

async fn udp_task(name: &'static str) -> (Backend, UdpSocket) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    (Backend { task: name.to_owned(), address: address.into(), state: BackendState::Ready }, socket)
}

async fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = [0; 2000];
    let (length, from) = timeout(TIMEOUT, socket.recv_from(&mut buffer)).await.unwrap().unwrap();
    (buffer[..length].to_vec(), from)
}

#[tokio::test]
async fn udp_source_keeps_its_backend_and_gets_the_responses() {
    let gateway = Fixture::start().await;
    let (backend, task) = udp_task("1").await;
    let address = gateway.publish(Protocol::Udp, std::slice::from_ref(&backend)).await;
    let clients = [udp_task("a").await.1, udp_task("b").await.1];
    for client in &clients {
        client.send_to(b"question", address).await.unwrap();
        let (text, from) = receive(&task).await;
        assert_eq!(text, b"question");
        task.send_to(b"answer", from).await.unwrap();
        assert_eq!(receive(client).await, (b"answer".to_vec(), address));
    }
    assert_eq!(gateway.in_flight("1").await, 2);

    let (other, other_task) = udp_task("2").await;
    let draining = Backend { state: BackendState::Draining, ..backend };
    gateway.publish(Protocol::Udp, &[other, draining]).await;
    until(async || gateway.in_flight("1").await == 0).await;
    clients[0].send_to(b"again", address).await.unwrap();
    assert_eq!(receive(&other_task).await.0, b"again");
}

#[tokio::test]
async fn taken_port_is_reported_with_its_program_and_opened_when_it_is_free() {
    let gateway = Fixture::start().await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = other.local_addr().unwrap().port();
    let reports = gateway.put("a", part(Protocol::Tcp, Some(port), &[])).await;
    let Some(ListenerError::Taken { by: Some(by), .. }) = &reports[0].error else {
        panic!("{reports:?}");
    };
    assert!(by.contains(&std::process::id().to_string()), "{by}");
    drop(other);
    until(async || TcpStream::connect(("127.0.0.1", port)).await.is_ok()).await;
}

#[tokio::test]
async fn published_port_stays_the_same_after_a_restart_of_the_gateway() {
    let mut gateway = Fixture::start().await;
    let task = reversing_task().await;
    let address = gateway.publish(Protocol::Tcp, &[task.ready()]).await;
    gateway.restart(address).await;
    assert_eq!(gateway.publish(Protocol::Tcp, &[task.ready()]).await, address);
    gateway.put("member", RoutingTablePart::default()).await;
    until(async || TcpStream::connect(address).await.is_err()).await;
}

#[tokio::test]
async fn server_that_speaks_first_is_heard() {
    let gateway = Fixture::start().await;
    let task = Task::new("1", |mut stream| async move {
        stream.write_all(b"welcome").await.unwrap();
        let _ = stream.read_u8().await;
    })
    .await;
    let address = gateway.publish(Protocol::Tcp, &[task.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let mut text = [0; 7];
    timeout(TIMEOUT, client.read_exact(&mut text)).await.unwrap().unwrap();
    assert_eq!(&text, b"welcome");
}

/// A regression test: traffic on a `ports` port was once modified because it looked like HTTP.
#[tokio::test]
async fn tcp_port_carries_http_unchanged() {
    let gateway = Fixture::start().await;
    let task = reversing_task().await;
    let address = gateway.publish(Protocol::Tcp, &[task.ready()]).await;
    for text in [
        &b"GET / HTTP/1.0\r\n\r\n"[..],
        b"PUT /live HTTP/1.1\r\nHost: a\r\n\r\naudio",
        b"GET /?q={\"a\":<\xe4} HTTP/1.1\r\nSOAPAction: x\r\nConnection: keep-alive\r\n\r\n",
    ] {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(text).await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = Vec::new();
        timeout(TIMEOUT, client.read_to_end(&mut response)).await.unwrap().unwrap();
        response.reverse();
        assert_eq!(response, text);
    }
}

#[tokio::test]
async fn udp_source_that_is_never_silent_leaves_a_task_that_has_ended() {
    let gateway = Fixture::start().await;
    let (ended, task) = udp_task("1").await;
    let address = gateway.publish(Protocol::Udp, std::slice::from_ref(&ended)).await;
    let client = udp_task("client").await.1;
    client.send_to(b"hello", address).await.unwrap();
    receive(&task).await;
    drop(task);
    let (next, task) = udp_task("2").await;
    gateway.publish(Protocol::Udp, &[next, ended]).await;
    let mut buffer = [0; 9];
    until(async || {
        client.send_to(b"hello", address).await.unwrap();
        timeout(Duration::from_millis(20), task.recv(&mut buffer)).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn client_that_a_trusted_proxy_names_reaches_the_task_by_the_proxy_protocol() {
    let gateway = Fixture::start().await;
    let task = Task::new("1", |mut stream| async move {
        let [client, _] = proxy_protocol::read(&mut stream).await.unwrap().unwrap();
        let mut rest = String::new();
        stream.read_to_string(&mut rest).await.unwrap();
        stream.write_all(format!("{} {rest}", client.ip()).as_bytes()).await.unwrap();
    })
    .await;
    let backend =
        Backend { address: BackendAddress::Proxied { proxied: task.address }, ..task.ready() };
    let address = gateway.publish(Protocol::Tcp, std::slice::from_ref(&backend)).await;
    let ask = async |text: &str| {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(text.as_bytes()).await.unwrap();
        let _ = client.shutdown().await;
        let mut response = String::new();
        let _ = timeout(TIMEOUT, client.read_to_string(&mut response)).await.unwrap();
        response
    };
    let header = |client: &str| format!("PROXY TCP4 {client} 192.0.2.1 50000 25\r\nhi");
    let claim = header("203.0.113.7");
    assert_eq!(ask(&claim).await, format!("127.0.0.1 {claim}"), "nobody is trusted yet");
    let mut part = part(Protocol::Tcp, None, &[backend]);
    part.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    part.proxy_protocol_ports = vec![address.port()];
    gateway.put("member", part).await;
    assert_eq!(ask(&claim).await, "203.0.113.7 hi");
    assert!(ask(&header("127.0.0.1")).await.starts_with("24"));
    assert_eq!(ask("no header at all\r\n").await, "");
}

#[tokio::test]
async fn port_moves_to_another_address_at_once_and_names_the_service_in_its_way() {
    let gateway = Fixture::start().await;
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let (backend, task) = udp_task("1").await;
        let address = gateway.publish(protocol, std::slice::from_ref(&backend)).await;
        let mut part = part(protocol, Some(address.port()), &[backend]);
        assert_eq!(gateway.put("member", part.clone()).await[0].error, None);
        if protocol == Protocol::Udp {
            udp_task("client").await.1.send_to(b"an open flow", address).await.unwrap();
            receive(&task).await;
        }
        let mut other = part.clone();
        part.listeners[0].address = Ipv6Addr::UNSPECIFIED.into();
        assert_eq!(gateway.put("member", part).await[0].error, None, "{protocol:?}");
        "other".clone_into(&mut other.listeners[0].routes[0].service);
        let reports = gateway.put("other", other).await;
        assert!(matches!(reports[0].error, Some(ListenerError::Conflict { .. })), "{reports:?}");
    }
}

#[tokio::test]
async fn port_for_ipv6_only_leaves_that_of_ipv4_to_another_program() {
    let gateway = Fixture::start().await;
    let task = reversing_task().await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut part = part(Protocol::Tcp, Some(other.local_addr().unwrap().port()), &[task.ready()]);
    part.listeners[0].address = Ipv6Addr::UNSPECIFIED.into();
    let reports = gateway.put("member", part.clone()).await;
    assert!(matches!(reports[0].error, Some(ListenerError::Taken { .. })), "{reports:?}");
    part.listeners[0].routes[0].access.is_ipv6_only = true;
    assert_eq!(gateway.put("member", part).await[0].error, None);
}
