//! Provides a test gateway, fake tasks behind it, and an HTTP client that hides no failure.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use raptor_model::exposure::RouteAccess;
use raptor_model::gateway::{
    Backend, BackendState, Listener, ListenerReport, Protocol, Route, RoutingTablePart,
};
use raptor_model::route_options::RouteOptions;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::client::GatewayClient;

pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Fixture {
    pub(super) directory: TempDir,
    pub(super) client: GatewayClient,
    running: AbortHandle,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.running.abort();
    }
}

pub(super) fn run(directory: &Path) -> AbortHandle {
    let directory = directory.to_owned();
    tokio::spawn(async move { crate::run(&directory, true, false).await.unwrap() }).abort_handle()
}

impl Fixture {
    pub(super) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let client = GatewayClient::new(directory.path());
        let running = run(directory.path());
        until(async || client.status().await.is_ok()).await;
        Self { directory, client, running }
    }

    /// Returns whether this gateway has exited after handing over to a newer one.
    pub(super) fn has_ended(&self) -> bool {
        self.running.is_finished()
    }

    /// Kills the gateway, which listens on `address`, and starts it again.
    pub(super) async fn restart(&mut self, address: SocketAddr) {
        self.running.abort();
        until(async || TcpStream::connect(address).await.is_err()).await;
        self.running = run(self.directory.path());
        until(async || self.client.status().await.is_ok()).await;
    }

    /// Publishes a service on a free port, or on the port that it already has.
    pub(super) async fn publish(&self, protocol: Protocol, backends: &[Backend]) -> SocketAddr {
        let reports = self.put("member", part(protocol, None, backends)).await;
        assert_eq!(reports[0].error, None);
        let port = reports[0].address.unwrap().port();
        ([127, 0, 0, 1], port).into()
    }

    pub(super) async fn put(&self, owner: &str, part: RoutingTablePart) -> Vec<ListenerReport> {
        self.client.put_part(owner, &part).await.unwrap()
    }

    /// Returns the number of requests and connections that are in flight to `task`.
    pub(super) async fn in_flight(&self, task: &str) -> u64 {
        self.client.status().await.unwrap().in_flight(task)
    }
}

pub(super) fn part(
    protocol: Protocol,
    port: Option<u16>,
    backends: &[Backend],
) -> RoutingTablePart {
    let route = Route {
        host: None,
        path: "/".to_owned(),
        service: "shop/web".to_owned(),
        backends: backends.to_vec(),
        hashing: None,
        options: RouteOptions::default(),
        protected_paths: Vec::new(),
        access: RouteAccess::default(),
    };
    let listener = Listener {
        name: "shop/web:80".to_owned(),
        address: [127, 0, 0, 1].into(),
        port,
        protocol,
        routes: vec![route],
        is_internal: false,
        network: None,
    };
    RoutingTablePart {
        cluster: "test".to_owned(),
        listeners: vec![listener],
        ..RoutingTablePart::default()
    }
}

/// Polls until `is_true` holds, and panics after [`TIMEOUT`].
pub(super) async fn until(mut is_true: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !is_true().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.expect("it did not happen");
}

/// A fake task that serves a TCP port. Dropping it kills it with all its connections.
pub(super) struct Task {
    pub(super) name: String,
    pub(super) address: SocketAddr,
    running: AbortHandle,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.running.abort();
    }
}

impl Task {
    /// Starts a task that calls `serve` for each connection.
    pub(super) async fn new<F: Future<Output = ()> + Send + 'static>(
        name: &str,
        serve: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let running = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                connections.spawn(serve(stream));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { name: name.to_string(), address, running: running.abort_handle() }
    }

    pub(super) async fn http<F, B>(
        name: &str,
        respond: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data: Send, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        Self::new(name, move |stream| {
            let respond = respond.clone();
            let service = service_fn(move |request| {
                let responding = respond(request);
                async move { Ok::<_, Infallible>(responding.await) }
            });
            async move {
                let serving = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                let _ = serving.with_upgrades().await;
            }
        })
        .await
    }

    pub(super) fn ready(&self) -> Backend {
        let state = BackendState::Ready;
        Backend { task: self.name.clone(), address: self.address.into(), state }
    }

    pub(super) fn draining(&self) -> Backend {
        Backend { state: BackendState::Draining, ..self.ready() }
    }
}

/// A minimal HTTP/1.1 client that never retries a request.
pub(super) struct Browser {
    address: SocketAddr,
    connection: Option<BufReader<TcpStream>>,
}

impl Browser {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address, connection: None }
    }

    /// Sends a request, and returns the status and the body of the response.
    pub(super) async fn ask(&mut self, request: &str) -> std::io::Result<(u16, String)> {
        let result = timeout(TIMEOUT, self.ask_without_timeout(request)).await?;
        if result.is_err() {
            self.connection = None;
        }
        result
    }

    async fn ask_without_timeout(&mut self, request: &str) -> std::io::Result<(u16, String)> {
        let mut stream = match self.connection.take() {
            Some(stream) => stream,
            None => BufReader::new(TcpStream::connect(self.address).await?),
        };
        stream.write_all(request.as_bytes()).await?;
        let mut length = None;
        let mut status = 0;
        let mut closes = false;
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).await? == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            let line = line.trim_end().to_ascii_lowercase();
            if let Some(rest) = line.strip_prefix("http/1.1 ") {
                status = rest[..3].parse().unwrap();
            } else if let Some(value) = line.strip_prefix("content-length: ") {
                length = Some(value.parse::<usize>().unwrap());
            } else if line == "connection: close" {
                closes = true;
            } else if line.is_empty() {
                break;
            }
        }
        let mut body = vec![0; length.expect("the answer has no length")];
        stream.read_exact(&mut body).await?;
        if !closes {
            self.connection = Some(stream);
        }
        Ok((status, String::from_utf8(body).unwrap()))
    }
}
