//! Tests HTTP forwarding: upgrades, streaming, trailers, HTTP/2, and rejected requests.

use std::convert::Infallible;

use hyper::body::{Bytes, Frame, Incoming};
use hyper::client::conn::http2 as client_http2;
use hyper::server::conn::http2 as server_http2;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raptor_model::gateway::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::tests::fixture::{Browser, Fixture, TIMEOUT, Task, part, until};

async fn named_task(name: &'static str) -> Task {
    Task::http(name, move |_| async move { Response::new(name.to_owned()) }).await
}

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

/// Starts a task that accepts an upgrade, and then echoes every byte.
async fn websocket_task(name: &str) -> Task {
    Task::http(name, |mut request: Request<Incoming>| async move {
        tokio::spawn(async move {
            let stream = hyper::upgrade::on(&mut request).await.unwrap();
            let (mut read, mut write) = tokio::io::split(TokioIo::new(stream));
            let _ = tokio::io::copy(&mut read, &mut write).await;
        });
        let mut response = Response::new(String::new());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert("connection", "Upgrade".parse().unwrap());
        response.headers_mut().insert("upgrade", "websocket".parse().unwrap());
        response
    })
    .await
}

async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = Vec::new();
    while !text.ends_with(end.as_bytes()) {
        let byte = timeout(TIMEOUT, stream.read_u8()).await.unwrap();
        text.push(byte.unwrap_or_else(|error| panic!("{error}: {}", text.escape_ascii())));
    }
    String::from_utf8(text).unwrap()
}

