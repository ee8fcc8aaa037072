//! Serves the gateways of other members, and connects them to the tasks of this member.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::http::uri::Scheme;
use raptor_model::NodeId;
use raptor_model::gateway::{Protocol, WorkerAccess};
use raptor_sys::os::allow_nonlocal_bind;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use socket2::{Domain, Socket, Type};
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::client_address::{CallerRole, Client};
use crate::connections::{ConnectionGuard, Connections, Transport};
use crate::http::{self, AcceptedLogin, HttpConnection};
use crate::listener::{BACKLOG, accept};
use crate::peer::{Hello, HelloReply, PeerRequest, PeerResponse, Token, receive, send};
use crate::route::Routes;
use crate::stream::Stream;
use crate::tcp::{self, BackendConnectError};
use crate::udp;

/// How long a caller may take to send its hello. A congested link may take seconds, and lose the
/// packet once or twice.
const HELLO_TIMEOUT: Duration = Duration::from_secs(20);

/// The server through which other members reach the tasks of one member on this host.
#[derive(Debug)]
pub(crate) struct PeerServer {
    connections: Arc<Connections>,
    /// The token that full members must present.
    full_members_token: Token,
    /// The token that workers must present.
    workers_token: Token,
    /// The token with which this server authenticates itself.
    own_token: Token,
    workers: Mutex<BTreeMap<NodeId, WorkerAccess>>,
    /// The routes of the member's internal listeners, by the name of the listener.
    ports: Mutex<BTreeMap<String, Arc<Routes>>>,
    listening: Mutex<Listening>,
}

#[derive(Debug, Default)]
struct Listening {
    addresses: Vec<SocketAddr>,
    accepting: JoinSet<()>,
}

impl PeerServer {
    /// Creates a server with new random tokens. Returns `None` if the system cannot provide random
    /// numbers.
    pub(crate) fn new(connections: &Arc<Connections>) -> Option<Arc<Self>> {
        let random = ring::rand::SystemRandom::new();
        let half = || Some(u64::from_ne_bytes(ring::rand::generate(&random).ok()?.expose()));
        Some(Arc::new(Self {
            connections: Arc::clone(connections),
            full_members_token: Token([half()?, half()?]),
            workers_token: Token([half()?, half()?]),
            own_token: Token([half()?, half()?]),
            workers: Mutex::default(),
            ports: Mutex::default(),
            listening: Mutex::default(),
        }))
    }

    pub(crate) fn set_ports(
        &self,
        ports: BTreeMap<String, Arc<Routes>>,
        workers: BTreeMap<NodeId, WorkerAccess>,
    ) {
        *lock(&self.workers) = workers;
        *lock(&self.ports) = ports;
    }

    /// Listens on a free port of each of `addresses`, and on no other address. Open connections are
    /// not affected.
    pub(crate) fn listen(self: &Arc<Self>, addresses: &[IpAddr]) {
        let mut listening = lock(&self.listening);
        if listening.addresses.iter().map(SocketAddr::ip).eq(addresses.iter().copied()) {
            return;
        }
        *listening = Listening::default();
        for address in addresses {
            match bind(*address) {
                Ok((listener, address)) => {
                    let server = Arc::clone(self);
                    listening.addresses.push(address);
                    listening.accepting.spawn(accept(Arc::new(listener), move |stream, peer| {
                        spawn(Arc::clone(&server).serve_mesh(stream, peer.ip()));
                    }));
                }
                Err(error) => {
                    tracing::warn!(%address, %error, "cannot listen on the mesh address; members must use streams");
                }
            }
        }
    }

