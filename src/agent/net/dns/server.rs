//! The DNS server's sockets. Queries for other domains are forwarded to the servers that the system
//! used before.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::timeouts::ACCEPT_PAUSE;
use raptor_sys::task::spawn;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::net::dns::answer::{DnsAction, SharedZone, Transport, answer};
use crate::net::dns::system_resolver::Upstreams;

pub(super) const DATAGRAM_LENGTH_MAX: usize = 4096;

/// The maximum number of forwarded UDP queries and TCP connections that are handled at once.
const CONCURRENT_MAX: usize = 256;

/// How many ports are tried to find one that is free for both TCP and UDP.
const PORTS_TRIED_MAX: u32 = 16;

const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A running DNS server, which stops when it is dropped.
#[derive(Debug)]
pub struct DnsServer {
    tasks: Vec<AbortHandle>,
    /// The address to which clients send their queries.
    pub local: SocketAddr,
}

struct DnsServerState {
    zone: Arc<SharedZone>,
    upstreams: Upstreams,
    permits: Arc<Semaphore>,
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

impl DnsServer {
    /// Starts the server at `listen`, for UDP and TCP.
    pub async fn start(
        listen: SocketAddr,
        zone: Arc<SharedZone>,
        upstreams: Upstreams,
    ) -> io::Result<Self> {
        let (listener, socket) = bind(listen).await?;
        let local = socket.local_addr()?;
        let socket = Arc::new(socket);
        let permits = Arc::new(Semaphore::new(CONCURRENT_MAX));
        let shared = Arc::new(DnsServerState { zone, upstreams, permits });
        let datagrams = spawn(serve_datagrams(socket, Arc::clone(&shared)));
        let connections = spawn(serve_connections(listener, shared));
        Ok(Self { tasks: vec![datagrams.abort_handle(), connections.abort_handle()], local })
    }
}

/// Binds the same port for TCP and UDP.
///
/// For port 0, the kernel picks a port that is free for only one protocol, so several ports may be
/// tried. TCP is bound first, because it has fewer free ports: each connection of the last minute
/// still occupies one.
async fn bind(listen: SocketAddr) -> io::Result<(TcpListener, UdpSocket)> {
    let mut ports_left = if listen.port() == 0 { PORTS_TRIED_MAX } else { 1 };
    loop {
        let listener = TcpListener::bind(listen).await?;
        ports_left -= 1;
        match UdpSocket::bind(listener.local_addr()?).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && ports_left > 0 => {}
            socket => return Ok((listener, socket?)),
        }
    }
}

async fn serve_datagrams(socket: Arc<UdpSocket>, shared: Arc<DnsServerState>) {
    let mut buffer = vec![0u8; DATAGRAM_LENGTH_MAX];
    loop {
        // An error here concerns an earlier response, and does not affect the next query.
        let Ok((length, source)) = socket.recv_from(&mut buffer).await else { continue };
        let query = &buffer[..length];
        match shared.zone.with(|zone| answer(zone, query, Transport::Udp)) {
            DnsAction::Answer(bytes) => drop(socket.send_to(&bytes, source).await),
            DnsAction::Drop => {}
            DnsAction::Forward(rejection) => {
                let Ok(permit) = Arc::clone(&shared.permits).try_acquire_owned() else { continue };
                let socket = Arc::clone(&socket);
                let shared = Arc::clone(&shared);
                let query = query.to_vec();
                spawn(async move {
                    let response = shared.upstreams.query_udp(&query).await;
                    let _ = socket.send_to(&response.unwrap_or(rejection), source).await;
                    drop(permit);
                });
            }
        }
    }
}

async fn serve_connections(listener: TcpListener, shared: Arc<DnsServerState>) {
    loop {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&shared.permits).acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let shared = Arc::clone(&shared);
        spawn(async move {
            // The client may have closed the connection.
            let _ = serve_connection(stream, &shared).await;
            drop(permit);
        });
    }
}

async fn serve_connection(mut stream: TcpStream, shared: &DnsServerState) -> io::Result<()> {
    while let Ok(query) = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await {
        let query = query?;
        let response = match shared.zone.with(|zone| answer(zone, &query, Transport::Tcp)) {
            DnsAction::Answer(bytes) => bytes,
            DnsAction::Drop => return Ok(()),
            DnsAction::Forward(rejection) => {
                shared.upstreams.query_tcp(&query).await.unwrap_or(rejection)
            }
        };
        write_message(&mut stream, &response).await?;
    }
    Ok(())
}

/// Reads one message with its length prefix (RFC 1035, section 4.2.2).
pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    let mut bytes = vec![0u8; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

pub(super) async fn write_message(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], bytes].concat()).await
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, Query, ResponseCode};
    use hickory_proto::rr::RecordType;

    use super::*;
    use crate::net::dns::answer::DnsZone;

    fn query(name: &str) -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Query::query(name.parse().unwrap(), RecordType::AAAA));
        message.to_vec().unwrap()
    }

    fn zone() -> Arc<SharedZone> {
        let mut zone = DnsZone::new("lab".parse().unwrap());
        let address = "fc00::1".parse().unwrap();
        zone.add(&"web-1".parse().unwrap(), address, vec![address.into()]);
        Arc::new(SharedZone::new(zone))
    }

    async fn ask(server: &DnsServer, name: &str) -> (Message, Message) {
        let asked = query(name);
        let answer = Upstreams::new(vec![server.local]).query_udp(&asked).await.unwrap();
        let over_tcp = Upstreams::new(vec![server.local]).query_tcp(&asked).await.unwrap();
        (Message::from_vec(&answer).unwrap(), Message::from_vec(&over_tcp).unwrap())
    }

    #[tokio::test]
    async fn dns_server_answers_member_names_and_forwards_other_queries() {
        let listen: SocketAddr = "127.0.0.1:0".parse().unwrap();
        // This server has no upstream servers.
        let alone = DnsServer::start(listen, zone(), Upstreams::default()).await.unwrap();
        for message in <[Message; 2]>::from(ask(&alone, "web-1.raptor.").await) {
            assert_eq!(message.answers.len(), 1);
        }
        for message in <[Message; 2]>::from(ask(&alone, "example.org.").await) {
            assert_eq!(message.metadata.response_code, ResponseCode::Refused);
        }

        let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let dead = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let upstreams = Upstreams::new(vec![dead, upstream.local_addr().unwrap()]);
        let server = DnsServer::start(listen, zone(), upstreams).await.unwrap();
        let asked = query("example.org.");
        let answering = async {
            let mut buffer = [0u8; 512];
            let (length, source) = upstream.recv_from(&mut buffer).await.unwrap();
            // Responses with a wrong ID or from another server must be ignored.
            upstream.send_to(&[buffer[0] ^ 1, buffer[1]], source).await.unwrap();
            let stranger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            stranger.send_to(&buffer[..2], source).await.unwrap();
            upstream.send_to(&buffer[..length], source).await.unwrap();
            buffer[..length].to_vec()
        };
        let local = Upstreams::new(vec![server.local]);
        let (answer, sent) = tokio::join!(local.query_udp(&asked), answering);
        assert_eq!(answer.unwrap(), sent);
        assert_eq!(sent, asked);
    }
}
