//! The name servers that the system used before the agent.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::net::dns::server::{DATAGRAM_LENGTH_MAX, read_message, write_message};

/// Time limit for one server.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A shared list of servers. The one that answered last is asked first.
#[derive(Debug, Clone, Default)]
pub struct Upstreams(Arc<RwLock<Vec<SocketAddr>>>);

impl Upstreams {
    /// Creates a list.
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self(Arc::new(RwLock::new(servers)))
    }

    pub fn replace(&self, servers: Vec<SocketAddr>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = servers;
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn prefer(&self, server: SocketAddr) {
        let mut servers = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(place) = servers.iter().position(|other| *other == server).filter(|at| *at > 0)
        {
            servers[..=place].rotate_right(1);
        }
    }

    /// Asks the servers in turn over UDP. `None` if none answers.
    pub async fn ask_datagram(&self, question: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            if let Ok(Ok(answer)) = timeout(TIMEOUT, datagram(server, question)).await {
                self.prefer(server);
                return Some(answer);
            }
        }
        None
    }

    /// Asks the servers in turn over TCP. `None` if none answers.
    pub async fn ask_stream(&self, question: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            let asking = async {
                let mut stream = TcpStream::connect(server).await?;
                write_message(&mut stream, question).await?;
                read_message(&mut stream).await
            };
            if let Ok(Ok(answer)) = timeout(TIMEOUT, asking).await {
                return Some(answer);
            }
        }
        None
    }
}

async fn datagram(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    // A new port for each question, connected to the server, so that only its answers count.
    let from: SocketAddr = if server.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = UdpSocket::bind(from).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0u8; DATAGRAM_LENGTH_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if length >= 2 && buffer[..2] == question[..2] {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_server_that_answered_last_is_asked_first() {
        let servers = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let upstreams = Upstreams::new(servers.to_vec());
        upstreams.prefer(servers[2]);
        assert_eq!(upstreams.servers(), [servers[2], servers[0], servers[1]]);
        upstreams.prefer(servers[2]);
        upstreams.prefer(SocketAddr::from(([127, 0, 0, 1], 9)));
        assert_eq!(upstreams.servers(), [servers[2], servers[0], servers[1]]);
    }
}
