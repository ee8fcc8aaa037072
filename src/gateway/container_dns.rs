//! Answers DNS queries for service names inside containers.
//!
//! Some software queries Docker's name server directly instead of reading `/etc/hosts`, as nginx
//! does with `resolver 127.0.0.11`. Docker knows only the tasks on this host. Only queries for
//! service names are diverted here. All other queries stay with Docker, and do not depend on
//! raptor.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use hickory_proto::op::{Message, MessageType, OpCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{DNSClass, Name as DomainName, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;
use raptor_model::gateway::ResolvableServiceNames;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use crate::helper::PrivilegedStep;
use crate::network_rules::{DOCKER_RESOLVER, divert_queries};

/// The time to live of a DNS record in seconds, the same as Docker's. The address of a service does
/// not change.
const TTL: u32 = 600;

/// The address of each service, by its name in DNS wire format (see [`encode`]).
type Zone = BTreeMap<Vec<u8>, Ipv4Addr>;

/// The DNS servers that run inside containers, by the path of their network namespace.
#[derive(Debug, Default)]
pub(crate) struct ContainerDns {
    servers: BTreeMap<PathBuf, Server>,
}

#[derive(Debug)]
struct Server {
    zone: Zone,
    /// The task that serves queries. The set is empty if the server could not start.
    _serving: JoinSet<()>,
}

impl ContainerDns {
    /// Starts and stops servers so that exactly the `wanted` containers have one. Any other
    /// container gets all its responses from Docker again.
    pub(crate) async fn update(&mut self, wanted: &[&ResolvableServiceNames]) {
        let mut previous = std::mem::take(&mut self.servers);
        for ResolvableServiceNames { namespace, addresses } in wanted {
            let encoded = |(name, address): (&String, &Ipv4Addr)| Some((encode(name)?, *address));
            let zone: Zone = addresses.iter().filter_map(encoded).collect();
            let server = match previous.remove(namespace) {
                Some(server) if server.zone == zone => server,
                // The old server keeps responding until the rules lead to the new one.
                _old => Server::start(namespace, zone).await,
            };
            self.servers.insert(namespace.clone(), server);
        }
        for namespace in previous.into_keys() {
            // Usually the container is gone, and its rules with it.
            let _ = PrivilegedStep::DivertQueries { namespace, names: Vec::new() }.run().await;
        }
    }
}

impl Server {
    async fn start(namespace: &Path, zone: Zone) -> Self {
        let mut serving = JoinSet::new();
        match bind(namespace, zone.keys().cloned().collect()).await {
            Ok(socket) => drop(serving.spawn(serve(socket, zone.clone()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !namespace.exists() => {}
            Err(error) => {
                tracing::warn!(%error, "a container finds services only in its /etc/hosts");
            }
        }
        Self { zone, _serving: serving }
    }
}

async fn bind(namespace: &Path, names: Vec<Vec<u8>>) -> io::Result<UdpSocket> {
    let step = PrivilegedStep::DivertQueries { namespace: namespace.to_owned(), names };
    UdpSocket::from_std(step.run().await?.take_socket()?.into())
}

/// Diverts the queries for `names` to a new socket, in the network namespace of the calling thread.
pub(crate) fn open_diverted_sockets(names: &[Vec<u8>]) -> io::Result<[OwnedFd; 1]> {
    // Port 53 must stay free for a name server in the container.
    let socket = std::net::UdpSocket::bind((DOCKER_RESOLVER, 0))?;
    socket.set_nonblocking(true)?;
    divert_queries(names, socket.local_addr()?.port())?;
    Ok([socket.into()])
}

async fn serve(socket: UdpSocket, zone: Zone) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query).await {
        if let Some(response) = respond(&zone, &query[..length]) {
            // If the response is lost, the client retries.
            let _ = socket.send_to(&response, client).await;
        }
    }
}

/// Encodes `name` in lower-case DNS wire format, with a length before each label (RFC 1035, 3.1).
/// Returns `None` if it is not a valid domain name.
fn encode(name: &str) -> Option<Vec<u8>> {
    wire_format(&DomainName::from_labels(name.split('.').map(str::as_bytes)).ok()?)
}

fn wire_format(name: &DomainName) -> Option<Vec<u8>> {
    name.to_lowercase().to_bytes().ok()
}

/// Builds the response to `query`. Each name has one record, of type `A`. Returns `None` unless
/// `query` has exactly one question, for a name in the zone.
fn respond(zone: &Zone, query: &[u8]) -> Option<Vec<u8>> {
    let request = Message::from_vec(query).ok()?;
    let [question] = request.queries.as_slice() else { return None };
    if request.metadata.message_type != MessageType::Query
        || request.metadata.op_code != OpCode::Query
    {
        return None;
    }
    let address = zone.get(&wire_format(question.name())?)?;

    let mut response = Message::response(request.metadata.id, OpCode::Query);
    response.metadata.authoritative = true;
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.add_query(question.clone());
    if question.query_type() == RecordType::A && question.query_class() == DNSClass::IN {
        let record = RData::A(A(*address));
        response.add_answer(Record::from_rdata(question.name().clone(), TTL, record));
    }
    response.to_vec().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const QUERY: &[u8] = b"id\x01\x20\0\x01\0\0\0\0\0\0\x03WeB\0\0\x01\0\x01";

    fn zone() -> Zone {
        Zone::from([(encode("Web").unwrap(), Ipv4Addr::new(172, 18, 255, 2))])
    }

    #[test]
    fn name_has_an_address_and_no_other_record() {
        let expected = b"id\x85\x80\0\x01\0\x01\0\0\0\0\x03WeB\0\0\x01\0\x01\
                         \xc0\x0c\0\x01\0\x01\0\0\x02\x58\0\x04\xac\x12\xff\x02";
        assert_eq!(respond(&zone(), QUERY).unwrap(), expected);
        let ipv6 = [&QUERY[..18], b"\x1c\0\x01"].concat();
        assert_eq!(respond(&zone(), &ipv6).unwrap()[2..8], *b"\x85\x80\0\x01\0\0");
        assert_eq!(respond(&zone(), expected), None, "an answer gets no answer");
        assert_eq!([encode("a..b"), encode(&"a".repeat(64))], [None, None]);
    }

    proptest! {
        #[test]
        fn damaged_query_does_not_panic(place in 0..QUERY.len(), byte: u8, end in 0..=QUERY.len()) {
            let mut query = QUERY.to_vec();
            query[place] = byte;
            respond(&zone(), &query[..end]);
        }
    }
}