#[tokio::test]
async fn websocket_outlives_the_draining_of_its_task() {
    let gateway = Fixture::start().await;
    let old = websocket_task("old").await;
    let address = gateway.publish(Protocol::Http, &[old.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let request = "GET /chat HTTP/1.1\r\nhost: a\r\nconnection: keep-alive, Upgrade\r\nupgrade: websocket\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    let head = read_until(&mut client, "\r\n\r\n").await.to_lowercase();
    assert!(head.starts_with("http/1.1 101") && head.contains("upgrade: websocket"), "{head}");

    let new = named_task("new").await;
    gateway.publish(Protocol::Http, &[new.ready(), old.draining()]).await;
    assert_eq!(gateway.in_flight("old").await, 1);
    client.write_all(b"still here;").await.unwrap();
    assert_eq!(read_until(&mut client, ";").await, "still here;");
    assert_eq!(Browser::new(address).ask(GET).await.unwrap(), (200, "new".to_owned()));
    drop(client);
    until(async || gateway.in_flight("old").await == 0).await;
}

#[tokio::test]
async fn request_waits_while_no_task_is_ready() {
    let gateway = Fixture::start().await;
    let address = gateway.publish(Protocol::Http, &[]).await;
    let waiting = tokio::spawn(async move { Browser::new(address).ask(GET).await.unwrap() });
    tokio::task::yield_now().await;
    let task = named_task("late").await;
    gateway.publish(Protocol::Http, &[task.ready()]).await;
    assert_eq!(waiting.await.unwrap(), (200, "late".to_owned()));
}

#[tokio::test]
async fn dead_task_does_not_fail_requests_while_another_is_ready() {
    let gateway = Fixture::start().await;
    let dead = named_task("dead").await;
    let alive = named_task("alive").await;
    let address = gateway.publish(Protocol::Http, &[dead.ready(), alive.ready()]).await;
    let mut browser = Browser::new(address);
    for _ in 0..4 {
        browser.ask(GET).await.unwrap();
    }
    drop(dead);
    for _ in 0..20 {
        let request = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(Browser::new(address).ask(GET).await.unwrap().0, 200);
        assert_eq!(browser.ask(request).await.unwrap(), (200, "alive".to_owned()));
    }
}

#[tokio::test]
async fn bodies_stream_in_both_directions() {
    let gateway = Fixture::start().await;
    let echo =
        Task::http("1", |request: Request<Incoming>| async { Response::new(request.into_body()) });
    let echo = echo.await;
    let address = gateway.publish(Protocol::Http, &[echo.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let head = "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n";
    client.write_all(head.as_bytes()).await.unwrap();
    for piece in ["one;", "two;"] {
        client.write_all(format!("4\r\n{piece}\r\n").as_bytes()).await.unwrap();
        // The response to this chunk arrives before the next chunk is sent.
        assert!(read_until(&mut client, &format!("{piece}\r\n")).await.contains(piece));
    }
    client.write_all(b"0\r\n\r\n").await.unwrap();
    read_until(&mut client, "0\r\n\r\n").await;
    until(async || gateway.in_flight("1").await == 0).await;
}

#[tokio::test]
async fn task_hears_at_once_that_the_client_has_gone() {
    let gateway = Fixture::start().await;
    let (reporter, mut requests) = mpsc::unbounded_channel();
    let task = Task::http("1", move |_| {
        reporter.send(()).unwrap();
        std::future::pending::<Response<String>>()
    })
    .await;
    let address = gateway.publish(Protocol::Http, &[task.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(GET.as_bytes()).await.unwrap();
    requests.recv().await.unwrap();
    assert_eq!(gateway.in_flight("1").await, 1);
    drop(client);
    until(async || gateway.in_flight("1").await == 0).await;
}

#[tokio::test]
async fn ambiguous_requests_are_refused() {
    let gateway = Fixture::start().await;
    let task = named_task("1").await;
    let address = gateway.publish(Protocol::Http, &[task.ready()]).await;
    for (request, status) in [
        ("GET / HTTP/1.1\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nhost : a\r\n\r\n", 400),
        ("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nx", 400),
        ("POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 501),
        ("POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked, x\r\n\r\n0\r\n\r\n", 400),
        ("CONNECT a:80 HTTP/1.1\r\nhost: a\r\n\r\n", 405),
    ] {
        let response = Browser::new(address).ask(request).await;
        assert_eq!(response.unwrap().0, status, "{request}");
    }
    let long = format!("GET / HTTP/1.1\r\nhost: a\r\nx: {}\r\n\r\n", "y".repeat(70_000));
    assert!(Browser::new(address).ask(&long).await.is_ok_and(|(status, _)| status == 431));
}

#[tokio::test]
async fn unknown_host_has_no_service() {
    let gateway = Fixture::start().await;
    let task = named_task("1").await;
    let mut part = part(Protocol::Http, None, &[task.ready()]);
    part.listeners[0].routes[0].host = Some("shop.example.com".to_owned());
    let listener = gateway.put("a", part).await[0].address.unwrap();
    let mut browser = Browser::new(([127, 0, 0, 1], listener.port()).into());
    assert_eq!(browser.ask(GET).await.unwrap().0, 404);
    let request = "GET / HTTP/1.1\r\nhost: Shop.Example.com:80\r\n\r\n";
    assert_eq!(browser.ask(request).await.unwrap().0, 200);
}

/// A body that consists of one data frame and trailers.
struct WithTrailers(Vec<Frame<Bytes>>);

impl hyper::body::Body for WithTrailers {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        std::task::Poll::Ready(self.0.pop().map(Ok))
    }
}

fn with_trailers() -> WithTrailers {
    let mut trailers = hyper::HeaderMap::new();
    trailers.insert("grpc-status", "0".parse().unwrap());
    WithTrailers(vec![Frame::trailers(trailers), Frame::data("hello".into())])
}

#[tokio::test]
async fn grpc_goes_through_with_its_trailers() {
    let gateway = Fixture::start().await;
    let task = Task::new("1", |stream| async {
        let service = service_fn(|request: Request<Incoming>| async move {
            assert_eq!(request.version(), Version::HTTP_2);
            Ok::<_, Infallible>(Response::new(with_trailers()))
        });
        let builder = server_http2::Builder::new(TokioExecutor::new());
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    })
    .await;
    let address = gateway.publish(Protocol::Http, &[task.ready()]).await;
    let stream = TcpStream::connect(address).await.unwrap();
    let builder = client_http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post("http://a/x.Y/Z").header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(with_trailers()).unwrap();
    let mut response = sender.send_request(request).await.unwrap();
    let mut trailers = None;
    while let Some(frame) = std::future::poll_fn(|context| {
        hyper::body::Body::poll_frame(std::pin::Pin::new(response.body_mut()), context)
    })
    .await
    {
        trailers = frame.unwrap().into_trailers().ok().or(trailers);
    }
    assert_eq!(trailers.unwrap()["grpc-status"], "0");
    until(async || gateway.in_flight("1").await == 0).await;
}

#[tokio::test]
async fn http2_client_reaches_a_task_that_speaks_http1() {
    let gateway = Fixture::start().await;
    let task = named_task("1").await;
    let address = gateway.publish(Protocol::Http, &[task.ready()]).await;
    let stream = TcpStream::connect(address).await.unwrap();
    let builder = client_http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    for _ in 0..3 {
        let request = Request::get("http://a/").body(String::new()).unwrap();
        assert_eq!(sender.send_request(request).await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn response_to_head_keeps_its_length() {
    let gateway = Fixture::start().await;
    let task = named_task("hello").await;
    let address = gateway.publish(Protocol::Http, &[task.ready()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    for _ in 0..2 {
        client.write_all(b"HEAD / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        let head = read_until(&mut client, "\r\n\r\n").await;
        assert!(head.contains("Content-Length: 5"), "{head}");
    }
}
