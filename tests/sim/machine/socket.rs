//! The fake UDP socket. [`crate::network`] carries datagrams from a machine's outbox to another
//! machine's inbox.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use raptor_agent::host::Socket;
use raptor_mesh::Endpoint;
use raptor_mesh::interfaces::{InterfacesError, LocalEndpoints};
use raptor_mesh::socket::SocketCounters;
use raptor_mesh::socket::data_socket::DataSocket;

use super::Machine;

/// How many datagrams the kernel keeps for a suspended agent.
const INBOX_MAX: usize = 1000;
/// How many datagrams the real socket reads at once.
const BATCH: usize = 8;

#[derive(Clone)]
pub struct Datagram {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub bytes: Vec<u8>,
}

impl Machine {
    pub fn deliver(&self, datagram: Datagram) {
        let mut state = self.state();
        if state.inbox.len() < INBOX_MAX {
            state.inbox.push_back(datagram);
            self.datagram_arrived.notify_one();
        }
    }
}

pub struct FakeSocket(pub Arc<Machine>);

#[async_trait]
impl Socket for FakeSocket {
    fn local_address(&self) -> io::Result<SocketAddr> {
        Ok(self.0.address)
    }

    fn local_endpoints(&self, _members: &[IpAddr]) -> Result<LocalEndpoints, InterfacesError> {
        Ok(LocalEndpoints { main: vec![self.0.address], ..LocalEndpoints::default() })
    }

    fn broadcast_destinations(&self, _ports: &[u16]) -> Vec<SocketAddr> {
        // No two simulated machines share a local network.
        Vec::new()
    }

    async fn ready(&self) -> io::Result<()> {
        while self.0.state().inbox.is_empty() {
            self.0.datagram_arrived.notified().await;
        }
        Ok(())
    }

    fn receive(&mut self, handle: &mut dyn FnMut(Endpoint, &mut [u8])) -> io::Result<usize> {
        for count in 0..BATCH {
            let Some(mut datagram) = self.0.state().inbox.pop_front() else { return Ok(count) };
            handle(datagram.source.into(), &mut datagram.bytes);
        }
        Ok(BATCH)
    }

    fn send(&mut self, destination: Endpoint, datagram: &[u8]) {
        self.0.state().outbox.push(Datagram {
            source: self.0.address,
            destination: destination.remote,
            bytes: datagram.to_vec(),
        });
    }

    fn flush(&mut self) {}

    fn counters(&self) -> SocketCounters {
        SocketCounters::default()
    }

    fn hand_over_receiving(&mut self) -> io::Result<DataSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
