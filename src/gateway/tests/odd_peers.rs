//! Tests clients that stall or send invalid data, and tasks with unusual responses.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::server::conn::http2 as server_http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raptor_model::gateway::Protocol;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, pause, resume, sleep, timeout};

use crate::tests::fixture::{Browser, Fixture, TIMEOUT, Task, until};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The type code of an HTTP/2 `DATA` frame. The following constants are other frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;

/// Starts a task that sends `response` after the headers of each request, without waiting for a
/// body.
async fn raw_task(response: String) -> Task {
    Task::new("1", move |stream| {
        let response = response.clone();
        async move {
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.is_empty() {
                    lines.get_mut().write_all(response.as_bytes()).await.unwrap();
                }
            }
        }
    })
    .await
}

const EMPTY: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

async fn published(task: &Task) -> (Fixture, SocketAddr) {
    let gateway = Fixture::start().await;
    let address = gateway.publish(Protocol::Http, &[task.ready()]).await;
    (gateway, address)
}

async fn connect_and_send(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

/// Advances the clock by `seconds`, in small steps between which the sockets are served.
async fn advance_clock(seconds: u64) {
    pause();
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        sleep(Duration::from_millis(100)).await;
    }
    resume();
}

/// Reads until the gateway closes the connection, which must happen promptly.
async fn read_until_closed(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = timeout(Duration::from_secs(5), stream.read_to_end(&mut bytes)).await.unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Returns the type and payload of the next frame of `stream`. Panics on a frame of another
/// request's stream.
async fn next_frame(connection: &mut TcpStream, stream: u8) -> (u8, Vec<u8>) {
    loop {
        let mut head = [0; 9];
        timeout(TIMEOUT, connection.read_exact(&mut head)).await.unwrap().unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        connection.read_exact(&mut payload).await.unwrap();
        if head[8] != 0 {
            assert_eq!(head[8], stream, "{head:?}");
            return (head[3], payload);
        }
    }
}

/// A body whose frames the test sends through a channel.
struct ChannelBody(mpsc::UnboundedReceiver<Bytes>);

impl Body for ChannelBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|data| data.map(|data| Ok(Frame::data(data))))
    }
}

