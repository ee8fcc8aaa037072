//! How a machine joins the cluster with a ticket: the join request, its response, and the client
//! that sends it.
//!
//! Tickets are signed, expiring invitations that fit on one line. Each has its own secret key,
//! whose public half is in the document. Members only accept join requests with this key. They
//! ignore it after the ticket has expired, is used up or was revoked.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use data_encoding::BASE32_NOPAD;
use raptor_api::BootstrapInfo;
use raptor_mesh::interfaces::local_endpoints;
use raptor_mesh::{Mesh, MeshOutput, MeshSettings, MeshSocket, SocketError};
use raptor_model::{
    ClusterId, Genesis, Name, NodeId, SecretKey, Signature, SigningDomain, Timestamp,
};
use raptor_sys::clock::{self, Clock, RandomError, wall_clock};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};
use zeroize::Zeroizing;

/// A machine's join request. It is sent under the ticket's key and also proves the machine's own
/// key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The key of the machine.
    pub node: NodeId,
    /// The name that the machine would like to have.
    pub name: Name,
    /// The UDP endpoints at which the machine is reachable.
    pub endpoints: Vec<SocketAddr>,
    /// The machine's signature over the cluster and the ticket (base32).
    proof: String,
}

/// The reason why a member rejects a join request. It is serialised as a sentence, so that a
/// version that does not know the reason can still print it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRejection {
    /// The request cannot be decoded.
    #[error("the join request is not valid")]
    #[serde(rename = "the join request is not valid")]
    Malformed,
    /// The machine does not have the key that it claims.
    #[error("the join request is not signed with the machine's key")]
    #[serde(rename = "the join request is not signed with the machine's key")]
    Forged,
    /// Any other reason, as a sentence.
    #[error("{0}")]
    #[serde(untagged)]
    Other(String),
}

/// A request that checks whether a ticket is valid, before anything changes on the new machine. It
/// does not use up the ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TicketCheck {
    /// The new machine's key, if it has one. A machine can join again with a ticket that it used
    /// up.
    pub newcomer: Option<NodeId>,
}

/// The response to a [`JoinRequest`] or a [`TicketCheck`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinResponse {
    /// The machine is now a member.
    Admitted(BootstrapInfo),
    /// The ticket in a [`TicketCheck`] is valid.
    Holds,
    /// The member rejects the request.
    Refused(JoinRejection),
}

impl JoinRequest {
    /// Creates a request to join `cluster` with the ticket whose public key is `invitation`.
    pub fn new(
        key: &SecretKey,
        name: Name,
        endpoints: Vec<SocketAddr>,
        cluster: &ClusterId,
        invitation: NodeId,
    ) -> Self {
        let proof = key.sign(SigningDomain::Ticket, &proof_message(cluster, invitation));
        Self { node: key.node_id(), name, endpoints, proof: proof.to_text() }
    }

