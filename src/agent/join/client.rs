//! Joins a cluster with a ticket: sends a join request to a member and returns its answer.

use std::time::Duration;

use raptor_api::BootstrapInfo;
use raptor_mesh::interfaces::local_endpoints;
use raptor_mesh::{Mesh, MeshOutput, MeshSettings, MeshSocket, SocketError};
use raptor_model::{Name, NodeId, SecretKey};
use raptor_sys::clock::{self, Clock, RandomError, wall_clock};
use tokio::time::{Instant, sleep_until, timeout};

use crate::join::ticket::{InvalidTicket, Ticket};
use crate::join::{JoinRequest, JoinRequestError, JoinResponse, TicketCheck};

/// Time limit for joining. It allows several attempts at each address.
const ENTER_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Ticket(#[from] InvalidTicket),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Random(#[from] RandomError),
    #[error("the network failed")]
    System(#[source] std::io::Error),
    #[error("cluster {cluster} refused: {reason}")]
    Refused { cluster: Name, reason: String },
    #[error("no answer from {host} within {seconds} s at {endpoints}")]
    NoAnswer { host: String, seconds: u64, endpoints: String },
}

/// Requests to join with `ticket`, for the machine with this `key` and preferably as `name`. A failed request
/// does not use up the ticket.
pub async fn join_with_ticket(
    ticket: Ticket,
    key: &SecretKey,
    name: Name,
) -> Result<BootstrapInfo, JoinError> {
    let request =
        JoinRequest::new(key, name, Vec::new(), &ticket.genesis.cluster_id(), ticket.id());
    match ask(&ticket, key, request.write()).await? {
        JoinResponse::Admitted(bootstrap) if bootstrap.genesis == ticket.genesis => Ok(bootstrap),
        JoinResponse::Admitted(_) | JoinResponse::Holds => {
            Err(refused(&ticket, "it answered for another cluster".to_owned()))
        }
        JoinResponse::Refused(reason) => Err(refused(&ticket, reason)),
    }
}

/// Checks that `ticket` is valid for a machine, whose key is `newcomer` if it has one.
pub async fn check(ticket: &Ticket, newcomer: Option<NodeId>) -> Result<(), JoinError> {
    let question = TicketCheck { newcomer };
    match ask(ticket, &ticket.key, question.write()).await? {
        // An earlier build cannot read the question.
        JoinResponse::Refused(reason) if reason != JoinRequestError::Malformed.to_string() => {
            Err(refused(ticket, reason))
        }
        _ => Ok(()),
    }
}

fn refused(ticket: &Ticket, reason: String) -> JoinError {
    JoinError::Refused { cluster: ticket.genesis.name.clone(), reason }
}

/// Sends `request` to the member that made the ticket, and waits for the answer.
async fn ask(
    ticket: &Ticket,
    key: &SecretKey,
    request: Vec<u8>,
) -> Result<JoinResponse, JoinError> {
    ticket.check_time(wall_clock())?;
    let clock = Clock::start();
    let mut socket = MeshSocket::bind(None)?;
    let mut mesh = Mesh::new(
        key.clone(),
        ticket.genesis.cluster_id(),
        MeshSettings::default(),
        clock::random()?,
        clock.now(),
        wall_clock(),
    );
    if let Ok(bound) = socket.local_address() {
        let own = local_endpoints(bound, &[]).unwrap_or_default();
        mesh.set_local_endpoints(clock.now(), own.all());
    }
    let (host, endpoints) = (ticket.host, &ticket.endpoints);
    mesh.request_join(clock.now(), &ticket.key, host, endpoints.clone(), request);
    match timeout(ENTER_TIMEOUT, wait(&mut mesh, &mut socket, clock)).await {
        Ok(answer) => answer.map_err(JoinError::System),
        Err(_) => Err(JoinError::NoAnswer {
            host: host.short(),
            seconds: ENTER_TIMEOUT.as_secs(),
            endpoints: endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        }),
    }
}

async fn wait(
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
                MeshOutput::JoinAnswered { response } => {
                    if let Some(answer) = JoinResponse::read(&response) {
                        return Ok(answer);
                    }
                }
                _ => {}
            }
        }
        socket.flush();
        let due = mesh.poll_timeout().map(|due| Instant::from_std(clock.instant(due)));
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

/// Later than every timeout in this module.
fn far_future() -> Instant {
    Instant::now() + ENTER_TIMEOUT * 2
}