/// Connects an HTTP/2 client that responds to pings, and has a small flow-control window.
async fn http2_client(address: SocketAddr) -> SendRequest<ChannelBody> {
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let mut builder = Builder::new(TokioExecutor::new());
    let (sender, connection) =
        builder.initial_stream_window_size(1024).handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Starts a streaming request, which stays open as long as the returned sender lives.
async fn call(
    client: &mut SendRequest<ChannelBody>,
    content: &str,
    path: &str,
) -> (mpsc::UnboundedSender<Bytes>, Response<Incoming>) {
    let (feed, body) = mpsc::unbounded_channel();
    feed.send("hello".into()).unwrap();
    let request = Request::post(format!("http://a{path}")).header("content-type", content);
    let response = client.send_request(request.body(ChannelBody(body)).unwrap());
    (feed, timeout(TIMEOUT, response).await.unwrap().unwrap())
}

/// Starts a gRPC task that echoes each message. For `/flood` it first sends 16 MiB.
async fn grpc_task() -> Task {
    Task::new("1", |stream| async {
        let service = service_fn(|request: Request<Incoming>| async move {
            let (feed, body) = mpsc::unbounded_channel();
            let is_flood = request.uri().path() == "/flood";
            for _ in 0..if is_flood { 1024 } else { 0 } {
                feed.send(Bytes::from_static(&[0; 16 * 1024])).unwrap();
            }
            let mut request = request.into_body();
            tokio::spawn(async move {
                while let Some(Ok(frame)) = request.frame().await {
                    let _ = feed.send(frame.into_data().unwrap_or_default());
                }
            });
            Ok::<_, Infallible>(Response::new(ChannelBody(body)))
        });
        let builder = server_http2::Builder::new(TokioExecutor::new());
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    })
    .await
}

async fn next_message(response: &mut Response<Incoming>) -> Bytes {
    let frame = timeout(TIMEOUT, response.body_mut().frame()).await.unwrap();
    frame.unwrap().unwrap().into_data().unwrap()
}

const GRPC: &str = "application/grpc";

#[tokio::test]
async fn grpc_clients_that_read_nothing_stop_nobody_and_are_dropped_but_one_that_listens_stays() {
    let task = grpc_task().await;
    let (gateway, address) = published(&task).await;
    let mut lazy = http2_client(address).await;
    let mut unread = Vec::new();
    for _ in 0..30 {
        unread.push(call(&mut lazy, GRPC, "/flood").await);
    }
    advance_clock(5).await;
    let mut client = http2_client(address).await;
    let (feed, mut response) = call(&mut client, GRPC, "/watch").await;
    assert_eq!(next_message(&mut response).await, "hello");
    assert_eq!(gateway.in_flight("1").await, 31);
    advance_clock(300).await;
    assert_eq!(gateway.in_flight("1").await, 1);
    feed.send("again".into()).unwrap();
    assert_eq!(next_message(&mut response).await, "again");
}

#[tokio::test]
async fn grpc_web_reaches_a_task_that_speaks_http1_and_an_idle_http2_connection_ends() {
    let task = raw_task(EMPTY.to_owned()).await;
    let (_gateway, address) = published(&task).await;
    let mut client = http2_client(address).await;
    assert_eq!(call(&mut client, "application/grpc-web+proto", "/").await.1.status(), 200);
    advance_clock(40).await;
    assert!(!client.is_closed());
    advance_clock(30).await;
    until(async || client.is_closed()).await;
}

#[tokio::test]
async fn http2_client_without_a_request_is_closed() {
    let task = raw_task(EMPTY.to_owned()).await;
    let (_gateway, address) = published(&task).await;
    let begun = connect_and_send(address, b"PRI ").await;
    let greeted = connect_and_send(address, &[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await;
    advance_clock(13).await;
    read_until_closed(begun).await;
    read_until_closed(greeted).await;
}

/// This is case 8.1.2.6/1 of h2spec.
#[tokio::test]
async fn http2_body_of_the_wrong_length_is_reset_without_a_response() {
    let task = raw_task(EMPTY.to_owned()).await;
    let (_gateway, address) = published(&task).await;
    // `POST http://a/` with `content-length: 1`, and `GET http://a/`, in HPACK.
    let post = frame(HEADERS, 4, 1, b"\x83\x86\x84\x01\x01a\x0f\x0d\x011");
    let get = frame(HEADERS, 5, 3, b"\x82\x86\x84\x01\x01a");
    let mut client =
        connect_and_send(address, &[PREFACE, &frame(SETTINGS, 0, 0, &[]), &post, &get].concat())
            .await;
    assert_eq!(next_frame(&mut client, 3).await.0, HEADERS);
    client.write_all(&frame(DATA, 1, 1, b"test")).await.unwrap();
    assert_eq!(next_frame(&mut client, 1).await, (RST_STREAM, vec![0, 0, 0, 1]));
}

#[tokio::test]
async fn fault_of_the_client_is_not_blamed_on_the_task() {
    let task = raw_task(String::new()).await;
    let (_gateway, address) = published(&task).await;
    let post = |rest: &str| format!("POST / HTTP/1.1\r\nhost: a\r\n{rest}").into_bytes();
    let broken =
        connect_and_send(address, &post("transfer-encoding: chunked\r\n\r\n1\r\nx\r\nzz\r\n"))
            .await;
    assert!(read_until_closed(broken).await.starts_with("HTTP/1.1 400"));
    let short = connect_and_send(address, &post("content-length: 9\r\n\r\nx")).await;
    let mut trickle = connect_and_send(address, &post("content-length: 99999\r\n\r\nx")).await;
    let mut slow = connect_and_send(address, &post("content-length: 99999\r\n\r\nx")).await;
    advance_clock(40).await;
    trickle.write_all(b"x").await.unwrap();
    slow.write_all(&[b'x'; 8000]).await.unwrap();
    advance_clock(40).await;
    assert!(read_until_closed(short).await.starts_with("HTTP/1.1 408"));
    assert!(read_until_closed(trickle).await.starts_with("HTTP/1.1 408"));
    assert!(slow.try_read(&mut [0]).is_err());
}

#[tokio::test]
async fn unusual_messages_pass_and_an_unreadable_response_is_named() {
    let many = "set-cookie: a=b\r\n".repeat(200);
    let head = format!("HTTP/1.1 200 OK\r\n{many}x-a : 1\r\nx-b: 1\r\n 2\r\n");
    let task = raw_task(format!("{head}content-length: 2\r\n\r\nok")).await;
    let (gateway, address) = published(&task).await;
    let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{many}\r\n");
    assert_eq!(Browser::new(address).ask(&request).await.unwrap(), (200, "ok".to_owned()));
    let mut half = connect_and_send(address, b"GET / HTTP/1.0\r\n\r\n").await;
    half.shutdown().await.unwrap();
    assert!(read_until_closed(half).await.ends_with("\r\n\r\nok"));

    let task = raw_task("SSH-2.0\r\n".to_owned()).await;
    gateway.publish(Protocol::Http, &[task.ready()]).await;
    let (status, text) = Browser::new(address).ask(&request).await.unwrap();
    assert!(status == 502 && text.contains("not valid HTTP"), "{status} {text}");
}

#[tokio::test]
async fn connection_that_has_logged_in_serves_no_other_client() {
    let task = Task::new("1", |stream| async move {
        let mut lines = BufReader::new(stream).lines();
        let mut user = 0;
        while let Ok(Some(line)) = lines.next_line().await {
            user |= u8::from(line.contains("NTLM"));
            if line.is_empty() {
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{user}");
                lines.get_mut().write_all(response.as_bytes()).await.unwrap();
            }
        }
    })
    .await;
    let (_gateway, address) = published(&task).await;
    for (header, user) in [("authorization: NTLM abc\r\n", "1"), ("", "0")] {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{header}\r\n");
        assert_eq!(Browser::new(address).ask(&request).await.unwrap().1, user);
    }
}

#[tokio::test]
async fn request_body_of_unknown_length_arrives_with_every_method() {
    let (sender, mut bodies) = mpsc::unbounded_channel();
    let task = Task::http("1", move |request: Request<Incoming>| {
        let sender = sender.clone();
        async move {
            sender.send(request.into_body().collect().await.unwrap().to_bytes()).unwrap();
            Response::new(String::new())
        }
    });
    let task = task.await;
    let (_gateway, address) = published(&task).await;
    let mut client = http2_client(address).await;

    for method in ["GET", "HEAD", "DELETE", "OPTIONS", "POST"] {
        for length in ["", "content-length: 2\r\n"] {
            let request = format!(
                "{method} / HTTP/1.1\r\nhost: a\r\n{length}transfer-encoding: chunked\r\n\r\n\
                 5\r\nhello\r\n0\r\n\r\n"
            );
            let _connection = connect_and_send(address, request.as_bytes()).await;
            let body = timeout(TIMEOUT, bodies.recv()).await.unwrap().unwrap();
            assert_eq!(body, "hello", "{request}");
        }

        let (feed, body) = mpsc::unbounded_channel();
        feed.send("hello".into()).unwrap();
        drop(feed);
        let request =
            Request::builder().method(method).uri("http://a/").body(ChannelBody(body)).unwrap();
        timeout(TIMEOUT, client.send_request(request)).await.unwrap().unwrap();
        assert_eq!(bodies.try_recv().unwrap(), "hello", "{method} over HTTP/2");
    }
}

#[tokio::test]
async fn upload_that_the_client_resets_is_not_passed_on_as_complete() {
    const END_HEADERS: u8 = 4;
    const NO_ERROR: [u8; 4] = [0; 4];
    // `POST http://a/` in HPACK.
    const POST: &[u8] = b"\x83\x86\x84\x01\x01a";

    let (sender, mut received) = mpsc::unbounded_channel();
    let task = Task::new("1", move |stream| {
        let sender = sender.clone();
        async move {
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let _ = sender.send(Some(line));
            }
            let _ = sender.send(None);
        }
    });
    let task = task.await;
    let (_gateway, address) = published(&task).await;
    let mut next_line = async || timeout(TIMEOUT, received.recv()).await.unwrap().unwrap();

    let frames = [
        frame(SETTINGS, 0, 0, &[]),
        frame(HEADERS, END_HEADERS, 1, POST),
        frame(DATA, 0, 1, b"he"),
    ];
    let mut connection = connect_and_send(address, &[PREFACE, &frames.concat()].concat()).await;
    while next_line().await.unwrap() != "he" {}
    connection.write_all(&frame(RST_STREAM, 0, 1, &NO_ERROR)).await.unwrap();

    assert_eq!(next_line().await, None, "the task must not get the final chunk");
}

#[tokio::test]
async fn response_with_a_transfer_encoding_arrives_whole_or_is_rejected() {
    for (headers, status) in [
        ("content-length: 2\r\ntransfer-encoding: chunked", 200),
        ("content-length: 0\r\ntransfer-encoding: chunked", 200),
        ("transfer-encoding: chunked\r\ncontent-length: 9", 200),
        ("transfer-encoding: gzip, chunked", 502),
        ("transfer-encoding: chunked\r\ntransfer-encoding: chunked", 502),
    ] {
        let task =
            raw_task(format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n5\r\nhello\r\n0\r\n\r\n")).await;
        let (_gateway, address) = published(&task).await;

        let request = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
        let response = read_until_closed(connect_and_send(address, request).await).await;

        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{headers}: {response}");
        assert_eq!(
            response.ends_with("5\r\nhello\r\n0\r\n\r\n"),
            status == 200,
            "{headers}: {response}"
        );
    }
}