    /// Returns the bytes that are sent.
    pub fn encode(&self) -> Vec<u8> {
        // Encoding cannot fail, and an empty request would be rejected.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes a request and checks its signature.
    ///
    /// # Errors
    ///
    /// Fails if the request is malformed, or if its signature is wrong.
    pub fn decode(
        bytes: &[u8],
        cluster: &ClusterId,
        invitation: NodeId,
    ) -> Result<Self, JoinRejection> {
        let request: Self = serde_json::from_slice(bytes).map_err(|_| JoinRejection::Malformed)?;
        let proof = Signature::from_text(&request.proof).ok_or(JoinRejection::Malformed)?;
        if request.node.verify(SigningDomain::Ticket, &proof_message(cluster, invitation), &proof) {
            Ok(request)
        } else {
            Err(JoinRejection::Forged)
        }
    }
}

impl TicketCheck {
    /// Returns the bytes that are sent.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns `None` if `bytes` are not such a message.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

impl JoinResponse {
    /// Returns the bytes that are sent.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns `None` if `bytes` are not such a message.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

fn proof_message(cluster: &ClusterId, invitation: NodeId) -> Vec<u8> {
    [b"enter\0".as_slice(), cluster.as_bytes(), invitation.as_bytes()].concat()
}

/// The timeout for joining. It allows several attempts at each address.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why a machine could not join a cluster with a ticket.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The ticket is malformed, altered or expired.
    #[error(transparent)]
    Ticket(#[from] InvalidTicket),
    /// No UDP socket could be opened.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The operating system provides no random numbers.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// Reading from the socket failed.
    #[error("the network failed")]
    System(#[source] std::io::Error),
    /// The member that issued the ticket rejected the request.
    #[error("cluster {cluster} rejected the join request: {reason}")]
    Refused {
        /// The name of the ticket's cluster.
        cluster: Name,
        /// The explanation for users, such as that the ticket is used up.
        reason: String,
    },
    /// The member that issued the ticket did not respond in time.
    #[error("no response from {host} within {seconds} s at {endpoints}")]
    NoResponse {
        /// The short id of the member that issued the ticket.
        host: String,
        /// The timeout that expired, in seconds.
        seconds: u64,
        /// The endpoints that were tried, separated by commas.
        endpoints: String,
    },
}

/// Asks the issuer of `ticket` to admit the machine that has `key`, under `name` if that name is
/// free.
///
/// # Errors
///
/// Fails if the ticket has expired, or if its issuer is unreachable or rejects the request. A
/// failed request does not use up the ticket.
pub async fn join_with_ticket(
    ticket: Ticket,
    key: &SecretKey,
    name: Name,
) -> Result<BootstrapInfo, JoinError> {
    let request =
        JoinRequest::new(key, name, Vec::new(), &ticket.genesis.cluster_id(), ticket.id());
    match send_to_issuer(&ticket, key, request.encode()).await? {
        JoinResponse::Admitted(bootstrap) if bootstrap.genesis == ticket.genesis => Ok(bootstrap),
        JoinResponse::Admitted(_) | JoinResponse::Holds => {
            Err(refused(&ticket, "it responded for another cluster".to_owned()))
        }
        JoinResponse::Refused(reason) => Err(refused(&ticket, reason.to_string())),
    }
}

/// Asks the issuer of `ticket` whether it is valid, without using it up. `newcomer` is the id of
/// the joining machine, if it already has a key.
///
/// # Errors
///
/// Fails if the ticket has expired, is used up or was revoked, or if its issuer is unreachable.
pub async fn check_ticket(ticket: &Ticket, newcomer: Option<NodeId>) -> Result<(), JoinError> {
    let check = TicketCheck { newcomer };
    match send_to_issuer(ticket, &ticket.key, check.encode()).await? {
        JoinResponse::Holds | JoinResponse::Admitted(_) => Ok(()),
        JoinResponse::Refused(reason) => Err(refused(ticket, reason.to_string())),
    }
}

fn refused(ticket: &Ticket, reason: String) -> JoinError {
    JoinError::Refused { cluster: ticket.genesis.name.clone(), reason }
}

/// Sends `request` to the member that issued the ticket, and waits for the response.
async fn send_to_issuer(
    ticket: &Ticket,
    key: &SecretKey,
    request: Vec<u8>,
) -> Result<JoinResponse, JoinError> {
    ticket.check_not_expired(wall_clock())?;

    let clock = Clock::start();
    let mut socket = MeshSocket::bind(None)?;
    let mut mesh = Mesh::new(
        key.clone(),
        ticket.genesis.cluster_id(),
        MeshSettings::default(),
        clock::random_bytes()?,
        clock.now(),
        wall_clock(),
    );
    if let Ok(bound) = socket.local_address() {
        let own = local_endpoints(bound, &[]).unwrap_or_default();
        mesh.set_local_endpoints(clock.now(), own.all());
    }

    let host = ticket.issuer;
    let endpoints = &ticket.endpoints;
    mesh.request_join(clock.now(), &ticket.key, host, endpoints.clone(), request);
    match timeout(JOIN_TIMEOUT, wait_for_response(&mut mesh, &mut socket, clock)).await {
        Ok(response) => response.map_err(JoinError::System),
        Err(_) => Err(JoinError::NoResponse {
            host: host.short(),
            seconds: JOIN_TIMEOUT.as_secs(),
            endpoints: endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        }),
    }
}

async fn wait_for_response(
    mesh: &mut Mesh,
    socket: &mut MeshSocket,
    clock: Clock,
) -> std::io::Result<JoinResponse> {
    loop {
        while let Some(output) = mesh.poll_output() {
            match output {
                MeshOutput::Transmit { destination, datagram } => {
                    socket.send(destination, &datagram);
                }
                MeshOutput::JoinResponseReceived { response } => {
                    if let Some(response) = JoinResponse::decode(&response) {
                        return Ok(response);
                    }
                }
                _ => {}
            }
        }
        socket.flush();

        let due = mesh.poll_timeout().map(|due| clock.to_instant(due));
        tokio::select! {
            ready = socket.ready() => {
                ready?;
                let now = clock.now();
                socket.receive(|source, datagram| mesh.handle_datagram(now, source, datagram))?;
            }
            () = sleep_until(due.unwrap_or_else(far_future)) => {
                mesh.handle_timeout(clock.now());
            }
        }
    }
}

/// Returns an instant that is later than every timeout in this module.
fn far_future() -> Instant {
    Instant::now() + JOIN_TIMEOUT * 2
}

/// The prefix of every ticket. The digit is the version of the format.
const PREFIX: &str = "raptor1-";

const TEXT_LENGTH_MAX: usize = 4096;

/// The maximum number of endpoints in a ticket.
const ENDPOINTS_MAX: usize = 8;

/// A signed, expiring invitation to join a cluster. Users pass it around as one line of text.
#[derive(Clone)]
pub struct Ticket {
    /// The founding record that identifies the cluster.
    pub genesis: Genesis,
    /// The member that issued the ticket. No other member accepts the join request.
    pub issuer: NodeId,
    /// The UDP endpoints at which the issuer is reachable.
    pub endpoints: Vec<SocketAddr>,
    /// The time after which the ticket is rejected.
    pub expires_at: Timestamp,
    /// The secret key for the join request.
    pub key: SecretKey,
}

#[derive(Serialize, Deserialize)]
struct TicketBody {
    genesis: Genesis,
    host: NodeId,
    endpoints: Vec<SocketAddr>,
    expires_at: Timestamp,
    seed: [u8; 32],
}

/// The reason why a ticket is rejected without contacting its issuer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTicket {
    /// The text cannot be decoded as a ticket.
    #[error("this is not a complete ticket: copy all of it, starting with \"raptor1-\"")]
    Malformed,
    /// The ticket was changed after it was signed.
    #[error("this ticket was altered: its signature does not match")]
    Forged,
    /// The ticket's lifetime is over, according to this machine's clock.
    #[error("this ticket expired at {at}; this machine's clock shows {now}")]
    Expired {
        /// The time at which the ticket expired.
        at: Timestamp,
        /// The time of this machine's clock, which may be wrong.
        now: Timestamp,
    },
}

impl Ticket {
    /// Returns the ticket's public key, which identifies it in the document.
    pub fn id(&self) -> NodeId {
        self.key.node_id()
    }