    /// Returns the addresses on which the server listens.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        lock(&self.listening).addresses.clone()
    }

    async fn serve_mesh(self: Arc<Self>, mut stream: TcpStream, peer: IpAddr) {
        tcp::set_nodelay_and_keepalive(&stream);
        let guard = self.connections.admit(Transport::Tcp, peer);
        let mut hello: Option<Hello> = None;
        let receiving = timeout(HELLO_TIMEOUT, receive(&mut stream));
        guard.until_evicted(async { hello = receiving.await.ok().and_then(Result::ok) }).await;
        drop(guard);

        // Identify a worker by its address, because a machine that used to be a full member still
        // knows the other token.
        let is_caller = |(_, access): &(&NodeId, &WorkerAccess)| access.addresses.contains(&peer);
        let worker = lock(&self.workers).iter().find(is_caller).map(|(node, _)| *node);
        if let Some(hello) = hello.filter(|hello| hello.token == Some(self.token_of(worker))) {
            // An error means that the caller has disconnected.
            let _ = self.respond(Stream::Tcp(stream), hello.request, worker).await;
        }
    }

    fn token_of(&self, worker: Option<NodeId>) -> Token {
        if worker.is_some() { self.workers_token } else { self.full_members_token }
    }

    /// Serves a stream from the member's agent, which has already authenticated the caller.
    pub(crate) async fn serve_stream(
        &self,
        mut stream: BufReader<UnixStream>,
        worker: Option<NodeId>,
    ) -> io::Result<()> {
        let hello: Hello = timeout(HELLO_TIMEOUT, receive(&mut stream)).await??;
        // No buffered bytes are lost, because the caller sends nothing more until it gets the
        // greeting.
        self.respond(Stream::Unix(stream.into_inner()), hello.request, worker).await
    }

    async fn greet(&self, stream: &mut Stream, response: PeerResponse) -> io::Result<()> {
        send(stream, &HelloReply { token: self.own_token, answer: response }).await
    }

    async fn respond(
        &self,
        mut stream: Stream,
        request: PeerRequest,
        worker: Option<NodeId>,
    ) -> io::Result<()> {
        let (port, client) = match request {
            PeerRequest::Ping => return self.greet(&mut stream, PeerResponse::Ready).await,
            PeerRequest::Endpoints => {
                let addresses = self.addresses();
                let token = self.token_of(worker);
                return self.greet(&mut stream, PeerResponse::Endpoints { addresses, token }).await;
            }
            PeerRequest::Connect { port, client } => (port, client),
        };

        let caller = worker.map_or(Some(CallerRole::FullMember), |worker| {
            let workers = lock(&self.workers);
            let access = workers.get(&worker).filter(|access| access.may_connect_to(&port))?;
            Some(CallerRole::Worker { has_neighbours: access.shares_network_with(&port) })
        });
        let routes = lock(&self.ports).get(&port).cloned();
        let (Some(routes), Some(caller)) = (routes, caller) else {
            return self.greet(&mut stream, PeerResponse::NotReady).await;
        };

        let guard = self.connections.admit(Transport::Tcp, client.source.ip());
        // An error means that one side has disconnected.
        let serving = async { drop(self.connect(stream, caller, client, routes, &guard).await) };
        guard.until_evicted(serving).await;
        Ok(())
    }

    /// Tells the caller whether a task is ready, and then forwards the caller's traffic to it.
    async fn connect(
        &self,
        mut stream: Stream,
        caller: CallerRole,
        client: Client,
        routes: Arc<Routes>,
        guard: &ConnectionGuard,
    ) -> io::Result<()> {
        let protocol = routes.protocol();
        let route = routes.single_route().filter(|route| route.upstream.has_non_draining_backend());
        let Some(route) = route else {
            return self.greet(&mut stream, PeerResponse::NotReady).await;
        };
        if protocol == Protocol::Udp {
            self.greet(&mut stream, PeerResponse::Ready).await?;
            return tokio::select! {
                result = udp::serve_member(stream, caller, routes, Arc::clone(&self.connections)) => result,
                // A busy link would never close by itself. The next datagram finds the successor.
                () = guard.wait_for_handover() => Ok(()),
            };
        }

        let client = caller.limit_trust(client);
        let client = match protocol {
            Protocol::Tcp => self.connections.task_sockets.sanitise_reported(client),
            _ => Client::PROXY,
        };
        let connected = tcp::connect_any(&route, &client, Instant::now()).await;
        let response = match connected {
            Ok(_) => PeerResponse::Ready,
            Err(BackendConnectError::NoneReady) => PeerResponse::NotReady,
            Err(BackendConnectError::PortClosed) => PeerResponse::PortClosed,
        };
        self.greet(&mut stream, response).await?;
        let Ok((backend_guard, backend)) = connected else { return Ok(()) };

        if protocol == Protocol::Tcp {
            tcp::relay(stream.into(), backend.into(), &backend_guard, guard).await;
            return Ok(());
        }
        drop(backend);

        let connection = HttpConnection {
            routes,
            address: client.source.ip(),
            scheme: Scheme::HTTP,
            caller: Some(caller),
            peer: client,
            guard: guard.clone(),
            reserved: Mutex::new(Some(backend_guard)),
            login: AcceptedLogin::default(),
        };
        Box::pin(http::serve(stream, connection)).await;
        Ok(())
    }
}

/// Listens on a free port of `address`, even if the address is temporarily missing because the
/// agent is restarting.
fn bind(address: IpAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let address = SocketAddr::new(address, 0);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into()).or_else(|_| {
        allow_nonlocal_bind(&socket, address.is_ipv6())?;
        socket.bind(&address.into())
    })?;
    socket.listen(BACKLOG)?;
    let listener = TcpListener::from_std(socket.into())?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}
