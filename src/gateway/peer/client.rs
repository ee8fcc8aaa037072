//! Connects to the gateway of another member, over the mesh or through a stream, and estimates the
//! round-trip time.

use std::io::{self, ErrorKind, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::{FuturesOrdered, StreamExt as _};
use raptor_model::NodeId;
use raptor_sys::files::SocketPath;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::helper::PrivilegedStep;
use crate::peer::{Hello, HelloReply, PeerRequest, PeerResponse, Token, receive, send};
use crate::stream::Stream;
use crate::tcp;

/// The lower bound of the adaptive timeout for a member's response, however near the member is.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_millis(400);

/// The upper bound of the adaptive timeout. It also limits a probe, and each step of the search
/// for a member's endpoints.
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The extra time for a TCP handshake over the mesh, which lets a lost SYN be retransmitted.
const HANDSHAKE_MARGIN: Duration = Duration::from_millis(1200);

/// How long connections are tunnelled through the agents before a direct connection over the mesh
/// is tried again, in case a firewall has been opened.
const MESH_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long the result of a probe is reused.
const PROBE_VALIDITY: Duration = Duration::from_millis(300);

/// The maximum size in bytes of the HTTP head with which an agent responds to a stream request.
const HEAD_SIZE_MAX: usize = 1024;

/// The transport by which a member's gateway is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerPathState {
    Unknown,
    /// A direct connection over the mesh is being tried. New connections wait for the result.
    Searching,
    Mesh(PeerGatewayEndpoint),
    /// Connections are tunnelled through the agents. Contains the time at which to try a direct
    /// connection over the mesh again, or `None` while an attempt is in progress.
    Streams(Option<Instant>),
}

/// The mesh address of another member's gateway, with the tokens that authenticate both sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerGatewayEndpoint {
    address: SocketAddr,
    own_token: Token,
    peer_token: Token,
}

/// An estimate of the time from opening a connection to another gateway until its first response,
/// computed as in RFC 6298.
#[derive(Debug, Default)]
struct RoundTrip {
    smoothed: Duration,
    variation: Duration,
}

impl RoundTrip {
    fn add(&mut self, sample: Duration) {
        if self.smoothed.is_zero() {
            self.smoothed = sample;
            self.variation = sample / 2;
        } else {
            self.variation = (self.variation * 3 + self.smoothed.abs_diff(sample)) / 4;
            self.smoothed = (self.smoothed * 7 + sample) / 8;
        }
    }

    fn response_timeout(&self) -> Duration {
        (self.smoothed * 2 + self.variation * 4).clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX)
    }
}

/// The client for the gateway of one other member, shared by all backends on that member.
#[derive(Debug)]
pub(crate) struct PeerLink {
    node: NodeId,
    /// The API socket of the local agent that opens streams.
    agent: PathBuf,
    /// The mesh addresses of that agent's member.
    own_addresses: Mutex<Vec<IpAddr>>,
    path: watch::Sender<PeerPathState>,
    round_trip: Mutex<RoundTrip>,
    /// The most recent probe. The lock is held while a probe runs, so that all requests share it.
    last_probe: tokio::sync::Mutex<Option<ProbeResult>>,
}

/// The result of a ping to a member's gateway.
#[derive(Debug, Clone, Copy)]
struct ProbeResult {
    finished_at: Instant,
    is_responsive: bool,
}