    /// Encodes the ticket as one line of text, and signs it with `issuer`, the secret key of the
    /// member that issues the ticket.
    pub fn to_text(&self, issuer: &SecretKey) -> String {
        let body = TicketBody {
            genesis: self.genesis.clone(),
            host: self.issuer,
            endpoints: self.endpoints.iter().copied().take(ENDPOINTS_MAX).collect(),
            expires_at: self.expires_at,
            seed: *self.key.to_seed(),
        };
        // Encoding cannot fail, and an empty ticket would be rejected.
        let mut bytes = Zeroizing::new(postcard::to_allocvec(&body).unwrap_or_default());
        let signature = issuer.sign(SigningDomain::Ticket, &bytes);
        bytes.extend_from_slice(&signature.to_bytes());
        format!("{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
    }

    /// Checks that the ticket is still valid at the time `now`.
    ///
    /// # Errors
    ///
    /// Fails with [`InvalidTicket::Expired`] if `now` is after the expiry time.
    pub fn check_not_expired(&self, now: Timestamp) -> Result<(), InvalidTicket> {
        let at = self.expires_at;
        if now > at { Err(InvalidTicket::Expired { at, now }) } else { Ok(()) }
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Ticket({})", self.id().short())
    }
}

impl FromStr for Ticket {
    type Err = InvalidTicket;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let digits = text.strip_prefix(PREFIX).ok_or(InvalidTicket::Malformed)?;
        if text.len() > TEXT_LENGTH_MAX {
            return Err(InvalidTicket::Malformed);
        }

        let bytes = Zeroizing::new(
            BASE32_NOPAD
                .decode(digits.to_ascii_uppercase().as_bytes())
                .map_err(|_| InvalidTicket::Malformed)?,
        );
        let body_length =
            bytes.len().checked_sub(Signature::LENGTH).ok_or(InvalidTicket::Malformed)?;
        let (body, signature) = bytes.split_at(body_length);
        let signature: [u8; Signature::LENGTH] =
            signature.try_into().map_err(|_| InvalidTicket::Malformed)?;
        let (read, rest): (TicketBody, _) =
            postcard::take_from_bytes(body).map_err(|_| InvalidTicket::Malformed)?;
        if !rest.is_empty() || read.endpoints.len() > ENDPOINTS_MAX {
            return Err(InvalidTicket::Malformed);
        }

        let signature = Signature::from_bytes(signature);
        if !read.host.verify(SigningDomain::Ticket, body, &signature) {
            return Err(InvalidTicket::Forged);
        }

        let seed = Zeroizing::new(read.seed);
        let key = SecretKey::from_seed(&seed).map_err(|_| InvalidTicket::Malformed)?;
        Ok(Self {
            genesis: read.genesis,
            issuer: read.host,
            endpoints: read.endpoints,
            expires_at: read.expires_at,
            key,
        })
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::Genesis;
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn join_request_must_be_signed_with_the_key_of_its_node() {
        let newcomer = key(1);
        let other = key(2);
        let ticket = key(3).node_id();
        let name: Name = "new".parse().unwrap();
        let cluster =
            Genesis { founder: other.node_id(), nonce: 1, name: name.clone() }.cluster_id();
        let request = JoinRequest::new(&newcomer, name, Vec::new(), &cluster, ticket);
        assert_eq!(JoinRequest::decode(&request.encode(), &cluster, ticket).unwrap(), request);
        assert_eq!(TicketCheck::decode(&request.encode()), None);
        assert_eq!(
            JoinRequest::decode(&request.encode(), &cluster, other.node_id()),
            Err(JoinRejection::Forged)
        );
        let stolen = JoinRequest { node: other.node_id(), ..request };
        assert_eq!(
            JoinRequest::decode(&stolen.encode(), &cluster, ticket),
            Err(JoinRejection::Forged)
        );
    }

    #[test]
    fn rejection_is_sent_as_its_sentence() {
        let other = JoinRejection::Other("the ticket was revoked".to_owned());
        for rejection in [JoinRejection::Malformed, JoinRejection::Forged, other] {
            let sent = serde_json::json!({"refused": rejection.to_string()}).to_string();
            let response = JoinResponse::Refused(rejection);
            assert_eq!(response.encode(), sent.as_bytes());
            assert_eq!(JoinResponse::decode(sent.as_bytes()), Some(response));
        }
    }

    #[test]
    fn join_request_decoder_never_panics() {
        let cluster = Genesis { founder: key(1).node_id(), nonce: 1, name: "a".parse().unwrap() }
            .cluster_id();
        let ticket = key(3).node_id();
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = JoinRequest::decode(bytes, &cluster, ticket);
            let _ = JoinResponse::decode(bytes);
            let _ = TicketCheck::decode(bytes);
        });
    }

    fn ticket() -> (SecretKey, Ticket) {
        let issuer = key(1);
        let genesis =
            Genesis { founder: issuer.node_id(), nonce: 7, name: "default".parse().unwrap() };
        let ticket = Ticket {
            genesis,
            issuer: issuer.node_id(),
            endpoints: vec!["192.0.2.1:4863".parse().unwrap()],
            expires_at: Timestamp::from_millis(1_000),
            key: key(2),
        };
        (issuer, ticket)
    }

    #[test]
    fn ticket_can_be_written_as_text_and_read_back() {
        let (issuer, ticket) = ticket();
        let text = ticket.to_text(&issuer);
        let read: Ticket = format!(" {text}\n").parse().unwrap();
        assert_eq!(read.id(), ticket.id());
        assert_eq!(read.genesis, ticket.genesis);
        assert_eq!(read.endpoints, ticket.endpoints);
        assert_eq!(read.check_not_expired(Timestamp::from_millis(1_000)), Ok(()));
        assert_eq!(
            read.check_not_expired(Timestamp::from_millis(1_001)),
            Err(InvalidTicket::Expired {
                at: Timestamp::from_millis(1_000),
                now: Timestamp::from_millis(1_001)
            })
        );
    }

    #[test]
    fn ticket_with_any_changed_character_is_refused() {
        let (issuer, ticket) = ticket();
        let text = ticket.to_text(&issuer);
        for position in PREFIX.len()..text.len() {
            let mut altered = text.clone().into_bytes();
            altered[position] = if altered[position] == b'a' { b'b' } else { b'a' };
            let altered = String::from_utf8(altered).unwrap();
            assert!(altered.parse::<Ticket>().is_err(), "{position}");
        }
        assert_eq!("raptor1-".parse::<Ticket>().unwrap_err(), InvalidTicket::Malformed);
        assert_eq!("hello".parse::<Ticket>().unwrap_err(), InvalidTicket::Malformed);
    }

    #[test]
    fn ticket_parser_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let text = format!("{PREFIX}{}", BASE32_NOPAD.encode(bytes));
            let _ = text.parse::<Ticket>();
            let _ = String::from_utf8_lossy(bytes).parse::<Ticket>();
        });
    }
}