impl PeerLink {
    pub(crate) fn new(node: NodeId, agent: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            node,
            agent,
            own_addresses: Mutex::default(),
            path: watch::Sender::new(PeerPathState::Unknown),
            round_trip: Mutex::default(),
            last_probe: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn set_own_addresses(&self, addresses: &[IpAddr]) {
        let mut own = lock(&self.own_addresses);
        if *own != addresses {
            *own = addresses.to_vec();
            self.path.send_replace(PeerPathState::Unknown);
        }
    }

    /// Returns how long to wait for this member's first response on a new connection, before
    /// another backend is the better choice.
    pub(crate) fn response_timeout(&self) -> Duration {
        lock(&self.round_trip).response_timeout()
    }

    /// Starts to find out whether the member is reachable over the mesh, if that is due, and waits
    /// a moment for the result. The caller's timeout should begin afterwards.
    pub(crate) async fn check_mesh_reachability(self: &Arc<Self>) {
        if self.has_mesh_interface() {
            // The search continues in the background, and `connect_and_request` waits for it.
            let _ = timeout(self.response_timeout(), self.find_path()).await;
        }
    }

    fn has_mesh_interface(&self) -> bool {
        !lock(&self.own_addresses).is_empty()
    }

    /// Starts a search if one is due, and returns the path. Waits for the search only if no path is
    /// known. Returns [`PeerPathState::Unknown`] if the search has failed.
    async fn find_path(self: &Arc<Self>) -> PeerPathState {
        let is_due = self.path.send_if_modified(|path| {
            *path = match *path {
                PeerPathState::Unknown => PeerPathState::Searching,
                PeerPathState::Streams(Some(due)) if due <= Instant::now() => {
                    PeerPathState::Streams(None)
                }
                _ => return false,
            };
            true
        });
        if is_due {
            spawn(Arc::clone(self).search());
        }

        let mut path = self.path.subscribe();
        let found = path.wait_for(|path| *path != PeerPathState::Searching).await;
        found.map_or(PeerPathState::Unknown, |path| *path)
    }

    /// Changes the path to `to`, unless another task has changed it from `from` meanwhile.
    fn change_path(&self, from: PeerPathState, to: PeerPathState) {
        self.path.send_modify(|path| *path = if *path == from { to } else { *path });
    }

    async fn search(self: Arc<Self>) {
        let path = match self.endpoint().await {
            Ok(Some(endpoint)) => PeerPathState::Mesh(endpoint),
            Ok(None) => PeerPathState::Streams(Some(Instant::now() + MESH_RETRY_DELAY)),
            // An agent is restarting, or the member is unreachable.
            Err(_) => PeerPathState::Unknown,
        };
        self.path.send_replace(path);
    }

    /// Finds a working mesh endpoint of the member. Returns `None` if the member responds through a
    /// stream, but not over the mesh.
    async fn endpoint(&self) -> io::Result<Option<PeerGatewayEndpoint>> {
        // A ping also fails while an agent restarts. The restart closes this stream too, which
        // tells it apart from a firewall.
        let spare_stream = timeout(RESPONSE_TIMEOUT_MAX, self.open_stream()).await??;

        let asking = self.ask_by_stream(PeerRequest::Endpoints);
        let (_, greeting) = timeout(RESPONSE_TIMEOUT_MAX, asking).await??;
        let PeerResponse::Endpoints { addresses, token } = &greeting.answer else {
            return Ok(None);
        };

        let own = lock(&self.own_addresses).clone();
        let is_usable = |address: &&SocketAddr| {
            own.iter().any(|own_address| own_address.is_ipv4() == address.is_ipv4())
        };
        let mut pings = FuturesOrdered::new();
        for &address in addresses.iter().filter(is_usable) {
            let endpoint =
                PeerGatewayEndpoint { address, own_token: *token, peer_token: greeting.token };
            pings.push_back(async move { (endpoint, self.ping_over_mesh(endpoint).await) });
        }
        if pings.is_empty() {
            return Ok(None);
        }
        while let Some((endpoint, result)) = pings.next().await {
            let Err(error) = result else { return Ok(Some(endpoint)) };
            tracing::debug!(address = %endpoint.address, %error, "cannot reach a member over the mesh");
        }

        let hello = Hello { token: None, request: PeerRequest::Endpoints };
        let asking = self.greet(spare_stream, &hello, Instant::now());
        let (_, confirmation) = timeout(RESPONSE_TIMEOUT_MAX, asking).await??;
        if confirmation.answer != greeting.answer {
            return Err(io::Error::other("the member's gateway has moved to other endpoints"));
        }
        Ok(None)
    }

    async fn ping_over_mesh(&self, endpoint: PeerGatewayEndpoint) -> io::Result<()> {
        timeout(RESPONSE_TIMEOUT_MAX, self.ask_over_mesh(endpoint, PeerRequest::Ping)).await??;
        Ok(())
    }

    /// Opens a connection and sends `request`. This has no overall timeout. Call
    /// [`Self::check_mesh_reachability`] first.
    ///
    /// A stream breaks when either agent restarts, so it is used only if the mesh is known not to
    /// work. A slow search or a single failure over the mesh does not show that.
    pub(crate) async fn connect_and_request(
        self: &Arc<Self>,
        request: PeerRequest,
    ) -> io::Result<(Stream, PeerResponse)> {
        let path = *self.path.borrow();
        if let PeerPathState::Mesh(endpoint) = path {
            if let Ok(asked) = self.ask_over_mesh(endpoint, request.clone()).await {
                return Ok(asked);
            }
            // The member may have a new gateway, which listens on another port.
            self.change_path(path, PeerPathState::Unknown);
        }

        if self.has_mesh_interface() && !matches!(path, PeerPathState::Streams(_)) {
            // Wait for the member first, because the caller may wait longer than a search does.
            self.ask_by_stream(PeerRequest::Ping).await?;
            match self.find_path().await {
                PeerPathState::Mesh(endpoint) => {
                    return self.ask_over_mesh(endpoint, request).await;
                }
                PeerPathState::Streams(_) => {}
                PeerPathState::Unknown | PeerPathState::Searching => {
                    return Err(ErrorKind::HostUnreachable.into());
                }
            }
        }

        let (stream, greeting) = self.ask_by_stream(request).await?;
        Ok((stream, greeting.answer))
    }

    async fn ask_over_mesh(
        &self,
        endpoint: PeerGatewayEndpoint,
        request: PeerRequest,
    ) -> io::Result<(Stream, PeerResponse)> {
        let started = Instant::now();
        let limit = self.response_timeout() + HANDSHAKE_MARGIN;
        let stream = timeout(limit, TcpStream::connect(endpoint.address)).await??;
        if !lock(&self.own_addresses).contains(&stream.local_addr()?.ip()) {
            return Err(io::Error::other("the route to it does not go through the mesh"));
        }
        tcp::set_nodelay_and_keepalive(&stream);

        let hello = Hello { token: Some(endpoint.own_token), request };
        let (stream, greeting) = self.greet(Stream::Tcp(stream), &hello, started).await?;
        if greeting.token != endpoint.peer_token {
            return Err(io::Error::other("another process is listening on its gateway's port"));
        }
        Ok((stream, greeting.answer))
    }

    async fn ask_by_stream(&self, request: PeerRequest) -> io::Result<(Stream, HelloReply)> {
        let started = Instant::now();
        let stream = self.open_stream().await?;
        self.greet(stream, &Hello { token: None, request }, started).await
    }

    /// Asks the local agent for a stream to the member's gateway.
    async fn open_stream(&self) -> io::Result<Stream> {
        let open = PrivilegedStep::OpenStream { agent: self.agent.clone(), node: self.node };
        let mut stream = UnixStream::from_std(open.run().await?.take_socket()?.into())?;
        // Nothing follows the HTTP head until the hello is sent, so this cannot read too much.
        let mut head = Vec::with_capacity(HEAD_SIZE_MAX);
        while !head.ends_with(b"\r\n\r\n") {
            let is_end = head.len() >= HEAD_SIZE_MAX || stream.read_buf(&mut head).await? == 0;
            if is_end || !head.iter().zip(b"HTTP/1.1 101 ").all(|(one, other)| one == other) {
                return Err(ErrorKind::HostUnreachable.into());
            }
        }
        Ok(Stream::Unix(stream))
    }

    async fn greet(
        &self,
        mut stream: Stream,
        hello: &Hello,
        started: Instant,
    ) -> io::Result<(Stream, HelloReply)> {
        send(&mut stream, hello).await?;
        let greeting = receive(&mut stream).await?;
        lock(&self.round_trip).add(started.elapsed());
        Ok((stream, greeting))
    }

    /// Returns whether the member responds to a ping within its usual time. A late response still
    /// updates the round-trip estimate.
    pub(crate) async fn probe(self: &Arc<Self>) -> bool {
        let mut last_probe = self.last_probe.lock().await;
        if let Some(probe) = *last_probe
            && probe.finished_at.elapsed() < PROBE_VALIDITY
        {
            return probe.is_responsive;
        }

        let link = Arc::clone(self);
        let ping = spawn(async move {
            timeout(RESPONSE_TIMEOUT_MAX, link.connect_and_request(PeerRequest::Ping)).await.is_ok()
        });
        let is_responsive = timeout(self.response_timeout(), ping).await.is_ok();
        *last_probe = Some(ProbeResult { finished_at: Instant::now(), is_responsive });
        is_responsive
    }
}

/// Connects to an agent and requests a stream, without waiting for the response.
///
/// If the agent rejects the request, `connection: close` keeps it from reading further requests.
/// The unprivileged gateway that gets this connection therefore cannot send commands to the agent.
pub(crate) fn request_stream(agent: &std::path::Path, node: NodeId) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&SockAddr::unix(SocketPath::new(agent)?.as_path())?)?;
    let upgrade = format!(
        "GET /v1/gateways/{node} HTTP/1.1\r\nhost: raptor\r\n\
         connection: upgrade, close\r\nupgrade: raptor-stream\r\n\r\n"
    );
    (&socket).write_all(upgrade.as_bytes())?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_follows_the_round_trip() {
        let mut round_trip = RoundTrip::default();
        let mut after = |milliseconds, count| {
            (0..count).for_each(|_| round_trip.add(Duration::from_millis(milliseconds)));
            round_trip.response_timeout().as_millis()
        };
        assert_eq!(after(1, 10), 400);
        assert!(after(1600, 1) > 1600, "one slow answer is enough");
        assert!((3200..3400).contains(&after(1600, 50)));
        assert_eq!(after(1, 50), 400);
    }
}
